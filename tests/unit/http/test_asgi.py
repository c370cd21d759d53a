"""The limits that meshq adds to uvicorn, and the problem+json errors of `create_app`."""

import asyncio
import json
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trustme
from fastapi import Request, Response

from meshq.core.traffic.memory_budget import MemoryBudget
from meshq.http.apis import create_app
from meshq.http.asgi import AsgiServer, Limits
from meshq.http.sockets import ALL_ADDRESSES
from tests.support.harness import Harness
from tests.support.http_tools import RawPeer, connected

pytestmark = pytest.mark.uvloop

LIMITS = Limits(max_body=300_000, max_header_bytes=1000, max_connections=2, idle_timeout=30)
GET = b"GET /items HTTP/1.1\r\nHost: a\r\n\r\n"
PUT = b"PUT /items HTTP/1.1\r\nHost: a\r\n"

app = create_app("test")


@app.get("/items")
async def read(sleep: int = 0, size: int = 2) -> Response:
    await asyncio.sleep(sleep)
    return Response(bytes(size))


@app.put("/items")
async def write(request: Request, sleep: int = 0) -> int:
    await asyncio.sleep(sleep)
    return len(await request.body())


@app.get("/bug")
async def bug() -> None:
    raise RuntimeError("secret")


@asynccontextmanager
async def serving(limits: Limits = LIMITS, tls: ssl.SSLContext | None = None) -> AsyncIterator[tuple[AsgiServer, int]]:
    server = AsgiServer(limits, MemoryBudget(2 * limits.max_body))
    try:
        yield server, await server.listen("127.0.0.1", 0, app, tls)
    finally:
        await server.close(0)


