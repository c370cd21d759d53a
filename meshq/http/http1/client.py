"""An HTTP/1.1 client that calls the local app over keep-alive connections.

The client is callback-based; only opening a connection needs a task.

Failures are classified by whether the request is safe to retry:

- A request that was never sent fails with CONNECTION_REFUSED, and another instance can handle it.
- If no response arrives on a new connection, the outcome is unknown: CONNECTION_BROKEN or TIMEOUT.
- If the app closes a reused connection just as a request is written, it has probably not seen the request. Only
  idempotent methods are retried in this case, and only once. It is rare, because the client closes idle connections
  sooner than apps do. A request with a stream cannot be sent twice, so it always gets a new connection.

A busy app can also close a connection long after a request was written to it. When CPU-bound work has blocked its event
loop, Node.js runs its expired idle timers before it reads. It announces these timers with `Keep-Alive: timeout`. While
such an app has a request in flight, the client therefore replaces an idle connection instead of reusing it, unless
requests are too frequent for that (see `MAX_REPLACEMENTS_PER_SECOND`).

Requests are sent together in the next event-loop iteration: the first write, which makes the kernel schedule the app,
costs more than the rest of a request, while further writes are much cheaper. Response callbacks are batched too,
because code that runs for many messages in a row stays in the CPU caches, and a socket read in between would evict it.

A response is normally buffered and passed to the callback whole. If the request accepts a stream and the response is
large or slow, the callback instead runs early, with a `BodyStream` that the connection keeps filling.

The client also detects how many connections the app serves concurrently, so that the sidecar can limit its deliveries.
If the app keeps responding on some connections while a new one stays in its listen backlog, the number of accepted
connections becomes `Client.app_connection_limit`. A timer then tests higher limits until the limit can be lifted.
"""

import asyncio
import math
import re
import threading
from collections.abc import Callable
from itertools import takewhile
from typing import cast

import msgspec

from meshq.core.http.messages import (
    FailureKind,
    Headers,
    HttpRequest,
    HttpResponse,
    RequestFailure,
    are_valid_headers,
    get_header,
    is_valid_method,
    is_valid_target,
)
from meshq.core.http.streams import STREAM_DELAY_SECONDS
from meshq.core.traffic.memory_budget import (
    LARGE_BODY_BYTES,
    LOW_MEMORY_BUFFER_BYTES,
    MemoryBudget,
    MemoryReservation,
    MemoryShare,
)
from meshq.http.address import Connect, HttpAddress
from meshq.http.http1.request_writer import RequestStreamWriter, encode_stream_headers, restore_signed_framing
from meshq.http.http1.response_reader import ResponseReader
from meshq.http.sockets import get_read_buffer, half_close, is_accepted, is_reset, read_data_after_reset, send_quick_ack
from meshq.runtime.tasks import BackgroundTasks, noop

_IDEMPOTENT_METHODS = frozenset({b"GET", b"HEAD", b"PUT", b"DELETE", b"OPTIONS", b"TRACE"})
CONNECT_TIMEOUT_SECONDS = 5.0
"""Timeout for connecting to the app, which either accepts immediately or has a full listen backlog."""
ACCEPT_CHECK_DELAY_SECONDS = 0.1
"""How long to wait for a response before checking whether the app has accepted a new connection.

A single-threaded server serves one connection until it closes, while other connections wait in its listen backlog. For
such an app, the client switches to short keep-alive mode, in which it reuses a connection for at most this long.
"""
_ACCEPT_POLL_SECONDS = 0.002
SHORT_KEEPALIVE_MODE_SECONDS = 60.0
"""How long the client shortens keep-alive after its own connections have kept another in the app's listen backlog."""
MIN_LIMIT_INCREASE_DELAY_SECONDS = 0.2
"""Start of the backoff between attempts to raise `Client.app_connection_limit`."""
MAX_LIMIT_INCREASE_DELAY_SECONDS = 5.0
MAX_REPLACEMENTS_PER_SECOND = 100
"""The rate and burst size of the token bucket for replacing idle connections to a busy app.

A closed connection holds its port for 60 s (TIME_WAIT), so this rate uses 6,000 of Linux's 28,232 ephemeral ports.
"""
_MAX_COALESCED_BODY_BYTES = 64 * 1024
"""Bodies up to this size are concatenated with the head, which is cheaper than writing two buffers."""
_LARGE_BODY_BYTES = 64 * 1024
"""The connection is not reused after a request body of this size or more.

If an app responds without reading the body, its server reliably drains only smaller bodies. gunicorn closes the
connection instead, even though its response indicates keep-alive.
"""

_CONNECTION_AUTH_SCHEMES = (b"ntlm", b"negotiate")
"""HTTP authentication schemes that apply to the whole connection, not to one request (RFC 4559 section 6)."""
_QUOTED_STRING_PATTERN = re.compile(rb'"(?:[^"\\]|\\.)*"?')
_AUTH_CHALLENGE_HEADERS = (b"www-authenticate", b"proxy-authenticate")

ResponseCallback = Callable[[HttpResponse | RequestFailure], None]


