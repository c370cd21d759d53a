"""Grid search for the competing rules' parameters, on the training traces only. The best rule is the baseline.

A rule's cost on a trace is the percentage of messages that are late or killed, plus `POD_COST_WEIGHT` for each doubling
of pod-seconds over the minimum (replicas that are always busy). Doublings are used because twice the replicas cost
twice as much on a small trace as on a large one. The weight is 10 because an operator would double the replicas if 10 %
of messages were late, but add only a few if 1 % were.

A rule's score is its mean cost over the training traces, so that large traces do not dominate. The best rules at half
and twice the weight are saved too, to show how sensitive the result is.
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
"""Number of best configurations per rule that are saved in baseline.json."""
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
"""The values to try for each constructor argument of each rule."""


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The cost of one rule configuration over the training traces."""

    rule_config: RuleConfig
    missed: float
    """Mean percentage of messages that were late or killed."""
    doublings: float
    """Mean number of doublings of pod-seconds over the minimum that the work requires."""

    def score(self, weight: float = POD_COST_WEIGHT) -> float:
        return self.missed + weight * self.doublings


def all_rule_configs() -> list[RuleConfig]:
    return [
        configure_rule(name, dict(zip(values, combination, strict=True)))
        for name, values in GRID.items()
        for combination in product(*values.values())
    ]


def search(
    traces: Sequence[Trace], choices: Sequence[RuleConfig], progress: Callable[[str], None] = lambda _: None
) -> list[SearchResult]:
    """Score the configurations and return them best first. `progress` is called with a message after each trace."""
    totals = [(0.0, 0.0)] * len(choices)
    for trace, costs in zip(traces, parallel_map(partial(_compute_costs, tuple(choices)), traces), strict=True):
        totals = [(a + missed, b + doubled) for (a, b), (missed, doubled) in zip(totals, costs, strict=True)]
        progress(f"{trace.name}: {len(choices)} runs")
    rows = [
        SearchResult(config, missed / len(traces), doubled / len(traces))
        for config, (missed, doubled) in zip(choices, totals, strict=True)
    ]
    return sorted(rows, key=lambda row: (round(row.score(), 6), row.rule_config.label))


def _compute_costs(choices: Sequence[RuleConfig], trace: Trace) -> list[tuple[float, float]]:
    """Return the percentage of late or killed messages and the pod-second doublings of each configuration."""
    outcomes = [run(trace, item.build, SEED) for item in choices]
    return [
        (item.missed + 100 * item.killed / max(item.messages, 1), math.log2(max(item.over_bound or 1.0, 1.0)))
        for item in outcomes
    ]


# --- the file ---------------------------------------------------------------------------------------------------------


def results_as_json(rows: Sequence[SearchResult]) -> dict[str, Any]:
    """Convert the sorted results of `search` to the content of baseline.json."""
    best = [
        row
        for name in GRID
        for row in [candidate for candidate in rows if candidate.rule_config.name == name][:TOP_ROWS_PER_RULE]
    ]
    return {
        "baseline": _choice_as_json(rows[0].rule_config),
        "best": {name: dict(_find_best(rows, name).rule_config.values) for name in GRID},
        "score": {
            "sentence": "mean over the training traces of percent missed or killed + points x doublings of pod-seconds beyond work",
            "points": POD_COST_WEIGHT,
            "bestWithOtherPoints": {
                f"{weight:g}": _choice_as_json(min(rows, key=lambda row: row.score(weight)).rule_config)
                for weight in ALTERNATIVE_WEIGHTS
            },
        },
        "split": SPLIT_DESCRIPTION,
        "grid": {name: {key: list(values) for key, values in rule_grid.items()} for name, rule_grid in GRID.items()},
        "rows": [
            {
                **_choice_as_json(row.rule_config),
                "score": round(row.score(), 3),
                "missed": round(row.missed, 3),
                "doublings": round(row.doublings, 3),
            }
            for row in sorted(best, key=lambda row: (round(row.score(), 6), row.rule_config.label))
        ],
    }


def _find_best(rows: Sequence[SearchResult], name: str) -> SearchResult:
    return next(row for row in rows if row.rule_config.name == name)


def _choice_as_json(config: RuleConfig) -> dict[str, Any]:
    return {"controller": config.name, "values": dict(config.values)}


def format_results(body: dict[str, Any]) -> str:
    """Format the results as JSON with one row per line, for readable diffs."""
    rows = ",\n".join(f"    {json.dumps(row)}" for row in body["rows"])
    head = json.dumps({key: value for key, value in body.items() if key != "rows"}, indent=2)
    return f'{head[:-2]},\n  "rows": [\n{rows}\n  ]\n}}\n'


def load_saved_results() -> dict[str, Any]:
    """Load the search results from baseline.json."""
    body: dict[str, Any] = json.loads(BASELINE_FILE.read_text("utf-8"))
    return body


def load_baseline() -> RuleConfig:
    body = load_saved_results()["baseline"]
    return configure_rule(body["controller"], body["values"])
