"""Embedded broker tests beyond the contract suite: browsing, single active consumers and undeclaring."""

import asyncio
from pathlib import Path

import pytest

from meshq.core.protocol import topology
from meshq.core.protocol.declarations import Binding, QueueSpec, Topology, dead_letter_topology, service_topology
from meshq.core.protocol.topology import CALLS_EXCHANGE
from meshq.interfaces import BrokerUnavailableError, Delivery, PrioritySupport, Publication
from tests.contract.broker.backends import Recorder, message, queue
from tests.support.subscriptions import subscription_topology
from tests.unit.broker.embedded.hub import bodies, open_hub

pytestmark = pytest.mark.uvloop

NAME = "meshq.orders.v1.dead"
DEAD_LETTER_TOPOLOGY = queue(NAME)
SINGLE_CONSUMER_TOPOLOGY = Topology(
    queues=(QueueSpec("single", (("x-queue-type", "quorum"), ("x-single-active-consumer", True))),),
    bindings=(Binding(CALLS_EXCHANGE, "single", "single"),),
)


@pytest.fixture(params=["in memory", "on disk"])
def file(request: pytest.FixtureRequest, tmp_path: Path) -> Path | None:
    return tmp_path / "broker.db" if request.param == "on disk" else None


def numbered(name: str, number: int) -> list[Publication]:
    return [message(name, b"%d" % n) for n in range(number)]


async def test_browsing_increments_delivery_count(file: Path | None) -> None:
    async with open_hub(file, DEAD_LETTER_TOPOLOGY) as harness:
        await harness.publish_confirmed(*numbered(NAME, 3))
        for time in range(5):
            held = await harness.broker.browse(NAME, 2)
            assert [(d.delivery_count, d.redelivered) for d in held.deliveries] == [(time, time > 0)] * 2
            await held.release()
        everything = await harness.broker.browse(NAME, 10)
        assert [delivery.delivery_count for delivery in everything.deliveries] == [5, 5, 0]


async def test_browsed_messages_return_to_original_position(file: Path | None) -> None:
    async with open_hub(file, DEAD_LETTER_TOPOLOGY) as harness:
        await harness.publish_confirmed(*numbered(NAME, 6))
        first, second = await harness.broker.browse(NAME, 2), await harness.broker.browse(NAME, 2)
        (stats,) = await harness.broker.stats([NAME])
        assert (stats.ready, stats.in_flight, stats.consumers) == (2, 4, 0)
        assert (first.remaining, second.remaining) == (4, 2)
        second.deliveries[0].requeue()
        await second.release()
        await first.release()
        assert bodies(await harness.consume_with_ack(NAME).wait_for_count(6)) == [b"%d" % n for n in range(6)]


async def test_browse_skips_expired_messages(file: Path | None) -> None:
    async with open_hub(file, DEAD_LETTER_TOPOLOGY) as harness:
        await harness.publish_confirmed(message(NAME, b"short", expiration_ms=1000), message(NAME, b"long"))
        harness.clock.advance(1)
        held = await harness.broker.browse(NAME, 10)
        assert bodies(list(held.deliveries)) == [b"long"]


async def test_browse_returns_nothing_from_exclusive_queue_of_another_connection() -> None:
    async with open_hub(None, DEAD_LETTER_TOPOLOGY) as harness:
        other = harness.hub.connect("billing")
        with pytest.raises(BrokerUnavailableError, match="not opened yet"):
            await other.browse(NAME, 1)
        await other.open()
        await harness.broker.declare(Topology(queues=(QueueSpec("mine", (), durable=False, exclusive=True),)))
        assert harness.broker.send(
            Publication(exchange="", routing_key="mine", body=b"", message_id="m1", kind="event")
        )
        assert (await other.browse("mine", 1)).deliveries == []
        assert len((await harness.broker.browse("mine", 1)).deliveries) == 1
        assert (await harness.broker.browse(NAME, 0)).deliveries == []


async def test_priority_support_is_known_after_first_connection() -> None:
    async with open_hub() as harness:
        other = harness.hub.connect("billing")
        assert other.priority_support is None
        await other.open()
        await other.close()
        assert other.priority_support is PrioritySupport.STRICT


