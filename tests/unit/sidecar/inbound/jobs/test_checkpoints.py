"""Checkpoints: a job's handler saves its position, and a later attempt reads it."""

import asyncio
from itertools import pairwise
from typing import Any

import pytest
from pydantic import BaseModel

from meshq import Context, Problem, Service, SyncContext
from tests.support.harness import Harness, Pod


async def start_pods(harness: Harness, **settings: str) -> tuple[Pod, Pod]:
    return await harness.start("ocr", **settings), await harness.start_client("front")


async def save(pod: Pod, message_id: str, value: Any) -> int:
    return (await pod.api(f"PUT /v1/jobs/{message_id}/checkpoint", json=value)).status


async def load(pod: Pod, message_id: str) -> Any:
    response = await pod.api(f"GET /v1/jobs/{message_id}/checkpoint")
    assert response.status in (200, 204), response
    return response.json() if response.body else None


async def count_stored(harness: Harness) -> int:
    await asyncio.sleep(15)
    return sum(b":checkpoint:{ocr}:job:" in key for key in harness.redis.keyspace.values)


@pytest.mark.parametrize("end", ["retry", "crash", "drain", "replay"])
async def test_next_attempt_on_another_instance_reads_the_latest_checkpoint(harness: Harness, end: str) -> None:
    old, front = await start_pods(harness)
    job_id = await front.send("ocr")
    request = await old.app.next_request()
    assert await load(old, job_id) is None
    assert [await save(old, job_id, {"page": page}) for page in (7, 8)] == [204, 204]
    new = await harness.start("ocr", "1.1.0")
    await old.api("POST /v1/self/pause")
    if end == "crash":
        await old.kill()
    elif end == "drain":
        await old.terminate()
    else:
        request.respond(503 if end == "retry" else 422)
    if end == "replay":
        await harness.until(lambda: harness.dead_letters("ocr.v1"))
        await harness.cli("dead", "replay", job_id)

    request = await new.app.next_request()
    assert (await load(new, job_id), await count_stored(harness)) == ({"page": 8}, 1)
    request.respond(200)
    assert await count_stored(harness) == 0


async def test_checkpoint_is_deleted_when_a_job_is_cancelled_between_attempts(harness: Harness) -> None:
    ocr, front = await start_pods(harness, MESHQ_RETRY="2:5s")
    job_id = await front.send("ocr")
    request = await ocr.app.next_request()
    await save(ocr, job_id, 8)
    request.respond(503)
    await asyncio.sleep(1)
    await front.api(f"DELETE /v1/jobs/{job_id}")

    assert (await save(ocr, job_id, 9), await count_stored(harness)) == (404, 0)


async def test_new_submission_of_a_failed_job_starts_without_a_checkpoint(harness: Harness) -> None:
    ocr, front = await start_pods(harness, MESHQ_RETRY="2:1s")
    job_id = await front.send("ocr", headers={"Idempotency-Key": "a"})
    request = await ocr.app.next_request()
    await save(ocr, job_id, 8)
    request.respond(422)
    await asyncio.sleep(2)
    await front.send("ocr", headers={"Idempotency-Key": "a"})
    (await ocr.app.next_request()).respond(503)
    await ocr.app.next_request()

    assert await load(ocr, job_id) is None


async def test_duplicate_submission_that_takes_over_resumes_from_the_checkpoint(harness: Harness) -> None:
    old, front = await start_pods(harness)
    job_id = await front.send("ocr", headers={"Idempotency-Key": "a", "X-Copy": "original"})
    await old.app.next_request()
    await old.api("POST /v1/self/pause")
    await front.send("ocr", headers={"Idempotency-Key": "a", "X-Copy": "duplicate"})
    await asyncio.sleep(1)
    await save(old, job_id, 8)
    new = await harness.start("ocr")
    await old.kill()

    assert (await new.app.next_request()).headers["X-Copy"] == "duplicate"
    assert await load(new, job_id) == 8


