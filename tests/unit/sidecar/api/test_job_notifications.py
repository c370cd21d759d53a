"""The outcome that a waiter reads in the same round trip as its notification."""

import asyncio

from tests.support.harness import Harness, Pod
from tests.support.harness.http import Response


async def wait_for_result(pod: Pod, job_id: str, seconds: int) -> Response:
    return await pod.request(f"GET /v1/jobs/{job_id}/result", headers={"Prefer": f"wait={seconds}"})


async def test_only_waiter_gets_the_result_without_another_read(harness: Harness) -> None:
    ocr, front = await harness.start("ocr"), await harness.start_client("front")
    waiter = harness.spawn(wait_for_result(front, await front.send("ocr"), seconds=3))
    request = await ocr.app.next_request()
    await asyncio.sleep(0.5)

    with harness.faults.outage("store", front, method="get_result"):
        request.respond(201, b"text")
        response = await waiter

    assert (response.status, response.body) == (201, b"text")


async def test_result_for_a_waiter_that_has_left_does_not_reach_the_next_waiter(harness: Harness) -> None:
    ocr, front = await harness.start("ocr", MESHQ_APP_CONCURRENCY="2"), await harness.start_client("front")
    first_id, second_id = [await front.send("ocr") for _ in range(2)]
    first, _ = await ocr.app.next_requests(2)
    assert (await wait_for_result(front, first_id, seconds=1)).status == 202  # its blocking read continues
    waiter = harness.spawn(wait_for_result(front, second_id, seconds=1))
    await harness.settle()

    first.respond(200, b"first")

    assert (await waiter).status == 202


async def test_waiter_does_not_get_the_earlier_failure_of_a_job_whose_resubmission_is_unwritten(
    harness: Harness,
) -> None:
    ocr, front = await harness.start("ocr"), await harness.start_client("front")
    key = {"Idempotency-Key": "page-7"}
    ocr.app.respond_with(422)
    job_id = await front.send("ocr", headers=key)
    assert (await front.job(job_id))["state"] == "failed"
    await ocr.terminate()
    await asyncio.sleep(2)

    with harness.faults.outage("store", front, method="update_jobs"):
        assert await front.send("ocr", headers=key) == job_id
        assert (await wait_for_result(front, job_id, seconds=2)).status == 202
