"""Helpers for HTTP tests: both event loops, a byte-level client, a server under test and an in-memory transport."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, NamedTuple

import pytest

from meshq.core.http.messages import HttpResponse, get_header
from meshq.core.traffic.memory_budget import MemoryBudget, MemoryReservation
from meshq.http.connection import Http2Factory
from meshq.http.http1.connection import Http1Connection
from meshq.http.server import Limits, Server
from meshq.interfaces import HttpExchange, HttpHandler
from meshq.runtime.request_queue import RequestQueue, StartRequest

WAIT_TIMEOUT_SECONDS = 60.0
"""Timeout for any wait in a test."""
SHORT_TIMEOUT_LIMITS = Limits(
    header_timeout=0.3,
    body_grace_period=0.3,
    min_body_bytes_per_second=10_000,
    idle_timeout=0.3,
    sweep_interval=0.02,
    max_connections=2000,
)


async def with_timeout[T](awaitable: Awaitable[T], seconds: float = WAIT_TIMEOUT_SECONDS) -> T:
    return await asyncio.wait_for(awaitable, seconds)


class RawResponse(NamedTuple):
    status: int
    headers: list[tuple[bytes, bytes]]
    body: bytes

    def get(self, name: bytes) -> bytes | None:
        return get_header(self.headers, name)


class RawPeer:
    """One end of a connection, with byte-level access."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    def send(self, data: bytes) -> None:
        self.writer.write(data)

    async def read_head(self) -> tuple[bytes, list[tuple[bytes, bytes]]]:
        """Read the start line and headers of the next message."""
        head = await with_timeout(self.reader.readuntil(b"\r\n\r\n"))
        start_line, *lines = head[:-4].split(b"\r\n")
        headers = [line.partition(b": ") for line in lines]
        return start_line, [(name, value) for name, _, value in headers]

    async def read_response(self, method: bytes = b"GET") -> RawResponse:
        """Read the next response. `method` is that of the request, and determines whether there is a body."""
        start_line, headers = await self.read_head()
        status = int(start_line.split(b" ")[1])
        length = int(get_header(headers, b"content-length") or b"0")
        if method == b"HEAD" or status in (100, 204, 304):
            length = 0
        return RawResponse(status, headers, await with_timeout(self.reader.readexactly(length)))

    async def read_to_eof(self) -> bytes:
        """Read until the peer closes the connection."""
        return await with_timeout(self.reader.read())

    async def request(self) -> tuple[bytes, list[tuple[bytes, bytes]], bytes]:
        """Read the next request, and return its request line, headers and body."""
        start_line, headers = await self.read_head()
        length = int(get_header(headers, b"content-length") or b"0")
        return start_line, headers, await with_timeout(self.reader.readexactly(length))

    async def close(self) -> None:
        self.writer.close()
        with contextlib.suppress(OSError):
            await with_timeout(self.writer.wait_closed())

    def reset(self) -> None:
        """Reset the connection."""
        self.writer.transport.abort()


@contextlib.asynccontextmanager
async def connected(port: int, host: str = "127.0.0.1") -> AsyncIterator[RawPeer]:
    peer = RawPeer(*await with_timeout(asyncio.open_connection(host, port)))
    try:
        yield peer
    finally:
        await peer.close()


@contextlib.asynccontextmanager
async def running_server(
    handler: HttpHandler,
    limits: Limits | None = None,
    http2: Http2Factory | None = None,
    memory: MemoryBudget | None = None,
) -> AsyncIterator[tuple[Server, int]]:
    """A server under test and its port."""
    server = Server(limits, memory, http2_factory=http2)
    port = await server.listen("127.0.0.1", 0, handler)
    try:
        yield server, port
    finally:
        await server.close(0)


def echo(exchange: HttpExchange) -> None:
    """Respond with an echo of the request."""
    request = exchange.request
    headers = [(b"Method", request.method), (b"Target", request.target)]
    exchange.respond(HttpResponse(200, headers, request.body or b""))


