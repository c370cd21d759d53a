"""Hands durable messages over to the broker, with its confirm, or to the spool while the broker is away.

A message is open until it has exactly one fate. Until then it may be sent several times: after a refusal, because a
queue may be electing its leader, and after a lost connection, because nobody knows whether the message arrived. So a
second copy with the same id may exist: the promise is at least once. Messages with the same ordering key are sent one
after the other.

Everything runs in callbacks. One timer looks after waiting messages while there are any."""

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from functools import partial
from itertools import takewhile
from typing import Protocol

from meshq.core.delivery.decisions import KeyQueues
from meshq.core.errors import Code, Problem
from meshq.core.traffic.limits import fits_broker_limit, request_too_large
from meshq.interfaces import Broker, Clock, Publication, PublishOutcome, SpoolOutcome
from meshq.messaging.sender import DenialCache

MAX_PENDING_MESSAGES = 10_000
MAX_PENDING_BYTES = 128 * 2**20
"""The most open messages and their bytes. Beyond either: `overloaded`."""
RETRY_WINDOW_SECONDS = {
    PublishOutcome.UNAVAILABLE: 2.0,
    PublishOutcome.FULL: 2.0,
    PublishOutcome.REJECTED: 5.0,
    PublishOutcome.UNKNOWN: 10.0,
}
"""Seconds in which another attempt may succeed: finding another node takes less than 2, electing a queue's leader a
few, both together less than 10. AWAY counts from the loss of the broker."""
MAX_PENDING_SECONDS = 30.0
"""The longest time in seconds that a message is open. Unconfirmed messages usually become UNKNOWN much earlier; this
limit is for those written just as the broker began to block publishers."""
TICK_INTERVAL_SECONDS = 0.1
INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 0.1, 1.0
"""Seconds between two attempts: the first pause, doubled up to the longest."""


class AcceptOutcome(Enum):
    """The outcomes that are not errors."""

    CONFIRMED = "confirmed"  # the broker has it
    SPOOLED = "spooled"  # this pod's disk has it, the broker gets it later
    UNROUTABLE = "unroutable"  # no queue takes it


OutcomeCallback = Callable[[AcceptOutcome | Problem], None]


DEADLINE_PASSED_DETAIL = "the deadline passed before the broker took the message"


def with_expiration(publication: Publication, clock: Clock) -> Publication | None:
    """The message with its expiration set to the time left; None if its deadline has passed."""
    if publication.deadline_ms is None:
        return publication
    remaining_ms = publication.deadline_ms - clock.mesh_ms()
    return publication._replace(expiration_ms=remaining_ms) if remaining_ms > 0 else None


class StoreAndForward(Protocol):
    """The spool, and the forwarder that empties it into the broker."""

    def should_spool(self, publication: Publication) -> bool:
        """Whether this message has to wait behind others in the spool, for their order."""

    def accept(self, publication: Publication, done: Callable[[SpoolOutcome], None]) -> None:
        """`done` is called exactly once, possibly before this returns."""


@dataclass(slots=True, eq=False)
class _PendingMessage:
    publication: Publication
    on_outcome: OutcomeCallback | None
    ordering_key: str
    """Messages with the same lane go one at a time; "": order does not matter."""
    started_at: float
    retry_until: float
    """When the attempts end."""
    next_attempt_at: float
    """When the next attempt is due."""
    backoff: float = INITIAL_BACKOFF_SECONDS
    blocked: bool = False
    """Other messages of the lane come first."""
    last_outcome: PublishOutcome | None = None
    """The result of the last failed attempt."""
    maybe_published: bool = False
    """An attempt was UNKNOWN, so the broker may have the message."""
    spooling: bool = False
    """The spool has the message, and has not answered yet."""


