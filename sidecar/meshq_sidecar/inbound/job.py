"""A received message: its queue, its sender, and its content.

`Job` is one message on its way through this sidecar. One delivery may bring several messages, as a pack. A message that
meshq did not make comes from another publisher on the same broker. It becomes a request to the app: `POST /` with the
body as it is and the properties as headers (core/interop/amqp_mapping.py). A subscription to a queue or an exchange of others has a
template for the path.

`OwnPolicy` applies the route policy of this service on the receiving side: who may call it, and how often a message is
tried. It is asked for every message, so a change applies from the next message on. The broker proves who a caller is if
every service has a broker user of its own name. Then an unproved caller is refused too, because anybody could claim an
allowed name. Where nothing is proved, the caller's claim counts.

The tools of an operator are callers too: `meshq call` and the control API reach a service with an `allow` only if the
list names `meshq-control`. A replayed dead letter has the present rights of its first sender.

`Intake` limits how much comes in: the bytes at once, and the size of each message. The broker counts messages, not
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
from meshq.core.http import Failed, Headers, HttpResponse
from meshq.core.interop import celery
from meshq.core.interop.amqp_mapping import Lacking, PathTemplate, fields
from meshq.core.interop.amqp_properties import AmqpProperties
from meshq.core.names import OPERATOR, BadName, Version
from meshq.core.protocol.message import CONTENT_TYPE, DecodeError, Message, NativeMessage, Request, Which, decode, is_id
from meshq.core.protocol.topology import answered_service
from meshq.core.registry.route_policy import RetryPolicy
from meshq.core.selectors import Selector, parse_selector
from meshq.core.subscriptions.model import Existing
from meshq.core.subscriptions.routing import EventSplit
from meshq.core.traffic.limits import SMALL, Held, Memory
from meshq.interfaces import Clock, Delivery
from meshq.messaging.sender import Pictures
from meshq.tasks import soon
from meshq_sidecar.inbound.idempotency import Token


class Source(NamedTuple):
    queue: str
    topic: str
    """The topic of the service, which gets the dead letters."""
    path: bytes | None = None
    """The path at the app; None if each message names its own."""
    accepts: Callable[[Request], bool] | None = None
    """A subscription's filter; messages that it does not take are acknowledged."""
    ordered: bool = False
    """Whether messages with the same key are handled in order."""
    reader: str = ""
    """For a subscription: the subscriber for which each idempotency key is handled once (core/subscriptions/model.py)."""
    results: bool = False
    """Whether the queue holds the results of this service's own calls. They are taken even while the app is not
    ready."""
    template: PathTemplate | None = None
    """The path at the app for messages of clients without meshq."""
    own_queue: str = ""
    """For a queue that belongs to others: our own queue for the messages that are tried again."""
    method: str = "POST"
    """The method of the request, if there is a `template`."""
    answers: bool = True
    """Whether the app answers such clients."""
    celery: bool = False
    """These messages are tasks of Celery."""
    dead_letters: Existing | None = None
    """Where such clients want their dead letters."""
    split: EventSplit | None = None
    """For a subscription whose events are divided among major versions: picks the version for each event."""
    forwarded_from: str = ""
    """For a version queue: its subscription queue, which outlives it. Retries and replayed dead letters go there."""
    exclusive: bool = False
    """Whether the queue belongs to an `exclusive` subscription. Subscribing again would pass it to another instance."""

    @property
    def limits_deliveries(self) -> bool:
        """Whether the sidecar enforces the delivery limit from the broker's count. Ordered queues count attempts in the
        store instead (attempts.py)."""
        return bool(self.reader) and not (self.ordered or self.own_queue)

    @property
    def external_queue(self) -> str:
        """The queue, if it belongs to others; otherwise empty."""
        return self.queue if self.own_queue else ""

    @property
    def calls(self) -> bool:
        """Whether the queue holds calls of others, so that the policy of this service says who may send them."""
        return self.path is None and self.template is None and not self.results


