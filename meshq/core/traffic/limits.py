"""Size limits: for one message, for the records in one broker message (a pack, core/protocol/message.py), and for the bodies
that one process holds.

The broker's `max_message_size` may be below MESHQ_MAX_BODY. If a request is too large for the broker, it is refused
before it is sent. An answer that is too large is replaced by a fault, and a dead letter is truncated.

A body counts as long as it exists. Every object that holds a body also holds a `Held`, which gives the bytes back when
the garbage collector takes it."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Protocol, TypeVar

from meshq.core.errors import Code, Problem
from meshq.core.http import SAFE_METHODS, HttpRequest, HttpResponse
from meshq.core.names import parse_topic
from meshq.core.protocol.message import DeadLetter, DecodeError, Fault, Message, Request, Response, decode, encode
from meshq.core.registry.instances import LIVE, Snapshot

ROOM = 16 * 1024
"""How many bytes a durable message may grow by: as a retry, and as a dead letter with its reason."""


def fits(size: int, largest: int | None) -> bool:
    """Whether the broker accepts a durable request of `size` encoded bytes, and later its retries and dead letter.
    `largest` is the broker's limit."""
    return largest is None or size + ROOM <= largest


def too_large(size: int, largest: int) -> Problem:
    """Why a request is not sent."""
    return Problem(Code.TOO_LARGE, f"the request has {size} bytes, and {_limit(largest)}")


def answer_too_large(size: int, largest: int) -> Problem:
    """What a client without meshq gets instead of an answer."""
    return Problem(Code.BAD_GATEWAY, f"the answer has {size} bytes, and {_limit(largest)}", retryable=False)


def less(body: bytes, largest: int) -> bytes:
    """The replacement for answers or a dead letter that are larger than `largest`."""
    return b"".join([encode(_less(record, len(body), largest)) for record in decode(body)])


def _less(record: Message, size: int, largest: int) -> Message:
    match record:
        case Response():
            detail = f"the answer ({record.status}) has {size} bytes, and {_limit(largest)}"
            fault = Fault(record.id, Code.BAD_GATEWAY, detail, False, record.served_by)
            fault = fault._replace(failed=record.failed, callback=record.callback, trace=record.trace)
            return fault._replace(tracestate=record.tracestate, baggage=record.baggage)
        case DeadLetter():
            with suppress(DecodeError):
                if len(smaller := _without_unwrapped_bodies(record.body)) < len(record.body):
                    return record._replace(body=smaller)
            whole = len(record.body)
            detail = f"{record.detail} (only the beginning of its {whole} bytes is kept: {_limit(largest)})"
            return record._replace(
                detail=detail, body=_beginning(record.body, whole - (size - largest) - ROOM), whole=whole
            )
        case _:
            return record


def _without_unwrapped_bodies(body: bytes) -> bytes:
    """Keep only the published body of a native message: the sidecar can take it out of its envelope again."""
    return b"".join([encode(item.with_native_body() if isinstance(item, Request) else item) for item in decode(body)])


def _beginning(message: bytes, most: int) -> bytes:
    """The beginning of the message, at most `most` bytes; a valid record if possible."""
    try:
        (record,) = decode(message)
    except ValueError:
        record = None
    if isinstance(record, Request | Response) and record.body:
        kept = most - (len(message) - len(record.body))
        if kept >= 0:
            return encode(record._replace(body=record.body[:kept]))
    return message[: max(0, most)]


def _limit(largest: int) -> str:
    return f"the broker takes at most {largest} in one message (its max_message_size)"


T = TypeVar("T")

PACK_BYTES = 64 * 1024
PACK_ANSWERS = 50
"""The most answers, or results, in a pack."""
MAX_CALLS = 16
SHARE = 4
"""A pack of calls goes to one instance, so it fills at most 1/SHARE of an instance's capacity. Simultaneous calls then
still spread over instances, and an app with little capacity gets them one by one."""


def groups(items: Iterable[T], size: Callable[[T], int], most: int) -> Iterator[list[T]]:
    """`items` in order, in groups of at most `most` items and PACK_BYTES. A larger item goes alone."""
    group: list[T] = []
    total = 0
    for item in items:
        length = size(item)
        if group and (len(group) == most or total + length > PACK_BYTES):
            yield group
            group, total = [], 0
        group.append(item)
        total += length
    if group:
        yield group


