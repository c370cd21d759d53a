"""Lets a job, an event or a callback wait if stored data that it depends on is unreadable.

A record, a checkpoint or an idempotency key says what has already happened to the message, so starting without it could
repeat or revive work. The route policy says whether and how the message may run.
"""

from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from meshq.core.delivery.decisions import DEFERRAL_SECONDS, DropRequest, RetryAfterDelay
from meshq.core.jobs.record import CANCELLED_BY_PURGE
from meshq.core.jobs.updates import UNREADABLE_RECHECK_SECONDS
from meshq.interfaces import JobStore, Metrics, StoreDataError, StoreUnavailableError
from meshq.messaging.jobs.cancellation import cancel_job
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve
from meshq_sidecar.inbound.jobs.tracker import JobTracker
from meshq_sidecar.inbound.layers.deadline import Deadlines
from meshq_sidecar.inbound.layers.purge import Purges
from meshq_sidecar.inbound.load_counters import InboundCounters
from meshq_sidecar.inbound.routing.policy import InboundPolicy
from meshq_sidecar.inbound.unreadable_data import UnreadableDataLog

MAX_REASON_LENGTH = 200
"""The number of characters of the reason that a job's record shows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UnreadableDataWait:
    """The layer `wait_until_readable`."""

    metrics: Metrics
    job_store: JobStore
    service: str
    policy: InboundPolicy
    unreadable_data: UnreadableDataLog
    counters: InboundCounters
    purges: Purges
    deadlines: Deadlines
    jobs: JobTracker

    async def wait_until_readable(self, inner: Serve, message: Message, *, has_run: bool = False) -> Attempt:
        """Defer the message, without using an attempt. It occupies nothing meanwhile, and may return to a newer instance.

        `has_run` is set for a job that only has to store its result, so that neither the policy nor its deadline applies.
        """
        policy_reason = "" if has_run else self.policy.explain_unreadable(message.source)
        if policy_reason:
            wait: Serve = partial(self._defer, policy_reason, DEFERRAL_SECONDS)
        else:
            try:
                return await inner(message)
            except StoreDataError as error:
                wait = partial(self._report_and_defer, str(error))
        return await self._end_or_wait(wait, message, may_expire=not has_run)

    async def _end_or_wait(self, wait: Serve, message: Message, *, may_expire: bool) -> Attempt:
        """End a message that is cancelled, a copy, purged or expired, because none of that depends on the missing data."""
        with suppress(StoreUnavailableError):
            try:
                turned_away = await self.jobs.try_turn_away(message)
            except StoreDataError:
                if not self.purges.is_purged(message):
                    raise
                return await self._drop_without_record(message)
            expire_or_wait = partial(self.deadlines.check_deadline, wait) if may_expire else wait
            return turned_away or await self.purges.drop_purged(expire_or_wait, message)
        return await wait(message)

    async def _drop_without_record(self, message: Message) -> Attempt:
        """Drop a purged job whose own record is unreadable. Raises `StoreUnavailableError`."""
        request = message.request
        with suppress(StoreDataError):  # the job has finished, so its record stays
            await cancel_job(
                self.job_store,
                self.service,
                message.sender.name,
                request.id,
                CANCELLED_BY_PURGE,
                request.durable_options.accepted_ms,
            )
        self.metrics.count("purged")
        return Attempt(request, DropRequest())

    async def _report_and_defer(self, reason: str, message: Message) -> Attempt:
        self.unreadable_data.add(message.request.id, reason)
        return await self._defer(reason, UNREADABLE_RECHECK_SECONDS, message)

    async def _defer(self, reason: str, delay_seconds: int, message: Message) -> Attempt:
        if not message.source.holds_callbacks:  # tells the autoscaler that more replicas would not help
            self.counters.record_throttled(message.source.topic)
        waits_for = f"readable data: {reason[:MAX_REASON_LENGTH]}"
        return Attempt(message.request, RetryAfterDelay(message.request, delay_seconds), waits_for=waits_for)
