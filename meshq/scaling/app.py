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
from meshq.adapters import factory
from meshq.adapters.amqp.management import ManagementQueueStats
from meshq.adapters.amqp.prometheus import PrometheusQueueStats
from meshq.adapters.clock import SystemClock
from meshq.adapters.http.asgi import AsgiServer
from meshq.adapters.keda_grpc import KedaServer
from meshq.adapters.metrics import CONTENT_TYPE, SignalMetrics
from meshq.adapters.tls import ServerTlsFiles, load_server_files
from meshq.core.names import make_instance_id, parse_topic
from meshq.core.registry.instances import Instance, Snapshot
from meshq.core.scaling.deployment import KubernetesApiError
from meshq.interfaces import Clock
from meshq.scaling.direct import DirectScaler, DrainTracker, ScaledDeployment, parse_targets
from meshq.scaling.external_metrics import check_api_owner
from meshq.scaling.http import create_app
from meshq.scaling.keda import KedaScaler
from meshq.scaling.sampler import LeaderElection, ListQueues, Sampler
from meshq.scaling.signals import GAUGES, LABELS, iter_gauge_rows
from meshq.settings import InvalidSettingsError, SettingError, collect_errors, servers
from meshq.settings.servers import ServerSettings, tls_files
from meshq.tasks import BackgroundTasks, create_shutdown_event

if TYPE_CHECKING:
    from meshq.adapters.kubernetes import KubernetesClient


logger = logging.getLogger(__name__)

SHUTDOWN_TIMEOUT_SECONDS = 1.0
"""Seconds to answer the last requests."""

_SERVICE_PATTERN = re.compile(r"[a-z0-9-]{1,63}/[a-z0-9-]{1,63}", re.ASCII)


@dataclass(frozen=True, slots=True)
class SignalsSettings:
    server: ServerSettings
    management_url: str
    """The URL of the broker's management API; "" to guess it."""
    prometheus_urls: str
    """Comma-separated URLs of all broker nodes, to get figures without the management API; "" for none."""
    targets: tuple[ScaledDeployment, ...]
    """The Deployments to scale in direct mode."""
    tls: ServerTlsFiles | None
    """For the gRPC server and the API of external metrics."""
    service: str
    """This server's Kubernetes Service as `namespace/name`, to check whether another one serves the external metrics;
    "" skips the check.
    """


def read_settings(environment: Mapping[str, str]) -> SignalsSettings:
    """Raises InvalidSettingsError, which lists all faults at once."""
    errors: list[SettingError] = []
    targets: tuple[ScaledDeployment, ...] = ()
    with collect_errors(errors, "MESHQ_SIGNALS_DIRECT"):
        targets = parse_targets(environment.get("MESHQ_SIGNALS_DIRECT", ""))
    files = ("MESHQ_SIGNALS_CERT", "MESHQ_SIGNALS_KEY", "MESHQ_SIGNALS_CLIENT_CA")
    cert, key, client_ca = (Path(environment[name]) if environment.get(name) else None for name in files)
    if (cert is None) != (key is None):
        errors.append(
            SettingError("MESHQ_SIGNALS_CERT", "set both MESHQ_SIGNALS_CERT and MESHQ_SIGNALS_KEY, or neither")
        )
    if client_ca is not None and cert is None:
        errors.append(
            SettingError(
                "MESHQ_SIGNALS_CLIENT_CA",
                "checking the clients' certificates needs TLS: set MESHQ_SIGNALS_CERT too",
            )
        )
    service = environment.get("MESHQ_SIGNALS_SERVICE", "")
    if service and _SERVICE_PATTERN.fullmatch(service) is None:
        errors.append(SettingError("MESHQ_SIGNALS_SERVICE", f"{service[:80]!r} is not of the form namespace/name"))
    return SignalsSettings(
        servers.load_server_settings(environment, errors),
        environment.get("MESHQ_MANAGEMENT_URL", ""),
        environment.get("MESHQ_PROMETHEUS_URLS", ""),
        targets,
        None if cert is None or key is None else ServerTlsFiles(cert, key, client_ca),
        service,
    )


