"""A simulator process for benchmarks/registry.py that runs many simulated sidecars.

Each sidecar registers, sends heartbeats and watches the registry snapshot with its own adapter and connections (see
registry_light.py), at the same intervals as meshq_sidecar.membership.registration and meshq_sidecar.membership.watcher.

Reads one command per line from standard input and prints one line in response. `register` and `watch` are echoed when
they are done. `stats` prints the statistics since the previous `stats`, as JSON. `stop` ends the process.
"""

import argparse
import asyncio
import gc
import json
import os
import random
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from functools import partial
from typing import Any, TypeVar

import uvloop

from benchmarks.measure import Host
from benchmarks.registry_light import RegistryFactory
from meshq.core.names import Version
from meshq.core.registry.instances import HEARTBEAT_INTERVAL_SECONDS, Instance, InstanceLoad, InstanceState
from meshq.core.registry.load_reports import InboundStats, LoadReport, OutboundStats
from meshq.interfaces import RegistryUnavailableError
from meshq_sidecar.membership.throttle import TokenBucket
from meshq_sidecar.membership.watcher import (
    LONG_POLL_TIMEOUT_SECONDS,
    MAX_BACKOFF_SECONDS,
    MIN_BACKOFF_SECONDS,
    RESYNC_INTERVAL_SECONDS,
    SNAPSHOT_BURST,
    SNAPSHOTS_PER_SECOND,
)

T = TypeVar("T")

MESH = "bench"
MAX_CONCURRENT_REGISTRATIONS = 50
LAG_SAMPLE_INTERVAL_SECONDS = 0.05
"""Interval between samples of this process's event-loop lag."""


def _build_report(service: str) -> LoadReport:
    """Return the load report of an app that receives calls and calls two other services."""
    handled = random.randrange(1_000_000)
    calls = {
        f"other-{n}.v1": OutboundStats(sent=handled, expired=1, pending_calls=2, oldest_pending_seconds=0.04)
        for n in range(2)
    }
    return LoadReport(
        inbound_stats={
            f"{service}.v1": InboundStats(
                busy_seconds=handled * 0.013, busy_squares=handled * 0.0004, handled=handled, failed=7
            )
        },
        outbound_stats=calls,
        spooled_counts={},
        slots=16,
    )


class LoadStats:
    """Statistics collected since the last `flush`."""

    def __init__(self) -> None:
        self._reset()

    def _reset(self) -> None:
        self.heartbeat_ms: list[float] = []
        self.loop_lag_ms: list[float] = []
        """Event-loop lag of this process. It inflates every latency that the process measures."""
        self.observations: list[tuple[int, float]] = []
        """The revision and arrival time of each new snapshot, on the monotonic clock that all processes share."""
        self.errors: Counter[str] = Counter()
        self.snapshots = 0
        self._cpu = time.process_time()

    async def retry_forever(self, call: Callable[[], Awaitable[T]]) -> T:
        """Retry `call` until the registry responds, counting the errors."""
        while True:
            try:
                return await call()
            except RegistryUnavailableError as error:
                self.errors[str(error)] += 1
                await asyncio.sleep(MIN_BACKOFF_SECONDS * random.uniform(0.5, 1.5))

    def flush(self) -> dict[str, Any]:
        result = {
            "heartbeatMs": [round(ms, 3) for ms in self.heartbeat_ms],
            "loopLagMs": [round(ms, 3) for ms in self.loop_lag_ms],
            "observations": self.observations,
            "errors": self.errors,
            "snapshots": self.snapshots,
            "cpu": time.process_time() - self._cpu,
            "rssMb": Host.rss_mb(os.getpid()),
        }
        self._reset()
        return result