class _PendingRequest(msgspec.Struct, kw_only=True, eq=False):
    """The state of one request, from `Client.request` until its response ends.

    Two fields show its stage:

    - Queued or connecting: `on_done` is set, and `connection` is None.
    - Sent: both are set.
    - Streaming its response: `on_done` is None, and `connection` is set.
    """

    client: Client
    request: HttpRequest
    encoded_head: bytes
    on_done: ResponseCallback | None
    """The completion callback, or None once it has been called."""
    has_large_body: bool
    """Whether the body is so large that the app may close the connection rather than drain it."""
    uses_connection_auth: bool
    """Whether the request uses NTLM or Negotiate, which authenticate the whole connection."""
    timeout: float
    """The time allowed without a response or stream activity, in seconds."""
    last_stream_activity_at: float | None = None
    """The event loop's time at which a stream last moved data, or None if none has since the timer was set."""
    connection: _ClientConnection | None = None
    send_count: int = 0
    """How many times the request has been sent."""
    timeout_timer: asyncio.TimerHandle | None = None
    cancellation: RequestFailure | None = None
    """Set when the request is cancelled. It replaces whatever outcome follows."""
    is_overdue: bool = False
    """Whether the request has timed out and half-closed its connection (see `HttpRequest.on_overdue`)."""

    def detach(self) -> None:
        """Stop the timeout timer and unlink the connection, so that a timeout or cancellation cannot close it."""
        if self.timeout_timer is not None:
            self.timeout_timer.cancel()
        self.timeout_timer = None
        self.connection = None

    def finish(self, outcome: HttpResponse | RequestFailure) -> None:
        on_done = self.on_done
        self.on_done = None
        if on_done is None:
            return
        if self.timeout_timer is not None:
            self.detach()
        if self.cancellation is not None:
            outcome = self.cancellation
        if self.send_count and isinstance(outcome, RequestFailure):
            failure_kind = outcome.kind
            if failure_kind is FailureKind.CONNECTION_REFUSED:  # the app may have seen an earlier attempt
                failure_kind = FailureKind.CONNECTION_BROKEN
            outcome = outcome._replace(kind=failure_kind, possible_start_count=self.send_count)
        on_done(outcome)
        stream = self.request.stream
        if stream is None:
            return
        if isinstance(outcome, RequestFailure):
            if stream.is_started:  # otherwise the caller can still send it elsewhere
                stream.cancel()
        elif outcome.stream is None:
            stream.cancel()

    def on_stream_closed(self) -> None:
        """Cancel the rest of the request's stream, because the streamed response has ended."""
        self.detach()
        if self.request.stream is not None:
            self.request.stream.cancel()

    def fail(self, failure_kind: FailureKind, detail: str) -> None:
        self.finish(RequestFailure(failure_kind, detail))

    def cancel(self, detail: str = "the caller cancelled the request") -> None:
        if self.on_done is None or self.cancellation is not None:
            return
        self.cancellation = RequestFailure(FailureKind.CANCELLED, detail)
        connection = self.connection
        if connection is not None and self.client.awaits_cancelled and not connection.reader.headers_complete:
            connection.stop_sending()
        else:
            self._abandon(self.cancellation)

    def on_timeout(self) -> None:
        """Set the timer again if a stream or the caller grants more time, or else time out the request's current stage."""
        if self.on_done is not None and self.is_overdue:
            self._abandon(RequestFailure(FailureKind.TIMEOUT, "the app did not stop in time"))
        elif self.on_done is not None and self.request.stream is not None and self.request.stream.is_starved:
            # The app is waiting for more of the request body, so the delay is not its fault.
            self.timeout_timer = asyncio.get_running_loop().call_later(self.timeout, self.on_timeout)
        elif self.last_stream_activity_at is not None:
            self.restart_timeout_from_activity()
        elif self.request.extend_timeout is not None and (seconds := self.request.extend_timeout()):
            self.timeout_timer = asyncio.get_running_loop().call_later(seconds, self.on_timeout)
        elif self.connection is None:
            self._abandon(
                RequestFailure(FailureKind.CONNECTION_REFUSED, "the app did not accept the connection in time")
            )
        elif self.on_done is None:  # the streamed response is idle
            self.connection.abort(f"no data moved for {self.timeout:g} s")
        elif self.request.on_overdue is not None and self.cancellation is None:
            self.is_overdue = True
            self.timeout_timer = asyncio.get_running_loop().call_later(self.request.on_overdue(), self.on_timeout)
            self.connection.stop_sending()
        elif self.connection.reader.headers_complete and self.request.accepts_stream:
            self.connection.advance_response_stream()
        elif self.connection.reader.headers_complete:
            self._abandon(RequestFailure(FailureKind.TIMEOUT, "the app did not finish its response in time"))
        else:
            self._abandon(RequestFailure(FailureKind.TIMEOUT, "the app did not respond in time"))

    def restart_timeout_from_activity(self) -> None:
        assert self.last_stream_activity_at is not None
        deadline = self.last_stream_activity_at + self.timeout
        self.last_stream_activity_at = None
        self.timeout_timer = asyncio.get_running_loop().call_at(deadline, self.on_timeout)

    def _abandon(self, outcome: RequestFailure) -> None:
        """Fail the request and close its connection, so that a late response is not matched to the next request."""
        if self.on_done is None:
            return
        if self.connection is not None:
            self.connection.close()
        else:
            self.client.cancel_connect(self)
        self.finish(outcome)


