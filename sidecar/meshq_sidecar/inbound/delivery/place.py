"""A call's claim on one of the app's concurrent requests. `admission.call_line` describes its states."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Protocol, Self

from meshq.core.protocol.call import NORMAL_PRIORITY

MAX_UNUSED_SECONDS = 0.5
"""How long a call keeps its place while it waits for something other than the app."""


class Line(Protocol):
    """What a place needs of `CallLine`."""

    on_call: Callable[[], None]

    def add(self, place: Place) -> None: ...
    def remove(self, place: Place) -> None: ...


class Place:
    """A call's place in the line, and then its slot at the app, for one `with` block."""

    __slots__ = ("_line", "has_slot", "priority", "waiter")

    def __init__(self, line: Line) -> None:
        line.on_call()
        self._line = line
        self.has_slot = False
        self.priority = NORMAL_PRIORITY
        """Of the reserving places, the oldest with the highest priority gets room first."""
        self.waiter: asyncio.Future[None] | None = None
        """Resolved when the place gets the slot or the room for which it is waiting."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._line.remove(self)

    def leave(self) -> None:
        """Free the slot or the position in the line. This has no effect if the place has neither."""
        self._line.remove(self)

    async def acquire_slot(self, timeout: float) -> bool:
        """Wait for a slot, rejoining the line if necessary. Return False after `timeout` seconds."""
        self._line.add(self)
        if not self.has_slot:
            self.waiter = asyncio.get_running_loop().create_future()
            await asyncio.wait([self.waiter], timeout=timeout)
        return self.has_slot

    async def keep_during[T](self, work: Awaitable[T]) -> T:
        """Await `work`, and leave the line after `MAX_UNUSED_SECONDS`, so that the wait does not occupy the app."""
        timer = asyncio.get_running_loop().call_later(MAX_UNUSED_SECONDS, self.leave)
        try:
            return await work
        finally:
            timer.cancel()
