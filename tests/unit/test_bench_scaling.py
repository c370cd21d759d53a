"""`make bench-scaling`: the traces that are made, the search for the other rules' values, and where meshq's rule loses."""

import json
import re
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from meshq.scaling.simulate.traces import Trace, write
from tests.bench.scaling import __main__ as program
from tests.bench.scaling import kinds, report, search
from tests.bench.scaling.choices import BEST, OURS, choice
from tests.bench.scaling.report import Study
from tests.bench.scaling.verdicts import Pair, losses, verdict
from tests.unit.test_simulate_report import small

pytestmark = pytest.mark.long  # the laboratory is no part of the product

# --- traces ---------------------------------------------------------------------------------------------------------------------


@cache
def made() -> dict[str, Trace]:
    return {trace.name: trace for trace in (*kinds.training(), *kinds.held_out())}


def test_there_are_enough_of_every_kind_and_no_trace_is_in_both_sets() -> None:
    training, held_out = kinds.training(), kinds.held_out()
    assert len(training) >= 12
    assert len(held_out) >= 20
    assert len(made()) == len(training) + len(held_out)
    assert {name.rpartition("-")[0] for name in made()} == set(kinds.KINDS)
    arrivals = [trace.arrivals for trace in made().values()]
    assert len(set(arrivals)) == len(arrivals)


@pytest.mark.parametrize("kind", kinds.KINDS)
def test_made_traces_are_whole_and_the_same_each_time(kind: str) -> None:
    for name, trace in made().items():
        of, _, seed = name.rpartition("-")
        if of != kind:
            continue
        assert kinds.made(kind, int(seed)) == trace
        times = [at for at, _ in trace.arrivals]
        assert times == sorted(times)
        assert times[0] >= 0
        assert times[-1] <= trace.lasts
        assert 5 < len(times) <= 50_000
        assert all(service > 0 for _, service in trace.arrivals)
        offered = trace.work / trace.slots / trace.lasts
        assert offered < trace.policy.max, "it can be done"
        assert trace.replicas <= trace.policy.max


def test_kinds_are_what_they_are_called() -> None:
    step = made()["step-1"]
    before = sum(at < 500 for at, _ in step.arrivals) / 500
    after = max(sum(begins <= at < begins + 200 for at, _ in step.arrivals) / 200 for begins in range(500, 700, 10))
    assert after / before == pytest.approx(10, rel=0.2)
    assert made()["long-jobs-1"].service > 45
    assert made()["long-jobs-1"].slots == 1
    assert made()["slow-downstream-1"].slow[0].factor == 4
    assert made()["errors-1"].failing
    assert all(outage.span.ends - outage.span.begins == 60 for outage in made()["outage-1"].outages)
    assert len(made()["sparse-1"].arrivals) < 60


# --- verdicts -----------------------------------------------------------------------------------------------------------------


def figures(missed: float = 0.0, pods: int = 100, reversals: float = 0.0, killed: int = 0) -> dict[str, Any]:
    return {"missed": missed, "podSeconds": pods, "reversals": reversals, "killed": killed}


@pytest.mark.parametrize(
    ("ours", "baseline", "lost"),
    [
        (figures(), figures(), []),
        (figures(missed=1.7, pods=115, reversals=16), figures(missed=1.0, reversals=10), ["misses"]),
        (figures(missed=1.71), figures(missed=1.0), ["misses far"]),
        (figures(missed=0.5), figures(), ["misses"]),
        (figures(missed=0.51), figures(), ["misses far"]),
        (figures(pods=116), figures(), ["pods"]),
        (figures(reversals=4.1), figures(), ["reversals"]),
        (figures(killed=1), figures(killed=9), ["kills"]),
    ],
)
def test_where_meshq_loses(ours: dict[str, Any], baseline: dict[str, Any], lost: list[str]) -> None:
    assert losses(Pair("t", ours, baseline)) == lost


def test_the_verdict_wants_four_of_five_not_above_and_everything_else_on_every_trace() -> None:
    equal = Pair("equal", figures(missed=1), figures(missed=1))
    above = Pair("above", figures(missed=1.1), figures(missed=1))
    assert [each["met"] for each in verdict([equal] * 4 + [above])] == [True] * 5
    assert [each["met"] for each in verdict([equal] * 3 + [above])] == [False, True, True, True, True]
    far = Pair("far", figures(missed=9, pods=200, reversals=99, killed=3), figures(missed=1))
    found = verdict([equal] * 9 + [far])
    assert [each["met"] for each in found] == [True, False, False, False, False]
    assert found[1]["found"] == "worst far: 9.00 % against 1.00 %; beyond on 1 of 10"
    assert found[2]["found"] == "median 1.00 times, worst far: 2.00 times; beyond on 1 of 10"
    assert verdict([]) == []


