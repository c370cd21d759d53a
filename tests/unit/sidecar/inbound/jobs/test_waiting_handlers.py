"""Handlers that wait for jobs that are not their children, in virtual time."""

import asyncio
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from meshq import Context, Service, SyncContext
from meshq.testing import TestMesh
from tests.support.harness import Harness, Pod
from tests.support.harness.http import AppRequest, Response

SUBSCRIPTION = "preview:files.uploaded@1=/on/preview"
DELAYED = {"Meshq-Delay": "1h"}


async def start_event(harness: Harness, **settings: str) -> tuple[Pod, AppRequest]:
    """Return the pod of `documents`, which has one slot by default, and the request of an event that it is handling."""
    settings = {"MESHQ_SUBSCRIBE": SUBSCRIPTION, "MESHQ_APP_CONCURRENCY": "1"} | settings
    documents = await harness.start("documents", **settings)
    await (await harness.start_client("files")).publish("files.uploaded")
    return documents, await documents.app.next_request()


def name_handler(request: AppRequest) -> dict[str, str]:
    return {"Meshq-Attempt-Id": request.headers["Meshq-Attempt-Id"]}


def wait_for(pod: Pod, handler: AppRequest, job_id: str) -> asyncio.Task[Response]:
    return pod.request(f"GET /v1/jobs/{job_id}/result", headers=name_handler(handler) | {"Prefer": "wait=60"})


@pytest.mark.parametrize("way", ["read", "stream", "submission"])
async def test_event_frees_its_slot_and_gets_the_outcome_only_with_a_slot(harness: Harness, way: str) -> None:
    documents, event = await start_event(harness)
    if way == "read":
        wait = wait_for(documents, event, await documents.send("documents"))
    elif way == "stream":
        headers = name_handler(event) | {"Accept": "text/event-stream"}
        wait = documents.request(f"GET /v1/jobs/{await documents.send('documents')}", headers=headers)
    else:
        wait = documents.call("documents", "POST /", headers=name_handler(event) | {"Meshq-Async": "wait=60"})
    job = await documents.app.next_request()
    await documents.send("documents")
    await asyncio.sleep(1)
    job.respond()
    other = await documents.app.next_request()

    await asyncio.sleep(2)
    assert not wait.done()
    other.respond()
    assert (await wait).status == 200


async def test_parked_handler_needs_a_slot_for_a_job_that_had_finished_before(harness: Harness) -> None:
    documents, event = await start_event(harness)
    (await harness.start("ocr")).app.respond_with(200)
    finished_id = await documents.send("ocr")
    wait_for(documents, event, await documents.send("ocr", headers=DELAYED))
    await documents.send("documents")
    other = await documents.app.next_request()

    wait = wait_for(documents, event, finished_id)
    await asyncio.sleep(2)
    assert not wait.done()
    other.respond()
    assert (await wait).status == 200


async def test_only_the_subscription_that_waits_stops_its_timeout(harness: Harness) -> None:
    documents, working = await start_event(
        harness,
        MESHQ_SUBSCRIBE=f"{SUBSCRIPTION},audit:files.uploaded@1=/on/audit",
        MESHQ_APP_CONCURRENCY="2",
        MESHQ_APP_TIMEOUT="3s",
        MESHQ_RETRY="1",
    )
    waiting = await documents.app.next_request()
    working.ignore_disconnect()
    wait_for(documents, waiting, await documents.send("documents", headers=DELAYED))
    await asyncio.sleep(7)
    working.respond(500)
    await asyncio.sleep(1)

    assert (waiting.id, documents.app.in_flight) == (working.id, [waiting])


async def test_requests_of_other_clients_and_earlier_attempts_free_no_slot(harness: Harness) -> None:
    documents, first_attempt = await start_event(harness, MESHQ_RETRY="2:1s")
    first_attempt.respond(503)
    event = await documents.app.next_request()
    job_id = await documents.send("documents", headers=name_handler(event))
    await documents.request(f"GET /v1/jobs/{job_id}", headers=name_handler(event))

    wait_for(documents, first_attempt, job_id)
    documents.request(f"GET /v1/jobs/{job_id}/result", headers={"Prefer": "wait=60"})
    await asyncio.sleep(2)

    assert documents.app.in_flight == [event]


async def test_drain_requeues_an_event_whose_job_cannot_start(harness: Harness) -> None:
    documents, event = await start_event(harness)
    job_id = await documents.send("documents", headers=DELAYED)
    await documents.api("POST /v1/self/drain")
    polls = [await documents.request(f"GET /v1/jobs/{job_id}/result", headers=name_handler(event)) for _ in range(2)]

    assert [response.status for response in polls] == [202, 410]
    again = await (await harness.start("documents", MESHQ_SUBSCRIBE=SUBSCRIPTION)).app.next_request()
    assert (again.id, again.attempt) == (event.id, 1)


async def test_result_of_an_awaited_job_lasts_until_its_handler_has_resumed(harness: Harness) -> None:
    documents, event = await start_event(harness, MESHQ_RESULT_TTL="3s")
    wait = wait_for(documents, event, await documents.send("documents"))
    job = await documents.app.next_request()
    await documents.send("documents")
    await asyncio.sleep(1)
    job.respond(200, b"picture")
    other = await documents.app.next_request()
    await asyncio.sleep(8)
    other.respond()

    assert (await wait).body == b"picture"


