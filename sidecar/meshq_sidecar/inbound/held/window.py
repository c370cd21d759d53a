"""Flow control for wakes: how many woken jobs may wait in one work queue. Times are monotonic, in seconds."""

import math

MIN_WINDOW = 2
"""One job for the next free slot, and one for a slot that becomes free before the first is replaced."""
MAX_WINDOW = 256
"""Bounds the jobs that the sorter has to read past. One dispatcher wakes no more than this in `WINDOW_SECONDS`."""
WINDOW_SECONDS = 0.5
"""More would delay a new tenant, and less would not cover a job's trip from the held queue on a busy broker."""


class WakeWindow:
    """Allows about as many waiting jobs as the instances have taken in the last `WINDOW_SECONDS`.

    As in TCP's slow start, it doubles with each round trip while the instances take every job.
    """

    def __init__(self, now: float) -> None:
        self.wake_count = 0
        self._taken_count = 0
        """How many of those wakes are known to have left the work queue."""
        self._recently_taken = 0.0
        """The same count with exponential decay."""
        self._updated_at = now

    @property
    def size(self) -> int:
        return min(MAX_WINDOW, MIN_WINDOW + int(self._recently_taken))

    @property
    def room(self) -> int:
        waiting_count = self.wake_count - self._taken_count
        return max(0, self.size - waiting_count)

    def update(self, now: float, *, min_taken_count: int) -> None:
        newly_taken = max(0, min_taken_count - self._taken_count)
        decay = math.exp((self._updated_at - now) / WINDOW_SECONDS)
        self._taken_count += newly_taken
        self._recently_taken = self._recently_taken * decay + newly_taken
        self._updated_at = now
