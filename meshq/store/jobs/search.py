"""Lists, counts and samples the jobs of all histories.

Redis has no index by state or label, which keeps the writes cheap. So a search scans the records in short pages, unless
this process has a summary of the history's finished jobs (`summary`).

The unfinished jobs are always read first. One that finishes meanwhile is then found twice, instead of not at all.
"""

import asyncio
import sys
from collections import Counter, deque
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from itertools import batched
from typing import NamedTuple

from meshq.core.jobs.paths import get_plain_prefix
from meshq.core.jobs.record import (
    CURSOR_TIME_DIGITS,
    FINISHED_STATES,
    UNFINISHED_STATES,
    HistoryGaps,
    JobListing,
    JobQuery,
    JobState,
    ListedJob,
    UnreadableRecord,
    WaitingJobs,
    build_listing,
    format_cursor_time,
)
from meshq.core.jobs.stats import SampledJobs, sample_job
from meshq.interfaces import StoreDataError
from meshq.store.batching import FunctionCaller, RedisBatcher
from meshq.store.jobs.layout import QUOTA_HASH_TAG, HistoryKeys, decode_listed_record
from meshq.store.jobs.summary import JobSummaries, JobSummary

SCAN_PAGE_SIZE = 1000
"""The number of jobs that one function call examines. It blocks Redis for about 5 ms."""
_COUNT_ONLY = 0
"""The limit that makes scan_jobs.lua return a count for each state, instead of jobs."""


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
    lists_unreadable: bool


class _Page(NamedTuple):
    """The jobs that may match, from one part of an index."""

    matches: Iterable[tuple[bytes, bytes]]
    """Cursors with their encoded records, or with `_COUNT_ONLY`, states with their counts."""
    gaps: HistoryGaps


class _ScannedJobs(NamedTuple):
    """The matching jobs from one part of an index. The other fields are as in `SampledJobs`."""

    history: str
    jobs: list[ListedJob]
    gaps: HistoryGaps
    unread_ms: int = 0

    def sample(self, jobs: Iterable[ListedJob]) -> SampledJobs:
        samples = Counter(sample_job(job.record) for job in jobs)
        return SampledJobs(self.history.partition("/")[0], samples, self.gaps, self.unread_ms)


