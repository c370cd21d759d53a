"""HTTP/2 header compression (HPACK, RFC 7541).

The static and Huffman tables come from the hpack package, whose own encoder and decoder take ten times as long. As in
nginx, answers use no dynamic table: they are a little longer, but the server keeps no state for them."""

from functools import lru_cache

from hpack.exceptions import HPACKError
from hpack.huffman_table import decode_huffman
from hpack.table import HeaderTable

from meshq.adapters.http.frames import COMPRESSION_ERROR, ENHANCE_YOUR_CALM, ClientFault
from meshq.adapters.http.request import OF_HTTP1
from meshq.adapters.http.response import content_length, not_http
from meshq.core.http import Headers, HttpResponse, are_names, controls

TABLE = 4096
"""Bytes of a client's dynamic table: HTTP/2's initial size."""
NO_TABLE = b"\x20"
"""Sent before a header: sets the size of the dynamic table to 0 (RFC 7541 section 6.3)."""
OVERHEAD = 32
"""Bytes added to the size of each field (RFC 7541 section 4.1)."""
LONGEST = 4
"""Most continuation bytes of an integer: enough for lengths up to 256 MiB."""

_STATIC: tuple[tuple[bytes, bytes], ...] = ((b"", b""), *HeaderTable.STATIC_TABLE)
_PLACES = {name: place for place, (name, _) in reversed(list(enumerate(_STATIC))) if place}
_STATUSES = {int(value): bytes((0x80 | place,)) for place, (name, value) in enumerate(_STATIC) if name == b":status"}
_CONTENT_LENGTH = bytes((0x0F, _PLACES[b"content-length"] - 0x0F))
_SHORT_SIZES = [bytes((size,)) for size in range(0x7F)]


class FieldDecoder:
    """Decodes one client's headers, which may refer to earlier ones. `most` is the limit of one header, in bytes."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._table = list(_STATIC)
        """The static table, followed by the dynamic table with its newest field first."""
        self._size = 0
        self._limit = TABLE

    def decode(self, block: bytes) -> Headers:
        """Raises ClientFault, after which no further header can be decoded."""
        fields: Headers = []
        size = at = 0
        end, table, most = len(block), self._table, self._most
        try:
            while at < end:
                first = block[at]
                if 0x80 < first < 0xFF and first - 0x80 < len(table):
                    field = table[first - 0x80]
                    at += 1
                elif first >= 0x80:
                    place, at = _read_number(block, at, 0x7F)
                    field = self._find(place)
                elif first >= 0x40:
                    field, at = self._read_field(block, at, 0x3F)
                    self._remember(field)
                elif first >= 0x20:
                    self._limit, at = _read_number(block, at, 0x1F)
                    if fields or self._limit > TABLE:
                        raise _broken("a table size update is too large, or is not at the start of a header")
                    self._shrink()
                    continue
                else:
                    field, at = self._read_field(block, at, 0x0F)
                fields.append(field)
                size += OVERHEAD + len(field[0]) + len(field[1])
                if size > most:
                    raise ClientFault(ENHANCE_YOUR_CALM, f"a header has more than {most} bytes")
        except IndexError:
            raise _broken("a field is not whole") from None
        return fields

    def _find(self, place: int) -> tuple[bytes, bytes]:
        if not 0 < place < len(self._table):
            raise _broken(f"there is no field {place} in the table")
        return self._table[place]

    def _read_field(self, block: bytes, at: int, mask: int) -> tuple[tuple[bytes, bytes], int]:
        place, at = _read_number(block, at, mask)
        if place:
            name = self._find(place)[0]
        else:
            name, at = _read_text(block, at)
        value, at = _read_text(block, at)
        return (name, value), at

    def _remember(self, field: tuple[bytes, bytes]) -> None:
        self._table.insert(len(_STATIC), field)
        self._size += OVERHEAD + len(field[0]) + len(field[1])
        self._shrink()

    def _shrink(self) -> None:
        while self._size > self._limit:
            name, value = self._table.pop()
            self._size -= OVERHEAD + len(name) + len(value)


def render_http2(response: HttpResponse, method: bytes) -> tuple[bytes, bytes]:
    """The field block and the body of the answer to a request with this method."""
    status, headers, body = response
    block = encode(status, headers, content_length(response, method)) if 200 <= status <= 999 else None
    if block is None:
        return render_http2(not_http(), method)
    return block, b"" if method == b"HEAD" or status in (204, 304) else body


def encode(status: int, headers: Headers, length: bytes | None) -> bytes | None:
    """The header of an answer, with `length` as its only Content-Length. None if HTTP does not allow a name or a
    value."""
    parts = [_STATUSES.get(status) or b"\x08\x03%d" % status]
    for name, value in headers:
        begin = _begin(name)
        if begin:
            value = value.strip(b" \t")
            size = len(value)
            parts += begin, _SHORT_SIZES[size] if size < 0x7F else _write_number(size, 0x7F), value
        elif begin is None:
            return None
    if length is not None:
        parts += _CONTENT_LENGTH, _write_number(len(length), 0x7F), length
    values = parts[3::3]
    return None if controls(b"".join(values)) else b"".join(parts)


@lru_cache(maxsize=4096)
def _begin(name: bytes) -> bytes | None:
    """The start of a literal field without indexing: its name (RFC 7541 section 6.2.2). b"" for Content-Length and the
    fields that HTTP/2 forbids, None for an invalid name."""
    if not are_names([name]):
        return None
    name = name.lower()
    if name in OF_HTTP1 or name == b"content-length":
        return b""
    place = _PLACES.get(name)
    return b"\0" + _write_number(len(name), 0x7F) + name if place is None else _write_number(place, 0x0F)


def _write_number(value: int, mask: int) -> bytes:
    if value < mask:
        return _SHORT_SIZES[value]
    written = bytearray((mask,))
    value -= mask
    while value >= 0x80:
        written.append(0x80 | value & 0x7F)
        value >>= 7
    written.append(value)
    return bytes(written)


def _read_number(block: bytes, at: int, mask: int) -> tuple[int, int]:
    """Returns the integer and the position after it."""
    value = block[at] & mask
    at += 1
    if value < mask:
        return value, at
    for shift in range(0, 7 * LONGEST, 7):
        byte = block[at]
        at += 1
        value += (byte & 0x7F) << shift
        if byte < 0x80:
            return value, at
    raise _broken("a number is too long")


def _read_text(block: bytes, at: int) -> tuple[bytes, int]:
    short = block[at] < 0x80
    size, at = _read_number(block, at, 0x7F)
    end = at + size
    if end > len(block):
        raise _broken("a field is not whole")
    if short:
        return block[at:end], end
    try:
        return decode_huffman(block[at:end]), end
    except HPACKError:
        raise _broken("a field is not in the Huffman code") from None


def _broken(detail: str) -> ClientFault:
    return ClientFault(COMPRESSION_ERROR, detail)
