"""Forwards messages from the spool to the broker, and removes them from disk once they are confirmed.

The spool holds the messages accepted while the broker was unavailable, or all messages with MESHQ_ACK=spool.

Up to `MAX_IN_FLIGHT` messages are in flight. After a failure, no more are sent until the others have completed. After a
backoff, the forwarder restarts with the oldest message alone and widens the window by one per confirm. A message that
makes the broker close the channel fails all others in flight, so it can be identified only when it is sent alone.
Messages with the same `Meshq-Key` are sent one at a time, because the broker may reject one and accept the next.

A restarted broker may not have every queue yet, and a queue that lost its leader rejects messages briefly. Rejections
are therefore scored per destination, and a message goes to this service's dead-letter queue only when the score reaches
`MAX_REJECTION_SCORE`. Further messages for that destination get one attempt each, until it accepts one. If
dead-lettering fails too, the destination is suspended: its messages stay on disk for a minute and the others continue. A
message that fails again after the suspension no longer holds back the others for its destination. An unroutable event
has no recipient, so it is counted and dropped.

`Publisher` subtracts the time in the spool from the delay of a message that has a due time. A deadline is checked by
the receiver. For a message to an external AMQP client, it is checked here.
"""

import asyncio
import logging
import math
import random
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

from meshq.core.backoff import backoff_seconds
from meshq.core.bounded_dict import BoundedDict
from meshq.core.names import parse_topic
from meshq.core.parsing.units import pluralize
from meshq.core.protocol import dead_letters, topology
from meshq.core.protocol.message import DeadLetter, is_valid_message_id
from meshq.core.protocol.message_codec import encode
from meshq.core.traffic.message_size import shrink_to_fit
from meshq.interfaces import Clock, Metrics, Publication, PublishOutcome, Spool, SpoolOutcome, SpoolRecord
from meshq.messaging.durable.send import DEADLINE_PASSED_DETAIL
from meshq.messaging.interop.dead_letters import to_replayable_body
from meshq.messaging.interop.publications import OrderingScope, get_ordering_scopes, may_drop_if_unroutable
from meshq.messaging.publisher import Publisher, RetryWindow
from meshq.runtime.tasks import BackgroundTasks, wait_for_event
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
MAX_REJECTION_SCORE = 30
"""Weighted rejection count at which the spooled messages for a destination are dead-lettered.

With `REJECTION_WEIGHTS`, this is ten rejections by the broker, which take about 30 seconds.
"""
REJECTION_WEIGHTS = {
    PublishOutcome.REJECTED: 3,
    PublishOutcome.UNROUTABLE: 6,  # five attempts, about 10 s: the called service may be reconnecting too
}
"""Any other failure has weight 1, because the connection or a recently changed permission may be the cause."""
FAILURE_DETAILS = {
    PublishOutcome.REJECTED: "the broker rejected the message: a queue has reached a limit or has no leader",
    PublishOutcome.UNROUTABLE: "the message is unroutable: no queue exists for its address",
    PublishOutcome.UNKNOWN: "the broker closed the channel (a permission may be missing) or sent no confirm",
    PublishOutcome.TOO_LARGE: "the message is larger than the broker accepts (its max_message_size)",
    PublishOutcome.DENIED: "the broker denied permission to publish to this destination",
}
MAX_DESTINATIONS = 1_000
"""Maximum number of destinations whose rejection score is remembered."""
MIN_BACKOFF_SECONDS = 1.0
"""The first delay of the exponential backoff after a failed publication."""
MAX_BACKOFF_SECONDS = 5.0
MIN_POLL_INTERVAL_SECONDS = 0.05
"""The first interval between checks of whether the broker is available again."""
MAX_POLL_INTERVAL_SECONDS = 5.0
NOT_SENT_OUTCOMES = (PublishOutcome.UNAVAILABLE, PublishOutcome.FULL)
UNTIL_SENT = RetryWindow(dict.fromkeys(NOT_SENT_OUTCOMES, math.inf))
SUSPENSION_SECONDS = 60.0
"""How long a destination is suspended when its messages can be neither forwarded nor dead-lettered."""

