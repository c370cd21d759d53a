"""Reads contract documents: follows references, and expands each schema into its variants.

A variant is a JSON Schema with one type at most, and without $ref, allOf, anyOf, oneOf, const and nullable:
`{"type": ["integer", "null"]}` has two, and so has `anyOf` of two models; `allOf` is merged into one. A value fits a
schema if it fits one of its variants.
"""

from collections.abc import Iterator, Mapping
from itertools import product
from typing import Any
from urllib.parse import unquote

Node = Mapping[str, Any]
Variant = Mapping[str, Any]

MAX_VARIANTS = 1000
"""Per schema, because nested combinations grow exponentially."""

_ANNOTATIONS = frozenset(
    {"description", "default", "deprecated", "example", "examples", "readOnly", "writeOnly", "$comment"}
)
_COMBINING = ("$ref", "allOf", "anyOf", "oneOf", "nullable", "const")
_BOUNDS = {"minimum": max, "exclusiveMinimum": max, "minLength": max, "minItems": max, "minProperties": max} | {
    "maximum": min, "exclusiveMaximum": min, "maxLength": min, "maxItems": min, "maxProperties": min,
}  # fmt: skip
_SHAPES = {
    "type": str | list,
    "properties": Mapping,
    "required": list,
    "enum": list,
    "prefixItems": list,
} | dict.fromkeys(_BOUNDS, int | float)
_TYPES = {"null": type(None), "boolean": bool, "integer": int, "number": float, "string": str, "array": list}
_OF_OBJECTS = ("properties", "required", "additionalProperties", "patternProperties", "minProperties", "maxProperties")
_OF_ARRAYS = ("items", "prefixItems", "minItems", "maxItems", "uniqueItems")


class BadDocument(ValueError):
    """The document is malformed; the message says where."""


class ContractReader:
    def __init__(self, document: Mapping[str, Any]) -> None:
        self.document = document
        self._variants: dict[int | str, tuple[Any, tuple[Variant, ...]]] = {}
        """Keyed by the schema's id(), or by its reference if it has nothing else. The value keeps the schema alive, so
        that its id is not reused."""
        self._together: dict[frozenset[int], Variant] = {}
        """Keyed by the id() of each part."""

    def followed(self, node: Any, what: str) -> Mapping[str, Any]:
        """Follows references until a map is found. Raises BadDocument."""
        for _ in range(MAX_VARIANTS):
            if not isinstance(node, Mapping):
                raise BadDocument(f"{what} is not a map")
            if "$ref" not in node:
                return node
            node = self._target(node["$ref"])
        raise BadDocument(f"{what}: the reference {node['$ref']} leads to itself")

    def map_at(self, node: Node, key: str, what: str = "") -> Node:
        """The map under `key`, or an empty one. `what` names it in errors, instead of `key`."""
        return self.followed(node.get(key, {}), what or key)

    def variants(self, schema: Any) -> tuple[Variant, ...]:
        """Empty if no value fits the schema. The same schema always gives the same variant objects, and so do all plain
        references to one target."""
        key = str(schema["$ref"]) if isinstance(schema, Mapping) and schema.keys() == {"$ref"} else id(schema)
        if key not in self._variants:
            self._variants[key] = (schema, tuple(self._of(schema, ())))
        return self._variants[key][1]

    def _target(self, reference: Any) -> Any:
        if not isinstance(reference, str) or not reference.startswith("#"):
            raise BadDocument(f"the reference {reference!r} leads to another document: only #/... is supported")
        node: Any = self.document
        for token in reference.removeprefix("#").split("/")[1:]:
            key = unquote(token).replace("~1", "/").replace("~0", "~")
            try:
                node = node[int(key)] if isinstance(node, list) else node[key]
            except (KeyError, IndexError, ValueError, TypeError):
                raise BadDocument(f"the reference {reference} leads nowhere") from None
        return node

    def _of(self, schema: Any, through: tuple[str, ...]) -> Iterator[Variant]:
        """`through`: the references that led here. A reference back to one of them adds nothing to the schema."""
        if schema is False:
            return
        if schema is True:
            yield {}
            return
        if not isinstance(schema, Mapping):
            raise BadDocument(f"{str(schema)[:60]!r} is not a schema")
        _check(schema)
        own = {key: value for key, value in schema.items() if key not in _COMBINING and key not in _ANNOTATIONS}
        if "const" in schema:
            own["enum"] = [schema["const"]]
        parts: list[list[Variant]] = [list(_single(own, schema.get("nullable") is True))]
        if "$ref" in schema:
            if schema["$ref"] in through:
                return
            target, name = self._target(schema["$ref"]), schema["$ref"].rpartition("/")[2]
            parts.append([{"title": name, **each} for each in self._of(target, (*through, schema["$ref"]))])
        parts += [list(self._of(part, through)) for part in listed(schema, "allOf")]
        for key in ("anyOf", "oneOf"):
            if key in schema:
                parts.append([each for part in listed(schema, key) for each in self._of(part, through)])
        count = 0
        for combination in product(*parts):
            merged = self._merged(combination)
            if merged is not None:
                count += 1
                if count > MAX_VARIANTS:
                    raise BadDocument(f"a schema allows more than {MAX_VARIANTS} variants")
                yield merged

    def _merged(self, parts: tuple[Variant, ...]) -> Variant | None:
        """The variant that fits all parts; None if nothing can."""
        found: dict[str, Any] = {}
        for part in parts:
            for key, value in part.items():
                if key not in found or found[key] == value:
                    found[key] = value
                elif key == "type":
                    if {found[key], value} != {"integer", "number"}:
                        return None
                    found[key] = "integer"
                elif key == "enum":
                    found[key] = [each for each in found[key] if each in value]
                    if not found[key]:
                        return None
                else:
                    found[key] = self._both(key, found[key], value)
        return found

    def _both(self, key: str, one: Any, other: Any) -> Any:
        if key == "properties":
            return {**one, **other, **{name: self._all(one[name], other[name]) for name in one if name in other}}
        if key == "required":
            return [*one, *(name for name in other if name not in one)]
        if key in _BOUNDS:
            return _BOUNDS[key](one, other)
        if key == "additionalProperties":
            return False if one is False or other is False else self._all(one, other)
        return other

    def _all(self, *schemas: Any) -> Any:
        """The `allOf` of these schemas. The same parts give the same object; otherwise mutually recursive models would
        produce new schemas without end."""
        parts: list[Any] = []
        for schema in schemas:
            alone = isinstance(schema, Mapping) and schema.keys() == {"allOf"}
            parts += [each for each in (listed(schema, "allOf") if alone else [schema]) if each not in parts]
        key = frozenset(map(id, parts))
        return parts[0] if len(parts) == 1 else self._together.setdefault(key, {"allOf": parts})


