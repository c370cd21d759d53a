"""`meshq retire`: refused for each thing that uses the version, and done when nothing does."""

import asyncio
from collections.abc import Collection, Sequence
from typing import cast

import pytest

from meshq.adapters.clock import SystemClock
from meshq.control import retire as retiring
from meshq.control.registry_cache import CurrentPicture
from meshq.control.retire import LEFT, UNKNOWN, Retirement, Retiring, ServiceMajor, of_queues
from meshq.core.protocol import topology
from meshq.core.protocol.topology import Topology
from meshq.core.registry.instances import Load, State
from meshq.core.subscriptions.parser import parse_short
from meshq.interfaces import Broker, BrokerState, QueueStats
from tests.support.control import (
    declare,
    existing_queues,
    get_instance,
    get_service,
    publish,
    register,
    subscribe,
)
from tests.support.harness import Harness
from tests.support.registries import EmbeddedRegistryHub

OLD, NEW = "orders.v1", "orders.v2"
QUEUES = ["meshq.orders.v1.call", "meshq.orders.v1.work", "meshq.orders.v1.dead"]
SETTLED = parse_short("settled:payments.settled=/x")
SETTLED_QUEUE = topology.subscription_queue("orders", "settled", SETTLED.source)
VERSION_QUEUES = [topology.version_queue(SETTLED_QUEUE, major) for major in (1, 2)]


async def ended(harness: Harness) -> None:
    """A service with a version of which nothing is left but queues, and one that lives."""
    generation = await register(harness, "orders", "host-a", "1.4.2")
    await register(harness, "orders", "host-b", "2.0.0")
    await harness.registry.deregister("orders", "host-a", generation)
    await declare(harness, topology.service(OLD) + topology.service(NEW))


async def refused(harness: Harness, *said: tuple[str, str, bool]) -> None:
    """For these kinds and names, forcible or not; and nothing happened."""
    before = await harness.registry.snapshot()
    there = await existing_queues(harness, *QUEUES)
    for method in ("GET", "POST"):
        answer = await harness.control(f"{method} /v1/retire/orders@1")
        assert answer.status == (200 if method == "GET" else 409)
        assert [(each["kind"], each["name"], each["forcible"]) for each in answer.json()["reasons"]] == list(said)
        assert (answer.json()["retired"], answer.json()["retirable"]) == (False, False)
    assert answer.json()["detail"].startswith("orders.v1 is not retired: ")
    for each in answer.json()["reasons"]:
        assert each["detail"] in answer.json()["detail"]
    assert (await harness.registry.snapshot()).services == before.services
    assert await existing_queues(harness, *QUEUES) == there
    ran = await harness.cli("retire", "orders@1")
    assert ran.code == 1
    assert all(each["detail"] in ran.out for each in answer.json()["reasons"])
    assert "orders.v1 is not retired: " in ran.err
    assert (await harness.cli("retire", "orders@1", "--dry-run")).code == 1


async def test_while_an_instance_serves_it(harness: Harness) -> None:
    await ended(harness)
    await register(harness, "orders", "host-c", "1.4.2", State.STARTING)
    await refused(harness, ("instances", "host-c", False))


async def test_while_somebody_consumes_it_who_is_not_in_the_registry(harness: Harness) -> None:
    await ended(harness)
    (await harness.broker_client()).subscribe(topology.call_queue(OLD), 1, lambda _: None)
    await refused(harness, ("instances", "meshq.orders.v1.call", False))


async def test_while_callers_were_seen(harness: Harness) -> None:
    await ended(harness)
    await harness.registry.called("checkout", [OLD, NEW])
    await harness.registry.called("gateway", [NEW])
    await harness.registry.renew(
        "orders", "host-b", (await get_instance(harness, "orders", "host-b")).generation, Load()
    )
    await refused(harness, ("callers", "checkout", True))
    assert (await harness.control("GET /v1/retire/orders@1?quietFor=0s")).json()["retirable"]


