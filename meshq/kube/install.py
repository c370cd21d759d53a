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

from meshq.settings import BadSettings, SettingFault

if TYPE_CHECKING:
    from jsonschema import ValidationError

CHART = Path(__file__).parent / "chart"

_BLOCK = re.compile(r" *\{\{- (if|else|range|end)(?: (not ))?(?: ?(\.\S+))? \}\}\n")
_VALUE = re.compile(r"\{\{ (toJson |indent 4 )?(?:\(\.Files\.Get \"(\S+)\"\)|(\.[\w.]*)) \}\}")


def manifests(namespace: str, *given: Mapping[str, Any], names_only: bool = False) -> str:
    """YAML documents. `given` overrides the default values; the last one wins. With `names_only`, required URLs and
    passwords may be empty, because no resource is named after them. Raises BadSettings."""
    chart = _read("Chart.yaml")
    known = {
        "Values": values(*given, names_only=names_only),
        "Release": {"Namespace": namespace},
        "Chart": {"AppVersion": chart["appVersion"]},
    }
    texts = (_rendered(file.read_text("utf-8"), known) for file in sorted((CHART / "templates").glob("*.yaml")))
    return "---\n".join(text for text in texts if text.strip())


def values(*given: Mapping[str, Any], names_only: bool = False) -> dict[str, Any]:
    """All values, checked by the chart's schema. Raises BadSettings."""
    from jsonschema import Draft7Validator

    found = reduce(_merged, given, _read("values.yaml"))
    schema = json.loads((CHART / "values.schema.json").read_text("utf-8"))
    errors = sorted(Draft7Validator(schema).iter_errors(found), key=lambda error: error.json_path)
    errors = [error for error in errors if not (names_only and error.validator == "minLength")]
    if errors:
        raise BadSettings([SettingFault(error.json_path[2:] or "values", _said(error)) for error in errors])
    return found


def _said(error: "ValidationError") -> str:
    """Prefers the schema's example to the validator's message, which quotes the value and so may show a password."""
    examples = error.schema.get("examples")
    return f"give something such as {examples[0]}" if examples else error.message


def _read(name: str) -> dict[str, Any]:
    from ruamel.yaml import YAML

    found: dict[str, Any] = YAML(typ="safe").load((CHART / name).read_text("utf-8"))
    return found


def _merged(usual: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Merges as Helm does: maps are merged, null removes a key, and any other value replaces the default."""
    found = dict(usual)
    for name, value in given.items():
        if value is None:
            found.pop(name, None)
        elif isinstance(value, Mapping) and isinstance(usual.get(name), Mapping):
            found[name] = _merged(usual[name], value)
        else:
            found[name] = value
    return found


def _rendered(template: str, known: Mapping[str, Any]) -> str:
    def look(path: str, item: object = None) -> Any:
        found: Any = {**known, "": item}
        for name in path[1:].split("."):
            found = found.get(name) if isinstance(found, Mapping) else None
        return found

    def write(item: object, match: re.Match[str]) -> str:
        function, file, path = match.groups()
        value = (CHART / file).read_text("utf-8") if file else look(path, item)
        if function == "indent 4 ":
            return " " * 4 + value.replace("\n", "\n" + " " * 4)
        return json.dumps(value) if function or isinstance(value, bool) else str(value)

    items: Sequence[object] = (None,)
    lines, shown = [], [True]
    for line in template.splitlines(keepends=True):
        block = _BLOCK.fullmatch(line)
        if block is None:
            if all(shown):
                lines += [_VALUE.sub(partial(write, item), line) for item in items]
        elif block[1] == "range":
            shown.append(True)
            items = look(block[3])
        elif block[1] == "if":
            shown.append(bool(look(block[3])) is not bool(block[2]))
        elif block[1] == "else":
            shown[-1] = not shown[-1]
        else:
            shown.pop()
            items = (None,)
    return "".join(lines)
