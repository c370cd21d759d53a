"""Waiting for jobs, and listing them."""

import asyncio

import pytest

from meshq import Context, MeshError, Service
from meshq.testing import TestMesh
from tests.support.harness import Harness


async def test_parent_and_watcher_learn_of_an_outcome_at_once() -> None:
    documents = Service("documents")

    @documents.post("/page")
    async def page() -> None:
        await asyncio.sleep(1.3)

    @documents.post("/")
    async def convert(ctx: Context) -> None:
        pages = [await ctx.mesh.send("documents", f"POST /page?number={number}") for number in range(4)]
        await asyncio.gather(*(page.result() for page in pages))

    async with TestMesh() as mesh:
        await mesh.serve(documents, settings={"MESHQ_APP_CONCURRENCY": "1"})
        job = await mesh.client("shop").send("documents", "POST /")
        started_at = mesh.now
        *_, last = [status async for status in job.watch()]
        assert last.state == "succeeded"
        assert mesh.now - started_at < 4 * 1.3 + 0.15


async def test_waiter_beyond_the_limit_of_held_requests_polls(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshq.sdk.transport.manager.MAX_HELD_REQUESTS", 1)
    orders, checkout = await harness.start("orders"), await harness.start_client("checkout")
    orders.app.respond_with(204)
    mesh = checkout.sdk()
    slow = await mesh.send("orders", "POST /", delay=3600)
    slow_result = asyncio.create_task(slow.result())

    await (await mesh.send("orders", "POST /", delay=1)).result(timeout=3)

    await slow.cancel()
    with pytest.raises(MeshError) as caught:
        await slow_result
    assert (caught.value.code, caught.value.status) == ("cancelled", 410)


async def test_listing_follows_all_pages(harness: Harness) -> None:
    await harness.start("orders")
    mesh = (await harness.start_client("checkout")).sdk()
    await mesh.send("orders", "POST /", delay=60)
    jobs = [await mesh.send("orders", "POST /", delay=60, labels={"tenant": "a&b"}) for _ in range(51)]
    listed = [status.id async for status in mesh.jobs("orders", labels={"tenant": "a&b"})]
    assert sorted(listed) == sorted(job.id for job in jobs)
