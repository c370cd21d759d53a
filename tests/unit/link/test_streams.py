"""Tests of streams between two link peers joined in memory."""

import asyncio
from typing import Any

import pytest

from meshq.core.http.messages import FailureKind, HttpRequest, HttpResponse, RequestFailure
from meshq.core.http.streams import BodyStream, StreamOutcome
from meshq.link import frames
from meshq.link.connection import Link, LinkExchange
from tests.support.link_peers import GET, OutcomeRecorder, RawLinkPeer, RecordingLinkHandler, TransportPair, ok, post

pytestmark = pytest.mark.virtual_time

STREAMING_GET = GET._replace(accepts_stream=True)


def upload(stream: BodyStream) -> HttpRequest:
    return HttpRequest(b"PUT", b"/", [], None, stream, True)


def read_all(stream: BodyStream | None) -> bytearray:
    """Start the stream, and return a buffer that receives its data."""
    assert stream is not None
    data = bytearray()
    stream.start(lambda: data.extend(stream.read()))
    return data


class Peers:
    """A client and a server. `options` are those of the server's `Link`."""

    def __init__(self, **options: Any) -> None:
        self.handler, self.outcomes = RecordingLinkHandler(), OutcomeRecorder()
        self.client, self.server = Link(RecordingLinkHandler()), Link(self.handler, **options)
        pair = TransportPair(self.client, self.server)
        self.settle, self.server_transport = pair.settle, pair.transports[1]

    async def request(self, request: HttpRequest, timeout: float | None = None) -> LinkExchange:
        self.cancel = self.client.request(request, timeout, self.outcomes.callback())
        await self.settle()
        return self.handler.exchanges[-1]

    async def respond(self, exchange: LinkExchange, source: BodyStream) -> BodyStream:
        """Respond with `source`, and return the stream that the client receives."""
        exchange.respond(HttpResponse(200, [], b"", source))
        await self.settle()
        response = self.outcomes[-1]
        assert isinstance(response, HttpResponse)
        assert response.stream is not None
        return response.stream

    @property
    def is_idle(self) -> bool:
        return self.client.pending_count == self.server.pending_count == 0


async def test_full_duplex_streams_start_with_their_readers_and_carry_trailers() -> None:
    peers, sent, source = Peers(), BodyStream(), BodyStream()
    exchange = await peers.request(upload(sent))
    received = await peers.respond(exchange, source)
    assert not sent.is_started
    uploaded, downloaded = read_all(exchange.request.stream), read_all(received)
    sent.write(bytes(range(256)) * 4096)
    source.write(b"early")
    await peers.settle()
    assert (uploaded, downloaded) == (bytes(range(256)) * 4096, b"early")
    source.end([(b"grpc-status", b"0")])
    await peers.settle()
    assert (received.outcome, received.trailers) == (StreamOutcome.COMPLETED, [(b"grpc-status", b"0")])
    assert sent.outcome is StreamOutcome.CANCELLED
    assert peers.is_idle


async def test_data_reaches_the_transport_before_a_writer_that_yields_once_can_block_the_loop() -> None:
    peers, source = Peers(), BodyStream()
    read_all(await peers.respond(await peers.request(STREAMING_GET), source))
    await peers.settle()
    for part in (b"first", b"second", b"third"):
        source.write(part)
        await asyncio.sleep(0)
        assert peers.server_transport.unsent.endswith(part)


async def test_stalled_streams_hold_one_window_each_and_block_nothing() -> None:
    peers = Peers(max_concurrent_requests=1)
    for _ in range(20):
        stalled = await peers.respond(await peers.request(STREAMING_GET), BodyStream.from_bytes(bytes(2**20)))
        stalled.start(lambda: None)
    (await peers.request(GET)).respond(ok())
    await peers.settle()
    assert (peers.outcomes[-1], stalled.buffered_bytes) == (ok(), 2 * stalled.high_water_bytes)


