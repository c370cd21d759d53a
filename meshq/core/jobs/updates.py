"""The commands that change a `JobRecord`, and the store's replies (docs/internals/job-record.md).

A job normally gets an `Accept`, and then for each attempt an `Acquire` followed by `Report`s. The broker can deliver
several copies of a job's message, so `Acquire` takes a *lease* on the record, which keeps other copies from starting.
The process with the lease is the *holder*. A finished job is restarted by a dead-letter replay, or by a new
*submission*: the caller sends the job again with the same idempotency key.

`lease_until_ms` is 0 if there is no holder. A time in the past means that the holder has stopped renewing its lease.

Three parties write to a job's record: the caller's sidecar, the instance that holds its message, and anyone who cancels
it. Most commands are written in the background, so they can arrive in any order, and each can create the record.

The scripts in store/lua/job/ apply the commands. Times are in mesh time (Unix milliseconds). A field without a
description sets the record's field of the same name.
"""

from collections.abc import Mapping
from enum import Enum
from typing import NamedTuple

from msgspec import Struct

from meshq.core.delivery.idempotency import KEY_TTL_SECONDS
from meshq.core.delivery.retention import LARGE_RESPONSE_BYTES
from meshq.core.jobs.record import NO_MAJOR, NO_PERCENT, JobRecord, JobState
from meshq.core.protocol.message import Uniqueness

JOB_LEASE_MS = 10_000
"""How long the job of a dead holder waits. A lease is renewed after a third of this time."""
MAX_OUTAGE_SECONDS = 180.0
"""The longest Redis outage that permits and the leases on idempotency keys outlast."""
WAITING_WITHOUT_REDIS = "Jobs, redelivered ordered events and messages with an idempotency key wait until Redis is back"
"""The explanation for operators."""
SUCCESSOR_GRACE_MS = 5000
"""How long after a retry is due a copy of an earlier attempt's message is still kept from starting.

The retry's own message is preferred, because only it carries the app's latest retry state.
"""
CLOCK_TOLERANCE_MS = 1000
"""How far a caller's clock may lag behind the holder's.

A submission that is dated up to this long before a job's failure still counts as made after it, and restarts the job.
"""
ARRIVAL_MS = 60_000
"""How long after a job's submission or due time its message or its `Accept` may still be on the way."""
KEY_TTL_MS = round(KEY_TTL_SECONDS * 1000)
UNREADABLE_RECHECK_SECONDS = 16
"""How often a message that waits for unreadable data returns. It is a power of two, which needs only one delay queue."""
MAX_MISSES = 16
"""The number of `Miss` commands in a row that make a job unknown."""
MAX_POSTPONEMENT_MS = 600_000
"""A unique job is left to run if it was sent this long after the first of the waiting jobs that it has replaced.

A replacement joins the end of the queue, so steady submissions would otherwise keep the work from ever starting.
"""
MAX_POSTPONEMENT_DELAYS = 10
"""Raises `MAX_POSTPONEMENT_MS` to this multiple of a job's delay."""
MAX_REORDER_MS = 500
"""How far the clocks of two sidecars may differ. If they send unique jobs within this time, neither counts as earlier."""


class _Command(Struct, frozen=True, tag=str.lower, omit_defaults=True):
    """Lua receives a command as a table of its fields, with its name in `type`. Its metatable supplies the defaults."""


class _MessageCommand(_Command, frozen=True, kw_only=True):
    """A command whose writer has one of the job's messages. These fields come from that message."""

    created_ms: int = 0
    path: str = ""
    submission: str = ""
    replays: int = 0
    major: int = NO_MAJOR
    key: str = ""
    """The `IdempotencyKey.name`, if the job has an idempotency key."""
    unique: Uniqueness | None = None


class Accept(_MessageCommand, frozen=True, kw_only=True):
    """The caller has submitted the job, or an operator has replayed its dead letter."""

    is_unversioned: bool = False
    due_ms: int = 0
    labels: str = ""
    root: str = ""
    parent: str = ""
    fresh_replay_ms: int = 0
    """A replay that raises it deletes the job's output."""
    query: str = ""
    schedule: str = ""


class Replace(Accept, frozen=True, kw_only=True):
    """An `Accept` that also replaces the latest job with the same unique key. It must be alone in its write."""

    max_postponement_ms: int
    sender: str = ""


class Check(_MessageCommand, frozen=True, kw_only=True):
    """Asks whether a message could start its job, as `Acquire` does, but changes nothing."""

    holder: str = ""
    attempt: int
    waits: int = 0


