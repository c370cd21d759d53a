"""`meshq retire` is rejected while anything uses the version, and succeeds otherwise."""

import asyncio
from collections.abc import Collection, Sequence
from typing import cast

import pytest

from meshq.broker.embedded.broker import EmbeddedBroker
from meshq.control.cleanup import retire
from meshq.control.cleanup.retire import (
    DELETION_UNKNOWN_MESSAGE,
    NOT_DELETED_MESSAGE,
    Retirement,
    ServiceMajor,
    VersionRetirer,
)
from meshq.control.cleanup.retire_obstacles import find_queue_obstacles
from meshq.control.registry_cache import RegistryCache
from meshq.core.protocol import topology
from meshq.core.protocol.declarations import (
    Topology,
    results_topology,
    service_topology,
    shared_topology,
    subscription_topology,
)
from meshq.core.registry.instances import InstanceLoad, InstanceState
from meshq.core.subscriptions.parser import parse_short_form
from meshq.interfaces import Broker, BrokerState, QueueStats
from meshq.runtime.clock import SystemClock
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
from tests.support.registries import create_registry, create_store

OLD, NEW = "orders.v1", "orders.v2"
QUEUES = ["meshq.orders.v1.call", "meshq.orders.v1.work", "meshq.orders.v1.dead"]
SETTLED = parse_short_form("settled:payments.settled=/x")
SETTLED_QUEUE = topology.subscription_queue("orders", "settled", SETTLED.source)
VERSION_QUEUES = [topology.version_queue(SETTLED_QUEUE, major) for major in (1, 2)]


async def set_up_stopped_version(harness: Harness) -> None:
    """Create a service with one stopped version, whose queues remain, and one running version."""
    generation = await register(harness, "orders", "host-a", "1.4.2")
    await register(harness, "orders", "host-b", "2.0.0")
    await harness.registry.deregister("orders", "host-a", generation)
    await declare(harness, service_topology(OLD) + service_topology(NEW))


async def assert_retire_blocked(harness: Harness, *expected: tuple[str, str, bool]) -> None:
    """Assert that retiring fails with the `expected` (kind, name, forcible) obstacles, and changes nothing."""
    before = await harness.registry.snapshot()
    queues_before = await existing_queues(harness, *QUEUES)
    for method in ("GET", "POST"):
        response = await harness.control(f"{method} /v1/retire/orders@1")
        assert response.status == (200 if method == "GET" else 409)
        assert [(reason["kind"], reason["name"], reason["forcible"]) for reason in response.json()["reasons"]] == list(
            expected
        )
        assert (response.json()["retired"], response.json()["retirable"]) == (False, False)
    assert response.json()["detail"].startswith("orders@1 is not retired: ")
    for reason in response.json()["reasons"]:
        assert reason["detail"] in response.json()["detail"]
    assert (await harness.registry.snapshot()).services == before.services
    assert await existing_queues(harness, *QUEUES) == queues_before
    result = await harness.cli("retire", "orders@1")
    assert result.code == 1
    assert all(reason["detail"] in result.out for reason in response.json()["reasons"])
    assert "orders@1 was not retired: " in result.err
    assert (await harness.cli("retire", "orders@1", "--dry-run")).code == 1


async def test_retire_is_blocked_by_a_registered_instance(harness: Harness) -> None:
    await set_up_stopped_version(harness)
    await register(harness, "orders", "host-c", "1.4.2", InstanceState.STARTING)
    await assert_retire_blocked(harness, ("instances", "host-c", False))


async def test_retire_is_blocked_by_an_unregistered_consumer(harness: Harness) -> None:
    await set_up_stopped_version(harness)
    (await harness.broker_client()).subscribe(topology.call_queue(OLD), 1, lambda _: None)
    await assert_retire_blocked(harness, ("instances", "meshq.orders.v1.call", False))


async def test_retire_is_blocked_by_recent_callers(harness: Harness) -> None:
    await set_up_stopped_version(harness)
    await harness.registry.reports.record_calls("checkout", [OLD, NEW])
    await harness.registry.reports.record_calls("gateway", [NEW])
    await harness.registry.heartbeat(
        "orders", "host-b", (await get_instance(harness, "orders", "host-b")).generation, InstanceLoad()
    )
    await assert_retire_blocked(harness, ("callers", "checkout", True))
    assert (await harness.control("GET /v1/retire/orders@1?idleFor=0s")).json()["retirable"]


