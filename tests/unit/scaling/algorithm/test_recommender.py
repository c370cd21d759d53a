"""The recommender: the required replica count, and every rule that can override it."""

import math
from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest

from meshq.core.scaling.model import (
    DEFAULT_STARTUP_SECONDS,
    SAMPLE_INTERVAL_SECONDS,
    STALE_AFTER_SECONDS,
    Decision,
    ScalingPolicy,
)
from meshq.scaling.algorithm.history import ARRIVAL_HISTORY_SECONDS, EMPTY_HISTORY
from meshq.scaling.algorithm.queueing_model import MAX_UTILIZATION
from meshq.scaling.algorithm.recommender import (
    BACKLOG_STABILIZATION_SECONDS,
    FLAP_RESET_SECONDS,
    FLAP_WINDOW_SECONDS,
    IDLE_TIMEOUT_SECONDS,
    SCALE_DOWN_INTERVAL_SECONDS,
    STABILIZATION_SECONDS,
    activate,
    recommend,
)
from tests.support.scaling_group import (
    IDLE_SAMPLE,
    NO_COUNTS,
    NO_REGISTRY,
    NO_REPORTS,
    START_TIME,
    SimulatedGroup,
    decide_after,
)

BUSY_RATE = 50
"""Messages per second. At 0.1 s each, this is an offered load of 5, which needs six or seven replicas."""


WIDE_POLICY = ScalingPolicy(max=100)


def busy_group(
    policy: ScalingPolicy = WIDE_POLICY, replicas: int = 10, seconds: float = 120, **overrides: Any
) -> SimulatedGroup:
    """Return a group whose replicas keep up with a steady rate."""
    group = SimulatedGroup(policy, replicas=replicas, ready=replicas, in_flight=5, **overrides)
    group.pass_time(seconds, dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS)
    return group


def steady_group() -> SimulatedGroup:
    """Return a correctly sized group that has run at a steady rate for long enough to have a full history."""
    group = SimulatedGroup(WIDE_POLICY, replicas=7, ready=7)
    group.pass_time(
        3 * ARRIVAL_HISTORY_SECONDS, dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS, in_flight=5, apply_decisions=True
    )
    return group


def saturated_group() -> SimulatedGroup:
    """Return a backlogged group in which 30 replicas are no faster than 7, because of a downstream bottleneck."""
    group = busy_group(ScalingPolicy(max=1000), replicas=7, waiting=5000)
    group.pass_time(12 * SAMPLE_INTERVAL_SECONDS, dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS, replicas=30, ready=30)
    return group


def counters_for_service_time(seconds: float) -> dict[str, Any]:
    """Return the counters for 100 messages with the given service time."""
    return {"handled": 100.0, "busy_seconds": 100 * seconds, "busy_squares": 100 * seconds**2}


def desired_and_limit(decision: Decision) -> tuple[int | None, str]:
    return decision.desired, decision.limited_by


# --- missing statistics ---


def test_decision_is_unknown_without_samples() -> None:
    assert decide_after([], ScalingPolicy()) == Decision(None, "no statistics have been collected yet", stale=True)


def test_replaying_all_samples_gives_the_same_decision_as_processing_them_one_by_one() -> None:
    samples = [
        replace(
            IDLE_SAMPLE,
            at=START_TIME + n * SAMPLE_INTERVAL_SECONDS,
            counted_at=START_TIME + n * SAMPLE_INTERVAL_SECONDS,
            waiting=n * 40,
        )
        for n in range(9)
    ]
    history = EMPTY_HISTORY
    for sample in samples:
        history, decision = recommend(history, sample, ScalingPolicy())
    assert decide_after(samples, ScalingPolicy()) == decision
    assert decide_after(iter(samples), ScalingPolicy()) == decision


