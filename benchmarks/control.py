"""`make bench SUITE=control`: measure control API latency and the CPU usage of `meshq top` in a large mesh.

The mesh has 1,000 topics and 5,000 instances. The real control API runs on Redis in an otherwise idle process. A small
HTTP server simulates RabbitMQ's management API.

`--profile /v1/overview` prints the functions in which that request spends the most time.
"""

import argparse
import asyncio
import os
import sys
import termios
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from statistics import median

import uvloop

from benchmarks.measure import Host
from benchmarks.signals import RATE, build_queue_listing, profiled, register_mesh
from meshq.adapters.clock import SystemClock
from meshq.adapters.embedded.broker import EmbeddedHub
from meshq.adapters.metrics import PrometheusMetrics
from meshq.adapters.redis.registry import RedisRegistry
from meshq.control import SERVICE
from meshq.control.app import ControlServer, build_queue_lister, send_admin_request
from meshq.control.mesh import ControlledMesh
from meshq.scaling.on_demand import OnDemandSampler
from meshq.scaling.sampler import Sampler
from tests.support.fakes.http_node import ScriptedResponse, scripted_http_server
from tests.support.http_tools import RawPeer, connected
from tests.support.processes.dev_mesh import environment, meshq_command
from tests.support.servers.find import dedicated_redis
from tests.support.servers.processes import LOOPBACK

GOAL_SECONDS = 1.0
MAX_SECONDS_PER_TARGET = 10.0
"""A target is not requested again once its requests have taken this long in total."""
TOP_GOAL_CPU_PERCENT = 20.0
"""Percent of one core."""
CPU_SAMPLE_SECONDS = 20
INSTANCES_PER_SERVICE = 5
TARGETS = (
    "/v1/status", "/v1/services", "/v1/services/service-7", "/v1/instances", "/v1/instances?limit=100",
    "/v1/instances?service=service-7", "/v1/queues", "/v1/queues?limit=100", "/v1/subscriptions", "/v1/routes", "/v1/dead",
    "/openapi.json",
)  # fmt: skip
POLLING_TARGETS = ("/v1/overview", "/v1/scale", "/v1/scale/service-7")
"""Measured last, because the first request makes the control API poll the whole mesh every few seconds."""


async def run_benchmark(url: str, topics: int, repetitions: int, profile: str) -> tuple[float, float]:
    """Measure each target and print its latency immediately.

    Returns:
        The median latency of the slowest target in seconds, and the CPU usage of `meshq top` in percent of one core.
    """
    clock, services = SystemClock(), [f"service-{number}" for number in range(topics)]
    registry, started_at = RedisRegistry(url, "bench"), time.perf_counter()
    mesh = await register_mesh(registry, services, INSTANCES_PER_SERVICE)
    await mesh.send_heartbeats(RATE)
    print(f"{len(mesh.generations):,} instances registered in {time.perf_counter() - started_at:.0f} s", flush=True)
    queues = ScriptedResponse(build_queue_listing(services, RATE))
    with scripted_http_server(lambda _: queues) as (port, _):
        list_queues = build_queue_lister("amqp://guest:guest@localhost/", f"http://{LOOPBACK}:{port}", clock)
        hub = EmbeddedHub(None, clock)
        scaler = OnDemandSampler(Sampler(list_queues, registry, clock, publishes_decisions=False), clock)
        broker = hub.connect(SERVICE)
        control = ControlServer(
            ControlledMesh(broker, registry, clock, PrometheusMetrics(), list_queues, scaler, send_admin_request), dict
        )
        try:
            port = await control.start(0)
            async with connected(port) as peer:
                slowest = 0.0
                for targets in (TARGETS, POLLING_TARGETS):
                    for target in targets:  # warm up: the first requests wait for connections and statistics
                        await _time_request(peer, target)
                    durations = [
                        await _measure_target(peer, target, repetitions, target == profile) for target in targets
                    ]
                    slowest = max(slowest, *durations)
            cpu = time.process_time()
            await asyncio.sleep(CPU_SAMPLE_SECONDS)
            polling_cpu_percent = 100 * (time.process_time() - cpu) / CPU_SAMPLE_SECONDS
            print(f"{polling_cpu_percent:5.1f} % of a core  background polling by the control API", flush=True)
            return slowest, await _measure_top_cpu(port, len(mesh.generations))
        finally:
            await control.close()
            await hub.close()


