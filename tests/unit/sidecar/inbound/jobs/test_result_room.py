"""A job succeeds only with its result: without room it waits, and it fails if there can never be any."""

import asyncio
from pathlib import Path

import pytest
from fastapi import Response

from meshq import Context, MeshError, Service
from meshq.core.delivery.retention import RetentionLimits
from meshq.core.jobs.result_room import ResultClass
from meshq.core.protocol.message_codec import NEWER_WIRE_VERSIONS, decode, encode
from meshq.testing import TestMesh
from tests.support.harness import Harness, Pod

SIZE = 10_000
QUOTA = RetentionLimits(max_bytes=48_000)
"""One caller has room for three results of `SIZE`."""
DISCARD = {"Meshq-Result": "discard"}


async def start(harness: Harness, concurrency: int = 1, **settings: str) -> tuple[Pod, Pod]:
    harness.retention = QUOTA
    return await start_worker(harness, concurrency, **settings), await harness.start("shop", MESHQ_RESULT_TTL="5m")


async def start_worker(harness: Harness, concurrency: int = 1, **settings: str) -> Pod:
    render = await harness.start("render", MESHQ_APP_CONCURRENCY=str(concurrency), **settings)
    render.app.handler = lambda request: request.respond(200, bytes(int(request.target.rpartition("/")[2])))
    return render


async def get_states(shop: Pod, job_ids: list[str]) -> list[str]:
    return [(await shop.job(job_id))["state"] for job_id in job_ids]


async def test_jobs_at_the_quota_wait_before_they_start_and_others_continue(harness: Harness) -> None:
    render, shop = await start(harness)
    kiosk = await harness.start_client("kiosk")
    pages = [await shop.send("render", f"POST /page/{SIZE}") for _ in range(5)]
    await asyncio.sleep(5)
    others = [
        await shop.send("render", "POST /thumbnail/1000"),
        await shop.send("render", f"POST /page/{SIZE}", headers=DISCARD),
    ]
    assert len((await kiosk.result(await kiosk.send("render", "POST /page/2500"))).body) == 2500
    await asyncio.sleep(15)

    assert await get_states(shop, pages + others) == ["succeeded"] * 3 + ["queued"] * 2 + ["succeeded"] * 2
    assert len(render.app.requests) == 7, "only the first in line has started, in case its result is smaller"
    limit = (await shop.job(pages[-1]))["limit"]
    assert limit.startswith("room for its result: ")
    problem = (await harness.control("GET /v1/overview")).json()["overview"]["problems"]["result-room:render"]
    assert "from shop to render" in problem["summary"]
    for remedy in ("DELETE /v1/jobs/<id>/result", "Meshq-Result: discard", "MESHQ_RESULT_TTL", "MESHQ_BLOB_URL"):
        assert remedy in limit
        assert remedy in problem["remedy"]

    assert (await shop.api(f"DELETE /v1/jobs/{pages[-1]}/result")).status == 409
    assert (await shop.api(f"DELETE /v1/jobs/{pages[0]}/result")).status == 204
    await asyncio.sleep(10)
    assert await get_states(shop, pages[3:]) == ["succeeded", "queued"]
    for job_id in (pages[0], others[1]):
        result = await shop.result(job_id)
        assert (result.status, result.headers["Meshq-Job-State"]) == (410, "succeeded")
        assert (await shop.job(job_id))["resultDiscarded"]


@pytest.mark.parametrize(
    "headers", [{}, {"Idempotency-Key": "k"}, {"Meshq-Key": "k"}], ids=["plain", "keyed", "ordered"]
)
async def test_finished_job_waits_for_room_across_a_restart_without_running_again(
    harness: Harness, headers: dict[str, str]
) -> None:
    settings = {"MESHQ_ORDERED": "true"} if "Meshq-Key" in headers else {}
    render, shop = await start(harness, **settings)
    first = await shop.send("render", "POST /book/30000")
    await shop.result(first)
    job_id = await shop.send("render", f"POST /page/{SIZE}", headers=headers | {"Meshq-Callback": "/done"})
    await asyncio.sleep(3)
    assert (await shop.job(job_id))["limit"].startswith("room for the result of its finished attempt")
    if "Idempotency-Key" in headers:
        assert await shop.send("render", f"POST /page/{SIZE}", headers=headers | {"Meshq-Callback": "/done"}) == job_id
    await asyncio.sleep(3)
    await render.stop()
    successor = await start_worker(harness, **settings)
    await asyncio.sleep(10)
    assert not shop.app.requests

    await shop.api(f"DELETE /v1/jobs/{first}/result")

    assert (await shop.app.next_request()).body == bytes(SIZE)
    result = await shop.result(job_id)
    assert (result.status, result.body, result.headers["Meshq-Attempt"]) == (200, bytes(SIZE), "1")
    assert (len(render.app.requests), len(successor.app.requests)) == (2, 0)


