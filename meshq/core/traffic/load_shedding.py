"""Load shedding: estimates whether a service can reply to one more call before its deadline.

An overloaded service handles calls in queue order, so a new call's wait is the number of pending calls divided by the
reply rate. While the service keeps up, or is unavailable, that rate does not reflect its capacity, and no call is shed.
"""

from math import ceil, inf

MIN_WINDOW_REPLIES = 10
MIN_WINDOW_SECONDS = 1.0
MAX_WINDOW_SECONDS = 10.0
"""The longest window over which the reply rate is measured.

A window ends once it has the minimum replies and the minimum duration, or when it reaches the maximum duration.
"""
MAX_WAIT_FRACTION = 0.8
"""A call is shed if its estimated wait exceeds this fraction of its remaining time."""


QUEUEING_THRESHOLD = 0.25
"""The queueing delay from which calls may be shed, as a fraction of the time until a call's deadline.

The delay is measured as the latest latency minus the minimum latency.
"""
REORDERING_THRESHOLD = 0.25
"""How far out of order a reply may arrive, as a fraction of its latency, before load shedding is suspended.

If a call is overtaken by one sent that much later, the service does not reply in queue order, so its queue wait cannot
be estimated. It may serve long polls, for example.
"""


class LoadShedder:
    """Estimates the queueing delay of one service. All times are monotonic, in seconds.

    The calling sidecar calls `get_retry_after` before it sends a call, and `record_reply` when a reply arrives. There
    is no timer, so `get_retry_after` also advances the measurement window and detects the start of queueing.
    """

    def __init__(self, now: float) -> None:
        self._window_start = now
        self._pending_calls_at_window_start = 0
        self._window_replies = 0
        self._reply_rate = 0.0
        """Replies per second, or 0 if unknown."""
        self._min_latency = inf
        self._last_latency = 0.0
        self._newest_sent_at = 0.0
        """The latest send time among the calls that have received a reply."""
        self._is_queueing = False
        """Whether recent calls were slow because they queued, not because of their own processing time."""

    def record_reply(self, sent_at: float, now: float) -> None:
        seconds = now - sent_at
        was_overtaken = self._newest_sent_at - sent_at > REORDERING_THRESHOLD * seconds
        if was_overtaken:
            self._is_queueing = False
            self._min_latency = inf
        self._newest_sent_at = max(self._newest_sent_at, sent_at)
        self._window_replies += 1
        self._last_latency = seconds
        self._min_latency = min(self._min_latency, seconds)

    def get_retry_after(self, pending_calls: int, remaining_seconds: float, now: float) -> int:
        """Return 0 if a new call can meet its deadline, otherwise the `Retry-After` seconds for rejecting it.

        Args:
            pending_calls: The number of earlier calls that are waiting for a reply.
            remaining_seconds: The time until the call's deadline. It bounds the result, because by then the pending
                calls have completed or timed out.
            now: The current time.
        """
        elapsed = now - self._window_start
        has_enough_samples = elapsed >= MIN_WINDOW_SECONDS and self._window_replies >= MIN_WINDOW_REPLIES
        if has_enough_samples or elapsed >= MAX_WINDOW_SECONDS:
            self._end_window(pending_calls, now)

        queueing_delay = self._last_latency - self._min_latency
        if queueing_delay > QUEUEING_THRESHOLD * remaining_seconds:
            self._is_queueing = True
        if not self._is_queueing or not self._reply_rate:
            return 0
        expected_wait = pending_calls / self._reply_rate
        excess_seconds = expected_wait - MAX_WAIT_FRACTION * remaining_seconds
        return max(0, ceil(min(excess_seconds, remaining_seconds)))

    def _end_window(self, pending_calls: int, now: float) -> None:
        # The service was never idle if every call that completed was already pending at the window's start.
        was_busy = pending_calls > 0 and self._window_replies <= self._pending_calls_at_window_start
        if was_busy:
            self._reply_rate = self._window_replies / (now - self._window_start)
        else:
            self._reply_rate = 0.0
            self._is_queueing = False
            self._min_latency = inf
        self._window_start = now
        self._pending_calls_at_window_start = pending_calls
        self._window_replies = 0
