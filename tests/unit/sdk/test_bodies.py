"""Encoding and decoding of bodies."""

import json
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import date, datetime
from enum import Enum
from math import isnan
from typing import Any
from uuid import UUID

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, Field

from meshq.sdk.bodies import (
    BINARY_CONTENT_TYPE,
    JSON_CONTENT_TYPE,
    MSGPACK_CONTENT_TYPE,
    TEXT_CONTENT_TYPE,
    EncodedBody,
    InvalidBodyError,
    decode,
    encode,
    is_msgpack,
)

CONTENT_TYPES = [JSON_CONTENT_TYPE, MSGPACK_CONTENT_TYPE]


class Colour(Enum):
    RED = "red"


class Line(BaseModel):
    item: str
    count: int = Field(gt=0)


class Order(BaseModel):
    id: UUID
    at: datetime
    colour: Colour
    lines: list[Line]
    given_name: str = Field(alias="givenName")
    data: bytes = b""


@dataclass
class Parcel:
    day: date
    line: Line
    tags: dict[int, str] = field(default_factory=dict)


ORDER = Order(
    id=UUID(int=7),
    at=datetime(2026, 1, 2, 3, 4, 5),
    colour=Colour.RED,
    lines=[Line(item="tea", count=2)],
    givenName="Zoë",
)
PARCEL = Parcel(date(2026, 1, 2), Line(item="ü", count=1), {1: "one"})

json_values = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**63)
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(), inner, max_size=4),
    max_leaves=20,
)


@given(json_values)
def test_json_values_round_trip(value: Any) -> None:
    body, content_type = encode(value)
    assert decode(body, content_type, Any) == value
    body, content_type = encode(value, JSON_CONTENT_TYPE)
    if body is not None:
        assert json.loads(body) == value


@given(json_values | st.binary())
def test_msgpack_values_round_trip(value: Any) -> None:
    if isinstance(value, bytes):  # bytes are sent unchanged, whatever the content type
        assert encode(value, MSGPACK_CONTENT_TYPE) == EncodedBody(value, MSGPACK_CONTENT_TYPE)
    else:
        assert decode(*encode(value, MSGPACK_CONTENT_TYPE), Any) == value


@given(st.binary(max_size=200), st.sampled_from([*CONTENT_TYPES, TEXT_CONTENT_TYPE, "", "application/problem+json"]))
def test_decoding_garbage_raises_only_invalid_body_error(body: bytes, content_type: str) -> None:
    for expected_type in (Any, dict, str, int, Order, Parcel, list[Line], None, bytes):
        with suppress(InvalidBodyError):
            decode(body, content_type, expected_type)


@pytest.mark.parametrize("content_type", CONTENT_TYPES)
@pytest.mark.parametrize(
    ("value", "expected_type"),
    [(ORDER, Order), (PARCEL, Parcel), ([PARCEL], list[Parcel]), ({"a": ORDER}, dict[str, Order])],
)
def test_models_and_dataclasses_round_trip_also_when_nested(value: Any, expected_type: Any, content_type: str) -> None:
    body, encoded_type = encode(value, content_type)
    assert encoded_type == content_type
    assert decode(body, encoded_type, expected_type) == value


@pytest.mark.parametrize("content_type", CONTENT_TYPES)
def test_field_aliases_are_used_on_wire(content_type: str) -> None:
    assert decode(*encode(ORDER, content_type), dict)["givenName"] == "Zoë"


def test_encode_selects_content_type_from_value_type() -> None:
    assert encode(None) == EncodedBody(None, "")
    assert encode("grün") == EncodedBody("grün".encode(), TEXT_CONTENT_TYPE)
    assert encode("a", JSON_CONTENT_TYPE) == EncodedBody(b'"a"', JSON_CONTENT_TYPE)
    assert encode(bytearray(b"a")) == encode(memoryview(b"a")) == EncodedBody(b"a", BINARY_CONTENT_TYPE)
    assert encode(b"a", "image/png") == EncodedBody(b"a", "image/png")
    assert encode("a,b", "text/csv") == EncodedBody(b"a,b", "text/csv")
    assert encode({"ü": 1}) == EncodedBody('{"ü":1}'.encode(), JSON_CONTENT_TYPE)
    assert encode({"day": date(2026, 1, 2)}) == EncodedBody(b'{"day":"2026-01-02"}', JSON_CONTENT_TYPE)


def self_referencing_list() -> list[Any]:
    items: list[Any] = []
    items.append(items)
    return items


