"""Assembles a gateway: a sidecar without an app that listens on the ports in the file. A gateway is thus an ordinary
service instance, with the same health, metrics, traces, rights and drain, and its calls count for scaling.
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
"""Seconds between checks for changes to the file and to the files that it names."""
PORT_DRAIN_TIMEOUT_SECONDS = 30.0
"""Seconds that requests get to finish on a port that was removed from the file."""

IDLE_CLOSE_GRACE_SECONDS = 2.0
"""Seconds that idle connections stay open when a port closes."""
RESULT_CONCURRENCY = 512
"""Replaces MESHQ_APP_CONCURRENCY, from which the sidecar derives its prefetch for the results of `mode: async`."""
MAX_REPORTED_ERROR_CHARS = 1000
"""The longest fault text reported to the mesh, in characters."""

HandlerFactory = Callable[[int, Peer], HttpHandler]
TlsContexts = dict[int, ssl.SSLContext]
"""Port -> the TLS context that picks a listener's certificate by SNI."""


class PortSpec(NamedTuple):
    """A port and its protocols."""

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
    """Listens on the file's ports at `addresses`; implements meshq_sidecar.api.listeners.SidecarPorts. `listen_with_context` returns
    the handler for a new connection to a port.
    """

    dns_error = "a gateway answers no names"

    def __init__(
        self,
        addresses: Sequence[str],
        sources: LoadedConfig,
        limits: HttpLimits,
        max_memory_bytes: int,
        handler_factory: HandlerFactory,
    ) -> None:
        """`max_memory_bytes`: bytes for bodies. Raises InvalidSettingsError."""
        self._addresses = addresses
        self._desired_ports = _get_port_specs(sources)
        self._is_trusted_proxy = build_network_matcher(sources.config.trusted_proxies)
        self._tls_contexts = load_tls_contexts(sources)
        self._limits = limits
        # Half is for waiting requests (edge.py), a quarter for requests being read, a quarter for answers.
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
        """The ports that are wanted and cannot be opened, and why."""
        self._admin_server: HttpServer = Server(ADMIN_LIMITS)
        self._tasks = BackgroundTasks()

    async def open(self, settings: Settings, outbound: OutboundProxy, admin: AdminApi) -> None:
        """Raises PortUnavailableError, except for ports from Kubernetes: one team's wrong port must not stop everybody."""
        try:
            await listen_for_admin(
                self._admin_server, settings.admin_port, admin
            )  # first, so that no listener takes it
            self._started = True
            await self._open_ports()
            if self.port_errors and not self._from_kubernetes:
                raise PortUnavailableError("; ".join(self.port_errors.values()))
        except PortUnavailableError:
            await self.close(0)
            raise

    async def reconfigure(self, sources: LoadedConfig, tls_contexts: TlsContexts) -> None:
        """Leaves the connections to unchanged ports open."""
        async with self._lock:
            self._desired_ports, self._is_trusted_proxy = (
                _get_port_specs(sources),
                build_network_matcher(sources.config.trusted_proxies),
            )
            self._tls_contexts |= tls_contexts  # merge: a closing port still needs its certificate
            if not self._started:
                return
            for port_spec in self._servers.keys() - self._desired_ports:
                server = self._servers.pop(port_spec)
                server.stop_listening()  # now, because the port may be wanted with another protocol
                self._tasks.start(
                    server.close(PORT_DRAIN_TIMEOUT_SECONDS, IDLE_CLOSE_GRACE_SECONDS), f"close port {port_spec.port}"
                )
            await self._open_ports()

    async def retry_failed_ports(self) -> None:
        """Retries the ports that could not be opened."""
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
        """Raises PortUnavailableError."""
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
        """`proxied_address` is the client address from the PROXY protocol. It counts only if the peer is trusted."""
        peer = transport.get_extra_info("peername")  # None: the client has reset the connection already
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
            self._started = False  # no port is opened any more
        await asyncio.gather(*(server.close(timeout, IDLE_CLOSE_GRACE_SECONDS) for server in self._servers.values()))

    async def close(self, timeout: float) -> None:
        await asyncio.gather(self.close_app_ports(timeout), self._admin_server.close(timeout))
        await self._tasks.close()


class _SniSslObject(ssl.SSLObject):
    """The server's end of a TLS connection."""

    sni_hostname = ""
    """The SNI host, in lower case."""


def _format_client_certificate(tls: ssl.SSLObject) -> bytes:
    """The client's certificate as a `Client-Cert` value (RFC 9440)."""
    der_bytes = tls.getpeercert(binary_form=True)
    return b"" if der_bytes is None else b":%b:" % b64encode(der_bytes)


def _get_port_specs(sources: LoadedConfig) -> set[PortSpec]:
    return {
        PortSpec(listener.port, listener.tls is not None, listener.proxy_protocol, listener.is_http2_enabled)
        for listener in sources.config.listeners
    }


def load_tls_contexts(sources: LoadedConfig) -> TlsContexts:
    """Raises InvalidSettingsError."""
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
    """The validity periods of all listeners' certificates, earliest expiry first."""
    tls_listeners = [(item, item.tls.cert) for item in sources.config.listeners if item.tls is not None]
    if not tls_listeners:
        return []
    from meshq.kube.certificates import parse_validity  # lazy: only TLS gateways should pay for its memory

    validities = []
    for listener, cert in tls_listeners:
        with suppress(OSError, ValueError):
            not_before, not_after = parse_validity(sources.resolve_path(cert).read_bytes())
            validities.append(CertificateValidity(listener.hostname or f"port {listener.port}", not_before, not_after))
    return sorted(validities, key=lambda item: item.not_after)


