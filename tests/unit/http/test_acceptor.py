"""Tests of accepting connections, and of TLS and PROXY handshakes, over real sockets and on both event loops."""

import asyncio
import socket
import ssl
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack, suppress

import pytest
import trustme
from hypothesis import given
from hypothesis import strategies as st

from meshq.http import acceptor
from meshq.http.acceptor import PendingHandshakes, PlainListener
from meshq.http.proxy_protocol import V2_SIGNATURE, get_header_size, parse_client_address, read_header
from meshq.http.server import ClientContext, ConnectionTracker, Server
from meshq.runtime.request_queue import RequestQueue
from tests.support.fakes.doubles import run_loop_once
from tests.support.http_tools import RawPeer, connected, echo, with_timeout
from tests.support.servers.processes import LOOPBACK

pytestmark = pytest.mark.both_loops

GET = b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"
FROM, TO = b"\xc0\0\x02\x07", b"\x0a\0\0\x01"
PORTS = b"\xdc\x04\x01\xbb"
FROM_6, TO_6 = b"\x20\x01\x0d\xb8" + bytes(11) + b"\x07", bytes(15) + b"\x01"


def v2_header(command: int, family: int, rest: bytes) -> bytes:
    return V2_SIGNATURE + bytes([command, family]) + len(rest).to_bytes(2, "big") + rest


HEADERS = {
    b"PROXY TCP4 192.0.2.7 10.0.0.1 56324 443\r\n": "192.0.2.7",
    b"PROXY TCP6 2001:db8::7 ::1 56324 443\r\n": "2001:db8::7",
    b"PROXY UNKNOWN\r\n": None,
    v2_header(0x21, 0x11, FROM + TO + PORTS): "192.0.2.7",
    v2_header(0x21, 0x11, FROM + TO + PORTS + b"\x04\0\x01\0"): "192.0.2.7",
    v2_header(0x21, 0x21, FROM_6 + TO_6 + PORTS): "2001:db8::7",
    v2_header(0x21, 0x31, bytes(216)): None,
    v2_header(0x20, 0, b""): None,
}
INVALID_HEADERS = [
    GET,
    b"PROXY TCP4 192.0.2.700 10.0.0.1 56324 443\r\n",
    b"PROXY TCP4 2001:db8::7 ::1 56324 443\r\n",
    b"PROXY SCTP 192.0.2.7 10.0.0.1 56324 443\r\n",
    b"PROXY " + b"x" * 101,
    v2_header(0x11, 0x11, FROM + TO + PORTS),
    v2_header(0x21, 0x11, FROM),
    v2_header(0x21, 0x11, bytes(5000)),
]


class Recorder(asyncio.Protocol):
    """Reports the address of its client, and disconnects it."""

    def __init__(self, on_connection: Callable[[tuple[str, int]], None]) -> None:
        self._on_connection = on_connection

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._on_connection(transport.get_extra_info("peername"))
        transport.close()


def require_uvloop() -> None:
    if isinstance(asyncio.get_running_loop(), asyncio.BaseEventLoop):
        pytest.skip("asyncio's own server drains the backlog")


async def test_backlog_is_drained_newest_first_without_its_abandoned_http_requests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    require_uvloop()
    monkeypatch.setattr(acceptor, "MAX_SETUPS_PER_ITERATION", 1)
    monkeypatch.setattr(acceptor, "ABANDONED_AFTER_SECONDS", 0)
    peers = asyncio.Queue[tuple[str, int]]()
    listener = PlainListener(lambda: Recorder(peers.put_nowait), count_room=lambda: 10, request_queue=RequestQueue())
    port = await listener.open(LOOPBACK, 0)
    with ExitStack() as stack:
        first, old, abandoned, one_way = [
            stack.enter_context(socket.create_connection((LOOPBACK, port))) for _ in range(4)
        ]
        abandoned.sendall(GET)
        abandoned.close()
        one_way.sendall(b"<14>a log line, which needs no response\n")
        one_way.shutdown(socket.SHUT_WR)

        served = [await with_timeout(peers.get()) for _ in range(3)]
        await listener.close()

        assert served == [client.getsockname() for client in (first, one_way, old)]
        assert peers.empty()


