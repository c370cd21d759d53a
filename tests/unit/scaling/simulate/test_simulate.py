"""The simulator and meshq's scaling rule, on traces whose results can be calculated by hand."""

import itertools
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from benchmarks.scaling.disruptions import DisruptedCluster, DisruptedTrace, FailurePeriod, RunOutcome, Slowdown, run
from benchmarks.scaling.observations import Observation
from benchmarks.scaling.rules import MeshqRule
from meshq.core.scaling.model import Decision, Sample, ScalingPolicy
from meshq.scaling.simulate.cluster import SimulatedCluster
from meshq.scaling.simulate.simulation import ReplicaChange, SimulatedRun, count_reversals
from meshq.scaling.simulate.traces import Outage, TimeRange, Trace


class ScriptedController:
    """A controller that follows a per-second script and records its observations."""

    poll_interval = 1

    def __init__(self, orders: dict[int, int], spares_busy: bool = False, drains: bool = False) -> None:
        self.orders = orders
        self.spares_busy = spares_busy
        self.drains = drains
        self.observations: list[Observation] = []
        self.woken: list[float] = []

    def step(self, observation: Observation) -> int | None:
        self.observations.append(observation)
        return self.orders.get(int(observation.now))

    def activate(self, now: float) -> None:
        self.woken.append(now)


def run_scripted(
    trace: Trace, orders: dict[int, int], spares_busy: bool = False, drains: bool = False
) -> tuple[RunOutcome, ScriptedController]:
    controller = ScriptedController(orders, spares_busy, drains)
    return run(trace, lambda *_: controller), controller


def trace(
    *arrivals: tuple[float, float], duration: float = 100.0, wait: float = 10.0, max_replicas: int = 20, **other: Any
) -> Trace:
    return DisruptedTrace("t", arrivals, duration, policy=ScalingPolicy(wait=wait, max=max_replicas), **other)


# --- simulated cluster ---


def test_simulated_messages_wait_in_fifo_order_when_replicas_are_at_capacity() -> None:
    cluster = SimulatedCluster(trace((1, 10), (2, 10), (3, 10), (4, 1), replicas=1, slots=2), 0)
    cluster.run_until(50)
    assert cluster.wait_times == [0, 0, 11 - 3, 12 - 4], "the third waits for the first, the fourth for the second"
    assert (cluster.dequeued_count, cluster.busy_seconds, cluster.squared_service_seconds_sum) == (4, 31, 301)


def test_pod_seconds_include_startup_time() -> None:
    outcome, controller = run_scripted(trace((0, 1), duration=100), {10: 1, 90: 0})
    ready = next(observation.now for observation in controller.observations if observation.ready)
    assert 10 < ready - 1 < 60
    assert outcome.pod_seconds == 80
    assert (outcome.cold_starts, outcome.moved, outcome.killed) == (1, 2, 0)
    assert outcome.missed == 100
    assert outcome.p50 > 10


def test_wait_statistics_include_messages_still_queued_at_the_end_of_the_trace() -> None:
    outcome, _ = run_scripted(trace((0, 1), (95, 1), duration=100), {})
    assert (outcome.messages, outcome.missed, outcome.p99) == (2, 50, 100)


def test_terminating_replica_finishes_in_flight_message() -> None:
    outcome, _ = run_scripted(trace((1, 20), (30, 1), replicas=1, grace=30), {5: 0})
    assert outcome.killed == 0
    assert outcome.pod_seconds == 21, "until its message is done"
    assert outcome.messages == 2
    assert outcome.p99 == 70, "the replica accepts no new work"


def test_message_exceeding_grace_period_is_requeued_and_counted_as_killed() -> None:
    outcome, _ = run_scripted(trace((1, 60), (2, 1), replicas=2, grace=30, duration=200), {5: 0, 10: 1})
    assert outcome.killed == 1
    assert outcome.p99 == 34, "the wait counts from the first arrival"


def test_draining_replica_is_never_killed_and_runs_until_it_reports_idle() -> None:
    outcome, controller = run_scripted(trace((1, 60), replicas=1, grace=30, duration=200), {5: 0}, drains=True)
    assert outcome.killed == 0
    assert 61 + 5 <= outcome.pod_seconds <= 61 + 10
    assert (controller.observations[6].replicas, controller.observations[6].ready) == (0, 0), (
        "it no longer counts as a replica"
    )


