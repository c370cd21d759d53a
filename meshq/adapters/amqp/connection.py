"""One AMQP connection: pika's, without pika's codec on the hot path.

pika logs in, negotiates, sends heartbeats and runs every channel operation. This module changes four
things of pika's AsyncioConnection. tests/unit/adapters/amqp/test_connection.py fails if a new release of pika moves what they
rely on:

- The event loop opens the socket, and its transport carries the stream. pika's transport reads 4 KiB at a time and
  needs one send for each frame, and pika's attempt to connect may go on after it was aborted.
- `_on_data_available` cuts the stream into frames and reads those of the hot path itself: deliveries, returned messages
  and publisher confirms. It hands all other frames to pika.
- Frames of pika and of meshq go through one buffer, which is written once per loop turn. So they keep their order.
- A silent broker is noticed after the heartbeat's time, not after up to three times that.

An exception in a callback would close the connection for all its users. So every callback runs in `call_logging_errors`."""

import asyncio
import logging
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, cast

import pika
from pika.adapters.asyncio_connection import AsyncioConnection
from pika.heartbeat import HeartbeatChecker

from meshq.adapters.amqp import frames
from meshq.tasks import call_logging_errors, resolve_future, wait_for_event

logger = logging.getLogger(__name__)

CONNECT_TIMEOUT, LOGIN_TIMEOUT = 5.0, 10.0
"""Seconds for TCP and TLS, and then for the AMQP handshake: RabbitMQ's own `ssl_handshake_timeout` and
`handshake_timeout`."""
WRITE_HIGH_WATER_BYTES = 8 * 2**20
"""`is_writable` is false while more bytes than this wait for the socket: two of the largest messages. pika itself has no
limit."""

DeliverCallback = Callable[[int, bool, bytes, bytes, bytes, bytes], None]
"""(delivery tag, redelivered, header payload, body, exchange, routing key)"""
ConfirmCallback = Callable[[int, bool, bool], None]
"""(delivery tag, multiple, positive)"""
ReturnCallback = Callable[[bytes, bytes], None]
"""(method payload, header payload)"""


@dataclass(slots=True, eq=False)
class _PartialMessage:
    """A message whose frames have not all arrived."""

    method: bytes
    header: bytes = b""
    body: list[bytes] = field(default_factory=list)
    remaining_bytes: int = -1


class _StreamProtocol(asyncio.Protocol):
    """The event loop's transport behind the interface that pika expects."""

    def __init__(self, connection: "FastConnection") -> None:
        self._connection = connection

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's class is not a subclass of WriteTransport.
        cast(asyncio.WriteTransport, transport).set_write_buffer_limits(high=WRITE_HIGH_WATER_BYTES)
        self._connection._proto_connection_made(cast(Any, transport))

    def data_received(self, data: bytes) -> None:
        self._connection._on_data_available(data)

    def eof_received(self) -> bool:
        return bool(self._connection._proto_eof_received())

    def connection_lost(self, error: Exception | None) -> None:
        if error is None and self._connection._error is None and not self._connection._got_eof:
            error = ConnectionAbortedError("the connection was cut")  # pika asserts that there is a reason
        self._connection._proto_connection_lost(error)

    def pause_writing(self) -> None:
        self._connection.set_writing_paused(True)

    def resume_writing(self) -> None:
        self._connection.set_writing_paused(False)


class _Heartbeat(HeartbeatChecker):
    """The broker sends something at least every half heartbeat. This class counts seconds of silence, not the time
    between two checks. So a process that stood still itself does not blame the broker."""

    def _start_check_timer(self) -> None:
        self._check_interval = 1
        super()._start_check_timer()

    @property
    def connection_is_idle(self) -> bool:
        return bool(self._idle_byte_intervals >= self._timeout)


