"""A job that resumes from a wait repeats no call, job or event, or else fails with an error that names the fix."""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context as Variables
from typing import Any

import pytest

from meshq import AppError, Context, Job, Mesh, Problem, Service, SyncContext
from meshq.core.http.messages import HttpRequest
from meshq.sdk import context
from meshq.sdk.propagation import current_step
from meshq.testing import TestMesh
from tests.support.harness import Harness

TWO_DAYS = "2d"
"""Long enough for every idempotency key to expire."""
Effect = Callable[[Mesh], Awaitable[Any]]


async def start(mesh: TestMesh, handler: Callable[..., Any], *, is_signalled: bool = False) -> tuple[Job, list[str]]:
    """Run a handler's job until it waits or ends. Return it, and what the service `bank` has handled."""
    bank = Service("bank")
    orders = Service("orders")
    handled = list[str]()

    @bank.api_route("/{what}", methods=["GET", "PUT", "POST"])
    async def record(what: str) -> int:
        handled.append(what)
        return len(handled)

    @bank.on("orders.paid")
    async def record_event() -> None:
        handled.append("pay")

    orders.post("/")(handler)
    await mesh.serve(bank)
    await mesh.serve(orders)
    job = await orders.mesh.send("orders", "POST /", delay=1)
    await mesh.advance(0.5)
    if is_signalled:
        await job.signal("approval")
    await mesh.advance(10)
    return job, handled


async def stream(mesh: Mesh, **options: Any) -> None:
    async with mesh.stream("bank", "POST /pay", **options):
        pass


def pay(ctx: Context) -> Awaitable[int]:
    return ctx.mesh.call("bank", "POST /pay")


EFFECTS: dict[str, Effect] = {
    "call": lambda mesh: mesh.call("bank", "POST /pay?token=secret"),
    "own key": lambda mesh: mesh.call("bank", "PUT /pay", idempotency_key="order-7"),
    "own header": lambda mesh: mesh.call("bank", "POST /pay", headers={"Idempotency-Key": "order-7"}),
    "stream": stream,
    "job": lambda mesh: mesh.send("bank", "POST /pay"),
    "PUT job": lambda mesh: mesh.send("bank", "PUT /pay"),
    "unique job": lambda mesh: mesh.send("bank", "POST /pay", unique_key="order-7"),
    "event": lambda mesh: mesh.publish("orders.paid"),
    "events": lambda mesh: mesh.publish_many("orders.paid", [{}]),
}


@pytest.mark.parametrize("effect", EFFECTS.values(), ids=EFFECTS)
async def test_wait_fails_the_job_after_an_effect_outside_a_step(effect: Effect) -> None:
    async def order(ctx: Context) -> None:
        await effect(ctx.mesh)
        await ctx.wait("approval", TWO_DAYS)

    async with TestMesh() as mesh:
        job, handled = await start(mesh, order)
        with pytest.raises(AppError, match=r"would repeat mesh\..*move that into ctx\.step") as raised:
            await job.result()
        assert (await job.status()).attempt == 1
    assert handled == ["pay"]
    assert "secret" not in str(raised.value)


async def test_wait_any_fails_the_job_although_the_signal_is_there() -> None:
    async def order(ctx: Context) -> None:
        await pay(ctx)
        await ctx.wait_any({"approval": TWO_DAYS})

    async with TestMesh() as mesh:
        job, _ = await start(mesh, order, is_signalled=True)
        with pytest.raises(AppError, match="would repeat"):
            await job.result()


async def test_effects_in_steps_happen_once_and_jobs_and_events_are_saved_as_ids() -> None:
    async def order(ctx: Context) -> dict[str, Any]:
        results = {name: await ctx.step(name.replace(" ", "-"), effect, ctx.mesh) for name, effect in EFFECTS.items()}
        await ctx.wait("approval", TWO_DAYS)
        await pay(ctx)  # no wait follows
        return results

    async with TestMesh() as mesh:
        job, handled = await start(mesh, order)
        await mesh.advance(TWO_DAYS)
        results = await job.result()
        assert [results["event"], *results["events"]] == [event.id for event in mesh.published("orders.paid")]
        assert results["job"] in [message.id for message in mesh.sent("bank")]
    assert handled == ["pay"] * (len(EFFECTS) + 1)


