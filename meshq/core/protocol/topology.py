"""The names and declarations of meshq's exchanges, queues and bindings (docs/architecture.md, "The broker").

Both broker adapters declare them from here, and a test compares broker-config/definitions.json with
`shared_topology()`.

A queue's arguments cannot be changed without deleting the queue. So all arguments are explicit, because defaults differ
between RabbitMQ versions (the delivery limit is 20 since 4.0, and was unlimited before).

No queue here has a maximum length, but managed brokers set one by policy. So each queue declares its overflow
behaviour, `OVERFLOW_REJECT_PUBLISH` or `OVERFLOW_DROP_HEAD`, which takes precedence over a policy.
"""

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
"""The consumer tag of every sidecar consumer. It can be constant because each consumer has its own channel."""

DELAY_LEVELS = 20
"""Level i waits 2^i seconds, so the longest delay is 2^20 - 1 s: 12 days and 3 hours."""
MAX_DELAY_SECONDS = 2**DELAY_LEVELS - 1

DELAY_QUEUES = tuple(f"{DELAY_EXCHANGE}.{level}" for level in range(DELAY_LEVELS))

PARTITIONS = 8
"""The number of queues for messages with an ordering key.

Each partition has one active consumer, so at most this many instances handle such messages concurrently.
"""

DELIVERY_LIMIT = 50
"""The delivery limit of work queues and subscriptions.

The attempt counter in the message ends retries much sooner, but it does not count sidecars that crash while holding the
message.
"""
UNLIMITED_DELIVERIES = 1_000_000

Arguments = tuple[tuple[str, str | int], ...]
"""Names and values, in a hashable form."""

OVERFLOW_REJECT_PUBLISH = ("x-overflow", "reject-publish")
"""For messages that must not be lost: a full queue rejects new messages, and the publisher retries."""
OVERFLOW_DROP_HEAD = ("x-overflow", "drop-head")
"""A full queue drops its oldest message.

For messages that have a deadline or whose reply is not awaited, and for queues that would otherwise block others.
"""


@dataclass(frozen=True, slots=True)
class ExchangeSpec:
    """The declaration of an exchange."""

    name: str
    kind: str = "topic"
    internal: bool = False
    arguments: Arguments = ()


@dataclass(frozen=True, slots=True)
class Queue:
    """The declaration of a queue."""

    name: str
    arguments: Arguments
    durable: bool = True
    exclusive: bool = False


@dataclass(frozen=True, slots=True)
class Binding:
    """A binding from the exchange `source` to a queue or, if `to_exchange` is set, to another exchange."""

    source: str
    destination: str
    key: str
    to_exchange: bool = False


@dataclass(frozen=True, slots=True)
class Topology:
    """A set of exchanges, queues and bindings to declare. `+` forms the union and preserves the order."""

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
    """Return an instance's routing key on the replies exchange, which is the `reply_to` of its request-reply calls."""
    return f"{service}.{instance}.{epoch}"


def reply_queue_from_key(reply_to: str) -> str:
    """Return the queue for a `reply_routing_key`, for clients that reply through the default exchange."""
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
    """Return a service's routing key on the replies exchange, which is the `reply_to` of its durable calls."""
    return f"{service}.results"


def subscription_queue(service: str, name: str, source: str) -> str:
    """Return the queue of a subscription, which all major versions of the service share.

    `source` identifies the subscribed events (`Subscription.source`). The name contains only its checksum, because the
    whole name must fit in a 255-byte routing key of the delay exchange.
    """
    return f"meshq.{service}.on.{name}.{crc32(source.encode()):08x}"


def partition_queue(queue: str, partition: int) -> str:
    """Return one of the queues that replace the subscription queue `queue` in `ordered` mode."""
    return f"{queue}.k{partition}"


def version_queue(queue: str, major: int) -> str:
    """Return the queue for events that other major versions forward from the subscription queue to `major`."""
    return f"{queue}.v{major}"


def broadcast_queue(topic: str, name: str, instance: str) -> str:
    return f"meshq.{topic}.on.{name}.{instance}"


def event_routing_key(event_topic: str, partition: int = 0) -> str:
    """Return the routing key on the events exchange."""
    return f"{event_topic}.{partition}"


def log_queue(event_topic: str) -> str:
    return f"meshq.log.{event_topic}"


def get_partition(key: str) -> int:
    """Return the partition of an ordering key, or 0 for no key.

    All processes and releases must compute the same result, or message order would be lost.
    """
    return crc32(key.encode()) % PARTITIONS if key else 0


