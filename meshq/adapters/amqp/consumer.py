"""Consumes one queue on a dedicated channel, and stops without disturbing message order or redelivery flags."""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any, Protocol

from pika.spec import BasicProperties

from meshq.adapters.amqp import frames
from meshq.adapters.amqp.channel import Channel
from meshq.adapters.amqp.connection import FastConnection
from meshq.core.protocol.message import DecodeError
from meshq.core.protocol.topology import CONSUMER_TAG, DELAY_EXCHANGE, is_call_queue, shared_topology
from meshq.core.subscriptions.model import Offset
from meshq.interfaces import Delivery
from meshq.tasks import resolve_future


class DeliverySettler(Protocol):
    """The consumer through which a delivery is acknowledged or requeued."""

    @property
    def is_open(self) -> bool: ...
    def settle(self, tag: int, requeue: bool) -> None: ...


class _Settled:
    is_open = False

    def settle(self, tag: int, requeue: bool) -> None:
        pass


_SETTLED = _Settled()


class AmqpDelivery:
    """A `Delivery` received over AMQP.

    Args:
        settler: The consumer that received the message; None if the message needs no acknowledgement.
        queue: The source queue.
        tag: The delivery tag.
        redelivered: The AMQP redelivered flag.
        header: The payload of the content header frame.
        body: The message body.
        exchange: The exchange to which the message was published.
        key: The routing key with which it was published.
    """

    __slots__ = (
        "_exchange",
        "_header",
        "_routing_key",
        "_settler",
        "_tag",
        "attachment",
        "body",
        "content_type",
        "correlation_id",
        "message_id",
        "priority",
        "queue",
        "redelivered",
        "reply_to",
        "user_id",
    )

    def __init__(
        self,
        settler: DeliverySettler | None,
        queue: str,
        tag: int,
        redelivered: bool,
        header: bytes,
        body: bytes,
        exchange: bytes,
        key: bytes,
    ) -> None:
        properties = frames.parse_header(header)
        self.content_type, self.correlation_id, self.reply_to, self.message_id, user_id, self.priority = properties
        self._settler = settler
        self._tag = tag
        self._header = header
        self._exchange = exchange
        self._routing_key = key
        self.attachment: object = None
        self.queue = queue
        self.redelivered = redelivered
        self.body = body
        self.user_id = user_id if is_user_id_trusted(queue, exchange, header) else ""

    @property
    def can_settle(self) -> bool:
        return self._settler is None or self._settler.is_open

    @property
    def delivery_count(self) -> int | None:
        try:
            count = (read_properties(self._header).headers or {}).get("x-delivery-count", 0)
        except DecodeError:
            return None
        return count if isinstance(count, int) else None

    @property
    def encoded_properties(self) -> bytes:
        return self._header[12:]

    def properties(self) -> dict[str, Any]:
        routing = {
            name: value for name, value in (("exchange", self._exchange), ("routing_key", self._routing_key)) if value
        }
        decoded = vars(read_properties(self._header))
        if decoded["timestamp"] is not None and decoded["timestamp"] >= 2**63:
            decoded["timestamp"] -= 2**64
        return routing | {name: _fix_negative_timestamps(value) for name, value in decoded.items() if value is not None}

    def ack(self) -> None:
        if self._settler is not None:
            settler, self._settler = self._settler, _SETTLED
            settler.settle(self._tag, requeue=False)

    def requeue(self) -> None:
        if self._settler is not None:
            settler, self._settler = self._settler, _SETTLED
            settler.settle(self._tag, requeue=True)


