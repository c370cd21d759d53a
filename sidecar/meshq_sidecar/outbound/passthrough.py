"""Forwards HTTP requests to hosts outside the mesh.

This covers proxy requests to the hosts in MESHQ_PASSTHROUGH, and requests to the captured DNS names of services that
have left the mesh.

To prevent DNS rebinding, a name is resolved once per request and the connection goes to the checked address. The
sidecar never connects to this machine or to a cloud metadata service.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable

from meshq.aio.tasks import BackgroundTasks
from meshq.core.errors import Code, Problem
from meshq.core.http import (
    FailureKind,
    HttpRequest,
    HttpResponse,
    RequestFailure,
    split_headers,
)
from meshq.core.ip import is_forbidden_address
from meshq.interfaces import HttpClient, HttpExchange
from meshq.web.client_pool import ClientPool

REQUEST_TIMEOUT_SECONDS = 60.0
MAX_CLIENTS = 64
"""Above this number of HTTP clients, the oldest unused one is closed."""
REACHABILITY_CHECK_TIMEOUT_SECONDS = 0.5
"""Time allowed for the TCP connection that tests whether a host in the Kubernetes cluster is reachable."""
REACHABILITY_CACHE_TTL_SECONDS = 5.0
"""How long to cache whether a host in the Kubernetes cluster accepts connections."""


class PassthroughProxy:
    """A forward proxy for hosts outside the mesh.

    Args:
        create_client: Creates an HTTP client for an IP address and port.
        resolve_cluster_host: Resolves a host name through the cluster's DNS. Returns None if it has no address.
    """

    def __init__(
        self,
        create_client: Callable[[str, int], HttpClient],
        resolve_cluster_host: Callable[[str], Awaitable[str | None]],
    ) -> None:
        self._pool = ClientPool(create_client, MAX_CLIENTS)
        self._resolve_cluster_host = resolve_cluster_host
        self._reachability_cache: dict[tuple[str, int], tuple[str | None, float]] = {}
        """Maps (host, port) to the host's IP address (None if it is unreachable) and the entry's expiry time."""
        self._tasks = BackgroundTasks()

    def forward(self, exchange: HttpExchange, host: str, port: int, target: bytes) -> None:
        self._tasks.start(self._forward(exchange, host, port, target), f"forward to {host}")

    def try_forward(
        self, exchange: HttpExchange, host: str, port: int, target: bytes, on_connection_refused: Callable[[], None]
    ) -> None:
        """Forward a request to a cluster host, or call `on_connection_refused` if it accepts no connections."""
        self._tasks.start(
            self._try_forward(exchange, host, port, target, on_connection_refused), f"try to reach {host}"
        )

    async def close(self) -> None:
        await self._tasks.close()
        await self._pool.close()

    async def _forward(self, exchange: HttpExchange, host: str, port: int, target: bytes) -> None:
        ip = await _resolve(host, port)
        if isinstance(ip, Problem):
            _respond(exchange, ip.as_response())
        else:
            self._send(exchange, host, (ip, port), target)

    async def _try_forward(
        self, exchange: HttpExchange, host: str, port: int, target: bytes, on_connection_refused: Callable[[], None]
    ) -> None:
        ip = await self._find_reachable_address(host, port)
        if ip is None:
            on_connection_refused()
        else:
            self._send(exchange, host, (ip, port), target, on_connection_refused)

    async def _find_reachable_address(self, host: str, port: int) -> str | None:
        """Return the IP address at which a cluster host accepts connections, or None.

        A network policy may drop packets silently, so the attempt has a short timeout and its result is cached.
        """
        get_time = asyncio.get_running_loop().time
        ip, expires_at = self._reachability_cache.get((host, port), (None, 0.0))
        if get_time() < expires_at:
            return ip
        try:
            async with asyncio.timeout(REACHABILITY_CHECK_TIMEOUT_SECONDS):
                ip = await self._resolve_cluster_host(host)
                if ip is not None and (is_forbidden_address(ip) or _is_local_address(ip)):
                    ip = None
                if ip is not None:
                    _, writer = await asyncio.open_connection(ip, port)
                    writer.close()
        except OSError:
            ip = None
        self._reachability_cache = {
            key: entry for key, entry in self._reachability_cache.items() if get_time() < entry[1]
        }
        self._reachability_cache[host, port] = ip, get_time() + REACHABILITY_CACHE_TTL_SECONDS
        return ip

    def _send(
        self,
        exchange: HttpExchange,
        host: str,
        address: tuple[str, int],
        target: bytes,
        on_connection_refused: Callable[[], None] | None = None,
    ) -> None:
        request = exchange.request
        headers = split_headers(request.headers).headers
        upstream_request = HttpRequest(request.method, target, headers, request.body, request.stream, True)

        def on_outcome(outcome: HttpResponse | RequestFailure) -> None:
            if (
                on_connection_refused is not None
                and isinstance(outcome, RequestFailure)
                and outcome.kind is FailureKind.CONNECTION_REFUSED  # so the request's stream has not been started
            ):
                on_connection_refused()
            else:
                _respond(exchange, _to_response(outcome, host))

        exchange.on_disconnect(self._pool.request(address, upstream_request, REQUEST_TIMEOUT_SECONDS, on_outcome))


def _respond(exchange: HttpExchange, response: HttpResponse) -> None:
    """Send the response, and discard a request body that will not be forwarded."""
    request_stream = exchange.request.stream
    exchange.respond(response)
    if request_stream is not None and response.stream is None:
        request_stream.cancel()


async def _resolve(host: str, port: int) -> str | Problem:
    try:
        address_infos = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError as error:
        return Problem(Code.BAD_GATEWAY, f"cannot resolve {host}: {error.strerror or error}")
    ip = str(address_infos[0][4][0])
    try:
        forbidden = is_forbidden_address(ip) or _is_local_address(ip)
    except OSError as error:  # no IPv6 here, or too many open files
        return Problem(Code.BAD_GATEWAY, f"{host} resolves to {ip}, which the sidecar cannot reach: {error.strerror}")
    if forbidden:
        return Problem(
            Code.MISDIRECTED,
            f"{host} resolves to {ip}, an address of this machine or its network, to which the sidecar never connects",
        )
    return ip


def _is_local_address(ip: str) -> bool:
    """Return whether `ip` belongs to this machine or pod, where the sidecar itself may be listening."""
    with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            sock.bind((ip, 0))
        except OSError:
            return False
    return True


def _to_response(outcome: HttpResponse | RequestFailure, host: str) -> HttpResponse:
    if isinstance(outcome, HttpResponse):
        return outcome
    code = Code.DEADLINE if outcome.kind is FailureKind.TIMEOUT else Code.BAD_GATEWAY
    return Problem(code, f"{host}: {outcome.detail}").as_response()
