"""Scaling rules by name, with the values that they were given."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from random import Random
from typing import Any

from benchmarks.scaling.observations import Controller
from benchmarks.scaling.rules import Aws, Keda, Ours, OursThroughHpa, UsageHpa
from meshq.scaling.simulate.traces import Trace

OURS = "meshq"
OURS_THROUGH_HPA = "meshq-hpa"
BEST: dict[str, dict[str, float]] = {
    "keda-depth": {"depth": 0.5, "window": 600},
    "keda-rate": {"depth": 0.5, "load": 1.2, "window": 600},
    "aws": {"backlog": 1.0, "calm": 1800, "period": 15},
    "hpa": {"used": 0.6, "window": 600},
}
"""The rules that meshq is compared with, each with the values that did best on many kinds of load: `make bench-scaling` searches them."""

_KINDS: dict[str, Callable[..., Controller]] = {
    "keda-depth": Keda,
    "keda-rate": Keda,
    "aws": Aws,
    "hpa": UsageHpa,
    OURS: Ours,
    OURS_THROUGH_HPA: OursThroughHpa,
}

Values = tuple[tuple[str, float], ...]


@dataclass(frozen=True, slots=True)
class ControllerChoice:
    """A rule and its values, by the names of its constructor's arguments. `made` is a seen.Make."""

    name: str
    values: Values = ()

    def made(self, trace: Trace, random: Random) -> Controller:
        values: dict[str, Any] = dict(self.values)
        return _KINDS[self.name](trace, random, **values)

    @property
    def text(self) -> str:
        """`keda-rate depth=0.5 load=0.7 window=120`"""
        return " ".join((self.name, *(f"{key}={value:g}" for key, value in self.values)))


def choice(name: str, values: Mapping[str, float] | None = None) -> ControllerChoice:
    """With its best values, unless others are given."""
    return ControllerChoice(name, tuple(sorted((BEST.get(name, {}) if values is None else values).items())))