ACK_LINGER_SECONDS = 1.0
"""Delay between the last acknowledgement and closing the channel. A channel forwards acknowledgements to a quorum queue
32 at a time, and closing it discards the rest: closing immediately after 300 acknowledgements requeued 268 of the
messages (RabbitMQ 3.10).
"""
COMMAND_WINDOW = 32
"""Unconfirmed commands that a channel sends to a quorum queue before it buffers the rest (RabbitMQ's
`quorum_commands_soft_limit`)."""
MAX_CANCEL_DELAY_SECONDS = 5.0
"""Maximum delay between stopping and cancelling a call queue's consumer, if calls keep arriving without filling its
prefetch window.
"""
QUIET_PERIOD_SECONDS = 0.25
"""Time without deliveries after which no call is assumed to be in transit, provided that a round trip to the broker has
also completed without a delivery.
"""
CONSUMER_STOP_TIMEOUT_SECONDS = MAX_CANCEL_DELAY_SECONDS + QUIET_PERIOD_SECONDS + ACK_LINGER_SECONDS + 2.0
"""Upper bound on the time until a responsive broker has removed a stopped consumer."""
MIN_UNSETTLED_FOR_ACK_BATCHING = 64
"""Acknowledgements are delayed for batching only while a consumer has at least this many unsettled messages, and at
least half of its prefetch count. A quorum queue writes each acknowledgement frame to disk on all of its members, which
costs as much as delivering 50 messages.
"""
MAX_ACK_DELAY_SECONDS = 0.02
"""Maximum time that an acknowledgement is delayed for batching."""
MAX_REDELIVERED_BYTES = 16 * 2**20
"""Maximum total size of the redelivered calls that a stopped consumer holds until it is cancelled."""


@dataclass(slots=True, eq=False)
class _PendingCancel:
    """The state of a call queue's consumer between `stop` and its cancellation."""

    deadline: float
    done: "asyncio.Future[None]"
    cancelled: bool = False
    """Whether Basic.Cancel has been sent."""
    tags: set[int] = field(default_factory=set)
    message_ids: set[str] = field(default_factory=set)
    redelivered: list[AmqpDelivery] = field(default_factory=list)
    """Messages that were returned to the queue and then delivered to this consumer again. No other consumer received
    them, so returning them again would loop indefinitely.
    """
    redelivered_bytes: int = 0
    deferred_settlements: list[tuple[int, bool]] = field(default_factory=list)
    """The (delivery tag, requeue) pairs to settle after the cancellation."""


