"""Keeps a summary of every finished job in memory, because a scan of 200,000 records takes seconds.

Each search first brings the summary up to date (docs/internals/job-record.md#summaries). Writers keep no log of the jobs
that finish, so the summary is compared with the index of finished jobs itself:

1. Jobs before the index's first one have been evicted.
2. Jobs in the stream of revisions have changed since they finished, for example by a replay, and are forgotten.
3. What remains can only lack jobs. So Redis counts the index in the range of each block of 256 summarized jobs. If it
   counts 257, one has finished since, and only that range is read again.

A failover can undo writes, so another server's data is summarized again.
"""

import asyncio
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from math import inf
from typing import NamedTuple

from meshq.core.jobs.labels import MAX_LABELS_LENGTH
from meshq.core.jobs.record import CURSOR_TIME_DIGITS, HistoryGaps, JobQuery, JobState, format_cursor_time
from meshq.core.jobs.stats import JobSample, sample_job
from meshq.interfaces import StoreDataError
from meshq.redis.store_prelude import CHANGES_TTL_MS, MAX_REVISIONS
from meshq.store.batching import FunctionCaller, RedisBatcher
from meshq.store.jobs.layout import HistoryKeys, decode_listed_record

MAX_SUMMARIZED_JOBS = 400_000
"""Twice the usual number of finished jobs, in about 80 MB. The histories that do not fit are scanned."""
BLOCK_SIZE = 256
PAGE_SIZE = 1000
REFRESHES_PER_REREAD = 30
"""Each refresh reads this fraction of the blocks again, to find the changes that leave no trace, such as an expiry."""
MAX_AGE_SECONDS = 0.75 * CHANGES_TTL_MS / 1000
"""An older summary is discarded, because revisions may have expired unread."""
CHECK_INTERVAL_SECONDS = MAX_AGE_SECONDS / 3
"""How often a long load collects the revisions for the next update. It would otherwise be too old when it ends."""

_START_OF_STREAM = b"0-0"
_Row = tuple[bytes, bytes, JobSample | None]


@dataclass(kw_only=True)
class JobSummary:
    """One history's finished jobs, in three columns. It does not change once a search has it."""

    cursors: list[bytes] = field(default_factory=list)
    labels: list[bytes] = field(default_factory=list)
    samples: list[JobSample | None] = field(default_factory=list)
    """None for a cursor whose job has no finished record."""
    gaps: HistoryGaps = field(default_factory=HistoryGaps)

    @staticmethod
    def can_answer(query: JobQuery) -> bool:
        return not (query.needs_records or query.root or query.path_prefix)

    @cached_property
    def has_unreadable(self) -> bool:
        return any(sample and sample.state is JobState.UNKNOWN for sample in set(self.samples))

    def find(self, query: JobQuery) -> Iterator[bytes]:
        """Yield the cursors of the matching jobs, newest first."""
        states = query.states or frozenset(JobState)
        id_prefix = query.id_prefix.encode()
        for position in self._select(query):
            sample = self.samples[position]
            if sample and sample.state in states and query.is_child in (None, sample.is_child):
                cursor = self.cursors[position]
                if cursor.startswith(id_prefix, CURSOR_TIME_DIGITS):
                    yield cursor

    def count_samples(self, query: JobQuery, excluded_cursors: Collection[bytes] = ()) -> Counter[JobSample]:
        """Count the jobs that have the query's labels, creation times and states."""
        positions = self._select(query)
        if excluded := {position for cursor in excluded_cursors if (position := self._locate(cursor)) is not None}:
            positions = (position for position in positions if position not in excluded)
        counts = Counter(filter(None, map(self.samples.__getitem__, positions)))
        if query.states and not {sample.state for sample in counts} <= query.states:
            return Counter({sample: count for sample, count in counts.items() if sample.state in query.states})
        return counts

    def _select(self, query: JobQuery) -> Iterable[int]:
        start = bisect_left(self.cursors, format_cursor_time(query.since_ms).encode())
        end = bisect_left(self.cursors, query.before.encode()) if query.before else len(self.cursors)
        positions: Iterable[int] = reversed(range(start, end))
        labels = self.labels
        for pattern in query.label_patterns:
            needle = pattern.encode()
            positions = [position for position in positions if needle in labels[position]]
        return positions

    def _locate(self, cursor: bytes) -> int | None:
        position = bisect_left(self.cursors, cursor)
        return position if self.cursors[position : position + 1] == [cursor] else None

    def copy_from(self, first_cursor: bytes) -> JobSummary:
        start = bisect_left(self.cursors, first_cursor)
        return JobSummary(cursors=self.cursors[start:], labels=self.labels[start:], samples=self.samples[start:])

    def find_range(self, after: bytes, last: bytes) -> slice:
        return slice(bisect_right(self.cursors, after), bisect_right(self.cursors, last))

    def get_rows(self, rows: slice) -> Iterator[_Row]:
        return zip(self.cursors[rows], self.labels[rows], self.samples[rows], strict=True)

    def set_rows(self, rows: slice, new_rows: Collection[_Row]) -> None:
        self.cursors[rows] = [row[0] for row in new_rows]
        self.labels[rows] = [row[1] for row in new_rows]
        self.samples[rows] = [row[2] for row in new_rows]


