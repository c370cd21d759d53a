"""Differential testing: sends the same request to an app directly and through the mesh, and compares the responses.

The client is a raw socket with its own parser, because HTTP libraries normalise the very things to be compared: paths,
repeated headers and unexpected bodies. The permitted differences are listed in this file, each with its reason.
"""

import gzip
import json
import re
import socket
import zlib
from collections.abc import Callable, Iterator
from enum import Enum
from typing import Any, Literal, NamedTuple

import brotlicffi  # type: ignore[import-untyped]

Flag = Literal["trickle", "expect-continue", "http/1.0", "chunk-extensions", "trailers"]
Framing = Literal["none", "length", "chunked", "close"]
HeaderList = list[tuple[bytes, bytes]]


class Case(NamedTuple):
    """One request. Strings are encoded as Latin-1, so non-ASCII characters are sent as raw bytes."""

    name: str
    method: str
    path: str
    """The path and query exactly as on the request line, starting with `/`."""
    headers: tuple[tuple[str, str], ...] = ()
    body: bytes | None = None
    """None sends no body framing at all, and b"" sends `Content-Length: 0`."""
    chunked: bool = False
    raw: frozenset[Flag] = frozenset()
    """trickle: sent a few bytes at a time. expect-continue: the body waits for a 100. http/1.0: an old client.
    chunk-extensions, trailers: parts of a chunked body that do not belong to its content."""


class AddressingMode(Enum):
    DIRECT = "direct"
    PATH = "path"
    HOST = "host"
    PROXY = "proxy"
    PORT = "port"


class Response(NamedTuple):
    status: int
    headers: HeaderList
    body: bytes
    framing: Framing


class InvalidResponseError(Exception):
    """The peer sent invalid HTTP, or closed the connection early."""


# --- sending ---------------------------------------------------------------------------------------------------------


def app_host(mode: AddressingMode, port: int, service: str = "httpbin") -> str:
    """Return the `Host` that the app receives in this addressing mode. The direct request must send the same value."""
    names = {AddressingMode.HOST: f"{service}.localhost:{port}", AddressingMode.PROXY: f"{service}.mesh"}
    return names.get(mode, f"localhost:{port}")


def render(case: Case, mode: AddressingMode, host: str, address: str = "httpbin@0") -> tuple[bytes, bytes]:
    """Return the raw head and body of the request. `host` is the `Host` that the app should receive."""
    target = {
        AddressingMode.PATH: f"/v1/call/{address}{case.path}",
        AddressingMode.PROXY: f"http://{host}{case.path}",
    }.get(mode, case.path)
    headers = [("Host", host), *case.headers]
    body = case.body or b""
    if case.chunked:
        headers.append(("Transfer-Encoding", "chunked"))
        body = b"".join(_chunks(body, case.raw))
    elif case.body is not None:
        headers.append(("Content-Length", str(len(body))))
    if "expect-continue" in case.raw:
        headers.append(("Expect", "100-continue"))
    version = "HTTP/1.0" if "http/1.0" in case.raw else "HTTP/1.1"
    lines = [f"{case.method} {target} {version}", *(f"{name}: {value}" for name, value in headers), "", ""]
    return "\r\n".join(lines).encode("latin-1"), body


def _chunks(body: bytes, raw: frozenset[Flag]) -> Iterator[bytes]:
    """Chunks of growing, odd sizes, so that no boundary falls where a buffer ends."""
    start, size = 0, 1
    extension = b';seen="by nobody";x' if "chunk-extensions" in raw else b""
    while start < len(body):
        piece = body[start : start + size]
        yield b"%x%s\r\n%s\r\n" % (len(piece), extension, piece)
        start, size = start + size, min(size * 3 + 1, 60_001)
    yield (
        b"0"
        + extension
        + b"\r\n"
        + (b"X-Trailer: dropped or not, never content\r\n" if "trailers" in raw else b"")
        + b"\r\n"
    )


