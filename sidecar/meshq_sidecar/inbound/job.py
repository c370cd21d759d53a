"""A received message: its queue, its sender, and its content.

`Job` is one message on its way through this sidecar. One delivery may bring several messages, as a pack. A message that
meshq did not make comes from another publisher on the same broker. It becomes a request to the app: `POST /` with the
body as it is and the properties as headers (core/interop/amqp_mapping.py). A subscription to a queue or an exchange of others has a
template for the path.

`InboundPolicy` applies the route policy of this service on the receiving side: who may call it, and how often a message is
tried. It is asked for every message, so a change applies from the next message on. The broker proves who a caller is if
every service has a broker user of its own name. Then an unproved caller is refused too, because anybody could claim an
allowed name. Where nothing is proved, the caller's claim counts.

The tools of an operator are callers too: `meshq call` and the control API reach a service with an `allow` only if the
list names `meshq-control`. A replayed dead letter has the present rights of its first sender.

`IntakeBudget` limits how much comes in: the bytes at once, and the size of each message. The broker counts messages, not
bytes, so the number of fetched messages follows from their recent sizes. If that estimate was too low, the messages
beyond the bound go back at once, and nothing is fetched until there is room."""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from itertools import chain, count
from secrets import token_hex
from typing import Any, NamedTuple, cast

from meshq.core.errors import Code, Problem
from meshq.core.http import Headers, HttpResponse, RequestFailure
from meshq.core.interop import celery
from meshq.core.interop.amqp_mapping import MissingFieldError, PathTemplate, to_http_headers
from meshq.core.interop.amqp_properties import AmqpProperties
from meshq.core.names import OPERATOR_NAME, InvalidNameError, Version
from meshq.core.protocol.message import (
    CONTENT_TYPE,
    AttemptKey,
    DecodeError,
    Message,
    NativeMessage,
    Request,
    decode,
    is_valid_id,
)
from meshq.core.protocol.topology import parse_reply_service
from meshq.core.registry.route_policy import RetryPolicy
from meshq.core.selectors import Selector, parse_selector
from meshq.core.subscriptions.model import ExternalSource
from meshq.core.subscriptions.routing import EventSplitter
from meshq.core.traffic.limits import SMALL_BODY_BYTES, MemoryBudget, MemoryReservation
from meshq.interfaces import Clock, Delivery
from meshq.messaging.sender import SnapshotSource
from meshq.tasks import call_soon_if_open
from meshq_sidecar.inbound.idempotency import ClaimToken


class QueueSource(NamedTuple):
    queue: str
    topic: str
    """The topic of the service, which gets the dead letters."""
    path: bytes | None = None
    """The path at the app; None if each message names its own."""
    accepts: Callable[[Request], bool] | None = None
    """A subscription's filter; messages that it does not take are acknowledged."""
    ordered: bool = False
    """Whether messages with the same key are handled in order."""
    subscriber: str = ""
    """For a subscription: the subscriber for which each idempotency key is handled once (core/subscriptions/model.py)."""
    holds_results: bool = False
    """Whether the queue holds the results of this service's own calls. They are taken even while the app is not
    ready."""
    template: PathTemplate | None = None
    """The path at the app for messages of clients without meshq."""
    retry_queue: str = ""
    """For a queue that belongs to others: our own queue for the messages that are tried again."""
    method: str = "POST"
    """The method of the request, if there is a `template`."""
    sends_replies: bool = True
    """Whether the app answers such clients."""
    celery: bool = False
    """These messages are tasks of Celery."""
    dead_letters: ExternalSource | None = None
    """Where such clients want their dead letters."""
    split: EventSplitter | None = None
    """For a subscription whose events are divided among major versions: picks the version for each event."""
    forwarded_from: str = ""
    """For a version queue: its subscription queue, which outlives it. Retries and replayed dead letters go there."""
    exclusive: bool = False
    """Whether the queue belongs to an `exclusive` subscription. Subscribing again would pass it to another instance."""

    @property
    def enforces_delivery_limit(self) -> bool:
        """Whether the sidecar enforces the delivery limit from the broker's count. Ordered queues count attempts in the
        store instead (attempts.py)."""
        return bool(self.subscriber) and not (self.ordered or self.retry_queue)

    @property
    def external_queue(self) -> str:
        """The queue, if it belongs to others; otherwise empty."""
        return self.queue if self.retry_queue else ""

    @property
    def holds_calls(self) -> bool:
        """Whether the queue holds calls of others, so that the policy of this service says who may send them."""
        return self.path is None and self.template is None and not self.holds_results


