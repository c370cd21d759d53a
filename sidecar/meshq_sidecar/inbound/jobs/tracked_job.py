"""What this instance knows about a job while it has the job's message."""

import asyncio
from dataclasses import dataclass
from typing import NamedTuple

from meshq.core.delivery.decisions import (
    SendToDeadLetters,
    excuse_failures,
)
from meshq.core.delivery.idempotency import IdempotencyKey
from meshq.core.jobs.updates import (
    Report,
)
from meshq.core.protocol.message import Request
from meshq_sidecar.inbound.delivery.message import Message


class ChildKey(NamedTuple):
    """Identifies a child job."""

    service: str
    job_id: str


@dataclass(slots=True)
class RunningAttempt:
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
    attempt: RunningAttempt | None = None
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