def exchange(
    case: Case,
    mode: AddressingMode,
    port: int,
    host: str,
    address: str = "httpbin@0",
    ip: str = "127.0.0.1",
    timeout: float = 30,
) -> Response:
    """Send a case on a new connection, and read the whole response.

    `timeout` is in seconds, and applies to each read and write. Raises InvalidResponseError or OSError.
    """
    head, body = render(case, mode, host, address)
    with socket.create_connection((ip, port), timeout) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        reader = _ResponseReader(connection)
        if "expect-continue" in case.raw:
            connection.sendall(head)
            interim = reader.head()
            if interim[0] != 100:  # the final response, sent before the request body
                return reader.response(case.method, *interim)
            connection.sendall(body)
        elif "trickle" in case.raw:
            for start in range(0, len(head + body), 3):
                connection.sendall((head + body)[start : start + 3])
        else:
            connection.sendall(head + body)
        return reader.response(case.method, *reader.head())


class _ResponseReader:
    """A strict response parser that rejects anything that RFC 9112 does not allow."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection, self.buffer = connection, b""

    def response(self, method: str, status: int, headers: HeaderList) -> Response:
        response = self._read_body(method, status, headers)
        if self.buffer:
            raise InvalidResponseError(f"more than the response: {self.buffer[:200]!r}")
        return response

    def _read_body(self, method: str, status: int, headers: HeaderList) -> Response:
        lengths = [value for name, value in headers if name.lower() == b"content-length"]
        codings = [value.lower() for name, value in headers if name.lower() == b"transfer-encoding"]
        if len(lengths) > 1 or (lengths and codings) or any(not value.isdigit() for value in lengths):
            raise InvalidResponseError(f"ambiguous framing: {headers}")
        if method == "HEAD" or status in (204, 304):
            return Response(status, headers, b"", "none")
        if codings == [b"chunked"]:
            return Response(status, headers, b"".join(self._chunks()), "chunked")
        if lengths:
            return Response(status, headers, self._read_exactly(int(lengths[0])), "length")
        return Response(status, headers, self._read_until_close(), "close")

    def head(self) -> tuple[int, HeaderList]:
        line = self._line()
        match = re.fullmatch(rb"HTTP/1\.[01] ([1-9][0-9]{2})(?: [\t\x20-\x7e\x80-\xff]*)?", line)
        if match is None:
            raise InvalidResponseError(f"not a status line: {line!r}")
        return int(match[1]), list(self._read_headers())

    def _read_headers(self) -> Iterator[tuple[bytes, bytes]]:
        while line := self._line():
            match = re.fullmatch(rb"([!#$%&'*+.^_`|~0-9A-Za-z-]+):[\t ]*([\t\x20-\x7e\x80-\xff]*?)[\t ]*", line)
            if match is None:
                raise InvalidResponseError(f"not a header field: {line!r}")
            yield match[1], match[2]

    def _chunks(self) -> Iterator[bytes]:
        while size := int(self._line().partition(b";")[0], 16):
            yield self._read_exactly(size)
            if self._line():
                raise InvalidResponseError("a chunk longer than it says")
        list(self._read_headers())

    def _line(self) -> bytes:
        while b"\r\n" not in self.buffer:
            self._receive()
        line, _, self.buffer = self.buffer.partition(b"\r\n")
        return line

    def _read_exactly(self, size: int) -> bytes:
        pieces = [self.buffer]
        missing = size - len(self.buffer)
        while missing > 0:
            self.buffer = b""
            self._receive()
            pieces.append(self.buffer)
            missing -= len(self.buffer)
        whole = b"".join(pieces)
        self.buffer = whole[size:]
        return whole[:size]

    def _read_until_close(self) -> bytes:
        pieces, self.buffer = [self.buffer], b""
        while piece := self.connection.recv(65536):
            pieces.append(piece)
        return b"".join(pieces)

    def _receive(self) -> None:
        piece = self.connection.recv(65536)
        if not piece:
            raise InvalidResponseError(f"broke off after {self.buffer[:200]!r}")
        self.buffer += piece


# --- Permitted differences ---

# Hop-by-hop headers: each hop does its own framing (RFC 9110 7.6.1).
HOP_BY_HOP = {b"connection", b"keep-alive", b"transfer-encoding"}

# The time of the response, which may differ by a second between the two.
TIME_DEPENDENT_HEADERS = {b"date"}

# Headers that the mesh adds to describe the call. Each must be present exactly once.
ADDED_TO_RESPONSES = (b"meshq-message-id", b"meshq-served-by", b"meshq-attempt")

# Values that httpbin generates randomly, by header. Only values that match the pattern are treated as equal.
RANDOM_HEADERS: dict[bytes, Callable[[bytes], bytes]] = {
    # /cache: the ETag is a random UUID, and Last-Modified is the time of the request.
    b"etag": lambda value: re.sub(rb"^[0-9a-f]{32}$", b"<random>", value),
    b"last-modified": lambda value: re.sub(rb"^\w{3}, \d\d \w{3} \d{4} \d\d:\d\d:\d\d GMT$", b"<now>", value),
    # Digest challenges: a nonce and an opaque value of this challenge only.
    b"www-authenticate": lambda value: re.sub(rb'(nonce|opaque)="[0-9a-f]{32,128}"', rb"\1=<random>", value),
}

# /uuid: the whole response body is random.
RANDOM_UUID = re.compile(
    rb'(\{\s*"uuid": ")[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}("\s*\}\s*)'
)

# httpbin echoes the request headers in its responses. The mesh adds these, unless the caller sent a header of that
# name.
ADDED_TO_REQUESTS = re.compile(r"meshq-.+|traceparent|tracestate|x-forwarded-prefix", re.IGNORECASE)

# In path-based addressing, httpbin's URLs, its redirects to itself and its cookie paths have this prefix.
PREFIX = b"/v1/call/httpbin@0"
PREFIXED_URL_PATTERNS: dict[bytes, re.Pattern[bytes]] = {
    b"location": re.compile(rb"^(http://localhost:\d+)?(?=/)"),
    b"set-cookie": re.compile(rb"(; Path=)(?=/)"),
}

# A chunked body may arrive with a Content-Length instead, because framing is hop-by-hop.
CHUNKED_FRAMING_HEADERS = ("Transfer-Encoding", "Content-Length")

# The next hop sends the 100 Continue (RFC 9110 10.1.1), so the app need not receive the Expect header.
EXPECT_HEADER = "Expect"


# --- comparing -------------------------------------------------------------------------------------------------------


def compare(direct: Response, meshed: Response, mode: AddressingMode) -> list[str]:
    """Return a description of each difference. With `AddressingMode.DIRECT`, no added headers are permitted either."""
    bodies_differ, lengths_comparable = _compare_bodies(direct, meshed, mode)
    differences = [] if direct.status == meshed.status else [f"status {direct.status} became {meshed.status}"]
    expected, actual = _end_to_end(direct), _end_to_end(meshed)
    for name in PREFIXED_URL_PATTERNS.keys() & expected.keys() if mode is AddressingMode.PATH else ():
        expected[name] = [PREFIXED_URL_PATTERNS[name].sub(rb"\1" + PREFIX, value) for value in expected[name]]
    if mode is not AddressingMode.DIRECT:
        added = [(name, actual.pop(name, [])) for name in ADDED_TO_RESPONSES]
        differences += [f"the mesh's {name.decode()} is not there just once" for name, v in added if len(v) != 1]
    if not lengths_comparable:
        expected.pop(b"content-length", None)
        actual.pop(b"content-length", None)
    names = [name for name in sorted(expected.keys() | actual.keys()) if expected.get(name) != actual.get(name)]
    differences += [f"header {name.decode()}: {expected.get(name)} became {actual.get(name)}" for name in names]
    return differences + bodies_differ


def _end_to_end(response: Response) -> dict[bytes, list[bytes]]:
    """Return the end-to-end header values by lower-case name, keeping repeated values in order."""
    headers: dict[bytes, list[bytes]] = {}
    for name, value in response.headers:
        key = name.lower()
        if key not in HOP_BY_HOP | TIME_DEPENDENT_HEADERS:
            headers.setdefault(key, []).append(RANDOM_HEADERS.get(key, bytes)(value))
    return headers


def _compare_bodies(direct: Response, meshed: Response, mode: AddressingMode) -> tuple[list[str], bool]:
    """Return the differences between the bodies, and whether both must have the same Content-Length."""
    same_framing = not {direct.framing, meshed.framing} & {"chunked", "close"}
    if direct.body == meshed.body:
        return [], same_framing
    before, after = (RANDOM_UUID.sub(rb"\1<random>\2", _decoded(response)) for response in (direct, meshed))
    if mode is not AddressingMode.DIRECT:
        before, after = _without_additions(before, after)
    if before == after:
        return [], False  # equal except for permitted differences, which may change the length
    at = next((i for i, (a, b) in enumerate(zip(before, after, strict=False)) if a != b), min(len(before), len(after)))
    around = slice(max(at - 40, 0), at + 40)
    return [
        f"body of {len(before)} bytes became {len(after)}, at {at}: {before[around]!r} became {after[around]!r}"
    ], False


def _decoded(response: Response) -> bytes:
    """Return the decompressed body. gzip includes a timestamp, and compression hides headers added to an echo."""
    coding = next((value for name, value in response.headers if name.lower() == b"content-encoding"), b"")
    decode = {b"gzip": gzip.decompress, b"deflate": zlib.decompress, b"br": brotlicffi.decompress}.get(coding, bytes)
    return decode(response.body) if response.body else b""


def _without_additions(direct: bytes, meshed: bytes) -> tuple[bytes, bytes]:
    """If both bodies are httpbin's echo of a request, remove the request headers that the mesh may add."""
    expected, actual = _Echo.read(direct), _Echo.read(meshed)
    if expected is None or actual is None or len(expected.documents) != len(actual.documents):
        return direct, meshed
    for before, after in zip(expected.documents, actual.documents, strict=True):
        _drop_additions(before["headers"], after["headers"])
    return expected.write(), actual.write()


