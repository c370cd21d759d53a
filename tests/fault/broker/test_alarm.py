"""The AMQP adapter under memory and disk alarms, and when the broker removes queues or closes channels.

The tests use a dedicated node, because alarms and timeouts apply to a whole node.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

import pytest

from meshq.broker.rabbitmq import broker, channel
from meshq.broker.rabbitmq.broker import AmqpBroker
from meshq.broker.rabbitmq.probe import probe_broker
from meshq.broker.rabbitmq.publisher import MAX_UNCONFIRMED_BYTES, MAX_UNCONFIRMED_MESSAGES
from meshq.broker.rabbitmq.url import parse_amqp_url
from meshq.interfaces import BrokerState, BrokerUnavailableError, Delivery, PublishOutcome
from meshq.runtime.clock import SystemClock
from tests.contract.broker.backends import Recorder, eventually, message, publish_all, queue
from tests.support.harness import Harness
from tests.support.servers.find import dedicated_rabbitmq
from tests.support.servers.rabbitmq import Cluster

pytestmark = [pytest.mark.rabbitmq, pytest.mark.uvloop]

ORDERS = "meshq.orders.v1.work"
ALARMS = {
    "memory": (("set_vm_memory_high_watermark", "0.000001"), ("set_vm_memory_high_watermark", "0.4")),
    "disk": (("set_disk_free_limit", "900GB"), ("set_disk_free_limit", "50MB")),
}


@pytest.fixture(scope="module")
def node() -> Iterator[Cluster]:
    """A dedicated broker node."""
    with dedicated_rabbitmq(1) as cluster:
        yield cluster


@asynccontextmanager
async def connect_clients(cluster: Cluster) -> AsyncIterator[list[AmqpBroker]]:
    """Open two clients in a new virtual host."""
    vhost = cluster.new_vhost()
    clients = [AmqpBroker(cluster.url(vhost), name=name, clock=SystemClock()) for name in ("one", "other")]
    try:
        for client in clients:
            await client.open()
        yield clients
    finally:
        for client in clients:
            await client.close()
        cluster.delete_vhost(vhost)


@pytest.mark.parametrize("alarm", ["memory", pytest.param("disk", marks=pytest.mark.long)])  # both block alike
async def test_resource_alarm_blocks_publishers_immediately_but_not_consumers(node: Cluster, alarm: str) -> None:
    on, off = ALARMS[alarm]

    async with connect_clients(node) as (client, other):
        await client.declare(queue(ORDERS))
        assert (
            await publish_all(client, *(message(ORDERS, b"%d" % n, f"m{n}") for n in range(5)))
            == [PublishOutcome.CONFIRMED] * 5
        )
        states, outcomes = Recorder[BrokerState](), Recorder[PublishOutcome]()
        client.on_state_change(states)
        await asyncio.to_thread(node.nodes[0].rabbitmqctl, *on)
        try:
            # The broker reports the alarm on the first publish, which it may or may not have read.
            client.publish(message(ORDERS, b"first", "first"), outcomes)
            await states.wait_until(lambda seen: any("blocks publishers" in state.error for state in seen))
            assert (client.state.can_publish, client.state.can_consume) == (False, True)
            assert not client.send(message(ORDERS))
            assert (
                await publish_all(client, *(message(ORDERS, bytes(2**20)) for _ in range(100)))
                == [PublishOutcome.UNAVAILABLE] * 100
            )
            deliveries = Recorder[Delivery]()
            other.subscribe(ORDERS, 2, lambda delivery: (delivery.ack(), deliveries(delivery))[1])
            assert [delivery.body for delivery in await deliveries.wait_for_count(5)][:5] == [
                b"%d" % n for n in range(5)
            ]
        finally:
            await asyncio.to_thread(node.nodes[0].rabbitmqctl, *off)
        await states.wait_until(lambda seen: seen[-1] == BrokerState(True, True, ""))
        assert await outcomes.wait_for_count(1) == [PublishOutcome.CONFIRMED], "the publish stayed pending"
        assert await publish_all(client, message(ORDERS, b"after", "after")) == [PublishOutcome.CONFIRMED]
        await deliveries.wait_until(
            lambda seen: [d.body for d in seen if d.message_id in ("first", "after")] == [b"first", b"after"]
        )


@pytest.mark.long
async def test_delivery_is_redelivered_after_consumer_timeout(node: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The broker ends the consumer and requeues its deliveries. Consuming resumes."""
    # From RabbitMQ 4.3, the consumer's own argument overrides the broker's setting.
    monkeypatch.setattr("meshq.broker.rabbitmq.consumer.CONSUMER_TIMEOUT", ("x-consumer-timeout", 1000))
    limits = (
        "application:set_env(rabbit, consumer_timeout, {}), application:set_env(rabbit, channel_tick_interval, {})."
    )
    node.nodes[0].rabbitmqctl("eval", limits.format(1000, 300))
    try:
        async with connect_clients(node) as (client, _):
            await client.declare(queue(ORDERS))
            await publish_all(client, *(message(ORDERS, b"%d" % n, f"m{n}") for n in range(3)))
            deliveries = Recorder[Delivery]()
            client.subscribe(ORDERS, 2, deliveries)
            first, second = await deliveries.wait_for_count(2)
            again = (await deliveries.wait_for_count(4))[2:]
            assert [(delivery.body, delivery.redelivered) for delivery in again] == [(b"0", True), (b"1", True)]
            first.ack()  # too late, so it must not remove the message
            second.ack()
            again[0].requeue()
            again[1].ack()
            seen = await deliveries.wait_until(lambda seen: any(each.body == b"0" for each in seen[4:]))
            next(each for each in seen[4:] if each.body == b"0").ack()
            await deliveries.wait_until(lambda seen: any(each.body == b"2" for each in seen))
            assert client.state == BrokerState(True, True, "")
    finally:
        node.nodes[0].rabbitmqctl("eval", limits.format(1_800_000, 60_000))


