"""A received message: its queue, its sender and its content."""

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
    """A queue that the sidecar consumes, and the rules for handling its messages."""

    queue: str
    topic: str
    """This service's topic, whose dead-letter queue receives failed messages."""
    path: bytes | None = None
    """Request path at the app; None if each message carries its own."""
    accepts: Callable[[Request], bool] | None = None
    """The subscription's filter. Messages that do not match are acknowledged and dropped."""
    ordered: bool = False
    """Whether messages with the same key are handled in order."""
    subscriber: str = ""
    """For a subscription: the subscriber name that scopes its idempotency keys."""
    holds_results: bool = False
    """Whether the queue holds the results of this service's own calls, which are consumed even if the app is down."""
    template: PathTemplate | None = None
    """Template of the request path for messages from external AMQP clients."""
    retry_queue: str = ""
    """For an external queue: this service's own queue for retries."""
    method: str = "POST"
    """The HTTP method to use with `template`."""
    sends_replies: bool = True
    """Whether the app's responses are sent to external AMQP clients as replies."""
    celery: bool = False
    """Whether the messages are Celery tasks."""
    dead_letters: ExternalSource | None = None
    """External queue or exchange that receives the dead letters."""
    split: EventSplitter | None = None
    """For a subscription whose events are split between major versions: selects the version for each event."""
    forwarded_from: str = ""
    """For a per-version queue: the subscription queue, which outlives it and receives retries and replays."""
    exclusive: bool = False
    """Whether the subscription is `exclusive`. Resubscribing would hand the queue to another instance."""

    @property
    def enforces_delivery_limit(self) -> bool:
        """Whether the sidecar enforces the delivery limit, based on the broker's delivery count.

        Ordered queues count attempts in the store instead (see `AttemptRecorder`).
        """
        return bool(self.subscriber) and not (self.ordered or self.retry_queue)

    @property
    def external_queue(self) -> str:
        """The queue name if this is an external queue (not managed by meshq), otherwise ""."""
        return self.queue if self.retry_queue else ""

    @property
    def holds_calls(self) -> bool:
        """Whether the queue holds calls, whose senders are checked against this service's route policy."""
        return self.path is None and self.template is None and not self.holds_results


def decode_delivery(delivery: Delivery, source: QueueSource) -> list[Message]:
    """Decode a delivery into its records.

    A native AMQP message becomes a single request, whose Celery envelope, if any, is left for `open_envelope`.

    Raises:
        DecodeError: The records or the AMQP properties are malformed.
    """
    if delivery.content_type == CONTENT_TYPE:
        return decode(delivery.body)
    request = as_request(delivery, source.external_queue)
    if source.template is None and request.native is not None and request.native.error:
        raise DecodeError(request.native.error)
    return [request]


