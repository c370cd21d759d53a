"""Encodes and parses the AMQP 0-9-1 frames of the hot path without pika's codec.

pika builds an object for every frame and calls a function for every property, which costs 20 to 50 microseconds per
message. meshq needs much less. To publish, it sends a cached method frame, a content header with a fixed set of
properties, and the body. To consume, it parses Basic.Deliver. pika handles all other frames, and encodes the properties
of native AMQP messages. Property-based tests compare both directions with pika's codec.

A frame consists of type u8, channel u16, size u32, the payload and 0xCE. A content header payload consists of class
u16, weight u16, body size u64, flags u16, and the properties whose flags are set, in the order of the `FLAG_*`
constants.

A "native AMQP message" is one for an application that uses the broker without meshq, so it can have any properties.
"""

import codecs
import struct
from functools import lru_cache
from typing import NamedTuple

import msgspec
from pika.spec import BasicProperties

from meshq.core.protocol.message_codec import CONTENT_TYPE
from meshq.interfaces import Publication

MAX_EXPIRATION_MS = 2**32 - 1
"""The maximum message TTL. RabbitMQ closes the channel on a larger one (rabbitmq.com/docs/ttl)."""

FRAME_METHOD = 1
FRAME_HEADER = 2
FRAME_BODY = 3
FRAME_END = 0xCE
FRAME_OVERHEAD = 8
PROTOCOL_HEADER_BYTES = 8

# A method frame's payload starts with the class ID (0x003C is Basic) and the method ID.
METHOD_ID_FIELD = slice(0, 4)
PUBLISH = 0x003C0028
DELIVER = 0x003C003C
RETURN = 0x003C0032
ACK = 0x003C0050
NACK = 0x003C0078

# The layout of a content header's payload.
BODY_SIZE_FIELD = slice(4, 12)
PROPERTY_FLAGS_OFFSET = 12
_FLAGS_BYTES = 2
_PROPERTIES_OFFSET = PROPERTY_FLAGS_OFFSET + _FLAGS_BYTES

_BASIC_CLASS = 0x003C
_WEIGHT = 0  # unused in AMQP 0-9-1
_REQUEUE_BIT = 0b10
_FRAME_PREFIX_STRUCT = struct.Struct(">BHI")  # type, channel, payload size
_CONTENT_HEADER_STRUCT = struct.Struct(">BHIHHQH")  # frame prefix, class, weight, body size, flags
_ACK_FRAME_STRUCT = struct.Struct(">BHIIQBB")  # frame prefix, method ID, delivery tag, flags, frame end
_CONFIRM_STRUCT = struct.Struct(">4xQB")  # method ID (skipped), delivery tag, flags
_FRAME_PREFIX_BYTES = _FRAME_PREFIX_STRUCT.size
_ACK_PAYLOAD_BYTES = _ACK_FRAME_STRUCT.size - FRAME_OVERHEAD

FLAG_CONTENT_TYPE = 1 << 15
FLAG_ENCODING = 1 << 14
FLAG_HEADERS = 1 << 13
FLAG_DELIVERY_MODE = 1 << 12
FLAG_PRIORITY = 1 << 11
FLAG_CORRELATION_ID = 1 << 10
FLAG_REPLY_TO = 1 << 9
FLAG_EXPIRATION = 1 << 8
FLAG_MESSAGE_ID = 1 << 7
FLAG_TIMESTAMP = 1 << 6
FLAG_TYPE = 1 << 5
FLAG_USER_ID = 1 << 4
FLAG_APP_ID = 1 << 3


class RawDelivery(msgspec.Struct, frozen=True, kw_only=True):
    """A delivered message whose properties have not been parsed yet."""

    tag: int
    redelivered: bool
    exchange: bytes
    routing_key: bytes
    header: bytes
    """The payload of the content header frame."""
    body: bytes


class Properties(msgspec.Struct, frozen=True):
    """The AMQP message properties that meshq parses for every delivery."""

    content_type: str = ""
    correlation_id: str = ""
    reply_to: str = ""
    message_id: str = ""
    user_id: str = ""
    priority: int | None = None


def encode_shortstr(text: str) -> bytes:
    """Encode an AMQP short string: a length byte followed by UTF-8.

    Raises:
        ValueError: The encoded text exceeds 255 bytes.
    """
    data = text.encode()
    if len(data) > 255:
        raise ValueError(
            f"{text[:60]!r}... is longer than the 255 bytes that AMQP allows for a name, routing key or property"
        )
    return bytes((len(data),)) + data


