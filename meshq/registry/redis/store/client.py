"""Redis implementation of `interfaces.Store`. It uses the registry's server, over separate connections.

Keys, all prefixed with `meshq:<mesh>:`, and the scripts in lua/store/ that describe them:

    dedup:{<callee>}:<scope>                 an idempotency key (`find_entry` in common.lua)
    dedup:{<callee>}:<scope>:<digest>:retry  retry state for the next attempt (release_key.lua)
    response:{quota}:<callee>:<id>           the key's response (put_response.lua)
    signing:{<caller>}:keys                  the keys that signed its jobs (add_member.lua)
    checkpoint:{<callee>}:job:<id>, :index   a job's checkpoint, and the index of all (put_job_checkpoint.lua)
    checkpoint:{<callee>}:values:<id>        a job's values, and the copy of its message (use_job_values.lua)
    checkpoint:{<callee>}:data-loss          a mark that waiting jobs may lack their records
    leader:{<name>}                          a leader lease (acquire_lease.lua)
    offset:{<name>}                          a stream offset, a checkpoint, a schedule's cursor or pause, or a mark of calls
    rate:{<service>}:<name>                  a rate-limit bucket: the time at which it is empty (add_usage.lua)
    rate:{<service>}:jobs:buckets, :idle     the buckets of the service's job limits (use_allowances.lua)
    rate:{<service>}:jobs:freed              the allowances that the dispatcher should try again
    {quota}:bytes, {quota}:bytes:<service>   quota counters for pinned responses (quota.lua)
    {quota}:bytes-cached, {quota}:cache      the size and the index of the cached responses, also per service
    {quota}:origin:<id>:pins, :succeeded     the responses that are pinned for a message (unpin_responses.lua)

The keys of the job history are described in job_layout.py, and those of its results' quota in result_quota.py.

In a cluster, the quota counters and the data can be on different servers, so quota is reserved first and the data is
written afterwards. If the write fails, the reservation remains until it expires. Data also counts against the quota for
up to 10 minutes after it expires. The limit is therefore never exceeded, but some capacity can go unused.

Responses share the counters' hash slot, so that the script that reserves quota can evict those of any service.

Large responses and results are transferred one at a time, over a second connection that is opened on first use. In a
shared round trip they would delay all other operations, and concurrent reads would exceed the reply size limit.

All expiry times are based on the Redis server's clock.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Mapping, Sequence
from typing import Any

import msgspec

from meshq.core.delivery.idempotency import (
    KEY_TTL_SECONDS,
    LARGE_RESPONSE_BYTES,
    IdempotencyKey,
    RetentionLimits,
    is_storable,
    pin_quota,
)
from meshq.core.delivery.principal import hash_parts
from meshq.core.formats import StoredFormat
from meshq.core.jobs.delegations import Delegation
from meshq.core.jobs.keys import KeySuccess
from meshq.core.jobs.limits import Allowance, AllowanceAction, Refusal
from meshq.core.jobs.output import AppendOutcome, OutputBatch, OutputPosition, OutputSlice
from meshq.core.jobs.record import (
    JobChanges,
    JobListing,
    JobQuery,
    JobRecord,
    JobState,
    ListedJob,
    MissedJobs,
    WaitingJobs,
)
from meshq.core.jobs.result_room import BlockedParent, LinePlace, ResultClass, Room
from meshq.core.jobs.stats import SampledJobs
from meshq.core.jobs.updates import JobReply, JobUpdate
from meshq.core.jobs.values import MAX_TIMER_SECONDS, MAX_VALUES_BYTES, ValuesCommand, ValuesReply, ValuesStatus
from meshq.interfaces import KeyLookup, KeyState, StoreDataError, StoreFullError, StoreUnavailableError
from meshq.registry.redis.client.batching import RedisBatcher
from meshq.registry.redis.client.connection import RedisEndpoint
from meshq.registry.redis.store.job_changes import RedisJobChanges
from meshq.registry.redis.store.job_layout import QUOTA_HASH_TAG
from meshq.registry.redis.store.job_output import RedisJobOutput
from meshq.registry.redis.store.jobs import RedisJobHistory
from meshq.registry.redis.store.result_quota import RedisResultQuota

logger = logging.getLogger(__name__)

CALL_TIMEOUT_SECONDS = 1.0
"""Timeout for one operation. `complete_key` can take twice as long.