async def test_waiting_job_continues_when_results_expire_and_can_be_cancelled_until_it_has_run(
    harness: Harness,
) -> None:
    harness.retention = QUOTA
    render, shop = await start_worker(harness), await harness.start_client("shop", MESHQ_RESULT_TTL="10s")
    _, waiting, cancelled = [await shop.send("render", "POST /30000") for _ in range(3)]
    await asyncio.sleep(2)
    assert [(await shop.api(f"DELETE /v1/jobs/{job_id}")).status for job_id in (waiting, cancelled)] == [409, 204]

    assert len(await shop.sdk().job(waiting, returns=bytes).result(timeout=30)) == 30000
    assert (await get_states(shop, [cancelled]), len(render.app.requests)) == (["cancelled"], 2)


@pytest.mark.parametrize("headers", [{}, {"Meshq-Key": "k"}], ids=["plain", "ordered"])
async def test_sender_that_reads_and_frees_results_in_order_never_stalls(
    harness: Harness, headers: dict[str, str]
) -> None:
    render, shop = await start(harness, concurrency=2, MESHQ_ORDERED=str(bool(headers)))
    job_ids = []
    for _ in range(10):
        job_ids.append(await shop.send("render", f"POST /page/{SIZE}", headers=headers))
        await asyncio.sleep(0.7)

    for job_id in job_ids:
        job = shop.sdk().job(job_id, returns=bytes)
        await job.result(timeout=20)
        await job.discard_result()
    assert len(render.app.requests) == 10


async def test_waiting_jobs_add_no_replicas(harness: Harness) -> None:
    render, shop = await start(harness)
    render.app.respond_with(200, bytes(SIZE), after=2)
    for _ in range(30):
        await shop.send("render", "POST /page")
    await asyncio.sleep(20)

    sampler = harness.sampler(job_store=harness.store.jobs)
    for _ in range(6):
        await asyncio.sleep(5)
        await sampler.evaluate()
    assert sampler.get_signal("render.v1").decision.desired == 1


async def test_checkpoint_is_deleted_if_a_duplicate_completes_a_job_whose_result_waits(harness: Harness) -> None:
    render, shop = await start(harness)
    first = await shop.send("render", "POST /book/30000")
    await shop.result(first)
    render.app.handler = None
    job_id = await shop.send("render", headers={"Idempotency-Key": "k"})
    request = await render.app.next_request()
    assert (await render.api(f"PUT /v1/jobs/{job_id}/checkpoint", json=7)).status == 204
    request.respond(200, bytes(8000))
    await asyncio.sleep(30)
    assert await get_states(shop, [job_id]) == ["queued"]

    await shop.api(f"DELETE /v1/jobs/{first}/result")
    assert await shop.send("render", headers={"Idempotency-Key": "k"}) == job_id
    await asyncio.sleep(60)

    assert await get_states(shop, [job_id]) == ["succeeded"]
    assert not any(b":checkpoint:{render}:job:" in key for key in harness.redis.keyspace.values)


async def test_finished_unique_job_is_not_replaced_while_its_result_waits(harness: Harness) -> None:
    _, shop = await start(harness)
    first = await shop.send("render", "POST /book/30000")
    job_ids = []
    for _ in range(2):
        await asyncio.sleep(2)
        job_ids.append(await shop.send("render", f"POST /page/{SIZE}", headers={"Meshq-Unique-Key": "k"}))

    await shop.api(f"DELETE /v1/jobs/{first}/result")
    await asyncio.sleep(10)
    assert await get_states(shop, job_ids) == ["succeeded"] * 2


