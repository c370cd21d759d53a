"""Ends a virtual-time test that cannot finish, and reports where it is stuck.

Virtual time passes only while the event loop is idle, so no timeout ends a livelock. And heartbeats keep the clock
moving, so a test that waits for something that never happens would run for days of virtual time.
"""

import asyncio
import signal
import threading
import traceback
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from types import FrameType
from typing import Any, NoReturn

from meshq.testing import mesh
from meshq.testing.virtual_time import VirtualTime

MAX_BUSY_ITERATIONS = 50_000
"""The event loop iterations within `MIN_PROGRESS_SECONDS` that count as a livelock."""
MIN_PROGRESS_SECONDS = 0.1
SAMPLED_ITERATIONS = 100
"""How many of those iterations the report describes."""
MAX_WAIT_SECONDS = 7200.0
"""The virtual time for which a test may wait for one event. `asyncio.sleep` has no limit."""
MAX_BUSY_CPU_SECONDS = 60.0
"""The CPU time that counts as a livelock, however few iterations it takes. Other load does not affect it."""
CPU_TICK_SECONDS = 0.5


class StuckError(BaseException):
    """The test cannot finish. Code that logs and ignores every `Exception` must not hide that."""


class Watchdog:
    """Watches one event loop, which must call `check` in each iteration."""

    def __init__(self) -> None:
        self.test: asyncio.Task[Any] | None = None
        self._awaited: object = None
        self._awaited_since = 0.0
        self._busy_since = 0.0
        self._busy_iterations = 0
        self._busy_code = Counter[str]()
        self._busy_cpu_seconds = 0.0
        self._endless_loop: StuckError | None = None

    def check(self, loop: Any) -> None:
        """Raise `StuckError` for a livelock or an endless wait."""
        if error := self._endless_loop:  # asyncio only logs the exception of a callback
            self._endless_loop = None
            raise error
        now = loop.time()
        if now < self._busy_since + MIN_PROGRESS_SECONDS:
            self._count_busy_iteration(loop)
            return
        self._busy_since = now
        self.record_progress()
        awaited = getattr(self.test, "_fut_waiter", None)
        if awaited is None or awaited is not self._awaited:
            self._awaited = awaited
            self._awaited_since = now
        elif now > self._awaited_since + MAX_WAIT_SECONDS:
            self._awaited_since = now
            if not any(frame.f_code is asyncio.sleep.__code__ for frame in _list_frames(self.test)):
                self.report_endless_wait(f"the test has waited for {MAX_WAIT_SECONDS:g} s of virtual time")

    def record_progress(self) -> None:
        self._busy_iterations = 0
        self._busy_cpu_seconds = 0.0

    def report_endless_wait(self, cause: str) -> NoReturn:
        stack = traceback.StackSummary.extract((frame, frame.f_lineno) for frame in _list_frames(self.test))
        raise StuckError(f"endless wait: {cause}. It waits at:\n{''.join(stack.format())}")

    @contextmanager
    def watch_cpu_time(self) -> Iterator[None]:
        """Interrupt code that rarely or never returns to the event loop. Only the main thread can receive the signal."""
        if threading.current_thread() is not threading.main_thread():
            yield
            return
        previous_handler = signal.signal(signal.SIGVTALRM, self._on_cpu_timer)
        previous_timer = signal.setitimer(signal.ITIMER_VIRTUAL, CPU_TICK_SECONDS, CPU_TICK_SECONDS)
        try:
            yield
        finally:
            signal.setitimer(signal.ITIMER_VIRTUAL, *previous_timer)
            signal.signal(signal.SIGVTALRM, previous_handler)

    def _on_cpu_timer(self, _: int, frame: FrameType | None) -> None:
        self._busy_cpu_seconds += CPU_TICK_SECONDS
        if self._busy_cpu_seconds < MAX_BUSY_CPU_SECONDS:
            return
        stack = "".join(traceback.format_stack(frame, limit=15))
        self._busy_cpu_seconds = 0.0  # the clean-up needs time too
        self._endless_loop = StuckError(f"livelock: time stands still while this code runs:\n{stack}")
        raise self._endless_loop

    def _count_busy_iteration(self, loop: Any) -> None:
        self._busy_iterations += 1
        if self._busy_iterations > MAX_BUSY_ITERATIONS - SAMPLED_ITERATIONS:
            self._busy_code.update(_describe_callback(handle._callback) for handle in loop._ready)
        if self._busy_iterations == MAX_BUSY_ITERATIONS:
            self._busy_iterations = 0
            code = "".join(f"\n  {name}" for name, _ in self._busy_code.most_common(5))
            raise StuckError(f"livelock: time has stood still for {MAX_BUSY_ITERATIONS} iterations, which ran:{code}")


class _WatchedTime(VirtualTime):
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._watchdog = Watchdog()
        self._cpu_timer = ExitStack()
        self._cpu_timer.enter_context(self._watchdog.watch_cpu_time())

    def restore(self) -> None:
        self._cpu_timer.close()
        super().restore()

    def _patched_select(self, timeout: float | None = None) -> list[Any]:
        if timeout != 0:  # this clock stands still even while the loop is idle
            self._watchdog.record_progress()
        self._watchdog.check(self._loop)
        return super()._patched_select(timeout)


def watch_test_meshes() -> None:
    """Detect livelocks in every `TestMesh` too. It has a virtual clock of its own, and reports endless waits itself."""
    mesh.VirtualTime = _WatchedTime


def _list_frames(task: asyncio.Task[Any] | None) -> list[FrameType]:
    """Return the frames of a suspended task, outermost first. `Task.get_stack` returns only that one."""
    frames = []
    coroutine: Any = task and task.get_coro()
    while frame := getattr(coroutine, "cr_frame", None):
        frames.append(frame)
        coroutine = coroutine.cr_await
    return frames


def _describe_callback(callback: Any) -> str:
    if isinstance(task := getattr(callback, "__self__", None), asyncio.Task):
        return " > ".join(f"{frame.f_code.co_qualname}:{frame.f_lineno}" for frame in _list_frames(task))
    return getattr(callback, "__qualname__", repr(callback))
