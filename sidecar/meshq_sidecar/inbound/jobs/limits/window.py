"""Limits how many woken jobs may wait in one work queue. Times are monotonic, in seconds.

If the dispatcher woke 1,000 of tenant A's jobs at once, B's first job would wait behind them all. If it woke one at a
time, the app would be idle during each trip through the broker. So the limit, or *window*, follows the app's pace.
"""

import math

MIN_WINDOW = 2
"""One job for the next free slot, and one for a slot that becomes free before the first is replaced."""
MAX_WINDOW = 256
"""Bounds the jobs that the sorter has to read past. One dispatcher wakes no more than this in `WAKE_WINDOW_SECONDS`."""
WAKE_WINDOW_SECONDS = 0.5
"""More would delay a new tenant, and less would not cover the jitter of a busy dispatcher."""


class WakeWindow:
    """Allows the jobs on their way to the queue, and about `WAKE_WINDOW_SECONDS` of work in it.

    As in TCP's slow start, each job that an instance takes enlarges the window by one. Only the part that is unused or
    waits in the queue decays, so a slow trip from the held queue does not leave slots idle.
    """

    def __init__(self, now: float) -> None:
        self.wake_count = 0
        self.taken_count = 0
        """How many of those wakes are known to have left the work queue."""
        self._growth = 0.0
        """The size beyond `MIN_WINDOW`."""
        self._updated_at = now

    @property
    def size(self) -> int:
        return MIN_WINDOW + int(self._growth)

    @property
    def room(self) -> int:
        waiting_count = self.wake_count - self.taken_count
        return max(0, self.size - waiting_count)

    def update(self, now: float, *, arrived_count: int, ready_count: int) -> None:
        """Record that at most `ready_count` of the first `arrived_count` wakes are still in the queue."""
        unconfirmed_count = max(0, arrived_count - self.taken_count)
        waiting_count = min(ready_count, unconfirmed_count)
        newly_taken = unconfirmed_count - waiting_count
        spare = min(self._growth, self.room + waiting_count)
        decay = spare * (1 - math.exp((self._updated_at - now) / WAKE_WINDOW_SECONDS))
        self.taken_count += newly_taken
        self._growth = min(MAX_WINDOW - MIN_WINDOW, self._growth - decay + newly_taken)
        self._updated_at = now
