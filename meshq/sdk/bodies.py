"""Encoding and decoding bodies: pydantic models, dataclasses, JSON values, bytes and text; as JSON, or msgpack by
content type.

pydantic is imported only when a type needs it, so an app with plain dicts never loads it.
"""

import json
import math
from collections.abc import Callable, Mapping
from dataclasses import is_dataclass
from functools import cache, partial
from typing import Any, NamedTuple

import msgpack

from meshq.sdk.errors import INVALID, UNPROCESSABLE, Problem, validation_summary

JSON = "application/json"
MSGPACK = "application/msgpack"
BYTES = "application/octet-stream"
TEXT = "text/plain; charset=utf-8"
_MSGPACK_TYPES = frozenset({MSGPACK, "application/x-msgpack", "application/vnd.msgpack"})
_PLAIN = (dict, list, str, int, float, bool, type(None))

MAX_BODY = 16 * 2**20
"""The largest body that the SDK reads or sends, in bytes. A sidecar accepts less (MESHQ_MAX_BODY)."""

UNSUPPORTED = 415


class Encoded(NamedTuple):
    body: bytes | None
    content_type: str
    """"" without a body."""


class Invalid(Problem):
    """A body failed validation."""


def invalid_fields(faults: list[dict[str, Any]]) -> Invalid:
    """Each fault has `loc`, `msg` and `type`, as in pydantic. The detail names the first."""
    return Invalid(INVALID, validation_summary(faults), status=UNPROCESSABLE, fields={"errors": faults})


def is_msgpack(content_type: str) -> bool:
    return content_type.partition(";")[0].strip().lower() in _MSGPACK_TYPES


def encode(value: Any, content_type: str | None = None) -> Encoded:
    """Without `content_type`, the value's type decides. Raises TypeError if the value cannot be encoded.

    >>> encode({"a": 1})
    Encoded(body=b'{"a":1}', content_type='application/json')
    >>> encode(b"raw").content_type
    'application/octet-stream'
    >>> encode(None)
    Encoded(body=None, content_type='')
    """
    if isinstance(value, bytes | bytearray | memoryview):
        return Encoded(bytes(value), content_type or BYTES)
    if content_type is not None and is_msgpack(content_type):
        return Encoded(_packed(value), content_type)
    if content_type is not None and not _is_json(content_type):
        if isinstance(value, str):
            return Encoded(value.encode(), content_type)
        raise TypeError(f"a {type(value).__name__} cannot be written as {content_type}: give bytes")
    if value is None:
        return Encoded(None, "")
    if isinstance(value, str) and content_type is None:
        return Encoded(value.encode(), TEXT)
    return Encoded(to_json(value), content_type or JSON)


def encoding_type(value: Any, content_type_header: bytes | None) -> str | None:
    """The `content_type` for `encode` if the app set a Content-Type header. As in other HTTP clients, the header does not
    change how bytes and text are encoded. For other values it can select msgpack instead of JSON."""
    if content_type_header is None or isinstance(value, bytes | str | None):
        return None
    return MSGPACK if is_msgpack(content_type_header.decode("latin-1")) else JSON


def to_json(value: Any) -> bytes:
    if type(value) in _PLAIN:
        try:
            return json.dumps(value, ensure_ascii=False, separators=(",", ":"), allow_nan=False).encode()
        except TypeError:
            pass  # the value holds something that only pydantic can encode: a date, a model
        except (ValueError, RecursionError) as error:  # NaN, half of a surrogate pair, a list that contains itself
            raise TypeError(f"the value cannot be written as JSON: {error}") from error
    return _dumped(value, type(value) if is_dataclass(value) or hasattr(value, "model_dump_json") else Any)


def _dumped(value: Any, wanted: Any) -> bytes:
    adapter = adapter_of(wanted)
    try:
        written = bytes(adapter.dump_json(value, by_alias=True))
    except ValueError as error:
        raise TypeError(f"the value cannot be written as JSON: {error}") from error
    # pydantic writes NaN and infinity as null, which the receiver would take for a missing value.
    if b"null" in written and _has_floats(wanted) and _holds_nan(adapter.dump_python(value)):
        raise TypeError("the value cannot be written as JSON: it has a NaN or an infinity in it")
    return written


@cache
def _has_floats(wanted: Any) -> bool:
    schema = repr(adapter_of(wanted).core_schema)
    return "'float'" in schema or "'any'" in schema


