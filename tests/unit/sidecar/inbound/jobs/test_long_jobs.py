"""Durable messages with a long timeout: they run once, and nothing waits behind them in a busy instance."""

import asyncio

import pytest

from meshq import Service
from meshq.core.jobs.allowances import PERMIT_LEASE_MS
from tests.support.harness import Harness, Pod

WORK = "meshq.orders.v1.work"


async def start_worker(harness: Harness, concurrency: int | None = 1, **settings: str) -> Pod:
    return await harness.start(
        "orders", MESHQ_APP_CONCURRENCY=str(concurrency or ""), MESHQ_PATHS="{/long: {timeout: 24h}}", **settings
    )


def list_running(pod: Pod) -> list[str]:
    return [request.id for request in pod.app.in_flight]


@pytest.mark.long  # simulates an hour of three sidecars
async def test_job_runs_once_for_longer_than_an_hour_and_a_drain_waits_for_it(harness: Harness) -> None:
    busy, checkout = await start_worker(harness), await harness.start_client("checkout")
    call_id = await checkout.send("orders", "POST /long", headers={"Idempotency-Key": "k"})
    request = await busy.app.next_request()
    idle = await start_worker(harness)
    await busy.api("POST /v1/self/drain")
    prestop_hook = busy.admin("GET /drained?timeout=24h")

    await asyncio.sleep(3700)
    assert not prestop_hook.done()
    request.respond(201)

    assert (await prestop_hook).status == 200
    assert (await checkout.result(call_id)).status == 201
    assert not idle.app.requests


@pytest.mark.slow
@pytest.mark.parametrize(("concurrency", "running"), [(1, 1), (5, 5), (None, 1)], ids=["one", "configured", "default"])
async def test_idle_instance_takes_the_jobs_that_a_busy_one_cannot_start(
    harness: Harness, concurrency: int | None, running: int
) -> None:
    busy, checkout = await start_worker(harness, concurrency), await harness.start_client("checkout")
    await checkout.send("orders")
    (await busy.app.next_request()).respond()
    await asyncio.sleep(1.1)  # the sidecar has measured a fast app, and has raised its prefetch

    for _ in range(running + 1):
        await checkout.send("orders", "POST /long")
    await asyncio.sleep(4)

    assert (len(list_running(busy)), await harness.depth(WORK)) == (running, (1, running))
    idle = await start_worker(harness)
    assert (await idle.app.next_request()).attempt == 1


async def test_backlog_of_long_jobs_is_fetched_in_order_as_slots_become_free(harness: Harness) -> None:
    orders, checkout = await start_worker(harness, 2), await harness.start_client("checkout")
    ids = [await checkout.send("orders", "POST /long") for _ in range(6)]

    for finished in range(4):
        await asyncio.sleep(30)
        assert (list_running(orders), await harness.depth(WORK)) == (ids[finished : finished + 2], (4 - finished, 2))
        orders.app.in_flight[0].respond()

    assert await orders.metric("meshq_requeued_total") == 0


async def test_slot_of_a_slow_job_is_reused_at_once(harness: Harness) -> None:
    orders, checkout = await start_worker(harness, 4), await harness.start_client("checkout")
    ids = [await checkout.send("orders", "POST /long") for _ in range(8)]
    await asyncio.sleep(10.1)
    orders.app.in_flight[0].respond()
    await asyncio.sleep(0.1)

    orders.app.in_flight[0].respond()
    await asyncio.sleep(0.1)
    assert list_running(orders) == ids[2:6]


async def test_cancelled_long_job_frees_its_slot(harness: Harness) -> None:
    orders, checkout = await start_worker(harness), await harness.start_client("checkout")
    first_id, second_id = [await checkout.send("orders", "POST /long") for _ in range(2)]
    await asyncio.sleep(30)

    await checkout.api(f"DELETE /v1/jobs/{first_id}")

    await harness.until(lambda: list_running(orders) == [second_id])


