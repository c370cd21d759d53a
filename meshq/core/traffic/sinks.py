"""Events and calls that leave the mesh as native AMQP messages for external AMQP clients.

See docs/reference/amqp-mapping.md, "From HTTP to AMQP".
"""

import json
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, TypeVar
from urllib.parse import unquote_to_bytes

from meshq.core.errors import Code, Problem, ProblemError, problem_error
from meshq.core.http import Headers, get_header
from meshq.core.interop.amqp_mapping import (
    MAX_TOTAL_HEADER_BYTES,
    KeyTemplate,
    MissingFieldError,
    as_text,
    decode_value,
    is_within_header_limit,
    to_amqp_properties,
)
from meshq.core.interop.amqp_properties import DELIVERY_HEADERS, ROUTING_HEADERS, AmqpProperties
from meshq.core.names import EventAddress, parse_event, validate_service_name
from meshq.core.protocol.cloudevents import EncodedEvent
from meshq.core.protocol.message import Request
from meshq.core.protocol.topology import NAME_PREFIX
from meshq.core.subscriptions.model import ExternalSource
from meshq.core.validation import MappingReader, parse_each, parse_flag

SINK_KEYS, WORKER_KEYS = ("event", "to", "cloudEvents", "celery"), ("service", "to", "celery")
SINK_EXAMPLE = '{event: orders.placed, to: {exchange: shop, key: "order.{type}"}}'
WORKER_EXAMPLE = "{service: thumbnails, to: {queue: thumbnails}}"
ORDERING_KEY_HEADER = "meshq-key"
"""The AMQP header that carries the ordering key in a native AMQP message."""
DISCARD_REPLY_TO = f"{NAME_PREFIX}nobody"
"""The `reply_to` of a durable call to an external worker. No queue has this name, so replies are discarded.

The property cannot be omitted, because many workers fail on a message without it.
"""
MAX_TYPE_BYTES = 255
MAX_DETAIL_LENGTH = 1000
_EXCLUDED_HEADERS = frozenset(
    b"accept accept-encoding accept-language authorization cookie prefer user-agent x-api-key "
    b"amqp-header-authorization amqp-header-cookie".split()
)
"""The HTTP headers that are not copied to a native AMQP message.

They are either meant for the sidecar, or are credentials, which any consumer of the exchange could read.
"""


class EventSink(NamedTuple):
    """An external exchange or queue to which an event is published instead of the mesh (MESHQ_PUBLISH)."""

    event: EventAddress
    exchange: str
    """The name of the exchange, or "" if the destination is a queue. `key` is then the queue name."""
    key: KeyTemplate
    cloudevents: bool = False
    """Whether the event's attributes are sent too, as in the AMQP binding of CloudEvents 1.0.2 (section 3.1.3)."""
    celery: bool = False
    """Whether the event is sent as a Celery task (core/interop/celery.py)."""


class ExternalWorker(NamedTuple):
    """An external AMQP client that serves calls and replies to `reply_to` (MESHQ_CALL)."""

    service: str
    """The service name under which apps call this worker."""
    exchange: str
    """The name of the exchange, or "" if the destination is a queue. `key` is then the queue name."""
    key: KeyTemplate
    celery: bool = False
    """Whether each call is sent as a Celery task."""


_Target = TypeVar("_Target", EventSink, ExternalWorker)
_ExchangeAndKey = tuple[str, KeyTemplate]


def parse_sinks(raw_config: object) -> tuple[EventSink, ...]:
    """Parse MESHQ_PUBLISH from a YAML list or JSON text. Raise ValueError listing all errors."""
    return _parse_list(raw_config, _parse_sink, SINK_EXAMPLE)


def parse_workers(raw_config: object) -> tuple[ExternalWorker, ...]:
    """Parse MESHQ_CALL from a YAML list or JSON text. Raise ValueError listing all errors."""
    return _parse_list(raw_config, _parse_worker, WORKER_EXAMPLE)


def _parse_list(raw_config: object, parse_entry: Callable[[object], _Target], example: str) -> tuple[_Target, ...]:
    if isinstance(raw_config, str):
        try:
            raw_config = json.loads(raw_config)
        except (ValueError, RecursionError) as error:
            raise ValueError(f"the value is not JSON: {error}") from error
    if not isinstance(raw_config, list):
        raise ValueError(f"expected a list such as [{example}]")  # noqa: TRY004
    return parse_each(raw_config, parse_entry, _find_duplicates, lambda number, entry: f"entry {number}: ")


