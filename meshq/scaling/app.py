"""The `meshq signals` program: samples a mesh, serves the decisions and, if configured, scales Deployments."""

import asyncio
import logging
import os
import re
import secrets
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import uvloop

from meshq import __version__, logs
from meshq.adapters import factory as choose
from meshq.adapters.amqp.management import RabbitStats
from meshq.adapters.amqp.prometheus import RabbitPrometheus
from meshq.adapters.clock import SystemClock
from meshq.adapters.http.asgi import AsgiServer
from meshq.adapters.keda_grpc import KedaServer
from meshq.adapters.metrics import CONTENT_TYPE, SignalMetrics
from meshq.adapters.tls import ServerFiles, load_server_files
from meshq.core.names import instance_id, parse_topic
from meshq.core.registry.instances import Instance, Snapshot
from meshq.core.scaling.deployment import ClusterFault
from meshq.interfaces import Clock
from meshq.scaling.direct import DirectScaler, Drains, ScaledDeployment, parse_targets
from meshq.scaling.external_metrics import why_not_served
from meshq.scaling.http import create_app
from meshq.scaling.keda import KedaScaler
from meshq.scaling.sampler import Leading, ListQueues, Sampler
from meshq.scaling.signals import GAUGES, LABELS, rows
from meshq.settings import BadSettings, SettingFault, noting, servers
from meshq.settings.servers import ServerSettings, tls_files
from meshq.tasks import Tasks, told_to_stop

if TYPE_CHECKING:
    from meshq.adapters.kubernetes import Kubernetes


logger = logging.getLogger(__name__)

LAST_ANSWERS = 1.0
"""Seconds to answer the last requests."""

_SERVICE = re.compile(r"[a-z0-9-]{1,63}/[a-z0-9-]{1,63}", re.ASCII)


@dataclass(frozen=True, slots=True)
class SignalsSettings:
    server: ServerSettings
    management_url: str
    """The URL of the broker's management API; "" to guess it."""
    prometheus_urls: str
    """Comma-separated URLs of all broker nodes, to get figures without the management API; "" for none."""
    targets: tuple[ScaledDeployment, ...]
    """The Deployments to scale in direct mode."""
    tls: ServerFiles | None
    """For the gRPC server and the API of external metrics."""
    service: str
    """This server's Kubernetes Service as `namespace/name`, to check whether another one serves the external metrics;
    "" skips the check.
    """


def read_settings(environment: Mapping[str, str]) -> SignalsSettings:
    """Raises BadSettings, which lists all faults at once."""
    faults: list[SettingFault] = []
    targets: tuple[ScaledDeployment, ...] = ()
    with noting(faults, "MESHQ_SIGNALS_DIRECT"):
        targets = parse_targets(environment.get("MESHQ_SIGNALS_DIRECT", ""))
    files = ("MESHQ_SIGNALS_CERT", "MESHQ_SIGNALS_KEY", "MESHQ_SIGNALS_CLIENT_CA")
    cert, key, client_ca = (Path(environment[name]) if environment.get(name) else None for name in files)
    if (cert is None) != (key is None):
        faults.append(
            SettingFault("MESHQ_SIGNALS_CERT", "set both MESHQ_SIGNALS_CERT and MESHQ_SIGNALS_KEY, or neither")
        )
    if client_ca is not None and cert is None:
        faults.append(
            SettingFault(
                "MESHQ_SIGNALS_CLIENT_CA",
                "checking the clients' certificates needs TLS: set MESHQ_SIGNALS_CERT too",
            )
        )
    service = environment.get("MESHQ_SIGNALS_SERVICE", "")
    if service and _SERVICE.fullmatch(service) is None:
        faults.append(SettingFault("MESHQ_SIGNALS_SERVICE", f"{service[:80]!r} is not of the form namespace/name"))
    return SignalsSettings(
        servers.read(environment, faults),
        environment.get("MESHQ_MANAGEMENT_URL", ""),
        environment.get("MESHQ_PROMETHEUS_URLS", ""),
        targets,
        None if cert is None or key is None else ServerFiles(cert, key, client_ca),
        service,
    )


def kubernetes_of_pod(environment: Mapping[str, str]) -> "Kubernetes":
    """Imports the adapter lazily, because most configurations do not need it. Raises ClusterFault outside a pod."""
    from meshq.adapters.kubernetes import Kubernetes, in_cluster

    return Kubernetes(in_cluster(environment))


class SignalsPorts(NamedTuple):
    grpc: int
    http: int
    https: int


