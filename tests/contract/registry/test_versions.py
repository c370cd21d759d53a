"""What a registry keeps of versions, over every one there is: route policies, who calls which major, retiring one."""

import asyncio
from types import MappingProxyType

import pytest

from meshq.core.registry.instances import Current, Load, State
from meshq.core.registry.recovery import Lost
from meshq.core.registry.route_policy import Deprecation, Mirror, Policy, RetryPolicy, WhenAbsent
from meshq.core.subscriptions.parser import parse
from meshq.core.subscriptions.records import Known
from tests.contract.registry.backends import (
    DOWN_WITHIN,
    LONG_MS,
    PROMPTLY,
    STEP,
    TTL_MS,
    RegistryBackend,
    instance,
    majors,
    only,
    waiting,
)

WHOLE = Policy(
    "orders",
    weights=MappingProxyType({1: 90, 2: 10}),
    sticky="x-user",
    mirror=Mirror(3, 5.5),
    fallback=(1, 2),
    when_absent=WhenAbsent.FALLBACK,
    deprecated=MappingProxyType({1: Deprecation(1_700_000_000_000, 1_801_353_600_000, "https://example.com/migrate")}),
    timeout_ms=10_000,
    retry=RetryPolicy(4, (1.0, 2.5, 30.0)),
    backlog_limit=100_000,
    allow=frozenset({"checkout", "gateway"}),
)

# --- policies -------------------------------------------------------------------------------------------------------------


async def test_a_policy_is_seen_as_it_was_put(registries: RegistryBackend) -> None:
    operator, reader = await registries.connect(), await registries.connect()
    await operator.register(instance(ttl_ms=LONG_MS))
    revisions = [(await reader.snapshot()).revision]
    for policy in (WHOLE, Policy("orders", allow=frozenset()), Policy("orders", weights=MappingProxyType({2: 1}))):
        await operator.put_policy("orders", policy)
        picture = await reader.snapshot()
        assert picture.policies == {"orders": policy}
        revisions.append(picture.revision)
    await operator.put_policy("orders", None)
    gone = await reader.snapshot()
    assert gone.policies == {}
    revisions.append(gone.revision)
    assert revisions == sorted(set(revisions))


async def test_every_word_on_a_policy_is_later_than_all_before(registries: RegistryBackend) -> None:
    """So that it counts for those who hold to a policy that the registry lost."""
    operator, reader = await registries.connect(), await registries.connect()
    pictures = [await reader.snapshot()]
    for policy in (WHOLE, WHOLE, None, None, WHOLE):
        await operator.put_policy("orders", policy)
        assert await reader.changed(pictures[-1].revision, 0) > pictures[-1].revision
        pictures.append(await reader.snapshot())
    said = [picture.policy_ms.get("orders", 0) for picture in pictures]
    assert said == sorted(set(said))


async def test_what_was_lost_is_put_back_unless_there_is_something_newer(registries: RegistryBackend) -> None:
    operator, reader = await registries.connect(), await registries.connect()
    generation = await operator.register(instance())
    await operator.deregister("orders", "a", generation)
    await operator.put_policy("orders", WHOLE)
    before = await reader.snapshot()
    await registries.lose_data()
    assert (await reader.snapshot()).policies == {}
    lost = Lost(before.services["orders"].majors, WHOLE, before.policy_ms["orders"])
    for _ in range(2):
        await operator.put_back("orders", lost)
        after = await reader.snapshot()
        assert (after.services, after.policies, after.policy_ms) == (before.services, before.policies, before.policy_ms)
    newer = Policy("orders", allow=frozenset())
    await operator.put_policy("orders", newer)
    await operator.register(instance(version="2.4.0", ttl_ms=LONG_MS))
    await operator.put_back("orders", lost)
    after = await reader.snapshot()
    assert (after.policies, majors(after)) == ({"orders": newer}, {2: "2.4.0"})
    await operator.put_policy("orders", None)
    await operator.put_back("orders", lost)
    assert (await reader.snapshot()).policies == {}


