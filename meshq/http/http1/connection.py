"""The server side of an HTTP/1 connection: passes requests to the handler and writes responses in order.

An exchange is one request and the slot for its response. The handler receives it and calls `respond`, immediately or
later. `_exchanges` holds the pending exchanges in request order, and only the first may write. A tunnel is a WebSocket
connection after its 101 response, carried as one stream in each direction. A `MemoryReservation` counts against the
server's memory budget while it is referenced, so assigning None releases it.

This module decides what happens next on the connection. The mechanics are in other modules:

- request_reader.py parses the input into requests, with the strict grammar of request.py.
- exchange.py is the handler's interface.
- response.py serialises a response. response_writer.py writes it, and tracks whether the client reads it.
- streamed_response.py frames a response whose body is a stream.
- timeouts.py measures whether the client sends fast enough.

The connection follows these rules:

- A request is parsed only when it can be dispatched. Until then it stays in the read buffer, and reading pauses when
  that is full. That includes its wait for a turn in the server's `RequestQueue`, during which no timeout applies.
- A body is streamed if it exceeds `Limits.max_body`, or if the `StreamFilter` accepts it because it arrives slowly or
  does not fit into memory.
- Pipelined requests run concurrently only if all of them have safe methods (RFC 9112 section 9.3.2). Any other request
  waits for the preceding responses, as does every request on a connection with a `Diversion`.
- One event-loop iteration handles at most about `max_pipelined_requests` requests per connection, however many
  are buffered.
- A request that is rejected during parsing is the last on its connection, because the end of its body is unknown. After
  the response, further input is discarded (a lingering close). Closing with unread data would make the kernel send a
  reset, and a client that sends its whole body before reading would lose the response.
- Bytes after a WebSocket handshake or an incompletely read body are never parsed as a request: the connection closes
  after the response.
- When a client disconnects, its pending exchanges are notified and its streams are stopped. EOF counts as a disconnect,
  unless the kernel shows that a local client has only half-closed the connection.
- An exchange stays pending until its streamed response has ended, so the connection is busy for that long.
"""

import asyncio
import logging
import socket
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import cast

from meshq.core.errors import Code, Problem, ProblemError
from meshq.core.http.messages import (
    HttpRequest,
    HttpResponse,
    internal_error_response,
    method_only_request,
)
from meshq.core.http.streams import CLIENT_DISCONNECTED, STREAM_DELAY_SECONDS, BodyStream
from meshq.core.traffic.memory_budget import (
    LARGE_BODY_BYTES,
    LOW_MEMORY_BUFFER_BYTES,
    MemoryReservation,
)
from meshq.http.connection import (
    ABANDONED_AFTER_SECONDS,
    CONNECTION_BYTES,
    HTTP2_PREFACE,
    SLOW_REQUESTS_PROBLEM,
    ClientContext,
    ConnectionOwner,
    HttpConnection,
    count_unreserved_request_bytes,
    get_min_body_rate,
)
from meshq.http.http1.exchange import Http1Exchange
from meshq.http.http1.request import (
    CHUNKED,
    MalformedRequestError,
    RequestHead,
)
from meshq.http.http1.request_reader import RequestDivertedError, RequestReader
from meshq.http.http1.response import (
    CONTINUE_RESPONSE,
    encode_response,
    rejection_response,
)
from meshq.http.http1.response_writer import FIRST_POLL_SECONDS, MAX_POLL_SECONDS, ResponseWriter
from meshq.http.http1.streamed_response import StreamedResponse
from meshq.http.http1.timeouts import ReadTimeouts, TimeoutPhase
from meshq.http.sockets import (
    MAX_READ_BYTES,
    half_close,
    is_peer_closed,
    restart_reading,
    send_quick_ack,
    set_reset_on_close,
)
from meshq.interfaces import HttpHandler, UpgradedConnection
from meshq.runtime.tasks import call_logging_errors, call_soon_if_open

log = logging.getLogger(__name__)

READ_AHEAD_BYTES = LOW_MEMORY_BUFFER_BYTES * 3 // 4
"""Reading pauses when more than this many bytes are buffered and cannot be parsed yet.

It is less than the smallest read, so that a body that must wait gets no read after the one with its head.
"""
TUNNEL_CLOSE_SECONDS = 1.0
"""How long a WebSocket call continues after the client has closed, so that its last bytes reach the app."""


class _ConnectionState(Enum):
    OPEN = auto()
    FINISHING = auto()  # the last request was read; later bytes are discarded
    LINGERING = auto()  # the last response was written; waiting for the client to close
    CLOSED = auto()  # closed, sending its last output, or passed to another protocol


