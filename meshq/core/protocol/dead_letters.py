"""Dead letters: their reasons, and reading a dead letter queue.

Such a queue has three kinds of messages: records that a sidecar made (kind "x" of meshq.core.protocol.message); messages that
the broker gave up, because of too many deliveries or because no queue took them after a delay; and unreadable messages.
`read` makes a Letter of each.

Filters and alerts use the reasons, so these words never change."""

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from hashlib import sha256
from typing import Any, NamedTuple

from meshq.core.protocol import topology
from meshq.core.protocol.message import (
    CONTENT_TYPE,
    DeadLetter,
    DecodeError,
    Message,
    NativeMessage,
    Request,
    decode,
    is_id,
)
from meshq.core.protocol.topology import delay_destination, delayed_event_topic, destination, read_name

REJECTED = "rejected"
"""The app answered with a 4xx: the message is wrong."""
ATTEMPTS = "attempts"
"""Every attempt failed."""
DEADLINE = "deadline"
"""The deadline passed before the start."""
UNDECODABLE = "undecodable"
NO_SUCH_VERSION = "no-such-version"
"""No instance that satisfies the selector took the message."""
KEY_REUSED = "key-reused"
"""The idempotency key was used with another body."""
TOO_LARGE = "too-large"
"""The service takes no body of this size."""
BAD_REQUEST = "bad-request"
"""A plain message lacks what the subscription's path needs."""
DENIED = "denied"
"""The route policy of the service does not allow the sender."""
UNSENDABLE = "unsendable"
"""The broker permanently refused a spooled message or a result."""
DELIVERY_LIMIT = "delivery-limit"
"""The broker's delivery limit was reached: every sidecar that got the message was lost."""
QUEUE_GONE = "queue-gone"
"""The queue was deleted before the next attempt, or nobody subscribes to the delayed event."""
LOOP = "loop"
"""The message was replayed MAX_REPLAYS times."""

MAX_REPLAYS = 10
"""How often a message can be replayed, unless an operator insists."""

LOST_TOPIC = "lost"
"""The topic shown for dead letters without a queue (topology.LOST)."""

UNKNOWN_ID = "unknown"
"""The id of an unreadable message."""


class Letter(NamedTuple):
    """One dead letter."""

    id: str
    topic: str | None
    """None: unknown, which happens in topology.LOST."""
    reason: str
    detail: str
    at_ms: int | None
    """When the message died, Unix milliseconds; None: unknown."""
    queue: str
    """The message's source or destination: a queue or `event.<event key>`; "": unknown."""
    lies_in: str
    """The queue that has the message now."""
    body: bytes
    """The body of the broker message that died."""
    records: tuple[Message, ...]
    """The records in `body`; () if it is unreadable."""
    status: int | None = None
    """The status of the app's last answer."""
    excerpt: bytes = b""
    """The beginning of that answer."""
    attempts: int | None = None
    served_by: str = ""
    """<service>/<version>/<instance> that gave up."""
    sender: str = ""
    """The proved sender."""
    reply_to: str = ""
    cut: bool = False
    """`body` is truncated, because the broker accepts no larger message."""
    encoded_properties: bytes | None = None
    """The properties of `body`, if that is a native AMQP message which the broker itself dead-lettered."""

    @property
    def request(self) -> Request | None:
        """None if the letter is not a single request."""
        first = self.records[0] if len(self.records) == 1 else None
        return first if isinstance(first, Request) else None

    @property
    def native(self) -> NativeMessage | None:
        """The native AMQP message that died, with its body; None for a message of the mesh."""
        if self.encoded_properties is not None:
            return NativeMessage("", self.encoded_properties, body=self.body)
        request = self.request
        if request is None or request.native is None:
            return None
        return request.native._replace(body=request.with_native_body().body or b"")

    @property
    def instance(self) -> str | None:
        return self.served_by.rpartition("/")[2] or None


def read(
    body: bytes, lies_in: str, content_type: str, ident: str, user: str, reply_to: str, headers: Mapping[str, Any]
) -> Letter:
    """A message from the queue `lies_in`, with its AMQP properties. Any bytes and headers give a Letter."""
    records, fault = _decoded(body, content_type)
    first = records[0] if len(records) == 1 else None
    if isinstance(first, DeadLetter):
        return _buried(first, lies_in, reply_to)
    name = _id(ident, records, body)
    letter = Letter(name, None, UNDECODABLE, fault, None, "", lies_in, body, records, sender=user, reply_to=reply_to)
    return _lost(letter, headers) if lies_in == topology.LOST else _given_up(letter, headers)


