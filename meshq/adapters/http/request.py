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

from meshq.core.http import MAX_NAME, TOKEN, VISIBLE, Headers, are_names, controls, is_host

CHUNKED = -1
"""The `length` of a request with a chunked body."""

HEAD_END = b"\r\n\r\n"

_REQUEST_LINE = re.compile(rb"(" + TOKEN + rb") (" + VISIBLE + rb"+) HTTP/1\.([01])\r\n")
_ANY_LINE = b"GET / HTTP/1.1\r\n"
_VERSION = re.compile(rb"HTTP/[0-9]\.[0-9]")
_PORT = re.compile(rb":[0-9]+\Z")
_ABSOLUTE = re.compile(rb"(https?)://([^/?]+)(?:[/?].*)?", re.IGNORECASE)
_PSEUDO = frozenset({b":method", b":scheme", b":authority", b":path"})
# Connection-specific headers (RFC 9113 section 8.2.2).
_NOT_IN_HTTP2 = frozenset({b"connection", b"keep-alive", b"proxy-connection", b"te", b"transfer-encoding", b"upgrade"})
_LOOKED_AT = frozenset({b"host", b"content-length", b"expect"})
_SPACES = frozenset(b" \t")
_TARGET = re.compile(VISIBLE + rb"+")
_TOKEN_ONLY = re.compile(TOKEN)
_CONTENT_LENGTH = re.compile(rb"[0-9]{1,18}")
# Bytes that are invalid whatever follows. A CR at the very end may still get its LF.
BAD_BYTE = re.compile(rb"(?<!\r)\n|\r(?=[^\n])|[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]")


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of one server for its clients, in bytes and seconds. Times are checked every `sweep_interval`."""

    max_body: int = 4 * 1024 * 1024
    """The size of one request's body, without its transfer coding. Above: 413."""
    max_bodies: int = 64 * 1024 * 1024
    """The total size of the large bodies of unanswered requests. If there is no room, the next body waits. Answers that
    clients have not read yet have a separate limit of the same size."""
    max_header: int = 64 * 1024
    """The size of the request line (above: 414), of all header fields together, and of all trailers (above: 431)."""
    max_headers: int = 128
    """Header fields of one request. Above: 431."""
    header_timeout: float = 10.0
    """From the first byte of a request to the end of its head. Later: 408."""
    body_rate: int = 1024
    """The least rate of a body in bytes per second, averaged over each `body_grace`. Below: 408. If clients are not
    trusted, a large body must arrive faster while others wait for room."""
    body_grace: float = 5.0
    """No body is cut off before this time."""
    idle_timeout: float = 60.0
    """For a connection without a request, and for a client that does not read its answer."""
    max_connections: int = 10_000
    """Connections open at once over all listeners, capped at half of the process's file limit. A further connection
    evicts an unused one, or one of a client that holds far more than others; failing that, it gets a 503."""
    max_unfinished: int | None = None
    """The total size of slowly arriving requests: those that have been incomplete for two sweeps and hold no room in
    `max_bodies`. Above: the largest get a 503. None: clients are trusted."""
    max_pipelined: int = 32
    """Unanswered requests of one connection. At this number, no more are read."""
    sweep_interval: float = 1.0
    """Seconds between two checks of the time limits."""


class MalformedRequest(Exception):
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
    minor: int
    """HTTP/1.<minor>."""
    keep_alive: bool
    expects_continue: bool


class FieldList(list[tuple[bytes, bytes]]):
    """The fields that httptools finds."""

    __slots__ = ()

    def on_header(self, name: bytes, value: bytes) -> None:
        self.append((name, value))


