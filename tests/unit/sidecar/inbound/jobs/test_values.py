"""A job's values: it saves steps, waits for signals without a slot, and is woken."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from meshq.core.delivery.retention import RetentionLimits
from meshq.core.jobs.record import JobQuery
from meshq.core.jobs.values import MAX_VALUES_BYTES
from meshq.core.protocol.message import CarriedValues, Request
from meshq.core.protocol.message_codec import decode, encode
from tests.support.harness import Harness, Pod
from tests.support.harness.http import AppRequest

WORK = "meshq.reviews.v1.work"
KEY = {"Idempotency-Key": "review-7"}


async def start_pods(harness: Harness, **settings: str) -> tuple[Pod, Pod]:
    return await harness.start("reviews", **settings), await harness.start_client("front")


async def put(pod: Pod, job_id: str, name: str, value: Any = True) -> int:
    return (await pod.api(f"PUT /v1/jobs/{job_id}/values/{name}", json=value)).status


async def read(pod: Pod, job_id: str) -> Any:
    return (await pod.api(f"GET /v1/jobs/{job_id}/values")).json()


async def wait(attempt: AppRequest, header: str = "approval=7d") -> None:
    attempt.respond(429, headers={"Meshq-Wait": header})
    await asyncio.sleep(0.2)


async def start_waiting(reviews: Pod, front: Pod, header: str = "approval=7d", **options: Any) -> str:
    """Return a job that has saved the value `draft`, and waits."""
    job_id = await front.send("reviews", "POST /review", **options)
    attempt = await reviews.app.next_request()
    assert await put(reviews, job_id, "draft", "text " * 20) == 201
    await wait(attempt, header)
    return job_id


DRAFT = {"draft": "text " * 20}


def list_hashes(harness: Harness) -> list[bytes]:
    return [key for key in harness.redis.keyspace.values if b":values:" in key]


async def test_signal_from_another_instance_resumes_a_waiting_job_with_its_values(harness: Harness) -> None:
    reviews, front = await start_pods(harness)
    job_id = await start_waiting(reviews, front, "approval=7d, reminder=1d")
    job = await front.job(job_id)
    assert (job["state"], job["waitingFor"], job["attempt"]) == ("waiting", ["approval", "reminder"], 1)
    assert job["waitingSince"][10:] == job["waitingUntil"][10:] != "", "the reminder ends the wait after a day"
    listing = await front.api("GET /v1/jobs?service=reviews&state=waiting")
    assert [job["id"] for job in listing.json()["jobs"]] == [job_id]
    assert await harness.depth(WORK) == (0, 0)

    signalled_at = harness.now
    assert await put(await harness.start_client("reviews"), job_id, "approval", {"by": "ann"}) == 201

    attempt = await reviews.app.next_request()
    assert (attempt.headers["Meshq-Attempt"], attempt.received_at - signalled_at < 1) == ("1", True)
    assert await read(reviews, job_id) == DRAFT | {"approval": {"by": "ann"}}
    attempt.respond(200)
    await harness.settle()
    job = await front.job(job_id)
    assert (job["state"], job["attempt"], await put(reviews, job_id, "late")) == ("succeeded", 1, 410)


async def test_signal_wakes_a_job_at_once_if_its_name_has_punctuation(harness: Harness) -> None:
    reviews, front = await start_pods(harness)
    job_id = await start_waiting(reviews, front, "sign-off.1=1m")

    assert await put(reviews, job_id, "sign-off.1") == 201

    assert (await front.job(job_id))["state"] == "running"


async def test_first_write_wins_and_a_timeout_writes_null(harness: Harness) -> None:
    reviews, front = await start_pods(harness)
    job_id = await front.send("reviews", headers={"Meshq-Delay": "1s"})
    assert [await put(reviews, job_id, "early", value) for value in (1, 1, 2)] == [201, 204, 409]
    await wait(await reviews.app.next_request(), "approval=10s")
    await asyncio.sleep(4)
    assert (await reviews.api(f"POST /v1/jobs/{job_id}/wake")).status == 202
    await wait(await reviews.app.next_request(), "approval=1h")
    started_at = harness.now

    resumed = await reviews.app.next_request()

    assert resumed.received_at - started_at < 7, "the first wait for a name fixes its timeout"
    assert (await read(reviews, job_id), await put(reviews, job_id, "approval")) == (
        {"early": 1, "approval": None},
        409,
    )


async def test_signal_that_arrives_before_the_wait_ends_it(harness: Harness) -> None:
    reviews, front = await start_pods(harness)
    job_id = await front.send("reviews")
    attempt = await reviews.app.next_request()
    await put(await harness.start_client("reviews"), job_id, "approval")
    await wait(attempt)

    assert (await reviews.app.next_request()).received_at - attempt.received_at < 3


@pytest.mark.parametrize("is_other_instance", [False, True], ids=["same instance", "other instance"])
async def test_wake_that_overtakes_the_end_of_a_long_attempt_is_delayed_only_briefly(
    harness: Harness, is_other_instance: bool
) -> None:
    reviews, front = await start_pods(harness)
    hooks = await harness.start_client("reviews")
    job_id = await front.send("reviews")
    attempt = await reviews.app.next_request()
    successor = reviews
    if is_other_instance:
        await reviews.api("POST /v1/self/pause", json={})
        successor = await harness.start("reviews")
    await asyncio.sleep(12)

    with harness.faults.latency("store", 0.5, reviews):
        await wait(attempt)
    signalled_at = harness.now
    assert await put(hooks, job_id, "approval") == 201

    assert (await successor.app.next_request()).received_at - signalled_at < 2


@pytest.mark.parametrize(
    ("name", "body", "status"),
    [
        ("a b", b"1", 400),
        ("@a", b"1", 400),
        ("a", b"", 400),
        ("a", b"{", 400),
        ("a", b'"\xff"', 400),
        ("a", b"1 2", 400),
    ],
)
async def test_invalid_value_is_rejected(harness: Harness, name: str, body: bytes, status: int) -> None:
    reviews, front = await start_pods(harness)
    job_id = await front.send("reviews")

    assert (await reviews.api(f"PUT /v1/jobs/{job_id}/values/{name.replace(' ', '%20')}", body=body)).status == status


async def test_values_keep_their_digits_and_have_a_size_limit(harness: Harness) -> None:
    reviews, front = await start_pods(harness)
    job_id = await front.send("reviews")
    await reviews.app.next_request()
    path = f"/v1/jobs/{job_id}/values"
    await reviews.api(f"PUT {path}/amount", body=b"[ 0.10000000000000000001,\n 123456789012345678901234567890 ]")
    assert (
        await reviews.api(f"GET {path}")
    ).body == b'{"amount":[0.10000000000000000001,123456789012345678901234567890]}'

    half = "x" * (MAX_VALUES_BYTES // 2)
    assert [await put(reviews, job_id, name, half) for name in "ab"] == [201, 413]


async def test_only_the_jobs_own_service_reaches_its_values(harness: Harness) -> None:
    reviews, front = await start_pods(harness)
    job_id = await start_waiting(reviews, front)

    assert await put(front, job_id, "approval") == 404
    assert (await front.api(f"POST /v1/jobs/{job_id}/wake")).status == 404


@pytest.mark.parametrize(
    ("headers", "wait_header", "explanation"),
    [
        ({"Meshq-Key": "k"}, "approval=1d", "ordering key"),
        ({}, "approval", "give each name a timeout"),
        ({}, "approval=367d", "longer than a year"),
        ({}, ",".join(f"n{number}=1s" for number in range(9)), "at most 8"),
    ],
)
async def test_impossible_wait_fails_the_job(
    harness: Harness, headers: dict[str, str], wait_header: str, explanation: str
) -> None:
    reviews, front = await start_pods(harness, **({"MESHQ_ORDERED": "1"} if headers else {}))
    await front.send("reviews", headers=headers)
    await wait(await reviews.app.next_request(), wait_header)

    (letter,) = await harness.dead_letters("reviews.v1")
    assert explanation in letter["detail"]


async def test_wait_restarts_the_count_of_failures(harness: Harness) -> None:
    reviews, front = await start_pods(harness, MESHQ_RETRY="2:1s")
    job_id = await front.send("reviews")
    for name in ("a", "b", "c"):
        (await reviews.app.next_request()).respond(503)
        await wait(await reviews.app.next_request(), f"{name}=1s")
    for _ in range(2):
        (await reviews.app.next_request()).respond(503)
    await harness.settle()

    assert [request.headers["Meshq-Attempt"] for request in reviews.app.requests] == list("12233445")
    assert (await front.job(job_id))["state"] == "failed"


async def test_woken_job_is_queued_and_its_timer_does_not_run_it_again(harness: Harness) -> None:
    harness.retention = RetentionLimits(max_finished_jobs=1, min_finished_jobs=1, result_ttl=1, evicted_job_ttl=1)
    reviews, front = await start_pods(harness)
    job_id = await front.send("reviews")
    (await reviews.app.next_request()).respond(503, headers={"Retry-After": "30"})
    await asyncio.sleep(1)
    await reviews.api("POST /v1/self/pause", json={})

    assert (await reviews.api(f"POST /v1/jobs/{job_id}/wake")).status == 202
    assert (await front.job(job_id))["state"] == "queued"
    await reviews.api("POST /v1/self/resume")
    (await reviews.app.next_request()).respond(200)
    await asyncio.sleep(1)
    await front.send("reviews")  # the history evicts the first job for this one
    (await reviews.app.next_request()).respond(200)
    await asyncio.sleep(2)
    assert await harness.store.jobs.get_job("reviews", "front", job_id) is None
    await asyncio.sleep(30)

    assert (len(reviews.app.requests), await harness.depth(WORK)) == (3, (0, 0))


async def test_job_in_a_short_backoff_cannot_be_woken(harness: Harness) -> None:
    reviews, front = await start_pods(harness)
    job_id = await front.send("reviews")
    (await reviews.app.next_request()).respond(503, headers={"Retry-After": "29"})
    await asyncio.sleep(1)

    assert (await reviews.api(f"POST /v1/jobs/{job_id}/wake")).status == 409


async def test_repeated_signal_wakes_the_job_after_the_broker_has_failed(harness: Harness) -> None:
    reviews, front = await start_pods(harness)
    job_id = await start_waiting(reviews, front)
    hooks = await harness.start_client("reviews")
    with harness.faults.outage("broker", hooks):
        assert await put(hooks, job_id, "approval") == 503

    assert await put(reviews, job_id, "approval") == 204
    assert (await reviews.app.next_request()).id == job_id


@pytest.mark.parametrize("is_large", [False, True], ids=["short of memory", "large"])
async def test_job_without_a_copy_leaves_its_values_to_the_broker_and_polls(harness: Harness, is_large: bool) -> None:
    reviews, front = await start_pods(harness)
    with harness.faults.fill_redis(0 if is_large else 0.7):
        job_id = await start_waiting(reviews, front, body=bytes(70_000 if is_large else 1))
    (key,) = list_hashes(harness)
    assert b"text" not in repr(harness.redis.keyspace.values[key]).encode()
    assert [await put(reviews, job_id, "draft", text) for text in (DRAFT["draft"], "other")] == [204, 409]

    assert await put(reviews, job_id, "approval") == 201
    attempt = await reviews.app.next_request()

    assert await read(reviews, job_id) == DRAFT | {"approval": True}
    attempt.respond(200)
    await harness.settle()
    assert list_hashes(harness) == []


@pytest.mark.slow
async def test_duplicate_that_overtakes_the_retry_of_a_large_job_gets_its_values(harness: Harness) -> None:
    reviews, front = await start_pods(harness, MESHQ_APP_CONCURRENCY="1")
    job_id = await front.send("reviews", "POST /review", headers=KEY, body=bytes(70_000))
    attempt = await reviews.app.next_request()
    assert await put(reviews, job_id, "draft", DRAFT["draft"]) == 201
    await reviews.api("POST /v1/self/pause")
    await front.send("reviews", "POST /review", headers=KEY, body=bytes(70_000))
    attempt.respond(503, headers={"Retry-After": "40"})
    await asyncio.sleep(120)

    await reviews.api("POST /v1/self/resume")
    await reviews.app.next_request()

    assert await read(reviews, job_id) == DRAFT


async def test_timer_restores_a_job_that_redis_has_lost(harness: Harness) -> None:
    reviews, front = await start_pods(harness)
    assert await put(reviews, "0" * 48, "approval") == 404, "a first start is no loss"
    headers = {"Meshq-Unique-Key": "c7", "Meshq-Label": "tenant=acme"}
    job_id = await start_waiting(reviews, front, "approval=7d, reminder=20s", headers=headers)
    find = "GET /v1/jobs/unique?path=/review&key=c7"
    assert (await reviews.api(find)).json()["id"] == job_id

    harness.faults.lose_store_data()
    harness.faults.lose_registry_data()
    await asyncio.sleep(10)
    assert (await put(reviews, job_id, "approval"), (await reviews.api(find)).status) == (503, 503)
    attempt = await reviews.app.next_request()
    assert await read(reviews, job_id) == DRAFT | {"reminder": None}
    await wait(attempt)

    job = (await reviews.api(find)).json()
    assert (job["id"], job["labels"], job["attempt"]) == (job_id, {"tenant": "acme"}, 1)
    await front.send("reviews", "POST /review", headers=headers | {"Meshq-Delay": "1h"})
    assert (await front.job(job_id))["state"] == "cancelled"


async def test_job_whose_record_has_found_no_room_is_not_reported_as_unknown(harness: Harness) -> None:
    reviews, front = await start_pods(harness)
    with harness.faults.fill_redis(0.86):
        job_id = await front.send("reviews", "POST /review", headers={"Meshq-Unique-Key": "c7", "Meshq-Delay": "5s"})
        lookup = await reviews.api("GET /v1/jobs/unique?path=/review&key=c7")
        assert (await put(reviews, job_id, "approval"), lookup.status) == (503, 503)


async def test_job_that_has_waited_for_weeks_is_counted_while_a_limit_holds_it(harness: Harness) -> None:
    harness.retention = RetentionLimits(unfinished_job_ttl=20)
    reviews, front = await start_pods(harness)
    job_id = await front.send("reviews")
    for name in "abc":
        await wait(await reviews.app.next_request(), f"{name}=8s")
    await wait(await reviews.app.next_request())
    await harness.set_route("reviews", limits=[{"rate": "1/m"}])
    await front.send("reviews")
    (await reviews.app.next_request()).respond(200)

    await put(reviews, job_id, "approval")
    await asyncio.sleep(2)

    counts = await harness.store.jobs.count_waiting_jobs(JobQuery(service="reviews"), harness.now_ms)
    assert [count.limited for count in counts] == [1]


async def test_lookup_finds_a_unique_job_whose_replacement_was_lost(harness: Harness) -> None:
    reviews, front = await start_pods(harness)
    headers = {"Meshq-Unique-Key": "c7"}
    await start_waiting(reviews, front, headers=headers)
    with harness.faults.outage("store", front):
        latest = await start_waiting(reviews, front, headers=headers)

    assert (await reviews.api("GET /v1/jobs/unique?path=/review&key=c7")).json()["id"] == latest


@pytest.mark.parametrize("options", [(), ("--fresh",)])
async def test_replay_keeps_the_values_unless_it_is_fresh(harness: Harness, options: tuple[str, ...]) -> None:
    reviews, front = await start_pods(harness)
    job_id = await start_waiting(reviews, front, "approval=1s")
    (await reviews.app.next_request()).respond(422)
    await harness.settle()
    assert list_hashes(harness) == []

    await harness.cli("dead", "replay", job_id, *options)

    assert (await reviews.app.next_request()).headers["Meshq-Attempt"] == "1"
    assert await read(reviews, job_id) == ({} if options else DRAFT | {"approval": None})


async def test_replay_has_a_signal_that_arrives_while_its_job_is_being_dead_lettered(harness: Harness) -> None:
    reviews, front = await start_pods(harness)
    job_id = await start_waiting(reviews, front, "reminder=1s")
    attempt = await reviews.app.next_request()
    with harness.faults.hold_confirms(reviews):
        attempt.respond(422)
        await asyncio.sleep(0.1)
        assert await put(reviews, job_id, "approval") == 201
    await harness.settle()

    await harness.cli("dead", "replay", job_id)
    await reviews.app.next_request()

    assert await read(reviews, job_id) == DRAFT | {"reminder": None, "approval": True}


async def test_signal_is_rejected_if_its_job_ends_just_before_the_write(harness: Harness) -> None:
    reviews, front = await start_pods(harness)
    hooks = await harness.start_client("reviews")
    job_id = await start_waiting(reviews, front, "approval=1s")
    attempt = await reviews.app.next_request()
    assert await read(reviews, job_id) == DRAFT | {"approval": None}

    with harness.faults.latency("store", 0.5, hooks):
        signal = asyncio.create_task(put(hooks, job_id, "approval"))
        await asyncio.sleep(0.1)
        attempt.respond(200)

        assert (await signal, list_hashes(harness)) == (410, [])


async def test_job_that_fails_without_its_app_takes_its_values_along(harness: Harness) -> None:
    reviews, front = await start_pods(harness)
    job_id = await front.send("reviews", headers={"Meshq-Delay": "2s", "Meshq-Deadline": str(harness.now_ms + 1000)})
    await put(reviews, job_id, "approval")
    await asyncio.sleep(3)
    assert ((await front.job(job_id))["state"], list_hashes(harness)) == ("failed", [])

    await harness.cli("dead", "replay", job_id)
    await reviews.app.next_request()

    assert await read(reviews, job_id) == {"approval": True}


async def test_cancelled_job_loses_its_values_when_its_timer_arrives(harness: Harness) -> None:
    reviews, front = await start_pods(harness)
    job_id = await start_waiting(reviews, front, "approval=5s")

    assert (await front.api(f"DELETE /v1/jobs/{job_id}")).status == 204
    assert await put(reviews, job_id, "approval") == 410
    await asyncio.sleep(6)

    assert (len(reviews.app.requests), list_hashes(harness)) == (1, [])


@pytest.mark.parametrize("other_id", [{}, {"Meshq-Callback": "/done"}], ids=["same job", "other job"])
async def test_duplicate_submission_shares_the_outcome_of_a_waiting_job(
    harness: Harness, other_id: dict[str, str]
) -> None:
    reviews, front = await harness.start("reviews"), await harness.start("front")
    front.app.respond_with(200)
    job_id = await start_waiting(reviews, front, "approval=7d, reminder=3s", headers=KEY)
    await put(reviews, job_id, "reminder")
    await wait(await reviews.app.next_request())

    duplicate = await front.send("reviews", "POST /review", headers=KEY | other_id)
    await asyncio.sleep(20)
    await put(reviews, job_id, "approval")
    (await reviews.app.next_request()).respond(201)
    await asyncio.sleep(6)

    assert ((await front.result(duplicate)).status, len(reviews.app.requests)) == (201, 3)


@pytest.mark.parametrize("dead_lettered_by", ["nobody", "sidecar", "broker"])
async def test_caller_cannot_forge_values(harness: Harness, dead_lettered_by: str) -> None:
    reviews = await harness.start("reviews", user="reviews")
    front = await harness.start_client("front", user="front")
    with harness.faults.hold_publishes(front) as fault:
        front.call("reviews", "POST /", headers={"Prefer": "respond-async"})
        await harness.settle()
        publication = fault.held.pop().publication
    (request,) = decode(publication.body)
    assert isinstance(request, Request)
    forged = request.with_delivery(values=CarriedValues(fields={"approval": "true"}))
    if dead_lettered_by == "broker":
        await reviews.api("POST /v1/self/pause", json={})
    await harness.publish_raw(replace(publication, body=encode(forged)), user="front")
    if dead_lettered_by == "sidecar":
        (await reviews.app.next_request()).respond(422)
    while dead_lettered_by == "broker" and not await harness.dead_letters("reviews.v1"):
        await harness.faults.crash_consumer(WORK)
    if dead_lettered_by != "nobody":
        await harness.settle()
        await reviews.api("POST /v1/self/resume")
        assert (await harness.cli("dead", "replay", request.id)).code == 0

    await reviews.app.next_request()

    assert await read(reviews, request.id) == {}


async def let_key_expire(harness: Harness) -> None:
    harness.clock.synchronize(harness.now_ms + 25 * 3600 * 1000)
    await asyncio.sleep(30)


async def test_new_work_under_the_same_id_does_not_inherit_an_ignored_signal(harness: Harness) -> None:
    reviews, front = await start_pods(harness)
    job_id = await front.send("reviews", headers=KEY | {"Meshq-Delay": "1s"})
    await put(reviews, job_id, "approval")
    (await reviews.app.next_request()).respond(200)
    await harness.settle()
    await let_key_expire(harness)

    await front.send("reviews", headers=KEY | {"Meshq-Delay": "1s"})
    assert (await read(reviews, job_id), await put(reviews, job_id, "early")) == ({}, 201)
    await reviews.app.next_request()

    assert await read(reviews, job_id) == {"early": True}


async def test_timer_of_cancelled_work_does_not_start_new_work_under_the_same_id(harness: Harness) -> None:
    reviews, front = await start_pods(harness)
    job_id = await start_waiting(reviews, front, "approval=2s", headers=KEY)
    await reviews.api("POST /v1/self/pause", json={})
    await front.api(f"DELETE /v1/jobs/{job_id}")
    await let_key_expire(harness)

    await front.send("reviews", "POST /review", headers=KEY)
    await reviews.api("POST /v1/self/resume")
    await reviews.app.next_request()

    assert await read(reviews, job_id) == {}


async def test_signal_before_a_fresh_replay_starts_is_kept(harness: Harness) -> None:
    reviews, front = await start_pods(harness)
    job_id = await start_waiting(reviews, front, "approval=1s")
    (await reviews.app.next_request()).respond(422)
    await asyncio.sleep(1)
    await reviews.api("POST /v1/self/pause", json={})
    assert (await harness.cli("dead", "replay", job_id, "--fresh")).code == 0

    assert await put(reviews, job_id, "approval") == 201
    await reviews.api("POST /v1/self/resume")
    await reviews.app.next_request()

    assert await read(reviews, job_id) == {"approval": True}


async def test_replay_does_not_take_over_a_later_submission_that_waits(harness: Harness) -> None:
    reviews, front = await start_pods(harness)
    job_id = await start_waiting(reviews, front, "approval=1s", headers=KEY)
    (await reviews.app.next_request()).respond(422)
    await asyncio.sleep(2)
    await start_waiting(reviews, front, headers=KEY)

    assert (await harness.cli("dead", "replay", job_id)).code == 1
    assert ((await front.job(job_id))["state"], await read(reviews, job_id)) == ("waiting", DRAFT)
