"""Unique jobs: a job with `Meshq-Unique-Key` replaces the waiting one that has the same key."""

import asyncio

import pytest

from meshq import Context, Service
from meshq.core.jobs.updates import MAX_POSTPONEMENT_MS
from meshq.interfaces import PublishOutcome
from tests.support.harness import Harness, Pod

UNIQUE = {"Meshq-Unique-Key": "doc-7"}
DEBOUNCED = UNIQUE | {"Meshq-Delay": "5s"}


async def start_pods(harness: Harness, **settings: str) -> tuple[Pod, Pod]:
    return await harness.start("search", **settings), await harness.start_client("front")


async def reindex(front: Pod, revision: int, headers: dict[str, str] = UNIQUE) -> str:
    return await front.send("search", "POST /reindex", json=revision, headers=headers)


async def list_revisions(search: Pod) -> list[int]:
    """Return the bodies that the app has received, once every retry and delay has passed."""
    search.app.respond_with(200)
    await asyncio.sleep(60)
    return [request.json() for request in search.app.requests]


def list_unique_keys(harness: Harness) -> list[bytes]:
    return [key for key in harness.redis.keyspace.values if b":unique:" in key and not key.endswith(b":started")]


async def test_only_the_last_of_many_waiting_submissions_runs(harness: Harness) -> None:
    search, front = await start_pods(harness)
    senders = [front, await harness.start_client("front")]
    await search.api("POST /v1/self/pause")
    job_ids = [await reindex(senders[revision % 2], revision) for revision in range(50)]

    first = await front.job(job_ids[0])
    assert (first["state"], first["replacedBy"]) == ("cancelled", job_ids[1])
    assert (await front.result(job_ids[0])).status == 410
    await search.api("POST /v1/self/resume")
    assert await list_revisions(search) == [49]
    assert (await front.result(job_ids[49])).status == 200
    assert list_unique_keys(harness) == []


async def test_concurrent_submissions_leave_one_job(harness: Harness) -> None:
    search, front = await start_pods(harness)
    senders = [front, await harness.start_client("front")]
    await asyncio.gather(*(reindex(senders[revision % 2], revision, DEBOUNCED) for revision in range(50)))

    assert len(await list_revisions(search)) == 1


async def test_delay_starts_again_with_each_submission(harness: Harness) -> None:
    search, front = await start_pods(harness)
    for revision in range(4):
        await asyncio.sleep(3)
        await reindex(front, revision, DEBOUNCED)
    last_sent_at = harness.now

    assert (await search.app.next_request()).json() == 3
    assert harness.now - last_sent_at == pytest.approx(5, abs=0.5)


async def test_running_job_finishes_and_its_successor_runs_too(harness: Harness) -> None:
    search, front = await start_pods(harness, MESHQ_APP_CONCURRENCY="1")
    running_id = await reindex(front, 1)
    running = await search.app.next_request()
    await reindex(front, 2)
    await reindex(front, 3)
    await asyncio.sleep(30)
    running.respond(200)

    assert await list_revisions(search) == [1, 3]
    job = await front.job(running_id)
    assert (job["state"], job.get("replacedBy")) == ("succeeded", None)


@pytest.mark.parametrize("end", ["retry", "deferral", "crash", "drain"])
async def test_outdated_job_does_not_start_again_after_its_successor(harness: Harness, end: str) -> None:
    old, front = await start_pods(harness, MESHQ_APP_CONCURRENCY="1")
    outdated_id = await reindex(front, 1)
    running = await old.app.next_request()
    await reindex(front, 2)
    new = await harness.start("search")
    new.app.respond_with(200)
    old.app.respond_with(200)
    for request in list(new.app.in_flight):
        request.respond(200)
    if end == "crash":
        await old.kill()
    elif end == "drain":
        await old.terminate()
    else:
        running.respond(503 if end == "retry" else 429, headers={"Retry-After": "1"})

    assert sorted(await list_revisions(new) + await list_revisions(old)) == [1, 2]
    assert (await front.job(outdated_id))["state"] == "cancelled"


async def test_label_limit_keeps_a_successor_from_overlapping(harness: Harness) -> None:
    search, front = await start_pods(harness)
    await harness.set_route("search", limits=[{"label": "document", "concurrency": 1}])
    headers = UNIQUE | {"Meshq-Label": "document=7"}
    await reindex(front, 1, headers)
    running = await search.app.next_request()
    for revision in (2, 3, 4):
        await reindex(front, revision, headers)
        await asyncio.sleep(5)

    assert search.app.in_flight == [running]
    running.respond(200)
    assert await list_revisions(search) == [1, 4]


