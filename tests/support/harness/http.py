"""The HTTP client and the application of the harness. Both use h11, so they share no code with the sidecar."""

import asyncio
import json as jsonlib
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, cast

import h11
from httpx import Headers

from tests.support.harness.network import Network

HeaderItems = Mapping[str, str] | Sequence[tuple[str, str]]
MAX_HEAD_BYTES = 2**24
STREAM_HEAD = (
    b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n"
)


@dataclass
class Response:
    status: int
    headers: Headers
    body: bytes

    def json(self) -> Any:
        return jsonlib.loads(self.body)

    @property
    def error(self) -> str | None:
        """The error code, if meshq generated this response."""
        return self.headers.get("Meshq-Error")


def header_list(headers: HeaderItems) -> list[tuple[str, str]]:
    return list(headers.items() if isinstance(headers, Mapping) else headers)


def _encode(headers: HeaderItems, body: bytes | None, json: Any) -> tuple[list[tuple[bytes, bytes]], bytes]:
    items = header_list(headers)
    names = {name.lower() for name, _ in items}
    if json is not None:
        body = jsonlib.dumps(json).encode()
        if "content-type" not in names:
            items.append(("Content-Type", "application/json"))
    if body is not None and names.isdisjoint({"content-length", "transfer-encoding"}):
        items.append(("Content-Length", str(len(body))))
    return [(name.encode(), value.encode("latin-1")) for name, value in items], body or b""


async def fetch(
    port: int,
    operation: str,
    *,
    headers: HeaderItems = (),
    body: bytes | None = None,
    json: Any = None,
    host: str = "127.0.0.1",
) -> Response:
    """Send one request on a new connection. Cancelling it disconnects the client.

    Args:
        operation: Method and request target, such as `GET /v1/self`.

    Raises:
        ConnectionError: The connection was refused, or closed before the response was complete.
    """
    method, _, target = operation.partition(" ")
    encoded_headers, content = _encode(headers, body, json)
    if not any(name.lower() == b"host" for name, _ in encoded_headers):
        encoded_headers.insert(0, (b"Host", b"localhost"))
    parser = h11.Connection(h11.CLIENT, MAX_HEAD_BYTES)
    reader, writer = await asyncio.open_connection(host, port)
    try:
        for event in (
            h11.Request(method=method, target=target, headers=encoded_headers),
            h11.Data(content),
            h11.EndOfMessage(),
        ):
            writer.write(parser.send(event))
        response, chunks = None, []
        while True:
            match parser.next_event():
                case h11.NEED_DATA:
                    parser.receive_data(await reader.read(2**20))
                case h11.Response() as head:
                    response = head
                case h11.Data(data=data):
                    chunks.append(data)
                case h11.EndOfMessage():
                    assert response is not None
                    return Response(response.status_code, Headers(response.headers.raw_items()), b"".join(chunks))
    except h11.RemoteProtocolError as error:
        raise ConnectionResetError(str(error)) from error
    finally:
        writer.transport.abort()


@dataclass(eq=False)
class AppRequest:
    """A request that the sidecar sent to the application. It stays in flight until the test responds."""

    method: str
    target: str
    headers: Headers
    body: bytes
    received_at: float
    """The event loop's time, in seconds."""
    _connection: _AppConnection = field(repr=False)
    responded: bool = False

    @property
    def id(self) -> str:
        return self.headers["Meshq-Message-Id"]

    @property
    def attempt(self) -> int:
        return int(self.headers["Meshq-Attempt"])

    @property
    def disconnected(self) -> bool:
        """Whether the connection closed before the response, for example because the sidecar timed out."""
        return not self.responded and self._connection.transport.is_closing()

    def on_disconnect(self, callback: Callable[[], object]) -> None:
        """Call `callback` if the connection closes before the response."""
        self._connection.on_lost = lambda: self.responded or callback()

    def ignore_disconnect(self) -> None:
        """Keep the connection open if the sidecar half-closes it, like a server whose handler blocks."""
        self._connection.ignores_eof = True

    @property
    def transport(self) -> asyncio.Transport:
        """The connection, for writing a response piece by piece."""
        return cast(asyncio.Transport, self._connection.transport)

    def json(self) -> Any:
        return jsonlib.loads(self.body)

    def respond(self, status: int = 200, body: bytes = b"", *, headers: HeaderItems = (), json: Any = None) -> None:
        """Send the response. Does nothing if the connection has closed."""
        if not self.disconnected:
            self.responded = True
            self._connection.respond(status, *_encode(headers, None if status in (204, 304) else body, json))

    def respond_raw(self, data: bytes) -> None:
        """Write `data`, which need not be valid HTTP, and close the connection."""
        self.responded = True
        self._connection.transport.write(data)
        self._connection.transport.close()

    def reset(self) -> None:
        """Reset the connection instead of responding."""
        self._connection.transport.abort()


