"""`make bench SUITE=registry`: measure what each pod costs Redis, at several mesh sizes.

Every pod runs the sidecar's real `RegistryWatcher`, `Registration` and Redis adapter against a real Redis. All pods
share one process, so they use a minimal Redis client instead of redis-py (registry_client.py), and a large mesh runs in
slow motion: all timers, timeouts and leases are stretched by the same factor. The results are per second of the pods'
time. They show how much CPU Redis needs, but not how it behaves without that much.

The mesh is one namespace with a capture table. Each service calls four random others, and one that all of them call.
"""

import argparse
import asyncio
import gc
import json
import logging
import math
import random
import resource
import time
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import redis

from benchmarks.registry_client import LightRedisConnection, Network
from meshq.core.names import Version
from meshq.core.registry.capture import TABLE_PREFIX, CaptureCaller, CaptureTable, ServicePort
from meshq.core.registry.instances import LEASE_TTL_MS, Instance, InstanceLoad, InstanceState
from meshq.core.registry.load_reports import InboundStats, LoadReport, OutboundStats
from meshq.core.registry.scope import Scope
from meshq.messaging.discovery.topic_usage import TopicUsage
from meshq.redis.remote import RemoteRedis
from meshq.registry.redis.registry import RedisRegistry
from meshq.runtime.clock import SystemClock
from meshq.runtime.tasks import BackgroundTasks, noop
from meshq_sidecar.membership.current_version import CurrentVersionWriter
from meshq_sidecar.membership.registration import Registration
from meshq_sidecar.membership.watcher import RESYNC_INTERVAL_SECONDS, RegistryWatcher
from tests.support.servers import redis as servers

RESULTS_DIR = Path(__file__).parent / "results"
SERVICES_PER_POD = 300 / 2000
RANDOM_CALLEES = 4
PODS_IN_REAL_TIME = 1250
"""How many pods one process can run without slow motion."""
ROLLOUT_SECONDS = 15.0
ROLLOUT_SHARE = 0.02
"""The share of all pods that a rollout replaces. At this pace, the whole mesh would take 12.5 minutes."""
OUTAGE_SECONDS = LEASE_TTL_MS / 1000 + 1
RECOVERY_TIMEOUT_SECONDS = 60.0
STARTING_PODS = 50
"""How many pods start at the same time."""


class Measurement(NamedTuple):
    pods: int
    slowdown: int
    phase: str
    seconds: float
    """The duration in the pods' time."""
    redis_cpu_seconds: float
    sent_bytes: int

    def __str__(self) -> str:
        pod_seconds = self.pods * self.seconds
        return (
            f"| {self.pods:,} | {self.slowdown} | {self.phase} | {self.seconds:.1f} | {self.redis_cpu_seconds:.2f} "
            f"| {1e6 * self.redis_cpu_seconds / pod_seconds:,.0f} | {self.sent_bytes / pod_seconds:,.0f} |"
        )


HEADER = (
    "| Pods | Slowdown | Phase | Duration, s | Redis CPU, s | µs per pod and second | Bytes per pod and second |\n"
    "|--:|--:|---|--:|--:|--:|--:|"
)


class SlowMotionLoop(asyncio.SelectorEventLoop):
    def __init__(self, slowdown: int) -> None:
        super().__init__()
        self._slowdown = slowdown

    def time(self) -> float:
        return time.monotonic() / self._slowdown


class LoopClock(SystemClock):
    def monotonic(self) -> float:
        return asyncio.get_running_loop().time()


def connect(network: Network) -> RedisRegistry:
    registry = RedisRegistry(RemoteRedis(network.url), "bench", ttl_ms=LEASE_TTL_MS * network.slowdown)
    registry._script_runner.connection = LightRedisConnection(network)
    registry._blocking_runner.connection = LightRedisConnection(network)
    return registry


