"""One service in the mesh of a test: its sidecar without ports, and its app, if it has handlers."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping
from concurrent.futures import Future
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, cast

from a2wsgi import WSGIMiddleware
from starlette.types import ASGIApp, Receive, Scope, Send

from meshq.adapters.embedded.broker import EmbeddedHub
from meshq.adapters.embedded.registry import EmbeddedRegistry
from meshq.adapters.embedded.store import EmbeddedStore
from meshq.core.http import HttpRequest, header
from meshq.core.names import parse_topic
from meshq.core.registry.instances import State
from meshq.core.subscriptions.records import EVENTS_PATH
from meshq.sdk.asgi import is_wsgi
from meshq.sdk.errors import Problem
from meshq.sdk.mesh import Mesh
from meshq.sdk.middleware import MAX_THREADS, problem_response, request_head
from meshq.sdk.server import LinkServer
from meshq.sdk.transport.manager import SidecarAddress, SidecarConnection
from meshq.settings import BadSettings, SettingFault, load
from meshq.settings.ignored import TLS, ineffective_settings, log_warnings
from meshq.settings.loader import VARIABLES, closest_variable, variable_of
from meshq.testing.memory_transport import End, MemoryServer, NoNames, Relay
from meshq.testing.messages import RecordedBroker, Recorder, is_event, is_request
from meshq.testing.virtual_time import LoopTime
from meshq_sidecar.api.listeners import Listening
from meshq_sidecar.app import Sidecar

DOMAIN = ".meshq-testing"
"""The suffix of the host names under which the SDK finds its sidecar in a test."""
LEASE_MS = 10 * 365 * 24 * 3600 * 1000
"""Instances go when the test says so, not because the clock was turned."""


@dataclass(slots=True)
class AppFault:
    """A fault that the test asks for. It hits the next `times` requests (None: all) of `operation`, which is a method
    and a path, or an event (None: any). After `seconds` the app breaks off or responds with `problem`; otherwise its handler
    runs."""

    operation: str | None
    times: int | None
    problem: Problem | None = None
    seconds: float = 0.0
    breaks: bool = False

    def hits(self, request: HttpRequest) -> bool:
        if self.times == 0:
            return False
        if self.operation is None:
            return True
        if "/" in self.operation:
            return is_request((request.method + b" " + request.target).decode("latin-1"), self.operation)
        topic = (header(request.headers, b"meshq-topic") or b"").decode("latin-1")
        return request.target.startswith(EVENTS_PATH.encode()) and is_event(*parse_topic(topic), self.operation)


class SharedParts:
    def __init__(self, time: LoopTime, keep_running: Callable[[Future[Any]], None]) -> None:
        self.time = time
        self.clock = clock = time.clock
        self.keep_running = keep_running
        """See `Relay`."""
        self.loop = asyncio.get_running_loop()
        self.hub = EmbeddedHub(None, clock)
        self.registry = EmbeddedRegistry(clock, ttl_ms=LEASE_MS)
        self.store = EmbeddedStore(clock)
        self.recorder = Recorder(lambda: time.passed)
        self.faults: defaultdict[str, list[AppFault]] = defaultdict(list)
        """Service -> its faults. A request meets the first one that hits it."""


_NOT_CONFIGURABLE = frozenset(
    ("service", "service_version", "instance", "mesh", "broker_url", "registry_url", "log_level", "log_format", *TLS)
)
"""The settings that a TestMesh chooses itself, or that concern a sidecar's own process and connections."""


def _check_names(settings: Mapping[str, str]) -> None:
    """Raises BadSettings for each name that would have no effect."""
    faults = []
    for variable in settings:
        if variable not in VARIABLES and variable != "MESHQ_CONFIG":
            close = closest_variable(variable_of(variable.removeprefix("MESHQ_")), VARIABLES)
            hint = f"did you mean {close}?" if close else "give a variable such as MESHQ_APP_TIMEOUT"
            faults.append(SettingFault(variable, f"no such setting; {hint}"))
        elif VARIABLES.get(variable) in _NOT_CONFIGURABLE:
            faults.append(SettingFault(variable, "has no effect in a TestMesh: remove it"))
    if faults:
        raise BadSettings(faults)


