"""The arrival rate of messages, and the age of the oldest one. Neither publishers nor the broker report these for a
quorum queue, so they are computed from counts.

Conservation: every message that was settled or is there now must have arrived. First in, first out: the oldest of n
waiting messages is the n-th last that arrived."""

import math
from bisect import bisect_left, bisect_right
from dataclasses import replace

from meshq.core.scaling.history import REMEMBERED, Arrivals
from meshq.core.scaling.model import Sample

SMOOTHED = 60.0
"""Seconds over which a rate is smoothed."""
SMOOTHED_MESSAGES = 20.0
"""A slow rate is smoothed for longer: over the time in which this many messages arrive."""
WINDOW = 10.0
WINDOW_MESSAGES = 8.0
"""Like SMOOTHED and SMOOTHED_MESSAGES, for the recent window that is compared with the smoothed rate."""
WINDOW_OF_WAIT = 0.5
SURPRISE = 3.0
"""The smoothed rate is wrong if the recent one differs by this many standard deviations of a Poisson process."""
KNOWN = 1.2
"""A burst is known if it is at most this many times as large as an earlier one."""
LONG_WAIT = 2.0
"""If the allowed wait is at least this many leads, replicas ordered at a burst arrive in time."""
MAY_STAND = 0.5
"""The fraction of the wait that a burst may spend in the queue. The rest is a margin for chance."""
TREND = 120.0
"""Two spans of this many seconds show whether a rate grows."""
MOST_AHEAD = 1.5
"""A growing rate is extrapolated by at most this factor."""


def counted(arrivals: Arrivals, sample: Sample) -> Arrivals:
    """Add a sample with known counts. Without `done`, the next sample covers both intervals. If the counter was reset,
    or the set of queues changed, the expected arrivals are assumed."""
    if sample.done is None:
        return arrivals
    now = sample.at if sample.counted_at is None else sample.counted_at
    there = (sample.waiting or 0) + (sample.in_flight or 0)
    if not arrivals.times:
        return Arrivals((now,), (0.0,), done=sample.done, there=there)
    seconds = now - arrivals.times[-1]
    if seconds <= 0:
        return arrivals
    left = sample.done - arrivals.done
    if left < 0 or sample.other_queues:
        left, net = 0.0, (arrivals.slow or 0.0) * seconds
    else:
        net = left + there - arrivals.there - arrivals.owed
    first = bisect_left(arrivals.times, now - REMEMBERED)
    return Arrivals(
        (*arrivals.times[first:], now),
        (*arrivals.totals[first:], arrivals.totals[-1] + max(0.0, net)),
        # Only messages that left just before can be counted twice. If more are missing, they expired or were deleted.
        min(max(0.0, -net), max(arrivals.owed, arrivals.left + left)),
        _smoothed(arrivals.slow, max(0.0, net) / seconds, seconds),
        sample.done,
        there,
        left,
    )


def _smoothed(slow: float | None, rate: float, seconds: float) -> float:
    if slow is None:
        return rate
    time = max(SMOOTHED, SMOOTHED_MESSAGES / slow) if slow > 0 else SMOOTHED
    return slow + (1 - math.exp(-seconds / time)) * (rate - slow)


def total_at(arrivals: Arrivals, time: float) -> float:
    """The number of arrivals until `time`, interpolated between two samples."""
    times, totals = arrivals.times, arrivals.totals
    right = bisect_right(times, time)
    if right == 0:
        return totals[0]
    if right == len(times):
        return totals[-1]
    part = (time - times[right - 1]) / (times[right] - times[right - 1])
    return totals[right - 1] + part * (totals[right] - totals[right - 1])


