"""Lets a job's record decide whether a message runs (docs/internals/job-record.md).

The broker can deliver several messages for one job, for example after a lost confirm, and the job would then run twice.
But it has only one *record* in Redis. A message starts only with the record's lease (`leases`), and the others are
*turned away*: dropped if the job has finished, and otherwise delayed in case the running one is lost.

A job passes three layers (middleware around `inner`):

    hold          the message's stay in this instance
      watch       one attempt, including its waits
        acquire   the request to the app

`record_outcome` then writes the final state and the result.

A job has no connected caller, and any replica of the caller or an operator can cancel it. So a cancellation travels
through the job's record, where it also outlasts a retry or a crash. The tracker polls the records of its jobs for that.
"""

import asyncio
import logging
import math
from contextlib import suppress

from msgspec.structs import replace

from meshq.core.bounded_dict import BoundedDict
from meshq.core.delivery.decisions import (
    DEFERRAL_SECONDS,
    CancelRequest,
    Completion,
    DropRequest,
    DurableDecision,
    Forward,
    RetryAfterDelay,
    SendToDeadLetters,
    excuse_failures,
)
from meshq.core.delivery.idempotency import IdempotencyKey, build_key, should_deduplicate
from meshq.core.errors import Code, Problem
from meshq.core.jobs.record import (
    CANCELLED_BY_CALLER,
    CANCELLED_BY_OPERATOR,
    JobRecord,
    JobState,
)
from meshq.core.jobs.results import Result, StoredResult
from meshq.core.jobs.updates import (
    JOB_LEASE_MS,
    SUCCESSOR_GRACE_MS,
    JobReply,
    Report,
    StartDecision,
)
from meshq.core.protocol.message import Request
from meshq.core.traffic.admission import AdmissionReason, describe_reasons
from meshq.interfaces import Clock, Metrics, StoreFullError, StoreUnavailableError
from meshq.messaging.jobs.cancellation import CANCELLATION_CHECK_SECONDS
from meshq.messaging.jobs.record_commands import build_deferral
from meshq.runtime.tasks import BackgroundTasks
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.admission.prefetch_size import MAX_PREFETCH_SECONDS
from meshq_sidecar.inbound.app_io.app_client import AppClient
from meshq_sidecar.inbound.delivery.handle import DeliveryHandle
from meshq_sidecar.inbound.delivery.identity import InstanceIdentity
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve
from meshq_sidecar.inbound.jobs.children import JobChildren
from meshq_sidecar.inbound.jobs.crashes import decide_after_lost_attempts
from meshq_sidecar.inbound.jobs.leases import JobLeases, with_result
from meshq_sidecar.inbound.jobs.record_client import RecordClient
from meshq_sidecar.inbound.jobs.result_placer import WRITE_RETRY_SECONDS, ResultPlacer
from meshq_sidecar.inbound.jobs.tracked_job import RunningAttempt, TrackedJob
from meshq_sidecar.inbound.redis_outages.outage_tracker import OutageTracker
from meshq_sidecar.inbound.routing.policy import InboundPolicy
from meshq_sidecar.inbound.telemetry.attempts import Telemetry

logger = logging.getLogger(__name__)

MAX_REMEMBERED_WAITS = 1000
_SUCCEEDED_PROBLEM = Problem(
    Code.RESPONSE_NOT_STORED, "a job with this idempotency key has succeeded, but its result is no longer stored"
)


