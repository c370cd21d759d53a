"""Writes, trims and reads single jobs of the job history. `layout` describes its keys."""

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import msgpack
import msgspec
from msgspec.structs import replace

from meshq.core.delivery.idempotency import IdempotencyKey
from meshq.core.delivery.retention import LARGE_RESPONSE_BYTES, RetentionLimits, job_history_share
from meshq.core.formats import StoredFormat
from meshq.core.jobs.delegations import DELEGATION_TTL_SECONDS, Delegation, decode_delegation, encode_delegation
from meshq.core.jobs.ids import is_job_between
from meshq.core.jobs.keys import KeySuccess, parse_key_success
from meshq.core.jobs.record import (
    JobQuery,
    JobRecord,
    ListedJob,
    MissedJobs,
    UnreadableRecord,
)
from meshq.core.jobs.updates import (
    Accept,
    JobReply,
    JobUpdate,
    Replace,
    Report,
    StartDecision,
    has_large_result,
    list_cancelled_parents,
)
from meshq.interfaces import StoreDataError, StoreFullError, StoreUnavailableError
from meshq.redis.store_prelude import RESULT_SUFFIX
from meshq.store.batching import FULL_MESSAGE, FunctionCaller, RedisBatcher
from meshq.store.jobs.changes import RedisJobChanges
from meshq.store.jobs.layout import QUOTA_HASH_TAG, HistoryKeys, decode_job_record
from meshq.store.jobs.output import RedisJobOutput
from meshq.store.jobs.result_quota import RedisResultQuotaStore
from meshq.store.jobs.search import RedisJobSearch

REPORT_INTERVAL_SECONDS = 5.0
"""How often a writer reports the size of a history and learns its share of the mesh-wide limit."""
MAX_REMEMBERED_SHARES = 1000
TRIM_PAGE_SIZE = 500
"""The number of jobs that one function call evicts. It blocks Redis for about 5 ms."""
MAX_TRIM_PAGES = 400
"""The pages that one history gets per trim. That covers all finished jobs, unless its services have forged entries."""

_INDEXES = ("unfinished", "finished", "gaps", "waiting")
_STREAMS = ("changes", "outcomes", "revisions")
_NO_SIZE_LIMIT = 0


class _HistoryLimits(msgspec.Struct, kw_only=True):
    """The `RetentionLimits` that the job scripts need."""

    max_finished_jobs: int
    """This history's share."""
    backlog_jobs: int
    max_unfinished_jobs: int
    unfinished_ttl_ms: int
    finished_ttl_ms: int
    evicted_ttl_ms: int
    result_ttl_ms: int
    max_result_ttl_ms: int


class _Share(NamedTuple):
    """One history's limits, with its part of the mesh-wide limit on finished jobs."""

    encoded_limits: bytes
    report_due_at: float
    """In the event loop's time, in seconds."""


