"""`meshq gc`: only empty, unused queues of services that the registry does not know go."""

import json

import pytest

from meshq.cli.commands import cleanup as command
from meshq.core.names import Version
from meshq.core.protocol import topology
from meshq.core.registry.instances import Instance, State
from tests.support.control import (
    declare,
    existing_queues,
    publish,
    register,
)
from tests.support.harness import Harness
from tests.support.subscriptions import subscription_topology

GONE = ["meshq.billing.results", *(f"meshq.billing.v1.{kind}" for kind in ("call", "dead", "work"))]


async def test_queues_of_services_that_are_gone(harness: Harness) -> None:
    asleep = await register(harness, "orders", "host-a", "2.0.0")
    await harness.registry.deregister("orders", "host-a", asleep)
    billing = topology.service("billing.v1") + topology.results("billing")
    await declare(harness, topology.shared() + topology.service("orders.v2") + billing)
    await publish(harness, "billing.v1.work")
    shown = await harness.cli("gc", "--dry-run", "-o", "json")
    assert {row["queue"]: row["outcome"] for row in shown.json()} == {
        queue: "kept" if queue.endswith("work") else "deleted" for queue in GONE
    }
    assert await existing_queues(harness, *GONE) == GONE
    done = await harness.cli("gc")
    assert done.code == 0
    assert "it has 1 message" in done.out
    assert await existing_queues(harness, *GONE, "meshq.orders.v2.call") == [
        "meshq.billing.v1.work",
        "meshq.orders.v2.call",
    ]
    assert (await harness.control("POST /v1/gc", csrf=False)).status == 403
    assert (await harness.control("POST /v1/gc")).status == 400, "nobody named a queue"


async def test_without_a_list_of_queues_nothing_goes(harness: Harness) -> None:
    harness.faults.outage("statistics")
    done = await harness.cli("gc")
    assert (done.code, "MESHQ_MANAGEMENT_URL" in done.err) == (69, True)


async def test_an_app_that_only_calls_out_gets_results_and_has_dead_letters(harness: Harness) -> None:
    """Of one that has stopped the registry knows nothing, and results may still come for it."""
    await register(harness, "orders", "host-a", "2.0.0")
    await harness.registry.register(Instance("shop", "host-s", Version(1, 0, 0), (), State.READY))
    queues = topology.shared()
    for service in ("shop", "nightly"):
        queues += topology.dead(f"{service}.v1") + topology.results(service)
    await declare(harness, queues)
    shown = await harness.cli("gc", "--dry-run", "-o", "json")
    assert [row["queue"] for row in shown.json()] == ["meshq.nightly.v1.dead"]


@pytest.mark.parametrize("knows_some", [False, True])
async def test_nothing_goes_where_the_registry_does_not_know_who_runs(harness: Harness, knows_some: bool) -> None:
    await declare(harness, topology.shared() + topology.service("billing.v1"))
    if knows_some:
        await register(harness, "orders", "host-a")
        (await harness.broker_client()).subscribe("meshq.billing.v1.call", 1, lambda _: None)
    done = await harness.cli("gc")
    assert (done.code, "MESHQ_MESH" in done.err) == (1, True)
    assert await existing_queues(harness, "meshq.billing.v1.work") == ["meshq.billing.v1.work"]


async def test_a_subscription_goes_only_by_force(harness: Harness) -> None:
    """Its service may sleep, and a registry that lost everything does not know that."""
    queue = topology.subscription_queue("billing", "settled", "payments.settled.v1")
    await register(harness, "orders", "host-a")
    settled = subscription_topology("billing", "settled", "payments.settled.v1")
    await declare(harness, topology.shared() + topology.service("billing.v1") + settled)
    done = await harness.cli("gc")
    assert (done.code, "--force deletes it" in done.out) == (0, True)
    assert await existing_queues(harness, queue, "meshq.billing.v1.work") == [queue]
    shown = await harness.cli("gc", "--force", "--dry-run", "-o", "json")
    assert [(row["queue"], row["outcome"]) for row in shown.json()] == [(queue, "deleted")]
    assert await existing_queues(harness, queue) == [queue]
    await harness.cli("gc", "--force")
    assert await existing_queues(harness, queue) == []


async def test_only_the_version_queue_of_an_unknown_version_is_garbage(harness: Harness) -> None:
    await register(harness, "orders", "host-a", "2.0.0")
    queue = topology.subscription_queue("orders", "settled", "payments.settled.v1")
    retired, current = (topology.version_queue(queue, major) for major in (1, 2))
    await declare(harness, sum(map(topology.subscription, (queue, retired, current)), topology.shared()))

    assert (await harness.cli("gc", "--force")).code == 0

    assert await existing_queues(harness, queue, retired, current) == [queue, current]


async def test_at_a_terminal_the_question_is_no_part_of_the_json(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Terminal:
        def isatty(self) -> bool:
            return True

    monkeypatch.setattr(command, "sys", type("sys", (), {"stdin": Terminal()}))
    await register(harness, "orders", "host-a")
    await declare(harness, topology.shared() + topology.dead("billing.v1"))
    done = await harness.cli("gc", "-o", "json", stdin="n\n")
    assert (done.code, "delete 1 queue?" in done.err) == (1, True)
    assert await existing_queues(harness, "meshq.billing.v1.dead") == ["meshq.billing.v1.dead"]
    done = await harness.cli("gc", "-o", "json", stdin="y\n")
    typed, _, result = done.out.partition("\n")  # the runner repeats the answer on standard output
    assert (typed.strip(), [row["outcome"] for row in json.loads(result)]) == ("y", ["deleted"])
    assert "meshq.billing.v1.dead" in done.err
