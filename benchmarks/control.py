"""`make bench SUITE=control`: measure `meshq signals`, the control API and `meshq queues` in a large mesh.

Those components, Redis and one RabbitMQ node are real. The pods are not: each is a registry record with heartbeats and
generated load reports, and an empty reply queue. The broker therefore has few connections, and carries no messages.
"""

import argparse
import asyncio
import json
import os
import random
import re
import subprocess
import time
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice

import pika
import uvloop

from benchmarks.measure import Host, python_command
from meshq import backends
from meshq.core import names
from meshq.core.protocol import declarations, topology
from meshq.core.registry.instances import Instance, InstanceLoad, InstanceState
from meshq.core.registry.load_reports import InboundStats, LoadReport, OutboundStats
from meshq.core.registry.request_stats import (
    MAX_SERIES,
    InboundKey,
    RequestStats,
    SeriesKey,
    StatsWindow,
    encode_window,
)
from meshq.interfaces import Registry, RegistryUnavailableError
from meshq.runtime.clock import SystemClock
from meshq.runtime.tls import SYSTEM_TLS_FILES
from tests.support.processes.pods import http_request
from tests.support.servers import rabbitmq, redis
from tests.support.servers.processes import LOOPBACK, ServerUnavailableError, free_port, is_listening, wait_for

CALLEES_PER_SERVICE = 5
HISTOGRAM_BUCKETS = range(20, 36)
"""Latencies from 3 to 43 ms."""
WARMUP_SECONDS = 15
HEARTBEAT_SECONDS = 10
"""Twice a sidecar's interval, so that the generated pods leave CPU time for the measured components."""
LEASE_MS = 60_000


@dataclass
class Service:
    name: str
    callees: list[Service] = field(default_factory=list)
    series: dict[SeriesKey, RequestStats] = field(default_factory=dict)

    @property
    def topic(self) -> str:
        return names.topic_name(self.name, major=1)


def generate_services(count: int) -> list[Service]:
    """Return services in one namespace. Each calls earlier ones, and the first few have most of the callers."""
    generator = random.Random(0)
    services = [Service(names.qualify(f"service-{number}", "shop")) for number in range(count)]
    for number, service in enumerate(services[1:], start=1):
        weights = [1 / (rank + 1) for rank in range(number)]
        service.callees = generator.choices(services[:number], weights, k=CALLEES_PER_SERVICE)
        for callee in service.callees:
            histogram = dict.fromkeys(HISTOGRAM_BUCKETS, generator.randint(1, 20))
            callee.series[InboundKey(topic=callee.topic, caller=service.name, event="")] = RequestStats(
                requests=sum(histogram.values()), latency=histogram, queue_wait=histogram, processing=histogram
            )
    return services


async def run_pods(registry: Registry, service: Service, pod_count: int) -> None:
    """Register the pods of one service, and send their heartbeats until cancelled."""
    await asyncio.sleep(random.uniform(0, HEARTBEAT_SECONDS))
    version = names.parse_version("1.0.0")
    generations = {}
    for number in range(pod_count):
        instance = Instance(
            service.name, f"pod-{number}", version, majors=(1,), state=InstanceState.READY, ttl_ms=LEASE_MS
        )
        generations[instance.id] = await registry.register(instance)
    window = encode_window(StatsWindow(seconds=60, series=dict(islice(service.series.items(), MAX_SERIES))))
    handled = 0
    while True:
        handled += 100
        report = LoadReport(
            inbound_stats={
                service.topic: InboundStats(handled=handled, fast_path_calls=handled, busy_seconds=handled * 0.01)
            },
            outbound_stats={callee.topic: OutboundStats(sent=handled) for callee in service.callees},
            slots=16,
            request_stats=window,
        )
        for instance_id, generation in generations.items():
            with suppress(RegistryUnavailableError):  # a sidecar would retry too
                await registry.heartbeat(service.name, instance_id, generation, InstanceLoad(capacity=16), report)
        await asyncio.sleep(HEARTBEAT_SECONDS)


def print_cpu_and_memory(pids: dict[str, int], seconds: float) -> None:
    cpu_before = {name: Host.cpu_seconds(pid) for name, pid in pids.items()}
    time.sleep(seconds)
    for name, pid in pids.items():
        cores = (Host.cpu_seconds(pid) - cpu_before[name]) / seconds
        print(f"{name}: {cores:.2f} cores, at most {Host.rss_mb(pid, 'VmHWM'):.0f} MB")


