"""Operators run a schedule now, and pause and resume it."""

import asyncio
from typing import Any

import pytest

from meshq.messaging.jobs.schedule_pauses import SchedulePause, sync_pause, write_pause
from tests.support.harness import Harness, Pod

MINUTELY = {"name": "compact", "cron": "* * * * *", "path": "/compact"}
YEARLY = MINUTELY | {"cron": "@yearly"}
PATH = "/v1/schedules/orders/compact"


async def start_orders(harness: Harness, schedule: dict[str, Any]) -> Pod:
    orders = await harness.start("orders")
    orders.app.respond_with(200)
    await harness.set_route("orders", allow=[], schedules=[schedule])
    return orders


async def read_schedule(harness: Harness) -> Any:
    (row,) = (await harness.control("GET /v1/schedules")).json()
    return row


async def test_manual_run_of_a_paused_schedule_is_sent_once_and_keeps_the_pause(harness: Harness) -> None:
    orders = await start_orders(harness, YEARLY | {"body": {"full": True}})
    await harness.cli("jobs", "pause-schedule", "orders", "compact", "--reason", "migration")

    result = await harness.cli("jobs", "run-schedule", "orders", "compact")
    sent_ms = harness.now_ms
    await asyncio.sleep(5)

    (run,) = orders.app.requests
    assert (run.target, run.json(), run.id[:12] in result.out) == ("/compact", {"full": True}, True)
    assert int(run.headers["Meshq-Scheduled-At"]) == pytest.approx(sent_ms, abs=1000)
    listing = (await harness.cli("jobs", "schedules")).out
    assert {"succeeded", "paused", "migration"} <= set(listing.split())


async def test_manual_run_is_rejected_until_the_queued_one_is_cancelled(harness: Harness) -> None:
    await (await start_orders(harness, YEARLY)).terminate()

    responses = await asyncio.gather(*(harness.control(f"POST {PATH}/run") for _ in range(3)))

    accepted, *rejected = sorted(responses, key=lambda response: response.status)
    job_id = accepted.json()["job"]
    assert [(each.status, job_id in each.json()["detail"]) for each in rejected] == [(409, True)] * 2
    assert (await harness.depth("meshq.orders.v1.work")).ready == 1
    await harness.control(f"DELETE /v1/jobs/{job_id}")
    assert (await harness.control(f"POST {PATH}/run")).status == 202


async def test_manual_run_needs_a_known_schedule_and_a_scheduler(harness: Harness) -> None:
    harness.control_options["runs_schedules"] = False
    await start_orders(harness, YEARLY)

    unknown = await harness.control("POST /v1/schedules/orders/compakt/run")
    disabled = await harness.control(f"POST {PATH}/run")

    assert (unknown.status, "compact" in unknown.json()["detail"]) == (404, True)
    assert (disabled.status, "MESHQ_SCHEDULES" in disabled.json()["detail"]) == (409, True)


async def test_pause_outlasts_a_restart_and_an_edit_and_missed_runs_are_not_made_up(harness: Harness) -> None:
    harness.control_options["runs_schedules"] = False
    orders = await start_orders(harness, YEARLY)
    async with await harness.start_control_replica():
        await harness.control(f"POST {PATH}/pause")
        await harness.set_route("orders", schedules=[MINUTELY])
        await asyncio.sleep(2)
    await harness.start_control_replica()
    await asyncio.sleep(60)
    assert (await read_schedule(harness))["nextRunAt"] is None

    assert "is active" in (await harness.cli("jobs", "resume-schedule", "orders", "compact")).out
    resumed_ms = harness.now_ms
    await asyncio.sleep(60)

    assert [int(run.headers["Meshq-Scheduled-At"]) > resumed_ms for run in orders.app.requests] == [True]


@pytest.mark.parametrize("fault", ["outage", "data loss"])
async def test_pause_holds_at_every_replica_during_a_redis_fault(harness: Harness, fault: str) -> None:
    orders = await start_orders(harness, MINUTELY)
    await harness.start_control_replica()
    await harness.control(f"POST {PATH}/pause")
    await asyncio.sleep(6)

    if fault == "outage":
        with harness.faults.outage("store"):
            await asyncio.sleep(60)
    else:
        harness.faults.lose_store_data()
        await asyncio.sleep(60)
    await asyncio.sleep(10)

    assert (orders.app.requests, "pause" in await read_schedule(harness)) == ([], True)


async def test_resumption_by_a_replica_whose_clock_is_behind_is_not_undone(harness: Harness) -> None:
    store = harness.store.named_values
    await write_pause(store, "orders", "compact", SchedulePause(changed_ms=2000, is_paused=True))
    known = await sync_pause(store, "orders", "compact", known=None)

    await write_pause(store, "orders", "compact", SchedulePause(changed_ms=1000))

    assert (known.is_paused, (await sync_pause(store, "orders", "compact", known)).is_paused) == (True, False)


async def test_schedule_can_be_paused_while_redis_is_full(harness: Harness) -> None:
    await start_orders(harness, YEARLY)

    with harness.faults.fill_redis(1):
        assert "pause" in (await harness.control(f"POST {PATH}/pause")).json()


async def test_removing_a_schedule_ends_its_pause(harness: Harness) -> None:
    await start_orders(harness, YEARLY)
    await harness.control(f"POST {PATH}/pause")

    for schedules in ([YEARLY], [], [YEARLY]):
        await harness.set_route("orders", schedules=schedules)
        await asyncio.sleep(2)

    assert "pause" not in await read_schedule(harness)
