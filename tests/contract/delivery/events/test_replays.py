"""Replay subscriptions: one instance copies the event log into a queue that all instances share."""

import asyncio
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from tests.contract.delivery.brokers import all_brokers, all_brokers_in_gate
from tests.contract.delivery.helpers import (
    EVENT,
    cut_connection,
    get_numbers,
    publish_numbers,
    start_subscriber,
    subscription,
    wait_for_consumers,
    wait_for_numbers,
    wait_for_requests,
)
from tests.support.harness import Harness, Pod

URL = "/v1/subscriptions/again"


def replay_subscription(start: str | int = "first", **fields: Any) -> dict[str, Any]:
    return subscription("again", "replay", **{"from": start}, **fields)


async def start_publisher(harness: Harness, count: int = 0) -> Pod:
    """Start the pod that declares the log, and publish the first `count` numbers."""
    payments = await harness.start_client("payments", MESHQ_LOG_EVENTS=EVENT)
    await publish_numbers(payments, range(count))
    return payments


async def replay_state(pod: Pod) -> str:
    return str((await pod.request(f"GET {URL}")).json()["replay"])


async def wait_until_reading_log(harness: Harness, pod: Pod) -> None:
    async def is_copying() -> bool:
        return await replay_state(pod) == "copying"

    await harness.until(is_copying)


@all_brokers_in_gate
async def test_stream_replay_delivers_both_stored_and_new_events(harness: Harness) -> None:
    payments = await start_publisher(harness)
    await publish_numbers(payments, range(5), {"X-Shop": "berlin", "Meshq-Key": "a"})

    shop = await start_subscriber(harness, replay_subscription())

    first, *_ = await wait_for_requests(harness, 5, shop)
    await publish_numbers(payments, range(5, 8))
    assert await wait_for_numbers(harness, 8, shop) == list(range(8))
    expected = {
        "X-Shop": "berlin",
        "ce-type": EVENT,
        "Meshq-Topic": "payments.settled.v1",
        "Meshq-Attempt": "1",
        "Meshq-Key": "a",
        "Meshq-Caller" if harness.virtual else "Meshq-Caller-Claimed": "payments",
    }
    assert {name: first.headers.get(name) for name in expected} == expected


async def test_stream_replay_reaches_the_end_of_a_log_longer_than_its_prefetch_window(harness: Harness) -> None:
    payments = await start_publisher(harness)
    batch = {"Content-Type": "application/cloudevents-batch+json"}
    await payments.publish(EVENT, json=[{"data": 0}] * 250 + [{"data": 1, "type": "last"}], headers=batch)

    shop = await start_subscriber(harness, replay_subscription(filter={"ce-type": "last"}))

    assert await wait_for_numbers(harness, 1, shop) == [1]


@all_brokers
async def test_stream_replay_starts_at_the_given_offset(harness: Harness) -> None:
    await start_publisher(harness, 10)

    shop = await start_subscriber(harness, replay_subscription(7))

    assert await wait_for_numbers(harness, 3, shop) == [7, 8, 9]


@all_brokers
async def test_stream_replay_starts_at_the_given_time(harness: Harness) -> None:
    payments = await start_publisher(harness, 3)
    second = harness.now_ms // 1000 + 2
    await harness.until(lambda: harness.now_ms >= second * 1000)
    await publish_numbers(payments, [3, 4])

    shop = await start_subscriber(
        harness, replay_subscription(f"{datetime.fromtimestamp(second, UTC):%Y-%m-%dT%H:%M:%SZ}")
    )

    assert await wait_for_numbers(harness, 2, shop) == [3, 4]


