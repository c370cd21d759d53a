"""TestMesh with plain web applications, and next to FastAPI's TestClient."""

import asyncio
from typing import Any

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from flask import Flask, request

from meshq import Service, SyncContext, SyncMesh
from meshq.testing import MeshStalledError, SyncTestMesh, TestMesh


def ocr() -> Service:
    service = Service("ocr")
    service.post("/read")(lambda: "text")
    return service


def test_flask_app_can_receive_calls_and_events_and_call_other_services() -> None:
    app, own_mesh, events = Flask(__name__), SyncMesh(), list[Any]()

    @app.post("/documents")
    def upload() -> Any:
        return {**request.json, "content": own_mesh.call("ocr", "POST /read")}

    @app.post("/on/scanned")
    def scanned() -> Any:
        events.append(request.json)
        return "", 204

    with SyncTestMesh() as mesh:
        mesh.serve(ocr())
        mesh.serve(app, name="front", settings={"MESHQ_SUBSCRIBE": "scanned:pages.scanned@1=/on/scanned"})
        mesh.client("front", mesh=own_mesh)
        shop = mesh.client("shop")
        assert shop.call("front", "POST /documents", {"id": 7}) == {"id": 7, "content": "text"}
        assert app.test_client().post("/documents", json={}).json == {"content": "text"}
        mesh.fail("front", "pages.scanned")
        shop.publish("pages.scanned", {"page": 1})
        mesh.advance(5)
    assert events == [{"page": 1}]


def test_serve_requires_a_name_for_a_plain_asgi_app() -> None:
    with SyncTestMesh() as mesh, pytest.raises(ValueError, match="needs a service name"):
        mesh.serve(FastAPI())


def front_app() -> tuple[Service, FastAPI]:
    front = Service("front")
    app = FastAPI(lifespan=front.serving)

    @app.post("/documents")
    async def upload() -> Any:
        return await front.mesh.call("ocr", "POST /read")

    @front.post("/blocking")
    def blocking(ctx: SyncContext) -> Any:
        return ctx.mesh.call("ocr", "POST /read")

    return front, app


def test_routes_invoked_by_testclient_can_make_calls_through_sync_test_mesh() -> None:
    front, app = front_app()
    with SyncTestMesh() as mesh:
        mesh.serve(ocr())
        mesh.serve(front)
        assert TestClient(app).post("/documents").json() == "text"
        with TestClient(app) as with_lifespan, TestClient(front) as service:
            assert with_lifespan.post("/documents").json() == "text"
            assert service.post("/blocking").json() == "text"
        mesh.assert_sent("ocr", "POST /read", times=3)


def test_testclient_raises_a_stall_error_if_its_request_waits_for_the_virtual_clock() -> None:
    front, app = front_app()
    with SyncTestMesh(stall_timeout=0.05) as mesh:
        mesh.serve(ocr())
        mesh.serve(front)
        mesh.slow("ocr", seconds=1)
        with pytest.raises(MeshStalledError, match="advance"):
            TestClient(app).post("/documents")


async def test_testclient_in_an_async_test_must_run_in_a_thread() -> None:
    front, app = front_app()
    async with TestMesh(stall_timeout=0.2) as mesh:
        await mesh.serve(ocr())
        await mesh.serve(front)
        with pytest.raises(MeshStalledError, match=r"sync_mesh.*to_thread"):
            TestClient(app).post("/documents")
    async with TestMesh() as mesh:
        await mesh.serve(ocr())
        await mesh.serve(front)
        assert (await asyncio.to_thread(TestClient(app).post, "/documents")).json() == "text"
