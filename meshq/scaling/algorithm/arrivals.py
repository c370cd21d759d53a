"""Estimates the message arrival rate and the age of the oldest message from queue counters.

Neither publishers nor the broker report these values for a quorum queue, so they are derived:

- Flow conservation: arrivals = dequeued messages + the change in queue depth.
- FIFO order: if n messages are waiting, the oldest is the n-th most recent arrival.

The rate is an exponentially weighted moving average (EWMA), gated by a z-test so that slow queues do not flap on
Poisson noise. The constants are heuristics; benchmarks/scaling evaluates them on simulated traces.
"""

import math
from bisect import bisect_left, bisect_right
from dataclasses import replace

from meshq.core.scaling.model import Sample
from meshq.scaling.algorithm.history import ARRIVAL_HISTORY_SECONDS, ArrivalHistory

SMOOTHING_SECONDS = 60.0
"""Minimum time constant of the arrival rate's EWMA."""
SMOOTHING_MESSAGES = 20.0
"""At low arrival rates, the EWMA's time constant is extended to the time in which this many messages arrive."""
MIN_RECENT_WINDOW_SECONDS = 10.0
"""Minimum length of the recent window: the latest period, whose arrival rate is compared with the average."""
MIN_RECENT_WINDOW_MESSAGES = 8.0
"""At low arrival rates, the window for measuring the recent rate is extended to cover this many messages."""
RECENT_WINDOW_WAIT_FRACTION = 0.5
"""The window for measuring the recent arrival rate is at least this fraction of the target queue wait."""
Z_SCORE_THRESHOLD = 3.0
"""Standard deviations of a Poisson process beyond which a rate change counts as significant."""
REPEATED_BURST_SIZE_FACTOR = 1.2
"""A burst of arrivals counts as a repeat of an earlier burst if it is at most this many times as large."""
LONG_WAIT_FACTOR = 2.0
"""The ratio of target queue wait to replica startup time from which new replicas can absorb a burst in time."""
BURST_WAIT_FRACTION = 0.5
"""Fraction of the target wait that a burst may spend queued. The rest is a margin for random variation."""
TREND_WINDOW_SECONDS = 120.0
"""Length of the two consecutive windows that are compared to detect a rising rate."""
MAX_EXTRAPOLATION_FACTOR = 1.5
"""Extrapolation raises a steeply rising rate by at most this factor."""


def update_arrivals(arrivals: ArrivalHistory, sample: Sample) -> ArrivalHistory:
    """Return the arrival history with one more sample, which must include the broker's message counts.

    A sample without a `dequeued` count is skipped, and the next sample covers both intervals. If that counter was reset
    or the set of queues changed, messages are assumed to have arrived at the smoothed rate.
    """
    if sample.dequeued is None:
        return arrivals
    now = sample.at if sample.counted_at is None else sample.counted_at
    depth = (sample.waiting or 0) + (sample.in_flight or 0)
    if not arrivals.times:
        return ArrivalHistory(
            times=(now,), totals=(0.0,), dequeued_total=sample.dequeued, depth=depth, overflow=sample.overflow
        )
    elapsed = now - arrivals.times[-1]
    if elapsed <= 0:
        return arrivals
    dequeued_count = sample.dequeued - arrivals.dequeued_total
    if dequeued_count < 0 or sample.queues_changed:
        dequeued_count = 0.0
        balance = (arrivals.smoothed_rate or 0.0) * elapsed
    else:
        dequeued_count = max(0.0, dequeued_count - arrivals.unreported_departures)
        balance = dequeued_count + depth - arrivals.depth - arrivals.overcounted_arrivals

    # The broker reads the depth and the dequeued count at different moments, so a sample can count a message in both.
    # If 3 messages were counted twice and 1 arrives next, the balance is -2: no arrivals, and 2 to subtract later.
    arrival_count = max(0.0, balance)
    shortfall = max(0.0, -balance)
    # Only recently dequeued messages can have been counted twice. Any larger shortfall is due to expired or deleted
    # messages.
    max_overcount = max(arrivals.overcounted_arrivals, arrivals.last_dequeued_increase + dequeued_count)
    overcount = min(shortfall, max_overcount)
    # An instance reports the calls that it took from an overflow up to a heartbeat later. They are not new arrivals.
    unreported_departures = min(shortfall - overcount, max(0, arrivals.overflow - sample.overflow))

    start_index = bisect_left(arrivals.times, now - ARRIVAL_HISTORY_SECONDS)
    return ArrivalHistory(
        times=(*arrivals.times[start_index:], now),
        totals=(*arrivals.totals[start_index:], arrivals.totals[-1] + arrival_count),
        overcounted_arrivals=overcount,
        smoothed_rate=_smooth_rate(arrivals.smoothed_rate, arrival_count / elapsed, elapsed),
        dequeued_total=sample.dequeued,
        depth=depth,
        last_dequeued_increase=dequeued_count,
        overflow=sample.overflow,
        unreported_departures=unreported_departures,
    )


