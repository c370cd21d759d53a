"""An app's calls and events as requests to its sidecar. Malformed ones are refused here: a malformed frame would end
the link, and with it every other request on it.
"""

import os
from collections.abc import Mapping
from typing import Any, Literal, TypedDict
from urllib.parse import quote

from meshq.core.errors import Code
from meshq.core.http import SAFE_METHODS, Headers, HttpRequest, are_names, carry, controls, header
from meshq.core.protocol.message import MAX_FIELDS, MAX_KEY
from meshq.sdk import tracing
from meshq.sdk.bodies import MAX_BODY, encode, encoding_type
from meshq.sdk.errors import mesh_error
from meshq.sdk.operation import parse, with_params
from meshq.sdk.propagation import current
from meshq.sdk.retry import Retry
from meshq.sdk.times import Moment, Seconds, seconds, unix_time

MAX_FIELDS_BYTES = 64 * 1024
"""A sidecar's limit over HTTP."""
_KEY_GENERATED = b"Meshq-Idempotency-Generated"
Priority = Literal["low", "normal", "high"]


class Options(TypedDict, total=False):
    """The options of every call and event."""

    key: str | None
    """Ordering key: messages with the same key are handled one after the other, if the service or the subscription is
    ordered."""
    deadline: Moment | None
    """No handler starts after this time."""
    priority: Priority | None
    headers: Mapping[str, str] | None
    """Request headers. They replace the SDK's defaults, whatever their case. An option such as `content_type` or
    `idempotency_key` takes precedence over the same header here. Hop-by-hop headers and `Content-Length` are dropped,
    so the headers of a received request can be forwarded as they are."""
    content_type: str | None
    """The body's content type. With `application/msgpack` the body is encoded as msgpack."""


class CallOptions(Options, total=False):
    """See `Mesh.call`."""

    params: Mapping[str, object] | None
    timeout: Seconds | None
    idempotency_key: str | None
    retry: Retry | None


class SendOptions(Options, total=False):
    """See `Mesh.send`."""

    params: Mapping[str, object] | None
    delay: Seconds | None
    callback: str | None
    idempotency_key: str | None
    retry: Retry | None


def field(name: str, value: str) -> tuple[bytes, bytes]:
    """One header field, in UTF-8. Raises ValueError for an invalid name or value.

    >>> field("X-User", "Zoë")
    (b'X-User', b'Zo\\xc3\\xab')
    """
    if not isinstance(value, str):
        raise TypeError(f"{name}: {value!r} is not text: write str(...)")
    if not are_names([name.encode()]):
        raise ValueError(f"{name!r} cannot be the name of a header field")
    if controls(value.encode()):
        raise ValueError(f"{name}: {value!r} has a line break or another control character in it")
    return name.encode(), value.strip(" \t").encode()


def merge_headers(*layers: Headers) -> Headers:
    """Combine headers. A later layer replaces all headers of the same name, whatever their case.

    >>> merge_headers([(b"A", b"1"), (b"B", b"2")], [(b"a", b"3")])
    [(b'B', b'2'), (b'a', b'3')]
    """
    merged: Headers = []
    for layer in filter(None, layers):
        if merged:
            names = {name.lower() for name, _ in layer}
            merged = [item for item in merged if item[0].lower() not in names]
        merged += layer
    return merged


def _caller_headers(headers: Mapping[str, str]) -> Headers:
    """The caller's headers, without those that describe the connection to the sidecar."""
    end_to_end, control, noted = carry([field(name, value) for name, value in headers.items()])
    control.pop(_KEY_GENERATED.lower(), None)  # only the SDK knows whether it generated the key
    if b"host" in noted:  # the sidecar validates Host itself, to protect against DNS rebinding
        control[b"meshq-host"] = noted[b"host"]
    return [*(item for item in end_to_end if item[0].lower() != b"host"), *control.items()]


def compose(
    body: Any,
    *,
    key: str | None = None,
    deadline: Moment | None = None,
    priority: Priority | None = None,
    headers: Mapping[str, str] | None = None,
    content_type: str | None = None,
) -> tuple[Headers, bytes | None]:
    given = _caller_headers(headers) if headers else []
    encoded = encode(body, content_type or encoding_type(body, header(given, b"content-type")))
    found: Headers = []
    if encoded.content_type and (content_type or header(given, b"content-type") is None):
        found.append(field("Content-Type", encoded.content_type))
    if key is not None:
        found.append(field("Meshq-Key", key))
        if not 0 < len(key) <= MAX_KEY:
            raise ValueError(f"an ordering key has 1 to {MAX_KEY} characters")
    if priority is not None:
        found.append(field("Meshq-Priority", priority))
    if deadline is not None:
        found.append((b"Meshq-Deadline", b"%d" % (unix_time(deadline) * 1000)))
    return merge_headers(given, found), encoded.body