def open_envelope(request: Request, source: QueueSource) -> tuple[Request, str]:
    """Convert a Celery task to the request for the app, unless that was done for an earlier attempt.

    Returns:
        The request, and a decode error that is "" on success. The app must not receive a request with an error.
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
    """Validate a record as a request for this queue, and parse its version selector.

    Raises:
        DecodeError: The record is not a request, is not allowed in this queue, or has an invalid selector.
    """
    if not isinstance(message, Request):
        raise DecodeError(f"unexpected {type(message).__name__} in a request queue")
    if source.path is None:
        if message.event:  # permission to call this service does not include sending it events
            raise DecodeError(f"unexpected event {message.event} in a call queue")
    elif message.method != "POST":
        raise DecodeError(f"an event must use POST, not {message.method}")
    try:
        return message, (parse_selector(message.selector) if message.selector else None)
    except InvalidNameError as error:
        raise DecodeError(f"field s: {error}") from error


def as_request(delivery: Delivery, external_queue: str = "", error: str = "") -> Request:
    """Convert a native AMQP message to a `POST /` request with the same body, and its properties as headers.

    The request keeps the message id if it is valid. A subscription's path template is applied later.

    Args:
        delivery: The message. Its body is never decoded as a mesh record.
        external_queue: The queue to which an operator can return the message, if any.
        error: Why the properties cannot be decoded, if that is already known.
    """
    encoded = delivery.encoded_properties
    properties: dict[str, Any] = {}
    if not error:
        try:
            properties = delivery.properties()
        except DecodeError as decode_error:
            error = str(decode_error)
    if error:
        with suppress(ValueError):  # a waiting client still needs its correlation id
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
    """Return an id for a native AMQP message that stays the same across redeliveries.

    A message without its own id gets a hash of its content. Two identical messages then share an id, which is harmless.
    """
    if not request.id.startswith(NATIVE_ID_PREFIX):
        return request.id
    # The first header is always Host, which marks the end of the body.
    parts = [request.body or b"", *chain.from_iterable(_stable_headers(request))]
    return NATIVE_ID_PREFIX + sha256(b"\0".join(parts)).hexdigest()[:32]


def hash_content(delivery: Delivery) -> int:
    """Return a hash that is equal for all deliveries of one message.

    The headers of a native AMQP message are included, because external clients may give two messages the same id and
    body.
    """
    if delivery.content_type != CONTENT_TYPE:
        return hash((delivery.body, *_stable_headers(as_request(delivery))))
    return hash(delivery.body)


def _stable_headers(request: Request) -> Headers:
    """Return the headers that do not change between deliveries."""
    return [item for item in request.headers if item[0].lower() not in _DELIVERY_COUNT_HEADERS]


class InstanceIdentity(NamedTuple):
    """The service, version and instance id of this sidecar."""

    service: str
    version: Version
    instance: str

    def __str__(self) -> str:
        return f"{self.service}/{self.version}/{self.instance}"


class SenderIdentity(NamedTuple):
    """The sender of a message, and whether the broker authenticated it."""

    name: str
    verified: bool
    accepts_replies: bool = True
    """False while the broker is denying too many replies to unauthenticated callers."""

    @property
    def idempotency_scope(self) -> str:
        """The scope of the sender's idempotency keys.

        Unauthenticated names have a separate scope, so that a caller cannot read another's stored responses by claiming
        its name.
        """
        return self.name if self.verified else f"?{self.name}"

    @property
    def verified_name(self) -> str:
        return self.name if self.verified else ""

    def authorize_reply_to(self, reply_to: str) -> str:
        """Return `reply_to` if that address belongs to the sender, otherwise "".

        This prevents a sender from using this service's broker permissions to publish elsewhere.
        """
        reaches_sender = reply_to and self.accepts_replies and self.name and parse_reply_service(reply_to) == self.name
        return reply_to if reaches_sender else ""


def identify_sender(request: Request, user: str, own_service: str, verifies_callers: bool) -> SenderIdentity:
    """Determine the sender of a request, and whether it is authenticated.

    If this service or an operator republished the message (a retry or a dead-letter replay), the original sender
    recorded in the request is used.

    Args:
        request: The received request.
        user: The broker user that published the message.
        own_service: Name of this service.
        verifies_callers: Whether each service connects as a broker user with the service's name.
    """
    if user and user == request.caller:
        return SenderIdentity(user, True)
    if request.verified_caller and verifies_callers and user in (own_service, OPERATOR_NAME):
        return SenderIdentity(request.verified_caller, True)
    return SenderIdentity(request.caller, False)


@dataclass(slots=True, eq=False)
class Job:
    """One message and its state as it passes through the sidecar. A batched delivery yields several jobs."""

    source: QueueSource
    delivery: Delivery
    request: Request
    selector: Selector | None
    sender: SenderIdentity
    received_at: float
    """Monotonic time at which the job was received, in seconds."""
    attempt_key: AttemptKey = field(init=False)
    """Identifies the message as it is in the queue. `request` may have advanced to a later attempt."""
    reply_to: str = field(init=False)
    started_at: float = 0.0
    """Monotonic time at which the job was sent to the app, in seconds."""
    lost_deliveries: int = 0
    """For a request-reply call: the number of earlier deliveries to lost consumers that may have started it."""
    claim_token: ClaimToken | None = None
    on_settled: Callable[[], None] | None = None
    """Called when the job is settled, to unblock the next job with the same ordering key."""

    def __post_init__(self) -> None:
        self.attempt_key = self.request.attempt_key
        self.reply_to = self.sender.authorize_reply_to(self.delivery.reply_to)


class InboundPolicy:
    """Applies this service's route policy to inbound messages: the allowed callers and the retry policy.

    The policy is read for every message, so a change takes effect immediately. If each service has its own broker user,
    the broker authenticates callers, and an `allow` list also rejects unauthenticated callers, who could claim any
    name. Otherwise the claimed name is trusted.

    Operator tools are callers too: `meshq call` and the control API can reach a service that has an `allow` list only
    if it includes `meshq-control`. A replayed dead letter is checked against the current permissions of its original
    sender.

    Args:
        service: Name of this service.
        snapshots: Provides the registry snapshot with the current route policy.
        retry: Retry policy to use if the route policy has none.
        verifies_callers: Whether the broker authenticates callers.
    """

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
        name = sender.name or "an anonymous caller"
        if self._verifies_callers and not sender.verified:
            return Problem(
                Code.DENIED,
                f"{policy.service} accepts calls only from certain services, and the broker did not authenticate this "
                f"call as coming from {name}: give the caller a broker user named after its service",
            )
        if sender.name in policy.allow:
            return None
        return Problem(Code.DENIED, f"the route policy of {policy.service} does not allow calls from {name}")

    def check_publisher(self, user: str) -> Problem | None:
        """Apply `check_caller` to an undecodable message, of which only the publishing broker user is known.

        The check is skipped if this service or an operator republished the message, because the publisher is then not
        the original sender.
        """
        if not self._verifies_callers or user in (self._service, OPERATOR_NAME):
            return None
        return self.check_caller(SenderIdentity(user, bool(user)))


def share_delivery(delivery: Delivery, message_count: int) -> Delivery:
    """Return a delivery that each of the `message_count` messages in a batch can settle independently."""
    return delivery if message_count == 1 else cast(Delivery, _BatchDelivery(delivery, message_count))


def is_unbatched(delivery: Delivery) -> bool:
    """Return whether the delivery holds a single message, so that requeueing it affects no other."""
    return not isinstance(delivery, _BatchDelivery)


class _BatchDelivery:
    """A delivery shared by the messages of a batch.

    When all messages are settled, the delivery is acknowledged, or requeued if any message was requeued.
    """

    def __init__(self, delivery: Delivery, message_count: int) -> None:
        self._delivery = delivery
        self._unsettled_count = message_count
        self._requeue = False
        # Copied because every message of the batch reads them, and `__getattr__` is ten times slower.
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
"""The broker's consumer timeout, as set in broker-config/rabbitmq.conf."""
MAX_RECENT_MESSAGES = 10_000
"""Exceeds the number of messages that one connection loss can redeliver (the total prefetch of all queues)."""


