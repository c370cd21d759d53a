"""Assembles the gateway: a sidecar that has no app and listens on the ports in the gateway configuration.

A gateway is therefore an ordinary service instance. Its health checks, metrics, traces, permissions and draining work
like a sidecar's, and its calls count towards autoscaling.
"""

import asyncio
import logging
import ssl
from base64 import b64encode
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from meshq.adapters.http.http2 import Http2Connection
from meshq.adapters.http.server import ClientContext, ConnectionTracker, Server
from meshq.adapters.http.server import Limits as HttpLimits
from meshq.adapters.tls import ServerTlsFiles, create_server_context, get_file_fingerprint, load_server_files
from meshq.core.diagnostics.findings import abbreviate_list, is_renewal_overdue
from meshq.core.ip import get_client_id
from meshq.core.scaling.deployment import KubernetesApiError
from meshq.core.traffic.limits import MemoryBudget, ResponseBufferBudget
from meshq.gateway import config
from meshq.gateway.access import AccessGuardFactory
from meshq.gateway.async_results import AsyncResults
from meshq.gateway.config import LoadedConfig
from meshq.gateway.forwarded_headers import Peer, build_network_matcher
from meshq.gateway.kube.controller import KubernetesController, ReplicaState
from meshq.gateway.matching import HostnameMap
from meshq.gateway.proxy import GatewayProxy
from meshq.gateway.rate_limit import SharedRateLimits
from meshq.gateway.rules import compile_config
from meshq.interfaces import Broker, Clock, HttpHandler, HttpServer, Registry, Store, Tracer
from meshq.settings import InvalidSettingsError, SettingError, Settings
from meshq.settings.ignored import find_non_default_fields, log_warnings
from meshq.settings.loader import variable_name
from meshq.tasks import BackgroundTasks
from meshq_sidecar.api.listeners import PortUnavailableError, listen_at, listen_for_admin
from meshq_sidecar.api.routes import AdminApi
from meshq_sidecar.app import ADMIN_LIMITS, Sidecar
from meshq_sidecar.outbound.proxy import OutboundProxy

if TYPE_CHECKING:
    from meshq.adapters.kubernetes import KubernetesClient, ServiceAccount

logger = logging.getLogger(__name__)

CONFIG_POLL_INTERVAL_SECONDS = 1.0
"""Interval between checks for changes to the configuration file and the files that it references."""
PORT_DRAIN_TIMEOUT_SECONDS = 30.0
"""Time allowed for in-flight requests to finish on a port that was removed from the configuration."""

IDLE_CLOSE_GRACE_SECONDS = 2.0
"""Time for which idle connections stay open after their port has stopped listening."""
RESULT_CONCURRENCY = 512
"""Overrides MESHQ_APP_CONCURRENCY, from which the sidecar derives its prefetch count for `mode: async` results."""
MAX_REPORTED_ERROR_CHARS = 1000
"""Maximum length of the error text that the gateway reports in its instance metadata."""

HandlerFactory = Callable[[int, Peer], HttpHandler]
TlsContexts = dict[int, ssl.SSLContext]
"""Port number to the TLS context that selects a listener's certificate by SNI."""


class PortSpec(NamedTuple):
    """A port number and the protocols that the port serves."""

    port: int
    is_tls: bool
    proxy_protocol: bool
    http2: bool = False


class CertificateValidity(NamedTuple):
    """The validity period of a listener's certificate."""

    listener: str
    not_before: datetime
    not_after: datetime


