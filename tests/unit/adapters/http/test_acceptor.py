"""Clients that begin with a TLS handshake or a PROXY header, over real sockets and on both event loops."""

import asyncio
import socket
import ssl
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from typing import Any

import pytest
import trustme
from hypothesis import given
from hypothesis import strategies as st

from meshq.adapters.http.acceptor import NewClients
from meshq.adapters.http.proxy_protocol import SIGNATURE, client_address, read_header, whole_size
from meshq.adapters.http.server import Crowd, Guest, Server
from tests.support.fakes.doubles import turn
from tests.support.http_tools import LOOPS, Peer, connected, echo, within
from tests.support.servers.processes import LOOPBACK

GET = b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"
FROM, TO = b"\xc0\0\x02\x07", b"\x0a\0\0\x01"
PORTS = b"\xdc\x04\x01\xbb"
FROM_6, TO_6 = b"\x20\x01\x0d\xb8" + bytes(11) + b"\x07", bytes(15) + b"\x01"


def binary(command: int, family: int, rest: bytes) -> bytes:
    return SIGNATURE + bytes([command, family]) + len(rest).to_bytes(2, "big") + rest


HEADERS = {
    b"PROXY TCP4 192.0.2.7 10.0.0.1 56324 443\r\n": "192.0.2.7",
    b"PROXY TCP6 2001:db8::7 ::1 56324 443\r\n": "2001:db8::7",
    b"PROXY UNKNOWN\r\n": None,
    binary(0x21, 0x11, FROM + TO + PORTS): "192.0.2.7",
    binary(0x21, 0x11, FROM + TO + PORTS + b"\x04\0\x01\0"): "192.0.2.7",
    binary(0x21, 0x21, FROM_6 + TO_6 + PORTS): "2001:db8::7",
    binary(0x21, 0x31, bytes(216)): None,
    binary(0x20, 0, b""): None,
}
WRONG = [
    GET,
    b"PROXY TCP4 192.0.2.700 10.0.0.1 56324 443\r\n",
    b"PROXY TCP4 2001:db8::7 ::1 56324 443\r\n",
    b"PROXY SCTP 192.0.2.7 10.0.0.1 56324 443\r\n",
    b"PROXY " + b"x" * 101,
    binary(0x11, 0x11, FROM + TO + PORTS),
    binary(0x21, 0x11, FROM),
    binary(0x21, 0x11, bytes(5000)),
]


@pytest.fixture(params=LOOPS)
def run(request: pytest.FixtureRequest) -> Callable[..., Any]:
    return request.param  # type: ignore[no-any-return]


def test_silent_tls_clients_make_way(run) -> None:
    authority, shown, trust = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context()
    authority.issue_cert("localhost").configure_cert(shown)
    authority.configure_trust(trust)

    async def scene() -> None:
        crowd = Crowd()
        crowd.new_clients = NewClients(2)
        server = Server(crowd=crowd)
        port = await server.listen(LOOPBACK, 0, echo, shown)
        async with AsyncExitStack() as stack:
            silent = [await stack.enter_async_context(connected(port)) for _ in range(3)]
            assert await silent[0].rest() == b""
            connecting = asyncio.open_connection(LOOPBACK, port, ssl=trust, server_hostname="localhost")
            honest = Peer(*await within(connecting))
            honest.send(GET)
            assert (await honest.answer()).status == 200
            assert await silent[1].rest() == b""
            await honest.close()
            await server.close(0)
            assert await silent[2].rest() == b""

    run(scene())


def test_the_address_with_the_most_handshakes_makes_way(run) -> None:
    async def shake_hands() -> None:
        await asyncio.Event().wait()

    async def scene() -> None:
        new = NewClients(3)
        tasks = [asyncio.create_task(shake_hands()) for _ in range(6)]
        for task, address in zip(
            tasks, ("10.0.0.1", "2001:db8::1", "2001:db8::2", "10.0.0.2", "10.0.0.3"), strict=False
        ):
            new.add(task, address)
        await turn()
        # In IPv6 both are one client. Where all have one, the oldest goes.
        assert [task.cancelled() for task in tasks] == [True, True, False, False, False, False]
        new.is_at(tasks[4], "10.0.0.2")  # behind a load balancer
        new.add(tasks[5], "10.0.0.4")
        await turn()
        assert [task.cancelled() for task in tasks[2:]] == [False, True, False, False]
        for task in tasks:
            task.cancel()

    run(scene())


def test_no_byte_behind_a_proxy_header_is_taken(run) -> None:
    async def scene() -> None:
        for header in HEADERS:
            near, far = socket.socketpair()
            with near, far:
                near.setblocking(False)
                reading = asyncio.ensure_future(read_header(near))
                for byte in header[:-1]:
                    far.send(bytes([byte]))
                    await turn()
                far.send(header[-1:] + GET)
                assert await within(reading) == header
                assert near.recv(1000) == GET

    run(scene())


@pytest.mark.parametrize("header", HEADERS)
def test_the_address_in_a_proxy_header(header: bytes) -> None:
    assert client_address(header) == HEADERS[header]


@given(st.binary() | st.builds(lambda begin, rest: begin + rest, st.sampled_from([*HEADERS, *WRONG]), st.binary()))
def test_any_bytes_are_a_proxy_header_or_refused(data: bytes) -> None:
    with suppress(ValueError):
        size = whole_size(data)
        if size is not None and size <= len(data):
            client_address(data[:size])


def test_a_connection_without_a_right_proxy_header_is_closed(run) -> None:
    async def scene() -> None:
        server = Server()
        port = await server.greet(LOOPBACK, 0, lambda *_: Guest(echo), proxied=True)
        for header in WRONG:
            async with connected(port) as peer:
                peer.send(header)
                with suppress(ConnectionError):
                    assert await peer.rest() == b""
        async with connected(port) as peer:
            peer.send(next(iter(HEADERS)) + GET)
            assert (await peer.answer()).status == 200
        await server.close(0)

    run(scene())


def test_a_server_closes_twice_and_leaves_its_port_at_once(run) -> None:
    """A gateway closes its ports when it drains, and again when it stops."""

    async def scene() -> None:
        first, second = Server(), Server()
        port = await first.greet(LOOPBACK, 0, lambda *_: Guest(echo), proxied=True)
        first.stop_listening()
        assert await second.greet(LOOPBACK, port, lambda *_: Guest(echo), proxied=True) == port
        for server in (first, second, second):
            await server.close(0)

    run(scene())
