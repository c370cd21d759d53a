"""Estimates the mean service time, its variation and the failure ratio from the instances' reports.

The service time is the measured processing time, not the inverse of throughput, which depends on the number of replicas
(DS2, Kalavri et al., OSDI 2018).

Each sample has cumulative counters of the messages that the instances have completed. The recommender passes it to
`update_service_times`, which keeps decaying sums of those counters in `ServiceTimes`. The estimates are ratios of the
sums. Completed messages give no estimate, or a late one, in two cases:

- Cold start: no message has completed yet. The time for which messages have been in flight stands in for the service
  time, so that a service with very long jobs can scale up before the first one ends.
- Sudden slowdown: the slow messages are still running. `record_throughput` keeps the counts that reveal this.
"""

import itertools
import math
from dataclasses import replace

from meshq.core.scaling.model import Sample
from meshq.scaling.algorithm.history import ServiceTimes, ThroughputSample

DECAY_SECONDS = 60.0
"""The time constant with which older service time measurements lose weight.

Their total weight never decays below that of `MIN_MESSAGE_WEIGHT` messages.
"""
MIN_MESSAGE_WEIGHT = 20.0
INITIAL_MESSAGE_WEIGHT = 50.0
"""Maximum weight, in messages, of everything that the instances processed before the first sample."""
SLOWDOWN_WINDOW_SECONDS = 10.0
"""Window over which a sudden increase in service time is detected."""
MIN_SLOWDOWN_SAMPLES = 3
Z_SCORE_THRESHOLD = 3.0
"""A throughput shortfall of this many Poisson standard deviations means that the app has slowed down."""
MAX_SLOWDOWN_FACTOR = 5.0
"""The largest slowdown of the app that is compensated. A slower app is probably hung, so more replicas won't help."""
MIN_SERVICE_SECONDS = 1e-4
"""Lower bound of the service time, so that a measured 0 does not make a replica infinitely fast."""
MAX_VARIATION = 10.0
"""Upper bound of the squared coefficient of variation, which a single outlier can inflate."""


def update_service_times(service_times: ServiceTimes, previous_sample: Sample | None, sample: Sample) -> ServiceTimes:
    """Add a sample to the service time sums. They are unchanged if reports are missing or a counter was reset."""
    if sample.handled is None or sample.busy_seconds is None:
        return _update_cold_start_timer(service_times, sample)
    if previous_sample is None or previous_sample.handled is None or previous_sample.busy_seconds is None:
        if service_times.message_count > 0:  # reports have resumed after a gap, so the counters' increase is unknown
            return service_times
        seeded = _seed_sums(sample, sample.handled)
        return _update_cold_start_timer(seeded, sample)

    was_reset = sample.handled < previous_sample.handled or sample.busy_seconds < previous_sample.busy_seconds
    if was_reset:
        return service_times
    decay = _compute_decay(service_times.message_count, elapsed_seconds=sample.at - previous_sample.at)
    updated = _accumulate(service_times, sample, decay, previous_sample, weight=1.0)
    return _update_cold_start_timer(updated, sample)


def _seed_sums(sample: Sample, handled_count: float) -> ServiceTimes:
    """Start the sums from the sample's totals, scaled down so that old messages do not outweigh the next samples."""
    weight = min(1.0, INITIAL_MESSAGE_WEIGHT / handled_count) if handled_count > 0 else 0.0
    return _accumulate(ServiceTimes(), sample, decay=0.0, previous_sample=None, weight=weight)


def _compute_decay(message_count: float, elapsed_seconds: float) -> float:
    """Return the factor by which the sums shrink. It has a floor, so that an idle service keeps its estimate."""
    if message_count > MIN_MESSAGE_WEIGHT:
        min_decay = MIN_MESSAGE_WEIGHT / message_count
        return max(min_decay, math.exp(-max(0.0, elapsed_seconds) / DECAY_SECONDS))
    return 1.0


def record_throughput(service_times: ServiceTimes, sample: Sample) -> ServiceTimes:
    """Record the in-flight and dequeued counts for slowdown detection.

    They are recorded only while there is a backlog, because the throughput of idle instances does not reflect the
    service time.
    """
    if sample.dequeued is None or not sample.waiting:
        return replace(service_times, recent_samples=())
    in_flight = min(float(sample.in_flight_without_streams), (sample.slots or 1.0) * (sample.ready or 0))
    retained_samples = [
        entry for entry in service_times.recent_samples if entry.at >= sample.at - 2 * SLOWDOWN_WINDOW_SECONDS
    ]
    retained_samples.append(ThroughputSample(sample.at, in_flight, sample.dequeued))
    return replace(service_times, recent_samples=tuple(retained_samples))


