"""Embedded registry tests beyond the contract suite: long timeouts and persistence across restarts."""

import asyncio
from collections import Counter
from pathlib import Path
from random import Random

import pytest

from meshq.core.registry.instances import (
    DOWN_RETENTION_MS,
    LEASE_TTL_MS,
    MAX_SELF_PRESERVATION_MS,
    PAUSE_RETENTION_MS,
    SECOND_MS,
    InstanceLoad,
    InstanceState,
    OperatorCommands,
    Pause,
    eviction_limit,
)
from meshq.core.registry.route_policy import Policy, WhenAbsent
from meshq.registry.embedded.registry import EmbeddedRegistry
from meshq.runtime.clock import ManualClock, SystemClock
from tests.contract.registry.backends import make_instance
from tests.support.registries import EmbeddedRegistryHub

pytestmark = pytest.mark.uvloop


def test_down_instance_is_forgotten_after_retention_period() -> None:
    clock = ManualClock()
    hub = EmbeddedRegistryHub(clock)
    generation = hub.register(make_instance())
    clock.advance(2 * LEASE_TTL_MS / 1000)
    assert [i.state for i in hub.snapshot().services["orders"].instances] == [InstanceState.DOWN]
    clock.advance((DOWN_RETENTION_MS - 1) / 1000)
    before = hub.snapshot()
    assert [i.state for i in before.services["orders"].instances] == [InstanceState.DOWN]
    clock.advance(0.001)
    after = hub.snapshot()
    assert after.services["orders"].instances == ()
    assert after.revision > before.revision
    assert hub.heartbeat("orders", "a", generation, InstanceLoad()) is None


def test_lease_expires_at_exact_millisecond() -> None:
    clock = ManualClock()
    hub = EmbeddedRegistryHub(clock)
    hub.register(make_instance())
    states = []
    for milliseconds in (LEASE_TTL_MS - 1, 1, LEASE_TTL_MS - 1, 1):
        clock.advance(milliseconds / 1000)
        states += [i.state for i in hub.snapshot().services["orders"].instances]
    assert states == [InstanceState.READY, InstanceState.SUSPECT, InstanceState.SUSPECT, InstanceState.DOWN]


def count_states(hub: EmbeddedRegistryHub) -> Counter[InstanceState]:
    return Counter(i.state for service in hub.snapshot().services.values() for i in service.instances)


def test_expired_instances_are_evicted_gradually_once_self_preservation_times_out() -> None:
    clock = ManualClock()
    hub = EmbeddedRegistryHub(clock)
    for n in range(200):
        hub.register(make_instance(f"silent-{n}", service=f"service-{n % 3}"))
    clock.advance((MAX_SELF_PRESERVATION_MS - 1) / 1000)
    assert (count_states(hub), hub.snapshot().self_preservation) == ({InstanceState.SUSPECT: 200}, True)
    clock.advance(0.001)
    left = [200]
    while left[-1]:
        left.append(count_states(hub)[InstanceState.SUSPECT])
        assert left[-2] - left[-1] == min(left[-2], eviction_limit(left[-2]))
        clock.advance((SECOND_MS - 1) / 1000)
        assert count_states(hub)[InstanceState.SUSPECT] == left[-1], "not within the same second"
        clock.advance(0.001)
    assert not hub.snapshot().self_preservation
    clock.advance(DOWN_RETENTION_MS / 1000)
    assert count_states(hub) == {}


def test_late_heartbeat_from_one_instance_delays_eviction_of_other_instances() -> None:
    clock = ManualClock()
    hub = EmbeddedRegistryHub(clock)
    hub.register(make_instance("lost"))
    generation = hub.register(make_instance("back"))
    clock.advance((2 * LEASE_TTL_MS - 1000) / 1000)
    assert hub.heartbeat("orders", "back", generation, InstanceLoad()) is not None
    clock.advance(1)
    assert (count_states(hub)[InstanceState.SUSPECT], hub.snapshot().self_preservation) == (1, True), (
        "else it were down now"
    )
    for _ in range(6):
        clock.advance((2 * LEASE_TTL_MS - 1000) / 1000 / 6)
        assert hub.heartbeat("orders", "back", generation, InstanceLoad()) is not None
    assert (count_states(hub), hub.snapshot().self_preservation) == (
        {InstanceState.READY: 1, InstanceState.DOWN: 1},
        False,
    )


