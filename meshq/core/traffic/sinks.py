"""Events and calls that leave the mesh: they go to clients without meshq, as plain messages that any client reads
(docs/from-rabbitmq.md)."""

import json
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, TypeVar
from urllib.parse import unquote_to_bytes

from meshq.core.errors import Code, Problem, Refused, refuse
from meshq.core.http import Headers, header
from meshq.core.interop.amqp_mapping import MOST_BYTES, KeyTemplate, Lacking, as_text, decode_value, fit, properties
from meshq.core.interop.amqp_properties import DELIVERY_HEADERS, ROUTING_HEADERS, AmqpProperties
from meshq.core.names import EventAddress, check_service, parse_event
from meshq.core.protocol.cloudevents import EncodedEvent
from meshq.core.protocol.message import Request
from meshq.core.protocol.topology import PREFIX
from meshq.core.subscriptions.model import Existing
from meshq.core.validation import MapReader, parse_flag, read_each

EVENT_KEYS, WORKER_KEYS = ("event", "to", "cloudEvents", "celery"), ("service", "to", "celery")
EVENT = '{event: orders.placed, to: {exchange: shop, key: "order.{type}"}}'
WORKER = "{service: thumbnails, to: {queue: thumbnails}}"
ORDERING = "meshq-key"
"""The header with the ordering key."""
NOBODY = f"{PREFIX}nobody"
"""The `reply_to` of a durable call: no queue has this name. Many workers fail on a message without a `reply_to`."""
LONGEST_TYPE = 255
LONGEST_DETAIL = 1000
_LEFT_OUT = frozenset(
    b"accept accept-encoding accept-language authorization cookie prefer user-agent x-api-key "
    b"amqp-header-authorization amqp-header-cookie".split()
)
"""Fields that were for the sidecar, and credentials: anyone may be reading the exchange."""


class Sink(NamedTuple):
    event: EventAddress
    exchange: str
    """Empty for a queue, whose name is then the key."""
    key: KeyTemplate
    cloudevents: bool = False
    """Whether the event's attributes are sent too, as in the AMQP binding of CloudEvents 1.0.2 (section 3.1.3)."""
    celery: bool = False
    """Its consumers are Celery workers, and the event is a task (core/interop/celery.py)."""


class Worker(NamedTuple):
    """A client without meshq that answers to `reply_to`."""

    service: str
    """The name by which apps call it."""
    exchange: str
    """Empty for a queue, as in Sink."""
    key: KeyTemplate
    celery: bool = False
    """A Celery worker, which gets each call as a task."""


_Place = TypeVar("_Place", Sink, Worker)
_Where = tuple[str, KeyTemplate]
"""Exchange and routing key."""


def parse_sinks(given: object) -> tuple[Sink, ...]:
    """Read a list in YAML, or the same as JSON. Raises ValueError with every fault."""
    return _parse(given, _sink, EVENT)


def parse_workers(given: object) -> tuple[Worker, ...]:
    """Like `parse_sinks`."""
    return _parse(given, _worker, WORKER)


def _parse(given: object, read: Callable[[object], _Place], example: str) -> tuple[_Place, ...]:
    if isinstance(given, str):
        try:
            given = json.loads(given)
        except (ValueError, RecursionError) as error:
            raise ValueError(f"it is not JSON: {error}") from error
    if not isinstance(given, list):
        raise ValueError(f"give a list such as [{example}]")  # noqa: TRY004 - as for wrong values
    return read_each(given, read, _twice, lambda number, entry: f"entry {number}: ")


def _twice(found: list[_Place]) -> list[str]:
    named = Counter(str(each[0]) for each in found)
    return [f"{name} goes to {count} places: name one" for name, count in named.items() if count > 1]


def _sink(given: object) -> Sink:
    reading = MapReader(given, EVENT_KEYS, EVENT)
    cloudevents = reading.take("cloudEvents", parse_flag, False)
    celery = reading.take("celery", parse_flag, False)
    event = reading.take("event", _event, EventAddress(""))
    return Sink(event, *_place(reading, "event"), cloudevents, celery)


def _worker(given: object) -> Worker:
    reading = MapReader(given, WORKER_KEYS, WORKER)
    celery = reading.take("celery", parse_flag, False)
    service = reading.take("service", lambda value: check_service(str(value)), "")
    return Worker(service, *_place(reading, "service"), celery)


def _place(reading: MapReader, key: str) -> _Where:
    """Read `to`, the last key of an entry. Both `to` and `key` are required. Raises BadMap with the entry's faults."""
    place = reading.take("to", _queue_or_exchange, ("", KeyTemplate("")))
    reading.require(key, "to")
    reading.end()
    return place


def _event(value: object) -> EventAddress:
    if not isinstance(value, str):
        raise ValueError("give an event such as orders.placed")  # noqa: TRY004 - as for wrong values
    return parse_event(value)


def _queue_or_exchange(value: object) -> _Where:
    if not isinstance(value, Mapping) or set(value) != {"queue"}:
        return _exchange(value)
    queue = value["queue"]
    if not isinstance(queue, str) or not 0 < len(queue.encode()) <= 255:
        raise ValueError("a queue has a name of 1 to 255 bytes")
    return "", KeyTemplate(_of_others(queue))


def _exchange(value: object) -> _Where:
    if not isinstance(value, Mapping) or set(value) not in ({"exchange"}, {"exchange", "key"}):
        raise ValueError('give {queue: orders}, or an exchange and a key: {exchange: shop, key: "order.{type}"}')
    exchange, key = value["exchange"], value.get("key", "{type}")
    if not all(isinstance(text, str) and 0 < len(text.encode()) <= 255 for text in (exchange, key)):
        raise ValueError("an exchange and a key have 1 to 255 bytes")
    return _of_others(exchange), KeyTemplate(key)


