"""A scripted AMQP server."""

import asyncio
from collections.abc import Callable
from typing import Any

import pika
import pika.frame
from pika import spec

from meshq.core.protocol.topology import CALLS

SECONDS = 60


class Broker(asyncio.Protocol):
    """Says yes to a connection, its channels and their confirms, and keeps what is published. The rest is up to the test."""

    def __init__(self) -> None:
        self.published: list[tuple[int, str]] = []
        """(channel, routing key)"""
        self.opened: list[int] = []
        self.closed: list[int] = []
        self._received = b""
        self._news = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._received += data
        if self._received.startswith(b"AMQP"):
            self._received = self._received[8:]
            able = {"publisher_confirms": True, "basic.nack": True}
            self.say(0, spec.Connection.Start(0, 9, {"capabilities": able}, "PLAIN", "en_US"))
        while True:
            size, frame = pika.frame.decode_frame(self._received)
            if frame is None:
                return
            self._received = self._received[size:]
            self._answer(frame)
            self._news.set()

    def _answer(self, frame: Any) -> None:
        match getattr(frame, "method", None):
            case spec.Connection.StartOk():
                self.say(0, spec.Connection.Tune(2047, 131072, 60))
            case spec.Connection.Open():
                self.say(0, spec.Connection.OpenOk())
            case spec.Connection.Close():
                self.say(0, spec.Connection.CloseOk())
            case spec.Channel.Open():
                self.say(frame.channel_number, spec.Channel.OpenOk())
                self.opened.append(frame.channel_number)
            case spec.Channel.Close():
                self.say(frame.channel_number, spec.Channel.CloseOk())
                self.closed.append(frame.channel_number)
            case spec.Confirm.Select():
                self.say(frame.channel_number, spec.Confirm.SelectOk())
            case spec.Basic.Publish() as publish:
                self.published.append((frame.channel_number, publish.routing_key))

    def say(self, channel: int, method: Any) -> None:
        self._transport.write(pika.frame.Method(channel, method).marshal())  # type: ignore[attr-defined]

    def say_together(self, methods: list[tuple[int, Any]]) -> None:
        """(channel, method)"""
        data = b"".join(pika.frame.Method(channel, method).marshal() for channel, method in methods)
        self._transport.write(data)  # type: ignore[attr-defined]

    def send_back(self, channel: int, ident: str, exchange: str = CALLS, key: str = "") -> None:
        """What was published with this id, and with a key that is the same unless given."""
        self.say(channel, spec.Basic.Return(312, "NO_ROUTE", exchange, key or ident))
        header = pika.frame.Header(channel, 1, spec.BasicProperties(message_id=ident)).marshal()
        self._transport.write(header + pika.frame.Body(channel, b"x").marshal())  # type: ignore[attr-defined]

    async def until(self, holds: Callable[[], object]) -> None:
        async with asyncio.timeout(SECONDS):
            while not holds():
                self._news.clear()
                await self._news.wait()

    async def count(self, number: int) -> list[tuple[int, str]]:
        await self.until(lambda: len(self.published) >= number)
        return self.published
