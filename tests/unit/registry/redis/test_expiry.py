"""The registry's exact and long timeouts, which need a server whose clock the test controls."""

import asyncio
from collections import Counter

import pytest

from meshq.core.registry.instances import (
    DOWN_RETENTION_MS,
    LEASE_TTL_MS,
    PAUSE_RETENTION_MS,
    InstanceLoad,
    InstanceState,
    OperatorCommands,
    Pause,
)
from meshq.registry.redis.registry import RedisRegistry
from meshq.runtime.clock import ManualClock, SystemClock
from tests.contract.registry.backends import make_instance
from tests.support.registries import create_registry

pytestmark = pytest.mark.uvloop


async def test_down_instance_is_forgotten_after_retention_period() -> None:
    clock = ManualClock()
    registry = create_registry(clock)
    generation = await registry.register(make_instance())
    clock.advance(LEASE_TTL_MS / 1000)
    await registry.snapshot()
    clock.advance(LEASE_TTL_MS / 1000)
    assert [i.state for i in (await registry.snapshot()).services["orders"].instances] == [InstanceState.DOWN]
    clock.advance((DOWN_RETENTION_MS - 1) / 1000)
    before = await registry.snapshot()
    assert [i.state for i in before.services["orders"].instances] == [InstanceState.DOWN]
    clock.advance(0.001)
    after = await registry.snapshot()
    assert after.services["orders"].instances == ()
    assert after.revision > before.revision
    assert await registry.heartbeat("orders", "a", generation, InstanceLoad()) is None


async def test_evicted_instance_that_resumes_its_heartbeats_outlives_the_retention_period() -> None:
    clock = ManualClock()
    registry = create_registry(clock)
    generation = await registry.register(make_instance())
    for state in (InstanceState.SUSPECT, InstanceState.DOWN):
        clock.advance(LEASE_TTL_MS / 1000)
        assert await count_states(registry) == {state: 1}

    for milliseconds in (DOWN_RETENTION_MS - 1, 1):
        clock.advance(milliseconds / 1000)
        await registry.heartbeat("orders", "a", generation, InstanceLoad())
        assert await count_states(registry) == {InstanceState.READY: 1}


async def test_lease_expires_at_exact_millisecond() -> None:
    clock = ManualClock()
    registry = create_registry(clock)
    await registry.register(make_instance())
    states = []
    for milliseconds in (LEASE_TTL_MS - 1, 1, LEASE_TTL_MS - 1, 1):
        clock.advance(milliseconds / 1000)
        states += [i.state for i in (await registry.snapshot()).services["orders"].instances]
    assert states == [InstanceState.READY, InstanceState.SUSPECT, InstanceState.SUSPECT, InstanceState.DOWN]


async def count_states(registry: RedisRegistry) -> Counter[InstanceState]:
    return Counter(i.state for service in (await registry.snapshot()).services.values() for i in service.instances)


async def test_instances_have_one_ttl_to_reconnect_after_an_outage() -> None:
    clock = ManualClock()
    registry = create_registry(clock)
    registered_ms = clock.mesh_ms()
    await registry.register(make_instance("lost"))
    generation = await registry.register(make_instance("back"))

    for milliseconds in (120_000, LEASE_TTL_MS - 1):
        clock.advance(milliseconds / 1000)
        instances = (await registry.snapshot()).get_instances("orders")
        assert [(i.state, i.last_seen_ms) for i in instances] == [(InstanceState.SUSPECT, registered_ms)] * 2
    await registry.heartbeat("orders", "back", generation, InstanceLoad())
    clock.advance(0.001)

    back, lost = (await registry.snapshot()).get_instances("orders")
    assert (back.state, lost.state, lost.last_seen_ms) == (InstanceState.READY, InstanceState.DOWN, registered_ms)


async def test_registry_remembers_callers_of_service_for_one_day() -> None:
    clock = ManualClock()
    registry = create_registry(clock)
    called_at_ms = clock.mesh_ms()
    await registry.reports.record_calls("checkout", ["orders.v1", "orders.v2"])
    clock.advance(12 * 3600)
    await registry.reports.record_calls("gateway", ["orders.v2"])
    clock.advance(12 * 3600 - 0.001)
    day = {(1, "checkout"): called_at_ms, (2, "checkout"): called_at_ms, (2, "gateway"): called_at_ms + 12 * 3_600_000}
    assert await registry.reports.get_callers("orders") == day
    clock.advance(0.001)
    assert await registry.reports.get_callers("orders") == {(2, "gateway"): called_at_ms + 12 * 3_600_000}


@pytest.mark.parametrize("in_order", [True, False])
async def test_paused_instance_is_still_paused_if_it_registers_again_within_retention_period(in_order: bool) -> None:
    for seconds, orders in (
        ((PAUSE_RETENTION_MS - 1) / 1000, OperatorCommands(Pause("wait"))),
        (PAUSE_RETENTION_MS / 1000, OperatorCommands()),
    ):
        clock = ManualClock()
        registry = create_registry(clock)
        generation = await registry.register(make_instance())
        assert await registry.pause("orders", "a", "wait", None, None)
        if in_order:
            await registry.deregister("orders", "a", generation)
        while (await registry.snapshot()).services["orders"].instances:  # suspect, down, forgotten
            clock.advance(LEASE_TTL_MS / 1000)
        clock.advance(seconds)
        await registry.register(make_instance())
        assert [i.commands for i in (await registry.snapshot()).services["orders"].instances] == [orders]


async def test_registry_watcher_is_woken_when_pause_expires() -> None:
    registry = create_registry(SystemClock())
    generation = await registry.register(make_instance())
    await registry.pause("orders", "a", "", 100, generation)
    async with asyncio.timeout(60):
        await registry.wait_for_change((await registry.snapshot()).revision, 90)
    assert await count_states(registry) == {InstanceState.READY: 1}


async def test_registry_watcher_is_woken_when_lease_expires() -> None:
    registry = create_registry(SystemClock(), ttl_ms=1000)
    await registry.register(make_instance())
    revision = (await registry.snapshot()).revision
    states = []
    async with asyncio.timeout(60):
        for _ in range(2):
            revision = await registry.wait_for_change(revision, 90)
            states += [i.state for i in (await registry.snapshot()).services["orders"].instances]
    assert states == [InstanceState.SUSPECT, InstanceState.DOWN]


async def test_snapshot_is_unaffected_by_later_registry_changes() -> None:
    clock = ManualClock()
    registry = create_registry(clock)
    await registry.register(make_instance("a"))
    before = await registry.snapshot()
    await registry.register(make_instance("b", "2.0.0"))
    clock.advance(60)
    assert [(i.id, i.state) for i in before.services["orders"].instances] == [("a", InstanceState.READY)]
    assert str(before.services["orders"].majors[2]) == "2.3.1"
