"""Drops the messages that a purge could not reach, because they were in a delay queue or at a sidecar.

A purge leaves its time in the registry, as each queue's *watermark*. A message is dropped only if it is known to have
arrived at that queue earlier (docs/internals/jobs.md#purges).
"""

import asyncio
from collections.abc import Awaitable
from dataclasses import dataclass

from meshq.core.delivery.decisions import CancelRequest, DropRequest
from meshq.core.jobs.record import CANCELLED_BY_PURGE, JobRecord
from meshq.core.names import get_topic_major
from meshq.interfaces import Clock, Metrics
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve, end_early
from meshq_sidecar.inbound.jobs.tracker import JobTracker
from meshq_sidecar.inbound.routing.policy import InboundPolicy

CLOCK_MARGIN_MS = 2000
"""How far a synchronized clock can be behind the registry's: the time limit of a registry request."""
PURGE_CHECK_SECONDS = 5.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Purges:
    """The layer `drop_purged`, and the same check for messages that wait elsewhere."""

    clock: Clock
    metrics: Metrics
    policy: InboundPolicy
    jobs: JobTracker

    def drop_purged(self, inner: Serve, message: Message) -> Awaitable[Attempt]:
        cutoff_ms = self._get_cutoff_ms(message)
        if cutoff_ms is None:
            return inner(message)
        if message.source.holds_jobs and message.reply_to:
            return self._cancel_purged_job(inner, message, cutoff_ms)
        if not self._has_arrived_before(message, cutoff_ms):
            return inner(message)
        self.metrics.count("purged")
        return end_early(Attempt(message.request, DropRequest()))

    async def _cancel_purged_job(self, inner: Serve, message: Message, cutoff_ms: int) -> Attempt:
        if self._has_arrived_before(message, cutoff_ms):
            return await self._cancel_unless_copy(inner, message, cutoff_ms)
        record = await self.jobs.read_record(message)
        if _has_started_before(record, message, cutoff_ms):
            return await self._cancel_unless_copy(inner, message, cutoff_ms)
        return await inner(message)

    async def _cancel_unless_copy(self, inner: Serve, message: Message, purged_ms: int) -> Attempt:
        """Cancel a job whose message was purged, unless the message may be only a copy. `JobTracker.acquire` then decides."""
        job = self.jobs.get(message)
        assert job is not None
        request = message.request
        reply = await self.jobs.check(message, request)
        record = reply.record
        if record is not None:
            is_other_submission = record.submission != request.durable_options.submission
            if record.replays > request.replays or (is_other_submission and not 0 < record.acquired_ms < purged_ms):
                return await inner(message)  # the job may have been restarted since the purge
        if (turned_away := self.jobs.apply_reply(job, message, reply)) is not None:
            return turned_away
        job.cancelled_by = CANCELLED_BY_PURGE
        return Attempt(request, CancelRequest())

    def _has_arrived_before(self, message: Message, cutoff_ms: int) -> bool:
        arrival = message.get_arrival(self.clock)
        return arrival is not None and arrival.at_ms < cutoff_ms

    async def wait_for_backoff(self, message: Message, seconds: float) -> bool:
        """Sleep for an ordered message's backoff. Return False as soon as a purge covers the message."""
        if message.source.holds_jobs and message.reply_to:  # a purge interrupts a job by cancelling its record
            await asyncio.sleep(seconds)
            return True
        remaining_seconds = seconds
        while not self.is_purged(message):
            if remaining_seconds <= 0:
                return True
            await asyncio.sleep(min(remaining_seconds, PURGE_CHECK_SECONDS))
            remaining_seconds -= PURGE_CHECK_SECONDS
        return False

    def is_purged(self, message: Message) -> bool:
        cutoff_ms = self._get_cutoff_ms(message)
        return cutoff_ms is not None and self._has_arrived_before(message, cutoff_ms)

    def _get_cutoff_ms(self, message: Message) -> int | None:
        """Return the mesh time before which the message must have arrived to be purged, or None if no purge can cover it."""
        watermark_ms = self.policy.get_purge_watermark(message.handle.delivery.queue)
        if watermark_ms is None:
            return None
        # The acceptance is later than the arrival if a delayed job's body had to be uploaded first.
        if message.request.durable_options.accepted_ms >= watermark_ms or message.source.external_queue:
            return None
        cutoff_ms = watermark_ms - CLOCK_MARGIN_MS
        was_clock_set_back = self.clock.mesh_ms() < cutoff_ms
        return None if was_clock_set_back else cutoff_ms


def _has_started_before(record: JobRecord | None, message: Message, cutoff_ms: int) -> bool:
    """Return whether the record proves an earlier arrival. The message of a lost or drained attempt carries none."""
    if record is None or record.replays != message.request.replays:
        return False
    is_same_major = record.version.startswith(f"{get_topic_major(message.source.topic)}.")
    return is_same_major and 0 < record.started_ms < cutoff_ms
