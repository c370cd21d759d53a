"""Contract tests for eviction (core/registry/instances.py), on every registry implementation."""

import asyncio
from collections import Counter
from collections.abc import Iterable

import pytest

from meshq.core.registry.instances import InstanceState, Snapshot
from meshq.interfaces import Registry
from tests.contract.registry.backends import (
    DOWN_AFTER_TTLS,
    LONG_TTL_MS,
    RegistryBackend,
    make_instance,
)

REGISTER_CONCURRENCY = 20
SERVICE_COUNT = 10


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


@pytest.mark.slow
async def test_expired_instances_are_evicted_on_time_however_many_they_are(registries: RegistryBackend) -> None:
    owner = await registries.connect()
    reader = await registries.connect()
    await register_many(owner, ["lives"], LONG_TTL_MS)
    silent = await register_many(owner, (f"silent-{n}" for n in range(registries.large_instance_count)))

    expected = {InstanceState.READY: 1, InstanceState.DOWN: len(silent)}
    await registries.wait_for_snapshot(reader, lambda observed: count_states(observed) == expected, DOWN_AFTER_TTLS)
