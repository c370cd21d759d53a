"""Event handlers and upgrades."""

from functools import partial
from typing import Annotated, Any

import pytest
from fastapi import Depends, FastAPI
from fastapi.testclient import TestClient
from openapi_spec_validator import validate
from pydantic import BaseModel, Field

from meshq import AppError, Context, Problem, Service
from meshq.testing import TestMesh


class V1(BaseModel):
    cents: int


class V3(BaseModel):
    amount: float


def with_upgrades(seen: list[Any]) -> Service:
    orders = Service("orders")

    @orders.upgrade("payments.settled", 2, 3)
    def to_model(ctx: Context, old: dict[str, float]) -> V3:
        return V3(**old)

    @orders.on("payments.settled@3", mode="ordered")
    async def settled(event: V3, ctx: Context, currency: Annotated[str, Depends(lambda: "EUR")]) -> None:
        seen.append((ctx.topic, event, currency))

    @orders.upgrade("payments.settled", 1, 2)
    async def to_amount(old: V1) -> dict[str, float]:
        return {"amount": old.cents / 100}

    return orders


async def test_events_of_older_major_version_are_upgraded_before_reaching_handler() -> None:
    seen: list[Any] = []
    async with TestMesh() as mesh:
        await mesh.serve(with_upgrades(seen))
        for major, data in ((1, {"cents": 150}), (2, {"amount": 1.5}), (3, {"amount": 1.5}), (1, {"cents": "many"})):
            await mesh.client("shop").publish(f"payments.settled@{major}", data)
            await mesh.settle()
        assert [each.status for each in mesh.dead_letters("orders")] == [422]
    assert seen == [(f"payments.settled.v{major}", V3(amount=1.5), "EUR") for major in (1, 2, 3)]


def test_openapi_document_has_event_schema_for_each_major_version() -> None:
    document = with_upgrades([]).openapi()
    validate(document)
    schemas = {
        item["post"]["summary"]: item["post"]["requestBody"]["content"]["application/json"]["schema"].get("$ref")
        for item in document["paths"].values()
    }
    assert schemas == {
        "payments.settled@1": "#/components/schemas/V1",
        "payments.settled@2": None,
        "payments.settled@3": "#/components/schemas/V3",
    }


def test_shortest_chain_of_event_upgrade_functions_is_used() -> None:
    orders, seen = Service("orders"), list[str]()
    orders.on("a.b@4")(lambda event: seen.append(event))
    for old, new in [(1, 2), (2, 3), (3, 4), (1, 3), (2, 9)]:
        orders.upgrade("a.b", old, new)(lambda event, new=new: f"{event}>{new}")
    TestClient(orders).post("/.meshq/on/a-b-v1", json="1")
    assert seen == ["1>3>4"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "kind"), [("tea", str), (7, int), (b"\xff", bytes), ([1], list[int]), ([1], Any), (None, Any)]
)
async def test_event_parameter_of_any_type_is_read_from_request_body(data: Any, kind: Any) -> None:
    orders, seen = Service("orders"), list[Any]()

    @orders.on("a.b")
    def handle(event: kind) -> None:
        seen.append(event)

    async with TestMesh() as mesh:
        await mesh.serve(orders)
        await mesh.client("shop").publish("a.b", data)
        await mesh.settle()
    assert seen == [data]


@pytest.mark.parametrize(("body", "status"), [(b'{"cents": 1}', 204), (b"{", 422), (b"\xff", 422)])
def test_event_model_is_parsed_from_json_regardless_of_content_type(body: bytes, status: int) -> None:
    orders = Service("orders")

    @orders.on("a.b")
    async def handle(event: V1) -> None: ...

    headers = {"Content-Type": "application/octet-stream"}
    assert TestClient(orders).post("/.meshq/on/a-b-v1", content=body, headers=headers).status_code == status


def test_default_subscription_name_is_derived_from_event_and_mode() -> None:
    orders = Service("orders")
    for options in ({}, {}, {"mode": "exclusive", "filter": {"ce-type": "x"}}):
        orders.on("a.b", **options)(lambda: None)  # type: ignore[arg-type]
    orders.on("a.*@2", name="all", mode="replay", start=0)(lambda: None)
    declarations = {name: each.declaration() for name, each in orders.subscriptions.items()}
    assert sorted(declarations) == ["a-b-v1", "a-b-v1-2", "a-b-v1-exclusive", "all"]
    assert declarations["a-b-v1-exclusive"]["filter"] == {"ce-type": "x"}
    assert declarations["all"] == {"events": "a.*@2", "path": "/.meshq/on/all", "mode": "replay", "from": 0}


