"""The state of a job, which is a durable call as its caller and the operators see it (docs/concepts/jobs.md).

Each job has one `JobRecord` in the store. Three parties change it, each with a `JobUpdate`: the caller's sidecar, which
accepts the job; the instance that holds its message; and whoever requests its cancellation. Updates are written in the
background and can arrive in any order, so `merge_update` decides which of them apply.
"""

import re
from collections.abc import Iterable, Mapping
from enum import Enum, StrEnum
from typing import Any, NamedTuple

from meshq.core.delivery.idempotency import KEY_TTL_SECONDS
from meshq.core.names import get_namespace
from meshq.core.protocol.message import Request
from meshq.core.registry.views import format_unix_ms

MAX_PATH_LENGTH = 200
"""The number of characters of a job's path that are recorded."""
MAX_PROGRESS_MESSAGE_LENGTH = 200
"""The number of characters of a progress message that are recorded."""
MAX_JOBS_PER_PAGE = 1000
"""The largest page of jobs that the control API returns."""

CANCELLED_BY_CALLER = "caller"
CANCELLED_BY_OPERATOR = "operator"


class JobState(StrEnum):
    """The state of a job."""

    SCHEDULED = "scheduled"
    QUEUED = "queued"
    RUNNING = "running"
    RETRYING = "retrying"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"


FINISHED_STATES = frozenset((JobState.SUCCEEDED, JobState.FAILED, JobState.CANCELLED))
UNFINISHED_STATES = frozenset(JobState) - FINISHED_STATES


class JobRecord(NamedTuple):
    """The stored state of a job. Times are in mesh time (Unix milliseconds), and 0 if they do not apply.

    The Redis store depends on the order of the fields (update_jobs.lua and scan_jobs.lua in lua/store/).
    """

    state: str = JobState.QUEUED
    """The state that was last reported. `get_state` returns the current one."""
    instance: str = ""
    """The instance that last claimed the job."""
    lease_until_ms: int = 0
    """Nonzero while `instance` runs the job or publishes its outcome. The instance renews this time."""
    cancelled_by: str = ""
    """Who requested a cancellation that no instance has carried out yet."""
    attempt: int = 0
    """The number of the latest attempt that has started."""
    created_ms: int = 0
    finished_ms: int = 0
    labels: str = ""
    """The labels, as returned by `meshq.core.labels.parse_labels`."""
    path: str = ""
    """The request path. The query is omitted, because it may contain secrets."""
    version: str = ""
    """The version of `instance`."""
    started_ms: int = 0
    """When the latest attempt started."""
    due_ms: int = 0
    """When a scheduled job or a retry is due."""
    status: int = 0
    """The HTTP status with which the latest finished attempt ended; 0 if the app did not respond."""
    reason: str = ""
    """The dead-letter reason of a failed job."""
    progress: list[Any] | int = 0
    """The latest attempt's progress as [percent or -1, message]; 0 if it has reported none."""
    replays: int = 0
    """How often the job was replayed from the dead-letter queue."""
    received_ms: int = 0
    """When `instance` claimed the job, which orders the reports of successive holders."""
    holder: str = ""
    """The process that has the lease. An instance's name can outlive its process."""
    submission: str = ""
    """The `Request.submission` of the message that was last claimed."""
    is_alone: bool = False
    """Whether no other message could be blamed if the holder died now."""
    next_attempt: int = 0
    """The lowest number that the next attempt can have, whichever copy of the message makes it."""
    crashes: int = 0
    """How many starts have ended with the holder's death."""
    cause: str = ""
    """The type and location of the latest attempt's exception."""
    restarts: int = 0
    """How often a replay or a new submission has reopened the finished job."""
    resubmitted_ms: int = 0
    """When another submission was made during the latest lease. A caller can see a failure before the record does."""
    deferrals: int = 0
    """How many of the attempts before `next_attempt` were deferred."""
    has_children: bool = False
    """Whether any attempt has sent a child job."""
    limit: str = ""
    """The limit that has deferred the job since its latest attempt."""
    root: str = ""
    """The ID of a child's top-level ancestor."""
    parent: str = ""
    """The ID of a child's parent. It is the last field, where a scan can test it without decoding the record."""

    @property
    def is_reopened(self) -> bool:
        """Whether a failure that the caller has stored may be outdated."""
        return bool(self.replays or self.restarts or self.resubmitted_ms)

    @property
    def is_finished(self) -> bool:
        return self.state in FINISHED_STATES

    def is_stale(self, now_ms: int) -> bool:
        """Return whether the instance that held the job has stopped reporting.

        The broker has then requeued the message, unless the instance finished it at the last moment or has only lost
        its connection to the store.
        """
        return 0 < self.lease_until_ms < now_ms

    def get_state(self, now_ms: int) -> JobState:
        """Return the state at the mesh time `now_ms`. lua/store/scan_jobs.lua implements the same rule."""
        if (self.state == JobState.SCHEDULED and self.due_ms <= now_ms) or (
            self.state == JobState.RUNNING and self.is_stale(now_ms)
        ):
            return JobState.QUEUED
        return JobState(self.state)

    def describe_progress(self) -> dict[str, Any] | None:
        """Return the progress as `{"percent", "message"}` with the fields that the app reported, or None."""
        if isinstance(self.progress, int):
            return None
        percent, message = self.progress
        return ({"percent": percent} if percent >= 0 else {}) | ({"message": message} if message else {})

    def describe(self, now_ms: int) -> dict[str, Any]:
        """Return the JSON fields that the status URL and the operators' listings share."""
        state = self.get_state(now_ms)
        fields: dict[str, Any] = {
            "state": state.value,
            "attempt": self.attempt,
            "instance": self.instance if self.attempt and state is not JobState.QUEUED else None,
            "progress": self.describe_progress(),
        }
        if state is JobState.RETRYING:
            fields["lastStatus"] = self.status or None
        if self.cause:
            fields["lastError"] = self.cause
        if self.limit and state is JobState.QUEUED:
            fields["limit"] = self.limit
        if self.due_ms and (state in (JobState.SCHEDULED, JobState.RETRYING) or "limit" in fields):
            fields["nextAt"] = format_unix_ms(self.due_ms)
        if self.cancelled_by and not self.is_finished:
            fields["cancelRequested"] = True
        return fields


