"""Tests of the HTTP client over real sockets, against scripted apps that behave well or badly."""

import asyncio
import contextlib
import gc
import socket
import time
import tracemalloc
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

from meshq.core.http.messages import FailureKind, HttpRequest, HttpResponse, RequestFailure
from meshq.http.http1.client import Client
from meshq.http.http2.client import Http2Client
from tests.support.fakes.doubles import until
from tests.support.http_tools import WAIT_TIMEOUT_SECONDS, RawPeer, echo, running_server, with_timeout

pytestmark = pytest.mark.both_loops

GET = HttpRequest(b"GET", b"/", [(b"Host", b"app")], None)
POST = HttpRequest(b"POST", b"/x?y", [(b"Host", b"app"), (b"A", b"b")], b"body")
HEAD = GET._replace(method=b"HEAD")
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"

Script = Callable[[RawPeer, int], Awaitable[None]]


class FakeApp:
    """A fake app that runs `script` for each connection, numbered from 0."""

    def __init__(self, script: Script) -> None:
        self.connections = 0
        self.errors: list[AssertionError] = []
        self._script = script
        self._running: set[asyncio.Task[None]] = set()

    async def __call__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        number, self.connections = self.connections, self.connections + 1
        task = asyncio.current_task()
        assert task is not None
        self._running.add(task)
        peer = RawPeer(reader, writer)
        try:
            await self._script(peer, number)
            await peer.read_to_eof()
        except OSError, asyncio.IncompleteReadError:
            pass  # the client disconnected
        except AssertionError as error:
            self.errors.append(error)
        finally:
            self._running.discard(task)
            await peer.close()

    async def wait_closed(self) -> None:
        while self._running:
            await with_timeout(asyncio.wait(set(self._running)))


@contextlib.asynccontextmanager
async def running_app(
    script: Script, kind: type[Client] = Client, **options: Any
) -> AsyncIterator[tuple[Client, FakeApp]]:
    """Yield a client and the fake app that it calls."""
    fake_app = FakeApp(script)
    listener = await asyncio.start_server(fake_app, "127.0.0.1", 0)
    client = kind("127.0.0.1", listener.sockets[0].getsockname()[1], **{"max_response": 1000, **options})
    try:
        yield client, fake_app
    finally:
        await with_timeout(client.close())
        listener.close()
        await fake_app.wait_closed()
        assert fake_app.errors == []


def start_request(
    client: Client, request: HttpRequest, timeout: float = WAIT_TIMEOUT_SECONDS
) -> tuple[asyncio.Future[HttpResponse | RequestFailure], Callable[[], None]]:
    future: asyncio.Future[HttpResponse | RequestFailure] = asyncio.get_running_loop().create_future()
    return future, client.request(request, timeout, future.set_result)  # raises if it is called twice


async def send_request(
    client: Client, request: HttpRequest, timeout: float = WAIT_TIMEOUT_SECONDS
) -> HttpResponse | RequestFailure:
    return await with_timeout(start_request(client, request, timeout)[0])


def respond_with(*responses: bytes, then_close: bool = False) -> Script:
    """Return a script that sends one of `responses` for each request on a connection."""

    async def script(peer: RawPeer, _: int) -> None:
        for response in responses:
            await peer.request()
            peer.send(response)
        if then_close:
            await peer.close()

    return script


async def test_request_is_sent_unchanged_with_content_length_added() -> None:
    seen: list[Any] = []

    async def script(peer: RawPeer, _: int) -> None:
        while True:
            seen.append(await peer.request())
            peer.send(OK)

    async with running_app(script) as (client, _):
        for request in (GET, POST, POST._replace(body=b""), POST._replace(body=b"x" * 300_000)):
            assert await send_request(client, request) == HttpResponse(200, [], b"ok")
    host, a = (b"Host", b"app"), (b"A", b"b")
    assert seen == [
        (b"GET / HTTP/1.1", [host], b""),
        (b"POST /x?y HTTP/1.1", [host, a, (b"Content-Length", b"4")], b"body"),
        (b"POST /x?y HTTP/1.1", [host, a, (b"Content-Length", b"0")], b""),
        (b"POST /x?y HTTP/1.1", [host, a, (b"Content-Length", b"300000")], b"x" * 300_000),
    ]


def build_response(*lines: bytes, body: bytes = b"", status: bytes = b"200 OK", version: bytes = b"1.1") -> bytes:
    return b"HTTP/" + version + b" " + status + b"\r\n" + b"".join(line + b"\r\n" for line in lines) + b"\r\n" + body


