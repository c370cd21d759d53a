"""Consumes one queue on a dedicated channel, and stops without disturbing message order or redelivery flags."""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from meshq.adapters.amqp.ack_batcher import ACK_LINGER_SECONDS, AckBatcher
from meshq.adapters.amqp.channel import Channel
from meshq.adapters.amqp.connection import FastConnection
from meshq.adapters.amqp.delivery import (
    AmqpDelivery,
)
from meshq.aio.tasks import resolve_future
from meshq.core.protocol.topology import CONSUMER_TAG, is_call_queue
from meshq.core.subscriptions.model import Offset
from meshq.interfaces import Delivery

MAX_CANCEL_DELAY_SECONDS = 5.0
"""Maximum time from `stop` until the consumer of a request-reply queue is cancelled.

The limit is reached only if calls keep arriving without filling the consumer's prefetch window.
"""
QUIET_PERIOD_SECONDS = 0.25
"""Time without deliveries after which a stopping consumer assumes that no message is in transit to it.

The consumer also waits for one round trip to the broker without a delivery.
"""
CONSUMER_STOP_TIMEOUT_SECONDS = MAX_CANCEL_DELAY_SECONDS + QUIET_PERIOD_SECONDS + ACK_LINGER_SECONDS + 2.0
"""Upper bound on the time until a responsive broker has removed a stopped consumer."""
MIN_UNSETTLED_FOR_ACK_BATCHING = 64
"""Minimum number of unsettled messages at which a consumer delays its acknowledgements to batch them.

At least half of the prefetch count must be unsettled, too. Batching helps because a quorum queue writes each
acknowledgement frame to disk on all of its members, which costs as much as delivering 50 messages.

Request-reply calls have no minimum. Their replies are already sent, so a redelivery is recognized by the caller.
"""
MAX_HELD_REDELIVERY_BYTES = 16 * 2**20
"""Maximum total size of the redelivered calls that a stopping consumer buffers until it has been cancelled."""


@dataclass(slots=True, eq=False)
class _PendingCancel:
    """The state of a request-reply queue's consumer between `stop` and the completion of Basic.Cancel."""

    deadline: float
    done: "asyncio.Future[None]"
    cancel_sent: bool = False
    """Whether Basic.Cancel has been sent."""
    late_delivery_tags: set[int] = field(default_factory=set)
    late_message_ids: set[str] = field(default_factory=set)
    held_redeliveries: list[AmqpDelivery] = field(default_factory=list)
    """Messages that were requeued and then delivered to this stopping consumer again.

    They are held until the cancellation: no other consumer received them, so requeueing them now would loop
    indefinitely.
    """
    held_redelivery_bytes: int = 0
    deferred_settlements: list[tuple[int, bool]] = field(default_factory=list)
    """The (delivery tag, requeue) pairs to settle after the cancellation."""


