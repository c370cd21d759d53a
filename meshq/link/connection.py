"""One endpoint of a link, which multiplexes requests in both directions. See frames.py for the wire protocol.

A link is the single connection between an app that uses the SDK and its sidecar. An outbound request is a
`_PendingRequest`, which is queued until the remote end has capacity, and then in flight until its response arrives. An
inbound request is a `LinkExchange`, on which the handler calls `respond` or `fail`.

Both ends use this module: the sidecar on a connection upgraded by its HTTP server, the SDK on a connection that it
opened. All work happens in the callbacks of one `asyncio.Protocol`, and the frames of one event-loop iteration are sent
in one write.

Flow control bounds every buffer:

- Each end's HELLO announces how many concurrent requests it accepts. Exceeding that limit is a protocol error that
  closes the link.
- Requests over the remote end's limit are queued locally until their timeout, and then fail with CONNECTION_REFUSED.
  Their senders bound that queue: each is a waiting task of the app, or a message that the sidecar has admitted.
- No new requests are sent while the write buffer is full. The remote end counts a request as in flight until it has
  read the response, so the number of unread responses cannot exceed the announced limit plus
  `MAX_EXTRA_UNREAD_RESPONSES`. If it does, reading pauses until the remote end has read its responses.
- Each stream has its own credit (streams.py), and sends nothing while the write buffer is full.
- The app sends responses above their `reply_credit`, and large requests beyond a total of MESHQ_MAX_BODY, as whole
  streams. Their bodies thus stay in the app until the sidecar has memory for them.

Reading never pauses for a remote end that observes these limits. If each end stopped reading whenever it could not
write, two ends sending each other large frames would deadlock.
"""

import asyncio
import logging
import socket
from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, cast

from meshq.core.errors import Code, Problem, ProblemError
from meshq.core.http.messages import (
    IDEMPOTENT_METHODS,
    BaseHttpExchange,
    FailureKind,
    HttpRequest,
    HttpResponse,
    RequestFailure,
    get_header,
)
from meshq.core.http.streams import STREAM_DELAY_SECONDS, BodyStream, StreamOutcome, StreamUndecidedError
from meshq.core.protocol.wire import DecodeError
from meshq.core.traffic.memory_budget import (
    BODY_COPIES_IN_MEMORY,
    SMALL_BODY_BYTES,
    MemoryBudget,
    MemoryReservation,
    count_large_body_bytes,
)
from meshq.link import frames
from meshq.link.frames import FrameKind, Hello, Pong
from meshq.link.streams import OutgoingStream, StreamMultiplexer
from meshq.runtime.request_queue import RequestQueue
from meshq.runtime.tasks import call_logging_errors, call_soon_if_open, noop, resolve_future, run_with_timeout

if TYPE_CHECKING:  # meshq.interfaces needs msgspec, on which the SDK does not depend
    from meshq.interfaces import UpgradedConnection

logger = logging.getLogger(__name__)

ResponseCallback = Callable[[HttpResponse | RequestFailure], None]

DEFAULT_MAX_CONCURRENT_REQUESTS = 4096
"""Default limit on the remote end's concurrent requests. In practice, an app is limited by its capacity instead."""
HELLO_TIMEOUT_SECONDS = 10.0
WRITE_STALL_TIMEOUT_SECONDS = 60.0
"""The link is aborted if the remote end reads nothing for this long."""
MAX_EXTRA_UNREAD_RESPONSES = 64
"""Extra unread responses allowed beyond the remote end's request limit, for PONGs and for cancelled requests."""

_TIMER_RESOLUTION_SECONDS = 0.001
_LINK_CLOSED_FAILURE = RequestFailure(FailureKind.CONNECTION_REFUSED, "the link is closed")
_LINK_BROKEN_FAILURE = RequestFailure(
    FailureKind.CONNECTION_BROKEN, "the link was disconnected before the response arrived"
)
_CANCELLED_FAILURE = RequestFailure(FailureKind.CANCELLED, "the caller cancelled the request")


