"""HTTP requests and responses, without their framing.

All parts are bytes, as on the wire. Header names keep their case; compare them lower-cased.

One rule decides which methods, targets and header fields are valid: for the HTTP server, the link, messages of the
broker and requests to an app. If two of them differed, one request could become two. The rule is the strict reading of
RFC 9110 (sections 5.5 and 5.6.2) and RFC 9112 (section 3.2).

End-to-end fields cross the mesh unchanged and in order. Hop-by-hop fields (RFC 9110 section 7.6.1), fields that
`Connection` names, and all `Meshq-*` fields do not. `Meshq-*` fields instruct the app's own sidecar, and no other app
should trust them.

An app that is called by path, `/v1/call/<address>/…`, does not see that prefix. So the prefix is added to the app's own
URLs in its answer, and the caller can follow them. Reverse proxies do the same (Apache's ProxyPassReverse, nginx's
proxy_redirect)."""

import ipaddress
import json
import re
from collections.abc import Callable
from enum import Enum
from functools import lru_cache
from typing import Any, NamedTuple
from urllib.parse import unquote_to_bytes, urljoin

Headers = list[tuple[bytes, bytes]]

READS = (b"GET", b"HEAD")


class HttpRequest(NamedTuple):
    """One whole request. `target` is from the request line (origin-form, absolute-form or `*`)."""

    method: bytes
    target: bytes
    headers: Headers
    """Every field as sent and in order, framing fields included."""
    body: bytes | None
    """The body without its transfer coding. None: the request had no body; b"": an empty one. The app sees the same
    difference."""


RAW_REQUEST = "meshq.request"
"""The key of the HttpRequest in an ASGI scope. ASGI's own keys lose the case of header names and an empty query."""


@lru_cache(maxsize=64)
def only_method(method: bytes) -> HttpRequest:
    """A request with only its method, for `Exchange.forget_request`."""
    return HttpRequest(method, b"", [], None)


class HttpResponse(NamedTuple):
    """One whole response. The server writes the framing; `headers` are the end-to-end fields."""

    status: int
    headers: Headers
    body: bytes = b""


class BaseExchange:
    """The part of meshq.interfaces.Exchange that HTTP/1, HTTP/2 and the link share. Each has a subclass, which sets the
    three attributes and adds `respond`. Only HTTP/1 can hand its connection to a successor."""

    __slots__ = ("_connection", "_hangup", "request")

    request: HttpRequest
    _connection: object
    """None once the request is answered, or the client has hung up."""
    _hangup: Callable[[], object] | None

    def on_hangup(self, callback: Callable[[], object]) -> None:
        if self._connection is not None:
            self._hangup = callback

    def hung_up(self) -> None:
        """The connection calls this when nobody will read the answer. Raises whatever the callback raises."""
        callback, self._connection, self._hangup = self._hangup, None, None
        if callback is not None:
            callback()

    def forget_request(self) -> None:
        self.request = only_method(self.request.method)

    def upgrade(self, protocol: str, successor: Any) -> bool:
        return False


def header(headers: Headers, name: bytes) -> bytes | None:
    """The value of the first field with this lower-case name."""
    size = len(name)
    for key, value in headers:
        if len(key) == size and key.lower() == name:
            return value
    return None


SAFE_METHODS = frozenset({"GET", "HEAD", "PUT", "DELETE", "OPTIONS"})
"""Idempotent by definition (RFC 9110 section 9.2.2)."""


class Failure(Enum):
    """Why a request to the app has no response."""

    REFUSED = "refused"  # it did not connect: the app never saw the request
    BROKEN = "broken"  # the connection broke, or the response is not HTTP: the outcome is unknown
    TIMEOUT = "timeout"  # no whole response in time: the outcome is unknown
    TOO_LARGE = "too-large"  # the response is over the limit, or has no end
    CANCELLED = "cancelled"  # we stopped waiting


class Failed(NamedTuple):
    failure: Failure
    detail: str
    status: int | None = None
    """The status of a response that was TOO_LARGE."""
    begun: int = 1
    """How often the app may have started the request: twice if a kept-alive connection broke first."""


