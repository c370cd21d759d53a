"""Runs several rules on several traces and builds the report, which is deterministic for a given seed."""

import multiprocessing
import os
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any

from benchmarks.scaling.disruptions import RunOutcome, run
from benchmarks.scaling.rule_catalog import RuleConfig
from meshq.scaling.simulate.simulation import trace_as_json
from meshq.scaling.simulate.traces import Trace

MIN_PARALLEL_TASKS = 4
"""Fewer tasks than this finish sooner than a worker process starts."""


@dataclass(frozen=True, slots=True)
class Study:
    traces: Sequence[Trace]
    rule_configs: Sequence[RuleConfig]
    seed: int
    description: str
    """Human-readable description of the traces."""


Outcomes = Sequence[Sequence[RunOutcome]]
"""For each trace, the outcomes in the order of `Study.rule_configs`."""


def run_study(study: Study, progress: Callable[[str], None] = lambda _: None) -> Outcomes:
    """Run every rule on every trace. `progress` is called with a message after each trace."""
    outcomes = []
    work = partial(_run_rules, tuple(study.rule_configs), study.seed)
    for trace, trace_outcomes in zip(study.traces, parallel_map(work, study.traces), strict=True):
        outcomes.append(trace_outcomes)
        progress(f"{trace.name}: {len(trace_outcomes)} runs")
    return outcomes


def parallel_map[Task, Result](work: Callable[[Task], Result], tasks: Sequence[Task]) -> Iterator[Result]:
    """Apply `work` to the tasks in several processes, and yield the results in order.

    `work`, the tasks and the results must be picklable.
    """
    workers = min(os.cpu_count() or 1, len(tasks))
    if workers == 1 or len(tasks) < MIN_PARALLEL_TASKS:
        yield from map(work, tasks)
        return
    with ProcessPoolExecutor(workers, multiprocessing.get_context("spawn")) as pool:
        yield from pool.map(work, tasks)


def _run_rules(choices: Sequence[RuleConfig], seed: int, trace: Trace) -> list[RunOutcome]:
    return [run(trace, choice.build, seed, choice.name) for choice in choices]


def build_report(study: Study, outcomes: Outcomes) -> dict[str, Any]:
    return {
        "about": study.description,
        "seed": study.seed,
        "controllers": [{"controller": choice.name, "values": dict(choice.values)} for choice in study.rule_configs],
        "traces": [
            _trace_as_json(trace, trace_outcomes) for trace, trace_outcomes in zip(study.traces, outcomes, strict=True)
        ],
    }


def _trace_as_json(trace: Trace, trace_outcomes: Sequence[RunOutcome]) -> dict[str, Any]:
    return {
        **trace_as_json(trace),
        "runs": {outcome.controller: outcome_as_json(outcome) for outcome in trace_outcomes},
    }


def outcome_as_json(outcome: RunOutcome) -> dict[str, float | None]:
    return {
        "missed": round(outcome.missed, 2),
        "p50": round(outcome.p50, 2),
        "p99": round(outcome.p99, 2),
        "podSeconds": round(outcome.pod_seconds),
        "overBound": None if outcome.over_bound is None else round(outcome.over_bound, 2),
        "reversals": round(outcome.reversals, 1),
        "moved": outcome.moved,
        "killed": outcome.killed,
        "coldStarts": outcome.cold_starts,
    }


# --- human-readable output ---

HEADINGS = ("trace", "target", "rule", "late %", "p50 wait", "p99 wait", "pod-hours", "reversals/h", "killed")
TEXT_COLUMNS = 3
"""Number of leading columns that hold text. The rest are numeric."""
LEGEND = (
    "A message is late if it waited longer than the target. A reversal is a scaling step in the opposite direction "
    "within ten minutes. A message is killed if its replica was terminated while processing it."
)


def format_rows(body: dict[str, Any]) -> list[tuple[str, ...]]:
    """Return one row per trace and rule, with the columns of `HEADINGS`."""
    return [
        (
            trace["trace"],
            f"{trace['wait']:g}s",
            rule,
            f"{run['missed']:.2f}",
            f"{run['p50']:.1f}s",
            f"{run['p99']:.1f}s",
            f"{run['podSeconds'] / 3600:.2f}",
            f"{run['reversals']:.1f}",
            str(run["killed"]),
        )
        for trace in body["traces"]
        for rule, run in trace["runs"].items()
    ]


def format_description(body: dict[str, Any]) -> list[str]:
    """Return lines that describe the traces and rules in the report."""
    tuned = [format_rule_config(choice) for choice in body["controllers"] if choice["values"]]
    lines = [f"{body['about']} Seed {body['seed']}."]
    if tuned:
        lines.append(f"The other rules use the parameters that scored best on the training traces: {'; '.join(tuned)}.")
    return lines


def format_rule_config(choice: dict[str, Any]) -> str:
    """Format a rule and its parameters, such as `aws (backlog 1, calm 1800, period 15)`."""
    return f"{choice['controller']} ({', '.join(f'{key} {value:g}' for key, value in choice['values'].items())})"


def as_markdown(body: dict[str, Any]) -> str:
    alignment = ["---"] * TEXT_COLUMNS + ["---:"] * (len(HEADINGS) - TEXT_COLUMNS)
    table = [f"| {' | '.join(cells)} |" for cells in (HEADINGS, alignment, *format_rows(body))]
    return "\n".join(["# Scaling, simulated", "", *format_description(body), "", *table, "", LEGEND]) + "\n"