def test_starting_replica_is_removed_without_drain() -> None:
    outcome, _ = run_scripted(trace((1, 1), duration=50, startup=1000), {10: 1, 20: 0}, drains=True)
    assert outcome.pod_seconds == 10


@pytest.mark.parametrize(("spares_busy", "killed"), [(True, 0), (False, 1)])
def test_busy_replica_survives_scale_down_only_if_pod_deletion_costs_are_set(spares_busy: bool, killed: int) -> None:
    """The first replica is busy. Without deletion costs, Kubernetes deletes the newest, or the first on a tie."""
    scenario = trace((0.5, 50), replicas=2, duration=40, grace=0)
    assert run_scripted(scenario, {20: 1}, spares_busy)[0].killed == killed


def test_rollout_replaces_all_pods_without_changing_desired_replicas() -> None:
    outcome, controller = run_scripted(trace((50, 1), replicas=8, duration=200, rollouts=(20.0,)), {60: 9})
    before, after = controller.observations[19], controller.observations[-1]
    assert (
        before.live_replicas,
        max(observation.live_replicas for observation in controller.observations),
        after.live_replicas,
        after.ready,
    ) == (8, 10, 9, 9)
    assert min(observation.ready for observation in controller.observations) >= 6
    assert {observation.replicas for observation in controller.observations} == {8, 9}
    assert (outcome.moved, outcome.killed) == (1, 0)


def test_starting_replicas_are_removed_first() -> None:
    outcome, controller = run_scripted(trace((0.5, 50), replicas=1, duration=90, grace=0), {20: 3, 21: 1})
    assert outcome.killed == 0
    assert controller.observations[80].ready == 1


def test_pod_that_became_busy_after_its_last_load_report_can_be_chosen_for_scale_down() -> None:
    """Both replicas were idle in the last report, so one that has become busy since is not protected."""
    scenario = trace(*((at + 0.5, 0.4) for at in range(60)), replicas=2, duration=60)
    cluster = SimulatedCluster(scenario, 0)
    cluster.report(0)
    cluster.run_until(0.6)
    assert [pod.in_flight for pod in cluster.pods] == [1, 0]
    cluster.scale(1, 0.6)
    assert [pod.in_flight for pod in cluster.pods] == [0]
    assert cluster.in_flight == 1, "in-flight work finishes"


def test_failed_message_is_retried_after_delay_until_attempts_are_exhausted() -> None:
    scenario = trace((0, 0.5), replicas=1, duration=300, failing=(FailurePeriod(TimeRange(0, 300), 0.999999),))
    cluster = DisruptedCluster(scenario, 0)
    cluster.run_until(300)
    assert (cluster.failed, cluster.published, cluster.dequeued_count) == (5, 5, 5)
    cluster = DisruptedCluster(scenario, 0)
    cluster.run_until(1.4)
    assert cluster.dequeued_count == 1
    cluster.run_until(1.6)
    assert cluster.published == 2


def test_message_started_during_slowdown_takes_longer() -> None:
    cluster = DisruptedCluster(trace((0, 1), (10, 1), (20, 1), replicas=1, slow=(Slowdown(TimeRange(10, 20), 4.0),)), 0)
    cluster.run_until(50)
    assert cluster.busy_seconds == 6


def test_statistics_are_up_to_five_seconds_old_and_missing_during_outage() -> None:
    scenario = trace(*((each / 4, 0.1) for each in range(400)), replicas=1, outages=(Outage(TimeRange(40, 60)),))
    _, controller = run_scripted(scenario, {})
    ages = {
        observation.now - observation.counts.at
        for observation in controller.observations
        if observation.counts is not None
    }
    assert ages == {0, 1, 2, 3, 4}
    during_outage = [
        observation.now
        for observation in controller.observations
        if observation.counts is None and observation.now > 10
    ]
    assert 15 <= len(during_outage) <= 25
    assert all(40 <= at < 65 for at in during_outage)
    assert not any(observation.reads_zero for observation in controller.observations)
    rates = [
        observation.counts.rate for observation in controller.observations[20:39] if observation.counts is not None
    ]
    assert rates == pytest.approx([4.0] * len(rates))


