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

from meshq.control.dead_letters.views import decode_delivery
from meshq.core.names import topic_name, validate_service_name
from meshq.core.protocol.topology import dead_letter_queue
from meshq.sdk import context as sdk_context
from meshq.sdk.bodies import decode, encode
from meshq.sdk.errors import Problem
from meshq.sdk.mesh import Mesh
from meshq.sdk.server import served_by_test
from meshq.sdk.service import Service
from meshq.sdk.sync import SyncMesh
from meshq.sdk.times import Seconds, to_seconds
from meshq.sdk.transport.loop_thread import LoopThread
from meshq.testing.instance import DOMAIN, InjectedFailure, RunningInstance, SharedInfrastructure
from meshq.testing.messages import DeadLetter, Message, build_dead_letter
from meshq.testing.virtual_time import MeshStalledError, VirtualTime

T = TypeVar("T")

POLL_INTERVAL_SECONDS = 0.01
"""Seconds of the mesh's clock between checks that every sidecar has seen a change."""
NOT_OPEN_MESSAGE = (
    "this TestMesh is not open: use it inside `async with TestMesh() as mesh:`. The fixture `mesh` is open only during the test, so "
    "a fixture that serves something needs a TestMesh of its own"
)
MAX_DEAD_LETTERS = 10_000