def _drop_additions(sent: dict[str, str], arrived: dict[str, str]) -> None:
    for name in [name for name in arrived if ADDED_TO_REQUESTS.fullmatch(name) and name not in sent]:
        del arrived[name]
    ignored = (*CHUNKED_FRAMING_HEADERS, EXPECT_HEADER) if "Transfer-Encoding" in sent else (EXPECT_HEADER,)
    for headers in (sent, arrived):
        for name in ignored:
            headers.pop(name, None)
        # The mesh continues a trace with its own span: the trace ID stays, and the parent ID changes.
        if "Traceparent" in headers:
            headers["Traceparent"] = re.sub(r"^(00-[0-9a-f]{32})-[0-9a-f]{16}-", r"\1-<span>-", headers["Traceparent"])


class _Echo(NamedTuple):
    """An httpbin JSON response with a `headers` object: one document, or one per line (/stream)."""

    documents: list[dict[str, Any]]
    indent: int | None

    @classmethod
    def read(cls, body: bytes) -> _Echo | None:
        """Parse a body. Return None unless serialising it again gives the same bytes, so that parsing hides nothing."""
        for texts, indent in (([body], 2), (body.splitlines(), None)):
            try:
                echo = cls([json.loads(text) for text in texts], indent)
            except ValueError:
                continue
            whole = all(isinstance(d, dict) and isinstance(d.get("headers"), dict) for d in echo.documents)
            if whole and echo.write() == body:
                return echo
        return None

    def write(self) -> bytes:
        return "".join(json.dumps(document, indent=self.indent) + "\n" for document in self.documents).encode()
