"""The embedded broker's message life cycle: admission, persistence, dead-lettering and removal.

Publishing has three steps. `_admit` routes the `Publication` and checks the limits. `_create_copies` creates a
`QueuedMessage` for each target queue and charges it to the broker's capacity. `_persist_and_enqueue` writes these
copies and then passes them to their queues. On disk, the copies share a reference-counted `DiskBody`.

A durable message enters its queues after one transaction has written it for all of them. A dead letter is moved in one
transaction, so it is never in both queues or in neither. An unroutable dead letter is retained until a matching queue
is declared.
"""

import logging
from collections.abc import Callable, Sequence
from functools import partial

from msgspec.structs import replace

from meshq.broker.embedded.delivery import (
    MESSAGE_OVERHEAD_BYTES,
    REASON_EXPIRED,
    BaseQueue,
    DeathHistory,
    DeathRecord,
    DiskBody,
    QueuedMessage,
    record_death,
)
from meshq.broker.embedded.exchange import MessageRouter
from meshq.broker.embedded.log import EmbeddedStream
from meshq.broker.embedded.queue import EmbeddedQueue
from meshq.broker.embedded.scheduler import QueueScheduler
from meshq.broker.embedded.storage import INSERT_BODY, MessageStore, build_inserts
from meshq.interfaces import Clock, Publication, PublishOutcome
from meshq.runtime.sqlite import Statement
from meshq.runtime.tasks import noop

log = logging.getLogger(__name__)

MAX_MESSAGES = 200_000
"""Maximum number of messages across all queues of a hub. A message in three queues counts three times."""
MAX_TOTAL_BYTES = 256 * 1024 * 1024
"""Maximum total size of all queues, excluding streams. Each message counts as its body plus 512 bytes."""
MAX_MESSAGE_BYTES = 16 * 1024 * 1024
"""Maximum size of one message body. It equals RabbitMQ's default `max_message_size` since 4.0."""
BODY_CACHE_BYTES = 32 * 1024 * 1024
"""Maximum total size of the persisted bodies that are also cached in memory. Others are read from disk on delivery."""


