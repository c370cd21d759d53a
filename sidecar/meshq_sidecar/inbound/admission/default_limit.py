"""The limit for the jobs and events of an app that has not declared its concurrency.

A sidecar could learn an app's capacity only by overloading it. A limit that is too low merely delays a job, whereas one
that is too high can make it time out and run again. So the default is one job at a time. An app that completes jobs
quickly gets more, because it could work through that many in a few seconds even if it handled them one by one.

Twenty quick `/mail` jobs must not let twenty slow `/export` jobs start together. So a success counts only for its
*kind*: its route or its subscription. All work without such evidence shares one slot.
"""

from collections import deque
from collections.abc import Callable, Iterable

from meshq.interfaces import Clock

COMPLETION_WINDOW_SECONDS = 5.0


class DefaultJobLimit:
    """Counts the jobs and events that have succeeded within the last `COMPLETION_WINDOW_SECONDS`, start to end."""

    def __init__(self, clock: Clock, max_limit: int) -> None:
        self._clock = clock
        self._max_limit = max_limit
        self._successes: dict[str, deque[float]] = {}
        """The monotonic times by kind. The kind with the latest success comes last."""

    def record_success(self, kind: str, started_at: float) -> None:
        now = self._clock.monotonic()
        if now - started_at >= COMPLETION_WINDOW_SECONDS:
            return
        times = self._successes.pop(kind, None) or deque(maxlen=self._max_limit)
        times.append(now)
        self._successes[kind] = times
        if len(self._successes) > self._max_limit:
            del self._successes[next(iter(self._successes))]

    def get(self) -> int:
        """Return the limit for all kinds together."""
        return min(sum(self._count_successes().values()), self._max_limit) or 1

    def build_filter(self, running_kinds: Iterable[str]) -> Callable[[str], bool]:
        """Return a function that tells whether a message of some kind may start beside the running ones."""
        spare = self._count_successes()
        for kind in running_kinds:
            spare[kind] = spare.get(kind, 0) - 1
        is_shared_slot_free = min(spare.values(), default=0) >= 0
        return lambda kind: is_shared_slot_free or spare.get(kind, 0) > 0

    def _count_successes(self) -> dict[str, int]:
        cutoff = self._clock.monotonic() - COMPLETION_WINDOW_SECONDS
        for times in self._successes.values():
            while times and times[0] <= cutoff:
                times.popleft()
        return {kind: len(times) for kind, times in self._successes.items()}
