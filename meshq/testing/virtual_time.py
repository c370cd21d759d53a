"""The time of the running event loop, under the control of a test: it stands still until the test advances it.

Everything in the mesh waits by the loop (`call_later`, `asyncio.sleep`, `asyncio.timeout`) and reads a Clock. One
ManualClock serves as both, so everything happens when the test says so. These parts of the loop are replaced until
`give_back`:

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
from meshq.sdk.transport.loop_thread import FOR_THREAD, running_loop

P = ParamSpec("P")
T = TypeVar("T")
Connect = Callable[[str, Any], Coroutine[Any, Any, Any]]
"""Makes the transport of a new connection from a host and a protocol. Raises OSError."""

UPKEEP = frozenset(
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
COPYING = "copy the log for "
TICK = 0.002
"""Seconds. Timers that are due within this margin count as due: the broker's own timers are rounded to 1 ms."""
SMALLEST = 1e-9
"""Seconds. The loop itself runs timers that are due within this time."""
FLOWS_MOST = 600.0
"""The most seconds of the mesh's clock that one `flow` may take."""


class StandsStill(Exception):
    """The test waits for something that will not happen without more time."""


class LoopTime:
    """The time of the running loop. `patience`: real seconds without any event after which a waiting test fails."""

    def __init__(self, patience: float, domain: str, connect: Connect) -> None:
        """`connect` makes the connections to hosts whose names end with `domain`. Raises RuntimeError."""
        loop: Any = asyncio.get_running_loop()
        if not isinstance(asyncio.get_running_loop(), asyncio.SelectorEventLoop):
            raise RuntimeError(f"TestMesh needs the event loop of asyncio, not {loop!r}")  # noqa: TRY004
        if "time" in vars(loop):
            raise RuntimeError("there is a TestMesh on this event loop already; one mesh can have many services")
        self.clock = ManualClock(loop.time(), SystemClock().mesh_ms())
        self.fault: StandsStill | None = None
        self._loop = loop
        self._patience = patience
        self._opener = asyncio.current_task()
        self._began = self.clock.monotonic()
        self._select: Callable[[float], list[Any]] = loop._selector.select
        self._call_at = loop.call_at
        self.upkeep = set(UPKEEP)
        self._upkeep_timers: WeakSet[asyncio.TimerHandle] = WeakSet()
        self._ours: WeakSet[asyncio.TimerHandle] = WeakSet()
        """Timers of the mesh, not of the test."""
        self._threads = ThreadPoolExecutor(thread_name_prefix="TestMesh")
        self._in_threads = 0
        self._idle: list[asyncio.Future[None]] = []
        """Resolved when nothing is left to do now."""
        self._turn: tuple[float, asyncio.Future[None]] | None = None
        """The time to which the clock goes next, and the future to resolve when nothing is left to do there."""
        self._flows_until: list[float] = []
        self._turning = asyncio.Lock()
        self._domain = domain
        self._connect = connect
        self._create_connection = loop.create_connection
        loop.create_connection = self._connection
        loop.time = self.clock.monotonic
        loop.call_at = self._called_at
        loop.run_in_executor = self._run_in_thread
        loop._selector.select = self._selected
        self._run_sync = anyio.to_thread.run_sync
        vars(anyio.to_thread)["run_sync"] = self._run_in_anyio_thread

    def give_back(self) -> None:
        """Give the loop its own time back. A stopped sidecar's last timers must not fire afterwards, so the mesh's
        timers are cancelled. Idempotent."""
        for timer in self._ours:
            timer.cancel()
        for name in ("time", "call_at", "run_in_executor", "create_connection"):
            vars(self._loop).pop(name, None)
        vars(self._loop._selector).pop("select", None)
        vars(anyio.to_thread)["run_sync"] = self._run_sync
        self._threads.shutdown()

    def leave(self, kind: type[BaseException] | None) -> bool:
        """Returns whether to raise the fault: its cancellation came through, or was swallowed on the way."""
        if self._opener is not None and self._opener is asyncio.current_task():
            self._opener.uncancel()
        return kind is None or issubclass(kind, asyncio.CancelledError)

    async def watch(self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` in a task that did not open the mesh. Raises StandsStill there too."""
        self._opener = asyncio.current_task()
        try:
            return await work
        except asyncio.CancelledError as cancelled:
            fault, self.fault = self.fault, None
            if fault is not None and self.leave(type(cancelled)):
                raise fault from None
            raise
        finally:
            self._opener = None

    @property
    def passed(self) -> float:
        """Seconds by which the clock has advanced."""
        return self.clock.monotonic() - self._began

    async def settle(self) -> None:
        """Return when nothing is left to do now."""
        idle = self._loop.create_future()
        self._idle.append(idle)
        await idle

    async def advance(self, seconds: float) -> None:
        """Let `seconds` pass; everything happens when it is due."""
        async with self._turning:
            until = self.clock.monotonic() + seconds
            await self.settle()
            while (due := self._next()) is not None and due <= until + TICK:
                await self._turned_to(due)
            await self._turned_to(until)

    async def flow(self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work`. Whenever nothing is left to do, the clock goes on to the next timer."""
        until = self.clock.monotonic() + FLOWS_MOST
        self._flows_until.append(until)
        try:
            return await work
        finally:
            self._flows_until.remove(until)

    async def _turned_to(self, when: float) -> None:
        """The clock is turned in the selector, not here: asyncio's debug mode would report a slow callback."""
        there = self._loop.create_future()
        self._turn = turn = when, there
        try:
            await there
        finally:
            if self._turn is turn:  # cancelled before the clock was turned
                self._turn = None

    def _next(self) -> float | None:
        """When the next timer is due that is not upkeep."""
        timers = (each for each in self._loop._scheduled if not each.cancelled() and each not in self._upkeep_timers)
        return min((each.when() for each in timers), default=None)

    def _selected(self, timeout: float | None = None) -> list[Any]:
        timers = self._loop._scheduled
        if timers and 0 < (early := timers[0].when() - self.clock.monotonic()) <= SMALLEST:
            # The loop runs this timer now. A task that waits until the clock has reached it would wait again and again.
            self.clock.advance(early)
        if timeout is not None and timeout <= SMALLEST:
            return self._select(0)
        if (events := self._select(0)) or self._in_threads > self._waiting_threads():
            return events or self._select(self._patience)
        if self._idle or self._turn is not None or self._flows_until:
            self._go_on(timeout)
            return []
        events = self._select(self._patience)
        if not events:
            self._give_up(
                f"the test waits, and nothing has happened for {self._patience:g} s. Time passes only in "
                "`await mesh.advance(seconds)`: start a task for what has to happen meanwhile"
            )
        return events

    def _waiting_threads(self) -> int:
        """Threads that wait for the mesh."""
        if not self._in_threads:
            return 0
        names = {task.get_name() for task in asyncio.all_tasks(self._loop)}
        return sum(name.startswith(FOR_THREAD) for name in names)

    def _go_on(self, timeout: float | None) -> None:
        if self._idle:
            idle, self._idle = self._idle, []
            for each in idle:
                if not each.done():
                    each.set_result(None)
        elif self._turn is not None:
            (when, there), self._turn = self._turn, None
            self.clock.advance(max(0.0, when - self.clock.monotonic()))
            self._idle.append(there)
        else:
            now = self.clock.monotonic()
            if timeout is None or now + timeout > max(self._flows_until):
                self._give_up(f"a change of the mesh was not done in {FLOWS_MOST:g} s of its clock")
            else:
                self.clock.advance(timeout)

    def _give_up(self, why: str) -> None:
        """Cancel the task that opened the mesh; it raises the fault when it leaves the mesh. Raises StandsStill if that
        task has ended (as in fixtures of some plugins), or does not end."""
        due = self._next()
        ahead = "nothing is due later" if due is None else f"the next is due in {due - self.clock.monotonic():.3f} s"
        fault = StandsStill(f"{why}. The clock stands at +{self.passed:.3f} s, and {ahead}")
        if self._opener is None or self._opener.done() or self.fault is not None:
            raise fault
        self.fault = fault
        self._opener.cancel()

    def _called_at(self, when: float, callback: Callable[..., object], *args: Any, **more: Any) -> asyncio.TimerHandle:
        timer: asyncio.TimerHandle = self._call_at(when, callback, *args, **more)
        module = getattr(callback, "__module__", None) or ""
        if module.partition(".")[0] in ("meshq", "meshq_sidecar"):
            self._ours.add(timer)
        # Timers of asyncio's `sleep`, `timeout` and `wait_for` only wake the task that set them.
        if module.startswith("asyncio.") and self._is_upkeep(asyncio.current_task()):
            self._upkeep_timers.add(timer)
        return timer

    def _is_upkeep(self, task: "asyncio.Task[Any] | None") -> bool:
        name = "" if task is None else task.get_name()
        return name in self.upkeep or name.startswith(COPYING)

    async def _connection(self, factory: Callable[[], Any], host: Any = None, *args: Any, **more: Any) -> Any:
        if not str(host).endswith(self._domain):
            return await self._create_connection(factory, host, *args, **more)
        protocol = factory()
        return await self._connect(host, protocol), protocol

    def _run_in_thread(self, executor: Any, function: Callable[..., T], *args: Any) -> "asyncio.Future[T]":
        run = asyncio.SelectorEventLoop.run_in_executor
        self._in_threads += 1
        future: asyncio.Future[T] = run(self._loop, executor or self._threads, function, *args)
        future.add_done_callback(self._thread_is_done)
        return future

    async def _run_in_anyio_thread(self, *args: Any, **options: Any) -> Any:
        if running_loop() is not self._loop:
            return await self._run_sync(*args, **options)
        self._in_threads += 1
        try:
            return await self._run_sync(*args, **options)
        finally:
            self._in_threads -= 1

    def _thread_is_done(self, _: object) -> None:
        self._in_threads -= 1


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
    def on_a_loop(*args: P.args, **kwargs: P.kwargs) -> T:
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
            return runner.run(test(*args, **kwargs))

    return on_a_loop
