"""A job's timeline: when it has waited and run, according to its record (docs/internals/job-record.md, "The timeline").

Times are in mesh time (Unix milliseconds). A caller can write any text to a record, so malformed entries are skipped.
"""

import re
from collections.abc import Iterable, Iterator
from enum import StrEnum
from typing import Any, NamedTuple

from meshq.core.jobs.child_waits import MAX_CHILD_WAITS, ChildWaits
from meshq.core.jobs.record import JobRecord, JobState
from meshq.core.jobs.updates import JOB_LEASE_MS
from meshq.core.protocol import dead_letters
from meshq.core.registry.views import format_unix_ms


class SpanKind(StrEnum):
    """What a job does during one span of its timeline."""

    DELAY = "delay"  # its sender has asked for a later start
    QUEUE = "queue"  # it is due, and waits for an instance, a slot or a limit
    ATTEMPT = "attempt"
    BACKOFF = "backoff"  # it waits for its retry
    WAIT = "wait"  # it waits for a value
    FINISHED = "finished"  # it had ended, and was later replayed or submitted again
    OMITTED = "omitted"  # the record has dropped the attempts of this time


class AttemptOutcome(StrEnum):
    """How an attempt has ended. store/lua/job/ writes these values."""

    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"  # the job was dead-lettered
    RETRIED = "retried"
    CANCELLED = "cancelled"
    DEFERRED = "deferred"
    WAITED = "waited"  # it is stored as `deferred` without a status, which version 1 can read
    REQUEUED = "requeued"
    INTERRUPTED = "interrupted"  # by a drain
    LOST = "lost"  # its holder has stopped reporting


class RecordedWait(NamedTuple):
    """A `ChildWait` from a job's record."""

    started_ms: int
    ended_ms: int
    waited_ms: int


class RecordedAttempt(NamedTuple):
    """An attempt from a job's record."""

    number: int
    """0 if the entry only marks the time at which the job has ended without an attempt."""
    ready_ms: int
    started_ms: int
    ended_ms: int
    """The present time if it is running."""
    outcome: AttemptOutcome
    status: int
    """The app's HTTP status, or 0."""
    child_waits: list[RecordedWait]


_NUMBER = "([0-9]{1,15})"
_WAIT_REGEX = re.compile(f"{_NUMBER}(?:-{_NUMBER}-{_NUMBER})?")
_ATTEMPT_REGEX = re.compile(f"{_NUMBER} {_NUMBER} {_NUMBER} {_NUMBER} ({'|'.join(AttemptOutcome)}) {_NUMBER} (.*)")
_ONGOING_WAIT_REGEX = re.compile("(^|,)[0-9]+$")
_OMISSION_PREFIX = ";"
_PAUSES_BY_OUTCOME = {
    AttemptOutcome.SUCCEEDED: SpanKind.FINISHED,
    AttemptOutcome.FAILED: SpanKind.FINISHED,
    AttemptOutcome.CANCELLED: SpanKind.FINISHED,
    AttemptOutcome.WAITED: SpanKind.WAIT,
}
_REASONS_WITHOUT_ATTEMPT = (dead_letters.DELIVERY_LIMIT, dead_letters.INTERRUPTED)
"""A holder takes the lease of such a job, which records a start, only to dead-letter it."""


def encode_child_waits(waits: ChildWaits, waiting_since: float | None, acquired_at: float) -> str:
    """Return a `JobRecord.child_waits`, such as `20-4000-3980,4500`.

    Each period is its start, its end and the time spent waiting, in milliseconds since the attempt's start. An ongoing
    wait has only its start, so the text does not change while it lasts.

    Args:
        waits: The periods that have ended.
        waiting_since: The monotonic start of the ongoing wait, in seconds, or None.
        acquired_at: The monotonic start of the attempt, in seconds.
    """
    periods = [[wait.started_at - acquired_at, wait.ended_at - acquired_at, wait.seconds] for wait in waits]
    if waiting_since is not None:
        periods.append([waiting_since - acquired_at])
    return ",".join("-".join(str(max(0, round(seconds * 1000))) for seconds in period) for period in periods)


def _decode_child_waits(text: str, started_ms: int, ended_ms: int) -> list[RecordedWait]:
    """Return the periods of an attempt with these times. An ongoing wait lasts until `ended_ms`."""
    waits = []
    for match in filter(None, map(_WAIT_REGEX.fullmatch, text.split(",")[: MAX_CHILD_WAITS + 1])):
        start, end, waited = match.groups()
        start_ms = min(started_ms + int(start), ended_ms)
        end_ms = ended_ms if end is None else max(start_ms, min(started_ms + int(end), ended_ms))
        waited_ms = end_ms - start_ms if waited is None else min(int(waited), end_ms - start_ms)
        waits.append(RecordedWait(start_ms, end_ms, waited_ms))
    return waits


def is_waiting_for_children(record: JobRecord, now_ms: int) -> bool:
    return record.get_state(now_ms) is JobState.RUNNING and _ONGOING_WAIT_REGEX.search(record.child_waits) is not None