async def test_unavailable_or_full_redis_keeps_the_earlier_checkpoint_and_says_so(harness: Harness) -> None:
    ocr, front = await start_pods(harness)
    job_id = await front.send("ocr")
    await ocr.app.next_request()
    await save(ocr, job_id, 7)

    with harness.faults.outage("store"):
        assert await save(ocr, job_id, 8) == 503
        assert (await ocr.api(f"GET /v1/jobs/{job_id}/checkpoint")).status == 503
    await asyncio.sleep(3)
    with harness.faults.fill_redis(0.89):
        assert await save(ocr, job_id, 9) == 503

    assert await load(ocr, job_id) == 7


async def test_call_has_no_checkpoint(harness: Harness) -> None:
    ocr, front = await start_pods(harness)
    front.call("ocr", "POST /")
    call_id = (await ocr.app.next_request()).id

    assert (await save(ocr, call_id, 8), await load(ocr, call_id)) == (204, None)


@pytest.mark.parametrize(("body", "error"), [(b"", "bad-request"), (b"{", "bad-request"), (b"1" * 4097, "too-large")])
async def test_invalid_checkpoint_is_rejected(harness: Harness, body: bytes, error: str) -> None:
    ocr, front = await start_pods(harness)
    job_id = await front.send("ocr")
    await ocr.app.next_request()

    assert (await ocr.api(f"PUT /v1/jobs/{job_id}/checkpoint", body=body)).error == error


async def run_job(harness: Harness, handler: Any) -> Any:
    ocr = await harness.start_client("ocr", MESHQ_RETRY="5:1s")
    front = await harness.start_client("front")
    service = Service("ocr", mesh=ocr.sdk())
    service.post("/")(handler)
    await ocr.serve(service)
    job = await front.sdk().send("ocr", "POST /")
    return await job.result(timeout=120)


@pytest.mark.parametrize("position", [0, "cursor", {"page": [8]}])
async def test_sdk_handler_resumes_after_an_exception(harness: Harness, position: Any) -> None:
    async def convert(ctx: Context) -> list[Any]:
        checkpoint = await ctx.load_checkpoint()
        if checkpoint is None:
            await ctx.save_checkpoint(position)
            raise Problem("busy", status=503)
        return [ctx.attempt, checkpoint]

    assert await run_job(harness, convert) == [2, position]


async def test_sdk_handler_saves_a_model_and_loads_it_as_one(harness: Harness) -> None:
    class Cursor(BaseModel):
        position: tuple[int, int]

    async def convert(ctx: Context) -> bool:
        await ctx.save_checkpoint(Cursor(position=(8, 2)))
        return bool(await ctx.load_checkpoint(Cursor) == Cursor(position=(8, 2)))

    assert await run_job(harness, convert)


async def test_synchronous_sdk_handler_resumes(harness: Harness) -> None:
    def convert(ctx: SyncContext) -> int:
        page: int = ctx.load_checkpoint(int) or 0
        ctx.save_checkpoint(8)
        return page or ctx.retry()

    assert await run_job(harness, convert) == 8


async def test_sdk_handler_outlasts_a_redis_outage_in_one_attempt(harness: Harness) -> None:
    async def convert(ctx: Context) -> list[int]:
        await ctx.save_checkpoint(7)
        outage = harness.faults.outage("store")
        await ctx.save_checkpoint(8)
        asyncio.get_running_loop().call_later(5, outage.end)
        return [await ctx.load_checkpoint(), ctx.attempt]

    assert await run_job(harness, convert) == [7, 1]


@pytest.mark.parametrize("is_position_saved", [True, False])
async def test_resumed_sdk_handler_makes_every_call_and_repeats_only_those_in_doubt(
    harness: Harness, is_position_saved: bool
) -> None:
    billing = await harness.start("billing")
    billing.app.respond_with(200)
    finished_pages: list[int] = []

    async def convert(ctx: Context) -> None:
        await ctx.mesh.call("billing", "POST /before")
        await ctx.load_checkpoint()
        await ctx.mesh.call("billing", "POST /keyed", idempotency_key="k")
        for page in range(len(finished_pages), 10):
            await ctx.mesh.call("billing", "POST /page")
            finished_pages.append(page)
            await ctx.save_checkpoint(page if is_position_saved else "the same value")
            if page in (3, 6):
                raise Problem("busy", status=503)

    await run_job(harness, convert)

    assert [request.target for request in billing.app.requests] == ["/before", "/keyed", *["/page"] * 10]


