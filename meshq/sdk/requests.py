"""An app's calls and events as requests to its sidecar. Malformed ones are refused here: a malformed frame would end
the link, and with it every other request on it.
"""

import os
from collections.abc import Mapping
from typing import Any, Literal, TypedDict
from urllib.parse import quote

from meshq.core.errors import Code
from meshq.core.http import (
    IDEMPOTENT_METHODS,
    Headers,
    HttpRequest,
    are_valid_header_names,
    get_header,
    has_control_chars,
    split_headers,
)
from meshq.core.protocol.message import MAX_HTTP_HEADERS, MAX_ORDERING_KEY_LENGTH
from meshq.sdk import tracing
from meshq.sdk.bodies import MAX_BODY_BYTES, encode, select_content_type
from meshq.sdk.errors import mesh_error
from meshq.sdk.operation import apply_params, parse_operation
from meshq.sdk.propagation import get_current_context
from meshq.sdk.retry import Retry
from meshq.sdk.times import Seconds, Timestamp, to_seconds, to_unix_time

MAX_HEADER_BYTES = 64 * 1024
"""A sidecar's limit over HTTP."""
_KEY_GENERATED_HEADER = b"Meshq-Idempotency-Generated"
Priority = Literal["low", "normal", "high"]


class Options(TypedDict, total=False):
    """The options of every call and event."""

    key: str | None
    """Ordering key: messages with the same key are handled one after the other, if the service or the subscription is
    ordered."""
    deadline: Timestamp | None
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


def encode_header(name: str, value: str) -> tuple[bytes, bytes]:
    """One header field, in UTF-8. Raises ValueError for an invalid name or value.

    >>> encode_header("X-User", "Zoë")
    (b'X-User', b'Zo\\xc3\\xab')
    """
    if not isinstance(value, str):
        raise TypeError(f"{name}: {value!r} is not text: write str(...)")
    if not are_valid_header_names([name.encode()]):
        raise ValueError(f"{name!r} cannot be the name of a header field")
    if has_control_chars(value.encode()):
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


def _filter_caller_headers(headers: Mapping[str, str]) -> Headers:
    """The caller's headers, without those that describe the connection to the sidecar."""
    end_to_end, control, inspected = split_headers([encode_header(name, value) for name, value in headers.items()])
    control.pop(_KEY_GENERATED_HEADER.lower(), None)  # only the SDK knows whether it generated the key
    if b"host" in inspected:  # the sidecar validates Host itself, to protect against DNS rebinding
        control[b"meshq-host"] = inspected[b"host"]
    return [*(item for item in end_to_end if item[0].lower() != b"host"), *control.items()]


def build_headers_and_body(
    body: Any,
    *,
    key: str | None = None,
    deadline: Timestamp | None = None,
    priority: Priority | None = None,
    headers: Mapping[str, str] | None = None,
    content_type: str | None = None,
) -> tuple[Headers, bytes | None]:
    caller_headers = _filter_caller_headers(headers) if headers else []
    encoded = encode(body, content_type or select_content_type(body, get_header(caller_headers, b"content-type")))
    option_headers: Headers = []
    if encoded.content_type and (content_type or get_header(caller_headers, b"content-type") is None):
        option_headers.append(encode_header("Content-Type", encoded.content_type))
    if key is not None:
        option_headers.append(encode_header("Meshq-Key", key))
        if not 0 < len(key) <= MAX_ORDERING_KEY_LENGTH:
            raise ValueError(f"an ordering key has 1 to {MAX_ORDERING_KEY_LENGTH} characters")
    if priority is not None:
        option_headers.append(encode_header("Meshq-Priority", priority))
    if deadline is not None:
        option_headers.append((b"Meshq-Deadline", b"%d" % (to_unix_time(deadline) * 1000)))
    return merge_headers(caller_headers, option_headers), encoded.body


def format_duration_header(duration: Seconds) -> bytes:
    """A duration as the value of a field. Raises ValueError.

    >>> format_duration_header(2.5)
    b'2500ms'
    """
    return b"%dms" % round(to_seconds(duration) * 1000)


def quote_segment(text: str) -> bytes:
    """One segment of a path: `orders@>=2.1,<3`. The sidecar checks whether it is an address."""
    return quote(text, safe="@^~,=.-").encode()