VALID_RESPONSES = {
    "content-length": (GET, build_response(b"Content-Length: 3", body=b"abc"), HttpResponse(200, [], b"abc")),
    "no-body": (
        GET,
        build_response(b"Content-Length: 0", b"X: 1", b"x:  2 "),
        HttpResponse(200, [(b"X", b"1"), (b"x", b"2")]),
    ),
    "chunked": (
        GET,
        build_response(b"Transfer-Encoding: chunked", body=b"3;x\r\nabc\r\n02\r\nde\r\n0\r\nTrailer: dropped\r\n\r\n"),
        HttpResponse(200, [], b"abcde"),
    ),
    "both-lengths": (
        GET,
        build_response(b"Content-Length: 7", b"Transfer-Encoding: Chunked", body=b"3\r\nabc\r\n0\r\n\r\n"),
        HttpResponse(200, [], b"abc"),
    ),
    "bare-lf": (GET, b"HTTP/1.1 200 OK\nA: b\r\nContent-Length: 2\n\nok", HttpResponse(200, [(b"A", b"b")], b"ok")),
    "204": (GET, build_response(b"X: 1", status=b"204 No Content"), HttpResponse(204, [(b"X", b"1")])),
    "304": (
        GET,
        build_response(b"Content-Length: 99", status=b"304 Not Modified"),
        HttpResponse(304, [(b"Content-Length", b"99")]),
    ),
    "head": (HEAD, build_response(b"Content-Length: 99999"), HttpResponse(200, [(b"Content-Length", b"99999")])),
    "head-chunked": (HEAD, build_response(b"Transfer-Encoding: chunked"), HttpResponse(200, [])),
    "interim": (
        POST,
        build_response(b"Link: x", status=b"103 Early Hints") + build_response(status=b"100 Continue") + OK,
        HttpResponse(200, [], b"ok"),
    ),
    "hop-by-hop": (
        GET,
        build_response(
            b"Connection: X-A, keep-alive", b"x-a: 1", b"Keep-Alive: timeout=5", b"X-B: 2", b"Content-Length: 0"
        ),
        HttpResponse(200, [(b"X-B", b"2")]),
    ),
    "latin-1-and-no-phrase": (
        GET,
        build_response(b"X: \xe9", b"Content-Length: 0", status=b"299"),
        HttpResponse(299, [(b"X", b"\xe9")]),
    ),
    "at-the-limit": (
        GET,
        build_response(b"Content-Length: 1000", body=b"x" * 1000),
        HttpResponse(200, [], b"x" * 1000),
    ),
}


@pytest.mark.parametrize(("request_", "raw", "expected"), VALID_RESPONSES.values(), ids=VALID_RESPONSES.keys())
async def test_response_parsing_does_not_depend_on_split_position(
    request_: HttpRequest, raw: bytes, expected: HttpResponse
) -> None:
    async def byte_by_byte(peer: RawPeer, _: int) -> None:
        await peer.request()
        for i in range(len(raw)):
            peer.send(raw[i : i + 1])
            await peer.writer.drain()

    for script in (respond_with(raw), byte_by_byte):
        async with running_app(script) as (client, _):
            assert await send_request(client, request_) == expected


@pytest.mark.parametrize("times", [2, 3])
async def test_repeated_identical_content_length_is_accepted(times: int) -> None:
    sloppy = build_response(*[b"Content-Length: 2", b"A: b"] * times, body=b"ok")

    async with running_app(respond_with(sloppy, OK), idle_timeout=60.0) as (client, fake_app):
        assert await send_request(client, GET) == HttpResponse(200, [(b"A", b"b")] * times, b"ok")
        assert await send_request(client, GET) == HttpResponse(200, [], b"ok")
        assert fake_app.connections == 1


CLOSE_DELIMITED_RESPONSES = {
    "until-close": (build_response(b"X: 1", body=b"abc"), HttpResponse(200, [(b"X", b"1")], b"abc")),
    "until-close-empty": (build_response(), HttpResponse(200, [])),
    "http-1.0": (build_response(body=b"abc", version=b"1.0"), HttpResponse(200, [], b"abc")),
    "close": (
        build_response(b"Connection: close", b"Content-Length: 3", body=b"abc"),
        HttpResponse(200, [], b"abc", asks_to_close=True),
    ),
}


@pytest.mark.parametrize(("raw", "expected"), CLOSE_DELIMITED_RESPONSES.values(), ids=CLOSE_DELIMITED_RESPONSES.keys())
async def test_response_delimited_by_connection_close_is_read(raw: bytes, expected: HttpResponse) -> None:
    async with running_app(respond_with(raw, then_close=True)) as (client, fake_app):
        for _ in range(3):
            assert await send_request(client, POST) == expected
        assert fake_app.connections == 3


