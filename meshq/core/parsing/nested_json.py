"""Parses JSON in which an untrusted party can nest values more deeply than Python's parser allows."""

import json
import re
from typing import Any

MAX_DEPTH = 100
"""The depth that is kept. Kubernetes accepts 10,000 levels in a custom resource. Python's limit depends on its stack size."""
_TOKEN = re.compile(rb'"[^"\\]*(?:\\.[^"\\]*)*"|(?P<open>[\[{])|(?P<close>[\]}])')


def parse_json(text: bytes) -> Any:
    """Parse JSON. If it is nested too deeply for Python, the arrays and objects below `MAX_DEPTH` become null.

    One such object in a list therefore cannot hide the others.

    Raises:
        ValueError: The text is not valid JSON. A syntax error inside a value that became null goes unnoticed.
    """
    try:
        return json.loads(text)
    except RecursionError:
        return json.loads(_replace_deep_values(text))


def _replace_deep_values(text: bytes) -> bytes:
    """Copy the text, with `null` in place of each array or object that is nested deeper than `MAX_DEPTH`."""
    parts = []
    copy_from = 0
    depth = 0
    for token in _TOKEN.finditer(text):  # it matches strings too, so that their brackets are skipped
        if token["open"]:
            depth += 1
            if depth == MAX_DEPTH + 1:
                parts += [text[copy_from : token.start()], b"null"]
        elif token["close"]:
            depth -= 1
            if depth == MAX_DEPTH:
                copy_from = token.end()
    if depth == 0:  # otherwise the text is invalid, and its end may still be nested too deeply
        parts.append(text[copy_from:])
    return b"".join(parts)
