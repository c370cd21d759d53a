"""Whether a service can answer one more call in time.

An overloaded service answers calls in queue order. So a new call waits for all calls before it: their number, divided
by the rate of answers. While the service keeps up, or is away, that rate means nothing, and every call is sent."""

from math import ceil, inf

ANSWERS, LEAST_SECONDS, MOST_SECONDS = 10, 1.0, 10.0
"""The rate is measured over this many answers, within these limits."""
SURE = 0.8
"""The fraction of its remaining time that a call's estimated wait may take."""


QUEUED = 0.25
"""No call is refused until the last call took longer than the quickest by this fraction of the remaining time."""
OVERTAKEN = 0.25
"""If a call is overtaken by one that was sent later by more than this fraction of its duration, the service does not
answer in queue order (it has long polls, for example). Then the wait cannot be estimated."""


class Congestion:
    """The congestion of one service. Times are in seconds of the monotonic clock."""

    def __init__(self, now: float) -> None:
        self._since = now
        self._waited = 0
        """Calls that were waiting at `_since`."""
        self._answers = 0
        """Answers since `_since`."""
        self._rate = 0.0
        """Answers a second; 0: unknown."""
        self._least, self._last = inf, 0.0
        """The durations of the quickest call and of the last one."""
        self._newest = 0.0
        """When the newest of the answered calls was sent."""
        self._queues = False
        """Calls were slow because they queued, not because of their own work."""

    def answered(self, sent: float, now: float) -> None:
        seconds = now - sent
        if self._newest - sent > OVERTAKEN * seconds:
            self._queues, self._least = False, inf
        self._newest = max(self._newest, sent)
        self._answers += 1
        self._last = seconds
        self._least = min(self._least, seconds)

    def wait(self, waiting: int, left: float, now: float) -> int:
        """Seconds after which to retry a call that has `left` seconds and `waiting` calls before it; 0: it can be
        answered in time. At most `left`: by then the other calls are answered or have timed out."""
        elapsed = now - self._since
        if elapsed >= MOST_SECONDS or (elapsed >= LEAST_SECONDS and self._answers >= ANSWERS):
            # Every answered call was already waiting, so the service was never idle.
            busy = waiting > 0 and self._answers <= self._waited
            self._rate = self._answers / elapsed if busy else 0.0
            if not busy:
                self._queues, self._least = False, inf
            self._since, self._waited, self._answers = now, waiting, 0
        self._queues = self._queues or self._last - self._least > QUEUED * left
        late = waiting / self._rate - SURE * left if self._rate and self._queues else 0.0
        return max(0, ceil(min(late, left)))
