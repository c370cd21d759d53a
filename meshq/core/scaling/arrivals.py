"""The arrival rate of messages, and the age of the oldest one. Neither publishers nor the broker report these for a
quorum queue, so they are computed from counts.

Conservation: every message that was settled or is there now must have arrived. First in, first out: the oldest of n
waiting messages is the n-th last that arrived."""

import math
from bisect import bisect_left, bisect_right
from dataclasses import replace

from meshq.core.scaling.history import ARRIVAL_HISTORY_SECONDS, ArrivalHistory
from meshq.core.scaling.model import Sample

SMOOTHING_SECONDS = 60.0
"""Seconds over which a rate is smoothed."""
SMOOTHING_MESSAGES = 20.0
"""A slow rate is smoothed for longer: over the time in which this many messages arrive."""
WINDOW_SECONDS = 10.0
WINDOW_MESSAGES = 8.0
"""Like SMOOTHED and SMOOTHING_MESSAGES, for the recent window that is compared with the smoothed rate."""
WINDOW_WAIT_FRACTION = 0.5
Z_SCORE_THRESHOLD = 3.0
"""The smoothed rate is wrong if the recent one differs by this many standard deviations of a Poisson process."""
KNOWN_BURST_FACTOR = 1.2
"""A burst is known if it is at most this many times as large as an earlier one."""
LONG_WAIT_FACTOR = 2.0
"""If the allowed wait is at least this many leads, replicas ordered at a burst arrive in time."""
BURST_WAIT_FRACTION = 0.5
"""The fraction of the wait that a burst may spend in the queue. The rest is a margin for chance."""
TREND_WINDOW_SECONDS = 120.0
"""Two spans of this many seconds show whether a rate grows."""
MAX_EXTRAPOLATION_FACTOR = 1.5
"""A growing rate is extrapolated by at most this factor."""


def update_arrivals(arrivals: ArrivalHistory, sample: Sample) -> ArrivalHistory:
    """Add a sample with known counts. Without `done`, the next sample covers both intervals. If the counter was reset,
    or the set of queues changed, the expected arrivals are assumed."""
    if sample.dequeued is None:
        return arrivals
    now = sample.at if sample.counted_at is None else sample.counted_at
    depth = (sample.waiting or 0) + (sample.in_flight or 0)
    if not arrivals.times:
        return ArrivalHistory((now,), (0.0,), dequeued_total=sample.dequeued, depth=depth)
    elapsed = now - arrivals.times[-1]
    if elapsed <= 0:
        return arrivals
    dequeued = sample.dequeued - arrivals.dequeued_total
    if dequeued < 0 or sample.queues_changed:
        dequeued, arrived = 0.0, (arrivals.smoothed_rate or 0.0) * elapsed
    else:
        arrived = dequeued + depth - arrivals.depth - arrivals.deficit
    start_index = bisect_left(arrivals.times, now - ARRIVAL_HISTORY_SECONDS)
    return ArrivalHistory(
        (*arrivals.times[start_index:], now),
        (*arrivals.totals[start_index:], arrivals.totals[-1] + max(0.0, arrived)),
        # Only messages that left just before can be counted twice. If more are missing, they expired or were deleted.
        min(max(0.0, -arrived), max(arrivals.deficit, arrivals.last_dequeued + dequeued)),
        _smooth_rate(arrivals.smoothed_rate, max(0.0, arrived) / elapsed, elapsed),
        sample.dequeued,
        depth,
        dequeued,
    )


def _smooth_rate(smoothed_rate: float | None, rate: float, elapsed: float) -> float:
    if smoothed_rate is None:
        return rate
    time_constant = (
        max(SMOOTHING_SECONDS, SMOOTHING_MESSAGES / smoothed_rate) if smoothed_rate > 0 else SMOOTHING_SECONDS
    )
    return smoothed_rate + (1 - math.exp(-elapsed / time_constant)) * (rate - smoothed_rate)


def interpolate_total(arrivals: ArrivalHistory, time: float) -> float:
    """The number of arrivals until `time`, interpolated between two samples."""
    times, totals = arrivals.times, arrivals.totals
    index = bisect_right(times, time)
    if index == 0:
        return totals[0]
    if index == len(times):
        return totals[-1]
    fraction = (time - times[index - 1]) / (times[index] - times[index - 1])
    return totals[index - 1] + fraction * (totals[index] - totals[index - 1])


