"""The sidecar's connections to its app, and the app's health."""

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING
from urllib.parse import unquote

from meshq.adapters.http.address import LOCALHOST
from meshq.adapters.http.client import Client
from meshq.adapters.http.lazy_http2 import create_http2_client
from meshq.adapters.http.probe import probe, probe_grpc
from meshq.core.grpc import GRPC, HEALTH_PATH
from meshq.core.traffic.memory_budget import ResponseBufferBudget
from meshq.interfaces import HttpClient
from meshq.settings import Settings
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.links import LinkPool
from meshq_sidecar.inbound.service_queues import ServiceQueues
from meshq_sidecar.membership.health import UNHEALTHY_PROBE_INTERVAL_SECONDS, AppHealthMonitor, HealthCheckResult
from meshq_sidecar.membership.membership import Membership

if TYPE_CHECKING:
    from meshq.adapters.http.http2_client import Http2Client

logger = logging.getLogger(__name__)

PROBE_TIMEOUT_SECONDS = 2.0


class LocalApp:
    """Reaches the app over HTTP, gRPC or its links, and reports its health and capacity to membership and admission."""

    def __init__(
        self, settings: Settings, membership: Membership, admission: Admission, response_budget: ResponseBufferBudget
    ) -> None:
        self._settings = settings
        self._membership = membership
        self._admission = admission
        self.serving = asyncio.Event()
        """Set once the app can receive messages: it has an HTTP port, or has opened a link with handlers."""
        self._client: Client | None = None
        if settings.app_port is not None:
            self.serving.set()
            self._client = Client(
                LOCALHOST,
                settings.app_port,
                max_response=settings.max_body,
                max_header=settings.max_header,
                max_connections=settings.app_max_open,
                max_concurrency=settings.app_concurrency,
                awaits_cancelled=True,
                budget=admission.memory.budget,
            )
            self._client.on_limit_change = self._report_connection_limit
        self._grpc_port = settings.app_grpc_port or settings.app_port
        self._grpc_client: Http2Client | None = None
        self._probes_grpc = settings.app_health.partition("?")[0] == HEALTH_PATH
        self.links = LinkPool(
            self._client, settings.max_body, self._on_links_changed, response_budget, settings.max_stream_body
        )
        self.health = AppHealthMonitor(self._probe, self._on_health_change, admission.capacity.adjust)

    def select_client(self, protocol: str) -> HttpClient:
        """Return the transport for a `Request.protocol`. Other HTTP/2 requests follow gRPC if they are for its port."""
        if not protocol or self._grpc_port is None:
            return self.links
        if self._grpc_client is None:
            self._grpc_client = create_http2_client(
                LOCALHOST, self._grpc_port, max_response=self._settings.max_body, max_header=self._settings.max_header
            )
        is_http2_port = self._grpc_port == self._settings.app_port and self._grpc_client.has_connected
        return self._grpc_client if protocol == GRPC or is_http2_port else self.links

    def on_connection_refused(self, protocol: str) -> float:
        """Return the seconds to wait before the request is requeued.

        Only the probed port decides about health. The other may never open, and its calls must not stop all others.
        """
        if self._grpc_port == self._settings.app_port or (protocol == GRPC) == self._probes_grpc:
            self.health.on_connection_refused()
            return 0.0
        self.health.request_probe()
        return UNHEALTHY_PROBE_INTERVAL_SECONDS

    async def close(self) -> None:
        await self.links.close()
        if self._grpc_client is not None:
            await self._grpc_client.close()

    @property
    def connection_limit(self) -> int | None:
        """The observed number of HTTP connections that the app serves concurrently; None if unknown or irrelevant."""
        return None if self._client is None or self.links.is_serving else self._client.app_connection_limit

    @contextmanager
    def replacing(self) -> Iterator[None]:
        """Keep messages in their queues while the block stops the app, and afterwards until a new process is healthy.

        In-flight messages and outbound calls continue. Unlike a drain, this is reversible.
        """
        self.health.suspend()
        try:
            yield
        finally:
            self._membership.app_pause.resume()  # the new process does not know that the old one paused
            self.health.resume()

    async def serve_over_links(self, queues: ServiceQueues) -> None:
        """Start consuming once an app without an HTTP port opens a link with handlers. Until then, it only calls."""
        await self.serving.wait()
        self._membership.registration.set_majors(self._settings.served_majors)
        self._membership.state_machine.update(serves=True)
        await queues.serve()
        await self.health.run()

    @property
    def _is_draining(self) -> bool:
        return self._membership.state_machine.readiness_inputs.draining

    def _report_connection_limit(self) -> None:
        self._admission.set_connection_limit(self.connection_limit)

    def _on_links_changed(self, is_serving: bool) -> None:
        self._report_connection_limit()
        if is_serving:
            topics = ", ".join(f"{self._settings.service}@{major}" for major in self._settings.served_majors)
            logger.info("the app is receiving messages over its link (topics: %s)", topics)
            self.serving.set()
            self.health.request_probe()
        else:
            logger.info("the app closed the last link over which it received messages")
            if not self._is_draining:  # during a drain the sidecar closes the links itself
                self.health.on_connection_refused()

    async def _probe(self) -> HealthCheckResult:
        port = self._settings.app_port
        port_probe = None if port is None else partial(self._probe_port, port)
        return await self.links.check_health(
            PROBE_TIMEOUT_SECONDS, port_probe, port_expected=bool(self._settings.app_health)
        )

    async def _probe_port(self, port: int) -> HealthCheckResult:
        settings = self._settings
        path, host, token, headers = (
            settings.app_health,
            settings.app_host,
            settings.app_token,
            settings.app_health_headers,
        )
        if self._probes_grpc:
            service = unquote(path.partition("?service=")[2])
            result = await probe_grpc(self.select_client(GRPC), service, PROBE_TIMEOUT_SECONDS, token)
        else:
            result = await probe(port, path, PROBE_TIMEOUT_SECONDS, host, token, self._client, headers)
        if result.status == HTTPStatus.TOO_MANY_REQUESTS:
            return HealthCheckResult(overloaded=True)
        return HealthCheckResult(result.detail)

    def _on_health_change(self, healthy: bool, reason: str) -> None:
        if healthy:
            logger.info(
                "the app is ready, %s",
                "over its link" if self.links.is_serving else f"on port {self._settings.app_port}",
            )
        elif self.health.was_ever_healthy and not self._is_draining:  # drains and restarts are expected
            logger.warning("the app is not ready: %s; its messages stay in the queue", reason)
        self._membership.state_machine.update(healthy=healthy, ever_healthy=self.health.was_ever_healthy)