@pytest.mark.slow
@pytest.mark.parametrize(
    "lacks",
    [
        NO_COUNTS,
        {"waiting": None},
        {"in_flight": None},
        {"counted_at": START_TIME},
        NO_REGISTRY,
        {"ready": None},
        NO_REPORTS,
        {"reported_at": START_TIME},
        {"busy_seconds": None},
        {"handled": None},
    ],
)
def test_missing_or_stale_data_prevents_scale_down(lacks: dict[str, Any]) -> None:
    group = busy_group(replicas=10, seconds=STABILIZATION_SECONDS - 60)
    for _ in range(100):
        decision = group.take_sample(lacks=lacks)
        assert (decision.desired, decision.stale, decision.limited_by) == (10, True, "stale")
    assert (group.pass_time(STABILIZATION_SECONDS + 60).desired or 0) < 10, "scaling resumes when statistics return"


def test_sample_becomes_stale_after_three_intervals() -> None:
    group = busy_group()
    age = replace(group.sample, at=group.sample.at + STALE_AFTER_SECONDS)
    assert not recommend(group.history, age, group.policy)[1].stale
    assert recommend(group.history, replace(age, at=age.at + 0.1), group.policy)[1].stale


def test_unknown_dequeue_count_prevents_scale_down_but_allows_scale_up() -> None:
    group = busy_group(replicas=10, seconds=60)
    for _ in range(200):
        decision = group.take_sample(lacks={"dequeued": None})
        assert desired_and_limit(decision) == (10, "stale")
        assert not decision.stale, "the decision is usable"
    assert (group.take_sample(lacks={"dequeued": None}, waiting=100_000).desired or 0) > 10


def test_registry_outage_does_not_block_scale_up() -> None:
    group = busy_group(replicas=10)
    decision = group.take_sample(lacks=NO_REGISTRY, waiting=100_000)
    assert (decision.desired or 0) > 10
    assert decision.stale


def test_decision_is_unknown_without_replica_count_or_history() -> None:
    group = SimulatedGroup(**NO_COUNTS, **NO_REGISTRY)
    assert desired_and_limit(group.decision) == (None, "stale")
    group = SimulatedGroup(**NO_REGISTRY)
    assert desired_and_limit(group.decision) == (None, "stale")
    assert SimulatedGroup(**NO_COUNTS, replicas=4).desired == 4, "the count is unchanged"


def test_counter_reset_does_not_change_decision() -> None:
    group = steady_group()
    before = group.desired
    again = group.take_sample(
        dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS,
        lacks={"dequeued": 3.0, "handled": 3.0, "busy_seconds": 0.3, "busy_squares": 0.03},
    )
    assert again.desired == before
    assert again.terms["arrivalRate"] == pytest.approx(BUSY_RATE)
    assert again.terms["serviceSeconds"] == pytest.approx(0.1)


# --- scaling up ---


def test_cold_start_requests_one_replica_until_service_time_is_known() -> None:
    group = SimulatedGroup(replicas=0, ready=0)
    assert group.desired == 0
    assert group.take_sample(waiting=1).desired == 1
    assert group.take_sample(waiting=500).desired == 1, "one replica measures the service time"


def test_scale_from_zero_assumes_last_known_concurrency_per_replica() -> None:
    """5,000 messages of 0.05 s are 250 s of work, and a replica processes 16 concurrently."""
    group = SimulatedGroup(ScalingPolicy(max=50), service=0.05, slots=16.0, in_flight=8)
    group.pass_time(60, dequeued=800)
    group.take_sample(replicas=0, ready=0, slots=None, in_flight=0)
    decision = group.take_sample(waiting=5000, replicas=0, ready=0, slots=None)
    assert 2 <= (decision.desired or 0) <= 5


def test_backlog_triggers_immediate_scale_up() -> None:
    group = busy_group(ScalingPolicy(max=1000), replicas=7)
    decision = group.take_sample(dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS, waiting=3000)
    assert (decision.desired or 0) >= 20
    assert decision.terms["replicasForBacklog"] == decision.desired


