"""What Kubernetes' own client knows of objects: every field of a manifest has to be one of theirs, as an API server with strict field
validation asks."""

import re
from collections.abc import Iterator
from typing import Any

from kubernetes import client

PLAIN = {"str": str, "int": int, "bool": bool, "float": float}


def faults(manifest: dict[str, Any]) -> list[str]:
    """Fields that are unknown or of another type."""
    return list(_faults(manifest, f"V1{manifest['kind']}", manifest["kind"]))


def _faults(value: Any, kind: str, place: str) -> Iterator[str]:
    inner = re.fullmatch(r"(list|dict)[\[(](?:str, *)?(.+)[\])]", kind, re.IGNORECASE)
    if kind == "object":
        return
    if kind in PLAIN:
        if type(value) is not PLAIN[kind]:
            yield f"{place} is {value!r}, no {kind}"
    elif inner:
        if not isinstance(value, list if inner[1].lower() == "list" else dict):
            yield f"{place} is {value!r}, no {kind}"
            return
        for name, item in enumerate(value) if isinstance(value, list) else value.items():
            yield from _faults(item, inner[2], f"{place}.{name}")
    elif isinstance(value, dict):
        model = getattr(client, kind)
        named = {given: name for name, given in model.attribute_map.items()}
        for field, item in value.items():
            if field not in named:
                yield f"{place} has no field {field}"
            else:
                yield from _faults(item, model.openapi_types[named[field]], f"{place}.{field}")
    else:
        yield f"{place} is {value!r}, no {kind}"