def place_of(to: Sink | Worker) -> str:
    return in_words(to.exchange, to.key.text)


def in_words(exchange: str, key: str) -> str:
    """Where a plain message with this exchange and routing key goes."""
    return f"the exchange {exchange}" if exchange else f"the queue {key}"


def _of_others(name: str) -> str:
    if name.startswith(PREFIX):
        raise ValueError(f"{name[:80]} belongs to the mesh, whose services need no entry here")
    return name


class PlainMessage(NamedTuple):
    key: str
    """The routing key."""
    properties: dict[str, Any]
    """By their AMQP names, with the table of `headers`."""
    body: bytes


def as_plain(event: EncodedEvent, sink: Sink, service: str, now_ms: int) -> PlainMessage:
    """The event of `service` for clients without meshq. Raises Refused."""
    attributes: dict[bytes, bytes] = {}
    fields: Headers = []
    for name, value in event.headers:
        if name[:3].lower() == b"ce-":
            attributes[name[3:].lower()] = unquote_to_bytes(value.strip().strip(b'"'))
        else:
            fields.append((name, value))
    _check_size(event.headers)
    usual = {b"Amqp-Message-Id": attributes[b"id"], b"Amqp-Type": attributes[b"type"]}
    fields = _completed(fields, usual, service, now_ms)
    try:
        key = sink.key.fill(fields)
    except Lacking as lacking:
        raise _refused(sink, lacking) from lacking
    told = properties(fields)
    if sink.cloudevents:
        told["headers"] |= {f"cloudEvents:{name.decode()}": as_text(value) for name, value in attributes.items()}
    return PlainMessage(key, told, event.body or b"")


def as_question(
    headers: Headers, target: bytes, worker: Worker, service: str, now_ms: int
) -> tuple[str, dict[str, Any]]:
    """The routing key and the properties for a call by `service` with these fields; the body is sent unchanged. The
    path becomes the message's `type`. Raises Refused."""
    kind = target[1:]
    if len(kind) > LONGEST_TYPE:
        detail = f"{worker.service} gets the path as the type of a message, which has at most {LONGEST_TYPE} bytes"
        raise refuse(Code.BAD_REQUEST, detail)
    _check_size(headers)
    fields = _completed(headers, {b"Amqp-Type": kind} if kind else {}, service, now_ms)
    try:
        return worker.key.fill(fields), properties(fields)
    except Lacking as lacking:
        raise _refused(worker, lacking) from lacking


def unheard(service: str, exchange: str, key: str) -> Problem:
    """Why no queue took a call to a worker."""
    where = f"the exchange {exchange} has no queue for {key}" if exchange else f"there is no queue {key}"
    return Problem(Code.UNKNOWN_SERVICE, f"calls to {service} leave the mesh (MESHQ_CALL), and {where}")


def as_dead_letter(
    request: Request, place: Existing, reason: str, detail: str, status: int | None, attempts: int
) -> tuple[str, bytes, bytes] | None:
    """Restore the native message of `request` for an external dead-letter exchange or queue.

    Args:
        request: The dead request.
        place: The exchange or queue.
        reason: A reason from core/protocol/dead_letters.py. It goes into a header, like the remaining arguments.
        detail: The explanation for people.
        status: The status of the app's last response, if any.
        attempts: The number of attempts made.

    Returns:
        The routing key, the encoded properties and the body. None if the mesh must keep the dead letter, because its
        properties are undecodable or do not fit a frame.
    """
    names = (b"amqp-exchange", b"amqp-routing-key")
    published = [decode_value(header(request.headers, name) or b"") for name in names]
    if request.native is None or request.native.error or max(map(len, published)) > 255:
        return None
    exchange, key = map(as_text, published)
    added: dict[bytes, str | int] = {
        b"meshq-reason": reason,
        b"meshq-detail": detail[:LONGEST_DETAIL],
        b"meshq-attempts": attempts,
        b"meshq-exchange": exchange,
        b"meshq-routing-key": key,
    }
    if status is not None:
        added[b"meshq-status"] = status
    try:
        edited = AmqpProperties(request.native.properties)
        edited.remove("user_id", "expiration")
        edited.make_persistent()
        edited.edit_headers({*DELIVERY_HEADERS, *ROUTING_HEADERS, b"meshq-status"}, added)
        return place.queue or place.key or key, edited.encode(), request.with_native_body().body or b""
    except ValueError:
        return None


def _check_size(headers: Headers) -> None:
    if not fit(headers):
        raise refuse(Code.BAD_HEADER, f"a plain message has at most {MOST_BYTES} bytes of header fields")


def _completed(headers: Headers, usual: dict[bytes, bytes], service: str, now_ms: int) -> Headers:
    """Add defaults for properties that the app did not set: `usual`, and those of every message."""
    fields = [field for field in headers if field[0].lower() not in _LEFT_OUT]
    usual |= {
        b"Amqp-App-Id": service.encode(),
        b"Amqp-Timestamp": b"%d" % (now_ms // 1000),
        b"Amqp-Delivery-Mode": b"2",
    }
    return fields + [(name, value) for name, value in usual.items() if header(fields, name.lower()) is None]


def _refused(to: Sink | Worker, lacking: Lacking) -> Refused:
    return refuse(Code.BAD_HEADER, f"{to[0]} goes to {place_of(to)}: {lacking}")
