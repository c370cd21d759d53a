"""`make bench SUITE=idle`: measure what idle services cost the broker.

The benchmark starts three RabbitMQ nodes with the configuration in broker-config/, and measures them three times: with
the shared topology only, with one instance of each service, and with two. The differences are the cost of a service and
of an instance, from which docs/operate/size-servers.md derives its sizing formula.

The sidecars are real, but share one process for each step. They read MESHQ_* variables, such as MESHQ_DURABLE=0.
"""

import argparse
import asyncio
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

import uvloop

from benchmarks.echo import Echo
from benchmarks.measure import Host, python_command
from meshq import backends
from meshq.core.acl.definitions import topology_definitions
from meshq.core.protocol.declarations import shared_topology
from meshq.runtime.clock import SystemClock
from meshq.settings import with_instance_defaults
from meshq.settings.loader import load_sidecar_settings
from meshq_sidecar.app import Sidecar
from tests.support.servers import rabbitmq, redis
from tests.support.servers.processes import LOOPBACK, ServerUnavailableError, free_port

SETTLE_SECONDS = 40
"""Time for new sidecars to finish the frequent queue checks that follow their declarations."""


@dataclass(frozen=True)
class Usage:
    """The resources that the whole cluster uses."""

    queues: int
    channels: int
    connections: int
    millicores: float
    megabytes: float


async def run_sidecars(broker_url: str, registry_url: str, services: int) -> None:
    """Run one sidecar for each service, all with the same app, until the process is terminated."""
    app = await asyncio.get_running_loop().create_server(Echo, LOOPBACK, 0)
    sidecars = []
    for number in range(services):
        settings, _ = load_sidecar_settings(
            {
                **os.environ,
                "MESHQ_BROKER_URL": broker_url,
                "MESHQ_REGISTRY_URL": registry_url,
                "MESHQ_SERVICE": f"service-{number}",
                "MESHQ_SERVICE_VERSION": "1.0.0",
                "MESHQ_APP_PORT": str(app.sockets[0].getsockname()[1]),
                **{f"MESHQ_{name}": str(free_port()) for name in ("PORT", "ADMIN_PORT", "DNS_PORT")},
            }
        )
        settings, clock = with_instance_defaults(settings), SystemClock()
        tls_files = (settings.tls_ca, settings.tls_cert, settings.tls_key)
        # Each service has its own part of the registry: one process cannot keep a full snapshot for every sidecar.
        sidecar = Sidecar(
            settings,
            backends.create_broker(broker_url, settings.instance, settings.service, clock, tls_files),
            *backends.create_registry_and_store(registry_url, settings.service, clock, tls_files),
            clock,
        )
        await sidecar.start()
        sidecars.append(sidecar)
        await asyncio.sleep(0.23)  # real pods start at different times, so their timers do not fire together
    print("ready", flush=True)
    await asyncio.Event().wait()


@contextmanager
def start_servers() -> Iterator[tuple[rabbitmq.Cluster, str, str]]:
    """Yield a cluster that has the shared topology, the broker URL and the registry URL."""
    script, redis_binary = rabbitmq.find_installed(), redis.find_installed()
    if script is None or redis_binary is None:
        raise ServerUnavailableError(
            "the benchmark needs an installed RabbitMQ and Redis: run `make test` to install them"
        )
    with rabbitmq.local_cluster(script, is_tuned=False) as cluster, redis.local_redis(redis_binary) as registry:
        vhost = cluster.new_vhost()
        cluster.management.import_definitions(vhost, topology_definitions(shared_topology(), vhost))
        yield cluster, cluster.url(vhost), registry.url


def measure(cluster: rabbitmq.Cluster, seconds: float) -> Usage:
    threading.Event().wait(SETTLE_SECONDS)
    pids = Host.server_pids()
    cpu_before = sum(map(Host.cpu_seconds, pids))
    threading.Event().wait(seconds)
    millicores = (sum(map(Host.cpu_seconds, pids)) - cpu_before) / seconds * 1000
    megabytes = sum(map(Host.rss_mb, pids))
    totals = cluster.management.request("GET", "overview")["object_totals"]
    return Usage(totals["queues"], totals["channels"], totals["connections"], millicores, megabytes)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--services", type=int, default=50)
    parser.add_argument("--seconds", type=float, default=60, help="duration of each measurement")
    arguments = parser.parse_args()
    with ExitStack() as stack:
        cluster, broker_url, registry_url = stack.enter_context(start_servers())
        print(f"RabbitMQ {cluster.management.request('GET', 'overview')['rabbitmq_version']}, total of three nodes\n")
        print("| Services | Instances | Queues | Channels | Connections | CPU (millicores) | Memory (MB) |")
        print("|---|---|---|---|---|---|---|")
        for replicas in range(3):
            services = arguments.services if replicas else 0
            if services:
                command = python_command("benchmarks.idle", "sidecars", broker_url, registry_url, str(services))
                stack.enter_context(Host.start_process(command, ready_line="ready"))
            usage = measure(cluster, arguments.seconds)
            print(
                f"| {services} | {services * replicas} | {usage.queues} | {usage.channels} | {usage.connections} "
                f"| {usage.millicores:.0f} | {usage.megabytes:.0f} |",
                flush=True,
            )


if __name__ == "__main__":
    if sys.argv[1:2] == ["sidecars"]:
        uvloop.run(run_sidecars(sys.argv[2], sys.argv[3], int(sys.argv[4])))
    else:
        main()