async def test_while_messages_wait(harness: Harness) -> None:
    await ended(harness)
    await publish(harness, "orders.v1.work")
    await refused(harness, ("messages", "meshq.orders.v1.work", False))


async def test_while_dead_letters_lie_there(harness: Harness) -> None:
    await ended(harness)
    await publish(harness, topology.dead_queue(OLD), topology.DEAD)
    await refused(harness, ("deadLetters", "meshq.orders.v1.dead", False))


async def test_while_it_has_a_subscription(harness: Harness) -> None:
    await ended(harness)
    await subscribe(harness, "orders", SETTLED, 1)
    await subscribe(harness, "orders", parse_short("by-key:payments.settled=/x:ordered"), 1)
    await refused(harness, ("subscriptions", "by-key", True), ("subscriptions", "settled", True))
    await publish(harness, topology.event_key("payments.settled.v1"), topology.EVENTS)
    answer = (await harness.control("GET /v1/retire/orders@1")).json()
    kept = {(each["kind"], each["name"]): each["forcible"] for each in answer["reasons"]}
    assert kept["messages", SETTLED_QUEUE] is False
    assert kept["subscriptions", "settled"] is False


async def test_subscription_that_another_version_declares_keeps_its_queue_and_events(harness: Harness) -> None:
    await ended(harness)
    await subscribe(harness, "orders", SETTLED, 1, 2)
    await publish(harness, topology.event_key(SETTLED.source), topology.EVENTS)
    (await harness.broker_client()).subscribe(VERSION_QUEUES[1], 1, lambda _: None)

    assert (await harness.cli("retire", "orders@1")).code == 0

    assert await existing_queues(harness, SETTLED_QUEUE, *VERSION_QUEUES) == [SETTLED_QUEUE, VERSION_QUEUES[1]]
    await publish(harness, topology.event_key(SETTLED.source), topology.EVENTS)
    assert await harness.depth(SETTLED_QUEUE) == (2, 0)
    (row,) = (await harness.control("GET /v1/subscriptions")).json()
    assert row["versions"] == [{"major": 2, "share": 1}]


@pytest.mark.parametrize("queue", VERSION_QUEUES, ids=["retired", "remaining"])
async def test_forwarded_events_prevent_retirement(harness: Harness, queue: str) -> None:
    """A service with a single major version consumes no version queue."""
    await ended(harness)
    await subscribe(harness, "orders", SETTLED, 1, 2)
    await publish(harness, topology.delay_key(0, queue), topology.DELAY)

    await refused(harness, ("messages", queue, False))


async def test_while_the_route_policy_sends_calls_to_it(harness: Harness) -> None:
    await ended(harness)
    policy = {"weights": {"1": 10, "2": 90}, "fallback": ["1"], "mirror": {"to": "1", "percent": 1}}
    assert (await harness.control("PUT /v1/routes/orders", json=policy)).status == 200
    await refused(harness, ("policy", "weights", True), ("policy", "mirror", True), ("policy", "fallback", True))
    policy = {"weights": {"1": 0, "2": 100}, "deprecated": {"1": {}}}
    await harness.control("PUT /v1/routes/orders", json=policy)
    assert (await harness.control("GET /v1/retire/orders@1")).json()["retirable"], "it is on its way out"


async def test_everything_that_stands_in_the_way_is_named_at_once(harness: Harness) -> None:
    await ended(harness)
    await register(harness, "orders", "host-c", "1.4.2")
    await harness.registry.called("checkout", [OLD])
    await publish(harness, "orders.v1.call")
    ran = await harness.cli("retire", "orders@1", "--force", "-o", "json")
    assert ran.code == 1
    assert [each["kind"] for each in ran.json()["reasons"]] == ["instances", "callers", "messages"]


