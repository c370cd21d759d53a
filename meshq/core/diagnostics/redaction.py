"""Redacts credentials from bodies and header fields that are shown to people.

A credential is recognised by the name beside it: `Authorization: …`, `"password": "…"`, `<token>…</token>`, or by its
place in a URL: `amqp://shop:…@rabbit`. Any other credential looks like ordinary text."""

import json
import re
from typing import Any

from meshq.core.http import Headers, header

HIDDEN = "[redacted]"
LARGEST = 16 * 1024
"""The largest body that is shown, in bytes."""
_NAMES = (
    r"auth(?!ors?\b)|cookie|token|secret|passw|passphrase|pwd|credential|session|api[-_]?key|private[-_]?key|signature"
)
_SECRET = re.compile(_NAMES, re.IGNORECASE)
_NAMED = re.compile(
    rf"""(?<![\w.-])(?=[\w.-]*?(?:{_NAMES}))([\w.-]++(?:"""
    r"""["']?+\s*+[:=>]++\s*+["']?+"""  # password=…
    r"""|["']?+\s*+[,&;]?+\s*+["']?+value["']?+\s*+[:=]\s*+["']?+"""  # name="password" value=…
    r"""|["'][^\S\n]*+\n\s*+"""  # name="password" and, after an empty line, its part of a form
    r"""))(?:(?<=")[^"\n]++|(?<=')[^'\n]++|(?<=>)[^<]++|[^\s"'&;,<]++)""",
    re.IGNORECASE,
)
"""Credentials outside JSON: forms, XML, multipart, settings. The pattern scans each word once and never backtracks
(`++`); otherwise a body of one long word would block the sidecar for minutes."""
_ELEMENT = re.compile(
    rf"""(<(?=[\w.:-]*?(?:{_NAMES}))[^<>]*+(?<!/)>\s*+)"""
    r"""(?:<!\[CDATA\[[\s\S]*?(?:\]\]>|\Z)|[^<]++)""",
    re.IGNORECASE,
)
"""The text of an XML element, which may have attributes."""
_SCHEME = re.compile(r"\b(basic|bearer|digest)\s+[\w.~+/=-]{6,}", re.IGNORECASE)
"""The value of Authorization, wherever it appears."""
_USER = re.compile(r"""(?<=://)[^\s/?#"'<>]*@""")
"""User and password in a URL. A user alone may be a token."""
_LABELS = ("name", "key", "type")
"""`{"name": "password", "value": …}`"""


def shown_text(text: str) -> str:
    text = _USER.sub(f"{HIDDEN}@", _SCHEME.sub(rf"\1 {HIDDEN}", text))
    return _NAMED.sub(rf"\1{HIDDEN}", _ELEMENT.sub(rf"\1{HIDDEN}", text))


def shown_fields(headers: Headers) -> list[list[str]]:
    fields = [(name.decode("latin-1"), value.decode("latin-1")) for name, value in headers]
    return [[name, HIDDEN if _SECRET.search(name) else shown_text(value)] for name, value in fields]


def shown_body(headers: Headers, body: bytes | None) -> str | None:
    """None if the body is empty, too large, compressed or not text."""
    if not body or len(body) > LARGEST or header(headers, b"content-encoding") is not None:
        return None
    try:
        text = body.decode()
    except ValueError:
        return None
    try:
        found = json.dumps(_without_secrets(json.loads(text)), ensure_ascii=False)
    except (ValueError, RecursionError):
        return None if "\0" in text else shown_text(text)
    # An escape may name half of a surrogate pair, which cannot be encoded.
    return found.encode(errors="backslashreplace").decode()


def _without_secrets(found: Any) -> Any:
    if isinstance(found, dict):
        named = any(name.lower() in _LABELS and _is_secret(value) for name, value in found.items())
        return {
            name: HIDDEN
            if value is not None and (_is_secret(name) or (named and name.lower() == "value"))
            else _without_secrets(value)
            for name, value in found.items()
        }
    if isinstance(found, list):
        return [_without_secrets(each) for each in found]
    return shown_text(found) if isinstance(found, str) else found


def _is_secret(name: object) -> bool:
    return isinstance(name, str) and _SECRET.search(name) is not None
