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
from benchmarks.signals import RATE, listed, profiled, registered
from meshq.adapters.clock import SystemClock
from meshq.adapters.embedded.broker import EmbeddedHub
from meshq.adapters.metrics import PrometheusMetrics
from meshq.adapters.redis.registry import RedisRegistry
from meshq.control import SERVICE
from meshq.control.app import Control, ask_host, management
from meshq.control.mesh import ControlledMesh
from meshq.scaling.on_demand import OnDemand
from meshq.scaling.sampler import Sampler
from tests.support.fakes.http_node import Told, telling
from tests.support.http_tools import Peer, connected
from tests.support.processes.dev_mesh import command, environment
from tests.support.servers.find import own_redis
from tests.support.servers.processes import LOOPBACK

GOAL = 1.0
"""Seconds."""
ENOUGH = 10.0
"""Seconds. After so many in all, the same is not asked again."""
TOP_GOAL = 20.0
"""Percent of one core."""
SECONDS = 20
INSTANCES = 5
TARGETS = (
    "/v1/status", "/v1/services", "/v1/services/service-7", "/v1/instances", "/v1/instances?limit=100",
    "/v1/instances?service=service-7", "/v1/queues", "/v1/queues?limit=100", "/v1/subscriptions", "/v1/routes", "/v1/dead",
    "/openapi.json",
)  # fmt: skip
KEPT = ("/v1/overview", "/v1/scale", "/v1/scale/service-7")
"""Their first answer has the control API look at the whole mesh every few seconds, so they come last."""


async def measured(url: str, topics: int, times: int, profile: str) -> tuple[float, float]:
    """Prints the seconds of each answer as soon as they are known. Returns those of the slowest, and the percent of `meshq top`."""
    clock, services = SystemClock(), [f"service-{number}" for number in range(topics)]
    registry, begun = RedisRegistry(url, "bench"), time.perf_counter()
    mesh = await registered(registry, services, INSTANCES)
    await mesh.renew(RATE)
    print(f"{len(mesh.generations):,} instances are there after {time.perf_counter() - begun:.0f} s", flush=True)
    queues = Told(listed(services, RATE))
    with telling(lambda _: queues) as (port, _):
        figures = management("amqp://guest:guest@localhost/", f"http://{LOOPBACK}:{port}", clock)
        hub = EmbeddedHub(None, clock)
        scale = OnDemand(Sampler(figures, registry, clock, speaks=False), clock)
        broker = hub.connect(SERVICE)
        control = Control(ControlledMesh(broker, registry, clock, PrometheusMetrics(), figures, scale, ask_host), dict)
        try:
            port = await control.start(0)
            async with connected(port) as peer:
                slowest = 0.0
                for targets in (TARGETS, KEPT):
                    for target in targets:  # the first answers wait for connections and figures
                        await _answered(peer, target)
                    took = [await _measured(peer, target, times, target == profile) for target in targets]
                    slowest = max(slowest, *took)
            cpu = time.process_time()
            await asyncio.sleep(SECONDS)
            looking = 100 * (time.process_time() - cpu) / SECONDS
            print(f"{looking:5.1f} % of a core  its looks at the mesh", flush=True)
            return slowest, await _top(port, len(mesh.generations))
        finally:
            await control.close()
            await hub.close()


async def _measured(peer: Peer, target: str, times: int, profile: bool) -> float:
    took: list[float] = []
    cpu = time.process_time()
    while len(took) < times and sum(took) < ENOUGH:
        took.append(await _answered(peer, target))
    cpu = (time.process_time() - cpu) / len(took)
    if profile:
        with profiled(True):
            await _answered(peer, target)
    print(f"{median(took):7.3f} s  (to {max(took):.3f}; {cpu:.3f} of the processor)  {target}", flush=True)
    return median(took)


async def _answered(peer: Peer, target: str) -> float:
    begun = time.perf_counter()
    peer.send(f"GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
    answer = await peer.answer()
    assert answer.status == 200, (target, answer)
    return time.perf_counter() - begun


async def _top(port: int, instances: int) -> float:
    """Percent of one core while somebody goes down the list of all instances, two rows a second."""
    ours, theirs = os.openpty()
    termios.tcsetwinsize(theirs, (24, 80))
    process = await asyncio.create_subprocess_exec(
        *command("top", "--control", f"http://{LOOPBACK}:{port}"),
        stdin=theirs, stdout=theirs, stderr=theirs, env=environment(TERM="xterm-256color"),
    )  # fmt: skip
    os.close(theirs)
    with _reading(ours, f"{instances:,} rows") as there:
        os.write(ours, b"3")
        await asyncio.wait_for(there.wait(), 120)
        before = Host.cpu_seconds(process.pid)
        for _ in range(2 * SECONDS):
            os.write(ours, b"j")
            await asyncio.sleep(0.5)
        used = 100 * (Host.cpu_seconds(process.pid) - before) / SECONDS
        os.write(ours, b"q")
        await process.wait()
    print(f"{used:5.1f} % of a core  meshq top", flush=True)
    return used


@contextmanager
def _reading(terminal: int, text: str) -> Iterator[asyncio.Event]:
    """Takes what the program on this terminal writes. The event is set once `text` stood there."""
    shown, there, loop = bytearray(), asyncio.Event(), asyncio.get_running_loop()

    def read() -> None:
        try:
            shown.extend(os.read(terminal, 2**16))
        except OSError:  # the program has ended
            loop.remove_reader(terminal)
        if not there.is_set() and text.encode() in shown:
            there.set()

    loop.add_reader(terminal, read)
    try:
        yield there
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
    given = parser.parse_args(arguments)
    with own_redis() as redis:
        slowest, top = uvloop.run(measured(redis.new_database(), given.topics, given.times, given.profile))
    print(f"the slowest: {slowest:.2f} s; to reach: {GOAL:g} s. meshq top: {top:.0f} %; to reach: {TOP_GOAL:g} %")
    return 0 if slowest < GOAL and top < TOP_GOAL else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