@all_brokers
async def test_stream_replay_from_next_delivers_events_published_while_the_subscriber_restarts(
    harness: Harness,
) -> None:
    payments = await start_publisher(harness, 3)
    await asyncio.sleep(2)  # the position is stored in whole seconds
    first = await start_subscriber(harness, replay_subscription("next"))
    await wait_until_reading_log(harness, first)
    await first.terminate()
    await publish_numbers(payments, [3, 4])
    await asyncio.sleep(2)

    second = await start_subscriber(harness, replay_subscription("next"))

    assert await wait_for_numbers(harness, 2, first, second) == [3, 4]


async def test_stream_replay_from_next_delivers_events_published_while_it_waits_for_redis(harness: Harness) -> None:
    payments = await start_publisher(harness, 1)
    shop = await start_subscriber(harness)
    await asyncio.sleep(2)  # the position is stored in whole seconds

    with harness.faults.outage("store", shop):
        assert (await shop.api(f"PUT {URL}", json=replay_subscription("next"))).status == 201
        await publish_numbers(payments, [1])
        await asyncio.sleep(5)

    assert await wait_for_numbers(harness, 1, shop) == [1]


@all_brokers
async def test_rejected_change_of_mode_does_not_duplicate_the_events_of_a_stream_replay(harness: Harness) -> None:
    payments = await start_publisher(harness)
    old = await start_subscriber(harness, replay_subscription())
    new = await start_subscriber(harness)

    assert (await new.api(f"PUT {URL}", json=subscription("again", "exclusive"))).status == 409

    await publish_numbers(payments, [1])
    await wait_for_numbers(harness, 1, old)
    await publish_numbers(payments, [2])
    assert await wait_for_numbers(harness, 2, old) == [1, 2]


@all_brokers
async def test_stream_replay_waits_for_a_missing_event_log_without_affecting_readiness(harness: Harness) -> None:
    shop = await start_subscriber(harness, replay_subscription())

    async def names_the_setting() -> bool:
        return "MESHQ_LOG_EVENTS" in await replay_state(shop)

    await harness.until(names_the_setting)
    assert await shop.is_ready()
    await start_publisher(harness, 2)
    assert await wait_for_numbers(harness, 2, shop) == [0, 1]


async def test_one_instance_reads_the_event_log_and_all_instances_share_the_events(harness: Harness) -> None:
    payments = await start_publisher(harness)
    pods = [await start_subscriber(harness, replay_subscription()) for _ in range(2)]

    await asyncio.sleep(20)  # longer than the lease
    await publish_numbers(payments, range(10))
    await asyncio.sleep(10)

    assert sorted(get_numbers(*pods)) == list(range(10))
    assert all(pod.app.requests for pod in pods)
    assert [await replay_state(pod) for pod in pods] == ["copying", "another instance is copying"]


async def test_stream_replay_progress_is_reported_to_the_registry_for_autoscaling(harness: Harness) -> None:
    async def reported() -> list[int]:
        return [
            count
            for item in await harness.registry.reports.get_reports()
            for count in item.report.replay_progress.values()
        ]

    payments = await start_publisher(harness, 3)
    shop = await start_subscriber(harness, replay_subscription())
    assert await reported() == [-1], "the copy may be incomplete"

    await asyncio.sleep(3)
    assert await reported() == [3]
    with harness.faults.hold_publishes(shop):
        await publish_numbers(payments, [3, 4])
        await asyncio.sleep(3)
        assert await reported() == [3]
    await asyncio.sleep(3)
    assert await reported() == [5]
    await shop.api(f"DELETE {URL}")
    assert await reported() == []


@pytest.mark.parametrize(("is_killed", "earliest", "latest"), [(False, 0, 5.1), (True, 10, 20.1)])
async def test_another_instance_continues_the_stream_replay_at_the_stored_offset(
    harness: Harness, is_killed: bool, earliest: float, latest: float
) -> None:
    payments = await start_publisher(harness, 5)
    leader, standby = [await start_subscriber(harness, replay_subscription()) for _ in range(2)]
    await asyncio.sleep(1)

    await (leader.kill() if is_killed else leader.terminate())
    stopped = harness.now
    await publish_numbers(payments, range(5, 10))

    assert await wait_for_numbers(harness, 10, leader, standby) == list(range(10))
    assert earliest <= standby.app.requests[-1].received_at - stopped <= latest, "only a killed leader keeps its lease"


