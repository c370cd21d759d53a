"""Jobs that are sent with `Meshq-Parent`, in virtual time."""

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from meshq import Context, Service
from meshq.core.delivery.timeouts import MAX_PAUSE_SECONDS, AttemptTimeout
from meshq.testing import TestMesh
from tests.support.harness import Harness, Pod
from tests.support.harness.http import AppRequest, Response


async def start_parent(harness: Harness, **settings: str) -> tuple[Pod, Pod, AppRequest]:
    """Return the pods of `shop` and `documents`, and the request of a job that `documents` is running."""
    documents, shop = await harness.start("documents", **settings), await harness.start_client("shop")
    await shop.send("documents", "POST /convert", headers={"Meshq-Label": "tenant=acme, step=convert"})
    return shop, documents, await documents.app.next_request()


async def send_child(pod: Pod, parent: AppRequest, address: str = "documents", key: str = "", **headers: str) -> str:
    headers |= {"Meshq-Parent": parent.id} | ({"Idempotency-Key": key} if key else {})
    return await pod.send(address, "POST /page", headers=headers)


async def show(harness: Harness, job_id: str) -> Any:
    await asyncio.sleep(1)
    return (await harness.control(f"GET /v1/jobs/{job_id}")).json()


async def test_tree_inherits_labels_and_is_listed_after_the_top_level_jobs(harness: Harness) -> None:
    _, documents, parent = await start_parent(harness)
    ocr = await harness.start("ocr", MESHQ_APP_CONCURRENCY="2")
    done, running = [await send_child(documents, parent, "ocr", **{"Meshq-Label": "step=page"}) for _ in range(2)]
    first, second = await ocr.app.next_requests(2)
    first.respond()
    leaf = await send_child(ocr, second, "ocr")
    tree = await show(harness, parent.id)

    assert [(job["id"], job["depth"]) for job in tree["descendants"]] == [(running, 1), (leaf, 2), (done, 1)]
    assert tree["descendantCounts"] == {"running": 2, "succeeded": 1}
    assert tree["descendants"][1]["labels"] == {"tenant": "acme", "step": "page"}
    text = (await harness.cli("jobs", "show", parent.id)).out
    assert "2 running, 1 succeeded" in text
    assert f"└ {leaf[:8]}" in text
    assert f"  └ {leaf[:8]}" in (await harness.cli("jobs", "list")).out
    top_level = (await harness.control("GET /v1/jobs?children=false")).json()["jobs"]
    assert [(job["id"], job["hasChildren"]) for job in top_level] == [(parent.id, True)]
    children = (await harness.cli("jobs", "list", "--parent", parent.id[:16], "-o", "json")).json()
    assert {job["id"]: job["parent"] for job in children} == {done: parent.id, running: parent.id}
    cursor, ids = "", []
    while cursor is not None:
        page = (await harness.control(f"GET /v1/jobs?limit=1&before={cursor}")).json()
        cursor, ids = page["next"], ids + [job["id"] for job in page["jobs"]]
    assert (ids[0], sorted(ids[1:])) == (parent.id, sorted([done, running, leaf]))


async def test_only_the_instance_that_runs_a_job_can_send_its_children(harness: Harness) -> None:
    shop, documents, parent = await start_parent(harness)
    headers = {"Meshq-Async": "1", "Meshq-Parent": parent.id}
    assert (await shop.call("documents", "POST /", headers=headers)).error == "denied"
    assert (await harness.control("POST /v1/call/documents/", headers=headers)).error == "denied"
    assert (await documents.call("documents", "POST /", headers={"Meshq-Parent": parent.id})).error == "bad-header"
    parent.respond()
    await harness.settle()
    assert (await documents.call("documents", "POST /", headers=headers)).error == "denied"


