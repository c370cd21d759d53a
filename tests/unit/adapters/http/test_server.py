"""What the HTTP server promises its clients, over real sockets and on both event loops."""

import asyncio
import json
import logging
import socket
import ssl
import time
import tracemalloc
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from typing import Any

import pytest
import trustme

from meshq.adapters.http.connection import LARGE, LINGER_SECONDS, LINGER_SILENCE, PIECE, READ_AHEAD, Connection
from meshq.adapters.http.server import Crowd, Guest, Limits, Server
from meshq.core.http import HttpResponse
from meshq.interfaces import Exchange
from tests.support.fakes.doubles import until
from tests.support.http_tools import (
    LOOPS,
    Handler,
    MemoryOwner,
    MemoryTransport,
    Peer,
    connected,
    echo,
    in_memory,
    serving,
    within,
)

HOST = b"Host: localhost\r\n"


@pytest.fixture(params=LOOPS)
def run(request: pytest.FixtureRequest) -> Callable[..., Any]:
    return request.param  # type: ignore[no-any-return]


def get(target: bytes, *lines: bytes, method: bytes = b"GET", version: bytes = b"1.1") -> bytes:
    return method + b" " + target + b" HTTP/" + version + b"\r\n" + HOST + b"".join(lines) + b"\r\n"


def post(body: bytes, *lines: bytes, target: bytes = b"/") -> bytes:
    return get(target, b"Content-Length: %d\r\n" % len(body), *lines, method=b"POST") + body


def test_hands_over_the_request_as_it_came(run) -> None:
    handler = Handler()

    async def scene() -> None:
        async with serving(handler) as (_, port), connected(port) as peer:
            peer.send(
                b"PUT /a%20b?c=d&e HTTP/1.1\r\nhOsT: localhost\r\nX-A:  1 \r\nx-a: \xe9\r\nContent-Length: 2\r\n\r\nhi"
            )
            await handler.asked(1)
            exchange = handler.exchanges[0]
            assert exchange.request == (
                b"PUT",
                b"/a%20b?c=d&e",
                [(b"hOsT", b"localhost"), (b"X-A", b"1"), (b"x-a", b"\xe9"), (b"Content-Length", b"2")],
                b"hi",
            )
            headers = [(b"X-B", b"2"), (b"x-b", b"3"), (b"Content-Length", b"99"), (b"Transfer-Encoding", b"chunked")]
            exchange.respond(HttpResponse(201, [*headers, (b"Keep-Alive", b"x"), (b"Connection", b"close")], b"made"))
            first, sent = await peer.head()
            assert first == b"HTTP/1.1 201 Created"
            assert sent == [(b"X-B", b"2"), (b"x-b", b"3"), (b"Content-Length", b"4")]
            assert await within(peer.reader.readexactly(4)) == b"made"

    run(scene())


@pytest.mark.parametrize(
    ("raw", "body"),
    [
        (get(b"/"), None),
        (post(b""), b""),
        (get(b"/", b"Transfer-Encoding: chunked\r\n", method=b"POST") + b"0\r\n\r\n", b""),
        (
            get(b"/", b"Transfer-Encoding: CHUNKED\r\n") + b"3;a=b\r\nabc\r\n02\r\nde\r\n0\r\nTrailer: x\r\n\r\n",
            b"abcde",
        ),
        (b"\r\n" + post(b"abc"), b"abc"),
    ],
    ids=["none", "empty", "chunked-empty", "chunked", "after-a-blank-line"],
)
def test_bodies(run, raw: bytes, body: bytes | None) -> None:
    handler = Handler()

    async def scene() -> None:
        async with serving(handler) as (_, port), connected(port) as peer:
            peer.send(raw)
            await handler.asked(1)
            assert handler.exchanges[0].request.body == body

    run(scene())


@pytest.mark.parametrize(
    "raw",
    [
        b"GET http://LOCALHOST:80/x HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"GET http://localhost/x HTTP/1.0\r\n\r\n",
        b"OPTIONS * HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a_b%2Ec:65535\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: [::FFFF:1.2.3.4]:\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: [::1]:3600\r\n\r\n",
        b'GET /"<>\\^`{|} HTTP/1.1\r\nHost: v2.orders.mesh\r\n\r\n',
        b"CONNECT other:443 HTTP/1.1\r\nHost: other:443\r\n\r\n",
    ],
)
def test_unusual_but_right(run, raw: bytes) -> None:
    async def scene() -> None:
        async with serving(echo) as (_, port), connected(port) as peer:
            peer.send(raw)
            answer = await peer.answer()
            assert answer.status == 200
            assert answer.get(b"target") == raw.split(b" ")[1]

    run(scene())


@pytest.mark.parametrize(
    ("version", "line", "stays"),
    [
        (b"1.1", b"", True),
        (b"1.1", b"Connection: close\r\n", False),
        (b"1.1", b"Connection: x, Close\r\n", False),
        (b"1.0", b"", False),
        (b"1.0", b"Connection: Keep-Alive\r\n", True),
        (b"1.0", b"Connection: keep-alive, close\r\n", False),
    ],
)
def test_keep_alive(run, version: bytes, line: bytes, stays: bool) -> None:
    async def scene() -> None:
        async with serving(echo) as (_, port), connected(port) as peer:
            for _ in range(2 if stays else 1):
                peer.send(get(b"/", line, version=version))
                answer = await peer.answer()
                assert answer.status == 200
            expected = {(False, b"1.0"): b"close", (False, b"1.1"): b"close", (True, b"1.0"): b"keep-alive"}
            assert answer.get(b"connection") == expected.get((stays, version))
            if not stays:
                assert await peer.rest() == b""

    run(scene())