def parse_head(raw: bytes, limits: Limits) -> RequestHead:
    """Parse one whole head, including its empty line. Raises MalformedRequest."""
    line = _REQUEST_LINE.match(raw)
    if line is None or line.end() > limits.max_header + 2:
        _refuse_request_line(raw, limits)
    method, target, minor_digit = line.groups()
    minor = minor_digit[0] - 48
    # Every field begins after a CRLF: below, httptools refuses all other line breaks.
    lower = raw.lower()
    _check_size(raw, lower.count(b"\r\n") - 2, line.end(), limits)
    host = _check_host(_values(lower, b"\r\nhost:"), minor)
    authority = _check_target(method, target, host)
    length = _length(lower, minor, limits)
    fields = FieldList()
    parser = httptools.HttpRequestParser(fields)
    if length == CHUNKED:  # the codings were checked above; httptools would reject a tab or a comma after them
        parser.set_dangerous_leniencies(lenient_transfer_encoding=True)
    try:
        # httptools knows only some methods, so it gets a request line that it accepts.
        parser.feed_data(_ANY_LINE + raw[line.end() :])
    except httptools.HttpParserUpgrade:
        pass
    except httptools.HttpParserError as error:
        raise MalformedRequest(400, f"a header field is malformed: {error}") from None
    headers: Headers = fields
    if b" \r\n" in raw or b"\t\r\n" in raw:  # httptools leaves the space after a value
        headers = [(name, value.rstrip(b" \t")) for name, value in headers]
    if authority is not None:
        headers = [(b"Host", authority), *(field for field in headers if field[0].lower() != b"host")]
    keep_alive = minor == 1
    if b"\r\nconnection:" in lower:
        options = _list(_values(lower, b"\r\nconnection:"))
        keep_alive = b"close" not in options and (minor == 1 or b"keep-alive" in options)
    return RequestHead(
        method,
        target,
        headers,
        length,
        minor,
        keep_alive and method != b"CONNECT",
        _expects_continue(lower, minor) and bool(length),
    )


def parse_fields(fields: Headers, more: bool, limits: Limits) -> RequestHead:
    """Check the header of an HTTP/2 request (RFC 9113 section 8.3) by the rules of `parse_head`, and return it as an
    HTTP/1.1 head. `more`: a body follows. Raises MalformedRequest."""
    pseudo, others, framing, size = _sort_fields(fields)
    method, target = pseudo.get(b":method", b""), pseudo.get(b":path", b"")
    scheme, authority = pseudo.get(b":scheme", b"").lower(), pseudo.get(b":authority")
    if method == b"CONNECT":
        target, complete = authority or b"", pseudo.keys() == {b":method", b":authority"}
    else:
        complete = scheme in (b"http", b"https") and target[:1] in (b"/", b"*")
    if not complete:
        raise MalformedRequest(400, "a request needs :method, :scheme and :path, or CONNECT and :authority alone")
    if len(method) + len(target) > limits.max_header:
        raise MalformedRequest(414, f"the request line is longer than {limits.max_header} bytes")
    count = len(others)
    if count > limits.max_headers:  # browsers send each cookie as a field of its own
        count -= max(0, sum(name == b"cookie" for name, _ in others) - 1)
    if count > limits.max_headers or size - len(target) > limits.max_header:
        raise MalformedRequest(
            431, f"there are over {limits.max_headers} header fields, or over {limits.max_header} bytes"
        )
    if not _TOKEN_ONLY.fullmatch(method) or not _TARGET.fullmatch(target):
        raise MalformedRequest(400, f"the method {_shown(method)} or the target {_shown(target)} is malformed")
    hosts = framing.get(b"host", [])
    if authority is not None:
        others, hosts = _with_host(authority, scheme, others, hosts), [authority.lower()]
    _check_target(method, target, _check_host(hosts, 1))
    length = _check_lengths(framing.get(b"content-length", []), limits)
    if length and not more:
        raise MalformedRequest(400, "the request ends before its body")
    if length is None and more and method != b"CONNECT":
        length = CHUNKED
        others.append((b"transfer-encoding", b"chunked"))
    expects = b"expect" in framing and _check_expectations(framing[b"expect"])
    return RequestHead(method, target, others, length, 1, method != b"CONNECT", expects and bool(length))


def _sort_fields(fields: Headers) -> tuple[dict[bytes, bytes], Headers, dict[bytes, list[bytes]], int]:
    """The pseudo-fields by name; the other fields; the lower-case values of those in _LOOKED_AT by name; and the bytes
    of all values and of the other fields' names. Raises MalformedRequest."""
    pseudo: dict[bytes, bytes] = {}
    others: Headers = []
    framing: dict[bytes, list[bytes]] = {}
    names, values = [], []
    for field in fields:
        name, value = field
        values.append(value)
        if name in _PSEUDO and not others and name not in pseudo:
            pseudo[name] = value
            continue
        if name[:1] == b":":
            raise MalformedRequest(400, f"the field {_shown(name)} is unknown, repeated, or out of order")
        if name in _NOT_IN_HTTP2 and (name != b"te" or value.lower() != b"trailers"):
            raise MalformedRequest(400, f"the field {_shown(name)} has no place in HTTP/2, or not with this value")
        if value and (value[0] in _SPACES or value[-1] in _SPACES):
            raise MalformedRequest(400, f"the field {_shown(name)} has a space around its value")
        if name in _LOOKED_AT:
            framing.setdefault(name, []).append(value.lower())
        others.append(field)
        names.append(name)
    all_names, all_values = b":".join(names), b"".join(values)
    if not are_names(names) or all_names != all_names.lower():
        raise MalformedRequest(400, "the name of a header field is malformed, too long, or has a capital letter")
    if controls(all_values):
        raise MalformedRequest(400, "a header field has a control character")
    return pseudo, others, framing, len(all_names) + len(all_values)