class JobUpdate(NamedTuple):
    """A change to a `JobRecord`, with the same fields. None leaves a field unchanged.

    An update with a `state` is an instance's report if it has an `instance`, and otherwise the caller's acceptance.
    The state `CLAIM` asks to start an attempt. A dead-letter replay is reported like an acceptance.
    An update without a `state` requests a cancellation if it has `cancelled_by`, reports a deferral if it has `limit`,
    and otherwise changes nothing.
    """

    state: str | None = None
    instance: str | None = None
    lease_until_ms: int | None = None
    cancelled_by: str | None = None
    attempt: int | None = None
    created_ms: int | None = None
    finished_ms: int | None = None
    labels: str | None = None
    path: str | None = None
    version: str | None = None
    started_ms: int | None = None
    due_ms: int | None = None
    status: int | None = None
    reason: str | None = None
    progress: list[Any] | int | None = None
    replays: int | None = None
    received_ms: int | None = None
    holder: str | None = None
    submission: str | None = None
    is_alone: bool | None = None
    next_attempt: int | None = None
    crashes: int | None = None
    cause: str | None = None
    restarts: int | None = None
    resubmitted_ms: int | None = None
    deferrals: int | None = None
    has_children: bool | None = None
    limit: str | None = None
    root: str | None = None
    parent: str | None = None


CLAIM = "claim"
RUN_DIGITS = 16

SUCCESSOR_GRACE_MS = 5000
"""How long after a retry is due an outdated copy still yields to the retry's own message, which has the retry state."""

CLOCK_TOLERANCE_MS = 1000
"""How far a caller's mesh time may lag, without its reaction to a failure being dropped as an earlier submission."""