class TestMesh:
    """A mesh in memory, for the tests of its services.

    Time passes only in `advance`. Delays, retries, timeouts and deadlines of the mesh, and everything else on this
    event loop (also `asyncio.sleep`), happen when the clock reaches them, in order. Opening, closing, `serve`, `stop_service`
    and `start_service` let a few seconds pass if they need them. The mesh takes over the clock of asyncio's own event loop while
    it is open; it does not work on uvloop. Handlers that are not async run in threads, and the clock waits for them.

    Args:
        patience: real seconds without any activity after which a waiting test fails with MeshStalledError.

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

    def __init__(self, *, stall_timeout: float = 10.0) -> None:
        self._stall_timeout = stall_timeout
        self._virtual_time: VirtualTime | None = None
        self._shared: SharedInfrastructure | None = None
        """None until the mesh was opened, which happens once."""
        self._instances: list[RunningInstance] = []
        self._app_stack = AsyncExitStack()
        self._sidecar_stack = AsyncExitStack()

    def __repr__(self) -> str:
        instance_ids = ", ".join(instance.instance for instance in self._instances)
        return (
            f"<TestMesh +{self._time.elapsed:.3f} s: {instance_ids}>" if self._virtual_time else "<TestMesh, not open>"
        )

    async def __aenter__(self) -> Self:
        """Raises RuntimeError if it was opened before, or if the event loop is not asyncio's own or has a TestMesh
        already."""
        if self._shared is not None:
            raise RuntimeError("a TestMesh can be opened only once: make a new one for the next test")
        time = self._virtual_time = VirtualTime(self._stall_timeout, DOMAIN, self._connect)
        self._shared = SharedInfrastructure(time, self.keep_running)
        self._sidecar_stack.push_async_callback(self._shared.hub.close)
        self._patch_context_clock()
        return self

    async def __aexit__(self, exc_type: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        """Running handlers finish, as when a pod stops. Raises MeshStalledError."""
        time = self._time
        try:
            await time.run_with_auto_advance(self._close())
        finally:
            time.restore()
            self._virtual_time = None
        if time.stall_error is not None and time.absorb_cancellation(exc_type):
            raise time.stall_error from None

    async def _close(self) -> None:
        async with self._sidecar_stack, self._app_stack:
            """The apps close before the sidecars, each in reverse order."""

    def _patch_context_clock(self) -> None:
        """Make `Context.time_left` read the mesh's clock instead of the real one."""
        context_module: Any = sdk_context
        self._sidecar_stack.callback(setattr, context_module, "time", context_module.time)
        context_module.time = types.SimpleNamespace(time=lambda: self.now)

    async def run_with_stall_detection(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run `coroutine` in a task that did not open this mesh. Raises MeshStalledError there too."""
        return await self._time.run_with_stall_detection(coroutine)

    def keep_running(self, future: Future[Any]) -> None:
        """Called by another thread that waits for `future`. Raises MeshStalledError if the mesh's event loop is blocked."""
        running = threading.Event()
        self._infrastructure.loop.call_soon_threadsafe(running.set)
        if not running.wait(self._stall_timeout):
            raise MeshStalledError(
                f"the test has blocked the mesh's event loop for {self._stall_timeout:g} s. Use blocking code such as "
                "TestClient with the fixture `sync_mesh`, or run it with `await asyncio.to_thread(...)`"
            )

    @property
    def _time(self) -> VirtualTime:
        if self._virtual_time is None:
            raise RuntimeError(NOT_OPEN_MESSAGE)
        return self._virtual_time

    @property
    def _infrastructure(self) -> SharedInfrastructure:
        if self._virtual_time is None or self._shared is None:
            raise RuntimeError(NOT_OPEN_MESSAGE)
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
            InvalidSettingsError: A setting is malformed, unknown, or has no effect in a TestMesh.
            Problem: A subscription is rejected.
            ValueError: The name is missing, or this `Service` object is already served.
        """
        if isinstance(app, Service):
            if app in served_by_test:
                raise ValueError(f"{app!r} is served already: for another instance make another Service of that name")
            instance, mesh = self._add_instance(name or app.name, version or app.version, settings), app.mesh
            served_by_test.add(app)
            self._app_stack.callback(served_by_test.discard, app)
        elif name is None:
            raise ValueError(f"{app!r} is not a Service, so it needs a service name: serve(app, name=...)")
        else:
            instance, mesh = self._add_instance(name, version or "1.0.0", settings), Mesh(token="")
        await self._time.run_with_auto_advance(self._serve(instance, app, mesh))

    async def _serve(self, instance: RunningInstance, app: Callable[..., Any], mesh: Mesh) -> None:
        await instance.start()
        self._app_stack.callback(instance.attach_client(mesh))
        await self._app_stack.enter_async_context(instance.serving(app, mesh))
        instance.has_app = True
        await self._wait_until_synced()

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
            InvalidSettingsError: as `serve`.
        """
        validate_service_name(name)
        instance = next((instance for instance in self._instances if instance.name == name), None)
        if instance is not None and settings and settings != instance.raw_settings:
            raise ValueError(f"{name} already has a sidecar: pass the settings to the first `serve` or `client`")
        instance = instance or self._add_instance(name, "1.0.0", settings)
        if isinstance(mesh, SyncMesh):
            self._app_stack.callback(mesh.use_loop(LoopThread(asyncio.get_running_loop())))
            async_mesh = mesh.mesh
        else:
            async_mesh = mesh or Mesh(f"http://{instance.host}:80", token="")
        self._app_stack.callback(instance.attach_client(async_mesh))
        self._app_stack.push_async_callback(async_mesh.close)
        return async_mesh if mesh is None else mesh

    def _add_instance(self, name: str, version: str, settings: Mapping[str, str] | None) -> RunningInstance:
        number = 1 + sum(instance.name == name for instance in self._instances)
        instance = RunningInstance(self._infrastructure, name, version, f"{name}-{number}", settings or {})
        self._instances.append(instance)
        self._sidecar_stack.push_async_callback(instance.stop)
        return instance

    async def _connect(self, host: str, protocol: Any) -> Any:
        for instance in self._instances:
            if instance.host == host:
                return await instance.connect(protocol)
        raise ConnectionRefusedError(f"there is no {host} in this mesh")

    async def _wait_until_synced(self) -> None:
        """Return when every sidecar is up to date."""
        while not all([await instance.is_up_to_date() for instance in self._instances]):  # noqa: ASYNC110 - by a clock that goes on by itself meanwhile
            await asyncio.sleep(POLL_INTERVAL_SECONDS)

    def _get_instances(self, service: str) -> list[RunningInstance]:
        instances = [instance for instance in self._instances if instance.name == service]
        if not instances:
            known_names = ", ".join(sorted({instance.name for instance in self._instances})) or "nobody"
            raise ValueError(f"there is no {service!r} in this mesh; there is {known_names}")
        return instances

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
        await self._time.advance(to_seconds(seconds))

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
        self._get_injected_failures(service).append(InjectedFailure(operation, times, problem))

    def crash(self, service: str, operation: str | None = None, *, times: int | None = 1) -> None:
        """Drop the app's connections at its next requests, as if its process were killed; the app is back at once.
        Args, Raises: as `fail`."""
        self._get_injected_failures(service).append(InjectedFailure(operation, times, crashes=True))

    def slow(self, service: str, operation: str | None = None, *, seconds: Seconds, times: int | None = 1) -> None:
        """Delay the next handlers by `seconds` of the mesh's clock. Args, Raises: as `fail`."""
        self._get_injected_failures(service).append(
            InjectedFailure(operation, times, delay_seconds=to_seconds(seconds))
        )

    def heal(self, service: str) -> None:
        """End `fail`, `crash` and `slow`."""
        self._get_injected_failures(service).clear()

    def _get_injected_failures(self, service: str) -> list[InjectedFailure]:
        self._get_instances(service)
        return self._infrastructure.injected_failures[service]

    async def stop_service(self, service: str) -> None:
        """Take all instances of the app away: running handlers break off, and new messages wait in the queues. Returns
        when every sidecar knows. Raises ValueError: as `fail`."""
        for instance in self._get_instances(service):
            instance.reachable = False
            instance.crash()
        await self._time.run_with_auto_advance(self._wait_until_synced())

    async def start_service(self, service: str) -> None:
        """Bring the app back after `stop_service`. Returns when every sidecar knows. Raises ValueError: as `fail`."""
        for instance in self._get_instances(service):
            instance.reachable = True
        await self._time.run_with_auto_advance(self._wait_until_synced())

    async def disconnect_broker(self) -> None:
        """Cut every sidecar off from the broker, until `reconnect_broker`."""
        for instance in self._instances:
            instance.broker.disconnect("the test took the broker away")
        await self.settle()

    async def reconnect_broker(self) -> None:
        for instance in self._instances:
            await instance.reconnect()
        await self.settle()

    def sent(self, service: str, operation: str | None = None) -> list[Message]:
        """The waited and durable calls to the service that the broker accepted, in order. A retried call counts once.

        Args:
            operation: `POST /create`; `GET /orders/{id}` matches any id; None: any.

        Raises:
            ValueError: the operation is malformed.
        """
        return self._infrastructure.recorder.get_calls(service, operation)

    def published(self, event: str) -> list[Message]:
        """Events of this name, `payments.settled`, or of one major version, `payments.settled@2`, in their order."""
        return self._infrastructure.recorder.get_events(event)

    def dead_letters(self, service: str) -> list[DeadLetter]:
        """The dead letters of the service, the oldest first. Raises ValueError: as `fail`."""
        majors = sorted({major for item in self._get_instances(service) for major in item.majors})
        return [
            item for major in majors for item in self._read_dead_letters(dead_letter_queue(topic_name(service, major)))
        ]

    def _read_dead_letters(self, queue: str) -> list[DeadLetter]:
        consumer, _ = self._infrastructure.hub.browse(queue, MAX_DEAD_LETTERS, None)
        dead_letters = [build_dead_letter(decode_delivery(delivery)) for delivery in consumer.unsettled.values()]
        consumer.requeue_all()
        return dead_letters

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
        description = f"{operation or 'anything'} to {service}"
        matching = [message for message in self.sent(service, operation) if _matches(message, body, key)]
        _assert_count(
            len(matching),
            times,
            _describe_expectation(description, body, key),
            f"sent to {service}",
            self.sent(service),
        )

    def assert_published(
        self, event: str, body: Any = ANY, *, key: str | None = None, times: int | None = None
    ) -> None:
        """Like `assert_sent`, for an event."""
        matching = [message for message in self.published(event) if _matches(message, body, key)]
        _assert_count(
            len(matching),
            times,
            _describe_expectation(event, body, key),
            f"published as {event}",
            self.published(event),
        )

    def assert_dead_lettered(
        self,
        service: str,
        operation: str | None = None,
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
        dead_letters = self.dead_letters(service)
        matching = [
            dead_letter
            for dead_letter in dead_letters
            if operation in (None, dead_letter.operation, dead_letter.event.rpartition(".v")[0])
            and reason in (None, dead_letter.reason)
            and (body is ANY or dead_letter.body == _normalize_body(body))
        ]
        description = (
            f"dead letter of {service}"
            + (f" for {operation}" if operation else "")
            + (f" by {reason}" if reason else "")
        )
        _assert_count(
            len(matching), times, _describe_expectation(description, body, None), f"dead at {service}", dead_letters
        )


def _matches(message: Message, body: Any, key: str | None) -> bool:
    return (body is ANY or message.body == _normalize_body(body)) and key in (None, message.key)


def _normalize_body(body: Any) -> Any:
    encoded = encode(body)
    return decode(encoded.body, encoded.content_type, Any)


def _describe_expectation(description: str, body: Any, key: str | None) -> str:
    with_body = "" if body is ANY else f" with {_normalize_body(body)!r}"
    return description + with_body + ("" if key is None else f" and key {key!r}")


def _assert_count(
    count: int, times: int | None, description: str, heading: str, recorded: Sequence[Message] | Sequence[DeadLetter]
) -> None:
    if count != times and not (times is None and count):
        expected = "at least one" if times is None else str(times)
        listing = "\n".join(f"  {item}" for item in recorded) or "  nothing"
        raise AssertionError(f"{expected} expected, {count} found: {description}\n{heading}:\n{listing}")
