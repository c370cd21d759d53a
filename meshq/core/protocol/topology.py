"""The exchanges, queues and bindings on the broker (docs/architecture.md, "The broker"). Only this module knows their
names and arguments. Both adapters declare them from here, and a test compares broker-config/definitions.json with
`shared()`.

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

from meshq.core.names import BadName, parse_topic

CALLS = "meshq.calls"
EVENTS = "meshq.events"
REPLIES = "meshq.replies"
DEAD = "meshq.dead"
DELAY = "meshq.delay"
RETURN = "meshq.return"
LOST = "meshq.lost"
CONSUMER = "meshq"
"""The tag of every sidecar's consumer. Its channel has no other consumer."""

DELAY_LEVELS = 20
"""Level i waits 2^i seconds, so the longest delay is 2^20 - 1 s: 12 days and 3 hours."""
MAX_DELAY_SECONDS = 2**DELAY_LEVELS - 1

DELAY_QUEUES = tuple(f"{DELAY}.{level}" for level in range(DELAY_LEVELS))

PARTITIONS = 8
"""Queues for messages with ordering keys. Keys of one partition share a consumer, so at most this many instances work
at once."""

BACKSTOP_DELIVERIES = 50
"""The delivery limit of work queues and subscriptions. Our own count in the message ends retries much sooner, but does
not see sidecars that crash with a message."""
UNLIMITED_DELIVERIES = 1_000_000

Arguments = tuple[tuple[str, str | int], ...]
"""Names and values, in a hashable form."""

REFUSES = ("x-overflow", "reject-publish")
"""For messages that must not be lost: a full queue takes no more, and the sender waits."""
DROPS = ("x-overflow", "drop-head")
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


PREFIX = "meshq."


def call_queue(topic: str) -> str:
    return f"meshq.{topic}.call"


def dead_queue(topic: str) -> str:
    return f"meshq.{topic}.dead"


def reply_queue(service: str, instance: str, epoch: str) -> str:
    return f"meshq.{service}.reply.{instance}.{epoch}"


def reply_key(service: str, instance: str, epoch: str) -> str:
    """The routing key on the replies exchange, and the `reply_to` of waited calls."""
    return f"{service}.{instance}.{epoch}"


def answer_queue(reply_to: str) -> str:
    """The queue behind this `reply_key`, for clients that reply through the default exchange."""
    return reply_queue(*reply_to.split("."))


def call_key(topic: str) -> str:
    return f"{topic}.call"


def work_queue(topic: str) -> str:
    return f"meshq.{topic}.work"


def work_key(topic: str) -> str:
    return f"{topic}.work"


def key_queue(topic: str, partition: int) -> str:
    return f"meshq.{topic}.key.{partition}"


def key_key(topic: str, partition: int) -> str:
    return f"{topic}.key.{partition}"


def results_queue(service: str) -> str:
    return f"meshq.{service}.results"


def results_key(service: str) -> str:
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


def event_key(event_topic: str, partition: int = 0) -> str:
    """The routing key on the events exchange."""
    return f"{event_topic}.{partition}"


def log_queue(event_topic: str) -> str:
    return f"meshq.log.{event_topic}"


def partition_of(key: str) -> int:
    """The partition of an ordering key; 0 without one. Every process and version must agree, or order would be lost."""
    return crc32(key.encode()) % PARTITIONS if key else 0


def delay_key(seconds: int, destination: str) -> str:
    """The routing key on the delay exchange that leads to `destination`, a queue name or `event.<event key>`, after
    `seconds`. Raises ValueError beyond MAX_DELAY_SECONDS."""
    if not 0 <= seconds <= MAX_DELAY_SECONDS:
        raise ValueError(f"a delay of {seconds} s is not between 0 and {MAX_DELAY_SECONDS} s")
    return f"{'.'.join(f'{seconds:0{DELAY_LEVELS}b}')}.{destination}"


def delayed_event(event_key: str) -> str:
    """The destination of a delayed event."""
    return f"event.{event_key}"


def _quorum(name: str, delivery_limit: int, *more: tuple[str, str | int]) -> Queue:
    return Queue(name, (("x-queue-type", "quorum"), ("x-delivery-limit", delivery_limit), *more))


def _lossless_dead_letters(exchange: str) -> tuple[tuple[str, str | int], ...]:
    # At-least-once dead-lettering silently falls back to at-most-once without reject-publish.
    return (
        ("x-dead-letter-exchange", exchange),
        ("x-dead-letter-strategy", "at-least-once"),
        REFUSES,
    )


def _delay_exchange(level: int) -> str:
    return DELAY if level == DELAY_LEVELS - 1 else f"{DELAY}.{level}"


