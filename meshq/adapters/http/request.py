"""Parses the head of a request, strictly and without I/O.

Request smuggling needs two parsers that disagree. So this parser accepts nothing ambiguous: the grammar of RFC 9112
holds to the letter (CRLF only, no folded lines, one length), and a refusal names the broken rule.

httptools (llhttp in its strict mode) splits the fields. It refuses bare CR and LF, folded lines, control bytes, invalid
names, whitespace before the colon and invalid Content-Lengths. But it does not tell where a message ends, and accepts
HTTP/0.9 and 2.0, two spaces before the target, fragments, any Host and `gzip, chunked`. So the server finds the end of
each head itself, gives httptools one head at a time, and checks the rest here."""

import re
from dataclasses import dataclass
from typing import NamedTuple, NoReturn

import httptools

from meshq.core.http import (
    MAX_HEADER_NAME_BYTES,
    TARGET_CHAR_PATTERN,
    TOKEN_PATTERN,
    Headers,
    are_valid_header_names,
    has_control_chars,
    is_valid_host,
)

CHUNKED = -1
"""The `length` of a request with a chunked body."""

HEAD_END = b"\r\n\r\n"

_REQUEST_LINE = re.compile(rb"(" + TOKEN_PATTERN + rb") (" + TARGET_CHAR_PATTERN + rb"+) HTTP/1\.([01])\r\n")
_PLACEHOLDER_REQUEST_LINE = b"GET / HTTP/1.1\r\n"
_VERSION = re.compile(rb"HTTP/[0-9]\.[0-9]")
_PORT = re.compile(rb":[0-9]+\Z")
_ABSOLUTE_TARGET = re.compile(rb"(https?)://([^/?]+)(?:[/?].*)?", re.IGNORECASE)
_PSEUDO_HEADERS = frozenset({b":method", b":scheme", b":authority", b":path"})
# Connection-specific headers (RFC 9113 section 8.2.2).
_CONNECTION_SPECIFIC_HEADERS = frozenset(
    {b"connection", b"keep-alive", b"proxy-connection", b"te", b"transfer-encoding", b"upgrade"}
)
_FRAMING_HEADERS = frozenset({b"host", b"content-length", b"expect"})
_SPACES = frozenset(b" \t")
_TARGET = re.compile(TARGET_CHAR_PATTERN + rb"+")
_TOKEN_PATTERN = re.compile(TOKEN_PATTERN)
_CONTENT_LENGTH = re.compile(rb"[0-9]{1,18}")
# Bytes that are invalid whatever follows. A CR at the very end may still get its LF.
INVALID_BYTE = re.compile(rb"(?<!\r)\n|\r(?=[^\n])|[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]")


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of one server for its clients, in bytes and seconds. Times are checked every `sweep_interval`."""

    max_body: int = 4 * 1024 * 1024
    """The size of one request's body, without its transfer coding. Above: 413."""
    max_buffered_bytes: int = 64 * 1024 * 1024
    """The total size of the large bodies of unanswered requests. If there is no room, the next body waits. Answers that
    clients have not read yet have a separate limit of the same size."""
    max_header: int = 64 * 1024
    """The size of the request line (above: 414), of all header fields together, and of all trailers (above: 431)."""
    max_headers: int = 128
    """Header fields of one request. Above: 431."""
    header_timeout: float = 10.0
    """From the first byte of a request to the end of its head. Later: 408."""
    min_body_rate: int = 1024
    """The least rate of a body in bytes per second, averaged over each `body_grace_period`. Below: 408. If clients are not
    trusted, a large body must arrive faster while others wait for room."""
    body_grace_period: float = 5.0
    """No body is cut off before this time."""
    idle_timeout: float = 60.0
    """For a connection without a request, and for a client that does not read its answer."""
    max_connections: int = 10_000
    """Connections open at once over all listeners, capped at half of the process's file limit. A further connection
    evicts an unused one, or one of a client that holds far more than others; failing that, it gets a 503."""
    max_slow_request_bytes: int | None = None
    """The total size of slowly arriving requests: those that have been incomplete for two sweeps and hold no room in
    `max_buffered_bytes`. Above: the largest get a 503. None: clients are trusted."""
    max_pipelined: int = 32
    """Unanswered requests of one connection. At this number, no more are read."""
    sweep_interval: float = 1.0
    """Seconds between two checks of the time limits."""