def delay_routing_key(seconds: int, destination: str) -> str:
    """Return the routing key on the delay exchange that delivers to `destination` after `seconds`.

    `destination` is a queue name or `event.<event key>`.

    Raises:
        ValueError: The delay is negative or exceeds `MAX_DELAY_SECONDS`.
    """
    if not 0 <= seconds <= MAX_DELAY_SECONDS:
        raise ValueError(f"a delay of {seconds} s is not between 0 and {MAX_DELAY_SECONDS} s")
    return f"{'.'.join(f'{seconds:0{DELAY_LEVELS}b}')}.{destination}"


def delayed_event_destination(event_key: str) -> str:
    """Return the `destination` of `delay_routing_key` for an event."""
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
    """Return the exchanges for calls, replies and dead letters, which every client checks first."""
    return Topology(tuple(ExchangeSpec(name) for name in (CALLS_EXCHANGE, REPLIES_EXCHANGE, DEAD_LETTER_EXCHANGE)))


def shared_topology() -> Topology:
    """Return the topology that the whole mesh shares, as in broker-config/definitions.json."""
    exchanges = [
        ExchangeSpec(name)
        for name in (CALLS_EXCHANGE, EVENTS_EXCHANGE, REPLIES_EXCHANGE, DEAD_LETTER_EXCHANGE, DELAY_EXCHANGE)
    ]
    exchanges += [ExchangeSpec(_delay_exchange(i), internal=True) for i in range(DELAY_LEVELS - 2, -1, -1)]
    exchanges.append(ExchangeSpec(RETURN_EXCHANGE, internal=True, arguments=(("alternate-exchange", LOST_QUEUE),)))
    exchanges.append(ExchangeSpec(LOST_QUEUE, kind="fanout", internal=True))
    queues = [_delay_queue(i) for i in range(DELAY_LEVELS - 1, -1, -1)]
    # If this queue rejected messages, the delay queues would stall for all services.
    queues.append(_quorum_queue(LOST_QUEUE, UNLIMITED_DELIVERIES, OVERFLOW_DROP_HEAD))
    return Topology(tuple(exchanges), tuple(queues), (*_delay_bindings(), Binding(LOST_QUEUE, LOST_QUEUE, "")))


def _delay_queue(level: int) -> Queue:
    ttl = ("x-message-ttl", 2**level * 1000)
    return _quorum_queue(
        DELAY_QUEUES[level], UNLIMITED_DELIVERIES, ttl, *_at_least_once_dead_lettering(_next_delay_exchange(level))
    )


def _delay_bindings() -> Iterator[Binding]:
    """Yield the bindings that route a message through the delay levels.

    The routing key is the delay in seconds as 20 dot-separated bits, most significant first, followed by the
    destination. Each level tests its own bit: on 1 the message waits in that level's queue, and on 0 it passes straight
    to the next level.
    """
    for level in range(DELAY_LEVELS - 1, -1, -1):
        higher_bits = "*." * (DELAY_LEVELS - 1 - level)
        yield Binding(_delay_exchange(level), DELAY_QUEUES[level], f"{higher_bits}1.#")
        yield Binding(_delay_exchange(level), _next_delay_exchange(level), f"{higher_bits}0.#", to_exchange=True)


def dead_letter_topology(topic: str) -> Topology:
    """Return a topic's dead-letter queue.

    An app that only sends needs one too, for messages that the broker permanently rejects.
    """
    queue = _quorum_queue(dead_letter_queue(topic), UNLIMITED_DELIVERIES, OVERFLOW_REJECT_PUBLISH)
    return Topology(queues=(queue,), bindings=(Binding(DEAD_LETTER_EXCHANGE, queue.name, queue.name),))


def call_topology(topic: str) -> Topology:
    """Return a topic's queue for request-reply calls."""
    # Request-reply calls are published without confirms, so their senders would not notice a rejection.
    queue = _quorum_queue(call_queue(topic), DELIVERY_LIMIT, OVERFLOW_DROP_HEAD)
    return Topology(queues=(queue,), bindings=(Binding(CALLS_EXCHANGE, queue.name, call_routing_key(topic)),))


def service_topology(topic: str, ordered: bool = False) -> Topology:
    """Return a topic's queues for request-reply calls, durable messages and dead letters.

    If `ordered` is set, the partition queues for messages with an ordering key are included.
    """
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
    """Return one partition queue for messages with an ordering key.

    The queue has no dead-letter exchange, because expired request-reply calls must be discarded as in the call queue.
    The sidecar dead-letters failed messages itself. Durable messages do not expire in this queue.
    """
    queue = _quorum_queue(name, UNLIMITED_DELIVERIES, OVERFLOW_REJECT_PUBLISH, SINGLE_ACTIVE_CONSUMER)
    return Topology(queues=(queue,), bindings=(Binding(CALLS_EXCHANGE, name, key), _return_binding(name, name)))


