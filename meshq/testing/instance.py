"""One service instance in a `TestMesh`: a sidecar without TCP ports, and optionally an app.

The sidecar is the production `Sidecar`, with in-memory listeners. Each instance has a fake host name. `attach_client`
points an SDK client at that name, and the event loop's patched `create_connection` (see `virtual_time`) passes the
connection to `RunningInstance.connect`.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping
from concurrent.futures import Future
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, cast

from a2wsgi import WSGIMiddleware
from starlette.types import ASGIApp, Receive, Scope, Send

from meshq.broker.embedded.broker import EmbeddedHub
from meshq.core.http.messages import HttpRequest, get_header
from meshq.core.jobs.record import JobRecord
from meshq.core.names import OPERATOR_NAME, parse_topic
from meshq.core.registry.instances import InstanceState
from meshq.core.subscriptions.records import EVENTS_PATH
from meshq.messaging.jobs.scheduler import Scheduler
from meshq.redis.embedded.server import EmbeddedRedis
from meshq.registry.redis.registry import RedisRegistry
from meshq.sdk.asgi import is_wsgi
from meshq.sdk.errors import Problem
from meshq.sdk.mesh import Mesh
from meshq.sdk.middleware import MAX_THREADS, problem_response, request_from_scope
from meshq.sdk.server import LinkServer
from meshq.sdk.transport.manager import SidecarAddress, SidecarConnection
from meshq.settings import InvalidSettingsError, SettingError, load_settings
from meshq.settings.ignored import TLS_FIELDS, find_ineffective_settings, log_warnings
from meshq.settings.loader import FIELD_BY_VARIABLE, closest_variable, variable_name
from meshq.store.client import RedisStore
from meshq.store.jobs.layout import decode_job_record
from meshq.testing.memory_transport import InMemoryTransport, MemoryServer, NullNameServer, RelayConnection
from meshq.testing.messages import MessageRecorder, RecordingBroker, matches_event, matches_operation
from meshq.testing.virtual_time import VirtualTime
from meshq_sidecar.api.listeners import SidecarListeners
from meshq_sidecar.app import Sidecar

SIDECAR_HOST_SUFFIX = ".meshq-testing"
"""The suffix of the fake host names at which the SDK reaches its sidecar in a test."""
REGISTRATION_LEASE_MS = 10 * 365 * 24 * 3600 * 1000
"""A registration lease of ten years, so that advancing the clock never evicts an instance."""


@dataclass(slots=True)
class InjectedFailure:
    """A fault that a test injects into a service's requests.

    A matching request is first delayed. Then the app crashes, responds with `problem`, or runs its handler as usual.

    Attributes:
        operation: The method and path, or the event name, to match. None matches every request.
        remaining_count: The number of requests still to be affected. None for no limit.
        problem: The error to respond with, if any.
        delay_seconds: The delay, in virtual time.
        should_crash: Whether the app drops all of its connections.
    """

    operation: str | None
    remaining_count: int | None
    problem: Problem | None = None
    delay_seconds: float = 0.0
    should_crash: bool = False

    def matches(self, request: HttpRequest) -> bool:
        """Return whether this injected failure applies to the request."""
        if self.remaining_count == 0:
            return False
        if self.operation is None:
            return True
        # An operation with a path selects calls and jobs. Anything else is an event name.
        if "/" in self.operation:
            return matches_operation((request.method + b" " + request.target).decode("latin-1"), self.operation)
        topic = (get_header(request.headers, b"meshq-topic") or b"").decode("latin-1")
        return request.target.startswith(EVENTS_PATH.encode()) and matches_event(*parse_topic(topic), self.operation)


class SharedInfrastructure:
    """The embedded broker, registry and store, and the test state, that all instances of a `TestMesh` share."""

    def __init__(self, time: VirtualTime, keep_running: Callable[[Future[Any]], None]) -> None:
        self.virtual_time = time
        self.clock = time.clock
        self.keep_running = keep_running
        """Called by another thread before it waits for a future, to make sure that the test's event loop is running."""
        self.loop = asyncio.get_running_loop()
        self.hub = EmbeddedHub(path=None, clock=self.clock)
        """The in-memory broker, which takes the place of RabbitMQ."""
        self._redis = EmbeddedRedis(self.clock)
        self.registry = self.connect_registry()
        self.store = self.connect_store()
        self.blob_directory = TemporaryDirectory(prefix="meshq-testing-")
        """The default object store, for large jobs and events."""
        self.recorder = MessageRecorder(lambda: time.elapsed)
        self.scheduler_broker = RecordingBroker(self.hub, OPERATOR_NAME, self.recorder)
        self.scheduler = Scheduler(self.scheduler_broker, self.registry, self.store, self.clock, instance="test")
        self.injected_failures: defaultdict[str, list[InjectedFailure]] = defaultdict(list)
        """The injected faults by service name. The first fault that matches a request applies."""

    def connect_registry(self) -> RedisRegistry:
        """Create a registry client."""
        return RedisRegistry(self._redis, mesh="default", ttl_ms=REGISTRATION_LEASE_MS)

    def connect_store(self) -> RedisStore:
        """Create a store client."""
        return RedisStore(self._redis, mesh="default")

    def get_job(self, service: str, caller: str, job_id: str) -> JobRecord | None:
        """Read a job's record without the event loop."""
        value = self._redis.execute_nowait("GET", self.store.jobs.keys.get_record_key(service, caller, job_id))
        return None if value is None else decode_job_record(value)


