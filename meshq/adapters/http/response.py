"""Reads the app's responses and writes the server's own, without I/O.

Reading forgives an app's mistakes if they do no harm on a connection that only this sidecar uses: a Content-Length
twice or beside chunked, LF without CR. It is strict wherever the boundary between two responses would be in doubt.

The server always writes the framing of a response itself, whatever the handler's headers say. A header that could end
early and begin a second response is never written; the client gets a 502 instead."""

import re
from functools import lru_cache
from http import HTTPStatus

import httptools

from meshq.core.errors import TABLE, Code, Problem
from meshq.core.http import (
    MAX_NAME,
    Failed,
    Failure,
    Headers,
    HttpResponse,
    are_names,
    controls,
    header,
    problem,
)

MAX_HEADERS = 256

_FRAMING = frozenset({b"connection", b"keep-alive", b"transfer-encoding", b"content-length"})
_LOST_WITH_BODY = frozenset({b"content-type", b"content-encoding", b"content-digest"})
_SAME_LENGTH = re.compile(
    rb"(?is)(\ncontent-length:[ \t]*(\d+)[ \t]*\r?\n(?:.*?\n)??)content-length:[ \t]*\2[ \t]*\r?\n"
)


class _Stop(Exception):
    """Stops the parser from a callback; `outcome` has the reason."""