class GatewayListeners:
    """Opens and closes the gateway's TCP ports. Implements `meshq_sidecar.api.listeners.SidecarPorts`.

    Args:
        addresses: IP addresses to bind each port to.
        sources: The initial configuration.
        limits: Limits of the HTTP servers.
        max_memory_bytes: Memory budget for request and response bodies.
        handler_factory: Returns the request handler for a new connection, given the local port and the peer.

    Raises:
        InvalidSettingsError: A listener's TLS files cannot be loaded.
    """

    dns_error = "a gateway does not run a DNS server"

    def __init__(
        self,
        addresses: Sequence[str],
        sources: LoadedConfig,
        limits: HttpLimits,
        max_memory_bytes: int,
        handler_factory: HandlerFactory,
    ) -> None:
        self._addresses = addresses
        self._desired_ports = _get_port_specs(sources)
        self._is_trusted_proxy = build_network_matcher(sources.config.trusted_proxies)
        self._tls_contexts = load_tls_contexts(sources)
        self._limits = limits
        # Half of the memory is for pending requests (see proxy.py), a quarter for requests that are still being read,
        # and a quarter for responses.
        self._body_budget, self._response_budget = (
            MemoryBudget(max_memory_bytes * 3 // 4),
            ResponseBufferBudget(max_memory_bytes // 4),
        )
        self._connection_tracker = ConnectionTracker()
        self._handler_factory = handler_factory
        self._from_kubernetes = sources.config.kubernetes is not None
        self._lock = asyncio.Lock()
        self._started = False
        self._servers: dict[PortSpec, Server] = {}
        self.port_errors: Mapping[int, str] = {}
        """Port number to error message, for each configured port that could not be opened."""
        self._admin_server: HttpServer = Server(ADMIN_LIMITS)
        self._tasks = BackgroundTasks()

    async def open(self, settings: Settings, outbound: OutboundProxy, admin: AdminApi) -> None:
        """Open the admin port and the listeners' ports.

        Raises:
            PortUnavailableError: A port cannot be opened. Not raised for listeners that come from Kubernetes objects,
                because one team's invalid port must not stop the gateway for all teams.
        """
        try:
            # Open the admin port first, so that no listener can take it.
            await listen_for_admin(self._admin_server, settings.admin_port, admin)
            self._started = True
            await self._open_ports()
            if self.port_errors and not self._from_kubernetes:
                raise PortUnavailableError("; ".join(self.port_errors.values()))
        except PortUnavailableError:
            await self.close(0)
            raise

    async def reconfigure(self, sources: LoadedConfig, tls_contexts: TlsContexts) -> None:
        """Open and close ports to match a new configuration. Connections to unchanged ports stay open."""
        async with self._lock:
            self._desired_ports, self._is_trusted_proxy = (
                _get_port_specs(sources),
                build_network_matcher(sources.config.trusted_proxies),
            )
            self._tls_contexts |= tls_contexts  # merge: a draining port still needs its certificate
            if not self._started:
                return
            for port_spec in self._servers.keys() - self._desired_ports:
                server = self._servers.pop(port_spec)
                server.stop_listening()  # immediately: the port may be reopened with another protocol
                self._tasks.start(
                    server.close(PORT_DRAIN_TIMEOUT_SECONDS, IDLE_CLOSE_GRACE_SECONDS), f"close port {port_spec.port}"
                )
            await self._open_ports()

    async def retry_failed_ports(self) -> None:
        """Retry opening the ports listed in `port_errors`."""
        async with self._lock:
            if self._started and self.port_errors:
                await self._open_ports()

    async def _open_ports(self) -> None:
        port_errors = {}
        for port_spec in sorted(self._desired_ports - self._servers.keys()):
            try:
                await self._open_port(port_spec)
            except PortUnavailableError as error:
                port_errors[port_spec.port] = str(error)
        self.port_errors = port_errors

    async def _open_port(self, port_spec: PortSpec) -> None:
        """Listen on one port at every address, or raise PortUnavailableError."""
        http2 = Http2Connection if port_spec.http2 else None
        server = self._servers[port_spec] = Server(self._limits, self._response_budget, self._connection_tracker, http2)
        server.body_budget = self._body_budget
        tls = partial(self._tls_contexts.__getitem__, port_spec.port) if port_spec.is_tls else None
        listen = partial(
            server.listen_with_context,
            identify_client=partial(self._on_connection, port_spec),
            tls=tls,
            proxy_protocol=port_spec.proxy_protocol,
        )
        setting = "the Service's targetPort" if self._from_kubernetes else "the listener's port"
        try:
            for address in self._addresses:
                await listen_at(listen, address, port_spec.port, setting)
        except PortUnavailableError:
            await self._servers.pop(port_spec).close(0)
            raise

    def _on_connection(
        self, port_spec: PortSpec, transport: asyncio.Transport, proxied_address: str | None
    ) -> ClientContext:
        """Identify the client of a new connection and choose its request handler.

        `proxied_address` is the client address from the PROXY protocol header. It is used only if the peer is a trusted
        proxy.
        """
        peer = transport.get_extra_info("peername")  # None if the client has already reset the connection
        address = "" if peer is None else str(peer[0]).partition("%")[0]
        trusted = self._is_trusted_proxy(address)
        if proxied_address is not None and trusted:
            address = proxied_address
        # A load balancer has many clients, so the per-client connection limit does not apply to it.
        client = "" if proxied_address is None and trusted else get_client_id(address)
        tls = transport.get_extra_info("ssl_object")
        tls_info = () if tls is None else (_format_client_certificate(tls), tls.sni_hostname)
        return ClientContext(self._handler_factory(port_spec.port, Peer(address, port_spec.is_tls, *tls_info)), client)

    async def close_app_ports(self, timeout: float) -> None:
        async with self._lock:
            self._started = False  # prevents further ports from being opened
        await asyncio.gather(*(server.close(timeout, IDLE_CLOSE_GRACE_SECONDS) for server in self._servers.values()))

    async def close(self, timeout: float) -> None:
        await asyncio.gather(self.close_app_ports(timeout), self._admin_server.close(timeout))
        await self._tasks.close()


class _SniSslObject(ssl.SSLObject):
    """Server-side TLS connection that records the hostname from SNI."""

    sni_hostname = ""
    """The SNI hostname, in lower case."""


def _format_client_certificate(tls: ssl.SSLObject) -> bytes:
    """Return the client certificate as a `Client-Cert` header value (RFC 9440); empty if there is none."""
    der_bytes = tls.getpeercert(binary_form=True)
    return b"" if der_bytes is None else b":%b:" % b64encode(der_bytes)


def _get_port_specs(sources: LoadedConfig) -> set[PortSpec]:
    return {
        PortSpec(listener.port, listener.tls is not None, listener.proxy_protocol, listener.is_http2_enabled)
        for listener in sources.config.listeners
    }


def load_tls_contexts(sources: LoadedConfig) -> TlsContexts:
    """Load the listeners' certificates and return one TLS context for each TLS port.

    Raises:
        InvalidSettingsError: The TLS files of one or more listeners cannot be loaded.
    """
    contexts_by_port: dict[int, dict[str, ssl.SSLContext]] = {}
    errors = []
    for index, listener in enumerate(sources.config.listeners):
        if listener.tls is not None:
            files = ServerTlsFiles(*map(sources.resolve_path, listener.tls.files))
            try:
                contexts_by_port.setdefault(listener.port, {})[listener.hostname] = load_server_files(files).context
            except OSError as error:
                errors.append(SettingError(f"listeners[{index}].tls", str(error)))
    if errors:
        raise InvalidSettingsError(errors)
    http2_ports = {listener.port for listener in sources.config.listeners if listener.is_http2_enabled}
    return {port: _create_sni_context(contexts, port in http2_ports) for port, contexts in contexts_by_port.items()}


def read_certificate_validities(sources: LoadedConfig) -> list[CertificateValidity]:
    """Return the validity period of each listener's certificate, earliest expiry first.

    Certificates that cannot be read or parsed are skipped.
    """
    tls_listeners = [(item, item.tls.cert) for item in sources.config.listeners if item.tls is not None]
    if not tls_listeners:
        return []
    from meshq.kube.certificates import parse_validity  # lazy import: saves memory on gateways without TLS

    validities = []
    for listener, cert in tls_listeners:
        with suppress(OSError, ValueError):
            not_before, not_after = parse_validity(sources.resolve_path(cert).read_bytes())
            validities.append(CertificateValidity(listener.hostname or f"port {listener.port}", not_before, not_after))
    return sorted(validities, key=lambda item: item.not_after)


def _create_sni_context(contexts: Mapping[str, ssl.SSLContext], http2: bool) -> ssl.SSLContext:
    """Create a TLS context that selects one of `contexts` by SNI. With `http2`, it also offers h2 by ALPN."""
    hosts = HostnameMap(contexts)

    def select_context(connection: ssl.SSLObject, name: str | None, _: ssl.SSLContext) -> int | None:
        assert isinstance(connection, _SniSslObject), "guaranteed by sslobject_class below"
        connection.sni_hostname = (name or "").lower()
        selected = next(hosts.find(connection.sni_hostname), None)
        if selected is None:
            return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
        connection.context = selected
        return None

    sni_context = create_server_context()
    for context in (sni_context, *contexts.values()):
        context.set_alpn_protocols(["h2", "http/1.1"] if http2 else ["http/1.1"])
    sni_context.sslobject_class = _SniSslObject
    sni_context.sni_callback = select_context
    # OpenSSL takes the CAs from the selected context, but the verify mode from this one. All listeners on a port have
    # the same verify mode.
    sni_context.verify_mode = next(iter(contexts.values())).verify_mode
    return sni_context


def _is_valid_key_pair(cert: Path, key: Path) -> bool:
    """Return whether the certificate and key can be loaded together. Used as a `KeyPairValidator`."""
    try:
        load_server_files(ServerTlsFiles(cert, key))
    except OSError:
        return False
    return True


SIDECAR_ONLY_SETTINGS = (
    "api_token", "app_concurrency", "app_health", "app_host", "app_port", "app_timeout", "app_token", "dns_capture",
    "dns_port", "domain", "host_ports", "intercept", "origins", "passthrough", "port", "publish", "serves", "subscribe",
)  # fmt: skip
"""Settings for a sidecar's app or its loopback ports. A gateway has neither, so it ignores them."""


class Gateway:
    """One gateway replica.

    Args:
        sources: The gateway configuration.
        addresses: IP addresses to listen on.
        settings: Sidecar settings. Those in `SIDECAR_ONLY_SETTINGS` are ignored with a warning.
        broker: The message broker.
        registry: The service registry.
        store: Holds the results of `mode: async` requests and the shared rate limit usage.
        clock: The time source.
        spans: Records trace spans; None disables tracing.
        account: Kubernetes service account. Required if the routes come from Kubernetes objects.

    Raises:
        InvalidSettingsError: A file that the configuration references is unreadable or invalid.
    """

    def __init__(
        self,
        sources: LoadedConfig,
        addresses: Sequence[str],
        settings: Settings,
        broker: Broker,
        registry: Registry,
        store: Store,
        clock: Clock,
        *,
        tracer: Tracer | None = None,
        account: "ServiceAccount | None" = None,
    ) -> None:
        self._sources = sources
        # Fingerprint the files now, not when `_watch_config` starts: they may change during startup, which takes
        # seconds.
        self._file_stamps = _get_file_stamps(sources.files)
        self._certificate_validities = read_certificate_validities(sources)
        self._account = account
        self._cluster: KubernetesClient | None = None
        self._controller: KubernetesController | None = None
        self._shared_limits = SharedRateLimits(store, settings.service, clock.monotonic)
        self._guard_factory = AccessGuardFactory(clock.monotonic, self._shared_limits)
        self._clock = clock
        log_warnings(
            SettingError(variable_name(name), "is ignored, because it configures a sidecar and not a gateway")
            for name in find_non_default_fields(settings, SIDECAR_ONLY_SETTINGS)
        )
        self._settings = settings = replace(
            settings,
            app_port=None,
            subscribe=(),
            port=sources.config.listeners[0].port,
            app_concurrency=RESULT_CONCURRENCY,
        )
        self._max_pending_bytes = settings.max_memory // 2
        limits = HttpLimits(
            max_body=settings.max_body,
            max_header=settings.max_header,
            max_connections=2 * sources.config.limits.waiting,
            max_slow_request_bytes=settings.max_memory // 4,
        )
        self._listeners = GatewayListeners(
            addresses, sources, limits, settings.max_memory, lambda port, peer: self._proxy.get_handler(port, peer)
        )
        self.sidecar = Sidecar(settings, broker, registry, store, clock, listeners=self._listeners, tracer=tracer)
        self._async_results = AsyncResults(self.sidecar.requests.get_outcome, broker.secret)
        self._proxy = GatewayProxy(
            compile_config(sources, self._guard_factory),
            self.sidecar.caller,
            self._async_results,
            self._max_pending_bytes,
        )
        self._apply_limits(sources)
        self._tasks = BackgroundTasks()

    def _apply_limits(self, sources: LoadedConfig) -> None:
        max_pending = sources.config.limits.waiting
        self.sidecar.caller.request_reply.set_limits(max_pending, self._max_pending_bytes)
        self._proxy.set_max_pending(max_pending)

    async def start(self) -> None:
        """Load the routes from Kubernetes if configured, start serving, and watch the configuration file.

        Raises:
            PortUnavailableError: A port cannot be opened.
            KubernetesApiError: The initial listing of Kubernetes objects failed.
        """
        if self._account is not None:
            from meshq.adapters.kubernetes import KubernetesClient  # lazy import: saves 6 MB outside Kubernetes

            self._cluster = KubernetesClient(self._account)
            self._controller = KubernetesController(
                self._cluster, self._clock, self._sources, self._apply_config, _is_valid_key_pair
            )
            try:
                await self._controller.initial_sync()
            except KubernetesApiError:
                await self._cluster.close()
                raise
        await self.sidecar.start()
        if self._controller is not None:
            self._controller.start(self._get_replica_state)
        self._tasks.start(self._watch_config(), "watch the configuration file")

    async def drain(self) -> None:
        await self.sidecar.drain()

    async def stop(self) -> None:
        await self._tasks.close()
        if self._controller is not None:
            await self._controller.close()
        if self._cluster is not None:
            await self._cluster.close()
        await self.sidecar.stop()
        await self._shared_limits.close()
        await self._async_results.close()

    async def _apply_config(self, sources: LoadedConfig) -> None:
        """Apply a new configuration, running the slow steps in a thread. Raises InvalidSettingsError."""
        tls_contexts = await asyncio.to_thread(load_tls_contexts, sources)
        self._proxy.rules = await asyncio.to_thread(compile_config, sources, self._guard_factory)
        self._certificate_validities = await asyncio.to_thread(read_certificate_validities, sources)
        self._apply_limits(sources)
        await self._listeners.reconfigure(sources, tls_contexts)

    def _get_replica_state(self) -> ReplicaState:
        """Return the state that the Kubernetes controller needs from this replica.

        The leader, which writes object statuses, is the ready replica with the lowest instance ID. A replica that is
        missing from its own registry snapshot is never the leader, because that snapshot is inaccurate.
        """
        services, settings = self.sidecar.watcher.snapshot.services, self._settings
        gateway_service = services.get(settings.service)
        is_leader = gateway_service is not None and gateway_service.first_ready_id() == settings.instance
        return ReplicaState(frozenset(services), self._listeners.port_errors, is_leader)

    def _format_expiry_warning(self) -> str:
        """Return a warning about certificates that are overdue for renewal, or an empty string."""
        now = datetime.fromtimestamp(self._clock.mesh_ms() / 1000, UTC)
        overdue = [
            f"{listener} (expires {not_after:%Y-%m-%d})"
            for listener, not_before, not_after in self._certificate_validities
            if is_renewal_overdue(not_before, not_after, now)
        ]
        return f"renew the certificates of {abbreviate_list(overdue)}" if overdue else ""

    def _report_errors(self, *messages: str) -> None:
        """Publish this replica's errors in its instance metadata, for `meshq check` and the dashboard."""
        errors, watcher = [*messages, *self._listeners.port_errors.values()], self.sidecar.watcher
        if watcher.has_snapshot and (unknown_services := self._proxy.rules.services - watcher.snapshot.services.keys()):
            errors.append(
                f"routes refer to services that are not in the registry: {abbreviate_list(sorted(unknown_services))}"
            )
        summary = "; ".join(filter(None, errors))[:MAX_REPORTED_ERROR_CHARS]
        if summary != self.sidecar.registration.instance.metadata.get("error", ""):
            self.sidecar.registration.set_metadata({"error": summary} if summary else {})

    async def _watch_config(self) -> None:
        """Reload the configuration when its files change, and run other periodic maintenance.

        An invalid configuration is reported, and the previous one stays in effect. Each poll also refreshes stale JWKS
        key sets, retries ports that failed to open, and checks for expiring certificates.
        """
        file, files, last_stamps, last_error = self._sources.file, self._sources.files, self._file_stamps, ""
        port_errors: Mapping[int, str] = {}
        expiry_warning = ""
        while True:
            await asyncio.sleep(CONFIG_POLL_INTERVAL_SECONDS)
            for keys in self._guard_factory.stale_key_sets:
                await asyncio.to_thread(keys.refresh)
            await self._listeners.retry_failed_ports()
            for port, reason in self._listeners.port_errors.items():
                if port_errors.get(port) != reason:
                    logger.error("%s; retrying", reason)
            port_errors = self._listeners.port_errors
            previous_warning, expiry_warning = expiry_warning, self._format_expiry_warning()
            if expiry_warning and expiry_warning != previous_warning:
                logger.warning("%s", expiry_warning)
            self._report_errors(last_error and f"failed to reload {file}: {last_error}", expiry_warning)
            stamps = _get_file_stamps(files)
            if stamps == last_stamps:
                continue
            try:
                sources = await asyncio.to_thread(config.load_config, file)
                files = sources.files
                error_message = ""
                if (sources.config.kubernetes is None) is not (self._controller is None):
                    error_message = "`kubernetes` was added or removed, which requires a restart"
                elif self._controller is not None:
                    self._controller.set_base_config(sources)
                else:
                    await self._apply_config(sources)
            except InvalidSettingsError as error:
                error_message = "; ".join(map(str, error.errors))
            last_stamps = {path: stamps.get(path) or get_file_fingerprint(path) for path in files}
            if error_message and error_message != last_error:
                logger.error("failed to reload %s: %s; keeping the previous configuration", file, error_message)
            elif not error_message:
                logger.info("reloaded configuration from %s", file)
            last_error = error_message


def _get_file_stamps(files: Sequence[Path]) -> dict[Path, object]:
    return {file: get_file_fingerprint(file) for file in files}
