"""`meshq gc`: only empty, unused queues of services that the registry does not know go."""

import json

import pytest

from meshq.cli import removing as command
from meshq.core import topology
from meshq.core.instances import Instance, State
from meshq.core.names import Version
from tests.support.rigs.control_mesh import ControlMesh, told

GONE = ["meshq.billing.results", *(f"meshq.billing.v1.{kind}" for kind in ("call", "dead", "work"))]


def test_queues_of_services_that_are_gone() -> None:
    async def story(mesh: ControlMesh) -> None:
        asleep = mesh.register("orders", "host-a", "2.0.0")
        mesh.registry.deregister("orders", "host-a", asleep)
        billing = topology.service("billing.v1") + topology.results("billing")
        await mesh.client.declare(topology.shared() + topology.service("orders.v2") + billing)
        await mesh.put("billing.v1.work")
        shown = await mesh.meshq("gc", "--dry-run", "-o", "json")
        assert {row["queue"]: row["outcome"] for row in shown.json} == {
            queue: "kept" if queue.endswith("work") else "deleted" for queue in GONE
        }
        assert await mesh.queues(*GONE) == GONE
        done = await mesh.meshq("gc")
        assert done.code == 0
        assert "it has 1 message" in done.out
        assert await mesh.queues(*GONE, "meshq.orders.v2.call") == ["meshq.billing.v1.work", "meshq.orders.v2.call"]
        assert (await mesh.ask("POST", "/v1/gc")).status == 403
        assert (await mesh.change("POST", "/v1/gc")).status == 400, "nobody named a queue"

    told(story)


def test_without_a_list_of_queues_nothing_goes() -> None:
    async def story(mesh: ControlMesh) -> None:
        done = await mesh.meshq("gc")
        assert (done.code, "MESHQ_MANAGEMENT_URL" in done.err) == (69, True)

    told(story, listing=False)


def test_an_app_that_only_calls_out_gets_results_and_has_dead_letters() -> None:
    """Of one that has stopped the registry knows nothing, and results may still come for it."""

    async def story(mesh: ControlMesh) -> None:
        mesh.register("orders", "host-a", "2.0.0")
        mesh.registry.register(Instance("shop", "host-s", Version(1, 0, 0), (), State.READY))
        queues = topology.shared()
        for service in ("shop", "nightly"):
            queues += topology.dead(f"{service}.v1") + topology.results(service)
        await mesh.client.declare(queues)
        shown = await mesh.meshq("gc", "--dry-run", "-o", "json")
        assert [row["queue"] for row in shown.json] == ["meshq.nightly.v1.dead"]

    told(story)


@pytest.mark.parametrize("knows_some", [False, True])
def test_nothing_goes_where_the_registry_does_not_know_who_runs(knows_some: bool) -> None:
    async def story(mesh: ControlMesh) -> None:
        await mesh.client.declare(topology.shared() + topology.service("billing.v1"))
        if knows_some:
            mesh.register("orders", "host-a")
            mesh.client.subscribe("meshq.billing.v1.call", 1, lambda _: None)
        done = await mesh.meshq("gc")
        assert (done.code, "MESHQ_MESH" in done.err) == (1, True)
        assert await mesh.queues("meshq.billing.v1.work") == ["meshq.billing.v1.work"]

    told(story)


def test_a_subscription_goes_only_by_force() -> None:
    """Its service may sleep, and a registry that lost everything does not know that."""
    queue = "meshq.billing.v1.on.settled"

    async def story(mesh: ControlMesh) -> None:
        mesh.register("orders", "host-a")
        settled = topology.subscription("billing.v1", "settled", "payments.settled.v1")
        await mesh.client.declare(topology.shared() + topology.service("billing.v1") + settled)
        done = await mesh.meshq("gc")
        assert (done.code, "--force deletes it" in done.out) == (0, True)
        assert await mesh.queues(queue, "meshq.billing.v1.work") == [queue]
        shown = await mesh.meshq("gc", "--force", "--dry-run", "-o", "json")
        assert [(row["queue"], row["outcome"]) for row in shown.json] == [(queue, "deleted")]
        assert await mesh.queues(queue) == [queue]
        await mesh.meshq("gc", "--force")
        assert await mesh.queues(queue) == []

    told(story)


def test_at_a_terminal_the_question_is_no_part_of_the_json(monkeypatch: pytest.MonkeyPatch) -> None:
    class Terminal:
        def isatty(self) -> bool:
            return True

    monkeypatch.setattr(command, "sys", type("sys", (), {"stdin": Terminal()}))

    async def story(mesh: ControlMesh) -> None:
        mesh.register("orders", "host-a")
        await mesh.client.declare(topology.shared() + topology.dead("billing.v1"))
        done = await mesh.meshq("gc", "-o", "json", stdin="n\n")
        assert (done.code, "delete 1 queue?" in done.err) == (1, True)
        assert await mesh.queues("meshq.billing.v1.dead") == ["meshq.billing.v1.dead"]
        done = await mesh.meshq("gc", "-o", "json", stdin="y\n")
        typed, _, result = done.out.partition("\n")  # the runner repeats the answer on standard output
        assert (typed.strip(), [row["outcome"] for row in json.loads(result)]) == ("y", ["deleted"])
        assert "meshq.billing.v1.dead" in done.err

    told(story)