async def test_retire_is_blocked_by_queued_messages(harness: Harness) -> None:
    await set_up_stopped_version(harness)
    await publish(harness, "orders.v1.work")
    await assert_retire_blocked(harness, ("messages", "meshq.orders.v1.work", False))


async def test_retire_is_blocked_by_dead_letters(harness: Harness) -> None:
    await set_up_stopped_version(harness)
    await publish(harness, topology.dead_letter_queue(OLD), topology.DEAD_LETTER_EXCHANGE)
    await assert_retire_blocked(harness, ("deadLetters", "meshq.orders.v1.dead", False))


async def test_retire_is_blocked_by_subscriptions(harness: Harness) -> None:
    await set_up_stopped_version(harness)
    await subscribe(harness, "orders", SETTLED, 1)
    await subscribe(harness, "orders", parse_short_form("by-key:payments.settled=/x:ordered"), 1)
    await assert_retire_blocked(harness, ("subscriptions", "by-key", True), ("subscriptions", "settled", True))
    await publish(harness, topology.event_routing_key("payments.settled.v1"), topology.EVENTS_EXCHANGE)
    response = (await harness.control("GET /v1/retire/orders@1")).json()
    kept = {(reason["kind"], reason["name"]): reason["forcible"] for reason in response["reasons"]}
    assert kept["messages", SETTLED_QUEUE] is False
    assert kept["subscriptions", "settled"] is False


async def test_retire_keeps_the_queue_of_a_subscription_that_another_version_declares(harness: Harness) -> None:
    await set_up_stopped_version(harness)
    await subscribe(harness, "orders", SETTLED, 1, 2)
    await publish(harness, topology.event_routing_key(SETTLED.source), topology.EVENTS_EXCHANGE)
    (await harness.broker_client()).subscribe(VERSION_QUEUES[1], 1, lambda _: None)

    assert (await harness.cli("retire", "orders@1")).code == 0

    assert await existing_queues(harness, SETTLED_QUEUE, *VERSION_QUEUES) == [SETTLED_QUEUE, VERSION_QUEUES[1]]
    await publish(harness, topology.event_routing_key(SETTLED.source), topology.EVENTS_EXCHANGE)
    assert await harness.depth(SETTLED_QUEUE) == (2, 0)
    (row,) = (await harness.control("GET /v1/subscriptions")).json()
    assert row["versions"] == [{"major": 2, "share": 1}]


@pytest.mark.parametrize("queue", VERSION_QUEUES, ids=["retired", "remaining"])
async def test_retire_is_blocked_by_events_in_a_per_version_subscription_queue(harness: Harness, queue: str) -> None:
    """A service with a single major version consumes no version queue."""
    await set_up_stopped_version(harness)
    await subscribe(harness, "orders", SETTLED, 1, 2)
    await publish(harness, topology.delay_routing_key(0, queue), topology.DELAY_EXCHANGE)

    await assert_retire_blocked(harness, ("messages", queue, False))


async def test_retire_is_blocked_by_a_route_policy_that_uses_the_version(harness: Harness) -> None:
    await set_up_stopped_version(harness)
    policy = {"weights": {"1": 10, "2": 90}, "fallback": ["1"], "mirror": {"to": "1", "percent": 1}}
    assert (await harness.control("PUT /v1/routes/orders", json=policy)).status == 200
    await assert_retire_blocked(
        harness, ("policy", "weights", True), ("policy", "mirror", True), ("policy", "fallback", True)
    )
    policy = {"weights": {"1": 0, "2": 100}, "deprecated": {"1": {}}}
    await harness.control("PUT /v1/routes/orders", json=policy)
    assert (await harness.control("GET /v1/retire/orders@1")).json()["retirable"], "it is on its way out"


async def test_retire_reports_all_obstacles_together(harness: Harness) -> None:
    await set_up_stopped_version(harness)
    await register(harness, "orders", "host-c", "1.4.2")
    await harness.registry.reports.record_calls("checkout", [OLD])
    await publish(harness, "orders.v1.call")
    result = await harness.cli("retire", "orders@1", "--force", "-o", "json")
    assert result.code == 1
    assert [reason["kind"] for reason in result.json()["reasons"]] == ["instances", "callers", "messages"]


