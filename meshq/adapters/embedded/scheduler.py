"""Decides when the embedded broker services a queue: in the next turn of its loop if there may be something to deliver,
or when a message expires. All deadlines share one heap and one timer."""

import asyncio
import heapq
from itertools import count

from meshq.adapters.embedded.delivery import QueueOrLog
from meshq.interfaces import Clock

TURN = 256
"""Most messages of one queue in one turn of the loop, so that a long queue does not hold up others."""
SHORTEST_TIMER = 0.001
"""Seconds. A timer may fire a little early and is then set again. This minimum prevents a busy loop."""


class Turns:
    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._loop: asyncio.AbstractEventLoop | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._due: list[QueueOrLog] = []
        self._deadlines: list[tuple[float, int, QueueOrLog]] = []
        """(time, counter, queue). The counter keeps queues from being compared. An entry is stale if its queue has
        since been armed for another time."""
        self._numbers = count()

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Before this call, deadlines are recorded but no timer runs."""
        self._loop = loop
        self._set_timer()

    def stop(self) -> None:
        self._loop = None
        self._set_timer()

    def wake(self, place: QueueOrLog) -> None:
        if not place.due and self._loop is not None:
            place.due = True
            if not self._due:
                self._loop.call_soon(self._turn)
            self._due.append(place)

    def arm(self, place: QueueOrLog, when: float) -> None:
        place.armed = when
        heapq.heappush(self._deadlines, (when, next(self._numbers), place))
        if self._deadlines[0][2] is place:
            self._set_timer()

    def tick(self) -> None:
        """Handle expired messages now. The timer calls this, and so may tests that control the clock."""
        now = self._clock.monotonic()
        while self._deadlines and self._deadlines[0][0] <= now:
            when, _, place = heapq.heappop(self._deadlines)
            if place.armed == when:
                place.armed = None
                self.wake(place)
        self._set_timer()

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._loop is not None and self._deadlines:
            left = self._deadlines[0][0] - self._clock.monotonic()
            self._timer = self._loop.call_later(max(SHORTEST_TIMER, left), self.tick)

    def _turn(self) -> None:
        due, self._due = self._due, []
        now = self._clock.monotonic()
        for place in due:
            place.due = False
            if place.deliver(now, TURN):
                self.wake(place)