class SimulatedSidecar:
    def __init__(self, number: int, services: int, stats: LoadStats, factory: RegistryFactory) -> None:
        self._stats = stats
        self._factory = factory
        self._instance = build_instance(number, services)
        self._registry = factory.create_registry()
        self._generation = 0

    async def register(self) -> None:
        self._generation = await self._stats.retry_forever(lambda: self._registry.register(self._instance))

    async def send_heartbeats(self) -> None:
        service, instance_id = self._instance.service, self._instance.id
        backoff = MIN_BACKOFF_SECONDS
        await asyncio.sleep(random.uniform(0, HEARTBEAT_INTERVAL_SECONDS))
        while True:
            started_at = time.perf_counter()
            try:
                load = InstanceLoad(random.randrange(16), 16)
                await self._registry.heartbeat(service, instance_id, self._generation, load, _build_report(service))
            except RegistryUnavailableError as error:
                self._stats.errors[str(error)] += 1
                await asyncio.sleep(backoff * random.uniform(0.5, 1.5))
                backoff = min(2 * backoff, MAX_BACKOFF_SECONDS)
            else:
                self._stats.heartbeat_ms.append((time.perf_counter() - started_at) * 1000)
                backoff = MIN_BACKOFF_SECONDS
                await asyncio.sleep(HEARTBEAT_INTERVAL_SECONDS * random.uniform(0.9, 1.1))

    async def watch_snapshots(self) -> None:
        bucket = TokenBucket(SNAPSHOTS_PER_SECOND, SNAPSHOT_BURST)
        backoff = MIN_BACKOFF_SECONDS
        await asyncio.sleep(random.uniform(0, HEARTBEAT_INTERVAL_SECONDS))
        revision = self._factory.seed_snapshot(self._registry)
        # simulate a sidecar that is partway through a resync interval
        refresh_interval = random.uniform(0, RESYNC_INTERVAL_SECONDS)
        while True:
            try:
                await self._wait_for_change(revision, refresh_interval)
                await asyncio.sleep(bucket.reserve(time.monotonic()))
                before, revision = revision, (await self._registry.snapshot()).revision
                self._stats.snapshots += 1
                backoff = MIN_BACKOFF_SECONDS
                if revision != before:
                    self._stats.observations.append((revision, time.monotonic()))
            except RegistryUnavailableError as error:
                self._stats.errors[str(error)] += 1
                await asyncio.sleep(backoff * random.uniform(0.5, 1.5))
                backoff = min(2 * backoff, MAX_BACKOFF_SECONDS)
            refresh_interval = RESYNC_INTERVAL_SECONDS * random.uniform(0.8, 1.2)

    async def _wait_for_change(self, revision: int, seconds: float) -> None:
        """Wait until the registry changes or `seconds` have passed, when a resync is due."""
        deadline = time.monotonic() + seconds
        while (remaining := deadline - time.monotonic()) > 0:
            if await self._registry.wait_for_change(revision, min(LONG_POLL_TIMEOUT_SECONDS, remaining)) != revision:
                return

    async def close(self) -> None:
        await self._registry.close()


def build_instance(number: int, services: int) -> Instance:
    """Return an instance record like that of a sidecar in a pod."""
    version = Version(2, number % 3, 0)
    service = f"service-{number % services}"
    return Instance(
        service,
        f"{service}-6d4cf56db6-{number:05d}",
        version,
        (version.major,),
        InstanceState.READY,
        address=f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}",
        metadata={"zone": f"zone-{number % 3}", "node": f"node-{number % 200}", "commit": f"{number:040x}"},
        load=InstanceLoad(0, 16),
        endpoints={"http": f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}:8080"},
    )


class Simulation:
    def __init__(self, url: str, numbers: Iterable[int], services: int, light: bool) -> None:
        self.stats = LoadStats()
        self._factory = RegistryFactory(url, MESH, light)
        self._sidecars = [SimulatedSidecar(number, services, self.stats, self._factory) for number in numbers]
        self._tasks: set[asyncio.Task[None]] = set()

    async def register(self) -> None:
        unregistered = list(self._sidecars)

        async def worker() -> None:
            while unregistered:
                sidecar = unregistered.pop()
                await sidecar.register()
                self._start(sidecar.send_heartbeats())

        await asyncio.gather(*(worker() for _ in range(MAX_CONCURRENT_REGISTRATIONS)))
        self._start(self._sample_loop_lag())

    async def watch(self) -> None:
        await self.stats.retry_forever(self._factory.load_snapshot)
        for sidecar in self._sidecars:
            self._start(sidecar.watch_snapshots())
        # Half a million objects are long-lived. Without the freeze, each full garbage collection pauses this process
        # for a good part of a second.
        gc.collect()
        gc.freeze()

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._factory.close()
        for sidecar in self._sidecars:
            await sidecar.close()

    async def _sample_loop_lag(self) -> None:
        clock = asyncio.get_running_loop().time
        while True:
            due = clock() + LAG_SAMPLE_INTERVAL_SECONDS
            await asyncio.sleep(LAG_SAMPLE_INTERVAL_SECONDS)
            lag = clock() - due
            while lag > 0:  # also record the samples missed during the delay (coordinated omission)
                self.stats.loop_lag_ms.append(lag * 1000)
                lag -= LAG_SAMPLE_INTERVAL_SECONDS

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: "asyncio.Task[None]") -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            asyncio.get_running_loop().call_exception_handler({"message": "task failed", "exception": task.exception()})
            os._exit(1)


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url")
    parser.add_argument("--first", type=int, required=True)
    parser.add_argument("--count", type=int, required=True)
    parser.add_argument("--services", type=int, required=True)
    parser.add_argument("--library", action="store_true", help="use redis-py connections")
    arguments = parser.parse_args()
    numbers = range(arguments.first, arguments.first + arguments.count)
    simulation = Simulation(arguments.url, numbers, arguments.services, not arguments.library)
    commands = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(partial(asyncio.StreamReaderProtocol, commands), sys.stdin)
    print("ready", flush=True)
    while command := (await commands.readline()).decode().strip():
        if command == "register":
            await simulation.register()
        elif command == "watch":
            await simulation.watch()
        elif command == "stop":
            break
        print(json.dumps(simulation.stats.flush()) if command == "stats" else command, flush=True)
    await simulation.stop()


if __name__ == "__main__":
    uvloop.run(main())
