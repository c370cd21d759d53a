"""`TestMesh`: a whole mesh in memory inside one test. It is made of the parts that run in production: the sidecar, the
broker, registry and store of `meshq dev`, and the SDK over its link. Only the sockets are missing, and the test
controls the time."""

import asyncio
import threading
import types
from collections.abc import Callable, Coroutine, Mapping, Sequence
from concurrent.futures import Future
from contextlib import AsyncExitStack
from typing import Any, Self, TypeVar, overload
from unittest.mock import ANY

from meshq.control.dead_letters.views import read_delivery
from meshq.core.names import check_service, topic
from meshq.core.protocol.topology import dead_queue
from meshq.sdk import context as sdk_context
from meshq.sdk.bodies import decode, encode
from meshq.sdk.errors import Problem
from meshq.sdk.mesh import Mesh
from meshq.sdk.server import served_by_test
from meshq.sdk.service import Service
from meshq.sdk.sync import SyncMesh
from meshq.sdk.times import Seconds
from meshq.sdk.times import seconds as number_of
from meshq.sdk.transport.loop_thread import LoopThread
from meshq.testing.instance import DOMAIN, AppFault, RunningInstance, SharedParts
from meshq.testing.messages import Dead, Message, dead
from meshq.testing.virtual_time import LoopTime, StandsStill

T = TypeVar("T")

LOOK_AGAIN = 0.01
"""Seconds of the mesh's clock between checks that every sidecar has seen a change."""
NOT_OPEN = (
    "this TestMesh is not open: use it inside `async with TestMesh() as mesh:`. The fixture `mesh` is open only during the test, so "
    "a fixture that serves something needs a TestMesh of its own"
)
MOST_DEAD = 10_000