class LinkExchange(BaseHttpExchange["Link"]):
    """Implementation of `interfaces.HttpExchange` for a request received over a link."""

    __slots__ = (
        "_discard_request_stream",
        "accepts_stream",
        "body_reservation",
        "handler_task",
        "max_buffered_body",
        "on_interrupt",
        "request_id",
    )

    def __init__(self, link: Link, request_id: int, request: HttpRequest) -> None:
        self.request = request
        self.lateness = 0.0
        self.request_id = request_id
        self.accepts_stream = request.accepts_stream
        self.max_buffered_body = link.remote_max_body
        """The size of the largest response body that the remote end accepts without a stream, in bytes."""
        self.handler_task: asyncio.Task[None] | None = None
        """The task that handles the request, if any. A cancellation is confirmed only when it has ended."""
        self.on_interrupt: Callable[[], None] = noop
        """Called if the request has timed out at the remote end, which still waits for its response or failure."""
        self.body_reservation: MemoryReservation | None = None
        self._discard_request_stream: Callable[[], None] | None = None
        self._connection = link
        self._disconnect_callback = None

    def respond(self, response: HttpResponse) -> None:
        if response.stream is not None:
            self._respond_with_stream(response, response.stream)
        elif len(response.body) > self.max_buffered_body and self.accepts_stream:
            self.respond(HttpResponse(response.status, response.headers, stream=BodyStream.from_bytes(response.body)))
        elif (link := self._detach()) is not None:
            response, reservation = link.reserve_response(self.request, response)
            try:
                frame = frames.encode_response(self.request_id, response)
            except frames.FrameTooLargeError as error:
                frame = frames.encode_failed_frame(
                    self.request_id, RequestFailure(FailureKind.TOO_LARGE, str(error), response.status)
                )
            link.send_response(self.request_id, frame, reservation)

    def _respond_with_stream(self, response: HttpResponse, stream: BodyStream) -> None:
        """Send a streamed response, or cancel `stream` if it cannot be sent.

        The request's own stream stays open until the response has ended.
        """
        if (link := self._connection) is not None:
            try:
                if not self.accepts_stream:
                    raise frames.FrameTooLargeError("the response is a stream, but the request does not accept one")
                link.send_streamed_response(self.request_id, response, stream)
            except frames.FrameTooLargeError as error:
                self.fail(RequestFailure(FailureKind.TOO_LARGE, str(error)))
            else:
                self._connection = None
                self._disconnect_callback = None
                self.on_interrupt = noop
                if (discard := self._discard_request_stream) is not None:
                    self._discard_request_stream = None
                    stream.add_done_callback(lambda _: discard())
                return
        stream.cancel()

    def receive_stream(self, streams: StreamMultiplexer, stream_id: int, body: BodyStream, max_bytes: float) -> None:
        """Receive the request's stream until the response ends. A body of more than `max_bytes` gets a 413."""
        streams.receive(stream_id, body, max_bytes, partial(self._reject_stream, max_bytes))
        self._discard_request_stream = partial(streams.discard, stream_id, body, "the request has ended")

    def _reject_stream(self, max_bytes: float) -> None:
        """Respond with 413 in place of the handler, and stop the handler as if its client had disconnected."""
        on_disconnect = self._disconnect_callback
        self.respond(_stream_too_large_response(max_bytes))
        if on_disconnect is not None:
            on_disconnect()

    def notify_disconnect(self) -> None:
        try:
            super().notify_disconnect()
        finally:
            self._detach()

    def fail(self, failure: RequestFailure) -> None:
        if (link := self._detach()) is not None:
            link.send_response(self.request_id, frames.encode_failed_frame(self.request_id, failure))

    def _detach(self) -> Link | None:
        """End the exchange and its request stream. Return the link to respond on, or None if it had already ended."""
        link = self._connection
        self._connection = None
        self._disconnect_callback = None
        self.on_interrupt = noop
        if (discard := self._discard_request_stream) is not None:
            self._discard_request_stream = None
            discard()
        return link


@dataclass(slots=True, eq=False)
class _PendingRequest:
    """An outbound request that is queued or waiting for its response."""

    request_id: int
    request: HttpRequest
    on_done: ResponseCallback
    timeout_timer: asyncio.TimerHandle | None = None
    outgoing_stream: OutgoingStream | None = None
    is_cancelled: bool = False


class _UnreadResponse(NamedTuple):
    end_offset: int
    """The position in the link's output at which the response ends."""
    reservation: MemoryReservation | None