def _create_sni_context(contexts: Mapping[str, ssl.SSLContext], http2: bool) -> ssl.SSLContext:
    """A context that picks one of `contexts` by SNI in each handshake. With `http2` it also offers h2 by ALPN."""
    hosts = HostnameMap(contexts)

    def select_context(connection: ssl.SSLObject, name: str | None, _: ssl.SSLContext) -> int | None:
        assert isinstance(connection, _SniSslObject), "so says sslobject_class"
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
    # OpenSSL takes the CAs from the chosen context, but the verify mode from this one. All listeners of a port have the
    # same mode.
    sni_context.verify_mode = next(iter(contexts.values())).verify_mode
    return sni_context


def _is_valid_key_pair(cert: Path, key: Path) -> bool:
    """Implements meshq.gateway.kube.controller.KeyPairValidator."""
    try:
        load_server_files(ServerTlsFiles(cert, key))
    except OSError:
        return False
    return True


SIDECAR_ONLY_SETTINGS = (
    "api_token", "app_concurrency", "app_health", "app_host", "app_port", "app_timeout", "app_token", "dns_capture",
    "dns_port", "domain", "host_ports", "intercept", "origins", "passthrough", "port", "publish", "serves", "subscribe",
)  # fmt: skip
"""The settings that concern a sidecar's app or its loopback ports. A gateway has neither."""


class Gateway:
    """One replica. `settings` are a sidecar's, without an app; `addresses` are those to listen on. Raises InvalidSettingsError."""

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
        """`account` is needed if the routes come from Kubernetes."""
        self._sources = sources
        # Now, and not when `_watch_config` begins: the file may change during the start, which takes seconds.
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
        """Raises PortUnavailableError, KubernetesApiError."""
        if self._account is not None:
            from meshq.adapters.kubernetes import KubernetesClient  # saves other gateways 6 MB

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
        self._tasks.start(self._watch_config(), "follow the file")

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
        """Applies a new configuration, with the slow parts in a thread. Raises InvalidSettingsError."""
        tls_contexts = await asyncio.to_thread(load_tls_contexts, sources)
        self._proxy.rules = await asyncio.to_thread(compile_config, sources, self._guard_factory)
        self._certificate_validities = await asyncio.to_thread(read_certificate_validities, sources)
        self._apply_limits(sources)
        await self._listeners.reconfigure(sources, tls_contexts)

    def _get_replica_state(self) -> ReplicaState:
        """The ready gateway with the lowest id writes statuses. One that is missing from its own picture never does,
        because that picture is wrong.
        """
        services, settings = self.sidecar.watcher.snapshot.services, self._settings
        gateway_service = services.get(settings.service)
        is_leader = gateway_service is not None and gateway_service.first_ready_id() == settings.instance
        return ReplicaState(frozenset(services), self._listeners.port_errors, is_leader)

    def _format_expiry_warning(self) -> str:
        """A warning about the certificates that are overdue for renewal; "" for none."""
        now = datetime.fromtimestamp(self._clock.mesh_ms() / 1000, UTC)
        overdue = [
            f"{listener} (until {not_after:%Y-%m-%d})"
            for listener, not_before, not_after in self._certificate_validities
            if is_renewal_overdue(not_before, not_after, now)
        ]
        return f"renew the certificates of {abbreviate_list(overdue)}" if overdue else ""

    def _report_errors(self, *messages: str) -> None:
        """Reports this gateway's faults to the mesh, for `meshq check` and the dashboard."""
        errors, watcher = [*messages, *self._listeners.port_errors.values()], self.sidecar.watcher
        if watcher.has_snapshot and (unknown_services := self._proxy.rules.services - watcher.snapshot.services.keys()):
            errors.append(
                f"routes lead to services that the mesh has never seen: {abbreviate_list(sorted(unknown_services))}"
            )
        summary = "; ".join(filter(None, errors))[:MAX_REPORTED_ERROR_CHARS]
        if summary != self.sidecar.registration.instance.metadata.get("error", ""):
            self.sidecar.registration.set_metadata({"error": summary} if summary else {})

    async def _watch_config(self) -> None:
        """Reloads the file when it changes. If the new file is faulty, reports why and keeps the old configuration."""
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
                    logger.error("%s; trying again", reason)
            port_errors = self._listeners.port_errors
            previous_warning, expiry_warning = expiry_warning, self._format_expiry_warning()
            if expiry_warning and expiry_warning != previous_warning:
                logger.warning("%s", expiry_warning)
            self._report_errors(last_error and f"{file} has changed and is not used: {last_error}", expiry_warning)
            stamps = _get_file_stamps(files)
            if stamps == last_stamps:
                continue
            try:
                sources = await asyncio.to_thread(config.load_config, file)
                files = sources.files
                error_message = ""
                if (sources.config.kubernetes is None) is not (self._controller is None):
                    error_message = "`kubernetes` was added or removed, which needs a restart"
                elif self._controller is not None:
                    self._controller.set_base_config(sources)
                else:
                    await self._apply_config(sources)
            except InvalidSettingsError as error:
                error_message = "; ".join(map(str, error.errors))
            last_stamps = {path: stamps.get(path) or get_file_fingerprint(path) for path in files}
            if error_message and error_message != last_error:
                logger.error("%s has changed and is not used: %s", file, error_message)
            elif not error_message:
                logger.info("%s has changed and is used", file)
            last_error = error_message


def _get_file_stamps(files: Sequence[Path]) -> dict[Path, object]:
    return {file: get_file_fingerprint(file) for file in files}
