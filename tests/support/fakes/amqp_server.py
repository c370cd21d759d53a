"""A scripted AMQP server."""

import asyncio
from collections.abc import Callable
from typing import Any

import pika
import pika.frame
from pika import spec

from meshq.core.protocol.topology import CALLS_EXCHANGE

WAIT_TIMEOUT_SECONDS = 60


class ScriptedBroker(asyncio.Protocol):
    """Accepts a connection, channels and confirm mode, and records publishes. The test sends all other frames."""

    def __init__(self) -> None:
        self.published: list[tuple[int, str]] = []
        """(channel, routing key)"""
        self.opened_channels: list[int] = []
        self.closed_channels: list[int] = []
        self._received = b""
        self._frame_received = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._received += data
        if self._received.startswith(b"AMQP"):
            self._received = self._received[8:]
            capabilities = {"publisher_confirms": True, "basic.nack": True}
            self.send_method(0, spec.Connection.Start(0, 9, {"capabilities": capabilities}, "PLAIN", "en_US"))
        while True:
            size, frame = pika.frame.decode_frame(self._received)
            if frame is None:
                return
            self._received = self._received[size:]
            self._handle_frame(frame)
            self._frame_received.set()

    def _handle_frame(self, frame: Any) -> None:
        match getattr(frame, "method", None):
            case spec.Connection.StartOk():
                self.send_method(0, spec.Connection.Tune(2047, 131072, 60))
            case spec.Connection.Open():
                self.send_method(0, spec.Connection.OpenOk())
            case spec.Connection.Close():
                self.send_method(0, spec.Connection.CloseOk())
            case spec.Channel.Open():
                self.send_method(frame.channel_number, spec.Channel.OpenOk())
                self.opened_channels.append(frame.channel_number)
            case spec.Channel.Close():
                self.send_method(frame.channel_number, spec.Channel.CloseOk())
                self.closed_channels.append(frame.channel_number)
            case spec.Confirm.Select():
                self.send_method(frame.channel_number, spec.Confirm.SelectOk())
            case spec.Basic.Publish() as publish:
                self.published.append((frame.channel_number, publish.routing_key))

    def send_method(self, channel: int, method: Any) -> None:
        self._transport.write(pika.frame.Method(channel, method).marshal())  # type: ignore[attr-defined]

    def send_methods(self, methods: list[tuple[int, Any]]) -> None:
        """Send AMQP methods, given as (channel, method) pairs."""
        data = b"".join(pika.frame.Method(channel, method).marshal() for channel, method in methods)
        self._transport.write(data)  # type: ignore[attr-defined]

    def return_message(self, channel: int, message_id: str, exchange: str = CALLS_EXCHANGE, key: str = "") -> None:
        """Return a published message as unroutable. The routing key defaults to the message id."""
        self.send_method(channel, spec.Basic.Return(312, "NO_ROUTE", exchange, key or message_id))
        header = pika.frame.Header(channel, 1, spec.BasicProperties(message_id=message_id)).marshal()
        self._transport.write(header + pika.frame.Body(channel, b"x").marshal())  # type: ignore[attr-defined]

    async def until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(WAIT_TIMEOUT_SECONDS):
            while not condition():
                self._frame_received.clear()
                await self._frame_received.wait()

    async def wait_for_publishes(self, count: int) -> list[tuple[int, str]]:
        await self.until(lambda: len(self.published) >= count)
        return self.published