# --- the baseline ---------------------------------------------------------------------------------------------------------------


def test_the_kept_baseline_is_the_best_of_what_is_kept_with_it() -> None:
    kept = search.kept()
    best = min(kept["rows"], key=lambda row: row["score"])
    assert {"controller": best["controller"], "values": best["values"]} == kept["baseline"]
    assert kept["best"] == BEST
    assert kept["split"] == kinds.RULE
    grid = json.loads(json.dumps(search.GRID))
    assert kept["grid"] == grid
    for row in kept["rows"]:
        assert all(value in grid[row["controller"]][key] for key, value in row["values"].items())


def test_a_search_finds_the_cheaper_rule_and_its_file_is_read_as_it_was() -> None:
    told = []
    choices = [each for each in search.all_choices() if dict(each.values).get("window", 300) == 300]
    rows = search.search([small(), small("more", 4)], choices, told.append)
    assert len(told) == 2
    assert [row.score() for row in rows] == sorted(row.score() for row in rows)
    found = search.as_body(rows)
    assert json.loads(search.text_of(found)) == found
    assert found["rows"][0]["score"] == round(rows[0].missed + 10 * rows[0].doublings, 3)


def test_a_search_says_whether_it_found_what_is_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    few = [each for each in search.all_choices() if 300 in dict(each.values).values()]
    monkeypatch.setattr(search, "all_choices", lambda: few)
    monkeypatch.setattr(kinds, "training", lambda: [small()])
    monkeypatch.setattr(search, "FILE", tmp_path / "baseline.json")
    search.FILE.write_text("{}")
    assert program.main(["--search"]) == 1
    told = capsys.readouterr()
    assert "this differs from what is kept" in told.err
    assert search.kept() == {}
    assert program.main(["--search", "--write"]) == 0
    assert search.kept() == json.loads(told.out)
    assert program.main(["--search"]) == 0
    assert "this is what is kept" in capsys.readouterr().err


# --- the table ------------------------------------------------------------------------------------------------------------------


def test_the_table_marks_where_meshq_loses_and_ends_with_the_verdict() -> None:
    study = Study([small()], [choice(name) for name in (OURS, *BEST)], 0, "")
    body = report.body_of(study, report.outcomes(study))
    body["traces"][0]["runs"][OURS] |= {"missed": 100.0, "podSeconds": 10**6, "reversals": 0.0}
    lines = program.table(body)
    assert lines[2].startswith("| **small** | 5 s | 100.00 | ")
    assert lines[2].endswith(" | misses far, pods |")
    assert [line.split(" | ")[-1] for line in lines[-5:]] == ["**no** |", "**no** |", "**no** |", "yes |", "yes |"]


# --- the report ---------------------------------------------------------------------------------------------------------------


def study(*traces: Trace, seed: int = 0) -> Study:
    return Study(traces, [choice(name) for name in (OURS, *BEST)], seed, "Small ones.")


def body(*traces: Trace, seed: int = 0) -> dict[str, Any]:
    of = study(*traces, seed=seed)
    return report.body_of(of, report.outcomes(of))


def test_a_report_is_the_same_for_the_same_traces_and_seed_in_one_process_or_several() -> None:
    traces = [small(f"t-{number}", 1 + number % 2) for number in range(4)]
    together = json.dumps(body(*traces), sort_keys=True)
    assert json.dumps(body(*traces), sort_keys=True) == together
    alone = [body(trace)["traces"][0] for trace in traces]
    assert json.loads(together)["traces"] == alone
    assert json.dumps(body(*traces, seed=1), sort_keys=True) != together


def test_every_rule_runs_on_every_trace() -> None:
    found = body(small(), small("more", 5))
    assert [row["trace"] for row in found["traces"]] == ["small", "more"]
    for row in found["traces"]:
        assert list(row["runs"]) == [OURS, *BEST]
        for figures in row["runs"].values():
            assert figures["overBound"] >= 1


def test_a_folder_is_written_the_same_twice(tmp_path: Path) -> None:
    file = tmp_path / "small.csv"
    write(small(), file)
    for name in ("first", "second"):
        assert program.main([str(file), "--out", str(tmp_path / name)]) == 0
    first, second = (
        {each.name: each.read_bytes() for each in (tmp_path / name).iterdir()} for name in ("first", "second")
    )
    assert set(first) == {"report.json", "report.md", "small.png", "index.html"}
    assert first == second
    assert first["small.png"].startswith(b"\x89PNG")
    assert first["report.md"].count(b"| small | 5s |") == 1 + len(BEST)
    page = first["index.html"].decode()
    assert not re.search(r"""(?:src|href)=["'](?!data:|#)|<script|@import|url\(""", page)
    assert "small" in page
    assert json.loads(first["report.json"])["traces"][0]["trace"] == "small"
