"""Jobs that are sent with `Meshq-Parent`, in virtual time."""

import asyncio
from collections import Counter
from typing import Any

import pytest

from meshq import Context, Service
from meshq.testing import TestMesh
from tests.support.harness import Harness, Pod
from tests.support.harness.http import AppRequest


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
    ocr = await harness.start("ocr")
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
        parent.respond(503, headers={"Retry-After": "3"})
        await asyncio.sleep(1)

    await shop.api(f"DELETE /v1/requests/{parent.id}")
    await asyncio.sleep(5)

    assert (await show(harness, parent.id))["descendantCounts"] == {"cancelled": 2}
    assert ocr.app.in_flight == []


async def test_children_outlive_a_success_until_an_operator_cancels_the_tree(harness: Harness) -> None:
    _, documents, parent = await start_parent(harness)
    await send_child(documents, parent, **{"Meshq-Delay": "1h"})
    parent.respond()
    assert (await show(harness, parent.id))["descendantCounts"] == {"scheduled": 1}

    assert "descendants are cancelled" in (await harness.cli("jobs", "cancel", parent.id)).out

    tree = await show(harness, parent.id)
    assert (tree["state"], tree["descendantCounts"]) == ("succeeded", {"cancelled": 1})
    assert (await harness.control(f"DELETE /v1/jobs/{parent.id}")).status == 409


async def test_parent_counts_toward_concurrency_only_without_unfinished_children(harness: Harness) -> None:
    shop, documents, parent = await start_parent(harness, MESHQ_APP_CONCURRENCY="1")
    await send_child(documents, parent)
    (await documents.app.next_request()).respond()
    await asyncio.sleep(2)

    await shop.send("documents")
    await asyncio.sleep(10)
    assert documents.app.in_flight == [parent]
    parent.respond()
    await documents.app.next_request()


async def test_large_parents_that_time_out_do_not_hold_up_other_jobs(harness: Harness) -> None:
    documents, shop = await harness.start("documents", MESHQ_RETRY="1"), await harness.start_client("shop")
    for size in [0] * 12 + [4_000_000] * 2:
        await shop.send("documents", "POST /convert", body=bytes(size))
        await send_child(documents, await documents.app.next_request(), **{"Meshq-Delay": "1h"})
    documents.app.respond_with(200)

    job_id = await shop.send("documents")
    assert (await shop.result(job_id)).status == 200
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
        return 1 + sum([await job.result() for job in jobs])

    async with TestMesh() as mesh:
        await mesh.serve(documents, settings={"MESHQ_APP_TIMEOUT": "10m", **settings})
        await mesh.set_route("documents", limits=limits)
        shop = mesh.client("shop")
        jobs = [await shop.send("documents", "POST /split?depth=2", labels={"tenant": "a"}) for _ in range(20)]
        await mesh.advance(120)
        assert [await job.result() for job in jobs] == [5] * 20
    assert runs == {2: 20, 1: 40, 0: 40}
