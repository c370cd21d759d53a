"""Composition root of `meshq control`: builds the adapters from their URLs and runs the server."""

import ipaddress
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from meshq import __version__, backends
from meshq.control import DOMAIN, SERVICE
from meshq.control.api.authorization import ApiAccessRules
from meshq.control.mesh import ControlledMesh, ListQueues
from meshq.control.tokens import RegistrationTokens
from meshq.core.http.messages import HttpRequest, HttpResponse, RequestFailure
from meshq.core.names import format_host_port
from meshq.core.scaling.model import SAMPLE_INTERVAL_SECONDS
from meshq.http.probe import send_request
from meshq.interfaces import BlobStore, Broker, Clock, Registry, Store
from meshq.messaging.backpressure.full_backlogs import ListBindings
from meshq.runtime import logs
from meshq.runtime.clock import SystemClock
from meshq.runtime.metrics import PrometheusMetrics
from meshq.runtime.tasks import create_shutdown_event
from meshq.runtime.tls import SYSTEM_TLS_FILES, ClientTlsFiles
from meshq.scaling.on_demand import OnDemandSampler
from meshq.scaling.sampling.sampler import Sampler
from meshq.settings import InvalidSettingsError, SettingError, collect_errors, servers
from meshq.settings.control import DEFAULT_BACKLOG_BYTES, ControlSettings
from meshq.settings.servers import tls_files

if TYPE_CHECKING:
    from starlette.types import Receive, Scope, Send

    from meshq.broker.rabbitmq.management import ManagementQueueStats
    from meshq.control.api.application import ControlApplication
    from meshq.control.api.context import RestartApp

logger = logging.getLogger(__name__)

DEFAULT_HOST = "127.0.0.1"
MAX_CALL_BODY_BYTES = 10 * 2**30
"""The limit for the streamed body of an operator's call or event. It is the default of MESHQ_MAX_STREAM_BODY."""
MAX_CONNECTIONS = 1000
"""Any pod can connect, and each connection can buffer about 0.3 MiB before its request is authenticated."""
SHUTDOWN_TIMEOUT_SECONDS = 0.5
"""Time allowed for in-flight requests to complete at shutdown."""


def build_mesh_from_urls(
    broker_url: str, registry_url: str, mesh_name: str, environment: Mapping[str, str], clock: Clock
) -> ControlledMesh:
    """Build a mesh that connects to RabbitMQ and Redis.

    Args:
        broker_url: The broker's URL, or "" if none is configured.
        registry_url: The registry's URL, or "" if none is configured.
        mesh_name: The name of the mesh.
        environment: Environment variables, read for MESHQ_MANAGEMENT_URL, MESHQ_BLOB_URL and the TLS files.
        clock: The time source.

    Raises:
        InvalidSettingsError: Lists every invalid setting.
    """
    tls_config = tls_files(environment)
    errors: list[SettingError] = []
    broker: Broker | None = None
    registry: Registry | None = None
    store: Store | None = None
    list_queues: ListQueues | None = None
    list_bindings: ListBindings | None = None
    if broker_url:
        with collect_errors(errors, "MESHQ_BROKER_URL"):
            broker = backends.create_broker(broker_url, "meshq control", SERVICE, clock, tls_config)
    if broker is not None:
        with collect_errors(errors, "MESHQ_MANAGEMENT_URL"):
            management = build_management_reader(
                broker_url, environment.get("MESHQ_MANAGEMENT_URL", ""), clock, tls_config
            )
            list_queues = management.queues
            list_bindings = management.bindings
    if registry_url:
        with collect_errors(errors, "MESHQ_REGISTRY_URL"):
            registry, store = backends.create_registry_and_store(registry_url, mesh_name, clock, tls_config)
    blob_store: BlobStore | None = None
    with collect_errors(errors, "MESHQ_BLOB_URL"):
        blob_store = backends.create_blob_store(environment.get("MESHQ_BLOB_URL", ""), mesh_name)
    if errors:
        raise InvalidSettingsError(errors)
    return build_mesh(
        broker, registry, list_queues, clock, blob_store=blob_store, store=store, list_bindings=list_bindings
    )