@all_brokers
async def test_stream_replay_loses_no_event_when_connections_break(harness: Harness) -> None:
    payments = await start_publisher(harness)
    shop = await start_subscriber(harness, replay_subscription())

    for start in range(0, 30, 10):
        await publish_numbers(payments, range(start, start + 10))
        cut_connection(harness, shop)

    await harness.until(lambda: set(get_numbers(shop)) == set(range(30)))


async def test_reconnected_instance_does_not_replay_the_event_log_again(harness: Harness) -> None:
    payments = await start_publisher(harness, 3)
    shop = await start_subscriber(harness, replay_subscription())

    await asyncio.sleep(1)
    with harness.faults.outage("broker", shop):
        await asyncio.sleep(3)
        assert await replay_state(shop) == "waiting for the broker"
    await publish_numbers(payments, [3])
    await asyncio.sleep(5)

    assert sorted(get_numbers(shop)) == [0, 1, 2, 3]


async def test_stream_replay_leader_stops_when_its_lease_expires_during_a_store_outage(harness: Harness) -> None:
    payments = await start_publisher(harness)
    leader, standby = [await start_subscriber(harness, replay_subscription()) for _ in range(2)]

    with harness.faults.outage("store", leader):
        await asyncio.sleep(21)
        assert (await replay_state(leader)).startswith("waiting for the store")
        await publish_numbers(payments, range(4))
    await asyncio.sleep(6)

    assert sorted(get_numbers(leader, standby)) == [0, 1, 2, 3]
    assert [await replay_state(pod) for pod in (leader, standby)] == ["another instance is copying", "copying"]


async def test_recreated_replay_subscription_delivers_already_processed_events_again(harness: Harness) -> None:
    payments = await start_publisher(harness)
    await publish_numbers(payments, [0, 0], {"Idempotency-Key": "k"})
    await publish_numbers(payments, [1])
    shop = await start_subscriber(harness)

    for expected in ([0, 1], [0, 0, 1, 1]):
        assert (await shop.api(f"PUT {URL}", json=replay_subscription())).status == 201
        await asyncio.sleep(2)
        assert sorted(get_numbers(shop)) == expected
        assert (await shop.api(f"DELETE {URL}")).status == 204


@all_brokers
async def test_updated_replay_subscription_starts_at_its_new_offset(harness: Harness) -> None:
    await start_publisher(harness, 5)
    shop = await start_subscriber(harness, replay_subscription(3))
    assert await wait_for_numbers(harness, 2, shop) == [3, 4]

    assert (await shop.api(f"PUT {URL}", json=replay_subscription("first"))).status == 200

    await harness.until(lambda: set(get_numbers(shop)[2:]) == set(range(5)))


async def test_graceful_handover_neither_repeats_nor_skips_events_in_transit(harness: Harness) -> None:
    payments = await start_publisher(harness, 2)
    leader, standby = [await start_subscriber(harness, replay_subscription()) for _ in range(2)]
    confirms = harness.faults.hold_confirms(leader).on_end
    await publish_numbers(payments, [2, 3])
    await harness.settle()
    harness.faults.lose_messages(leader)
    await publish_numbers(payments, [4])

    exited = leader.terminate()
    await wait_for_consumers(harness, f"meshq.log.{EVENT}.v1", 0)
    for confirm in confirms:
        await asyncio.sleep(3)
        confirm()
    await exited
    await publish_numbers(payments, [5])
    await asyncio.sleep(6)

    assert sorted(get_numbers(leader, standby)) == list(range(6))


