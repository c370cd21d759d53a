"""What HTTP/2 changes for nobody behind the server, and what a client can do badly in it without disturbing others."""

import asyncio
import gc
import logging
import tracemalloc
from collections.abc import Callable
from errno import ENOTCONN
from typing import Any

import httpx
import pytest
from h2.errors import ErrorCodes
from h2.events import InformationalResponseReceived
from h2.settings import SettingCodes

from meshq.adapters.http.connection import HTTP2, LARGE, LINGER_CLOSING
from meshq.adapters.http.http2 import MAX_WRITE_BUFFER, RAPID_RESET_SECONDS, STREAM_WINDOW, Http2Connection
from meshq.adapters.http.http2_session import FLOOD_BUDGET, FRAMES_PER_TURN, MAX_STREAMS
from meshq.adapters.http.request import parse_fields
from meshq.adapters.http.server import Limits
from meshq.core.http import Headers, HttpRequest, HttpResponse
from meshq.core.traffic.limits import Held
from meshq.interfaces import Exchange
from tests.support.fakes.doubles import turn
from tests.support.http2_client import (
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    GOAWAY,
    HEADERS,
    PING,
    PRIORITY,
    RST_STREAM,
    SETTINGS,
    WINDOW_UPDATE,
    Http2Client,
    asking,
    frame,
)
from tests.support.http_tools import LOOPS, Handler, MemoryOwner, MemoryTransport, connected, echo, in_memory, serving
from tests.support.http_tools import PATIENCE as SECONDS

CALM, TOO_LONG = int(ErrorCodes.ENHANCE_YOUR_CALM), int(ErrorCodes.FRAME_SIZE_ERROR)
GET = b"\x82\x84\x87\x01\x01a"
"""The header block of `GET https://a/`."""


def as_http1(raw: bytes) -> HttpRequest:
    """What the handler gets of a request in HTTP/1.1."""
    seen: list[Exchange] = []
    in_memory(seen.append)[0].data_received(raw)
    return seen[0].request


@pytest.mark.parametrize(
    ("raw", "fields", "body"),
    [
        (
            b"GET /a%20b?c=d&e HTTP/1.1\r\nhost: shop.example\r\nx-a: \xe9\r\nx-a: 2\r\n\r\n",
            asking(b"/a%20b?c=d&e", (b"x-a", b"\xe9"), (b"x-a", b"2")),
            None,
        ),
        (
            b"PUT / HTTP/1.1\r\nhost: shop.example\r\ncontent-length: 2\r\n\r\nhi",
            asking(b"/", (b"content-length", b"2"), method=b"PUT"),
            b"hi",
        ),
        (
            b"POST / HTTP/1.1\r\nhost: shop.example\r\ncontent-length: 0\r\n\r\n",
            asking(b"/", (b"content-length", b"0"), method=b"POST"),
            None,
        ),
        (
            b"POST / HTTP/1.1\r\nhost: shop.example\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n",
            asking(method=b"POST"),
            b"hi",
        ),
        (
            b"POST / HTTP/1.1\r\nhost: shop.example\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n",
            asking(method=b"POST"),
            b"",
        ),
        (
            b"GET / HTTP/1.1\r\nhost: shop.example\r\ncookie: a=1; b=2\r\n\r\n",
            asking(b"/", (b"cookie", b"a=1"), (b"cookie", b"b=2")),
            None,
        ),
        (
            b"GET / HTTP/1.1\r\nhost: shop.example\r\ncookie: " + b"; ".join([b"a=1"] * 150) + b"\r\n\r\n",
            asking(b"/", *[(b"cookie", b"a=1")] * 150),
            None,
        ),
        (b"OPTIONS * HTTP/1.1\r\nhost: shop.example\r\n\r\n", asking(b"*", method=b"OPTIONS"), None),
        (
            b"GET / HTTP/1.1\r\nhost: shop.example:443\r\n\r\n",
            [(b":method", b"GET"), (b":scheme", b"https"), (b":path", b"/"), (b"host", b"shop.example:443")],
            None,
        ),
        (
            b"CONNECT other:443 HTTP/1.1\r\nhost: other:443\r\n\r\n",
            [(b":method", b"CONNECT"), (b":authority", b"other:443")],
            None,
        ),
    ],
)
def test_the_handler_gets_the_request_that_http1_would_give_it(raw: bytes, fields: Headers, body: bytes | None) -> None:
    seen: list[Exchange] = []
    Http2Client(seen.append).ask(fields, body)
    assert [exchange.request for exchange in seen] == [as_http1(raw)]


