"""What a user of the SDK writes, as type checkers see it; test_typing.py has mypy and pyright read it. It is never run."""

from collections.abc import AsyncGenerator, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any, assert_type

from fastapi import APIRouter, Depends, FastAPI
from pydantic import BaseModel

import meshq
from meshq import (
    AppError,
    CallError,
    Code,
    Context,
    Job,
    Mesh,
    MeshError,
    Operation,
    Problem,
    Published,
    Reply,
    Retry,
    ServerSentEvent,
    Service,
    ServiceView,
    StreamedResponse,
    SyncContext,
    SyncJob,
    SyncMesh,
    SyncStreamedResponse,
    VersionView,
    batch,
)

MINUTE = timedelta(minutes=1)


class Order(BaseModel):
    id: str


@dataclass
class Receipt:
    total: int


class SettledV1(BaseModel):
    cents: int


class SettledV2(BaseModel):
    amount: float


# --- calling ------------------------------------------------------------------------------------------------------------------


async def calls(mesh: Mesh, order: Order) -> None:
    assert_type(await mesh.call("orders@^2", "POST /create", order, returns=Receipt, timeout=2), Receipt)
    assert_type(await mesh.call("orders", "/list", returns=list[Order], retry=Retry(attempts=5)), list[Order])
    assert_type(await mesh.call("orders", "/raw", returns=bytes), bytes)
    assert_type((await mesh.call("orders", "/whole", returns=Reply[Order])).body, Order)
    params = {"id": 7, "tag": ["a", "b"]}
    assert_type(await mesh.call("orders", "/orders/{id}", params=params, returns=Order, timeout=MINUTE), Order)
    assert_type(await mesh.call("orders", "/any"), Any)
    assert_type(await mesh.call("orders", "/maybe", returns=Order | None), Any)

    async with mesh.stream("llm", "POST /generate", order, timeout=MINUTE, priority="high") as response:
        assert_type(response, StreamedResponse)
        assert_type(response.status, int)
        assert_type([event async for event in response.aiter_sse()], list[ServerSentEvent])
    assert_type([chunk async for chunk in mesh.stream("llm", "/raw")], list[bytes])

    job = await mesh.send("orders", "POST /create", order, key="customer-7", idempotency_key="o-1", delay=1.5)
    assert_type(job, Job[Any])
    assert_type(job.id, str)
    assert_type(await job.result(timeout=60), Any)
    assert_type(await job.done(), bool)
    assert_type(await job.cancel(), bool)
    assert_type(mesh.job("7f"), Job[Any])
    typed = await mesh.send("orders", "POST /create", order, returns=Receipt, delay=MINUTE, deadline=datetime.now(UTC))
    assert_type(typed, Job[Receipt])
    assert_type(await typed.result(MINUTE), Receipt)

    assert_type(await mesh.publish("payments.settled@1", order, key="customer-7", headers={"X-A": "b"}), Published)
    fates = await mesh.publish_many("payments.settled@1", [order], key=lambda event: str(event.id), partial=True)
    assert_type(fates, list[Published])
    assert_type(fates[0].problem, MeshError | None)

    assert_type(mesh.watch("orders"), AsyncGenerator[ServiceView])
    async for change in mesh.watch("orders"):
        assert_type(change, ServiceView)
        assert_type(change.versions, tuple[VersionView, ...])
        assert_type(change.ready, int)
    assert_type(await mesh.services(), list[ServiceView])
    assert_type(await mesh.service("orders"), ServiceView)
    await mesh.describe(metadata={"zone": "a"}, capacity=8)
    await mesh.pause("a walk", duration=MINUTE)
    async with Mesh("http://127.0.0.1:3600", token="t", health_timeout=5) as other:
        assert_type(other, Mesh)


def calls_that_block(mesh: SyncMesh, order: Order) -> None:
    assert_type(mesh.call("orders", "POST /create", order, returns=Receipt), Receipt)
    assert_type(mesh.call("orders", "/any"), Any)
    with mesh.stream("llm", "POST /generate", order, timeout=2) as response:
        assert_type(response, SyncStreamedResponse)
        assert_type(list(response.iter_lines()), list[str])
    job = mesh.send("orders", "POST /create", order)
    assert_type(job, SyncJob[Any])
    assert_type(mesh.send("orders", "POST /create", order, returns=Receipt).result(), Receipt)
    assert_type(job.result(timeout=60), Any)
    assert_type(mesh.publish("payments.settled@1", order), Published)
    assert_type(mesh.publish_many("payments.settled@1", iter([order])), list[Published])
    assert_type(mesh.watch("orders"), Iterator[ServiceView])
    with SyncMesh() as other:
        assert_type(other, SyncMesh)


def problems(problem: Problem) -> None:
    assert_type(problem.code, str)
    assert_type(problem.status, int)
    assert_type(problem.retryable, bool)
    assert_type(problem.retry_after, float | None)
    assert_type(problem.detail, str)
    assert_type(problem.fields, dict[str, Any])


async def failures(mesh: Mesh) -> Order | None:
    try:
        return await mesh.call("orders", "/orders/7", returns=Order)
    except AppError as error:
        if error.status == 404:
            return None
        raise Problem("no-orders", retry_after=MINUTE) from error
    except MeshError as error:
        assert_type(error.code == Code.OVERLOADED, bool)
        raise
    except CallError as error:
        assert_type(error.by_mesh, bool)
        raise