class Link(asyncio.Protocol):
    """One endpoint of a link.

    Args:
        on_request: Handles the remote end's requests.
        serves: Announced in HELLO: whether this app has request handlers.
        has_port: Announced in HELLO: whether this app also runs an HTTP server, for requests that match no handler.
        routes: Announced in HELLO: this app's routes with their options, as JSON.
        is_client_only: Announced in HELLO: whether this sidecar delivers no messages.
        max_concurrent_requests: Announced in HELLO: how many requests the remote end can have in flight.
        max_body: Maximum size of a received request or response body that is not streamed, in bytes.
        max_stream_body: Maximum size of a received request stream, in bytes. With 0, requests with a stream get a 413.
        get_health: Returns the health status to send in a PONG.
        memory: The sidecar's memory budget, or None at the app's endpoint.
        request_queue: The queue in which inbound requests wait for the sidecar's CPU, or None at the app's endpoint.
        stream_filter: Decides whether a whole body that does not fit into memory is passed on as a stream.
        on_hello: Called when the remote end's HELLO arrives.
        on_goodbye: Called when the remote end stops accepting new requests.
        on_disconnect: Called when the connection has closed.
    """

    def __init__(
        self,
        on_request: Callable[[LinkExchange], None],
        *,
        serves: bool = False,
        has_port: bool = False,
        routes: bytes = b"",
        is_client_only: bool = False,
        max_concurrent_requests: int = DEFAULT_MAX_CONCURRENT_REQUESTS,
        max_body: int = frames.MAX_FRAME_BYTES,
        max_stream_body: float = float("inf"),
        get_health: Callable[[], Pong] = Pong,
        memory: MemoryBudget | None = None,
        request_queue: RequestQueue | None = None,
        stream_filter: Callable[[HttpRequest], bool] = lambda _: False,
        on_hello: Callable[[Link], None] = noop,
        on_goodbye: Callable[[Link], None] = noop,
        on_disconnect: Callable[[Link], None] = noop,
    ) -> None:
        self.remote_hello: Hello | None = None
        """The remote end's HELLO, or None until it arrives."""
        self.remote_max_body = frames.MAX_BODY_BYTES
        """The size of the largest body that can be sent without a stream, in bytes."""
        self.is_draining = False
        """Whether this endpoint has sent GOODBYE, and so rejects new requests."""
        self.is_remote_draining = False
        """Whether the remote end accepts no new requests, because it has sent GOODBYE or disconnected."""
        self.closed_event = asyncio.Event()
        self._on_request = on_request
        self._local_hello = Hello(
            requests=max_concurrent_requests,
            serves=serves,
            port=has_port,
            stream_above=min(max_body, frames.MAX_BODY_BYTES),
            routes=routes,
            client_only=is_client_only,
        )
        self._max_body = max_body
        self._max_stream_body = max_stream_body
        self._streams = StreamMultiplexer(self._write, self._flush, self._close_if_drained)
        self._response_streams: set[BodyStream] = set()
        self._get_health = get_health
        self._memory = memory
        self._request_queue = request_queue
        self._stream_filter = stream_filter
        self._on_hello = on_hello
        self._on_goodbye = on_goodbye
        self._on_disconnect = on_disconnect
        self._notify_server_of_close: Callable[[UpgradedConnection], None] = noop
        self._loop = asyncio.get_running_loop()
        self._transport = cast(asyncio.Transport, None)
        self._reader = frames.FrameReader()
        # Start of the current timeout: the wait for HELLO, or for the remote end to read.
        self._timeout_started_at = self._loop.time()
        self._min_write_buffer_bytes = 0  # since the buffer filled; a smaller size shows that the remote end reads
        # Outbound requests.
        self._last_issued_id = 0
        """The last ID given to a request, ping or response stream. A request's stream uses the ID of its request."""
        self._in_flight_requests: dict[int, _PendingRequest] = {}
        self._queued_requests: OrderedDict[int, _PendingRequest] = OrderedDict()
        """Requests waiting until they can be sent, in FIFO order. A dict finds its first item slowly after deletions."""
        self._pong_futures: dict[int, asyncio.Future[Pong | None]] = {}
        self._goodbye_ping_id = 0
        """ID of the PING that is sent after the local GOODBYE. Its PONG acknowledges the GOODBYE."""
        self._is_goodbye_acked = False
        """Whether the remote end has acknowledged the local GOODBYE with a PONG, and so will send no more requests."""
        # Inbound requests.
        self._inbound_exchanges: dict[int, LinkExchange] = {}
        self._waiting_exchanges: deque[LinkExchange] = deque()
        """Those that wait for a turn. Any of this link's turns starts the oldest, because events must keep their order."""
        # Output buffering.
        self._output_frames: list[bytes] = []
        self._total_output_bytes = 0
        """Total bytes queued for writing."""
        self._total_flushed_bytes = 0
        """Total bytes passed to the transport."""
        self._write_paused = False
        self._read_paused = False
        self._unread_responses: deque[_UnreadResponse] = deque()
        """The unsent responses that are large, or that were queued while writing was paused."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        sock = transport.get_extra_info("socket")
        if sock is not None and sock.family != socket.AF_UNIX:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._write(frames.encode_hello(self._local_hello))

    def data_received(self, data: bytes) -> None:
        try:
            for frame in self._reader.feed(data):
                kind = frame[0]
                handler = _FRAME_HANDLERS.get(kind)
                if handler is not None:
                    if self.remote_hello is None and kind != FrameKind.HELLO:
                        raise DecodeError(f"a frame of kind {kind} arrived before HELLO")
                    handler(self, frame)
                if self._transport.is_closing():
                    return
        except DecodeError as error:
            logger.warning("protocol error on the link: %s; closing it", error)
            self.abort()

    def eof_received(self) -> None:
        """Close the transport on EOF. The remote end is gone, because a graceful shutdown never half-closes."""

    def pause_writing(self) -> None:
        self._write_paused = True
        self._streams.set_paused(True)
        self._reset_write_timeout()

    def resume_writing(self) -> None:
        self._write_paused = False
        self._unread_responses.clear()
        if self._read_paused:
            self._read_paused = False
            self._transport.resume_reading()
        self._send_queued_requests()
        self._streams.set_paused(False)

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed_event.set()
        self.is_remote_draining = True
        self._unread_responses.clear()
        in_flight_requests = self._in_flight_requests
        self._in_flight_requests = {}
        queued_requests = self._queued_requests
        self._queued_requests = OrderedDict()
        exchanges = self._inbound_exchanges
        self._inbound_exchanges = {}
        pong_futures = self._pong_futures
        self._pong_futures = {}
        for pending_request in in_flight_requests.values():
            self._run_response_callback(pending_request, _LINK_BROKEN_FAILURE)
        for pending_request in queued_requests.values():
            self._run_response_callback(pending_request, _LINK_CLOSED_FAILURE)
        for exchange in exchanges.values():
            call_logging_errors(exchange.notify_disconnect)
        self._streams.abort_all("the link between the app and its sidecar was disconnected")
        for future in pong_futures.values():
            resolve_future(future, result=None)
        self._notify_server_of_close(self)
        self._on_disconnect(self)

    @property
    def file_descriptors(self) -> list[int]:
        sock = self._transport.get_extra_info("socket")
        return [sock.fileno()] if sock is not None and sock.fileno() >= 0 else []

    @property
    def pending_count(self) -> int:
        """The number of outbound requests that are queued or in flight, plus the number of open streams."""
        return len(self._in_flight_requests) + len(self._queued_requests) + len(self._streams)

    @property
    def has_open_requests(self) -> bool:
        """Whether the remote end has yet to complete its response to one of this endpoint's requests."""
        is_streaming = any(not stream.is_closed for stream in self._response_streams)
        return is_streaming or bool(self._in_flight_requests or self._queued_requests)

    def request(self, request: HttpRequest, timeout: float | None, on_done: ResponseCallback) -> Callable[[], None]:
        """Send a request like `interfaces.HttpClient`, and return a function that cancels it.

        Unlike with that interface, `on_done` can be called before this method returns. A CONNECTION_REFUSED failure
        means that the remote end has not processed the request. A cancelled request ends when the remote end's handler
        has ended.

        A body that is too large for the remote end to accept in one frame is streamed. `timeout` restarts whenever a
        part of the request's stream is sent. That stream is cancelled when the response ends. If it was never started,
        it stays usable after a failure, and after a response with `Meshq-Unhandled`.
        """
        if self.is_remote_draining or self._transport.is_closing():
            on_done(_LINK_CLOSED_FAILURE)
            return noop
        self._last_issued_id += 1
        pending_request = _PendingRequest(self._last_issued_id, request, on_done)
        if timeout is not None:
            pending_request.timeout_timer = self._loop.call_later(timeout, self._on_timeout, pending_request, timeout)
        if self._can_send and not self._queued_requests:
            self._send_request(pending_request)
        else:
            self._queued_requests[pending_request.request_id] = pending_request
        return lambda: self._cancel_request(pending_request)

    def _cancel_request(self, pending_request: _PendingRequest) -> None:
        """Fail a queued request now. One in flight stays pending until the remote end responds or confirms CANCEL."""
        if pending_request.request_id not in self._in_flight_requests:
            self._abandon_request(pending_request, _CANCELLED_FAILURE)
        elif not pending_request.is_cancelled:
            pending_request.is_cancelled = True
            self._write(frames.encode_cancel(pending_request.request_id))

    async def ping(self, timeout: float) -> Pong | None:
        """Return the remote end's health, or None if the link closes or no PONG arrives within `timeout` seconds."""
        if self._transport.is_closing():
            return None
        self._last_issued_id += 1
        ping_id = self._last_issued_id
        future: asyncio.Future[Pong | None] = self._loop.create_future()
        self._pong_futures[ping_id] = future
        self._write(frames.encode_ping(ping_id))
        try:
            return future.result() if await run_with_timeout(future, timeout) else None
        finally:
            self._pong_futures.pop(ping_id, None)

    @property
    def _can_send(self) -> bool:
        return (
            self.remote_hello is not None
            and len(self._in_flight_requests) < self.remote_hello.requests
            and not self._write_paused
        )

    def _send_request(self, pending_request: _PendingRequest) -> None:
        request = pending_request.request
        request_id = pending_request.request_id
        if request.stream is not None or (request.body is not None and len(request.body) > self.remote_max_body):
            stream = request.stream or BodyStream.from_bytes(request.body or b"")
            request = request._replace(body=None, stream=stream)
            pending_request.request = request
        elif count_large_body_bytes(request.body) and self._must_hold_back(request):
            request = request._replace(body=None, stream=BodyStream.from_bytes(request.body or b"", is_whole=True))
            pending_request.request = request
        try:
            frame = frames.encode_request(request_id, request, stream_id=request_id)
        except frames.FrameTooLargeError as error:
            self._run_response_callback(pending_request, _too_large_response(str(error)))
            return
        self._in_flight_requests[request_id] = pending_request
        self._write(frame)
        if request.stream is not None:
            pending_request.outgoing_stream = self._streams.send(request_id, request.stream, is_request=True)

    def _must_hold_back(self, request: HttpRequest) -> bool:
        """Return whether a large body stays in the app until the sidecar asks for it."""
        is_ordered = get_header(request.headers, b"meshq-key") is not None  # later requests must not overtake it
        if self._memory is not None or is_ordered:
            return False
        sent_bytes = sum(count_large_body_bytes(other.request.body) for other in self._in_flight_requests.values())
        return sent_bytes + count_large_body_bytes(request.body) > self.remote_max_body

    def _send_queued_requests(self) -> None:
        while self._queued_requests and self._can_send:
            _, oldest = self._queued_requests.popitem(last=False)
            self._send_request(oldest)

    def _on_timeout(self, pending_request: _PendingRequest, timeout: float) -> None:
        stream = pending_request.outgoing_stream
        if stream is not None:
            # The timeout restarts whenever a part of the stream is sent, and does not run while the stream is
            # starved, which means that it is waiting for its own producer.
            delay = timeout if stream.body.is_starved else stream.last_sent_at + timeout - self._loop.time()
            if stream.body.is_starved or delay > _TIMER_RESOLUTION_SECONDS:
                pending_request.timeout_timer = self._loop.call_later(delay, self._on_timeout, pending_request, timeout)
                return
        extend_timeout = pending_request.request.extend_timeout
        if extend_timeout is not None and (delay := extend_timeout()):
            pending_request.timeout_timer = self._loop.call_later(delay, self._on_timeout, pending_request, timeout)
            return
        if pending_request.request_id in self._queued_requests:
            detail = f"the link's remote end had no capacity for the request within {timeout:g} s"
            failure = RequestFailure(FailureKind.CONNECTION_REFUSED, detail)
        else:
            failure = RequestFailure(FailureKind.TIMEOUT, f"no response within {timeout:g} s")
            on_overdue = pending_request.request.on_overdue
            if on_overdue is not None and not pending_request.is_cancelled:
                abandon = partial(self._abandon_request, pending_request, failure)
                pending_request.timeout_timer = self._loop.call_later(on_overdue(), abandon)
                self._write(frames.encode_interrupt(pending_request.request_id))
                return
        self._abandon_request(pending_request, failure)

    def _abandon_request(self, pending_request: _PendingRequest, failure: RequestFailure) -> None:
        """Fail a request without waiting for the remote end. Does nothing if the request has already ended."""
        if self._in_flight_requests.pop(pending_request.request_id, None) is not None:
            self._write(frames.encode_cancel(pending_request.request_id))
            self._send_queued_requests()
        elif self._queued_requests.pop(pending_request.request_id, None) is None:
            return
        self._run_response_callback(pending_request, failure)
        self._close_if_drained()

    def _run_response_callback(self, pending_request: _PendingRequest, outcome: HttpResponse | RequestFailure) -> None:
        if pending_request.timeout_timer is not None:
            pending_request.timeout_timer.cancel()
        if pending_request.is_cancelled:
            if isinstance(outcome, HttpResponse) and outcome.stream is not None:
                outcome.stream.cancel()
            outcome = _CANCELLED_FAILURE
        if pending_request.request.stream is not None:
            if isinstance(outcome, HttpResponse) and outcome.stream is not None:
                outcome.stream.add_done_callback(lambda _: self._end_request_stream(pending_request, outcome))
            else:
                self._end_request_stream(pending_request, outcome)
        call_logging_errors(pending_request.on_done, outcome)

    def _end_request_stream(self, pending_request: _PendingRequest, outcome: HttpResponse | RequestFailure) -> None:
        if pending_request.outgoing_stream is not None:
            self._streams.withdraw(pending_request.outgoing_stream)
        stream = pending_request.request.stream
        if stream is not None and isinstance(outcome, HttpResponse) and not frames.is_unhandled(outcome):
            call_logging_errors(stream.cancel)

    def _handle_hello(self, frame: list[object]) -> None:
        if self.remote_hello is not None:
            raise DecodeError("received a second HELLO")
        self.remote_hello = frames.decode_hello(frame)
        self.remote_max_body = min(self.remote_hello.stream_above, frames.MAX_BODY_BYTES)
        self._on_hello(self)
        self._send_queued_requests()

    def _handle_request(self, frame: list[object]) -> None:
        request_id = frames.decode_id(frame)
        if request_id in self._inbound_exchanges or len(self._inbound_exchanges) >= self._local_hello.requests:
            raise DecodeError(f"REQUEST {request_id} reuses an ID in flight, or exceeds the concurrency limit")
        try:
            request = frames.decode_request(frame)
        except DecodeError as error:  # fail only this request, not the link
            rejection = Problem(Code.BAD_REQUEST, str(error)).as_response()
            self._write_response(frames.encode_response(request_id, rejection))
            return
        exchange = LinkExchange(self, request_id, request)
        self._inbound_exchanges[request_id] = exchange
        stream = request.stream
        if stream is None:
            is_too_large = len(request.body or b"") > self._max_body
        elif stream.is_whole:
            is_too_large = stream.length is None or stream.length > self._max_body
            exchange.receive_stream(self._streams, frames.get_stream_id(frame), stream, self._max_body)
        else:
            is_too_large = not self._max_stream_body  # streams are disabled
            max_bytes = float("inf") if stream.is_tunnel else self._max_stream_body
            exchange.receive_stream(self._streams, frames.get_stream_id(frame), stream, max_bytes)
        if self.is_draining:
            exchange.fail(RequestFailure(FailureKind.CONNECTION_REFUSED, "the link's remote end is shutting down"))
        elif stream is not None and not stream.is_whole and 0 < self._max_stream_body < (stream.length or 0):
            exchange.respond(_stream_too_large_response(self._max_stream_body))
        elif is_too_large:
            detail = f"the body is over {self._max_body} bytes, the limit of MESHQ_MAX_BODY"
            exchange.respond(_too_large_response(detail))
        elif stream is not None and stream.is_whole:
            self._collect_request(exchange, stream)
        elif self._memory is None or not (size := count_large_body_bytes(request.body)):
            self._dispatch(exchange)
        elif self._memory.requests.is_overdrawn:
            exchange.respond(Problem(Code.OVERLOADED, "the app's requests exceed MESHQ_MAX_MEMORY").as_response())
        else:
            exchange.body_reservation = MemoryReservation(self._memory.requests, BODY_COPIES_IN_MEMORY * size)
            self._dispatch(exchange)

    def _collect_request(self, exchange: LinkExchange, stream: BodyStream) -> None:
        """Pass a request to the handler with its whole body. Without the memory for that, stream the body or wait."""
        if self._memory is not None and not stream.is_closed:
            share = self._memory.requests
            size = BODY_COPIES_IN_MEMORY * (stream.length or 0)
            destination = _get_destination(exchange.request)  # a slow one must leave memory for the others
            if share.has_capacity(size, destination):
                exchange.body_reservation = MemoryReservation(share, size, destination)
            else:
                retry = partial(self._collect_request, exchange, stream)
                try:
                    should_stream = self._max_stream_body and self._stream_filter(exchange.request)
                except StreamUndecidedError:
                    self._loop.call_later(STREAM_DELAY_SECONDS, retry)
                    return
                if should_stream:
                    stream.is_whole = False
                    self._dispatch(exchange)
                else:
                    share.call_when_available(size, partial(call_soon_if_open, self._loop, retry), destination)
                return
        parts: list[bytes] = []

        def read() -> None:
            parts.append(stream.read())
            if stream.outcome is StreamOutcome.COMPLETED:
                exchange.request = exchange.request._replace(body=b"".join(parts), stream=None)
                self._dispatch(exchange)
            elif stream.has_outcome:
                exchange.fail(RequestFailure(FailureKind.CONNECTION_REFUSED, "the request's body is incomplete"))

        stream.start(read)

    def _dispatch(self, exchange: LinkExchange) -> None:
        queue = self._request_queue
        if queue is None or queue.try_take_turn():
            self._start_request(exchange)
        else:
            self._waiting_exchanges.append(exchange)
            body = exchange.request.body
            queue.wait_for_turn(self._on_turn, len(body or b"") - count_large_body_bytes(body))

    def _on_turn(self, lateness: float) -> bool:
        exchange = self._waiting_exchanges.popleft()
        if self._inbound_exchanges.get(exchange.request_id) is not exchange:
            return False
        exchange.lateness = lateness
        self._start_request(exchange)
        return True

    def _start_request(self, exchange: LinkExchange) -> None:
        try:
            self._on_request(exchange)
        except ProblemError as problem_error:
            exchange.respond(problem_error.problem.as_response())
        except Exception:
            logger.exception("unhandled error in the handler for a link request")
            exchange.fail(RequestFailure(FailureKind.CONNECTION_BROKEN, "internal error"))

    def _handle_response(self, frame: list[object]) -> None:
        pending_request = self._in_flight_requests.pop(frames.decode_id(frame), None)
        if pending_request is None:  # it has timed out
            self._refuse_stream(frame)
            return
        try:
            response = frames.decode_response(frame)
            outcome: HttpResponse | RequestFailure = response
            if response.stream is not None:
                _check_stream_is_accepted(pending_request.request, response.stream)
                self._streams.receive(frames.get_stream_id(frame), response.stream)
                self._response_streams.add(response.stream)
                response.stream.add_done_callback(self._response_streams.discard)
            elif len(response.body) > self._max_body:
                detail = f"the response is over the limit of {self._max_body} bytes"
                outcome = RequestFailure(FailureKind.TOO_LARGE, detail, response.status)
        except DecodeError as error:
            self._refuse_stream(frame)
            outcome = RequestFailure(FailureKind.CONNECTION_BROKEN, str(error))
        self._complete_request(pending_request, outcome)

    def _refuse_stream(self, response_frame: list[object]) -> None:
        if (stream_id := frames.get_stream_id(response_frame)) != frames.NO_STREAM_ID:
            self._write(frames.encode_stop(stream_id))

    def _handle_failed_frame(self, frame: list[object]) -> None:
        request_id = frames.decode_id(frame)
        failure = frames.decode_failed_frame(frame)
        pending_request = self._in_flight_requests.pop(request_id, None)
        if pending_request is not None:
            self._complete_request(pending_request, failure)

    def _complete_request(self, pending_request: _PendingRequest, outcome: HttpResponse | RequestFailure) -> None:
        self._run_response_callback(pending_request, outcome)
        if self._queued_requests:
            self._send_queued_requests()
        self._close_if_drained()

    def _handle_cancel(self, frame: list[object]) -> None:
        exchange = self._inbound_exchanges.pop(frames.decode_id(frame), None)
        if exchange is None:
            return
        call_logging_errors(exchange.notify_disconnect)
        confirmation = frames.encode_failed_frame(exchange.request_id, _CANCELLED_FAILURE)
        if exchange.handler_task is None:
            self._write_response(confirmation)
        else:
            exchange.handler_task.add_done_callback(lambda _: self._write_response(confirmation))
        self._close_if_drained()

    def _handle_interrupt(self, frame: list[object]) -> None:
        exchange = self._inbound_exchanges.get(frames.decode_id(frame))
        if exchange is not None:
            call_logging_errors(exchange.on_interrupt)

    def _handle_goodbye(self, frame: list[object]) -> None:
        if self.is_remote_draining:
            return
        self.is_remote_draining = True
        queued_requests = self._queued_requests
        self._queued_requests = OrderedDict()
        for pending_request in queued_requests.values():
            self._run_response_callback(pending_request, _LINK_CLOSED_FAILURE)
        self._on_goodbye(self)
        self._close_if_drained()

    def _handle_ping(self, frame: list[object]) -> None:
        self._write_response(frames.encode_pong(frames.decode_id(frame), self._get_health()))

    def _handle_pong(self, frame: list[object]) -> None:
        ping_id = frames.decode_id(frame)
        pong = frames.decode_pong(frame)
        if self.is_draining and ping_id == self._goodbye_ping_id:
            self._is_goodbye_acked = True
            self._close_if_drained()
        future = self._pong_futures.get(ping_id)
        if future is not None:
            resolve_future(future, pong)

    def reserve_response(
        self, request: HttpRequest, response: HttpResponse
    ) -> tuple[HttpResponse, MemoryReservation | None]:
        """Count a response until the app has read it. Replace it with an error if the sidecar is out of memory."""
        if self._memory is None or len(response.body) < SMALL_BODY_BYTES:
            return response, None
        self._release_sent_responses()
        if not self._memory.outbound.is_overdrawn:
            return response, MemoryReservation(self._memory.outbound, len(response.body))
        detail = "the response was dropped, because the app's unread responses exceed MESHQ_MAX_MEMORY"
        retryable = request.method.decode("latin-1") in IDEMPOTENT_METHODS
        error = Problem(Code.BAD_GATEWAY, detail, retryable=retryable).as_response()
        error.headers.extend(header for header in response.headers if header[0] == b"Meshq-Message-Id")
        return error, None

    def send_response(self, request_id: int, frame: bytes, reservation: MemoryReservation | None = None) -> None:
        """Send an encoded response. `reservation` is held until the response has left the write buffer."""
        if self._inbound_exchanges.pop(request_id, None) is not None:
            self._write_response(frame, reservation)
            self._close_if_drained()

    def send_streamed_response(self, request_id: int, response: HttpResponse, stream: BodyStream) -> None:
        """Send a response with a stream. Raise `FrameTooLargeError` if its headers exceed the link's limits."""
        self._last_issued_id += 1
        frame = frames.encode_response(request_id, response, self._last_issued_id)
        self._streams.send(self._last_issued_id, stream, is_request=False)
        self.send_response(request_id, frame)

    def send_goodbye(self) -> None:
        """Start a graceful shutdown: reject new requests, and close once no requests or streams remain. Idempotent."""
        if not self.is_draining and not self._transport.is_closing():
            self.is_draining = True
            self._last_issued_id += 1
            self._goodbye_ping_id = self._last_issued_id
            self._write(frames.encode_goodbye())
            self._write(frames.encode_ping(self._goodbye_ping_id))

    def _close_if_drained(self) -> None:
        """Close the connection if the remote end has acknowledged GOODBYE, and no requests or streams remain."""
        if self._is_goodbye_acked and not (
            self._inbound_exchanges or self._in_flight_requests or self._queued_requests or self._streams
        ):
            self._flush()
            self._reset_write_timeout()
            self._transport.close()

    def abort(self) -> None:
        self._transport.abort()

    def on_close(self, callback: Callable[[UpgradedConnection], None]) -> None:
        self._notify_server_of_close = callback

    def drain(self) -> None:
        self.send_goodbye()

    def check_timeouts(self, now: float) -> None:
        """Enforce the HELLO and write timeouts. Call this about once a second."""
        self._release_sent_responses()
        if self._write_paused or self._transport.is_closing():
            unsent_bytes = self._transport.get_write_buffer_size()
            if unsent_bytes < self._min_write_buffer_bytes:
                self._min_write_buffer_bytes = unsent_bytes
                self._timeout_started_at = now
            elif now - self._timeout_started_at >= WRITE_STALL_TIMEOUT_SECONDS:
                self.abort()
        elif self.remote_hello is None and now - self._timeout_started_at >= HELLO_TIMEOUT_SECONDS:
            self.abort()

    def _reset_write_timeout(self) -> None:
        self._timeout_started_at = self._loop.time()
        self._min_write_buffer_bytes = self._transport.get_write_buffer_size()

    def _write_response(self, frame: bytes, reservation: MemoryReservation | None = None) -> None:
        """Queue a response frame, and pause reading if the remote end has too many unread responses."""
        self._write(frame)
        if reservation is None and not self._write_paused:
            return
        self._unread_responses.append(_UnreadResponse(self._total_output_bytes, reservation))
        self._release_sent_responses()
        unread_count = len(self._unread_responses) + len(self._inbound_exchanges)
        is_over_limit = unread_count > self._local_hello.requests + MAX_EXTRA_UNREAD_RESPONSES
        if is_over_limit and self._write_paused and not self._read_paused:
            self._read_paused = True
            self._transport.pause_reading()

    def _release_sent_responses(self) -> None:
        responses = self._unread_responses
        if responses:
            sent_bytes = self._total_flushed_bytes - self._transport.get_write_buffer_size()
            while responses and responses[0].end_offset <= sent_bytes:
                responses.popleft()

    def _write(self, frame: bytes) -> None:
        self._total_output_bytes += len(frame)
        if not self._output_frames:
            self._loop.call_soon(self._flush)
        self._output_frames.append(frame)

    def _flush(self) -> None:
        output = self._output_frames
        self._output_frames = []
        if output and not self._transport.is_closing():
            self._total_flushed_bytes = self._total_output_bytes
            self._transport.write(b"".join(output))
            self._release_sent_responses()


