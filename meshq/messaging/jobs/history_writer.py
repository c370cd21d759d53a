"""Writes to the job history in batches, and cancels jobs.

The store keeps one *history* of job records for each pair of a called service and a caller. The caller writes an
`Accept` before it responds with 202. The instance that runs the job writes an `Acquire` to start it, and `Report`s of its
state. A cancellation only marks the record, where that instance finds it.
"""

import asyncio
import logging
import re
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterable, Mapping
from enum import Enum
from itertools import islice
from typing import NamedTuple

from meshq.core.jobs.paths import get_job_path, get_job_query
from meshq.core.jobs.record import (
    CANCELLED_BY_CALLER,
    CANCELLED_BY_PURGE,
    MAX_JOBS_PER_PAGE,
    NO_MAJOR,
    UNFINISHED_STATES,
    JobListing,
    JobQuery,
    JobRecord,
    JobState,
    ListedJob,
    UnreadableRecord,
)
from meshq.core.jobs.result_room import WAITS_TO_FINISH
from meshq.core.jobs.results import Result
from meshq.core.jobs.updates import Accept, Acquire, Cancel, CancelChildren, Check, Defer, JobReply, JobUpdate, Report
from meshq.core.names import SERVICE_ID_PATTERN, get_topic_major, get_topic_service
from meshq.core.protocol.message import Request
from meshq.core.protocol.message_codec import encode
from meshq.core.protocol.topology import REPLIES_EXCHANGE, parse_job_major, parse_job_service
from meshq.interfaces import JobStore, Publication, StoreDataError, StoreUnavailableError
from meshq.runtime.batcher import BatchedOperation
from meshq.runtime.flush_loop import FlushLoop
from meshq.runtime.tasks import BackgroundTasks

logger = logging.getLogger(__name__)

MAX_UNWRITTEN_UPDATES = 100_000
"""The number of updates that wait in memory, in about 45 MB. Further ones are lost, which the history records as a gap."""
MAX_UPDATES_PER_WRITE = 500
FLUSH_INTERVAL_SECONDS = 0.1
"""The minimum time between two writes. A job that starts and finishes within it needs only one update."""
CANCELLATION_CHECK_SECONDS = 0.5
"""How often an instance asks the store whether a job that it holds was cancelled."""

_History = tuple[str, str]
"""Identifies a history: the called service and the caller."""


