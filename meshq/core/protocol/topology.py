"""The exchanges, queues and bindings on the broker (docs/architecture.md, "The broker"). Only this module knows their
names and arguments. Both adapters declare them from here, and a test compares broker-config/definitions.json with
`shared_topology()`.

The arguments of a queue cannot be changed without deleting it. So all of them are explicit: another version of RabbitMQ
may have other defaults (the delivery limit is 20 since 4.0, and was unlimited before).

No queue here has a maximum length, but managed brokers set one by a policy. So each queue says what happens when it is
full: REFUSES or DROPS. These take precedence over a policy."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple, TypeVar
from zlib import crc32

from meshq.core.names import InvalidNameError, parse_topic

CALLS_EXCHANGE = "meshq.calls"
EVENTS_EXCHANGE = "meshq.events"
REPLIES_EXCHANGE = "meshq.replies"
DEAD_LETTER_EXCHANGE = "meshq.dead"
DELAY_EXCHANGE = "meshq.delay"
RETURN_EXCHANGE = "meshq.return"
LOST_QUEUE = "meshq.lost"
CONSUMER_TAG = "meshq"
"""The tag of every sidecar's consumer. Its channel has no other consumer."""

DELAY_LEVELS = 20
"""Level i waits 2^i seconds, so the longest delay is 2^20 - 1 s: 12 days and 3 hours."""
MAX_DELAY_SECONDS = 2**DELAY_LEVELS - 1

DELAY_QUEUES = tuple(f"{DELAY_EXCHANGE}.{level}" for level in range(DELAY_LEVELS))

PARTITIONS = 8
"""Queues for messages with ordering keys. Keys of one partition share a consumer, so at most this many instances work
at once."""

DELIVERY_LIMIT = 50
"""The delivery limit of work queues and subscriptions. Our own count in the message ends retries much sooner, but does
not see sidecars that crash with a message."""
UNLIMITED_DELIVERIES = 1_000_000

Arguments = tuple[tuple[str, str | int], ...]
"""Names and values, in a hashable form."""

OVERFLOW_REJECT_PUBLISH = ("x-overflow", "reject-publish")
"""For messages that must not be lost: a full queue takes no more, and the sender waits."""
OVERFLOW_DROP_HEAD = ("x-overflow", "drop-head")
"""For messages that have a deadline or whose answer nobody awaits, and for queues that would hold up others: a full
queue drops its oldest message."""


@dataclass(frozen=True, slots=True)
class ExchangeSpec:
    name: str
    kind: str = "topic"
    internal: bool = False
    arguments: Arguments = ()


@dataclass(frozen=True, slots=True)
class Queue:
    name: str
    arguments: Arguments
    durable: bool = True
    exclusive: bool = False


@dataclass(frozen=True, slots=True)
class Binding:
    source: str
    destination: str
    key: str
    to_exchange: bool = False


@dataclass(frozen=True, slots=True)
class Topology:
    exchanges: tuple[ExchangeSpec, ...] = ()
    queues: tuple[Queue, ...] = ()
    bindings: tuple[Binding, ...] = ()

    def __add__(self, other: "Topology") -> "Topology":
        return Topology(
            tuple(dict.fromkeys(self.exchanges + other.exchanges)),
            tuple(dict.fromkeys(self.queues + other.queues)),
            tuple(dict.fromkeys(self.bindings + other.bindings)),
        )


NAME_PREFIX = "meshq."


def call_queue(topic: str) -> str:
    return f"meshq.{topic}.call"


def dead_letter_queue(topic: str) -> str:
    return f"meshq.{topic}.dead"


def reply_queue(service: str, instance: str, epoch: str) -> str:
    return f"meshq.{service}.reply.{instance}.{epoch}"


def reply_routing_key(service: str, instance: str, epoch: str) -> str:
    """The routing key on the replies exchange, and the `reply_to` of waited calls."""
    return f"{service}.{instance}.{epoch}"


