"""Redacts credentials from bodies and header fields that are shown to people.

A credential is recognised by the name beside it: `Authorization: …`, `"password": "…"`, `<token>…</token>`, or by its
place in a URL: `amqp://shop:…@rabbit`. Any other credential looks like ordinary text."""

import json
import re
from typing import Any

from meshq.core.http import Headers, get_header

REDACTED = "[redacted]"
MAX_DISPLAYED_BODY_BYTES = 16 * 1024
"""The largest body that is shown, in bytes."""
_SECRET_NAMES = (
    r"auth(?!ors?\b)|cookie|token|secret|passw|passphrase|pwd|credential|session|api[-_]?key|private[-_]?key|signature"
)
_SECRET_NAME = re.compile(_SECRET_NAMES, re.IGNORECASE)
_SECRET_ASSIGNMENT = re.compile(
    rf"""(?<![\w.-])(?=[\w.-]*?(?:{_SECRET_NAMES}))([\w.-]++(?:"""
    r"""["']?+\s*+[:=>]++\s*+["']?+"""  # password=…
    r"""|["']?+\s*+[,&;]?+\s*+["']?+value["']?+\s*+[:=]\s*+["']?+"""  # name="password" value=…
    r"""|["'][^\S\n]*+\n\s*+"""  # name="password" and, after an empty line, its part of a form
    r"""))(?:(?<=")[^"\n]++|(?<=')[^'\n]++|(?<=>)[^<]++|[^\s"'&;,<]++)""",
    re.IGNORECASE,
)
"""Credentials outside JSON: forms, XML, multipart, settings. The pattern scans each word once and never backtracks
(`++`); otherwise a body of one long word would block the sidecar for minutes."""
_SECRET_XML_ELEMENT = re.compile(
    rf"""(<(?=[\w.:-]*?(?:{_SECRET_NAMES}))[^<>]*+(?<!/)>\s*+)"""
    r"""(?:<!\[CDATA\[[\s\S]*?(?:\]\]>|\Z)|[^<]++)""",
    re.IGNORECASE,
)
"""The text of an XML element, which may have attributes."""
_AUTH_SCHEME = re.compile(r"\b(basic|bearer|digest)\s+[\w.~+/=-]{6,}", re.IGNORECASE)
"""The value of Authorization, wherever it appears."""
_URL_USERINFO = re.compile(r"""(?<=://)[^\s/?#"'<>]*@""")
"""User and password in a URL. A user alone may be a token."""
_NAME_KEYS = ("name", "key", "type")
"""`{"name": "password", "value": …}`"""


def redact_text(text: str) -> str:
    text = _URL_USERINFO.sub(f"{REDACTED}@", _AUTH_SCHEME.sub(rf"\1 {REDACTED}", text))
    return _SECRET_ASSIGNMENT.sub(rf"\1{REDACTED}", _SECRET_XML_ELEMENT.sub(rf"\1{REDACTED}", text))


def redact_headers(headers: Headers) -> list[list[str]]:
    decoded = [(name.decode("latin-1"), value.decode("latin-1")) for name, value in headers]
    return [[name, REDACTED if _SECRET_NAME.search(name) else redact_text(value)] for name, value in decoded]


def redact_body(headers: Headers, body: bytes | None) -> str | None:
    """None if the body is empty, too large, compressed or not text."""
    if not body or len(body) > MAX_DISPLAYED_BODY_BYTES or get_header(headers, b"content-encoding") is not None:
        return None
    try:
        text = body.decode()
    except ValueError:
        return None
    try:
        redacted = json.dumps(_redact_json(json.loads(text)), ensure_ascii=False)
    except (ValueError, RecursionError):
        return None if "\0" in text else redact_text(text)
    # An escape may name half of a surrogate pair, which cannot be encoded.
    return redacted.encode(errors="backslashreplace").decode()


def _redact_json(node: Any) -> Any:
    if isinstance(node, dict):
        names_secret = any(name.lower() in _NAME_KEYS and _is_secret(value) for name, value in node.items())
        return {
            name: REDACTED
            if value is not None and (_is_secret(name) or (names_secret and name.lower() == "value"))
            else _redact_json(value)
            for name, value in node.items()
        }
    if isinstance(node, list):
        return [_redact_json(item) for item in node]
    return redact_text(node) if isinstance(node, str) else node


def _is_secret(name: object) -> bool:
    return isinstance(name, str) and _SECRET_NAME.search(name) is not None
