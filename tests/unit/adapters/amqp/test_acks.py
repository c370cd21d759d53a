"""When a consumer sends its acknowledgements. A scripted broker sees the frames, which a real one does not show."""

import asyncio
from typing import Any

import pika
import pytest
from pika import spec

from meshq.adapters.amqp import consumer as amqp_consumer
from meshq.adapters.amqp.channel import Channel
from meshq.adapters.amqp.connection import FastConnection
from meshq.adapters.amqp.consumer import ChannelConsumer
from meshq.interfaces import Delivery
from tests.support.fakes.amqp_server import Broker


class Queue(Broker):
    def __init__(self) -> None:
        super().__init__()
        self.acked: list[int] = []
        """The tag of each frame."""

    def _answer(self, frame: Any) -> None:
        match getattr(frame, "method", None):
            case spec.Basic.Qos():
                self.say(frame.channel_number, spec.Basic.QosOk())
            case spec.Basic.Consume() as consume:
                self.say(frame.channel_number, spec.Basic.ConsumeOk(consume.consumer_tag))
            case spec.Basic.Ack() as ack:
                self.acked.append(ack.delivery_tag)
            case _:
                super()._answer(frame)


@pytest.mark.parametrize(
    ("prefetch", "fetched", "handled", "how", "frames"),
    [
        (400, 400, 100, "", [100]),
        (400, 400, 3, "stops", [3]),
        (400, 400, 3, "in order", [1, 2, 3]),
        (400, 203, 4, "", [4]),
        (400, 100, 3, "", [1, 2, 3]),
        (64, 64, 3, "", [1, 2, 3]),
    ],
    ids=["a backlog", "it stops", "an ordered queue", "its work runs low", "no backlog", "a small prefetch"],
)
def test_acknowledgements_wait_for_each_other_only_while_there_is_plenty_of_work(
    monkeypatch: pytest.MonkeyPatch, prefetch: int, fetched: int, handled: int, how: str, frames: list[int]
) -> None:
    monkeypatch.setattr(amqp_consumer, "GATHER", 3600)
    queue, deliveries = Queue(), list[Delivery]()

    async def scene() -> None:
        async with await asyncio.get_running_loop().create_server(lambda: queue, "127.0.0.1", 0) as server:
            connection = await FastConnection.open(pika.ConnectionParameters(*server.sockets[0].getsockname()))
            try:
                channel = await Channel.open(connection)
                consumer = ChannelConsumer(connection, channel, "jobs", deliveries.append, in_order=how == "in order")
                await consumer.start(prefetch, None)
                for tag in range(1, fetched + 1):
                    connection.on_deliver[channel.number](tag, False, bytes(14), b"", b"", b"")
                for delivery in deliveries[:handled]:
                    delivery.ack()
                    await channel.call(channel.inner.basic_qos, prefetch_count=prefetch)  # turns of the loop
                if how == "stops":
                    consumer.stop()
                await queue.until(lambda: handled in queue.acked)
                assert queue.acked == frames
            finally:
                connection.cut()
                await connection.closed

    asyncio.run(scene())
