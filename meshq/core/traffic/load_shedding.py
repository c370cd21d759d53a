"""Whether a service can answer one more call in time.

An overloaded service answers calls in queue order. So a new call waits for all calls before it: their number, divided
by the rate of answers. While the service keeps up, or is away, that rate means nothing, and every call is sent."""

from math import ceil, inf

MIN_WINDOW_REPLIES, MIN_WINDOW_SECONDS, MAX_WINDOW_SECONDS = 10, 1.0, 10.0
"""The rate is measured over this many answers, within these limits."""
MAX_WAIT_FRACTION = 0.8
"""The fraction of its remaining time that a call's estimated wait may take."""


QUEUEING_THRESHOLD = 0.25
"""No call is refused until the last call took longer than the quickest by this fraction of the remaining time."""
REORDERING_THRESHOLD = 0.25
"""If a call is overtaken by one that was sent later by more than this fraction of its duration, the service does not
answer in queue order (it has long polls, for example). Then the wait cannot be estimated."""


class LoadShedder:
    """The congestion of one service. Times are in seconds of the monotonic clock."""

    def __init__(self, now: float) -> None:
        self._window_start = now
        self._pending_at_window_start = 0
        """Calls that were waiting at `_window_start`."""
        self._window_replies = 0
        """Answers since `_window_start`."""
        self._reply_rate = 0.0
        """Answers a second; 0: unknown."""
        self._min_latency, self._last_latency = inf, 0.0
        """The durations of the quickest call and of the last one."""
        self._newest_sent_at = 0.0
        """When the newest of the answered calls was sent."""
        self._is_queueing = False
        """Calls were slow because they queued, not because of their own work."""

    def record_reply(self, sent_at: float, now: float) -> None:
        seconds = now - sent_at
        if self._newest_sent_at - sent_at > REORDERING_THRESHOLD * seconds:
            self._is_queueing, self._min_latency = False, inf
        self._newest_sent_at = max(self._newest_sent_at, sent_at)
        self._window_replies += 1
        self._last_latency = seconds
        self._min_latency = min(self._min_latency, seconds)

    def get_retry_after(self, pending: int, remaining_seconds: float, now: float) -> int:
        """Seconds after which to retry a call that has `remaining_seconds` seconds and `pending` calls before it; 0: it can be
        answered in time. At most `remaining_seconds`: by then the other calls are answered or have timed out."""
        elapsed = now - self._window_start
        if elapsed >= MAX_WINDOW_SECONDS or (
            elapsed >= MIN_WINDOW_SECONDS and self._window_replies >= MIN_WINDOW_REPLIES
        ):
            # Every answered call was already waiting, so the service was never idle.
            busy = pending > 0 and self._window_replies <= self._pending_at_window_start
            self._reply_rate = self._window_replies / elapsed if busy else 0.0
            if not busy:
                self._is_queueing, self._min_latency = False, inf
            self._window_start, self._pending_at_window_start, self._window_replies = now, pending, 0
        self._is_queueing = (
            self._is_queueing or self._last_latency - self._min_latency > QUEUEING_THRESHOLD * remaining_seconds
        )
        excess_seconds = (
            pending / self._reply_rate - MAX_WAIT_FRACTION * remaining_seconds
            if self._reply_rate and self._is_queueing
            else 0.0
        )
        return max(0, ceil(min(excess_seconds, remaining_seconds)))
