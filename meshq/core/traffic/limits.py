"""Size limits: for one message, for the records in one broker message (a pack, core/protocol/message.py), and for the bodies
that one process holds.

The broker's `max_message_size` may be below MESHQ_MAX_BODY. If a request is too large for the broker, it is refused
before it is sent. An answer that is too large is replaced by a fault, and a dead letter is truncated.

A body counts as long as it exists. Every object that holds a body also holds a `MemoryReservation`, which gives the bytes back when
the garbage collector takes it."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Protocol, TypeVar

from meshq.core.errors import Code, Problem
from meshq.core.http import IDEMPOTENT_METHODS, HttpRequest, HttpResponse
from meshq.core.names import parse_topic
from meshq.core.protocol.message import DeadLetter, DecodeError, ErrorReply, Message, Request, Response, decode, encode
from meshq.core.registry.instances import LIVE_STATES, Snapshot

GROWTH_MARGIN_BYTES = 16 * 1024
"""How many bytes a durable message may grow by: as a retry, and as a dead letter with its reason."""


def fits_broker_limit(size: int, max_bytes: int | None) -> bool:
    """Whether the broker accepts a durable request of `size` encoded bytes, and later its retries and dead letter.
    `max_bytes` is the broker's limit."""
    return max_bytes is None or size + GROWTH_MARGIN_BYTES <= max_bytes


def request_too_large(size: int, max_bytes: int) -> Problem:
    """Why a request is not sent."""
    return Problem(Code.TOO_LARGE, f"the request has {size} bytes, and {_describe_limit(max_bytes)}")


def response_too_large(size: int, max_bytes: int) -> Problem:
    """What a client without meshq gets instead of an answer."""
    return Problem(Code.BAD_GATEWAY, f"the answer has {size} bytes, and {_describe_limit(max_bytes)}", retryable=False)


def shrink_to_fit(body: bytes, max_bytes: int) -> bytes:
    """The replacement for answers or a dead letter that are larger than `max_bytes`."""
    return b"".join([encode(_shrink_record(record, len(body), max_bytes)) for record in decode(body)])


def _shrink_record(record: Message, size: int, max_bytes: int) -> Message:
    match record:
        case Response():
            detail = f"the answer ({record.status}) has {size} bytes, and {_describe_limit(max_bytes)}"
            error_reply = ErrorReply(record.id, Code.BAD_GATEWAY, detail, False, record.served_by)
            error_reply = error_reply._replace(
                failure_reason=record.failure_reason, callback=record.callback, traceparent=record.traceparent
            )
            return error_reply._replace(tracestate=record.tracestate, baggage=record.baggage)
        case DeadLetter():
            with suppress(DecodeError):
                if len(smaller := _without_unwrapped_bodies(record.body)) < len(record.body):
                    return record._replace(body=smaller)
            original_size = len(record.body)
            detail = f"{record.detail} (only the beginning of its {original_size} bytes is kept: {_describe_limit(max_bytes)})"
            return record._replace(
                detail=detail,
                body=_truncate_message(record.body, original_size - (size - max_bytes) - GROWTH_MARGIN_BYTES),
                original_size=original_size,
            )
        case _:
            return record


def _without_unwrapped_bodies(body: bytes) -> bytes:
    """Keep only the published body of a native message: the sidecar can take it out of its envelope again."""
    return b"".join([encode(item.with_native_body() if isinstance(item, Request) else item) for item in decode(body)])


def _truncate_message(message: bytes, max_bytes: int) -> bytes:
    """The beginning of the message, at most `most` bytes; a valid record if possible."""
    try:
        (record,) = decode(message)
    except ValueError:
        record = None
    if isinstance(record, Request | Response) and record.body:
        body_budget = max_bytes - (len(message) - len(record.body))
        if body_budget >= 0:
            return encode(record._replace(body=record.body[:body_budget]))
    return message[: max(0, max_bytes)]


def _describe_limit(max_bytes: int) -> str:
    return f"the broker takes at most {max_bytes} in one message (its max_message_size)"


T = TypeVar("T")

MAX_BATCH_BYTES = 64 * 1024
MAX_BATCH_REPLIES = 50
"""The most answers, or results, in a pack."""
MAX_BATCH_CALLS = 16
BATCH_CAPACITY_DIVISOR = 4
"""A pack of calls goes to one instance, so it fills at most 1/SHARE of an instance's capacity. Simultaneous calls then
still spread over instances, and an app with little capacity gets them one by one."""


def split_into_batches(items: Iterable[T], size: Callable[[T], int], max_items: int) -> Iterator[list[T]]:
    """`items` in order, in groups of at most `most` items and MAX_BATCH_BYTES. A larger item goes alone."""
    batch: list[T] = []
    total = 0
    for item in items:
        length = size(item)
        if batch and (len(batch) == max_items or total + length > MAX_BATCH_BYTES):
            yield batch
            batch, total = [], 0
        batch.append(item)
        total += length
    if batch:
        yield batch


