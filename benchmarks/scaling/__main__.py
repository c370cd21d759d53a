"""`make bench SUITE=scaling`: compare meshq's autoscaling rule with KEDA, AWS and the HPA.

Runs on your own traces (ARGS=monday.csv), or by default on synthetic held-out traces on which no rule was tuned.
--training uses the training traces instead. --search repeats the grid search for the other rules' parameters. It exits
with status 1 if the result differs from baseline.json, unless --write is given, which updates that file.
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
"""The rules that share one table column, next to the baseline's."""


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="make bench SUITE=scaling", description=__doc__)
    parser.add_argument("files", nargs="*", type=Path, help="your own traces, in the format of `meshq scale simulate`")
    parser.add_argument("--training", action="store_true", help="use the training traces")
    parser.add_argument("--seed", type=int, default=0, help="random seed for startup times, failures and poll offsets")
    parser.add_argument("--out", type=Path, help="directory for the full report, with plots")
    parser.add_argument("--search", action="store_true", help="repeat the grid search for the other rules' parameters")
    parser.add_argument("--write", action="store_true", help="save the result of --search to baseline.json")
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
    """Return the lines of two Markdown tables: the results and the acceptance criteria."""
    baseline = search.load_baseline().name
    pairs = [RunComparison(row["trace"], row["runs"][MESHQ_RULE], row["runs"][baseline]) for row in body["traces"]]
    rows = [_format_row(row, pair) for row, pair in zip(body["traces"], pairs, strict=True)]
    headings = (
        "trace",
        "target wait",
        "meshq, % late",
        "baseline, % late",
        "KEDA depth / AWS / HPA",
        "meshq's pod-seconds × the baseline's",
        "reversals per hour, meshq / baseline",
        "messages killed",
        "meshq loses on",
    )
    criteria = [
        (criterion["target"], criterion["found"], "yes" if criterion["met"] else "**no**")
        for criterion in evaluate_criteria(pairs)
    ]
    return [*_format_markdown_rows(headings, rows), "", *_format_markdown_rows(("goal", "result", "met"), criteria)]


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
    body = search.results_as_json(
        search.search(trace_generators.training_traces(), search.all_rule_configs(), _print_progress)
    )
    print(search.format_results(body))
    if body == search.load_saved_results():
        _print_progress("the result matches baseline.json")
        return 0
    if write:
        search.BASELINE_FILE.write_text(search.format_results(body), "utf-8")
        _print_progress(
            f"written to {search.BASELINE_FILE}: copy its `best` entry to BEST_PARAMETERS in benchmarks/scaling/rule_catalog.py"
        )
        return 0
    _print_progress("the result differs from baseline.json: use --write to save it")
    return 1


def _print_progress(message: str) -> None:
    print(message, file=sys.stderr)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