async def test_retire_deletes_the_unused_version_and_its_queues(harness: Harness) -> None:
    await set_up_stopped_version(harness)
    assert "orders@1 can be retired" in (await harness.cli("retire", "orders@1", "--dry-run")).out
    assert set((await get_service(harness, "orders")).majors) == {1, 2}
    result = await harness.cli("retire", "orders@1")
    assert (result.code, result.err) == (0, "")
    assert result.out == "orders@1 was retired; its queues: " + ", ".join(sorted(QUEUES)) + "\n"
    assert set((await get_service(harness, "orders")).majors) == {2}
    assert await existing_queues(harness, *QUEUES) == []
    assert len(await existing_queues(harness, topology.call_queue(NEW), topology.work_queue(NEW))) == 2
    gone = await harness.cli("retire", "orders@1")
    assert (gone.code, gone.err) == (1, "meshq: orders has no v1; it has v2\n")


async def test_forced_retire_succeeds_despite_recent_callers_empty_subscriptions_and_route_weights(
    harness: Harness,
) -> None:
    await set_up_stopped_version(harness)
    await harness.registry.reports.record_calls("checkout", [OLD])
    await subscribe(harness, "orders", SETTLED, 1)
    await harness.control("PUT /v1/routes/orders", json={"weights": {"1": 10, "2": 90}})
    assert (await harness.cli("retire", "orders@1", "--force", "--dry-run")).code == 0
    result = await harness.cli("retire", "orders@1", "--force")
    assert result.code == 0
    assert await existing_queues(harness, *QUEUES, SETTLED_QUEUE) == []
    assert (await harness.control("GET /v1/subscriptions")).json() == []
    assert set((await get_service(harness, "orders")).majors) == {2}


async def test_retiring_the_last_version_removes_the_service(harness: Harness) -> None:
    generation = await register(harness, "orders", "host-a", "1.4.2")
    await harness.registry.deregister("orders", "host-a", generation)
    await declare(harness, service_topology(OLD) + results_topology("orders"))
    assert (await harness.cli("retire", "orders@1")).code == 0
    assert "orders" not in (await harness.registry.snapshot()).services
    assert await existing_queues(harness, "meshq.orders.results") == []


async def test_retiring_the_last_version_deletes_subscription_queues_missing_from_the_registry(
    harness: Harness,
) -> None:
    await harness.registry.deregister("orders", "host-a", await register(harness, "orders", "host-a"))
    await declare(
        harness,
        shared_topology() + service_topology(OLD) + subscription_topology(SETTLED_QUEUE),
    )
    await assert_retire_blocked(harness, ("subscriptions", "settled", True))

    assert (await harness.cli("retire", "orders@1", "--force")).code == 0

    assert await existing_queues(harness, SETTLED_QUEUE) == []


async def test_version_that_has_queues_but_no_registry_entry_can_be_retired(harness: Harness) -> None:
    await declare(harness, service_topology(OLD))
    assert (await harness.cli("retire", "orders@1")).code == 0
    assert await existing_queues(harness, *QUEUES) == []


async def test_retire_warns_about_delayed_messages(harness: Harness) -> None:
    await set_up_stopped_version(harness)
    await declare(harness, shared_topology())
    await publish(harness, topology.delay_routing_key(600, topology.work_queue(OLD)), topology.DELAY_EXCHANGE)
    result = await harness.cli("retire", "orders@1", "--dry-run")
    assert result.code == 0
    assert "1 message in the mesh is delayed or awaiting a retry" in result.err