def read(delivery: Delivery, source: Source) -> list[Message]:
    """The records of a delivery. A native message becomes one request, still in its envelope. Raises DecodeError."""
    if delivery.content_type == CONTENT_TYPE:
        return decode(delivery.body)
    request = as_request(delivery, source.external_queue)
    if source.template is None and request.native is not None and request.native.error:
        raise DecodeError(request.native.error)
    return [request]


def open_envelope(request: Request, source: Source) -> tuple[Request, str]:
    """Convert a Celery task to the request for the app, unless that was done for an earlier attempt.

    Returns:
        The request, and the reason why the app must not receive it, or "".
    """
    native = request.native
    if native is None or native.body is not None:
        return request, ""
    if not source.celery:
        return request, native.error
    if is_id(task_id := celery.task_id(request.headers)):
        request = request._replace(id=task_id)
    if native.error:
        return request, native.error
    try:
        opened = celery.opened(request)
    except (Lacking, RecursionError) as error:
        return request, str(error)
    return opened._replace(native=native._replace(body=request.body)), ""


def asked(message: Message, source: Source) -> tuple[Request, Selector | None]:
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
    except BadName as error:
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
        except DecodeError as undecodable:
            error = str(undecodable)
    if error:
        with suppress(ValueError):  # a waiting client needs its correlation id even so
            properties = AmqpProperties(encoded).texts()
    headers = [(b"Host", b"localhost"), *fields(properties, rename_request_headers=True)]
    ident = delivery.message_id if is_id(delivery.message_id) else f"{FOREIGN}{_PROCESS}{next(_numbers)}"
    return Request(
        ident, "POST", b"/", headers, delivery.body, "", native=NativeMessage(external_queue, encoded, error)
    )


FOREIGN = "foreign-"
_PROCESS, _numbers = token_hex(12), count(1)
_COUNTS = frozenset({b"x-delivery-count", b"x-acquired-count"})
"""Headers that the broker changes with each delivery."""


def stable_id(request: Request) -> str:
    """The id of a plain message. A message without one gets a hash of its content, so that a redelivery is recognised.
    Two identical messages then share an id, which does no harm."""
    if not request.id.startswith(FOREIGN):
        return request.id
    parts = [request.body or b"", *chain.from_iterable(_lasting(request))]  # the one Host tells where the body ends
    return FOREIGN + sha256(b"\0".join(parts)).hexdigest()[:32]


def content_of(delivery: Delivery) -> int:
    """The same number for every delivery of one message. Clients without meshq may give two messages the same id, and
    the same body too."""
    if delivery.content_type != CONTENT_TYPE:
        return hash((delivery.body, *_lasting(as_request(delivery))))
    return hash(delivery.body)


def _lasting(request: Request) -> Headers:
    """The fields that are the same at each delivery."""
    return [field for field in request.headers if field[0].lower() not in _COUNTS]


class Identity(NamedTuple):
    """This instance."""

    service: str
    version: Version
    instance: str

    def __str__(self) -> str:
        return f"{self.service}/{self.version}/{self.instance}"


class Origin(NamedTuple):
    """Who sent a message, and whether the broker proves it."""

    name: str
    proved: bool
    answered: bool = True
    """False while the broker refuses too many answers to unproved callers."""

    @property
    def scope(self) -> str:
        """The scope of the sender's idempotency keys. Nobody gets the answers of another by claiming its name."""
        return self.name if self.proved else f"?{self.name}"

    @property
    def proved_name(self) -> str:
        return self.name if self.proved else ""

    def own(self, reply_to: str) -> str:
        """`reply_to` if answers sent there reach the sender, otherwise "". This service has rights that the sender may
        lack, and nobody may borrow them."""
        reaches = reply_to and self.answered and self.name and answered_service(reply_to) == self.name
        return reply_to if reaches else ""


def sender_of(request: Request, user: str, own_service: str, proves: bool) -> Origin:
    """The sender according to the broker, which names the publisher (`user`). If our own service published the message
    again, after a retry or a replay (control/dead_letters/replay.py), the sender that it recorded counts. `proves`: every
    service has a broker user of its own name."""
    if user and user == request.caller:
        return Origin(user, True)
    if request.proved_caller and proves and user in (own_service, OPERATOR):
        return Origin(request.proved_caller, True)
    return Origin(request.caller, False)


