"""Size limits for one message, for a batch of records, and for the bodies that one process holds in memory.

The broker's `max_message_size` may be below MESHQ_MAX_BODY. A request that is too large for the broker is rejected
before it is sent. An oversized response is replaced by an error reply, and an oversized dead letter is truncated.

A body counts against the memory budget for as long as it exists. Every object that holds a body also holds a
`MemoryReservation`, which releases the bytes when it is garbage-collected.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Protocol, TypeVar

from meshq.core.errors import Code, Problem
from meshq.core.http import IDEMPOTENT_METHODS, HttpRequest, HttpResponse
from meshq.core.names import parse_topic
from meshq.core.protocol.message import DeadLetter, DecodeError, ErrorReply, Message, Request, Response, decode, encode
from meshq.core.registry.instances import LIVE_STATES, Snapshot

GROWTH_MARGIN_BYTES = 16 * 1024
"""The space reserved for a durable message to grow when it is retried or dead-lettered."""


def fits_broker_limit(size: int, max_bytes: int | None) -> bool:
    """Return whether a durable request of `size` encoded bytes, its retries and its dead letter fit the broker.

    `max_bytes` is the broker's message size limit, or None if it is unknown.
    """
    return max_bytes is None or size + GROWTH_MARGIN_BYTES <= max_bytes


def request_too_large(size: int, max_bytes: int) -> Problem:
    """Return the error for a request that exceeds the broker's message size limit."""
    return Problem(Code.TOO_LARGE, f"the request has {size} bytes, but {_describe_limit(max_bytes)}")


def response_too_large(size: int, max_bytes: int) -> Problem:
    """Return the error that an external AMQP client receives instead of an oversized response."""
    return Problem(
        Code.BAD_GATEWAY, f"the response has {size} bytes, but {_describe_limit(max_bytes)}", retryable=False
    )


def shrink_to_fit(body: bytes, max_bytes: int) -> bytes:
    """Shrink an oversized broker message: replace responses with error replies, and truncate a dead letter."""
    return b"".join([encode(_shrink_record(record, len(body), max_bytes)) for record in decode(body)])


def _shrink_record(record: Message, size: int, max_bytes: int) -> Message:
    match record:
        case Response():
            detail = f"the response ({record.status}) has {size} bytes, but {_describe_limit(max_bytes)}"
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
            detail = f"{record.detail} (truncated from {original_size} bytes: {_describe_limit(max_bytes)})"
            return record._replace(
                detail=detail,
                body=_truncate_message(record.body, original_size - (size - max_bytes) - GROWTH_MARGIN_BYTES),
                original_size=original_size,
            )
        case _:
            return record


def _without_unwrapped_bodies(body: bytes) -> bytes:
    """Keep only the published body of each native message. The sidecar can unwrap it again."""
    return b"".join([encode(item.with_native_body() if isinstance(item, Request) else item) for item in decode(body)])


def _truncate_message(message: bytes, max_bytes: int) -> bytes:
    """Truncate a message to `max_bytes`, keeping it a valid record if possible."""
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
    return f"the broker accepts at most {max_bytes} bytes per message (its max_message_size)"


T = TypeVar("T")

MAX_BATCH_BYTES = 64 * 1024
MAX_BATCH_REPLIES = 50
"""The maximum number of replies or results in a batch."""
MAX_BATCH_CALLS = 16
BATCH_CAPACITY_DIVISOR = 4
"""A batch of calls goes to one instance, so its size is limited to the instance's capacity divided by this.

Concurrent calls then still spread over instances, and an app with little capacity receives them one by one.
"""


