"""Assembles the gateway: a sidecar that has no app and listens on the ports in the gateway configuration.

A gateway is therefore an ordinary service instance. Its health checks, metrics, traces, permissions and draining work
like a sidecar's, and its calls count towards autoscaling.
"""

import asyncio
import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from meshq.core.diagnostics.findings import abbreviate_list, is_renewal_overdue
from meshq.core.names import InvalidNameError, format_service, qualify
from meshq.core.selectors import Address
from meshq.core.traffic.memory_budget import MemoryBudget
from meshq.gateway.access import AccessGuardFactory
from meshq.gateway.async_results import AsyncResults
from meshq.gateway.backend_client import BackendClient
from meshq.gateway.config.loader import load_config
from meshq.gateway.config.model import LoadedConfig
from meshq.gateway.kube.controller import KubernetesController, ReplicaState
from meshq.gateway.listeners import GatewayListeners
from meshq.gateway.proxy import GatewayProxy
from meshq.gateway.rate_limit import SharedRateLimits
from meshq.gateway.rules import compile_config
from meshq.gateway.tls import is_valid_key_pair, load_tls_contexts, read_certificate_validities
from meshq.http.client_pool import ClientPool
from meshq.http.connection import MIN_UPLOAD_RATE_UNDER_MEMORY_PRESSURE
from meshq.http.http1.client import Client
from meshq.http.server import Limits as HttpLimits
from meshq.interfaces import Broker, Clock, Registry, Store, Tracer
from meshq.kube.api.errors import KubernetesApiError
from meshq.runtime.tasks import BackgroundTasks
from meshq.runtime.tls import get_file_fingerprint
from meshq.settings import InvalidSettingsError, SettingError, Settings
from meshq.settings.ignored import find_non_default_fields, log_warnings
from meshq.settings.loader import variable_name
from meshq_sidecar.app import Sidecar

if TYPE_CHECKING:
    from meshq.gateway.auth.jwt_auth import JwksKeySet
    from meshq.kube.api.client import KubernetesClient, ServiceAccount

logger = logging.getLogger(__name__)

CONFIG_POLL_INTERVAL_SECONDS = 1.0
"""Interval between checks for changes to the configuration file and the files that it references."""
NEW_KEYS_WAIT_SECONDS = 1.0
"""How long a new configuration waits for the keys of a new token issuer, whose tokens get 503 until they arrive."""
MAX_REPORTED_ERROR_CHARS = 1000
"""Maximum length of the error text that the gateway reports in its instance metadata."""
MAX_BACKEND_CLIENTS = 4096
"""The number of endpoints outside the mesh for which the gateway keeps a connection pool."""
MAX_BUFFERED_RESPONSE_BYTES = 128 * 1024
"""A larger response from outside the mesh is streamed, which keeps the memory of each request small."""


SIDECAR_ONLY_SETTINGS = (
    "api_token",
    "app_concurrency",
    "app_grpc_port",
    "app_health",
    "app_health_headers",
    "app_health_failures",
    "app_health_interval",
    "app_health_successes",
    "app_health_timeout",
    "app_loopback",
    "capture",
    "pod_ips",
    "pod_ports",
    "app_host",
    "app_max_open",
    "app_port",
    "app_timeout",
    "app_token",
    "broker_consumer_timeout",
    "dns_port",
    "domain",
    "host_ports",
    "intercept",
    "origins",
    "passthrough",
    "paths",
    "port",
    "publish",
    "serves",
    "subscribe",
)
"""Settings for a sidecar's app or its loopback ports. A gateway has neither, so it ignores them."""


def load_valid_config(file: Path) -> LoadedConfig:
    """Read a gateway configuration, and check its routes and the files that it references.

    Raises:
        InvalidSettingsError: A file is unreadable or invalid.
    """
    loaded_config = load_config(file)
    # These two calls only validate: they raise if a certificate, an API key file or a JWKS file is invalid.
    load_tls_contexts(loaded_config)
    compile_config(loaded_config, AccessGuardFactory.for_validation())
    return loaded_config


