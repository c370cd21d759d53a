"""Assembles the control API: chooses the adapters by URL, and runs the server. `run` is the program `meshq control`."""

import ipaddress
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from meshq import __version__, logs
from meshq.adapters import factory as choose
from meshq.adapters.clock import SystemClock
from meshq.adapters.http.probe import ask
from meshq.adapters.metrics import PrometheusMetrics
from meshq.control import DOMAIN, SERVICE
from meshq.control.authorization import Access
from meshq.control.mesh import ControlledMesh, ListQueues
from meshq.control.tokens import Tokens, parse_secrets
from meshq.core.http import Failed, HttpRequest, HttpResponse
from meshq.core.names import show_server
from meshq.core.scaling.model import EVERY
from meshq.interfaces import Broker, Clock, Registry
from meshq.scaling.on_demand import OnDemand
from meshq.scaling.sampler import Sampler
from meshq.settings import BadSettings, SettingFault, noting, servers
from meshq.settings.servers import ServerSettings, tls_files
from meshq.tasks import told_to_stop

logger = logging.getLogger(__name__)

HOST = "127.0.0.1"


def mesh_at(
    broker_url: str, registry_url: str, name: str, environment: Mapping[str, str], clock: Clock
) -> ControlledMesh:
    """A mesh on real servers; a URL is "" if that server is not configured. `environment` may name the management API
    and TLS files. Raises BadSettings with every fault."""
    tls = tls_files(environment)
    faults: list[SettingFault] = []
    broker: Broker | None = None
    registry: Registry | None = None
    list_queues: ListQueues | None = None
    if broker_url:
        with noting(faults, "MESHQ_BROKER_URL"):
            broker = choose.broker(broker_url, "meshq control", SERVICE, clock, tls)
    if broker is not None:
        with noting(faults, "MESHQ_MANAGEMENT_URL"):
            list_queues = management(broker_url, environment.get("MESHQ_MANAGEMENT_URL", ""), clock)
    if registry_url:
        with noting(faults, "MESHQ_REGISTRY_URL"):
            registry = choose.registry(registry_url, name, clock, tls)
    if faults:
        raise BadSettings(faults)
    return mesh_on(broker, registry, list_queues, clock)


def mesh_on(
    broker: Broker | None, registry: Registry | None, list_queues: ListQueues | None, clock: Clock, every: float = EVERY
) -> ControlledMesh:
    """`every`: seconds between two updates of the queue statistics."""
    scale = None
    if list_queues is not None and registry is not None:
        scale = OnDemand(Sampler(list_queues, registry, clock, every=every, speaks=False), clock)
    return ControlledMesh(broker, registry, clock, PrometheusMetrics(), list_queues, scale, ask_host)


async def ask_host(host: str, port: int, request: HttpRequest, timeout: float) -> HttpResponse | Failed:
    return await ask(port, request, timeout, host=host)


def management(broker_url: str, management_url: str, clock: Clock) -> ListQueues:
    from meshq.adapters.amqp.management import RabbitStats

    return RabbitStats(broker_url, management_url, clock).queues


class Control:
    """The server of the control API for `mesh`. `about` returns further fields for `/v1/status`."""

    def __init__(
        self,
        mesh: ControlledMesh,
        about: Callable[[], dict[str, Any]],
        *,
        tokens: Tokens | None = None,
        access: Access | None = None,
        look_every: float = EVERY,
    ) -> None:
        """`look_every`: seconds between two updates of the overview."""
        # Imported here, because commands that connect directly use this module and need no server.
        from meshq.adapters.http.asgi import AsgiServer
        from meshq.control.api.application import ControlApplication

        self._mesh = mesh
        self._api = ControlApplication(
            mesh, access or Access(DOMAIN), tokens, lambda: {"meshq": __version__, **about()}, look_every
        )
        self._server = AsgiServer()

    async def start(self, port: int, host: str = HOST) -> int:
        """Returns the port; 0 asks for a free one. Raises OSError if the port is taken."""
        port = await self._server.listen(host, port, self._api)
        self._mesh.trace_to(choose.spans(os.environ, {"service.name": SERVICE}, self._mesh.clock))
        await self._mesh.open()
        self._mesh.pictures.look_after()
        self._api.overview.look_after()
        return port

    async def close(self) -> None:
        self._api.overview.end_streams()
        await self._server.close(0.5)
        await self._api.overview.close()
        await self._mesh.close()


@dataclass(frozen=True, slots=True)
class ControlSettings:
    server: ServerSettings
    secrets: tuple[str, ...]
    """For the tokens with which containers register. Without a secret no container can register."""
    read_token: str
    """The read-only token; with "" everybody may read."""


def read_settings(environment: Mapping[str, str]) -> ControlSettings:
    """Raises BadSettings with every fault in the settings themselves."""
    faults: list[SettingFault] = []
    secrets: tuple[str, ...] = ()
    with noting(faults, "MESHQ_CONTROL_SECRET"):
        secrets = parse_secrets(environment.get("MESHQ_CONTROL_SECRET", ""))
    return ControlSettings(servers.read(environment, faults), secrets, environment.get("MESHQ_API_READ_TOKEN", ""))


async def run(given: ControlSettings, listen: str, port: int, hosts: Sequence[str]) -> None:
    """Serve on `listen` and `port` until SIGTERM. `hosts` are further names of this machine. Raises BadSettings."""
    settings = given.server
    logs.configure(settings.log_level, settings.log_format)
    servers.warn_about_unused(os.environ, "meshq control")
    stop = told_to_stop()
    beyond = listen != "localhost" and not ipaddress.ip_address(listen).is_loopback
    names = frozenset(host.lower() for host in hosts)
    access = Access(settings.domain, beyond, names, settings.api_token, given.read_token)
    mesh = mesh_at(settings.broker_url, settings.registry_url, settings.mesh, os.environ, SystemClock())
    await mesh.declare_shared()  # takes effect once the broker is connected
    tokens = Tokens(settings.mesh, given.secrets)
    control = Control(mesh, lambda: {"mesh": settings.mesh}, tokens=tokens, access=access)
    try:
        bound = await control.start(port, listen)
    except OSError as error:
        await control.close()
        raise BadSettings([SettingFault("--port", f"{listen} port {port}: {error.strerror or error}")]) from error
    logger.info("control API of mesh %s on http://%s", settings.mesh, show_server(listen, bound))
    if beyond and not settings.api_token:
        logger.warning(
            "the control API listens on other addresses than loopback and has no MESHQ_API_TOKEN, so it refuses every change"
        )
    if not tokens.secrets:
        logger.info("MESHQ_CONTROL_SECRET is not set, so containers without a sidecar cannot register")
    await stop.wait()
    logger.info("stopping")
    await control.close()
