"""Defines workloads and their cases, and measures them in shuffled rounds."""

import random
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from benchmarks.measure import Sample
from tests.support.servers import rabbitmq, redis
from tests.support.servers.processes import ServerUnavailableError
from tests.support.servers.rabbitmq import Cluster
from tests.support.servers.redis import RedisServer

PIKA, MESH, QUEUED, SDK, MOLECULER, NGINX = "pika", "mesh", "queued", "sdk", "moleculer", "nginx"
"""The names of the cases that several workloads have."""
STALL = "stall"
"""The name of the workload whose result is a `Recovery` instead of a rate."""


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


@contextmanager
def start_environment(seconds: float, count: int = 0) -> Iterator[BenchEnvironment]:
    """Start a three-node RabbitMQ cluster and a Redis server."""
    script, redis_binary = rabbitmq.find_installed(), redis.find_installed()
    if script is None or redis_binary is None:
        raise ServerUnavailableError("the benchmarks need an installed RabbitMQ and Redis: run `make need-servers`")
    with rabbitmq.local_cluster(script) as cluster, redis.local_redis(redis_binary) as registry, ExitStack() as stack:
        yield BenchEnvironment(cluster, registry, stack, seconds, count)


Measurement = Callable[[], Sample]


class Case(NamedTuple):
    """One system that carries a workload."""

    label: str
    prepare: Callable[[BenchEnvironment], Measurement]
    """Starts the processes that all rounds share, and returns the function that measures one round."""


@dataclass(frozen=True)
class Workload:
    name: str
    title: str
    cases: Mapping[str, Case]
    """The cases by name. The first is the baseline."""
    targets: Mapping[str, float] = field(default_factory=dict)
    """The target ratio of a case's rate to the baseline's, by case name."""

    @property
    def baseline(self) -> str:
        return next(iter(self.cases))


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


def run_rounds(measurements: Mapping[str, Mapping[str, Measurement]], rounds: int, seed: int) -> Samples:
    """Run each measurement, given by workload and case, once per round.

    The cases of a workload run back to back, because the machine's speed drifts and they are compared with each other.
    """
    samples: Samples = {}
    rng = random.Random(seed)
    for number in range(1, rounds + 1):
        for workload, cases in rng.sample(list(measurements.items()), len(measurements)):
            for case, measure in rng.sample(list(cases.items()), len(cases)):
                sample = measure()
                samples.setdefault((workload, case), []).append(sample)
                print(f"round {number}/{rounds}  {workload}/{case}: {sample.rate:,.0f}/s", file=sys.stderr, flush=True)
    return samples
