"""Cancels the jobs that match a filter, and the jobs that they send meanwhile.

A scan of the job history takes time, in which a matching job can send another one and finish. So a cancellation *covers*
the matching jobs that were unfinished at its cutoff time, their descendants, and the unique jobs that any of these has sent
since. It scans until no covered job can send another (docs/internals/job-record.md#cancellation-by-filter).
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from typing import Any

from meshq.control.dead_letters.views import shorten_id
from meshq.control.jobs.descendants import prepare_cancellation
from meshq.core.jobs.record import (
    CANCELLED_BY_OPERATOR,
    FINISHED_STATES,
    UNFINISHED_STATES,
    HistoryGaps,
    JobListing,
    JobQuery,
    JobState,
    ListedJob,
    describe_gaps,
    format_cursor_time,
)
from meshq.core.jobs.updates import ARRIVAL_MS, Cancel
from meshq.core.names import get_namespace
from meshq.core.parsing.units import pluralize
from meshq.interfaces import Clock, Store
from meshq.messaging.jobs.history_writer import JobRef, iter_job_pages, update_jobs

MAX_SCANS = 20
"""How often the history is searched for new descendants. A chain of quick jobs can stay ahead of every search."""
MAX_STOP_SECONDS = 15.0
"""How long running jobs get to stop. This outlasts the lease of an instance that has died."""
STOP_POLL_SECONDS = 0.25
STILL_SENDING_NOTICE = "The matching jobs' descendants keep sending further jobs: stop their service, and cancel those."
MISSED_JOBS_ADVICE = (
    "The jobs that the cancellation misses will still run. `meshq queues purge SERVICE` removes all of a service's "
    "waiting jobs, including those without a record."
)


class FilterCancellation:
    """One cancellation by filter, or its preview. Every method may raise `StoreUnavailableError`.

    Args:
        store: The store.
        clock: The source of mesh time.
        query: The filters. `before` is empty, or the cutoff time from a preview.
    """

    def __init__(self, store: Store, clock: Clock, query: JobQuery) -> None:
        self._store = store
        self._clock = clock
        self._query = query._replace(states=query.states or UNFINISHED_STATES)
        self._cutoff_ms = int(query.before) if query.before else clock.mesh_ms()
        self._before_ms = self._cutoff_ms
        """The cutoff time, or later if the scan has counted a newer job. Only older jobs are covered because they match."""
        self._counts = Counter[JobState]()
        self._namespaces: set[str] = set()
        self._missed_ms = 0
        self._has_unreadable = False
        self._senders: dict[JobRef, ListedJob] = {}
        """The covered jobs that have started, and so may have sent others."""
        self._unfinished: set[JobRef] = set()
        """The covered jobs that were still unfinished after their cancellation."""

    async def preview(self) -> dict[str, Any]:
        """Return the JSON of the matches' counts, and change nothing."""
        async for _ in self._count_matches():
            pass
        return self._describe(notices=[], dry_run=True)

    async def run(self) -> dict[str, Any]:
        """Cancel the covered jobs, and return the JSON of the matches' counts and of what remains."""
        async for jobs in self._count_matches():
            await self._cancel(jobs)
        await self._add_finished_matches()
        is_settled = await self._follow_senders()
        notices = [] if is_settled else [STILL_SENDING_NOTICE]
        if other_count := await self._count_other_matches():
            notices.append(
                f"Did not cancel {pluralize(other_count, 'other matching job')}. Such a job was created or began to match "
                "after the jobs were selected: stop its sender, and repeat the cancellation."
            )
        return self._describe(notices, dry_run=False)

    async def _scan(self, query: JobQuery) -> AsyncIterator[JobListing]:
        # The gap after a data loss is in each service's own history, so the scan must cover all callers.
        async for page in iter_job_pages(self._store, query._replace(caller=""), self._clock.mesh_ms()):
            yield page._replace(jobs=[job for job in page.jobs if query.matches_history(job.service, job.caller)])

    async def _count_matches(self) -> AsyncIterator[list[ListedJob]]:
        """Count and yield the matching jobs that nobody has cancelled yet, in pages."""
        now_ms = self._clock.mesh_ms()
        async for page in self._scan(self._query):
            unfinished = [job for job in page.jobs if not job.record.is_finished]
            self._track([job for job in unfinished if job.record.cancelled_by])
            jobs = [job for job in unfinished if not job.record.cancelled_by]
            self._counts.update(job.record.get_state(now_ms) for job in jobs)
            self._namespaces.update(get_namespace(job.service) for job in jobs)
            self._before_ms = max([self._before_ms, *(job.record.created_ms + 1 for job in unfinished)])
            self._missed_ms = max(self._missed_ms, page.gaps.missed_ms)
            self._has_unreadable |= page.gaps.has_unreadable
            yield jobs

    async def _cancel(self, jobs: Sequence[ListedJob]) -> None:
        replies = await update_jobs(self._store, jobs, Cancel(cancelled_by=CANCELLED_BY_OPERATOR))
        # A job may have started or finished since it was listed.
        self._track([job._replace(record=replies[job.id].record or job.record) for job in jobs])

    def _track(self, jobs: Sequence[ListedJob]) -> None:
        for job in jobs:
            record = job.record
            if record.attempt or record.has_children or not record.is_finished:
                self._senders[_get_ref(job)] = job
            if not record.is_finished:
                self._unfinished.add(_get_ref(job))

    async def _add_finished_matches(self) -> None:
        """Cover the matching jobs that have finished since the cutoff time, before the scan could reach them."""
        if JobState.RUNNING not in self._query.states:  # such a job had ceased to match when it started
            return
        query = self._query._replace(states=FINISHED_STATES, before=format_cursor_time(self._before_ms))
        async for page in self._scan(query):
            self._track([job for job in page.jobs if job.record.finished_ms >= self._cutoff_ms])

    async def _follow_senders(self) -> bool:
        """Cancel what the covered jobs have sent, and wait until they stop. Return False if new senders keep appearing."""
        if not self._senders:
            return True
        has_children = any(job.record.has_children for job in self._senders.values())
        # A job's record can be written up to `ARRIVAL_MS` after its creation time.
        since_ms = 0 if has_children else self._cutoff_ms - ARRIVAL_MS
        deadline = self._clock.monotonic() + MAX_STOP_SECONDS
        for _ in range(MAX_SCANS):
            sender_count = len(self._senders)
            is_last = not self._unfinished or self._clock.monotonic() >= deadline
            started_ms = self._clock.mesh_ms()
            await self._cancel_sent_jobs(since_ms)
            since_ms = started_ms - ARRIVAL_MS
            if len(self._senders) > sender_count:  # a new one may have sent a job behind the scan
                continue
            if is_last:
                return True
            await self._wait_until_stopped(deadline)
        return False

    async def _cancel_sent_jobs(self, since_ms: int) -> None:
        """Cancel the covered jobs among those that were created since `since_ms`, in every service.

        The sidecars cannot be relied on for that: they stop at a finished child, and a service may have no sidecar.
        """
        candidates: list[ListedJob] = []
        async for page in self._scan(JobQuery(is_child=False, since_ms=max(since_ms, self._cutoff_ms))):
            candidates += [job for job in page.jobs if job.record.sender]
        roots = {job.record.root or job.id for job in (*self._senders.values(), *candidates)}
        missed_ms = 0
        has_unreadable = False
        async for page in self._scan(JobQuery(is_child=True, since_ms=since_ms)):
            missed_ms = max(missed_ms, page.gaps.missed_ms)
            has_unreadable |= page.gaps.has_unreadable
            candidates += [child for child in page.jobs if child.record.root in roots]
        if any(job.record.has_children for job in self._senders.values()):
            self._missed_ms = max(self._missed_ms, missed_ms)
        descendants = await prepare_cancellation(
            self._store, self._senders.values(), candidates, self._clock.mesh_ms(), has_unreadable=has_unreadable
        )
        self._track([job for job in descendants if job.record.is_finished])
        await self._cancel([job for job in descendants if not job.record.is_finished])

    async def _wait_until_stopped(self, deadline: float) -> None:
        """Wait until no covered job is unfinished, or until the monotonic time `deadline`."""
        while True:
            refs = list(self._unfinished)
            records = await asyncio.gather(*(self._store.get_job(ref.service, ref.caller, ref.id) for ref in refs))
            for ref, record in zip(refs, records, strict=True):
                if record is not None:
                    self._senders[ref] = self._senders[ref]._replace(record=record)
                if record is None or record.is_finished:
                    self._unfinished.remove(ref)
            if not self._unfinished or self._clock.monotonic() >= deadline:
                return
            await asyncio.sleep(STOP_POLL_SECONDS)

    async def _count_other_matches(self) -> int:
        count = 0
        async for page in self._scan(self._query._replace(before="")):
            count += sum(not job.record.is_finished and _get_ref(job) not in self._unfinished for job in page.jobs)
        return count

    def _describe(self, notices: list[str], *, dry_run: bool) -> dict[str, Any]:
        if self._unfinished:
            notices.append(
                f"The cancellation of {pluralize(len(self._unfinished), 'job')} has not taken effect. Such a job will not "
                "start again, but may still be running, or waiting for room for its result: see "
                f"`meshq jobs show {shorten_id(min(self._unfinished).id)}`."
            )
        if gap_notices := describe_gaps(HistoryGaps(missed_ms=self._missed_ms, has_unreadable=self._has_unreadable)):
            notices += [*gap_notices, MISSED_JOBS_ADVICE]
        return {
            "dryRun": dry_run,
            "jobs": self._counts.total(),
            "states": {state.value: self._counts[state] for state in JobState if self._counts[state]},
            "namespaces": sorted(self._namespaces - {""}),
            "before": format_cursor_time(self._before_ms),
            "incomplete": notices,
        }


def _get_ref(job: ListedJob) -> JobRef:
    return JobRef(id=job.id, service=job.service, caller=job.caller)