def measure(seconds: float) -> None:
    control_port = free_port()
    signals_port = free_port()
    signals_options = ("--listen", LOOPBACK, "--http-port", str(signals_port), "--grpc-port", str(free_port()))
    with (
        Host.start_process(python_command("meshq", "control", "--port", str(control_port))) as control,
        Host.start_process(python_command("meshq", "signals", *signals_options)) as signals,
    ):
        for port in (control_port, signals_port):
            wait_for(partial(is_listening, port), 120, "the control plane")
        time.sleep(WARMUP_SECONDS)
        url = f"http://{LOOPBACK}:{control_port}"
        started_at = time.monotonic()
        table = subprocess.check_output(python_command("meshq", "queues", "--control", url))
        print(f"meshq queues: {len(table.splitlines()) - 1} rows in {time.monotonic() - started_at:.1f} s")

        started_at = time.monotonic()
        overview = http_request(control_port, "/v1/overview").body
        edge_count = len(json.loads(overview)["overview"]["calls"])
        print(
            f"first overview: {edge_count} edges, {len(overview) / 1e6:.1f} MB, {time.monotonic() - started_at:.1f} s"
        )
        print(f"the dashboard is at {url}", flush=True)
        print_cpu_and_memory({"control": control.pid, "signals": signals.pid, "broker": Host.server_pids()[0]}, seconds)

        metrics = http_request(signals_port, "/metrics").body.decode()
        durations = dict(re.findall(r"evaluation_duration_seconds_(sum|count) (\S+)", metrics))
        stale_flags = re.findall(r"signal_stale\{.*\} (\d)", metrics)
        print(f"mean evaluation: {float(durations['sum']) / float(durations['count']):.1f} s")
        print(f"stale signals: {stale_flags.count('1')} of {len(stale_flags)}")


async def run_mesh(registry_url: str, services: list[Service], pods_per_service: int, seconds: float) -> None:
    async with AsyncExitStack() as stack:
        for service in services:
            registry = backends.create_registry(registry_url, "default", SystemClock(), SYSTEM_TLS_FILES)
            stack.push_async_callback(registry.close)
            stack.callback(asyncio.create_task(run_pods(registry, service, pods_per_service)).cancel)
        await asyncio.sleep(WARMUP_SECONDS)
        await asyncio.to_thread(measure, seconds)


def declare_queues(broker_url: str, services: list[Service], pods_per_service: int) -> pika.BlockingConnection:
    """Declare the queues without their bindings, and return the connection that owns the reply queues."""
    connection = pika.BlockingConnection(pika.URLParameters(f"{broker_url}?heartbeat=0"))
    channel = connection.channel()
    for service in services:
        for queue in (
            declarations.service_topology(service.topic) + declarations.results_topology(service.name)
        ).queues:
            channel.queue_declare(queue.name, durable=True, arguments=dict(queue.arguments))
        for name in (topology.call_queue(service.topic), topology.work_queue(service.topic)):
            channel.basic_consume(name, lambda *_: None)  # otherwise the dashboard would report every service
        for number in range(pods_per_service):
            channel.queue_declare(topology.reply_queue(service.name, f"pod-{number}", epoch="1"), exclusive=True)
    return connection


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--services", type=int, default=300)
    parser.add_argument("--pods-per-service", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=30, help="duration of the CPU measurement")
    arguments = parser.parse_args()
    script = rabbitmq.find_installed()
    redis_program = redis.find_installed()
    if script is None or redis_program is None:
        raise ServerUnavailableError("the benchmark needs an installed RabbitMQ and Redis")
    with (
        rabbitmq.local_cluster(script, size=1, is_tuned=False) as cluster,
        redis.local_redis(redis_program) as registry,
    ):
        broker_url = cluster.url(cluster.new_vhost())
        os.environ.update(
            MESHQ_BROKER_URL=broker_url, MESHQ_REGISTRY_URL=registry.url, MESHQ_MANAGEMENT_URL=cluster.management_url
        )
        services = generate_services(arguments.services)
        with closing(declare_queues(broker_url, services, arguments.pods_per_service)):
            uvloop.run(run_mesh(registry.url, services, arguments.pods_per_service, arguments.seconds))


if __name__ == "__main__":
    main()