class ResponseReader:
    """Reads the responses of one connection. Call `expect` before each request, `feed` until there is an `outcome`,
    and then `take`."""

    def __init__(self, max_body: int, max_header: int) -> None:
        """Both in bytes. `max_header` covers the status line, all header fields, interim responses and trailers."""
        self.outcome: HttpResponse | Failed | None = None
        self.begun = False
        """The first byte of the response has come."""
        self.headers_complete = False
        self.reusable = False
        """The connection can carry another request."""
        self.idle_seconds: float | None = None
        """How long the app keeps an idle connection, if it says so."""
        self._max_body = max_body
        self._max_header = max_header
        self._parser: httptools.HttpResponseParser | None = None
        self._head_only = False
        self._head_bytes = 0
        self._clear()

    def expect(self, method: bytes) -> None:
        """Prepare for the response to a request with this method."""
        self.begun = self.headers_complete = self.reusable = False
        self.idle_seconds = None
        self._head_only = method == b"HEAD"
        self._head_bytes = 0

    def take(self) -> HttpResponse | Failed | None:
        """Return the outcome and forget it. The parser and its callbacks refer to each other, so their data would stay
        in memory until the garbage collector runs."""
        outcome, self.outcome = self.outcome, None
        self._clear()
        return outcome

    def _clear(self) -> None:
        self.status = 0
        """Set once the headers are complete."""
        self._headers: Headers = []
        self._length: bytes | None = None
        self._codings: list[bytes] = []
        self._options: list[bytes] = []  # from the Connection header
        self._keep_alive = b""
        self._body: bytes | bytearray = b""

    def feed(self, data: bytes) -> None:
        self.begun = True
        if self._parser is None:
            self._parser = httptools.HttpResponseParser(self)
            # If there are two lengths, chunked counts (RFC 9112 section 6.3), and the connection is not used again.
            self._parser.set_dangerous_leniencies(lenient_chunked_length=True, lenient_optional_cr_before_lf=True)
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            self.reusable = False
            once = data if self.headers_complete else _with_one_length(data)
            if self.outcome is None and once != data:
                self._parser = None
                self._clear()
                self.feed(once)
                return
            if self.outcome is None:
                self.outcome = Failed(Failure.BROKEN, f"the app's answer is not HTTP: {error}")
        if self.outcome is None and not self.headers_complete:
            self._head_bytes += len(data)
            if self._head_bytes > self._max_header:
                self.outcome = self._head_too_large()
        if self._head_only and self.outcome is not None:
            self._parser = None  # it would wait for a body that does not come

    def at_eof(self) -> None:
        """The app closed its side. That ends a body without a length, and breaks off any other response."""
        self.reusable = False
        if self.outcome is not None:
            return
        if self.headers_complete and self._length is None and not self._codings:
            self._complete()
        elif self.headers_complete:
            self.outcome = Failed(Failure.BROKEN, "the app broke off in the middle of its response")
        else:
            self.outcome = Failed(Failure.BROKEN, "the app closed the connection without a response")

    def at_reset(self) -> None:
        """The app reset the connection of a request with a large body. A refusal (4xx) then counts without its body.

        An app that closes with unread bytes resets the connection, and its kernel discards the part of the response
        that it has not sent yet (RFC 9112 section 9.6)."""
        if self.outcome is None and self.headers_complete and 400 <= self.status < 500:
            self._headers = [field for field in self._headers if field[0].lower() not in _LOST_WITH_BODY]
            self._body = b""
            self._complete()

    def on_message_begin(self) -> None:
        if self.outcome is not None:
            raise _Stop  # a second response to one request

    def on_header(self, name: bytes, value: bytes) -> None:
        self._head_bytes += len(name) + len(value) + 4
        if self._head_bytes > self._max_header or len(self._headers) >= MAX_HEADERS or len(name) > MAX_NAME:
            self._fail(self._head_too_large())
        if self.headers_complete:
            return  # a trailer
        lower = name.lower()
        value = value.rstrip(b" \t")
        if lower in _FRAMING:
            self._note_framing(lower, value)
            if lower != b"content-length" or not (self._head_only or self._is_not_modified):
                return
        self._headers.append((name, value))

    @property
    def _is_not_modified(self) -> bool:
        """Like an answer to HEAD, a 304 keeps its Content-Length, which describes a body that is not there."""
        assert self._parser is not None
        return self._parser.get_status_code() == 304

    def _note_framing(self, name: bytes, value: bytes) -> None:
        if name == b"content-length":
            self._length = value
        elif name == b"transfer-encoding":
            self._codings.append(value.lower())
        elif name == b"connection":
            self._options += [option.strip(b" \t").lower() for option in value.split(b",")]
        else:
            self._keep_alive = value

    def on_headers_complete(self) -> None:
        assert self._parser is not None
        if self.outcome is not None:
            raise _Stop
        self.status = self._parser.get_status_code()
        if self.status == 101:
            self._fail(Failed(Failure.BROKEN, "the app switched protocols (101) without being asked"))
        if self.status < 200:
            return
        self.headers_complete = True
        if self._keep_alive:
            self.idle_seconds = _keep_alive_timeout(self._keep_alive)
        if self._head_only:
            self.reusable = self._parser.should_keep_alive()
            self._complete()
        elif self._codings:
            if self._codings != [b"chunked"]:
                coding = b", ".join(self._codings)[:40].decode("latin-1")
                self._fail(Failed(Failure.BROKEN, f"the app used the transfer coding {coding!r} without being asked"))
        elif self._length is not None and self.status not in (204, 304) and int(self._length) > self._max_body:
            self._fail(self._too_large())

    def on_body(self, piece: bytes) -> None:
        if self.outcome is not None:
            raise _Stop  # a body after the response to HEAD
        if len(self._body) + len(piece) > self._max_body:
            self._fail(self._too_large())
        if not self._body:
            self._body = piece
        else:
            if isinstance(self._body, bytes):
                self._body = bytearray(self._body)
            self._body += piece

    def on_message_complete(self) -> None:
        assert self._parser is not None
        if self.outcome is not None:
            return
        if self.status < 200:
            self._clear()  # an interim response; the final one follows
            return
        # With both lengths, the app and meshq may disagree on where the response ends.
        self.reusable = self._parser.should_keep_alive() and (self._length is None or not self._codings)
        self._complete()

    def _complete(self) -> None:
        headers = self._headers
        if self._options and (named := set(self._options) - {b"close", b"keep-alive"}):
            headers = [field for field in headers if field[0].lower() not in named]
        self.outcome = HttpResponse(self.status, headers, bytes(self._body))
        if (self._head_only or self.status in (204, 304)) and (self._codings or self._length != b"0"):
            # Some apps send a body anyway, or fail trying and close (FastAPI's JSONResponse with 204). That happens a
            # moment later, when the next call would already be under way.
            self.reusable = False

    def _fail(self, failed: Failed) -> None:
        self.outcome = failed
        raise _Stop

    def _too_large(self) -> Failed:
        detail = f"the app's response is over the limit of {self._max_body} bytes"
        return Failed(Failure.TOO_LARGE, detail, self.status)

    def _head_too_large(self) -> Failed:
        most = f"{self._max_header} bytes or {MAX_HEADERS} fields, or a name in it over {MAX_NAME} bytes"
        return Failed(Failure.BROKEN, f"the app's response header is over {most}")


