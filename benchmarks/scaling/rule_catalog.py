"""The scaling rules by name, and their tuned parameters."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from random import Random
from typing import Any

from benchmarks.scaling.observations import ScalingRule
from benchmarks.scaling.rules import AwsBacklogRule, KedaRule, MeshqHpaRule, MeshqRule, UtilisationHpaRule
from meshq.scaling.simulate.traces import Trace

MESHQ_RULE = "meshq"
MESHQ_HPA_RULE = "meshq-hpa"
BEST_PARAMETERS: dict[str, dict[str, float]] = {
    "keda-depth": {"depth": 0.5, "window": 600},
    "keda-rate": {"depth": 0.5, "load": 1.2, "window": 600},
    "aws": {"backlog": 1.0, "calm": 1800, "period": 15},
    "hpa": {"used": 0.6, "window": 600},
}
"""The best parameters of each competing rule, as found by `make bench SUITE=scaling ARGS=--search`."""

_RULE_CLASSES: dict[str, Callable[..., ScalingRule]] = {
    "keda-depth": KedaRule,
    "keda-rate": KedaRule,
    "aws": AwsBacklogRule,
    "hpa": UtilisationHpaRule,
    MESHQ_RULE: MeshqRule,
    MESHQ_HPA_RULE: MeshqHpaRule,
}

RuleParameters = tuple[tuple[str, float], ...]


@dataclass(frozen=True, slots=True)
class RuleConfig:
    """A rule name and the keyword arguments of its constructor. `build` is a `RuleFactory`."""

    name: str
    values: RuleParameters = ()

    def build(self, trace: Trace, random: Random) -> ScalingRule:
        values: dict[str, Any] = dict(self.values)
        return _RULE_CLASSES[self.name](trace, random, **values)

    @property
    def label(self) -> str:
        """The name and parameters, such as `keda-rate depth=0.5 load=0.7 window=120`."""
        return " ".join((self.name, *(f"{key}={value:g}" for key, value in self.values)))


def configure_rule(name: str, values: Mapping[str, float] | None = None) -> RuleConfig:
    """Return a rule's configuration. `values` defaults to its best parameters."""
    return RuleConfig(name, tuple(sorted((BEST_PARAMETERS.get(name, {}) if values is None else values).items())))
