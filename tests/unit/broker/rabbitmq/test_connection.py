"""Tests the pika internals that `FastConnection` relies on, and frame parsing of arbitrarily split input."""

import asyncio
import inspect
import logging
import select
import socket
import ssl
import tomllib
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from importlib.metadata import version
from typing import Any

import pika
import pika.channel
import pika.connection
import pika.exceptions
import pika.frame
import pytest
import uvloop
from pika import spec
from pika.adapters.asyncio_connection import AsyncioConnection
from pika.adapters.base_connection import BaseConnection

from meshq.broker.rabbitmq import frames
from meshq.broker.rabbitmq.broker import AmqpBroker
from meshq.broker.rabbitmq.connection import FROZEN_BROKER_SECONDS, FastConnection
from meshq.runtime.clock import SystemClock
from tests.support import ROOT

TIMEOUT_SECONDS = 60


# --- pika internals that an upgrade may change ------------------------------------------------------------------------


def test_installed_pika_matches_pinned_version() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert f"pika=={version('pika')}" in project["optional-dependencies"]["sidecar"]


@pytest.mark.parametrize(
    ("owner", "name", "arguments"),
    [
        (pika.connection.Connection, "_on_data_available", ["self", "data_in"]),
        (pika.connection.Connection, "_terminate_stream", ["self", "error"]),
        (BaseConnection, "_adapter_emit_data", ["self", "data"]),
        (BaseConnection, "_proto_connection_lost", ["self", "error"]),
        (BaseConnection, "_proto_connection_made", ["self", "transport"]),
        (BaseConnection, "_proto_eof_received", ["self"]),
    ],
)
def test_private_pika_methods_keep_their_signatures(owner: type, name: str, arguments: list[str]) -> None:
    assert list(inspect.signature(getattr(owner, name)).parameters) == arguments


def test_pika_subclasses_do_not_override_hooked_methods() -> None:
    for name in ("_on_data_available", "_adapter_emit_data"):
        assert name not in vars(AsyncioConnection)
    assert "_on_data_available" not in vars(BaseConnection)


@pytest.mark.parametrize(
    ("function", "uses"),
    [
        (BaseConnection._proto_data_received, "self._on_data_available(data)"),
        (BaseConnection._proto_connection_lost, "self._got_eof"),
        (BaseConnection._proto_connection_made, "self._transport = transport"),
        (BaseConnection._adapter_emit_data, "self._transport.write(data)"),
        (pika.connection.Connection._terminate_stream, "self._error = error"),
        (pika.connection.Connection._close_channels, "self._channels[channel_number]"),
        (pika.channel.Channel.close, "for consumer_tag in list(self._consumers.keys())"),
        (pika.connection.Connection._on_data_available, "self.bytes_received += consumed_count"),
        (pika.connection.Connection._output_marshaled_frames, "self.bytes_sent += len(marshaled_frame)"),
    ],
)
def test_pika_still_uses_the_private_attributes_that_meshq_relies_on(function: Callable[..., Any], uses: str) -> None:
    assert uses in inspect.getsource(function)


# --- frame parsing ----------------------------------------------------------------------------------------------------


class HandshakeOnlyBroker(asyncio.Protocol):
    """A fake broker that completes the handshake and then stays silent."""

    def __init__(self) -> None:
        self.received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self.received += data
        if self.received.startswith(b"AMQP") and len(self.received) >= 8:
            self.received = self.received[8:]
            self._send_method(spec.Connection.Start(0, 9, {"capabilities": {}}, "PLAIN", "en_US"))
        while self.received:
            size, frame = pika.frame.decode_frame(self.received)
            if frame is None:
                return
            self.received = self.received[size:]
            match frame.method:
                case spec.Connection.StartOk():
                    self._send_method(spec.Connection.Tune(2047, 131072, 60))
                case spec.Connection.Open():
                    self._send_method(spec.Connection.OpenOk())

    def _send_method(self, method: Any) -> None:
        self._transport.write(pika.frame.Method(0, method).marshal())  # type: ignore[attr-defined]


class FrameFeeder:
    """Feeds bytes to a connection and records the resulting callbacks."""

    def __init__(self, connection: FastConnection) -> None:
        self.connection = connection
        self.closed = connection.close_future
        self.seen: list[tuple[Any, ...]] = []
        connection.deliver_callbacks[1] = lambda *what: self.seen.append(("deliver", *what))
        connection.return_callbacks[2] = lambda *what: self.seen.append(("return", *what))
        connection.confirm_callbacks[2] = lambda *what: self.seen.append(("confirm", *what))

    def feed(self, *pieces: bytes) -> list[tuple[Any, ...]]:
        before = self.connection.bytes_received
        for piece in pieces:
            self.connection._on_data_available(piece)
        self.received = self.connection.bytes_received - before
        seen, self.seen = self.seen, []
        return seen


