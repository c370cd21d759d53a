"""What a job's record, tree and trace show after a replay."""

import asyncio
from typing import Any

from tests.support.harness import AppRequest, Harness, Pod


async def get(harness: Harness, path: str) -> Any:
    await asyncio.sleep(1)  # the records are written in the background
    response = await harness.control(f"GET {path}")
    assert response.status == 200
    return response.json()


async def replay(harness: Harness, service: str, job_id: str, **options: Any) -> dict[str, Any]:
    await harness.until(lambda: harness.dead_letters(f"{service}.v1"))
    response = await harness.control(f"POST /v1/dead/{service}.v1/replay", json={"ids": [job_id], **options})
    (outcome,) = response.json()["deadLetters"]
    return dict(outcome)


async def send_page(documents: Pod, parent: AppRequest, number: int) -> str:
    headers = {"Meshq-Parent": parent.id, "Idempotency-Key": f"page-{number}"}
    return await documents.send("ocr", f"POST /page?number={number}", headers=headers)


async def test_job_is_not_replayed_to_another_service_and_a_skipped_replay_leaves_no_step(harness: Harness) -> None:
    ocr, archive, shop = await harness.start("ocr"), await harness.start("archive"), await harness.start_client("shop")
    ocr.app.respond_with(422)
    job_id = await shop.send("ocr")

    outcomes = [await replay(harness, "ocr", job_id, to=address, force=True) for address in ("archive", "ocr@7")]

    assert [outcome["outcome"] for outcome in outcomes] == ["skipped", "skipped"]
    assert "only go to a version of ocr" in outcomes[0]["detail"]
    assert not archive.app.requests
    assert "replayed" not in [step["step"] for step in (await get(harness, f"/v1/trace/{job_id}"))["steps"]]


async def test_trace_of_a_restarted_child_is_in_order_and_its_dead_time_is_no_queue_wait(harness: Harness) -> None:
    documents, ocr = await harness.start("documents"), await harness.start("ocr")
    parent_id = await documents.send("documents")
    ocr.app.respond_with(422)
    child_id = await send_page(documents, parent := await documents.app.next_request(), 1)
    parent.respond(422)
    await asyncio.sleep(10)
    ocr.app.respond_with(200)

    await replay(harness, "documents", parent_id)
    await send_page(documents, await documents.app.next_request(), 1)

    steps = (await get(harness, f"/v1/trace/{child_id}"))["steps"]
    assert [step["step"] for step in steps if step["step"] in ("sent", "tried")] == ["sent", "tried"] * 2
    assert max(step["seconds"] for step in steps if step["step"] == "waited") < 1


async def test_fresh_replay_sets_the_earlier_run_apart(harness: Harness) -> None:
    documents, ocr = await harness.start("documents"), await harness.start("ocr")
    parent_id = await documents.send("documents")
    parent = await documents.app.next_request()
    old_ids = []
    for number, status in enumerate((200, 422)):
        old_ids.append(await send_page(documents, parent, number))
        (await ocr.app.next_request()).respond(status)
    parent.respond(422)
    assert "earlierRunCounts" not in await get(harness, f"/v1/jobs/{parent_id}")
    ocr.app.respond_with(200)

    await replay(harness, "documents", parent_id, fresh=True)
    parent = await documents.app.next_request()
    new_ids = [await send_page(documents, parent, number) for number in range(2)]

    tree = await get(harness, f"/v1/jobs/{parent_id}")
    assert (tree["descendantCounts"], tree["earlierRunCounts"]) == ({"succeeded": 2}, {"succeeded": 1, "failed": 1})
    assert ["earlierRun" in job for job in tree["descendants"]] == [False, False, True, True]
    children = (await get(harness, f"/v1/jobs?parent={parent_id}&earlierRuns=false"))["jobs"]
    assert {job["id"]: job["query"] for job in children} == dict(zip(new_ids, ("number=0", "number=1"), strict=True))
    counts = await get(harness, f"/v1/job-counts?parent={parent_id}")
    assert (counts["succeeded"], counts["failed"]) == (3, 1)
    (failed,) = (await get(harness, "/v1/jobs?state=failed"))["jobs"]
    assert (failed["id"], failed["earlierRun"]) == (old_ids[1], True)
    assert "has started afresh" in (await replay(harness, "ocr", old_ids[1]))["detail"]
    assert (await replay(harness, "ocr", old_ids[1], force=True))["outcome"] == "replayed"


async def test_earlier_child_that_is_forced_afresh_stays_in_its_run(harness: Harness) -> None:
    documents, ocr = await harness.start("documents"), await harness.start("ocr")
    ocr.app.respond_with(422)
    parent_id = await documents.send("documents")
    old_id = await send_page(documents, parent := await documents.app.next_request(), 1)
    parent.respond(422)
    await asyncio.sleep(1)
    ocr.app.respond_with(200)
    await replay(harness, "documents", parent_id, fresh=True)
    new_id = await send_page(documents, await documents.app.next_request(), 1)
    await asyncio.sleep(1)

    assert (await replay(harness, "ocr", old_id, force=True, fresh=True))["outcome"] == "replayed"

    tree = await get(harness, f"/v1/jobs/{parent_id}")
    assert {job["id"]: "earlierRun" in job for job in tree["descendants"]} == {old_id: True, new_id: False}


async def test_resubmission_sets_the_children_of_a_fresh_replay_apart(harness: Harness) -> None:
    documents, ocr = await harness.start("documents"), await harness.start("ocr")
    ocr.app.respond_with(200)
    key = {"Idempotency-Key": "report"}
    parent_id = await documents.send("documents", headers=key)
    (await documents.app.next_request()).respond(422)
    await asyncio.sleep(1)
    await replay(harness, "documents", parent_id, fresh=True)
    old_id = await send_page(documents, parent := await documents.app.next_request(), 1)
    parent.respond(422)
    await asyncio.sleep(1)

    await documents.send("documents", headers=key)
    new_id = await send_page(documents, await documents.app.next_request(), 1)

    tree = await get(harness, f"/v1/jobs/{parent_id}")
    assert {job["id"]: "earlierRun" in job for job in tree["descendants"]} == {old_id: True, new_id: False}
    children = (await get(harness, f"/v1/jobs?parent={parent_id}&earlierRuns=false"))["jobs"]
    assert [job["id"] for job in children] == [new_id]