async def test_children_of_an_sdk_parent_can_use_the_whole_quota(harness: Harness) -> None:
    harness.retention = QUOTA
    await start_worker(harness)
    books = await harness.start_client("books")
    service = Service("books", mesh=books.sdk())

    @service.post("/")
    async def print_book(ctx: Context) -> int:
        jobs = [await ctx.mesh.send("render", f"POST /{SIZE}", returns=bytes) for _ in range(3)]
        return sum([len(await job.result()) for job in jobs])

    await books.serve(service)
    assert await (await books.sdk().send("books", "POST /")).result(timeout=5) == 3 * SIZE


async def test_first_release_takes_a_waiting_result_for_a_newer_format(harness: Harness) -> None:
    render, shop = await start(harness)
    for name in "ab":
        await shop.send("render", f"POST /{name}/30000")
    await asyncio.sleep(0.5)

    (body,) = [publication.body for publication in render.broker.published if publication.kind == "retry"]
    (request,) = decode(body)
    assert encode(request) == body
    assert body[-len(request.waiting_result) - 9] in NEWER_WIRE_VERSIONS


@pytest.mark.parametrize("headers", [{}, {"Idempotency-Key": "k"}], ids=["plain", "keyed"])
@pytest.mark.parametrize(("size", "limit"), [(40_000, "Redis's quota"), (60_000, "MESHQ_MAX_BODY")])
async def test_result_that_can_never_be_stored_fails_its_job_until_a_replay_has_an_object_store(
    harness: Harness, tmp_path: Path, size: int, limit: str, headers: dict[str, str]
) -> None:
    render, shop = await start(harness, MESHQ_MAX_BODY="50000")
    job_id = await shop.send("render", f"POST /{size}", headers=headers)
    discarded = await shop.send("render", f"POST /{size}", headers=DISCARD)
    await asyncio.sleep(5)

    job = await shop.job(job_id)
    assert (job["state"], job["reason"], limit in job["error"]) == ("failed", "result-too-large", True)
    assert [(letter["id"], letter["attempts"]) for letter in await harness.dead_letters("render.v1")] == [(job_id, 1)]
    assert (await shop.job(discarded))["status"] == 200
    assert (await get_states(shop, [discarded]), len(render.app.requests)) == (["succeeded"], 2)

    await render.stop()
    harness.blob_url = tmp_path.as_uri()
    await start_worker(harness, MESHQ_MAX_BODY="50000")
    replica = await harness.start_client("shop")
    await harness.cli("dead", "replay", "render.v1", job_id)
    assert await replica.sdk().job(job_id, returns=bytes).result(timeout=10) == bytes(size)


async def test_only_a_response_with_content_waits_while_redis_is_short_of_memory(harness: Harness) -> None:
    harness.retention = RetentionLimits(max_bytes=0)  # so that the caller has no guaranteed share
    render, shop = await harness.start("render"), await harness.start_client("shop")
    bodies = {"/empty": b"", "/null": b"null", "/small": b"true"}
    render.app.handler = lambda request: request.respond(201, bodies[request.target])
    job_ids = [await shop.send("render", f"POST {path}", headers={"Meshq-Delay": "1s"}) for path in bodies]

    with harness.faults.fill_redis(0.89):
        await asyncio.sleep(5)
        assert await get_states(shop, job_ids) == ["succeeded", "succeeded", "queued"]
    await asyncio.sleep(10)

    results = [await shop.result(job_id) for job_id in job_ids]
    assert [(result.status, result.body) for result in results] == [(201, body) for body in bodies.values()]
    assert len(render.app.requests) == 3


async def test_unknown_value_of_the_result_header_is_refused(harness: Harness) -> None:
    _, shop = await start(harness)
    response = await shop.call("render", headers={"Prefer": "respond-async", "Meshq-Result": "drop"})
    assert (response.status, response.error) == (400, "bad-header")


@pytest.mark.slow
async def test_youngest_parent_fails_if_parents_hold_the_quota_that_their_children_need(harness: Harness) -> None:
    harness.retention = QUOTA
    await start_worker(harness)
    books = await harness.start("books", MESHQ_APP_CONCURRENCY="2", MESHQ_RESULT_TTL="15s")
    shop = await harness.start_client("shop")
    parents = [await shop.send("books")]
    await asyncio.sleep(1)
    parents.append(await shop.send("books"))
    requests = [await books.app.next_request() for _ in parents]

    async def send_page(parent: str) -> bytes:
        job_id = await books.send("render", f"POST /page/{SIZE}", headers={"Meshq-Parent": parent})
        while (result := await books.api(f"GET /v1/jobs/{job_id}/result", headers={"Prefer": "wait=20"})).status == 202:
            pass
        return result.body

    for parent in (parents[0], parents[0], parents[1]):
        await send_page(parent)
    pages = [asyncio.ensure_future(send_page(parent)) for parent in parents]

    assert await pages[0] == bytes(SIZE)
    requests[0].respond(200)
    pages[1].cancel()
    await shop.result(parents[0])
    youngest = await shop.job(parents[1])
    assert (await get_states(shop, parents), youngest["reason"]) == (["succeeded", "failed"], "result-quota")
    assert [letter["id"] for letter in await harness.dead_letters("books.v1")] == [parents[1]]