@asynccontextmanager
async def open_feeder(host: str = "127.0.0.1") -> AsyncIterator[FrameFeeder]:
    loop = asyncio.get_running_loop()
    server = await loop.create_server(HandshakeOnlyBroker, "127.0.0.1", 0)
    parameters = pika.ConnectionParameters(host, server.sockets[0].getsockname()[1], heartbeat=60)
    try:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            connection = await FastConnection.open(parameters)
            yield FrameFeeder(connection)
            connection.abort()
            await connection.close_future
    finally:
        server.close()
        await server.wait_closed()


def method(channel: int, amqp_method: Any) -> bytes:
    return pika.frame.Method(channel, amqp_method).marshal()


def message(channel: int, amqp_method: Any, *bodies: bytes) -> bytes:
    properties = spec.BasicProperties(content_type="text/plain", message_id="m1", headers={"a": 1})
    header = pika.frame.Header(channel, sum(map(len, bodies)), properties).marshal()
    return b"".join(
        [method(channel, amqp_method), header, *(pika.frame.Body(channel, body).marshal() for body in bodies)]
    )


DELIVER = spec.Basic.Deliver("tag", 7, True, "meshq.calls", "orders.v1.call")
RETURN = spec.Basic.Return(312, "NO_ROUTE", "meshq.calls", "nobody.v1.call")
HEARTBEAT = pika.frame.Heartbeat().marshal()
STREAM = b"".join(
    [
        message(1, DELIVER, b"one body"),
        HEARTBEAT,
        message(1, spec.Basic.Deliver("tag", 8, False, "", ""), b"in ", b"several ", b"pieces \xce\x01AMQP"),
        method(2, spec.Basic.Ack(5, True)),
        message(1, spec.Basic.Deliver("tag", 9, False, "", "")),
        message(2, RETURN, b"back"),
        method(2, spec.Basic.Nack(6, False)),
        HEARTBEAT,
    ]
)


async def test_frame_parsing_is_independent_of_chunk_boundaries() -> None:
    async with open_feeder() as feed:
        whole = feed.feed(STREAM)
        assert feed.received == len(STREAM)
        assert [what[0] for what in whole] == ["deliver", "deliver", "confirm", "deliver", "return", "confirm"]
        assert [(w[1].tag, w[1].redelivered, w[1].body) for w in whole if w[0] == "deliver"] == [
            (7, True, b"one body"),
            (8, False, b"in several pieces \xce\x01AMQP"),
            (9, False, b""),
        ]
        assert [w[1:] for w in whole if w[0] == "confirm"] == [(5, True, True), (6, False, False)]
        assert frames.parse_header(whole[4][2]) == frames.Properties("text/plain", message_id="m1")
        for at in range(1, len(STREAM)):
            assert feed.feed(STREAM[:at], STREAM[at:]) == whole
        assert feed.feed(*(STREAM[at : at + 1] for at in range(len(STREAM)))) == whole
        assert feed.received == len(STREAM)


async def test_burst_is_delivered_in_order_over_several_iterations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshq.broker.rabbitmq.connection.MAX_PARSE_SECONDS", -1)
    burst = b"".join(message(1, spec.Basic.Deliver("tag", tag, False, "", ""), bytes(1000)) for tag in range(100))
    async with open_feeder() as feed:
        seen = feed.feed(burst[:-500])
        assert 0 < len(seen) < 50

        seen += feed.feed(burst[-500:])
        for _ in range(20):
            await asyncio.sleep(0)

        assert [delivery.tag for _, delivery in seen + feed.seen] == list(range(100))


async def test_frames_of_two_channels_can_interleave() -> None:
    async with open_feeder() as feed:
        one, other = message(1, DELIVER, b"a", b"b"), message(2, RETURN, b"c")
        cut = len(method(1, DELIVER))
        assert [what[0] for what in feed.feed(one[:cut] + other + one[cut:])] == ["return", "deliver"]


async def test_failing_callback_does_not_close_connection(caplog: pytest.LogCaptureFixture) -> None:
    async with open_feeder() as feed:

        def fail(*_: object) -> None:
            raise RuntimeError("a consumer's own fault")

        feed.connection.deliver_callbacks[1] = fail
        assert [what[0] for what in feed.feed(STREAM)] == ["confirm", "return", "confirm"]
        assert feed.connection.is_open
    assert "a consumer's own fault" in caplog.text


@pytest.mark.parametrize(
    "garbage",
    [
        b"\x00" * 20,
        b"\xff" * 20,
        b"GET / HTTP/1.1\r\n\r\n",
        b"\x01\x00\x01\x00\x00\x00\x02\x00\x3c\xcd",
        b"\x01\x00\x02\x00\x00\x00\x04\x00\x3c\x00\x50\xce",
        b"\x01\x00\x00\x00\x00\x00\x04\xff\xff\xff\xff\xce",
        b"\x03\x00\x01\xff\xff\xff\xff",
        b"\x03\x00\x01" + (131072 - 7).to_bytes(4, "big"),
        b"\x07\x00\x01\x00\x00\x00\x00\xce",
    ],
    ids=["nulls", "ones", "another protocol", "no end", "a short confirm", "an unknown method", "4 GiB", "over frame_max", "a kind that is none"],
)  # fmt: skip
async def test_invalid_frames_close_connection_without_raising(
    garbage: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL, "pika")

    async with open_feeder() as feed:
        assert feed.feed(garbage) == []
        error = await feed.closed
        assert isinstance(error, pika.exceptions.AMQPConnectionError)
        assert feed.feed(STREAM[:1]) == [], "late data is ignored"


