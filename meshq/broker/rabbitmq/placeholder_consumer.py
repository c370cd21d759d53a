"""Protects the unsettled messages of a stopped consumer against the failure of its broker node.

When a node fails, a quorum queue before RabbitMQ 4.3 requeues the messages of that node's consumers, but skips the
cancelled ones. Their messages are *stranded*: they stay unacknowledged even after the node has restarted.

So a cancelled consumer is registered again, with the same tag and a prefetch count of 1. This placeholder consumer
inherits the unsettled messages, and receives no further ones because those fill its prefetch. Any settlement would earn
it a new message, however, so it is cancelled before each settlement and registered again afterwards.
"""

import asyncio
from collections.abc import Callable

from meshq.broker.rabbitmq.ack_batcher import AckBatcher
from meshq.broker.rabbitmq.channel import Channel
from meshq.broker.rabbitmq.reconnect import CLOSE_TIMEOUT_SECONDS
from meshq.core.protocol.topology import CONSUMER_TAG
from meshq.runtime.tasks import noop, wait_for_event

FIRST_VERSION_WITHOUT_STRANDING = (4, 3)
MAX_FAILED_REGISTRATIONS = 3
"""The number of registrations that may receive messages before the placeholder gives up.

One can receive a message that was in transit. If they all receive one, the queue has already taken back the unsettled
messages, as after a network partition, and further attempts would only raise delivery counts.
"""


def needs_placeholder(rabbitmq_version: tuple[int, int]) -> bool:
    """Return whether this version strands messages, and can safely reuse a consumer tag.

    Before 3.13, reusing a tag can crash the channel or skip deliveries (rabbitmq-server issues 5927 and 9158).
    """
    return (3, 13) <= rabbitmq_version < FIRST_VERSION_WITHOUT_STRANDING


class PlaceholderConsumer:
    """Takes the place of a channel's cancelled consumer for as long as `is_needed()` returns True."""

    def __init__(self, channel: Channel, queue: str, ack_batcher: AckBatcher, is_needed: Callable[[], bool]) -> None:
        self._channel = channel.pika_channel
        self._queue = queue
        self._ack_batcher = ack_batcher
        self._is_needed = is_needed
        self.is_registered = False
        self.has_registered = False
        """Whether the placeholder has ever been registered."""
        self._failed_registration_count = 0
        self._unwanted_tags: list[int] = []
        self._waiting_settlements: list[Callable[[], None]] = []
        self._no_cancellation_event = asyncio.Event()
        """Set unless settlements are waiting for a cancellation."""
        self._no_cancellation_event.set()
        channel.close_future.add_done_callback(lambda _: self._no_cancellation_event.set())

    def start(self) -> None:
        """Register once the queue has applied the preceding cancellation."""
        # RabbitMQ confirms a cancellation before the queue has applied it, but handles the next method only afterwards.
        self._channel.basic_qos(prefetch_count=1, callback=self._on_cancelled)

    def call_when_cancelled(self, send_settlement: Callable[[], None]) -> None:
        """Cancel the registered placeholder, call `send_settlement`, and register again."""
        self._waiting_settlements.append(send_settlement)
        self._cancel()

    def requeue_unwanted(self, tag: int) -> None:
        """Requeue a message that the placeholder itself has received."""
        self._unwanted_tags.append(tag)
        self._cancel()

    async def wait_settlements_sent(self) -> None:
        await wait_for_event(self._no_cancellation_event, CLOSE_TIMEOUT_SECONDS)

    def _cancel(self) -> None:
        if self._no_cancellation_event.is_set() and self._channel.is_open:
            self._no_cancellation_event.clear()
            self._channel.basic_cancel(CONSUMER_TAG, callback=noop)
            self.start()

    def _on_cancelled(self, _: object) -> None:
        self.is_registered = False
        if self._unwanted_tags:
            self._failed_registration_count += 1
        # These go first. A queue that has taken back the unsettled messages numbers its deliveries from 0 again, so an
        # acknowledgement could remove an unwanted message.
        for tag in self._unwanted_tags:
            self._ack_batcher.requeue(tag)
        self._unwanted_tags.clear()
        for send_settlement in self._waiting_settlements:
            send_settlement()
        self._waiting_settlements.clear()
        self._no_cancellation_event.set()
        if self._failed_registration_count < MAX_FAILED_REGISTRATIONS:
            self._register()

    def _register(self) -> None:
        if not self._is_needed():
            return
        self._ack_batcher.flush()
        # The registration must not overtake settlements that the broker's channel has buffered.
        if delay := self._ack_batcher.seconds_until_safe_close:
            asyncio.get_running_loop().call_later(delay, self._register)
            return
        self.is_registered = True
        self.has_registered = True
        self._channel.basic_consume(self._queue, on_message_callback=noop, consumer_tag=CONSUMER_TAG)
