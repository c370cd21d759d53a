"""Lets a job's record decide whether it runs, and keeps it up to date (docs/internals/job-record.md).

The broker can deliver several messages for one job, but the job has one *record* in Redis. Before an attempt, this
process acquires a lease on the record. That makes it the job's *holder* for `JOB_LEASE_MS`, and turns the other messages
away. A *report* is a later write, which renews that lease, gives it up or records the outcome.

A job passes three layers (middleware around `inner`): `hold` spans the message's stay in this instance, `watch` spans
each attempt, and `acquire` runs just before the app. `record_outcome` writes the final state and the result.

A job has no connected caller, and any replica of the caller or an operator can cancel it. So a cancellation travels
through the job's record, where it also outlasts a retry or a crash, instead of through this instance's queue.
"""

import asyncio
import logging
import math
from contextlib import suppress
from dataclasses import dataclass
from secrets import token_hex
from typing import NamedTuple

from msgspec.structs import replace

from meshq.core.delivery.decisions import (
    CRASHES_BEFORE_ISOLATION,
    DEFERRAL_SECONDS,
    CancelRequest,
    Completion,
    DropRequest,
    DurableDecision,
    Forward,
    RetryAfterDelay,
    SendToDeadLetters,
    excuse_failures,
    is_poison_candidate,
)
from meshq.core.delivery.idempotency import IdempotencyKey, build_key, should_deduplicate
from meshq.core.delivery.principal import hash_credentials
from meshq.core.delivery.waits import Wait
from meshq.core.errors import Code, Problem
from meshq.core.http.messages import HttpResponse, RequestFailure
from meshq.core.jobs.paths import get_job_path
from meshq.core.jobs.record import (
    CANCELLED_BY_CALLER,
    CANCELLED_BY_OPERATOR,
    CANCELLED_BY_PURGE,
    RESULT_NOT_STORED,
    WAITING_PREFIX,
    JobRecord,
    JobState,
    Progress,
)
from meshq.core.jobs.results import Result, StoredResult, describe_job_error, describe_response
from meshq.core.jobs.timeline import encode_child_waits
from meshq.core.jobs.updates import (
    JOB_LEASE_MS,
    SUCCESSOR_GRACE_MS,
    Acquire,
    JobReply,
    JobUpdate,
    Read,
    Report,
    StartDecision,
    has_large_result,
)
from meshq.core.names import get_topic_major
from meshq.core.protocol import dead_letters
from meshq.core.protocol.cause import parse_cause, truncate_middle
from meshq.core.protocol.message import Request
from meshq.core.traffic.admission import AdmissionReason, describe_reasons
from meshq.interfaces import StoreDataError, StoreFullError, StoreUnavailableError
from meshq.messaging.jobs.bulk import MAX_UPDATES_PER_WRITE, JobRef
from meshq.messaging.jobs.cancellation import CANCELLATION_CHECK_SECONDS, cancel_children, cancel_jobs
from meshq.messaging.jobs.history_writer import JobWriter
from meshq.messaging.jobs.record_commands import build_check, build_deferral, get_due_ms
from meshq.runtime.batcher import BatchedOperation
from meshq.runtime.tasks import BackgroundTasks
from meshq_sidecar.inbound.admission.limits import MAX_PREFETCH_SECONDS
from meshq_sidecar.inbound.context import InboundContext
from meshq_sidecar.inbound.delivery.handle import DeliveryHandle
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve
from meshq_sidecar.inbound.jobs.results import WRITE_RETRY_SECONDS, ResultPlacer, get_result_ttl_ms, trace_result

logger = logging.getLogger(__name__)

RENEW_BEFORE_EXPIRY_MS = JOB_LEASE_MS * 2 // 3
MAX_CAUSE_BYTES = 100
MAX_REMEMBERED_WAITS = 1000
MAX_INTERRUPTIONS = 20
"""It ends a job that causes its own pod's eviction, or that can never finish between two rollouts."""
_INTERRUPTED_DETAIL = (
    f"its instance was stopped during {MAX_INTERRUPTIONS} attempts: check whether the job causes its pod's eviction, or "
    "give the pod a longer grace period"
)
_SUCCEEDED_PROBLEM = Problem(
    Code.RESPONSE_NOT_STORED, "a job with this idempotency key has succeeded, but its result is no longer stored"
)
_NO_LEASE = 0
"""The `lease_until_ms` with which a report gives up the record's lease."""
_NO_STATUS = 0
"""The `status` of an attempt that has produced no HTTP response."""


