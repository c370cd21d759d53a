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

from meshq.adapters.amqp.channel import OPERATION_TIMEOUT, Channel, ChannelLost
from meshq.adapters.amqp.connection import FastConnection
from meshq.adapters.amqp.consumer import AckBatcher, AmqpDelivery
from meshq.adapters.amqp.topology import NOT_FOUND, fault
from meshq.interfaces import BrokerAway, Peeked
from meshq.tasks import happens

MOST_BYTES = 64 * 2**20
"""The most bytes that one reader keeps here. Messages beyond that are not read."""
FIRST_BATCH = 16
LARGEST_BATCH = 1000
"""The most messages to consume at once. The first batch is small, and shows how large the messages are. A quorum queue
gives a consumer 2,000 at most."""
MOST_BEHIND = 10_000
"""The most messages that are fetched only to keep the order. If more were returned earlier, the released messages go
behind them."""
GRACE = 0.1
"""If a queue has no ready message, none is on its way after this many seconds."""
TOGETHER = 1.0
"""Seconds in which other readers of the queue may release their messages too, so that all return in order."""


class Peeking:
    """All readers of one queue on one connection."""

    def __init__(self, connection: FastConnection, queue: str, user: str) -> None:
        self._connection = connection
        self._queue = queue
        self._user = user
        self._lock = asyncio.Lock()
        self._parts: list[_Part] = []
        self._look: _Look | None = None

    async def peek(self, most: int) -> Peeked:
        """See ports.Broker."""
        async with self._lock:
            try:
                if self._look is None or not self._look.live:
                    self._look = _Look(self._connection, await Channel.open(self._connection), self._queue)
                part, behind = await self._look.take(most)
                if part.unsettled:
                    self._parts.append(part)
            except TimeoutError:
                raise BrokerAway(
                    f"queue {self._queue} does not answer: is a majority of its members running (rabbitmq-queues quorum_status)?"
                ) from None
            except ChannelLost as lost:
                raise BrokerAway(fault(f"queue {self._queue}", lost, self._user, {self._queue: "read"})) from lost
            finally:
                await self._close_if_unused()
        return Peeked(part.deliveries, behind, partial(self._release, part))

    async def _release(self, part: "_Part") -> None:
        part.released = True
        async with self._lock:
            if part in self._parts:
                self._parts.remove(part)
                if self._parts:
                    asyncio.get_running_loop().call_later(TOGETHER, part.give_back)
                await self._close_if_unused()

    async def _close_if_unused(self) -> None:
        if not self._parts and self._look is not None:
            look, self._look = self._look, None
            await look.close()


class _Part:
    """The messages of one reader."""

    def __init__(self, look: "_Look") -> None:
        self.deliveries: list[AmqpDelivery] = []
        self.unsettled: dict[int, None] = {}
        """Delivery tags in order, including those of messages that were not read."""
        self.released = False
        self._look = look

    @property
    def live(self) -> bool:
        return not self.released and self._look.live

    def settle(self, tag: int, requeue: bool) -> None:
        if self.live:
            self.unsettled.pop(tag, None)
            self._look.settle(tag, requeue)

    def give_back(self) -> None:
        """Return the unsettled messages. Those of other readers will go behind them."""
        if self._look.live:
            for tag in self.unsettled:
                self._look.settle(tag, requeue=True)


