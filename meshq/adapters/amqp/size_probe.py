"""The largest message that the broker accepts (`max_message_size`: 16 MiB by default since RabbitMQ 4.0; some providers
set 512 KiB).

If a message is larger, the broker closes its channel, and all other messages on that channel are lost. So before the
first large message of a connection, this module sends a message of that size to no queue, on a channel of its own. If
the broker refuses it, the refusal names the limit, and no other message is lost."""

import logging
import re
from collections.abc import Callable

from meshq.adapters.amqp import frames
from meshq.adapters.amqp.channel import Channel, ChannelLost
from meshq.adapters.amqp.connection import FastConnection
from meshq.adapters.amqp.publisher import WINDOW_BYTES, WINDOW_MESSAGES, Publisher
from meshq.core.protocol import topology
from meshq.interfaces import Publication, Published
from meshq.tasks import Tasks

logger = logging.getLogger(__name__)

UNTRIED = 256 * 1024
"""Smaller messages are sent without a trial: half of the smallest usual limit."""
STEP = 2**20
"""Trials use multiples of this size, so that not every slightly larger message needs another."""
PRECONDITION_FAILED = 406

_LIMIT = re.compile(r"message size \d+ is larger than .*max size (\d+)")
"""RabbitMQ's words since 3.8 (rabbit_channel:check_msg_size)."""


class Sizes:
    """Wraps a publisher, and holds back large messages until the limit is known. `on_known` is called when `send` may
    work again."""

    def __init__(self, publisher: Publisher, user: str, tasks: Tasks, on_known: Callable[[], None]) -> None:
        self.largest: int | None = None
        """The broker's limit in bytes; None until a message on the present connection has exceeded it."""
        self._publisher = publisher
        self._user = user
        self._tasks = tasks
        self._on_known = on_known
        self._connection: FastConnection | None = None
        self._taken = UNTRIED
        """Messages up to this size need no trial."""
        self._trying = False
        self._waiting: list[tuple[Publication, Callable[[Published], None]]] = []
        """Messages that wait for a trial's result, in order."""
        self._waiting_bytes = 0

    def connected(self, connection: FastConnection) -> None:
        """Forget the limit: it may have changed, or this may be another broker."""
        self._connection, self._taken, self.largest = connection, UNTRIED, None

    def send(self, publication: Publication) -> bool:
        size = len(publication.body)
        if size > self._taken and self._publisher.able:
            self._try(size)
            return False
        return self._publisher.send(publication)

    def publish(self, publication: Publication, done: Callable[[Published], None]) -> None:
        size = len(publication.body)
        if size <= self._taken or not self._publisher.able:
            self._publisher.publish(publication, done)
        elif self.largest is not None:
            done(Published.TOO_LARGE)
        elif len(self._waiting) >= WINDOW_MESSAGES or self._waiting_bytes + size > WINDOW_BYTES:
            done(Published.FULL)
        else:
            self._waiting.append((publication, done))
            self._waiting_bytes += size
            self._try(size)

    def learn(self, lost: ChannelLost) -> bool:
        """Read the limit from the loss of a channel. Returns whether the channel was lost because of a message's
        size."""
        found = _LIMIT.search(lost.text) if lost.code == PRECONDITION_FAILED else None
        if found is not None:
            self._taken = self.largest = int(found[1])
            logger.warning("the broker accepts messages of at most %d bytes (its max_message_size)", self.largest)
        return found is not None

    def _try(self, size: int) -> None:
        if self.largest is None and not self._trying and self._connection is not None:
            self._trying = True
            self._tasks.start(self._find_out(self._connection, -(-size // STEP) * STEP), "try a size")

    async def _find_out(self, connection: FastConnection, size: int) -> None:
        try:
            taken = await self._takes(connection, size)
            if taken and connection is self._connection:
                self._taken = size
        except TimeoutError:
            logger.warning("the broker does not tell whether it accepts a message of %d bytes", size)
        finally:
            self._trying = False
            waiting, self._waiting, self._waiting_bytes = self._waiting, [], 0
            for publication, done in waiting:
                self.publish(publication, done)
            self._on_known()

    async def _takes(self, connection: FastConnection, size: int) -> bool:
        """Raises TimeoutError."""
        try:
            channel = await Channel.open(connection)
            nobody = topology.reply_key(self._user, "size", "tried")
            message = frames.content(channel.number, 0, b"", bytes(size), connection.params.frame_max)
            connection.write(frames.publish_method(channel.number, topology.REPLIES, nobody, mandatory=False) + message)
            # The broker answers this after the earlier message.
            await channel.call(channel.inner.confirm_delivery, ack_nack_callback=lambda _: None)
            channel.close()
        except ChannelLost as lost:
            if lost.code == PRECONDITION_FAILED and not self.learn(lost):
                self.largest = self._taken  # the text names no limit, so use the largest size known to work
            # The broker checks the size first, so another refusal means that the size is accepted.
            return lost.code not in (0, PRECONDITION_FAILED)
        return True
