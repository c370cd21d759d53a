"""Backends for the store contract tests: each provides clients of one store, and time control."""

from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any

import redis.asyncio

from meshq.core.delivery.retention import RetentionLimits
from meshq.core.jobs.record import JobState
from meshq.core.jobs.result_room import ResultClass
from meshq.core.jobs.updates import Report
from meshq.interfaces import Store
from meshq.redis.embedded.server import EmbeddedRedis
from meshq.redis.remote import RemoteRedis
from meshq.runtime.clock import ManualClock
from meshq.store.client import RedisStore

SHORT_TTL_SECONDS = 0.3
"""TTL of entries that a test expects to expire. Redis uses real time, so no test assumes that they still exist."""
LONG_TTL_SECONDS = 600.0
TIMEOUT_SECONDS = 60.0
"""Operation timeout, generous because the machine may be busy."""


async def finish_job(store: Store, job_id: str, result: bytes, ttl_ms: int = 0, service: str = "orders") -> None:
    """Report the success of a job that `shop` has sent."""
    report = Report(state=JobState.SUCCEEDED, overrides_lease=True, result=result, result_ttl_ms=ttl_ms)
    await store.jobs.update_jobs(service, "shop", {job_id: report})


async def read_job(store: Store, job_id: str, service: str = "orders") -> tuple[JobState | None, bytes | None]:
    """Return the state and the result of a job that `shop` has sent."""
    record, result = await store.jobs.get_result(service, "shop", job_id)
    return None if record is None else record.state, result


class StoreBackend(ABC):
    """One store, empty at the start of the test. A test sets `retention` before its first client."""

    def __init__(self) -> None:
        self.retention = RetentionLimits()
        self._clients: list[Store] = []

    async def connect(self) -> Store:
        client = self.create_client()
        self._clients.append(client)
        await client.open()
        return client

    async def close(self) -> None:
        for client in self._clients:
            await client.close()

    @abstractmethod
    def create_client(self) -> Store: ...
    @abstractmethod
    async def advance(self, seconds: float) -> None:
        """Advance time by this many seconds."""

    @abstractmethod
    async def execute(self, *command: object) -> object:
        """Run a Redis command, as another release would."""


class EmbeddedStoreBackend(StoreBackend):
    def __init__(self, path: Path | None = None) -> None:
        super().__init__()
        self.clock = ManualClock()
        self._redis = EmbeddedRedis(self.clock, path)

    def create_client(self) -> Store:
        return RedisStore(self._redis, "test", retention=self.retention)

    async def advance(self, seconds: float) -> None:
        self.clock.advance(seconds)

    async def execute(self, *command: object) -> object:
        return self._redis.execute_nowait(*command)

    async def close(self) -> None:
        await super().close()
        await self._redis.shutdown()


class RedisStoreBackend(StoreBackend):
    def __init__(self, url: str) -> None:
        super().__init__()
        self.url = url

    def create_client(self) -> Store:
        return RedisStore(RemoteRedis(self.url), "test", retention=self.retention, timeout=TIMEOUT_SECONDS)

    async def execute(self, *command: object) -> object:
        async with self.redis() as client:
            return await client.execute_command(*command)

    async def advance(self, seconds: float) -> None:
        async with self.redis() as client:
            # Block on an empty list, so that the wait is measured by Redis's own clock.
            await client.blpop(["nothing comes here"], timeout=seconds)

    def redis(self) -> Any:
        return redis.asyncio.Redis.from_url(self.url, protocol=2, socket_timeout=None)


async def reserve(
    store: Store, service: str, caller: str, size: int, result_class: ResultClass = ResultClass.LARGE
) -> bool:
    return (
        await store.result_quota.reserve_result(service, caller, size, ttl_ms=0, result_class=result_class)
    ).is_granted
