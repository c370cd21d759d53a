"""Plain AMQP messages, which clients without meshq send: their properties and headers as fields of a request, and
templates that are filled from such a message. docs/from-rabbitmq.md describes both."""

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import date
from functools import lru_cache
from typing import Any
from urllib.parse import quote, unquote_to_bytes

from meshq.core.http import TRACE_CONTEXT, Headers, HttpResponse, are_names, carry_response, header, is_path

MAX_HEADERS = 100
LONGEST_NAME = 100
LONGEST_VALUE = 8000
"""Bytes of a field's value. Many servers refuse a longer line."""
MOST_BYTES = 64 * 1024
"""Bytes of all fields together. A message with more could not be retried."""
LONGEST_EXPIRATION = 2**32 - 1
"""Milliseconds. For a longer one RabbitMQ closes the channel (rabbitmq.com/docs/ttl)."""

_CONTROL = re.compile(rb"[\0-\x1f\x7f]")
_TAKEN = re.compile(rb"amqp[-_.]|host\Z", re.IGNORECASE)
"""Reserved names: those of properties, some of which the broker vouches for, and Host, which many servers accept only
once."""
CORRELATION = b"amqp-correlation-id"
"""The field for the correlation id, which must return to its client byte for byte."""
_ESCAPED = re.compile(rb"[\0-\x1f\x7f%]")


def fields(properties: Mapping[str, Any]) -> Headers:
    """`Content-Type`, `Content-Encoding`, `Amqp-<Property>` for the other properties, and the entries of the header
    table whose names are valid field names."""
    named = [
        (_field_of(name, value), _exact(value) if name == "correlation_id" else value)
        for name, value in properties.items()
        if name != "headers"
    ]
    table = properties.get("headers")
    for name, value in table.items() if isinstance(table, dict) else ():
        encoded = str(name).encode("utf-8", "replace")
        if len(encoded) <= LONGEST_NAME and are_names([encoded]) and not _TAKEN.match(encoded):
            named.append((encoded, value))
    found, room = [], MOST_BYTES
    for name, value in named[:MAX_HEADERS]:
        text = _text(value)
        if (size := len(name) + len(text)) <= room:
            room -= size
            found.append((name, text))
    return found


_CODINGS = frozenset(("gzip", "x-gzip", "deflate", "compress", "x-compress", "br", "zstd", "identity"))
"""The codings that HTTP allows in `Content-Encoding`. Many AMQP clients put the charset into `content_encoding`, and
web frameworks refuse a request with a coding that they do not know."""


def _field_of(name: str, value: object) -> bytes:
    as_in_http = name == "content_type" or (name == "content_encoding" and _is_coding(value))
    return _titled(name if as_in_http else f"amqp_{name}")


def _is_coding(value: object) -> bool:
    return isinstance(value, str) and {coding.strip().lower() for coding in value.split(",")} <= _CODINGS


@lru_cache(maxsize=64)
def _titled(name: str) -> bytes:
    return name.replace("_", "-").title().encode()


def _text(value: object) -> bytes:
    """Text and bytes as they are, without control characters; tables and lists as JSON."""
    if isinstance(value, str):
        data = value.encode("utf-8", "replace")
    elif isinstance(value, bytes):
        data = value
    elif isinstance(value, bool | dict | list | None):
        data = json.dumps(value, default=_plain).encode()
    else:
        data = _plain(value).encode("utf-8", "replace")
    return _CONTROL.sub(b"?", data[:LONGEST_VALUE])


def _exact(value: object) -> bytes:
    """A lossless encoding, because a client matches its answer by these bytes. Control bytes and % are
    percent-encoded."""
    data = value if isinstance(value, bytes) else _plain(value).encode("utf-8", "replace")
    return _ESCAPED.sub(lambda found: b"%%%02X" % ord(found[0]), data)


def _plain(value: object) -> str:
    if isinstance(value, bytes):
        return value.decode("utf-8", "replace")
    return value.isoformat() if isinstance(value, date) else str(value)


_TEXTS = frozenset(("content_type", "content_encoding", "correlation_id", "message_id", "type", "app_id"))
_NUMBERS = {"delivery_mode": range(1, 3), "priority": range(256), "timestamp": range(2**63)}
"""Property -> its valid range."""
_PROPERTIES = {_field_of(name, "").lower(): name for name in (*_TEXTS, *_NUMBERS)}
_PROPERTIES[b"content-encoding"] = "content_encoding"
_LEFT_OUT = frozenset(
    b"date server host cc bcc amqp-exchange amqp-routing-key amqp-user-id amqp-expiration amqp-reply-to".split()
)
"""Fields that mean nothing outside HTTP, or that the broker fills in or checks. After a wrong value the broker closes
the channel, with all messages in flight on it."""


