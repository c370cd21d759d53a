"""Outlier detection: a caller ejects an instance that fails much more often than its siblings, and later probes it.

The two triggers are Envoy's `consecutive_5xx` and `failure_percentage`. Unlike in Envoy, both are relative to the
siblings, so errors that every instance returns eject none.

4xx responses count too, because they are usually fast, so that the instance looks idle and attracts calls. They may be
correct, so they never lengthen an ejection.
"""

from collections.abc import Iterable, Sequence
from math import inf
from statistics import median_low

WINDOW_CALLS = 100
"""How many of an instance's latest calls are considered."""
MIN_CONSECUTIVE_FAILURES = 5
MIN_FAILURES_IN_WINDOW = 25
FAILURE_RATE_FACTOR = 3
"""An outlier's failure rate is more than this multiple of its siblings'."""
LONG_STREAK_FAILURES = 20
"""After this many consecutive failures, an instance is also an outlier if half of its siblings have recovered.

Their last five calls have then succeeded, but their windows may still be full of a shared outage. Between two instances
with the same failure rate p, this happens by chance with probability p^20 * (1 - p)^5, at most 4 in a million.
"""
OUTDATED_SECONDS = 20.0
"""A sibling's failures stop counting once the latest one, and any ejection, has ended this long ago.

A busy sibling gets few calls while others fail quickly, so its window would otherwise never show its recovery.
"""
MIN_EJECTION_SECONDS = 2.0
"""Short, because one crash or stall fails all calls in flight, and so ejects an instance that is soon healthy again."""
MAX_EJECTION_SECONDS = 300.0
PROBATION_SECONDS = 70.0
"""An ejection lasts twice as long as the previous one, unless that ended longer ago than its duration plus this time."""
HUNG_LATENCY_FACTOR = 2
"""A call whose client disconnects has failed if it has taken more than this multiple of the expected latency."""
LATENCY_SMOOTHING_CALLS = 16
"""The approximate number of responses in an instance's average latency."""

_WINDOW_MASK = (1 << WINDOW_CALLS) - 1
_CONSECUTIVE_MASK = (1 << MIN_CONSECUTIVE_FAILURES) - 1
_LONG_STREAK_MASK = (1 << LONG_STREAK_FAILURES) - 1


class OutcomeWindow:
    """Records which of an instance's last `WINDOW_CALLS` calls had a bad outcome."""

    __slots__ = ("_bits", "_last_bad_at", "_streak_length", "_streak_started_at", "call_count")

    def __init__(self) -> None:
        self.call_count = 0
        self._bits = 0
        """One bit for each call, set if its outcome was bad. The lowest bit is the latest call."""
        self._last_bad_at = -inf
        self._streak_length = 0
        self._streak_started_at = -inf

    def record(self, is_bad: bool, sent_at: float, now: float) -> None:
        self.call_count += 1
        self._bits = (self._bits << 1 | is_bad) & _WINDOW_MASK
        if is_bad:
            self._last_bad_at = now
            if not self._streak_length:
                self._streak_started_at = sent_at
            self._streak_length += 1
        elif sent_at >= self._streak_started_at:  # a slow call from before the fault does not show a recovery
            self._streak_length = 0

    def _without_outdated(self, ejected_until: float, now: float) -> OutcomeWindow:
        """Return the window as evidence about a sibling: only its good outcomes, if the bad ones are all outdated."""
        if not self._bits or now - max(self._last_bad_at, ejected_until) <= OUTDATED_SECONDS:
            return self
        window = OutcomeWindow()
        window.call_count = min(self.call_count, WINDOW_CALLS) - self._bits.bit_count()
        return window

    @property
    def rate(self) -> float:
        return self._bits.bit_count() / max(1, min(self.call_count, WINDOW_CALLS))

    @property
    def has_recovered(self) -> bool:
        return not self._bits & _CONSECUTIVE_MASK

    @property
    def pessimistic_rate(self) -> float:
        """The rate if one more call were bad. It is low only after several good calls."""
        return (self._bits.bit_count() + 1) / (min(self.call_count, WINDOW_CALLS) + 1)

    @property
    def may_be_outlier(self) -> bool:
        """Whether there are enough bad outcomes for an ejection, depending on the siblings."""
        return self._streak_length >= MIN_CONSECUTIVE_FAILURES or self._bits.bit_count() >= MIN_FAILURES_IN_WINDOW

    def is_outlier(self, siblings_and_ejections: Iterable[tuple[OutcomeWindow, float]], now: float) -> bool:
        """Compare with the median sibling, and with the best one, in case most instances are broken.

        Args:
            siblings_and_ejections: Each sibling's window, and when its latest ejection ends.
            now: The monotonic time, in seconds.
        """
        if not self.may_be_outlier:
            return False
        # Without a streak, this window's own failures may be as old as those of the siblings.
        has_streak = self._streak_length >= MIN_CONSECUTIVE_FAILURES
        siblings = [
            sibling._without_outdated(until, now) if has_streak else sibling
            for sibling, until in siblings_and_ejections
        ]
        if not siblings:
            return False
        is_long_streak = (self._bits & _LONG_STREAK_MASK) == _LONG_STREAK_MASK
        median_rate = median_low(
            [0.0 if is_long_streak and sibling.has_recovered else sibling.rate for sibling in siblings]
        )
        best_rate = min([sibling.pessimistic_rate for sibling in siblings])
        return self.rate > FAILURE_RATE_FACTOR * min(median_rate, best_rate)


