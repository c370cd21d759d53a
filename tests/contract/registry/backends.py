"""Backends for the registry contract tests: each provides clients of one registry, short leases and time control."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from typing import Any

import redis.asyncio

from meshq.core.names import parse_version
from meshq.core.registry.instances import Instance, InstanceState, Snapshot
from meshq.interfaces import Registry
from meshq.redis.embedded.server import EmbeddedRedis
from meshq.redis.remote import RemoteRedis
from meshq.registry.redis.registry import RedisRegistry
from meshq.runtime.clock import ManualClock

TTL_MS = 1000
"""The default lease TTL in these tests: long enough for several operations."""
LONG_TTL_MS = 120_000
"""Lease TTL for an instance that must outlive the test without heartbeats."""
TTLS_PER_SECOND = 1000 / TTL_MS
"""One second, expressed in lease TTLs."""
SUSPECT_AFTER_TTLS = 1 + TTLS_PER_SECOND
DOWN_AFTER_TTLS = 2 + TTLS_PER_SECOND
EXTRA_TTLS = 3
SLOW_TTL_MS = TTL_MS + 1000 * EXTRA_TTLS
"""Lease TTL for tests that inspect the `suspect` state. It lasts one TTL, and a busy machine could miss 1 s."""
WATCH_TIMEOUT_SECONDS = 60.0
"""Time for a notified watch to return on any machine. It is shorter than the watch's own 90 s timeout."""
STEP_TTLS = 0.1


class RegistryBackend(ABC):
    """One registry, empty at the start of the test."""

    large_instance_count = 1000
    """Number of instances in the large-scale tests."""

    def __init__(self) -> None:
        self._clients: list[Registry] = []

    async def connect(self) -> Registry:
        client = self.create_client()
        self._clients.append(client)
        return client

    async def close(self) -> None:
        for client in self._clients:
            await client.close()

    @abstractmethod
    def create_client(self) -> Registry: ...
    @abstractmethod
    async def advance(self, ttls: float) -> None:
        """Advance time by this many lease TTLs."""

    @abstractmethod
    async def lose_data(self) -> None:
        """Delete all registry data without notifying the clients."""

    async def wait_for_snapshot(
        self, reader: Registry, predicate: Callable[[Snapshot], object], max_ttls: float
    ) -> Snapshot:
        """Watch the registry, and return the first snapshot that satisfies `predicate`.

        Time advances by at most `max_ttls` lease TTLs, plus one step so that events due at the limit are included.
        """
        remaining = max_ttls + STEP_TTLS
        while True:
            snapshot = await reader.snapshot()
            if predicate(snapshot):
                return snapshot
            if await reader.wait_for_change(snapshot.revision, 0) != snapshot.revision:
                continue
            assert remaining > 0, f"not seen within {max_ttls:g} lease times: {snapshot}"
            await self.advance(STEP_TTLS)
            remaining -= STEP_TTLS


class EmbeddedRegistryBackend(RegistryBackend):
    def __init__(self) -> None:
        super().__init__()
        self._clock = ManualClock()
        self._redis = EmbeddedRedis(self._clock)

    def create_client(self) -> Registry:
        return RedisRegistry(self._redis, "test", ttl_ms=TTL_MS)

    async def advance(self, ttls: float) -> None:
        self._clock.advance(ttls * TTL_MS / 1000)

    async def lose_data(self) -> None:
        self._redis.keyspace.del_(*self._redis.keyspace.values)
        self._clock.advance(0.001)


class RedisBackend(RegistryBackend):
    def __init__(self, url: str) -> None:
        super().__init__()
        self.url = url

    def create_client(self) -> Registry:
        return RedisRegistry(RemoteRedis(self.url), "test", ttl_ms=TTL_MS)

    async def advance(self, ttls: float) -> None:
        async with self.redis() as client:
            # Block on an empty list, so that the wait is measured by Redis's own clock.
            await client.blpop(["nothing comes here"], timeout=ttls * TTL_MS / 1000)

    async def lose_data(self) -> None:
        async with self.redis() as client:
            await client.flushdb()

    def redis(self) -> Any:
        return redis.asyncio.Redis.from_url(self.url, protocol=2, socket_timeout=None)


async def start_watch(change: Awaitable[int]) -> asyncio.Future[int]:
    """Start the watch, and return its future once it is blocking."""
    task = asyncio.ensure_future(change)
    done, _ = await asyncio.wait([task], timeout=0.05)
    assert not done, "it did not wait"
    return task


def get_only_instance(snapshot: Snapshot) -> Instance:
    """Return the only instance of the service `orders`."""
    (only_instance,) = snapshot.services["orders"].instances
    return only_instance


def get_majors(snapshot: Snapshot) -> dict[int, str]:
    return {major: str(version) for major, version in snapshot.services["orders"].majors.items()}


def make_instance(
    instance_id: str = "a", version: str = "2.3.1", state: InstanceState = InstanceState.READY, **overrides: Any
) -> Instance:
    """Build an instance, by default of the service `orders`."""
    parsed = parse_version(version)
    return Instance(
        overrides.pop("service", "orders"),
        instance_id,
        parsed,
        overrides.pop("majors", (parsed.major,)),
        state,
        **overrides,
    )