def _below(level: int) -> str:
    return _delay_exchange(level - 1) if level else RETURN


def base() -> Topology:
    """The exchanges for calls, replies and dead letters. Every client checks these first."""
    return Topology(tuple(ExchangeSpec(name) for name in (CALLS, REPLIES, DEAD)))


def shared() -> Topology:
    """The parts that the whole mesh shares: broker-config/definitions.json."""
    exchanges = [ExchangeSpec(name) for name in (CALLS, EVENTS, REPLIES, DEAD, DELAY)]
    exchanges += [ExchangeSpec(_delay_exchange(i), internal=True) for i in range(DELAY_LEVELS - 2, -1, -1)]
    exchanges.append(ExchangeSpec(RETURN, internal=True, arguments=(("alternate-exchange", LOST),)))
    exchanges.append(ExchangeSpec(LOST, kind="fanout", internal=True))
    queues = [_delay_queue(i) for i in range(DELAY_LEVELS - 1, -1, -1)]
    # If this queue refused messages, the delay levels would stop for everybody.
    queues.append(_quorum(LOST, UNLIMITED_DELIVERIES, DROPS))
    return Topology(tuple(exchanges), tuple(queues), (*_ladder(), Binding(LOST, LOST, "")))


def _delay_queue(level: int) -> Queue:
    ttl = ("x-message-ttl", 2**level * 1000)
    return _quorum(DELAY_QUEUES[level], UNLIMITED_DELIVERIES, ttl, *_lossless_dead_letters(_below(level)))


def _ladder() -> Iterator[Binding]:
    """A routing key for the delay levels has 20 bits of seconds, most significant first, each followed by a dot, and
    then the destination. Each level looks at its own bit: a 1 waits here, a 0 goes on at once."""
    for level in range(DELAY_LEVELS - 1, -1, -1):
        seen = "*." * (DELAY_LEVELS - 1 - level)
        yield Binding(_delay_exchange(level), DELAY_QUEUES[level], f"{seen}1.#")
        yield Binding(_delay_exchange(level), _below(level), f"{seen}0.#", to_exchange=True)


def dead(topic: str) -> Topology:
    """The dead letters of a topic. An app that only sends needs them too, for messages that the broker refuses for
    good."""
    queue = _quorum(dead_queue(topic), UNLIMITED_DELIVERIES, REFUSES)
    return Topology(queues=(queue,), bindings=(Binding(DEAD, queue.name, queue.name),))


def calls(topic: str) -> Topology:
    """The queue of a service for waited calls."""
    # Waited calls go without confirms, so their senders would not hear of a refusal.
    queue = _quorum(call_queue(topic), BACKSTOP_DELIVERIES, DROPS)
    return Topology(queues=(queue,), bindings=(Binding(CALLS, queue.name, call_key(topic)),))


def service(topic: str, ordered: bool = False) -> Topology:
    """The queues of a service for calls, durable messages and dead letters. `ordered`: also for messages with a key."""
    found = dead(topic)
    work, dead_letters = work_queue(topic), ("x-dead-letter-routing-key", dead_queue(topic))
    found += Topology(
        queues=(_quorum(work, BACKSTOP_DELIVERIES, *_lossless_dead_letters(DEAD), dead_letters),),
        bindings=(Binding(CALLS, work, work_key(topic)), _way_back(work, work)),
    )
    for p in range(PARTITIONS if ordered else 0):
        found += _keyed(key_queue(topic, p), key_key(topic, p))
    return found + calls(topic)  # last, so that the call queue's existence implies the others'


def _keyed(name: str, key: str) -> Topology:
    """One queue for messages with a key. Expired waited calls must end here as in the call queue, so the broker
    makes no dead letters of this queue; the sidecar does. Durable messages do not expire in it."""
    queue = _quorum(name, UNLIMITED_DELIVERIES, REFUSES, ONE_AT_A_TIME)
    return Topology(queues=(queue,), bindings=(Binding(CALLS, name, key), _way_back(name, name)))


def results(service: str) -> Topology:
    """The queue for results of this service's durable calls, whatever version made them."""
    queue = _quorum(results_queue(service), UNLIMITED_DELIVERIES, REFUSES)
    binding = Binding(REPLIES, queue.name, results_key(service))
    return Topology(queues=(queue,), bindings=(binding, _way_back(queue.name, queue.name)))


ONE_AT_A_TIME = ("x-single-active-consumer", True)


def _way_back(queue: str, destination: str) -> Binding:
    """The binding out of the delay levels. Each bit of the key is a word, and the pattern counts them, so that no
    destination with a similar end matches."""
    return Binding(RETURN, queue, f"{'*.' * DELAY_LEVELS}{destination}")


