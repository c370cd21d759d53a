"""The operations that the feature benchmark times, as a user would write them.

Each is an asynchronous generator: it prepares, yields the function to time, and cleans up. Every result is checked.
They run with the SDK of the revision under test, so this module imports only meshq's public names.
"""

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count as count_up
from subprocess import DEVNULL, PIPE
from typing import Any
from uuid import uuid4

from aiohttp import ClientSession
from fastapi.testclient import TestClient

from benchmarks.features import apps
from benchmarks.measure import BODY, repeat_calls
from meshq import CallError, Mesh, SyncMesh
from meshq.testing import TestMesh

Timed = Callable[[], Awaitable[object]]
Operation = AsyncIterator[Timed]

VALUE = json.loads(BODY)
CONCURRENCY = 32
KEY_COUNT = 100
WAIT = "wait=120"
_numbers = count_up()


@dataclass(frozen=True)
class Clients:
    mesh: Mesh
    http: ClientSession
    urls: dict[str, str]
    """The URL of the FastAPI app by path: `direct`, `sidecar` or `gateway`. `control` is the control API's."""


def _check(actual: object, expected: object) -> None:
    if actual != expected:
        raise RuntimeError(f"expected {expected!r:.200}, but got {actual!r:.200}")


def _fill(options: Any) -> Any:
    """In the values of `options`, replace `{unique}` with a new value, and `{key}` with one of `KEY_COUNT` values."""
    if isinstance(options, dict):
        return {name: _fill(value) for name, value in options.items()}
    return options.format(unique=uuid4().hex, key=next(_numbers) % KEY_COUNT) if "{" in str(options) else options


def _select_body(size: int) -> tuple[str, Any, Any]:
    """Return the route that echoes a body of `size` random bytes, or the small JSON body for 0, that body, and its type."""
    return ("/bytes", os.urandom(size), bytes) if size else ("/echo", VALUE, dict)


# --- HTTP -------------------------------------------------------------------------------------------------------------


async def _post(clients: Clients, url: str, body: bytes, headers: dict[str, str]) -> bytes:
    async with clients.http.post(url, data=body, headers={"Content-Type": "application/json", **headers}) as response:
        return await response.read()


async def http_call(clients: Clients, via: str, size: int = 0, **headers: str) -> Operation:
    path, body = ("/bytes", os.urandom(size)) if size else ("/echo", BODY)

    async def call() -> None:
        _check(await _post(clients, clients.urls[via] + path, body, _fill(headers)), body)

    yield call


async def _submit(clients: Clients, url: str, body: object) -> str:
    """Send a job, and return the URL of its result."""
    async with clients.http.post(url, json=body, headers={"Prefer": "respond-async"}) as response:
        return str(response.url.origin()) + response.headers["Location"]


async def _await_result(clients: Clients, url: str, expected: object) -> None:
    async with clients.http.get(url, headers={"Prefer": WAIT}) as response:
        _check(await response.json(), expected)


async def http_job(clients: Clients, via: str, path: str = "/echo") -> Operation:
    async def run() -> None:
        url = await _submit(clients, clients.urls[via] + path, VALUE)
        if via == "gateway":  # It does not hold a request, but has an event stream that ends with the job.
            async with clients.http.get(url, headers={"Accept": "text/event-stream"}) as events:
                await events.read()
        await _await_result(clients, url, VALUE)

    yield run


async def http_waiters(clients: Clients, count: int) -> Operation:
    """`count` clients, each on its own connection, wait for the result of one job."""

    async def run() -> None:
        body = {"tag": uuid4().hex}
        url = await _submit(clients, f"{clients.urls['sidecar']}/held", body)
        async with asyncio.TaskGroup() as tasks:
            for number in range(count):
                tasks.create_task(_await_result(clients, url, body))
                if number % 100 == 99:  # The response shows that the sidecar has accepted the connections so far.
                    await clients.mesh.self()
            await _post(clients, f"{clients.urls['direct']}/tally", json.dumps(body).encode(), {})

    yield run


async def http_tokens(clients: Clients, via: str, count: int) -> Operation:
    async def read() -> None:
        _check((await _post(clients, f"{clients.urls[via]}/tokens?count={count}", b"", {})).count(b"data:"), count)

    yield read