class Health:
    """The outcomes of one caller's calls to one instance. Times are monotonic.

    The caller's load balancer records each outcome, and calls `eject` if the instance is an outlier. It then avoids the
    instance until `ejected_until`, after which a call serves as a probe. A success leads to `recover`, and a failure to
    a longer ejection. The balancer itself keeps track of which instances are ejected.
    """

    def __init__(self) -> None:
        self.failures = OutcomeWindow()
        """The calls with a 5xx response, or without any."""
        self.errors = OutcomeWindow()
        """The 4xx and 5xx responses among all responses."""
        self.latency_seconds: float | None = None
        """The moving average of the time until the headers of a successful response; None before the first one."""
        self.ejected_until = -inf
        """The time from which an ejected instance is probed; -inf if it was never ejected."""
        self.next_probe_at = -inf
        self._ejection_seconds = 0.0

    def record_response(self, status: int, sent_at: float, seconds: float, now: float) -> None:
        self.failures.record(status >= 500, sent_at, now)
        self.errors.record(status >= 400, sent_at, now)
        if status < 400:
            average = seconds if self.latency_seconds is None else self.latency_seconds
            self.latency_seconds = average + (seconds - average) / LATENCY_SMOOTHING_CALLS

    def is_outlier(self, siblings: Sequence[Health], now: float) -> bool:
        """A sibling without outcomes counts as healthy: while it is busy, a failing instance takes all calls."""
        sibling_failures = ((sibling.failures, sibling.ejected_until) for sibling in siblings)
        sibling_errors = ((sibling.errors, sibling.ejected_until) for sibling in siblings)
        return self.failures.is_outlier(sibling_failures, now) or self.errors.is_outlier(sibling_errors, now)

    def eject(self, now: float, *, is_failure: bool, was_probe: bool) -> float:
        """Start or repeat an ejection after a failure or a 4xx response, and return its duration in seconds."""
        is_repeated = was_probe or now < self.ejected_until + self._ejection_seconds + PROBATION_SECONDS
        seconds = MIN_EJECTION_SECONDS
        if is_failure and is_repeated:
            seconds = min(2 * self._ejection_seconds, MAX_EJECTION_SECONDS)
        self._ejection_seconds = seconds
        self.ejected_until = now + seconds
        self.next_probe_at = self.ejected_until
        return seconds

    def postpone_probe(self, now: float) -> None:
        """Leave time for a probe's streamed response to fail. It may last for hours, so its end is not awaited."""
        self.next_probe_at = now + self._ejection_seconds

    def recover(self, status: int) -> None:
        """Forget the outcomes that a probe's response, with a status below 500, has disproved."""
        self.failures = OutcomeWindow()
        if status < 400:
            self.errors = OutcomeWindow()


def get_expected_latency(instances: Iterable[Health]) -> float:
    """Return a successful call's seconds at the median instance, or 0 if no call has succeeded.

    The value is the same for all instances. A hanging one keeps its last latency, so a comparison with only the siblings
    would hold the busy, healthy instances to a stricter limit than the hanging one.
    """
    latencies = [each.latency_seconds for each in instances if each.latency_seconds is not None]
    return median_low(latencies) if latencies else 0.0
