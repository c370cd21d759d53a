"""The one-sentence reason of each decision, in singular and plural forms."""

import math

import pytest

from meshq.core.scaling.model import ScalingPolicy
from meshq.scaling.algorithm.explain import (
    build_activation_decision,
    build_decision,
    build_stale_decision,
    build_unknown_decision,
)
from meshq.scaling.algorithm.queueing_model import MeasuredLoad, ReplicaEstimates
from tests.support.scaling_group import IDLE_SAMPLE, NO_COUNTS, NO_REGISTRY, START_TIME, replace_sample

LOAD = MeasuredLoad(
    arrival_rate=12.5, service_seconds=0.2, variation=1.0, slots=4.0, waiting=40.0, in_flight=3.0, oldest_age=2.25, ready_replicas=2.0, pending_replicas=0.0, startup_seconds=12.0,
    target_wait=10.0, quantile=0.95,
)  # fmt: skip


def build_reason(needs: ReplicaEstimates, work: MeasuredLoad | None = LOAD, limited_by: str = "", **sample: int) -> str:
    return build_decision(
        3, limited_by, replace_sample(IDLE_SAMPLE, **sample), ScalingPolicy(), work, needs, 0.0, False
    ).reason


@pytest.mark.parametrize(
    ("needs", "work", "reason"),
    [
        (ReplicaEstimates(2, 3, 0), LOAD, "40 messages are waiting, the oldest for about 2 s (target 10 s), and about 12.5 arrive per second: 3 replicas should clear the backlog in time"),
        (ReplicaEstimates(2, 3, 0), LOAD._replace(oldest_age=math.inf), "40 messages are waiting, the oldest for an unknown time (target 10 s), and about 12.5 arrive per second: 3 replicas should clear the backlog in time"),
        (ReplicaEstimates(0, 1, 0), LOAD._replace(waiting=1.0), "1 message is waiting, the oldest for about 2 s (target 10 s), and about 12.5 arrive per second: 1 replica should clear the backlog in time"),
        (ReplicaEstimates(3, 2, 0), LOAD, "about 12.5 messages per second of 0.2 s each, concurrency 4 per replica: 3 replicas should keep up"),
        (ReplicaEstimates(1, 0, 1), LOAD, "about 12.5 messages per second of 0.2 s each, concurrency 4 per replica: 1 replica should keep up"),
        (ReplicaEstimates(1, 0, 3), LOAD._replace(service_seconds=60.0), "3 messages of about 60 s each keep 3 replicas busy"),
        (ReplicaEstimates(0, 0, 1), LOAD._replace(service_seconds=60.0, in_flight=1.0), "1 message of about 60 s keeps 1 replica busy"),
        (ReplicaEstimates(0, 0, 1), LOAD._replace(service_seconds=60.0, in_flight=4.0), "4 messages of about 60 s each keep 1 replica busy"),
        (ReplicaEstimates(3, 2, 0), LOAD._replace(arrival_rate=1.0), "about 1 message per second of 0.2 s each, concurrency 4 per replica: 3 replicas should keep up"),
        (ReplicaEstimates(2, 3, 0), LOAD._replace(arrival_rate=1.0), "40 messages are waiting, the oldest for about 2 s (target 10 s), and about 1 arrives per second: 3 replicas should clear the backlog in time"),
        (ReplicaEstimates(0, 0, 0), LOAD, "there is nothing to do"),
        (ReplicaEstimates(0, 0, 0), None, "there is nothing to do"),
    ],
)  # fmt: skip
def test_scaling_reason_describes_largest_replica_estimate(
    needs: ReplicaEstimates, work: MeasuredLoad | None, reason: str
) -> None:
    assert build_reason(needs, work) == reason


def test_reason_reports_queue_depth_while_service_time_is_unknown() -> None:
    first = ReplicaEstimates(0, 1, 0)
    assert build_reason(first, None, waiting=1) == "1 message is pending, and the service time is not known yet"
    assert (
        build_reason(first, None, waiting=3, in_flight=2, spooled=1)
        == "6 messages are pending, and the service time is not known yet"
    )


def test_limiting_rule_is_appended_to_reason() -> None:
    assert build_reason(ReplicaEstimates(2, 0, 0), limited_by="stabilization") == (
        "about 12.5 messages per second of 0.2 s each, concurrency 4 per replica: 2 replicas should keep up; "
        "stabilizing: a change must be sustained and large enough"
    )


@pytest.mark.parametrize(
    ("number", "needs", "single", "limited_by"),
    [
        (3, 5, False, "max"),
        (1, 5, True, "single"),
        (3, 3, False, ""),
        (2, 1, False, "min"),
        (4, 1, False, ""),
    ],
)
def test_scaling_decision_names_rule_that_limited_replica_count(
    number: int, needs: int, single: bool, limited_by: str
) -> None:
    sample = replace_sample(IDLE_SAMPLE, single_consumer_queues=int(single))
    decision = build_decision(number, "", sample, ScalingPolicy(min=2), LOAD, ReplicaEstimates(needs, 0, 0), 0.0, False)
    assert decision.limited_by == limited_by
    assert bool(limited_by) == (";" in decision.reason)


def test_message_age_is_reported_as_none_if_message_predates_history() -> None:
    decision = build_decision(
        3, "", IDLE_SAMPLE, ScalingPolicy(), LOAD._replace(oldest_age=math.inf), ReplicaEstimates(2, 3, 0), 0.0, False
    )
    assert decision.terms["oldestAgeSeconds"] is None


def test_scaling_reason_names_the_data_that_is_missing_or_stale() -> None:
    no_counts, no_registry = replace_sample(IDLE_SAMPLE, **NO_COUNTS), replace_sample(IDLE_SAMPLE, **NO_REGISTRY)
    assert (
        build_stale_decision(3, no_counts).reason
        == "the broker's message counts are unavailable: keeping the current replica count"
    )
    assert build_unknown_decision(no_registry).reason == (
        "the registry's instance count is unavailable, and there is no earlier decision"
    )
    old = replace_sample(IDLE_SAMPLE, at=START_TIME + 42.0)
    assert build_stale_decision(3, old).reason == "the broker's counts are 42 s old: keeping the current replica count"
    assert (
        build_stale_decision(3, old).desired,
        build_stale_decision(3, old).limited_by,
        build_stale_decision(3, old).stale,
    ) == (3, "stale", True)
    assert (build_unknown_decision(old).desired, build_unknown_decision(old).stale) == (None, True)


def test_scaling_decision_reports_unavailable_inputs_as_none() -> None:
    terms = build_stale_decision(3, replace_sample(IDLE_SAMPLE, **NO_COUNTS, **NO_REGISTRY)).terms
    assert {name for name, value in terms.items() if value is not None} == {"spooled", "openStreams"}


def test_scale_from_zero_decision_gives_message_arrival_as_reason() -> None:
    assert build_activation_decision(1).reason == "a message arrived while scaled to zero"