@pytest.mark.parametrize("is_retrying", [False, True])
async def test_cancellation_passes_from_service_to_service(harness: Harness, is_retrying: bool) -> None:
    shop, documents, parent = await start_parent(harness)
    ocr = await harness.start("ocr")
    await send_child(documents, parent, "ocr")
    await send_child(ocr, await ocr.app.next_request(), "ocr", **{"Meshq-Delay": "1h"})
    if is_retrying:
        await asyncio.sleep(1)
        parent.respond(503, headers={"Retry-After": "600"})
        await asyncio.sleep(1)

    await shop.api(f"DELETE /v1/jobs/{parent.id}")
    await asyncio.sleep(5)

    assert (await show(harness, parent.id))["descendantCounts"] == {"cancelled": 2}
    assert ocr.app.in_flight == []


async def test_retry_of_a_parent_gets_its_cancelled_child_back(harness: Harness) -> None:
    _, documents, parent = await start_parent(harness)
    headers = {"Idempotency-Key": "page-1", "Meshq-Delay": "1h"}
    child_id = await send_child(documents, parent, **headers)
    await documents.api(f"DELETE /v1/jobs/{child_id}")
    parent.respond(503)

    assert await send_child(documents, await documents.app.next_request(), **headers) == child_id
    assert (await documents.result(child_id)).error == "cancelled"


async def test_children_outlive_a_success_until_an_operator_cancels_the_tree(harness: Harness) -> None:
    _, documents, parent = await start_parent(harness)
    await send_child(documents, parent, **{"Meshq-Delay": "1h"})
    parent.respond()
    assert (await show(harness, parent.id))["descendantCounts"] == {"scheduled": 1}

    assert "descendants are cancelled" in (await harness.cli("jobs", "cancel", parent.id)).out

    tree = await show(harness, parent.id)
    assert (tree["state"], tree["descendantCounts"]) == ("succeeded", {"cancelled": 1})
    assert (await harness.control(f"DELETE /v1/jobs/{parent.id}")).status == 409


async def test_cancellation_by_filter_reaches_the_descendants_of_a_finished_child(harness: Harness) -> None:
    _, documents, parent = await start_parent(harness, MESHQ_APP_CONCURRENCY="2")
    await send_child(documents, parent)
    child = await documents.app.next_request()
    await send_child(documents, child, **{"Meshq-Delay": "1h"})
    child.respond()
    await asyncio.sleep(1)

    await harness.control("POST /v1/job-cancellation?path=/convert")

    assert (await show(harness, parent.id))["descendantCounts"] == {"succeeded": 1, "cancelled": 1}


async def poll(pod: Pod, job_id: str, times: int = 2) -> Response:
    responses = [await pod.api(f"GET /v1/jobs/{job_id}/result") for _ in range(times)]
    return responses[-1]


@pytest.mark.parametrize("is_paused", [False, True])
async def test_parent_frees_its_slot_from_its_second_poll_until_it_gets_an_outcome(
    harness: Harness, is_paused: bool
) -> None:
    shop, documents, parent = await start_parent(harness, MESHQ_APP_CONCURRENCY="1")
    child_id = await send_child(documents, parent)
    await poll(documents, child_id, times=1)
    await asyncio.sleep(5)
    assert documents.app.in_flight == [parent]

    await poll(documents, child_id, times=1)
    (await documents.app.next_request()).respond()
    await shop.send("documents")
    await shop.send("documents")
    other = await documents.app.next_request()
    await asyncio.sleep(1)
    assert (await poll(documents, child_id)).json()["state"] == "running"

    if is_paused:
        await documents.api("POST /v1/self/pause")
    asyncio.get_running_loop().call_later(1, other.respond)
    assert (await poll(documents, child_id, times=1)).status == 200
    await asyncio.sleep(1)
    assert documents.app.in_flight == [parent]