REJECTED = {
    "unknown path": (GET.replace(b"/items", b"/items/"), 404, "bad-request"),
    "invalid parameter": (GET.replace(b"/items", b"/items?size=x"), 400, "bad-request"),
    "not HTTP": (b"\x16\x03\x01\r\n\r\n", 400, "bad-request"),
    "control character": (PUT + b"A: \x01\r\n\r\n", 400, "bad-request"),
    "two lengths": (PUT + b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", 400, "bad-request"),
    "bad chunk": (PUT + b"Transfer-Encoding: chunked\r\n\r\nx\r\n", 400, "bad-request"),
    "long target": (GET.replace(b"/items", b"/" + b"a" * 1000), 414, "too-large"),
    "large head": (PUT + b"A: " + b"a" * 1000 + b"\r\n\r\n", 431, "too-large"),
    "endless head": (PUT + b"A: " + b"a" * 3000, 431, "too-large"),
    "large body": (PUT + b"Content-Length: 300001\r\n\r\n", 413, "too-large"),
    "large chunks": (PUT + b"Transfer-Encoding: chunked\r\n\r\nfffff\r\n" + bytes(300_001), 413, "too-large"),
    "slow head": (PUT, 408, "bad-request"),
    "slow body": (PUT + b"Content-Length: 200000\r\n\r\n" + bytes(100_000), 408, "bad-request"),
}


@pytest.mark.parametrize("case", REJECTED)
async def test_invalid_request_gets_problem_json(harness: Harness, case: str) -> None:
    request, status, code = REJECTED[case]
    async with serving() as (_, port), connected(port) as client:
        client.send(request)
        response = await client.read_response()
    assert (response.status, response.get(b"content-type")) == (status, b"application/problem+json")
    assert json.loads(response.body)["code"] == code


@pytest.mark.parametrize(("has_ipv6", "hosts"), [(True, {"0.0.0.0", "::"}), (False, {"0.0.0.0"})])
async def test_default_address_covers_each_family_that_the_host_has(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, has_ipv6: bool, hosts: set[str]
) -> None:
    monkeypatch.setattr("meshq.http.sockets.has_ipv6_loopback", lambda: has_ipv6)
    server = AsgiServer(LIMITS, MemoryBudget(2 * LIMITS.max_body))

    port = await server.listen(ALL_ADDRESSES, 0, app, None)

    assert harness.network.listening == {(host, port) for host in hosts}
    await server.close(0)


async def test_405_response_lists_allowed_methods_and_head_requests_are_served(harness: Harness) -> None:
    async with serving() as (_, port), connected(port) as client:
        client.send(GET.replace(b"GET", b"BREW") + GET.replace(b"GET", b"HEAD") + GET)
        assert (await client.read_response()).get(b"allow") == b"GET, HEAD, PUT"
        assert (
            (await client.read_response(b"HEAD")).headers
            == (await client.read_response()).headers
            == [(b"content-length", b"2")]
        )


async def test_unhandled_exception_is_logged_and_hidden_from_client(harness: Harness) -> None:
    async with serving() as (_, port), connected(port) as client:
        client.send(GET.replace(b"/items", b"/bug"))
        response = await client.read_response()
    assert (response.status, json.loads(response.body)["code"]) == (500, "internal")
    assert b"secret" not in response.body
    assert str(harness.exceptions.pop()) == "secret"


async def test_client_that_half_closes_gets_its_responses(harness: Harness) -> None:
    async with serving() as (_, port), connected(port) as client:
        client.send(GET.replace(b"/items", b"/items?sleep=1") * 2)
        client.writer.write_eof()
        assert [(await client.read_response()).status for _ in range(2)] == [200, 200]
        assert await client.read_to_eof() == b""


async def test_connection_that_sends_nothing_is_closed(harness: Harness) -> None:
    async with serving() as (_, port), connected(port) as client:
        assert await client.read_to_eof() == b""


async def test_server_at_connection_limit_returns_503_only_if_no_idle_connection_can_be_evicted(
    harness: Harness,
) -> None:
    slow = GET.replace(b"/items", b"/items?sleep=40")
    async with serving() as (_, port), connected(port) as idle, connected(port) as first:
        first.send(slow)
        async with connected(port) as second:
            second.send(slow)
            with pytest.raises(ConnectionResetError):
                await idle.read_to_eof()
            await asyncio.sleep(1)
            async with connected(port) as third:
                assert (await third.read_response()).status == 503
            assert (await first.read_response()).status == (await second.read_response()).status == 200


async def test_large_request_bodies_wait_until_memory_budget_has_capacity(harness: Harness) -> None:
    request = PUT.replace(b"/items", b"/items?sleep=10") + b"Content-Length: 300000\r\n\r\n" + bytes(300_000)
    async with serving() as (_, port), connected(port) as first, connected(port) as second:
        start = asyncio.get_running_loop().time()
        first.send(request)
        second.send(request)
        assert (await first.read_response()).body == (await second.read_response()).body == b"300000"
        assert asyncio.get_running_loop().time() - start >= 20


async def test_body_that_waits_for_memory_is_dropped_when_its_client_disconnects(harness: Harness) -> None:
    request = PUT.replace(b"/items", b"/items?sleep=10") + b"Content-Length: 300000\r\n\r\n" + bytes(300_000)
    async with serving() as (_, port), connected(port) as first:
        first.send(request)
        await harness.settle()
        tasks = asyncio.all_tasks()
        async with connected(port) as second:
            second.send(request)
            await harness.settle()
            second.reset()
        await harness.settle()
        assert asyncio.all_tasks() == tasks


async def test_close_finishes_short_requests_and_cancels_long_ones(harness: Harness) -> None:
    async with serving() as (server, port), connected(port) as short, connected(port) as long:
        short.send(GET.replace(b"/items", b"/items?sleep=2"))
        long.send(GET.replace(b"/items", b"/items?sleep=10000"))
        await asyncio.sleep(1)
        await server.close(5)
        assert (await short.read_response()).status == 200
        with pytest.raises(ConnectionResetError):
            await long.read_to_eof()


async def test_client_that_sends_a_whole_oversized_body_over_tls_gets_413() -> None:
    authority, tls, trust = (
        trustme.CA(),
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT),
    )
    authority.issue_cert("127.0.0.1").configure_cert(tls)
    authority.configure_trust(trust)

    async with serving(tls=tls) as (_, port):
        client = RawPeer(*await asyncio.open_connection("127.0.0.1", port, ssl=trust))
        client.send(PUT + b"Connection: close\r\nContent-Length: 8000000\r\n\r\n" + bytes(8_000_000))
        await client.writer.drain()
        assert (await client.read_response()).status == 413
        await client.close()


async def test_client_that_does_not_read_is_disconnected() -> None:
    async with (
        serving(Limits(sweep_interval=0.01)) as (server, port),
        connected(port) as client,
    ):
        client.send(GET.replace(b"/items", b"/items?size=30000000"))
        await client.read_head()
        await asyncio.wait_for(server.close(600), 50)
