"""The alert rules and dashboard queries in deploy/monitoring."""

import json
from typing import Any

from ruamel.yaml import YAML

from tests.support import ROOT

MONITORING_DIR = ROOT / "deploy" / "monitoring"


def load_alert_rules() -> list[dict[str, Any]]:
    return [
        rule for group in YAML(typ="safe").load(MONITORING_DIR / "alerts.yaml")["groups"] for rule in group["rules"]
    ]


def load_queries() -> dict[str, str]:
    """Return the PromQL queries, keyed by their location."""
    queries = {rule["alert"]: rule["expr"] for rule in load_alert_rules()}
    for file in MONITORING_DIR.glob("*.json"):
        dashboard = json.loads(file.read_text())
        for panel in dashboard["panels"]:
            queries |= {
                f"{dashboard['title']}: {panel['title']} {target['refId']}": target["expr"]
                for target in panel["targets"]
            }
        for variable in dashboard["templating"]["list"]:
            if variable["type"] == "query":
                queries[f"{dashboard['title']}: ${variable['name']}"] = variable["query"]["query"]
    return queries
