"""The simulation's part of the gate. `make soak SUITE=simulation` tries new seeds."""

from collections.abc import Iterator
from concurrent.futures import Executor

import pytest

from tests.simulation.invariants import CHECKS
from tests.simulation.known_defects import KNOWN_DEFECTS, KnownDefect
from tests.simulation.planted_bugs import PLANTED_BUGS, report_bug, run_with_bug
from tests.simulation.runner import create_pool, format_failure, run, shrink
from tests.simulation.scenario import Scenario
from tests.simulation.simulation import PROBABILITIES, choose_scenario

SEEDS = range(20)


@pytest.fixture(scope="module")
def pool() -> Iterator[Executor]:
    with create_pool(size=1) as pool:
        yield pool


@pytest.mark.parametrize("seed", SEEDS)
def test_invariants_hold(pool: Executor, seed: int) -> None:
    result = pool.submit(run, choose_scenario(seed)).result()
    if result.unexpected:
        pytest.fail(format_failure(pool.submit(shrink, result).result()), pytrace=False)


def test_seeds_cover_every_option() -> None:
    assert {option for seed in SEEDS for option in choose_scenario(seed).options} == PROBABILITIES.keys()


@pytest.mark.parametrize("defect", KNOWN_DEFECTS, ids=lambda defect: defect.name)
def test_known_defect_still_occurs(pool: Executor, defect: KnownDefect) -> None:
    result = pool.submit(run, defect.scenario).result()

    assert defect.name in {violation.known_defect for violation in result.violations}, (
        f"Try more seeds with `{defect.scenario.command} --count=50`. If none shows the defect, delete its entry."
    )


def test_same_seed_gives_the_same_timeline_in_two_processes(pool: Executor) -> None:
    scenario = Scenario.parse(seed=1, options="jobs,calls,ordered,idempotency,kill,broker-outage,redis-failover")

    with create_pool(size=1) as other_pool:
        assert pool.submit(run, scenario).result().timeline == other_pool.submit(run, scenario).result().timeline


def test_each_invariant_has_a_planted_bug() -> None:
    assert {CHECKS[bug.check] for bug in PLANTED_BUGS.values()} == set(CHECKS.values())


@pytest.mark.long
@pytest.mark.parametrize("name", PLANTED_BUGS)
def test_planted_bug_is_caught(pool: Executor, name: str) -> None:
    result = pool.submit(run_with_bug, name).result()

    assert PLANTED_BUGS[name].check.__name__ in {violation.check for violation in result.unexpected}


@pytest.mark.long
def test_failure_is_reported_with_its_timeline_and_only_the_options_that_it_needs(pool: Executor) -> None:
    scenario = Scenario.parse(seed=0, options="calls,jobs,reject,rollout")

    report = pool.submit(report_bug, "failure is not reported", scenario).result()

    assert "ends with 400" in report
    assert "-m tests.simulation 0 --only=jobs,reject --timeline" in report
