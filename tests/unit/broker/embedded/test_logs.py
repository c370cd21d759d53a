"""Tests of the embedded broker's streams beyond the contract suite: retention and restarts."""

from datetime import UTC, datetime
from pathlib import Path

import pytest

from meshq.broker.embedded.broker import MAX_MEMORY_STREAM_BYTES
from meshq.broker.embedded.log import MAX_RECORDS_PER_READ
from meshq.core.protocol import topology
from meshq.core.protocol.declarations import Binding, QueueSpec, Topology, log_topology
from meshq.core.protocol.topology import EVENTS_EXCHANGE
from meshq.core.subscriptions.model import parse_offset
from meshq.interfaces import Delivery, Publication, PublishOutcome, QueueStats
from meshq.runtime.clock import ManualClock
from tests.contract.broker.backends import Recorder, publish_all
from tests.support.full_disk import file_size_limit
from tests.unit.broker.embedded.hub import HubHarness, bodies, open_hub

pytestmark = pytest.mark.uvloop

TOPIC = "price.set.v1"
STREAM_QUEUE = topology.log_queue(TOPIC)
START_MS = 1_700_000_000_000


@pytest.fixture(params=["in memory", "on disk"])
def file(request: pytest.FixtureRequest, tmp_path: Path) -> Path | None:
    return tmp_path / "broker.db" if request.param == "on disk" else None


def event(body: bytes) -> Publication:
    return Publication(
        exchange=EVENTS_EXCHANGE,
        routing_key=topology.event_routing_key(TOPIC),
        body=body,
        message_id="m1",
        kind="event",
    )


def stream_topology(**arguments: int | str) -> Topology:
    found = tuple((name.replace("_", "-"), value) for name, value in arguments.items())
    spec = QueueSpec(STREAM_QUEUE, (("x-queue-type", "stream"), *found))
    return Topology(queues=(spec,), bindings=(Binding(EVENTS_EXCHANGE, STREAM_QUEUE, f"{TOPIC}.*"),))


def get_offsets(deliveries: list[Delivery]) -> list[int]:
    return [delivery.properties()["headers"]["x-stream-offset"] for delivery in deliveries]


async def read_all(harness: HubHarness) -> list[Delivery]:
    (stats,) = await harness.broker.stats([STREAM_QUEUE])
    return await harness.consume_with_ack(STREAM_QUEUE, offset="first").wait_for_count(stats.ready or 0)


async def test_stream_offsets_are_contiguous_across_restart(tmp_path: Path) -> None:
    path = tmp_path / "broker.db"

    async with open_hub(path, log_topology(TOPIC)) as harness:
        await harness.publish_confirmed(*(event(b"%d" % n) for n in range(10)))
        assert get_offsets(await read_all(harness)) == list(range(10))
    async with open_hub(path) as harness:
        await harness.publish_confirmed(event(b"10"))
        found = await read_all(harness)
        assert get_offsets(found) == list(range(11))
        assert bodies(found) == [b"%d" % n for n in range(11)]
        assert (found[0].message_id, found[0].user_id, found[0].redelivered) == ("m1", "orders", False)
        assert found[0].properties()["type"] == "event"


async def test_stream_consumer_receives_all_records_when_they_span_several_read_batches(file: Path | None) -> None:
    async with open_hub(file, log_topology(TOPIC)) as harness:
        many = 5 * MAX_RECORDS_PER_READ + 3
        await harness.publish_confirmed(*(event(b"%d" % n) for n in range(many)))
        slow, quick = (
            harness.consume_with_ack(STREAM_QUEUE, prefetch=1, offset="first"),
            harness.consume_with_ack(STREAM_QUEUE, prefetch=1000, offset="first"),
        )
        for inbox in (slow, quick):
            assert get_offsets(await inbox.wait_for_count(many)) == list(range(many))


