"""Cancels jobs and their children.

A cancellation only marks a job's record. The instance that has the job's message finds it there.
"""

from collections.abc import Iterable
from enum import Enum

from meshq.core.jobs.record import (
    CANCELLED_BY_CALLER,
    UNFINISHED_STATES,
    JobQuery,
    JobState,
    ListedJob,
    UnreadableRecord,
)
from meshq.core.jobs.result_room import WAITS_TO_FINISH
from meshq.core.jobs.updates import Cancel, CancelChildren
from meshq.interfaces import JobStore, StoreDataError
from meshq.messaging.jobs.bulk import JobRef, batch_updates, iter_job_pages, update_jobs

CANCELLATION_CHECK_SECONDS = 0.5
"""How often an instance asks the store whether a job that it holds was cancelled."""


class CancelOutcome(Enum):
    """The result of `cancel_job`."""

    CANCELLED = "cancelled"  # the job is not running, and will not run
    REQUESTED = "requested"  # an instance is running the job, and will abort it unless it finishes first
    FINISHED = "finished"  # the job had already succeeded or failed


async def cancel_job(
    store: JobStore, service: str, caller: str, job_id: str, cancelled_by: str, created_ms: int = 0
) -> CancelOutcome:
    """Cancel a job.

    Args:
        store: The store.
        service: The called service.
        caller: The calling service.
        job_id: The ID of the job.
        cancelled_by: `CANCELLED_BY_CALLER`, or `CANCELLED_BY_OPERATOR`, in which case the caller's callback is invoked.
        created_ms: As in `Cancel`.

    Raises:
        StoreDataError: The job's record is unreadable, and only an operator may replace it.
        StoreUnavailableError: The store is unavailable.
    """
    replies = await store.update_jobs(
        service, caller, {job_id: Cancel(cancelled_by=cancelled_by, created_ms=created_ms)}
    )
    if reason := replies[job_id].unreadable_reason:
        raise StoreDataError(reason)
    record = replies[job_id].record
    if record is None or not (record.is_finished or record.limit == WAITS_TO_FINISH):
        return CancelOutcome.REQUESTED
    return CancelOutcome.CANCELLED if record.state == JobState.CANCELLED else CancelOutcome.FINISHED


async def cancel_children(
    store: JobStore, service: str, parent_id: str, recent_children: Iterable[tuple[str, str]], now_ms: int
) -> None:
    """Cancel the unfinished jobs that `service` has sent as children of one job.

    Args:
        store: The store.
        service: The service that has run the parent.
        parent_id: The parent's ID.
        recent_children: The called service and the ID of children that the history may not have yet.
        now_ms: The mesh time.

    Raises:
        StoreUnavailableError: The store is unavailable.
    """
    query = JobQuery(states=UNFINISHED_STATES, caller=service, parent=parent_id)
    known_children = [JobRef(id=job_id, service=callee, caller=service) for callee, job_id in recent_children]
    await cancel_jobs(store, known_children, CANCELLED_BY_CALLER)
    has_unreadable = False
    async for page in iter_job_pages(store, query, now_ms):  # including the children of earlier attempts
        await cancel_jobs(store, page.jobs, CANCELLED_BY_CALLER)
        has_unreadable |= page.gaps.has_unreadable
    if has_unreadable:
        await cancel_unreadable_children(store, service, [parent_id], CANCELLED_BY_CALLER, now_ms)


async def cancel_unreadable_children(
    store: JobStore, service: str, parent_ids: Iterable[str], cancelled_by: str, now_ms: int
) -> None:
    """Keep the children of these jobs of `service` from starting, although their records do not reveal their parents.

    Any unreadable job that `service` has sent could be such a child, so each history with one gets the cancellation.

    Raises:
        StoreUnavailableError: The store is unavailable.
    """
    callees = set[str]()
    async for page in iter_job_pages(store, JobQuery(states=UNFINISHED_STATES, caller=service), now_ms):
        callees.update(job.service for job in page.jobs if isinstance(job.record, UnreadableRecord))
    updates = dict.fromkeys(parent_ids, CancelChildren(cancelled_by=cancelled_by))
    for callee in callees:
        for batch in batch_updates(updates):
            await store.update_jobs(callee, service, batch)


async def cancel_jobs(store: JobStore, jobs: Iterable[ListedJob | JobRef], cancelled_by: str) -> None:
    """Cancel jobs in batches, like `cancel_job`."""
    await update_jobs(store, jobs, Cancel(cancelled_by=cancelled_by))