async def test_idempotent_calls_and_effects_with_an_empty_key_are_repeated() -> None:
    async def order(ctx: Context) -> None:
        await ctx.mesh.call("bank", "GET /pay")
        await ctx.mesh.call("bank", "PUT /pay")
        await ctx.mesh.call("bank", "POST /pay", idempotency_key="")
        await stream(ctx.mesh, idempotency_key="")
        await ctx.mesh.send("bank", "POST /pay", unique_key="order-7", idempotency_key="")
        await ctx.mesh.publish("orders.paid", idempotency_key="")
        await ctx.wait("approval", 60)

    async with TestMesh() as mesh:
        job, handled = await start(mesh, order)
        await job.result()
        await mesh.settle()
    assert len(handled) == 2 * 6


async def pay_and_fail(ctx: Context) -> None:
    await pay(ctx)
    raise ConnectionError


async def test_wait_fails_the_job_after_a_caught_failure_of_a_step_that_has_called() -> None:
    async def order(ctx: Context) -> None:
        with suppress(ConnectionError):
            await ctx.step("pay", pay_and_fail, ctx)
        await ctx.wait("approval", TWO_DAYS)

    async with TestMesh() as mesh:
        job, _ = await start(mesh, order)
        with pytest.raises(AppError, match=r"the step 'pay' has failed after mesh\.call.*catch the exception inside"):
            await job.result()


async def test_caught_failure_of_a_step_without_calls_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def order(ctx: Context) -> None:
        with suppress(ValueError):
            await ctx.step("parse", int, "x")
        await ctx.wait("approval", TWO_DAYS)

    async with TestMesh() as mesh:
        job, _ = await start(mesh, order)
        assert (await job.status()).state == "waiting"
    assert f"step parse of job {job.id} has failed, and runs again" in caplog.text


async def test_failed_step_is_covered_by_its_second_try_or_by_an_enclosing_step() -> None:
    async def order(ctx: Context) -> None:
        async def tolerate_failure() -> None:
            with suppress(ConnectionError):
                await ctx.step("inner", pay_and_fail, ctx)

        await ctx.step("outer", tolerate_failure)
        try:
            await ctx.step("again", pay_and_fail, ctx)
        except ConnectionError:
            await ctx.step("again", int)
        await ctx.wait("approval", TWO_DAYS)

    async with TestMesh() as mesh:
        job, handled = await start(mesh, order)
        await mesh.advance(TWO_DAYS)
        await job.result()
    assert handled == ["pay"] * 2


async def test_second_try_of_a_step_repeats_neither_its_calls_nor_its_saved_steps() -> None:
    async def order(ctx: Context) -> Any:
        async def charge(is_failing: bool) -> list[int]:
            receipts = [await ctx.step("deposit", pay, ctx), await pay(ctx), await pay(ctx)]
            if is_failing:
                raise OSError
            return receipts

        with suppress(OSError):
            await ctx.step("charge", charge, True)
        return await ctx.step("charge", charge, False)

    async with TestMesh() as mesh:
        job, handled = await start(mesh, order)
        assert (await job.result(), len(handled)) == ([1, 2, 3], 3)


async def test_second_try_of_a_step_has_new_keys_after_its_checkpoint() -> None:
    async def order(ctx: Context) -> None:
        async def charge() -> None:
            is_resumed = await ctx.load_checkpoint()
            await pay(ctx)
            if not is_resumed:
                await ctx.save_checkpoint(True)
                raise OSError

        with suppress(OSError):
            await ctx.step("charge", charge)
        await ctx.step("charge", charge)

    async with TestMesh() as mesh:
        assert (await start(mesh, order))[1] == ["pay", "pay"]


async def test_failure_of_a_step_beside_a_wait_is_retried_without_repeating_its_call() -> None:
    async def order(ctx: Context) -> None:
        await asyncio.gather(ctx.wait("approval", 60), ctx.step("pay", pay_and_fail if ctx.attempt == 1 else pay, ctx))

    async with TestMesh() as mesh:
        job, handled = await start(mesh, order)
        await job.result()
        assert (await job.status()).attempt == 2
    assert handled == ["pay"]