async def test_key_is_scoped_by_caller_method_and_path_but_not_query(harness: Harness) -> None:
    search, front = await start_pods(harness)
    other = await harness.start_client("other")
    await front.send("search", "POST /reindex?full=1", json=0, headers=DEBOUNCED)
    await front.send("search", "POST /reindex", json=1, headers=DEBOUNCED)
    await front.send("search", "POST /thumbnail", json=2, headers=DEBOUNCED)
    await front.send("search", "PUT /reindex", json=3, headers=DEBOUNCED)
    await other.send("search", "POST /reindex", json=4, headers=DEBOUNCED)
    await reindex(front, 5, DEBOUNCED | {"Meshq-Unique-Key": "doc-8"})

    assert sorted(await list_revisions(search)) == [1, 2, 3, 4, 5]


async def test_steady_submissions_cannot_postpone_the_work_forever(harness: Harness) -> None:
    search, front = await start_pods(harness)
    search.app.respond_with(200)
    started_at = harness.now
    while not search.app.requests and harness.now - started_at < 3600:
        await reindex(front, 0, UNIQUE | {"Meshq-Delay": "30s"})
        await asyncio.sleep(20)

    assert harness.now - started_at == pytest.approx(MAX_POSTPONEMENT_MS / 1000, abs=60)


async def test_job_that_is_left_to_run_is_not_retried_after_its_successor(harness: Harness) -> None:
    search, front = await start_pods(harness)
    await search.api("POST /v1/self/pause")
    await reindex(front, 1)
    await asyncio.sleep(MAX_POSTPONEMENT_MS / 1000)
    await reindex(front, 2)
    await reindex(front, 3)
    await search.api("POST /v1/self/resume")
    (await search.app.next_request()).respond(503)

    assert await list_revisions(search) == [2, 3]


async def test_job_that_finishes_before_its_acceptance_is_recorded_still_replaces_its_predecessor(
    harness: Harness,
) -> None:
    search, front = await start_pods(harness)
    search.app.respond_with(200)
    await reindex(front, 1, UNIQUE | {"Meshq-Delay": "30s"})
    with harness.faults.latency("store", 0.5, front):
        await reindex(front, 2)

    assert await list_revisions(search) == [2]
    assert list_unique_keys(harness) == []


async def test_replacement_cancels_the_children_of_a_job_that_waits_for_its_retry(harness: Harness) -> None:
    search, front = await start_pods(harness, MESHQ_RETRY="2:1h")
    parent_id = await reindex(front, 1)
    parent = await search.app.next_request()
    child_id = await search.send("search", headers={"Meshq-Parent": parent_id, "Meshq-Delay": "10m"})
    parent.respond(503)
    await asyncio.sleep(1)
    await reindex(front, 2)

    assert await list_revisions(search) == [1, 2]
    assert (await search.job(child_id))["state"] == "cancelled"


async def test_unique_job_inherits_labels_but_outlives_its_cancelled_sender(harness: Harness) -> None:
    search = await harness.start("search", MESHQ_APP_CONCURRENCY="2")
    sender_ids = [await search.send("search", headers={"Meshq-Label": "tenant=acme, step=edit"}) for _ in range(2)]
    await search.app.next_requests(2)
    headers = DEBOUNCED | {"Meshq-Label": "step=index"}
    first, second = [await reindex(search, 1, headers | {"Meshq-Parent": job_id}) for job_id in sender_ids]
    await search.api(f"DELETE /v1/jobs/{sender_ids[1]}")
    request = await search.app.next_request()

    assert (request.id, request.headers["Meshq-Job-Labels"]) == (second, '{"tenant": "acme", "step": "index"}')
    assert ((await search.job(first))["replacedBy"], (await search.job(second))["parent"]) == (second, None)


async def test_rejected_submission_replaces_nothing(harness: Harness) -> None:
    search, front = await start_pods(harness)
    await reindex(front, 1, DEBOUNCED)
    with harness.faults.fail_publishes(PublishOutcome.DENIED, front):
        response = await front.call("search", "POST /reindex", json=2, headers=DEBOUNCED | {"Meshq-Async": "1"})

    assert response.status >= 400
    assert await list_revisions(search) == [1]


async def test_both_jobs_run_if_the_sender_lacks_redis(harness: Harness) -> None:
    search, front = await start_pods(harness)
    await reindex(front, 1, DEBOUNCED)
    with harness.faults.outage("store", front):
        await reindex(front, 2, DEBOUNCED)

    assert await list_revisions(search) == [1, 2]
    assert list_unique_keys(harness) == []


async def test_both_jobs_run_if_redis_loses_the_replacement(harness: Harness) -> None:
    search, front = await start_pods(harness)
    await reindex(front, 1, DEBOUNCED)
    await reindex(front, 2, DEBOUNCED)
    await asyncio.sleep(1)
    harness.faults.lose_store_data()

    assert await list_revisions(search) == [1, 2]


async def test_only_the_job_that_runs_invokes_its_callback(harness: Harness) -> None:
    search = await harness.start("search")
    front = await harness.start("front")
    front.app.respond_with(200)
    job_ids = [await reindex(front, revision, DEBOUNCED | {"Meshq-Callback": "/done"}) for revision in range(3)]
    await list_revisions(search)

    assert [request.headers["Meshq-Request-Id"] for request in front.app.requests] == job_ids[2:]