def as_text(value: bytes) -> str:
    """Decode `value`; the text never grows, even from invalid UTF-8. The properties of a message are one frame, and
    RabbitMQ closes the connection if a frame is too large."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value.decode("utf-8", "replace").replace("\ufffd", "?")


def fit(headers: Headers) -> bool:
    """Whether a message has room for these fields."""
    return sum(len(name) + len(value) for name, value in headers) <= MOST_BYTES


def properties(headers: Headers) -> dict[str, Any]:
    """The reverse of `fields`, for a message to a client without meshq. Values that AMQP does not allow are left
    out."""
    found: dict[str, Any] = {"headers": {}}
    table = found["headers"]
    for name, value in headers:
        lowered, text = name.lower(), as_text(value)
        known = _PROPERTIES.get(lowered)
        if known == "correlation_id":
            if len(exact := unquote_to_bytes(value)) <= 255:
                found["correlation_id"] = exact
        elif known in _TEXTS:
            if len(text.encode()) <= 255:
                found[known] = text
        elif known is not None:
            if text.isascii() and text.isdigit() and len(text) <= 20 and int(text) in _NUMBERS[known]:
                found[known] = int(text)
        elif lowered not in _LEFT_OUT and len(name) <= 255:
            # AMQP header names are case-sensitive, and OpenTelemetry looks these up in lower case.
            shown = (lowered if lowered in TRACE_CONTEXT or lowered == b"baggage" else name).decode("latin-1")
            table[shown] = f"{table[shown]}, {text}" if shown in table else text
    return found


STATUS = "http-status"
"""The header that carries the status of an answer."""
_OF_THE_WAY = frozenset(("exchange", "routing_key", "correlation_id"))


def as_answer(properties: Mapping[str, Any], body: bytes) -> HttpResponse:
    """The answer of a client without meshq. It is a 200 unless its header `http-status` says otherwise."""
    headers = fields({name: value for name, value in properties.items() if name not in _OF_THE_WAY})
    said = header(headers, STATUS.encode()) or b""
    status = int(said) if len(said) == 3 and said.isdigit() and said >= b"200" else 200
    kept = [field for field in headers if field[0].lower() != STATUS.encode()]
    return HttpResponse(status, carry_response(kept, keep_length=False), body)


class Lacking(ValueError):
    """The message lacks something that a template needs. The text says what."""


_PLACE = re.compile(r"\{([^{}]*)\}")
_KEY, _WORD, _TYPE, _ID, _HEADER = "key", "key:", "type", "id", "header:"
_IS_WORD = re.compile("key:[1-9][0-9]?", re.ASCII)
_EXAMPLES = "{key} (the routing key), {key:2} (its second word), {type}, {id} or {header:x-tenant}"


@dataclass(frozen=True, slots=True)
class PathTemplate:
    """`/orders/{key:2}`. The placeholders are filled from the fields of a request that was a plain message. Raises
    ValueError for an unknown placeholder."""

    text: str

    def __post_init__(self) -> None:
        _check(self.text, _is_of_path, _EXAMPLES)

    def fill(self, headers: Headers) -> bytes:
        """The path for the message with these fields. Raises Lacking."""
        path = self.text
        if "{" in path:
            path = _PLACE.sub(lambda place: quote(_part(place[1], headers, "path"), safe=""), path)
        return _checked(path, self.text)


@lru_cache(maxsize=64)
def _checked(path: str, template: str) -> bytes:
    found = path.encode()
    if len(found) > LONGEST_VALUE or not is_path(found):
        raise Lacking(f"{template} gives no path that a request can have")
    if {b".", b".."} & set(found.partition(b"?")[0].split(b"/")):  # it would lead out of the template
        raise Lacking(f"{template} would become {path[:200]}, which leads to another path")
    return found


@dataclass(frozen=True, slots=True)
class KeyTemplate:
    """`order.{type}`: the routing key for a plain message. Raises ValueError for an unknown placeholder."""

    text: str

    def __post_init__(self) -> None:
        check_told(self.text)

    def fill(self, headers: Headers) -> str:
        """The key for the message with these fields. Raises Lacking."""
        key = fill(self.text, headers, "routing key")
        if len(key.encode()) > 255:
            raise Lacking(f"{self.text} gives a routing key of more than 255 bytes")
        return key


def check_told(text: str) -> str:
    """Raises ValueError unless every placeholder in the template names something that the publisher sets."""
    _check(text, _is_told, "{type}, {id} or {header:x-tenant}")
    return text


def fill(text: str, headers: Headers, needing: str) -> str:
    """Fill a template from the message with these fields. `needing` names the result in errors. Raises Lacking."""
    return _PLACE.sub(lambda place: _part(place[1], headers, needing).decode("utf-8", "replace"), text)


def _check(text: str, is_known: Callable[[str], bool], examples: str) -> None:
    for place in _PLACE.findall(text):
        if not is_known(place):
            raise ValueError(f"{{{place[:80]}}} is not a part of a message: choose from {examples}")
    if "{" in (rest := _PLACE.sub("", text)) or "}" in rest:
        raise ValueError(f"a brace has no partner: write {examples}")


def _is_of_path(place: str) -> bool:
    return place == _KEY or _IS_WORD.fullmatch(place) is not None or _is_told(place)


def _is_told(place: str) -> bool:
    """Whether the placeholder names a property or header, not the routing key."""
    return place in (_TYPE, _ID) or (place.startswith(_HEADER) and are_names([place.removeprefix(_HEADER).encode()]))


def _part(place: str, headers: Headers, needing: str) -> bytes:
    if place.startswith(_HEADER):
        name = place.removeprefix(_HEADER)
        found = header(headers, name.lower().encode())
        what = f"header {name}"
    elif place == _TYPE:
        found, what = header(headers, b"amqp-type"), "type"
    elif place == _ID:
        found, what = header(headers, b"amqp-message-id"), "message_id"
    else:
        found, what = header(headers, b"amqp-routing-key"), "routing key"
        if found and place != _KEY:
            number = int(place.removeprefix(_WORD))
            what = f"word {number} in its routing key"
            found = (found.split(b".") + [b""] * number)[number - 1]
    if not found:
        raise Lacking(f"the message has no {what}, which the {needing} needs")
    return found
