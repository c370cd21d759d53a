"""`make bench-scaling`: meshq's scaling rule beside KEDA's, AWS's and the HPA's, as docs/benchmarks.md shows it.

The traces are your own (ARGS=monday.csv), or else made ones on which no rule was tuned; --training takes those that rules are tuned on. --search searches the other
rules' values again. Exits with 1 if it finds others than those that are kept, and writes what it found where --write is given.
"""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.scaling import report, search
from benchmarks.scaling import report_files as folder
from benchmarks.scaling import trace_generators as kinds
from benchmarks.scaling.comparison import Pair, losses, verdict
from benchmarks.scaling.rule_catalog import BEST, OURS, choice
from meshq.scaling.simulate.traces import read

OTHERS = ("keda-depth", "aws", "hpa")
"""Beside the baseline, in one column."""


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="make bench-scaling", description=__doc__)
    parser.add_argument("files", nargs="*", type=Path, help="your own traces, in the format of `meshq scale simulate`")
    parser.add_argument("--training", action="store_true", help="the training traces")
    parser.add_argument("--seed", type=int, default=0, help="of start-up times, failures and the phases of polls")
    parser.add_argument("--out", type=Path, help="a folder for the whole report, with pictures")
    parser.add_argument("--search", action="store_true", help="search the other rules' values again")
    parser.add_argument("--write", action="store_true", help="keep what --search finds")
    given = parser.parse_args(arguments)
    return _search(given.write) if given.search else _compare(given)


def _compare(given: argparse.Namespace) -> int:
    if given.files:
        about, traces = "Your own traces.", [read(file) for file in given.files]
    elif given.training:
        about, traces = f"Training traces: {kinds.RULE}.", kinds.training()
    else:
        about, traces = f"Held-out traces: {kinds.RULE}.", kinds.held_out()
    study = report.Study(traces, [choice(name) for name in (OURS, *BEST)], given.seed, about)
    found = report.outcomes(study, _say)
    body = report.body_of(study, found)
    if given.out is not None:
        folder.write(given.out, study, found, body)
    print("\n".join(table(body)))
    return 0


def table(body: dict[str, Any]) -> list[str]:
    """The lines of docs/benchmarks.md, and whether meshq's rule is as good as it has to be."""
    baseline = search.baseline().name
    pairs = [Pair(row["trace"], row["runs"][OURS], row["runs"][baseline]) for row in body["traces"]]
    rows = [_row(row, pair) for row, pair in zip(body["traces"], pairs, strict=True)]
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
    points = [(each["target"], each["found"], "yes" if each["met"] else "**no**") for each in verdict(pairs)]
    return [*_lines(headings, rows), "", *_lines(("to reach", "found", "met"), points)]


def _row(row: dict[str, Any], pair: Pair) -> tuple[str, ...]:
    lost = ", ".join(losses(pair))
    return (
        f"**{pair.trace}**" if lost else pair.trace,
        f"{row['wait']:g} s",
        f"{pair.ours['missed']:.2f}",
        f"{pair.baseline['missed']:.2f}",
        " / ".join(f"{row['runs'][name]['missed']:.1f}" for name in OTHERS),
        f"{pair.pods:.2f}",
        f"{pair.ours['reversals']:.1f} / {pair.baseline['reversals']:.1f}",
        f"{pair.ours['killed']} / {pair.baseline['killed']}",
        lost,
    )


def _lines(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    return [f"| {' | '.join(each)} |" for each in (headings, ["---"] * len(headings), *rows)]


def _search(write: bool) -> int:
    body = search.as_body(search.search(kinds.training(), search.all_choices(), _say))
    print(search.text_of(body))
    if body == search.kept():
        _say("this is what is kept")
        return 0
    if write:
        search.FILE.write_text(search.text_of(body), "utf-8")
        _say(f"written to {search.FILE}: copy its `best` to BEST in benchmarks/scaling/rule_catalog.py")
        return 0
    _say("this differs from what is kept: --write keeps it")
    return 1


def _say(sentence: str) -> None:
    print(sentence, file=sys.stderr)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
