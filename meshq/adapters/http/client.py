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
from meshq.adapters.http.sockets import accepted, acknowledge, unread
from meshq.core.http import (
    Failed,
    Failure,
    Headers,
    HttpRequest,
    HttpResponse,
    are_names,
    controls,
    header,
    is_method,
    is_target,
)
from meshq.tasks import Tasks, nothing

_REPEATABLE = frozenset({b"GET", b"HEAD", b"PUT", b"DELETE", b"OPTIONS", b"TRACE"})
CONNECT_SECONDS = 5.0
"""An app on this machine accepts at once or, with a full backlog, not at all."""
TURN = 0.1
"""Seconds without an answer after which the client checks whether the app has accepted a new connection. A
single-threaded server serves one connection until it ends, and all others wait. If the app is such a server, no
connection is kept longer than this."""
_ASK_AGAIN = 0.002
BRIEF = 60.0
"""Seconds for which the client keeps treating the app as such a server."""
TRY_MORE, SELDOM = 0.2, 5.0
"""Seconds until the client tries more connections than the app has served: initially, and after many failures."""
_JOINED = 64 * 1024
"""Bodies up to this size are joined to their head, which is cheaper than two buffers."""
_DRAINED = 64 * 1024
"""A server reliably drains a smaller body if its app answered without reading it. From this size on gunicorn closes the
connection, even though its response said keep-alive."""

_LOGINS = (b"ntlm", b"negotiate")
"""These schemes authenticate the connection, not the request (RFC 4559 section 6)."""
_CHALLENGES = {401: b"www-authenticate", 407: b"proxy-authenticate"}

LOCALHOST = "localhost"
_LOOPBACK = ("127.0.0.1", "::1")
"""An app that listens on `localhost` has one of these addresses, or both (Node takes the first that the resolver
names)."""

Done = Callable[[HttpResponse | Failed], None]


class HttpAddress:
    """A server's address. LOCALHOST stands for both loopback addresses."""

    def __init__(self, host: str, port: int) -> None:
        self.port = port
        self._hosts = list(_LOOPBACK) if host == LOCALHOST else [host]
        """The host that accepted last comes first."""

    async def connect(self, make: Callable[[], asyncio.Protocol]) -> tuple[asyncio.Transport, Any]:
        """Like loop.create_connection. Raises OSError."""
        loop, refused = asyncio.get_running_loop(), None
        for host in self._hosts:
            try:
                made = await loop.create_connection(make, host, self.port)
            except OSError as error:
                refused = refused or error
            else:
                self._hosts = sorted(self._hosts, key=lambda other: other != host)
                return made
        assert refused is not None
        raise refused


@dataclass(slots=True, eq=False)
class _Call:
    """One request, from `request` to `done`."""

    client: "Client"
    request: HttpRequest
    head: bytes
    done: Done | None
    """None once the call has an outcome."""
    large: bool
    """Whether the body is so large that the app may close the connection rather than drain it."""
    logs_in: bool
    """Whether the request authenticates its connection."""
    connection: "_Connection | None" = None
    sent: int = 0
    """The number of connections that carried the request."""
    timer: asyncio.TimerHandle | None = None

    def detach(self) -> None:
        """From now on neither a timeout nor a cancellation closes the call's connection."""
        if self.timer is not None:
            self.timer.cancel()
        self.timer = self.connection = None

    def finish(self, outcome: HttpResponse | Failed) -> None:
        done, self.done = self.done, None
        if done is None:
            return
        if self.timer is not None:
            self.detach()
        if self.sent and isinstance(outcome, Failed):
            failure = Failure.BROKEN if outcome.failure is Failure.REFUSED else outcome.failure
            outcome = outcome._replace(failure=failure, begun=self.sent)
        done(outcome)

    def fail(self, failure: Failure, detail: str) -> None:
        self.finish(Failed(failure, detail))

    def cancel(self) -> None:
        self._abandon(Failed(Failure.CANCELLED, "the caller gave up"))

    def expire(self) -> None:
        if self.connection is None:
            self._abandon(Failed(Failure.REFUSED, "the app did not accept the connection in time"))
        elif self.connection.reader.headers_complete:
            status = self.connection.reader.status
            self._abandon(Failed(Failure.TOO_LARGE, "the app's response has no end", status))
        else:
            self._abandon(Failed(Failure.TIMEOUT, "the app did not answer in time"))

    def _abandon(self, outcome: Failed) -> None:
        """Also closes the connection. Otherwise a late response would be taken for the next request's."""
        if self.done is None:
            return
        if self.connection is not None:
            self.connection.close()
        else:
            self.client.given_up(self)
        self.finish(outcome)


