"""One tenant's backlog beyond the held jobs, or at `backlogLimit`, does not harm the others."""

import asyncio

import pytest

from meshq.core.jobs import levels
from meshq.interfaces import PrioritySupport
from meshq_sidecar.inbound.jobs.limits import held_queue, sorter
from tests.support.harness import Harness, Pod

pytestmark = pytest.mark.slow

TURNS = [{"label": "tenant"}]


@pytest.fixture(autouse=True)
def few_held_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(held_queue, "MAX_HELD_JOBS", 40)
    monkeypatch.setattr(held_queue, "SORTED_SHARE", 0.5)


async def start(harness: Harness, seconds: float = 2, **policy: object) -> tuple[Pod, Pod]:
    ocr = await harness.start("ocr", MESHQ_APP_CONCURRENCY="1")
    ocr.app.respond_with(200, after=seconds)
    shop = await harness.start_client("shop")
    await harness.set_route("ocr", **{"limits": TURNS, **policy})
    return shop, ocr


async def try_send(shop: Pod, tenant: str, count: int = 1, priority: str = "normal") -> list[int]:
    headers = {"Prefer": "respond-async", "Meshq-Label": f"tenant={tenant}", "Meshq-Priority": priority}
    return [(await shop.call("ocr", "POST /", headers=headers, body=tenant.encode())).status for _ in range(count)]


async def list_next_starts(harness: Harness, ocr: Pod, count: int) -> list[bytes]:
    first = len(ocr.app.requests)
    while len(ocr.app.requests) < first + count:  # noqa: ASYNC110 - it is virtual time
        await asyncio.sleep(1)
    return [request.body for request in ocr.app.requests[first : first + count]]


@pytest.mark.parametrize("priority", ["low", "normal", "high"])
async def test_new_tenant_passes_a_backlog_of_its_priority(harness: Harness, priority: str) -> None:
    shop, ocr = await start(harness)
    await try_send(shop, "huge", 200, priority)
    await asyncio.sleep(10)

    await try_send(shop, "small", 1, priority)

    assert b"small" in await list_next_starts(harness, ocr, 10)


async def test_scheduled_run_passes_a_backlog(harness: Harness) -> None:
    schedule = {"name": "compact", "cron": "* * * * *", "path": "/compact", "body": 1}
    shop, ocr = await start(harness, schedules=[schedule])
    await try_send(shop, "huge", 200)

    assert b"1" in await list_next_starts(harness, ocr, 40)


async def test_schedule_skips_while_its_run_waits_in_an_old_backlog_of_its_own_tenant(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sorter, "HALF_LIFE_SECONDS", 30)
    shop, _ = await start(harness, seconds=5)
    for _ in range(120):
        await shop.send("ocr")
    await asyncio.sleep(40)

    await harness.set_route("ocr", limits=TURNS, schedules=[{"name": "compact", "cron": "* * * * *", "path": "/c"}])
    for _ in range(8):  # these start before the run, although they were sent after it
        await try_send(shop, "small")
        await asyncio.sleep(30)

    jobs = (await harness.cli("jobs", "list", "ocr", "--state", "queued", "--limit", "200", "-o", "json")).json()
    assert [job["path"] for job in jobs].count("/c") == 1


async def test_replay_passes_a_backlog(harness: Harness) -> None:
    shop, ocr = await start(harness)
    ocr.app.respond_with(400)
    await try_send(shop, "small")
    await asyncio.sleep(5)
    ocr.app.respond_with(200, after=2)
    await try_send(shop, "huge", 200)
    await asyncio.sleep(10)

    await harness.control("POST /v1/dead/ocr.v1/replay", json={"all": True})

    assert b"small" in await list_next_starts(harness, ocr, 10)


async def test_steady_overload_does_not_starve_the_end_of_a_burst(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (levels, sorter):
        monkeypatch.setattr(module, "HALF_LIFE_SECONDS", 30)
    shop, ocr = await start(harness)
    await try_send(shop, "burst", 60)

    for _ in range(200):  # as fast as the app, but so slowly that its jobs keep a higher level
        await try_send(shop, "steady")
        await asyncio.sleep(2)

    bodies = [request.body for request in ocr.app.requests]
    assert bodies.count(b"burst") == 60
    assert bodies[:120].count(b"steady") >= 30


async def test_high_job_passes_the_levels_of_a_removed_limit(harness: Harness) -> None:
    shop, ocr = await start(harness)
    await ocr.api("POST /v1/self/pause")
    await try_send(shop, "earlier", 30)
    await harness.set_route("ocr", limits=[])

    await try_send(shop, "urgent", priority="high")
    await ocr.api("POST /v1/self/resume")

    assert await list_next_starts(harness, ocr, 1) == [b"urgent"]


async def test_older_broker_gets_no_levels(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    shop, ocr = await start(harness)
    await ocr.api("POST /v1/self/pause")
    monkeypatch.setattr(shop.broker, "priority_support", PrioritySupport.TWO_LEVELS)

    with harness.faults.hold_publishes(shop) as fault:
        harness.spawn(try_send(shop, "small"))
        await harness.settle()
        assert [each.publication.priority for each in fault.held] == [4]


async def test_tenants_with_few_jobs_are_accepted_until_a_tenth_above_the_backlog_limit(harness: Harness) -> None:
    shop, ocr = await start(harness, backlogLimit=100)
    await ocr.api("POST /v1/self/pause")
    await try_send(shop, "huge", 100)
    await asyncio.sleep(3)
    assert await try_send(shop, "huge") == [429]

    statuses = []
    for number in range(12):
        statuses += await try_send(shop, f"small{number}")
        await asyncio.sleep(3)

    assert statuses == [202] * 10 + [429] * 2


async def test_fast_import_stops_at_the_backlog_limit_between_two_readings(harness: Harness) -> None:
    shop, ocr = await start(harness, backlogLimit=500)
    await ocr.api("POST /v1/self/pause")

    statuses = []
    for _ in range(80):
        statuses += await try_send(shop, "huge", 9)
        await asyncio.sleep(0.1)

    assert statuses.count(202) == pytest.approx(500, abs=10)
    assert await try_send(shop, "small") == [202]


async def test_busy_tenant_is_not_rejected_while_the_service_keeps_up(harness: Harness) -> None:
    shop, _ = await start(harness, seconds=0.005, backlogLimit=30)

    statuses = []
    for _ in range(80):
        statuses += await try_send(shop, "huge", 5)
        await asyncio.sleep(0.1)

    assert set(statuses) == {202}


async def test_import_that_keeps_retrying_does_not_use_up_the_reserve(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(levels, "HALF_LIFE_SECONDS", 60)
    shop, ocr = await start(harness, backlogLimit=100)
    await ocr.api("POST /v1/self/pause")
    await try_send(shop, "huge", 100)
    await asyncio.sleep(3)

    statuses = []
    for _ in range(200):
        statuses += await try_send(shop, "huge")
        await asyncio.sleep(1)

    assert (set(statuses), await try_send(shop, "small")) == ({429}, [202])


async def test_busy_tenant_is_not_rejected_beside_a_backlog_that_has_stopped_growing(harness: Harness) -> None:
    shop, _ = await start(harness, seconds=0.005, backlogLimit=200, limits=[*TURNS, {"path": "/slow", "rate": "1/h"}])
    for _ in range(100):
        await shop.send("ocr", "POST /slow")
        await asyncio.sleep(0.1)
    await asyncio.sleep(6)

    statuses = []
    for _ in range(200):
        statuses += await try_send(shop, "busy")
        await asyncio.sleep(0.25)

    assert set(statuses) == {202}
