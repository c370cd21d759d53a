"""Without a declared concurrency, only quick successes of the same route or subscription admit more work."""

import asyncio

from meshq import Service
from tests.support.harness import Harness, Pod


async def send_quick_jobs(front: Pod, path: str) -> None:
    for number in range(8):
        await front.result(await front.send("media", f"POST {path}/{number}"))


async def start_export(harness: Harness, front: Pod, media: Pod) -> str:
    job_id = await front.send("media", "POST /export")
    await harness.until(lambda: job_id in [request.id for request in media.app.in_flight])
    return job_id


async def test_slow_jobs_share_one_slot_and_quick_ones_pass_them(harness: Harness) -> None:
    media, front = await harness.start("media"), await harness.start_client("front")
    media.app.handler = lambda request: request.respond() if request.target.startswith("/mail") else None
    await send_quick_jobs(front, "/mail")

    for path in ("/export/1", "/export/2", "/convert"):
        await front.send("media", f"POST {path}")
    started_at = harness.now
    await send_quick_jobs(front, "/mail")

    assert harness.now - started_at < 1
    assert [each.target for each in media.app.requests if not each.target.startswith("/mail")] == ["/export/1"]


async def test_quick_jobs_do_not_let_slow_parents_resume_together(harness: Harness) -> None:
    media, front = await harness.start("media"), await harness.start_client("front")
    ocr = await harness.start("ocr", MESHQ_APP_CONCURRENCY="4")
    media.app.handler = lambda request: request.respond() if request.target.startswith("/mail") else None
    waits = []
    for _ in range(2):
        child_id = await media.send("ocr", headers={"Meshq-Parent": await start_export(harness, front, media)})
        waits.append(media.api(f"GET /v1/jobs/{child_id}/result", headers={"Prefer": "wait=60"}))
    await send_quick_jobs(front, "/mail")

    for child in list(ocr.app.in_flight):
        child.respond()
    await asyncio.sleep(1)
    started_at = harness.now
    await send_quick_jobs(front, "/mail")

    assert harness.now - started_at < 1
    assert sum(wait.done() for wait in waits) == 1
    media.app.in_flight[[wait.done() for wait in waits].index(True)].respond()
    assert [(await wait).status for wait in waits] == [200, 200]


async def test_sdk_routes_with_the_same_first_segment_are_told_apart(harness: Harness) -> None:
    media, front = await harness.start_client("media"), await harness.start_client("front")
    service, running = Service("media", mesh=media.sdk()), {"avatar": 0, "export": 0}

    @service.post("/users/{id}/avatar")
    async def avatar(id: int, seconds: int = 0) -> None:
        running["avatar"] += bool(seconds)
        await asyncio.sleep(seconds)

    @service.post("/users/{id}/export")
    async def export(id: int) -> None:
        running["export"] += 1
        await asyncio.sleep(60)

    await media.serve(service)
    for number in range(8):
        await front.result(await front.send("media", f"POST /users/{number}/avatar"))
    for number in range(3):
        await front.send("media", f"POST /users/{number}/export")
        await front.send("media", f"POST /users/{number}/avatar?seconds=60")
    await asyncio.sleep(2)

    assert running == {"avatar": 3, "export": 1}
