"""The baselines' values, searched on a grid, on the training traces alone; and the one baseline that all figures are against.

What a rule costs on a trace, in points: the percent of messages that miss the target or whose work is killed, and POD_COST_WEIGHT for each
doubling of pod-seconds beyond those of replicas that are always busy. Doublings, because twice the replicas are twice the bill on a
small trace and on a large one; POD_COST_WEIGHT of 10, because somebody who misses the target with one message in ten doubles the replicas,
and somebody who misses it with one in a hundred adds a few. A rule's score is the mean over the training traces, so that no kind of load
decides by its size. The rules with the best score under half and twice the weight are kept beside it, to show how much hangs on it.
"""

import json
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

from benchmarks.scaling.disruptions import run
from benchmarks.scaling.report import parallel_map
from benchmarks.scaling.rule_catalog import RuleConfig, configure_rule
from benchmarks.scaling.trace_generators import SPLIT_DESCRIPTION
from meshq.scaling.simulate.traces import Trace

POD_COST_WEIGHT = 10.0
ALTERNATIVE_WEIGHTS = (5.0, 20.0)
SEED = 0
TOP_ROWS_PER_RULE = 8
"""Of each rule, so many of the best stand in the file."""
BASELINE_FILE = Path(__file__).with_name("baseline.json")

_WINDOWS = (0, 300, 600, 900)
GRID: dict[str, dict[str, tuple[float, ...]]] = {
    "keda-depth": {"depth": (0.05, 0.1, 0.25, 0.5, 1.0), "window": _WINDOWS},
    "keda-rate": {
        "depth": (0.1, 0.25, 0.5, 1.0),
        "load": (0.7, 0.8, 1.0, 1.2, 1.5, 2.0),
        "window": _WINDOWS,
    },
    "aws": {"backlog": (0.25, 0.5, 1.0, 2.0), "period": (15, 60), "calm": (300, 900, 1800)},
    "hpa": {"used": (0.3, 0.4, 0.5, 0.6, 0.7, 0.8), "window": _WINDOWS},
}
"""The arguments of the rules' constructors."""


@dataclass(frozen=True, slots=True)
class SearchResult:
    """A rule with values, over the training traces."""

    choice: RuleConfig
    missed: float
    """Percent of messages that waited too long or whose work was killed, the mean."""
    doublings: float
    """Of pod-seconds beyond the bound by work, the mean."""

    def score(self, weight: float = POD_COST_WEIGHT) -> float:
        return self.missed + weight * self.doublings


def all_choices() -> list[RuleConfig]:
    return [
        configure_rule(name, dict(zip(values, combination, strict=True)))
        for name, values in GRID.items()
        for combination in product(*values.values())
    ]


def search(
    traces: Sequence[Trace], choices: Sequence[RuleConfig], progress: Callable[[str], None] = lambda _: None
) -> list[SearchResult]:
    """The best first. `progress` is told of each trace that is done."""
    totals = [(0.0, 0.0)] * len(choices)
    for trace, costs in zip(traces, parallel_map(partial(_compute_costs, tuple(choices)), traces), strict=True):
        totals = [(a + missed, b + doubled) for (a, b), (missed, doubled) in zip(totals, costs, strict=True)]
        progress(f"{trace.name}: {len(choices)} runs")
    rows = [
        SearchResult(config, missed / len(traces), doubled / len(traces))
        for config, (missed, doubled) in zip(choices, totals, strict=True)
    ]
    return sorted(rows, key=lambda row: (round(row.score(), 6), row.choice.label))


def _compute_costs(choices: Sequence[RuleConfig], trace: Trace) -> list[tuple[float, float]]:
    """Of each choice: percent missed, and doublings."""
    outcomes = [run(trace, item.build, SEED) for item in choices]
    return [
        (item.missed + 100 * item.killed / max(item.messages, 1), math.log2(max(item.over_bound or 1.0, 1.0)))
        for item in outcomes
    ]


# --- the file -----------------------------------------------------------------------------------------------------------------


def as_body(rows: Sequence[SearchResult]) -> dict[str, Any]:
    """Of rows as `search` gives them."""
    best = [
        row
        for name in GRID
        for row in [candidate for candidate in rows if candidate.choice.name == name][:TOP_ROWS_PER_RULE]
    ]
    return {
        "baseline": _choice_as_json(rows[0].choice),
        "best": {name: dict(_find_best(rows, name).choice.values) for name in GRID},
        "score": {
            "sentence": "mean over the training traces of percent missed or killed + points x doublings of pod-seconds beyond work",
            "points": POD_COST_WEIGHT,
            "bestWithOtherPoints": {
                f"{weight:g}": _choice_as_json(min(rows, key=lambda row: row.score(weight)).choice)
                for weight in ALTERNATIVE_WEIGHTS
            },
        },
        "split": SPLIT_DESCRIPTION,
        "grid": {name: {key: list(values) for key, values in rule_grid.items()} for name, rule_grid in GRID.items()},
        "rows": [
            {
                **_choice_as_json(row.choice),
                "score": round(row.score(), 3),
                "missed": round(row.missed, 3),
                "doublings": round(row.doublings, 3),
            }
            for row in sorted(best, key=lambda row: (round(row.score(), 6), row.choice.label))
        ],
    }


def _find_best(rows: Sequence[SearchResult], name: str) -> SearchResult:
    return next(row for row in rows if row.choice.name == name)


def _choice_as_json(config: RuleConfig) -> dict[str, Any]:
    return {"controller": config.name, "values": dict(config.values)}


def format_results(body: dict[str, Any]) -> str:
    """One row a line, for people who compare two of them."""
    rows = ",\n".join(f"    {json.dumps(row)}" for row in body["rows"])
    head = json.dumps({key: value for key, value in body.items() if key != "rows"}, indent=2)
    return f'{head[:-2]},\n  "rows": [\n{rows}\n  ]\n}}\n'


def load_saved_results() -> dict[str, Any]:
    """What was found, as it is kept beside this file."""
    body: dict[str, Any] = json.loads(BASELINE_FILE.read_text("utf-8"))
    return body


def load_baseline() -> RuleConfig:
    body = load_saved_results()["baseline"]
    return configure_rule(body["controller"], body["values"])