class ChildKey(NamedTuple):
    """Identifies a child job."""

    service: str
    job_id: str


@dataclass(slots=True)
class _RunningAttempt:
    """An attempt at the app, and the JSON texts of its checkpoints."""

    request: Request
    has_predecessor: bool
    """Whether an earlier attempt has failed or was interrupted. Otherwise a checkpoint changes nothing in the record."""
    resumed_from: str | None = None
    """The stored checkpoint that its first save has replaced, or "" if there was none. None before that save."""
    last_offered: str = ""
    """What the app has last tried to save."""
    has_new_checkpoint: bool = False
    """Whether the stored checkpoint differs from `resumed_from`."""
    has_new_value: bool = False
    is_at_app: bool = True
    """False once the app has responded, while the job still has its lease."""

    @property
    def has_advanced(self) -> bool:
        return self.has_new_checkpoint or self.has_new_value

    @property
    def excused_request(self) -> Request:
        return excuse_failures(self.request) if self.has_advanced else self.request


@dataclass(slots=True, eq=False)
class TrackedJob:
    """A job whose message is in this instance."""

    message: Message
    key: IdempotencyKey | None = None
    task: asyncio.Task[object] | None = None
    """The message's task, while `watch` can handle its interruption."""
    lease_report: Report | None = None
    """The latest report while this message has the record's lease, and otherwise None."""
    acquired_at: float = 0.0
    """The monotonic time at which the latest attempt has asked for the lease."""
    final_report: Report | None = None
    """The report that `record_outcome` writes with the result."""
    attempt: _RunningAttempt | None = None
    cancelled_by: str = ""
    replaced_by: str = ""
    opened_ms: int = 0
    """Its `JobRecord.opened_ms`, as far as this message and its `Acquire` show."""
    has_used_values: bool = False
    """Whether the app has read or written a value here, which has restored those of the message."""
    failure: SendToDeadLetters | None = None
    """Why this sidecar has aborted the running attempt for good."""
    is_interrupted: bool = False
    """Whether `task` was cancelled because the job was."""
    children: set[ChildKey] | None = None
    """The children that the job has sent from this instance."""
    cancel_children_task: asyncio.Task[None] | None = None

    @property
    def key_name(self) -> str:
        return "" if self.key is None else self.key.name


@dataclass(slots=True, eq=False)
class _Command:
    """A command in a batch, which receives the store's reply."""

    job_id: str
    update: JobUpdate
    reply: JobReply | None = None


