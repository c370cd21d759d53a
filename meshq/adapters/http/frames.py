"""Reads and writes HTTP/2 frames (RFC 9113) for a server, without I/O, and detects clients that only cause work.

Some frames advance no request: pings, settings, priorities, empty data, one-byte window updates, and requests that the
client resets at once or makes the server reset (CVE-2019-9511 to 9518, CVE-2023-44487, CVE-2025-8671). Each client has
a budget of such frames, which refills with time and with each answered request."""

from collections.abc import Container
from dataclasses import dataclass
from struct import Struct

DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)
END_STREAM = ACK = 1
END_HEADERS, PADDED, HAS_PRIORITY = 4, 8, 32

NO_ERROR, PROTOCOL_ERROR, FLOW_CONTROL_ERROR, STREAM_CLOSED, FRAME_SIZE_ERROR, REFUSED_STREAM = 0, 1, 3, 5, 6, 7
COMPRESSION_ERROR, ENHANCE_YOUR_CALM = 9, 11

FRAME = 16 * 1024
"""The largest payload of a frame: the initial SETTINGS_MAX_FRAME_SIZE."""
PARTS = 64
"""Most frames in the header of one request."""
PATIENCE = 1000
"""The budget of frames that advance no request. nghttp2 allows the same burst of resets, and RENEWED more a second."""
RENEWED = 33
"""Added to the budget at each sweep."""
TINY = 1024
"""A smaller DATA frame earns the client no free window updates. Otherwise it could open its window byte by byte."""
EARNED = 2
"""Added to the budget for each answered request."""

_HEAD = Struct(">BHBBI")
"""The length of the payload in 24 bits, type, flags, stream."""
_HEAD_SIZE = 9
_SIZES = {PRIORITY: 5, RST_STREAM: 4, PING: 8, WINDOW_UPDATE: 4}
_OF_STREAMS = frozenset({DATA, HEADERS, PRIORITY, RST_STREAM})
_OF_THE_CONNECTION = frozenset({SETTINGS, PING, GOAWAY})


class ClientFault(Exception):
    """A connection error: the client broke the protocol or a limit, and the connection must end."""

    def __init__(self, code: int, detail: str) -> None:
        super().__init__(detail)
        self.code = code
        """The error code for the GOAWAY (RFC 9113 section 7)."""


@dataclass(slots=True)
class Http2Frame:
    kind: int
    flags: int
    stream: int
    payload: bytes
    """For HEADERS, the whole field block, without padding and priority."""


def write(kind: int, payload: bytes | memoryview = b"", stream: int = 0, flags: int = 0) -> bytes:
    size = len(payload)
    return _HEAD.pack(size >> 16, size & 0xFFFF, kind, flags, stream) + payload


def number(value: int) -> bytes:
    """The payload of RST_STREAM and WINDOW_UPDATE."""
    return value.to_bytes(4, "big")


def unpadded(frame: Http2Frame) -> bytes:
    """Raises ClientFault."""
    payload = frame.payload
    if not frame.flags & PADDED:
        return payload
    if not payload or payload[0] >= len(payload):
        raise ClientFault(PROTOCOL_ERROR, "a frame has more padding than bytes")
    return payload[1 : len(payload) - payload[0]]


