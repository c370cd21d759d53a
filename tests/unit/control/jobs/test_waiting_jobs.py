"""Operators see and control the jobs that wait outside their work queue."""

import asyncio
import math

import pytest

from meshq.core.jobs.record import JobQuery, JobRecord, JobState
from meshq.core.jobs.updates import Cancel, Defer, Report
from meshq.core.protocol.message_codec import decode
from meshq.interfaces import StoreUnavailableError
from meshq.messaging.jobs.record_commands import build_deferral
from meshq.scaling.signals import get_gauge_values
from meshq.store.jobs.records import RedisJobStore
from tests.support.harness import Harness, Pod


async def start_backlog(harness: Harness) -> tuple[Pod, Pod, list[str]]:
    """Return the pods of `shop` and `ocr`, and the IDs of one retrying, three limited and one scheduled job."""
    ocr = await harness.start("ocr")
    shop = await harness.start_client("shop")
    await harness.set_route("ocr", limits=[{"rate": "1/m"}])
    job_ids = [await shop.send("ocr@1")]
    (await ocr.app.next_request()).respond(503, headers={"Retry-After": "100"})
    job_ids += [await shop.send("ocr@1", "POST /page", headers={"Meshq-Label": "tenant=acme"}) for _ in range(3)]
    job_ids.append(await shop.send("ocr@1", headers={"Meshq-Delay": "100s"}))
    await asyncio.sleep(1)
    return shop, ocr, job_ids


async def read_counts(harness: Harness) -> tuple[str, ...]:
    """Return the columns QUEUED, LIMITED and DELAYED of `meshq queues`."""
    _, row = (await harness.cli("queues", "ocr@1")).out.splitlines()
    return tuple(row.split()[1:4])


async def test_queues_and_gauges_count_waiting_jobs_until_they_are_cancelled(harness: Harness) -> None:
    shop, _, job_ids = await start_backlog(harness)
    sampler = harness.sampler(job_store=harness.store.jobs)
    await asyncio.sleep(6)
    await sampler.evaluate()
    gauges = get_gauge_values(sampler.get_signal("ocr.v1"))
    assert (gauges["limited_jobs"], gauges["delayed_jobs"]) == (3, 2)
    assert await read_counts(harness) == ("0", "3", "2")

    for job_id in job_ids[:2]:
        await shop.api(f"DELETE /v1/jobs/{job_id}")

    assert await read_counts(harness) == ("0", "2", "1")
    with harness.faults.outage("store"):
        assert await read_counts(harness) == ("0", "-", "-")
        assert "the counts may be too low" in (await harness.cli("queues")).err


async def test_limited_jobs_of_all_callers_count_toward_the_backlog_limit(harness: Harness) -> None:
    await start_backlog(harness)
    await harness.set_route("ocr", limits=[{"rate": "1/m"}], backlogLimit=4)
    mail = await harness.start_client("mail")
    await mail.send("ocr")
    await asyncio.sleep(5)

    assert (await mail.call("ocr", "POST /", headers={"Meshq-Async": "1"})).error == "overloaded"


@pytest.mark.slow
async def test_purge_cancels_the_waiting_jobs_of_only_its_version(harness: Harness) -> None:
    shop, ocr, job_ids = await start_backlog(harness)
    await harness.start("ocr", "2.0.0")
    other_id = await shop.send("ocr@2", headers={"Meshq-Delay": "1h"})
    await asyncio.sleep(1)

    for method in ("GET", "POST"):
        assert (await harness.control(f"{method} /v1/purge/ocr@1")).json()["messages"] == 5

    assert {(await shop.result(job_id)).status for job_id in job_ids} == {410}
    assert (await shop.result(other_id)).status == 202
    await asyncio.sleep(130)
    assert len(ocr.app.requests) == 1


async def test_waiting_jobs_block_retirement_until_they_are_purged(harness: Harness) -> None:
    _, ocr, _ = await start_backlog(harness)
    await ocr.terminate()

    refusal = await harness.control("POST /v1/retire/ocr@1", json={"force": True})
    assert "3 limited jobs" in refusal.json()["detail"]
    assert "2 delayed jobs" in refusal.json()["detail"]
    for method in ("GET", "POST"):
        assert (await harness.control(f"{method} /v1/purge/ocr")).json()["messages"] == 5

    assert (await harness.control("POST /v1/retire/ocr@1", json={"force": True})).status == 200
    assert [stats.queue for stats in await harness.list_queues() if ".ocr." in stats.queue] == []


async def test_count_fails_instead_of_omitting_jobs_while_the_store_reconnects(harness: Harness) -> None:
    """The store's second connection works immediately. A count of 0 would let meshq delete queues and bodies."""
    _, _, job_ids = await start_backlog(harness)
    store = harness.connect_store()
    with harness.faults.outage("store"), pytest.raises(StoreUnavailableError):
        await store.jobs.get_job("ocr", "shop", job_ids[0])

    with pytest.raises(StoreUnavailableError):
        await store.jobs.count_waiting_jobs(JobQuery(), harness.now_ms)


