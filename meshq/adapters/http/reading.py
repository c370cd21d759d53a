"""Assembles requests from received bytes, one at a time and on demand, without I/O.

Chunked bodies must follow RFC 9112 section 7.1 exactly."""

import re

from meshq.adapters.http.request import (
    BAD_BYTE,
    CHUNKED,
    HEAD_END,
    Limits,
    MalformedRequest,
    RequestHead,
    check_partial,
    parse_head,
    too_large,
)
from meshq.core.http import TOKEN

MAX_CHUNK_LINE = 1024
"""Most bytes of a chunk's size and extensions. Extensions are rare, but some proxies add short ones."""
MAX_EXTENSIONS = 16 * 1024
"""Most bytes of all extensions in a body. Without this limit a short body could cost any amount of reading."""

_TEXT = rb"[\t\x20-\x7e\x80-\xff]*"
_SIZE_LINE = re.compile(rb"([0-9a-fA-F]{1,15})((?:;" + _TEXT + rb")?)\r\n")
_SIZE_LINE_BEGUN = re.compile(rb"(?:[0-9a-fA-F]{1,15}(?:;" + _TEXT + rb")?\r?)?\Z")
_TRAILERS = re.compile(rb"(?:" + TOKEN + rb":" + _TEXT + rb"\r\n)+")
_FRAMING_TRAILER = re.compile(
    rb"^(?:content-length|transfer-encoding|host|connection|expect):", re.IGNORECASE | re.MULTILINE
)


def check_trailers(lines: bytes) -> None:
    """Raises MalformedRequest."""
    if _TRAILERS.fullmatch(lines) is None or _FRAMING_TRAILER.search(lines):
        raise MalformedRequest(400, "a trailer is malformed, or is a field that may only stand in the header")


class ChunkedBody:
    """One chunked body. Feed it until `done`. Trailers are checked and dropped."""

    __slots__ = ("_awaits_end", "_extensions", "_in_trailers", "_left", "_limits", "_seen", "body", "done")

    def __init__(self, limits: Limits) -> None:
        self.body = bytearray()
        self.done = False
        self._limits = limits
        self._left = 0  # bytes of the current chunk still to come
        self._awaits_end = False  # the CRLF of the current chunk is still to come
        self._in_trailers = False
        self._extensions = 0
        self._seen = 0  # bytes of trailers that were already checked

    @property
    def begun(self) -> bool:
        """The size of the first chunk was read."""
        return self._left > 0 or self._awaits_end or self._in_trailers or bool(self.body)

    def feed(self, data: bytes, position: int) -> int:
        """Take the complete parts of data[position:], and return the position after them. When `done`, the next request
        begins there; otherwise the rest must be given again with more data. Raises MalformedRequest."""
        while not self.done:
            start = position
            if self._left:
                position = self._feed_chunk(data, position)
            elif self._awaits_end:
                position = self._feed_chunk_end(data, position)
            elif self._in_trailers:
                position = self._feed_trailers(data, position)
            else:
                position = self._feed_size(data, position)
            if position == start:
                break
        return position

    def _feed_size(self, data: bytes, position: int) -> int:
        line = _SIZE_LINE.match(data, position)
        if line is None:
            if len(data) - position > MAX_CHUNK_LINE or _SIZE_LINE_BEGUN.match(data, position) is None:
                raise MalformedRequest(400, "a chunk does not begin with its size, or has extensions that are too long")
            return position
        self._extensions += len(line[2])
        if line.end() - position > MAX_CHUNK_LINE or self._extensions > MAX_EXTENSIONS:
            raise MalformedRequest(400, "the chunk extensions are too long")
        size = int(line[1], 16)
        if len(self.body) + size > self._limits.max_body:
            raise too_large(self._limits)
        self._left = size
        self._awaits_end = size > 0
        self._in_trailers = size == 0
        return line.end()

    def _feed_chunk(self, data: bytes, position: int) -> int:
        piece = data[position : position + self._left]
        self.body += piece
        self._left -= len(piece)
        return position + len(piece)

    def _feed_chunk_end(self, data: bytes, position: int) -> int:
        end = data[position : position + 2]
        if end == b"\r\n":
            self._awaits_end = False
            return position + 2
        if end not in (b"", b"\r"):
            raise MalformedRequest(400, "a chunk is longer than its size says")
        return position

    def _feed_trailers(self, data: bytes, position: int) -> int:
        if data.startswith(b"\r\n", position):
            self.done = True
            return position + 2
        end = data.find(b"\r\n\r\n", position + max(0, self._seen - 3))
        size = (end + 2 if end >= 0 else len(data)) - position
        if size > self._limits.max_header:
            raise MalformedRequest(431, f"the trailers are over {self._limits.max_header} bytes")
        if end < 0:
            if BAD_BYTE.search(data, position + max(0, self._seen - 1)):
                raise MalformedRequest(400, "a trailer is malformed")
            self._seen = size
            return position
        check_trailers(data[position : end + 2])
        self.done = True
        return end + 4


