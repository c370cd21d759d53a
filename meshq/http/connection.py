"""The base class, interfaces and limits that the server's HTTP/1, HTTP/2 and ASGI connections share.

`Server` (server.py) and its connections know each other through these types:

- `ConnectionOwner` is the server as a connection sees it: limits, memory budget and timers.
- `ManagedConnection` is any accepted connection as the server sees it, even one that does not carry HTTP.
- `MeteredConnection` adds what the server needs to choose one to close when it runs out of connections or memory.
- `HttpConnection` adds the ways to shed only some of its requests.

The memory budget is a byte limit for the whole process, and a reservation is the part that one body holds.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import NamedTuple, Protocol

from meshq.core.errors import Code, Problem, ProblemError
from meshq.core.http.messages import IDEMPOTENT_METHODS, HttpRequest, HttpResponse
from meshq.core.http.streams import BodyStream, StreamUndecidedError
from meshq.core.traffic.memory_budget import MemoryBudget, MemoryReservation, count_large_body_bytes
from meshq.http.http1.request import CHUNKED, Limits, RequestHead
from meshq.interfaces import HttpHandler, RejectionFilter, StreamFilter, UpgradedConnection
from meshq.runtime.request_queue import RequestQueue
from meshq.runtime.tasks import noop

MIN_UPLOAD_RATE_UNDER_MEMORY_PRESSURE = 64 * 1024
"""Minimum upload rate for a large body while other requests are waiting for the memory that it has reserved.

A body can be slower if it still completes within `Limits.idle_timeout`. The rate applies only to untrusted clients: a
sidecar's own app delays only its own requests.
"""
TLS_WRITE_CHUNK_BYTES = 64 * 1024
"""Chunk size for writing large responses over TLS, and the high-water mark of the TLS transport."""
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
"""The HTTP/2 connection preface (RFC 9113 section 3.4). No HTTP/1 request starts like this."""
MAX_LINGERING_CLOSE_SECONDS = 30.0
LINGERING_CLOSE_IDLE_SECONDS = 5.0
"""A lingering close, which discards input after the last response, ends when the client is idle for this long.

It also ends after `MAX_LINGERING_CLOSE_SECONDS` in total. The two correspond to nginx's `lingering_timeout` and
`lingering_time`.
"""
SHUTDOWN_LINGER_SECONDS = 1.0
"""Maximum time to discard a client's input after its last response while the server is shutting down."""
FIRST_REQUEST_SECONDS = 60.0
"""How long an untrusted client's new connection may go without a request. It is nginx's `client_header_timeout`."""
ABANDONED_AFTER_SECONDS = 0.5
"""A request that has waited this long for the CPU is dropped if its client has closed the connection.

Before that, the client may have sent it without wanting a response.
"""
SLOW_REQUESTS_PROBLEM = Problem(Code.UNAVAILABLE, "too many slow requests are in progress: retry later")
HEADER_BYTES = 128
"""The overhead of one parsed header: a tuple and two bytes objects."""
CONNECTION_BYTES = 4 * 1024
"""The approximate size of an idle HTTP/1 connection's objects, including its transport."""


class MeteredConnection(ABC):
    """A connection that the server can weigh against the others, whether or not it carries HTTP."""

    __slots__ = ()

    @property
    @abstractmethod
    def is_evictable(self) -> bool:
        """Whether the connection can be closed to admit a new one: no request is being handled or uploaded."""

    def is_waiting_for_client(self, now: float) -> bool:
        """Return whether all that the connection does is wait for the rest of a request, or for a silent tunnel."""
        return False

    def count_unreserved_bytes(self) -> int:
        """Return the approximate memory that the connection holds without a `MemoryReservation`.

        A request that a handler has is not included, because the handler accounts for it.
        """
        return CONNECTION_BYTES

    def free_memory(self) -> None:
        """Free the `count_unreserved_bytes`, which ends the connection."""
        self.abort()

    @abstractmethod
    def abort(self) -> None: ...


def count_unreserved_request_bytes(request: HttpRequest) -> int:
    head_bytes = len(request.target) + sum([len(name) + len(value) + HEADER_BYTES for name, value in request.headers])
    return head_bytes + len(request.body or b"") - count_large_body_bytes(request.body)


class HttpConnection(asyncio.Protocol, MeteredConnection):
    """Base class of the server's client connections, for any HTTP version."""

    __slots__ = ()

    @abstractmethod
    def count_slow_request_bytes(self, now: float) -> int:
        """Return the bytes buffered for slowly arriving requests (see `Limits.max_slow_request_bytes`)."""

    @abstractmethod
    def reject_slow_requests(self) -> None:
        """Reject this connection's slowly arriving requests. Requests already at the handler still get responses."""

    def count_unread_response_bytes(self) -> int:
        """Return the memory held by the responses that the client has not read yet."""
        return 0

    def abort_unread_responses(self, excess_bytes: int) -> None:
        """Free `excess_bytes` of `count_unread_response_bytes`, or all of them."""
        self.abort()

    def fail_open_requests(self, problem: Problem) -> None:
        """Respond with `problem` wherever a response has not begun. The handlers see a disconnected client.

        A connection that cannot respond on a handler's behalf aborts instead.
        """
        self.abort()


