"""Dead-lettering in the embedded broker: exact timing, restarts and unroutable dead letters."""

import sqlite3
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from meshq.broker.embedded.delivery import DeathRecord, build_x_death_header, record_death
from meshq.broker.embedded.storage import MessageStore
from meshq.core.protocol import topology
from meshq.core.protocol.declarations import (
    Binding,
    ExchangeSpec,
    QueueSpec,
    Topology,
    broadcast_topology,
    log_topology,
    service_topology,
)
from meshq.core.protocol.topology import CALLS_EXCHANGE, DELAY_EXCHANGE
from meshq.interfaces import Delivery, Publication
from meshq.runtime.clock import ManualClock
from tests.contract.broker.backends import Recorder
from tests.support.full_disk import file_size_limit
from tests.support.subscriptions import subscription_topology
from tests.unit.broker.embedded.hub import HubHarness, bodies, open_hub

pytestmark = pytest.mark.uvloop

TOPIC = "orders.v1"
WORK, DEAD = topology.work_queue(TOPIC), topology.dead_letter_queue(TOPIC)
ORDERS = service_topology(TOPIC)
START_MS = 1_700_000_000_000


@pytest.fixture(params=["in memory", "on disk"])
def file(request: pytest.FixtureRequest, tmp_path: Path) -> Path | None:
    return tmp_path / "broker.db" if request.param == "on disk" else None


def delayed(seconds: int, body: bytes, **more: Any) -> Publication:
    return replace(
        Publication(
            exchange=DELAY_EXCHANGE,
            routing_key=topology.delay_routing_key(seconds, WORK),
            body=body,
            message_id="m1",
            kind="call",
        ),
        **more,
    )


def work(body: bytes, **more: Any) -> Publication:
    return replace(
        Publication(
            exchange=CALLS_EXCHANGE,
            routing_key=topology.work_routing_key(TOPIC),
            body=body,
            message_id="m1",
            kind="call",
        ),
        **more,
    )


async def test_delayed_message_is_delivered_exactly_when_due(file: Path | None) -> None:
    async with open_hub(file, ORDERS) as harness:
        inbox = harness.consume_with_ack(WORK)
        await harness.publish_confirmed(*(delayed(seconds, b"%d" % seconds) for seconds in (100_000, 61, 7, 1, 0)))
        passed = 0.0
        for seconds in (1, 7, 61, 100_000):
            await harness.advance_time(seconds - 0.001 - passed)
            came = len(inbox.seen)
            await harness.advance_time(0.001)
            assert bodies(inbox.seen[came:]) == [b"%d" % seconds]
            passed = seconds
        assert bodies(inbox.seen) == [b"0", b"1", b"7", b"61", b"100000"]


async def test_delay_keeps_elapsing_while_broker_is_stopped(tmp_path: Path) -> None:
    path = tmp_path / "broker.db"
    async with open_hub(path, ORDERS, clock=ManualClock(mesh_ms=START_MS)) as harness:
        await harness.publish_confirmed(*(delayed(seconds, b"%d" % seconds) for seconds in (100, 10, 1000)))
        await harness.advance_time(4)
    async with open_hub(path, clock=ManualClock(monotonic=5.0, mesh_ms=START_MS + 44_000)) as harness:
        inbox = harness.consume_with_ack(WORK)
        await harness.advance_time(0)
        assert bodies(inbox.seen) == [b"10"]
        await harness.advance_time(55.9)
        assert bodies(inbox.seen) == [b"10"]
        await harness.advance_time(0.1)
        assert bodies(inbox.seen) == [b"10", b"100"]
        assert inbox.seen[1].user_id == "orders"
    async with open_hub(path, clock=ManualClock(monotonic=77.0, mesh_ms=START_MS + 2_100_000)) as harness:
        inbox = harness.consume_with_ack(WORK)
        await harness.advance_time(0)
        assert bodies(inbox.seen) == [b"1000"]
        death_counts = {death["queue"]: death["count"] for death in inbox.seen[0].properties()["headers"]["x-death"]}
        assert death_counts == {f"meshq.delay.{level}": 1 for level in range(10) if 1000 >> level & 1}


