"""Embedded broker tests beyond the contract suite: exact statistics, limits, fairness and failing consumers."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from meshq.broker.embedded.broker import EmbeddedBroker, EmbeddedHub
from meshq.broker.embedded.delivery import MESSAGE_OVERHEAD_BYTES
from meshq.broker.embedded.scheduler import MAX_MESSAGES_PER_DISPATCH
from meshq.core.protocol import topology
from meshq.core.protocol.declarations import Binding, ExchangeSpec, QueueSpec, Topology, shared_topology
from meshq.interfaces import Delivery, Publication, PublishOutcome, QueueStats
from meshq.runtime.clock import ManualClock
from meshq.runtime.lock import StorageUnavailableError
from tests.contract.broker.backends import Recorder, RecordingReplyHandler, message, publish_all, queue

pytestmark = pytest.mark.uvloop

NAME = "meshq.orders.v1.work"


@asynccontextmanager
async def open_hub(**limits: int) -> AsyncIterator[tuple[EmbeddedHub, ManualClock]]:
    clock = ManualClock()
    hub = EmbeddedHub(None, clock, **limits)
    try:
        async with asyncio.timeout(60):
            yield hub, clock
    finally:
        await hub.close()


async def connect_client(hub: EmbeddedHub, user: str = "orders") -> EmbeddedBroker:
    broker = hub.connect(user)
    await broker.open()
    await broker.declare(queue(NAME))
    return broker


async def test_queue_stats_report_exact_counts_rates_and_oldest_message_age() -> None:
    async with open_hub() as (hub, clock):
        broker = await connect_client(hub)
        assert await broker.stats([NAME]) == [
            QueueStats(NAME, 0, 0, 0, dequeued_total=0.0, single_active_consumer=False, size_bytes=0)
        ]
        clock.advance(1.0)
        for n in range(10):
            assert broker.send(message(NAME, b"", f"m{n}"))
        clock.advance(1.0)
        inbox = Recorder[Delivery]()
        broker.subscribe(NAME, 4, inbox)
        for delivery in (await inbox.wait_for_count(4))[:2]:
            delivery.ack()
        await inbox.wait_for_count(6)
        clock.advance(1.0)
        assert await broker.stats([NAME]) == [QueueStats(NAME, 4, 4, 1, 2.0, 10 / 2, 2 / 2, 2.0, False, 8 * 512)]
        clock.advance(10.0)
        assert await broker.stats([NAME]) == [QueueStats(NAME, 4, 4, 1, 12.0, 0.0, 0.0, 2.0, False, 8 * 512)]


async def test_messages_are_distributed_round_robin() -> None:
    async with open_hub() as (hub, _):
        brokers = [await connect_client(hub) for _ in range(3)]
        order = Recorder[int]()

        def take(number: int, delivery: Delivery) -> None:
            delivery.ack()
            order(number)

        for n, broker in enumerate(brokers):
            broker.subscribe(NAME, 10, partial(take, n))
        for n in range(6):
            brokers[0].send(message(NAME))
            await order.wait_for_count(n + 1)
        assert order.seen == [0, 1, 2, 0, 1, 2]


async def test_messages_are_delivered_by_priority_then_in_publishing_order() -> None:
    async with open_hub() as (hub, _):
        broker = await connect_client(hub)
        for n, priority in enumerate([1, None, 9, 4, 1, 9]):
            broker.send(message(NAME, b"%d" % n, priority=priority))
        inbox = Recorder[Delivery]()
        broker.subscribe(NAME, 10, inbox)
        assert [d.body for d in await inbox.wait_for_count(6)] == [b"2", b"5", b"1", b"3", b"0", b"4"]


async def test_user_id_identifies_publisher() -> None:
    async with open_hub() as (hub, _):
        orders, billing = await connect_client(hub, "orders"), await connect_client(hub, "billing")
        inbox = Recorder[Delivery]()
        orders.subscribe(NAME, 10, inbox)
        await publish_all(billing, message(NAME))
        await publish_all(orders, message(NAME))
        assert [d.user_id for d in await inbox.wait_for_count(2)] == ["billing", "orders"]


async def test_messages_are_rejected_beyond_message_limit() -> None:
    async with open_hub(max_messages=3) as (hub, clock):
        broker = await connect_client(hub)
        await publish_all(broker, message(NAME), message(NAME, expiration_ms=1000))
        assert broker.send(message(NAME, expiration_ms=1000))
        assert not broker.send(message(NAME))
        assert await publish_all(broker, message(NAME)) == [PublishOutcome.FULL]
        inbox = Recorder[Delivery]()
        subscription = broker.subscribe(NAME, 1, inbox)
        (first,) = await inbox.wait_for_count(1)
        subscription.cancel()
        assert not broker.send(message(NAME)), "unacknowledged messages count too"
        first.ack()
        assert broker.send(message(NAME))
        assert not broker.send(message(NAME))
        clock.advance(1.0)
        assert await publish_all(broker, message(NAME)) == [PublishOutcome.CONFIRMED], "those over their time made room"


async def test_messages_are_rejected_beyond_byte_limit() -> None:
    async with open_hub(max_bytes=MESSAGE_OVERHEAD_BYTES + 1000) as (hub, _):
        broker = await connect_client(hub)
        assert not broker.send(message(NAME, bytes(1001)))
        assert broker.send(message(NAME, bytes(1000)))
        assert not broker.send(message(NAME, b""))


async def test_exclusive_queue_and_its_messages_are_deleted_when_its_owner_disconnects() -> None:
    async with open_hub(max_messages=2) as (hub, _):
        owner, other = await connect_client(hub), await connect_client(hub)
        mine = Topology(queues=(QueueSpec("mine", (), durable=False, exclusive=True),))
        await owner.declare(mine)
        inbox = Recorder[Delivery]()
        owner.subscribe("mine", 1, inbox)
        other.send(Publication(exchange="", routing_key="mine", body=b"", message_id="m1", kind="event"))
        other.send(Publication(exchange="", routing_key="mine", body=b"", message_id="m2", kind="event"))
        (held,) = await inbox.wait_for_count(1)
        assert not other.send(message(NAME))
        elsewhere = Recorder[Delivery]()
        other.subscribe("mine", 10, elsewhere)
        await other.declare(mine)
        assert "'mine' belongs to another connection" in other.state.error
        owner.disconnect("gone")
        held.ack()
        assert await other.stats(["mine"]) == []
        assert elsewhere.seen == []
        await other.declare(mine)
        assert other.state.error == ""
        assert [s.consumers for s in await other.stats(["mine"])] == [1], "the other client owns the queue now"
        assert other.send(message(NAME))
        assert other.send(message(NAME))
        assert not other.send(message(NAME))


async def test_failing_consumer_does_not_affect_others(caplog: pytest.LogCaptureFixture) -> None:
    async with open_hub() as (hub, _):
        broker = await connect_client(hub)
        await broker.declare(queue("meshq.billing.v1.work"))

        def broken(_: object) -> None:
            raise RuntimeError("broken")

        inbox = Recorder[Delivery]()
        broker.subscribe(NAME, 1, broken)
        broker.subscribe("meshq.billing.v1.work", 1, inbox)
        broker.on_state_change(broken)
        broker.publish(message(NAME), broken)
        broker.send(message("meshq.billing.v1.work"))
        await inbox.wait_for_count(1)
        broker.disconnect("gone")
        assert not broker.state.can_publish
    assert [record.exc_info[1].args for record in caplog.records if record.exc_info] == [("broken",)] * 3  # type: ignore[union-attr]


async def test_long_queue_does_not_starve_event_loop() -> None:
    async with open_hub() as (hub, _):
        broker = await connect_client(hub)
        for _ in range(10 * MAX_MESSAGES_PER_DISPATCH):
            broker.send(message(NAME))
        seen: list[str] = []
        inbox = Recorder[Delivery]()

        def take(delivery: Delivery) -> None:
            if not seen:
                asyncio.get_running_loop().call_soon(seen.append, "other")
            seen.append("message")
            delivery.ack()
            inbox(delivery)

        broker.subscribe(NAME, 1, take)
        await inbox.wait_for_count(10 * MAX_MESSAGES_PER_DISPATCH)
        assert seen.index("other") <= MAX_MESSAGES_PER_DISPATCH


async def test_consumers_are_not_called_from_within_send_or_publish() -> None:
    async with open_hub() as (hub, _):
        broker = await connect_client(hub)
        inbox, outcomes = Recorder[Delivery](), Recorder[PublishOutcome]()
        broker.subscribe(NAME, 10, inbox)
        assert broker.send(message(NAME))
        broker.publish(message(NAME), outcomes)
        assert inbox.seen == []
        await inbox.wait_for_count(2)


async def test_publish_to_internal_or_missing_exchange_is_rejected() -> None:
    async with open_hub() as (hub, _):
        broker = await connect_client(hub)
        inside = Publication(
            exchange=topology.RETURN_EXCHANGE, routing_key=NAME, body=b"", message_id="m1", kind="call"
        )
        nowhere = Publication(exchange="meshq.unknown", routing_key=NAME, body=b"", message_id="m1", kind="call")
        assert await publish_all(broker, inside, nowhere) == [PublishOutcome.REJECTED] * 2
        assert not broker.send(inside)
        default = Publication(exchange="", routing_key="later", body=b"", message_id="m1", kind="call")
        assert await publish_all(broker, default, replace(default, routing_key=NAME)) == [
            PublishOutcome.UNROUTABLE,
            PublishOutcome.CONFIRMED,
        ]
        await broker.declare(queue("later"))
        assert await publish_all(broker, default) == [PublishOutcome.CONFIRMED]


async def test_shared_topology_exists_at_startup() -> None:
    async with open_hub() as (hub, _):
        broker = hub.connect("orders")
        await broker.open()
        names = [q.name for q in shared_topology().queues]
        assert [s.queue for s in await broker.stats(names)] == names
        five_seconds = ".".join("00000000000000000101")
        outcomes = await publish_all(
            broker,
            Publication(
                exchange=topology.DELAY_EXCHANGE,
                routing_key=f"{five_seconds}.{NAME}",
                body=b"",
                message_id="m1",
                kind="call",
            ),
        )
        assert outcomes == [PublishOutcome.CONFIRMED]
        assert [s.ready for s in await broker.stats(["meshq.delay.2", "meshq.delay.0"])] == [1, 0]


async def test_failed_declarations_are_reported_without_blocking_valid_ones() -> None:
    async with open_hub() as (hub, _):
        broker = await connect_client(hub)
        await broker.declare(
            Topology(
                (ExchangeSpec(topology.CALLS_EXCHANGE, "fanout"),),
                queue("meshq.billing.v1.work").queues,
                (Binding("meshq.absent", NAME, "a"), Binding(topology.CALLS_EXCHANGE, "meshq.missing", "b")),
            )
        )
        error = broker.state.error
        assert "exchange 'meshq.calls' is topic and should be fanout" in error
        assert "'meshq.absent' does not exist" in error
        assert "'meshq.missing' does not exist" in error
        assert len(await broker.stats(["meshq.billing.v1.work"])) == 1


async def test_unroutable_reply_is_not_reported_to_sender() -> None:
    async with open_hub() as (hub, _):
        broker = await connect_client(hub)
        replies = RecordingReplyHandler()
        broker.open_reply_queue("orders", "a", replies)
        assert broker.send(
            Publication(
                exchange=topology.REPLIES_EXCHANGE, routing_key="orders.b.1", body=b"", message_id="late", kind="reply"
            )
        )
        assert broker.send(message("nowhere", message_id="lost"))
        assert await replies.unroutable.wait_for_count(1) == ["lost"]


async def test_zero_prefetch_is_rejected() -> None:
    async with open_hub() as (hub, _):
        with pytest.raises(ValueError, match="prefetch must be at least 1, got 0"):
            (await connect_client(hub)).subscribe(NAME, 0, lambda _: None)


async def test_repeated_reconnects_leak_no_queues_or_consumers() -> None:
    async with open_hub() as (hub, _):
        broker = await connect_client(hub)
        broker.open_reply_queue("orders", "a", RecordingReplyHandler())
        addresses = set()
        for _ in range(50):
            addresses.add(broker.reply_to)
            broker.disconnect("cut")
            await broker.open()
            broker.subscribe(NAME, 1, partial(Delivery.ack)).cancel()
        assert len(addresses) == 50
        old = [topology.reply_queue("orders", "a", address.rpartition(".")[2]) for address in addresses]
        assert await broker.stats(old) == []
        assert [s.consumers for s in await broker.stats([NAME])] == [0]


def test_directory_as_database_path_raises_error_naming_path(tmp_path: Path) -> None:
    path = tmp_path / "broker.db"
    path.mkdir()
    with pytest.raises(StorageUnavailableError, match=str(path)):
        EmbeddedHub(path, ManualClock())
