"""A cancellation by filter covers the jobs that the matching ones send meanwhile."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from meshq.core.jobs.record import JobListing, JobQuery
from meshq.store.jobs.search import RedisJobSearch
from tests.support.harness import Harness, Pod

ACME = {"Meshq-Label": "tenant=acme"}
DELAYED = {"Meshq-Delay": "1h"}


async def start_job(sender: Pod, worker: Pod, service: str, headers: dict[str, str]) -> tuple[str, Callable[[], Any]]:
    """Return the ID of a running job, and a function that lets it succeed."""
    job_id = await sender.send(service, headers=headers)
    request = await worker.app.next_request()
    return job_id, lambda: request.respond(200)


async def preview(harness: Harness, filters: str) -> str:
    """Return the request that confirms a preview."""
    target = f"/v1/job-cancellation?{filters}"
    before = (await harness.control(f"GET {target}")).json()["before"]
    await asyncio.sleep(0.1)
    return f"POST {target}&before={before}"


async def get_states(harness: Harness, *job_ids: str) -> list[str]:
    return [(await harness.control(f"GET /v1/jobs/{job_id}")).json()["state"] for job_id in job_ids]


@pytest.fixture
def run_after_scan(monkeypatch: pytest.MonkeyPatch):
    """Return a function that runs an action once, between a scan of the history and the use of its result."""
    list_jobs = RedisJobSearch.list_jobs
    pending = {}

    async def list_jobs_slowly(search: RedisJobSearch, query: JobQuery, now_ms: int) -> JobListing:
        page = await list_jobs(search, query, now_ms)
        for is_due in list(pending):
            if is_due(query):
                await pending.pop(is_due)()
        return page

    monkeypatch.setattr(RedisJobSearch, "list_jobs", list_jobs_slowly)
    return pending.__setitem__


async def test_descendants_of_a_job_that_finishes_after_the_preview_are_cancelled(harness: Harness) -> None:
    crm = await harness.start("crm")
    mail = await harness.start("mail")
    shop = await harness.start_client("shop")
    earlier_id, finish = await start_job(shop, crm, "crm", ACME)
    unrelated_id = await crm.send("mail", headers=DELAYED | {"Meshq-Parent": earlier_id})
    finish()
    await asyncio.sleep(1)
    parent_id, finish = await start_job(shop, crm, "crm", ACME)

    confirmation = await preview(harness, "service=crm")
    child_id, finish_child = await start_job(crm, mail, "mail", {"Meshq-Parent": parent_id})
    grandchild_id = await mail.send("mail", headers=DELAYED | {"Meshq-Parent": child_id})
    finish_child()
    finish()
    await asyncio.sleep(1)

    assert (await harness.control(confirmation)).json()["incomplete"] == []
    assert await get_states(harness, parent_id, grandchild_id, unrelated_id) == ["succeeded", "cancelled", "scheduled"]


@pytest.mark.parametrize("is_child", [False, True], ids=["match", "descendant"])
async def test_child_that_is_sent_behind_a_scan_is_cancelled(run_after_scan, harness: Harness, is_child: bool) -> None:
    crm = await harness.start("crm", MESHQ_APP_CONCURRENCY="2")
    sender_id, finish = await start_job(await harness.start_client("shop"), crm, "crm", ACME)
    confirmation = await preview(harness, "label=tenant=acme")
    if is_child:
        finish_parent = finish
        sender_id, finish = await start_job(crm, crm, "crm", {"Meshq-Parent": sender_id})
        finish_parent()
        await asyncio.sleep(1)
    child_ids = []

    async def send_and_finish() -> None:
        child_ids.append(await crm.send("crm", headers=DELAYED | {"Meshq-Parent": sender_id}))
        finish()
        await asyncio.sleep(1)

    run_after_scan(lambda query: query.is_child or not is_child, send_and_finish)

    assert (await harness.control(confirmation)).json()["incomplete"] == []
    assert await get_states(harness, sender_id, *child_ids) == ["succeeded", "cancelled"]


async def test_newer_matching_job_survives_and_fails_the_command(run_after_scan, harness: Harness) -> None:
    await harness.start("crm")
    shop = await harness.start_client("shop")
    job_ids = [await shop.send("crm", headers=ACME | DELAYED)]

    async def send() -> None:
        job_ids.append(await shop.send("crm", headers=ACME | DELAYED))

    run_after_scan(lambda query: query.labels, send)
    result = await harness.cli("jobs", "cancel", "--label=tenant=acme", "--yes")

    assert (result.code, "Did not cancel 1 other matching job" in result.out) == (1, True)
    assert await get_states(harness, *job_ids) == ["cancelled", "scheduled"]


async def test_command_waits_until_a_running_job_has_stopped(harness: Harness) -> None:
    job_id, _ = await start_job(await harness.start_client("shop"), await harness.start("crm"), "crm", ACME)

    assert (await harness.cli("jobs", "cancel", "--label=tenant=acme", "--yes")).code == 0
    assert await get_states(harness, job_id) == ["cancelled"]


async def test_command_fails_while_a_cancelled_job_may_be_running(harness: Harness) -> None:
    crm = await harness.start("crm")
    job_id, _ = await start_job(await harness.start_client("shop"), crm, "crm", ACME)

    with harness.faults.outage("store", crm):
        result = await harness.cli("jobs", "cancel", "--label=tenant=acme", "--yes")
        next_preview = (await harness.control("GET /v1/job-cancellation?label=tenant=acme")).json()

    assert (result.code, f"`meshq jobs show {job_id[:12]}`" in result.out) == (1, True)
    assert (next_preview["jobs"], len(next_preview["incomplete"])) == (0, 1)


async def test_unique_job_is_cancelled_only_if_a_matching_job_has_sent_it(harness: Harness) -> None:
    crm = await harness.start("crm")
    search = await harness.start("search")
    sender_id, finish = await start_job(await harness.start_client("shop"), crm, "crm", ACME)

    confirmation = await preview(harness, "service=crm")
    sent = {"Meshq-Parent": sender_id}
    waiting_id = await crm.send("search", headers=sent | DELAYED | {"Meshq-Unique-Key": "a"})
    unrelated_id = await crm.send("search", headers=ACME | DELAYED | {"Meshq-Unique-Key": "b"})
    running_id, finish_unique = await start_job(crm, search, "search", sent | {"Meshq-Unique-Key": "c"})
    child_id = await search.send("search", headers=DELAYED | {"Meshq-Parent": running_id})
    finish_unique()
    finish()
    await asyncio.sleep(1)

    assert (await harness.control(confirmation)).json()["incomplete"] == []
    assert await get_states(harness, waiting_id, child_id, unrelated_id) == ["cancelled", "cancelled", "scheduled"]
