"""Steps, waits and signals, from the handler to the app that signals it."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context as Variables
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Any

import pytest
from fastapi import BackgroundTasks, FastAPI, Request, Response
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from pydantic import BaseModel

from meshq import AppError, CallError, Context, Job, Operation, Service, SyncContext
from meshq.testing import SyncTestMesh, TestMesh
from tests.support.harness import Harness

DAY = timedelta(days=1)
Handler = Callable[..., Any]


class Decision(BaseModel):
    by: str
    amount: Decimal = Decimal(0)


async def start(mesh: TestMesh, handler: Handler) -> Job:
    """Serve a handler, and run its job until it waits or ends."""
    app = Service("reviews")
    app.post("/")(handler)
    await mesh.serve(app, settings={"MESHQ_APP_CONCURRENCY": "4"})
    job = await app.mesh.send("reviews", "POST /")
    await mesh.advance(2)
    return job


async def test_signal_resumes_a_job_whose_saved_step_is_not_repeated() -> None:
    starts = []

    async def review(ctx: Context) -> list[Any]:
        async def note() -> datetime:
            starts.append(ctx.now)
            return ctx.now

        started_at = await ctx.step("start", note, returns=datetime)
        decision = await ctx.wait("approval", "7d", returns=Decision)
        return [decision and decision.by, (ctx.now - started_at).days, ctx.attempt]

    async with TestMesh() as mesh:
        job = await start(mesh, review)
        await mesh.advance(2 * DAY)
        status = await job.status()
        assert (status.state, status.waiting_for) == ("waiting", ("approval",))
        assert status.waiting_since is not None
        assert status.waiting_until == status.waiting_since + 7 * DAY

        assert await job.signal("approval", Decision(by="ann"))
        assert await job.result(timeout=1) == ["ann", 2, 1]
        assert (await job.status()).waiting_for == ()
    assert len(starts) == 1


def test_blocking_handler_and_client_have_steps_waits_and_signals() -> None:
    app = Service("reviews")
    calls = list[str]()

    async def record_later(name: str) -> None:
        calls.append(name)

    @app.post("/{tenant}/review")
    def review(ctx: SyncContext) -> list[Any]:
        ctx.step("blocking", calls.append, "blocking")
        ctx.step("async", record_later, "async")
        return [ctx.wait_any({"approval": DAY, "reminder": DAY}), ctx.wait("approval", DAY, returns=str)]

    with SyncTestMesh() as mesh:
        mesh.serve(app)
        sent_job = mesh.client("front").send("reviews", "POST /a%20b/review?draft=1", unique_key="Zoë 7")
        mesh.advance(2)
        job = mesh.client("reviews").find_job("POST /{tenant}/review", "Zoë 7", params={"tenant": "a b"})
        assert job is not None
        assert job.wake()
        mesh.advance(2)
        assert job.signal("approval", "yes")
        assert sent_job.result() == ["approval", "yes"]
    assert calls == ["blocking", "async"]


async def test_signal_is_final_and_can_precede_its_wait() -> None:
    async def review(ctx: Context) -> list[Any]:
        return [await ctx.wait("first", 60), await ctx.wait("early", 60), await ctx.wait("last", DAY)]

    async with TestMesh() as mesh:
        job = await start(mesh, review)
        assert [await job.signal("early", value) for value in (0, 0, 1)] == [True, True, False]
        await mesh.advance(60)
        assert not await job.signal("first")
        assert await job.signal("last")
        assert await job.result() == [None, 0, True]
        assert not await job.signal("other")
        assert not await job.wake()


@pytest.mark.parametrize("timeout", [0, -1.5, -DAY, 0.0001])
async def test_wait_for_a_past_time_returns_none(timeout: Any) -> None:
    async def review(ctx: Context) -> Any:
        return [await ctx.wait("due", timeout)]

    async with TestMesh() as mesh:
        assert await (await start(mesh, review)).result(timeout=5) == [None]


@pytest.mark.parametrize("reminder", ["reminder", "r" * 200, "a|b"], ids=["short", "long", "separator"])
async def test_wait_any_returns_the_same_name_in_every_run(reminder: str) -> None:
    async def review(ctx: Context) -> list[Any]:
        return [await ctx.wait_any({"approval": DAY, reminder: 60}), await ctx.wait("approval", DAY)]

    async with TestMesh() as mesh:
        job = await start(mesh, review)
        await mesh.advance(120)
        await job.signal("approval")
        assert await job.result() == [reminder, True]


@pytest.mark.parametrize(("signals", "expected"), [(["long"], "long"), ([], "short")])
async def test_wait_any_prefers_a_signal_and_then_the_shortest_timeout(signals: list[str], expected: str) -> None:
    async def review(ctx: Context) -> str:
        return await ctx.wait_any({"medium": 120, "short": 60, "long": 180})

    async with TestMesh() as mesh:
        job = await start(mesh, review)
        await mesh.client("reviews").pause()
        for name in signals:
            await job.signal(name)
        await mesh.advance(200)
        await mesh.client("reviews").resume()
        assert await job.result() == expected


async def test_wait_any_prefers_a_signal_to_a_timeout_of_zero() -> None:
    async def review(ctx: Context) -> str:
        await ctx.wait("overdue", 0)
        await ctx.wait("approval", DAY)
        return await ctx.wait_any({"overdue": 0, "approval": DAY})

    async with TestMesh() as mesh:
        job = await start(mesh, review)
        await job.signal("approval")
        assert await job.result() == "approval"


async def test_concurrent_branches_each_continue_at_their_own_signal() -> None:
    done = list[str]()

    async def review(ctx: Context) -> None:
        async def branch(name: str) -> None:
            await ctx.wait(name, DAY)
            await asyncio.gather(*(ctx.step(f"{name}-{number}", int) for number in range(2)))
            await ctx.step(f"{name}-done", done.append, name)

        async with asyncio.TaskGroup() as group:
            for name in "abc":
                group.create_task(branch(name))

    async with TestMesh() as mesh:
        job = await start(mesh, review)
        assert (await job.status()).waiting_for == ("a", "b", "c")
        for count, name in enumerate("cab", start=1):
            await job.signal(name)
            await mesh.advance(2)
            assert "".join(done) == "cab"[:count]
        assert await job.done()


async def test_wait_lets_concurrent_steps_finish_and_save() -> None:
    runs = list[str]()

    async def work(name: str) -> None:
        runs.append(name)
        await asyncio.sleep(30)

    async def review(ctx: Context) -> None:
        async def prepare() -> None:
            await ctx.step("a", work, "a")
            await ctx.step("b", work, "b")

        await asyncio.gather(ctx.wait("approval", DAY), prepare())

    async with TestMesh() as mesh:
        job = await start(mesh, review)
        assert (await job.status()).state == "running"
        await mesh.advance(60)
        assert (await job.status()).state == "waiting"
        await job.signal("approval")
        await job.result(timeout=1)
    assert runs == ["a", "b"]


async def test_values_keep_their_digits_and_can_be_large() -> None:
    async def review(ctx: Context) -> list[Any]:
        price = await ctx.step("price", lambda: Decimal("1.10"), returns=Decimal)
        count = await ctx.step("count", lambda: 2**80 + 1)
        text = await ctx.step("text", lambda: 'é"}' * 20_000)
        decision = await ctx.wait("approval", DAY, returns=Decision)
        return [str(price), str(count), len(text), decision and str(decision.amount)]

    async with TestMesh() as mesh:
        job = await start(mesh, review)
        body = b'{"by": "ann", "amount": 12345678901234567890.10}'
        await mesh.client("reviews").api_request("PUT", f"/v1/jobs/{job.id}/values/approval", body)
        assert await job.result() == ["1.10", str(2**80 + 1), 60_000, "12345678901234567890.10"]


@pytest.mark.parametrize("caught_type", [Exception, BaseException])
async def test_job_waits_although_its_handler_catches_exceptions(caught_type: type[BaseException]) -> None:
    reached = list[str]()

    async def review(ctx: Context) -> Any:
        approval = "missing"
        with suppress(caught_type):
            approval = await ctx.wait("approval", DAY)
        with suppress(caught_type):
            await ctx.step("ship", reached.append, approval)
        with suppress(caught_type):
            await ctx.mesh.publish("orders.shipped")
        return approval

    async with TestMesh() as mesh:
        job = await start(mesh, review)
        assert (await job.status()).state == "waiting"
        await job.signal("approval", "yes")
        assert await job.result() == "yes"
        mesh.assert_published("orders.shipped", times=1)
    assert reached == ["yes"]


async def test_background_task_can_wait() -> None:
    async def review(ctx: Context, tasks: BackgroundTasks) -> None:
        async def finish() -> None:
            await ctx.wait("approval", DAY)

        tasks.add_task(finish)

    async with TestMesh() as mesh:
        job = await start(mesh, review)
        assert (await job.status()).state == "waiting"


@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize("app_type", [Service, FastAPI])
async def test_wait_is_no_error_in_logs_spans_or_middleware(
    app_type: Any, is_blocking: bool, caplog: pytest.LogCaptureFixture
) -> None:
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    options = {"telemetry": {"tracer_provider": provider}}
    app = Service("reviews", **options) if app_type is Service else FastAPI(**options)
    responses = list[Response]()

    @app.middleware("http")
    async def observe(request: Request, call_next: Callable[[Request], Awaitable[Response]]) -> Response:
        responses.append(await call_next(request))
        return responses[-1]

    async def review(ctx: Context) -> None:
        with provider.get_tracer("app").start_as_current_span("review"):
            await ctx.wait("approval", 60)

    def review_blocking(ctx: SyncContext) -> None:
        with provider.get_tracer("app").start_as_current_span("review"):
            ctx.wait("approval", 60)

    app.post("/")(review_blocking if is_blocking else review)
    async with TestMesh() as mesh:
        await mesh.serve(app, name="reviews")
        await (await mesh.client("front").send("reviews", "POST /")).result()

    assert [response.status_code for response in responses] == [429, 200]
    assert responses[0].headers["Meshq-Wait"] == "approval=60000ms"
    spans = exporter.get_finished_spans()
    assert {"review", "POST /"} <= {span.name for span in spans}
    assert [span.name for span in spans if not span.status.is_ok or span.events] == []
    assert [record.message for record in caplog.records if record.levelno >= logging.WARNING] == []


async def test_step_waits_for_redis_instead_of_running_again(harness: Harness) -> None:
    pod = await harness.start_client("reviews")
    app = Service("reviews", mesh=pod.sdk())
    runs = list[int]()

    @app.post("/")
    async def review(ctx: Context) -> str:
        async def work() -> str:
            runs.append(ctx.attempt)
            asyncio.get_running_loop().call_later(60, harness.faults.outage("store", method="use_job_values").end)
            return "saved"

        return await ctx.step("work", work, returns=str)

    await pod.serve(app)
    assert await (await app.mesh.send("reviews", "POST /")).result() == "saved"
    assert runs == [1]


async def test_output_of_a_saved_step_survives_a_crash() -> None:
    async def review(ctx: Context) -> None:
        async def write() -> None:
            for token in "abc":
                await ctx.emit(token)
                await asyncio.sleep(0.001)

        await ctx.step("summary", write)
        if not crashes:
            crashes.append(asyncio.create_task(mesh.stop_service("reviews"), context=Variables()))
            await asyncio.sleep(60)

    crashes = list[asyncio.Task[None]]()
    async with TestMesh() as mesh:
        job = await start(mesh, review)
        await mesh.start_service("reviews")
        events = [event.json() async for event in job.output().aiter_sse() if event.event == "output"]
    assert events == [{"part": "summary", "data": token} for token in "abc"]


async def test_step_returns_the_value_that_was_written_first() -> None:
    async def review(ctx: Context) -> str:
        async def lose_race() -> str:
            await ctx.mesh.job(ctx.message_id).signal("work", "first")
            return "second"

        return await ctx.step("work", lose_race, returns=str)

    async with TestMesh() as mesh:
        assert await (await start(mesh, review)).result() == "first"


async def test_wake_ends_a_backoff() -> None:
    async def review(ctx: Context) -> int:
        if ctx.attempt == 1:
            ctx.retry(after=600)
        return ctx.attempt

    async with TestMesh() as mesh:
        job = await start(mesh, review)
        assert await job.wake()
        assert await job.result(timeout=1) == 2


async def test_cancelled_blocking_handler_starts_no_further_step(caplog: pytest.LogCaptureFixture) -> None:
    reached = list[int]()

    def review(ctx: SyncContext) -> None:
        ctx.step("slow", asyncio.sleep, 30)
        ctx.step("next", reached.append, 1)

    async with TestMesh() as mesh:
        job = await start(mesh, review)
        await job.cancel()
        await mesh.advance(60)
        assert (await job.status()).state == "cancelled"
    assert reached == []
    assert [record.message for record in caplog.records if record.levelno >= logging.ERROR] == []


async def in_order(*calls: Callable[[], Awaitable[Any]]) -> None:
    for call in calls:
        await call()


MISTAKES: dict[str, tuple[Callable[[Context], Awaitable[Any]], str]] = {
    "space": (lambda ctx: ctx.step("send mail", int), "'send mail' is not a valid name: use up to 200 ASCII"),
    "empty name": (lambda ctx: ctx.wait("", 5), "'' is not a valid name"),
    "header syntax": (lambda ctx: ctx.wait_any({"a=1d, b": 5}), "is not a valid name"),
    "number as name": (lambda ctx: ctx.step(7, int), "must be a string"),
    "called function": (lambda ctx: ctx.step("a", asyncio.sleep(0)), r"write ctx.step\(name, f, x\)"),
    "repeated step": (lambda ctx: in_order(*[lambda: ctx.step("a", int)] * 2), "add a number or an ID"),
    "concurrent step": (lambda ctx: asyncio.gather(ctx.step("a", int), ctx.step("a", int)), "add a number or an ID"),
    "repeated wait": (lambda ctx: in_order(*[lambda: ctx.wait("a", 1)] * 2), "add a number or a date"),
    "repeated wait_any": (lambda ctx: in_order(*[lambda: ctx.wait_any({"a": 1})] * 2), "add a number or a date"),
    "step then wait": (lambda ctx: in_order(lambda: ctx.step("a", int), lambda: ctx.wait("a", 1)), "rename one"),
    "wait then step": (lambda ctx: in_order(lambda: ctx.wait("a", 1), lambda: ctx.step("a", int)), "rename one"),
    "wait in step": (lambda ctx: ctx.step("a", ctx.wait, "b", 5), "wait between two steps"),
    "long timeout": (lambda ctx: ctx.wait("a", 367 * DAY), "up to 366 days"),
    "no timeout": (lambda ctx: ctx.wait("a", None), "up to 366 days"),
    "list of names": (lambda ctx: ctx.wait_any(["a"]), "a timeout for each name"),
    "many names": (lambda ctx: ctx.wait_any(dict.fromkeys("abcdefghi", 5)), "the limit is 8"),
    "many waits": (lambda ctx: asyncio.gather(*(ctx.wait(name, 5) for name in "abcdefghi")), "the limit is 8"),
    "object": (lambda ctx: ctx.step("a", object), "the step 'a' cannot be saved.*return JSON"),
    "bytes": (lambda ctx: ctx.step("a", lambda: b"7"), "bytes are not JSON"),
    "NaN": (lambda ctx: ctx.step("a", float, "nan"), "the step 'a' cannot be saved"),
    "large": (lambda ctx: ctx.step("a", lambda: "x" * 140_000), "128 KiB in total: store large data elsewhere"),
    "huge": (lambda ctx: ctx.step("a", lambda: "x" * 5_000_000), "128 KiB in total: store large data elsewhere"),
    "other type": (lambda ctx: ctx.step("a", int, returns=Decision), "'a' does not match `returns`"),
    "checkpoint": (
        lambda ctx: in_order(ctx.load_checkpoint, lambda: ctx.step("a", ctx.save_checkpoint, 1)),
        "load and save the checkpoint in the same step",
    ),
}


@pytest.mark.parametrize(("mistake", "message"), MISTAKES.values(), ids=MISTAKES)
async def test_mistake_fails_the_job_without_a_retry_even_if_it_is_caught(mistake: Handler, message: str) -> None:
    async def review(ctx: Context) -> None:
        with suppress(Exception):
            await mistake(ctx)

    async with TestMesh() as mesh:
        job = await start(mesh, review)
        with pytest.raises(AppError, match=message):
            await job.result()
        assert (await job.status()).attempt == 1


async def test_call_cannot_have_a_step() -> None:
    async def review(ctx: Context) -> None:
        await ctx.step("a", int)

    async with TestMesh() as mesh:
        await start(mesh, review)
        with pytest.raises(AppError, match="only a job has steps"):
            await mesh.client("front").call("reviews", "POST /")


async def test_step_that_is_not_awaited_fails_the_attempt_before_it_waits(caplog: pytest.LogCaptureFixture) -> None:
    async def review(ctx: Context) -> None:
        ctx.step("request", int)
        await ctx.wait("approval", DAY)

    async with TestMesh() as mesh:
        assert (await (await start(mesh, review)).status()).state == "retrying"
    assert "did not await ctx.step(...)" in caplog.text


async def test_find_job_returns_only_an_unfinished_job_with_that_method_path_and_key() -> None:
    review_operation = Operation("reviews", "PUT /review")
    app = Service("reviews")

    @app.implement(review_operation)
    async def review(ctx: Context) -> None:
        await ctx.wait("approval", DAY)

    async with TestMesh() as mesh:
        await mesh.serve(app)
        sent_job = await mesh.client("front").send(review_operation, unique_key="a&b")
        await mesh.advance(2)
        for operation, key in [("POST /review", "a&b"), ("PUT /other", "a&b"), ("PUT /review", "a"), ("PUT /", "")]:
            assert await app.mesh.find_job(operation, key) is None
        job = await app.mesh.find_job(review_operation, "a&b")
        assert job is not None
        assert job.id == sent_job.id
        await job.signal("approval")
        await sent_job.result()
        assert await app.mesh.find_job(review_operation, "a&b") is None


async def test_invalid_signal_raises() -> None:
    async def review(ctx: Context) -> None:
        await ctx.wait("approval", DAY)

    async with TestMesh() as mesh:
        job = await start(mesh, review)
        with pytest.raises(ValueError, match="stands for a timeout"):
            await job.signal("approval", None)
        with pytest.raises(ValueError, match="not a valid name"):
            await job.signal("../wake")
        with pytest.raises(CallError, match="404"):
            await mesh.client("front").job(job.id).signal("approval")
        assert (await job.status()).state == "waiting"