async def test_message_sent_without_confirm_is_appended_to_stream(file: Path | None) -> None:
    async with open_hub(file, log_topology(TOPIC)) as harness:
        inbox = harness.consume_with_ack(STREAM_QUEUE)
        assert harness.broker.send(event(b"sent"))
        assert bodies(await inbox.wait_for_count(1)) == [b"sent"]


async def test_stream_drops_old_records_over_size_limit(file: Path | None) -> None:
    async with open_hub(file, stream_topology(x_max_length_bytes=80_000)) as harness:
        await harness.publish_confirmed(*(event(b"%d " % n + bytes(1000)) for n in range(200)))
        found = get_offsets(await read_all(harness))
        assert found[-1] == 199
        assert found == list(range(found[0], 200))
        assert 80_000 - 80_000 // 4 < len(found) * 1500 <= 80_000, "whole segments are dropped"
        assert (
            get_offsets(await harness.consume_with_ack(STREAM_QUEUE, offset=5).wait_for_count(len(found))) == found
        ), "what is gone is passed over"


async def test_stream_drops_records_over_max_age(tmp_path: Path) -> None:
    path = tmp_path / "broker.db"
    bound = {"x_max_age": "7D", "x_max_length_bytes": 8000}  # segments of 1000 bytes, one record each

    async def later(harness: HubHarness) -> None:
        assert get_offsets(await read_all(harness)) == [3], "the last segment stays however old"

    async with open_hub(path, stream_topology(**bound), clock=ManualClock(mesh_ms=START_MS)) as harness:
        await harness.publish_confirmed(event(bytes(600)))
        await harness.advance_time(4 * 86_400)
        await harness.publish_confirmed(event(bytes(600)), event(bytes(600)))
        await harness.advance_time(3 * 86_400 + 1)
        await harness.publish_confirmed(event(bytes(600)))
        assert get_offsets(await read_all(harness)) == [1, 2, 3]
    async with open_hub(path, clock=ManualClock(mesh_ms=START_MS + 30 * 86_400_000)) as harness:
        await later(harness)
    async with open_hub(path, clock=ManualClock(mesh_ms=START_MS + 31 * 86_400_000)) as harness:
        await later(harness)


