"""The queues to consume. Each new connection gets their consumers, and so does a queue whose consumer the broker
cancelled."""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass

from meshq.adapters.amqp.channel import Channel, ChannelLost
from meshq.adapters.amqp.connection import FastConnection
from meshq.adapters.amqp.consumer import GONE_WITHIN, ChannelConsumer
from meshq.adapters.amqp.topology import Declarer, fault
from meshq.core.protocol.topology import ONE_AT_A_TIME, Desired
from meshq.core.subscriptions.model import Offset
from meshq.interfaces import Delivery
from meshq.tasks import in_time

logger = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class ChannelSubscription:
    """A queue to consume. `consumer` is the one on the present connection."""

    queue: str
    prefetch: int
    on_delivery: Callable[[Delivery], None]
    offset: Offset | None
    in_order: bool
    changed: asyncio.Event
    consumer: ChannelConsumer | None = None
    cancelled: bool = False

    @property
    def running(self) -> bool:
        consumer = self.consumer
        return consumer is not None and consumer.live and not consumer.cancelled.done()

    @property
    def dropped(self) -> bool:
        """The broker cancelled the consumer, as it does when its queue is deleted."""
        return self.consumer is not None and self.consumer.cancelled.done() and not self.cancelled

    @property
    def over(self) -> bool:
        """Cancelled, and the channel is closed."""
        return self.cancelled and (self.consumer is None or not self.consumer.live)

    def cancel(self) -> None:
        self.cancelled = True
        if self.consumer is not None:
            self.consumer.stop()
        self.changed.set()


class Consumers:
    """The wanted consumers. `changed` is set when `consume_all` has work to do."""

    def __init__(self, name: str, user: str, desired: Desired, changed: asyncio.Event) -> None:
        self._name = name
        self._user = user
        self._desired = desired
        self._changed = changed
        self._all: list[ChannelSubscription] = []

    def add(self, subscription: ChannelSubscription) -> None:
        self._all.append(subscription)
        self._changed.set()

    @property
    def any_dropped(self) -> bool:
        return any(subscription.dropped for subscription in self._all)

    async def consume_all(self, connection: FastConnection) -> list[str]:
        """Start every missing consumer. Returns the broker's refusals."""
        self._all = [s for s in self._all if not s.over]
        refusals = []
        for subscription in self._all:
            if not (subscription.running or subscription.cancelled):
                refusals += await self._consume(connection, subscription)
        return refusals

    async def look_for_queues(self, declarer: Declarer) -> None:
        """Drop each consumer whose queue was deleted without notice."""
        for subscription in self._all:
            consumer = subscription.consumer
            if subscription.running and await declarer.stats(subscription.queue) is None and consumer is not None:
                logger.error("%s: queue %s was deleted without notice from the broker", self._name, subscription.queue)
                consumer.drop()

    async def left(self) -> None:
        """Wait until the broker knows of all cancellations. After that the connection may close."""
        stopped = (s.consumer.left() for s in self._all if s.cancelled and s.consumer is not None)
        await in_time(asyncio.gather(*stopped), GONE_WITHIN)

    def end(self) -> None:
        """The connection is gone."""
        for subscription in self._all:
            subscription.consumer = None

    async def _consume(self, connection: FastConnection, subscription: ChannelSubscription) -> list[str]:
        channel = await Channel.open(connection)
        if subscription.cancelled:
            channel.close()
            return []
        queue = subscription.queue
        single = any(each.name == queue and ONE_AT_A_TIME in each.arguments for each in self._desired.all.queues)
        in_order = subscription.in_order or single
        consumer = ChannelConsumer(connection, channel, queue, subscription.on_delivery, in_order)
        subscription.consumer = consumer  # deliveries, and even a cancellation, may come before the answer is handled
        try:
            await consumer.start(subscription.prefetch, subscription.offset)
        except ChannelLost as lost:
            if subscription.cancelled and connection.is_open:
                return []
            if lost.code == 0:
                raise
            return [fault(f"queue {queue}", lost, self._user, {queue: "read"})]
        for end in (channel.lost, consumer.cancelled):
            end.add_done_callback(lambda _: self._changed.set())
        return []
