"""HTTP request and response types, validation and header filtering, independent of the HTTP version.

All parts are bytes, as on the wire. Header names keep their case; compare them lower-cased. The same types serve the
*link*, which is the SDK's multiplexed connection to its sidecar.

The HTTP server, the link, broker messages and requests to an app all validate methods, targets and headers with the
same rules. Any difference between them would allow request smuggling. The rules are the strict reading of RFC 9110
(sections 5.5 and 5.6.2) and RFC 9112 (section 3.2), except that an app can receive a target with non-ASCII bytes.

End-to-end headers cross the mesh unchanged and in order. Hop-by-hop headers (RFC 9110 section 7.6.1), headers named in
`Connection`, and all `Meshq-*` headers are removed. `Meshq-*` headers are instructions to the app's own sidecar, and no
other app should trust them.
"""

import ipaddress
import json
import re
from collections.abc import Callable, Sequence
from enum import Enum
from functools import lru_cache
from typing import Any, NamedTuple

from meshq.core.http.grpc import Status, find_status
from meshq.core.http.streams import BodyStream

Headers = list[tuple[bytes, bytes]]

READ_METHODS = (b"GET", b"HEAD")


class HttpRequest(NamedTuple):
    """An HTTP request. `target` is from the request line (origin-form, absolute-form or `*`)."""

    method: bytes
    target: bytes
    headers: Headers
    """All headers as sent and in order, including framing headers."""
    body: bytes | None
    """The request body, with any chunked encoding removed: None if there was no body, b"" if it was empty.

    The app receives the request with the same distinction.
    """
    stream: BodyStream | None = None
    """A body that is large or arrives slowly, or the client's side of a WebSocket connection. `body` is then None."""
    accepts_stream: bool = False
    """For a request to an `HttpClient`: whether the response may have a `stream`. Otherwise it is buffered."""
    reply_credit: int = 0
    """For a request over a link that accepts a stream: the body size above which the response must be one, or 0."""
    idle_timeout: float | None = None
    """For a request to an `HttpClient`: seconds that replace the client's limit on a silent response stream."""
    protocol: str = ""
    """`GRPC` or `HTTP2` (core/http/grpc.py) if an app has sent the request to its sidecar over HTTP/2, otherwise ""."""
    extend_timeout: Callable[[], float] | None = None
    """For a request over HTTP/1.1 or a link: called when its timeout expires. Returns further seconds to wait, or 0."""
    on_overdue: Callable[[], float] | None = None
    """For such a request: called if it times out at the app. Returns the seconds until it fails with `TIMEOUT`.

    The app is asked to stop, as by a cancellation, but a response within that time is delivered.
    """


RAW_REQUEST_KEY = "meshq.request"
"""The ASGI scope key that holds the original `HttpRequest`.

The standard scope keys lose the case of header names, and cannot represent an empty query string.
"""


@lru_cache(maxsize=64)
def method_only_request(method: bytes) -> HttpRequest:
    """Return a cached request that has only a method. It replaces a full request, whose memory is then freed."""
    return HttpRequest(method, target=b"", headers=[], body=None)


class HttpResponse(NamedTuple):
    """An HTTP response. `headers` are the end-to-end headers; the server adds the framing."""

    status: int
    headers: Headers
    body: bytes = b""
    stream: BodyStream | None = None
    """The body, if it is forwarded as it arrives; with status 101, the app's side of a WebSocket connection.

    `body` is then empty. Only a request that accepts a stream gets such a response.
    """
    trailers: Sequence[tuple[bytes, bytes]] = ()
    """The trailers that follow `body`. Only HTTP/2 sends them; a `stream` has its own."""
    asks_to_close: bool = False
    """Whether the server sent `Connection: close`. That is a hop-by-hop header, so `headers` lacks it."""

    @property
    def grpc_status(self) -> Status | None:
        """The status of a complete gRPC response, or None for any other."""
        # gRPC sends its status in the trailers or, only if there is no body, in the headers ("Trailers-Only").
        return None if self.body and not self.trailers else find_status(self.trailers or self.headers)

    @property
    def effective_status(self) -> int:
        """The status that decides about success. gRPC returns 200 even for an error, so its own status is converted."""
        if self.body and not self.trailers:
            return self.status
        grpc_status = self.grpc_status
        return self.status if grpc_status is None else grpc_status.http_status