@dataclass(slots=True, eq=False)
class Job:
    source: Source
    delivery: Delivery
    request: Request
    selector: Selector | None
    sender: Origin
    received: float
    """When the job came, in seconds of the monotonic clock, like `since`."""
    which: Which = field(init=False)
    """Identifies the message in the queue; `request` may be a later attempt."""
    reply_to: str = field(init=False)
    since: float = 0.0
    """When the job went to the app."""
    lost: int = 0
    """For a waited call: the broker's count of lost receivers that may have started it."""
    token: Token | None = None
    ended: Callable[[], None] | None = None
    """Called when the job is settled, if others wait for that."""

    def __post_init__(self) -> None:
        self.which = self.request.which
        self.reply_to = self.sender.own(self.delivery.reply_to)


class OwnPolicy:
    """`pictures` hold the present policy of `service`. `retry` applies unless the policy has its own. `proves` means
    that the broker proves who a caller is."""

    def __init__(self, service: str, pictures: Pictures, retry: RetryPolicy, *, proves: bool) -> None:
        self._service = service
        self._pictures = pictures
        self._retry = retry
        self._proves = proves

    @property
    def retry(self) -> RetryPolicy:
        policy = self._pictures.picture.policies.get(self._service)
        return self._retry if policy is None or policy.retry is None else policy.retry

    def refusal(self, sender: Origin) -> Problem | None:
        policy = self._pictures.picture.policies.get(self._service)
        if policy is None or policy.allow is None:
            return None
        name = sender.name or "a caller without a name"
        if self._proves and not sender.proved:
            return Problem(
                Code.DENIED,
                f"{policy.service} accepts calls of some services only, and the broker does not prove that this one comes from {name}: "
                "give the caller a broker user of its own name",
            )
        if sender.name in policy.allow:
            return None
        return Problem(Code.DENIED, f"the route policy of {policy.service} does not allow calls of {name}")

    def refusal_unread(self, user: str) -> Problem | None:
        """The `refusal` of an unreadable message. Only its publisher is known, and that is not its first sender if this
        service or an operator published it again."""
        if not self._proves or user in (self._service, OPERATOR):
            return None
        return self.refusal(Origin(user, bool(user)))


def shared(delivery: Delivery, messages: int) -> Delivery:
    """The delivery for each message of a pack."""
    return delivery if messages == 1 else cast(Delivery, _Shared(delivery, messages))


def alone(delivery: Delivery) -> bool:
    """Whether the message came alone, so that putting it back puts back nothing else."""
    return not isinstance(delivery, _Shared)


class _Shared:
    """The delivery of a pack. Once all its messages are settled it is acknowledged, or requeued if any of them was."""

    def __init__(self, delivery: Delivery, messages: int) -> None:
        self._delivery = delivery
        self._left = messages
        self._requeue = False
        # Each message of the pack asks for these, and `__getattr__` is ten times as slow.
        self.reply_to, self.redelivered = delivery.reply_to, delivery.redelivered

    @property
    def live(self) -> bool:
        return self._delivery.live

    def __getattr__(self, name: str) -> object:
        return getattr(self._delivery, name)

    def ack(self) -> None:
        self._settle(requeue=False)

    def requeue(self) -> None:
        self._settle(requeue=True)

    def _settle(self, requeue: bool) -> None:
        self._left -= 1
        self._requeue |= requeue
        if self._left == 0:
            if self._requeue:
                self._delivery.requeue()
            else:
                self._delivery.ack()


CONSUMER_TIMEOUT = 30 * 60.0
"""Seconds, as in broker-config/rabbitmq.conf."""
MOST = 10_000
"""More messages than the broker can deliver again after one lost connection (the prefetch of all queues)."""