class RedisJobStore:
    """Implements `interfaces.JobStore`.

    Args:
        batcher: Sends the updates.
        call_for_scan: Sends the scans and the large results, over a connection on which they do not delay messages.
        changes: Waits for changes, over connections of its own.
        result_quota: Follows the updates that keep or discard a result.
        key_prefix: `meshq:<mesh>`.
        retention: The limits of the history.
    """

    def __init__(
        self,
        batcher: RedisBatcher,
        call_for_scan: FunctionCaller,
        changes: RedisJobChanges,
        result_quota: RedisResultQuotaStore,
        key_prefix: str,
        retention: RetentionLimits,
    ) -> None:
        self._batcher = batcher
        self._call_for_scan = call_for_scan
        self._key_prefix = key_prefix
        self._retention = retention
        self.keys = HistoryKeys(key_prefix)
        self._result_quota = result_quota
        self._output = RedisJobOutput(batcher, call_for_scan, key_prefix, retention)
        self._search = RedisJobSearch(batcher, call_for_scan, self.keys)
        # These methods of the interface have modules of their own.
        self.wait_for_job_changes = changes.wait
        self.append_job_output = self._output.append
        self.read_job_output = self._output.read
        self.list_jobs = self._search.list_jobs
        self.count_jobs = self._search.count
        self.count_waiting_jobs = self._search.count_waiting
        self.sample_jobs = self._search.sample
        self.refresh_job_summaries = self._search.refresh_summaries
        self._history_ttl_ms = round((retention.unfinished_job_ttl + REPORT_INTERVAL_SECONDS) * 1000)
        """A history's name must outlive the records that are written until its next report."""
        self._share_by_history: dict[str, _Share] = {}
        self._initial_share = _Share(self._encode_limits(other_jobs=0), report_due_at=0.0)
        self._callee_due_at: dict[str, float] = {}
        """When each history's service should next be added to its caller's callees, in the event loop's time."""
        self._found_callees: set[str] = set()
        self._found_callers: set[str] = set()

    def _encode_limits(self, other_jobs: int) -> bytes:
        retention = self._retention
        limits = _HistoryLimits(
            max_finished_jobs=job_history_share(retention, other_jobs),
            backlog_jobs=retention.backlog_jobs,
            max_unfinished_jobs=retention.max_unfinished_jobs,
            unfinished_ttl_ms=round(retention.unfinished_job_ttl * 1000),
            finished_ttl_ms=round(retention.finished_job_ttl * 1000),
            evicted_ttl_ms=round(retention.evicted_job_ttl * 1000),
            result_ttl_ms=round(retention.result_ttl * 1000),
            max_result_ttl_ms=round(retention.max_result_ttl * 1000),
        )
        return msgspec.msgpack.encode(limits)

    async def update_jobs(
        self, service: str, caller: str, updates: Mapping[str, JobUpdate], lost_until_ms: int = 0
    ) -> dict[str, JobReply]:
        history = f"{service}/{caller}"
        share = self._share_by_history.get(history, self._initial_share)
        keys = self.keys.list_for(history, *_INDEXES, *_STREAMS)
        args = (self.keys.get_record_prefix(history), share.encoded_limits, _encode_updates(updates), lost_until_ms)
        call = self._call_for_scan if any(map(has_large_result, updates.values())) else self._batcher.call
        (result,) = await call("update_jobs", history, keys, args)
        unfinished_count, finished_count, raw_replies, quota_changes = result
        # Listings find a history only through its size report. A new history must therefore report at once, also if
        # it is new because Redis has lost its data.
        may_be_new = 0 < unfinished_count + finished_count <= len(updates)
        now = asyncio.get_running_loop().time()
        with suppress(StoreUnavailableError):  # the records matter more, and the next update tries again
            if may_be_new or now >= share.report_due_at:
                await self._report_size(history, finished_count)
            is_callee_due = may_be_new or now >= self._callee_due_at.get(history, 0.0)
            if is_callee_due and any(isinstance(update, Accept) for update in updates.values()):
                await self._add_callee(service, caller)
        replies = dict(_decode_reply(reply, updates) for reply in raw_replies)
        if parent_ids := list_cancelled_parents(replies, updates):
            await asyncio.gather(*(self._add_cancelled_parent(service, caller, job_id) for job_id in parent_ids))
        if quota_changes:
            await self._output.adjust_quota(service, caller, quota_changes)
        if replies:
            await self._result_quota.move_charges(service, caller, updates, replies)
        return replies

    async def _add_cancelled_parent(self, service: str, caller: str, job_id: str) -> None:
        args = (f"{caller}/{job_id}", self._history_ttl_ms)
        with suppress(StoreUnavailableError):  # the delivery of the parent's message also cancels its children
            await self._batcher.call("add_cancelled_parent", service, [self._cancelled_parents_key(service)], args)

    async def pop_cancelled_parents(self, service: str, max_count: int) -> set[tuple[str, str]]:
        keys = [self._cancelled_parents_key(service)]
        (members,) = await self._batcher.call("pop_cancelled_parents", service, keys, (max_count,))
        parts = (member.decode(errors="replace").partition("/") for member in members)
        return {(caller, job_id) for caller, _, job_id in parts}

    async def put_delegation(self, service: str, caller: str, name: str, delegation: Delegation) -> None:
        history = f"{service}/{caller}"
        args = (encode_delegation(delegation), round(DELEGATION_TTL_SECONDS * 1000))
        (is_stored,) = await self._call_for_scan("put", history, [self.keys.get_record_prefix(history) + name], args)
        if not is_stored:
            raise StoreFullError(FULL_MESSAGE)
        if delegation.state == "requested":
            await self._add_cancelled_parent(service, caller, name)

    async def get_delegation(self, service: str, caller: str, name: str) -> Delegation | None:
        history = f"{service}/{caller}"
        (content,) = await self._call_for_scan("get", history, [self.keys.get_record_prefix(history) + name], ())
        return decode_delegation(content) if content else None

    async def _report_size(self, history: str, finished_count: int) -> None:
        """Publish a history's number of finished jobs, and recompute its share from those of all other histories."""
        args = (history, finished_count, self._history_ttl_ms)
        (other_jobs,) = await self._batcher.call("report_history", QUOTA_HASH_TAG, [self.keys.sizes], args)
        if len(self._share_by_history) >= MAX_REMEMBERED_SHARES:
            self._share_by_history.clear()
            self._callee_due_at.clear()
        report_due_at = asyncio.get_running_loop().time() + REPORT_INTERVAL_SECONDS
        self._share_by_history[history] = _Share(self._encode_limits(other_jobs), report_due_at)

    async def _add_callee(self, service: str, caller: str) -> None:
        await self._batcher.call("add_member", caller, [self._callees_key(caller)], (service, self._history_ttl_ms))
        self._callee_due_at[f"{service}/{caller}"] = asyncio.get_running_loop().time() + REPORT_INTERVAL_SECONDS

    async def find_job(self, job_id: str) -> ListedJob | None:
        for history in await self._search.list_histories(JobQuery()):
            service, _, caller = history.partition("/")
            if not is_job_between(job_id, caller, service):
                continue
            try:
                record = await self.get_job(service, caller, job_id)
            except StoreDataError as error:  # only the indexes can say when it was created, and whether it has finished
                jobs, _ = await self._search.list_jobs(
                    JobQuery(service, caller=caller, id_prefix=job_id, limit=1), now_ms=0
                )
                record = jobs[0].record if jobs else UnreadableRecord(error=str(error))
            if record is not None:
                return ListedJob(job_id, service, caller, record)
        return None

    async def find_received_job(self, service: str, job_id: str) -> ListedJob | None:
        def find(callers: Iterable[str]) -> str:
            return next((caller for caller in callers if is_job_between(job_id, caller, service)), "")

        caller = find(self._found_callers) or find(await self._list_callers(service))
        if caller and len(self._found_callers) < MAX_REMEMBERED_SHARES:
            self._found_callers.add(caller)
        record = await self.get_job(service, caller, job_id) if caller else None
        return None if record is None else ListedJob(job_id, service, caller, record)

    async def _list_callers(self, service: str) -> list[str]:
        return [history.partition("/")[2] for history in await self._search.list_histories(JobQuery(service=service))]

    async def find_unique_jobs(self, service: str, unique_key: str) -> list[ListedJob]:
        callers = await self._list_callers(service)
        jobs = await asyncio.gather(*(self._find_unique_from(service, caller, unique_key) for caller in callers))
        return [job for job in jobs if job is not None]

    async def _find_unique_from(self, service: str, caller: str, unique_key: str) -> ListedJob | None:
        """Read both of the key's entries, because a job whose `Replace` was lost is only in the second."""
        history = f"{service}/{caller}"
        key = f"{self.keys.get_record_prefix(history)}unique:{unique_key}"
        entry, started = await self._batcher.call("get", history, [key, f"{key}:started"], item_count=2)
        words = [*(entry or b"").split()[1:2], started or b""]
        jobs = [
            ListedJob(job_id, service, caller, record)
            for job_id in dict.fromkeys(word.decode(errors="replace") for word in words)
            if is_job_between(job_id, caller, service) and (record := await self.get_job(service, caller, job_id))
        ]
        current = [job for job in jobs if not job.record.replaced_by]
        latest = max(current, key=lambda job: job.record.created_ms, default=None)
        return None if latest is None or latest.record.is_finished or latest.record.is_cancelled else latest

    async def list_callees(self, caller: str) -> set[str]:
        """Combine two lists, because each can lack a name.

        Any service can delete entries from the list of histories. Only the caller can write its own list, so after data
        loss, that lacks the histories that their called services have restored.
        """
        (names,) = await self._batcher.call("list_members", caller, [self._callees_key(caller)])
        histories = await self._search.list_histories(JobQuery(caller=caller))
        return {name.decode(errors="replace") for name in names} | {name.partition("/")[0] for name in histories}

    async def find_callee(self, caller: str, job_id: str) -> str:
        def find(services: set[str]) -> str:
            return next((service for service in services if is_job_between(job_id, caller, service)), "")

        callee = find(self._found_callees) or find(await self.list_callees(caller))
        if callee and len(self._found_callees) < MAX_REMEMBERED_SHARES:
            self._found_callees.add(callee)
        return callee

    async def trim_histories(self) -> list[MissedJobs]:
        """See `JobStore.trim_histories`. An unreadable history is skipped."""
        gaps = []
        for history in await self._search.list_histories(JobQuery()):
            try:
                missed_ms = await self._trim(history, closed_until_ms=0)
            except StoreDataError:
                continue
            if missed_ms:
                service, _, caller = history.partition("/")
                gaps.append(MissedJobs(service, caller, missed_ms))
        return gaps

    async def close_gap(self, missed: MissedJobs) -> None:
        await self._trim(f"{missed.service}/{missed.caller}", closed_until_ms=missed.missed_ms)

    async def _trim(self, history: str, closed_until_ms: int) -> int:
        """Evict page after page while a history has too many finished jobs, and return its `missed_ms`."""
        keys = self.keys.list_for(history, *_INDEXES)
        args = (
            self.keys.get_record_prefix(history),
            self._initial_share.encoded_limits,
            TRIM_PAGE_SIZE,
            closed_until_ms,
        )
        for _ in range(MAX_TRIM_PAGES):
            ((evicted_count, finished_count, missed_ms),) = await self._call_for_scan("trim_jobs", history, keys, args)
            if evicted_count:  # the other histories can then keep more
                await self._report_size(history, finished_count)
            if evicted_count < TRIM_PAGE_SIZE:
                break
        return int(missed_ms)

    async def get_job(self, service: str, caller: str, job_id: str) -> JobRecord | None:
        history = f"{service}/{caller}"
        (value,) = await self._batcher.call("get", history, [self.keys.get_record_key(service, caller, job_id)])
        return None if value is False else decode_job_record(value)

    async def get_result(self, service: str, caller: str, job_id: str) -> tuple[JobRecord | None, bytes | None]:
        history = f"{service}/{caller}"
        record_key = self.keys.get_record_key(service, caller, job_id)
        keys = [record_key, record_key + RESULT_SUFFIX]
        (values,) = await self._batcher.call("get_result", history, keys, (LARGE_RESPONSE_BYTES,))
        if values is True:  # the result is too large for a shared round trip
            (values,) = await self._call_for_scan("get_result", history, keys, (_NO_SIZE_LIMIT,))
        encoded_record, result = values
        record = None if encoded_record is False else decode_job_record(encoded_record)
        return record, result or None

    async def get_key_success(self, caller: str, key: IdempotencyKey) -> KeySuccess | None:
        history = f"{key.service}/{caller}"
        (value,) = await self._batcher.call("get", history, [f"{self.keys.get_record_prefix(history)}key:{key.name}"])
        return parse_key_success(value) if value else None

    def _cancelled_parents_key(self, service: str) -> str:
        return f"{self._key_prefix}:cancelled:{{{service}}}:parents"

    def _callees_key(self, caller: str) -> str:
        return f"{self._key_prefix}:callees:{{{caller}}}:names"