def test_pipelined_answers_keep_the_order_of_the_requests(run) -> None:
    handler = Handler()

    async def scene() -> None:
        async with serving(handler) as (_, port), connected(port) as peer:
            peer.send(b"".join(get(b"/%d" % i) for i in range(4)))
            await handler.asked(4)
            for i in (2, 1, 3, 0):
                handler.answer(i, b"answer %d" % i)
            assert [(await peer.answer()).body for _ in range(4)] == [b"answer %d" % i for i in range(4)]

    run(scene())


def test_pipelined_requests_with_effects_run_one_after_the_other(run) -> None:
    handler = Handler()

    async def scene() -> None:
        async with serving(handler) as (_, port), connected(port) as peer:
            peer.send(get(b"/0") + get(b"/1") + post(b"x", target=b"/2") + post(b"y", target=b"/3") + get(b"/4"))
            order = []
            for running in (2, 3, 4, 5):
                await handler.asked(running)
                assert len(handler.exchanges) == running
                for exchange in handler.exchanges[len(order) :]:
                    order.append(exchange.request.target)
                    exchange.respond(HttpResponse(200, [], exchange.request.target))
            assert order == [b"/0", b"/1", b"/2", b"/3", b"/4"]
            assert [(await peer.answer()).body for _ in range(5)] == order

    run(scene())


def test_reads_no_further_than_max_pipelined_and_its_buffer(run) -> None:
    handler = Handler()

    async def scene() -> None:
        async with serving(handler, Limits(max_pipelined=3)) as (_, port), connected(port) as peer:
            request = get(b"/", b"A: " + b"a" * 1000 + b"\r\n")
            for _ in range(20_000):
                peer.send(request)
            await handler.asked(3)
            async with connected(port) as other:
                other.send(get(b"/other"))
                await handler.asked(4)
            # 20 MB do not fit into the sockets' buffers: the client is held up, not the server filled.
            assert peer.writer.transport.get_write_buffer_size() > 1_000_000
            for i in range(3):
                handler.answer(i)
            await handler.asked(7)
            assert handler.exchanges[3].request.target == b"/other"
            peer.reset()

    run(scene())


def test_says_continue_once_the_head_is_accepted(run) -> None:
    async def scene() -> None:
        async with serving(echo) as (_, port), connected(port) as peer:
            head = get(b"/", b"Expect: 100-Continue\r\n", b"Content-Length: 4\r\n", method=b"POST")
            for _ in range(2):
                peer.send(head)
                assert (await peer.answer()).status == 100
                peer.send(b"body")
                assert (await peer.answer()).body == b"body"
            peer.send(head + b"body" + head.replace(b"1.1", b"1.0"))
            assert (await peer.answer()).status == 200
            peer.send(b"body")
            assert (await peer.answer()).status == 200

    run(scene())


def test_says_continue_only_when_it_is_that_requests_turn(run) -> None:
    handler = Handler()

    async def scene() -> None:
        async with serving(handler) as (_, port), connected(port) as peer:
            peer.send(get(b"/") + get(b"/", b"Expect: 100-continue\r\n", b"Content-Length: 4\r\n", method=b"PUT"))
            await handler.asked(1)
            handler.answer(0, b"first")
            assert (await peer.answer()).body == b"first"
            assert (await peer.answer()).status == 100
            peer.send(b"body")
            await handler.asked(2)

    run(scene())


@pytest.mark.parametrize(
    ("method", "response", "length"),
    [
        (b"HEAD", HttpResponse(200, [(b"Content-Length", b"1234")]), b"1234"),
        (b"HEAD", HttpResponse(200, [], b"body"), b"4"),
        (b"HEAD", HttpResponse(200, [(b"Content-Length", b"1, 2")]), None),
        (b"GET", HttpResponse(204, [(b"Content-Length", b"3")], b"abc"), None),
        (b"GET", HttpResponse(304, [(b"Content-Length", b"77")]), b"77"),
        (b"GET", HttpResponse(304, [], b""), None),
        (b"GET", HttpResponse(200, [(b"Content-Length", b"77")]), b"0"),
    ],
)
def test_answers_without_a_body(run, method: bytes, response: HttpResponse, length: bytes | None) -> None:
    async def scene() -> None:
        async with serving(lambda exchange: exchange.respond(response)) as (_, port), connected(port) as peer:
            for _ in range(2):
                peer.send(get(b"/", method=method))
                answer = await peer.answer(method)
                assert (answer.status, answer.get(b"content-length"), answer.body) == (response.status, length, b"")

    run(scene())


