"""A pika channel whose operations can be awaited. Each ends with its answer, with the end of the channel, or after a
timeout.

A channel with publisher confirms also tracks the unconfirmed messages, and reports the outcome of each."""

import asyncio
from collections.abc import Callable
from functools import partial
from itertools import takewhile
from typing import Any, NamedTuple, TypeVar

import pika.exceptions
from pika.channel import Channel as PikaChannel

from meshq.adapters.amqp import frames
from meshq.adapters.amqp.connection import FastConnection, forget_consumers
from meshq.interfaces import Publication, Published
from meshq.tasks import nothing, settle

T = TypeVar("T")

OPERATION_TIMEOUT = 15.0
"""Seconds. When a quorum queue is declared, a majority of its members must start, and maybe elect a leader."""


class ChannelLost(Exception):
    """The broker closed the channel with an AMQP code (404, 403, 405, 406), or the connection ended (code 0)."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(f"{code} {text}" if code else text)
        self.code = code
        self.text = text


class Channel:
    def __init__(self, inner: PikaChannel) -> None:
        self.inner = inner
        self.number: int = inner.channel_number
        self.lost: asyncio.Future[ChannelLost] = asyncio.get_running_loop().create_future()
        self.on_refused: Callable[[], None] = lambda: None
        """Called at once when the broker closes the channel. A later write to it would cost the connection."""
        inner.add_on_close_callback(self._on_close)

    @classmethod
    async def open(cls, connection: FastConnection) -> "Channel":
        """Raises ChannelLost, TimeoutError."""
        opened: asyncio.Future[PikaChannel] = asyncio.get_running_loop().create_future()
        try:
            inner = connection.channel(on_open_callback=partial(settle, opened))
        except pika.exceptions.AMQPError as error:
            raise ChannelLost(0, str(error) or "the connection is closed") from error
        channel = cls(inner)
        await channel._wait(opened)
        return channel

    async def call(self, operation: Callable[..., Any], **arguments: Any) -> Any:
        """Run an operation of the inner channel and return the broker's answer. Raises ChannelLost, TimeoutError."""
        answered: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        try:
            operation(callback=partial(settle, answered), **arguments)
        except pika.exceptions.AMQPError as error:
            raise ChannelLost(0, str(error) or "the channel is closed") from error
        return await self._wait(answered)

    async def consume(self, queue: str, **arguments: Any) -> None:
        """Start a consumer. Its deliveries go to FastConnection.on_deliver. Raises like `call`."""
        await self.call(self.inner.basic_consume, queue=queue, on_message_callback=nothing, **arguments)

    async def figures(self, queue: str) -> tuple[int, int]:
        """(ready messages, consumers). Raises ChannelLost with code 404 if the queue does not exist."""
        answer = await self.call(self.inner.queue_declare, queue=queue, passive=True)
        return answer.method.message_count, answer.method.consumer_count

    def close(self) -> None:
        if self.inner.is_open:
            forget_consumers(self.inner)
            self.inner.close()

    async def _wait(self, answered: "asyncio.Future[T]") -> T:
        async with asyncio.timeout(OPERATION_TIMEOUT):
            await asyncio.wait((answered, self.lost), return_when=asyncio.FIRST_COMPLETED)
        if answered.done():
            return answered.result()
        raise self.lost.result()

    def _on_close(self, _: PikaChannel, error: Any) -> None:
        closed = isinstance(error, pika.exceptions.ChannelClosedByBroker)
        settle(self.lost, ChannelLost(error.reply_code, error.reply_text) if closed else ChannelLost(0, str(error)))
        if closed:
            self.on_refused()


class Unconfirmed(NamedTuple):
    publication: Publication
    done: Callable[[Published], None]
    since: float
    returned: bool = False
    """No queue took the message. The broker still confirms it."""


OnConfirm = Callable[["ConfirmedChannel", list[Unconfirmed], bool], None]


class ConfirmedChannel:
    """`on_confirm` gets the messages that the broker confirmed (True) or refused (False) in one frame: at least one,
    the oldest first."""

    def __init__(self, connection: FastConnection, channel: Channel, on_confirm: OnConfirm) -> None:
        self.number = channel.number
        self.lost = channel.lost
        self.close = channel.close
        self.window: dict[int, Unconfirmed] = {}
        """Delivery tag -> message, the oldest first."""
        self._tag = 0
        self._last_returned = 0
        self._on_confirm = on_confirm
        connection.on_return[channel.number] = self._on_return
        connection.on_confirm[channel.number] = self._confirmed

    @classmethod
    async def open(
        cls, connection: FastConnection, on_confirm: OnConfirm, on_refused: Callable[[], None]
    ) -> "ConfirmedChannel":
        """Raises ChannelLost, TimeoutError."""
        channel = await Channel.open(connection)
        channel.on_refused = on_refused
        await channel.call(channel.inner.confirm_delivery, ack_nack_callback=lambda _: None)
        return cls(connection, channel, on_confirm)

    def wrote(self, message: Unconfirmed) -> None:
        """Call this for each message on this channel, in order."""
        self._tag += 1
        self.window[self._tag] = message

    def give_up(self, before: float) -> list[Unconfirmed]:
        """Forget the messages that were written before that time, and return them."""
        late = list(takewhile(lambda entry: entry[1].since < before, self.window.items()))
        for tag, _ in late:
            del self.window[tag]
        return [message for _, message in late]

    def _on_return(self, method: bytes, header: bytes) -> None:
        """Messages come back in the order in which they were sent, so the search continues where the last one ended.
        The id alone is not enough: a message, its dead letter and its result share it."""
        ident, place = frames.read_header(header).message_id, frames.read_return(method)
        for tag in range(max(self._last_returned + 1, next(iter(self.window), 1)), self._tag + 1):
            message = self.window.get(tag)
            if message is None or message.publication[:2] != place:
                continue
            if message.publication.encoded_properties is not None:
                # A republished native message may have no id. Marking too many risks a duplicate, never a loss.
                self.window[tag] = message._replace(returned=True)
            elif message.publication.message_id == ident:
                self.window[tag] = message._replace(returned=True)
                self._last_returned = tag
                return

    def _confirmed(self, tag: int, multiple: bool, positive: bool) -> None:
        tags = list(takewhile(lambda sent: sent <= tag, self.window)) if multiple else [tag]
        settled = [self.window.pop(each) for each in tags if each in self.window]
        if settled:
            self._on_confirm(self, settled, positive)