While Redis is marked unavailable, operations fail immediately.
"""
LARGE_VALUE_TIMEOUT_FACTOR = 10
"""Multiplier applied to the timeout for the transfer of a large response."""
FULL_MESSAGE = "Redis is full and rejects writes: raise its maxmemory"
KEYS_EVICTED_MESSAGE = (
    "Redis was full and evicted keys, so meshq cannot determine whether this call is a duplicate: set the server's "
    "maxmemory-policy to noeviction"
)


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
        self._batcher = RedisBatcher(endpoint, timeout)
        self._large_value_batcher = RedisBatcher(endpoint, timeout * LARGE_VALUE_TIMEOUT_FACTOR)
        self._large_value_lock = asyncio.Lock()
        self._key_prefix = f"meshq:{mesh}"
        self._retention_limits = retention or RetentionLimits()
        self._results = RedisResultQuota(self._batcher, self._key_prefix, self._retention_limits)
        self.jobs = RedisJobHistory(self._batcher, self._call_for_large_value, self._key_prefix, self._retention_limits)
        self._changes = RedisJobChanges(endpoint, timeout, self.jobs)
        self._output = RedisJobOutput(
            self._batcher, self._call_for_large_value, self.jobs, self._key_prefix, self._retention_limits
        )

    async def open(self) -> None:
        """Check that Redis is available. If it is not, keep checking in the background."""
        await self._batcher.open()

    async def close(self) -> None:
        await self._batcher.close()
        await self._large_value_batcher.close()
        await self._changes.close()

    async def acquire_key(
        self, key: IdempotencyKey, owner: str, lease_seconds: float, stale_seconds: float = 0.0
    ) -> KeyLookup:
        args = (key.digest, key.is_scoped_by_digest, owner, _to_ms(lease_seconds), round(stale_seconds * 1000))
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
        ttl_ms = _to_ms(ttl_seconds)
        quota = self._retention_limits.max_bytes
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
            (response,) = await self._call_for_large_value("get", QUOTA_HASH_TAG, keys, args=())
        if not response:
            return KeyLookup(KeyState.NOT_STORED, status=status)
        return KeyLookup(KeyState.DONE, response)

    async def unpin_responses(self, origin: str) -> None:
        keys = self._origin_keys(origin)
        has_more = True
        while has_more:
            (has_more,) = await self._batcher.call("unpin_responses", QUOTA_HASH_TAG, keys, (_to_ms(KEY_TTL_SECONDS),))

    async def _call_for_large_value(
        self, script: str, hash_tag: str, keys: Sequence[str], args: Sequence[Any]
    ) -> list[Any]:
        async with self._large_value_lock:
            return await self._large_value_batcher.call(script, hash_tag, keys, args)

    def _response_key(self, key: IdempotencyKey, response_id: str) -> str:
        return f"{self._key_prefix}:response:{{{QUOTA_HASH_TAG}}}:{key.service}:{response_id}"

    def _origin_keys(self, origin: str) -> list[str]:
        return [f"{self._key_prefix}:{{{QUOTA_HASH_TAG}}}:origin:{origin}:{kind}" for kind in ("pins", "succeeded")]

    async def release_key(self, key: IdempotencyKey, owner: str, retry_state: str = "", expires_at_ms: int = 0) -> None:
        args = (key.digest, key.is_scoped_by_digest, owner, retry_state, _to_ms(KEY_TTL_SECONDS), expires_at_ms)
        await self._batcher.call("release_key", key.service, self._idempotency_keys(key), args)

    async def update_jobs(
        self, service: str, caller: str, updates: Mapping[str, JobUpdate], lost_until_ms: int = 0
    ) -> dict[str, JobReply]:
        replies, quota_changes = await self.jobs.update(service, caller, updates, lost_until_ms)
        if quota_changes:
            await self._output.adjust_quota(service, caller, quota_changes)
        if replies:
            await self._results.move_charges(service, caller, updates, replies)
        return replies

    async def reserve_result(
        self, service: str, caller: str, size: int, ttl_ms: int, result_class: ResultClass
    ) -> Room:
        return await self._results.reserve(service, caller, size, ttl_ms, result_class)

    async def measure_room(self, service: str, caller: str, result_class: ResultClass) -> int:
        return await self._results.measure(service, caller, result_class)

    async def join_room_line(self, service: str, caller: str, cursor: str, ttl_seconds: float) -> LinePlace:
        return await self._results.join_line(service, caller, cursor, round(ttl_seconds * 1000))

    async def report_blocked_parent(
        self, parent: BlockedParent, ttl_seconds: float, min_deadlock_seconds: float
    ) -> bool | None:
        return await self._results.report_blocked_parent(
            parent, _to_ms(ttl_seconds), round(min_deadlock_seconds * 1000)
        )

    async def get_result(self, service: str, caller: str, job_id: str) -> tuple[JobRecord | None, bytes | None]:
        return await self.jobs.get_result(service, caller, job_id)

    async def append_job_output(self, service: str, caller: str, job_id: str, batch: OutputBatch) -> AppendOutcome:
        return await self._output.append(service, caller, job_id, batch)

    async def read_job_output(
        self, service: str, caller: str, job_id: str, after: OutputPosition
    ) -> OutputSlice | None:
        return await self._output.read(service, caller, job_id, after)

    async def get_key_success(self, caller: str, key: IdempotencyKey) -> KeySuccess | None:
        return await self.jobs.get_key_success(key.service, caller, key.name)

    async def get_job(self, service: str, caller: str, job_id: str) -> JobRecord | None:
        return await self.jobs.get(service, caller, job_id)

    async def list_jobs(self, query: JobQuery, now_ms: int) -> JobListing:
        return await self.jobs.search.list_jobs(query, now_ms)

    async def count_jobs(self, query: JobQuery, now_ms: int) -> dict[JobState, int]:
        return await self.jobs.search.count(query, now_ms)

    def sample_jobs(self, query: JobQuery, now_ms: int, max_jobs: int) -> AsyncIterator[SampledJobs]:
        return self.jobs.search.sample(query, now_ms, max_jobs)

    async def refresh_job_summaries(self) -> None:
        await self.jobs.search.refresh_summaries()

    async def count_waiting_jobs(self, query: JobQuery, now_ms: int) -> list[WaitingJobs]:
        return await self.jobs.search.count_waiting(query, now_ms)

    async def find_job(self, job_id: str) -> ListedJob | None:
        return await self.jobs.find(job_id)

    async def list_callees(self, caller: str) -> set[str]:
        return await self.jobs.list_callees(caller)

    async def find_callee(self, caller: str, job_id: str) -> str:
        return await self.jobs.find_callee(caller, job_id)

    async def trim_histories(self) -> list[MissedJobs]:
        return await self.jobs.trim_all()

    async def close_gap(self, missed: MissedJobs) -> None:
        await self.jobs.close_gap(missed)

    async def wait_for_job_changes(
        self, service: str, caller: str, cursor: str, *, outcomes_only: bool, awaited_id: str = ""
    ) -> JobChanges:
        return await self._changes.wait(service, caller, cursor, outcomes_only=outcomes_only, awaited_id=awaited_id)

    async def pop_cancelled_parents(self, service: str, max_count: int) -> set[tuple[str, str]]:
        return await self.jobs.pop_cancelled_parents(service, max_count)

    async def put_delegation(self, service: str, caller: str, name: str, delegation: Delegation) -> None:
        if not await self.jobs.put_delegation(service, caller, name, delegation):
            raise StoreFullError(FULL_MESSAGE)

    async def get_delegation(self, service: str, caller: str, name: str) -> Delegation | None:
        return await self.jobs.get_delegation(service, caller, name)

    async def add_signing_key(self, service: str, key: bytes, ttl_seconds: float) -> None:
        keys = [f"{self._key_prefix}:signing:{{{service}}}:keys"]
        await self._batcher.call("add_member", service, keys, (key, _to_ms(ttl_seconds)))

    async def list_signing_keys(self, service: str) -> set[bytes]:
        keys = [f"{self._key_prefix}:signing:{{{service}}}:keys"]
        (signing_keys,) = await self._batcher.call("list_members", service, keys)
        return set(signing_keys)

    async def delete_signing_keys(self, service: str) -> None:
        await self._batcher.call("delete", service, [f"{self._key_prefix}:signing:{{{service}}}:keys"])

    async def acquire_lease(self, name: str, owner: str, ttl_seconds: float) -> bool:
        (is_acquired,) = await self._batcher.call(
            "acquire_lease", name, [f"{self._key_prefix}:leader:{{{name}}}"], (owner, _to_ms(ttl_seconds))
        )
        return bool(is_acquired)

    async def put_offset(self, name: str, offset: int, ttl_seconds: float | None = None) -> None:
        await self._put_named(name, b"%d" % offset, ttl_seconds)

    async def get_offset(self, name: str) -> int | None:
        raw_offset = await self._get_named(name)
        try:
            return None if raw_offset is None else int(raw_offset)
        except ValueError as error:
            raise StoreDataError(StoredFormat.OFFSET.explain(raw_offset or b"")) from error

    async def delete_offset(self, name: str) -> None:
        await self._batcher.call("delete", name, [f"{self._key_prefix}:offset:{{{name}}}"])

    async def put_value(self, name: str, content: bytes, ttl_seconds: float) -> None:
        await self._put_named(name, content, ttl_seconds)

    async def get_value(self, name: str) -> bytes | None:
        return await self._get_named(name)

    async def replace_value(self, name: str, expected: bytes, content: bytes, ttl_seconds: float) -> None:
        args = (expected, content, _to_ms(ttl_seconds))
        await self._batcher.call("replace", name, [f"{self._key_prefix}:offset:{{{name}}}"], args)

    async def put_job_checkpoint(self, service: str, job_id: str, content: bytes) -> None:
        keys = self._get_checkpoint_keys(service, job_id)
        args = (content, _to_ms(self._retention_limits.finished_job_ttl), self._retention_limits.max_checkpoints)
        if await self._batcher.call("put_job_checkpoint", service, keys, args) != [True]:
            raise StoreFullError(FULL_MESSAGE)

    async def get_job_checkpoint(self, service: str, job_id: str) -> bytes | None:
        key, _ = self._get_checkpoint_keys(service, job_id)
        (content,) = await self._batcher.call("get", service, [key])
        return bytes(content) if content else None

    async def delete_job_checkpoint(self, service: str, job_id: str) -> None:
        await self._batcher.call("delete_job_checkpoint", service, self._get_checkpoint_keys(service, job_id))

    async def use_job_values(self, service: str, job_id: str, command: ValuesCommand) -> ValuesReply:
        keys = [f"{self._key_prefix}:checkpoint:{{{service}}}:values:{job_id}"]  # every service's user may write it
        table = msgspec.to_builtins(command, builtin_types=(bytes,))
        args = (table, MAX_VALUES_BYTES, _to_ms(self._retention_limits.unfinished_job_ttl))
        ((status, items, copy),) = await self._batcher.call("use_job_values", service, keys, args)
        if status == b"full":
            raise StoreFullError(FULL_MESSAGE)
        texts = [item.decode(errors="replace") for item in items]
        return ValuesReply(ValuesStatus(status.decode()), dict(zip(texts[::2], texts[1::2], strict=True)), copy or b"")

    async def find_received_job(self, service: str, job_id: str) -> ListedJob | None:
        return await self.jobs.find_received(service, job_id)

    async def find_unique_jobs(self, service: str, unique_key: str) -> list[ListedJob]:
        return await self.jobs.find_unique(service, unique_key)

    async def mark_data_loss(self, service: str) -> None:
        args = (b"1", _to_ms(MAX_TIMER_SECONDS))
        if await self._batcher.call("put", service, [self._get_data_loss_key(service)], args) != [True]:
            raise StoreFullError(FULL_MESSAGE)

    async def has_lost_data(self, service: str) -> bool:
        return await self._batcher.call("get", service, [self._get_data_loss_key(service)]) != [False]

    def _get_data_loss_key(self, service: str) -> str:
        return f"{self._key_prefix}:checkpoint:{{{service}}}:data-loss"

    def _get_checkpoint_keys(self, service: str, job_id: str) -> list[str]:
        prefix = f"{self._key_prefix}:checkpoint:{{{service}}}"
        return [f"{prefix}:job:{job_id}", f"{prefix}:index"]

    async def _put_named(self, name: str, content: bytes, ttl_seconds: float | None) -> None:
        args = (content, 0 if ttl_seconds is None else _to_ms(ttl_seconds))
        if await self._batcher.call("put", name, [f"{self._key_prefix}:offset:{{{name}}}"], args) != [True]:
            raise StoreFullError(FULL_MESSAGE)

    async def _get_named(self, name: str) -> bytes | None:
        (content,) = await self._batcher.call("get", name, [f"{self._key_prefix}:offset:{{{name}}}"])
        return bytes(content) if content else None

    async def add_usage(self, service: str, usage_seconds: Mapping[str, float]) -> Mapping[str, float]:
        if not usage_seconds:
            return {}
        keys = [f"{self._key_prefix}:rate:{{{service}}}:{name}" for name in usage_seconds]
        bucket_levels_ms = await self._batcher.call(
            "add_usage", service, keys, [usage * 1000 for usage in usage_seconds.values()], len(keys)
        )
        return {name: ms / 1000 for name, ms in zip(usage_seconds, bucket_levels_ms, strict=True)}

    async def use_allowances(
        self,
        service: str,
        action: AllowanceAction,
        allowances: Sequence[Allowance],
        permit: str = "",
        depth: int = 0,
        reservation: str = "",
    ) -> Refusal | None:
        keys = [f"{self._key_prefix}:rate:{{{service}}}:jobs:{name}" for name in ("buckets", "idle", "freed")]
        limit = self._retention_limits.max_limit_buckets
        rows = [(allowance.name, allowance.interval_ms, allowance.concurrency) for allowance in allowances]
        args = (action.value, rows, permit, depth, reservation, limit)
        (refusal,) = await self._batcher.call("use_allowances", service, keys, args)
        if not refusal:
            return None
        name, wait_ms, *unreadable = refusal
        reason = StoredFormat.LIMIT_BUCKET.explain(unreadable[0]) if unreadable else ""
        return Refusal(allowance=name.decode(), wait_ms=wait_ms, unreadable_reason=reason)

    async def pop_freed_allowances(self, service: str) -> set[str]:
        keys = [f"{self._key_prefix}:rate:{{{service}}}:jobs:freed"]
        (names,) = await self._batcher.call("pop_freed_allowances", service, keys, ())
        return {name.decode() for name in names}

    def _idempotency_keys(self, key: IdempotencyKey) -> list[str]:
        """Return the three Redis keys of an idempotency key: without and with the request digest, and retry state."""
        name = f"{self._key_prefix}:dedup:{{{key.service}}}:{key.scope}"
        return [name, f"{name}:{key.digest}", f"{name}:{key.digest}:retry"]


def _to_ms(seconds: float) -> int:
    return max(1, round(seconds * 1000))
