"""Jobs and their results while the broker or the store is full."""

import asyncio
from pathlib import Path

from meshq.core.delivery.idempotency import RetentionLimits
from meshq.interfaces import StoreFullError
from tests.support.harness import Harness


async def test_jobs_complete_during_a_broker_alarm(harness: Harness, tmp_path: Path) -> None:
    shop = await harness.start_client("shop")
    orders = await harness.start("orders", MESHQ_SPOOL_DIR=str(tmp_path), MESHQ_APP_CONCURRENCY="1")
    orders.app.respond_with(200, b"done")
    job_ids = [await shop.send("orders", headers={"Meshq-Delay": "2s"}) for _ in range(10)]

    with harness.faults.hold_publishes(orders) as in_transit:
        await harness.until(lambda: in_transit.held)
        in_transit.held.clear()  # these results can only arrive through the spool
        with harness.faults.broker_alarm():
            await asyncio.sleep(5)
            assert len(orders.app.requests) == len(job_ids)
            assert await harness.depth("meshq.orders.v1.work") == (0, 0)

    assert {(await shop.result(job_id)).body for job_id in job_ids} == {b"done"}


async def test_results_beyond_the_quota_go_to_the_object_store(harness: Harness, tmp_path: Path) -> None:
    harness.blob_url = tmp_path.as_uri()
    harness.retention = RetentionLimits(max_bytes=4000)
    shop, orders = await harness.start("shop", MESHQ_RESULT_TTL="20s"), await harness.start("orders")
    shop.app.respond_with(204)
    orders.app.respond_with(200, body := bytes(2800))

    for _ in range(3):
        job_id = await shop.send("orders", headers={"Meshq-Callback": "/done", "Accept-Encoding": "gzip"})
        assert (await shop.result(job_id)).body == body

    await asyncio.sleep(30)
    assert [request.body for request in shop.app.requests] == [body] * 3
    assert "accept-encoding" not in orders.app.requests[0].headers
    assert not await asyncio.to_thread(lambda: [path for path in tmp_path.rglob("*") if path.is_file()])


async def test_finished_job_does_not_become_pending_when_the_store_has_space_again(harness: Harness) -> None:
    harness.retention = RetentionLimits(max_tombstones=0)
    shop, orders = await harness.start_client("shop", MESHQ_RESULT_TTL="4s"), await harness.start("orders")
    orders.app.respond_with(200)
    with harness.faults.raise_error("store", "record_accepted", StoreFullError()):
        job_id = await shop.send("orders")
        await asyncio.sleep(6)

    await asyncio.sleep(2)
    assert await harness.store.get_request("shop", job_id) is None
