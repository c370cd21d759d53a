"""`make bench`: compare meshq with a plain pika client (the baseline) in one run.

With --peers, other frameworks are measured too, using their own harness. The benchmark starts a dedicated three-node
RabbitMQ cluster and a Redis server.

Case groups:

- `calls`: request-reply calls through two sidecars, with HTTP at both ends
- `tracing`: the same calls with tracing off, with 1 % sampled, and with all sampled
- `gateway`: request-reply calls through `meshq gateway`, compared with a sidecar and nginx
- `durable`: accepting durable calls
- `batch`: accepting batches of events
- `drain`: delivering a backlog of events to an app
- `results`: delivering a backlog of durable calls, each of which produces a result
- `streams`: server-sent events, 1 GiB transfers and a slow reader
- `spool`: spool writes, compared with raw file writes

`--only durable,drain/mesh` selects cases by substrings of `group/case`. The baseline of each selected group always
runs.

A rate is only meaningful relative to the baseline of the same round, so the case order is shuffled in each round and
the report shows medians of ratios. Prints tables and writes JSON to benchmarks/results/.
"""

import argparse
import json
import random
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import asdict
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import uvloop

from benchmarks import durable, mesh, page, peers, report, routes, spool, stream_peers, streams
from benchmarks.measure import Host, Sample, expect_line, run_client
from benchmarks.rounds import BenchEnvironment, Case, run_rounds, select_cases
from benchmarks.vhosts import new_vhost, set_client_local_leaders
from meshq.adapters.amqp.publisher import FORCED_CONFIRM_PERIOD_SECONDS
from meshq.core.acl.definitions import topology_definitions
from meshq.core.protocol.declarations import shared_topology
from tests.support.servers import rabbitmq, redis
from tests.support.servers.nginx import running_nginx
from tests.support.servers.processes import LOOPBACK, ServerUnavailableError, free_port

RESULTS_DIR = Path(__file__).parent / "results"
CONCURRENCIES = (1, 32)
SPOOL_GROUP = "spool"
GATEWAY_REPETITIONS = 3
"""Number of short runs per round in which the gateway and its baseline alternate. The median rate is reported.

The two differ by less than the machine's speed drifts within a few seconds.
"""


def main() -> int:
    arguments = _parse_arguments()
    # Exit normally, to stop child processes and remove temporary directories.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    spool_samples = _measure_spool(arguments)
    samples, stream_rows = _measure(arguments)
    if not (samples or stream_rows or spool_samples):
        print(f"no case matches --only {arguments.only!r}", file=sys.stderr)
        return 2
    RESULTS_DIR.mkdir(exist_ok=True)
    file = RESULTS_DIR / f"bench-{time.strftime('%Y%m%d-%H%M%S')}.json"
    rows = [sample.as_json() for sample in samples] + [
        {"group": SPOOL_GROUP, **asdict(sample)} for sample in spool_samples
    ]
    rows += [{"group": streams.GROUP, **row._asdict()} for row in stream_rows]
    file.write_text(json.dumps(rows, indent=1))
    print(report.format_tables(samples))
    if stream_rows:
        print(f"\n### Streaming\n\n{streams.DESCRIPTION}\n\n{streams.format_table(stream_rows)}")
    if arguments.publish:
        page.publish(samples, stream_rows, arguments.seconds, arguments.count)
    if any(sample.group == "gateway" for sample in samples):
        print(f"\n{routes.format_result()}")
    if spool_samples:
        print(
            f"\n### Spool compared with raw append and fsync (goal: {report.SPOOL_GOAL} × raw)\n\n{spool.format_table(spool_samples)}"
        )
    print(f"\nwritten to {file.relative_to(Path.cwd()) if file.is_relative_to(Path.cwd()) else file}")
    return 0


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=5.0, help="measurement time, after a one-second warm-up")
    parser.add_argument("--count", type=int, default=20_000, help="number of messages to drain; a multiple of 100")
    parser.add_argument("--streams", type=int, default=1000, help="number of concurrent event streams")
    parser.add_argument("--transfer-mib", type=int, default=1024, help="size of the upload and the download")
    parser.add_argument("--slow-seconds", type=float, default=20.0, help="duration of the slow download")
    parser.add_argument("--peers", type=Path, help="directory of the harness that measures other frameworks")
    parser.add_argument("--no-peers", action="store_true", help="skip other frameworks even if --peers is given")
    parser.add_argument(
        "--only", default="", help="comma-separated substrings of `group/case`; each selected group's baseline runs too"
    )
    parser.add_argument(
        "--spool-folder", type=Path, help="a directory on the disk to measure (default: the temporary directory)"
    )
    parser.add_argument("--publish", action="store_true", help="regenerate the benchmarks page and the README table")
    parser.add_argument("--seed", type=int, default=7)
    arguments = parser.parse_args()
    if arguments.count < 1 or arguments.count % durable.BATCH_SIZE:
        parser.error(f"--count {arguments.count} is not a multiple of {durable.BATCH_SIZE}")
    return arguments