def has_ever_succeeded(record: JobRecord) -> bool:
    """Return whether the app has completed the job, even if that waits for room or has been submitted again."""
    outcomes = (attempt.outcome for attempt in _decode_past_attempts(record.past_attempts))
    return record.state == JobState.SUCCEEDED or AttemptOutcome.SUCCEEDED in outcomes


def has_omitted_attempts(record: JobRecord) -> bool:
    return record.past_attempts.startswith(_OMISSION_PREFIX)


def list_attempts(record: JobRecord, now_ms: int) -> list[RecordedAttempt]:
    """Return the attempts that the record remembers, oldest first."""
    attempts = list(_decode_past_attempts(record.past_attempts))
    is_listed = any(attempt.started_ms == record.started_ms for attempt in attempts)
    has_started = record.attempt and record.started_ms and record.reason not in _REASONS_WITHOUT_ATTEMPT
    if is_listed or not has_started:
        return attempts
    status = 0
    if record.is_finished:
        outcome = AttemptOutcome(record.state)
        ended_ms = record.finished_ms
        status = 0 if record.state == JobState.CANCELLED else record.status
    elif record.get_state(now_ms) is JobState.RUNNING:
        outcome = AttemptOutcome.RUNNING
        ended_ms = now_ms
    else:
        outcome = AttemptOutcome.INTERRUPTED if record.is_interrupted else AttemptOutcome.LOST
        ended_ms = record.lease_until_ms - JOB_LEASE_MS  # the last renewal
    ended_ms = max(ended_ms, record.started_ms)
    latest = RecordedAttempt(
        number=record.attempt_number,
        ready_ms=min(record.ready_ms or record.created_ms, record.started_ms),
        started_ms=record.started_ms,
        ended_ms=ended_ms,
        outcome=outcome,
        status=status,
        child_waits=_decode_child_waits(record.child_waits, record.started_ms, ended_ms),
    )
    return [*attempts, latest]


def _decode_past_attempts(text: str) -> Iterator[RecordedAttempt]:
    """Read the entries that `add_past_attempt` in store/lua/job/record.lua has written."""
    for match in filter(None, map(_ATTEMPT_REGEX.fullmatch, text.split(";"))):
        start, number, queue_wait, duration, outcome, status, child_waits = match.groups()
        started_ms = int(start)
        ended_ms = started_ms + int(duration)
        yield RecordedAttempt(
            number=int(number),
            ready_ms=started_ms - int(queue_wait),
            started_ms=started_ms,
            ended_ms=ended_ms,
            outcome=AttemptOutcome.WAITED if (outcome, status) == ("deferred", "0") else AttemptOutcome(outcome),
            status=int(status),
            child_waits=_decode_child_waits(child_waits, started_ms, ended_ms),
        )


def describe_timeline(record: JobRecord, now_ms: int) -> list[dict[str, Any]]:
    """Return the JSON of a job's spans, in order. They cover the time from its creation until its end, or until now."""
    spans = []
    cursor_ms = record.created_ms
    pause = SpanKind.OMITTED if has_omitted_attempts(record) else SpanKind.DELAY
    attempts = list_attempts(record, now_ms)
    for attempt in attempts:
        spans += _describe_wait(pause, cursor_ms, attempt.ready_ms, attempt.started_ms)
        if attempt.number:
            spans.append(_describe_attempt(attempt))
        cursor_ms = attempt.ended_ms
        pause = _PAUSES_BY_OUTCOME.get(attempt.outcome, SpanKind.BACKOFF)
    end_ms = record.finished_ms if record.is_finished else now_ms
    if not attempts or attempts[-1].outcome is not AttemptOutcome.RUNNING:
        spans += _describe_wait(pause, cursor_ms, record.ready_ms, end_ms)
    return [span for span in spans if span["at"] is not None]


def _describe_wait(pause: SpanKind, start_ms: int, ready_ms: int, end_ms: int) -> list[dict[str, Any]]:
    """Return the spans between two attempts: a `pause` until the job was ready, and then its time in the queue."""
    ready_ms = min(max(ready_ms, start_ms), end_ms)
    spans = []
    if ready_ms > start_ms:
        spans.append({"kind": pause.value, **_describe_period(start_ms, ready_ms)})
    if end_ms > ready_ms:
        spans.append({"kind": SpanKind.QUEUE.value, **_describe_period(ready_ms, end_ms)})
    return spans


def _describe_attempt(attempt: RecordedAttempt) -> dict[str, Any]:
    span = {
        "kind": SpanKind.ATTEMPT.value,
        **_describe_period(attempt.started_ms, attempt.ended_ms),
        "attempt": attempt.number,
        "outcome": attempt.outcome.value,
    }
    if attempt.status:
        span["status"] = attempt.status
    if attempt.child_waits:
        span["childWaits"] = list(_describe_child_waits(attempt.child_waits))
    return span


def _describe_child_waits(waits: Iterable[RecordedWait]) -> Iterator[dict[str, Any]]:
    for wait in waits:
        yield {**_describe_period(wait.started_ms, wait.ended_ms), "waitedSeconds": wait.waited_ms / 1000}


def _describe_period(start_ms: int, end_ms: int) -> dict[str, Any]:
    return {"at": format_unix_ms(start_ms), "seconds": (end_ms - start_ms) / 1000}