async def test_single_active_consumer_stays_active_until_last_message_is_settled(file: Path | None) -> None:
    async with open_hub(file, SINGLE_CONSUMER_TOPOLOGY) as harness:
        inboxes = [Recorder[Delivery]() for _ in range(3)]
        subscriptions = [harness.broker.subscribe("single", 4, inbox) for inbox in inboxes]
        await harness.publish_confirmed(*numbered("single", 7))
        held = await inboxes[0].wait_for_count(4)
        subscriptions[1].cancel()  # it has no unsettled messages, so it is removed immediately
        subscriptions[0].cancel()
        held[1].requeue()
        held[0].ack()
        held[2].requeue()
        await harness.advance_time(1)
        assert [len(inbox.seen) for inbox in inboxes] == [4, 0, 0]
        (stats,) = await harness.broker.stats(["single"])
        assert (stats.ready, stats.in_flight, stats.consumers) == (3, 3, 2)
        held[3].ack()
        found = await inboxes[2].wait_for_count(4)
        assert bodies(found) == [b"1", b"2", b"4", b"5"]
        assert [delivery.redelivered for delivery in found] == [True, True, False, False]


async def test_messages_of_cancelled_consumer_are_requeued_on_disconnect(file: Path | None) -> None:
    async with open_hub(file, SINGLE_CONSUMER_TOPOLOGY) as harness:
        leaver = harness.hub.connect("leaver")
        await leaver.open()
        first, second = Recorder[Delivery](), Recorder[Delivery]()
        subscription = leaver.subscribe("single", 3, first)
        harness.broker.subscribe("single", 10, second)
        await harness.publish_confirmed(*numbered("single", 5))
        (_, middle, _) = await first.wait_for_count(3)
        subscription.cancel()
        middle.requeue()
        leaver.disconnect("cut")
        assert bodies(await second.wait_for_count(5)) == [b"%d" % n for n in range(5)]
        middle.ack()
        first.seen[0].ack()
        assert [stats.consumers for stats in await harness.broker.stats(["single"])] == [1]


async def test_queue_deleted_by_undeclare_stays_deleted_after_restart(tmp_path: Path) -> None:
    path = tmp_path / "broker.db"
    left = subscription_topology("orders", "left", "a.b.v1") + dead_letter_topology("orders.v1")

    async with open_hub(path) as harness:
        await harness.broker.declare(service_topology("orders.v1"))
        await harness.broker.declare(left)
        await harness.broker.undeclare(left)
    async with open_hub(path) as harness:
        assert await harness.get_ready_counts(topology.subscription_queue("orders", "left", "a.b.v1")) == []
        assert await harness.get_ready_counts(
            topology.dead_letter_queue("orders.v1"), topology.work_queue("orders.v1")
        ) == [0, 0]
        await harness.publish_confirmed(
            Publication(
                exchange=CALLS_EXCHANGE,
                routing_key=topology.work_routing_key("orders.v1"),
                body=b"",
                message_id="m1",
                kind="call",
            )
        )


async def test_undeclare_keeps_queue_while_a_message_is_being_written_to_it(tmp_path: Path) -> None:
    async with open_hub(tmp_path / "broker.db", DEAD_LETTER_TOPOLOGY) as harness:
        confirmed = asyncio.Event()
        harness.broker.publish(message(NAME, b"kept"), lambda _: confirmed.set())
        await harness.broker.undeclare(DEAD_LETTER_TOPOLOGY)
        await confirmed.wait()
        assert bodies(await harness.consume_with_ack(NAME).wait_for_count(1)) == [b"kept"]


async def test_undeclare_skips_exclusive_queue_of_other_connection() -> None:
    async with open_hub() as harness:
        mine = Topology(queues=(QueueSpec("mine", (), durable=False, exclusive=True),))
        other = harness.hub.connect("billing")
        await other.open()
        await harness.broker.declare(mine)
        await other.undeclare(mine)
        assert await harness.get_ready_counts("mine") == [0]
        await harness.broker.undeclare(mine)
        assert await harness.get_ready_counts("mine") == []