async def test_short_messages_use_the_slots_that_a_long_job_leaves_free(harness: Harness) -> None:
    orders, checkout = await start_worker(harness, 2), await harness.start_client("checkout")
    await checkout.send("orders", "POST /long")
    await orders.app.next_request()
    await asyncio.sleep(30)
    orders.app.respond_with(200)

    assert (await checkout.result(await checkout.send("orders"))).status == 200
    assert (await checkout.call("orders")).status == 200


async def test_instance_that_is_full_of_long_jobs_leaves_request_reply_calls_to_others(harness: Harness) -> None:
    busy, checkout = await start_worker(harness), await harness.start_client("checkout")
    await checkout.send("orders", "POST /long")
    job = await busy.app.next_request()
    idle = await start_worker(harness)
    idle.app.respond_with(200)
    await asyncio.sleep(4)

    assert [(await checkout.call("orders", headers={"Meshq-Timeout": "1s"})).status for _ in range(4)] == [200] * 4

    await idle.terminate()
    busy.app.respond_with(200)
    job.respond()
    assert (await checkout.call("orders")).status == 200


@pytest.mark.slow
async def test_duplicate_of_a_running_long_job_neither_starts_nor_blocks_an_idle_instance(harness: Harness) -> None:
    busy, checkout = await start_worker(harness), await harness.start_client("checkout")
    await checkout.send("orders", "POST /long", headers={"Idempotency-Key": "k"})
    original = await busy.app.next_request()
    idle = await start_worker(harness)
    duplicate_id = await checkout.send("orders", "POST /long", headers={"Idempotency-Key": "k"})
    next_id = await checkout.send("orders", "POST /long")

    await asyncio.sleep(10)
    assert list_running(idle) == [next_id]
    idle.app.in_flight[0].respond()
    await asyncio.sleep(200)  # longer than the lease on the key
    original.respond(201)
    await asyncio.sleep(10)

    assert (await checkout.result(duplicate_id)).status == 201
    assert (len(busy.app.requests), len(idle.app.requests)) == (1, 1)


@pytest.mark.slow
@pytest.mark.parametrize(("deadline", "seconds"), [("3s", 3), ("21m", 21 * 60)])
async def test_request_reply_call_with_a_long_app_timeout_ends_at_its_deadline(
    harness: Harness, deadline: str, seconds: int
) -> None:
    orders, checkout = await start_worker(harness), await harness.start_client("checkout")
    call = checkout.call("orders", "POST /long", headers={"Meshq-Timeout": deadline})
    request = await orders.app.next_request()

    assert (await call).status == 504
    assert harness.now - request.received_at == pytest.approx(seconds, abs=0.5)


async def test_timeout_of_an_sdk_subscription_replaces_the_app_timeout(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    orders = await harness.start_client("orders", MESHQ_APP_TIMEOUT="1s")
    service, finished = Service("orders", mesh=orders.sdk()), asyncio.Event()

    @service.on("files.uploaded", timeout=120)
    async def convert() -> None:
        await asyncio.sleep(100)
        finished.set()

    await orders.serve(service)
    await (await harness.start_client("files")).publish("files.uploaded")

    await asyncio.sleep(101)
    assert finished.is_set()
    assert "a shutdown interrupts its messages after 25 s" in caplog.text


async def test_job_keeps_its_permit_beyond_the_lease_also_after_an_idle_period(harness: Harness) -> None:
    orders = await start_worker(harness, concurrency=2)
    await harness.set_route("orders", limits=[{"concurrency": 1}])
    await orders.send("orders")
    (await orders.app.next_request()).respond()
    await asyncio.sleep(5)

    first, _ = [await orders.send("orders", "POST /long") for _ in range(2)]
    await asyncio.sleep(1.5 * PERMIT_LEASE_MS / 1000)

    assert list_running(orders) == [first]


@pytest.mark.parametrize("seconds", [1, 30])
async def test_closed_connection_after_a_long_attempt_suggests_the_write_timeout(
    harness: Harness, seconds: int
) -> None:
    orders, checkout = await harness.start("orders", MESHQ_RETRY="1"), await harness.start_client("checkout")
    job_id = await checkout.send("orders")
    request = await orders.app.next_request()

    await asyncio.sleep(seconds)
    request.reset()

    assert (b"WriteTimeout" in (await checkout.result(job_id)).body) is (seconds == 30)