class _ClientConnection(asyncio.BufferedProtocol):
    """A connection to the app that carries one request at a time."""

    def __init__(self, client: Client, max_response_bytes: int, max_header_bytes: int) -> None:
        self.reader = ResponseReader(max_response_bytes, max_header_bytes)
        self.idle_deadline = 0.0
        self._client = client
        self._transport: asyncio.Transport = cast(asyncio.Transport, None)
        self._pending_request: _PendingRequest | None = None
        self.is_reused = False
        """Whether the connection has already carried a response."""
        self._get_loop_time = asyncio.get_running_loop().time
        self.connected_at = self._get_loop_time()
        self.progress_count_at_connect = client.progress_count
        self._is_accepted: bool | None = None
        self._has_interrupted_response = False
        """Whether the app was asked to stop after its headers, so that an EOF does not prove a complete body."""
        self._stream_writer: RequestStreamWriter | None = None
        self._stream_delay_timer: asyncio.TimerHandle | None = None
        self._read_buffer = get_read_buffer(threading.get_ident())
        self._reservation = MemoryReservation(client.memory, size=0)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    @property
    def is_accepted(self) -> bool | None:
        """Whether the app has accepted the connection; None if that is unknown."""
        if not self._is_accepted:
            self._is_accepted = (
                self.is_reused or self.reader.has_started or is_accepted(self._transport.get_extra_info("socket"))
            )
        return self._is_accepted

    async def wait_until_accepted(self) -> None:
        """Wait until the app accepts the connection, for at most `ACCEPT_CHECK_DELAY_SECONDS`.

        The wait is bounded because some servers accept a connection only after request data has arrived.
        """
        deadline = self._get_loop_time() + ACCEPT_CHECK_DELAY_SECONDS
        delay = _ACCEPT_POLL_SECONDS
        # poll: the kernel has no event for this
        while self.is_usable and not self.is_accepted and self._get_loop_time() < deadline:
            await asyncio.sleep(min(delay, deadline - self._get_loop_time() + _ACCEPT_POLL_SECONDS))
            delay *= 2

    def send(self, pending_request: _PendingRequest) -> None:
        self._pending_request = pending_request
        pending_request.connection = self
        pending_request.send_count += 1
        request = pending_request.request
        body = request.body
        stream = request.stream
        is_upgrade = stream is not None and stream.is_tunnel and request.accepts_stream
        self.reader.start_response(request.method, request.accepts_stream, is_upgrade)
        if not body or stream is not None:  # the head declares only the stream
            self._transport.write(pending_request.encoded_head)
        elif len(body) <= _MAX_COALESCED_BODY_BYTES:
            self._transport.write(pending_request.encoded_head + body)
        else:
            self._transport.writelines([pending_request.encoded_head, body])
        if stream is not None:
            self._stream_writer = RequestStreamWriter(
                stream, self._transport, self._record_stream_activity, self._on_request_body_broken
            )
            self._stream_writer.on_head_sent()

    def _on_request_body_broken(self, error: str) -> None:
        pending_request = self._pending_request
        detail = f"the request body is incomplete: {error}"
        if pending_request is not None and pending_request.on_done is not None:
            pending_request.cancel(detail)
        else:
            self.abort(detail)

    def stop_sending(self) -> None:
        """Half-close the connection. An app that watches for disconnects can stop its work; others still respond."""
        self._stop_stream_writer()
        self._has_interrupted_response = self.reader.headers_complete
        half_close(self._transport)

    def pause_writing(self) -> None:
        if self._stream_writer is not None:
            self._stream_writer.pause()
            self._update_reservation()

    def resume_writing(self) -> None:
        if self._stream_writer is not None:
            self._stream_writer.resume()
            self._update_reservation()

    def _update_reservation(self) -> None:
        """Charge the incomplete response and the unsent part of the request's stream to the budget."""
        unsent_bytes = 0 if self._stream_writer is None else self._transport.get_write_buffer_size()
        self._reservation.resize(0 if self._pending_request is None else self.reader.buffered_bytes + unsent_bytes)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._read_buffer[:LOW_MEMORY_BUFFER_BYTES] if self._client.memory.is_low else self._read_buffer

    def buffer_updated(self, nbytes: int) -> None:
        pending_request = self._pending_request
        reader = self.reader
        if pending_request is None:
            self.close()  # unsolicited data from the app
            return
        had_head = reader.headers_complete
        reader.feed(self._read_buffer[:nbytes].tobytes())
        if pending_request.cancellation is not None:
            if reader.headers_complete or reader.outcome is not None:
                self.abort(pending_request.cancellation.detail)
            return
        if reader.outcome is not None:
            self._finish_request()
            return
        send_quick_ack(self._transport)
        self._update_reservation()
        is_large = reader.min_body_bytes >= LARGE_BODY_BYTES
        if reader.stream is not None or (is_large and self._client.must_stream_early(pending_request.request)):
            self.advance_response_stream()
        elif reader.headers_complete and not had_head and _streams_slow_response(pending_request.request):
            if reader.is_event_stream:
                self.advance_response_stream()
            else:
                loop = asyncio.get_running_loop()
                self._stream_delay_timer = loop.call_later(STREAM_DELAY_SECONDS, self.advance_response_stream)
        if (writer := self._stream_writer) is not None:
            app_is_ready = reader.status == 101 or (reader.has_continue and not writer.is_tunnel)
            if app_is_ready:
                writer.start()

    def advance_response_stream(self) -> None:
        """Pass the response to its callback with a stream, and pause reading while that stream is full.

        This runs again after each read of a streamed response. Only the first call runs the callback.
        """
        pending_request = self._pending_request
        if pending_request is None:
            return
        response = self.reader.start_stream()
        assert response.stream is not None
        self._client.progress_count += 1
        self._client.last_progress_at = self._get_loop_time()
        self._record_stream_activity()
        if (on_done := pending_request.on_done) is not None:
            pending_request.detach()
            pending_request.on_done = None
            pending_request.connection = self
            idle_timeout = pending_request.request.idle_timeout or self._client.stream_idle_timeout
            if idle_timeout is not None:
                pending_request.timeout = idle_timeout
                pending_request.restart_timeout_from_activity()
            self._update_reservation()
            self._client.memory.charge(response.stream)
            response.stream.on_writable = self._resume_reading
            response.stream.on_cancel = lambda: self.abort("the response was cancelled")
            on_done(response)
        if not response.stream.is_writable and self.reader.outcome is None and self.is_usable:
            self._transport.pause_reading()

    def _resume_reading(self) -> None:
        if self.is_usable:
            self._transport.resume_reading()

    def _record_stream_activity(self) -> None:
        if self._pending_request is not None:
            self._pending_request.last_stream_activity_at = self._get_loop_time()

    def eof_received(self) -> None:
        if self._pending_request is None or not self.reader.has_started:
            return
        if is_reset(self._transport):
            self._on_broken(was_reset=True)
        elif self._has_interrupted_response:
            self._on_broken(was_reset=False)
        else:
            self.reader.on_eof()
            self._finish_request()

    def connection_lost(self, exc: Exception | None) -> None:
        self._client.on_connection_lost(self)
        if self._pending_request is not None:
            self._on_broken(was_reset=exc is not None)
        self.reader.take_outcome()  # drop any partial response

    def _on_broken(self, was_reset: bool) -> None:
        """Handle a connection lost during a request: recover an early response, retry if that is safe, or fail."""
        pending_request = self._pending_request
        assert pending_request is not None
        if pending_request.cancellation is not None:
            self.abort(pending_request.cancellation.detail)
            return
        if was_reset and pending_request.has_large_body:
            # Writing the body failed before the event loop had read the app's early response, so read it now.
            for data in read_data_after_reset(self._transport):
                self.reader.feed(data)
                if self.reader.outcome is not None:
                    break
            self.reader.on_reset()
            if self.reader.outcome is not None:
                self._finish_request()
                return
        may_be_unseen = self.is_reused and not (self.reader.has_started or pending_request.is_overdue)
        if may_be_unseen and pending_request.request.method in _IDEMPOTENT_METHODS:
            # Retry on a new connection. That connection is not `is_reused`, so there is at most one retry.
            self._pending_request = None
            pending_request.connection = None
            self._client.connect(pending_request)
            return
        reason = "reset the connection" if was_reset else "closed the connection"
        response_stage = "in the middle of its response" if self.reader.has_started else "without a response"
        self.abort(f"the app {reason} {response_stage}", FailureKind.CONNECTION_BROKEN)

    def _finish_request(self) -> None:
        stream = self.reader.stream
        if stream is not None:
            self.advance_response_stream()  # the head and the end may have arrived together
        pending_request = self._take_request()
        if pending_request is None:
            return  # the stream's reader has cancelled it
        trailers = () if stream is None else self.reader.trailers
        outcome = self.reader.take_outcome()
        assert outcome is not None
        unsent_bytes = self._transport.get_write_buffer_size()
        is_reusable = self.reader.is_reusable and not (
            pending_request.has_large_body
            or pending_request.is_overdue
            or pending_request.uses_connection_auth
            or _is_connection_auth_challenge(outcome)
        )
        now = self._get_loop_time()
        self._client.last_progress_at = now
        if is_reusable and not unsent_bytes and not self._transport.is_closing():
            self.is_reused = True
            self._client.return_to_pool(self, self.reader.keep_alive_timeout, now)
        else:
            self.close()
        if stream is None:
            self._client.schedule_completion(pending_request, outcome)
            return
        if isinstance(outcome, RequestFailure):
            stream.abort(outcome.detail)
        else:
            stream.end(trailers)
        pending_request.on_stream_closed()

    def _take_request(self) -> _PendingRequest | None:
        """Return the request in flight, if any, and stop working on it."""
        pending_request = self._pending_request
        self._pending_request = None
        self._stop_stream_writer()
        self._reservation.resize(size=0)
        if self._stream_delay_timer is not None:
            self._stream_delay_timer.cancel()
            self._stream_delay_timer = None
        return pending_request

    def _stop_stream_writer(self) -> None:
        if self._stream_writer is not None:
            self._stream_writer.stop()
            self._stream_writer = None

    @property
    def is_usable(self) -> bool:
        return not self._transport.is_closing()

    def close(self) -> None:
        """Close the connection and stop counting it toward the limit. A request in flight is aborted."""
        self._client.on_connection_closing(self)
        if self._take_request() is not None or self._transport.get_write_buffer_size():
            self._transport.abort()
        else:
            self._transport.close()

    def abort(self, detail: str, failure_kind: FailureKind = FailureKind.CANCELLED) -> None:
        """Close the connection, and fail its request or abort its streamed response."""
        pending_request = self._pending_request
        self.close()
        if pending_request is None:
            return
        if pending_request.on_done is not None:
            pending_request.fail(failure_kind, detail)
        elif self.reader.stream is not None:
            self.reader.stream.abort(detail)
            pending_request.on_stream_closed()