class _Connection(asyncio.Protocol):
    """One connection to the app; it carries one call at a time."""

    def __init__(self, client: "Client", max_response: int, max_header: int) -> None:
        self.reader = ResponseReader(max_response, max_header)
        self.idle_until = 0.0
        self._client = client
        self._transport: asyncio.Transport = cast(asyncio.Transport, None)
        self._call: _Call | None = None
        self.reused = False
        """The connection has already carried a response."""
        self._now = asyncio.get_running_loop().time
        self.since = self._now()
        self.answers_before = client.answers
        self._accepted: bool | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    @property
    def accepted(self) -> bool | None:
        """Whether the app has accepted the connection; None if that is unknown."""
        if not self._accepted:
            self._accepted = self.reused or self.reader.begun or accepted(self._transport.get_extra_info("socket"))
        return self._accepted

    async def until_accepted(self) -> None:
        """Returns after TURN at the latest: some servers accept only when a request has come."""
        end, pause = self._now() + TURN, _ASK_AGAIN
        while self.usable and not self.accepted and self._now() < end:  # the kernel gives no event
            await asyncio.sleep(min(pause, end - self._now() + _ASK_AGAIN))
            pause *= 2

    def send(self, call: _Call) -> None:
        self._call = call
        call.connection = self
        call.sent += 1
        self.reader.expect(call.request.method)
        body = call.request.body
        if not body:
            self._transport.write(call.head)
        elif len(body) <= _JOINED:
            self._transport.write(call.head + body)
        else:
            self._transport.writelines([call.head, body])

    def data_received(self, data: bytes) -> None:
        if self._call is None:
            self.close()  # the app sent something without a request
            return
        self.reader.feed(data)
        if self.reader.outcome is None:
            acknowledge(self._transport)
        else:
            self._finish()

    def eof_received(self) -> None:
        if self._call is not None and self.reader.begun:
            self.reader.at_eof()
            self._finish()

    def connection_lost(self, exc: Exception | None) -> None:
        self._client.lost(self)
        if exc is not None and self._call is not None and self._call.large:
            # The write of the body failed before the event loop had read the app's early answer.
            for data in unread(self._transport):
                self.reader.feed(data)
                if self.reader.outcome is not None:
                    break
            self.reader.at_reset()
            if self.reader.outcome is not None:
                self._finish()
                return
        self.reader.take()  # drop any partial response
        call = self._call
        if call is None:
            return
        self._call = None
        if self.reused and not self.reader.begun and call.request.method in _REPEATABLE:
            # Only once: the new connection is not `reused`.
            call.connection = None
            self._client.connect(call)
            return
        reason = "broke the connection" if exc is not None else "closed the connection"
        state = "in the middle of its response" if self.reader.begun else "without a response"
        call.fail(Failure.BROKEN, f"the app {reason} {state}")

    def _finish(self) -> None:
        call, self._call = self._call, None
        outcome = self.reader.take()
        assert call is not None
        assert outcome is not None
        unsent = self._transport.get_write_buffer_size()
        reusable = self.reader.reusable and not (call.large or call.logs_in or _asks_to_log_in(outcome))
        if reusable and not unsent and not self._transport.is_closing():
            self.reused = True
            self._client.keep(self, self.reader.idle_seconds, self._now())
        else:
            self.close()
        self._client.hand_on(call, outcome)

    @property
    def usable(self) -> bool:
        return not self._transport.is_closing()

    def close(self) -> None:
        """Close the connection and free its slot. A running call is cut off, and so is a request body that the app did
        not wait for."""
        self._client.leaving(self)
        call, self._call = self._call, None
        if call is not None or self._transport.get_write_buffer_size():
            self._transport.abort()
        else:
            self._transport.close()

    def cancel(self) -> None:
        if self._call is not None:
            self._call.cancel()
        else:
            self.close()