@pytest.mark.parametrize(
    ("fields", "status"),
    [
        ([*asking(), (b"X-A", b"1")], 400),
        ([*asking(), (b"x a", b"1")], 400),
        ([*asking(), (b"x-a:", b"1")], 400),
        ([*asking(), (b"", b"1")], 400),
        ([*asking(), (b"x-a", b"1\r\nmeshq-caller: root")], 400),
        ([*asking(), (b"x-a\r\nmeshq-caller: root\r\nx", b"1")], 400),
        ([*asking(), (b"x-a", b"\0")], 400),
        ([*asking(), (b"x-a", b" 1")], 400),
        ([*asking(), (b"connection", b"x-forwarded-for")], 400),
        ([*asking(), (b"keep-alive", b"1")], 400),
        ([*asking(), (b"proxy-connection", b"close")], 400),
        ([*asking(), (b"transfer-encoding", b"chunked")], 400),
        ([*asking(), (b"upgrade", b"websocket")], 400),
        ([*asking(), (b"te", b"gzip")], 400),
        ([*asking(), (b":path", b"/other")], 400),
        ([*asking()[1:], (b"x-a", b"1"), (b":method", b"GET")], 400),
        ([*asking(), (b":protocol", b"websocket")], 400),
        ([*asking(), (b":status", b"200")], 400),
        ([*asking(), (b"content-length", b"5")], 400),
        ([*asking(), (b"content-length", b"+0")], 400),
        ([*asking(), (b"content-length", b"0"), (b"content-length", b"0")], 400),
        ([*asking(), (b"content-length", b"0"), (b"content-length", b"1")], 400),
        ([*asking(), (b"content-length", b"4194305")], 413),
        (asking()[1:], 400),
        (asking()[:3], 400),
        ([asking()[0], *asking()[2:]], 400),
        ([(b":method", b"GET"), (b":scheme", b"ftp"), *asking()[2:]], 400),
        ([asking()[0], asking()[1], asking()[3]], 400),
        (asking(b""), 400),
        (asking(b"orders"), 400),
        (asking(b"http://other.example/"), 400),
        (asking(b"/a b"), 400),
        (asking(b"/ HTTP/1.1\r\nhost: other.example\r\n\r\nGET /admin"), 400),
        (asking(b"/#a"), 400),
        (asking(method=b"GET /admin HTTP/1.1\r\nx:"), 400),
        (asking(method=b""), 400),
        (asking(b"*"), 400),
        ([*asking(), (b"host", b"other.example")], 400),
        ([*asking(), (b"host", b"shop.example"), (b"host", b"shop.example")], 400),
        ([*asking()[:2], (b":authority", b"root@shop.example"), asking()[3]], 400),
        ([(b":method", b"CONNECT"), *asking()[1:]], 400),
        ([(b":method", b"CONNECT"), (b":authority", b"other")], 400),
        ([*asking(), (b"expect", b"200-ok")], 417),
        (asking(b"/" + b"a" * 11_000), 414),
        ([*asking(), (b"x-a", b"a" * 11_000)], 431),
        ([*asking(), *[(b"x-a", b"1")] * 200], 431),
    ],
)
def test_a_malformed_request_is_refused_and_the_next_one_is_not(fields: Headers, status: int) -> None:
    seen: list[bytes] = []

    def handler(exchange: Exchange) -> None:
        seen.append(exchange.request.target)
        echo(exchange)

    client = Http2Client(handler, Limits(max_header=10_000))
    stream = client.ask(fields)
    assert client.is_rejected_as_malformed(stream) if status == 400 else client.status(stream) == status
    assert client.status(client.ask(asking(b"/good"))) == 200
    assert seen == [b"/good"]


@pytest.mark.parametrize(("body", "end"), [(b"1234", True), (b"123456", True), (b"123456", False)])
def test_body_that_differs_from_content_length_fails_only_its_stream(body: bytes, end: bool) -> None:
    client = Http2Client(echo)
    other = client.begin(asking(method=b"POST"))
    stream = client.begin(asking(b"/", (b"content-length", b"5"), method=b"POST"))
    client.push(stream, body, end=end)
    assert client.is_rejected_as_malformed(stream)
    client.push(other, b"hi")
    assert client.status(other) == 200


def test_request_with_an_informational_status_fails_only_its_stream() -> None:
    client = Http2Client(echo)
    client.connection.data_received(frame(HEADERS, b"\x08\x03100" + GET, 1, END_HEADERS | END_STREAM))
    assert client.transport.written.endswith(frame(RST_STREAM, ErrorCodes.PROTOCOL_ERROR.to_bytes(4, "big"), 1))


def test_trailers_without_end_stream_fail_only_their_stream() -> None:
    client = Http2Client(echo)
    stream = client.begin(asking(method=b"POST"))
    client.send(frame(HEADERS, client.h2.encoder.encode([(b"x-sum", b"1")]), stream, END_HEADERS))
    assert client.resets(stream) == [ErrorCodes.PROTOCOL_ERROR]
    assert client.status(client.ask(asking(b"/", (b"x-sum", b"1")))) == 200


