"""Durable delivery where features meet: idempotency keys, ordering, pauses, reconnections and shutdown."""

import asyncio

from tests.support.harness import Harness, Pod

KEY = {"Idempotency-Key": "k"}
ORDERED = {"Meshq-Key": "a"}


def list_targets(*pods: Pod) -> list[str]:
    requests = [request for pod in pods for request in pod.app.requests]
    return [request.target for request in sorted(requests, key=lambda request: request.received_at)]


async def start_with_waiting_job(harness: Harness) -> tuple[Pod, Pod, Pod]:
    """The first pod runs one job, and holds another that has an idempotency key. The second pod is idle."""
    busy = await harness.start("orders", MESHQ_APP_CONCURRENCY="1", MESHQ_ORDERED="1")
    checkout = await harness.start_client("checkout")
    await checkout.send("orders", "POST /slow")
    await checkout.send("orders", "POST /pay", headers=KEY | ORDERED)  # an ordered queue has a fixed prefetch
    idle = await harness.start("orders", MESHQ_ORDERED="1")
    idle.app.respond_with()
    return busy, idle, checkout


async def test_waiting_job_does_not_start_after_another_instance_has_completed_its_key(harness: Harness) -> None:
    busy, idle, checkout = await start_with_waiting_job(harness)
    with harness.faults.outage("store", busy):
        for _ in range(2):
            await checkout.send("orders", "POST /pay", headers=KEY)
        await asyncio.sleep(18)
    await asyncio.sleep(6)
    busy.app.in_flight[0].respond()
    await asyncio.sleep(1)
    assert list_targets(busy, idle).count("/pay") == 1


async def test_unstarted_job_of_a_disconnected_instance_starts_elsewhere_at_once(harness: Harness) -> None:
    busy, idle, _ = await start_with_waiting_job(harness)
    with harness.faults.outage("broker", busy):
        await asyncio.sleep(25)
        assert "/pay" in list_targets(idle)


async def test_unstarted_job_of_a_killed_instance_starts_elsewhere_at_once(harness: Harness) -> None:
    busy, idle, _ = await start_with_waiting_job(harness)
    await busy.kill()
    await asyncio.sleep(10)
    assert "/pay" in list_targets(idle)


async def test_callback_is_delivered_if_the_result_exceeds_the_max_body_of_the_caller(harness: Harness) -> None:
    orders, checkout = await harness.start("orders"), await harness.start("checkout", MESHQ_MAX_BODY="64KiB")
    orders.app.respond_with(200, bytes(100_000))
    await checkout.send("orders", headers={"Meshq-Callback": "/done"})
    await asyncio.sleep(1)
    assert list_targets(checkout) == ["/done"]


async def test_unexpected_store_error_does_not_dead_letter_a_job(harness: Harness) -> None:
    await harness.start("orders")
    checkout = await harness.start_client("checkout")
    with harness.faults.raise_error("store", "update_jobs", ValueError("unexpected reply")):
        await checkout.send("orders")
        await asyncio.sleep(1)
    harness.exceptions.clear()
    assert await harness.dead_letters("orders.v1") == []


async def test_stopping_sidecar_fetches_no_more_jobs(harness: Harness) -> None:
    orders, checkout = await harness.start("orders"), await harness.start_client("checkout")
    checkout.call("orders", "POST /", headers=KEY)
    request = await orders.app.next_request()
    with harness.faults.outage("store", orders), harness.faults.hold_deliveries(orders):
        request.respond()
        await harness.settle()
        stopping = harness.spawn(orders.stop())
        await asyncio.sleep(0.5)
        await checkout.send("orders")
        depth = await harness.depth("meshq.orders.v1.work")
        await stopping
    assert depth == (1, 0), "the call's response waits for Redis, and the job stays in the queue"
