"""The link between an app and its sidecar: the frames of version 1, `meshq-link/1`.

An app opens the link on the sidecar's port with `GET /v1/link`, `Connection: Upgrade` and `Upgrade: meshq-link/1`.
After the 101 both ends send frames, and each may send requests to the other: the app calls and publishes, the sidecar
delivers. A frame is

    u32  length of the rest, big-endian, at most MAX_FRAME_BYTES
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

from meshq.core.http import (
    FailureKind,
    Headers,
    HttpRequest,
    HttpResponse,
    RequestFailure,
    is_valid_method,
    is_valid_target,
)
from meshq.core.protocol.message import MAX_HTTP_HEADERS, DecodeError, decode_headers

PROTOCOL = "meshq-link/1"
PATH = b"/v1/link"
UNHANDLED_HEADER = (b"Meshq-Unhandled", b"1")
MAX_FRAME_BYTES = 17 * 2**20
"""The largest body (15 MiB) and its fields."""
MAX_BODY_BYTES = 16 * 2**20
MAX_HEADER_BYTES = 128 * 1024
"""The HTTP adapters take 64 KiB, and the mesh adds some fields."""
MAX_TARGET_BYTES = 8 * 1024
MAX_NON_BODY_BYTES = 256 * 1024
"""Bytes of a frame besides its largest bin. No request or response has more, and many small objects would cost much
memory."""

_LENGTH = struct.Struct(">I")
_MAX_ARRAY_LENGTH = 2 * (MAX_HTTP_HEADERS + 64)  # of fields; there is room for what the mesh adds
_MSGPACK_BIN_MARKERS = (0xC4, 0xC5, 0xC6)  # how a msgpack bin begins
_FAILURES = {failure.value: failure for failure in FailureKind}


class FrameTooLargeError(ValueError):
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
    error: str = ""
    overloaded: bool = False


def encode_hello(hello: Hello) -> bytes:
    port = {"port": True} if hello.port else {}
    return _encode_frame([0, {"requests": hello.requests, "serves": hello.serves, **port}])


def encode_request(request_id: int, request: HttpRequest) -> bytes:
    """Raises FrameTooLargeError."""
    flat_headers = list(chain.from_iterable(request.headers))
    return _check_size(
        _encode_frame([1, request_id, request.method, request.target, flat_headers, request.body]),
        flat_headers,
        request.body or b"",
    )


def encode_response(request_id: int, response: HttpResponse) -> bytes:
    """Raises FrameTooLargeError."""
    flat_headers = list(chain.from_iterable(response.headers))
    return _check_size(
        _encode_frame([2, request_id, response.status, flat_headers, response.body]), flat_headers, response.body
    )


def encode_failed(request_id: int, outcome: RequestFailure) -> bytes:
    return _encode_frame([3, request_id, outcome.kind.value, outcome.detail, outcome.status])


def encode_cancel(request_id: int) -> bytes:
    return _encode_frame([4, request_id])


def encode_goodbye() -> bytes:
    return _encode_frame([6])


def encode_ping(ping_id: int) -> bytes:
    return _encode_frame([7, ping_id])


def encode_pong(ping_id: int, pong: Pong) -> bytes:
    return _encode_frame([8, ping_id, pong.error, pong.overloaded])


_pack = msgpack.Packer(autoreset=True).pack


def _encode_frame(elements: list[Any]) -> bytes:
    packed: bytes = _pack(elements)
    return _LENGTH.pack(len(packed)) + packed


def _check_size(frame: bytes, flat_headers: list[bytes], body: bytes) -> bytes:
    if len(body) > MAX_BODY_BYTES:
        raise FrameTooLargeError(f"the body is over {MAX_BODY_BYTES} bytes, the most that a link carries")
    if len(frame) - len(body) > MAX_NON_BODY_BYTES or len(flat_headers) > _MAX_ARRAY_LENGTH:
        raise FrameTooLargeError(
            f"{len(flat_headers) // 2} fields of {sum(map(len, flat_headers))} bytes are more than a link carries"
        )
    return frame


class FrameReader:
    """Cuts the stream into frames: arrays whose first element is a uint."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[list[Any]]:
        """Yields the whole frames. After a DecodeError the rest of the stream is unreadable."""
        if self._buffer:
            self._buffer += data
            buffer: bytes | bytearray = self._buffer
        else:
            buffer = data
        offset, size = 0, len(buffer)
        with memoryview(buffer) as view:
            while size - offset >= 4:
                (length,) = _LENGTH.unpack_from(view, offset)
                if length > MAX_FRAME_BYTES:
                    raise DecodeError(f"a frame of {length} bytes: at most {MAX_FRAME_BYTES} are taken")
                if size - offset - 4 < length:
                    break
                offset += 4 + length
                with view[offset - length : offset] as packed:
                    elements = _unpack(packed)
                yield elements
        if buffer is data:
            self._buffer += data[offset:]
        else:
            del self._buffer[:offset]


