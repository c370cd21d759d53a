"""Takes, renews and gives up the leases on the records of jobs.

Without a lease, two messages of one job could run at the same time on two instances. The instance that has it is the
job's *holder* for `JOB_LEASE_MS`. Each later write, a *report*, renews the lease, gives it up or records the outcome.
"""

from msgspec.structs import replace

from meshq.core.delivery.decisions import (
    CancelRequest,
    Completion,
    DropRequest,
    Forward,
    RetryAfterDelay,
    SendToDeadLetters,
    is_poison_candidate,
)
from meshq.core.delivery.principal import hash_credentials
from meshq.core.delivery.waits import Wait
from meshq.core.http.messages import HttpResponse, RequestFailure
from meshq.core.jobs.paths import get_job_path
from meshq.core.jobs.record import (
    RESULT_NOT_STORED,
    WAITING_PREFIX,
    JobState,
)
from meshq.core.jobs.results import StoredResult, describe_job_error, describe_response
from meshq.core.jobs.timeline import encode_child_waits
from meshq.core.jobs.updates import (
    JOB_LEASE_MS,
    Acquire,
    Report,
)
from meshq.core.names import get_topic_major
from meshq.core.protocol.cause import parse_cause, truncate_middle
from meshq.core.protocol.message import Request
from meshq.interfaces import Clock
from meshq.messaging.jobs.record_commands import get_due_ms
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.delivery.identity import InstanceIdentity
from meshq_sidecar.inbound.delivery.message import Attempt, Message
from meshq_sidecar.inbound.jobs.record_client import RecordClient
from meshq_sidecar.inbound.jobs.result_placer import get_result_ttl_ms
from meshq_sidecar.inbound.jobs.tracked_job import TrackedJob
from meshq_sidecar.inbound.redis_outages.outage_tracker import OutageTracker

RENEW_BEFORE_EXPIRY_MS = JOB_LEASE_MS * 2 // 3
MAX_CAUSE_BYTES = 100
_NO_LEASE = 0
"""The `lease_until_ms` with which a report gives up the record's lease."""
_NO_STATUS = 0
"""The `status` of an attempt that has produced no HTTP response."""