class BaseHttpExchange[ConnectionT]:
    """The base implementation of `meshq.interfaces.HttpExchange` for HTTP/1, HTTP/2 and the link.

    Each subclass sets `request`, `lateness`, `_connection` and `_disconnect_callback`, and implements `respond`. Only
    HTTP/1 supports `upgrade`.
    """

    __slots__ = ("_connection", "_disconnect_callback", "lateness", "request")

    request: HttpRequest
    lateness: float
    accepts_stream = True
    _connection: ConnectionT | None
    """The client's connection; None once the response is sent or the client has disconnected."""
    _disconnect_callback: Callable[[], object] | None

    def on_disconnect(self, callback: Callable[[], object]) -> None:
        if self._connection is not None:
            self._disconnect_callback = callback

    def disable_keep_alive(self) -> None:
        """Do nothing. Only HTTP/1 overrides this."""

    def notify_disconnect(self) -> None:
        """Run the disconnect callback, propagating its exceptions. Called when the client can no longer be reached."""
        callback = self._disconnect_callback
        self._connection = None
        self._disconnect_callback = None
        if callback is not None:
            callback()

    def release_request(self) -> None:
        self.request = method_only_request(self.request.method)

    def upgrade(self, protocol: str, upgraded: Any) -> bool:
        return False


