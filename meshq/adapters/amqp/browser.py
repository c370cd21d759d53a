"""Reads the messages of a queue, and puts each back in its place.

The messages are consumed, because no other way keeps their order. When a channel closes, RabbitMQ 3.10 and 4.0 return
the messages of its consumers, consumer by consumer and oldest first. Other ways were tried: a nack of more than 32
messages shuffles them on 3.10; Basic.Get shuffles them on both versions, and on 3.10 it even returned acknowledged
messages if the channel closed at once.

The broker delivers returned messages before all others, but behind messages that were returned earlier. So before a
channel closes it fetches those too, up to a limit. For the same reason all readers of a queue share one channel, which
closes with the last reader.

The broker does not tell a consumer that its queue is empty, so this code asks for the queue's length. During an
election the broker answers "empty, no consumer". That is known to be wrong, because this code consumes the queue."""

import asyncio
from contextlib import suppress
from functools import partial

from meshq.adapters.amqp.channel import OPERATION_TIMEOUT, Channel, ChannelClosedError
from meshq.adapters.amqp.connection import FastConnection
from meshq.adapters.amqp.consumer import AckBatcher, AmqpDelivery
from meshq.adapters.amqp.topology import NOT_FOUND, describe_channel_error
from meshq.interfaces import BrokerUnavailableError, BrowseResult
from meshq.tasks import wait_for_event

MAX_BROWSE_BYTES = 64 * 2**20
"""The most bytes that one reader keeps here. Messages beyond that are not read."""
INITIAL_BATCH_SIZE = 16
MAX_BATCH_SIZE = 1000
"""The most messages to consume at once. The first batch is small, and shows how large the messages are. A quorum queue
gives a consumer 2,000 at most."""
MAX_REQUEUED_TO_FETCH = 10_000
"""The most messages that are fetched only to keep the order. If more were returned earlier, the released messages go
behind them."""
DELIVERY_GRACE_SECONDS = 0.1
"""If a queue has no ready message, none is on its way after this many seconds."""
RELEASE_DELAY_SECONDS = 1.0
"""Seconds in which other readers of the queue may release their messages too, so that all return in order."""


class QueueBrowser:
    """All readers of one queue on one connection."""

    def __init__(self, connection: FastConnection, queue: str, user: str) -> None:
        self._connection = connection
        self._queue = queue
        self._user = user
        self._lock = asyncio.Lock()
        self._batches: list[_BrowsedBatch] = []
        self._browse_channel: _BrowseChannel | None = None

    async def browse(self, max_messages: int) -> BrowseResult:
        """See ports.Broker."""
        async with self._lock:
            try:
                if self._browse_channel is None or not self._browse_channel.is_open:
                    self._browse_channel = _BrowseChannel(
                        self._connection, await Channel.open(self._connection), self._queue
                    )
                batch, remaining = await self._browse_channel.fetch(max_messages)
                if batch.unsettled:
                    self._batches.append(batch)
            except TimeoutError:
                raise BrokerUnavailableError(
                    f"queue {self._queue} does not answer: is a majority of its members running (rabbitmq-queues quorum_status)?"
                ) from None
            except ChannelClosedError as error:
                raise BrokerUnavailableError(
                    describe_channel_error(f"queue {self._queue}", error, self._user, {self._queue: "read"})
                ) from error
            finally:
                await self._close_if_unused()
        return BrowseResult(batch.deliveries, remaining, partial(self._release, batch))

    async def _release(self, batch: "_BrowsedBatch") -> None:
        batch.released = True
        async with self._lock:
            if batch in self._batches:
                self._batches.remove(batch)
                if self._batches:
                    asyncio.get_running_loop().call_later(RELEASE_DELAY_SECONDS, batch.requeue_unsettled)
                await self._close_if_unused()

    async def _close_if_unused(self) -> None:
        if not self._batches and self._browse_channel is not None:
            browse_channel, self._browse_channel = self._browse_channel, None
            await browse_channel.close()


class _BrowsedBatch:
    """The messages of one reader."""

    def __init__(self, browse_channel: "_BrowseChannel") -> None:
        self.deliveries: list[AmqpDelivery] = []
        self.unsettled: dict[int, None] = {}
        """Delivery tags in order, including those of messages that were not read."""
        self.released = False
        self._browse_channel = browse_channel

    @property
    def is_open(self) -> bool:
        return not self.released and self._browse_channel.is_open

    def settle(self, tag: int, requeue: bool) -> None:
        if self.is_open:
            self.unsettled.pop(tag, None)
            self._browse_channel.settle(tag, requeue)

    def requeue_unsettled(self) -> None:
        """Return the unsettled messages. Those of other readers will go behind them."""
        if self._browse_channel.is_open:
            for tag in self.unsettled:
                self._browse_channel.settle(tag, requeue=True)


