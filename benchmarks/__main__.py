"""`make bench`: the mesh beside plain pika (the floor) in one run and, with --peers, beside the other frameworks by their own
harness. On a three-node RabbitMQ cluster and Redis of its own.

Groups of cases: `calls` (waited calls through two sidecars, HTTP on both ends), `tracing` (the same without traces, with one call
in a hundred traced, and with all of them), `gateway` (waited calls through `meshq gateway`, beside a sidecar and nginx), `durable`
(accepting durable calls), `batch` (accepting events in batches), `drain` (a backlog of events into an app), `results` (a backlog of
durable calls, each with a result), `spool` (beside raw files). `--only durable,drain/mesh` chooses by parts of `group/case`; floors
come with their groups.

Rates mean something only beside the floor of their own round: rounds are shuffled, medians are of ratios. Prints tables and
writes JSON to benchmarks/results/.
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

from benchmarks import durable, mesh, peers, report, routes, spool
from benchmarks.measure import Host, Sample, expect, run_client
from benchmarks.rounds import Bench, Case, chosen, play
from benchmarks.vhosts import lead_at_home, new_vhost
from meshq.adapters.amqp.publisher import SETTLING
from meshq.core.acl.definitions import objects
from meshq.core.protocol import topology
from tests.support.servers import rabbitmq, redis
from tests.support.servers.nginx import nginx
from tests.support.servers.processes import LOOPBACK, NoServer, free_port

RESULTS = Path(__file__).parent / "results"
CONCURRENCIES = (1, 32)
SPOOL = "spool"
TURNS = 3
"""The gateway and its floor take short turns within a round, of which the middle rate counts: they differ by less than a machine
drifts in some seconds."""


def main() -> int:
    arguments = _arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that what it started is ended, and its folders removed
    spooled = _spool(arguments)
    samples = _measure(arguments)
    if not samples and not spooled:
        print(f"no case has {arguments.only!r} in its name", file=sys.stderr)
        return 2
    RESULTS.mkdir(exist_ok=True)
    file = RESULTS / f"bench-{time.strftime('%Y%m%d-%H%M%S')}.json"
    rows = [sample.as_json() for sample in samples] + [{"group": SPOOL, **asdict(sample)} for sample in spooled]
    file.write_text(json.dumps(rows, indent=1))
    print(report.tables(samples))
    if any(sample.group == "gateway" for sample in samples):
        print(f"\n{routes.line()}")
    if spooled:
        print(
            f"\n### The spool beside raw append and fsync (goal {report.SPOOL_GOAL} of raw)\n\n{spool.table(spooled)}"
        )
    print(f"\nwritten to {file.relative_to(Path.cwd()) if file.is_relative_to(Path.cwd()) else file}")
    return 0


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=5.0, help="measured, after one second of warming up")
    parser.add_argument("--count", type=int, default=20_000, help="messages of a drain, a multiple of 100")
    parser.add_argument("--peers", type=Path, help="the folder of the peers' harness")
    parser.add_argument("--no-peers", action="store_true", help="without them all the same")
    parser.add_argument("--only", default="", help="parts of `group/case`, with commas; floors come with their groups")
    parser.add_argument("--spool-folder", type=Path, help="on the disk to spool to; default: where temporary files go")
    parser.add_argument("--seed", type=int, default=7)
    arguments = parser.parse_args()
    if arguments.count < 1 or arguments.count % durable.BATCH:
        parser.error(f"--count {arguments.count} is not a multiple of {durable.BATCH}")
    return arguments


def _spool(arguments: argparse.Namespace) -> list[spool.Sample]:
    """Before there are servers that write to the same disk."""
    if not chosen([Case(SPOOL, report.OURS, lambda bench: iter(()))], arguments.only):
        return []
    return spool.rounds(arguments.rounds, min(arguments.seconds, 1.0), arguments.spool_folder, arguments.seed)


def _measure(arguments: argparse.Namespace) -> list[Sample]:
    beside = [] if arguments.no_peers or arguments.peers is None else _peers()
    cases = chosen([*CALLS, *durable.CASES, *beside], arguments.only)
    if not cases:
        return []
    with _bench(arguments, cases) as bench:
        return play(cases, bench, arguments.rounds, arguments.seed)


@contextmanager
def _bench(arguments: argparse.Namespace, cases: Sequence[Case]) -> Iterator[Bench]:
    script, redis_program = rabbitmq.installed(), redis.installed()
    if script is None or redis_program is None:
        raise NoServer(
            "the benchmarks need an installed RabbitMQ and Redis, to start nodes of their own: `make test` installs them"
        )
    with ExitStack() as stack:
        cluster = stack.enter_context(rabbitmq.local_cluster(script))
        registry = stack.enter_context(redis.local_redis(redis_program))
        url, harness = "", None
        if any(case in durable.CASES for case in cases):
            vhost, url = stack.enter_context(new_vhost(cluster))
            durable.declare(cluster, vhost)
        if any(case.name in peers.NAMES for case in cases):
            lead_at_home(cluster, peers.VHOST)
            harness = stack.enter_context(peers.prepared(arguments.peers, cluster))
        yield Bench(cluster, registry, url, harness, arguments.seconds, arguments.count)


def _calls_floor(bench: Bench) -> Iterator[Sample]:
    with (
        new_vhost(bench.cluster) as (_, url),
        Host.process("benchmarks.baseline", "serve", url, says="ready") as server,
    ):
        for concurrency in CONCURRENCIES:
            yield run_client(
                "floor", ["benchmarks.baseline", "call", url], concurrency, bench.seconds, {"server": server.pid}
            )


def _pairs(
    stack: ExitStack, bench: Bench, *makes: Callable[[str, str], AbstractContextManager[mesh.Pair]]
) -> list[mesh.Pair]:
    """Each in a virtual host and a registry of its own."""
    pairs = []
    for make in makes:
        vhost, url = stack.enter_context(new_vhost(bench.cluster))
        # As broker-config/ has it: the first sidecar of a mesh without it declares all the delay levels before it is ready.
        bench.cluster.management.import_definitions(vhost, objects(topology.shared(), vhost))
        pairs.append(stack.enter_context(make(url, bench.registry.new_database())))
    # For its first seconds a connection has calls confirmed (publisher.SETTLING); what is measured is what follows.
    threading.Event().wait(SETTLING)
    return pairs


def _call(pair: mesh.Pair) -> list[str]:
    return ["benchmarks.http_load", str(pair.port), f"/v1/call/{mesh.SERVICE}@1/echo"]


def _calls(bench: Bench) -> Iterator[Sample]:
    with ExitStack() as stack:
        (pair,) = _pairs(stack, bench, mesh.pair)
        for concurrency in CONCURRENCIES:
            sample = run_client("mesh", _call(pair), concurrency, bench.seconds, pair.pids)
            sample.extra |= {"readyAfter": pair.ready_after}
            yield sample


def _sdk_calls(bench: Bench) -> Iterator[Sample]:
    with ExitStack() as stack:
        (pair,) = _pairs(stack, bench, mesh.sdk_pair)
        for concurrency in CONCURRENCIES:
            command = ["benchmarks.sdk", "call", f"http://127.0.0.1:{pair.port}"]
            yield run_client(report.SDK, command, concurrency, bench.seconds, pair.pids)


def _traced_calls(bench: Bench) -> Iterator[Sample]:
    """The floor is the mesh without traces. All pairs are there at the same time, and get the load one after the other."""
    with ExitStack() as stack:
        makes: dict[str, Callable[[str, str], AbstractContextManager[mesh.Pair]]] = {"floor": mesh.pair}
        collectors = []
        for case, share in report.TRACED.items():
            port = free_port()
            collectors.append(stack.enter_context(Host.process("benchmarks.sink", str(port), "1", says="ready")))
            makes[case] = partial(mesh.pair, **_tracing(port, share))
        pairs = list(zip(makes, _pairs(stack, bench, *makes.values()), strict=True))
        for case, pair in random.sample(pairs, len(pairs)):
            yield run_client(case, _call(pair), max(CONCURRENCIES), bench.seconds, pair.pids, "tracing")
        for collector in collectors:
            expect(collector, "measuring")  # spans came


def _gateway_calls(bench: Bench) -> Iterator[Sample]:
    """The floor is a sidecar that is called in the same way, beside the gateway."""
    with ExitStack() as stack:
        (pair,) = _pairs(stack, bench, mesh.pair_with_gateway)
        through = ["benchmarks.http_load", str(pair.gateway_port), "/echo"]
        commands = {"floor": _call(pair), report.HTTP1: through, report.HTTP2: [*through, "--http2"]}
        turns: dict[str, list[Sample]] = {case: [] for case in commands}
        for _ in range(TURNS):
            for case in random.sample(list(commands), len(commands)):
                seconds = bench.seconds / TURNS
                turns[case].append(run_client(case, commands[case], max(CONCURRENCIES), seconds, pair.pids, "gateway"))
        for samples in turns.values():
            yield sorted(samples, key=lambda sample: sample.rate)[TURNS // 2]


def _nginx_calls(bench: Bench) -> Iterator[Sample]:
    port = free_port()
    with (
        TemporaryDirectory() as folder,
        Host.process("benchmarks.echo", str(port), says="ready") as app,
        nginx(port, Path(folder)) as proxy,
    ):
        pids = {"app": app.pid, "nginx": proxy.pid}
        for case, load in ((report.HTTP1, [str(proxy.port)]), (report.HTTP2, [str(proxy.http2_port), "--http2"])):
            command = ["benchmarks.http_load", *load, "/echo"]
            yield run_client(f"nginx, {case}", command, max(CONCURRENCIES), bench.seconds, pids, "gateway")


def _tracing(port: int, share: str) -> dict[str, str]:
    return {
        "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{LOOPBACK}:{port}",
        "OTEL_TRACES_SAMPLER": "parentbased_traceidratio",
        "OTEL_TRACES_SAMPLER_ARG": share,
        "no_proxy": LOOPBACK,
    }


CALLS = (
    Case("calls", "floor", _calls_floor),
    Case("calls", report.OURS, _calls),
    Case("calls", report.SDK, _sdk_calls),
    Case("tracing", "floor", _traced_calls),
    Case("gateway", "floor", _gateway_calls),
    Case("gateway", "nginx", _nginx_calls),
)


def _peers() -> list[Case]:
    return [
        Case(group, peer, partial(_peer, group, peer))
        for group, workload in peers.WORKLOADS.items()
        for peer in workload.peers
    ]


def _peer(group: str, peer: str, bench: Bench) -> Iterator[Sample]:
    assert bench.harness is not None
    return bench.harness.run(group, peer, bench.seconds, bench.count)


if __name__ == "__main__":
    sys.exit(main())
