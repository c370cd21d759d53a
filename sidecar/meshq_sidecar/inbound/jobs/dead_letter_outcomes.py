"""Fails the jobs that were dead-lettered without a result (`topology.missing_result_key`).

Normally, the sidecar that dead-letters a job also records its failure. That does not happen if, for example, the spool
could not forward the job or its processing raised an unexpected error. The broker then routes a copy of the dead letter
to this service's results queue. From that copy, this module completes the job's record and sends its callback, so that
the job does not stay pending for ever.
"""

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass

from msgspec.structs import replace

from meshq.core.delivery.decisions import SendToDeadLetters
from meshq.core.jobs import results
from meshq.core.jobs.paths import get_job_path
from meshq.core.jobs.record import CANCELLED_BY_OPERATOR, JobRecord, JobState
from meshq.core.jobs.updates import MAX_OUTAGE_SECONDS, Report, StartDecision
from meshq.core.names import topic_name
from meshq.core.protocol import topology
from meshq.core.protocol.dead_letters import DeadLetterEntry
from meshq.core.protocol.message import Request
from meshq.core.protocol.message_codec import encode
from meshq.interfaces import Broker, Clock, Delivery, JobStore, StoreUnavailableError
from meshq.messaging.durable.dead_letters import decode_dead_letter
from meshq.messaging.jobs.callback_message import build_result_publication
from meshq.messaging.jobs.record_commands import build_check
from meshq_sidecar.inbound.delivery.identity import InstanceIdentity
from meshq_sidecar.inbound.delivery.settlement import Settlement
from meshq_sidecar.inbound.intake.senders import SenderCheck
from meshq_sidecar.inbound.jobs.callbacks import RETRY_INTERVAL_SECONDS
from meshq_sidecar.inbound.jobs.result_placer import get_result_ttl_ms
from meshq_sidecar.inbound.telemetry.attempts import Telemetry
from meshq_sidecar.inbound.unreadable_data import UnreadableDataLog

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class DeadLetterOutcomes:
    """Completes the records of dead-lettered jobs."""

    broker: Broker
    clock: Clock
    job_store: JobStore
    identity: InstanceIdentity
    verifies_callers: bool
    unreadable_data: UnreadableDataLog
    settlement: Settlement
    telemetry: Telemetry
    result_ttl_ms: int
    senders: SenderCheck

    async def report_dead_letter(self, delivery: Delivery) -> None:
        """Settle the copy of a dead letter. The original is in the dead-letter queue, so the copy is never kept or run."""
        letter = decode_dead_letter(delivery)
        # A dead letter names a sender and a target queue. Trust them only if one of this service's sidecars wrote it,
        # because a forged one could fail other jobs. The target is another service if the job comes from the spool.
        is_own = bool(letter.served_by) and delivery.user_id == self.broker.user
        callee = topology.parse_job_service(letter.queue) if is_own else self.identity.service
        job = letter.request
        try:
            if callee and job is not None and job.is_job:
                request = replace(job, verified_caller=letter.sender) if is_own else job
                await self._finish_job(delivery, letter, request, callee)
        except asyncio.CancelledError:
            delivery.requeue()
            raise
        except Exception:  # the copy would otherwise occupy the prefetch
            logger.exception("failed to report the dead letter of job %s to its caller", letter.id)
        delivery.ack()

    async def _finish_job(self, delivery: Delivery, letter: DeadLetterEntry, request: Request, callee: str) -> None:
        sender = self.senders.identify(delivery, request.caller, request.verified_caller)
        is_trusted = sender.verified or not self.verifies_callers
        if not is_trusted or not sender.authorize_reply_to(letter.reply_to):
            return
        while not await self._try_finish_job(letter, request, callee, sender.name):  # noqa: ASYNC110
            await asyncio.sleep(RETRY_INTERVAL_SECONDS)

    async def _try_finish_job(self, letter: DeadLetterEntry, request: Request, callee: str, caller: str) -> bool:
        """Send the job's callback and complete its record, unless another message has finished or continues the job.

        Returns:
            False if this must be retried: the store is unavailable, the job's record is unreadable, or an instance still has
            a lease on it and may finish the job.
        """
        now_ms = self.clock.mesh_ms()
        identity = self.identity
        update = Report(
            state=JobState.FAILED,
            created_ms=request.durable_options.accepted_ms,
            path=get_job_path(request.target),
            submission=request.durable_options.submission,
            replays=request.replays,
            instance=identity.instance,
            acquired_ms=now_ms,
            finished_ms=now_ms,
            reason=letter.reason,
            result_ttl_ms=get_result_ttl_ms(self.result_ttl_ms, request),
        )
        with suppress(StoreUnavailableError):
            # The dead letter may end the job only if its message would have been allowed to run it.
            replies = await self.job_store.update_jobs(callee, caller, {request.id: build_check(request)})
            record, decision = replies[request.id]
            if reason := replies[request.id].unreadable_reason:
                self.unreadable_data.add(request.id, reason)
                return False
            if decision is StartDecision.ELSEWHERE and record is not None and _has_genuine_lease(record, now_ms):
                return False
            is_outdated = record is not None and (record.replays > update.replays or record.state == JobState.SUCCEEDED)
            if is_outdated or decision in (StartDecision.FINISHED, StartDecision.ELSEWHERE):
                return True  # the job has finished, or continues as a retry or a replay
            served_by = str(identity) if callee == identity.service else callee
            if record and decision is StartDecision.CANCELLED:
                update = replace(update, state=JobState.CANCELLED, reason="")
                if (
                    record.cancelled_by != CANCELLED_BY_OPERATOR
                ):  # the caller needs no callback for its own cancellation
                    request = request.with_delivery(callback=b"")
                result = results.make_result(request, results.CANCELLED_PROBLEM, served_by, results.CANCELLED_REASON)
            else:
                result = results.make_failed_result(request, SendToDeadLetters(letter.reason, letter.detail), served_by)
                update = replace(update, result=encode(result))
            if result.callback:
                await self.settlement.publish_reply(build_result_publication(letter.reply_to, result))
            await self.job_store.update_jobs(callee, caller, {request.id: update})
            self.telemetry.record_result(topic_name(identity.service, identity.version.major), result)
            return True
        return False


def _has_genuine_lease(record: JobRecord, now_ms: int) -> bool:
    # The caller can write the record too. Waiting for a lease that never ends would occupy the results' prefetch.
    wait_ms = max(record.lease_until_ms, record.due_ms) - now_ms
    return record.lease_until_ms > 0 and wait_ms < MAX_OUTAGE_SECONDS * 1000
