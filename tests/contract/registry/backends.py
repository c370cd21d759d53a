"""What the registry suite runs on: clients of one registry with a short lease, and time that passes."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from typing import Any

import redis.asyncio

from meshq.adapters.clock import ManualClock
from meshq.adapters.redis.registry import RedisRegistry
from meshq.core.names import parse_version
from meshq.core.registry.instances import Instance, InstanceState, Snapshot
from meshq.interfaces import Registry
from tests.support.registries import EmbeddedRegistryHub

TTL_MS = 1000
"""Of the registries here, real or not: long enough to do several things before it has passed."""
LONG_TTL_MS = 120_000
"""Of an instance that is to live through the test without renewing."""
TTLS_PER_SECOND = 1000 / TTL_MS
"""In lease times."""
SUSPECT_AFTER_TTLS = 1 + TTLS_PER_SECOND
DOWN_AFTER_TTLS = 2 + TTLS_PER_SECOND
EXTRA_TTLS = 3
SLOW_TTL_MS = TTL_MS + 1000 * EXTRA_TTLS
"""A lease for tests that look between its end and `down`, which is one lease later: a busy machine could miss a second."""
"""Lease times after the last renewal: 16 s and 31 s where a lease is 15 s."""
WATCH_TIMEOUT_SECONDS = 60.0
"""Seconds in which a watch that was woken returns on any machine: fewer than the 90 after which it would by itself."""
STEP_TTLS = 0.1


class RegistryBackend(ABC):
    """One registry, empty at the start of the test."""

    large_instance_count = 1000
    """Instances of a test of many."""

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
        """Let that many lease times pass."""

    @abstractmethod
    async def lose_data(self) -> None:
        """Empty the registry behind its clients' backs."""

    async def wait_for_snapshot(
        self, reader: Registry, predicate: Callable[[Snapshot], object], max_ttls: float
    ) -> Snapshot:
        """The first picture that it holds of, as one sees it who follows every change, and lets so many lease times pass
        meanwhile (a little more, so that what is due then has happened)."""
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
        self._hub = EmbeddedRegistryHub(self._clock, ttl_ms=TTL_MS)

    def create_client(self) -> Registry:
        return self._hub.connect()

    async def advance(self, ttls: float) -> None:
        self._clock.advance(ttls * TTL_MS / 1000)
        self._hub.tick()

    async def lose_data(self) -> None:
        self._hub.clear()
        self._clock.advance(0.001)


class RedisBackend(RegistryBackend):
    def __init__(self, url: str) -> None:
        super().__init__()
        self.url = url

    def create_client(self) -> Registry:
        return RedisRegistry(self.url, "test", ttl_ms=TTL_MS)

    async def advance(self, ttls: float) -> None:
        async with self.redis() as client:
            # Redis itself waits, on a list that stays empty: it is its clock that counts.
            await client.blpop(["nothing comes here"], timeout=ttls * TTL_MS / 1000)

    async def lose_data(self) -> None:
        async with self.redis() as client:
            await client.flushdb()

    def redis(self) -> Any:
        return redis.asyncio.Redis.from_url(self.url, protocol=2, socket_timeout=None)


async def start_watch(change: Awaitable[int]) -> asyncio.Future[int]:
    """`change`, begun: it waits already."""
    task = asyncio.ensure_future(change)
    done, _ = await asyncio.wait([task], timeout=0.05)
    assert not done, "it did not wait"
    return task


def get_only_instance(snapshot: Snapshot) -> Instance:
    """The one instance of orders."""
    (only_instance,) = snapshot.services["orders"].instances
    return only_instance


def get_majors(snapshot: Snapshot) -> dict[int, str]:
    return {major: str(version) for major, version in snapshot.services["orders"].majors.items()}


def make_instance(
    instance_id: str = "a", version: str = "2.3.1", state: InstanceState = InstanceState.READY, **overrides: Any
) -> Instance:
    """Of the service orders."""
    parsed = parse_version(version)
    return Instance(
        overrides.pop("service", "orders"),
        instance_id,
        parsed,
        overrides.pop("majors", (parsed.major,)),
        state,
        **overrides,
    )