@pytest.mark.parametrize("dequeued", [0, BUSY_RATE * SAMPLE_INTERVAL_SECONDS])
def test_rollout_surge_does_not_raise_desired_replicas(dequeued: int) -> None:
    """If the 25 % surge were taken as the desired count, every decision would add another 25 %."""
    group = SimulatedGroup(WIDE_POLICY, replicas=9, ready=9, in_flight=5)
    for _ in range(round(STABILIZATION_SECONDS / SAMPLE_INTERVAL_SECONDS)):
        surging = (group.desired or 0) * 5 // 4
        assert group.take_sample(dequeued=dequeued, replicas=surging, ready=surging).desired == 9


def test_scale_up_within_tolerance_is_suppressed() -> None:
    group = SimulatedGroup(WIDE_POLICY, replicas=40, ready=40, in_flight=33)
    group.pass_time(60, dequeued=345 * SAMPLE_INTERVAL_SECONDS)
    assert group.desired == 40
    decision = group.pass_time(300, dequeued=372 * SAMPLE_INTERVAL_SECONDS)
    assert desired_and_limit(decision) == (40, "stabilization")
    assert int(decision.terms["replicasForArrivals"] or 0) in (41, 42, 43)


@pytest.mark.parametrize(("waiting", "in_flight", "desired"), [(5, 3, 2), (0, 8, 2), (0, 3, 1), (5, 2, 1)])
def test_backlog_adds_a_replica_if_long_messages_occupy_every_slot(waiting: int, in_flight: int, desired: int) -> None:
    group = SimulatedGroup(ScalingPolicy(wait=30.0, lead=15.0), slots=3.0)
    group.pass_time(STABILIZATION_SECONDS, dequeued=2)
    assert group.pass_time(30, waiting=waiting, in_flight=in_flight).desired == 1
    assert group.pass_time(60).desired == desired
    assert group.pass_time(30, replicas=desired, ready=desired, in_flight=desired * in_flight).desired == desired
    assert group.pass_time(2 * BACKLOG_STABILIZATION_SECONDS, waiting=0, in_flight=3).desired == desired


def test_scale_up_stops_when_downstream_is_saturated() -> None:
    group = saturated_group()
    before = group.desired or 0
    decision = group.take_sample(dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS, waiting=9000)
    assert desired_and_limit(decision) == (before, "saturated")
    assert (decision.terms["replicasForBacklog"] or 0) > before


def test_high_failure_ratio_caps_scale_up() -> None:
    def decide(fails: float) -> Decision:
        group = SimulatedGroup(WIDE_POLICY, replicas=6, ready=6, in_flight=5, waiting=3000)
        return group.take_sample(dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS, failure_ratio=fails)

    many, some, none = decide(0.5), decide(0.1), decide(0.0)
    assert many.limited_by == "failing"
    assert 6 < (many.desired or 0) <= 9 < (none.desired or 0), "retries add at most 50%"
    assert many.terms["failing"] == 0.5
    assert desired_and_limit(some) == desired_and_limit(none)


def test_replicas_processing_long_running_messages_are_not_removed() -> None:
    """Each of six replicas is processing a ten-minute message, and nothing has arrived for five minutes."""
    group = SimulatedGroup(replicas=6, ready=6, in_flight=6, **counters_for_service_time(600.0))
    decision = group.pass_time(300)
    assert desired_and_limit(decision) == (6, "")
    assert decision.terms["replicasForInFlight"] == 6
    assert decision.terms["replicasForArrivals"] == 1
    assert group.take_sample(in_flight=2, dequeued=4).terms["replicasForInFlight"] == 2


def test_queued_long_running_messages_need_one_concurrency_slot_each() -> None:
    """Four ten-minute messages are in flight and six are waiting, with a target wait of one minute."""
    group = SimulatedGroup(
        ScalingPolicy(wait=60.0), replicas=4, ready=4, in_flight=4, waiting=6, **counters_for_service_time(600.0)
    )
    assert group.take_sample().desired == 10


