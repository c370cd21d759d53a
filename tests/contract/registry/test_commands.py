"""Contract tests for pausing (by the instance or an operator) and drain requests, on every registry implementation."""

import asyncio

import pytest

from meshq.core.registry.instances import InstanceLoad, InstanceState, OperatorCommands, Pause, select_pauses
from meshq.core.registry.recovery import LostServiceData
from tests.contract.registry.backends import (
    DOWN_AFTER_TTLS,
    EXTRA_TTLS,
    LONG_TTL_MS,
    SLOW_TTL_MS,
    STEP_TTLS,
    TTL_MS,
    TTLS_PER_SECOND,
    WATCH_TIMEOUT_SECONDS,
    RegistryBackend,
    get_only_instance,
    make_instance,
    start_watch,
)

# --- pausing ----------------------------------------------------------------------------------------------------------


async def test_pause_appears_in_snapshot_with_reason_and_expiry(registries: RegistryBackend) -> None:
    owner, reader = await registries.connect(), await registries.connect()
    generation = await owner.register(make_instance(ttl_ms=LONG_TTL_MS))
    before = await reader.snapshot()
    assert await owner.pause("orders", "a", "zu heiß", 60_000, generation)
    after = await reader.snapshot()
    actual = get_only_instance(after)
    assert after.revision > before.revision
    assert (actual.state, actual.commands) == (InstanceState.PAUSED, OperatorCommands())
    assert actual.pause is not None
    assert actual.pause.reason == "zu heiß"
    renewal = await owner.heartbeat("orders", "a", generation, InstanceLoad())
    assert renewal is not None
    assert before.revision + 60_000 <= actual.pause.until_ms <= renewal.now_ms + 60_000
    assert renewal.revision == after.revision, "renewing is no change"


async def test_heartbeats_of_a_paused_instance_update_its_load_but_keep_it_paused(registries: RegistryBackend) -> None:
    owner, reader = await registries.connect(), await registries.connect()
    generation = await owner.register(make_instance())
    assert await owner.pause("orders", "a", "", None, generation)
    first_seen_ms = get_only_instance(await reader.snapshot()).last_seen_ms
    for n in range(4):
        await registries.advance(0.6)
        renewal = await owner.heartbeat("orders", "a", generation, InstanceLoad(n, 16))
        assert renewal is not None
        actual = get_only_instance(await reader.snapshot())
        assert (actual.state, actual.load, actual.last_seen_ms) == (
            InstanceState.PAUSED,
            InstanceLoad(n, 16),
            renewal.now_ms,
        )
    assert actual.last_seen_ms > first_seen_ms + 2 * TTL_MS


@pytest.mark.slow
async def test_version_pause_applies_to_later_instances_until_it_expires(registries: RegistryBackend) -> None:
    owner, reader = await registries.connect(), await registries.connect()
    await owner.pause_service("orders", "1", "another version", None)
    await owner.pause_service("orders", "2.9.9+abc", "another release", None)
    await owner.register(make_instance(ttl_ms=LONG_TTL_MS))
    assert get_only_instance(await reader.snapshot()).state is InstanceState.READY

    await owner.pause_service("orders", "2", "zu heiß", TTL_MS)
    await owner.register(make_instance(ttl_ms=LONG_TTL_MS))
    paused = await reader.snapshot()
    assert get_only_instance(paused).state is InstanceState.PAUSED
    assert select_pauses(paused.pauses["orders"])["2"].reason == "zu heiß"

    watch = await start_watch(reader.wait_for_change(paused.revision, 90))
    await registries.advance(1 + STEP_TTLS)
    async with asyncio.timeout(WATCH_TIMEOUT_SECONDS):
        assert await watch > paused.revision
    assert get_only_instance(await reader.snapshot()).state is InstanceState.READY
    assert select_pauses(await reader.get_service_pauses("orders")) == {
        "1": Pause("another version"),
        "2.9.9+abc": Pause("another release"),
    }


async def test_restored_service_pause_does_not_overwrite_a_later_resume(registries: RegistryBackend) -> None:
    registry = await registries.connect()
    await registry.pause_service("orders", "", "wait", 3_600_000)
    observed = (await registry.snapshot()).pauses["orders"]
    await registries.lose_data()

    await registry.restore("orders", LostServiceData({}, pauses=observed))
    assert (await registry.snapshot()).pauses["orders"] == observed
    await registry.resume_service("orders", "")
    await registry.restore("orders", LostServiceData({}, pauses=observed))
    assert select_pauses((await registry.snapshot()).pauses["orders"]) == {}