def test_eviction_order_is_random() -> None:
    def first(seed: int) -> set[str]:
        clock = ManualClock()
        hub = EmbeddedRegistryHub(clock, rng=Random(seed))
        for n in range(100):
            hub.register(make_instance(f"silent-{n}"))
        clock.advance(MAX_SELF_PRESERVATION_MS / 1000)
        return {i.id for i in hub.snapshot().services["orders"].instances if i.state is InstanceState.DOWN}

    assert first(1) == first(1) != first(2)
    assert len(first(1)) == len(first(2)) == eviction_limit(100)


@pytest.mark.virtual_time
async def test_registry_watcher_is_woken_by_each_rate_limited_eviction(clock: ManualClock) -> None:
    hub = EmbeddedRegistryHub(clock, ttl_ms=50)
    for instance_id in ("a", "b"):
        hub.register(make_instance(instance_id))
    revision, down = hub.snapshot().revision, []
    async with asyncio.timeout(60):
        while count_states(hub)[InstanceState.DOWN] < 2:
            revision = await hub.wait_for_change(revision, 90)
            down.append((count_states(hub)[InstanceState.DOWN], revision))
    (first,) = (at for count, at in down if count == 1)
    assert down[-1][1] - first >= SECOND_MS - 1


def test_registry_remembers_callers_of_service_for_one_day() -> None:
    clock = ManualClock()
    hub = EmbeddedRegistryHub(clock)
    called_at_ms = clock.mesh_ms()
    hub.record_calls("checkout", ["orders.v1", "orders.v2"])
    clock.advance(12 * 3600)
    hub.record_calls("gateway", ["orders.v2"])
    clock.advance(12 * 3600 - 0.001)
    day = {(1, "checkout"): called_at_ms, (2, "checkout"): called_at_ms, (2, "gateway"): called_at_ms + 12 * 3_600_000}
    assert hub.get_callers("orders") == day
    clock.advance(0.001)
    assert hub.get_callers("orders") == {(2, "gateway"): called_at_ms + 12 * 3_600_000}


@pytest.mark.parametrize("in_order", [True, False])
def test_paused_instance_is_still_paused_if_it_registers_again_within_retention_period(in_order: bool) -> None:
    for seconds, orders in (
        ((PAUSE_RETENTION_MS - 1) / 1000, OperatorCommands(Pause("wait"))),
        (PAUSE_RETENTION_MS / 1000, OperatorCommands()),
    ):
        clock = ManualClock()
        hub = EmbeddedRegistryHub(clock)
        generation = hub.register(make_instance())
        assert hub.pause("orders", "a", "wait", None, None)
        if in_order:
            hub.deregister("orders", "a", generation)
        while hub.snapshot().services["orders"].instances:  # suspect, down, forgotten
            clock.advance(LEASE_TTL_MS / 1000)
        clock.advance(seconds)
        hub.register(make_instance())
        assert [i.commands for i in hub.snapshot().services["orders"].instances] == [orders]


async def test_registry_watcher_is_woken_when_pause_expires() -> None:
    hub = EmbeddedRegistryHub(SystemClock())
    generation = hub.register(make_instance())
    hub.pause("orders", "a", "", 100, generation)
    async with asyncio.timeout(60):
        await hub.wait_for_change(hub.snapshot().revision, 90)
    assert count_states(hub) == {InstanceState.READY: 1}


async def test_registry_watcher_is_woken_when_lease_expires() -> None:
    hub = EmbeddedRegistryHub(SystemClock(), ttl_ms=1000)
    hub.register(make_instance())
    revision = hub.snapshot().revision
    states = []
    async with asyncio.timeout(60):
        for _ in range(2):
            revision = await hub.wait_for_change(revision, 90)
            states += [i.state for i in hub.snapshot().services["orders"].instances]
    assert states == [InstanceState.SUSPECT, InstanceState.DOWN]