class Recent:
    """Messages that this process has settled, for as long as the broker may deliver them again because their
    acknowledgement was lost with its connection. Beyond MOST the oldest are forgotten."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._numbers: OrderedDict[Hashable, tuple[int, float]] = OrderedDict()

    def put(self, which: Hashable, number: int = 1) -> None:
        self._numbers[which] = number, self._clock.monotonic() + CONSUMER_TIMEOUT
        if len(self._numbers) > MOST:
            self._numbers.popitem(last=False)

    def get(self, which: Hashable) -> int | None:
        number, until = self._numbers.get(which, (None, 0.0))
        return number if self._clock.monotonic() < until else None

    def forget(self, which: Hashable) -> None:
        self._numbers.pop(which, None)


COPIES = 2
"""Copies of a body while its message is here: as it came, and as it goes to the app. An answer has two as well."""
COPIES_OF_RESULT = 6
"""Copies of a result, which is also written into a record, a command and a buffer on its way to the store."""
SLOWLY = 0.8
"""The part of the remembered message size that each look keeps."""
REGAINED = 1.05
"""The factor by which the number of fetched messages grows at each look, after too much had come in."""


class Intake:
    """`most` limits the bytes of fetched messages and their answers, `max_body` those of one message. `changed` is
    called when `full` or `over` changes."""

    def __init__(self, most: int, max_body: int) -> None:
        self.most = most
        self.max_body = max_body
        self.full = False
        """Whether fetching must stop."""
        self.over = False
        """Whether answers took more than the bound: then only one message is at the app at once, until there is
        room."""
        self.fits = most // SMALL
        """How many messages may be fetched from each queue, by their recent sizes."""
        self.changed: Callable[[], None] = lambda: None
        self._memory = Memory(most)
        self._came = self._bytes = 0
        """The messages and bytes since the last look."""
        self._size = 0.0
        self._put_off: list[Callable[[], None]] = []
        self._share = 1.0
        """The share of the bound that one queue gets. It adapts, because any number of queues may have large
        messages."""

    @property
    def held(self) -> int:
        """The bytes held now."""
        return self._memory.held

    def take(self, delivery: Delivery, copies: int = COPIES) -> bool:
        """Take room for the message. Without room the intake becomes `full` and this returns False: return the
        message."""
        size = len(delivery.body)
        self._came += 1
        self._bytes += size
        taken = 0 if size < SMALL else copies * size
        if not self._memory.has_room(taken):
            self._fill()
            return False
        if taken:
            delivery.held = Held(self._memory, taken)
        return True

    def put_off(self, delivery: Delivery) -> Delivery:
        """Wrap a delivery without room, so that it is settled only when there is room again. Until then it fills its
        consumer's prefetch, and the broker sends nothing more."""
        return cast(Delivery, _PutOff(self, delivery))

    def settle(self, settle: Callable[[], None]) -> None:
        if self.full:
            self._put_off.append(settle)
        else:
            settle()

    def answered(self, delivery: Delivery, answer: HttpResponse | Failed) -> None:
        """The app's answer takes room too, until the message and the answer are gone."""
        size = len(answer.body) if isinstance(answer, HttpResponse) else 0
        self._bytes += size
        if size >= SMALL:
            delivery.held = (delivery.held, Held(self._memory, COPIES * size))
            if self._memory.held > self._memory.most and not self.over:
                self.over = True
                self._fill()

    def look(self) -> None:
        """Call this once a second."""
        self._share = min(1.0, self._share * REGAINED)
        self._measure()

    def too_large(self, request: Request) -> Problem | None:
        """Why the message is refused, if it is too large."""
        if request.body is None or len(request.body) <= self.max_body:
            return None
        return Problem(Code.TOO_LARGE, f"its body is over the limit of {self.max_body} bytes (MESHQ_MAX_BODY)")

    def _fill(self) -> None:
        if not self.full:
            self.full = True
            self._share /= 2
            self._measure()
            self._memory.wait(self._memory.most // 2, partial(soon, asyncio.get_running_loop(), self._go_on))
        self.changed()

    def _measure(self) -> None:
        if self._came:
            self._size = max(self._bytes / self._came, SLOWLY * self._size)
            self._came = self._bytes = 0
        self.fits = max(1, int(self._share * self._memory.most / max(SMALL, COPIES * self._size)))

    def _go_on(self) -> None:
        self.full = self.over = False
        self.changed()
        settling, self._put_off = self._put_off, []
        for settle in settling:
            settle()


class _PutOff:
    def __init__(self, intake: Intake, delivery: Delivery) -> None:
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
        self._intake.settle(settle)
