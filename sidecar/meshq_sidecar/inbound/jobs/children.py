"""Passes the cancellation of a job that is in this instance on to the jobs that it has sent, its *children*."""

import logging
from contextlib import suppress

from msgspec.structs import replace

from meshq.core.jobs.record import (
    CANCELLED_BY_CALLER,
)
from meshq.core.jobs.updates import (
    StartDecision,
)
from meshq.interfaces import Clock, JobStore, StoreUnavailableError
from meshq.messaging.jobs.bulk import MAX_UPDATES_PER_WRITE, JobRef
from meshq.messaging.jobs.cancellation import cancel_children, cancel_jobs
from meshq.runtime.batcher import BatchedOperation
from meshq.runtime.tasks import BackgroundTasks
from meshq_sidecar.inbound.jobs.leases import JobLeases
from meshq_sidecar.inbound.jobs.record_client import RecordClient
from meshq_sidecar.inbound.jobs.tracked_job import ChildKey, TrackedJob

logger = logging.getLogger(__name__)


class JobChildren:
    """The children of the jobs that this instance has."""

    def __init__(
        self, *, clock: Clock, job_store: JobStore, service: str, job_leases: JobLeases, records: RecordClient
    ) -> None:
        self._clock = clock
        self._job_store = job_store
        self._service = service
        self._job_leases = job_leases
        self._records = records
        self._tasks = BackgroundTasks()
        self._new_children = BatchedOperation(self._confirm_children, MAX_UPDATES_PER_WRITE, self._tasks)

    async def close(self) -> None:
        await self._tasks.close()

    def add_child(self, job: TrackedJob, child: ChildKey) -> None:
        if job.children is None:
            job.children = set()
        job.children.add(child)
        if job.lease_report and not job.lease_report.has_children:
            self._job_leases.report(job, replace(job.lease_report, has_children=True))

    async def confirm_child(self, job: TrackedJob, child: ChildKey) -> None:
        """Make sure that the job's cancellation reaches an accepted child, even if this process dies now."""
        with suppress(StoreUnavailableError):
            await self._new_children.submit(job, child)

    async def _confirm_children(self, job: TrackedJob, children: list[ChildKey]) -> None:
        """Cancel the children if the job is cancelled. A later cancellation finds them, because this writes `has_children`."""
        reply = await self._records.check(job.message, job.message.request, job.key_name)
        if reply.decision is StartDecision.CANCELLED:
            jobs = [JobRef(id=child.job_id, service=child.service, caller=self._service) for child in children]
            await cancel_jobs(self._job_store, jobs, CANCELLED_BY_CALLER)

    def start_cancelling(self, job: TrackedJob) -> None:
        if job.cancel_children_task is None:
            job.cancel_children_task = self._tasks.start(self._cancel_children(job), "cancel child jobs")

    async def _cancel_children(self, job: TrackedJob) -> None:
        job_id = job.message.request.id
        children: list[tuple[str, str]] = sorted(job.children or ())
        try:
            await cancel_children(self._job_store, self._service, job_id, children, self._clock.mesh_ms())
        except StoreUnavailableError as error:
            logger.error("failed to cancel the children of job %s: %s; use `meshq jobs cancel`", job_id, error)
