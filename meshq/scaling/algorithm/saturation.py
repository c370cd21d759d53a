"""Detects saturation: a scale-up that does not raise throughput, because the bottleneck is downstream.

More replicas would then only add load to, for example, a database. So a scale-up during a backlog is treated as a
trial:

1. When the number of ready replicas rises, the throughput is recorded. A further rise restarts the trial's timer.
2. After `SCALE_UP_TRIAL_SECONDS`, the gain in throughput is compared with the capacity that was added.
3. If the gain is too small, `saturated_until` is set, and the recommender adds no replicas before that time.

An empty queue ends both the trial and the saturation. So does a new outlier, because a broken replica adds no throughput
either. A trial has no verdict if long messages, which have yet to complete, have taken the slots meanwhile.
"""

import math
from dataclasses import replace

from meshq.core.scaling.model import SAMPLE_INTERVAL_SECONDS, Sample
from meshq.scaling.algorithm.history import ScaleUpTrial, ScalingHistory
from meshq.scaling.algorithm.service_time import estimate_service_seconds

THROUGHPUT_SMOOTHING_SECONDS = 2 * SAMPLE_INTERVAL_SECONDS
SCALE_UP_TRIAL_SECONDS = 4 * SAMPLE_INTERVAL_SECONDS
"""The time from a scale-up until its effect on throughput is measured. At least two service times are used."""
MIN_THROUGHPUT_GAIN_FRACTION = 0.25
"""A scale-up counts as effective if throughput rises by at least this fraction of the added capacity."""
MIN_TRIAL_MESSAGES = 10.0
"""A scale-up's effect is not evaluated if the added replicas should process fewer messages than this."""
MIN_COMPLETED_WORK_FRACTION = 0.75
"""A scale-up's effect is not evaluated if completed messages account for less than this fraction of the slots' time."""
_NOT_SATURATED = 0.0
"""A value of `saturated_until` that is always in the past."""
SATURATION_HOLD_SECONDS = 300.0
"""After an ineffective scale-up, no replicas are added for this long, or until the queue is empty."""


def update_scale_up_trial(history: ScalingHistory, sample: Sample) -> ScalingHistory:
    """Update the measured throughput, and start or finish checking whether a scale-up has raised it."""
    previous_sample = history.last_sample
    if previous_sample is None or sample.at <= previous_sample.at:
        return history
    if sample.dequeued is None or previous_sample.dequeued is None:
        return history
    seconds = sample.at - previous_sample.at
    rate = max(0.0, sample.dequeued - previous_sample.dequeued) / seconds
    weight = 1 - math.exp(-seconds / THROUGHPUT_SMOOTHING_SECONDS)
    throughput = rate if history.throughput is None else history.throughput + weight * (rate - history.throughput)
    history = replace(history, throughput=throughput)
    has_new_outlier = sample.outlier_count > previous_sample.outlier_count
    if not sample.waiting or has_new_outlier or _is_limited_by_streams(sample):
        return replace(history, scale_up_trial=None, saturated_until=_NOT_SATURATED)
    has_idle_replica = sample.in_flight is not None and sample.in_flight < (sample.ready or 1)
    if has_idle_replica and not rate:  # work does not reach all replicas, as in a broker outage
        return replace(history, scale_up_trial=None)
    return _advance_trial(history, previous_sample, sample, throughput)


def _advance_trial(
    history: ScalingHistory, previous_sample: Sample, sample: Sample, throughput: float
) -> ScalingHistory:
    ready_replicas = sample.ready or 0
    ready_replicas_before = previous_sample.ready or 0
    has_scaled_up = ready_replicas > ready_replicas_before
    trial = history.scale_up_trial
    if trial is None:
        if has_scaled_up and ready_replicas_before > 0:  # a start from zero has no throughput to compare with
            trial = ScaleUpTrial(sample.at, _count_slots(previous_sample), throughput, sample.busy_seconds)
            return replace(history, scale_up_trial=trial)
        return history
    if has_scaled_up:
        trial = replace(trial, ready_at=sample.at, busy_seconds=sample.busy_seconds)
    return _evaluate_scale_up_trial(replace(history, scale_up_trial=trial), trial, sample, throughput)


def _count_slots(sample: Sample) -> float:
    """More replicas can have fewer slots in total, because the default limit follows the workload."""
    return (sample.ready or 0) * max(1.0, sample.slots or 1.0)


def _is_limited_by_streams(sample: Sample) -> bool:
    """Return whether open streamed responses keep the replicas from processing `slots` messages concurrently.

    Streams and messages share each replica's limit of `max_open` requests. Once that limit binds, throughput depends on
    when the streams end, and does not indicate a downstream bottleneck.
    """
    harmless_streams_per_replica = (sample.max_open or math.inf) - (sample.slots or 1.0)
    return sample.open_streams > max(0.0, harmless_streams_per_replica) * (sample.ready or 1)


def _has_unmeasured_work(trial: ScaleUpTrial, sample: Sample) -> bool:
    """Return whether the slots are full, but largely with messages that have not completed during the trial.

    A downstream bottleneck slows all messages down, so the completed ones still account for the slots' time. Unusually
    long messages do not appear in the service time until they end, so the expected gain would be far too high.
    """
    slots = _count_slots(sample)
    if trial.busy_seconds is None or sample.busy_seconds is None or sample.in_flight_without_streams < round(slots):
        return False
    slot_seconds = slots * (sample.at - trial.ready_at)
    return sample.busy_seconds - trial.busy_seconds < MIN_COMPLETED_WORK_FRACTION * slot_seconds


def _evaluate_scale_up_trial(
    history: ScalingHistory, trial: ScaleUpTrial, sample: Sample, throughput: float
) -> ScalingHistory:
    service_seconds = estimate_service_seconds(history.service_times, sample)
    added_slots = _count_slots(sample) - trial.slots_before
    if service_seconds is None or added_slots <= 0:
        return replace(history, scale_up_trial=None)
    trial_seconds = max(SCALE_UP_TRIAL_SECONDS, 2 * service_seconds)
    if sample.at - trial.ready_at < trial_seconds:
        return history
    expected_gain = added_slots / service_seconds
    if expected_gain * trial_seconds < MIN_TRIAL_MESSAGES or _has_unmeasured_work(trial, sample):
        return replace(history, scale_up_trial=None)
    is_effective = throughput - trial.throughput_before >= MIN_THROUGHPUT_GAIN_FRACTION * expected_gain
    return replace(
        history,
        scale_up_trial=None,
        saturated_until=_NOT_SATURATED if is_effective else sample.at + SATURATION_HOLD_SECONDS,
    )