class MalformedRequestError(Exception):
    """A request that the server refuses before any handler sees it."""

    def __init__(self, status: int, detail: str) -> None:
        super().__init__(detail)
        self.status = status
        self.detail = detail


class RequestHead(NamedTuple):
    """A request without its body."""

    method: bytes
    target: bytes
    headers: Headers
    length: int | None
    """Bytes of the body, CHUNKED, or None if the request announces no body."""
    minor_version: int
    """HTTP/1.<minor>."""
    keep_alive: bool
    expects_continue: bool


class HeaderCollector(list[tuple[bytes, bytes]]):
    """The fields that httptools finds."""

    __slots__ = ()

    def on_header(self, name: bytes, value: bytes) -> None:
        self.append((name, value))


def parse_head(raw: bytes, limits: Limits) -> RequestHead:
    """Parse one whole head, including its empty line. Raises MalformedRequestError."""
    line = _REQUEST_LINE.match(raw)
    if line is None or line.end() > limits.max_header + 2:
        _reject_request_line(raw, limits)
    method, target, minor_digit = line.groups()
    minor_version = minor_digit[0] - 48
    # Every field begins after a CRLF: below, httptools refuses all other line breaks.
    lowercase_head = raw.lower()
    _check_size(raw, lowercase_head.count(b"\r\n") - 2, line.end(), limits)
    host = _check_host(_find_header_values(lowercase_head, b"\r\nhost:"), minor_version)
    authority = _check_target(method, target, host)
    length = _get_body_length(lowercase_head, minor_version, limits)
    collector = HeaderCollector()
    parser = httptools.HttpRequestParser(collector)
    if length == CHUNKED:  # the codings were checked above; httptools would reject a tab or a comma after them
        parser.set_dangerous_leniencies(lenient_transfer_encoding=True)
    try:
        # httptools knows only some methods, so it gets a request line that it accepts.
        parser.feed_data(_PLACEHOLDER_REQUEST_LINE + raw[line.end() :])
    except httptools.HttpParserUpgrade:
        pass
    except httptools.HttpParserError as error:
        raise MalformedRequestError(400, f"a header field is malformed: {error}") from None
    headers: Headers = collector
    if b" \r\n" in raw or b"\t\r\n" in raw:  # httptools leaves the space after a value
        headers = [(name, value.rstrip(b" \t")) for name, value in headers]
    if authority is not None:
        headers = [(b"Host", authority), *(header for header in headers if header[0].lower() != b"host")]
    keep_alive = minor_version == 1
    if b"\r\nconnection:" in lowercase_head:
        options = _split_comma_list(_find_header_values(lowercase_head, b"\r\nconnection:"))
        keep_alive = b"close" not in options and (minor_version == 1 or b"keep-alive" in options)
    return RequestHead(
        method,
        target,
        headers,
        length,
        minor_version,
        keep_alive and method != b"CONNECT",
        _expects_continue(lowercase_head, minor_version) and bool(length),
    )


