"""The pool of links: multiplexed connections from the SDK that carry calls in both directions, instead of HTTP.

An app may open several links, for example one per worker process. Each message goes to the link with the fewest pending
requests, among those that passed the last health check. While a serving link (one with handlers) is open, the app's
HTTP port receives only requests that no handler matches, and only if the app announced a server on that port. When the
last serving link closes, all requests go to the port again. WebSockets are routed like any other request.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from meshq.core.delivery.paths import DeclaredRoute, parse_declared_routes
from meshq.core.errors import Code, problem_error
from meshq.core.http.messages import (
    FailureKind,
    HttpRequest,
    HttpResponse,
    RequestFailure,
    get_header,
    problem_response,
)
from meshq.core.protocol.wire import DecodeError
from meshq.core.traffic.memory_budget import MemoryBudget
from meshq.interfaces import HttpClient, HttpExchange, StreamFilter
from meshq.link import frames
from meshq.link.connection import Link, LinkExchange, ResponseCallback
from meshq.runtime.request_queue import RequestQueue
from meshq.runtime.tasks import noop
from meshq_sidecar.membership.health import HealthCheckResult

UPGRADE_REQUIRED = 426
NOT_FOUND = 404
PORT_STARTUP_GRACE_SECONDS = 3.0
"""Time that the app has to start listening on its HTTP port, after it opens its first link with handlers.