INVALID_RESPONSES = {
    "garbage": b"hello\r\n\r\n",
    "ssh": b"SSH-2.0-OpenSSH_9.2\r\n",
    "no-such-version": b"HTTP/3.7 200 OK\r\n\r\n",
    "bad-length": build_response(b"Content-Length: abc"),
    "two-lengths": build_response(b"Content-Length: 1", b"Content-Length: 2", body=b"ab"),
    "bad-chunk": build_response(b"Transfer-Encoding: chunked", body=b"xyz\r\n"),
    "chunk-with-bare-lf": build_response(b"Transfer-Encoding: chunked", body=b"3\nabc\n0\n\n"),
    "chunk-extensions-without-end": build_response(b"Transfer-Encoding: chunked", body=b"3;" + b"a" * 2000),
    "trailer-without-end": build_response(b"Transfer-Encoding: chunked", body=b"0\r\nA: " + b"a" * 70_000),
    "unknown-coding": build_response(b"Transfer-Encoding: gzip", body=b"abc"),
    "gzip-chunked": build_response(b"Transfer-Encoding: gzip, chunked", body=b"0\r\n\r\n"),
    "101": build_response(b"Connection: upgrade", b"Upgrade: websocket", status=b"101 Switching Protocols"),
    "nul": build_response(b"A: b\0c", b"Content-Length: 0"),
    "fields-too-long": build_response(b"A: " + b"a" * 70_000, b"Content-Length: 0"),
    "fields-too-many": build_response(*[b"A: b"] * 300, b"Content-Length: 0"),
    "head-without-end": b"HTTP/1.1 200 OK\r\n" + b"A: " + b"a" * 70_000,
}


@pytest.mark.parametrize("raw", INVALID_RESPONSES.values(), ids=INVALID_RESPONSES.keys())
async def test_invalid_http_response_fails_with_connection_broken(raw: bytes) -> None:
    async with running_app(respond_with(raw)) as (client, _):
        failed = await send_request(client, GET)
        assert isinstance(failed, RequestFailure)
        assert failed.kind is FailureKind.CONNECTION_BROKEN
        assert failed.detail


@pytest.mark.parametrize(
    "raw",
    [
        b"",
        b"HTTP/1.1 200",
        build_response(b"Content-Length: 5", body=b"ab"),
        build_response(b"Transfer-Encoding: chunked", body=b"5\r\nab"),
    ],
    ids=["nothing", "status-line", "content-length", "chunked"],
)
@pytest.mark.parametrize("request_", [GET, POST], ids=["get", "post"])
@pytest.mark.parametrize("reset", [False, True], ids=["closed", "reset"])
async def test_truncated_response_fails_with_connection_broken_and_is_not_retried(
    raw: bytes, request_: HttpRequest, reset: bool
) -> None:
    async def script(peer: RawPeer, _: int) -> None:
        await peer.request()
        peer.send(raw)
        await peer.writer.drain()
        if reset:
            peer.reset()
        else:
            await peer.close()

    async with running_app(script) as (client, fake_app):
        failed = await send_request(client, request_)
        assert isinstance(failed, RequestFailure)
        assert failed.kind is FailureKind.CONNECTION_BROKEN
        assert fake_app.connections == 1


async def test_request_to_closed_port_fails_with_connection_refused(free_port: int) -> None:
    client = Client("127.0.0.1", free_port, max_response=1000)
    failed = await send_request(client, GET)
    assert isinstance(failed, RequestFailure)
    assert failed.kind is FailureKind.CONNECTION_REFUSED
    assert str(free_port) in failed.detail
    await client.close()


@pytest.mark.parametrize("client_type", [Client, Http2Client])
async def test_request_to_closed_port_is_freed_without_garbage_collection(
    client_type: type[Client | Http2Client], free_port: int
) -> None:
    """In a sidecar, `extend_timeout` refers to the delivery, which holds a memory reservation."""
    client = client_type("localhost", free_port, max_response=1000, max_header=1000)
    request = POST._replace(extend_timeout=lambda: 0)
    reference = weakref.ref(request.extend_timeout)

    gc.disable()
    try:
        client.request(request, WAIT_TIMEOUT_SECONDS, lambda _: None)
        del request
        await until(lambda: reference() is None)
    finally:
        gc.enable()
        await client.close()


async def test_response_over_size_limit_fails_as_too_large() -> None:
    for raw in (
        build_response(b"Content-Length: 1001", body=b"x" * 1001),
        build_response(b"Content-Length: 1000000", body=b"x" * 1_000_000),
        build_response(b"Transfer-Encoding: chunked", body=b"3e8\r\n" + b"x" * 1000 + b"\r\n1\r\nx\r\n0\r\n\r\n"),
    ):
        async with running_app(respond_with(raw)) as (client, _):
            failed = await send_request(client, GET)
            assert isinstance(failed, RequestFailure)
            assert (failed.kind, failed.status) == (FailureKind.TOO_LARGE, 200)