class _Look:
    """The channel that holds messages of one queue."""

    def __init__(self, connection: FastConnection, channel: Channel, queue: str) -> None:
        self._connection = connection
        self._channel = channel
        self._queue = queue
        self._settling = AckBatcher(connection, channel)
        self._consumers = 0
        self._held = 0
        """Unsettled deliveries."""
        self._arrived = 0
        """Deliveries to the present consumer."""
        self._part: _Part | None = None
        """The reader that gets the deliveries. With None they are only held."""
        self._bytes = 0
        self._largest = 1
        self._again = False
        """The last delivery had been returned before, so more such messages may follow."""
        self._more = asyncio.Event()
        self._acknowledged = False
        self._closing = False
        connection.on_deliver[channel.number] = self._on_content

    @property
    def live(self) -> bool:
        return not self._closing and self._channel.inner.is_open

    def settle(self, tag: int, requeue: bool) -> None:
        self._held -= 1
        if requeue:
            self._settling.requeue(tag)
        else:
            self._acknowledged = True
            self._settling.ack(tag)

    async def take(self, most: int) -> tuple[_Part, int]:
        """The messages, and how many more the queue has. A missing queue has none. Raises ChannelLost, TimeoutError."""
        self._part = part = _Part(self)
        self._bytes = taken = 0
        behind, batch = 1, min(FIRST_BATCH, most)
        while behind and batch > 0:
            try:
                behind = await self._consume(batch)
            except ChannelLost as lost:
                if lost.code == NOT_FOUND:
                    return _Part(self), 0
                raise
            taken += self._arrived
            room = max(0, MOST_BYTES - self._bytes)
            batch = min(most - taken, LARGEST_BATCH, -(-room // self._largest))
        self._part = None
        return part, behind + taken - len(part.deliveries)

    async def close(self) -> None:
        """Return everything. When this method ends the queue has all messages again, unless the broker is away."""
        with suppress(ChannelLost, TimeoutError):
            if self._acknowledged:
                await self._wait_for_acknowledgements()
            await self._take_those_given_back_before()
            _, holders = await self._channel.figures(self._queue)
            self._end()
            await asyncio.wait((self._channel.lost,), timeout=OPERATION_TIMEOUT)
            if self._held:
                await self._wait_for_fewer(holders)
        self._end()

    def _end(self) -> None:
        self._settling.flush()
        self._closing = True
        self._channel.close()

    async def _wait_for_acknowledgements(self) -> None:
        """Wait until the queue has all acknowledgements.

        A channel sends a quorum queue 32 commands ahead and keeps the rest. When the channel closes, it forgets the
        rest: of 200 scattered acknowledgements, 167 were lost (3.10.8 and 4.0). The start and the end of a consumer are
        answered after the earlier commands, and meanwhile the channel sends the rest. So when a second consumer has
        ended, the queue has everything. Each of these consumers may get a message, which returns when the channel
        closes."""
        self._settling.flush()
        for _ in range(2):
            await self._consume(1)

    async def _take_those_given_back_before(self) -> None:
        behind, taken = 1, 0
        while self._again and behind and taken < MOST_BEHIND:
            behind = await self._consume(LARGEST_BATCH)
            taken += self._arrived

    async def _wait_for_fewer(self, holders: int) -> None:
        """Wait until the queue knows that the channel has closed. Until then the holder of a message of a quorum queue
        counts as a consumer."""
        channel = await Channel.open(self._connection)
        try:
            for _ in range(20):
                if (await channel.figures(self._queue))[1] < max(1, holders):
                    return
                await asyncio.sleep(GRACE)
        finally:
            channel.close()

    async def _consume(self, most: int) -> int:
        """Take up to `most` messages with a new consumer. Returns the number of messages left in the queue."""
        self._arrived = 0
        tag = f"meshq-look-{self._consumers:06}"  # consumers return their messages in the order of their names
        self._consumers += 1
        await self._channel.call(self._channel.inner.basic_qos, prefetch_count=most)
        await self._channel.consume(self._queue, consumer_tag=tag)
        idle = 0.0
        while True:
            ready, consumers = await self._channel.figures(self._queue)
            before = self._arrived
            if before >= most or (idle and consumers and not ready):
                break
            if idle >= OPERATION_TIMEOUT:
                raise TimeoutError
            self._more.clear()
            await happens(self._more, GRACE)
            idle = 0.0 if self._arrived > before else idle + GRACE
        await self._channel.call(self._channel.inner.basic_cancel, consumer_tag=tag)
        return ready

    def _on_content(self, tag: int, redelivered: bool, header: bytes, body: bytes, exchange: bytes, key: bytes) -> None:
        self._held += 1
        self._arrived += 1
        self._again = redelivered
        self._largest = max(self._largest, len(body))
        part = self._part
        if part is not None:
            part.unsettled[tag] = None
            if self._bytes < MOST_BYTES:
                part.deliveries.append(AmqpDelivery(part, self._queue, tag, redelivered, header, body, exchange, key))
            self._bytes += len(body)
        self._more.set()
