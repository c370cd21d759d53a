"""Renders the bundled Helm chart without Helm, so that `meshq install` prints the same as `helm template`.

The chart must use only the subset of Helm's template language that is implemented here: plain values, `toJson`, `indent
4`, and `if`, `else`, `range` and `end` on lines of their own. The body of a `range` is a single line, in which `.` is
the item.
"""

import json
import re
from collections.abc import Mapping, Sequence
from functools import partial, reduce
from pathlib import Path
from typing import TYPE_CHECKING, Any

from meshq.settings import InvalidSettingsError, SettingError

if TYPE_CHECKING:
    from jsonschema import ValidationError

CHART_DIR = Path(__file__).parent / "chart"

_TEMPLATE_BLOCK_PATTERN = re.compile(r" *\{\{- (if|else|range|end)(?: (not ))?(?: ?(\.\S+))? \}\}\n")
_TEMPLATE_VALUE_PATTERN = re.compile(r"\{\{ (toJson |indent 4 )?(?:\(\.Files\.Get \"(\S+)\"\)|(\.[\w.]*)) \}\}")


def render_manifests(namespace: str, *overrides: Mapping[str, Any], names_only: bool = False) -> str:
    """Render the chart as a multi-document YAML string.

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
    }
    rendered_templates = (
        _render_template(file.read_text("utf-8"), context) for file in sorted((CHART_DIR / "templates").glob("*.yaml"))
    )
    return "---\n".join(text for text in rendered_templates if text.strip())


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


def _render_template(template: str, context: Mapping[str, Any]) -> str:
    def lookup(path: str, item: object = None) -> Any:
        node: Any = {**context, "": item}
        for name in path[1:].split("."):
            node = node.get(name) if isinstance(node, Mapping) else None
        return node

    def substitute(item: object, match: re.Match[str]) -> str:
        function, file, path = match.groups()
        value = (CHART_DIR / file).read_text("utf-8") if file else lookup(path, item)
        if function == "indent 4 ":
            return " " * 4 + value.replace("\n", "\n" + " " * 4)
        return json.dumps(value) if function or isinstance(value, bool) else str(value)

    range_items: Sequence[object] = (None,)
    lines, condition_stack = [], [True]
    for line in template.splitlines(keepends=True):
        block_match = _TEMPLATE_BLOCK_PATTERN.fullmatch(line)
        if block_match is None:
            if all(condition_stack):
                lines += [_TEMPLATE_VALUE_PATTERN.sub(partial(substitute, item), line) for item in range_items]
        elif block_match[1] == "range":
            condition_stack.append(True)
            range_items = lookup(block_match[3])
        elif block_match[1] == "if":
            condition_stack.append(bool(lookup(block_match[3])) is not bool(block_match[2]))
        elif block_match[1] == "else":
            condition_stack[-1] = not condition_stack[-1]
        else:
            condition_stack.pop()
            range_items = (None,)
    return "".join(lines)