class TestMesh:
    """A mesh in memory, for the tests of its services.

    Time passes only in `advance`. Delays, retries, timeouts and deadlines of the mesh, and everything else on this
    event loop (also `asyncio.sleep`), happen when the clock reaches them, in order. Opening, closing, `serve`, `away`
    and `back` let a few seconds pass if they need them. The mesh takes over the clock of asyncio's own event loop while
    it is open; it does not work on uvloop. Handlers that are not async run in threads, and the clock waits for them.

    Args:
        patience: real seconds without any activity after which a waiting test fails with StandsStill.

    Example:
        async with TestMesh() as mesh:
            await mesh.serve(orders)
            shop = mesh.client("shop")
            await shop.send("orders", "POST /create", Order(item="tea"), delay=3600)
            await mesh.advance(3600)
            mesh.assert_sent("orders", "POST /create", Order(item="tea"), times=1)
    """

    __test__ = False
    """Otherwise pytest would take it for a class of tests."""

    def __init__(self, *, patience: float = 10.0) -> None:
        self._patience = patience
        self._loop_time: LoopTime | None = None
        self._shared: SharedParts | None = None
        """None until the mesh was opened, which happens once."""
        self._units: list[RunningInstance] = []
        self._apps = AsyncExitStack()
        self._sidecars = AsyncExitStack()

    def __repr__(self) -> str:
        there = ", ".join(each.instance for each in self._units)
        return f"<TestMesh +{self._time.passed:.3f} s: {there}>" if self._loop_time else "<TestMesh, not open>"

    async def __aenter__(self) -> Self:
        """Raises RuntimeError if it was opened before, or if the event loop is not asyncio's own or has a TestMesh
        already."""
        if self._shared is not None:
            raise RuntimeError("a TestMesh can be opened only once: make a new one for the next test")
        time = self._loop_time = LoopTime(self._patience, DOMAIN, self._connect)
        self._shared = SharedParts(time, self.keep_running)
        self._sidecars.push_async_callback(self._shared.hub.close)
        self._turn_clock_of_handlers()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        """Running handlers finish, as when a pod stops. Raises StandsStill."""
        time = self._time
        try:
            await time.flow(self._close())
        finally:
            time.give_back()
            self._loop_time = None
        if time.fault is not None and time.leave(kind):
            raise time.fault from None

    async def _close(self) -> None:
        async with self._sidecars, self._apps:
            """The apps close before the sidecars, each in reverse order."""

    def _turn_clock_of_handlers(self) -> None:
        """Make `Context.time_left` read the mesh's clock instead of the real one."""
        own: Any = sdk_context
        self._sidecars.callback(setattr, own, "time", own.time)
        own.time = types.SimpleNamespace(time=lambda: self.now)

    async def watch(self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` in a task that did not open this mesh. Raises StandsStill there too."""
        return await self._time.watch(work)

    def keep_running(self, future: Future[Any]) -> None:
        """Called by another thread that waits for `future`. Raises StandsStill if the mesh's event loop is blocked."""
        running = threading.Event()
        self._parts.loop.call_soon_threadsafe(running.set)
        if not running.wait(self._patience):
            raise StandsStill(
                f"the test has blocked the mesh's event loop for {self._patience:g} s. Use blocking code such as "
                "TestClient with the fixture `sync_mesh`, or run it with `await asyncio.to_thread(...)`"
            )

    @property
    def _time(self) -> LoopTime:
        if self._loop_time is None:
            raise RuntimeError(NOT_OPEN)
        return self._loop_time

    @property
    def _parts(self) -> SharedParts:
        if self._loop_time is None or self._shared is None:
            raise RuntimeError(NOT_OPEN)
        return self._shared

    async def serve(
        self,
        app: Callable[..., Any],
        *,
        name: str | None = None,
        version: str | None = None,
        settings: Mapping[str, str] | None = None,
    ) -> None:
        """Start a sidecar for an application, and serve the application until this mesh is closed.

        Returns when every sidecar knows that it is ready. Another application of the same name is one more instance.

        Args:
            app: A `Service`, or any ASGI or WSGI application. To connect the `Mesh` or `SyncMesh` with which a plain
                application makes its own calls, pass it to `client`.
            name: The service name. Required unless `app` is a `Service`.
            version: The service version. Default: that of the `Service`, otherwise 1.0.0.
            settings: The sidecar's settings: `{"MESHQ_ORDERED": "1", "MESHQ_RETRY": "3:1s,5s"}`.

        Raises:
            BadSettings: A setting is malformed, unknown, or has no effect in a TestMesh.
            Problem: A subscription is rejected.
            ValueError: The name is missing, or this `Service` object is already served.
        """
        if isinstance(app, Service):
            if app in served_by_test:
                raise ValueError(f"{app!r} is served already: for another instance make another Service of that name")
            unit, mesh = self._add(name or app.name, version or app.version, settings), app.mesh
            served_by_test.add(app)
            self._apps.callback(served_by_test.discard, app)
        elif name is None:
            raise ValueError(f"{app!r} is not a Service, so it needs a service name: serve(app, name=...)")
        else:
            unit, mesh = self._add(name, version or "1.0.0", settings), Mesh(token="")
        await self._time.flow(self._serve(unit, app, mesh))

    async def _serve(self, unit: RunningInstance, app: Callable[..., Any], mesh: Mesh) -> None:
        await unit.start()
        self._apps.callback(unit.lead_here(mesh))
        await self._apps.enter_async_context(unit.serving(app, mesh))
        unit.serves = True
        await self._known()

    @overload
    def client(self, name: str, *, mesh: SyncMesh, settings: Mapping[str, str] | None = None) -> SyncMesh: ...
    @overload
    def client(self, name: str, *, mesh: Mesh | None = None, settings: Mapping[str, str] | None = None) -> Mesh: ...
    def client(
        self, name: str, *, mesh: Mesh | SyncMesh | None = None, settings: Mapping[str, str] | None = None
    ) -> Mesh | SyncMesh:
        """A Mesh that calls as the service `name`, whether or not that service is served. It is closed with this mesh.

        Args:
            mesh: an existing Mesh of the code under test, which calls as that service while this mesh is open. Code
                with a SyncMesh blocks, so run it with `await asyncio.to_thread(code)`.
            settings: as for `serve`, if the service has no sidecar yet.

        Raises:
            ValueError: the name is malformed, or the service already has a sidecar with other settings.
            BadSettings: as `serve`.
        """
        check_service(name)
        unit = next((each for each in self._units if each.name == name), None)
        if unit is not None and settings and settings != unit.given_settings:
            raise ValueError(f"{name} already has a sidecar: pass the settings to the first `serve` or `client`")
        unit = unit or self._add(name, "1.0.0", settings)
        if isinstance(mesh, SyncMesh):
            self._apps.callback(mesh.borrow(LoopThread(asyncio.get_running_loop())))
            own = mesh.mesh
        else:
            own = mesh or Mesh(f"http://{unit.host}:80", token="")
        self._apps.callback(unit.lead_here(own))
        self._apps.push_async_callback(own.close)
        return own if mesh is None else mesh

    def _add(self, name: str, version: str, settings: Mapping[str, str] | None) -> RunningInstance:
        number = 1 + sum(each.name == name for each in self._units)
        unit = RunningInstance(self._parts, name, version, f"{name}-{number}", settings or {})
        self._units.append(unit)
        self._sidecars.push_async_callback(unit.stop)
        return unit

    async def _connect(self, host: str, protocol: Any) -> Any:
        for each in self._units:
            if each.host == host:
                return await each.connect(protocol)
        raise ConnectionRefusedError(f"there is no {host} in this mesh")

    async def _known(self) -> None:
        """Return when every sidecar is up to date."""
        while not all([await each.up_to_date() for each in self._units]):  # noqa: ASYNC110 - by a clock that goes on by itself meanwhile
            await asyncio.sleep(LOOK_AGAIN)

    def _of(self, service: str) -> list[RunningInstance]:
        found = [each for each in self._units if each.name == service]
        if not found:
            there = ", ".join(sorted({each.name for each in self._units})) or "nobody"
            raise ValueError(f"there is no {service!r} in this mesh; there is {there}")
        return found

    @property
    def now(self) -> float:
        """Unix seconds by the mesh's clock, which began with the real time."""
        return self._time.clock.mesh_ms() / 1000

    async def settle(self) -> None:
        """Return when nothing is in flight or due now: every message was handled, or waits for the clock or for an
        absent app. Handlers that wait for their own sockets are not waited for."""
        await self._time.settle()

    async def advance(self, seconds: Seconds) -> None:
        """Advance the clock by a number of seconds or a timedelta; everything happens when it is due, in order. Raises
        ValueError for a negative duration."""
        await self._time.advance(number_of(seconds))

    def fail(
        self,
        service: str,
        operation: str | None = None,
        *,
        times: int | None = 1,
        status: int = 503,
        retry_after: Seconds | None = None,
    ) -> None:
        """Make the service answer its next requests with an error, without running its handlers.

        Args:
            operation: only `POST /create`, `GET /orders/{id}`, or the event `payments.settled`; None: any.
            times: how many requests; None: until `heal`.
            status: 400 to 999.
            retry_after: the answer's Retry-After.

        Raises:
            ValueError: there is no such service in this mesh, or the status or `retry_after` is invalid.
        """
        problem = Problem("test-fault", "the test makes this request fail", status=status, retry_after=retry_after)
        self._faults(service).append(AppFault(operation, times, problem))

    def break_off(self, service: str, operation: str | None = None, *, times: int | None = 1) -> None:
        """Drop the app's connections at its next requests, as if its process were killed; the app is back at once.
        Args, Raises: as `fail`."""
        self._faults(service).append(AppFault(operation, times, breaks=True))

    def slow(self, service: str, operation: str | None = None, *, seconds: Seconds, times: int | None = 1) -> None:
        """Delay the next handlers by `seconds` of the mesh's clock. Args, Raises: as `fail`."""
        self._faults(service).append(AppFault(operation, times, seconds=number_of(seconds)))

    def heal(self, service: str) -> None:
        """End `fail`, `break_off` and `slow`."""
        self._faults(service).clear()

    def _faults(self, service: str) -> list[AppFault]:
        self._of(service)
        return self._parts.faults[service]

    async def away(self, service: str) -> None:
        """Take all instances of the app away: running handlers break off, and new messages wait in the queues. Returns
        when every sidecar knows. Raises ValueError: as `fail`."""
        for each in self._of(service):
            each.here = False
            each.break_off()
        await self._time.flow(self._known())

    async def back(self, service: str) -> None:
        """Bring the app back after `away`. Returns when every sidecar knows. Raises ValueError: as `fail`."""
        for each in self._of(service):
            each.here = True
        await self._time.flow(self._known())

    async def broker_away(self) -> None:
        """Cut every sidecar off from the broker, until `broker_back`."""
        for each in self._units:
            each.broker.drop("the test took the broker away")
        await self.settle()

    async def broker_back(self) -> None:
        for each in self._units:
            await each.reconnect()
        await self.settle()

    def sent(self, service: str, operation: str | None = None) -> list[Message]:
        """The waited and durable calls to the service that the broker accepted, in order. A retried call counts once.

        Args:
            operation: `POST /create`; `GET /orders/{id}` matches any id; None: any.

        Raises:
            ValueError: the operation is malformed.
        """
        return self._parts.recorder.calls(service, operation)

    def published(self, event: str) -> list[Message]:
        """Events of this name, `payments.settled`, or of one major version, `payments.settled@2`, in their order."""
        return self._parts.recorder.events(event)

    def dead(self, service: str) -> list[Dead]:
        """The dead letters of the service, the oldest first. Raises ValueError: as `fail`."""
        majors = sorted({major for each in self._of(service) for major in each.majors})
        return [each for major in majors for each in self._dead(dead_queue(topic(service, major)))]

    def _dead(self, queue: str) -> list[Dead]:
        holder, _ = self._parts.hub.peek(queue, MOST_DEAD, None)
        letters = [dead(read_delivery(each)) for each in holder.unsettled.values()]
        holder.lose()
        return letters

    def assert_sent(
        self,
        service: str,
        operation: str | None = None,
        body: Any = ANY,
        *,
        key: str | None = None,
        times: int | None = None,
    ) -> None:
        """Assert that a call with this operation (None: any) and body was sent to the service.

        Args:
            operation: as for `sent`.
            body: a model, a dataclass or the plain value; default: any.
            key: the ordering key; None: any.
            times: the exact number of such calls; None: at least one.

        Raises:
            AssertionError: no call matches, or not `times` calls; the message lists the calls to that service.
        """
        what = f"{operation or 'anything'} to {service}"
        good = [each for each in self.sent(service, operation) if _is(each, body, key)]
        _check(len(good), times, _said(what, body, key), f"sent to {service}", self.sent(service))

    def assert_published(
        self, event: str, body: Any = ANY, *, key: str | None = None, times: int | None = None
    ) -> None:
        """Like `assert_sent`, for an event."""
        good = [each for each in self.published(event) if _is(each, body, key)]
        _check(len(good), times, _said(event, body, key), f"published as {event}", self.published(event))

    def assert_dead(
        self,
        service: str,
        what: str | None = None,
        body: Any = ANY,
        *,
        reason: str | None = None,
        times: int | None = None,
    ) -> None:
        """Assert that the service has such a dead letter.

        Args:
            what: the operation (`POST /create`) or the event's name; None: any.
            reason: `attempts`, `rejected`, `deadline`, ...; None: any.

        Raises:
            AssertionError: as `assert_sent`.
        """
        letters = self.dead(service)
        good = [
            each
            for each in letters
            if what in (None, each.operation, each.event.rpartition(".v")[0])
            and reason in (None, each.reason)
            and (body is ANY or each.body == _plain(body))
        ]
        wanted = f"dead letter of {service}" + (f" for {what}" if what else "") + (f" by {reason}" if reason else "")
        _check(len(good), times, _said(wanted, body, None), f"dead at {service}", letters)


def _is(sent: Message, body: Any, key: str | None) -> bool:
    return (body is ANY or sent.body == _plain(body)) and key in (None, sent.key)


def _plain(body: Any) -> Any:
    encoded = encode(body)
    return decode(encoded.body, encoded.content_type, Any)


def _said(what: str, body: Any, key: str | None) -> str:
    with_body = "" if body is ANY else f" with {_plain(body)!r}"
    return what + with_body + ("" if key is None else f" and key {key!r}")


def _check(found: int, times: int | None, what: str, heading: str, there: Sequence[Message] | Sequence[Dead]) -> None:
    if found != times and not (times is None and found):
        wanted = "at least one" if times is None else str(times)
        shown = "\n".join(f"  {each}" for each in there) or "  nothing"
        raise AssertionError(f"{wanted} expected, {found} found: {what}\n{heading}:\n{shown}")