def expected_rate(arrivals: Arrivals, ahead: float, wait: float) -> float | None:
    """Messages a second in `ahead` seconds; None before two samples.

    This is the smoothed rate, extrapolated if it grows. If the recent window differs from it by more than chance
    (SURPRISE), the recent rate is used, and a steep rise is extrapolated along its slope. A burst that ends within a
    fraction of the allowed `wait` may stand in the queue, so it is discounted. So is every rise if the wait is long
    enough for late replicas, and a burst no larger than earlier ones, which are known to end."""
    slow = arrivals.slow
    if slow is None or len(arrivals.times) < 2:
        return None
    now = arrivals.times[-1]
    window = max(WINDOW, wait * WINDOW_OF_WAIT, WINDOW_MESSAGES / slow if slow > 0 else WINDOW)
    window = min(window, now - arrivals.times[0])
    if window <= 0:
        return slow
    recent = _rate(arrivals, now, window)
    surprise = _surprise(recent, slow, window)
    if surprise < -SURPRISE:
        return max(recent, slow / 2)
    if surprise <= SURPRISE:
        return max(slow, growing_rate(arrivals, now, ahead) or 0.0)
    latest = _rate(arrivals, now, min(WINDOW, window))
    if _surprise(latest, recent, min(WINDOW, window)) < -SURPRISE:
        return max(latest, slow)  # a burst that is over: it stands in the queue
    if wait >= LONG_WAIT * ahead or _is_known(arrivals, now, window):
        return max(slow, recent * (window + ahead) / (window + ahead + wait * MAY_STAND))
    if surprise < 2 * SURPRISE:
        return recent
    slope = (recent - _rate(arrivals, now - window, window)) / window
    return min(recent + max(0.0, slope) * ahead, MOST_AHEAD * recent)


def growing_rate(arrivals: Arrivals, now: float, ahead: float) -> float | None:
    """The expected messages a second `ahead` seconds after `now`, by the trend of the last minutes; None if the rate
    does not grow by more than chance."""
    if not arrivals.times or arrivals.times[-1] - arrivals.times[0] < 2 * TREND:
        return None
    last = arrivals.times[-1]
    rate, before = _rate(arrivals, last, TREND), _rate(arrivals, last - TREND, TREND)
    if _surprise(rate, before, TREND) < SURPRISE or _surprise(_rate(arrivals, last, WINDOW), rate, WINDOW) < -SURPRISE:
        return None
    return rate + (rate - before) / TREND * (TREND / 2 + now - last + ahead)


def _is_known(arrivals: Arrivals, now: float, window: float) -> bool:
    """Whether an earlier burst was as large as the last `window` seconds, and also as the last 2, 4 and 8 windows:
    else a lasting rise would pass for a burst like its own beginning."""
    reach = (now - arrivals.times[0]) / 2
    spans = [seconds for seconds in (window, 2 * window, 4 * window, 8 * window) if seconds < reach]
    for seconds in spans:
        last = bisect_right(arrivals.times, now - seconds)
        before = replace(arrivals, times=arrivals.times[:last], totals=arrivals.totals[:last])
        if _rate(arrivals, now, seconds) * seconds > KNOWN * most_within(before, seconds):
            return False
    return bool(spans)


def _rate(arrivals: Arrivals, until: float, seconds: float) -> float:
    return (total_at(arrivals, until) - total_at(arrivals, until - seconds)) / seconds


def _surprise(rate: float, expected: float, seconds: float) -> float:
    """The difference in standard deviations of a Poisson process."""
    return (rate - expected) * seconds / math.sqrt(max(1.0, expected * seconds))


def oldest_age(arrivals: Arrivals, waiting: int, now: float) -> float | None:
    """For how many seconds the oldest message has waited. None: it is older than the history."""
    if waiting <= 0:
        return 0.0
    if not arrivals.times:
        return None
    wanted = arrivals.totals[-1] - waiting
    if wanted < arrivals.totals[0]:
        return None
    # The head of the queue arrived when the total first exceeded `wanted`.
    right = bisect_right(arrivals.totals, wanted)
    if right >= len(arrivals.totals):
        return max(0.0, now - arrivals.times[-1])
    low, high = arrivals.totals[right - 1], arrivals.totals[right]
    start = arrivals.times[right - 1]
    return max(0.0, now - (start + (wanted - low) / (high - low) * (arrivals.times[right] - start)))


def most_within(arrivals: Arrivals, seconds: float) -> float:
    """The most arrivals within any remembered span of `seconds`."""
    times, totals = arrivals.times, arrivals.totals
    most, start = 0.0, 0
    for end in range(1, len(times)):
        while times[end] - times[start] > seconds and start < end - 1:
            start += 1
        span = times[end] - times[start]
        came = totals[end] - totals[start]
        most = max(most, came if span <= seconds else came * seconds / span)
    return most