class MessageManager:
    """Accepts, stores and dead-letters messages. It also implements `QueueHooks`.

    Args:
        clock: The clock for expiry and timestamps.
        router: The topology.
        scheduler: Schedules dispatch and expiry.
        store: The disk storage; None keeps all messages in memory.
        on_capacity: Called when capacity is freed after a message was rejected as FULL.
        max_messages: Maximum number of messages across all queues.
        max_bytes: Maximum total size of all queues.
        max_message_bytes: Maximum size of one message body, in bytes.
        max_cached_bytes: Maximum total size of the persisted bodies that are also cached in memory.
    """

    def __init__(
        self,
        clock: Clock,
        router: MessageRouter,
        scheduler: QueueScheduler,
        store: MessageStore | None,
        on_capacity: Callable[[], None],
        *,
        max_messages: int = MAX_MESSAGES,
        max_bytes: int = MAX_TOTAL_BYTES,
        max_message_bytes: int = MAX_MESSAGE_BYTES,
        max_cached_bytes: int = BODY_CACHE_BYTES,
    ) -> None:
        # These four `QueueHooks` methods are delegated.
        self.now = clock.monotonic
        self.mesh_ms = clock.mesh_ms
        self.schedule_dispatch = scheduler.schedule_dispatch
        self.schedule_expiry = scheduler.schedule_expiry
        self._router = router
        self._store = store
        self._on_capacity = on_capacity
        self._was_full = False
        """Whether a message was rejected as FULL and no capacity has been freed since."""
        self.max_message_bytes = max_message_bytes
        self._max_messages = max_messages
        self._max_bytes = max_bytes
        self._max_cached_bytes = max_cached_bytes
        self._last_seq = 0
        self._message_count = 0
        self._total_bytes = 0
        self._cached_bytes = 0
        self._unroutable_dead_letters: list[tuple[QueuedMessage, str]] = []
        """Unroutable dead letters, each with its dead-letter reason."""

    def send(self, publication: Publication, user: str) -> PublishOutcome:
        """Enqueue a transient message. It is persisted only if it is routed to a stream."""
        queues_or_rejection = self._admit(publication)
        if isinstance(queues_or_rejection, PublishOutcome):
            return queues_or_rejection
        queues = queues_or_rejection
        now = self.now()
        if any(queue.is_stream for queue in queues):
            copies = self._create_copies(queues, publication, user, now, disk_body=None)
            self._persist_and_enqueue(copies, body_inserts=[], on_done=noop)
            return PublishOutcome.CONFIRMED
        for queue in queues:
            message = QueuedMessage(self._next_seq(), queue, publication, user, now)
            self._add_usage(message)
            queue.put(message, now)
        return PublishOutcome.CONFIRMED

    def publish(self, publication: Publication, user: str, on_done: Callable[[PublishOutcome], None]) -> None:
        """Enqueue a durable message. `on_done` receives the outcome, after the commit if the message is written."""
        queues_or_rejection = self._admit(publication)
        if isinstance(queues_or_rejection, PublishOutcome):
            on_done(queues_or_rejection)
            return
        queues = queues_or_rejection
        disk_body = self._allocate_disk_body(queues, publication)
        body_inserts: list[Statement] = []
        if disk_body is not None:
            body_inserts.append((INSERT_BODY, (disk_body.body_id, publication.body)))
        copies = self._create_copies(queues, publication, user, self.now(), disk_body)
        self._persist_and_enqueue(copies, body_inserts, on_done)

    def _admit(self, publication: Publication) -> Sequence[BaseQueue] | PublishOutcome:
        """Return the queues and streams that receive the message, or the reason for rejecting it."""
        if len(publication.body) > self.max_message_bytes:
            return PublishOutcome.TOO_LARGE
        if not self._router.can_publish_to(publication.exchange):
            return PublishOutcome.REJECTED
        queues = self._router.route(publication.exchange, publication.routing_key)
        if not queues:
            return PublishOutcome.UNROUTABLE
        return queues if self._try_making_capacity(len(queues), publication) else PublishOutcome.FULL

    def _try_making_capacity(self, copy_count: int, publication: Publication) -> bool:
        """Return whether the copies of the message fit, after expiring overdue messages if that is necessary."""
        size = copy_count * (MESSAGE_OVERHEAD_BYTES + len(publication.body))
        if self._has_capacity(copy_count, size):
            return True
        now = self.now()
        for queue in self._router.queues.values():
            queue.expire(now)
        self._was_full = not self._has_capacity(copy_count, size)
        return not self._was_full

    def _has_capacity(self, count: int, size: int) -> bool:
        return self._message_count + count <= self._max_messages and self._total_bytes + size <= self._max_bytes

    def _allocate_disk_body(self, queues: Sequence[BaseQueue], publication: Publication) -> DiskBody | None:
        """Allocate the message's body on disk, or return None if none of its queues is stored there."""
        if self._store is None or not any(queue.is_persistent and not queue.is_stream for queue in queues):
            return None
        size = len(publication.body)
        is_cached = self._cached_bytes + size <= self._max_cached_bytes
        if is_cached:
            self._cached_bytes += size
        # The ID is the sequence number that the message's first copy is about to get, so it is unique.
        return DiskBody(self._last_seq + 1, size, is_cached)

    def _create_copies(
        self,
        queues: Sequence[BaseQueue],
        publication: Publication,
        user: str,
        arrived_at: float,
        disk_body: DiskBody | None,
        deaths: DeathHistory = (),
    ) -> list[QueuedMessage]:
        """Create one copy per queue or stream. Only persistent queues use `disk_body`."""
        stored_publication = publication
        if disk_body is not None and not disk_body.is_cached:
            stored_publication = replace(publication, body=b"")
        copies = []
        for queue in queues:
            queue.pending_write_count += 1
            if isinstance(queue, EmbeddedStream):
                message = QueuedMessage(queue.reserve_offset(), queue, publication, user, arrived_at)
            elif disk_body is not None and queue.is_persistent:
                disk_body.ref_count += 1
                message = QueuedMessage(
                    seq=self._next_seq(),
                    queue=queue,
                    publication=stored_publication,
                    user=user,
                    arrived_at=arrived_at,
                    disk_body=disk_body,
                    deaths=deaths,
                )
            else:
                message = QueuedMessage(
                    seq=self._next_seq(),
                    queue=queue,
                    publication=publication,
                    user=user,
                    arrived_at=arrived_at,
                    deaths=deaths,
                )
            self._add_usage(message)
            copies.append(message)
        return copies

    def _next_seq(self) -> int:
        self._last_seq += 1
        return self._last_seq

    def _persist_and_enqueue(
        self, copies: list[QueuedMessage], body_inserts: list[Statement], on_done: Callable[[PublishOutcome], None]
    ) -> None:
        try:
            statements = body_inserts + self._build_inserts(copies)
        except (UnicodeEncodeError, OverflowError) as error:
            log.error("rejected a message whose properties cannot be stored: %s", error)
            self._enqueue(copies, on_done, written=False)
            return
        if self._store is None or not statements:
            self._enqueue(copies, on_done, written=True)
        else:
            self._store.append(statements, partial(self._enqueue, copies, on_done))

    def _build_inserts(self, copies: list[QueuedMessage]) -> list[Statement]:
        return [] if self._store is None else build_inserts(copies, self.now(), self.mesh_ms())

    def _enqueue(self, copies: list[QueuedMessage], on_done: Callable[[PublishOutcome], None], written: bool) -> None:
        """Pass the copies to their queues, or undo `_create_copies` if the write failed or the queue is deleted."""
        now = self.now()
        for message in copies:
            message.queue.pending_write_count -= 1
            if written and not message.queue.is_deleted:
                message.queue.put(message, now)
            else:
                self._release_usage(message)
                self._release_disk_body(message.disk_body)
        on_done(PublishOutcome.CONFIRMED if written else PublishOutcome.REJECTED)

    def dead_letter(self, message: QueuedMessage, reason: str) -> None:
        target = message.queue.dead_letter_target
        if target is None:
            self.on_removed(message)
            return
        original_publication = message.publication
        key = original_publication.routing_key if target.key is None else target.key
        queues = self._router.route(target.exchange, key)
        needs_body_in_memory = any(queue.is_stream or not queue.is_persistent for queue in queues)
        body = self.read_body(message) if needs_body_in_memory else original_publication.body
        if queues and body is not None:
            moved_publication = replace(
                original_publication, exchange=target.exchange, routing_key=key, body=body, expiration_ms=None
            )
            self._move_dead_letter(message, reason, moved_publication, queues)
        elif target.at_least_once:
            if not self._unroutable_dead_letters:
                name = message.queue.spec.name
                log.warning(
                    "dead letters from queue %s are unroutable (routing_key=%r, exchange=%r); retaining them",
                    name,
                    key,
                    target.exchange,
                )
            message.queue.pending_dead_letter_count += 1
            self._unroutable_dead_letters.append((message, reason))
        else:
            self.on_removed(message)

    def _move_dead_letter(
        self, message: QueuedMessage, reason: str, moved_publication: Publication, queues: Sequence[BaseQueue]
    ) -> None:
        source = message.queue
        original_publication = message.publication
        disk_body = message.disk_body
        death = DeathRecord(
            queue=source.spec.name,
            reason=reason,
            exchange=original_publication.exchange,
            key=original_publication.routing_key,
            at_ms=self.mesh_ms(),
            expiration_ms=original_publication.expiration_ms,
        )
        # The next TTL starts at the scheduled expiry, not when the timer fired, so that chained delays do not drift.
        arrived_at = message.expires_at if reason == REASON_EXPIRED and message.expires_at is not None else self.now()
        copies = self._create_copies(
            queues=queues,
            publication=moved_publication,
            user=message.user,
            arrived_at=arrived_at,
            disk_body=disk_body,
            deaths=record_death(message.deaths, death),
        )
        source.pending_dead_letter_count += 1
        on_done = partial(self._on_dead_letter_moved, message, copies)
        statements = self._build_inserts(copies)
        if self._store is not None and (statements or disk_body is not None):
            stored_seq = None if disk_body is None else message.seq
            unreferenced_body_id = self._release_disk_body(disk_body)
            self._store.move(statements, stored_seq, unreferenced_body_id, on_done)
        else:
            on_done()

    def _on_dead_letter_moved(self, message: QueuedMessage, copies: list[QueuedMessage]) -> None:
        message.queue.pending_dead_letter_count -= 1
        self._release_usage(message)
        self._enqueue(copies, noop, written=True)

    def retry_dead_letters(self) -> None:
        """Retry the unroutable dead letters, because a declaration may have created a queue for them."""
        pending_dead_letters = self._unroutable_dead_letters
        self._unroutable_dead_letters = []
        for message, reason in pending_dead_letters:
            message.queue.pending_dead_letter_count -= 1
            self.dead_letter(message, reason)

    def on_removed(self, message: QueuedMessage) -> None:
        self._release_usage(message)
        unreferenced_body_id = self._release_disk_body(message.disk_body)
        if self._store is not None and message.disk_body is not None:
            self._store.delete(message.seq, unreferenced_body_id)

    def on_delivered(self, message: QueuedMessage) -> None:
        if self._store is not None:
            self._store.mark_delivered(message.seq)

    def read_body(self, message: QueuedMessage) -> bytes | None:
        disk_body = message.disk_body
        if disk_body is None or disk_body.is_cached or self._store is None:
            return message.publication.body
        return self._store.read_body(disk_body.body_id)

    def _add_usage(self, message: QueuedMessage) -> None:
        self._message_count += 1
        self._total_bytes += message.size

    def _release_usage(self, message: QueuedMessage) -> None:
        self._message_count -= 1
        self._total_bytes -= message.size
        if self._was_full:
            self._was_full = False
            self._on_capacity()

    def _release_disk_body(self, disk_body: DiskBody | None) -> int | None:
        """Drop one reference to the body. Return its ID if that was the last reference, or else None."""
        if disk_body is None:
            return None
        disk_body.ref_count -= 1
        if disk_body.ref_count:
            return None
        if disk_body.is_cached:
            self._cached_bytes -= disk_body.size
        return disk_body.body_id

    def restore(self, store: MessageStore) -> None:
        """Load all confirmed but unacknowledged messages from `store`, in order."""
        self._last_seq = store.last_seq()  # a message that is dead-lettered while loading needs a new number
        queues = {name: queue for name, queue in self._router.queues.items() if isinstance(queue, EmbeddedQueue)}
        for message in store.load_messages(queues, self.now(), self.mesh_ms()):
            self._add_usage(message)
            queues[message.queue.spec.name].restore(message)