def as_json(body: object, status: int = 200) -> HttpResponse:
    data = json.dumps(body, ensure_ascii=False).encode() + b"\n"
    return HttpResponse(status, [(b"Content-Type", b"application/json")], data)


def plain_text(body: bytes, status: int = 200) -> HttpResponse:
    return HttpResponse(status, [(b"Content-Type", b"text/plain; charset=utf-8")], body)


def no_such_path(detail: str) -> HttpResponse:
    """`detail` says which paths there are."""
    return problem(404, "No such path", detail)


def conflict(detail: str) -> HttpResponse:
    """`detail` says what to do."""
    return problem(409, "Conflict", detail)


def method_not_allowed(allow: bytes, detail: str) -> HttpResponse:
    response = problem(405, "Method not allowed", detail)
    response.headers.append((b"Allow", allow))
    return response


PROBLEM_TYPE = "https://meshq.io/problems/"  # an identifier (RFC 9457 3.1.1), not necessarily a page


def problem(
    status: int, title: str, detail: str, code: str = "bad-request", *, retryable: bool = False, **more: object
) -> HttpResponse:
    """An error of meshq itself (RFC 9457). The codes are in core/errors.py; `status` may be more exact than the code's.
    Callers tell an app's errors from these by the field `Meshq-Error`."""
    body = {"type": PROBLEM_TYPE + code, "title": title, "status": status, "detail": detail, "code": code}
    data = json.dumps(body | {"retryable": retryable, **more}, ensure_ascii=False).encode()
    headers = [(b"Content-Type", b"application/problem+json"), (b"Meshq-Error", code.encode())]
    return HttpResponse(status, headers, data)


def error_code(response: HttpResponse) -> str:
    """The code of an error that `problem` made; "" for any other response."""
    code = header(response.headers, b"meshq-error") if response.status >= 400 else None
    return "" if code is None else code.decode("latin-1")


TOKEN = rb"[!#$%&'*+\-.^_`|~0-9A-Za-z]+"
VISIBLE = rb'[!"$-~]'
"""The characters of a target. "#" is excluded, because a fragment never belongs on the request line."""
MAX_METHOD = 32
MAX_NAME = 1024
"""Bytes of a field name. Senders choose the names, and caches keep thousands of them."""

_IS_TOKEN = bytes(re.fullmatch(TOKEN, bytes((byte,))) is not None for byte in range(256))
_IS_CONTROL = bytes(byte == 127 or (byte < 32 and byte != ord("\t")) for byte in range(256))
"""Tables for bytes.translate: 1 for a matching byte, else 0. This is several times quicker than a regular
expression."""
_PATH = re.compile(rb"/" + VISIBLE + rb"*")
_HOST = re.compile(rb"(?:(?:[\w\-.~!$&'()*+,;=]|%[0-9A-Fa-f]{2})+|\[([0-9A-Fa-f:.]+)\])(?::([0-9]{0,5}))?")
MAX_HOST = 255 + len(":65535")
"""Bytes of a host with its port (RFC 3986 section 3.2.2)."""


def is_method(method: bytes) -> bool:
    return 0 < len(method) <= MAX_METHOD and 0 not in method.translate(_IS_TOKEN)


def is_path(path: bytes) -> bool:
    return _PATH.fullmatch(path) is not None


def is_target(target: bytes, method: bytes) -> bool:
    """Whether a request to an app may have this target."""
    return _PATH.fullmatch(target) is not None or (target == b"*" and method == b"OPTIONS")


def is_host(value: bytes) -> bool:
    """Whether `value` is the authority of an http URL, as in a Host header: a name or an IP address, and an optional
    TCP port (RFC 3986 section 3.2). An empty host and userinfo are invalid (RFC 9110 sections 4.2.1 and 4.2.4)."""
    return len(value) <= MAX_HOST and _matches_host(value)


@lru_cache(maxsize=1024)  # the same few hosts come with every request
def _matches_host(value: bytes) -> bool:
    match = _HOST.fullmatch(value)
    if match is None or int(match[2] or 0) > 65535:
        return False
    if match[1] is not None:
        try:
            ipaddress.IPv6Address(match[1].decode())
        except ValueError:
            return False
    return True


