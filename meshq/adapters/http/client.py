"""The HTTP/1.1 client that calls the local app over keep-alive connections. It is callback-based; only a new connection
needs a task.

The design turns on which requests may be retried. A request that never left is REFUSED, and another instance may get
it. If a new connection brings no answer, the outcome is unknown: BROKEN or TIMEOUT. If the app closed a reused
connection just as a request was written to it, the app has most likely not seen the request. That is not certain, so
only idempotent methods are retried, once. Idle connections are closed sooner than apps close them, so this is rare.

Requests are sent together in the next turn of the event loop. Waking the app with a write costs more than all the rest
of a request, and further writes to an app that is awake are much cheaper. Answers are handed on together too: code that
runs for many messages in a row stays in the processor's caches, which a read from a socket in between would spoil."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, cast

from meshq.adapters.http.response import ResponseReader
from meshq.adapters.http.sockets import is_accepted, read_remaining, send_quick_ack
from meshq.core.http import (
    FailureKind,
    Headers,
    HttpRequest,
    HttpResponse,
    RequestFailure,
    are_valid_header_names,
    get_header,
    has_control_chars,
    is_valid_method,
    is_valid_target,
)
from meshq.tasks import BackgroundTasks, noop

_IDEMPOTENT_METHODS = frozenset({b"GET", b"HEAD", b"PUT", b"DELETE", b"OPTIONS", b"TRACE"})
CONNECT_TIMEOUT_SECONDS = 5.0
"""An app on this machine accepts at once or, with a full backlog, not at all."""
BACKLOG_CHECK_SECONDS = 0.1
"""Seconds without an answer after which the client checks whether the app has accepted a new connection. A
single-threaded server serves one connection until it ends, and all others wait. If the app is such a server, no
connection is kept longer than this."""
_ACCEPT_POLL_SECONDS = 0.002
SHORT_KEEPALIVE_MODE_SECONDS = 60.0
"""Seconds for which the client keeps treating the app as such a server."""
MIN_LIMIT_PROBE_SECONDS, MAX_LIMIT_PROBE_SECONDS = 0.2, 5.0
"""Seconds until the client tries more connections than the app has served: initially, and after many failures."""
_MAX_COALESCED_BODY_BYTES = 64 * 1024
"""Bodies up to this size are joined to their head, which is cheaper than two buffers."""
_LARGE_BODY_BYTES = 64 * 1024
"""A server reliably drains a smaller body if its app answered without reading it. From this size on gunicorn closes the
connection, even though its response said keep-alive."""

_CONNECTION_AUTH_SCHEMES = (b"ntlm", b"negotiate")
"""These schemes authenticate the connection, not the request (RFC 4559 section 6)."""
_CHALLENGE_HEADERS = {401: b"www-authenticate", 407: b"proxy-authenticate"}

LOCALHOST = "localhost"
_LOOPBACK_ADDRESSES = ("127.0.0.1", "::1")
"""An app that listens on `localhost` has one of these addresses, or both (Node takes the first that the resolver
names)."""

ResponseCallback = Callable[[HttpResponse | RequestFailure], None]


class HttpAddress:
    """A server's address. LOCALHOST stands for both loopback addresses."""

    def __init__(self, host: str, port: int) -> None:
        self.port = port
        self._hosts = list(_LOOPBACK_ADDRESSES) if host == LOCALHOST else [host]
        """The host that accepted last comes first."""

    async def connect(self, protocol_factory: Callable[[], asyncio.Protocol]) -> tuple[asyncio.Transport, Any]:
        """Like loop.create_connection. Raises OSError."""
        loop, first_error = asyncio.get_running_loop(), None
        for host in self._hosts:
            try:
                connection = await loop.create_connection(protocol_factory, host, self.port)
            except OSError as error:
                first_error = first_error or error
            else:
                self._hosts = sorted(self._hosts, key=lambda other: other != host)
                return connection
        assert first_error is not None
        raise first_error


