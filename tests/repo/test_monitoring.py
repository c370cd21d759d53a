"""deploy/monitoring/: alert rules and dashboards ask only for metrics and labels that are served."""

import re
import subprocess

import pytest

from scripts.docs.metrics import METRICS
from tests.support.monitoring import FOLDER, questions, rules

OF_PROMETHEUS = {"instance", "le"}


def served() -> dict[str, set[str]]:
    """Series -> its labels, as the page says, which another test holds equal to what is served."""
    found: dict[str, set[str]] = {}
    for name, kind, labels in re.findall(r"^\| `(\w+)` \| (\w+) \| (.*?) \|", METRICS.read_text(), re.MULTILINE):
        series = [f"{name}_{part}" for part in ("bucket", "count", "sum")] if kind == "histogram" else [name]
        for each in series:
            found.setdefault(each, set()).update(re.findall(r"`(\w+)`", labels))
    return found


@pytest.mark.parametrize("where", questions())
def test_only_what_is_served_is_asked_for(where: str) -> None:
    known, question = served(), questions()[where]
    selected = re.findall(r"(meshq_\w+)(?:\{([^}]*)\})?", question)
    assert selected
    for series, matchers in selected:
        assert series in known
        assert set(re.findall(r"(\w+)\s*(?:=|!=|=~|!~)\"", matchers)) <= known[series]
    grouped = {
        label for labels in re.findall(r"\b(?:by|on) \(([^)]*)\)", question) for label in re.findall(r"\w+", labels)
    }
    assert grouped <= OF_PROMETHEUS.union(*(known[series] for series, _ in selected))


def test_each_alert_says_what_to_do() -> None:
    for rule in rules():
        assert rule["labels"]["severity"] in ("warning", "critical")
        assert rule["annotations"].keys() == {"summary", "description"}
        of_metric = set(re.findall(r"\$labels\.(\w+)", str(rule["annotations"])))
        assert of_metric <= set(re.findall(r"\w+", rule["expr"])) | {"instance"}


@pytest.mark.long
@pytest.mark.needs_program("promtool")
def test_prometheus_takes_the_rules() -> None:
    done = subprocess.run(
        ["promtool", "check", "rules", FOLDER / "alerts.yaml"], capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
