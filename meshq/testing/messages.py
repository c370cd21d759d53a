"""Sent messages and dead letters for assertions, decoded. Messages are recorded at the broker's interface, so that tests
see exactly the messages that travel."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from starlette.routing import compile_path

from meshq.adapters.embedded.broker import EmbeddedBroker, EmbeddedHub
from meshq.core.http import HttpRequest, header
from meshq.core.names import parse_topic
from meshq.core.protocol.dead_letters import Letter
from meshq.core.protocol.message import Request
from meshq.core.protocol.message import decode as decode_messages
from meshq.core.protocol.topology import delayed_event_topic, destination, read_name
from meshq.interfaces import Publication, Published
from meshq.sdk.bodies import Invalid, decode
from meshq.sdk.operation import parse


@dataclass(frozen=True, slots=True)
class Message:
    """One call or event that the broker accepted.

    Compare its fields: `[each.body for each in mesh.sent("orders")] == [{"item": "tea"}]`.
    """

    id: str
    caller: str
    """The service that sent it."""
    to: str
    """The called service, or the name of the event."""
    major: int
    """The major version of the service or the event."""
    operation: str
    """`POST /create`; "" for an event."""
    body: Any
    """Decoded by its content type: JSON and msgpack as values, text as str, else bytes; None without a body."""
    key: str
    """The ordering key, "" without one."""
    idempotency_key: str
    """The sender's idempotency key; "" without one."""
    durable: bool
    """Whether it was sent with `send` or `publish`, so that nobody waits for its answer."""
    attempts: int
    """How often a handler got the message. For an event: the maximum over its subscribers."""
    at: float
    """Seconds of the mesh's clock since the mesh was opened."""
    headers: Mapping[str, str] = field(repr=False)
    """As the sender gave them, with names in lower case."""
    content: bytes = field(repr=False)
    """The body as it was sent."""

    def as_(self, wanted: Any) -> Any:
        """The body as a model, a dataclass, `list[Order]`. Raises Problem `invalid`."""
        return decode(self.content, self.headers.get("content-type", ""), wanted)

    def __str__(self) -> str:
        what = f"{self.caller} -> {self.to}@{self.major} {self.operation}".rstrip()
        key = f", key {self.key!r}" if self.key else ""
        return f"+{self.at:.3f} s  {what}  {self.body!r}{key}, attempts: {self.attempts}"


@dataclass(frozen=True, slots=True)
class Dead:
    id: str
    reason: str
    """`attempts`, `rejected`, `deadline`, ...: as `meshq dead list` shows it."""
    detail: str
    status: int | None
    """The status of the handler's last answer."""
    attempts: int | None
    operation: str
    """"" for an event."""
    body: Any
    """As in Message."""
    event: str
    """The event's topic, `payments.settled.v1`; "" for a call."""

    def __str__(self) -> str:
        what = self.event or self.operation
        return (
            f"{what}  {self.body!r}  {self.reason} after {self.attempts} attempts, status {self.status}: {self.detail}"
        )


def _message(request: Request, to: str, major: int, at: float, attempts: int) -> Message:
    return Message(
        id=request.id,
        caller=request.caller,
        to=to,
        major=major,
        operation="" if request.event else _operation(request),
        body=_body(request),
        key=request.key,
        idempotency_key=(header(request.headers, b"idempotency-key") or b"").decode("latin-1"),
        durable=request.durable,
        attempts=attempts,
        at=at,
        headers={name.decode("latin-1").lower(): value.decode("latin-1") for name, value in request.headers},
        content=request.body or b"",
    )


def dead(letter: Letter) -> Dead:
    request = letter.request
    return Dead(
        id=letter.id,
        reason=letter.reason,
        detail=letter.detail,
        status=letter.status,
        attempts=letter.attempts,
        operation="" if request is None or request.event else _operation(request),
        body=letter.body if request is None else _body(request),
        event="" if request is None else request.event,
    )


def _operation(request: Request) -> str:
    return f"{request.method} {request.target.decode('latin-1')}"


def _body(request: Request) -> Any:
    content_type = (header(request.headers, b"content-type") or b"").decode("latin-1")
    try:
        return decode(request.body, content_type, Any)
    except Invalid:
        return request.body


_ACCEPTED = (Published.CONFIRMED, Published.UNROUTABLE)
"""UNROUTABLE: an event without subscribers, or a call to a queue that is gone."""


class _Sent(NamedTuple):
    request: Request
    topic: str
    at: float


class Recorder:
    """`passed` gives the seconds since the mesh was opened."""

    def __init__(self, passed: Callable[[], float]) -> None:
        self._passed = passed
        self._sent: dict[str, _Sent] = {}
        """By id: a repeated attempt is the same message."""
        self._attempts: dict[str, int] = {}

    def note(self, publication: Publication) -> None:
        to = destination(publication.key)
        event = delayed_event_topic(to)
        name = read_name(to)
        topic = event if event is not None else None if name is None else name.topic
        if topic is None:  # an answer, or a dead letter
            return
        for each in decode_messages(publication.body):
            if isinstance(each, Request) and not each.mirrored:
                self._sent.setdefault(each.id, _Sent(each, topic, self._passed()))

    def note_attempt(self, request: HttpRequest) -> None:
        ident = (header(request.headers, b"meshq-message-id") or b"").decode("latin-1")
        attempt = int(header(request.headers, b"meshq-attempt") or b"1")
        self._attempts[ident] = max(attempt, self._attempts.get(ident, 0))

    def calls(self, service: str, operation: str | None) -> list[Message]:
        """In the order in which they were sent. Raises ValueError for a malformed operation."""
        found = [each for each in self._messages(events=False) if each.to == service]
        return found if operation is None else [each for each in found if is_request(each.operation, operation)]

    def events(self, address: str) -> list[Message]:
        return [each for each in self._messages(events=True) if is_event(each.to, each.major, address)]

    def _messages(self, *, events: bool) -> list[Message]:
        found = []
        for sent in self._sent.values():
            if bool(sent.request.event) is events:
                attempts = self._attempts.get(sent.request.id, 0)
                found.append(_message(sent.request, *parse_topic(sent.topic), sent.at, attempts))
        return found


class RecordedBroker(EmbeddedBroker):
    def __init__(self, hub: EmbeddedHub, user: str, recorder: Recorder) -> None:
        super().__init__(hub, user)
        self._recorder = recorder

    def send(self, publication: Publication) -> bool:
        sent = super().send(publication)
        if sent:
            self._recorder.note(publication)
        return sent

    def publish(self, publication: Publication, done: Callable[[Published], None]) -> None:
        def told(fate: Published) -> None:
            if fate in _ACCEPTED:
                self._recorder.note(publication)
            done(fate)

        super().publish(publication, told)


def is_request(asked: str, operation: str) -> bool:
    """Whether `asked`, a method and a target, is the `operation`. That may have path parameters, `GET /orders/{id}`.
    Without a query it matches any query."""
    method, _, target = asked.partition(" ")
    wanted = parse(operation)
    path = target if "?" in wanted.path else target.partition("?")[0]
    return method == wanted.method and (path == wanted.path or bool(compile_path(wanted.path)[0].match(path)))


def is_event(name: str, major: int, address: str) -> bool:
    """`address`: `payments.settled@2`, or without a major version."""
    wanted, _, of = address.partition("@")
    return name == wanted and of in ("", str(major))