class App:
    """An application that listens on `port`. By default it holds every request until the test responds to it."""

    def __init__(self, network: Network, timeout: float) -> None:
        self.port = network.new_port()
        self.requests: list[AppRequest] = []
        """Every request so far, except health probes."""
        self.probes: list[AppRequest] = []
        self.health_status = 200
        """The response to the HTTP health probe."""
        self.handler: Callable[[AppRequest], object] | None = None
        """If set, it gets each new request instead of `next_request`."""
        self._network = network
        self._timeout = timeout
        self._unread = deque[AppRequest]()
        self._arrived = asyncio.Event()
        self._listener: Any = None

    @property
    def in_flight(self) -> list[AppRequest]:
        return [request for request in self.requests if not request.responded and not request.disconnected]

    def respond_with(self, status: int = 200, body: bytes = b"", *, after: float = 0.0, **options: Any) -> None:
        """Respond to every new request like this, `after` seconds after it arrives."""
        loop = asyncio.get_running_loop()
        self.handler = lambda request: loop.call_later(after, lambda: request.respond(status, body, **options))

    async def next_request(self) -> AppRequest:
        """Return the oldest request that this method has not returned yet. Time passes until there is one."""
        async with asyncio.timeout(self._timeout):
            while not self._unread:
                self._arrived.clear()
                await self._arrived.wait()
        return self._unread.popleft()

    async def next_requests(self, count: int) -> list[AppRequest]:
        return [await self.next_request() for _ in range(count)]

    async def start(self, host: str = "127.0.0.1") -> None:
        loop = asyncio.get_running_loop()
        self._listener = await loop.create_server(lambda: _AppConnection(self._receive), host, self.port)

    def stop(self) -> None:
        """Kill the application: reset its connections and refuse new ones until `start`."""
        if self._listener is not None:
            self._listener.close()
            host, _ = self._listener.sockets[0].getsockname()
            self._network.reset(self.port, host)

    def stop_accepting(self) -> None:
        """Refuse new connections and close the idle ones, as a server does after SIGTERM."""
        if self._listener is not None:
            self._listener.close()
        busy = {request.transport for request in self.in_flight}
        for request in self.requests + self.probes:
            if request.transport not in busy:
                request.transport.close()

    def crash(self) -> None:
        """Exit, and restart a second later."""
        self.stop()
        self._restart = asyncio.ensure_future(self._start_later())

    async def _start_later(self) -> None:
        await asyncio.sleep(1)
        await self.start()

    def _receive(self, request: AppRequest) -> None:
        if request.headers.get("User-Agent") == "kube-probe/1 meshq" and "Meshq-Message-Id" not in request.headers:
            self.probes.append(request)
            request.respond(self.health_status)
            return
        self.requests.append(request)
        if self.handler is not None:
            self.handler(request)
        else:
            self._unread.append(request)
            self._arrived.set()


class _AppConnection(asyncio.Protocol):
    def __init__(self, on_request: Callable[[AppRequest], None]) -> None:
        self._on_request = on_request
        self._parser = h11.Connection(h11.SERVER, MAX_HEAD_BYTES)
        self._chunks: list[bytes] = []
        self.ignores_eof = False
        self.on_lost: Callable[[], object] = lambda: None

    def connection_lost(self, exc: Exception | None) -> None:
        self.on_lost()

    def eof_received(self) -> bool:
        return self.ignores_eof

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self._parser.receive_data(data)
        while True:
            match self._parser.next_event():
                case h11.Request() as head:
                    self._head, self._chunks = head, []
                case h11.Data(data=chunk):
                    self._chunks.append(chunk)
                case h11.EndOfMessage():
                    head, now = self._head, asyncio.get_running_loop().time()
                    headers, body = Headers(head.headers.raw_items()), b"".join(self._chunks)
                    self._on_request(AppRequest(head.method.decode(), head.target.decode(), headers, body, now, self))
                    return
                case _:
                    return

    def respond(self, status: int, headers: list[tuple[bytes, bytes]], body: bytes) -> None:
        content = b"" if self._head.method == b"HEAD" else body
        events = h11.Response(status_code=status, headers=headers), h11.Data(content), h11.EndOfMessage()
        self.transport.write(b"".join(self._parser.send(event) for event in events))
        if self._parser.our_state is h11.DONE:
            self._parser.start_next_cycle()
        else:
            self.transport.close()
