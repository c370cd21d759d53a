"""Servers that accept a connection only when they are done with another, as Python's own with one thread."""

import asyncio
import contextlib
import socket
import threading
from collections.abc import AsyncIterator, Callable
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest

from meshq.adapters.http.client import Client
from meshq.adapters.http.probe import probe
from meshq.adapters.http.sockets import accepted
from meshq.core.http import Failed, HttpRequest, HttpResponse
from meshq.tasks import nothing
from tests.support.fakes.doubles import until
from tests.support.http_tools import LOOPS, PATIENCE, within

MOST = 4
GET = HttpRequest(b"GET", b"/", [(b"Host", b"app")], None)


@pytest.fixture(params=LOOPS)
def run(request: pytest.FixtureRequest) -> Callable[..., Any]:
    return request.param  # type: ignore[no-any-return]


class Answering(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


class App:
    """`http.server` with as many threads as it is told to `work` with, each of which serves one connection until that ends."""

    def __init__(self, stack: contextlib.AsyncExitStack, listening: socket.socket) -> None:
        self._stack = stack
        self._listening = listening
        self.port = listening.getsockname()[1]

    async def work(self) -> None:
        server = HTTPServer(("127.0.0.1", self.port), Answering, bind_and_activate=False)
        server.socket.close()
        server.socket = self._listening.dup()
        server.socket.setblocking(False)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        self._stack.callback(server.server_close)
        self._stack.push_async_callback(asyncio.to_thread, server.shutdown)


@contextlib.asynccontextmanager
async def app() -> AsyncIterator[tuple[Client, App]]:
    """With one thread, and a client that keeps its connections."""
    async with contextlib.AsyncExitStack() as stack:
        listening = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=64))
        started = App(stack, listening)
        await started.work()
        client = Client("127.0.0.1", started.port, max_response=1000, max_connections=MOST, idle_timeout=600.0)
        try:
            yield client, started
        finally:  # its connections keep the threads
            await client.close()


async def outcome(client: Client) -> HttpResponse | Failed:
    answer: asyncio.Future[HttpResponse | Failed] = asyncio.get_running_loop().create_future()
    client.request(GET, PATIENCE, answer.set_result)
    return await within(answer)


@contextlib.asynccontextmanager
async def busy(client: Client) -> AsyncIterator[asyncio.Event]:
    """It has as many callers as the app was found to serve. The event is set whenever that changes."""
    changed, over = asyncio.Event(), False
    client.on_serves = changed.set

    async def call(number: int) -> None:
        while not over:
            if number < (client.serves or MOST):
                assert isinstance(await outcome(client), HttpResponse)
            else:
                await asyncio.sleep(0.001)

    async with asyncio.TaskGroup() as callers:
        for number in range(MOST):
            callers.create_task(call(number))
        yield changed
        over = True


@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_INET6])
def test_the_kernel_knows_which_connections_were_accepted(family: socket.AddressFamily) -> None:
    host = "127.0.0.1" if family == socket.AF_INET else "::1"
    with socket.create_server((host, 0), family=family) as server:
        address = server.getsockname()[:2]
        first, second = socket.create_connection(address), socket.create_connection(address)
        with first, second, server.accept()[0]:
            assert (accepted(first), accepted(second)) == (True, False)
        assert accepted(first) is None


def test_kernel_queries_do_not_grow_with_the_connections_that_wait(run, monkeypatch: pytest.MonkeyPatch) -> None:
    queried: list[int] = []

    def record(sock: socket.socket) -> bool | None:
        queried.append(sock.fileno())
        return accepted(sock)

    monkeypatch.setattr("meshq.adapters.http.client.accepted", record)
    monkeypatch.setattr("meshq.adapters.http.client.TURN", 0.005)

    async def scene() -> None:
        with socket.create_server(("127.0.0.1", 0), backlog=64) as listening:
            client = Client("127.0.0.1", listening.getsockname()[1], max_response=1000)
            for _ in range(20):
                client.request(GET, PATIENCE, nothing)
            await until(lambda: len(queried) >= 5)
            await client.close()

    run(scene())
    assert len(set(queried)) == 1


def test_all_are_answered_though_connections_are_kept(run) -> None:
    async def scene() -> None:
        async with app() as (client, _):
            await outcome(client)
            for answer in await asyncio.gather(*(outcome(client) for _ in range(MOST))):
                assert isinstance(answer, HttpResponse)

    run(scene())


def test_the_probe_has_its_turn_beside_a_kept_connection(run) -> None:
    async def scene() -> None:
        async with app() as (client, started):
            await outcome(client)
            assert (await probe(started.port, "/", PATIENCE, beside=client)).healthy

    run(scene())


def test_it_is_given_what_it_serves_and_more_once_it_serves_more(run) -> None:
    async def scene() -> None:
        async with app() as (client, started), busy(client) as changed:
            while client.serves != 1:
                changed.clear()
                await within(changed.wait())
            for _ in range(MOST):
                await started.work()
            while client.serves is not None:
                changed.clear()
                await within(changed.wait())

    run(scene())