async def test_a_policy_needs_no_registration_and_is_none(registries: RegistryBackend) -> None:
    operator, reader = await registries.connect(), await registries.connect()
    await operator.put_policy("orders", WHOLE)
    await operator.put_policy("billing", Policy("billing", sticky="x-user"))
    picture = await reader.snapshot()
    assert picture.policies == {"orders": WHOLE, "billing": Policy("billing", sticky="x-user")}
    assert picture.services == {}, "nobody ever registered"
    generation = await operator.register(instance())
    await operator.deregister("orders", "a", generation)
    await operator.put_policy("billing", None)
    picture = await reader.snapshot()
    assert picture.policies == {"orders": WHOLE}
    assert set(picture.services) == {"orders"}


# --- callers --------------------------------------------------------------------------------------------------------------


async def test_callers_are_known_by_the_major_they_call(registries: RegistryBackend) -> None:
    caller, reader = await registries.connect(), await registries.connect()
    generation = await reader.register(instance())
    before = await reader.renew("orders", "a", generation, Load())
    assert await reader.callers("orders") == {}
    await caller.called("checkout", ["orders.v1", "orders.v2", "billing.v1"])
    await caller.called("gateway", ["orders.v2"])
    await caller.called("gateway", [])
    after = await reader.renew("orders", "a", generation, Load())
    assert before is not None
    assert after is not None
    assert before.revision == after.revision, "that is no change of the picture"
    found = await reader.callers("orders")
    assert set(found) == {(1, "checkout"), (2, "checkout"), (2, "gateway")}
    assert all(before.now_ms <= at <= after.now_ms for at in found.values())
    assert set(await reader.callers("billing")) == {(1, "checkout")}
    assert await reader.callers("shop") == {}


async def test_a_caller_is_known_by_the_last_time_it_said_so(registries: RegistryBackend) -> None:
    registry = await registries.connect()
    await registry.called("checkout", ["orders.v1", "orders.v2"])
    first = await registry.callers("orders")
    await registries.advance(0.5)
    await registry.called("checkout", ["orders.v2"])
    second = await registry.callers("orders")
    assert second[1, "checkout"] == first[1, "checkout"]
    assert second[2, "checkout"] > first[2, "checkout"]


# --- subscriptions --------------------------------------------------------------------------------------------------------


async def test_subscriptions_are_known_by_when_an_instance_last_had_them(registries: RegistryBackend) -> None:
    one, other = await registries.connect(), await registries.connect()
    assert await other.subscriptions("orders") == []
    settled, paid = (Known(1, parse({"event": "payments.settled", "path": "/x"}, name), False) for name in "ab")
    await one.subscriptions("orders", [settled, paid])
    await registries.advance(1)
    await other.subscriptions("orders", [paid._replace(by_app=True)])
    idle = {each.subscription.name: each.idle_ms for each in await one.subscriptions("orders")}
    assert idle["a"] >= TTL_MS > idle["b"] >= 0
    assert [await each.unsubscribed("orders", settled) for each in (one, other)] == [True, False]
    (left,) = await other.subscriptions("orders")
    assert left._replace(idle_ms=0) == paid._replace(by_app=True)
    assert await other.subscriptions("billing") == []
    of_both = await other.subscriptions_of(["billing", "orders"])
    assert [[each.subscription.name for each in known] for known in of_both] == [[], ["b"]]


