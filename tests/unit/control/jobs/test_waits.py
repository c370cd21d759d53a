"""Operators see why a job waits for a value, and wake it."""

import asyncio
from typing import Any

import pytest

from meshq.scaling.signals import get_gauge_values
from tests.support.harness import Harness, Pod

WAIT = {"Meshq-Wait": "approval=7d, reminder=1d"}


async def start_waiting(harness: Harness) -> tuple[Pod, str]:
    """Return the pod of `reviews`, and the ID of a job that has waited there for 10 s."""
    reviews = await harness.start("reviews")
    shop = await harness.start_client("shop")
    job_id = await shop.send("reviews", "POST /review?token=hunter1", body=b'{"contract": 7, "password": "hunter2"}')
    request = await reviews.app.next_request()
    await reviews.api(f"PUT /v1/jobs/{job_id}/values/summary", body=b'{"text": "short\xc2\x9b"}')
    await reviews.api(f"PUT /v1/jobs/{job_id}/values/token", body=b'"hunter3"')
    request.respond(429, headers=WAIT)
    await asyncio.sleep(10)
    return reviews, job_id


async def read_job(harness: Harness, job_id: str) -> Any:
    await asyncio.sleep(1)
    return (await harness.control(f"GET /v1/jobs/{job_id}")).json()


async def test_waiting_job_is_listed_counted_and_traced_with_its_names(harness: Harness) -> None:
    _, job_id = await start_waiting(harness)

    assert "waiting for approval or reminder" in (await harness.cli("jobs", "list", "--state=waiting")).out
    assert job_id[:12] not in (await harness.cli("jobs", "list", "--state=retrying")).out
    counts = (await harness.control("GET /v1/job-counts")).json()
    assert (counts["waiting"], counts["retrying"]) == (1, 0)
    job = await read_job(harness, job_id)
    trace = (await harness.control(f"GET /v1/trace/{job_id}")).json()
    assert (
        trace["summary"] == f"waiting for approval or reminder since {job['waitingSince']}, until {job['waitingUntil']}"
    )
    assert trace["steps"][-1]["text"] == "attempt 1: ran until a wait"


async def test_request_and_values_are_redacted_unless_revealed(harness: Harness) -> None:
    _, job_id = await start_waiting(harness)

    text = (await harness.cli("jobs", "show", job_id)).out
    revealed = (await harness.cli("jobs", "show", job_id, "--reveal")).out

    for part in ("waiting since", "waiting until", '"contract": 7', 'summary = {"text":"short?"}'):
        assert part in text
    assert ("hunter" in text, revealed.count("hunter")) == (False, 3)


async def test_output_is_shown_by_part_without_earlier_attempts_or_credentials(harness: Harness) -> None:
    llm = await harness.start("llm", MESHQ_RETRY="3:1s")
    job_id = await (await harness.start_client("shop")).send("llm")
    attempts: dict[int, list[tuple[str, Any]]] = {
        503: [("scores", {"a": 1}), ("scores", 2), ("text", "draft")],
        200: [("text", "use pass"), ("text", "word=hun"), ("text", "ter2")],
    }
    for status, entries in attempts.items():
        request = await llm.app.next_request()
        for part, data in entries:
            await llm.api(f"POST /v1/jobs/{job_id}/output?part={part}", json=data)
        request.respond(status)

    assert (
        'OUTPUT\nscores:\n  {"a":1}\n  2\ntext:\n  use password=[redacted]\n'
        in (await harness.cli("jobs", "show", job_id)).out
    )
    assert "use password=hunter2" in (await harness.cli("jobs", "show", job_id, "--reveal")).out


async def test_woken_job_waits_again_and_its_waits_are_neither_failures_nor_backoff(harness: Harness) -> None:
    reviews, job_id = await start_waiting(harness)

    assert (await harness.cli("jobs", "wake", job_id[:12])).code == 0
    (await reviews.app.next_request()).respond(429, headers=WAIT)
    assert (await read_job(harness, job_id))["state"] == "waiting"
    await reviews.api(f"PUT /v1/jobs/{job_id}/values/approval", body=b"true")
    (await reviews.app.next_request()).respond()

    job = await read_job(harness, job_id)
    spans = [span.get("outcome", span["kind"]) for span in job["timeline"] if span["kind"] != "queue"]
    assert (job["attempt"], spans) == (1, ["waited", "wait", "waited", "wait", "succeeded"])
    (stats,) = (await harness.control("GET /v1/job-stats")).json()["paths"]
    assert stats["successRate"] == 1
    assert max(*stats["waitSeconds"].values(), *stats["durationSeconds"].values()) < 1
    assert "retry" not in (await harness.cli("trace", job_id)).out
    assert (await harness.control(f"POST /v1/jobs/{job_id}/wake")).status == 409