def decode_header_value(value: bytes) -> str:
    """Decode a header value as UTF-8, or else as Latin-1, which many HTTP clients still send."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value.decode("latin-1")


def get_header(headers: Headers, name: bytes) -> bytes | None:
    """Return the first value of a header, or None if it is missing. `name` must be in lower case."""
    size = len(name)
    for key, value in headers:
        if len(key) == size and key.lower() == name:
            return value
    return None


IDEMPOTENT_METHODS = frozenset({"GET", "HEAD", "PUT", "DELETE", "OPTIONS"})
"""The HTTP methods that are idempotent by definition (RFC 9110 section 9.2.2)."""
SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})
"""The methods that change nothing, so that even a late repetition is harmless (RFC 9110 section 9.2.1)."""


class FailureKind(Enum):
    """Why a request to the app produced no response."""

    CONNECTION_REFUSED = "refused"  # no connection was made, so the app never saw the request
    CONNECTION_BROKEN = "broken"  # the connection broke, or the response is not HTTP: the outcome is unknown
    TIMEOUT = "timeout"  # no complete response in time: the outcome is unknown
    HUNG = "hung"  # long after its timeout, the app has neither responded nor closed the connection
    TOO_LARGE = "too-large"  # the response exceeds the size limit
    CANCELLED = "cancelled"  # the sidecar stopped waiting
    OBJECT_STORE = "object-store"  # the object store could not provide the request's body, or take the response's

    @property
    def label(self) -> str:
        """The name of this failure in metrics, traces and reports.

        It can differ from the enum value, which the link protocol uses and which therefore cannot change.
        """
        return "reset" if self is FailureKind.CONNECTION_BROKEN else self.value


class RequestFailure(NamedTuple):
    """The outcome of a request to the app that produced no usable response."""

    kind: FailureKind
    detail: str
    status: int | None = None
    """The HTTP status if the app's response was too large to deliver, otherwise None.

    A successful status is set only if the app has sent the response to its end, because it completes the message.
    """
    possible_start_count: int = 1
    """How many times the app may have started the request: 2 if it was resent after a keep-alive connection broke."""


UNPROCESSED_FAILURE = RequestFailure(FailureKind.CONNECTION_BROKEN, "the app refused the HTTP/2 stream")
"""The failure of a request that is safe to send again. It is compared by identity."""


def json_response(body: object, status: int = 200) -> HttpResponse:
    data = json.dumps(body, ensure_ascii=False).encode() + b"\n"
    return HttpResponse(status, [(b"Content-Type", b"application/json")], data)


def text_response(body: bytes, status: int = 200) -> HttpResponse:
    return HttpResponse(status, [(b"Content-Type", b"text/plain; charset=utf-8")], body)


def not_found_response(detail: str) -> HttpResponse:
    """Return a 404 problem response. `detail` should list the valid paths."""
    return problem_response(404, "No such path", detail)


def conflict_response(detail: str) -> HttpResponse:
    """Return a 409 problem response. `detail` should explain how to resolve the conflict."""
    return problem_response(409, "Conflict", detail)


def method_not_allowed_response(allow: bytes, detail: str) -> HttpResponse:
    response = problem_response(405, "Method not allowed", detail)
    response.headers.append((b"Allow", allow))
    return response


PROBLEM_TYPE_PREFIX = "https://meshq.io/problems/"  # an identifier (RFC 9457 3.1.1), not necessarily a page


def problem_response(
    status: int, title: str, detail: str, code: str = "bad-request", *, retryable: bool = False, **extensions: object
) -> HttpResponse:
    """Build the response for one of meshq's own errors (RFC 9457).

    The codes are listed in core/errors.py, and `status` may be more specific than the code's default. The `Meshq-Error`
    header lets callers distinguish these errors from an app's.
    """
    body = {"type": PROBLEM_TYPE_PREFIX + code, "title": title, "status": status, "detail": detail, "code": code}
    data = json.dumps(body | {"retryable": retryable, **extensions}, ensure_ascii=False).encode(errors="replace")
    headers = [(b"Content-Type", b"application/problem+json"), (b"Meshq-Error", code.encode())]
    return HttpResponse(status, headers, data)


def internal_error_response() -> HttpResponse:
    """Return the 500 response for an unhandled error in a handler. It reveals no details to the client."""
    return problem_response(500, "Internal error", "internal error in meshq; see its log for details", "internal")


def get_error_code(response: HttpResponse) -> str:
    """Return the error code of a response built by `problem_response`, or "" for any other response."""
    code = get_header(response.headers, b"meshq-error") if response.status >= 400 else None
    return "" if code is None else code.decode("latin-1")


TOKEN_PATTERN = rb"[!#$%&'*+\-.^_`|~0-9A-Za-z]+"
TARGET_CHAR_PATTERN = rb'[!"$-~]'
"""The characters allowed in a request target. "#" is excluded, because a fragment is never sent."""
LENIENT_TARGET_CHAR_PATTERN = rb'[!"$-~\x80-\xff]'
"""Also allows non-ASCII bytes, which curl and Go leave unencoded in a query. A captured call keeps them."""
MAX_METHOD_LENGTH = 32
MAX_HEADER_NAME_BYTES = 1024
"""The maximum length of a header name. Without it, a sender could fill the name caches with huge entries."""

_TOKEN_CHAR_TABLE = bytes(re.fullmatch(TOKEN_PATTERN, bytes((byte,))) is not None for byte in range(256))
_CONTROL_CHAR_TABLE = bytes(byte == 127 or (byte < 32 and byte != ord("\t")) for byte in range(256))
"""Tables for bytes.translate: 1 for a matching byte, else 0. Several times faster than a regular expression."""
_PATH_REGEX = re.compile(rb"/" + TARGET_CHAR_PATTERN + rb"*")
_LENIENT_PATH_REGEX = re.compile(rb"/" + LENIENT_TARGET_CHAR_PATTERN + rb"*")
_HOST_REGEX = re.compile(rb"(?:(?:[\w\-.~!$&'()*+,;=]|%[0-9A-Fa-f]{2})+|\[([0-9A-Fa-f:.]+)\])(?::([0-9]{0,5}))?")
MAX_HOST_BYTES = 255 + len(":65535")
"""The maximum length of a host with its port (RFC 3986 section 3.2.2)."""


def is_valid_method(method: bytes) -> bool:
    return 0 < len(method) <= MAX_METHOD_LENGTH and 0 not in method.translate(_TOKEN_CHAR_TABLE)


def is_valid_path(path: bytes) -> bool:
    return _PATH_REGEX.fullmatch(path) is not None


def is_valid_target(target: bytes, method: bytes) -> bool:
    """Return whether `target` is valid in a request to an app: a path, or `*` with OPTIONS."""
    return _LENIENT_PATH_REGEX.fullmatch(target) is not None or (target == b"*" and method == b"OPTIONS")


def is_valid_host(value: bytes) -> bool:
    """Return whether `value` is a valid Host header: a name or IP address with an optional port.

    The syntax is that of RFC 3986 section 3.2. An empty host and userinfo are invalid (RFC 9110 sections 4.2.1 and
    4.2.4).
    """
    return len(value) <= MAX_HOST_BYTES and _matches_host(value)


@lru_cache(maxsize=1024)  # the same few hosts come with every request
def _matches_host(value: bytes) -> bool:
    match = _HOST_REGEX.fullmatch(value)
    if match is None:
        return False
    ipv6_address, port = match.groups()
    if port and int(port) > 65535:
        return False
    if ipv6_address is not None:
        try:
            ipaddress.IPv6Address(ipv6_address.decode())
        except ValueError:
            return False
    return True


def to_origin_form(target: bytes) -> bytes:
    """Convert `http://host/path?query` to `/path?query`, without normalising the rest."""
    if target.startswith(b"/") or target == b"*":
        return target
    rest = target[target.find(b"://") + len(b"://") :]
    authority_end_indexes = [index for index in (rest.find(b"/"), rest.find(b"?")) if index >= 0]
    path = rest[min(authority_end_indexes, default=len(rest)) :]
    return path if path.startswith(b"/") else b"/" + path


def are_valid_header_names(names: list[bytes]) -> bool:
    joined_names = b"".join(names)
    if len(joined_names) > MAX_HEADER_NAME_BYTES and max(map(len, names)) > MAX_HEADER_NAME_BYTES:
        return False
    return 0 not in joined_names.translate(_TOKEN_CHAR_TABLE) and all(names)


def are_valid_headers(headers: Sequence[tuple[bytes, bytes]]) -> bool:
    names = [name for name, _ in headers]
    values = b"".join([value for _, value in headers])
    return are_valid_header_names(names) and not has_control_chars(values)


def has_control_chars(data: bytes) -> bool:
    """Return whether `data` has a control character other than a tab, which no header may contain."""
    return 1 in data.translate(_CONTROL_CHAR_TABLE)


HOP_BY_HOP_HEADERS = frozenset(
    {
        b"connection",
        b"keep-alive",
        b"proxy-connection",
        b"te",
        b"trailer",
        b"transfer-encoding",
        b"upgrade",
        b"proxy-authorization",
    }
)
_STRIPPED_HEADERS = HOP_BY_HOP_HEADERS | {b"content-length", b"expect"}
_PROTECTED_HEADERS = frozenset(
    b"host authorization cookie x-api-key content-type content-encoding forwarded x-forwarded-principal "
    b"x-forwarded-for x-forwarded-host x-forwarded-port x-forwarded-proto x-forwarded-user client-cert".split()
)
"""Headers that are forwarded even if `Connection` lists them, because they identify the caller or the body."""

TRACE_CONTEXT_HEADERS = frozenset({b"traceparent", b"tracestate"})
"""The headers of W3C Trace Context."""
_TRACEPARENT_FIELDS_PATTERN = rb"-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}"
# Version 00 ends after these fields; later versions may continue after a hyphen; ff is invalid.
_TRACEPARENT_REGEX = re.compile(
    rb"00" + _TRACEPARENT_FIELDS_PATTERN + rb"|(?!00|ff)[0-9a-f]{2}" + _TRACEPARENT_FIELDS_PATTERN + rb"(-.*)?"
)


# What `split_headers` does with a header. Looking up an Enum member would take twice as long.
_ACTION_FORWARD = 0
_ACTION_INSPECT = 1
_ACTION_STRIP = 2
_ACTION_CONNECTION = 3
_ACTION_CONTROL = 4

_INSPECTED_HEADERS = frozenset(
    {b"host", b"origin", b"traceparent", b"idempotency-key", b"prefer", b"x-forwarded-prefix"}
)
"""Headers that the sidecar reads as well as forwards. They are forwarded even if `Connection` lists them."""


_CGI_NAME_TABLE = bytes.maketrans(b"-.", b"__")
"""Translates header names as CGI, WSGI and PHP do, where `Meshq_Caller` and `Meshq-Caller` are the same."""


@lru_cache(maxsize=1024)
def _classify_header(name: bytes) -> tuple[int, bytes]:
    """Return a header's `_ACTION_*` constant and its lower-case name."""
    lowercase_name = name.lower()
    if lowercase_name == b"connection":
        return _ACTION_CONNECTION, lowercase_name
    if lowercase_name in _STRIPPED_HEADERS:
        return _ACTION_STRIP, lowercase_name
    if lowercase_name.startswith(b"meshq-"):
        return _ACTION_CONTROL, lowercase_name
    if lowercase_name.translate(_CGI_NAME_TABLE).startswith(b"meshq_"):
        return _ACTION_STRIP, lowercase_name
    if lowercase_name in _INSPECTED_HEADERS:
        return _ACTION_INSPECT, lowercase_name
    return _ACTION_FORWARD, lowercase_name