@pytest.mark.parametrize(
    "raw",
    [
        b"",
        b"HTTP/1.1 200 OK\r\nA: b\r\n",
        b"HTTP/1.1 100 Continue\r\n\r\n",
        build_response(b"Content-Length: 5", body=b"ab"),
        build_response(body=b"data: x\n\n"),
    ],
    ids=["nothing", "half-a-head", "interim", "half-a-body", "stream"],
)
async def test_incomplete_response_fails_at_timeout(raw: bytes) -> None:
    async with running_app(respond_with(raw)) as (client, fake_app):
        # The timeout must leave time to connect and read the partial response, even on a busy machine.
        failed = await send_request(client, GET, timeout=1.0)
        assert isinstance(failed, RequestFailure)
        assert (failed.kind, failed.status) == (FailureKind.TIMEOUT, None)
        await fake_app.wait_closed()  # closed, so late data cannot be read as the next response


async def test_connections_are_reused_in_lifo_order() -> None:
    order: list[int] = []

    async def script(peer: RawPeer, number: int) -> None:
        while True:
            await peer.request()
            order.append(number)
            peer.send(OK)

    async with running_app(script, idle_timeout=60.0) as (client, fake_app):
        await asyncio.gather(send_request(client, GET), send_request(client, GET))
        assert fake_app.connections == 2
        for _ in range(5):
            await send_request(client, POST)
        assert fake_app.connections == 2
        assert len(set(order[2:])) == 1


@pytest.mark.parametrize(
    "raw",
    [
        OK.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n"),
        OK.replace(b"1.1", b"1.0"),
        OK.replace(b"\r\n\r\n", b"\r\nKeep-Alive: timeout=0\r\n\r\n"),
        OK + b"surplus",
        OK + OK,
        build_response(b"Content-Length: 2", b"Transfer-Encoding: chunked", body=b"2\r\nok\r\n0\r\n\r\n"),
        build_response(
            b"Connection: keep-alive", b"Transfer-Encoding: chunked", body=b"2\r\nok\r\n0\r\n\r\n", version=b"1.0"
        ),
    ],
    ids=["close", "http-1.0", "timeout-0", "surplus-bytes", "surplus-response", "both-lengths", "chunked-1.0"],
)
async def test_connection_is_not_reused_when_response_rules_out_keep_alive(raw: bytes) -> None:
    async with running_app(respond_with(raw)) as (client, fake_app):
        for expected in (1, 2):
            assert await send_request(client, POST) == HttpResponse(200, [], b"ok", asks_to_close=b"close" in raw)
            assert fake_app.connections == expected


async def test_body_sent_with_a_response_to_head_is_not_mistaken_for_the_next_response() -> None:
    async with running_app(respond_with(OK.replace(b"ok", b"no"), OK)) as (client, fake_app):
        assert (await send_request(client, HEAD)) == HttpResponse(200, [(b"Content-Length", b"2")])
        assert (await send_request(client, GET)) == HttpResponse(200, [], b"no")
        assert fake_app.connections == 2


NO_CONTENT = b"204 No Content"
LATE_BODY_CASES = [
    pytest.param(HEAD, build_response(b"Content-Length: 2"), b"ok", id="head"),
    pytest.param(GET, build_response(b"Content-Length: 2", status=b"304 Not Modified"), b"ok", id="304"),
    pytest.param(GET, build_response(b"Content-Length: 4", status=NO_CONTENT), b"null", id="204"),
    pytest.param(GET, build_response(status=NO_CONTENT), b"null", id="204 that announces nothing"),
    pytest.param(GET, build_response(b"Transfer-Encoding: chunked", status=NO_CONTENT), b"0\r\n\r\n", id="204 chunked"),
]


@pytest.mark.parametrize(("request_", "head", "late"), LATE_BODY_CASES)
async def test_late_body_after_head_204_or_304_is_not_mistaken_for_the_next_response(
    request_: HttpRequest, head: bytes, late: bytes
) -> None:
    """The late body arrives while the next request, which cannot be retried, is already in flight."""

    async def script(peer: RawPeer, number: int) -> None:
        await peer.request()
        peer.send(head if number == 0 else OK)
        if number == 0:
            await request_received.wait()
            peer.send(late)

    request_received = asyncio.Event()
    async with running_app(script, idle_timeout=60.0) as (client, _):
        await send_request(client, request_)
        second, _ = start_request(client, POST)
        request_received.set()
        assert await with_timeout(second) == HttpResponse(200, [], b"ok")