def _encode_updates(updates: Mapping[str, JobUpdate]) -> bytes:
    """Encode commands for Lua, which cannot decode MessagePack's binary type. A result therefore becomes a string."""
    encodable = dict(updates)
    for job_id, update in updates.items():
        if isinstance(update, Report) and update.result is not None:
            as_string = msgspec.Raw(msgpack.packb(update.result, use_bin_type=False))
            encodable[job_id] = replace(update, result=as_string)
    return msgspec.msgpack.encode(encodable)


def _decode_reply(reply: list[Any], updates: Mapping[str, JobUpdate]) -> tuple[str, JobReply]:
    encoded_id, value, decision = reply
    job_id = encoded_id.decode(errors="replace")
    start_decision = StartDecision(decision.decode()) if decision else None
    record: JobRecord | None = None
    if start_decision is StartDecision.UNREADABLE:
        stored_format = (
            StoredFormat.UNIQUE_ENTRY if isinstance(updates.get(job_id), Replace) else StoredFormat.JOB_RECORD
        )
        record = UnreadableRecord(error=stored_format.explain(value))
    elif value is not False:
        with suppress(StoreDataError):  # Lua cannot tell 1.0 from 1, and its decision stands
            record = decode_job_record(value)
    return job_id, JobReply(record, start_decision)