class SplitHeaders(NamedTuple):
    """A request's or response's headers, separated into end-to-end headers and `Meshq-*` control headers."""

    headers: Headers
    """The end-to-end headers."""
    control_headers: dict[bytes, bytes]
    """The `Meshq-*` header values by lower-case name. If a header is repeated, its last value is used."""
    inspected_headers: dict[bytes, bytes]
    """The values of the headers that the sidecar reads (`_INSPECTED_HEADERS`), by lower-case name.

    If a header is repeated, its first value is used.
    """


def split_headers(headers: Headers) -> SplitHeaders:
    """Separate end-to-end headers from `Meshq-*` control headers, and drop hop-by-hop headers."""
    forwarded_headers: Headers = []
    control_headers: dict[bytes, bytes] = {}
    inspected_headers: dict[bytes, bytes] = {}
    connection_options: list[bytes] = []
    for header in headers:
        name, value = header
        action, lowercase_name = _classify_header(name)
        if action == _ACTION_FORWARD:
            forwarded_headers.append(header)
        elif action == _ACTION_INSPECT:
            forwarded_headers.append(header)
            inspected_headers.setdefault(lowercase_name, value)
        elif action == _ACTION_CONTROL:
            control_headers[lowercase_name] = value
        elif action == _ACTION_CONNECTION:
            connection_options += value.lower().split(b",")
    if connection_options:
        forwarded_headers = _strip_connection_options(forwarded_headers, connection_options)
    return SplitHeaders(forwarded_headers, control_headers, inspected_headers)


def filter_response_headers(headers: Headers, keep_content_length: bool) -> Headers:
    """Return a response's end-to-end headers.

    Set `keep_content_length` for a response to HEAD or a 304, whose Content-Length describes a body that is not sent.
    """
    forwarded_headers = split_headers(headers).headers
    if keep_content_length:
        forwarded_headers += [pair for pair in headers if pair[0].lower() == b"content-length"]
    return forwarded_headers


def _strip_connection_options(headers: Headers, connection_options: list[bytes]) -> Headers:
    names_to_strip = {name.strip() for name in connection_options} - _PROTECTED_HEADERS - _INSPECTED_HEADERS
    if names_to_strip <= {b"close", b"keep-alive"}:
        return headers
    return [(name, value) for name, value in headers if name.lower() not in names_to_strip]


def is_valid_traceparent(value: bytes | None) -> bool:
    """Return whether `value` is a valid `traceparent` (W3C Trace Context level 1, section 3.2)."""
    return value is not None and len(value) <= 200 and _TRACEPARENT_REGEX.fullmatch(value) is not None