async def _measure_target(peer: RawPeer, target: str, repetitions: int, profile: bool) -> float:
    durations: list[float] = []
    cpu = time.process_time()
    while len(durations) < repetitions and sum(durations) < MAX_SECONDS_PER_TARGET:
        durations.append(await _time_request(peer, target))
    cpu = (time.process_time() - cpu) / len(durations)
    if profile:
        with profiled(True):
            await _time_request(peer, target)
    print(f"{median(durations):7.3f} s  (max {max(durations):.3f} s; CPU {cpu:.3f} s)  {target}", flush=True)
    return median(durations)


async def _time_request(peer: RawPeer, target: str) -> float:
    started_at = time.perf_counter()
    peer.send(f"GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
    response = await peer.read_response()
    assert response.status == 200, (target, response)
    return time.perf_counter() - started_at


async def _measure_top_cpu(port: int, instances: int) -> float:
    """Return the CPU usage of `meshq top` (percent of one core) while scrolling the instance list at 2 rows/s."""
    master_fd, slave_fd = os.openpty()
    termios.tcsetwinsize(slave_fd, (24, 80))
    process = await asyncio.create_subprocess_exec(
        *meshq_command("top", "--control", f"http://{LOOPBACK}:{port}"),
        stdin=slave_fd, stdout=slave_fd, stderr=slave_fd, env=environment(TERM="xterm-256color"),
    )  # fmt: skip
    os.close(slave_fd)
    with _watch_terminal(master_fd, f"{instances:,} rows") as text_seen:
        os.write(master_fd, b"3")
        await asyncio.wait_for(text_seen.wait(), 120)
        before = Host.cpu_seconds(process.pid)
        for _ in range(2 * CPU_SAMPLE_SECONDS):
            os.write(master_fd, b"j")
            await asyncio.sleep(0.5)
        cpu_percent = 100 * (Host.cpu_seconds(process.pid) - before) / CPU_SAMPLE_SECONDS
        os.write(master_fd, b"q")
        await process.wait()
    print(f"{cpu_percent:5.1f} % of a core  meshq top", flush=True)
    return cpu_percent


@contextmanager
def _watch_terminal(terminal: int, text: str) -> Iterator[asyncio.Event]:
    """Read the terminal's output in the background, and yield an event that is set once `text` has appeared."""
    output, text_seen, loop = bytearray(), asyncio.Event(), asyncio.get_running_loop()

    def read() -> None:
        try:
            output.extend(os.read(terminal, 2**16))
        except OSError:  # the process has exited
            loop.remove_reader(terminal)
        if not text_seen.is_set() and text.encode() in output:
            text_seen.set()

    loop.add_reader(terminal, read)
    try:
        yield text_seen
    finally:
        loop.remove_reader(terminal)
        os.close(terminal)


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--topics", type=int, default=1000)
    parser.add_argument("--times", type=int, default=5, help="maximum number of requests per target")
    parser.add_argument("--profile", metavar="TARGET", default="", help="profile one extra request to this path")
    options = parser.parse_args(arguments)
    with dedicated_redis() as redis:
        slowest, top = uvloop.run(run_benchmark(redis.new_database(), options.topics, options.times, options.profile))
    print(
        f"slowest request: {slowest:.2f} s (goal {GOAL_SECONDS:g} s); meshq top: {top:.0f} % CPU (goal {TOP_GOAL_CPU_PERCENT:g} %)"
    )
    return 0 if slowest < GOAL_SECONDS and top < TOP_GOAL_CPU_PERCENT else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
