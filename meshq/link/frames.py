"""The link between an app and its sidecar: the frames of version 1, `meshq-link/1`.

An app opens the link on the sidecar's port with `GET /v1/link`, `Connection: Upgrade` and `Upgrade: meshq-link/1`.
After the 101 both ends send frames, and each may send requests to the other: the app calls and publishes, the sidecar
delivers. A frame is

    u32  length of the rest, big-endian, at most MAX_FRAME
    a msgpack array, whose first element is its kind

    HELLO     [0, {"requests": uint, "serves": bool}]   first from each end, once: how many requests the other end may have open, and
                                                        (from an app) whether it has handlers. With "port": true the app also has a
                                                        server at its port, for requests that no handler takes
    REQUEST   [1, id, method, target, fields, body]     all bin; fields: names and values in turn; body: bin, or nil if there is none
    RESPONSE  [2, id, status, fields, body]
    FAILED    [3, id, failure, detail, status]          instead of a response: a value of core.http.Failure, a sentence, and the
                                                        status of a response that was too large, else nil
    CANCEL    [4, id]                                   the answer is not wanted any more; none need follow
    GOODBYE   [6]                                       send no new requests; open ones are still answered
    PING      [7, number]                               is answered with a PONG, in its turn
    PONG      [8, number, fault, less]                  the PING's number; "" or why this end is not well; whether it wants less work

An id is a uint below 2^53, chosen by the end that sends the request and unique among its open ones. A request is open
from REQUEST until RESPONSE, FAILED or CANCEL. An end with as many open requests as it was granted waits. A reader
ignores unknown kinds, further elements and unknown keys. Test vectors: tests/data/vectors/link-v1.json.

After GOODBYE an end sends a PING. It closes the connection when the PONG has come and nothing is open in either
direction. A REQUEST that crossed the GOODBYE arrives before the PONG, and is FAILED as refused, so that it can be sent
elsewhere.

A RESPONSE with the field `Meshq-Unhandled` says that no handler took the request. If HELLO announced a port, the
request goes there.

A REQUEST with an invalid field or target is answered with 400, and an invalid RESPONSE counts as none. Every other
violation (a malformed frame, a frame before HELLO, an id that is open already, more open requests than granted) ends
the link.

Requests and responses mean the same as over HTTP (at the sidecar's port, and at the app's). Framing fields, `Host` and
`Connection` are not needed."""

import struct
from collections.abc import Iterator
from enum import IntEnum
from functools import lru_cache
from itertools import chain
from typing import Any, NamedTuple, TypeGuard

import msgpack

from meshq.core.http import Failed, Failure, Headers, HttpRequest, HttpResponse, is_method, is_target
from meshq.core.protocol.message import MAX_FIELDS, DecodeError, read_headers

PROTOCOL = "meshq-link/1"
PATH = b"/v1/link"
UNHANDLED = (b"Meshq-Unhandled", b"1")
MAX_FRAME = 17 * 2**20
"""The largest body (15 MiB) and its fields."""
MAX_BODY = 16 * 2**20
MAX_FIELDS_BYTES = 128 * 1024
"""The HTTP adapters take 64 KiB, and the mesh adds some fields."""
MAX_TARGET = 8 * 1024
MAX_BESIDE_BODY = 256 * 1024
"""Bytes of a frame besides its largest bin. No request or response has more, and many small objects would cost much
memory."""

_LENGTH = struct.Struct(">I")
_MOST_ELEMENTS = 2 * (MAX_FIELDS + 64)  # of fields; there is room for what the mesh adds
_BINS = (0xC4, 0xC5, 0xC6)  # how a msgpack bin begins
_FAILURES = {failure.value: failure for failure in Failure}


class TooLong(ValueError):
    """A request or response that is too large for a frame."""


class FrameKind(IntEnum):
    HELLO = 0
    REQUEST = 1
    RESPONSE = 2
    FAILED = 3
    CANCEL = 4
    GOODBYE = 6
    PING = 7
    PONG = 8


class Hello(NamedTuple):
    requests: int
    """How many requests the other end may have open."""
    serves: bool = False
    port: bool = False


class Pong(NamedTuple):
    fault: str = ""
    less: bool = False


def hello(said: Hello) -> bytes:
    port = {"port": True} if said.port else {}
    return _frame([0, {"requests": said.requests, "serves": said.serves, **port}])


def request(number: int, asked: HttpRequest) -> bytes:
    """Raises TooLong."""
    fields = list(chain.from_iterable(asked.headers))
    return _bounded(_frame([1, number, asked.method, asked.target, fields, asked.body]), fields, asked.body or b"")


def response(number: int, answer: HttpResponse) -> bytes:
    """Raises TooLong."""
    fields = list(chain.from_iterable(answer.headers))
    return _bounded(_frame([2, number, answer.status, fields, answer.body]), fields, answer.body)


def failed(number: int, outcome: Failed) -> bytes:
    return _frame([3, number, outcome.failure.value, outcome.detail, outcome.status])


def cancel(number: int) -> bytes:
    return _frame([4, number])


def goodbye() -> bytes:
    return _frame([6])


def ping(number: int) -> bytes:
    return _frame([7, number])


def pong(number: int, said: Pong) -> bytes:
    return _frame([8, number, said.fault, said.less])


_pack = msgpack.Packer(autoreset=True).pack


def _frame(elements: list[Any]) -> bytes:
    packed: bytes = _pack(elements)
    return _LENGTH.pack(len(packed)) + packed