async def websocket(clients: Clients, via: str) -> Operation:
    async with clients.http.ws_connect(f"{clients.urls[via]}/socket") as socket:

        async def exchange() -> None:
            await socket.send_json(VALUE)
            _check(await socket.receive_json(), VALUE)

        yield exchange


# --- the SDK ----------------------------------------------------------------------------------------------------------


async def call(clients: Clients, service: str = "web", size: int = 0) -> Operation:
    path, body, returns = _select_body(size)

    async def run() -> None:
        _check(await clients.mesh.call(service, f"POST {path}", body, returns=returns), body)

    yield run


async def job(clients: Clients, service: str = "sdk", path: str = "", size: int = 0, **options: Any) -> Operation:
    echo_path, body, returns = _select_body(size)

    async def run() -> None:
        sent = await clients.mesh.send(service, f"POST {path or echo_path}", body, returns=returns, **_fill(options))
        _check(await sent.result(), body)
        if size:  # Large results would soon fill their quota.
            await sent.discard_result()

    yield run


async def blocking(clients: Clients, method: str, size: int = 0) -> Operation:
    """A call or a job with `SyncMesh`. The time includes a handover to the calling thread, and back."""
    path, body, returns = _select_body(size)
    with SyncMesh(clients.mesh.url) as mesh, ThreadPoolExecutor(CONCURRENCY) as threads:

        def run() -> None:
            result = getattr(mesh, method)("web", f"POST {path}", body, returns=returns)
            _check(result.result() if method == "send" else result, body)

        yield lambda: asyncio.wrap_future(threads.submit(run))


async def tokens(clients: Clients, service: str, count: int) -> Operation:
    async def read() -> None:
        stream = clients.mesh.stream(service, f"POST /tokens?count={count}")
        _check(len([event async for event in stream.aiter_sse()]), count)

    yield read


async def output(clients: Clients, count: int) -> Operation:
    async def read() -> None:
        sent = await clients.mesh.send("sdk", f"POST /output?count={count}", VALUE)
        _check(
            sum([event.event == "output" and "data" in event.json() async for event in sent.output().aiter_sse()]),
            count,
        )

    yield read


async def approved_job(clients: Clients) -> Operation:
    async def run() -> None:
        sent = await clients.mesh.send("sdk", "POST /approval", VALUE)
        async for status in sent.watch():
            if status.state == "waiting":
                break
        _check(await clients.mesh.call("sdk", f"POST /approve?job_id={sent.id}"), True)
        _check(await sent.result(), VALUE)

    yield run


async def gathered_jobs(clients: Clients, count: int) -> Operation:
    async for run in job(clients):
        yield partial(repeat_calls, [run] * count, count)


async def _wait_for_tally(clients: Clients, service: str, tag: str, count: int) -> None:
    await clients.mesh.call(service, f"GET /tally?tag={tag}&count={count}", timeout=120)


async def job_with_callback(clients: Clients) -> Operation:
    async def run() -> None:
        await clients.mesh.send("sdk", "POST /echo", VALUE | {"tag": (tag := uuid4().hex)}, callback="/tally")
        await clients.http.get(f"{clients.urls['direct']}/tally?tag={tag}&count=1")

    yield run


async def events(clients: Clients, event: str, count: int, via: str = "mesh", **options: Any) -> Operation:
    """Publish `count` events, and wait until their subscriber, the first word of their name, has handled them."""
    with SyncMesh(clients.mesh.url) as sync_mesh, ThreadPoolExecutor(CONCURRENCY) as threads:

        async def run() -> None:
            body = VALUE | {"tag": uuid4().hex}
            publishers: dict[str, Callable[[], Awaitable[Any]]] = {
                "http": partial(
                    _post, clients, f"{clients.mesh.url}/v1/publish/{event}", json.dumps(body).encode(), {}
                ),
                "mesh": lambda: clients.mesh.publish(event, body, **_fill(options)),
                "blocking": lambda: asyncio.wrap_future(threads.submit(sync_mesh.publish, event, body)),
            }
            if via == "batch":
                await clients.mesh.publish_many(event, [body] * count)
            else:
                await repeat_calls([publishers[via]] * CONCURRENCY, count)
            await _wait_for_tally(clients, event.partition(".")[0], body["tag"], count)

        yield run


