"""The keys that have signed a caller's jobs, in `meshq:<mesh>:signing:{<caller>}:keys` (lua/add_member.lua)."""

from meshq.store.batching import RedisBatcher, to_ms


class RedisSigningKeyStore:
    """Implements `interfaces.SigningKeyStore`."""

    def __init__(self, batcher: RedisBatcher, key_prefix: str) -> None:
        self._batcher = batcher
        self._key_prefix = key_prefix

    async def add_signing_key(self, service: str, key: bytes, ttl_seconds: float) -> None:
        await self._batcher.call("add_member", service, [self._get_key(service)], (key, to_ms(ttl_seconds)))

    async def list_signing_keys(self, service: str) -> set[bytes]:
        (signing_keys,) = await self._batcher.call("list_members", service, [self._get_key(service)])
        return set(signing_keys)

    async def delete_signing_keys(self, service: str) -> None:
        await self._batcher.call("delete", service, [self._get_key(service)])

    def _get_key(self, service: str) -> str:
        return f"{self._key_prefix}:signing:{{{service}}}:keys"