@pytest.mark.slow
async def test_pause_expiry_notifies_watchers(registries: RegistryBackend) -> None:
    owner, reader = await registries.connect(), await registries.connect()
    for generation, requester in (
        (await owner.register(make_instance(ttl_ms=LONG_TTL_MS)), "instance"),
        (None, "operator"),
    ):
        assert await owner.pause("orders", "a", requester, TTL_MS, generation)
        paused = await reader.snapshot()
        assert get_only_instance(paused).state is InstanceState.PAUSED
        watch = await start_watch(reader.wait_for_change(paused.revision, 90))
        await registries.advance(1 + STEP_TTLS)
        async with asyncio.timeout(WATCH_TIMEOUT_SECONDS):
            assert await watch > paused.revision
        resumed = await reader.snapshot()
        assert resumed.revision >= paused.revision + TTL_MS
        assert (
            get_only_instance(resumed).state,
            get_only_instance(resumed).pause,
            get_only_instance(resumed).commands,
        ) == (InstanceState.READY, None, OperatorCommands())


async def test_indefinite_pause_lasts_until_resume(registries: RegistryBackend) -> None:
    owner, reader = await registries.connect(), await registries.connect()
    generation = await owner.register(make_instance(ttl_ms=LONG_TTL_MS))
    for pause_generation in (generation, None):
        assert await owner.pause("orders", "a", "", None, pause_generation)
        paused = await reader.snapshot()
        await registries.advance(3)
        assert get_only_instance(await reader.snapshot()).state is InstanceState.PAUSED
        watch = await start_watch(reader.wait_for_change(paused.revision, 90))
        async with asyncio.timeout(WATCH_TIMEOUT_SECONDS):
            assert await owner.resume("orders", "a", pause_generation)
            assert await watch > paused.revision
        assert (get_only_instance(await reader.snapshot()).state, get_only_instance(await reader.snapshot()).pause) == (
            InstanceState.READY,
            None,
        )


async def test_later_pause_replaces_earlier_pause_from_same_requester(registries: RegistryBackend) -> None:
    registry = await registries.connect()
    generation = await registry.register(make_instance(ttl_ms=LONG_TTL_MS))
    for pause_generation in (generation, None):
        assert await registry.pause("orders", "a", "for long", 60_000, pause_generation)
        assert await registry.pause("orders", "a", "shorter", TTL_MS, pause_generation)
        actual = get_only_instance(await registry.snapshot())
        pause = actual.commands.pause if pause_generation is None else actual.pause
        assert pause is not None
        assert pause.reason == "shorter"
        await registries.wait_for_snapshot(
            registry, lambda observed: get_only_instance(observed).state is InstanceState.READY, 1 + TTLS_PER_SECOND
        )


async def test_instance_and_operator_cannot_resume_each_others_pause(registries: RegistryBackend) -> None:
    owner, operator = await registries.connect(), await registries.connect()
    generation = await owner.register(make_instance(ttl_ms=LONG_TTL_MS))
    assert await operator.pause("orders", "a", "wait", None, None)
    assert await owner.resume("orders", "a", generation)
    actual = get_only_instance(await operator.snapshot())
    assert (actual.state, actual.pause, actual.commands) == (
        InstanceState.PAUSED,
        None,
        OperatorCommands(Pause("wait")),
    )
    assert await operator.resume("orders", "a", None)
    assert get_only_instance(await operator.snapshot()).state is InstanceState.READY
    assert await owner.pause("orders", "a", "tired", None, generation)
    assert await operator.resume("orders", "a", None)
    actual = get_only_instance(await operator.snapshot())
    assert (actual.state, actual.pause, actual.commands) == (InstanceState.PAUSED, Pause("tired"), OperatorCommands())


async def test_instance_stays_paused_until_both_its_own_pause_and_the_operators_pause_end(
    registries: RegistryBackend,
) -> None:
    owner, operator = await registries.connect(), await registries.connect()
    generation = await owner.register(make_instance(ttl_ms=LONG_TTL_MS))
    assert await owner.pause("orders", "a", "tired", TTL_MS, generation)
    assert await operator.pause("orders", "a", "wait", None, None)
    both = get_only_instance(await operator.snapshot())
    assert (both.state, both.commands.pause) == (InstanceState.PAUSED, Pause("wait"))
    assert both.pause is not None
    resumed = await registries.wait_for_snapshot(
        operator, lambda observed: get_only_instance(observed).pause is None, 1 + TTLS_PER_SECOND
    )
    assert get_only_instance(resumed).state is InstanceState.PAUSED
    assert await operator.resume("orders", "a", None)
    assert get_only_instance(await operator.snapshot()).state is InstanceState.READY


