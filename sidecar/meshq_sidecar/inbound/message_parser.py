"""Parses AMQP deliveries into requests.

A delivery holds either messages in meshq's wire format (records) or a native AMQP message from an external AMQP client.
A native AMQP message is converted to an HTTP request with `meshq.core.interop.amqp_mapping`.
"""

from contextlib import suppress
from hashlib import sha256
from itertools import chain, count
from secrets import token_hex
from typing import Any

from meshq.core.http import Headers
from meshq.core.interop import celery
from meshq.core.interop.amqp_mapping import MissingFieldError, to_http_headers
from meshq.core.interop.amqp_properties import AmqpProperties
from meshq.core.names import InvalidNameError
from meshq.core.protocol.message import Message, NativeMessage, Request, is_valid_message_id
from meshq.core.protocol.message_codec import CONTENT_TYPE, DecodeError, decode
from meshq.core.selectors import Selector, parse_selector
from meshq.interfaces import Delivery
from meshq_sidecar.inbound.queue_source import QueueSource


def decode_delivery(delivery: Delivery, source: QueueSource) -> list[Message]:
    """Decode a delivery into the one or more messages that it contains.

    A native AMQP message becomes a single request, whose Celery envelope, if any, is left for `unwrap_celery_task`.

    Raises:
        DecodeError: The messages or the AMQP properties are malformed.
    """
    if delivery.content_type == CONTENT_TYPE:
        return decode(delivery.body)
    request = native_message_to_request(delivery, source.external_queue)
    if source.path_template is None and request.native is not None and request.native.error:
        raise DecodeError(request.native.error)
    return [request]


def unwrap_celery_task(request: Request, source: QueueSource) -> tuple[Request, str]:
    """Convert a Celery task message to the HTTP request for the app, unless an earlier attempt already did.

    Returns:
        The request, and a decode error that is "" on success. The app must not receive a request with an error.
    """
    native_message = request.native
    if native_message is None or native_message.body is not None:
        return request, ""
    if not source.holds_celery_tasks:
        return request, native_message.error
    if is_valid_message_id(task_id := celery.get_task_id(request.headers)):
        request = request._replace(id=task_id)
    if native_message.error:
        return request, native_message.error
    try:
        task_request = celery.unwrap_task(request)
    except (MissingFieldError, RecursionError) as error:
        return request, str(error)
    return task_request._replace(native=native_message._replace(body=request.body)), ""


def parse_request(message: Message, source: QueueSource) -> tuple[Request, Selector | None]:
    """Check that a decoded message is a request that this queue may hold, and parse its version selector.

    Raises:
        DecodeError: The message is not a request, is not allowed in this queue, or has an invalid selector.
    """
    if not isinstance(message, Request):
        raise DecodeError(f"unexpected {type(message).__name__} in a request queue")
    if source.path is None:
        if message.event:  # permission to call this service does not include sending it events
            raise DecodeError(f"unexpected event {message.event} in a call queue")
    elif message.method != "POST":
        raise DecodeError(f"an event must use POST, not {message.method}")
    try:
        return message, (parse_selector(message.selector) if message.selector else None)
    except InvalidNameError as error:
        raise DecodeError(f"invalid version selector in field s: {error}") from error


def native_message_to_request(delivery: Delivery, external_queue: str = "", error: str = "") -> Request:
    """Convert a native AMQP message to a `POST /` request with the same body, and its properties as headers.

    The request keeps the message id if it is valid. A subscription's path template is applied later.

    Args:
        delivery: The message. Its body is never decoded as meshq's wire format.
        external_queue: The queue to which an operator can return the message, if any.
        error: Why the properties cannot be decoded, if that is already known.
    """
    encoded_properties = delivery.encoded_properties
    properties: dict[str, Any] = {}
    if not error:
        try:
            properties = delivery.properties()
        except DecodeError as decode_error:
            error = str(decode_error)
    if error:
        with suppress(ValueError):  # a waiting client still needs its correlation id
            properties = AmqpProperties(encoded_properties).short_strings()
    headers = [(b"Host", b"localhost"), *to_http_headers(properties, rename_request_headers=True)]
    message_id = (
        delivery.message_id
        if is_valid_message_id(delivery.message_id)
        else f"{NATIVE_ID_PREFIX}{_PROCESS_NONCE}{next(_id_counter)}"
    )
    return Request(
        message_id,
        "POST",
        b"/",
        headers,
        delivery.body,
        "",
        native=NativeMessage(external_queue, encoded_properties, error),
    )


NATIVE_ID_PREFIX = "foreign-"
_PROCESS_NONCE, _id_counter = token_hex(12), count(1)
_DELIVERY_COUNT_HEADERS = frozenset({b"x-delivery-count", b"x-acquired-count"})
"""Headers that the broker changes with each delivery."""


def get_stable_message_id(request: Request) -> str:
    """Return an id for a native AMQP message that stays the same across redeliveries.

    A message without its own id gets a hash of its content. Two identical messages then share an id, which is harmless.
    """
    if not request.id.startswith(NATIVE_ID_PREFIX):
        return request.id
    # The first header is always Host, which marks the end of the body.
    parts = [request.body or b"", *chain.from_iterable(_get_stable_headers(request))]
    return NATIVE_ID_PREFIX + sha256(b"\0".join(parts)).hexdigest()[:32]


def hash_content(delivery: Delivery) -> int:
    """Return a hash that is equal for all deliveries of one message.

    The headers of a native AMQP message are included, because external AMQP clients may give two messages the same id
    and body.
    """
    if delivery.content_type != CONTENT_TYPE:
        return hash((delivery.body, *_get_stable_headers(native_message_to_request(delivery))))
    return hash(delivery.body)


def _get_stable_headers(request: Request) -> Headers:
    """Return the headers that do not change between deliveries."""
    return [header for header in request.headers if header[0].lower() not in _DELIVERY_COUNT_HEADERS]