def subscription(queue: str, bindings: Sequence[Binding] = (), *, single: bool = False) -> Topology:
    """A durable queue of a subscription, and the binding through which retries return to it.

    The broker dead-letters nothing from this queue, because dead-letter queues belong to major versions and this queue
    does not. The sidecar enforces BACKSTOP_DELIVERIES instead.

    Args:
        bindings: The bindings through which new messages arrive.
        single: Whether the queue has a single active consumer.
    """
    spec = _quorum(queue, UNLIMITED_DELIVERIES, REFUSES, *([ONE_AT_A_TIME] if single else []))
    return Topology(queues=(spec,), bindings=(*bindings, _way_back(queue, queue)))


def broadcast_subscription(topic: str, name: str, pattern: str, instance: str) -> Topology:
    """The queue ends with its connection. Retries come back to it; those still delayed when it ends go to LOST. DROPS,
    so that a slow instance does not hold up the others."""
    queue = Queue(broadcast_queue(topic, name, instance), (DROPS,), durable=False, exclusive=True)
    bindings = [*event_bindings(queue.name, pattern), _way_back(queue.name, queue.name)]
    return Topology(queues=(queue,), bindings=tuple(bindings))


def event_bindings(queue: str, pattern: str, partition: int | str = "*") -> list[Binding]:
    """Bind `queue` to the events, immediate and delayed, whose topic matches `pattern`, such as `payments.*.v1`."""
    key = f"{pattern}.{partition}"
    return [Binding(EVENTS, queue, key), _way_back(queue, delayed_event(key))]


LOG_AGE = "7D"
LOG_BYTES = 2**30


def log(event_topic: str) -> Topology:
    """The log of an event for replays: a stream, bounded by age and size."""
    arguments = (("x-queue-type", "stream"), ("x-max-age", LOG_AGE), ("x-max-length-bytes", LOG_BYTES))
    queue = Queue(log_queue(event_topic), arguments)
    return Topology(queues=(queue,), bindings=tuple(event_bindings(queue.name, event_topic)))


def replies(service: str, instance: str, epoch: str) -> Topology:
    """The queue for replies: classic, exclusive, and gone with its connection. It is nearly empty, because its
    consumer takes all messages at once."""
    queue = Queue(reply_queue(service, instance, epoch), (DROPS,), durable=False, exclusive=True)
    return Topology(queues=(queue,), bindings=(Binding(REPLIES, queue.name, reply_key(service, instance, epoch)),))


T = TypeVar("T")


class Desired:
    def __init__(self, first: Topology) -> None:
        self._declared = [first]
        self.all = first
        """The sum of all declarations."""

    def add(self, wanted: Topology) -> None:
        if wanted not in self._declared:
            self._declared.append(wanted)
            self.all += wanted

    def remove(self, unwanted: Topology) -> Topology:
        """Returns the parts that no other declaration needs. Parts of an unknown declaration stay."""
        if unwanted in self._declared:
            self._declared.remove(unwanted)
            self.all = sum(self._declared, Topology())
        return without(unwanted, self.all)


def without(some: Topology, others: Topology) -> Topology:
    """`some` without the parts of `others`."""
    return Topology(
        _difference(some.exchanges, others.exchanges),
        _difference(some.queues, others.queues),
        _difference(some.bindings, others.bindings),
    )


def _difference(some: Sequence[T], others: Sequence[T]) -> tuple[T, ...]:
    gone = set(others)
    return tuple(thing for thing in some if thing not in gone)


class Destination(NamedTuple):
    exchange: str
    key: str
    queue: str


def call_destination(topic: str, ordering_key: str) -> Destination:
    return _destination(key_key(topic, partition_of(ordering_key)) if ordering_key else call_key(topic))


def work_destination(topic: str, ordering_key: str, delay: int = 0) -> Destination:
    """For a durable call, after `delay` seconds."""
    place = _destination(key_key(topic, partition_of(ordering_key)) if ordering_key else work_key(topic))
    if delay:
        return Destination(DELAY, delay_key(delay, place.queue), place.queue)
    return place


@lru_cache(maxsize=4096)  # an app sends to the same few again and again
def _destination(key: str) -> Destination:
    return Destination(CALLS, key, PREFIX + key)


