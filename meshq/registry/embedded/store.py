"""An in-process store for `meshq dev` and tests, which behaves like the Redis store.

With a file, long-lived entries survive a restart and use no memory: responses, accepted jobs, results, job
records and offsets. Claims and leases stay in memory, because their owners are in this process too. So does the index
of the job history.
Without a file, everything is in memory.

An operation that guarantees durability returns only after its change is on disk. Offsets, and updates of unfinished
jobs, are written asynchronously, so that messages need not wait for them. Losing one does no more harm than a crash: a
job's state is out of date until it runs again, or replayed events are copied again.

The SQLite file holds keys with values and expiry times. If a commit fails, the waiting callers receive the error, and
the changes are retried. Only unwritten changes are held in memory; the event loop reads all other entries over a
separate connection.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from heapq import heappop, heappush
from math import ceil
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import msgspec

from meshq.core.delivery.completion import is_completed
from meshq.core.delivery.idempotency import (
    KEY_TTL_SECONDS,
    IdempotencyKey,
    RetentionLimits,
    is_storable,
    is_within_quota,
    job_history_share,
    response_quota,
)
from meshq.core.job_limits import RECHECK_MS, Allowance, AllowanceAction, AllowanceUse, Bucket, Refusal, use_allowances
from meshq.core.job_updates import Cancel, JobUpdate, Report, apply_update, is_noteworthy, list_cancelled_parents
from meshq.core.jobs import (
    FINISHED_STATES,
    HistoryGaps,
    Job,
    JobListing,
    JobQuery,
    JobRecord,
    JobState,
    WaitingJobs,
    build_listing,
)
from meshq.interfaces import ClaimState, Clock, IdempotencyClaim, RequestRecord, StoreFullError, StoreUnavailableError
from meshq.registry.embedded.jobs import JobIndex
from meshq.runtime.sqlite import CommitCallback, SqliteFile, Statement
from meshq.runtime.tasks import noop, resolve_future

log = logging.getLogger(__name__)
_SCHEMA = """
CREATE TABLE IF NOT EXISTS key (name TEXT PRIMARY KEY, value BLOB, until_ms INTEGER);
CREATE INDEX IF NOT EXISTS key_until ON key (until_ms);
"""
_SELECT_ALL = "SELECT name, value, until_ms FROM key"

MAX_EXPIRED_KEYS_PER_SWEEP = 200
"""Maximum number of expired keys deleted in one sweep, so that the event loop is not blocked."""
MAX_EXPIRED_BYTES_PER_SWEEP = 4 * 1024 * 1024
"""Maximum total size of the expired values that one sweep deletes."""


class _Checkpoint(NamedTuple):
    """Plain bytes would count toward the quota for results."""

    content: bytes


class _Entry(NamedTuple):
    value: Any
    until_ms: int | None
    """The expiry time in mesh time; None if the entry never expires."""


class KeyStore(SqliteFile):
    """A key-value table with expiry times in an SQLite file, for use from one event loop.

    An entry that cannot be decoded is returned as None. The constructor and `load` raise `StorageUnavailableError` if
    the file is unusable; `get`, `find_expired` and `sync` raise `StoreUnavailableError`.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path, _SCHEMA, noop)
        self._unwritten_entries: dict[str, _Entry | None] = {}
        """Uncommitted changes by key name. None marks a deletion."""

    def load(self, now_ms: int) -> Iterator[tuple[str, _Entry | None]]:
        """Delete the expired keys and yield all others. Must be called before any write."""
        with self._translate_errors():
            self._db.execute("DELETE FROM key WHERE until_ms <= ?", (now_ms,))
            yield from ((row[0], _decode_entry(*row)) for row in self._read_db.execute(_SELECT_ALL))

    def get(self, name: str) -> _Entry | None:
        """Return the key's latest entry, even if it has expired."""
        if name in self._unwritten_entries:
            return self._unwritten_entries[name]
        with self._translate_errors(StoreUnavailableError):
            rows = self._read_db.execute(f"{_SELECT_ALL} WHERE name = ?", (name,)).fetchall()
        return _decode_entry(*rows[0]) if rows else None

    def find_expired(self, now_ms: int) -> dict[str, _Entry | None]:
        """Return one batch of expired keys, which is empty if there are none."""
        expired_entries = {}
        size = 0
        with self._translate_errors(StoreUnavailableError):
            rows = self._read_db.execute(f"{_SELECT_ALL} WHERE until_ms <= ? ORDER BY until_ms", (now_ms,))
            for name, value, until_ms in rows:
                if name not in self._unwritten_entries:
                    expired_entries[name] = _decode_entry(name, value, until_ms)
                    size += len(value)
                if len(expired_entries) >= MAX_EXPIRED_KEYS_PER_SWEEP or size > MAX_EXPIRED_BYTES_PER_SWEEP:
                    break
            rows.close()  # an unfinished read would keep SQLite from resetting its WAL
        return expired_entries

    def put(self, name: str, entry: _Entry | None) -> None:
        """Write the entry asynchronously, or delete the key if `entry` is None."""
        statement: Statement = ("DELETE FROM key WHERE name = ?", (name,))
        if entry is not None:
            value = msgspec.msgpack.encode(entry.value)
            statement = ("INSERT OR REPLACE INTO key VALUES (?, ?, ?)", (name, value, entry.until_ms))
        self._unwritten_entries[name] = entry
        with self._committer.start() as batch:
            batch.retryable_statements.append(statement)
            batch.callbacks.append(CommitCallback(partial(self._on_written, name, entry), retry=True))

    def _on_written(self, name: str, entry: _Entry | None, _: bool) -> None:
        if name in self._unwritten_entries and self._unwritten_entries[name] is entry:
            del self._unwritten_entries[name]

    async def sync(self) -> None:
        """Wait until all earlier changes are on disk."""
        if self._unwritten_entries:
            write_future: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
            with self._committer as batch:
                batch.callbacks.append(CommitCallback(partial(resolve_future, write_future), retry=False))
            if not await write_future:
                raise StoreUnavailableError(
                    f"{self._path} cannot be written ({self._committer.last_error}): free some disk space"
                )