@dataclass(slots=True, eq=False)
class _PendingRequest:
    """One request, from `request` to `on_done`."""

    client: "Client"
    request: HttpRequest
    head: bytes
    on_done: ResponseCallback | None
    """None once the call has an outcome."""
    has_large_body: bool
    """Whether the body is so large that the app may close the connection rather than drain it."""
    uses_connection_auth: bool
    """Whether the request authenticates its connection."""
    connection: "_ClientConnection | None" = None
    send_count: int = 0
    """The number of connections that carried the request."""
    timer: asyncio.TimerHandle | None = None

    def detach(self) -> None:
        """From now on neither a timeout nor a cancellation closes the call's connection."""
        if self.timer is not None:
            self.timer.cancel()
        self.timer = self.connection = None

    def finish(self, outcome: HttpResponse | RequestFailure) -> None:
        on_done, self.on_done = self.on_done, None
        if on_done is None:
            return
        if self.timer is not None:
            self.detach()
        if self.send_count and isinstance(outcome, RequestFailure):
            failure = FailureKind.CONNECTION_BROKEN if outcome.kind is FailureKind.CONNECTION_REFUSED else outcome.kind
            outcome = outcome._replace(kind=failure, possible_starts=self.send_count)
        on_done(outcome)

    def fail(self, failure: FailureKind, detail: str) -> None:
        self.finish(RequestFailure(failure, detail))

    def cancel(self) -> None:
        self._abandon(RequestFailure(FailureKind.CANCELLED, "the caller gave up"))

    def expire(self) -> None:
        if self.connection is None:
            self._abandon(
                RequestFailure(FailureKind.CONNECTION_REFUSED, "the app did not accept the connection in time")
            )
        elif self.connection.reader.headers_complete:
            status = self.connection.reader.status
            self._abandon(RequestFailure(FailureKind.TOO_LARGE, "the app's response has no end", status))
        else:
            self._abandon(RequestFailure(FailureKind.TIMEOUT, "the app did not answer in time"))

    def _abandon(self, outcome: RequestFailure) -> None:
        """Also closes the connection. Otherwise a late response would be taken for the next request's."""
        if self.on_done is None:
            return
        if self.connection is not None:
            self.connection.close()
        else:
            self.client.cancel_connect(self)
        self.finish(outcome)


class _ClientConnection(asyncio.Protocol):
    """One connection to the app; it carries one call at a time."""

    def __init__(self, client: "Client", max_response: int, max_header: int) -> None:
        self.reader = ResponseReader(max_response, max_header)
        self.idle_until = 0.0
        self._client = client
        self._transport: asyncio.Transport = cast(asyncio.Transport, None)
        self._pending: _PendingRequest | None = None
        self.is_reused = False
        """The connection has already carried a response."""
        self._now = asyncio.get_running_loop().time
        self.connected_at = self._now()
        self.response_count_at_connect = client.response_count
        self._is_accepted: bool | None = None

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
        """Returns after TURN at the latest: some servers accept only when a request has come."""
        deadline, delay = self._now() + BACKLOG_CHECK_SECONDS, _ACCEPT_POLL_SECONDS
        while self.is_usable and not self.is_accepted and self._now() < deadline:  # the kernel gives no event
            await asyncio.sleep(min(delay, deadline - self._now() + _ACCEPT_POLL_SECONDS))
            delay *= 2

    def send(self, pending: _PendingRequest) -> None:
        self._pending = pending
        pending.connection = self
        pending.send_count += 1
        self.reader.start_response(pending.request.method)
        body = pending.request.body
        if not body:
            self._transport.write(pending.head)
        elif len(body) <= _MAX_COALESCED_BODY_BYTES:
            self._transport.write(pending.head + body)
        else:
            self._transport.writelines([pending.head, body])

    def data_received(self, data: bytes) -> None:
        if self._pending is None:
            self.close()  # the app sent something without a request
            return
        self.reader.feed(data)
        if self.reader.outcome is None:
            send_quick_ack(self._transport)
        else:
            self._finish()

    def eof_received(self) -> None:
        if self._pending is not None and self.reader.has_started:
            self.reader.on_eof()
            self._finish()

    def connection_lost(self, exc: Exception | None) -> None:
        self._client.on_connection_lost(self)
        if exc is not None and self._pending is not None and self._pending.has_large_body:
            # The write of the body failed before the event loop had read the app's early answer.
            for data in read_remaining(self._transport):
                self.reader.feed(data)
                if self.reader.outcome is not None:
                    break
            self.reader.on_reset()
            if self.reader.outcome is not None:
                self._finish()
                return
        self.reader.take_outcome()  # drop any partial response
        pending = self._pending
        if pending is None:
            return
        self._pending = None
        if self.is_reused and not self.reader.has_started and pending.request.method in _IDEMPOTENT_METHODS:
            # Only once: the new connection is not `is_reused`.
            pending.connection = None
            self._client.connect(pending)
            return
        reason = "broke the connection" if exc is not None else "closed the connection"
        state = "in the middle of its response" if self.reader.has_started else "without a response"
        pending.fail(FailureKind.CONNECTION_BROKEN, f"the app {reason} {state}")

    def _finish(self) -> None:
        pending, self._pending = self._pending, None
        outcome = self.reader.take_outcome()
        assert pending is not None
        assert outcome is not None
        unsent_bytes = self._transport.get_write_buffer_size()
        is_reusable = self.reader.is_reusable and not (
            pending.has_large_body or pending.uses_connection_auth or _is_connection_auth_challenge(outcome)
        )
        if is_reusable and not unsent_bytes and not self._transport.is_closing():
            self.is_reused = True
            self._client.return_to_pool(self, self.reader.idle_seconds, self._now())
        else:
            self.close()
        self._client.schedule_completion(pending, outcome)

    @property
    def is_usable(self) -> bool:
        return not self._transport.is_closing()

    def close(self) -> None:
        """Close the connection and free its slot. A running call is cut off, and so is a request body that the app did
        not wait for."""
        self._client.on_connection_closing(self)
        pending, self._pending = self._pending, None
        if pending is not None or self._transport.get_write_buffer_size():
            self._transport.abort()
        else:
            self._transport.close()

    def cancel(self) -> None:
        if self._pending is not None:
            self._pending.cancel()
        else:
            self.close()