def _unpack(packed: memoryview) -> list[Any]:
    try:
        if len(packed) > MAX_NON_BODY_BYTES:
            _check_non_body_size(packed)
        elements = msgpack.unpackb(packed, max_ext_len=0, max_array_len=_MAX_ARRAY_LENGTH, max_map_len=64)
    except (ValueError, msgpack.UnpackException, RecursionError, OverflowError, TypeError) as error:
        raise DecodeError(f"a frame is not msgpack: {str(error)[:200]}") from error
    if not isinstance(elements, list) or not elements or not _is_uint(elements[0]):
        raise DecodeError("a frame is not an array that begins with its kind")
    return elements


def _check_non_body_size(packed: memoryview) -> None:
    """Raises DecodeError for a large frame that is not mainly one bin: every other byte can become an object that takes
    far more memory."""
    reader = msgpack.Unpacker(max_buffer_size=len(packed))
    reader.feed(packed)
    largest = 0
    for _ in range(reader.read_array_header()):
        start = reader.tell()
        reader.skip()
        if packed[start] in _MSGPACK_BIN_MARKERS:
            largest = max(largest, reader.tell() - start)
    if len(packed) - largest > MAX_NON_BODY_BYTES:
        raise DecodeError(
            f"a frame has {len(packed) - largest} bytes beside a body: at most {MAX_NON_BODY_BYTES} are taken"
        )


def decode_id(frame: list[Any]) -> int:
    """The number in a frame's second element. Raises DecodeError, like all `read_` functions."""
    frame_id = frame[1] if len(frame) > 1 else None
    if not _is_uint(frame_id):
        raise DecodeError(f"a frame of kind {frame[0]} has no number")
    return frame_id


def decode_hello(frame: list[Any]) -> Hello:
    options = frame[1] if len(frame) > 1 else None
    if not isinstance(options, dict) or not _is_uint(options.get("requests")):
        raise DecodeError("HELLO does not say how many requests it takes")
    return Hello(options["requests"], options.get("serves") is True, options.get("port") is True)


def decode_request(frame: list[Any]) -> HttpRequest:
    if len(frame) < 6:
        raise DecodeError("REQUEST is cut short")
    _, _, method, target, flat_headers, body = frame[:6]
    if not isinstance(method, bytes) or not is_valid_method(method):
        raise DecodeError("REQUEST has no method")
    if not isinstance(target, bytes) or len(target) > MAX_TARGET_BYTES or not is_valid_target(target, method):
        raise DecodeError(f"REQUEST has no origin-form target of at most {MAX_TARGET_BYTES} bytes")
    if body is not None and not isinstance(body, bytes):
        raise DecodeError("the body of a REQUEST is neither bin nor nil")
    headers = _decode_headers(flat_headers)
    if sum(map(_is_host, flat_headers[::2])) > 1:
        raise DecodeError("REQUEST has more than one Host")
    return HttpRequest(method, target, headers, body)


def decode_response(frame: list[Any]) -> HttpResponse:
    if len(frame) < 5:
        raise DecodeError("RESPONSE is cut short")
    _, _, status, flat_headers, body = frame[:5]
    if not _is_status(status):
        raise DecodeError("RESPONSE has no status")
    if not isinstance(body, bytes):
        raise DecodeError("the body of a RESPONSE is not bin")
    return HttpResponse(status, _decode_headers(flat_headers), body)


def decode_failed(frame: list[Any]) -> RequestFailure:
    if len(frame) < 4 or not isinstance(frame[2], str) or not isinstance(frame[3], str):
        raise DecodeError("FAILED does not say what failed")
    status = frame[4] if len(frame) > 4 and _is_status(frame[4]) else None
    return RequestFailure(_FAILURES.get(frame[2], FailureKind.CONNECTION_BROKEN), frame[3], status)


def decode_pong(frame: list[Any]) -> Pong:
    if len(frame) < 4 or not isinstance(frame[2], str):
        raise DecodeError("PONG is cut short")
    return Pong(frame[2], frame[3] is True)


def _decode_headers(flat: Any) -> Headers:
    headers = decode_headers(flat)
    if not headers:
        return headers
    if len(headers) > MAX_HTTP_HEADERS:
        raise DecodeError(f"{len(headers)} fields: at most {MAX_HTTP_HEADERS} are taken")
    if sum(map(len, flat)) > MAX_HEADER_BYTES:
        raise DecodeError(f"more than {MAX_HEADER_BYTES} bytes of fields")
    return headers


@lru_cache(maxsize=4096)  # the same few come again and again
def _is_host(name: bytes) -> bool:
    return name.lower() == b"host"


def _is_status(value: Any) -> bool:
    return type(value) is int and 200 <= value <= 999


def _is_uint(value: Any) -> TypeGuard[int]:
    return type(value) is int and 0 <= value < 2**53