def reply_queue_from_key(reply_to: str) -> str:
    """The queue behind this `reply_routing_key`, for clients that reply through the default exchange."""
    return reply_queue(*reply_to.split("."))


def call_routing_key(topic: str) -> str:
    return f"{topic}.call"


def work_queue(topic: str) -> str:
    return f"meshq.{topic}.work"


def work_routing_key(topic: str) -> str:
    return f"{topic}.work"


def key_queue(topic: str, partition: int) -> str:
    return f"meshq.{topic}.key.{partition}"


def partition_routing_key(topic: str, partition: int) -> str:
    return f"{topic}.key.{partition}"


def results_queue(service: str) -> str:
    return f"meshq.{service}.results"


def results_routing_key(service: str) -> str:
    """The routing key on the replies exchange, and the `reply_to` of durable calls."""
    return f"{service}.results"


def subscription_queue(service: str, name: str, source: str) -> str:
    """The queue of a subscription, shared by all major versions of the service.

    `source` identifies the subscribed events (`Subscription.source`). The name has only its checksum, because a routing
    key of the delay exchange must hold the whole name within 255 bytes.
    """
    return f"meshq.{service}.on.{name}.{crc32(source.encode()):08x}"


def partition_queue(queue: str, partition: int) -> str:
    """One of the queues that replace the subscription queue `queue` in `ordered` mode."""
    return f"{queue}.k{partition}"


def version_queue(queue: str, major: int) -> str:
    """The queue for events that other major versions forward from the subscription queue `queue` to `major`."""
    return f"{queue}.v{major}"


def broadcast_queue(topic: str, name: str, instance: str) -> str:
    return f"meshq.{topic}.on.{name}.{instance}"


def event_routing_key(event_topic: str, partition: int = 0) -> str:
    """The routing key on the events exchange."""
    return f"{event_topic}.{partition}"


def log_queue(event_topic: str) -> str:
    return f"meshq.log.{event_topic}"


def get_partition(key: str) -> int:
    """The partition of an ordering key; 0 without one. Every process and version must agree, or order would be lost."""
    return crc32(key.encode()) % PARTITIONS if key else 0


def delay_routing_key(seconds: int, destination: str) -> str:
    """The routing key on the delay exchange that leads to `destination`, a queue name or `event.<event key>`, after
    `seconds`. Raises ValueError beyond MAX_DELAY_SECONDS."""
    if not 0 <= seconds <= MAX_DELAY_SECONDS:
        raise ValueError(f"a delay of {seconds} s is not between 0 and {MAX_DELAY_SECONDS} s")
    return f"{'.'.join(f'{seconds:0{DELAY_LEVELS}b}')}.{destination}"


def delayed_event_destination(event_key: str) -> str:
    """The destination of a delayed event."""
    return f"event.{event_key}"


def _quorum_queue(name: str, delivery_limit: int, *arguments: tuple[str, str | int]) -> Queue:
    return Queue(name, (("x-queue-type", "quorum"), ("x-delivery-limit", delivery_limit), *arguments))


def _at_least_once_dead_lettering(exchange: str) -> tuple[tuple[str, str | int], ...]:
    # At-least-once dead-lettering silently falls back to at-most-once without reject-publish.
    return (
        ("x-dead-letter-exchange", exchange),
        ("x-dead-letter-strategy", "at-least-once"),
        OVERFLOW_REJECT_PUBLISH,
    )


def _delay_exchange(level: int) -> str:
    return DELAY_EXCHANGE if level == DELAY_LEVELS - 1 else f"{DELAY_EXCHANGE}.{level}"


def _next_delay_exchange(level: int) -> str:
    return _delay_exchange(level - 1) if level else RETURN_EXCHANGE


def base_topology() -> Topology:
    """The exchanges for calls, replies and dead letters. Every client checks these first."""
    return Topology(tuple(ExchangeSpec(name) for name in (CALLS_EXCHANGE, REPLIES_EXCHANGE, DEAD_LETTER_EXCHANGE)))


