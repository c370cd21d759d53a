"""Runs benchmark cases in rounds. Each round has a different order and includes the baseline of every group."""

import random
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from benchmarks.measure import Sample
from benchmarks.peers import PeerHarness
from tests.support.servers.rabbitmq import Cluster
from tests.support.servers.redis import RedisServer


@dataclass(frozen=True)
class BenchEnvironment:
    """The servers and parameters that all cases share."""

    cluster: Cluster
    registry: RedisServer
    url: str
    """URL of the virtual host for the cases in durable.py, or "" if none of them is selected."""
    harness: PeerHarness | None
    seconds: float
    """Measurement time of a closed-loop case."""
    count: int
    """Number of messages in a drain case."""


class Case(NamedTuple):
    group: str
    name: str
    run: Callable[[BenchEnvironment], Iterator[Sample]]

    def __str__(self) -> str:
        return f"{self.group}/{self.name}"


def select_cases(cases: Sequence[Case], only: str) -> list[Case]:
    """Return the cases that match `only`, plus the baselines of their groups.

    `only` is a comma-separated list of substrings of `group/case`. An empty string matches every case.
    """
    patterns = [pattern.strip() for pattern in only.split(",")]
    matches = [case for case in cases if any(pattern in str(case) for pattern in patterns)]
    groups = {case.group for case in matches}
    return [case for case in cases if case in matches or (case.group in groups and case.name == "baseline")]


def run_rounds(cases: Sequence[Case], bench: BenchEnvironment, rounds: int, seed: int) -> list[Sample]:
    samples: list[Sample] = []
    for number in range(rounds):
        order = list(cases)
        random.Random(seed + number).shuffle(order)
        for case in order:
            for sample in case.run(bench):
                sample.round = number
                samples.append(sample)
                print(f"round {number + 1}/{rounds}  {sample}", file=sys.stderr, flush=True)
    return samples