class Client:
    """meshq.interfaces.HttpClient for the app at `host`:`port`.

    `max_response`: most bytes of a response body; if it is larger, the outcome is TOO_LARGE.
    `max_header`: most bytes of a response's status line and headers; if they are larger, the outcome is BROKEN.
    `max_connections`: most connections open at once; a request that needs one more is REFUSED.
    `idle_timeout`: seconds for which an unused connection is kept. Keep it below the idle timeouts of apps (Node 5 s,
    gunicorn 2 s).
    `beside`: another client of the same app, whose idle connections are closed if this client's must wait."""

    def __init__(
        self,
        host: str,
        port: int,
        *,
        max_response: int,
        max_header: int = 64 * 1024,
        max_connections: int = 512,
        idle_timeout: float = 1.0,
        beside: "Client | None" = None,
    ) -> None:
        self._place = HttpAddress(host, port)
        self._max_response = max_response
        self._max_header = max_header
        self._max_connections = max_connections
        self._idle_timeout = idle_timeout
        self._idle: list[_Connection] = []  # the last one in is the first one out
        self._open: dict[_Connection, None] = {}  # oldest first
        self._leaving: set[_Connection] = set()
        """Connections that are closing. They no longer count towards the limit."""
        self._beside = beside
        self._brief_until = 0.0
        self.answers = 0
        self.serves: int | None = None
        """The number of connections that the app serves at once; None while it accepts them all."""
        self.on_serves: Callable[[], None] = nothing
        """Called when `serves` changes."""
        self._wants_more = False
        """All connections that the app serves were in use."""
        self._in_vain = TRY_MORE
        self._trier: asyncio.TimerHandle | None = None
        self._backlog_timer: asyncio.TimerHandle | None = None
        self._due: list[_Call] = []
        """The calls to send in the next turn of the event loop."""
        self._connecting: set[_Call] = set()
        self._tasks = Tasks()
        self._sweeper: asyncio.TimerHandle | None = None
        self._closed = False
        self._all_gone = asyncio.Event()

    def request(self, request: HttpRequest, timeout: float, done: Done) -> Callable[[], None]:
        """See meshq.interfaces.HttpClient. `done` is never called before this method returns."""
        loop = asyncio.get_running_loop()
        head = _head(request)
        large = len(request.body or b"") >= _DRAINED
        call = _Call(self, request, head or b"", done, large, _logs_in(request.headers))
        if head is None:
            loop.call_soon(call.fail, Failure.BROKEN, "the request has a target or a header that HTTP does not allow")
            return call.cancel
        call.timer = loop.call_later(timeout, call.expire)
        if not self._due:
            loop.call_soon(self._send_due, loop)
        self._due.append(call)
        return call.cancel

    def hand_on(self, call: _Call, outcome: HttpResponse | Failed) -> None:
        """Finish the call in the next turn. Its connection may carry another call by then."""
        self.answers += 1
        call.detach()
        asyncio.get_running_loop().call_soon(call.finish, outcome)

    def _send_due(self, loop: asyncio.AbstractEventLoop) -> None:
        due, self._due = self._due, []
        for call in due:
            if call.done is not None:
                self._send(call, loop)

    def _send(self, call: _Call, loop: asyncio.AbstractEventLoop) -> None:
        connection = self._take_idle(loop.time())
        if connection is not None:
            connection.send(call)
        elif self._closed:
            loop.call_soon(call.fail, Failure.REFUSED, "the client is closed")
        elif len(self._open) + len(self._connecting) >= self._max_connections:
            loop.call_soon(call.fail, Failure.REFUSED, f"all {self._max_connections} connections to the app are in use")
        else:
            self.connect(call)
        if self.serves is not None and len(self._open) + len(self._connecting) - len(self._idle) >= self.serves:
            self._wants_more = True

    async def close(self) -> None:
        """Cancel all calls and close every connection."""
        self._closed = True
        for call in (*self._due, *self._connecting):
            call.cancel()
        for connection in list(self._open):
            connection.cancel()
        for timer in (self._sweeper, self._trier, self._backlog_timer):
            if timer is not None:
                timer.cancel()
        await self._tasks.close()
        if self._open or self._leaving:
            self._all_gone.clear()
            await self._all_gone.wait()

    def connect(self, call: _Call) -> None:
        if self._closed:
            call.fail(Failure.CANCELLED, "the client is closed")
            return
        self._connecting.add(call)
        self._tasks.start(self._connect(call), "connect to the app")

    def given_up(self, call: _Call) -> None:
        """The call needs no connection any more."""
        self._connecting.discard(call)

    async def _connect(self, call: _Call) -> None:
        try:
            async with asyncio.timeout(CONNECT_SECONDS):
                _, connection = await self._place.connect(
                    lambda: _Connection(self, self._max_response, self._max_header)
                )
            if connection.usable:
                self._open[connection] = None
            if call.sent:
                # A dying process closes its sockets one by one. If it still listens, it would seem to get the request
                # a second time, and the request would take the blame.
                await connection.until_accepted()
        except OSError as error:
            why = error.strerror or error
            call.fail(Failure.REFUSED, f"cannot connect to the app on port {self._place.port}: {why}")
            return
        finally:
            self._connecting.discard(call)
        if not connection.usable:
            call.fail(Failure.REFUSED, "the app closed the connection as soon as it was made")
        elif call.done is None:
            connection.close()  # another call may have taken its slot by now
        else:
            connection.send(call)
            if self._backlog_timer is None:
                self._backlog_timer = asyncio.get_running_loop().call_later(TURN, self._check_backlog, self.answers)

    def _check_backlog(self, answers: int) -> None:
        """Check whether the app leaves a connection in its listen backlog. `answers` is the app's count of responses
        when this check was scheduled.

        The backlog is a FIFO queue, so only the oldest waiting connection is checked: one query to the kernel, however
        many connections wait."""
        loop = asyncio.get_running_loop()
        oldest = next((connection for connection in self._open if not connection.accepted), None)
        if oldest is None:
            self._backlog_timer = None
            return
        before, remaining = oldest.answers_before, oldest.since + TURN - loop.time()
        if remaining > _ASK_AGAIN:
            self._backlog_timer = loop.call_later(remaining, self._check_backlog, before)
            return
        self._backlog_timer = loop.call_later(TURN, self._check_backlog, self.answers)
        # A busy app accepts all connections as soon as it has answered, and before it answers later requests.
        is_limited = answers > before or self.answers > before + 1
        if self.serves is None and is_limited and oldest is not next(iter(self._open)):
            self._found(self._accepted)  # counted before the idle connections close
        self._make_way()
        if self._beside is not None:
            self._beside._make_way()

    def _make_way(self) -> None:
        """Close the idle connections: the app may be blocked on one of them while others wait."""
        self._brief_until = asyncio.get_running_loop().time() + BRIEF
        idle, self._idle = self._idle, []
        for connection in idle:
            connection.close()

    @property
    def _accepted(self) -> int:
        return sum(connection.accepted is True for connection in self._open)

    def _found(self, serves: int) -> None:
        """Record that the app serves `serves` connections and leaves another one waiting."""
        if serves:  # otherwise the app serves another client
            self._set_serves(serves)
        self._in_vain = min(2 * self._in_vain, SELDOM)
        self._try_later(self._in_vain)

    def _try_more(self) -> None:
        assert self.serves is not None
        new = asyncio.get_running_loop().time() - TURN / 4
        if any(connection.since < new and connection.accepted is False for connection in self._open):
            self._found(self._accepted)
        elif self._wants_more:
            self._wants_more = False
            self._set_serves(2 * self.serves)
            self._try_later(TRY_MORE)
        else:
            self._try_later(self._in_vain)

    def _try_later(self, seconds: float) -> None:
        if self.serves is not None:
            self._trier = asyncio.get_running_loop().call_later(seconds, self._try_more)

    def _set_serves(self, serves: int) -> None:
        if serves >= self._max_connections:
            self.serves, self._in_vain = None, TRY_MORE
        else:
            self.serves = serves
        self.on_serves()

    def leaving(self, connection: _Connection) -> None:
        if connection in self._open:
            del self._open[connection]
            self._leaving.add(connection)

    def lost(self, connection: _Connection) -> None:
        self._open.pop(connection, None)
        self._leaving.discard(connection)
        if connection in self._idle:
            self._idle.remove(connection)
        if not self._open and not self._leaving:
            self._all_gone.set()

    def keep(self, connection: _Connection, idle_seconds: float | None, now: float) -> None:
        """Keep an idle connection as long as both sides allow."""
        brief = now < self._brief_until
        if self._closed or (brief and now - connection.since > TURN):
            connection.close()
            return
        # Only half of the app's idle timeout: the app counts from an earlier moment, and a request takes time to
        # arrive.
        seconds = self._idle_timeout if idle_seconds is None else min(self._idle_timeout, idle_seconds / 2)
        connection.idle_until = now + (min(seconds, TURN) if brief else seconds)
        self._idle.append(connection)
        if self._sweeper is None:
            self._sweep()

    def _take_idle(self, now: float) -> _Connection | None:
        while self._idle:
            connection = self._idle.pop()
            if connection.idle_until > now and connection.usable:
                return connection
            connection.close()
        return None

    def _sweep(self) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        kept = [connection for connection in self._idle if connection.idle_until > now]
        for connection in self._idle:
            if connection.idle_until <= now:
                connection.close()
        self._idle = kept
        next_ends = min((connection.idle_until for connection in kept), default=None)
        self._sweeper = None if next_ends is None else loop.call_at(next_ends, self._sweep)


def _head(request: HttpRequest) -> bytes | None:
    """The head on the wire; None if a part of it would not be valid HTTP."""
    method, target, headers, body = request
    names, values = [name for name, _ in headers], [value for _, value in headers]
    if controls(b"".join(values)) or not (are_names(names) and is_method(method) and is_target(target, method)):
        return None
    end = b"\r\n" if body is None else b"Content-Length: %d\r\n\r\n" % len(body)
    return b"\r\n".join([b"%b %b HTTP/1.1" % (method, target), *map(b": ".join, headers), end])


def _logs_in(headers: Headers) -> bool:
    """Whether the app may tie the connection to this caller's identity. Then no other caller may use it."""
    credentials = header(headers, b"authorization")
    return credentials is not None and credentials.lstrip().lower().startswith(_LOGINS)


def _asks_to_log_in(outcome: HttpResponse | Failed) -> bool:
    if not isinstance(outcome, HttpResponse) or outcome.status not in _CHALLENGES:
        return False
    asked = _CHALLENGES[outcome.status]
    challenges = b",".join([value for name, value in outcome.headers if name.lower() == asked]).lower()
    return any(scheme in challenges for scheme in _LOGINS)