class JobWriter:
    """Writes job updates to the store in batches.

    Of the updates that are queued for the background, only each job's latest is written. During a store outage, they wait
    in memory.
    """

    def __init__(self, store: JobStore) -> None:
        self._store = store
        self._unwritten: defaultdict[_History, dict[str, Accept | Report]] = defaultdict(dict)
        """The queued updates of each history, by job ID."""
        self._lost_until_ms: dict[_History, int] = {}
        """For each history, the latest creation or due time of a job whose update was dropped, until the gap is stored."""
        self._flush_loop = FlushLoop("write the job history", self._unwritten, self._flush, FLUSH_INTERVAL_SECONDS)
        self._tasks = BackgroundTasks()
        self._acceptances = BatchedOperation(self._write_acceptances, MAX_UPDATES_PER_WRITE, self._tasks)

    async def close(self) -> None:
        """Write the remaining updates, unless the store is unavailable."""
        await self._tasks.join()
        await self._flush_loop.close()

    def put(self, service: str, caller: str, job_id: str, update: Accept | Report) -> None:
        """Queue an update, replacing an unwritten one for the same job unless that is a success."""
        history = service, caller
        updates = self._unwritten[history]
        earlier = updates.get(job_id)
        if isinstance(earlier, Report) and earlier.state == JobState.SUCCEEDED:
            return
        if job_id in updates or sum(map(len, self._unwritten.values())) < MAX_UNWRITTEN_UPDATES:
            updates[job_id] = update
        else:
            self._lost_until_ms[history] = max(self._lost_until_ms.get(history, 0), update.created_ms, update.due_ms)
        self._flush_loop.wake()

    async def record_accepted(
        self, request: Request, topic: str, key: str = "", schedule: str = ""
    ) -> JobRecord | None:
        """Write the caller's record of a job that the broker or the spool has accepted.

        Nothing else knows of a waiting job, so its record must not depend on this process once the client has its
        response. During a store outage, the record is queued instead, because the job is accepted anyway. `key` and
        `schedule` are as in `Accept`.

        Returns:
            The record if the job is cancelled or being cancelled, and otherwise None.
        """
        service = get_topic_service(topic)
        acceptance = build_acceptance(request, topic, key, schedule)
        try:
            replies = await self._acceptances.submit((service, request.caller), (request.id, acceptance))
        except Exception:  # noqa: BLE001 - no error may fail an accepted job; the flush reports an unexpected one
            self.put(service, request.caller, request.id, acceptance)
            return None
        except asyncio.CancelledError:
            self.put(service, request.caller, request.id, acceptance)
            raise
        return replies[request.id].record if request.id in replies else None

    async def _write_acceptances(self, history: _History, acceptances: list[tuple[str, Accept]]) -> dict[str, JobReply]:
        service, caller = history
        return await self._store.update_jobs(service, caller, dict(acceptances))

    def get(self, service: str, caller: str, job_id: str) -> JobUpdate | None:
        """Return a job's unwritten update, if it has one."""
        return self._unwritten.get((service, caller), {}).get(job_id)

    async def wait_until_written(self) -> None:
        await self._flush_loop.wait_until_empty()

    async def write_now(self, service: str, caller: str, updates: Mapping[str, JobUpdate]) -> dict[str, JobReply]:
        """Write at most `MAX_UPDATES_PER_WRITE` updates ahead of other jobs, and return the result of `JobStore.update_jobs`.

        Raises:
            StoreUnavailableError: The updates are not retried.
        """
        # A job's queued update is older than these commands, so it must reach the store first.
        job_ids = [job_id for job_id, update in updates.items() if isinstance(update, Check | Acquire | Report)]
        await self.write_queued(service, caller, job_ids)
        return await self._store.update_jobs(service, caller, updates)

    async def write_queued(self, service: str, caller: str, job_ids: list[str]) -> None:
        """Write the queued updates of these jobs now. Raises `StoreUnavailableError`."""
        unwritten = self._unwritten.get((service, caller), {})
        if queued_ids := [job_id for job_id in job_ids if job_id in unwritten]:
            await self._write((service, caller), queued_ids)

    async def write_history(self, service: str, caller: str) -> None:
        """Write all queued updates of one history now. Raises `StoreUnavailableError`."""
        job_ids = list(self._unwritten.get((service, caller), ()))
        for start in range(0, len(job_ids), MAX_UPDATES_PER_WRITE):
            await self.write_queued(service, caller, job_ids[start : start + MAX_UPDATES_PER_WRITE])

    async def _flush(self) -> bool:
        """Write the updates that are waiting now. Return False if any history could not be written."""
        successes = [await self._flush_history(history) for history in list(self._unwritten)]
        return all(successes)

    async def _flush_history(self, history: _History) -> bool:
        try:
            await self.write_history(*history)
        except StoreUnavailableError as error:
            logger.debug("failed to write the job history: %s", error)
            return False
        if not self._unwritten[history]:
            del self._unwritten[history]
        return True

    async def _write(self, history: _History, job_ids: list[str]) -> None:
        updates = self._unwritten[history]
        lost_until_ms = self._lost_until_ms.get(history, 0)
        batch = {job_id: updates[job_id] for job_id in job_ids if job_id in updates}
        service, caller = history
        await self._store.update_jobs(service, caller, batch, lost_until_ms)
        # Only what was written is removed: `put` may have stored newer values during the write.
        if self._lost_until_ms.get(history) == lost_until_ms:
            del self._lost_until_ms[history]
        for job_id, update in batch.items():
            if updates.get(job_id) is update:
                del updates[job_id]


def get_due_ms(request: Request) -> int:
    """Return the mesh time at which a job's requested delay ends, or 0 if it has none."""
    delay_ms = request.durable_options.delay_seconds * 1000
    return request.durable_options.accepted_ms + delay_ms if delay_ms else 0


def build_acceptance(request: Request, topic: str, key: str = "", schedule: str = "") -> Accept:
    """Return the caller's update for a job that it has sent to `topic`."""
    lineage = request.durable_options.lineage
    return Accept(
        created_ms=request.durable_options.accepted_ms,
        labels=request.durable_options.labels,
        submission=request.durable_options.submission,
        path=get_job_path(request.target),
        major=get_topic_major(topic),
        key=key,
        unique=request.durable_options.unique,
        is_unversioned=request.unversioned,
        due_ms=get_due_ms(request),
        fresh_replay_ms=request.durable_options.fresh_replay_ms,
        query="" if lineage is None else get_job_query(request.target),
        schedule=schedule,
        root="" if lineage is None else lineage.root,
        parent="" if lineage is None else lineage.parent,
    )