def connect_in_cluster(environment: Mapping[str, str]) -> "KubernetesClient":
    """Imports the adapter lazily, because most configurations do not need it. Raises KubernetesApiError outside a pod."""
    from meshq.adapters.kubernetes import KubernetesClient, load_service_account

    return KubernetesClient(load_service_account(environment))


class SignalsPorts(NamedTuple):
    grpc: int
    http: int
    https: int


class SignalsServer:
    """One replica of the server. `cluster` connects to Kubernetes if that is needed. Raises InvalidSettingsError."""

    def __init__(
        self,
        settings: SignalsSettings,
        clock: Clock,
        environment: Mapping[str, str] = os.environ,
        connect_cluster: Callable[[Mapping[str, str]], "KubernetesClient"] = connect_in_cluster,
    ) -> None:
        server, errors = settings.server, list[SettingError]()
        tls = tls_files(environment)
        self._tls = None
        with collect_errors(errors, "MESHQ_REGISTRY_URL"):
            self._registry = factory.create_registry(server.registry_url, server.mesh, clock, tls)
            self._store = factory.create_store(server.registry_url, server.mesh, clock, tls)
        with collect_errors(errors, "MESHQ_BROKER_URL"):
            list_queues, get_stats_error = _create_stats_source(settings, clock)
        if settings.tls is not None:
            with collect_errors(errors, "MESHQ_SIGNALS_CERT"):
                self._tls = load_server_files(settings.tls)
        if errors:
            raise InvalidSettingsError(errors)
        self.background_tasks: list[asyncio.Task[None]] = []
        """The background tasks. Before `close`, a task ends only if it crashes."""
        self._settings = settings
        self._clock = clock
        self._environment = environment
        self._connect_cluster = connect_cluster
        self._election = LeaderElection(self._store, make_instance_id(socket.gethostname(), secrets.token_hex(3)))
        self._sampler = Sampler(
            list_queues, self._registry, clock, election=self._election, get_stats_error=get_stats_error
        )
        self._stack = AsyncExitStack()

    async def start(self, host: str, ports: SignalsPorts) -> SignalsPorts:
        """Returns the bound ports; pass 0 for a free one. `https` is 0 if HTTPS is not served. Raises InvalidSettingsError."""
        tasks = BackgroundTasks()
        self._stack.push_async_callback(self._store.close)
        self._stack.push_async_callback(self._registry.close)
        self._stack.push_async_callback(tasks.close)
        await self._store.open()
        bound = await self._serve(host, ports)
        direct = await self._create_direct_scaler()
        self.background_tasks.append(tasks.start(self._election.run(), "hold the lease of the leader"))
        self.background_tasks.append(tasks.start(self._sampler.run(), "look at the mesh"))
        if direct is not None:
            self.background_tasks.append(tasks.start(direct.run(), "scale Deployments"))
        return bound

    async def close(self) -> None:
        await self._stack.aclose()

    async def _serve(self, host: str, ports: SignalsPorts) -> SignalsPorts:
        sampler = self._sampler
        metrics = SignalMetrics(
            GAUGES, LABELS, lambda: iter_gauge_rows(sampler), lambda: sampler.is_leader, __version__
        )
        sampler.on_evaluation(metrics.record_evaluation)
        app = create_app(sampler, metrics.render, CONTENT_TYPE)
        keda, http = KedaServer(KedaScaler(sampler)), AsgiServer()
        self._stack.push_async_callback(keda.close)
        self._stack.push_async_callback(http.close, SHUTDOWN_TIMEOUT_SECONDS)
        with _reporting_bind_error("--grpc-port", ports.grpc):
            grpc_port = await keda.start(host, ports.grpc, self._tls)
        with _reporting_bind_error("--http-port", ports.http):
            http_port = await http.listen(host, ports.http, app)
        if self._tls is None or not await self._owns_external_metrics():
            return SignalsPorts(grpc_port, http_port, 0)
        with _reporting_bind_error("--https-port", ports.https):
            https = await http.listen(host, ports.https, app, self._tls.context)
        return SignalsPorts(grpc_port, http_port, https)

    async def _create_direct_scaler(self) -> DirectScaler | None:
        """The direct mode, if there are Deployments to scale. Raises InvalidSettingsError."""
        if not self._settings.targets:
            return None
        drains = DrainTracker(
            lambda name: get_topic_instances(self._sampler.snapshot, name), self._registry.request_drain, self._clock
        )
        try:
            direct = DirectScaler(self._sampler, self._connect_kubernetes(), self._settings.targets, drains)
        except KubernetesApiError as error:
            raise InvalidSettingsError([SettingError("MESHQ_SIGNALS_DIRECT", str(error))]) from error
        try:
            conflicts = await direct.find_conflicts()
        except KubernetesApiError as error:
            logger.warning("%s; it is checked again before each change of replicas", error)
            return direct
        if conflicts:
            raise InvalidSettingsError([SettingError("MESHQ_SIGNALS_DIRECT", conflict) for conflict in conflicts])
        return direct

    def _connect_kubernetes(self) -> "KubernetesClient":
        cluster = self._connect_cluster(self._environment)
        self._stack.push_async_callback(cluster.close)
        return cluster

    async def _owns_external_metrics(self) -> bool:
        """False only if another Service is known to serve the cluster's external metrics."""
        own_service = self._settings.service
        if not own_service:
            return True
        try:
            reason = check_api_owner(await self._connect_kubernetes().get_external_metrics_server(), own_service)
        except KubernetesApiError as error:
            logger.warning("%s; so it is unknown whether another server has the external metrics", error)
            return True
        if reason:
            logger.error("%s; HTTPS is not served", reason)
        return not reason