def duration(given: Seconds) -> bytes:
    """A duration as the value of a field. Raises ValueError.

    >>> duration(2.5)
    b'2500ms'
    """
    return b"%dms" % round(seconds(given) * 1000)


def segment(text: str) -> bytes:
    """One segment of a path: `orders@>=2.1,<3`. The sidecar checks whether it is an address."""
    return quote(text, safe="@^~,=.-").encode()


def checked(request: HttpRequest) -> HttpRequest:
    """Returns the request. Raises MeshError `too-large` if the body exceeds MAX_BODY, ValueError if the header fields
    exceed their limits."""
    if request.body is not None and len(request.body) > MAX_BODY:
        detail = f"the body is over {MAX_BODY} bytes, more than any sidecar accepts"
        raise mesh_error(Code.TOO_LARGE, detail)
    size = sum(len(name) + len(value) for name, value in request.headers)
    if size > MAX_FIELDS_BYTES or len(request.headers) > MAX_FIELDS:
        raise ValueError(f"more than {MAX_FIELDS} header fields, or {MAX_FIELDS_BYTES} bytes of them")
    return request


class SidecarRequests:
    """The requests of one Mesh. `token` is the sidecar's MESHQ_API_TOKEN, or ""."""

    def __init__(self, token: str) -> None:
        self._always: Headers = [field("Meshq-Token", token)] if token else []

    def to_service(
        self,
        address: str,
        operation: str,
        params: Mapping[str, object] | None,
        given: Headers,
        body: bytes | None,
        idempotency_key: str | None,
        retry: Retry | None,
        *,
        waited: bool,
    ) -> tuple[HttpRequest, str]:
        """The request, and the key that it inherits from the running handler's message, or ""."""
        method, path = parse(operation)
        if params is not None or "{" in path:
            path = with_params(path, params or {})
        nested = ""
        if _needs_key(given, idempotency_key) and method not in SAFE_METHODS:
            nested, idempotency_key = _key(f"{address} {method} {path}", body, retry)
            if idempotency_key:
                given.append((_KEY_GENERATED, b"1"))
        given = _with_key(given, idempotency_key)
        target = b"/v1/call/" + segment(address) + path.encode()
        return self.to_sidecar(method, target, given, body, waited=waited), nested

    def event(
        self, event: str, given: Headers, body: bytes | None, idempotency_key: str | None, retry: Retry | None
    ) -> HttpRequest:
        if _needs_key(given, idempotency_key):
            _, idempotency_key = _key(f"publish {event}", body, retry)
        return self.to_sidecar("POST", b"/v1/publish/" + segment(event), _with_key(given, idempotency_key), body)

    def to_sidecar(
        self, method: str, target: bytes, given: Headers, body: bytes | None, *, waited: bool = False
    ) -> HttpRequest:
        """`waited`: the caller waits for the answer, so the call inherits the running handler's deadline. Raises
        MeshError `too-large`, ValueError."""
        handled = current()
        inherited = [] if handled is None else handled.nested.fields(waited=waited)
        defaults = merge_headers(inherited, tracing.current_span())
        if defaults and header(given, b"traceparent") is not None:  # a tracestate belongs to its own traceparent
            defaults = [item for item in defaults if item[0] != b"tracestate"]
        return checked(HttpRequest(method.encode(), target, merge_headers(self._always + defaults, given), body))


def _needs_key(headers: Headers, idempotency_key: str | None) -> bool:
    return idempotency_key is None and header(headers, b"idempotency-key") is None


def _with_key(headers: Headers, idempotency_key: str | None) -> Headers:
    """Set the Idempotency-Key header. An empty key removes it, and None leaves it unchanged."""
    if idempotency_key is None:
        return headers
    others = [item for item in headers if item[0].lower() != b"idempotency-key"]
    return [*others, field("Idempotency-Key", idempotency_key)] if idempotency_key else others


def _key(what: str, body: bytes | None, retry: Retry | None) -> tuple[str, str]:
    """The key that a call inherits from the running handler's message, and the key to send. A call with `retry` that
    inherits none sends a random key. "": no key."""
    handled = current()
    nested = "" if handled is None else handled.nested.key(what, body)
    return nested, nested or ("" if retry is None else os.urandom(16).hex())
