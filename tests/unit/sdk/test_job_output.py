"""`Context.emit` and `Job.output`."""

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from meshq import CallError, Context, Job, Service, SyncContext
from meshq.core.jobs.output import MAX_OUTPUT_BYTES
from meshq.sdk.propagation import current_step
from meshq.testing import SyncTestMesh, TestMesh


async def read(job: Job, last_event_id: str = "") -> list[Any]:
    events = [event.json() async for event in job.output(last_event_id).aiter_sse() if event.event == "output"]
    return [entry.get("data", "reset") for entry in events]


async def test_reader_gets_tokens_as_they_are_emitted_and_can_resume() -> None:
    llm = Service("llm")

    @llm.post("/")
    async def answer(ctx: Context) -> None:
        current_step.set("summary")
        for token in ["a\n", None, {"b": 1}]:
            await ctx.emit(token)
            await asyncio.sleep(2)

    async with TestMesh() as mesh:
        await mesh.serve(llm)
        shop = mesh.client("shop")
        job = await shop.send("llm", "POST /")
        async with job.output() as stream:
            first = await anext(event async for event in stream.aiter_sse() if event.event == "output")
        assert (first.json(), await job.done()) == ({"part": "summary", "data": "a\n"}, False)
        assert await read(job, first.id) == [None, {"b": 1}]
        with pytest.raises(CallError, match="no job"):
            await read(shop.job("0" * 32))


@pytest.mark.parametrize("end", ["exception", "retry", "deferral", "rejection"])
async def test_last_tokens_are_stored_however_the_attempt_ends(end: str) -> None:
    llm = Service("llm")

    @llm.post("/")
    async def answer(ctx: Context) -> None:
        for _ in range(2):
            await ctx.emit(ctx.attempt)
            await asyncio.sleep(0.001)
        if ctx.attempt > 1:
            return
        if end == "exception":
            raise RuntimeError("the model has failed")
        if end == "rejection":
            ctx.reject("no")
        ctx.retry(after=1 if end == "deferral" else None)

    async with TestMesh() as mesh:
        await mesh.serve(llm)
        job = await mesh.client("shop").send("llm", "POST /")
        assert await read(job) == ([1, 1] if end == "rejection" else [1, 1, "reset", 2, 2])


def test_synchronous_handler_emits_and_synchronous_client_reads() -> None:
    llm = Service("llm")

    @llm.post("/")
    def answer(ctx: SyncContext) -> str:
        for number in range(1500):
            ctx.emit(number)
        with pytest.raises(TypeError, match="base64"):
            ctx.emit(b"1")
        return "done"

    with SyncTestMesh() as mesh:
        mesh.serve(llm)
        shop = mesh.client("shop")
        events = shop.send("llm", "POST /").output().iter_sse()
        assert [event.json()["data"] for event in events if event.event == "output"] == list(range(1500))
        assert shop.call("llm", "POST /") == "done"


async def test_job_succeeds_with_a_warning_when_its_output_is_too_large(caplog: pytest.LogCaptureFixture) -> None:
    llm = Service("llm")

    @llm.post("/")
    async def answer(ctx: Context) -> str:
        for token in ["a", "b" * MAX_OUTPUT_BYTES, "c"]:
            await ctx.emit(token)
        return "done"

    async with TestMesh() as mesh:
        await mesh.serve(llm)
        job = await mesh.client("shop").send("llm", "POST /")
        assert (await job.result(), await read(job)) == ("done", ["a"])
    assert caplog.text.count(f"a job's output can have {MAX_OUTPUT_BYTES} bytes") == 1


async def test_parent_frees_its_slot_while_it_reads_the_output_of_its_child() -> None:
    llm = Service("llm")

    @llm.post("/child")
    async def child(ctx: Context) -> None:
        await ctx.emit("a")

    @llm.post("/parent")
    async def parent(ctx: Context) -> list[Any]:
        return await read(await ctx.mesh.send("llm", "POST /child"))

    async with TestMesh() as mesh:
        await mesh.serve(llm, settings={"MESHQ_APP_CONCURRENCY": "1"})
        assert await (await mesh.client("shop").send("llm", "POST /parent")).result(timeout=20) == ["a"]


async def test_second_try_of_a_step_voids_the_output_of_its_first() -> None:
    llm = Service("llm")

    @llm.post("/")
    async def answer(ctx: Context) -> None:
        async def write(tokens: str) -> None:
            for token in tokens:
                await ctx.emit(token)
            if len(tokens) < 2:
                raise ConnectionError

        for tokens in ("", "a", "ab"):
            with suppress(ConnectionError):
                await ctx.step("summary", write, tokens)

    async with TestMesh() as mesh:
        await mesh.serve(llm)
        assert await read(await llm.mesh.send("llm", "POST /")) == ["a", "reset", "a", "b"]