def forecast_rate(arrivals: ArrivalHistory, horizon: float, target_wait: float) -> float | None:
    """Messages a second in `horizon` seconds; None before two samples.

    This is the smoothed rate, extrapolated if it grows. If the recent window differs from it by more than chance
    (SURPRISE), the recent rate is used, and a steep rise is extrapolated along its slope. A burst that ends within a
    fraction of the allowed `target_wait` may stand in the queue, so it is discounted. So is every rise if the wait is long
    enough for late replicas, and a burst no larger than earlier ones, which are known to end."""
    smoothed_rate = arrivals.smoothed_rate
    if smoothed_rate is None or len(arrivals.times) < 2:
        return None
    now = arrivals.times[-1]
    window = max(
        WINDOW_SECONDS,
        target_wait * WINDOW_WAIT_FRACTION,
        WINDOW_MESSAGES / smoothed_rate if smoothed_rate > 0 else WINDOW_SECONDS,
    )
    window = min(window, now - arrivals.times[0])
    if window <= 0:
        return smoothed_rate
    recent_rate = _mean_rate(arrivals, now, window)
    z_score = _z_score(recent_rate, smoothed_rate, window)
    if z_score < -Z_SCORE_THRESHOLD:
        return max(recent_rate, smoothed_rate / 2)
    if z_score <= Z_SCORE_THRESHOLD:
        return max(smoothed_rate, forecast_rising_rate(arrivals, now, horizon) or 0.0)
    latest_rate = _mean_rate(arrivals, now, min(WINDOW_SECONDS, window))
    if _z_score(latest_rate, recent_rate, min(WINDOW_SECONDS, window)) < -Z_SCORE_THRESHOLD:
        return max(latest_rate, smoothed_rate)  # a burst that is over: it stands in the queue
    if target_wait >= LONG_WAIT_FACTOR * horizon or _is_known_burst(arrivals, now, window):
        return max(
            smoothed_rate, recent_rate * (window + horizon) / (window + horizon + target_wait * BURST_WAIT_FRACTION)
        )
    if z_score < 2 * Z_SCORE_THRESHOLD:
        return recent_rate
    slope = (recent_rate - _mean_rate(arrivals, now - window, window)) / window
    return min(recent_rate + max(0.0, slope) * horizon, MAX_EXTRAPOLATION_FACTOR * recent_rate)


def forecast_rising_rate(arrivals: ArrivalHistory, now: float, horizon: float) -> float | None:
    """The expected messages a second `horizon` seconds after `now`, by the trend of the last minutes; None if the rate
    does not grow by more than chance."""
    if not arrivals.times or arrivals.times[-1] - arrivals.times[0] < 2 * TREND_WINDOW_SECONDS:
        return None
    last_sample_at = arrivals.times[-1]
    rate, previous_rate = (
        _mean_rate(arrivals, last_sample_at, TREND_WINDOW_SECONDS),
        _mean_rate(arrivals, last_sample_at - TREND_WINDOW_SECONDS, TREND_WINDOW_SECONDS),
    )
    if (
        _z_score(rate, previous_rate, TREND_WINDOW_SECONDS) < Z_SCORE_THRESHOLD
        or _z_score(_mean_rate(arrivals, last_sample_at, WINDOW_SECONDS), rate, WINDOW_SECONDS) < -Z_SCORE_THRESHOLD
    ):
        return None
    return rate + (rate - previous_rate) / TREND_WINDOW_SECONDS * (
        TREND_WINDOW_SECONDS / 2 + now - last_sample_at + horizon
    )


def _is_known_burst(arrivals: ArrivalHistory, now: float, window: float) -> bool:
    """Whether an earlier burst was as large as the last `window` seconds, and also as the last 2, 4 and 8 windows:
    else a lasting rise would pass for a burst like its own beginning."""
    max_span = (now - arrivals.times[0]) / 2
    spans = [seconds for seconds in (window, 2 * window, 4 * window, 8 * window) if seconds < max_span]
    for seconds in spans:
        end_index = bisect_right(arrivals.times, now - seconds)
        earlier = replace(arrivals, times=arrivals.times[:end_index], totals=arrivals.totals[:end_index])
        if _mean_rate(arrivals, now, seconds) * seconds > KNOWN_BURST_FACTOR * count_peak_arrivals(earlier, seconds):
            return False
    return bool(spans)


def _mean_rate(arrivals: ArrivalHistory, until: float, seconds: float) -> float:
    return (interpolate_total(arrivals, until) - interpolate_total(arrivals, until - seconds)) / seconds


def _z_score(rate: float, expected: float, seconds: float) -> float:
    """The difference in standard deviations of a Poisson process."""
    return (rate - expected) * seconds / math.sqrt(max(1.0, expected * seconds))


def estimate_oldest_age(arrivals: ArrivalHistory, waiting: int, now: float) -> float | None:
    """For how many seconds the oldest message has waited. None: it is older than the history."""
    if waiting <= 0:
        return 0.0
    if not arrivals.times:
        return None
    head_position = arrivals.totals[-1] - waiting
    if head_position < arrivals.totals[0]:
        return None
    # The head of the queue arrived when the total first exceeded `head_position`.
    index = bisect_right(arrivals.totals, head_position)
    if index >= len(arrivals.totals):
        return max(0.0, now - arrivals.times[-1])
    low, high = arrivals.totals[index - 1], arrivals.totals[index]
    start = arrivals.times[index - 1]
    return max(0.0, now - (start + (head_position - low) / (high - low) * (arrivals.times[index] - start)))


def count_peak_arrivals(arrivals: ArrivalHistory, seconds: float) -> float:
    """The most arrivals within any remembered span of `seconds`."""
    times, totals = arrivals.times, arrivals.totals
    peak, start = 0.0, 0
    for end in range(1, len(times)):
        while times[end] - times[start] > seconds and start < end - 1:
            start += 1
        span = times[end] - times[start]
        arrived = totals[end] - totals[start]
        peak = max(peak, arrived if span <= seconds else arrived * seconds / span)
    return peak
