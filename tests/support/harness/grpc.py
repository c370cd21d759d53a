"""A gRPC app and client for the harness's in-memory network, made of meshq's own HTTP/2 server and client."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import lru_cache

from meshq.core.http.grpc import CONTENT_TYPE_HEADER, MESSAGE_PREFIX_BYTES, Status
from meshq.core.http.messages import HttpRequest, HttpResponse
from meshq.core.http.streams import BodyStream
from meshq.http.http2.client import Http2Client
from meshq.http.http2.lazy import accept_http2
from meshq.http.server import Limits, Server
from meshq.interfaces import HttpExchange
from meshq.runtime.streams import iterate_stream
from tests.support.harness.mesh import Harness
from tests.support.harness.pod import Pod


def frame(message: bytes) -> bytes:
    return len(message).to_bytes(MESSAGE_PREFIX_BYTES) + message


EMPTY_MESSAGE = frame(b"")


def respond(exchange: HttpExchange, status: Status = Status.OK, message: bytes = b"") -> None:
    """Send one message and OK, or else a Trailers-Only error."""
    trailers = status.as_trailers("")
    is_ok = status is Status.OK
    exchange.respond(
        HttpResponse(200, [CONTENT_TYPE_HEADER], frame(message), None, trailers)
        if is_ok
        else HttpResponse(200, [CONTENT_TYPE_HEADER, *trailers])
    )


class GrpcApp:
    """Passes each call to `handler`, which by default leaves it for `next_exchange`."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.server = Server(Limits(max_stream_body=2**30), http2_factory=accept_http2)
        self.requests: list[HttpRequest] = []
        self._exchanges: asyncio.Queue[HttpExchange] = asyncio.Queue()
        self.handler: Callable[[HttpExchange], None] = self._exchanges.put_nowait

    @classmethod
    async def start(cls, harness: Harness, port: int = 0, host: str = "127.0.0.1") -> GrpcApp:
        app = cls(port or harness.network.new_port())
        await app.server.listen(host, app.port, app._handle)
        return app

    def _handle(self, exchange: HttpExchange) -> None:
        self.requests.append(exchange.request)
        self.handler(exchange)

    async def next_exchange(self) -> HttpExchange:
        return await self._exchanges.get()


@lru_cache(maxsize=1)
def _get_channel(pod: Pod, address: tuple[str, int]) -> Http2Client:
    return Http2Client(*address, max_response=2**20, max_header=2**16)


def call(
    pod: Pod, body: bytes | BodyStream = EMPTY_MESSAGE, address: tuple[str, int] | None = None, **metadata: str
) -> asyncio.Task[HttpResponse]:
    """Call `orders`, on the same connection as the last call. In the names of `metadata`, `_` stands for `-`."""
    fields = {"host": "orders.mesh", "content_type": "application/grpc", **metadata}
    headers = [(name.replace("_", "-").encode(), value.encode()) for name, value in fields.items()]
    data, stream = (body, None) if isinstance(body, bytes) else (None, body)

    async def send() -> HttpResponse:
        channel = _get_channel(pod, address or ("127.0.0.1", pod.port))
        response = await channel.send(HttpRequest(b"POST", b"/t.T/Call", headers, data, stream, True), 10**6)
        if not isinstance(response, HttpResponse):
            raise ConnectionError(response.detail)
        return response

    return pod.harness.spawn(send())


async def finish(pending: Awaitable[HttpResponse]) -> HttpResponse:
    """Return the complete response."""
    response = await pending
    if (stream := response.stream) is None:
        return response
    body = b"".join([chunk async for chunk in iterate_stream(stream)])
    return HttpResponse(response.status, response.headers, body, None, stream.trailers)
