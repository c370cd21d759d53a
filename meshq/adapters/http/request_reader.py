"""An incremental, I/O-free parser that assembles requests from received bytes, one at a time and on demand.

Chunked bodies must follow RFC 9112 section 7.1 exactly.
"""

import re

from meshq.adapters.http.request import (
    CHUNKED,
    HEAD_END,
    INVALID_BYTE_PATTERN,
    Limits,
    MalformedRequestError,
    RequestHead,
    body_too_large_error,
    check_partial_head,
    parse_head,
)
from meshq.core.http import TOKEN_PATTERN

MAX_CHUNK_LINE_BYTES = 1024
"""Maximum length of a chunk-size line, including extensions. Extensions are rare, but some proxies add short ones."""
MAX_EXTENSION_BYTES = 16 * 1024
"""Maximum total size of the chunk extensions in one body. Without it, a small body could carry unlimited data."""
MAX_CHUNK_SIZE_DIGITS = 16
"""Maximum number of hex digits in a chunk size. Additional leading zeros count toward `MAX_EXTENSION_BYTES`."""

_FIELD_TEXT_PATTERN = rb"[\t\x20-\x7e\x80-\xff]*"
_QUOTED_STRING = rb'"(?:[\t !#-\[\]-~\x80-\xff]|\\[\t -~\x80-\xff])*"'
_CHUNK_EXTENSION_PATTERN = rb"[ \t]*;[ \t]*%b(?:[ \t]*=[ \t]*(?:%b|%b))?" % (
    TOKEN_PATTERN,
    TOKEN_PATTERN,
    _QUOTED_STRING,
)
_SIZE_LINE_PATTERN = re.compile(rb"([0-9a-fA-F]+)(?:\r\n|((?:%b)+)\r\n)" % _CHUNK_EXTENSION_PATTERN)
_PARTIAL_SIZE_LINE_PATTERN = re.compile(rb"(?:[0-9a-fA-F]+(?:[ \t]*;" + _FIELD_TEXT_PATTERN + rb"\r?|[ \t]+|\r)?)?\Z")
"""Matches any prefix of a chunk-size line. Extensions are validated once the line is complete."""
_TRAILERS_PATTERN = re.compile(rb"(?:" + TOKEN_PATTERN + rb":" + _FIELD_TEXT_PATTERN + rb"\r\n)+")
_FORBIDDEN_TRAILER_PATTERN = re.compile(
    rb"^(?:content-length|transfer-encoding|host|connection|expect):", re.IGNORECASE | re.MULTILINE
)


def check_trailers(lines: bytes) -> None:
    """Raise `MalformedRequestError` if a trailer line is malformed or names a framing or routing header."""
    if _TRAILERS_PATTERN.fullmatch(lines) is None or _FORBIDDEN_TRAILER_PATTERN.search(lines):
        raise MalformedRequestError(400, "a trailer is malformed, or is a header that is not allowed in trailers")


