"""The alert rules and dashboards in deploy/monitoring/ query only metrics and labels that are exported."""

import json
import re
import subprocess
from pathlib import Path

import pytest
import yaml

from scripts.docs.pages import REFERENCE_DIR
from tests.support import ROOT
from tests.support.monitoring import MONITORING_DIR, load_alert_rules, load_queries

METRICS_PATH = REFERENCE_DIR / "metrics.md"
PROMETHEUS_LABELS = {"instance", "namespace", "le"}
QUERIES = load_queries()


def exported_series() -> dict[str, set[str]]:
    """Return the labels of each series in the metrics reference, which is generated from the real metrics."""
    found: dict[str, set[str]] = {}
    for name, kind, labels in re.findall(r"^\| `(\w+)` \| (\w+) \| (.*?) \|", METRICS_PATH.read_text(), re.MULTILINE):
        series = [f"{name}_{part}" for part in ("bucket", "count", "sum")] if kind == "histogram" else [name]
        for each in series:
            found.setdefault(each, set()).update(re.findall(r"`(\w+)`", labels))
    return found


@pytest.mark.parametrize("query_name", QUERIES)
def test_promql_queries_use_only_exported_metrics_and_labels(query_name: str) -> None:
    exported = exported_series()
    query = QUERIES[query_name]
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


@pytest.mark.long
@pytest.mark.needs_program("promtool")
@pytest.mark.parametrize(
    ("file", "stable_pod"), [("flagger.yaml", "orders-primary-5d8f-x2x2x"), ("argo-rollouts.yaml", "orders-5d8f-x2x2x")]
)
def test_canary_analysis_measures_only_the_canarys_pods(file: str, stable_pod: str, tmp_path: Path) -> None:
    spec = next(yaml.safe_load_all((ROOT / "examples" / "canary" / file).read_text()))["spec"]
    template = spec.get("query") or spec["metrics"][0]["provider"]["prometheus"]["query"]
    values = {"namespace": "shop", "target": "orders", "interval": "1m", "hash": "7c9b"}
    query = re.sub(r"\{\{ ?(?:args\.)?(\w+) ?\}\}", lambda match: values[match[1]], template)
    metric = "meshq_inbound_requests_total"
    assert "code" in exported_series()[metric]

    def build_case(canary_codes: str, *expected: int) -> dict[str, object]:
        series = [("shop", stable_pod, "200"), ("other", "orders-7c9b-b4b4b", "500")]
        series += [("shop", "orders-7c9b-b4b4b", code) for code in canary_codes.split()]
        return {
            "interval": "15s",
            "input_series": [
                {"series": f'{metric}{{namespace="{namespace}", pod="{pod}", code="{code}"}}', "values": "0+15x8"}
                for namespace, pod, code in series
            ],
            "promql_expr_test": [
                {"expr": query, "eval_time": "2m", "exp_samples": [{"value": value} for value in expected]}
            ],
        }

    cases = [build_case("200", 100), build_case("200 404 503 timeout", 50), build_case("500", 0), build_case("")]
    (tmp_path / "cases.yaml").write_text(json.dumps({"tests": cases}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "cases.yaml"], timeout=60, check=True)