async def test_task_that_outlives_a_wait_calls_only_if_a_step_has_started_it() -> None:
    tasks = list[asyncio.Task[None]]()

    async def order(ctx: Context) -> None:
        async def call_later(what: str) -> None:
            await asyncio.sleep(5)
            await ctx.mesh.call("bank", f"POST /{what}")

        await ctx.step("start", lambda: tasks.append(asyncio.create_task(call_later("covered"))))
        await asyncio.gather(ctx.wait("approval", TWO_DAYS), call_later("beside"))

    async with TestMesh() as mesh:
        job, handled = await start(mesh, order)
        assert handled == ["covered"]
        await mesh.advance(TWO_DAYS)
        await job.result()
    assert handled == ["covered", "beside"]


def in_bare_thread(function: Callable[..., Any], *args: Any) -> Any:
    """Call a function in a thread that has none of the handler's context variables."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(Variables().run, function, *args).result()


@pytest.mark.parametrize(("where", "state"), [("outside", "failed"), ("inside", "waiting"), ("around", "waiting")])
async def test_call_from_a_bare_thread_needs_a_step(where: str, state: str) -> None:
    def order(ctx: SyncContext) -> None:
        if where == "outside":
            in_bare_thread(pay, ctx)
        elif where == "inside":
            ctx.step("pay", in_bare_thread, pay, ctx)
        else:
            in_bare_thread(ctx.step, "pay", pay, ctx)
        ctx.wait("approval", TWO_DAYS)

    async with TestMesh() as mesh:
        job, handled = await start(mesh, order)
        assert (await job.status()).state == state
    assert handled == ["pay"]


async def test_retried_step_keeps_its_key_although_the_checkpoint_has_moved() -> None:
    async def order(ctx: Context) -> None:
        for number in range(await ctx.load_checkpoint() or 0, 3):
            await ctx.step(f"pay-{number}", pay_and_fail if (ctx.attempt, number) == (1, 1) else pay, ctx)
            await ctx.save_checkpoint(number + 1)

    async with TestMesh() as mesh:
        job, handled = await start(mesh, order)
        await job.result()
    assert handled == ["pay"] * 3


async def test_checkpoint_of_a_step_changes_only_the_keys_of_that_step() -> None:
    async def order(ctx: Context) -> None:
        async def pay_three_times() -> None:
            for number in range(await ctx.load_checkpoint() or 0, 3):
                if (ctx.attempt, number) == (1, 1):
                    raise ConnectionError
                await pay(ctx)
                await ctx.save_checkpoint(number + 1)

        await ctx.step("loop", pay_three_times)
        await ctx.mesh.call("bank", "POST /after")
        if ctx.attempt == 2:
            raise Problem("busy", status=503)

    async with TestMesh() as mesh:
        job, handled = await start(mesh, order)
        await job.result()
    assert handled == ["pay"] * 3 + ["after"]


def test_derived_keys_are_those_that_earlier_releases_have_stored() -> None:
    request = HttpRequest(b"POST", b"/order", [(b"Meshq-Message-Id", b"7f"), (b"Meshq-Durable", b"1")], None)
    nested = context.Context(request, None).nested

    assert nested.derive_idempotency_key("bank POST /pay", b"1") == "59a9f3aa1bee0f12c2a90671c04bdddf-1"
    nested.on_checkpoint_loaded(b'"e"')
    assert nested.derive_idempotency_key("bank POST /pay", b"1") == "86560c27b99e54c03e400076b717e6c8-1"
    with current_step.set("deposit"):
        assert nested.derive_idempotency_key("bank POST /pay", b"1") == "762a5f249d4ee1a9ab8877b7987b7ae4-1"


@pytest.mark.slow
@pytest.mark.parametrize(("options", "payments"), [((), 1), (("--fresh",), 2)])
async def test_only_a_fresh_replay_repeats_a_step(harness: Harness, options: tuple[str, ...], payments: int) -> None:
    bank = await harness.start("bank")
    bank.app.respond_with(200, json={})
    pod = await harness.start_client("orders")
    orders = Service("orders", mesh=pod.sdk())
    approvals = []

    @orders.post("/")
    async def order(ctx: Context) -> None:
        await ctx.step("pay", pay, ctx)
        approvals.append(await ctx.wait("approval", 10))
        if len(approvals) == 1:
            ctx.reject("a bug")

    await pod.serve(orders)
    job = await orders.mesh.send("orders", "POST /")
    await asyncio.sleep(2)
    await job.signal("approval")
    await asyncio.sleep(2)
    await harness.cli("dead", "replay", job.id, *options)
    await asyncio.sleep(20)

    assert approvals == [True, None if options else True]
    assert len(bank.app.requests) == payments