def shared_topology() -> Topology:
    """The parts that the whole mesh shares: broker-config/definitions.json."""
    exchanges = [
        ExchangeSpec(name)
        for name in (CALLS_EXCHANGE, EVENTS_EXCHANGE, REPLIES_EXCHANGE, DEAD_LETTER_EXCHANGE, DELAY_EXCHANGE)
    ]
    exchanges += [ExchangeSpec(_delay_exchange(i), internal=True) for i in range(DELAY_LEVELS - 2, -1, -1)]
    exchanges.append(ExchangeSpec(RETURN_EXCHANGE, internal=True, arguments=(("alternate-exchange", LOST_QUEUE),)))
    exchanges.append(ExchangeSpec(LOST_QUEUE, kind="fanout", internal=True))
    queues = [_delay_queue(i) for i in range(DELAY_LEVELS - 1, -1, -1)]
    # If this queue refused messages, the delay levels would stop for everybody.
    queues.append(_quorum_queue(LOST_QUEUE, UNLIMITED_DELIVERIES, OVERFLOW_DROP_HEAD))
    return Topology(tuple(exchanges), tuple(queues), (*_delay_bindings(), Binding(LOST_QUEUE, LOST_QUEUE, "")))


def _delay_queue(level: int) -> Queue:
    ttl = ("x-message-ttl", 2**level * 1000)
    return _quorum_queue(
        DELAY_QUEUES[level], UNLIMITED_DELIVERIES, ttl, *_at_least_once_dead_lettering(_next_delay_exchange(level))
    )


def _delay_bindings() -> Iterator[Binding]:
    """A routing key for the delay levels has 20 bits of seconds, most significant first, each followed by a dot, and
    then the destination. Each level looks at its own bit: a 1 waits here, a 0 goes on at once."""
    for level in range(DELAY_LEVELS - 1, -1, -1):
        higher_bits = "*." * (DELAY_LEVELS - 1 - level)
        yield Binding(_delay_exchange(level), DELAY_QUEUES[level], f"{higher_bits}1.#")
        yield Binding(_delay_exchange(level), _next_delay_exchange(level), f"{higher_bits}0.#", to_exchange=True)


def dead_letter_topology(topic: str) -> Topology:
    """The dead letters of a topic. An app that only sends needs them too, for messages that the broker refuses for
    good."""
    queue = _quorum_queue(dead_letter_queue(topic), UNLIMITED_DELIVERIES, OVERFLOW_REJECT_PUBLISH)
    return Topology(queues=(queue,), bindings=(Binding(DEAD_LETTER_EXCHANGE, queue.name, queue.name),))


def call_topology(topic: str) -> Topology:
    """The queue of a service for waited calls."""
    # Waited calls go without confirms, so their senders would not hear of a refusal.
    queue = _quorum_queue(call_queue(topic), DELIVERY_LIMIT, OVERFLOW_DROP_HEAD)
    return Topology(queues=(queue,), bindings=(Binding(CALLS_EXCHANGE, queue.name, call_routing_key(topic)),))


def service_topology(topic: str, ordered: bool = False) -> Topology:
    """The queues of a service for calls, durable messages and dead letters. `ordered`: also for messages with a key."""
    topology = dead_letter_topology(topic)
    work, dead_letters = work_queue(topic), ("x-dead-letter-routing-key", dead_letter_queue(topic))
    topology += Topology(
        queues=(
            _quorum_queue(work, DELIVERY_LIMIT, *_at_least_once_dead_lettering(DEAD_LETTER_EXCHANGE), dead_letters),
        ),
        bindings=(Binding(CALLS_EXCHANGE, work, work_routing_key(topic)), _return_binding(work, work)),
    )
    for partition in range(PARTITIONS if ordered else 0):
        topology += _key_queue_topology(key_queue(topic, partition), partition_routing_key(topic, partition))
    return topology + call_topology(topic)  # last, so that the call queue's existence implies the others'


