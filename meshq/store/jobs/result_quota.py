"""Accounts for the room that the results of jobs take in Redis.

Keys, all prefixed with `meshq:<mesh>:`, and the scripts in store/lua/ that describe them:

    usage:{quota}:<callee>:<caller>          counter for the small results of one job history (reserve_quota.lua)
    {quota}:results, :<callee>:<caller>      counters for large results (quota.lua)
    jobs:{<callee>/<caller>}:line            the jobs that wait for room, also :line-expiries (join_room_line.lua)
    {quota}:parents, :<id>                   the parents whose children wait for room (report_blocked_parent.lua)
"""

import asyncio
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress

from msgspec import Struct

from meshq.core.bounded_dict import BoundedDict
from meshq.core.delivery.retention import RetentionLimits
from meshq.core.jobs.result_room import (
    MAX_LINE_LENGTH,
    RESULT_OVERHEAD_BYTES,
    BlockedParent,
    LinePlace,
    ResultClass,
    Room,
)
from meshq.core.jobs.updates import Discard, JobReply, JobUpdate, Keep
from meshq.interfaces import StoreUnavailableError
from meshq.store.batching import RedisBatcher, to_ms
from meshq.store.jobs.layout import QUOTA_HASH_TAG

MAX_CREDIT_BYTES = 64 * 1024
CREDIT_SECONDS = 60.0
MAX_CREDITS = 1000


class _Credit(Struct, kw_only=True):
    """Room that was reserved ahead, so that most small results of a busy service need no round trip of their own.

    A refill is at most what has been used since the last one. Many nearly idle instances would otherwise use up the room.
    """

    usable_until: float
    """In the event loop's time, in seconds."""
    remaining_bytes: int = 0
    used_bytes: int = 0
    """The size of the results since the last refill."""
    room: Room | None = None
    """The reply to the last refill."""


class RedisResultQuotaStore:
    """Implements `interfaces.ResultQuotaStore`."""

    def __init__(self, batcher: RedisBatcher, key_prefix: str, retention: RetentionLimits) -> None:
        self._batcher = batcher
        self._key_prefix = key_prefix
        self._quota = retention.max_bytes
        self._default_ttl_ms = round(retention.result_ttl * 1000)
        self._credits: BoundedDict[tuple[str, str, int, ResultClass], _Credit] = BoundedDict(MAX_CREDITS)
        """By service, caller, and the TTL and the class of the results."""

    async def reserve_result(
        self, service: str, caller: str, size: int, ttl_ms: int, result_class: ResultClass
    ) -> Room:
        size += RESULT_OVERHEAD_BYTES
        ttl_ms = ttl_ms or self._default_ttl_ms
        if result_class is ResultClass.LARGE:  # its charge must be exact, because it can be refunded
            return await self._request(service, caller, size, ttl_ms, result_class)
        credit = self._get_credit(service, caller, ttl_ms, result_class)
        if credit.room is not None and size <= credit.remaining_bytes:
            credit.remaining_bytes -= size
            credit.used_bytes += size
            return credit.room
        charged_ms = ttl_ms + round(CREDIT_SECONDS * 1000)
        refill_bytes = min(credit.used_bytes, MAX_CREDIT_BYTES)
        credit.used_bytes = 0
        room = await self._request(service, caller, size + refill_bytes, charged_ms, result_class)
        if refill_bytes and not room.is_granted:
            refill_bytes = 0
            room = await self._request(service, caller, size, charged_ms, result_class)
        if room.is_granted:
            credit.remaining_bytes += refill_bytes
            credit.used_bytes += size
            credit.room = room
        return room

    async def measure_room(self, service: str, caller: str, result_class: ResultClass) -> int:
        return (await self._request(service, caller, size=0, ttl_ms=0, result_class=result_class)).free_bytes

    async def _request(self, service: str, caller: str, size: int, ttl_ms: int, result_class: ResultClass) -> Room:
        keys = [f"{self._key_prefix}:usage:{{{QUOTA_HASH_TAG}}}:{service}:{caller}"]
        args = (service, caller, size, result_class.value, ttl_ms, self._quota)
        ((is_granted, free_bytes, max_bytes),) = await self._batcher.call("reserve_quota", QUOTA_HASH_TAG, keys, args)
        return Room(is_granted, max(0, free_bytes - RESULT_OVERHEAD_BYTES), max_bytes - RESULT_OVERHEAD_BYTES)

    def _get_credit(self, service: str, caller: str, ttl_ms: int, result_class: ResultClass) -> _Credit:
        now = asyncio.get_running_loop().time()
        credit = self._credits.get((service, caller, ttl_ms, result_class))
        if credit is None or credit.usable_until <= now:
            credit = _Credit(usable_until=now + CREDIT_SECONDS)
            self._credits[service, caller, ttl_ms, result_class] = credit
        return credit

    async def move_charges(
        self, service: str, caller: str, updates: Mapping[str, JobUpdate], replies: Mapping[str, JobReply]
    ) -> None:
        """Count the results that `updates` keep against the quota for longer, and stop counting discarded ones."""
        charges_by_ttl: defaultdict[int, list[tuple[int, int]]] = defaultdict(list)
        for job_id, (record, _) in replies.items():
            update = updates.get(job_id)
            if isinstance(update, Keep | Discard) and record and record.is_finished and record.result_bytes > 0:
                ttl_ms = (update.result_ttl_ms or self._default_ttl_ms) if isinstance(update, Keep) else 0
                charges_by_ttl[ttl_ms].append((record.result_bytes, record.result_until_ms))
        keys = [f"{self._key_prefix}:{{{QUOTA_HASH_TAG}}}:results"]
        for ttl_ms, charges in charges_by_ttl.items():
            with suppress(StoreUnavailableError):  # the updates stand, and the charges expire by themselves
                await self._batcher.call("move_charges", QUOTA_HASH_TAG, keys, (service, caller, charges, ttl_ms))

    async def join_room_line(self, service: str, caller: str, cursor: str, ttl_seconds: float) -> LinePlace:
        history = f"{service}/{caller}"
        keys = [f"{self._key_prefix}:jobs:{{{history}}}:{suffix}" for suffix in ("line", "line-expiries")]
        args = (cursor, round(ttl_seconds * 1000), MAX_LINE_LENGTH)
        (place,) = await self._batcher.call("join_room_line", history, keys, args)
        return LinePlace(*place)

    async def report_blocked_parent(
        self, parent: BlockedParent, ttl_seconds: float, min_deadlock_seconds: float
    ) -> bool | None:
        ttl_ms = to_ms(ttl_seconds)
        min_deadlock_ms = round(min_deadlock_seconds * 1000)
        parents_key = f"{self._key_prefix}:{{{QUOTA_HASH_TAG}}}:parents"
        keys = [parents_key, f"{parents_key}:{parent.id}"]
        histories = [(f"{callee}/{parent.service}", *room) for callee, room in parent.room_by_callee.items()]
        args = (parent.id, parent.created_ms, histories, parent.waiting_children, ttl_ms, min_deadlock_ms, self._quota)
        ((is_blocked, must_fail),) = await self._batcher.call("report_blocked_parent", QUOTA_HASH_TAG, keys, args)
        return bool(must_fail) if is_blocked else None