@pytest.mark.slow
@pytest.mark.parametrize("way", ["stream", "wait=60", "wait=1", "read wait=60", "read wait=1"])
async def test_stream_or_request_with_wait_ends_only_when_the_parent_has_a_slot(harness: Harness, way: str) -> None:
    shop, documents, parent = await start_parent(harness, MESHQ_APP_CONCURRENCY="1")
    if way == "stream":
        child_id = await send_child(documents, parent)
        wait = documents.request(f"GET /v1/jobs/{child_id}", headers={"Accept": "text/event-stream"})
    elif way.startswith("read "):
        way = way.removeprefix("read ")
        wait = documents.request(f"GET /v1/jobs/{await send_child(documents, parent)}/result", headers={"Prefer": way})
    else:
        wait = documents.request("POST /v1/call/documents/", headers={"Meshq-Async": way, "Meshq-Parent": parent.id})
    running = await documents.app.next_request()
    if way != "wait=1":
        await shop.send("documents")
        await asyncio.sleep(1)
        running.respond()
        running = await documents.app.next_request()

    await asyncio.sleep(12)
    assert not wait.done()
    running.respond()
    assert (await wait).status == (202 if way == "wait=1" else 200)


async def test_permit_of_a_waiting_parent_passes_down_each_generation_but_not_to_a_sibling(harness: Harness) -> None:
    documents = await harness.start("documents", MESHQ_APP_CONCURRENCY="4")
    await harness.set_route("documents", limits=[{"concurrency": 1}])
    await documents.send("documents")
    running = await documents.app.next_request()
    await documents.send("documents")

    for _ in ("child", "grandchild"):
        child_id = await send_child(documents, running)
        documents.request(f"GET /v1/jobs/{child_id}", headers={"Prefer": "wait=60"})
        await asyncio.sleep(3)
        running = documents.app.requests[-1]
        assert running.id == child_id


@pytest.mark.parametrize("way", ["poll", "stream"])
async def test_parent_waits_for_a_child_that_an_earlier_attempt_sent_from_another_instance(
    harness: Harness, way: str
) -> None:
    _, old, first_attempt = await start_parent(harness)
    child_id = await send_child(old, first_attempt, **{"Meshq-Delay": "10s"})
    first_attempt.respond(503, headers={"Retry-After": "5"})
    await old.terminate()
    documents = await harness.start("documents", MESHQ_APP_CONCURRENCY="1")
    parent = await documents.app.next_request()
    if way == "poll":
        await poll(documents, child_id, times=1)
    await asyncio.sleep(10)
    assert [request.id for request in documents.app.in_flight] == [first_attempt.id]

    headers = {"Accept": "text/event-stream"} if way == "stream" else {}
    wait = documents.request(f"GET /v1/jobs/{child_id}/result", headers=headers)
    await asyncio.sleep(1)
    assert [request.id for request in documents.app.in_flight] == [parent.id, child_id]
    (await documents.app.next_request()).respond()
    await wait


async def test_redelivered_parents_leave_the_prefetch_to_other_jobs(harness: Harness) -> None:
    documents = await harness.start("documents", MESHQ_APP_CONCURRENCY="1")
    shop = await harness.start_client("shop")
    child_ids = []
    for _ in range(8):
        await shop.send("documents")
        child_ids.append(await send_child(documents, await documents.app.next_request(), **{"Meshq-Delay": "1h"}))
        await poll(documents, child_ids[-1])
    with harness.faults.outage("broker", documents):
        await asyncio.sleep(1)
    job_id = await shop.send("documents")

    for _ in range(10):
        await asyncio.gather(asyncio.sleep(1), *(poll(documents, child_id, times=1) for child_id in child_ids))

    assert [request.id for request in documents.app.requests[8:]] == [job_id]


async def test_timeout_stops_until_no_child_has_been_followed_for_a_minute(harness: Harness) -> None:
    _, documents, parent = await start_parent(harness, MESHQ_APP_TIMEOUT="10s", MESHQ_RETRY="1")
    child_id = await send_child(documents, parent, **{"Meshq-Delay": "1h"})
    for seconds in (30, 68):
        await poll(documents, child_id)
        await asyncio.sleep(seconds)
    assert documents.app.in_flight == [parent]
    await asyncio.sleep(4)
    assert documents.app.in_flight == []


def test_waiting_does_not_extend_an_attempt_beyond_its_maximum() -> None:
    timeout = AttemptTimeout(started_at=0, seconds=10, max_seconds=30)
    timeout.pause(now=4)
    assert [timeout.get_remaining_seconds(now) for now in (10, 28, 30)] == [6, 2, 0]