class ChannelConsumer:
    """A consumer on a dedicated channel.

    It ends when `channel.closed` resolves, or when the broker cancels it, which resolves `cancelled`. Three kinds of
    queue need special handling:

    - Single-active-consumer queues (`in_order`). On a cancellation, RabbitMQ 3.10 and 4.0 activate the next consumer
      even if messages are unsettled. So this consumer is never cancelled. Once its deliveries are settled it closes the
      channel, which requeues the remaining messages in order before the next consumer receives any.
    - Request-reply queues. A redelivered call may already have been started, and is rejected if repeating it is unsafe.
      But a quorum queue also sets the redelivered flag on messages that were in transit to a consumer during its
      cancellation, although no client received them (RabbitMQ 3.10 and 4.0). So this consumer is cancelled only when no
      message can be in transit: after `stop`, it leaves new deliveries unsettled until its prefetch window is full or
      the queue is quiet.
    - Streams. Before RabbitMQ 3.11, a stream delivers a whole chunk even with a prefetch count of 1. So this consumer
      buffers the deliveries that exceed the prefetch count.
    """

    def __init__(
        self,
        connection: FastConnection,
        channel: Channel,
        queue: str,
        on_delivery: Callable[[Delivery], None],
        in_order: bool,
    ) -> None:
        self.channel = channel
        self._queue = queue
        self._holds_calls = is_call_queue(queue)
        self._on_delivery = on_delivery
        self._in_order = in_order
        self._loop = asyncio.get_running_loop()
        self._prefetch = 0
        self._last_delivery_at = 0.0
        """The event loop time of the latest delivery, or initially of the consumer's start."""
        self._pending_cancel: _PendingCancel | None = None
        """The state of a cancellation in progress. It is set only between `stop` and the completion of Basic.Cancel."""
        self._has_deliveries_after_stop = False
        self._is_stream = False
        self._buffered_deliveries: deque[AmqpDelivery] = deque()
        """Stream deliveries that exceed the prefetch count."""
        self._consuming = False
        self._ack_batcher = AckBatcher(connection, channel)
        self._unsettled_count = 0
        self._stopped = False
        self._ended = False
        """Whether no further deliveries can arrive."""
        self._closing = False
        self.cancelled: asyncio.Future[None] = self._loop.create_future()
        channel.pika_channel.add_on_cancel_callback(lambda _: self.on_queue_deleted())
        connection.deliver_callbacks[channel.number] = self._on_content

    async def start(self, prefetch: int, offset: Offset | None) -> None:
        """Start consuming. `stop` may be called while this method is running.

        Args:
            prefetch: Maximum number of unsettled messages.
            offset: The start position in a stream; None for a queue.

        Raises:
            ChannelClosedError: The broker rejected the consumer, or the connection closed.
            TimeoutError: The broker did not respond.
        """
        await self.channel.call(self.channel.pika_channel.basic_qos, prefetch_count=prefetch)
        if self._stopped:
            return
        self._prefetch = prefetch
        self._is_stream = offset is not None
        self._last_delivery_at = self._loop.time()
        self._consuming = True
        arguments = {"x-stream-offset": offset} if self._is_stream else {}
        await self.channel.consume(self._queue, consumer_tag=CONSUMER_TAG, arguments=arguments)

    @property
    def is_open(self) -> bool:
        return not self.channel.closed.done()

    def stop(self) -> None:
        """Stop consuming, and close the channel once all deliveries are settled.

        Messages already in transit are still passed to the delivery callback. Requeueing them would mark them as
        redelivered, as if their processing might have started.
        """
        if self._stopped or not self.is_open:
            return
        self._stopped = True
        self._ack_batcher.flush()
        if self._holds_calls:
            self._pending_cancel = _PendingCancel(
                self._loop.time() + MAX_CANCEL_DELAY_SECONDS, self._loop.create_future()
            )
            self._cancel_when_quiet()
        else:
            self._cancel()

    async def wait_stopped(self) -> None:
        """Wait, after `stop`, until the consumer is cancelled and the queue has received all settlements."""
        if self._pending_cancel is not None:
            await asyncio.wait((self._pending_cancel.done, self.channel.closed), return_when=asyncio.FIRST_COMPLETED)
        if self.is_open:
            self._ack_batcher.flush()
            await asyncio.sleep(
                ACK_LINGER_SECONDS if self._has_deliveries_after_stop else self._ack_batcher.close_delay
            )

    def _cancel_when_quiet(self, *, just_delivered: bool = False) -> None:
        """Cancel the consumer once no message is in transit to it.

        If messages are still arriving at the deadline, cancel right after a delivery. That is the safest moment: the
        queue dispatches round-robin, so its next message goes to another consumer.
        """
        pending_cancel = self._pending_cancel
        if pending_cancel is None or pending_cancel.cancel_sent:
            return
        now, last_delivery_at = self._loop.time(), self._last_delivery_at
        overdue = now >= pending_cancel.deadline and (just_delivered or now >= last_delivery_at + QUIET_PERIOD_SECONDS)
        if not self.channel.pika_channel.is_open or self._unsettled_count >= self._prefetch or overdue:
            pending_cancel.cancel_sent = True
            self._cancel()
        elif now < last_delivery_at + QUIET_PERIOD_SECONDS:
            self._loop.call_later(QUIET_PERIOD_SECONDS, self._cancel_when_quiet)
        else:  # round trip: the broker sends this channel's pending deliveries before its response

            def on_qos_ok(_: object) -> None:
                if self._last_delivery_at == last_delivery_at:
                    pending_cancel.deadline = 0.0
                self._cancel_when_quiet()

            self.channel.pika_channel.basic_qos(prefetch_count=self._prefetch, callback=on_qos_ok)

    def _cancel(self) -> None:
        if self.channel.pika_channel.is_open and self._consuming and not self._in_order:
            self.channel.pika_channel.basic_cancel(CONSUMER_TAG, callback=lambda _: self._finish_consuming())
        else:
            self._finish_consuming()

    def _finish_consuming(self) -> None:
        self._stopped = self._ended = True
        pending_cancel, self._pending_cancel = self._pending_cancel, None
        if pending_cancel is not None:
            pending_cancel.done.set_result(None)
            for tag, requeue in pending_cancel.deferred_settlements:
                self.settle(tag, requeue)
            for delivery in pending_cancel.held_redeliveries:
                self._on_delivery(delivery)
        self._close_when_settled()

    def settle(self, tag: int, requeue: bool) -> None:
        if self._pending_cancel is not None and tag in self._pending_cancel.late_delivery_tags:
            self._pending_cancel.deferred_settlements.append((tag, requeue))
            return
        self._unsettled_count -= 1
        if not self.is_open:
            return
        if not requeue:
            # In an ordered queue the next message of a key must not start long before this one is acknowledged.
            can_batch = not (self._stopped or self._in_order) and (
                self._holds_calls or self._unsettled_count >= max(MIN_UNSETTLED_FOR_ACK_BATCHING, self._prefetch // 2)
            )
            self._ack_batcher.ack(tag, self._prefetch // 4 if can_batch else 1)
        elif not (self._stopped and self._in_order):  # a nacked message would be requeued out of order
            self._ack_batcher.requeue(tag)
        if self._buffered_deliveries:
            self._loop.call_soon(self._deliver_buffered)
        if self._ended:
            self._close_when_settled()

    def _on_content(self, tag: int, redelivered: bool, header: bytes, body: bytes, exchange: bytes, key: bytes) -> None:
        if self._stopped and (self._in_order or self._is_stream):
            return  # it is requeued when the channel closes
        delivery = AmqpDelivery(self, self._queue, tag, redelivered, header, body, exchange, key)
        if not self._is_stream:
            self._unsettled_count += 1
            self._last_delivery_at = self._loop.time()
            if self._pending_cancel is None:
                self._on_delivery(delivery)
            else:
                self._on_delivery_after_stop(self._pending_cancel, tag, delivery)
        else:
            self._buffered_deliveries.append(delivery)
            self._deliver_buffered()

    def _on_delivery_after_stop(self, pending_cancel: _PendingCancel, tag: int, delivery: AmqpDelivery) -> None:
        self._has_deliveries_after_stop = True
        pending_cancel.late_delivery_tags.add(tag)
        if (
            delivery.message_id in pending_cancel.late_message_ids
            and pending_cancel.held_redelivery_bytes < MAX_HELD_REDELIVERY_BYTES
        ):
            pending_cancel.held_redeliveries.append(delivery)
            pending_cancel.held_redelivery_bytes += len(delivery.body)
        else:
            pending_cancel.late_message_ids.add(delivery.message_id)
            self._on_delivery(delivery)
        if self._unsettled_count >= self._prefetch or self._last_delivery_at >= pending_cancel.deadline:
            self._cancel_when_quiet(just_delivered=True)

    def _deliver_buffered(self) -> None:
        while self._buffered_deliveries and self._unsettled_count < self._prefetch and not self._stopped:
            self._unsettled_count += 1
            self._on_delivery(self._buffered_deliveries.popleft())

    def on_queue_deleted(self) -> None:
        """End the consumer because its queue was deleted. Settling its deliveries has no effect."""
        resolve_future(self.cancelled, None)
        self._finish_consuming()

    def _close_when_settled(self) -> None:
        if self._unsettled_count > 0 or not self.is_open or self._closing:
            return
        self._closing = True
        self._ack_batcher.flush()
        # The next consumer of an `in_order` queue waits for this channel, so it closes as early as possible.
        if delay := self._ack_batcher.close_delay if self._in_order else ACK_LINGER_SECONDS:
            self._loop.call_later(delay, self.channel.close)
        else:
            self.channel.close()