@pytest.mark.parametrize("cause", ["abort", "cancel", "lost link"])
async def test_a_broken_stream_ends_on_both_sides(cause: str) -> None:
    peers, source = Peers(), BodyStream()
    received = await peers.respond(await peers.request(STREAMING_GET), source)
    read_all(received)
    {"abort": lambda: source.abort("why"), "cancel": received.cancel, "lost link": peers.server.abort}[cause]()
    await peers.settle()
    assert received.outcome is (StreamOutcome.CANCELLED if cause == "cancel" else StreamOutcome.ABORTED)
    assert source.outcome is (StreamOutcome.ABORTED if cause == "abort" else StreamOutcome.CANCELLED)
    assert peers.is_idle


async def test_a_stream_that_crosses_a_cancellation_is_cancelled() -> None:
    peers, source = Peers(), BodyStream()
    exchange = await peers.request(STREAMING_GET)
    peers.cancel()
    exchange.respond(HttpResponse(200, [], b"", source))
    await peers.settle()
    assert source.outcome is StreamOutcome.CANCELLED


async def test_goodbye_lets_streams_finish() -> None:
    peers, source = Peers(), BodyStream()
    received = await peers.respond(await peers.request(STREAMING_GET), source)
    read_all(received)
    peers.server.send_goodbye()
    await peers.settle()
    source.end()
    await peers.settle()
    assert received.outcome is StreamOutcome.COMPLETED
    assert peers.client.closed_event.is_set()


async def test_an_unstarted_request_stream_survives_a_failure() -> None:
    peers, sent = Peers(), BodyStream.from_bytes(b"body")
    (await peers.request(upload(sent))).fail(RequestFailure(FailureKind.CONNECTION_REFUSED, ""))
    await peers.settle()
    uploaded = read_all((await peers.request(upload(sent))).request.stream)
    await peers.settle()
    assert uploaded == b"body"


async def test_the_timeout_counts_from_the_end_of_an_upload_that_pauses() -> None:
    peers, sent = Peers(), BodyStream()
    read_all((await peers.request(upload(sent), timeout=10)).request.stream)
    for _ in range(3):
        sent.write(b"x")
        await peers.settle()
        await asyncio.sleep(25)
    sent.end()
    await peers.settle()
    await asyncio.sleep(9)
    assert not peers.outcomes
    await asyncio.sleep(2)
    assert peers.outcomes == [RequestFailure(FailureKind.TIMEOUT, "no response within 10 s")]


@pytest.mark.parametrize("length", [None, 101])
async def test_request_streams_are_limited(length: int | None) -> None:
    peers, sent = Peers(max_body=10, max_stream_body=100), BodyStream(length)
    allowed = read_all((await peers.request(post(bytes(100)))).request.stream)
    exchange = await peers.request(upload(sent))
    if length is None:
        read_all(exchange.request.stream)
    sent.write(bytes(101))
    await peers.settle()
    (response,) = peers.outcomes
    assert isinstance(response, HttpResponse)
    assert (response.status, len(allowed)) == (413, 100)
    assert b"MESHQ_MAX_STREAM_BODY" in response.body
    assert len(peers.handler.cancelled) == (length is None)


async def test_streamed_response_fails_a_request_that_accepts_no_stream() -> None:
    handler, peer = RecordingLinkHandler(), RawLinkPeer()
    transports = TransportPair(Link(handler), peer)
    peer.send(frames.encode_request(1, GET))
    await transports.settle()
    handler.exchanges[0].respond(HttpResponse(200, [], b"", source := BodyStream()))
    await transports.settle()
    assert source.outcome is StreamOutcome.CANCELLED
    assert peer.frame_kinds() == [frames.FrameKind.HELLO, frames.FrameKind.FAILED]


async def test_data_without_credit_closes_the_link() -> None:
    transports = TransportPair(Link(RecordingLinkHandler()), peer := RawLinkPeer())
    peer.send(frames.encode_request(1, upload(BodyStream()), 1), frames.encode_data(1, b"x"))
    await transports.settle()
    assert peer.closed
