"""Outlier detection: a caller ejects an instance that fails much more often than its peers, and later probes it.

The two triggers are Envoy's `consecutive_5xx` and `failure_percentage`. Unlike in Envoy, both are relative to the
peers, so errors that every instance returns eject none.
"""

from collections.abc import Sequence
from math import inf

WINDOW_CALLS = 100
"""How many of an instance's latest calls are considered."""
MIN_CONSECUTIVE_FAILURES = 5
MIN_FAILURES_IN_WINDOW = 25
FAILURE_RATE_FACTOR = 3
"""An outlier's failure rate is more than this multiple of its peers' median."""
MIN_EJECTION_SECONDS = 2.0
"""Short, because one crash or stall fails all calls in flight, and so ejects an instance that is soon healthy again."""
MAX_EJECTION_SECONDS = 300.0
PROBATION_SECONDS = 70.0
"""An ejection lasts twice as long as the previous one, unless that ended longer ago than its duration plus this time.

It exceeds the default app timeout, after which the probe of a hung instance fails.
"""

_WINDOW_MASK = (1 << WINDOW_CALLS) - 1
_CONSECUTIVE_MASK = (1 << MIN_CONSECUTIVE_FAILURES) - 1


class Health:
    """The outcomes of one caller's calls to one instance.

    The caller's load balancer calls `record` for each outcome, and `eject` if the instance `is_outlier`. It then avoids
    the instance until `ejected_until`, after which a call serves as a probe. A success leads to `recover`, and a
    failure to a longer ejection. The balancer itself keeps track of which instances are ejected.
    """

    def __init__(self) -> None:
        self.call_count = 0
        self._failures = 0
        """One bit for each of the last `WINDOW_CALLS` calls, set if it failed. The lowest bit is the latest call."""
        self.ejected_until = -inf
        """The monotonic time from which an ejected instance is probed; -inf if it was never ejected."""
        self._ejection_seconds = 0.0

    def record(self, has_failed: bool) -> None:
        self.call_count += 1
        self._failures = (self._failures << 1) & _WINDOW_MASK
        if has_failed:
            self._failures |= 1

    @property
    def failure_rate(self) -> float:
        return self._failures.bit_count() / max(1, min(self.call_count, WINDOW_CALLS))

    def is_outlier(self, peers: Sequence["Health"]) -> bool:
        has_failed_in_a_row = (self._failures & _CONSECUTIVE_MASK) == _CONSECUTIVE_MASK
        is_failing = has_failed_in_a_row or self._failures.bit_count() >= MIN_FAILURES_IN_WINDOW
        if not (is_failing and peers):
            return False
        peer_rates = sorted(peer.failure_rate for peer in peers)
        median_rate = peer_rates[(len(peer_rates) - 1) // 2]
        return self.failure_rate > FAILURE_RATE_FACTOR * median_rate

    def eject(self, now: float) -> float:
        """Start or repeat an ejection, and return its duration in seconds."""
        is_repeated = now < self.ejected_until + self._ejection_seconds + PROBATION_SECONDS
        seconds = min(2 * self._ejection_seconds, MAX_EJECTION_SECONDS) if is_repeated else MIN_EJECTION_SECONDS
        self.ejected_until = now + seconds
        self._ejection_seconds = seconds
        return seconds

    def recover(self) -> None:
        """Forget the failures, after a successful probe."""
        self.call_count = 0
        self._failures = 0