class ChunkedBodyDecoder:
    """Incrementally decodes the chunked body of a request or response.

    Call `feed` until `done` is set. Trailers are validated and kept in `trailers`.

    Args:
        max_body: Maximum size of the decoded body, in bytes.
        max_trailer_bytes: Maximum total size of the trailers, in bytes.
    """

    __slots__ = (
        "_checked_trailer_bytes",
        "_extension_bytes",
        "_in_trailers",
        "_max_body",
        "_max_trailer_bytes",
        "_remaining_chunk_bytes",
        "body",
        "done",
        "trailers",
    )

    def __init__(self, max_body: int, max_trailer_bytes: int) -> None:
        self.body = bytearray()
        self.done = False
        self.trailers: list[tuple[bytes, bytes]] = []
        self._max_body = max_body
        self._max_trailer_bytes = max_trailer_bytes
        self._remaining_chunk_bytes: int | None = None  # unread bytes of the current chunk; None between chunks
        self._in_trailers = False
        self._extension_bytes = 0
        self._checked_trailer_bytes = 0  # bytes of trailers that were already checked

    @property
    def has_started(self) -> bool:
        """Whether the first chunk-size line has been read."""
        return self._remaining_chunk_bytes is not None or self._in_trailers or bool(self.body)

    def feed(self, data: bytes, position: int) -> int:
        """Decode as much of `data[position:]` as possible.

        Returns:
            The position after the consumed bytes. If `done` is set, the next message starts there. Otherwise, the
            remaining bytes must be passed again together with more data.

        Raises:
            MalformedRequestError: The encoding is invalid, or a limit is exceeded.
        """
        size, self._remaining_chunk_bytes = self._remaining_chunk_bytes, None
        while not self._in_trailers:
            if size is None:
                line = _SIZE_LINE_PATTERN.match(data, position, position + MAX_CHUNK_LINE_BYTES)
                if line is None:
                    _check_partial_size_line(data, position)
                    return position
                digits, extensions = line.groups()
                size, position = int(digits, 16), line.end()
                if extensions or len(digits) > MAX_CHUNK_SIZE_DIGITS:
                    self._check_long_size_line(digits, extensions or b"")
                if not size:
                    self._in_trailers = True
                    break
                if len(self.body) + size > self._max_body:
                    raise body_too_large_error(self._max_body)
            end = position + size
            self.body += data[position:end]
            if (terminator := data[end : end + 2]) != b"\r\n":
                if terminator not in (b"", b"\r"):
                    raise MalformedRequestError(400, "a chunk is longer than its declared size")
                self._remaining_chunk_bytes = max(0, end - len(data))
                return end - self._remaining_chunk_bytes
            size, position = None, end + 2
        if data[position : position + 2] == b"\r\n":
            self.done = True
            return position + 2
        return self._feed_trailers(data, position)

    def _check_long_size_line(self, digits: bytes, extensions: bytes) -> None:
        leading_digits = digits[:-MAX_CHUNK_SIZE_DIGITS]
        if leading_digits.strip(b"0"):
            raise MalformedRequestError(400, "a chunk size does not fit into 64 bits")
        self._extension_bytes += len(leading_digits) + len(extensions)
        if self._extension_bytes > MAX_EXTENSION_BYTES:
            raise MalformedRequestError(400, f"the chunk extensions exceed {MAX_EXTENSION_BYTES} bytes in total")

    def _feed_trailers(self, data: bytes, position: int) -> int:
        # Bytes beyond the limit are ignored, so that the status does not depend on whether they have arrived.
        max_position = position + self._max_trailer_bytes + 2
        end = data.find(b"\r\n\r\n", position + max(0, self._checked_trailer_bytes - 3), max_position)
        if end < 0:
            if INVALID_BYTE_PATTERN.search(data, position + max(0, self._checked_trailer_bytes - 1), max_position):
                raise MalformedRequestError(400, "a trailer is malformed")
            if len(data) >= max_position:
                raise MalformedRequestError(431, f"the trailers are over {self._max_trailer_bytes} bytes")
            self._checked_trailer_bytes = len(data) - position
            return position
        check_trailers(data[position : end + 2])
        lines = (line.partition(b":") for line in data[position:end].split(b"\r\n"))
        self.trailers = [(name, value.strip(b" \t")) for name, _, value in lines]
        self.done = True
        return end + 4


def _check_partial_size_line(data: bytes, position: int) -> None:
    """Raise `MalformedRequestError` unless `data[position:]` can still become a valid chunk-size line."""
    if len(data) - position >= MAX_CHUNK_LINE_BYTES or _PARTIAL_SIZE_LINE_PATTERN.match(data, position) is None:
        raise MalformedRequestError(
            400,
            "a chunk must begin with a hexadecimal size, optional extensions (;name=value) and CRLF, "
            f"in at most {MAX_CHUNK_LINE_BYTES} bytes",
        )


