"""Whatever dead-letters, replays or drops a job, its record and its caller follow."""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from meshq.broker.embedded.broker import EmbeddedBroker
from meshq.core.jobs.updates import Acquire
from meshq.core.protocol import topology
from meshq.core.protocol.message import DeadLetter, DurableOptions, Request
from meshq.core.protocol.message_codec import encode
from meshq.interfaces import BrowseResult, Publication, PublishOutcome
from tests.support.harness import Harness, Pod

WORK = "meshq.ocr.v1.work"
CALLBACK = {"Meshq-Callback": "/done"}


async def start(harness: Harness, **settings: str) -> tuple[Pod, Pod]:
    ocr, front = await harness.start("ocr"), await harness.start("front", **settings)
    front.app.respond_with(200)
    return ocr, front


async def start_healthy_instance(harness: Harness) -> None:
    ocr = harness.create("ocr")
    ocr.app.respond_with(200)
    await ocr.app.start()
    await ocr.start()


async def observe(harness: Harness, front: Pod, job_id: str) -> tuple[str, str, list[str | None]]:
    """Return the record's state, the status at the status URL, and the failure reason of each callback."""
    await asyncio.sleep(20)
    job = await front.job(job_id)
    reasons = [request.headers.get("Meshq-Request-Reason") for request in front.app.requests]
    return job["state"], (await front.result(job_id)).headers["Meshq-Request-Status"], reasons


async def exceed_delivery_limit(harness: Harness) -> None:
    consumer = (await harness.broker_client()).subscribe(WORK, 1, lambda delivery: delivery.requeue())
    await harness.until(lambda: harness.dead_letters("ocr.v1"))
    consumer.cancel()


