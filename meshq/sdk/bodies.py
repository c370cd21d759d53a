"""Encodes and decodes bodies: pydantic models, dataclasses, JSON values, bytes and text.

Structured values use JSON, or msgpack if the content type selects it. pydantic is imported only when a type needs it,
so an app that uses plain dicts never loads it. A typed body is sent only if it decodes to an equal value.
"""

import json
import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from enum import Enum, auto
from functools import cache, partial
from numbers import Number
from typing import Any, Literal, NamedTuple

import msgpack

from meshq.sdk.errors import INVALID_CODE, UNPROCESSABLE_STATUS, Problem, format_validation_errors

JSON_CONTENT_TYPE = "application/json"
MSGPACK_CONTENT_TYPE = "application/msgpack"
BINARY_CONTENT_TYPE = "application/octet-stream"
TEXT_CONTENT_TYPE = "text/plain; charset=utf-8"
_MSGPACK_CONTENT_TYPES = frozenset({MSGPACK_CONTENT_TYPE, "application/x-msgpack", "application/vnd.msgpack"})
_JSON_NATIVE_TYPES = (dict, list, str, int, float, bool, type(None))
_COLLECTION_TYPES = (list, tuple, set, frozenset, deque, Iterator)
# pydantic's warnings quote the value, and `_check_round_trip` reports any mismatch that matters.
_DUMP_OPTIONS = {"by_alias": True, "warnings": False}

MAX_BODY_BYTES = 16 * 2**20
"""Maximum size of a body that the SDK reads or sends, in bytes. A sidecar's own limit (MESHQ_MAX_BODY) is lower."""

UNSUPPORTED_MEDIA_TYPE = 415


class EncodedBody(NamedTuple):
    """A serialised body and its content type."""

    body: bytes | None
    content_type: str
    """The Content-Type header value. Empty if there is no body."""


class TypedBody(NamedTuple):
    """A value and the type that its receiver decodes it as."""

    value: Any
    declared_type: Any


class Fields(Enum):
    """Which fields of a model are encoded. `meshq.sdk.model_defaults` defines the partial selections."""

    ALL = auto()
    CHANGED = auto()
    CALL_IDENTITY = auto()
    EVENT_IDENTITY = auto()


class InvalidBodyError(Problem):
    """A request or response body could not be parsed, or does not match the expected type."""


def build_validation_error(errors: list[dict[str, Any]]) -> InvalidBodyError:
    """Return the 422 error for a list of validation errors.

    Args:
        errors: Each item has `loc`, `msg` and `type`, as in pydantic. The error's `detail` describes the first item.
    """
    return InvalidBodyError(
        INVALID_CODE, format_validation_errors(errors), status=UNPROCESSABLE_STATUS, fields={"errors": errors}
    )


def is_msgpack(content_type: str) -> bool:
    """Return whether a Content-Type value names a msgpack media type."""
    return content_type.partition(";")[0].strip().lower() in _MSGPACK_CONTENT_TYPES


def encode(value: Any, content_type: str | None = None, fields: Fields = Fields.ALL) -> EncodedBody:
    """Serialise a value as a request body.

    Args:
        value: A `TypedBody`, a pydantic model, a dataclass, a JSON value, bytes or str. None means no body if
            `content_type` is unset or JSON. With msgpack it is encoded as nil, and with any other format it is an error.
        content_type: The format to use. Default: binary for bytes, plain text for str, otherwise JSON.
        fields: The fields of models to include.

    Raises:
        TypeError: The value cannot be encoded in that format, or a typed part of it would arrive changed.

    Examples:
        >>> encode({"a": 1})
        EncodedBody(body=b'{"a":1}', content_type='application/json')
        >>> encode(b"raw").content_type
        'application/octet-stream'
        >>> encode(None)
        EncodedBody(body=None, content_type='')
    """
    return BodyEncoder(value, content_type).encode(fields)


