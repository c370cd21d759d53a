"""An event loop in virtual time: when the loop is idle, its ManualClock jumps to the next deadline.

Minutes of test time take milliseconds, the order of events is deterministic, and a watchdog ends a test that is
stuck. Only use it for code that runs entirely in this loop: threads and sockets get no time to make progress.
"""

import asyncio
import selectors
from collections.abc import Callable, Coroutine
from typing import Any

from meshq.runtime.clock import ManualClock
from tests.support.watchdog import Watchdog

WAIT_TIMEOUT_SECONDS = 600.0
"""Timeout for any wait in a test, in virtual time."""


class _TimeSkippingSelector(selectors.SelectSelector):
    def __init__(self, wait: Callable[[float | None], None]) -> None:
        super().__init__()
        self._wait = wait

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self._wait(timeout)
        has_sockets = len(self._fd_to_key) > 1  # besides the one that wakes the loop, which never sleeps
        return super().select(0) if has_sockets else []


class VirtualLoop(asyncio.SelectorEventLoop):
    """The event loop. It calls `idle` before advancing the clock; `idle` returns whether it created new work."""

    def __init__(self, clock: ManualClock, idle: Callable[[], bool] = lambda: False) -> None:
        super().__init__(_TimeSkippingSelector(self._skip_time))
        self._manual_clock = clock
        self._idle = idle
        self._watchdog = Watchdog()

    def run_until_complete(self, future: Any) -> Any:
        future = asyncio.ensure_future(future, loop=self)
        self._watchdog.test = future if isinstance(future, asyncio.Task) else None
        with self._watchdog.watch_cpu_time():
            return super().run_until_complete(future)

    def _skip_time(self, seconds: float | None) -> None:
        self._watchdog.check(self)
        if seconds == 0 or self._idle():
            return
        if seconds is None:
            self._watchdog.report_endless_wait("the event loop is idle, and has no timers")
        self._manual_clock.advance(seconds)

    def time(self) -> float:
        return self._manual_clock.monotonic()

    def run_in_executor[T](self, executor: Any, function: Callable[..., T], *args: Any) -> asyncio.Future[T]:
        """Run the function synchronously, because virtual time cannot wait for threads."""
        future = self.create_future()
        try:
            future.set_result(function(*args))
        except Exception as error:  # noqa: BLE001 - the future raises it
            future.set_exception(error)
        return future


def run[T](clock: ManualClock, scenario: Coroutine[Any, Any, T], idle: Callable[[], bool] = lambda: False) -> T:
    with asyncio.Runner(loop_factory=lambda: VirtualLoop(clock, idle)) as runner:
        return runner.run(scenario)


async def pass_time(seconds: float) -> None:
    """Advance the clock by `seconds`, running every callback that becomes due."""
    await asyncio.sleep(seconds)


async def until(condition: Callable[[], object]) -> None:
    """Advance the clock until `condition` is true. Raises TimeoutError."""
    async with asyncio.timeout(WAIT_TIMEOUT_SECONDS):
        while not condition():
            await pass_time(0.01)
