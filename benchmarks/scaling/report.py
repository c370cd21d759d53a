"""What `make bench-scaling` says: runs of several rules over several traces as one body, the same for the same traces and seed."""

import multiprocessing
import os
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

from benchmarks.scaling.disruptions import Outcome, run
from benchmarks.scaling.rule_catalog import ControllerChoice
from meshq.scaling.simulate.simulation import about
from meshq.scaling.simulate.traces import Trace

WORTH_PROCESSES = 4
"""Fewer tasks are done before a process has started."""

Task = TypeVar("Task")
Result = TypeVar("Result")


@dataclass(frozen=True, slots=True)
class Study:
    traces: Sequence[Trace]
    choices: Sequence[ControllerChoice]
    seed: int
    about: str
    """Which traces these are, in words."""


Outcomes = Sequence[Sequence[Outcome]]
"""Of each trace, in the order of the study's choices."""


def outcomes(study: Study, progress: Callable[[str], None] = lambda _: None) -> Outcomes:
    """`progress` is told of each trace that is done."""
    found = []
    work = partial(_runs, tuple(study.choices), study.seed)
    for trace, of_trace in zip(study.traces, spread(work, study.traces), strict=True):
        found.append(of_trace)
        progress(f"{trace.name}: {len(of_trace)} runs")
    return found


def spread(work: Callable[[Task], Result], tasks: Sequence[Task]) -> Iterator[Result]:
    """The results in the order of the tasks, from several processes. `work` is a function of a module, and tasks and results can be
    pickled."""
    workers = min(os.cpu_count() or 1, len(tasks))
    if workers == 1 or len(tasks) < WORTH_PROCESSES:
        yield from map(work, tasks)
        return
    with ProcessPoolExecutor(workers, multiprocessing.get_context("spawn")) as pool:
        yield from pool.map(work, tasks)


def _runs(choices: Sequence[ControllerChoice], seed: int, trace: Trace) -> list[Outcome]:
    return [run(trace, each.made, seed, each.name) for each in choices]


def body_of(study: Study, found: Outcomes) -> dict[str, Any]:
    return {
        "about": study.about,
        "seed": study.seed,
        "controllers": [{"controller": each.name, "values": dict(each.values)} for each in study.choices],
        "traces": [_trace(trace, of_trace) for trace, of_trace in zip(study.traces, found, strict=True)],
    }


def _trace(trace: Trace, of_trace: Sequence[Outcome]) -> dict[str, Any]:
    return {**about(trace), "runs": {each.controller: figures(each) for each in of_trace}}


def figures(of: Outcome) -> dict[str, float | None]:
    return {
        "missed": round(of.missed, 2),
        "p50": round(of.p50, 2),
        "p99": round(of.p99, 2),
        "podSeconds": round(of.pod_seconds),
        "overBound": None if of.over_bound is None else round(of.over_bound, 2),
        "reversals": round(of.reversals, 1),
        "moved": of.moved,
        "killed": of.killed,
        "coldStarts": of.cold_starts,
    }


# --- for people ---------------------------------------------------------------------------------------------------------------

HEADINGS = ("trace", "target", "rule", "late %", "p50 wait", "p99 wait", "pod-hours", "reversals/h", "killed")
WORDS = 3
"""So many columns are words; the others are figures."""
MEANING = (
    "A message is late if it waited longer than the target. A reversal is a change in the other direction within ten minutes. "
    "Killed are messages whose replica was ended before they were done."
)


def rows(body: dict[str, Any]) -> list[tuple[str, ...]]:
    """A line for each rule on each trace, as in HEADINGS."""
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


def about_lines(body: dict[str, Any]) -> list[str]:
    """Which traces and rules these are."""
    tuned = [shown(each) for each in body["controllers"] if each["values"]]
    lines = [f"{body['about']} Seed {body['seed']}."]
    if tuned:
        lines.append(f"Other rules have the values that did best on many kinds of load: {'; '.join(tuned)}.")
    return lines


def shown(choice: dict[str, Any]) -> str:
    """`aws (backlog 1, calm 1800, period 15)`"""
    return f"{choice['controller']} ({', '.join(f'{key} {value:g}' for key, value in choice['values'].items())})"


def as_markdown(body: dict[str, Any]) -> str:
    alignment = ["---"] * WORDS + ["---:"] * (len(HEADINGS) - WORDS)
    table = [f"| {' | '.join(each)} |" for each in (HEADINGS, alignment, *rows(body))]
    return "\n".join(["# Scaling, simulated", "", *about_lines(body), "", *table, "", MEANING]) + "\n"