class BodyEncoder:
    """Serialises one value for sending, and then for its idempotency key. The arguments are those of `encode`."""

    def __init__(self, value: Any, content_type: str | None = None) -> None:
        self._value = value
        self._content_type = content_type
        self._fields = Fields.ALL
        self._body: bytes | None = None
        self._identity: bytes | None = None
        self._has_typed_part = False
        self._items_by_iterator: dict[Iterator[Any], list[Any]] = {}
        """An iterator within the value can be read only once."""

    def encode(self, fields: Fields = Fields.ALL) -> EncodedBody:
        """Return the body to send. Raise TypeError like the function `encode`."""
        self._fields = fields
        encoded = self._encode(self._value, self._content_type)
        self._body = encoded.body
        return encoded

    def identify(self, fields: Literal[Fields.CALL_IDENTITY, Fields.EVENT_IDENTITY]) -> bytes | None:
        """Return the bytes that are the same in every attempt, or None if those are the body that `encode` returned."""
        if not self._has_typed_part:
            return None
        if self._fields is not fields:
            self._fields = fields
            self._identity = self._encode(self._value, self._content_type).body
        return None if self._identity == self._body else self._identity

    def _encode(self, value: Any, content_type: str | None) -> EncodedBody:
        if isinstance(value, bytes | bytearray | memoryview):
            return EncodedBody(bytes(value), content_type or BINARY_CONTENT_TYPE)
        if content_type is not None and is_msgpack(content_type):
            return EncodedBody(self._to_msgpack(value), content_type)
        if content_type is not None and not _is_json(content_type):
            if isinstance(value, TypedBody):
                return self._encode(value.value, content_type)
            if isinstance(value, str):
                return EncodedBody(value.encode(), content_type)
            raise TypeError(f"a {type(value).__name__} cannot be encoded as {content_type}: pass bytes instead")
        if value is None:
            return EncodedBody(body=None, content_type="")
        if isinstance(value, str) and content_type is None:
            return EncodedBody(value.encode(), TEXT_CONTENT_TYPE)
        return EncodedBody(self._to_json(value), content_type or JSON_CONTENT_TYPE)

    def _to_json(self, value: Any) -> bytes:
        """Serialise a value as compact UTF-8 JSON."""
        try:
            if type(value) in _JSON_NATIVE_TYPES:
                with suppress(TypeError):  # it contains something that only pydantic can encode, such as a date
                    return json.dumps(value, ensure_ascii=False, separators=(",", ":"), allow_nan=False).encode()
            if typed_body := _as_typed_body(value):
                return self._encode_typed(typed_body, _dump_json, json.loads)
            return _dump_json(get_type_adapter(Any), self._expand_models(value))
        except (ValueError, RecursionError) as error:  # NaN, a lone surrogate, or a circular reference
            raise TypeError(f"the value cannot be encoded as JSON: {error}") from error

    def _expand_models(self, value: Any) -> Any:
        """Replace the models and dataclasses within an untyped value with their JSON values."""
        if _as_typed_body(value):
            return json.loads(self._to_json(value))
        if isinstance(value, Mapping):
            return {key: self._expand_models(item) for key, item in value.items()}
        if isinstance(value, _COLLECTION_TYPES):
            return list(map(self._expand_models, self._list_items(value)))
        if isinstance(value, float) and not math.isfinite(value):  # pydantic would encode it as null
            raise ValueError("it contains NaN or infinity")
        _reject_secret(value)
        return value

    def _to_msgpack(self, value: Any) -> bytes:
        try:
            if typed_body := _as_typed_body(value):
                return self._encode_typed(typed_body, self._dump_msgpack, _unpack_msgpack)
            return bytes(msgpack.packb(value, default=self._to_msgpack_value))
        except (ValueError, OverflowError, RecursionError) as error:  # an integer over 64 bits, or a circular reference
            raise TypeError(f"the value cannot be encoded as msgpack: {error}") from error

    def _to_msgpack_value(self, value: Any) -> Any:
        """Convert a value that msgpack cannot encode.

        Models and dataclasses become dicts. Other values, such as dates, are converted as they would be for JSON.
        """
        if _as_typed_body(value):
            return _unpack_msgpack(self._to_msgpack(value))
        if isinstance(value, _COLLECTION_TYPES):
            return self._list_items(value)
        _reject_secret(value)
        from pydantic_core import PydanticSerializationError, to_jsonable_python

        try:
            return to_jsonable_python(value)
        except PydanticSerializationError as error:
            raise TypeError(f"the value cannot be encoded as msgpack: {error}") from error

    def _dump_msgpack(self, adapter: Any, value: Any, **options: bool) -> bytes:
        return self._to_msgpack(adapter.dump_python(value, **_DUMP_OPTIONS, **options))

    def _list_items(self, collection: Any) -> list[Any]:
        if has_random_order(collection):
            return sorted(collection, key=repr)
        if not isinstance(collection, Iterator):
            return list(collection)
        if collection not in self._items_by_iterator:
            self._items_by_iterator[collection] = list(collection)
        return self._items_by_iterator[collection]

    def _encode_typed(self, body: TypedBody, dump: Callable[..., bytes], parse: Callable[[bytes], Any]) -> bytes:
        """Serialise a typed value. Raise TypeError if it is to be sent, and would not arrive equal."""
        from meshq.sdk.model_defaults import is_changed, mark_fields

        self._has_typed_part = True
        adapter = get_type_adapter(body.declared_type)
        if self._fields in (Fields.CALL_IDENTITY, Fields.EVENT_IDENTITY):
            return self._dump_identity(adapter, body.value, dump)
        is_partial = self._fields is Fields.CHANGED
        value = mark_fields(body.value, is_changed) if is_partial else body.value
        content = dump(adapter, value, exclude_unset=is_partial)
        # FastAPI parses before it validates. `validate_json` would treat unions and strict fields differently.
        _check_round_trip(value, partial(adapter.validate_python, parse(content)), is_partial)
        return content

    def _dump_identity(self, adapter: Any, value: Any, dump: Callable[..., bytes]) -> bytes:
        from meshq.sdk import model_defaults as defaults

        select = defaults.identifies_call if self._fields is Fields.CALL_IDENTITY else defaults.identifies_event
        value = defaults.sort_sets(defaults.mark_fields(value, select))
        has_generated_default = defaults.mark_fields(value, defaults.is_generated) is not value
        if has_generated_default and defaults.mark_fields(value, defaults.has_opaque_default) is not value:
            return dump(get_type_adapter(Any), defaults.extract_set_fields(value))
        # A computed field could repeat a generated default.
        return dump(adapter, value, exclude_unset=True, exclude_computed_fields=has_generated_default)


