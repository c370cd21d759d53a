"""A job's values, and the commands that change them (docs/internals/job-values.md).

A *value* is named JSON that is written once, and kept until its job ends. A step's result, a signal and a timeout are all
values. A job waits for one by ending its attempt, and is then *suspended*: its message goes through the delay queues as a
*timer*, and carries the values. Redis keeps a *copy* of that message, whose publication *wakes* the job.

Redis and the timer hold the same *fields*: `<name>` has a value's JSON text, and `@<name>` the times of its wait.
store/lua/use_job_values.lua applies the commands.
"""

from enum import Enum
from hashlib import blake2s
from typing import NamedTuple

from msgspec import Struct

from meshq.core.delivery.waits import Wait
from meshq.core.protocol.message import Request

MAX_VALUES_BYTES = 128 * 1024
"""The size of a job's fields. They must fit in the header of a wire record, beside its HTTP headers."""
TOO_LARGE_DETAIL = "a job's values can have 128 KiB in total: store large data elsewhere, and save a reference to it"
MAX_WAIT_SECONDS = 366 * 24 * 3600
"""The longest timeout that `parse_wait` accepts."""
MAX_TIMER_SECONDS = 24 * 3600
"""It bounds how long a timer outlasts its job, and how long a job is unreachable after Redis has lost its data."""
MIN_POLL_SECONDS = 5
MAX_POLL_SECONDS = 3600
"""Between these bounds, a job without a copy looks for its values after a tenth of its age."""
MIN_WAKEABLE_BACKOFF_SECONDS = 30
_TIMEOUT_PREFIX = "@"
_PLACEHOLDER_PREFIX = "#"


class _Command(Struct, frozen=True, tag=str.lower):
    """Lua receives a command as a table of its fields, with its name in `type`."""


class Resumption(Struct, frozen=True, kw_only=True):
    """Shows that a command comes from a running attempt. It ends the suspension, and restores the fields of the message."""

    fields: dict[str, str]
    opened_ms: int
    """The job's `JobRecord.opened_ms`. The fields of its earlier work are deleted."""


class Load(_Command, frozen=True, kw_only=True):
    """Returns the fields and the copy, unless they belong to work from before `min_opened_ms`."""

    min_opened_ms: int = 0
    resumption: Resumption | None = None


class Put(_Command, frozen=True, kw_only=True):
    """Writes a value, and acts as `TakeCopy` if the job waits for that name."""

    name: str
    text: str
    placeholder: str
    """The result of `make_placeholder`, with which a value that only the timer has can be compared."""
    resumption: Resumption | None = None
    opened_ms: int | None = None
    """As in `Resumption`, for a signal."""


class Retract(_Command, frozen=True, kw_only=True):
    """Undoes a `Put` that was too late for a job that has ended, and then returns `STALE`."""

    name: str


class TakeCopy(_Command, frozen=True):
    """Returns the copy and the fields. The copy stays until the job resumes, so that a failed wake can be repeated."""


class Suspend(_Command, frozen=True, kw_only=True):
    """Precedes the publication of a timer. It fixes the timeouts of new names, stores the copy, and returns the fields."""

    resumption: Resumption
    run: str
    attempt: int
    timeouts_ms: dict[str, int]
    copy: bytes


class Confirm(_Command, frozen=True, kw_only=True):
    """Records that the broker has the message for `attempt`, so that this run's earlier ones are dropped as stale."""

    run: str
    attempt: int
    due_ms: int
    placeholders: dict[str, str]
    """Short stand-ins that replace these values to save memory, if the job has no copy. Its timer has the real ones."""


class Verify(_Command, frozen=True, kw_only=True):
    """Asks whether a message is stale."""

    run: str
    attempt: int


class Finish(_Command, frozen=True, kw_only=True):
    """The job has ended. Its values are deleted, and its remaining timers become stale."""

    run: str
    moved_names: list[str] | None = None
    """The fields in the job's dead letter. If a value has arrived since, all of them stay for a replay."""


ValuesCommand = Load | Put | Retract | TakeCopy | Suspend | Confirm | Verify | Finish


class ValuesStatus(Enum):
    """The outcome of a `ValuesCommand`."""

    OK = "ok"
    CREATED = "created"  # `Put` has written the value. `OK` means that an equal one exists
    CONFLICT = "conflict"  # another value exists, which may be the null of a timeout
    TOO_LARGE = "too-large"
    NO_COPY = "no-copy"  # `Suspend` has stored no copy
    STALE = "stale"  # the message or the value is too late
    MISSING = "missing"  # `Verify` has found nothing about the job


class ValuesReply(NamedTuple):
    """The store's reply to a `ValuesCommand`."""

    status: ValuesStatus
    fields: dict[str, str]
    copy: bytes

    @property
    def values(self) -> dict[str, str]:
        """The JSON text of each value that Redis has."""
        return {name: text for name, text in sorted(self.stored_fields.items()) if not name.startswith(_TIMEOUT_PREFIX)}

    @property
    def stored_fields(self) -> dict[str, str]:
        return {name: text for name, text in self.fields.items() if not text.startswith(_PLACEHOLDER_PREFIX)}

    @property
    def is_complete(self) -> bool:
        """False if only the job's timer has some of its values."""
        return len(self.stored_fields) == len(self.fields)


def make_placeholder(text: str) -> str:
    """Return the size and a hash of a value. No JSON text starts like that."""
    encoded = text.encode()
    return f"{_PLACEHOLDER_PREFIX}{len(encoded)}:{blake2s(encoded, digest_size=8).hexdigest()}"


def list_placeholders(fields: dict[str, str]) -> dict[str, str]:
    """Return the placeholders that are shorter than their values."""
    placeholders = {
        name: make_placeholder(text) for name, text in fields.items() if not name.startswith(_TIMEOUT_PREFIX)
    }
    return {name: text for name, text in placeholders.items() if len(text) < len(fields[name])}


def get_run(request: Request) -> str:
    """Return the name of a *run*: the messages of one submission and replay, whose attempt numbers are comparable."""
    return f"{request.durable_options.submission}:{request.replays}"


def fix_times(wait: Wait, fields: dict[str, str], now_ms: int) -> Wait:
    """Return a wait with the start and the timeout that `Suspend` has stored. It ends now if a value has arrived."""
    timeouts = [fields.get(_TIMEOUT_PREFIX + name, f"{now_ms} {now_ms}").split() for name in wait.timeouts_ms]
    return wait._replace(
        since_ms=min(int(since) for _, since in timeouts), until_ms=min(int(until) for until, _ in timeouts)
    )


def get_timer_seconds(wait: Wait, created_ms: int, now_ms: int, *, has_copy: bool) -> int:
    poll_seconds = min(max((now_ms - created_ms) // 10_000, MIN_POLL_SECONDS), MAX_POLL_SECONDS)
    remaining_seconds = -((now_ms - wait.until_ms) // 1000)
    return max(1, min(remaining_seconds, MAX_TIMER_SECONDS if has_copy else poll_seconds))
