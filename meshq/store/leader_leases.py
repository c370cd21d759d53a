"""Leader leases, in the keys `meshq:<mesh>:leader:{<name>}` (lua/acquire_lease.lua)."""

from meshq.store.batching import RedisBatcher, to_ms


class RedisLeaseStore:
    """Implements `interfaces.LeaseStore`."""

    def __init__(self, batcher: RedisBatcher, key_prefix: str) -> None:
        self._batcher = batcher
        self._key_prefix = key_prefix

    async def acquire_lease(self, name: str, owner: str, ttl_seconds: float) -> bool:
        (is_acquired,) = await self._batcher.call(
            "acquire_lease", name, [f"{self._key_prefix}:leader:{{{name}}}"], (owner, to_ms(ttl_seconds))
        )
        return bool(is_acquired)
