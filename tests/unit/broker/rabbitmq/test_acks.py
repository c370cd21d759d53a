"""Tests acknowledgement batching against a scripted broker, which exposes the individual frames."""

import asyncio
from typing import Any

import pika
import pytest
from pika import spec

from meshq.broker.rabbitmq import ack_batcher
from meshq.broker.rabbitmq.channel import Channel
from meshq.broker.rabbitmq.connection import FastConnection
from meshq.broker.rabbitmq.consumer import ChannelConsumer
from meshq.broker.rabbitmq.frames import RawDelivery
from meshq.interfaces import Delivery
from tests.support.fakes.amqp_server import ScriptedBroker


class AckRecordingBroker(ScriptedBroker):
    def __init__(self) -> None:
        super().__init__()
        self.acked: list[int] = []
        """The tag of each frame."""
        self.covered: set[int] = set()
        """The tags that the frames have acknowledged, including those implied by the `multiple` flag."""

    def _handle_frame(self, frame: Any) -> None:
        match getattr(frame, "method", None):
            case spec.Basic.Qos():
                self.send_method(frame.channel_number, spec.Basic.QosOk())
            case spec.Basic.Consume() as consume:
                self.send_method(frame.channel_number, spec.Basic.ConsumeOk(consume.consumer_tag))
            case spec.Basic.Ack() as ack:
                self.acked.append(ack.delivery_tag)
                self.covered.update(range(1, ack.delivery_tag + 1) if ack.multiple else [ack.delivery_tag])
            case _:
                super()._handle_frame(frame)


@pytest.mark.parametrize(
    ("prefetch", "fetched", "handled", "mode", "frames"),
    [
        (400, 400, 100, "", [100]),
        (400, 400, 3, "stops", [3]),
        (400, 400, 3, "in order", [1, 2, 3]),
        (400, 400, 3, "urgent", [1, 2, 3]),
        (400, 203, 4, "", [4]),
        (400, 100, 3, "", [1, 2, 3]),
        (64, 64, 3, "", [1, 2, 3]),
    ],
    ids=[
        "a backlog",
        "it stops",
        "an ordered queue",
        "no job record",
        "its work runs low",
        "no backlog",
        "a small prefetch",
    ],
)
async def test_acks_are_batched_only_while_backlog_is_large(
    monkeypatch: pytest.MonkeyPatch, prefetch: int, fetched: int, handled: int, mode: str, frames: list[int]
) -> None:
    monkeypatch.setattr(ack_batcher, "MAX_ACK_DELAY_SECONDS", 3600)
    queue, deliveries = AckRecordingBroker(), list[Delivery]()

    async with await asyncio.get_running_loop().create_server(lambda: queue, "127.0.0.1", 0) as server:
        connection = await FastConnection.open(pika.ConnectionParameters(*server.sockets[0].getsockname()))
        try:
            channel = await Channel.open(connection)
            consumer = ChannelConsumer(connection, channel, "jobs", deliveries.append, in_order=mode == "in order")
            await consumer.start(prefetch, None)
            for tag in range(1, fetched + 1):
                connection.deliver_callbacks[channel.number](
                    RawDelivery(tag=tag, redelivered=False, exchange=b"", routing_key=b"", header=bytes(14), body=b"")
                )
            for delivery in deliveries[:handled]:
                delivery.ack(is_urgent=mode == "urgent")
                await channel.call(channel.pika_channel.basic_qos, prefetch_count=prefetch)  # lets the event loop run
            if mode == "stops":
                consumer.stop()
            await queue.until(lambda: handled in queue.acked)
            assert queue.acked == frames
        finally:
            connection.abort()
            await connection.close_future


async def test_batched_ack_does_not_cover_an_unsettled_message() -> None:
    queue = AckRecordingBroker()

    async with await asyncio.get_running_loop().create_server(lambda: queue, "127.0.0.1", 0) as server:
        connection = await FastConnection.open(pika.ConnectionParameters(*server.sockets[0].getsockname()))
        try:
            batcher = ack_batcher.AckBatcher(connection, await Channel.open(connection))
            handled = set[int]()
            for batch in ([2, 1, 5, 6], [8], [3, 9], [7, 4]):
                for tag in batch:
                    batcher.ack(tag)
                batcher.flush()
                handled.update(batch)
                await queue.until(lambda: handled <= queue.covered)
                assert queue.covered == handled
        finally:
            connection.abort()
            await connection.close_future
