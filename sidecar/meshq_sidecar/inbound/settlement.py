"""How a delivery is settled. First everything that follows from it (a result, a retry, a dead letter) is published and
confirmed, then it is acknowledged. If anything fails in between, the message is still in its queue.

A publication that the broker does not take is kept and tried again. When the connection is lost, the broker delivers
the message again; if it comes back to this sidecar, the publications go on for the new delivery and the app is not
asked twice. If this service lacks the right to publish a result, a dead letter keeps the result and the message is
settled.

Results to one service that are ready in the same turn of the event loop leave as one message (a pack)."""

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from meshq.core.delivery.decisions import SendToDeadLetters, is_expired, is_safe_to_retry
from meshq.core.errors import Problem
from meshq.core.protocol import dead_letters, topology
from meshq.core.protocol.message import (
    CONTENT_TYPE,
    AttemptKey,
    DeadLetter,
    DecodeError,
    Request,
    decode,
    encode,
    encode_dead_letter,
    encode_request,
    is_valid_id,
)
from meshq.core.traffic.limits import MAX_BATCH_REPLIES, shrink_to_fit, split_into_batches
from meshq.core.traffic.sinks import describe_destination
from meshq.interfaces import Broker, Clock, Delivery, Metrics, Publication, PublishOutcome
from meshq.tasks import TimerGroup
from meshq_sidecar.inbound.job import QueueSource, RecentMessages, SenderIdentity, as_request, hash_content
from meshq_sidecar.inbound.version_skew import build_deferral

logger = logging.getLogger(__name__)

MIN_RETRY_DELAY_SECONDS, MAX_RETRY_DELAY_SECONDS = 1.0, 15.0
"""Seconds before a refused publication is tried again, doubled up to the second number."""
WINDOW_FULL_RETRY_SECONDS = 0.05
"""The same pause if only the window of unconfirmed messages was full."""
MAX_EXTERNAL_DEAD_LETTER_ATTEMPTS = 5
"""Attempts to publish a dead letter to an exchange of others, whose queue may be electing a leader."""
REPLY_EXCHANGES = (topology.REPLIES_EXCHANGE, "")
"""Exchanges for answers: to services, and to clients without meshq."""
DIRECT_REPLY_TO_PREFIX = "amq.rabbitmq.reply-to."
"""The prefix of RabbitMQ's direct reply-to. The broker reports such an answer as unroutable even if the client got
it."""


@dataclass(eq=False)
class PendingSettlement:
    """One message on its way out of its queue; `unconfirmed` publications are not confirmed yet."""

    attempt_key: AttemptKey
    delivery: Delivery
    topic: str = ""
    """The topic of the service, which would get the dead letter."""
    on_settled: Callable[[], None] | None = None
    """Called once the message is acknowledged, or the broker has it again."""
    unconfirmed: int = 0
    dead_lettered: bool = False
    on_undelivered: Callable[[], None] | None = None
    """Called instead of `on_settled` if no client gets the answer. The message stays unsettled then."""
    build_too_large_reply: Callable[[], Publication] | None = None
    """Makes the substitute for a plain answer that is too large."""
    native_dead_letter: Publication | None = None
    """The dead letter for an exchange or a queue of others. The mesh keeps its own only if this one is not taken."""

    @property
    def message_id(self) -> str:
        return self.attempt_key[0]

    @property
    def key(self) -> tuple[str, AttemptKey]:
        return self.delivery.queue, self.attempt_key


def _get_message_id(delivery: Delivery) -> str:
    return delivery.message_id if is_valid_id(delivery.message_id) else dead_letters.UNKNOWN_ID


def attempt_key_from_id(message_id: str) -> AttemptKey:
    """The identity of a message without attempts and replays: a result, or an unreadable message."""
    return message_id, 0, 0, 0


