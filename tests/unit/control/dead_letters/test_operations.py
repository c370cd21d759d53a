"""Naming one dead letter, replacing headers, and the progress of long changes, through the control API and the CLI."""

import asyncio
import json
import logging

import pytest

from meshq.control.dead_letters.operations import DeadLetterOperations
from meshq.interfaces import Publication
from tests.support.harness import Harness

OPERATIONS = "/v1/dead-operations/orders.v1"


async def fail_jobs(harness: Harness, count: int, **options):
    orders, shop = await harness.start("orders"), await harness.start_client("shop")
    orders.app.respond_with(422)
    for number in range(count):
        await shop.send("orders", f"POST /{number}", **options)
    await harness.settle()
    return orders


async def test_ref_selects_one_of_an_events_two_dead_letters(harness: Harness):
    subscriptions = json.dumps([{"name": name, "event": "paid", "path": f"/{name}"} for name in ("a", "b")])
    (await harness.start("orders", MESHQ_SUBSCRIBE=subscriptions)).app.respond_with(422)
    await (await harness.start_client("shop")).publish("paid@1")
    await harness.settle()
    first, second = await harness.dead_letters("orders.v1")
    assert first["id"] == second["id"]
    assert second["ref"] in (await harness.cli("dead", "list")).out

    result = await harness.cli("dead", "drop", first["ref"])

    assert (result.code, result.out) == (0, "1 dropped\n")
    assert [row["ref"] for row in await harness.dead_letters("orders.v1")] == [second["ref"]]
    again = await harness.control("POST /v1/dead/orders.v1/drop", json={"ids": [first["ref"]]})
    assert (again.json()["done"], again.json()["missing"]) == (0, [first["ref"]])


async def test_replay_replaces_and_removes_headers_without_logging_them(harness: Harness, caplog):
    caplog.set_level(logging.INFO)
    orders = await fail_jobs(harness, 1, headers={"X-Session": "expired", "X-Old": "1", "X-Kept": "2"})
    orders.app.respond_with(200)

    result = await harness.cli("dead", "replay", "orders", "--all", "-H", "x-session: renewed", "-H", "X-Old:")
    await harness.settle()

    assert result.code == 0
    headers = orders.app.requests[-1].headers
    assert [headers.get(name) for name in ("x-session", "x-old", "x-kept")] == ["renewed", None, "2"]
    assert "renewed" not in caplog.text


@pytest.mark.parametrize("headers", [{"Meshq-Caller": "a"}, {"Idempotency-Key": "a"}, {"a b": "c"}, {"a": "b\nc"}])
async def test_replay_refuses_an_invalid_or_reserved_header(harness: Harness, headers):
    response = await harness.control("POST /v1/dead/lost/replay", json={"all": True, "headers": headers})
    assert response.status == 400


async def test_replay_with_a_rate_takes_each_dead_letter_once_and_leaves_the_queue_readable(harness: Harness):
    orders = await fail_jobs(harness, 6)
    replay = asyncio.ensure_future(harness.control("POST /v1/dead/orders.v1/replay", json={"all": True, "rate": 1}))

    await asyncio.sleep(2.5)
    assert len(orders.app.requests) == 6 + 3
    assert len(await harness.dead_letters("orders.v1")) == 6  # the replays have failed again
    (operation,) = (await harness.control(f"GET {OPERATIONS}")).json()
    assert (operation["state"], operation["done"], operation["total"]) == ("running", 3, 6)

    result = (await replay).json()
    await harness.settle()
    assert (result["done"], result["remaining"], result["error"], len(orders.app.requests)) == (6, 0, None, 12)
    (operation,) = (await harness.control(f"GET {OPERATIONS}")).json()
    assert (operation["state"], operation["examined"]) == ("finished", 6)


async def test_stopped_replay_reports_what_it_has_not_reached(harness: Harness):
    (await fail_jobs(harness, 6)).app.respond_with(200)
    body = {"all": True, "rate": 1, "operation": "mine"}
    replay = asyncio.ensure_future(harness.control("POST /v1/dead/orders.v1/replay", json=body))
    await asyncio.sleep(1.5)

    assert (await harness.control(f"DELETE {OPERATIONS}/mine")).status == 204

    result = (await replay).json()
    assert (result["done"], result["remaining"], result["error"]) == (2, 4, "it was stopped")
    assert len(await harness.dead_letters("orders.v1")) == 4
    assert (await harness.control(f"DELETE {OPERATIONS}/mine")).status == 404


async def test_another_replica_sees_and_stops_an_operation(harness: Harness):
    (await fail_jobs(harness, 9)).app.respond_with(200)
    replay = asyncio.ensure_future(harness.control("POST /v1/dead/orders.v1/replay", json={"all": True, "rate": 1}))
    await asyncio.sleep(2.5)
    other = DeadLetterOperations(harness.store.named_values, harness.clock)

    (progress,) = await other.list_recent("orders.v1")
    assert await other.stop("orders.v1", progress.id)

    assert (await replay).json()["error"] == "it was stopped"
    await harness.settle()
    assert [each.state for each in await other.list_recent("orders.v1")] == ["stopped"]