async def replay(harness: Harness, **options: Any) -> str:
    response = await harness.control("POST /v1/dead/ocr.v1/replay", json={"all": True, "limit": 1, **options})
    return str(response.json()["deadLetters"][0]["outcome"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("action", "expected"),
    [
        ("", ("failed", "failed", ["delivery-limit"])),
        ("replay", ("succeeded", "done", [None])),
        ("cancel", ("cancelled", "failed", [])),
    ],
)
async def test_next_instance_reports_the_brokers_dead_letter(harness: Harness, action: str, expected: object) -> None:
    ocr, front = await start(harness)
    job_id = await front.send("ocr", headers=CALLBACK)
    await ocr.app.next_request()
    await ocr.kill()
    await exceed_delivery_limit(harness)
    await asyncio.sleep(11)
    if action == "replay":
        await replay(harness)
    elif action == "cancel":
        await front.api(f"DELETE /v1/jobs/{job_id}")
    await start_healthy_instance(harness)
    assert await observe(harness, front, job_id) == expected


async def test_job_that_outlives_its_dead_letter_succeeds_and_is_not_replayed(harness: Harness) -> None:
    ocr, front = await start(harness)
    job_id = await front.send("ocr", headers=CALLBACK)
    request = await ocr.app.next_request()
    with harness.faults.outage("broker", ocr):
        await exceed_delivery_limit(harness)
    assert await observe(harness, front, job_id) == ("running", "pending", [])
    request.respond(200)
    assert await observe(harness, front, job_id) == ("succeeded", "done", [None])
    assert (await harness.control("GET /v1/dead")).json() == []


async def test_forged_lease_does_not_occupy_the_results_queue(harness: Harness) -> None:
    ocr, front = await start(harness)
    await ocr.terminate()
    job_id = await front.send("ocr")
    command = Acquire(instance="forged", holder="forged", attempt=1, acquired_ms=1, lease_until_ms=2**45)
    await harness.store.jobs.update_jobs("ocr", "front", {job_id: command})
    await exceed_delivery_limit(harness)
    await start_healthy_instance(harness)
    assert await harness.depth("meshq.ocr.results") == (0, 0)


async def test_retry_that_is_too_large_fails_the_job(harness: Harness) -> None:
    ocr, front = await start(harness)
    ocr.app.respond_with(500)
    harness.faults.fail_publishes(PublishOutcome.TOO_LARGE, ocr, exchange=topology.DELAY_EXCHANGE)
    job_id = await front.send("ocr", headers=CALLBACK)
    assert await observe(harness, front, job_id) == ("failed", "failed", ["unsendable"])


async def test_unexpected_exception_fails_the_job(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    ocr, front = await start(harness)
    ocr.app.respond_with(422)
    monkeypatch.setattr(
        "meshq_sidecar.inbound.layers.decide.decide_after_durable", Mock(side_effect=RuntimeError("a bug"))
    )
    job_id = await front.send("ocr", headers=CALLBACK)
    assert await observe(harness, front, job_id) == ("failed", "failed", ["undecodable"])
    assert str(harness.exceptions.pop()) == "a bug"


async def test_spooled_job_that_cannot_be_forwarded_fails(harness: Harness, tmp_path: Path) -> None:
    _, front = await start(harness, MESHQ_SPOOL_DIR=str(tmp_path), MESHQ_ACK="spool")
    harness.faults.fail_publishes(PublishOutcome.TOO_LARGE, front, exchange=topology.CALLS_EXCHANGE)
    job_id = await front.send("ocr", headers=CALLBACK)
    assert await observe(harness, front, job_id) == ("failed", "failed", ["unsendable"])


async def test_forged_dead_letter_does_not_fail_a_job(harness: Harness) -> None:
    _, front = await start(harness)
    job_id = await front.send("ocr", headers={**CALLBACK, "Meshq-Delay": "1h"})
    job = encode(
        Request(
            id=job_id,
            method="POST",
            target=b"/",
            headers=[],
            body=b"",
            caller="front",
            delivery=DurableOptions(accepted_ms=1, callback=b"/done"),
        )
    )
    key = topology.missing_result_key("ocr.v1")
    for body in (
        job,
        encode(
            DeadLetter(
                id=job_id,
                reason="rejected",
                detail="",
                queue=WORK,
                at_ms=1,
                instance="ocr/1.0.0/a",
                body=job,
                sender="front",
            )
        ),
    ):
        forgery = Publication(
            exchange=topology.DEAD_LETTER_EXCHANGE,
            routing_key=key,
            body=body,
            message_id=job_id,
            kind="dead",
            reply_to="front.results",
        )
        await harness.publish_raw(forgery, "mallory")
    assert await observe(harness, front, job_id) == ("scheduled", "pending", [])


@pytest.mark.parametrize("options", [{}, {"to": "ocr@1"}])
async def test_older_dead_letter_of_a_job_reopens_it_and_runs(harness: Harness, options: dict[str, str]) -> None:
    ocr, front = await start(harness)
    ocr.app.respond_with(422)
    job_id = await front.send("ocr")
    await harness.until(lambda: harness.dead_letters("ocr.v1"))
    batch = await (await harness.broker_client()).browse(queue := "meshq.ocr.v1.dead", 1)
    (letter,) = batch.deliveries
    await batch.release()
    copy = Publication(
        exchange=topology.DEAD_LETTER_EXCHANGE,
        routing_key=queue,
        body=letter.body,
        message_id=job_id,
        kind="dead",
        reply_to=letter.reply_to,
    )
    await harness.publish_raw(copy, "ocr")
    await replay(harness)
    assert await observe(harness, front, job_id) == ("failed", "failed", [])
    await ocr.terminate()

    await replay(harness, **options)
    assert await observe(harness, front, job_id) == ("queued", "pending", [])
    await start_healthy_instance(harness)
    assert await observe(harness, front, job_id) == ("succeeded", "done", [])


@pytest.mark.slow
async def test_dropping_an_unroutable_job_cancels_it(harness: Harness) -> None:
    ocr, front = await start(harness)
    job_id = await front.send("ocr", headers={"Meshq-Delay": "5s"})
    await ocr.terminate()
    await (await harness.broker_client()).delete_queue(WORK)
    await harness.until(lambda: harness.dead_letters("lost"))
    await harness.control("POST /v1/dead/lost/drop", json={"all": True})
    assert await observe(harness, front, job_id) == ("cancelled", "failed", [])


@pytest.mark.slow
@pytest.mark.parametrize("restart", ["replay", "submission"])
async def test_unroutable_job_fails_once_and_can_be_restarted(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, restart: str
) -> None:
    monkeypatch.setattr("meshq.control.dead_letters.manager.SWEEP_INTERVAL_SECONDS", 3)
    await harness.control_port()
    ocr, front = await start(harness)
    headers = {"Meshq-Delay": "5s", "Idempotency-Key": "7", **CALLBACK}
    job_id = await front.send("ocr", headers=headers)
    await ocr.terminate()
    await (await harness.broker_client()).delete_queue(WORK)
    assert await observe(harness, front, job_id) == ("failed", "failed", ["queue-gone"])

    await start_healthy_instance(harness)
    if restart == "replay":
        await harness.control("POST /v1/dead/lost/replay", json={"all": True})
    else:
        await front.send("ocr", headers=headers)

    assert await observe(harness, front, job_id) == ("succeeded", "done", ["queue-gone", None])


async def test_forged_unroutable_dead_letter_does_not_fail_another_callers_job(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshq.control.dead_letters.manager.SWEEP_INTERVAL_SECONDS", 3)
    await harness.control_port()
    ocr, front = await start(harness)
    ocr.app.respond_with(200)
    job_id = await front.send("ocr", headers={"Meshq-Delay": "10s", **CALLBACK})
    job = next(each for each in front.broker.published if each.message_id == job_id)
    forgery = Publication(
        exchange=topology.DELAY_EXCHANGE,
        routing_key=topology.delay_routing_key(seconds=1, destination="meshq.mallory.missing"),
        body=encode(DeadLetter(id=job_id, reason="queue-gone", queue=WORK, sender="front", body=job.body)),
        message_id=job_id,
        kind="retry",
    )

    await harness.publish_raw(forgery, "mallory")

    assert await observe(harness, front, job_id) == ("succeeded", "done", [None])


async def test_dead_letter_is_removed_once_its_job_has_succeeded(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshq.control.dead_letters.manager.SWEEP_INTERVAL_SECONDS", 3)
    await harness.control_port()
    ocr, front = await start(harness)
    job_ids = {}
    for key, status in (("repeated", 422), ("failed", 422), ("repeated", 201)):
        job_ids[key] = await front.send("ocr", headers={"Idempotency-Key": key})
        (await ocr.app.next_request()).respond(status)
        await asyncio.sleep(4)

    harness.faults.lose_store_data()  # as when the records expire

    assert [letter["id"] for letter in await harness.dead_letters("ocr.v1")] == [job_ids["failed"]]


@pytest.mark.parametrize(("limit", "read_count"), [("MAX_CLEANED_DEPTH", 0), ("MAX_SWEPT_BYTES", 1)])
async def test_sweep_skips_a_queue_with_too_many_or_too_large_dead_letters(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, limit: str, read_count: int
) -> None:
    browse = EmbeddedBroker.browse
    read_queues = []

    async def record_browse(broker: EmbeddedBroker, queue: str, *args: object) -> BrowseResult:
        read_queues.append(queue)
        return await browse(broker, queue, *args)

    monkeypatch.setattr(EmbeddedBroker, "browse", record_browse)
    monkeypatch.setattr("meshq.control.dead_letters.manager.SWEEP_INTERVAL_SECONDS", 3)
    monkeypatch.setattr(f"meshq.control.dead_letters.manager.{limit}", 1)
    ocr, front = await start(harness)
    ocr.app.respond_with(422)
    for _ in range(2):
        await front.send("ocr")

    await harness.control_port()
    await asyncio.sleep(10)

    assert read_queues.count(topology.dead_letter_queue("ocr.v1")) == read_count


async def test_callback_for_the_brokers_dead_letter_waits_until_the_failure_is_recorded(harness: Harness) -> None:
    ocr, front = await start(harness)
    await ocr.terminate()
    job_id = await front.send("ocr", headers=CALLBACK)
    await exceed_delivery_limit(harness)
    with harness.faults.hold_confirms(exchange=topology.REPLIES_EXCHANGE):
        await start_healthy_instance(harness)
        await asyncio.sleep(2)
        assert (await harness.depth("meshq.front.results"), front.app.requests) == ((0, 1), [])
    assert await observe(harness, front, job_id) == ("failed", "failed", ["delivery-limit"])


async def test_submission_after_a_reported_failure_runs_although_the_confirm_is_late(harness: Harness) -> None:
    ocr, front = await start(harness)
    await ocr.terminate()
    headers = CALLBACK | {"Idempotency-Key": "7"}
    job_id = await front.send("ocr", headers=headers)
    await exceed_delivery_limit(harness)
    with harness.faults.hold_confirms(exchange=topology.REPLIES_EXCHANGE):
        await start_healthy_instance(harness)
        await harness.until(lambda: front.app.requests)  # the callback waits for the record for only one lease
        await front.send("ocr", headers=headers | {"Meshq-Delay": "5s"})
        await asyncio.sleep(2)
    assert await observe(harness, front, job_id) == ("succeeded", "done", ["delivery-limit", None])