def split_into_batches(items: Iterable[T], size: Callable[[T], int], max_items: int) -> Iterator[list[T]]:
    """Yield `items` in order, in batches of at most `max_items` and `MAX_BATCH_BYTES`. A larger item goes alone."""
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
    """Return how many calls to `topic` may share one message; 1 if the capacity of its instances is unknown."""
    name, major = parse_topic(topic)
    service = snapshot.services.get(name)
    if service is None:
        return 1
    capacity = min((i.load.capacity for i in service.get_instances(major) if i.state in LIVE_STATES), default=0)
    return max(1, min(capacity // BATCH_CAPACITY_DIVISOR, MAX_BATCH_CALLS))


SMALL_BODY_BYTES = 16 * 1024
"""Smaller bodies are not counted, because the number of messages bounds them."""


class MemoryReservation:
    """Counts `size` bytes against a `MemoryBudget`, on behalf of `client`, for as long as this object exists."""

    __slots__ = ("_budget", "_client", "_size")

    def __init__(self, budget: "MemoryBudget", size: int, client: str = "") -> None:
        self._budget = budget
        self._size = size
        self._client = client
        budget.reserve(size, client)

    def __del__(self) -> None:
        self._budget.release(self._size, self._client)


class MemoryBudget:
    """A budget of `max_bytes` for message bodies. A larger body is admitted if nothing else is reserved.

    A few named clients cannot exhaust the budget, because each may hold only as much as it leaves free. One client can
    hold half, and a second one then a quarter. Over time both settle at a third.
    """

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self.reserved_bytes = 0
        self._bytes_by_client: dict[str, int] = {}
        self._waiters: list[tuple[int, str, Callable[[], None]]] = []

    def has_capacity(self, size: int, client: str = "") -> bool:
        """Return whether `size` more bytes fit. An unnamed client ("") is exempt from the per-client share."""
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
        """Whether a callback is waiting for capacity."""
        return bool(self._waiters)

    def call_when_available(self, size: int, callback: Callable[[], None], client: str = "") -> None:
        """Call `callback` once, when `size` bytes fit. It may run from a finalizer, so it must only schedule work."""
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
    """A connection that may be closed if its client does not read its responses."""

    client: str
    """The client name for `MemoryBudget.has_capacity`."""

    @property
    def unread_bytes(self) -> int: ...

    def evict(self) -> None:
        """Close the connection. The memory of its responses is released when this returns."""


class ResponseBufferBudget(MemoryBudget):
    """A budget for responses that clients have not read yet. Bodies below `SMALL_BODY_BYTES` are not counted.

    A response's size is unknown until it arrives, and one slow reader must not block others. So when the budget is
    exhausted, the connection with the most unread bytes is closed, provided that it holds more than twice the bytes
    needed. Otherwise the response is dropped. Idle time is not a criterion, because a client could always read a
    little, or reconnect.
    """

    def __init__(self, max_bytes: int) -> None:
        super().__init__(max_bytes)
        self.recipients: dict[ResponseRecipient, None] = {}
        """The recipients with unread responses, as an ordered set. Each removes itself."""

    def admit(
        self, request: HttpRequest, response: HttpResponse, recipient: ResponseRecipient | None = None
    ) -> tuple[HttpResponse, MemoryReservation | None]:
        """Reserve memory for a response, evicting slow readers if necessary.

        Args:
            request: The request, whose method determines whether an error is retryable.
            response: The response to buffer.
            recipient: The client's connection, or None if it must never be evicted.

        Returns:
            The response and a reservation to hold until the client has read it, or an error response and None if the
            response does not fit.
        """
        size = len(response.body)
        client = "" if recipient is None else recipient.client
        if self.has_capacity(size, client) or self._evict_slow_readers(size, client):
            if recipient is not None:
                self.recipients[recipient] = None
            return response, MemoryReservation(self, size, client)
        detail = (
            f"the response was dropped because its {size} bytes do not fit in memory: "
            f"this app has not yet read {self.reserved_bytes} bytes of earlier responses (MESHQ_MAX_MEMORY)"
        )
        retryable = request.method.decode("latin-1") in IDEMPOTENT_METHODS
        problem = Problem(Code.BAD_GATEWAY, detail, retryable=retryable).as_response()
        problem.headers.extend(pair for pair in response.headers if pair[0] == b"Meshq-Message-Id")
        return problem, None

    def _evict_slow_readers(self, size: int, client: str) -> bool:
        while self.recipients and not self.has_capacity(size, client):
            # If the budget has space for others, this client is over its share, and evicting them would not help.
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