# --- limits ---------------------------------------------------------------------------------------------------------------------


def test_desired_replicas_do_not_exceed_policy_max() -> None:
    group = busy_group(ScalingPolicy(max=8), replicas=8)
    assert desired_and_limit(group.take_sample(dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS, waiting=10_000)) == (
        8,
        "max",
    )


def test_desired_replicas_do_not_fall_below_policy_min() -> None:
    group = SimulatedGroup(ScalingPolicy(min=3), replicas=3, ready=3)
    assert desired_and_limit(group.pass_time(2 * IDLE_TIMEOUT_SECONDS)) == (3, "min")
    assert desired_and_limit(SimulatedGroup(ScalingPolicy(min=3), replicas=0, ready=0).decision) == (3, "min")


def test_single_consumer_queue_needs_only_one_replica() -> None:
    group = busy_group(replicas=1, single_consumer_queues=1, parallel_share=0.0)
    assert desired_and_limit(group.take_sample(dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS, waiting=5000)) == (
        1,
        "single",
    )
    half = group.take_sample(dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS, parallel_share=0.5)
    assert (
        half.desired
        == math.ceil(max(half.terms["replicasForArrivals"] or 0, half.terms["replicasForBacklog"] or 0) / 2) + 1
    )


def test_policy_change_applies_immediately() -> None:
    group = busy_group(WIDE_POLICY, replicas=10)
    assert group.desired == 10
    group.policy = ScalingPolicy(max=4)
    assert group.take_sample(dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS).desired == 4
    group.policy = ScalingPolicy(min=30, max=100)
    assert group.take_sample(dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS).desired == 30
    group.policy = ScalingPolicy(max=4)
    assert group.take_sample(lacks=NO_COUNTS).desired == 4, "whatever is known"


def test_policy_min_overrides_saturation_and_stabilization() -> None:
    saturated = saturated_group()
    assert saturated.take_sample(dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS, waiting=9000).limited_by == "saturated"
    saturated.policy = ScalingPolicy(min=90, max=100)
    assert saturated.take_sample(dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS).desired == 90
    damped = busy_group(ScalingPolicy(min=20, max=100), replicas=20)
    damped.policy = ScalingPolicy(min=21, max=100)
    assert damped.take_sample(dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS).desired == 21


# --- scaling down ---


def test_scale_down_waits_until_history_covers_full_stabilization_window() -> None:
    group = SimulatedGroup(WIDE_POLICY, replicas=20, ready=20)
    story = [
        group.take_sample(dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS, in_flight=5)
        for _ in range(round(STABILIZATION_SECONDS / SAMPLE_INTERVAL_SECONDS))
    ]
    assert {desired_and_limit(each) for each in story[:-1]} == {(20, "stabilization")}
    assert (group.take_sample(dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS).desired or 0) < 20


def test_peak_replica_count_is_kept_for_the_stabilization_window() -> None:
    group = steady_group()
    baseline = group.desired or 0
    peak = group.pass_time(60, dequeued=4 * BUSY_RATE * SAMPLE_INTERVAL_SECONDS, apply_decisions=True).desired or 0
    assert peak > baseline + 5
    decision = group.pass_time(STABILIZATION_SECONDS - 60, dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS)
    assert desired_and_limit(decision) == (peak, "stabilization")
    assert (
        group.pass_time(120, dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS, apply_decisions=True).desired or 0
    ) < peak


