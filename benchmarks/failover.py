"""`make bench SUITE=failover`: measure how soon many TLS clients use a new Redis primary, and what that costs.

Three servers and three Sentinels run with the chart's timing. Every client has the sidecar's real Redis connections: it
sends heartbeats, watches the registry, and writes to the store every 5 s. The primary and its Sentinel then freeze,
as on a machine that loses power.

The clients share this machine's processors with the servers, and 1,000 of them need more than two cores to reconnect.
`--scale 5` models them on a small machine: it runs a fifth of the clients, and gives each surviving server and Sentinel
a fifth of a core.
"""

import argparse
import asyncio
import gc
import logging
import math
import multiprocessing
import os
import random
import resource
import signal
import ssl
import statistics
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from queue import Queue
from typing import NamedTuple

import trustme
import uvloop

from benchmarks.measure import Host
from benchmarks.registry import Pod
from meshq.core.registry.instances import InstanceState
from meshq.interfaces import StoreUnavailableError
from meshq.redis.remote import RemoteRedis
from meshq.registry.redis.registry import RedisRegistry
from meshq.runtime.tasks import BackgroundTasks
from meshq.store.client import RedisStore
from tests.fault.support.deployment import wait_seconds
from tests.support.servers.redis_sets import MASTER, RedisNode, SentinelDeployment, redis_sentinel

PODS_PER_SERVICE = 5
QUIET_SECONDS = 15
FAULT_SECONDS = 45
SAMPLE_SECONDS = 0.25
WRITE_INTERVAL_SECONDS = 5
STARTING_CLIENTS = 10
TIME_SLICE_SECONDS = 0.004


class ClientHistory(NamedTuple):
    """Times are monotonic."""

    writes: list[tuple[float, float]]
    """The start and the end of each successful write."""
    last_failure_at: float
    """When the store, the heartbeats or the registry watch last lacked Redis."""

    def find_first_write(self, after: float) -> float:
        return next((ended_at for started_at, ended_at in self.writes if started_at > after), math.inf)


class Client:
    """One process's connections to Redis."""

    def __init__(self, url: str, tls: ssl.SSLContext, number: int) -> None:
        endpoint = RemoteRedis(url, tls=lambda: tls)
        service = f"service-{number // PODS_PER_SERVICE}"
        self._pod = Pod(RedisRegistry(endpoint, "bench"), number, service, [service], InstanceState.READY)
        self._store = RedisStore(endpoint, "bench")
        self.writes: list[tuple[float, float]] = []
        self._has_write_failed = False
        self._tasks = BackgroundTasks()

    async def start(self) -> None:
        await self._pod.register()
        await self._pod.watch()
        self._tasks.start(self._write(), "write to the store")

    async def close(self) -> None:
        await self._tasks.close()
        await self._pod.close()
        await self._store.close()

    @property
    def lacks_redis(self) -> bool:
        return self._has_write_failed or bool(self._pod.registration.error) or self._pod.watcher.snapshot.stale

    async def _write(self) -> None:
        while True:
            await asyncio.sleep(random.uniform(0.5, 1.5) * (1 if self._has_write_failed else WRITE_INTERVAL_SECONDS))
            started_at = time.monotonic()
            try:
                await self._store.leases.acquire_lease(self._pod.id, "owner", 60)
                self.writes.append((started_at, time.monotonic()))
                self._has_write_failed = False
            except StoreUnavailableError:
                self._has_write_failed = True


async def run_clients(url: str, ca: str, numbers: range, started: Queue[int], stop: Queue[None]) -> list[ClientHistory]:
    tls = ssl.create_default_context(cadata=ca)
    clients = [Client(url, tls, number) for number in numbers]
    for first in range(0, len(clients), STARTING_CLIENTS):
        await asyncio.gather(*(client.start() for client in clients[first : first + STARTING_CLIENTS]))
    gc.freeze()
    gc.disable()  # a collection would stall all clients together
    started.put(os.getpid())
    last_failures = [0.0] * len(clients)
    while stop.empty():
        await asyncio.sleep(SAMPLE_SECONDS)
        now = time.monotonic()
        last_failures = [now if client.lacks_redis else at for client, at in zip(clients, last_failures, strict=True)]
    await asyncio.gather(*(client.close() for client in clients))
    return [ClientHistory(client.writes, at) for client, at in zip(clients, last_failures, strict=True)]


def run_worker(url: str, ca: str, numbers: range, started: Queue[int], stop: Queue[None]) -> list[ClientHistory]:
    logging.disable(logging.WARNING)  # every client logs the outage
    return uvloop.run(run_clients(url, ca, numbers, started, stop))