async def test_leader_hands_over_although_the_broker_confirms_nothing(harness: Harness) -> None:
    payments = await start_publisher(harness, 2)
    leader, standby = [await start_subscriber(harness, replay_subscription()) for _ in range(2)]
    harness.faults.hold_publishes(leader)
    await publish_numbers(payments, [2, 3])

    leader.terminate()
    await asyncio.sleep(16)

    assert sorted(get_numbers(leader, standby)) == [0, 1, 2, 3]


async def test_former_leader_does_not_rewind_the_stream_replay_when_it_stops(harness: Harness) -> None:
    payments = await start_publisher(harness)
    former, leader = [await start_subscriber(harness, replay_subscription()) for _ in range(2)]
    with harness.faults.hold_confirms(former):
        await publish_numbers(payments, [0])
        with harness.faults.latency("store", 30, former):
            await wait_until_reading_log(harness, leader)
        await asyncio.sleep(20)
    await publish_numbers(payments, [1, 2])
    await asyncio.sleep(1)

    await former.terminate()
    await leader.kill()
    successor = await start_subscriber(harness, replay_subscription())
    await wait_until_reading_log(harness, successor)
    await asyncio.sleep(1)

    assert sorted(filter(None, get_numbers(former, leader, successor))) == [1, 2]


@pytest.mark.parametrize(("leaver", "major"), [("leader", 2), ("standby", 2), ("standby", 1)])
async def test_stream_replay_keeps_its_offset_if_a_standby_or_one_major_version_unsubscribes(
    harness: Harness, leaver: str, major: int
) -> None:
    payments = await start_publisher(harness, 2)
    pods = [await start_subscriber(harness, replay_subscription(), version=f"{number}.0.0") for number in (1, major)]
    leaving, staying = pods if leaver == "leader" else reversed(pods)

    assert (await leaving.api(f"DELETE {URL}")).status == 204
    cut_connection(harness, staying)
    await publish_numbers(payments, [2])
    await asyncio.sleep(20)

    assert sorted(get_numbers(*pods)) == [0, 1, 2]


async def test_leader_that_dies_before_copying_anything_leaves_the_start_position_unchanged(harness: Harness) -> None:
    await start_publisher(harness, 3)
    leader = await start_subscriber(harness)
    await asyncio.sleep(2)
    with harness.faults.lose_messages():
        await leader.api(f"PUT {URL}", json=replay_subscription(1))
        await wait_until_reading_log(harness, leader)
        await leader.kill()

    successor = await start_subscriber(harness, replay_subscription(1))

    assert await wait_for_numbers(harness, 2, successor) == [1, 2]


async def test_recreated_replay_subscription_starts_promptly_at_its_offset_in_another_instance(
    harness: Harness,
) -> None:
    await start_publisher(harness, 3)

    for pod in [await start_subscriber(harness) for _ in range(2)]:
        await pod.api(f"PUT {URL}", json=replay_subscription(2))
        await asyncio.sleep(6)
        assert get_numbers(pod) == [2]
        await pod.api(f"DELETE {URL}")


@pytest.mark.parametrize("survivor", ["leader", "standby", "cache"])
async def test_stream_replay_keeps_its_offset_when_the_store_loses_its_data(
    harness: Harness, tmp_path: Path, survivor: str
) -> None:
    cache = {"MESHQ_REGISTRY_URL": "redis://127.0.0.1", "MESHQ_SPOOL_DIR": str(tmp_path)} if survivor == "cache" else {}
    payments = await start_publisher(harness, 3)
    pods = [await start_subscriber(harness, replay_subscription(), **cache)]
    if survivor == "standby":
        pods.append(await start_subscriber(harness, replay_subscription()))
    await asyncio.sleep(6)
    if survivor != "leader":
        await pods[0].kill()

    harness.faults.lose_store_data()
    await asyncio.sleep(12)
    await asyncio.gather(*(pod.kill() for pod in pods if pod.running))
    successor = await start_subscriber(harness, replay_subscription(), **cache)
    await publish_numbers(payments, [3])

    assert await wait_for_numbers(harness, 1, successor) == [3]