def test_replicas_recommended_for_a_backlog_expire_sooner_than_those_for_arrival_rate() -> None:
    group = steady_group()
    decision = group.take_sample(dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS, waiting=2500)
    drain, flow = round(decision.terms["replicasForBacklog"] or 0), round(decision.terms["replicasForArrivals"] or 0)
    assert drain > flow > 10
    working_off: dict[str, Any] = {"waiting": 0, "replicas": decision.desired, "ready": decision.desired}
    decision = group.take_sample(dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS + 2500, **working_off)
    assert desired_and_limit(
        group.pass_time(
            BACKLOG_STABILIZATION_SECONDS - 2 * SAMPLE_INTERVAL_SECONDS, dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS
        )
    ) == (decision.desired, "stabilization")
    assert (group.history.backlog_recommendations[0].replicas, group.history.rate_recommendations[0].replicas) == (
        drain,
        flow,
    )
    group.pass_time(3 * SAMPLE_INTERVAL_SECONDS, dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS)
    assert group.history.backlog_recommendations[0].replicas == 0
    assert group.history.rate_recommendations[0].replicas == flow, "a rate may come again"


def test_scale_down_decision_is_stable_while_surplus_replicas_still_exist() -> None:
    """An HPA polls every 15 s, so it could miss a lower count that is raised again in between."""
    group = busy_group(replicas=64, seconds=60)
    decisions = [group.take_sample(dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS) for _ in range(100)]
    first = next(n for n, each in enumerate(decisions) if (each.desired or 0) < 64)
    assert {each.desired for each in decisions[first:]} == {32}


def test_scale_down_removes_at_most_half_of_replicas_per_step() -> None:
    group, story = busy_group(replicas=64, seconds=60), [(START_TIME, 64)]
    for _ in range(100):
        decision = group.take_sample(
            dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS, replicas=group.desired, ready=group.desired
        )
        if decision.desired != story[-1][1]:
            story.append((group.sample.at, decision.desired or 0))
    assert [number for _, number in story] == [64, 32, 16, 8, 6]
    assert all(after - before >= SCALE_DOWN_INTERVAL_SECONDS for (before, _), (after, _) in pairwise(story))


def test_scale_down_within_tolerance_is_suppressed() -> None:
    group = SimulatedGroup(ScalingPolicy(max=100, stabilization=60.0), replicas=40, ready=40)
    decision = group.pass_time(600, dequeued=344 * SAMPLE_INTERVAL_SECONDS, in_flight=32)
    assert int(decision.terms["replicasForArrivals"] or 0) in (37, 38, 39)
    assert desired_and_limit(decision) == (40, "stabilization")


def test_replicas_reserved_for_a_burst_are_kept_until_it_leaves_the_arrival_history() -> None:
    group = SimulatedGroup(ScalingPolicy(max=60, wait=2.0, stabilization=30.0), replicas=40, ready=40)
    group.pass_time(60, dequeued=10 * SAMPLE_INTERVAL_SECONDS, in_flight=1)
    group.take_sample(dequeued=3000)
    decision = group.pass_time(300, dequeued=10 * SAMPLE_INTERVAL_SECONDS, in_flight=1, apply_decisions=True)
    assert decision.limited_by == "burst-memory"
    assert 20 <= (decision.desired or 0) <= 60
    later = group.pass_time(
        ARRIVAL_HISTORY_SECONDS, dequeued=10 * SAMPLE_INTERVAL_SECONDS, in_flight=1, apply_decisions=True
    )
    assert (later.desired or 0) < 5, "it did not come again"


@pytest.mark.parametrize("stabilization", [ARRIVAL_HISTORY_SECONDS, 3600.0])
def test_scale_down_works_with_a_stabilization_window_longer_than_the_arrival_history(stabilization: float) -> None:
    group = busy_group(ScalingPolicy(max=100, stabilization=stabilization), replicas=40, seconds=stabilization - 60)
    assert desired_and_limit(group.decision) == (40, "stabilization")
    decision = group.pass_time(180, dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS, apply_decisions=True)
    assert (decision.desired or 0) < 20


