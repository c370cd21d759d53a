"""Starts tasks and timers. Each has an owner and ends with it, and every failure is logged."""

import asyncio
import logging
import signal
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

logger = logging.getLogger(__name__)

T = TypeVar("T")


def told_to_stop() -> asyncio.Event:
    """An event that is set on SIGTERM or SIGINT."""
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    return stop


def settle(future: "asyncio.Future[T]", result: T) -> None:
    """Set the result, unless the future is done or cancelled."""
    if not future.done():
        future.set_result(result)


async def in_time(work: Awaitable[object], within: float | None) -> bool:
    """Wait for `work`, and cancel it after `within` seconds. Returns whether it ended in time."""
    try:
        async with asyncio.timeout(within):
            await work
    except TimeoutError:
        return False
    return True


async def happens(event: asyncio.Event, within: float | None) -> bool:
    """Wait until the event is set, for at most `within` seconds. Returns False after a timeout."""
    return await in_time(event.wait(), within)


def nothing(*_: object) -> None:
    """Ignore any arguments."""


def guarded(callback: Callable[..., object], *args: Any) -> None:
    """Call back, and log an exception instead of raising it."""
    try:
        callback(*args)
    except Exception:
        logger.exception("a callback failed")


def soon(loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
    """Call back in the loop's next turn, unless the loop is closed. The garbage collector may call this at any time."""
    if not loop.is_closed():
        loop.call_soon(callback)


class Tasks:
    """Background tasks of one owner. `close` cancels them and waits until they have ended."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[Any]] = set()

    def start(self, work: Coroutine[Any, Any, Any], name: str) -> asyncio.Task[Any]:
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._running.add(task)
        task.add_done_callback(self._ended)
        return task

    async def close(self) -> None:
        for task in self._running:
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        if not task.cancelled() and task.exception() is not None:
            logger.error("%s failed", task.get_name(), exc_info=task.exception())


class Timers:
    """Timers of one owner."""

    def __init__(self) -> None:
        self._running: set[asyncio.TimerHandle] = set()
        self._closed = False

    def later(self, seconds: float, callback: Callable[..., None], *args: object) -> None:
        """Call back `seconds` from now, unless `close` comes first."""
        if self._closed:
            return

        def due() -> None:
            self._running.discard(timer)
            callback(*args)

        timer = asyncio.get_running_loop().call_later(seconds, due)
        self._running.add(timer)

    def close(self) -> None:
        """Cancel all timers. Later ones never start."""
        self._closed = True
        for timer in self._running:
            timer.cancel()
        self._running.clear()