async def test_adding_or_removing_a_declaration_is_a_visible_change(registries: RegistryBackend) -> None:
    owner, reader = await registries.connect(), await registries.connect()
    await owner.register(instance(ttl_ms=LONG_MS))
    old = Known(1, parse({"events": "payments.*", "path": "/x", "mode": "ordered"}, "a"), False)
    new = Known(2, parse({"from": {"exchange": "shop", "key": "order.#"}, "path": "/x"}, "b"), False)

    for change, expected in (
        (lambda: owner.subscriptions("orders", [new, old]), (old.declaration, new.declaration)),
        (lambda: owner.unsubscribed("orders", old), (new.declaration,)),
    ):
        before = await reader.snapshot()
        watch = await waiting(reader.changed(before.revision, 90))
        async with asyncio.timeout(PROMPTLY):
            await change()
            assert await watch > before.revision
        assert (await reader.snapshot()).services["orders"].subscriptions == expected


async def test_repeated_report_of_a_subscription_is_no_visible_change(registries: RegistryBackend) -> None:
    registry = await registries.connect()
    await registry.register(instance(ttl_ms=LONG_MS))
    known = Known(1, parse({"event": "payments.settled", "path": "/x"}, "a"), False)
    await registry.subscriptions("orders", [known])
    before = await registry.snapshot()

    await registry.subscriptions("orders", [known._replace(by_app=True)])
    await registry.unsubscribed("orders", known._replace(major=2))

    assert await registry.changed(before.revision, 0) == before.revision


async def test_declarations_outlast_the_instances_of_their_version(registries: RegistryBackend) -> None:
    registry = await registries.connect()
    known = Known(1, parse({"event": "payments.settled", "path": "/x"}, "a"), False)
    await registry.subscriptions("orders", [known])  # a sidecar may report before it registers
    generation = await registry.register(instance(version="1.0.0", ttl_ms=LONG_MS))
    await registry.deregister("orders", "a", generation)

    assert (await (await registries.connect()).snapshot()).services["orders"].subscriptions == (known.declaration,)


# --- retiring -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("state", [State.STARTING, State.READY, State.UNHEALTHY, State.PAUSED, State.DRAINING])
async def test_a_major_that_is_served_is_not_retired(registries: RegistryBackend, state: State) -> None:
    registry = await registries.connect()
    generation = await registry.register(instance(version="2.3.1", majors=(1, 2), state=state, ttl_ms=LONG_MS))
    before = await registry.snapshot()
    for major in (1, 2):
        assert not await registry.retire("orders", major)
    assert await registry.snapshot() == before
    await registry.deregister("orders", "a", generation)
    assert await registry.retire("orders", 1)
    assert majors(await registry.snapshot()) == {2: "2.3.1"}


async def test_a_suspect_still_serves_and_who_is_down_does_not(registries: RegistryBackend) -> None:
    registry = await registries.connect()
    generation = await registry.register(instance("a", "1.0.0"))
    await registry.register(instance("b", "2.0.0", ttl_ms=LONG_MS))
    await registries.advance(1 + STEP)
    assert not await registry.retire("orders", 1)
    await registries.seen(
        registry, lambda seen: State.DOWN in {i.state for i in seen.services["orders"].instances}, DOWN_WITHIN
    )
    assert await registry.retire("orders", 1)
    assert majors(await registry.snapshot()) == {2: "2.0.0"}
    assert await registry.renew("orders", "a", generation, Load()) is not None
    assert majors(await registry.snapshot()) == {1: "1.0.0", 2: "2.0.0"}, "it was not gone, after all"


async def test_the_service_goes_with_its_last_major(registries: RegistryBackend) -> None:
    registry = await registries.connect()
    for version in ("1.0.0", "2.0.0"):
        generation = await registry.register(instance("a", version))
    await registry.deregister("orders", "a", generation)
    await registry.register(instance("b", service="billing", ttl_ms=LONG_MS))
    revisions = [(await registry.snapshot()).revision]
    assert await registry.retire("orders", 2)
    picture = await registry.snapshot()
    assert majors(picture) == {1: "1.0.0"}
    revisions.append(picture.revision)
    assert await registry.retire("orders", 1)
    picture = await registry.snapshot()
    assert set(picture.services) == {"billing"}
    revisions.append(picture.revision)
    assert revisions == sorted(set(revisions))
    await registry.register(instance("a", "2.1.0"))
    assert majors(await registry.snapshot()) == {2: "2.1.0"}


