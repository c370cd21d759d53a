"""Calls Redis functions, batching calls into shared round trips. All calls of one loop turn go together, and so do
those that come during a round trip. Calls of one function on one slot become one call with several items
(lua/store/each.lua).

So there is one round trip at a time, and under load more calls share it. Calls on one key take effect in their order
(except while Redis does not know the functions yet). A call waits for the round trip before its own, and for its own;
each gets half of the timeout.

After a failed round trip Redis counts as away. Calls then fail at once, and a probe in the background waits for Redis.
So no message waits for a connection that cannot be made."""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import msgpack

from meshq.adapters.redis.connection import RedisCommand, Tls, connect
from meshq.adapters.redis.scripts import FunctionCall, evaluate
from meshq.adapters.redis.url import FAILURES, RedisUrl, explain
from meshq.interfaces import StoreAway
from meshq.tasks import Tasks

log = logging.getLogger(__name__)

MAX_WAITING = 32 * 1024 * 1024
"""Most bytes of waiting calls. A 1 Gbit/s network carries this much in under half a second."""
MAX_ITEMS = 1000
"""Most items in one call, unless one caller has more. Redis serves no other client meanwhile; 1,000 items take some 5
ms."""
FIRST_PROBE, LAST_PROBE = 0.1, 1.0
"""Seconds between probes, doubled each time."""
CLOSED = "the store is closed"
KEY_BYTES = 100
"""The estimated size of a key with its small arguments."""


@dataclass(slots=True, eq=False)
class _Call:
    script: str
    slot: str
    items: int
    keys: Sequence[str]
    args: Sequence[Any]
    reply: asyncio.Future[list[Any]] | None


