"""Sends replies and frames to the reply queues of other sidecars.

A record is one encoded reply or frame (a control message of the call protocol). A broker message carries several. A
sidecar has one `RecordSender` as a caller, whose messages carry its reply address, and one as a called instance.
"""

import asyncio
from collections import deque

from msgspec import Struct

from meshq.core.protocol.topology import FAST_PATH_KIND, REPLIES_EXCHANGE
from meshq.core.traffic.message_size import MAX_BATCH_REPLIES, shrink_to_fit
from meshq.interfaces import BrokerState, Publication
from meshq.messaging.sender import Sender
from meshq.runtime.batcher import Batcher

MAX_UNSENT_BATCHES = 1_000
"""Maximum number of batches that are buffered while the broker is unavailable. Further ones are dropped and counted."""


class RemoteAddress(Struct, frozen=True):
    """Where to publish in order to reach another sidecar's reply queue."""

    exchange: str
    routing_key: str
    return_id: str = ""
    """The message ID with which the broker is to return an unroutable message. Without one, it drops the message."""
    needs_broker: bool = False


_OwnedRecord = tuple[bytes, object]
"""An encoded record, and the object that holds its memory reservation."""


class RecordSender:
    """Batches records per recipient, and buffers them while the broker is unavailable.

    Records are not confirmed. If one is lost, the caller's periodic probe of its call causes it to be resent.
    """

    def __init__(self, sender: Sender, *, is_caller: bool) -> None:
        self._broker = sender.broker
        self._denials = sender.denials
        self._metrics = sender.metrics
        self._is_caller = is_caller
        self._batcher: Batcher[RemoteAddress, _OwnedRecord] = Batcher(self._send_batch, MAX_BATCH_REPLIES)
        self._unsent: deque[tuple[RemoteAddress, list[_OwnedRecord]]] = deque()
        self._buffer_retried = asyncio.Event()
        """Set after each attempt to publish `_unsent`, which may have left some of it."""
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
            self._buffer_retried.clear()
            await self._buffer_retried.wait()

    def send(self, address: RemoteAddress, record: bytes) -> None:
        """Send an encoded record at the end of this event loop iteration."""
        self._batcher.add(address, (record, None), len(record))

    def send_reply(self, reply_to: str, record: bytes, owner: object = None) -> None:
        """Like `send`, to a caller's reply address. Nothing is sent if that is empty.

        `owner` is kept alive until the record is sent, together with the memory that it has reserved for the record.
        """
        if reply_to:
            self._batcher.add(RemoteAddress(REPLIES_EXCHANGE, reply_to), (record, owner), len(record))

    def _send_batch(self, address: RemoteAddress, records: list[_OwnedRecord]) -> None:
        if self._try_publish(address, records):
            return
        if len(self._unsent) < MAX_UNSENT_BATCHES:
            self._unsent.append((address, records))
        else:
            self._metrics.count("reply_dropped")

    def _send_buffered(self, _: BrokerState) -> None:
        while self._unsent:
            address, records = self._unsent[0]
            if not self._try_publish(address, records):
                break
            self._unsent.popleft()
        self._buffer_retried.set()

    def _try_publish(self, address: RemoteAddress, records: list[_OwnedRecord]) -> bool:
        """Publish a batch, or drop one that can never be published. Return False if it must wait for the broker."""
        if self._denials.find(address.exchange, address.routing_key):  # each attempt would close the channel
            self._metrics.count("reply_dropped")
            return True

        body = b"".join([record for record, _ in records])
        max_bytes = self._broker.max_message_bytes
        if max_bytes is not None and len(body) > max_bytes:
            body = shrink_to_fit(body, max_bytes)
            if len(body) > max_bytes:
                self._metrics.count("reply_dropped")
                return True

        if self._is_caller and not self._broker.reply_to:
            return False
        publication = Publication(
            exchange=address.exchange,
            routing_key=address.routing_key,
            body=body,
            message_id=address.return_id,
            kind=FAST_PATH_KIND if address.return_id else "reply",
            reply_to=self._broker.reply_to if self._is_caller else "",
            needs_broker=address.needs_broker,
        )
        return self._broker.send(publication)
