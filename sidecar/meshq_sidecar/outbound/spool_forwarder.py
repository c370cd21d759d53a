"""Forwards messages from the spool to the broker, and removes them from disk once they are confirmed.

The spool holds the messages accepted while the broker was unavailable, or all messages with MESHQ_ACK=spool.

Up to `MAX_IN_FLIGHT` messages are in flight. After a failure, no more are sent until the others have completed. After a
backoff, the forwarder restarts with the oldest message alone and widens the window by one per confirm. A message that
makes the broker close the channel fails all others in flight, so it can be identified only when it is sent alone.
Messages with the same `Meshq-Key` are sent one at a time, because the broker may reject one and accept the next.

A restarted broker may not have every queue yet, and a queue that lost its leader rejects messages briefly. Rejections
are therefore scored per destination, and a message goes to this service's dead-letter queue only when the score reaches
`MAX_REJECTION_SCORE`. Further messages for that destination get one attempt each, until it accepts one. If
dead-lettering fails too, the destination is suspended: its messages stay on disk for a while and the others continue. A
message that fails again after the suspension no longer holds back the others for its destination. An unroutable event
has no subscriber, so it is counted and dropped.

Delays are implemented by the broker and start when a message is forwarded: after an hour in the spool, a delayed
message arrives an hour late. A deadline starts when the app sends the message, and is checked by the receiver. For a
message to an external AMQP client, it is checked here.
"""

import asyncio
import logging
import random
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from meshq.core.backoff import backoff_seconds
from meshq.core.interop.amqp_mapping import to_http_headers
from meshq.core.names import parse_topic
from meshq.core.protocol import dead_letters, topology
from meshq.core.protocol.message import DeadLetter, Request, is_valid_message_id
from meshq.core.protocol.message_codec import DecodeError, decode, encode_dead_letter, encode_request
from meshq.core.traffic.limits import shrink_to_fit
from meshq.core.traffic.sinks import ORDERING_KEY_HEADER
from meshq.interfaces import (
    Broker,
    BrokerState,
    Clock,
    Metrics,
    Publication,
    PublishOutcome,
    Spool,
    SpoolOutcome,
    SpoolRecord,
)
from meshq.messaging.durable.send import DEADLINE_PASSED_DETAIL
from meshq.messaging.publisher import with_expiration
from meshq.tasks import TimeLimit
from meshq_sidecar.outbound.spool_counts import SpoolCounts

logger = logging.getLogger(__name__)

MAX_IN_FLIGHT = 500
"""Maximum number of spooled messages that await a publisher confirm.

It is half of the broker adapter's limit, which leaves capacity for the sidecar's other publishers.
"""
MAX_IN_FLIGHT_BYTES = 32 * 2**20
MAX_SENDS_PER_ITERATION = 256
"""Maximum messages published in one event-loop iteration."""
MAX_QUEUE_NAME_LENGTH = 255
"""Maximum length of the destination recorded in a dead letter."""
ExchangeAndKey = tuple[str, str]
OrderingScope = tuple[str, str, str]
"""Exchange, routing key and ordering key. Messages that share all three are sent one at a time."""


class _InFlightRecord(NamedTuple):
    record: SpoolRecord
    ordering_scopes: frozenset[OrderingScope]
    sent_alone: bool
    """Whether this message was the only one in flight, so that a failure can be attributed to it."""


class _PendingRecord(NamedTuple):
    record: SpoolRecord
    dead_letter_detail: str = ""
    """If not empty, the message is dead-lettered with this detail instead of being sent."""


