"""Plain AMQP messages, which clients without meshq send: their properties and headers as fields of a request, and
templates that are filled from such a message. docs/from-rabbitmq.md describes both."""

import json
import math
import re
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from functools import lru_cache
from typing import Any
from urllib.parse import quote, unquote_to_bytes

from meshq.core.http import (
    HOP_BY_HOP,
    TRACE_CONTEXT,
    Headers,
    HttpResponse,
    are_names,
    carry_response,
    controls,
    header,
    is_path,
)

MAX_HEADERS = 100
LONGEST_VALUE = 8000
"""Bytes of a field's value. Many servers refuse a longer line."""
MOST_BYTES = 64 * 1024
"""Bytes of all fields together. A message with more could not be retried."""
LONGEST_EXPIRATION = 2**32 - 1
"""Milliseconds. For a longer one RabbitMQ closes the channel (rabbitmq.com/docs/ttl)."""

HEADER_PREFIX = b"Amqp-Header-"
"""Precedes the percent-encoded name of a header that cannot keep its own name in HTTP."""
OMITTED = b"Amqp-Omitted-Headers"
"""Lists the headers that exceed a limit."""
_RESERVED = re.compile(
    rb"(amqp|meshq)-.*|host|expect|content-(type|encoding|length)|" + b"|".join(sorted(HOP_BY_HOP)), re.ASCII
)
"""Names that belong to the properties, to the mesh, or to the HTTP connection."""
_REQUEST_SEMANTICS = re.compile(
    rb"(accept|access-control|client-cert|content|if|proxy|sec|x-forwarded|x-http-method|x-original)(-.*)?"
    rb"|authorization|cache-control|cookie|date|early-data|forwarded|from|http2-settings|max-forwards|origin|pragma"
    rb"|prefer|priority|range|referer|user-agent|via|x-method-override|x-real-ip|x-requested-with|x-rewrite-url"
)
"""Names that describe an HTTP request or its client, so that servers and frameworks act on them."""
_ASSERTED = re.compile(rb"(meshq|x-forwarded|client-cert)(-.*)?|forwarded|x-real-ip")
"""Names that the mesh or its gateway vouches for. A client must not be able to set them by adding HEADER_PREFIX."""
_AS_HYPHENS = bytes.maketrans(b"_.", b"--")
"""CGI, WSGI and PHP cannot tell `Content_Type` from `Content-Type`."""
_BYTE_SEQUENCE = re.compile(rb":((?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{4}|[A-Za-z0-9+/]{3}=|[A-Za-z0-9+/]{2}==)):")
"""A non-empty byte sequence of RFC 9651, section 3.3.5."""
CORRELATION = b"amqp-correlation-id"
"""The field for the correlation id, which must return to its client byte for byte."""
_ESCAPED = re.compile(rb"[\0-\x1f\x7f%]")


def fields(properties: Mapping[str, Any], *, rename_request_headers: bool = False) -> Headers:
    """Map the properties and headers of a native AMQP message to HTTP headers.

    Args:
        properties: The decoded properties by their AMQP names, with the table `headers`.
        rename_request_headers: Also prefix names such as `origin`, which the publisher of a message does not mean in
            their HTTP sense. Leave it off for a response, and for names that the user has configured.
    """
    table = properties.get("headers")
    entries = [(_as_bytes(name), value) for name, value in table.items()] if isinstance(table, dict) else []
    defaults = {
        known: value
        for name, value in entries
        if (known := _CONTENT.get(name.lower())) and isinstance(value, str | bytes) and len(value) <= 255
    }
    found = [
        (_field_of(name, value), _exact(value) if name == "correlation_id" else _encode_value(value))
        for name, value in {**defaults, **properties}.items()
        if name != "headers"
    ]
    room = MOST_BYTES - len(OMITTED) - LONGEST_VALUE - sum(len(name) + len(value) for name, value in found)
    omitted = []
    for name, value in entries:
        field = _map_name(name, rename_request_headers), _encode_value(value)
        size = len(field[0]) + len(field[1])
        if len(found) < MAX_HEADERS - 1 and len(field[1]) <= LONGEST_VALUE and size <= room:
            room -= size
            found.append(field)
        else:
            omitted.append(_quote_name(name))
    return [*found, (OMITTED, b",".join(omitted)[:LONGEST_VALUE])] if omitted else found


_CONTENT = {b"content-type": "content_type", b"content-encoding": "content_encoding"}
"""Headers that stand in for a missing property."""