def test_sampling_jitter_does_not_prevent_scale_down() -> None:
    group = busy_group(ScalingPolicy(max=100, stabilization=ARRIVAL_HISTORY_SECONDS), replicas=40)
    for number in range(round((ARRIVAL_HISTORY_SECONDS + 120) / SAMPLE_INTERVAL_SECONDS)):
        group.take_sample(
            dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS,
            after=SAMPLE_INTERVAL_SECONDS + (0.01, 0.002, 0.03)[number % 3],
        )
    assert (group.desired or 0) < 40


def test_flapping_temporarily_doubles_the_stabilization_window() -> None:
    group = steady_group()
    assert group.history.stabilization_factor == 1.0

    def peak() -> int:
        return group.pass_time(60, dequeued=4 * BUSY_RATE * SAMPLE_INTERVAL_SECONDS, apply_decisions=True).desired or 0

    first = peak()
    group.pass_time(STABILIZATION_SECONDS + 120, dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS, apply_decisions=True)
    assert (group.desired or 0) < first
    again = peak()
    assert again > 10
    assert group.history.stabilization_factor == 2.0
    decision = group.pass_time(
        STABILIZATION_SECONDS + 120, dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS, apply_decisions=True
    )
    assert desired_and_limit(decision) == (again, "stabilization"), "for twice as long"
    assert (
        group.pass_time(
            STABILIZATION_SECONDS + 60, dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS, apply_decisions=True
        ).desired
        or 0
    ) < again
    group.pass_time(FLAP_RESET_SECONDS, dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS, apply_decisions=True)
    assert group.history.stabilization_factor == 1.0


def test_scale_up_after_flap_window_does_not_count_as_flapping() -> None:
    group = steady_group()
    group.take_sample(dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS, waiting=3000)
    group.sample = replace(group.sample, waiting=0)
    group.pass_time(
        ARRIVAL_HISTORY_SECONDS + STABILIZATION_SECONDS + 60 + FLAP_WINDOW_SECONDS,
        dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS,
        apply_decisions=True,
    )
    group.take_sample(dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS, waiting=3000)
    assert group.history.stabilization_factor == 1.0


@pytest.mark.slow
def test_scaling_history_stays_bounded() -> None:
    group = SimulatedGroup(ScalingPolicy(max=10_000, stabilization=86_400.0), replicas=1, ready=1)
    for number in range(3000):
        group.take_sample(dequeued=number % 7, waiting=number % 100, in_flight=1)
    history = group.history
    assert len(history.rate_recommendations) < 100
    assert len(history.arrivals.times) <= ARRIVAL_HISTORY_SECONDS / SAMPLE_INTERVAL_SECONDS + 2
    assert len(history.service_times.recent_samples) < 10


# --- scaling to zero ---


def test_last_replica_is_removed_only_after_idle_timeout() -> None:
    group = SimulatedGroup()
    group.take_sample(dequeued=5, in_flight=1)
    group.sample = replace(group.sample, in_flight=0)
    assert group.pass_time(IDLE_TIMEOUT_SECONDS - SAMPLE_INTERVAL_SECONDS).desired == 1
    assert group.take_sample().desired == 0


def test_last_replica_is_kept_with_reason_not_idle_before_the_idle_timeout() -> None:
    assert desired_and_limit(SimulatedGroup(ScalingPolicy(stabilization=0.0)).take_sample()) == (1, "not-idle")


def test_service_is_not_scaled_to_zero_if_its_messages_finish_between_samples() -> None:
    """One message of a few milliseconds arrives per second, so every sample finds the queue empty."""
    group = SimulatedGroup(service=0.005)
    for _ in range(round(3 * IDLE_TIMEOUT_SECONDS / SAMPLE_INTERVAL_SECONDS)):
        decision = group.take_sample(dequeued=5)
        assert decision.desired == 1
    assert group.pass_time(IDLE_TIMEOUT_SECONDS).desired == 0