async def test_204_with_zero_content_length_keeps_connection_alive() -> None:
    empty = build_response(b"Content-Length: 0", status=NO_CONTENT)
    async with running_app(respond_with(empty, empty, OK), idle_timeout=60.0) as (client, fake_app):
        for status in (204, 204, 200):
            assert (await send_request(client, POST)).status == status
        assert fake_app.connections == 1


CHALLENGE = build_response(b"WWW-Authenticate: Basic, NTLM", b"Content-Length: 0", status=b"401 Unauthorized")


@pytest.mark.parametrize(
    ("authorization", "raw_response", "connections"),
    [
        (b"NTLM TlRM", OK, 2),
        (b"negotiate YII=", OK, 2),
        (b"Basic YTpi", OK, 1),
        (b"Bearer negotiate", OK, 1),
        (b"", CHALLENGE, 2),
        (b"", CHALLENGE.replace(b", NTLM", b""), 1),
        (b"", CHALLENGE.replace(b"401", b"407").replace(b"WWW", b"Proxy"), 2),
    ],
)
async def test_connection_is_not_reused_after_ntlm_or_negotiate_authentication(
    authorization: bytes, raw_response: bytes, connections: int
) -> None:
    async with running_app(respond_with(raw_response, OK), idle_timeout=60.0) as (client, fake_app):
        await send_request(client, GET._replace(headers=[*GET.headers, (b"authorization", authorization)]))
        await send_request(client, GET)
        assert fake_app.connections == connections


@pytest.mark.long  # it measures time; test_quick_ack.py checks the socket option
async def test_request_is_not_stalled_by_delayed_tcp_ack_when_response_arrives_in_two_writes() -> None:
    """With Nagle's algorithm, the app's second write waits for the ACK, which is delayed 40 ms on a reused connection."""

    async def script(peer: RawPeer, _: int) -> None:
        sock = peer.writer.get_extra_info("socket")
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 0)
        while True:
            await peer.request()
            peer.send(build_response(b"Content-Length: 2"))
            peer.send(b"ok")

    async with running_app(script, idle_timeout=60.0) as (client, fake_app):
        times = []
        for _ in range(31):
            begun = time.perf_counter()
            assert await send_request(client, GET) == HttpResponse(200, [], b"ok")
            times.append(time.perf_counter() - begun)
        assert fake_app.connections == 1
        assert sorted(times)[3] < 0.03  # with delayed ACKs, only the first request would be fast


async def test_idle_connections_are_closed() -> None:
    async with running_app(respond_with(OK), idle_timeout=0.05) as (client, fake_app):
        assert await send_request(client, GET) == HttpResponse(200, [], b"ok")
        await fake_app.wait_closed()
        assert fake_app.connections == 1


async def test_idle_connection_expires_at_half_the_apps_keep_alive_timeout() -> None:
    async with running_app(
        respond_with(OK.replace(b"\r\n\r\n", b"\r\nKeep-Alive: max=5, timeout=30\r\n\r\n")), idle_timeout=60.0
    ) as (client, _):
        now = asyncio.get_running_loop().time
        before = now()
        await send_request(client, GET)
        (connection,) = client._idle_connections
        assert before + 15 <= connection.idle_deadline <= now() + 15


@pytest.mark.parametrize("method", [b"GET", b"HEAD", b"PUT", b"DELETE", b"OPTIONS", b"TRACE"])
async def test_idempotent_request_is_retried_when_reused_connection_is_closed(method: bytes) -> None:
    async def script(peer: RawPeer, number: int) -> None:
        await peer.request()
        if number == 0:
            peer.send(OK)
            await peer.request()
            peer.reset()
        else:
            peer.send(OK.replace(b"ok", b"") if method == b"HEAD" else OK)

    async with running_app(script, idle_timeout=60.0) as (client, fake_app):
        await send_request(client, GET)
        response = await send_request(client, GET._replace(method=method))
        assert isinstance(response, HttpResponse)
        assert fake_app.connections == 2


async def test_request_on_closed_connection_is_retried_only_once() -> None:
    async def script(peer: RawPeer, number: int) -> None:
        await peer.request()
        if number == 0:
            peer.send(OK)
            await peer.request()
        peer.reset()

    async with running_app(script, idle_timeout=60.0) as (client, fake_app):
        await send_request(client, GET)
        failed = await send_request(client, GET)
        assert isinstance(failed, RequestFailure)
        assert (failed.kind, failed.possible_start_count) == (FailureKind.CONNECTION_BROKEN, 2)
        assert fake_app.connections == 2