ExchangeAndKey = tuple[str, str]


class _Attempt(NamedTuple):
    record: SpoolRecord
    ordering_scopes: frozenset[OrderingScope]
    dead_letter_detail: str = ""
    """Why the attempt publishes a dead letter instead of the message."""

    @property
    def is_dead_letter(self) -> bool:
        return bool(self.dead_letter_detail)


class _Restart(Enum):
    """When to start again from the oldest spooled message."""

    NOW = auto()
    AFTER_BACKOFF = auto()


class _Window:
    """The attempts in flight. Each keeps its place and its ordering keys until `next_outcome` returns it."""

    def __init__(self) -> None:
        self.limit = MAX_IN_FLIGHT
        self._attempts: dict[asyncio.Future[PublishOutcome], _Attempt] = {}
        self._completed: asyncio.Queue[asyncio.Future[PublishOutcome]] = asyncio.Queue()
        self._size_bytes = 0
        self._ordering_scopes: set[OrderingScope] = set()

    def __len__(self) -> int:
        return len(self._attempts)

    def has_room(self, attempt: _Attempt) -> bool:
        is_full = len(self._attempts) >= self.limit or self._size_bytes >= MAX_IN_FLIGHT_BYTES
        return not is_full and self._ordering_scopes.isdisjoint(attempt.ordering_scopes)

    def add(self, attempt: _Attempt, outcome: asyncio.Future[PublishOutcome]) -> None:
        self._attempts[outcome] = attempt
        self._size_bytes += len(attempt.record.publication.body)
        self._ordering_scopes |= attempt.ordering_scopes
        outcome.add_done_callback(self._completed.put_nowait)

    async def next_outcome(self) -> tuple[_Attempt, PublishOutcome]:
        outcome = await self._completed.get()
        attempt = self._attempts.pop(outcome)
        self._size_bytes -= len(attempt.record.publication.body)
        self._ordering_scopes -= attempt.ordering_scopes
        return attempt, outcome.result()


@dataclass
class _Suspension:
    """The destinations and spooled messages that are skipped until `ends_at`, in event loop time."""

    destinations: set[ExchangeAndKey] = field(default_factory=set)
    sequences: set[int] = field(default_factory=set)
    ends_at: float | None = None

    def add_if_suspended(self, record: SpoolRecord) -> bool:
        """Suspend the message if its destination is suspended, and return whether the message is suspended."""
        if self.destinations and _get_destination(record.publication) in self.destinations:
            self.sequences.add(record.sequence)
        return record.sequence in self.sequences