def _find_duplicates(targets: list[_Target]) -> list[str]:
    counts = Counter(str(target[0]) for target in targets)
    return [f"{name} has {count} destinations: keep only one" for name, count in counts.items() if count > 1]


def _parse_sink(raw_config: object) -> EventSink:
    reader = MappingReader(raw_config, SINK_KEYS, SINK_EXAMPLE)
    cloudevents = reader.get("cloudEvents", parse_flag, False)
    is_celery = reader.get("celery", parse_flag, False)
    event = reader.get("event", _parse_event_address, EventAddress(""))
    return EventSink(event, *_parse_destination(reader, "event"), cloudevents, is_celery)


def _parse_worker(raw_config: object) -> ExternalWorker:
    reader = MappingReader(raw_config, WORKER_KEYS, WORKER_EXAMPLE)
    is_celery = reader.get("celery", parse_flag, False)
    service = reader.get("service", lambda value: validate_service_name(str(value)), "")
    return ExternalWorker(service, *_parse_destination(reader, "service"), is_celery)


def _parse_destination(reader: MappingReader, key: str) -> _ExchangeAndKey:
    """Parse the `to` key of an entry, after all its other keys have been read.

    Raises:
        MappingValidationError: `to` or the key named by `key` is missing, or any key of the entry was invalid.
    """
    destination = reader.get("to", _parse_queue_or_exchange, ("", KeyTemplate("")))
    reader.require(key, "to")
    reader.raise_if_invalid()
    return destination


def _parse_event_address(value: object) -> EventAddress:
    if not isinstance(value, str):
        raise ValueError("expected an event such as orders.placed")  # noqa: TRY004
    return parse_event(value)


def _parse_queue_or_exchange(value: object) -> _ExchangeAndKey:
    if not isinstance(value, Mapping) or set(value) != {"queue"}:
        return _parse_exchange(value)
    queue = value["queue"]
    if not isinstance(queue, str) or not 0 < len(queue.encode()) <= 255:
        raise ValueError("a queue name must have 1 to 255 bytes")
    return "", KeyTemplate(_validate_external_name(queue))


def _parse_exchange(value: object) -> _ExchangeAndKey:
    if not isinstance(value, Mapping) or set(value) not in ({"exchange"}, {"exchange", "key"}):
        raise ValueError('expected {queue: orders}, or an exchange and a key: {exchange: shop, key: "order.{type}"}')
    exchange, key = value["exchange"], value.get("key", "{type}")
    if not all(isinstance(text, str) and 0 < len(text.encode()) <= 255 for text in (exchange, key)):
        raise ValueError("exchange and key must each have 1 to 255 bytes")
    return _validate_external_name(exchange), KeyTemplate(key)


def describe_target(target: EventSink | ExternalWorker) -> str:
    return describe_destination(target.exchange, target.key.text)


def describe_destination(exchange: str, key: str) -> str:
    """Describe the destination of a native AMQP message, for error messages."""
    return f"the exchange {exchange}" if exchange else f"the queue {key}"


def _validate_external_name(name: str) -> str:
    if name.startswith(NAME_PREFIX):
        raise ValueError(f"{name[:80]} belongs to the mesh: name an external queue or exchange, or remove this entry")
    return name


class NativeEvent(NamedTuple):
    """An event converted to a native AMQP message."""

    key: str
    """The routing key."""
    properties: dict[str, Any]
    """The AMQP properties by name, including the `headers` table."""
    body: bytes


def to_native_event(event: EncodedEvent, sink: EventSink, service: str, now_ms: int) -> NativeEvent:
    """Convert an event published by `service` to a native AMQP message.

    Raises:
        ProblemError: The headers are too large, or the routing key template cannot be filled (`bad-header`).
    """
    attributes: dict[bytes, bytes] = {}
    http_headers: Headers = []
    for name, value in event.headers:
        if name[:3].lower() == b"ce-":
            attributes[name[3:].lower()] = unquote_to_bytes(value.strip().strip(b'"'))
        else:
            http_headers.append((name, value))
    _check_header_size(event.headers)
    defaults = {b"Amqp-Message-Id": attributes[b"id"], b"Amqp-Type": attributes[b"type"]}
    http_headers = _with_default_properties(http_headers, defaults, service, now_ms)
    try:
        key = sink.key.render(http_headers)
    except MissingFieldError as error:
        raise _template_error(sink, error) from error
    properties = to_amqp_properties(http_headers)
    if sink.cloudevents:
        properties["headers"] |= {f"cloudEvents:{name.decode()}": as_text(value) for name, value in attributes.items()}
    return NativeEvent(key, properties, event.body or b"")