def encode_publish(channel: int, exchange: str, key: str, mandatory: bool) -> bytes:
    """Encode a complete Basic.Publish frame."""
    payload = (
        PUBLISH.to_bytes(4, "big")
        + b"\x00\x00"  # reserved
        + encode_shortstr(exchange)
        + encode_shortstr(key)
        + (b"\x01" if mandatory else b"\x00")
    )
    return _FRAME_PREFIX_STRUCT.pack(FRAME_METHOD, channel, len(payload)) + payload + b"\xce"


def encode_content(channel: int, flags: int, properties: bytes, body: bytes, frame_max: int) -> bytes:
    """Encode the content header frame and the body frames of a message.

    Args:
        channel: The channel number.
        flags: The `FLAG_*` bits of the properties that are present.
        properties: The encoded properties, in the order of their flags.
        body: The message body.
        frame_max: The connection's maximum frame size, in bytes.
    """
    size = len(body)
    header_size = _PROPERTIES_OFFSET + len(properties)
    header = _CONTENT_HEADER_STRUCT.pack(FRAME_HEADER, channel, header_size, _BASIC_CLASS, _WEIGHT, size, flags)
    max_chunk_bytes = frame_max - FRAME_OVERHEAD
    if size <= max_chunk_bytes:
        if not size:
            return b"%b%b\xce" % (header, properties)
        return b"%b%b\xce%b%b\xce" % (header, properties, _FRAME_PREFIX_STRUCT.pack(FRAME_BODY, channel, size), body)
    parts = [header, properties, b"\xce"]
    for start in range(0, size, max_chunk_bytes):
        chunk = body[start : start + max_chunk_bytes]
        parts += (_FRAME_PREFIX_STRUCT.pack(FRAME_BODY, channel, len(chunk)), chunk, b"\xce")
    return b"".join(parts)


def encode_ack(channel: int, tag: int, multiple: bool) -> bytes:
    return _ACK_FRAME_STRUCT.pack(FRAME_METHOD, channel, _ACK_PAYLOAD_BYTES, ACK, tag, multiple, FRAME_END)


def encode_requeue(channel: int, tag: int) -> bytes:
    """Encode a Basic.Nack frame that requeues one message."""
    return _ACK_FRAME_STRUCT.pack(FRAME_METHOD, channel, _ACK_PAYLOAD_BYTES, NACK, tag, _REQUEUE_BIT, FRAME_END)


def parse_frame(data: bytes, offset: int) -> tuple[int, int, int, int] | None:
    """Locate the frame at `offset`.

    Returns:
        (frame type, channel, payload start, payload end), or None if the frame is incomplete.
    """
    if len(data) - offset < _FRAME_PREFIX_BYTES:
        return None
    frame_type, channel, size = _FRAME_PREFIX_STRUCT.unpack_from(data, offset)
    start = offset + _FRAME_PREFIX_BYTES
    end = start + size
    return None if end >= len(data) else (frame_type, channel, start, end)


def peek_frame_size(data: bytes, offset: int) -> int:
    """Return the declared total size of the frame at `offset`, or 0 if its prefix is incomplete."""
    if len(data) - offset < _FRAME_PREFIX_BYTES:
        return 0
    _, _, payload_size = _FRAME_PREFIX_STRUCT.unpack_from(data, offset)
    return int(payload_size) + FRAME_OVERHEAD


def parse_deliver(payload: bytes, header: bytes, body: bytes) -> RawDelivery:
    """Combine a Basic.Deliver payload with the content that follows it.

    The payload has the method ID u32, the consumer tag, the delivery tag u64, the redelivered flag u8, the exchange and
    the routing key. The consumer tag is skipped, because the channel identifies the consumer. Each string is a length
    byte followed by its text.
    """
    consumer_tag_offset = 4
    tag_offset = consumer_tag_offset + 1 + payload[consumer_tag_offset]
    redelivered_offset = tag_offset + 8
    exchange_offset = redelivered_offset + 1
    key_offset = exchange_offset + 1 + payload[exchange_offset]
    return RawDelivery(
        tag=int.from_bytes(payload[tag_offset:redelivered_offset], "big"),
        redelivered=bool(payload[redelivered_offset] & 1),
        exchange=payload[exchange_offset + 1 : key_offset],
        routing_key=payload[key_offset + 1 : key_offset + 1 + payload[key_offset]],
        header=header,
        body=body,
    )