def build_deferral(request: Request, queue: str, limit: str) -> Defer:
    """Return the update for a job from the work queue `queue` that waits for the limit with the description `limit`."""
    lineage = request.durable_options.lineage
    return Defer(
        limit=limit,
        created_ms=request.durable_options.accepted_ms,
        path=get_job_path(request.target),
        submission=request.durable_options.submission,
        replays=request.replays,
        major=parse_job_major(queue) if parse_job_service(queue) else NO_MAJOR,
        attempt=request.attempt,
        labels=request.durable_options.labels,
        root="" if lineage is None else lineage.root,
        parent="" if lineage is None else lineage.parent,
    )


def build_check(request: Request, holder: str = "", key: str = "") -> Check:
    """Return the command that asks whether the process `holder` could start a job with this message."""
    return Check(
        created_ms=request.durable_options.accepted_ms,
        submission=request.durable_options.submission,
        replays=request.replays,
        key=key,
        unique=request.durable_options.unique,
        holder=holder,
        waits=request.durable_options.waits,
        attempt=request.attempt,
    )


def build_result_publication(routing_key: str, result: Result) -> Publication:
    """Return the message that takes a result with a callback to its caller's results queue."""
    body = encode(result)
    return Publication(
        exchange=REPLIES_EXCHANGE, routing_key=routing_key, body=body, message_id=result.id, kind="result"
    )


async def iter_job_pages(store: JobStore, query: JobQuery, now_ms: int) -> AsyncIterator[JobListing]:
    """Yield all matching jobs in pages, newest first, whatever `query.limit` is. Raises `StoreUnavailableError`."""
    query = query._replace(limit=MAX_JOBS_PER_PAGE)
    while True:
        page = await store.list_jobs(query, now_ms)
        yield page
        if len(page.jobs) < query.limit:
            return
        query = query._replace(before=page.jobs[-1].cursor)


def _split_into_batches(updates: Mapping[str, JobUpdate]) -> Iterable[Mapping[str, JobUpdate]]:
    items = iter(updates.items())
    while batch := dict(islice(items, MAX_UPDATES_PER_WRITE)):
        yield batch


class JobRef(NamedTuple):
    """Identifies a job whose record has not been read."""

    id: str
    service: str
    caller: str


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
        for batch in _split_into_batches(updates):
            await store.update_jobs(callee, service, batch)


async def cancel_jobs(store: JobStore, jobs: Iterable[ListedJob | JobRef], cancelled_by: str) -> None:
    """Cancel jobs in batches, like `cancel_job`."""
    await update_jobs(store, jobs, Cancel(cancelled_by=cancelled_by))


async def update_jobs(store: JobStore, jobs: Iterable[ListedJob | JobRef], update: JobUpdate) -> dict[str, JobReply]:
    """Apply one command to jobs of any history, in batches, and return the replies by job ID. Raises `StoreUnavailableError`."""
    updates: defaultdict[_History, dict[str, JobUpdate]] = defaultdict(dict)
    for job in jobs:
        if isinstance(job, ListedJob) and isinstance(update, Cancel):
            update = Cancel(cancelled_by=update.cancelled_by, created_ms=job.record.created_ms)
        updates[job.service, job.caller][job.id] = update
    replies: dict[str, JobReply] = {}
    for (service, caller), history_updates in updates.items():
        for batch in _split_into_batches(history_updates):
            replies |= await store.update_jobs(service, caller, batch)
    return replies


async def record_purged(store: JobStore, callee: str, calls: Iterable[Request]) -> None:
    """Mark jobs as cancelled because their messages are being removed from the queue.

    Callbacks are not invoked. If Redis is short of memory, a job without a record gets none.

    Args:
        store: The store.
        callee: The called service.
        calls: The calls, at most a few thousand. Events and mirrored calls are not jobs, and are skipped.

    Raises:
        StoreUnavailableError: The store is unavailable. Repeating the call is safe.
    """
    # Only the submission that is running can cancel a running job, so each message of a job needs its own write.
    message_counts = Counter[str]()
    updates: defaultdict[tuple[str, int], dict[str, JobUpdate]] = defaultdict(dict)
    for request in calls:
        if request.is_job and re.fullmatch(SERVICE_ID_PATTERN, request.caller):
            message_counts[request.id] += 1
            updates[request.caller, message_counts[request.id]][request.id] = Report(
                state=JobState.CANCELLED,
                ended_by=CANCELLED_BY_PURGE,
                overrides_lease=True,
                created_ms=request.durable_options.accepted_ms,
                submission=request.durable_options.submission,
                replays=request.replays,
                path=get_job_path(request.target),
                result_ttl_ms=request.durable_options.result_ttl_ms,
            )
    for (caller, _), caller_updates in updates.items():
        for batch in _split_into_batches(caller_updates):
            await store.update_jobs(callee, caller, batch)
