"""A job meets its deadline by starting."""

import asyncio

import pytest

from tests.support.harness import Harness


@pytest.mark.parametrize(
    "headers", [{}, {"Idempotency-Key": "k"}, {"Meshq-Key": "k"}], ids=["plain", "keyed", "ordered"]
)
@pytest.mark.parametrize("end", ["retry", "deferral", "crash", "drain"])
async def test_job_that_has_started_in_time_continues_after_its_deadline(
    harness: Harness, end: str, headers: dict[str, str]
) -> None:
    old, front = await harness.start("ocr", MESHQ_ORDERED="true"), await harness.start_client("front")
    job_id = await front.send("ocr", headers=headers | {"Meshq-Deadline": str(harness.now_ms + 5000)})
    request = await old.app.next_request()
    assert "Meshq-Deadline" not in request.headers
    await asyncio.sleep(10)

    if end == "crash":
        await old.kill()
    elif end == "drain":
        await old.terminate()
    else:
        request.respond(503 if end == "retry" else 429, headers={"Retry-After": "1"})
        await old.terminate()
    new = await harness.start("ocr", MESHQ_ORDERED="true")
    (await new.app.next_request()).respond()

    assert (await front.result(job_id)).status == 200


async def test_late_duplicate_does_not_fail_a_job_that_has_started_in_time(harness: Harness) -> None:
    ocr, front = await harness.start("ocr", MESHQ_APP_CONCURRENCY="1"), await harness.start_client("front")
    headers = {"Idempotency-Key": "k", "Meshq-Deadline": str(harness.now_ms + 5000)}
    job_id = await front.send("ocr", headers=headers)
    first_attempt = await ocr.app.next_request()
    await asyncio.sleep(2)
    await front.send("ocr")
    await front.send("ocr", headers=headers | {"Meshq-Delay": "1s"})
    await asyncio.sleep(2)
    first_attempt.respond(503)
    other_job = await ocr.app.next_request()
    await asyncio.sleep(25)  # the retry waits behind the duplicate

    ocr.app.respond_with(200)
    other_job.respond()

    assert (await front.result(job_id)).status == 200


async def test_refused_connection_is_no_start(harness: Harness) -> None:
    ocr, front = await harness.start("ocr"), await harness.start_client("front")
    ocr.app.stop()
    job_id = await front.send("ocr", headers={"Meshq-Deadline": str(harness.now_ms + 5000)})
    await asyncio.sleep(10)

    new = await harness.start("ocr")
    await asyncio.sleep(30)

    assert ((await front.job(job_id))["reason"], new.app.requests) == ("deadline", [])
