"""Requests to hosts outside the mesh: proxy requests to the hosts in MESHQ_PASSTHROUGH, and requests to the captured
names of services that left the mesh.

The name is looked up once per request and the connection goes to the checked address, so a name that changes a moment
later gains nothing. The sidecar never connects to this machine or to the metadata service of a cloud."""

import asyncio
import socket
from collections.abc import Awaitable, Callable

from meshq.core.errors import Code, Problem
from meshq.core.http import (
    FailureKind,
    HttpRequest,
    HttpResponse,
    RequestFailure,
    filter_response_headers,
    split_headers,
)
from meshq.core.ip import is_forbidden
from meshq.interfaces import HttpClient, HttpExchange
from meshq.tasks import BackgroundTasks

REQUEST_TIMEOUT_SECONDS = 60.0
MAX_CLIENTS = 64
CONNECT_PROBE_TIMEOUT_SECONDS = 0.5
"""Seconds to find out whether a host of the cluster takes connections."""
PROBE_CACHE_TTL_SECONDS = 5.0
"""Seconds for which the result is remembered."""


class PassthroughProxy:
    """`connect(ip, port)` makes a client for one address; `lookup` asks the cluster for the address of a host."""

    def __init__(
        self, connect: Callable[[str, int], HttpClient], lookup: Callable[[str], Awaitable[str | None]]
    ) -> None:
        self._connect = connect
        self._lookup = lookup
        self._clients: dict[tuple[str, int], HttpClient] = {}
        self._probe_cache: dict[tuple[str, int], tuple[str | None, float]] = {}
        """Host and port -> the address that took a connection, and until when that is remembered."""
        self._tasks = BackgroundTasks()

    def forward(self, exchange: HttpExchange, host: str, port: int, target: bytes) -> None:
        self._tasks.start(self._forward(exchange, host, port, target), f"forward to {host}")

    def try_forward(
        self, exchange: HttpExchange, host: str, port: int, target: bytes, on_connection_refused: Callable[[], None]
    ) -> None:
        """Forward to a host of the cluster. `on_connection_refused` is called if nobody takes the connection there."""
        self._tasks.start(self._try_forward(exchange, host, port, target, on_connection_refused), f"offer to {host}")

    async def close(self) -> None:
        await self._tasks.close()
        for client in self._clients.values():
            await client.close()

    async def _forward(self, exchange: HttpExchange, host: str, port: int, target: bytes) -> None:
        ip = await _resolve(host, port)
        if isinstance(ip, Problem):
            exchange.respond(ip.as_response())
        else:
            await self._send(exchange, host, (ip, port), target)

    async def _try_forward(
        self, exchange: HttpExchange, host: str, port: int, target: bytes, on_connection_refused: Callable[[], None]
    ) -> None:
        ip = await self._find_reachable_address(host, port)
        if ip is None:
            on_connection_refused()
        else:
            await self._send(exchange, host, (ip, port), target, on_connection_refused)

    async def _find_reachable_address(self, host: str, port: int) -> str | None:
        """The address at which a host of the cluster takes connections, or None. A network policy may drop packets
        without an answer, so the attempt is short and its result is remembered."""
        now = asyncio.get_running_loop().time
        ip, expires_at = self._probe_cache.get((host, port), (None, 0.0))
        if now() < expires_at:
            return ip
        try:
            async with asyncio.timeout(CONNECT_PROBE_TIMEOUT_SECONDS):
                ip = await self._lookup(host)
                if ip is not None and (is_forbidden(ip) or _is_local_address(ip)):
                    ip = None
                if ip is not None:
                    _, writer = await asyncio.open_connection(ip, port)
                    writer.close()
        except OSError:
            ip = None
        self._probe_cache = {key: entry for key, entry in self._probe_cache.items() if now() < entry[1]}
        self._probe_cache[host, port] = ip, now() + PROBE_CACHE_TTL_SECONDS
        return ip

    async def _send(
        self,
        exchange: HttpExchange,
        host: str,
        address: tuple[str, int],
        target: bytes,
        on_connection_refused: Callable[[], None] | None = None,
    ) -> None:
        request = exchange.request
        upstream_request = HttpRequest(request.method, target, split_headers(request.headers).headers, request.body)

        def on_outcome(outcome: HttpResponse | RequestFailure) -> None:
            if (
                on_connection_refused is not None
                and isinstance(outcome, RequestFailure)
                and outcome.kind is FailureKind.CONNECTION_REFUSED
            ):
                on_connection_refused()
            else:
                exchange.respond(_to_response(outcome, host, keep_length=request.method == b"HEAD"))

        exchange.on_disconnect(
            (await self._get_client(*address)).request(upstream_request, REQUEST_TIMEOUT_SECONDS, on_outcome)
        )

    async def _get_client(self, ip: str, port: int) -> HttpClient:
        client = self._clients.get((ip, port))
        if client is None:
            if len(self._clients) >= MAX_CLIENTS:
                oldest = next(iter(self._clients))
                await self._clients.pop(oldest).close()
            client = self._clients[ip, port] = self._connect(ip, port)
        return client


async def _resolve(host: str, port: int) -> str | Problem:
    try:
        address_infos = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError as error:
        return Problem(Code.BAD_GATEWAY, f"{host} is unknown: {error.strerror or error}")
    ip = str(address_infos[0][4][0])
    try:
        forbidden = is_forbidden(ip) or _is_local_address(ip)
    except OSError as error:  # no IPv6 here, or too many open files
        return Problem(Code.BAD_GATEWAY, f"{host} is {ip}, which the sidecar cannot reach: {error.strerror}")
    if forbidden:
        return Problem(
            Code.MISDIRECTED,
            f"{host} is {ip}, an address of this machine or its network, to which the sidecar never connects",
        )
    return ip


def _is_local_address(ip: str) -> bool:
    """Whether the address is one of this machine (or pod), where the sidecar itself may listen."""
    with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            sock.bind((ip, 0))
        except OSError:
            return False
    return True


def _to_response(outcome: HttpResponse | RequestFailure, host: str, keep_length: bool) -> HttpResponse:
    if isinstance(outcome, HttpResponse):
        headers = filter_response_headers(outcome.headers, keep_length or outcome.status == 304)
        return HttpResponse(outcome.status, headers, outcome.body)
    code = Code.DEADLINE if outcome.kind is FailureKind.TIMEOUT else Code.BAD_GATEWAY
    return Problem(code, f"{host}: {outcome.detail}").as_response()
