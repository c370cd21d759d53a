"""The sweep, which deletes the stored bodies that no message needs."""

import asyncio
import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Literal

import pytest
from msgspec.structs import replace

from meshq.broker.embedded.broker import EmbeddedBroker
from meshq.core.delivery.blob_keys import CALLBACK_SUFFIX
from meshq.core.jobs.record import WAITING_PREFIX, JobState
from meshq.core.jobs.updates import Report
from meshq.core.protocol.declarations import results_topology
from meshq.interfaces import BrokerUnavailableError, Publication, PublishOutcome
from meshq.messaging.durable import blob_sweeper, installation
from meshq.messaging.durable.queue_scan import MAX_TURN_SECONDS
from tests.support.control import declare
from tests.support.harness import Harness

INTERVAL, DAY = 10, 86400
OWN_ID, OTHER_ID = "a" * 16, "b" * 16
AddObject = Callable[..., Path]


@pytest.fixture
def add_object(harness: Harness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AddObject:
    """Give the mesh a store and frequent sweeps. Return a function that adds an object of a given age and owner."""
    harness.blob_url = tmp_path.as_uri()
    monkeypatch.setattr(installation, "make_id", lambda: OWN_ID)
    for name in ("FIRST_SWEEP_SECONDS", "SWEEP_INTERVAL_SECONDS"):
        monkeypatch.setattr(blob_sweeper, name, INTERVAL)
    monkeypatch.setattr(blob_sweeper, "QUIET_SECONDS", 0.9 * INTERVAL)

    def add(directory: str, days: float = 22, owner: str = OWN_ID, *, is_plain: bool = False) -> Path:
        suffix = CALLBACK_SUFFIX if "/results/" in directory and not is_plain else ""  # others do not depend on queues
        path = tmp_path / "default" / directory / ".".join(filter(None, (f"id{days}", owner, f"token{suffix}")))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        os.utime(path, (0, harness.now_ms / 1000 - days * DAY))
        return path

    return add


async def test_service_that_may_not_query_queues_sweeps_only_with_the_control_apis_reports(
    harness: Harness, add_object: AddObject
) -> None:
    harness.restricts_stats = True
    unused, needed = add_object("shop/calls/shop"), add_object("shop/calls/orders")
    await (await harness.start("orders")).terminate()
    await (await harness.start("shop")).send("orders")
    await asyncio.sleep(2.5 * INTERVAL)
    assert unused.exists()

    await harness.control_port()
    await asyncio.sleep(3 * INTERVAL)
    assert (unused.exists(), needed.exists()) == (False, True)


async def test_control_api_sweeps_for_namespaces_without_queues(harness: Harness, add_object: AddObject) -> None:
    await harness.start("orders")
    await declare(harness, results_topology("cron_tools"))
    expired = [add_object("web_gone/calls/api_gone"), add_object("web_gone/events/_gone.paid.v1")]
    kept = [add_object("web_gone/calls/cron_tools"), add_object("cron_tools/events/_tools.ran.v1")]
    kept.append(add_object("web_gone/calls/api_gone", days=20))
    await harness.control_port()
    await asyncio.sleep(3 * INTERVAL)
    assert [path for path in expired + kept if path.exists()] == kept


@pytest.mark.usefixtures("add_object")
@pytest.mark.parametrize("sweeper", ["writer", "control API"])
@pytest.mark.parametrize("has_id", [True, False])
async def test_object_of_a_result_is_deleted_once_the_result_has_expired(
    harness: Harness, tmp_path: Path, sweeper: str, has_id: bool
) -> None:
    orders = await harness.start("orders", MESHQ_MAX_BODY="64KiB")
    orders.app.respond_with(200, bytes(100_000))
    shop, mail = await harness.start_client("shop", MESHQ_RESULT_TTL="5s"), await harness.start_client("mail")
    for caller in (shop, mail):
        assert (await caller.result(await caller.send("orders"))).status == 200
    await asyncio.gather(shop.terminate(), mail.terminate())
    if sweeper == "control API":
        await orders.terminate()
        await harness.control_port()
    current, expired = await asyncio.to_thread(lambda: sorted(tmp_path.glob("default/orders/results/*/*")))
    assert f".{OWN_ID}." in expired.name
    if not has_id:
        expired = expired.rename(str(expired).replace(f"{OWN_ID}.", ""))

    for age_seconds, is_kept in ((0, True), (blob_sweeper.MIN_RESULT_AGE_SECONDS, False)):
        for path in (current, expired):
            os.utime(path, (0, harness.now_ms / 1000 - age_seconds))
        await asyncio.sleep(1.5 * INTERVAL)
        assert (current.exists(), expired.exists()) == (True, is_kept)


async def test_held_job_keeps_the_objects_for_its_service(harness: Harness, add_object: AddObject) -> None:
    needed = add_object("shop/calls/orders")
    (await harness.start("orders")).app.respond_with(200)
    shop = await harness.start("shop")
    await harness.set_route("orders", limits=[{"rate": "1/h"}])
    for _ in range(2):
        await shop.send("orders")
    await asyncio.sleep(3.5 * INTERVAL)
    assert needed.exists()


@pytest.mark.parametrize("state", ["waiting", "running", "lost"])
async def test_job_that_has_waited_for_a_year_keeps_the_objects_for_its_service(
    harness: Harness, add_object: AddObject, state: str
) -> None:
    needed = add_object("shop/calls/orders", days=365)
    await harness.start("orders")
    await harness.start("shop")
    report = Report(state=JobState.RUNNING, created_ms=harness.now_ms - 365 * DAY * 1000)
    later_ms = harness.now_ms + DAY * 1000
    if state == "lost":
        await harness.store.job_data.mark_data_loss("shop")
    elif state == "waiting":
        report = replace(report, state=JobState.RETRYING, reason=f"{WAITING_PREFIX}approval", major=1, due_ms=later_ms)
        await harness.store.jobs.update_jobs("orders", "shop", {"a": report})
    else:
        await harness.store.jobs.update_jobs("orders", "shop", {"a": replace(report, lease_until_ms=later_ms)})
    await asyncio.sleep(3.5 * INTERVAL)
    assert needed.exists()


async def test_expired_objects_are_deleted_by_their_writer_in_the_second_sweep(
    harness: Harness, add_object: AddObject
) -> None:
    directories = "shop/calls/shop", "shop/results/gone", "shop/events/paid.v1", "meshq-control/calls/shop"
    expired = [add_object(directory) for directory in directories]
    kept = [add_object("shop/calls/shop", 20), *map(add_object, ("shop/calls/unknown", "other/calls/shop", "shop/a"))]
    await harness.start("shop")
    await harness.control_port()
    await asyncio.sleep(1.5 * INTERVAL)
    assert all(path.exists() for path in expired)
    await asyncio.sleep(INTERVAL)
    assert [path for path in expired + kept if path.exists()] == kept


@pytest.mark.parametrize("directory", ["shop/calls/orders", "shop/events/paid.v1"])
async def test_queued_message_keeps_the_objects_for_its_service(
    harness: Harness, add_object: AddObject, directory: str
) -> None:
    await (await harness.start("orders", MESHQ_SUBSCRIBE="all:#=/events")).terminate()
    shop = await harness.start("shop")
    await (shop.send("orders") if "calls" in directory else shop.publish("paid@1"))
    needed, unrelated = add_object(directory), add_object("shop/calls/shop")
    await asyncio.sleep(3 * INTERVAL)
    assert (needed.exists(), unrelated.exists()) == (True, False)


@pytest.mark.usefixtures("add_object")
@pytest.mark.parametrize(("mode", "is_replayed"), [("shared", False), ("ordered", True)])
async def test_old_event_keeps_its_body_while_it_awaits_a_retry(
    harness: Harness, tmp_path: Path, mode: str, is_replayed: bool
) -> None:
    subscription = json.dumps([{"event": "paid", "path": "/", "mode": mode}])
    orders = await harness.start("orders", MESHQ_SUBSCRIBE=subscription)
    shop = await harness.start_client("shop", MESHQ_MAX_BODY="64KiB")
    await shop.publish("paid@1", body=bytes(100_000))
    (path,) = await asyncio.to_thread(lambda: list(tmp_path.glob("default/shop/events/*/*")))
    os.utime(path, (0, harness.now_ms / 1000 - 22 * DAY))
    if is_replayed:
        (await orders.app.next_request()).respond(422)
        await harness.settle()
        await harness.control("POST /v1/dead/orders.v1/replay", json={"all": True})

    (await orders.app.next_request()).respond(429, headers={"Retry-After": str(3 * INTERVAL)})
    orders.app.respond_with(200)
    await asyncio.sleep(6 * INTERVAL)

    assert [len(request.body) for request in orders.app.requests] == [100_000] * (2 + is_replayed)
    assert not path.exists()


@pytest.mark.parametrize("dependency", ["broker", "registry", "store"])
async def test_nothing_is_deleted_during_an_outage(
    harness: Harness, add_object: AddObject, dependency: Literal["broker", "registry", "store"]
) -> None:
    await harness.start("shop")
    expired = add_object("shop/calls/shop")
    outage = harness.faults.outage(dependency)
    await asyncio.sleep(4 * INTERVAL)
    assert expired.exists()
    outage.end()
    await harness.until(lambda: not expired.exists())


async def test_blob_retention_shortens_the_life_of_objects_unless_a_message_is_delayed(
    harness: Harness, add_object: AddObject
) -> None:
    shop = await harness.start("shop", MESHQ_BLOB_RETENTION="2d")
    shop.app.respond_with(200)
    young, expired = add_object("shop/calls/shop", 1), add_object("shop/calls/shop", 3)
    await shop.send("shop", headers={"Meshq-Delay": f"{3 * INTERVAL}s"})
    await asyncio.sleep(3 * INTERVAL)
    assert expired.exists()
    await asyncio.sleep(3 * INTERVAL)
    assert (young.exists(), expired.exists()) == (True, False)


async def assert_is_kept(path: Path) -> None:
    await asyncio.sleep(3.5 * INTERVAL)
    assert path.exists()  # noqa: ASYNC240 - time is virtual


@pytest.mark.slow
@pytest.mark.parametrize("headers", [{}, {"Meshq-Key": "a"}], ids=["unordered", "ordered"])
async def test_job_for_any_major_version_keeps_objects_until_two_sweeps_after_it(
    harness: Harness, add_object: AddObject, headers: dict[str, str]
) -> None:
    await harness.start("orders", "1.0.0")
    await (await harness.start("orders", "2.0.0", MESHQ_ORDERED="1")).terminate()
    shop, needed = await harness.start_client("shop"), add_object("shop/calls/orders")
    await asyncio.sleep(1.2 * INTERVAL)  # the first sweep finds the queues empty
    await shop.send("orders@2", headers=headers)
    await asyncio.sleep(2 * INTERVAL)

    orders = await harness.start("orders", "2.0.0", MESHQ_ORDERED="1")
    (await orders.app.next_request()).respond()

    await asyncio.sleep(INTERVAL)
    assert needed.exists()
    await asyncio.sleep(INTERVAL)
    assert not needed.exists()


async def test_undelivered_result_keeps_the_results_for_its_caller(harness: Harness, add_object: AddObject) -> None:
    orders, shop = await harness.start("orders"), await harness.start("shop")
    await shop.send("orders", headers={"Meshq-Callback": "/done"})
    await shop.terminate()
    (await orders.app.next_request()).respond()
    call_body = add_object("orders/calls/shop")

    await assert_is_kept(add_object("orders/results/shop"))
    assert not call_body.exists()


async def test_queued_event_keeps_only_the_objects_of_subscribed_events(
    harness: Harness, add_object: AddObject
) -> None:
    await (await harness.start("orders", MESHQ_SUBSCRIBE="paid:paid@1=/events")).terminate()
    await (await harness.start_client("shop")).publish("paid@1")
    unrelated = add_object("shop/events/shipped.v1")

    await assert_is_kept(add_object("shop/events/paid.v1"))
    assert not unrelated.exists()


def expire_bodies(harness: Harness, store: Path, directory: str) -> list[Path]:
    paths = list(store.glob(f"default/{directory}/*"))
    for path in paths:
        os.utime(path, (0, harness.now_ms / 1000 - 22 * DAY))
    return paths


@pytest.mark.parametrize("directory", ["shop/calls/orders", "shop/events/paid.v1", "orders/results/shop"])
async def test_dead_letter_keeps_only_its_own_body(
    harness: Harness, add_object: AddObject, tmp_path: Path, directory: str
) -> None:
    orders = await harness.start("orders", MESHQ_SUBSCRIBE="all:#=/events", MESHQ_MAX_BODY="64KiB")
    shop = await harness.start("shop", MESHQ_MAX_BODY="64KiB")
    shop.app.respond_with(422)
    large = bytes(100_000)
    if "results" in directory:
        orders.app.respond_with(200, large)
        await shop.send("orders", headers={"Meshq-Callback": "/done"})
    else:
        orders.app.respond_with(422)
        await (shop.send("orders", body=large) if "calls" in directory else shop.publish("paid@1", body=large))
    recipient = shop if "results" in directory else orders
    await harness.until(lambda: recipient.app.requests)
    (needed,) = expire_bodies(harness, tmp_path, directory)
    unrelated = add_object(directory)

    await assert_is_kept(needed)
    assert not unrelated.exists()
    assert len(await harness.dead_letters("shop.v1" if recipient is shop else "orders.v1")) == 1


async def test_dead_letter_keeps_its_body_while_another_process_lists_it(
    harness: Harness, add_object: AddObject, tmp_path: Path
) -> None:
    orders = await harness.start("orders", MESHQ_MAX_BODY="64KiB")
    orders.app.respond_with(422)
    await orders.send("orders", body=bytes(100_000))
    await harness.settle()
    listing = await (await harness.broker_client()).browse("meshq.orders.v1.dead", 1)
    assert await harness.depth("meshq.orders.v1.dead") == (0, 1)
    (needed,) = expire_bodies(harness, tmp_path, "orders/calls/orders")
    unrelated = add_object("orders/calls/orders")

    await asyncio.sleep(2 * (INTERVAL + MAX_TURN_SECONDS) + 1)  # two sweeps wait for the queue in vain
    assert needed.exists()

    await listing.release()
    await harness.until(lambda: not unrelated.exists())
    assert needed.exists()


async def test_unreadable_unroutable_message_keeps_only_the_object_that_it_names(
    harness: Harness, add_object: AddObject, tmp_path: Path
) -> None:
    await harness.start("shop")
    needed, unrelated = add_object("shop/events/paid.v1"), add_object("shop/events/paid.v1", days=23)
    body = b"\xc1 a later format " + bytes(needed.relative_to(tmp_path / "default"))
    await harness.publish_raw(
        Publication(exchange="", routing_key="meshq.lost", body=body, message_id="m1", kind="event"), "shop"
    )

    await assert_is_kept(needed)
    assert not unrelated.exists()


@pytest.mark.parametrize(("mode", "region"), [("shared", "eu"), ("shared", "us"), ("replay", "eu")])
async def test_backlog_keeps_no_body_that_its_subscription_has_finished_unless_it_replays(
    harness: Harness, add_object: AddObject, tmp_path: Path, mode: str, region: str
) -> None:
    shop = await harness.start_client("shop", MESHQ_MAX_BODY="64KiB", MESHQ_LOG_EVENTS="paid@1")
    subscription = {"event": "paid@1", "path": "/", "mode": mode, "filter": {"x-region": "eu"}}
    orders = await harness.start("orders", MESHQ_SUBSCRIBE=json.dumps([subscription]))
    orders.app.respond_with(200)
    await asyncio.sleep(5)
    await shop.publish("paid@1", body=bytes(100_000), headers={"x-region": region})
    await harness.until(lambda: list(tmp_path.glob("default/orders/receipts/*/[!.]*")))
    await orders.terminate()
    (handled,) = expire_bodies(harness, tmp_path, "shop/events/paid.v1")
    if mode == "replay":  # as when it has begun to read its log again
        (queue,) = (name for name in harness.hub.queue_names if ".on." in name and not name.endswith(".v1"))
        copy = Publication(exchange="", routing_key=queue, body=b"", message_id="m", kind="event")
        await harness.publish_raw(copy, "orders")
    await shop.publish("paid@1", body=bytes(100_000))
    (waiting,) = set(expire_bodies(harness, tmp_path, "shop/events/paid.v1")) - {handled}
    old_receipt, receipt = add_object("shop/receipts/sent.v1", days=29), add_object("shop/receipts/sent.v1", days=27)

    await assert_is_kept(waiting)
    assert (handled.exists(), old_receipt.exists(), receipt.exists()) == (mode == "replay", False, True)


@pytest.mark.usefixtures("add_object")
async def test_dead_letter_keeps_its_body_after_its_subscription_has_changed(harness: Harness, tmp_path: Path) -> None:
    orders = await harness.start("orders", MESHQ_SUBSCRIBE="paid:paid@1=/events")
    orders.app.respond_with(422)
    await (await harness.start_client("shop", MESHQ_MAX_BODY="64KiB")).publish("paid@1", body=bytes(100_000))
    await harness.until(lambda: orders.app.requests)
    await orders.terminate()
    await harness.start("orders", MESHQ_SUBSCRIBE="paid:paid@2=/events")

    await assert_is_kept(*expire_bodies(harness, tmp_path, "shop/events/paid.v1"))


async def test_control_api_sweeps_for_a_stopped_service(harness: Harness, add_object: AddObject) -> None:
    shop = await harness.start_client("shop")
    await asyncio.sleep(1.5 * INTERVAL)
    await shop.terminate()
    expired = add_object("shop/events/paid.v1")
    await harness.control_port()
    await asyncio.sleep(2.5 * INTERVAL)
    assert not expired.exists()


async def test_receipt_of_one_subscription_does_not_free_the_body_for_another(
    harness: Harness, add_object: AddObject, tmp_path: Path
) -> None:
    await (await harness.start("orders", MESHQ_SUBSCRIBE="audit:paid@1=/audit")).terminate()
    await (await harness.start("mail", MESHQ_SUBSCRIBE="paid:paid@1=/events")).terminate()
    (await harness.start("orders", MESHQ_SUBSCRIBE="audit:paid@1=/audit")).app.respond_with(200)
    shop = await harness.start_client("shop", MESHQ_MAX_BODY="64KiB")
    await shop.publish("paid@1", body=bytes(100_000))
    await harness.until(lambda: list(tmp_path.glob("default/orders/receipts/*/[!.]*")))

    await assert_is_kept(*expire_bodies(harness, tmp_path, "shop/events/paid.v1"))


async def test_control_api_sweeps_for_a_service_that_may_not_read_dead_letters(
    harness: Harness, add_object: AddObject, monkeypatch: pytest.MonkeyPatch
) -> None:
    browse = EmbeddedBroker.browse

    async def browse_with_permissions(broker, queue, *args):
        if broker.user == "shop":
            raise BrokerUnavailableError("access refused")
        return await browse(broker, queue, *args)

    monkeypatch.setattr(EmbeddedBroker, "browse", browse_with_permissions)
    (await harness.start("orders", MESHQ_SUBSCRIBE="paid:paid@1=/events")).app.respond_with(422)
    await (await harness.start_client("shop", MESHQ_BLOB_RETENTION="30d")).publish("paid@1")
    young, expired = add_object("shop/events/paid.v1", days=29), add_object("shop/events/paid.v1", days=31)
    await assert_is_kept(expired)

    await harness.control_port()
    await assert_is_kept(young)
    assert not expired.exists()


async def test_spooled_message_keeps_all_objects(harness: Harness, add_object: AddObject, tmp_path: Path) -> None:
    shop = await harness.start("shop", MESHQ_ACK="spool", MESHQ_SPOOL_DIR=str(tmp_path))
    shop.app.respond_with()
    needed = add_object("shop/calls/shop")

    with harness.faults.fail_publishes(PublishOutcome.UNKNOWN, shop):
        await shop.send("shop")
        await assert_is_kept(needed)
    await harness.until(lambda: not needed.exists())


async def test_event_log_keeps_objects_for_the_default_retention(harness: Harness, add_object: AddObject) -> None:
    shop = await harness.start_client("shop", MESHQ_BLOB_RETENTION="2d", MESHQ_LOG_EVENTS="paid@1")
    await shop.publish("paid@1")
    expired = add_object("shop/events/paid.v1", 22)

    await assert_is_kept(add_object("shop/events/paid.v1", 20))
    assert not expired.exists()


async def test_nothing_is_deleted_before_the_first_registry_snapshot(harness: Harness, add_object: AddObject) -> None:
    harness.faults.outage("registry")
    await harness.create("shop", app=False).start()

    await assert_is_kept(add_object("shop/events/paid.v1"))


async def test_event_in_the_queue_of_one_major_version_keeps_objects(harness: Harness, add_object: AddObject) -> None:
    pods = [
        await harness.start("orders", version, MESHQ_SUBSCRIBE="paid:paid@1=/events") for version in ("1.0.0", "2.0.0")
    ]
    await asyncio.gather(*(pod.terminate() for pod in pods))
    await harness.start_client("shop")
    (queue,) = (name for name in harness.hub.queue_names if "paid" in name and name.endswith(".v2"))
    await harness.publish_raw(
        Publication(exchange="", routing_key=queue, body=b"", message_id="m1", kind="event"), "orders"
    )

    await assert_is_kept(add_object("shop/events/paid.v1"))


async def test_sweeps_in_quick_succession_delete_nothing(
    harness: Harness, add_object: AddObject, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blob_sweeper, "QUIET_SECONDS", 4 * INTERVAL)
    await harness.start("shop")

    await assert_is_kept(add_object("shop/calls/shop"))


async def test_stopped_subscriber_keeps_its_objects_after_registry_data_loss(
    harness: Harness, add_object: AddObject
) -> None:
    await (await harness.start("orders", MESHQ_SUBSCRIBE="paid:paid@1=/events")).terminate()
    await (await harness.start_client("shop")).publish("paid@1")
    await harness.control_port()
    await asyncio.sleep(1)
    harness.faults.lose_registry_data()
    await asyncio.sleep(3 * INTERVAL)
    unrelated = add_object("shop/events/shipped.v1")

    await assert_is_kept(add_object("shop/events/paid.v1"))
    assert not unrelated.exists()


async def test_objects_of_another_installation_are_kept(harness: Harness, add_object: AddObject) -> None:
    def add_all(owner: str) -> list[Path]:
        directories = "shop/calls/shop", "shop/events/paid.v1", "shop/results/shop", "web_gone/calls/api_gone"
        results = [add_object("gone/results/shop", days, owner, is_plain=True) for days in (1, 22)]
        return results + [add_object(directory, owner=owner) for directory in directories]

    own, others = add_all(OWN_ID), add_all(OTHER_ID) + add_all(owner="")
    await harness.start("shop")
    await harness.control_port()
    await asyncio.sleep(3 * INTERVAL)
    assert [path for path in own + others if path.exists()] == others


@pytest.mark.parametrize("sign", ["marker", "object", "recent object without an ID"])
async def test_objects_without_an_id_are_deleted_once_there_is_no_sign_of_another_installation(
    harness: Harness, add_object: AddObject, tmp_path: Path, sign: str
) -> None:
    objects = [add_object("shop/events/paid.v1", owner=""), add_object("gone/results/shop", owner="", is_plain=True)]
    other = add_object("mail/calls/shop", days=20, owner=OTHER_ID if sign == "object" else "")
    if sign == "marker":
        other = other.move(make_marker(tmp_path))
    await harness.start("shop")
    await harness.control_port()
    await asyncio.sleep(3 * INTERVAL)
    assert all(path.exists() for path in objects)

    other.unlink()
    await asyncio.sleep(3 * INTERVAL)
    assert not any(path.exists() for path in objects)


def make_marker(store: Path) -> Path:
    marker = store / "default" / "meshq-control" / "installations" / OTHER_ID
    marker.parent.mkdir(parents=True, exist_ok=True)
    marker.touch()
    return marker


@pytest.mark.parametrize("survivor", ["sidecar", "broker"])
async def test_installation_keeps_its_id_after_redis_has_lost_its_data(
    harness: Harness, add_object: AddObject, monkeypatch: pytest.MonkeyPatch, survivor: str
) -> None:
    if survivor == "sidecar":
        await harness.start_client("mail")
    else:
        async with await harness.start_control_replica():
            await harness.until(lambda: "meshq.installation" in harness.hub.queue_names)
    harness.faults.lose_registry_data()
    harness.faults.lose_store_data()
    result = add_object("shop/results/mail", days=1, is_plain=True)

    monkeypatch.setattr(installation, "make_id", lambda: "c" * 16)
    await harness.start("shop")
    await harness.control_port()

    await asyncio.sleep(2 * installation.SYNC_INTERVAL_SECONDS + INTERVAL)
    assert not result.exists()
    assert (await harness.control("GET /v1/object-store/other-installations")).json() == []


@pytest.mark.parametrize("sign", ["marker", "object", "result without an ID"])
async def test_check_fails_while_another_installation_uses_the_prefix(
    harness: Harness, add_object: AddObject, tmp_path: Path, sign: str
) -> None:
    await harness.start("shop")
    await harness.control_port()
    await asyncio.sleep(INTERVAL)
    add_object("shop/results/shop", days=0, is_plain=True)
    if sign == "marker":
        other = make_marker(tmp_path)
    else:
        other = add_object("shop/results/shop", days=0, owner=OTHER_ID if sign == "object" else "", is_plain=True)

    for age_seconds, is_in_use in ((1, True), (4 * 3600, False)):
        os.utime(other, (0, harness.now_ms / 1000 - age_seconds))
        result = await harness.cli("check", "-o", "json")
        assert (result.code, other.name in result.out) == (is_in_use, is_in_use)