class ManagedConnection(Protocol):
    """A connection whose limits the server enforces."""

    def reject_over_limit(self, limit: int) -> None:
        """Respond with 503, because the server has reached its limit of `limit` connections."""

    def check_timeouts(self, now: float) -> None: ...
    def drain(self) -> None:
        """Start a graceful shutdown: finish the requests in flight, and then close."""

    def abort(self) -> None: ...


class ConnectionOwner(Protocol):
    """The interface that a connection uses to access its server."""

    limits: Limits
    closing: bool
    """Whether the server is shutting down."""
    allows_keep_alive: bool
    """If False, HTTP/1 connections close after their next response."""

    memory: MemoryBudget
    request_queue: RequestQueue
    http2_factory: Http2Factory | None
    """Creates HTTP/2 connections. None if HTTP/2 is disabled."""

    def reserve_response(self, size: int) -> MemoryReservation:
        """Count response bytes that a client has not read yet."""

    def on_input_buffered(self, size: int) -> None:
        """Note that a connection has received `size` bytes that it may have to keep."""

    def now(self) -> float: ...
    def call_soon(self, callback: Callable[[], None]) -> None: ...
    def call_later(self, delay: float, callback: Callable[[], None]) -> None: ...
    def on_connection_made(self, connection: ManagedConnection, client: str) -> None: ...
    def on_connection_lost(self, connection: ManagedConnection | UpgradedConnection) -> None: ...
    def on_connection_upgraded(
        self, connection: ManagedConnection, upgraded_connection: UpgradedConnection
    ) -> None: ...


class Diversion(NamedTuple):
    """Lets another protocol take over an HTTP/1 connection at the start of a request.

    A sidecar that intercepts its app's connections uses this for requests that the mesh cannot carry (verbatim.py).
    """

    should_divert: Callable[[RequestHead | None], bool]
    """Receives each request's head, or None if the server would reject it."""
    create_protocol: Callable[[], UpgradedConnection]


class ClientContext(NamedTuple):
    """The request handler and identity assigned to a new connection."""

    handler: HttpHandler
    client_id: str = ""
    """Identifies the client across all its connections, so that the memory budget can limit each client's share."""
    idle_timeout: float | None = None
    """How long the connection stays open between requests, in seconds. None selects `Limits.idle_timeout`."""
    rejection_filter: RejectionFilter | None = None
    """Can change the error response with which the server itself rejects a request's body."""
    stream_filter: StreamFilter | None = None
    """Decides whether the handler takes a slowly arriving body as a stream. Without it, such a body is buffered."""
    waits_for_memory: bool = True
    """Whether the body of an idempotent request waits until it fits into memory, so that the call can be retried."""
    diversion: Diversion | None = None
    is_lenient: bool = False
    """Whether to accept harmless deviations from the HTTP grammar; see `RequestReader` and `parse_http2_headers`."""
    on_http1_close: Callable[[], None] = noop

    def must_wait_for_memory(self, head: RequestHead) -> bool:
        """Return whether a body that does not fit into memory waits, instead of being streamed like a slow one."""
        return self.waits_for_memory and head.method.decode("latin-1") in IDEMPOTENT_METHODS

    def offer_stream(self, head: RequestHead, retry_later: Callable[[], None]) -> BodyStream | None:
        """Return a stream for a body that arrives slowly, or None if the server must keep buffering it."""
        stream = BodyStream(None if head.body_length == CHUNKED else head.body_length)
        request = HttpRequest(head.method, head.target, head.headers, body=None, stream=stream)
        try:
            return stream if self.stream_filter is not None and self.stream_filter(request) else None
        except StreamUndecidedError:
            retry_later()
            return None
        except ProblemError:
            return None

    def filter_rejection(self, head: RequestHead | None, response: HttpResponse) -> HttpResponse:
        """Apply `rejection_filter`, unless the request was rejected before it had a valid head."""
        if head is None or self.rejection_filter is None:
            return response
        return self.rejection_filter(HttpRequest(head.method, head.target, head.headers, body=None), response)


Http2Factory = Callable[[ConnectionOwner, ClientContext], UpgradedConnection]
"""Creates the protocol that takes over a connection when the client starts HTTP/2 (`http2.Http2Connection`)."""


def get_min_body_rate(server: ConnectionOwner, reserved_bytes: int) -> float:
    """Return the minimum upload rate for a request body, in bytes per second.

    Args:
        server: The server that owns the connection.
        reserved_bytes: The size of the body for which memory is reserved.
    """
    limits = server.limits
    if limits.trusts_clients or not server.memory.requests.has_waiters:
        return limits.min_body_bytes_per_second
    rate_to_finish_in_time = reserved_bytes / limits.idle_timeout
    return max(limits.min_body_bytes_per_second, min(MIN_UPLOAD_RATE_UNDER_MEMORY_PRESSURE, rate_to_finish_in_time))