def _with_one_length(response: bytes) -> bytes:
    """Drop a repeated, identical Content-Length (RFC 9110 section 8.6)."""
    head, end, body = response.partition(b"\r\n\r\n")
    return _SAME_LENGTH.sub(rb"\1", head + end) + body


def _keep_alive_timeout(field: bytes) -> float | None:
    for parameter in field.split(b","):
        name, _, value = parameter.partition(b"=")
        if name.strip().lower() == b"timeout" and value.strip().isdigit():
            return float(value)
    return None


CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"

_STATUS_LINES = {s.value: b"HTTP/1.1 %d %b" % (s.value, s.phrase.encode()) for s in HTTPStatus}


def render(response: HttpResponse, method: bytes, minor: int, close: bool) -> tuple[bytes, bytes]:
    """The head and the body on the wire, for a request with this method in HTTP/1.<minor>."""
    head = _head(response, method, minor, close)
    if head is None:
        return render(not_http(), method, minor, close)
    return head, b"" if method == b"HEAD" or response.status in (204, 304) else response.body


def not_http() -> HttpResponse:
    """Replaces an answer that cannot be written."""
    return Problem(Code.BAD_GATEWAY, "the answer has a status or a header that HTTP does not allow").as_response()


def _head(response: HttpResponse, method: bytes, minor: int, close: bool) -> bytes | None:
    """None if a header is invalid or could split its line, or if the status is not a final one."""
    status, headers, _ = response
    if not 200 <= status <= 999:
        return None
    lines = [_STATUS_LINES.get(status) or b"HTTP/1.1 %d " % status]
    for name, value in headers:
        begin = _begin(name)
        if begin:
            lines.append(begin + value)
        elif begin is None:
            return None
    length = content_length(response, method)
    if length is not None:
        lines.append(b"Content-Length: " + length)
    if close:
        lines.append(b"Connection: close")
    elif minor == 0:
        lines.append(b"Connection: keep-alive")
    return None if controls(b"".join(lines)) else b"\r\n".join(lines) + b"\r\n\r\n"


@lru_cache(maxsize=4096)
def _begin(name: bytes) -> bytes | None:
    """The start of a field line; b"" for a field that the server writes itself, None for an invalid name. Cached,
    because the same names come with every response."""
    if not are_names([name]):
        return None
    return b"" if name.lower() in _FRAMING else name + b": "


def content_length(response: HttpResponse, method: bytes) -> bytes | None:
    """The Content-Length to write; None if the answer has none."""
    if response.status == 204:
        return None
    if method == b"HEAD" or response.status == 304:
        # No body is sent, so only the handler can know the length that a GET would show.
        given = header(response.headers, b"content-length")
        if given is not None and given.isdigit():
            return given
        if not response.body:
            return None
    return b"%d" % len(response.body)


def switching(protocol: str) -> bytes:
    """The 101 response that switches the connection to `protocol`."""
    return b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: %b\r\n\r\n" % protocol.encode()


def endless(response: HttpResponse) -> bytes:
    """The head of a response whose body ends with the connection (RFC 9112 section 6.3)."""
    fields = map(b": ".join, response.headers)
    return b"\r\n".join([_STATUS_LINES[response.status], *fields, b"Connection: close\r\n\r\n"])


def refusal(status: int, detail: str) -> HttpResponse:
    """The answer to a request that the server refuses. The code is `too-large` or `bad-request`; `status` is the more
    specific HTTP status."""
    code = Code.TOO_LARGE if status in (413, 414, 431) else Code.BAD_REQUEST
    if status == TABLE[code].status:
        return Problem(code, detail).as_response()
    return problem(status, HTTPStatus(status).phrase, detail, code)


def internal_error() -> HttpResponse:
    """The answer if a handler raised. It tells the client no details."""
    return problem(500, "Internal error", "this is a fault in meshq, whose log has the details", "internal")