class JobTracker:
    """The layers `hold`, `watch` and `acquire`."""

    def __init__(
        self,
        placer: ResultPlacer,
        *,
        clock: Clock,
        metrics: Metrics,
        identity: InstanceIdentity,
        policy: InboundPolicy,
        admission: Admission,
        app_client: AppClient,
        outages: OutageTracker,
        telemetry: Telemetry,
        job_leases: JobLeases,
        records: RecordClient,
        children: JobChildren,
    ) -> None:
        self._clock = clock
        self._metrics = metrics
        self._identity = identity
        self._policy = policy
        self._admission = admission
        self._app_client = app_client
        self._outages = outages
        self._telemetry = telemetry
        self._job_leases = job_leases
        self._records = records
        self._children = children
        self._placer = placer
        self._jobs: dict[DeliveryHandle, TrackedJob] = {}
        self._waiting_since: BoundedDict[int, float] = BoundedDict(MAX_REMEMBERED_WAITS)
        """When each redelivered job that was turned away first arrived (monotonic seconds), by its fingerprint."""
        self.last_active_at = -math.inf
        """The approximate monotonic time at which a job was last in this instance."""
        self._tasks = BackgroundTasks()
        self._poller: asyncio.Task[None] | None = None

    async def close(self) -> None:
        await self._tasks.close()

    async def hold(self, inner: Serve, message: Message) -> Attempt:
        """Renew a job's lease while its message is in this instance, and give the lease up if the message leaves."""
        if not message.reply_to:  # a mirrored copy, or a message from an external client
            return await inner(message)
        options = message.request.durable_options
        job = TrackedJob(message, opened_ms=max(options.accepted_ms, options.fresh_replay_ms))
        if should_deduplicate(message.request):
            job.key = build_key(message.request, message.sender.idempotency_scope, message.source.topic)
        self._jobs[message.handle] = job
        if self._poller is None or self._poller.done():
            self._poller = self._tasks.start(self._poll(), "watch jobs for cancellation")
        try:
            return await inner(message)
        finally:
            del self._jobs[message.handle]
            self._job_leases.release_unfinished(job)

    def get(self, message: Message) -> TrackedJob | None:
        """Return the job of a message that has a record."""
        return self._jobs.get(message.handle)

    def get_key(self, message: Message) -> IdempotencyKey | None:
        """Return the idempotency key of a job that has one, and has a record."""
        job = self._jobs.get(message.handle)
        return None if job is None else job.key

    async def record_outcome(self, message: Message, result: Result | None) -> None:
        """Write a job's final state and its result in one step, however long Redis takes to return.

        Its dead letter and its callback must have been confirmed, because its other messages are dropped from then on.
        """
        job = self._jobs.get(message.handle)
        if job is None or job.final_report is None:
            return
        report = job.final_report
        try:
            if result is not None and report.state is JobState.FAILED:  # its dead letter has what does not fit
                stored = (await self._placer.place(message, result)).stored
                if stored is None:
                    self._metrics.count("result_not_stored")
                report = with_result(report, stored or StoredResult())
            job.lease_report = None  # a renewal must not follow the outcome
            while not await self._records.try_write(message, report):  # noqa: ASYNC110 - only a write shows that Redis is back
                await asyncio.sleep(WRITE_RETRY_SECONDS)
        except asyncio.CancelledError:
            self._job_leases.release(job, report)  # the stopping sidecar tries once more
            raise
        self._job_leases.release(job, report=None)
        if result is not None:
            self._telemetry.record_result(message.source.topic, result)

    async def watch(self, inner: Serve, message: Message) -> Attempt:
        """End an attempt if the job is cancelled, and report how the attempt has ended."""
        if (job := self._jobs.get(message.handle)) is None:
            return await inner(message)
        job.message = message
        job.task = asyncio.current_task()
        assert job.task is not None
        try:
            if message.backoff_seconds:
                await asyncio.sleep(message.backoff_seconds)
                message = replace(message, backoff_seconds=0)
            attempt = await inner(message)
            if job.failure is not None and not isinstance(attempt.app_decision, Completion):
                attempt.decision = job.failure
            if isinstance(attempt.decision, SendToDeadLetters):
                await self._reconsider_dead_letter(job, attempt)
            elif attempt.waits_for and job.lease_report is None:
                await self._record_limit(message, attempt)
        except asyncio.CancelledError:
            # Absorb only the interruption's own cancellation. Any other comes from the message's consumer.
            if not job.is_interrupted or job.task.uncancel() > 0:
                raise
            attempt = Attempt(message.request)
        job.task = None
        if job.cancel_children_task is not None:  # after a crash, the redelivered message starts it again
            await job.cancel_children_task
        if job.cancelled_by and not isinstance(attempt.decision, Completion):
            self._mark_cancelled(job, attempt)
        self._job_leases.report_attempt(job, attempt)
        return attempt

    async def _reconsider_dead_letter(self, job: TrackedJob, attempt: Attempt) -> None:
        """Change the decision if the record shows that the message is a copy, or has just been cancelled."""
        message = job.message
        message.handle.activate()
        try:
            reply = await self.check(message, attempt.request)
        except StoreUnavailableError:
            if job.lease_report is None:
                attempt.decision = RetryAfterDelay(attempt.request, DEFERRAL_SECONDS)
            return
        record = reply.record
        has_failed_too = job.lease_report is not None and record is not None and record.state == JobState.FAILED
        if has_failed_too:
            return
        refusal = self._react(job, attempt.request, reply)
        if isinstance(refusal, Completion):  # a duplicate with a record of its own can fail
            refusal = DropRequest() if reply.decision is StartDecision.FINISHED else None
        continues_as_replay = record is not None and not record.is_finished and record.replays > message.request.replays
        if refusal is not None:
            attempt.decision = refusal
        elif job.lease_report is None and continues_as_replay:
            self._metrics.count("copy_dropped")
            attempt.decision = DropRequest()
        elif job.lease_report is None:
            await self._lease_without_attempt(job, attempt.request)

    async def _lease_without_attempt(self, job: TrackedJob, request: Request) -> None:
        """Take the lease of a job that fails without having started, for example at its deadline.

        Without a lease, a cancellation would take effect at once, and the job would be both cancelled and
        dead-lettered.
        """
        self._job_leases.add(job)
        job.lease_report = replace(
            self._job_leases.build_acquire(job, request).to_report(), attempt=None, is_alone=False
        )
        with suppress(StoreUnavailableError):
            is_cancelled = (
                await self._records.write(job.message, job.lease_report) is not None
            )  # since the record was checked
            if is_cancelled:
                self._react(job, request, await self.check(job.message, request))

    def _mark_cancelled(self, job: TrackedJob, attempt: Attempt) -> None:
        self._metrics.count("cancelled")
        attempt.decision = CancelRequest()
        attempt.started_at = attempt.started_at or self._clock.monotonic()
        if job.cancelled_by != CANCELLED_BY_OPERATOR:  # the caller knows already, and a purge invokes no callbacks
            attempt.request = attempt.request.with_delivery(callback=b"")

    async def acquire(self, inner: Serve, message: Message) -> Attempt:
        """Start an attempt only if the record allows it, and with the attempt number that the record assigns.

        Raises:
            StoreUnavailableError: The job must wait for its record.
        """
        if (job := self._jobs.get(message.handle)) is None:
            return await inner(message)
        request = message.request
        leased_job = self._job_leases.find(message)
        if leased_job is not None and leased_job is not job:  # this process has another message of the same job
            return Attempt(request, _yield_to(leased_job, request))
        self._job_leases.add(job)
        job.acquired_at = self._clock.monotonic()
        command = self._job_leases.build_acquire(job, request)
        running = command.to_report()
        try:
            reply = await self._records.write(message, command)
        except asyncio.CancelledError:
            self._job_leases.withdraw_acquire(job, running)
            raise
        except StoreUnavailableError:
            if not self._records.has_unwritten_report(message):
                self._job_leases.withdraw_acquire(job, running)
            else:  # the command was not sent, and the queued report of an earlier attempt must stay
                self._job_leases.release(job, report=None)
            raise
        if reply is None:  # the lease was granted as requested
            job.lease_report = running
            return await self._run(inner, message, job, has_predecessor=request.attempt > 1)
        if reply.decision is StartDecision.START:
            return await self._continue_from_record(
                inner, message, job, running, reply.record or JobRecord(attempt=request.attempt, waits=command.waits)
            )
        self._job_leases.release(job, report=None)
        if reply.decision is StartDecision.FULL:
            self._report_full_store()
            raise StoreFullError("Redis has no room for the job's outcome")
        refusal = self._react(job, request, reply)
        assert refusal is not None
        return self._turn_away(message, request, refusal)

    def _report_full_store(self) -> None:
        admission = self._admission
        if not admission.is_store_full:
            logger.warning("%s", describe_reasons([AdmissionReason.REDIS_FULL]))
        admission.on_store_full()

    async def _continue_from_record(
        self, inner: Serve, message: Message, job: TrackedJob, running: Report, record: JobRecord
    ) -> Attempt:
        """Run a leased job whose record may know of more attempts, deferrals, crashes or interruptions than its message."""
        job.opened_ms = record.opened_ms or job.opened_ms
        request = replace(message.request, attempt=record.attempt)
        options = request.durable_options
        request = request.with_delivery(
            deferrals=max(options.deferrals, record.deferrals),
            excused_failures=max(options.excused_failures, record.excused_failures),
            waits=record.waits,
        )
        decision = decide_after_lost_attempts(request, record, self._policy.get_retry_policy(request).attempts)
        if decision is not None:
            job.lease_report = replace(running, attempt=max(1, record.attempt - 1))  # this attempt has not started
            return self._turn_away(message, request, decision)
        job.lease_report = replace(running, attempt=record.attempt)
        return await self._run(inner, replace(message, request=request), job, has_predecessor=True)

    async def _run(self, inner: Serve, message: Message, job: TrackedJob, *, has_predecessor: bool) -> Attempt:
        job.attempt = running = RunningAttempt(message.request, has_predecessor)
        try:
            attempt = await inner(message)
        finally:
            running.is_at_app = False
        if running.has_advanced:
            attempt.request = excuse_failures(attempt.request)
        return attempt

    async def try_turn_away(self, message: Message) -> Attempt | None:
        """Turn a message away as `acquire` would, without a lease, or return None. Raises `StoreUnavailableError`."""
        if (job := self._jobs.get(message.handle)) is None:
            return None
        return self.apply_reply(job, message, await self.check(message, message.request))

    def apply_reply(self, job: TrackedJob, message: Message, reply: JobReply) -> Attempt | None:
        """Turn a message away, unless the reply of `check` allows it to start."""
        refusal = self._react(job, message.request, reply)
        return None if refusal is None else self._turn_away(message, message.request, refusal)

    async def check(self, message: Message, request: Request) -> JobReply:
        """Ask whether the message could start its job. Raises `StoreUnavailableError`."""
        job = self._jobs.get(message.handle)
        return await self._records.check(message, request, "" if job is None else job.key_name)

    async def read_record(self, message: Message) -> JobRecord | None:
        """Return the record of a message's job, if it has one. Raises `StoreUnavailableError`."""
        return (await self.check(message, message.request)).record

    async def drop_finished(self, inner: Serve, message: Message) -> Attempt:
        """Drop a finished ordered job's copy, which would block its ordering key if it selects a vanished release."""
        turned_away = None
        if message.selector is not None and not message.selector.matches(self._identity.version):
            with suppress(StoreUnavailableError):
                turned_away = await self.try_turn_away(message)
        return turned_away or await inner(message)

    async def _record_limit(self, message: Message, attempt: Attempt) -> None:
        """Record which limit a job is waiting for, unless the store is unavailable."""
        move = attempt.decision
        assert isinstance(move, RetryAfterDelay | Forward)
        update = build_deferral(message.request, message.handle.delivery.queue, attempt.waits_for)
        enters_delay_queue = move.delay_seconds > 0 and (isinstance(move, Forward) or not message.source.ordered)
        due_ms = self._clock.mesh_ms() + move.delay_seconds * 1000 if enters_delay_queue else 0
        await self._records.try_write(message, replace(update, due_ms=due_ms, result_bytes=attempt.needed_bytes))

    def _turn_away(self, message: Message, request: Request, decision: DurableDecision) -> Attempt:
        """End an attempt before it has reached the app.

        After an instance's crash, its job is redelivered while the dead instance's lease is still valid. Republishing
        the job would cost it its position and its delivery count, so it waits here for up to one lease period. It
        occupies the prefetch meanwhile, so the period does not start again if the job is requeued and comes back.
        """
        if not (isinstance(decision, RetryAfterDelay) and message.handle.delivery.redelivered):
            return Attempt(request, decision)
        waiting_since = self._waiting_since.setdefault(message.handle.fingerprint, message.received_at)
        has_time = self._clock.monotonic() < waiting_since + JOB_LEASE_MS / 1000
        is_immediate = decision.delay_seconds == 0
        is_brief = decision.delay_seconds <= JOB_LEASE_MS // 1000 + 1
        return Attempt(request, decision, retries_in_place=is_immediate or (has_time and is_brief))

    def _react(self, job: TrackedJob, request: Request, reply: JobReply) -> DurableDecision | None:
        """Return what to do with a message that the reply does not allow to start, or None if it does.

        If the job is cancelled, this also sets `job.cancelled_by` and starts to cancel the job's children.
        """
        leased_job = self._job_leases.find(job.message)
        if leased_job is not None and leased_job is not job:
            return _yield_to(leased_job, request)
        decision = reply.decision
        record = reply.record or JobRecord()  # the caller can write a record that only the store can decode
        if decision is StartDecision.START:
            return RetryAfterDelay(request, delay_seconds=1) if self._may_have_unreported_holder(job, record) else None
        if decision in (StartDecision.CANCELLED, StartDecision.REPLACED):
            job.cancelled_by = record.cancelled_by or CANCELLED_BY_CALLER
            job.replaced_by = record.replaced_by
            if record.has_children or job.children:
                self._children.start_cancelling(job)
            return CancelRequest()
        has_succeeded = decision is StartDecision.FINISHED and record.state == JobState.SUCCEEDED
        if decision is StartDecision.DUPLICATE or (has_succeeded and job.key and not request.waiting_result):
            return Completion(_SUCCEEDED_PROBLEM)  # `duplicates` looks for the result
        if decision is StartDecision.FINISHED:
            self._metrics.count("copy_dropped")
            return DropRequest()
        if record.lease_until_ms and _is_early_wake(request, record.attempt):
            return RetryAfterDelay(request, delay_seconds=1)
        # Another message of this job is running or awaits its retry. Keep this one, in case the other is lost.
        now_ms = self._clock.mesh_ms()
        is_behind_wait = record.get_state(now_ms) is JobState.WAITING
        return RetryAfterDelay(request, _get_recheck_seconds(record, now_ms), is_behind_wait=is_behind_wait)

    def _may_have_unreported_holder(self, job: TrackedJob, record: JobRecord) -> bool:
        """Return whether another instance's lease may have expired only because of an outage."""
        if job.lease_report is not None or not self._outages.may_lack_reports:
            return False
        return record.lease_until_ms > 0 and record.holder != self._records.holder_id

    # --- cancellations ------------------------------------------------------------------------------------------------

    async def _poll(self) -> None:
        while self._jobs:
            self.last_active_at = self._clock.monotonic()
            await asyncio.sleep(CANCELLATION_CHECK_SECONDS)
            self._job_leases.renew()
            await self._interrupt_cancelled_jobs()

    async def _interrupt_cancelled_jobs(self) -> None:
        # Skip the jobs that have just started or are about to, because `Acquire` reveals a cancellation.
        cutoff = self._clock.monotonic() - CANCELLATION_CHECK_SECONDS / 2
        jobs = [
            job
            for job in self._jobs.values()
            if job.message.received_at <= (cutoff if job.lease_report else cutoff - MAX_PREFETCH_SECONDS)
        ]
        cancelled_jobs = await self._records.find_cancelled(jobs)
        await asyncio.gather(*map(self._interrupt_if_cancelled, cancelled_jobs))

    async def _interrupt_if_cancelled(self, job: TrackedJob) -> None:
        """Interrupt a cancelled job, unless this message would restart it, or another process has its lease."""
        request = job.message.request
        with suppress(StoreUnavailableError):
            reply = await self.check(job.message, request)
            if job.message.handle in self._jobs and isinstance(self._react(job, request, reply), CancelRequest):
                self._interrupt(job, request)

    def _interrupt(self, job: TrackedJob, request: Request) -> None:
        """Abort the request to the app if the job is running, and otherwise end the job's wait."""
        handle = job.message.handle
        if handle.is_active:
            handle.abort()
            if job.lease_report is not None and self._app_client.is_cancelled(request.id):
                # The job keeps its slot until the app stops, but its outcome is already certain.
                self._job_leases.report_attempt(job, Attempt(request, CancelRequest()))
                self._job_leases.release(job, job.final_report)
        elif job.task is not None and not job.task.cancelling():
            handle.activate()
            job.is_interrupted = job.task.cancel()


def _is_early_wake(request: Request, leased_attempt: int) -> bool:
    """Return whether a woken job's message has arrived while the attempt that began the wait still has its lease."""
    return request.durable_options.values is not None and request.attempt > leased_attempt


def _yield_to(leased_job: TrackedJob, request: Request) -> RetryAfterDelay:
    """Postpone a message because this process has another one of the same job."""
    leased_request = leased_job.message.request if leased_job.attempt is None else leased_job.attempt.request
    return RetryAfterDelay(request, 1 if _is_early_wake(request, leased_request.attempt) else DEFERRAL_SECONDS)


def _get_recheck_seconds(record: JobRecord, now_ms: int) -> int:
    """Return the delay after which the job's other message may have finished or been lost."""
    if record.lease_until_ms:
        remaining_lease_ms = record.lease_until_ms - now_ms
        running_ms = now_ms - record.started_ms  # a job that has only just started may be short
        wait_ms = min(remaining_lease_ms, running_ms)
    else:
        wait_ms = record.due_ms + SUCCESSOR_GRACE_MS - now_ms
    return max(0, wait_ms) // 1000 + 1