@pytest.mark.parametrize(
    ("operation", "headers"),
    [
        ("call/search/", {}),
        ("call/search/", {"Meshq-Async": "1", "Idempotency-Key": "a"}),
        ("call/search/", {"Meshq-Async": "1", "Meshq-Unique-Key": "x" * 201}),
    ],
)
async def test_unique_key_is_rejected_where_it_cannot_apply(
    harness: Harness, operation: str, headers: dict[str, str]
) -> None:
    _, front = await start_pods(harness)
    response = await front.request(f"POST /v1/{operation}", headers=UNIQUE | headers)

    assert (response.status, response.error) == (400, "bad-header")


async def test_sdk_sends_a_unique_job_from_a_handler_as_a_top_level_job(harness: Harness) -> None:
    search, front = await start_pods(harness)
    uploads = await harness.start_client("uploads")
    service = Service("uploads", mesh=uploads.sdk())

    @service.post("/store")
    async def store(ctx: Context) -> list[str | None]:
        first = await ctx.mesh.send("search", "POST /reindex", 1, unique_key="doc-7", delay=5)
        second = await ctx.mesh.send("search", "POST /reindex", 2, unique_key="doc-7", delay=5)
        return [(await first.status()).replaced_by, second.id, (await second.status()).parent]

    await uploads.serve(service)
    job_id = await front.send("uploads", "POST /store")

    assert await list_revisions(search) == [2]
    replaced_by, second_id, parent = (await front.result(job_id)).json()
    assert (replaced_by, parent) == (second_id, None)


async def test_cli_shows_which_job_has_replaced_another(harness: Harness) -> None:
    await harness.start("search")
    for _ in range(2):
        await harness.cli("call", "search", "/reindex", "--async", "-H", "Meshq-Unique-Key: 7", "-H", "Meshq-Delay: 1h")

    assert "replaced by" in (await harness.cli("jobs", "list", "search")).out


@pytest.mark.slow
async def test_job_that_is_due_earlier_replaces_an_overdue_predecessor(harness: Harness) -> None:
    search, editor = await harness.start("search"), await harness.start_client("editor")
    search.app.respond_with(200)

    for revision, delay in enumerate(["10m", "10m", "10m", "1s"]):
        await asyncio.sleep(310 if revision else 0)
        await editor.send("search", headers={"Meshq-Unique-Key": "k", "Meshq-Delay": delay}, json=revision)
    await asyncio.sleep(605)

    assert [request.json() for request in search.app.requests] == [3]


@pytest.mark.parametrize("is_one_sender", [True, False])
async def test_earlier_job_does_not_start_last_if_its_replacement_is_lost(
    harness: Harness, is_one_sender: bool
) -> None:
    search, front = await start_pods(harness)
    other = front if is_one_sender else await harness.start_client("front")
    with harness.faults.outage("store", front), harness.faults.outage("store", other):
        stale = await reindex(front, 1, DEBOUNCED)
        await asyncio.sleep(0 if is_one_sender else 0.6)
        latest = await reindex(other, 2)

    assert await list_revisions(search) == [2]
    job = await front.job(stale)
    assert (job["state"], job["replacedBy"]) == ("cancelled", latest)


@pytest.mark.slow
async def test_job_that_is_left_to_run_does_not_start_after_a_later_one(harness: Harness) -> None:
    search, front = await start_pods(harness)
    await search.api("POST /v1/self/pause")
    await reindex(front, 1)
    await asyncio.sleep(MAX_POSTPONEMENT_MS / 1000)
    await reindex(front, 2, DEBOUNCED)
    await reindex(front, 3, DEBOUNCED)  # it leaves its predecessor to run, and starts a new series
    await reindex(front, 4)
    await search.api("POST /v1/self/resume")

    assert await list_revisions(search) == [4]


@pytest.mark.parametrize("has_later_started", [False, True])
async def test_replay_of_a_stale_job_needs_force(harness: Harness, has_later_started: bool) -> None:
    search, front = await start_pods(harness)
    stale = await reindex(front, 1)
    (await search.app.next_request()).respond(422)
    await harness.settle()
    search.app.respond_with(200)
    await reindex(front, 2, UNIQUE if has_later_started else DEBOUNCED)
    await harness.settle()

    replay = await harness.cli("dead", "replay", stale)
    if has_later_started:
        assert (replay.code, "--force" in replay.out + replay.err) == (1, True)
        assert [letter["id"] for letter in await harness.dead_letters("search.v1")] == [stale]
        replay = await harness.cli("dead", "replay", stale, "--force")

    assert replay.code == 0
    assert await list_revisions(search) == ([1, 2, 1] if has_later_started else [1, 1, 2])
