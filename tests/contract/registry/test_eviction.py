"""Contract tests for eviction and self-preservation (core/registry/instances.py), on every registry implementation.

Healthy instances get a lease that outlasts the test, so that a thousand of them need no heartbeats.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable

from meshq.core.registry.instances import InstanceLoad, InstanceState, Snapshot, eviction_limit
from meshq.interfaces import Registry
from tests.contract.registry.backends import (
    DOWN_AFTER_TTLS,
    LONG_TTL_MS,
    SUSPECT_AFTER_TTLS,
    TTL_MS,
    TTLS_PER_SECOND,
    RegistryBackend,
    make_instance,
)

REGISTER_CONCURRENCY = 20
SERVICE_COUNT = 10
ALMOST_ONE_SECOND_MS = 990
"""One second, less a tolerance for rounding to milliseconds and for reading different processes' clocks."""


async def register_many(registry: Registry, names: Iterable[str], ttl_ms: int = 0) -> dict[str, tuple[str, int]]:
    """Register instances across ten services, and return each one's service and generation."""
    registrations: dict[str, tuple[str, int]] = {}
    waiting = list(enumerate(names))

    async def work() -> None:
        while waiting:
            number, name = waiting.pop()
            service = f"service-{number % SERVICE_COUNT}"
            registrations[name] = service, await registry.register(make_instance(name, service=service, ttl_ms=ttl_ms))

    await asyncio.gather(*(work() for _ in range(REGISTER_CONCURRENCY)))
    return registrations


def count_states(snapshot: Snapshot) -> Counter[InstanceState]:
    return Counter(i.state for service in snapshot.services.values() for i in service.instances)


def get_evicted_ids(snapshot: Snapshot) -> set[str]:
    return {i.id for service in snapshot.services.values() for i in service.instances if i.state is InstanceState.DOWN}


async def test_self_preservation_prevents_eviction_when_all_leases_expire(registries: RegistryBackend) -> None:
    owner, reader = await registries.connect(), await registries.connect()
    silent = await register_many(owner, (f"silent-{n}" for n in range(registries.large_instance_count)))
    all_suspect = {InstanceState.SUSPECT: registries.large_instance_count}
    await registries.wait_for_snapshot(
        reader, lambda observed: count_states(observed) == all_suspect, SUSPECT_AFTER_TTLS
    )
    for _ in range(6):
        await registries.advance(1)
        revision = (await reader.snapshot()).revision
        await reader.wait_for_change(revision, 0)
        snapshot = await reader.snapshot()
        assert snapshot.self_preservation
        assert count_states(snapshot) == all_suspect
    service, generation = silent["silent-7"]
    assert await owner.heartbeat(service, "silent-7", generation, InstanceLoad()) is not None
    snapshot = await reader.snapshot()
    (recovered,) = (i for i in snapshot.services[service].instances if i.id == "silent-7")
    assert recovered.last_seen_ms > snapshot.services[service].instances[0].last_seen_ms
    assert get_evicted_ids(snapshot) == set()


async def test_few_expired_instances_among_many_are_evicted_on_time(registries: RegistryBackend) -> None:
    owner, reader = await registries.connect(), await registries.connect()
    live = registries.large_instance_count - 10
    await register_many(owner, (f"lives-{n}" for n in range(live)), LONG_TTL_MS)
    silent = await register_many(owner, (f"silent-{n}" for n in range(10)))
    last_seen = max(i.last_seen_ms for s in (await reader.snapshot()).services.values() for i in s.instances)
    suspects = await registries.wait_for_snapshot(
        reader, lambda observed: count_states(observed)[InstanceState.READY] == live, SUSPECT_AFTER_TTLS
    )
    assert not suspects.self_preservation
    evicted = await registries.wait_for_snapshot(
        reader, lambda observed: len(get_evicted_ids(observed)) == 10, DOWN_AFTER_TTLS
    )
    assert not evicted.self_preservation
    assert evicted.revision >= last_seen + 2 * TTL_MS
    assert (get_evicted_ids(evicted), count_states(evicted)) == (
        set(silent),
        {InstanceState.READY: live, InstanceState.DOWN: 10},
    )


