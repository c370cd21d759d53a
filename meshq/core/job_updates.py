"""The commands that change a `JobRecord`, and the rules by which the store applies them.

A job normally gets an `Accept`, and then for each attempt a `Claim` followed by `Report`s. The broker can deliver
several copies of a job's message, so a claim takes a *lease* on the record, which keeps other copies from starting. The
process with the lease is the *holder*. A finished job is *restarted* by a dead-letter replay, or by a new *submission*:
the caller sends the job again with the same idempotency key.

`lease_until_ms` is 0 if there is no holder. A time in the past means that the holder has stopped renewing its lease.

Three parties write to a job's record: the caller's sidecar, the instance that holds its message, and anyone who cancels
it. Most commands are written in the background, so they can arrive in any order, and each can create the record.

Redis runs the same rules in lua/store/update_jobs.lua, in functions of the same names. Times are in mesh time (Unix
milliseconds). A field without a description sets the record's field of the same name.
"""

from collections.abc import Mapping
from enum import Enum

from msgspec import Struct
from msgspec.structs import replace

from meshq.core.delivery.idempotency import KEY_TTL_SECONDS
from meshq.core.jobs import FINISHED_STATES, NO_MAJOR, NO_PERCENT, JobRecord, JobState, is_same_run

SUCCESSOR_GRACE_MS = 5000
"""How long after a retry is due a copy of an earlier attempt's message is still kept from starting.

The retry's own message is preferred, because only it carries the app's latest retry state.
"""
CLOCK_TOLERANCE_MS = 1000
"""How far a caller's clock may lag behind the holder's.

A submission that is dated up to this long before a job's failure still counts as made after it, and restarts the job.
"""
KEY_TTL_MS = round(KEY_TTL_SECONDS * 1000)
MAX_MISSES = 4
"""The number of `Miss` commands in a row that make a job unknown."""


class _Command(Struct, frozen=True, tag=str.lower):
    """Lua receives a command as a table of its fields, with its name in `type`."""


class _MessageCommand(_Command, frozen=True, kw_only=True):
    """A command whose writer has one of the job's messages. These fields come from that message."""

    created_ms: int = 0
    path: str = ""
    submission: str = ""
    replays: int = 0
    major: int = NO_MAJOR


class Accept(_MessageCommand, frozen=True, kw_only=True):
    """The caller has submitted the job, or an operator has replayed its dead letter."""

    is_unversioned: bool = False
    due_ms: int = 0
    labels: str = ""
    root: str = ""
    parent: str = ""


class Claim(_MessageCommand, frozen=True, kw_only=True):
    """An instance asks for the lease, to start an attempt."""

    instance: str
    version: str = ""
    holder: str
    claimed_ms: int
    lease_until_ms: int
    attempt: int
    """The attempt according to the message. The record may assign a higher number."""
    is_alone: bool = False

    def to_report(self) -> "Report":
        """Return the report that the claimed attempt is running."""
        return Report(
            state=JobState.RUNNING,
            created_ms=self.created_ms,
            path=self.path,
            submission=self.submission,
            replays=self.replays,
            major=self.major,
            instance=self.instance,
            version=self.version,
            holder=self.holder,
            claimed_ms=self.claimed_ms,
            lease_until_ms=self.lease_until_ms,
            attempt=self.attempt,
            is_alone=self.is_alone,
        )


class Report(_MessageCommand, frozen=True, kw_only=True):
    """The job is running, has returned to its queue, or has finished.

    Only a writer's latest report is written, so each is complete. None means that the writer does not know a value.
    """

    state: JobState
    overrides_lease: bool = False
    """Whether the report applies without the lease, because the writer is settling the job's message either way."""
    instance: str = ""
    version: str = ""
    holder: str = ""
    claimed_ms: int = 0
    lease_until_ms: int = 0
    is_alone: bool = False
    has_children: bool = False
    attempt: int | None = None
    progress_percent: int | float = NO_PERCENT
    progress_message: str = ""
    status: int | None = None
    cause: str | None = None
    reason: str = ""
    finished_ms: int | None = None
    due_ms: int = 0
    next_attempt: int | None = None
    deferrals: int | None = None


class Cancel(_Command, frozen=True, kw_only=True):
    """The caller or an operator requests a cancellation."""

    cancelled_by: str