The app opens its link during startup, before its port. If the port stays closed, the app is assumed to have only link
handlers.
"""
_NO_LINK_FAILURE = RequestFailure(FailureKind.CONNECTION_REFUSED, "the app has no open link and no HTTP port")


class LinkPool:
    """An `HttpClient` that reaches the app over its links, and falls back to its HTTP port.

    Args:
        http_client: Client for the app's HTTP port; None if the app has no port.
        max_body_bytes: Maximum size of a body that is not streamed, in bytes.
        on_serving_change: Called with True when the first serving link opens, and with False when the last one closes.
        memory: The sidecar's memory budget.
        max_stream_body: Maximum size of a request stream from the app, in bytes. With 0, such requests get a 413.
        on_routes: Called with the routes that the app declares when it opens a link.
        is_client_only: Whether to deliver no messages, even on a link with handlers (MESHQ_APP_PORT=0).
    """

    def __init__(
        self,
        http_client: HttpClient | None,
        max_body_bytes: int,
        on_serving_change: Callable[[bool], None],
        memory: MemoryBudget,
        max_stream_body: int = 0,
        *,
        on_routes: Callable[[list[DeclaredRoute]], None] = noop,
        is_client_only: bool = False,
    ) -> None:
        self._on_routes = on_routes
        self._is_client_only = is_client_only
        self._http_client = http_client
        self._max_body_bytes = max_body_bytes
        self._max_stream_body = max_stream_body
        self._on_serving_change = on_serving_change
        self._memory = memory
        self._links: list[Link] = []
        self._serving_links: list[Link] = []
        self._serving_since = 0.0
        self._port_has_server = False
        """Whether the app's HTTP port is known to have a server: one is expected, or has passed a health check."""
        self._unhealthy_links: set[Link] = set()
        """Links that failed the last health check. They receive messages only if no link is healthy."""

    @property
    def is_serving(self) -> bool:
        return bool(self._serving_links)

    @property
    def has_http_fallback(self) -> bool:
        """Whether requests that match no link handler are sent to the app's HTTP port."""
        if self._http_client is None:
            return False
        return any(link.remote_hello is not None and link.remote_hello.port for link in self._serving_links)

    @property
    def has_open_requests(self) -> bool:
        return any(link.has_open_requests for link in self._links)

    def __len__(self) -> int:
        return len(self._links)

    def accept(
        self,
        exchange: HttpExchange,
        handle_request: Callable[[LinkExchange], None],
        stream_filter: StreamFilter,
        request_queue: RequestQueue,
    ) -> None:
        """Handle `GET /v1/link` by upgrading the connection to `meshq-link/1`.

        Args:
            exchange: The upgrade request. Without the upgrade headers, the response is 426.
            handle_request: Called with each request that the app sends over the link.
            stream_filter: Decides whether a body that does not fit into memory is streamed. It must not raise.
            request_queue: The queue in which the app's requests wait for the CPU.

        Raises:
            ProblemError: The connection cannot be upgraded.
        """
        if not _is_link_upgrade(exchange.request):
            exchange.respond(_upgrade_required_response())
            return
        link = Link(
            handle_request,
            is_client_only=self._is_client_only,
            max_body=self._max_body_bytes,
            max_stream_body=self._max_stream_body,
            memory=self._memory,
            request_queue=request_queue,
            stream_filter=stream_filter,
            on_hello=self._on_hello,
            on_goodbye=self._on_goodbye,
            on_disconnect=self._on_disconnect,
        )
        if not exchange.upgrade(frames.PROTOCOL, link):
            raise problem_error(
                Code.UNAVAILABLE,
                "cannot upgrade this connection to a link: it is closing, or has other requests pending",
            )
        self._links.append(link)

    def _on_hello(self, link: Link) -> None:
        """Apply the routes in a link's first frame, and start to use the link if the app has handlers."""
        hello = link.remote_hello
        if hello is None or self._is_client_only:
            return
        if hello.serves or hello.routes:  # they outlast the link, because a crash is retried by its route's policy
            try:
                routes = parse_declared_routes(hello.routes)
            except ValueError as error:
                raise DecodeError(f"the `routes` of the HELLO frame are invalid: {error}") from None
            if routes or hello.serves or not self.is_serving:  # an app on the port must not withdraw a link's routes
                self._on_routes(routes)
        if hello.serves:
            self._serving_links.append(link)
            if len(self._serving_links) == 1:
                self._serving_since = asyncio.get_running_loop().time()
                self._port_has_server = False
                self._on_serving_change(True)

    def _on_goodbye(self, link: Link) -> None:
        """Send no further requests over a link that is closing."""
        if link in self._serving_links:
            self._serving_links.remove(link)
            self._unhealthy_links.discard(link)
            if not self._serving_links:
                self._on_serving_change(False)

    def _on_disconnect(self, link: Link) -> None:
        if link in self._links:
            self._links.remove(link)
        self._on_goodbye(link)

    def request(self, request: HttpRequest, timeout: float, on_done: ResponseCallback) -> Callable[[], None]:
        if self._serving_links:
            link = self._serving_links[0]
            if len(self._serving_links) > 1:
                link = min(self._serving_links, key=self._load_balancing_key)
            if self._http_client is not None and self.has_http_fallback:
                return _FallbackRequest(self._http_client, self._port_has_server, request, timeout, on_done).send(link)
            return link.request(request, timeout, on_done)
        if self._http_client is not None:
            return self._http_client.request(request, timeout, on_done)
        on_done(_NO_LINK_FAILURE)
        return noop

    def _load_balancing_key(self, link: Link) -> tuple[bool, int]:
        return link in self._unhealthy_links, link.pending_count

    async def check_health(
        self, timeout: float, probe_port: Callable[[], Awaitable[HealthCheckResult]] | None, *, port_expected: bool
    ) -> HealthCheckResult:
        """Check the app's health over its links and on its HTTP port.

        Args:
            timeout: Time allowed for each link to respond, in seconds.
            probe_port: Runs the health check on the HTTP port; None if the app has no port.
            port_expected: See `evaluate_port_probe`.
        """
        if probe_port is not None and not self.is_serving:
            result = await probe_port()
            if result.error and not port_expected:  # the app may be an SDK worker, which needs no port
                return result._replace(error=f"{result.error}, and no SDK service has connected")
            return result
        link_result = await self.ping_links(timeout)
        if link_result.error or probe_port is None or not self.has_http_fallback:
            return link_result
        port_result = self.evaluate_port_probe(await probe_port(), port_expected=port_expected)
        return HealthCheckResult(port_result.error, overloaded=port_result.overloaded or link_result.overloaded)

    async def ping_links(self, timeout: float) -> HealthCheckResult:
        """Ping all links that have handlers, and combine the results into one health check result.

        The app is healthy if any link is healthy, and overloaded if any link is overloaded.
        """
        links = list(self._serving_links)
        if not links:
            return HealthCheckResult("the app has no open link", is_absent=True)
        ping_results = await asyncio.gather(*(link.ping(timeout) for link in links))
        self._unhealthy_links = set()
        for link, pong in zip(links, ping_results, strict=True):
            has_failed = pong is None or pong.error
            if has_failed and link in self._serving_links:
                self._unhealthy_links.add(link)
        pongs = [pong for pong in ping_results if pong is not None]
        if not pongs:
            return HealthCheckResult(f"the app did not respond over its link within {timeout:g} s")
        error = pongs[0].error if all(pong.error for pong in pongs) else ""
        return HealthCheckResult(error, overloaded=any(pong.overloaded for pong in pongs))

    def evaluate_port_probe(self, port_result: HealthCheckResult, *, port_expected: bool) -> HealthCheckResult:
        """Return the health of an app whose links are healthy, given the result of the health check on its HTTP port.

        After the startup grace period, a failure of a port that has never been open is ignored.

        Args:
            port_result: Result of the health check on the HTTP port.
            port_expected: Whether a server is known to exist on the port, regardless of `port_result`.
        """
        if port_expected or not port_result.error:
            self._port_has_server = True
        elapsed_seconds = asyncio.get_running_loop().time() - self._serving_since
        if self._port_has_server or elapsed_seconds < PORT_STARTUP_GRACE_SECONDS:
            return port_result
        return HealthCheckResult()

    async def close(self) -> None:
        for link in list(self._links):
            link.abort()
        if self._http_client is not None:
            await self._http_client.close()