def _bounded(frame: bytes, fields: list[bytes], body: bytes) -> bytes:
    if len(body) > MAX_BODY:
        raise TooLong(f"the body is over {MAX_BODY} bytes, the most that a link carries")
    if len(frame) - len(body) > MAX_BESIDE_BODY or len(fields) > _MOST_ELEMENTS:
        raise TooLong(f"{len(fields) // 2} fields of {sum(map(len, fields))} bytes are more than a link carries")
    return frame


class FrameReader:
    """Cuts the stream into frames: arrays whose first element is a uint."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[list[Any]]:
        """Yields the whole frames. After a DecodeError the rest of the stream is unreadable."""
        if self._buffer:
            self._buffer += data
            whole: bytes | bytearray = self._buffer
        else:
            whole = data
        at, size = 0, len(whole)
        with memoryview(whole) as view:
            while size - at >= 4:
                (length,) = _LENGTH.unpack_from(view, at)
                if length > MAX_FRAME:
                    raise DecodeError(f"a frame of {length} bytes: at most {MAX_FRAME} are taken")
                if size - at - 4 < length:
                    break
                at += 4 + length
                with view[at - length : at] as packed:
                    elements = _unpack(packed)
                yield elements
        if whole is data:
            self._buffer += data[at:]
        else:
            del self._buffer[:at]


def _unpack(packed: memoryview) -> list[Any]:
    try:
        if len(packed) > MAX_BESIDE_BODY:
            _check_bulk(packed)
        elements = msgpack.unpackb(packed, max_ext_len=0, max_array_len=_MOST_ELEMENTS, max_map_len=64)
    except (ValueError, msgpack.UnpackException, RecursionError, OverflowError, TypeError) as error:
        raise DecodeError(f"a frame is not msgpack: {str(error)[:200]}") from error
    if not isinstance(elements, list) or not elements or not _is_uint(elements[0]):
        raise DecodeError("a frame is not an array that begins with its kind")
    return elements


def _check_bulk(packed: memoryview) -> None:
    """Raises DecodeError for a large frame that is not mainly one bin: every other byte can become an object that takes
    far more memory."""
    reader = msgpack.Unpacker(max_buffer_size=len(packed))
    reader.feed(packed)
    largest = 0
    for _ in range(reader.read_array_header()):
        begin = reader.tell()
        reader.skip()
        if packed[begin] in _BINS:
            largest = max(largest, reader.tell() - begin)
    if len(packed) - largest > MAX_BESIDE_BODY:
        raise DecodeError(
            f"a frame has {len(packed) - largest} bytes beside a body: at most {MAX_BESIDE_BODY} are taken"
        )


def read_number(frame: list[Any]) -> int:
    """The number in a frame's second element. Raises DecodeError, like all `read_` functions."""
    number = frame[1] if len(frame) > 1 else None
    if not _is_uint(number):
        raise DecodeError(f"a frame of kind {frame[0]} has no number")
    return number


def read_hello(frame: list[Any]) -> Hello:
    said = frame[1] if len(frame) > 1 else None
    if not isinstance(said, dict) or not _is_uint(said.get("requests")):
        raise DecodeError("HELLO does not say how many requests it takes")
    return Hello(said["requests"], said.get("serves") is True, said.get("port") is True)


def read_request(frame: list[Any]) -> HttpRequest:
    if len(frame) < 6:
        raise DecodeError("REQUEST is cut short")
    _, _, method, target, fields, body = frame[:6]
    if not isinstance(method, bytes) or not is_method(method):
        raise DecodeError("REQUEST has no method")
    if not isinstance(target, bytes) or len(target) > MAX_TARGET or not is_target(target, method):
        raise DecodeError(f"REQUEST has no origin-form target of at most {MAX_TARGET} bytes")
    if body is not None and not isinstance(body, bytes):
        raise DecodeError("the body of a REQUEST is neither bin nor nil")
    headers = _fields(fields)
    if sum(map(_is_host, fields[::2])) > 1:
        raise DecodeError("REQUEST has more than one Host")
    return HttpRequest(method, target, headers, body)


def read_response(frame: list[Any]) -> HttpResponse:
    if len(frame) < 5:
        raise DecodeError("RESPONSE is cut short")
    _, _, status, fields, body = frame[:5]
    if not _is_status(status):
        raise DecodeError("RESPONSE has no status")
    if not isinstance(body, bytes):
        raise DecodeError("the body of a RESPONSE is not bin")
    return HttpResponse(status, _fields(fields), body)


def read_failed(frame: list[Any]) -> Failed:
    if len(frame) < 4 or not isinstance(frame[2], str) or not isinstance(frame[3], str):
        raise DecodeError("FAILED does not say what failed")
    status = frame[4] if len(frame) > 4 and _is_status(frame[4]) else None
    return Failed(_FAILURES.get(frame[2], Failure.BROKEN), frame[3], status)


def read_pong(frame: list[Any]) -> Pong:
    if len(frame) < 4 or not isinstance(frame[2], str):
        raise DecodeError("PONG is cut short")
    return Pong(frame[2], frame[3] is True)


def _fields(flat: Any) -> Headers:
    headers = read_headers(flat)
    if not headers:
        return headers
    if len(headers) > MAX_FIELDS:
        raise DecodeError(f"{len(headers)} fields: at most {MAX_FIELDS} are taken")
    if sum(map(len, flat)) > MAX_FIELDS_BYTES:
        raise DecodeError(f"more than {MAX_FIELDS_BYTES} bytes of fields")
    return headers


@lru_cache(maxsize=4096)  # the same few come again and again
def _is_host(name: bytes) -> bool:
    return name.lower() == b"host"


def _is_status(value: Any) -> bool:
    return type(value) is int and 200 <= value <= 999


def _is_uint(value: Any) -> TypeGuard[int]:
    return type(value) is int and 0 <= value < 2**53
