"""Publishes durable messages with publisher confirms, and falls back to the spool during broker outages.

A message is pending until it has exactly one outcome. Until then it may be published several times: after a rejection,
because a queue may be electing its leader, and after a lost connection, because the message may or may not have
arrived. Duplicates with the same ID are therefore possible: delivery is at-least-once. Messages with the same ordering
key are published one at a time.

The code is callback-based. A single timer drives retries and timeouts while any message is pending.
"""

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import Enum
from functools import partial
from itertools import takewhile
from typing import Protocol

from meshq.core.delivery.key_queues import KeyQueues
from meshq.core.errors import Code, Problem
from meshq.core.traffic.limits import fits_broker_limit, request_too_large
from meshq.interfaces import Broker, Clock, Publication, PublishOutcome, SpoolOutcome
from meshq.messaging.denial_cache import DenialCache

MAX_PENDING_MESSAGES = 10_000
MAX_PENDING_BYTES = 128 * 2**20
"""Maximum total size of the messages that await a publisher confirm. Further messages get `overloaded`."""
RETRY_WINDOW_SECONDS = {
    PublishOutcome.UNAVAILABLE: 5.0,
    PublishOutcome.FULL: 2.0,
    PublishOutcome.REJECTED: 5.0,
    PublishOutcome.UNKNOWN: 10.0,
}
"""How long to keep retrying a publication after each kind of failure.

Reconnecting and a queue leader election each take under 5 s, and detecting a dead node plus both under 10 s. The
window for UNAVAILABLE starts when the broker connection was lost.
"""
MAX_PENDING_SECONDS = 30.0
"""Maximum time that a message can wait for a publisher confirm or for the spool, before it fails.

A missing confirm is usually reported much earlier, as `PublishOutcome.UNKNOWN`. This limit is for messages written just
as the broker began to block publishers.
"""
TICK_INTERVAL_SECONDS = 0.1
INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 0.1, 1.0
"""Exponential backoff between attempts: the delay starts at the initial value and doubles up to the maximum."""


class DurablePublishOutcome(Enum):
    """The non-error outcomes of publishing a durable message."""

    CONFIRMED = "confirmed"  # confirmed by the broker
    SPOOLED = "spooled"  # stored on this pod's disk, to be forwarded to the broker later
    UNROUTABLE = "unroutable"  # routed to no queue


OutcomeCallback = Callable[[DurablePublishOutcome | Problem], None]


DEADLINE_PASSED_DETAIL = "the deadline passed before the broker accepted the message"


def with_expiration(publication: Publication, clock: Clock) -> Publication | None:
    """Return the message with its AMQP expiration set to the time until its deadline, or None if that has passed."""
    if publication.deadline_ms is None:
        return publication
    remaining_ms = publication.deadline_ms - clock.mesh_ms()
    return publication._replace(expiration_ms=remaining_ms) if remaining_ms > 0 else None


class StoreAndForward(Protocol):
    """The spool, together with the forwarder that drains it to the broker."""

    def should_spool(self, publication: Publication) -> bool:
        """Return whether the message must be spooled behind earlier messages to preserve their order."""

    def accept(self, publication: Publication, on_done: Callable[[SpoolOutcome], None]) -> None:
        """Write the message to the spool. `on_done` is called exactly once, possibly before this method returns."""


@dataclass(slots=True, eq=False)
class _PendingMessage:
    publication: Publication
    on_outcome: OutcomeCallback | None
    ordering_key: str
    """Messages with the same key are published one at a time. Empty if order does not matter."""
    started_at: float
    retry_until: float
    """Monotonic time at which retries stop."""
    next_attempt_at: float
    """Monotonic time at which the next attempt is due."""
    backoff_seconds: float = INITIAL_BACKOFF_SECONDS
    is_blocked_by_key: bool = False
    """Whether the message is waiting behind earlier messages with the same ordering key."""
    last_outcome: PublishOutcome | None = None
    """The result of the last failed attempt."""
    maybe_published: bool = False
    """Whether any attempt to publish had an unknown outcome, in which case the broker may have the message."""
    is_being_spooled: bool = False
    """Whether the message was passed to the spool and the write has not completed yet."""


