"""The job history of the Redis store.

Each pair of a service and a caller has its own history, in one hash slot. A Redis ACL can therefore give both services
access to their common jobs, and to no others. Keys, all prefixed with `meshq:<mesh>:`:

    job:{<service>/<caller>}:<id>           a `JobRecord`, as a msgpack array (update_jobs.lua)
    jobs:{<service>/<caller>}:unfinished    the index of the unfinished jobs
    jobs:{<service>/<caller>}:finished      the index of the finished jobs
    jobs:{<service>/<caller>}:gaps          the times up to which jobs are missing
    jobs:{<service>/<caller>}:waiting       the index of the limited and delayed jobs (count_waiting_jobs.lua)
    jobs:{<service>/<caller>}:changes       a stream of the latest changes, for waiters (job_changes.lua)
    jobs:{<service>/<caller>}:outcomes      a stream of those changes that can end a job
    cancelled:{<service>}:parents           the cancelled jobs whose children the service has yet to cancel
    {quota}:jobs                            the size of every history (report_history.lua)

A listing has no index by state or label. It scans in short pages instead, which keeps the writes cheap. The limit on
the number of jobs bounds the cost of a scan.

A history's *name* is `<service>/<caller>`. An index is a sorted set of *cursors*: a job's creation time followed by its
ID. A *gap* records that jobs were evicted or never written, so that a listing can report that it is incomplete.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from meshq.core.delivery.idempotency import RetentionLimits, job_history_share
from meshq.core.job_updates import JobUpdate, list_cancelled_parents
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
    format_cursor_time,
)
from meshq.core.protocol.job_ids import is_job_between
from meshq.interfaces import StoreUnavailableError
from meshq.registry.redis.batching import RedisBatcher

QUOTA_HASH_TAG = "quota"
SCAN_PAGE_SIZE = 1000
"""The number of jobs that one function call examines. It blocks Redis for about 5 ms."""
REPORT_INTERVAL_SECONDS = 5.0
"""How often a writer reports the size of a history and learns its share of the mesh-wide limit."""
MAX_REMEMBERED_SHARES = 1000

_STREAMS = ("changes", "outcomes")
_COUNT_ONLY = 0
"""The limit that makes scan_jobs.lua return a count for each state, instead of jobs."""
_RECORD_DECODER = msgspec.msgpack.Decoder(JobRecord)

FunctionCaller = Callable[[str, str, list[str], Sequence[Any]], Awaitable[list[Any]]]
"""Calls a function as `RedisBatcher.call` does."""


class _Share(NamedTuple):
    """One history's part of the mesh-wide limit."""

    max_jobs: int
    report_due_at: float
    """In the event loop's time, in seconds."""


class _ScanArgs(NamedTuple):
    """The arguments of scan_jobs.lua, in its order."""

    record_prefix: str
    newest_bound: str
    oldest_bound: str
    page_size: int
    max_matches: int
    id_prefix: str
    states: dict[JobState, bool]
    """A set, in the form of a Lua table."""
    now_ms: int
    required_substrings: list[str]
    """A quick test on the encoded record. It can match too much, so `_scan` checks each job again."""
    tree_level: str
    """Selects jobs with a parent job ("child"), without one ("top"), or both ("")."""
    path_prefix: str