@pytest.mark.slow
@pytest.mark.parametrize("child", ["stranded", "running", "has a sibling", "in another service"])
async def test_drain_requeues_a_parent_only_if_its_child_cannot_start(harness: Harness, child: str) -> None:
    _, documents, parent = await start_parent(harness, MESHQ_APP_CONCURRENCY="2")
    address = "ocr" if child == "in another service" else "documents"
    if child in ("has a sibling", "in another service"):
        await harness.start(address)
    child_id = await send_child(documents, parent, address, **({} if child == "running" else {"Meshq-Delay": "1h"}))
    await asyncio.sleep(1)
    await documents.api("POST /v1/self/drain")

    assert (await poll(documents, child_id)).status == (410 if child == "stranded" else 202)
    await asyncio.sleep(1)
    assert (parent in documents.app.in_flight) == (child != "stranded")
    if child == "stranded":
        again = await (await harness.start("documents")).app.next_request()
        assert (again.id, again.headers["Meshq-Attempt"]) == (parent.id, "1")


@pytest.mark.slow
async def test_large_parents_that_time_out_do_not_hold_up_other_jobs(harness: Harness) -> None:
    documents, shop = await harness.start("documents", MESHQ_RETRY="1"), await harness.start_client("shop")
    for size in [0] * 12 + [4_000_000] * 2:
        await shop.send("documents", "POST /convert", body=bytes(size))
        await poll(documents, await send_child(documents, await documents.app.next_request(), **{"Meshq-Delay": "1h"}))
    documents.app.respond_with(200)

    job_id = await shop.send("documents")
    assert (await shop.result(job_id)).status == 200
    await asyncio.sleep(MAX_PAUSE_SECONDS)
    await harness.until(lambda: not documents.app.in_flight)
    assert await documents.metric("meshq_circuit_openings_total") == 0


async def test_retry_gets_the_outcome_of_a_failed_child_and_a_replay_restarts_it(harness: Harness) -> None:
    _, documents, parent = await start_parent(harness, MESHQ_RETRY="2:1s")
    ocr = await harness.start("ocr")
    ocr.app.handler = lambda request: request.respond(422 if request.headers["Idempotency-Key"] == "bad" else 200)

    async def run_attempt(parent: AppRequest) -> list[int]:
        ids = [await send_child(documents, parent, "ocr", key) for key in ("good", "bad")]
        await asyncio.sleep(1)
        headers = {"Meshq-Async": "wait=30", "Meshq-Parent": parent.id, "Idempotency-Key": "bad"}
        statuses = [(await documents.result(job_id)).status for job_id in ids]
        statuses.append((await documents.call("ocr", "POST /page", headers=headers)).status)
        parent.respond(500)
        return statuses

    assert await run_attempt(parent) == await run_attempt(await documents.app.next_request()) == [200, 422, 422]
    await harness.settle()
    assert (len(ocr.app.requests), len(await harness.dead_letters("ocr.v1"))) == (2, 1)

    ocr.app.respond_with(200)
    assert (await harness.cli("dead", "replay", "documents@1", parent.id)).code == 0
    assert await run_attempt(await documents.app.next_request()) == [200, 200, 200]
    assert len(ocr.app.requests) == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "limits"),
    [
        ({}, []),
        ({"MESHQ_APP_CONCURRENCY": "1"}, [{"label": "tenant", "concurrency": 1}]),
        ({"MESHQ_APP_CONCURRENCY": "2", "MESHQ_APP_MAX_OPEN": "16"}, []),
    ],
    ids=["defaults", "one slot and one permit", "more parents than open requests"],
)
async def test_sdk_fan_out_within_one_service_does_not_deadlock(settings: dict[str, str], limits: Any) -> None:
    documents, runs = Service("documents"), Counter[int]()

    @documents.post("/split")
    async def split(depth: int, ctx: Context) -> int:
        runs[depth] += 1
        await asyncio.sleep(0.1)
        params = {"depth": depth - 1}
        jobs = [await ctx.mesh.send("documents", "POST /split", params=params) for _ in range(depth)]
        return 1 + sum(await asyncio.gather(*(job.result() for job in jobs)))

    async with TestMesh() as mesh:
        await mesh.serve(documents, settings=settings)
        await mesh.set_route("documents", limits=limits)
        shop = mesh.client("shop")
        jobs = [await shop.send("documents", "POST /split?depth=2", labels={"tenant": "a"}) for _ in range(20)]
        await mesh.advance(120)
        assert [await job.result() for job in jobs] == [5] * 20
    assert runs == {2: 20, 1: 40, 0: 40}