async def test_parent_that_defers_itself_is_found_in_its_deadlock(harness: Harness) -> None:
    harness.retention = QUOTA
    await start_worker(harness)
    books = await harness.start_client("books")
    service = Service("books", mesh=books.sdk())

    @service.post("/")
    async def print_book(ctx: Context) -> None:
        jobs = [await ctx.mesh.send("render", f"POST /{SIZE}", returns=bytes) for _ in range(4)]
        try:
            await jobs[-1].result(timeout=2)
        except TimeoutError:
            ctx.retry(after=12)

    await books.serve(service)
    job_id = await books.send("books")
    await asyncio.sleep(60)
    assert (await books.job(job_id)).get("reason") == "result-quota"


async def test_sdk_discards_a_result_in_advance_or_once_it_is_read() -> None:
    books, pages, starts = Service("books"), Service("pages"), list[str]()

    @pages.post("/{name}")
    async def render(name: str) -> Response:
        starts.append(name)
        return Response(bytes(SIZE))

    @books.post("/")
    async def print_book(ctx: Context) -> None:
        unwanted = await ctx.mesh.send("pages", "POST /unwanted", result=False)
        read = await ctx.mesh.send("pages", "POST /read", returns=bytes)
        if ctx.attempt == 1:
            assert await read.result() == bytes(SIZE)
            await read.discard_result()
        for job in (unwanted, read):
            with pytest.raises(MeshError, match="discarded"):
                await job.result()
        if ctx.attempt == 1:
            ctx.retry()

    async with TestMesh() as mesh:
        await mesh.serve(pages)
        await mesh.serve(books)
        await (await mesh.client("shop").send("books", "POST /")).result()
    assert sorted(starts) == ["read", "unwanted"]


@pytest.fixture
def ten_days(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.support.harness.mesh.VIRTUAL_TEST_TIMEOUT_SECONDS", 10 * 24 * 3600)


@pytest.mark.slow
@pytest.mark.usefixtures("ten_days")
async def test_job_whose_result_has_waited_does_not_run_again_for_a_late_duplicate(harness: Harness) -> None:
    render, shop = await start(harness)
    fillers = [await shop.send("render", f"POST /page/{SIZE}") for _ in range(3)]
    options = {"headers": {"Idempotency-Key": "k"}, "body": b"a page"}
    job_id = await shop.send("render", f"POST /page/{SIZE}", **options)
    await asyncio.sleep(10)
    assert (await get_states(shop, [job_id]), len(render.app.requests)) == (["queued"], 4)
    await shop.api(f"DELETE /v1/jobs/{fillers[0]}/result")
    await asyncio.sleep(30)
    assert await get_states(shop, [job_id]) == ["succeeded"]

    options["headers"]["Meshq-Delay"] = f"{2**19 + 2**18}s"  # longer than the job's record lasts
    await shop.send("render", f"POST /page/{SIZE}", **options)
    await asyncio.sleep(5)
    for seconds in (2**19, 2**18):  # one delay queue each
        harness.clock.advance(seconds)
        await asyncio.sleep(30)

    assert (await get_states(shop, [job_id]), len(render.app.requests)) == (["succeeded"], 4)


async def test_concurrent_reservations_of_two_callers_do_not_get_the_same_free_memory(harness: Harness) -> None:
    quota = harness.store.result_quota
    with harness.faults.fill_redis(0.5):
        size = await quota.measure_room("orders", "shop", ResultClass.SMALL) * 3 // 4
        rooms = await asyncio.gather(
            *(quota.reserve_result("orders", caller, size, 0, ResultClass.SMALL) for caller in ("shop", "mail"))
        )

    assert [room.is_granted for room in rooms] == [True, False]