class Http2FrameReader:
    """The received bytes of one connection."""

    def __init__(self, max_header: int, streams: Container[int]) -> None:
        """`streams` holds the ids of the streams that are not fully answered yet."""
        self.since = 0.0
        """When the first byte of the incomplete frame or header arrived."""
        self._data = b""
        self._at = 0  # everything before it was read
        self._header: Http2Frame | None = None  # a HEADERS frame that awaits its CONTINUATION
        self._parts: list[bytes] = []
        self._block = 0  # bytes of that header
        self._most = 2 * max_header
        self._streams = streams
        self._patience = PATIENCE
        self._returns = 0  # free WINDOW_UPDATE or PING frames, earned by receiving data
        self._begun = False

    def feed(self, data: bytes, now: float) -> None:
        rest = self._data[self._at :]
        if not (rest or self._block):
            self.since = now
        self._data, self._at = rest + data, 0

    @property
    def unread(self) -> int:
        """Buffered bytes, including the frames of an incomplete header."""
        return self._block + len(self._data) - self._at

    def next(self, now: float) -> Http2Frame | None:
        """The next frame, or a header with all of its frames; None if more bytes are needed. Raises ClientFault."""
        data = self._data
        while (start := self._at + _HEAD_SIZE) <= len(data):
            high, low, kind, flags, stream = _HEAD.unpack_from(data, self._at)
            size = high << 16 | low
            if size > FRAME:
                raise ClientFault(FRAME_SIZE_ERROR, f"a frame has more than {FRAME} bytes")
            if len(data) < start + size:
                break
            self._at = start + size
            frame = self._take(Http2Frame(kind, flags, stream & 0x7FFFFFFF, data[start : self._at]))
            if self._header is None:
                self.since = now
            if frame is not None:
                return frame
        # Release the consumed bytes: they may be many, and the client may now stay silent.
        self._data, self._at = data[self._at :], 0
        return None

    def drop(self) -> None:
        self._data, self._at = b"", 0
        self._header, self._parts, self._block = None, [], 0

    def awaits_head(self, now: float) -> float:
        """Seconds for which a header, or any frame other than DATA, has been incomplete. Nothing else can arrive until
        it ends."""
        kind = self._data[self._at + 3 : self._at + 4]
        return now - self.since if self._header or (self._at < len(self._data) and kind != b"\0") else 0.0

    def begun(self, stream: int) -> int:
        """The bytes received so far of an incomplete DATA frame of this stream."""
        head = self._data[self._at : self._at + _HEAD_SIZE]
        of_it = head[3:4] == b"\0" and int.from_bytes(head[5:], "big") & 0x7FFFFFFF == stream
        return len(self._data) - self._at if of_it else 0

    def sent_data(self, size: int) -> None:
        """Each DATA frame earns the client two window updates: one for the stream, one for the connection."""
        if size >= TINY:
            self._returns += 2

    def renew(self, more: int) -> None:
        if self._patience < PATIENCE:
            self._patience = min(PATIENCE, self._patience + more)

    def disturbed(self, cost: int = 1) -> None:
        """Charge the client's budget. Raises ClientFault when it is used up."""
        self._patience -= cost
        if self._patience < 0:
            raise ClientFault(ENHANCE_YOUR_CALM, "too many frames advance no request")

    def _take(self, frame: Http2Frame) -> Http2Frame | None:
        """Returns None if the frame leaves a header incomplete."""
        kind = frame.kind
        if self._header is not None or kind == CONTINUATION:
            return self._continue_header(frame)
        if kind == DATA and frame.stream in self._streams:
            return frame
        if not (self._begun or kind == SETTINGS):
            raise ClientFault(PROTOCOL_ERROR, "the first frame is not SETTINGS")
        self._begun = True
        if (kind in _OF_STREAMS and not frame.stream) or (kind in _OF_THE_CONNECTION and frame.stream):
            raise ClientFault(
                PROTOCOL_ERROR, "a frame is for the connection and not for a stream, or the other way round"
            )
        if kind == HEADERS:
            return self._begin_header(frame)
        if _SIZES.get(kind, len(frame.payload)) != len(frame.payload):
            raise ClientFault(FRAME_SIZE_ERROR, "a frame has the wrong size for its type")
        if kind in (WINDOW_UPDATE, PING) and self._returns:
            self._returns -= 1
        elif kind not in (DATA, RST_STREAM):
            self.disturbed(1 + (_HEAD_SIZE + len(frame.payload)) // 64)
        elif frame.stream not in self._streams:
            self.disturbed()
        if kind == PUSH_PROMISE:
            raise ClientFault(PROTOCOL_ERROR, "only a server may push")
        if kind == PRIORITY:
            _check_priority(frame.payload, frame.stream)
        return frame

    def _begin_header(self, frame: Http2Frame) -> Http2Frame | None:
        if frame.flags & (PADDED | HAS_PRIORITY):
            payload = unpadded(frame)
            if frame.flags & HAS_PRIORITY:
                _check_priority(payload, frame.stream)
                payload = payload[5:]
            frame.payload = payload
        if frame.flags & END_HEADERS:
            return frame
        self._header, self._parts, self._block = frame, [frame.payload], _HEAD_SIZE + len(frame.payload)
        return None

    def _continue_header(self, frame: Http2Frame) -> Http2Frame | None:
        whole = self._header
        if whole is None or frame.kind != CONTINUATION or frame.stream != whole.stream:
            raise ClientFault(PROTOCOL_ERROR, "a CONTINUATION frame is missing or unexpected")
        self._parts.append(frame.payload)
        self._block += _HEAD_SIZE + len(frame.payload)
        if self._block > self._most or len(self._parts) > PARTS:
            raise ClientFault(ENHANCE_YOUR_CALM, "the header of a request has no end")
        if not frame.flags & END_HEADERS:
            return None
        whole.payload = b"".join(self._parts)
        self._header, self._parts, self._block = None, [], 0
        return whole


def _check_priority(payload: bytes, stream: int) -> None:
    """Priorities have no other effect (RFC 9113 section 5.3)."""
    if len(payload) < 5:
        raise ClientFault(FRAME_SIZE_ERROR, "a priority has 5 bytes")
    if int.from_bytes(payload[:4], "big") & 0x7FFFFFFF == stream:
        raise ClientFault(PROTOCOL_ERROR, "a stream depends on itself")
