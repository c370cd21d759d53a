"""Settles deliveries: publishes the result, retry or dead letter, waits for the confirm, then acknowledges.

If any step fails, the message is still in its queue. A publication that the broker does not confirm is retried. After a
connection loss the broker redelivers the message. If it returns to this sidecar, the pending publications are attached
to the new delivery, and the app is not called twice. If this service lacks permission to publish a result, the result
is dead-lettered and the message is settled.

Results for one service that are ready in the same event-loop iteration are published as one batch.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from meshq.core.backoff import backoff_seconds
from meshq.core.delivery.decisions import SendToDeadLetters, is_expired, is_safe_to_retry
from meshq.core.errors import Problem
from meshq.core.protocol import dead_letters, topology
from meshq.core.protocol.message import AttemptKey, DeadLetter, Request, is_valid_message_id
from meshq.core.protocol.message_codec import (
    CONTENT_TYPE,
    DecodeError,
    decode,
    encode,
    encode_dead_letter,
    encode_request,
)
from meshq.core.traffic.limits import MAX_BATCH_REPLIES, shrink_to_fit, split_into_batches
from meshq.core.traffic.sinks import describe_destination
from meshq.interfaces import Broker, Clock, Delivery, Metrics, Publication, PublishOutcome
from meshq.tasks import TimerGroup
from meshq_sidecar.inbound.identity import SenderIdentity
from meshq_sidecar.inbound.message_parser import hash_content, native_message_to_request
from meshq_sidecar.inbound.queue_source import QueueSource
from meshq_sidecar.inbound.recent_messages import RecentMessages
from meshq_sidecar.inbound.version_skew import build_deferral_publication

logger = logging.getLogger(__name__)

MIN_RETRY_DELAY_SECONDS, MAX_RETRY_DELAY_SECONDS = 1.0, 15.0
"""Bounds of the exponential backoff for retrying a failed publication."""
CONFIRM_WINDOW_FULL_RETRY_SECONDS = 0.05
"""Retry delay if a publication failed only because too many messages were awaiting a publisher confirm."""
MAX_EXTERNAL_DEAD_LETTER_ATTEMPTS = 5
"""Maximum attempts to publish a dead letter to an exchange or queue that meshq does not manage.

Several are needed because the destination queue may be electing a leader.
"""
REPLY_EXCHANGES = (topology.REPLIES_EXCHANGE, "")
"""Exchanges that carry replies: the mesh's own, and the default exchange for external AMQP clients."""
DIRECT_REPLY_TO_PREFIX = "amq.rabbitmq.reply-to."
"""Prefix of RabbitMQ's direct reply-to addresses. The broker reports such replies as unroutable even if delivered."""


@dataclass(eq=False)
class PendingSettlement:
    """A message that will be acknowledged once its `unconfirmed_count` publications have been confirmed."""

    attempt_key: AttemptKey
    delivery: Delivery
    topic: str = ""
    """This service's topic, which determines the dead-letter queue."""
    on_settled: Callable[[], None] | None = None
    """Called once the message is acknowledged. If its connection was lost, called at the same point without the ack."""
    unconfirmed_count: int = 0
    dead_lettered: bool = False
    on_reply_undelivered: Callable[[], None] | None = None
    """Called instead of `on_settled` if the reply reaches no client. The message then stays unsettled."""
    build_too_large_reply: Callable[[], Publication] | None = None
    """Builds the error reply that replaces a native AMQP reply that is too large for the broker."""
    native_dead_letter: Publication | None = None
    """The dead letter to publish to a destination outside the mesh, if the subscription has one.

    The mesh's own dead-letter queue is used only if that publication fails.
    """

    @property
    def message_id(self) -> str:
        return self.attempt_key[0]

    @property
    def key(self) -> tuple[str, AttemptKey]:
        return self.delivery.queue, self.attempt_key


def _get_message_id(delivery: Delivery) -> str:
    return delivery.message_id if is_valid_message_id(delivery.message_id) else dead_letters.UNKNOWN_ID


def attempt_key_from_id(message_id: str) -> AttemptKey:
    """Return the `AttemptKey` of a message that has no attempt counters: a call result or an undecodable message."""
    return message_id, 0, 0, 0