class ChannelConsumer:
    """A consumer on a dedicated channel.

    It ends when `channel.closed` resolves, or when the broker cancels it, which resolves `cancelled`. Three kinds of
    queue need special handling:

    - Single-active-consumer queues (`in_order`). On a cancellation, RabbitMQ 3.10 and 4.0 activate the next consumer
      even if messages are unsettled. So this consumer is never cancelled. Once its deliveries are settled it closes the
      channel, which requeues the remaining messages in order before the next consumer receives any.
    - Call queues. A redelivered call may already have been started, and is rejected if repeating it is unsafe. But a
      quorum queue also sets the redelivered flag on messages that were in transit to a consumer during its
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
        self._on_delivery = on_delivery
        self._in_order = in_order
        self._loop = asyncio.get_running_loop()
        self._prefetch = 0
        self._last_delivery_at = 0.0
        """The event loop time of the latest delivery, or initially of the consumer's start."""
        self._pending_cancel: _PendingCancel | None = None
        """Set between `stop` and the cancellation."""
        self._has_late_deliveries = False
        self._is_stream = False
        self._buffered: deque[AmqpDelivery] = deque()
        """Stream deliveries that exceed the prefetch count."""
        self._consuming = False
        self._ack_batcher = AckBatcher(connection, channel)
        self._outstanding = 0
        self._stopped = False
        self._ended = False
        """Whether no further deliveries can arrive."""
        self._closing = False
        self.cancelled: asyncio.Future[None] = self._loop.create_future()
        channel.inner.add_on_cancel_callback(lambda _: self.on_queue_deleted())
        connection.on_deliver[channel.number] = self._on_content

    async def start(self, prefetch: int, offset: Offset | None) -> None:
        """Start consuming. `stop` may be called while this method is running.

        Args:
            prefetch: Maximum number of unsettled messages.
            offset: The start position in a stream; None for a queue.

        Raises:
            ChannelClosedError: The broker rejected the consumer, or the connection closed.
            TimeoutError: The broker did not respond.
        """
        await self.channel.call(self.channel.inner.basic_qos, prefetch_count=prefetch)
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

        Deliveries in transit are still passed on. Requeueing them would mark them as redelivered, as if their
        processing might have started.
        """
        if self._stopped or not self.is_open:
            return
        self._stopped = True
        self._ack_batcher.flush()
        if is_call_queue(self._queue):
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
            await asyncio.sleep(ACK_LINGER_SECONDS if self._has_late_deliveries else self._ack_batcher.close_delay)

    def _cancel_when_quiet(self, *, just_delivered: bool = False) -> None:
        """Cancel the consumer once no message is in transit.

        If that cannot be established by the deadline, cancel right after a delivery. The queue dispatches round-robin,
        so its next message goes to another consumer.
        """
        pending_cancel = self._pending_cancel
        if pending_cancel is None or pending_cancel.cancelled:
            return
        now, last_delivery_at = self._loop.time(), self._last_delivery_at
        overdue = now >= pending_cancel.deadline and (just_delivered or now >= last_delivery_at + QUIET_PERIOD_SECONDS)
        if not self.channel.inner.is_open or self._outstanding >= self._prefetch or overdue:
            pending_cancel.cancelled = True
            self._cancel()
        elif now < last_delivery_at + QUIET_PERIOD_SECONDS:
            self._loop.call_later(QUIET_PERIOD_SECONDS, self._cancel_when_quiet)
        else:  # round trip: the broker sends this channel's pending deliveries before its response

            def on_qos_ok(_: object) -> None:
                if self._last_delivery_at == last_delivery_at:
                    pending_cancel.deadline = 0.0
                self._cancel_when_quiet()

            self.channel.inner.basic_qos(prefetch_count=self._prefetch, callback=on_qos_ok)

    def _cancel(self) -> None:
        if self.channel.inner.is_open and self._consuming and not self._in_order:
            self.channel.inner.basic_cancel(CONSUMER_TAG, callback=lambda _: self._end())
        else:
            self._end()

    def _end(self) -> None:
        self._stopped = self._ended = True
        pending_cancel, self._pending_cancel = self._pending_cancel, None
        if pending_cancel is not None:
            pending_cancel.done.set_result(None)
            for tag, requeue in pending_cancel.deferred_settlements:
                self.settle(tag, requeue)
            for delivery in pending_cancel.redelivered:
                self._on_delivery(delivery)
        self._close_when_settled()

    def settle(self, tag: int, requeue: bool) -> None:
        if self._pending_cancel is not None and tag in self._pending_cancel.tags:
            self._pending_cancel.deferred_settlements.append((tag, requeue))
            return
        self._outstanding -= 1
        if not self.is_open:
            return
        if not requeue:
            # In an ordered queue the next message of a key must not start long before this one is acknowledged.
            can_batch = self._outstanding >= max(MIN_UNSETTLED_FOR_ACK_BATCHING, self._prefetch // 2) and not (
                self._stopped or self._in_order
            )
            self._ack_batcher.ack(tag, self._prefetch // 4 if can_batch else 1)
        elif not (self._stopped and self._in_order):  # a nacked message would be requeued out of order
            self._ack_batcher.requeue(tag)
        if self._buffered:
            self._loop.call_soon(self._deliver_buffered)
        if self._ended:
            self._close_when_settled()

    def _on_content(self, tag: int, redelivered: bool, header: bytes, body: bytes, exchange: bytes, key: bytes) -> None:
        if self._stopped and (self._in_order or self._is_stream):
            return  # it is requeued when the channel closes
        delivery = AmqpDelivery(self, self._queue, tag, redelivered, header, body, exchange, key)
        if not self._is_stream:
            self._outstanding += 1
            self._last_delivery_at = self._loop.time()
            if self._pending_cancel is None:
                self._on_delivery(delivery)
            else:
                self._on_late_delivery(self._pending_cancel, tag, delivery)
        else:
            self._buffered.append(delivery)
            self._deliver_buffered()

    def _on_late_delivery(self, pending_cancel: _PendingCancel, tag: int, delivery: AmqpDelivery) -> None:
        self._has_late_deliveries = True
        pending_cancel.tags.add(tag)
        if (
            delivery.message_id in pending_cancel.message_ids
            and pending_cancel.redelivered_bytes < MAX_REDELIVERED_BYTES
        ):
            pending_cancel.redelivered.append(delivery)
            pending_cancel.redelivered_bytes += len(delivery.body)
        else:
            pending_cancel.message_ids.add(delivery.message_id)
            self._on_delivery(delivery)
        if self._outstanding >= self._prefetch or self._last_delivery_at >= pending_cancel.deadline:
            self._cancel_when_quiet(just_delivered=True)

    def _deliver_buffered(self) -> None:
        while self._buffered and self._outstanding < self._prefetch and not self._stopped:
            self._outstanding += 1
            self._on_delivery(self._buffered.popleft())

    def on_queue_deleted(self) -> None:
        """End the consumer because its queue was deleted. Settling its deliveries has no effect."""
        resolve_future(self.cancelled, None)
        self._end()

    def _close_when_settled(self) -> None:
        if self._outstanding > 0 or not self.is_open or self._closing:
            return
        self._closing = True
        self._ack_batcher.flush()
        # The next consumer of an `in_order` queue waits for this channel, so it closes as early as possible.
        if delay := self._ack_batcher.close_delay if self._in_order else ACK_LINGER_SECONDS:
            self._loop.call_later(delay, self.channel.close)
        else:
            self.channel.close()


_TRUSTED_EXCHANGES = frozenset(["", *(exchange.name for exchange in shared_topology().exchanges)])
_TRUSTED_EXCHANGES_ENCODED = frozenset(name.encode() for name in _TRUSTED_EXCHANGES)


def is_user_id_trusted(queue: str, exchange: bytes, header: bytes) -> bool:
    """Return whether a message's `user_id` proves that this user may send to the queue.

    RabbitMQ verifies that `user_id` is the publisher, but it checks topic permissions only on the exchange to which the
    message is first published. Every service may declare its own queues and exchanges, and publish anything to its own
    exchanges. A service can therefore bypass topic permissions through a queue that dead-letters to a shared exchange,
    or through an exchange that is bound to a shared exchange or uses it as its alternate exchange. No RabbitMQ
    permission prevents this (tested on 3.10 and 4.0). The bypass is detectable, however: the message was published to a
    foreign exchange, or has passed through a foreign queue. The delay queues do not count as foreign.

    RabbitMQ 3 lets clients forge the `x-death` header, which lists the queues that a message has passed through. On
    that version, a service can hide its own exchange if the exchange routes to the delay queues. RabbitMQ 4 does not
    accept a forged header.

    Args:
        queue: The queue from which the message was delivered.
        exchange: The exchange named in the delivery.
        header: The payload of the content header frame.
    """
    return exchange in _TRUSTED_EXCHANGES_ENCODED and not (
        b"x-death" in header and frames.has_headers(header) and _has_foreign_hop(queue, header)
    )


def _has_foreign_hop(queue: str, header: bytes) -> bool:
    """Return whether `x-death` lists a queue or exchange that belongs to another service."""
    try:
        deaths = (read_properties(header).headers or {}).get("x-death")
    except DecodeError:  # an undecodable header cannot be verified
        return True
    service_prefix = ".".join(queue.split(".")[:2]) + "."
    return not isinstance(deaths, list) or not all(
        isinstance(death, dict) and _is_trusted_hop(death, service_prefix) for death in deaths
    )


def _is_trusted_hop(death: dict[str, object], service_prefix: str) -> bool:
    queue, exchange = death.get("queue"), death.get("exchange")
    return (
        isinstance(queue, str)
        and queue.startswith((f"{DELAY_EXCHANGE}.", service_prefix))
        and exchange in _TRUSTED_EXCHANGES
    )


class AckBatcher:
    """Batches the acknowledgements of one channel.

    One frame with the `multiple` flag acknowledges all settled tags up to the first gap, which more than doubles the
    throughput of quorum queues. Each tag beyond a gap gets its own frame, so that one slow message does not delay the
    others.
    """

    def __init__(self, connection: FastConnection, channel: Channel) -> None:
        self._connection = connection
        self._channel = channel
        self._settled_up_to = 0
        """All tags up to this one are settled."""
        self._settled: set[int] = set()
        """Settled tags above `_settled_up_to`; `_unsent` has the acknowledgements that are not sent yet."""
        self._unsent: list[int] = []
        self._flush_scheduled = False
        """Whether `_unsent` will be flushed in the next event loop iteration."""
        self._timer: asyncio.TimerHandle | None = None
        self._sent_at: deque[float] = deque(maxlen=COMMAND_WINDOW)
        """The event loop times at which the most recent frames were sent."""

    @property
    def close_delay(self) -> float:
        """Seconds until the channel can close without losing flushed acknowledgements (see `ACK_LINGER_SECONDS`)."""
        if len(self._sent_at) < COMMAND_WINDOW:
            return 0.0
        return max(0.0, self._sent_at[0] + ACK_LINGER_SECONDS - asyncio.get_running_loop().time())

    def ack(self, tag: int, batch_size: int = 1) -> None:
        """Queue an acknowledgement.

        The batch is sent in the next event loop iteration once it has `batch_size` entries, or after
        `MAX_ACK_DELAY_SECONDS` at the latest.
        """
        self._unsent.append(tag)
        if self._flush_scheduled:
            return
        if len(self._unsent) >= batch_size:
            self._flush_scheduled = True
            asyncio.get_running_loop().call_soon(self.flush)
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(MAX_ACK_DELAY_SECONDS, self.flush)

    def requeue(self, tag: int) -> None:
        # Send the earlier acknowledgements first: a later `multiple` would cover this tag.
        self.flush()
        self._write([frames.encode_requeue(self._channel.number, tag)])
        self._settled.add(tag)
        self._advance()

    def flush(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        unsent, self._unsent, self._flush_scheduled, self._timer = self._unsent, [], False, None
        if not unsent or not self._channel.inner.is_open:
            return
        new_tags = set(unsent)
        self._settled |= new_tags
        covered = [tag for tag in range(self._settled_up_to + 1, self._advance() + 1) if tag in new_tags]
        encoded_frames = []
        if covered:
            encoded_frames.append(frames.encode_ack(self._channel.number, covered[-1], multiple=len(covered) > 1))
        encoded_frames += [
            frames.encode_ack(self._channel.number, tag, multiple=False) for tag in unsent if tag > self._settled_up_to
        ]
        self._write(encoded_frames)

    def _write(self, encoded_frames: list[bytes]) -> None:
        self._sent_at.extend([asyncio.get_running_loop().time()] * len(encoded_frames))
        self._connection.write(b"".join(encoded_frames))

    def _advance(self) -> int:
        while self._settled_up_to + 1 in self._settled:
            self._settled_up_to += 1
            self._settled.discard(self._settled_up_to)
        return self._settled_up_to


def read_properties(header: bytes) -> BasicProperties:
    """Decode all properties from the payload of a content header frame.

    Raises:
        DecodeError: The properties are undecodable. The broker forwards tables that pika cannot decode, such as one
            that is nested more than 32 levels deep.
    """
    try:
        return BasicProperties().decode(header[12:])
    except Exception as error:
        raise DecodeError(f"cannot decode the AMQP properties: {type(error).__name__}: {str(error)[:200]}") from error


def _fix_negative_timestamps(value: Any) -> Any:
    """Decode timestamps before 1970 in a header value, recursively.

    Clients write them as signed integers, and pika returns them as unsigned integers. No other AMQP field type can
    produce so large a value.
    """
    match value:
        case dict():
            return {name: _fix_negative_timestamps(item) for name, item in value.items()}
        case list():
            return [_fix_negative_timestamps(item) for item in value]
        case int() if value >= 2**63:
            try:
                return datetime.fromtimestamp(0, UTC) + timedelta(seconds=value - 2**64)
            except OverflowError:
                return value - 2**64
    return value
