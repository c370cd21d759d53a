"""The time of the running event loop, under the control of a test: it stands still until the test advances it.

Everything in the mesh waits by the loop (`call_later`, `asyncio.sleep`, `asyncio.timeout`) and reads a Clock. One
ManualClock serves as both, so everything happens when the test says so. These parts of the loop are replaced until
`restore`:

- `time`, and the selector's `select`. asyncio calls `select` with a timeout when nothing is left to do; at that moment
  the clock may move on. While the clock stands still, `select` waits for as long as it takes, so that the test's own
  threads and sockets work.
- `run_in_executor`: while a thread works the clock stands still, because the thread needs real time; unless it waits
  for the mesh itself. The threads are our own, so that they end with the test. FastAPI's threads are counted too, by
  replacing `anyio.to_thread.run_sync`.
- `create_connection`, for connections to sidecars of the test.
- `call_at`, to recognise the sidecars' own upkeep: a renewal every 5 s, a probe, a look at the backlog. These timers
  fire once when something else happens, however much time has passed. Otherwise ten days would be half a million
  renewals.

This uses `_scheduled` and `_selector`, which asyncio's own loops have had in every version. Other loops are refused.
"""

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from functools import wraps
from typing import Any, ParamSpec, TypeVar
from weakref import WeakSet

import anyio.to_thread

from meshq.adapters.clock import ManualClock, SystemClock
from meshq.sdk.transport.loop_thread import THREAD_TASK_PREFIX, get_running_loop_or_none

P = ParamSpec("P")
T = TypeVar("T")
ConnectFunction = Callable[[str, Any], Coroutine[Any, Any, Any]]
"""Makes the transport of a new connection from a host and a protocol. Raises OSError."""

PERIODIC_TASK_NAMES = frozenset(
    {
        "keep the registration",
        "follow the registry",
        "look at what waits",
        "look for subscriptions that nobody has",
        "move what ended majors left behind",
        "serve the app's links",
    }
)
"""Names of a sidecar's periodic tasks. Tasks whose names begin with COPYING count too."""
REPLAY_TASK_PREFIX = "copy the log for "
TIMER_MARGIN_SECONDS = 0.002
"""Seconds. Timers that are due within this margin count as due: the broker's own timers are rounded to 1 ms."""
CLOCK_RESOLUTION_SECONDS = 1e-9
"""Seconds. The loop itself runs timers that are due within this time."""
MAX_AUTO_ADVANCE_SECONDS = 600.0
"""The most seconds of the mesh's clock that one `run_with_auto_advance` may take."""


class MeshStalledError(Exception):
    """The test waits for something that will not happen without more time."""


