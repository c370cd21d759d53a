"""Consumes one queue on a channel of its own, and checks who sent each message.

RabbitMQ names the publisher of a message (`user_id`). That does not prove that this user may send to this queue:
RabbitMQ checks the user's topic permissions only at the exchange to which the message is published. Every service may
declare its own queues and exchanges, and may publish anything to a shared exchange. So a service can bypass the
permissions in two ways: by a queue of its own whose dead letters go to the shared exchange, or by an exchange of its
own that is bound to the shared one or has it as its alternate. No right in RabbitMQ prevents this (tried on 3.10 and
4.0). But the message shows it: it was published to a foreign exchange, or has been in a foreign queue. The delay queues
do not count as foreign.

RabbitMQ 3 lets clients forge the list of queues that a message has been in (`x-death`). So there a service can hide an
exchange of its own that leads into the delay queues. RabbitMQ 4 accepts no forged list."""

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
    """The consumer that received a delivery."""

    @property
    def is_open(self) -> bool: ...
    def settle(self, tag: int, requeue: bool) -> None: ...


class _Settled:
    is_open = False

    def settle(self, tag: int, requeue: bool) -> None:
        pass


_SETTLED = _Settled()


class AmqpDelivery:
    """`settler` is None if the delivery needs no acknowledgement."""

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
"""Seconds from the last acknowledgement until its channel closes. The channel tells a quorum queue of 32
acknowledgements at a time. If it closes earlier, it loses the rest: closed at once after 300, it gave back 268
acknowledged messages (3.10)."""
COMMAND_WINDOW = 32
"""Unconfirmed commands that a channel sends to a quorum queue before it buffers the rest (RabbitMQ's
`quorum_commands_soft_limit`)."""
MAX_CANCEL_DELAY_SECONDS = 5.0
"""The most seconds from stopping a consumer of calls to cancelling it, if calls keep coming without using up its
prefetch."""
QUIET_PERIOD_SECONDS = 0.25
"""No call is on its way after this many seconds without a new one, if the broker has answered a request in between."""
CONSUMER_STOP_TIMEOUT_SECONDS = MAX_CANCEL_DELAY_SECONDS + QUIET_PERIOD_SECONDS + ACK_LINGER_SECONDS + 2.0
"""The most seconds until a responsive broker knows that a stopped consumer is gone."""
MIN_UNSETTLED_FOR_ACK_BATCHING = 64
"""A consumer lets acknowledgements wait for each other while it has this many unsettled messages, and half of its
prefetch. A quorum queue writes each frame of acknowledgements to the disks of all its members, which costs as much as
delivering 50 messages."""
MAX_ACK_DELAY_SECONDS = 0.02
"""The most seconds that an acknowledgement waits for others."""
MAX_REDELIVERED_BYTES = 16 * 2**20
"""The most bytes of calls that are kept until their consumer is cancelled."""


@dataclass(slots=True, eq=False)
class _PendingCancel:
    """The messages that reach a consumer of calls after it was stopped."""

    deadline: float
    done: "asyncio.Future[None]"
    cancelled: bool = False
    """The cancellation was sent."""
    tags: set[int] = field(default_factory=set)
    message_ids: set[str] = field(default_factory=set)
    redelivered: list[AmqpDelivery] = field(default_factory=list)
    """Messages that came back after they were returned. No other consumer took them, so they would go round for
    ever."""
    redelivered_bytes: int = 0
    deferred_settlements: list[tuple[int, bool]] = field(default_factory=list)
    """(tag, requeue)"""