async def test_protocol_version_mismatch_is_reported_by_pika() -> None:
    async def test(cut: int) -> None:
        served: list[asyncio.StreamWriter] = []

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            served.append(writer)
            await reader.readexactly(8)
            writer.write(b"AMQP\x00\x00\x09\x01"[:cut])
            await writer.drain()
            writer.write(b"AMQP\x00\x00\x09\x01"[cut:])
            writer.close()
            await writer.wait_closed()

        server = await asyncio.start_server(serve, "127.0.0.1", 0)
        parameters = pika.ConnectionParameters("127.0.0.1", server.sockets[0].getsockname()[1])
        try:
            with pytest.raises((pika.exceptions.IncompatibleProtocolError, pika.exceptions.ProtocolVersionMismatch)):
                await FastConnection.open(parameters)
        finally:
            server.close()
            await server.wait_closed()

    for cut in (1, 4, 7, 8):
        await test(cut)


@pytest.mark.uvloop
async def test_open_can_be_cancelled_at_any_point_without_an_error_in_the_event_loop() -> None:
    loop, errors = asyncio.get_running_loop(), []
    loop.set_exception_handler(lambda _, context: errors.append(context))
    async with await loop.create_server(asyncio.Protocol, "127.0.0.1", 0) as server:
        for iterations in range(20):
            opening = loop.create_task(FastConnection.open(pika.ConnectionParameters(*server.sockets[0].getsockname())))
            for _ in range(iterations):
                await asyncio.sleep(0)
            opening.cancel()
            await asyncio.wait([opening])
    assert not errors


async def test_frames_from_meshq_and_from_pika_are_written_in_call_order() -> None:
    async with open_feeder() as feed:
        written: list[bytes] = []
        flushed = asyncio.Event()

        class Transport:
            def write(self, data: bytes) -> None:
                written.append(data)
                flushed.set()

        transport, feed.connection._transport = feed.connection._transport, Transport()
        sent = feed.connection.bytes_sent
        feed.connection.write(b"one ")
        feed.connection._adapter_emit_data(b"two ")
        feed.connection.write(b"three")
        await flushed.wait()
        feed.connection._transport = transport
        assert written == [b"one two three"]
        assert feed.connection.bytes_sent == sent + len(b"one three"), "pika counts its own"


async def test_connection_closes_after_heartbeat_timeout() -> None:
    async with open_feeder() as feed:
        checker = feed.connection._heartbeat_checker
        assert checker._check_interval == 1
        for _ in range(2):
            for _ in range(FROZEN_BROKER_SECONDS - 1):
                checker._check_heartbeat()
            assert feed.connection.is_open
            feed.feed(HEARTBEAT)
            checker._check_heartbeat()
        for _ in range(FROZEN_BROKER_SECONDS):
            checker._check_heartbeat()
        assert isinstance(await feed.closed, pika.exceptions.AMQPHeartbeatTimeout)


# --- opening ---------------------------------------------------------------------------------------------------------------------


async def test_connect_tries_next_address_after_connection_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve = socket.getaddrinfo

    def two_addresses(host: str, *more: Any) -> Any:
        return [found for each in ("::1", "127.0.0.1") for found in resolve(each, *more)]

    monkeypatch.setattr(socket, "getaddrinfo", two_addresses)
    async with open_feeder("broker.test") as feed:
        assert feed.connection.is_open


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["amqp", "amqps"])
@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_closing_during_handshake_with_unresponsive_broker_leaks_no_connection(
    new_loop: Callable[[], asyncio.AbstractEventLoop], scheme: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def close_after(turns: int, port: int) -> None:
        tls = partial(ssl.SSLContext, ssl.PROTOCOL_TLS_CLIENT)
        broker = AmqpBroker(f"{scheme}://127.0.0.1:{port}", name="test", clock=SystemClock(), tls=tls)
        opening = asyncio.create_task(broker.open())
        for _ in range(turns):
            await asyncio.sleep(0)
        opening.cancel()
        await broker.close()

    def receive_until_closed(turns: int) -> bytes:
        received = b""
        with socket.create_server(("127.0.0.1", 0)) as silent:
            with asyncio.Runner(loop_factory=new_loop) as runner:
                runner.run(close_after(turns, silent.getsockname()[1]))
            silent.setblocking(False)
            while select.select([silent], [], [], 0)[0]:
                with suppress(ConnectionError), silent.accept()[0] as peer:
                    peer.settimeout(TIMEOUT_SECONDS)
                    while more := peer.recv(4096):
                        received += more
        return received

    received = [receive_until_closed(turns) for turns in range(20)]
    assert (bool(received[0]), bool(received[-1])) == (False, True), "the turns span the whole attempt"
    assert [record.getMessage() for record in caplog.records if record.name == "asyncio"] == []
