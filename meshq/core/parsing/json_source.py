"""Splits JSON into the source text of its parts. Parsing and serialising a part instead could lose digits of a number."""

import json
import re
from itertools import batched

_DECODER = json.JSONDecoder()
_SEPARATORS = re.compile(r"[ \t\r\n,:]*")


def split_json_items(text: str) -> list[str]:
    """Split a valid JSON array into the source text of its items, or an object into alternating names and values."""
    items = []
    opening_bracket = _skip_separators(text, position=0)
    start = _skip_separators(text, opening_bracket + 1)
    while text[start] not in "]}":
        _, end = _DECODER.raw_decode(text, start)
        items.append(text[start:end])
        start = _skip_separators(text, end)
    return items


def split_json_members(text: str) -> dict[str, str]:
    """Map each name in a valid JSON object to the source text of its value."""
    return {json.loads(name): value for name, value in batched(split_json_items(text), 2, strict=True)}


def _skip_separators(text: str, position: int) -> int:
    match = _SEPARATORS.match(text, position)
    assert match is not None
    return match.end()
