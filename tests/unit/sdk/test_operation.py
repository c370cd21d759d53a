"""Typed operations, and the method, path and parameters of a call."""

from datetime import UTC, datetime, timedelta
from typing import Annotated, Any

import pytest
from pydantic import BaseModel, Field, SecretStr

from meshq import AppError, Context, Mesh, Operation, Service, batch
from meshq.sdk.operation import Route, apply_params, parse_operation
from meshq.testing import TestMesh


@pytest.mark.parametrize(
    ("text", "operation"),
    [
        ("POST /create", Route("POST", "/create")),
        ("/orders?a=%20b", Route("GET", "/orders?a=%20b")),
        ("patch   /a", Route("PATCH", "/a")),
    ],
)
def test_operation_is_parsed_into_method_and_path(text: str, operation: Route) -> None:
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
        ({"id": SecretStr("1")}, TypeError),
    ],
)
def test_params_that_cannot_be_url_encoded_raise(params: dict[str, Any], error: type[Exception]) -> None:
    with pytest.raises(error):
        apply_params("/orders/{id}", params)


class Order(BaseModel):
    item: str


async def test_typed_operations_carry_each_kind_of_body_and_result() -> None:
    orders = Service("orders")
    samples: list[tuple[Any, Any]] = [
        (Order, Order(item="tea")),
        (list[Order], [Order(item="tea")]),
        (list[float], []),
        (str, ""),
        (str, '{"é"'),
        (int, 0),
        (bytes, b"\xff\x00"),
    ]

    def echo(body: Any) -> Any:
        return body

    async with TestMesh() as mesh:
        await mesh.serve(orders)
        shop = mesh.client("shop")
        for number, (value_type, value) in enumerate(samples):
            operation: Operation[object, object] = Operation("orders@1", f"POST /{number}", value_type, value_type)
            orders.implement(operation)(echo)
            job = await shop.send(operation, value)
            assert [await shop.call(operation, value), await job.result()] == [value, value]


async def test_typed_handlers_can_have_parameters_constraints_and_batching() -> None:
    orders = Service("orders")
    find = Operation("orders", "GET /orders/{item}", returns=Order)
    note = Operation("orders", "POST /note", body=str)
    measure = Operation("orders", "POST /measure", body=str, returns=int)

    @orders.implement(find)
    async def find_order(item: str, count: int, ctx: Context) -> Order:
        return Order(item=f"{count} {item} for {ctx.caller_claimed}")

    @orders.implement(note)
    async def add_note(text: Annotated[str, Field(max_length=3)]) -> None:
        pass

    @orders.implement(measure)
    @batch(max_size=8)
    def measure_texts(texts: list[str]) -> list[int]:
        return [len(text) for text in texts]

    async with TestMesh() as mesh:
        await mesh.serve(orders)
        shop = mesh.client("shop")
        assert await shop.call(find, params={"item": "tea", "count": 2}) == Order(item="2 tea for shop")
        assert await shop.call(measure, "tea") == 3
        await shop.call(note, "tea")
        with pytest.raises(AppError, match="at most 3"):
            await shop.call(note, "coffee")
    assert "requestBody" in orders.openapi()["paths"]["/note"]["post"]


async def test_misuse_of_an_operation_is_rejected_before_any_call() -> None:
    create = Operation("orders", "POST /create", body=Order)

    def take_two_bodies(order: Order, gift: Order) -> None:
        pass

    with pytest.raises(ValueError, match="another service"):
        Service("billing").implement(create)
    with pytest.raises(TypeError, match="no body for the parameter gift"):
        Service("orders").implement(create)(take_two_bodies)
    with pytest.raises(TypeError, match="second positional argument"):
        await Mesh().call(create, body=Order(item="tea"))  # type: ignore[call-overload]
