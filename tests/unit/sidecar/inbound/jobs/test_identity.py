"""A job's ID: its submissions share it, and no other service can use it."""

import asyncio

import pytest
from msgspec.structs import replace

from meshq.core.jobs.record import JobQuery, JobState
from meshq.core.jobs.updates import Accept, Check, Report, StartDecision
from meshq.core.protocol.message import DurableOptions, Request, RequestReplyOptions
from meshq.core.protocol.message_codec import encode
from meshq.interfaces import Publication
from tests.support.harness import Harness, Pod

KEY = {"Idempotency-Key": "order-7"}


async def start_pods(harness: Harness, **settings: str) -> tuple[Pod, Pod]:
    return await harness.start("ocr"), await harness.start("shop", **settings)


async def get_states(harness: Harness) -> list[str]:
    await asyncio.sleep(15)
    return [job.record.state for job in (await harness.store.jobs.list_jobs(JobQuery(), harness.now_ms)).jobs]


@pytest.mark.parametrize(("options", "status", "starts"), [({"Meshq-Delay": "3s"}, 204, 0), ({}, 202, 1)])
async def test_cancellation_covers_earlier_and_later_submissions(
    harness: Harness, options: dict[str, str], status: int, starts: int
) -> None:
    ocr, shop = await start_pods(harness)
    other_shop = await harness.start_client("shop")
    (job_id,) = {await pod.send("ocr", headers=KEY | options) for pod in (shop, other_shop)}
    await asyncio.sleep(1)
    assert (await shop.api(f"DELETE /v1/jobs/{job_id}")).status == status
    await asyncio.sleep(1)
    response = await shop.call("ocr", "POST /", headers=KEY | {"Prefer": "respond-async"})
    assert (response.status, response.error, response.headers["meshq-message-id"]) == (410, "cancelled", job_id)
    assert (await get_states(harness), len(ocr.app.requests)) == (["cancelled"], starts)
    assert await harness.depth("meshq.ocr.v1.work") == (0, 0)


async def test_every_waiting_submission_gets_the_result(harness: Harness) -> None:
    ocr, shop = await start_pods(harness)
    calls = [shop.call("ocr", "POST /", headers=KEY | {"Prefer": f"respond-async, wait={n}"}) for n in (9, 1, 9)]
    await asyncio.sleep(2)
    (await ocr.app.next_request()).respond(201)
    assert [(await call).status for call in calls] == [201, 202, 201]


async def test_submission_with_other_content_or_credentials_is_another_job(harness: Harness) -> None:
    ocr, shop = await start_pods(harness)
    user, impostor = KEY | {"Authorization": "Basic YTpi"}, KEY | {"Authorization": "Basic YTpj"}
    ids = [await shop.send("ocr", headers=user, body=b"a")]
    (await ocr.app.next_request()).respond(201)
    ids += [await shop.send("ocr", headers=user, body=b"b"), await shop.send("ocr", headers=impostor, body=b"a")]
    await asyncio.sleep(1)
    assert [(await shop.result(job_id)).status for job_id in ids] == [201, 422, 409]


@pytest.mark.slow
@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize("is_recorded", [False, True])
async def test_submission_restarts_a_failed_job_at_once(
    harness: Harness, is_recorded: bool, is_cancelled: bool
) -> None:
    ocr, shop = await start_pods(harness)
    job_id = await shop.send("ocr", headers=KEY)
    request = await ocr.app.next_request()
    with harness.faults.outage("store", ocr, method="get_offset" if is_recorded else "update_jobs"):
        request.respond(400)
        assert (await shop.result(job_id)).status == (400 if is_recorded else 202)
        assert await shop.send("ocr", headers=KEY | {"Meshq-Delay": "6s"}) == job_id
        assert (await shop.result(job_id)).status == 202
        if is_cancelled:
            assert (await shop.api(f"DELETE /v1/jobs/{job_id}")).status == (204 if is_recorded else 202)
        await asyncio.sleep(0.2)
    await asyncio.sleep(4)
    assert (await shop.result(job_id)).status == (410 if is_cancelled else 202)
    if not is_cancelled:
        (await ocr.app.next_request()).respond(201)
        assert (await shop.result(job_id)).status == 201
    assert await get_states(harness) == ["cancelled" if is_cancelled else "succeeded"]


@pytest.mark.parametrize(("lag_ms", "decision"), [(500, StartDecision.START), (5000, StartDecision.FINISHED)])
async def test_restart_tolerates_a_caller_whose_clock_lags(
    harness: Harness, lag_ms: int, decision: StartDecision
) -> None:
    await harness.store.jobs.update_jobs("ocr", "shop", {"job": Report(state=JobState.FAILED, submission="a")})
    check = Check(created_ms=harness.now_ms - lag_ms, submission="b", attempt=1)
    assert (await harness.store.jobs.update_jobs("ocr", "shop", {"job": check}))["job"].decision is decision


async def test_submission_gets_a_result_whose_guarantee_has_ended(harness: Harness) -> None:
    ocr, shop = await start_pods(harness, MESHQ_RESULT_TTL="60s")
    job_id = await shop.send("ocr", headers=KEY)
    (await ocr.app.next_request()).respond(201)
    await asyncio.sleep(61)
    await shop.send("ocr", headers=KEY | {"Meshq-Delay": "1s"})
    assert (await shop.result(job_id)).status == 201
    await asyncio.sleep(2)
    assert ((await shop.result(job_id)).status, len(ocr.app.requests)) == (201, 1)


async def test_service_that_knows_a_jobs_id_can_neither_affect_nor_hide_the_job(harness: Harness) -> None:
    ocr, shop = await start_pods(harness)
    job_id = await shop.send("ocr", headers={"Meshq-Delay": "60s", "Meshq-Callback": "/done"})
    job = Request(
        id=job_id,
        method="POST",
        target=b"/",
        headers=[],
        caller="shop",
        delivery=DurableOptions(accepted_ms=harness.now_ms, callback=b"/done", proof="guess"),
    )
    for queue, forged in (
        ("work", job),
        ("work", replace(job, caller="evil")),
        ("call", replace(job, delivery=RequestReplyOptions())),
    ):
        message = Publication(
            exchange="meshq.calls",
            routing_key=f"ocr.v1.{queue}",
            body=encode(forged),
            message_id=job_id,
            kind="call",
            reply_to=f"{forged.caller}.results",
        )
        await harness.publish_raw(message, "evil")
    await asyncio.sleep(1)
    for history in (("ocr", "evil"), ("evil", "shop")):
        await harness.store.jobs.update_jobs(*history, dict.fromkeys([job_id, job_id + "0"], Accept()))

    assert ((await shop.result(job_id)).json()["state"], ocr.app.requests, shop.app.requests) == ("scheduled", [], [])
    await harness.cli("jobs", "cancel", job_id[:12])
    assert (await shop.result(job_id)).headers["Meshq-Job-State"] == "cancelled"