class ClaimDecision(Enum):
    """Whether an instance may start an attempt. Only a finished job's message may be dropped, so none can be lost."""

    START = "start"
    ELSEWHERE = "elsewhere"  # another message stands for the job: it is running, or waiting for its retry
    FINISHED = "finished"
    CANCELLED = "cancelled"


def decide_claim(stored: JobRecord | None, claim: JobUpdate, now_ms: int) -> ClaimDecision:
    """The state table that decides whether a job runs. lua/store/update_jobs.lua implements the same rules."""
    if stored is None or _is_restart(stored, claim, now_ms):
        return ClaimDecision.START
    if stored.state in (JobState.SUCCEEDED, JobState.FAILED):
        return ClaimDecision.FINISHED
    if stored.lease_until_ms > now_ms and stored.holder != claim.holder:
        return ClaimDecision.ELSEWHERE
    if stored.cancelled_by or stored.state == JobState.CANCELLED:
        return ClaimDecision.CANCELLED
    if (claim.attempt or 0) < stored.next_attempt and now_ms < stored.due_ms + SUCCESSOR_GRACE_MS:
        return ClaimDecision.ELSEWHERE
    return ClaimDecision.START


def _is_restart(stored: JobRecord, update: JobUpdate, now_ms: int) -> bool:
    """Return whether a claim or an acceptance is for a replay, or for a submission made after the job had finished."""
    # A dead letter can be replayed before its failure is recorded.
    is_idle = not (stored.is_finished or stored.cancelled_by) and stored.lease_until_ms <= now_ms
    if (stored.state == JobState.FAILED or is_idle) and (update.replays or 0) > stored.replays:
        return True
    if not stored.is_finished or not _is_new_submission(stored, update):
        return False
    elapsed_ms = (update.created_ms or 0) - stored.finished_ms
    if stored.state == JobState.FAILED:
        return bool(update.replays) or elapsed_ms >= (-CLOCK_TOLERANCE_MS if update.state == CLAIM else 0)
    # A success or a cancellation covers later submissions while the key lasts. After a success, they get the stored
    # response, so a claim shows that the key is gone.
    return elapsed_ms >= (0 if (stored.state, update.state) == (JobState.SUCCEEDED, CLAIM) else KEY_TTL_SECONDS * 1000)


def _is_new_submission(stored: JobRecord, update: JobUpdate) -> bool:
    if stored.state == JobState.SUCCEEDED or not update.submission:
        return update.submission not in (None, "", stored.submission)
    return not is_same_run(update.submission, stored.submission)


def is_same_run(submission: str, other: str) -> bool:
    """Return whether two submissions of a job share a failure: they are equal, or come from one run of its parent."""
    return submission[:RUN_DIGITS] == other[:RUN_DIGITS]


def _reopen(record: JobRecord) -> JobRecord:
    return JobRecord(
        created_ms=record.created_ms, labels=record.labels, path=record.path, restarts=record.restarts + 1,
        has_children=record.has_children, root=record.root, parent=record.parent,
    )  # fmt: skip


def _apply_claim(stored: JobRecord, claim: JobUpdate) -> JobUpdate:
    has_crashed = stored.lease_until_ms > 0 and stored.holder != claim.holder
    attempt = max(claim.attempt or 0, stored.next_attempt, stored.attempt + stored.is_alone if has_crashed else 0)
    return claim._replace(
        state=JobState.RUNNING, attempt=attempt, crashes=stored.crashes + has_crashed, resubmitted_ms=0, limit=""
    )


def is_noteworthy(record: JobRecord, update: JobUpdate) -> bool:
    """Return whether the writer of `update` needs the resulting record, because it is not what the writer expects."""
    if record.cancelled_by or record.state == JobState.CANCELLED or update.cancelled_by:
        return True
    granted = record.holder, record.lease_until_ms, record.attempt, record.crashes
    return update.state == CLAIM and granted != (update.holder, update.lease_until_ms, update.attempt, 0)


