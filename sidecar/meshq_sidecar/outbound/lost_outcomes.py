"""Finds the jobs that this service has sent, and whose outcome Redis has lost or never received.

Such a job would stay pending until its record expires. The rule is that a job is pending only while its message is
somewhere: in a queue, a spool or a sidecar. Otherwise it is unknown (docs/internals/jobs.md).
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field

from meshq.core.jobs.record import MAX_JOBS_PER_PAGE, NO_MAJOR, UNFINISHED_STATES, JobQuery, JobRecord, JobState
from meshq.core.jobs.updates import Miss
from meshq.core.names import get_topic_service, topic_name
from meshq.core.protocol import topology
from meshq.core.registry.current_version import list_stopped_majors
from meshq.interfaces import JobStore, LeaseStore, Registry, RegistryUnavailableError, StoreUnavailableError
from meshq.messaging.backpressure.queue_depths import GetQueueStats
from meshq.messaging.jobs.bulk import iter_job_pages, update_jobs
from meshq.messaging.sender import Sender

SWEEP_INTERVAL_SECONDS = 60.0
"""A job becomes unknown once `MAX_MISSES` sweeps in a row have found no sign of its message."""

_PENDING_STATES = UNFINISHED_STATES - {JobState.UNKNOWN}


@dataclass(eq=False, kw_only=True)
class LostOutcomeDetector:
    """Sweeps the records of unfinished jobs."""

    sender: Sender
    job_store: JobStore
    leases: LeaseStore
    registry: Registry
    get_queue_stats: GetQueueStats
    load_service: Callable[[str], Awaitable[object]]
    has_spool: bool
    _may_have_pending_jobs: asyncio.Event = field(default_factory=asyncio.Event)

    def on_pending(self) -> None:
        self._may_have_pending_jobs.set()

    async def run(self) -> None:
        """Sweep while the service has pending jobs, until cancelled. An earlier instance may have left some."""
        sender = self.sender
        any_pending = JobQuery(caller=sender.service, states=_PENDING_STATES, limit=1)
        lease = f"sweep:meshq.{sender.service}.jobs"
        had_pending_jobs = False
        while True:
            self._may_have_pending_jobs.clear()
            cutoff_ms = sender.clock.mesh_ms()
            await asyncio.sleep(SWEEP_INTERVAL_SECONDS)
            with suppress(StoreUnavailableError):
                listing = await self.job_store.list_jobs(any_pending, sender.clock.mesh_ms())
                # One empty listing is not enough to stop, because a failover can undo the last job's final report.
                is_idle = not listing.jobs and not had_pending_jobs
                had_pending_jobs = bool(listing.jobs)
                if is_idle:
                    await self._may_have_pending_jobs.wait()
                    had_pending_jobs = True
                elif listing.jobs and await self.leases.acquire_lease(lease, sender.instance, SWEEP_INTERVAL_SECONDS):
                    for callee in sorted(await self.job_store.list_callees(sender.service)):
                        await self._sweep(callee, cutoff_ms)

    async def _sweep(self, callee: str, cutoff_ms: int) -> None:
        """Write a `Miss` for each job that was created up to `cutoff_ms`, is due, and cannot be in a backlog."""
        now_ms = self.sender.clock.mesh_ms()
        # `queued` includes ended delays and expired leases.
        states = frozenset((JobState.QUEUED, JobState.RETRYING, JobState.WAITING))
        query = JobQuery(service=callee, caller=self.sender.service, states=states)
        may_have_backlog: dict[frozenset[int], bool] = {}
        async for page in iter_job_pages(self.job_store, query, now_ms):
            missed_jobs = []
            for job in page.jobs:
                if job.record.due_ms > now_ms or job.record.created_ms > cutoff_ms:
                    continue
                majors = await self._find_majors(callee, job.record)
                if majors not in may_have_backlog:
                    may_have_backlog[majors] = await self._may_have_backlog(callee, majors)
                if not may_have_backlog[majors]:
                    missed_jobs.append(job)
            await update_jobs(self.job_store, missed_jobs, Miss())
            if len(page.jobs) == MAX_JOBS_PER_PAGE and await self._may_hide_every_job(callee):
                return  # reading the records of a large backlog would take minutes

    async def _may_hide_every_job(self, callee: str) -> bool:
        """Return whether there may be a backlog in the queues of a running version, in which any job can be."""
        return await self._may_have_backlog(callee, await self._find_majors(callee, JobRecord(is_unversioned=True)))

    async def _find_majors(self, callee: str, record: JobRecord) -> frozenset[int]:
        """Return the major versions in whose queues a job can stay. The set is empty if they are unknown."""
        await self.load_service(callee)
        snapshot = self.sender.snapshots.snapshot
        service = snapshot.services.get(callee)
        if service is None:
            return frozenset()
        # The record's own version may have been retired, or the registry may have lost it.
        majors = frozenset((*service.majors, record.major)) - {NO_MAJOR}
        return majors.difference(list_stopped_majors(snapshot, callee)) if record.is_unversioned else majors

    async def _may_have_backlog(self, callee: str, majors: frozenset[int]) -> bool:
        if not majors:
            return True
        queues = [topology.held_queue(callee)]
        for major in majors:
            queues += topology.list_job_queues(topic_name(callee, major))
        return not await self._are_empty(queues) or await self._may_be_spooled(callee)

    async def _are_empty(self, queues: list[str]) -> bool:
        if not self.sender.broker.state.can_publish:  # messages then wait in their senders
            return False
        return {stats.ready for stats in await self.get_queue_stats(queues)} == {0}

    async def _may_be_spooled(self, callee: str) -> bool:
        if not self.has_spool:
            return False
        try:
            reports = await self.registry.reports.get_reports(self.sender.service)
        except RegistryUnavailableError:
            return True
        if any(entry.report.has_unreadable_spool for entry in reports):
            return True
        spools = [entry.report.spooled_counts for entry in reports]
        return any(count and get_topic_service(topic) == callee for spool in spools for topic, count in spool.items())
