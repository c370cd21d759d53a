"""Starts tasks and timers. Each has an owner and ends with it, and every failure is logged."""

import asyncio
import logging
import signal
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

logger = logging.getLogger(__name__)

T = TypeVar("T")


def create_shutdown_event() -> asyncio.Event:
    """An event that is set on SIGTERM or SIGINT."""
    stop = asyncio.Event()
    for signum in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signum, stop.set)
    return stop


def resolve_future(future: "asyncio.Future[T]", result: T) -> None:
    """Set the result, unless the future is done or cancelled."""
    if not future.done():
        future.set_result(result)


async def run_with_timeout(awaitable: Awaitable[object], timeout: float | None) -> bool:
    """Wait for `work`, and cancel it after `timeout` seconds. Returns whether it ended in time."""
    try:
        async with asyncio.timeout(timeout):
            await awaitable
    except TimeoutError:
        return False
    return True


async def wait_for_event(event: asyncio.Event, timeout: float | None) -> bool:
    """Wait until the event is set, for at most `timeout` seconds. Returns False after a timeout."""
    return await run_with_timeout(event.wait(), timeout)


def noop(*_: object) -> None:
    """Ignore any arguments."""


def call_logging_errors(callback: Callable[..., object], *args: Any) -> None:
    """Call back, and log an exception instead of raising it."""
    try:
        callback(*args)
    except Exception:
        logger.exception("a callback failed")


def call_soon_if_open(loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
    """Call back in the loop's next turn, unless the loop is closed. The garbage collector may call this at any time."""
    if not loop.is_closed():
        loop.call_soon(callback)


class BackgroundTasks:
    """Background tasks of one owner. `close` cancels them and waits until they have ended."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[Any]] = set()

    def start(self, coroutine: Coroutine[Any, Any, Any], name: str) -> asyncio.Task[Any]:
        task = asyncio.get_running_loop().create_task(coroutine, name=name)
        self._running.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    async def close(self) -> None:
        for task in self._running:
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        if not task.cancelled() and task.exception() is not None:
            logger.error("%s failed", task.get_name(), exc_info=task.exception())


class TimerGroup:
    """Timers of one owner."""

    def __init__(self) -> None:
        self._running: set[asyncio.TimerHandle] = set()
        self._closed = False

    def call_later(self, seconds: float, callback: Callable[..., None], *args: object) -> None:
        """Call back `seconds` from now, unless `close` comes first."""
        if self._closed:
            return

        def fire() -> None:
            self._running.discard(timer)
            callback(*args)

        timer = asyncio.get_running_loop().call_later(seconds, fire)
        self._running.add(timer)

    def close(self) -> None:
        """Cancel all timers. Later ones never start."""
        self._closed = True
        for timer in self._running:
            timer.cancel()
        self._running.clear()