def decode_delivery(delivery: Delivery, source: QueueSource) -> list[Message]:
    """The records of a delivery. A native message becomes one request, still in its envelope. Raises DecodeError."""
    if delivery.content_type == CONTENT_TYPE:
        return decode(delivery.body)
    request = as_request(delivery, source.external_queue)
    if source.template is None and request.native is not None and request.native.error:
        raise DecodeError(request.native.error)
    return [request]


def open_envelope(request: Request, source: QueueSource) -> tuple[Request, str]:
    """Convert a Celery task to the request for the app, unless that was done for an earlier attempt.

    Returns:
        The request, and the reason why the app must not receive it, or "".
    """
    native = request.native
    if native is None or native.body is not None:
        return request, ""
    if not source.celery:
        return request, native.error
    if is_valid_id(task_id := celery.get_task_id(request.headers)):
        request = request._replace(id=task_id)
    if native.error:
        return request, native.error
    try:
        task_request = celery.unwrap_task(request)
    except (MissingFieldError, RecursionError) as error:
        return request, str(error)
    return task_request._replace(native=native._replace(body=request.body)), ""


def parse_request(message: Message, source: QueueSource) -> tuple[Request, Selector | None]:
    """Raises DecodeError for a record that is no request or may not be in this queue, and for an invalid selector."""
    if not isinstance(message, Request):
        raise DecodeError(f"a {type(message).__name__} lies in a queue for requests")
    if source.path is None:
        if message.event:  # a caller of this service may not publish an event for that subscriber
            raise DecodeError(f"an event, {message.event}, lies in a queue for calls")
    elif message.method != "POST":
        raise DecodeError(f"an event comes as a {message.method}, and can only be a POST")
    try:
        return message, (parse_selector(message.selector) if message.selector else None)
    except InvalidNameError as error:
        raise DecodeError(f"field s: {error}") from error


def as_request(delivery: Delivery, external_queue: str = "", error: str = "") -> Request:
    """Make a request of a native message. It keeps the message's id, if that is valid.

    Args:
        delivery: The message. Its body is never read as a mesh record.
        external_queue: The queue to which an operator can return the message, if any.
        error: Why the properties cannot be decoded, if that is known already.
    """
    encoded = delivery.encoded_properties
    properties: dict[str, Any] = {}
    if not error:
        try:
            properties = delivery.properties()
        except DecodeError as decode_error:
            error = str(decode_error)
    if error:
        with suppress(ValueError):  # a waiting client needs its correlation id even so
            properties = AmqpProperties(encoded).short_strings()
    headers = [(b"Host", b"localhost"), *to_http_headers(properties, rename_request_headers=True)]
    message_id = (
        delivery.message_id
        if is_valid_id(delivery.message_id)
        else f"{NATIVE_ID_PREFIX}{_PROCESS_NONCE}{next(_id_counter)}"
    )
    return Request(
        message_id, "POST", b"/", headers, delivery.body, "", native=NativeMessage(external_queue, encoded, error)
    )


NATIVE_ID_PREFIX = "foreign-"
_PROCESS_NONCE, _id_counter = token_hex(12), count(1)
_DELIVERY_COUNT_HEADERS = frozenset({b"x-delivery-count", b"x-acquired-count"})
"""Headers that the broker changes with each delivery."""


def stable_id(request: Request) -> str:
    """The id of a plain message. A message without one gets a hash of its content, so that a redelivery is recognised.
    Two identical messages then share an id, which does no harm."""
    if not request.id.startswith(NATIVE_ID_PREFIX):
        return request.id
    parts = [
        request.body or b"",
        *chain.from_iterable(_stable_headers(request)),
    ]  # the one Host tells where the body ends
    return NATIVE_ID_PREFIX + sha256(b"\0".join(parts)).hexdigest()[:32]


