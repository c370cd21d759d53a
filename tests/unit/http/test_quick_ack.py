"""Tests that a partial message is acknowledged immediately, because Nagle's algorithm makes the peer wait for that."""

import asyncio
import socket

import pytest

from tests.support.harness import Harness
from tests.support.harness.network import MemorySocket

pytestmark = pytest.mark.needs_linux


@pytest.fixture
def quick_acks(monkeypatch: pytest.MonkeyPatch) -> list[set[int]]:
    """The ports at both ends of each connection on which TCP_QUICKACK is turned on."""
    found: list[set[int]] = []

    def record(sock: MemorySocket, *option: int) -> None:
        if option == (socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1):
            found.append({sock.getsockname()[1], sock.getpeername()[1]})

    monkeypatch.setattr(MemorySocket, "setsockopt", record)
    return found


@pytest.mark.parametrize("part", [b"POST / HTTP/1.1\r\n", b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\n"])
async def test_partly_received_request_gets_immediate_tcp_ack(
    harness: Harness, quick_acks: list[set[int]], part: bytes
) -> None:
    shop = await harness.start_client("shop")
    quick_acks.clear()
    _, writer = await asyncio.open_connection("127.0.0.1", shop.port)
    writer.write(part)
    await harness.settle()
    assert [shop.port in ports for ports in quick_acks] == [True]
    writer.transport.abort()


async def test_partly_received_response_gets_immediate_tcp_ack(harness: Harness, quick_acks: list[set[int]]) -> None:
    orders = await harness.start("orders")
    call = orders.call("orders", "POST /")
    request = await orders.app.next_request()
    quick_acks.clear()
    request.respond_raw(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n")
    await call
    assert any(orders.app.port in ports for ports in quick_acks)