class Client:
    """meshq.interfaces.HttpClient for the app at `host`:`port`.

    `max_response`: most bytes of a response body; if it is larger, the outcome is TOO_LARGE.
    `max_header`: most bytes of a response's status line and headers; if they are larger, the outcome is BROKEN.
    `max_connections`: most connections open at once; a request that needs one more is REFUSED.
    `idle_timeout`: seconds for which an unused connection is kept. Keep it below the idle timeouts of apps (Node 5 s,
    gunicorn 2 s).
    `sibling`: another client of the same app, whose idle connections are closed if this client's must wait."""

    def __init__(
        self,
        host: str,
        port: int,
        *,
        max_response: int,
        max_header: int = 64 * 1024,
        max_connections: int = 512,
        idle_timeout: float = 1.0,
        sibling: "Client | None" = None,
    ) -> None:
        self._address = HttpAddress(host, port)
        self._max_response = max_response
        self._max_header = max_header
        self._max_connections = max_connections
        self._idle_timeout = idle_timeout
        self._idle_connections: list[_ClientConnection] = []  # the last one in is the first one out
        self._open_connections: dict[_ClientConnection, None] = {}  # oldest first
        self._closing_connections: set[_ClientConnection] = set()
        """Connections that are closing. They no longer count towards the limit."""
        self._sibling = sibling
        self._short_keepalive_until = 0.0
        self.response_count = 0
        self.app_connection_limit: int | None = None
        """The number of connections that the app serves at once; None while it accepts them all."""
        self.on_limit_change: Callable[[], None] = noop
        """Called when `serves` changes."""
        self._is_limit_reached = False
        """All connections that the app serves were in use."""
        self._probe_backoff = MIN_LIMIT_PROBE_SECONDS
        self._probe_timer: asyncio.TimerHandle | None = None
        self._backlog_timer: asyncio.TimerHandle | None = None
        self._queued: list[_PendingRequest] = []
        """The calls to send in the next turn of the event loop."""
        self._connecting: set[_PendingRequest] = set()
        self._tasks = BackgroundTasks()
        self._idle_timer: asyncio.TimerHandle | None = None
        self._closed = False
        self._all_closed = asyncio.Event()

    def request(self, request: HttpRequest, timeout: float, on_done: ResponseCallback) -> Callable[[], None]:
        """See meshq.interfaces.HttpClient. `on_done` is never called before this method returns."""
        loop = asyncio.get_running_loop()
        head = _encode_head(request)
        has_large_body = len(request.body or b"") >= _LARGE_BODY_BYTES
        pending = _PendingRequest(
            self, request, head or b"", on_done, has_large_body, _uses_connection_auth(request.headers)
        )
        if head is None:
            loop.call_soon(
                pending.fail,
                FailureKind.CONNECTION_BROKEN,
                "the request has a target or a header that HTTP does not allow",
            )
            return pending.cancel
        pending.timer = loop.call_later(timeout, pending.expire)
        if not self._queued:
            loop.call_soon(self._send_queued, loop)
        self._queued.append(pending)
        return pending.cancel

    def schedule_completion(self, pending: _PendingRequest, outcome: HttpResponse | RequestFailure) -> None:
        """Finish the call in the next turn. Its connection may carry another call by then."""
        self.response_count += 1
        pending.detach()
        asyncio.get_running_loop().call_soon(pending.finish, outcome)

    def _send_queued(self, loop: asyncio.AbstractEventLoop) -> None:
        queued, self._queued = self._queued, []
        for pending in queued:
            if pending.on_done is not None:
                self._send(pending, loop)

    def _send(self, pending: _PendingRequest, loop: asyncio.AbstractEventLoop) -> None:
        connection = self._pop_idle_connection(loop.time())
        if connection is not None:
            connection.send(pending)
        elif self._closed:
            loop.call_soon(pending.fail, FailureKind.CONNECTION_REFUSED, "the client is closed")
        elif len(self._open_connections) + len(self._connecting) >= self._max_connections:
            loop.call_soon(
                pending.fail,
                FailureKind.CONNECTION_REFUSED,
                f"all {self._max_connections} connections to the app are in use",
            )
        else:
            self.connect(pending)
        if (
            self.app_connection_limit is not None
            and len(self._open_connections) + len(self._connecting) - len(self._idle_connections)
            >= self.app_connection_limit
        ):
            self._is_limit_reached = True

    async def close(self) -> None:
        """Cancel all calls and close every connection."""
        self._closed = True
        for pending in (*self._queued, *self._connecting):
            pending.cancel()
        for connection in list(self._open_connections):
            connection.cancel()
        for timer in (self._idle_timer, self._probe_timer, self._backlog_timer):
            if timer is not None:
                timer.cancel()
        await self._tasks.close()
        if self._open_connections or self._closing_connections:
            self._all_closed.clear()
            await self._all_closed.wait()

    def connect(self, pending: _PendingRequest) -> None:
        if self._closed:
            pending.fail(FailureKind.CANCELLED, "the client is closed")
            return
        self._connecting.add(pending)
        self._tasks.start(self._connect(pending), "connect to the app")

    def cancel_connect(self, pending: _PendingRequest) -> None:
        """The call needs no connection any more."""
        self._connecting.discard(pending)

    async def _connect(self, pending: _PendingRequest) -> None:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
                _, connection = await self._address.connect(
                    lambda: _ClientConnection(self, self._max_response, self._max_header)
                )
            if connection.is_usable:
                self._open_connections[connection] = None
            if pending.send_count:
                # A dying process closes its sockets one by one. If it still listens, it would seem to get the request
                # a second time, and the request would take the blame.
                await connection.wait_until_accepted()
        except OSError as error:
            reason = error.strerror or error
            pending.fail(
                FailureKind.CONNECTION_REFUSED, f"cannot connect to the app on port {self._address.port}: {reason}"
            )
            return
        finally:
            self._connecting.discard(pending)
        if not connection.is_usable:
            pending.fail(FailureKind.CONNECTION_REFUSED, "the app closed the connection as soon as it was made")
        elif pending.on_done is None:
            connection.close()  # another call may have taken its slot by now
        else:
            connection.send(pending)
            if self._backlog_timer is None:
                self._backlog_timer = asyncio.get_running_loop().call_later(
                    BACKLOG_CHECK_SECONDS, self._check_backlog, self.response_count
                )

    def _check_backlog(self, response_count: int) -> None:
        """Check whether the app leaves a connection in its listen backlog. `response_count` is the app's count of responses
        when this check was scheduled.

        The backlog is a FIFO queue, so only the oldest waiting connection is checked: one query to the kernel, however
        many connections wait."""
        loop = asyncio.get_running_loop()
        oldest = next((connection for connection in self._open_connections if not connection.is_accepted), None)
        if oldest is None:
            self._backlog_timer = None
            return
        count_at_connect, remaining = (
            oldest.response_count_at_connect,
            oldest.connected_at + BACKLOG_CHECK_SECONDS - loop.time(),
        )
        if remaining > _ACCEPT_POLL_SECONDS:
            self._backlog_timer = loop.call_later(remaining, self._check_backlog, count_at_connect)
            return
        self._backlog_timer = loop.call_later(BACKLOG_CHECK_SECONDS, self._check_backlog, self.response_count)
        # A busy app accepts all connections as soon as it has answered, and before it answers later requests.
        is_limited = response_count > count_at_connect or self.response_count > count_at_connect + 1
        if self.app_connection_limit is None and is_limited and oldest is not next(iter(self._open_connections)):
            self._record_limit(self._accepted_count)  # counted before the idle connections close
        self._close_idle_connections()
        if self._sibling is not None:
            self._sibling._close_idle_connections()

    def _close_idle_connections(self) -> None:
        """Close the idle connections: the app may be blocked on one of them while others wait."""
        self._short_keepalive_until = asyncio.get_running_loop().time() + SHORT_KEEPALIVE_MODE_SECONDS
        idle, self._idle_connections = self._idle_connections, []
        for connection in idle:
            connection.close()

    @property
    def _accepted_count(self) -> int:
        return sum(connection.is_accepted is True for connection in self._open_connections)

    def _record_limit(self, limit: int) -> None:
        """Record that the app serves `serves` connections and leaves another one waiting."""
        if limit:  # otherwise the app serves another client
            self._set_limit(limit)
        self._probe_backoff = min(2 * self._probe_backoff, MAX_LIMIT_PROBE_SECONDS)
        self._schedule_probe(self._probe_backoff)

    def _probe_higher_limit(self) -> None:
        assert self.app_connection_limit is not None
        cutoff = asyncio.get_running_loop().time() - BACKLOG_CHECK_SECONDS / 4
        if any(
            connection.connected_at < cutoff and connection.is_accepted is False
            for connection in self._open_connections
        ):
            self._record_limit(self._accepted_count)
        elif self._is_limit_reached:
            self._is_limit_reached = False
            self._set_limit(2 * self.app_connection_limit)
            self._schedule_probe(MIN_LIMIT_PROBE_SECONDS)
        else:
            self._schedule_probe(self._probe_backoff)

    def _schedule_probe(self, delay: float) -> None:
        if self.app_connection_limit is not None:
            self._probe_timer = asyncio.get_running_loop().call_later(delay, self._probe_higher_limit)

    def _set_limit(self, limit: int) -> None:
        if limit >= self._max_connections:
            self.app_connection_limit, self._probe_backoff = None, MIN_LIMIT_PROBE_SECONDS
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
            self._all_closed.set()

    def return_to_pool(self, connection: _ClientConnection, idle_seconds: float | None, now: float) -> None:
        """Keep an idle connection as long as both sides allow."""
        is_short_keepalive = now < self._short_keepalive_until
        if self._closed or (is_short_keepalive and now - connection.connected_at > BACKLOG_CHECK_SECONDS):
            connection.close()
            return
        # Only half of the app's idle timeout: the app counts from an earlier moment, and a request takes time to
        # arrive.
        idle_timeout = self._idle_timeout if idle_seconds is None else min(self._idle_timeout, idle_seconds / 2)
        connection.idle_until = now + (min(idle_timeout, BACKLOG_CHECK_SECONDS) if is_short_keepalive else idle_timeout)
        self._idle_connections.append(connection)
        if self._idle_timer is None:
            self._close_expired_connections()

    def _pop_idle_connection(self, now: float) -> _ClientConnection | None:
        while self._idle_connections:
            connection = self._idle_connections.pop()
            if connection.idle_until > now and connection.is_usable:
                return connection
            connection.close()
        return None

    def _close_expired_connections(self) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        unexpired = [connection for connection in self._idle_connections if connection.idle_until > now]
        for connection in self._idle_connections:
            if connection.idle_until <= now:
                connection.close()
        self._idle_connections = unexpired
        next_expiry = min((connection.idle_until for connection in unexpired), default=None)
        self._idle_timer = None if next_expiry is None else loop.call_at(next_expiry, self._close_expired_connections)