class RedisTurns:
    """The store's calls. `seconds` is the timeout of one call."""

    def __init__(self, url: RedisUrl, seconds: float, tls: Tls | None = None) -> None:
        self._url = url
        self._trip_seconds = seconds / 2
        self._link = connect(url, self._trip_seconds, tls, single=True)
        self._waiting: list[_Call] = []
        self._waiting_bytes = 0
        self._working = False
        self._closed = False
        self._away = ""
        """Why Redis is away; "" unless it is known to be away."""
        self._tasks = Tasks()

    async def open(self) -> None:
        """Check whether Redis answers, so that the first call need not find out."""
        fault = await self._ping()
        if fault:
            self._went(fault)
        else:
            await self._warn_of_eviction()

    async def _warn_of_eviction(self) -> None:
        """Some managed servers evict keys by default."""
        with suppress(*FAILURES):
            async with asyncio.timeout(self._trip_seconds):
                (memory,) = await self._link.ask([RedisCommand("", ("INFO", "memory"))])
            if isinstance(memory, dict) and memory["maxmemory"] and memory["maxmemory_policy"] != "noeviction":
                log.warning(
                    "Redis at %s throws keys away when it is full (%s). Keyed calls are refused from then on, because nobody knows which "
                    "were handled: set its maxmemory-policy to noeviction",
                    self._url.where,
                    memory["maxmemory_policy"],
                )

    async def close(self) -> None:
        self._closed = True
        await self._tasks.close()
        self._fail(self._waiting, CLOSED)
        await self._link.close()

    def call(
        self, script: str, slot: str, keys: Sequence[str], args: Sequence[Any] = (), items: int = 1
    ) -> asyncio.Future[list[Any]]:
        """Run `script` on `items` items. All keys must hash to `slot`. The future has a reply for each item. The method
        and the future raise StoreAway."""
        reply: asyncio.Future[list[Any]] = asyncio.get_running_loop().create_future()
        self._add(_Call(script, slot, items, keys, args, reply))
        return reply

    def tell(self, script: str, slot: str, keys: Sequence[str], args: Sequence[Any]) -> None:
        """Like `call`, for changes that may be lost."""
        with suppress(StoreAway):
            self._add(_Call(script, slot, 1, keys, args, None))

    def _add(self, call: _Call) -> None:
        if self._away or self._closed:
            raise StoreAway(self._away or CLOSED)
        size = KEY_BYTES * len(call.keys) + sum(len(arg) for arg in call.args if type(arg) is bytes)
        if self._waiting and self._waiting_bytes + size > MAX_WAITING:
            raise StoreAway(
                f"{self._waiting_bytes} bytes are already waiting to be stored in Redis at {self._url.where}"
            )
        self._waiting.append(call)
        self._waiting_bytes += size
        if not self._working:
            self._working = True
            self._tasks.start(self._work(), "ask the store")

    async def _work(self) -> None:
        try:
            while self._waiting:
                await self._round_trip(self._take())
        finally:
            self._working = False

    def _take(self) -> list[_Call]:
        calls, self._waiting, self._waiting_bytes = self._waiting, [], 0
        return calls

    async def _round_trip(self, calls: list[_Call]) -> None:
        groups = _grouped(calls)
        try:
            async with asyncio.timeout(self._trip_seconds):
                answers = await evaluate(self._link, [_function_call(group) for group in groups])
        except FAILURES as error:
            self._went(self._describe(error))
            self._fail(calls + self._take(), self._away)
            return
        except asyncio.CancelledError:
            self._fail(calls, CLOSED)
            raise
        for group, answer in zip(groups, answers, strict=True):
            if isinstance(answer, Exception):
                self._fail(group, self._describe(answer))
            else:
                _hand_out(group, msgpack.unpackb(answer, raw=True))

    def _fail(self, calls: list[_Call], why: str) -> None:
        for call in calls:
            if call.reply is not None and not call.reply.done():
                call.reply.set_exception(StoreAway(why))

    def _describe(self, error: BaseException) -> str:
        return explain(error, self._url, self._trip_seconds)

    def _went(self, fault: str) -> None:
        known, self._away = bool(self._away), fault
        if known:
            return
        log.warning("the store does not answer; trying again until it does: %s", fault)
        self._tasks.start(self._probe(), "wait for the store")

    async def _probe(self) -> None:
        pause = FIRST_PROBE
        while self._away:
            await asyncio.sleep(pause)
            pause = min(2 * pause, LAST_PROBE)
            self._away = await self._ping()
        log.info("the store is back: Redis at %s answers", self._url.where)

    async def _ping(self) -> str:
        """Why Redis does not answer; "" if it does."""
        try:
            async with asyncio.timeout(self._trip_seconds):
                await self._link.check()
        except FAILURES as error:
            return self._describe(error)
        return ""


def _function_call(group: list[_Call]) -> FunctionCall:
    keys = [key for call in group for key in call.keys]
    args = msgpack.packb([arg for call in group for arg in call.args], use_bin_type=False)
    return FunctionCall(f"store/{group[0].script}", keys, (args,))


def _grouped(calls: list[_Call]) -> list[list[_Call]]:
    """Group the calls; each group becomes one function call. Groups are ordered by their first calls. A call joins an
    earlier group only if no later group uses one of its keys. So calls on one key keep their order."""
    groups: list[list[_Call]] = []
    latest: dict[tuple[str, str], tuple[int, int]] = {}
    """(script, slot) -> its last group, and the number of items in it"""
    used: dict[str, int] = {}
    """key -> the last group that uses it"""
    for call in calls:
        group, items = latest.get((call.script, call.slot), (-1, MAX_ITEMS))
        if items + call.items > MAX_ITEMS or any(used.get(key, -1) > group for key in call.keys):
            group, items = len(groups), 0
            groups.append([])
        groups[group].append(call)
        latest[call.script, call.slot] = group, items + call.items
        for key in call.keys:
            used[key] = group
    return groups


def _hand_out(group: list[_Call], replies: list[Any]) -> None:
    at = 0
    for call in group:
        if call.reply is not None and not call.reply.done():
            call.reply.set_result(replies[at : at + call.items])
        at += call.items