async def delayed_jobs(clients: Clients, count: int, action: str) -> Operation:
    """Time one `action` on `count` jobs that are due in an hour. They are sent beforehand, unless that is the action."""
    mesh, labels, jobs = clients.mesh, {"batch": uuid4().hex}, []

    async def send_one() -> None:
        jobs.append(await mesh.send("web", "POST /echo", VALUE, delay=3600, labels=labels))

    async def cancel_one() -> None:
        _check(await jobs.pop().cancel(), True)

    async def list_all() -> None:
        _check(len([status async for status in mesh.jobs("web", labels=labels)]), count)

    async def cancel_all() -> None:
        _check(await mesh.cancel_jobs("web", labels=labels), count)

    actions: dict[str, Timed] = {
        "send": partial(repeat_calls, [send_one] * CONCURRENCY, count),
        "list": list_all,
        "cancel": partial(repeat_calls, [cancel_one] * CONCURRENCY, count),
        "cancel-by-label": cancel_all,
        "cancel-with-cli": partial(_run_cli, "jobs", "cancel", "--yes", f"--label=batch={labels['batch']}"),
    }
    if action != "send":
        await actions["send"]()
    yield actions[action]
    await asyncio.gather(*(each.cancel() for each in jobs if action in ("send", "list")))


async def dead_letters(clients: Clients, count: int, action: str) -> Operation:
    """Time `meshq dead ACTION` on `count` dead letters. A replay lasts until the app has handled them."""
    body = VALUE | {"tag": uuid4().hex}

    async def add_one() -> None:
        with suppress(CallError):
            await (await clients.mesh.send("sdk", "POST /rejected", body)).result()

    async def run() -> None:
        await _run_cli("dead", action, "sdk", f"--limit={count}" if action == "list" else "--all")
        if action == "replay":
            await _wait_for_tally(clients, "sdk", body["tag"], count)

    await repeat_calls([add_one] * CONCURRENCY, count)
    yield run
    if action == "list":
        await _run_cli("dead", "drop", "sdk", "--all")


async def control_request(clients: Clients, path: str) -> Operation:
    async def get() -> None:
        async with clients.http.get(clients.urls["control"] + path) as response:
            await response.read()

    yield get


# --- commands and tests -----------------------------------------------------------------------------------------------


async def _run_python(*arguments: str, stdin: bytes = b"") -> None:
    process = await asyncio.create_subprocess_exec(sys.executable, *arguments, stdin=PIPE, stdout=DEVNULL, stderr=PIPE)
    _, errors = await process.communicate(stdin)
    if process.returncode:
        raise RuntimeError(f"python {' '.join(arguments)} exited with status {process.returncode}: {errors.decode()}")


_run_cli = partial(_run_python, "-m", "meshq")


async def python(_: Clients, arguments: Sequence[str], deployments: int = 0) -> Operation:
    """Run Python, with a manifest of `deployments` on its standard input."""
    manifest = "".join(_DEPLOYMENT.replace("NAME", f"app-{number}") for number in range(deployments))
    yield partial(_run_python, *arguments, stdin=manifest.encode())


_DEPLOYMENT = """---
apiVersion: apps/v1
kind: Deployment
metadata: {name: NAME}
spec:
  selector: {matchLabels: {app: NAME}}
  template:
    metadata: {labels: {app: NAME}}
    spec:
      containers: [{name: app, image: "app:1.0.0", ports: [{containerPort: 80}]}]
"""


async def plain_test(_: Clients, calls: int) -> Operation:
    """A test that starts two apps with FastAPI's test client, and calls one."""
    first, second = apps.build_app(), apps.build_app()

    def test() -> None:
        with TestClient(first) as client, TestClient(second):
            for _ in range(calls):
                _check(client.post("/echo", json=VALUE).json(), VALUE)

    yield partial(asyncio.to_thread, test)


async def mesh_test(_: Clients, calls: int = 0, jobs: int = 0, delay: float | None = None) -> Operation:
    """A test that starts two services in a `TestMesh`, and uses one."""
    services = [apps.build_service(name) for name in ("first", "second")]

    async def test() -> None:
        async with TestMesh() as mesh:
            for service in services:
                await mesh.serve(service)
            client = mesh.client("shop")
            for _ in range(calls):
                _check(await client.call("first", "POST /echo", VALUE), VALUE)
            for _ in range(jobs):
                sent = await client.send("first", "POST /echo", VALUE, delay=delay)
                if delay:
                    await mesh.advance(delay)
                _check(await sent.result(), VALUE)

    yield lambda: asyncio.to_thread(asyncio.run, test())  # on its own event loop, as under pytest
