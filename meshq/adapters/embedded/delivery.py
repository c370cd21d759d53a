"""A message of the embedded broker: in its queue or log, and at its consumer.

Dead letters follow the rules of RabbitMQ's quorum queues. Nothing searches for cycles, because meshq declares none."""

import logging
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, NamedTuple, Protocol

import msgpack

from meshq.core.protocol.message import CONTENT_TYPE
from meshq.core.protocol.topology import Queue
from meshq.core.subscriptions.model import Offset
from meshq.interfaces import Delivery, Publication, QueueStats

log = logging.getLogger(__name__)
EXPIRED = "expired"
DELIVERY_LIMIT = "delivery_limit"


class DeadLetterTarget(NamedTuple):
    """Where a queue sends its dead letters."""

    exchange: str
    key: str | None
    """None: each message keeps its own key."""
    kept: bool
    """True for at-least-once: a dead letter that no queue takes waits for one instead of being dropped."""


class Death(NamedTuple):
    """One entry of `x-death`: a queue dead-lettered the message `times` times for this reason."""

    queue: str
    reason: str
    exchange: str
    """The exchange to which the message had been published, with `key`."""
    key: str
    at_ms: int
    """When this first happened, in mesh time."""
    expiration_ms: int | None
    """The message's original expiration, which dead-lettering removes."""
    times: int = 1


Deaths = tuple[Death, ...]
"""The deaths of one message, the latest first. Each pair of queue and reason appears once."""


def dead_letters(arguments: Mapping[str, str | int]) -> DeadLetterTarget | None:
    """None: the queue drops its dead letters."""
    if "x-dead-letter-exchange" not in arguments:
        return None
    key = arguments.get("x-dead-letter-routing-key")
    kept = arguments.get("x-dead-letter-strategy") == "at-least-once"
    return DeadLetterTarget(str(arguments["x-dead-letter-exchange"]), None if key is None else str(key), kept)


def died(before: Deaths, death: Death) -> Deaths:
    for earlier in before:
        if (earlier.queue, earlier.reason) == (death.queue, death.reason):
            again = earlier._replace(times=earlier.times + 1)
            return (again, *(other for other in before if other is not earlier))
    return (death, *before)


