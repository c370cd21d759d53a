"""A job whose outcome is lost becomes unknown, and a job that still waits does not."""

import asyncio
from pathlib import Path

import pytest

from meshq.core.jobs.allowances import PERMIT_LEASE_MS
from meshq_sidecar.outbound import lost_outcomes
from tests.support.harness import Harness

DETECTION_SECONDS = 19


@pytest.fixture(autouse=True)
def _shorten_minutes_to_seconds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lost_outcomes, "SWEEP_INTERVAL_SECONDS", lost_outcomes.SWEEP_INTERVAL_SECONDS / 60)


async def list_states(harness: Harness) -> dict[str, str]:
    return {job["id"]: job["state"] for job in (await harness.control("GET /v1/jobs")).json()["jobs"]}


@pytest.mark.slow
async def test_only_the_job_whose_outcome_is_lost_becomes_unknown_in_a_busy_service(harness: Harness) -> None:
    ocr = await harness.start("ocr", MESHQ_ORDERED="1", MESHQ_APP_TIMEOUT="10m", MESHQ_APP_CONCURRENCY="16")
    shop = await harness.start_client("shop")
    await harness.set_route("ocr", limits=[{"label": "tenant", "concurrency": 1}])
    expected = {await shop.send("ocr"): "unknown"}
    request = await ocr.app.next_request()
    await asyncio.sleep(1)
    with harness.faults.stop_replication():
        request.respond(200)
        await asyncio.sleep(1)
    for headers in ({"Meshq-Key": "a"}, {"Meshq-Label": "tenant=acme"}):
        for state in ("running", "queued"):
            expected[await shop.send("ocr", headers=headers)] = state
    expected[await shop.send("ocr", headers={"Meshq-Delay": "1h"})] = "scheduled"

    await asyncio.sleep(PERMIT_LEASE_MS / 1000 + DETECTION_SECONDS)  # the first job's permit is not released either

    assert await list_states(harness) == expected
    assert [(await shop.result(job_id)).status for job_id in expected] == [404, 202, 202, 202, 202, 202]


async def test_jobs_in_a_queue_or_in_the_spool_of_a_sibling_stay_queued(harness: Harness, tmp_path: Path) -> None:
    await (await harness.start("ocr")).terminate()
    await harness.start("mail")
    shop = await harness.start_client("shop", MESHQ_SPOOL_DIR=str(tmp_path / "shop"))
    await shop.send("ocr@1")
    sibling = await harness.start_client("shop", MESHQ_SPOOL_DIR=str(tmp_path / "sibling"), MESHQ_ACK="spool")
    harness.faults.hold_publishes(sibling)
    await sibling.send("mail")

    await asyncio.sleep(DETECTION_SECONDS)

    assert list((await list_states(harness)).values()) == ["queued", "queued"]


async def test_unknown_job_runs_if_its_message_appears(harness: Harness) -> None:
    ocr = await harness.start("ocr")
    shop = await harness.start_client("shop")
    with harness.faults.hold_deliveries(ocr):
        job_id = await shop.send("ocr")
        await asyncio.sleep(DETECTION_SECONDS + 10)
        assert await list_states(harness) == {job_id: "unknown"}
        shop.store.calls.clear()
        await asyncio.sleep(10)
        assert "list_jobs" not in shop.store.calls  # the sweeps have stopped
        assert (await shop.result(job_id)).status == 404

    (await ocr.app.next_request()).respond(201)
    await asyncio.sleep(1)

    assert (await shop.result(job_id)).status == 201


@pytest.mark.parametrize("is_retired", [False, True], ids=["has a backlog", "is retired"])
async def test_lost_outcome_is_detected_after_its_version_has_stopped(harness: Harness, is_retired: bool) -> None:
    old = await harness.start("ocr")
    shop = await harness.start_client("shop")
    expected = {await shop.send("ocr"): "unknown"}
    request = await old.app.next_request()
    await asyncio.sleep(1)
    with harness.faults.stop_replication():
        request.respond(200)
        await asyncio.sleep(1)
    await harness.start("ocr", "2.0.0")
    await harness.set_route("ocr", current=2)
    await old.terminate()
    if is_retired:
        await asyncio.sleep(11)
        assert (await harness.control("POST /v1/retire/ocr@1", json={"idleFor": "1s"})).status == 200
    else:
        expected[await shop.send("ocr@1")] = "queued"

    await asyncio.sleep(10 + DETECTION_SECONDS)

    assert await list_states(harness) == expected


@pytest.mark.slow
async def test_job_that_a_full_redis_could_not_list_becomes_unknown_if_its_outcome_is_lost(harness: Harness) -> None:
    ocr, shop = await harness.start("ocr"), await harness.start_client("shop")
    with harness.faults.fill_redis(0.89):
        job_id = await shop.send("ocr")
        request = await ocr.app.next_request()
        await asyncio.sleep(5)
        with harness.faults.stop_replication():
            request.respond(200)
            await asyncio.sleep(1)

    await asyncio.sleep(180)

    assert (await shop.result(job_id)).status == 404