def _encode_head(request: HttpRequest) -> bytes | None:
    """The head on the wire; None if a part of it would not be valid HTTP."""
    method, target, headers, body = request
    names, values = [name for name, _ in headers], [value for _, value in headers]
    if has_control_chars(b"".join(values)) or not (
        are_valid_header_names(names) and is_valid_method(method) and is_valid_target(target, method)
    ):
        return None
    end = b"\r\n" if body is None else b"Content-Length: %d\r\n\r\n" % len(body)
    return b"\r\n".join([b"%b %b HTTP/1.1" % (method, target), *map(b": ".join, headers), end])


def _uses_connection_auth(headers: Headers) -> bool:
    """Whether the app may tie the connection to this caller's identity. Then no other caller may use it."""
    credentials = get_header(headers, b"authorization")
    return credentials is not None and credentials.lstrip().lower().startswith(_CONNECTION_AUTH_SCHEMES)


def _is_connection_auth_challenge(outcome: HttpResponse | RequestFailure) -> bool:
    if not isinstance(outcome, HttpResponse) or outcome.status not in _CHALLENGE_HEADERS:
        return False
    challenge_header = _CHALLENGE_HEADERS[outcome.status]
    challenges = b",".join([value for name, value in outcome.headers if name.lower() == challenge_header]).lower()
    return any(scheme in challenges for scheme in _CONNECTION_AUTH_SCHEMES)
