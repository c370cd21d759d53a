"""`make bench SUITE=registry`: load a dedicated Redis server with simulated sidecars that use the real registry adapter.

All sidecars send a heartbeat with their load every 5 s (+-10 %). There are three phases: heartbeats only; all sidecars
also watch the registry while nothing changes; and one instance changes state every few seconds. The benchmark measures
Redis CPU and memory, heartbeat latency, and the delay until each watcher has the new snapshot.

The sidecars are simulated in a few processes that share the cores with Redis, so the latencies include the simulators'
own event-loop lag. That lag is measured and reported too. To keep it low, the sidecars of a process share a decoder and
use cheaper connections than redis-py's (see registry_light.py; --library uses redis-py's). Every command is still sent
and every reply read.

Redis runs with broker-config/redis.conf, the append-only file enabled, and a `maxclients` high enough for all
connections.
"""

import argparse
import asyncio
import contextlib
import json
import resource
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from itertools import pairwise
from pathlib import Path
from typing import Any

import redis
import uvloop

from benchmarks import registry_report
from benchmarks.measure import Host
from benchmarks.registry_load import MESH, build_instance
from benchmarks.registry_report import Phase, Result, StateChange, percentile
from meshq.core.registry.instances import InstanceLoad, InstanceState
from meshq.interfaces import RegistryUnavailableError
from meshq.registry.redis.registry import RedisRegistry
from tests.support.servers import redis as servers
from tests.support.servers.processes import ServerUnavailableError

RESULTS_DIR = Path(__file__).parent / "results"
CONNECTIONS_PER_SIDECAR = 2
"""One connection for commands, and one that blocks waiting for changes."""
SPARE_CONNECTIONS = 500
SETTLE_SECONDS = 6.0
"""Pause before a phase is measured. Longer than the heartbeat interval."""


