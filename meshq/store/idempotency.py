"""Idempotency keys and their stored responses.

Keys, all prefixed with `meshq:<mesh>:`, and the scripts in lua/ that describe them:

    dedup:{<callee>}:<scope>                 an idempotency key (`find_entry` in common.lua)
    dedup:{<callee>}:<scope>:<digest>:retry  retry state for the next attempt (release_key.lua)
    response:{quota}:<callee>:<id>           the key's response (put_response.lua)
    {quota}:bytes, {quota}:bytes:<service>   quota counters for pinned responses (quota.lua)
    {quota}:bytes-cached, {quota}:cache      the size and the index of the cached responses, also per service
    {quota}:origin:<id>:pins, :succeeded     the responses that are pinned for a message (unpin_responses.lua)

Responses share the counters' hash slot, so that the script that reserves quota can evict those of any service.
"""

import asyncio
import logging
from collections.abc import Awaitable, Sequence
from typing import Any

from meshq.core.delivery.idempotency import KEY_TTL_SECONDS, IdempotencyKey
from meshq.core.delivery.principal import hash_parts
from meshq.core.delivery.retention import LARGE_RESPONSE_BYTES, RetentionLimits, is_storable, pin_quota
from meshq.core.formats import StoredFormat
from meshq.interfaces import KeyLookup, KeyState, StoreDataError, StoreFullError, StoreUnavailableError
from meshq.store.batching import FULL_MESSAGE, FunctionCaller, RedisBatcher, to_ms
from meshq.store.jobs.layout import QUOTA_HASH_TAG

logger = logging.getLogger(__name__)

KEYS_EVICTED_MESSAGE = (
    "Redis was full and evicted keys, so meshq cannot determine whether this call is a duplicate: set the server's "
    "maxmemory-policy to noeviction"
)


