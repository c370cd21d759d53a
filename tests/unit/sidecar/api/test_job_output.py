"""A job's output: appending to it, reading it at any time, its retention and its quota."""

import asyncio
import json
from typing import Any

import pytest

from meshq import Context, Service
from meshq.core.delivery.retention import RetentionLimits
from meshq.core.jobs.output import MAX_OUTPUT_BYTES
from tests.support.harness import Harness, Pod, Response

BATCH = {"Content-Type": "application/x-ndjson"}
QUOTA = RetentionLimits(max_bytes=64_000)
"""One caller has room for 48,000 bytes, and so for 24,000 of output."""


async def start_pods(harness: Harness, **front_settings: str) -> tuple[Pod, Pod]:
    return await harness.start("llm", MESHQ_RETRY="3:1s"), await harness.start_client("front", **front_settings)


async def append(pod: Pod, job_id: str, data: Any, part: str = "", **headers: str) -> int:
    return (await pod.api(f"POST /v1/jobs/{job_id}/output?part={part}", json=data, headers=headers)).status


def follow(pod: Pod, job_id: str, last_id: str = "") -> asyncio.Task[Response]:
    return pod.request(f"GET /v1/jobs/{job_id}/output", headers={"Last-Event-ID": last_id})


def parse(response: Response) -> list[tuple[str, Any]]:
    """Return the ID and the entry of each output event, in a stream that ends with the job's final state."""
    assert response.status == 200, response
    blocks = response.body.decode().removesuffix("\n\n").split("\n\n")
    events = [dict(line.partition(": ")[::2] for line in block.split("\n")) for block in blocks]
    assert json.loads(events[-1]["data"])["state"] in ("succeeded", "failed", "cancelled")
    return [(event["id"], json.loads(event["data"])) for event in events if event.get("event") == "output"]


async def read(pod: Pod, job_id: str, last_id: str = "") -> list[Any]:
    """Return the data of each entry, or "reset <part>"."""
    entries = [entry for _, entry in parse(await follow(pod, job_id, last_id))]
    return [entry["data"] if "data" in entry else f"reset {entry['part']}" for entry in entries]


async def test_early_late_and_resuming_readers_get_the_same_events(harness: Harness) -> None:
    llm, front = await start_pods(harness)
    job_id = await front.send("llm")
    early = follow(front, job_id)
    request = await llm.app.next_request()
    for part, data in [("a", "x" * 600), ("a", 1), ("b", 2)]:
        assert await append(llm, job_id, data, part) == 204
    request.respond(503)
    request = await llm.app.next_request()
    for part, data in [("b", 3), ("c", 4), ("b", 5)]:
        assert await append(llm, job_id, data, part) == 204
    request.respond()

    events = parse(await early)
    assert events[3][1] == {"part": "b", "reset": True}
    other = await harness.start_client("front")
    expected = ["x" * 600, 1, 2, "reset b", 3, 4, 5]
    assert (await read(other, job_id), parse(await follow(other, job_id))) == (expected, events)
    for count, (event_id, _) in enumerate(events, start=1):
        assert await read(other, job_id, event_id) == expected[count:]
    assert (await follow(await harness.start_client("stranger"), job_id)).status == 404
    assert (await follow(front, job_id, "7")).error == "bad-request"


async def test_batch_is_appended_once_and_its_text_cannot_forge_an_event(harness: Harness) -> None:
    llm, front = await start_pods(harness)
    job_id = await front.send("llm")
    request = await llm.app.next_request()
    text = "é\r\n\nevent: output\ndata: 1\n\n"
    body = json.dumps({"part": text, "data": text}).encode() + b'\n{"data": {"price":\r 1.10}}\n{"data": null}'
    for _ in range(2):
        headers = BATCH | {"Idempotency-Key": "1"}
        assert (await llm.api(f"POST /v1/jobs/{job_id}/output?part=p", body=body, headers=headers)).status == 204
    request.respond()

    response = await follow(front, job_id)
    assert b'{"price":1.10}' in response.body
    entries = [{"part": text, "data": text}, {"part": "p", "data": {"price": 1.1}}, {"part": "p", "data": None}]
    assert [entry for _, entry in parse(response)] == entries


