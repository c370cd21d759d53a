"""`make bench-control`: how long the control API takes for each answer about a mesh of 1,000 topics and 5,000 instances, and how much
of the processor `meshq top` takes there.

The real control API on Redis, in a process that does nothing else; a small HTTP server answers like RabbitMQ's management API.

--profile /v1/overview prints the functions that this answer spends most in.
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
"""Seconds."""
MAX_SECONDS_PER_TARGET = 10.0
"""Seconds. After so many in all, the same is not asked again."""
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
"""Their first answer has the control API look at the whole mesh every few seconds, so they come last."""


async def run_benchmark(url: str, topics: int, repetitions: int, profile: str) -> tuple[float, float]:
    """Prints the seconds of each answer as soon as they are known. Returns those of the slowest, and the percent of `meshq top`."""
    clock, services = SystemClock(), [f"service-{number}" for number in range(topics)]
    registry, started_at = RedisRegistry(url, "bench"), time.perf_counter()
    mesh = await register_mesh(registry, services, INSTANCES_PER_SERVICE)
    await mesh.send_heartbeats(RATE)
    print(f"{len(mesh.generations):,} instances are there after {time.perf_counter() - started_at:.0f} s", flush=True)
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
                    for target in targets:  # the first answers wait for connections and figures
                        await _time_request(peer, target)
                    durations = [
                        await _measure_target(peer, target, repetitions, target == profile) for target in targets
                    ]
                    slowest = max(slowest, *durations)
            cpu = time.process_time()
            await asyncio.sleep(CPU_SAMPLE_SECONDS)
            polling_cpu_percent = 100 * (time.process_time() - cpu) / CPU_SAMPLE_SECONDS
            print(f"{polling_cpu_percent:5.1f} % of a core  its looks at the mesh", flush=True)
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
    print(f"{median(durations):7.3f} s  (to {max(durations):.3f}; {cpu:.3f} of the processor)  {target}", flush=True)
    return median(durations)


async def _time_request(peer: RawPeer, target: str) -> float:
    started_at = time.perf_counter()
    peer.send(f"GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
    response = await peer.read_response()
    assert response.status == 200, (target, response)
    return time.perf_counter() - started_at


async def _measure_top_cpu(port: int, instances: int) -> float:
    """Percent of one core while somebody goes down the list of all instances, two rows a second."""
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
    """Takes what the program on this terminal writes. The event is set once `text` stood there."""
    output, text_seen, loop = bytearray(), asyncio.Event(), asyncio.get_running_loop()

    def read() -> None:
        try:
            output.extend(os.read(terminal, 2**16))
        except OSError:  # the program has ended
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
    parser.add_argument("--times", type=int, default=5, help="at the most")
    parser.add_argument(
        "--profile", metavar="TARGET", default="", help="print where one more answer to it spends its time"
    )
    options = parser.parse_args(arguments)
    with dedicated_redis() as redis:
        slowest, top = uvloop.run(run_benchmark(redis.new_database(), options.topics, options.times, options.profile))
    print(
        f"the slowest: {slowest:.2f} s; to reach: {GOAL_SECONDS:g} s. meshq top: {top:.0f} %; to reach: {TOP_GOAL_CPU_PERCENT:g} %"
    )
    return 0 if slowest < GOAL_SECONDS and top < TOP_GOAL_CPU_PERCENT else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
