"""Renders the bundled Helm chart without Helm, so that `meshq install` prints the same as `helm template`."""

import json
from collections.abc import Iterable, Mapping
from functools import reduce
from pathlib import Path
from typing import TYPE_CHECKING, Any

from meshq.kube.template import Templates
from meshq.settings import InvalidSettingsError, SettingError

if TYPE_CHECKING:
    from jsonschema import ValidationError

CHART_DIR = Path(__file__).parent / "chart"


def render_manifests(namespace: str, *overrides: Mapping[str, Any], names_only: bool = False) -> str:
    """Render the chart's templates as a multi-document YAML string.

    Args:
        namespace: The release namespace.
        *overrides: Values that override the chart's defaults. Later mappings take precedence.
        names_only: Allow required URLs and passwords to be empty, for callers that need only the resource names.

    Raises:
        InvalidSettingsError: The values do not match the chart's schema.
    """
    chart = _read_chart_file("Chart.yaml")
    context = {
        "Values": resolve_values(*overrides, names_only=names_only),
        "Release": {"Namespace": namespace},
        "Chart": {"AppVersion": chart["appVersion"]},
        "Files": {"Get": lambda name: (CHART_DIR / name).read_text("utf-8")},
    }
    templates = Templates((CHART_DIR / "templates" / "_helpers.tpl").read_text("utf-8"))
    return _join_documents(templates.render(text, context) for text in _read_yaml_files("templates"))


def read_custom_resource_definitions() -> str:
    """Return the chart's CustomResourceDefinitions as a multi-document YAML string."""
    return _join_documents(_read_yaml_files("crds"))


def _read_yaml_files(folder: str) -> list[str]:
    return [file.read_text("utf-8") for file in sorted((CHART_DIR / folder).glob("*.yaml"))]


def _join_documents(texts: Iterable[str]) -> str:
    return "".join(f"---\n{text.strip().removeprefix('---').lstrip()}\n" for text in texts if text.strip())


def resolve_values(*overrides: Mapping[str, Any], names_only: bool = False) -> dict[str, Any]:
    """Merge `overrides` into the chart's default values and validate the result. See `render_manifests`.

    Raises:
        InvalidSettingsError: The values do not match the chart's schema.
    """
    from jsonschema import Draft7Validator

    merged_values = reduce(_merge_values, overrides, _read_chart_file("values.yaml"))
    schema = json.loads((CHART_DIR / "values.schema.json").read_text("utf-8"))
    errors = sorted(Draft7Validator(schema).iter_errors(merged_values), key=lambda error: error.json_path)
    errors = [error for error in errors if not (names_only and error.validator == "minLength")]
    if errors:
        raise InvalidSettingsError(
            [SettingError(error.json_path[2:] or "values", _format_validation_error(error)) for error in errors]
        )
    return merged_values


def _format_validation_error(error: "ValidationError") -> str:
    """Format a schema error, using the schema's example if it has one: the validator's text could quote a password."""
    examples = error.schema.get("examples")
    return f"expected a value such as {examples[0]}" if examples else error.message


def _read_chart_file(name: str) -> dict[str, Any]:
    from ruamel.yaml import YAML

    document: dict[str, Any] = YAML(typ="safe").load((CHART_DIR / name).read_text("utf-8"))
    return document


def _merge_values(defaults: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Merge values as Helm does: maps are merged, null removes a key, and other values replace the default."""
    merged_values = dict(defaults)
    for name, value in overrides.items():
        if value is None:
            merged_values.pop(name, None)
        elif isinstance(value, Mapping) and isinstance(defaults.get(name), Mapping):
            merged_values[name] = _merge_values(defaults[name], value)
        else:
            merged_values[name] = value
    return merged_values