class _IdempotencyEntry(NamedTuple):
    """The state of an idempotency key: its `owner` while the call runs, and its `status` and `response` afterwards."""

    digest: str
    owner: str
    status: int | None = None
    response: bytes | None = None


def _must_survive_crash(update: JobUpdate) -> bool:
    return isinstance(update, Cancel) or (isinstance(update, Report) and update.state in FINISHED_STATES)


class _RequestEntry(NamedTuple):
    """The caller's record of a job that it has sent. `status` and `result_until_ms` are set once it has a result."""

    callee: str
    status: int | None = None
    result_until_ms: int = 0


V = TypeVar("V")

_ADDED = 1
_REMOVED = -1

SWEEP_INTERVAL_MS = 1000
"""The delay before searching the file for expired keys again, after a search that found none."""

_VALUE_TYPES: dict[str, type[Any]] = {
    "dedup": _IdempotencyEntry,
    "retry": str,
    "req": _RequestEntry,
    "result": bytes,
    "job": JobRecord,
    "gaps": HistoryGaps,
    "leader": str,
    "offset": int,
    "checkpoint": _Checkpoint,
}
"""The value type for each key prefix. `retry` holds the state for the next attempt with the same idempotency key."""


class EmbeddedStore:
    """A `Store` shared by all clients in this process.

    Args:
        clock: The clock for expiry.
        path: The SQLite file; None keeps everything in memory.
        retention: The TTLs and quotas; None selects the defaults.

    Raises:
        StorageUnavailableError: The file is locked by another process or cannot be used.
    """

    def __init__(self, clock: Clock, path: Path | None = None, *, retention: RetentionLimits | None = None) -> None:
        self._clock = clock
        self._retention = retention or RetentionLimits()
        self._memory_entries: dict[str, _Entry] = {}
        """The entries that are held in memory, by key name. Each key is either here or in the file, never in both."""
        self._expiry_heap: list[tuple[int, str]] = []
        """A heap of (expiry time, name). Stale items of overwritten entries are skipped when they are popped."""
        self._next_sweep_ms = 0
        self._used_bytes: Counter[str] = Counter()
        """The total size of the stored responses and results, by service."""
        self._tombstone_count = 0
        """The number of `_RequestEntry` records that outlive their result, to report that it has expired.
        """
        self._cancelled_parents: dict[str, set[tuple[str, str]]] = {}
        self._job_index = JobIndex(job_history_share(self._retention, other_jobs=0))
        self._file = None if path is None else KeyStore(path)
        if self._file is not None:
            self._restore(self._file)

    async def open(self) -> None:
        """Do nothing, because there is no connection to open."""

    async def close(self) -> None:
        """Do nothing, because other clients may still use the store. `shutdown` closes the file."""

    async def shutdown(self) -> None:
        """Write all changes and close the file."""
        if self._file is not None:
            await self._file.close()

    async def _sync(self) -> None:
        """Wait until all changes are on disk, or raise `StoreUnavailableError`."""
        if self._file is not None:
            await self._file.sync()

    async def claim_key(
        self, key: IdempotencyKey, owner: str, lease_seconds: float, lost_claim_expiry_ms: int = 0
    ) -> IdempotencyClaim:
        name, existing_entry = self._find_key(key)
        if existing_entry is not None:
            if existing_entry.digest != key.digest:
                return IdempotencyClaim(ClaimState.REUSED)
            if existing_entry.response is not None:
                return IdempotencyClaim(ClaimState.DONE, existing_entry.response)
            if existing_entry.status is not None:
                return IdempotencyClaim(ClaimState.NOT_STORED, status=existing_entry.status)
            until_ms = self._memory_entries[name].until_ms or 0
            is_known_to_be_lost = until_ms == lost_claim_expiry_ms
            if existing_entry.owner != owner and not is_known_to_be_lost:
                return IdempotencyClaim(ClaimState.RUNNING, expires_at_ms=until_ms)
        self._put(name, _IdempotencyEntry(key.digest, owner), lease_seconds)
        return IdempotencyClaim(ClaimState.NEW, retry_state=self._get(_retry_state_name(key), str) or "")

    async def complete_key(
        self, key: IdempotencyKey, owner: str, response: bytes, status: int, ttl_seconds: float
    ) -> None:
        name, existing_entry = self._find_key(key)
        if existing_entry is None or existing_entry == _IdempotencyEntry(key.digest, owner):
            quota = response_quota(len(response), self._retention.max_bytes)
            has_space = is_storable(response) and self._has_quota_for(response, key.service, quota)
            entry = _IdempotencyEntry(key.digest, owner="", status=status, response=response if has_space else None)
            self._put(name, entry, ttl_seconds, on_disk=True)
        await self._sync()

    async def release_key(self, key: IdempotencyKey, owner: str, retry_state: str = "") -> None:
        name, existing_entry = self._find_key(key)
        if existing_entry == _IdempotencyEntry(key.digest, owner):
            self._drop(name)
            if retry_state:
                self._put(_retry_state_name(key), retry_state, KEY_TTL_SECONDS, on_disk=True)

    def _find_key(self, key: IdempotencyKey) -> tuple[str, _IdempotencyEntry | None]:
        """Return the storage name of an idempotency key, and its entry if there is one.

        A key may apply to one request digest or to all requests in its scope, so both names are looked up.
        """
        name = f"dedup:{key.service}:{key.scope}"
        per_digest_name = f"{name}:{key.digest}"
        if existing_entry := self._get(per_digest_name, _IdempotencyEntry):
            return per_digest_name, existing_entry
        existing_entry = self._get(name, _IdempotencyEntry)
        has_same_digest = existing_entry is not None and existing_entry.digest == key.digest
        if key.is_scoped_by_digest and not has_same_digest:
            return per_digest_name, None
        return name, existing_entry

    async def record_accepted(self, caller: str, callee: str, message_ids: Sequence[str], ttl_seconds: float) -> None:
        for message_id in message_ids:
            name = f"req:{caller}:{message_id}"
            if self._get_unexpired_request(name) is None:  # otherwise the result arrived first
                self._put(name, _RequestEntry(callee), ttl_seconds, on_disk=True)
        await self._sync()

    async def put_result(
        self,
        caller: str,
        message_id: str,
        callee: str,
        result: bytes,
        status: int,
        ttl_seconds: float | None = None,
        quota_factor: float | None = None,
    ) -> None:
        name = f"req:{caller}:{message_id}"
        retention = self._retention
        result_ttl = ttl_seconds or retention.result_ttl
        existing_entry = self._get_unexpired_request(name)
        if existing_entry is None or not is_completed(existing_entry.status):
            quota = int(retention.max_bytes * (quota_factor or 1))
            if is_storable(result) and self._has_quota_for(result, caller, quota):
                self._put(f"result:{caller}:{message_id}", result, result_ttl, on_disk=True)
            elif quota_factor:  # with a `quota_factor`, storing only the status is not acceptable
                raise StoreFullError("the storage quota is used up: lower MESHQ_RESULT_TTL")
            else:
                self._drop(f"result:{caller}:{message_id}")
            tombstone_seconds = retention.tombstone_ttl if self._tombstone_count < retention.max_tombstones else 0.0
            until_ms = self._to_expiry_ms(result_ttl)
            self._put(name, _RequestEntry(callee, status, until_ms), result_ttl + tombstone_seconds, on_disk=True)
        await self._sync()

    def _get_unexpired_request(self, name: str) -> _RequestEntry | None:
        entry = self._get(name, _RequestEntry)
        return entry if entry and (entry.status is None or self._clock.mesh_ms() < entry.result_until_ms) else None

    async def extend_results(self, caller: str, message_ids: Sequence[str], ttl_seconds: float) -> None:
        until_ms = self._to_expiry_ms(ttl_seconds)
        for message_id in message_ids:
            name = f"req:{caller}:{message_id}"
            request = self._get_unexpired_request(name)
            entry = self._get_entry(name)
            if entry is None or request is None or request.status is None or request.result_until_ms >= until_ms:
                continue
            record_seconds = max(ttl_seconds, ((entry.until_ms or 0) - self._clock.mesh_ms()) / 1000)
            self._put(name, request._replace(result_until_ms=until_ms), record_seconds, on_disk=True)
            if (result := self._get(f"result:{caller}:{message_id}", bytes)) is not None:
                self._put(f"result:{caller}:{message_id}", result, ttl_seconds, on_disk=True)

    async def get_request(self, caller: str, message_id: str) -> RequestRecord | None:
        existing_entry = self._get(f"req:{caller}:{message_id}", _RequestEntry)
        if existing_entry is None:
            return None
        if existing_entry.status is None:
            return RequestRecord(result=None, callee=existing_entry.callee)
        if self._clock.mesh_ms() >= existing_entry.result_until_ms:
            return RequestRecord(result=None, callee=existing_entry.callee, expired=True)
        result = self._get(f"result:{caller}:{message_id}", bytes)
        return RequestRecord(result, existing_entry.callee, status=existing_entry.status if result is None else None)

    async def update_jobs(
        self, service: str, caller: str, updates: Mapping[str, JobUpdate], lost_until_ms: int = 0
    ) -> dict[str, JobRecord]:
        now_ms = self._clock.mesh_ms()
        if lost_until_ms:
            self._add_gaps(service, caller, HistoryGaps(missed_ms=lost_until_ms))
        records_for_writer = {}
        for job_id, update in updates.items():
            name = f"job:{service}:{caller}:{job_id}"
            stored = self._get(name, JobRecord)
            if (record := apply_update(stored, update, now_ms)) is not None:
                self._put_job(name, Job(job_id, service, caller, record), stored)
            record = record or stored
            if record and is_noteworthy(record, update):
                records_for_writer[job_id] = record
        for job_id in list_cancelled_parents(records_for_writer, updates):
            self._cancelled_parents.setdefault(service, set()).add((caller, job_id))
        for name, job in self._job_index.evict():
            self._add_gaps(job.service, job.caller, HistoryGaps(evicted_ms=job.record.created_ms))
            if not job.record.cancelled_by:
                self._put(name, job.record, self._retention.evicted_job_ttl)
        if any(_must_survive_crash(update) for update in updates.values()):
            await self._sync()
        return records_for_writer

    def _put_job(self, name: str, job: Job, stored: JobRecord | None) -> None:
        """Store a job's record, and index it by the rules of lua/store/update_jobs.lua."""
        record = job.record
        index = self._job_index
        # A cancellation keeps the longer TTL, because it must last until the message is delivered.
        is_settled = record.is_finished and not record.cancelled_by
        ttl_seconds = self._retention.finished_job_ttl if is_settled else self._retention.unfinished_job_ttl
        if record.is_finished:
            is_indexed = True
        elif stored is None or stored.is_finished:
            is_indexed = not index.is_full
            if not is_indexed:
                self._add_gaps(job.service, job.caller, HistoryGaps(missed_ms=record.created_ms))
                # A running job needs its record even outside the index, because the record receives cancellations.
                if not (stored or record.lease_until_ms):
                    return
        else:
            is_indexed = name in index
            # A waiting job outside the index counts against no limit, so its record must expire soon.
            if not is_indexed and index.is_full and not record.lease_until_ms:
                ttl_seconds = self._retention.evicted_job_ttl
        self._put(name, record, ttl_seconds, on_disk=True)
        if is_indexed:
            index.put(name, job)

    def _add_gaps(self, service: str, caller: str, gaps: HistoryGaps) -> None:
        name = f"gaps:{service}:{caller}"
        known_gaps = self._get(name, HistoryGaps) or HistoryGaps()
        gaps = HistoryGaps(
            evicted_ms=max(gaps.evicted_ms, known_gaps.evicted_ms), missed_ms=max(gaps.missed_ms, known_gaps.missed_ms)
        )
        if gaps != known_gaps:
            self._put(name, gaps, self._retention.finished_job_ttl, on_disk=True)

    async def get_job(self, service: str, caller: str, job_id: str) -> JobRecord | None:
        return self.get_job_nowait(service, caller, job_id)

    def get_job_nowait(self, service: str, caller: str, job_id: str) -> JobRecord | None:
        return self._get(f"job:{service}:{caller}:{job_id}", JobRecord)

    async def list_jobs(self, query: JobQuery, now_ms: int) -> JobListing:
        self._delete_expired_entries()
        jobs = (job for job in self._job_index.jobs if query.matches(job, now_ms))
        gaps = (gaps for history, gaps in self._job_index.gaps.items() if query.matches_history(*history))
        return build_listing(query, jobs, gaps)

    async def count_jobs(self, query: JobQuery, now_ms: int) -> dict[JobState, int]:
        self._delete_expired_entries()
        states = [job.record.get_state(now_ms) for job in self._job_index.jobs if query.matches(job, now_ms)]
        return {state: states.count(state) for state in JobState}

    async def count_waiting_jobs(self, query: JobQuery, now_ms: int) -> list[WaitingJobs]:
        self._delete_expired_entries()
        return self._job_index.count_waiting(query, now_ms)

    async def pop_cancelled_parents(self, service: str, max_count: int) -> set[tuple[str, str]]:
        parents = self._cancelled_parents.get(service, set())
        return {parents.pop() for _ in range(min(max_count, len(parents)))}

    async def add_signing_key(self, service: str, key: bytes, ttl_seconds: float) -> None:
        expiries_ms = self._get_signing_key_expiries(service)
        expiries_ms[key] = max(expiries_ms.get(key, 0), self._to_expiry_ms(ttl_seconds))
        self._put(f"signing:{service}", expiries_ms, ttl_seconds=None)

    async def list_signing_keys(self, service: str) -> set[bytes]:
        return set(self._get_signing_key_expiries(service))

    async def delete_signing_keys(self, service: str) -> None:
        self._drop(f"signing:{service}")

    def _get_signing_key_expiries(self, service: str) -> dict[bytes, int]:
        expiries_ms = self._get(f"signing:{service}", dict) or {}
        return {key: until_ms for key, until_ms in expiries_ms.items() if until_ms > self._clock.mesh_ms()}

    async def acquire_lease(self, name: str, owner: str, ttl_seconds: float) -> bool:
        if self._get(f"leader:{name}", str) not in (None, owner):
            return False
        self._put(f"leader:{name}", owner, ttl_seconds)
        return True

    async def put_offset(self, name: str, offset: int, ttl_seconds: float | None = None) -> None:
        self._put(f"offset:{name}", offset, ttl_seconds, on_disk=True)

    async def get_offset(self, name: str) -> int | None:
        return self._get(f"offset:{name}", int)

    async def delete_offset(self, name: str) -> None:
        self._drop(f"offset:{name}")

    async def put_checkpoint(self, name: str, content: bytes, ttl_seconds: float) -> None:
        self._put(f"checkpoint:{name}", _Checkpoint(content), ttl_seconds, on_disk=True)

    async def get_checkpoint(self, name: str) -> bytes | None:
        checkpoint = self._get(f"checkpoint:{name}", _Checkpoint)
        return checkpoint.content if checkpoint is not None and checkpoint.content else None

    async def add_usage(self, service: str, usage_seconds: Mapping[str, float]) -> Mapping[str, float]:
        now = self._clock.monotonic()
        bucket_levels = {}
        for name, usage in usage_seconds.items():
            drained_at = max(now, self._get(f"rate:{service}:{name}", float) or 0.0) + usage
            self._put(f"rate:{service}:{name}", drained_at, ceil((drained_at - now) * 1000) / 1000)
            bucket_levels[name] = drained_at - now
        return bucket_levels

    async def use_allowances(
        self,
        service: str,
        action: AllowanceAction,
        allowances: Sequence[Allowance],
        permit: str = "",
        depth: int = 0,
        reservation: str = "",
    ) -> Refusal | None:
        now_ms = self._clock.mesh_ms()
        buckets = [(item, self._get(f"bucket:{service}:{item.name}", Bucket) or Bucket()) for item in allowances]
        refusal, freed = use_allowances(AllowanceUse(action, permit, depth, reservation, now_ms), buckets)
        if freed:
            self._put(f"freed:{service}", freed.union(self._get(f"freed:{service}", set) or ()), RECHECK_MS / 1000)
        for allowance, bucket in buckets:
            name = f"bucket:{service}:{allowance.name}"
            if bucket.idle_at_ms > now_ms:
                self._put(name, bucket, ceil(bucket.idle_at_ms - now_ms) / 1000)
            else:
                self._drop(name)
        return refusal

    async def pop_freed_allowances(self, service: str) -> set[str]:
        freed = self._get(f"freed:{service}", set)
        if freed:
            self._drop(f"freed:{service}")
        return freed or set()

    def _to_expiry_ms(self, ttl_seconds: float) -> int:
        return self._clock.mesh_ms() + max(1, round(ttl_seconds * 1000))

    def _has_quota_for(self, data: bytes, service: str, quota: int) -> bool:
        self._delete_expired_entries()
        return is_within_quota(len(data), self._used_bytes[service], self._used_bytes.total(), quota)

    def _get(self, name: str, value_type: type[V]) -> V | None:
        self._delete_expired_entries()
        entry = self._get_entry(name)
        if entry is None or (entry.until_ms is not None and entry.until_ms <= self._clock.mesh_ms()):
            return None
        return entry.value if isinstance(entry.value, value_type) else None

    def _get_entry(self, name: str) -> _Entry | None:
        """Return the latest entry, even if it has expired."""
        if name in self._memory_entries or self._file is None:
            return self._memory_entries.get(name)
        return self._file.get(name)

    def _put(self, name: str, value: Any, ttl_seconds: float | None, *, on_disk: bool = False) -> None:
        entry = _Entry(value, None if ttl_seconds is None else self._to_expiry_ms(ttl_seconds))
        self._drop(name)
        self._account_for(name, entry, _ADDED)
        if on_disk and self._file is not None:
            self._file.put(name, entry)
            return
        self._memory_entries[name] = entry
        if entry.until_ms is not None:
            heappush(self._expiry_heap, (entry.until_ms, name))

    def _drop(self, name: str) -> None:
        entry = self._get_entry(name)
        if entry is not None:
            self._account_for(name, entry, _REMOVED)
            if self._memory_entries.pop(name, None) is None and self._file is not None:
                self._file.put(name, None)

    def _account_for(self, name: str, entry: _Entry | None, sign: int) -> None:
        """Account for an entry, whose `sign` is `_ADDED` or `_REMOVED`, in the quotas and the job index."""
        match entry:
            case _Entry(_IdempotencyEntry(response=bytes() as data)) | _Entry(bytes(data)):
                _prefix, service, _ = name.split(":", 2)
                self._used_bytes[service] += sign * len(data)
                if not self._used_bytes[service]:
                    del self._used_bytes[service]
            case _Entry(_RequestEntry(result_until_ms=result_expiry_ms), until_ms) if (
                result_expiry_ms and until_ms != result_expiry_ms
            ):
                self._tombstone_count += sign  # the record outlives its result
            case _Entry(JobRecord()) if sign == _REMOVED:
                self._job_index.remove(name)
            case _Entry(HistoryGaps() as gaps):
                service, _, caller = name.removeprefix("gaps:").partition(":")
                self._job_index.gaps[service, caller] = gaps if sign == _ADDED else HistoryGaps()

    def _delete_expired_entries(self) -> None:
        now = self._clock.mesh_ms()
        while self._expiry_heap and self._expiry_heap[0][0] <= now:
            until_ms, name = heappop(self._expiry_heap)
            entry = self._memory_entries.get(name)
            if entry is not None and entry.until_ms == until_ms:
                self._drop(name)
        if self._file is not None and now >= self._next_sweep_ms:
            expired_entries = self._file.find_expired(now)
            for name, entry in expired_entries.items():
                self._account_for(name, entry, _REMOVED)
                self._file.put(name, None)
            self._next_sweep_ms = now if expired_entries else now + SWEEP_INTERVAL_MS

    def _restore(self, file: KeyStore) -> None:
        for name, entry in file.load(self._clock.mesh_ms()):
            if entry is None:
                log.warning("ignoring stored entry %s: this version of meshq cannot decode it", name)
            else:
                self._account_for(name, entry, _ADDED)
                if isinstance(entry.value, JobRecord):
                    _, service, caller, job_id = name.split(":", 3)
                    self._job_index.put(name, Job(job_id, service, caller, entry.value))


def _retry_state_name(key: IdempotencyKey) -> str:
    return f"retry:{key.service}:{key.scope}:{key.digest}"


def _decode_entry(name: str, value: bytes, until_ms: int | None) -> _Entry | None:
    """Decode a row. Return None if that fails, for example because another version of meshq wrote it."""
    value_type = _VALUE_TYPES.get(name.partition(":")[0])
    try:
        return None if value_type is None else _Entry(msgspec.msgpack.decode(value, type=value_type), until_ms)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None
