"""What the demo's scenes run on: a dev mesh, the same app without a mesh, and a load generator for both."""

import asyncio
import json
import math
import os
import shutil
import signal
import socket
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
TIMEOUT_SECONDS = 300
AVERAGE_CORES = 0.3
"""The measured CPU use of the whole demo at full speed."""


def measure_slowdown() -> int:
    """Return by how much to slow down, so that the CPU time that a process gets on this machine is enough."""
    started_at = time.monotonic()
    cpu_seconds = time.process_time()
    while time.monotonic() - started_at < 0.3:
        pass
    available_cores = (time.process_time() - cpu_seconds) / (time.monotonic() - started_at)
    return math.ceil(AVERAGE_CORES / available_cores)


SLOWDOWN = measure_slowdown()
"""The factor by which the loads and the app are slowed down. At full speed, a busy machine's sidecars would shed load."""
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("MESHQ_")}
ENVIRONMENT["SLOWDOWN"] = str(SLOWDOWN)


class DemoError(Exception):
    """The demo could not run, or meshq did not do what a scene describes."""


async def request(port: int, operation: str, document: object = None) -> bytes:
    """Send one request, such as `GET /`, on a new connection. Raise OSError unless it gets a 2xx response in time."""
    body = b"" if document is None else json.dumps(document).encode()
    head = f"{operation} HTTP/1.0\r\nHost: localhost:{port}\r\nMeshq-Api: 1\r\nContent-Type: application/json\r\n"
    head += f"Meshq-Timeout: {TIMEOUT_SECONDS}s\r\n"
    async with asyncio.timeout(TIMEOUT_SECONDS):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        try:
            writer.write(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)
            response_head, _, response_body = (await reader.read()).partition(b"\r\n\r\n")
        finally:
            writer.close()
    if response_head[9:10] != b"2":
        raise OSError(f"{operation} failed: {response_body.decode(errors='replace')}")
    return response_body


@dataclass
class Call:
    """One call of a load. `seconds` is None while it is in flight, and `response` stays empty if it fails."""

    seconds: float | None = None
    response: str = ""


@dataclass
class Load:
    """Calls that are sent at a fixed rate, whether or not earlier ones have finished. None is retried."""

    send: Callable[[], Awaitable[bytes]]
    calls: list[Call] = field(default_factory=list)

    async def run(self, count: int, rate: float) -> None:
        started_at = time.monotonic()
        async with asyncio.TaskGroup() as tasks:
            for number in range(count):
                await asyncio.sleep(started_at + SLOWDOWN * number / rate - time.monotonic())
                tasks.create_task(self._call())

    async def _call(self) -> None:
        self.calls.append(call := Call())
        started_at = time.monotonic()
        with suppress(OSError):
            call.response = (await self.send()).decode().strip()
        call.seconds = time.monotonic() - started_at

    @property
    def pending(self) -> int:
        return sum(call.seconds is None for call in self.calls)

    @property
    def failed(self) -> int:
        return sum(not call.response for call in self.calls) - self.pending

    @property
    def slowest(self) -> float:
        return max((call.seconds for call in self.calls if call.response), default=0.0)


@asynccontextmanager
async def _running(
    *arguments: str, abort_signal: int = signal.SIGTERM, **options: Any
) -> AsyncIterator[asyncio.subprocess.Process]:
    # In a session of its own, so that Ctrl-C reaches only the demo, which then stops everything in order.
    process = await asyncio.create_subprocess_exec(sys.executable, *arguments, start_new_session=True, **options)
    stop_signal = signal.SIGTERM
    try:
        yield process
    except BaseException:
        stop_signal = abort_signal
        raise
    finally:
        with suppress(ProcessLookupError):
            process.send_signal(stop_signal)
        await process.wait()


class DirectService(AsyncExitStack):
    """Replicas of the app without meshq. Each call goes to the ready replica with the fewest calls in flight."""

    def __init__(self) -> None:
        super().__init__()
        self._in_flight_by_port = Counter[int]()

    async def add_replica(self, port: int = 0) -> None:
        if not port:
            with socket.create_server(("127.0.0.1", 0)) as unused:
                port = unused.getsockname()[1]
        app = await self.enter_async_context(
            _running(str(HERE / "app.py"), abort_signal=signal.SIGKILL, env=ENVIRONMENT | {"PORT": str(port)})
        )
        while app.returncode is None:
            with suppress(OSError):
                (await asyncio.open_connection("127.0.0.1", port))[1].close()
                self._in_flight_by_port.setdefault(port, 0)
                return
            await asyncio.sleep(0.02)
        raise DemoError(f"app.py exited with code {app.returncode}")

    async def restart(self) -> None:
        await self.aclose()
        await asyncio.gather(*map(self.add_replica, self._in_flight_by_port))

    async def call(self) -> bytes:
        port = min(self._in_flight_by_port, key=self._in_flight_by_port.__getitem__)
        self._in_flight_by_port[port] += 1
        try:
            return await request(port, "POST /")
        finally:
            self._in_flight_by_port[port] -= 1


@dataclass
class DevMesh:
    """A running `meshq dev`, on its default ports."""

    control_port: int = 3590
    sidecar_port: int = 3600

    def load(self, address: str) -> Load:
        return Load(lambda: request(self.sidecar_port, f"POST /v1/call/{address}/"))

    async def control(self, operation: str, document: object = None) -> Any:
        return json.loads(await request(self.control_port, operation, document))

    async def count_replicas(self, service: str) -> int:
        """Return the number of the service's replicas, including those that are still starting."""
        return sum(app["service"] == service for app in (await self.control("GET /v1/status"))["apps"])


@asynccontextmanager
async def running_mesh() -> AsyncIterator[DevMesh]:
    """Run `meshq dev` in a temporary directory, so that each run starts with empty queues and no route policy."""
    with tempfile.TemporaryDirectory(prefix="meshq-demo-") as folder:
        for name in ("app.py", "mesh.yaml"):
            shutil.copy(HERE / name, folder)
        log = Path(folder, "log")
        command = ("-m", "meshq", "dev", f"--ready-within={TIMEOUT_SECONDS}s")
        with log.open("w") as output:
            async with _running(*command, cwd=folder, env=ENVIRONMENT, stdout=output, stderr=output) as process:
                while "apps are ready" not in log.read_text():
                    if process.returncode is not None:
                        raise DemoError(
                            f"the mesh did not start. It needs its default ports, so stop any other.\n{log.read_text()}"
                        )
                    await asyncio.sleep(0.05)
                yield DevMesh()