@pytest.mark.parametrize(
    "response",
    [
        HttpResponse(200, [(b"A", b"b\r\nSet-Cookie: x")]),
        HttpResponse(200, [(b"A", b"b\nc")]),
        HttpResponse(200, [(b"A", b"b\rc")]),
        HttpResponse(200, [(b"A", b"b\0c")]),
        HttpResponse(200, [(b"A\r\nB", b"c")]),
        HttpResponse(200, [(b"A: b\r\n\r\nHTTP/1.1 200 OK", b"c")]),
        HttpResponse(200, [(b"A b", b"c")]),
        HttpResponse(200, [(b"", b"c")]),
        HttpResponse(200, [(b"A:", b"c")]),
        HttpResponse(100, []),
        HttpResponse(0, []),
        HttpResponse(1000, []),
    ],
)
def test_never_splits_a_response(run, response: HttpResponse) -> None:
    async def scene() -> None:
        async with serving(lambda exchange: exchange.respond(response)) as (_, port), connected(port) as peer:
            for _ in range(2):
                peer.send(get(b"/"))
                answer = await peer.answer()
                assert answer.status == 502
                assert answer.get(b"meshq-error") == b"bad-gateway"

    run(scene())


def test_an_unknown_status_has_an_empty_phrase(run) -> None:
    async def scene() -> None:
        handler = lambda exchange: exchange.respond(HttpResponse(299, []))
        async with serving(handler) as (_, port), connected(port) as peer:
            peer.send(get(b"/"))
            assert (await peer.head())[0] == b"HTTP/1.1 299 "

    run(scene())


def test_refusals_are_problems(run) -> None:
    async def scene() -> None:
        async with serving(echo, Limits(max_body=10)) as (_, port):
            async with connected(port) as peer:
                peer.send(post(b"x" * 11))
                answer = await peer.answer()
                assert answer.get(b"meshq-error") == b"too-large"
                assert json.loads(answer.body)["code"] == "too-large"
            async with connected(port) as peer:
                peer.send(get(b"/", b"Transfer-Encoding: gzip, chunked\r\n"))
                problem = json.loads((await peer.answer()).body)
                assert problem["status"] == 501
                assert problem["code"] == "bad-request"
                assert "'gzip'" in problem["detail"]

    run(scene())


def test_the_client_can_read_413_while_it_still_sends(run) -> None:
    async def scene() -> None:
        async with serving(echo, Limits(max_body=1000)) as (_, port), connected(port) as peer:
            peer.send(get(b"/", b"Content-Length: 900000\r\n", method=b"POST"))
            for _ in range(9):
                peer.send(b"x" * 100_000)
                await within(peer.writer.drain())
            assert (await peer.answer()).status == 413
            assert await peer.rest() == b""

    run(scene())


def test_a_client_that_sends_all_before_it_reads_gets_its_413(run) -> None:
    size = 60_000_000

    async def scene() -> None:
        async with serving(echo, Limits(max_body=1000)) as (_, port), connected(port) as peer:
            peer.send(get(b"/", b"Content-Length: %d\r\n" % size, method=b"POST"))
            for _ in range(size // 1_000_000):
                peer.send(bytes(1_000_000))
                await within(peer.writer.drain())
            assert (await peer.answer()).status == 413

    run(scene())


@pytest.mark.long  # it measures time; test_quick_ack.py checks the socket option
def test_a_request_in_pieces_is_acknowledged_at_once(run) -> None:
    """With Nagle's algorithm on, the client's kernel keeps the second piece until then: 40 ms, on a kept connection."""

    async def scene() -> float:
        async with serving(echo) as (_, port), connected(port) as peer:
            sock = peer.writer.get_extra_info("socket")
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 0)
            times = []
            for _ in range(31):
                begun = time.perf_counter()
                peer.send(get(b"/", b"Content-Length: 2\r\n", method=b"POST"))
                peer.send(b"ok")
                assert (await peer.answer()).status == 200
                times.append(time.perf_counter() - begun)
            return sorted(times)[3]  # with the delay only the first is quick, and without it never all are slow

    assert run(scene()) < 0.03


def test_connect_is_handed_over_and_then_closed(run) -> None:
    async def scene() -> None:
        handler = lambda exchange: exchange.respond(HttpResponse(421, []))
        async with serving(handler) as (_, port), connected(port) as peer:
            peer.send(b"CONNECT other:443 HTTP/1.1\r\nHost: other:443\r\n\r\n" + get(b"/smuggled"))
            answer = await peer.answer()
            assert (answer.status, answer.get(b"connection")) == (421, b"close")
            peer.writer.write_eof()
            assert await peer.rest() == b""

    run(scene())


def test_upgrade_is_ignored(run) -> None:
    async def scene() -> None:
        async with serving(echo) as (_, port), connected(port) as peer:
            upgrade = (b"Connection: Upgrade, HTTP2-Settings\r\n", b"Upgrade: h2c\r\n", b"HTTP2-Settings: x\r\n")
            peer.send(get(b"/1", *upgrade) + post(b"body", *upgrade, target=b"/2") + get(b"/3"))
            for target, body in ((b"/1", b""), (b"/2", b"body"), (b"/3", b"")):
                answer = await peer.answer()
                assert (answer.status, answer.get(b"target"), answer.body) == (200, target, body)

    run(scene())


def test_a_client_that_hangs_up_disturbs_nobody_else(run) -> None:
    handler = Handler()

    async def scene() -> None:
        async with serving(handler) as (_, port), connected(port) as stays:
            stays.send(get(b"/stays"))
            await handler.asked(1)
            async with connected(port) as goes:
                goes.send(get(b"/goes-1") + get(b"/goes-2"))
                await handler.asked(3)
                goes.reset()
                await handler.until(lambda: len(handler.hangups) == 2)
            assert sorted(handler.hangups) == [b"/goes-1", b"/goes-2"]
            for i in range(3):
                handler.answer(i)
            assert (await stays.answer()).body == b"ok"
        assert len(handler.hangups) == 2

    run(scene())