_BY_TOPIC = re.compile(r"meshq\.(?P<topic>.+?\.v[0-9]+)\.(?P<rest>call|work|dead|key\.[0-9]+|on\..+)", re.ASCII)
_DELAY_KEY = re.compile(rf"(?:[01]\.){{{DELAY_LEVELS}}}(?P<destination>.+)", re.ASCII)
_SUBSCRIPTION = re.compile(
    r"(?P<base>meshq\.(?P<service>[a-z][a-z0-9-]*)\.on\.(?P<name>[a-z0-9-]+)\.[0-9a-f]{8})"
    r"(\.k(?P<partition>[0-7])|\.v(?P<major>[0-9]{1,9}|[12][0-9]{9}))?",
    re.ASCII,
)
_ANSWERED = re.compile(r"(?P<service>[a-z][a-z0-9-]*)\.([a-z0-9-]+\.[a-z0-9-]+|results)", re.ASCII)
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
    match = _SUBSCRIPTION.fullmatch(queue)
    if match is None:
        return None
    partition, major = (None if text is None else int(text) for text in match.group("partition", "major"))
    return SubscriptionQueue(match["service"], match["name"], match["base"], partition, major)


def read_name(queue: str) -> QueueName | None:
    """`meshq.orders.v2.call` -> (`orders.v2`, `call`); None for a queue that is not meshq's.

    The durable queues of a subscription have no topic: the route policy decides which major version consumes them.
    """
    if queue == LOST:
        return QueueName(None, "lost")
    if not queue.startswith(PREFIX):
        return None
    if queue.startswith(f"{DELAY}."):
        return QueueName(None, "delay")
    if queue.startswith("meshq.log."):
        return _of_topic(queue.removeprefix("meshq.log."), "log")
    if _SUBSCRIPTION.fullmatch(queue):
        return QueueName(None, "event")
    match = _BY_TOPIC.fullmatch(queue)
    if match is not None:
        kind = match["rest"].partition(".")[0]
        return _of_topic(match["topic"], "event" if kind == "on" else kind)
    _, _, rest = queue.removeprefix(PREFIX).partition(".")
    if rest == "results":
        return QueueName(None, "results")
    return QueueName(None, "reply") if rest.startswith("reply.") else None


def _of_topic(topic: str, kind: str) -> QueueName | None:
    """None for an invalid topic: a service may declare `meshq.<service>.<anything>`."""
    try:
        parse_topic(topic)
    except BadName:
        return None
    return QueueName(topic, kind)


def results_service(queue: str) -> str | None:
    """`meshq.orders.results` -> `orders`; None for another kind of queue."""
    name = read_name(queue)
    if name is None or name.kind != "results":
        return None
    return queue.removeprefix(PREFIX).removesuffix(".results")


@lru_cache(maxsize=1024)  # the same few callers recur
def answered_service(key: str) -> str:
    """The service that gets replies with this routing key: `orders.results`, `orders.<instance>.<epoch>`; "" for an
    invalid key."""
    match = _ANSWERED.fullmatch(key)
    return "" if match is None else match["service"]


def partition(queue: str) -> int | None:
    """`meshq.orders.v2.key.5` -> 5; None for another kind of queue."""
    name = read_name(queue)
    return int(queue.rpartition(".")[2]) if name is not None and name.kind == "key" else None


def is_partition(queue: str) -> bool:
    """Whether the queue has messages that are ordered by key."""
    parsed = parse_subscription_queue(queue)
    return (partition(queue) if parsed is None else parsed.partition) is not None


def holds_calls(queue: str) -> bool:
    """Whether the queue is for waited calls."""
    name = read_name(queue)
    return name is not None and name.kind == "call"


def subscription_of(queue: str) -> tuple[str, str] | None:
    """The service and the name of a queue's subscription, in any mode; None for another kind of queue."""
    if (parsed := parse_subscription_queue(queue)) is not None:
        return parsed.service, parsed.name
    if not is_broadcast(queue):
        return None
    _, service, _, _, name, *_ = queue.split(".")
    return service, name


def is_broadcast(queue: str) -> bool:
    """Whether a `broadcast` subscription has this queue for one instance:
    `meshq.orders.v2.on.audit.orders-7d9f-k3m2qa`."""
    name = read_name(queue)
    return name is not None and name.topic is not None and name.kind == "event" and queue.count(".") == 5


def delay_destination(key: str) -> str | None:
    """The destination in a routing key of the delay exchange: a queue or `event.<event key>`; None for other keys."""
    match = _DELAY_KEY.fullmatch(key)
    return None if match is None else match["destination"]


def destination(key: str) -> str:
    """The destination of a message with this routing key: a queue or `event.<event key>`."""
    if found := delay_destination(key):
        return found
    return delayed_event(key) if _EVENT_KEY.fullmatch(key) else f"{PREFIX}{key}"


def delayed_event_topic(destination: str) -> str | None:
    """`event.payments.settled.v1.0` -> `payments.settled.v1`; None for a queue."""
    if not destination.startswith("event."):
        return None
    return destination.removeprefix("event.").rpartition(".")[0] or None