def _holds_nan(value: Any) -> bool:
    if isinstance(value, float):
        return not math.isfinite(value)
    if isinstance(value, Mapping):
        return any(map(_holds_nan, value.values()))
    return isinstance(value, list | tuple | set | frozenset) and any(map(_holds_nan, value))


def decode(body: bytes | None, content_type: str, wanted: Any) -> Any:
    """Decode the body as `wanted`. Any follows the content type, bytes gives the raw body, str gives text (or a JSON
    string), and None ignores the body. Other types are read from msgpack if the content type says so, otherwise from
    JSON. Raises Invalid.

    >>> decode(b'{"a":1}', "application/json", Any)
    {'a': 1}
    >>> decode(b"raw", "", bytes)
    b'raw'
    """
    if wanted is bytes:
        return body or b""
    if wanted is None or wanted is type(None):
        return None
    if body is None or (body == b"" and not content_type):
        return None if wanted is Any else _validated(wanted, None)
    if is_msgpack(content_type):
        return _validated(wanted, _parsed(_unpack, body, "msgpack"))
    says_json = _is_json(content_type)
    if wanted is Any and not says_json:
        return _parsed(bytes.decode, body, "UTF-8") if content_type.startswith("text/") else body
    if wanted is str and not says_json:
        return _parsed(bytes.decode, body, "UTF-8")
    try:
        if wanted is Any or wanted in (dict, list):
            return _validated(wanted, _parsed(json.loads, body, "JSON"))
        adapter = adapter_of(wanted)
        return _checked(lambda: adapter.validate_json(body))
    except Invalid as invalid:
        if says_json or not _is_malformed(invalid):
            raise
    detail = f"a body of type {content_type or 'unknown'} is not accepted unless it is JSON: send {JSON} or {MSGPACK}"
    raise Invalid(INVALID, detail, status=UNSUPPORTED)


def _validated(wanted: Any, value: Any) -> Any:
    if wanted is Any or type(value) is wanted:
        return value
    adapter = adapter_of(wanted)
    return _checked(lambda: adapter.validate_python(value))


def _is_malformed(invalid: Invalid) -> bool:
    errors = invalid.fields.get("errors")
    return errors is None or errors[0]["type"] == "json_invalid"


def _checked(validate: Callable[[], Any]) -> Any:
    try:
        return validate()
    except ValueError as error:
        from pydantic import ValidationError

        if not isinstance(error, ValidationError):
            raise
        faults = [
            {"loc": list(fault["loc"]), "msg": fault["msg"], "type": fault["type"]}
            for fault in error.errors(include_url=False, include_context=False, include_input=False)
        ]
        raise invalid_fields(faults) from None


@cache  # bounded by the number of types in the app's code
def adapter_of(wanted: Any) -> Any:
    """pydantic's TypeAdapter. Raises TypeError if the type has no schema."""
    from pydantic import TypeAdapter
    from pydantic.errors import PydanticUserError

    try:
        return TypeAdapter(wanted)
    except PydanticUserError as error:
        raise TypeError(f"{wanted!r} has no schema: {error.message.splitlines()[0]}") from None


def _packed(value: Any) -> bytes:
    try:
        return bytes(msgpack.packb(value, default=_plain))
    except (ValueError, OverflowError, RecursionError) as error:  # over 64 bits, a list that contains itself
        raise TypeError(f"the value cannot be written as msgpack: {error}") from error


def _plain(value: Any) -> Any:
    """Convert a value that msgpack does not know: models and dataclasses to maps, others to their JSON form."""
    dump = getattr(value, "model_dump", None)
    if dump is not None:
        return dump(by_alias=True)
    if is_dataclass(value) and not isinstance(value, type):
        return adapter_of(type(value)).dump_python(value, by_alias=True)
    from pydantic_core import PydanticSerializationError, to_jsonable_python

    try:
        return to_jsonable_python(value)
    except PydanticSerializationError as error:
        raise TypeError(f"the value cannot be written as msgpack: {error}") from error


_unpack = partial(msgpack.unpackb, strict_map_key=False)


def _parsed(parse: Callable[[bytes], Any], body: bytes, form: str) -> Any:
    try:
        return parse(body)
    except (ValueError, TypeError, msgpack.UnpackException, RecursionError, OverflowError) as error:
        raise Invalid(INVALID, f"the body is not {form}: {error}", status=UNPROCESSABLE) from None


def _is_json(content_type: str) -> bool:
    kind = content_type.partition(";")[0].strip().lower()
    return kind == JSON or kind.endswith("+json")