def results_topology(service: str) -> Topology:
    """Return the queue for the results of a service's durable calls, shared by all its versions."""
    queue = _quorum_queue(results_queue(service), UNLIMITED_DELIVERIES, OVERFLOW_REJECT_PUBLISH)
    binding = Binding(REPLIES_EXCHANGE, queue.name, results_routing_key(service))
    return Topology(queues=(queue,), bindings=(binding, _return_binding(queue.name, queue.name)))


SINGLE_ACTIVE_CONSUMER = ("x-single-active-consumer", True)


def _return_binding(queue: str, destination: str) -> Binding:
    """Return the binding that delivers a message to `queue` after its delay.

    The pattern has one `*` per delay bit instead of `#`, so that another destination with the same suffix cannot match.
    """
    return Binding(RETURN_EXCHANGE, queue, f"{'*.' * DELAY_LEVELS}{destination}")


def subscription_topology(
    queue: str, bindings: Sequence[Binding] = (), *, single_active_consumer: bool = False
) -> Topology:
    """Return a durable subscription queue, and the binding through which retries return to it.

    The broker dead-letters nothing from this queue, because dead-letter queues belong to major versions and this queue
    does not. The sidecar enforces `DELIVERY_LIMIT` instead.

    Args:
        queue: The queue name.
        bindings: The bindings through which new messages arrive.
        single_active_consumer: Whether the queue has a single active consumer.
    """
    spec = _quorum_queue(
        queue,
        UNLIMITED_DELIVERIES,
        OVERFLOW_REJECT_PUBLISH,
        *([SINGLE_ACTIVE_CONSUMER] if single_active_consumer else []),
    )
    return Topology(queues=(spec,), bindings=(*bindings, _return_binding(queue, queue)))


def broadcast_topology(topic: str, name: str, pattern: str, instance: str) -> Topology:
    """Return one instance's exclusive queue for a `broadcast` subscription.

    The queue is deleted when its connection closes, and retries that are still delayed then go to `LOST_QUEUE`. A full
    queue drops its oldest message, so that a slow instance does not block the others.
    """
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
    """Return the event log used for replays: a stream that is bounded by age and size."""
    arguments = (("x-queue-type", "stream"), ("x-max-age", MAX_LOG_AGE), ("x-max-length-bytes", MAX_LOG_BYTES))
    queue = Queue(log_queue(event_topic), arguments)
    return Topology(queues=(queue,), bindings=tuple(event_bindings(queue.name, event_topic)))


def reply_queue_topology(service: str, instance: str, epoch: str) -> Topology:
    """Return an instance's reply queue: an exclusive classic queue that is deleted when its connection closes.

    It stays nearly empty, because its consumer receives all messages immediately.
    """
    queue = Queue(reply_queue(service, instance, epoch), (OVERFLOW_DROP_HEAD,), durable=False, exclusive=True)
    return Topology(
        queues=(queue,), bindings=(Binding(REPLIES_EXCHANGE, queue.name, reply_routing_key(service, instance, epoch)),)
    )


T = TypeVar("T")


class DesiredTopology:
    """The topologies that a client currently needs declared."""

    def __init__(self, initial: Topology) -> None:
        self._declared = [initial]
        self.combined = initial
        """The union of all added topologies."""

    def add(self, topology: Topology) -> None:
        if topology not in self._declared:
            self._declared.append(topology)
            self.combined += topology

    def remove(self, topology: Topology) -> Topology:
        """Remove a topology, and return its parts that no remaining topology needs."""
        if topology in self._declared:
            self._declared.remove(topology)
            self.combined = sum(self._declared, Topology())
        return subtract(topology, self.combined)


def subtract(topology: Topology, excluded: Topology) -> Topology:
    """Return `topology` without the parts of `excluded`."""
    return Topology(
        _difference(topology.exchanges, excluded.exchanges),
        _difference(topology.queues, excluded.queues),
        _difference(topology.bindings, excluded.bindings),
    )


def _difference(items: Sequence[T], excluded: Sequence[T]) -> tuple[T, ...]:
    excluded_set = set(excluded)
    return tuple(item for item in items if item not in excluded_set)


class Destination(NamedTuple):
    """The exchange and routing key to publish to, and the queue that the message will reach."""

    exchange: str
    key: str
    queue: str