def get_topic_instances(snapshot: Snapshot, name: str) -> Sequence[Instance]:
    service, major = parse_topic(name)
    return snapshot.services[service].get_instances(major) if service in snapshot.services else []


def _create_stats_source(settings: SignalsSettings, clock: Clock) -> tuple[ListQueues, Callable[[], str]]:
    """Returns two functions: one lists the broker's queues, one says why figures are missing. Raises ValueError."""
    broker = settings.server.broker_url
    if settings.prometheus_urls:
        prometheus = PrometheusQueueStats(broker, settings.prometheus_urls, clock)
        return prometheus.queues, lambda: prometheus.error
    return ManagementQueueStats(broker, settings.management_url, clock).queues, lambda: ""


@contextmanager
def _reporting_bind_error(option: str, port: int) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise InvalidSettingsError([SettingError(option, f"port {port}: {error.strerror or error}")]) from error


def run(host: str, ports: SignalsPorts) -> bool:
    """Returns False if the server failed. Raises InvalidSettingsError."""
    settings = read_settings(os.environ)
    logs.configure_logging(settings.server.log_level, settings.server.log_format)
    servers.warn_about_unused(os.environ, "meshq signals")
    return uvloop.run(_run(settings, host, ports))


async def _run(settings: SignalsSettings, host: str, ports: SignalsPorts) -> bool:
    stop = create_shutdown_event()
    server = SignalsServer(settings, SystemClock())
    try:
        bound = await server.start(host, ports)
        https = f", HTTPS on {bound.https}" if bound.https else ""
        logger.info(
            "signals of mesh %s: KEDA on %s:%d, HTTP on %d%s",
            settings.server.mesh,
            host,
            bound.grpc,
            bound.http,
            https,
        )
        for target in settings.targets:
            logger.info("%s follows %s", target.name, target.topic)
        for task in server.background_tasks:  # after a crash the server would go on serving frozen figures unnoticed
            task.add_done_callback(lambda _: stop.set())
        await stop.wait()
        logger.info("stopping")
        return not any(task.dequeued() for task in server.background_tasks)
    finally:
        await server.close()