class RedisJobHistory:
    """Implements the job methods of `interfaces.Store`.

    Args:
        batcher: Sends the updates.
        call_for_scan: Sends the scans, over a connection on which they do not delay messages.
        key_prefix: `meshq:<mesh>`.
        retention: The limits of the history.
    """

    def __init__(
        self, batcher: RedisBatcher, call_for_scan: FunctionCaller, key_prefix: str, retention: RetentionLimits
    ) -> None:
        self._batcher = batcher
        self._call_for_scan = call_for_scan
        self._key_prefix = key_prefix
        self._retention = retention
        self._sizes_key = f"{key_prefix}:{{{QUOTA_HASH_TAG}}}:jobs"
        self._ttls_ms = [
            round(seconds * 1000)
            for seconds in (retention.unfinished_job_ttl, retention.finished_job_ttl, retention.evicted_job_ttl)
        ]
        self._share_by_history: dict[str, _Share] = {}
        self._initial_share = _Share(job_history_share(retention, other_jobs=0), report_due_at=0.0)

    async def update(
        self, service: str, caller: str, updates: Mapping[str, JobUpdate], lost_until_ms: int
    ) -> dict[str, JobRecord]:
        """Apply the updates, and return only the records that the writer must react to, by job ID.

        Examples are a cancelled job, and a job that another instance is already running. See `Store.update_jobs`.
        """
        history = f"{service}/{caller}"
        share = self._share_by_history.get(history, self._initial_share)
        keys = [
            self._history_key(history, suffix) for suffix in ("unfinished", "finished", "gaps", "waiting", *_STREAMS)
        ]
        encoded_updates = msgspec.msgpack.encode(dict(updates))
        args = (self._record_prefix(history), encoded_updates, share.max_jobs, lost_until_ms, *self._ttls_ms)
        ((size, records_for_writer),) = await self._batcher.call("update_jobs", history, keys, args)
        # Listings find a history only through its size report. A new history must therefore report at once, also if
        # it is new because Redis has lost its data.
        may_be_new = size <= len(updates)
        if asyncio.get_running_loop().time() >= share.report_due_at or may_be_new:
            with suppress(StoreUnavailableError):  # the records matter more, and the next update tries again
                await self._report_size(history, size)
        records = dict(_decode_records(records_for_writer))
        if parent_ids := list_cancelled_parents(records, updates):
            await asyncio.gather(*(self._add_cancelled_parent(service, caller, job_id) for job_id in parent_ids))
        return records

    async def _add_cancelled_parent(self, service: str, caller: str, job_id: str) -> None:
        args = (f"{caller}/{job_id}", max(self._ttls_ms))
        with suppress(StoreUnavailableError):  # the delivery of the parent's message also cancels its children
            await self._batcher.call("add_cancelled_parent", service, [self._cancelled_parents_key(service)], args)

    async def pop_cancelled_parents(self, service: str, max_count: int) -> set[tuple[str, str]]:
        keys = [self._cancelled_parents_key(service)]
        (members,) = await self._batcher.call("pop_cancelled_parents", service, keys, (max_count,))
        parts = (member.decode(errors="replace").partition("/") for member in members)
        return {(caller, job_id) for caller, _, job_id in parts}

    async def _report_size(self, history: str, size: int) -> None:
        """Publish a history's number of jobs, and recompute its share from the sizes of all other histories."""
        # The report must outlive the records that are written until the next report.
        args = (history, size, max(self._ttls_ms) + round(REPORT_INTERVAL_SECONDS * 1000))
        (other_jobs,) = await self._batcher.call("report_history", QUOTA_HASH_TAG, [self._sizes_key], args)
        if len(self._share_by_history) >= MAX_REMEMBERED_SHARES:
            self._share_by_history.clear()
        max_jobs = job_history_share(self._retention, other_jobs)
        report_due_at = asyncio.get_running_loop().time() + REPORT_INTERVAL_SECONDS
        self._share_by_history[history] = _Share(max_jobs, report_due_at)

    async def get(self, service: str, caller: str, job_id: str) -> JobRecord | None:
        history = f"{service}/{caller}"
        (value,) = await self._batcher.call("get", history, [self.get_record_key(service, caller, job_id)])
        return decode_job_record(value) if value else None

    async def find(self, caller: str, job_id: str) -> Job | None:
        for history in await self._list_histories(JobQuery(caller=caller)):
            service, _, _ = history.partition("/")
            if is_job_between(job_id, caller, service) and (record := await self.get(service, caller, job_id)):
                return Job(job_id, service, caller, record)
        return None

    def announce_result(self, service: str, caller: str, job_id: str) -> None:
        """Notify the job's waiters. The result's own function cannot, because it runs in another hash slot."""
        history = f"{service}/{caller}"
        keys = [self._history_key(history, stream) for stream in _STREAMS]
        self._batcher.call_nowait("announce_results", history, keys, (job_id,))

    def get_changes_key(self, service: str, caller: str, *, outcomes_only: bool) -> str:
        return self._history_key(f"{service}/{caller}", "outcomes" if outcomes_only else "changes")

    async def search(self, query: JobQuery, now_ms: int) -> JobListing:
        """Return the newest matching jobs of all histories. An unreadable history is reported as a gap."""
        states = query.states or frozenset(JobState)
        index_kinds = []
        if states - FINISHED_STATES:
            index_kinds.append("unfinished")
        if states & FINISHED_STATES:
            index_kinds.append("finished")

        # A job that finishes during the search is found in both indexes. Its ID alone does not identify it, because
        # another service can write a record with that ID to its own history.
        jobs: dict[tuple[str, str, str], Job] = {}
        gaps = []
        remaining_query = query
        for history in await self._list_histories(query):
            for index_kind in index_kinds:
                try:
                    matches, history_gaps = await self._scan(history, index_kind, remaining_query, now_ms)
                except (StoreUnavailableError, ValueError):
                    await self._raise_if_redis_is_down(query)
                    gaps.append(HistoryGaps(missed_ms=now_ms))
                    continue
                jobs |= _index_jobs(matches)
                gaps.append(history_gaps)
                if matches and len(jobs) >= query.limit:  # only newer jobs can still enter the page
                    page = build_listing(query, jobs.values(), gaps=()).jobs
                    jobs = _index_jobs(page)
                    remaining_query = query._replace(since_ms=page[-1].record.created_ms)
        return build_listing(query, jobs.values(), gaps)

    async def count(self, query: JobQuery, now_ms: int) -> dict[JobState, int]:
        counts = dict.fromkeys(JobState, 0)
        counting_query = query._replace(limit=_COUNT_ONLY)
        for history in await self._list_histories(query):
            for index_kind in ("unfinished", "finished"):
                async for states_and_counts, _ in self._scan_pages(history, index_kind, counting_query, now_ms):
                    page_counts = dict(_to_pairs(states_and_counts))
                    for state in counts:
                        counts[state] += page_counts.get(state.encode(), 0)
        return counts

    async def count_waiting(self, query: JobQuery, now_ms: int) -> list[WaitingJobs]:
        histories = await self._list_histories(query)
        results = await asyncio.gather(*(self._count_waiting_in(history, now_ms) for history in histories))
        if None in results:
            await self._raise_if_redis_is_down(query)
        return sorted(count for counts in results for count in counts or ())

    async def _count_waiting_in(self, history: str, now_ms: int) -> list[WaitingJobs] | None:
        """Return None if the history is unreadable."""
        keys = [self._history_key(history, "waiting")]
        earliest_end = format_cursor_time(now_ms + 1)
        try:
            (groups,) = await self._batcher.call("count_waiting_jobs", history, keys, (earliest_end,))
        except StoreUnavailableError:
            return None
        service, _, caller = history.partition("/")
        limited = {major: count for kind, major, count in groups if kind == b"limited"}
        delayed = {major: count for kind, major, count in groups if kind == b"delayed"}
        return [
            WaitingJobs(service, caller, major, limited.get(major, 0), delayed.get(major, 0))
            for major in limited | delayed
        ]

    async def _raise_if_redis_is_down(self, query: JobQuery) -> None:
        """Tell an outage from one unreadable history, by repeating a read that depends on no history's keys."""
        await self._list_histories(query)

    async def _list_histories(self, query: JobQuery) -> list[str]:
        """Return the names of the histories that can have matching jobs."""
        (raw_names,) = await self._call_for_scan("list_histories", QUOTA_HASH_TAG, [self._sizes_key], ())
        histories = []
        for raw_name in raw_names:
            history = raw_name.decode(errors="replace")
            service, _, caller = history.partition("/")
            if query.matches_history(service, caller):
                histories.append(history)
        return histories

    async def _scan(self, history: str, index_kind: str, query: JobQuery, now_ms: int) -> tuple[list[Job], HistoryGaps]:
        """Return at least `query.limit` of the newest matching jobs in one index, if it has that many."""
        service, _, caller = history.partition("/")
        jobs: list[Job] = []
        async for matches, gap_times in self._scan_pages(history, index_kind, query, now_ms):
            candidates = (Job(job_id, service, caller, record) for job_id, record in _decode_records(matches))
            jobs += (job for job in candidates if query.matches(job, now_ms))
            evicted_ms, missed_ms = gap_times
            gaps = HistoryGaps(int(evicted_ms), int(missed_ms))
            if len(jobs) >= query.limit:
                break
        return jobs, gaps

    async def _scan_pages(
        self, history: str, index_kind: str, query: JobQuery, now_ms: int
    ) -> AsyncIterator[tuple[Any, Any]]:
        """Yield the matches and the gap times that scan_jobs.lua returns for each page of one index.

        The matches are a flat list in which IDs and encoded records alternate, or with `_COUNT_ONLY`, states and
        counts.
        """
        keys = [self._history_key(history, index_kind), self._history_key(history, "gaps")]
        substrings = query.label_patterns + [job_id for job_id in (query.parent, query.root) if job_id]
        tree_level = ""
        if query.is_child is not None:
            tree_level = "child" if query.is_child else "top"
        states = dict.fromkeys(query.states or JobState, True)
        before = query.before
        while True:
            # In a lexicographical range of Redis, "(" excludes a bound, "[" includes it, and "+" is infinity.
            args = _ScanArgs(
                record_prefix=self._record_prefix(history),
                newest_bound=f"({before}" if before else "+",
                oldest_bound=f"[{format_cursor_time(query.since_ms)}",
                page_size=SCAN_PAGE_SIZE,
                max_matches=query.limit,
                id_prefix=query.id_prefix,
                states=states,
                now_ms=now_ms,
                required_substrings=substrings,
                tree_level=tree_level,
                path_prefix=query.path_prefix,
            )
            ((last_cursor, matches, gap_times),) = await self._call_for_scan("scan_jobs", history, keys, args)
            yield matches, gap_times
            if not last_cursor:
                return
            before = last_cursor.decode()

    def get_record_key(self, service: str, caller: str, job_id: str) -> str:
        return self._record_prefix(f"{service}/{caller}") + job_id

    def _record_prefix(self, history: str) -> str:
        return f"{self._key_prefix}:job:{{{history}}}:"

    def _cancelled_parents_key(self, service: str) -> str:
        return f"{self._key_prefix}:cancelled:{{{service}}}:parents"

    def _history_key(self, history: str, suffix: str) -> str:
        return f"{self._key_prefix}:jobs:{{{history}}}:{suffix}"


def _index_jobs(jobs: Sequence[Job]) -> dict[tuple[str, str, str], Job]:
    return {(job.service, job.caller, job.id): job for job in jobs}


def _to_pairs(keys_and_values: list[Any]) -> list[tuple[Any, Any]]:
    """Split the flat array in which a Redis function returns a map."""
    return [(keys_and_values[index], keys_and_values[index + 1]) for index in range(0, len(keys_and_values), 2)]


def _decode_records(ids_and_values: list[bytes]) -> Iterator[tuple[str, JobRecord]]:
    for job_id, value in _to_pairs(ids_and_values):
        if (record := decode_job_record(value)) is not None:
            yield job_id.decode(errors="replace"), record


def decode_job_record(value: bytes) -> JobRecord | None:
    """Decode a record, or return None if it is invalid, so that one service cannot break every listing."""
    try:
        return _RECORD_DECODER.decode(value)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None