def _adjust_for_slowdown(service_times: ServiceTimes, mean_seconds: float) -> float:
    """Return `mean_seconds`, or a longer estimate by Little's law if recent throughput is significantly low.

    The mean covers only completed messages, so it reflects a slowdown too late.
    """
    samples = service_times.recent_samples
    window = [entry for entry in samples if entry.at >= samples[-1].at - SLOWDOWN_WINDOW_SECONDS]
    if len(window) < MIN_SLOWDOWN_SAMPLES or window[-1].at <= window[0].at:
        return mean_seconds
    dequeued_count = window[-1].dequeued_total - window[0].dequeued_total
    in_flight_seconds = sum(
        min(earlier.in_flight, later.in_flight) * (later.at - earlier.at)
        for earlier, later in itertools.pairwise(window)
    )
    expected_count = in_flight_seconds / mean_seconds
    shortfall_z_score = (expected_count - dequeued_count) / math.sqrt(max(1.0, expected_count))
    if expected_count <= 0 or shortfall_z_score < Z_SCORE_THRESHOLD:
        return mean_seconds
    return min(MAX_SLOWDOWN_FACTOR * mean_seconds, in_flight_seconds / max(1.0, dequeued_count))


def _accumulate(
    service_times: ServiceTimes, sample: Sample, decay: float, previous_sample: Sample | None, weight: float
) -> ServiceTimes:
    """Multiply the sums by `decay`, and add `weight` times the counters' increase since `previous_sample`.

    Without a previous sample, the increase is counted from zero.
    """

    def get_increase(name: str) -> float:
        value = getattr(sample, name)
        previous_value = 0.0 if previous_sample is None else getattr(previous_sample, name)
        return 0.0 if value is None or previous_value is None else max(0.0, value - previous_value) * weight

    return ServiceTimes(
        message_count=service_times.message_count * decay + get_increase("handled"),
        busy_seconds=service_times.busy_seconds * decay + get_increase("busy_seconds"),
        busy_squares=service_times.busy_squares * decay + get_increase("busy_squares"),
        failed_count=service_times.failed_count * decay + get_increase("failed"),
        first_in_flight_at=service_times.first_in_flight_at,
        recent_samples=service_times.recent_samples,
        stream_seconds=service_times.stream_seconds * decay + get_increase("stream_seconds"),
    )


def _update_cold_start_timer(service_times: ServiceTimes, sample: Sample) -> ServiceTimes:
    """Set `first_in_flight_at` when a cold start begins, keep it while the cold start lasts, and then clear it."""
    has_completed_messages = service_times.message_count > 0
    if has_completed_messages or not sample.in_flight:
        return replace(service_times, first_in_flight_at=None)
    if service_times.first_in_flight_at is None:
        return replace(service_times, first_in_flight_at=sample.at)
    return service_times


def _split_cold_start(service_times: ServiceTimes, sample: Sample) -> tuple[float, float]:
    """Return for how many seconds the first messages have occupied a slot, and for how many they were open without one.

    A stream, or a job that waits for its children, occupies no slot. By Little's law, the times in the two states are
    in the same ratio as the numbers of messages in them.
    """
    if service_times.first_in_flight_at is None or not sample.in_flight:
        return 0.0, 0.0
    elapsed_seconds = max(0.0, sample.at - service_times.first_in_flight_at)
    slot_seconds = elapsed_seconds * (sample.in_flight_without_streams / sample.in_flight)
    return slot_seconds, elapsed_seconds - slot_seconds


def estimate_service_seconds(service_times: ServiceTimes, sample: Sample) -> float | None:
    """Return the mean service time in seconds, or None if it is unknown.

    Until the first message completes, its elapsed processing time is used.
    """
    if service_times.message_count > 0:
        mean_seconds = max(MIN_SERVICE_SECONDS, service_times.busy_seconds / service_times.message_count)
        return _adjust_for_slowdown(service_times, mean_seconds)
    slot_seconds, stream_seconds = _split_cold_start(service_times, sample)
    return max(MIN_SERVICE_SECONDS, slot_seconds) if slot_seconds or stream_seconds else None


def estimate_stream_seconds(service_times: ServiceTimes, sample: Sample) -> float:
    """Return the mean time for which a message stays open without occupying a slot, in seconds."""
    if service_times.message_count > 0:
        return service_times.stream_seconds / service_times.message_count
    _, stream_seconds = _split_cold_start(service_times, sample)
    return stream_seconds


def estimate_variation(service_times: ServiceTimes) -> float:
    """Return the squared coefficient of variation of the service time, capped at `MAX_VARIATION`.

    With too little data, returns 1, the value for an exponential distribution.
    """
    if (
        service_times.message_count < MIN_MESSAGE_WEIGHT / 2
        or service_times.busy_seconds < MIN_SERVICE_SECONDS * service_times.message_count
        or service_times.busy_squares <= 0
    ):
        return 1.0
    mean = service_times.busy_seconds / service_times.message_count
    mean_square = service_times.busy_squares / service_times.message_count
    return min(MAX_VARIATION, max(0.0, mean_square / mean**2 - 1.0))


def compute_failure_ratio(service_times: ServiceTimes) -> float:
    """Return the fraction of recent messages that failed."""
    return service_times.failed_count / service_times.message_count if service_times.message_count > 0 else 0.0
