"""The method, path and parameters of a call."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from meshq.sdk.operation import Operation, apply_params, parse_operation


@pytest.mark.parametrize(
    ("text", "operation"),
    [
        ("POST /create", Operation("POST", "/create")),
        ("/orders?a=%20b", Operation("GET", "/orders?a=%20b")),
        ("patch   /a", Operation("PATCH", "/a")),
    ],
)
def test_operation_is_parsed_into_method_and_path(text: str, operation: Operation) -> None:
    assert parse_operation(text) == operation


@pytest.mark.parametrize(
    "text", ["", "POST", "POST create", "POST /a b", "/ü", "/a#b", "POST /a\n", "PO ST /a", "P-T /a"]
)
def test_invalid_operation_raises_value_error(text: str) -> None:
    with pytest.raises(ValueError, match="is not a method and a path"):
        parse_operation(text)


def test_url_params_are_encoded_in_a_format_that_handlers_can_parse() -> None:
    params = {"id": "../b", "after": timedelta(days=2), "since": datetime(2026, 1, 1, tzinfo=UTC), "all": True}
    found = apply_params("/orders/{id}", params)
    assert found == "/orders/..%2Fb?after=PT172800.000000S&since=2026-01-01T00%3A00%3A00%2B00%3A00&all=true"


@pytest.mark.parametrize(
    ("params", "error"),
    [
        ({}, ValueError),
        ({"id": ".."}, ValueError),
        ({"id": 1, "filter": {"a": 1}}, TypeError),
        ({"id": b"1"}, TypeError),
    ],
)
def test_params_that_cannot_be_url_encoded_raise(params: dict[str, Any], error: type[Exception]) -> None:
    with pytest.raises(error):
        apply_params("/orders/{id}", params)