class Defer(_MessageCommand, frozen=True, kw_only=True):
    """A limit keeps the job from starting. It is repeated while the job waits, and so restores a lost record."""

    limit: str
    due_ms: int = 0
    attempt: int = 1
    """The attempt that the message is waiting to make."""
    labels: str = ""
    root: str = ""
    parent: str = ""


class Read(_Command, frozen=True):
    """The writer has the job's message. Like any command, it returns the record of a job that is being cancelled."""


class Miss(_Command, frozen=True):
    """The job is in no queue. A sidecar may have its message, and that sidecar's next command resets the count."""


JobUpdate = Accept | Claim | Report | Cancel | Defer | Read | Miss


def apply_update(stored: JobRecord | None, update: JobUpdate, now_ms: int) -> JobRecord | None:
    """Return the record that results from a command, or None if the command does not apply."""
    found = None
    if stored is not None and stored.misses and not isinstance(update, Cancel | Miss):
        found = replace(stored, misses=0, state=JobState.QUEUED if stored.state == JobState.UNKNOWN else stored.state)
        stored = found
    match update:
        case Accept():
            record: JobRecord | None = _apply_accept(stored, update, now_ms)
        case Claim():
            record = _apply_claim(stored, update, now_ms)
        case Report():
            record = _apply_report(stored, update, now_ms)
        case Cancel():
            record = _apply_cancel(stored, update)
        case Defer():
            record = _apply_defer(stored, update, now_ms)
        case Read():
            record = None
        case Miss():
            record = _apply_miss(stored, now_ms)
    record = record or found
    if record is None:
        return None
    if record.cancelled_by and not record.lease_until_ms and not record.is_finished:  # there is no attempt to stop
        record = replace(record, state=JobState.CANCELLED)
    finished_ms = (record.finished_ms or now_ms) if record.is_finished else 0
    return replace(record, created_ms=record.created_ms or now_ms, finished_ms=finished_ms)


def is_noteworthy(record: JobRecord, update: JobUpdate) -> bool:
    """Return whether the store must send the resulting record back to the writer of `update`.

    Without a record, the writer assumes the usual case: the job is not being cancelled, and a claim was granted for the
    requested attempt, with no earlier crash.
    """
    if record.cancelled_by or record.state == JobState.CANCELLED or isinstance(update, Cancel):
        return True
    if not isinstance(update, Claim):
        return False
    is_granted = record.holder == update.holder and record.lease_until_ms == update.lease_until_ms
    return not is_granted or record.attempt != update.attempt or record.crashes > 0


def list_cancelled_parents(records: Mapping[str, JobRecord], updates: Mapping[str, JobUpdate]) -> list[str]:
    """Return the IDs of the jobs with children that `updates` may have cancelled, given the noteworthy records."""
    return [
        job_id
        for job_id, record in records.items()
        if record.has_children and record.state == JobState.CANCELLED and isinstance(updates[job_id], Cancel | Report)
    ]


# --- whether a job runs -----------------------------------------------------------------------------------------------


class StartDecision(Enum):
    """Whether an instance may start an attempt. Only a finished job's message may be dropped, so none can be lost."""

    START = "start"
    ELSEWHERE = "elsewhere"  # another copy of the job's message is running, or waiting for its retry
    FINISHED = "finished"
    CANCELLED = "cancelled"


def decide_start(stored: JobRecord | None, update: Claim | Report, attempt: int, now_ms: int) -> StartDecision:
    """Decide whether the writer of `update` may run its copy of the job's message, which is for attempt `attempt`."""
    if stored is None or _is_restart(stored, update, now_ms):
        return StartDecision.START
    if stored.state in (JobState.SUCCEEDED, JobState.FAILED):
        return StartDecision.FINISHED
    if stored.lease_until_ms > now_ms and stored.holder != update.holder:
        return StartDecision.ELSEWHERE
    if stored.cancelled_by or stored.state == JobState.CANCELLED:
        return StartDecision.CANCELLED
    if _awaits_retry(stored, attempt, now_ms):
        return StartDecision.ELSEWHERE
    return StartDecision.START


def _awaits_retry(stored: JobRecord, attempt: int, now_ms: int) -> bool:
    """Return whether a message for `attempt` is a copy that must give way to the message of a later attempt."""
    return attempt < stored.next_attempt and now_ms < stored.due_ms + SUCCESSOR_GRACE_MS