@pytest.mark.parametrize("is_cancelled", [False, True], ids=["timeout and slot", "cancellation and permit"])
async def test_sdk_parent_that_abandons_its_wait_continues_only_within_its_limits(is_cancelled: bool) -> None:
    documents = Service("documents")
    finished = []

    @documents.post("/page")
    async def page() -> None:
        await asyncio.sleep(12)
        finished.append("child")

    @documents.post("/convert")
    async def convert(ctx: Context) -> None:
        job = await ctx.mesh.send("documents", "POST /page")
        with pytest.raises(TimeoutError):
            await (asyncio.wait_for(job.result(), 3) if is_cancelled else job.result(timeout=3))
        finished.append("parent")

    async with TestMesh() as mesh:
        await mesh.serve(documents, settings={} if is_cancelled else {"MESHQ_APP_CONCURRENCY": "1"})
        await mesh.set_route("documents", limits=[{"concurrency": 1}] if is_cancelled else [])
        await mesh.client("shop").send("documents", "POST /convert")
        await mesh.advance(16)
        assert finished == ["child", "parent"]


async def test_sdk_parent_has_its_slot_inside_and_after_a_watch_loop() -> None:
    documents = Service("documents")
    steps = []

    @documents.post("/page")
    async def page() -> None:
        await asyncio.sleep(7)
        steps.append("child")

    @documents.post("/convert")
    async def convert(ctx: Context) -> None:
        job = await ctx.mesh.send("documents", "POST /page")
        async for status in job.watch():
            if status.state != "queued":
                steps.append("inside")
                break
        steps.append("after")

    async with TestMesh() as mesh:
        await mesh.serve(documents, settings={"MESHQ_APP_CONCURRENCY": "1"})
        await mesh.client("shop").send("documents", "POST /convert")
        await mesh.advance(10)
        assert steps == ["child", "inside", "after"]


@pytest.mark.slow
async def test_sdk_parent_that_watches_constant_progress_does_not_use_its_timeout() -> None:
    documents = Service("documents")
    ocr = Service("ocr")

    @ocr.post("/page")
    async def page(ctx: Context) -> None:
        for percent in range(40):
            ctx.progress(percent)
            await asyncio.sleep(0.25)

    @documents.post("/convert")
    async def convert(ctx: Context) -> int:
        job = await ctx.mesh.send("ocr", "POST /page")
        return len([status async for status in job.watch()])

    async with TestMesh() as mesh:
        await mesh.serve(ocr)
        await mesh.serve(documents, settings={"MESHQ_APP_TIMEOUT": "2s", "MESHQ_RETRY": "1"})
        job = await mesh.client("shop").send("documents", "POST /convert")
        await mesh.advance(12)
        assert await job.result() >= 8


@pytest.mark.slow
@pytest.mark.parametrize("size", [10, 200_000], ids=["in Redis", "in the object store"])
async def test_sdk_wait_uses_neither_the_timeout_nor_the_lifetime_of_results(size: int, tmp_path: Path) -> None:
    documents = Service("documents")

    @documents.post("/page")
    async def page() -> str:
        return "x" * size

    @documents.post("/convert")
    async def convert(ctx: Context) -> list[int]:
        jobs = [await ctx.mesh.send("documents", "POST /page", delay=delay) for delay in (25, None)]
        return [ctx.attempt] + [len(await job.result()) for job in jobs]

    settings = {
        "MESHQ_APP_TIMEOUT": "5s",
        "MESHQ_RESULT_TTL": "10s",
        "MESHQ_MAX_BODY": "100000",
        "MESHQ_BLOB_URL": tmp_path.as_uri(),
    }
    async with TestMesh() as mesh:
        await mesh.serve(documents, settings=settings)
        job = await mesh.client("shop").send("documents", "POST /convert")
        await mesh.advance(30)
        assert await job.result() == [1, size, size]


