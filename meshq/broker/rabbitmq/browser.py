"""Reads messages from a queue and returns each to its original position.

This is how dead letters are listed. `browse` returns unacknowledged deliveries. The reader may acknowledge some of them
to remove them, and then releases the rest.

The messages are consumed and then released by closing the channel, because only that preserves their order: RabbitMQ
3.10 and 4.0 then requeue them consumer by consumer, oldest first. The alternatives do not work. On 3.10, a nack of more
than 32 messages reorders them. Basic.Get reorders them on both versions, and on 3.10 it even requeued acknowledged
messages if the channel closed immediately.

The broker delivers requeued messages before all others, but after messages that were requeued earlier. So before a
channel closes, it also fetches those earlier messages, up to a limit. For the same reason, all readers of a queue share
one channel, which closes when the last reader finishes.

AMQP does not notify a consumer that its queue is empty, so this module polls the queue length. During a leader election
the broker reports zero messages and zero consumers. That result is ignored, because this module is itself a consumer.
"""

import asyncio
import math
from contextlib import suppress
from functools import partial

from meshq.broker.rabbitmq.ack_batcher import AckBatcher
from meshq.broker.rabbitmq.channel import OPERATION_TIMEOUT_SECONDS, Channel, ChannelClosedError
from meshq.broker.rabbitmq.connection import FastConnection
from meshq.broker.rabbitmq.delivery import AmqpDelivery
from meshq.broker.rabbitmq.frames import RawDelivery
from meshq.broker.rabbitmq.topology import NOT_FOUND, describe_channel_error
from meshq.interfaces import BrokerUnavailableError, BrowseResult
from meshq.interfaces.broker import SMALL_BROWSE_SIZE
from meshq.runtime.tasks import wait_for_event

MAX_BROWSE_BYTES = 64 * 2**20
"""Maximum total body size that one `browse` call holds in memory. Further messages are not returned."""
MAX_PREFETCH = 1000
"""Maximum number of messages that one temporary consumer fetches while browsing.

The first one fetches fewer, to measure the message size. A quorum queue delivers at most 2,000 unacknowledged messages
to a consumer.
"""
MAX_REQUEUED_TO_FETCH = 10_000
"""Maximum number of previously requeued messages that are fetched only to preserve the queue's order.

If the queue has more of them, the browsed messages are requeued behind those that were not fetched.
"""
DELIVERY_GRACE_SECONDS = 0.1
"""Time to wait for a delivery that may still be in transit after the queue has reported no ready messages."""

MAX_CONSUMER_REMOVAL_POLLS = 20
RELEASE_DELAY_SECONDS = 1.0
"""Time to wait for concurrent `browse` callers to release their messages, so that all are requeued in order."""


class QueueBrowser:
    """Reads messages from one queue without removing them. Concurrent `browse` calls share one channel."""

    def __init__(self, connection: FastConnection, queue: str, user: str) -> None:
        self._connection = connection
        self._queue = queue
        self._user = user
        self._lock = asyncio.Lock()
        self._unreleased_batches: set[_BrowsedBatch] = set()
        self._browse_channel: _BrowseChannel | None = None

    async def browse(self, max_messages: int) -> BrowseResult:
        """Read up to `max_messages` messages, as described in `Broker.browse`."""
        async with self._lock:
            try:
                if self._browse_channel is None or not self._browse_channel.is_open:
                    channel = await Channel.open(self._connection)
                    self._browse_channel = _BrowseChannel(self._connection, channel, self._queue)
                batch, remaining_count = await self._browse_channel.fetch(max_messages)
                if batch.unsettled_tags:
                    self._unreleased_batches.add(batch)
            except TimeoutError:
                raise BrokerUnavailableError(
                    f"queue {self._queue} did not respond: check that a majority of its members is running "
                    "(rabbitmq-queues quorum_status)"
                ) from None
            except ChannelClosedError as error:
                raise BrokerUnavailableError(
                    describe_channel_error(f"queue {self._queue}", error, self._user, {self._queue: "read"})
                ) from error
            finally:
                await self._close_if_unused()
        deliveries = batch.deliveries
        batch.deliveries = []  # an unreleased batch must not keep the bodies in memory
        return BrowseResult(deliveries, remaining_count, partial(self._release, batch))

    async def _release(self, batch: _BrowsedBatch) -> None:
        """Return a batch to the queue by closing the channel, or by nacks if other readers keep it open too long."""
        batch.is_released = True
        async with self._lock:
            if batch in self._unreleased_batches:
                self._unreleased_batches.remove(batch)
                if self._unreleased_batches:
                    asyncio.get_running_loop().call_later(RELEASE_DELAY_SECONDS, self._requeue, batch)
                await self._close_if_unused()

    def _requeue(self, batch: _BrowsedBatch) -> None:
        if self._browse_channel is not None:  # otherwise the channel is closing, which requeues everything in order
            batch.requeue_unsettled()

    async def _close_if_unused(self) -> None:
        if not self._unreleased_batches and self._browse_channel is not None:
            browse_channel = self._browse_channel
            self._browse_channel = None
            await browse_channel.close()