@pytest.mark.parametrize(
    "pending_work", [{"waiting": 1}, {"in_flight": 1}, {"spooled": 1}, {"other_work": "results wait"}]
)
def test_any_pending_work_prevents_scale_to_zero(pending_work: dict[str, Any]) -> None:
    group = SimulatedGroup(handled=100.0, busy_seconds=10.0, busy_squares=1.0)
    assert group.pass_time(3 * IDLE_TIMEOUT_SECONDS, **pending_work).desired == 1
    group.take_sample(**{name: getattr(IDLE_SAMPLE, name) for name in pending_work})
    assert group.pass_time(IDLE_TIMEOUT_SECONDS - SAMPLE_INTERVAL_SECONDS).desired == 0


def test_work_outside_queues_scales_from_zero_to_one_replica() -> None:
    group = SimulatedGroup(ScalingPolicy(max=10), replicas=0, ready=0)
    assert group.pass_time(2 * IDLE_TIMEOUT_SECONDS).desired == 0
    decision = group.take_sample(other_work="billing is waiting for it to start")
    assert (decision.desired, decision.reason) == (1, "billing is waiting for it to start")
    assert group.take_sample(other_work=None).desired == 1, "unknown is not nothing"


def test_service_is_not_idle_while_data_is_missing() -> None:
    group = SimulatedGroup()
    for lacks in (NO_COUNTS, NO_REGISTRY, NO_REPORTS, {"dequeued": None}, {"other_work": None}):
        for _ in range(round(2 * IDLE_TIMEOUT_SECONDS / SAMPLE_INTERVAL_SECONDS)):
            assert group.take_sample(lacks=lacks).desired == 1


def test_all_replicas_are_removed_together_after_idle_timeout() -> None:
    group = busy_group(replicas=10)
    group.sample = replace(group.sample, in_flight=0)
    assert (group.pass_time(IDLE_TIMEOUT_SECONDS - SAMPLE_INTERVAL_SECONDS).desired or 0) > 0
    assert group.take_sample().desired == 0


def test_long_service_time_extends_idle_timeout() -> None:
    group = SimulatedGroup(service=120.0, in_flight=1, **counters_for_service_time(120.0))
    group.take_sample(dequeued=1, in_flight=0)
    assert group.pass_time(10 * 120.0 - SAMPLE_INTERVAL_SECONDS).desired == 1
    assert group.take_sample().desired == 0


def test_zero_idle_timeout_scales_to_zero_as_soon_as_no_message_is_being_processed() -> None:
    group = busy_group(ScalingPolicy(idle=0.0, max=100), replicas=10)
    assert desired_and_limit(group.take_sample(dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS, in_flight=1)) == (
        10,
        "stabilization",
    ), "it works"
    group.take_sample(in_flight=0)
    assert group.take_sample().desired == 0


def test_zero_stabilization_window_allows_scale_down_once_arrival_rate_is_known() -> None:
    policy = ScalingPolicy(stabilization=0.0, max=100)
    assert SimulatedGroup(policy, replicas=10, ready=10).desired == 10, "one sample gives no rate"
    group = busy_group(policy, replicas=10)
    assert (group.desired or 0) < 10


# --- activation ---


def test_scale_from_zero_keeps_one_replica_until_idle_timeout() -> None:
    group = SimulatedGroup(replicas=0, ready=0)
    group.pass_time(2 * IDLE_TIMEOUT_SECONDS)
    group.history, decision = activate(group.history, group.sample.at + 2.0, group.policy)
    assert (decision.desired, decision.stale) == (1, False)
    assert group.pass_time(IDLE_TIMEOUT_SECONDS - 2 * SAMPLE_INTERVAL_SECONDS).desired == 1
    assert group.pass_time(3 * SAMPLE_INTERVAL_SECONDS).desired == 0, "none came"