def test_snapshot_is_unaffected_by_later_registry_changes() -> None:
    clock = ManualClock()
    hub = EmbeddedRegistryHub(clock)
    hub.register(make_instance("a"))
    before = hub.snapshot()
    hub.register(make_instance("b", "2.0.0"))
    clock.advance(60)
    assert [(i.id, i.state) for i in before.services["orders"].instances] == [("a", InstanceState.READY)]
    assert str(before.services["orders"].majors[2]) == "2.3.1"


def test_versions_survive_restart_and_instances_do_not(tmp_path: Path) -> None:
    path = tmp_path / "state" / "registry.json"
    clock = ManualClock()
    first = EmbeddedRegistryHub(clock, path)
    generation = first.register(make_instance(version="2.3.1-rc.1+7"))
    first.deregister("orders", "a", generation)
    revision = first.snapshot().revision
    clock.advance(1)
    second = EmbeddedRegistryHub(clock, path)
    snapshot = second.snapshot()
    assert snapshot.services["orders"].instances == ()
    assert {major: str(version) for major, version in snapshot.services["orders"].majors.items()} == {2: "2.3.1-rc.1+7"}
    assert snapshot.revision > revision
    assert second.heartbeat("orders", "a", generation, InstanceLoad()) is None


def test_route_policies_survive_restart(tmp_path: Path) -> None:
    path = tmp_path / "registry.json"
    clock = ManualClock()
    policies = {
        "billing": Policy("billing", allow=frozenset({"orders"})),
        "orders": Policy("orders", weights={1: 90, 2: 10}, fallback=(1,), when_absent=WhenAbsent.FALLBACK),
    }
    first = EmbeddedRegistryHub(clock, path)
    for name, policy in policies.items():
        first.put_policy(name, policy)
    first.put_policy("shop", Policy("shop"))
    first.put_policy("shop", None)
    clock.advance(1)
    second = EmbeddedRegistryHub(clock, path)
    snapshot = second.snapshot()
    assert (snapshot.policies, snapshot.services) == (policies, {})
    assert snapshot.revision > first.snapshot().revision
    assert snapshot.epoch != first.snapshot().epoch


def test_retired_version_stays_removed_after_restart(tmp_path: Path) -> None:
    path = tmp_path / "registry.json"
    hub = EmbeddedRegistryHub(ManualClock(), path)
    for version in ("1.0.0", "2.0.0"):
        generation = hub.register(make_instance("a", version))
    hub.deregister("orders", "a", generation)
    assert hub.retire("orders", 1)
    assert set(EmbeddedRegistryHub(ManualClock(), path).snapshot().services["orders"].majors) == {2}
    assert hub.retire("orders", 2)
    assert EmbeddedRegistryHub(ManualClock(), path).snapshot().services == {}


def test_failure_to_save_registry_file_is_logged_and_registration_succeeds(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "registry.json.new").mkdir()
    hub = EmbeddedRegistryHub(ManualClock(), tmp_path / "registry.json")
    hub.register(make_instance())
    assert count_states(hub) == {InstanceState.READY: 1}
    assert "could not be saved" in caplog.text


def test_invalid_registry_file_is_ignored(tmp_path: Path) -> None:
    path = tmp_path / "registry.json"
    for content in (
        "",
        "[]",
        "{",
        '{"majors": {}}',
        '{"majors": {}, "policies": []}',
        '{"majors": {"orders": 1}, "policies": {}}',
        '{"majors": {"Orders!": {}}, "policies": {}}',
        '{"majors": {"orders": {"2": "two"}}, "policies": {}}',
        '{"majors": {"orders": {"2": 3}}, "policies": {}}',
        '{"majors": {}, "policies": {"orders": {"weights": 7}}}',
    ):
        path.write_text(content)
        hub = EmbeddedRegistryHub(ManualClock(), path)
        assert hub.snapshot().services == {}
        hub.register(make_instance())
        assert set(EmbeddedRegistryHub(ManualClock(), path).snapshot().services) == {"orders"}


async def test_service_pause_survives_a_restart(tmp_path: Path) -> None:
    clock, path = ManualClock(), tmp_path / "registry.json"
    registry = EmbeddedRegistry(clock, path)
    await registry.pause_service("orders", "2", "migration", 60_000)
    restarted = EmbeddedRegistry(clock, path)
    assert await restarted.get_service_pauses("orders") == await registry.get_service_pauses("orders")
