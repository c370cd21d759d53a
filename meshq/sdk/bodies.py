"""Encodes and decodes bodies: pydantic models, dataclasses, JSON values, bytes and text.

Structured values use JSON, or msgpack if the content type selects it. pydantic is imported only when a type needs it,
so an app that uses plain dicts never loads it.
"""

import json
import math
from collections.abc import Callable, Mapping
from dataclasses import is_dataclass
from functools import cache, partial
from typing import Any, NamedTuple

import msgpack

from meshq.sdk.errors import INVALID_CODE, UNPROCESSABLE_STATUS, Problem, format_validation_errors

JSON_CONTENT_TYPE = "application/json"
MSGPACK_CONTENT_TYPE = "application/msgpack"
BINARY_CONTENT_TYPE = "application/octet-stream"
TEXT_CONTENT_TYPE = "text/plain; charset=utf-8"
_MSGPACK_CONTENT_TYPES = frozenset({MSGPACK_CONTENT_TYPE, "application/x-msgpack", "application/vnd.msgpack"})
_JSON_NATIVE_TYPES = (dict, list, str, int, float, bool, type(None))

MAX_BODY_BYTES = 16 * 2**20
"""Maximum size of a body that the SDK reads or sends, in bytes. A sidecar's own limit (MESHQ_MAX_BODY) is lower."""

UNSUPPORTED_MEDIA_TYPE = 415


class EncodedBody(NamedTuple):
    """A serialised body and its content type."""

    body: bytes | None
    content_type: str
    """The Content-Type header value. Empty if there is no body."""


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


def encode(value: Any, content_type: str | None = None) -> EncodedBody:
    """Serialise a value as a request body.

    Args:
        value: A pydantic model, a dataclass, a JSON value, bytes or str. None means no body if `content_type` is
            unset or JSON. With msgpack it is encoded as nil, and with any other format it is an error.
        content_type: The format to use. Default: binary for bytes, plain text for str, otherwise JSON.

    Raises:
        TypeError: The value cannot be encoded in that format.

    Examples:
        >>> encode({"a": 1})
        EncodedBody(body=b'{"a":1}', content_type='application/json')
        >>> encode(b"raw").content_type
        'application/octet-stream'
        >>> encode(None)
        EncodedBody(body=None, content_type='')
    """
    if isinstance(value, bytes | bytearray | memoryview):
        return EncodedBody(bytes(value), content_type or BINARY_CONTENT_TYPE)
    if content_type is not None and is_msgpack(content_type):
        return EncodedBody(_to_msgpack(value), content_type)
    if content_type is not None and not _is_json(content_type):
        if isinstance(value, str):
            return EncodedBody(value.encode(), content_type)
        raise TypeError(f"a {type(value).__name__} cannot be encoded as {content_type}: pass bytes instead")
    if value is None:
        return EncodedBody(body=None, content_type="")
    if isinstance(value, str) and content_type is None:
        return EncodedBody(value.encode(), TEXT_CONTENT_TYPE)
    return EncodedBody(to_json(value), content_type or JSON_CONTENT_TYPE)


def select_content_type(value: Any, content_type_header: bytes | None) -> str | None:
    """Return the `content_type` argument for `encode`, given the Content-Type header that the app set.

    As in other HTTP clients, the header does not change how bytes and text are encoded. For other values it can select
    msgpack instead of JSON.
    """
    if content_type_header is None or isinstance(value, bytes | str | None):
        return None
    return MSGPACK_CONTENT_TYPE if is_msgpack(content_type_header.decode("latin-1")) else JSON_CONTENT_TYPE


def to_json(value: Any) -> bytes:
    """Serialise a value as compact UTF-8 JSON.

    Raises:
        TypeError: The value has no JSON representation, for example because it contains NaN.
    """
    if type(value) in _JSON_NATIVE_TYPES:
        try:
            return json.dumps(value, ensure_ascii=False, separators=(",", ":"), allow_nan=False).encode()
        except TypeError:
            pass  # the value contains something that only pydantic can encode, such as a date or a model
        except (ValueError, RecursionError) as error:  # NaN, a lone surrogate, or a circular reference
            raise TypeError(f"the value cannot be encoded as JSON: {error}") from error
    has_schema = is_dataclass(value) or hasattr(value, "model_dump_json")
    return _dump_with_pydantic(value, type(value) if has_schema else Any)


def _dump_with_pydantic(value: Any, expected_type: Any) -> bytes:
    adapter = get_type_adapter(expected_type)
    try:
        json_bytes = bytes(adapter.dump_json(value, by_alias=True))
    except ValueError as error:
        raise TypeError(f"the value cannot be encoded as JSON: {error}") from error
    # pydantic encodes NaN and infinity as null, which the receiver would treat as a missing value.
    if (
        b"null" in json_bytes
        and _may_contain_floats(expected_type)
        and _contains_non_finite_float(adapter.dump_python(value))
    ):
        raise TypeError("the value cannot be encoded as JSON: it contains NaN or infinity")
    return json_bytes


@cache
def _may_contain_floats(expected_type: Any) -> bool:
    """Return False if the schema rules out floats, so that the value need not be searched for NaN."""
    schema = repr(get_type_adapter(expected_type).core_schema)
    return "'float'" in schema or "'any'" in schema


def _contains_non_finite_float(value: Any) -> bool:
    if isinstance(value, float):
        return not math.isfinite(value)
    if isinstance(value, Mapping):
        return any(map(_contains_non_finite_float, value.values()))
    return isinstance(value, list | tuple | set | frozenset) and any(map(_contains_non_finite_float, value))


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
        return None if expected_type is Any else _validate(expected_type, value=None)
    if is_msgpack(content_type):
        return _validate(expected_type, _parse(_unpack_msgpack, body, "msgpack"))
    is_json_type = _is_json(content_type)
    if expected_type is Any and not is_json_type:
        return _parse(bytes.decode, body, "UTF-8") if content_type.startswith("text/") else body
    if expected_type is str and not is_json_type:
        return _parse(bytes.decode, body, "UTF-8")
    # Try JSON whatever the content type. Only a body that is neither labelled as JSON nor valid JSON gets the 415.
    try:
        if expected_type is Any or expected_type in (dict, list):
            return _validate(expected_type, _parse(json.loads, body, "JSON"))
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


def _validate(expected_type: Any, value: Any) -> Any:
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


def _to_msgpack(value: Any) -> bytes:
    try:
        return bytes(msgpack.packb(value, default=_to_msgpack_value))
    except (ValueError, OverflowError, RecursionError) as error:  # an integer over 64 bits, or a circular reference
        raise TypeError(f"the value cannot be encoded as msgpack: {error}") from error


def _to_msgpack_value(value: Any) -> Any:
    """Convert a value that msgpack cannot encode.

    Models and dataclasses become dicts. Other values, such as dates, are converted as they would be for JSON.
    """
    dump = getattr(value, "model_dump", None)
    if dump is not None:
        return dump(by_alias=True)
    if is_dataclass(value) and not isinstance(value, type):
        return get_type_adapter(type(value)).dump_python(value, by_alias=True)
    from pydantic_core import PydanticSerializationError, to_jsonable_python

    try:
        return to_jsonable_python(value)
    except PydanticSerializationError as error:
        raise TypeError(f"the value cannot be encoded as msgpack: {error}") from error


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