@pytest.mark.parametrize("fast_path", [False, pytest.param(True, marks=pytest.mark.long)])
def test_message_over_broker_size_limit_does_not_fail_other_calls(node: Cluster, fast_path: bool) -> None:
    """One call in twenty has an oversized body or response, which is streamed. POST requests are never resent."""
    harness = Harness(node, node.new_vhost())

    async def test() -> None:
        orders = await harness.start("orders")
        orders.app.handler = lambda request: request.respond(200, bytes(10**6 if request.target == "/download" else 1))
        shop = await harness.start_client("shop")

        upload = "POST /upload" if fast_path else "PUT /upload"  # a queued POST of this size is always streamed
        for line, size in [(upload, 10**6), ("POST /download", 1)] * 2:
            # After an oversized request, the caller briefly sends no direct calls, so wait before each burst.
            await harness.select_call_path(shop, "orders", fast_path)
            sent = await shop.metric("meshq_fast_path_sent_total")
            requests = [("POST /small", 1)] * 10 + [(line, size)] + [("POST /small", 1)] * 9
            calls = [shop.call("orders", target, body=bytes(length)) for target, length in requests]
            responses = await asyncio.gather(*calls)
            assert [response.status for response in responses] == [200] * 20
            assert len(responses[10].body) == (1 if line == upload else 10**6)
            direct_calls = await shop.metric("meshq_fast_path_sent_total") - sent
            assert direct_calls > 5 if fast_path else direct_calls == 0
        assert [(await pod.status())["largestMessage"] for pod in (shop, orders)] == [524_288] * 2

    limit = "application:set_env(rabbit, max_message_size, {0}), persistent_term:put(max_message_size, {0})."
    node.nodes[0].rabbitmqctl("eval", limit.format(524_288))
    try:
        findings = asyncio.run(probe_broker(parse_amqp_url(node.url("/")), None, {}))
        assert [finding.message for finding in findings if finding.hint] == ["cannot publish a message of 4 MiB"]
        harness.run(test)
    finally:
        node.nodes[0].rabbitmqctl("eval", limit.format(16 * 2**20))
        node.delete_vhost(harness.vhost)


async def test_unconfirmed_publishes_are_bounded_by_count_and_bytes(node: Cluster) -> None:
    async with connect_clients(node) as (client, _):
        await client.declare(queue(ORDERS))
        await eventually(lambda: _is_confirmed(client))
        outcomes = Recorder[PublishOutcome]()
        for n in range(MAX_UNCONFIRMED_MESSAGES + 10):
            client.publish(message(ORDERS, b"x", f"m{n}"), outcomes)
        assert outcomes.seen == [PublishOutcome.FULL] * 10
        await outcomes.wait_for_count(MAX_UNCONFIRMED_MESSAGES + 10)
        assert outcomes.seen.count(PublishOutcome.CONFIRMED) == MAX_UNCONFIRMED_MESSAGES
        outcomes = Recorder[PublishOutcome]()
        large, count = bytes(2**22), 0
        while not outcomes.seen:
            client.publish(message(ORDERS, large, f"l{count}"), outcomes)
            count += 1
        assert outcomes.seen[0] is PublishOutcome.FULL  # the confirm window or the socket buffer is full
        assert (count - 1) * len(large) <= MAX_UNCONFIRMED_BYTES
        await outcomes.wait_for_count(count)