def _key_queue_topology(name: str, key: str) -> Topology:
    """One queue for messages with a key. Expired waited calls must end here as in the call queue, so the broker
    makes no dead letters of this queue; the sidecar does. Durable messages do not expire in it."""
    queue = _quorum_queue(name, UNLIMITED_DELIVERIES, OVERFLOW_REJECT_PUBLISH, SINGLE_ACTIVE_CONSUMER)
    return Topology(queues=(queue,), bindings=(Binding(CALLS_EXCHANGE, name, key), _return_binding(name, name)))


def results_topology(service: str) -> Topology:
    """The queue for results of this service's durable calls, whatever version made them."""
    queue = _quorum_queue(results_queue(service), UNLIMITED_DELIVERIES, OVERFLOW_REJECT_PUBLISH)
    binding = Binding(REPLIES_EXCHANGE, queue.name, results_routing_key(service))
    return Topology(queues=(queue,), bindings=(binding, _return_binding(queue.name, queue.name)))


SINGLE_ACTIVE_CONSUMER = ("x-single-active-consumer", True)


def _return_binding(queue: str, destination: str) -> Binding:
    """The binding out of the delay levels. Each bit of the key is a word, and the pattern counts them, so that no
    destination with a similar end matches."""
    return Binding(RETURN_EXCHANGE, queue, f"{'*.' * DELAY_LEVELS}{destination}")


def subscription_topology(
    queue: str, bindings: Sequence[Binding] = (), *, single_active_consumer: bool = False
) -> Topology:
    """A durable queue of a subscription, and the binding through which retries return to it.

    The broker dead-letters nothing from this queue, because dead-letter queues belong to major versions and this queue
    does not. The sidecar enforces DELIVERY_LIMIT instead.

    Args:
        bindings: The bindings through which new messages arrive.
        single: Whether the queue has a single active consumer.
    """
    spec = _quorum_queue(
        queue,
        UNLIMITED_DELIVERIES,
        OVERFLOW_REJECT_PUBLISH,
        *([SINGLE_ACTIVE_CONSUMER] if single_active_consumer else []),
    )
    return Topology(queues=(spec,), bindings=(*bindings, _return_binding(queue, queue)))


def broadcast_topology(topic: str, name: str, pattern: str, instance: str) -> Topology:
    """The queue ends with its connection. Retries come back to it; those still delayed when it ends go to LOST. DROPS,
    so that a slow instance does not hold up the others."""
    queue = Queue(broadcast_queue(topic, name, instance), (OVERFLOW_DROP_HEAD,), durable=False, exclusive=True)
    bindings = [*event_bindings(queue.name, pattern), _return_binding(queue.name, queue.name)]
    return Topology(queues=(queue,), bindings=tuple(bindings))


def event_bindings(queue: str, pattern: str, partition: int | str = "*") -> list[Binding]:
    """Bind `queue` to the events, immediate and delayed, whose topic matches `pattern`, such as `payments.*.v1`."""
    key = f"{pattern}.{partition}"
    return [Binding(EVENTS_EXCHANGE, queue, key), _return_binding(queue, delayed_event_destination(key))]


MAX_LOG_AGE = "7D"
MAX_LOG_BYTES = 2**30


def log_topology(event_topic: str) -> Topology:
    """The log of an event for replays: a stream, bounded by age and size."""
    arguments = (("x-queue-type", "stream"), ("x-max-age", MAX_LOG_AGE), ("x-max-length-bytes", MAX_LOG_BYTES))
    queue = Queue(log_queue(event_topic), arguments)
    return Topology(queues=(queue,), bindings=tuple(event_bindings(queue.name, event_topic)))


def reply_queue_topology(service: str, instance: str, epoch: str) -> Topology:
    """The queue for replies: classic, exclusive, and gone with its connection. It is nearly empty, because its
    consumer takes all messages at once."""
    queue = Queue(reply_queue(service, instance, epoch), (OVERFLOW_DROP_HEAD,), durable=False, exclusive=True)
    return Topology(
        queues=(queue,), bindings=(Binding(REPLIES_EXCHANGE, queue.name, reply_routing_key(service, instance, epoch)),)
    )


T = TypeVar("T")