class RequestReader:
    """Buffers the input of one HTTP/1 connection and parses it into requests."""

    __slots__ = (
        "_body",
        "_checked_bytes",
        "_chunked_decoder",
        "_data",
        "_has_skipped_blank_line",
        "_head",
        "_limits",
        "_position",
    )

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._data = b""
        self._position = 0  # start of the unparsed bytes
        self._checked_bytes = 0  # bytes after `_position` already searched for the end of the head
        self._has_skipped_blank_line = False
        self._head: RequestHead | None = None
        self._body = bytearray()
        self._chunked_decoder: ChunkedBodyDecoder | None = None

    def feed(self, data: bytes) -> None:
        if self._position < len(self._data):
            data = self._data[self._position :] + data
        self._data = data
        self._position = 0

    @property
    def buffered_bytes(self) -> int:
        """The number of bytes that have not been parsed yet."""
        return len(self._data) - self._position

    @property
    def is_reading_body(self) -> bool:
        """Whether a head has been parsed and its body is still incomplete."""
        return self._head is not None

    @property
    def max_body_bytes(self) -> int:
        """The maximum possible size of the body being read, or 0 if there is none."""
        if self._head is None:
            return 0
        return self._limits.max_body if self._chunked_decoder is not None else self._head.body_length or 0

    @property
    def received_body_bytes(self) -> int:
        """The number of body bytes received so far for the current request."""
        return len(self._body if self._chunked_decoder is None else self._chunked_decoder.body)

    @property
    def awaits_continue(self) -> bool:
        """Whether the client is waiting for 100 Continue before it sends the body."""
        if self._head is None or not self._head.expects_continue:
            return False
        return not (
            self.buffered_bytes
            or self._body
            or (self._chunked_decoder is not None and self._chunked_decoder.has_started)
        )

    def next_request(self) -> tuple[RequestHead, bytes | None] | None:
        """Return the head and body of the next request, or None if more bytes are needed.

        Raises:
            MalformedRequestError: The request is invalid or exceeds a limit. Do not call this method again afterwards.
        """
        while self._head is None:
            if not self.buffered_bytes:
                return None
            if not self._has_skipped_blank_line and self._data.startswith(b"\r\n", self._position):
                self._has_skipped_blank_line = True  # RFC 9112 section 2.2 allows one empty line before a request
                self._position += 2
                continue
            head = self._read_head()
            if head is None:
                return None
            if not head.body_length:
                return self._finish_request(head, None if head.body_length is None else b"")
            self._head = head
            if head.body_length == CHUNKED:
                self._chunked_decoder = ChunkedBodyDecoder(self._limits.max_body, self._limits.max_header_bytes)
        if self._chunked_decoder is None:
            body = self._read_fixed_length_body(self._head)
        else:
            self._position = self._chunked_decoder.feed(self._data, self._position)
            body = bytes(self._chunked_decoder.body) if self._chunked_decoder.done else None
        if body is None:
            return None
        return self._finish_request(self._head, body)

    def starts_with(self, prefix: bytes) -> bool | None:
        """Return whether the unparsed bytes start with `prefix`, or None if more bytes are needed to decide."""
        data = self._data[self._position : self._position + len(prefix)]
        if data == prefix:
            return True
        return None if prefix.startswith(data) else False

    def take_remaining_data(self) -> bytes:
        """Remove and return the bytes after the last request, which belong to the upgraded protocol."""
        rest = self._data[self._position :]
        self.discard()
        return rest

    def discard(self) -> int:
        """Discard any partial request and all unparsed bytes, and return the number of unparsed bytes."""
        discarded_bytes = self.buffered_bytes
        self._data = b""
        self._position = 0
        self._body = bytearray()
        self._head = self._chunked_decoder = None
        return discarded_bytes

    def _finish_request(self, head: RequestHead, body: bytes | None) -> tuple[RequestHead, bytes | None]:
        if self._position == len(self._data):
            self._data, self._position = b"", 0  # otherwise the buffer would retain a second copy of the request
        self._head = self._chunked_decoder = None
        self._has_skipped_blank_line = False
        return head, body

    def _read_head(self) -> RequestHead | None:
        start = self._position
        end = self._data.find(HEAD_END, start + max(0, self._checked_bytes - 3))
        if end < 0:
            partial_head = self._data[start:] if start else self._data
            if partial_head != b"\r" or self._has_skipped_blank_line:  # a lone CR may still become the empty line
                check_partial_head(partial_head, self._checked_bytes, self._limits)
            self._checked_bytes = len(partial_head)
            return None
        self._position = end + len(HEAD_END)
        self._checked_bytes = 0
        raw_head = self._data[start : self._position]
        try:
            return parse_head(raw_head, self._limits)
        except MalformedRequestError:
            # Prefer the error that would have been raised if the head had arrived in pieces.
            check_partial_head(raw_head[:-1], 0, self._limits)
            raise

    def _read_fixed_length_body(self, head: RequestHead) -> bytes | None:
        start = self._position
        end = start + (head.body_length or 0) - len(self._body)
        if not self._body and end <= len(self._data):
            self._position = end
            return self._data[start:end]
        chunk = self._data[start:end]
        self._body += chunk
        self._position += len(chunk)
        if len(self._body) < (head.body_length or 0):
            return None
        body = bytes(self._body)
        self._body = bytearray()
        return body
