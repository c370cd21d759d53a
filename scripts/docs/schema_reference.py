"""Renders a JSON Schema as Markdown: one table of keys for each object type."""

import json
from collections.abc import Iterator, Mapping
from functools import reduce
from typing import Any

from scripts.docs.markdown import escape, format_table, join_blocks, link_to_heading

Schema = dict[str, Any]

TYPES_BY_EXAMPLE = {"10s": "duration", "4MiB": "size"}
"""JSON Schema has no such types, so they are recognised by an example value."""
MAX_SHOWN_BOUND = 1_000_000
"""A higher maximum only prevents an overflow, and is of no interest to the reader."""


class SchemaReference:
    """The reference for the types in one JSON Schema or OpenAPI document.

    Args:
        document: The document against which `$ref` is resolved.
        links: URLs of the types that another page documents, by title.
        show_null: Whether to mention that a value can be null. In a configuration file, null only means "not set".
    """

    def __init__(self, document: Schema, links: Mapping[str, str] | None = None, *, show_null: bool = False) -> None:
        self._document = document
        self._links = links or {}
        self._show_null = show_null
        self._mentioned_types: dict[str, Schema] = {}

    def render(self) -> str:
        """Render the document's top-level keys, followed by the types that they use."""
        return join_blocks([self._format_keys(self._document, ""), self.render_types()])

    def render_types(self) -> str:
        """Render a section for each object type that `describe` has mentioned, and for the types that those use."""
        sections: dict[str, str] = {}
        while pending := [name for name in self._mentioned_types if name not in sections]:
            for name in pending:
                schema = self._mentioned_types[name]
                description = escape(schema.get("description", ""))
                sections[name] = join_blocks([f"### {name}", description, self._format_keys(schema, f"{name}.")])
        return join_blocks(sections[name] for name in sorted(sections, key=str.lower))

    def describe(self, schema: Schema, path: str = "") -> str:
        """Describe a type in a few words, such as `list of string`. An object without a title is named `path`."""
        *others, last = dict.fromkeys(self._list_alternatives(schema, path)) or ["any"]
        return f"{', '.join(others)} or {last}" if others else last

    def format_row(self, name: str, schema: Schema, *, required: bool, path: str = "") -> list[str]:
        """Return the name, type, default and description of a key or parameter."""
        return [
            f"`{name}`",
            self.describe(schema, path) + (" (required)" if required else ""),
            "" if schema.get("default") is None else _format_value(schema["default"]),
            escape(schema.get("description", "")),
        ]

    def _format_keys(self, schema: Schema, prefix: str) -> str:
        rows = [
            self.format_row(key, value, required=key in schema.get("required", ()), path=prefix + key)
            for key, value in schema["properties"].items()
        ]
        return format_table(["Key", "Type", "Default", "Description"], rows)

    def _list_alternatives(self, schema: Schema, path: str) -> Iterator[str]:
        if reference := schema.get("$ref"):
            yield from self._list_alternatives(reduce(dict.__getitem__, reference.split("/")[1:], self._document), path)
        elif "properties" not in schema and (alternatives := schema.get("anyOf") or schema.get("oneOf")):
            has_integer = any(alternative.get("type") == "integer" for alternative in alternatives)
            for alternative in alternatives:
                if not (has_integer and alternative.get("pattern", "").startswith("^(?:0|")):  # a quoted integer
                    yield from self._list_alternatives(alternative, path)
        elif "enum" in schema or "const" in schema:
            yield from (_format_value(value) for value in schema.get("enum") or [schema["const"]] if value is not None)
        elif names := [name for example, name in TYPES_BY_EXAMPLE.items() if example in schema.get("examples", ())]:
            yield from names
        else:
            types = [schema["type"]] if isinstance(schema.get("type"), str) else schema.get("type", [])
            if types[:1] == ["string"]:  # the other scalars are accepted only because YAML needs no quotes
                types = ["string"]
            yield from (self._describe_type(kind, schema, path) for kind in types if kind != "null" or self._show_null)

    def _describe_type(self, kind: str, schema: Schema, path: str) -> str:
        if kind == "array":
            return self._describe_collection("list", schema.get("items"), path)
        if kind == "object" and schema.get("properties"):
            name = schema.get("title", path)
            if name in self._links:
                return f"[{name}]({self._links[name]})"
            self._mentioned_types.setdefault(name, schema)
            return link_to_heading(name)
        if kind == "object":
            values = [*schema.get("patternProperties", {}).values(), schema.get("additionalProperties")][0]
            return self._describe_collection("map", values, path)
        return kind + _describe_bounds(schema) if kind in ("integer", "number") else kind

    def _describe_collection(self, name: str, items: object, path: str) -> str:
        if not isinstance(items, dict) or (description := self.describe(items, path)) == "any":
            return name
        return f"{name} of ({description})" if " or " in description else f"{name} of {description}"


def _format_value(value: object) -> str:
    return f"`{value if value and isinstance(value, str) else json.dumps(value)}`"


def _describe_bounds(schema: Schema) -> str:
    minimum, maximum = schema.get("minimum"), schema.get("maximum")
    if maximum is None or maximum > MAX_SHOWN_BOUND:
        return f" from {minimum:.0f}" if minimum else ""
    return f" up to {maximum:.0f}" if minimum is None else f" from {minimum:.0f} to {maximum:.0f}"