class DesiredTopology:
    def __init__(self, initial: Topology) -> None:
        self._declared = [initial]
        self.combined = initial
        """The sum of all declarations."""

    def add(self, topology: Topology) -> None:
        if topology not in self._declared:
            self._declared.append(topology)
            self.combined += topology

    def remove(self, topology: Topology) -> Topology:
        """Returns the parts that no other declaration needs. Parts of an unknown declaration stay."""
        if topology in self._declared:
            self._declared.remove(topology)
            self.combined = sum(self._declared, Topology())
        return subtract(topology, self.combined)


def subtract(topology: Topology, excluded: Topology) -> Topology:
    """`some` without the parts of `excluded`."""
    return Topology(
        _difference(topology.exchanges, excluded.exchanges),
        _difference(topology.queues, excluded.queues),
        _difference(topology.bindings, excluded.bindings),
    )


def _difference(items: Sequence[T], excluded: Sequence[T]) -> tuple[T, ...]:
    excluded_set = set(excluded)
    return tuple(item for item in items if item not in excluded_set)


class Destination(NamedTuple):
    exchange: str
    key: str
    queue: str


def call_destination(topic: str, ordering_key: str) -> Destination:
    return _calls_exchange_destination(
        partition_routing_key(topic, get_partition(ordering_key)) if ordering_key else call_routing_key(topic)
    )


def work_destination(topic: str, ordering_key: str, delay: int = 0) -> Destination:
    """For a durable call, after `delay` seconds."""
    target = _calls_exchange_destination(
        partition_routing_key(topic, get_partition(ordering_key)) if ordering_key else work_routing_key(topic)
    )
    if delay:
        return Destination(DELAY_EXCHANGE, delay_routing_key(delay, target.queue), target.queue)
    return target


@lru_cache(maxsize=4096)  # an app sends to the same few again and again
def _calls_exchange_destination(key: str) -> Destination:
    return Destination(CALLS_EXCHANGE, key, NAME_PREFIX + key)


_TOPIC_QUEUE = re.compile(r"meshq\.(?P<topic>.+?\.v[0-9]+)\.(?P<rest>call|work|dead|key\.[0-9]+|on\..+)", re.ASCII)
_DELAY_KEY = re.compile(rf"(?:[01]\.){{{DELAY_LEVELS}}}(?P<destination>.+)", re.ASCII)
_SUBSCRIPTION_QUEUE = re.compile(
    r"(?P<base>meshq\.(?P<service>[a-z][a-z0-9-]*)\.on\.(?P<name>[a-z0-9-]+)\.[0-9a-f]{8})"
    r"(\.k(?P<partition>[0-7])|\.v(?P<major>[0-9]{1,9}|[12][0-9]{9}))?",
    re.ASCII,
)
_REPLY_KEY = re.compile(r"(?P<service>[a-z][a-z0-9-]*)\.([a-z0-9-]+\.[a-z0-9-]+|results)", re.ASCII)
_EVENT_KEY = re.compile(r".+\.v[0-9]+\.[0-9]+", re.ASCII)


class QueueName(NamedTuple):
    topic: str | None
    kind: str
    """call work key event results delay dead lost log reply"""


class SubscriptionQueue(NamedTuple):
    """The parts of the name of a durable subscription queue."""

    service: str
    name: str
    base: str
    """The name without the partition or the major version, as `subscription_queue` returns it."""
    partition: int | None
    major: int | None
    """Set for a version queue."""


def parse_subscription_queue(queue: str) -> SubscriptionQueue | None:
    """Return None for any other queue, including that of a `broadcast` subscription."""
    match = _SUBSCRIPTION_QUEUE.fullmatch(queue)
    if match is None:
        return None
    partition, major = (None if text is None else int(text) for text in match.group("partition", "major"))
    return SubscriptionQueue(match["service"], match["name"], match["base"], partition, major)


