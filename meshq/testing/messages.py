"""Sent messages and dead letters for assertions, decoded. Messages are recorded at the broker's interface, so that tests
see exactly the messages that travel."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from starlette.routing import compile_path

from meshq.adapters.embedded.broker import EmbeddedBroker, EmbeddedHub
from meshq.core.http import HttpRequest, get_header
from meshq.core.names import parse_topic
from meshq.core.protocol.dead_letters import DeadLetterEntry
from meshq.core.protocol.message import Request
from meshq.core.protocol.message import decode as decode_messages
from meshq.core.protocol.topology import delayed_event_topic, parse_queue_name, resolve_destination
from meshq.interfaces import Publication, PublishOutcome
from meshq.sdk.bodies import InvalidBodyError, decode
from meshq.sdk.operation import parse_operation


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

    def as_(self, expected_type: Any) -> Any:
        """The body as a model, a dataclass, `list[Order]`. Raises Problem `invalid`."""
        return decode(self.content, self.headers.get("content-type", ""), expected_type)

    def __str__(self) -> str:
        label = f"{self.caller} -> {self.to}@{self.major} {self.operation}".rstrip()
        key = f", key {self.key!r}" if self.key else ""
        return f"+{self.at:.3f} s  {label}  {self.body!r}{key}, attempts: {self.attempts}"


@dataclass(frozen=True, slots=True)
class DeadLetter:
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
        label = self.event or self.operation
        return (
            f"{label}  {self.body!r}  {self.reason} after {self.attempts} attempts, status {self.status}: {self.detail}"
        )


def _build_message(request: Request, to: str, major: int, at: float, attempts: int) -> Message:
    return Message(
        id=request.id,
        caller=request.caller,
        to=to,
        major=major,
        operation="" if request.event else _format_operation(request),
        body=_decode_body(request),
        key=request.key,
        idempotency_key=(get_header(request.headers, b"idempotency-key") or b"").decode("latin-1"),
        durable=request.durable,
        attempts=attempts,
        at=at,
        headers={name.decode("latin-1").lower(): value.decode("latin-1") for name, value in request.headers},
        content=request.body or b"",
    )


def build_dead_letter(entry: DeadLetterEntry) -> DeadLetter:
    request = entry.request
    return DeadLetter(
        id=entry.id,
        reason=entry.reason,
        detail=entry.detail,
        status=entry.status,
        attempts=entry.attempts,
        operation="" if request is None or request.event else _format_operation(request),
        body=entry.body if request is None else _decode_body(request),
        event="" if request is None else request.event,
    )


def _format_operation(request: Request) -> str:
    return f"{request.method} {request.target.decode('latin-1')}"


def _decode_body(request: Request) -> Any:
    content_type = (get_header(request.headers, b"content-type") or b"").decode("latin-1")
    try:
        return decode(request.body, content_type, Any)
    except InvalidBodyError:
        return request.body


_ACCEPTED_OUTCOMES = (PublishOutcome.CONFIRMED, PublishOutcome.UNROUTABLE)
"""UNROUTABLE: an event without subscribers, or a call to a queue that is gone."""


class _SentRequest(NamedTuple):
    request: Request
    topic: str
    at: float


class MessageRecorder:
    """`get_elapsed` gives the seconds since the mesh was opened."""

    def __init__(self, get_elapsed: Callable[[], float]) -> None:
        self._get_elapsed = get_elapsed
        self._sent: dict[str, _SentRequest] = {}
        """By id: a repeated attempt is the same message."""
        self._attempts: dict[str, int] = {}

    def record(self, publication: Publication) -> None:
        target = resolve_destination(publication.routing_key)
        event = delayed_event_topic(target)
        name = parse_queue_name(target)
        topic = event if event is not None else None if name is None else name.topic
        if topic is None:  # an answer, or a dead letter
            return
        for message in decode_messages(publication.body):
            if isinstance(message, Request) and not message.mirrored:
                self._sent.setdefault(message.id, _SentRequest(message, topic, self._get_elapsed()))

    def record_attempt(self, request: HttpRequest) -> None:
        message_id = (get_header(request.headers, b"meshq-message-id") or b"").decode("latin-1")
        attempt = int(get_header(request.headers, b"meshq-attempt") or b"1")
        self._attempts[message_id] = max(attempt, self._attempts.get(message_id, 0))

    def get_calls(self, service: str, operation: str | None) -> list[Message]:
        """In the order in which they were sent. Raises ValueError for a malformed operation."""
        messages = [message for message in self._get_messages(events=False) if message.to == service]
        return (
            messages
            if operation is None
            else [message for message in messages if matches_operation(message.operation, operation)]
        )

    def get_events(self, address: str) -> list[Message]:
        return [
            message for message in self._get_messages(events=True) if matches_event(message.to, message.major, address)
        ]

    def _get_messages(self, *, events: bool) -> list[Message]:
        messages = []
        for sent in self._sent.values():
            if bool(sent.request.event) is events:
                attempts = self._attempts.get(sent.request.id, 0)
                messages.append(_build_message(sent.request, *parse_topic(sent.topic), sent.at, attempts))
        return messages


class RecordingBroker(EmbeddedBroker):
    def __init__(self, hub: EmbeddedHub, user: str, recorder: MessageRecorder) -> None:
        super().__init__(hub, user)
        self._recorder = recorder

    def send(self, publication: Publication) -> bool:
        sent = super().send(publication)
        if sent:
            self._recorder.record(publication)
        return sent

    def publish(self, publication: Publication, on_done: Callable[[PublishOutcome], None]) -> None:
        def on_outcome(outcome: PublishOutcome) -> None:
            if outcome in _ACCEPTED_OUTCOMES:
                self._recorder.record(publication)
            on_done(outcome)

        super().publish(publication, on_outcome)


def matches_operation(request_line: str, operation: str) -> bool:
    """Whether `request_line`, a method and a target, is the `operation`. That may have path parameters, `GET /orders/{id}`.
    Without a query it matches any query."""
    method, _, target = request_line.partition(" ")
    expected = parse_operation(operation)
    path = target if "?" in expected.path else target.partition("?")[0]
    return method == expected.method and (path == expected.path or bool(compile_path(expected.path)[0].match(path)))


def matches_event(name: str, major: int, address: str) -> bool:
    """`address`: `payments.settled@2`, or without a major version."""
    expected_name, _, expected_major = address.partition("@")
    return name == expected_name and expected_major in ("", str(major))
