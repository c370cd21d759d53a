"""One client's connection to the HTTP server. It hands whole requests to the handler, and writes the answers in order.

- A request is parsed only when it can be handled. So the read buffer limits what a client can pile up. When the buffer
  is full, reading pauses.
- Pipelined requests run side by side only if all of them have safe methods (RFC 9112 section 9.3.2). Any other request
  waits until those before it are answered.
- One turn of the event loop answers at most about `max_pipelined` requests of a connection, however many are buffered.
- A refused request is the last one, because the end of its body is unknown. After the answer the connection discards
  further bytes. If it closed with unread bytes, the kernel would send a reset, and a client that sends its whole body
  first would lose the answer.
- A client that closed only its write side still gets its answers. When a client is gone, its exchanges are notified."""

import asyncio
import logging
import socket
from abc import ABC, abstractmethod
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import NamedTuple, Protocol, cast

from meshq.adapters.http.request import Limits, MalformedRequest, RequestHead
from meshq.adapters.http.request_reader import RequestReader
from meshq.adapters.http.response import CONTINUE, internal_error, refusal, render, switching
from meshq.adapters.http.sockets import acknowledge, end_writing, peer_is_gone
from meshq.core.errors import Code, Problem, Refused
from meshq.core.http import BaseExchange, HttpRequest, HttpResponse, only_method
from meshq.core.traffic.limits import SMALL, Held, Memory, Unread
from meshq.interfaces import HttpHandler, Successor
from meshq.tasks import guarded, soon

log = logging.getLogger(__name__)

READ_AHEAD = 64 * 1024
"""Reading pauses when this many bytes wait to be parsed."""
LARGE = 256 * 1024
"""Bodies from this size on are read only when there is room."""
HURRY = 64 * 1024
"""Bytes per second. While other bodies wait for room, an untrusted client's body that holds room must arrive at this
rate or within `Limits.idle_timeout`. A sidecar's own app may be slow, because it delays only its own requests."""
PIECE = 64 * 1024
"""Over TLS, large answers are written in pieces of this size, which is also the transport's high-water mark."""
HTTP2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
"""The HTTP/2 connection preface (RFC 9113 section 3.4). No HTTP/1 request starts like this."""
LINGER_SECONDS = 30.0
LINGER_SILENCE = 5.0
"""After the last answer, input is discarded for at most LINGER_SECONDS, or until the client has been silent for
LINGER_SILENCE. nginx does the same (lingering_time, lingering_timeout)."""
LINGER_CLOSING = 1.0
"""Replaces LINGER_SECONDS while the server closes."""
CROWDED = Problem(Code.UNAVAILABLE, "too many requests come slowly: try again later")

_SAFE = frozenset({b"GET", b"HEAD", b"OPTIONS", b"TRACE"})


class _Stage(Enum):
    OPEN = auto()
    LAST = auto()  # the last request was read; later bytes are discarded
    LINGERING = auto()  # the last answer was written; the client should close
    CLOSED = auto()


class _Phase(Enum):
    """What an open connection waits for. Each phase has its own time limit."""

    IDLE = auto()
    HEAD = auto()
    BODY = auto()
    ANSWER = auto()


# Python 3.11 takes seven times as long to find a member in its Enum, and each request looks at about twenty.
_OPEN, _LAST, _LINGERING, _CLOSED = _Stage
_IDLE, _HEAD, _BODY, _ANSWER = _Phase


class HttpConnection(asyncio.Protocol, ABC):
    """The server's view of a client connection, in any version of HTTP."""

    __slots__ = ()

    @property
    @abstractmethod
    def makes_way(self) -> bool:
        """Whether the connection may be closed to make room: no request is being handled, and no body is arriving."""

    @abstractmethod
    def unfinished(self, now: float) -> int:
        """The bytes of slowly arriving requests, as Limits.max_unfinished counts them."""

    @abstractmethod
    def refuse_rest(self) -> None:
        """Refuse the requests that `unfinished` counts. Requests that are being handled are still answered."""