def read_usage(node: RedisNode) -> tuple[float, int]:
    """Return a server's CPU time in seconds, and the number of connections that it has accepted."""
    with node.client() as client:
        info = client.info()
    return info["used_cpu_user"] + info["used_cpu_sys"], info["total_connections_received"]


@contextmanager
def throttled(nodes: Iterable[RedisNode], scale: int) -> Iterator[None]:
    """Let each process run for only one of every `scale` time slices."""
    pids = []
    for node in nodes:
        with node.client() as client:
            pids.append(client.info("server")["process_id"])
    stop = threading.Event()

    def throttle() -> None:
        while scale > 1 and not stop.wait(TIME_SLICE_SECONDS):
            for pid in pids:
                os.kill(pid, signal.SIGSTOP)
            time.sleep((scale - 1) * TIME_SLICE_SECONDS)
            for pid in pids:
                os.kill(pid, signal.SIGCONT)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def measure_phase(name: str, seconds: float, nodes: dict[str, RedisNode], worker_pids: list[int]) -> None:
    client_cpu_before = sum(map(Host.cpu_seconds, worker_pids))
    usage_before = {role: read_usage(node) for role, node in nodes.items()}
    wait_seconds(seconds)
    for role, node in nodes.items():
        cpu_before, connections_before = usage_before[role]
        cpu_after, connections_after = read_usage(node)
        print(f"| {name} | {role} | {cpu_after - cpu_before:.2f} | {connections_after - connections_before:,} |")
    client_cpu_after = sum(map(Host.cpu_seconds, worker_pids))
    print(f"| {name} | All clients | {client_cpu_after - client_cpu_before:.2f} | |")


def fail_over(redis: SentinelDeployment, worker_pids: list[int], scale: int) -> float:
    """Freeze the primary's pod, print the others' load, and return the monotonic time of the fault."""
    primary = redis.master
    nodes = {f"Server {number}": server for number, server in enumerate(redis.replicas, start=1)}
    nodes |= {f"Sentinel {number}": redis.get_sentinel(server) for number, server in enumerate(redis.replicas, start=1)}
    print("| Phase | Process | CPU, s | New connections |\n|---|---|--:|--:|")
    measure_phase(f"{QUIET_SECONDS} quiet seconds", QUIET_SECONDS, nodes, worker_pids)
    primary.process.pause()
    redis.get_sentinel(primary).process.pause()
    failed_at = time.monotonic()
    with throttled(nodes.values(), scale):
        measure_phase(f"{FAULT_SECONDS} s from the fault", FAULT_SECONDS, nodes, worker_pids)
    with nodes["Sentinel 1"].client() as client:
        epoch = client.sentinel_master(MASTER)["config-epoch"]
        memory = client.info().get("used_memory_rss")
    print(f"\nElections: {epoch}" + (f". A Sentinel's memory: {memory / 2**20:.0f} MiB" if memory else ""))
    return failed_at


def print_times(name: str, seconds: list[float]) -> None:
    late_count = sum(each >= FAULT_SECONDS for each in seconds)
    print(
        f"{name}: {min(seconds):.1f} to {max(seconds):.1f} s after the fault, median {statistics.median(seconds):.1f} s. "
        f"Not within {FAULT_SECONDS} s: {late_count:,} of {len(seconds):,} clients"
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.failover", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--clients", type=int, default=1000)
    parser.add_argument("--scale", type=int, default=1, help="divides the clients and each server's CPU time")
    arguments = parser.parse_args()
    client_count = arguments.clients // arguments.scale
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))  # the servers inherit it
    worker_count = os.cpu_count() or 1
    authority = trustme.CA()
    ca = authority.cert_pem.bytes().decode()
    context = multiprocessing.get_context("spawn")
    with (
        redis_sentinel(replica_count=2, down_after_ms=3000, authority=authority) as redis,
        context.Manager() as manager,
        ProcessPoolExecutor(worker_count, context) as workers,
    ):
        started = manager.Queue()
        stop = manager.Queue()
        shares = [range(first, client_count, worker_count) for first in range(worker_count)]
        results = [workers.submit(run_worker, redis.url, ca, numbers, started, stop) for numbers in shares]
        try:
            worker_pids = [started.get(timeout=120) for _ in shares]
            failed_at = fail_over(redis, worker_pids, arguments.scale)
        finally:
            stop.put(None)
        histories = [history for result in results for history in result.result()]
    print_times("First write", [history.find_first_write(after=failed_at) - failed_at for history in histories])
    print_times("Last failure", [history.last_failure_at - failed_at for history in histories])


if __name__ == "__main__":
    main()
