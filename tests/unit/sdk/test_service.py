"""What `Service` adds to FastAPI for requests: problems, settlement of jobs, threads and authentication."""

import asyncio
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from typing import Annotated, Any

import pytest
from fastapi import APIRouter, BackgroundTasks, Depends, FastAPI, Request
from fastapi.docs import Scalar
from fastapi.routing import APIRoute
from fastapi.testclient import TestClient
from pydantic import BaseModel

from meshq import AppError, Context, Operation, Problem, Service
from meshq.testing import TestMesh
from tests.support.harness import Harness


class Order(BaseModel):
    item: str
    quantity: int = 1


@pytest.mark.parametrize("where", ["handler", "middleware"])
def test_problem_becomes_a_problem_json_response(where: str) -> None:
    orders = Service("orders")

    @orders.post("/create")
    async def create() -> None:
        raise Problem("sold-out", "no tea", status=409, fields={"left": 0}, retry_after=2.5)

    if where == "middleware":
        orders.middleware("http")(lambda request, call_next: create())
    response = TestClient(orders, raise_server_exceptions=False).post("/create")
    assert (response.status_code, response.headers["retry-after"]) == (409, "3")
    assert response.headers["content-type"] == "application/problem+json"
    assert response.json().items() >= {"code": "sold-out", "detail": "no tea", "left": 0, "retryable": False}.items()


@pytest.mark.slow
@pytest.mark.parametrize("how", ["exception", "stop-iteration", "cancelled", "exit"])
async def test_handler_exception_is_logged_and_its_details_are_hidden_from_caller(
    how: str, caplog: pytest.LogCaptureFixture
) -> None:
    orders = Service("orders")

    @orders.post("/stop-iteration")
    def find() -> int:
        return next(iter([]))

    @orders.post("/{how}")
    async def fail(how: str) -> None:
        if how == "exit":
            sys.exit("secret")
        raise asyncio.CancelledError("secret") if how == "cancelled" else KeyError("secret")

    async with TestMesh() as mesh:
        await mesh.serve(orders)
        with pytest.raises(AppError, match=r"handler-failed \(500\)") as raised:
            await mesh.client("shop").call("orders", f"POST /{how}")
    assert "secret" not in str(raised.value)
    assert f"the handler of POST /{how} failed" in caplog.messages


async def test_call_returns_none_for_a_204_with_a_content_type() -> None:
    orders = Service("orders")

    @orders.delete("/", status_code=204)
    async def delete() -> None: ...

    async with TestMesh() as mesh:
        await mesh.serve(orders)
        assert await mesh.client("shop").call("orders", "DELETE /") is None


async def test_fastapi_validation_error_reaches_caller_as_readable_message() -> None:
    orders = Service("orders")

    @orders.post("/create")
    async def create(order: Order) -> None: ...

    async with TestMesh() as mesh:
        await mesh.serve(orders)
        with pytest.raises(AppError, match=r"invalid \(422\): body.item: Field required, and 1 more") as raised:
            await mesh.client("shop").call("orders", "POST /create", {"quantity": "many"})
    assert [each["loc"] for each in raised.value.fields["errors"]] == [["body", "item"], ["body", "quantity"]]


@pytest.mark.parametrize("content_type", [{}, {"Content-Type": "application/x-www-form-urlencoded"}])
def test_json_body_without_json_content_type_is_accepted_only_if_sent_through_the_mesh(
    content_type: dict[str, str],
) -> None:
    orders = Service("orders")

    @orders.post("/create")
    async def create(order: Order) -> str:
        return order.item

    @orders.post("/form")
    async def form(request: Request) -> str | None:
        return request.headers.get("content-type")

    client, from_mesh = TestClient(orders), {"Meshq-Message-Id": "7f", **content_type}
    assert client.post("/create", content='{"item": "tea"}', headers=from_mesh).json() == "tea"
    assert client.post("/create", content='{"item": "tea"}', headers=content_type).status_code == 422
    assert client.post("/form", content="item=tea", headers=from_mesh).json() == content_type.get("Content-Type")


