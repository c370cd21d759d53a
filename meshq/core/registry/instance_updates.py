"""An app's requests to its sidecar about itself: the bodies of `POST /v1/self/pause` and `PATCH /v1/self`."""

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from meshq.core.units import parse_duration_ms

MAX_REASON_LENGTH = 200
"""Characters."""
MAX_METADATA_ENTRIES = 64
MAX_METADATA_BYTES = 4096
"""Bytes of all names and values in UTF-8. Every sidecar of the mesh keeps them."""
MAX_CAPACITY = 10_000
"""The same as for MESHQ_APP_CONCURRENCY."""


class PauseRequest(NamedTuple):
    reason: str
    duration_ms: int | None
    """None: until `resume`."""


class InstancePatch(NamedTuple):
    metadata: Mapping[str, str | None]
    """The changes. None removes a name."""
    capacity: int | None
    sets_capacity: bool
    """The patch names `capacity`; None then restores the value from the settings."""


def parse_pause(body: bytes | None) -> PauseRequest:
    """`{"reason": "...", "for": "5m"}`, both optional; a number in `for` is seconds. Raises ValueError with every
    fault."""
    fields = {name: value for name, value in _parse_object(body, {"reason", "for"}).items() if value is not None}
    reason, duration_ms, errors = fields.get("reason", ""), None, []
    if not isinstance(reason, str) or len(reason) > MAX_REASON_LENGTH or not reason.isprintable():
        errors.append(f"reason: give a line of at most {MAX_REASON_LENGTH} characters")
    if "for" in fields:
        try:
            duration_ms = coerce_duration_ms(fields["for"])
        except ValueError as error:
            errors.append(f"for: {error}")
        else:
            errors += [] if duration_ms > 0 else ["for: give a time above 0, or leave it out to pause until resumed"]
    if errors:
        raise ValueError("; ".join(errors))
    return PauseRequest(str(reason), duration_ms)


def coerce_duration_ms(value: Any) -> int:
    """`5m`, or a number of seconds. Raises ValueError."""
    is_seconds = type(value) in (int, float) and abs(value) < 1e9  # a larger int may overflow a float
    return parse_duration_ms(f"{value:.3f}s" if is_seconds else str(value))


def parse_patch(body: bytes | None) -> InstancePatch:
    """`{"metadata": {"name": "value"}, "capacity": 8}`, both optional, as a JSON merge patch (RFC 7396): null removes a
    name, or restores the configured capacity. Raises ValueError with every fault."""
    fields = _parse_object(body, {"metadata", "capacity"})
    metadata, capacity, errors = fields.get("metadata", {}), fields.get("capacity"), []
    if not isinstance(metadata, dict):
        errors.append('metadata: give an object such as {"zone": "a"}')
    elif not all(value is None or is_valid_unicode(value) for value in metadata.values()):
        errors.append("metadata: every value is a text, or null to take it out")
    elif not all(name and name.isprintable() for name in metadata):
        errors.append("metadata: every name is a printable text")
    if capacity is not None and (type(capacity) is not int or not 0 <= capacity <= MAX_CAPACITY):
        errors.append(f"capacity: give a whole number from 0 to {MAX_CAPACITY}, or null for MESHQ_APP_CONCURRENCY")
    if errors:
        raise ValueError("; ".join(errors))
    return InstancePatch(metadata, capacity, "capacity" in fields)


def merge_metadata(metadata: Mapping[str, str], changes: Mapping[str, str | None]) -> dict[str, str]:
    """Raises ValueError if the result is too large."""
    merged = {**metadata, **changes}
    result = {name: value for name, value in merged.items() if value is not None}
    size = sum(len(text.encode()) for pair in result.items() for text in pair)
    if len(result) > MAX_METADATA_ENTRIES or size > MAX_METADATA_BYTES:
        raise ValueError(
            f"metadata: at most {MAX_METADATA_ENTRIES} names and {MAX_METADATA_BYTES} bytes in all; this would be {len(result)} and {size}"
        )
    return result


def is_valid_unicode(value: object) -> bool:
    """JSON allows half of a surrogate pair, which is not valid Unicode."""
    return isinstance(value, str) and not any("\ud800" <= character <= "\udfff" for character in value)


def _parse_object(body: bytes | None, allowed_keys: set[str]) -> Mapping[str, Any]:
    """Raises ValueError."""
    if not (body or b"").strip():
        return {}
    try:
        fields = json.loads((body or b"").decode())
    except (ValueError, RecursionError) as error:
        raise ValueError(f"the body is not JSON: {error}") from error
    if not isinstance(fields, dict):
        raise ValueError(f"the body is not an object with {_format_keys(allowed_keys)}")  # noqa: TRY004
    unknown = sorted(fields.keys() - allowed_keys)
    if unknown:
        raise ValueError(
            f"unknown: {', '.join(name[:40] for name in unknown[:5])}; there is {_format_keys(allowed_keys)}"
        )
    return fields


def _format_keys(allowed_keys: set[str]) -> str:
    return " and ".join(sorted(allowed_keys))
