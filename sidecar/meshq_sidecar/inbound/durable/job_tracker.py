"""Reports the state of the jobs that this instance holds to the store, and learns from it which were cancelled.

A job has no connected caller, and any replica of the caller or an operator can cancel it. So a cancellation travels
through the job's record, where it also outlasts a retry or a crash, instead of through this instance's queue.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any

from meshq.core.jobs import CANCELLED_BY_CALLER, JobState, JobUpdate, get_job_path
from meshq.interfaces import Clock, Store
from meshq.messaging.jobs import CANCELLATION_CHECK_SECONDS, JobWriter
from meshq.tasks import BackgroundTasks
from meshq_sidecar.inbound.durable.consumers import DurableJob
from meshq_sidecar.inbound.identity import InstanceIdentity

LEASE_MS = 30_000
"""How long a job counts as held by this instance without a renewal. It is renewed after a third of this time."""

_NO_CHANGE = JobUpdate()


class JobTracker:
    """Tracks each job from its admission until its message is settled or returned to the broker.

    Attributes:
        on_cancelled: Called with a held job whose `cancelled_by` is set, repeatedly until the job is released.
    """

    def __init__(self, store: Store, clock: Clock, identity: InstanceIdentity) -> None:
        self.on_cancelled: Callable[[DurableJob], None] = lambda job: None
        self._writer = JobWriter(store)
        self._clock = clock
        self._service, self._version, self._instance = identity.service, str(identity.version), identity.instance
        self._held: dict[DurableJob, JobUpdate] = {}
        """The latest report about each held job."""
        self._is_watching = False
        self._tasks = BackgroundTasks()

    async def close(self) -> None:
        """Release all jobs, whose messages the broker is about to requeue, and write the remaining reports."""
        await self._tasks.close()
        for job in list(self._held):
            self.release(job)
        await self._writer.close()

    async def hold(self, jobs: list[DurableJob]) -> None:
        """Record that this instance holds the jobs, and set `cancelled_by` on those that must not start.

        During a store outage, every job may start.
        """
        now_ms = self._clock.mesh_ms()
        for job in jobs:
            self._held[job] = self._build_first_report(job, now_ms)
        if not self._is_watching:
            self._is_watching = True
            self._tasks.start(self._watch(), "watch jobs for cancellation")
        await self._synchronize(jobs, changed=jobs)

    def _build_first_report(self, job: DurableJob, now_ms: int) -> JobUpdate:
        request = job.request
        return JobUpdate(
            _get_waiting_state(job),
            self._instance,
            now_ms + LEASE_MS,
            created_ms=request.accepted_ms,
            path=get_job_path(request.target),
            version=self._version,
            reason="",
            replays=request.replays,
            received_ms=now_ms,
        )

    async def check_cancellation(self, job: DurableJob) -> None:
        """Set `job.cancelled_by` if the job's cancellation has been requested by now."""
        await self._synchronize([job])

    async def _watch(self) -> None:
        try:
            while self._held:
                await asyncio.sleep(CANCELLATION_CHECK_SECONDS)
                jobs, now_ms = list(self._held), self._clock.mesh_ms()
                expiring = [job for job in jobs if (self._held[job].lease_until_ms or 0) < now_ms + LEASE_MS * 2 // 3]
                for job in expiring:
                    self._held[job] = self._held[job]._replace(lease_until_ms=now_ms + LEASE_MS)
                await self._synchronize(jobs, changed=expiring)
                for job in jobs:
                    if job.cancelled_by and job in self._held:
                        self.on_cancelled(job)
        finally:
            self._is_watching = False

    async def _synchronize(self, jobs: list[DurableJob], changed: Iterable[DurableJob] = ()) -> None:
        """Read the cancellations of `jobs`, and write the reports of those in `changed` in the same store call."""
        jobs_by_caller: defaultdict[str, list[DurableJob]] = defaultdict(list)
        for job in jobs:
            jobs_by_caller[job.sender.name].append(job)
        changed_jobs = set(changed)
        for caller, caller_jobs in jobs_by_caller.items():
            updates = {
                job.request.id: self._held.get(job, _NO_CHANGE) if job in changed_jobs else _NO_CHANGE
                for job in caller_jobs
            }
            if cancellations := await self._writer.write_now(self._service, caller, updates):
                for job in caller_jobs:
                    if (record := cancellations.get(job.request.id)) is not None:
                        job.cancelled_by = record.cancelled_by or CANCELLED_BY_CALLER

    def on_start(self, job: DurableJob) -> None:
        if (last := self._held.get(job)) is not None:
            now_ms = self._clock.mesh_ms()
            # Positional, because `_replace` takes three times as long.
            report = JobUpdate(
                JobState.RUNNING, last.instance, now_ms + LEASE_MS, None, job.request.attempt, last.created_ms, None,
                None, last.path, last.version, now_ms, 0, last.status, "", 0, last.replays, last.received_ms,
            )  # fmt: skip
            self._report(job, report)

    def on_progress(self, message_id: str, progress: list[Any]) -> None:
        """Record the progress of the running job with this ID, if there is one."""
        for job, last in self._held.items():
            if job.request.id == message_id and last.state == JobState.RUNNING:
                self._report(job, last._replace(progress=progress))

    def on_retry(self, job: DurableJob, delay_seconds: int) -> None:
        """Record that the job will be tried again. An ordered job stays held, because it is retried in place."""
        if (last := self._held.get(job)) is not None and last.state == JobState.RUNNING:
            due_ms = self._clock.mesh_ms() + delay_seconds * 1000
            self._report(job, last._replace(state=JobState.RETRYING, due_ms=due_ms, status=job.last_status))

    def on_finish(self, job: DurableJob, state: JobState, status: int | None = None, reason: str = "") -> None:
        """Record the job's final state, and release it."""
        last = self._held.pop(job, None)
        if last is None and not job.is_tracked:
            return
        last = last or self._build_first_report(job, self._clock.mesh_ms())
        finished_ms = None if state is JobState.CANCELLED else self._clock.mesh_ms()  # keep the time of the request
        report = JobUpdate(
            state, last.instance, 0, "", last.attempt, last.created_ms, finished_ms, None, last.path, last.version,
            last.started_ms, 0, status or 0, reason, last.progress, last.replays, last.received_ms,
        )  # fmt: skip
        self._writer.put(self._service, job.sender.name, job.request.id, report)

    def release(self, job: DurableJob) -> None:
        """Record that the job's message has returned to the broker, unless the job has finished."""
        if (last := self._held.pop(job, None)) is not None:
            state = _get_waiting_state(job) if last.state == JobState.RUNNING else last.state
            report = last._replace(state=state, lease_until_ms=0)
            self._writer.put(self._service, job.sender.name, job.request.id, report)

    def _report(self, job: DurableJob, report: JobUpdate) -> None:
        self._held[job] = report
        self._writer.put(self._service, job.sender.name, job.request.id, report)


def _get_waiting_state(job: DurableJob) -> JobState:
    return JobState.RETRYING if job.request.attempt > 1 else JobState.QUEUED