class RecentMessages:
    """A bounded cache for recognizing messages that are redelivered because their acknowledgement was lost.

    Entries expire after `CONSUMER_TIMEOUT_SECONDS`. Above `MAX_RECENT_MESSAGES`, the oldest entries are evicted.
    """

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
"""Copies of a body held in memory: as received, and as sent to the app. A response also has two."""
RESULT_BODY_COPIES = 6
"""Copies of a result held in memory. Storing it adds a record, a Redis command and a write buffer."""
MESSAGE_SIZE_DECAY = 0.8
"""Fraction of the message size estimate that is retained at each tick."""
SHARE_RECOVERY_FACTOR = 1.05
"""Factor by which a queue's share of the budget recovers at each tick, after the budget was exhausted."""


class IntakeBudget:
    """Limits the memory used by fetched messages, and the size of each message.

    The broker's prefetch counts messages, not bytes, so the prefetch is derived from recent message sizes. If that
    estimate is too low, the excess messages are requeued immediately and fetching stops until memory is freed.

    Args:
        max_bytes: Memory budget for fetched messages and their responses.
        max_body: Maximum body size of one message, in bytes.
    """

    def __init__(self, max_bytes: int, max_body: int) -> None:
        self.max_bytes = max_bytes
        self.max_body = max_body
        self.is_full = False
        """Whether fetching must stop."""
        self.is_over_budget = False
        """Whether responses have exceeded the budget. Concurrency is then limited to 1 until memory is freed."""
        self.max_prefetch = max_bytes // SMALL_BODY_BYTES
        """Maximum prefetch per queue, based on recent message sizes."""
        self.on_change: Callable[[], None] = lambda: None
        """Called when `is_full` or `is_over_budget` changes."""
        self._memory = MemoryBudget(max_bytes)
        self._message_count = self._byte_count = 0
        """Messages and bytes received since the last tick."""
        self._estimated_size = 0.0
        self._deferred_settlements: list[Callable[[], None]] = []
        self._queue_share = 1.0
        """Fraction of the budget available to one queue.

        It adapts, because any number of queues may hold large messages.
        """

    @property
    def buffered_bytes(self) -> int:
        """Number of bytes currently reserved."""
        return self._memory.reserved_bytes

    def try_reserve(self, delivery: Delivery, copies: int = BODY_COPIES) -> bool:
        """Reserve memory for `copies` copies of the delivery's body.

        Returns:
            False if the budget is exhausted. `is_full` is then set, and the caller must requeue the message.
        """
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
        """Wrap a delivery that exceeded the budget, so that it is settled only after memory is freed.

        Until then it occupies its consumer's prefetch, which stops the broker from sending more messages.
        """
        return cast(Delivery, _DeferredDelivery(self, delivery))

    def settle_or_defer(self, settle: Callable[[], None]) -> None:
        if self.is_full:
            self._deferred_settlements.append(settle)
        else:
            settle()

    def reserve_response(self, delivery: Delivery, outcome: HttpResponse | RequestFailure) -> None:
        """Reserve memory for the app's response, for as long as the delivery is referenced."""
        size = len(outcome.body) if isinstance(outcome, HttpResponse) else 0
        self._byte_count += size
        if size >= SMALL_BODY_BYTES:
            delivery.attachment = (delivery.attachment, MemoryReservation(self._memory, BODY_COPIES * size))
            if self._memory.reserved_bytes > self._memory.max_bytes and not self.is_over_budget:
                self.is_over_budget = True
                self._mark_full()

    def tick(self) -> None:
        """Update the maximum prefetch. Must be called once per second."""
        self._queue_share = min(1.0, self._queue_share * SHARE_RECOVERY_FACTOR)
        self._update_max_prefetch()

    def check_body_size(self, request: Request) -> Problem | None:
        """Return a `too-large` problem if the request body exceeds `max_body`, otherwise None."""
        if request.body is None or len(request.body) <= self.max_body:
            return None
        return Problem(Code.TOO_LARGE, f"the body exceeds the limit of {self.max_body} bytes (MESHQ_MAX_BODY)")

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