def parse_return(payload: bytes) -> tuple[str, str]:
    """Parse a Basic.Return payload into (exchange, routing key)."""
    reply_text_offset = 6  # after the method ID and the reply code
    exchange_offset = reply_text_offset + 1 + payload[reply_text_offset]
    key_offset = exchange_offset + 1 + payload[exchange_offset]
    exchange = payload[exchange_offset + 1 : key_offset]
    key = payload[key_offset + 1 : key_offset + 1 + payload[key_offset]]
    return exchange.decode("utf-8", _DECODE_ERROR_HANDLER), key.decode("utf-8", _DECODE_ERROR_HANDLER)


def has_headers(header: bytes) -> bool:
    """Return whether a content header payload has a `headers` table.

    The broker adds one when it dead-letters or redelivers a message.
    """
    flags = int.from_bytes(header[PROPERTY_FLAGS_OFFSET:_PROPERTIES_OFFSET], "big")
    return bool(flags & FLAG_HEADERS)


def parse_confirm(payload: bytes) -> tuple[int, bool]:
    """Parse a Basic.Ack or Basic.Nack payload into (delivery tag, multiple)."""
    tag, bits = _CONFIRM_STRUCT.unpack_from(payload)
    return tag, bool(bits & 1)


def _replace_with_question_mark(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeDecodeError)
    return "?", error.end


# Unlike "replace", this handler never lengthens the text. A reply_to must still fit in 255 bytes when re-encoded.
_DECODE_ERROR_HANDLER = "meshq.question_mark"
codecs.register_error(_DECODE_ERROR_HANDLER, _replace_with_question_mark)


def parse_header(payload: bytes) -> Properties:
    """Parse the properties that meshq uses from a content header payload.

    Properties after `user_id` are not parsed. A string is a length byte followed by its text, and is read inline,
    because this function runs for every message.

    Raises:
        IndexError: The payload is truncated.
    """
    flags = payload[PROPERTY_FLAGS_OFFSET] << 8 | payload[PROPERTY_FLAGS_OFFSET + 1]
    offset = _PROPERTIES_OFFSET
    content_type = ""
    correlation_id = ""
    reply_to = ""
    message_id = ""
    user_id = ""
    priority = None
    if flags & FLAG_CONTENT_TYPE:
        end = offset + 1 + payload[offset]
        content_type = payload[offset + 1 : end].decode("utf-8", _DECODE_ERROR_HANDLER)
        offset = end
    if flags & FLAG_ENCODING:
        offset += 1 + payload[offset]
    if flags & FLAG_HEADERS:
        offset += 4 + int.from_bytes(payload[offset : offset + 4], "big")
    if flags & FLAG_DELIVERY_MODE:
        offset += 1
    if flags & FLAG_PRIORITY:
        priority = payload[offset]
        offset += 1
    if flags & FLAG_CORRELATION_ID:
        end = offset + 1 + payload[offset]
        correlation_id = payload[offset + 1 : end].decode("utf-8", _DECODE_ERROR_HANDLER)
        offset = end
    if flags & FLAG_REPLY_TO:
        end = offset + 1 + payload[offset]
        reply_to = payload[offset + 1 : end].decode("utf-8", _DECODE_ERROR_HANDLER)
        offset = end
    if flags & FLAG_EXPIRATION:
        offset += 1 + payload[offset]
    if flags & FLAG_MESSAGE_ID:
        end = offset + 1 + payload[offset]
        message_id = payload[offset + 1 : end].decode("utf-8", _DECODE_ERROR_HANDLER)
        offset = end
    if flags & FLAG_TIMESTAMP:
        offset += 8
    if flags & FLAG_TYPE:
        offset += 1 + payload[offset]
    if flags & FLAG_USER_ID:
        end = offset + 1 + payload[offset]
        user_id = payload[offset + 1 : end].decode("utf-8", _DECODE_ERROR_HANDLER)
    return Properties(
        content_type=content_type,
        correlation_id=correlation_id,
        reply_to=reply_to,
        message_id=message_id,
        user_id=user_id,
        priority=priority,
    )