class SignalsServer:
    """One replica of the server. `cluster` connects to Kubernetes if that is needed. Raises BadSettings."""

    def __init__(
        self,
        settings: SignalsSettings,
        clock: Clock,
        environment: Mapping[str, str] = os.environ,
        cluster: Callable[[Mapping[str, str]], "Kubernetes"] = kubernetes_of_pod,
    ) -> None:
        server, faults = settings.server, list[SettingFault]()
        tls = tls_files(environment)
        self._tls = None
        with noting(faults, "MESHQ_REGISTRY_URL"):
            self._registry = choose.registry(server.registry_url, server.mesh, clock, tls)
            self._store = choose.store(server.registry_url, server.mesh, clock, tls)
        with noting(faults, "MESHQ_BROKER_URL"):
            queues, missing = _figures(settings, clock)
        if settings.tls is not None:
            with noting(faults, "MESHQ_SIGNALS_CERT"):
                self._tls = load_server_files(settings.tls)
        if faults:
            raise BadSettings(faults)
        self.work: list[asyncio.Task[None]] = []
        """The background tasks. Before `close`, a task ends only if it crashes."""
        self._settings = settings
        self._clock = clock
        self._environment = environment
        self._cluster = cluster
        self._role = Leading(self._store, instance_id(socket.gethostname(), secrets.token_hex(3)))
        self._sampler = Sampler(queues, self._registry, clock, role=self._role, missing=missing)
        self._stack = AsyncExitStack()

    async def start(self, listen: str, ports: SignalsPorts) -> SignalsPorts:
        """Returns the bound ports; pass 0 for a free one. `https` is 0 if HTTPS is not served. Raises BadSettings."""
        tasks = Tasks()
        self._stack.push_async_callback(self._store.close)
        self._stack.push_async_callback(self._registry.close)
        self._stack.push_async_callback(tasks.close)
        await self._store.open()
        bound = await self._serve(listen, ports)
        direct = await self._direct()
        self.work.append(tasks.start(self._role.run(), "hold the lease of the leader"))
        self.work.append(tasks.start(self._sampler.run(), "look at the mesh"))
        if direct is not None:
            self.work.append(tasks.start(direct.run(), "scale Deployments"))
        return bound

    async def close(self) -> None:
        await self._stack.aclose()

    async def _serve(self, listen: str, ports: SignalsPorts) -> SignalsPorts:
        sampler = self._sampler
        metrics = SignalMetrics(GAUGES, LABELS, lambda: rows(sampler), lambda: sampler.leading, __version__)
        sampler.on_look(metrics.pass_took)
        app = create_app(sampler, metrics.render, CONTENT_TYPE)
        keda, http = KedaServer(KedaScaler(sampler)), AsgiServer()
        self._stack.push_async_callback(keda.close)
        self._stack.push_async_callback(http.close, LAST_ANSWERS)
        with _binding("--grpc-port", ports.grpc):
            grpc_port = await keda.start(listen, ports.grpc, self._tls)
        with _binding("--http-port", ports.http):
            http_port = await http.listen(listen, ports.http, app)
        if self._tls is None or not await self._is_ours():
            return SignalsPorts(grpc_port, http_port, 0)
        with _binding("--https-port", ports.https):
            https = await http.listen(listen, ports.https, app, self._tls.context)
        return SignalsPorts(grpc_port, http_port, https)

    async def _direct(self) -> DirectScaler | None:
        """The direct mode, if there are Deployments to scale. Raises BadSettings."""
        if not self._settings.targets:
            return None
        drains = Drains(lambda name: instances(self._sampler.picture, name), self._registry.order_drain, self._clock)
        try:
            direct = DirectScaler(self._sampler, self._kubernetes(), self._settings.targets, drains)
        except ClusterFault as fault:
            raise BadSettings([SettingFault("MESHQ_SIGNALS_DIRECT", str(fault))]) from fault
        try:
            conflicts = await direct.conflicts()
        except ClusterFault as fault:
            logger.warning("%s; it is checked again before each change of replicas", fault)
            return direct
        if conflicts:
            raise BadSettings([SettingFault("MESHQ_SIGNALS_DIRECT", conflict) for conflict in conflicts])
        return direct

    def _kubernetes(self) -> "Kubernetes":
        cluster = self._cluster(self._environment)
        self._stack.push_async_callback(cluster.close)
        return cluster

    async def _is_ours(self) -> bool:
        """False only if another Service is known to serve the cluster's external metrics."""
        own = self._settings.service
        if not own:
            return True
        try:
            reason = why_not_served(await self._kubernetes().external_metrics(), own)
        except ClusterFault as fault:
            logger.warning("%s; so it is unknown whether another server has the external metrics", fault)
            return True
        if reason:
            logger.error("%s; HTTPS is not served", reason)
        return not reason


def instances(picture: Snapshot, name: str) -> Sequence[Instance]:
    service, major = parse_topic(name)
    return picture.services[service].of_major(major) if service in picture.services else []


def _figures(settings: SignalsSettings, clock: Clock) -> tuple[ListQueues, Callable[[], str]]:
    """Returns two functions: one lists the broker's queues, one says why figures are missing. Raises ValueError."""
    broker = settings.server.broker_url
    if settings.prometheus_urls:
        prometheus = RabbitPrometheus(broker, settings.prometheus_urls, clock)
        return prometheus.queues, lambda: prometheus.fault
    return RabbitStats(broker, settings.management_url, clock).queues, lambda: ""


@contextmanager
def _binding(option: str, port: int) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise BadSettings([SettingFault(option, f"port {port}: {error.strerror or error}")]) from error


def run(listen: str, ports: SignalsPorts) -> bool:
    """Returns False if the server failed. Raises BadSettings."""
    settings = read_settings(os.environ)
    logs.configure(settings.server.log_level, settings.server.log_format)
    servers.warn_about_unused(os.environ, "meshq signals")
    return uvloop.run(_run(settings, listen, ports))


async def _run(settings: SignalsSettings, listen: str, ports: SignalsPorts) -> bool:
    stop = told_to_stop()
    server = SignalsServer(settings, SystemClock())
    try:
        bound = await server.start(listen, ports)
        https = f", HTTPS on {bound.https}" if bound.https else ""
        logger.info(
            "signals of mesh %s: KEDA on %s:%d, HTTP on %d%s",
            settings.server.mesh,
            listen,
            bound.grpc,
            bound.http,
            https,
        )
        for target in settings.targets:
            logger.info("%s follows %s", target.name, target.topic)
        for task in server.work:  # after a crash the server would go on serving frozen figures unnoticed
            task.add_done_callback(lambda _: stop.set())
        await stop.wait()
        logger.info("stopping")
        return not any(task.done() for task in server.work)
    finally:
        await server.close()
