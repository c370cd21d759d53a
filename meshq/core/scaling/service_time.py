"""Estimates the mean service time, its variation and the failure ratio from the instances' reports.

The service time is the measured processing time, not the inverse of throughput, which depends on the number of replicas
(DS2, Kalavri et al., OSDI 2018).
"""

import itertools
import math
from dataclasses import replace

from meshq.core.scaling.history import ServiceTimes
from meshq.core.scaling.model import Sample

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


def update_service_times(times: ServiceTimes, previous: Sample | None, sample: Sample) -> ServiceTimes:
    """Add a sample to the service time sums. They are unchanged if reports are missing or a counter was reset."""
    if sample.handled is None or sample.busy_seconds is None:
        return _update_stuck_since(times, sample)
    if previous is None or previous.handled is None or previous.busy_seconds is None:
        if times.messages > 0:
            return times
        weight = min(1.0, INITIAL_MESSAGE_WEIGHT / sample.handled) if sample.handled > 0 else 0.0
        return _update_stuck_since(_accumulate(ServiceTimes(), sample, 0.0, None, weight), sample)
    if sample.handled < previous.handled or sample.busy_seconds < previous.busy_seconds:
        return times
    decay = 1.0
    if times.messages > MIN_MESSAGE_WEIGHT:
        decay = max(MIN_MESSAGE_WEIGHT / times.messages, math.exp(-max(0.0, sample.at - previous.at) / DECAY_SECONDS))
    return _update_stuck_since(_accumulate(times, sample, decay, previous, 1.0), sample)


def record_throughput(times: ServiceTimes, sample: Sample) -> ServiceTimes:
    """Record the in-flight and dequeued counts for slowdown detection.

    They are recorded only while there is a backlog, because the throughput of idle instances does not reflect the
    service time.
    """
    if sample.dequeued is None or not sample.waiting:
        return replace(times, recent_samples=())
    in_flight = min(float(sample.in_flight or 0), (sample.slots or 1.0) * (sample.ready or 0))
    retained = [entry for entry in times.recent_samples if entry[0] >= sample.at - 2 * SLOWDOWN_WINDOW_SECONDS]
    return replace(times, recent_samples=(*retained, (sample.at, in_flight, sample.dequeued)))


def _adjust_for_slowdown(times: ServiceTimes, mean_seconds: float) -> float:
    """Return `mean_seconds`, or a longer estimate by Little's law if recent throughput is significantly low.

    The mean covers only completed messages, so it reflects a slowdown too late.
    """
    recent = [
        entry for entry in times.recent_samples if entry[0] >= times.recent_samples[-1][0] - SLOWDOWN_WINDOW_SECONDS
    ]
    if len(recent) < 3:
        return mean_seconds
    seconds, settled = recent[-1][0] - recent[0][0], recent[-1][2] - recent[0][2]
    in_flight_seconds = sum(
        min(earlier[1], later[1]) * (later[0] - earlier[0]) for earlier, later in itertools.pairwise(recent)
    )
    expected = in_flight_seconds / mean_seconds
    if expected <= 0 or (expected - settled) / math.sqrt(max(1.0, expected)) < Z_SCORE_THRESHOLD or seconds <= 0:
        return mean_seconds
    return min(MAX_SLOWDOWN_FACTOR * mean_seconds, in_flight_seconds / max(1.0, settled))


def _accumulate(
    times: ServiceTimes, sample: Sample, decay: float, previous: Sample | None, weight: float
) -> ServiceTimes:
    def get_increase(name: str) -> float:
        value, previous_value = getattr(sample, name), 0.0 if previous is None else getattr(previous, name)
        return 0.0 if value is None or previous_value is None else max(0.0, value - previous_value) * weight

    return ServiceTimes(
        times.messages * decay + get_increase("handled"),
        times.busy_seconds * decay + get_increase("busy_seconds"),
        times.busy_squares * decay + get_increase("busy_squares"),
        times.failed * decay + get_increase("failed"),
        times.stuck_since,
        times.recent_samples,
    )


def _update_stuck_since(times: ServiceTimes, sample: Sample) -> ServiceTimes:
    if times.messages > 0 or not sample.in_flight:
        return replace(times, stuck_since=None)
    return times if times.stuck_since is not None else replace(times, stuck_since=sample.at)


def estimate_service_seconds(times: ServiceTimes, now: float) -> float | None:
    """Return the mean service time in seconds, or None if it is unknown.

    Until the first message completes, its elapsed processing time is used.
    """
    if times.messages > 0:
        return _adjust_for_slowdown(times, max(MIN_SERVICE_SECONDS, times.busy_seconds / times.messages))
    return None if times.stuck_since is None or now <= times.stuck_since else now - times.stuck_since


def estimate_variation(times: ServiceTimes) -> float:
    """Return the squared coefficient of variation of the service time, capped at 10.

    With too little data, returns 1, the value for an exponential distribution.
    """
    if (
        times.messages < MIN_MESSAGE_WEIGHT / 2
        or times.busy_seconds < MIN_SERVICE_SECONDS * times.messages
        or times.busy_squares <= 0
    ):
        return 1.0
    mean = times.busy_seconds / times.messages
    return min(10.0, max(0.0, times.busy_squares / times.messages / mean**2 - 1.0))


def compute_failure_ratio(times: ServiceTimes) -> float:
    """Return the fraction of recent messages that failed."""
    return times.failed / times.messages if times.messages > 0 else 0.0