class RedisJobSearch:
    """Implements the searches of `interfaces.JobStore`. The arguments are those of `RedisJobStore`."""

    def __init__(self, batcher: RedisBatcher, call_for_scan: FunctionCaller, keys: HistoryKeys) -> None:
        self._batcher = batcher
        self._call_for_scan = call_for_scan
        self._keys = keys
        self._summaries = JobSummaries(batcher, call_for_scan, keys)

    async def refresh_summaries(self) -> None:
        await self._summaries.refresh(await self.list_histories(JobQuery()))

    async def list_jobs(self, query: JobQuery, now_ms: int) -> JobListing:
        """Return the newest matching jobs of all histories. An unreadable history is reported as a gap."""
        # A job's ID alone does not identify it, because another service can write a record with that ID to its own history.
        jobs: dict[tuple[str, str, str], ListedJob] = {}
        gaps = []
        remaining_query = query
        histories = await self.list_histories(query)
        for index_kind in _select_indexes(query):
            summaries = {}
            if index_kind == "finished" and JobSummary.can_answer(query):
                summaries = await self._summaries.update(filter(self._summaries.has, histories))
                # Once the most recent histories have filled the page, the others need no read.
                histories.sort(key=lambda name: summaries[name].cursors[-1:] if name in summaries else [], reverse=True)
            for history in histories:
                try:
                    matches, history_gaps = await self._search(
                        history, index_kind, remaining_query, now_ms, summaries.get(history)
                    )
                except StoreDataError, ValueError:
                    gaps.append(HistoryGaps(missed_ms=now_ms))
                    continue
                jobs |= _index_jobs(matches)
                gaps.append(history_gaps)
                if matches and len(jobs) >= query.limit:  # only newer jobs can still enter the page
                    page = build_listing(query, jobs.values(), gaps=()).jobs
                    jobs = _index_jobs(page)
                    remaining_query = query._replace(since_ms=page[-1].record.created_ms)
        return build_listing(query, jobs.values(), gaps)

    async def sample(self, query: JobQuery, now_ms: int, max_jobs: int) -> AsyncIterator[SampledJobs]:
        """See `JobStore.sample_jobs`."""
        histories = await self.list_histories(query)
        unfinished: dict[str, set[bytes]] = {history: set() for history in histories}
        query = query._replace(states=UNFINISHED_STATES)
        async for page in self._scan_in_turns(histories, "unfinished", query, now_ms, max_jobs):
            unfinished[page.history].update(job.cursor.encode() for job in page.jobs)
            yield page.sample(page.jobs)
        query = query._replace(states=FINISHED_STATES)
        summaries = await self._summaries.update(histories)
        for history, summary in summaries.items():
            samples = summary.count_samples(query, excluded_cursors=unfinished[history])
            yield SampledJobs(history.partition("/")[0], samples, summary.gaps)
        others = [history for history in histories if history not in summaries]
        async for page in self._scan_in_turns(others, "finished", query, now_ms, max_jobs):
            yield page.sample(job for job in page.jobs if job.cursor.encode() not in unfinished[page.history])

    async def _scan_in_turns(
        self, histories: Iterable[str], index_kind: str, query: JobQuery, now_ms: int, max_jobs: int
    ) -> AsyncIterator[_ScannedJobs]:
        """Yield pages until there are about `max_jobs` jobs, so that only the largest histories are cut short."""
        turns = deque((history, query._replace(limit=SCAN_PAGE_SIZE)) for history in histories)
        job_count = 0
        while turns:
            history, page_query = turns.popleft()
            try:
                jobs, gaps = await self._search(history, index_kind, page_query, now_ms)
            except StoreDataError, ValueError:
                yield _ScannedJobs(history, jobs=[], gaps=HistoryGaps(missed_ms=now_ms))
                continue
            job_count += len(jobs)
            unread_ms = 0
            may_have_more = len(jobs) >= page_query.limit
            if may_have_more and job_count < max_jobs:
                turns.append((history, page_query._replace(before=jobs[-1].cursor)))
            elif may_have_more:
                unread_ms = jobs[-1].record.created_ms
            yield _ScannedJobs(history, jobs, gaps, unread_ms)

    async def count(self, query: JobQuery, now_ms: int) -> dict[JobState, int]:
        """Count the matching jobs of all histories. An unreadable history is skipped."""
        histories = await self.list_histories(query)
        counts = await self._count_by_scan(histories, "unfinished", query, now_ms)
        summaries = await self._summaries.update(histories) if JobSummary.can_answer(query) else {}
        for summary in summaries.values():
            for sample, count in summary.count_samples(query).items():
                counts[sample.state] += count
        others = [history for history in histories if history not in summaries]
        counts += await self._count_by_scan(others, "finished", query, now_ms)
        return {state: counts[state] for state in JobState}

    async def _count_by_scan(
        self, histories: Iterable[str], index_kind: str, query: JobQuery, now_ms: int
    ) -> Counter[JobState]:
        counts = Counter[JobState]()
        if query.needs_records:
            async for scanned in self._scan_in_turns(histories, index_kind, query, now_ms, max_jobs=sys.maxsize):
                counts.update(job.record.get_state(now_ms) for job in scanned.jobs)
            return counts
        for history in histories:
            with suppress(StoreDataError, ValueError):
                async for page in self._scan_pages(history, index_kind, query._replace(limit=_COUNT_ONLY), now_ms):
                    counts.update({JobState(state.decode()): int(count) for state, count in page.matches})
        return counts

    async def count_waiting(self, query: JobQuery, now_ms: int) -> list[WaitingJobs]:
        histories = await self.list_histories(query)
        results = await asyncio.gather(*(self._count_waiting_in(history, now_ms) for history in histories))
        return sorted(count for counts in results for count in counts)

    async def _count_waiting_in(self, history: str, now_ms: int) -> list[WaitingJobs]:
        """Count the waiting jobs of one history, or return no counts if it is unreadable."""
        keys = self._keys.list_for(history, "waiting")
        earliest_end = format_cursor_time(now_ms + 1)
        try:
            (groups,) = await self._batcher.call("count_waiting_jobs", history, keys, (earliest_end,))
        except StoreDataError:
            return []
        service, _, caller = history.partition("/")
        limited = {major: count for kind, major, count in groups if kind == b"limited"}
        delayed = {major: count for kind, major, count in groups if kind == b"delayed"}
        return [
            WaitingJobs(service, caller, major, limited.get(major, 0), delayed.get(major, 0))
            for major in limited | delayed
        ]

    async def list_histories(self, query: JobQuery) -> list[str]:
        """Return the names of the histories that can have matching jobs."""
        (raw_names,) = await self._call_for_scan("list_histories", QUOTA_HASH_TAG, [self._keys.sizes], ())
        histories = []
        for raw_name in raw_names:
            history = raw_name.decode(errors="replace")
            service, slash, caller = history.partition("/")
            # Any service can add a name. Without a slash, its keys are outside a reader's ACL. With an empty hash tag,
            # they are in different slots of a Redis Cluster. Either error would fail the whole listing.
            has_valid_keys = bool(slash) and not history.startswith("}")
            if has_valid_keys and query.matches_history(service, caller):
                histories.append(history)
        return histories

    async def _search(
        self, history: str, index_kind: str, query: JobQuery, now_ms: int, summary: JobSummary | None = None
    ) -> tuple[list[ListedJob], HistoryGaps]:
        """Return at least `query.limit` of the newest matching jobs in one index, if it has that many."""
        service, _, caller = history.partition("/")
        jobs: list[ListedJob] = []
        has_unreadable = False
        if summary is None or summary.has_unreadable:
            pages = self._scan_pages(history, index_kind, query, now_ms)
        else:
            pages = self._read_summarized(history, summary, query)
        async for matches, gaps in pages:
            has_unreadable |= gaps.has_unreadable
            for cursor, value in matches:
                record = decode_listed_record(cursor, value, is_finished=index_kind == "finished")
                job = ListedJob(cursor[CURSOR_TIME_DIGITS:].decode(errors="replace"), service, caller, record)
                if query.matches(job, now_ms):
                    jobs.append(job)
                elif isinstance(record, UnreadableRecord):
                    has_unreadable |= not query.lists_unreadable
            if len(jobs) >= query.limit:
                break
        return jobs, gaps._replace(has_unreadable=has_unreadable)

    async def _read_summarized(self, history: str, summary: JobSummary, query: JobQuery) -> AsyncIterator[_Page]:
        """Yield the present records of the jobs that the summary selects."""
        yield _Page((), summary.gaps)
        prefix = self._keys.get_record_prefix(history)
        for cursors in batched(summary.find(query), min(query.limit, SCAN_PAGE_SIZE), strict=False):
            keys = [prefix + cursor[CURSOR_TIME_DIGITS:].decode(errors="replace") for cursor in cursors]
            values = await self._batcher.call("get", history, keys, item_count=len(keys))
            yield _Page([match for match in zip(cursors, values, strict=True) if match[1]], summary.gaps)

    async def _scan_pages(self, history: str, index_kind: str, query: JobQuery, now_ms: int) -> AsyncIterator[_Page]:
        keys = self._keys.list_for(history, index_kind, "gaps")
        substrings = query.label_patterns + [job_id for job_id in (query.parent, query.root) if job_id]
        tree_level = ""
        if query.is_child is not None:
            tree_level = "child" if query.is_child else "top"
        states = dict.fromkeys(query.states or JobState, True)
        before = query.before
        while True:
            # In a lexicographical range of Redis, "(" excludes a bound, "[" includes it, and "+" is infinity.
            args = _ScanArgs(
                record_prefix=self._keys.get_record_prefix(history),
                newest_bound=f"({before}" if before else "+",
                oldest_bound=f"[{format_cursor_time(query.since_ms)}",
                page_size=SCAN_PAGE_SIZE,
                max_matches=query.limit,
                id_prefix=query.id_prefix,
                states=states,
                now_ms=now_ms,
                required_substrings=substrings,
                tree_level=tree_level,
                path_prefix=get_plain_prefix(query.path_prefix or query.pattern),
                lists_unreadable=query.lists_unreadable,
            )
            ((last_cursor, matches, gap_times, has_hidden),) = await self._call_for_scan(
                "scan_jobs", history, keys, args
            )
            evicted_ms, missed_ms = map(int, gap_times or (0, 0))
            yield _Page(zip(matches[::2], matches[1::2], strict=True), HistoryGaps(evicted_ms, missed_ms, has_hidden))
            if not last_cursor:
                return
            before = last_cursor.decode()


def _select_indexes(query: JobQuery) -> list[str]:
    states = query.states or frozenset(JobState)
    index_kinds = []
    if states - FINISHED_STATES:
        index_kinds.append("unfinished")
    if states & FINISHED_STATES or states == {JobState.UNKNOWN}:  # a finished job's record can be unreadable too
        index_kinds.append("finished")
    return index_kinds


def _index_jobs(jobs: Sequence[ListedJob]) -> dict[tuple[str, str, str], ListedJob]:
    return {(job.service, job.caller, job.id): job for job in jobs}