def build_mesh(
    broker: Broker | None,
    registry: Registry | None,
    list_queues: ListQueues | None,
    clock: Clock,
    sample_interval: float = SAMPLE_INTERVAL_SECONDS,
    blob_store: BlobStore | None = None,
    store: Store | None = None,
    list_bindings: ListBindings | None = None,
) -> ControlledMesh:
    """Build a mesh from existing adapters.

    Args:
        broker: The broker, or None if none is configured.
        registry: The registry, or None if none is configured.
        list_queues: Lists the broker's queues with their statistics, or None if that is not possible.
        clock: The time source.
        sample_interval: Time between the autoscaler's samples of the queue statistics, in seconds.
        blob_store: The object store, or None if none is configured.
        store: The store that holds the job history, or None if none is configured.
        list_bindings: Lists an exchange's bindings. If it is None, queue depths and full backlogs are not reported.
    """
    scaling_sampler = None
    if list_queues is not None and registry is not None:
        scaling_sampler = OnDemandSampler(
            Sampler(list_queues, registry, clock, interval=sample_interval, publishes_decisions=False), clock
        )
    return ControlledMesh(
        broker=broker,
        registry=registry,
        clock=clock,
        metrics=PrometheusMetrics(),
        list_queues=list_queues,
        scaling_sampler=scaling_sampler,
        send_request=send_admin_request,
        blob_store=blob_store,
        store=store,
        list_bindings=list_bindings,
    )


async def send_admin_request(
    host: str, port: int, request: HttpRequest, timeout: float
) -> HttpResponse | RequestFailure:
    return await send_request(port, request, timeout, host=host)


def build_management_reader(
    broker_url: str, management_url: str, clock: Clock, tls: ClientTlsFiles = SYSTEM_TLS_FILES
) -> ManagementQueueStats:
    from meshq.broker.rabbitmq.management import ManagementQueueStats

    return ManagementQueueStats(broker_url, management_url, clock, tls)


class ControlServer:
    """The HTTP server of the control API.

    Args:
        mesh: The mesh to control. The server opens and closes it.
        get_extra_status: Returns additional fields for `/v1/status`.
        tokens: Validates registration tokens. If None, containers without a sidecar cannot register.
        access: The authorisation rules. Default: loopback only, without tokens.
        overview_interval: Time between updates of the overview, in seconds.
        restart_app: Restarts an app. Only `meshq dev` provides it.
        runs_schedules: Whether to send the jobs of the route policies' schedules.
        records_history: Whether the dashboard's history begins at startup, instead of at its first request.
        backlog_limit_bytes: The limit for each service's queued jobs, and for its queued events.
    """

    def __init__(
        self,
        mesh: ControlledMesh,
        get_extra_status: Callable[[], dict[str, Any]],
        *,
        tokens: RegistrationTokens | None = None,
        access: ApiAccessRules | None = None,
        overview_interval: float = SAMPLE_INTERVAL_SECONDS,
        restart_app: RestartApp | None = None,
        runs_schedules: bool = True,
        records_history: bool = True,
        backlog_limit_bytes: int = DEFAULT_BACKLOG_BYTES,
    ) -> None:
        # Imported lazily: CLI commands that connect directly to the mesh use this module but need no server.
        from meshq.http.asgi import AsgiServer, Limits

        self._mesh = mesh
        self._runs_schedules = runs_schedules
        self._records_history = records_history
        self._backlog_limit_bytes = backlog_limit_bytes
        self._access = access or ApiAccessRules(DOMAIN)
        self._tokens = tokens
        self._get_extra_status = get_extra_status
        self._overview_interval = overview_interval
        self._restart_app = restart_app
        self._api: ControlApplication | None = None
        self._server = AsgiServer(Limits(max_stream_body=MAX_CALL_BODY_BYTES, max_connections=MAX_CONNECTIONS))

    async def start(self, port: int, host: str = DEFAULT_HOST, *, defers_api: bool = False) -> int:
        """Start listening, connect to the mesh, and return the bound port.

        Args:
            port: The port to listen on; 0 selects a free port.
            host: The address to listen on.
            defers_api: Whether the caller calls `load_api` later. An earlier request loads the API itself.

        Raises:
            OSError: The port is in use.
        """
        if not defers_api:
            self._build_api()
        port = await self._server.listen(host, port, self._handle_request)
        self._mesh.set_tracer(backends.create_tracer(os.environ, {"service.name": SERVICE}, self._mesh.clock))
        await self._mesh.open(replies_to_lookups=True)
        self._mesh.registry_cache.start_polling()
        self._mesh.start_reporting_queue_depths(self._backlog_limit_bytes)
        self._mesh.start_sweeping_dead_letters()
        if self._runs_schedules:
            self._mesh.start_scheduler()
        self._mesh.start_sweeping()
        self._mesh.start_maintaining_jobs()
        if not defers_api:
            self.load_api()
        return port

    def load_api(self) -> None:
        """Build the API's routes, which blocks the event loop for a third of a second, and start the history."""
        api = self._build_api()
        if self._records_history:
            api.overview.start()

    def _build_api(self) -> ControlApplication:
        if self._api is None:
            from meshq.control.api.application import ControlApplication

            self._api = ControlApplication(
                mesh=self._mesh,
                access=self._access,
                tokens=self._tokens,
                get_extra_status=lambda: {"meshq": __version__, **self._get_extra_status()},
                overview_interval=self._overview_interval,
                restart_app=self._restart_app,
            )
        return self._api

    async def _handle_request(self, scope: Scope, receive: Receive, send: Send) -> None:
        await self._build_api()(scope, receive, send)

    async def close(self) -> None:
        if self._api is not None:
            self._api.overview.end_streams()
        await self._mesh.stop_dead_letter_operations()  # first, so that their clients get the results
        await self._server.close(SHUTDOWN_TIMEOUT_SECONDS)
        if self._api is not None:
            await self._api.overview.close()
        await self._mesh.close()


