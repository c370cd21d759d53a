"""Edits the encoded properties of an AMQP 0-9-1 message without decoding their values.

Decoding and encoding again would change a message, because AMQP has more field types than Python: a short would become
a long, and a float a double. It would also fail for tables that are nested too deeply to decode.

Encoded properties are a 16-bit flag word, followed by the properties whose flags are set (AMQP 0-9-1, 4.2.6.1).
"""

import struct
from collections.abc import Collection, Mapping
from typing import NamedTuple

MAX_PROPERTIES_BYTES = 128 * 1024 - 20
"""The maximum size of a message's encoded properties, which must fit in one AMQP frame.

RabbitMQ closes the connection if a frame exceeds `frame_max`, 128 KiB by default.
"""
DELIVERY_HEADERS = frozenset((b"x-delivery-count", b"x-acquired-count", b"x-stream-offset"))
"""Headers that the broker adds when it delivers a message."""
ROUTING_HEADERS = frozenset((b"CC", b"BCC"))
"""Headers whose values RabbitMQ uses as additional routing keys (rabbitmq.com/docs/sender-selected)."""


class _Prefixed(NamedTuple):
    """The size of a value that follows its own length."""

    prefix_bytes: int


_SHORT_PREFIXED = _Prefixed(prefix_bytes=1)
_LONG_PREFIXED = _Prefixed(prefix_bytes=4)
_PROPERTY_SIZES: dict[str, int | _Prefixed] = {
    "content_type": _SHORT_PREFIXED,
    "content_encoding": _SHORT_PREFIXED,
    "headers": _LONG_PREFIXED,
    "delivery_mode": 1,
    "priority": 1,
    "correlation_id": _SHORT_PREFIXED,
    "reply_to": _SHORT_PREFIXED,
    "expiration": _SHORT_PREFIXED,
    "message_id": _SHORT_PREFIXED,
    "timestamp": 8,
    "type": _SHORT_PREFIXED,
    "user_id": _SHORT_PREFIXED,
    "app_id": _SHORT_PREFIXED,
    "cluster_id": _SHORT_PREFIXED,
}
"""The encoded size of each AMQP property, in the order of the property flags from the highest bit down."""
_PROPERTY_FLAGS = {name: 1 << (15 - index) for index, name in enumerate(_PROPERTY_SIZES)}
_FIELD_SIZES_BY_TAG: dict[int, int | _Prefixed] = {
    **dict.fromkeys(b"V", 0),  # void
    **dict.fromkeys(b"tbB", 1),  # boolean and 8-bit integers
    **dict.fromkeys(b"suU", 2),  # 16-bit integers
    **dict.fromkeys(b"Iif", 4),  # 32-bit integers and float
    **dict.fromkeys(b"D", 5),  # decimal
    **dict.fromkeys(b"lLdT", 8),  # 64-bit integers, double and timestamp
    **dict.fromkeys(b"SxAF", _LONG_PREFIXED),  # string, bytes, array and table
}
"""The encoded size of a field table value, by type tag (rabbitmq.com/amqp-0-9-1-errata, section 3)."""


class AmqpProperties:
    """An editor for the encoded AMQP properties of one message. Unedited values keep their exact bytes.

    Args:
        encoded: The flag word and the properties, as in a content header frame.

    Raises:
        ValueError: The properties are malformed.
    """

    def __init__(self, encoded: bytes) -> None:
        self._values: dict[str, bytes] = {}
        """Encoded values by property name, with their length prefixes."""
        flags = int.from_bytes(encoded[:2], "big")
        offset = 2
        for name, size in _PROPERTY_SIZES.items():
            if flags & _PROPERTY_FLAGS[name]:
                start = offset
                offset = _find_value_end(encoded, offset, size)
                self._values[name] = encoded[start:offset]
        if offset != len(encoded):
            raise ValueError("the length of the AMQP properties does not match their property flags")

    def short_strings(self) -> dict[str, bytes]:
        """Return the properties that are short strings, by name."""
        return {name: value[1:] for name, value in self._values.items() if _PROPERTY_SIZES[name] == _SHORT_PREFIXED}

    def header_names(self) -> set[bytes]:
        """Return the names in the header table. Raises ValueError if the table is malformed."""
        return {name for name, _ in self._header_entries()}

    def remove(self, *names: str) -> None:
        for name in names:
            self._values.pop(name, None)

    def make_persistent(self) -> None:
        self._values["delivery_mode"] = b"\x02"

    def edit_headers(self, remove: Collection[bytes], replace: Mapping[bytes, str | int] | None = None) -> None:
        """Remove some headers and set others. Raises ValueError if the table is malformed."""
        replace = replace or {}
        old_entries = self._header_entries()
        entries = [entry for name, entry in old_entries if name not in remove and name not in replace]
        entries += [bytes((len(name),)) + name + _encode_value(value) for name, value in replace.items()]
        if entries:
            self._values["headers"] = _with_length_prefix(b"".join(entries))
        elif old_entries:
            self.remove("headers")

    def encode(self) -> bytes:
        """Return the encoded properties. Raises ValueError if they exceed MAX_PROPERTIES_BYTES."""
        flags = sum(_PROPERTY_FLAGS[name] for name in self._values)
        encoded = flags.to_bytes(2, "big") + b"".join(self._values.get(name, b"") for name in _PROPERTY_SIZES)
        if len(encoded) > MAX_PROPERTIES_BYTES:
            raise ValueError(f"the properties take {len(encoded)} bytes, but a frame holds only {MAX_PROPERTIES_BYTES}")
        return encoded

    def _header_entries(self) -> list[tuple[bytes, bytes]]:
        """Return the name and the encoded entry of each header."""
        table = self._values.get("headers", b"")
        offset = _LONG_PREFIXED.prefix_bytes
        entries = []
        while offset < len(table):
            tag_offset = _find_value_end(table, offset, _SHORT_PREFIXED)
            size = _FIELD_SIZES_BY_TAG.get(table[tag_offset]) if tag_offset < len(table) else None
            if size is None:
                raise ValueError("an AMQP header has an unknown field type")
            end = _find_value_end(table, tag_offset + 1, size)
            entries.append((table[offset + 1 : tag_offset], table[offset:end]))
            offset = end
        return entries


def _find_value_end(data: bytes, offset: int, size: int | _Prefixed) -> int:
    """Return the offset just after the encoded value that starts at `offset`."""
    if isinstance(size, _Prefixed):
        start = offset + size.prefix_bytes
        end = start + int.from_bytes(data[offset:start], "big")
    else:
        end = offset + size
    if end > len(data):
        raise ValueError("the properties are truncated")
    return end


def _encode_value(value: str | int) -> bytes:
    if isinstance(value, int):
        return b"l" + struct.pack(">q", value)
    return b"S" + _with_length_prefix(value.encode("utf-8", "replace"))


def _with_length_prefix(data: bytes) -> bytes:
    return len(data).to_bytes(4, "big") + data
