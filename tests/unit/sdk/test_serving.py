"""Service.serving: what fails after its start is not kept to itself."""

import asyncio
import logging
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, cast

import pytest

from meshq import Mesh, MeshError, Service
from meshq.core.known_subscriptions import EVENTS_PATH
from meshq.sdk.serving import Serving
from meshq.testing import TestMesh, run
from tests.support.fakes.doubles import until
from tests.support.servers.processes import free_port


def test_what_fails_after_the_start_is_said_at_once_and_raised_at_the_end(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    refused = MeshError("denied", "no more subscriptions")
    fail = asyncio.Event()

    async def kept(serving: Serving) -> None:
        serving.ready.set()
        await fail.wait()
        raise refused

    monkeypatch.setattr(Serving, "_keep", kept)

    async def scene() -> None:
        async with Service("orders", mesh=Mesh("http://127.0.0.1:1")).serving():
            fail.set()
            await until(lambda: caplog.messages)

    with caplog.at_level(logging.ERROR), pytest.raises(MeshError) as raised:
        asyncio.run(scene())
    assert raised.value is refused
    assert caplog.messages == ["orders is not served any more: denied (403): no more subscriptions"]


@pytest.mark.parametrize(("version", "warned"), [("2.0.0", True), ("1.0.0", False), (None, False)])
def test_a_version_that_is_not_the_sidecar_s_is_in_the_log(
    version: str | None, warned: bool, caplog: pytest.LogCaptureFixture
) -> None:
    @run
    async def scene() -> None:
        async with TestMesh() as mesh:
            sidecar = mesh.client("orders")  # of 1.0.0
            async with Service("orders", version=version, mesh=sidecar).serving():
                await mesh.settle()

    scene()
    said = "callers reach this app as orders 1.0.0, as its sidecar's MESHQ_SERVICE_VERSION says, and not as 2.0.0"
    assert (said in caplog.messages) == warned


def test_a_program_that_finds_no_sidecar_says_so_and_ends_without_a_traceback() -> None:
    port = free_port()
    script = "from meshq.sdk.transport import ways; ways.SILENT = 0; import meshq; meshq.Service('orders').run()"
    settings = {"MESHQ_URL": f"http://127.0.0.1:{port}", "MESHQ_HEALTH_TIMEOUT": "2s"}
    ended = subprocess.run(
        [sys.executable, "-c", script],
        env={**os.environ, **settings},
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert ended.returncode == 1
    waiting, end = ended.stderr.splitlines()
    assert f"waiting for a sidecar at http://127.0.0.1:{port} " in waiting
    assert end.startswith(f"orders is not served: no sidecar answers at http://127.0.0.1:{port} after 2 s")


def test_a_lifespan_may_take_the_service_as_in_fastapi() -> None:
    lived: list[object] = []

    @asynccontextmanager
    async def lifespan(service: Service) -> AsyncIterator[None]:
        lived.append(service)
        yield

    async def live(service: Service) -> None:
        async with service.living():
            assert lived == [service]

    asyncio.run(live(Service("orders", lifespan=lifespan)))


STUCK = """
import asyncio, threading
from meshq import Service
from meshq.sdk import serving

class Orders(Service):
    async def serve(self):  # it was told to end, and one handler has not
        asyncio.get_running_loop().run_in_executor(None, threading.Event().wait)

serving.THREAD_ENDS = 0.1
Orders("orders").run()
"""


def test_a_program_ends_without_a_handler_that_does_not() -> None:
    ended = subprocess.run([sys.executable, "-c", STUCK], capture_output=True, text=True, check=False, timeout=60)
    assert ended.returncode == 1
    assert ended.stderr.splitlines() == [
        "ERROR meshq.sdk.serving: a handler has not finished in time: the program ends without it"
    ]


class Told:
    """A mesh whose sidecar has these subscriptions."""

    def __init__(self, paths: dict[str, str]) -> None:
        self.paths = paths

    async def ready(self) -> None:
        """It is."""

    async def ask(self, method: str, path: str, body: Any = None) -> Any:
        name = path.removeprefix("/v1/subscriptions").removeprefix("/")
        if method == "GET":
            return [{"name": name, "path": path} for name, path in self.paths.items()]
        if method == "PUT":
            self.paths[name] = body["path"]
        else:
            del self.paths[name]
        return None


def test_what_an_earlier_start_subscribed_to_ends_where_its_handler_is_gone() -> None:
    ours = {name: EVENTS_PATH + name for name in ("gone", "payments-settled-v1")}
    others = {"curl": "/on/curl", "mounted": f"/mesh{EVENTS_PATH}mounted"}
    mesh = Told({"gone": ours["gone"], **others})
    service = Service("orders", mesh=cast(Mesh, mesh))

    @service.on("payments.settled")
    async def paid(event: dict[str, str]) -> None:
        """Never given one."""

    asyncio.run(service.subscribe())
    assert mesh.paths == {"payments-settled-v1": ours["payments-settled-v1"], **others}


def test_what_the_body_raises_goes_before(monkeypatch: pytest.MonkeyPatch) -> None:
    async def kept(serving: Serving) -> None:
        serving.ready.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(Serving, "_keep", kept)

    async def scene() -> None:
        async with Service("orders", mesh=Mesh("http://127.0.0.1:1")).serving():
            raise ValueError("mine")

    with pytest.raises(ValueError, match="mine"):
        asyncio.run(scene())