class ChannelConsumer:
    """One consumer on one channel. It ends with `channel.lost`, or with `cancelled` if the broker cancels it.

    `in_order`: the queue has a single active consumer. When RabbitMQ 3.10 or 4.0 sees a cancellation, it turns to the
    next consumer even if messages are unsettled. So this consumer is never cancelled. Once its messages are settled the
    channel closes, which returns the rest in order before the next consumer gets anything.

    A queue of calls: a call that is delivered a second time may have been started before, and is refused if that
    matters. But a quorum queue marks messages in the same way if they were on their way to a consumer that is being
    cancelled (RabbitMQ 3.10 and 4.0), and no client sees those. So this consumer is cancelled only when no message can
    be on its way: after a stop it settles nothing more until its prefetch is used up.

    A log: before 3.11 it sends a whole chunk even for a prefetch of one. So this consumer holds back the deliveries
    beyond the prefetch."""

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
        """When the last delivery came; at first, when the consumer began."""
        self._pending_cancel: _PendingCancel | None = None
        """Set between stop and cancellation."""
        self._has_late_deliveries = False
        self._is_stream = False
        self._buffered: deque[AmqpDelivery] = deque()
        """The deliveries of a log beyond the prefetch."""
        self._consuming = False
        self._ack_batcher = AckBatcher(connection, channel)
        self._outstanding = 0
        self._stopped = False
        self._ended = False
        """No more messages can come."""
        self._closing = False
        self.cancelled: asyncio.Future[None] = self._loop.create_future()
        channel.inner.add_on_cancel_callback(lambda _: self.on_queue_deleted())
        connection.on_deliver[channel.number] = self._on_content

    async def start(self, prefetch: int, offset: Offset | None) -> None:
        """Only a log has an `offset`. `stop` may be called meanwhile. Raises ChannelClosedError, TimeoutError."""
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
        """Take only the deliveries that are on their way. The channel closes once all are settled. If they were
        returned here, they would come back marked as redelivered, as if they might have started."""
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
        """After `stop`: wait for the cancellation, and until the queue knows the outcome of all settled messages."""
        if self._pending_cancel is not None:
            await asyncio.wait((self._pending_cancel.done, self.channel.closed), return_when=asyncio.FIRST_COMPLETED)
        if self.is_open:
            self._ack_batcher.flush()
            await asyncio.sleep(ACK_LINGER_SECONDS if self._has_late_deliveries else self._ack_batcher.close_delay)

    def _cancel_when_quiet(self, *, just_delivered: bool = False) -> None:
        """Cancel the consumer if no message is on its way. If that takes too long to find out, cancel it just after a
        message came: the next one goes to another consumer, because the queue serves them in turn."""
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
        else:  # the broker sends the messages of this channel before its answer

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
        elif not (self._stopped and self._in_order):  # such a message would come back behind the others
            self._ack_batcher.requeue(tag)
        if self._buffered:
            self._loop.call_soon(self._deliver_buffered)
        if self._ended:
            self._close_when_settled()

    def _on_content(self, tag: int, redelivered: bool, header: bytes, body: bytes, exchange: bytes, key: bytes) -> None:
        if self._stopped and (self._in_order or self._is_stream):
            return  # the queue gets it back when the channel closes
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
        """The queue was deleted. Settling its deliveries has no effect."""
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
    """Whether `user_id` can be trusted (see the module's docstring). `exchange` is that of the delivery, `header` the
    payload of its content header frame."""
    return exchange in _TRUSTED_EXCHANGES_ENCODED and not (
        b"x-death" in header and frames.has_headers(header) and _has_foreign_hop(queue, header)
    )


def _has_foreign_hop(queue: str, header: bytes) -> bool:
    """Whether the message has been in a queue, or was published to an exchange, that belongs to another service."""
    try:
        deaths = (read_properties(header).headers or {}).get("x-death")
    except DecodeError:  # an unreadable list proves nothing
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
    """Collects the acknowledgements of one channel. One frame (`multiple`) acknowledges all settled
    tags from the lowest up to the first gap; with quorum queues this more than doubles the speed. Tags beyond a gap get
    a frame each, so that one slow message does not hold up the others."""

    def __init__(self, connection: FastConnection, channel: Channel) -> None:
        self._connection = connection
        self._channel = channel
        self._settled_up_to = 0
        """All tags up to this one are settled."""
        self._settled: set[int] = set()
        """Settled tags above `_settled_up_to`; `_unsent` has the acknowledgements that are not sent yet."""
        self._unsent: list[int] = []
        self._flush_scheduled = False
        """Whether the next turn of the loop sends `_unsent`."""
        self._timer: asyncio.TimerHandle | None = None
        self._sent_at: deque[float] = deque(maxlen=COMMAND_WINDOW)
        """The event loop's time at each of the last frames."""

    @property
    def close_delay(self) -> float:
        """Seconds until the channel can close without losing acknowledgements that were flushed (see ACK_LINGER_SECONDS)."""
        if len(self._sent_at) < COMMAND_WINDOW:
            return 0.0
        return max(0.0, self._sent_at[0] + ACK_LINGER_SECONDS - asyncio.get_running_loop().time())

    def ack(self, tag: int, batch_size: int = 1) -> None:
        """Send in the next turn once `batch_size` acknowledgements are unsent, and after GATHER at the latest."""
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
    """`header` is the payload of a content header frame. Raises DecodeError: a broker passes on tables that pika cannot
    decode, such as one that is nested more than 32 deep."""
    try:
        return BasicProperties().decode(header[12:])
    except Exception as error:
        raise DecodeError(f"its properties cannot be read: {type(error).__name__}: {str(error)[:200]}") from error


def _fix_negative_timestamps(value: Any) -> Any:
    """Decode timestamps before 1970. Clients write them as signed numbers, and pika returns them as unsigned integers,
    which no other field type can make so large."""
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
