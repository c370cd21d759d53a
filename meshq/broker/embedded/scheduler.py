"""Schedules message dispatch and expiry for the embedded broker's queues.

A dispatch is a call of a queue's `deliver`, which passes ready messages to consumers and dead-letters expired ones. It
is deferred so that a consumer never runs inside a publisher's call. An expiry check is only a timed dispatch: the
checks of all queues are in one heap, and one timer is set for the earliest.
"""

import asyncio
import heapq
from itertools import count
from typing import NamedTuple

from meshq.broker.embedded.delivery import BaseQueue
from meshq.interfaces import Clock

MAX_MESSAGES_PER_DISPATCH = 256
"""Maximum number of messages per queue and event loop iteration, so that a long queue cannot starve the others."""
MIN_TIMER_SECONDS = 0.001
"""Minimum timer delay. A timer may fire slightly early and is then set again; this minimum prevents a busy loop."""


class _ExpiryCheck(NamedTuple):
    due_at: float
    tiebreaker: int
    queue: BaseQueue


class QueueScheduler:
    """Schedules queue work: message delivery in the next event loop iteration, and expiry checks on a shared timer."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._loop: asyncio.AbstractEventLoop | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._queues_to_dispatch: list[BaseQueue] = []
        self._expiry_heap: list[_ExpiryCheck] = []
        """An entry is stale if its queue has since been rescheduled."""
        self._tiebreaker = count()

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start scheduling on `loop`. Before this call, deadlines are recorded but no timer runs."""
        self._loop = loop
        self._set_timer()

    def stop(self) -> None:
        self._loop = None
        if self._timer is not None:
            self._timer.cancel()

    def schedule_dispatch(self, queue: BaseQueue) -> None:
        if not queue.is_dispatch_scheduled and self._loop is not None:
            queue.is_dispatch_scheduled = True
            if not self._queues_to_dispatch:
                self._loop.call_soon(self._dispatch)
            self._queues_to_dispatch.append(queue)

    def schedule_expiry(self, queue: BaseQueue, when: float) -> None:
        queue.next_expiry_check_at = when
        heapq.heappush(self._expiry_heap, _ExpiryCheck(when, next(self._tiebreaker), queue))
        if self._expiry_heap[0].queue is queue:
            self._set_timer()

    def tick(self) -> None:
        """Schedule a dispatch for each due expiry check. The timer calls this, as do tests that control the clock."""
        now = self._clock.monotonic()
        while self._expiry_heap and self._expiry_heap[0].due_at <= now:
            when, _, queue = heapq.heappop(self._expiry_heap)
            if queue.next_expiry_check_at == when:
                queue.next_expiry_check_at = None
                self.schedule_dispatch(queue)
        self._set_timer()

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._loop is not None and self._expiry_heap:
            remaining_seconds = self._expiry_heap[0].due_at - self._clock.monotonic()
            self._timer = self._loop.call_later(max(MIN_TIMER_SECONDS, remaining_seconds), self.tick)

    def _dispatch(self) -> None:
        queues_to_dispatch = self._queues_to_dispatch
        self._queues_to_dispatch = []
        now = self._clock.monotonic()
        for queue in queues_to_dispatch:
            queue.is_dispatch_scheduled = False
            has_more = queue.deliver(now, MAX_MESSAGES_PER_DISPATCH)
            if has_more:
                self.schedule_dispatch(queue)
