"""Streams and WebSockets that a `Service` serves. The test is the sidecar, at the other end of an in-memory link."""

import asyncio
import gc
import logging
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest
from fastapi import Depends, Request, Response, WebSocket
from fastapi.responses import StreamingResponse
from fastapi.sse import EventSourceResponse
from wsproto.connection import Connection, ConnectionType
from wsproto.events import CloseConnection, Ping, Pong, TextMessage

from meshq import Context, Service
from meshq.core.http.messages import Headers, HttpRequest, HttpResponse
from meshq.core.http.streams import BodyStream
from meshq.link import frames
from meshq.link.connection import Link
from meshq.runtime.streams import StreamAbortedError, iterate_stream
from meshq.sdk.server import LinkServer
from tests.support.link_peers import RecordingLinkHandler, TransportPair

MAX_BODY_BYTES = 1000
HANDSHAKE = [(b"Sec-WebSocket-Key", b"dGhlIHNhbXBsZSBub25jZQ=="), (b"Sec-WebSocket-Version", b"13")]


class Sidecar:
    """Sends requests to a service over a link."""

    def __init__(self, service: Service, *, has_port: bool = False) -> None:
        self._link = Link(RecordingLinkHandler(), max_body=MAX_BODY_BYTES)
        transports = TransportPair(self._link, Link(LinkServer(service, has_port=has_port)._accept_request))

        async def transfer() -> None:
            while True:
                await transports.settle()

        self._transfer_task = asyncio.get_running_loop().create_task(transfer())

    async def get(self, path: str, stream: BodyStream | None = None, headers: Headers | None = None) -> HttpResponse:
        outcome: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._link.request(HttpRequest(b"GET", path.encode(), headers or [], None, stream, True), 9, outcome.set_result)
        response = await outcome
        assert isinstance(response, HttpResponse)
        return response


def chunks_of(response: HttpResponse) -> Any:
    assert response.stream is not None
    return iterate_stream(response.stream)


@pytest.fixture
def service() -> Service:
    return Service("orders")


@pytest.fixture
def _no_garbage_collection() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