def hash_content(delivery: Delivery) -> int:
    """The same number for every delivery of one message. Clients without meshq may give two messages the same id, and
    the same body too."""
    if delivery.content_type != CONTENT_TYPE:
        return hash((delivery.body, *_stable_headers(as_request(delivery))))
    return hash(delivery.body)


def _stable_headers(request: Request) -> Headers:
    """The fields that are the same at each delivery."""
    return [item for item in request.headers if item[0].lower() not in _DELIVERY_COUNT_HEADERS]


class InstanceIdentity(NamedTuple):
    """This instance."""

    service: str
    version: Version
    instance: str

    def __str__(self) -> str:
        return f"{self.service}/{self.version}/{self.instance}"


class SenderIdentity(NamedTuple):
    """Who sent a message, and whether the broker proves it."""

    name: str
    verified: bool
    accepts_replies: bool = True
    """False while the broker refuses too many answers to unproved callers."""

    @property
    def idempotency_scope(self) -> str:
        """The scope of the sender's idempotency keys. Nobody gets the answers of another by claiming its name."""
        return self.name if self.verified else f"?{self.name}"

    @property
    def verified_name(self) -> str:
        return self.name if self.verified else ""

    def authorize_reply_to(self, reply_to: str) -> str:
        """`reply_to` if answers sent there reach the sender, otherwise "". This service has rights that the sender may
        lack, and nobody may borrow them."""
        reaches_sender = reply_to and self.accepts_replies and self.name and parse_reply_service(reply_to) == self.name
        return reply_to if reaches_sender else ""


def identify_sender(request: Request, user: str, own_service: str, verifies_callers: bool) -> SenderIdentity:
    """The sender according to the broker, which names the publisher (`user`). If our own service published the message
    again, after a retry or a replay (control/dead_letters/replay.py), the sender that it recorded counts. `verifies_callers`: every
    service has a broker user of its own name."""
    if user and user == request.caller:
        return SenderIdentity(user, True)
    if request.verified_caller and verifies_callers and user in (own_service, OPERATOR_NAME):
        return SenderIdentity(request.verified_caller, True)
    return SenderIdentity(request.caller, False)


@dataclass(slots=True, eq=False)
class Job:
    source: QueueSource
    delivery: Delivery
    request: Request
    selector: Selector | None
    sender: SenderIdentity
    received_at: float
    """When the job came, in seconds of the monotonic clock, like `started_at`."""
    attempt_key: AttemptKey = field(init=False)
    """Identifies the message in the queue; `request` may be a later attempt."""
    reply_to: str = field(init=False)
    started_at: float = 0.0
    """When the job went to the app."""
    lost_deliveries: int = 0
    """For a waited call: the broker's count of lost receivers that may have started it."""
    claim_token: ClaimToken | None = None
    on_settled: Callable[[], None] | None = None
    """Called when the job is settled, if others wait for that."""

    def __post_init__(self) -> None:
        self.attempt_key = self.request.attempt_key
        self.reply_to = self.sender.authorize_reply_to(self.delivery.reply_to)


class InboundPolicy:
    """`snapshots` hold the present policy of `service`. `retry` applies unless the policy has its own. `verifies_callers` means
    that the broker proves who a caller is."""

    def __init__(self, service: str, snapshots: SnapshotSource, retry: RetryPolicy, *, verifies_callers: bool) -> None:
        self._service = service
        self._snapshots = snapshots
        self._default_retry = retry
        self._verifies_callers = verifies_callers

    @property
    def retry(self) -> RetryPolicy:
        policy = self._snapshots.snapshot.policies.get(self._service)
        return self._default_retry if policy is None or policy.retry is None else policy.retry

    def check_caller(self, sender: SenderIdentity) -> Problem | None:
        policy = self._snapshots.snapshot.policies.get(self._service)
        if policy is None or policy.allow is None:
            return None
        name = sender.name or "a caller without a name"
        if self._verifies_callers and not sender.verified:
            return Problem(
                Code.DENIED,
                f"{policy.service} accepts calls of some services only, and the broker does not prove that this one comes from {name}: "
                "give the caller a broker user of its own name",
            )
        if sender.name in policy.allow:
            return None
        return Problem(Code.DENIED, f"the route policy of {policy.service} does not allow calls of {name}")

    def check_publisher(self, user: str) -> Problem | None:
        """The `check_caller` of an unreadable message. Only its publisher is known, and that is not its first sender if this
        service or an operator published it again."""
        if not self._verifies_callers or user in (self._service, OPERATOR_NAME):
            return None
        return self.check_caller(SenderIdentity(user, bool(user)))


