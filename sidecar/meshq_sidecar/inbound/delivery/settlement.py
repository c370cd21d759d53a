"""Publishes what replaces a message: its retry, its dead letter, or the result for a job's callback.

Each coroutine returns once the broker has confirmed, however long that takes. It continues after the message's
connection is lost, because the app has processed the message, and the redelivery may go to another instance.
"""

import asyncio
import logging
from math import inf

from msgspec.structs import replace

from meshq.core.backoff import backoff_seconds
from meshq.core.delivery.decisions import CancelRequest, Completion, SendToDeadLetters, get_retry_state
from meshq.core.errors import Code, Problem
from meshq.core.jobs import results
from meshq.core.protocol import dead_letters, topology
from meshq.core.protocol.declarations import MAX_EXTERNAL_REQUEUES, REPUBLISH_AFTER_DELIVERIES
from meshq.core.protocol.message import DeadLetter, Request, is_valid_message_id
from meshq.core.protocol.message_codec import CONTENT_TYPE, encode
from meshq.core.protocol.wire import DecodeError
from meshq.core.traffic.message_size import shrink_to_fit
from meshq.interfaces import Delivery, Publication, PublishOutcome
from meshq.messaging.interop.dead_letters import move_record_to_header
from meshq.messaging.interop.deliveries import to_request
from meshq.messaging.interop.publications import DIRECT_REPLY_TO_PREFIX, describe_amqp_destination
from meshq.messaging.jobs.callback_message import build_result_publication
from meshq.messaging.publisher import RetryWindow
from meshq.messaging.sender import Sender
from meshq.runtime.tasks import BackgroundTasks
from meshq_sidecar.inbound.delivery.message import Attempt, Message
from meshq_sidecar.inbound.delivery.queue_source import QueueSource
from meshq_sidecar.inbound.delivery.version_skew import build_deferral_publication
from meshq_sidecar.inbound.load_counters import RepublishMeter

logger = logging.getLogger(__name__)

MIN_BACKOFF_SECONDS = 1.0
MAX_BACKOFF_SECONDS = 15.0
_NOT_SENT_OUTCOMES = {PublishOutcome.UNAVAILABLE: inf, PublishOutcome.FULL: inf}
UNTIL_SENT = RetryWindow(_NOT_SENT_OUTCOMES, MIN_BACKOFF_SECONDS, MIN_BACKOFF_SECONDS)
"""Retries only a message that has certainly not reached the broker."""
UNTIL_OUTCOME_KNOWN = RetryWindow(
    {**_NOT_SENT_OUTCOMES, PublishOutcome.UNKNOWN: inf}, MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS
)
"""Also retries a message whose confirm is missing, which can duplicate it."""
MAX_ERROR_LENGTH = 200
"""How much of an unexpected exception's message a dead letter records."""

MAX_EXTERNAL_DEAD_LETTER_ATTEMPTS = 5
"""Attempts to publish a dead letter to a destination outside the mesh, whose queue may be electing a leader."""


