"""The alert rules and dashboards in deploy/monitoring/ query only metrics and labels that are exported."""

import re
import subprocess

import pytest

from scripts.docs.pages import REFERENCE_DIR
from tests.support.monitoring import MONITORING_DIR, load_alert_rules, load_queries

METRICS_PATH = REFERENCE_DIR / "metrics.md"
PROMETHEUS_LABELS = {"instance", "namespace", "le"}


def exported_series() -> dict[str, set[str]]:
    """Return the labels of each series in the metrics reference, which is generated from the real metrics."""
    found: dict[str, set[str]] = {}
    for name, kind, labels in re.findall(r"^\| `(\w+)` \| (\w+) \| (.*?) \|", METRICS_PATH.read_text(), re.MULTILINE):
        series = [f"{name}_{part}" for part in ("bucket", "count", "sum")] if kind == "histogram" else [name]
        for each in series:
            found.setdefault(each, set()).update(re.findall(r"`(\w+)`", labels))
    return found


@pytest.mark.parametrize("query_name", load_queries())
def test_promql_queries_use_only_exported_metrics_and_labels(query_name: str) -> None:
    exported, query = exported_series(), load_queries()[query_name]
    selected = re.findall(r"(meshq_\w+)(?:\{([^}]*)\})?", query)
    assert selected or query.startswith("rabbitmq_")
    for series, matchers in selected:
        assert series in exported
        assert set(re.findall(r"(\w+)\s*(?:=|!=|=~|!~)\"", matchers)) <= exported[series]
    grouped = {
        label for labels in re.findall(r"\b(?:by|on) \(([^)]*)\)", query) for label in re.findall(r"\w+", labels)
    }
    assert grouped <= PROMETHEUS_LABELS.union(*(exported[series] for series, _ in selected))


def test_every_alert_has_severity_summary_and_description() -> None:
    for rule in load_alert_rules():
        assert rule["labels"]["severity"] in ("warning", "critical")
        assert rule["annotations"].keys() == {"summary", "description"}
        used_labels = set(re.findall(r"\$labels\.(\w+)", str(rule["annotations"])))
        assert used_labels <= set(re.findall(r"\w+", rule["expr"])) | {"instance"}


@pytest.mark.long
@pytest.mark.needs_program("promtool")
def test_promtool_accepts_alert_rules() -> None:
    done = subprocess.run(
        ["promtool", "check", "rules", MONITORING_DIR / "alerts.yaml"],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