def share_delivery(delivery: Delivery, message_count: int) -> Delivery:
    """The delivery for each message of a pack."""
    return delivery if message_count == 1 else cast(Delivery, _BatchDelivery(delivery, message_count))


def is_unbatched(delivery: Delivery) -> bool:
    """Whether the message came alone, so that putting it back puts back nothing else."""
    return not isinstance(delivery, _BatchDelivery)


class _BatchDelivery:
    """The delivery of a pack. Once all its messages are settled it is acknowledged, or requeued if any of them was."""

    def __init__(self, delivery: Delivery, message_count: int) -> None:
        self._delivery = delivery
        self._unsettled_count = message_count
        self._requeue = False
        # Each message of the pack asks for these, and `__getattr__` is ten times as slow.
        self.reply_to, self.redelivered = delivery.reply_to, delivery.redelivered

    @property
    def live(self) -> bool:
        return self._delivery.can_settle

    def __getattr__(self, name: str) -> object:
        return getattr(self._delivery, name)

    def ack(self) -> None:
        self._settle(requeue=False)

    def requeue(self) -> None:
        self._settle(requeue=True)

    def _settle(self, requeue: bool) -> None:
        self._unsettled_count -= 1
        self._requeue |= requeue
        if self._unsettled_count == 0:
            if self._requeue:
                self._delivery.requeue()
            else:
                self._delivery.ack()


CONSUMER_TIMEOUT_SECONDS = 30 * 60.0
"""Seconds, as in broker-config/rabbitmq.conf."""
MAX_RECENT_MESSAGES = 10_000
"""More messages than the broker can deliver again after one lost connection (the prefetch of all queues)."""