# --- being called -------------------------------------------------------------------------------------------------------------

orders = Service("orders", version="2.3.0")


@orders.post("/create")
async def create(order: Order, ctx: Context) -> Receipt:
    assert_type(ctx.attempt, int)
    assert_type(ctx.deadline, float | None)
    assert_type(ctx.mesh, Mesh)
    if not order.id:
        ctx.reject("an order has an id")
    return Receipt(len(order.id))


def customer_of(ctx: Context) -> str:
    return ctx.headers["x-customer"]


Customer = Annotated[str, Depends(customer_of)]
parcels = APIRouter(prefix="/parcels")


@parcels.get("/")
def mine(customer: Customer, ctx: SyncContext) -> list[Order]:
    assert_type(ctx.mesh, SyncMesh)
    return ctx.mesh.call("orders", "/of/{customer}", params={"customer": customer}, returns=list[Order])


async def charge(order: Order, cents: int) -> Receipt:
    return Receipt(cents)


@orders.post("/review")
async def review(order: Order, ctx: Context) -> None:
    assert_type(await ctx.step("charge", charge, order, 450, returns=Receipt), Receipt)
    assert_type(await ctx.step("start", lambda: ctx.now, returns=datetime), datetime)
    assert_type(await ctx.step("call", ctx.mesh.call, "bank", "POST /pay"), Any)
    assert_type(await ctx.step("body", ctx.mesh.call, "bank", "POST /pay", order, returns=Receipt), Receipt)
    assert_type(await ctx.step("typed", ctx.mesh.call, CREATE, order, returns=Receipt), Receipt)
    assert_type(await ctx.step("child", ctx.mesh.send, "bank", "POST /check", returns=str), str)
    assert_type(await ctx.step("event", ctx.mesh.publish, "orders.reviewed", order), Any)
    assert_type(await ctx.wait("approval", "7d", returns=Order), Order | None)
    assert_type(await ctx.wait("pause", MINUTE), Any)
    assert_type(await ctx.wait_any({"approval": MINUTE, "reminder": 5}), str)
    if job := await ctx.mesh.find_job("POST /review", order.id):
        assert_type(await job.signal("approval", order), bool)
        assert_type(await job.wake(), bool)
        assert_type((await job.status()).waiting_for, tuple[str, ...])


@orders.post("/blocking-review")
def review_blocking(order: Order, ctx: SyncContext) -> None:
    assert_type(ctx.step("call", ctx.mesh.call, "bank", "POST /pay", order, returns=Receipt), Receipt)
    assert_type(ctx.step("length", len, order.id), Any)
    assert_type(ctx.wait("approval", "7d", returns=Order), Order | None)
    assert_type(ctx.wait_any({"approval": MINUTE}), str)
    if job := ctx.mesh.find_job(CREATE, order.id):
        assert_type(job, SyncJob[Any])
        assert_type(job.signal("approval"), bool)


@orders.on("payments.settled@2", mode="ordered", filter={"ce-subject": "a"})
async def settled(event: SettledV2, ctx: Context) -> None:
    ctx.retry(after=2)


@orders.upgrade("payments.settled", 1, 2)
def upgraded(old: SettledV1) -> SettledV2:
    return SettledV2(amount=old.cents / 100)


async def decorators_keep_types(ctx: Context) -> None:
    assert_type(await create(Order(id="a"), ctx), Receipt)
    assert_type(await settled(SettledV2(amount=1), ctx), None)
    assert_type(upgraded(SettledV1(cents=1)), SettledV2)


CREATE = Operation("orders", "POST /create", body=Order, returns=Receipt)
LIST = Operation("orders", "GET /orders", returns=list[Order])
NOTE = Operation("orders", "POST /note", body=str)


@orders.implement(CREATE)
async def create_typed(order: Order, ctx: Context) -> Receipt:
    return Receipt(await measure(order.id + ctx.labels["tenant"]))


@orders.implement(LIST)
async def list_typed(limit: int = 10) -> list[Order]:
    return []


@orders.implement(NOTE)
def note(text: str) -> None: ...


@batch(max_size=8)
def measure(texts: list[str]) -> list[int]:
    return [len(text) for text in texts]


@batch(max_size=8, max_wait=MINUTE)
async def load(ids: list[str]) -> list[Order]:
    return [Order(id=order_id) for order_id in ids]


async def typed_calls(mesh: Mesh, sync_mesh: SyncMesh, order: Order, ctx: Context) -> None:
    assert_type(await mesh.call(CREATE, order, timeout=2), Receipt)
    assert_type(await mesh.call(LIST, params={"limit": 1}), list[Order])
    assert_type(await mesh.send(CREATE, order, delay=1), Job[Receipt])
    assert_type(await mesh.send(NOTE, "a"), Job[None])
    assert_type(mesh.job("7f", CREATE.returns), Job[Receipt])
    assert_type(sync_mesh.call(CREATE, order), Receipt)
    assert_type(sync_mesh.send(LIST), SyncJob[list[Order]])
    assert_type(await create_typed(order, ctx), Receipt)
    assert_type(await measure("a"), int)
    assert_type(await load("a"), Order)


app = FastAPI(lifespan=orders.serving)


async def serve() -> None:
    async with orders.serving():
        pass


def main() -> None:
    meshq.run(app)
    orders.run()