@dataclass(kw_only=True)
class _Followed:
    summary: JobSummary | None = None
    revised_ms: list[int] = field(default_factory=list)
    """The creation times of the jobs that have changed, and that `summary` has yet to forget."""
    job_count: int = 0
    """Its share of `MAX_SUMMARIZED_JOBS`."""
    server_id: bytes | None = None
    revision_id: bytes = _START_OF_STREAM
    checked_at: float = -inf
    """In the event loop's time."""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class _Index(NamedTuple):
    """The present state of a history's index of finished jobs."""

    job_count: int
    first: bytes
    last: bytes
    gaps: HistoryGaps
    has_unknown_changes: bool
    """Whether jobs may have changed without a revision that this process has read."""


class JobSummaries:
    """The summaries of all histories. The arguments are those of `RedisJobStore`."""

    def __init__(self, batcher: RedisBatcher, call_for_scan: FunctionCaller, keys: HistoryKeys) -> None:
        self._batcher = batcher
        self._call_for_scan = call_for_scan
        self._keys = keys
        self._followed: dict[str, _Followed] = {}
        self._refresh_count = 0

    def has(self, history: str) -> bool:
        followed = self._followed.get(history)
        return followed is not None and followed.summary is not None and not _is_too_old(followed)

    async def refresh(self, histories: Collection[str]) -> None:
        """Update the summaries of `histories`, and drop all others."""
        self._followed = {history: self._followed[history] for history in histories if history in self._followed}
        self._refresh_count += 1
        # One at a time, so that no search waits for other histories. Small ones are read again in different refreshes.
        for turn, history in enumerate(sorted(histories), start=self._refresh_count):
            await self._update(history, reread_block=turn % REFRESHES_PER_REREAD)

    async def update(self, histories: Iterable[str]) -> dict[str, JobSummary]:
        """Return the current summaries, except of unreadable or oversized histories. Raises `StoreUnavailableError`."""
        histories = list(histories)
        summaries = await asyncio.gather(*map(self._update, histories))
        return {history: summary for history, summary in zip(histories, summaries, strict=True) if summary}

    async def _update(self, history: str, reread_block: int | None = None) -> JobSummary | None:
        followed = self._followed.get(history) or self._followed.setdefault(history, _Followed())
        async with followed.lock:
            with suppress(StoreDataError, ValueError):
                return await self._synchronize(history, followed, reread_block)
            followed.summary = None
            followed.revised_ms.clear()
            followed.job_count = 0
            return None

    async def _check(self, history: str, followed: _Followed) -> _Index:
        """Collect the new revisions, or drop the summary if some are missing."""
        checked_at = asyncio.get_running_loop().time()
        keys = self._keys.list_for(history, "finished", "gaps", "revisions")
        args = (followed.revision_id, MAX_REVISIONS)
        (reply,) = await self._batcher.call("check_finished_jobs", history, keys, args)
        count, first, last, gap_times, revisions, server_id = reply
        is_other_server = server_id != followed.server_id
        has_unknown_changes = is_other_server or _is_too_old(followed) or len(revisions) == MAX_REVISIONS
        if has_unknown_changes:
            followed.summary = None
        if is_other_server:
            followed.server_id = server_id
            followed.revision_id = _START_OF_STREAM
        followed.revised_ms += {int(word) for _, (_, words) in revisions for word in words.split()}
        followed.revision_id = revisions[-1][0] if revisions else followed.revision_id
        followed.checked_at = checked_at
        evicted_ms, missed_ms = map(int, gap_times)
        return _Index(count, first, last, HistoryGaps(evicted_ms, missed_ms), has_unknown_changes)

    async def _synchronize(self, history: str, followed: _Followed, reread_block: int | None) -> JobSummary:
        """Raises `ValueError` if the history is too large, or has invalid data."""
        count, first, last, gaps, _ = await self._check(history, followed)
        if count > followed.job_count:
            other_count = sum(other.job_count for other in self._followed.values() if other is not followed)
            if count + other_count > MAX_SUMMARIZED_JOBS:
                raise ValueError("there are too many jobs to summarize")
        followed.job_count = count
        summary = followed.summary if followed.summary is not None and count else JobSummary()
        revised_ms = followed.revised_ms.copy()
        is_rereading = reread_block is not None and reread_block * BLOCK_SIZE < count
        is_same = len(summary.cursors) == count and summary.cursors[:1] + summary.cursors[-1:] == [first, last]
        if count and (revised_ms or is_rereading or not is_same):
            summary = summary.copy_from(first)
            if summary.cursors[:1] != [first]:  # an old job has finished, and hides where the evictions have ended
                evicted_rows = summary.find_range(b"", format_cursor_time(gaps.evicted_ms + 1).encode())
                summary.set_rows(slice(evicted_rows.stop + BLOCK_SIZE), ())
            for created_ms in revised_ms:
                bounds = (format_cursor_time(ms).encode() for ms in (created_ms, created_ms + 1))
                summary.set_rows(summary.find_range(*bounds), ())
            if reread_block is not None:
                for start in range(reread_block * BLOCK_SIZE, count, REFRESHES_PER_REREAD * BLOCK_SIZE):
                    summary.set_rows(slice(start, start + BLOCK_SIZE), ())
            await self._read_missing(history, followed, summary, last)
        summary.gaps = gaps
        followed.summary = summary
        del followed.revised_ms[: len(revised_ms)]
        return summary

    async def _read_missing(self, history: str, followed: _Followed, summary: JobSummary, last: bytes) -> None:
        keys = self._keys.list_for(history, "finished")
        ends = sorted({*summary.cursors[BLOCK_SIZE - 1 :: BLOCK_SIZE], *summary.cursors[-1:], last})
        (counts,) = await self._batcher.call("count_cursors", history, keys, (ends,))
        for after, end, count in zip([b"", *ends], ends, counts, strict=False):
            rows = summary.find_range(after, end)
            if count != rows.stop - rows.start:
                await self._read_range(history, followed, summary, after, end)

    async def _read_range(
        self, history: str, followed: _Followed, summary: JobSummary, after: bytes, last: bytes
    ) -> None:
        keys = self._keys.list_for(history, "finished")
        prefix = self._keys.get_record_prefix(history)
        for _ in range(MAX_SUMMARIZED_JOBS // PAGE_SIZE + 1):  # another service can write an index that never ends
            is_check_due = asyncio.get_running_loop().time() > followed.checked_at + CHECK_INTERVAL_SECONDS
            if is_check_due and (await self._check(history, followed)).has_unknown_changes:
                raise ValueError("the jobs have changed while they were being read")
            ((cursors, values),) = await self._call_for_scan(
                "read_jobs", history, keys, (prefix, after, last, PAGE_SIZE)
            )
            end = cursors[-1] if len(cursors) == PAGE_SIZE else last
            rows = summary.find_range(after, end)
            known = {row[0]: row for row in summary.get_rows(rows)}
            summary.set_rows(rows, [known.get(job[0]) or _summarize(*job) for job in zip(cursors, values, strict=True)])
            if end == last:
                return
            if len(summary.cursors) > MAX_SUMMARIZED_JOBS:
                break
            after = end
        raise ValueError("there are too many jobs to summarize")


def _is_too_old(followed: _Followed) -> bool:
    return asyncio.get_running_loop().time() > followed.checked_at + MAX_AGE_SECONDS


def _summarize(cursor: bytes, value: bytes | bool) -> _Row:
    if isinstance(value, bytes):
        record = decode_listed_record(cursor, value, is_finished=True)
        if record.is_finished and record.created_ms == int(cursor[:CURSOR_TIME_DIGITS]):
            return cursor, record.labels[: MAX_LABELS_LENGTH + 2].encode(), sample_job(record)
    return cursor, b"", None
