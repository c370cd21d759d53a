"""An instance's own pause, and an operator's pause and drain commands."""

import asyncio
from datetime import datetime
from typing import Any

import pytest

from tests.support.harness import Harness, Pod


async def state(pod: Pod) -> str:
    return str((await pod.status())["state"])


async def registration(harness: Harness) -> dict[str, Any]:
    await harness.sync()
    return dict((await harness.control("GET /v1/instances/orders-1")).json())


async def pause(harness: Harness, pod: Pod, by: str, **body: str) -> None:
    if by == "self":
        response = await pod.api("POST /v1/self/pause", json=body)
    else:
        response = await harness.control(f"POST /v1/instances/{pod.instance}/pause", json=body)
    assert response.status < 300
    await harness.sync()


async def resume(harness: Harness, pod: Pod, by: str) -> None:
    if by == "self":
        response = await pod.api("POST /v1/self/resume")
    else:
        response = await harness.control(f"POST /v1/instances/{pod.instance}/resume")
    assert response.status < 300
    await harness.sync()


@pytest.mark.parametrize("by", ["self", "operator"])
async def test_paused_instance_takes_no_messages_until_it_is_resumed(harness: Harness, by: str) -> None:
    orders = await harness.start("orders")
    checkout = await harness.start_client("checkout")
    await pause(harness, orders, by, reason="migration")
    await checkout.send("orders")
    checkout.call("orders")
    await asyncio.sleep(10)

    assert orders.app.requests == []
    assert (await orders.status())["consuming"] is False
    assert await orders.metric("meshq_paused") == 1
    for view in (await orders.status(), await registration(harness)):
        assert (view["state"], view["pause"]) == ("paused", {"reason": "migration", "until": None, "by": by})

    await resume(harness, orders, by)
    await orders.app.next_requests(2)
    assert await orders.metric("meshq_paused") == 0
    for view in (await orders.status(), await registration(harness)):
        assert (view["state"], view.get("pause")) == ("ready", None)


@pytest.mark.parametrize("by", ["self", "operator"])
async def test_timed_pause_ends_on_time_during_a_registry_outage(harness: Harness, by: str) -> None:
    orders = await harness.start("orders")
    end = harness.now + 20, harness.now_ms / 1000 + 20
    await pause(harness, orders, by, **{"for": "20s"})
    for view in (await orders.status(), await registration(harness)):
        assert datetime.fromisoformat(view["pause"]["until"]).timestamp() == pytest.approx(end[1], abs=0.01)

    harness.faults.outage("registry")
    await asyncio.sleep(end[0] - 0.1 - harness.now)
    assert await state(orders) == "paused"
    await asyncio.sleep(0.2)
    assert await state(orders) == "ready"


async def test_expired_operator_pause_in_a_stale_snapshot_is_ignored(harness: Harness) -> None:
    orders = await harness.start("orders")
    await pause(harness, orders, "operator", **{"for": "2s"})
    await orders.api("PATCH /v1/self", json={"metadata": {"zone": "a"}})
    await asyncio.sleep(3)
    harness.faults.outage("registry")
    await asyncio.sleep(6)

    assert await state(orders) == "ready"


async def test_new_pause_replaces_the_expiry_time_of_the_previous_pause(harness: Harness) -> None:
    orders = await harness.start("orders")
    await pause(harness, orders, "self", **{"for": "5s"})
    await pause(harness, orders, "self", **{"for": "1m"})
    await asyncio.sleep(10)
    assert await state(orders) == "paused"

    await pause(harness, orders, "self", **{"for": "1s"})
    await asyncio.sleep(1.1)
    assert await state(orders) == "ready"


async def test_mesh_time_jump_does_not_end_self_initiated_pause(harness: Harness) -> None:
    orders = await harness.start("orders")
    await pause(harness, orders, "self", **{"for": "20s"})
    harness.clock.synchronize(harness.now_ms + 3_600_000)
    await asyncio.sleep(19)

    assert await state(orders) == "paused"


async def test_application_cannot_end_an_operator_pause(harness: Harness) -> None:
    orders = await harness.start("orders")
    await pause(harness, orders, "self", reason="migration")
    await pause(harness, orders, "operator", reason="incident")
    assert (await orders.status())["pause"]["by"] == "operator"

    response = await orders.api("POST /v1/self/resume")

    assert (response.status, response.error) == (403, "denied")
    assert "incident" in response.json()["detail"]
    assert "meshq resume orders-1" in response.json()["detail"]
    assert await state(orders) == "paused"
    await resume(harness, orders, "operator")
    assert await state(orders) == "ready", "the rejected request has ended the application's own pause"


async def test_operator_resume_does_not_end_self_initiated_pause(harness: Harness) -> None:
    orders = await harness.start("orders")
    await pause(harness, orders, "self")
    await pause(harness, orders, "operator")
    await resume(harness, orders, "operator")

    assert (await orders.status())["pause"] == {"reason": "", "until": None, "by": "self"}


async def test_instance_that_became_unhealthy_during_a_pause_does_not_consume_afterwards(harness: Harness) -> None:
    orders = await harness.start("orders")
    await pause(harness, orders, "self")
    orders.app.stop()
    await asyncio.sleep(6)
    assert await state(orders) == "paused"

    await resume(harness, orders, "self")
    assert (await state(orders), (await registration(harness))["state"]) == ("unhealthy", "unhealthy")
    assert not (await orders.status())["consuming"]


async def test_resumed_instance_without_an_application_consumes_nothing(harness: Harness) -> None:
    checkout = await harness.start_client("checkout")
    await pause(harness, checkout, "self")
    await resume(harness, checkout, "self")

    self_status = await checkout.status()
    assert (self_status["state"], self_status["consuming"]) == ("ready", False)


async def test_operator_pause_is_restored_after_registry_data_loss(harness: Harness) -> None:
    orders = await harness.start("orders")
    await pause(harness, orders, "operator", reason="incident")

    with harness.faults.outage("registry", method="register"):
        harness.faults.lose_registry_data()
        await asyncio.sleep(20)  # the snapshot no longer contains the instance
        assert await state(orders) == "paused"
    await asyncio.sleep(7)

    assert await state(orders) == "paused"
    assert (await registration(harness))["pause"] == {"reason": "incident", "until": None, "by": "operator"}


async def test_service_pause_is_restored_after_registry_data_loss_and_ends_on_time(harness: Harness) -> None:
    orders = await harness.start("orders")
    await harness.control("POST /v1/services/orders/pause", json={"for": "1m"})
    await harness.sync()

    harness.faults.lose_registry_data()
    await asyncio.sleep(30)
    assert (await state(orders), (await registration(harness))["pause"]["address"]) == ("paused", "orders")
    await asyncio.sleep(31)
    assert (await state(orders), (await registration(harness))["state"]) == ("ready", "ready")


async def test_restarted_instance_inherits_an_operator_pause_but_not_a_drain(harness: Harness) -> None:
    old = await harness.start("orders")
    await pause(harness, old, "operator")
    await harness.control("POST /v1/instances/orders-1/drain")
    await harness.sync()
    assert (await state(old), (await old.status())["commands"]["drain"]) == ("draining", True)
    await old.kill()

    new = harness.create("orders", MESHQ_INSTANCE="orders-1")
    await new.app.start()
    with harness.faults.outage("registry", new, method="register"):  # it first sees the old process's commands
        await new.start()
        await asyncio.sleep(1)
    await harness.until(new.is_ready)
    await harness.sync()

    assert (await state(new), (await new.status())["commands"]["drain"]) == ("paused", False)