def check_size_limits(request: HttpRequest) -> HttpRequest:
    """Returns the request. Raises MeshError `too-large` if the body exceeds MAX_BODY_BYTES, ValueError if the header fields
    exceed their limits."""
    if request.body is not None and len(request.body) > MAX_BODY_BYTES:
        detail = f"the body is over {MAX_BODY_BYTES} bytes, more than any sidecar accepts"
        raise mesh_error(Code.TOO_LARGE, detail)
    size = sum(len(name) + len(value) for name, value in request.headers)
    if size > MAX_HEADER_BYTES or len(request.headers) > MAX_HTTP_HEADERS:
        raise ValueError(f"more than {MAX_HTTP_HEADERS} header fields, or {MAX_HEADER_BYTES} bytes of them")
    return request


class SidecarRequestBuilder:
    """The requests of one Mesh. `token` is the sidecar's MESHQ_API_TOKEN, or ""."""

    def __init__(self, token: str) -> None:
        self._auth_headers: Headers = [encode_header("Meshq-Token", token)] if token else []

    def build_call(
        self,
        address: str,
        operation: str,
        params: Mapping[str, object] | None,
        headers: Headers,
        body: bytes | None,
        idempotency_key: str | None,
        retry: Retry | None,
        *,
        request_reply: bool,
    ) -> tuple[HttpRequest, str]:
        """The request, and the key that it inherits from the running handler's message, or ""."""
        method, path = parse_operation(operation)
        if params is not None or "{" in path:
            path = apply_params(path, params or {})
        inherited_key = ""
        if _needs_key(headers, idempotency_key) and method not in IDEMPOTENT_METHODS:
            inherited_key, idempotency_key = _generate_key(f"{address} {method} {path}", body, retry)
            if idempotency_key:
                headers.append((_KEY_GENERATED_HEADER, b"1"))
        headers = _with_key(headers, idempotency_key)
        target = b"/v1/call/" + quote_segment(address) + path.encode()
        return self.build_request(method, target, headers, body, request_reply=request_reply), inherited_key

    def build_event(
        self, event: str, headers: Headers, body: bytes | None, idempotency_key: str | None, retry: Retry | None
    ) -> HttpRequest:
        if _needs_key(headers, idempotency_key):
            _, idempotency_key = _generate_key(f"publish {event}", body, retry)
        return self.build_request(
            "POST", b"/v1/publish/" + quote_segment(event), _with_key(headers, idempotency_key), body
        )

    def build_request(
        self, method: str, target: bytes, headers: Headers, body: bytes | None, *, request_reply: bool = False
    ) -> HttpRequest:
        """`request_reply`: the caller waits for the answer, so the call inherits the running handler's deadline. Raises
        MeshError `too-large`, ValueError."""
        context = get_current_context()
        inherited = [] if context is None else context.nested.get_inherited_headers(request_reply=request_reply)
        defaults = merge_headers(inherited, tracing.get_trace_headers())
        if defaults and get_header(headers, b"traceparent") is not None:  # a tracestate belongs to its own traceparent
            defaults = [item for item in defaults if item[0] != b"tracestate"]
        return check_size_limits(
            HttpRequest(method.encode(), target, merge_headers(self._auth_headers + defaults, headers), body)
        )


def _needs_key(headers: Headers, idempotency_key: str | None) -> bool:
    return idempotency_key is None and get_header(headers, b"idempotency-key") is None


def _with_key(headers: Headers, idempotency_key: str | None) -> Headers:
    """Set the Idempotency-Key header. An empty key removes it, and None leaves it unchanged."""
    if idempotency_key is None:
        return headers
    other_headers = [item for item in headers if item[0].lower() != b"idempotency-key"]
    return [*other_headers, encode_header("Idempotency-Key", idempotency_key)] if idempotency_key else other_headers


def _generate_key(call_description: str, body: bytes | None, retry: Retry | None) -> tuple[str, str]:
    """The key that a call inherits from the running handler's message, and the key to send. A call with `retry` that
    inherits none sends a random key. "": no key."""
    context = get_current_context()
    inherited_key = "" if context is None else context.nested.derive_key(call_description, body)
    return inherited_key, inherited_key or ("" if retry is None else os.urandom(16).hex())