class JobLeases:
    """The leases that this process has."""

    def __init__(
        self,
        *,
        clock: Clock,
        identity: InstanceIdentity,
        admission: Admission,
        outages: OutageTracker,
        result_ttl_ms: int,
        records: RecordClient,
    ) -> None:
        self._clock = clock
        self._identity = identity
        self._admission = admission
        self._outages = outages
        self._result_ttl_ms = result_ttl_ms
        self._records = records
        self._version = str(identity.version)
        self._leased_jobs: dict[tuple[str, str], TrackedJob] = {}
        """By caller and job ID. The record cannot tell two messages in one process apart."""

    def find(self, message: Message) -> TrackedJob | None:
        """Return the job that has, or is acquiring, the lease that this message needs."""
        return self._leased_jobs.get((message.sender.name, message.request.id))

    def add(self, job: TrackedJob) -> None:
        self._leased_jobs[job.message.sender.name, job.message.request.id] = job

    def find_running(self, job_id: str) -> TrackedJob | None:
        return next(
            (job for job in self._leased_jobs.values() if job.message.request.id == job_id and job.lease_report), None
        )

    def build_acquire(self, job: TrackedJob, request: Request) -> Acquire:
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
            instance=self._identity.instance,
            version=self._version,
            holder=self._records.holder_id,
            acquired_ms=now_ms,
            lease_until_ms=now_ms + JOB_LEASE_MS,
            attempt=request.attempt,
            is_alone=self._is_alone(request),
            due_ms=get_due_ms(request),
            waits=request.durable_options.waits,
            may_take_over=not self._outages.may_lack_reports,
        )

    def withdraw_acquire(self, job: TrackedJob, running: Report) -> None:
        """Withdraw an `Acquire` that has got no reply. It may have been granted, and must not look like a crash."""
        message = job.message
        # After a redelivery, only the record may know the attempt number.
        last_attempt = None if message.handle.delivery.redelivered else message.request.attempt - 1
        self.release(job, replace(running, state=JobState.QUEUED, lease_until_ms=_NO_LEASE, attempt=last_attempt))

    def report(self, job: TrackedJob, report: Report) -> None:
        job.lease_report = report
        self._records.put(job.message, report)

    def release(self, job: TrackedJob, report: Report | None) -> None:
        """Forget this message's lease, and write `report`, if there is one, in the background."""
        if report is not None:
            self.report(job, report)
        job.lease_report = None
        key = (job.message.sender.name, job.message.request.id)
        if self._leased_jobs.get(key) is job:
            del self._leased_jobs[key]

    def release_unfinished(self, job: TrackedJob) -> None:
        """Give up the lease, if any, of a job whose message leaves this instance."""
        if job.lease_report is not None:
            released = replace(job.lease_report, state=JobState.QUEUED, lease_until_ms=_NO_LEASE)
            self.release(job, replace(released, is_interrupted=self._is_being_drained(job)))

    def report_attempt(self, job: TrackedJob, attempt: Attempt) -> None:
        """Give up the lease of a job that continues, or prepare the report that `record_outcome` writes."""
        now_ms = self._clock.mesh_ms()
        report = job.lease_report
        if report is None:  # no lease was acquired, so the record keeps its attempt number
            report = replace(self.build_acquire(job, attempt.request).to_report(), attempt=None)
        status = None
        if attempt.outcome is not None:
            status = attempt.outcome.status or _NO_STATUS
        if attempt.child_waits:
            child_waits = encode_child_waits(attempt.child_waits, waiting_since=None, acquired_at=job.acquired_at)
            report = replace(report, child_waits=child_waits)
        released = replace(
            report, lease_until_ms=_NO_LEASE, status=status, is_interrupted=attempt.is_interrupted, finished_ms=now_ms
        )
        result_ttl_ms = get_result_ttl_ms(self._result_ttl_ms, job.message.request)
        finished = replace(released, overrides_lease=True, result_ttl_ms=result_ttl_ms)
        match attempt.decision:
            case Completion(response):
                status = response.status if isinstance(response, HttpResponse) else status or _NO_STATUS
                succeeded = replace(finished, state=JobState.SUCCEEDED, status=status, cause="")
                if earlier := attempt.earlier_success:
                    succeeded = replace(succeeded, status=earlier.status, finished_ms=earlier.finished_ms)
                elif job.key and (attempt.outcome is not None or attempt.request.waiting_result):
                    succeeded = replace(succeeded, credentials_hash=hash_credentials(attempt.request.headers))
                job.final_report = with_result(succeeded, attempt.stored or StoredResult())
            case SendToDeadLetters(reason) as failure:
                cause = _describe_cause(attempt.outcome)
                error = describe_job_error(failure)
                job.final_report = replace(finished, state=JobState.FAILED, reason=reason, cause=cause, error=error)
            case CancelRequest():  # the record keeps the time at which the cancellation took effect
                cancelled = replace(finished, state=JobState.CANCELLED, finished_ms=None)
                job.final_report = replace(cancelled, replaced_by=job.replaced_by, ended_by=job.cancelled_by)
            case RetryAfterDelay() | Forward() as move if job.lease_report is None and move.delay_seconds:
                self._records.reset_misses(job.message)  # the record does not show this delay
            case _ if job.lease_report is None:
                return  # this message has no lease to give up
            case DropRequest():  # its stored body was deleted when an earlier copy succeeded
                job.final_report = replace(finished, state=JobState.SUCCEEDED)
            case Forward(_, delay_seconds) if attempt.request.waiting_result:
                waiting = replace(released, limit=attempt.waits_for, result_bytes=attempt.needed_bytes, cause="")
                waiting = replace(waiting, next_attempt=attempt.request.attempt, due_ms=now_ms + delay_seconds * 1000)
                self.release(job, replace(waiting, state=JobState.QUEUED))
            case RetryAfterDelay(retry, delay_seconds, wait=wait, is_deferral=is_deferral):
                released = replace(released, next_attempt=retry.attempt, deferrals=retry.durable_options.deferrals)
                due_ms = now_ms + delay_seconds * 1000
                cause = "" if is_deferral else _describe_cause(attempt.outcome)  # the SDK defers by raising
                retrying = replace(released, state=JobState.RETRYING, due_ms=due_ms, cause=cause)
                if wait is None and isinstance(attempt.outcome, HttpResponse):
                    retrying = replace(retrying, error=describe_response(attempt.outcome))
                self.release(job, retrying if wait is None else _with_wait(retrying, wait, retry))
            case _:
                self.release(job, replace(released, state=JobState.QUEUED, cause=_describe_cause(attempt.outcome)))

    def renew(self) -> None:
        now_ms = self._clock.mesh_ms()
        admission = self._admission
        slots = {slot.message.handle: slot for slot in admission.job_line.list_running()}
        for job in self._leased_jobs.values():
            report = job.lease_report
            if report is None:
                continue
            is_alone = job.final_report is None and self._is_alone(job.message.request)
            is_due = report.lease_until_ms < now_ms + RENEW_BEFORE_EXPIRY_MS
            renewal = replace(report, is_alone=is_alone, is_interrupted=self._is_being_drained(job))
            if (slot := slots.get(job.message.handle)) is not None:
                child_waits = encode_child_waits(
                    slot.child_waits, admission.job_line.get_waiting_since(slot), job.acquired_at
                )
                renewal = replace(renewal, child_waits=child_waits)
            if is_due or renewal != report:
                self.report(job, replace(renewal, lease_until_ms=now_ms + JOB_LEASE_MS))

    def _is_alone(self, request: Request) -> bool:
        """Return whether this job would be to blame if the instance died now."""
        admission = self._admission
        # Poison candidates run one at a time.
        return is_poison_candidate(request) or admission.slots.in_flight + len(admission.job_line.parked) <= 1

    def _is_being_drained(self, job: TrackedJob) -> bool:
        """Return whether a drain is waiting for the job's attempt, and interrupts it if it takes too long."""
        return self._admission.is_draining and job.message.handle.is_active


def with_result(report: Report, stored: StoredResult) -> Report:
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


def _describe_cause(outcome: HttpResponse | RequestFailure | None) -> str | None:
    """Return the cause of a failure for the job's record, or None if the attempt has not reached the app.

    It omits the exception's message, which may hold user data: the calling service can read the record.
    """
    if outcome is None:
        return None
    cause = parse_cause(outcome.headers) if isinstance(outcome, HttpResponse) else None
    return "" if cause is None else truncate_middle(cause.summary, MAX_CAUSE_BYTES)