async def test_version_stays_registered_if_a_queue_has_only_appeared_empty(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """RabbitMQ reports a quorum queue as empty between the crash of its leader and the next election."""
    await (await harness.start("orders")).terminate()
    await harness.start("orders", "2.0.0")
    await (await harness.start_client("shop")).send("orders@1")
    stats = EmbeddedBroker.stats

    async def report_empty(broker: EmbeddedBroker, queues: Sequence[str]) -> list[QueueStats]:
        return [QueueStats(each.queue, ready=0, consumers=0) for each in await stats(broker, queues)]

    with monkeypatch.context() as patch:
        patch.setattr(EmbeddedBroker, "stats", report_empty)
        response = await harness.control("POST /v1/retire/orders@1", json={"idleFor": "0s"})

    assert f"{QUEUES[1]} was not deleted" in response.json()["detail"]
    assert (await harness.control("POST /v1/purge/orders@1")).json()["messages"] == 1
    assert (await harness.control("POST /v1/retire/orders@1", json={"idleFor": "0s"})).json()["retired"]


async def test_retire_fails_while_the_registry_may_lack_other_versions(harness: Harness) -> None:
    for version in ("1.0.0", "2.0.0"):
        await (await harness.start("orders", version)).terminate()
    await harness.control_port()
    await asyncio.sleep(10)
    harness.faults.lose_registry_data()
    await asyncio.sleep(3)

    result = await harness.cli("retire", "orders@1", "--force")

    assert (result.code, result.out) == (69, "")
    assert "the registry lost data" in result.err


async def test_retire_fails_if_queue_statistics_are_unavailable(harness: Harness) -> None:
    harness.faults.outage("statistics")
    await set_up_stopped_version(harness)
    result = await harness.cli("retire", "orders@1")
    assert (result.code, result.out) == (69, "")
    assert "set MESHQ_MANAGEMENT_URL" in result.err
    assert set((await get_service(harness, "orders")).majors) == {1, 2}


class UndeletingBroker:
    """A broker that deletes nothing. It returns no counts for the `silent` queues, as after a timeout."""

    def __init__(self, silent: Collection[str]) -> None:
        self.state = BrokerState(can_publish=True, can_consume=True, error="")
        self._silent: Collection[str] = ()
        self._silent_after_delete = silent

    async def undeclare(self, unwanted: Topology) -> None:
        self._silent = self._silent_after_delete

    async def stats(self, queues: Sequence[str]) -> list[QueueStats]:
        return [QueueStats(name, 0, 0, 0) for name in queues if name not in self._silent]


async def retire_with_undeleting_broker(
    silent: Collection[str], lists: list[list[str] | None]
) -> tuple[Retirement, list[list[str] | None]]:
    """Retire a version with one queue, given successive queue lists. Return the result and the unused lists."""

    async def listed() -> list[QueueStats] | None:
        names = lists.pop(0) if len(lists) > 1 else lists[0]
        return None if names is None else [QueueStats(name, 0, 0, 0) for name in names]

    clock = SystemClock()
    cache = RegistryCache(create_registry(clock))
    broker = cast(Broker, UndeletingBroker(silent))
    retirer = VersionRetirer(cache, lambda: broker, listed, clock, lambda: create_store(clock).jobs)
    outcome = await retirer.retire(ServiceMajor("orders", 1))
    await cache.close()
    return outcome, lists


@pytest.mark.parametrize(
    ("silent", "after", "detail"),
    [
        ([], [QUEUES[:1]], NOT_DELETED_MESSAGE),
        (QUEUES, [QUEUES[:1]], DELETION_UNKNOWN_MESSAGE),
        (QUEUES, [None], DELETION_UNKNOWN_MESSAGE),
    ],
)
async def test_retire_fails_if_queue_deletion_is_not_confirmed(
    monkeypatch: pytest.MonkeyPatch, silent: list[str], after: list[list[str] | None], detail: str
) -> None:
    monkeypatch.setattr(retire, "DELETION_POLL_INTERVAL_SECONDS", 0)
    outcome, _ = await retire_with_undeleting_broker(silent, [QUEUES[:1], *after])
    assert not outcome.retired
    assert [(reason.kind, reason.name, reason.detail) for reason in outcome.obstacles] == [
        ("messages", QUEUES[0], f"{QUEUES[0]} {detail}")
    ]


async def test_retire_waits_until_the_management_api_stops_listing_deleted_queues(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(retire, "DELETION_POLL_INTERVAL_SECONDS", 0)
    outcome, lists = await retire_with_undeleting_broker(QUEUES, [QUEUES[:1], QUEUES[:1], QUEUES[:1], []])
    assert (outcome.retired, outcome.obstacles, lists) == (True, [], [[]])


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
def test_live_amqp_queue_stats_take_precedence_over_management_api_stats(
    listed: QueueStats, exact: QueueStats | None, kinds: list[str]
) -> None:
    assert [reason.kind for reason in find_queue_obstacles([listed], [exact] if exact else [])] == kinds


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
async def test_invalid_or_unknown_version_is_rejected(harness: Harness, address: str, status: int, code: str) -> None:
    await set_up_stopped_version(harness)
    for method in ("GET", "POST"):
        response = await harness.control(f"{method} /v1/retire/{address}")
        assert (response.status, response.json()["code"]) == (status, code)
