"""The parts of benchmarks/ that select cases and compute the published figures. They need no servers."""

import inspect
import re
import subprocess
import sys
from itertools import count
from pathlib import Path

import pytest

from benchmarks import backlog, page, report, waits
from benchmarks.__main__ import DEFAULT_WORKLOADS
from benchmarks.features.__main__ import format_workload
from benchmarks.features.rig import build_workloads, has_attribute
from benchmarks.features.table import GROUPS
from benchmarks.http_load import KEY_COUNT, fill_placeholders
from benchmarks.measure import Sample
from benchmarks.rounds import (
    BenchEnvironment,
    Samples,
    Workload,
    add_revision,
    build_revision_variables,
    select_cases,
)

REVISION = Path("/revisions/old")


def build_samples(workload: str, rates: dict[str, list[float]]) -> Samples:
    return {
        (workload, case): [
            Sample(100, rate, 1000 / rate, 1000 / rate, {"sidecars": 1, "broker": 1}, 0) for rate in each
        ]
        for case, each in rates.items()
    }


def select(*names: str) -> list[Workload]:
    return add_revision(select_cases(DEFAULT_WORKLOADS, names), REVISION)


def test_revision_repeats_only_the_meshq_cases():
    (jobs,) = select("jobs")

    assert [case for case in jobs.cases if "@" in case] == ["mesh@old", "sdk@old"]
    assert jobs.baseline == "dramatiq"


def test_cases_of_a_revision_share_one_environment():
    case = DEFAULT_WORKLOADS[0].cases["mesh"]._replace(prepare=lambda bench: bench)
    (workload,) = add_revision([Workload("any", "Any", {"first": case, "second": case})], REVISION)
    bench = BenchEnvironment(None, None, None, 1, 1, Path(), 0)

    assert workload.cases["first"].prepare(bench).revision is None
    assert workload.cases["first@old"].prepare(bench).revision == REVISION
    assert workload.cases["first@old"].prepare(bench) is workload.cases["second@old"].prepare(bench)


def test_revision_takes_precedence_over_the_checkout(tmp_path):
    (tmp_path / "meshq.py").write_text("Mesh = None")
    command = (sys.executable, "-c", "import benchmarks, meshq; print(meshq.__file__)")

    found = subprocess.check_output(command, env=build_revision_variables(tmp_path), text=True)

    assert found.strip() == str(tmp_path / "meshq.py")
    assert has_attribute(tmp_path, "Mesh")
    assert not has_attribute(tmp_path, "Context.emit")


def test_ratio_to_a_peer_is_computed_within_each_round():
    samples = build_samples("jobs", {"dramatiq": [100, 400, 200], "mesh": [300, 400, 400], "mesh@old": [50, 200, 100]})

    assert report.format_key_ratios(select("jobs/mesh"), samples).splitlines()[2:] == [
        "| Drain rate with an HTTP worker, to Dramatiq's | 2.00 (1.00-3.00) | 0.50 |"
    ]


def test_ratio_to_a_meshq_case_stays_within_its_revision():
    samples = build_samples("ordered", {"mesh": [1000], "keys": [700], "mesh@old": [500], "keys@old": [200]})

    assert report.format_key_ratios(select("ordered"), samples).endswith("| 0.70 | 0.40 |")


def test_overview_gives_the_range_of_the_rounds():
    samples: Samples = {}
    for workload in DEFAULT_WORKLOADS:
        samples |= build_samples(workload.name, {key: [500, 2000, 1000] for key in workload.cases})

    overview = report.format_overview(samples)

    assert "| 500-2,000 | Celery 500-2,000, Dramatiq 500-2,000, Taskiq 500-2,000, BullMQ 500-2,000 |" in overview
    assert "| 0.5-2.0 ms | Celery 0.5-2.0 ms," in overview


def test_page_has_exactly_the_blocks_that_the_suites_write(tmp_path):
    copy = tmp_path / "page.md"
    copy.write_text(page.PAGE.read_text())
    names = [*(workload.name for workload in DEFAULT_WORKLOADS), *backlog.PAGE_BLOCKS.values()]
    names += ["setup", "idle", "streaming", "overload", "overload-cpu", "bodies", "waits"]

    page.replace_blocks(copy, dict.fromkeys(names, "A table"))

    text = copy.read_text()
    assert sorted(re.findall(r"^<!-- (\S+) -->\nA table$", text, re.MULTILINE)) == sorted(names)
    assert text.count("<!-- /") == len(names)
    assert "--:|" not in text, "a table of results is outside the blocks"


def test_default_suite_rewrites_the_page_the_sizing_guide_and_the_readme(tmp_path, monkeypatch):
    for name in ("PAGE", "SIZING_GUIDE", "README"):
        monkeypatch.setattr(page, name, getattr(page, name).copy_into(tmp_path))
    monkeypatch.setattr(page, "_write_plot", lambda workload, samples: None)
    monkeypatch.setattr(page, "describe_hardware", lambda: "an abacus")
    samples: Samples = {}
    for workload in DEFAULT_WORKLOADS:
        samples |= build_samples(workload.name, {key: [500, 2000, 1000] for key in workload.cases})

    page.publish(DEFAULT_WORKLOADS, samples, report.IdleSidecar(40, 60, 42, 1), "The setup")

    assert "| Dramatiq | 1,000 (500-2,000) |" in page.PAGE.read_text()
    assert "| 200 | 0m | `50m` | 1m |" in page.SIZING_GUIDE.read_text()
    assert "Measured on an abacus" in page.README.read_text()


def test_waiting_jobs_table_gives_the_memory_of_each_job():
    text = waits.format_result(waits.Result(100_000, (3, 100), (203, 200), [10, 10, 10], [20, 20, 20]))

    assert "| Redis | 3 MiB | 203 MiB | 2.1 kB |" in text
    assert "| From a signal | 20.0 | 20.0 |" in text


def test_header_placeholders_give_new_values_and_a_fixed_set_of_keys():
    assert len({fill_placeholders(b"{unique}") for _ in range(1000)}) == 1000
    assert len({fill_placeholders(b"{key}") for _ in range(10_000)}) == KEY_COUNT


@pytest.mark.parametrize("group", GROUPS)
def test_features_match_their_operations_and_the_sdk(group):
    for feature in GROUPS[group].features.values():
        inspect.signature(feature.operation).bind(None)
        assert feature.needs is None or has_attribute(None, feature.needs)


def test_every_feature_table_can_be_formatted():
    tables = {}
    for workload in build_workloads(None):
        sizes = dict(zip(workload.cases, count(1, 9), strict=False))
        samples = {
            (workload.name, case): [Sample(1, 100 / size, None, None, {"sidecars": 1000 * size}, 0, private_mb=40)]
            for case, size in sizes.items()
        }
        tables[workload.name] = format_workload(workload, samples)

    assert tables["children"].endswith("| 5,000 children | 100 | 10.00 | 10.00 | 10.00 |")
    assert "| A sidecar, until it is ready | 100 | 10.00 | 40 |" in tables["start"]