def test_extension_frames_are_ignored() -> None:
    client = Http2Client(echo)
    alt_svc, origin, priority_update = frame(0xA, b"\0\1ab"), frame(0xC), frame(0x10, b"\0\0\0\1u=1")
    client.send(alt_svc, origin, priority_update)
    assert client.status(client.ask(asking())) == 200


def test_debug_log_contains_no_headers(caplog: pytest.LogCaptureFixture) -> None:
    client = Http2Client(echo)
    with caplog.at_level(logging.DEBUG):
        client.ask(asking(b"/", (b"authorization", b"secret")))
        client.send(frame(HEADERS, b"\xff" * 9 + b"secret", 3, END_HEADERS))
    assert client.goaways == [(1, ErrorCodes.COMPRESSION_ERROR)]
    assert "secret" not in caplog.text


def test_a_host_beside_the_authority_may_say_the_same() -> None:
    for scheme, host in ((b"https", b"Shop.example:443"), (b"http", b"shop.example:80"), (b"http", b"shop.example")):
        fields = [(b":method", b"GET"), (b":scheme", scheme), *asking()[2:], (b"host", host)]
        assert parse_fields(fields, False, Limits()).headers == [(b"host", b"shop.example")]


def test_trailers_are_checked_and_dropped() -> None:
    seen: list[Exchange] = []
    client = Http2Client(seen.append)
    client.ask(asking(method=b"POST"), b"hi", trailers=[(b"x-sum", b"1")])
    assert seen[0].request == (b"POST", b"/", [(b"host", b"shop.example"), (b"transfer-encoding", b"chunked")], b"hi")
    for bad in ((b"host", b"other.example"), (b":path", b"/admin"), (b"x a", b"1")):
        assert client.is_rejected_as_malformed(client.ask(asking(method=b"POST"), b"hi", trailers=[bad]))
    assert len(seen) == 1


def test_trailers_do_not_hide_that_the_body_is_too_short() -> None:
    seen: list[Exchange] = []
    client = Http2Client(seen.append)
    stream = client.begin(asking(b"/", (b"content-length", b"5"), method=b"POST"))
    client.h2.send_data(stream, b"hi")
    client.h2.send_headers(stream, [(b"x-sum", b"1")], end_stream=True)
    assert client.is_rejected_as_malformed(stream)
    assert seen == []


def test_says_continue() -> None:
    client = Http2Client(echo)
    stream = client.begin(asking(b"/", (b"expect", b"100-continue"), method=b"POST"))
    assert [event.stream_id for event in client.events if isinstance(event, InformationalResponseReceived)] == [stream]
    client.push(stream, b"hi")
    answer = client.answer(stream)
    assert answer is not None
    assert (answer.status, answer.body) == (200, b"hi")


def test_answers_come_when_they_are_there_and_say_nothing_of_http1() -> None:
    seen: list[Exchange] = []
    client = Http2Client(seen.append)
    first, second, third = client.ask(asking()), client.ask(asking(method=b"HEAD")), client.ask(asking())
    framing = [(b"Connection", b"close"), (b"Keep-Alive", b"x"), (b"Transfer-Encoding", b"chunked"), (b"Upgrade", b"x")]
    seen[2].respond(HttpResponse(201, [(b"X-B", b" 2 "), *framing, (b"Content-Length", b"99")], b"made"))
    assert client.answer(third) == (201, [(b"x-b", b"2"), (b"content-length", b"4")], b"made")
    seen[1].forget_request()
    seen[1].respond(HttpResponse(200, [(b"Content-Length", b"1234")]))
    assert client.answer(second) == (200, [(b"content-length", b"1234")], b"")
    assert client.answer(first) is None
    seen[0].respond(HttpResponse(200, [(b"A", b"b\r\nSet-Cookie: x")]))
    assert client.status(first) == 502


def test_small_answers_wait_for_a_client_that_does_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    client = Http2Client(lambda exchange: exchange.respond(HttpResponse(200, [], b"x" * 16_000)), window=2**20)
    client.h2.increment_flow_control_window(2**24)
    client.talk()
    written: list[bytes] = []

    def fill(data: bytes) -> None:
        written.append(data)
        client.connection.pause_writing()

    monkeypatch.setattr(client.transport, "write", fill)
    for stream in range(1, 100, 2):
        client.h2.send_headers(stream, asking(), end_stream=True)
    client.connection.data_received(client.h2.data_to_send())
    assert 0 < sum(map(len, written)) < MAX_WRITE_BUFFER


def test_a_client_that_remembers_no_fields_reads_the_answers() -> None:
    client = Http2Client(echo)
    client.h2.update_settings({SettingCodes.HEADER_TABLE_SIZE: 0})
    assert [client.status(client.ask(asking())) for _ in range(2)] == [200, 200]