def room_for_calls(topic: str, snapshot: Snapshot) -> int:
    """How many calls to `topic` may travel in one message; 1 if the capacity of its instances is unknown."""
    name, major = parse_topic(topic)
    service = snapshot.services.get(name)
    if service is None:
        return 1
    capacity = min((i.load.capacity for i in service.of_major(major) if i.state in LIVE), default=0)
    return max(1, min(capacity // SHARE, MAX_CALLS))


SMALL = 16 * 1024
"""Smaller bodies are not counted, because the number of messages bounds them."""


class Held:
    """Counts bytes against a Memory for as long as this object exists. `client`: as for `Memory.has_room`."""

    __slots__ = ("_client", "_memory", "_size")

    def __init__(self, memory: "Memory", size: int, client: str = "") -> None:
        self._memory = memory
        self._size = size
        self._client = client
        memory.hold(size, client)

    def __del__(self) -> None:
        self._memory.give_back(self._size, self._client)


class Memory:
    """A budget of `most` bytes. A larger body fits if nothing else is held.

    A few named clients cannot use up the budget: each may hold only as much as it leaves free. One client can hold a
    half, a second one then a quarter. Over time both settle at a third."""

    def __init__(self, most: int) -> None:
        self.most = most
        self.held = 0
        self._of: dict[str, int] = {}
        """Client -> the bytes that it holds."""
        self._waiting: list[tuple[int, str, Callable[[], None]]] = []

    def has_room(self, size: int, client: str = "") -> bool:
        """`client` "": a client without a name, which may take all the room."""
        if not self.held:
            return True
        free = self.most - self.held - size
        own = self._of.get(client, 0) if client else 0
        return free >= (own + size if own else 0)

    def hold(self, size: int, client: str) -> None:
        self.held += size
        if client:
            self._of[client] = self._of.get(client, 0) + size

    @property
    def wanted(self) -> bool:
        """Whether a callback is waiting for room."""
        return bool(self._waiting)

    def wait(self, size: int, callback: Callable[[], None], client: str = "") -> None:
        """Call back once, when there is room. The callback may run at any time, and may only schedule work."""
        self._waiting.append((size, client, callback))

    def give_back(self, size: int, client: str) -> None:
        self.held -= size
        if client:
            self._of[client] -= size
            if not self._of[client]:
                del self._of[client]
        if self._waiting:
            waiting, self._waiting = self._waiting, []
            for needed, who, callback in waiting:
                if self.has_room(needed, who):
                    callback()
                else:
                    self._waiting.append((needed, who, callback))


class Recipient(Protocol):
    """A connection that may be cut off if its client does not read its answers."""

    client: str
    """As for `Memory.has_room`."""

    @property
    def unread_bytes(self) -> int: ...

    def cut_off(self) -> None:
        """Close the connection. The memory of its answers is free when this returns."""


class Unread(Memory):
    """Answers that their clients have not read yet: `most` bytes of bodies together, without SMALL ones.

    The size of an answer is unknown until it comes, and one slow reader must not hold up others. So without room the
    client with the most unread bytes is cut off, if it has more than twice what is needed. Otherwise the answer is
    dropped. How long a client has read nothing does not matter: a client could always read a little, or reconnect."""

    def __init__(self, most: int) -> None:
        super().__init__(most)
        self.recipients: dict[Recipient, None] = {}
        """The recipients with unread answers. Each removes itself."""

    def take(
        self, request: HttpRequest, response: HttpResponse, recipient: Recipient | None = None
    ) -> tuple[HttpResponse, Held | None]:
        """Returns the answer to send, and what to hold until the client has read it. Without room for `response` the
        answer is an error. `recipient` None: this client is never cut off."""
        size = len(response.body)
        client = "" if recipient is None else recipient.client
        if self.has_room(size, client) or self._make_room(size, client):
            if recipient is not None:
                self.recipients[recipient] = None
            return response, Held(self, size, client)
        detail = (
            f"the answer came, but there was no room for its {size} bytes: this app has not read answers of {self.held} bytes yet "
            "(MESHQ_MAX_MEMORY)"
        )
        retryable = request.method.decode("latin-1") in SAFE_METHODS
        problem = Problem(Code.BAD_GATEWAY, detail, retryable=retryable).as_response()
        problem.headers.extend(each for each in response.headers if each[0] == b"Meshq-Message-Id")
        return problem, None

    def _make_room(self, size: int, client: str) -> bool:
        while self.recipients and not self.has_room(size, client):
            # If others still find room, this client is over its share, and cutting them off would not help it.
            own = client if self.has_room(size) else ""
            among = [each for each in self.recipients if not own or each.client == own]
            greediest = max(among, key=lambda each: each.unread_bytes, default=None)
            if greediest is None or greediest.unread_bytes <= 2 * size:
                return False
            del self.recipients[greediest]
            greediest.cut_off()
        return self.has_room(size, client)