class Acquire(_MessageCommand, frozen=True, kw_only=True):
    """An instance asks for the lease, to start an attempt."""

    instance: str
    version: str = ""
    holder: str
    acquired_ms: int
    lease_until_ms: int
    attempt: int
    """The attempt according to the message. The record may assign a higher number."""
    is_alone: bool = False
    due_ms: int = 0
    """As in the job's `Accept`, which may be late, or may have found no room."""
    waits: int = 0
    fresh_replay_ms: int = 0
    """As in `Accept`."""
    may_take_over: bool = True
    """False if another holder's lease may have expired only because of an outage."""

    def to_report(self) -> Report:
        """Return the report that this command's attempt is running."""
        return Report(
            state=JobState.RUNNING,
            created_ms=self.created_ms,
            path=self.path,
            submission=self.submission,
            replays=self.replays,
            major=self.major,
            key=self.key,
            instance=self.instance,
            version=self.version,
            holder=self.holder,
            acquired_ms=self.acquired_ms,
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
    acquired_ms: int = 0
    lease_until_ms: int = 0
    is_alone: bool = False
    is_interrupted: bool = False
    has_children: bool = False
    child_waits: str = ""
    attempt: int | None = None
    progress_percent: int | float = NO_PERCENT
    progress_message: str = ""
    status: int | None = None
    cause: str | None = None
    reason: str = ""
    error: str = ""
    finished_ms: int | None = None
    """When the attempt has ended, and with a final state also the job."""
    due_ms: int = 0
    limit: str = ""
    next_attempt: int | None = None
    deferrals: int | None = None
    excused_failures: int | None = None
    has_advanced: bool = False
    """Whether the attempt has saved a new checkpoint, which restarts the count of interruptions."""
    result: bytes | None = None
    """The encoded result. A success has one unless it has a `result_form`, and a failure if there is room."""
    result_bytes: int = 0
    result_form: str = ""
    result_ttl_ms: int = 0
    """How long a finished job's outcome is kept; 0 for the default retention."""
    credentials_hash: str = ""
    """Set if the app has completed a job with a `key`. The report then also stores that key's `KeySuccess`."""
    replaced_by: str = ""
    ended_by: str = ""
    waits: int | None = None
    """Set if the attempt has ended with a wait, which restarts the counts of crashes and interruptions."""
    waiting_since_ms: int = 0
    waiting_until_ms: int = 0


class Wake(_Command, frozen=True, kw_only=True):
    """The broker has a message for this attempt of a job that was waiting or in a backoff, so it is queued."""

    attempt: int


class Keep(_Command, frozen=True, kw_only=True):
    """A waiting parent needs the job's result, which is then guaranteed as if the job had just finished."""

    result_ttl_ms: int
    skips_charged: bool = False
    """Whether a result that uses quota is left as it is."""


class Discard(_Command, frozen=True):
    """The caller no longer needs the result of a job that has succeeded or failed."""


class Cancel(_Command, frozen=True, kw_only=True):
    """The caller or an operator requests a cancellation."""

    cancelled_by: str
    created_ms: int = 0
    """The job's creation time according to a listing. An operator's cancellation needs it to replace an unreadable record."""


class CancelChildren(_Command, frozen=True, kw_only=True):
    """Cancels a parent's present children in one history once their records are readable. It has the parent's ID."""

    cancelled_by: str


class Defer(_MessageCommand, frozen=True, kw_only=True):
    """A limit keeps the job from starting. It is repeated while the job waits, and so restores a lost record."""

    limit: str
    result_bytes: int = 0
    due_ms: int = 0
    attempt: int = 1
    """The attempt that the message is waiting to make."""
    labels: str = ""
    root: str = ""
    parent: str = ""


class Read(_Command, frozen=True):
    """The writer has the job's message. It only resets the misses, and reveals a cancellation."""

    created_ms: int


class Miss(_Command, frozen=True):
    """A sweep has found no trace of the job's message. If a sidecar has it, its next command resets the count."""


JobUpdate = Accept | Check | Acquire | Report | Wake | Keep | Discard | Cancel | CancelChildren | Defer | Read | Miss


def has_large_result(update: JobUpdate) -> bool:
    """Return whether a command would delay the others of its round trip, and should be written alone."""
    return isinstance(update, Report) and update.result is not None and len(update.result) > LARGE_RESPONSE_BYTES


class StartDecision(Enum):
    """Whether a message may start an attempt of its job. Only the scripts in store/lua/job/ decide that."""

    START = "start"
    ELSEWHERE = "elsewhere"  # another copy of the job's message is running, or waiting for its retry
    FINISHED = "finished"
    CANCELLED = "cancelled"
    DUPLICATE = (
        "duplicate"  # the record is unfinished or gone, but a job with the message's idempotency key has succeeded
    )
    REPLACED = "replaced"  # a later job with its unique key has started. The reply's record names it in `replaced_by`
    FULL = "full"  # the job could start, but Redis has no room for its outcome. Only an `Acquire` gets this
    UNREADABLE = "unreadable"  # this release cannot read the record, so the command has not been applied


class JobReply(NamedTuple):
    """The store's reply to a command.

    `Check` and `Cancel` always get one. An `Acquire` gets one unless it was granted exactly as requested. Any other
    command gets one only if the job is cancelled or being cancelled. The reply to a `Replace` is about the predecessor.
    `Discard` always gets the record as it was before, and so does `Keep` if the job is unfinished or uses quota.
    For an unreadable record, `Check`, `Cancel`, `Acquire`, `Report` and `Discard` get `UNREADABLE`, with an `UnreadableRecord`.
    So does the job of a `Replace` whose unique key has an unreadable entry.
    """

    record: JobRecord | None
    """The record after the command, if the job has one."""
    decision: StartDecision | None = None
    """Set for an `Acquire` and a `Check`."""

    @property
    def unreadable_reason(self) -> str:
        return self.record.error if self.record is not None and self.decision is StartDecision.UNREADABLE else ""


def list_cancelled_parents(replies: Mapping[str, JobReply], updates: Mapping[str, JobUpdate]) -> list[str]:
    """Return the IDs of the jobs with children that `updates` may have cancelled."""
    job_ids = []
    for job_id, (record, _) in replies.items():
        if record is None or not record.has_children or not record.is_cancelled:
            continue
        update = updates.get(job_id)  # None if the job was replaced
        # A running job's holder may have died, so a request to cancel it does not wait for that holder's report.
        if isinstance(update, Cancel) or (record.is_finished and isinstance(update, Report | None)):
            job_ids.append(job_id)
    return job_ids
