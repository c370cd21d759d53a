"""AMQP field values in their wire encoding, for the types that pika cannot write."""

import struct


def length_prefixed(tag: bytes, data: bytes) -> bytes:
    """Encode a string (S), a byte array (x), an array (A) or a table (F)."""
    return tag + struct.pack(">I", len(data)) + data


def encode_table(entries: dict[bytes, bytes]) -> bytes:
    return length_prefixed(b"F", b"".join(bytes((len(name),)) + name + value for name, value in entries.items()))


def encode_header_properties(entries: dict[bytes, bytes]) -> bytes:
    """Return the encoded properties of a message that has only these headers."""
    return b"\x20\x00" + encode_table(entries)[1:]


def nested_arrays(depth: int) -> bytes:
    value = b"V"
    for _ in range(depth):
        value = length_prefixed(b"A", value)
    return value


FIELD_CASES: dict[bytes, tuple[bytes, bytes]] = {
    b"boolean": (b"t\x01", b"true"),
    b"int8": (b"b\xff", b"-1"),
    b"uint8": (b"B\xff", b"255"),
    b"int16": (b"s\xff\xfe", b"-2"),
    b"uint16": (b"u\xff\xfe", b"65534"),
    b"int32": (b"I\xff\xff\xff\xfd", b"-3"),
    b"uint32": (b"i\xff\xff\xff\xfd", b"4294967293"),
    b"int64": (b"l" + struct.pack(">q", -(2**63)), b"-9223372036854775808"),
    b"float": (b"f" + struct.pack(">f", 0.5), b"0.5"),
    b"double": (b"d" + struct.pack(">d", 19.75), b"19.75"),
    b"decimal": (b"D" + struct.pack(">Bi", 8, 10), b"0.00000010"),
    b"seconds": (b"T" + struct.pack(">q", 1_772_000_000), b"2026-02-25T06:13:20+00:00"),
    b"milliseconds": (b"T" + struct.pack(">q", 1_772_000_000_000), b"1772000000000"),
    b"before-1970": (b"T" + struct.pack(">q", -14_256_000), b"1969-07-20T00:00:00+00:00"),
    b"before-year-1": (b"T" + struct.pack(">q", -(2**62)), b"-4611686018427387904"),
    b"text": (length_prefixed(b"S", "Köln".encode()), "Köln".encode()),
    b"latin-1": (length_prefixed(b"S", b"caf\xe9"), b"caf\xe9"),
    b"two-lines": (length_prefixed(b"S", b"a\r\nb"), b":YQ0KYg==:"),
    b"padded": (length_prefixed(b"S", b" a"), b":IGE=:"),
    b"like-base64": (length_prefixed(b"S", b":IGE=:"), b":OklHRT06:"),
    b"text-bytes": (length_prefixed(b"x", b"berlin"), b"berlin"),
    b"bytes": (length_prefixed(b"x", b"\x00\xff"), b":AP8=:"),
    b"void": (b"V", b"null"),
    b"array": (
        length_prefixed(b"A", b"VD\x02\x00\x00\x07\xb7" + length_prefixed(b"x", b"\xff")),
        b'[null, "19.75", ":/w==:"]',
    ),
    b"table": (
        encode_table({b"\xff": encode_table({b"at": b"T" + b"\xff" * 8})}),
        b'{":/w==:": {"at": "1969-12-31T23:59:59+00:00"}}',
    ),
}
"""Maps a header name to its encoded value and the HTTP header value that the app receives."""
