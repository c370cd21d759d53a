"""The `meshq signals` server: samples the mesh, serves its decisions and optionally scales workloads."""

import asyncio
import logging
import os
import re
import secrets
import socket
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import uvloop

from meshq import __version__, backends
from meshq.broker.rabbitmq.management import ManagementQueueStats
from meshq.broker.rabbitmq.prometheus import PrometheusQueueStats
from meshq.core.http.hosts import is_loopback
from meshq.core.names import OPERATOR_NAME, format_host_port, make_instance_id, parse_topic
from meshq.core.protocol.topology import route_lookup_routing_key
from meshq.core.registry.instances import EMPTY_SNAPSHOT, Instance, Snapshot
from meshq.core.scaling.deployment import ScaleTarget
from meshq.core.scaling.model import SAMPLE_INTERVAL_SECONDS
from meshq.http.asgi import READ_ONLY_LIMITS, AsgiServer
from meshq.interfaces import Clock
from meshq.kube.api.errors import KubernetesApiError
from meshq.messaging.calls.client import RequestReplyClient
from meshq.messaging.discovery.directory import ServiceDirectory
from meshq.messaging.discovery.route_lookup import fetch_snapshot, reply_to_lookup
from meshq.messaging.sender import Sender
from meshq.runtime import logs
from meshq.runtime.clock import SystemClock
from meshq.runtime.metrics import METRICS_CONTENT_TYPE, PrometheusMetrics, SignalMetrics
from meshq.runtime.tasks import BackgroundTasks, create_shutdown_event, wait_for_event
from meshq.runtime.tls import ClientTlsFiles, ServerTlsFiles, load_server_files
from meshq.scaling.direct.drain_tracker import DrainTracker
from meshq.scaling.direct.scaler import DirectScaler, parse_targets
from meshq.scaling.http import ReadPermission, create_app
from meshq.scaling.keda import KedaScaler
from meshq.scaling.keda_grpc import Authorize, KedaServer
from meshq.scaling.keda_triggers import DeclaredTriggers
from meshq.scaling.sampling.sampler import ListQueues, Sampler
from meshq.scaling.signals import GAUGES, LABELS, iter_gauge_rows
from meshq.settings import InvalidSettingsError, SettingError, collect_errors, servers
from meshq.settings.loader import parse_flag
from meshq.settings.servers import ServerSettings, tls_files

if TYPE_CHECKING:
    from meshq.kube.api.client import KubernetesClient
    from meshq.kube.api.election import LeaderElection


logger = logging.getLogger(__name__)

LEASE_NAME = "meshq-signals"
ELECTION_DELAY_SECONDS = 30.0
"""How long a replica that starts while Redis is down leaves the Lease to older ones, which know the service times."""
SHUTDOWN_TIMEOUT_SECONDS = 1.0
"""Time allowed for in-flight requests to complete at shutdown."""

_SERVICE_PATTERN = re.compile(r"[a-z0-9-]{1,63}/[a-z0-9-]{1,63}", re.ASCII)


@dataclass(frozen=True, slots=True)
class SignalsSettings:
    """The configuration of `meshq signals`, read from the environment."""

    server: ServerSettings
    management_url: str
    """URL of the broker's management API. If empty, it is derived from the broker URL."""
    prometheus_urls: str
    """Comma-separated Prometheus URLs of all broker nodes, used instead of the management API if not empty."""
    targets: tuple[ScaleTarget, ...]
    """The Deployments that this server scales itself, without KEDA or an HPA (direct mode)."""
    scales_mesh_services: bool
    """Whether this server also scales the workloads of every MeshService that has a `scale` block."""
    tls: ServerTlsFiles | None
    """TLS files for the gRPC server, and for the External Metrics API unless `own_service` is set."""
    own_service: str
    """This server's Kubernetes Service as `namespace/name`.

    If set, the server manages the certificate and the APIService of the External Metrics API itself, and can
    verify KEDA's requests against the cluster's ScaledObjects.
    """


def read_settings(environment: Mapping[str, str]) -> SignalsSettings:
    """Parse and validate the settings in `environment`.

    Raises:
        InvalidSettingsError: One or more settings are invalid. The error lists all of them.
    """
    errors: list[SettingError] = []
    targets: tuple[ScaleTarget, ...] = ()
    with collect_errors(errors, "MESHQ_SIGNALS_DIRECT"):
        targets = parse_targets(environment.get("MESHQ_SIGNALS_DIRECT", ""))
    scales_mesh_services = False
    with collect_errors(errors, "MESHQ_SIGNALS_MESH_SERVICES"):
        scales_mesh_services = parse_flag(environment.get("MESHQ_SIGNALS_MESH_SERVICES") or "0")
    tls = _read_tls_files(environment, errors)
    service = environment.get("MESHQ_SIGNALS_SERVICE", "")
    if service and _SERVICE_PATTERN.fullmatch(service) is None:
        errors.append(SettingError("MESHQ_SIGNALS_SERVICE", f"{service[:80]!r} is not of the form namespace/name"))
    return SignalsSettings(
        server=servers.load_server_settings(environment, errors),  # raises if there are any errors
        management_url=environment.get("MESHQ_MANAGEMENT_URL", ""),
        prometheus_urls=environment.get("MESHQ_PROMETHEUS_URLS", ""),
        targets=targets,
        scales_mesh_services=scales_mesh_services,
        tls=tls,
        own_service=service,
    )