class RecentMessages:
    """Messages that this process has settled, for as long as the broker may deliver them again because their
    acknowledgement was lost with its connection. Beyond MOST the oldest are forgotten."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._entries: OrderedDict[Hashable, tuple[int, float]] = OrderedDict()

    def put(self, key: Hashable, value: int = 1) -> None:
        self._entries[key] = value, self._clock.monotonic() + CONSUMER_TIMEOUT_SECONDS
        if len(self._entries) > MAX_RECENT_MESSAGES:
            self._entries.popitem(last=False)

    def get(self, key: Hashable) -> int | None:
        value, expires_at = self._entries.get(key, (None, 0.0))
        return value if self._clock.monotonic() < expires_at else None

    def discard(self, key: Hashable) -> None:
        self._entries.pop(key, None)


BODY_COPIES = 2
"""Copies of a body while its message is here: as it came, and as it goes to the app. An answer has two as well."""
RESULT_BODY_COPIES = 6
"""Copies of a result, which is also written into a record, a command and a buffer on its way to the store."""
MESSAGE_SIZE_DECAY = 0.8
"""The part of the remembered message size that each look keeps."""
SHARE_RECOVERY_FACTOR = 1.05
"""The factor by which the number of fetched messages grows at each look, after too much had come in."""


class IntakeBudget:
    """`max_bytes` limits the bytes of fetched messages and their answers, `max_body` those of one message. `on_change` is
    called when `is_full` or `is_over_budget` changes."""

    def __init__(self, max_bytes: int, max_body: int) -> None:
        self.max_bytes = max_bytes
        self.max_body = max_body
        self.is_full = False
        """Whether fetching must stop."""
        self.is_over_budget = False
        """Whether answers took more than the bound: then only one message is at the app at once, until there is
        room."""
        self.max_prefetch = max_bytes // SMALL_BODY_BYTES
        """How many messages may be fetched from each queue, by their recent sizes."""
        self.on_change: Callable[[], None] = lambda: None
        self._memory = MemoryBudget(max_bytes)
        self._message_count = self._byte_count = 0
        """The messages and bytes since the last look."""
        self._estimated_size = 0.0
        self._deferred_settlements: list[Callable[[], None]] = []
        self._queue_share = 1.0
        """The share of the bound that one queue gets. It adapts, because any number of queues may have large
        messages."""

    @property
    def buffered_bytes(self) -> int:
        """The bytes held now."""
        return self._memory.reserved_bytes

    def try_reserve(self, delivery: Delivery, copies: int = BODY_COPIES) -> bool:
        """Take room for the message. Without room the intake becomes `is_full` and this returns False: return the
        message."""
        size = len(delivery.body)
        self._message_count += 1
        self._byte_count += size
        reserved_bytes = 0 if size < SMALL_BODY_BYTES else copies * size
        if not self._memory.has_capacity(reserved_bytes):
            self._mark_full()
            return False
        if reserved_bytes:
            delivery.attachment = MemoryReservation(self._memory, reserved_bytes)
        return True

    def defer_settlement(self, delivery: Delivery) -> Delivery:
        """Wrap a delivery without room, so that it is settled only when there is room again. Until then it fills its
        consumer's prefetch, and the broker sends nothing more."""
        return cast(Delivery, _DeferredDelivery(self, delivery))

    def settle_or_defer(self, settle: Callable[[], None]) -> None:
        if self.is_full:
            self._deferred_settlements.append(settle)
        else:
            settle()

    def reserve_response(self, delivery: Delivery, outcome: HttpResponse | RequestFailure) -> None:
        """The app's answer takes room too, until the message and the answer are gone."""
        size = len(outcome.body) if isinstance(outcome, HttpResponse) else 0
        self._byte_count += size
        if size >= SMALL_BODY_BYTES:
            delivery.attachment = (delivery.attachment, MemoryReservation(self._memory, BODY_COPIES * size))
            if self._memory.reserved_bytes > self._memory.max_bytes and not self.is_over_budget:
                self.is_over_budget = True
                self._mark_full()

    def tick(self) -> None:
        """Call this once a second."""
        self._queue_share = min(1.0, self._queue_share * SHARE_RECOVERY_FACTOR)
        self._update_max_prefetch()

    def check_body_size(self, request: Request) -> Problem | None:
        """Why the message is refused, if it is too large."""
        if request.body is None or len(request.body) <= self.max_body:
            return None
        return Problem(Code.TOO_LARGE, f"its body is over the limit of {self.max_body} bytes (MESHQ_MAX_BODY)")

    def _mark_full(self) -> None:
        if not self.is_full:
            self.is_full = True
            self._queue_share /= 2
            self._update_max_prefetch()
            self._memory.call_when_available(
                self._memory.max_bytes // 2, partial(call_soon_if_open, asyncio.get_running_loop(), self._resume)
            )
        self.on_change()

    def _update_max_prefetch(self) -> None:
        if self._message_count:
            self._estimated_size = max(
                self._byte_count / self._message_count, MESSAGE_SIZE_DECAY * self._estimated_size
            )
            self._message_count = self._byte_count = 0
        self.max_prefetch = max(
            1,
            int(self._queue_share * self._memory.max_bytes / max(SMALL_BODY_BYTES, BODY_COPIES * self._estimated_size)),
        )

    def _resume(self) -> None:
        self.is_full = self.is_over_budget = False
        self.on_change()
        deferred, self._deferred_settlements = self._deferred_settlements, []
        for settle in deferred:
            settle()


class _DeferredDelivery:
    def __init__(self, intake: IntakeBudget, delivery: Delivery) -> None:
        self._intake = intake
        self._delivery = delivery

    def __getattr__(self, name: str) -> object:
        return getattr(self._delivery, name)

    def ack(self) -> None:
        self._settle(self._delivery.ack)

    def requeue(self) -> None:
        self._settle(self._delivery.requeue)

    def _settle(self, settle: Callable[[], None]) -> None:
        self._delivery.body = b""
        self._intake.settle_or_defer(settle)