class JobTracker:
    """The layers `hold`, `watch` and `acquire`."""

    def __init__(self, context: InboundContext, placer: ResultPlacer) -> None:
        self._context = context
        self._placer = placer
        self._writer = JobWriter(context.store.jobs)
        self._clock = context.clock
        self._outages = context.outages
        identity = context.identity
        self._service = identity.service
        self._version = str(identity.version)
        self._instance = identity.instance
        self._holder_id = token_hex(4)
        """Identifies this process in the records of the jobs whose lease it has acquired."""
        self._jobs: dict[DeliveryHandle, TrackedJob] = {}
        self._leased_jobs: dict[tuple[str, str], TrackedJob] = {}
        """By caller and job ID. The record cannot tell two messages in one process apart."""
        self._waiting_since: dict[int, float] = {}
        """When each redelivered job that was turned away first arrived (monotonic seconds), by its fingerprint."""
        self.last_active_at = -math.inf
        """The approximate monotonic time at which a job was last in this instance."""
        self._tasks = BackgroundTasks()
        self._poller: asyncio.Task[None] | None = None
        self._updates = BatchedOperation(self._execute_batch, MAX_UPDATES_PER_WRITE, self._tasks)
        self._reads = BatchedOperation(self._execute_batch, MAX_UPDATES_PER_WRITE, self._tasks)
        self._new_children = BatchedOperation(self._confirm_children, MAX_UPDATES_PER_WRITE, self._tasks)

    async def close(self) -> None:
        await self._tasks.close()
        await self._writer.close()

    async def wait_until_written(self) -> None:
        await self._writer.wait_until_written()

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
            if job.lease_report is not None:
                released = replace(job.lease_report, state=JobState.QUEUED, lease_until_ms=_NO_LEASE)
                self._release_lease(job, replace(released, is_interrupted=self._is_being_drained(job)))

    def get(self, message: Message) -> TrackedJob | None:
        """Return the job of a message that has a record."""
        return self._jobs.get(message.handle)

    def get_key(self, message: Message) -> IdempotencyKey | None:
        """Return the idempotency key of a job that has one, and has a record."""
        job = self._jobs.get(message.handle)
        return None if job is None else job.key

    def _is_being_drained(self, job: TrackedJob) -> bool:
        """Return whether a drain is waiting for the job's attempt, and interrupts it if it takes too long."""
        return self._context.admission.is_draining and job.message.handle.is_active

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
                    self._context.metrics.count("result_not_stored")
                report = _with_result(report, stored or StoredResult())
            job.lease_report = None  # a renewal must not follow the outcome
            while not await self._try_write(message, report):  # noqa: ASYNC110 - only a write shows that Redis is back
                await asyncio.sleep(WRITE_RETRY_SECONDS)
        except asyncio.CancelledError:
            self._release_lease(job, report)  # the stopping sidecar tries once more
            raise
        self._release_lease(job, report=None)
        if result is not None:
            trace_result(self._context, message.source.topic, result)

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
        self._report_attempt(job, attempt)
        return attempt

    async def _reconsider_dead_letter(self, job: TrackedJob, attempt: Attempt) -> None:
        """Change the decision if the record shows that the message is a copy, or has just been cancelled."""
        message = job.message
        message.handle.activate()
        try:
            reply = await self._check(message, attempt.request)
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
            self._context.metrics.count("copy_dropped")
            attempt.decision = DropRequest()
        elif job.lease_report is None:
            await self._lease_without_attempt(job, attempt.request)

    async def _lease_without_attempt(self, job: TrackedJob, request: Request) -> None:
        """Take the lease of a job that fails without one. A cancellation would otherwise overtake its dead letter."""
        caller = job.message.sender.name
        self._leased_jobs[caller, request.id] = job
        job.lease_report = replace(self._build_acquire(job, request).to_report(), attempt=None, is_alone=False)
        with suppress(StoreUnavailableError):
            is_cancelled = await self._write(job.message, job.lease_report) is not None  # since the record was checked
            if is_cancelled:
                self._react(job, request, await self._check(job.message, request))

    def _mark_cancelled(self, job: TrackedJob, attempt: Attempt) -> None:
        self._context.metrics.count("cancelled")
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
        caller = message.sender.name
        leased_job = self._leased_jobs.setdefault((caller, request.id), job)
        if leased_job is not job:  # this process has another message of the same job
            return Attempt(request, _yield_to(leased_job, request))
        job.acquired_at = self._clock.monotonic()
        command = self._build_acquire(job, request)
        running = command.to_report()
        try:
            reply = await self._write(message, command)
        except asyncio.CancelledError:
            self._withdraw_acquire(job, running)
            raise
        except StoreUnavailableError:
            if self._writer.get(self._service, caller, request.id) is None:
                self._withdraw_acquire(job, running)
            else:  # the command was not sent, and the queued report of an earlier attempt must stay
                self._release_lease(job, report=None)
            raise
        if reply is None:  # the lease was granted as requested
            job.lease_report = running
            return await self._run(inner, message, job, has_predecessor=request.attempt > 1)
        if reply.decision is StartDecision.START:
            return await self._continue_from_record(
                inner, message, job, running, reply.record or JobRecord(attempt=request.attempt, waits=command.waits)
            )
        self._release_lease(job, report=None)
        if reply.decision is StartDecision.FULL:
            self._report_full_store()
            raise StoreFullError("Redis has no room for the job's outcome")
        refusal = self._react(job, request, reply)
        assert refusal is not None
        return self._turn_away(message, request, refusal)

    def _report_full_store(self) -> None:
        admission = self._context.admission
        if not admission.is_store_full:
            logger.warning("%s", describe_reasons([AdmissionReason.REDIS_FULL]))
        admission.on_store_full()

    def _withdraw_acquire(self, job: TrackedJob, running: Report) -> None:
        """Withdraw an `Acquire` that has got no reply. It may have been granted, and must not look like a crash."""
        message = job.message
        # After a redelivery, only the record may know the attempt number.
        last_attempt = None if message.handle.delivery.redelivered else message.request.attempt - 1
        self._release_lease(
            job, replace(running, state=JobState.QUEUED, lease_until_ms=_NO_LEASE, attempt=last_attempt)
        )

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
        decision = self._decide_after_crash(request, record.crashes) if record.crashes else None
        if record.interruptions >= MAX_INTERRUPTIONS:
            decision = SendToDeadLetters(dead_letters.INTERRUPTED, _INTERRUPTED_DETAIL)
        if decision is not None:
            job.lease_report = replace(running, attempt=max(1, record.attempt - 1))  # this attempt has not started
            return self._turn_away(message, request, decision)
        job.lease_report = replace(running, attempt=record.attempt)
        return await self._run(inner, replace(message, request=request), job, has_predecessor=True)

    async def _run(self, inner: Serve, message: Message, job: TrackedJob, *, has_predecessor: bool) -> Attempt:
        job.attempt = running = _RunningAttempt(message.request, has_predecessor)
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
        request = message.request
        refusal = self._react(job, request, await self._check(message, request))
        return None if refusal is None else self._turn_away(message, request, refusal)

    async def _check(self, message: Message, request: Request) -> JobReply:
        """Ask whether the message could start its job. Raises `StoreUnavailableError`."""
        job = self._jobs.get(message.handle)
        reply = await self._write(message, build_check(request, self._holder_id, "" if job is None else job.key_name))
        assert reply is not None
        return reply

    async def read_record(self, message: Message) -> JobRecord | None:
        """Return the record of a message's job, if it has one. Raises `StoreUnavailableError`."""
        return (await self._check(message, message.request)).record

    async def cancel_purged(self, inner: Serve, message: Message, purged_ms: int) -> Attempt:
        """Cancel a job whose message was purged, unless the message may be only a copy. `acquire` then decides."""
        job = self._jobs[message.handle]
        request = message.request
        reply = await self._check(message, request)
        record = reply.record
        if record is not None:
            is_other_submission = record.submission != request.durable_options.submission
            if record.replays > request.replays or (is_other_submission and not 0 < record.acquired_ms < purged_ms):
                return await inner(message)  # the job may have been restarted since the purge
        if (refusal := self._react(job, request, reply)) is not None:
            return self._turn_away(message, request, refusal)
        job.cancelled_by = CANCELLED_BY_PURGE
        return Attempt(request, CancelRequest())

    async def drop_finished(self, inner: Serve, message: Message) -> Attempt:
        """Keep the copy of a finished ordered job from blocking its key while it waits for a release that is gone."""
        turned_away = None
        if message.selector is not None and not message.selector.matches(self._context.identity.version):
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
        await self._try_write(message, replace(update, due_ms=due_ms, result_bytes=attempt.needed_bytes))

    def reset_misses(self, message: Message) -> None:
        """Record in the background that a job's message exists, so that its caller does not consider it lost."""
        self._reads.submit(message.sender.name, _build_read(message.request))

    def find_running(self, job_id: str) -> TrackedJob | None:
        return next(
            (job for job in self._leased_jobs.values() if job.message.request.id == job_id and job.lease_report), None
        )

    def on_progress(self, message_id: str, progress: Progress) -> None:
        """Record the progress of the running job with this ID, if there is one."""
        job = self.find_running(message_id)
        if job is not None and job.lease_report is not None:
            self._report(
                job, replace(job.lease_report, progress_percent=progress.percent, progress_message=progress.message)
            )

    def offer_checkpoint(self, job: TrackedJob, json_text: str) -> bool:
        """Return whether a checkpoint differs from the attempt's previous one, even if it cannot be stored."""
        assert job.attempt is not None
        is_new = json_text != job.attempt.last_offered
        job.attempt.last_offered = json_text
        return is_new

    def on_checkpoint_saved(self, job: TrackedJob, json_text: str, replaced_text: str) -> None:
        """Record whether the job has advanced, so that this also counts after a crash."""
        running = job.attempt
        assert running is not None
        if running.resumed_from is None:
            running.resumed_from = replaced_text
        running.has_new_checkpoint = json_text != running.resumed_from
        self._report_advance(job, running)

    def on_value_saved(self, job: TrackedJob) -> None:
        assert job.attempt is not None
        job.attempt.has_new_value = True
        self._report_advance(job, job.attempt)

    def _report_advance(self, job: TrackedJob, running: _RunningAttempt) -> None:
        if running.has_predecessor and job.lease_report and job.lease_report.has_advanced != running.has_advanced:
            excused = running.excused_request.durable_options.excused_failures
            self._report(job, replace(job.lease_report, has_advanced=running.has_advanced, excused_failures=excused))

    def add_child(self, job: TrackedJob, child: ChildKey) -> None:
        if job.children is None:
            job.children = set()
        job.children.add(child)
        if job.lease_report and not job.lease_report.has_children:
            self._report(job, replace(job.lease_report, has_children=True))

    async def confirm_child(self, job: TrackedJob, child: ChildKey) -> None:
        """Make sure that the job's cancellation reaches an accepted child, even if this process dies now."""
        with suppress(StoreUnavailableError):
            await self._new_children.submit(job, child)

    async def _confirm_children(self, job: TrackedJob, children: list[ChildKey]) -> None:
        """Cancel the children if the job is cancelled. A later cancellation finds them, because this writes `has_children`."""
        reply = await self._check(job.message, job.message.request)
        if reply.decision is StartDecision.CANCELLED:
            jobs = [JobRef(id=child.job_id, service=child.service, caller=self._service) for child in children]
            await cancel_jobs(self._context.store.jobs, jobs, CANCELLED_BY_CALLER)

    async def _cancel_children(self, job: TrackedJob) -> None:
        job_id = job.message.request.id
        children: list[tuple[str, str]] = sorted(job.children or ())
        try:
            await cancel_children(self._context.store.jobs, self._service, job_id, children, self._clock.mesh_ms())
        except StoreUnavailableError as error:
            logger.error("failed to cancel the children of job %s: %s; use `meshq jobs cancel`", job_id, error)

    def _turn_away(self, message: Message, request: Request, decision: DurableDecision) -> Attempt:
        """End an attempt before it has started.

        A redelivered job waits here for one lease period, and so keeps its position and its delivery count. It
        occupies the prefetch meanwhile, so the period does not start again if the job is requeued and comes back.
        """
        if not (isinstance(decision, RetryAfterDelay) and message.handle.delivery.redelivered):
            return Attempt(request, decision)
        waiting_since = self._waiting_since.setdefault(message.handle.fingerprint, message.received_at)
        if len(self._waiting_since) > MAX_REMEMBERED_WAITS:
            del self._waiting_since[next(iter(self._waiting_since))]
        has_time = self._clock.monotonic() < waiting_since + JOB_LEASE_MS / 1000
        is_immediate = decision.delay_seconds == 0
        is_brief = decision.delay_seconds <= JOB_LEASE_MS // 1000 + 1
        return Attempt(request, decision, retries_in_place=is_immediate or (has_time and is_brief))

    def _react(self, job: TrackedJob, request: Request, reply: JobReply) -> DurableDecision | None:
        """Return what to do with a message that the reply does not allow to start, or None if it does.

        If the job is cancelled, this also sets `job.cancelled_by` and starts to cancel the job's children.
        """
        leased_job = self._leased_jobs.get((job.message.sender.name, request.id))
        if leased_job is not None and leased_job is not job:
            return _yield_to(leased_job, request)
        decision = reply.decision
        record = reply.record or JobRecord()  # the caller can write a record that only the store can decode
        if decision is StartDecision.START:
            return RetryAfterDelay(request, delay_seconds=1) if self._may_have_unreported_holder(job, record) else None
        if decision in (StartDecision.CANCELLED, StartDecision.REPLACED):
            job.cancelled_by = record.cancelled_by or CANCELLED_BY_CALLER
            job.replaced_by = record.replaced_by
            if (record.has_children or job.children) and job.cancel_children_task is None:
                job.cancel_children_task = self._tasks.start(self._cancel_children(job), "cancel child jobs")
            return CancelRequest()
        has_succeeded = decision is StartDecision.FINISHED and record.state == JobState.SUCCEEDED
        if decision is StartDecision.DUPLICATE or (has_succeeded and job.key and not request.waiting_result):
            return Completion(_SUCCEEDED_PROBLEM)  # `duplicates` looks for the result
        if decision is StartDecision.FINISHED:
            self._context.metrics.count("copy_dropped")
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
        return record.lease_until_ms > 0 and record.holder != self._holder_id

    def _decide_after_crash(self, request: Request, lost_holders: int) -> DurableDecision | None:
        """Dead-letter a job whose holder died in its last attempt, or retry it as a poison candidate.

        Return None if the job may start.
        """
        if request.counted_attempts > self._context.get_retry_policy(request).attempts:
            detail = f"the instance died during the last of {request.attempt_number - 1} attempts: check its memory and disk limits"
            return SendToDeadLetters(dead_letters.DELIVERY_LIMIT, detail)
        if is_poison_candidate(request) or lost_holders < CRASHES_BEFORE_ISOLATION:
            return None
        return RetryAfterDelay(replace(request, crash_count=lost_holders), delay_seconds=0)

    # --- reports ------------------------------------------------------------------------------------------------------

    def _is_alone(self, request: Request) -> bool:
        """Return whether this job would be to blame if the instance died now."""
        admission = self._context.admission
        # Poison candidates run one at a time.
        return is_poison_candidate(request) or admission.slots.in_flight + len(admission.parked) <= 1

    def _build_acquire(self, job: TrackedJob, request: Request) -> Acquire:
        now_ms = self._clock.mesh_ms()
        return Acquire(
            created_ms=request.durable_options.accepted_ms,
            path=get_job_path(request.target),
            submission=request.durable_options.submission,
            replays=request.replays,
            major=get_topic_major(job.message.source.topic),
            key=job.key_name,
            unique=request.durable_options.unique,
            fresh_replay_ms=request.durable_options.fresh_replay_ms,
            instance=self._instance,
            version=self._version,
            holder=self._holder_id,
            acquired_ms=now_ms,
            lease_until_ms=now_ms + JOB_LEASE_MS,
            attempt=request.attempt,
            is_alone=self._is_alone(request),
            due_ms=get_due_ms(request),
            waits=request.durable_options.waits,
            may_take_over=not self._outages.may_lack_reports,
        )

    def _report_attempt(self, job: TrackedJob, attempt: Attempt) -> None:
        """Give up the lease of a job that continues, or prepare the report that `record_outcome` writes."""
        now_ms = self._clock.mesh_ms()
        report = job.lease_report
        if report is None:  # no lease was acquired, so the record keeps its attempt number
            report = replace(self._build_acquire(job, attempt.request).to_report(), attempt=None)
        status = None
        if attempt.outcome is not None:
            status = attempt.outcome.status or _NO_STATUS
        if attempt.child_waits:
            child_waits = encode_child_waits(attempt.child_waits, waiting_since=None, acquired_at=job.acquired_at)
            report = replace(report, child_waits=child_waits)
        released = replace(
            report, lease_until_ms=_NO_LEASE, status=status, is_interrupted=attempt.is_interrupted, finished_ms=now_ms
        )
        result_ttl_ms = get_result_ttl_ms(self._context, job.message.request)
        finished = replace(released, overrides_lease=True, result_ttl_ms=result_ttl_ms)
        match attempt.decision:
            case Completion(response):
                status = response.status if isinstance(response, HttpResponse) else status or _NO_STATUS
                succeeded = replace(finished, state=JobState.SUCCEEDED, status=status, cause="")
                if earlier := attempt.earlier_success:
                    succeeded = replace(succeeded, status=earlier.status, finished_ms=earlier.finished_ms)
                elif job.key and (attempt.outcome is not None or attempt.request.waiting_result):
                    succeeded = replace(succeeded, credentials_hash=hash_credentials(attempt.request.headers))
                job.final_report = _with_result(succeeded, attempt.stored or StoredResult())
            case SendToDeadLetters(reason) as failure:
                cause = _describe_cause(attempt.outcome)
                error = describe_job_error(failure)
                job.final_report = replace(finished, state=JobState.FAILED, reason=reason, cause=cause, error=error)
            case CancelRequest():  # the record keeps the time at which the cancellation took effect
                cancelled = replace(finished, state=JobState.CANCELLED, finished_ms=None)
                job.final_report = replace(cancelled, replaced_by=job.replaced_by, ended_by=job.cancelled_by)
            case RetryAfterDelay() | Forward() as move if job.lease_report is None and move.delay_seconds:
                self.reset_misses(job.message)  # the record does not show this delay
            case _ if job.lease_report is None:
                return  # this message has no lease to give up
            case DropRequest():  # its stored body was deleted when an earlier copy succeeded
                job.final_report = replace(finished, state=JobState.SUCCEEDED)
            case Forward(_, delay_seconds) if attempt.request.waiting_result:
                waiting = replace(released, limit=attempt.waits_for, result_bytes=attempt.needed_bytes, cause="")
                waiting = replace(waiting, next_attempt=attempt.request.attempt, due_ms=now_ms + delay_seconds * 1000)
                self._release_lease(job, replace(waiting, state=JobState.QUEUED))
            case RetryAfterDelay(retry, delay_seconds, wait=wait, is_deferral=is_deferral):
                released = replace(released, next_attempt=retry.attempt, deferrals=retry.durable_options.deferrals)
                due_ms = now_ms + delay_seconds * 1000
                cause = "" if is_deferral else _describe_cause(attempt.outcome)  # the SDK defers by raising
                retrying = replace(released, state=JobState.RETRYING, due_ms=due_ms, cause=cause)
                if wait is None and isinstance(attempt.outcome, HttpResponse):
                    retrying = replace(retrying, error=describe_response(attempt.outcome))
                self._release_lease(job, retrying if wait is None else _with_wait(retrying, wait, retry))
            case _:
                self._release_lease(
                    job, replace(released, state=JobState.QUEUED, cause=_describe_cause(attempt.outcome))
                )

    def _report(self, job: TrackedJob, report: Report) -> None:
        job.lease_report = report
        self._writer.put(self._service, job.message.sender.name, job.message.request.id, report)

    def _release_lease(self, job: TrackedJob, report: Report | None) -> None:
        """Forget this message's lease, and write `report`, if there is one, in the background."""
        if report is not None:
            self._report(job, report)
        job.lease_report = None
        key = (job.message.sender.name, job.message.request.id)
        if self._leased_jobs.get(key) is job:
            del self._leased_jobs[key]

    # --- commands -----------------------------------------------------------------------------------------------------

    async def _write(self, message: Message, update: JobUpdate) -> JobReply | None:
        """Send a command with those of other jobs, and return its reply, if any.

        Raises:
            StoreDataError: This release cannot read the job's record.
            StoreUnavailableError: The store is unavailable.
        """
        caller = message.sender.name
        command = _Command(message.request.id, update)
        if has_large_result(update):
            is_written = await self._execute_batch(caller, [command])
        else:
            size = len(update.result or b"") if isinstance(update, Report) else 0
            is_written = await self._updates.submit(caller, command, size)
        if not is_written:
            raise StoreUnavailableError("the job's record is unavailable")
        if command.reply is not None and (reason := command.reply.unreadable_reason):
            raise StoreDataError(reason)
        return command.reply

    async def _try_write(self, message: Message, update: JobUpdate) -> bool:
        try:
            await self._write(message, update)
        except StoreUnavailableError as error:
            if isinstance(error, StoreDataError):
                self._context.unreadable_data.add(message.request.id, str(error))
            return False
        return True

    async def _execute_batch(self, caller: str, batch: list[_Command]) -> bool:
        """Apply commands, and set their replies. Return False if the store is unavailable."""
        try:
            for commands in _split_at_repeated_jobs(batch):
                updates = {job_id: command.update for job_id, command in commands.items()}
                replies = await self._writer.write_now(self._service, caller, updates)
                for job_id, reply in replies.items():
                    commands[job_id].reply = reply
        except Exception as error:  # noqa: BLE001 - the jobs are not to blame, so they wait after any error
            self._outages.on_failure(error)
            return False
        return True

    # --- renewals and cancellations -----------------------------------------------------------------------------------

    async def _poll(self) -> None:
        while self._jobs:
            self.last_active_at = self._clock.monotonic()
            await asyncio.sleep(CANCELLATION_CHECK_SECONDS)
            self._renew_leases()
            await self._interrupt_cancelled_jobs()

    def _renew_leases(self) -> None:
        now_ms = self._clock.mesh_ms()
        admission = self._context.admission
        slots = {slot.message.handle: slot for slot in admission.list_running()}
        for job in self._leased_jobs.values():
            report = job.lease_report
            if report is None:
                continue
            is_alone = job.final_report is None and self._is_alone(job.message.request)
            is_due = report.lease_until_ms < now_ms + RENEW_BEFORE_EXPIRY_MS
            renewal = replace(report, is_alone=is_alone, is_interrupted=self._is_being_drained(job))
            if (slot := slots.get(job.message.handle)) is not None:
                child_waits = encode_child_waits(slot.child_waits, admission.get_waiting_since(slot), job.acquired_at)
                renewal = replace(renewal, child_waits=child_waits)
            if is_due or renewal != report:
                self._report(job, replace(renewal, lease_until_ms=now_ms + JOB_LEASE_MS))

    async def _interrupt_cancelled_jobs(self) -> None:
        # Skip the jobs that have just started or are about to, because `Acquire` reveals a cancellation.
        cutoff = self._clock.monotonic() - CANCELLATION_CHECK_SECONDS / 2
        jobs = [
            job
            for job in self._jobs.values()
            if job.message.received_at <= (cutoff if job.lease_report else cutoff - MAX_PREFETCH_SECONDS)
        ]
        reads = {job: _build_read(job.message.request) for job in jobs}
        await asyncio.gather(*[self._reads.submit(job.message.sender.name, read) for job, read in reads.items()])
        cancelled_jobs = [job for job, read in reads.items() if read.reply is not None]
        await asyncio.gather(*map(self._interrupt_if_cancelled, cancelled_jobs))

    async def _interrupt_if_cancelled(self, job: TrackedJob) -> None:
        """The cancellation does not apply to a message that would restart the job, or that another holder's precedes."""
        request = job.message.request
        with suppress(StoreUnavailableError):
            reply = await self._check(job.message, request)
            if job.message.handle in self._jobs and isinstance(self._react(job, request, reply), CancelRequest):
                self._interrupt(job, request)

    def _interrupt(self, job: TrackedJob, request: Request) -> None:
        """Abort the request to the app if the job is running, and otherwise end the job's wait."""
        handle = job.message.handle
        if handle.is_active:
            handle.abort()
            if job.lease_report is not None and self._context.app_client.is_cancelled(request.id):
                # The job keeps its slot until the app stops, but its outcome is already certain.
                self._report_attempt(job, Attempt(request, CancelRequest()))
                self._release_lease(job, job.final_report)
        elif job.task is not None and not job.task.cancelling():
            handle.activate()
            job.is_interrupted = job.task.cancel()