def origin_form(target: bytes) -> bytes:
    """`http://host/path?query` -> `/path?query`, byte for byte."""
    if target.startswith(b"/") or target == b"*":
        return target
    rest = target[target.find(b"://") + 3 :]
    ends = [at for at in (rest.find(b"/"), rest.find(b"?")) if at >= 0]
    path = rest[min(ends, default=len(rest)) :]
    return path if path.startswith(b"/") else b"/" + path


def are_names(names: list[bytes]) -> bool:
    """Whether all `names` are valid field names."""
    joined = b"".join(names)
    if len(joined) > MAX_NAME and max(map(len, names)) > MAX_NAME:
        return False
    return 0 not in joined.translate(_IS_TOKEN) and all(names)


def controls(data: bytes) -> bool:
    """Whether the data has a control character other than a tab. No field may have one."""
    return 1 in data.translate(_IS_CONTROL)


HOP_BY_HOP = frozenset(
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
_NOT_CARRIED = HOP_BY_HOP | {b"content-length", b"expect"}
_NOT_NAMED_AWAY = frozenset(
    b"host authorization cookie x-api-key content-type content-encoding forwarded "
    b"x-forwarded-for x-forwarded-host x-forwarded-port x-forwarded-proto x-forwarded-user client-cert".split()
)
"""Fields that `Connection` may not remove, because they identify the caller or frame its body."""

TRACE_CONTEXT = frozenset({b"traceparent", b"tracestate"})
"""The headers of W3C Trace Context."""
_TRACE_FIELDS = rb"-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}"
# Version 00 ends after these fields; later versions may continue after a hyphen; ff is invalid.
_TRACEPARENT = re.compile(rb"00" + _TRACE_FIELDS + rb"|(?!00|ff)[0-9a-f]{2}" + _TRACE_FIELDS + rb"(-.*)?")


_KEPT, _LOOKED_AT, _LEFT, _CONNECTION, _CONTROL = range(5)

_NOTED = frozenset({b"host", b"origin", b"traceparent", b"idempotency-key", b"prefer", b"x-forwarded-prefix"})
"""Fields that the mesh itself reads. `Connection` may not remove them either."""


_AS_CGI = bytes.maketrans(b"-.", b"__")
"""CGI, WSGI and PHP rename fields like this, so their apps cannot tell `Meshq_Caller` from `Meshq-Caller`."""


@lru_cache(maxsize=1024)
def _kind(name: bytes) -> tuple[int, bytes]:
    """(what to do with this field, its name in lower case)."""
    lowered = name.lower()
    if lowered == b"connection":
        return _CONNECTION, lowered
    if lowered in _NOT_CARRIED:
        return _LEFT, lowered
    if lowered.startswith(b"meshq-"):
        return _CONTROL, lowered
    if lowered.translate(_AS_CGI).startswith(b"meshq_"):
        return _LEFT, lowered
    return (_LOOKED_AT if lowered in _NOTED else _KEPT), lowered


class Carried(NamedTuple):
    headers: Headers
    """End-to-end fields."""
    control: dict[bytes, bytes]
    """`meshq-*` fields by lower-case name, the last of each."""
    noted: dict[bytes, bytes]
    """The end-to-end fields in _NOTED by lower-case name, the first of each."""


def carry(headers: Headers) -> Carried:
    """Split the fields into those that cross the mesh and those for the mesh."""
    kept: Headers = []
    control: dict[bytes, bytes] = {}
    noted: dict[bytes, bytes] = {}
    named: list[bytes] | None = None
    for field in headers:
        kind, name = _kind(field[0])
        if kind <= _LOOKED_AT:
            kept.append(field)
            if kind:
                noted.setdefault(name, field[1])
        elif kind == _CONTROL:
            control[name] = field[1]
        elif kind == _CONNECTION:
            named = (named or []) + field[1].lower().split(b",")
    if named is not None:
        kept = _without(kept, named)
    return Carried(kept, control, noted)


def carry_response(headers: Headers, keep_length: bool) -> Headers:
    """A response's end-to-end fields. `keep_length` is for answers to HEAD and 304: their Content-Length describes a
    body that is not there."""
    kept = carry(headers).headers
    if keep_length:
        kept += [field for field in headers if field[0].lower() == b"content-length"]
    return kept


def _without(headers: Headers, named: list[bytes]) -> Headers:
    away = {name.strip() for name in named} - _NOT_NAMED_AWAY - _NOTED
    return [field for field in headers if field[0].lower() not in away] if away - {b"close", b"keep-alive"} else headers


def valid_traceparent(value: bytes | None) -> bool:
    """W3C Trace Context level 1, section 3.2."""
    return value is not None and len(value) <= 200 and _TRACEPARENT.fullmatch(value) is not None


_LINKS = frozenset({b"location", b"content-location"})
_COOKIE = b"set-cookie"
_SCHEME = re.compile(rb"[a-z][a-z0-9+.-]*:", re.IGNORECASE)
_APP = "http://app"
"""Put before a path, so that `urljoin` does not take the path for a host."""
_BEFORE_PATH = re.compile(rb"(?:(?:https?:)?//([^/?#]*))?", re.IGNORECASE)
_BARE = re.compile(rb"[^?#]*")
_COOKIE_PATH = re.compile(rb"""(;[ \t]*path[ \t]*=[ \t]*"?)(/[^;"]*)""", re.IGNORECASE)


class Mount(NamedTuple):
    prefix: bytes
    """`/v1/call/<address>` as the caller wrote it."""
    host: bytes
    """The caller's Host field."""
    seen: bytes
    """The Host field that the app got."""
    target: bytes
    """Path and query of the request to the app."""


def has_links(headers: Headers) -> bool:
    """Whether an answer has a field that `lead_back` may change."""
    names = {name.lower() for name, _ in headers}
    return _COOKIE in names or not names.isdisjoint(_LINKS)


def lead_back(headers: Headers, mount: Mount) -> Headers:
    """An answer's fields, with links that the caller can follow."""
    led = []
    for name, value in headers:
        if name.lower() in _LINKS:
            value = _link(value, mount)
        elif name.lower() == _COOKIE:
            value = _COOKIE_PATH.sub(lambda found: found[1] + _with_prefix(found[2], mount.prefix), value)
        led.append((name, value))
    return led


def as_the_app_said(headers: Headers, host: bytes | None = None) -> Headers:
    """Undo `lead_back`, for callers that name a service and its own paths. `host` is the caller's Host header, unless
    that is localhost."""
    authority = re.escape(host) if host else rb"localhost(?::\d+)?"
    mounted = re.compile(rb"\A((?:(?:https?:)?//%b)?)/v1/call/[^/?#]+(?=/)" % authority)
    return [(name, mounted.sub(rb"\1", value) if name.lower() in _LINKS else value) for name, value in headers]


def _link(url: bytes, mount: Mount) -> bytes:
    before = _BEFORE_PATH.match(url)
    assert before is not None
    host, path = before[1], url[before.end() :]
    if host is None:
        if not url or _SCHEME.match(url):
            return url
        if not path.startswith(b"/"):  # resolve it now, because a stored answer is read at another URL
            path = urljoin(_APP + mount.target.decode("latin-1"), url.decode("latin-1"))[len(_APP) :].encode("latin-1")
        return _with_prefix(path, mount.prefix)
    if host.lower() != mount.seen.lower():
        return url
    return url[: before.start(1)] + mount.host + _with_prefix(path, mount.prefix)


def _with_prefix(path: bytes, prefix: bytes) -> bytes:
    """An app that knows X-Forwarded-Prefix adds the prefix itself, perhaps with other characters escaped."""
    bare = _BARE.match(path)
    assert bare is not None
    if unquote_to_bytes(bare[0] + b"/").startswith(unquote_to_bytes(prefix + b"/")):
        return path
    return prefix + (path if path.startswith(b"/") else b"/" + path)