async def test_done(harness: Harness) -> None:
    await ended(harness)
    assert "orders.v1 can be retired" in (await harness.cli("retire", "orders@1", "--dry-run")).out
    assert set((await get_service(harness, "orders")).majors) == {1, 2}
    ran = await harness.cli("retire", "orders@1")
    assert (ran.code, ran.err) == (0, "")
    assert ran.out == "orders.v1 is retired; its queues: " + ", ".join(sorted(QUEUES)) + "\n"
    assert set((await get_service(harness, "orders")).majors) == {2}
    assert await existing_queues(harness, *QUEUES) == []
    assert len(await existing_queues(harness, topology.call_queue(NEW), topology.work_queue(NEW))) == 2
    gone = await harness.cli("retire", "orders@1")
    assert (gone.code, gone.err) == (1, "meshq: orders has no v1; it has v2\n")


async def test_force_passes_over_what_loses_nothing(harness: Harness) -> None:
    await ended(harness)
    await harness.registry.called("checkout", [OLD])
    await subscribe(harness, "orders", SETTLED, 1)
    await harness.control("PUT /v1/routes/orders", json={"weights": {"1": 10, "2": 90}})
    assert (await harness.cli("retire", "orders@1", "--force", "--dry-run")).code == 0
    ran = await harness.cli("retire", "orders@1", "--force")
    assert ran.code == 0
    assert await existing_queues(harness, *QUEUES, SETTLED_QUEUE) == []
    assert (await harness.control("GET /v1/subscriptions")).json() == []
    assert set((await get_service(harness, "orders")).majors) == {2}


async def test_the_last_version_takes_the_service_with_it(harness: Harness) -> None:
    generation = await register(harness, "orders", "host-a", "1.4.2")
    await harness.registry.deregister("orders", "host-a", generation)
    await declare(harness, topology.service(OLD) + topology.results("orders"))
    assert (await harness.cli("retire", "orders@1")).code == 0
    assert "orders" not in (await harness.registry.snapshot()).services
    assert await existing_queues(harness, "meshq.orders.results") == []


async def test_last_version_is_retired_with_subscription_queues_that_the_registry_lost(harness: Harness) -> None:
    await harness.registry.deregister("orders", "host-a", await register(harness, "orders", "host-a"))
    await declare(harness, topology.shared() + topology.service(OLD) + topology.subscription(SETTLED_QUEUE))
    await refused(harness, ("subscriptions", "settled", True))

    assert (await harness.cli("retire", "orders@1", "--force")).code == 0

    assert await existing_queues(harness, SETTLED_QUEUE) == []


async def test_what_the_registry_forgot_and_the_broker_has(harness: Harness) -> None:
    await declare(harness, topology.service(OLD))
    assert (await harness.cli("retire", "orders@1")).code == 0
    assert await existing_queues(harness, *QUEUES) == []


async def test_messages_that_wait_for_a_retry_are_pointed_at(harness: Harness) -> None:
    await ended(harness)
    await declare(harness, topology.shared())
    await publish(harness, topology.delay_key(600, topology.work_queue(OLD)), topology.DELAY)
    ran = await harness.cli("retire", "orders@1", "--dry-run")
    assert ran.code == 0
    assert "1 message waits for a retry or a delay somewhere in the mesh" in ran.err


async def test_what_is_not_known_is_not_nothing(harness: Harness) -> None:
    harness.faults.outage("statistics")
    await ended(harness)
    ran = await harness.cli("retire", "orders@1")
    assert (ran.code, ran.out) == (69, "")
    assert "set MESHQ_MANAGEMENT_URL" in ran.err
    assert set((await get_service(harness, "orders")).majors) == {1, 2}


class Reluctant:
    """A broker that deletes nothing; `silent`: of these queues it says nothing, as after a time-out."""

    def __init__(self, silent: Collection[str]) -> None:
        self.state = BrokerState(publishing=True, consuming=True, fault="")
        self._silent: Collection[str] = ()
        self._later = silent

    async def withdraw(self, unwanted: Topology) -> None:
        self._silent = self._later

    async def stats(self, queues: Sequence[str]) -> list[QueueStats]:
        return [QueueStats(name, 0, 0, 0) for name in queues if name not in self._silent]


