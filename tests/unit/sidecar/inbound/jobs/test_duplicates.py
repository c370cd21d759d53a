"""A job with an idempotency key has one lease and one result, and its success outlasts its record."""

import asyncio
from base64 import b64encode
from collections import Counter
from contextlib import nullcontext

import pytest

from meshq import Context, Service
from meshq.core.delivery.retention import DAY_SECONDS, RetentionLimits
from meshq.testing import TestMesh
from tests.support.harness import Harness, Pod

KEY = {"Idempotency-Key": "order-7"}
GENERATED_KEY = KEY | {"Meshq-Idempotency-Generated": "1"}
OTHER_ID = {"Meshq-Callback": "/done"}
"""A submission with another callback has an ID of its own."""
WAIT = {"Prefer": "respond-async, wait=30"}


async def start_pods(harness: Harness) -> tuple[Pod, Pod]:
    harness.retention = RetentionLimits(max_finished_jobs=1, min_finished_jobs=1, result_ttl=1, evicted_job_ttl=1)
    billing, shop = await harness.start("billing", MESHQ_APP_CONCURRENCY="4"), await harness.start("shop")
    shop.app.respond_with(200)
    return billing, shop


async def succeed(billing: Pod, shop: Pod, headers: dict[str, str] = KEY) -> str:
    job_id = await shop.send("billing", "POST /pay", headers=headers)
    (await billing.app.next_request()).respond(201, b"receipt")
    await asyncio.sleep(0.1)
    return job_id


async def evict(harness: Harness, billing: Pod, shop: Pod, job_id: str) -> None:
    await succeed(billing, shop, headers={})
    billing.app.requests.pop()
    await asyncio.sleep(2)
    assert await harness.store.jobs.get_job("billing", "shop", job_id) is None


def list_claims(harness: Harness) -> list[bytes]:
    return [key for key, value in harness.redis.keyspace.values.items() if b":dedup:" in key and " job:" in repr(value)]


async def test_result_is_the_only_copy_of_the_response(harness: Harness) -> None:
    billing, shop = await start_pods(harness)
    await succeed(billing, shop)

    copies = [key for key, value in harness.redis.keyspace.values.items() if b"receipt" in repr(value).encode()]
    assert [key.rpartition(b":")[2] for key in copies] == [b"result"]


@pytest.mark.parametrize("headers", [WAIT, WAIT | OTHER_ID, {}], ids=["same job", "other job", "call"])
@pytest.mark.parametrize("is_running", [False, True])
async def test_duplicate_gets_the_result(harness: Harness, headers: dict[str, str], is_running: bool) -> None:
    billing, shop = await start_pods(harness)
    await shop.send("billing", "POST /pay", headers=KEY)
    original = await billing.app.next_request()
    if not is_running:
        original.respond(201, b"receipt")
        await harness.settle()

    duplicate = shop.call("billing", "POST /pay", headers=KEY | headers)
    if is_running:
        await asyncio.sleep(0.5)
        original.respond(201, b"receipt")

    assert ((await duplicate).status, (await duplicate).body, billing.app.requests) == (201, b"receipt", [original])


async def test_other_job_that_has_waited_for_a_slot_does_not_run_beside_the_retry(harness: Harness) -> None:
    billing = await harness.start("billing", MESHQ_APP_CONCURRENCY="1")
    busy = await harness.start("billing", "2.0.0", MESHQ_APP_CONCURRENCY="1", MESHQ_ORDERED="true")
    shop = await harness.start("shop")
    await shop.send("billing@1", "POST /pay", headers=KEY)
    original = await billing.app.next_request()
    duplicate = await shop.send("billing@2", "POST /pay", headers=KEY | OTHER_ID | {"Meshq-Key": "a"})
    await shop.send("billing@2", "POST /report", headers={"Meshq-Key": "b"})
    report = await busy.app.next_request()
    original.respond(503)
    retry = await billing.app.next_request()

    report.respond()
    await asyncio.sleep(1)
    retry.respond(201, b"receipt")
    await asyncio.sleep(2)

    assert (busy.app.requests, (await shop.result(duplicate)).body) == ([report], b"receipt")


