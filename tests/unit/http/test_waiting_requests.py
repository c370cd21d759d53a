"""Requests that wait in a server's `RequestQueue`, because the process is short of CPU."""

import asyncio
from collections import Counter

import pytest
from h2.connection import H2Connection

from meshq.core.http.messages import HttpResponse
from meshq.http.http1.connection import Http1Connection
from meshq.http.http2.connection import Http2Connection
from meshq.http.server import Limits, Server
from meshq.interfaces import HttpExchange
from meshq.runtime.clock import ManualClock
from meshq.testing.memory_transport import InMemoryTransport, connect_protocols

pytestmark = pytest.mark.virtual_time

GET = b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"
REQUEST_SECONDS = 0.02
CLIENTS = 300


class Client(asyncio.Protocol):
    def __init__(self) -> None:
        self.received = b""
        self.transport: InMemoryTransport

    def data_received(self, data: bytes) -> None:
        self.received += data


class SlowServer:
    """A server whose every request takes `REQUEST_SECONDS` of CPU time."""

    def __init__(self, clock: ManualClock, limits: Limits | None = None) -> None:
        self.server = Server(limits, http2_factory=Http2Connection)
        self.handled = Counter[bytes]()
        self._clock = clock

    def connect(self, data: bytes) -> Client:
        client = Client()
        client.transport, _ = connect_protocols(client, Http1Connection(self.server, self._handle))
        client.transport.write(data)
        return client

    def _handle(self, exchange: HttpExchange) -> None:
        self._clock.advance(REQUEST_SECONDS)
        self.handled[exchange.request.target] += 1
        exchange.respond(HttpResponse(200, [], b"done"))

    async def run_until_idle(self) -> float:
        """Return the longest iteration of the event loop, in seconds."""
        longest_seconds = 0.0
        while not longest_seconds or self.server.request_queue:
            started_at = self._clock.monotonic()
            await asyncio.sleep(0)
            longest_seconds = max(longest_seconds, self._clock.monotonic() - started_at)
        await asyncio.sleep(0.1)
        return longest_seconds


def encode_http2_requests(count: int) -> bytes:
    connection = H2Connection()
    connection.initiate_connection()
    headers = [(":method", "GET"), (":scheme", "http"), (":authority", "localhost"), (":path", "/")]
    for _ in range(count):
        connection.send_headers(connection.get_next_available_stream_id(), headers, end_stream=True)
    return connection.data_to_send()


@pytest.mark.parametrize(
    ("data", "requests_per_client"),
    [(GET, 1), (30 * GET, 30), (encode_http2_requests(1), 1), (encode_http2_requests(30), 30)],
    ids=["http1", "pipelined", "http2", "multiplexed"],
)
async def test_burst_is_served_in_short_iterations_without_timeouts(
    clock: ManualClock, data: bytes, requests_per_client: int
) -> None:
    server = SlowServer(clock, Limits(header_timeout=1))
    clients = [server.connect(data) for _ in range(CLIENTS // requests_per_client)]

    assert await server.run_until_idle() < 50 * REQUEST_SECONDS
    assert {client.received.count(b"done") for client in clients} == {requests_per_client}


each_protocol = pytest.mark.parametrize("data", [GET, encode_http2_requests(1)], ids=["http1", "http2"])


@each_protocol
async def test_waiting_request_is_not_evicted(clock: ManualClock, data: bytes) -> None:
    server = SlowServer(clock, Limits(max_connections=CLIENTS))
    clients = [server.connect(data) for _ in range(CLIENTS)]
    for _ in range(2):  # a reset would discard the first responses before their delivery
        await asyncio.sleep(0)

    for _ in range(100):
        server.connect(b"")
    await server.run_until_idle()

    assert sum(b"done" in client.received for client in clients) == CLIENTS


@each_protocol
async def test_waiting_request_is_served_during_a_drain(clock: ManualClock, data: bytes) -> None:
    server = SlowServer(clock)
    clients = [server.connect(data) for _ in range(CLIENTS)]
    for _ in range(2):
        await asyncio.sleep(0)

    await server.server.close(timeout=30)

    assert sum(b"done" in client.received for client in clients) == CLIENTS


@each_protocol
async def test_waiting_request_has_no_idle_timeout(clock: ManualClock, data: bytes) -> None:
    server = SlowServer(clock, Limits(idle_timeout=1))
    clients = [server.connect(data) for _ in range(CLIENTS)]

    await server.run_until_idle()

    assert sum(b"done" in client.received for client in clients) == CLIENTS


async def test_request_is_dropped_if_its_client_has_given_up_during_the_wait(clock: ManualClock) -> None:
    server = SlowServer(clock)
    for _ in range(100):
        server.connect(GET)
    impatient = server.connect(GET.replace(b"/ ", b"/impatient "))
    await asyncio.sleep(0)

    impatient.transport.close()
    await server.run_until_idle()

    assert server.handled == {b"/": 100}


async def test_incomplete_head_times_out_after_its_turn(clock: ManualClock) -> None:
    server = SlowServer(clock, Limits(header_timeout=1))
    for _ in range(100):
        server.connect(GET)
    slow = server.connect(GET[:10])

    await server.run_until_idle()
    await asyncio.sleep(3)

    assert slow.received.startswith(b"HTTP/1.1 408")
