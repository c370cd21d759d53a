"""The application's health: probe intervals, thresholds, refused connections and 429."""

import asyncio
from datetime import datetime
from itertools import pairwise

import pytest

from tests.support.harness import Harness, Pod


async def respond_to_probes(harness: Harness, pod: Pod, *statuses: int) -> None:
    for status in statuses:
        pod.app.health_status, count = status, len(pod.app.probes)
        for _ in range(50):
            await asyncio.sleep(0.125)
            if len(pod.app.probes) > count:
                break
        await harness.settle()
        assert len(pod.app.probes) == count + 1


def probe_intervals(pod: Pod) -> list[float]:
    return [round(second.received_at - first.received_at, 2) for first, second in pairwise(pod.app.probes)]


async def states(harness: Harness, pod: Pod) -> tuple[str, str]:
    """Return the instance's state according to its sidecar and according to the registry."""
    return (await pod.status())["state"], (await harness.control(f"GET /v1/instances/{pod.instance}")).json()["state"]


async def test_instance_is_starting_until_the_first_successful_probe(harness: Harness) -> None:
    orders = harness.create("orders", MESHQ_APP_HEALTH="/healthz")
    orders.app.health_status = 500
    await orders.app.start()
    await orders.start()
    await harness.settle()
    await respond_to_probes(harness, orders, 500, 500, 500, 503)

    assert await states(harness, orders) == ("starting", "starting")
    readiness = await orders.admin("GET /readyz")
    assert readiness.status == 503
    assert "503" in readiness.json()["checks"]["app"]
    assert (await orders.metric("meshq_app_ready"), (await orders.status())["consuming"]) == (0, False)

    await respond_to_probes(harness, orders, 200, 200)
    assert await states(harness, orders) == ("ready", "ready")
    assert await orders.is_ready()
    assert await orders.metric("meshq_app_ready") == 1
    assert probe_intervals(orders) == [0.25] * 5 + [5]


async def test_third_consecutive_failed_probe_makes_the_instance_unhealthy(harness: Harness) -> None:
    orders = await harness.start("orders", MESHQ_APP_HEALTH="/healthz")
    checkout = await harness.start_client("checkout")

    await respond_to_probes(harness, orders, 500, 500, 200, 500, 500)
    assert await states(harness, orders) == ("ready", "ready")
    await respond_to_probes(harness, orders, 500)
    assert await states(harness, orders) == ("unhealthy", "unhealthy")
    assert not await orders.is_ready()

    await checkout.send("orders")
    checkout.call("orders")
    await respond_to_probes(harness, orders, 500)
    assert orders.app.requests == []

    await respond_to_probes(harness, orders, 200)
    assert await states(harness, orders) == ("ready", "ready")
    assert len(orders.app.requests) == 2
    assert probe_intervals(orders) == [5, 0.25, 0.25, 5, 0.25, 0.25, 0.25, 0.25]


async def test_refused_connection_makes_the_instance_unhealthy_without_further_probes(harness: Harness) -> None:
    orders = await harness.start("orders")
    checkout = await harness.start_client("checkout")
    orders.app.stop()

    await checkout.send("orders")
    await asyncio.sleep(0.1)
    assert await states(harness, orders) == ("unhealthy", "unhealthy")

    await orders.app.start()
    await asyncio.sleep(0.25)
    assert await states(harness, orders) == ("ready", "ready")
    assert [request.attempt for request in orders.app.requests] == [1]


async def test_probe_status_429_halves_the_capacity_and_successful_probes_restore_it(harness: Harness) -> None:
    orders = await harness.start("orders", MESHQ_APP_HEALTH="/healthz", MESHQ_APP_CONCURRENCY="4")

    capacities = []
    for status in (429, 429, 429, 500, 200, 200, 200, 200):
        await respond_to_probes(harness, orders, status)
        self_status = await orders.status()
        assert self_status["state"] == "ready"
        capacities.append(self_status["capacity"])

    assert capacities == [2, 1, 1, 1, 2, 3, 4, 4]
    assert probe_intervals(orders) == [5, 1, 1, 1, 0.25, 1, 1, 5]


async def test_registry_has_the_reason_and_start_time_of_an_unhealthy_state(harness: Harness) -> None:
    orders = await harness.start("orders", MESHQ_APP_HEALTH="/healthz")
    await respond_to_probes(harness, orders, 503, 503, 503)
    failed_at_ms = harness.now_ms
    await orders.api("PATCH /v1/self", json={"metadata": {"zone": "a"}})
    await asyncio.sleep(12)

    error = (await harness.control("GET /v1/instances/orders-1")).json()["error"]
    assert "503" in error["reason"]
    assert datetime.fromisoformat(error["since"]).timestamp() == pytest.approx(failed_at_ms / 1000, abs=0.2)


async def test_service_enters_panic_mode_while_all_instances_are_unhealthy(harness: Harness) -> None:
    first, second = [await harness.start("orders", MESHQ_APP_HEALTH="/healthz") for _ in range(2)]

    panics = []
    for pod, status in ((first, 500), (second, 500), (first, 200)):
        pod.app.health_status = status
        await asyncio.sleep(7)
        await first.api("PATCH /v1/self", json={"metadata": {"step": str(len(panics))}})  # one more snapshot
        await harness.sync()
        panics.append(await second.metric("meshq_service_panic"))

    assert panics == [0, 1, 0]
    assert sum(record.levelname == "ERROR" for record in harness.logs) == 2, "once by each sidecar"