class Gateway:
    """One gateway replica.

    Args:
        loaded_config: The gateway configuration.
        addresses: IP addresses to listen on.
        settings: Sidecar settings. Those in `SIDECAR_ONLY_SETTINGS` are ignored with a warning.
        broker: The message broker.
        registry: The service registry.
        store: Holds the results of `mode: async` requests and the shared rate limit usage.
        clock: The time source.
        tracer: Records trace spans; None disables tracing.
        account: Kubernetes service account. Required if the routes come from Kubernetes objects.

    Raises:
        InvalidSettingsError: A file that the configuration references is unreadable or invalid, or the configuration
            conflicts with `settings`.
    """

    def __init__(
        self,
        loaded_config: LoadedConfig,
        addresses: Sequence[str],
        settings: Settings,
        broker: Broker,
        registry: Registry,
        store: Store,
        clock: Clock,
        *,
        tracer: Tracer | None = None,
        account: ServiceAccount | None = None,
    ) -> None:
        _check_against_settings(loaded_config, settings)
        self._loaded_config = loaded_config
        # Fingerprint the files now, because they may change during startup, which takes seconds.
        self._file_fingerprints = _get_file_fingerprints(loaded_config.files)
        self._reload_error = ""
        self._certificate_validities = read_certificate_validities(loaded_config)
        self._service_account = account
        self._kubernetes_client: KubernetesClient | None = None
        self._controller: KubernetesController | None = None
        self._shared_rate_limits = SharedRateLimits(store.limits, settings.service, clock.monotonic)
        self._guard_factory = AccessGuardFactory(clock.monotonic, self._shared_rate_limits)
        self._clock = clock
        log_warnings(
            SettingError(variable_name(name), "is ignored, because it configures a sidecar and not a gateway")
            for name in find_non_default_fields(settings, SIDECAR_ONLY_SETTINGS)
        )
        settings = replace(
            settings,
            app_port=0,
            subscribe=(),
            port=loaded_config.config.listeners[0].port,
        )
        self._settings = settings
        memory = MemoryBudget(settings.max_memory)
        limits = HttpLimits(
            max_body=settings.max_body,
            max_stream_body=settings.max_stream_body,
            max_header_bytes=settings.max_header,
            max_connections=2 * loaded_config.config.limits.waiting,
            max_slow_request_bytes=settings.max_memory // 4,
            stream_write_timeout=settings.stream_idle_seconds,
        )
        self._listeners = GatewayListeners(
            addresses,
            loaded_config,
            limits,
            memory,
            handler_factory=lambda port, remote: self._proxy.get_handlers(port, remote),  # the proxy is created below
        )
        self.sidecar = Sidecar(
            settings,
            broker,
            registry,
            store,
            clock,
            listeners=self._listeners,
            tracer=tracer,
            reads_whole_mesh=True,
            memory=memory,
        )
        self.sidecar.caller.sender.body_store.min_upload_rate = MIN_UPLOAD_RATE_UNDER_MEMORY_PRESSURE
        jobs_api = self.sidecar.jobs_api
        self._async_results = AsyncResults(
            jobs_api.get_result_or_events, jobs_api.get_output, self.sidecar.signing_keys
        )
        create_client = partial(
            Client,
            max_response=MAX_BUFFERED_RESPONSE_BYTES,
            max_header=settings.max_header,
            max_connections=limits.max_connections,
            stream_idle_timeout=settings.stream_idle_seconds,
            is_local=False,
            memory=memory.outbound,
        )
        self._client_pool = ClientPool(create_client, MAX_BACKEND_CLIENTS)
        self._backend_client = BackendClient(self.sidecar.caller, self._client_pool)
        self._max_body_ceiling = limits.max_request_body
        self._proxy = GatewayProxy(
            compile_config(loaded_config, self._guard_factory), self._backend_client, self._async_results
        )
        self._apply_limits(loaded_config)
        self._tasks = BackgroundTasks()

    def _apply_limits(self, loaded_config: LoadedConfig) -> None:
        max_pending_requests = loaded_config.config.limits.waiting
        client = self.sidecar.caller.request_reply_client
        for calls in (client.calls, client.inbox.external_calls):
            calls.max_calls = max_pending_requests
        self._proxy.set_max_pending(max_pending_requests)
        self._proxy.live_uploads.configured_limit = loaded_config.config.limits.live_uploads
        max_body_bytes = loaded_config.config.limits.max_body
        self._proxy.default_max_body_bytes = self._settings.max_body if max_body_bytes is None else max_body_bytes

    async def start(self) -> None:
        """Load the routes from Kubernetes if configured, start serving, and watch the configuration file.

        Raises:
            PortUnavailableError: A port cannot be opened.
            KubernetesApiError: The initial listing of Kubernetes objects failed.
        """
        if self._service_account is not None:
            from meshq.kube.api.client import KubernetesClient  # lazy import: saves 6 MB outside Kubernetes

            self._kubernetes_client = KubernetesClient(self._service_account)
            self._controller = KubernetesController(
                cluster=self._kubernetes_client,
                clock=self._clock,
                base_config=self._loaded_config,
                apply_config=self._apply_config,
                is_valid_key_pair=is_valid_key_pair,
                set_endpoints=self._backend_client.set_endpoints,
                max_body_bytes=self._max_body_ceiling,
                has_namespaces=bool(self._settings.namespace),
            )
            try:
                await self._controller.initial_sync()
            except KubernetesApiError:
                await self._kubernetes_client.close()
                raise
        await asyncio.gather(*self._start_jwks_downloads(self._proxy.config.key_sets))
        await self.sidecar.start()
        if self._controller is not None:
            self._controller.start(self._get_replica_state)
        self._tasks.start(self._run_maintenance(), "watch the configuration file")

    async def drain(self) -> None:
        await self.sidecar.drain()

    async def stop(self) -> None:
        await self._tasks.close()
        if self._controller is not None:
            await self._controller.close()
        if self._kubernetes_client is not None:
            await self._kubernetes_client.close()
        await self.sidecar.stop()
        await self._proxy.close()
        await self._client_pool.close()
        await self._shared_rate_limits.close()
        await self._async_results.close()

    async def _apply_config(self, loaded_config: LoadedConfig) -> None:
        """Apply a new configuration, running the slow steps in a thread. Raises InvalidSettingsError."""
        tls_contexts = await asyncio.to_thread(load_tls_contexts, loaded_config)
        compiled_config = await asyncio.to_thread(compile_config, loaded_config, self._guard_factory)
        if downloads := self._start_jwks_downloads(compiled_config.key_sets - self._proxy.config.key_sets):
            await asyncio.wait(downloads, timeout=NEW_KEYS_WAIT_SECONDS)
        self._proxy.config = compiled_config
        self._certificate_validities = await asyncio.to_thread(read_certificate_validities, loaded_config)
        self._apply_limits(loaded_config)
        await self._listeners.reconfigure(loaded_config, tls_contexts)

    def _start_jwks_downloads(self, key_sets: frozenset[JwksKeySet]) -> list[asyncio.Task[None]]:
        """Start the downloads that are due. They run concurrently, so that a slow issuer delays nothing else."""
        return [self._tasks.start(keys.refresh(), "download a JWKS") for keys in key_sets if keys.is_stale]

    def _get_replica_state(self) -> ReplicaState:
        """Return the state that the Kubernetes controller needs from this replica.

        The leader, which writes object statuses, is the ready replica with the lowest instance ID. A replica that is
        missing from its own registry snapshot is never the leader, because that snapshot is inaccurate.
        """
        services = self.sidecar.watcher.snapshot.services
        settings = self._settings
        gateway_service = services.get(settings.service)
        is_leader = gateway_service is not None and gateway_service.first_ready_instance_id() == settings.instance
        # A finished Job remains registered until `meshq gc`, but says nothing about a Service of the same name.
        mesh_services = frozenset(name for name, record in services.items() if record.instances or record.served_majors)
        return ReplicaState(mesh_services, self._listeners.port_errors, is_leader)

    def _format_expiry_warning(self) -> str:
        """Return a warning about certificates that are overdue for renewal, or an empty string."""
        now = datetime.fromtimestamp(self._clock.mesh_ms() / 1000, UTC)
        overdue_certificates = [
            f"{listener} (expires {not_after:%Y-%m-%d})"
            for listener, not_before, not_after in self._certificate_validities
            if is_renewal_overdue(not_before, not_after, now)
        ]
        return f"renew the certificates of {abbreviate_list(overdue_certificates)}" if overdue_certificates else ""

    def _report_errors(self, expiry_warning: str) -> None:
        """Publish this replica's errors in its instance metadata, for `meshq check` and the dashboard."""
        errors = []
        if self._reload_error:
            errors.append(f"failed to reload {self._loaded_config.file}: {self._reload_error}")
        if self._controller is not None:
            errors += self._controller.problems
        errors += [expiry_warning, *self._listeners.port_errors.values()]
        watcher = self.sidecar.watcher
        errors += sorted(keys.error for keys in self._proxy.config.key_sets)
        services = {qualify(service, self._settings.namespace) for service in self._proxy.config.backend_services}
        unknown_services = services - watcher.snapshot.services.keys()
        if watcher.has_snapshot and unknown_services:
            names = abbreviate_list(sorted(map(format_service, unknown_services)))
            errors.append(f"routes refer to services that are not in the registry: {names}")
        summary = "; ".join(filter(None, errors))[:MAX_REPORTED_ERROR_CHARS]
        registration = self.sidecar.registration
        labels = {name: value for name, value in registration.instance.metadata.items() if name != "error"}
        if summary:
            labels["error"] = summary
        registration.set_metadata(labels)

    async def _run_maintenance(self) -> None:
        """Refresh stale JWKS key sets, retry failed ports, check certificate expiry and reload the configuration."""
        logged_port_errors: Mapping[int, str] = {}
        expiry_warning = ""
        while True:
            await asyncio.sleep(CONFIG_POLL_INTERVAL_SECONDS)
            self._start_jwks_downloads(self._proxy.config.key_sets)
            await self._listeners.retry_failed_ports()
            for port, reason in self._listeners.port_errors.items():
                if logged_port_errors.get(port) != reason:
                    logger.error("%s; retrying", reason)
            logged_port_errors = self._listeners.port_errors
            previous_warning = expiry_warning
            expiry_warning = self._format_expiry_warning()
            if expiry_warning and expiry_warning != previous_warning:
                logger.warning("%s", expiry_warning)
            self._report_errors(expiry_warning)
            await self._reload_if_changed()

    async def _reload_if_changed(self) -> None:
        """Reload the configuration if one of its files has changed. If it is invalid, the previous one stays."""
        file = self._loaded_config.file
        files = list(self._file_fingerprints)
        fingerprints = _get_file_fingerprints(files)
        if fingerprints == self._file_fingerprints:
            return
        error_message = ""
        try:
            loaded_config = await asyncio.to_thread(load_config, file)
            files = loaded_config.files
            _check_against_settings(loaded_config, self._settings)
            if (loaded_config.config.kubernetes is None) != (self._controller is None):
                error_message = "the `kubernetes` section was added or removed, which requires a restart"
            elif self._controller is not None:
                self._controller.set_base_config(loaded_config)
            else:
                await self._apply_config(loaded_config)
        except InvalidSettingsError as error:
            error_message = "; ".join(map(str, error.errors))
        # Keep the fingerprints from before the reload, so that a change during it causes another.
        self._file_fingerprints = {path: fingerprints.get(path) or get_file_fingerprint(path) for path in files}
        if not error_message:
            logger.info("reloaded configuration from %s", file)
        elif error_message != self._reload_error:
            logger.error("failed to reload %s: %s; keeping the previous configuration", file, error_message)
        self._reload_error = error_message


def _check_against_settings(loaded_config: LoadedConfig, settings: Settings) -> None:
    """Raise InvalidSettingsError if a `maxBody` is too high, or a backend has a namespace and the gateway has none."""
    config = loaded_config.config
    ceiling = max(settings.max_body, settings.max_stream_body)
    sizes = {"limits": config.limits.max_body} | {
        f"routes[{route_index}].rules[{rule_index}]": rule.max_body
        for route_index, route in enumerate(config.routes)
        for rule_index, rule in enumerate(route.rules)
    }
    errors = [
        SettingError(
            f"{location}.maxBody",
            f"{size} bytes exceeds MESHQ_MAX_STREAM_BODY ({ceiling} bytes): lower it, or raise that setting",
        )
        for location, size in sizes.items()
        if size is not None and size > ceiling
    ]
    for backend in dict.fromkeys(config.backends):
        try:
            if isinstance(backend, Address):
                backend.qualify(settings.namespace)
        except InvalidNameError as error:
            errors.append(SettingError("routes", str(error)))
    if errors:
        raise InvalidSettingsError(errors)


def _get_file_fingerprints(files: Sequence[Path]) -> dict[Path, object]:
    return {file: get_file_fingerprint(file) for file in files}