def parse_http2_headers(headers: Headers, has_body: bool, limits: Limits) -> RequestHead:
    """Check the header of an HTTP/2 request (RFC 9113 section 8.3) by the rules of `parse_head`, and return it as an
    HTTP/1.1 head. `has_body`: a body follows. Raises MalformedRequestError."""
    pseudo_headers, regular_headers, framing, size = _partition_headers(headers)
    method, target = pseudo_headers.get(b":method", b""), pseudo_headers.get(b":path", b"")
    scheme, authority = pseudo_headers.get(b":scheme", b"").lower(), pseudo_headers.get(b":authority")
    if method == b"CONNECT":
        target, is_complete = authority or b"", pseudo_headers.keys() == {b":method", b":authority"}
    else:
        is_complete = scheme in (b"http", b"https") and target[:1] in (b"/", b"*")
    if not is_complete:
        raise MalformedRequestError(400, "a request needs :method, :scheme and :path, or CONNECT and :authority alone")
    if len(method) + len(target) > limits.max_header:
        raise MalformedRequestError(414, f"the request line is longer than {limits.max_header} bytes")
    count = len(regular_headers)
    if count > limits.max_headers:  # browsers send each cookie as a field of its own
        count -= max(0, sum(name == b"cookie" for name, _ in regular_headers) - 1)
    if count > limits.max_headers or size - len(target) > limits.max_header:
        raise MalformedRequestError(
            431, f"there are over {limits.max_headers} header fields, or over {limits.max_header} bytes"
        )
    if not _TOKEN_PATTERN.fullmatch(method) or not _TARGET.fullmatch(target):
        raise MalformedRequestError(
            400, f"the method {_format_value(method)} or the target {_format_value(target)} is malformed"
        )
    hosts = framing.get(b"host", [])
    if authority is not None:
        regular_headers, hosts = _set_host_header(authority, scheme, regular_headers, hosts), [authority.lower()]
    _check_target(method, target, _check_host(hosts, 1))
    length = _check_lengths(framing.get(b"content-length", []), limits)
    if length and not has_body:
        raise MalformedRequestError(400, "the request ends before its body")
    if length is None and has_body and method != b"CONNECT":
        length = CHUNKED
        regular_headers.append((b"transfer-encoding", b"chunked"))
    expects_continue = b"expect" in framing and _check_expectations(framing[b"expect"])
    return RequestHead(
        method, target, regular_headers, length, 1, method != b"CONNECT", expects_continue and bool(length)
    )


def _partition_headers(headers: Headers) -> tuple[dict[bytes, bytes], Headers, dict[bytes, list[bytes]], int]:
    """The pseudo-fields by name; the other fields; the lower-case values of those in _LOOKED_AT by name; and the bytes
    of all values and of the other fields' names. Raises MalformedRequestError."""
    pseudo_headers: dict[bytes, bytes] = {}
    regular_headers: Headers = []
    framing: dict[bytes, list[bytes]] = {}
    names, values = [], []
    for header in headers:
        name, value = header
        values.append(value)
        if name in _PSEUDO_HEADERS and not regular_headers and name not in pseudo_headers:
            pseudo_headers[name] = value
            continue
        if name[:1] == b":":
            raise MalformedRequestError(400, f"the field {_format_value(name)} is unknown, repeated, or out of order")
        if name in _CONNECTION_SPECIFIC_HEADERS and (name != b"te" or value.lower() != b"trailers"):
            raise MalformedRequestError(
                400, f"the field {_format_value(name)} has no place in HTTP/2, or not with this value"
            )
        if value and (value[0] in _SPACES or value[-1] in _SPACES):
            raise MalformedRequestError(400, f"the field {_format_value(name)} has a space around its value")
        if name in _FRAMING_HEADERS:
            framing.setdefault(name, []).append(value.lower())
        regular_headers.append(header)
        names.append(name)
    all_names, all_values = b":".join(names), b"".join(values)
    if not are_valid_header_names(names) or all_names != all_names.lower():
        raise MalformedRequestError(400, "the name of a header field is malformed, too long, or has a capital letter")
    if has_control_chars(all_values):
        raise MalformedRequestError(400, "a header field has a control character")
    return pseudo_headers, regular_headers, framing, len(all_names) + len(all_values)


def join_cookie_headers(headers: Headers) -> Headers:
    """Join the cookie fields, which HTTP/2 clients may split (RFC 9113 section 8.2.3). Call this only for complete
    requests: a few HPACK bytes can repeat a large cookie many times, and until the join all repeats share one copy."""
    cookies = [value for name, value in headers if name == b"cookie"]
    if len(cookies) < 2:
        return headers
    return [*[header for header in headers if header[0] != b"cookie"], (b"cookie", b"; ".join(cookies))]


def _set_host_header(authority: bytes, scheme: bytes, headers: Headers, hosts: list[bytes]) -> Headers:
    """`hosts`: the lower-case values of the Host fields."""
    if hosts:
        if [_without_default_port(host, scheme) for host in hosts] != [
            _without_default_port(authority.lower(), scheme)
        ]:
            raise MalformedRequestError(400, f"the Host header is not :authority, {_format_value(authority)}")
        headers = [header for header in headers if header[0] != b"host"]
    return [(b"host", authority), *headers]


