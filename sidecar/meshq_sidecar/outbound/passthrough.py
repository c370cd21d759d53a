"""Requests to hosts outside the mesh: proxy requests to the hosts in MESHQ_PASSTHROUGH, and requests to the captured
names of services that left the mesh.

The name is looked up once per request and the connection goes to the checked address, so a name that changes a moment
later gains nothing. The sidecar never connects to this machine or to the metadata service of a cloud."""

import asyncio
import socket
from collections.abc import Awaitable, Callable

from meshq.core.errors import Code, Problem
from meshq.core.http import Failed, Failure, HttpRequest, HttpResponse, carry, carry_response
from meshq.core.ip import is_forbidden
from meshq.interfaces import Exchange, HttpClient
from meshq.tasks import Tasks

TIMEOUT = 60.0
MAX_CLIENTS = 64
TRY_SECONDS = 0.5
"""Seconds to find out whether a host of the cluster takes connections."""
TRIED_FOR = 5.0
"""Seconds for which the result is remembered."""


class PassThrough:
    """`connect(ip, port)` makes a client for one address; `lookup` asks the cluster for the address of a host."""

    def __init__(
        self, connect: Callable[[str, int], HttpClient], lookup: Callable[[str], Awaitable[str | None]]
    ) -> None:
        self._connect = connect
        self._lookup = lookup
        self._clients: dict[tuple[str, int], HttpClient] = {}
        self._tried: dict[tuple[str, int], tuple[str | None, float]] = {}
        """Host and port -> the address that took a connection, and until when that is remembered."""
        self._tasks = Tasks()

    def forward(self, exchange: Exchange, host: str, port: int, target: bytes) -> None:
        self._tasks.start(self._forward(exchange, host, port, target), f"forward to {host}")

    def offer(self, exchange: Exchange, host: str, port: int, target: bytes, refused: Callable[[], None]) -> None:
        """Forward to a host of the cluster. `refused` is called if nobody takes the connection there."""
        self._tasks.start(self._offer(exchange, host, port, target, refused), f"offer to {host}")

    async def close(self) -> None:
        await self._tasks.close()
        for client in self._clients.values():
            await client.close()

    async def _forward(self, exchange: Exchange, host: str, port: int, target: bytes) -> None:
        ip = await _resolve(host, port)
        if isinstance(ip, Problem):
            exchange.respond(ip.as_response())
        else:
            await self._send(exchange, host, (ip, port), target)

    async def _offer(
        self, exchange: Exchange, host: str, port: int, target: bytes, refused: Callable[[], None]
    ) -> None:
        ip = await self._taking(host, port)
        if ip is None:
            refused()
        else:
            await self._send(exchange, host, (ip, port), target, refused)

    async def _taking(self, host: str, port: int) -> str | None:
        """The address at which a host of the cluster takes connections, or None. A network policy may drop packets
        without an answer, so the attempt is short and its result is remembered."""
        now = asyncio.get_running_loop().time
        ip, until = self._tried.get((host, port), (None, 0.0))
        if now() < until:
            return ip
        try:
            async with asyncio.timeout(TRY_SECONDS):
                ip = await self._lookup(host)
                if ip is not None and (is_forbidden(ip) or _is_ours(ip)):
                    ip = None
                if ip is not None:
                    _, writer = await asyncio.open_connection(ip, port)
                    writer.close()
        except OSError:
            ip = None
        self._tried = {tried: told for tried, told in self._tried.items() if now() < told[1]}
        self._tried[host, port] = ip, now() + TRIED_FOR
        return ip

    async def _send(
        self,
        exchange: Exchange,
        host: str,
        where: tuple[str, int],
        target: bytes,
        refused: Callable[[], None] | None = None,
    ) -> None:
        request = exchange.request
        outgoing = HttpRequest(request.method, target, carry(request.headers).headers, request.body)

        def done(outcome: HttpResponse | Failed) -> None:
            if refused is not None and isinstance(outcome, Failed) and outcome.failure is Failure.REFUSED:
                refused()
            else:
                exchange.respond(_answer(outcome, host, keep_length=request.method == b"HEAD"))

        exchange.on_hangup((await self._client(*where)).request(outgoing, TIMEOUT, done))

    async def _client(self, ip: str, port: int) -> HttpClient:
        client = self._clients.get((ip, port))
        if client is None:
            if len(self._clients) >= MAX_CLIENTS:
                oldest = next(iter(self._clients))
                await self._clients.pop(oldest).close()
            client = self._clients[ip, port] = self._connect(ip, port)
        return client


async def _resolve(host: str, port: int) -> str | Problem:
    try:
        found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError as error:
        return Problem(Code.BAD_GATEWAY, f"{host} is unknown: {error.strerror or error}")
    ip = str(found[0][4][0])
    try:
        forbidden = is_forbidden(ip) or _is_ours(ip)
    except OSError as error:  # no IPv6 here, or too many open files
        return Problem(Code.BAD_GATEWAY, f"{host} is {ip}, which the sidecar cannot reach: {error.strerror}")
    if forbidden:
        return Problem(
            Code.MISDIRECTED,
            f"{host} is {ip}, an address of this machine or its network, to which the sidecar never connects",
        )
    return ip


def _is_ours(ip: str) -> bool:
    """Whether the address is one of this machine (or pod), where the sidecar itself may listen."""
    with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM) as trial:
        try:
            trial.bind((ip, 0))
        except OSError:
            return False
    return True


def _answer(outcome: HttpResponse | Failed, host: str, keep_length: bool) -> HttpResponse:
    if isinstance(outcome, HttpResponse):
        headers = carry_response(outcome.headers, keep_length or outcome.status == 304)
        return HttpResponse(outcome.status, headers, outcome.body)
    code = Code.DEADLINE if outcome.failure is Failure.TIMEOUT else Code.BAD_GATEWAY
    return Problem(code, f"{host}: {outcome.detail}").as_response()