def reluctantly(silent: Collection[str], lists: list[list[str] | None]) -> tuple[Retirement, list[list[str] | None]]:
    """What becomes of a version of one queue where the broker lists these, one after the other; and what nobody asked for."""

    async def listed() -> list[QueueStats] | None:
        found = lists.pop(0) if len(lists) > 1 else lists[0]
        return None if found is None else [QueueStats(name, 0, 0, 0) for name in found]

    async def run() -> Retirement:
        clock = SystemClock()
        pictures = CurrentPicture(EmbeddedRegistryHub(clock).connect())
        broker = cast(Broker, Reluctant(silent))
        outcome = await Retiring(pictures, lambda: broker, listed, clock).retire(ServiceMajor("orders", 1))
        await pictures.close()
        return outcome

    return asyncio.run(run()), lists


@pytest.mark.parametrize(
    ("silent", "after", "said"),
    [
        ([], [QUEUES[:1]], LEFT),
        (QUEUES, [QUEUES[:1]], UNKNOWN),
        (QUEUES, [None], UNKNOWN),
    ],
)
def test_a_queue_of_which_nobody_knows_is_left(
    monkeypatch: pytest.MonkeyPatch, silent: list[str], after: list[list[str] | None], said: str
) -> None:
    monkeypatch.setattr(retiring, "AGAIN_SECONDS", 0)
    outcome, _ = reluctantly(silent, [QUEUES[:1], *after])
    assert not outcome.retired
    assert [(each.kind, each.name, each.detail) for each in outcome.reasons] == [("messages", QUEUES[0], said)]


def test_a_list_may_be_late(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retiring, "AGAIN_SECONDS", 0)
    outcome, lists = reluctantly(QUEUES, [QUEUES[:1], QUEUES[:1], QUEUES[:1], []])
    assert (outcome.retired, outcome.reasons, lists) == (True, [], [[]])


@pytest.mark.parametrize(
    ("listed", "exact", "kinds"),
    [
        (QueueStats("meshq.orders.v1.work", 0, 0, 0), None, ["messages"]),
        (QueueStats("meshq.orders.v1.work", 0, 0, 0), QueueStats("meshq.orders.v1.work", None, None, 0), ["messages"]),
        (QueueStats("meshq.orders.v1.work", 5, 2, 1), QueueStats("meshq.orders.v1.work", 0, None, 0), []),
        (QueueStats("meshq.orders.v1.work", 0, 2, 1), QueueStats("meshq.orders.v1.work", 0, None, 1), ["messages"]),
        (QueueStats("meshq.orders.v1.work", 0, 0, 0), QueueStats("meshq.orders.v1.work", 1, None, 0), ["messages"]),
        (QueueStats("meshq.orders.v1.dead", 0, 0, 0), QueueStats("meshq.orders.v1.dead", 1, None, 0), ["deadLetters"]),
        (QueueStats("meshq.orders.v1.call", 0, None, 1), QueueStats("meshq.orders.v1.call", 0, None, 1), ["instances"]),
    ],
)
def test_figures_of_now_count_more_than_those_of_a_few_seconds_ago(
    listed: QueueStats, exact: QueueStats | None, kinds: list[str]
) -> None:
    assert [reason.kind for reason in of_queues([listed], [exact] if exact else [])] == kinds


@pytest.mark.parametrize(
    ("address", "status", "code"),
    [
        ("orders", 400, "bad-address"),
        ("orders@^1", 400, "bad-address"),
        ("orders@1.4", 400, "bad-address"),
        ("orders@x", 400, "bad-address"),
        ("orders@7", 404, "no-such-version"),
        ("nobody@1", 404, "unknown-service"),
    ],
)
async def test_what_is_no_version_of_anybody(harness: Harness, address: str, status: int, code: str) -> None:
    await ended(harness)
    for method in ("GET", "POST"):
        answer = await harness.control(f"{method} /v1/retire/{address}")
        assert (answer.status, answer.json()["code"]) == (status, code)