@pytest.mark.parametrize(("size", "is_streamed"), [(MAX_BODY_BYTES, False), (MAX_BODY_BYTES + 2, True)])
async def test_a_complete_response_is_streamed_only_above_the_sidecars_limit(
    service: Service, size: int, is_streamed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshq.sdk.asgi.STREAM_DELAY_SECONDS", 20)
    service.get("/")(lambda: StreamingResponse([bytes(size // 2)] * 2))
    response = await Sidecar(service).get("/")
    body = b"".join([chunk async for chunk in chunks_of(response)]) if is_streamed else response.body
    assert body == bytes(size)


async def test_a_handler_streams_its_response_while_it_reads_the_request(service: Service) -> None:
    @service.get("/")
    async def echo(request: Request, ctx: Context) -> StreamingResponse:
        async def generate() -> AsyncIterator[bytes]:
            yield f"{deadline} {ctx.deadline}".encode()
            async for chunk in request.stream():
                yield chunk
            raise ValueError

        deadline = ctx.deadline
        return StreamingResponse(generate())

    headers = [(b"Content-Type", b"text/plain"), (b"Meshq-Deadline", b"5000")]
    chunks = chunks_of(await Sidecar(service).get("/", upload := BodyStream(), headers))
    assert await anext(chunks) == b"5.0 None"
    upload.write(b"echo")
    assert await anext(chunks) == b"echo"
    upload.end()
    with pytest.raises(StreamAbortedError, match="the handler failed"):
        await anext(chunks)


@pytest.mark.parametrize(("waits", "parts_per_iteration"), [(True, 1), (False, 2)])
async def test_streaming_generator_shares_the_event_loop_without_idle_iterations(
    service: Service, waits: bool, parts_per_iteration: int
) -> None:
    iterations = 0
    written_in: list[int] = []

    async def count_iterations() -> None:
        nonlocal iterations
        while True:
            iterations += 1
            await asyncio.sleep(0)

    async def generate() -> AsyncIterator[bytes]:
        yield bytes(MAX_BODY_BYTES + 1)  # starts the stream
        for _ in range(20):
            written_in.append(iterations)
            yield b"x"
            if waits:
                await asyncio.sleep(0)

    service.get("/")(lambda: StreamingResponse(generate()))
    counter = asyncio.create_task(count_iterations())
    body = b"".join([chunk async for chunk in chunks_of(await Sidecar(service).get("/"))])
    counter.cancel()
    assert body.endswith(b"x" * 20)
    assert [each - written_in[0] for each in written_in] == [part // parts_per_iteration for part in range(20)]


async def test_streamed_json_of_known_length_needs_no_content_type(service: Service) -> None:
    @service.get("/")
    async def count(numbers: list[int]) -> int:
        return len(numbers)

    response = await Sidecar(service).get("/", BodyStream.from_bytes(b"[1, 2]"), [(b"Meshq-Message-Id", b"1")])
    assert response.body == b"2"


@pytest.mark.slow
@pytest.mark.usefixtures("_no_garbage_collection")
@pytest.mark.parametrize("path", ["/idle", "/endless", "/sync", "/sse"])
@pytest.mark.parametrize("has_middleware", [False, True])
async def test_a_disconnect_cleans_up_the_generator(
    service: Service, path: str, has_middleware: bool, caplog: pytest.LogCaptureFixture
) -> None:
    cleaned_up = asyncio.Event()
    loop = asyncio.get_running_loop()

    async def generate() -> AsyncIterator[str]:
        try:
            while True:
                yield "x" * 2000
                if path == "/idle":
                    await asyncio.Event().wait()
        finally:
            cleaned_up.set()

    def generate_in_thread() -> Iterator[str]:
        try:
            while True:
                yield "x" * 2000
        finally:
            loop.call_soon_threadsafe(cleaned_up.set)

    if has_middleware:
        service.middleware("http")(lambda request, call_next: call_next(request))
    service.get("/sse", response_class=EventSourceResponse)(generate)
    service.get("/sync")(lambda: StreamingResponse(generate_in_thread()))
    service.get("/{name}")(lambda: StreamingResponse(generate()))
    chunks = chunks_of(await Sidecar(service).get(path))
    await anext(chunks)
    await chunks.aclose()
    await asyncio.wait_for(cleaned_up.wait(), 3)
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


async def test_dependencies_stay_open_while_a_synchronous_generator_runs(service: Service) -> None:
    events: list[str] = []
    may_yield, is_blocked, closed = threading.Event(), threading.Event(), asyncio.Event()

    async def open_session() -> AsyncIterator[None]:
        try:
            yield
        finally:
            events.append("closed")
            closed.set()

    @service.get("/", response_class=StreamingResponse, dependencies=[Depends(open_session)])
    def generate() -> Iterator[bytes]:
        yield bytes(2000)
        is_blocked.set()
        may_yield.wait(10)
        events.append("used")
        yield b"late"

    service.get("/other")(lambda: None)
    chunks = chunks_of(await (sidecar := Sidecar(service)).get("/"))
    await anext(chunks)
    await asyncio.to_thread(is_blocked.wait, 10)
    await chunks.aclose()
    await sidecar.get("/other")  # follows the cancellation on the link
    may_yield.set()
    await closed.wait()
    assert events == ["used", "closed"]


async def test_an_upload_is_rejected_without_being_read(service: Service) -> None:
    service.get("/")(lambda: Response(status_code=401))
    response = await Sidecar(service).get("/", upload := BodyStream(), [(b"Meshq-Message-Id", b"7f")])
    assert (response.status, upload.is_started) == (401, False)


@pytest.mark.parametrize("is_tunnel", [False, True])
async def test_a_request_for_the_app_port_keeps_its_stream(service: Service, is_tunnel: bool) -> None:
    stream = BodyStream(is_tunnel=is_tunnel)
    response = await Sidecar(service, has_port=True).get("/", stream, [(b"Meshq-Message-Id", b"7f")])
    assert frames.is_unhandled(response)
    assert (stream.is_started, stream.is_closed) == (False, False)


async def test_a_websocket_route_is_served(service: Service, caplog: pytest.LogCaptureFixture) -> None:
    @service.websocket("/")
    async def greet(socket: WebSocket, ctx: Context) -> None:
        await socket.accept(socket.scope["subprotocols"][1])
        while True:
            await socket.send_text(f"{await socket.receive_text()} {ctx.caller}")

    headers = [*HANDSHAKE, (b"Sec-WebSocket-Protocol", b"a, b"), (b"Meshq-Caller", b"shop")]
    sidecar, client = Sidecar(service), Connection(ConnectionType.CLIENT)
    assert (await sidecar.get("/other", BodyStream(is_tunnel=True), headers)).status == 403
    response = await sidecar.get("/", tunnel := BodyStream(is_tunnel=True), headers)
    accept = (b"Sec-WebSocket-Accept", b"s3pPLMBiTxaQ9kYGzzhZRbK+xOo=")  # RFC 6455 section 1.3
    assert (response.status, response.headers) == (101, [accept, (b"Sec-WebSocket-Protocol", b"b")])
    chunks = chunks_of(response)
    for sent, expected in (
        ([TextMessage("hel", message_finished=False), Ping(b"1")], Pong(b"1")),
        ([TextMessage("lo")], TextMessage("hello shop")),
        ([CloseConnection(4000, "bye")], CloseConnection(4000, "bye")),
    ):
        tunnel.write(b"".join(map(client.send, sent)))
        client.receive_data(await anext(chunks))
        assert list(client.events()) == [expected]
    assert [chunk async for chunk in chunks] == []
    assert not caplog.records


async def test_a_websocket_without_wsproto_gets_a_hint(service: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "meshq.sdk.websocket", raising=False)
    monkeypatch.setitem(sys.modules, "wsproto.connection", None)
    response = await Sidecar(service).get("/", BodyStream(is_tunnel=True), HANDSHAKE)
    assert response.status == 501
    assert b"pip install wsproto" in response.body