def _read_tls_files(environment: Mapping[str, str], errors: list[SettingError]) -> ServerTlsFiles | None:
    cert = environment.get("MESHQ_SIGNALS_CERT")
    key = environment.get("MESHQ_SIGNALS_KEY")
    client_ca = environment.get("MESHQ_SIGNALS_CLIENT_CA")
    if cert and key:
        return ServerTlsFiles(Path(cert), Path(key), Path(client_ca) if client_ca else None)
    if cert or key:
        message = "set both MESHQ_SIGNALS_CERT and MESHQ_SIGNALS_KEY, or neither"
        errors.append(SettingError("MESHQ_SIGNALS_CERT", message))
    if client_ca and not cert:
        message = "verifying client certificates requires TLS: set MESHQ_SIGNALS_CERT too"
        errors.append(SettingError("MESHQ_SIGNALS_CLIENT_CA", message))
    return None


def connect_in_cluster(environment: Mapping[str, str]) -> KubernetesClient:
    """Create a Kubernetes client from the pod's service account.

    The adapter is imported lazily, because most configurations do not need it.

    Raises:
        KubernetesApiError: The process is not running in a pod.
    """
    from meshq.kube.api.client import KubernetesClient, load_service_account

    return KubernetesClient(load_service_account(environment))


class SignalsPorts(NamedTuple):
    """The ports on which `meshq signals` listens."""

    grpc: int
    http: int
    https: int