def table(deaths: Deaths) -> list[dict[str, Any]]:
    """The header `x-death`."""
    return [
        {
            "count": death.times,
            "reason": death.reason,
            "queue": death.queue,
            "time": datetime.fromtimestamp(death.at_ms // 1000, UTC),
            "exchange": death.exchange,
            "routing-keys": [death.key],
            **({} if death.expiration_ms is None else {"original-expiration": str(death.expiration_ms)}),
        }
        for death in deaths
    ]


def pack_deaths(deaths: Deaths) -> bytes | None:
    return msgpack.packb(deaths) if deaths else None


def unpack_deaths(packed: bytes | None) -> Deaths:
    return tuple(Death(*fields) for fields in msgpack.unpackb(packed)) if packed else ()


OVERHEAD = 512
"""The approximate bytes that a message takes besides its body."""


@dataclass(slots=True, eq=False)
class DiskBody:
    """A body in the store. Several messages may share it."""

    number: int
    size: int
    kept: bool
    """The body is also in memory, in the publications of its messages. Otherwise their publications have no body."""
    references: int = 0
    """The number of messages that share the body."""


@dataclass(slots=True, eq=False)
class QueuedMessage:
    """A message in one queue, until it is acknowledged, moved or dropped. Also a log record while it is being written
    or held by a reader."""

    seq: int
    """Grows in the order of arrival; in a log it is the record's number."""
    place: "QueueOrLog"
    publication: Publication
    user: str
    arrived: float
    """In monotonic time, like `expires`."""
    on_disk: DiskBody | None = None
    """None if the message is only in memory."""
    deaths: Deaths = ()
    deliveries: int = 0
    """How often the message was requeued after a delivery."""
    expires: float | None = field(init=False)
    size: int = field(init=False)

    def __post_init__(self) -> None:
        wait_ms, ttl_ms = self.publication.expiration_ms, self.place.ttl_ms
        if ttl_ms is not None and (wait_ms is None or ttl_ms < wait_ms):
            wait_ms = ttl_ms
        self.expires = None if wait_ms is None else self.arrived + wait_ms / 1000
        self.size = OVERHEAD + (len(self.publication.body) if self.on_disk is None else self.on_disk.size)


class EmbeddedDelivery:
    """`ports.Delivery`. It belongs to its holder until it is settled or the holder loses it."""

    content_type = CONTENT_TYPE
    encoded_properties = bytes(2)  # no flags: this broker has no native AMQP messages

    def __init__(self, entry: QueuedMessage, holder: "Holder", body: bytes) -> None:
        publication = entry.publication
        self.entry = entry
        self.holder: Holder | None = holder
        self.held: object = None
        self.body = body
        self.deliveries = entry.deliveries
        self.redelivered = entry.deliveries > 0
        self.message_id = publication.message_id
        self.reply_to = publication.reply_to
        self.priority = publication.priority
        self.user_id = entry.user
        self.queue = entry.place.spec.name

    @property
    def live(self) -> bool:
        return self.holder is not None

    def properties(self) -> dict[str, Any]:
        publication = self.entry.publication
        found: dict[str, Any] = {
            name: getattr(self, name) for name in ("message_id", "content_type", "reply_to", "user_id", "priority")
        }
        found["type"] = publication.kind
        found["expiration"] = None if publication.expiration_ms is None else str(publication.expiration_ms)
        found["headers"] = self.entry.place.headers(self) or None
        return {name: value for name, value in found.items() if value is not None and value != ""}

    def ack(self) -> None:
        holder, self.holder = self.holder, None
        if holder is not None:
            holder.settle(self, requeue=False)

    def requeue(self) -> None:
        holder, self.holder = self.holder, None
        if holder is not None:
            holder.settle(self, requeue=True)


@dataclass(slots=True, eq=False)
class Holder:
    """A consumer with its unsettled messages, at most `prefetch` at once."""

    prefetch: int
    on_delivery: Callable[[Delivery], None]
    offset: Offset = "next"
    """Where the consumer begins to read, if it consumes a log."""
    place: "QueueOrLog | None" = None
    """The queue or log that is consumed. None before it exists, and after the consumer has ended."""
    leaving: "QueueOrLog | None" = None
    """The consumer has ended, but other consumers wait until its messages are settled."""
    unsettled: dict[int, EmbeddedDelivery] = field(default_factory=dict)
    returned: list[QueuedMessage] = field(default_factory=list)
    """Messages requeued after the consumer ended. They go back together, to keep their order."""

    @property
    def room(self) -> int:
        """How many more messages the consumer may get."""
        return self.prefetch - len(self.unsettled) if self.leaving is None else 0

    def take(self, entry: QueuedMessage, body: bytes) -> None:
        delivery = EmbeddedDelivery(entry, self, body)
        self.unsettled[entry.seq] = delivery
        try:
            self.on_delivery(delivery)
        except Exception:
            # A faulty consumer must not hold up others. It may or may not have handled this message.
            log.exception(
                "the callback of a consumer of %s raised; the message stays unsettled",
                entry.place.spec.name,
            )

    def settle(self, delivery: EmbeddedDelivery, *, requeue: bool) -> None:
        entry = delivery.entry
        del self.unsettled[entry.seq]
        if not requeue:
            entry.place.done(entry)
        elif self.leaving is None:
            entry.place.put_back(entry)
        else:
            self.returned.append(entry)
        if not self.unsettled:
            self._leave()

    def lose(self) -> None:
        """Requeue all unsettled messages. Their deliveries can no longer be settled."""
        lost, self.unsettled = self.unsettled, {}
        for delivery in lost.values():
            delivery.holder = None
            delivery.entry.place.put_back(delivery.entry)
        self._leave()

    def _leave(self) -> None:
        if self.leaving is not None:
            place, self.leaving = self.leaving, None
            for entry in self.returned:
                place.put_back(entry)
            place.left(self)


RATE_WINDOW = 5
"""The number of whole seconds over which rates are averaged."""


class Hooks(Protocol):
    """The broker's interface for its queues and logs."""

    def now(self) -> float: ...
    def mesh_ms(self) -> int: ...
    def wake(self, place: "QueueOrLog") -> None:
        """Service this queue in the next turn of the loop: it may have something to deliver."""

    def arm(self, place: "QueueOrLog", when: float) -> None:
        """Service this queue at `when`, in monotonic time. This replaces an earlier request."""

    def read(self, entry: QueuedMessage) -> bytes | None:
        """The body of a message. None if it cannot be read now; the reason is logged."""

    def given_out(self, entry: QueuedMessage) -> None:
        """Record that a stored message is being delivered."""

    def gone(self, entry: QueuedMessage) -> None:
        """The message was acknowledged, or deleted with its queue."""

    def dead(self, entry: QueuedMessage, reason: str) -> None:
        """Dead-letter the message, for one of the reasons in `x-death`."""


class QueueOrLog(ABC):
    ttl_ms: int | None = None
    """The longest time that a message may wait here."""
    dead_letters: DeadLetterTarget | None = None
    is_log = False

    def __init__(self, spec: Queue, hooks: Hooks, now: float) -> None:
        self.spec = spec
        self.closed = False
        self.due = False
        """The next turn of the loop will service this queue."""
        self.armed: float | None = None
        """When the broker will next check this queue for expired messages."""
        self.coming = 0
        """Messages that are still being written."""
        self.leaving = 0
        """Dead letters that have not reached their next queue."""
        self._hooks = hooks
        self._arrivals = Rate(now)
        self._departures = Rate(now)

    @property
    def lasting(self) -> bool:
        """The queue and its durable messages outlive the process."""
        return self.spec.durable and not self.spec.exclusive

    @property
    def unused(self) -> bool:
        """The queue has no consumers and no messages, counting those that are still arriving or leaving."""
        figures = self.figures
        return not (self.coming or self.leaving or figures.ready or figures.in_flight or figures.consumers)

    @property
    def figures(self) -> QueueStats:
        return self.stats(self._hooks.now())

    @abstractmethod
    def put(self, entry: QueuedMessage, now: float) -> None: ...
    @abstractmethod
    def put_back(self, entry: QueuedMessage) -> None: ...
    @abstractmethod
    def done(self, entry: QueuedMessage) -> None: ...
    @abstractmethod
    def headers(self, delivery: EmbeddedDelivery) -> dict[str, Any]: ...
    @abstractmethod
    def attach(self, holder: Holder) -> None: ...
    @abstractmethod
    def detach(self, holder: Holder) -> None:
        """End the consumer. It can still settle its messages."""

    @abstractmethod
    def left(self, holder: Holder) -> None:
        """A consumer that was `leaving` has settled everything."""

    @abstractmethod
    def deliver(self, now: float, most: int) -> bool:
        """Deliver at most `most` messages. Returns whether there is more to deliver now."""

    @abstractmethod
    def expire(self, now: float) -> None:
        """Dead-letter expired messages."""

    @abstractmethod
    def close(self) -> None:
        """Delete the queue and its messages. It has no consumers."""

    @abstractmethod
    def stats(self, now: float) -> QueueStats: ...


class Rate:
    """Events per second, over the last RATE_WINDOW whole seconds."""

    __slots__ = ("_buckets", "_start")

    def __init__(self, now: float) -> None:
        self._start = int(now) + 1
        """The first whole second."""
        self._buckets: deque[list[int]] = deque(maxlen=RATE_WINDOW + 1)

    def count(self, now: float) -> None:
        second = int(now)
        if self._buckets and self._buckets[-1][0] == second:
            self._buckets[-1][1] += 1
        else:
            self._buckets.append([second, 1])

    def per_second(self, now: float) -> float | None:
        """None before the end of the first whole second."""
        end = int(now)
        begin = max(self._start, end - RATE_WINDOW)
        if begin >= end:
            return None
        return sum(n for second, n in self._buckets if begin <= second < end) / (end - begin)
