"""Tests for cancelling a subscription on a RabbitMQ cluster.

The final acknowledgements must take effect wherever the queue's leader is.
"""

import asyncio

import pytest

from meshq.interfaces import Delivery
from tests.contract.broker.backends import RabbitBackend, Recorder, message, publish_all, queue
from tests.support.servers.rabbitmq import Cluster

pytestmark = [pytest.mark.rabbitmq, pytest.mark.long]  # over three nodes

MESSAGE_COUNT, FOLLOW_UP_COUNT = 300, 50


async def test_acks_sent_after_cancel_are_not_lost(rabbitmq: Cluster, vhost: str) -> None:
    backends = [RabbitBackend(f"{url}/{vhost}") for url in split_node_urls(rabbitmq.url(vhost))]
    try:
        owner = await backends[0].connect()
        await owner.declare(queue("work"))
        for backend in backends:  # the leader is local to one backend and remote to the others
            client = await backend.connect()
            await publish_all(owner, *(message("work", message_id=f"m{number}") for number in range(MESSAGE_COUNT)))
            first = Recorder[Delivery]()
            subscription = client.subscribe("work", MESSAGE_COUNT, first)
            oldest, *others = await first.wait_for_count(MESSAGE_COUNT)
            subscription.cancel()
            for each in others:  # one frame each, because the oldest is still unsettled
                each.ack()
            await asyncio.sleep(0)  # let the acknowledgements be flushed
            oldest.ack()
            second = Recorder[Delivery]()
            after = owner.subscribe("work", 2 * MESSAGE_COUNT, second)
            for number in range(FOLLOW_UP_COUNT):  # sequential, to allow time for any redeliveries
                await publish_all(owner, message("work", message_id=f"after{number}"))
            got = await second.wait_until(
                lambda seen: any(each.message_id == f"after{FOLLOW_UP_COUNT - 1}" for each in seen)
            )
            assert [each.message_id for each in got] == [f"after{number}" for number in range(FOLLOW_UP_COUNT)]
            for each in got:
                each.ack()
            after.cancel()
    finally:
        for backend in backends:
            await backend.close()


def split_node_urls(url: str) -> list[str]:
    """`amqp://user:password@a:1,b:2/vhost` -> a URL for each host, without the virtual host."""
    user, _, rest = url.partition("@")
    return [f"{user}@{host}" for host in rest.partition("/")[0].split(",")]