def with_one_cookie(fields: Headers) -> Headers:
    """Join the cookie fields, which HTTP/2 clients may split (RFC 9113 section 8.2.3). Call this only for complete
    requests: a few HPACK bytes can repeat a large cookie many times, and until the join all repeats share one copy."""
    cookies = [value for name, value in fields if name == b"cookie"]
    if len(cookies) < 2:
        return fields
    return [*[field for field in fields if field[0] != b"cookie"], (b"cookie", b"; ".join(cookies))]


def _with_host(authority: bytes, scheme: bytes, fields: Headers, hosts: list[bytes]) -> Headers:
    """`hosts`: the lower-case values of the Host fields."""
    if hosts:
        if [_without_default_port(host, scheme) for host in hosts] != [
            _without_default_port(authority.lower(), scheme)
        ]:
            raise MalformedRequest(400, f"the Host header is not :authority, {_shown(authority)}")
        fields = [field for field in fields if field[0] != b"host"]
    return [(b"host", authority), *fields]


def check_partial(data: bytes, checked: int, limits: Limits) -> None:
    """Refuse without waiting for the timeout if `data` cannot become a valid request. `data` is an incomplete head,
    whose first `checked` bytes were checked before. Raises MalformedRequest for the earliest error in `data`, so that
    the status does not depend on how many bytes have arrived."""
    if _TOKEN_ONLY.match(data) is None:
        raise MalformedRequest(400, f"a request begins with its method, not with the byte 0x{data[0]:02x}")
    max_line = limits.max_header + 2  # with its CRLF
    is_line_too_long = len(data) >= max_line and data.find(b"\r\n", 0, max_line) < 0
    end = max_line if is_line_too_long else max_line + limits.max_header
    bad = BAD_BYTE.search(data, max(0, checked - 1), end)
    if bad is not None:
        raise MalformedRequest(400, f"the byte 0x{bad[0][0]:02x} may not stand alone in a request head")
    if is_line_too_long:
        raise MalformedRequest(414, f"the request line is longer than {limits.max_header} bytes")
    if len(data) >= end:
        raise MalformedRequest(431, f"the header fields are over {limits.max_header} bytes together")


def _values(lower: bytes, marker: bytes) -> list[bytes]:
    """All values of one field in a lower-cased head. `marker` is CRLF, the name and the colon."""
    values: list[bytes] = []
    start = lower.find(marker)
    while start >= 0:
        start += len(marker)
        end = lower.find(b"\r\n", start)
        values.append(lower[start:end].strip(b" \t"))
        start = lower.find(marker, end)
    return values


def _list(values: list[bytes]) -> list[bytes]:
    return [item.strip(b" \t") for value in values for item in value.split(b",")]


def _check_size(raw: bytes, count: int, line_end: int, limits: Limits) -> None:
    if count > limits.max_headers:
        raise MalformedRequest(431, f"{count} header fields are more than the limit of {limits.max_headers}")
    if len(raw) - line_end > limits.max_header:
        raise MalformedRequest(431, f"the header fields are over {limits.max_header} bytes together")
    if len(raw) > MAX_NAME and any(field.find(b":") > MAX_NAME for field in raw[line_end:].split(b"\r\n")):
        raise MalformedRequest(431, f"a header field has a name of more than {MAX_NAME} bytes")


def _check_host(hosts: list[bytes], minor: int) -> bytes | None:
    if len(hosts) != 1:
        if hosts:
            raise MalformedRequest(400, "more than one Host header")
        if minor:
            raise MalformedRequest(400, "the request has no Host header")
        return None
    if not is_host(hosts[0]):
        raise MalformedRequest(400, f"the Host header {_shown(hosts[0])} is not a host name with an optional port")
    return hosts[0]