async def test_evictions_per_second_do_not_exceed_limit(registries: RegistryBackend) -> None:
    owner, reader = await registries.connect(), await registries.connect()
    await register_many(owner, (f"lives-{n}" for n in range(5)), LONG_TTL_MS)
    silent = await register_many(owner, ("silent-1", "silent-2", "silent-3"))
    assert eviction_limit(len(silent) + 5) == 1
    evicted_counts, revisions = [0], [0]
    while evicted_counts[-1] < len(silent):
        snapshot = await registries.wait_for_snapshot(
            reader,
            lambda observed: len(get_evicted_ids(observed)) > evicted_counts[-1],
            DOWN_AFTER_TTLS + TTLS_PER_SECOND,
        )
        evicted_counts.append(len(get_evicted_ids(snapshot)))
        revisions.append(snapshot.revision)
    # A revision is the time of the latest change, which here is the latest eviction.
    for before, revision in zip(evicted_counts[1:], revisions[1:], strict=True):
        assert revisions[-1] - revision >= (evicted_counts[-1] - before) * ALMOST_ONE_SECOND_MS
    assert count_states(snapshot) == {InstanceState.READY: 5, InstanceState.DOWN: 3}


async def test_self_preservation_ends_when_all_instances_reregister(registries: RegistryBackend) -> None:
    owner, reader = await registries.connect(), await registries.connect()
    names = [f"silent-{n}" for n in range(12)]
    silent = await register_many(owner, names)
    preserved = await registries.wait_for_snapshot(
        reader,
        lambda observed: observed.self_preservation and count_states(observed) == {InstanceState.SUSPECT: 12},
        SUSPECT_AFTER_TTLS,
    )
    await registries.advance(2 + TTLS_PER_SECOND)
    assert await reader.wait_for_change(preserved.revision, 0) == preserved.revision, "nothing has changed"
    for name, (service, _) in silent.items():
        await owner.register(make_instance(name, service=service, ttl_ms=LONG_TTL_MS))
    recovered = await reader.snapshot()
    assert count_states(recovered) == {InstanceState.READY: 12}
    # Self-preservation ends with the next sweep, which an incremental read does not trigger.
    await registries.wait_for_snapshot(reader, lambda observed: not observed.self_preservation, 2 + TTLS_PER_SECOND)
    await registries.advance(2 + TTLS_PER_SECOND)
    assert count_states(await reader.snapshot()) == {InstanceState.READY: 12}, "none of them was lost meanwhile"


async def test_dead_instances_are_evicted_after_self_preservation_ends(registries: RegistryBackend) -> None:
    owner, reader = await registries.connect(), await registries.connect()
    silent = await register_many(owner, (f"silent-{n}" for n in range(30)))
    await registries.wait_for_snapshot(
        reader,
        lambda observed: observed.self_preservation and count_states(observed) == {InstanceState.SUSPECT: 30},
        SUSPECT_AFTER_TTLS,
    )
    await registries.advance(1.5)
    lost = {"silent-4", "silent-17"}
    for name, (service, _) in silent.items():
        if name not in lost:
            await owner.register(make_instance(name, service=service, ttl_ms=LONG_TTL_MS))
    after = await registries.wait_for_snapshot(
        reader, lambda observed: get_evicted_ids(observed) == lost, DOWN_AFTER_TTLS
    )
    assert not after.self_preservation
    assert count_states(after) == {InstanceState.READY: 28, InstanceState.DOWN: 2}


async def test_flapping_instance_does_not_block_eviction_of_others(registries: RegistryBackend) -> None:
    owner, reader = await registries.connect(), await registries.connect()
    flapping = await owner.register(make_instance("flapping"))
    await owner.register(make_instance("dead"))
    for _ in range(8):
        await registries.advance(1.1)
        await reader.wait_for_change((await reader.snapshot()).revision, 0)
        if "dead" in get_evicted_ids(await reader.snapshot()):
            return
        await owner.heartbeat("orders", "flapping", flapping, InstanceLoad())
    raise AssertionError("it is never given up")