class DurablePublisher:
    """`always_spool`: the spool comes first, not only while the broker is away (MESHQ_ACK=spool)."""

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
        self._denials = denials
        self._spool = spool
        self._always_spool = always_spool
        self._pending: dict[_PendingMessage, None] = {}
        self._pending_bytes = 0
        self._retry_queue: dict[_PendingMessage, None] = {}
        """Messages that wait for another attempt."""
        self._key_queues: KeyQueues[_PendingMessage] = KeyQueues()
        self._timer: asyncio.TimerHandle | None = None
        self._can_publish = broker.state.can_publish
        self._unavailable_since = clock.monotonic()
        broker.on_state_change(lambda state: self._on_state(state.can_publish))

    def __len__(self) -> int:
        return len(self._pending)

    def publish(self, publication: Publication, on_outcome: OutcomeCallback, key: str = "") -> None:
        """`done` is called exactly once, maybe before this returns. Messages with the same `key` reach their queue
        in order."""
        size = len(publication.body)
        if len(self._pending) >= MAX_PENDING_MESSAGES or self._pending_bytes + size > MAX_PENDING_BYTES:
            on_outcome(
                Problem(Code.OVERLOADED, f"{len(self._pending)} durable messages already wait for the broker's confirm")
            )
            return
        max_message_bytes = self._broker.max_message_bytes
        # A returned native message needs no room for retries.
        if (
            max_message_bytes is not None
            and publication.encoded_properties is None
            and not fits_broker_limit(size, max_message_bytes)
        ):
            on_outcome(request_too_large(size, max_message_bytes))
            return
        ordering_key = (
            f"{publication.routing_key} {key}" if key and not self._always_spool else ""
        )  # the spool keeps order by itself
        now = self._clock.monotonic()
        pending = _PendingMessage(publication, on_outcome, ordering_key, now, now, now)
        self._pending[pending] = None
        self._pending_bytes += size
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(TICK_INTERVAL_SECONDS, self._tick)
        if ordering_key and not self._key_queues.enqueue(ordering_key, pending):
            pending.blocked = True
        else:
            self._start(pending)

    def _start(self, pending: _PendingMessage) -> None:
        if self._spool is not None and (self._always_spool or self._spool.should_spool(pending.publication)):
            self._write_to_spool(self._spool, pending)
        else:
            self._attempt(pending)

    def _start_next_for_key(self, ordering_key: str) -> None:
        """The first message of the lane has its fate: begin the next one."""
        next_message = self._key_queues.release(ordering_key)
        while next_message is not None and (next_message.on_outcome is None or next_message.spooling):
            next_message = self._key_queues.release(ordering_key)
        if next_message is not None:
            next_message.blocked = False
            self._start(next_message)

    def _attempt(self, pending: _PendingMessage) -> None:
        publication = pending.publication
        denied = self._denials.find(publication.exchange, publication.routing_key)
        if denied is not None:
            self._finish(pending, denied)
        elif (outgoing := with_expiration(publication, self._clock)) is None:
            deadline_problem = Problem(Code.DEADLINE, DEADLINE_PASSED_DETAIL, retryable=False)
            self._finish(pending, self._build_failure_problem(pending) if pending.maybe_published else deadline_problem)
        else:
            self._broker.publish(outgoing, partial(self._on_published, pending))

    def _on_published(self, pending: _PendingMessage, outcome: PublishOutcome) -> None:
        if pending.on_outcome is None:
            return
        if outcome is PublishOutcome.CONFIRMED:
            self._finish(pending, AcceptOutcome.CONFIRMED)
        elif outcome is PublishOutcome.UNROUTABLE:
            self._finish(pending, _check_missing_queue(pending.publication) or AcceptOutcome.UNROUTABLE)
        elif pending.spooling:  # it is the spool's now
            return
        elif outcome is PublishOutcome.TOO_LARGE:
            self._finish(pending, request_too_large(len(pending.publication.body), self._broker.max_message_bytes or 0))
        elif outcome in (PublishOutcome.UNAVAILABLE, PublishOutcome.FULL) and self._spool is not None:
            self._write_to_spool(self._spool, pending)
        else:
            self._schedule_retry(pending, outcome)

    def _schedule_retry(self, pending: _PendingMessage, outcome: PublishOutcome) -> None:
        now = self._clock.monotonic()
        pending.last_outcome = outcome
        pending.maybe_published |= outcome is PublishOutcome.UNKNOWN
        window_start = (
            self._unavailable_since
            if outcome is PublishOutcome.UNAVAILABLE and not self._can_publish
            else pending.started_at
        )
        pending.retry_until = max(pending.retry_until, window_start + RETRY_WINDOW_SECONDS[outcome])
        if pending.retry_until <= now:
            self._stop_retrying(pending)
            return
        if outcome in (PublishOutcome.REJECTED, PublishOutcome.UNKNOWN):
            pending.next_attempt_at = now + pending.backoff
            pending.backoff = min(2 * pending.backoff, MAX_BACKOFF_SECONDS)
        self._retry_queue[pending] = None

    def _on_state(self, can_publish: bool) -> None:
        """Also called when the broker has room again."""
        now, could_publish, self._can_publish = self._clock.monotonic(), self._can_publish, can_publish
        if can_publish:
            self._retry_due(now if could_publish else math.inf)
        elif could_publish:
            self._unavailable_since = now

    def _retry_due(self, due_by: float) -> None:
        """Send the due messages in order, until the broker takes no more."""
        for pending in [message for message in self._retry_queue if message.next_attempt_at <= due_by]:
            if pending not in self._retry_queue:
                continue
            del self._retry_queue[pending]
            self._attempt(pending)
            if pending in self._retry_queue and pending.last_outcome in (
                PublishOutcome.FULL,
                PublishOutcome.UNAVAILABLE,
            ):
                return

    def _tick(self) -> None:
        self._timer = (
            asyncio.get_running_loop().call_later(TICK_INTERVAL_SECONDS, self._tick) if self._pending else None
        )
        now = self._clock.monotonic()
        for pending in [message for message in self._retry_queue if message.retry_until <= now]:
            self._stop_retrying(pending)
        if self._can_publish:
            self._retry_due(now)
        timeout_detail = f"no confirm within {MAX_PENDING_SECONDS:g} s; the outcome of the message is unknown"
        for pending in self._older_than(MAX_PENDING_SECONDS, now):
            self._finish(
                pending,
                self._build_failure_problem(pending)
                if pending.blocked
                else self._build_unavailable_problem(timeout_detail),
            )
        if self._spool is not None:
            for pending in self._older_than(RETRY_WINDOW_SECONDS[PublishOutcome.UNKNOWN], now):
                if not pending.spooling:
                    self._stop_retrying(pending)

    def _older_than(self, seconds: float, now: float) -> list[_PendingMessage]:
        return list(takewhile(lambda pending: pending.started_at + seconds <= now, self._pending))

    def _stop_retrying(self, pending: _PendingMessage) -> None:
        """No further attempt at the broker."""
        self._retry_queue.pop(pending, None)
        if self._spool is not None:
            self._write_to_spool(self._spool, pending)
        else:
            self._finish(pending, self._build_failure_problem(pending))

    def _build_failure_problem(self, pending: _PendingMessage) -> Problem:
        if pending.maybe_published:
            return self._build_unavailable_problem(
                "the broker did not confirm the message in time; its outcome is unknown"
            )
        if pending.last_outcome is PublishOutcome.REJECTED:
            return self._build_unavailable_problem("the broker refused the message several times")
        if pending.last_outcome is PublishOutcome.FULL or self._can_publish:
            return Problem(Code.OVERLOADED, "messages are being sent faster than the broker takes them")
        return Problem(Code.UNAVAILABLE, self._broker.state.error or "the connection to the broker is not ready")

    def _build_unavailable_problem(self, detail: str) -> Problem:
        error = self._broker.state.error
        return Problem(Code.UNAVAILABLE, f"{detail} ({error})" if error else detail)

    def _write_to_spool(self, spool: StoreAndForward, pending: _PendingMessage) -> None:
        pending.spooling = True
        spool.accept(pending.publication, partial(self._on_spooled, pending))

    def _on_spooled(self, pending: _PendingMessage, outcome: SpoolOutcome) -> None:
        match outcome:
            case SpoolOutcome.WRITTEN:
                self._finish(pending, AcceptOutcome.SPOOLED)
            case SpoolOutcome.FULL:
                self._finish(pending, self._build_unavailable_problem("the spool has reached MESHQ_SPOOL_LIMIT"))
            case SpoolOutcome.FAILED:
                self._finish(pending, Problem(Code.DISK_FULL, "the spool cannot be written; its log says why"))

    def _finish(self, pending: _PendingMessage, outcome: AcceptOutcome | Problem) -> None:
        on_outcome, pending.on_outcome = pending.on_outcome, None
        if on_outcome is not None:
            del self._pending[pending]
            self._retry_queue.pop(pending, None)
            self._pending_bytes -= len(pending.publication.body)
            if pending.ordering_key and not pending.blocked:
                # Not now: a lane may have a thousand messages that end as soon as they begin.
                asyncio.get_running_loop().call_soon(self._start_next_for_key, pending.ordering_key)
            on_outcome(outcome)


def _check_missing_queue(publication: Publication) -> Problem | None:
    """An exchange may have no subscribers, but a named queue must exist."""
    if publication.exchange or publication.native_properties is None:
        return None
    return Problem(Code.UNKNOWN_SERVICE, f"there is no queue {publication.routing_key!r} in the virtual host")
