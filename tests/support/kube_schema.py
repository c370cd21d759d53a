"""Validates manifests against the official Kubernetes client's models, like strict field validation."""

import re
from collections.abc import Iterator
from typing import Any

from kubernetes import client

SCALAR_TYPES = {"str": str, "int": int, "bool": bool, "float": float}


def schema_errors(manifest: dict[str, Any]) -> list[str]:
    """Return an error for each field that is unknown or has the wrong type."""
    return list(_iter_errors(manifest, f"V1{manifest['kind']}", manifest["kind"]))


def _iter_errors(value: Any, kind: str, location: str) -> Iterator[str]:
    container_match = re.fullmatch(r"(list|dict)[\[(](?:str, *)?(.+)[\])]", kind, re.IGNORECASE)
    if kind == "object":
        return
    if kind in SCALAR_TYPES:
        if type(value) is not SCALAR_TYPES[kind]:
            yield f"{location} is {value!r}, no {kind}"
    elif container_match:
        if not isinstance(value, list if container_match[1].lower() == "list" else dict):
            yield f"{location} is {value!r}, no {kind}"
            return
        for name, item in enumerate(value) if isinstance(value, list) else value.items():
            yield from _iter_errors(item, container_match[2], f"{location}.{name}")
    elif isinstance(value, dict):
        model = getattr(client, kind)
        attribute_names = {json_name: name for name, json_name in model.attribute_map.items()}
        for field, item in value.items():
            if field not in attribute_names:
                yield f"{location} has no field {field}"
            else:
                yield from _iter_errors(item, model.openapi_types[attribute_names[field]], f"{location}.{field}")
    else:
        yield f"{location} is {value!r}, no {kind}"