class SignalsServer:
    """One replica of the autoscaling service.

    Args:
        settings: The validated configuration.
        clock: Source of monotonic and mesh time.
        environment: Environment variables, for the TLS files and the Kubernetes service account.
        connect_cluster: Creates a Kubernetes client. Called only if one is needed.

    Raises:
        InvalidSettingsError: A URL or TLS file in the settings is invalid.
    """

    def __init__(
        self,
        settings: SignalsSettings,
        clock: Clock,
        environment: Mapping[str, str] = os.environ,
        connect_cluster: Callable[[Mapping[str, str]], KubernetesClient] = connect_in_cluster,
    ) -> None:
        server = settings.server
        errors = list[SettingError]()
        client_tls = tls_files(environment)
        self._server_tls = None
        with collect_errors(errors, "MESHQ_REGISTRY_URL"):
            self._registry, self._store = backends.create_registry_and_store(
                server.registry_url, server.mesh, clock, client_tls
            )
        with collect_errors(errors, "MESHQ_BROKER_URL"):
            list_queues, get_stats_error = _create_stats_source(settings, clock, client_tls)
            self._broker = backends.create_broker(server.broker_url, "meshq signals", OPERATOR_NAME, clock, client_tls)
        if settings.tls is not None:
            with collect_errors(errors, "MESHQ_SIGNALS_CERT"):
                self._server_tls = load_server_files(settings.tls)
        if errors:
            raise InvalidSettingsError(errors)
        self.background_tasks: list[asyncio.Task[None]] = []
        """The background tasks. Until `close` is called, a task ends only if it crashes."""
        self._settings = settings
        self._clock = clock
        self._environment = environment
        self._connect_cluster = connect_cluster
        self._election: LeaderElection | None = None
        """Set if this server scales workloads itself. Nothing else needs a leader."""
        self._sampler = Sampler(
            list_queues,
            self._registry,
            clock,
            get_stats_error=get_stats_error,
            job_store=self._store.jobs,
        )
        self._tasks = BackgroundTasks()
        self._exit_stack = AsyncExitStack()

    async def start(self, host: str, ports: SignalsPorts) -> SignalsPorts:
        """Start the servers and the background tasks.

        Args:
            host: The address to bind.
            ports: The ports to bind; 0 selects a free port.

        Returns:
            The bound ports. `https` is 0 if HTTPS is not served.

        Raises:
            InvalidSettingsError: A port cannot be bound, or a setting needs the Kubernetes API outside a pod.
        """
        self._exit_stack.push_async_callback(self._store.close)
        self._exit_stack.push_async_callback(self._registry.close)
        await self._store.open()
        bound_ports = await self._serve(host, ports)
        self._start_task(self._sampler.run(), "sample the mesh")
        self._start_route_lookups()
        if self._settings.targets or self._settings.scales_mesh_services:
            self._start_direct_scaling()
        return bound_ports

    async def close(self) -> None:
        await self._tasks.close()  # first, because they use the Kubernetes clients
        await self._exit_stack.aclose()

    def _start_task(self, coroutine: Coroutine[Any, Any, None], name: str) -> None:
        self.background_tasks.append(self._tasks.start(coroutine, name))

    async def _serve(self, host: str, ports: SignalsPorts) -> SignalsPorts:
        sampler = self._sampler
        metrics = SignalMetrics(GAUGES, LABELS, lambda: iter_gauge_rows(sampler), self._is_leader, __version__)
        sampler.on_evaluation(metrics.record_evaluation)
        settings = self._settings
        permission = None
        if settings.server.is_read_token_required(is_remotely_reachable=not is_loopback(format_host_port(host, 0))):
            permission = ReadPermission(settings.server.api_read_token, settings.server.api_token)
        verifies_certificates = settings.tls is not None and settings.tls.client_ca is not None
        build_app = partial(create_app, sampler, metrics.render, METRICS_CONTENT_TYPE, self._clock)
        cluster = self._connect_kubernetes("MESHQ_SIGNALS_SERVICE") if settings.own_service else None
        authorize_keda = None
        if permission is not None and not verifies_certificates:
            authorize_keda = self._follow_keda_triggers(cluster)
        keda_server = KedaServer(KedaScaler(sampler), authorize_keda)
        http_server = AsgiServer(READ_ONLY_LIMITS)
        self._exit_stack.push_async_callback(keda_server.close)
        self._exit_stack.push_async_callback(http_server.close, SHUTDOWN_TIMEOUT_SECONDS)
        with _reporting_bind_error("--grpc-port", ports.grpc):
            grpc_port = await keda_server.start(host, ports.grpc, self._server_tls)
        with _reporting_bind_error("--http-port", ports.http):
            http_port = await http_server.listen(host, ports.http, build_app(permission))
        # The API server sends no token for an HPA. Its client certificate is the credential.
        if cluster is not None:
            from meshq.scaling.external_metrics.api_service import AggregatedApi

            aggregated_api = AggregatedApi(cluster, settings.own_service, self._clock)
            self._start_task(aggregated_api.run(), "manage the APIService")
            https_app = aggregated_api.restrict(build_app(None))
            context = aggregated_api.context
        elif self._server_tls is not None:
            https_app = build_app(None if verifies_certificates else permission)
            context = self._server_tls.context
        else:
            return SignalsPorts(grpc_port, http_port, https=0)
        with _reporting_bind_error("--https-port", ports.https):
            https_port = await http_server.listen(host, ports.https, https_app, context)
        return SignalsPorts(grpc_port, http_port, https_port)

    def _follow_keda_triggers(self, cluster: KubernetesClient | None) -> Authorize | None:
        """Return the check of KEDA's requests, or None if nothing distinguishes them from other clients'."""
        if cluster is None:
            logger.warning(
                "any client can read replica counts on the KEDA port, because ScaledObjects cannot be verified without "
                "MESHQ_SIGNALS_SERVICE; set that, or require client certificates with MESHQ_SIGNALS_CLIENT_CA"
            )
            return None
        triggers = DeclaredTriggers(cluster)
        self._start_task(triggers.run(), "follow the ScaledObjects")
        return triggers.check

    def _start_route_lookups(self) -> None:
        """While Redis is down, a service at zero replicas cannot send its routes, and without them it gets no work."""
        sender = Sender(
            service=OPERATOR_NAME,
            instance=make_instance_id(socket.gethostname(), secrets.token_hex(3)),
            broker=self._broker,
            snapshots=ServiceDirectory(self._sampler),
            clock=self._clock,
            metrics=PrometheusMetrics(),
        )
        client = RequestReplyClient(sender)
        client.inbox.on_lookup = lambda lookup: reply_to_lookup(sender, self._sampler.snapshot, lookup)
        client.open()
        self._exit_stack.push_async_callback(self._broker.close)
        self._tasks.start(self._broker.open(), "connect to the broker")
        self._tasks.start(self._inherit_snapshot(sender, client), "inherit a snapshot")

    async def _inherit_snapshot(self, sender: Sender, client: RequestReplyClient) -> None:
        """If Redis is down at startup, get the services from another replica or from the control API."""
        await asyncio.sleep(SAMPLE_INTERVAL_SECONDS)
        while self._sampler.snapshot is EMPTY_SNAPSHOT:
            snapshot = await fetch_snapshot(sender, client, route_lookup_routing_key(OPERATOR_NAME))
            if snapshot is not None and snapshot is not EMPTY_SNAPSHOT:
                self._sampler.inherit_snapshot(snapshot)
            await asyncio.sleep(SAMPLE_INTERVAL_SECONDS)

    def _is_leader(self) -> bool | None:
        return None if self._election is None else self._election.is_leader

    def _start_direct_scaling(self) -> None:
        """Elect the leader in Kubernetes, which scaling needs anyway, so that it continues while Redis is down."""
        from meshq.kube.api.election import LeaderElection

        variable = "MESHQ_SIGNALS_DIRECT" if self._settings.targets else "MESHQ_SIGNALS_MESH_SERVICES"
        cluster = self._connect_kubernetes(variable)
        self._election = LeaderElection(cluster, cluster.read_own_namespace(), LEASE_NAME)
        self._start_task(self._run_election(self._election, cluster), "leader election")

    async def _run_election(self, election: LeaderElection, cluster: KubernetesClient) -> None:
        while self._sampler.snapshot is EMPTY_SNAPSHOT:
            await wait_for_event(self._sampler.first_snapshot_event, ELECTION_DELAY_SECONDS)
        await election.run(lambda: self._scale_workloads(cluster))

    async def _scale_workloads(self, cluster: KubernetesClient) -> None:
        """Scale for one term as the leader. It starts afresh, because another leader may have changed the workloads."""
        settings = self._settings
        sampler = self._sampler
        drain_tracker = DrainTracker(
            lambda name: get_topic_instances(sampler.snapshot, name), self._registry.request_drain, self._clock
        )
        scaler = DirectScaler(sampler, cluster, settings.targets, drain_tracker)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(scaler.run())
            if settings.scales_mesh_services:
                from meshq.scaling.direct.mesh_services import MeshServiceScaling

                tasks.create_task(MeshServiceScaling(cluster, sampler, scaler).run())

    def _connect_kubernetes(self, variable: str) -> KubernetesClient:
        """Create a Kubernetes client, or raise InvalidSettingsError for the `variable` that requires it."""
        try:
            cluster = self._connect_cluster(self._environment)
        except KubernetesApiError as error:
            raise InvalidSettingsError([SettingError(variable, str(error))]) from error
        self._exit_stack.push_async_callback(cluster.close)
        return cluster


