"""Helpers for asyncio tasks, timers and callbacks.

Every task and timer has an owner that cancels it on close, and every failure is logged.
"""

import asyncio
import logging
import signal
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, NoReturn

from meshq.core.http.streams import BodyStream

logger = logging.getLogger(__name__)


def create_shutdown_event() -> asyncio.Event:
    """Return an event that is set on SIGTERM or SIGINT."""
    stop_event = asyncio.Event()
    for signum in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signum, stop_event.set)
    return stop_event


def resolve_future[T](future: asyncio.Future[T], result: T) -> None:
    """Set the future's result, unless the future is already done or cancelled."""
    if not future.done():
        future.set_result(result)


class SharedTimeLimit:
    """The same time limit for many tasks, on one timer: `async with limit:` raises TimeoutError after `seconds`.

    `asyncio.timeout` for each message would cost about a tenth of the sidecar's CPU time.
    """

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._deadlines: dict[Any, float] = {}
        """Maps each task in the block to its deadline, earliest first."""
        self._timer: asyncio.TimerHandle | None = None

    async def __aenter__(self) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self.seconds
        self._deadlines[asyncio.current_task(loop)] = deadline
        if self._timer is None:
            self._timer = loop.call_at(deadline, self._expire, deadline)

    async def __aexit__(self, exc_type: type[BaseException] | None, *_: object) -> None:
        task: Any = asyncio.current_task()
        if self._deadlines.pop(task, None) is not None:
            return
        # `_expire` has removed the deadline and cancelled the task. Any other cancellation takes precedence.
        other_cancellations = task.uncancel()
        if exc_type is asyncio.CancelledError and not other_cancellations:
            raise TimeoutError

    def _expire(self, due_at: float) -> None:
        """Cancel the tasks whose deadline has passed, and set the timer for the next deadline.

        `due_at` is the time for which the timer was set. It counts as reached even if the timer fires slightly early.
        """
        loop = asyncio.get_running_loop()
        self._timer = None
        while self._deadlines:
            task, deadline = next(iter(self._deadlines.items()))
            if deadline > max(due_at, loop.time()):
                self._timer = loop.call_at(deadline, self._expire, deadline)
                return
            del self._deadlines[task]
            task.cancel()


async def run_with_timeout(awaitable: Awaitable[object], timeout: float | None) -> bool:
    """Await `awaitable`, cancelling it after `timeout` seconds. Return False if it timed out."""
    try:
        async with asyncio.timeout(timeout):
            await awaitable
    except TimeoutError:
        return False
    return True


async def wait_for_event(event: asyncio.Event, timeout: float | None) -> bool:
    """Wait up to `timeout` seconds for the event to be set. Return False if the wait timed out."""
    return await run_with_timeout(event.wait(), timeout)


async def wait_until_done(body: BodyStream) -> None:
    """Wait until the stream has an outcome."""
    done = asyncio.Event()
    body.add_done_callback(lambda _: done.set())
    await done.wait()


def noop(*_: object) -> None:
    """Do nothing, whatever the arguments."""


async def run_periodically(
    work: Callable[[], Awaitable[object] | None],
    interval_seconds: float,
    *,
    outage_errors: tuple[type[Exception], ...] = (),
    log_outage: Callable[[Exception], None] = noop,
) -> NoReturn:
    """Call `work` repeatedly, until cancelled.

    Args:
        work: A function or a coroutine function.
        interval_seconds: The pause before each call, including the first.
        outage_errors: The errors after which the calls continue. Any other error is raised.
        log_outage: Receives the first error of each outage. An outage ends when a call succeeds.
    """
    is_failing = False
    while True:
        await asyncio.sleep(interval_seconds)
        try:
            if (awaitable := work()) is not None:
                await awaitable
            is_failing = False
        except outage_errors as error:
            if not is_failing:
                log_outage(error)
            is_failing = True


def call_logging_errors(callback: Callable[..., object], *args: Any) -> None:
    """Call `callback(*args)`, and log any exception instead of raising it."""
    try:
        callback(*args)
    except Exception:
        logger.exception("unhandled exception in a callback")


def call_soon_if_open(loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
    """Schedule `callback` for the next event loop iteration, unless the loop is closed.

    Intended for finalizers, which the garbage collector may run at any time.
    """
    if not loop.is_closed():
        loop.call_soon(callback)


class BackgroundTasks:
    """A group of background tasks that are cancelled together. Task failures are logged."""

    def __init__(self) -> None:
        self._running_tasks: dict[asyncio.Task[Any], None] = {}
        """Oldest first. A set would cancel them in an order that depends on their addresses."""

    def start(self, coroutine: Coroutine[Any, Any, Any], name: str) -> asyncio.Task[Any]:
        """Run `coroutine` as a task of this group. `name` identifies the task in the log if it fails."""
        task = asyncio.get_running_loop().create_task(coroutine, name=name)
        self._running_tasks[task] = None
        task.add_done_callback(self._on_task_done)
        return task

    @property
    def is_idle(self) -> bool:
        return not self._running_tasks

    async def join(self) -> None:
        """Wait until no task is running."""
        while self._running_tasks:
            await asyncio.wait(self._running_tasks)

    async def close(self) -> None:
        """Cancel all tasks and wait for them to finish."""
        for task in self._running_tasks:
            task.cancel()
        await asyncio.gather(*self._running_tasks, return_exceptions=True)

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        del self._running_tasks[task]
        if not task.cancelled() and task.exception() is not None:
            logger.error("background task '%s' failed", task.get_name(), exc_info=task.exception())


class TimerGroup:
    """A group of timers that are cancelled together."""

    def __init__(self) -> None:
        self._pending_timers: set[asyncio.TimerHandle] = set()
        self._closed = False

    def call_later(self, seconds: float, callback: Callable[..., None], *args: object) -> None:
        """Call `callback(*args)` after `seconds`, unless the group is closed first."""
        if self._closed:
            return

        def fire() -> None:
            self._pending_timers.discard(timer)
            callback(*args)

        timer = asyncio.get_running_loop().call_later(seconds, fire)
        self._pending_timers.add(timer)

    def close(self) -> None:
        """Cancel all timers. Later calls of `call_later` do nothing."""
        self._closed = True
        for timer in self._pending_timers:
            timer.cancel()
        self._pending_timers.clear()