def test_a_client_that_only_shut_its_write_side_gets_its_answers(run) -> None:
    handler = Handler()

    async def scene() -> None:
        async with serving(handler, Limits(sweep_interval=0.02)) as (server, port), connected(port) as peer:
            peer.send(get(b"/1") + post(b"x"))
            peer.writer.write_eof()
            await handler.asked(1)
            await server_swept(server)
            handler.answer(0)
            await handler.asked(2)
            handler.answer(1)
            assert [(await peer.answer()).body for _ in range(2)] == [b"ok", b"ok"]
            assert await peer.rest() == b""
        assert handler.hangups == []

    run(scene())


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_a_client_that_closed_its_socket_has_hung_up(run, host: str) -> None:
    """A close sends the same FIN as a shut write side; only the kernel knows the difference."""
    handler = Handler()

    async def scene() -> None:
        async with serving(handler, Limits(sweep_interval=0.02)) as (server, _):
            port = await server.listen(host, 0, handler)
            async with connected(port, host) as peer:
                peer.send(get(b"/"))
                await handler.asked(1)
            await handler.until(lambda: handler.hangups == [b"/"])

    run(scene())


async def server_swept(server: Server) -> None:
    """Wait until the time limits were looked at, twice."""
    swept = asyncio.Event()
    turns = 0
    loop = asyncio.get_running_loop()

    def turn() -> None:
        nonlocal turns
        turns += 1
        if turns == 2:
            swept.set()
        else:
            loop.call_later(server.limits.sweep_interval * 2, turn)

    turn()
    await within(swept.wait())


def test_a_handler_that_raises_costs_one_connection(run, caplog: pytest.LogCaptureFixture) -> None:
    def handler(exchange: Exchange) -> None:
        if exchange.request.target == b"/bad":
            raise ValueError("the secret")
        echo(exchange)

    async def scene() -> None:
        async with serving(handler) as (_, port):
            async with connected(port) as peer:
                with caplog.at_level(logging.ERROR):
                    peer.send(get(b"/bad"))
                    answer = await peer.answer()
                assert (answer.status, answer.get(b"connection")) == (500, b"close")
                assert json.loads(answer.body)["title"] == "Internal error"
                assert b"secret" not in answer.body
                assert answer.get(b"meshq-error") == b"internal"
                assert await peer.rest() == b""
            async with connected(port) as peer:
                peer.send(get(b"/good"))
                assert (await peer.answer()).status == 200

    run(scene())
    assert "the secret" in caplog.text


def test_a_hangup_callback_that_raises_keeps_no_other_from_hearing(run, caplog: pytest.LogCaptureFixture) -> None:
    handler = Handler()

    def bad() -> None:
        raise ValueError("bad callback")

    async def scene() -> None:
        async with serving(handler) as (_, port), connected(port) as peer:
            peer.send(get(b"/1") + get(b"/2"))
            await handler.asked(2)
            handler.exchanges[0].on_hangup(bad)
            peer.reset()
            await handler.until(lambda: handler.hangups == [b"/2"])

    run(scene())
    assert "bad callback" in caplog.text


def test_a_forgotten_request_is_answered_by_its_method(run) -> None:
    async def scene() -> None:
        def handler(exchange: Exchange) -> None:
            exchange.forget_request()
            assert exchange.request == (b"HEAD", b"", [], None)
            exchange.respond(HttpResponse(200, [], b"body"))

        async with serving(handler) as (_, port), connected(port) as peer:
            peer.send(get(b"/", method=b"HEAD"))
            answer = await peer.answer(b"HEAD")
            assert (answer.status, answer.get(b"content-length"), answer.body) == (200, b"4", b"")

    run(scene())


def test_a_second_answer_does_nothing(run) -> None:
    async def scene() -> None:
        def handler(exchange: Exchange) -> None:
            exchange.respond(HttpResponse(200, [], b"first"))
            exchange.respond(HttpResponse(200, [], b"second"))

        async with serving(handler) as (_, port), connected(port) as peer:
            for _ in range(2):
                peer.send(get(b"/"))
                assert (await peer.answer()).body == b"first"

    run(scene())


def test_listens_on_several_addresses_with_a_handler_each(run) -> None:
    async def scene() -> None:
        async with serving(echo) as (server, port):
            handler = Handler()
            other = await server.listen("::1", 0, handler)
            async with connected(other, "::1") as peer:
                peer.send(get(b"/six"))
                await handler.asked(1)
            async with connected(port) as peer:
                peer.send(get(b"/four"))
                assert (await peer.answer()).status == 200
            with pytest.raises(OSError, match="in use"):
                await server.listen("127.0.0.1", port, echo)

    run(scene())


def test_sends_small_answers_at_once(run) -> None:
    async def scene() -> None:
        server = Server()
        options: list[int] = []

        def handler(exchange: Exchange) -> None:
            (connection,) = server._connections
            sock = connection._transport.get_extra_info("socket")
            options.append(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY))
            echo(exchange)

        port = await server.listen("127.0.0.1", 0, handler)
        async with connected(port) as peer:
            peer.send(get(b"/"))
            await peer.answer()
        await server.close(0)
        assert options[0] != 0

    run(scene())