@pytest.mark.parametrize("key", [KEY, GENERATED_KEY], ids=["own key", "generated key"])
async def test_key_keeps_the_status_of_a_job_whose_record_is_gone(harness: Harness, key: dict[str, str]) -> None:
    billing, shop = await start_pods(harness)
    job_id = await succeed(billing, shop, key)
    finished_at = (await shop.job(job_id))["finishedAt"]
    await evict(harness, billing, shop, job_id)

    response = await shop.call("billing", "POST /pay", headers=key | WAIT)

    job = await shop.job(job_id)
    assert (response.error, response.headers["Meshq-Job-State"]) == ("response-not-stored", "succeeded")
    assert (job["state"], job["status"], job["finishedAt"]) == ("succeeded", 201, finished_at)
    assert (len(billing.app.requests), await harness.dead_letters("billing.v1")) == (1, [])


async def test_key_keeps_the_digest_of_a_job_whose_record_is_gone(harness: Harness) -> None:
    billing, shop = await start_pods(harness)
    await evict(harness, billing, shop, await succeed(billing, shop))

    assert (await shop.call("billing", "POST /pay", headers=KEY | WAIT, body=b"other")).error == "key-reused"


async def test_other_job_without_a_result_fails_and_runs_only_if_it_is_replayed(harness: Harness) -> None:
    billing, shop = await start_pods(harness)
    await evict(harness, billing, shop, await succeed(billing, shop))
    billing.app.respond_with(200)

    duplicate = await shop.send("billing", "POST /pay", headers=KEY | OTHER_ID)
    assert [letter["reason"] for letter in await harness.dead_letters("billing.v1")] == ["response-not-stored"]
    assert len(billing.app.requests) == 1
    await harness.cli("dead", "replay", duplicate)
    await harness.settle()

    assert ((await shop.job(duplicate))["state"], len(billing.app.requests)) == ("succeeded", 2)
    assert list_claims(harness) == []


async def test_job_that_has_succeeded_with_an_expired_key_gets_the_result_of_the_new_work(harness: Harness) -> None:
    billing, shop = await harness.start("billing"), await harness.start("shop")
    shop.app.respond_with(200)
    await succeed(billing, shop, KEY | OTHER_ID)
    await asyncio.gather(billing.stop(), shop.stop())
    await asyncio.sleep(DAY_SECONDS + 1)
    billing, shop = await harness.start("billing"), await harness.start("shop")
    await succeed(billing, shop)

    duplicate = await shop.send("billing", "POST /pay", headers=KEY | OTHER_ID)

    assert ((await shop.result(duplicate)).body, len(billing.app.requests)) == (b"receipt", 1)


async def test_dropped_duplicate_of_a_failed_job_leaves_no_claim(harness: Harness) -> None:
    billing, shop = await start_pods(harness)
    await shop.send("billing", "POST /pay", headers=KEY)
    original = await billing.app.next_request()
    await shop.send("billing", "POST /pay", headers=KEY | {"Meshq-Delay": "3s"})
    await asyncio.sleep(2)

    original.respond(422)
    await asyncio.sleep(2)

    assert (billing.app.requests, list_claims(harness)) == ([original], [])


async def test_key_is_free_as_soon_as_its_job_has_failed(harness: Harness) -> None:
    billing, shop = await start_pods(harness)
    await shop.send("billing", "POST /pay", headers=KEY)
    (await billing.app.next_request()).respond(422)
    await asyncio.sleep(0.1)

    assert [key for key in harness.redis.keyspace.values if b":dedup:" in key] == []


@pytest.mark.parametrize("headers", [WAIT | OTHER_ID, {}], ids=["other job", "call"])
async def test_duplicate_gets_the_result_if_the_claim_was_never_ended(
    harness: Harness, headers: dict[str, str]
) -> None:
    billing, shop = await start_pods(harness)
    with harness.faults.outage("store", billing, method="complete_key"):
        await succeed(billing, shop)
        await billing.kill()
    other = await harness.start("billing")

    response = await shop.call("billing", "POST /pay", headers=KEY | headers)

    assert (response.body, other.app.requests) == (b"receipt", [])