async def _is_confirmed(client: AmqpBroker) -> bool:
    return await publish_all(client, message(ORDERS)) == [PublishOutcome.CONFIRMED]


async def test_queue_deleted_without_notifying_its_consumer_is_redeclared_and_consumed_again(
    node: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens to a quorum queue that is deleted while its members are unreachable."""
    monkeypatch.setattr(broker, "QUEUE_CHECK_INTERVAL_SECONDS", 0.5)

    async with connect_clients(node) as (client, other):
        await client.declare(queue(ORDERS))
        deliveries = Recorder[Delivery]()
        client.subscribe(ORDERS, 2, deliveries)
        await publish_all(client, message(ORDERS, b"before"))
        (await deliveries.wait_for_count(1))[0].ack()
        vhost = client._url.vhost
        forget = (
            f'{{ok, Q}} = rabbit_amqqueue:lookup(rabbit_misc:r(<<"{vhost}">>, queue, <<"{ORDERS}">>)), '
            "ok = ra:force_delete_server(quorum_queues, amqqueue:get_pid(Q)), "
            # RabbitMQ 3.10 takes the queue's name, RabbitMQ 4 its record.
            'try rabbit_amqqueue:internal_delete(amqqueue:get_name(Q), <<"test">>) '
            'catch error:function_clause -> rabbit_amqqueue:internal_delete(Q, <<"test">>) end.'
        )
        await asyncio.to_thread(node.nodes[0].rabbitmqctl, "eval", forget)

        async def is_redeclared() -> bool:
            return await publish_all(other, message(ORDERS, b"after", "m2")) == [PublishOutcome.CONFIRMED]

        await eventually(is_redeclared)
        await deliveries.wait_until(lambda seen: b"after" in [delivery.body for delivery in seen])


@asynccontextmanager
async def suspend_leader(cluster: Cluster, vhost: str, name: str) -> AsyncIterator[None]:
    command = (
        f'{{ok, Q}} = rabbit_amqqueue:lookup(rabbit_misc:r(<<"{vhost}">>, queue, <<"{name}">>)), '
        "sys:{}(element(1, amqqueue:get_pid(Q)))."
    )
    await asyncio.to_thread(cluster.nodes[0].rabbitmqctl, "eval", command.replace("{}", "suspend"))
    try:
        yield
    finally:
        await asyncio.to_thread(cluster.nodes[0].rabbitmqctl, "eval", command.replace("{}", "resume"))


@pytest.mark.long
async def test_leaderless_queue_does_not_block_the_consumers_of_other_queues(node: Cluster) -> None:
    billing = "meshq.billing.v1.work"
    shipping = "meshq.shipping.v1.work"
    deliveries = Recorder[Delivery]()

    async with connect_clients(node) as (client, _):
        for name in (ORDERS, billing, shipping):
            await client.declare(queue(name))
            assert await publish_all(client, message(name)) == [PublishOutcome.CONFIRMED]
        async with suspend_leader(node, client._url.vhost, ORDERS):
            client.subscribe(ORDERS, prefetch=1, on_delivery=deliveries)
            client.subscribe(billing, prefetch=1, on_delivery=deliveries)
            await deliveries.wait_for_count(1)
            client.subscribe(shipping, prefetch=1, on_delivery=deliveries)
            assert [delivery.queue for delivery in await deliveries.wait_for_count(2)] == [billing, shipping]

        await deliveries.wait_until(lambda seen: any(delivery.queue == ORDERS for delivery in seen))


@pytest.mark.long
async def test_leaderless_queue_is_not_mistaken_for_empty_and_deleted(
    node: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The broker reports a quorum queue without a leader as empty and unused."""
    monkeypatch.setattr(channel, "OPERATION_TIMEOUT_SECONDS", 2.0)

    async with connect_clients(node) as (client, other):
        await client.declare(queue(ORDERS))
        await eventually(lambda: _is_confirmed(client))
        async with suspend_leader(node, client._url.vhost, ORDERS):
            assert [(stats.ready, stats.consumers) for stats in await other.stats([ORDERS])] == [(None, None)]
            await client.undeclare(queue(ORDERS))
            with pytest.raises(BrokerUnavailableError, match=r"did not respond"):
                await other.browse(ORDERS, 10)

        async def is_retained() -> bool:
            deliveries = await other.browse(ORDERS, 10)
            await deliveries.release()
            return len(deliveries.deliveries) == 1

        await eventually(is_retained)
