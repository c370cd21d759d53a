"""Dead letters: their reasons, and reading a dead letter queue.

Such a queue has three kinds of messages: records that a sidecar made (kind "x" of meshq.core.protocol.message); messages that
the broker gave up, because of too many deliveries or because no queue took them after a delay; and unreadable messages.
`parse_dead_letter` makes a Letter of each.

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
    is_valid_id,
)
from meshq.core.protocol.topology import (
    delayed_event_topic,
    parse_delay_destination,
    parse_queue_name,
    resolve_destination,
)

REJECTED = "rejected"
"""The app answered with a 4xx: the message is wrong."""
ATTEMPTS_EXHAUSTED = "attempts"
"""Every attempt failed."""
DEADLINE_EXCEEDED = "deadline"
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
REPLAY_LOOP = "loop"
"""The message was replayed MAX_REPLAYS times."""

MAX_REPLAYS = 10
"""How often a message can be replayed, unless an operator insists."""

LOST_TOPIC = "lost"
"""The topic shown for dead letters without a queue (topology.LOST)."""

UNKNOWN_ID = "unknown"
"""The id of an unreadable message."""


class DeadLetterEntry(NamedTuple):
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
    stored_in: str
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
    truncated: bool = False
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


def parse_dead_letter(
    body: bytes,
    stored_in: str,
    content_type: str,
    message_id: str,
    user: str,
    reply_to: str,
    headers: Mapping[str, Any],
) -> DeadLetterEntry:
    """A message from the queue `stored_in`, with its AMQP properties. Any bytes and headers give a Letter."""
    records, decode_error = _decode_records(body, content_type)
    first = records[0] if len(records) == 1 else None
    if isinstance(first, DeadLetter):
        return _from_record(first, stored_in, reply_to)
    entry_id = _choose_id(message_id, records, body)
    entry = DeadLetterEntry(
        entry_id, None, UNDECODABLE, decode_error, None, "", stored_in, body, records, sender=user, reply_to=reply_to
    )
    return _from_unroutable(entry, headers) if stored_in == topology.LOST_QUEUE else _from_broker_death(entry, headers)


def _decode_records(body: bytes, content_type: str) -> tuple[tuple[Message, ...], str]:
    """The records, or why they cannot be read."""
    if content_type != CONTENT_TYPE:
        return (), f"meshq did not make this message: its content type is {content_type[:100] or 'missing'}"
    try:
        return tuple(decode(body)), ""
    except DecodeError as error:
        return (), str(error)


def _choose_id(message_id: str, records: Sequence[Message], body: bytes) -> str:
    if is_valid_id(message_id) and message_id != UNKNOWN_ID:
        return message_id
    return records[0].id if records else f"{UNKNOWN_ID}-{sha256(body).hexdigest()[:12]}"


def _get_queue_topic(queue: str) -> str | None:
    return name.topic if (name := parse_queue_name(queue)) else None


def _from_record(record: DeadLetter, stored_in: str, reply_to: str) -> DeadLetterEntry:
    inner_records, _ = _decode_records(record.body, CONTENT_TYPE)
    # Pick the dead record out of its pack.
    records = tuple(message for message in inner_records if message.id == record.id) or inner_records
    return DeadLetterEntry(
        _choose_id(record.id, records, record.body),
        _get_queue_topic(stored_in) or _get_queue_topic(record.queue),
        record.reason,
        record.detail,
        record.at_ms or None,
        # A message that never reached a queue records its routing key instead.
        resolve_destination(record.queue) if record.reason == UNSENDABLE else record.queue,
        stored_in,
        record.body,
        records,
        record.status,
        record.excerpt,
        record.attempts,
        record.instance,
        record.sender,
        reply_to,
        bool(record.original_size),
    )


def _from_broker_death(entry: DeadLetterEntry, headers: Mapping[str, Any]) -> DeadLetterEntry:
    """The broker moved this message to the dead letters. The x-death header says why."""
    entry = entry._replace(topic=_get_queue_topic(entry.stored_in))
    deaths = _get_deaths(headers)
    if not deaths:
        return entry._replace(detail=entry.detail or "the reason is unknown")
    last = deaths[0]
    queue, broker_reason = str(last.get("queue", "")), str(last.get("reason", ""))
    reason = broker_reason.replace("_", "-")
    if reason == DELIVERY_LIMIT:
        detail = "the broker delivered it as often as it may, and each time the sidecar that had it was lost"
    else:
        detail = f"the broker gave it up: {broker_reason}"
    entry = entry._replace(reason=reason, detail=detail, at_ms=_get_death_time_ms(last), queue=queue)
    request, service = entry.request, (entry.topic or "").rpartition(".v")[0]
    if request is None:
        return entry
    # The service itself publishes retries, which name the first sender.
    sender = request.verified_caller if entry.sender == service else ""
    return entry._replace(attempts=request.attempt, sender=sender or entry.sender)


def _from_unroutable(entry: DeadLetterEntry, headers: Mapping[str, Any]) -> DeadLetterEntry:
    """A message that came out of the delay levels and found no queue. Its routing keys name the missing queue."""
    deaths = _get_deaths(headers)
    queue = _find_delay_destination(deaths)
    event = delayed_event_topic(queue)
    if event is not None:
        detail = f"{event} had no subscription when the delay of this event was over"
    elif queue:
        detail = f"the queue {queue} did not exist any more when the next attempt was due"
    else:
        detail = "its queue did not exist any more"
    request = entry.request
    attempts = None if request is None else request.attempt - 1
    return entry._replace(
        topic=event or _get_queue_topic(queue),
        reason=QUEUE_GONE,
        detail=detail,
        at_ms=_get_death_time_ms(deaths[0]) if deaths else None,
        queue=queue,
        attempts=attempts,
    )


def _get_deaths(headers: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """RabbitMQ's x-death header: one entry for each queue and reason, the latest first."""
    deaths = headers.get("x-death")
    return [death for death in deaths if isinstance(death, Mapping)] if isinstance(deaths, list) else []


def _find_delay_destination(deaths: Sequence[Mapping[str, Any]]) -> str:
    for death in deaths:
        keys = death.get("routing-keys")
        for key in keys if isinstance(keys, list) else ():
            if queue := parse_delay_destination(str(key)):
                return queue
    return ""


def _get_death_time_ms(death: Mapping[str, Any]) -> int | None:
    time = death.get("time")
    if isinstance(time, datetime):
        time = time if time.tzinfo is not None else time.replace(tzinfo=UTC)
        return int(time.timestamp() * 1000)
    return time * 1000 if type(time) is int and 0 < time < 2**40 else None