class Settlement:
    """Publishes callbacks' results, retries and dead letters on behalf of the instance `identity`."""

    def __init__(self, outbound: Sender, identity: str) -> None:
        self._outbound = outbound
        self._broker = outbound.broker
        self._publisher = outbound.publisher
        self._metrics = outbound.metrics
        self._identity = identity
        self.republish_meter = RepublishMeter(outbound.clock.monotonic())
        self.tasks = BackgroundTasks()
        """Settles the deliveries that have no task of their own."""

    # --- results ------------------------------------------------------------------------------------------------------

    def make_result(self, attempt: Attempt) -> results.Result | None:
        """Return the result of a job that this attempt ends, or None if the job continues or its message is a copy."""
        request = attempt.request
        match attempt.decision:
            case Completion(response):
                served_by = attempt.served_by or self._identity
                return attempt.result or results.make_result(request, response, served_by, blob=attempt.result_blob)
            case SendToDeadLetters() as decision:
                return results.make_failed_result(request, decision, self._identity)
            case CancelRequest():
                return results.make_result(request, results.CANCELLED_PROBLEM, self._identity, results.CANCELLED_REASON)
        return None

    async def send_callback(self, message: Message, result: results.Result) -> None:
        """Publish a result to the caller's results queue, or dead-letter it if that is not permitted."""
        publication = build_result_publication(message.reply_to, result)
        if await self.publish_reply(publication) is not PublishOutcome.DENIED:
            return
        if result.failure_reason not in ("", results.CANCELLED_REASON):  # the job has a dead letter already
            return
        denial = self._describe_denial(topology.REPLIES_EXCHANGE, message.reply_to)
        detail = f"the message was processed, but publishing its result is not permitted: {denial}"
        decision = SendToDeadLetters(dead_letters.UNSENDABLE, detail)
        delivery = message.handle.delivery
        record = self._build_dead_letter(
            delivery, result.id, publication.body, decision, message.request.attempt_number
        )
        record = replace(record, queue=message.reply_to)
        await self._publish_dead_letter(delivery, message.source, record, is_reported=True)

    def send_copy_to_waiting_caller(self, message: Message, result: results.Result) -> None:
        exchange = topology.REPLIES_EXCHANGE
        address = message.sender.authorize_reply_to(message.request.durable_options.reply_copy_to)
        if address and self._publisher.denials.find(exchange, address) is None:
            body = encode(result)
            copy = Publication(exchange=exchange, routing_key=address, body=body, message_id=result.id, kind="reply")
            self._broker.send(self._shrink(copy))

    async def send_external_failure(self, message: Message, request: Request, decision: SendToDeadLetters) -> None:
        """Notify an external client that its message was dead-lettered, if it expects a reply."""
        if not message.reply_to and message.source.format is not None:
            problem = Problem(Code.BAD_GATEWAY, decision.detail)
            for reply in message.source.format.encode_failure(request, message.handle.delivery.reply_to, problem):
                await self.publish_reply(reply)

    async def publish_reply(self, reply: Publication) -> PublishOutcome:
        """Publish to a recipient that may be gone or forbidden. Only a reply to an external client can be too large."""
        final_outcomes = [PublishOutcome.UNROUTABLE, PublishOutcome.DENIED]
        if not reply.exchange:  # external clients get their replies through the default exchange
            final_outcomes.append(PublishOutcome.TOO_LARGE)
        outcome = await self._publish(reply, *final_outcomes)
        if outcome is PublishOutcome.DENIED:
            logger.error(
                "cannot publish results to %s: %s",
                reply.routing_key,
                self._describe_denial(reply.exchange, reply.routing_key),
            )
        elif outcome is PublishOutcome.UNROUTABLE:
            # RabbitMQ reports a direct reply-to message as unroutable even if it was delivered.
            if reply.routing_key.startswith(DIRECT_REPLY_TO_PREFIX):
                return PublishOutcome.CONFIRMED
            self._metrics.count("result_unroutable")
        return outcome

    # --- retries ------------------------------------------------------------------------------------------------------

    def try_requeue(self, message: Message) -> bool:
        """Requeue an unstarted message. Return False if it needs `replace_unstarted` instead.

        That is so if it is near the broker's delivery limit, which for an external queue is unknown.
        """
        self._metrics.count("requeued:not-ready")
        delivery = message.handle.delivery
        source = message.source
        if not delivery.can_settle:  # the channel is closed, so the broker requeues the message itself
            return True
        if source.ordered:
            threshold = MAX_EXTERNAL_REQUEUES if source.external_queue else inf
        else:
            threshold = 1 if source.external_queue else REPUBLISH_AFTER_DELIVERIES
        if delivery.redelivered and (delivery.delivery_count or 0) >= threshold:
            return False
        delivery.requeue()
        return True

    async def replace_unstarted(self, message: Message) -> None:
        """Republish a message that cannot be requeued. That would misplace an ordered one, which is dead-lettered."""
        if not message.source.ordered:
            await self.republish(message, message.request)
            return
        await self.dead_letter(message, message.request, _TOO_MANY_REQUEUES)
        await self.send_external_failure(message, message.request, _TOO_MANY_REQUEUES)

    async def republish(
        self, message: Message, request: Request, delay_seconds: int = 0, queue: str = "", priority: int | None = None
    ) -> None:
        """Send `request` through the delay queues to `queue`, by default the one that the message came from."""
        delivery = message.handle.delivery
        request = request.republished_by(self._broker.user, message.sender.verified_name)
        if delivery.queue != topology.held_queue(self._outbound.service):  # a held job still belongs to its work queue
            request = request.with_delivery(arrival=message.get_arrival(self._outbound.clock))
        if request.attempt_key == message.handle.attempt_key:  # unchanged, it would be dropped as a copy
            request = request.with_delivery(hops=message.request.durable_options.hops + 1)
        to_queue = queue or delivery.queue
        routing_key = topology.delay_routing_key(delay_seconds, to_queue)
        body = encode(request)
        retry = Publication(
            exchange=topology.DELAY_EXCHANGE,
            routing_key=routing_key,
            body=body,
            message_id=request.id,
            kind="retry",
            reply_to=delivery.reply_to,
            priority=priority or get_own_priority(request, delivery),
        )
        if await self._publish(retry, PublishOutcome.TOO_LARGE) is PublishOutcome.CONFIRMED:
            due_at = self._outbound.clock.monotonic() + delay_seconds
            self.republish_meter.record(from_queue=message.source.queue, to_queue=to_queue, due_at=due_at)
            return
        # The retry is too large. An external client's message may fit with only its original body.
        smaller_request = request.with_native_body()
        if smaller_request is not request:
            await self.republish(message, smaller_request, delay_seconds, queue)
        else:
            record = self._build_dead_letter(
                delivery=delivery,
                message_id=request.id,
                body=body,
                decision=_RETRY_TOO_LARGE,
                attempts=message.request.attempt_number,
                sender=request.verified_caller,
            )
            record = replace(record, has_own_values=_has_values(request))
            await self._publish_dead_letter(delivery, message.source, record)

    def defer_unsupported_version(self, delivery: Delivery, source: QueueSource, reason: str, since_ms: int) -> None:
        """Settle a delivery by sending it through the delay queues, so that an upgraded sidecar can decode it."""
        self._metrics.count("unsupported_wire_version")
        now_ms = self._outbound.clock.mesh_ms()
        deferral = build_deferral_publication(
            delivery=delivery,
            message_id=_get_message_id(delivery),
            detail=reason,
            first_seen_ms=since_ms,
            now_ms=now_ms,
            identity=self._identity,
        )
        self.tasks.start(self._defer(delivery, source, deferral), "defer a message")

    async def _defer(self, delivery: Delivery, source: QueueSource, deferral: Publication) -> None:
        if await self._publish(deferral, PublishOutcome.TOO_LARGE) is PublishOutcome.CONFIRMED:
            delivery.ack()
        else:
            self.reject(delivery, source, _RETRY_TOO_LARGE)

    # --- dead letters -------------------------------------------------------------------------------------------------

    async def dead_letter(self, message: Message, request: Request, decision: SendToDeadLetters) -> None:
        if request.mirrored:
            self._metrics.count(f"mirror_failed:{decision.reason}")
            return
        if decision.response is not None:  # keep the retry state for the first attempt after a dead-letter replay
            request = replace(request, retry_state=get_retry_state(decision.response) or request.retry_state)
        has_run = decision.reason in _REASONS_AFTER_ATTEMPT
        delivery = message.handle.delivery
        source = message.source
        attempts = request.attempt_number if has_run else request.attempt_number - 1
        body = _get_replayable_body(delivery, request)
        record = self._build_dead_letter(
            delivery=delivery,
            message_id=request.id,
            body=body,
            decision=decision,
            attempts=attempts,
            sender=message.sender.verified_name,
        )
        record = replace(record, has_own_values=_has_values(request))
        if source.format is not None:
            external = source.format.encode_dead_letter(request, decision, attempts)
            if external is not None and await self._dead_letter_externally(external, source):
                return
        await self._publish_dead_letter(delivery, source, record, is_reported=True)

    def dead_letter_undecodable(
        self, delivery: Delivery, source: QueueSource, error: Exception, message: Message | None = None
    ) -> None:
        """Settle a delivery that could not be processed, whatever the error. It would otherwise occupy the prefetch."""
        detail = str(error)
        if not isinstance(error, DecodeError):
            logger.error("failed to process a message from queue %s", delivery.queue, exc_info=error)
            detail = f"processing failed: {type(error).__name__}: {detail[:MAX_ERROR_LENGTH]}"
        request = None
        sender = ""
        if message is not None:
            request = message.request
            sender = message.sender.verified_name
        if delivery.content_type != CONTENT_TYPE:
            # A dead-letter replay would take the bare body of an external message for a mesh record.
            request = to_request(delivery, source.external_queue, detail)
        self.reject(delivery, source, SendToDeadLetters(dead_letters.UNDECODABLE, detail), request, sender)

    def reject(
        self,
        delivery: Delivery,
        source: QueueSource,
        decision: SendToDeadLetters,
        request: Request | None = None,
        sender: str = "",
    ) -> None:
        """Dead-letter and acknowledge a delivery that has no `DeliveryHandle`, in the background."""
        message_id = _get_message_id(delivery) if request is None else request.id
        body = delivery.body if request is None else _get_replayable_body(delivery, request)
        record = self._build_dead_letter(
            delivery=delivery, message_id=message_id, body=body, decision=decision, attempts=0, sender=sender
        )
        self.tasks.start(self._reject(delivery, source, record), "dead-letter a message")

    async def _reject(self, delivery: Delivery, source: QueueSource, record: DeadLetter) -> None:
        await self._publish_dead_letter(delivery, source, record)
        delivery.ack()

    def _build_dead_letter(
        self,
        delivery: Delivery,
        message_id: str,
        body: bytes,
        decision: SendToDeadLetters,
        attempts: int,
        sender: str = "",
    ) -> DeadLetter:
        logger.error(
            "dead-lettering a message from queue %s (%s): %s", delivery.queue, decision.reason, decision.detail
        )
        self._metrics.count(f"dead_lettered:{decision.reason}")
        return DeadLetter(
            id=message_id,
            reason=decision.reason,
            detail=decision.detail,
            queue=delivery.queue,
            at_ms=self._outbound.clock.mesh_ms(),
            instance=self._identity,
            body=body,
            status=decision.status,
            excerpt=decision.excerpt,
            attempts=attempts,
            sender=sender,
            cause=decision.cause,
        )

    async def _publish_dead_letter(
        self, delivery: Delivery, source: QueueSource, record: DeadLetter, is_reported: bool = False
    ) -> None:
        """Publish to this service's dead-letter queue. Unless `is_reported`, a job's caller is notified later."""
        if not self._outbound.has_durable_queues():  # the service has only calls, and the log entry must do
            return
        is_job = delivery.reply_to and topology.parse_job_service(delivery.queue)
        if is_job and not is_reported:
            routing_key = topology.missing_result_key(source.topic)
        else:
            routing_key = topology.dead_letter_queue(source.topic)
        publication = Publication(
            exchange=topology.DEAD_LETTER_EXCHANGE,
            routing_key=routing_key,
            body=encode(record),
            message_id=record.id,
            kind="dead",
            reply_to=delivery.reply_to,
        )
        await self._publish(publication)

    async def _dead_letter_externally(self, publication: Publication, source: QueueSource) -> bool:
        destination = describe_amqp_destination(publication.exchange, publication.routing_key)
        now = self._outbound.clock.monotonic()
        self._outbound.journal.record_event(publication.message_id, now, "left", source.topic, destination)
        for attempts_left in reversed(range(MAX_EXTERNAL_DEAD_LETTER_ATTEMPTS)):
            outcomes = await self._publisher.publish(publication, UNTIL_SENT)
            outcome = outcomes[-1]
            if outcome is PublishOutcome.CONFIRMED:
                return True
            if not attempts_left or not outcome.is_unknown:
                break
            await asyncio.sleep(MIN_BACKOFF_SECONDS)
        logger.error(
            "%s did not confirm a dead letter (%s); using the mesh's dead-letter queue: see `meshq dead list`",
            destination,
            self._describe_denial(publication.exchange, publication.routing_key) or outcome.value,
        )
        return False

    # --- publishing ---------------------------------------------------------------------------------------------------

    async def _publish(self, publication: Publication, *final_outcomes: PublishOutcome) -> PublishOutcome:
        """Publish until the message is confirmed or has one of `final_outcomes`. Shrink it if it is too large."""
        failure_count = 0
        while True:
            outcomes = await self._publisher.publish(publication, UNTIL_OUTCOME_KNOWN)
            outcome = outcomes[-1]
            if outcome is PublishOutcome.CONFIRMED or outcome in final_outcomes:
                return outcome
            if outcome is PublishOutcome.TOO_LARGE:
                smaller = self._shrink(publication)
                if len(smaller.body) < len(publication.body):
                    publication = smaller
                    continue
            if not failure_count:
                logger.error(
                    "failed to publish %s for message %s: %s (exchange=%s, routing_key=%s); retrying",
                    publication.kind,
                    publication.message_id,
                    outcome.value,
                    publication.exchange,
                    publication.routing_key,
                )
            await asyncio.sleep(backoff_seconds(failure_count, MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS))
            failure_count += 1

    def _shrink(self, publication: Publication) -> Publication:
        max_bytes = self._broker.max_message_bytes
        if max_bytes is None or len(publication.body) <= max_bytes or publication.native_properties is not None:
            return publication
        if lossless := move_record_to_header(publication, max_bytes, self._broker.user):
            return lossless
        return replace(publication, body=shrink_to_fit(publication.body, max_bytes))

    def _describe_denial(self, exchange: str, routing_key: str) -> str:
        denial = self._publisher.denials.find(exchange, routing_key)
        return "" if denial is None else denial.detail


