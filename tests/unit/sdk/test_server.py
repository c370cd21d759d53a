"""The lifecycle of a served application: startup, failures after startup, and process exit."""

import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from fastapi import FastAPI, Request
from flask import Flask

import meshq
from meshq import Mesh, MeshError, Service
from meshq.sdk.server import LinkServer
from meshq.testing import TestMesh
from tests.support.fakes.doubles import until
from tests.support.servers.processes import free_port


async def test_background_server_failure_is_logged_immediately_and_raised_on_block_exit(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    rejected, fail = MeshError("denied", "no more subscriptions"), asyncio.Event()

    async def stay_connected(server: LinkServer) -> None:
        server.ready.set()
        await fail.wait()
        raise rejected

    monkeypatch.setattr(LinkServer, "_stay_connected", stay_connected)
    with pytest.raises(MeshError) as raised:  # noqa: PT012 - leaving the block raises
        async with Service("orders", mesh=Mesh("http://127.0.0.1:1")).serving():
            fail.set()
            await until(lambda: caplog.messages)
    assert raised.value is rejected
    assert caplog.messages == ["stopped serving orders: denied (403): no more subscriptions"]


@pytest.mark.parametrize(("version", "warned"), [("2.0.0", True), ("1.0.0", False), (None, False)])
async def test_version_mismatch_between_service_and_sidecar_is_logged(
    version: str | None, warned: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async with TestMesh() as mesh:
        await mesh.serve(Service("orders", version=version), version="1.0.0")
    warning = (
        "this app is registered as orders 1.0.0, but its Service declares 2.0.0: "
        "check the sidecar's MESHQ_SERVICE_VERSION"
    )
    assert (warning in caplog.messages) == warned


@pytest.mark.parametrize("kind", [FastAPI, Service])
async def test_lifespan_state_is_available_to_request_handlers(kind: type[FastAPI]) -> None:
    steps: list[str] = []

    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, str]]:
        steps.append("startup")
        yield {"database": "connected"}
        steps.append("shutdown")

    app = Service("orders", lifespan=lifespan) if kind is Service else FastAPI(lifespan=lifespan)

    @app.get("/")
    async def read(request: Request) -> None:
        steps.append(request.state.database)

    async with TestMesh() as mesh:
        await mesh.serve(app, name="orders")
        await mesh.client("shop").call("orders", "/")
    assert steps == ["startup", "connected", "shutdown"]


async def test_failed_startup_raises_the_applications_exception() -> None:
    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[None]:
        raise LookupError("no database")
        yield

    async with TestMesh() as mesh:
        with pytest.raises(LookupError, match="no database"):
            await mesh.serve(Service("orders", lifespan=lifespan))


async def test_subscription_left_by_earlier_run_is_deleted_if_its_handler_was_removed() -> None:
    async with TestMesh() as mesh:
        sidecar = mesh.client("orders")
        for event in ("a.old", "a.new"):
            orders = Service("orders", mesh=sidecar)
            orders.on(event)(lambda: None)
            async with orders.serving():
                if event == "a.old":
                    await sidecar.api_request(
                        "PUT", "/v1/subscriptions/manual", {"event": "a.manual", "path": "/on/manual"}
                    )
                names = {each["name"] for each in await sidecar.api_request("GET", "/v1/subscriptions")}
        assert names == {"manual", "a-new-v1"}


def test_run_rejects_a_wsgi_application() -> None:
    with pytest.raises(TypeError, match="is a WSGI application"):
        meshq.run(Flask(__name__))  # type: ignore[arg-type]


def run_python(script: str, **environment: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", script]
    return subprocess.run(
        command, env=os.environ | environment, capture_output=True, text=True, check=False, timeout=60
    )


@pytest.mark.slow
def test_run_without_a_sidecar_exits_with_an_explanation() -> None:
    url = f"http://127.0.0.1:{free_port()}"
    script = "from meshq.sdk.transport import manager; manager.CONNECT_WARNING_DELAY_SECONDS = 0; import meshq; meshq.Service('orders').run()"
    process = run_python(script, MESHQ_URL=url, MESHQ_HEALTH_TIMEOUT="2s")
    assert process.returncode == 1
    waiting, end = process.stderr.splitlines()
    assert f"waiting for a sidecar at {url} " in waiting
    assert end.startswith(f"cannot serve orders: no sidecar is reachable at {url} after 2 s")


HUNG_THREAD = """
import asyncio, threading
from meshq import Service
from meshq.sdk import server

async def serve(self):
    asyncio.get_running_loop().run_in_executor(None, threading.Event().wait)

server.THREAD_TIMEOUT_SECONDS, server.LinkServer.serve = 0.1, serve
Service("orders").run()
"""


@pytest.mark.slow
def test_run_exits_even_if_handler_thread_hangs() -> None:
    process = run_python(HUNG_THREAD)
    assert process.returncode == 1
    assert (
        process.stderr
        == "ERROR meshq.sdk.server: a handler thread did not finish in time; exiting without waiting for it\n"
    )