class FastConnection(AsyncioConnection):
    """`open` makes one. `on_writable` is called whenever `is_writable` becomes true again."""

    def __init__(self, parameters: pika.ConnectionParameters) -> None:
        self.on_writable: Callable[[], None] = lambda: None
        self.on_confirm: dict[int, ConfirmCallback] = {}
        self.on_return: dict[int, ReturnCallback] = {}
        self.on_deliver: dict[int, DeliverCallback] = {}
        self._loop = asyncio.get_running_loop()
        self.closed: asyncio.Future[BaseException] = self._loop.create_future()
        """Its result is the reason."""
        self._handshake_done = asyncio.Event()
        self._stream_buffer = b""
        self._write_buffer: list[bytes] = []
        self._write_buffer_bytes = 0
        self._writing_paused = False
        """The transport accepts no more for now."""
        self._partial_messages: dict[int, _PartialMessage] = {}
        super().__init__(
            parameters,
            on_open_callback=lambda _: self._handshake_done.set(),
            on_open_error_callback=self._on_closed,
            on_close_callback=self._on_closed,
            custom_ioloop=self._loop,
            internal_connection_workflow=False,
        )

    @classmethod
    async def open(cls, parameters: pika.ConnectionParameters) -> "FastConnection":
        """Connect to the first address of the host that accepts, and log in. A failed or cancelled attempt leaves no
        connection behind. Raises OSError (TimeoutError too) and pika's AMQPError."""
        loop = asyncio.get_running_loop()
        *other_addresses, last_address = await loop.getaddrinfo(
            parameters.host, parameters.port, type=socket.SOCK_STREAM
        )
        for *_, address in other_addresses:
            with suppress(OSError):
                return await cls(parameters)._connect_to(str(address[0]))
        return await cls(parameters)._connect_to(str(last_address[-1][0]))

    async def _connect_to(self, ip: str) -> "FastConnection":
        options = self.params.ssl_options
        context, name = (None, None) if options is None else (options.context, options.server_hostname)
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT):
                await self._loop.create_connection(
                    lambda: _StreamProtocol(self), ip, self.params.port, ssl=context, server_hostname=name
                )
            if not await wait_for_event(self._handshake_done, LOGIN_TIMEOUT):
                raise pika.exceptions.ConnectionOpenAborted
        except BaseException:
            self.abort()
            raise
        if self.closed.done():
            raise self.closed.result()
        return self

    def _on_closed(self, _: object, reason: BaseException) -> None:
        resolve_future(self.closed, reason)
        self._handshake_done.set()

    def close(self, reply_code: int = 200, reply_text: str = "Normal shutdown") -> None:
        for channel in self._channels.values():
            forget_consumers(channel)
        super().close(reply_code, reply_text)

    def abort(self) -> None:
        """Drop the connection as if the network had failed."""
        if self._transport is not None:
            self._transport.abort()

    def _create_heartbeat_checker(self) -> HeartbeatChecker | None:
        return _Heartbeat(self, self.params.heartbeat) if self.params.heartbeat else None

    @property
    def is_writable(self) -> bool:
        """Whether there is room for more frames. `write` does not check."""
        return not self._writing_paused and self._write_buffer_bytes < WRITE_HIGH_WATER_BYTES

    def set_writing_paused(self, paused: bool) -> None:
        self._writing_paused = paused
        if not paused:
            call_logging_errors(self.on_writable)

    def write(self, data: bytes) -> None:
        """Send whole frames, with the one write of this loop turn."""
        self._adapter_emit_data(data)
        self._write_buffer_bytes += len(data)
        self.bytes_sent += len(data)

    def _adapter_emit_data(self, data: bytes) -> None:
        if not self._write_buffer:
            self._loop.call_soon(self._flush)
        self._write_buffer.append(data)

    def _flush(self) -> None:
        data = b"".join(self._write_buffer)
        self._write_buffer.clear()
        was_full, self._write_buffer_bytes = self._write_buffer_bytes >= WRITE_HIGH_WATER_BYTES, 0
        if self._transport is not None:
            self._transport.write(data)
        if was_full and not self._writing_paused:
            call_logging_errors(self.on_writable)

    def _on_data_available(self, data_in: bytes) -> None:
        try:
            self._parse_frames(data_in)
        except Exception as error:
            # Nobody can tell where the next frame begins, so the connection ends. If it was not open yet, the server
            # may be no broker at all: `url.explain` says so.
            if self.is_open:
                logger.exception("the broker sent bytes that cannot be read")
            self._stream_buffer = b""
            self._partial_messages.clear()
            if not (self.is_closed or self.is_closing):
                self._terminate_stream(
                    pika.exceptions.StreamLostError(f"the broker sent bytes that cannot be read: {error}")
                )

    def _parse_frames(self, data_in: bytes) -> None:
        data = self._stream_buffer + data_in if self._stream_buffer else data_in
        if data.startswith(b"A"):  # "AMQP" and four bytes: the server speaks another version, and pika explains that
            self._stream_buffer = data if len(data) < 8 else b""
            if len(data) >= 8:
                super()._on_data_available(data)
            return
        offset = 0
        while (frame := frames.parse_frame(data, offset)) is not None:
            kind, channel, start, end = frame
            if data[end] != frames.FRAME_END:
                raise pika.exceptions.InvalidFrameError("a frame does not end where its length says")
            payload = data[start:end]
            if not (
                self._handle_method_frame(channel, payload)
                if kind == frames.FRAME_METHOD
                else self._handle_content_frame(kind, channel, payload)
            ):
                super()._on_data_available(data[offset : end + 1])
            else:
                self.bytes_received += end + 1 - offset
            offset = end + 1
        self._stream_buffer = data[offset:]
        if frames.peek_frame_size(data, offset) > self.params.frame_max:
            raise pika.exceptions.InvalidFrameError("a frame is larger than was agreed")

    def _handle_content_frame(self, kind: int, channel: int, payload: bytes) -> bool:
        """Handle a header or a body of the hot path. Returns false for all other frames."""
        content = self._partial_messages.get(channel)
        if content is None:
            return False
        if kind == frames.FRAME_HEADER:
            content.header = payload
            content.remaining_bytes = int.from_bytes(payload[4:12], "big")
        else:
            content.body.append(payload)
            content.remaining_bytes -= len(payload)
        if content.remaining_bytes <= 0:
            del self._partial_messages[channel]
            call_logging_errors(self._dispatch_message, channel, content)
        return True

    def _handle_method_frame(self, channel: int, payload: bytes) -> bool:
        """Handle a method of the hot path. Returns false for all others."""
        method = int.from_bytes(payload[:4], "big")
        if (method == frames.DELIVER and channel in self.on_deliver) or (
            method == frames.RETURN and channel in self.on_return
        ):
            self._partial_messages[channel] = _PartialMessage(payload)
            return True
        if method in (frames.ACK, frames.NACK):
            on_confirm = self.on_confirm.get(channel)
            if on_confirm is not None:
                tag, multiple = frames.parse_confirm(payload)
                call_logging_errors(on_confirm, tag, multiple, method == frames.ACK)
                return True
        return False

    def _dispatch_message(self, channel: int, content: _PartialMessage) -> None:
        if int.from_bytes(content.method[:4], "big") == frames.RETURN:
            self.on_return[channel](content.method, content.header)
            return
        tag, redelivered, exchange, key = frames.parse_deliver(content.method)
        on_deliver = self.on_deliver.get(channel)
        if on_deliver is not None:
            on_deliver(tag, redelivered, content.header, b"".join(content.body), exchange, key)


def forget_consumers(channel: Any) -> None:
    """Keep pika from cancelling the consumers before it closes the channel. If a queue with a single active consumer
    sees a cancellation, it turns to the next consumer before it has the unsettled messages back, and their order is
    lost (RabbitMQ 3.10 and 4.0). If the channel just closes, the messages come back first."""
    channel._consumers.clear()
