"""Finds the jobs that this service has sent, and whose outcome Redis has lost or never received.

Such a job would stay pending until its records expire. The rule is that a job is pending only while its message or its
result is somewhere: in a queue, a spool or a sidecar. Otherwise it is *unknown* (docs/internals/jobs.md).
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field

from meshq.core.job_updates import MAX_MISSES, Miss, Report
from meshq.core.jobs import NO_MAJOR, UNFINISHED_STATES, Job, JobQuery, JobRecord, JobState, format_cursor_time
from meshq.core.names import get_topic_service, topic_name
from meshq.core.protocol import topology
from meshq.core.registry.current_version import list_stopped_majors
from meshq.interfaces import Registry, RegistryUnavailableError, Store, StoreUnavailableError
from meshq.messaging.jobs import iter_job_pages, update_jobs, with_stored_result
from meshq.messaging.queue_depths import GetQueueStats
from meshq.messaging.sender import Sender

SWEEP_INTERVAL_SECONDS = 60.0
"""A job can wait for two sweeps, which must fit into the three minutes in which the mesh recovers from a fault."""
LOST_AFTER_MS = round((MAX_MISSES - 1) * SWEEP_INTERVAL_SECONDS * 1000)
"""It exceeds the longest delay that a record does not show: the 10 minutes of a job that overflows the held queue."""
RESULT_CHECK_MS = 30_000
"""The time before each check for a missing result, in which an instance can store the results that it has fetched."""
MAX_MISSING_RESULTS = 10_000

_PENDING_STATES = UNFINISHED_STATES - {JobState.UNKNOWN}


@dataclass(slots=True)
class _MissingResult:
    check_at_ms: int
    is_lost: bool = False


@dataclass(eq=False, kw_only=True)
class LostOutcomeDetector:
    """Sweeps the records of unfinished jobs, and checks for a missing result when a client asks for it."""

    sender: Sender
    store: Store
    registry: Registry
    get_queue_stats: GetQueueStats
    load_service: Callable[[str], Awaitable[object]]
    has_spool: bool
    _may_have_pending_jobs: asyncio.Event = field(default_factory=asyncio.Event)
    _missing_results: OrderedDict[str, _MissingResult] = field(default_factory=OrderedDict)

    def on_pending(self, job_id: str) -> None:
        self._may_have_pending_jobs.set()
        self._missing_results.pop(job_id, None)

    def on_result(self, job_id: str) -> None:
        self._missing_results.pop(job_id, None)

    async def is_lost(self, job_id: str, callee: str, record: JobRecord) -> bool:
        """Return whether a job without a result is unknown. `record` is the default one if the job has none.

        Raises:
            StoreUnavailableError: The store is unavailable.
        """
        if record.created_ms and not record.is_finished:
            self.on_pending(job_id)  # an operator or another instance may have sent it
            return record.state == JobState.UNKNOWN
        now_ms = self.sender.clock.mesh_ms()
        first_check_ms = max((record.finished_ms or now_ms) + LOST_AFTER_MS, now_ms + RESULT_CHECK_MS)
        missing = self._missing_results.setdefault(job_id, _MissingResult(first_check_ms))
        if len(self._missing_results) > MAX_MISSING_RESULTS:
            self._missing_results.popitem(last=False)
        if now_ms < record.finished_ms + LOST_AFTER_MS:  # it may have finished since the entry was made
            return False
        if not missing.is_lost and now_ms >= missing.check_at_ms:
            missing.check_at_ms = now_ms + RESULT_CHECK_MS
            if record.is_finished or not await self._may_wait_without_record(callee):
                missing.is_lost = await self._are_empty([topology.results_queue(self.sender.service)])
        return missing.is_lost

    async def _may_wait_without_record(self, callee: str) -> bool:
        no_jobs = JobQuery(service=callee, caller=self.sender.service, before=format_cursor_time(created_ms=0))
        listing = await self.store.list_jobs(no_jobs, self.sender.clock.mesh_ms())
        return listing.gaps.missed_ms > 0 or await self._may_have_backlog(
            callee, await self._find_majors(callee, JobRecord())
        )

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
                listing = await self.store.list_jobs(any_pending, sender.clock.mesh_ms())
                # One empty listing is not enough to stop, because a failover can undo the last job's final report.
                is_idle = not listing.jobs and not had_pending_jobs
                had_pending_jobs = bool(listing.jobs)
                if is_idle:
                    await self._may_have_pending_jobs.wait()
                    had_pending_jobs = True
                elif listing.jobs and await self.store.acquire_lease(lease, sender.instance, SWEEP_INTERVAL_SECONDS):
                    await self._sweep(cutoff_ms)

    async def _sweep(self, cutoff_ms: int) -> None:
        """Finish the jobs whose last report was lost, and write a `Miss` for the others that are missing.

        A job is missing if it was created up to `cutoff_ms`, is due, and cannot be in a backlog.
        """
        now_ms = self.sender.clock.mesh_ms()
        states = frozenset((JobState.QUEUED, JobState.RETRYING))  # `queued` includes ended delays and expired leases
        query = JobQuery(caller=self.sender.service, states=states)
        may_have_backlog: dict[tuple[str, frozenset[int]], bool] = {}
        async for page in iter_job_pages(self.store, query, now_ms):
            missed_jobs = []
            for job in page.jobs:
                if job.record.due_ms > now_ms:
                    continue
                target = job.service, await self._find_majors(job.service, job.record)
                if target not in may_have_backlog:
                    may_have_backlog[target] = await self._may_have_backlog(*target)
                is_missing = job.record.created_ms <= cutoff_ms and not may_have_backlog[target]
                # A holder that stops before the broker has confirmed the result reports the job as queued again.
                was_requeued = job.record.state == JobState.QUEUED and job.record.attempt > 0 and not job.record.limit
                may_have_result = is_missing or was_requeued or job.record.is_stale(now_ms)
                if may_have_result and await self._try_finish_from_result(job):
                    continue
                if is_missing:
                    missed_jobs.append(job)
            await update_jobs(self.store, missed_jobs, Miss())

    async def _try_finish_from_result(self, job: Job) -> bool:
        """Record the outcome of a job that has a result, but whose last report was lost."""
        record = (await with_stored_result(self.store, job)).record
        if not record.is_finished or record.restarts:  # the result may be that of an earlier run
            return False
        report = Report(
            state=record.state,
            submission=record.submission,
            major=record.major,
            instance=record.instance,
            acquired_ms=record.acquired_ms,
            status=record.status,
            reason=record.reason,
        )
        await update_jobs(self.store, [job], report)
        return True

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
            reports = await self.registry.get_reports(self.sender.service)
        except RegistryUnavailableError:
            return True
        spools = [entry.report.spooled_counts for entry in reports]
        return any(count and get_topic_service(topic) == callee for spool in spools for topic, count in spool.items())
