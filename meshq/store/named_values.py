"""Named values, in the keys `meshq:<mesh>:offset:{<name>}`.

A value is a stream offset, an ordered message's next attempt, a schedule's cursor or pause, or a mark of recent calls.
"""

from meshq.core.formats import StoredFormat
from meshq.interfaces import StoreDataError, StoreFullError
from meshq.store.batching import FULL_MESSAGE, RedisBatcher, to_ms


class RedisNamedValueStore:
    """Implements `interfaces.NamedValueStore`."""

    def __init__(self, batcher: RedisBatcher, key_prefix: str) -> None:
        self._batcher = batcher
        self._key_prefix = key_prefix

    async def put_offset(self, name: str, offset: int, ttl_seconds: float | None = None) -> None:
        await self.put_value(name, b"%d" % offset, ttl_seconds)

    async def get_offset(self, name: str) -> int | None:
        raw_offset = await self.get_value(name)
        try:
            return None if raw_offset is None else int(raw_offset)
        except ValueError as error:
            raise StoreDataError(StoredFormat.OFFSET.explain(raw_offset or b"")) from error

    async def delete_offset(self, name: str) -> None:
        await self._batcher.call("delete", name, [self._get_key(name)])

    async def put_value(self, name: str, content: bytes, ttl_seconds: float | None) -> None:
        args = (content, 0 if ttl_seconds is None else to_ms(ttl_seconds))
        if await self._batcher.call("put", name, [self._get_key(name)], args) != [True]:
            raise StoreFullError(FULL_MESSAGE)

    async def get_value(self, name: str) -> bytes | None:
        (content,) = await self._batcher.call("get", name, [self._get_key(name)])
        return bytes(content) if content else None

    async def replace_value(self, name: str, expected: bytes, content: bytes, ttl_seconds: float) -> None:
        args = (expected, content, to_ms(ttl_seconds))
        await self._batcher.call("replace", name, [self._get_key(name)], args)

    def _get_key(self, name: str) -> str:
        return f"{self._key_prefix}:offset:{{{name}}}"
