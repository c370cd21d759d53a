"""Tests of the app health probe and its failure reasons."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from meshq.core.http import HttpResponse, get_header
from meshq.http.probe import ProbeResult, probe
from meshq.http.server import Limits, Server
from meshq.interfaces import HttpExchange
from tests.support.http_tools import LOOPS, RecordingHandler, running_server, with_timeout


@pytest.fixture(params=LOOPS)
def run(request: pytest.FixtureRequest) -> Callable[..., Any]:
    return request.param  # type: ignore[no-any-return]


def respond_with_path_status(exchange: HttpExchange) -> None:
    exchange.respond(HttpResponse(int(exchange.request.target[1:]), [], b"x"))


@pytest.mark.parametrize(
    ("status", "healthy"), [(200, True), (204, True), (302, True), (404, False), (429, False), (503, False)]
)
def test_probe_is_healthy_only_for_2xx_and_3xx_status(run, status: int, healthy: bool) -> None:
    async def scenario() -> ProbeResult:
        async with running_server(respond_with_path_status) as (_, port):
            return await with_timeout(probe(port, f"/{status}", 5.0))

    detail = "" if healthy else f"GET /{status} returned {status}"
    assert run(scenario()) == ProbeResult(healthy, status, detail)


@pytest.mark.parametrize(
    ("host", "extra_headers", "expected_host"),
    [("", (), "localhost:{}"), ("shop.example", (), "shop.example"), ("shop.example", [("host", "probe")], "probe")],
)
def test_probe_sends_host_and_app_token_headers(run, host: str, extra_headers, expected_host: str) -> None:
    handler = RecordingHandler()

    async def scenario() -> int:
        async with running_server(handler) as (_, port):
            probe_task = asyncio.ensure_future(probe(port, "/healthz", 5.0, host, "secret", None, extra_headers))
            await handler.wait_for_requests(1)
            handler.exchanges[0].respond(HttpResponse(200, []))
            assert (await with_timeout(probe_task)).healthy
            return port

    port = run(scenario())
    headers = handler.exchanges[0].request.headers
    assert get_header(headers, b"host") == expected_host.format(port).encode()
    assert get_header(headers, b"meshq-app-token") == b"secret"


@pytest.mark.parametrize("path", ["", "/healthz"])
@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_probe_reaches_app_on_ipv4_or_ipv6_loopback(run, address: str, path: str) -> None:
    async def scenario() -> ProbeResult:
        server = Server()
        port = await server.listen(address, 0, lambda exchange: exchange.respond(HttpResponse(200, [])))
        try:
            return await with_timeout(probe(port, path, 5.0))
        finally:
            await server.close(1.0)

    assert run(scenario()).healthy


def test_probe_without_path_only_checks_tcp_connect(run) -> None:
    handler = RecordingHandler()

    async def scenario() -> ProbeResult:
        async with running_server(handler) as (_, port):
            return await with_timeout(probe(port, "", 5.0))

    assert run(scenario()) == ProbeResult(True, None, "")
    assert handler.exchanges == []


@pytest.mark.parametrize("path", ["", "/healthz"])
def test_probe_of_closed_port_is_unhealthy(run, path: str, free_port: int) -> None:
    result = run(probe(free_port, path, 5.0))
    assert (result.healthy, result.status) == (False, None)
    assert str(free_port) in result.detail


def test_probe_is_unhealthy_on_timeout(run) -> None:
    async def scenario() -> ProbeResult:
        async with running_server(RecordingHandler(), Limits()) as (_, port):
            return await with_timeout(probe(port, "/healthz", 0.05))

    assert run(scenario()) == ProbeResult(False, None, "GET /healthz: the app did not respond in time")