@pytest.mark.parametrize("step", ["cleanup", "background task"])
async def test_job_is_retried_if_background_task_or_dependency_cleanup_fails(step: str) -> None:
    orders, attempts = Service("orders"), list[int]()

    def fail_once(at: str) -> None:
        if at == step and len(attempts) == 1:
            raise LookupError("the commit failed")

    def session() -> Iterator[None]:
        yield
        fail_once("cleanup")

    @orders.post("/create", dependencies=[Depends(session)])
    async def create(ctx: Context, tasks: BackgroundTasks) -> int:
        attempts.append(ctx.attempt)
        tasks.add_task(fail_once, "background task")
        return ctx.attempt

    async with TestMesh() as mesh:
        await mesh.serve(orders)
        job = await mesh.client("shop").send("orders", "POST /create")
        await mesh.advance(10)
        assert await job.result() == 2


async def test_background_task_of_a_request_reply_call_outlives_the_response_and_its_deadline() -> None:
    orders = Service("orders")
    orders.get("/price")(lambda: 3)

    @orders.post("/create")
    async def create(tasks: BackgroundTasks) -> None:
        tasks.add_task(asyncio.sleep, 60)
        tasks.add_task(orders.mesh.call, "orders", "GET /price")
        tasks.add_task(orders.mesh.publish, "orders.created")

    async with TestMesh() as mesh:
        await mesh.serve(orders)
        await mesh.client("shop").call("orders", "POST /create", timeout=2)
        assert not mesh.published("orders.created")
        await mesh.advance(61)
        mesh.assert_published("orders.created", times=1)


@pytest.mark.slow
@pytest.mark.parametrize("has_middleware", [False, True])
@pytest.mark.parametrize(("mistake", "status"), [("forgotten-await", 500), ("caught-retry", 503)])
async def test_transaction_is_rolled_back_if_handler_forgets_await_or_suppresses_retry(
    mistake: str, status: int, has_middleware: bool
) -> None:
    orders, router, commits = Service("orders"), APIRouter(), list[None]()

    async def transaction() -> AsyncIterator[None]:
        yield
        commits.append(None)

    @router.post("/{mistake}", dependencies=[Depends(transaction)])
    async def create(mistake: str, ctx: Context) -> None:
        if mistake == "forgotten-await":
            ctx.mesh.publish("orders.created")  # type: ignore[unused-coroutine]
        else:
            with suppress(Exception):
                ctx.retry()

    orders.include_router(router)
    if has_middleware:
        orders.middleware("http")(lambda request, call_next: call_next(request))
    async with TestMesh() as mesh:
        await mesh.serve(orders)
        with pytest.raises(AppError) as raised:
            await mesh.client("shop").call("orders", f"POST /{mistake}")
    assert (raised.value.status, commits) == (status, [])


async def test_synchronous_handlers_get_as_many_threads_as_the_concurrency_limit() -> None:
    orders, together = Service("orders"), threading.Barrier(50)  # FastAPI has 40 threads
    orders.get("/")(lambda: together.wait(60))
    async with TestMesh() as mesh:
        await mesh.serve(orders, settings={"MESHQ_APP_CONCURRENCY": "50"})
        shop = mesh.client("shop")
        assert sorted(await asyncio.gather(*(shop.call("orders", "/") for _ in range(50)))) == list(range(50))


async def test_dependency_is_not_closed_until_a_timed_out_sync_handler_finishes() -> None:
    orders, steps = Service("orders"), list[str]()

    async def session() -> AsyncIterator[None]:
        try:
            yield
        finally:
            steps.append("session closed")

    @orders.post("/transfer")
    def transfer(ctx: Context, _: Annotated[None, Depends(session)]) -> None:
        ctx.mesh.call("bank", "/")  # type: ignore[unused-coroutine]
        steps.append("handler finished")

    bank = Service("bank")
    bank.get("/")(lambda: None)
    async with TestMesh() as mesh:
        await mesh.serve(bank)
        await mesh.serve(orders, settings={"MESHQ_RETRY": "1", "MESHQ_APP_TIMEOUT": "1s"})
        mesh.slow("bank", seconds=5)
        job = await mesh.client("shop").send("orders", "POST /transfer")
        await mesh.advance(6)
        assert (await job.status()).state == "succeeded"
    assert steps == ["handler finished", "session closed"]