def _with_result(report: Report, stored: StoredResult) -> Report:
    if report.state is JobState.SUCCEEDED and stored.encoded is None and not stored.form:
        return replace(report, reason=RESULT_NOT_STORED)  # it is ignored if the job still has an earlier result
    return replace(report, result=stored.encoded, result_bytes=stored.charged_bytes, result_form=stored.form)


def _with_wait(report: Report, wait: Wait, timer: Request) -> Report:
    return replace(
        report,
        reason=WAITING_PREFIX + ",".join(wait.timeouts_ms),
        waits=timer.durable_options.waits,
        waiting_since_ms=wait.since_ms,
        waiting_until_ms=wait.until_ms,
        status=_NO_STATUS,
        cause="",
        excused_failures=0,
    )


def _is_early_wake(request: Request, leased_attempt: int) -> bool:
    """Return whether a message follows the attempt that has the lease, which is therefore about to give it up."""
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


def _split_at_repeated_jobs(batch: list[_Command]) -> list[dict[str, _Command]]:
    """Split a batch into writes that each have at most one command per job, because a job's copies can share a batch."""
    writes: list[dict[str, _Command]] = [{}]
    for command in batch:
        first_command = writes[-1].setdefault(command.job_id, command)
        if first_command is not command:
            writes.append({command.job_id: command})
    return writes


def _describe_cause(outcome: HttpResponse | RequestFailure | None) -> str | None:
    """Return the cause of a failure for the job's record, or None if the attempt has not reached the app.

    It omits the exception's message, which may hold user data: the calling service can read the record.
    """
    if outcome is None:
        return None
    cause = parse_cause(outcome.headers) if isinstance(outcome, HttpResponse) else None
    return "" if cause is None else truncate_middle(cause.summary, MAX_CAUSE_BYTES)


def _build_read(request: Request) -> _Command:
    return _Command(request.id, Read(created_ms=request.durable_options.accepted_ms))
