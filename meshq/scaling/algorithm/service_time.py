"""Estimates the mean service time, its variation and the failure ratio from the instances' reports.

The service time is the measured processing time, not the inverse of throughput, which depends on the number of replicas
(DS2, Kalavri et al., OSDI 2018).
"""

import itertools
import math
from dataclasses import replace

from meshq.core.scaling.model import Sample
from meshq.scaling.algorithm.history import ServiceTimes

DECAY_SECONDS = 60.0
"""The time constant with which older service time measurements lose weight.

Their total weight never decays below that of `MIN_MESSAGE_WEIGHT` messages.
"""
MIN_MESSAGE_WEIGHT = 20.0
INITIAL_MESSAGE_WEIGHT = 50.0
"""Maximum weight, in messages, of everything that the instances processed before the first sample."""
SLOWDOWN_WINDOW_SECONDS = 10.0
"""Window over which a sudden increase in service time is detected."""
Z_SCORE_THRESHOLD = 3.0
"""A throughput shortfall of this many Poisson standard deviations means that the app has slowed down."""
MAX_SLOWDOWN_FACTOR = 5.0
"""The largest slowdown of the app that is compensated. A slower app is probably hung, so more replicas won't help."""
MIN_SERVICE_SECONDS = 1e-4
"""Lower bound of the service time, so that a measured 0 does not make a replica infinitely fast."""


def update_service_times(service_times: ServiceTimes, previous_sample: Sample | None, sample: Sample) -> ServiceTimes:
    """Add a sample to the service time sums. They are unchanged if reports are missing or a counter was reset."""
    if sample.handled is None or sample.busy_seconds is None:
        return _update_first_in_flight_at(service_times, sample)
    if previous_sample is None or previous_sample.handled is None or previous_sample.busy_seconds is None:
        if service_times.message_count > 0:
            return service_times
        weight = min(1.0, INITIAL_MESSAGE_WEIGHT / sample.handled) if sample.handled > 0 else 0.0
        return _update_first_in_flight_at(
            _accumulate(ServiceTimes(), sample, decay=0.0, previous_sample=None, weight=weight), sample
        )
    if sample.handled < previous_sample.handled or sample.busy_seconds < previous_sample.busy_seconds:
        return service_times
    decay = 1.0
    if service_times.message_count > MIN_MESSAGE_WEIGHT:
        decay = max(
            MIN_MESSAGE_WEIGHT / service_times.message_count,
            math.exp(-max(0.0, sample.at - previous_sample.at) / DECAY_SECONDS),
        )
    return _update_first_in_flight_at(_accumulate(service_times, sample, decay, previous_sample, weight=1.0), sample)


def record_throughput(service_times: ServiceTimes, sample: Sample) -> ServiceTimes:
    """Record the in-flight and dequeued counts for slowdown detection.

    They are recorded only while there is a backlog, because the throughput of idle instances does not reflect the
    service time.
    """
    if sample.dequeued is None or not sample.waiting:
        return replace(service_times, recent_samples=())
    in_flight = min(float(sample.in_flight_without_streams), (sample.slots or 1.0) * (sample.ready or 0))
    retained_samples = [
        entry for entry in service_times.recent_samples if entry[0] >= sample.at - 2 * SLOWDOWN_WINDOW_SECONDS
    ]
    return replace(service_times, recent_samples=(*retained_samples, (sample.at, in_flight, sample.dequeued)))


def _adjust_for_slowdown(service_times: ServiceTimes, mean_seconds: float) -> float:
    """Return `mean_seconds`, or a longer estimate by Little's law if recent throughput is significantly low.

    The mean covers only completed messages, so it reflects a slowdown too late.
    """
    recent_samples = [
        entry
        for entry in service_times.recent_samples
        if entry[0] >= service_times.recent_samples[-1][0] - SLOWDOWN_WINDOW_SECONDS
    ]
    if len(recent_samples) < 3:
        return mean_seconds
    seconds = recent_samples[-1][0] - recent_samples[0][0]
    settled_count = recent_samples[-1][2] - recent_samples[0][2]
    in_flight_seconds = sum(
        min(earlier_sample[1], later_sample[1]) * (later_sample[0] - earlier_sample[0])
        for earlier_sample, later_sample in itertools.pairwise(recent_samples)
    )
    expected_count = in_flight_seconds / mean_seconds
    if (
        expected_count <= 0
        or (expected_count - settled_count) / math.sqrt(max(1.0, expected_count)) < Z_SCORE_THRESHOLD
        or seconds <= 0
    ):
        return mean_seconds
    return min(MAX_SLOWDOWN_FACTOR * mean_seconds, in_flight_seconds / max(1.0, settled_count))


def _accumulate(
    service_times: ServiceTimes, sample: Sample, decay: float, previous_sample: Sample | None, weight: float
) -> ServiceTimes:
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


def _update_first_in_flight_at(service_times: ServiceTimes, sample: Sample) -> ServiceTimes:
    if service_times.message_count > 0 or not sample.in_flight:
        return replace(service_times, first_in_flight_at=None)
    return (
        service_times
        if service_times.first_in_flight_at is not None
        else replace(service_times, first_in_flight_at=sample.at)
    )


def estimate_service_seconds(service_times: ServiceTimes, now: float) -> float | None:
    """Return the mean service time in seconds, or None if it is unknown.

    Until the first message completes, its elapsed processing time is used.
    """
    if service_times.message_count > 0:
        return _adjust_for_slowdown(
            service_times, max(MIN_SERVICE_SECONDS, service_times.busy_seconds / service_times.message_count)
        )
    return (
        None
        if service_times.first_in_flight_at is None or now <= service_times.first_in_flight_at
        else now - service_times.first_in_flight_at
    )


def estimate_stream_seconds(service_times: ServiceTimes) -> float:
    """Return the mean time per message for which a streamed response stays open, in seconds."""
    return service_times.stream_seconds / service_times.message_count if service_times.message_count > 0 else 0.0


def estimate_variation(service_times: ServiceTimes) -> float:
    """Return the squared coefficient of variation of the service time, capped at 10.

    With too little data, returns 1, the value for an exponential distribution.
    """
    if (
        service_times.message_count < MIN_MESSAGE_WEIGHT / 2
        or service_times.busy_seconds < MIN_SERVICE_SECONDS * service_times.message_count
        or service_times.busy_squares <= 0
    ):
        return 1.0
    mean = service_times.busy_seconds / service_times.message_count
    return min(10.0, max(0.0, service_times.busy_squares / service_times.message_count / mean**2 - 1.0))


def compute_failure_ratio(service_times: ServiceTimes) -> float:
    """Return the fraction of recent messages that failed."""
    return service_times.failed_count / service_times.message_count if service_times.message_count > 0 else 0.0
