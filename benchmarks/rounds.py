"""Rounds of cases, each round in another order, the baseline of a group in every round in which one of its cases is."""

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
    """What the cases run on."""

    cluster: Cluster
    registry: RedisServer
    url: str
    """Of the virtual host of durable.py; "" where none of its cases runs."""
    harness: PeerHarness | None
    seconds: float
    """Measured by a closed loop."""
    count: int
    """Messages of a drain."""


class Case(NamedTuple):
    group: str
    name: str
    run: Callable[[BenchEnvironment], Iterator[Sample]]

    def __str__(self) -> str:
        return f"{self.group}/{self.name}"


def select_cases(cases: Sequence[Case], only: str) -> list[Case]:
    """Those that one of the words in `only`, separated by commas, is a part of (all without a word), and their baselines."""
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
