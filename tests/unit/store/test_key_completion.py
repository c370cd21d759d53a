"""The round trips in which the store completes an idempotency key."""

import asyncio
from collections.abc import Sequence
from typing import Any, Self

from meshq.core.delivery.idempotency import IdempotencyKey
from meshq.interfaces import KeyLookup, KeyState
from meshq.redis.connection import RedisCommand
from meshq.redis.embedded.server import EmbeddedRedis
from meshq.runtime.clock import ManualClock
from meshq.store.client import RedisStore

TTL_SECONDS = 600.0
KEYS = [IdempotencyKey("orders", f"k{number}", "d", origin="parent") for number in range(3)]
DONE = KeyLookup(KeyState.DONE, b"response")


class WatchedRedis:
    """An endpoint that counts round trips, and lets duplicates look `KEYS` up after each single command."""

    location = "watched:"
    is_remote = False

    def __init__(self) -> None:
        self._server = EmbeddedRedis(ManualClock())
        self.other_instance = RedisStore(self._server, "test")
        self.round_trips = 0
        self.lookups: list[KeyLookup] = []

    def connect(self, timeout: float, *, single_connection: bool = False) -> Self:
        return self

    async def execute(self, commands: Sequence[RedisCommand]) -> list[Any]:
        self.round_trips += 1
        replies = []
        for command in commands:
            replies += await self._server.execute([command])
            self.lookups += [
                await self.other_instance.idempotency.acquire_key(key, "duplicate", TTL_SECONDS) for key in KEYS
            ]
        return replies

    def __getattr__(self, name: str) -> Any:
        return getattr(self._server, name)


async def acquire_keys() -> WatchedRedis:
    redis = WatchedRedis()
    for key in KEYS:
        await redis.other_instance.idempotency.acquire_key(key, "owner", TTL_SECONDS)
    return redis


async def test_each_of_several_consecutive_completions_takes_one_round_trip() -> None:
    redis = await acquire_keys()
    store = RedisStore(redis, "test")

    for key in KEYS:
        await store.idempotency.complete_key(key, "owner", DONE.response, 200, TTL_SECONDS)

    assert redis.round_trips == len(KEYS)
    assert redis.lookups[-len(KEYS) :] == [DONE] * len(KEYS)


async def test_duplicate_never_finds_a_completed_key_before_its_response() -> None:
    redis = await acquire_keys()
    store = RedisStore(redis, "test")
    first, *others = [store.idempotency.complete_key(key, "owner", DONE.response, 200, TTL_SECONDS) for key in KEYS]
    without_response = store.idempotency.complete_key(
        IdempotencyKey("orders", "job", "d"), "owner", b"", 200, TTL_SECONDS
    )

    await asyncio.gather(without_response, first, store.idempotency.unpin_responses("parent"), *others)

    assert {lookup.state for lookup in redis.lookups} == {KeyState.RUNNING, KeyState.DONE}
    assert redis.lookups[-len(KEYS) :] == [DONE] * len(KEYS)