@pytest.mark.parametrize(("backoff_seconds", "exit_code"), [(35, 0), (20, 1)])
async def test_job_in_a_long_backoff_is_woken_and_runs_once(
    harness: Harness, backoff_seconds: int, exit_code: int
) -> None:
    mail = await harness.start("mail")
    job_id = await (await harness.start_client("shop")).send("mail", "POST /send", body=b'"welcome"')
    (await mail.app.next_request()).respond(503, headers={"Retry-After": str(backoff_seconds)})
    await asyncio.sleep(1)
    mail.app.respond_with(200)

    assert ('"welcome"' in (await harness.cli("jobs", "show", job_id)).out) == (exit_code == 0)
    assert (await harness.cli("jobs", "wake", job_id)).code == exit_code
    assert (await read_job(harness, job_id))["state"] == ("retrying" if exit_code else "succeeded")
    await asyncio.sleep(40)
    assert len(mail.app.requests) == 2


@pytest.mark.parametrize("is_repeated", [False, True])
async def test_waiting_job_counts_as_delayed_and_lets_its_service_scale_to_zero(
    harness: Harness, is_repeated: bool
) -> None:
    reviews, shop = await harness.start("reviews"), await harness.start_client("shop")
    await shop.send("reviews", headers={"Idempotency-Key": "k"})
    (await reviews.app.next_request()).respond(429, headers=WAIT)
    await asyncio.sleep(10)
    if is_repeated:
        await shop.send("reviews", headers={"Idempotency-Key": "k"})
    await harness.set_route("reviews", scale={"min": 0, "idle": "30s"})
    sampler = harness.sampler(job_store=harness.store.jobs)
    for _ in range(12):
        await asyncio.sleep(10)
        await sampler.evaluate()

    gauges = get_gauge_values(sampler.get_signal("reviews.v1"))
    assert (gauges["delayed_jobs"], gauges["desired_replicas"]) == (1, 0)
    rows = (await harness.control("GET /v1/queues")).json()
    assert sum(row["ready"] for row in rows if row["kind"] == "delay") == is_repeated


@pytest.mark.parametrize("command", ["queues purge reviews@1 -y", "jobs cancel --service reviews --state waiting -y"])
async def test_waiting_job_blocks_retirement_until_it_is_cancelled(harness: Harness, command: str) -> None:
    reviews, job_id = await start_waiting(harness)
    assert "1 delayed job" in (await harness.cli("retire", "reviews@1", "--dry-run")).out

    assert (await harness.cli(*command.split())).code == 0

    assert (await read_job(harness, job_id))["state"] == "cancelled"
    assert "delayed job" not in (await harness.cli("retire", "reviews@1", "--dry-run")).out
    assert (await reviews.api(f"PUT /v1/jobs/{job_id}/values/approval", body=b"true")).status == 410


async def test_purge_deletes_the_values_of_the_jobs_that_it_removes_from_a_queue(harness: Harness) -> None:
    reviews, woken_id = await start_waiting(harness)
    await reviews.api("POST /v1/self/pause", json={})
    unstarted_id = await (await harness.start_client("shop")).send("reviews")
    for job_id in (woken_id, unstarted_id):
        assert (await reviews.api(f"PUT /v1/jobs/{job_id}/values/approval", json="by ann")).status == 201

    assert (await harness.cli("queues", "purge", "reviews", "-y")).code == 0

    assert "by ann" not in repr(harness.redis.keyspace.values)


async def test_purge_of_a_leftover_timer_lets_the_running_attempt_finish(harness: Harness) -> None:
    reviews = await harness.start("reviews")
    job_id = await (await harness.start_client("shop")).send("reviews")
    (await reviews.app.next_request()).respond(429, headers={"Meshq-Wait": "approval=3s"})
    await asyncio.sleep(1)
    await reviews.api(f"PUT /v1/jobs/{job_id}/values/approval", json=True)
    resumed = await reviews.app.next_request()
    await reviews.api("POST /v1/self/pause", json={})
    await asyncio.sleep(3)

    assert (await harness.control("POST /v1/purge/reviews")).json()["messages"] == 1

    assert (await read_job(harness, job_id))["state"] == "running"
    resumed.respond(200)
    assert (await read_job(harness, job_id))["state"] == "succeeded"