def test_a_connection_too_many_is_told_so(run) -> None:
    handler = Handler()

    async def scene() -> None:
        limits = Limits(max_connections=2)
        async with serving(handler, limits) as (_, port), connected(port) as one, connected(port) as two:
            for peer in (one, two):
                peer.send(get(b"/"))
            await handler.asked(2)
            async with connected(port) as three:
                three.send(get(b"/"))
                answer = await three.answer()
                assert (answer.status, answer.get(b"connection")) == (503, b"close")
                assert answer.get(b"retry-after") == b"1"
                three.writer.write_eof()
                assert await three.rest() == b""
            handler.answer(0)
            assert (await one.answer()).status == 200

    run(scene())


def test_connections_that_say_nothing_keep_nobody_out(run) -> None:
    """The oldest of them goes, and one that asks stays."""
    handler = Handler()

    async def scene() -> None:
        async with serving(handler, Limits(max_connections=3)) as (_, port), connected(port) as busy:
            busy.send(get(b"/busy"))
            await handler.asked(1)
            async with connected(port) as silent, connected(port) as half:
                half.send(b"GET / HT")
                async with connected(port) as late:
                    late.send(get(b"/late"))
                    await handler.asked(2)
                    assert await silent.rest() == b""
                    async with connected(port) as later:
                        later.send(get(b"/later"))
                        await handler.asked(3)
                        with suppress(ConnectionError):
                            assert await half.rest() == b""
                        for number, peer in enumerate((busy, late, later)):
                            handler.answer(number)
                            assert (await peer.answer()).status == 200

    run(scene())


def test_servers_may_share_the_limit_of_connections(run) -> None:
    crowd = Crowd()

    async def scene() -> None:
        async with AsyncExitStack() as stack:
            ports = []
            for _ in range(2):
                server = Server(Limits(max_connections=1), crowd=crowd)
                ports.append(await server.listen("127.0.0.1", 0, echo))
                stack.push_async_callback(server.close, 0)
            async with connected(ports[0]) as idle:
                idle.send(get(b"/"))
                assert (await idle.answer()).status == 200
                async with connected(ports[1]) as late:
                    late.send(get(b"/"))
                    assert (await late.answer()).status == 200
                    assert await idle.rest() == b""
                    assert len(crowd.connections) == 1
            await until(lambda: not crowd.connections)

    run(scene())


def test_the_client_with_the_most_connections_makes_way(run, monkeypatch: pytest.MonkeyPatch) -> None:
    """At first with those that it does not use, then with those beyond MANY."""
    monkeypatch.setattr("meshq.adapters.http.server.MANY", 2)
    handler, names = Handler(), iter(["modest", "greedy", "greedy", "greedy", "greedy", "a", "b", "c", "d"])

    async def scene() -> None:
        server = Server(Limits(max_connections=5))
        port = await server.greet("127.0.0.1", 0, lambda *_: Guest(handler, next(names)))
        async with AsyncExitStack() as stack:
            stack.push_async_callback(server.close, 0)

            async def come(*, asks: bool = True) -> Peer:
                peer, before = await stack.enter_async_context(connected(port)), len(handler.exchanges)
                if asks:
                    peer.send(get(b"/"))
                    await handler.asked(before + 1)
                return peer

            modest = await come(asks=False)
            greedy = [await come(asks=asks) for asks in (True, True, True, False)]
            for goes in (greedy[3], modest, greedy[0]):
                await come()
                with suppress(ConnectionError):
                    assert await goes.rest() == b""
            late = await stack.enter_async_context(connected(port))
            late.send(get(b"/"))
            assert (await late.answer()).status == 503

    run(scene())