class _FallbackRequest:
    """A request that is sent over a link first, and to the app's HTTP port if no link handler matches it."""

    def __init__(
        self,
        http_client: HttpClient,
        port_has_server: bool,
        request: HttpRequest,
        timeout: float,
        on_done: ResponseCallback,
    ) -> None:
        self._http_client = http_client
        self._port_has_server = port_has_server
        self._request = request
        self._deadline = asyncio.get_running_loop().time() + timeout
        self._on_done = on_done
        self._cancel_request: Callable[[], None] | None = None

    def send(self, link: Link) -> Callable[[], None]:
        cancel = link.request(self._request, self._deadline - asyncio.get_running_loop().time(), self._on_link_outcome)
        if self._cancel_request is None:  # otherwise the request has already fallen back to the port
            self._cancel_request = cancel
        return self._abort

    def _abort(self) -> None:
        if self._cancel_request is not None:
            self._cancel_request()

    def _on_link_outcome(self, outcome: HttpResponse | RequestFailure) -> None:
        if isinstance(outcome, RequestFailure) or not frames.is_unhandled(outcome):
            self._on_done(outcome)
            return
        if outcome.stream is not None or (self._request.stream is not None and self._request.stream.is_started):
            self._on_done(outcome)  # the app has begun to handle the request after all
            return
        remaining_seconds = self._deadline - asyncio.get_running_loop().time()
        self._cancel_request = self._http_client.request(
            self._request, remaining_seconds, partial(self._on_http_outcome, outcome)
        )

    def _on_http_outcome(self, link_response: HttpResponse, outcome: HttpResponse | RequestFailure) -> None:
        """Complete the request with the outcome from the app's HTTP port, or else with the link's earlier response.

        The link's response is used if the port has never been open, or if the SDK served a built-in document for which
        the port returns 404.
        """
        if isinstance(outcome, RequestFailure):
            use_link_response = outcome.kind is FailureKind.CONNECTION_REFUSED and not self._port_has_server
        else:
            has_built_in_document = link_response.status < NOT_FOUND
            use_link_response = outcome.status == NOT_FOUND and has_built_in_document
        if not use_link_response:
            self._on_done(outcome)
            return
        if self._request.stream is not None:
            self._request.stream.cancel()
        if isinstance(outcome, HttpResponse) and outcome.stream is not None:
            outcome.stream.cancel()
        self._on_done(link_response)


def _is_link_upgrade(request: HttpRequest) -> bool:
    upgrade_header = get_header(request.headers, b"upgrade") or b""
    connection_header = get_header(request.headers, b"connection") or b""
    connection_options = {token.strip().lower() for token in connection_header.split(b",")}
    return upgrade_header.strip().lower() == frames.PROTOCOL.encode() and b"upgrade" in connection_options


def _upgrade_required_response() -> HttpResponse:
    detail = f"this endpoint opens an SDK link: send Connection: Upgrade and Upgrade: {frames.PROTOCOL}"
    response = problem_response(UPGRADE_REQUIRED, "Upgrade Required", detail)
    response.headers.append((b"Upgrade", frames.PROTOCOL.encode()))
    return response