def parse_queue_name(queue: str) -> QueueName | None:
    """`meshq.orders.v2.call` -> (`orders.v2`, `call`); None for a queue that is not meshq's.

    The durable queues of a subscription have no topic: the route policy decides which major version consumes them.
    """
    if queue == LOST_QUEUE:
        return QueueName(None, "lost")
    if not queue.startswith(NAME_PREFIX):
        return None
    if queue.startswith(f"{DELAY_EXCHANGE}."):
        return QueueName(None, "delay")
    if queue.startswith("meshq.log."):
        return _validate_queue_name(queue.removeprefix("meshq.log."), "log")
    if _SUBSCRIPTION_QUEUE.fullmatch(queue):
        return QueueName(None, "event")
    match = _TOPIC_QUEUE.fullmatch(queue)
    if match is not None:
        kind = match["rest"].partition(".")[0]
        return _validate_queue_name(match["topic"], "event" if kind == "on" else kind)
    _, _, rest = queue.removeprefix(NAME_PREFIX).partition(".")
    if rest == "results":
        return QueueName(None, "results")
    return QueueName(None, "reply") if rest.startswith("reply.") else None


def _validate_queue_name(topic: str, kind: str) -> QueueName | None:
    """None for an invalid topic: a service may declare `meshq.<service>.<anything>`."""
    try:
        parse_topic(topic)
    except InvalidNameError:
        return None
    return QueueName(topic, kind)


def parse_results_service(queue: str) -> str | None:
    """`meshq.orders.results` -> `orders`; None for another kind of queue."""
    name = parse_queue_name(queue)
    if name is None or name.kind != "results":
        return None
    return queue.removeprefix(NAME_PREFIX).removesuffix(".results")


@lru_cache(maxsize=1024)  # the same few callers recur
def parse_reply_service(key: str) -> str:
    """The service that gets replies with this routing key: `orders.results`, `orders.<instance>.<epoch>`; "" for an
    invalid key."""
    match = _REPLY_KEY.fullmatch(key)
    return "" if match is None else match["service"]


def parse_partition(queue: str) -> int | None:
    """`meshq.orders.v2.key.5` -> 5; None for another kind of queue."""
    name = parse_queue_name(queue)
    return int(queue.rpartition(".")[2]) if name is not None and name.kind == "key" else None


def is_partition_queue(queue: str) -> bool:
    """Whether the queue has messages that are ordered by key."""
    parsed = parse_subscription_queue(queue)
    return (parse_partition(queue) if parsed is None else parsed.partition) is not None


def is_call_queue(queue: str) -> bool:
    """Whether the queue is for waited calls."""
    name = parse_queue_name(queue)
    return name is not None and name.kind == "call"


def parse_subscription_name(queue: str) -> tuple[str, str] | None:
    """The service and the name of a queue's subscription, in any mode; None for another kind of queue."""
    if (parsed := parse_subscription_queue(queue)) is not None:
        return parsed.service, parsed.name
    if not is_broadcast_queue(queue):
        return None
    _, service, _, _, name, *_ = queue.split(".")
    return service, name


def is_broadcast_queue(queue: str) -> bool:
    """Whether a `broadcast` subscription has this queue for one instance:
    `meshq.orders.v2.on.audit.orders-7d9f-k3m2qa`."""
    name = parse_queue_name(queue)
    return name is not None and name.topic is not None and name.kind == "event" and queue.count(".") == 5


def parse_delay_destination(key: str) -> str | None:
    """The destination in a routing key of the delay exchange: a queue or `event.<event key>`; None for other keys."""
    match = _DELAY_KEY.fullmatch(key)
    return None if match is None else match["destination"]


def resolve_destination(key: str) -> str:
    """The destination of a message with this routing key: a queue or `event.<event key>`."""
    if delayed := parse_delay_destination(key):
        return delayed
    return delayed_event_destination(key) if _EVENT_KEY.fullmatch(key) else f"{NAME_PREFIX}{key}"


def delayed_event_topic(destination: str) -> str | None:
    """`event.payments.settled.v1.0` -> `payments.settled.v1`; None for a queue."""
    if not destination.startswith("event."):
        return None
    return destination.removeprefix("event.").rpartition(".")[0] or None
