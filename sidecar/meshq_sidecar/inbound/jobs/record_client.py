"""Sends commands to the records of the jobs that this instance has, in shared round trips."""

import asyncio
from dataclasses import dataclass
from secrets import token_hex

from meshq.core.jobs.updates import (
    JobReply,
    JobUpdate,
    Read,
    Report,
    has_large_result,
)
from meshq.core.protocol.message import Request
from meshq.interfaces import JobStore, StoreDataError, StoreUnavailableError
from meshq.messaging.jobs.bulk import MAX_UPDATES_PER_WRITE
from meshq.messaging.jobs.history_writer import JobWriter
from meshq.messaging.jobs.record_commands import build_check
from meshq.runtime.batcher import BatchedOperation
from meshq.runtime.tasks import BackgroundTasks
from meshq_sidecar.inbound.delivery.message import Message
from meshq_sidecar.inbound.jobs.tracked_job import TrackedJob
from meshq_sidecar.inbound.redis_outages.outage_tracker import OutageTracker
from meshq_sidecar.inbound.unreadable_data import UnreadableDataLog


@dataclass(slots=True, eq=False)
class _Command:
    """A command in a batch, which receives the store's reply."""

    job_id: str
    update: JobUpdate
    reply: JobReply | None = None


class RecordClient:
    """The records of the jobs that other services have sent to this one."""

    def __init__(
        self, *, job_store: JobStore, service: str, outages: OutageTracker, unreadable_data: UnreadableDataLog
    ) -> None:
        self._service = service
        self._outages = outages
        self._unreadable_data = unreadable_data
        self._writer = JobWriter(job_store)
        self.holder_id = token_hex(4)
        """Identifies this process in the records of the jobs whose lease it has acquired."""
        self._tasks = BackgroundTasks()
        self._updates = BatchedOperation(self._execute_batch, MAX_UPDATES_PER_WRITE, self._tasks)
        self._reads = BatchedOperation(self._execute_batch, MAX_UPDATES_PER_WRITE, self._tasks)

    async def close(self) -> None:
        await self._tasks.close()
        await self._writer.close()

    async def wait_until_written(self) -> None:
        await self._writer.wait_until_written()

    def put(self, message: Message, report: Report) -> None:
        """Write a report in the background. It replaces the job's unwritten one."""
        self._writer.put(self._service, message.sender.name, message.request.id, report)

    def has_unwritten_report(self, message: Message) -> bool:
        return self._writer.get(self._service, message.sender.name, message.request.id) is not None

    async def check(self, message: Message, request: Request, key_name: str) -> JobReply:
        """Ask whether the message could start its job. Raises `StoreUnavailableError`."""
        reply = await self.write(message, build_check(request, self.holder_id, key_name))
        assert reply is not None
        return reply

    async def find_cancelled(self, jobs: list[TrackedJob]) -> list[TrackedJob]:
        """Return the jobs whose records show a cancellation. During an outage, there are none."""
        reads = {job: _build_read(job.message.request) for job in jobs}
        await asyncio.gather(*[self._reads.submit(job.message.sender.name, read) for job, read in reads.items()])
        return [job for job, read in reads.items() if read.reply is not None]

    def reset_misses(self, message: Message) -> None:
        """Record in the background that a job's message exists, so that its caller does not consider it lost."""
        self._reads.submit(message.sender.name, _build_read(message.request))

    async def write(self, message: Message, update: JobUpdate) -> JobReply | None:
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

    async def try_write(self, message: Message, update: JobUpdate) -> bool:
        try:
            await self.write(message, update)
        except StoreUnavailableError as error:
            if isinstance(error, StoreDataError):
                self._unreadable_data.add(message.request.id, str(error))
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


def _split_at_repeated_jobs(batch: list[_Command]) -> list[dict[str, _Command]]:
    """Split a batch into writes that each have at most one command per job, because a job's copies can share a batch."""
    writes: list[dict[str, _Command]] = [{}]
    for command in batch:
        first_command = writes[-1].setdefault(command.job_id, command)
        if first_command is not command:
            writes.append({command.job_id: command})
    return writes


def _build_read(request: Request) -> _Command:
    return _Command(request.id, Read(created_ms=request.durable_options.accepted_ms))