def test_overprovisioned_run_reports_zero_wait_and_its_pod_seconds() -> None:
    """Two replicas serve a load that needs half of one, so no message waits."""
    scenario = trace(*((float(at), 0.5) for at in range(300)), replicas=2, duration=300)
    outcome, _ = run_scripted(scenario, {})
    assert (outcome.messages, outcome.missed, outcome.p50, outcome.p99) == (300, 0, 0, 0)
    assert outcome.pod_seconds == 600
    assert outcome.over_bound == 4


@pytest.mark.parametrize(
    ("replicas", "expected"),
    [([1, 2, 3, 4], 0), ([1, 5, 2], 1), ([1, 5, 2, 3, 1], 3)],
)
def test_change_of_scaling_direction_counts_as_a_reversal_only_within_the_time_window(
    replicas: Sequence[int], expected: int
) -> None:
    assert count_reversals([ReplicaChange(100 * at, count) for at, count in enumerate(replicas)]) == expected
    assert count_reversals([ReplicaChange(601 * at, count) for at, count in enumerate(replicas)]) == 0


# --- meshq's rule ---


def with_fixed_recommendation(rule: type[MeshqRule], samples: list[Sample], desired: int) -> type[MeshqRule]:
    """Return a rule that always recommends `desired`, or 1 on activation, and records its samples."""

    def advance(memory: object, sample: Sample, _: ScalingPolicy) -> tuple[object, Decision]:
        samples.append(sample)
        return memory, Decision(desired, "told")

    stub_rule = SimpleNamespace(recommend=advance, activate=lambda memory, at, policy: (memory, Decision(1, "woken")))
    return type("Ruled", (rule,), {"rule": stub_rule})


def test_recommender_gets_delayed_noisy_samples_every_five_seconds() -> None:
    samples: list[Sample] = []
    scenario = trace(
        *((each / 2, 0.2) for each in range(180)), replicas=2, slots=3, outages=(Outage(TimeRange(50, 70)),)
    )
    run(scenario, with_fixed_recommendation(MeshqRule, samples, 2))
    assert len(samples) == 20
    assert {round(b.at - a.at, 6) for a, b in itertools.pairwise(samples)} == {5}
    late = samples[4:9]
    assert all(sample.replicas == sample.ready == 2 and sample.slots == 3 for sample in late)
    assert all(sample.counted_at is not None and 0 <= sample.at - sample.counted_at < 5 for sample in late)
    assert all(sample.reported_at is not None and 0 <= sample.at - sample.reported_at < 5 for sample in late)
    during_outage = [sample for sample in samples if sample.counted_at is None and sample.at > 20]
    assert len(during_outage) in (3, 4, 5)
    assert all(sample.waiting is sample.in_flight is sample.dequeued is None for sample in during_outage)
    last = samples[-1]
    assert last.busy_seconds is not None
    assert last.handled is not None
    assert last.busy_seconds / last.handled == pytest.approx(0.2, rel=0.1)
    assert last.busy_seconds / last.handled != pytest.approx(0.2, rel=1e-6), "measured with an error"


def test_message_promptly_triggers_scale_up_from_zero_replicas() -> None:
    samples: list[Sample] = []
    outcome = run(trace((30.2, 1), duration=100), with_fixed_recommendation(MeshqRule, samples, 0))
    assert outcome.cold_starts >= 1
    changed = next(point for point in outcome.points if point.replicas)
    assert 30 <= changed.at <= 35


def test_benchmark_simulation_matches_scale_simulate_command() -> None:
    scenario = trace(*((each / 3, 1.0) for each in range(240)), slots=2)
    summary, outcome = SimulatedRun(scenario, 1).run(), run(scenario, MeshqRule, 1)
    assert (summary["missed"], summary["podSeconds"], summary["moved"]) == (
        outcome.missed,
        outcome.pod_seconds,
        outcome.moved,
    )
    assert summary["moved"]


def test_run_is_reproducible_and_depends_on_seed() -> None:
    scenario = trace(*((each / 3, 1.0) for each in range(240)), slots=2)
    assert run(scenario, MeshqRule, 1) == run(scenario, MeshqRule, 1)
    assert run(scenario, MeshqRule, 1) != run(scenario, MeshqRule, 2)