def _is_restart(stored: JobRecord, update: _MessageCommand, now_ms: int) -> bool:
    """Return whether the message is a replay, or a submission that was made after the job had finished."""
    # A dead letter can be replayed before its failure is recorded.
    is_idle = not (stored.is_finished or stored.cancelled_by) and stored.lease_until_ms <= now_ms
    if (stored.state == JobState.FAILED or is_idle) and update.replays > stored.replays:
        return True
    if not stored.is_finished or not _is_new_submission(stored, update):
        return False
    if stored.state == JobState.FAILED:
        tolerance_ms = CLOCK_TOLERANCE_MS if isinstance(update, Claim) else 0
        return update.replays > 0 or update.created_ms + tolerance_ms >= stored.finished_ms
    # After a success or a cancellation, submissions are duplicates until the idempotency key expires. The duplicate of
    # a success gets the stored response and makes no claim, so a claim shows that the key has already gone.
    if stored.state == JobState.SUCCEEDED and isinstance(update, Claim):
        return update.created_ms >= stored.finished_ms
    return update.created_ms >= stored.finished_ms + KEY_TTL_MS


def _is_new_submission(stored: JobRecord, update: _MessageCommand) -> bool:
    if not update.submission:
        return False
    if stored.state == JobState.SUCCEEDED:
        return update.submission != stored.submission
    return not is_same_run(update.submission, stored.submission)


def _reopen(record: JobRecord) -> JobRecord:
    return JobRecord(
        created_ms=record.created_ms,
        labels=record.labels,
        path=record.path,
        restarts=record.restarts + 1,
        has_children=record.has_children,
        root=record.root,
        parent=record.parent,
    )


# --- the commands -----------------------------------------------------------------------------------------------------


def _apply_accept(stored: JobRecord | None, accept: Accept, now_ms: int) -> JobRecord:
    if stored is None or _is_restart(stored, accept, now_ms):
        record = JobRecord(created_ms=accept.created_ms) if stored is None else _reopen(stored)
        state = JobState.SCHEDULED if accept.due_ms else JobState.QUEUED
        record = replace(
            record, state=state, due_ms=accept.due_ms, submission=accept.submission, replays=accept.replays
        )
        may_set_parent = True
    else:  # an instance was faster than the caller, or the job was submitted again
        record = stored
        if stored.lease_until_ms and _is_new_submission(stored, accept):
            record = replace(record, resubmitted_ms=max(stored.resubmitted_ms, accept.created_ms))
        may_set_parent = not stored.parent
    if record.major == NO_MAJOR:
        record = replace(record, major=accept.major)
    if accept.parent and may_set_parent:
        record = replace(record, root=accept.root, parent=accept.parent)
    return replace(
        record,
        labels=accept.labels or record.labels,
        path=accept.path or record.path,
        is_unversioned=accept.is_unversioned,
    )


def _apply_claim(stored: JobRecord | None, claim: Claim, now_ms: int) -> JobRecord | None:
    if decide_start(stored, claim, claim.attempt, now_ms) is not StartDecision.START:
        return None
    record = stored or JobRecord(created_ms=claim.created_ms)
    if stored is not None and _is_restart(stored, claim, now_ms):
        record = _reopen(stored)
    attempt = max(claim.attempt, record.next_attempt)
    crashes = record.crashes
    if crashes:  # a requeued message does not know of the attempts that they have cost
        attempt = max(attempt, record.attempt)
    has_holder_died = record.lease_until_ms != 0 and record.holder != claim.holder
    if has_holder_died:
        crashes += 1
        # The crash costs an attempt only if no other message can have caused it.
        attempt_after_crash = record.attempt + 1 if record.is_alone else record.attempt
        attempt = max(attempt, attempt_after_crash)
    return replace(
        _set_holder(record, claim),
        state=JobState.RUNNING,
        attempt=attempt,
        crashes=crashes,
        started_ms=claim.claimed_ms,
        progress_percent=NO_PERCENT,
        progress_message="",
        due_ms=0,
        reason="",
        resubmitted_ms=0,
    )