class Http1Connection(HttpConnection):
    """The server side of one HTTP/1.0 or HTTP/1.1 connection.

    `advance_state_machine` drives the state machine; the event callbacks record their event and then call it.

    Args:
        server: The server that owns the connection.
        handler: Receives each request.
        identify_client: If given, it is called once the connection is made, and returns the client's ID and a handler
            that replaces `handler`.
    """

    # Thousands of connections can be waiting for responses, so this class and its parts have slots.
    __slots__ = (
        "_awaits_memory",
        "_awaits_turn",
        "_body_reservation",
        "_context",
        "_deferred_exchange",
        "_exchanges",
        "_has_received_eof",
        "_has_sent_continue",
        "_has_stream_event",
        "_has_websocket_request",
        "_http2_factory",
        "_identify_client",
        "_input_reservation",
        "_is_advancing",
        "_limits",
        "_needs_lingering_close",
        "_read_paused",
        "_reader",
        "_server",
        "_state",
        "_streamed_response",
        "_timeouts",
        "_transport",
        "_turn_lateness",
        "_writer",
        "client",
        "port",
    )

    def __init__(
        self,
        server: ConnectionOwner,
        handler: HttpHandler,
        identify_client: Callable[[asyncio.Transport], ClientContext] | None = None,
    ) -> None:
        self.port = 0
        self.client = ""
        self._server = server
        self._limits = server.limits
        self._context = ClientContext(handler)
        self._identify_client = identify_client
        self._http2_factory = server.http2_factory  # None once the first bytes show HTTP/1
        self._transport: asyncio.Transport = cast(asyncio.Transport, None)
        self._reader = RequestReader(server.limits)
        self._writer = ResponseWriter(server)
        self._timeouts = ReadTimeouts(server.limits)
        self._state = _ConnectionState.OPEN
        self._has_received_eof = False
        self._read_paused = False
        self._is_advancing = False
        """Whether `advance_state_machine` is running or has scheduled its continuation.

        Further calls then do nothing.
        """
        self._has_stream_event = False  # a stream may be able to make progress
        self._has_websocket_request = False  # the connection's last request is a WebSocket handshake
        self._streamed_response: StreamedResponse | None = None
        """The first exchange's response if it is streamed, once its head has been written."""
        self._needs_lingering_close = False
        """Whether the client sent, or may still send, input after its last request. Such input is discarded."""
        self._has_sent_continue = False  # 100 Continue was sent for this request
        self._body_reservation: MemoryReservation | None = None  # for the large body that is being read
        self._input_reservation: MemoryReservation | None = None  # for what was read ahead, while reading is paused
        self._awaits_memory = False
        self._awaits_turn = False
        self._turn_lateness: float | None = None
        """The `lateness` of the request that is being read. None until it has its turn."""
        self._exchanges: list[Http1Exchange] = []  # short; an empty deque takes ten times the memory of a list
        self._deferred_exchange: Http1Exchange | None = None  # parsed, but waiting for the preceding responses

    # --- transport events ---------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._writer.attach(self._transport)
        if self._identify_client is not None:
            self._context = self._identify_client(self._transport)
            self.client = self._context.client_id
            self._reader.is_lenient = self._context.is_lenient
            self._identify_client = None
        self._timeouts.start(TimeoutPhase.IDLE, self._server.now())
        sock = transport.get_extra_info("socket")
        if sock is not None:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.port = transport.get_extra_info("sockname")[1]
        self._server.on_connection_made(self, self.client)

    def get_read_size(self) -> int:
        """Return how many bytes the next read from the socket may add."""
        if self._body_reservation is not None:
            return MAX_READ_BYTES
        if self._server.memory.outbound.is_low:
            return LOW_MEMORY_BUFFER_BYTES
        return LARGE_BODY_BYTES if self._reader.stream is None else MAX_READ_BYTES

    def data_received(self, data: bytes) -> None:
        self._timeouts.received_bytes += len(data)
        if self._state is not _ConnectionState.OPEN:
            self._needs_lingering_close = True
            self._timeouts.record_discarded_input(self._server.now())
            return
        self._reader.feed(data)
        if self._http2_factory is not None:
            # Over TLS, only ALPN selects HTTP/2. Over plaintext, the connection preface does (RFC 9113 section 3).
            is_tls = self._transport.get_extra_info("ssl_object") is not None
            is_http2 = self._has_negotiated_http2 if is_tls else self._reader.starts_with(HTTP2_PREFACE)
            if is_http2:
                self.switch_protocol(head=b"", upgraded=self._http2_factory(self._server, self._context))
                return
            if is_http2 is None:  # more bytes are needed to decide
                self._update_timeout_phase(has_responded=False)
                return
            self._http2_factory = None
        self.advance_state_machine()
        phase = self._timeouts.phase
        if phase is TimeoutPhase.HEAD or phase is TimeoutPhase.BODY:
            self._timeouts.record_progress(self._server.now())
            send_quick_ack(self._transport)
        if phase is not TimeoutPhase.IDLE:
            self._server.on_input_buffered(len(data))

    @property
    def _has_negotiated_http2(self) -> bool:
        ssl_object = self._transport.get_extra_info("ssl_object")
        return ssl_object is not None and ssl_object.selected_alpn_protocol() == "h2"

    def eof_received(self) -> bool:
        """Handle the client's FIN. Return True to stay open, because the client may still be waiting for responses."""
        self._has_received_eof = True
        if self._exchanges and (self._writer.is_tls or self._is_peer_closed()):
            self._disconnect()
            return False
        if self._writer.is_tls:
            return False  # TLS cannot half-close, and the event loop would warn if this returned True
        if self._state not in (_ConnectionState.OPEN, _ConnectionState.FINISHING) or not self._has_pending_requests():
            return False
        # This looks like a half-close, but check again soon: a client's `close` sends its FIN just before it releases
        # the socket, and many clients call `shutdown` first.
        self._server.call_later(FIRST_POLL_SECONDS, partial(self._poll_for_disconnect, FIRST_POLL_SECONDS))
        if self._reader.stream is not None:
            self.advance_state_machine()
        return True

    def _has_pending_requests(self) -> bool:
        """Return whether a request is being handled, or waits in the read buffer for its turn."""
        return bool(self._exchanges) or (self._reader.buffered_bytes > 0 and not self._can_parse_next_request())

    def _is_peer_closed(self) -> bool:
        return is_peer_closed(self._transport.get_extra_info("socket"), self._has_received_eof)

    def _poll_for_disconnect(self, delay: float = MAX_POLL_SECONDS) -> None:
        """Check whether the client has disconnected.

        `delay` is the time since the previous check, in seconds. The check repeats at doubling delays up to
        `MAX_POLL_SECONDS`, after which `check_timeouts` takes over. With the default, it runs once.
        """
        if not self._exchanges or self._is_closed:
            return
        if self._is_peer_closed():
            self._disconnect()
        elif delay < MAX_POLL_SECONDS:
            self._server.call_later(2 * delay, partial(self._poll_for_disconnect, 2 * delay))

    def _disconnect(self) -> None:
        """Stop all requests and streams now, and abort the connection."""
        self._state = _ConnectionState.CLOSED
        if self._has_received_eof and self._is_tunnel_open:
            self._end_tunnel_input()
            # Cancelling the response would overtake the client's last bytes, so discard it for a moment instead.
            stream = cast(StreamedResponse, self._streamed_response).stream
            self._streamed_response = None
            self._exchanges.clear()
            self._server.call_later(TUNNEL_CLOSE_SECONDS, stream.cancel)
            stream.start(stream.read)  # reads and drops whatever arrives
        self._abandon_exchanges()
        self._server.call_soon(self.abort)  # a TLS transport cannot be aborted from within `eof_received`

    def pause_writing(self) -> None:
        self._writer.pause()
        self._pause_or_resume_reading()

    def resume_writing(self) -> None:
        self._writer.resume()
        self.advance_state_machine()

    def connection_lost(self, exc: Exception | None) -> None:
        self._state = _ConnectionState.CLOSED
        self._server.on_connection_lost(self)
        self._abandon_exchanges()
        self._context.on_http1_close()
        self._writer.release()
        self._input_reservation = None

    # --- the state machine --------------------------------------------------------------------------------------------

    def advance_state_machine(self) -> None:
        """Dispatch requests and collect responses until no more progress is possible, then write the output."""
        if self._is_advancing or self._state is _ConnectionState.CLOSED:
            return
        self._is_advancing = True
        has_responded = False
        must_yield = False
        while not must_yield:
            self._has_stream_event = False
            if self._reader.stream is not None:
                self._forward_request_stream(self._reader.stream)
            has_requests = self._read_requests()
            has_responses = self._collect_responses()
            has_responded = has_responded or has_responses
            may_parse_more = (has_requests or has_responses) and self._reader.buffered_bytes > 0
            if self._deferred_exchange is not None and not self._exchanges:
                deferred_exchange = self._deferred_exchange
                self._deferred_exchange = None
                self._dispatch(deferred_exchange)
            elif not (may_parse_more or self._has_stream_event):
                break
            must_yield = self._writer.has_more_responses_than(self._limits.max_pipelined_requests)
        self._is_advancing = must_yield
        if must_yield:  # yield to other connections first
            call_soon_if_open(asyncio.get_running_loop(), self._resume_advancing)
        self._writer.flush()
        self._close_or_keep_reading(has_responded, must_yield)

    def _close_or_keep_reading(self, has_responded: bool, must_yield: bool) -> None:
        if self._state is _ConnectionState.CLOSED:  # closing, or the connection belongs to another protocol now
            return
        if self._state is _ConnectionState.FINISHING and not self._exchanges and not self._writer.has_unsent_tls_chunks:
            self._close_or_linger()
        elif self._has_received_eof and not must_yield and not self._has_pending_requests():
            self._close()
        else:
            self._update_timeout_phase(has_responded)
            self._pause_or_resume_reading(must_yield=must_yield)

    def _resume_advancing(self) -> None:
        self._is_advancing = False
        self.advance_state_machine()

    def _on_stream_event(self) -> None:
        self._has_stream_event = True
        self.advance_state_machine()

    @property
    def _is_closed(self) -> bool:
        return self._state is _ConnectionState.CLOSED

    # --- requests -----------------------------------------------------------------------------------------------------

    def _can_parse_next_request(self) -> bool:
        return (
            self._state is _ConnectionState.OPEN
            and not self._awaits_turn
            and self._deferred_exchange is None
            and self._reader.stream is None
            and not self._writer.is_paused
            and len(self._exchanges) < self._limits.max_pipelined_requests
            and not (self._exchanges and self._context.diversion)
        )

    def _read_requests(self) -> bool:
        """Parse and dispatch all requests that can start now, and return whether there were any."""
        has_requests = False
        while self._reader.buffered_bytes and self._can_parse_next_request():
            if self._turn_lateness is None:
                if not self._server.request_queue.try_take_turn():
                    self._awaits_turn = True
                    self._server.request_queue.wait_for_turn(self._on_turn)
                    break
                self._turn_lateness = 0.0
            diversion = self._context.diversion
            try:
                parsed_request = self._reader.next_request(None if diversion is None else diversion.should_divert)
            except RequestDivertedError:
                assert diversion is not None
                protocol = diversion.create_protocol()
                self.switch_protocol(head=b"", upgraded=protocol)
                if self._has_received_eof:
                    cast(asyncio.Protocol, protocol).eof_received()
                break
            except MalformedRequestError as error:
                self._reject(rejection_response(error.status, error.detail))
                return True
            if parsed_request is None:
                if not self._reader.has_pending_input:  # it was only an empty line
                    self._turn_lateness = None
                break
            has_requests = True
            self._has_sent_continue = False
            head, body = parsed_request
            if isinstance(body, BodyStream):
                self._on_streamed_request(head, body)
            else:
                self._on_request(head, body)
        return has_requests

    def _on_turn(self, lateness: float) -> bool:
        self._awaits_turn = False
        if self._state is not _ConnectionState.OPEN:
            return False
        is_stale = self._has_received_eof and self._server.now() - self._timeouts.started_at >= ABANDONED_AFTER_SECONDS
        if is_stale and self._is_peer_closed():
            self._disconnect()
            return False
        self._turn_lateness = lateness
        self.advance_state_machine()
        return True

    def _create_exchange(self, head: RequestHead, request: HttpRequest) -> Http1Exchange:
        """Create the exchange of the request that has the turn, which ends the turn."""
        exchange = Http1Exchange(self, request, head.minor_version, head.keep_alive)
        exchange.lateness = self._turn_lateness or 0.0
        self._turn_lateness = None
        return exchange

    def _on_request(self, head: RequestHead, body: bytes | None) -> None:
        exchange = self._create_exchange(head, HttpRequest(head.method, head.target, head.headers, body))
        size = len(body or b"")
        if size >= LARGE_BODY_BYTES:
            reserved_bytes = self._limits.body_copy_count * size
            exchange.body_reservation = MemoryReservation(self._server.memory.requests, reserved_bytes, self.client)
        self._body_reservation = None
        if self._exchanges and not (exchange.has_safe_method and self._exchanges[-1].has_safe_method):
            self._deferred_exchange = exchange
        else:
            self._dispatch(exchange)

    def _on_streamed_request(self, head: RequestHead, stream: BodyStream) -> None:
        """Dispatch the request once it is the only one, so that its exchange is first while its body is being read."""
        request = HttpRequest(head.method, head.target, head.headers, body=None, stream=stream)
        exchange = self._create_exchange(head, request)
        self._has_websocket_request = stream.is_tunnel
        # From now on only the bytes that have arrived count, here until the stream's reader charges them.
        memory = self._server.memory
        share = memory.outbound if self._body_reservation is None else memory.requests
        share.charge(stream, self.client)
        self._body_reservation = None
        self._input_reservation = None
        if not stream.is_closed:  # a chunked body can end just above the size limit for buffering
            stream.on_writable = self._on_stream_event
            stream.on_cancel = self._on_stream_event
        self._deferred_exchange = exchange

    def _start_slow_body_timer(self, head: RequestHead) -> None:
        self._server.call_later(STREAM_DELAY_SECONDS, partial(self._stream_slow_body, head))

    def _stream_slow_body(self, head: RequestHead) -> None:
        """Stream the body of `head` if it is still being buffered, unless it must wait for the server."""
        reader = self._reader
        if (
            reader.head_awaiting_body is not head
            or not reader.is_buffering_body
            or (self._read_paused and self._context.must_wait_for_memory(head))
            or self._is_closed
        ):
            return
        if (stream := self._context.offer_stream(head, partial(self._start_slow_body_timer, head))) is not None:
            self._on_streamed_request(head, reader.start_stream(stream))
            self.advance_state_machine()

    def _forward_request_stream(self, stream: BodyStream) -> None:
        """Move the received bytes to the request's stream if its reader wants them."""
        if self._deferred_exchange is not None:
            return
        exchange = self._exchanges[0]
        if stream.is_closed:  # cancelled
            exchange.keep_alive = False
            self._stop_reading_requests()
            return
        if stream.is_tunnel and not self._is_tunnel_open:
            return
        if not (stream.is_writable or self._has_received_eof):
            return
        if stream.expects_continue and stream.is_started and not self._has_sent_continue and exchange.response is None:
            self._has_sent_continue = True
            self._writer.queue((CONTINUE_RESPONSE,))
        try:
            self._reader.fill_stream()
        except MalformedRequestError as error:
            self._reject(rejection_response(error.status, error.detail), error.detail)
            return
        if self._has_received_eof and stream.is_tunnel:
            self._end_tunnel_input()
        if self._reader.stream is None:
            self._has_sent_continue = False
            if not exchange.keep_alive:
                self._stop_reading_requests()
        elif self._has_received_eof:
            self._disconnect()

    @property
    def _is_tunnel_open(self) -> bool:
        return self._streamed_response is not None and self._streamed_response.is_tunnel

    @property
    def _wants_request_body(self) -> bool:
        stream = self._reader.stream
        return stream is not None and stream.is_writable and not stream.is_tunnel

    def _end_tunnel_input(self) -> None:
        if (stream := self._reader.stream) is not None:
            self._reader.fill_stream()
            self._reader.discard()
            stream.end()

    def _stop_reading_requests(self, reason: str = "the response ended before the request body was complete") -> None:
        """Discard all further input. If a request is being streamed, abort its stream with `reason`."""
        if self._state is _ConnectionState.OPEN:
            self._state = _ConnectionState.FINISHING
        stream = self._reader.stream
        self._body_reservation = None
        if self._reader.discard() or stream is not None:
            self._needs_lingering_close = True
        if stream is not None:
            call_logging_errors(partial(stream.abort, reason))

    def _dispatch(self, exchange: Http1Exchange) -> None:
        self._exchanges.append(exchange)
        if not exchange.keep_alive and self._reader.stream is None:
            self._stop_reading_requests()
        try:
            self._context.handler(exchange)
        except ProblemError as error:
            exchange.respond(error.problem.as_response())
        except Exception:
            log.exception("unhandled error in the request handler of port %d", self.port)
            exchange.keep_alive = False
            exchange.respond(internal_error_response())

    def _reject(self, response: HttpResponse, reason: str = "the request was rejected") -> None:
        """Respond to the request that is being read, and close the connection. `reason` aborts its stream, if any."""
        response = self._context.filter_rejection(self._reader.head_awaiting_body, response)
        if self._reader.stream is not None and self._deferred_exchange is None:  # the handler has the request
            if self._streamed_response is not None:
                self._close_after_stream(self._streamed_response, is_complete=False, reason=reason)
                return
            self._abandon_exchanges(reason)
        exchange = Http1Exchange(self, method_only_request(b""), minor_version=1, keep_alive=False)
        self._exchanges.append(exchange)
        self._stop_reading_requests()
        self._deferred_exchange = None
        self._needs_lingering_close = True  # the rest of the rejected request may still arrive
        exchange.respond(response)

    # --- responses ----------------------------------------------------------------------------------------------------

    def is_response_blocked(self, exchange: Http1Exchange) -> bool:
        """Return whether the exchange's response must wait for earlier responses or for the client to read."""
        return self._writer.is_paused or not self._exchanges or self._exchanges[0] is not exchange

    def reserve_response(self, size: int) -> MemoryReservation:
        return self._server.reserve_response(size)

    def _collect_responses(self) -> bool:
        """Move the responses that are next in order to the output buffer, and return whether any were completed."""
        has_responses = False
        while self._exchanges:
            exchange = self._exchanges[0]
            response = exchange.response
            if response is None:
                break
            # The last pending response announces the close if no further request can follow: the server is shutting
            # down, the request body is unfinished, or the client has ended its input.
            if exchange.keep_alive and len(self._exchanges) == 1 and self._deferred_exchange is None:
                exchange.keep_alive = self._server.allows_keep_alive and not (
                    self._reader.stream is not None or (self._has_received_eof and not self._reader.buffered_bytes)
                )
            if response.stream is None:
                if exchange.response_reservation is not None:
                    self._writer.hold_until_sent(exchange.response_reservation)
                    exchange.response_reservation = None
                close = not exchange.keep_alive
                self._writer.queue(encode_response(response, exchange.request.method, exchange.minor_version, close))
            elif not self._forward_response_stream(exchange, response, response.stream):
                break
            del self._exchanges[0]
            has_responses = True
            if not exchange.keep_alive:
                self._abandon_exchanges("the response ended before the request body was complete")
        # A client matches an interim response to its oldest request, so send 100 Continue only after all earlier
        # responses.
        if not self._exchanges and not self._has_sent_continue and self._reader.awaits_continue:
            self._has_sent_continue = True
            self._writer.queue((CONTINUE_RESPONSE,))
        return has_responses

    def _forward_response_stream(self, exchange: Http1Exchange, response: HttpResponse, stream: BodyStream) -> bool:
        """Write the available part of a streamed response, and return whether the next response may follow."""
        streamed_response = self._streamed_response or self._start_response_stream(exchange, response, stream)
        if streamed_response is None:
            return True
        if not streamed_response.write_body():
            return False
        is_complete = streamed_response.write_end()
        if not is_complete or streamed_response.is_close_delimited:
            self._close_after_stream(streamed_response, is_complete=is_complete)
            return False
        self._streamed_response = None
        return True

    def _start_response_stream(
        self, exchange: Http1Exchange, response: HttpResponse, stream: BodyStream
    ) -> StreamedResponse | None:
        """Write the head of a streamed response. Return None if no body follows."""
        method = exchange.request.method
        streamed_response = StreamedResponse(self._writer, response, stream, method, exchange.minor_version)
        if streamed_response.is_close_delimited:
            exchange.keep_alive = False
        allows_tunnel = self._has_websocket_request and self._deferred_exchange is None and len(self._exchanges) == 1
        if not streamed_response.write_head(close=not exchange.keep_alive, allows_tunnel=allows_tunnel):
            call_logging_errors(stream.cancel)
            return None
        exchange.release_request()
        exchange.body_reservation = None
        if not exchange.keep_alive and self._reader.stream is None:
            self._stop_reading_requests()
        self._streamed_response = streamed_response
        streamed_response.start(self._transport, self._on_stream_event)
        return streamed_response

    # --- protocol upgrades --------------------------------------------------------------------------------------------

    def can_upgrade(self, exchange: Http1Exchange) -> bool:
        """Return whether `exchange` is the only pending request and the connection is staying open."""
        is_only_exchange = (
            len(self._exchanges) == 1 and self._exchanges[0] is exchange and self._deferred_exchange is None
        )
        is_closing = self._is_closed or self._has_received_eof or self._server.closing or self._transport.is_closing()
        return is_only_exchange and self._reader.stream is None and not is_closing

    def switch_protocol(self, head: bytes, upgraded: UpgradedConnection) -> None:
        """Write `head` (a 101 response, or nothing), and pass the transport and its unparsed input to `upgraded`."""
        self._exchanges.clear()
        self._state = _ConnectionState.CLOSED
        transport = self._transport
        if head:
            self._writer.queue((head,))
        self._writer.flush()  # earlier responses go first
        self._writer.write_tls_chunks(ignore_backpressure=True)
        remaining_data = self._reader.take_remaining_data()
        if self._read_paused:
            transport.resume_reading()
        has_limited_reads = isinstance(transport.get_protocol(), asyncio.BufferedProtocol)  # see `LimitedReads`
        transport.set_protocol(cast(asyncio.Protocol, upgraded))
        if has_limited_reads and not (self._has_received_eof or transport.is_closing()):
            restart_reading(transport)
        self._server.on_connection_upgraded(self, upgraded)
        self._input_reservation = None
        self._writer.release_stream_reservation()
        upgraded.connection_made(transport)
        if self._writer.is_paused:
            upgraded.pause_writing()
        if remaining_data:
            upgraded.data_received(remaining_data)

    # --- read backpressure --------------------------------------------------------------------------------------------

    def _pause_or_resume_reading(self, *, must_yield: bool = False) -> None:
        """Pause or resume reading from the socket.

        Args:
            must_yield: Whether buffered requests are waiting for the next event-loop iteration.
        """
        if not (must_yield or self._read_paused or self._writer.is_paused or self._reader.has_pending_input):
            return
        read_ahead_bytes = self._reader.buffered_bytes
        if (stream := self._reader.stream) is not None and not stream.is_writable:
            read_ahead_bytes += stream.buffered_bytes
        is_buffer_full = read_ahead_bytes > READ_AHEAD_BYTES and not (
            self._can_parse_next_request() or self._wants_request_body
        )
        # The two directions of a stream are independent. Discarding continues too, because the client may not read
        # before it has sent its whole body.
        is_blocked = self._writer.is_paused and self._streamed_response is None and self._reader.stream is None
        must_pause = must_yield or is_buffer_full or is_blocked or not self._try_reserve_body_memory()
        if must_pause and self._state is _ConnectionState.OPEN:
            if not self._read_paused and not self._transport.is_closing():
                self._read_paused = True
                self._transport.pause_reading()
                input_bytes = self._reader.buffered_bytes + self._reader.received_body_bytes
                self._input_reservation = MemoryReservation(self._server.memory.outbound, input_bytes)
        elif self._read_paused and not self._transport.is_closing():
            self._read_paused = False
            self._input_reservation = None
            self._timeouts.start(self._timeouts.phase, self._server.now())
            self._transport.resume_reading()

    def _try_reserve_body_memory(self) -> bool:
        """Reserve memory for the incoming body if it is large. Return False if reading must wait for the reservation.

        The first `READ_AHEAD_BYTES` need no reservation, so a client cannot block others merely by declaring a large
        body. The rest is reserved in one step, because half-read bodies that filled the memory could never finish.
        """
        size = self._reader.max_body_bytes
        head = self._reader.head_awaiting_body
        may_be_small = head is not None and head.body_length == CHUNKED
        if (
            size < LARGE_BODY_BYTES
            or self._body_reservation is not None
            or self._reader.received_body_bytes < (LARGE_BODY_BYTES if may_be_small else READ_AHEAD_BYTES)
        ):
            return True
        share = self._server.memory.requests
        size *= self._limits.body_copy_count
        if share.has_capacity(size, self.client):
            self._body_reservation = MemoryReservation(share, size, self.client)
            return True
        if not self._awaits_memory:
            self._awaits_memory = True
            share.call_when_available(
                size, partial(call_soon_if_open, asyncio.get_running_loop(), self._on_memory_available), self.client
            )
        return False

    def _on_memory_available(self) -> None:
        self._awaits_memory = False
        self.advance_state_machine()

    # --- closing ------------------------------------------------------------------------------------------------------

    def _close_after_stream(
        self, streamed_response: StreamedResponse, *, is_complete: bool, reason: str = "the response has ended"
    ) -> None:
        """End the streamed response by closing the connection, once the client has the data written so far."""
        self._writer.flush()
        self._state = _ConnectionState.CLOSED
        self._abandon_exchanges(reason)
        self._writer.restart_timeout()
        self._pause_or_resume_reading()
        if streamed_response.is_close_delimited and not is_complete:
            # Only a TCP reset can mark this body as truncated, and a reset discards the kernel's send buffer.
            self._writer.call_when_sent(self.abort, wait_for_ack=True)
        else:
            self._writer.call_when_sent(self._close_without_reset)

    def _close_without_reset(self) -> None:
        set_reset_on_close(self._transport, is_enabled=False)
        self._state = _ConnectionState.FINISHING
        if self._writer.is_tls:  # the client waits for EOF, and TLS has no half-close
            self._needs_lingering_close = False
        self._close_or_linger()

    def _close_or_linger(self) -> None:
        """Close the connection after its last response. If more input may arrive, discard that input first."""
        if not self._needs_lingering_close or self._has_received_eof or self._transport.is_closing():
            self._close()
            return
        self._state = _ConnectionState.LINGERING
        self._timeouts.start_lingering_close(self._server.now())
        self._pause_or_resume_reading()
        half_close(self._transport)  # TLS has no half-close; there the client relies on `Connection: close`

    def _close(self) -> None:
        if self._state is not _ConnectionState.CLOSED:
            self._state = _ConnectionState.CLOSED
            self._writer.write_tls_chunks(ignore_backpressure=True)
            self._writer.restart_timeout()
            self._transport.close()

    def _abandon_exchanges(self, reason: str = CLIENT_DISCONNECTED) -> None:
        """Drop the pending exchanges, notify their handlers and stop their streams. No further request is read."""
        exchanges = self._exchanges
        self._exchanges = []
        self._deferred_exchange = None
        self._streamed_response = None
        # Handlers can call back into the connection, which must not advance in this intermediate state.
        was_advancing = self._is_advancing
        self._is_advancing = True
        for exchange in exchanges:
            call_logging_errors(exchange.notify_disconnect)
        self._stop_reading_requests(reason)
        for exchange in exchanges:
            if exchange.response is not None and exchange.response.stream is not None:
                call_logging_errors(exchange.response.stream.cancel)
        self._is_advancing = was_advancing

    # --- timeouts -----------------------------------------------------------------------------------------------------

    def _update_timeout_phase(self, has_responded: bool) -> None:
        if self._awaits_turn:
            phase = TimeoutPhase.RESPONSE
        elif not self._reader.has_pending_input:
            phase = TimeoutPhase.RESPONSE if self._exchanges else TimeoutPhase.IDLE
        elif self._exchanges:
            # The body's timeouts do not apply in full duplex, where the client may be waiting for the response.
            is_uploading = self._reader.stream is not None and self._streamed_response is None
            # A trusted client may pause, for example to produce the next part. The call's timeouts limit that.
            is_untrusted = not self._limits.trusts_clients
            phase = (
                TimeoutPhase.BODY
                if is_uploading and is_untrusted and self._wants_request_body
                else TimeoutPhase.RESPONSE
            )
        elif self._reader.is_buffering_body:
            phase = TimeoutPhase.BODY
        elif self._reader.buffered_bytes:
            phase = TimeoutPhase.HEAD
        else:
            phase = TimeoutPhase.IDLE
        if has_responded or phase is not self._timeouts.phase:
            self._timeouts.start(phase, self._server.now())
            head = self._reader.head_awaiting_body
            if phase is TimeoutPhase.BODY and head is not None and self._reader.is_buffering_body:
                self._start_slow_body_timer(head)

    def check_timeouts(self, now: float) -> None:
        """Enforce the timeout that currently applies: idle, request head, request body, write or lingering close."""
        timeouts = self._timeouts
        self._writer.release_sent_responses()
        # An open tunnel first delivers what the client sent before it closed.
        if self._has_received_eof or (self._read_paused and not self._is_tunnel_open):
            self._poll_for_disconnect()
        if self._state is _ConnectionState.LINGERING:
            if timeouts.is_lingering_close_over(now, is_shutting_down=self._server.closing):
                self._close()
        elif self._state is _ConnectionState.CLOSED or self._writer.is_paused:
            write_timeout = self._limits.get_write_timeout(is_streamed=self._streamed_response is not None)
            if self._writer.has_stalled(now, write_timeout):
                self._transport.abort()
        elif timeouts.phase is TimeoutPhase.RESPONSE:
            pass  # the handler has its own timeouts
        elif timeouts.phase is TimeoutPhase.BODY:
            if not self._read_paused:
                self._check_body_progress(now)
        elif timeouts.phase is TimeoutPhase.HEAD:
            if detail := timeouts.check_head(now):
                self._reject(rejection_response(408, detail))
        elif now - timeouts.started_at >= (self._context.idle_timeout or self._limits.idle_timeout):
            self._close()

    def _check_body_progress(self, now: float) -> None:
        reserved_bytes = 0 if self._body_reservation is None else self._reader.max_body_bytes
        if detail := self._timeouts.check_body(now, get_min_body_rate(self._server, reserved_bytes)):
            self._reject(rejection_response(408, detail), detail)

    # --- the server's limits and shutdown -----------------------------------------------------------------------------

    @property
    def is_evictable(self) -> bool:
        # Evictable while waiting for a request head, and after the last response has been written.
        if self._state is _ConnectionState.OPEN:
            return self._timeouts.phase in (TimeoutPhase.IDLE, TimeoutPhase.HEAD)
        return self._state is not _ConnectionState.FINISHING

    def is_waiting_for_client(self, now: float) -> bool:
        return self._timeouts.phase is TimeoutPhase.BODY

    def count_unreserved_bytes(self) -> int:
        size = CONNECTION_BYTES
        if self._input_reservation is None:
            size += self._reader.buffered_bytes
            size += self._reader.received_body_bytes if self._body_reservation is None else 0
        if self._reader.is_buffering_body and (head := self._reader.head_awaiting_body) is not None:
            size += count_unreserved_request_bytes(HttpRequest(head.method, head.target, head.headers, body=None))
        if self._deferred_exchange is not None:
            size += count_unreserved_request_bytes(self._deferred_exchange.request)
        return size

    def free_memory(self) -> None:
        is_reading = self._awaits_turn or self._timeouts.phase in (TimeoutPhase.HEAD, TimeoutPhase.BODY)
        if self._state is _ConnectionState.OPEN and is_reading:
            self.reject_slow_requests()
        else:
            self.abort()

    def count_unread_response_bytes(self) -> int:
        size = self._writer.count_unsent_bytes()
        for exchange in self._exchanges:
            if (response := exchange.response) is not None:
                size += len(response.body) if response.stream is None else response.stream.memory_bytes
        return size

    def count_slow_request_bytes(self, now: float) -> int:
        is_recent = now - self._timeouts.started_at < 2 * self._limits.sweep_interval
        if is_recent or self._body_reservation is not None or self._state is not _ConnectionState.OPEN:
            return 0
        deferred_exchange = self._deferred_exchange
        deferred_bytes = 0
        if deferred_exchange is not None and deferred_exchange.body_reservation is None:
            deferred_bytes = len(deferred_exchange.request.body or b"")
        return self._reader.buffered_bytes + self._reader.received_body_bytes + deferred_bytes

    def reject_over_limit(self, limit: int) -> None:
        if self._has_negotiated_http2:  # the client could not parse an HTTP/1.1 response
            self.abort()
        else:
            self._reject(Problem(Code.UNAVAILABLE, f"all {limit} connections are in use").as_response())

    def reject_slow_requests(self) -> None:
        self._reject(SLOW_REQUESTS_PROBLEM.as_response())

    def fail_open_requests(self, problem: Problem) -> None:
        for exchange in list(self._exchanges):
            exchange.fail(problem)

    def drain(self) -> None:
        """Close the connection if it is idle. Otherwise, it closes after its next response."""
        if self._state is _ConnectionState.OPEN and self._timeouts.phase is TimeoutPhase.IDLE:
            self._close()

    def abort(self) -> None:
        self._transport.abort()