async def duplicate_dead_letter(harness: Harness, queue="meshq.orders.v1.dead", user="orders"):
    result = await (await harness.broker_client()).browse("meshq.orders.v1.dead", 1)
    (delivery,) = result.deliveries
    copy = Publication(
        exchange="",
        routing_key=queue,
        body=delivery.body,
        message_id=delivery.message_id,
        kind="dead",
        reply_to=delivery.reply_to,
    )
    await result.release()
    await harness.publish_raw(copy, user)


@pytest.mark.parametrize("mention_count", [1, 2])
async def test_identical_dead_letters_share_a_body_until_the_last_is_dropped(harness: Harness, tmp_path, mention_count):
    harness.blob_url = tmp_path.as_uri()
    (await harness.start("orders")).app.respond_with(422)
    await (await harness.start_client("shop", MESHQ_MAX_BODY="64KiB")).send("orders", body=bytes(100_000))
    await asyncio.sleep(3)
    await duplicate_dead_letter(harness)
    first, _ = await harness.dead_letters("orders.v1")

    result = await harness.control("POST /v1/dead/orders.v1/drop", json={"ids": [first["ref"]] * mention_count})

    assert (result.json()["done"], result.json()["missing"]) == (mention_count, [])
    assert len(await harness.dead_letters("orders.v1")) == 2 - mention_count
    assert (tmp_path / "default" / first["bodyObject"]).exists() == (mention_count == 1)


@pytest.mark.parametrize("topic", ["orders.v1", "lost"])
async def test_a_body_stays_while_a_dead_letter_in_another_queue_needs_it(harness: Harness, tmp_path, topic):
    harness.blob_url = tmp_path.as_uri()
    (await harness.start("orders")).app.respond_with(422)
    await (await harness.start_client("shop", MESHQ_MAX_BODY="64KiB")).send("orders", body=bytes(100_000))
    await asyncio.sleep(3)
    (dead_letter,) = await harness.dead_letters("orders.v1")
    await duplicate_dead_letter(harness, "meshq.lost", user="shop")
    body = tmp_path / "default" / dead_letter["bodyObject"]

    first = await harness.control(f"POST /v1/dead/{topic}/drop", json={"all": True, "limit": 1})
    assert (first.json()["done"], body.exists()) == (1, True)

    last = await harness.control("POST /v1/dead/orders.v1/drop", json={"all": True})
    assert (last.json()["done"], body.exists()) == (1, False)


async def test_dead_letters_that_another_reader_was_holding_count_as_left_over(harness: Harness):
    await fail_jobs(harness, 6)
    held = await (await harness.broker_client()).browse("meshq.orders.v1.dead", 6)
    drop = asyncio.ensure_future(harness.control("POST /v1/dead/orders.v1/drop", json={"all": True, "limit": 2}))
    await asyncio.sleep(1)

    await held.release()

    result = (await drop).json()
    assert (result["done"], result["remaining"]) == (2, 4)


async def test_other_topics_unroutable_messages_do_not_count_as_left_over(harness: Harness):
    await fail_jobs(harness, 2)
    await harness.publish_raw(
        Publication(exchange="", routing_key="meshq.lost", body=b"", message_id="m", kind="event"), "a"
    )
    assert (await harness.cli("dead", "drop", "orders", "--all", "--limit", "2")).out == "2 dropped\n"


async def test_pages_list_each_dead_letter_once(harness: Harness):
    await fail_jobs(harness, 5)
    pages = [await harness.control(f"GET /v1/dead/orders.v1?limit=2&offset={offset}") for offset in (0, 2, 4)]
    assert [row["path"] for page in pages for row in page.json()] == ["/0", "/1", "/2", "/3", "/4"]
    assert [page.headers["Meshq-Remaining"] for page in pages] == ["3", "1", "0"]


async def test_show_prints_all_named_dead_letters_and_fails_for_a_missing_one(harness: Harness):
    await fail_jobs(harness, 12)
    refs = [row["ref"] for row in await harness.dead_letters("orders.v1")]
    result = await harness.cli("dead", "show", "orders", *refs, "dl:00", "-o", "json")
    assert (result.code, len(json.loads(result.out))) == (1, 12)
    assert "no dead letter dl:00" in result.err


async def test_replay_with_a_rate_outlasts_another_reader(harness: Harness):
    (await fail_jobs(harness, 4)).app.respond_with(200)
    replay = asyncio.ensure_future(harness.control("POST /v1/dead/orders.v1/replay", json={"all": True, "rate": 1}))
    await asyncio.sleep(1.5)
    held = await (await harness.broker_client()).browse("meshq.orders.v1.dead", 1)
    await asyncio.sleep(25)
    await held.release()
    result = (await replay).json()
    assert (result["done"], result["error"]) == (4, None)


async def test_shutdown_stops_a_replay_and_reports_its_result(harness: Harness):
    (await fail_jobs(harness, 9)).app.respond_with(200)
    async with await harness.start_control_replica(gets_requests=True):
        replay = asyncio.ensure_future(harness.control("POST /v1/dead/orders.v1/replay", json={"all": True, "rate": 1}))
        await asyncio.sleep(2.5)
    result = (await replay).json()
    assert (result["done"], result["remaining"], result["error"]) == (3, 6, "it was stopped")
