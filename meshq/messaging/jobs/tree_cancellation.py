"""Cancels jobs with everything that they have sent, also through descendants that have finished.

One scan of the job history is not enough. While it runs, job A can send B and finish, and B would escape. So a
cancellation remembers the jobs whose descendants it must reach, which it is said to *cover*. It waits for them to stop,
and scans again, until none of them can send another job.

An operator can access every history. A service can access only the jobs that it has sent, so it asks the services that
have run them to cancel their descendants. That request is a *delegation* (docs/internals/job-record.md#delegations).
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Sequence
from itertools import batched
from secrets import token_hex

from meshq.core.jobs.delegations import DELEGATION_PREFIX, MAX_DELEGATED_JOBS, Delegation
from meshq.core.jobs.record import (
    CANCELLED_BY_CALLER,
    CANCELLED_BY_OPERATOR,
    HistoryGaps,
    JobListing,
    JobQuery,
    ListedJob,
)
from meshq.core.jobs.updates import ARRIVAL_MS, Cancel
from meshq.interfaces import Clock, JobStore, StoreFullError
from meshq.messaging.jobs.bulk import JobRef, iter_job_pages, update_jobs
from meshq.messaging.jobs.descendants import prepare_cancellation

MAX_SCANS = 20
"""How often the history is searched for new descendants. A chain of quick jobs can stay ahead of every search."""
MAX_STOP_SECONDS = 15.0
"""How long running jobs get to stop. This outlasts the lease of an instance that has died."""
MAX_DELEGATION_SECONDS = 30.0
"""How long other services get to confirm a delegation. Each level of descendants takes up to 4 s."""
POLL_SECONDS = 0.25


class TreeCancellation:
    """The cancellation of some jobs and their descendants. Every method may raise `StoreUnavailableError`, and be repeated.

    Args:
        store: The store.
        clock: The source of mesh time.
        service: The service that cancels, or "" for an operator.
        cutoff_ms: When the cancellation has begun. An operator's also covers the unique jobs that covered jobs have sent
            since. A service's does not, because such a job also stands for those that it has replaced.
    """

    def __init__(self, store: JobStore, clock: Clock, service: str, cutoff_ms: int) -> None:
        self._store = store
        self._clock = clock
        self._service = service
        self._cutoff_ms = cutoff_ms
        self._senders: dict[JobRef, ListedJob] = {}
        """The covered jobs that have started, and so may have sent others."""
        self._scan_count = 0
        self._scanned_at_ms = 0
        self._is_waiting = False
        """Whether the next scan must wait until the unfinished jobs have stopped."""
        self._stop_deadline: float | None = None
        self._delegation_deadline: float | None = None
        self._delegations: dict[str, str] = {}
        """The service that has yet to confirm each delegation, by its name."""
        self._failed_services: set[str] = set()
        self.unfinished: set[JobRef] = set()
        """The covered jobs that were still unfinished after their cancellation."""
        self.is_settled = False
        """Whether the scans have stopped finding new senders."""
        self.gaps = HistoryGaps()
        """The gaps that may hide a covered job."""

    @property
    def unconfirmed_services(self) -> set[str]:
        """The services that may still have unfinished descendants."""
        return self._failed_services | set(self._delegations.values())

    @property
    def is_complete(self) -> bool:
        return self.is_settled and not (self.unfinished or self.unconfirmed_services or any(self.gaps))

    async def scan(self, query: JobQuery) -> AsyncIterator[JobListing]:
        """Yield the matching jobs that this cancellation can access, in pages."""
        # The gap after a data loss is in each service's own history, so an operator's scan must cover all callers.
        async for page in iter_job_pages(self._store, query._replace(caller=self._service), self._clock.mesh_ms()):
            yield page._replace(jobs=[job for job in page.jobs if query.matches_history(job.service, job.caller)])

    def add_gaps(self, missed_ms: int, *, has_unreadable: bool) -> None:
        self.gaps = HistoryGaps(
            missed_ms=max(self.gaps.missed_ms, missed_ms), has_unreadable=self.gaps.has_unreadable or has_unreadable
        )

    async def cancel(self, jobs: Sequence[ListedJob]) -> None:
        """Cancel and cover unfinished jobs."""
        cancel = Cancel(cancelled_by=CANCELLED_BY_CALLER if self._service else CANCELLED_BY_OPERATOR)
        replies = await update_jobs(self._store, jobs, cancel)
        # A job may have started or finished since it was listed.
        self.cover(job._replace(record=replies[job.id].record or job.record) for job in jobs)

    def cover(self, jobs: Iterable[ListedJob]) -> None:
        """Add jobs that have finished or are being cancelled, so that their descendants are cancelled."""
        for job in jobs:
            record = job.record
            may_have_sent_unique_job = record.attempt and not self._service
            if may_have_sent_unique_job or record.has_children or not record.is_finished:
                self._senders[get_ref(job)] = job
            if not record.is_finished:
                self.unfinished.add(get_ref(job))

    async def wait_until_stopped(self) -> None:
        """Wait until no covered job is unfinished, or they have had `MAX_STOP_SECONDS` in total."""
        while not await self._have_stopped():  # noqa: ASYNC110 - only the store knows
            await asyncio.sleep(POLL_SECONDS)

    async def finish(self) -> None:
        """Cancel the descendants of the covered jobs, and wait until they have stopped or their time is up."""
        while not await self.advance():  # noqa: ASYNC110 - only the store knows
            await asyncio.sleep(POLL_SECONDS)

    async def advance(self) -> bool:
        """Do as much of `finish` as needs no waiting, and return whether that was all."""
        if self._delegation_deadline is None:
            if not await self._follow_senders():
                return False
            await self._delegate()
            self._delegation_deadline = self._clock.monotonic() + MAX_DELEGATION_SECONDS
        await self._read_confirmations()
        return not self._delegations or self._clock.monotonic() >= self._delegation_deadline

    async def _follow_senders(self) -> bool:
        """Cancel what the covered jobs have sent. Return False if they must stop before the next scan."""
        self.is_settled |= not self._senders
        while not self.is_settled and self._scan_count < MAX_SCANS:
            if self._is_waiting and not await self._have_stopped():
                return False
            sender_count = len(self._senders)
            is_last = not self.unfinished or self._is_stop_overdue()
            started_ms = self._clock.mesh_ms()
            await self._cancel_sent_jobs(self._get_scan_start_ms())
            self._scan_count += 1
            self._scanned_at_ms = started_ms
            self._is_waiting = len(self._senders) == sender_count  # a new one may have sent a job behind the scan
            self.is_settled = self._is_waiting and is_last
        return True

    def _get_scan_start_ms(self) -> int:
        # A job's record can be written up to `ARRIVAL_MS` after its creation time.
        if self._scan_count:
            return self._scanned_at_ms - ARRIVAL_MS
        return 0 if any(job.record.has_children for job in self._senders.values()) else self._cutoff_ms - ARRIVAL_MS

    async def _cancel_sent_jobs(self, since_ms: int) -> None:
        """Cancel the covered jobs among those that were created since `since_ms`, in every service.

        The sidecars cannot be relied on for that: they stop at a finished child, and a service may have no sidecar.
        """
        senders = [job for job in self._senders.values() if self._service in ("", job.service)]
        if not senders:
            return
        candidates: list[ListedJob] = []
        if not self._service:
            async for page in self.scan(JobQuery(is_child=False, since_ms=max(since_ms, self._cutoff_ms))):
                candidates += [job for job in page.jobs if job.record.sender]
        roots = {job.record.root or job.id for job in (*senders, *candidates)}
        missed_ms = 0
        has_unreadable = False
        async for page in self.scan(JobQuery(is_child=True, since_ms=since_ms)):
            missed_ms = max(missed_ms, page.gaps.missed_ms)
            has_unreadable |= page.gaps.has_unreadable
            candidates += [child for child in page.jobs if child.record.root in roots]
        if any(job.record.has_children for job in senders):
            # Only an operator can find the descendants below an unreadable child.
            self.add_gaps(missed_ms, has_unreadable=has_unreadable and bool(self._service))
        descendants = await prepare_cancellation(
            self._store,
            senders,
            candidates,
            self._clock.mesh_ms(),
            has_unreadable=has_unreadable,
            service=self._service,
        )
        await self.cancel([job for job in descendants if not job.record.is_finished])
        self.cover(job for job in descendants if job.record.is_finished)

    async def _have_stopped(self) -> bool:
        """Read the unfinished jobs again, and return whether the wait for them is over."""
        refs = list(self.unfinished)
        records = await asyncio.gather(*(self._store.get_job(ref.service, ref.caller, ref.id) for ref in refs))
        for ref, record in zip(refs, records, strict=True):
            if record is not None:
                self._senders[ref] = self._senders[ref]._replace(record=record)
            if record is None or record.is_finished:
                self.unfinished.remove(ref)
        return not self.unfinished or self._is_stop_overdue()

    def _is_stop_overdue(self) -> bool:
        """Return whether the running jobs have had their time, which starts with the first call."""
        if self._stop_deadline is None:
            self._stop_deadline = self._clock.monotonic() + MAX_STOP_SECONDS
        return self._clock.monotonic() >= self._stop_deadline

    async def _delegate(self) -> None:
        """Ask the services that have run covered jobs to cancel the children that this service cannot access."""
        parents = defaultdict[str, list[ListedJob]](list)
        for job in self._senders.values():
            if job.record.has_children and self._service not in ("", job.service):
                parents[job.service].append(job)
        for callee, jobs in parents.items():
            for batch in batched(jobs, MAX_DELEGATED_JOBS, strict=False):
                name = DELEGATION_PREFIX + token_hex(16)
                roots = {job.id: job.record.root for job in batch}
                delegation = Delegation(state="requested", started_ms=self._cutoff_ms, roots=roots)
                try:
                    await self._store.put_delegation(callee, self._service, name, delegation)
                except StoreFullError:
                    self._failed_services.add(callee)
                else:
                    self._delegations[name] = callee

    async def _read_confirmations(self) -> None:
        for name, callee in list(self._delegations.items()):
            delegation = await self._store.get_delegation(callee, self._service, name)
            if delegation is None or delegation.state == "incomplete":
                self._failed_services.add(callee)
            if delegation is None or delegation.state != "requested":
                del self._delegations[name]


def get_ref(job: ListedJob) -> JobRef:
    return JobRef(id=job.id, service=job.service, caller=job.caller)