async def run(control_settings: ControlSettings, listen_address: str, port: int, hosts: Sequence[str]) -> None:
    """Serve the control API until SIGTERM.

    Args:
        control_settings: The result of `load_control_settings`.
        listen_address: The IP address to listen on, or `localhost`.
        port: The port to listen on.
        hosts: Additional host names to accept in the Host header.

    Raises:
        InvalidSettingsError: A server URL is invalid, or the port cannot be opened.
    """
    settings = control_settings.server
    logs.configure_logging(settings.log_level, settings.log_format)
    servers.warn_about_unused(os.environ, "meshq control")
    shutdown_event = create_shutdown_event()
    is_remotely_reachable = listen_address != "localhost" and not ipaddress.ip_address(listen_address).is_loopback
    allowed_hosts = frozenset(host.lower() for host in hosts)
    access_rules = ApiAccessRules(
        settings.domain,
        is_remotely_reachable,
        allowed_hosts,
        settings.api_token,
        settings.api_read_token,
        settings.is_read_token_required(is_remotely_reachable=is_remotely_reachable),
    )
    mesh = build_mesh_from_urls(settings.broker_url, settings.registry_url, settings.mesh, os.environ, SystemClock())
    await mesh.declare_shared_topology()  # takes effect once the broker is connected
    tokens = RegistrationTokens(settings.mesh, control_settings.secrets)
    control_server = ControlServer(
        mesh,
        lambda: {"mesh": settings.mesh},
        tokens=tokens,
        access=access_rules,
        runs_schedules=control_settings.runs_schedules,
        backlog_limit_bytes=control_settings.backlog_limit_bytes,
    )
    try:
        bound_port = await control_server.start(port, listen_address)
    except OSError as error:
        await control_server.close()
        raise InvalidSettingsError(
            [SettingError("--port", f"{listen_address} port {port}: {error.strerror or error}")]
        ) from error
    logger.info(
        "control API for mesh %s is listening on http://%s", settings.mesh, format_host_port(listen_address, bound_port)
    )
    if is_remotely_reachable and not settings.api_token:
        logger.warning(
            "the control API listens on a non-loopback address without MESHQ_API_TOKEN; all changes will be rejected"
        )
    if not tokens.secrets:
        logger.info("MESHQ_CONTROL_SECRET is not set, so containers without a sidecar cannot register")
    if not control_settings.runs_schedules:
        logger.info("schedules are off; MESHQ_SCHEDULES=1 turns them on")
    await shutdown_event.wait()
    logger.info("shutting down the control API")
    await control_server.close()