class DurablePublisher:
    """Publishes durable messages with confirms, retries and an optional spool fallback.

    Args:
        broker: The broker connection.
        clock: Source of monotonic and mesh time.
        denials: Destinations for which the broker recently denied permission.
        spool: Stores messages that the broker does not accept; None to fail them instead.
        always_spool: Write every message to the spool first, not only during outages (MESHQ_ACK=spool).
    """

    def __init__(
        self,
        broker: Broker,
        clock: Clock,
        denials: DenialCache,
        spool: StoreAndForward | None = None,
        *,
        always_spool: bool = False,
    ) -> None:
        self._broker = broker
        self._clock = clock
        self._denial_cache = denials
        self._spool = spool
        self._always_spool = always_spool
        self._pending_messages: dict[_PendingMessage, None] = {}
        self._pending_bytes = 0
        self._retry_queue: dict[_PendingMessage, None] = {}
        """Messages that are waiting for a retry."""
        self._key_queues: KeyQueues[_PendingMessage] = KeyQueues()
        self._timer: asyncio.TimerHandle | None = None
        self._can_publish = broker.state.can_publish
        self._unavailable_since = clock.monotonic()
        broker.on_state_change(lambda state: self._on_broker_state(state.can_publish))

    def __len__(self) -> int:
        return len(self._pending_messages)

    def publish(self, publication: Publication, on_outcome: OutcomeCallback, key: str = "") -> None:
        """Publish a message durably.

        Args:
            publication: The message and its destination.
            on_outcome: Called exactly once, possibly before this method returns.
            key: The ordering key, or empty for none. Messages with the same key reach their queue in order.
        """
        size = len(publication.body)
        if len(self._pending_messages) >= MAX_PENDING_MESSAGES or self._pending_bytes + size > MAX_PENDING_BYTES:
            on_outcome(
                Problem(
                    Code.OVERLOADED,
                    f"{len(self._pending_messages)} jobs and events are already waiting for a publisher confirm",
                )
            )
            return
        max_message_bytes = self._broker.max_message_bytes
        # A native AMQP message that is being republished needs no size headroom for retries.
        if (
            max_message_bytes is not None
            and publication.encoded_properties is None
            and not fits_broker_limit(size, max_message_bytes)
        ):
            on_outcome(request_too_large(size, max_message_bytes))
            return
        ordering_key = (
            f"{publication.routing_key} {key}" if key and not self._always_spool else ""
        )  # the spool preserves order itself
        now = self._clock.monotonic()
        pending_message = _PendingMessage(publication, on_outcome, ordering_key, now, now, now)
        self._pending_messages[pending_message] = None
        self._pending_bytes += size
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(TICK_INTERVAL_SECONDS, self._tick)
        if ordering_key and not self._key_queues.enqueue(ordering_key, pending_message):
            pending_message.is_blocked_by_key = True
        else:
            self._start_publishing(pending_message)

    def _start_publishing(self, pending_message: _PendingMessage) -> None:
        if self._spool is not None and (self._always_spool or self._spool.should_spool(pending_message.publication)):
            self._write_to_spool(self._spool, pending_message)
        else:
            self._attempt_publish(pending_message)

    def _start_next_for_key(self, ordering_key: str) -> None:
        """Start the next message with this ordering key, now that the previous one has completed."""
        next_message = self._key_queues.release(ordering_key)
        while next_message is not None and (next_message.on_outcome is None or next_message.is_being_spooled):
            next_message = self._key_queues.release(ordering_key)
        if next_message is not None:
            next_message.is_blocked_by_key = False
            self._start_publishing(next_message)

    def _attempt_publish(self, pending_message: _PendingMessage) -> None:
        publication = pending_message.publication
        denial = self._denial_cache.find(publication.exchange, publication.routing_key)
        if denial is not None:
            self._finish(pending_message, denial)
        elif (outgoing_publication := with_expiration(publication, self._clock)) is None:
            deadline_problem = Problem(Code.DEADLINE, DEADLINE_PASSED_DETAIL, retryable=False)
            self._finish(
                pending_message,
                self._build_failure_problem(pending_message) if pending_message.maybe_published else deadline_problem,
            )
        else:
            self._broker.publish(outgoing_publication, partial(self._on_published, pending_message))

    def _on_published(self, pending_message: _PendingMessage, outcome: PublishOutcome) -> None:
        if pending_message.on_outcome is None:
            return
        if outcome is PublishOutcome.CONFIRMED:
            self._finish(pending_message, DurablePublishOutcome.CONFIRMED)
        elif outcome is PublishOutcome.UNROUTABLE:
            self._finish(
                pending_message, _check_missing_queue(pending_message.publication) or DurablePublishOutcome.UNROUTABLE
            )
        elif pending_message.is_being_spooled:  # the spool now determines the outcome
            return
        elif outcome is PublishOutcome.TOO_LARGE:
            self._finish(
                pending_message,
                request_too_large(len(pending_message.publication.body), self._broker.max_message_bytes or 0),
            )
        elif outcome in (PublishOutcome.UNAVAILABLE, PublishOutcome.FULL) and self._spool is not None:
            self._write_to_spool(self._spool, pending_message)
        else:
            self._schedule_retry(pending_message, outcome)

    def _schedule_retry(self, pending_message: _PendingMessage, outcome: PublishOutcome) -> None:
        now = self._clock.monotonic()
        pending_message.last_outcome = outcome
        pending_message.maybe_published |= outcome is PublishOutcome.UNKNOWN
        window_start = (
            self._unavailable_since
            if outcome is PublishOutcome.UNAVAILABLE and not self._can_publish
            else pending_message.started_at
        )
        pending_message.retry_until = max(pending_message.retry_until, window_start + RETRY_WINDOW_SECONDS[outcome])
        if pending_message.retry_until <= now:
            self._stop_retrying(pending_message)
            return
        if outcome in (PublishOutcome.REJECTED, PublishOutcome.UNKNOWN):
            pending_message.next_attempt_at = now + pending_message.backoff_seconds
            pending_message.backoff_seconds = min(2 * pending_message.backoff_seconds, MAX_BACKOFF_SECONDS)
        self._retry_queue[pending_message] = None

    def _on_broker_state(self, can_publish: bool) -> None:
        """Handle a change in the broker's state. Also called when the write buffer has capacity again."""
        now, could_publish, self._can_publish = self._clock.monotonic(), self._can_publish, can_publish
        if can_publish:
            self._retry_due_messages(now if could_publish else math.inf)
        elif could_publish:
            self._unavailable_since = now

    def _retry_due_messages(self, due_by: float) -> None:
        """Republish the messages whose retry is due by `due_by`, in order, until the broker is unavailable or full."""
        for pending_message in [message for message in self._retry_queue if message.next_attempt_at <= due_by]:
            if pending_message not in self._retry_queue:
                continue
            del self._retry_queue[pending_message]
            self._attempt_publish(pending_message)
            if pending_message in self._retry_queue and pending_message.last_outcome in (
                PublishOutcome.FULL,
                PublishOutcome.UNAVAILABLE,
            ):
                return

    def _tick(self) -> None:
        self._timer = (
            asyncio.get_running_loop().call_later(TICK_INTERVAL_SECONDS, self._tick) if self._pending_messages else None
        )
        now = self._clock.monotonic()
        for pending_message in [message for message in self._retry_queue if message.retry_until <= now]:
            self._stop_retrying(pending_message)
        if self._can_publish:
            self._retry_due_messages(now)
        timeout_detail = f"no publisher confirm within {MAX_PENDING_SECONDS:g} s; the outcome of the message is unknown"
        for pending_message in self._get_messages_older_than(MAX_PENDING_SECONDS, now):
            self._finish(
                pending_message,
                self._build_failure_problem(pending_message)
                if pending_message.is_blocked_by_key
                else self._build_unavailable_problem(timeout_detail),
            )
        if self._spool is not None:
            for pending_message in self._get_messages_older_than(RETRY_WINDOW_SECONDS[PublishOutcome.UNKNOWN], now):
                if not pending_message.is_being_spooled:
                    self._stop_retrying(pending_message)

    def _get_messages_older_than(self, seconds: float, now: float) -> list[_PendingMessage]:
        return list(takewhile(lambda message: message.started_at + seconds <= now, self._pending_messages))

    def _stop_retrying(self, pending_message: _PendingMessage) -> None:
        """Stop retrying to publish the message. Write it to the spool if there is one, otherwise report an error."""
        self._retry_queue.pop(pending_message, None)
        if self._spool is not None:
            self._write_to_spool(self._spool, pending_message)
        else:
            self._finish(pending_message, self._build_failure_problem(pending_message))

    def _build_failure_problem(self, pending_message: _PendingMessage) -> Problem:
        if pending_message.maybe_published:
            return self._build_unavailable_problem(
                "the broker did not confirm the message in time; its outcome is unknown"
            )
        if pending_message.last_outcome is PublishOutcome.REJECTED:
            return self._build_unavailable_problem("the broker rejected the message several times")
        if pending_message.last_outcome is PublishOutcome.FULL or self._can_publish:
            return Problem(Code.OVERLOADED, "messages are being sent faster than the broker accepts them")
        return Problem(Code.UNAVAILABLE, self._broker.state.error or "the connection to the broker is not ready")

    def _build_unavailable_problem(self, detail: str) -> Problem:
        error = self._broker.state.error
        return Problem(Code.UNAVAILABLE, f"{detail} ({error})" if error else detail)

    def _write_to_spool(self, spool: StoreAndForward, pending_message: _PendingMessage) -> None:
        pending_message.is_being_spooled = True
        spool.accept(pending_message.publication, partial(self._on_spooled, pending_message))

    def _on_spooled(self, pending_message: _PendingMessage, outcome: SpoolOutcome) -> None:
        match outcome:
            case SpoolOutcome.WRITTEN:
                self._finish(pending_message, DurablePublishOutcome.SPOOLED)
            case SpoolOutcome.FULL:
                self._finish(
                    pending_message, self._build_unavailable_problem("the spool has reached MESHQ_SPOOL_LIMIT")
                )
            case SpoolOutcome.FAILED:
                self._finish(
                    pending_message, Problem(Code.DISK_FULL, "cannot write to the spool; see the sidecar's log")
                )

    def _finish(self, pending_message: _PendingMessage, outcome: DurablePublishOutcome | Problem) -> None:
        on_outcome, pending_message.on_outcome = pending_message.on_outcome, None
        if on_outcome is not None:
            del self._pending_messages[pending_message]
            self._retry_queue.pop(pending_message, None)
            self._pending_bytes -= len(pending_message.publication.body)
            if pending_message.ordering_key and not pending_message.is_blocked_by_key:
                # Deferred to avoid deep recursion: a key may have a thousand messages that each finish synchronously.
                asyncio.get_running_loop().call_soon(self._start_next_for_key, pending_message.ordering_key)
            # An older message may have been given up while it still awaited its confirm.
            if isinstance(outcome, Problem) and (
                pending_message.maybe_published
                or pending_message.started_at + RETRY_WINDOW_SECONDS[PublishOutcome.UNKNOWN] <= self._clock.monotonic()
            ):
                outcome = replace(outcome, may_be_delivered=True)
            on_outcome(outcome)


def _check_missing_queue(publication: Publication) -> Problem | None:
    """Return an error if an unroutable native AMQP message was addressed directly to a queue, otherwise None.

    An exchange may have no subscribers, but a named queue must exist.
    """
    if publication.exchange or publication.native_properties is None:
        return None
    return Problem(Code.UNKNOWN_SERVICE, f"there is no queue {publication.routing_key!r} in the virtual host")