_REASONS_AFTER_ATTEMPT = (
    dead_letters.REJECTED,
    dead_letters.ATTEMPTS_EXHAUSTED,
    dead_letters.RESULT_TOO_LARGE,
    dead_letters.RESULT_REFUSED,
    dead_letters.RESULT_QUOTA,
)
_RETRY_TOO_LARGE = SendToDeadLetters(
    dead_letters.UNSENDABLE, "the message cannot be retried: with its retry metadata it is too large for the broker"
)

_TOO_MANY_REQUEUES = SendToDeadLetters(
    dead_letters.DELIVERY_LIMIT,
    f"the message was requeued {MAX_EXTERNAL_REQUEUES} times, and its queue could drop it at its delivery limit: "
    "replay it once the app is running steadily",
)


def get_own_priority(request: Request, delivery: Delivery) -> int | None:
    held = request.durable_options.held
    return delivery.priority if held is None else held.priority


def _get_message_id(delivery: Delivery) -> str:
    return delivery.message_id if is_valid_message_id(delivery.message_id) else dead_letters.UNKNOWN_ID


def _get_replayable_body(delivery: Delivery, request: Request) -> bytes:
    """Return the delivered body, unless a dead-letter replay could not restore `request` from it."""
    return encode(request) if request.native or request.retry_state or _has_values(request) else delivery.body


def _has_values(request: Request) -> bool:
    return request.is_durable and request.durable_options.values is not None
