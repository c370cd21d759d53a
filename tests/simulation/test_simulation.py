"""The simulation's part of the gate. `make soak SUITE=simulation` tries new seeds."""

from collections.abc import Iterator
from concurrent.futures import Executor

import pytest

from tests.simulation.invariants import CHECKS
from tests.simulation.planted_bugs import PLANTED_BUGS, report_bug, run_with_bug
from tests.simulation.runner import create_pool, format_failure, run, shrink
from tests.simulation.scenario import FEATURES, Scenario
from tests.simulation.simulation import PROBABILITIES

# The options are written out, so that a new option or probability does not change what the gate tests.
FAST_SCENARIOS = [
    Scenario.parse(
        seed=1,
        options="app-crash,bursts,canary,defaults,defer,delay,failing-dependency,gc,hanging-instance,ingress,"
        "jobs,kill-client,major-rollout,purge,tenant-backlog,tenant-concurrency,watch",
    ),
    Scenario.parse(
        seed=3,
        options="affinity,dead-letters,deadline,defaults,defer,fan-out,jobs,large,major-rollout,minutes,nack,"
        "redis-resets,statistics-outage,watch",
    ),
    # Worse faults suspend invariants 4 to 8 for most of the other two, so this one must keep to a single fault.
    Scenario.parse(seed=4, options="app-crash,calls,jobs,ordered,rollout,slow"),
]
SCENARIOS = [
    *FAST_SCENARIOS,
    Scenario.parse(
        seed=0,
        options="affinity,broker-alarm,cancel,delay,follow-up,idempotency,large,major-rollout,redis-rollback",
    ),
    Scenario.parse(
        seed=2,
        options="affinity,broker-cut,calls,capture,events,grpc,ingress,jobs,node-loss,overdue,queued-calls,"
        "redis-handover,reject,selector,slow,spool,streams,watch",
    ),
    Scenario.parse(
        seed=4,
        options="allow,app-crash,autoscaler,bursts,follow-up,idempotency,jobs,kill-client,namespace,ordered,"
        "overdue,redis-outage,rollout,shared-rate,spool,streams",
    ),
    Scenario.parse(
        seed=5,
        options="allow,calls,defaults,delay,drain,failing-dependency,fan-out,idempotency,ingress,jobs,large,"
        "overdue,overload,peer-faults,peers,purge,restart,shared-rate,spool,streams,tenant-backlog",
    ),
    Scenario.parse(
        seed=6,
        options="app-crash,autoscaler,broker-freeze,calls,drain,events,jobs,purge,shared-rate,statistics-outage,"
        "streams",
    ),
    Scenario.parse(
        seed=7,
        options="affinity,bursts,calls,deadline,failing-instance,grpc,impatient,jobs,operator-cancel,overload,"
        "queued-calls,redis-failover,redis-handover,redis-outage,selected-pod-restart,selector,shared-rate",
    ),
    Scenario.parse(
        seed=8,
        options="calls,defaults,grpc,jobs,operator-cancel,ordered,redis-flush,retry,tenant-rate",
    ),
    Scenario.parse(
        seed=9,
        options="affinity,dead-letters,deadline,defer,failing-dependency,fan-out,follow-up,hanging-instance,"
        "impatient,large,pause,peer-faults,peers,purge,redis-full,retry,slow,slow-confirms,streams,"
        "watch",
    ),
    Scenario.parse(
        seed=10,
        options="allow,cancel,deadline,defaults,defer,drain,grpc,jobs,large,namespace,overload,redis-resets,"
        "selected-pod-restart,shared-rate,slow-redis,watch",
    ),
    Scenario.parse(
        seed=11,
        options="autoscaler,calls,canary,capture,deadline,defaults,hanging-instance,idempotency,impatient,"
        "ingress,jobs,ordered,purge,queued-calls,redis-cut,redis-failover,redis-handover",
    ),
    Scenario.parse(
        seed=12,
        options="autoscaler,broker-outage,defaults,follow-up,idempotency,impatient,jobs,minutes,ordered,"
        "overload,peer-faults,peers,retry,rollout,selector,shared-rate,slow,statistics-outage,watch",
    ),
    Scenario.parse(
        seed=13,
        options="bursts,control-restarts,defaults,delay,gc,grpc,hanging-instance,ingress,jobs,reject,retry,"
        "schedule-backlog,schedule-edits,schedules",
    ),
    Scenario.parse(
        seed=14,
        options="affinity,allow,calls,dead-letters,defer,delay,fan-out,follow-up,grpc,idempotency,jobs,"
        "operator-cancel,peer-faults,peers,rollout,selector,slow,streams,watch",
    ),
    Scenario.parse(
        seed=15,
        options="broker-cut,callback,deadline,delay,events,follow-up,hanging-instance,idempotency,jobs,kill,"
        "node-loss,queued-calls,redis-failover,redis-handover,selector,serial,shared-rate,slow,"
        "statistics-outage,streams,watch",
    ),
    # Combinations that matter, and that these few seeds may lack.
    Scenario.parse(seed=20, options="capture,calls,jobs,spool,broker-outage,broker-alarm,kill-client"),
    Scenario.parse(seed=21, options="capture,strict,allow,broker-outage,redis-flush,redis-cut"),
    Scenario.parse(seed=22, options="calls,jobs,failing-instance,pause,purge"),
    Scenario.parse(seed=25, options="calls,canary,preview"),
    Scenario.parse(seed=24, options="calls,grpc,peers,peer-faults,rollout"),
    Scenario.parse(seed=23, options="calls,jobs,slow,autoscaler,autoscaler-restart"),
    Scenario.parse(seed=28, options="ingress,jobs,serial,rollout,broker-outage,redis-outage"),
    Scenario.parse(seed=26, options="jobs,unique,checkpoints,retry,reject,slow,delay,dead-letters,kill,rollout"),
    Scenario.parse(seed=32, options="jobs,unique,delay,retry,reject,slow,dead-letters,redis-failover"),
    Scenario.parse(seed=2, options="jobs,waits,wakes,retry,reject,checkpoints,dead-letters,watch,redis-failover"),
    Scenario.parse(seed=3, options="jobs,waits,wakes,idempotency,unique,cancel,tenant-concurrency,autoscaler,kill"),
    Scenario.parse(seed=5, options="jobs,waits,large,fan-out,rollout,purge,redis-handover"),
    Scenario.parse(seed=6, options="jobs,events,helpers,ordered,ordered-delay,tenant-concurrency,rollout"),
    Scenario.parse(seed=27, options="jobs,events,routes,defaults,slow,fan-out"),
    Scenario.parse(seed=15, options="jobs,new-paths,rollout,ordered,deadline,idempotency,late-duplicates"),
    Scenario.parse(seed=1, options="events,filters,ordered,redis-failover"),
    Scenario.parse(seed=2, options="events,filters,broker-outage,redis-flush"),
    Scenario.parse(seed=770029, options="events,filters,ordered"),
    Scenario.parse(seed=770033, options="events,filters,ordered"),
    Scenario.parse(seed=0, options="node-loss"),
    Scenario.parse(seed=1, options="jobs,callback,idempotency,fan-out,result-quota,rollout"),
    Scenario.parse(seed=1, options="tenant-backlog,autoscaler,rollout"),
    Scenario.parse(seed=3, options="jobs,slow,cancel,node-drain"),
    Scenario.parse(
        seed=910003, options="failing-dependency,failing-instance,jobs,kill,restart,slow,tenant-concurrency"
    ),
    # A busy sibling's old failures do not protect broken instances.
    Scenario.parse(
        seed=940467,
        options="broker-freeze,calls,capture,delay,failing-dependency,failing-instance,follow-up,grpc,jobs,"
        "node-drain,overdue,pause,peer-faults,peers,redis-handover,redis-resets,retry,serial,slow,"
        "streams,tenant-concurrency",
    ),
    # An outlier stays one while its healthy sibling is blocked.
    Scenario.parse(
        seed=940489,
        options="allow,calls,deadline,events,failing-instance,follow-up,jobs,overdue,peer-faults,peers,"
        "redis-resets,retry,serial,slow-redis,spool",
    ),
    # A serial app's backlog adds replicas.
    Scenario.parse(
        seed=27,
        options="affinity,allow,app-crash,autoscaler,broker-cut,broker-outage,callback,calls,defaults,"
        "failing-instance,jobs,namespace,peer-faults,peers,retry,serial,statistics-outage,streams,watch",
    ),
    # An idle replica's slots for calls do not hide a backlog of ordered jobs at the default limit.
    Scenario.parse(
        seed=1900154,
        options="allow,autoscaler,broker-cut,callback,cancel,capture,defaults,drain,grpc,jobs,large,minutes,"
        "namespace,ordered,purge,queued-calls,serial",
    ),
    Scenario.parse(seed=183, options="calls,app-crash,overload"),
    Scenario.parse(seed=26, options="schedules,schedule-edits,control-restarts,redis-outage"),
    Scenario.parse(seed=25, options="schedules,schedule-backlog"),
]


@pytest.fixture(scope="module")
def pool() -> Iterator[Executor]:
    with create_pool(size=1) as pool:
        yield pool


@pytest.mark.parametrize(
    "scenario",
    [
        pytest.param(each, marks=[] if each in FAST_SCENARIOS else pytest.mark.slow, id=str(each.seed))
        for each in SCENARIOS
    ],
)
def test_invariants_hold(pool: Executor, scenario: Scenario) -> None:
    result = pool.submit(run, scenario).result()
    if result.violations:
        print(format_failure(result), flush=True)  # shrinking can take longer than the test may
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