def _is_selected(group: str, arguments: argparse.Namespace) -> bool:
    """Return whether `--only` selects a group that has its own table, and therefore no `Case`."""
    return bool(select_cases([Case(group, report.MESH_CASE, lambda bench: iter(()))], arguments.only))


def _measure_spool(arguments: argparse.Namespace) -> list[spool.Sample]:
    """Run the spool benchmark. Call this before starting the servers, which write to the same disk."""
    if not _is_selected(SPOOL_GROUP, arguments):
        return []
    return spool.run_rounds(arguments.rounds, min(arguments.seconds, 1.0), arguments.spool_folder, arguments.seed)


def _measure(arguments: argparse.Namespace) -> tuple[list[Sample], list[streams.Row]]:
    peer_cases = [] if arguments.no_peers or arguments.peers is None else _build_peer_cases()
    cases = select_cases([*CALL_CASES, *durable.CASES, *peer_cases], arguments.only)
    stream_rounds = arguments.rounds if _is_selected(streams.GROUP, arguments) else 0
    if not cases and not stream_rounds:
        return [], []
    with _start_environment(arguments, cases) as bench:
        samples = run_rounds(cases, bench, arguments.rounds, arguments.seed)
        return samples, [row for _ in range(stream_rounds) for row in _measure_streams(bench, arguments)]


@contextmanager
def _start_environment(arguments: argparse.Namespace, cases: Sequence[Case]) -> Iterator[BenchEnvironment]:
    script, redis_binary = rabbitmq.find_installed(), redis.find_installed()
    if script is None or redis_binary is None:
        raise ServerUnavailableError(
            "the benchmarks need an installed RabbitMQ and Redis, to start dedicated servers: run `make test` to install them"
        )
    with ExitStack() as stack:
        cluster = stack.enter_context(rabbitmq.local_cluster(script))
        registry = stack.enter_context(redis.local_redis(redis_binary))
        url, harness = "", None
        if any(case in durable.CASES for case in cases):
            vhost, url = stack.enter_context(new_vhost(cluster))
            durable.declare_queues(cluster, vhost)
        if any(case.name in peers.PEER_NAMES for case in cases):
            set_client_local_leaders(cluster, peers.VHOST)
            harness = stack.enter_context(peers.prepare_harness(arguments.peers, cluster))
        yield BenchEnvironment(cluster, registry, url, harness, arguments.seconds, arguments.count)


def _measure_call_baseline(bench: BenchEnvironment) -> Iterator[Sample]:
    with (
        new_vhost(bench.cluster) as (_, url),
        Host.start_process("benchmarks.baseline", "serve", url, ready_line="ready") as server,
    ):
        for concurrency in CONCURRENCIES:
            yield run_client(
                "baseline", ["benchmarks.baseline", "call", url], concurrency, bench.seconds, {"server": server.pid}
            )


def _start_pairs(
    stack: ExitStack,
    bench: BenchEnvironment,
    *factories: Callable[[str, str], AbstractContextManager[mesh.SidecarPair]],
) -> list[mesh.SidecarPair]:
    """Start one sidecar pair per factory, each with its own virtual host and registry."""
    pairs = []
    for factory in factories:
        vhost, url = stack.enter_context(new_vhost(bench.cluster))
        # Import the shared topology from broker-config/. Otherwise the first sidecar has to declare all delay levels
        # before it becomes ready.
        bench.cluster.management.import_definitions(vhost, topology_definitions(shared_topology(), vhost))
        pairs.append(stack.enter_context(factory(url, bench.registry.new_database())))
    # A new connection uses publisher confirms for calls during its first seconds. Measure the steady state after that.
    threading.Event().wait(FORCED_CONFIRM_PERIOD_SECONDS)
    return pairs


def _call_load_command(pair: mesh.SidecarPair) -> list[str]:
    return ["benchmarks.http_load", str(pair.port), f"/v1/call/{mesh.SERVICE}@1/echo"]


def _measure_calls(bench: BenchEnvironment) -> Iterator[Sample]:
    with ExitStack() as stack:
        (pair,) = _start_pairs(stack, bench, mesh.start_pair)
        for concurrency in CONCURRENCIES:
            sample = run_client("mesh", _call_load_command(pair), concurrency, bench.seconds, pair.pids)
            sample.extra |= {"startupSeconds": pair.startup_seconds}
            yield sample


def _measure_sdk_calls(bench: BenchEnvironment) -> Iterator[Sample]:
    with ExitStack() as stack:
        (pair,) = _start_pairs(stack, bench, mesh.start_sdk_pair)
        for concurrency in CONCURRENCIES:
            command = ["benchmarks.sdk", "call", f"http://127.0.0.1:{pair.port}"]
            yield run_client(report.SDK_CASE, command, concurrency, bench.seconds, pair.pids)