@all_brokers
@pytest.mark.parametrize(("count", "is_store_lost"), [(0, False), (3, False), (8, False), (3, True)])
async def test_stream_replay_skips_no_event_of_a_recreated_log(
    harness: Harness, tmp_path: Path, count: int, is_store_lost: bool
) -> None:
    cache = {"MESHQ_REGISTRY_URL": "redis://127.0.0.1", "MESHQ_SPOOL_DIR": str(tmp_path)}
    payments = await start_publisher(harness, 5)
    shop = await start_subscriber(harness, replay_subscription(), **cache)
    await wait_for_numbers(harness, 5, shop)
    await asyncio.gather(shop.terminate(), payments.terminate())
    await (await harness.broker_client()).delete_queue(f"meshq.log.{EVENT}.v1")
    if is_store_lost:
        harness.faults.lose_store_data()

    payments = await start_publisher(harness, count)
    successor = await start_subscriber(harness, replay_subscription(), **cache)
    await asyncio.sleep(12)
    await publish_numbers(payments, [count])

    assert await wait_for_numbers(harness, count + 1, successor) == list(range(count + 1))


async def test_lagging_log_replica_is_not_mistaken_for_a_recreated_log(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    payments = await start_publisher(harness, 3)
    shop = await start_subscriber(harness, replay_subscription())
    await wait_for_numbers(harness, 3, shop)
    await shop.terminate()
    await publish_numbers(payments, [3])
    subscribe = type(shop.broker).subscribe

    def subscribe_to_lagging_replica(*args: Any, **options: Any) -> Any:
        if options.get("offset") == 2:
            options["offset"] = 1  # RabbitMQ starts at the replica's end if the offset is beyond it
        return subscribe(*args, **options)

    with monkeypatch.context() as patch:
        patch.setattr(type(shop.broker), "subscribe", subscribe_to_lagging_replica)
        successor = await start_subscriber(harness, replay_subscription())
        await asyncio.sleep(12)
    await asyncio.sleep(5)

    assert get_numbers(successor) == [3]


@pytest.mark.parametrize("seconds", [7, 30])
async def test_slow_log_is_not_mistaken_for_a_recreated_one(harness: Harness, seconds: int) -> None:
    payments = await start_publisher(harness, 3)
    shop = await start_subscriber(harness, replay_subscription())
    await wait_for_numbers(harness, 3, shop)
    await shop.terminate()
    await publish_numbers(payments, [3])
    await asyncio.sleep(1)

    with harness.faults.hold_deliveries(queue=f"meshq.log.{EVENT}.v1"):
        successor = await start_subscriber(harness, replay_subscription())
        await asyncio.sleep(seconds)
    await asyncio.sleep(5)

    assert get_numbers(successor) == [3]


@pytest.mark.parametrize("is_empty", [True, False])
async def test_new_instance_lets_the_leader_restore_the_offset_after_an_outage(
    harness: Harness, is_empty: bool
) -> None:
    payments = await start_publisher(harness, 3)
    leader = await start_subscriber(harness, replay_subscription())
    await asyncio.sleep(1)

    with harness.faults.outage("store", leader):
        with harness.faults.outage("store"):
            new = await start_subscriber(harness, replay_subscription())
            await asyncio.sleep(20)
            if is_empty:
                harness.faults.lose_store_data()
            else:  # an old backup
                (key,) = [f"replay:{stats.queue}" for stats in await harness.list_queues() if ".again." in stats.queue]
                assert await harness.store.named_values.get_offset(key) == 3
                await harness.store.named_values.put_offset(key, 1)
        await asyncio.sleep(2)
    await publish_numbers(payments, [3])
    await asyncio.sleep(10)

    assert sorted(get_numbers(leader, new)) == [0, 1, 2, 3]