class ConnectionOwner(Protocol):
    """The server's interface for its connections."""

    limits: Limits
    closing: bool
    """Every answer is now the last one of its connection."""

    bodies: Memory
    """The room for large bodies of unanswered requests."""
    unread: Unread
    """The room for answers that clients have not read yet."""
    http2: "Http2 | None"
    """None: clients must speak HTTP/1."""

    def now(self) -> float: ...
    def soon(self, callback: Callable[[], None]) -> None: ...
    def opened(self, connection: "Connection", client: str) -> None: ...
    def lost(self, connection: "Connection | Successor") -> None: ...
    def succeeded(self, connection: "Connection", by: Successor) -> None: ...


class Guest(NamedTuple):
    """A client that has just connected."""

    handler: HttpHandler
    name: str = ""
    """The client's name for `Memory.has_room`; the same for all of its connections."""


Http2 = Callable[[ConnectionOwner, Guest], Successor]
"""Creates the protocol that takes over when a client starts HTTP/2: http2.Http2Connection."""


def least_rate(server: ConnectionOwner, room: int) -> float:
    """The least rate at which a body must arrive, in bytes per second. `room` is the bytes that it holds in
    `server.bodies`."""
    limits = server.limits
    if limits.max_unfinished is None or not server.bodies.wanted:
        return limits.body_rate
    return max(limits.body_rate, min(HURRY, room / limits.idle_timeout))


class _Exchange(BaseExchange):
    """meshq.interfaces.Exchange for one request."""

    __slots__ = ("held", "keep_alive", "minor", "response", "unread")

    def __init__(self, connection: "Connection", request: HttpRequest, minor: int, keep_alive: bool) -> None:
        self.request = request
        self.minor = minor  # HTTP/1.<minor>
        self.keep_alive = keep_alive
        self.response: HttpResponse | None = None
        self.held: Held | None = None
        self.unread: Held | None = None
        self._connection: Connection | None = connection
        self._hangup = None

    @property
    def safe(self) -> bool:
        return self.request.method in _SAFE

    def respond(self, response: HttpResponse) -> None:
        connection = self._connection
        if connection is not None:
            self._connection = self._hangup = None
            waits = connection.keeps_waiting(self)
            if len(response.body) >= (1 if waits else SMALL):  # one client can pile up many small answers
                response, self.unread = connection.unread.take(self.request, response, connection)
            if waits:
                self.forget_request()
                self.held = None
            self.response = response
            connection.advance()

    def upgrade(self, protocol: str, successor: Successor) -> bool:
        # HTTP/1.0 has no upgrades (RFC 9110 section 7.8).
        connection = self._connection
        if not self.keep_alive or self.minor == 0 or connection is None or not connection.may_hand_over(self):
            return False
        self._connection = self._hangup = None
        connection.hand_over(switching(protocol), successor)
        return True