def merge_update(stored: JobRecord | None, update: JobUpdate, now_ms: int) -> JobRecord | None:
    """Return the record that results from an update, or None if the update does not apply.

    lua/store/update_jobs.lua implements the same rules.
    """
    if update.state is None:
        if not (update.cancelled_by or update.limit) or (stored is not None and stored.is_finished):
            return None
        if update.limit and not (stored is not None and stored.lease_until_ms):
            update = update._replace(state=JobState.QUEUED)
    elif (
        stored is not None
        and (update.state == CLAIM or update.instance is None)
        and _is_restart(stored, update, now_ms)
    ):
        stored = _reopen(stored)
        update = _apply_claim(stored, update) if update.state == CLAIM else update
    elif update.state == CLAIM:
        if decide_claim(stored, update, now_ms) is not ClaimDecision.START:
            return None
        update = update._replace(state=JobState.RUNNING) if stored is None else _apply_claim(stored, update)
    elif stored is not None:
        if update.instance is None:  # an instance was faster than the caller, or the job was submitted again
            if stored.lease_until_ms and _is_new_submission(stored, update):
                stored = stored._replace(resubmitted_ms=max(stored.resubmitted_ms, update.created_ms or 0))
            return stored._replace(
                labels=update.labels or stored.labels,
                path=update.path or stored.path,
                root=stored.root or update.root or "",
                parent=stored.parent or update.parent or "",
            )
        if _is_superseded(stored, update, now_ms):
            return None
    record = JobRecord(*(old if new is None else new for old, new in zip(stored or JobRecord(), update, strict=True)))  # type: ignore[arg-type]
    if stored is not None and record.state == JobState.FAILED and 0 < record.finished_ms <= record.resubmitted_ms:
        record = _reopen(record)._replace(cancelled_by=stored.cancelled_by)
    if record.cancelled_by and not record.lease_until_ms and not record.is_finished:
        record = record._replace(state=JobState.CANCELLED)
    return record._replace(
        created_ms=(stored or record).created_ms or now_ms,
        finished_ms=(record.finished_ms or now_ms) if record.is_finished else 0,
    )


def _is_superseded(stored: JobRecord, report: JobUpdate, now_ms: int) -> bool:
    if stored.state == JobState.SUCCEEDED:  # the report is about a duplicate delivery
        return True
    if stored.state == JobState.CANCELLED:
        return report.state not in (JobState.CANCELLED, JobState.SUCCEEDED)
    if stored.state == JobState.FAILED and report.holder and not _is_restart(stored, report, now_ms):
        return True  # a copy has started without a claim, and its retry may have been dropped already
    if report.holder:  # only its holder may renew a valid lease, or return a job to its queue
        has_lease = stored.lease_until_ms > 0 and stored.holder == report.holder
        if not has_lease and (report.state == JobState.QUEUED or stored.lease_until_ms > now_ms):
            return True
    if report.instance == stored.instance or report.state in (JobState.SUCCEEDED, JobState.CANCELLED):
        return False
    # The previous holder can report after the next one: its write was delayed, or it has lost its broker connection.
    received_ms = report.received_ms or 0
    is_earlier = received_ms < stored.received_ms or (received_ms == stored.received_ms and not report.lease_until_ms)
    return is_earlier and (stored.lease_until_ms > now_ms or stored.state == JobState.FAILED)


def derive_child_submission(parent: Request, submission: str) -> str:
    """Return the `Request.submission` of a child job with an idempotency key, given its random one.

    Its first digits are the same in all of the parent's attempts, so a retry gets the child's outcome, even a failure.
    A replay of the parent changes them, and so restarts a failed child.
    """
    from hashlib import blake2s  # imported late: it loads OpenSSL

    run = blake2s(f"{parent.id} {parent.submission} {parent.replays}".encode()).hexdigest()
    return run[:RUN_DIGITS] + submission[RUN_DIGITS:]


def get_job_path(target: bytes) -> str:
    """Return the part of a request target that is recorded as `JobRecord.path`."""
    return target.partition(b"?")[0][:MAX_PATH_LENGTH].decode("latin-1")


_CONTROL_CHARACTERS = re.compile("[\x00-\x1f\x7f-\x9f\ud800-\udfff]")


