"""Batches and publishes the replies to request-reply calls.

Replies to one caller that are ready in the same event-loop iteration are sent as one message, because the broker's
per-message cost limits throughput. A call is acknowledged after its reply has been handed to the broker.

Replies are buffered while the broker is unavailable. After a connection loss the most recent replies are resent,
because they may not have arrived. A caller that has lost its reply queue can also ask for them. Callers ignore duplicate
replies.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from meshq.core.errors import Problem
from meshq.core.protocol import topology
from meshq.core.traffic.limits import MAX_BATCH_REPLIES, shrink_to_fit
from meshq.interfaces import Broker, BrokerState, Clock, Delivery, Metrics, Publication
from meshq.messaging.batcher import Batcher

MAX_UNSENT_BATCHES = 1_000
"""Maximum number of reply batches buffered while the broker is unavailable. Further ones are dropped and counted."""
RESEND_WINDOW_SECONDS = 20.0
"""How long replies are kept for resending. It covers the time to detect a silent broker node and to reconnect."""
IN_TRANSIT_SECONDS = 2.0
"""How long a reply is not resent to the same address. On a congested connection, each copy would delay the others."""
MAX_RESEND_BATCHES = 4_000
MAX_RESEND_BYTES = 8 * 2**20
"""Maximum total size of the recent replies that are kept for resending after a connection loss."""


class _ReplyBatch(NamedTuple):
    publication: Publication
    call_ids: Sequence[str]
    deliveries: tuple[Delivery, ...]


class ReplyBatcher:
    """Publishes replies in batches, and then acknowledges their calls.

    Args:
        broker: The broker to publish to.
        clock: Clock used for the resend window.
        metrics: Counts dropped replies.
        on_idle: Called when all replies have been sent.
        find_denial: `DenialCache.find`. A reply that this service lacks permission to publish is dropped, because each
            attempt would close the channel that all replies share.
    """

    def __init__(
        self,
        broker: Broker,
        clock: Clock,
        metrics: Metrics,
        on_idle: Callable[[], None],
        find_denial: Callable[[str, str], Problem | None],
    ) -> None:
        self._broker = broker
        self._clock = clock
        self._metrics = metrics
        self._on_idle = on_idle
        self._find_denial = find_denial
        self._batcher: Batcher[str, tuple[str, bytes, Delivery]] = Batcher(self._send_batch, MAX_BATCH_REPLIES)
        self._unsent_batches: deque[_ReplyBatch] = deque()
        self._recently_sent_batches: deque[tuple[float, Publication, Sequence[str]]] = deque()
        """Recently sent batches, each with the monotonic time at which it was sent and the IDs of its calls."""
        self._recently_sent_bytes = 0
        self._disconnected_at: float | None = None

    @property
    def is_idle(self) -> bool:
        return self._batcher.is_empty and not self._unsent_batches

    def add(self, message_id: str, encoded_reply: bytes, reply_to: str, delivery: Delivery) -> None:
        """Send `encoded_reply` as the reply to the call `message_id`, and then acknowledge `delivery`."""
        self._batcher.add(reply_to, (message_id, encoded_reply, delivery), len(encoded_reply))

    def resend(self, call_ids: set[str], reply_to: str) -> None:
        """Send the replies to these calls again, to an address of the same service, if they are still kept."""
        service = topology.parse_reply_service(reply_to)
        if self._find_denial(topology.REPLIES_EXCHANGE, reply_to) is not None:
            return
        cutoff = self._clock.monotonic() - IN_TRANSIT_SECONDS
        for sent_at, publication, batch_ids in self._recently_sent_batches:
            if call_ids.isdisjoint(batch_ids) or (sent_at > cutoff and publication.routing_key == reply_to):
                continue
            if topology.parse_reply_service(publication.routing_key) == service:
                self._broker.send(publication._replace(routing_key=reply_to))

    def on_broker_state(self, state: BrokerState) -> None:
        """Track broker outages. After a reconnect, resend the most recent replies, then send the buffered replies."""
        if not state.can_publish:
            if self._disconnected_at is None:
                self._disconnected_at = self._clock.monotonic()
            return
        if self._disconnected_at is not None:
            cutoff, self._disconnected_at = self._disconnected_at - RESEND_WINDOW_SECONDS, None
            batches_to_resend = [
                _ReplyBatch(publication, call_ids, ())
                for sent_at, publication, call_ids in self._recently_sent_batches
                if sent_at >= cutoff
            ]
            self._recently_sent_batches.clear()
            self._recently_sent_bytes = 0
            self._unsent_batches.extendleft(reversed(batches_to_resend))
        while self._unsent_batches:
            if not self._try_send(self._unsent_batches[0]):
                return
            self._unsent_batches.popleft()
        if self.is_idle:
            self._on_idle()

    def _send_batch(self, reply_to: str, replies: list[tuple[str, bytes, Delivery]]) -> None:
        call_ids, encoded_replies, deliveries = zip(*replies, strict=True)
        publication = Publication(topology.REPLIES_EXCHANGE, reply_to, b"".join(encoded_replies), call_ids[0], "reply")
        self._send(_ReplyBatch(publication, call_ids, deliveries))
        if self.is_idle:
            self._on_idle()

    def _drop(self, batch: _ReplyBatch) -> None:
        self._metrics.count("reply_dropped")
        _ack_batch(batch)

    def _send(self, batch: _ReplyBatch) -> None:
        if self._try_send(batch):  # a new reply does not wait behind buffered ones
            return
        if len(self._unsent_batches) < MAX_UNSENT_BATCHES:
            self._unsent_batches.append(batch)
        else:
            self._drop(batch)

    def _try_send(self, batch: _ReplyBatch) -> bool:
        """Send the batch, shrinking it if it is too large. Return False if it must be buffered for later."""
        publication, max_message_bytes = batch.publication, self._broker.max_message_bytes
        if self._find_denial(publication.exchange, publication.routing_key) is not None:
            self._drop(batch)
            return True
        if max_message_bytes is not None and len(publication.body) > max_message_bytes:
            batch = batch._replace(
                publication=publication._replace(body=shrink_to_fit(publication.body, max_message_bytes))
            )
        if not self._broker.send(batch.publication):
            return False
        self._on_sent(batch)
        return True

    def _on_sent(self, batch: _ReplyBatch) -> None:
        now = self._clock.monotonic()
        self._recently_sent_batches.append((now, batch.publication, batch.call_ids))
        self._recently_sent_bytes += len(batch.publication.body)
        while self._recently_sent_batches and (
            self._recently_sent_batches[0][0] < now - RESEND_WINDOW_SECONDS
            or self._recently_sent_bytes > MAX_RESEND_BYTES
            or len(self._recently_sent_batches) > MAX_RESEND_BATCHES
        ):
            _, publication, _ = self._recently_sent_batches.popleft()
            self._recently_sent_bytes -= len(publication.body)
        _ack_batch(batch)


def _ack_batch(batch: _ReplyBatch) -> None:
    for delivery in batch.deliveries:
        delivery.ack()
