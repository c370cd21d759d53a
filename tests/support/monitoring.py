"""The alert rules and dashboard queries in deploy/monitoring."""

import json
from typing import Any

from ruamel.yaml import YAML

from tests.support import ROOT

FOLDER = ROOT / "deploy" / "monitoring"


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