def _decoded(body: bytes, content_type: str) -> tuple[tuple[Message, ...], str]:
    """The records, or why they cannot be read."""
    if content_type != CONTENT_TYPE:
        return (), f"meshq did not make this message: its content type is {content_type[:100] or 'missing'}"
    try:
        return tuple(decode(body)), ""
    except DecodeError as error:
        return (), str(error)


def _id(ident: str, records: Sequence[Message], body: bytes) -> str:
    if is_id(ident) and ident != UNKNOWN_ID:
        return ident
    return records[0].id if records else f"{UNKNOWN_ID}-{sha256(body).hexdigest()[:12]}"


def _topic_of(queue: str) -> str | None:
    return name.topic if (name := read_name(queue)) else None


def _buried(record: DeadLetter, lies_in: str, reply_to: str) -> Letter:
    inside, _ = _decoded(record.body, CONTENT_TYPE)
    # Pick the dead record out of its pack.
    records = tuple(message for message in inside if message.id == record.id) or inside
    return Letter(
        _id(record.id, records, record.body),
        _topic_of(lies_in) or _topic_of(record.queue),
        record.reason,
        record.detail,
        record.at_ms or None,
        # A message that never reached a queue records its routing key instead.
        destination(record.queue) if record.reason == UNSENDABLE else record.queue,
        lies_in,
        record.body,
        records,
        record.status,
        record.excerpt,
        record.attempts,
        record.instance,
        record.sender,
        reply_to,
        bool(record.whole),
    )


def _given_up(letter: Letter, headers: Mapping[str, Any]) -> Letter:
    """The broker moved this message to the dead letters. The x-death header says why."""
    letter = letter._replace(topic=_topic_of(letter.lies_in))
    deaths = _deaths(headers)
    if not deaths:
        return letter._replace(detail=letter.detail or "the reason is unknown")
    last = deaths[0]
    queue, why = str(last.get("queue", "")), str(last.get("reason", ""))
    reason = why.replace("_", "-")
    if reason == DELIVERY_LIMIT:
        detail = "the broker delivered it as often as it may, and each time the sidecar that had it was lost"
    else:
        detail = f"the broker gave it up: {why}"
    letter = letter._replace(reason=reason, detail=detail, at_ms=_time(last), queue=queue)
    request, service = letter.request, (letter.topic or "").rpartition(".v")[0]
    if request is None:
        return letter
    # The service itself publishes retries, which name the first sender.
    sender = request.proved_caller if letter.sender == service else ""
    return letter._replace(attempts=request.attempt, sender=sender or letter.sender)


def _lost(letter: Letter, headers: Mapping[str, Any]) -> Letter:
    """A message that came out of the delay levels and found no queue. Its routing keys name the missing queue."""
    deaths = _deaths(headers)
    queue = _came_out_for(deaths)
    event = delayed_event_topic(queue)
    if event is not None:
        detail = f"{event} had no subscription when the delay of this event was over"
    elif queue:
        detail = f"the queue {queue} did not exist any more when the next attempt was due"
    else:
        detail = "its queue did not exist any more"
    request = letter.request
    attempts = None if request is None else request.attempt - 1
    return letter._replace(
        topic=event or _topic_of(queue),
        reason=QUEUE_GONE,
        detail=detail,
        at_ms=_time(deaths[0]) if deaths else None,
        queue=queue,
        attempts=attempts,
    )


def _deaths(headers: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """RabbitMQ's x-death header: one entry for each queue and reason, the latest first."""
    deaths = headers.get("x-death")
    return [death for death in deaths if isinstance(death, Mapping)] if isinstance(deaths, list) else []


def _came_out_for(deaths: Sequence[Mapping[str, Any]]) -> str:
    for death in deaths:
        keys = death.get("routing-keys")
        for key in keys if isinstance(keys, list) else ():
            if queue := delay_destination(str(key)):
                return queue
    return ""


def _time(death: Mapping[str, Any]) -> int | None:
    time = death.get("time")
    if isinstance(time, datetime):
        time = time if time.tzinfo is not None else time.replace(tzinfo=UTC)
        return int(time.timestamp() * 1000)
    return time * 1000 if type(time) is int and 0 < time < 2**40 else None