async def test_attempts_that_resume_from_one_checkpoint_share_their_calls(harness: Harness) -> None:
    billing = await harness.start("billing")
    billing.app.respond_with(200)

    async def convert(ctx: Context) -> None:
        if await ctx.load_checkpoint() is None:
            await ctx.save_checkpoint(1)
            raise Problem("busy", status=503)
        await ctx.mesh.call("billing", "POST /page")
        if ctx.attempt == 2:
            raise Problem("busy", status=503)

    await run_job(harness, convert)

    assert len(billing.app.requests) == 1


@pytest.mark.parametrize(("pages", "seconds"), [([1, 2, 3, 4], 1500), ([1, 1, 1, 1], 600)])
async def test_new_checkpoint_restarts_the_default_timeout(harness: Harness, pages: list[int], seconds: int) -> None:
    ocr, front = await start_pods(harness)
    job_id = await front.send("ocr")
    request = await ocr.app.next_request()

    async def work() -> None:
        for page in pages:
            await save(ocr, job_id, page)
            await asyncio.sleep(300)

    harness.spawn(work())
    timed_out = asyncio.Event()
    request.on_disconnect(timed_out.set)
    await timed_out.wait()

    assert harness.now - request.received_at == pytest.approx(seconds, abs=2)


@pytest.mark.parametrize("headers", [{}, {"Meshq-Key": "k"}], ids=["plain", "ordered"])
async def test_only_failures_since_the_last_new_checkpoint_count_but_the_backoff_grows(
    harness: Harness, headers: dict[str, str]
) -> None:
    ocr, front = await start_pods(harness, MESHQ_RETRY="2:1s,4s", MESHQ_ORDERED="true")
    job_id = await front.send("ocr", headers=headers)

    for pages in ([1], [2], [3], [9, 3]):
        request = await ocr.app.next_request()
        for page in pages:
            await save(ocr, job_id, page)
        request.respond(503)
    await asyncio.sleep(10)

    job = await front.job(job_id)
    assert (job["state"], job["attempt"]) == ("failed", 4)
    delays = [second.received_at - first.received_at for first, second in pairwise(ocr.app.requests)]
    assert delays == pytest.approx([1, 4, 4], rel=0.3)


async def test_job_that_always_fails_after_a_new_checkpoint_ends(harness: Harness) -> None:
    ocr, front = await start_pods(harness, MESHQ_RETRY="2:1s")
    job_id = await front.send("ocr")

    for number in range(102):
        request = await ocr.app.next_request()
        await save(ocr, job_id, number)
        request.respond(500)
    await asyncio.sleep(10)

    assert (await front.job(job_id))["state"] == "failed"


@pytest.mark.parametrize("end", ["crash", "drain"])
async def test_crashes_and_interruptions_before_a_new_checkpoint_do_not_count(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    monkeypatch.setattr("meshq_sidecar.inbound.jobs.crashes.MAX_INTERRUPTIONS", 2)
    ocr, front = await start_pods(harness, MESHQ_RETRY="2:1s", MESHQ_DRAIN_TIMEOUT="1s")
    job_id = await front.send("ocr")

    for page in range(4):
        await ocr.app.next_request()
        await save(ocr, job_id, page)
        await asyncio.sleep(2)
        await (ocr.kill() if end == "crash" else ocr.terminate())
        ocr = await harness.start("ocr", MESHQ_RETRY="2:1s", MESHQ_DRAIN_TIMEOUT="1s")
    (await ocr.app.next_request()).respond()

    assert (await front.result(job_id)).status == 200