class Pod:
    """The parts of a sidecar that use the registry."""

    def __init__(
        self, registry: RedisRegistry, number: int, service: str, callees: list[str], state: InstanceState
    ) -> None:
        self.id = f"pod-6d4cf56db6-{number:05d}"
        self._registry = registry
        self._tasks = BackgroundTasks()
        address = f"10.0.{number // 256}.{number % 256}"
        instance = Instance(
            service=service,
            id=self.id,
            version=Version(1, 0, 0),
            majors=(1,),
            state=state,
            address=f"{address}:3600",
            metadata={"zone": f"zone-{number % 3}", "node": f"node-{number % 200}", "commit": f"{number:040x}"},
            endpoints={"http": f"{address}:8080"},
        )
        report = LoadReport(
            inbound_stats={f"{service}.v1": InboundStats(busy_seconds=1300.0, handled=100_000, failed=7)},
            outbound_stats={f"{callee}.v1": OutboundStats(sent=100_000, pending_calls=2) for callee in callees},
        )
        clock = LoopClock()
        scope = Scope(frozenset({service, *callees}), table_prefix=TABLE_PREFIX)
        self.watcher = RegistryWatcher(self._registry, clock, cache=None, own_service=service, initial_scope=scope)
        self.registration = Registration(
            registry=self._registry,
            clock=clock,
            instance=instance,
            get_load=lambda: InstanceLoad(random.randrange(16), 16),
            build_load_report=lambda: report,
            topic_usage=TopicUsage(),
            current_version_writer=CurrentVersionWriter(self._registry, clock, service, self.id, noop),
            on_fenced=noop,
        )

    async def register(self) -> None:
        self._tasks.start(self.registration.run(), "send heartbeats")
        await wait_until(lambda: self.registration.was_registered, interval=0.01)

    async def watch(self) -> None:
        self._tasks.start(self.watcher.watch(), "watch the registry")
        await self.watcher.first_read_attempted.wait()

    async def close(self) -> None:
        await self._tasks.close()
        await self._registry.close()


async def wait_until(condition: Callable[[], bool], interval: float = 0.5) -> None:
    async with asyncio.timeout(RECOVERY_TIMEOUT_SECONDS):
        while not condition():  # noqa: ASYNC110 - thousands of pods have no common event
            await asyncio.sleep(interval)


class Fleet:
    """All pods, and the controller that writes their capture table."""

    def __init__(self, network: Network, size: int) -> None:
        self.services = [f"service-{number}_prod" for number in range(round(size * SERVICES_PER_POD))]
        self.controller = connect(network)
        self._network = network
        self._numbers = count()
        rng = random.Random(0)
        self._callees = {name: [self.services[0], *rng.sample(self.services, RANDOM_CALLEES)] for name in self.services}
        self._pods: dict[str, list[Pod]] = {name: [] for name in self.services}
        for number in range(size):
            self._add_pod(self.services[number % len(self.services)], InstanceState.READY)

    def _add_pod(self, service: str, state: InstanceState) -> Pod:
        pod = Pod(connect(self._network), next(self._numbers), service, self._callees[service], state)
        self._pods[service].append(pod)
        return pod

    def list_pods(self) -> list[Pod]:
        return [pod for pods in self._pods.values() for pod in pods]

    async def for_each_pod(self, step: Callable[[Pod], Awaitable[None]]) -> None:
        pods = self.list_pods()
        for first in range(0, len(pods), STARTING_PODS):
            await asyncio.gather(*map(step, pods[first : first + STARTING_PODS]))

    async def write_table(self) -> None:
        ports = tuple(
            ServicePort(
                name=service.partition("_")[0],
                port=80,
                service=service,
                addresses=(f"10.96.{number // 256}.{number % 256}",),
                selector=(("app", service),),
                target_port="http",
                ready=frozenset(pod.id for pod in self._pods[service]),
            )
            for number, service in enumerate(self.services)
        )
        callers = tuple(CaptureCaller(service=service) for service in self.services)
        await self.controller.put_capture_table(f"{TABLE_PREFIX}bench_prod", CaptureTable(ports=ports, callers=callers))

    async def roll_out(self, services: list[str]) -> None:
        """Replace the services' pods one by one, all services in parallel."""
        rollouts = asyncio.gather(*map(self._replace_pods, services))
        while not rollouts.done():
            await asyncio.sleep(1)
            await self.write_table()
        await rollouts
        await wait_until(self.is_consistent)

    async def _replace_pods(self, service: str) -> None:
        old_pods = list(self._pods[service])
        step_seconds = ROLLOUT_SECONDS / len(old_pods) / 2
        for old in old_pods:
            new = self._add_pod(service, InstanceState.STARTING)
            await asyncio.gather(new.register(), new.watch(), asyncio.sleep(step_seconds * random.uniform(0.5, 1.5)))
            new.registration.set_state(InstanceState.READY)
            old.registration.set_state(InstanceState.DRAINING)
            await asyncio.sleep(step_seconds)
            self._pods[service].remove(old)
            await old.registration.deregister()
            await old.close()

    def is_consistent(self) -> bool:
        """Return whether every pod is registered, and sees exactly the current pods of its callees as ready."""
        for service, pods in self._pods.items():
            expected = {pod.id for callee in self._callees[service] for pod in self._pods[callee]}
            for pod in pods:
                snapshot = pod.watcher.snapshot
                instances = [each for callee in self._callees[service] for each in snapshot.get_instances(callee)]
                ready = {each.id for each in instances if each.state is InstanceState.READY}
                if pod.registration.error or snapshot.stale or ready != expected:
                    return False
        return True