def check_partial_head(data: bytes, checked_bytes: int, limits: Limits) -> None:
    """Refuse without waiting for the timeout if `data` cannot become a valid request. `data` is an incomplete head,
    whose first `checked_bytes` bytes were checked before. Raises MalformedRequestError for the earliest error in `data`, so that
    the status does not depend on how many bytes have arrived."""
    if _TOKEN_PATTERN.match(data) is None:
        raise MalformedRequestError(400, f"a request begins with its method, not with the byte 0x{data[0]:02x}")
    max_line = limits.max_header + 2  # with its CRLF
    is_line_too_long = len(data) >= max_line and data.find(b"\r\n", 0, max_line) < 0
    end = max_line if is_line_too_long else max_line + limits.max_header
    invalid_byte = INVALID_BYTE.search(data, max(0, checked_bytes - 1), end)
    if invalid_byte is not None:
        raise MalformedRequestError(400, f"the byte 0x{invalid_byte[0][0]:02x} may not stand alone in a request head")
    if is_line_too_long:
        raise MalformedRequestError(414, f"the request line is longer than {limits.max_header} bytes")
    if len(data) >= end:
        raise MalformedRequestError(431, f"the header fields are over {limits.max_header} bytes together")


def _find_header_values(lowercase_head: bytes, marker: bytes) -> list[bytes]:
    """All values of one field in a lower-cased head. `marker` is CRLF, the name and the colon."""
    values: list[bytes] = []
    start = lowercase_head.find(marker)
    while start >= 0:
        start += len(marker)
        end = lowercase_head.find(b"\r\n", start)
        values.append(lowercase_head[start:end].strip(b" \t"))
        start = lowercase_head.find(marker, end)
    return values


def _split_comma_list(values: list[bytes]) -> list[bytes]:
    return [item.strip(b" \t") for value in values for item in value.split(b",")]


def _check_size(raw: bytes, count: int, line_end: int, limits: Limits) -> None:
    if count > limits.max_headers:
        raise MalformedRequestError(431, f"{count} header fields are more than the limit of {limits.max_headers}")
    if len(raw) - line_end > limits.max_header:
        raise MalformedRequestError(431, f"the header fields are over {limits.max_header} bytes together")
    if len(raw) > MAX_HEADER_NAME_BYTES and any(
        header.find(b":") > MAX_HEADER_NAME_BYTES for header in raw[line_end:].split(b"\r\n")
    ):
        raise MalformedRequestError(431, f"a header field has a name of more than {MAX_HEADER_NAME_BYTES} bytes")


def _check_host(hosts: list[bytes], minor_version: int) -> bytes | None:
    if len(hosts) != 1:
        if hosts:
            raise MalformedRequestError(400, "more than one Host header")
        if minor_version:
            raise MalformedRequestError(400, "the request has no Host header")
        return None
    if not is_valid_host(hosts[0]):
        raise MalformedRequestError(
            400, f"the Host header {_format_value(hosts[0])} is not a host name with an optional port"
        )
    return hosts[0]


def _check_target(method: bytes, target: bytes, host: bytes | None) -> bytes | None:
    """Returns the authority of an absolute-form target if it differs from `host`, which it then replaces (RFC 9112
    section 3.2.2); otherwise None."""
    if method == b"CONNECT":
        if not is_valid_host(target) or _PORT.search(target) is None:
            raise MalformedRequestError(400, f"the target of CONNECT must be host:port, not {_format_value(target)}")
        return None
    if target.startswith(b"/"):
        return None
    if target == b"*":
        if method != b"OPTIONS":
            raise MalformedRequestError(400, "only OPTIONS may have the target *")
        return None
    absolute = _ABSOLUTE_TARGET.fullmatch(target)
    if absolute is None:
        raise MalformedRequestError(400, f"the target {_format_value(target)} is neither a path nor an http URL")
    scheme, authority = absolute[1].lower(), absolute[2].lower()
    if not is_valid_host(authority):
        raise MalformedRequestError(
            400, f"the target's host {_format_value(authority)} is not a host name with an optional port"
        )
    if host is not None and _without_default_port(authority, scheme) == _without_default_port(host, scheme):
        return None
    return authority