def has_random_order(value: Any) -> bool:
    """Return whether the value is a set whose order can differ between processes, because Python salts most hashes.

    Other sets keep their order, from which stored idempotency keys were derived.
    """
    return isinstance(value, set | frozenset) and not all(map(_has_fixed_hash, value))


def _has_fixed_hash(value: Any) -> bool:
    if isinstance(value, tuple):
        return all(map(_has_fixed_hash, value))
    return isinstance(value, Number) or type(value).__name__ == "UUID"  # the module `uuid` is slow to import


def select_fields(method: str) -> Fields:
    """Return the fields of a request's body. In a `PATCH`, a default would overwrite the receiver's value."""
    return Fields.CHANGED if method == "PATCH" else Fields.ALL


def select_content_type(value: Any, content_type_header: bytes | None) -> str | None:
    """Return the `content_type` argument for `encode`, given the Content-Type header that the app set.

    As in other HTTP clients, the header does not change how bytes and text are encoded. For other values it can select
    msgpack instead of JSON.
    """
    if content_type_header is None or isinstance(value, bytes | str | None):
        return None
    return MSGPACK_CONTENT_TYPE if is_msgpack(content_type_header.decode("latin-1")) else JSON_CONTENT_TYPE


def check_result(declared_type: Any, result: Any) -> Any:
    """Return an operation's result unchanged.

    Raises:
        TypeError: The caller would not decode an equal value.
    """
    adapter = get_type_adapter(declared_type)
    _check_round_trip(result, partial(adapter.validate_json, _dump_json(adapter, result)), is_partial=False)
    return result


def _as_typed_body(value: Any) -> TypedBody | None:
    """Return the value with its type, or None if it has none. Outside an operation, a model's type is its own class."""
    if isinstance(value, TypedBody):
        return value
    has_schema = hasattr(type(value), "model_dump") or is_dataclass(type(value))
    return TypedBody(value, type(value)) if has_schema else None


def _reject_secret(value: Any) -> None:
    if hasattr(value, "get_secret_value"):
        raise TypeError("a secret would arrive as asterisks: pass its get_secret_value() to send it")


def _check_round_trip(value: Any, decode_as_receiver: Callable[[], Any], is_partial: bool) -> None:
    """Raise TypeError if the receiver would reject the encoded value, or get another one."""
    from meshq.sdk.round_trip import find_difference

    try:
        received = _run_validation(decode_as_receiver)
    except InvalidBodyError as error:
        reason = f"the receiver would reject it ({error.detail})"
    else:
        difference = find_difference(value, received, is_partial)
        if difference is None:
            return
        location = ".".join(map(str, difference.path)) or "it"
        reason = f"{location} {difference.description}"
    raise TypeError(
        f"cannot send this {type(value).__name__}: {reason}. "
        "Its type must decode what it encodes: check its annotations, aliases, serializers and validators"
    )