class SpoolForwarder:
    """Stores messages in the spool, and forwards them to the broker until `run` is cancelled.

    Args:
        own_topic: This service's topic, whose dead-letter queue receives unsendable messages.
        identity: This instance, as `<service>/<version>/<instance>`.
    """

    def __init__(
        self, spool: Spool, publisher: Publisher, clock: Clock, metrics: Metrics, own_topic: str, identity: str
    ) -> None:
        self._spool = spool
        self._publisher = publisher
        self._clock = clock
        self._metrics = metrics
        self._service, _ = parse_topic(own_topic)
        self._missing_result_key = topology.missing_result_key(own_topic)
        self._dead_letter_queue = topology.dead_letter_queue(own_topic)
        self._identity = identity
        self.spool_counts = SpoolCounts(spool)
        self._pending_append_count = 0
        self._tasks = BackgroundTasks()
        self._window = _Window()
        self._suspension = _Suspension()
        self._rejection_scores: BoundedDict[ExchangeAndKey, int] = BoundedDict(MAX_DESTINATIONS)
        """Maps each destination to the weighted count of its rejections since it last accepted a message."""
        self._retry_error = ""
        self._errors_by_sequence: dict[int, str] = {}
        """The error of each spooled message that could be neither forwarded nor dead-lettered."""
        self._spool_changed = asyncio.Event()
        self._capacity_changed = asyncio.Event()
        publisher.broker.on_state_change(lambda _: self._capacity_changed.set())

    def accept(self, publication: Publication, on_done: Callable[[SpoolOutcome], None]) -> None:
        """Append a message to the spool for forwarding, and call `on_done` with the outcome of the write."""

        def on_appended(outcome: SpoolOutcome) -> None:
            self._pending_append_count -= 1
            if outcome is SpoolOutcome.WRITTEN:
                self.spool_counts.increment(publication)
            self._spool_changed.set()
            on_done(outcome)

        self._pending_append_count += 1
        self._spool.append(publication, on_appended)

    def should_spool(self, publication: Publication) -> bool:
        """Return whether the message must go through the spool, so that it does not overtake spooled messages."""
        return self._has_backlog() or _get_destination(publication) in self._suspension.destinations

    def _has_backlog(self) -> bool:
        skipped_count = len(self._suspension.sequences) + self._spool.unreadable_count
        return self._pending_append_count > 0 or self._spool.message_count != skipped_count

    @property
    def error(self) -> str:
        """Why spooled messages cannot be forwarded, and how to fix it. It is "" during an ordinary broker outage."""
        return self._retry_error or next(reversed(self._errors_by_sequence.values()), "") or self.unreadable_error

    @property
    def unreadable_error(self) -> str:
        """How many spooled messages wait for another release, and why; "" if none does."""
        count = self._spool.unreadable_count
        return (
            f"the spool keeps {pluralize(count, 'unreadable message')}: {self._spool.unreadable_reason}"
            if count
            else ""
        )

    async def drain(self, timeout: float) -> None:
        """Wait up to `timeout` seconds until the spool is empty, apart from suspended and unreadable messages."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while self._has_backlog():
                    self._spool_changed.clear()
                    await self._spool_changed.wait()
        if count := self._spool.message_count:
            logger.warning(
                "shutting down before the spool is empty: %d messages stay in the spool for the next start", count
            )

    async def run(self) -> None:
        """Forward messages. After each failure, restart with the oldest message alone."""
        if self._spool.message_count:
            logger.info("%d spooled messages are waiting to be forwarded to the broker", self._spool.message_count)
        loop = asyncio.get_running_loop()
        failure_count = 0
        try:
            while True:
                send_task = self._tasks.start(self._send_records(), "send spooled messages")
                restart = await self._settle_until_restart()
                send_task.cancel()
                has_made_progress = self._window.limit > 1  # only a success widens the window
                if has_made_progress:
                    failure_count = 0
                restart_at = loop.time()
                if restart is _Restart.AFTER_BACKOFF:
                    max_seconds = backoff_seconds(failure_count, MIN_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS)
                    restart_at += random.uniform(MIN_BACKOFF_SECONDS, max_seconds)
                    failure_count += 1
                await self._empty_window()
                await asyncio.sleep(restart_at - loop.time())
                self._window.limit = 1
                self._spool.rewind()
        finally:
            await self._tasks.close()

    async def _empty_window(self) -> None:
        while self._window:  # further failures are not scored, because they may have the same cause
            attempt, outcome = await self._window.next_outcome()
            self._complete_if_successful(attempt, outcome)

    async def _send_records(self) -> None:
        while True:
            for _ in range(MAX_SENDS_PER_ITERATION):
                while (record := self._spool.read_next()) is None:
                    # Wake `drain` before waiting, because skipping suspended, unreadable or corrupt records may have
                    # ended the backlog.
                    self._spool_changed.set()
                    self._spool_changed.clear()
                    await self._spool_changed.wait()
                await self._send(_Attempt(record, get_ordering_scopes(record.publication)))
            await asyncio.sleep(0)

    async def _send(self, attempt: _Attempt) -> None:
        """Publish a message once the window and the broker have room for it, without waiting for its confirm."""
        poll_count = 0
        can_publish = True
        while True:
            while not self._window.has_room(attempt):
                self._capacity_changed.clear()
                await self._capacity_changed.wait()
            if self._suspension.add_if_suspended(attempt.record):
                return
            if can_publish and await self._try_publish(attempt):
                return
            self._retry_error = ""
            seconds = backoff_seconds(poll_count, MIN_POLL_INTERVAL_SECONDS, MAX_POLL_INTERVAL_SECONDS)
            self._capacity_changed.clear()
            await wait_for_event(self._capacity_changed, seconds)
            poll_count += 1
            can_publish = self._publisher.broker.state.can_publish

    async def _try_publish(self, attempt: _Attempt) -> bool:
        """Add the message or its dead letter to the window. Return False if the broker cannot take it now."""
        try:
            # A confirm removes the record even during shutdown, so that the next process does not resend it.
            outcome = self._publisher.publish_once(attempt.record.publication, partial(self._remove, attempt.record))
        except (ValueError, OverflowError) as error:
            self._start_dead_letter(attempt, f"the message cannot be encoded for the broker: {error}")
        else:
            immediate_outcome = outcome.result() if outcome.done() else None
            if immediate_outcome in NOT_SENT_OUTCOMES:
                return False
            if immediate_outcome is not PublishOutcome.EXPIRED:
                self._window.add(attempt, outcome)
                return True
            self._start_dead_letter(attempt, DEADLINE_PASSED_DETAIL)
        await asyncio.sleep(0)  # the dead letter is sent before the next message
        return True

    async def _settle_until_restart(self) -> _Restart:
        """Handle outcomes until a message must be resent or the suspension ends."""
        with suppress(TimeoutError):
            async with asyncio.timeout_at(self._suspension.ends_at) as suspension_timeout:
                while True:
                    attempt, outcome = await self._window.next_outcome()
                    self._capacity_changed.set()
                    self._retry_error = ""
                    was_alone = self._window.limit == 1
                    if self._complete_if_successful(attempt, outcome):
                        self._window.limit = min(self._window.limit + 1, MAX_IN_FLIGHT)
                    elif outcome in NOT_SENT_OUTCOMES or (outcome is PublishOutcome.UNKNOWN and not was_alone):
                        return _Restart.AFTER_BACKOFF  # the connection or another message may be the cause
                    elif outcome is PublishOutcome.TOO_LARGE and not attempt.is_dead_letter:
                        self._start_dead_letter(attempt, FAILURE_DETAILS[outcome])
                    elif self._add_rejection(attempt, outcome) < MAX_REJECTION_SCORE:
                        self._retry_error = self._describe_failure(attempt, outcome)
                        return _Restart.AFTER_BACKOFF
                    elif attempt.is_dead_letter:  # the dead letter has been rejected too often as well
                        self._suspend(attempt.record, self._describe_failure(attempt, outcome))
                        suspension_timeout.reschedule(self._suspension.ends_at)
                    elif was_alone:
                        self._start_dead_letter(attempt, FAILURE_DETAILS[outcome])
                    else:
                        return _Restart.NOW  # resend it alone, to be sure that this message is the cause
        self._suspension = _Suspension()
        return _Restart.NOW

    def _complete_if_successful(self, attempt: _Attempt, outcome: PublishOutcome) -> bool:
        """Complete the attempt if it has succeeded, and return whether it has."""
        if outcome is not PublishOutcome.CONFIRMED:
            may_be_dropped = not attempt.is_dead_letter and may_drop_if_unroutable(attempt.record.publication)
            if outcome is not PublishOutcome.UNROUTABLE or not may_be_dropped:
                return False
            self._metrics.count("event_unrouted")
            self._remove(attempt.record)
        if self._rejection_scores:
            self._rejection_scores.pop(self._get_attempted_destination(attempt), None)
        return True

    def _remove(self, record: SpoolRecord) -> None:
        self._spool.remove(record)
        self._errors_by_sequence.pop(record.sequence, None)
        self.spool_counts.decrement(record.publication)
        self._spool_changed.set()

    def _get_attempted_destination(self, attempt: _Attempt) -> ExchangeAndKey:
        if attempt.is_dead_letter:
            return topology.DEAD_LETTER_EXCHANGE, self._dead_letter_queue
        return _get_destination(attempt.record.publication)

    def _add_rejection(self, attempt: _Attempt, outcome: PublishOutcome) -> int:
        """Add a failure to its destination's rejection score, and return the new score."""
        scores = self._rejection_scores
        destination = self._get_attempted_destination(attempt)
        scores[destination] = scores.get(destination, 0) + REJECTION_WEIGHTS.get(outcome, 1)
        return scores[destination]

    def _describe_failure(self, attempt: _Attempt, outcome: PublishOutcome) -> str:
        summary = f"failed to forward a message to {attempt.record.publication.routing_key}"
        if attempt.is_dead_letter:
            summary += f" ({attempt.dead_letter_detail}), and dead-lettering it to {self._dead_letter_queue} failed too"
        return f"{summary}: {FAILURE_DETAILS[outcome]}"

    def _suspend(self, record: SpoolRecord, failure: str) -> None:
        """Suspend an undeliverable message. On its first failure, suspend all others for its destination too."""
        advice = f"Correct the cause; the sidecar retries every {SUSPENSION_SECONDS:.0f} s"
        error = f"messages stay in the spool: {failure}. {advice}"
        suspension = self._suspension
        if record.sequence not in self._errors_by_sequence:
            logger.error("skipping spooled message %s: %s", record.publication.message_id, error)
            suspension.destinations.add(_get_destination(record.publication))
        self._errors_by_sequence[record.sequence] = error
        suspension.sequences.add(record.sequence)
        if suspension.ends_at is None:
            suspension.ends_at = asyncio.get_running_loop().time() + SUSPENSION_SECONDS
        self._spool_changed.set()

    def _start_dead_letter(self, attempt: _Attempt, detail: str) -> None:
        outcome = self._tasks.start(self._dead_letter(attempt.record, detail), "dead-letter a spooled message")
        self._window.add(attempt._replace(dead_letter_detail=detail), outcome)

    async def _dead_letter(self, record: SpoolRecord, detail: str) -> PublishOutcome:
        original = record.publication
        now_ms = self._clock.mesh_ms()
        message_id = original.message_id if is_valid_message_id(original.message_id) else "unknown"
        reason = dead_letters.DEADLINE_EXCEEDED if detail == DEADLINE_PASSED_DETAIL else dead_letters.UNSENDABLE
        content = to_replayable_body(original, message_id, self._service, now_ms)
        queue = original.routing_key[:MAX_QUEUE_NAME_LENGTH]
        letter = DeadLetter(
            id=message_id,
            reason=reason,
            detail=detail,
            queue=queue,
            at_ms=now_ms,
            instance=self._identity,
            body=content,
            sender=self._service,
        )
        body = encode(letter)
        max_bytes = self._publisher.broker.max_message_bytes
        if max_bytes is not None and len(body) > max_bytes:
            body = shrink_to_fit(body, max_bytes)
        caller_awaits_result = bool(original.reply_to)
        key = self._missing_result_key if caller_awaits_result else self._dead_letter_queue
        publication = Publication(
            exchange=topology.DEAD_LETTER_EXCHANGE,
            routing_key=key,
            body=body,
            message_id=message_id,
            kind="dead",
            reply_to=original.reply_to,
        )
        *_, outcome = await self._publisher.publish(publication, UNTIL_SENT, partial(self._remove, record))
        if outcome is PublishOutcome.CONFIRMED:
            logger.error("dead-lettered message %s for %s: %s", original.message_id, original.routing_key, detail)
            self._metrics.count(f"dead_lettered:{reason}")
        return outcome


def _get_destination(publication: Publication) -> ExchangeAndKey:
    return publication.exchange, publication.routing_key