class SimulatorProcess:
    """One process of simulated sidecars."""

    def __init__(self, process: "subprocess.Popen[str]") -> None:
        self._process = process

    def send_command(self, command: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(command + "\n")
        self._process.stdin.flush()

    def read_response(self) -> str:
        assert self._process.stdout is not None
        line = self._process.stdout.readline().strip()
        if not line:
            raise RuntimeError("a simulator process exited unexpectedly")
        return line


def send_to_all(simulations: Sequence[SimulatorProcess], command: str) -> list[str]:
    """Send a command to all simulators, and return their responses."""
    for simulation in simulations:
        simulation.send_command(command)
    return [simulation.read_response() for simulation in simulations]


@contextmanager
def start_simulator(url: str, first: int, count: int, services: int, use_redis_py: bool) -> Iterator[SimulatorProcess]:
    options = ["--first", str(first), "--count", str(count), "--services", str(services), *["--library"] * use_redis_py]
    process = subprocess.Popen(
        [sys.executable, "-m", "benchmarks.registry_load", url, *options],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    simulation = SimulatorProcess(process)
    try:
        if simulation.read_response() != "ready":
            raise RuntimeError("a simulator process did not start")
        yield simulation
        simulation.send_command("stop")
        process.wait(60)
    finally:
        process.kill()
        process.communicate()


# --- measuring --------------------------------------------------------------------------------------------------------


def measure(arguments: argparse.Namespace) -> Result:
    redis_binary = servers.find_installed()
    if redis_binary is None:
        raise ServerUnavailableError(
            "the benchmark needs an installed Redis, to start a dedicated server: run `make test` to install it"
        )
    with ExitStack() as stack:
        server = stack.enter_context(servers.local_redis(redis_binary))
        client = stack.enter_context(redis.Redis.from_url(server.url, socket_timeout=60))
        _configure_redis(client, arguments.instances)
        memory_before = client.info("memory")
        shares = [range(arguments.instances)[n :: arguments.processes] for n in range(arguments.processes)]
        offsets = [sum(len(share) for share in shares[:n]) for n in range(len(shares))]
        simulations = [
            stack.enter_context(start_simulator(server.url, first, len(share), arguments.services, arguments.library))
            for first, share in zip(offsets, shares, strict=True)
        ]
        started_at = time.monotonic()
        send_to_all(simulations, "register")
        registration_seconds = time.monotonic() - started_at
        print_progress(f"{arguments.instances} instances registered in {registration_seconds:.1f} s")

        def run_phase(name: str, during: Callable[[], list[StateChange]] = list) -> Phase:
            result = _measure_phase(name, client, simulations, arguments.seconds, during)
            print_progress(str(result))
            return result

        phases = [run_phase("heartbeats")]
        memory_registered = client.info("memory")
        send_to_all(simulations, "watch")
        phases.append(run_phase("watching"))
        phases.append(
            run_phase(
                "changes",
                lambda: uvloop.run(_make_changes(server.url, arguments.services, arguments.changes, arguments.every)),
            )
        )
        memory_watching = client.info("memory")
        return Result(
            arguments.instances,
            arguments.services,
            arguments.processes,
            registration_seconds,
            (memory_registered["used_memory_dataset"] - memory_before["used_memory_dataset"]) / arguments.instances,
            memory_watching["used_memory"] / 2**20,
            memory_watching["used_memory_rss"] / 2**20,
            memory_watching["mem_clients_normal"] / 2**20,
            client.info("clients")["connected_clients"],
            phases,
        )


def _configure_redis(client: "redis.Redis[bytes]", instances: int) -> None:
    client.config_set("appendonly", "yes")
    limit = max(10_000, CONNECTIONS_PER_SIDECAR * instances + SPARE_CONNECTIONS)
    client.config_set("maxclients", limit)


def _measure_phase(
    name: str,
    client: "redis.Redis[bytes]",
    simulations: Sequence[SimulatorProcess],
    seconds: float,
    during: Callable[[], list[StateChange]],
) -> Phase:
    time.sleep(SETTLE_SECONDS)
    send_to_all(simulations, "stats")
    before, host_before, started_at = client.info(), Host.cpu_ticks(), time.monotonic()
    changes = during()
    time.sleep(max(0.0, seconds - (time.monotonic() - started_at)))
    elapsed, after, host_after = time.monotonic() - started_at, client.info(), Host.cpu_ticks()
    all_stats: list[dict[str, Any]] = [json.loads(line) for line in send_to_all(simulations, "stats")]
    total, stolen = (b - a for a, b in zip(host_before, host_after, strict=True))
    heartbeat_latencies = sorted(ms for stats in all_stats for ms in stats["heartbeatMs"])
    loop_lags = sorted(ms for stats in all_stats for ms in stats["loopLagMs"])
    observations = [(revision, at) for stats in all_stats for revision, at in stats["observations"]]
    return Phase(
        name,
        elapsed,
        sum(after[key] - before[key] for key in ("used_cpu_user", "used_cpu_sys")) / elapsed,
        sum(stats["cpu"] for stats in all_stats) / elapsed,
        (after["total_commands_processed"] - before["total_commands_processed"]) / elapsed,
        (after["total_net_output_bytes"] - before["total_net_output_bytes"]) / elapsed / 1e6,
        len(heartbeat_latencies) / elapsed,
        percentile(heartbeat_latencies, 50),
        percentile(heartbeat_latencies, 99),
        percentile(loop_lags, 50),
        percentile(loop_lags, 99),
        sum(stats["snapshots"] for stats in all_stats) / elapsed,
        dict(sum((Counter(stats["errors"]) for stats in all_stats), Counter[str]())),
        100 * stolen / (total or 1),
        [
            _propagation_delays(change, following, observations)
            for change, following in pairwise([*changes, None])
            if change
        ],
    )


def _propagation_delays(
    change: StateChange, following: StateChange | None, observations: Sequence[tuple[int, float]]
) -> list[float]:
    """Return the sorted delays, in milliseconds, until each watcher had a snapshot with this change.

    Watchers that first received it together with the following change are omitted.
    """
    return sorted(
        (at - change.started_at) * 1000
        for revision, at in observations
        if revision >= change.revision and (following is None or revision < following.revision)
    )


async def _make_changes(url: str, services: int, count: int, interval: float) -> list[StateChange]:
    """Change the state of an extra instance `count` times. A change that times out is omitted from the result."""
    registry = RedisRegistry(url, MESH)
    instance = build_instance(1000 * services, services)
    changes: list[StateChange] = []
    try:
        generation: int | None = None
        for number in range(count):
            await asyncio.sleep(interval)
            with contextlib.suppress(RegistryUnavailableError):
                if (
                    generation is None
                    or await registry.heartbeat(instance.service, instance.id, generation, InstanceLoad()) is None
                ):
                    generation = await registry.register(instance)
                    await asyncio.sleep(interval)
                before = await registry.wait_for_change(-1, 0)
                started_at = time.monotonic()
                await registry.set_state(
                    instance.service,
                    instance.id,
                    generation,
                    (InstanceState.UNHEALTHY, InstanceState.READY)[number % 2],
                )
                revision = await registry.wait_for_change(before, 0)
                if revision != before:
                    changes.append(StateChange(started_at, revision))
        await asyncio.sleep(interval)
        return changes
    finally:
        await registry.close()


# --- the command ------------------------------------------------------------------------------------------------------


def main() -> None:
    arguments = _parse_arguments()
    _raise_open_file_limit(arguments.instances)
    result = measure(arguments)
    RESULTS_DIR.mkdir(exist_ok=True)
    file = RESULTS_DIR / f"registry-{time.strftime('%Y%m%d-%H%M%S')}.json"
    file.write_text(json.dumps(asdict(result), indent=1))
    print(registry_report.format_table(result))
    print(f"\nwritten to {file.relative_to(Path.cwd()) if file.is_relative_to(Path.cwd()) else file}")


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.registry", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--instances", type=int, default=5000)
    parser.add_argument("--services", type=int, default=100)
    parser.add_argument("--processes", type=int, default=2, help="number of simulator processes")
    parser.add_argument("--library", action="store_true", help="use redis-py connections in the simulators")
    parser.add_argument("--seconds", type=float, default=30.0, help="minimum duration of each phase")
    parser.add_argument("--changes", type=int, default=8)
    parser.add_argument("--every", type=float, default=8.0, help="seconds between two changes")
    arguments = parser.parse_args()
    if not 1 <= arguments.processes <= arguments.instances:
        parser.error("--processes must be between 1 and --instances")
    return arguments


def _raise_open_file_limit(instances: int) -> None:
    """Raise this process's open file limit, which the Redis server inherits."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = CONNECTIONS_PER_SIDECAR * instances + 2 * SPARE_CONNECTIONS
    if soft < needed:
        if hard not in (resource.RLIM_INFINITY,) and hard < needed:
            raise SystemExit(f"{needed} open files are needed and {hard} are allowed: raise the limit (ulimit -n)")
        resource.setrlimit(resource.RLIMIT_NOFILE, (needed, hard))


def print_progress(message: str) -> None:
    print(message, file=sys.stderr, flush=True)


if __name__ == "__main__":
    main()
