"""Jobs and their results while the broker or the store is full."""

import asyncio
from pathlib import Path

import pytest

from meshq.control.jobs.history import TRIM_INTERVAL_SECONDS
from meshq.core.delivery.retention import RetentionLimits
from tests.support.harness import Harness


async def test_jobs_complete_during_a_broker_alarm(harness: Harness) -> None:
    shop = await harness.start_client("shop")
    orders = await harness.start("orders", MESHQ_APP_CONCURRENCY="1")
    orders.app.respond_with(200, b"done")
    job_ids = [await shop.send("orders", headers={"Meshq-Delay": "2s"}) for _ in range(10)]

    with harness.faults.broker_alarm():
        await asyncio.sleep(5)
        assert {(await shop.result(job_id)).body for job_id in job_ids} == {b"done"}
        assert await harness.depth("meshq.orders.v1.work") == (0, 0)


async def test_results_beyond_the_quota_go_to_the_object_store(harness: Harness, tmp_path: Path) -> None:
    harness.blob_url = tmp_path.as_uri()
    harness.retention = RetentionLimits(max_bytes=4000)
    shop, orders = await harness.start("shop"), await harness.start("orders")
    shop.app.respond_with(204)
    orders.app.respond_with(200, body := bytes(2800))

    for _ in range(3):
        job_id = await shop.send("orders", headers={"Meshq-Callback": "/done", "Accept-Encoding": "gzip"})
        assert (await shop.result(job_id)).body == body

    await asyncio.sleep(1)
    assert [request.body for request in shop.app.requests] == [body] * 3
    assert "accept-encoding" not in orders.app.requests[0].headers
    assert await asyncio.to_thread(lambda: [path for path in tmp_path.rglob("*") if path.is_file()])


async def test_full_redis_starts_no_job_but_stores_the_result_of_a_running_one(harness: Harness) -> None:
    shop, orders = await harness.start_client("shop"), await harness.start("orders")
    running_id = await shop.send("orders")
    request = await orders.app.next_request()

    with harness.faults.fill_redis(0.95):
        waiting_id = await shop.send("orders")
        request.respond(200, b"done")
        await asyncio.sleep(15)
        assert ((await shop.result(running_id)).body, len(orders.app.requests)) == (b"done", 1)
        for command in ("check", "instances"):
            assert "Redis is over 90% full" in (await harness.cli(command)).out, command

    request = await asyncio.wait_for(orders.app.next_request(), 5)
    request.respond(201)
    result = await shop.result(waiting_id)
    assert (result.status, result.headers["Meshq-Attempt"]) == (201, "1")
    await asyncio.sleep(15)
    assert "no problems detected" in (await harness.cli("check")).out


async def test_full_redis_shortens_only_the_default_retention_of_idle_services(harness: Harness) -> None:
    harness.retention = RetentionLimits(result_ttl=20, evicted_job_ttl=10)
    orders = await harness.start("orders")
    orders.app.respond_with(200)
    shop, mail = await harness.start_client("shop"), await harness.start_client("mail", MESHQ_RESULT_TTL="1h")
    await harness.control_port()
    old_id, explicit_id = await shop.send("orders"), await mail.send("orders")
    await asyncio.sleep(21)
    assert (await shop.result(old_id)).status == 200
    new_id = await shop.send("orders")
    await asyncio.sleep(1)

    harness.faults.fill_redis(0.8)
    await asyncio.sleep(TRIM_INTERVAL_SECONDS + 1)

    assert [(await shop.result(job_id)).status for job_id in (old_id, new_id)] == [404, 200]
    await asyncio.sleep(10 + TRIM_INTERVAL_SECONDS)
    assert ((await shop.result(new_id)).status, (await mail.result(explicit_id)).status) == (404, 200)


@pytest.mark.parametrize("how", ["DELETE", "purge"])
async def test_cancelled_job_that_the_history_has_evicted_lasts_for_its_retention_time(
    harness: Harness, how: str
) -> None:
    harness.retention = RetentionLimits(result_ttl=1, evicted_job_ttl=1, max_finished_jobs=0, min_finished_jobs=0)
    orders = await harness.start("orders")
    shop = await harness.start_client("shop", MESHQ_RESULT_TTL="30s")
    await orders.stop()
    job_id = await shop.send("orders")
    harness.faults.fill_redis(0.7)

    if how == "purge":
        await harness.cli("queues", "purge", "orders", "--yes")
    else:
        await shop.api(f"DELETE /v1/jobs/{job_id}")
        await harness.start("orders")

    await asyncio.sleep(25)
    assert (await shop.result(job_id)).status == 410
    await asyncio.sleep(10)
    assert (await shop.result(job_id)).status == 404


async def test_full_redis_forgets_a_cancelled_job_only_after_its_message_has_left_the_queue(harness: Harness) -> None:
    harness.retention = RetentionLimits(evicted_job_ttl=10, max_finished_jobs=0, min_finished_jobs=0)
    orders = await harness.start("orders")
    shop = await harness.start_client("shop")
    await harness.control_port()
    job_id = await shop.send("orders", headers={"Meshq-Delay": "100s"})
    await shop.api(f"DELETE /v1/jobs/{job_id}")
    harness.faults.fill_redis(0.8)

    await asyncio.sleep(105)
    assert (await shop.result(job_id)).status == 410
    await asyncio.sleep(10 + TRIM_INTERVAL_SECONDS)
    assert (await shop.result(job_id)).status == 404
    assert not orders.app.requests


async def test_full_redis_keeps_the_result_of_a_child_while_its_parent_waits(harness: Harness) -> None:
    harness.retention = RetentionLimits(result_ttl=1)  # so that the history evicts the children
    documents = await harness.start("documents", MESHQ_RESULT_TTL="6s")
    (await harness.start("ocr")).app.respond_with(200)
    harness.faults.fill_redis(0.8)
    await documents.send("documents")
    parent = {"Meshq-Parent": (await documents.app.next_request()).id}
    fast_id = await documents.send("ocr", headers=parent)
    slow_id = await documents.send("ocr", headers=parent | {"Meshq-Delay": "20s"})

    slow = await documents.api(f"GET /v1/jobs/{slow_id}/result", headers=parent | {"Prefer": "wait=30"})

    assert (slow.status, (await documents.result(fast_id)).status) == (200, 200)
    assert (await documents.api("GET /v1/jobs?service=ocr")).json()["jobs"] == []
