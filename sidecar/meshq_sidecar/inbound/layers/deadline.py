"""Dead-letters a durable message that cannot start by its deadline.

A job has met its deadline once it has started, so its retries and its calls have none. Its first message still has the
deadline if a crash or a drain returns that to the queue, and so does a duplicate submission. The job's record then shows the
earlier start.

A layer is middleware: it passes a `Message` toward the app by calling `inner`, and returns the resulting `Attempt`.
"""

from collections.abc import Awaitable
from dataclasses import dataclass

from msgspec.structs import replace

from meshq.core.delivery.decisions import SendToDeadLetters, is_expired
from meshq.core.protocol import dead_letters
from meshq.interfaces import Clock
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve, end_early
from meshq_sidecar.inbound.jobs.tracker import JobTracker


@dataclass(frozen=True, slots=True, kw_only=True)
class Deadlines:
    """The layers `check_deadline` and `start_by_deadline`."""

    clock: Clock
    jobs: JobTracker

    def check_deadline(self, inner: Serve, message: Message) -> Awaitable[Attempt]:
        """Check the deadline of a message that has not started before. Raises `StoreUnavailableError`."""
        if not _has_deadline(message):
            return inner(message)
        if message.request.durable_options.missing_in:  # a 404 uses no attempt, so the record does not show that start
            return inner(_remove_deadline(message))
        may_be_late_duplicate = self.jobs.get_key(message) is not None and self._get_overdue_ms(message) is not None
        if message.source.holds_jobs and message.reply_to and (message.may_have_run or may_be_late_duplicate):
            return self._check_unless_started(inner, message)
        return self._check(inner, message)

    def start_by_deadline(self, inner: Serve, message: Message) -> Awaitable[Attempt]:
        """Check the deadline just before the app gets the message, and remove that of a job."""
        if not _has_deadline(message):
            return inner(message)
        is_job = message.source.holds_jobs and message.request.is_job
        return self._check(lambda checked: inner(_remove_deadline(checked) if is_job else checked), message)

    async def _check_unless_started(self, inner: Serve, message: Message) -> Attempt:
        record = await self.jobs.read_record(message)
        if record is not None and record.has_reached_app:
            return await inner(_remove_deadline(message))
        return await self._check(inner, message)

    def _check(self, inner: Serve, message: Message) -> Awaitable[Attempt]:
        overdue_ms = self._get_overdue_ms(message)
        if overdue_ms is None:
            return inner(message)
        detail = f"the deadline passed {overdue_ms / 1000:g} s before processing could start"
        decision = SendToDeadLetters(dead_letters.DEADLINE_EXCEEDED, detail)
        return end_early(Attempt(message.request, decision, started_at=self.clock.monotonic()))

    def _get_overdue_ms(self, message: Message) -> int | None:
        """Return the time since the deadline, or None if the message can still start."""
        remaining_ms = message.get_remaining_ms(self.clock)
        return -remaining_ms if remaining_ms is not None and is_expired(remaining_ms) else None


def _has_deadline(message: Message) -> bool:
    return message.request.deadline_ms is not None or message.request.remaining_ms is not None


def _remove_deadline(message: Message) -> Message:
    return replace(message, request=replace(message.request, deadline_ms=None, remaining_ms=None))