async def test_sdk_parent_does_not_time_out_while_other_jobs_use_all_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshq.sdk.transport.manager.MAX_HELD_REQUESTS", 0)
    documents = Service("documents")
    finished_attempts = []

    @documents.post("/page")
    async def page() -> None:
        pass

    @documents.post("/convert")
    async def convert(ctx: Context) -> None:
        await (await ctx.mesh.send("documents", "POST /page", delay=70)).result()
        finished_attempts.append(ctx.attempt)

    async with TestMesh() as mesh:
        await mesh.serve(documents, settings={"MESHQ_APP_TIMEOUT": "5s"})
        await mesh.client("shop").send("documents", "POST /convert")
        await mesh.advance(110)
        assert finished_attempts == [1]


async def test_sdk_parent_fails_without_a_retry_if_it_does_not_catch_the_failure_of_a_child() -> None:
    documents = Service("documents")

    @documents.post("/convert")
    async def convert(ctx: Context) -> None:
        await (await ctx.mesh.send("documents", "POST /missing")).result()

    async with TestMesh() as mesh:
        await mesh.serve(documents)
        job = await mesh.client("shop").send("documents", "POST /convert")
        await mesh.advance(0.5)
        assert (await job.status()).state == "failed"


@pytest.mark.slow
async def test_sdk_jobs_that_send_their_own_successors_can_still_wait_side_by_side() -> None:
    documents = Service("documents")
    waiting = []

    @documents.post("/tick")
    async def tick(remaining: int, ctx: Context) -> None:
        delay = None if remaining else 3600
        successor = await ctx.mesh.send("documents", "POST /tick", params={"remaining": remaining - 1}, delay=delay)
        if not remaining:
            waiting.append(successor)
            await successor.result()

    async with TestMesh() as mesh:
        await mesh.serve(documents, settings={"MESHQ_APP_CONCURRENCY": "1"})
        for _ in range(2):
            await mesh.client("shop").send("documents", "POST /tick?remaining=35")
        await mesh.advance(10)
        assert len(waiting) == 2


@pytest.mark.parametrize("headers", [{"Prefer": "wait=60"}, {"Accept": "text/event-stream"}], ids=["wait", "stream"])
async def test_parents_that_wait_for_the_same_child_all_free_their_slots(harness: Harness, headers: Any) -> None:
    shop, documents, parent = await start_parent(harness, MESHQ_APP_CONCURRENCY="1")
    await shop.send("documents")
    path = f"/v1/jobs/{await send_child(documents, parent, key='shared')}"
    first_wait = documents.request(f"GET {path}", headers=headers)
    second_parent = await documents.app.next_request()
    await send_child(documents, second_parent, key="shared")
    second_wait = documents.request(f"GET {path}", headers=headers)

    (await asyncio.wait_for(documents.app.next_request(), 1)).respond()

    assert (await first_wait).status == 200
    await harness.settle()
    assert not second_wait.done()
    parent.respond()
    assert (await second_wait).status == 200


async def test_parent_that_waits_beyond_the_longest_attempt_starts_again_without_using_one(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshq_sidecar.inbound.admission.consumer_timeout.MAX_APP_TIMEOUT_SECONDS", 20)
    _, documents, parent = await start_parent(harness)
    child_id = await send_child(documents, parent, **{"Meshq-Delay": "1h"})

    assert (await poll(documents, child_id)).status == 202
    await asyncio.sleep(15)
    await poll(documents, child_id, times=1)

    again = await documents.app.next_request()
    assert (again.id, again.headers["Meshq-Attempt"]) == (parent.id, "1")