async def test_sent_request_fails_with_connection_broken_when_its_retry_cannot_connect() -> None:
    listening = socket.create_server(("127.0.0.1", 0))
    listening.setblocking(False)
    client = Client("127.0.0.1", listening.getsockname()[1], max_response=1000, idle_timeout=60.0)
    first, _ = start_request(client, GET)
    accepted, _ = await with_timeout(asyncio.get_running_loop().sock_accept(listening))
    peer = RawPeer(*await asyncio.open_connection(sock=accepted))
    await peer.request()
    peer.send(OK)
    await with_timeout(first)
    second, _ = start_request(client, GET)
    await peer.request()
    listening.close()
    peer.reset()
    failed = await with_timeout(second)
    assert isinstance(failed, RequestFailure)
    assert (failed.kind, failed.possible_start_count) == (FailureKind.CONNECTION_BROKEN, 1)
    await client.close()


async def test_retry_is_not_sent_on_a_connection_that_the_app_never_accepts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshq.http.http1.client.ACCEPT_CHECK_DELAY_SECONDS", WAIT_TIMEOUT_SECONDS)

    loop = asyncio.get_running_loop()
    listening = socket.create_server(("127.0.0.1", 0))
    listening.setblocking(False)
    client = Client("127.0.0.1", listening.getsockname()[1], max_response=1000, idle_timeout=60.0)
    first, _ = start_request(client, GET)
    accepted, _ = await with_timeout(loop.sock_accept(listening))
    peer = RawPeer(*await asyncio.open_connection(sock=accepted))
    await peer.request()
    peer.send(OK)
    await with_timeout(first)
    second, _ = start_request(client, GET)
    await peer.request()
    (connection,) = client._open_connections
    peer.reset()
    await until(lambda: client._open_connections.keys() - {connection})  # the next connection is established
    listening.close()
    failed = await with_timeout(second)
    assert isinstance(failed, RequestFailure)
    assert (failed.kind, failed.possible_start_count) == (FailureKind.CONNECTION_BROKEN, 1)
    await client.close()


@pytest.mark.parametrize(("method", "begun"), [(b"POST", b""), (b"PATCH", b""), (b"GET", b"HTTP/1.1 2")])
@pytest.mark.parametrize("reset", [False, True], ids=["closed", "reset"])
async def test_request_is_not_retried_if_non_idempotent_or_response_has_started(
    method: bytes, begun: bytes, reset: bool
) -> None:
    async def script(peer: RawPeer, number: int) -> None:
        await peer.request()
        peer.send(OK)
        await peer.request()
        peer.send(begun)
        await peer.writer.drain()
        if reset:
            peer.reset()
        else:
            await peer.close()

    async with running_app(script, idle_timeout=60.0) as (client, fake_app):
        await send_request(client, GET)
        failed = await send_request(client, GET._replace(method=method))
        assert isinstance(failed, RequestFailure)
        assert failed.kind is FailureKind.CONNECTION_BROKEN
        assert fake_app.connections == 1


async def test_response_is_accepted_even_if_app_has_not_read_request_body() -> None:
    async def script(peer: RawPeer, _: int) -> None:
        await peer.read_head()
        peer.send(build_response(b"Content-Length: 0", status=b"413 Too Large"))
        await peer.writer.drain()

    async with running_app(script) as (client, fake_app):
        for expected in (1, 2):
            assert await send_request(client, POST._replace(body=b"x" * 20_000_000)) == HttpResponse(413, [])
            assert fake_app.connections == expected


async def test_connection_is_not_reused_after_large_request_body() -> None:
    """Mimic gunicorn, which responds with keep-alive and then closes because the unread body is too long to drain."""
    upload = POST._replace(body=b"x" * 2**16)

    async def script(peer: RawPeer, _: int) -> None:
        await peer.request()
        peer.send(OK)
        await peer.reader.read(1)
        await peer.close()

    async with running_app(script) as (client, _):
        assert [await send_request(client, each) for each in (upload, POST)] == [HttpResponse(200, [], b"ok")] * 2


async def test_early_413_response_is_returned_even_if_sending_the_request_body_fails() -> None:
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        client = Client("127.0.0.1", listener.getsockname()[1], max_response=1000, idle_timeout=WAIT_TIMEOUT_SECONDS)
        first, _ = start_request(client, GET)
        app_socket, _ = await with_timeout(loop.sock_accept(listener))
        with app_socket:
            await with_timeout(loop.sock_recv(app_socket, 1))  # with the rest unread, closing resets the connection
            app_socket.send(OK)
            await with_timeout(first)
            # Do this just before the request is sent, so that the event loop has seen neither the response nor the
            # reset.
            loop.call_soon(app_socket.send, b"HTTP/1.1 413 Too Large\r\nContent-Length: 2\r\n\r\nno")
            loop.call_soon(app_socket.close)
            second, _ = start_request(client, POST._replace(body=b"x" * 2**20))
            assert await with_timeout(second) == HttpResponse(413, [], b"no")
        await with_timeout(client.close())


