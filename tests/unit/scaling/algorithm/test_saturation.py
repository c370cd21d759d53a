"""Saturation detection: whether a scale-up raised throughput."""

import pytest

from meshq.core.scaling.model import SAMPLE_INTERVAL_SECONDS, ScalingPolicy
from meshq.scaling.algorithm.saturation import SATURATION_HOLD_SECONDS, SCALE_UP_TRIAL_SECONDS
from tests.support.scaling_group import SimulatedGroup

RATE_PER_REPLICA = 10.0
"""Expected messages per second of one replica, at 0.1 s each."""


def backlogged_group(ready: int = 2, dequeued: float = 2 * RATE_PER_REPLICA) -> SimulatedGroup:
    """Return a group with a backlog that its replicas cannot clear."""
    group = SimulatedGroup(ScalingPolicy(max=50), replicas=ready, ready=ready, waiting=10_000)
    group.pass_time(60, dequeued=dequeued * SAMPLE_INTERVAL_SECONDS)
    return group


def is_saturated(group: SimulatedGroup) -> bool:
    return group.sample.at < group.history.saturated_until


def test_service_is_not_marked_saturated_if_scale_up_raises_throughput() -> None:
    group = backlogged_group()
    group.pass_time(2 * SCALE_UP_TRIAL_SECONDS, dequeued=5 * RATE_PER_REPLICA * SAMPLE_INTERVAL_SECONDS, ready=5)
    assert not is_saturated(group)


def test_service_is_temporarily_marked_saturated_if_scale_up_does_not_raise_throughput() -> None:
    group = backlogged_group()
    group.pass_time(2 * SCALE_UP_TRIAL_SECONDS, dequeued=2 * RATE_PER_REPLICA * SAMPLE_INTERVAL_SECONDS, ready=5)
    assert is_saturated(group)
    group.pass_time(SATURATION_HOLD_SECONDS, dequeued=2 * RATE_PER_REPLICA * SAMPLE_INTERVAL_SECONDS)
    assert not is_saturated(group)


def test_scale_up_is_not_judged_if_the_default_limit_has_fallen_by_as_much() -> None:
    group = backlogged_group()
    group.pass_time(60, dequeued=2 * RATE_PER_REPLICA * SAMPLE_INTERVAL_SECONDS, slots=8)
    group.pass_time(2 * SCALE_UP_TRIAL_SECONDS, dequeued=RATE_PER_REPLICA * SAMPLE_INTERVAL_SECONDS, ready=5, slots=1)
    assert not is_saturated(group)


def test_scale_up_is_not_judged_while_no_work_reaches_the_replicas() -> None:
    group = backlogged_group()
    group.pass_time(2 * SCALE_UP_TRIAL_SECONDS, dequeued=0, in_flight=1, ready=5)
    assert not is_saturated(group)


@pytest.mark.parametrize("quick_replicas", [0, 2])
def test_scale_up_is_not_judged_if_long_messages_have_taken_the_slots(quick_replicas: int) -> None:
    group = backlogged_group()
    dequeued = quick_replicas * RATE_PER_REPLICA * SAMPLE_INTERVAL_SECONDS
    group.pass_time(2 * SCALE_UP_TRIAL_SECONDS, dequeued=dequeued, in_flight=5, ready=5)
    assert not is_saturated(group)


def test_service_is_marked_saturated_if_its_full_slots_only_slow_every_message_down() -> None:
    group = backlogged_group()
    group.service_seconds *= 5 / 2
    dequeued = 2 * RATE_PER_REPLICA * SAMPLE_INTERVAL_SECONDS
    group.pass_time(2 * SCALE_UP_TRIAL_SECONDS, dequeued=dequeued, in_flight=5, ready=5)
    assert is_saturated(group)


def test_empty_queue_clears_saturation() -> None:
    group = backlogged_group()
    group.pass_time(2 * SCALE_UP_TRIAL_SECONDS, dequeued=2 * RATE_PER_REPLICA * SAMPLE_INTERVAL_SECONDS, ready=5)
    assert is_saturated(group)
    group.take_sample(waiting=0)
    assert not is_saturated(group)


def test_broken_replica_clears_saturation_when_it_is_detected() -> None:
    group = backlogged_group()
    group.pass_time(2 * SCALE_UP_TRIAL_SECONDS, dequeued=2 * RATE_PER_REPLICA * SAMPLE_INTERVAL_SECONDS, ready=3)
    assert is_saturated(group)
    group.take_sample(dequeued=2 * RATE_PER_REPLICA * SAMPLE_INTERVAL_SECONDS, outlier_count=1)
    assert not is_saturated(group)


def test_second_scale_up_restarts_the_saturation_check() -> None:
    """Ten replicas are added during the trial of one. Evaluated too early, they would appear to have no effect."""
    group = backlogged_group()
    group.pass_time(
        SCALE_UP_TRIAL_SECONDS - SAMPLE_INTERVAL_SECONDS,
        dequeued=3 * RATE_PER_REPLICA * SAMPLE_INTERVAL_SECONDS,
        ready=3,
    )
    group.pass_time(2 * SAMPLE_INTERVAL_SECONDS, dequeued=3 * RATE_PER_REPLICA * SAMPLE_INTERVAL_SECONDS, ready=13)
    assert not is_saturated(group)
    group.pass_time(2 * SCALE_UP_TRIAL_SECONDS, dequeued=13 * RATE_PER_REPLICA * SAMPLE_INTERVAL_SECONDS)
    assert not is_saturated(group)


def test_reverting_a_scale_up_cancels_the_saturation_check() -> None:
    group = backlogged_group()
    group.take_sample(dequeued=2 * RATE_PER_REPLICA * SAMPLE_INTERVAL_SECONDS, ready=5)
    group.pass_time(2 * SCALE_UP_TRIAL_SECONDS, dequeued=2 * RATE_PER_REPLICA * SAMPLE_INTERVAL_SECONDS, ready=2)
    assert not is_saturated(group)


def test_scale_from_zero_is_never_judged_as_saturation() -> None:
    group = backlogged_group(ready=0, dequeued=0)
    group.pass_time(2 * SCALE_UP_TRIAL_SECONDS, dequeued=0, ready=3)
    assert not is_saturated(group)


def test_service_is_not_marked_saturated_if_too_few_messages_completed_to_tell() -> None:
    """Three replicas at 20 s per message complete only six messages in 40 s, so a shortfall may be random."""
    group = SimulatedGroup(service=20.0, replicas=1, ready=1, waiting=100)
    group.pass_time(200, dequeued=0.25)
    group.pass_time(100, dequeued=0.25, ready=4)
    assert not is_saturated(group)