_NON_CONFIGURABLE_SETTINGS = frozenset(
    (
        "service",
        "service_version",
        "instance",
        "mesh",
        "broker_url",
        "registry_url",
        "log_level",
        "log_format",
        *TLS_FIELDS,
    )
)
"""Settings that a test may not set: `TestMesh` sets them itself, or they affect only a standalone sidecar process."""


def _check_setting_names(settings: Mapping[str, str]) -> None:
    """Raise `InvalidSettingsError` if any setting is unknown or has no effect in a `TestMesh`."""
    errors = []
    for variable in settings:
        if variable not in FIELD_BY_VARIABLE and variable != "MESHQ_CONFIG":
            suggestion = closest_variable(variable_name(variable.removeprefix("MESHQ_")), FIELD_BY_VARIABLE)
            hint = f"did you mean {suggestion}?" if suggestion else "use a variable name such as MESHQ_APP_TIMEOUT"
            errors.append(SettingError(variable, f"no such setting; {hint}"))
        elif variable == "MESHQ_APP_PORT" and settings[variable] == "0":
            continue  # a client-only service needs no port
        elif FIELD_BY_VARIABLE.get(variable) in _NON_CONFIGURABLE_SETTINGS:
            errors.append(SettingError(variable, "has no effect in a TestMesh: remove it"))
    if errors:
        raise InvalidSettingsError(errors)