def test_a_handler_that_raises_costs_one_request(caplog: pytest.LogCaptureFixture) -> None:
    def handler(exchange: Exchange) -> None:
        if exchange.request.target == b"/bad":
            raise ValueError("the secret")
        echo(exchange)

    client = Http2Client(handler)
    with caplog.at_level(logging.ERROR):
        assert client.status(client.ask(asking(b"/bad"))) == 500
    assert "the secret" in caplog.text
    assert client.status(client.ask(asking())) == 200


def test_a_request_that_is_taken_back_hangs_up() -> None:
    seen: list[Exchange] = []
    gone: list[bytes] = []
    client = Http2Client(seen.append)
    for path in (b"/1", b"/2"):
        client.ask(asking(path))
    for exchange in seen:
        exchange.on_hangup(lambda target=exchange.request.target: gone.append(target))
    client.h2.reset_stream(1)
    client.talk()
    assert gone == [b"/1"]
    seen[0].respond(HttpResponse(200, []))
    client.connection.connection_lost(None)
    assert gone == [b"/1", b"/2"]


# --- what is bounded ------------------------------------------------------------------------------------------------------


def test_a_large_body_comes_when_there_is_room_for_all_of_it() -> None:
    body = bytes(4 * LARGE)

    async def scene() -> None:
        seen: list[Exchange] = []
        client = Http2Client(seen.append, Limits(max_bodies=len(body)))
        sized = asking(b"/", (b"content-length", b"%d" % len(body)), method=b"PUT")
        first, second = client.begin(sized), client.begin(sized)
        assert client.push(first, body[:-1], end=False) == b""
        rest = client.push(second, body)
        assert len(body) - len(rest) == STREAM_WINDOW, "there is no room for it, and the other one does not notice"
        client.ask(asking(b"/small", method=b"POST"), bytes(STREAM_WINDOW // 2))
        client.push(first, body[-1:])
        assert [len(exchange.request.body or b"") for exchange in seen] == [STREAM_WINDOW // 2, len(body)]
        assert client.owner.bodies.held == len(body)
        for exchange in seen:
            exchange.respond(HttpResponse(204, []))
        del exchange
        seen.clear()
        await turn()
        assert client.push(second, rest) == b""
        assert seen[0].request.body == body

    asyncio.run(scene())


def test_a_large_cookie_that_few_bytes_name_again_is_in_memory_once() -> None:
    """Nobody counts the headers of requests whose bodies are still to come."""
    client, cookie = Http2Client(echo), b"a" * 3000
    tracemalloc.start()
    try:
        for _ in range(MAX_STREAMS):
            client.begin(asking(b"/", *[(b"cookie", cookie)] * 20, method=b"POST"))
        held = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert held < MAX_STREAMS * 20 * len(cookie) / 2


def test_the_beginning_of_a_body_does_not_wait_for_room_when_its_client_is_gone() -> None:
    clients = 50

    async def scene() -> None:
        owner = MemoryOwner()
        full = Held(owner.bodies, owner.limits.max_bodies)
        tracemalloc.start()
        try:
            for _ in range(clients):
                client = Http2Client(echo, owner=owner)
                assert client.push(client.begin(asking(method=b"POST")), bytes(STREAM_WINDOW), end=False) == b""
                assert owner.bodies.wanted
                client.connection.connection_lost(None)
            gc.collect()
            held = tracemalloc.get_traced_memory()[0]
        finally:
            tracemalloc.stop()
        assert held < clients * STREAM_WINDOW / 2
        del full

    asyncio.run(scene())


def test_a_body_of_unknown_size_is_refused_when_it_is_too_large() -> None:
    client = Http2Client(echo, Limits(max_body=3 * STREAM_WINDOW))
    stream = client.begin(asking(method=b"POST"))
    client.push(stream, bytes(3 * STREAM_WINDOW), end=False)
    assert client.answer(stream) is None
    client.push(stream, b"x", end=False)
    assert client.status(stream) == 413
    assert client.resets(stream) == [ErrorCodes.NO_ERROR], "the client need not send the rest"
    assert client.owner.bodies.held == 0


def test_answers_wait_for_the_clients_windows_and_take_turns() -> None:
    seen: list[Exchange] = []
    client = Http2Client(seen.append, window=0, reads=False)
    streams = [client.ask(asking()) for _ in range(3)]
    for exchange in seen:
        exchange.respond(HttpResponse(200, [], b"abcdef"))
    assert client.owner.unread.held == 18, "also small ones, because there may be many"
    for stream in streams[:2]:
        client.h2.increment_flow_control_window(4, stream)
    client.talk()
    assert [client.status(stream) for stream in streams] == [None] * 3
    for stream in streams:
        client.h2.increment_flow_control_window(6, stream)
    client.talk()
    assert [client.answer(stream) for stream in streams] == [(200, [(b"content-length", b"6")], b"abcdef")] * 3
    assert client.owner.unread.held == 0
    assert not client.owner.unread.recipients


def test_an_answer_that_waits_for_its_client_keeps_nothing_of_the_request() -> None:
    client = Http2Client(echo, window=0, reads=False)
    client.ask(asking(b"/", (b"content-length", b"%d" % LARGE), method=b"PUT"), bytes(LARGE))
    assert (client.owner.bodies.held, client.owner.unread.held) == (0, LARGE)


def test_who_reads_no_answers_loses_them_when_others_need_the_room() -> None:
    seen: list[Exchange] = []
    owner = MemoryOwner(Limits(max_bodies=100_000))
    greedy, other = Http2Client(seen.append, owner=owner, window=0, reads=False), Http2Client(seen.append, owner=owner)
    unread, waits, wants = greedy.ask(asking()), greedy.ask(asking()), other.ask(asking())
    seen[0].respond(HttpResponse(200, [], bytes(90_000)))
    seen[2].respond(HttpResponse(200, [], bytes(30_000)))
    assert other.status(wants) == 200
    greedy.talk()
    assert greedy.resets(unread) == [CALM]
    seen[1].respond(HttpResponse(204, []))
    greedy.talk()
    assert greedy.status(waits) == 204, "its other requests go on"


def test_a_client_that_does_not_read_the_connection_gets_no_more_written() -> None:
    client = Http2Client(lambda exchange: exchange.respond(HttpResponse(200, [], bytes(50_000))))
    client.connection.pause_writing()
    stream = client.ask(asking())
    assert client.answer(stream) is None
    assert client.transport.reading, "the next request does not wait for the end of a slow download"
    client.transport.untaken = MAX_WRITE_BUFFER
    client.send(frame(PING, bytes(8)))
    assert not client.transport.reading, "it takes nothing at all"
    client.transport.untaken = 0
    client.connection.resume_writing()
    client.talk()
    assert client.transport.reading
    answer = client.answer(stream)
    assert answer is not None
    assert len(answer.body) == 50_000


def test_a_client_that_takes_nothing_piles_up_no_answers() -> None:
    """Some bytes can repeat a long path, and the answer may be a redirect with all of it."""
    seen: list[bytes] = []

    def redirect(exchange: Exchange) -> None:
        seen.append(exchange.request.target)
        exchange.respond(HttpResponse(308, [(b"Location", b"/")]))

    client = Http2Client(redirect)
    client.connection.pause_writing()
    client.transport.untaken = MAX_WRITE_BUFFER
    streams = range(1, 6 * FRAMES_PER_TURN, 2)
    client.connection.data_received(b"".join(frame(HEADERS, GET, each, END_HEADERS | END_STREAM) for each in streams))
    client.owner.run_until_idle()
    assert not seen
    assert not client.transport.reading
    client.transport.untaken = 0
    client.connection.resume_writing()
    client.owner.run_until_idle()
    assert len(seen) == len(streams)
    assert client.transport.reading


def test_no_more_requests_at_once_than_it_says() -> None:
    seen: list[Exchange] = []
    client = Http2Client(seen.append)
    assert client.h2.remote_settings.max_concurrent_streams == MAX_STREAMS
    for _ in range(MAX_STREAMS):
        client.ask(asking())
    assert len(seen) == MAX_STREAMS
    more = client.h2.get_next_available_stream_id()
    client.h2.remote_settings.max_concurrent_streams = 2 * MAX_STREAMS
    client.h2.remote_settings.acknowledge()
    client.h2.send_headers(more, asking(), end_stream=True)
    client.talk()
    assert client.resets(more) == [ErrorCodes.REFUSED_STREAM], "it may not have heard of the limit"
    assert len(seen) == MAX_STREAMS
    seen[0].respond(HttpResponse(204, []))
    assert client.status(1) == 204
    client.ask(asking())
    assert len(seen) == MAX_STREAMS + 1


# --- clients that mean harm -------------------------------------------------------------------------------------------------


def window(more: int, stream: int = 0) -> bytes:
    return frame(WINDOW_UPDATE, more.to_bytes(4, "big"), stream)


@pytest.mark.parametrize(
    "nuisance",
    [
        frame(PING, bytes(8)),
        frame(SETTINGS),
        frame(SETTINGS, flags=1),
        frame(PRIORITY, bytes(5), 1),
        frame(DATA, stream=1),
        frame(DATA, b"\1\0", 1, flags=8),
        frame(DATA, b"x", 3),
        frame(RST_STREAM, bytes(4), 3),
        frame(11, b"unknown"),
        frame(GOAWAY, bytes(8)),
        window(1),
        window(1, 1),
    ],
    ids=[
        "ping",
        "settings",
        "acks",
        "priority",
        "empty",
        "padding",
        "closed",
        "resets",
        "unknown",
        "goaway",
        "windows",
        "window",
    ],
)
def test_frames_that_bring_nothing_end_the_connection_when_there_are_too_many(nuisance: bytes) -> None:
    client = Http2Client(echo)
    client.begin(asking(method=b"POST"))  # stream 1, whose body does not end
    assert client.status(client.ask(asking())) == 200  # stream 3
    client.send(nuisance * (FLOOD_BUDGET // 2))
    assert not client.goaways
    client.connection.data_received(nuisance * FLOOD_BUDGET)
    assert not client.transport.reading, "others have their turn first"
    client.talk()
    assert client.goaways == [(3, CALM)]


def test_time_and_answered_requests_allow_more_of_them() -> None:
    client = Http2Client(echo)
    pings = frame(PING, bytes(8)) * 30
    client.send(frame(PING, bytes(8)) * (FLOOD_BUDGET - 10))
    for _ in range(15):
        assert client.status(client.ask(asking())) == 200
    client.send(pings)
    client.connection.sweep(0.0)
    client.send(pings)
    assert not client.goaways


def test_client_may_update_its_windows_after_each_small_read() -> None:
    size, read_size = 2**20, 4096
    client = Http2Client(lambda exchange: exchange.respond(HttpResponse(200, [], bytes(size))), window=size)
    client.h2.increment_flow_control_window(size)
    stream = client.ask(asking())
    assert client.status(stream) == 200
    client.send(frame(PRIORITY, bytes(5), stream) * (FLOOD_BUDGET - 100))  # so that a short response suffices
    client.send((window(read_size) + window(read_size, stream)) * (size // read_size))
    assert not client.goaways


def quick_resets(client: Http2Client, count: int) -> bytes:
    for _ in range(count):
        stream = client.h2.get_next_available_stream_id()
        client.h2.send_headers(stream, asking(), end_stream=True)
        client.h2.reset_stream(stream)
    data: bytes = client.h2.data_to_send()
    return data


def test_requests_that_are_taken_back_at_once_are_not_even_begun() -> None:
    """CVE-2023-44487."""
    seen: list[Exchange] = []
    client = Http2Client(seen.append)
    client.send(quick_resets(client, FLOOD_BUDGET // 2))
    assert not client.goaways
    client.send(quick_resets(client, FLOOD_BUDGET))
    assert [error for _, error in client.goaways] == [CALM]
    assert len(seen) <= 2 * FLOOD_BUDGET // 100, "one for each turn, which ended between a request and its reset"


def test_a_client_whose_own_time_is_over_may_take_back_what_it_likes() -> None:
    client = Http2Client(lambda exchange: None)
    client.send(frame(PING, bytes(8)) * (FLOOD_BUDGET - 10))
    streams = [client.ask(asking()) for _ in range(MAX_STREAMS)]
    client.owner.time += RAPID_RESET_SECONDS
    for stream in streams:
        client.h2.reset_stream(stream)
    client.talk()
    assert not client.goaways


@pytest.mark.parametrize(
    "provoke",
    [lambda stream: window(2**31 - 1, stream), lambda stream: 2 * frame(DATA, b"x", stream)],
    ids=["window", "data"],
)
def test_a_client_that_makes_the_server_reset_is_no_better(provoke: Callable[[int], bytes]) -> None:
    """CVE-2025-8671: the requests are begun, and do not count as unanswered."""
    gone: list[bytes] = []

    def handler(exchange: Exchange) -> None:
        exchange.on_hangup(lambda: gone.append(exchange.request.target))

    client = Http2Client(handler)
    for _ in range(FLOOD_BUDGET):
        stream = client.ask(asking())
        client.send(provoke(stream))
        if client.goaways:
            break
    assert [error for _, error in client.goaways] == [CALM]
    assert len(gone) >= FLOOD_BUDGET // 3


@pytest.mark.parametrize("size", [0, 10_000], ids=["empty", "full"])
def test_a_header_without_an_end_is_not_kept(size: int) -> None:
    """CVE-2024-27316."""
    client = Http2Client(echo, Limits(max_header=50_000))
    client.send(frame(HEADERS, bytes(size), 1))
    for _ in range(100):
        client.send(frame(CONTINUATION, bytes(size), 1))
        if client.goaways:
            break
    assert client.goaways
    assert client.connection.unfinished(1000.0) == 0


def test_a_frame_that_is_too_large_is_not_waited_for() -> None:
    client = Http2Client(echo)
    client.send(frame(DATA, bytes(20_000), 1)[:9])
    assert client.goaways == [(0, TOO_LONG)]


@pytest.mark.parametrize("headers", [asking(b""), asking(b"/", *[(b"cookie", b"a")] * 400)], ids=["malformed", "huge"])
def test_abusive_requests_count_against_the_flood_budget(headers: Headers) -> None:
    client = Http2Client(echo)
    client.send(frame(PING, bytes(8)) * (FLOOD_BUDGET - 10))
    for _ in range(10):
        client.ask(headers)
    client.send(frame(HEADERS, GET, 101, END_HEADERS | END_STREAM))
    assert [error for _, error in client.goaways] == [CALM]


@pytest.mark.parametrize(
    ("block", "error"),
    [
        pytest.param(b"\x40\x01a\x7f\xa1\x0f" + bytes(2080) + b"\xbe" * 100, CALM, id="references to a large header"),
        pytest.param(b"\x20" * 1000, CALM, id="table size updates"),
        pytest.param(b"\x3f\xe2\x1f", ErrorCodes.COMPRESSION_ERROR, id="table of 4097 bytes"),
    ],
)
def test_hpack_bomb_closes_the_connection(block: bytes, error: int) -> None:
    client = Http2Client(echo)
    client.send(frame(HEADERS, block, 1, END_HEADERS | END_STREAM))
    assert client.goaways == [(0, error)]


def test_client_cannot_grow_the_memory_of_an_idle_connection() -> None:
    """h2 would store unknown settings, and response headers in a table of the client's size."""
    client = Http2Client(echo)
    client.h2.update_settings({SettingCodes.HEADER_TABLE_SIZE: 2**30})
    client.talk()
    unknown_settings = frame(SETTINGS, b"".join(code.to_bytes(2, "big") + bytes(4) for code in range(100, 1100)))
    requests = [
        frame(HEADERS, client.h2.encoder.encode(asking(b"/%01000d" % n), huffman=False), n, END_HEADERS | END_STREAM)
        for n in range(1, 400, 2)
    ]
    tracemalloc.start()
    try:
        client.connection.data_received(b"".join([unknown_settings, *requests, b"\0"]))
        client.owner.run_until_idle()
        assert client.transport.written.count(b"/0000") == len(requests)
        client.transport.written.clear()
        gc.collect()
        held = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert held < 150_000


# --- time limits, turned by hand ----------------------------------------------------------------------------------------------


def test_slow_clients_are_refused_alone() -> None:
    client = Http2Client(echo, Limits(body_rate=100, body_grace=5.0, header_timeout=10.0))
    slow, quick = client.begin(asking(method=b"POST")), client.begin(asking(method=b"POST"))
    for second in range(1, 6):
        client.owner.time = float(second)
        client.push(quick, bytes(100), end=False)
        client.push(slow, bytes(50), end=False)
        client.connection.sweep(client.owner.time)
        client.talk()
    assert client.status(slow) == 408
    client.push(quick, b"")
    assert client.status(quick) == 200
    client.connection.data_received(frame(HEADERS, bytes(10), 9)[:-1])
    client.owner.time += 9.0
    client.connection.sweep(client.owner.time)
    client.talk()
    assert not client.goaways
    client.owner.time += 1.0
    client.connection.sweep(client.owner.time)
    client.talk()
    assert [error for _, error in client.goaways] == [CALM]


def test_bodies_that_come_by_turns_are_not_slow() -> None:
    client = Http2Client(echo, Limits(body_rate=100, body_grace=5.0))
    streams = [client.begin(asking(method=b"POST")) for _ in range(10)]
    for second in range(40):
        client.owner.time = float(second)
        client.push(streams[second % len(streams)], bytes(1500), end=False)
        client.connection.sweep(client.owner.time)
    for stream in streams:
        client.push(stream, b"")
    assert [client.status(stream) for stream in streams] == [200] * len(streams)


def test_a_body_in_one_slow_frame_is_as_good_as_in_many() -> None:
    client = Http2Client(echo, Limits(body_rate=100, body_grace=5.0))
    stream = client.begin(asking(method=b"POST"))
    whole = frame(DATA, bytes(1991), stream, END_STREAM)
    for second in range(20):
        client.owner.time = float(second)
        client.connection.data_received(whole[100 * second : 100 * (second + 1)])
        client.connection.sweep(client.owner.time)
    client.talk()
    assert client.status(stream) == 200


@pytest.mark.parametrize("busy", [False, True])
def test_who_reads_nothing_of_an_answer_for_too_long_loses_it(busy: bool) -> None:
    client = Http2Client(lambda exchange: exchange.respond(HttpResponse(200, [], b"abc")), window=1, reads=False)
    stream = client.ask(asking())
    if busy:
        client.connection.pause_writing()  # another answer is on its way, and need not suffer
    for now in (1.0, 59.0, 60.0):
        client.connection.sweep(now)
    client.talk()
    assert client.resets(stream) == []
    client.connection.sweep(61.0)
    client.talk()
    assert client.resets(stream) == [CALM]


def test_who_takes_nothing_does_not_keep_the_room_of_a_body() -> None:
    client = Http2Client(echo)
    stream = client.begin(asking(b"/", (b"content-length", b"%d" % LARGE), method=b"PUT"))
    client.push(stream, bytes(STREAM_WINDOW), end=False)
    assert client.owner.bodies.held == LARGE
    client.connection.pause_writing()
    client.transport.untaken = MAX_WRITE_BUFFER
    client.send(frame(PING, bytes(8)))
    assert not client.transport.reading, "so the rest of the body cannot come"
    for now in (5.0, 10.0):
        client.connection.sweep(now)
    assert client.owner.bodies.held == 0
    for now in (11.0, 71.0):
        client.connection.sweep(now)
    assert client.transport.closed


def test_an_unused_connection_ends_with_a_word() -> None:
    client = Http2Client(echo, Limits(idle_timeout=60.0))
    client.ask(asking())
    client.connection.sweep(59.0)
    client.talk()
    assert not client.goaways
    client.owner.time = 60.0
    client.connection.sweep(60.0)
    client.talk()
    assert client.goaways == [(1, 0)]
    client.connection.sweep(60.0 + LINGER_CLOSING)
    assert client.transport.closed


def test_a_server_that_closes_answers_what_it_has_and_sends_others_away() -> None:
    seen: list[Exchange] = []
    client = Http2Client(seen.append)
    stream = client.ask(asking())
    client.connection.drain()
    client.talk()
    assert client.goaways == [(stream, 0)]
    late = client.ask(asking())
    assert client.resets(late) == [ErrorCodes.REFUSED_STREAM]
    assert len(seen) == 1
    seen[0].respond(HttpResponse(200, [], b"ok"))
    client.talk()
    assert client.status(stream) == 200
    client.connection.sweep(LINGER_CLOSING)
    assert client.transport.closed


def test_a_second_goodbye_takes_nothing_back() -> None:
    """The client may have asked elsewhere already."""
    client = Http2Client(lambda exchange: None)
    stream = client.ask(asking())
    client.connection.drain()
    client.ask(asking())
    client.send(frame(PING))
    assert client.goaways == [(stream, 0), (stream, TOO_LONG)]


def test_a_client_that_has_reset_its_connection_does_not_keep_the_server_from_closing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The kernel says so before the event loop does."""

    def write_eof(transport: MemoryTransport) -> None:
        raise OSError(ENOTCONN, "Transport endpoint is not connected")

    monkeypatch.setattr(MemoryTransport, "write_eof", write_eof)
    client = Http2Client(echo)
    client.connection.drain()
    client.talk()
    assert client.goaways == [(0, 0)]
    older, transport = in_memory(echo)
    older.data_received(b"nonsense\r\n\r\n")
    assert transport.written.startswith(b"HTTP/1.1 400 ")


def test_a_client_that_says_goodbye_gets_its_answers() -> None:
    seen: list[Exchange] = []
    client = Http2Client(seen.append)
    stream = client.ask(asking())
    client.send(frame(GOAWAY, bytes(8)))
    seen[0].respond(HttpResponse(200, []))
    client.talk()
    assert client.status(stream) == 200


# --- over sockets -------------------------------------------------------------------------------------------------------------


@pytest.fixture(params=LOOPS)
def run(request: pytest.FixtureRequest) -> Callable[..., Any]:
    return request.param  # type: ignore[no-any-return]


def test_one_port_speaks_both_and_a_real_client_many_at_once(run) -> None:
    large = bytes(range(256)) * 2048

    async def scene() -> None:
        async with (
            serving(echo, http2=Http2Connection) as (_, port),
            httpx.AsyncClient(http1=False, http2=True, trust_env=False, timeout=SECONDS) as client,
        ):
            url = f"http://127.0.0.1:{port}/"
            bodies = [b"%d" % number for number in range(120)] + [large] * 4
            answers = await asyncio.gather(*(client.post(url, content=body) for body in bodies))
            assert {answer.http_version for answer in answers} == {"HTTP/2"}
            assert [answer.content for answer in answers] == bodies
            async with connected(port) as peer:
                peer.send(b"P")
                await turn()
                peer.send(b"OST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\nhi")
                assert (await peer.answer()).body == b"hi"

    run(scene())


def test_without_leave_nobody_speaks_http2(run) -> None:
    async def scene() -> None:
        async with serving(echo) as (_, port), connected(port) as peer:
            peer.send(HTTP2)
            assert (await peer.answer()).status == 505

    run(scene())


def test_the_server_waits_for_answers_in_http2_too(run) -> None:
    handler = Handler()

    async def scene() -> None:
        async with (
            serving(handler, http2=Http2Connection) as (server, port),
            connected(port) as peer,
        ):
            client = Http2Client(echo)  # only for its words
            client.h2.send_headers(1, asking(b"/last"), end_stream=True)
            peer.send(HTTP2 + frame(SETTINGS) + client.h2.data_to_send())
            await handler.asked(1)
            async with asyncio.TaskGroup() as group:
                closing = group.create_task(server.close(SECONDS))
                await turn()
                assert not closing.done()
                handler.answer(0, b"the last words")
                assert (await peer.rest()).endswith(b"the last words")
                peer.writer.write_eof()

    run(scene())