def _measure_traced_calls(bench: BenchEnvironment) -> Iterator[Sample]:
    """Measure calls with tracing. The baseline is the mesh with tracing off.

    All pairs run at the same time and receive the load one after another.
    """
    with ExitStack() as stack:
        factories: dict[str, Callable[[str, str], AbstractContextManager[mesh.SidecarPair]]] = {
            "baseline": mesh.start_pair
        }
        collectors = []
        for case, sample_ratio in report.TRACE_SAMPLE_RATIOS.items():
            port = free_port()
            collectors.append(
                stack.enter_context(Host.start_process("benchmarks.sink", str(port), "1", ready_line="ready"))
            )
            factories[case] = partial(mesh.start_pair, **_tracing_settings(port, sample_ratio))
        pairs = list(zip(factories, _start_pairs(stack, bench, *factories.values()), strict=True))
        for case, pair in random.sample(pairs, len(pairs)):
            yield run_client(case, _call_load_command(pair), max(CONCURRENCIES), bench.seconds, pair.pids, "tracing")
        for collector in collectors:
            expect_line(collector, "measuring")  # the collector has received spans


def _measure_gateway_calls(bench: BenchEnvironment) -> Iterator[Sample]:
    """Measure calls through the gateway. The baseline is the same load on a sidecar that runs alongside it."""
    with ExitStack() as stack:
        (pair,) = _start_pairs(stack, bench, mesh.start_pair_with_gateway)
        gateway_command = ["benchmarks.http_load", str(pair.gateway_port), "/echo"]
        commands = {
            "baseline": _call_load_command(pair),
            report.HTTP1: gateway_command,
            report.HTTP2: [*gateway_command, "--http2"],
        }
        samples_by_case: dict[str, list[Sample]] = {case: [] for case in commands}
        for _ in range(GATEWAY_REPETITIONS):
            for case in random.sample(list(commands), len(commands)):
                seconds = bench.seconds / GATEWAY_REPETITIONS
                samples_by_case[case].append(
                    run_client(case, commands[case], max(CONCURRENCIES), seconds, pair.pids, "gateway")
                )
        for samples in samples_by_case.values():
            yield sorted(samples, key=lambda sample: sample.rate)[GATEWAY_REPETITIONS // 2]


def _measure_nginx_calls(bench: BenchEnvironment) -> Iterator[Sample]:
    port = free_port()
    with (
        TemporaryDirectory() as folder,
        Host.start_process("benchmarks.echo", str(port), ready_line="ready") as app,
        running_nginx(port, Path(folder)) as proxy,
    ):
        pids = {"app": app.pid, "nginx": proxy.pid}
        for case, load in ((report.HTTP1, [str(proxy.port)]), (report.HTTP2, [str(proxy.http2_port), "--http2"])):
            command = ["benchmarks.http_load", *load, "/echo"]
            yield run_client(f"nginx, {case}", command, max(CONCURRENCIES), bench.seconds, pids, "gateway")


def _measure_streams(bench: BenchEnvironment, arguments: argparse.Namespace) -> list[streams.Row]:
    def count_queued() -> int:
        return sum(queue["messages"] for queue in bench.cluster.management.queues(vhost))

    with ExitStack() as stack:
        (pair,) = _start_pairs(stack, bench, partial(mesh.start_pair, app_module=stream_peers.__name__))
        vhost = pair.broker_url.rpartition("/")[2]
        benchmark = streams.StreamBenchmark(pair, count_queued, bench.seconds)
        return uvloop.run(benchmark.run(arguments.streams, arguments.transfer_mib, arguments.slow_seconds))


def _tracing_settings(port: int, sample_ratio: str) -> dict[str, str]:
    return {
        "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{LOOPBACK}:{port}",
        "OTEL_TRACES_SAMPLER": "parentbased_traceidratio",
        "OTEL_TRACES_SAMPLER_ARG": sample_ratio,
        "no_proxy": LOOPBACK,
    }


CALL_CASES = (
    Case("calls", "baseline", _measure_call_baseline),
    Case("calls", report.MESH_CASE, _measure_calls),
    Case("calls", report.SDK_CASE, _measure_sdk_calls),
    Case("tracing", "baseline", _measure_traced_calls),
    Case("gateway", "baseline", _measure_gateway_calls),
    Case("gateway", "nginx", _measure_nginx_calls),
)


def _build_peer_cases() -> list[Case]:
    return [
        Case(group, peer, partial(_measure_peer, group, peer))
        for group, workload in peers.WORKLOADS.items()
        for peer in workload.peers
    ]


def _measure_peer(group: str, peer: str, bench: BenchEnvironment) -> Iterator[Sample]:
    assert bench.harness is not None
    return bench.harness.run(group, peer, bench.seconds, bench.count)


if __name__ == "__main__":
    sys.exit(main())