def _apply_report(stored: JobRecord | None, report: Report, now_ms: int) -> JobRecord | None:
    if stored is not None and _is_superseded(stored, report, now_ms):
        return None
    record = stored or JobRecord(created_ms=report.created_ms)
    record = replace(
        _set_holder(record, report),
        state=report.state,
        due_ms=report.due_ms,
        reason=report.reason,
        has_children=record.has_children or report.has_children,
        status=record.status if report.status is None else report.status,
        cause=record.cause if report.cause is None else report.cause,
        finished_ms=record.finished_ms if report.finished_ms is None else report.finished_ms,
        next_attempt=record.next_attempt if report.next_attempt is None else report.next_attempt,
        deferrals=record.deferrals if report.deferrals is None else report.deferrals,
    )
    if report.attempt is not None:
        record = replace(
            record,
            attempt=report.attempt,
            started_ms=report.claimed_ms,
            progress_percent=report.progress_percent,
            progress_message=report.progress_message,
        )
    # A caller can see the failure, and submit the job again, before this report is written.
    # A cancellation must also cover a slightly earlier submission, whose claim would restart the job.
    tolerance_ms = CLOCK_TOLERANCE_MS if record.cancelled_by and record.resubmitted_ms else 0
    is_resubmitted_since_end = 0 < record.finished_ms <= record.resubmitted_ms + tolerance_ms
    if report.state == JobState.FAILED and is_resubmitted_since_end:
        return replace(_reopen(record), cancelled_by=record.cancelled_by)
    if report.state in FINISHED_STATES:
        return replace(record, cancelled_by="", holder="", is_alone=False)
    return record


def _set_holder(record: JobRecord, update: Claim | Report) -> JobRecord:
    return replace(
        record,
        path=update.path or record.path,
        submission=update.submission,
        replays=update.replays,
        major=update.major,
        limit="",
        instance=update.instance,
        version=update.version or record.version,
        holder=update.holder,
        claimed_ms=update.claimed_ms,
        lease_until_ms=update.lease_until_ms,
        is_alone=update.is_alone,
    )


def _is_superseded(stored: JobRecord, report: Report, now_ms: int) -> bool:
    """Return whether a report must be ignored, because the record has a final outcome or another holder."""
    is_success_or_cancellation = report.state in (JobState.SUCCEEDED, JobState.CANCELLED)
    is_leased = stored.lease_until_ms > now_ms
    if stored.state == JobState.SUCCEEDED:  # the report is about a duplicate delivery
        return True
    if stored.state == JobState.CANCELLED:
        return not is_success_or_cancellation
    if not report.overrides_lease:
        if stored.state == JobState.FAILED and not _is_restart(stored, report, now_ms):
            return True  # a copy has started without a claim, and its retry may have been dropped already
        is_holder = stored.lease_until_ms > 0 and stored.holder == report.holder
        if not is_holder and (is_leased or report.state == JobState.QUEUED):
            return True  # only its holder may renew a valid lease, or return a job to its queue
    if is_success_or_cancellation or report.instance == stored.instance:
        return False
    # The previous holder can report after the next one: its write was delayed, or it has lost its broker connection.
    if report.claimed_ms == stored.claimed_ms:
        is_earlier = not report.lease_until_ms  # in a tie, the instance that has given up the lease counts as previous
    else:
        is_earlier = report.claimed_ms < stored.claimed_ms
    return is_earlier and (is_leased or stored.state == JobState.FAILED)


def _apply_cancel(stored: JobRecord | None, cancel: Cancel) -> JobRecord | None:
    record = stored or JobRecord()
    if record.is_finished:
        return None
    return replace(record, cancelled_by=cancel.cancelled_by)


def _apply_miss(stored: JobRecord | None, now_ms: int) -> JobRecord | None:
    if stored is None or stored.is_finished or max(stored.lease_until_ms, stored.due_ms) > now_ms:
        return None
    record = replace(stored, misses=stored.misses + 1)
    if record.misses < MAX_MISSES:
        return record
    return replace(record, state=JobState.UNKNOWN, lease_until_ms=0, limit="")


def _apply_defer(stored: JobRecord | None, defer: Defer, now_ms: int) -> JobRecord | None:
    record = stored or JobRecord(
        created_ms=defer.created_ms, submission=defer.submission, replays=defer.replays, attempt=defer.attempt - 1
    )
    is_copy = record.lease_until_ms > now_ms or _awaits_retry(record, defer.attempt, now_ms)
    is_unchanged = (record.limit, record.due_ms, record.major) == (defer.limit, defer.due_ms, defer.major)
    if record.is_finished or is_copy or is_unchanged:
        return None
    return replace(
        record,
        state=record.state if record.lease_until_ms else JobState.QUEUED,  # the next claim counts the crash
        limit=defer.limit,
        due_ms=defer.due_ms,
        major=defer.major,
        labels=record.labels or defer.labels,
        path=record.path or defer.path,
        root=record.root or defer.root,
        parent=record.parent or defer.parent,
    )