async def test_in_memory_stream_is_limited_in_size() -> None:
    async with open_hub(None, log_topology(TOPIC)) as harness:
        for _ in range(MAX_MEMORY_STREAM_BYTES // 2**20 + 10):
            await harness.publish_confirmed(event(bytes(2**20)))
        (stats,) = await harness.broker.stats([STREAM_QUEUE])
        assert stats.ready is not None
        assert MAX_MEMORY_STREAM_BYTES // 2**20 - 3 <= stats.ready <= MAX_MEMORY_STREAM_BYTES // 2**20
        assert len(await read_all(harness)) == stats.ready


async def test_stream_is_readable_from_timestamp(file: Path | None) -> None:
    async with open_hub(file, log_topology(TOPIC), clock=ManualClock(mesh_ms=START_MS)) as harness:
        for n in range(5):
            await harness.publish_confirmed(event(b"%d" % n))
            await harness.advance_time(60)
        at = {
            "2023-11-14T22:13:20Z": 0,
            "2023-11-14T22:14:20Z": 1,
            "2023-11-14T22:14:20.001Z": 2,
            "2023-11-14T23:16:20+01:00": 3,
        }
        for time, number in at.items():
            assert get_offsets(
                await harness.consume_with_ack(STREAM_QUEUE, offset=time).wait_for_count(5 - number)
            ) == list(range(number, 5))
        inbox = harness.consume_with_ack(STREAM_QUEUE, offset="2030-01-01T00:00:00Z")
        await harness.publish_confirmed(event(b"new"))
        assert get_offsets(await inbox.wait_for_count(1)) == [5]


def test_stream_offset_accepts_number_keyword_or_timestamp() -> None:
    assert [parse_offset(given) for given in (None, "next", "first", 0, 17)] == ["next", "next", "first", 0, 17]
    assert (
        parse_offset("2023-11-14T22:13:20Z")
        == parse_offset("2023-11-14 22:13:20")
        == datetime.fromtimestamp(START_MS // 1000, UTC)
    )
    for wrong in (-1, "", "last", "yesterday"):
        with pytest.raises(ValueError, match="is invalid: expected a message number, first, next or a time"):
            parse_offset(wrong)


async def test_stream_consumer_waits_until_its_start_offset_is_written(file: Path | None) -> None:
    async with open_hub(file, log_topology(TOPIC)) as harness:
        await harness.publish_confirmed(event(b"0"))
        inbox = harness.consume_with_ack(STREAM_QUEUE, offset=3)
        await harness.publish_confirmed(*(event(b"%d" % n) for n in range(1, 6)))
        assert get_offsets(await inbox.wait_for_count(3)) == [3, 4, 5]


async def test_requeued_stream_record_frees_its_prefetch_slot_and_is_not_redelivered(file: Path | None) -> None:
    async with open_hub(file, log_topology(TOPIC)) as harness:
        inbox = Recorder[Delivery]()
        harness.broker.subscribe(STREAM_QUEUE, 2, inbox, offset="first")
        await harness.publish_confirmed(*(event(b"%d" % n) for n in range(4)))
        (first, second) = await inbox.wait_for_count(2)
        assert await harness.broker.stats([STREAM_QUEUE]) == [QueueStats(STREAM_QUEUE, 4, 2, 1)]
        first.requeue()
        first.ack()
        second.ack()
        assert get_offsets(await inbox.wait_for_count(4)) == [0, 1, 2, 3]
        harness.broker.disconnect("cut")
        assert not inbox.seen[3].can_settle
        await harness.broker.open()
        assert get_offsets((await inbox.wait_for_count(6))[4:]) == [0, 1], (
            "a new connection starts at the requested offset"
        )


async def test_stream_consumer_cancelled_mid_batch_receives_no_more_records(file: Path | None) -> None:
    async with open_hub(file, log_topology(TOPIC)) as harness:
        seen = Recorder[Delivery]()

        def take(delivery: Delivery) -> None:
            seen(delivery)
            if len(seen.seen) == 3:
                subscription.cancel()

        subscription = harness.broker.subscribe(STREAM_QUEUE, 100, take, offset="first")
        await harness.publish_confirmed(*(event(b"%d" % n) for n in range(10)))
        await read_all(harness)
        assert get_offsets(seen.seen) == [0, 1, 2]


async def test_failed_stream_write_leaves_offset_gap(tmp_path: Path) -> None:
    path = tmp_path / "broker.db"

    async with open_hub(path, log_topology(TOPIC)) as harness:
        inbox = harness.consume_with_ack(STREAM_QUEUE, offset="first")
        await harness.publish_confirmed(event(b"before"))
        with file_size_limit(path.with_name("broker.db-wal").stat().st_size):
            assert await publish_all(harness.broker, event(b"lost")) == [PublishOutcome.REJECTED]
        assert await publish_all(harness.broker, event(b"after")) == [PublishOutcome.CONFIRMED]
        found = await inbox.wait_for_count(2)
        assert bodies(found) == [b"before", b"after"]
        assert get_offsets(found) == [0, 2], "the offset is skipped"


async def test_stream_records_do_not_count_against_queue_limits(file: Path | None) -> None:
    async with open_hub(file, log_topology(TOPIC), max_messages=2) as harness:
        for n in range(10):
            await harness.publish_confirmed(event(b"%d" % n))
        assert len(await read_all(harness)) == 10


async def test_browsing_stream_returns_no_messages(file: Path | None) -> None:
    async with open_hub(file, log_topology(TOPIC)) as harness:
        await harness.publish_confirmed(event(b"0"))
        held = await harness.broker.browse(STREAM_QUEUE, 10)
        assert (held.deliveries, held.remaining) == ([], 0)
        await held.release()