def parse_progress(body: object) -> list[Any]:
    """Convert the decoded JSON body of a progress report to `JobRecord.progress`.

    Raises:
        ValueError: The body is invalid.
    """
    if not isinstance(body, dict) or not body or not body.keys() <= {"percent", "message"}:
        raise ValueError('the body must be a JSON object with "percent", "message" or both')
    percent = body.get("percent")
    message = body.get("message")
    if percent is not None and (type(percent) not in (int, float) or not 0 <= percent <= 100):
        raise ValueError('"percent" must be a number from 0 to 100')
    if message is not None and not isinstance(message, str):
        raise ValueError('"message" must be a string')
    text = _CONTROL_CHARACTERS.sub(" ", (message or "")[:MAX_PROGRESS_MESSAGE_LENGTH])  # terminals display it
    return [-1 if percent is None else percent, text]


class Job(NamedTuple):
    """A job in a listing."""

    id: str
    service: str
    caller: str
    record: JobRecord

    @property
    def cursor(self) -> str:
        """A string that sorts jobs by creation time, for `JobQuery.before`."""
        return f"{self.record.created_ms:013d}{self.id}"


class JobQuery(NamedTuple):
    """The filters of a job listing. An empty filter matches every job."""

    service: str = ""
    states: frozenset[JobState] = frozenset()
    labels: Mapping[str, str] = {}
    since_ms: int = 0
    """The earliest creation time, in mesh time."""
    before: str = ""
    """The `Job.cursor` of the last job on the previous page."""
    id_prefix: str = ""
    limit: int = 50
    namespace: str = ""
    """The namespace of the service that the jobs were sent to."""
    caller: str = ""
    parent: str = ""
    root: str = ""
    is_child: bool | None = None

    def matches_history(self, service: str, caller: str) -> bool:
        return (
            self.service in ("", service)
            and self.namespace in ("", get_namespace(service))
            and self.caller in ("", caller)
        )

    @property
    def label_patterns(self) -> list[str]:
        """The substrings that `JobRecord.labels` must contain."""
        return [f",{name}={value}," for name, value in self.labels.items()]

    def matches(self, job: Job, now_ms: int) -> bool:
        """Return whether a job passes all filters at the mesh time `now_ms`."""
        record = job.record
        return (
            (not self.states or record.get_state(now_ms) in self.states)
            and self.matches_history(job.service, job.caller)
            and self.parent in ("", record.parent)
            and self.root in ("", record.root)
            and self.is_child in (None, bool(record.parent))
            and record.created_ms >= self.since_ms
            and job.id.startswith(self.id_prefix)
            and (not self.before or job.cursor < self.before)
            and all(pattern in record.labels for pattern in self.label_patterns)
        )


class HistoryGaps(NamedTuple):
    """The creation times up to which a history lacks jobs, in mesh time; 0 if it lacks none."""

    evicted_ms: int = 0
    """Finished jobs were evicted to make room."""
    missed_ms: int = 0
    """Updates were not recorded, because the history was full of unfinished jobs or the store was unavailable."""


class JobListing(NamedTuple):
    """One page of the job history."""

    jobs: list[Job]
    """The matching jobs, newest first."""
    gaps: HistoryGaps
    """The gaps that may affect this page."""


def build_listing(query: JobQuery, jobs: Iterable[Job], gaps: Iterable[HistoryGaps]) -> JobListing:
    """Build a page from matching jobs in any order, and from the gaps of the histories that were searched."""
    page = sorted(jobs, key=lambda job: job.cursor, reverse=True)[: query.limit]
    oldest_ms = page[-1].record.created_ms if len(page) == query.limit else query.since_ms
    evicted_ms, missed_ms = (max(times) for times in zip(HistoryGaps(), *gaps, strict=True))
    if query.states and not query.states & FINISHED_STATES:
        evicted_ms = 0
    return JobListing(page, HistoryGaps(*(time if time >= oldest_ms else 0 for time in (evicted_ms, missed_ms))))
