"""Limits the offers to what the sidecar has CPU time for.

An app without a concurrency limit always has room. If its sidecar is the bottleneck, the invited calls queue for the
CPU instead, in order, until all of them finish too late. They should wait at their callers, which send the newest first.
"""

import asyncio
import math
from operator import attrgetter

from meshq_sidecar.inbound.delivery.place import Place

MAX_OFFERED_CALLS = 128
"""The size of the largest offer."""
MIN_WINDOW_CALLS = 16
"""With fewer, the frames of the offers would cost more CPU time than their calls."""
TARGET_LAG_SECONDS = 0.05
"""The acceptable event-loop lag. A call takes about five iterations of the loop."""


class OfferWindow:
    """Counts the calls in all open offers. Like TCP's congestion window, its size adapts in every round trip."""

    def __init__(self) -> None:
        self.size: float = MAX_OFFERED_CALLS
        self._offered_count = 0
        self._waiters: dict[Place, asyncio.Event] = {}
        """The first place of each offer that is waiting, oldest first."""

    @property
    def has_room(self) -> bool:
        return not self._waiters and not self._is_full

    @property
    def _is_full(self) -> bool:
        return self._offered_count >= self.size

    async def wait_for_room(self, place: Place) -> None:
        """Wait, by priority and then in order, until an offer may be made."""
        event = asyncio.Event()
        self._waiters[place] = event
        while self._is_full or self._get_next() is not place:
            await event.wait()
            event.clear()
            if self._get_next() is not place:  # the priorities have changed
                self._wake_next()
        del self._waiters[place]
        self._wake_next()

    def open_offer(self, max_count: int) -> int:
        """Return the size of a new offer. A few large offers cost less than a small one for every caller."""
        count = min(max_count, MAX_OFFERED_CALLS, math.ceil(self.size / 2))
        self._offered_count += count
        return count

    def close_offer(self, count: int, *, size_at_offer: float, lag_seconds: float) -> None:
        """End an offer of `count` calls. `lag_seconds` is how long the event loop was busy after their arrival."""
        load = lag_seconds / TARGET_LAG_SECONDS
        if load > 1:
            # Concurrent offers report the same lag, which must shrink the window only once.
            self.size = max(MIN_WINDOW_CALLS, min(self.size, size_at_offer / load))
        elif 2 * self._offered_count >= self.size:  # an unused window does not grow (RFC 7661)
            self.size += count * (1 - load) / 2
        self._offered_count -= count
        self._wake_next()

    def _get_next(self) -> Place:
        return max(self._waiters, key=attrgetter("priority"))

    def _wake_next(self) -> None:
        if self._waiters:
            self._waiters[self._get_next()].set()