def call_destination(topic: str, ordering_key: str) -> Destination:
    """Return the destination of a request-reply call. `ordering_key` may be ""."""
    return _calls_exchange_destination(
        partition_routing_key(topic, get_partition(ordering_key)) if ordering_key else call_routing_key(topic)
    )


def work_destination(topic: str, ordering_key: str, delay: int = 0) -> Destination:
    """Return the destination of a durable call that is delivered after `delay` seconds."""
    target = _calls_exchange_destination(
        partition_routing_key(topic, get_partition(ordering_key)) if ordering_key else work_routing_key(topic)
    )
    if delay:
        return Destination(DELAY_EXCHANGE, delay_routing_key(delay, target.queue), target.queue)
    return target


@lru_cache(maxsize=4096)  # an app sends to the same few keys repeatedly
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
    """The topic and kind of a meshq queue. `topic` is None for a queue that belongs to no single topic."""

    topic: str | None
    kind: str
    """One of call, work, key, event, results, delay, dead, lost, log and reply."""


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
    """Parse the name of a durable subscription queue. Return None for other queues, including `broadcast` ones."""
    match = _SUBSCRIPTION_QUEUE.fullmatch(queue)
    if match is None:
        return None
    partition, major = (None if text is None else int(text) for text in match.group("partition", "major"))
    return SubscriptionQueue(match["service"], match["name"], match["base"], partition, major)


def parse_queue_name(queue: str) -> QueueName | None:
    """Parse a name such as `meshq.orders.v2.call` into topic and kind. Return None if it is not a meshq queue.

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
    """Return None if the topic is invalid, which can happen because a service may declare `meshq.<service>.*`."""
    try:
        parse_topic(topic)
    except InvalidNameError:
        return None
    return QueueName(topic, kind)


def parse_results_service(queue: str) -> str | None:
    """Return the service of a results queue (`orders` for `meshq.orders.results`), or None for other queues."""
    name = parse_queue_name(queue)
    if name is None or name.kind != "results":
        return None
    return queue.removeprefix(NAME_PREFIX).removesuffix(".results")


@lru_cache(maxsize=1024)  # the same few callers recur
def parse_reply_service(key: str) -> str:
    """Return the service that receives replies with this routing key, or "" if the key is invalid.

    Valid keys are `<service>.results` and `<service>.<instance>.<epoch>`.
    """
    match = _REPLY_KEY.fullmatch(key)
    return "" if match is None else match["service"]


def parse_partition(queue: str) -> int | None:
    """Return the partition of a key queue (5 for `meshq.orders.v2.key.5`), or None for other queues."""
    name = parse_queue_name(queue)
    return int(queue.rpartition(".")[2]) if name is not None and name.kind == "key" else None


def is_partition_queue(queue: str) -> bool:
    """Return whether the queue holds messages that are ordered by key."""
    parsed = parse_subscription_queue(queue)
    return (parse_partition(queue) if parsed is None else parsed.partition) is not None


def is_call_queue(queue: str) -> bool:
    """Return whether the queue is for request-reply calls."""
    name = parse_queue_name(queue)
    return name is not None and name.kind == "call"


def parse_subscription_name(queue: str) -> tuple[str, str] | None:
    """Return the service and subscription name of a subscription queue in any mode, or None for other queues."""
    if (parsed := parse_subscription_queue(queue)) is not None:
        return parsed.service, parsed.name
    if not is_broadcast_queue(queue):
        return None
    _, service, _, _, name, *_ = queue.split(".")
    return service, name


def is_broadcast_queue(queue: str) -> bool:
    """Return whether this is an instance's `broadcast` queue, such as `meshq.orders.v2.on.audit.<instance>`."""
    name = parse_queue_name(queue)
    return name is not None and name.topic is not None and name.kind == "event" and queue.count(".") == 5


def parse_delay_destination(key: str) -> str | None:
    """Return the destination in a delay routing key (a queue or `event.<event key>`), or None for other keys."""
    match = _DELAY_KEY.fullmatch(key)
    return None if match is None else match["destination"]


def resolve_destination(key: str) -> str:
    """Return the destination of a message with this routing key: a queue name or `event.<event key>`."""
    if delayed := parse_delay_destination(key):
        return delayed
    return delayed_event_destination(key) if _EVENT_KEY.fullmatch(key) else f"{NAME_PREFIX}{key}"


def delayed_event_topic(destination: str) -> str | None:
    """Return the topic in a destination such as `event.payments.settled.v1.0`, or None if it is a queue."""
    if not destination.startswith("event."):
        return None
    return destination.removeprefix("event.").rpartition(".")[0] or None
