"""Reports the state of the jobs that this instance holds to the store, and learns from it which were cancelled.

A job has no connected caller, and any replica of the caller or an operator can cancel it. So a cancellation travels
through the job's record, where it also outlasts a retry or a crash, instead of through this instance's queue.
"""

import asyncio
from collections.abc import Awaitable
from dataclasses import dataclass
from typing import Any

from meshq.aio.tasks import BackgroundTasks
from meshq.core.delivery.decisions import CancelRequest, Completion, DropRequest, RetryAfterDelay, SendToDeadLetters
from meshq.core.http import HttpResponse
from meshq.core.jobs import CANCELLED_BY_CALLER, JobState, JobUpdate, get_job_path
from meshq.interfaces import Clock, Metrics, Store
from meshq.messaging.batcher import BatchedOperation
from meshq.messaging.jobs import CANCELLATION_CHECK_SECONDS, MAX_UPDATES_PER_WRITE, JobWriter
from meshq_sidecar.inbound.identity import InstanceIdentity
from meshq_sidecar.inbound.lease import Lease
from meshq_sidecar.inbound.message import Attempt, Message, Serve

LEASE_MS = 30_000
"""How long a job counts as held by this instance without a renewal. It is renewed after a third of this time."""

_NO_CHANGE = JobUpdate()


@dataclass(slots=True, eq=False)
class _HeldJob:
    message: Message
    report: JobUpdate
    task: Any
    cancelled_by: str = ""
    is_interrupted: bool = False


