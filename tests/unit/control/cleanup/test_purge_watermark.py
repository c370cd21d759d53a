"""A purge also removes the messages that are outside their queue, and never one that arrives later."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from meshq.control.dead_letters.job_records import DeadLetterJobs
from meshq.store.jobs.search import RedisJobSearch
from tests.support.harness import Harness

SUBSCRIPTION = "a:paid@1=/a"
RETRY_LATER = {"Retry-After": "60"}


async def count_retrying(harness: Harness, service: str) -> int:
    rows = (await harness.control(f"GET /v1/queues?service={service}")).json()
    return sum(row["ready"] for row in rows if row["kind"] == "delay")


async def purge(harness: Harness, address: str) -> int:
    await asyncio.sleep(3)  # beyond the margin for clock error
    return int((await harness.control(f"POST /v1/purge/{address}")).json()["messages"])


async def test_retrying_event_is_counted_and_purged_after_its_instance_has_stopped(harness: Harness) -> None:
    orders = await harness.start("orders", MESHQ_SUBSCRIBE=SUBSCRIPTION)
    mail = await harness.start("mail", MESHQ_SUBSCRIBE=SUBSCRIPTION)
    await mail.publish("paid@1")
    for pod in (orders, mail):
        (await pod.app.next_request()).respond(503, headers=RETRY_LATER)
    await orders.terminate()
    assert await count_retrying(harness, "orders") == 1
    assert (await harness.control("GET /v1/purge/orders")).json()["messages"] == 1

    assert await purge(harness, "orders") == 1

    assert (await count_retrying(harness, "orders"), await count_retrying(harness, "mail")) == (0, 1)
    successor = await harness.start("orders", MESHQ_SUBSCRIBE=SUBSCRIPTION)
    await asyncio.sleep(80)
    assert (len(successor.app.requests), len(mail.app.requests)) == (0, 2)
    assert await count_retrying(harness, "mail") == 0


async def test_running_job_survives_although_its_lease_has_expired(harness: Harness) -> None:
    ocr = await harness.start("ocr", MESHQ_APP_CONCURRENCY="1")
    shop = await harness.start_client("shop")
    await shop.send("ocr", headers={"Idempotency-Key": "a"})
    request = await ocr.app.next_request()
    await ocr.api("PATCH /v1/self", json={"capacity": 0})  # so that a second submission stays in the queue
    await asyncio.sleep(1)
    await shop.send("ocr", headers={"Idempotency-Key": "a"})

    with harness.faults.outage("store", ocr):
        await asyncio.sleep(15)
        assert await purge(harness, "ocr") == 1
    await asyncio.sleep(15)

    assert ocr.app.in_flight == [request]


async def test_delayed_and_limited_jobs_without_a_record_are_cancelled(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    list_jobs = RedisJobSearch.list_jobs
    monkeypatch.setattr(
        RedisJobSearch, "list_jobs", lambda search, query, now: list_jobs(search, query._replace(caller="x"), now)
    )
    ocr = await harness.start("ocr")
    await harness.start("ocr", "2.0.0")  # so that the held queue is not purged
    shop = await harness.start_client("shop")
    await harness.set_route("ocr", limits=[{"rate": "1/m"}])
    await shop.send("ocr@1")
    (await ocr.app.next_request()).respond(200)
    job_ids = [await shop.send("ocr@1"), await shop.send("ocr@1", headers={"Meshq-Delay": "30s"})]

    assert await purge(harness, "ocr@1") == 0

    await asyncio.sleep(70)
    assert [(await shop.result(job_id)).status for job_id in job_ids] == [410, 410]
    assert len(ocr.app.requests) == 1


@pytest.mark.parametrize("loss", ["before the purge", "after the purge", "while its successor lacks Redis"])
async def test_job_of_a_dead_holder_is_cancelled(harness: Harness, loss: str) -> None:
    holder = await harness.start("ocr")
    shop = await harness.start_client("shop")
    job_id = await shop.send("ocr")
    await holder.app.next_request()
    successor = await harness.start("ocr")
    await asyncio.sleep(5)

    if loss == "before the purge":
        await holder.kill()
    await purge(harness, "ocr")
    await asyncio.sleep(5)
    if loss == "after the purge":
        await holder.kill()
    if loss == "while its successor lacks Redis":
        with harness.faults.outage("store", successor):
            await holder.kill()
            await asyncio.sleep(20)

    await asyncio.sleep(20)
    assert (await shop.result(job_id)).status == 410
    assert not successor.app.requests


async def test_duplicate_submission_does_not_revive_the_purged_job_of_a_dead_holder(harness: Harness) -> None:
    holder, shop = await harness.start("ocr"), await harness.start_client("shop")
    job_id = await shop.send("ocr", headers={"Idempotency-Key": "a"})
    await holder.app.next_request()
    await shop.send("ocr", headers={"Idempotency-Key": "a"})
    await asyncio.sleep(5)
    await holder.kill()
    await asyncio.sleep(40)
    successor = await harness.start("ocr")

    await purge(harness, "ocr")
    await asyncio.sleep(40)

    assert not successor.app.requests
    assert (await shop.result(job_id)).status == 410


async def test_replay_after_the_purge_runs_even_before_its_record_is_reopened(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DeadLetterJobs, "record_replay", AsyncMock())
    ocr = await harness.start("ocr", MESHQ_RETRY="1")
    shop = await harness.start_client("shop")
    job_id = await shop.send("ocr")
    (await ocr.app.next_request()).respond(500)
    await asyncio.sleep(5)
    await purge(harness, "ocr")
    await asyncio.sleep(5)

    await harness.cli("dead", "replay", "ocr@1", "--all")

    (await ocr.app.next_request()).respond(200)
    await asyncio.sleep(1)
    assert (await shop.result(job_id)).status == 200


async def test_older_events_that_arrive_after_the_purge_are_delivered_and_retried(harness: Harness) -> None:
    orders = await harness.start("orders", MESHQ_SUBSCRIBE=SUBSCRIPTION, MESHQ_RETRY="2:1s")

    async def respond(*statuses: int) -> None:
        for status in statuses:
            (await orders.app.next_request()).respond(status)

    await orders.publish("paid@1")
    await respond(503, 400)
    await orders.publish("paid@1", headers={"Meshq-Delay": "20s"})
    await purge(harness, "orders")

    await harness.control("POST /v1/dead/orders.v1/replay", json={"all": True})
    await respond(503, 200)
    await asyncio.sleep(20)
    await respond(503, 200)


async def test_job_that_moves_to_a_purged_version_is_delivered(harness: Harness) -> None:
    old = await harness.start("ocr")
    shop = await harness.start_client("shop")
    job_id = await shop.send("ocr")
    (await old.app.next_request()).respond(503, headers=RETRY_LATER)
    new = await harness.start("ocr", "2.0.0")
    await harness.set_route("ocr", current=2)
    await old.terminate()

    await purge(harness, "ocr@2")

    await asyncio.sleep(80)
    assert (await new.app.next_request()).id == job_id


async def test_purge_frees_the_key_of_an_ordered_event_during_its_backoff(harness: Harness) -> None:
    orders = await harness.start("orders", MESHQ_SUBSCRIBE="a:paid@1=/a:ordered")
    await orders.publish("paid@1", headers={"Meshq-Key": "k"}, body=b"purged")
    (await orders.app.next_request()).respond(503, headers={"Retry-After": "100"})
    orders.app.respond_with(200)
    await asyncio.sleep(5)

    await harness.control("POST /v1/purge/orders")
    await orders.publish("paid@1", headers={"Meshq-Key": "k"}, body=b"later")
    await asyncio.sleep(10)

    assert [request.body for request in orders.app.requests] == [b"purged", b"later"]


async def test_purge_drops_an_ordered_event_that_waits_for_redis(harness: Harness) -> None:
    orders = await harness.start("orders", MESHQ_SUBSCRIBE="a:paid@1=/a:ordered")
    orders.app.respond_with(200)

    with harness.faults.outage("store", orders):
        await orders.publish("paid@1", headers={"Meshq-Key": "k", "Idempotency-Key": "i"}, body=b"purged")
        await asyncio.sleep(5)
        await harness.control("POST /v1/purge/orders")
        await asyncio.sleep(10)
    await orders.publish("paid@1", headers={"Meshq-Key": "k"}, body=b"later")

    await harness.until(lambda: orders.app.requests)
    assert [request.body for request in orders.app.requests] == [b"later"]


async def test_purging_a_duplicate_submission_lets_the_running_job_finish(harness: Harness) -> None:
    ocr = await harness.start("ocr")
    shop = await harness.start_client("shop")
    job_id = await shop.send("ocr", headers={"Idempotency-Key": "a"})
    request = await ocr.app.next_request()
    await ocr.api("POST /v1/self/pause")
    await asyncio.sleep(1)
    await shop.send("ocr", headers={"Idempotency-Key": "a"})

    await purge(harness, "ocr")

    await asyncio.sleep(5)
    assert (await shop.result(job_id)).status == 202
    request.respond(201)
    assert (await shop.result(job_id)).status == 201
