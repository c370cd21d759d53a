"""The simulation's part of the gate. `make soak SUITE=simulation` tries new seeds."""

from collections.abc import Iterator
from concurrent.futures import Executor

import pytest

from tests.simulation.invariants import CHECKS
from tests.simulation.planted_bugs import PLANTED_BUGS, report_bug, run_with_bug
from tests.simulation.runner import create_pool, format_failure, run, shrink
from tests.simulation.scenario import FEATURES, Scenario
from tests.simulation.simulation import PROBABILITIES, choose_scenario

SCENARIOS = [
    *map(choose_scenario, range(16)),
    # Combinations that matter, and that these few seeds may lack.
    Scenario.parse(seed=20, options="capture,calls,jobs,spool,broker-outage,broker-alarm,kill-client"),
    Scenario.parse(seed=21, options="capture,strict,allow,broker-outage,redis-flush,redis-cut"),
    Scenario.parse(seed=22, options="calls,jobs,failing-instance,pause,purge"),
    Scenario.parse(seed=25, options="calls,canary,preview"),
    Scenario.parse(seed=24, options="calls,grpc,peers,peer-faults,rollout"),
    Scenario.parse(seed=23, options="calls,jobs,slow,autoscaler,autoscaler-restart"),
    Scenario.parse(seed=28, options="ingress,jobs,serial,rollout,broker-outage,redis-outage"),
    Scenario.parse(seed=0, options="node-loss"),
    Scenario.parse(seed=1, options="tenant-backlog,autoscaler,rollout"),
    Scenario.parse(seed=3, options="jobs,slow,cancel,node-drain"),
    Scenario.parse(
        seed=910003, options="failing-dependency,failing-instance,jobs,kill,restart,slow,tenant-concurrency"
    ),
    choose_scenario(940467),  # a busy sibling's old failures do not protect broken instances
    choose_scenario(940489).without("ingress"),  # an outlier stays one while its healthy sibling is blocked
    choose_scenario(27).without("ingress"),  # a serial app's backlog adds replicas
    Scenario.parse(seed=183, options="calls,app-crash,overload"),
    Scenario.parse(seed=26, options="schedules,schedule-edits,control-restarts,redis-outage"),
    Scenario.parse(seed=25, options="schedules,schedule-backlog"),
]
FAST_SEEDS = (1, 3, 4)


@pytest.fixture(scope="module")
def pool() -> Iterator[Executor]:
    with create_pool(size=1) as pool:
        yield pool


@pytest.mark.parametrize(
    "scenario",
    [
        pytest.param(
            each, marks=[] if each in map(choose_scenario, FAST_SEEDS) else pytest.mark.slow, id=str(each.seed)
        )
        for each in SCENARIOS
    ],
)
def test_invariants_hold(pool: Executor, scenario: Scenario) -> None:
    result = pool.submit(run, scenario).result()
    if result.violations:
        pytest.fail(format_failure(pool.submit(shrink, result).result()), pytrace=False)


def test_scenarios_use_every_option() -> None:
    assert {option for scenario in SCENARIOS for option in scenario.options} == PROBABILITIES.keys()


@pytest.mark.slow
def test_same_seed_gives_the_same_timeline_in_two_processes(pool: Executor) -> None:
    scenario = Scenario(
        seed=1,
        options=frozenset({*FEATURES, "kill", "rollout", "broker-outage", "redis-rollback", "redis-failover"})
        - {"slow"},
    )

    with create_pool(size=1) as other_pool:
        assert pool.submit(run, scenario).result().timeline == other_pool.submit(run, scenario).result().timeline


def test_each_invariant_has_a_planted_bug() -> None:
    assert {CHECKS[bug.check] for bug in PLANTED_BUGS.values()} == set(CHECKS.values())


@pytest.mark.long
@pytest.mark.parametrize("name", PLANTED_BUGS)
def test_planted_bug_is_caught(pool: Executor, name: str) -> None:
    result = pool.submit(run_with_bug, name).result()

    assert not pool.submit(run, result.scenario).result().violations, "the scenario fails without the bug too"
    assert PLANTED_BUGS[name].check.__name__ in {violation.check for violation in result.violations}


@pytest.mark.long
def test_failure_is_reported_with_its_timeline_and_only_the_options_that_it_needs(pool: Executor) -> None:
    scenario = Scenario.parse(seed=0, options="calls,jobs,reject,rollout")

    report = pool.submit(report_bug, "failure is not reported", scenario).result()

    assert "ends with 400" in report
    assert "-m tests.simulation 0 --only=jobs,reject --timeline" in report
