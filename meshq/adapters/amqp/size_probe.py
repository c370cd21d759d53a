"""The largest message that the broker accepts (`max_message_size`: 16 MiB by default since RabbitMQ 4.0; some providers
set 512 KiB).

If a message is larger, the broker closes its channel, and all other messages on that channel are lost. So before the
first large message of a connection, this module sends a message of that size to no queue, on a channel of its own. If
the broker refuses it, the refusal names the limit, and no other message is lost."""

import logging
import re
from collections.abc import Callable

from meshq.adapters.amqp import frames
from meshq.adapters.amqp.channel import Channel, ChannelClosedError
from meshq.adapters.amqp.connection import FastConnection
from meshq.adapters.amqp.publisher import MAX_UNCONFIRMED_BYTES, MAX_UNCONFIRMED_MESSAGES, Publisher
from meshq.core.protocol import topology
from meshq.interfaces import Publication, PublishOutcome
from meshq.tasks import BackgroundTasks

logger = logging.getLogger(__name__)

MAX_UNPROBED_BYTES = 256 * 1024
"""Smaller messages are sent without a trial: half of the smallest usual limit."""
PROBE_STEP_BYTES = 2**20
"""Trials use multiples of this size, so that not every slightly larger message needs another."""
PRECONDITION_FAILED = 406

_SIZE_LIMIT_PATTERN = re.compile(r"message size \d+ is larger than .*max size (\d+)")
"""RabbitMQ's words since 3.8 (rabbit_channel:check_msg_size)."""


class MessageSizeProbe:
    """Wraps a publisher, and holds back large messages until the limit is known. `on_probe_done` is called when `send` may
    work again."""

    def __init__(
        self, publisher: Publisher, user: str, tasks: BackgroundTasks, on_probe_done: Callable[[], None]
    ) -> None:
        self.max_message_bytes: int | None = None
        """The broker's limit in bytes; None until a message on the present connection has exceeded it."""
        self._publisher = publisher
        self._user = user
        self._tasks = tasks
        self._on_probe_done = on_probe_done
        self._connection: FastConnection | None = None
        self._max_accepted_bytes = MAX_UNPROBED_BYTES
        """Messages up to this size need no trial."""
        self._probing = False
        self._pending: list[tuple[Publication, Callable[[PublishOutcome], None]]] = []
        """Messages that wait for a trial's result, in order."""
        self._pending_bytes = 0

    def on_connected(self, connection: FastConnection) -> None:
        """Forget the limit: it may have changed, or this may be another broker."""
        self._connection, self._max_accepted_bytes, self.max_message_bytes = connection, MAX_UNPROBED_BYTES, None

    def send(self, publication: Publication) -> bool:
        size = len(publication.body)
        if size > self._max_accepted_bytes and self._publisher.can_publish:
            self._start_probe(size)
            return False
        return self._publisher.send(publication)

    def publish(self, publication: Publication, on_done: Callable[[PublishOutcome], None]) -> None:
        size = len(publication.body)
        if size <= self._max_accepted_bytes or not self._publisher.can_publish:
            self._publisher.publish(publication, on_done)
        elif self.max_message_bytes is not None:
            on_done(PublishOutcome.TOO_LARGE)
        elif len(self._pending) >= MAX_UNCONFIRMED_MESSAGES or self._pending_bytes + size > MAX_UNCONFIRMED_BYTES:
            on_done(PublishOutcome.FULL)
        else:
            self._pending.append((publication, on_done))
            self._pending_bytes += size
            self._start_probe(size)

    def update_limit_from_error(self, error: ChannelClosedError) -> bool:
        """Read the limit from the loss of a channel. Returns whether the channel was lost because of a message's
        size."""
        limit_match = _SIZE_LIMIT_PATTERN.search(error.text) if error.code == PRECONDITION_FAILED else None
        if limit_match is not None:
            self._max_accepted_bytes = self.max_message_bytes = int(limit_match[1])
            logger.warning(
                "the broker accepts messages of at most %d bytes (its max_message_size)", self.max_message_bytes
            )
        return limit_match is not None

    def _start_probe(self, size: int) -> None:
        if self.max_message_bytes is None and not self._probing and self._connection is not None:
            self._probing = True
            self._tasks.start(
                self._run_probe(self._connection, -(-size // PROBE_STEP_BYTES) * PROBE_STEP_BYTES), "try a size"
            )

    async def _run_probe(self, connection: FastConnection, size: int) -> None:
        try:
            accepted = await self._is_size_accepted(connection, size)
            if accepted and connection is self._connection:
                self._max_accepted_bytes = size
        except TimeoutError:
            logger.warning("the broker does not tell whether it accepts a message of %d bytes", size)
        finally:
            self._probing = False
            pending, self._pending, self._pending_bytes = self._pending, [], 0
            for publication, on_done in pending:
                self.publish(publication, on_done)
            self._on_probe_done()

    async def _is_size_accepted(self, connection: FastConnection, size: int) -> bool:
        """Raises TimeoutError."""
        try:
            channel = await Channel.open(connection)
            unbound_key = topology.reply_routing_key(self._user, "size", "tried")
            message = frames.encode_content(channel.number, 0, b"", bytes(size), connection.params.frame_max)
            connection.write(
                frames.encode_publish(channel.number, topology.REPLIES_EXCHANGE, unbound_key, mandatory=False) + message
            )
            # The broker answers this after the earlier message.
            await channel.call(channel.inner.confirm_delivery, ack_nack_callback=lambda _: None)
            channel.close()
        except ChannelClosedError as error:
            if error.code == PRECONDITION_FAILED and not self.update_limit_from_error(error):
                self.max_message_bytes = (
                    self._max_accepted_bytes
                )  # the text names no limit, so use the largest size known to work
            # The broker checks the size first, so another refusal means that the size is accepted.
            return error.code not in (0, PRECONDITION_FAILED)
        return True