def _check_target(method: bytes, target: bytes, host: bytes | None) -> bytes | None:
    """Returns the authority of an absolute-form target if it differs from `host`, which it then replaces (RFC 9112
    section 3.2.2); otherwise None."""
    if method == b"CONNECT":
        if not is_host(target) or _PORT.search(target) is None:
            raise MalformedRequest(400, f"the target of CONNECT must be host:port, not {_shown(target)}")
        return None
    if target.startswith(b"/"):
        return None
    if target == b"*":
        if method != b"OPTIONS":
            raise MalformedRequest(400, "only OPTIONS may have the target *")
        return None
    absolute = _ABSOLUTE.fullmatch(target)
    if absolute is None:
        raise MalformedRequest(400, f"the target {_shown(target)} is neither a path nor an http URL")
    scheme, authority = absolute[1].lower(), absolute[2].lower()
    if not is_host(authority):
        raise MalformedRequest(400, f"the target's host {_shown(authority)} is not a host name with an optional port")
    if host is not None and _without_default_port(authority, scheme) == _without_default_port(host, scheme):
        return None
    return authority


def _without_default_port(host: bytes, scheme: bytes) -> bytes:
    return host.removesuffix(b":").removesuffix(b":443" if scheme == b"https" else b":80")


def _length(lower: bytes, minor: int, limits: Limits) -> int | None:
    lengths = _values(lower, b"\r\ncontent-length:")
    if b"\r\ntransfer-encoding:" in lower:
        # Empty list elements are ignored (RFC 9110 section 5.6.1.2), but not an empty header: a proxy may read only it.
        values = [value.strip(b", \t") for value in _values(lower, b"\r\ntransfer-encoding:")]
        _check_codings(_list(values), minor, bool(lengths))
        return CHUNKED
    return _check_lengths(lengths, limits)


def _check_lengths(lengths: list[bytes], limits: Limits) -> int | None:
    if not lengths:
        return None
    if len(lengths) > 1:
        raise MalformedRequest(400, "more than one Content-Length header")
    if not _CONTENT_LENGTH.fullmatch(lengths[0]):
        raise MalformedRequest(400, f"Content-Length {_shown(lengths[0])} is not a number of bytes")
    length = int(lengths[0])
    if length > limits.max_body:
        raise too_large(limits.max_body)
    return length


def too_large(max_body: int) -> MalformedRequest:
    return MalformedRequest(413, f"the body is over the limit of {max_body} bytes")


def _check_codings(codings: list[bytes], minor: int, has_length: bool) -> None:
    if minor == 0:
        raise MalformedRequest(400, "an HTTP/1.0 request may not have Transfer-Encoding")
    if has_length:
        raise MalformedRequest(400, "a request may not have both Content-Length and Transfer-Encoding")
    if codings == [b"chunked"]:
        return
    if codings[-1] != b"chunked" or b"chunked" in codings[:-1]:  # the length is unknown (RFC 9112 section 6.3)
        raise MalformedRequest(400, "Transfer-Encoding must name chunked once, as the last coding")
    for coding in codings:
        if _TOKEN_ONLY.fullmatch(coding) is None:
            raise MalformedRequest(400, f"the transfer coding {_shown(coding)} is malformed")
    raise MalformedRequest(501, f"the transfer coding {_shown(codings[0])} is not supported: use chunked")


def _expects_continue(lower: bytes, minor: int) -> bool:
    if minor == 0 or b"\r\nexpect:" not in lower:
        return False
    return _check_expectations(_values(lower, b"\r\nexpect:"))


def _check_expectations(expectations: list[bytes]) -> bool:
    if any(expectation != b"100-continue" for expectation in expectations):
        raise MalformedRequest(417, f"the expectation {_shown(expectations[0])} is not supported: only 100-continue is")
    return bool(expectations)


def _refuse_request_line(raw: bytes, limits: Limits) -> NoReturn:
    line = raw[: raw.index(b"\r\n")]
    if len(line) > limits.max_header:
        raise MalformedRequest(414, f"the request line is longer than {limits.max_header} bytes")
    parts = line.split(b" ")
    if len(parts) != 3 or not parts[1]:
        raise MalformedRequest(
            400, f"the request line {_shown(line)} is not a method, a target and a version, one space apart"
        )
    method, target, version = parts
    if _TOKEN_ONLY.fullmatch(method) is None:
        raise MalformedRequest(400, f"the method {_shown(method)} is malformed")
    if _VERSION.fullmatch(version) is None:
        raise MalformedRequest(400, f"the version {_shown(version)} is not HTTP/1.1")
    if version not in (b"HTTP/1.0", b"HTTP/1.1"):
        raise MalformedRequest(505, f"{version.decode()} is not supported: use HTTP/1.1 or 1.0")
    raise MalformedRequest(400, f"the target {_shown(target)} has a byte that must be percent-encoded")


def _shown(value: bytes) -> str:
    """The value for an error text: short, and without bytes that a terminal would act on."""
    return repr(value[:64].decode("latin-1"))
