"""broker-config/monitoring/: alert rules and dashboards ask only for metrics and labels that are served."""

import json
import re
import subprocess
from typing import Any

import pytest
from ruamel.yaml import YAML

from scripts.docs.metrics import METRICS

FOLDER = METRICS.parents[1] / "broker-config" / "monitoring"
OF_PROMETHEUS = {"instance", "le"}


def served() -> dict[str, set[str]]:
    """Series -> its labels, as the page says, which another test holds equal to what is served."""
    found: dict[str, set[str]] = {}
    for name, kind, labels in re.findall(r"^\| `(\w+)` \| (\w+) \| (.*?) \|", METRICS.read_text(), re.MULTILINE):
        series = [f"{name}_{part}" for part in ("bucket", "count", "sum")] if kind == "histogram" else [name]
        for each in series:
            found.setdefault(each, set()).update(re.findall(r"`(\w+)`", labels))
    return found


def rules() -> list[dict[str, Any]]:
    return [rule for group in YAML(typ="safe").load(FOLDER / "alerts.yaml")["groups"] for rule in group["rules"]]


def questions() -> dict[str, str]:
    """By where it stands."""
    found = {rule["alert"]: rule["expr"] for rule in rules()}
    for file in FOLDER.glob("*.json"):
        board = json.loads(file.read_text())
        for panel in board["panels"]:
            found |= {f"{board['title']}: {panel['title']} {each['refId']}": each["expr"] for each in panel["targets"]}
        for variable in board["templating"]["list"]:
            if variable["type"] == "query":
                found[f"{board['title']}: ${variable['name']}"] = variable["query"]["query"]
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