async def test_request_matching_no_service_route_is_forwarded_to_app_port(harness: Harness) -> None:
    pod = await harness.start("orders")
    pod.app.respond_with()
    orders = Service("orders", mesh=pod.sdk())

    @orders.get("/orders/{id}")
    async def find(id: int) -> None:
        raise Problem("no-such-order", status=404)

    await pod.serve(orders)
    assert (await pod.call("orders", "GET /orders/7")).json()["code"] == "no-such-order"
    for operation in ("GET /news", "DELETE /orders/7", "GET /openapi.json"):
        await pod.call("orders", operation)
    assert [each.target for each in pod.app.requests] == ["/news", "/orders/7", "/openapi.json"]


def build_caller_echo_service() -> Service:
    orders = Service("orders")
    orders.on("payments.settled")(lambda: None)

    @orders.get("/who")
    async def who(ctx: Context) -> list[str]:
        return [ctx.caller, ctx.caller_claimed]

    return orders


def test_caller_on_app_port_is_unauthenticated_if_no_app_token_is_configured() -> None:
    assert TestClient(build_caller_echo_service()).get("/who", headers={"Meshq-Caller": "billing"}).json() == [
        "",
        "billing",
    ]


def test_app_port_requires_app_token_for_events_and_meshq_headers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MESHQ_APP_TOKEN", "s3cret\n")  # as from a file
    outer = FastAPI()
    outer.mount("/mounted", orders := build_caller_echo_service())
    client, caller, token = TestClient(orders), {"Meshq-Caller": "billing"}, {"Meshq-App-Token": "s3cret"}
    assert client.get("/who", headers=caller | token).json() == ["billing", "billing"]
    assert client.get("/who").status_code == 200
    for forged in (caller, caller | {"Meshq-App-Token": "guess"}):
        assert client.get("/who", headers=forged).status_code == 403
    assert client.post("/.meshq/on/payments-settled-v1", headers=token).status_code == 204
    assert client.post("/%2Emeshq/on/payments-settled-v1").status_code == 403
    assert TestClient(outer).post("/mounted/.meshq/on/payments-settled-v1").status_code == 403


@pytest.mark.parametrize(
    "add_handler",
    [
        lambda app, handler: app.post("/")(handler),
        lambda app, handler: app.post("/", dependencies=[Depends(handler)])(lambda: None),
        lambda app, handler: app.include_router(APIRouter(routes=[APIRoute("/", handler)])),
        lambda app, handler: app.implement(Operation("orders", "POST /"))(handler),
        lambda app, handler: app.on("placed")(handler),
    ],
    ids=["route", "dependency", "router", "operation", "event"],
)
def test_parameter_whose_type_is_not_defined_yet_is_rejected(add_handler: Callable[[Service, object], object]) -> None:
    def handle(order: Later) -> None: ...

    with pytest.raises(TypeError, match="Later of the parameter order is not defined yet"):
        add_handler(Service("orders"), handle)

    class Later(BaseModel): ...


@pytest.mark.filterwarnings("ignore:The 'alias' attribute")  # FastAPI causes this when it resolves a type later
def test_types_that_fastapi_resolves_later_or_ignores_are_accepted() -> None:
    orders = Service("orders")
    type Items = list[Later]

    @orders.post("/")
    def count(batches: list[Items], first: Later = Depends(lambda: 1)) -> int:  # noqa: B008
        return len(batches)

    class Later(BaseModel): ...

    assert TestClient(orders).post("/", json=[[{}], []]).json() == 2


@pytest.mark.parametrize("options", [{}, {"docs": Scalar()}])
def test_documentation_pages_do_not_count_as_routes(options: dict[str, Any]) -> None:
    service = Service("orders", **options)
    service.add_api_route("/orders", lambda: None)

    paths = ["/docs", "/openapi.json", "/orders"]
    matches = [service.has_route({"type": "http", "method": "GET", "path": path, "headers": []}) for path in paths]

    assert matches == [False, False, True]