class JobTracker:
    """The layers that keep a job's record up to date. During a store outage, every job may start."""

    def __init__(self, store: Store, clock: Clock, metrics: Metrics, identity: InstanceIdentity) -> None:
        self._writer = JobWriter(store)
        self._clock = clock
        self._metrics = metrics
        self._service, self._version, self._instance = identity.service, str(identity.version), identity.instance
        self._held: dict[Lease, _HeldJob] = {}
        self._tasks = BackgroundTasks()
        self._watcher: asyncio.Task[None] | None = None
        self._updates = BatchedOperation(self._synchronize, MAX_UPDATES_PER_WRITE, self._tasks)

    async def close(self) -> None:
        await self._tasks.close()
        await self._writer.close()

    async def track(self, inner: Serve, message: Message) -> Attempt:
        """Hold the job's record during an attempt, and cancel the attempt if the record says so."""
        if not message.reply_to:  # a mirrored copy, or a message from an external client
            return await inner(message)
        caller, attempt = message.sender.name, None
        job = self._held[message.lease] = _HeldJob(message, self._build_first_report(message), asyncio.current_task())
        if self._watcher is None or self._watcher.done():
            self._watcher = self._tasks.start(self._watch(), "watch jobs for cancellation")
        try:
            try:
                await self._updates.submit(caller, (job, True))
                if not job.cancelled_by:
                    attempt = await inner(message)
                    if isinstance(attempt.decision, SendToDeadLetters) and attempt.outcome is not None:
                        await self._updates.submit(caller, (job, False))  # it may have been cancelled just now
            except asyncio.CancelledError:
                if not job.is_interrupted or job.task.uncancel():
                    raise
            if attempt is None:
                attempt = Attempt(message.request, None, None, self._clock.monotonic())
            if job.cancelled_by and not isinstance(attempt.decision, Completion):
                self._metrics.count("cancelled")
                attempt.decision = CancelRequest()
                if job.cancelled_by == CANCELLED_BY_CALLER:  # it needs no callback for what it has requested itself
                    attempt.request = attempt.request._replace(callback=b"")
            return attempt
        finally:
            del self._held[message.lease]
            self._report(job, self._build_last_report(job, attempt))

    def mark_running(self, inner: Serve, message: Message) -> Awaitable[Attempt]:
        if (job := self._held.get(message.lease)) is not None:
            last, now_ms = job.report, self._clock.mesh_ms()
            # Positional, because `_replace` takes three times as long.
            report = JobUpdate(
                JobState.RUNNING, last.instance, now_ms + LEASE_MS, None, message.request.attempt, last.created_ms, None,
                None, last.path, last.version, now_ms, 0, last.status, "", 0, last.replays, last.received_ms,
            )  # fmt: skip
            self._report(job, report)
        return inner(message)

    def on_progress(self, message_id: str, progress: list[Any]) -> None:
        """Record the progress of the running job with this ID, if there is one."""
        for job in self._held.values():
            if job.message.request.id == message_id and job.report.state == JobState.RUNNING:
                self._report(job, job.report._replace(progress=progress))

    def _build_first_report(self, message: Message) -> JobUpdate:
        request, now_ms = message.request, self._clock.mesh_ms()
        # This report replaces the previous attempt's, if that is still unwritten.
        last = self._writer.get(self._service, message.sender.name, request.id) or _NO_CHANGE
        return JobUpdate(
            _get_waiting_state(message), self._instance, now_ms + LEASE_MS, None, last.attempt, request.accepted_ms,
            None, None, get_job_path(request.target), self._version, last.started_ms, last.due_ms, last.status, "",
            last.progress, request.replays, now_ms,
        )  # fmt: skip

    def _build_last_report(self, job: _HeldJob, attempt: Attempt | None) -> JobUpdate:
        last, now_ms, decision = job.report, self._clock.mesh_ms(), None if attempt is None else attempt.decision
        status, reason = 0, ""
        if isinstance(decision, Completion):
            state, status = (
                JobState.SUCCEEDED,
                decision.response.status if isinstance(decision.response, HttpResponse) else 0,
            )
        elif isinstance(decision, SendToDeadLetters):
            state, status, reason = JobState.FAILED, decision.status or 0, decision.reason
        elif isinstance(decision, DropRequest):
            state = JobState.CANCELLED if isinstance(decision, CancelRequest) else JobState.SUCCEEDED
        elif isinstance(decision, RetryAfterDelay) and attempt is not None and attempt.outcome is not None:
            due_ms, status = now_ms + decision.delay_seconds * 1000, attempt.outcome.status or 0
            return last._replace(state=JobState.RETRYING, lease_until_ms=0, due_ms=due_ms, status=status)
        else:
            return last._replace(state=_get_waiting_state(job.message), lease_until_ms=0)
        finished_ms = None if state is JobState.CANCELLED else now_ms  # a cancellation keeps the time of its request
        return JobUpdate(
            state, last.instance, 0, "", last.attempt, last.created_ms, finished_ms, None, last.path, last.version,
            last.started_ms, 0, status, reason, last.progress, last.replays, last.received_ms,
        )  # fmt: skip

    def _report(self, job: _HeldJob, report: JobUpdate) -> None:
        job.report = report
        self._writer.put(self._service, job.message.sender.name, job.message.request.id, report)

    async def _synchronize(self, caller: str, batch: list[tuple[_HeldJob, bool]]) -> None:
        """Read the jobs' cancellations, and write the reports of those that are marked, in one store request."""
        updates = {job.message.request.id: job.report if has_changed else _NO_CHANGE for job, has_changed in batch}
        if cancellations := await self._writer.write_now(self._service, caller, updates):
            for job, _ in batch:
                if (record := cancellations.get(job.message.request.id)) is not None:
                    job.cancelled_by = record.cancelled_by or CANCELLED_BY_CALLER

    async def _watch(self) -> None:
        while self._held:
            await asyncio.sleep(CANCELLATION_CHECK_SECONDS)
            await asyncio.gather(*[self._renew(job) for job in self._held.values()])
            self._interrupt_cancelled_jobs()

    def _renew(self, job: _HeldJob) -> Awaitable[None]:
        now_ms = self._clock.mesh_ms()
        is_due = (job.report.lease_until_ms or 0) < now_ms + LEASE_MS * 2 // 3
        if is_due:
            job.report = job.report._replace(lease_until_ms=now_ms + LEASE_MS)
        return self._updates.submit(job.message.sender.name, (job, is_due))

    def _interrupt_cancelled_jobs(self) -> None:
        for lease, job in self._held.items():
            if job.cancelled_by and lease.is_active:
                lease.abort()
            elif job.cancelled_by and not job.task.cancelling():
                lease.activate()
                job.is_interrupted = job.task.cancel()


def _get_waiting_state(message: Message) -> JobState:
    return JobState.RETRYING if message.request.attempt > 1 or message.backoff_seconds else JobState.QUEUED
