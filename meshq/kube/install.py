"""Renders the Helm chart beside this file, so that `meshq install` prints the same as `helm template`.

The chart keeps to the subset of Helm's language that is implemented here: plain values, `toJson`, `indent 4`, and `if`,
`else`, `range` and `end` alone on their lines. A `range` holds one line, in which `.` is the item.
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

_BLOCK_ACTION = re.compile(r" *\{\{- (if|else|range|end)(?: (not ))?(?: ?(\.\S+))? \}\}\n")
_VALUE_ACTION = re.compile(r"\{\{ (toJson |indent 4 )?(?:\(\.Files\.Get \"(\S+)\"\)|(\.[\w.]*)) \}\}")


def render_manifests(namespace: str, *overrides: Mapping[str, Any], names_only: bool = False) -> str:
    """YAML documents. `overrides` overrides the default values; the last one wins. With `names_only`, required URLs and
    passwords may be empty, because no resource is named after them. Raises InvalidSettingsError."""
    chart = _read_chart_file("Chart.yaml")
    context = {
        "Values": resolve_values(*overrides, names_only=names_only),
        "Release": {"Namespace": namespace},
        "Chart": {"AppVersion": chart["appVersion"]},
    }
    texts = (
        _render_template(file.read_text("utf-8"), context) for file in sorted((CHART_DIR / "templates").glob("*.yaml"))
    )
    return "---\n".join(text for text in texts if text.strip())


def resolve_values(*overrides: Mapping[str, Any], names_only: bool = False) -> dict[str, Any]:
    """All values, checked by the chart's schema. Raises InvalidSettingsError."""
    from jsonschema import Draft7Validator

    merged = reduce(_merge_values, overrides, _read_chart_file("values.yaml"))
    schema = json.loads((CHART_DIR / "values.schema.json").read_text("utf-8"))
    errors = sorted(Draft7Validator(schema).iter_errors(merged), key=lambda error: error.json_path)
    errors = [error for error in errors if not (names_only and error.validator == "minLength")]
    if errors:
        raise InvalidSettingsError(
            [SettingError(error.json_path[2:] or "values", _format_validation_error(error)) for error in errors]
        )
    return merged


def _format_validation_error(error: "ValidationError") -> str:
    """Prefers the schema's example to the validator's message, which quotes the value and so may show a password."""
    examples = error.schema.get("examples")
    return f"give something such as {examples[0]}" if examples else error.message


def _read_chart_file(name: str) -> dict[str, Any]:
    from ruamel.yaml import YAML

    document: dict[str, Any] = YAML(typ="safe").load((CHART_DIR / name).read_text("utf-8"))
    return document


def _merge_values(defaults: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Merges as Helm does: maps are merged, null removes a key, and any other value replaces the default."""
    merged = dict(defaults)
    for name, value in overrides.items():
        if value is None:
            merged.pop(name, None)
        elif isinstance(value, Mapping) and isinstance(defaults.get(name), Mapping):
            merged[name] = _merge_values(defaults[name], value)
        else:
            merged[name] = value
    return merged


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

    items: Sequence[object] = (None,)
    lines, conditions = [], [True]
    for line in template.splitlines(keepends=True):
        block = _BLOCK_ACTION.fullmatch(line)
        if block is None:
            if all(conditions):
                lines += [_VALUE_ACTION.sub(partial(substitute, item), line) for item in items]
        elif block[1] == "range":
            conditions.append(True)
            items = lookup(block[3])
        elif block[1] == "if":
            conditions.append(bool(lookup(block[3])) is not bool(block[2]))
        elif block[1] == "else":
            conditions[-1] = not conditions[-1]
        else:
            conditions.pop()
            items = (None,)
    return "".join(lines)