class RunningInstance:
    """One instance. `settings` are the sidecar's, by the names of its environment. Raises BadSettings."""

    def __init__(self, parts: SharedParts, name: str, version: str, instance: str, settings: Mapping[str, str]) -> None:
        self.name = name
        self.instance = instance
        self.host = instance + DOMAIN
        self.here = True
        """Whether its app and the sidecar can reach each other."""
        self.serves = False
        self.given_settings = dict(settings)
        self._parts = parts
        _check_names(settings)
        self._settings = load(
            {
                **settings,
                "MESHQ_SERVICE": name,
                "MESHQ_SERVICE_VERSION": version,
                "MESHQ_INSTANCE": instance,
                "MESHQ_BROKER_URL": "embedded:",
                "MESHQ_REGISTRY_URL": "embedded:",
            }
        )
        log_warnings(ineffective_settings(self._settings))
        self.broker = RecordedBroker(parts.hub, name, parts.recorder)
        self._server = MemoryServer(self._settings.max_body)
        self._sidecar = Sidecar(
            self._settings,
            self.broker,
            parts.registry,
            parts.store,
            parts.clock,
            listening=Listening(self._server, MemoryServer(1), NoNames()),
            chance=float,  # 0: no random delays, which would make tests differ
        )
        self._ends: list[End] = []
        self._starting = asyncio.Lock()
        self._started = False

    @property
    def majors(self) -> tuple[int, ...]:
        return self._settings.majors_of_link

    async def start(self) -> None:
        async with self._starting:
            if not self._started:
                self._started = True
                await self._sidecar.start()
                await self._sidecar.pictures.asked.wait()

    async def stop(self) -> None:
        if self._started:
            await self._sidecar.stop()

    async def connect(self, protocol: asyncio.BaseProtocol) -> End:
        """Returns the app's end of a new connection. Raises ConnectionRefusedError."""
        if not self.here:
            raise ConnectionRefusedError(f"the test took {self.name} away")
        await self.start()
        end = self._server.connect(protocol)
        self._ends = [each for each in self._ends if not each.is_closing()] + [end]
        return end

    async def reconnect(self) -> None:
        """Reconnect the sidecar to the broker."""
        if self._started:
            await self.broker.open()

    def break_off(self) -> None:
        """End every connection of the app, as if its process was killed."""
        for each in self._ends:
            each.abort()

    async def up_to_date(self) -> bool:
        """Whether the sidecar has the registry's latest state, and the registry knows whether the app takes
        messages."""
        seen = await self._parts.registry.snapshot()
        if not self._started:
            return True
        if self._sidecar.pictures.picture.revision != seen.revision or self.name not in seen.services:
            return False
        if not self.serves:
            return True
        there = [each for each in seen.services[self.name].instances if each.id == self.instance and each.majors]
        return any(each.state is State.READY for each in there) is self.here

    @asynccontextmanager
    async def serving(self, app: Any, mesh: Mesh) -> AsyncIterator[None]:
        """Serve an ASGI or WSGI application through this sidecar, with the faults that the test asks for.

        The sidecar drains before the application stops, as in a pod: the end of a test is not a failure of the app.
        """
        server = _FaultInjectingServer(app, mesh, self, self._parts)
        self._parts.time.upkeep.add(f"serve {server.name}")  # it reconnects periodically while the sidecar is away
        async with server.in_background():
            try:
                yield
            finally:
                await self._sidecar.finish()

    def lead_here(self, mesh: Mesh) -> Callable[[], None]:
        """Let the mesh use this sidecar, on every event loop. Returns a function that undoes it."""
        before, usual, parts = mesh.reach, mesh._new_way, self._parts

        def new_way() -> SidecarConnection:
            return usual() if asyncio.get_running_loop() is parts.loop else Relay(mesh, parts.loop, parts.keep_running)

        def undo() -> None:
            mesh.reach = before
            vars(mesh).pop("_new_way", None)

        mesh.reach = SidecarAddress(self.host, health_timeout=before.health_timeout)
        vars(mesh)["_new_way"] = new_way
        return undo


class _FaultInjectingServer(LinkServer):
    def __init__(self, app: Any, mesh: Mesh, instance: RunningInstance, parts: SharedParts) -> None:
        self._wsgi: Any = WSGIMiddleware(app, workers=MAX_THREADS) if is_wsgi(app) else None
        super().__init__(cast(ASGIApp, self._wsgi or app), mesh)
        self._instance = instance
        self._parts = parts

    async def serve(self) -> None:
        try:
            await super().serve()
        finally:
            if self._wsgi:
                self._wsgi.executor.shutdown(wait=False)

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = request_head(scope)
        self._parts.recorder.note_attempt(request)
        if fault := next((each for each in self._parts.faults[self._instance.name] if each.hits(request)), None):
            if fault.times is not None:
                fault.times -= 1
            await asyncio.sleep(fault.seconds)
            if fault.breaks:
                self._instance.break_off()
                while (await receive())["type"] != "http.disconnect":
                    pass
                return None
            if fault.problem is not None:
                return await problem_response(fault.problem)(scope, receive, send)
        # In production a WSGI app is called at its port, so its calls inherit nothing from the message.
        app: ASGIApp = self._wsgi or super().handle
        return await app(scope, receive, send)