_CONTENT_TYPE = encode_shortstr(CONTENT_TYPE)
_PERSISTENT = b"\x02"
_TRANSIENT = b"\x01"
_REQUIRED_FLAGS = (
    FLAG_CONTENT_TYPE | FLAG_DELIVERY_MODE | FLAG_MESSAGE_ID | FLAG_TIMESTAMP | FLAG_TYPE | FLAG_USER_ID | FLAG_APP_ID
)


class _MessageTemplate(NamedTuple):
    """The pre-encoded parts that all messages of one kind to one destination have in common."""

    method_frame: bytes
    flags: int
    leading_properties: bytes
    """The encoded AMQP properties that precede `correlation_id` in the content header."""
    reply_to: bytes
    trailing_properties: bytes
    """The encoded AMQP properties that follow `timestamp` in the content header."""


@lru_cache(maxsize=4096)
def _build_template(
    channel: int,
    exchange: str,
    key: str,
    kind: str,
    reply_to: str,
    priority: int | None,
    mandatory: bool,
    user: str,
    app_id: str,
) -> _MessageTemplate:
    is_reply = kind == "reply"
    flags = _REQUIRED_FLAGS
    if is_reply:
        flags |= FLAG_CORRELATION_ID
    if reply_to:
        flags |= FLAG_REPLY_TO
    leading_properties = _CONTENT_TYPE + (_TRANSIENT if is_reply else _PERSISTENT)
    if priority is not None:
        flags |= FLAG_PRIORITY
        leading_properties += bytes((priority,))
    return _MessageTemplate(
        method_frame=encode_publish(channel, exchange, key, mandatory),
        flags=flags,
        leading_properties=leading_properties,
        reply_to=encode_shortstr(reply_to) if reply_to else b"",
        trailing_properties=encode_shortstr(kind) + encode_shortstr(user) + encode_shortstr(app_id),
    )


def _encode_native_properties(publication: Publication) -> bytes:
    """Encode the property flags and the properties of a native AMQP message."""
    if publication.encoded_properties is not None:
        return publication.encoded_properties
    properties = dict(publication.native_properties or {})
    properties["message_id"] = publication.message_id
    if publication.reply_to:
        properties["reply_to"] = publication.reply_to
    if publication.expiration_ms is not None:
        properties["expiration"] = str(min(publication.expiration_ms, MAX_EXPIRATION_MS))
    if publication.priority is not None:
        properties["priority"] = publication.priority
    return b"".join(BasicProperties(**properties).encode())


def encode_publication(
    publication: Publication, channel: int, mandatory: bool, user: str, app_id: str, timestamp: int, frame_max: int
) -> bytes:
    """Encode all frames of one message. A reply's correlation ID is set to the ID of its request.

    Args:
        publication: The message.
        channel: The channel number.
        mandatory: Whether the broker must return the message if it is unroutable.
        user: The `user_id` property.
        app_id: The `app_id` property.
        timestamp: The `timestamp` property, in Unix seconds.
        frame_max: The connection's maximum frame size, in bytes.

    Raises:
        ValueError: A property is longer than AMQP allows.
    """
    exchange = publication.exchange
    key = publication.routing_key
    body = publication.body
    if publication.native_properties is not None:
        encoded = _encode_native_properties(publication)
        flags = int.from_bytes(encoded[:_FLAGS_BYTES], "big")
        content = encode_content(channel, flags, encoded[_FLAGS_BYTES:], body, frame_max)
        return encode_publish(channel, exchange, key, mandatory) + content
    kind = publication.kind
    expiration_ms = publication.expiration_ms
    # Keyword arguments would double the size of the cache key.
    method_frame, flags, leading_properties, encoded_reply_to, trailing_properties = _build_template(
        channel, exchange, key, kind, publication.reply_to, publication.priority, mandatory, user, app_id
    )
    encoded_id = encode_shortstr(publication.message_id)
    expiration = b""
    if expiration_ms is not None:
        flags |= FLAG_EXPIRATION
        expiration = encode_shortstr(str(min(expiration_ms, MAX_EXPIRATION_MS)))
    encoded_correlation_id = encoded_id if kind == "reply" else b""
    properties = b"%b%b%b%b%b%b%b" % (
        leading_properties,
        encoded_correlation_id,
        encoded_reply_to,
        expiration,
        encoded_id,
        timestamp.to_bytes(8, "big"),
        trailing_properties,
    )
    return method_frame + encode_content(channel, flags, properties, body, frame_max)