def get_call_batch_size(topic: str, snapshot: Snapshot) -> int:
    """How many calls to `topic` may travel in one message; 1 if the capacity of its instances is unknown."""
    name, major = parse_topic(topic)
    service = snapshot.services.get(name)
    if service is None:
        return 1
    capacity = min((i.load.capacity for i in service.get_instances(major) if i.state in LIVE_STATES), default=0)
    return max(1, min(capacity // BATCH_CAPACITY_DIVISOR, MAX_BATCH_CALLS))


SMALL_BODY_BYTES = 16 * 1024
"""Smaller bodies are not counted, because the number of messages bounds them."""


class MemoryReservation:
    """Counts bytes against a Memory for as long as this object exists. `client`: as for `MemoryBudget.has_capacity`."""

    __slots__ = ("_budget", "_client", "_size")

    def __init__(self, budget: "MemoryBudget", size: int, client: str = "") -> None:
        self._budget = budget
        self._size = size
        self._client = client
        budget.reserve(size, client)

    def __del__(self) -> None:
        self._budget.release(self._size, self._client)


class MemoryBudget:
    """A budget of `most` bytes. A larger body fits if nothing else is held.

    A few named clients cannot use up the budget: each may hold only as much as it leaves free. One client can hold a
    half, a second one then a quarter. Over time both settle at a third."""

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self.reserved_bytes = 0
        self._bytes_by_client: dict[str, int] = {}
        """Client -> the bytes that it holds."""
        self._waiters: list[tuple[int, str, Callable[[], None]]] = []

    def has_capacity(self, size: int, client: str = "") -> bool:
        """`client` "": a client without a name, which may take all the room."""
        if not self.reserved_bytes:
            return True
        free = self.max_bytes - self.reserved_bytes - size
        client_bytes = self._bytes_by_client.get(client, 0) if client else 0
        return free >= (client_bytes + size if client_bytes else 0)

    def reserve(self, size: int, client: str) -> None:
        self.reserved_bytes += size
        if client:
            self._bytes_by_client[client] = self._bytes_by_client.get(client, 0) + size

    @property
    def has_waiters(self) -> bool:
        """Whether a callback is waiting for room."""
        return bool(self._waiters)

    def call_when_available(self, size: int, callback: Callable[[], None], client: str = "") -> None:
        """Call back once, when there is room. The callback may run at any time, and may only schedule work."""
        self._waiters.append((size, client, callback))

    def release(self, size: int, client: str) -> None:
        self.reserved_bytes -= size
        if client:
            self._bytes_by_client[client] -= size
            if not self._bytes_by_client[client]:
                del self._bytes_by_client[client]
        if self._waiters:
            waiters, self._waiters = self._waiters, []
            for needed, waiting_client, callback in waiters:
                if self.has_capacity(needed, waiting_client):
                    callback()
                else:
                    self._waiters.append((needed, waiting_client, callback))


class ResponseRecipient(Protocol):
    """A connection that may be cut off if its client does not read its answers."""

    client: str
    """As for `MemoryBudget.has_capacity`."""

    @property
    def unread_bytes(self) -> int: ...

    def evict(self) -> None:
        """Close the connection. The memory of its answers is free when this returns."""


class ResponseBufferBudget(MemoryBudget):
    """Answers that their clients have not read yet: `most` bytes of bodies together, without SMALL ones.

    The size of an answer is unknown until it comes, and one slow reader must not hold up others. So without room the
    client with the most unread bytes is cut off, if it has more than twice what is needed. Otherwise the answer is
    dropped. How long a client has read nothing does not matter: a client could always read a little, or reconnect."""

    def __init__(self, max_bytes: int) -> None:
        super().__init__(max_bytes)
        self.recipients: dict[ResponseRecipient, None] = {}
        """The recipients with unread answers. Each removes itself."""

    def admit(
        self, request: HttpRequest, response: HttpResponse, recipient: ResponseRecipient | None = None
    ) -> tuple[HttpResponse, MemoryReservation | None]:
        """Returns the answer to send, and what to hold until the client has read it. Without room for `response` the
        answer is an error. `recipient` None: this client is never cut off."""
        size = len(response.body)
        client = "" if recipient is None else recipient.client
        if self.has_capacity(size, client) or self._evict_slow_readers(size, client):
            if recipient is not None:
                self.recipients[recipient] = None
            return response, MemoryReservation(self, size, client)
        detail = (
            f"the answer came, but there was no room for its {size} bytes: this app has not read answers of {self.reserved_bytes} bytes yet "
            "(MESHQ_MAX_MEMORY)"
        )
        retryable = request.method.decode("latin-1") in IDEMPOTENT_METHODS
        problem = Problem(Code.BAD_GATEWAY, detail, retryable=retryable).as_response()
        problem.headers.extend(pair for pair in response.headers if pair[0] == b"Meshq-Message-Id")
        return problem, None

    def _evict_slow_readers(self, size: int, client: str) -> bool:
        while self.recipients and not self.has_capacity(size, client):
            # If others still find room, this client is over its share, and cutting them off would not help it.
            only_client = client if self.has_capacity(size) else ""
            candidates = [
                recipient for recipient in self.recipients if not only_client or recipient.client == only_client
            ]
            slowest = max(candidates, key=lambda recipient: recipient.unread_bytes, default=None)
            if slowest is None or slowest.unread_bytes <= 2 * size:
                return False
            del self.recipients[slowest]
            slowest.evict()
        return self.has_capacity(size, client)