@pytest.mark.slow
async def test_delayed_duplicate_does_not_run_after_its_key_and_record_have_expired() -> None:
    billing = Service("billing")
    runs = Counter[str]()

    @billing.post("/pay")
    async def pay(order: str) -> None:
        runs[order] += 1

    async with TestMesh() as mesh:
        await mesh.serve(billing)
        shop = mesh.client("shop")

        async def send(order: str, password: str = "a", delay: float | None = None) -> None:
            headers = {"Authorization": "Basic " + b64encode(f"ann:{password}".encode()).decode()}
            await shop.send(
                "billing", "POST /pay", params={"order": order}, idempotency_key=order, headers=headers, delay=delay
            )
            await mesh.advance(1)

        orders = [f"{password} {moment}" for password in "ab" for moment in ("before", "after")]
        for order in orders:
            password, moment = order.split()  # with another password, the duplicate has an ID of its own
            if moment == "after":
                await send(order)
            await send(order, password, delay=8 * DAY_SECONDS)
            if moment == "before":
                await send(order)
        await mesh.advance(8 * DAY_SECONDS + 60)
        assert runs == dict.fromkeys(orders, 1)

        for order in orders:
            await send(order)
        assert runs == dict.fromkeys(orders, 2), "a submission after the key's lifetime is new work"


async def test_retry_of_a_parent_gets_a_result_that_the_history_has_evicted(harness: Harness) -> None:
    billing, shop = await start_pods(harness)
    orders = await harness.start("orders")
    await shop.send("orders")
    attempt = await orders.app.next_request()
    child_headers = KEY | {"Meshq-Parent": attempt.id}
    child = await succeed(billing, orders, child_headers)
    attempt.respond(429, headers={"Retry-After": "5"})
    await harness.settle()
    await succeed(billing, orders, headers={})

    await orders.app.next_request()
    assert await orders.send("billing", "POST /pay", headers=child_headers) == child

    assert ((await orders.result(child)).body, len(billing.app.requests)) == (b"receipt", 2)


@pytest.mark.slow
async def test_retry_of_a_parent_does_not_repeat_a_child_whose_key_has_expired() -> None:
    orders = Service("orders")
    charges: list[float] = []

    @orders.post("/charge")
    async def charge() -> None:
        charges.append(mesh.now)

    @orders.post("/place")
    async def place(ctx: Context) -> None:
        await (await ctx.mesh.send("orders", "POST /charge")).result()
        if ctx.attempt == 1:
            raise ConnectionError("the warehouse is away")

    async with TestMesh() as mesh:
        await mesh.serve(orders, settings={"MESHQ_RETRY": "2:1h"})
        job = await mesh.client("shop").send("orders", "POST /place")
        await mesh.advance(10)
        await mesh.stop_service("orders")
        await mesh.advance(2 * DAY_SECONDS)
        await mesh.start_service("orders")
        await mesh.advance(60)

        assert ((await job.status()).attempt, len(charges)) == (2, 1)


async def test_nested_call_gets_the_result_of_the_job_that_an_earlier_attempt_has_sent(harness: Harness) -> None:
    billing, shop = await start_pods(harness)
    await succeed(billing, shop, GENERATED_KEY)

    response = await shop.call("billing", "POST /pay", headers=GENERATED_KEY | {"Meshq-Idempotency-Origin": "0" * 32})

    assert (response.body, len(billing.app.requests)) == (b"receipt", 1)


@pytest.mark.parametrize("is_acceptance_late", [False, True])
async def test_response_of_a_call_becomes_the_expired_result_of_its_duplicate_again(
    harness: Harness, is_acceptance_late: bool
) -> None:
    billing, shop = await harness.start("billing"), await harness.start_client("shop", MESHQ_RESULT_TTL="10s")
    billing.app.respond_with(201, b"receipt")
    await shop.call("billing", "POST /pay", headers=KEY)
    with harness.faults.fill_redis(0.66):  # so that the result lasts only for its guaranteed time
        job_id = await shop.send("billing", "POST /pay", headers=KEY)
        await asyncio.sleep(11)
    assert (await shop.result(job_id)).status == 410

    with harness.faults.outage("store", shop) if is_acceptance_late else nullcontext():
        await shop.send("billing", "POST /pay", headers=KEY)
        await asyncio.sleep(1)
    await asyncio.sleep(2)

    assert ((await shop.result(job_id)).body, len(billing.app.requests)) == (b"receipt", 1)