class VirtualTime:
    """The time of the running loop. `stall_timeout`: real seconds without any event after which a waiting test fails."""

    def __init__(self, stall_timeout: float, domain: str, connect: ConnectFunction) -> None:
        """`connect` makes the connections to hosts whose names end with `domain`. Raises RuntimeError."""
        loop: Any = asyncio.get_running_loop()
        if not isinstance(asyncio.get_running_loop(), asyncio.SelectorEventLoop):
            raise RuntimeError(f"TestMesh needs the event loop of asyncio, not {loop!r}")  # noqa: TRY004
        if "time" in vars(loop):
            raise RuntimeError("there is a TestMesh on this event loop already; one mesh can have many services")
        self.clock = ManualClock(loop.time(), SystemClock().mesh_ms())
        self.stall_error: MeshStalledError | None = None
        self._loop = loop
        self._stall_timeout = stall_timeout
        self._owner_task = asyncio.current_task()
        self._started_at = self.clock.monotonic()
        self._original_select: Callable[[float], list[Any]] = loop._selector.select
        self._original_call_at = loop.call_at
        self.periodic_task_names = set(PERIODIC_TASK_NAMES)
        self._periodic_timers: WeakSet[asyncio.TimerHandle] = WeakSet()
        self._mesh_timers: WeakSet[asyncio.TimerHandle] = WeakSet()
        """Timers of the mesh, not of the test."""
        self._executor = ThreadPoolExecutor(thread_name_prefix="TestMesh")
        self._active_threads = 0
        self._idle_waiters: list[asyncio.Future[None]] = []
        """Resolved when nothing is left to do now."""
        self._pending_advance: tuple[float, asyncio.Future[None]] | None = None
        """The time to which the clock goes next, and the future to resolve when nothing is left to do there."""
        self._auto_advance_deadlines: list[float] = []
        self._advance_lock = asyncio.Lock()
        self._domain = domain
        self._connect = connect
        self._original_create_connection = loop.create_connection
        loop.create_connection = self._patched_create_connection
        loop.time = self.clock.monotonic
        loop.call_at = self._patched_call_at
        loop.run_in_executor = self._run_in_thread
        loop._selector.select = self._patched_select
        self._original_run_sync = anyio.to_thread.run_sync
        vars(anyio.to_thread)["run_sync"] = self._run_in_anyio_thread

    def restore(self) -> None:
        """Give the loop its own time back. A stopped sidecar's last timers must not fire afterwards, so the mesh's
        timers are cancelled. Idempotent."""
        for timer in self._mesh_timers:
            timer.cancel()
        for name in ("time", "call_at", "run_in_executor", "create_connection"):
            vars(self._loop).pop(name, None)
        vars(self._loop._selector).pop("select", None)
        vars(anyio.to_thread)["run_sync"] = self._original_run_sync
        self._executor.shutdown()

    def absorb_cancellation(self, exc_type: type[BaseException] | None) -> bool:
        """Returns whether to raise the fault: its cancellation came through, or was swallowed on the way."""
        if self._owner_task is not None and self._owner_task is asyncio.current_task():
            self._owner_task.uncancel()
        return exc_type is None or issubclass(exc_type, asyncio.CancelledError)

    async def run_with_stall_detection(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run `coroutine` in a task that did not open the mesh. Raises MeshStalledError there too."""
        self._owner_task = asyncio.current_task()
        try:
            return await coroutine
        except asyncio.CancelledError as cancelled:
            error, self.stall_error = self.stall_error, None
            if error is not None and self.absorb_cancellation(type(cancelled)):
                raise error from None
            raise
        finally:
            self._owner_task = None

    @property
    def elapsed(self) -> float:
        """Seconds by which the clock has advanced."""
        return self.clock.monotonic() - self._started_at

    async def settle(self) -> None:
        """Return when nothing is left to do now."""
        waiter = self._loop.create_future()
        self._idle_waiters.append(waiter)
        await waiter

    async def advance(self, seconds: float) -> None:
        """Let `seconds` pass; everything happens when it is due."""
        async with self._advance_lock:
            until = self.clock.monotonic() + seconds
            await self.settle()
            while (due := self._get_next_due_time()) is not None and due <= until + TIMER_MARGIN_SECONDS:
                await self._advance_to(due)
            await self._advance_to(until)

    async def run_with_auto_advance(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run `coroutine`. Whenever nothing is left to do, the clock goes on to the next timer."""
        until = self.clock.monotonic() + MAX_AUTO_ADVANCE_SECONDS
        self._auto_advance_deadlines.append(until)
        try:
            return await coroutine
        finally:
            self._auto_advance_deadlines.remove(until)

    async def _advance_to(self, when: float) -> None:
        """The clock is turned in the selector, not here: asyncio's debug mode would report a slow callback."""
        reached = self._loop.create_future()
        self._pending_advance = pending = when, reached
        try:
            await reached
        finally:
            if self._pending_advance is pending:  # cancelled before the clock was turned
                self._pending_advance = None

    def _get_next_due_time(self) -> float | None:
        """When the next timer is due that is not upkeep."""
        timers = (
            timer for timer in self._loop._scheduled if not timer.cancelled() and timer not in self._periodic_timers
        )
        return min((timer.when() for timer in timers), default=None)

    def _patched_select(self, timeout: float | None = None) -> list[Any]:
        timers = self._loop._scheduled
        if timers and 0 < (remaining := timers[0].when() - self.clock.monotonic()) <= CLOCK_RESOLUTION_SECONDS:
            # The loop runs this timer now. A task that waits until the clock has reached it would wait again and again.
            self.clock.advance(remaining)
        if timeout is not None and timeout <= CLOCK_RESOLUTION_SECONDS:
            return self._original_select(0)
        if (events := self._original_select(0)) or self._active_threads > self._count_waiting_threads():
            return events or self._original_select(self._stall_timeout)
        if self._idle_waiters or self._pending_advance is not None or self._auto_advance_deadlines:
            self._on_idle(timeout)
            return []
        events = self._original_select(self._stall_timeout)
        if not events:
            self._fail_stalled(
                f"the test waits, and nothing has happened for {self._stall_timeout:g} s. Time passes only in "
                "`await mesh.advance(seconds)`: start a task for what has to happen meanwhile"
            )
        return events

    def _count_waiting_threads(self) -> int:
        """Threads that wait for the mesh."""
        if not self._active_threads:
            return 0
        names = {task.get_name() for task in asyncio.all_tasks(self._loop)}
        return sum(name.startswith(THREAD_TASK_PREFIX) for name in names)

    def _on_idle(self, timeout: float | None) -> None:
        if self._idle_waiters:
            waiters, self._idle_waiters = self._idle_waiters, []
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(None)
        elif self._pending_advance is not None:
            (when, reached), self._pending_advance = self._pending_advance, None
            self.clock.advance(max(0.0, when - self.clock.monotonic()))
            self._idle_waiters.append(reached)
        else:
            now = self.clock.monotonic()
            if timeout is None or now + timeout > max(self._auto_advance_deadlines):
                self._fail_stalled(f"a change of the mesh was not done in {MAX_AUTO_ADVANCE_SECONDS:g} s of its clock")
            else:
                self.clock.advance(timeout)

    def _fail_stalled(self, reason: str) -> None:
        """Cancel the task that opened the mesh; it raises the fault when it leaves the mesh. Raises MeshStalledError if that
        task has ended (as in fixtures of some plugins), or does not end."""
        due = self._get_next_due_time()
        next_timer_note = (
            "nothing is due later" if due is None else f"the next is due in {due - self.clock.monotonic():.3f} s"
        )
        error = MeshStalledError(f"{reason}. The clock stands at +{self.elapsed:.3f} s, and {next_timer_note}")
        if self._owner_task is None or self._owner_task.done() or self.stall_error is not None:
            raise error
        self.stall_error = error
        self._owner_task.cancel()

    def _patched_call_at(
        self, when: float, callback: Callable[..., object], *args: Any, **kwargs: Any
    ) -> asyncio.TimerHandle:
        timer: asyncio.TimerHandle = self._original_call_at(when, callback, *args, **kwargs)
        module = getattr(callback, "__module__", None) or ""
        if module.partition(".")[0] in ("meshq", "meshq_sidecar"):
            self._mesh_timers.add(timer)
        # Timers of asyncio's `sleep`, `timeout` and `wait_for` only wake the task that set them.
        if module.startswith("asyncio.") and self._is_periodic(asyncio.current_task()):
            self._periodic_timers.add(timer)
        return timer

    def _is_periodic(self, task: "asyncio.Task[Any] | None") -> bool:
        name = "" if task is None else task.get_name()
        return name in self.periodic_task_names or name.startswith(REPLAY_TASK_PREFIX)

    async def _patched_create_connection(
        self, factory: Callable[[], Any], host: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        if not str(host).endswith(self._domain):
            return await self._original_create_connection(factory, host, *args, **kwargs)
        protocol = factory()
        return await self._connect(host, protocol), protocol

    def _run_in_thread(self, executor: Any, function: Callable[..., T], *args: Any) -> "asyncio.Future[T]":
        run = asyncio.SelectorEventLoop.run_in_executor
        self._active_threads += 1
        future: asyncio.Future[T] = run(self._loop, executor or self._executor, function, *args)
        future.add_done_callback(self._on_thread_done)
        return future

    async def _run_in_anyio_thread(self, *args: Any, **options: Any) -> Any:
        if get_running_loop_or_none() is not self._loop:
            return await self._original_run_sync(*args, **options)
        self._active_threads += 1
        try:
            return await self._original_run_sync(*args, **options)
        finally:
            self._active_threads -= 1

    def _on_thread_done(self, _: object) -> None:
        self._active_threads -= 1


def run(test: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, T]:
    """Decorates an async test function, which then runs on its own event loop.

    Example:
        >>> @run
        ... async def test_that_one_and_one_make_two() -> int:
        ...     return 1 + 1
        >>> test_that_one_and_one_make_two()
        2
    """

    @wraps(test)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
            return runner.run(test(*args, **kwargs))

    return wrapper
