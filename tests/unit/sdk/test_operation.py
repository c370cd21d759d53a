"""The method, path and parameters of a call."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from meshq.sdk.operation import Operation, parse, with_params


@pytest.mark.parametrize(
    ("text", "operation"),
    [
        ("POST /create", Operation("POST", "/create")),
        ("/orders?a=%20b", Operation("GET", "/orders?a=%20b")),
        ("patch   /a", Operation("PATCH", "/a")),
    ],
)
def test_operations(text: str, operation: Operation) -> None:
    assert parse(text) == operation


@pytest.mark.parametrize(
    "text", ["", "POST", "POST create", "POST /a b", "/ü", "/a#b", "POST /a\n", "PO ST /a", "P-T /a"]
)
def test_what_is_no_operation(text: str) -> None:
    with pytest.raises(ValueError, match="is not a method and a path"):
        parse(text)


def test_params_are_written_as_handlers_read_them() -> None:
    params = {"id": "../b", "after": timedelta(days=2), "since": datetime(2026, 1, 1, tzinfo=UTC), "all": True}
    found = with_params("/orders/{id}", params)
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
def test_params_that_a_url_cannot_have(params: dict[str, Any], error: type[Exception]) -> None:
    with pytest.raises(error):
        with_params("/orders/{id}", params)