@pytest.mark.parametrize(("cause", "expected_batch_size"), [("", 8), ("shedding", 1), ("abandonment", 1)])
async def test_process_that_is_behind_sets_up_connections_one_at_a_time_only_under_overload(
    monkeypatch: pytest.MonkeyPatch, cause: str, expected_batch_size: int
) -> None:
    require_uvloop()
    monkeypatch.setattr(acceptor, "MAX_ITERATION_SECONDS", -1)
    monkeypatch.setattr(acceptor, "ABANDONED_AFTER_SECONDS", 0)
    served: list[tuple[str, int]] = []
    queue = RequestQueue()
    if cause == "shedding":
        queue.report_overload()
    listener = PlainListener(lambda: Recorder(served.append), count_room=lambda: 20, request_queue=queue)
    port = await listener.open(LOOPBACK, 0)
    with ExitStack() as stack:
        for _ in range(11):  # the event loop itself sets up the first
            stack.enter_context(socket.create_connection((LOOPBACK, port)))
        if cause == "abandonment":
            socket.create_connection((LOOPBACK, port)).close()

        batch_sizes = []
        while (count_before := len(served)) < 11:
            await asyncio.sleep(0)
            batch_sizes.append(len(served) - count_before)
        await listener.close()

    assert queue.waiting_connections == 0
    assert max(batch_sizes) in (expected_batch_size, expected_batch_size + 1)


async def test_oldest_stalled_tls_handshake_is_closed_when_handshake_limit_is_exceeded() -> None:
    authority, server_context, client_context = (
        trustme.CA(),
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
        ssl.create_default_context(),
    )
    authority.issue_cert("localhost").configure_cert(server_context)
    authority.configure_trust(client_context)

    tracker = ConnectionTracker()
    tracker.handshakes = PendingHandshakes(2)
    server = Server(tracker=tracker)
    port = await server.listen(LOOPBACK, 0, echo, server_context)
    async with AsyncExitStack() as stack:
        silent = [await stack.enter_async_context(connected(port)) for _ in range(3)]
        assert await silent[0].read_to_eof() == b""
        connecting = asyncio.open_connection(LOOPBACK, port, ssl=client_context, server_hostname="localhost")
        honest = RawPeer(*await with_timeout(connecting))
        honest.send(GET)
        assert (await honest.read_response()).status == 200
        assert await silent[1].read_to_eof() == b""
        await honest.close()
        await server.close(0)
        assert await silent[2].read_to_eof() == b""


async def test_handshake_limit_cancels_oldest_handshake_of_the_client_with_the_most() -> None:
    async def shake_hands() -> None:
        await asyncio.Event().wait()

    handshakes = PendingHandshakes(3)
    tasks = [asyncio.create_task(shake_hands()) for _ in range(6)]
    for task, address in zip(tasks, ("10.0.0.1", "2001:db8::1", "2001:db8::2", "10.0.0.2", "10.0.0.3"), strict=False):
        handshakes.add(task, address)
    await run_loop_once()
    # Both IPv6 addresses count as one client. When every client has one handshake, the oldest is cancelled.
    assert [task.cancelled() for task in tasks] == [True, True, False, False, False, False]
    handshakes.set_client_address(tasks[4], "10.0.0.2")  # behind a load balancer
    handshakes.add(tasks[5], "10.0.0.4")
    await run_loop_once()
    assert [task.cancelled() for task in tasks[2:]] == [False, True, False, False]
    for task in tasks:
        task.cancel()


async def test_read_header_consumes_no_bytes_after_proxy_header() -> None:
    for header in HEADERS:
        near, far = socket.socketpair()
        with near, far:
            near.setblocking(False)
            reading = asyncio.ensure_future(read_header(near))
            for byte in header[:-1]:
                far.send(bytes([byte]))
                await run_loop_once()
            far.send(header[-1:] + GET)
            assert await with_timeout(reading) == header
            assert near.recv(1000) == GET


@pytest.mark.parametrize("header", HEADERS)
def test_client_address_is_parsed_from_proxy_header(header: bytes) -> None:
    assert parse_client_address(header) == HEADERS[header]


@given(
    st.binary()
    | st.builds(lambda begin, rest: begin + rest, st.sampled_from([*HEADERS, *INVALID_HEADERS]), st.binary())
)
def test_proxy_header_parser_raises_only_value_error(data: bytes) -> None:
    with suppress(ValueError):
        size = get_header_size(data)
        if size is not None and size <= len(data):
            parse_client_address(data[:size])


async def test_connection_without_valid_proxy_header_is_closed() -> None:
    server = Server()
    port = await server.listen_with_context(LOOPBACK, 0, lambda *_: ClientContext(echo), proxy_protocol=True)
    for header in INVALID_HEADERS:
        async with connected(port) as peer:
            peer.send(header)
            with suppress(ConnectionError):
                assert await peer.read_to_eof() == b""
    async with connected(port) as peer:
        peer.send(next(iter(HEADERS)) + GET)
        assert (await peer.read_response()).status == 200
    await server.close(0)


async def test_stop_listening_frees_port_immediately_and_close_is_idempotent() -> None:
    """A gateway closes its ports when it drains, and again when it stops."""
    first, second = Server(), Server()
    port = await first.listen_with_context(LOOPBACK, 0, lambda *_: ClientContext(echo), proxy_protocol=True)
    first.stop_listening()
    assert await second.listen_with_context(LOOPBACK, port, lambda *_: ClientContext(echo), proxy_protocol=True) == port
    for server in (first, second, second):
        await server.close(0)
