"""Lists, finds, wakes and cancels jobs for operators. Only the job history is read, never a queue.

A job is an asynchronous call, and the job history has a record of each in Redis. A job that another job's handler sends
is that job's child. A record is stale if the instance that held the job has stopped reporting.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from meshq.control.dead_letters.views import MIN_ID_PREFIX_LENGTH, format_short_id_hint, shorten_id
from meshq.control.errors import ConflictError, NotFoundError
from meshq.control.jobs.runs import find_earlier_descendants, read_earlier_ids
from meshq.control.jobs.views import describe_listed_job
from meshq.core.errors import Code, problem_error
from meshq.core.jobs.ids import is_job_between
from meshq.core.jobs.record import (
    CANCELLED_BY_OPERATOR,
    HistoryGaps,
    JobListing,
    JobQuery,
    JobState,
    ListedJob,
    UnreadableRecord,
    describe_gaps,
)
from meshq.core.jobs.timeline import describe_timeline
from meshq.core.parsing.units import pluralize
from meshq.core.registry.instances import Snapshot
from meshq.interfaces import Clock, Store, StoreDataError, StoreUnavailableError
from meshq.messaging.jobs.cancellation import CancelOutcome, cancel_job, cancel_jobs
from meshq.messaging.jobs.descendants import find_descendants, prepare_cancellation
from meshq.messaging.jobs.filter_cancellation import FilterCancellation
from meshq.messaging.jobs.wake import NOT_WAKEABLE_DETAIL, Publish, wake_job

MAX_LOADED_JOBS = 200_000
"""The number of jobs that a tree, or the search for an ID, reads into memory."""
MAX_DESCRIBED_DESCENDANTS = 2000
CHILD_CURSOR_PREFIX = "c"
"""Starts the cursor of a page that continues among the children, after all top-level jobs."""


@dataclass(frozen=True, slots=True)
class JobAdmin:
    """The operator's access to the job history. Every method may raise `StoreUnavailableError`.

    Attributes:
        get_store: Returns the store, or raises `UnavailableError` if none is configured.
        get_snapshot: Returns the registry snapshot, whose pauses explain why jobs wait.
    """

    get_store: Callable[[], Store]
    get_snapshot: Callable[[], Awaitable[Snapshot]]
    clock: Clock

    async def list_page(self, query: JobQuery, *, is_flat: bool = False) -> dict[str, Any]:
        """Return the JSON of one page of jobs: the top-level jobs and then the children, each newest first.

        If `query.is_child` is False, the children are left out. With `is_flat`, they are among the top-level jobs.
        """
        now_ms = self.clock.mesh_ms()
        # Request one extra job, to find out whether there is a next page.
        extended_query = query._replace(limit=query.limit + 1)
        if is_flat:
            jobs, gaps = await self.get_store().jobs.list_jobs(extended_query, now_ms)
            notices = describe_gaps(gaps)
        else:
            jobs, notices = await self._list_jobs(extended_query, now_ms)
        page = jobs[: query.limit]
        rows = await self.describe(page)
        if stale_count := sum("stale" in row for row in rows):
            notices.append(
                f"The state of {pluralize(stale_count, 'stale job')} is unconfirmed: the instance that held such a job "
                "has stopped reporting. The job is probably back in its queue, but it may still be running."
            )
        cursor = None
        if len(jobs) > len(page):
            last_job = page[-1]
            cursor = (
                CHILD_CURSOR_PREFIX + last_job.cursor if last_job.record.parent and not is_flat else last_job.cursor
            )
        return {"jobs": rows, "next": cursor, "incomplete": notices}

    async def describe(self, jobs: list[ListedJob], reveal: bool = False) -> list[dict[str, Any]]:
        """Return the JSON of each job."""
        earlier_ids = await read_earlier_ids(self.get_store().jobs, jobs)
        return await self._describe(jobs, earlier_ids, reveal)

    async def _describe(self, jobs: list[ListedJob], earlier_ids: set[str], reveal: bool) -> list[dict[str, Any]]:
        snapshot = await self.get_snapshot()
        now_ms = self.clock.mesh_ms()
        return [
            describe_listed_job(job, now_ms, snapshot, reveal=reveal, is_earlier=job.id in earlier_ids) for job in jobs
        ]

    async def select_children(self, query: JobQuery, id_or_prefix: str, *, has_earlier_runs: bool) -> JobQuery:
        """Return `query` for only the children of one job. Raises like `find`."""
        parent = await self.find(id_or_prefix)
        run_ms = None if has_earlier_runs else parent.record.fresh_replay_ms
        return query._replace(parent=parent.id, caller=parent.service, run_ms=run_ms)

    async def _list_jobs(self, query: JobQuery, now_ms: int) -> tuple[list[ListedJob], list[str]]:
        """Return the top-level jobs followed by the children, and the notices about gaps in the history."""
        jobs: list[ListedJob] = []
        notices: list[str] = []
        child_cursor = ""
        if query.parent or query.before.startswith(CHILD_CURSOR_PREFIX):
            child_cursor = query.before.removeprefix(CHILD_CURSOR_PREFIX)
        else:
            top_level = await self.get_store().jobs.list_jobs(query._replace(is_child=False), now_ms)
            jobs += top_level.jobs
            notices += describe_gaps(top_level.gaps)
        if len(jobs) < query.limit and query.is_child is not False:
            child_query = query._replace(is_child=True, before=child_cursor, limit=query.limit - len(jobs))
            children = await self.get_store().jobs.list_jobs(child_query, now_ms)
            jobs += children.jobs
            # An unreadable record counts as a top-level job, so that listing has it or has reported it.
            notices += describe_gaps(
                children.gaps._replace(has_unreadable=children.gaps.has_unreadable and bool(query.parent))
            )
        return jobs, list(dict.fromkeys(notices))

    async def describe_tree(self, job: ListedJob, max_descendants: int, reveal: bool = False) -> dict[str, Any]:
        """Return the JSON of a job and its timeline, with its descendants if it has any."""
        descendants = find_descendants([job], (await self._list_tree(job)).jobs)
        earlier_ids = find_earlier_descendants(job, (child for _, child in descendants))
        descendants.sort(key=lambda descendant: descendant[1].id in earlier_ids)
        listed = descendants[:max_descendants]
        (fields,) = await self.describe([job], reveal)
        rows = await self._describe([child for _, child in listed], earlier_ids, reveal)
        now_ms = self.clock.mesh_ms()
        fields["timeline"] = describe_timeline(job.record, now_ms)
        if descendants:
            current = (child for _, child in descendants if child.id not in earlier_ids)
            fields["descendantCounts"] = _count_states(current, now_ms)
            fields["descendants"] = [
                row | {"timeline": describe_timeline(child.record, now_ms), "depth": depth}
                for row, (depth, child) in zip(rows, listed, strict=True)
            ]
        if earlier_ids:
            earlier = (child for _, child in descendants if child.id in earlier_ids)
            fields["earlierRunCounts"] = _count_states(earlier, now_ms)
        return fields

    async def _list_tree(self, job: ListedJob) -> JobListing:
        """Return all children below the job's top-level ancestor, or none if the job has no children."""
        if not job.record.has_children:
            return JobListing([], HistoryGaps())
        query = JobQuery(root=job.record.root or job.id, limit=MAX_LOADED_JOBS)
        return await self.get_store().jobs.list_jobs(query, self.clock.mesh_ms())

    async def find(self, id_or_prefix: str) -> ListedJob:
        """Return the job with this ID or unique ID prefix.

        Raises:
            NotFoundError: The history has no such job.
            ProblemError: The prefix matches several jobs.
        """
        if len(id_or_prefix) < MIN_ID_PREFIX_LENGTH:
            raise NotFoundError(f"job {id_or_prefix} not found{format_short_id_hint([id_or_prefix])}")
        if job := await self.get_store().jobs.find_job(
            id_or_prefix
        ):  # the history may have evicted it, but not its result
            return job
        # A service can write any number of records with another job's ID. So read all matches, and prefer the genuine
        # ones: a job's ID starts with a hash that covers its caller and its callee.
        query = JobQuery(id_prefix=id_or_prefix, limit=MAX_LOADED_JOBS)
        jobs, gaps = await self.get_store().jobs.list_jobs(query, self.clock.mesh_ms())
        if genuine_jobs := [job for job in jobs if is_job_between(job.id, job.caller, job.service)]:
            jobs = genuine_jobs
        if not jobs:
            message = f"job {id_or_prefix} is not in the job history, which holds no calls or events."
            raise NotFoundError(" ".join([message, *describe_gaps(gaps)]))
        if len(jobs) > 1:
            raise problem_error(
                Code.BAD_REQUEST, f"the id prefix {id_or_prefix} matches several jobs: use a longer prefix"
            )
        return jobs[0]

    async def wake(self, id_or_prefix: str, publish: Publish) -> ListedJob:
        """Let a job run now, and return it in its new state.

        Raises:
            ConflictError: The job cannot be woken.
            NotFoundError: See `find`.
            ProblemError: The broker has not confirmed the job's message, or see `find`.
        """
        job = await self.find(id_or_prefix)
        store = self.get_store()
        if not await wake_job(store.jobs, store.job_data, publish, job):
            state = job.record.get_state(self.clock.mesh_ms())
            raise ConflictError(f"job {shorten_id(job.id)} was not woken (state: {state}): {NOT_WAKEABLE_DETAIL}")
        with suppress(StoreUnavailableError):  # the job has been woken anyway
            job = job._replace(record=await store.jobs.get_job(job.service, job.caller, job.id) or job.record)
        return job

    async def cancel(self, id_or_prefix: str) -> ListedJob | None:
        """Cancel a job and its unfinished descendants.

        Returns:
            The job if its instance has yet to abort it, and otherwise None.

        Raises:
            ConflictError: The job has already succeeded or failed, and so have its descendants.
            NotFoundError: See `find`.
            ProblemError: See `find`.
        """
        job = await self.find(id_or_prefix)
        store = self.get_store()
        outcome = await self._cancel_record(job)
        tree, gaps = await self._list_tree(job)
        now_ms = self.clock.mesh_ms()
        descendants = await prepare_cancellation(store.jobs, [job], tree, now_ms, has_unreadable=gaps.has_unreadable)
        unfinished = [child for child in descendants if not child.record.is_finished]
        await cancel_jobs(store.jobs, unfinished, CANCELLED_BY_OPERATOR)
        if outcome is CancelOutcome.FINISHED and not (unfinished or gaps.has_unreadable):
            short_id = shorten_id(job.id)
            raise ConflictError(f"job {short_id} has already finished: `meshq jobs show {short_id}` shows its outcome")
        if outcome is not CancelOutcome.REQUESTED:
            return None
        return job._replace(record=await store.jobs.get_job(job.service, job.caller, job.id) or job.record)

    async def _cancel_record(self, job: ListedJob) -> CancelOutcome:
        record = job.record
        if record.state == JobState.CANCELLED:
            return CancelOutcome.CANCELLED
        if record.is_finished and not isinstance(record, UnreadableRecord):  # a message may wait for such a record
            return CancelOutcome.FINISHED
        try:
            return await cancel_job(
                self.get_store().jobs, job.service, job.caller, job.id, CANCELLED_BY_OPERATOR, record.created_ms
            )
        except StoreDataError:
            if not record.is_finished:
                raise
            return CancelOutcome.FINISHED

    async def cancel_matching(self, query: JobQuery, *, dry_run: bool) -> dict[str, Any]:
        """Cancel every unfinished job that matches, and what it sends. Return the JSON of the counts."""
        cancellation = FilterCancellation(self.get_store().jobs, self.clock, query)
        return await (cancellation.preview() if dry_run else cancellation.run())


def _count_states(jobs: Iterable[ListedJob], now_ms: int) -> dict[str, int]:
    counts = Counter(job.record.get_state(now_ms) for job in jobs)
    return {state.value: counts[state] for state in JobState if counts[state]}
