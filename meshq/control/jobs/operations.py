"""Lists, finds, wakes and cancels jobs for operators. Only the job history is read, never a queue.

A job is an asynchronous call, and the job history has a record of each in Redis. A job that another job's handler sends
is that job's child. A record is stale if the instance that held the job has stopped reporting.
"""

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from meshq.control.dead_letters.views import MIN_ID_PREFIX_LENGTH, format_short_id_hint, shorten_id
from meshq.control.errors import ConflictError, NotFoundError
from meshq.core.diagnostics.display import display_message
from meshq.core.diagnostics.redaction import redact_body
from meshq.core.errors import Code, problem_error
from meshq.core.http.messages import get_header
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
    describe_job,
)
from meshq.core.jobs.results import Result, decode_result, get_result_blob
from meshq.core.jobs.timeline import describe_timeline, is_waiting_for_children
from meshq.core.parsing.units import pluralize
from meshq.core.protocol.call import as_response
from meshq.core.protocol.message_codec import UnsupportedWireVersionError
from meshq.core.protocol.wire import DecodeError
from meshq.interfaces import Clock, Store, StoreDataError, StoreUnavailableError
from meshq.messaging.jobs.descendants import find_descendants, prepare_cancellation
from meshq.messaging.jobs.filter_cancellation import FilterCancellation
from meshq.messaging.jobs.history_writer import CancelOutcome, cancel_job, cancel_jobs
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
    """

    get_store: Callable[[], Store]
    clock: Clock

    async def list_page(self, query: JobQuery) -> dict[str, Any]:
        """Return the JSON of one page of jobs: the top-level jobs and then the children, each newest first.

        `query.parent` may be an ID prefix, in which case this raises like `find`. If `query.is_child` is False, the
        children are left out.
        """
        now_ms = self.clock.mesh_ms()
        query = await self._resolve_parent(query)
        # Request one extra job, to find out whether there is a next page.
        jobs, notices = await self._list_jobs(query._replace(limit=query.limit + 1), now_ms)
        page = jobs[: query.limit]
        rows = [describe_listed_job(job, now_ms) for job in page]
        if stale_count := sum("stale" in row for row in rows):
            notices.append(
                f"The state of {pluralize(stale_count, 'stale job')} is unconfirmed: the instance that held such a job "
                "has stopped reporting. The job is probably back in its queue, but it may still be running."
            )
        cursor = None
        if len(jobs) > len(page):
            last_job = page[-1]
            cursor = CHILD_CURSOR_PREFIX + last_job.cursor if last_job.record.parent else last_job.cursor
        return {"jobs": rows, "next": cursor, "incomplete": notices}

    async def _resolve_parent(self, query: JobQuery) -> JobQuery:
        if not query.parent:
            return query
        parent = await self.find(query.parent)
        return query._replace(parent=parent.id, caller=parent.service)

    async def _list_jobs(self, query: JobQuery, now_ms: int) -> tuple[list[ListedJob], list[str]]:
        """Return the top-level jobs followed by the children, and the notices about gaps in the history."""
        jobs: list[ListedJob] = []
        notices: list[str] = []
        child_cursor = ""
        if query.parent or query.before.startswith(CHILD_CURSOR_PREFIX):
            child_cursor = query.before.removeprefix(CHILD_CURSOR_PREFIX)
        else:
            top_level = await self.get_store().list_jobs(query._replace(is_child=False), now_ms)
            jobs += top_level.jobs
            notices += describe_gaps(top_level.gaps)
        if len(jobs) < query.limit and query.is_child is not False:
            child_query = query._replace(is_child=True, before=child_cursor, limit=query.limit - len(jobs))
            children = await self.get_store().list_jobs(child_query, now_ms)
            jobs += children.jobs
            # An unreadable record counts as a top-level job, so that listing has it or has reported it.
            notices += describe_gaps(
                children.gaps._replace(has_unreadable=children.gaps.has_unreadable and bool(query.parent))
            )
        return jobs, list(dict.fromkeys(notices))

    async def describe_tree(self, job: ListedJob, max_descendants: int, reveal: bool = False) -> dict[str, Any]:
        """Return the JSON of a job and its timeline, with its descendants if it has any."""
        descendants = find_descendants([job], (await self._list_tree(job)).jobs)
        now_ms = self.clock.mesh_ms()
        if not descendants:
            return _describe_with_timeline(job, now_ms, reveal)
        counts = Counter(child.record.get_state(now_ms) for _, child in descendants)
        return _describe_with_timeline(job, now_ms, reveal) | {
            "descendantCounts": {state.value: counts[state] for state in JobState if counts[state]},
            "descendants": [
                _describe_with_timeline(child, now_ms, reveal) | {"depth": depth}
                for depth, child in descendants[:max_descendants]
            ],
        }

    async def _list_tree(self, job: ListedJob) -> JobListing:
        """Return all children below the job's top-level ancestor, or none if the job has no children."""
        if not job.record.has_children:
            return JobListing([], HistoryGaps())
        query = JobQuery(root=job.record.root or job.id, limit=MAX_LOADED_JOBS)
        return await self.get_store().list_jobs(query, self.clock.mesh_ms())

    async def find(self, id_or_prefix: str) -> ListedJob:
        """Return the job with this ID or unique ID prefix.

        Raises:
            NotFoundError: The history has no such job.
            ProblemError: The prefix matches several jobs.
        """
        if len(id_or_prefix) < MIN_ID_PREFIX_LENGTH:
            raise NotFoundError(f"job {id_or_prefix} not found{format_short_id_hint([id_or_prefix])}")
        if job := await self.get_store().find_job(id_or_prefix):  # the history may have evicted it, but not its result
            return job
        # A service can write any number of records with another job's ID. So read all matches, and prefer the genuine
        # ones: a job's ID starts with a hash that covers its caller and its callee.
        query = JobQuery(id_prefix=id_or_prefix, limit=MAX_LOADED_JOBS)
        jobs, gaps = await self.get_store().list_jobs(query, self.clock.mesh_ms())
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
        if not await wake_job(store, publish, job):
            state = job.record.get_state(self.clock.mesh_ms())
            raise ConflictError(f"job {shorten_id(job.id)} was not woken (state: {state}): {NOT_WAKEABLE_DETAIL}")
        with suppress(StoreUnavailableError):  # the job has been woken anyway
            job = job._replace(record=await store.get_job(job.service, job.caller, job.id) or job.record)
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
        descendants = await prepare_cancellation(store, [job], tree, now_ms, has_unreadable=gaps.has_unreadable)
        unfinished = [child for child in descendants if not child.record.is_finished]
        await cancel_jobs(store, unfinished, CANCELLED_BY_OPERATOR)
        if outcome is CancelOutcome.FINISHED and not (unfinished or gaps.has_unreadable):
            short_id = shorten_id(job.id)
            raise ConflictError(f"job {short_id} has already finished: `meshq jobs show {short_id}` shows its outcome")
        if outcome is not CancelOutcome.REQUESTED:
            return None
        return job._replace(record=await store.get_job(job.service, job.caller, job.id) or job.record)

    async def _cancel_record(self, job: ListedJob) -> CancelOutcome:
        record = job.record
        if record.state == JobState.CANCELLED:
            return CancelOutcome.CANCELLED
        if record.is_finished and not isinstance(record, UnreadableRecord):  # a message may wait for such a record
            return CancelOutcome.FINISHED
        try:
            return await cancel_job(
                self.get_store(), job.service, job.caller, job.id, CANCELLED_BY_OPERATOR, record.created_ms
            )
        except StoreDataError:
            if not record.is_finished:
                raise
            return CancelOutcome.FINISHED

    async def cancel_matching(self, query: JobQuery, *, dry_run: bool) -> dict[str, Any]:
        """Cancel every unfinished job that matches, and what it sends. Return the JSON of the matches' counts.

        `query.parent` may be an ID prefix, in which case this raises like `find`.
        """
        cancellation = FilterCancellation(self.get_store(), self.clock, await self._resolve_parent(query))
        return await (cancellation.preview() if dry_run else cancellation.run())

    async def describe_result(self, job: ListedJob, reveal: bool = False) -> dict[str, Any]:
        """Return the JSON of a job's result. The response headers are left out, because they may hold credentials.

        Raises:
            NotFoundError: No result is stored for the job's current state. The message gives the reason.
        """
        result = await self._read_result(job)
        response = as_response(result, "GET")
        content_type = get_header(response.headers, b"content-type")
        blob = get_result_blob(result)
        encoding_headers = [header for header in response.headers if header[0].lower() == b"content-encoding"]
        displayed = display_message(headers=encoding_headers, body=response.body, reveal=reveal)
        return {
            "status": response.status,
            "contentType": content_type.decode("latin-1") if content_type else None,
            "size": len(response.body) if blob is None else blob.size,
            **displayed.body_as_json(),
            "bodyObject": None if blob is None else blob.key,
            **({"redacted": True} if displayed.is_redacted else {}),
        }

    async def _read_result(self, job: ListedJob) -> Result:
        record, encoded = await self.get_store().get_result(job.service, job.caller, job.id)
        record = record or job.record
        now_ms = self.clock.mesh_ms()
        if record.state not in (JobState.SUCCEEDED, JobState.FAILED):
            raise NotFoundError(f"the job has no result, because it is {record.get_state(now_ms)}")
        if encoded is None and record.result_until_ms <= now_ms:
            raise NotFoundError("the result has expired (MESHQ_RESULT_TTL)")
        if encoded is None:
            raise NotFoundError("the result was too large to store, or exceeded the storage quota")
        try:
            return decode_result(encoded)
        except UnsupportedWireVersionError as error:
            raise StoreDataError(f"the job's result cannot be read, because {error}") from error
        except DecodeError as error:
            raise NotFoundError(f"the stored result cannot be decoded: {error}") from error


def describe_listed_job(job: ListedJob, now_ms: int, reveal: bool = False) -> dict[str, Any]:
    if job.record.state == JobState.FAILED and not reveal:  # the error comes from the body of the app's response
        job = job._replace(record=replace(job.record, error=redact_body(job.record.error)))
    fields = describe_job(job, now_ms)
    if job.record.has_children:
        fields["hasChildren"] = True
    if is_waiting_for_children(job.record, now_ms):
        fields["waitingForChildren"] = True
    return fields


def _describe_with_timeline(job: ListedJob, now_ms: int, reveal: bool) -> dict[str, Any]:
    return describe_listed_job(job, now_ms, reveal) | {"timeline": describe_timeline(job.record, now_ms)}