@lru_cache(maxsize=1024)
def _map_name(name: bytes, rename_request_headers: bool) -> bytes:
    normalised = name.lower().translate(_AS_HYPHENS)
    has_meaning = _RESERVED.fullmatch(normalised) or (
        rename_request_headers and _REQUEST_SEMANTICS.fullmatch(normalised)
    )
    return name if are_names([name]) and not has_meaning else HEADER_PREFIX + _quote_name(name)


def _restore_name(name: bytes) -> str:
    """Return the AMQP name of an HTTP header: the reverse of `_map_name`."""
    lowered = name.lower()
    if lowered.startswith(HEADER_PREFIX.lower()):
        original = unquote_to_bytes(name[len(HEADER_PREFIX) :])
        is_renamed = original and _map_name(original, True) != original
        if is_renamed and not _ASSERTED.fullmatch(original.lower().translate(_AS_HYPHENS)):
            return as_text(original)
    # AMQP header names are case-sensitive, and OpenTelemetry looks these up in lower case.
    return (lowered if lowered in TRACE_CONTEXT or lowered == b"baggage" else name).decode("latin-1")


def _quote_name(name: bytes) -> bytes:
    return quote(name, safe="").encode()


def header_aliases(name: bytes) -> tuple[bytes, ...]:
    """Return the lower-case HTTP names to look for when a path template or a filter names a header."""
    lowered, prefixed = name.lower(), (HEADER_PREFIX + _quote_name(name)).lower()
    if lowered.startswith(b"amqp-"):  # a header must not pass for a property that the broker vouches for
        return (lowered,)
    return (prefixed,) if lowered == b"host" else (lowered, prefixed)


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


def _encode_value(value: object) -> bytes:
    """Return a lossless HTTP field value. Tables and arrays become JSON."""
    if isinstance(value, str | bytes):
        data = _as_bytes(value)
    else:
        converted = _as_json(value)
        data = (converted if isinstance(converted, str) else json.dumps(converted)).encode()
    # HTTP forbids control characters, and strips whitespace around a value (RFC 9110, section 5.5).
    is_valid = not controls(data) and data == data.strip() and not _BYTE_SEQUENCE.fullmatch(data)
    return data if is_valid else _as_byte_sequence(data)


def decode_value(value: bytes) -> bytes:
    """Return the bytes of a string that `fields` has made an HTTP field value."""
    encoded = _BYTE_SEQUENCE.fullmatch(value)
    return value if encoded is None else b64decode(encoded[1])


def _restore_value(value: bytes) -> str | bytes:
    """Return the AMQP string or byte array for an HTTP field value: the reverse of `_encode_value`."""
    data = decode_value(value)
    if data == value or _encode_value(data) != value:
        return as_text(value)
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data


def _as_byte_sequence(data: bytes) -> bytes:
    return b":%b:" % b64encode(data)


def _as_json(value: object) -> object:
    """Replace the AMQP field types that JSON lacks with strings."""
    match value:
        case dict():
            return {_as_json(name): _as_json(item) for name, item in value.items()}
        case list():
            return [_as_json(item) for item in value]
        case str() | bytes():
            data = _as_bytes(value)
            text = data.decode("utf-8", "replace")
            is_text = text.encode() == data and not _BYTE_SEQUENCE.fullmatch(data)
            return text if is_text else _as_byte_sequence(data).decode()
        case Decimal():
            return format(value, "f")
        case date():
            return value.isoformat()
        case float() if not math.isfinite(value):
            return json.dumps(value)
    return value


def _as_bytes(value: object) -> bytes:
    return value if isinstance(value, bytes) else str(value).encode("utf-8", "replace")


def _exact(value: object) -> bytes:
    """A lossless encoding, because a client matches its answer by these bytes. Control bytes and % are
    percent-encoded."""
    return _ESCAPED.sub(lambda found: b"%%%02X" % ord(found[0]), _as_bytes(value))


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
    found: dict[str, Any] = {}
    table: dict[str, bytes] = {}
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
            restored = _restore_name(name)
            table[restored] = b"%b, %b" % (table[restored], value) if restored in table else value
    return {"headers": {name: _restore_value(value) for name, value in table.items()}, **found}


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
            path = _PLACE.sub(lambda place: quote(decode_value(_part(place[1], headers, "path")), safe=""), path)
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
        _check(self.text, _is_told, "{type}, {id} or {header:x-tenant}")

    def fill(self, headers: Headers) -> str:
        """The key for the message with these fields. Raises Lacking."""
        key = _PLACE.sub(lambda place: _part(place[1], headers, "routing key").decode("utf-8", "replace"), self.text)
        if len(key.encode()) > 255:
            raise Lacking(f"{self.text} gives a routing key of more than 255 bytes")
        return key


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
        found = next(filter(None, (header(headers, alias) for alias in header_aliases(name.encode()))), None)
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
