"""Renders the Helm chart for the tests."""

import json
from collections.abc import Mapping
from typing import Any

import yaml

from meshq.kube.install import render_chart
from tests.support.servers.requirements import require_program


def render_manifests(namespace: str, values: Mapping[str, Any] | None = None) -> str:
    """Return the manifests without the CRDs and hooks. Raises MissingRequirementError without Helm."""
    require_program("helm")
    return render_chart(namespace, "--no-hooks", "--values=-", stdin=json.dumps(values or {}).encode())


def parse_manifests(text: str) -> list[Any]:
    """Return the objects in a YAML stream. PyYAML's default loader would take longer than Helm."""
    return [each for each in yaml.load_all(text, yaml.CSafeLoader) if each]
