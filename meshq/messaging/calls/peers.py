"""Sends replies and frames to the reply queues of other sidecars."""

import asyncio
from collections import deque

from meshq.core.protocol.topology import FAST_PATH_KIND
from meshq.core.traffic.limits import MAX_BATCH_REPLIES, shrink_to_fit
from meshq.interfaces import BrokerState, Publication
from meshq.messaging.batcher import Batcher
from meshq.messaging.sender import Sender

MAX_UNSENT_BATCHES = 1_000
"""Maximum number of batches that are buffered while the broker is unavailable. Further ones are dropped and counted."""

Route = tuple[str, str, str]
"""An exchange, a routing key, and the message ID with which the broker is to return an unroutable message, or ""."""


class PeerSender:
    """Batches records per recipient, and buffers them while the broker is unavailable.

    Records are not confirmed. If one is lost, the caller's next probe causes it to be sent again.
    """

    def __init__(self, sender: Sender, *, is_caller: bool) -> None:
        self._broker = sender.broker
        self._denials = sender.denials
        self._metrics = sender.metrics
        self._is_caller = is_caller
        self._batcher: Batcher[Route, tuple[bytes, object]] = Batcher(self._send_batch, MAX_BATCH_REPLIES)
        self._unsent: deque[tuple[Route, list[tuple[bytes, object]]]] = deque()
        self._is_drained = asyncio.Event()
        self._broker.on_state_change(self._send_buffered)

    @property
    def is_idle(self) -> bool:
        return self._batcher.is_empty and not self._unsent

    @property
    def is_blocked(self) -> bool:
        return bool(self._unsent)

    async def wait_until_idle(self) -> None:
        self._batcher.flush()
        while self._unsent:
            self._is_drained.clear()
            await self._is_drained.wait()

    def send(self, route: Route, record: bytes, owner: object = None) -> None:
        """Send an encoded record at the end of this event loop iteration.

        `owner` is kept alive until then, together with the memory that it has reserved for the record.
        """
        self._batcher.add(route, (record, owner), len(record))

    def _send_batch(self, route: Route, records: list[tuple[bytes, object]]) -> None:
        if self._try_publish(route, records):
            return
        if len(self._unsent) < MAX_UNSENT_BATCHES:
            self._unsent.append((route, records))
        else:
            self._metrics.count("reply_dropped")

    def _send_buffered(self, _: BrokerState) -> None:
        while self._unsent and self._try_publish(*self._unsent[0]):
            self._unsent.popleft()
        self._is_drained.set()

    def _try_publish(self, route: Route, records: list[tuple[bytes, object]]) -> bool:
        (exchange, key, return_id) = route
        body = b"".join([record for record, _ in records])
        if self._denials.find(exchange, key) is not None:  # each attempt would close the channel
            self._metrics.count("reply_dropped")
            return True
        max_bytes = self._broker.max_message_bytes
        reply_to = self._broker.reply_to if self._is_caller else ""
        if max_bytes is not None and len(body) > max_bytes and len(body := shrink_to_fit(body, max_bytes)) > max_bytes:
            self._metrics.count("reply_dropped")
            return True
        publication = Publication(
            exchange=exchange,
            routing_key=key,
            body=body,
            message_id=return_id,
            kind=FAST_PATH_KIND if return_id else "reply",
            reply_to=reply_to,
        )
        return bool(reply_to or not self._is_caller) and self._broker.send(publication)