async def measure(network: Network, client: Any, size: int) -> list[Measurement]:
    clock = asyncio.get_running_loop().time
    measurements = []

    async def run_phase(name: str, phase: Awaitable[None]) -> None:
        before = client.info()
        started_at = clock()
        await phase
        after = client.info()
        measurement = Measurement(
            pods=size,
            slowdown=network.slowdown,
            phase=name,
            seconds=clock() - started_at,
            redis_cpu_seconds=sum(after[key] - before[key] for key in ("used_cpu_user", "used_cpu_sys")),
            sent_bytes=after["total_net_output_bytes"] - before["total_net_output_bytes"],
        )
        measurements.append(measurement)
        print(measurement, flush=True)

    async def disconnect(seconds: float) -> None:
        network.is_up = False
        client.client_kill_filter(_type="normal")
        await asyncio.sleep(seconds)
        network.is_up = True

    fleet = Fleet(network, size)
    try:
        await fleet.write_table()
        await fleet.for_each_pod(Pod.register)
        await run_phase("first read", fleet.for_each_pod(Pod.watch))
        await run_phase("quiet", asyncio.sleep(1.2 * RESYNC_INTERVAL_SECONDS))
        await run_phase("rollout", fleet.roll_out(fleet.services[-math.ceil(ROLLOUT_SHARE * len(fleet.services)) :]))
        await run_phase("rollout of the common callee", fleet.roll_out(fleet.services[:1]))
        await disconnect(seconds=2)
        await run_phase("reconnection", wait_until(fleet.is_consistent))
        await disconnect(OUTAGE_SECONDS)
        await run_phase("reconnection with expired leases", wait_until(fleet.is_consistent))
    finally:
        await fleet.for_each_pod(Pod.close)
        await fleet.controller.close()
    return measurements


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.registry", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--pods", type=int, nargs="+", default=[500, 2000, 5000], help="the mesh sizes, from 50 on")
    arguments = parser.parse_args()
    executable = servers.find_installed()
    if executable is None:
        raise SystemExit("the benchmark needs an installed Redis: run `make test` to install it")
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed_files = 2 * max(arguments.pods) + 1000
    if 0 <= max_files < needed_files:
        raise SystemExit(f"{needed_files} open files are needed and {max_files} are allowed: raise `ulimit -n`")
    resource.setrlimit(resource.RLIMIT_NOFILE, (needed_files, max_files))  # Redis inherits it
    logging.disable(logging.WARNING)  # every pod logs each outage
    gc.set_threshold(50_000, 10, 1_000_000)  # a full collection would stall all pods together

    print(HEADER)
    measurements = []
    for size in arguments.pods:
        slowdown = math.ceil(size / PODS_IN_REAL_TIME)
        with (
            servers.local_redis(executable, {"appendonly": "yes"}) as server,
            redis.Redis.from_url(server.url, socket_timeout=60) as client,
            asyncio.Runner(loop_factory=partial(SlowMotionLoop, slowdown)) as runner,
        ):
            measurements += runner.run(measure(Network(server.url, slowdown), client, size))
    RESULTS_DIR.mkdir(exist_ok=True)
    file = RESULTS_DIR / f"registry-{time.strftime('%Y%m%d-%H%M%S')}.json"
    file.write_text(json.dumps([measurement._asdict() for measurement in measurements], indent=1))
    print(f"\nwritten to {file}")


if __name__ == "__main__":
    main()