class RunningInstance:
    """One service instance: an in-memory sidecar, and the connections of its app.

    Args:
        infrastructure: The infrastructure of the test's mesh.
        name: The service name.
        version: The service version.
        instance_id: The instance ID.
        settings: The sidecar's settings, by environment variable name.

    Raises:
        InvalidSettingsError: A setting is malformed, unknown, or has no effect in a `TestMesh`.
    """

    def __init__(
        self,
        infrastructure: SharedInfrastructure,
        name: str,
        version: str,
        instance_id: str,
        settings: Mapping[str, str],
    ) -> None:
        self.name = name
        self.instance_id = instance_id
        self.host = instance_id + SIDECAR_HOST_SUFFIX
        self.is_sidecar_reachable = True
        """Whether the app can connect to its sidecar. False after `TestMesh.stop_service`."""
        self.has_app = False
        """Whether `TestMesh.serve` has started an app here. False for an instance that only makes calls."""
        self.raw_settings = dict(settings)
        self._infrastructure = infrastructure
        _check_setting_names(settings)
        self._settings = load_settings(
            {
                "MESHQ_BLOB_URL": Path(infrastructure.blob_directory.name).as_uri(),
                **settings,
                "MESHQ_SERVICE": name,
                "MESHQ_SERVICE_VERSION": version,
                "MESHQ_INSTANCE": instance_id,
                "MESHQ_BROKER_URL": "embedded:",
                "MESHQ_REGISTRY_URL": "embedded:",
            }
        )
        log_warnings(find_ineffective_settings(self._settings))
        self.broker = RecordingBroker(infrastructure.hub, name, infrastructure.recorder)
        self._server = MemoryServer(self._settings.max_body, self._settings.max_stream_body)
        self._sidecar = Sidecar(
            self._settings,
            self.broker,
            infrastructure.connect_registry(),
            infrastructure.connect_store(),
            infrastructure.clock,
            listeners=SidecarListeners(self._server, MemoryServer(max_body=1), NullNameServer()),
            rng=lambda: 0.0,  # disables jitter and keeps tests deterministic
            has_network=False,
        )
        self._app_transports: list[InMemoryTransport] = []
        self._start_lock = asyncio.Lock()
        self._started = False

    @property
    def served_majors(self) -> tuple[int, ...]:
        """The major versions that the instance serves."""
        return self._settings.served_majors

    async def start(self) -> None:
        """Start the sidecar, unless it has been started, and wait for its first read of the registry."""
        async with self._start_lock:
            if not self._started:
                self._started = True
                await self._sidecar.start()
                await self._sidecar.watcher.first_read_attempted.wait()

    async def stop(self) -> None:
        """Stop the sidecar, if it has been started."""
        if self._started:
            await self._sidecar.stop()

    async def connect(self, protocol: asyncio.BaseProtocol) -> InMemoryTransport:
        """Open a connection to the sidecar, and return the app's end of it.

        Raises:
            ConnectionRefusedError: The test has stopped the service.
        """
        if not self.is_sidecar_reachable:
            raise ConnectionRefusedError(f"the test stopped service {self.name}")
        await self.start()
        transport = self._server.connect(protocol)
        self._app_transports = [other for other in self._app_transports if not other.is_closing()]
        self._app_transports.append(transport)
        return transport

    async def reconnect(self) -> None:
        """Reconnect the sidecar to the broker."""
        if self._started:
            await self.broker.open()

    def crash(self) -> None:
        """Abort every connection of the app, as if its process had been killed."""
        for transport in self._app_transports:
            transport.abort()

    async def is_up_to_date(self) -> bool:
        """Return whether the sidecar has the latest registry snapshot, and the registry shows its actual readiness."""
        if not self._started:
            return True
        snapshot = self._sidecar.watcher.snapshot
        if (
            snapshot.revision != await self._infrastructure.registry.get_revision()
            or self.name not in snapshot.services
        ):
            return False
        if not self.has_app:
            return True
        # A registration without major versions serves nothing, so it does not count as a ready app.
        registrations = [
            instance
            for instance in snapshot.services[self.name].instances
            if instance.id == self.instance_id and instance.majors
        ]
        is_ready = any(instance.state is InstanceState.READY for instance in registrations)
        # The instance must be ready, or must no longer be ready if the test has stopped its service.
        return is_ready == self.is_sidecar_reachable

    @asynccontextmanager
    async def serving(self, app: Any, mesh: Mesh) -> AsyncIterator[None]:
        """Serve an ASGI or WSGI application through this sidecar, applying the injected faults.

        The sidecar drains before the application stops, as in a pod, so that the end of a test does not count as an app
        failure.
        """
        server = _FaultInjectingServer(app, mesh, self, self._infrastructure)
        # The server's task reconnects periodically while the sidecar is unreachable.
        self._infrastructure.virtual_time.periodic_task_names.add(f"serve {server.name}")
        async with server.in_background():
            try:
                yield
            finally:
                await self._sidecar.drain_inbound()

    def attach_client(self, mesh: Mesh) -> Callable[[], None]:
        """Point a `Mesh` client at this sidecar, on every event loop. Return a function that undoes the change."""
        original_address = mesh._sidecar
        original_factory = mesh._create_connection
        infrastructure = self._infrastructure

        def create_connection() -> SidecarConnection:
            if asyncio.get_running_loop() is infrastructure.loop:
                return original_factory()
            return RelayConnection(mesh, infrastructure.loop, infrastructure.keep_running)

        def undo() -> None:
            mesh._sidecar = original_address
            vars(mesh).pop("_create_connection", None)

        mesh._sidecar = SidecarAddress(self.host, health_timeout=original_address.health_timeout)
        # Override the method for this object only.
        vars(mesh)["_create_connection"] = create_connection
        return undo


class _FaultInjectingServer(LinkServer):
    """The SDK's server, extended to record each attempt, apply injected faults, and run WSGI applications."""

    def __init__(self, app: Any, mesh: Mesh, instance: RunningInstance, infrastructure: SharedInfrastructure) -> None:
        self._wsgi_adapter: Any = WSGIMiddleware(app, workers=MAX_THREADS) if is_wsgi(app) else None
        super().__init__(cast(ASGIApp, self._wsgi_adapter or app), mesh)
        self._instance = instance
        self._infrastructure = infrastructure

    async def serve(self) -> None:
        try:
            await super().serve()
        finally:
            if self._wsgi_adapter:
                self._wsgi_adapter.executor.shutdown(wait=False)

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = request_from_scope(scope)
        self._infrastructure.recorder.record_attempt(request)
        failures = self._infrastructure.injected_failures[self._instance.name]
        failure = next((candidate for candidate in failures if candidate.matches(request)), None)
        if failure is not None:
            if failure.remaining_count is not None:
                failure.remaining_count -= 1
            await asyncio.sleep(failure.delay_seconds)
            if failure.should_crash:
                self._instance.crash()
                # Returning before the disconnect arrives would be logged as a handler failure.
                while (await receive())["type"] != "http.disconnect":
                    pass
                return None
            if failure.problem is not None:
                return await problem_response(failure.problem)(scope, receive, send)
        # In production a WSGI app is called at its port, so its calls inherit nothing from the message.
        app: ASGIApp = self._wsgi_adapter or super().handle
        return await app(scope, receive, send)
