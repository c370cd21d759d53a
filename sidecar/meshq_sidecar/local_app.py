"""The sidecar's connections to its app, and the app's health."""

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http import HTTPStatus

from meshq.adapters.http.address import LOCALHOST
from meshq.adapters.http.client import Client
from meshq.adapters.http.probe import probe
from meshq.core.traffic.memory_budget import ResponseBufferBudget
from meshq.settings import Settings
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.links import LinkPool
from meshq_sidecar.inbound.service_queues import ServiceQueues
from meshq_sidecar.membership.health import AppHealthMonitor, HealthCheckResult
from meshq_sidecar.membership.membership import Membership

logger = logging.getLogger(__name__)

PROBE_TIMEOUT_SECONDS = 2.0


class LocalApp:
    """Reaches the app over HTTP or its links, and reports its health and capacity to membership and admission."""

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
        self.links = LinkPool(
            self._client, settings.max_body, self._on_links_changed, response_budget, settings.max_stream_body
        )
        self.health = AppHealthMonitor(self._probe, self._on_health_change, admission.capacity.adjust)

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