async def test_paused_state_overrides_all_states_except_draining_and_down(registries: RegistryBackend) -> None:
    registry = await registries.connect()
    generation = await registry.register(make_instance(ttl_ms=SLOW_TTL_MS))
    assert await registry.pause("orders", "a", "", None, generation)
    for reported_state, visible_state in (
        (InstanceState.UNHEALTHY, InstanceState.PAUSED),
        (InstanceState.STARTING, InstanceState.PAUSED),
        (InstanceState.DRAINING, InstanceState.DRAINING),
        (InstanceState.READY, InstanceState.PAUSED),
    ):
        await registry.set_state("orders", "a", generation, reported_state)
        assert get_only_instance(await registry.snapshot()).state is visible_state
    await registries.advance(EXTRA_TTLS + 1 + STEP_TTLS)
    assert get_only_instance(await registry.snapshot()).state is InstanceState.PAUSED, (
        "a suspect instance would receive calls"
    )
    await registries.wait_for_snapshot(
        registry, lambda observed: get_only_instance(observed).state is InstanceState.DOWN, EXTRA_TTLS + DOWN_AFTER_TTLS
    )
    assert await registry.heartbeat("orders", "a", generation, InstanceLoad()) is not None
    assert get_only_instance(await registry.snapshot()).state is InstanceState.PAUSED


async def test_advertised_semver_is_kept_when_the_last_ready_instance_is_paused(registries: RegistryBackend) -> None:
    registry = await registries.connect()
    await registry.register(make_instance("low", "2.1.0", ttl_ms=LONG_TTL_MS))
    await registry.register(make_instance("high", "2.2.0", ttl_ms=LONG_TTL_MS))
    for paused, lowest in (("low", "2.2.0"), ("high", "2.2.0")):
        assert await registry.pause("orders", paused, "", None, None)
        assert str((await registry.snapshot()).services["orders"].majors[2]) == lowest
    assert await registry.resume("orders", "low", None)
    assert str((await registry.snapshot()).services["orders"].majors[2]) == "2.1.0"


async def test_pause_resume_and_drain_return_false_for_unknown_instance(registries: RegistryBackend) -> None:
    registry = await registries.connect()
    generation = await registry.register(make_instance())
    before = (await registry.snapshot()).revision
    for pause_generation in (generation, None):
        for service, instance_id in (("orders", "b"), ("billing", "a")):
            assert not await registry.pause(service, instance_id, "", None, pause_generation)
            assert not await registry.resume(service, instance_id, pause_generation)
            assert not await registry.request_drain(service, instance_id)
    assert (await registry.snapshot()).revision == before
    assert await registry.resume("orders", "a", generation), "the instance exists, but was not paused"
    assert (await registry.snapshot()).revision == before


# --- re-registration --------------------------------------------------------------------------------------------------


async def test_reregistration_keeps_operator_pause_and_clears_own_pause(registries: RegistryBackend) -> None:
    registry = await registries.connect()
    first = await registry.register(make_instance(ttl_ms=LONG_TTL_MS))
    assert await registry.pause("orders", "a", "tired", None, first)
    assert await registry.pause("orders", "a", "wait", 60_000, None)
    commands = get_only_instance(await registry.snapshot()).commands
    await registry.register(make_instance(ttl_ms=LONG_TTL_MS))
    actual = get_only_instance(await registry.snapshot())
    assert (actual.state, actual.pause, actual.commands) == (InstanceState.PAUSED, None, commands)
    assert await registry.resume("orders", "a", None)
    await registry.register(make_instance(ttl_ms=LONG_TTL_MS, pause=Pause("still tired")))
    actual = get_only_instance(await registry.snapshot())
    assert (actual.state, actual.pause, actual.commands) == (
        InstanceState.PAUSED,
        Pause("still tired"),
        OperatorCommands(),
    )


async def test_operator_pause_survives_deregistration_and_reregistration(registries: RegistryBackend) -> None:
    registry = await registries.connect()
    generation = await registry.register(make_instance(ttl_ms=LONG_TTL_MS))
    assert await registry.pause("orders", "a", "wait", None, None)
    assert await registry.pause("orders", "a", "tired", None, generation)
    await registry.deregister("orders", "a", generation)
    assert (await registry.snapshot()).services["orders"].instances == ()
    await registry.register(make_instance("b", ttl_ms=LONG_TTL_MS))
    await registry.register(make_instance("a", ttl_ms=LONG_TTL_MS))
    actual = {i.id: (i.state, i.pause, i.commands) for i in (await registry.snapshot()).services["orders"].instances}
    assert actual == {
        "a": (InstanceState.PAUSED, None, OperatorCommands(Pause("wait"))),
        "b": (InstanceState.READY, None, OperatorCommands()),
    }


