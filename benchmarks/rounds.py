"""Defines workloads and their cases, and measures them in shuffled rounds."""

import argparse
import random
import resource
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple, cast

from benchmarks.measure import Sample, python_command
from meshq.broker.rabbitmq.publisher import FORCED_CONFIRM_PERIOD_SECONDS
from meshq.kube.secrets.certificates import issue_bundled_servers_certificate
from tests.support import ROOT
from tests.support.servers import rabbitmq, redis
from tests.support.servers.processes import ServerUnavailableError, free_port
from tests.support.servers.rabbitmq import Cluster, LocalNode
from tests.support.servers.redis import RedisServer

RESULTS_DIR = Path(__file__).parent / "results"
PIKA, MESH, QUEUED, SDK, MOLECULER, NGINX = "pika", "mesh", "queued", "sdk", "moleculer", "nginx"
"""The names of the cases that several workloads have."""
PEER_TO_PEER = "peer-to-peer"
CAPTURED = "captured"
ENVOY = "envoy"
CELERY, DRAMATIQ, TASKIQ, BULLMQ = "celery", "dramatiq", "taskiq", "bullmq"


def build_revision_variables(revision: Path | None) -> dict[str, str]:
    """Return the environment variables with which Python imports meshq from `revision`, and the benchmarks from here."""
    # Without PYTHONSAFEPATH, the working directory takes precedence.
    return {"PYTHONPATH": f"{revision}:{ROOT}", "PYTHONSAFEPATH": "1"} if revision else {}


@dataclass(frozen=True, eq=False)
class BenchEnvironment:
    """The servers and parameters that all cases share."""

    cluster: Cluster
    registry: RedisServer
    stack: ExitStack
    """Owns the processes that run until the last round has ended."""
    seconds: float
    """Measurement time of a closed-loop case."""
    count: int
    """Number of messages in a backlog."""
    certificates: Path
    redis_tls_port: int
    revision: Path | None = None
    """The directory in which another revision of meshq is installed. None selects this checkout."""

    @property
    def revision_variables(self) -> dict[str, str]:
        return build_revision_variables(self.revision)

    def sdk_command(self, module: str, *arguments: str) -> tuple[str, ...]:
        """Return the command that runs a module with the SDK of `revision`."""
        variables = (f"{name}={value}" for name, value in self.revision_variables.items())
        return ("env", *variables, *python_command(module, *arguments))

    def get_mesh_settings(self, broker_url: str, registry_url: str) -> dict[str, str]:
        """Return the settings with which a sidecar reaches the same virtual host and database over TLS."""
        node, login = cast(LocalNode, self.cluster.nodes[0]), broker_url.partition("://")[2].partition("@")[0]
        return {
            "MESHQ_BROKER_URL": f"amqps://{login}@localhost:{node.tls_port}/{broker_url.rpartition('/')[2]}",
            "MESHQ_REGISTRY_URL": f"rediss://localhost:{self.redis_tls_port}/{registry_url.rpartition('/')[2]}",
            "MESHQ_TLS_CA": str(self.certificates / "ca.crt"),
            "MESHQ_LOG_LEVEL": "warning",
            **self.revision_variables,
        }

    def move_to_other_node(self, settings: Mapping[str, str]) -> dict[str, str]:
        """Return the settings for a caller on the second broker node. With three nodes, most calls cross nodes."""
        first, second, _ = (cast(LocalNode, node) for node in self.cluster.nodes)
        url = settings["MESHQ_BROKER_URL"].replace(f":{first.tls_port}/", f":{second.tls_port}/")
        return {**settings, "MESHQ_BROKER_URL": url}

    def get_plain_redis_url(self, settings: Mapping[str, str]) -> str:
        """Return the URL of a mesh's database, without TLS."""
        return f"{self.registry.url}/{settings['MESHQ_REGISTRY_URL'].rpartition('/')[2]}"


def _write_certificates(folder: Path) -> None:
    for name, text in issue_bundled_servers_certificate(["localhost"], datetime.now(UTC)).items():
        (folder / name).write_text(text)
    # For nginx's mutual TLS: the servers' certificate is not valid for clients.
    options = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost"
    files = ["-keyout", "mutual.key", "-out", "mutual.crt"]
    subprocess.run(["openssl", *options.split(), *files], cwd=folder, capture_output=True, check=True)


@contextmanager
def start_environment(seconds: float, count: int = 0, *, is_tuned: bool = True) -> Iterator[BenchEnvironment]:
    """Start a three-node RabbitMQ cluster and a Redis server, each with a port for TLS and one without.

    Without `is_tuned`, the broker has the write-ahead log and the statistics interval of a production installation.
    """
    script, redis_binary = rabbitmq.find_installed(), redis.find_installed()
    if script is None or redis_binary is None:
        raise ServerUnavailableError("the benchmarks need an installed RabbitMQ and Redis: run `make need-servers`")
    with ExitStack() as stack:
        folder, tls_port = Path(stack.enter_context(TemporaryDirectory())), free_port()
        _write_certificates(folder)
        cluster = stack.enter_context(rabbitmq.local_cluster(script, is_tuned=is_tuned, tls=folder))
        options = {"tls-port": str(tls_port), "tls-auth-clients": "no"}
        options |= {"tls-cert-file": f"{folder}/tls.crt", "tls-key-file": f"{folder}/tls.key"}
        registry = stack.enter_context(redis.local_redis(redis_binary, options))
        yield BenchEnvironment(cluster, registry, stack, seconds, count, folder, tls_port)