def to_native_request(
    headers: Headers, target: bytes, worker: ExternalWorker, service: str, now_ms: int
) -> tuple[str, dict[str, Any]]:
    """Return the routing key and AMQP properties for a call from `service` to an external worker.

    The request path becomes the message's `type`. The body is sent unchanged.

    Raises:
        ProblemError: The path or the headers are too large, or the routing key template cannot be filled.
    """
    message_type = target[1:]
    if len(message_type) > MAX_TYPE_BYTES:
        detail = f"{worker.service} receives the path as the AMQP type, which is limited to {MAX_TYPE_BYTES} bytes"
        raise problem_error(Code.BAD_REQUEST, detail)
    _check_header_size(headers)
    http_headers = _with_default_properties(
        headers, {b"Amqp-Type": message_type} if message_type else {}, service, now_ms
    )
    try:
        return worker.key.render(http_headers), to_amqp_properties(http_headers)
    except MissingFieldError as error:
        raise _template_error(worker, error) from error


def explain_unroutable_worker_call(service: str, exchange: str, key: str) -> Problem:
    """Return the error for a call to an external worker that the broker returned as unroutable."""
    cause = (
        f"the exchange {exchange} has no queue bound for routing key {key}" if exchange else f"there is no queue {key}"
    )
    return Problem(Code.UNKNOWN_SERVICE, f"calls to {service} go to an external worker (MESHQ_CALL), but {cause}")


def to_native_dead_letter(
    request: Request, destination: ExternalSource, reason: str, detail: str, status: int | None, attempts: int
) -> tuple[str, bytes, bytes] | None:
    """Restore the native AMQP message of `request` for an external dead-letter exchange or queue.

    Args:
        request: The request to dead-letter.
        destination: The exchange or queue.
        reason: A reason from core/protocol/dead_letters.py. It goes into a header, like the remaining arguments.
        detail: A human-readable explanation.
        status: The status of the app's last response, if any.
        attempts: The number of attempts made.

    Returns:
        The routing key, the encoded properties and the body. None if the mesh must keep the dead letter, because its
        properties are undecodable or do not fit a frame.
    """
    names = (b"amqp-exchange", b"amqp-routing-key")
    original_exchange_and_key = [decode_value(get_header(request.headers, name) or b"") for name in names]
    if request.native is None or request.native.error or max(map(len, original_exchange_and_key)) > 255:
        return None
    exchange, key = map(as_text, original_exchange_and_key)
    added_headers: dict[bytes, str | int] = {
        b"meshq-reason": reason,
        b"meshq-detail": detail[:MAX_DETAIL_LENGTH],
        b"meshq-attempts": attempts,
        b"meshq-exchange": exchange,
        b"meshq-routing-key": key,
    }
    if status is not None:
        added_headers[b"meshq-status"] = status
    try:
        edited_properties = AmqpProperties(request.native.properties)
        edited_properties.remove("user_id", "expiration")
        edited_properties.make_persistent()
        edited_properties.edit_headers({*DELIVERY_HEADERS, *ROUTING_HEADERS, b"meshq-status"}, added_headers)
        return (
            destination.queue or destination.key or key,
            edited_properties.encode(),
            request.with_native_body().body or b"",
        )
    except ValueError:
        return None


def _check_header_size(headers: Headers) -> None:
    if not is_within_header_limit(headers):
        raise problem_error(
            Code.BAD_HEADER, f"a native AMQP message may have at most {MAX_TOTAL_HEADER_BYTES} bytes of headers"
        )


def _with_default_properties(headers: Headers, defaults: dict[bytes, bytes], service: str, now_ms: int) -> Headers:
    """Return the headers without `_EXCLUDED_HEADERS`, plus default values for the AMQP properties that they lack.

    The defaults are the entries of `defaults`, the app id, the timestamp and persistent delivery mode.
    """
    http_headers = [pair for pair in headers if pair[0].lower() not in _EXCLUDED_HEADERS]
    defaults |= {
        b"Amqp-App-Id": service.encode(),
        b"Amqp-Timestamp": b"%d" % (now_ms // 1000),
        b"Amqp-Delivery-Mode": b"2",
    }
    return http_headers + [
        (name, value) for name, value in defaults.items() if get_header(http_headers, name.lower()) is None
    ]


def _template_error(target: EventSink | ExternalWorker, error: MissingFieldError) -> ProblemError:
    return problem_error(Code.BAD_HEADER, f"cannot send {target[0]} to {describe_target(target)}: {error}")
