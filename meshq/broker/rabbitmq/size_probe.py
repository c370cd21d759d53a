"""Discovers the broker's maximum message size.

RabbitMQ's `max_message_size` defaults to 16 MiB since 4.0, and some providers set it to 512 KiB. An oversized message
makes the broker close the channel, which loses all other messages on it. So before the first large message on a
connection, this module sends a size probe: an unroutable message of that size, on a separate channel. If the
broker rejects the probe, the error contains the limit, and no real message is lost.
"""

import logging
import math
import re
from collections.abc import Callable

from meshq.broker.rabbitmq import frames
from meshq.broker.rabbitmq.channel import Channel, ChannelClosedError
from meshq.broker.rabbitmq.connection import FastConnection
from meshq.broker.rabbitmq.publisher import MAX_UNCONFIRMED_BYTES, MAX_UNCONFIRMED_MESSAGES, AmqpPublisher
from meshq.core.protocol import topology
from meshq.interfaces import Publication, PublishOutcome
from meshq.runtime.tasks import BackgroundTasks

logger = logging.getLogger(__name__)

ASSUMED_SAFE_MESSAGE_BYTES = 256 * 1024
"""Messages up to this size are sent without first testing the broker's size limit.

It is half of the smallest limit in common use.
"""
PROBE_SIZE_STEP_BYTES = 2**20
"""Probe sizes are rounded up to a multiple of this, so that a slightly larger message needs no new probe."""
PRECONDITION_FAILED = 406

_SIZE_LIMIT_PATTERN = re.compile(r"message size \d+ is larger than .*max size (\d+)")
"""Matches the error text with which RabbitMQ 3.8 and later reject an oversized message (`check_msg_size`)."""


class MessageSizeProbe:
    """Wraps a publisher, and defers large messages until a probe has shown that the broker accepts their size.

    Args:
        publisher: The publisher to wrap.
        user: The broker user, from which the probe's routing key is derived.
        tasks: The task group that runs the probes.
        on_probe_done: Called after each probe, when `send` may succeed again.
    """

    def __init__(
        self, publisher: AmqpPublisher, user: str, tasks: BackgroundTasks, on_probe_done: Callable[[], None]
    ) -> None:
        self.max_message_bytes: int | None = None
        """The broker's message size limit; None until a message on the current connection has exceeded it."""
        self._publisher = publisher
        self._user = user
        self._tasks = tasks
        self._on_probe_done = on_probe_done
        self._connection: FastConnection | None = None
        self._known_safe_bytes = ASSUMED_SAFE_MESSAGE_BYTES
        """The largest message size that the broker is known or assumed to accept."""
        self._is_probing = False
        self._deferred_messages: list[tuple[Publication, Callable[[PublishOutcome], None]]] = []
        """Large messages that are deferred until the current probe finishes, in publishing order."""
        self._deferred_bytes = 0

    def on_connected(self, connection: FastConnection) -> None:
        """Forget the broker's message size limit, which may have changed or may differ on the new node."""
        self._connection = connection
        self._known_safe_bytes = ASSUMED_SAFE_MESSAGE_BYTES
        self.max_message_bytes = None

    def accepts_size(self, size: int) -> bool:
        """Return whether the broker is known to accept `size` bytes. If that is unknown, also start a probe."""
        if size > self._known_safe_bytes and self._publisher.can_publish:
            self._start_probe(size)
        return size <= self._known_safe_bytes

    def send(self, publication: Publication) -> bool:
        """Send a transient message.

        One of an untested size is not deferred: the result is False, and a probe starts.
        """
        return self.accepts_size(len(publication.body)) and self._publisher.send(publication)

    def publish(self, publication: Publication, on_done: Callable[[PublishOutcome], None]) -> None:
        """Publish a durable message, or defer it until a probe has tested its size."""
        size = len(publication.body)
        if size <= self._known_safe_bytes or not self._publisher.can_publish:
            self._publisher.publish(publication, on_done)
        elif self.max_message_bytes is not None:
            on_done(PublishOutcome.TOO_LARGE)
        elif (
            len(self._deferred_messages) >= MAX_UNCONFIRMED_MESSAGES
            or self._deferred_bytes + size > MAX_UNCONFIRMED_BYTES
        ):
            on_done(PublishOutcome.FULL)
        else:
            self._deferred_messages.append((publication, on_done))
            self._deferred_bytes += size
            self._start_probe(size)

    def update_limit_from_error(self, error: ChannelClosedError) -> bool:
        """Extract the size limit from a channel error. Return whether the error contained one."""
        limit_match = _SIZE_LIMIT_PATTERN.search(error.text) if error.code == PRECONDITION_FAILED else None
        if limit_match is not None:
            self._known_safe_bytes = int(limit_match[1])
            self.max_message_bytes = self._known_safe_bytes
            logger.warning(
                "the broker accepts messages of at most %d bytes (its max_message_size)", self.max_message_bytes
            )
        return limit_match is not None

    def _start_probe(self, size: int) -> None:
        if self.max_message_bytes is None and not self._is_probing and self._connection is not None:
            self._is_probing = True
            probe_size = math.ceil(size / PROBE_SIZE_STEP_BYTES) * PROBE_SIZE_STEP_BYTES
            self._tasks.start(self._run_probe(self._connection, probe_size), "message size probe")

    async def _run_probe(self, connection: FastConnection, size: int) -> None:
        """Test one size, and then pass the deferred messages to `publish` again, which may start another probe."""
        try:
            accepted = await self._is_size_accepted(connection, size)
            if accepted and connection is self._connection:
                self._known_safe_bytes = size
        except TimeoutError:
            logger.warning("timed out testing whether the broker accepts a message of %d bytes", size)
        finally:
            self._is_probing = False
            deferred_messages = self._deferred_messages
            self._deferred_messages = []
            self._deferred_bytes = 0
            for publication, on_done in deferred_messages:
                self.publish(publication, on_done)
            self._on_probe_done()

    async def _is_size_accepted(self, connection: FastConnection, size: int) -> bool:
        """Publish a probe of `size` bytes. Return whether the broker accepted it, or raise `TimeoutError`."""
        try:
            channel = await Channel.open(connection)
            # This has the form of a reply key, but with a made-up instance, so that no queue is bound to it.
            unbound_key = topology.reply_routing_key(self._user, "size", "tried")
            message = frames.encode_content(
                channel.number, flags=0, properties=b"", body=bytes(size), frame_max=connection.params.frame_max
            )
            connection.write(
                frames.encode_publish(channel.number, topology.REPLIES_EXCHANGE, unbound_key, mandatory=False) + message
            )
            # Round trip: the broker responds to this only after it has processed the probe.
            await channel.call(channel.pika_channel.confirm_delivery, ack_nack_callback=lambda _: None)
            channel.close()
        except ChannelClosedError as error:
            if error.code == PRECONDITION_FAILED and not self.update_limit_from_error(error):
                # The error does not state the limit, so use the largest size that is known to work.
                self.max_message_bytes = self._known_safe_bytes
            # The broker checks the size first, so any other rejection means that the size is accepted.
            return not error.is_connection_lost and error.code != PRECONDITION_FAILED
        return True