def _smooth_rate(smoothed_rate: float | None, rate: float, elapsed: float) -> float:
    if smoothed_rate is None:
        return rate
    time_constant = SMOOTHING_SECONDS
    if smoothed_rate > 0:
        time_constant = max(time_constant, SMOOTHING_MESSAGES / smoothed_rate)
    return smoothed_rate + (1 - math.exp(-elapsed / time_constant)) * (rate - smoothed_rate)


def interpolate_total(arrivals: ArrivalHistory, time: float) -> float:
    """Return the cumulative arrivals at `time`, interpolated linearly between samples."""
    times = arrivals.times
    totals = arrivals.totals
    index = bisect_right(times, time)
    if index == 0:
        return totals[0]
    if index == len(times):
        return totals[-1]
    fraction = (time - times[index - 1]) / (times[index] - times[index - 1])
    return totals[index - 1] + fraction * (totals[index] - totals[index - 1])


def forecast_rate(arrivals: ArrivalHistory, horizon_seconds: float, target_wait: float) -> float | None:
    """Forecast the arrival rate `horizon_seconds` ahead.

    The forecast is normally the smoothed rate, extrapolated if it is rising. If the rate in the recent window differs
    significantly (`Z_SCORE_THRESHOLD`), the recent rate is used instead, and a steep rise is extrapolated along its
    slope.

    A rise is discounted when the queue can absorb it: if the burst is already over, if `target_wait` is long enough for
    new replicas to start in time, or if the burst is no larger than earlier ones, which ended.

    Args:
        arrivals: The arrival history.
        horizon_seconds: How far ahead to forecast, in seconds; normally the startup time of a replica.
        target_wait: Maximum time that a message should wait in the queue, in seconds.

    Returns:
        Messages per second, or None if there are fewer than two samples.
    """
    smoothed_rate = arrivals.smoothed_rate
    if smoothed_rate is None or len(arrivals.times) < 2:
        return None
    now = arrivals.times[-1]
    window = max(MIN_RECENT_WINDOW_SECONDS, target_wait * RECENT_WINDOW_WAIT_FRACTION)
    if smoothed_rate > 0:
        window = max(window, MIN_RECENT_WINDOW_MESSAGES / smoothed_rate)
    window = min(window, now - arrivals.times[0])
    if window <= 0:
        return smoothed_rate
    recent_rate = _mean_rate(arrivals, now, window)
    z_score = _z_score(recent_rate, smoothed_rate, window)
    if z_score < -Z_SCORE_THRESHOLD:  # the rate has fallen: follow it, but to no less than half the average
        return max(recent_rate, smoothed_rate / 2)
    if z_score <= Z_SCORE_THRESHOLD:  # the difference may be noise
        return max(smoothed_rate, forecast_rising_rate(arrivals, now, horizon_seconds) or 0.0)

    # The rate has risen. The tail (the last seconds of the recent window) shows whether it is still high.
    tail_seconds = min(MIN_RECENT_WINDOW_SECONDS, window)
    tail_rate = _mean_rate(arrivals, now, tail_seconds)
    if _z_score(tail_rate, recent_rate, tail_seconds) < -Z_SCORE_THRESHOLD:
        return max(tail_rate, smoothed_rate)  # the burst is over, and its messages are already in the backlog
    if target_wait >= LONG_WAIT_FACTOR * horizon_seconds or _is_repeat_of_earlier_burst(arrivals, now, window):
        # The queue can absorb this burst, so spread its messages over its duration plus part of the target wait.
        burst_seconds = window + horizon_seconds
        allowed_seconds = burst_seconds + target_wait * BURST_WAIT_FRACTION
        return max(smoothed_rate, recent_rate * burst_seconds / allowed_seconds)
    if z_score < 2 * Z_SCORE_THRESHOLD:  # too gentle a rise to extrapolate
        return recent_rate
    slope = (recent_rate - _mean_rate(arrivals, now - window, window)) / window
    return min(recent_rate + max(0.0, slope) * horizon_seconds, MAX_EXTRAPOLATION_FACTOR * recent_rate)