async def test_high_priority_delayed_message_does_not_block_due_message(file: Path | None) -> None:
    async with open_hub(file, ORDERS) as harness:
        inbox = harness.consume_with_ack(WORK)
        await harness.publish_confirmed(delayed(8, b"first", priority=1))
        await harness.advance_time(4)
        await harness.publish_confirmed(delayed(8, b"second", priority=9))
        await harness.advance_time(4)
        assert bodies(inbox.seen) == [b"first"]
        await harness.advance_time(4)
        assert [delivery.properties()["priority"] for delivery in inbox.seen] == [1, 9]


def test_repeated_dead_lettering_from_same_queue_increments_x_death_count() -> None:
    first = DeathRecord(
        queue="work", reason="expired", exchange=CALLS_EXCHANGE, key="orders.v1.work", at_ms=START_MS, expiration_ms=500
    )
    other = DeathRecord(
        queue="delay",
        reason="expired",
        exchange=DELAY_EXCHANGE,
        key="1.work",
        at_ms=START_MS + 1000,
        expiration_ms=None,
    )
    assert record_death(record_death((), first), other) == (other, first)
    again = record_death((other, first), replace(first, at_ms=START_MS + 2000))
    assert again == (replace(first, death_count=2), other), "the latest first, with the time of the first"
    assert record_death(again, replace(first, reason="delivery_limit"))[0].death_count == 1
    shown = build_x_death_header(again)
    assert [(death["queue"], death["count"]) for death in shown] == [("work", 2), ("delay", 1)]
    assert shown[0] == {
        "count": 2,
        "reason": "expired",
        "queue": "work",
        "time": datetime.fromtimestamp(START_MS // 1000, UTC),
        "exchange": CALLS_EXCHANGE,
        "routing-keys": ["orders.v1.work"],
        "original-expiration": "500",
    }


async def test_unroutable_at_least_once_dead_letter_is_kept_until_its_target_queue_exists(
    file: Path | None, caplog: pytest.LogCaptureFixture
) -> None:
    lossless = (
        ("x-dead-letter-exchange", "late"),
        ("x-dead-letter-strategy", "at-least-once"),
        ("x-message-ttl", 1000),
    )
    lossy = (("x-dead-letter-exchange", "late"), ("x-message-ttl", 1000))
    before = Topology(queues=(QueueSpec("kept", lossless), QueueSpec("dropped", lossy), QueueSpec("plain", lossy[1:])))
    after = Topology((ExchangeSpec("late", "fanout"),), (QueueSpec("there", ()),), (Binding("late", "there", ""),))

    async def first(harness: HubHarness) -> None:
        await harness.publish_confirmed(
            *(
                Publication(exchange="", routing_key=name, body=name.encode(), message_id="m1", kind="call")
                for name in ("kept", "dropped", "plain")
            )
        )
        await harness.advance_time(1)
        assert await harness.get_ready_counts("kept", "dropped", "plain") == [0, 0, 0]
        await harness.broker.undeclare(before)
        assert [stats.queue for stats in await harness.broker.stats(["kept", "dropped", "plain"])] == ["kept"]

    async def second(harness: HubHarness) -> None:
        await harness.advance_time(0)
        await harness.broker.declare(after)
        found = await harness.consume_with_ack("there").wait_for_count(1)
        assert bodies(found) == [b"kept"]
        assert (found[0].properties()["headers"]["x-death"][0]["queue"]) == "kept"
        await harness.broker.undeclare(before)
        assert await harness.broker.stats(["kept"]) == []

    if file is None:
        async with open_hub(None, before) as harness:
            await first(harness)
            await second(harness)
    else:
        async with open_hub(file, before, clock=ManualClock(mesh_ms=START_MS)) as harness:
            await first(harness)
        async with open_hub(file, clock=ManualClock(mesh_ms=START_MS + 1000)) as harness:
            await second(harness)
    assert "dead letters from queue kept are unroutable (routing_key='kept', exchange='late')" in caplog.text


async def test_delivery_count_survives_restarts(tmp_path: Path) -> None:
    path = tmp_path / "broker.db"
    limited = Topology(
        queues=(
            QueueSpec("work", (("x-queue-type", "quorum"), ("x-delivery-limit", 2), ("x-dead-letter-exchange", ""))),
            QueueSpec("meshq.dead", ()),
        )
    )
    seen: list[int | None] = []

    async def consume_without_ack(harness: HubHarness) -> None:
        inbox = Recorder[Delivery]()
        harness.broker.subscribe("work", 1, inbox)
        (delivery,) = await inbox.wait_for_count(1)
        seen.append(delivery.delivery_count)

    async with open_hub(path) as harness:
        await harness.broker.declare(with_dead_letter_routing_key(limited))
        await harness.publish_confirmed(
            Publication(exchange="", routing_key="work", body=b"poison", message_id="m1", kind="call")
        )
        await consume_without_ack(harness)
    async with open_hub(path) as harness:
        await consume_without_ack(harness)
    async with open_hub(path) as harness:
        await consume_without_ack(harness)
    async with open_hub(path) as harness:
        (dead,) = await harness.consume_with_ack("meshq.dead").wait_for_count(1)
        assert dead.properties()["headers"]["x-death"][0]["reason"] == "delivery_limit"
        assert await harness.get_ready_counts("work") == [0]
    assert seen == [0, 1, 2]


def with_dead_letter_routing_key(limited: Topology) -> Topology:
    work, dead = limited.queues
    key = ("x-dead-letter-routing-key", dead.name)
    return Topology(queues=(QueueSpec(work.name, (*work.arguments, key)), dead))


async def test_message_over_delivery_limit_is_dropped_if_queue_has_no_dead_letter_exchange(file: Path | None) -> None:
    limit = (("x-queue-type", "quorum"), ("x-delivery-limit", 3))
    async with open_hub(file, Topology(queues=(QueueSpec("work", limit),))) as harness:
        await harness.publish_confirmed(
            Publication(exchange="", routing_key="work", body=b"poison", message_id="m1", kind="call")
        )
        tries = Recorder[int | None]()

        def requeue(delivery: Delivery) -> None:
            tries(delivery.delivery_count)
            delivery.requeue()

        harness.broker.subscribe("work", 1, requeue)
        assert await tries.wait_for_count(4) == [0, 1, 2, 3]
        await harness.advance_time(0)
        assert (len(tries.seen), await harness.get_ready_counts("work")) == (4, [0])


async def test_message_due_while_disk_is_full_is_delivered_after_recovery(tmp_path: Path) -> None:
    path = tmp_path / "broker.db"

    async with open_hub(path, ORDERS) as harness:
        inbox = harness.consume_with_ack(WORK)
        await harness.publish_confirmed(*(delayed(3, b"%d" % n + bytes(5000)) for n in range(5)))
        with file_size_limit(path.with_name("broker.db-wal").stat().st_size):
            harness.clock.advance(3)
            harness.hub.scheduler.tick()
            states = Recorder[object]()
            harness.broker.on_state_change(states)
            await states.wait_for_count(1)
            assert "free some disk space" in harness.broker.state.error
            assert inbox.seen == []
        assert [delivery.body[:1] for delivery in await inbox.wait_for_count(5)] == [b"%d" % n for n in range(5)]
        assert harness.broker.state.error == ""
    async with open_hub(path) as harness:
        await _assert_queues_empty(harness)


async def _assert_queues_empty(harness: HubHarness) -> None:
    assert await harness.get_ready_counts(WORK, "meshq.delay.1", "meshq.delay.0") == [0, 0, 0]


def count_rows(path: Path, *tables: str) -> list[int]:
    with sqlite3.connect(path) as db:
        found = [db.execute(f"SELECT count(*) FROM {table}").fetchone()[0] for table in tables]
    db.close()
    return found


def subscriptions(number: int) -> Iterator[Topology]:
    for n in range(number):
        yield subscription_topology(f"taker{n}", "settled", "payments.settled.v1")


async def test_event_routed_to_many_queues_has_its_body_stored_only_once(tmp_path: Path) -> None:
    path = tmp_path / "broker.db"
    event = Publication(
        exchange=topology.EVENTS_EXCHANGE,
        routing_key="payments.settled.v1.0",
        body=b"the body",
        message_id="m1",
        kind="event",
    )

    async with open_hub(path, *subscriptions(5)) as harness:
        await harness.publish_confirmed(event)
        later = topology.delay_routing_key(2, topology.delayed_event_destination("payments.settled.v1.0"))
        await harness.publish_confirmed(replace(event, exchange=DELAY_EXCHANGE, routing_key=later))
        await harness.advance_time(2)
    assert count_rows(path, "message", "body") == [10, 2]
    async with open_hub(path) as harness:
        for n in range(5):
            inbox = harness.consume_with_ack(topology.subscription_queue(f"taker{n}", "settled", "payments.settled.v1"))
            assert bodies(await inbox.wait_for_count(2)) == [b"the body"] * 2
            if n == 3:
                await harness.hub.flush()
                assert count_rows(path, "message", "body") == [2, 2], "the last one's is still there"
    assert count_rows(path, "message", "body", "delivered") == [0, 0, 0]


async def test_message_with_unreadable_body_stays_queued(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_hub(tmp_path / "broker.db", ORDERS, max_cached_bytes=0) as harness:
        await harness.publish_confirmed(work(b"first"), work(b"second"))
        inbox = harness.consume_with_ack(WORK)
        with monkeypatch.context() as broken:
            broken.setattr(MessageStore, "read_body", lambda *_: None)
            await harness.advance_time(0)
            held = await harness.broker.browse(WORK, 10)
            assert (inbox.seen, held.deliveries, held.remaining) == ([], [], 2)
        await harness.publish_confirmed(work(b"third"))
        assert bodies(await inbox.wait_for_count(3)) == [b"first", b"second", b"third"]


async def test_uncached_bodies_are_read_from_disk(tmp_path: Path) -> None:
    path, topic = tmp_path / "broker.db", "payments.settled.v1"
    large = [b"%d" % n + bytes(50_000) for n in range(6)]
    wanted = (
        ORDERS,
        log_topology(topic),
        broadcast_topology(TOPIC, "all", topic, "a"),
        *subscriptions(1),
    )

    async with open_hub(path, *wanted, max_cached_bytes=120_000) as harness:
        await harness.publish_confirmed(*(work(body) for body in large))
        out = Recorder[Delivery]()
        subscription = harness.broker.subscribe(WORK, 4, out)
        assert bodies(await out.wait_for_count(4)) == large[:4]
        subscription.cancel()
        for delivery in out.seen:
            delivery.requeue()
        assert bodies(await harness.consume_with_ack(WORK).wait_for_count(6)) == large
        # Route through a delay level to a durable queue, a transient queue and a stream.
        later = topology.delay_routing_key(1, topology.delayed_event_destination(topology.event_routing_key(topic)))
        await harness.publish_confirmed(
            *(
                Publication(exchange=DELAY_EXCHANGE, routing_key=later, body=body, message_id="m1", kind="event")
                for body in large
            )
        )
        await harness.advance_time(1)
        for queue in (
            topology.subscription_queue("taker0", "settled", topic),
            topology.broadcast_queue(TOPIC, "all", "a"),
            topology.log_queue(topic),
        ):
            assert bodies(await harness.consume_with_ack(queue, offset="first").wait_for_count(6)) == large
    assert count_rows(path, "message", "body", "record") == [0, 0, 6]
