"""Tests of the app health probe and its failure reasons."""

import asyncio

import pytest

from meshq.core.http.messages import HttpResponse, get_header
from meshq.http.probe import ProbeResult, probe
from meshq.http.server import Limits, Server
from meshq.interfaces import HttpExchange
from tests.support.http_tools import RecordingHandler, running_server, with_timeout

pytestmark = pytest.mark.both_loops


def respond_with_path_status(exchange: HttpExchange) -> None:
    exchange.respond(HttpResponse(int(exchange.request.target[1:]), [], b"x"))


@pytest.mark.parametrize(
    ("status", "healthy"), [(200, True), (204, True), (302, True), (404, False), (429, False), (503, False)]
)
async def test_probe_is_healthy_only_for_2xx_and_3xx_status(status: int, healthy: bool) -> None:
    detail = "" if healthy else f"GET /{status} returned {status}"
    async with running_server(respond_with_path_status) as (_, port):
        assert await with_timeout(probe(port, f"/{status}", 5.0)) == ProbeResult(healthy, status, detail)


@pytest.mark.parametrize(
    ("host", "extra_headers", "expected_host"),
    [("", (), "localhost:{}"), ("shop.example", (), "shop.example"), ("shop.example", [("host", "probe")], "probe")],
)
async def test_probe_sends_host_and_app_token_headers(host: str, extra_headers, expected_host: str) -> None:
    handler = RecordingHandler()

    async with running_server(handler) as (_, port):
        probe_task = asyncio.ensure_future(probe(port, "/healthz", 5.0, host, "secret", None, extra_headers))
        await handler.wait_for_requests(1)
        handler.exchanges[0].respond(HttpResponse(200, []))
        assert (await with_timeout(probe_task)).healthy
    headers = handler.exchanges[0].request.headers
    assert get_header(headers, b"host") == expected_host.format(port).encode()
    assert get_header(headers, b"meshq-app-token") == b"secret"


@pytest.mark.parametrize("path", ["", "/healthz"])
@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
async def test_probe_reaches_app_on_ipv4_or_ipv6_loopback(address: str, path: str) -> None:
    server = Server()
    port = await server.listen(address, 0, lambda exchange: exchange.respond(HttpResponse(200, [])))
    try:
        assert (await with_timeout(probe(port, path, 5.0))).healthy
    finally:
        await server.close(1.0)


async def test_probe_without_path_only_checks_tcp_connect() -> None:
    handler = RecordingHandler()

    async with running_server(handler) as (_, port):
        assert await with_timeout(probe(port, "", 5.0)) == ProbeResult(True, None, "")
    assert handler.exchanges == []


@pytest.mark.parametrize("path", ["", "/healthz"])
async def test_probe_of_closed_port_is_unhealthy(path: str, free_port: int) -> None:
    result = await probe(free_port, path, 5.0)
    assert (result.healthy, result.status, result.is_refused) == (False, None, True)
    assert str(free_port) in result.detail


async def test_probe_is_unhealthy_on_timeout() -> None:
    async with running_server(RecordingHandler(), Limits()) as (_, port):
        assert await with_timeout(probe(port, "/healthz", 0.05)) == ProbeResult(
            False, None, "GET /healthz: the app did not respond in time"
        )


@pytest.mark.parametrize(
    ("location", "status"),
    [
        ("/503", 503),
        ("503", 503),
        ("http://LOCALHOST:{port}/503", 503),
        ("/204", 204),
        ("/moved", None),
        ("http://login.example/503", 301),
        ("https://localhost:{port}/503", 301),
        ("http://[", 301),
    ],
)
async def test_probe_follows_only_redirects_within_the_app(location: str, status: int | None) -> None:
    def respond(exchange: HttpExchange) -> None:
        if exchange.request.target == b"/moved":
            exchange.respond(HttpResponse(301, [(b"Location", location.format(port=port).encode())]))
        else:
            respond_with_path_status(exchange)

    async with running_server(respond) as (_, port):
        result = await with_timeout(probe(port, "/moved", 5.0))

    assert (result.healthy, result.status) == (status in (204, 301), status)


@pytest.mark.parametrize("status", [200, 503])
async def test_status_of_a_large_page_decides(status: int) -> None:
    async with running_server(lambda exchange: exchange.respond(HttpResponse(status, [], bytes(2**21)))) as (_, port):
        result = await with_timeout(probe(port, "/", 5.0))

    assert (result.healthy, result.status) == (status == 200, status)


@pytest.mark.parametrize(
    ("extra_headers", "accept"), [((), b"*/*"), ([("accept", "a/b")], b"a/b"), ([("Accept", "")], None)]
)
async def test_probe_sends_the_headers_of_the_kubelet(extra_headers, accept: bytes | None) -> None:
    received = []

    def respond(exchange: HttpExchange) -> None:
        received.extend(exchange.request.headers)
        exchange.respond(HttpResponse(200, []))

    async with running_server(respond) as (_, port):
        await with_timeout(probe(port, "/", 5.0, extra_headers=extra_headers))

    assert get_header(received, b"user-agent").startswith(b"kube-probe/")
    assert get_header(received, b"accept") == accept