def forecast_rising_rate(arrivals: ArrivalHistory, now: float, horizon_seconds: float) -> float | None:
    """Extrapolate a rising arrival rate linearly to `horizon_seconds` after `now`.

    Returns:
        Messages per second, or None unless the last two `TREND_WINDOW_SECONDS` windows show a significant rise.
    """
    if not arrivals.times or arrivals.times[-1] - arrivals.times[0] < 2 * TREND_WINDOW_SECONDS:
        return None
    last_sample_at = arrivals.times[-1]
    rate = _mean_rate(arrivals, last_sample_at, TREND_WINDOW_SECONDS)
    previous_rate = _mean_rate(arrivals, last_sample_at - TREND_WINDOW_SECONDS, TREND_WINDOW_SECONDS)
    if _z_score(rate, previous_rate, TREND_WINDOW_SECONDS) < Z_SCORE_THRESHOLD:
        return None
    tail_rate = _mean_rate(arrivals, last_sample_at, MIN_RECENT_WINDOW_SECONDS)
    if _z_score(tail_rate, rate, MIN_RECENT_WINDOW_SECONDS) < -Z_SCORE_THRESHOLD:
        return None  # the rise has ended
    slope = (rate - previous_rate) / TREND_WINDOW_SECONDS
    # A window's mean rate is the rate at its midpoint, so the extrapolation starts there.
    seconds_ahead = TREND_WINDOW_SECONDS / 2 + now - last_sample_at + horizon_seconds
    return rate + slope * seconds_ahead


def _is_repeat_of_earlier_burst(arrivals: ArrivalHistory, now: float, window: float) -> bool:
    """Return whether the recent arrivals are no larger than an earlier burst.

    The comparison is made over periods of 1, 2, 4 and 8 times `window`. With only the shortest period, a sustained rise
    would match its own beginning and be mistaken for a burst.
    """
    max_span = (now - arrivals.times[0]) / 2
    spans = [seconds for seconds in (window, 2 * window, 4 * window, 8 * window) if seconds < max_span]
    for seconds in spans:
        end_index = bisect_right(arrivals.times, now - seconds)
        earlier_history = replace(arrivals, times=arrivals.times[:end_index], totals=arrivals.totals[:end_index])
        recent_count = _mean_rate(arrivals, now, seconds) * seconds
        if recent_count > REPEATED_BURST_SIZE_FACTOR * count_peak_arrivals(earlier_history, seconds):
            return False
    return bool(spans)


def _mean_rate(arrivals: ArrivalHistory, until: float, seconds: float) -> float:
    return (interpolate_total(arrivals, until) - interpolate_total(arrivals, until - seconds)) / seconds


def _z_score(rate: float, expected_rate: float, seconds: float) -> float:
    """Return the difference between two rates over `seconds`, in standard deviations of a Poisson process."""
    return (rate - expected_rate) * seconds / math.sqrt(max(1.0, expected_rate * seconds))


def estimate_oldest_age(arrivals: ArrivalHistory, waiting_count: int, now: float) -> float | None:
    """Estimate how long the oldest of `waiting_count` messages has been queued, assuming FIFO order.

    Returns:
        The age in seconds, or None if the message arrived before the start of the history.
    """
    if waiting_count <= 0:
        return 0.0
    if not arrivals.times:
        return None
    head_position = arrivals.totals[-1] - waiting_count
    if head_position < arrivals.totals[0]:
        return None
    # The head of the queue arrived when the total first exceeded `head_position`.
    index = bisect_right(arrivals.totals, head_position)
    if index >= len(arrivals.totals):
        return max(0.0, now - arrivals.times[-1])
    lower_total = arrivals.totals[index - 1]
    upper_total = arrivals.totals[index]
    start = arrivals.times[index - 1]
    fraction = (head_position - lower_total) / (upper_total - lower_total)
    arrived_at = start + fraction * (arrivals.times[index] - start)
    return max(0.0, now - arrived_at)


def count_peak_arrivals(arrivals: ArrivalHistory, seconds: float) -> float:
    """Return the largest number of arrivals in any span of `seconds` in the history."""
    times = arrivals.times
    totals = arrivals.totals
    peak = 0.0
    start = 0
    for end in range(1, len(times)):
        while times[end] - times[start] > seconds and start < end - 1:
            start += 1
        span = times[end] - times[start]
        arrival_count = totals[end] - totals[start]
        peak = max(peak, arrival_count if span <= seconds else arrival_count * seconds / span)
    return peak