def test_event_for_an_unknown_subscription_name_is_dispatched_by_its_topic() -> None:
    orders, seen = Service("orders"), list[str]()
    orders.post("/{anything:path}")(lambda anything: seen.append("catch-all"))
    orders.on("payments.settled")(lambda: seen.append("settled"))
    orders.on("refunds.made", name="refunds")(lambda: seen.append("refund"))

    def deliver(name: str, topic: str) -> int:
        return TestClient(orders).post(f"/.meshq/on/{name}", headers={"Meshq-Topic": topic}).status_code

    assert deliver("refunds", "refunds.made.v1") == 204
    assert deliver("old-name", "payments.settled.v1") == 204
    assert deliver("refunds", "refunds.refused.v1") == 204  # the subscription used to have a wider pattern
    assert deliver("old-name", "refunds.refused.v1") == 404
    assert seen == ["refund", "settled"]


def test_invalid_event_handler_and_upgrade_declarations_are_rejected() -> None:
    orders = Service("orders")
    orders.on("a.b", name="mine")(lambda: None)
    with pytest.raises(ValueError, match="two subscriptions are named 'mine'"):
        orders.on("a.c", name="mine")(lambda: None)
    with pytest.raises(TypeError, match="only one of the parameters first, second can receive the event"):
        orders.on("a.c")(lambda first, second: None)
    with pytest.raises(ValueError, match="Mode"):
        orders.on("a.b", mode="sometimes")  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="A b"):
        orders.on("A b")
    with pytest.raises(ValueError, match="must go to a higher major version"):
        orders.upgrade("a.b", 2, 2)
    assert list(orders.subscriptions) == ["mine"]


async def test_call_to_an_event_handler_path_is_denied_despite_a_forged_event_header() -> None:
    orders, seen = Service("orders"), list[Any]()
    orders.on("#", name="all")(lambda event: seen.append(event))
    async with TestMesh() as mesh:
        await mesh.serve(orders)
        with pytest.raises(AppError, match="denied"):
            await mesh.client("shop").call("orders", "POST /.meshq/on/all", {}, headers={"Meshq-Event": "1"})
    assert seen == []


def test_catch_all_route_of_mounted_service_does_not_receive_unhandled_event() -> None:
    orders, outer = Service("orders"), FastAPI()
    orders.post("/{anything:path}")(lambda anything: None)
    outer.mount("/orders", orders)
    assert TestClient(outer).post("/orders/.meshq/on/removed").status_code == 404


def test_bound_arguments_and_parameter_defaults_of_an_event_handler_are_preserved() -> None:
    orders, seen = Service("orders"), list[Any]()

    async def store(event: V1, into: list[Any]) -> None:
        into.append(event)

    def optional(event: str | None = None) -> None:
        seen.append(event)

    orders.on("a.partial")(partial(store, into=seen))
    orders.on("a.default")(lambda event, into=seen: into.append(event))
    orders.on("a.optional")(optional)
    for name, data in (("partial", {"cents": 1}), ("default", 2), ("optional", "three")):
        TestClient(orders).post(f"/.meshq/on/a-{name}-v1", json=data)
    assert seen == [V1(cents=1), 2, "three"]


def test_validation_constraints_on_scalar_event_parameter_are_enforced() -> None:
    orders = Service("orders")

    @orders.on("a.b")
    def handle(cents: Annotated[int, Field(gt=0)]) -> OnlyForTypeCheckers: ...  # type: ignore[name-defined]  # noqa: F821

    assert [TestClient(orders).post("/.meshq/on/a-b-v1", json=cents).status_code for cents in (1, -1)] == [204, 422]


def test_event_type_may_be_a_recursive_alias() -> None:
    orders = Service("orders")
    type Tree = list[Tree]

    @orders.on("a.tree")
    def handle_tree(event: Tree) -> None: ...

    assert TestClient(orders).post("/.meshq/on/a-tree-v1", json=[[], [[]]]).status_code == 204


def test_event_handler_fails_if_it_returns_an_exception_or_a_callable() -> None:
    orders, results = Service("orders"), [True, {"rows": 1}, object(), Problem("sold-out", status=409), print]
    orders.on("a.b")(lambda index: results[index])
    client = TestClient(orders, raise_server_exceptions=False)
    statuses = [client.post("/.meshq/on/a-b-v1", json=index).status_code for index in range(len(results))]
    assert statuses == [204, 204, 204, 409, 500]
