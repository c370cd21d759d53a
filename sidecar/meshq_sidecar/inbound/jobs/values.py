"""Reads and writes the values of the jobs that this service runs (`meshq.core.jobs.values`)."""

import asyncio

from meshq.core.errors import Code, problem_error
from meshq.core.jobs.record import JobQuery, JobState, ListedJob, format_cursor_time
from meshq.core.jobs.values import (
    MAX_POLL_SECONDS,
    Load,
    Put,
    Resumption,
    Retract,
    ValuesReply,
    ValuesStatus,
    make_placeholder,
)
from meshq.core.registry.instances import Snapshot
from meshq.interfaces import Clock, JobDataStore, JobStore, Publication, PublishOutcome, StoreUnavailableError
from meshq.messaging.jobs.wake import publish_copy, wake_job
from meshq.messaging.publisher import Publisher, RetryWindow
from meshq.runtime.tasks import BackgroundTasks
from meshq_sidecar.inbound.jobs.leases import JobLeases
from meshq_sidecar.inbound.jobs.progress import JobProgress
from meshq_sidecar.inbound.jobs.result_placer import WRITE_RETRY_SECONDS
from meshq_sidecar.inbound.jobs.tracked_job import TrackedJob
from meshq_sidecar.inbound.redis_outages.outage_tracker import OutageTracker

_WAKE_RETRIES = RetryWindow(dict.fromkeys((PublishOutcome.UNAVAILABLE, PublishOutcome.UNKNOWN), 10.0))


class JobValues:
    """The values of this service's jobs, wherever they run. Every method may raise `StoreUnavailableError`."""

    def __init__(
        self,
        *,
        clock: Clock,
        publisher: Publisher,
        job_store: JobStore,
        job_data: JobDataStore,
        service: str,
        outages: OutageTracker,
        tasks: BackgroundTasks,
        job_leases: JobLeases,
        progress: JobProgress,
    ) -> None:
        self._clock = clock
        self._publisher = publisher
        self._job_store = job_store
        self._job_data = job_data
        self._outages = outages
        self._tasks = tasks
        self._job_leases = job_leases
        self._progress = progress
        self._service = service
        self._epoch = ""
        self._unrecorded_losses = 0

    def on_snapshot(self, snapshot: Snapshot) -> None:
        if snapshot.epoch and self._epoch not in ("", snapshot.epoch):
            self._unrecorded_losses += 1
            self._tasks.start(self._record_data_loss(), "record a loss of data")
        self._epoch = snapshot.epoch or self._epoch

    async def _record_data_loss(self) -> None:
        while True:
            try:
                await self._job_data.mark_data_loss(self._service)
            except StoreUnavailableError:
                await asyncio.sleep(WRITE_RETRY_SECONDS)
            else:
                self._unrecorded_losses -= 1
                return

    async def may_lack_jobs(self) -> bool:
        """Return whether a job without a record may still be waiting. After an outage, a loss may be unnoticed so far."""
        is_unsure = self._unrecorded_losses > 0 or self._outages.is_ongoing
        return is_unsure or await self._job_data.has_lost_data(self._service) or await self._has_recent_gap()

    async def _has_recent_gap(self) -> bool:
        """Return whether Redis has recently lacked room for a record.

        A waiting job without a record renews its history's gap each time that it polls, so older gaps do not matter.
        """
        now_ms = self._clock.mesh_ms()
        since_ms = now_ms - 1000 * MAX_POLL_SECONDS
        no_jobs = JobQuery(
            service=self._service,
            states=frozenset({JobState.WAITING}),
            since_ms=since_ms,
            before=format_cursor_time(since_ms),
        )
        return (await self._job_store.list_jobs(no_jobs, now_ms)).gaps.missed_ms > 0

    def find_running(self, job_id: str) -> TrackedJob | None:
        """Return a job whose app is running in this instance, and which is not being cancelled."""
        job = self._job_leases.find_running(job_id)
        is_at_app = job is not None and job.attempt is not None and job.attempt.is_at_app
        return job if job is not None and is_at_app and not job.cancelled_by else None

    async def find(self, job_id: str) -> ListedJob | None:
        return await self._job_store.find_received_job(self._service, job_id)

    async def find_unique(self, unique_key: str) -> list[ListedJob]:
        return await self._job_store.find_unique_jobs(self._service, unique_key)

    async def load(self, job: TrackedJob | ListedJob) -> ValuesReply:
        if isinstance(job, ListedJob):
            return await self._job_data.use_job_values(self._service, job.id, Load(min_opened_ms=job.record.opened_ms))
        reply = await self._job_data.use_job_values(
            self._service, job.message.request.id, Load(resumption=get_resumption(job))
        )
        job.has_used_values = True
        return reply

    async def save(self, job: TrackedJob, name: str, text: str) -> ValuesStatus:
        """Write a value of a job that is running here. A new one is progress, as a new checkpoint is."""
        resumption = None if job.has_used_values else get_resumption(job)
        put = Put(name=name, text=text, placeholder=make_placeholder(text), resumption=resumption)
        reply = await self._job_data.use_job_values(self._service, job.message.request.id, put)
        job.has_used_values = True
        if reply.status is ValuesStatus.CREATED:
            self._progress.on_value_saved(job)
        return reply.status

    async def signal(self, job: ListedJob, name: str, text: str) -> ValuesStatus:
        """Write a value of any other job, and wake it if it waits for that. Raises `ProblemError` without a confirm."""
        put = Put(name=name, text=text, placeholder=make_placeholder(text), opened_ms=job.record.opened_ms)
        reply = await self._job_data.use_job_values(self._service, job.id, put)
        if reply.copy:
            await publish_copy(self._job_store, self._publish, self._service, job.caller, reply)
        elif reply.status is ValuesStatus.CREATED and await self._retract_if_late(job, name):
            return ValuesStatus.STALE
        return reply.status

    async def _retract_if_late(self, job: ListedJob, name: str) -> bool:
        """Undo a signal if its job has ended since its record was read, and return whether it was undone."""
        record = await self._job_store.get_job(self._service, job.caller, job.id)
        if record is None or not record.is_finished:
            return False
        reply = await self._job_data.use_job_values(self._service, job.id, Retract(name=name))
        return reply.status is ValuesStatus.STALE

    async def wake(self, job: ListedJob) -> bool:
        """See `wake_job`."""
        return await wake_job(self._job_store, self._job_data, self._publish, job)

    async def _publish(self, copy: Publication) -> None:
        outcomes = await self._publisher.publish(copy, _WAKE_RETRIES)
        if outcomes[-1] is not PublishOutcome.CONFIRMED:
            raise problem_error(Code.UNAVAILABLE, "the broker has not confirmed the job's wake: repeat the request")


def get_resumption(job: TrackedJob) -> Resumption:
    carried = job.message.request.durable_options.values
    return Resumption(fields={} if carried is None else carried.fields, opened_ms=job.opened_ms)