_FRAME_HANDLERS: dict[int, Callable[[Link, list[object]], None]] = {
    FrameKind.HELLO: Link._handle_hello,
    FrameKind.REQUEST: Link._handle_request,
    FrameKind.RESPONSE: Link._handle_response,
    FrameKind.FAILED: Link._handle_failed_frame,
    FrameKind.CANCEL: Link._handle_cancel,
    FrameKind.INTERRUPT: Link._handle_interrupt,
    FrameKind.GOODBYE: Link._handle_goodbye,
    FrameKind.PING: Link._handle_ping,
    FrameKind.PONG: Link._handle_pong,
    FrameKind.DATA: lambda link, frame: link._streams.handle_data(frame),
    FrameKind.END: lambda link, frame: link._streams.handle_end(frame),
    FrameKind.ABORT: lambda link, frame: link._streams.handle_abort(frame),
    FrameKind.CREDIT: lambda link, frame: link._streams.handle_credit(frame),
    FrameKind.STOP: lambda link, frame: link._streams.handle_stop(frame),
}


def _check_stream_is_accepted(request: HttpRequest, stream: BodyStream) -> None:
    is_tunnel_request = request.stream is not None and request.stream.is_tunnel
    if not request.accepts_stream or (stream.is_tunnel and not is_tunnel_request):
        raise DecodeError("the RESPONSE frame has a stream that its request does not accept")


def _stream_too_large_response(max_bytes: float) -> HttpResponse:
    return _too_large_response(f"the body is over {max_bytes} bytes, the limit of MESHQ_MAX_STREAM_BODY")


def _get_destination(request: HttpRequest) -> str:
    """Return the start of a target such as `/v1/call/<address>/<path>`, up to its address."""
    return b"/".join(request.target.split(b"/", maxsplit=4)[:4]).decode("latin-1")


def _too_large_response(detail: str) -> HttpResponse:
    return Problem(Code.TOO_LARGE, detail).as_response()