@pytest.mark.parametrize(
    ("status", "size", "is_returned"),
    [(b"413", 2**20, True), (b"200", 2**20, False), (b"500", 2**20, False), (b"413", 10, False)],
    ids=["a refused upload", "a success", "a crash", "a small request"],
)
async def test_4xx_response_to_upload_is_returned_even_if_tcp_reset_discards_its_body(
    status, size, is_returned
) -> None:
    """Mimic Java's HttpServer: Nagle's algorithm delays the body, and closing the socket discards it."""
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        client = Client("127.0.0.1", listener.getsockname()[1], max_response=1000)
        future, _ = start_request(client, POST._replace(body=b"x" * size))
        app_socket, _ = await with_timeout(loop.sock_accept(listener))
        with app_socket:
            await with_timeout(loop.sock_recv(app_socket, 1))  # with the rest unread, closing resets the connection
            headers = (b"Retry-After: 3", b"Content-Type: application/json", b"Content-Length: 9")
            app_socket.send(build_response(*headers, status=status + b" X"))
        response = await with_timeout(future)
        if is_returned:
            assert response == HttpResponse(413, [(b"Retry-After", b"3")])
        else:
            assert isinstance(response, RequestFailure)
            assert response.kind is FailureKind.CONNECTION_BROKEN
        await with_timeout(client.close())


async def test_cancelling_an_in_flight_request_closes_its_connection() -> None:
    request_received = asyncio.Event()

    async def script(peer: RawPeer, number: int) -> None:
        await peer.request()
        request_received.set()
        if number:
            peer.send(OK)

    async with running_app(script) as (client, fake_app):
        future, cancel = start_request(client, GET)
        await with_timeout(request_received.wait())
        cancel()
        cancel()
        failed = await with_timeout(future)
        assert isinstance(failed, RequestFailure)
        assert failed.kind is FailureKind.CANCELLED
        await fake_app.wait_closed()
        assert await send_request(client, GET) == HttpResponse(200, [], b"ok")
        assert fake_app.connections == 2


async def test_cancel_before_connect_fails_request_as_cancelled() -> None:
    async with running_app(respond_with(OK)) as (client, _):
        future, cancel = start_request(client, GET)
        cancel()
        failed = await with_timeout(future)
        assert isinstance(failed, RequestFailure)
        assert failed.kind is FailureKind.CANCELLED


async def test_cancel_after_response_has_no_effect() -> None:
    async with running_app(respond_with(OK, OK), idle_timeout=60.0) as (client, fake_app):
        future, cancel = start_request(client, GET)
        assert await with_timeout(future) == HttpResponse(200, [], b"ok")
        cancel()
        assert await send_request(client, GET) == HttpResponse(200, [], b"ok")
        assert fake_app.connections == 1


async def test_cancelling_a_request_whose_response_has_already_arrived_keeps_the_connection_open() -> None:
    """The connection may already be carrying another request."""

    class Cancelling(Client):
        def schedule_completion(self, pending_request: Any, outcome: HttpResponse | RequestFailure) -> None:
            super().schedule_completion(pending_request, outcome)
            if self.progress_count == 1:
                pending_request.cancel()

    async with running_app(respond_with(OK, OK), Cancelling, idle_timeout=60.0) as (client, fake_app):
        failed = await send_request(client, GET)
        assert isinstance(failed, RequestFailure)
        assert failed.kind is FailureKind.CANCELLED
        assert await send_request(client, GET) == HttpResponse(200, [], b"ok")
        assert fake_app.connections == 1


async def test_request_over_connection_limit_is_rejected() -> None:
    async with running_app(respond_with(b""), max_connections=2) as (client, fake_app):
        running = [start_request(client, GET) for _ in range(2)]
        failed = await send_request(client, GET)
        assert isinstance(failed, RequestFailure)
        assert failed.kind is FailureKind.CONNECTION_REFUSED
        assert fake_app.connections <= 2
        for _, cancel in running:
            cancel()


