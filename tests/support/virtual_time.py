"""An event loop in virtual time: when the loop is idle, its ManualClock jumps to the next deadline.

Minutes of test time take milliseconds, the order of events is deterministic, and a test that would wait forever fails
instead. Only use it for code that runs entirely in this loop: threads and sockets get no time to make progress.
"""

import asyncio
import selectors
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from meshq.adapters.clock import ManualClock

T = TypeVar("T")

WAIT_TIMEOUT_SECONDS = 600.0
"""Timeout for any wait in a test, in virtual time."""


class DeadlockError(Exception):
    """The test is waiting, but the loop is idle and has no timers."""


MAX_BUSY_ITERATIONS = 50_000
"""Time passes only while the loop is idle, so without this limit no timeout would end a livelock."""


class LivelockError(Exception):
    """The event loop has been busy for MAX_BUSY_ITERATIONS without any time passing."""


class _TimeSkippingSelector(selectors.SelectSelector):
    def __init__(self, clock: ManualClock, idle: Callable[[], bool]) -> None:
        super().__init__()
        self._clock = clock
        self._idle = idle
        self._busy_iterations = 0
        self._busy_since = clock.monotonic()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self._count_iteration()
        if timeout != 0 and self._idle():
            return super().select(0)
        if timeout is None:
            raise DeadlockError
        if timeout > 0:
            self._clock.advance(timeout)
        return super().select(0)

    def _count_iteration(self) -> None:
        now = self._clock.monotonic()
        self._busy_iterations = self._busy_iterations + 1 if now == self._busy_since else 0
        self._busy_since = now
        if self._busy_iterations == MAX_BUSY_ITERATIONS:
            self._busy_iterations = 0
            raise LivelockError


class VirtualLoop(asyncio.SelectorEventLoop):
    """The event loop. It calls `idle` before advancing the clock; `idle` returns whether it created new work."""

    def __init__(self, clock: ManualClock, idle: Callable[[], bool] = lambda: False) -> None:
        super().__init__(_TimeSkippingSelector(clock, idle))
        self._manual_clock = clock

    def time(self) -> float:
        return self._manual_clock.monotonic()

    def run_in_executor(self, executor: Any, function: Callable[..., T], *args: Any) -> "asyncio.Future[T]":
        """Run the function synchronously, because virtual time cannot wait for threads."""
        future = self.create_future()
        try:
            future.set_result(function(*args))
        except Exception as error:  # noqa: BLE001 - for whoever waits
            future.set_exception(error)
        return future


def run(clock: ManualClock, scenario: Coroutine[Any, Any, T], idle: Callable[[], bool] = lambda: False) -> T:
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