class _BrowsedBatch:
    """The messages fetched by one `browse` call."""

    def __init__(self, browse_channel: _BrowseChannel) -> None:
        self.deliveries: list[AmqpDelivery] = []
        self.unsettled_tags: dict[int, None] = {}
        """The unsettled delivery tags in order, including those of messages beyond `MAX_BROWSE_BYTES`."""
        self.is_released = False
        self._browse_channel = browse_channel

    @property
    def is_open(self) -> bool:
        return not self.is_released and self._browse_channel.is_open

    def settle(self, tag: int, requeue: bool, is_urgent: bool = False) -> None:
        if self.is_open:
            self.unsettled_tags.pop(tag, None)
            self._browse_channel.settle(tag, requeue)

    def hold(self, tag: int) -> None:
        """Do nothing, because a batch receives no further messages."""

    def requeue_unsettled(self) -> None:
        """Requeue this batch's unsettled messages. Those of batches released later are requeued behind them."""
        if self._browse_channel.is_open:
            for tag in self.unsettled_tags:
                self._browse_channel.settle(tag, requeue=True)


class _BrowseChannel:
    """The channel that holds the unacknowledged messages of a browsed queue."""

    def __init__(self, connection: FastConnection, channel: Channel, queue: str) -> None:
        self._connection = connection
        self._channel = channel
        self._queue = queue
        self._ack_batcher = AckBatcher(connection, channel)
        self._next_consumer_number = 0
        self._unsettled_count = 0
        self._current_consumer_delivery_count = 0
        self._filling_batch: _BrowsedBatch | None = None
        """None outside `fetch`. Deliveries then stay unacknowledged, and no reader gets them."""
        self._fetched_bytes = 0
        self._largest_body_bytes = 1  # not 0, because `fetch` divides by it
        self._last_was_redelivered = False
        """Whether the latest delivery was a requeued message, in which case more requeued messages may follow."""
        self._delivery_event = asyncio.Event()
        self._has_acknowledgements = False
        self._closing = False
        connection.deliver_callbacks[channel.number] = self._on_raw_delivery

    @property
    def is_open(self) -> bool:
        return not self._closing and self._channel.pika_channel.is_open

    def settle(self, tag: int, requeue: bool, is_urgent: bool = False) -> None:
        self._unsettled_count -= 1
        if requeue:
            self._ack_batcher.requeue(tag)
        else:
            self._has_acknowledgements = True
            self._ack_batcher.ack(tag)

    async def fetch(self, max_messages: int) -> tuple[_BrowsedBatch, int]:
        """Fetch up to `max_messages` messages. A queue that does not exist is treated as empty.

        Returns:
            The batch, and the number of further messages in the queue.

        Raises:
            ChannelClosedError: The channel or connection was closed.
            TimeoutError: The queue did not respond.
        """
        batch = _BrowsedBatch(self)
        self._filling_batch = batch
        self._fetched_bytes = 0
        fetched_count = 0
        remaining_count = 1  # assume that the queue is not empty until it has reported its length
        prefetch = min(SMALL_BROWSE_SIZE, max_messages)
        while remaining_count and prefetch > 0:
            try:
                remaining_count = await self._consume(prefetch)
            except ChannelClosedError as error:
                if error.code == NOT_FOUND:
                    return _BrowsedBatch(self), 0
                raise
            fetched_count += self._current_consumer_delivery_count
            free_bytes = max(0, MAX_BROWSE_BYTES - self._fetched_bytes)
            fitting_count = math.ceil(free_bytes / self._largest_body_bytes)
            prefetch = min(max_messages - fetched_count, MAX_PREFETCH, fitting_count)
        self._filling_batch = None
        omitted_count = fetched_count - len(batch.deliveries)  # fetched, but beyond `MAX_BROWSE_BYTES`
        return batch, remaining_count + omitted_count

    async def close(self) -> None:
        """Close the channel and wait until its messages are back in the queue, unless the broker is unavailable."""
        with suppress(ChannelClosedError, TimeoutError):
            if self._has_acknowledgements:
                await self._wait_for_acknowledgements()
            await self._fetch_requeued()
            _, consumer_count = await self._channel.get_queue_counts(self._queue)
            self._close_channel()
            await asyncio.wait((self._channel.close_future,), timeout=OPERATION_TIMEOUT_SECONDS)
            if self._unsettled_count:
                await self._wait_for_consumer_removal(consumer_count)
        self._close_channel()

    def _close_channel(self) -> None:
        self._ack_batcher.flush()
        self._closing = True
        self._channel.close()

    async def _wait_for_acknowledgements(self) -> None:
        """Wait until the queue has received all acknowledgements.

        A channel sends at most 32 unconfirmed commands to a quorum queue and buffers the rest. Closing the channel
        discards that buffer: 167 of 200 non-contiguous acknowledgements were lost in a test (RabbitMQ 3.10.8 and 4.0).
        The broker responds to Basic.Consume and Basic.Cancel only after the earlier commands, and the channel drains
        its buffer meanwhile. So once two consumers have been started and cancelled, the queue has received everything.
        Each of them may receive a message, which is requeued when the channel closes.
        """
        self._ack_batcher.flush()
        for _ in range(2):
            await self._consume(max_messages=1)

    async def _fetch_requeued(self) -> None:
        """Fetch the messages that were requeued earlier, so that they do not end up ahead of the browsed ones."""
        fetched_count = 0
        while self._last_was_redelivered and fetched_count < MAX_REQUEUED_TO_FETCH:
            remaining_count = await self._consume(MAX_PREFETCH)
            if not remaining_count:
                break
            fetched_count += self._current_consumer_delivery_count

    async def _wait_for_consumer_removal(self, consumer_count: int) -> None:
        """Wait until the queue no longer counts the closed channel as a consumer.

        A quorum queue counts a channel with unacknowledged messages as a consumer until it has requeued those messages.
        """
        channel = await Channel.open(self._connection)
        try:
            for _ in range(MAX_CONSUMER_REMOVAL_POLLS):
                _, current_count = await channel.get_queue_counts(self._queue)
                if current_count < max(1, consumer_count):
                    return
                await asyncio.sleep(DELIVERY_GRACE_SECONDS)
        finally:
            channel.close()

    async def _consume(self, max_messages: int) -> int:
        """Fetch up to `max_messages` messages with a new consumer. Return the number left in the queue."""
        self._current_consumer_delivery_count = 0
        # The broker requeues messages in consumer tag order.
        consumer_tag = f"meshq-look-{self._next_consumer_number:06}"
        self._next_consumer_number += 1
        await self._channel.call(self._channel.pika_channel.basic_qos, prefetch_count=max_messages)
        await self._channel.consume(self._queue, consumer_tag=consumer_tag)
        idle_seconds = 0.0
        while True:
            ready_count, consumer_count = await self._channel.get_queue_counts(self._queue)
            delivered_before = self._current_consumer_delivery_count
            is_empty = ready_count == 0 and consumer_count > 0  # both are 0 during a leader election
            if delivered_before >= max_messages or (is_empty and idle_seconds > 0):
                break
            if idle_seconds >= OPERATION_TIMEOUT_SECONDS:
                raise TimeoutError
            self._delivery_event.clear()
            await wait_for_event(self._delivery_event, DELIVERY_GRACE_SECONDS)
            if self._current_consumer_delivery_count > delivered_before:
                idle_seconds = 0.0
            else:
                idle_seconds += DELIVERY_GRACE_SECONDS
        await self._channel.call(self._channel.pika_channel.basic_cancel, consumer_tag=consumer_tag)
        return ready_count

    def _on_raw_delivery(self, message: RawDelivery) -> None:
        self._unsettled_count += 1
        self._current_consumer_delivery_count += 1
        self._last_was_redelivered = message.redelivered
        self._largest_body_bytes = max(self._largest_body_bytes, len(message.body))
        batch = self._filling_batch
        if batch is not None:
            batch.unsettled_tags[message.tag] = None
            if self._fetched_bytes < MAX_BROWSE_BYTES or len(batch.deliveries) < SMALL_BROWSE_SIZE:
                batch.deliveries.append(AmqpDelivery(message, self._queue, settler=batch))
            self._fetched_bytes += len(message.body)
        self._delivery_event.set()