class Settler:
    """`denial(exchange, key)` says why this service may not publish there, as far as is known."""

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
        """Called whenever the last move has ended."""
        self.find_denial = find_denial
        self.has_dead_letter_queue = True
        """Whether the service has a queue for dead letters. Without one it takes only waited calls, and just logs the
        dead ones."""
        self._timers = TimerGroup()
        self._pending: set[PendingSettlement] = set()
        self._by_key: dict[tuple[str, AttemptKey], PendingSettlement] = {}
        self._settled_without_ack = RecentMessages(clock)
        """Settled messages that could not be acknowledged."""
        self._pending_results: dict[str, list[tuple[bytes, PendingSettlement]]] = {}
        """reply_to -> the results of this turn of the event loop."""

    @property
    def is_idle(self) -> bool:
        return not self._pending

    def close(self) -> None:
        """Nothing is tried again after this. Messages that are not settled stay in their queues."""
        self._timers.close()

    def publish_result(self, settlement: PendingSettlement, reply_to: str, record: bytes) -> None:
        """The message is handled: send its result, a record, to `reply_to`."""
        self._track(settlement, 1)
        if not self._pending_results:
            asyncio.get_running_loop().call_soon(self._flush_results)
        self._pending_results.setdefault(reply_to, []).append((record, settlement))

    def publish_retry(self, settlement: PendingSettlement, request: Request, delay: int, queue: str) -> None:
        """Send the message to `queue` as `request`, after `delay` seconds in the broker."""
        key, reply_to, priority = (
            topology.delay_routing_key(delay, queue),
            settlement.delivery.reply_to,
            settlement.delivery.priority,
        )
        publication = Publication(
            topology.DELAY_EXCHANGE, key, encode_request(request), request.id, "retry", reply_to, None, priority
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
        attempts: int,
        sender: SenderIdentity,
        results: Sequence[Publication],
        request: Request | None = None,
    ) -> None:
        """Send the message to the dead letters of its topic, and results that say so to its sender. The dead letter
        holds `request` instead of the delivered body in two cases: a replay could not restore a message of another
        publisher, and `Meshq-Retry-State` must reach the next attempt."""
        delivery = settlement.delivery
        body = (
            encode_request(request)
            if request is not None and (request.native or request.retry_state)
            else delivery.body
        )
        dead_letter = self._build_dead_letter(settlement, decision, delivery.queue, body, attempts, sender)
        if not self.has_dead_letter_queue:
            self.ack(settlement)
        elif settlement.native_dead_letter is None:
            self.publish_all(settlement, dead_letter, *results)
        else:
            self._track(settlement, 1 + len(results))
            self._dead_letter_externally(
                settlement, settlement.native_dead_letter, dead_letter, MAX_EXTERNAL_DEAD_LETTER_ATTEMPTS
            )
            for result in results:
                self._publish([settlement], result, 0)

    def dead_letter_undecodable(self, delivery: Delivery, source: QueueSource, error: Exception) -> None:
        """Bury a message that could not be read, whatever the error. Unsettled it would keep its place in the prefetch,
        and enough of them would stop the service."""
        detail = str(error)
        if not isinstance(error, DecodeError):
            logger.error("taking a message of %s failed", delivery.queue, exc_info=error)
            detail = f"it could not be taken: {type(error).__name__}: {detail[:200]}"
        message_id, request = _get_message_id(delivery), None
        if delivery.content_type != CONTENT_TYPE:  # a replay would take the bare body for a mesh record
            request = as_request(delivery, source.external_queue, detail)
            message_id = request.id
        settlement = PendingSettlement(attempt_key_from_id(message_id), delivery, source.topic)
        self.dead_letter(
            settlement, SendToDeadLetters(dead_letters.UNDECODABLE, detail), 0, SenderIdentity("", False), (), request
        )

    def defer_unsupported_version(self, delivery: Delivery, topic: str, reason: str, since_ms: int) -> None:
        """The message is of a later wire version. It comes back to its queue for an instance that can read it."""
        self._metrics.count("unsupported_wire_version")
        message_id = _get_message_id(delivery)
        publication = build_deferral(delivery, message_id, reason, since_ms, self._clock.mesh_ms(), self._identity)
        self.publish_all(PendingSettlement(attempt_key_from_id(message_id), delivery, topic), publication)

    def ack(self, settlement: PendingSettlement) -> None:
        """Acknowledge the message: nothing more follows from it."""
        if settlement.delivery.can_settle:
            settlement.delivery.ack()
        else:
            self._settled_without_ack.put(settlement.key, hash_content(settlement.delivery))
        self._untrack(settlement, settlement.on_settled)

    def reattach_redelivery(self, attempt_key: AttemptKey, delivery: Delivery) -> bool:
        """Whether this message, delivered again, is on its way out already. If so, it goes on with this delivery."""
        key, content_hash = (delivery.queue, attempt_key), hash_content(delivery)
        if self._settled_without_ack.get(key) == content_hash:
            self._settled_without_ack.discard(key)
            delivery.ack()
            return True
        settlement = self._by_key.get(key)
        if settlement is None or settlement.delivery.can_settle or hash_content(settlement.delivery) != content_hash:
            return False  # if the first is live, the sender sent a second message with this id
        settlement.delivery = delivery
        return True

    def _track(self, settlement: PendingSettlement, publication_count: int) -> None:
        settlement.unconfirmed = publication_count
        self._pending.add(settlement)
        self._by_key[settlement.key] = settlement

    def _build_dead_letter(
        self,
        settlement: PendingSettlement,
        decision: SendToDeadLetters,
        queue: str,
        body: bytes,
        attempts: int,
        sender: SenderIdentity,
    ) -> Publication:
        """`queue` is the message's queue, or the routing key to which it could not be sent."""
        logger.error("a message of %s is dead (%s): %s", settlement.delivery.queue, decision.reason, decision.detail)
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
            attempts,
            sender.verified_name,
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
                "%s did not confirm a dead letter (%s), so the mesh keeps it: see `meshq dead list`",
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
        pending, self._pending_results = self._pending_results, {}
        for reply_to, records in pending.items():
            for group in split_into_batches(records, lambda result: len(result[0]), MAX_BATCH_REPLIES):
                bodies, settlements = zip(*group, strict=True)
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
        """Bury results that may not be sent. If the message itself is dead, its own dead letter is enough."""
        logger.error("results for %s are not sent: %s", publication.routing_key, problem.detail)
        if publication.native_properties is not None:
            for settlement in settlements:
                self._on_undelivered(settlement)
            return
        records = {record.id: record for record in decode(publication.body)}
        for settlement in settlements:
            if settlement.dead_lettered:
                self._on_confirmed(settlement)
            else:
                decision = SendToDeadLetters(
                    dead_letters.UNSENDABLE,
                    f"its message was handled, and its result may not be sent: {problem.detail}",
                )
                body, anonymous = encode(records[settlement.message_id]), SenderIdentity("", False)
                self._publish(
                    [settlement],
                    self._build_dead_letter(
                        settlement, decision, publication.routing_key, body, settlement.attempt_key[1], anonymous
                    ),
                    0,
                )

    def _on_publish_outcome(
        self, settlements: list[PendingSettlement], publication: Publication, retry_count: int, outcome: PublishOutcome
    ) -> None:
        if outcome is PublishOutcome.UNROUTABLE and publication.exchange in REPLY_EXCHANGES:
            if not publication.routing_key.startswith(DIRECT_REPLY_TO_PREFIX):
                # The sender has no queue for results any more, so nobody is left to tell.
                self._metrics.count("result_unroutable")
                for settlement in settlements:
                    self._on_undelivered(settlement)
                return
        elif outcome is PublishOutcome.TOO_LARGE:
            self._publish_smaller(settlements, publication, retry_count)
            return
        elif outcome is not PublishOutcome.CONFIRMED:
            self._retry(settlements, publication, retry_count, outcome)
            return
        for settlement in settlements:
            self._on_confirmed(settlement)

    def _publish_smaller(
        self, settlements: list[PendingSettlement], publication: Publication, retry_count: int
    ) -> None:
        """Publish a smaller version of a message that is too large for the broker."""
        size = len(publication.body)
        if settlements[0].build_too_large_reply is not None:
            build_substitute, settlements[0].build_too_large_reply = settlements[0].build_too_large_reply, None
            self._publish(settlements, build_substitute(), retry_count)
            return
        if publication.exchange == topology.DELAY_EXCHANGE:
            (settlement,), (record,) = settlements, decode(publication.body)
            if isinstance(record, Request) and (smaller := record.with_native_body()) is not record:
                self._publish(settlements, publication._replace(body=encode(smaller)), retry_count)
                return
            caller = record.verified_caller if isinstance(record, Request) else ""
            decision = SendToDeadLetters(
                dead_letters.UNSENDABLE,
                "it was to be tried again, but with the data for that it is too large for the broker",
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
        settlement.unconfirmed -= 1
        if settlement.unconfirmed == 0:
            self.ack(settlement)

    def _retry(
        self, settlements: list[PendingSettlement], publication: Publication, retry_count: int, outcome: PublishOutcome
    ) -> None:
        """Try again later, even if the delivery's connection is gone: the message is handled, but any instance may get
        it again."""
        if retry_count == 0 and outcome in (PublishOutcome.UNROUTABLE, PublishOutcome.REJECTED):
            logger.error(
                "the %s of a message of %s was not taken (%s): exchange %s, key %s; trying again",
                publication.kind, settlements[0].delivery.queue, outcome.value, publication.exchange, publication.routing_key,
            )  # fmt: skip
        delay = (
            WINDOW_FULL_RETRY_SECONDS
            if outcome is PublishOutcome.FULL
            else min(MIN_RETRY_DELAY_SECONDS * 2**retry_count, MAX_RETRY_DELAY_SECONDS)
        )
        self._timers.call_later(delay, self._publish, settlements, publication, min(retry_count + 1, 8))

    def _on_undelivered(self, settlement: PendingSettlement) -> None:
        """Nobody gets the answer."""
        if settlement.on_undelivered is None:
            self._on_confirmed(settlement)
        else:
            self._untrack(settlement, settlement.on_undelivered)

    def _untrack(self, settlement: PendingSettlement, callback: Callable[[], None] | None) -> None:
        self._pending.discard(settlement)
        if self._by_key and self._by_key.get(settlement.key) is settlement:
            del self._by_key[settlement.key]
        if callback is not None:
            callback()
        if not self._pending:
            self.on_idle()


def republish_call(broker: Broker, topic: str, delivery: Delivery, request: Request) -> bool:
    """Put a waited call back into its queue, as a copy. A requeue would set the broker's flag for a redelivery, and a
    call that must not be repeated is refused with that flag; the copy also carries the counts of attempts. `copy` is
    the call with the time that it has left. If nothing can be published now, a call that is safe to repeat is requeued;
    for any other this returns False. A call whose time is over ends here."""
    if is_expired(request.remaining_ms):
        delivery.ack()
        return True
    key = topology.call_destination(topic, request.key).key
    body = encode_request(request)
    publication = Publication(
        topology.CALLS_EXCHANGE, key, body, request.id, "call", delivery.reply_to, request.remaining_ms
    )
    if broker.send(publication):
        delivery.ack()
    elif is_safe_to_retry(request):
        delivery.requeue()
    else:
        return False
    return True
