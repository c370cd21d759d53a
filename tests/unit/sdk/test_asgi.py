"""Serving any ASGI application over the link."""

import asyncio
from typing import TYPE_CHECKING, Annotated, Any

import pytest
from fastapi import Depends, FastAPI, Request
from starlette.types import Receive, Scope, Send

from meshq import AppError, Context, MeshError, Operation, Reply, Service
from meshq.testing import TestMesh

if TYPE_CHECKING:
    from collections.abc import Hashable, MutableMapping

START = {"type": "http.response.start", "status": 200, "headers": [(b"set-cookie", b"a=1"), (b"content-length", b"4")]}


async def test_request_and_chunked_response_pass_through_an_app_without_lifespan_support() -> None:
    seen: list[Any] = []

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        assert scope["type"] == "http"
        seen.extend((scope, await receive()))
        await send(START)
        await send({"type": "http.response.body", "body": b"ab", "more_body": True})
        await send({"type": "http.response.body", "body": b"cd"})

    async with TestMesh() as mesh:
        await mesh.serve(app, name="orders")
        shop = mesh.client("shop")
        reply = await shop.call("orders", "PUT /gr%C3%BCn/a%2Fb?x=%20", b"\xff", returns=Reply)
        head = await shop.call("orders", "HEAD /", returns=Reply)
    scope, message = seen[:2]
    assert (scope["method"], scope["path"], scope["query_string"]) == ("PUT", "/grün/a/b", b"x=%20")
    assert (scope["raw_path"], message["body"]) == (b"/gr%C3%BCn/a%2Fb", b"\xff")
    assert dict(scope["headers"])[b"content-length"] == b"1"
    assert b"host" in dict(scope["headers"])
    assert scope["client"] == ("192.0.0.8", 0), "a remote call must not look local"
    assert reply.body == b"abcd"
    assert reply.headers["set-cookie"].startswith("a=1")
    assert (head.body, head.headers["content-length"]) == (None, "4")


@pytest.mark.parametrize(
    "messages",
    [[], [START], [START, {"type": "http.response.body", "more_body": True}], [{"type": "http.response.body"}]],
    ids=["nothing", "no body", "unfinished body", "no start"],
)
async def test_incomplete_asgi_response_is_reported_as_handler_failure(
    messages: list[Any], caplog: pytest.LogCaptureFixture
) -> None:
    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        for message in messages if scope["type"] == "http" else ():
            await send(message)

    async with TestMesh() as mesh:
        await mesh.serve(app, name="orders")
        with pytest.raises(AppError, match=r"handler-failed \(500\)"):
            await mesh.client("shop").call("orders", "POST /")
    assert "the handler of POST / failed" in caplog.messages


async def test_oversized_response_is_aborted() -> None:
    completed: list[bool] = []

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        assert scope["type"] == "http"
        await send(START)
        for _ in range(20):
            await send({"type": "http.response.body", "body": bytes(2**20), "more_body": True})
        completed.append(True)

    async with TestMesh() as mesh:
        await mesh.serve(app, name="orders")
        with pytest.raises(MeshError, match="bad-gateway"):
            await mesh.client("shop").call("orders", "POST /")
    assert not completed


async def test_plain_fastapi_app_can_use_context_dependency() -> None:
    app = FastAPI()

    @app.post("/create")
    async def create(ctx: Context) -> None:
        ctx.reject(f"{ctx.caller} may not order")

    async with TestMesh() as mesh:
        await mesh.serve(app, name="orders")
        with pytest.raises(AppError, match=r"rejected \(422\): shop may not order"):
            await mesh.client("shop").call("orders", "POST /create")


@pytest.mark.parametrize(("app", "expected"), [(FastAPI(), "disconnected"), (Service("orders"), "cancelled")])
async def test_stopping_an_app_cancels_sdk_service_handlers_but_not_plain_fastapi_handlers(
    app: FastAPI, expected: str
) -> None:
    outcomes: list[str] = []

    @app.post("/wait")
    async def wait(request: Request) -> None:
        try:
            await asyncio.sleep(5)
            outcomes.append("disconnected" if await request.is_disconnected() else "connected")
        except asyncio.CancelledError:
            outcomes.append("cancelled")
            raise

    async with TestMesh() as mesh:
        await mesh.serve(app, name="orders", settings={"MESHQ_RETRY": "1"})
        await mesh.client("shop").send("orders", "POST /wait")
        await mesh.settle()
        await mesh.stop_service("orders")
        await mesh.advance(5)
    assert outcomes == [expected]


async def test_asgi_app_with_a_varargs_signature_is_not_mistaken_for_wsgi() -> None:
    app = FastAPI()
    app.get("/")(lambda: "tea")
    async with TestMesh() as mesh:
        await mesh.serve(lambda *args, **kwargs: app(*args, **kwargs), name="orders")
        assert await mesh.client("shop").call("orders", "GET /") == "tea"


async def test_annotations_may_name_types_that_only_a_type_checker_imports() -> None:
    files = Service("files")

    def authenticate() -> str:
        return "ann"

    @files.post("/route")
    def route(body: bytes, user: Annotated[Hashable, Depends(authenticate)]) -> bytes:
        return f"{user} ".encode() + body

    @files.implement(Operation("files", "POST /operation", body=str, returns=str))
    def operation(text: str, user: Annotated[Hashable, Depends(authenticate)]) -> Hashable:
        return f"{user} {text}"

    async def app(scope: MutableMapping[str, Any], receive: Receive, send: Send) -> None:
        await files(scope, receive, send)

    async with TestMesh() as mesh:
        await mesh.serve(app, name="files")
        shop = mesh.client("shop")
        assert await shop.call("files", "POST /route", b"a") == b"ann a"
        assert await shop.call("files", "POST /operation", "a") == "ann a"