class _BrowseChannel:
    """The channel that holds messages of one queue."""

    def __init__(self, connection: FastConnection, channel: Channel, queue: str) -> None:
        self._connection = connection
        self._channel = channel
        self._queue = queue
        self._ack_batcher = AckBatcher(connection, channel)
        self._consumer_count = 0
        self._unsettled_count = 0
        """Unsettled deliveries."""
        self._delivered_count = 0
        """Deliveries to the present consumer."""
        self._batch: _BrowsedBatch | None = None
        """The reader that gets the deliveries. With None they are only held."""
        self._bytes = 0
        self._largest_body_bytes = 1
        self._last_was_redelivered = False
        """The last delivery had been returned before, so more such messages may follow."""
        self._delivery_event = asyncio.Event()
        self._acknowledged = False
        self._closing = False
        connection.on_deliver[channel.number] = self._on_content

    @property
    def is_open(self) -> bool:
        return not self._closing and self._channel.inner.is_open

    def settle(self, tag: int, requeue: bool) -> None:
        self._unsettled_count -= 1
        if requeue:
            self._ack_batcher.requeue(tag)
        else:
            self._acknowledged = True
            self._ack_batcher.ack(tag)

    async def fetch(self, max_messages: int) -> tuple[_BrowsedBatch, int]:
        """The messages, and how many more the queue has. A missing queue has none. Raises ChannelClosedError, TimeoutError."""
        self._batch = batch = _BrowsedBatch(self)
        self._bytes = fetched = 0
        remaining, batch_size = 1, min(INITIAL_BATCH_SIZE, max_messages)
        while remaining and batch_size > 0:
            try:
                remaining = await self._consume(batch_size)
            except ChannelClosedError as error:
                if error.code == NOT_FOUND:
                    return _BrowsedBatch(self), 0
                raise
            fetched += self._delivered_count
            free_bytes = max(0, MAX_BROWSE_BYTES - self._bytes)
            batch_size = min(max_messages - fetched, MAX_BATCH_SIZE, -(-free_bytes // self._largest_body_bytes))
        self._batch = None
        return batch, remaining + fetched - len(batch.deliveries)

    async def close(self) -> None:
        """Return everything. When this method ends the queue has all messages again, unless the broker is away."""
        with suppress(ChannelClosedError, TimeoutError):
            if self._acknowledged:
                await self._wait_for_acknowledgements()
            await self._fetch_requeued()
            _, consumer_count = await self._channel.get_queue_counts(self._queue)
            self._close_channel()
            await asyncio.wait((self._channel.closed,), timeout=OPERATION_TIMEOUT)
            if self._unsettled_count:
                await self._wait_for_consumer_removal(consumer_count)
        self._close_channel()

    def _close_channel(self) -> None:
        self._ack_batcher.flush()
        self._closing = True
        self._channel.close()

    async def _wait_for_acknowledgements(self) -> None:
        """Wait until the queue has all acknowledgements.

        A channel sends a quorum queue 32 commands ahead and keeps the rest. When the channel closes, it forgets the
        rest: of 200 scattered acknowledgements, 167 were lost (3.10.8 and 4.0). The start and the end of a consumer are
        answered after the earlier commands, and meanwhile the channel sends the rest. So when a second consumer has
        ended, the queue has everything. Each of these consumers may get a message, which returns when the channel
        closes."""
        self._ack_batcher.flush()
        for _ in range(2):
            await self._consume(1)

    async def _fetch_requeued(self) -> None:
        remaining, fetched = 1, 0
        while self._last_was_redelivered and remaining and fetched < MAX_REQUEUED_TO_FETCH:
            remaining = await self._consume(MAX_BATCH_SIZE)
            fetched += self._delivered_count

    async def _wait_for_consumer_removal(self, consumer_count: int) -> None:
        """Wait until the queue knows that the channel has closed. Until then the holder of a message of a quorum queue
        counts as a consumer."""
        channel = await Channel.open(self._connection)
        try:
            for _ in range(20):
                if (await channel.get_queue_counts(self._queue))[1] < max(1, consumer_count):
                    return
                await asyncio.sleep(DELIVERY_GRACE_SECONDS)
        finally:
            channel.close()

    async def _consume(self, max_messages: int) -> int:
        """Take up to `max_messages` messages with a new consumer. Returns the number of messages left in the queue."""
        self._delivered_count = 0
        tag = f"meshq-look-{self._consumer_count:06}"  # consumers return their messages in the order of their names
        self._consumer_count += 1
        await self._channel.call(self._channel.inner.basic_qos, prefetch_count=max_messages)
        await self._channel.consume(self._queue, consumer_tag=tag)
        idle_seconds = 0.0
        while True:
            ready, consumers = await self._channel.get_queue_counts(self._queue)
            delivered_before = self._delivered_count
            if delivered_before >= max_messages or (idle_seconds and consumers and not ready):
                break
            if idle_seconds >= OPERATION_TIMEOUT:
                raise TimeoutError
            self._delivery_event.clear()
            await wait_for_event(self._delivery_event, DELIVERY_GRACE_SECONDS)
            idle_seconds = 0.0 if self._delivered_count > delivered_before else idle_seconds + DELIVERY_GRACE_SECONDS
        await self._channel.call(self._channel.inner.basic_cancel, consumer_tag=tag)
        return ready

    def _on_content(self, tag: int, redelivered: bool, header: bytes, body: bytes, exchange: bytes, key: bytes) -> None:
        self._unsettled_count += 1
        self._delivered_count += 1
        self._last_was_redelivered = redelivered
        self._largest_body_bytes = max(self._largest_body_bytes, len(body))
        batch = self._batch
        if batch is not None:
            batch.unsettled[tag] = None
            if self._bytes < MAX_BROWSE_BYTES:
                batch.deliveries.append(AmqpDelivery(batch, self._queue, tag, redelivered, header, body, exchange, key))
            self._bytes += len(body)
        self._delivery_event.set()