@pytest.mark.parametrize("content_type", CONTENT_TYPES)
@pytest.mark.parametrize(
    "value",
    [object(), {"a": object()}, [1, {2: lambda: 0}], self_referencing_list(), {"a": "\ud800"}, 2**70, float("nan")],
    ids=["object", "object within", "function", "loop", "half a character", "too large", "no number"],
)
def test_unencodable_value_raises_type_error(value: Any, content_type: str) -> None:
    if content_type == JSON_CONTENT_TYPE and value == 2**70:
        assert encode(value).body == str(2**70).encode()
    elif content_type == MSGPACK_CONTENT_TYPE and isinstance(value, float):
        assert isnan(decode(*encode(value, MSGPACK_CONTENT_TYPE), Any))
    else:
        with pytest.raises(TypeError):
            encode(value, content_type)


class Quote(BaseModel):
    price: float
    note: str | None = None


@pytest.mark.parametrize("price", [float("nan"), float("inf")])
def test_nan_and_infinity_raise_instead_of_becoming_null(price: float) -> None:
    assert encode(Quote(price=1.5, note=None)).body == b'{"price":1.5,"note":null}'
    for value in ({"price": price}, Quote(price=price), {"at": date(2026, 1, 2), "price": price}, [Quote(price=price)]):
        with pytest.raises(TypeError, match=r"cannot be encoded as JSON|cannot send this Quote.*price"):
            encode(value)


def test_encoding_dict_with_image_content_type_is_rejected() -> None:
    with pytest.raises(TypeError, match="a dict cannot be encoded as image/png: pass bytes instead"):
        encode({"a": 1}, "image/png")


@pytest.mark.parametrize(
    ("body", "content_type", "expected_type", "value"),
    [
        (None, "", Any, None),
        (b"", "", Any, None),
        (None, "", bytes, b""),
        (b"{", JSON_CONTENT_TYPE, bytes, b"{"),
        (b"{", JSON_CONTENT_TYPE, None, None),
        (b"[1]", JSON_CONTENT_TYPE, list, [1]),
        (b"[1]", "application/JSON; charset=utf-8", Any, [1]),
        (b'{"a":1}', "application/problem+json", dict, {"a": 1}),
        (b'"a"', JSON_CONTENT_TYPE, str, "a"),
        (b"a", "text/plain", Any, "a"),
        (b"a", "text/plain", str, "a"),
        (b"a", "image/png", Any, b"a"),
        (b"a", "image/png", str, "a"),
        (b"7", JSON_CONTENT_TYPE, int | None, 7),
        (b"null", JSON_CONTENT_TYPE, int | None, None),
        (b'{"a":1}', "", dict, {"a": 1}),
        (b'{"item":"tea","count":1}', "text/plain; charset=utf-8", Line, Line(item="tea", count=1)),
        (b'{"item":"tea","count":1}', "application/x-www-form-urlencoded", Line, Line(item="tea", count=1)),
        (msgpack.packb({1: b"a"}), "application/x-msgpack", Any, {1: b"a"}),
    ],
)
def test_decode_follows_content_type_and_expected_type(
    body: bytes | None, content_type: str, expected_type: Any, value: Any
) -> None:
    assert decode(body, content_type, expected_type) == value


@pytest.mark.parametrize(
    ("body", "content_type", "expected_type", "status", "detail"),
    [
        (b'{"item":1,"count":0}', JSON_CONTENT_TYPE, Line, 422, "item: Input should be a valid string, and 1 more"),
        (b"{", JSON_CONTENT_TYPE, dict, 422, "the body is not JSON: "),
        (b"[" * 100_000, JSON_CONTENT_TYPE, Any, 422, "the body is not JSON: "),
        (b"\xc1", MSGPACK_CONTENT_TYPE, Any, 422, "the body is not msgpack: "),
        (b"\x81\x90\x01", MSGPACK_CONTENT_TYPE, Any, 422, "the body is not msgpack: "),
        (b"\xff", "text/plain", str, 422, "the body is not UTF-8: "),
        (b"a", "text/plain", Line, 415, "the body (content type text/plain) is not valid JSON"),
        (None, "", Line, 422, "the body: "),
    ],
)
def test_decode_error_has_status_and_detail(
    body: bytes | None, content_type: str, expected_type: Any, status: int, detail: str
) -> None:
    with pytest.raises(InvalidBodyError) as caught:
        decode(body, content_type, expected_type)
    problem = caught.value
    assert (problem.code, problem.status) == ("invalid", status)
    assert problem.detail.startswith(detail)


def test_is_msgpack_recognises_all_msgpack_content_types() -> None:
    assert is_msgpack("application/msgpack")
    assert is_msgpack("Application/X-MsgPack; v=1")
    assert not is_msgpack("application/json")