Measurement = Callable[[], Sample]


class Case(NamedTuple):
    """One system that carries a workload."""

    label: str
    prepare: Callable[[BenchEnvironment], Measurement]
    """Starts the processes that all rounds share, and returns the function that measures one round."""
    has_revisions: bool = False
    """Whether the case runs meshq, and can run a second time with another revision."""


@dataclass(frozen=True)
class Workload:
    name: str
    title: str
    cases: Mapping[str, Case]
    """The cases by name. The first is the baseline."""
    is_open_loop: bool = False
    """Whether the arrival rate is given, so that the results are latency, CPU use and failed calls."""
    max_rounds: int = sys.maxsize

    @property
    def baseline(self) -> str:
        return next(iter(self.cases))

    def match_revision(self, other: str, case: str) -> str:
        """Return the name of the case `other` with the revision of `case`, or `other` if it does not run meshq."""
        _, at, revision = case.partition("@")
        return name if (name := other + at + revision) in self.cases else other


Samples = dict[tuple[str, str], list[Sample]]
"""One sample per round, by the names of the workload and the case."""


def select_cases(workloads: Sequence[Workload], names: Sequence[str]) -> list[Workload]:
    """Return the workloads and cases that are named as `workload` or `workload/case`, each with its baseline.

    Raises:
        ValueError: A name is unknown.
    """
    known = {workload.name: workload for workload in workloads}
    selected: dict[str, set[str]] = {}
    for name in names:
        workload_name, _, case = name.partition("/")
        if (workload := known.get(workload_name)) is None:
            raise ValueError(f"unknown workload {workload_name!r}: choose from {', '.join(known)}")
        if case and case not in workload.cases:
            raise ValueError(f"{workload_name} has no case {case!r}: choose from {', '.join(workload.cases)}")
        selected.setdefault(workload_name, {workload.baseline}).update([case] if case else workload.cases)
    return [
        replace(
            workload, cases={name: case for name, case in workload.cases.items() if name in selected[workload.name]}
        )
        for workload in workloads
        if workload.name in selected
    ]


def add_revision(workloads: Sequence[Workload], revision: Path | None) -> list[Workload]:
    """Return the workloads with a copy of each meshq case, named `case@revision`, that runs the installed `revision`."""
    if revision is None:
        return list(workloads)
    # The cases cache their processes by environment, so each revision has its own.
    switch = cache(partial(replace, revision=revision))

    def copy_case(case: Case) -> Case:
        return Case(f"{case.label}, at {revision.name}", lambda bench: case.prepare(switch(bench)))

    def copy_cases(workload: Workload) -> Iterator[tuple[str, Case]]:
        for name, case in workload.cases.items():
            yield name, case
            if case.has_revisions:
                yield f"{name}@{revision.name}", copy_case(case)

    return [replace(workload, cases=dict(copy_cases(workload))) for workload in workloads]


def add_round_options(parser: argparse.ArgumentParser, *, can_publish: bool) -> None:
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seed", type=int, default=7, help="seed of the shuffled order")
    parser.add_argument(
        "--against",
        type=_parse_revision,
        metavar="DIRECTORY",
        help="also run the meshq cases with the revision that is installed there; `make bench AGAINST=REVISION` sets it",
    )
    scope = parser.add_mutually_exclusive_group()
    scope.add_argument("--only", help="comma-separated list of WORKLOAD or WORKLOAD/CASE; the baseline always runs")
    if can_publish:
        scope.add_argument("--publish", action="store_true", help="write the results into the documentation")


def list_cases(workloads: Sequence[Workload]) -> str:
    """Return the text for `--help`."""
    return "workloads and their cases:\n" + "".join(f"  {each.name:14}{', '.join(each.cases)}\n" for each in workloads)


def prepare_process() -> None:
    """Exit normally on SIGTERM, to stop child processes and remove temporary files, and allow thousands of connections."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))


def _parse_revision(text: str) -> Path:
    if not Path(text, "meshq_sidecar").is_dir():
        raise argparse.ArgumentTypeError(f"meshq is not installed in {text}: use `make bench AGAINST=REVISION`")
    return Path(text).resolve()


def run_rounds(bench: BenchEnvironment, workloads: Sequence[Workload], rounds: int, seed: int) -> Samples:
    """Prepare each case, and then measure it once per round.

    The cases of a workload run back to back, because the machine's speed drifts and they are compared with each other.
    """
    measurements = [(each, {name: case.prepare(bench) for name, case in each.cases.items()}) for each in workloads]
    # A new connection uses publisher confirms for calls during its first seconds. Measure the steady state.
    threading.Event().wait(FORCED_CONFIRM_PERIOD_SECONDS)
    samples: Samples = {}
    rng = random.Random(seed)
    for number in range(1, rounds + 1):
        for workload, cases in rng.sample(measurements, len(measurements)):
            for case, measure in rng.sample(list(cases.items()), len(cases) if number <= workload.max_rounds else 0):
                started_at, sample = time.perf_counter(), measure()
                samples.setdefault((workload.name, case), []).append(sample)
                print(
                    f"round {number}/{rounds}  {workload.name}/{case}: {sample.rate:,.1f}/s "
                    f"({time.perf_counter() - started_at:.1f} s)",
                    file=sys.stderr,
                    flush=True,
                )
    return samples