async def test_registration_restores_operator_pause_after_data_loss(
    registries: RegistryBackend,
) -> None:
    registry = await registries.connect()
    await registry.register(make_instance(ttl_ms=LONG_TTL_MS))
    assert await registry.pause("orders", "a", "wait", None, None)
    observed = get_only_instance(await registry.snapshot())
    await registries.lose_data()
    await registry.register(make_instance(ttl_ms=LONG_TTL_MS, commands=observed.commands))
    actual = get_only_instance(await registry.snapshot())
    assert (actual.state, actual.commands) == (InstanceState.PAUSED, observed.commands)


async def test_reregistration_does_not_restore_pause_that_operator_has_ended(registries: RegistryBackend) -> None:
    registry = await registries.connect()
    await registry.register(make_instance(ttl_ms=LONG_TTL_MS))
    assert await registry.pause("orders", "a", "wait", None, None)
    observed = get_only_instance(await registry.snapshot())
    assert await registry.resume("orders", "a", None)
    await registry.register(make_instance(ttl_ms=LONG_TTL_MS, commands=observed.commands))
    assert (
        get_only_instance(await registry.snapshot()).state,
        get_only_instance(await registry.snapshot()).commands,
    ) == (
        InstanceState.READY,
        OperatorCommands(),
    )


# --- drain ----------------------------------------------------------------------------------------------------------------


async def test_drain_request_stays_in_the_snapshot_until_the_instance_reregisters(registries: RegistryBackend) -> None:
    owner, operator = await registries.connect(), await registries.connect()
    generation = await owner.register(make_instance(ttl_ms=LONG_TTL_MS))
    before = await owner.snapshot()
    watch = await start_watch(owner.wait_for_change(before.revision, 90))
    async with asyncio.timeout(WATCH_TIMEOUT_SECONDS):
        assert await operator.request_drain("orders", "a")
        assert await watch > before.revision
    actual = get_only_instance(await owner.snapshot())
    assert (actual.state, actual.commands) == (InstanceState.READY, OperatorCommands(drain=True)), (
        "the instance changes its own state"
    )
    await owner.set_state("orders", "a", generation, InstanceState.DRAINING)
    actual = get_only_instance(await operator.snapshot())
    assert (actual.state, actual.commands) == (InstanceState.DRAINING, OperatorCommands(drain=True))
    await owner.register(make_instance(ttl_ms=LONG_TTL_MS, commands=actual.commands))
    assert (get_only_instance(await owner.snapshot()).state, get_only_instance(await owner.snapshot()).commands) == (
        InstanceState.READY,
        OperatorCommands(),
    )


async def test_resuming_an_instance_does_not_clear_its_drain_request(registries: RegistryBackend) -> None:
    registry = await registries.connect()
    await registry.register(make_instance(ttl_ms=LONG_TTL_MS))
    assert await registry.pause("orders", "a", "wait", None, None)
    assert await registry.request_drain("orders", "a")
    assert get_only_instance(await registry.snapshot()).commands == OperatorCommands(Pause("wait"), drain=True)
    assert await registry.resume("orders", "a", None)
    assert get_only_instance(await registry.snapshot()).commands == OperatorCommands(drain=True)


# --- metadata ---------------------------------------------------------------------------------------------------------


async def test_set_metadata_replaces_metadata(registries: RegistryBackend) -> None:
    owner, reader = await registries.connect(), await registries.connect()
    generation = await owner.register(make_instance(metadata={"zone": "eu-1", "rack": "7"}, ttl_ms=LONG_TTL_MS))
    before = await reader.snapshot()
    await owner.set_metadata("orders", "a", generation, {"zone": "eu-2", "büro": "→"})
    after = await reader.snapshot()
    assert get_only_instance(after).metadata == {"zone": "eu-2", "büro": "→"}
    assert after.revision > before.revision
    await owner.set_metadata("orders", "a", generation, {"zone": "eu-2", "büro": "→"})
    assert (await reader.snapshot()).revision == after.revision, "the same again is no change"
    await owner.set_metadata("orders", "a", generation, {})
    assert get_only_instance(await reader.snapshot()).metadata == {}