async def test_who_was_down_when_its_service_went_registers_again(registries: RegistryBackend) -> None:
    registry = await registries.connect()
    generation = await registry.register(instance())
    await registries.seen(registry, lambda seen: only(seen).state is State.DOWN, DOWN_WITHIN)
    assert await registry.retire("orders", 2)
    assert (await registry.snapshot()).services == {}
    assert await registry.renew("orders", "a", generation, Load()) is None
    again = await registry.register(instance())
    assert again > generation
    assert only(await registry.snapshot()).state is State.READY


async def test_a_major_that_was_retired_does_not_come_back_by_itself(registries: RegistryBackend) -> None:
    registry = await registries.connect()
    await registry.register(instance("a", "1.0.0"))
    await registry.register(instance("b", "2.0.0", ttl_ms=LONG_MS))
    await registries.seen(
        registry, lambda seen: State.DOWN in {i.state for i in seen.services["orders"].instances}, DOWN_WITHIN
    )
    assert await registry.retire("orders", 1)
    await registry.pause("orders", "a", "of one that is gone", None, None)
    assert majors(await registry.snapshot()) == {2: "2.0.0"}
    await registry.register(instance("a", "2.1.0", ttl_ms=LONG_MS))
    assert majors(await registry.snapshot()) == {2: "2.0.0"}, "it has another version now"


async def test_a_service_that_only_calls_stays_without_its_last_major(registries: RegistryBackend) -> None:
    registry = await registries.connect()
    await registry.register(instance("calls", majors=(), ttl_ms=LONG_MS))
    generation = await registry.register(instance("serves", ttl_ms=LONG_MS))
    await registry.deregister("orders", "serves", generation)
    assert await registry.retire("orders", 2)
    picture = await registry.snapshot()
    assert (only(picture).id, majors(picture)) == ("calls", {})


async def test_what_is_not_there_is_retired_already(registries: RegistryBackend) -> None:
    registry = await registries.connect()
    assert await registry.retire("orders", 1)
    generation = await registry.register(instance(version="2.0.0", ttl_ms=LONG_MS))
    before = await registry.snapshot()
    assert await registry.retire("orders", 1)
    assert await registry.snapshot() == before
    assert await registry.renew("orders", "a", generation, Load()) is not None


# --- the current major ------------------------------------------------------------------------------------------------------


async def test_the_latest_record_of_the_current_major_is_kept(registries: RegistryBackend) -> None:
    writer, other = await registries.connect(), await registries.connect()
    await writer.register(instance(ttl_ms=LONG_MS, workload="orders-v2"))
    picture = await other.snapshot()
    assert only(picture).workload == "orders-v2"
    assert picture.services["orders"].current is None
    first = Current(100, 2, "orders-v2")
    await writer.keep_current("orders", first)
    kept = await other.snapshot()
    assert kept.services["orders"].current == first
    assert kept.revision > picture.revision
    for earlier in (Current(99, 1), Current(100, 1)):
        await other.keep_current("orders", earlier)
    assert await other.snapshot() == kept
    later = Current(101, 1, asleep=True, chosen=True)
    await other.keep_current("orders", later)
    assert (await writer.snapshot()).services["orders"].current == later


async def test_a_major_that_is_retired_is_current_no_more(registries: RegistryBackend) -> None:
    registry = await registries.connect()
    for version in ("1.0.0", "2.0.0", "3.0.0"):
        generation = await registry.register(instance("a", version))
    await registry.deregister("orders", "a", generation)
    await registry.keep_current("orders", Current(100, 2))
    assert await registry.retire("orders", 1)
    assert (await registry.snapshot()).services["orders"].current == Current(100, 2)
    assert await registry.retire("orders", 2)
    assert (await registry.snapshot()).services["orders"].current is None