def _without_default_port(host: bytes, scheme: bytes) -> bytes:
    return host.removesuffix(b":").removesuffix(b":443" if scheme == b"https" else b":80")


def _get_body_length(lowercase_head: bytes, minor_version: int, limits: Limits) -> int | None:
    lengths = _find_header_values(lowercase_head, b"\r\ncontent-length:")
    if b"\r\ntransfer-encoding:" in lowercase_head:
        # Empty list elements are ignored (RFC 9110 section 5.6.1.2), but not an empty header: a proxy may read only it.
        values = [value.strip(b", \t") for value in _find_header_values(lowercase_head, b"\r\ntransfer-encoding:")]
        _check_codings(_split_comma_list(values), minor_version, bool(lengths))
        return CHUNKED
    return _check_lengths(lengths, limits)


def _check_lengths(lengths: list[bytes], limits: Limits) -> int | None:
    if not lengths:
        return None
    if len(lengths) > 1:
        raise MalformedRequestError(400, "more than one Content-Length header")
    if not _CONTENT_LENGTH.fullmatch(lengths[0]):
        raise MalformedRequestError(400, f"Content-Length {_format_value(lengths[0])} is not a number of bytes")
    length = int(lengths[0])
    if length > limits.max_body:
        raise body_too_large_error(limits.max_body)
    return length


def body_too_large_error(max_body: int) -> MalformedRequestError:
    return MalformedRequestError(413, f"the body is over the limit of {max_body} bytes")


def _check_codings(codings: list[bytes], minor_version: int, has_length: bool) -> None:
    if minor_version == 0:
        raise MalformedRequestError(400, "an HTTP/1.0 request may not have Transfer-Encoding")
    if has_length:
        raise MalformedRequestError(400, "a request may not have both Content-Length and Transfer-Encoding")
    if codings == [b"chunked"]:
        return
    if codings[-1] != b"chunked" or b"chunked" in codings[:-1]:  # the length is unknown (RFC 9112 section 6.3)
        raise MalformedRequestError(400, "Transfer-Encoding must name chunked once, as the last coding")
    for coding in codings:
        if _TOKEN_PATTERN.fullmatch(coding) is None:
            raise MalformedRequestError(400, f"the transfer coding {_format_value(coding)} is malformed")
    raise MalformedRequestError(501, f"the transfer coding {_format_value(codings[0])} is not supported: use chunked")


def _expects_continue(lowercase_head: bytes, minor_version: int) -> bool:
    if minor_version == 0 or b"\r\nexpect:" not in lowercase_head:
        return False
    return _check_expectations(_find_header_values(lowercase_head, b"\r\nexpect:"))


def _check_expectations(expectations: list[bytes]) -> bool:
    if any(expectation != b"100-continue" for expectation in expectations):
        raise MalformedRequestError(
            417, f"the expectation {_format_value(expectations[0])} is not supported: only 100-continue is"
        )
    return bool(expectations)


def _reject_request_line(raw: bytes, limits: Limits) -> NoReturn:
    line = raw[: raw.index(b"\r\n")]
    if len(line) > limits.max_header:
        raise MalformedRequestError(414, f"the request line is longer than {limits.max_header} bytes")
    parts = line.split(b" ")
    if len(parts) != 3 or not parts[1]:
        raise MalformedRequestError(
            400, f"the request line {_format_value(line)} is not a method, a target and a version, one space apart"
        )
    method, target, version = parts
    if _TOKEN_PATTERN.fullmatch(method) is None:
        raise MalformedRequestError(400, f"the method {_format_value(method)} is malformed")
    if _VERSION.fullmatch(version) is None:
        raise MalformedRequestError(400, f"the version {_format_value(version)} is not HTTP/1.1")
    if version not in (b"HTTP/1.0", b"HTTP/1.1"):
        raise MalformedRequestError(505, f"{version.decode()} is not supported: use HTTP/1.1 or 1.0")
    raise MalformedRequestError(400, f"the target {_format_value(target)} has a byte that must be percent-encoded")


def _format_value(value: bytes) -> str:
    """The value for an error text: short, and without bytes that a terminal would act on."""
    return repr(value[:64].decode("latin-1"))
