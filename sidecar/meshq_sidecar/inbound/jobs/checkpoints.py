"""Keeps the checkpoint that an app saves during a job, for the job's later attempts (docs/jobs/long-jobs.md).

A checkpoint is not part of the job's record, which the calling service can read and write. Any earlier checkpoint is a
valid place to resume, so a lost or late write only repeats work, and writes need no lease.
"""

from collections.abc import Awaitable
from contextlib import suppress
from secrets import token_hex

from msgspec import Struct

from meshq.core.delivery.decisions import CancelRequest, Completion, DropRequest
from meshq.core.formats import StoredFormat
from meshq.core.jobs.record import MAX_CHECKPOINT_BYTES, is_same_run
from meshq.core.protocol.message import DurableOptions
from meshq.core.registry.codec import Count, decode_record, encode_record
from meshq.interfaces import Clock, JobDataStore, StoreDataError, StoreUnavailableError
from meshq_sidecar.inbound.delivery.handle import DeliveryHandle
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve

MAX_STORED_BYTES = 2 * MAX_CHECKPOINT_BYTES


class JobCheckpoint(Struct, frozen=True, kw_only=True, array_like=True):
    """A stored checkpoint. `submission` and `fresh_replay_ms` are those of the message whose attempt saved it."""

    json_text: str
    etag: str
    """Differs for each save, also of an equal value. The SDK derives a resumed handler's idempotency keys from it."""
    saved_ms: Count
    submission: str
    fresh_replay_ms: Count

    def applies_to(self, job: DurableOptions) -> bool:
        """Return whether a message continues the same work. A later submission with the job's ID starts it again."""
        is_same_work = is_same_run(self.submission, job.submission) or job.accepted_ms < self.saved_ms
        return is_same_work and self.fresh_replay_ms == job.fresh_replay_ms


class JobCheckpoints:
    """Loads and saves the checkpoints of running jobs, and provides the layers `check` and `delete_when_finished`."""

    def __init__(self, *, clock: Clock, job_data: JobDataStore, service: str) -> None:
        self._store = job_data
        self._clock = clock
        self._service = service
        self._users: set[DeliveryHandle] = set()
        """The messages in this instance whose app has used a checkpoint."""

    async def load(self, message: Message) -> JobCheckpoint | None:
        """Return a running job's checkpoint, if it has one. Raises `StoreUnavailableError`."""
        self._users.add(message.handle)
        checkpoint = await self._read(message)
        return checkpoint if checkpoint and checkpoint.applies_to(message.request.durable_options) else None

    async def _read(self, message: Message) -> JobCheckpoint | None:
        stored = await self._store.get_job_checkpoint(self._service, message.request.id)
        try:
            return None if stored is None else decode_record(stored, JobCheckpoint, max_bytes=MAX_STORED_BYTES)
        except ValueError as error:
            raise StoreDataError(StoredFormat.CHECKPOINT.explain(stored or b"")) from error

    def check(self, inner: Serve, message: Message) -> Awaitable[Attempt]:
        """Keep a job that has run before from starting over an unreadable checkpoint. Raises `StoreUnavailableError`."""
        return self._run_if_readable(inner, message) if message.reply_to and message.may_have_run else inner(message)

    async def _run_if_readable(self, inner: Serve, message: Message) -> Attempt:
        await self._read(message)
        return await inner(message)

    async def save(self, message: Message, json_text: str) -> str:
        """Replace a running job's checkpoint, and return the text of the previous one, or "".

        Raises:
            StoreUnavailableError: Redis is unavailable or full, or the checkpoint is unreadable.
        """
        previous = await self.load(message)
        request = message.request
        checkpoint = JobCheckpoint(
            json_text=json_text,
            etag=token_hex(8),
            saved_ms=self._clock.mesh_ms(),
            submission=request.durable_options.submission,
            fresh_replay_ms=request.durable_options.fresh_replay_ms,
        )
        await self._store.put_job_checkpoint(self._service, request.id, encode_record(checkpoint))
        return "" if previous is None else previous.json_text

    async def delete_when_finished(self, inner: Serve, message: Message) -> Attempt:
        """Delete the checkpoint of a job that has succeeded or was cancelled."""
        try:
            attempt = await inner(message)
            has_ended = isinstance(attempt.decision, Completion | CancelRequest)
            # A duplicate submission can complete a job whose result is waiting, without knowing that it has run.
            is_overtaken = isinstance(attempt.decision, DropRequest) and bool(message.request.waiting_result)
            if (has_ended or is_overtaken) and self._may_have_checkpoint(message):
                with suppress(StoreUnavailableError):  # it then expires
                    await self._store.delete_job_checkpoint(self._service, message.request.id)
            return attempt
        finally:
            self._users.discard(message.handle)

    def _may_have_checkpoint(self, message: Message) -> bool:
        return message.may_have_run or message.handle in self._users