class RequestReader:
    """The received bytes of one connection, and the request that is being read."""

    __slots__ = ("_blank_seen", "_body", "_checked", "_chunked", "_data", "_head", "_limits", "_position")

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._data = b""
        self._position = 0  # everything before it was read
        self._checked = 0  # bytes after `_position` that hold no end of a head
        self._blank_seen = False
        self._head: RequestHead | None = None
        self._body = bytearray()
        self._chunked: ChunkedBody | None = None

    def feed(self, data: bytes) -> None:
        if self._position < len(self._data):
            data = self._data[self._position :] + data
        self._data = data
        self._position = 0

    @property
    def unread(self) -> int:
        """The number of bytes that were not read yet."""
        return len(self._data) - self._position

    @property
    def in_body(self) -> bool:
        """A head was read, and its body is incomplete."""
        return self._head is not None

    @property
    def expected(self) -> int:
        """The most bytes that the body being read may have; 0 if there is none."""
        if self._head is None:
            return 0
        return self._limits.max_body if self._chunked is not None else self._head.length or 0

    @property
    def received(self) -> int:
        """The bytes received so far of the body being read."""
        return len(self._body if self._chunked is None else self._chunked.body)

    @property
    def awaits_continue(self) -> bool:
        """The client waits for a 100 before it sends the body."""
        if self._head is None or not self._head.expects_continue:
            return False
        return not (self.unread or self._body or (self._chunked is not None and self._chunked.begun))

    def next(self) -> tuple[RequestHead, bytes | None] | None:
        """The head and the body of the next request; None if more bytes are needed. After MalformedRequest, do not call
        this again."""
        while self._head is None:
            if not self.unread:
                return None
            if not self._blank_seen and self._data.startswith(b"\r\n", self._position):
                self._blank_seen = True  # RFC 9112 section 2.2 allows one empty line before a request
                self._position += 2
                continue
            head = self._take_head()
            if head is None:
                return None
            if not head.length:
                return self._whole(head, None if head.length is None else b"")
            self._head = head
            self._chunked = ChunkedBody(self._limits) if head.length == CHUNKED else None
        if self._chunked is None:
            body = self._take_counted(self._head)
        else:
            self._position = self._chunked.feed(self._data, self._position)
            body = bytes(self._chunked.body) if self._chunked.done else None
        if body is None:
            return None
        return self._whole(self._head, body)

    def begins(self, text: bytes) -> bool | None:
        """Whether the unread bytes begin with `text`, which is then consumed. None if too few bytes have arrived to
        tell."""
        begun = self._data[self._position : self._position + len(text)]
        if begun == text:
            self._position += len(text)
            return True
        return None if text.startswith(begun) else False

    def take_rest(self) -> bytes:
        """The bytes after the last request, which belong to another protocol."""
        rest = self._data[self._position :]
        self.drop()
        return rest

    def drop(self) -> int:
        """Forget all unread bytes, and return their number."""
        count = self.unread
        self._data = b""
        self._position = 0
        self._body = bytearray()
        self._head = self._chunked = None
        return count

    def _whole(self, head: RequestHead, body: bytes | None) -> tuple[RequestHead, bytes | None]:
        if self._position == len(self._data):
            self._data, self._position = b"", 0  # or the buffer would keep a second copy of the request
        self._head = self._chunked = None
        self._blank_seen = False
        return head, body

    def _take_head(self) -> RequestHead | None:
        start = self._position
        end = self._data.find(HEAD_END, start + max(0, self._checked - 3))
        if end < 0:
            begun = self._data[start:] if start else self._data
            if begun != b"\r" or self._blank_seen:  # a lone CR may still become the empty line
                check_partial(begun, self._checked, self._limits)
            self._checked = len(begun)
            return None
        self._position = end + len(HEAD_END)
        self._checked = 0
        return parse_head(self._data[start : self._position], self._limits)

    def _take_counted(self, head: RequestHead) -> bytes | None:
        start = self._position
        end = start + (head.length or 0) - len(self._body)
        if not self._body and end <= len(self._data):
            self._position = end
            return self._data[start:end]
        piece = self._data[start:end]
        self._body += piece
        self._position += len(piece)
        if len(self._body) < (head.length or 0):
            return None
        body = bytes(self._body)
        self._body = bytearray()
        return body