async def test_invalid_or_late_append_is_refused_and_stores_nothing(harness: Harness) -> None:
    llm, front = await start_pods(harness)
    job_id = await front.send("llm")
    first = await llm.app.next_request()
    first.respond(503)
    request = await llm.app.next_request()
    bodies = [b"", b"text", b'"\xff"', b"1 2"]
    batches = [b'{"data": 1}\n{"part": "a"}', b'{"data": 1, "reset": true}', b'{"data": 1}\n' * 1001]
    for body, headers in [(body, {}) for body in bodies] + [(body, BATCH) for body in batches]:
        assert (await llm.api(f"POST /v1/jobs/{job_id}/output", body=body, headers=headers)).error == "bad-request"
    assert await append(llm, job_id, 1, "p" * 201) == 400
    assert await append(llm, job_id, 1, **{"Meshq-Attempt-Id": first.headers["Meshq-Attempt-Id"]}) == 404
    assert await append(front, job_id, 1) == 404
    request.respond()

    assert await read(front, job_id) == []
    assert await append(llm, job_id, 1) == 404
    assert "read_job_output" not in front.store.calls


async def test_output_up_to_its_size_limit_is_read_whole(harness: Harness) -> None:
    llm, front = await start_pods(harness)
    job_id = await front.send("llm")
    request = await llm.app.next_request()
    chunks = [letter * (MAX_OUTPUT_BYTES // 4) for letter in "abcd"]
    assert [await append(llm, job_id, chunk) for chunk in chunks] == [204, 204, 204, 413]
    request.respond()

    assert await read(front, job_id) == chunks[:3]


@pytest.mark.parametrize(
    ("restart", "expected"), [("replay", [1, 2]), ("fresh replay", [2]), ("submission", [2])], ids=str
)
async def test_only_a_plain_replay_keeps_the_output(harness: Harness, restart: str, expected: list[int]) -> None:
    llm, front = await start_pods(harness)
    job_id = await front.send("llm", headers={"Idempotency-Key": "k"})
    request = await llm.app.next_request()
    await append(llm, job_id, 1, "a")
    request.respond(422)
    ((last_id, _),) = parse(await follow(front, job_id))
    await asyncio.sleep(2)
    if restart == "submission":
        await front.send("llm", headers={"Idempotency-Key": "k"})
    else:
        await harness.cli("dead", "replay", *(["--fresh"] if "fresh" in restart else []), job_id)
    request = await llm.app.next_request()
    await append(llm, job_id, 2, "b")
    request.respond()

    assert await read(front, job_id) == expected
    assert await read(front, job_id, last_id) == ([2] if restart == "replay" else ["reset None", 2])


@pytest.mark.parametrize("end", ["discard", "cancel and discard", "fresh replay", "expiry"])
async def test_output_uses_the_result_quota_until_it_is_freed(harness: Harness, end: str) -> None:
    harness.retention = QUOTA
    llm, front = await start_pods(harness, MESHQ_RESULT_TTL="30s")
    first_id = await front.send("llm")
    first = await llm.app.next_request()
    assert await append(llm, first_id, "x" * 15_000) == 204
    if end == "cancel and discard":
        await front.api(f"DELETE /v1/jobs/{first_id}")
    else:
        first.respond(422 if end == "fresh replay" else 200)
    assert len(await read(front, first_id)) == 1
    job_id = await front.send("llm")
    request = await llm.app.next_request()
    refusal = await llm.api(f"POST /v1/jobs/{job_id}/output", json="x" * 15_000)
    assert (refusal.status, "MESHQ_RESULT_TTL" in refusal.json()["detail"]) == (429, True)
    request.respond(200, bytes(20_000))
    assert (await front.result(job_id)).status == 200, "output leaves room for results"
    await front.api(f"DELETE /v1/jobs/{job_id}/result")

    if end == "fresh replay":
        await harness.cli("dead", "replay", "--fresh", first_id)
        (await llm.app.next_request()).respond()
        assert await read(front, first_id) == []
    else:
        await (asyncio.sleep(45) if end == "expiry" else front.api(f"DELETE /v1/jobs/{first_id}/result"))
        assert (await follow(front, first_id)).status == 410
    assert not [key for key in harness.redis.keyspace.values if key.endswith(b":output")]
    job_id = await front.send("llm")
    await llm.app.next_request()
    assert await append(llm, job_id, "x" * 15_000) == 204


async def test_output_is_refused_while_redis_is_short_of_memory(harness: Harness) -> None:
    llm, front = await start_pods(harness)
    job_id = await front.send("llm")
    await llm.app.next_request()
    with harness.faults.fill_redis(0.8):
        assert await append(llm, job_id, 1) == 429
    assert await append(llm, job_id, 1) == 204


async def test_final_state_waits_for_output_that_cannot_be_read_yet(harness: Harness) -> None:
    llm, front = await start_pods(harness)
    job_id = await front.send("llm")
    request = await llm.app.next_request()
    reader = follow(front, job_id)
    await harness.settle()
    with harness.faults.outage("store", front, method="read_job_output"):
        await append(llm, job_id, 1)
        request.respond()
        await asyncio.sleep(3)

    assert [entry["data"] for _, entry in parse(await reader)] == [1]


async def test_reader_starts_again_after_redis_has_lost_its_entries(harness: Harness) -> None:
    llm, front = await start_pods(harness)
    job_id = await front.send("llm")
    request = await llm.app.next_request()
    reader = follow(front, job_id)
    await append(llm, job_id, 1)
    with harness.faults.stop_replication():
        await append(llm, job_id, 2)
        await asyncio.sleep(1)
    request.respond()

    entries = [entry.get("data", entry) for _, entry in parse(await reader)]
    assert entries == [1, 2, {"part": None, "reset": True}, 1]


async def test_part_that_is_written_again_after_a_wait_gets_a_reset(harness: Harness) -> None:
    llm, front = await start_pods(harness)
    job_id = await front.send("llm")
    request = await llm.app.next_request()
    assert [await append(llm, job_id, data, part) for part, data in [("a", 1), ("b", 2)]] == [204, 204]
    request.respond(429, headers={"Meshq-Wait": "approval=7d"})
    await asyncio.sleep(1)
    await llm.api(f"PUT /v1/jobs/{job_id}/values/approval", json=True)
    request = await llm.app.next_request()
    await append(llm, job_id, 3, "b")
    request.respond()

    assert await read(front, job_id) == [1, 2, "reset b", 3]


@pytest.mark.parametrize("fault", ["outage", "data loss", "no room"])
async def test_sdk_stores_each_token_once_after_a_fault(harness: Harness, fault: str) -> None:
    llm, front = await harness.start_client("llm"), await harness.start_client("front")
    service = Service("llm", mesh=llm.sdk())

    @service.post("/")
    async def answer(ctx: Context) -> None:
        if fault == "data loss":
            harness.faults.lose_store_data()
        with harness.faults.fill_redis(0.8 if fault == "no room" else 0):
            if fault == "outage":
                asyncio.get_running_loop().call_later(8, harness.faults.outage("store", llm).end)
            for number in range(100):
                await ctx.emit(number)
                await asyncio.sleep(0.02)

    await llm.serve(service)
    job = await front.sdk().send("llm", "POST /")
    await job.result(timeout=60)

    assert await read(front, job.id) == list(range(100))
    assert llm.store.calls.count("append_job_output") < 20