class RecordingHandler:
    """Records every exchange, so that the test can respond to it."""

    def __init__(self) -> None:
        self.exchanges: list[HttpExchange] = []
        self.disconnects: list[bytes] = []
        self._changed = asyncio.Event()

    def __call__(self, exchange: HttpExchange) -> None:
        self.exchanges.append(exchange)
        exchange.on_disconnect(lambda: self._on_disconnect(exchange.request.target))
        self._changed.set()

    def _on_disconnect(self, target: bytes) -> None:
        self.disconnects.append(target)
        self._changed.set()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until a recorded event makes `condition` true."""
        async with asyncio.timeout(WAIT_TIMEOUT_SECONDS):
            while not condition():
                self._changed.clear()
                await self._changed.wait()

    async def wait_for_requests(self, count: int) -> None:
        await self.until(lambda: len(self.exchanges) >= count)

    def respond(self, index: int, body: bytes = b"ok") -> None:
        self.exchanges[index].respond(HttpResponse(200, [], body))


class MemoryTransport(asyncio.Transport):
    """A transport that records writes and never blocks."""

    def __init__(self) -> None:
        super().__init__()
        self.written = bytearray()
        self.closed = False
        self.reading = True
        self.buffered_bytes = 0
        """The simulated size of the write buffer, set by the test."""

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return ("127.0.0.1", 3600) if name == "sockname" else default

    def write(self, data: Any) -> None:
        assert not self.closed, "written after the close"
        self.written += data

    def writelines(self, list_of_data: Any) -> None:
        self.write(b"".join(list_of_data))

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        pass

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def get_write_buffer_size(self) -> int:
        return self.buffered_bytes

    def is_closing(self) -> bool:
        return self.closed

    def pause_reading(self) -> None:
        self.reading = False

    def resume_reading(self) -> None:
        self.reading = True

    def close(self) -> None:
        self.closed = True

    def abort(self) -> None:
        self.closed = True


def make_requests_late(patch: pytest.MonkeyPatch) -> None:
    """Treat every request as if it had waited too long in an overloaded `RequestQueue`."""

    def wait_for_turn(_: RequestQueue, start: StartRequest, size: int | None = None) -> None:
        asyncio.get_running_loop().call_soon(start, 2.0)

    patch.setattr(RequestQueue, "try_take_turn", lambda _: False)
    patch.setattr(RequestQueue, "wait_for_turn", wait_for_turn)


class _UnlimitedQueue(RequestQueue):
    """Starts every request immediately, so it needs no event loop."""

    def try_take_turn(self) -> bool:
        return True


class FakeConnectionOwner:
    """The part of a server that `Http1Connection` needs, without a socket."""

    def __init__(self, limits: Limits | None = None, memory: MemoryBudget | None = None) -> None:
        self.limits = limits or Limits()
        self.memory = memory or MemoryBudget()
        self.request_queue: RequestQueue = _UnlimitedQueue()
        self.closing = False
        self.allows_keep_alive = True
        self.http2_factory: Http2Factory | None = None
        self.time = 0.0
        self._callbacks: list[Callable[[], None]] = []

    def reserve_response(self, size: int) -> MemoryReservation:
        return MemoryReservation(self.memory.outbound, size)

    def on_input_buffered(self, size: int) -> None:
        pass

    def now(self) -> float:
        return self.time

    def call_soon(self, callback: Callable[[], None]) -> None:
        self._callbacks.append(callback)

    def call_later(self, delay: float, callback: Callable[[], None]) -> None:
        self._callbacks.append(callback)

    def run_until_idle(self) -> None:
        """Run the scheduled callbacks, and those that they schedule."""
        while self._callbacks:
            self._callbacks.pop(0)()

    def on_connection_made(self, connection: Http1Connection, client: str) -> None:
        pass

    def on_connection_lost(self, connection: Http1Connection) -> None:
        pass


def in_memory_connection(handler: HttpHandler, limits: Limits | None = None) -> tuple[Http1Connection, MemoryTransport]:
    """Return a connection and its transport. The test feeds it data directly."""
    connection = Http1Connection(FakeConnectionOwner(limits), handler)
    transport = MemoryTransport()
    connection.connection_made(transport)
    return connection, transport
