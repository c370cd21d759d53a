"""Envelopes: some frameworks wrap the content of a message in their own JSON, with ids and types. Settings describe
such an envelope, so that apps see only the content (docs/from-rabbitmq.md)."""

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from meshq.core.http import Headers, are_names
from meshq.core.message import Request
from meshq.core.plain import Lacking, check_told, fields, fill

BODY = "body"
CONTENT = f"{{{BODY}}}"
"""The text in a template that stands for the content."""
JSON = (b"Content-Type", b"application/json")
_WRAP = '{headers: {Content-Type: application/json}, body: {type: "{type}", message: "{body}"}}'
_UNWRAP = "{body: message, type: messageType.0}"


def read_json(body: bytes | None) -> tuple[str, Any]:
    """The body as text and as a parsed value. Raises Lacking."""
    try:
        text = (body or b"").decode()
        return text, json.loads(text)
    except (ValueError, RecursionError) as error:
        raise Lacking(f"its body is not JSON: {error}") from error


# --- on the way out ---------------------------------------------------------------------------------------------------------


class Wrap(NamedTuple):
    headers: tuple[tuple[str, str], ...] = ()
    """Fields of the message, and a template for the value of each."""
    body: str = ""
    """JSON whose strings are templates, with CONTENT standing for the event's body; "": the body is not wrapped."""

    def fill(self, headers: Headers, body: bytes | None) -> tuple[Headers, bytes]:
        """The fields and the body of the wrapped event. Raises Lacking."""
        own = [(name.encode(), fill(text, headers, f"header {name}").encode()) for name, text in self.headers]
        return replaced(headers, own), self._filled(headers, body) if self.body else body or b""

    def _filled(self, headers: Headers, body: bytes | None) -> bytes:
        content, _ = read_json(body or b"null")

        def place(found: re.Match[str]) -> str:
            # The template already has the quotes around a string.
            return content if found[1] is None else json.dumps(fill(found[1], headers, "envelope"))[1:-1]

        return _IN_JSON.sub(place, self.body).encode()


_IN_JSON = re.compile(r'"\{body\}"|(\{(?:type|id|header:[^{}"]+)\})')
"""A placeholder in a JSON template. No JSON object looks like one, because an object's names are quoted."""


def parse_wrap(value: object) -> Wrap:
    """{headers: {...}, body: {...}}. Raises ValueError."""
    if not isinstance(value, Mapping) or not value or not set(value) <= {"headers", BODY}:
        raise ValueError(f"give the headers, the body or both, as in {_WRAP}")
    headers = value.get("headers") or {}
    if not isinstance(headers, Mapping) or not all(_is_name(name) for name in headers):
        raise ValueError(f"headers have names that HTTP allows, as in {_WRAP}")
    body = "" if value.get(BODY) is None else json.dumps(value[BODY], ensure_ascii=False, default=str)
    for text in _texts(value.get(BODY)):
        if text != CONTENT:
            check_told(text)
    return Wrap(tuple((str(name), check_told(str(text))) for name, text in headers.items()), body)


def _texts(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping):
        for name, inner in value.items():
            yield check_told(str(name))
            yield from _texts(inner)
    elif isinstance(value, list):
        for inner in value:
            yield from _texts(inner)


# --- on the way in ----------------------------------------------------------------------------------------------------------

Parts = tuple[tuple[str, str], ...]
"""Header -> the part of the JSON body that becomes its value; BODY -> the part that the app gets as the body."""


def parse_unwrap(value: object) -> Parts:
    """{body: message, type: messageType.0}. Raises ValueError."""
    if not isinstance(value, Mapping) or not value:
        raise ValueError(f"give parts of the JSON in the message, as in {_UNWRAP}")
    if not all(_is_name(name) and isinstance(path, str | int) and str(path) for name, path in value.items()):
        raise ValueError(f"each part has the name of a header, or is the body, as in {_UNWRAP}")
    return tuple((str(name), str(path)) for name, path in value.items())


def _is_name(name: object) -> bool:
    return isinstance(name, str) and name.isascii() and are_names([name.encode()])


def opened(parts: Parts, request: Request) -> Request:
    """The request without the envelope. Raises Lacking."""
    text, _ = read_json(request.body)
    body, told = request.body, dict[str, Any]()
    for name, path in parts:
        if name == BODY:
            body = part(text, path).encode()
        else:
            with suppress(Lacking):  # the path of the subscription may not need it
                told[name] = json.loads(part(text, path))
    own = fields({"headers": told}) + ([] if body is request.body else [JSON])
    return request._replace(headers=replaced(request.headers, own), body=body)


def replaced(headers: Headers, own: Headers) -> Headers:
    """`headers`, with `own` replacing the fields of the same names."""
    names = {name.lower() for name, _ in own}
    return [*(field for field in headers if field[0].lower() not in names), *own]


_DECODER = json.JSONDecoder()
_SPACE = re.compile(r"[ \t\r\n]*")


def part(text: str, path: str) -> str:
    """The source text of a part of valid JSON: `messageType.0` is the first item of that list. Parsing and writing it
    again could lose digits of a number. Raises Lacking."""
    at = _after_space(text, 0)
    for step in path.split("."):
        at = _member(text, at, step, path)
    return text[at : _DECODER.raw_decode(text, at)[1]]


def _member(text: str, at: int, step: str, path: str) -> int:
    """The offset of the member `step` in the object or array that starts at `at`."""
    named = text[at] == "{"
    if named or text[at] == "[":
        at, number = _after_space(text, at + 1), 0
        while text[at] not in "}]":
            name = str(number)
            if named:
                name, at = _DECODER.raw_decode(text, at)
                at = _after_space(text, _after_space(text, at) + 1)  # after the colon
            if name == step:
                return at
            at = _after_space(text, _DECODER.raw_decode(text, at)[1])
            if text[at] == ",":
                at = _after_space(text, at + 1)
            number += 1
    raise Lacking(f"the message has no {path} in its body")


def _after_space(text: str, at: int) -> int:
    found = _SPACE.match(text, at)
    assert found is not None
    return found.end()