async def test_caller_outside_the_allow_list_cannot_feign_waiting_jobs(harness: Harness) -> None:
    ocr = await harness.start("ocr")
    await harness.set_route("ocr", allow=["shop"])
    await ocr.terminate()
    await harness.store.jobs.update_jobs("ocr", "evil", {"forged": Defer(limit="rate 1/s", major=1)})

    assert await read_counts(harness) == ("0", "0", "0")
    assert (await harness.control("POST /v1/retire/ocr@1", json={"force": True})).status == 200


async def test_held_jobs_start_one_replica_from_zero(harness: Harness) -> None:
    _, ocr, _ = await start_backlog(harness)
    await ocr.terminate()
    sampler = harness.sampler(initially_zero={"ocr.v1"})
    for _ in range(3):
        await asyncio.sleep(5)
        await sampler.evaluate()

    decision = sampler.get_signal("ocr.v1").decision
    assert decision.desired == 1
    assert "jobs are waiting for a limit" in decision.reason


async def test_deferral_restores_a_lost_record_but_keeps_a_cancellation(harness: Harness) -> None:
    shop, _, job_ids = await start_backlog(harness)
    (request,) = decode(next(each.body for each in shop.broker.published if each.message_id == job_ids[1]))
    record = await harness.store.jobs.get_job("ocr", "shop", request.id)
    deferral = build_deferral(request, "meshq.ocr.v1.work", record.limit)

    await harness.store.jobs.update_jobs("ocr", "shop", {"lost": deferral})
    assert await harness.store.jobs.get_job("ocr", "shop", "lost") == record

    await harness.store.jobs.update_jobs("ocr", "shop", {"lost": Cancel(cancelled_by="caller")})
    replies = await harness.store.jobs.update_jobs("ocr", "shop", {"lost": deferral})
    assert replies["lost"].record.state == JobState.CANCELLED


async def test_children_are_cancelled_by_a_purge_of_their_parent_but_not_by_a_forged_record(harness: Harness) -> None:
    documents = await harness.start("documents")
    ocr = await harness.start("ocr")
    await ocr.send("documents")
    parent = await documents.app.next_request()
    child_id = await documents.send("ocr", headers={"Meshq-Parent": parent.id, "Meshq-Delay": "1h"})
    parent.respond(503, headers={"Retry-After": "600"})

    forgery = Report(state=JobState.CANCELLED, has_children=True)
    await harness.store.jobs.update_jobs("documents", "evil", {parent.id: forgery})
    await asyncio.sleep(3)
    assert (await documents.result(child_id)).status == 202

    await harness.control("POST /v1/purge/documents")
    await asyncio.sleep(3)
    assert (await documents.result(child_id)).status == 410


async def test_children_are_cancelled_without_an_instance_of_their_parent_despite_failed_reads(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    documents = await harness.start("documents", MESHQ_APP_CONCURRENCY="2")
    shop = await harness.start_client("shop")
    await harness.control_port()
    parent_ids = [await shop.send("documents") for _ in range(2)]
    for parent in await documents.app.next_requests(2):
        child_id = await documents.send("documents", headers={"Meshq-Parent": parent.id, "Meshq-Delay": "1h"})
    with harness.faults.outage("store", documents):  # a killed process makes no last writes
        await documents.kill()

    for parent_id in parent_ids:
        await shop.api(f"DELETE /v1/jobs/{parent_id}")
    get_job = RedisJobStore.get_job

    failures = {parent_ids[0]: math.inf, parent_ids[1]: 1}

    async def get_job_or_fail(store: RedisJobStore, service: str, caller: str, job_id: str) -> JobRecord | None:
        if failures.get(job_id):
            failures[job_id] -= 1
            raise StoreUnavailableError("WRONGTYPE")
        return await get_job(store, service, caller, job_id)

    monkeypatch.setattr(RedisJobStore, "get_job", get_job_or_fail)
    await asyncio.sleep(5)
    assert (await harness.control(f"GET /v1/jobs/{child_id}")).json()["state"] == "cancelled"


async def test_child_that_follows_its_parents_cancellation_is_cancelled_before_its_sender_can_die(
    harness: Harness,
) -> None:
    documents = await harness.start("documents")
    shop = await harness.start_client("shop")
    parent_id = await shop.send("documents")
    await documents.app.next_request()
    await shop.api(f"DELETE /v1/jobs/{parent_id}")

    child_id = await documents.send("documents", headers={"Meshq-Parent": parent_id, "Meshq-Delay": "1h"})
    with harness.faults.outage("store", documents):
        await documents.kill()

    assert (await harness.control(f"GET /v1/jobs/{child_id}")).json()["state"] == "cancelled"