class Settler:
    """Publishes a message's result, retry or dead letter, and acknowledges the message after the confirm.

    Args:
        broker: The broker to publish to.
        clock: Provides the timestamps of dead letters.
        metrics: Records settlement metrics.
        identity: This instance, as recorded in dead letters.
        find_denial: Takes an exchange and a routing key. Returns a problem if this service is known to lack permission
            to publish there, otherwise None.
    """

    def __init__(
        self,
        broker: Broker,
        clock: Clock,
        metrics: Metrics,
        identity: str,
        find_denial: Callable[[str, str], Problem | None] = lambda exchange, key: None,
    ) -> None:
        self._broker = broker
        self._clock = clock
        self._metrics = metrics
        self._identity = identity
        self.on_idle: Callable[[], None] = lambda: None
        """Called whenever the last pending settlement completes."""
        self.find_denial = find_denial
        self.has_dead_letter_queue = True
        """Whether the service has a dead-letter queue.

        A service without one handles only request-reply calls, and its dead letters are only logged.
        """
        self._timers = TimerGroup()
        self._pending_settlements: set[PendingSettlement] = set()
        self._settlements_by_key: dict[tuple[str, AttemptKey], PendingSettlement] = {}
        self._messages_settled_without_ack = RecentMessages(clock)
        """Messages that were settled but could not be acknowledged, because their connection was lost."""
        self._pending_results: dict[str, list[tuple[bytes, PendingSettlement]]] = {}
        """Maps each reply address to the encoded results that became ready for it in this event-loop iteration."""

    @property
    def is_idle(self) -> bool:
        return not self._pending_settlements

    def close(self) -> None:
        """Cancel all retries. Unsettled messages stay in their queues."""
        self._timers.close()

    def publish_result(self, settlement: PendingSettlement, reply_to: str, encoded_result: bytes) -> None:
        """Publish the encoded result `record` to `reply_to`, and then acknowledge the message."""
        self._track(settlement, 1)
        if not self._pending_results:
            asyncio.get_running_loop().call_soon(self._flush_results)
        self._pending_results.setdefault(reply_to, []).append((encoded_result, settlement))

    def publish_retry(self, settlement: PendingSettlement, request: Request, delay: int, queue: str) -> None:
        """Publish `request` to `queue` with a broker-side delay of `delay` seconds, then acknowledge the message."""
        routing_key, reply_to, priority = (
            topology.delay_routing_key(delay, queue),
            settlement.delivery.reply_to,
            settlement.delivery.priority,
        )
        publication = Publication(
            topology.DELAY_EXCHANGE, routing_key, encode_request(request), request.id, "retry", reply_to, None, priority
        )
        self.publish_all(settlement, publication)

    def publish_all(self, settlement: PendingSettlement, *publications: Publication) -> None:
        """Acknowledge the message once the broker has confirmed all `publications`."""
        self._track(settlement, len(publications))
        for publication in publications:
            self._publish([settlement], publication, 0)

    def dead_letter(
        self,
        settlement: PendingSettlement,
        decision: SendToDeadLetters,
        attempt_count: int,
        sender: SenderIdentity,
        failure_replies: Sequence[Publication],
        request: Request | None = None,
    ) -> None:
        """Publish the message to its topic's dead-letter queue, notify its sender, and acknowledge it.

        Args:
            settlement: The message to settle.
            decision: The reason for dead-lettering.
            attempt_count: Number of attempts made.
            sender: The message's original sender.
            failure_replies: Publications that report the failure to the sender.
            request: The decoded request. It replaces the delivered body for a native AMQP message, which a dead-letter
                replay could not restore otherwise, and when its `Meshq-Retry-State` must reach the next attempt. A
                callback likewise replaces the batch of results from which it was built.
        """
        delivery = settlement.delivery
        body = (
            encode_request(request)
            if request is not None
            and (request.native or request.retry_state or topology.parse_results_service(delivery.queue))
            else delivery.body
        )
        dead_letter = self._build_dead_letter(settlement, decision, delivery.queue, body, attempt_count, sender)
        if not self.has_dead_letter_queue:
            self.ack(settlement)
        elif settlement.native_dead_letter is None:
            self.publish_all(settlement, dead_letter, *failure_replies)
        else:
            self._track(settlement, 1 + len(failure_replies))
            self._dead_letter_externally(
                settlement, settlement.native_dead_letter, dead_letter, MAX_EXTERNAL_DEAD_LETTER_ATTEMPTS
            )
            for result in failure_replies:
                self._publish([settlement], result, 0)

    def dead_letter_undecodable(self, delivery: Delivery, source: QueueSource, error: Exception) -> None:
        """Dead-letter a message that could not be decoded, whatever the error.

        An unsettled message would occupy a prefetch slot, and enough of them would stall the service.
        """
        detail = str(error)
        if not isinstance(error, DecodeError):
            logger.error("failed to process a message from queue %s", delivery.queue, exc_info=error)
            detail = f"processing failed: {type(error).__name__}: {detail[:200]}"
        message_id, request = _get_message_id(delivery), None
        if delivery.content_type != CONTENT_TYPE:  # a dead-letter replay would take the bare body for a mesh record
            request = native_message_to_request(delivery, source.external_queue, detail)
            message_id = request.id
        settlement = PendingSettlement(attempt_key_from_id(message_id), delivery, source.topic)
        self.dead_letter(
            settlement, SendToDeadLetters(dead_letters.UNDECODABLE, detail), 0, SenderIdentity("", False), (), request
        )

    def defer_unsupported_version(self, delivery: Delivery, topic: str, reason: str, deferred_since_ms: int) -> None:
        """Requeue a message with a delay, so that an upgraded sidecar can decode its newer wire format version."""
        self._metrics.count("unsupported_wire_version")
        message_id = _get_message_id(delivery)
        publication = build_deferral_publication(
            delivery, message_id, reason, deferred_since_ms, self._clock.mesh_ms(), self._identity
        )
        self.publish_all(PendingSettlement(attempt_key_from_id(message_id), delivery, topic), publication)

    def ack(self, settlement: PendingSettlement) -> None:
        """Acknowledge a message that has nothing left to publish."""
        if settlement.delivery.can_settle:
            settlement.delivery.ack()
        else:
            self._messages_settled_without_ack.put(settlement.key, hash_content(settlement.delivery))
        self._untrack(settlement, settlement.on_settled)

    def reattach_redelivery(self, attempt_key: AttemptKey, delivery: Delivery) -> bool:
        """Attach a redelivery to the message's pending or completed settlement, and return whether there was one."""
        key, content_hash = (delivery.queue, attempt_key), hash_content(delivery)
        if self._messages_settled_without_ack.get(key) == content_hash:
            self._messages_settled_without_ack.discard(key)
            delivery.ack()
            return True
        settlement = self._settlements_by_key.get(key)
        if settlement is None or settlement.delivery.can_settle or hash_content(settlement.delivery) != content_hash:
            return False  # if the first delivery is still live, this is a second message with the same id
        settlement.delivery = delivery
        return True

    def _track(self, settlement: PendingSettlement, publication_count: int) -> None:
        settlement.unconfirmed_count = publication_count
        self._pending_settlements.add(settlement)
        self._settlements_by_key[settlement.key] = settlement

    def _build_dead_letter(
        self,
        settlement: PendingSettlement,
        decision: SendToDeadLetters,
        queue: str,
        body: bytes,
        attempt_count: int,
        sender: SenderIdentity,
    ) -> Publication:
        """Build a dead letter, and record it in the log and the metrics.

        `queue` is the message's source queue or, for a result that may not be published, its routing key.
        """
        logger.error(
            "dead-lettering a message from queue %s (%s): %s",
            settlement.delivery.queue,
            decision.reason,
            decision.detail,
        )
        self._metrics.count(f"dead_lettered:{decision.reason}")
        settlement.dead_lettered = True
        dead_letter = DeadLetter(
            settlement.message_id,
            decision.reason,
            decision.detail,
            queue,
            self._clock.mesh_ms(),
            self._identity,
            body,
            decision.status,
            decision.excerpt,
            attempt_count,
            sender.verified_name,
            cause=decision.cause,
        )
        body, reply_to = encode_dead_letter(dead_letter), settlement.delivery.reply_to
        return Publication(
            topology.DEAD_LETTER_EXCHANGE,
            topology.dead_letter_queue(settlement.topic),
            body,
            settlement.message_id,
            "dead",
            reply_to,
        )

    def _dead_letter_externally(
        self,
        settlement: PendingSettlement,
        native_dead_letter: Publication,
        dead_letter: Publication,
        attempts_left: int,
    ) -> None:
        def fall_back(reason: str) -> None:
            destination = describe_destination(native_dead_letter.exchange, native_dead_letter.routing_key)
            logger.error(
                "%s did not confirm a dead letter (%s); using the mesh's dead-letter queue: see `meshq dead list`",
                destination,
                reason,
            )
            self._publish([settlement], dead_letter, 0)

        def on_outcome(outcome: PublishOutcome) -> None:
            if outcome is PublishOutcome.CONFIRMED:
                self._on_confirmed(settlement)
            elif outcome in (PublishOutcome.UNAVAILABLE, PublishOutcome.FULL):
                self._timers.call_later(
                    MIN_RETRY_DELAY_SECONDS,
                    self._dead_letter_externally,
                    settlement,
                    native_dead_letter,
                    dead_letter,
                    attempts_left,
                )
            elif outcome in (PublishOutcome.UNKNOWN, PublishOutcome.REJECTED) and attempts_left > 1:
                self._timers.call_later(
                    MIN_RETRY_DELAY_SECONDS,
                    self._dead_letter_externally,
                    settlement,
                    native_dead_letter,
                    dead_letter,
                    attempts_left - 1,
                )
            else:
                fall_back(outcome.value)

        if (problem := self.find_denial(native_dead_letter.exchange, native_dead_letter.routing_key)) is not None:
            fall_back(problem.detail)
        else:
            self._broker.publish(native_dead_letter, on_outcome)

    def _flush_results(self) -> None:
        pending_results, self._pending_results = self._pending_results, {}
        for reply_to, records in pending_results.items():
            for result_group in split_into_batches(records, lambda result: len(result[0]), MAX_BATCH_REPLIES):
                bodies, settlements = zip(*result_group, strict=True)
                publication = Publication(
                    topology.REPLIES_EXCHANGE, reply_to, b"".join(bodies), settlements[0].message_id, "result"
                )
                self._publish(list(settlements), publication, 0)

    def _publish(self, settlements: list[PendingSettlement], publication: Publication, retry_count: int) -> None:
        if publication.exchange in REPLY_EXCHANGES:
            problem = self.find_denial(publication.exchange, publication.routing_key)
            if problem is not None:
                self._dead_letter_results(settlements, publication, problem)
                return
        self._broker.publish(publication, partial(self._on_publish_outcome, settlements, publication, retry_count))

    def _dead_letter_results(
        self, settlements: list[PendingSettlement], publication: Publication, problem: Problem
    ) -> None:
        """Dead-letter results that this service lacks permission to publish.

        No second dead letter is created for a message that was itself dead-lettered.
        """
        logger.error("cannot publish results to %s: %s", publication.routing_key, problem.detail)
        if publication.native_properties is not None:
            for settlement in settlements:
                self._on_reply_undelivered(settlement)
            return
        records = {record.id: record for record in decode(publication.body)}
        for settlement in settlements:
            if settlement.dead_lettered:
                self._on_confirmed(settlement)
            else:
                decision = SendToDeadLetters(
                    dead_letters.UNSENDABLE,
                    f"the message was processed, but publishing its result is not permitted: {problem.detail}",
                )
                body, anonymous_sender = encode(records[settlement.message_id]), SenderIdentity("", False)
                self._publish(
                    [settlement],
                    self._build_dead_letter(
                        settlement, decision, publication.routing_key, body, settlement.attempt_key[1], anonymous_sender
                    ),
                    0,
                )

    def _on_publish_outcome(
        self, settlements: list[PendingSettlement], publication: Publication, retry_count: int, outcome: PublishOutcome
    ) -> None:
        if outcome is PublishOutcome.UNROUTABLE and publication.exchange in REPLY_EXCHANGES:
            if not publication.routing_key.startswith(DIRECT_REPLY_TO_PREFIX):
                # The sender's results queue no longer exists, so there is no recipient.
                self._metrics.count("result_unroutable")
                for settlement in settlements:
                    self._on_reply_undelivered(settlement)
                return
        elif outcome is PublishOutcome.TOO_LARGE:
            self._publish_truncated(settlements, publication, retry_count)
            return
        elif outcome is not PublishOutcome.CONFIRMED:
            self._retry(settlements, publication, retry_count, outcome)
            return
        for settlement in settlements:
            self._on_confirmed(settlement)

    def _publish_truncated(
        self, settlements: list[PendingSettlement], publication: Publication, retry_count: int
    ) -> None:
        """Publish a truncated version of a message that is too large for the broker, or an error in its place."""
        size = len(publication.body)
        if settlements[0].build_too_large_reply is not None:
            build_substitute, settlements[0].build_too_large_reply = settlements[0].build_too_large_reply, None
            self._publish(settlements, build_substitute(), retry_count)
            return
        if publication.exchange == topology.DELAY_EXCHANGE:
            (settlement,), (record,) = settlements, decode(publication.body)
            if isinstance(record, Request) and (smaller_request := record.with_native_body()) is not record:
                self._publish(settlements, publication._replace(body=encode(smaller_request)), retry_count)
                return
            caller = record.verified_caller if isinstance(record, Request) else ""
            decision = SendToDeadLetters(
                dead_letters.UNSENDABLE,
                "the message cannot be retried: with its retry metadata it is too large for the broker",
            )
            publication = self._build_dead_letter(
                settlement,
                decision,
                settlement.delivery.queue,
                publication.body,
                settlement.attempt_key[1],
                SenderIdentity(caller, bool(caller)),
            )
        publication = publication._replace(body=shrink_to_fit(publication.body, self._broker.max_message_bytes or size))
        if len(publication.body) < size:
            self._publish(settlements, publication, retry_count)
        else:
            self._retry(settlements, publication, retry_count, PublishOutcome.TOO_LARGE)

    def _on_confirmed(self, settlement: PendingSettlement) -> None:
        settlement.unconfirmed_count -= 1
        if settlement.unconfirmed_count == 0:
            self.ack(settlement)

    def _retry(
        self, settlements: list[PendingSettlement], publication: Publication, retry_count: int, outcome: PublishOutcome
    ) -> None:
        """Schedule another attempt to publish a result, retry or dead letter that the broker did not confirm.

        The attempt is made even if the original delivery's connection is lost, because the app has processed the
        message and its redelivery may go to another instance.
        """
        if retry_count == 0 and outcome in (PublishOutcome.UNROUTABLE, PublishOutcome.REJECTED):
            logger.error(
                "failed to publish %s for a message from queue %s: %s (exchange=%s, routing_key=%s); retrying",
                publication.kind, settlements[0].delivery.queue, outcome.value,
                publication.exchange, publication.routing_key,
            )  # fmt: skip
        delay = (
            CONFIRM_WINDOW_FULL_RETRY_SECONDS
            if outcome is PublishOutcome.FULL
            else backoff_seconds(retry_count, MIN_RETRY_DELAY_SECONDS, MAX_RETRY_DELAY_SECONDS)
        )
        self._timers.call_later(delay, self._publish, settlements, publication, retry_count + 1)

    def _on_reply_undelivered(self, settlement: PendingSettlement) -> None:
        """Continue a settlement whose reply or result could not be routed to any recipient."""
        if settlement.on_reply_undelivered is None:
            self._on_confirmed(settlement)
        else:
            self._untrack(settlement, settlement.on_reply_undelivered)

    def _untrack(self, settlement: PendingSettlement, callback: Callable[[], None] | None) -> None:
        self._pending_settlements.discard(settlement)
        if self._settlements_by_key and self._settlements_by_key.get(settlement.key) is settlement:
            del self._settlements_by_key[settlement.key]
        if callback is not None:
            callback()
        if not self._pending_settlements:
            self.on_idle()


def republish_call(broker: Broker, topic: str, delivery: Delivery, request: Request) -> bool:
    """Return a request-reply call to its queue by publishing a copy and acknowledging the original.

    A requeue would set the `redelivered` flag, which suggests that the call may have started. The copy also carries
    the attempt counts. If publishing is not possible, a call that is idempotent or needs a start permit is requeued
    instead. An expired call is acknowledged and dropped.

    Args:
        broker: The broker to publish to.
        topic: The destination topic.
        delivery: The original delivery.
        request: The copy to publish, with `remaining_ms` updated.

    Returns:
        False if the call could be neither published nor requeued. The delivery is then still unsettled.
    """
    if is_expired(request.remaining_ms):
        delivery.ack()
        return True
    routing_key = topology.call_destination(topic, request.key).key
    body = encode_request(request)
    publication = Publication(
        topology.CALLS_EXCHANGE, routing_key, body, request.id, "call", delivery.reply_to, request.remaining_ms
    )
    if broker.send(publication):
        delivery.ack()
    elif is_safe_to_retry(request) or request.permit is not None:
        delivery.requeue()
    else:
        return False
    return True