def kind(variant: Variant) -> str | None:
    """The declared or implied type; None for any type."""
    if "type" in variant:
        return str(variant["type"])
    if any(key in variant for key in _OF_OBJECTS):
        return "object"
    return "array" if any(key in variant for key in _OF_ARRAYS) else None


def listed(node: Mapping[str, Any], key: str) -> list[Any]:
    found = node.get(key, [])
    if not isinstance(found, list):
        raise BadDocument(f"{key} is not a list")
    return found


def _check(schema: Mapping[str, Any]) -> None:
    for key, wanted in _SHAPES.items():
        if key in schema and not isinstance(schema[key], wanted):
            raise BadDocument(f"{key} of a schema has a wrong value: {str(schema[key])[:60]!r}")
    if not all(isinstance(each, str) for key in ("type", "required") for each in schema.get(key, ())):
        raise BadDocument("type and required of a schema must hold names")


def _single(schema: dict[str, Any], nullable: bool) -> Iterator[Variant]:
    """One variant for each type of a schema without combinations."""
    said = schema.pop("type", None)
    values = schema.pop("enum", None)
    if said is None and values is None:
        yield schema
        return
    if said is None:
        types = list(dict.fromkeys(map(_type_of, values)))
    else:
        types = [said] if isinstance(said, str) else list(said)
    if nullable and "null" not in types:
        types.append("null")
    for each in types:
        if each == "null":
            if nullable or values is None or None in values:
                yield {"type": "null"}
        elif values is None:
            yield {**schema, "type": each}
        elif fitting := [value for value in values if _is_of(value, each)]:
            yield {**schema, "type": each, "enum": fitting}


def _type_of(value: Any) -> str:
    return next((name for name, types in _TYPES.items() if isinstance(value, types)), "object")


def _is_of(value: Any, wanted: str) -> bool:
    found = _type_of(value)
    return found == wanted or (found == "integer" and wanted == "number")