@pytest.mark.parametrize(
    ("before", "policy", "after"),
    [
        (None, ScalingPolicy(), 1),
        (0, ScalingPolicy(), 1),
        (4, ScalingPolicy(), 4),
        (0, ScalingPolicy(min=3), 3),
        (9, ScalingPolicy(max=5), 5),
    ],
)
def test_scale_from_zero_respects_policy_min_and_max(before: int | None, policy: ScalingPolicy, after: int) -> None:
    history, decision = activate(replace(EMPTY_HISTORY, desired_replicas=before), START_TIME, policy)
    assert (decision.desired, history.desired_replicas, history.last_busy_at) == (after, after, START_TIME)


# --- startup time ---


@pytest.mark.parametrize(
    ("policy", "measured", "lead"),
    [
        (None, None, DEFAULT_STARTUP_SECONDS + SAMPLE_INTERVAL_SECONDS),
        (None, 40.0, 40.0 + SAMPLE_INTERVAL_SECONDS),
        (30.0, 40.0, 30.0),
        (0.0, None, SAMPLE_INTERVAL_SECONDS),
    ],
)
def test_startup_time_comes_from_policy_then_measurement_then_default(
    policy: float | None, measured: float | None, lead: float
) -> None:
    group = SimulatedGroup(ScalingPolicy(lead=policy), startup_seconds=measured)
    assert group.take_sample(dequeued=100, in_flight=1).terms["leadSeconds"] == lead


def test_slow_startup_extends_stabilization_window() -> None:
    group = busy_group(ScalingPolicy(max=100, lead=300.0), replicas=20, seconds=500)
    assert desired_and_limit(group.decision) == (20, "stabilization")
    assert (group.pass_time(300, dequeued=BUSY_RATE * SAMPLE_INTERVAL_SECONDS).desired or 0) < 20


# --- extremes -------------------------------------------------------------------------------------------------------------------


def test_recommender_scales_to_ten_thousand_replicas() -> None:
    rate = 10_000 * MAX_UTILIZATION * 10
    group = SimulatedGroup(ScalingPolicy(max=10_000), replicas=9000, ready=9000)
    group.pass_time(60, dequeued=rate * SAMPLE_INTERVAL_SECONDS, in_flight=8500)
    assert group.take_sample(dequeued=rate * SAMPLE_INTERVAL_SECONDS, waiting=10**9).desired == 10_000


def test_recommender_stays_in_bounds_with_strict_quantile_and_tiny_service_time() -> None:
    group = SimulatedGroup(ScalingPolicy(wait=0.001, quantile=0.9999, max=10_000), service=1e-9)
    decision = group.pass_time(60, dequeued=100)
    assert decision.desired == 1
    decision = group.pass_time(60, dequeued=1e6, waiting=10**6, in_flight=1)
    assert 1 <= (decision.desired or 0) <= 10_000


@pytest.mark.parametrize(
    ("counted_twice", "lacks"),
    [(1, {}), (0, {"dequeued": None}), (0, {"queues_changed": True}), (0, {"dequeued": 0.0})],
)
def test_new_message_is_not_given_the_age_of_an_earlier_one_when_its_arrival_is_not_counted(
    counted_twice: int, lacks: dict[str, Any]
) -> None:
    group = SimulatedGroup()
    group.take_sample(1, in_flight=counted_twice)
    group.pass_time(115, in_flight=0)
    group.take_sample(waiting=1, lacks=lacks)
    assert group.take_sample(lacks=lacks).terms["oldestAgeSeconds"] == 10.0


def test_outliers_get_substitutes_while_messages_wait() -> None:
    def decide(outlier_count: int, waiting: int) -> int | None:
        group = steady_group()
        dequeued = BUSY_RATE * SAMPLE_INTERVAL_SECONDS
        return group.pass_time(30, dequeued=dequeued, waiting=waiting, outlier_count=outlier_count).desired

    usual = decide(outlier_count=0, waiting=1)

    assert usual is not None
    assert decide(outlier_count=3, waiting=1) == usual + 3
    assert decide(outlier_count=3, waiting=0) == usual