@pytest.mark.slow
async def test_job_that_is_no_deeper_borrows_the_permit_of_its_waiter_and_its_ancestors(harness: Harness) -> None:
    documents = await harness.start("documents", MESHQ_APP_CONCURRENCY="4")
    await harness.set_route("documents", limits=[{"concurrency": 1}])
    await documents.send("documents")
    parent = await documents.app.next_request()
    wait_for(documents, parent, await documents.send("documents", headers={"Meshq-Parent": parent.id}))
    child = await documents.app.next_request()
    job_id = await documents.send("documents")

    wait = wait_for(documents, child, job_id)
    await asyncio.sleep(7)
    assert [request.id for request in documents.app.in_flight] == [parent.id, child.id, job_id]
    (await documents.app.next_request()).respond()
    assert (await wait).status == 200


async def test_unique_job_borrows_the_permit_of_its_sender_but_a_sibling_does_not(harness: Harness) -> None:
    documents = await harness.start("documents", MESHQ_APP_CONCURRENCY="4")
    await harness.set_route("documents", limits=[{"label": "tenant", "concurrency": 1}])
    for _ in range(2):
        await documents.send("documents", headers={"Meshq-Label": "tenant=acme"})
    sender = await documents.app.next_request()
    job_id = await documents.send("documents", headers={"Meshq-Parent": sender.id, "Meshq-Unique-Key": "index"})
    await asyncio.sleep(1)
    assert documents.app.in_flight == [sender]

    wait_for(documents, sender, job_id)
    await asyncio.sleep(7)
    assert [request.id for request in documents.app.in_flight] == [sender.id, job_id]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["event", "ordered event", "job"])
async def test_more_waiting_handlers_than_open_requests_do_not_deadlock(kind: str) -> None:
    documents = Service("documents")
    attempts = Counter[int]()
    finished = []

    @documents.post("/preview")
    async def preview() -> None:
        await asyncio.sleep(0.1)

    @documents.post("/import")
    @documents.on("files.uploaded", mode="ordered" if kind == "ordered event" else "shared")
    async def import_file(file: dict[str, int], ctx: Context) -> None:
        attempts[ctx.attempt] += 1
        job = await ctx.mesh.send("documents", "POST /preview", delay=1, headers={"Meshq-Parent": ""})
        await job.result()
        finished.append(file["number"])

    async with TestMesh() as mesh:
        await mesh.serve(documents, settings={"MESHQ_APP_CONCURRENCY": "1", "MESHQ_APP_MAX_OPEN": "4"})
        files = mesh.client("files")
        for number in range(8):
            if kind == "job":
                await files.send("documents", "POST /import", {"number": number})
            else:
                await files.publish("files.uploaded", {"number": number}, key=str(number % 4))
        await mesh.advance(40)

    assert (len(finished), attempts) == (8, {1: 8})
    if kind == "ordered event":
        assert all(finished.index(number) < finished.index(number + 4) for number in range(4))


@pytest.mark.parametrize(
    "way",
    [
        "gather",
        "thread",
        *(
            pytest.param(way, marks=pytest.mark.slow)
            for way in ("as_completed", "poll", "timeout", "submission", "blocking")
        ),
    ],
)
async def test_sdk_event_handler_waits_for_jobs_and_continues_with_the_only_slot(way: str) -> None:
    documents = Service("documents")
    steps = []

    @documents.post("/preview")
    async def preview() -> None:
        await asyncio.sleep(2)
        steps.append("job")

    async def handle(file: dict[str, Any], ctx: Context) -> None:
        if way == "submission":
            await ctx.mesh.call("documents", "POST /preview", headers={"Meshq-Async": "wait=30"})
        else:
            job = await ctx.mesh.send("documents", "POST /preview")
            if way == "gather":
                await asyncio.gather(job.result(), ctx.mesh.job(job.id).result())
            elif way == "as_completed":
                await next(iter(asyncio.as_completed([job.result()])))
            elif way == "poll":
                while not await job.done():  # noqa: ASYNC110 - polling is the subject
                    await asyncio.sleep(0.5)
            else:
                with pytest.raises(TimeoutError):
                    await job.result(timeout=1)
        steps.append("handler")

    def handle_blocking(file: dict[str, Any], ctx: SyncContext) -> None:
        job = ctx.mesh.send("documents", "POST /preview")
        if way == "thread":
            with ThreadPoolExecutor() as pool:
                pool.submit(job.result).result()
        else:
            job.result()
        steps.append("handler")

    documents.on("files.uploaded")(handle_blocking if way in ("blocking", "thread") else handle)
    async with TestMesh() as mesh:
        await mesh.serve(documents, settings={"MESHQ_APP_CONCURRENCY": "1"})
        await mesh.client("files").publish("files.uploaded", {})
        await mesh.advance(4)
        assert steps == ["job", "handler"]


@pytest.mark.slow
async def test_sdk_call_handler_keeps_its_slot_while_it_waits() -> None:
    documents = Service("documents")
    steps = []

    @documents.post("/preview")
    async def preview() -> None:
        steps.append("job")

    @documents.post("/show")
    async def show(ctx: Context) -> None:
        job = await ctx.mesh.send("documents", "POST /preview")
        with pytest.raises(TimeoutError):
            await job.result(timeout=2)
        steps.append("call")

    async with TestMesh() as mesh:
        await mesh.serve(documents, settings={"MESHQ_APP_CONCURRENCY": "1"})
        await mesh.client("web").call("documents", "POST /show")
        await mesh.advance(1)
        assert steps == ["call", "job"]
