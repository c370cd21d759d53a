"""Who gets which event, as an operator sees it, and subscriptions taken off that nobody consumes."""

import asyncio

import pytest

from meshq.core import topology
from meshq.core.instances import State
from meshq.core.known_subscriptions import Known
from meshq.core.subscription_parsing import parse_short
from tests.support.control import (
    declare,
    publish,
    register,
)
from tests.support.harness import Harness

SETTLED = parse_short("settled:payments.settled@1=/on/settled")
PAID = parse_short("paid:payments.settled@1=/on/paid")
EVENT = "payments.settled.v1"


async def renamed(harness: Harness) -> None:
    """`settled` is now `paid`, and two events came since."""
    await register(harness, "orders", "a")
    await harness.registry.subscriptions("orders", [Known(1, each, False) for each in (SETTLED, PAID)])
    await declare(harness, topology.shared())
    for each in (SETTLED, PAID):
        await declare(harness, topology.subscription("orders.v1", each.name, EVENT))
    (await harness.broker_client()).subscribe(
        topology.subscription_queue("orders.v1", "paid"), 9, lambda delivery: delivery.ack()
    )
    for _ in range(2):
        await publish(harness, f"{EVENT}.0", topology.EVENTS)
    await asyncio.sleep(0)


@pytest.mark.parametrize("listing", [True, False])
async def test_what_nobody_consumes_stands_out_and_is_removed(harness: Harness, listing: bool) -> None:
    if not listing:
        harness.faults.outage("statistics")
    await renamed(harness)
    rows = (await harness.control("GET /v1/subscriptions")).json()
    of_paid = {
        "service": "orders", "topic": "orders.v1", "name": "paid", "event": "payments.settled@1", "mode": "shared",
        "path": "/on/paid", "ready": 0, "consumers": 1, "state": "active",
    }  # fmt: skip
    of_settled = {"name": "settled", "path": "/on/settled", "ready": 2, "consumers": 0, "state": "abandoned"}
    assert rows == [of_paid, of_paid | of_settled]
    shown = await harness.cli("subscriptions", "orders")
    assert "no service consumes it: meshq subscriptions remove orders settled" in shown.out
    assert (await harness.cli("subscriptions", "remove", "orders", "paid")).code == 1
    unknown = await harness.cli("subscriptions", "remove", "orders", "x")
    assert (unknown.code, "it has: paid, settled" in unknown.err) == (1, True)
    looked = await harness.cli("subscriptions", "remove", "orders", "settled", "--dry-run")
    assert (looked.code, looked.out) == (0, "settled of orders would be removed; 2 events dropped\n")
    removed = await harness.cli("subscriptions", "remove", "orders", "settled")
    assert (removed.code, removed.out) == (0, "settled of orders is removed; 2 events dropped\n")
    assert (await harness.control("GET /v1/subscriptions?service=orders")).json() == [of_paid]


async def test_what_an_instance_has_that_takes_nothing_now_waits_for_it(harness: Harness) -> None:
    await register(harness, "orders", "a", state=State.UNHEALTHY)
    await harness.registry.subscriptions("orders", [Known(1, SETTLED, False)])
    await declare(harness, topology.shared())
    await declare(harness, topology.subscription("orders.v1", "settled", EVENT))
    await declare(harness, topology.subscription("billing.v1", "old", EVENT))
    rows = (await harness.control("GET /v1/subscriptions")).json()
    assert [(row["name"], row["event"], row["state"]) for row in rows] == [
        ("settled", "payments.settled@1", "waiting"),
        ("old", None, "waiting"),
    ]
    assert (await harness.control("DELETE /v1/subscriptions/orders/settled")).status == 409
    assert (await harness.control("DELETE /v1/subscriptions/billing/old")).status == 200
    assert (await harness.control("DELETE /v1/subscriptions/orders/settled", csrf=False)).status == 403