def test_a_client_with_many_connections_closes_no_unused_ones_of_others(run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshq.adapters.http.server.MANY", 1)
    handler, names = Handler(), iter(["modest", "greedy", "greedy", "greedy"])

    async def scene() -> None:
        server = Server(Limits(max_connections=3))
        port = await server.greet("127.0.0.1", 0, lambda *_: Guest(handler, next(names)))
        async with AsyncExitStack() as stack:
            stack.push_async_callback(server.close, 0)
            modest, *greedy = [await stack.enter_async_context(connected(port)) for _ in range(3)]
            for peer in greedy:
                peer.send(get(b"/"))
            await handler.asked(2)
            late = await stack.enter_async_context(connected(port))
            late.send(get(b"/"))
            assert (await late.answer()).status == 503
            modest.send(get(b"/"))
            await handler.asked(3)
            handler.answer(2)
            assert (await modest.answer()).status == 200

    run(scene())


def test_connections_that_had_their_last_answer_keep_nobody_out(run) -> None:
    handler = Handler()

    async def scene() -> None:
        async with serving(handler, Limits(max_connections=1)) as (_, port), connected(port) as refused:
            refused.send(b"nonsense\r\n\r\n")
            assert (await refused.answer()).status == 400
            async with connected(port) as late:
                late.send(get(b"/"))
                await handler.asked(1)
                handler.answer(0)
                assert (await late.answer()).status == 200

    run(scene())


def test_close_answers_what_runs_and_closes_what_idles(run) -> None:
    handler = Handler()

    async def scene() -> None:
        async with serving(handler) as (server, port), connected(port) as idle, connected(port) as busy:
            busy.send(get(b"/") + get(b"/"))
            await handler.asked(2)
            async with asyncio.TaskGroup() as group:
                closing = group.create_task(server.close(10))
                assert await idle.rest() == b""
                with pytest.raises(OSError, match=r"refused|Connect call failed"):
                    await asyncio.open_connection("127.0.0.1", port)
                assert not closing.done()
                handler.answer(0)
                assert (await busy.answer()).get(b"connection") is None
                handler.answer(1)
                assert (await busy.answer()).get(b"connection") == b"close"
                assert await busy.rest() == b""
                await within(closing)

    run(scene())


def test_close_cuts_what_takes_too_long(run) -> None:
    handler = Handler()

    async def scene() -> None:
        async with serving(handler) as (server, port), connected(port) as peer:
            peer.send(get(b"/"))
            await handler.asked(1)
            await within(server.close(0.05))
            assert handler.hangups == [b"/"]
            with pytest.raises((OSError, asyncio.IncompleteReadError)):
                await peer.answer()
            handler.answer(0)

    run(scene())


def test_large_answers_arrive_whole(run) -> None:
    body = bytes(range(256)) * 16_384

    async def scene() -> None:
        handler = lambda exchange: exchange.respond(HttpResponse(200, [], body))
        async with serving(handler) as (_, port), connected(port) as peer:
            peer.send(get(b"/") * 3)
            for _ in range(3):
                assert (await peer.answer()).body == body

    run(scene())


def test_asks_no_more_from_a_client_that_does_not_read(run) -> None:
    handler = Handler()

    async def scene() -> None:
        async with serving(handler) as (_, port):
            sock = socket.socket()
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            sock.setblocking(False)
            await asyncio.get_running_loop().sock_connect(sock, ("127.0.0.1", port))
            reader, writer = await asyncio.open_connection(sock=sock, limit=1024)
            peer = Peer(reader, writer)
            writer.transport.pause_reading()  # type: ignore[attr-defined]
            peer.send(get(b"/0"))
            await handler.asked(1)
            handler.answer(0, b"x" * 8_000_000)
            peer.send(get(b"/1"))
            async with connected(port) as other:
                other.send(get(b"/other"))
                await handler.asked(2)
                assert [e.request.target for e in handler.exchanges] == [b"/0", b"/other"]
            writer.transport.resume_reading()  # type: ignore[attr-defined]
            assert len((await peer.answer()).body) == 8_000_000
            await handler.asked(3)
            assert handler.exchanges[2].request.target == b"/1"
            await peer.close()

    run(scene())


# --- what is bounded, fed by hand: nothing to wait for ---


def kept(limits: Limits) -> tuple[list[Exchange], Connection, MemoryTransport]:
    exchanges: list[Exchange] = []
    connection, transport = in_memory(exchanges.append, limits)
    return exchanges, connection, transport


def test_pauses_reading_while_too_many_wait() -> None:
    exchanges, connection, transport = kept(Limits(max_pipelined=2))
    request = get(b"/", b"A: " + b"a" * 1000 + b"\r\n")
    sent = 0
    while transport.reading:
        connection.data_received(request)
        sent += 1
    assert len(exchanges) == 2
    assert READ_AHEAD < sent * len(request) < READ_AHEAD + 4 * len(request)
    for i in range(sent):
        exchanges[i].respond(HttpResponse(200, []))
    assert len(exchanges) == sent
    assert transport.reading


def test_goes_on_when_all_that_waited_are_answered_in_one_moment() -> None:
    exchanges, connection, _ = kept(Limits(max_pipelined=2))
    connection.data_received(get(b"/") * 3)
    for i in (1, 0):
        exchanges[i].respond(HttpResponse(200, []))
    assert len(exchanges) == 3


def test_requests_before_a_half_close_are_answered_however_slowly_the_client_reads() -> None:
    exchanges, connection, transport = kept(Limits(max_pipelined=2))
    connection.data_received(get(b"/") * 4)
    assert connection.eof_received()
    exchanges[0].respond(HttpResponse(200, []))
    connection.pause_writing()
    for exchange in exchanges[1:]:
        exchange.respond(HttpResponse(200, []))
    connection.resume_writing()
    exchanges[3].respond(HttpResponse(200, []))
    assert transport.written.count(b"HTTP/1.1 200 ") == 4
    assert transport.closed


class SecureTransport(MemoryTransport):
    """As if over TLS."""

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self if name == "sslcontext" else super().get_extra_info(name, default)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass


def test_a_tls_client_that_closes_wants_no_more_answers() -> None:
    """If the connection stayed, the event loop would log a warning for each impatient client."""
    connection = Connection(MemoryOwner(), lambda exchange: None)
    connection.connection_made(SecureTransport())
    connection.data_received(get(b"/"))
    assert not connection.eof_received()


def test_over_tls_the_last_answer_is_whole_before_the_end() -> None:
    server, exchanges = MemoryOwner(), list[Exchange]()
    connection = Connection(server, exchanges.append)

    class Slow(SecureTransport):
        """Takes one piece, and no more until it resumes."""

        def write(self, data: Any) -> None:
            super().write(data)
            connection.pause_writing()

    transport, body = Slow(), bytes(3 * PIECE)
    connection.connection_made(transport)
    connection.data_received(get(b"/", b"Connection: close\r\n"))
    exchanges[0].respond(HttpResponse(200, [], body))
    for _ in range(3):
        assert (server.unread.held, transport.closed) == (len(body), False)
        connection.resume_writing()
    assert transport.written.endswith(b"\r\n\r\n" + body)
    assert (server.unread.held, transport.closed) == (0, True)


def test_a_client_with_many_requests_leaves_others_their_turn() -> None:
    handled: list[bytes] = []

    def handler(exchange: Exchange) -> None:
        handled.append(exchange.request.target)
        echo(exchange)

    async def scene() -> None:
        connection, transport = in_memory(handler, Limits(max_pipelined=2))
        connection.data_received(b"".join(get(b"/%d" % number) + post(b"x", target=b"/x") for number in range(100)))
        assert len(handled) < 10
        assert not transport.reading
        await until(lambda: transport.reading)
        assert handled[::2] == [b"/%d" % number for number in range(100)]
        assert transport.written.count(b"HTTP/1.1 200 ") == 200

    asyncio.run(scene())


def test_takes_nothing_while_the_client_does_not_read() -> None:
    exchanges, connection, transport = kept(Limits())
    connection.pause_writing()
    assert not transport.reading
    connection.data_received(get(b"/"))
    assert exchanges == []
    connection.resume_writing()
    assert transport.reading
    assert len(exchanges) == 1


def test_idle_connections_keep_nothing_of_their_requests() -> None:
    body, idle = 200_000, list[Connection]()
    tracemalloc.start()
    try:
        for _ in range(50):
            idle.append(in_memory(lambda exchange: exchange.respond(HttpResponse(204, [])))[0])
            idle[-1].data_received(post(bytes(body)))
        held = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert held < len(idle) * body / 4


def test_a_request_that_waits_for_its_answer_is_held_once() -> None:
    """Thousands may wait while a service is away."""
    size, server, exchanges, waiting = 32_000, MemoryOwner(), list[Exchange](), list[Connection]()
    tracemalloc.start()
    try:
        for _ in range(50):
            waiting.append(Connection(server, exchanges.append))
            waiting[-1].connection_made(MemoryTransport())
            waiting[-1].data_received(get(b"/", b"X-Large: %b\r\n" % (b"x" * size)))
        held = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert len(exchanges) == len(waiting)
    assert held < len(waiting) * size * 1.25


@pytest.mark.parametrize("goes_on", [True, False])
def test_lingers_after_a_refusal_but_not_for_ever(goes_on: bool) -> None:
    server, transport = MemoryOwner(Limits(max_body=1)), MemoryTransport()
    connection = Connection(server, echo)
    connection.connection_made(transport)
    connection.data_received(post(b"too large"))
    assert transport.written.startswith(b"HTTP/1.1 413 ")
    for now in range(int(LINGER_SECONDS)):
        if goes_on:
            server.time = now
            connection.data_received(b"x")
        connection.sweep(now)
        assert transport.closed == (not goes_on and now >= LINGER_SILENCE)
    connection.sweep(LINGER_SECONDS)
    assert transport.closed


@pytest.mark.parametrize("method", [b"PROPFIND", b"FROBNICATE", b"get", b"M-SEARCH", b"x"])
def test_any_method_reaches_the_handler_as_it_was_sent(run, method: bytes) -> None:
    handler = Handler()

    async def scene() -> None:
        async with serving(handler) as (_, port), connected(port) as peer:
            peer.send(method + b" / HTTP/1.1\r\nHost: h\r\n\r\n")
            await handler.asked(1)
            assert handler.exchanges[0].request.method == method

    run(scene())


# --- large bodies ---------------------------------------------------------------------------------------------------------


def test_large_bodies_are_read_when_there_is_room_and_nobody_is_called_slow_who_waits_for_that(run) -> None:
    body = bytes(4 * LARGE)
    large = post(body)

    async def scene() -> None:
        handler, limits = Handler(), Limits(max_bodies=2 * len(body), body_grace=0.1, sweep_interval=0.02)
        async with serving(handler, limits) as (server, port), AsyncExitStack() as stack:
            peers = [await stack.enter_async_context(connected(port)) for _ in range(4)]
            for number in (0, 1):
                peers[number].send(large)
            await handler.asked(2)
            peers[2].send(large)
            peers[3].send(post(b"xx")[:-1])
            assert (await peers[3].answer()).status == 408, "it is slow, and the one before it waits as long"
            assert len(handler.exchanges) == 2
            handler.answer(0)
            del handler.exchanges[0]
            await handler.asked(2)
            assert handler.exchanges[1].request.body == body
            for number in (0, 1):
                handler.answer(number)
            handler.exchanges.clear()
            assert [(await peer.answer(b"POST")).status for peer in peers[:3]] == [200] * 3
            assert server.bodies.held == 0

    run(scene())


def test_answers_that_clients_do_not_read_take_no_more_than_there_is_room_for(run) -> None:
    body = bytes(16 * 2**20)  # more than the kernel takes for a client that does not read

    def ask(method: bytes) -> bytes:
        return method + b" / HTTP/1.1\r\nHost: localhost\r\n\r\n"

    async def scene() -> None:
        handler = Handler()
        async with serving(handler, Limits(max_bodies=2 * len(body))) as (server, port), AsyncExitStack() as stack:
            peers = [await stack.enter_async_context(connected(port)) for _ in range(5)]
            for number, method in enumerate((b"GET", b"GET", b"GET", b"POST", b"GET")):
                peers[number].send(ask(method))
                await handler.asked(number + 1)
                handler.answer(number, b"small" if number == 4 else body)
            assert server.unread.held == 2 * len(body)
            refusals = [json.loads((await peers[number].answer()).body) for number in (2, 3)]
            assert [(each["code"], each["retryable"]) for each in refusals] == [
                ("bad-gateway", True),
                ("bad-gateway", False),
            ]
            assert (await peers[4].answer()).body == b"small", "others do not notice"
            assert (await peers[0].answer()).body == body
            await until(lambda: server.unread.held == len(body))
            peers[2].send(ask(b"GET"))
            await handler.asked(6)
            handler.answer(5, body)
            peers[1].reset()
            assert (await peers[2].answer()).body == body
            await until(lambda: server.unread.held == 0)

    run(scene())


def test_who_asks_for_much_and_reads_nothing_keeps_nobody_out(run) -> None:
    body = bytes(16 * 2**20)  # more than the kernel takes for a client that does not read

    async def scene() -> None:
        handler = Handler()
        async with serving(handler, Limits(max_bodies=2 * len(body))) as (server, port), AsyncExitStack() as stack:
            greedy, other = [await stack.enter_async_context(connected(port)) for _ in range(2)]
            greedy.send(get(b"/") * 2)
            await handler.asked(2)
            for number in range(2):
                handler.answer(number, body)
            assert server.unread.held == 2 * len(body)
            other.send(get(b"/"))
            await handler.asked(3)
            handler.answer(2, body[: 2**20])
            assert len((await other.answer()).body) == 2**20
            await until(lambda: not server.unread.recipients)
            assert server.unread.held == 0

    run(scene())


def test_answers_that_wait_for_their_turn_are_unread_too() -> None:
    server, exchanges = MemoryOwner(Limits(max_bodies=100_000)), list[Exchange]()

    def client(requests: bytes) -> MemoryTransport:
        connection, transport = Connection(server, exchanges.append), MemoryTransport()
        connection.connection_made(transport)
        connection.data_received(requests)
        return transport

    greedy, other = client(get(b"/slow") + get(b"/large")), client(get(b"/"))
    exchanges[1].respond(HttpResponse(200, [], bytes(90_000)))
    assert not greedy.closed
    exchanges[2].respond(HttpResponse(200, [], bytes(20_000)))
    assert greedy.closed
    assert other.written.startswith(b"HTTP/1.1 200 ")


def test_an_answer_that_waits_counts_however_small_it_is_and_keeps_nothing_of_its_request() -> None:
    exchanges, connection, transport = kept(Limits())
    connection.data_received(get(b"/slow") + get(b"/", b"Content-Length: %d\r\n" % LARGE) + bytes(LARGE))
    exchanges[1].respond(HttpResponse(200, [], b"abc"))
    assert (connection._server.bodies.held, connection.unread.held) == (0, 3)
    transport.untaken = 1
    connection.pause_writing()
    exchanges[0].respond(HttpResponse(200, [], b"abc"))
    assert connection.unread.held == 6
    transport.untaken = 0
    connection.resume_writing()
    assert connection.unread.held == 0


def test_half_closed_client_is_checked_with_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    checks: list[object] = []
    monkeypatch.setattr("meshq.adapters.http.connection.peer_is_gone", checks.append)
    _, connection, _ = kept(Limits())
    connection.data_received(get(b"/"))
    connection.eof_received()
    for now in range(1, 101):
        connection.sweep(now)
    assert 5 < len(checks) < 15


def test_a_client_that_reads_slowly_gets_all_of_its_last_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    connection, transport = in_memory(echo)
    cut_off: list[bool] = []
    monkeypatch.setattr(transport, "abort", lambda: cut_off.append(True))
    transport.untaken = 100
    connection.data_received(get(b"/", b"Connection: close\r\n"))
    for now in range(1, 101):
        transport.untaken -= 1
        connection.sweep(now)
    assert not cut_off
    connection.sweep(160)
    assert cut_off, "it has taken nothing for a minute"


def test_answers_over_tls_count_until_they_are_read(run) -> None:
    half = 16 * 2**20  # more than the kernel takes for a client that does not read
    authority, shown, trust = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context()
    authority.issue_cert("localhost").configure_cert(shown)
    authority.configure_trust(trust)

    async def scene() -> None:
        handler, server = Handler(), Server()
        port = await server.listen("127.0.0.1", 0, handler, shown)
        connecting = asyncio.open_connection("127.0.0.1", port, ssl=trust, server_hostname="localhost")
        peer = Peer(*await within(connecting))
        peer.send(get(b"/"))
        await handler.asked(1)
        handler.answer(0, bytes(2 * half))
        await peer.head()
        await within(peer.reader.readexactly(half))
        assert server.unread.held == 2 * half
        await within(peer.reader.readexactly(half))
        await until(lambda: server.unread.held == 0)
        await peer.close()
        await server.close(0)

    run(scene())
