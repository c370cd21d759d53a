"""Redis implementation of `interfaces.Store`. It uses the registry's server, over separate connections.

The module of each part lists its keys. These rules apply to all:

- Expiry times are based on the Redis server's clock.
- Large values and scans are transferred one at a time, over a second connection that is opened on first use. In a shared
  round trip they would delay all other operations, and concurrent reads would exceed the reply size limit.
- In a cluster, a quota's counters and its data can be on different servers, so quota is reserved first and the data is
  written afterwards. If the write fails, the reservation remains until it expires. Data also counts against the quota for
  up to 10 minutes after it expires. The limit is therefore never exceeded, but some capacity can go unused.
"""

import asyncio
from collections.abc import Sequence
from typing import Any

from meshq.core.delivery.retention import RetentionLimits
from meshq.redis.connection import RedisEndpoint
from meshq.store.batching import RedisBatcher
from meshq.store.idempotency import RedisIdempotencyStore
from meshq.store.jobs.changes import RedisJobChanges
from meshq.store.jobs.handler_data import RedisJobDataStore
from meshq.store.jobs.layout import HistoryKeys
from meshq.store.jobs.records import RedisJobStore
from meshq.store.jobs.result_quota import RedisResultQuotaStore
from meshq.store.jobs.signing_keys import RedisSigningKeyStore
from meshq.store.leader_leases import RedisLeaseStore
from meshq.store.named_values import RedisNamedValueStore
from meshq.store.shared_limits import RedisLimitStore

CALL_TIMEOUT_SECONDS = 1.0
"""Timeout for one operation. `complete_key` can take twice as long.

While Redis is marked unavailable, operations fail immediately.
"""
LARGE_VALUE_TIMEOUT_FACTOR = 10
"""Multiplier applied to the timeout for the transfer of a large response."""


class RedisStore:
    """Redis implementation of `interfaces.Store`.

    Args:
        endpoint: The Redis server.
        mesh: The mesh name, which is part of every key.
        retention: TTLs and quotas for stored data. None selects the defaults.
        timeout: Timeout for one operation, in seconds.
    """

    def __init__(
        self,
        endpoint: RedisEndpoint,
        mesh: str,
        *,
        retention: RetentionLimits | None = None,
        timeout: float = CALL_TIMEOUT_SECONDS,
    ) -> None:
        batcher = RedisBatcher(endpoint, timeout)
        key_prefix = f"meshq:{mesh}"
        retention = retention or RetentionLimits()
        self._batcher = batcher
        self._large_value_batcher = RedisBatcher(endpoint, timeout * LARGE_VALUE_TIMEOUT_FACTOR)
        self._large_value_lock = asyncio.Lock()
        self._changes = RedisJobChanges(endpoint, timeout, HistoryKeys(key_prefix))
        self.result_quota = RedisResultQuotaStore(batcher, key_prefix, retention)
        self.jobs = RedisJobStore(
            batcher, self._call_for_large_value, self._changes, self.result_quota, key_prefix, retention
        )
        self.job_data = RedisJobDataStore(batcher, key_prefix, retention)
        self.signing_keys = RedisSigningKeyStore(batcher, key_prefix)
        self.idempotency = RedisIdempotencyStore(batcher, self._call_for_large_value, key_prefix, retention)
        self.limits = RedisLimitStore(batcher, key_prefix, retention)
        self.leases = RedisLeaseStore(batcher, key_prefix)
        self.named_values = RedisNamedValueStore(batcher, key_prefix)

    async def open(self) -> None:
        """Check that Redis is available. If it is not, keep checking in the background."""
        await self._batcher.open()

    async def close(self) -> None:
        await self._batcher.close()
        await self._large_value_batcher.close()
        await self._changes.close()

    async def _call_for_large_value(
        self, script: str, hash_tag: str, keys: Sequence[str], args: Sequence[Any]
    ) -> list[Any]:
        async with self._large_value_lock:
            return await self._large_value_batcher.call(script, hash_tag, keys, args)
