"""The health probe says whether the app is well, and if not, why."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from meshq.adapters.http.probe import ProbeResult, probe
from meshq.adapters.http.server import Limits, Server
from meshq.core.http import HttpResponse, header
from meshq.interfaces import Exchange
from tests.support.http_tools import LOOPS, Handler, serving, within


@pytest.fixture(params=LOOPS)
def run(request: pytest.FixtureRequest) -> Callable[..., Any]:
    return request.param  # type: ignore[no-any-return]


def answering(exchange: Exchange) -> None:
    exchange.respond(HttpResponse(int(exchange.request.target[1:]), [], b"x"))


@pytest.mark.parametrize(
    ("status", "healthy"), [(200, True), (204, True), (302, True), (404, False), (429, False), (503, False)]
)
def test_asks_the_path(run, status: int, healthy: bool) -> None:
    async def scene() -> ProbeResult:
        async with serving(answering) as (_, port):
            return await within(probe(port, f"/{status}", 5.0))

    detail = "" if healthy else f"GET /{status} answered {status}"
    assert run(scene()) == ProbeResult(healthy, status, detail)


@pytest.mark.parametrize(("host", "seen"), [("", "localhost:{}"), ("shop.example", "shop.example")])
def test_by_a_name_that_the_app_knows(run, host: str, seen: str) -> None:
    handler = Handler()

    async def scene() -> int:
        async with serving(handler) as (_, port):
            asked = asyncio.ensure_future(probe(port, "/healthz", 5.0, host, "secret"))
            await handler.asked(1)
            handler.exchanges[0].respond(HttpResponse(200, []))
            assert (await within(asked)).healthy
            return port

    port = run(scene())
    headers = handler.exchanges[0].request.headers
    assert header(headers, b"host") == seen.format(port).encode()
    assert header(headers, b"meshq-app-token") == b"secret"


@pytest.mark.parametrize("path", ["", "/healthz"])
@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_an_app_that_listens_on_either_meaning_of_localhost(run, address: str, path: str) -> None:
    async def scene() -> ProbeResult:
        server = Server()
        port = await server.listen(address, 0, lambda exchange: exchange.respond(HttpResponse(200, [])))
        try:
            return await within(probe(port, path, 5.0))
        finally:
            await server.close(1.0)

    assert run(scene()).healthy


def test_without_a_path_a_connection_is_enough(run) -> None:
    handler = Handler()

    async def scene() -> ProbeResult:
        async with serving(handler) as (_, port):
            return await within(probe(port, "", 5.0))

    assert run(scene()) == ProbeResult(True, None, "")
    assert handler.exchanges == []


@pytest.mark.parametrize("path", ["", "/healthz"])
def test_nobody_listens(run, path: str, free_port: int) -> None:
    result = run(probe(free_port, path, 5.0))
    assert (result.healthy, result.status) == (False, None)
    assert str(free_port) in result.detail


def test_no_answer_in_time(run) -> None:
    async def scene() -> ProbeResult:
        async with serving(Handler(), Limits()) as (_, port):
            return await within(probe(port, "/healthz", 0.05))

    assert run(scene()) == ProbeResult(False, None, "GET /healthz: the app did not answer in time")