class Connection(HttpConnection):
    """Only `advance` does the work. The other methods record an event and call it."""

    # Thousands of connections may wait for answers. Without slots each would have a 1.5 KB dictionary, because CPython
    # shares keys between instances only up to 29 attributes.
    __slots__ = (
        "_advancing",
        "_awaits_room",
        "_continued",
        "_discarded",
        "_eof",
        "_greet",
        "_handler",
        "_heard",
        "_held",
        "_http2",
        "_limits",
        "_out",
        "_peer_check_at",
        "_phase",
        "_read_paused",
        "_reader",
        "_room",
        "_server",
        "_since",
        "_stage",
        "_transport",
        "_unsent",
        "_unsent_since",
        "_untaken",
        "_waiting",
        "_window",
        "_write_paused",
        "_written",
        "client",
        "port",
        "unread",
    )

    def __init__(
        self,
        server: ConnectionOwner,
        handler: HttpHandler,
        greet: Callable[[asyncio.Transport], Guest] | None = None,
    ) -> None:
        """`greet` replaces `handler` once the client is known."""
        self.port = 0
        self.client = ""
        self.unread = server.unread
        self._server = server
        self._limits = server.limits
        self._handler = handler
        self._greet = greet
        self._http2 = server.http2  # None once the first bytes show HTTP/1
        self._transport: asyncio.Transport = cast(asyncio.Transport, None)
        self._stage = _OPEN
        self._eof = False
        self._write_paused = False
        self._read_paused = False
        self._advancing = False
        self._discarded = False
        """Bytes came after the last request, or belong to a refused one."""
        self._heard = 0.0
        """When bytes were last discarded."""
        # The time limits: the phase, its start, and the findings of the last sweep.
        self._phase = _IDLE
        self._since = 0.0
        self._window = 0  # bytes received since `_since`
        self._unsent = 0  # smallest size of the write buffer since it filled
        self._unsent_since = 0.0
        self._peer_check_at = 0.0
        self._reader = RequestReader(server.limits)
        self._continued = False  # 100 Continue was sent for this request
        self._room: Held | None = None  # for the large body that is being read
        self._awaits_room = False
        self._waiting: list[_Exchange] = []  # short; an empty deque takes ten times the memory of a list
        self._held: _Exchange | None = None  # read, but must wait until those before it are answered
        self._out: list[bytes] = []
        self._untaken: list[memoryview] = []
        """Pieces of answers that are not yet written to the TLS transport."""
        self._written: list[Held] = []
        """The room for large answers that the client may not have read yet."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if transport.get_extra_info("sslcontext") is not None:
            self._transport.set_write_buffer_limits(PIECE)
        if self._greet is not None:
            self._handler, self.client = self._greet(self._transport)
            self._greet = None
        self._since = self._server.now()
        sock = transport.get_extra_info("socket")
        if sock is not None:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.port = transport.get_extra_info("sockname")[1]
        self._server.opened(self, self.client)

    def data_received(self, data: bytes) -> None:
        if self._stage is not _OPEN:
            self._discarded = True
            self._heard = self._server.now()
            return
        self._window += len(data)
        self._reader.feed(data)
        if self._http2 is not None:
            # Over TLS only ALPN selects HTTP/2. In clear text the connection preface does (RFC 9113 section 3).
            is_tls = self._transport.get_extra_info("ssl_object") is not None
            begins = self._has_negotiated_http2 if is_tls else self._reader.begins(HTTP2)
            if begins:
                self.hand_over(b"", self._http2(self._server, Guest(self._handler, self.client)))
            if begins is not False:
                return
            self._http2 = None
        self.advance()
        if self._phase in (_HEAD, _BODY):
            acknowledge(self._transport)

    @property
    def _has_negotiated_http2(self) -> bool:
        tls = self._transport.get_extra_info("ssl_object")
        return tls is not None and tls.selected_alpn_protocol() == "h2"

    def eof_received(self) -> bool:
        self._eof = True
        if self._transport.get_extra_info("sslcontext") is not None:
            return False  # TLS cannot half-close, and the event loop would warn if this returned True
        unfinished = bool(self._waiting) or (self._reader.unread > 0 and not self._may_read())
        return self._stage in (_OPEN, _LAST) and unfinished

    def pause_writing(self) -> None:
        self._write_paused = True
        self._watch_reader()
        self._regulate_reading()

    def resume_writing(self) -> None:
        self._write_paused = False
        self._write_untaken()
        self._forget_read()
        self.advance()

    def connection_lost(self, exc: Exception | None) -> None:
        self._stage = _CLOSED
        self._server.lost(self)
        self._forsake()
        self._reader.drop()
        self._room = None
        self._untaken.clear()
        self._written.clear()
        self.unread.recipients.pop(self, None)

    def advance(self) -> None:
        """Start requests and collect answers until no progress is left, then write once."""
        if self._advancing or self._closed:
            return
        self._advancing = True
        answered = behind = False
        while not behind:
            taken = self._take_requests()
            moved = self._collect_answers()
            answered = answered or moved
            if self._held is not None and not self._waiting:
                held, self._held = self._held, None
                self._start(held)
            elif not ((taken or moved) and self._reader.unread):
                break
            behind = len(self._out) > 2 * self._limits.max_pipelined
        self._advancing = behind
        if behind:  # other connections have their turn first
            soon(asyncio.get_running_loop(), self._go_on)
        if self._out or self._written:
            self._write()
        if self._closed:  # the connection belongs to another protocol now
            return
        if self._stage is _LAST and not self._waiting and not self._untaken:
            self._end()
        elif self._eof and not self._waiting and (self._may_read() or not self._reader.unread) and not behind:
            self._close()
        else:
            self._note_phase(answered)
            self._regulate_reading(behind=behind)

    def _go_on(self) -> None:
        self._advancing = False
        self.advance()

    @property
    def _closed(self) -> bool:
        return self._stage is _CLOSED

    def keeps_waiting(self, exchange: _Exchange) -> bool:
        """Whether an answer now waits for those before it, or for a client that does not read."""
        return self._write_paused or self._waiting[0] is not exchange

    def _may_read(self) -> bool:
        return (
            self._stage is _OPEN
            and self._held is None
            and not self._write_paused
            and len(self._waiting) < self._limits.max_pipelined
        )

    def _take_requests(self) -> bool:
        """Take all requests that may start now. Returns whether there were any."""
        taken = False
        while self._reader.unread and self._may_read():
            try:
                incoming = self._reader.next()
            except MalformedRequest as fault:
                self._turn_away(refusal(fault.status, fault.detail))
                return True
            if incoming is None:
                break
            taken = True
            self._continued = False
            head, body = incoming
            self._take(head, body)
        return taken

    def _take(self, head: RequestHead, body: bytes | None) -> None:
        request = HttpRequest(head.method, head.target, head.headers, body)
        exchange = _Exchange(self, request, head.minor, head.keep_alive)
        size = len(body or b"")
        exchange.held = Held(self._server.bodies, size, self.client) if size >= LARGE else None
        self._room = None
        if self._waiting and not (exchange.safe and self._waiting[-1].safe):
            self._held = exchange
        else:
            self._start(exchange)

    def _start(self, exchange: _Exchange) -> None:
        self._waiting.append(exchange)
        if not exchange.keep_alive:
            self._stage = _LAST
            self._discarded = self._reader.drop() > 0
        try:
            self._handler(exchange)
        except Refused as refused:
            exchange.respond(refused.problem.as_response())
        except Exception:
            log.exception("the handler of port %d raised", self.port)
            exchange.keep_alive = False
            exchange.respond(internal_error())

    def _turn_away(self, response: HttpResponse) -> None:
        exchange = _Exchange(self, only_method(b""), minor=1, keep_alive=False)
        self._waiting.append(exchange)
        self._stage = _LAST
        self._reader.drop()
        self._held = self._room = None
        self._discarded = True  # the rest of the refused request may still come
        exchange.respond(response)

    def _collect_answers(self) -> bool:
        """Collect the answers whose turn it is. Returns whether there were any."""
        moved = False
        while self._waiting and self._waiting[0].response is not None:
            exchange = self._waiting.pop(0)
            if exchange.keep_alive and not self._waiting and self._held is None:
                exchange.keep_alive = not self._server.closing and not (self._eof and not self._reader.unread)
            response = cast(HttpResponse, exchange.response)
            if exchange.unread is not None:
                self._written.append(exchange.unread)
                exchange.unread = None
            self._out += render(response, exchange.request.method, exchange.minor, not exchange.keep_alive)
            moved = True
            if not exchange.keep_alive:
                self._stage = _LAST
                self._discarded = self._reader.drop() > 0 or self._discarded
                self._forsake()
        # A client matches an interim answer to its oldest request, so the 100 must wait for its turn.
        if not self._waiting and not self._continued and self._reader.awaits_continue:
            self._continued = True
            self._out.append(CONTINUE)
        return moved

    def _write(self) -> None:
        if self._out and not self._transport.is_closing():
            if self._untaken or (self._written and self._transport.get_extra_info("sslcontext") is not None):
                for data in self._out:
                    part = memoryview(data)
                    self._untaken.extend(part[start : start + PIECE] for start in range(0, len(part), PIECE))
                self._write_untaken()
            elif len(self._out) == 2 and not self._out[1]:
                self._transport.write(self._out[0])
            else:
                self._transport.writelines([part for part in self._out if part])
        self._out.clear()
        if self._written:
            self._forget_read()

    def _write_untaken(self, *, whole: bool = False) -> None:
        """As soon as the client reads a little, a TLS transport flushes its whole buffer to the transport below and
        stops counting it, so the client would seem to have read everything. The transport therefore gets one piece at a
        time. `whole` writes all pieces, for a connection that is ending or changing protocol."""
        while self._untaken and (whole or not self._write_paused) and not self._transport.is_closing():
            self._transport.write(self._untaken.pop(0))

    def _forget_read(self) -> None:
        if self._written and not self._untaken and not self._transport.get_write_buffer_size():
            self._written.clear()
            if not self._waiting:
                self.unread.recipients.pop(self, None)

    def may_hand_over(self, exchange: _Exchange) -> bool:
        """Whether no other answer is due, and the client is still there."""
        alone = len(self._waiting) == 1 and self._waiting[0] is exchange and self._held is None
        return alone and not (self._closed or self._eof or self._server.closing or self._transport.is_closing())

    def hand_over(self, head: bytes, successor: Successor) -> None:
        self._waiting.clear()
        self._stage = _CLOSED
        transport = self._transport
        if head:
            self._out.append(head)
        self._write()  # the answers of this turn come first
        self._write_untaken(whole=True)
        rest = self._reader.take_rest()
        if self._read_paused:
            transport.resume_reading()
        transport.set_protocol(cast(asyncio.Protocol, successor))
        self._server.succeeded(self, successor)
        self.unread.recipients.pop(self, None)
        successor.connection_made(transport)
        if self._write_paused:
            successor.pause_writing()
        if rest:
            successor.data_received(rest)

    def _regulate_reading(self, *, behind: bool = False) -> None:
        """`behind`: complete requests in the buffer wait for the next turn of the event loop."""
        full = behind or (self._reader.unread > READ_AHEAD and not self._may_read())
        if (full or self._write_paused or self._lacks_room()) and self._stage is not _LINGERING:
            if not self._read_paused and not self._transport.is_closing():
                self._read_paused = True
                self._transport.pause_reading()
        elif self._read_paused and not self._transport.is_closing():
            self._read_paused = False
            self._window = 0
            self._since = self._server.now()
            self._transport.resume_reading()

    def _lacks_room(self) -> bool:
        """A large body is coming, and there is no room for it yet. Its first READ_AHEAD bytes need none, so a client
        that only announces a body blocks no others."""
        size, bodies = self._reader.expected, self._server.bodies
        if size < LARGE or self._room is not None or self._reader.received < READ_AHEAD:
            return False
        if bodies.has_room(size, self.client):
            self._room = Held(bodies, size, self.client)
            return False
        if not self._awaits_room:
            self._awaits_room = True
            bodies.wait(size, partial(soon, asyncio.get_running_loop(), self._on_room), self.client)
        return True

    def _on_room(self) -> None:
        self._awaits_room = False
        self.advance()

    def _end(self) -> None:
        """Close or linger, once the last answer is written."""
        if not self._discarded or self._eof or self._transport.is_closing():
            self._close()
            return
        self._stage = _LINGERING
        self._since = self._heard = self._server.now()
        self._regulate_reading()
        end_writing(self._transport)  # over TLS the answer itself says that it is the last

    def _close(self) -> None:
        if self._stage is not _CLOSED:
            self._stage = _CLOSED
            self._write_untaken(whole=True)
            self._watch_reader()
            self._transport.close()

    def _forsake(self) -> None:
        """Hang up on the remaining exchanges: their answers will not be read."""
        waiting, self._waiting = self._waiting, []
        self._held = None
        for exchange in waiting:
            guarded(exchange.hung_up)

    def _note_phase(self, answered: bool) -> None:
        if self._waiting:
            phase = _ANSWER
        elif self._reader.in_body:
            phase = _BODY
        elif self._reader.unread:
            phase = _HEAD
        else:
            phase = _IDLE
        if answered or phase is not self._phase:
            self._phase = phase
            self._since = self._server.now()
            self._window = 0

    def sweep(self, now: float) -> None:
        """Enforce the time limits."""
        limits = self._limits
        waited = now - self._since
        self._forget_read()
        if self._stage is _CLOSED:
            self._check_reader(now)
        elif self._stage is _LINGERING:
            longest = LINGER_CLOSING if self._server.closing else LINGER_SECONDS
            if waited >= longest or now - self._heard >= LINGER_SILENCE:
                self._close()
        elif self._write_paused:
            self._check_reader(now)
        elif self._phase is _ANSWER:
            if self._eof and now >= self._peer_check_at:
                # Each check queries the kernel, so a client that has only half-closed is checked ever more rarely.
                self._peer_check_at = now + waited / 2
                if peer_is_gone(self._transport.get_extra_info("socket")):
                    self._transport.abort()
        elif self._phase is _BODY:
            if not self._read_paused:
                self._check_body_rate(now, waited)
        elif self._phase is _HEAD:
            if waited >= limits.header_timeout:
                detail = f"the request head was not whole after {limits.header_timeout:g} s"
                self._turn_away(refusal(408, detail))
        elif waited >= limits.idle_timeout:
            self._close()

    def _check_body_rate(self, now: float, waited: float) -> None:
        limits = self._limits
        if waited < limits.body_grace:
            return
        least = least_rate(self._server, 0 if self._room is None else self._reader.expected)
        if self._window < waited * least:
            self._turn_away(refusal(408, f"the body came slower than {least:.0f} bytes a second"))
            return
        self._since = now
        self._window = 0

    def _watch_reader(self) -> None:
        self._unsent = self._transport.get_write_buffer_size()
        self._unsent_since = self._server.now()

    def _check_reader(self, now: float) -> None:
        unsent = self._transport.get_write_buffer_size()
        if unsent < self._unsent:
            self._unsent = unsent
            self._unsent_since = now
        elif now - self._unsent_since >= self._limits.idle_timeout:
            self._transport.abort()

    @property
    def makes_way(self) -> bool:
        # The client is silent, or has its last answer.
        if self._stage is _OPEN:
            return self._phase in (_IDLE, _HEAD)
        return self._stage is not _LAST

    def unfinished(self, now: float) -> int:
        fresh = now - self._since < 2 * self._limits.sweep_interval
        if fresh or self._room is not None or self._stage is not _OPEN:
            return 0
        held = self._held
        waits = 0 if held is None or held.held is not None else len(held.request.body or b"")
        return self._reader.unread + self._reader.received + waits

    def refuse_entry(self, limit: int) -> None:
        if self._has_negotiated_http2:  # the client could not parse an HTTP/1.1 response
            self.abort()
        else:
            self._turn_away(Problem(Code.UNAVAILABLE, f"all {limit} connections are in use").as_response())

    def refuse_rest(self) -> None:
        self._turn_away(CROWDED.as_response())

    def drain(self) -> None:
        """Close the connection if it is idle. Otherwise its next answer is the last."""
        if self._stage is _OPEN and self._phase is _IDLE:
            self._close()

    def abort(self) -> None:
        self._transport.abort()

    @property
    def unread_bytes(self) -> int:
        """Includes answers that wait for their turn."""
        waiting = sum(len(each.response.body) for each in self._waiting if each.response is not None)
        return self._transport.get_write_buffer_size() + sum(map(len, self._untaken)) + waiting

    def cut_off(self) -> None:
        for exchange in self._waiting:
            exchange.unread = None
        self._untaken.clear()
        self._written.clear()
        self._stage = _CLOSED
        self.abort()
