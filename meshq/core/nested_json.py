"""Parses JSON in which an untrusted party can nest values more deeply than Python's parser allows."""

import json
import re
from typing import Any

MAX_DEPTH = 100
"""The depth that is kept. Kubernetes accepts 10,000 levels in a custom resource, and Python fails at about 1,000."""
_TOKEN = re.compile(rb'"[^"\\]*(?:\\.[^"\\]*)*"|(?P<open>[\[{])|(?P<close>[\]}])')


def parse_json(text: bytes) -> Any:
    """Parse JSON. If it is nested too deeply for Python, the arrays and objects below `MAX_DEPTH` become null.

    One such object in a list therefore cannot hide the others.

    Raises:
        ValueError: The text is not valid JSON.
    """
    try:
        return json.loads(text)
    except RecursionError:
        kept = []
        start = 0
        depth = 0
        for token in _TOKEN.finditer(text):
            if token["open"]:
                depth += 1
                if depth == MAX_DEPTH + 1:
                    kept += [text[start : token.start()], b"null"]
            elif token["close"]:
                depth -= 1
                if depth == MAX_DEPTH:
                    start = token.end()
        return json.loads(b"".join(kept) + (text[start:] if depth == 0 else b""))