class Client:
    """Implementation of `interfaces.HttpClient` with a pool of keep-alive connections to one app.

    Args:
        host: The app's host. `LOCALHOST` tries both loopback addresses.
        port: The app's port.
        max_response: Maximum size of a buffered response body, in bytes. A larger one is streamed if the request
            accepts a stream, and otherwise fails with TOO_LARGE.
        max_header: Maximum size of a response's status line and headers, in bytes. A larger head fails with
            CONNECTION_BROKEN.
        max_connections: Maximum number of open connections. A request that needs another fails with CONNECTION_REFUSED.
        max_concurrency: How many requests the caller runs concurrently, not counting streamed responses. The default
            is `max_connections`. An `app_connection_limit` that leaves room for this many is lifted.
        stream_idle_timeout: How long a streamed response may go without data in either direction before it is aborted,
            in seconds. None means no limit.
        idle_timeout: How long an idle connection stays open, in seconds. Keep it below the idle timeouts of app servers
            (Node.js 5 s, gunicorn 2 s).
        sibling: Another client of the same app. Its idle connections are closed when one of this client's connections
            is stuck in the app's listen backlog.
        is_local: Whether the server is on this host. Only then is its listen backlog visible, and a new connection
            cheap enough to replace an idle one.
        awaits_cancelled: Whether cancelling a request only half-closes its connection. The request then ends when the
            app responds or closes its side, or when it times out. Otherwise the connection is aborted.
        memory: The share to which incomplete responses and the buffers of streams are charged. By default, the client
            has a budget of its own.
        connect: Opens the connections, if they are not ordinary ones to `host`.
    """

    def __init__(
        self,
        host: str,
        port: int,
        *,
        max_response: int,
        max_header: int = 64 * 1024,
        max_connections: int = 512,
        max_concurrency: int | None = None,
        stream_idle_timeout: float | None = None,
        idle_timeout: float = 1.0,
        sibling: Client | None = None,
        is_local: bool = True,
        awaits_cancelled: bool = False,
        memory: MemoryShare | None = None,
        connect: Connect | None = None,
    ) -> None:
        self.memory = memory or MemoryBudget().outbound
        self.awaits_cancelled = awaits_cancelled
        self._is_local = is_local
        self._port = port
        self._create_connection = connect or HttpAddress(host, port).connect
        self._max_response_bytes = max_response
        self._max_header_bytes = max_header
        self._max_connections = max_connections
        self._max_concurrency = max_concurrency or max_connections
        self.stream_idle_timeout = stream_idle_timeout
        self._idle_timeout = idle_timeout
        self._idle_connections: list[_ClientConnection] = []  # used as a stack (LIFO)
        self._replacement_tokens = 0.0
        self._replacement_tokens_updated_at = -math.inf
        self._open_connections: dict[_ClientConnection, None] = {}  # oldest first
        self._closing_connections: set[_ClientConnection] = set()
        """Connections that are closing. They no longer count towards the limit."""
        self._sibling_client = sibling
        self._short_keepalive_until = 0.0
        self._accepted_when_stuck = max_connections
        """How many connections the app had accepted when another was last stuck in its listen backlog."""
        self.last_progress_at = -math.inf
        """The event loop's time of the latest response or piece of a streamed response."""
        self.progress_count = 0
        """The number of responses and pieces of streamed responses received, which shows that the app is running."""
        self.app_connection_limit: int | None = None
        """The number of connections that the app serves concurrently, including streams; None if it shows no limit."""
        self.on_limit_change: Callable[[], None] = noop
        """Called when `app_connection_limit` changes."""
        self._was_app_limit_reached = False
        """Whether the connections in use have reached `app_connection_limit` since it was last raised."""
        self._limit_increase_delay = MIN_LIMIT_INCREASE_DELAY_SECONDS
        self._limit_increase_timer: asyncio.TimerHandle | None = None
        self._backlog_check_timer: asyncio.TimerHandle | None = None
        self._queued_requests: list[_PendingRequest] = []
        """The requests to send in the next event-loop iteration."""
        self._connecting_requests: set[_PendingRequest] = set()
        self._tasks = BackgroundTasks()
        self._idle_timer: asyncio.TimerHandle | None = None
        self._closed = False
        self._all_closed_event = asyncio.Event()

    def must_stream_early(self, request: HttpRequest) -> bool:
        """Return whether to stream an incomplete response now, because buffering it could pin too much memory."""
        # A response that its client does not read moves to the outbound share.
        return request.accepts_stream and (self.memory.is_low or self.memory.budget.outbound.is_low)

    def request(self, request: HttpRequest, timeout: float, on_done: ResponseCallback) -> Callable[[], None]:
        """Send a request; see `interfaces.HttpClient`. `on_done` is never called before this method returns."""
        loop = asyncio.get_running_loop()
        authorization = get_header(request.headers, b"authorization")
        if authorization is not None:
            request = restore_signed_framing(request, authorization)
        head = _encode_head(request)
        has_large_body = len(request.body or b"") >= _LARGE_BODY_BYTES or request.stream is not None
        has_connection_auth = authorization is not None and uses_connection_auth(request.headers)
        pending_request = _PendingRequest(
            client=self,
            request=request,
            encoded_head=head or b"",
            on_done=on_done,
            has_large_body=has_large_body,
            uses_connection_auth=has_connection_auth,
            timeout=timeout,
        )
        if head is None:
            loop.call_soon(
                pending_request.fail,
                FailureKind.CONNECTION_BROKEN,
                "the request's method, target or headers are not valid HTTP",
            )
            return pending_request.cancel
        pending_request.timeout_timer = loop.call_later(timeout, pending_request.on_timeout)
        if not self._queued_requests:
            loop.call_soon(self._send_queued_requests, loop)
        self._queued_requests.append(pending_request)
        return pending_request.cancel

    def schedule_completion(self, pending_request: _PendingRequest, outcome: HttpResponse | RequestFailure) -> None:
        """Schedule the request's callback for the next event-loop iteration, and detach it from its connection."""
        self.progress_count += 1
        pending_request.detach()
        asyncio.get_running_loop().call_soon(pending_request.finish, outcome)

    def _send_queued_requests(self, loop: asyncio.AbstractEventLoop) -> None:
        queued_requests = self._queued_requests
        self._queued_requests = []
        for pending_request in queued_requests:
            if pending_request.on_done is not None:
                self._send(pending_request, loop)

    def _send(self, pending_request: _PendingRequest, loop: asyncio.AbstractEventLoop) -> None:
        now = loop.time()
        connection = self._pop_idle_connection(now)
        has_stream = pending_request.request.stream is not None
        if connection is not None and (has_stream or self._should_replace(connection, now)):
            connection.close()  # the new connection replaces it, so that it cannot block a single-threaded app
            connection = None
        if connection is not None:
            connection.send(pending_request)
        elif self._closed:
            loop.call_soon(pending_request.fail, FailureKind.CONNECTION_REFUSED, "the HTTP client is closed")
        elif len(self._open_connections) + len(self._connecting_requests) >= self._max_connections:
            loop.call_soon(
                pending_request.fail,
                FailureKind.CONNECTION_REFUSED,
                f"all {self._max_connections} connections to the app are in use",
            )
        else:
            self.connect(pending_request)
        if self.app_connection_limit is not None and self._busy_connection_count >= self.app_connection_limit:
            self._was_app_limit_reached = True

    def _should_replace(self, connection: _ClientConnection, now: float) -> bool:
        """Return whether to replace a connection from the pool, because a busy app could close it without reading.

        Any other request counts, however recent, because it can start to block the app at any time. Apps that announce
        no idle timeout are exempt: some have such a short listen backlog (`http.server`: 5) that new connections stall.
        """
        if connection.reader.keep_alive_timeout is None or not self._is_local or self._busy_connection_count == 1:
            return False
        tokens = self._replacement_tokens + (now - self._replacement_tokens_updated_at) * MAX_REPLACEMENTS_PER_SECOND
        self._replacement_tokens_updated_at = now
        if tokens < 1:
            self._replacement_tokens = 0.0  # so that an app under sustained load keeps all its connections
            return False
        self._replacement_tokens = min(tokens, MAX_REPLACEMENTS_PER_SECOND) - 1
        return True

    @property
    def _busy_connection_count(self) -> int:
        return len(self._open_connections) + len(self._connecting_requests) - len(self._idle_connections)

    async def close(self) -> None:
        """Cancel all requests, abort all streams and close every connection."""
        self._closed = True
        for pending_request in (*self._queued_requests, *self._connecting_requests):
            pending_request.cancel()
        for connection in list(self._open_connections):
            connection.abort("the HTTP client is closed")
        for timer in (self._idle_timer, self._limit_increase_timer, self._backlog_check_timer):
            if timer is not None:
                timer.cancel()
        await self._tasks.close()
        if self._open_connections or self._closing_connections:
            self._all_closed_event.clear()
            await self._all_closed_event.wait()

    def connect(self, pending_request: _PendingRequest) -> None:
        if self._closed:
            pending_request.fail(FailureKind.CANCELLED, "the HTTP client is closed")
            return
        self._connecting_requests.add(pending_request)
        self._tasks.start(self._connect_and_send(pending_request), "connect to the app")

    def cancel_connect(self, pending_request: _PendingRequest) -> None:
        """Stop counting a request toward the connection limit, because it ended while still connecting."""
        self._connecting_requests.discard(pending_request)

    async def _connect_and_send(self, pending_request: _PendingRequest) -> None:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
                _, connection = await self._create_connection(
                    lambda: _ClientConnection(self, self._max_response_bytes, self._max_header_bytes)
                )
            if connection.is_usable:
                self._open_connections[connection] = None
            if pending_request.send_count and self._is_local:
                # A crashing process closes its sockets one at a time, so its listening socket can still be open.
                # Sending the retry there would count as a second delivery and make the request look like the cause of
                # the crash.
                await connection.wait_until_accepted()
        except OSError as error:
            reason = error.strerror or error
            pending_request.fail(
                FailureKind.CONNECTION_REFUSED, f"cannot connect to the app on port {self._port}: {reason}"
            )
            return
        finally:
            self._connecting_requests.discard(pending_request)
        if not connection.is_usable:
            pending_request.fail(
                FailureKind.CONNECTION_REFUSED, "the app closed the connection immediately after it was opened"
            )
        elif pending_request.on_done is None:
            connection.close()  # the request has ended, and another may have taken its slot
        else:
            connection.send(pending_request)
            if self._backlog_check_timer is None and self._is_local:
                self._backlog_check_timer = asyncio.get_running_loop().call_later(
                    ACCEPT_CHECK_DELAY_SECONDS, self._check_listen_backlog, self.progress_count
                )

    def _check_listen_backlog(self, progress_count_when_scheduled: int) -> None:
        """Check whether a connection is stuck in the app's listen backlog, and make way for it if so.

        The backlog is a FIFO queue, so only the oldest unaccepted connection is checked. This takes one kernel query,
        regardless of how many connections are waiting.
        """
        loop = asyncio.get_running_loop()
        accepted_count = self.count_connections_before_backlog()
        if accepted_count > self._accepted_when_stuck:
            self._short_keepalive_until = 0.0  # the app was only slow to accept
        if accepted_count == len(self._open_connections):
            self._backlog_check_timer = None
            return
        oldest_unaccepted = list(self._open_connections)[accepted_count]
        count_at_connect = oldest_unaccepted.progress_count_at_connect
        remaining_seconds = oldest_unaccepted.connected_at + ACCEPT_CHECK_DELAY_SECONDS - loop.time()
        if remaining_seconds > _ACCEPT_POLL_SECONDS:
            self._backlog_check_timer = loop.call_later(remaining_seconds, self._check_listen_backlog, count_at_connect)
            return
        self._backlog_check_timer = loop.call_later(
            ACCEPT_CHECK_DELAY_SECONDS, self._check_listen_backlog, self.progress_count
        )
        # Distinguish a connection limit from a busy app: a busy app accepts all waiting connections right after its
        # current response, before it responds to later requests.
        app_limits_connections = (
            progress_count_when_scheduled > count_at_connect or self.progress_count > count_at_connect + 1
        )
        is_blocked = self.make_way(oldest_unaccepted.connected_at, accepted_count)
        if self.app_connection_limit is None and is_blocked and app_limits_connections and accepted_count:
            self._record_app_connection_limit(accepted_count)
        if (sibling := self._sibling_client) is not None:
            sibling.make_way(oldest_unaccepted.connected_at, sibling.count_connections_before_backlog())

    def count_connections_before_backlog(self) -> int:
        """Return how many connections are older than the first one that the app has not accepted."""
        return len(list(takewhile(lambda connection: connection.is_accepted, self._open_connections)))

    def make_way(self, stuck_since: float, accepted_count: int) -> bool:
        """Shorten keep-alive if this client's connections may be keeping another in the app's listen backlog.

        A paused app has a backlog too. But it sends no responses, closing connections does not help, and afterwards it
        accepts more connections than it had.

        Args:
            stuck_since: The event loop's time at which the stuck connection was opened.
            accepted_count: How many of this client's connections the app has accepted.

        Returns:
            Whether keep-alive was shortened.
        """
        previous_count = self._accepted_when_stuck
        self._accepted_when_stuck = max(1, accepted_count)  # every app accepts one
        if accepted_count > previous_count:
            return False
        # An earlier response may have been sent just before a pause.
        is_app_running = self.last_progress_at > stuck_since + ACCEPT_CHECK_DELAY_SECONDS / 2
        if is_app_running or self._idle_connections:
            self.close_idle_connections()
            return True
        has_made_way = self._short_keepalive_until - SHORT_KEEPALIVE_MODE_SECONDS > stuck_since
        if has_made_way and accepted_count < previous_count:  # closing connections has not helped
            self._short_keepalive_until = 0.0
        return False

    def close_idle_connections(self) -> None:
        """Close idle connections and temporarily shorten keep-alive, because an idle one may be blocking the app."""
        self._short_keepalive_until = asyncio.get_running_loop().time() + SHORT_KEEPALIVE_MODE_SECONDS
        idle_connections = self._idle_connections
        self._idle_connections = []
        for connection in idle_connections:
            connection.close()

    @property
    def _accepted_connection_count(self) -> int:
        return sum(connection.is_accepted is True for connection in self._open_connections)

    def _record_app_connection_limit(self, limit: int) -> None:
        """Record that the app serves only `limit` concurrent connections, and wait longer before trying more."""
        if limit:  # 0 means that the app is busy with another client's connection
            self._set_app_connection_limit(limit)
        self._limit_increase_delay = min(2 * self._limit_increase_delay, MAX_LIMIT_INCREASE_DELAY_SECONDS)
        self._schedule_limit_increase(self._limit_increase_delay)

    def _try_raising_connection_limit(self) -> None:
        """Double the limit if it was reached. If a connection is stuck in the backlog, measure it again instead."""
        assert self.app_connection_limit is not None
        connected_before = asyncio.get_running_loop().time() - ACCEPT_CHECK_DELAY_SECONDS / 4
        if any(
            connection.connected_at < connected_before and connection.is_accepted is False
            for connection in self._open_connections
        ):
            self._record_app_connection_limit(self._accepted_connection_count)
        elif self._was_app_limit_reached or self._busy_connection_count >= self.app_connection_limit:
            self._was_app_limit_reached = False
            self._set_app_connection_limit(2 * self.app_connection_limit)
            self._schedule_limit_increase(MIN_LIMIT_INCREASE_DELAY_SECONDS)
        else:
            self._set_app_connection_limit(self.app_connection_limit)  # lifts it if enough streams have ended
            self._schedule_limit_increase(self._limit_increase_delay)

    def _schedule_limit_increase(self, delay: float) -> None:
        if self.app_connection_limit is not None:
            self._limit_increase_timer = asyncio.get_running_loop().call_later(
                delay, self._try_raising_connection_limit
            )

    def _set_app_connection_limit(self, limit: int) -> None:
        """Set the limit, or lift it (None) if it allows as many connections as this client would use anyway."""
        stream_count = sum(connection.reader.stream is not None for connection in self._open_connections)
        if limit >= min(self._max_connections, stream_count + self._max_concurrency):
            self.app_connection_limit = None
            self._limit_increase_delay = MIN_LIMIT_INCREASE_DELAY_SECONDS
        else:
            self.app_connection_limit = limit
        self.on_limit_change()

    def on_connection_closing(self, connection: _ClientConnection) -> None:
        if connection in self._open_connections:
            del self._open_connections[connection]
            self._closing_connections.add(connection)

    def on_connection_lost(self, connection: _ClientConnection) -> None:
        self._open_connections.pop(connection, None)
        self._closing_connections.discard(connection)
        if connection in self._idle_connections:
            self._idle_connections.remove(connection)
        if not self._open_connections and not self._closing_connections:
            self._all_closed_event.set()

    def return_to_pool(self, connection: _ClientConnection, app_idle_timeout: float | None, now: float) -> None:
        """Pool an idle connection for the shorter of the client's and the app's keep-alive timeouts."""
        is_short_keepalive = now < self._short_keepalive_until
        if self._closed or (is_short_keepalive and now - connection.connected_at > ACCEPT_CHECK_DELAY_SECONDS):
            connection.close()
            return
        # Use only half of the app's idle timeout: its timer started earlier, and a request takes time to arrive.
        idle_timeout = self._idle_timeout if app_idle_timeout is None else min(self._idle_timeout, app_idle_timeout / 2)
        if is_short_keepalive:
            idle_timeout = min(idle_timeout, ACCEPT_CHECK_DELAY_SECONDS)
        connection.idle_deadline = now + idle_timeout
        self._idle_connections.append(connection)
        if self._idle_timer is None:
            self._close_expired_connections()

    def _pop_idle_connection(self, now: float) -> _ClientConnection | None:
        while self._idle_connections:
            connection = self._idle_connections.pop()
            if connection.idle_deadline > now and connection.is_usable:
                return connection
            connection.close()
        return None

    def _close_expired_connections(self) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        unexpired_connections = [connection for connection in self._idle_connections if connection.idle_deadline > now]
        for connection in self._idle_connections:
            if connection.idle_deadline <= now:
                connection.close()
        self._idle_connections = unexpired_connections
        next_expiry = min((connection.idle_deadline for connection in unexpired_connections), default=None)
        self._idle_timer = None if next_expiry is None else loop.call_at(next_expiry, self._close_expired_connections)


