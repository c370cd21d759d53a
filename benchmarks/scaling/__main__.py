"""`make bench-scaling`: meshq's scaling rule beside KEDA's, AWS's and the HPA's, as docs/benchmarks.md shows it.

The traces are your own (ARGS=monday.csv), or else made ones on which no rule was tuned; --training takes those that rules are tuned on. --search searches the other
rules' values again. Exits with 1 if it finds others than those that are kept, and writes what it found where --write is given.
"""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.scaling import report, report_files, search, trace_generators
from benchmarks.scaling.comparison import RunComparison, evaluate_criteria, list_losses
from benchmarks.scaling.rule_catalog import BEST_PARAMETERS, MESHQ_RULE, configure_rule
from meshq.scaling.simulate.traces import read_trace

OTHER_RULES = ("keda-depth", "aws", "hpa")
"""Beside the baseline, in one column."""


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="make bench-scaling", description=__doc__)
    parser.add_argument("files", nargs="*", type=Path, help="your own traces, in the format of `meshq scale simulate`")
    parser.add_argument("--training", action="store_true", help="the training traces")
    parser.add_argument("--seed", type=int, default=0, help="of start-up times, failures and the phases of polls")
    parser.add_argument("--out", type=Path, help="a folder for the whole report, with pictures")
    parser.add_argument("--search", action="store_true", help="search the other rules' values again")
    parser.add_argument("--write", action="store_true", help="keep what --search finds")
    options = parser.parse_args(arguments)
    return _search(options.write) if options.search else _compare(options)


def _compare(options: argparse.Namespace) -> int:
    if options.files:
        description, traces = "Your own traces.", [read_trace(file) for file in options.files]
    elif options.training:
        description, traces = (
            f"Training traces: {trace_generators.SPLIT_DESCRIPTION}.",
            trace_generators.training_traces(),
        )
    else:
        description, traces = (
            f"Held-out traces: {trace_generators.SPLIT_DESCRIPTION}.",
            trace_generators.held_out_traces(),
        )
    study = report.Study(
        traces, [configure_rule(name) for name in (MESHQ_RULE, *BEST_PARAMETERS)], options.seed, description
    )
    outcomes = report.run_study(study, _print_progress)
    body = report.build_report(study, outcomes)
    if options.out is not None:
        report_files.write_report(options.out, study, outcomes, body)
    print("\n".join(format_table(body)))
    return 0


def format_table(body: dict[str, Any]) -> list[str]:
    """The lines of docs/benchmarks.md, and whether meshq's rule is as good as it has to be."""
    baseline = search.load_baseline().name
    pairs = [RunComparison(row["trace"], row["runs"][MESHQ_RULE], row["runs"][baseline]) for row in body["traces"]]
    rows = [_format_row(row, pair) for row, pair in zip(body["traces"], pairs, strict=True)]
    headings = (
        "trace",
        "target wait",
        "meshq, % over it",
        "baseline, % over it",
        "KEDA depth / AWS / HPA",
        "meshq's pod-seconds × the baseline's",
        "reversals an hour, meshq / baseline",
        "messages killed",
        "meshq loses on",
    )
    criteria = [
        (criterion["target"], criterion["found"], "yes" if criterion["met"] else "**no**")
        for criterion in evaluate_criteria(pairs)
    ]
    return [*_format_markdown_rows(headings, rows), "", *_format_markdown_rows(("to reach", "found", "met"), criteria)]


def _format_row(row: dict[str, Any], pair: RunComparison) -> tuple[str, ...]:
    lost = ", ".join(list_losses(pair))
    return (
        f"**{pair.trace}**" if lost else pair.trace,
        f"{row['wait']:g} s",
        f"{pair.meshq['missed']:.2f}",
        f"{pair.baseline['missed']:.2f}",
        " / ".join(f"{row['runs'][name]['missed']:.1f}" for name in OTHER_RULES),
        f"{pair.pod_seconds_ratio:.2f}",
        f"{pair.meshq['reversals']:.1f} / {pair.baseline['reversals']:.1f}",
        f"{pair.meshq['killed']} / {pair.baseline['killed']}",
        lost,
    )


def _format_markdown_rows(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    return [f"| {' | '.join(cells)} |" for cells in (headings, ["---"] * len(headings), *rows)]


def _search(write: bool) -> int:
    body = search.as_body(search.search(trace_generators.training_traces(), search.all_choices(), _print_progress))
    print(search.format_results(body))
    if body == search.load_saved_results():
        _print_progress("this is what is kept")
        return 0
    if write:
        search.BASELINE_FILE.write_text(search.format_results(body), "utf-8")
        _print_progress(
            f"written to {search.BASELINE_FILE}: copy its `best` to BEST in benchmarks/scaling/rule_catalog.py"
        )
        return 0
    _print_progress("this differs from what is kept: --write keeps it")
    return 1


def _print_progress(message: str) -> None:
    print(message, file=sys.stderr)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