class SpoolForwarder:
    """Stores messages in the spool and forwards them to the broker. Call `start`, and later `close`.

    Args:
        spool: The on-disk buffer. Its owner closes it.
        broker: The broker to publish to.
        clock: Used for deadlines and dead-letter timestamps.
        metrics: Counts dropped and dead-lettered messages.
        own_topic: This service's topic, whose dead-letter queue receives unsendable messages.
        identity: This instance, as `<service>/<version>/<instance>`.
    """

    def __init__(
        self, spool: Spool, broker: Broker, clock: Clock, metrics: Metrics, own_topic: str, identity: str
    ) -> None:
        self._spool = spool
        self._broker = broker
        self._clock = clock
        self._metrics = metrics
        self._service = parse_topic(own_topic)[0]
        self._dead_letter_queue = topology.dead_letter_queue(own_topic)
        self._identity = identity
        self._error = ""
        """Why the oldest spooled message cannot be forwarded to the broker; "" if there is no error."""
        self.spool_counts = SpoolCounts(spool)
        self._pending_append_count = 0
        # Destinations and messages that can be neither forwarded nor dead-lettered:
        self._suspended_destinations: set[ExchangeAndKey] = set()
        self._skipped_sequence_numbers: set[int] = set()
        """Sequence numbers of the spooled messages that are skipped while their destination is suspended."""
        self._failed_sequence_numbers: set[int] = set()
        """Sequence numbers of the spooled messages that could be neither forwarded nor dead-lettered."""
        self._suspension_reason = ""
        self._suspension_timer: asyncio.TimerHandle | None = None
        # Messages in flight:
        self._in_flight_records: dict[int, _InFlightRecord] = {}
        """The messages that await a publisher confirm, by spool sequence number."""
        self._in_flight_bytes = 0
        self._in_flight_ordering_scopes: set[OrderingScope] = set()
        self._next_record: _PendingRecord | None = None
        """A record that was already read from the spool and must be sent first."""
        self._in_flight_limit = MAX_IN_FLIGHT
        # After a failure:
        self._is_sending_paused = False
        """Whether a failure has stopped sending until all in-flight messages have an outcome."""
        self._consecutive_failures = 0
        self._consecutive_broker_polls = 0
        """Number of consecutive attempts that found the broker unavailable or at its limit of unconfirmed messages."""
        self._rejection_scores: dict[ExchangeAndKey, int] = {}
        """Maps each destination to the weighted count of its rejections since it last accepted a message."""
        self._timer: asyncio.TimerHandle | None = None
        self._is_polling_broker = False
        """Whether `_timer` is polling for the broker's availability, as opposed to backing off after a failure."""
        self._is_forwarding = False
        self._closed = False
        self._spool_emptied_event = asyncio.Event()
        broker.on_state_change(self._on_broker_state)

    def accept(self, publication: Publication, on_done: Callable[[SpoolOutcome], None]) -> None:
        """Append a message to the spool for forwarding, and call `on_done` with the outcome of the write."""
        self._pending_append_count += 1
        self._spool.append(publication, partial(self._on_spooled, publication, on_done))

    def _on_spooled(
        self, publication: Publication, on_done: Callable[[SpoolOutcome], None], outcome: SpoolOutcome
    ) -> None:
        self._pending_append_count -= 1
        if outcome is SpoolOutcome.WRITTEN:
            self.spool_counts.increment(publication)
        try:
            on_done(outcome)
        finally:
            self._forward_records()

    @property
    def is_idle(self) -> bool:
        """Whether the spool is empty, apart from messages that are skipped because their destination keeps failing."""
        return not self._pending_append_count and self._spool.message_count == len(self._skipped_sequence_numbers)

    def should_spool(self, publication: Publication) -> bool:
        """Return whether the message must go through the spool, so that it does not overtake spooled messages."""
        return not self.is_idle or get_destination(publication) in self._suspended_destinations

    @property
    def error(self) -> str:
        """Why spooled messages cannot be forwarded, and how to fix it.

        It is "" if there is no error, and also during an ordinary broker outage.
        """
        return self._error or (self._suspension_reason if self._failed_sequence_numbers else "")

    def start(self) -> None:
        if self._spool.message_count:
            logger.info("%d spooled messages are waiting to be forwarded to the broker", self._spool.message_count)
        self._forward_records()

    async def close(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for the spool to empty, then stop forwarding.

        Remaining messages, including unconfirmed ones, stay on disk for the next process.
        """
        with suppress(TimeoutError):
            async with TimeLimit(timeout):
                while not self.is_idle:
                    self._spool_emptied_event.clear()
                    await self._spool_emptied_event.wait()
        self._closed = True
        self._cancel_timer()
        if self._suspension_timer is not None:
            self._suspension_timer.cancel()
        if self._spool.message_count:
            logger.warning(
                "shutting down before the spool is empty: %d messages stay in the spool for the next start",
                self._spool.message_count,
            )

    def _forward_records(self) -> None:
        if self._is_forwarding:
            return
        self._is_forwarding = True
        try:
            if self._send_batch():
                asyncio.get_running_loop().call_soon(self._forward_records)
        finally:
            self._is_forwarding = False
            if self.is_idle:
                self._spool_emptied_event.set()

    def _send_batch(self) -> bool:
        """Send up to `MAX_SENDS_PER_ITERATION` messages, and return whether more may be ready."""
        for _ in range(MAX_SENDS_PER_ITERATION):
            if not self._can_send():
                return False
            pending_record, self._next_record = self._next_record, None
            record = self._spool.read_next() if pending_record is None else pending_record.record
            if record is None:
                return False
            if (
                record.sequence in self._skipped_sequence_numbers
                or get_destination(record.publication) in self._suspended_destinations
            ):
                self._skipped_sequence_numbers.add(record.sequence)
            elif pending_record is not None and pending_record.dead_letter_detail:
                self._dead_letter(record, pending_record.dead_letter_detail)
            else:
                self._send(record)
            if self._next_record is not None:
                return False
        return True

    def _can_send(self) -> bool:
        if self._closed or self._is_sending_paused or self._timer is not None:
            return False
        return len(self._in_flight_records) < self._in_flight_limit and self._in_flight_bytes < MAX_IN_FLIGHT_BYTES

    def _send(self, record: SpoolRecord) -> None:
        """Publish the record, or hold it back while a message with the same ordering key is in flight."""
        ordering_scopes = _get_ordering_scopes(record.publication)
        if not self._in_flight_ordering_scopes.isdisjoint(ordering_scopes):
            self._next_record = _PendingRecord(record)
            return
        publication = with_expiration(record.publication, self._clock)
        if publication is None:
            self._dead_letter(record, DEADLINE_PASSED_DETAIL)
            return
        self._track_in_flight(_InFlightRecord(record, ordering_scopes, self._in_flight_limit == 1))
        try:
            self._broker.publish(publication, partial(self._on_publish_outcome, record.sequence))
        except (ValueError, OverflowError) as error:  # the record has a value that AMQP cannot encode
            if record.sequence in self._in_flight_records:
                self._pop_in_flight(record.sequence)
                self._dead_letter(record, f"the message cannot be encoded for the broker: {error}")

    def _track_in_flight(self, in_flight_record: _InFlightRecord) -> None:
        self._in_flight_records[in_flight_record.record.sequence] = in_flight_record
        self._in_flight_bytes += len(in_flight_record.record.publication.body)
        self._in_flight_ordering_scopes |= in_flight_record.ordering_scopes

    def _pop_in_flight(self, sequence_number: int) -> _InFlightRecord:
        in_flight_record = self._in_flight_records.pop(sequence_number)
        self._in_flight_bytes -= len(in_flight_record.record.publication.body)
        self._in_flight_ordering_scopes -= in_flight_record.ordering_scopes
        return in_flight_record

    def _on_publish_outcome(self, sequence_number: int, outcome: PublishOutcome) -> None:
        in_flight_record = self._pop_in_flight(sequence_number)
        publication = in_flight_record.record.publication
        if outcome is PublishOutcome.CONFIRMED:
            self._on_forwarded(in_flight_record.record)
        elif outcome is PublishOutcome.UNROUTABLE and _may_be_unroutable(publication):
            self._metrics.count("event_unrouted")
            self._on_forwarded(in_flight_record.record)
        elif outcome in (PublishOutcome.UNAVAILABLE, PublishOutcome.FULL):
            self._wait_for_broker(_PendingRecord(in_flight_record.record))
        else:
            self._on_publish_failed(in_flight_record, outcome)
        self._resume()

    def _on_forwarded(self, record: SpoolRecord) -> None:
        self._rejection_scores.pop(get_destination(record.publication), None)
        self._remove_record(record)

    def _remove_record(self, record: SpoolRecord) -> None:
        """Remove a forwarded or dead-lettered message from the spool, and reset the failure counters."""
        self._spool.remove(record)
        self._failed_sequence_numbers.discard(record.sequence)
        self.spool_counts.decrement(record.publication)
        if not self._spool.message_count:
            self.spool_counts.counts_by_topic.clear()  # corrupt records are never decremented
        if not self._is_sending_paused:
            self._in_flight_limit = min(self._in_flight_limit + 1, MAX_IN_FLIGHT)
            self._consecutive_failures = self._consecutive_broker_polls = 0
            self._error = ""

    def _wait_for_broker(self, pending_record: _PendingRecord) -> None:
        """Keep a record for a later attempt, because the broker is unavailable or has too many unconfirmed messages."""
        self._next_record = pending_record
        if not self._in_flight_records and self._timer is None:
            self._is_polling_broker = True
            self._start_timer(
                backoff_seconds(self._consecutive_broker_polls, MIN_POLL_INTERVAL_SECONDS, MAX_POLL_INTERVAL_SECONDS)
            )
            self._consecutive_broker_polls += 1
            self._error = ""

    def _on_publish_failed(self, in_flight_record: _InFlightRecord, outcome: PublishOutcome) -> None:
        if self._is_sending_paused:  # it was in flight with an earlier failure, and will be resent anyway
            return
        if outcome is PublishOutcome.TOO_LARGE:
            self._dead_letter(in_flight_record.record, FAILURE_DETAILS[outcome])
            return
        publication = in_flight_record.record.publication
        rejection_score = self._record_rejection(get_destination(publication), outcome, in_flight_record.sent_alone)
        is_rejection_limit_reached = rejection_score >= MAX_REJECTION_SCORE
        if is_rejection_limit_reached and in_flight_record.sent_alone:
            self._dead_letter(in_flight_record.record, FAILURE_DETAILS[outcome])
            return
        self._pause_sending()
        if not is_rejection_limit_reached:
            # A message that was not sent alone may be valid, and may only have lost its channel.
            self._back_off(
                f"failed to forward a message to {publication.routing_key}: {FAILURE_DETAILS[outcome]}"
                if rejection_score
                else ""
            )

    def _record_rejection(self, exchange_and_key: ExchangeAndKey, outcome: PublishOutcome, sent_alone: bool) -> int:
        """Add a rejection to the destination's weighted rejection count, and return the new count.

        An unknown outcome counts only if the message was `sent_alone`, because otherwise another message may have
        caused it.
        """
        rejection_score = self._rejection_scores.pop(exchange_and_key, 0)
        if sent_alone or outcome is not PublishOutcome.UNKNOWN:
            rejection_score = min(rejection_score + REJECTION_WEIGHTS[outcome], MAX_REJECTION_SCORE)
        if len(self._rejection_scores) >= MAX_DESTINATIONS:
            self._rejection_scores.pop(next(iter(self._rejection_scores)))
        self._rejection_scores[exchange_and_key] = rejection_score
        return rejection_score

    def _pause_sending(self) -> None:
        self._is_sending_paused = True
        self._in_flight_limit = 1

    def _back_off(self, error: str) -> None:
        self._error = error
        self._consecutive_failures += 1
        self._is_polling_broker = False
        self._start_timer(
            random.uniform(
                MIN_BACKOFF_SECONDS,
                backoff_seconds(self._consecutive_failures - 1, MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS),
            )
        )

    def _resume(self) -> None:
        if self._is_sending_paused and not self._in_flight_records:
            self._is_sending_paused = False
            self._next_record = None
            self._spool.rewind()
        self._forward_records()

    def _dead_letter(self, record: SpoolRecord, detail: str) -> None:
        publication = record.publication
        message_id, now_ms = (
            publication.message_id if is_valid_message_id(publication.message_id) else "unknown",
            self._clock.mesh_ms(),
        )
        content = publication.body
        if publication.native_properties is not None:
            # Wrap the message in a request, so that operators can read it and replay it to a service.
            headers = to_http_headers(
                {
                    **publication.native_properties,
                    "exchange": publication.exchange,
                    "routing_key": publication.routing_key,
                }
            )
            content = encode_request(
                Request(message_id, "POST", b"/", headers, content, self._service, accepted_ms=now_ms)
            )
        dead_letter = DeadLetter(
            message_id, _dead_letter_reason(detail), detail, publication.routing_key[:MAX_QUEUE_NAME_LENGTH],
            now_ms, self._identity, content, sender=self._service,
        )  # fmt: skip
        body, max_message_bytes = encode_dead_letter(dead_letter), self._broker.max_message_bytes
        if max_message_bytes is not None and len(body) > max_message_bytes:
            body = shrink_to_fit(body, max_message_bytes)
        dead_letter_publication = Publication(
            topology.DEAD_LETTER_EXCHANGE, self._dead_letter_queue, body, message_id, "dead"
        )
        self._track_in_flight(_InFlightRecord(record, frozenset(), self._in_flight_limit == 1))
        self._broker.publish(dead_letter_publication, partial(self._on_dead_letter_outcome, record.sequence, detail))

    def _on_dead_letter_outcome(self, sequence_number: int, detail: str, outcome: PublishOutcome) -> None:
        record = self._pop_in_flight(sequence_number).record
        routing_key, queue = record.publication.routing_key, self._dead_letter_queue
        if outcome is PublishOutcome.CONFIRMED:
            logger.error("dead-lettered message %s for %s: %s", record.publication.message_id, routing_key, detail)
            self._metrics.count(f"dead_lettered:{_dead_letter_reason(detail)}")
            self._rejection_scores.pop((topology.DEAD_LETTER_EXCHANGE, queue), None)
            self._remove_record(record)
        elif outcome in (PublishOutcome.UNAVAILABLE, PublishOutcome.FULL, PublishOutcome.TOO_LARGE):
            # After TOO_LARGE the broker's size limit is known, so the next `_dead_letter` call shrinks the message.
            self._wait_for_broker(_PendingRecord(record, detail))
        elif (
            self._record_rejection((topology.DEAD_LETTER_EXCHANGE, queue), outcome, sent_alone=True)
            < MAX_REJECTION_SCORE
        ):
            self._pause_sending()
            self._back_off(
                f"a message for {routing_key} cannot be sent ({detail}), "
                f"and dead-lettering it to {queue} failed too: {FAILURE_DETAILS[outcome]}"
            )
        else:
            self._suspension_reason = (
                f"messages stay in the spool: those for {routing_key} cannot be sent ({detail}), and dead-lettering them to "
                f"{queue} failed too ({FAILURE_DETAILS[outcome]}). "
                f"Correct the cause; the sidecar retries every {SUSPENSION_SECONDS:.0f} s"
            )
            self._suspend_destination(record)
        self._resume()

    def _suspend_destination(self, record: SpoolRecord) -> None:
        """Skip an undeliverable record for `SUSPENSION_SECONDS`.

        On the record's first failure, all other messages for its destination are skipped too.
        """
        self._error = ""
        self._skipped_sequence_numbers.add(record.sequence)
        if record.sequence not in self._failed_sequence_numbers:
            logger.error("skipping spooled message %s: %s", record.publication.message_id, self._suspension_reason)
            self._failed_sequence_numbers.add(record.sequence)
            self._suspended_destinations.add(get_destination(record.publication))
        if self._suspension_timer is None:
            self._suspension_timer = asyncio.get_running_loop().call_later(
                SUSPENSION_SECONDS, self._on_suspension_elapsed
            )

    def _on_suspension_elapsed(self) -> None:
        """Resume forwarding to all suspended destinations, starting with the oldest spooled message."""
        self._suspension_timer = None
        self._suspended_destinations.clear()
        self._skipped_sequence_numbers.clear()
        self._pause_sending()
        self._resume()

    def _start_timer(self, seconds: float) -> None:
        self._cancel_timer()
        self._timer = asyncio.get_running_loop().call_later(seconds, self._on_timer)

    def _on_timer(self) -> None:
        self._cancel_timer()
        self._forward_records()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None

    def _on_broker_state(self, state: BrokerState) -> None:
        if state.can_publish and self._is_polling_broker and self._timer is not None:
            self._on_timer()


def _dead_letter_reason(detail: str) -> str:
    """Return the dead-letter reason that corresponds to `detail`."""
    return dead_letters.DEADLINE_EXCEEDED if detail == DEADLINE_PASSED_DETAIL else dead_letters.UNSENDABLE


def _may_be_unroutable(publication: Publication) -> bool:
    """Return whether the message is an event published to an exchange, which may have no subscribers."""
    if publication.native_properties is None:
        return publication.exchange == topology.EVENTS_EXCHANGE
    return publication.kind == "event" and bool(publication.exchange)


def _get_ordering_scopes(publication: Publication) -> frozenset[OrderingScope]:
    """Return the (exchange, routing key, ordering key) tuples of a publication; none if it has no ordering key."""
    exchange, routing_key = publication.exchange, publication.routing_key
    if publication.native_properties is not None:
        ordering_key = publication.native_properties.get("headers", {}).get(ORDERING_KEY_HEADER)
        return frozenset() if ordering_key is None else frozenset([(exchange, routing_key, ordering_key)])
    if exchange != topology.EVENTS_EXCHANGE and not (exchange == topology.CALLS_EXCHANGE and ".key." in routing_key):
        return frozenset()
    try:
        messages = decode(publication.body)
    except DecodeError:
        return frozenset()
    return frozenset(
        (exchange, routing_key, message.key) for message in messages if isinstance(message, Request) and message.key
    )


MAX_REJECTION_SCORE = 30
"""Weighted rejection count at which the spooled messages for a destination are dead-lettered.

With `REJECTION_WEIGHTS`, this is ten rejections by the broker, which take about 30 seconds.
"""
REJECTION_WEIGHTS = {
    PublishOutcome.REJECTED: 3,
    PublishOutcome.UNROUTABLE: 6,  # five attempts, about 10 s: the called service may be reconnecting too
    PublishOutcome.UNKNOWN: 1,  # the connection may be the cause
}
FAILURE_DETAILS = {
    PublishOutcome.REJECTED: "the broker rejected the message: a queue has reached a limit or has no leader",
    PublishOutcome.UNROUTABLE: "the message is unroutable: no queue exists for its address",
    PublishOutcome.UNKNOWN: "the broker closed the channel (a permission may be missing) or sent no confirm",
    PublishOutcome.TOO_LARGE: "the message is larger than the broker accepts (its max_message_size)",
}
MAX_DESTINATIONS = 1_000
MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 1.0, 5.0
"""Bounds of the exponential backoff after a failed publication."""
MIN_POLL_INTERVAL_SECONDS, MAX_POLL_INTERVAL_SECONDS = 0.05, 5.0
"""Bounds of the interval between checks of whether the broker is available again."""

SUSPENSION_SECONDS = 60.0
"""How long a destination is suspended when its messages can be neither forwarded nor dead-lettered."""


def get_destination(publication: Publication) -> ExchangeAndKey:
    return publication.exchange, publication.routing_key