def get_topic_instances(snapshot: Snapshot, topic: str) -> Sequence[Instance]:
    """Return the instances of a topic, or of all major versions if `topic` is the name of a service."""
    service_name, _, _ = topic.partition(".")
    service = snapshot.services.get(service_name)
    if service is None:
        return []
    if topic == service.name:
        return service.instances
    _, major = parse_topic(topic)
    return service.get_instances(major)


def _create_stats_source(
    settings: SignalsSettings, clock: Clock, tls: ClientTlsFiles
) -> tuple[ListQueues, Callable[[], str]]:
    """Return two functions: one lists the broker's queues, and the other returns why statistics are incomplete.

    Raises:
        ValueError: A URL in the settings is invalid.
    """
    broker_url = settings.server.broker_url
    if settings.prometheus_urls:
        prometheus_stats = PrometheusQueueStats(broker_url, settings.prometheus_urls, clock, tls)
        return prometheus_stats.queues, lambda: prometheus_stats.error
    return ManagementQueueStats(broker_url, settings.management_url, clock, tls).queues, lambda: ""


@contextmanager
def _reporting_bind_error(option: str, port: int) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise InvalidSettingsError([SettingError(option, f"port {port}: {error.strerror or error}")]) from error


def run(host: str, ports: SignalsPorts) -> bool:
    """Run the server until it receives a shutdown signal or a background task crashes.

    Returns:
        True after a clean shutdown, False after a crash.

    Raises:
        InvalidSettingsError: The configuration is invalid.
    """
    settings = read_settings(os.environ)
    logs.configure_logging(settings.server.log_level, settings.server.log_format)
    servers.warn_about_unused(os.environ, "meshq signals")
    return uvloop.run(_run(settings, host, ports))


async def _run(settings: SignalsSettings, host: str, ports: SignalsPorts) -> bool:
    shutdown_event = create_shutdown_event()
    server = SignalsServer(settings, SystemClock())
    try:
        bound_ports = await server.start(host, ports)
        https_suffix = f", HTTPS on {bound_ports.https}" if bound_ports.https else ""
        logger.info(
            "autoscaling service for mesh %s is listening: KEDA on %s, HTTP on %d%s",
            settings.server.mesh,
            format_host_port(host, bound_ports.grpc),
            bound_ports.http,
            https_suffix,
        )
        for task in server.background_tasks:  # stop on a crash, rather than silently serving frozen values
            task.add_done_callback(lambda _: shutdown_event.set())
        await shutdown_event.wait()
        logger.info("shutting down the autoscaling service")
        return not any(task.done() for task in server.background_tasks)
    finally:
        await server.close()