async def test_closed_connection_immediately_stops_counting_toward_connection_limit() -> None:
    """The app closes after each response, and the next request is sent from the response callback."""
    closing = build_response(b"Connection: close", b"Content-Length: 0")
    async with running_app(respond_with(closing, then_close=True), max_connections=1) as (client, _):
        responses: list[HttpResponse | RequestFailure] = []
        over = asyncio.Event()

        def next_one(response: HttpResponse | RequestFailure) -> None:
            responses.append(response)
            if len(responses) == 3:
                over.set()
            else:
                client.request(GET, WAIT_TIMEOUT_SECONDS, next_one)

        client.request(GET, WAIT_TIMEOUT_SECONDS, next_one)
        await with_timeout(over.wait())
        assert [type(each) for each in responses] == [HttpResponse] * 3


@pytest.mark.parametrize("timeout", [0.2, 0.0, None], ids=["no-answer", "no-connection", "cancelled"])
async def test_timed_out_or_cancelled_request_immediately_frees_its_connection_slot(timeout: float | None) -> None:
    """The next request is sent from the failure callback, as happens when requests are queued for the app."""
    request_received = asyncio.Event()

    async def script(peer: RawPeer, _: int) -> None:
        if (await peer.request())[0].startswith(b"POST"):
            request_received.set()
        else:
            peer.send(OK)

    async with running_app(script, max_connections=1) as (client, _):
        future: asyncio.Future[HttpResponse | RequestFailure] = asyncio.get_running_loop().create_future()

        def next_one(failed: HttpResponse | RequestFailure) -> None:
            assert isinstance(failed, RequestFailure)
            client.request(GET, WAIT_TIMEOUT_SECONDS, future.set_result)

        cancel = client.request(POST, WAIT_TIMEOUT_SECONDS if timeout is None else timeout, next_one)
        if timeout is None:
            await with_timeout(request_received.wait())
            cancel()
        assert await with_timeout(future) == HttpResponse(200, [], b"ok")


async def test_close_cancels_pending_requests_and_rejects_new_ones() -> None:
    async with running_app(respond_with(b"")) as (client, _):
        running, connecting = start_request(client, GET)[0], start_request(client, POST)[0]
        await with_timeout(client.close())
        for future in (running, connecting):
            failed = await with_timeout(future)
            assert isinstance(failed, RequestFailure)
            assert failed.kind is FailureKind.CANCELLED
        failed = await send_request(client, GET)
        assert isinstance(failed, RequestFailure)
        assert failed.kind is FailureKind.CONNECTION_REFUSED


@pytest.mark.parametrize(
    "request_",
    [
        GET._replace(headers=[(b"A", b"b\r\nX: y")]),
        GET._replace(headers=[(b"A\n", b"b")]),
        GET._replace(headers=[(b"A", b"b\0")]),
        GET._replace(target=b"/ HTTP/1.1\r\nX: y"),
        GET._replace(target=b"/a b"),
        GET._replace(target=b"/a#b"),
        GET._replace(method=b"GET /x HTTP/1.1"),
        GET._replace(headers=[(b"X Y", b"z")]),
        GET._replace(headers=[(b"X:Y", b"z")]),
        GET._replace(headers=[(b"", b"z")]),
        GET._replace(headers=[(b"X", b"\x0b")]),
    ],
)
async def test_request_splitting_attempt_is_not_sent(request_: HttpRequest) -> None:
    async with running_app(respond_with(OK)) as (client, fake_app):
        failed = await send_request(client, request_)
        assert isinstance(failed, RequestFailure)
        assert failed.kind is FailureKind.CONNECTION_BROKEN
        assert fake_app.connections == 0


async def test_client_handles_concurrent_requests_to_meshq_server() -> None:
    async with running_server(echo) as (_, port):
        client = Client("127.0.0.1", port, max_response=1000)
        responses = await asyncio.gather(
            *(send_request(client, POST._replace(target=b"/%d" % i, body=b"%d" % i)) for i in range(100))
        )
        for i, response in enumerate(responses):
            assert response == HttpResponse(200, [(b"Method", b"POST"), (b"Target", b"/%d" % i)], b"%d" % i)
        await client.close()


@pytest.mark.parametrize("then_close", [False, True])
async def test_response_is_freed_without_garbage_collection(then_close: bool) -> None:
    """Reference counting must free the response, because the cycle collector may run rarely."""
    size = 8 * 2**20

    gc.disable()
    tracemalloc.start()
    try:
        async with running_app(
            respond_with(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % size + bytes(size)), max_response=size
        ) as (
            client,
            _,
        ):
            before, _ = tracemalloc.get_traced_memory()
            response = await send_request(client, GET)
            assert isinstance(response, HttpResponse)
            assert len(response.body) == size
            if then_close:
                await with_timeout(client.close())
            await asyncio.sleep(0)  # until then, the callback that woke this task refers to the future
            del response
            assert tracemalloc.get_traced_memory()[0] - before < size // 2
    finally:
        tracemalloc.stop()
        gc.enable()
