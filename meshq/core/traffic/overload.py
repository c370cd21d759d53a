"""Detects that waiting calls no longer start in time.

In a queue that is served in order, an overload makes every call start just before its client gives up, so that none
succeeds. The remedy is to serve the newest calls first for as long as that lasts: adaptive LIFO (Maurer, "Fail at
Scale", ACM Queue 13(8), 2015).

Facebook detects the overload by a fixed queueing delay. Here, a long wait is normal, and many clients send no deadline.
So the evidence is that calls give up (time out or disconnect), and the time after which they do is their timeout.
"""

from math import inf

MIN_CONSECUTIVE_TIMEOUTS = 2
"""One impatient client is not an overload."""
LATE_FRACTION = 0.25
"""A call is late once it has waited for this fraction of its timeout. The rest is left for the app."""
TIMEOUT_TOLERANCE = 0.1
"""The fraction by which the clocks and timers of a client, its sidecar and the app may disagree on a timeout."""


def is_at_deadline(total_seconds: float, remaining_seconds: float) -> bool:
    """Return whether an error response is the call's own timeout, which its holder can notice before its caller."""
    return remaining_seconds <= TIMEOUT_TOLERANCE * total_seconds


def has_started_late(waited_seconds: float, total_seconds: float) -> bool:
    """Return whether a call that gave up after `total_seconds` did so because of its wait, and not its instance."""
    return waited_seconds > LATE_FRACTION * total_seconds


def is_patient(waited_seconds: float, timeout_seconds: float) -> bool:
    """Return whether a call has outlasted the timeout of an overload, and so deserves its turn."""
    return waited_seconds > (1 + TIMEOUT_TOLERANCE) * timeout_seconds


class OverloadDetector:
    """The state of one waiting line. Times are monotonic, in seconds."""

    def __init__(self) -> None:
        self._consecutive_timeouts = 0
        self._timeout_seconds = 0.0
        self._overloaded_until = -inf

    def record_response(self) -> None:
        self._consecutive_timeouts = 0

    def record_timeout(self, timeout_seconds: float, now: float) -> None:
        """Record that a call at the front of the line has given up, `timeout_seconds` after it was made."""
        self._consecutive_timeouts += 1
        if self._consecutive_timeouts >= MIN_CONSECUTIVE_TIMEOUTS or now < self._overloaded_until:
            self.declare_overload(timeout_seconds, now)

    def declare_overload(self, timeout_seconds: float, now: float) -> None:
        """Begin or extend an overload. It lasts until every call that is waiting now could have given up."""
        if now + timeout_seconds > self._overloaded_until:
            self._timeout_seconds = timeout_seconds
            self._overloaded_until = now + timeout_seconds

    def adopt_overload(self, other: OverloadDetector) -> None:
        """Take over another line's overload, without prolonging it."""
        if other._overloaded_until > self._overloaded_until:
            self._timeout_seconds = other._timeout_seconds
            self._overloaded_until = other._overloaded_until

    def reset(self) -> None:
        self._consecutive_timeouts = 0
        self._overloaded_until = -inf

    def get_timeout(self, now: float) -> float | None:
        """Return the seconds after which calls are giving up, or None without an overload."""
        return self._timeout_seconds if now < self._overloaded_until else None