def _dump_json(adapter: Any, value: Any, **options: bool) -> bytes:
    return bytes(adapter.dump_json(value, **_DUMP_OPTIONS, **options))


def decode(body: bytes | None, content_type: str, expected_type: Any) -> Any:
    """Decode and validate a body.

    Args:
        body: The raw body, or None if there is none.
        content_type: The Content-Type header value. Empty if there is none.
        expected_type: The type to return. `Any` decodes by content type, `bytes` returns the raw body, `str` returns
            text (or a JSON string), and `None` ignores the body. Other types are parsed from msgpack if the content
            type is msgpack, otherwise from JSON.

    Raises:
        InvalidBodyError: The body is malformed or does not match the type (422), or its format is unsupported (415).

    Examples:
        >>> decode(b'{"a":1}', "application/json", Any)
        {'a': 1}
        >>> decode(b"raw", "", bytes)
        b'raw'
    """
    if expected_type is bytes:
        return body or b""
    if expected_type is None or expected_type is type(None):
        return None
    if body is None or (body == b"" and not content_type):
        return None if expected_type is Any else validate(expected_type, value=None)
    if is_msgpack(content_type):
        return validate(expected_type, _parse(_unpack_msgpack, body, "msgpack"))
    is_json_type = _is_json(content_type)
    if expected_type is Any and not is_json_type:
        return _parse(bytes.decode, body, "UTF-8") if content_type.startswith("text/") else body
    if expected_type is str and not is_json_type:
        return _parse(bytes.decode, body, "UTF-8")
    # Try JSON whatever the content type. Only a body that is neither labelled as JSON nor valid JSON gets the 415.
    try:
        if expected_type is Any or expected_type in (dict, list):
            return validate(expected_type, _parse(json.loads, body, "JSON"))
        adapter = get_type_adapter(expected_type)
        return _run_validation(lambda: adapter.validate_json(body))
    except InvalidBodyError as error:
        if is_json_type or not _is_malformed(error):
            raise
    detail = (
        f"the body (content type {content_type or 'unknown'}) is not valid JSON: "
        f"send {JSON_CONTENT_TYPE} or {MSGPACK_CONTENT_TYPE}"
    )
    raise InvalidBodyError(INVALID_CODE, detail, status=UNSUPPORTED_MEDIA_TYPE)


def validate(expected_type: Any, value: Any) -> Any:
    """Convert a parsed value to a type. Raise `InvalidBodyError` if it does not match."""
    if expected_type is Any or type(value) is expected_type:
        return value
    adapter = get_type_adapter(expected_type)
    return _run_validation(lambda: adapter.validate_python(value))


def _is_malformed(error: InvalidBodyError) -> bool:
    """Return whether the body could not be parsed at all, as opposed to not matching the expected type."""
    errors = error.fields.get("errors")
    return errors is None or errors[0]["type"] == "json_invalid"


def _run_validation(validate: Callable[[], Any]) -> Any:
    try:
        return validate()
    except ValueError as error:
        from pydantic import ValidationError

        if not isinstance(error, ValidationError):
            raise
        errors = [
            {"loc": list(item["loc"]), "msg": item["msg"], "type": item["type"]}
            for item in error.errors(include_url=False, include_context=False, include_input=False)
        ]
        raise build_validation_error(errors) from None


@cache  # bounded by the number of types in the app's code
def get_type_adapter(expected_type: Any) -> Any:
    """Return the cached pydantic `TypeAdapter` for a type.

    Raises:
        TypeError: pydantic cannot build a schema for the type.
    """
    from pydantic import TypeAdapter
    from pydantic.errors import PydanticUserError

    try:
        return TypeAdapter(expected_type)
    except PydanticUserError as error:
        raise TypeError(f"{expected_type!r} has no pydantic schema: {error.message.splitlines()[0]}") from None


_unpack_msgpack = partial(msgpack.unpackb, strict_map_key=False)


def _parse(parse: Callable[[bytes], Any], body: bytes, format_name: str) -> Any:
    try:
        return parse(body)
    except (ValueError, TypeError, msgpack.UnpackException, RecursionError, OverflowError) as error:
        raise InvalidBodyError(
            INVALID_CODE, f"the body is not {format_name}: {error}", status=UNPROCESSABLE_STATUS
        ) from None


def _is_json(content_type: str) -> bool:
    media_type = content_type.partition(";")[0].strip().lower()
    return media_type == JSON_CONTENT_TYPE or media_type.endswith("+json")