def _streams_slow_response(request: HttpRequest) -> bool:
    """An app may send a job's headers before doing its work, to which the request's timeout must still apply."""
    return request.accepts_stream and request.on_overdue is None


def _encode_head(request: HttpRequest) -> bytes | None:
    """Serialise the request line and headers. Return None if any part is not valid HTTP."""
    method = request.method
    target = request.target
    if not (is_valid_method(method) and is_valid_target(target, method) and are_valid_headers(request.headers)):
        return None
    if request.stream is not None:
        head_end = encode_stream_headers(request.stream) + b"\r\n"
    elif request.body is not None:
        head_end = b"Content-Length: %d\r\n\r\n" % len(request.body)
    else:
        head_end = b"\r\n"
    request_line = b"%b %b HTTP/1.1" % (method, target)
    header_lines = map(b": ".join, request.headers)
    return b"\r\n".join([request_line, *header_lines, head_end])


def uses_connection_auth(headers: Headers, name: bytes = b"authorization") -> bool:
    """Return whether the request uses NTLM or Negotiate, so that other callers must not reuse its connection."""
    credentials = get_header(headers, name)
    return credentials is not None and credentials.lstrip().lower().startswith(_CONNECTION_AUTH_SCHEMES)


def _is_connection_auth_challenge(outcome: HttpResponse | RequestFailure) -> bool:
    return (
        isinstance(outcome, HttpResponse) and outcome.status in (401, 407) and offers_connection_auth(outcome.headers)
    )


def offers_connection_auth(headers: Headers) -> bool:
    """Return whether a response has an NTLM or Negotiate challenge, or the final token of such a handshake."""
    challenges = b",".join([value for name, value in headers if name.lower() in _AUTH_CHALLENGE_HEADERS]).lower()
    # A parameter of another scheme, such as Bearer's `error_description`, may quote the client's header.
    items = _QUOTED_STRING_PATTERN.sub(b"", challenges).split(b",")
    return any(item.lstrip().startswith(_CONNECTION_AUTH_SCHEMES) for item in items)