class RedisIdempotencyStore:
    """Implements `interfaces.IdempotencyStore`."""

    def __init__(
        self, batcher: RedisBatcher, call_for_large_value: FunctionCaller, key_prefix: str, retention: RetentionLimits
    ) -> None:
        self._batcher = batcher
        self._key_prefix = key_prefix
        self._retention = retention
        self._call_for_large_value = call_for_large_value

    async def acquire_key(
        self, key: IdempotencyKey, owner: str, lease_seconds: float, stale_seconds: float = 0.0
    ) -> KeyLookup:
        args = (key.digest, key.is_scoped_by_digest, owner, to_ms(lease_seconds), round(stale_seconds * 1000))
        keys = self._idempotency_keys(key)
        try:
            ((state, *details),) = await self._batcher.call("acquire_key", key.service, keys, (*args, False))
        except StoreFullError:
            # A full Redis still runs this variant. The last argument, `is_full`, limits it to existing keys.
            ((state, *details),) = await self._batcher.call("acquire_key_when_full", key.service, keys, (*args, True))
        if state == b"unreadable":
            raise StoreDataError(StoredFormat.IDEMPOTENCY_KEY.explain(details[0]))
        if state == b"evicted":
            raise StoreFullError(KEYS_EVICTED_MESSAGE)
        if state == b"full":
            raise StoreFullError(FULL_MESSAGE)
        match KeyState(state.decode()):
            case KeyState.DONE:
                return await self._read_response(key, status=details[0], response_id=details[1].decode())
            case KeyState.RUNNING:
                return KeyLookup(KeyState.RUNNING, expires_at_ms=details[0])
            case KeyState.CLAIMED:
                expires_at_ms, claimant, digest = details
                return KeyLookup(
                    KeyState.CLAIMED, expires_at_ms=expires_at_ms, owner=claimant.decode(), digest=digest.decode()
                )
            case KeyState.NEW:
                return KeyLookup(KeyState.NEW, retry_state=details[0].decode())
            case other_state:
                return KeyLookup(other_state)

    async def complete_key(
        self, key: IdempotencyKey, owner: str, response: bytes, status: int, ttl_seconds: float
    ) -> None:
        # A repeated write gets the same ID, so it takes no more space. The owner's name makes the ID unpredictable.
        response_id = hash_parts(key.scope.encode(), key.digest.encode(), owner.encode())
        ttl_ms = to_ms(ttl_seconds)
        quota = self._retention.max_bytes
        keys = [self._response_key(key, response_id), *self._origin_keys(key.origin)]
        args = (key.service, response_id, response, ttl_ms, bool(key.origin), quota, pin_quota(len(response), quota))

        def complete(stored_id: str) -> Awaitable[object]:
            key_args = (key.digest, key.is_scoped_by_digest, owner, status, stored_id, ttl_ms)
            return self._batcher.call(
                "complete_key", key.service, self._idempotency_keys(key), key_args, after_key=keys[0]
            )

        # The response goes first, so that no duplicate finds a completed key whose response is still to come.
        if self._batcher.keeps_order_across_slots and 0 < len(response) <= LARGE_RESPONSE_BYTES:
            # Both share a round trip. A response that finds no room then looks like an evicted one.
            await asyncio.gather(self._batcher.call("put_response", QUOTA_HASH_TAG, keys, args), complete(response_id))
        else:
            is_stored = is_storable(response) and await self._put_response(keys, args, len(response))
            await complete(response_id if is_stored else "")

    async def _put_response(self, keys: Sequence[str], args: Sequence[Any], size: int) -> bool:
        """Store a response of `size` bytes, and return whether that succeeded."""
        if size <= LARGE_RESPONSE_BYTES:
            return await self._batcher.call("put_response", QUOTA_HASH_TAG, keys, args) == [True]
        try:
            return await self._call_for_large_value("put_response", QUOTA_HASH_TAG, keys, args) == [True]
        except StoreUnavailableError as error:
            # The key must be completed anyway; otherwise a duplicate request would be processed again.
            logger.warning("failed to store a response of %d bytes: %s; storing only its status", size, error)
            return False

    async def _read_response(self, key: IdempotencyKey, status: int, response_id: str) -> KeyLookup:
        if not response_id:
            return KeyLookup(KeyState.NOT_STORED, status=status)
        keys = [self._response_key(key, response_id)]
        (response,) = await self._batcher.call("get_response", QUOTA_HASH_TAG, keys, (LARGE_RESPONSE_BYTES,))
        if response is True:  # it is too large for a shared round trip
            (response,) = await self._call_for_large_value("get", QUOTA_HASH_TAG, keys, ())
        if not response:
            return KeyLookup(KeyState.NOT_STORED, status=status)
        return KeyLookup(KeyState.DONE, response)

    async def unpin_responses(self, origin: str) -> None:
        keys = self._origin_keys(origin)
        has_more = True
        while has_more:
            (has_more,) = await self._batcher.call("unpin_responses", QUOTA_HASH_TAG, keys, (to_ms(KEY_TTL_SECONDS),))

    async def release_key(self, key: IdempotencyKey, owner: str, retry_state: str = "", expires_at_ms: int = 0) -> None:
        args = (key.digest, key.is_scoped_by_digest, owner, retry_state, to_ms(KEY_TTL_SECONDS), expires_at_ms)
        await self._batcher.call("release_key", key.service, self._idempotency_keys(key), args)

    def _idempotency_keys(self, key: IdempotencyKey) -> list[str]:
        """Return the three Redis keys of an idempotency key: without and with the request digest, and retry state."""
        name = f"{self._key_prefix}:dedup:{{{key.service}}}:{key.scope}"
        return [name, f"{name}:{key.digest}", f"{name}:{key.digest}:retry"]

    def _response_key(self, key: IdempotencyKey, response_id: str) -> str:
        return f"{self._key_prefix}:response:{{{QUOTA_HASH_TAG}}}:{key.service}:{response_id}"

    def _origin_keys(self, origin: str) -> list[str]:
        return [f"{self._key_prefix}:{{{QUOTA_HASH_TAG}}}:origin:{origin}:{kind}" for kind in ("pins", "succeeded")]
