"""Contract tests for `Delivery.hold`, run against every implementation."""

import asyncio

import pytest

from meshq.interfaces import Broker, Delivery
from tests.contract.broker.backends import (
    BrokerBackend,
    RabbitBackend,
    Recorder,
    eventually,
    message,
    publish_all,
    queue,
)
from tests.support.servers.rabbitmq import Cluster

QUEUE = "meshq.orders.held"
PREFETCH = 4
HELD_COUNT = 20


class Holder(Recorder[Delivery]):
    """A subscriber that holds its first `HELD_COUNT` deliveries."""

    def __init__(self, client: Broker) -> None:
        super().__init__()
        self.client = client
        self.subscription = client.subscribe(QUEUE, PREFETCH, self)

    def __call__(self, delivery: Delivery) -> None:
        if len(self.seen) < HELD_COUNT:
            delivery.attachment = object()
            delivery.hold()
        super().__call__(delivery)


async def start_holder(backend: BrokerBackend) -> Holder:
    client = await backend.connect()
    await client.declare(queue(QUEUE))
    await publish_all(client, *(message(QUEUE, b"%d" % n, str(n)) for n in range(HELD_COUNT)))
    holder = Holder(client)
    await holder.wait_for_count(HELD_COUNT)
    return holder


async def test_held_deliveries_use_neither_memory_nor_prefetch(backend: BrokerBackend) -> None:
    holder = await start_holder(backend)
    assert sorted(int(delivery.message_id) for delivery in holder.seen) == list(range(HELD_COUNT))
    assert {(delivery.body, delivery.attachment, delivery.can_settle) for delivery in holder.seen} == {
        (b"", None, True)
    }


async def test_requeued_held_message_overtakes_unread_messages(backend: BrokerBackend) -> None:
    holder = await start_holder(backend)
    await publish_all(holder.client, *[message(QUEUE, priority=9)] * 20)
    await holder.wait_for_count(HELD_COUNT + PREFETCH)
    holder.seen[1].requeue()
    holder.seen[-1].ack()
    await holder.wait_until(lambda seen: any(delivery.body == b"1" for delivery in seen))
    assert len(holder.seen) <= HELD_COUNT + PREFETCH + 2


async def test_next_subscriber_gets_exactly_the_held_messages_that_were_not_acked(backend: BrokerBackend) -> None:
    holder = await start_holder(backend)
    for delivery in holder.seen[5:]:
        delivery.ack()
    holder.subscription.cancel()
    for delivery in holder.seen[:5]:
        delivery.requeue()
    inbox = Recorder[Delivery]()
    holder.client.subscribe(QUEUE, 100, inbox)
    await inbox.wait_for_count(5)
    await publish_all(holder.client, message(QUEUE, message_id="last"))
    await inbox.wait_until(lambda seen: seen[-1].message_id == "last")
    assert {delivery.message_id for delivery in inbox.seen[:-1]} == {
        delivery.message_id for delivery in holder.seen[:5]
    }


async def test_subscription_continues_with_one_consumer_after_its_last_held_delivery(backend: BrokerBackend) -> None:
    holder = await start_holder(backend)
    for delivery in holder.seen:
        delivery.ack()
    await publish_all(holder.client, message(QUEUE, b"next"))
    assert (await holder.wait_for_count(HELD_COUNT + 1))[-1].body == b"next"

    async def has_one_consumer() -> bool:
        return (await holder.client.stats([QUEUE]))[0].consumers == 1

    await eventually(has_one_consumer)


async def test_held_deliveries_cannot_be_settled_after_connection_loss(backend: BrokerBackend) -> None:
    holder = await start_holder(backend)
    await backend.drop_connection(holder.client)
    await holder.wait_for_count(HELD_COUNT + PREFETCH)
    assert not any(delivery.can_settle for delivery in holder.seen[:HELD_COUNT])


@pytest.mark.rabbitmq
async def test_held_deliveries_cannot_be_settled_after_their_queue_is_deleted(rabbitmq: Cluster, vhost: str) -> None:
    backend = RabbitBackend(rabbitmq.url(vhost))
    try:
        holder = await start_holder(backend)
        await asyncio.to_thread(rabbitmq.management.request, "DELETE", f"queues/{vhost}/{QUEUE}")

        async def are_all_lost() -> bool:
            return not any(delivery.can_settle for delivery in holder.seen)

        await eventually(are_all_lost)
    finally:
        await backend.close()
