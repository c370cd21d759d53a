"""A pod's probes and calls while the broker or the registry is unavailable, also if the pod starts meanwhile."""

import asyncio
from typing import Literal

import pytest

from meshq.core.registry.route_policy import Policy
from meshq.interfaces import BrokerState
from tests.support.harness import Harness, Pod
from tests.support.harness.faults import BrokerProxy

LOOKUP_QUEUE_SECONDS = 20
"""Enough time for running instances to detect a registry outage and start replying to route lookups."""


async def start_in_outage(harness: Harness, service: str, version: str = "1.0.0", **settings: str) -> Pod:
    pod = harness.create(service, version, **settings)
    pod.app.respond_with(200)
    await pod.app.start()
    await pod.start()
    await harness.settle()
    return pod


async def probe(pod: Pod) -> list[int]:
    return [(await pod.admin(f"GET {path}")).status for path in ("/startupz", "/readyz/pod", "/readyz")]


@pytest.mark.parametrize("server", ["broker", "registry"])
async def test_outage_delays_a_new_pod_by_20_seconds_and_makes_no_pod_unready(
    harness: Harness, server: Literal["broker", "registry"]
) -> None:
    running = await harness.start("orders")
    assert await probe(running) == [200, 200, 200]

    with harness.faults.outage(server):
        new = await start_in_outage(harness, "billing", MESHQ_SUBSCRIBE="paid:payments.settled@1=/paid")
        assert (await new.admin("GET /startupz")).status == 503
        await asyncio.sleep(20)
        assert await probe(new) == [200, 200, 503]
        assert (await probe(running))[:2] == [200, 200]

        await running.api("POST /v1/self/drain")
        new.app.stop()
        await asyncio.sleep(10)
        assert [(await pod.admin("GET /readyz/pod")).status for pod in (running, new)] == [503, 503]


async def test_rejected_login_keeps_only_a_pod_that_was_never_ready_unready(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    running, new = await harness.start("orders"), await harness.start("orders")
    assert await probe(running) == [200, 200, 200]

    with monkeypatch.context() as patch:  # the embedded broker has no passwords
        patch.setattr(
            BrokerProxy, "state", BrokerState(False, False, "wrong password", is_rejected=True), raising=False
        )
        await asyncio.sleep(20)
        assert (await probe(running), await probe(new)) == ([200, 200, 503], [200, 503, 503])

    assert await probe(new) == [200, 200, 200]


async def test_caller_without_a_snapshot_follows_the_route_policy_of_the_called_service(harness: Harness) -> None:
    old = await harness.start("orders")
    canary = await harness.start("orders", "2.0.0")
    old.app.respond_with(200)
    await harness.registry.put_policy("orders", Policy("orders", weights={1: 100, 2: 0}, allow=frozenset({"batch"})))
    await harness.sync()

    with harness.faults.outage("registry"):
        await start_in_outage(harness, "orders", "3.0.0")
        await asyncio.sleep(LOOKUP_QUEUE_SECONDS)
        batch, stranger = await start_in_outage(harness, "batch"), await start_in_outage(harness, "stranger")

        responses = await asyncio.gather(*(batch.call("orders") for _ in range(5)))
        assert [response.status for response in responses] == [200] * 5
        await batch.send("orders")
        await harness.settle()
        assert (len(old.app.requests), canary.app.requests) == (6, [])
        assert (await stranger.call("orders")).error == "denied"
        assert (await batch.call("nobody")).error == "unavailable"
    await asyncio.sleep(20)

    assert [stats for stats in await harness.list_queues() if "lookup" in stats.queue] == []


@pytest.mark.parametrize(("versions", "status"), [(["2.0.0", "2.1.0"], 200), (["1.0.0", "2.0.0"], 503)])
async def test_service_without_any_snapshot_gets_unversioned_calls_only_if_one_major_version_runs(
    harness: Harness, versions: list[str], status: int
) -> None:
    with harness.faults.outage("registry"):
        for version in versions:
            await start_in_outage(harness, "orders", version)
        await asyncio.sleep(LOOKUP_QUEUE_SECONDS)
        batch = await start_in_outage(harness, "batch")

        assert (await batch.call("orders")).status == status
