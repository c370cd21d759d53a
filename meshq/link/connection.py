"""One end of a link (frames.py has its frames): requests both ways over one connection, answered in any order.

Both ends run this: the sidecar on a connection that its HTTP server handed over, the SDK on one that it opened.
Everything happens in callbacks of one asyncio.Protocol; the frames of one turn of the event loop leave in one write.

Everything here has a bound:

- Each end says in its HELLO how many requests the other end may have open. One more is a fault that ends the link.
- Requests beyond that number wait here, at most MAX_QUEUED_REQUESTS. More are REFUSED.
- While the other end's socket is full, no new request is sent. A request stays open until the other end has read its
  answer, so at most as many answers lie here unread as requests were granted, and MAX_PIPELINED_PINGS more. If an end sends
  more all the same, this end stops reading from it until it has read its answers.

An end that keeps to these numbers is always read from. If each end stopped reading whenever it cannot write, two ends
that send each other large frames would deadlock."""

import asyncio
import logging
import socket
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import cast

from meshq.core.errors import Code, Problem, ProblemError
from meshq.core.http import BaseHttpExchange, FailureKind, HttpRequest, HttpResponse, RequestFailure
from meshq.core.protocol.message import DecodeError
from meshq.core.traffic.limits import SMALL_BODY_BYTES, MemoryReservation, ResponseBufferBudget
from meshq.interfaces import UpgradedConnection
from meshq.link import frames
from meshq.link.frames import FrameKind, Hello, Pong
from meshq.tasks import call_logging_errors, noop, resolve_future, run_with_timeout

logger = logging.getLogger(__name__)

ResponseCallback = Callable[[HttpResponse | RequestFailure], None]

DEFAULT_MAX_CONCURRENT_REQUESTS = 4096
"""How many requests the other end may have open, by default. An app's real limit is its capacity."""
MAX_QUEUED_REQUESTS = 10_000
HELLO_TIMEOUT_SECONDS = 10.0
WRITE_STALL_TIMEOUT_SECONDS = 60.0
"""The link ends if the other end reads nothing for this many seconds."""
MAX_PIPELINED_PINGS = 64
"""The most unread answers to PINGs and to cancelled requests."""

_LINK_CLOSED = RequestFailure(FailureKind.CONNECTION_REFUSED, "the link is closed")
_LINK_BROKEN = RequestFailure(FailureKind.CONNECTION_BROKEN, "the link broke before the answer came")
_CANCELLED = RequestFailure(FailureKind.CANCELLED, "not waited for any more")


class LinkExchange(BaseHttpExchange):
    """meshq.interfaces.HttpExchange for one request that came over a link."""

    __slots__ = ("request_id",)

    def __init__(self, link: "Link", request_id: int, request: HttpRequest) -> None:
        self.request = request
        self.request_id = request_id
        self._connection: Link | None = link
        self._disconnect_callback = None

    def respond(self, response: HttpResponse) -> None:
        if (link := self._detach()) is not None:
            response, reservation = link.reserve_response(self.request, response)
            try:
                frame = frames.encode_response(self.request_id, response)
            except frames.FrameTooLargeError as error:
                frame = frames.encode_failed(
                    self.request_id, RequestFailure(FailureKind.TOO_LARGE, str(error), response.status)
                )
            link.send_response(self.request_id, frame, reservation)

    def fail(self, failure: RequestFailure) -> None:
        if (link := self._detach()) is not None:
            link.send_response(self.request_id, frames.encode_failed(self.request_id, failure))

    def _detach(self) -> "Link | None":
        link, self._connection, self._disconnect_callback = self._connection, None, None
        return link


@dataclass(slots=True, eq=False)
class _PendingRequest:
    """One of our requests that has no answer yet."""

    request_id: int
    request: HttpRequest
    on_done: ResponseCallback
    timer: asyncio.TimerHandle | None = None


class Link(asyncio.Protocol):
    """`on_request` gets the other end's requests. `on_hello` is called once; `on_goodbye` when the other end wants no
    more requests; `on_disconnect` when the connection is gone. `get_health` returns our state. `unread` limits the bytes of large
    answers that the other end has not read; None sets no limit."""

    def __init__(
        self,
        on_request: Callable[[LinkExchange], None],
        *,
        serves: bool = False,
        has_port: bool = False,
        max_concurrent_requests: int = DEFAULT_MAX_CONCURRENT_REQUESTS,
        max_body: int = frames.MAX_FRAME_BYTES,
        get_health: Callable[[], Pong] = Pong,
        response_budget: ResponseBufferBudget | None = None,
        on_hello: Callable[["Link"], None] = noop,
        on_goodbye: Callable[["Link"], None] = noop,
        on_disconnect: Callable[["Link"], None] = noop,
    ) -> None:
        self.peer: Hello | None = None
        """The other end's HELLO."""
        self.is_draining = False
        self.is_peer_draining = False
        self.closed = asyncio.Event()
        self._on_request = on_request
        self._hello = Hello(max_concurrent_requests, serves, has_port)
        self._max_body = max_body
        self._get_health = get_health
        self._response_budget = response_budget
        self._on_hello = on_hello
        self._on_goodbye = on_goodbye
        self._on_disconnect = on_disconnect
        self._on_close: Callable[[UpgradedConnection], None] = noop
        self._loop = asyncio.get_running_loop()
        self._transport = cast(asyncio.Transport, None)
        self._reader = frames.FrameReader()
        # Since when this end waits for HELLO, or for the other end to read any of the `_unsent_bytes` bytes.
        self._timeout_started_at = self._loop.time()
        self._unsent_bytes = 0
        # Our requests.
        self._last_id = 0
        self._in_flight: dict[int, _PendingRequest] = {}
        self._queued_requests: dict[int, _PendingRequest] = {}
        """Requests that wait until the other end takes more, in order."""
        self._pings: dict[int, asyncio.Future[Pong | None]] = {}
        self._goodbye_ping_id = 0
        """The number of the PING after our GOODBYE."""
        self._is_goodbye_acked = False
        """That PING was answered: no more requests can come."""
        # Their requests.
        self._exchanges: dict[int, LinkExchange] = {}
        # Bytes.
        self._output: list[bytes] = []
        self._written_bytes = 0
        """All bytes written so far."""
        self._flushed_bytes = 0
        """The bytes handed to the transport so far."""
        self._write_paused = False
        self._read_paused = False
        self._unread_responses: deque[tuple[int, MemoryReservation | None]] = deque()
        """The end offset (as in `_written_bytes`) of each answer that is large or was written while the other end did not
        read."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        sock = transport.get_extra_info("socket")
        if sock is not None and sock.family != socket.AF_UNIX:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._write(frames.encode_hello(self._hello))

    def data_received(self, data: bytes) -> None:
        try:
            for frame in self._reader.feed(data):
                handler = _FRAME_HANDLERS.get(frame[0])
                if handler is not None:
                    if self.peer is None and frame[0] != FrameKind.HELLO:
                        raise DecodeError(f"a frame of kind {frame[0]} came before HELLO")
                    handler(self, frame)
                if self._transport.is_closing():
                    return
        except DecodeError as error:
            logger.warning("the link is closed: %s", error)
            self.abort()

    def eof_received(self) -> None:
        """The other end has gone. An end that leaves in order closes only after the answers."""

    def pause_writing(self) -> None:
        self._write_paused = True
        self._reset_write_timeout()

    def resume_writing(self) -> None:
        self._write_paused = False
        self._unread_responses.clear()
        if self._read_paused:
            self._read_paused = False
            self._transport.resume_reading()
        self._send_queued()

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set()
        self.is_peer_draining = True
        self._unread_responses.clear()
        in_flight, self._in_flight = self._in_flight, {}
        queued, self._queued_requests = self._queued_requests, {}
        exchanges, self._exchanges = self._exchanges, {}
        pings, self._pings = self._pings, {}
        for pending in in_flight.values():
            self._notify(pending, _LINK_BROKEN)
        for pending in queued.values():
            self._notify(pending, _LINK_CLOSED)
        for exchange in exchanges.values():
            call_logging_errors(exchange.notify_disconnect)
        for future in pings.values():
            resolve_future(future, None)
        self._on_close(self)
        self._on_disconnect(self)

    @property
    def file_descriptors(self) -> list[int]:
        sock = self._transport.get_extra_info("socket")
        return [sock.fileno()] if sock is not None and sock.fileno() >= 0 else []

    @property
    def pending_count(self) -> int:
        """The number of our requests without an answer."""
        return len(self._in_flight) + len(self._queued_requests)

    def request(self, request: HttpRequest, timeout: float | None, on_done: ResponseCallback) -> Callable[[], None]:
        """As ports.HttpClient, but `on_done` may be called before this returns. REFUSED means that the other end never saw
        the request."""
        if self.is_peer_draining or self._transport.is_closing():
            on_done(_LINK_CLOSED)
            return noop
        if len(self._queued_requests) >= MAX_QUEUED_REQUESTS:
            on_done(
                RequestFailure(
                    FailureKind.CONNECTION_REFUSED, f"{MAX_QUEUED_REQUESTS} requests wait for the other end of the link"
                )
            )
            return noop
        self._last_id += 1
        pending = _PendingRequest(self._last_id, request, on_done)
        if timeout is not None:
            pending.timer = self._loop.call_later(timeout, self._on_timeout, pending, timeout)
        if self._can_send and not self._queued_requests:
            self._send_request(pending)
        else:
            self._queued_requests[pending.request_id] = pending
        return lambda: self._abandon(pending, _CANCELLED)

    async def ping(self, timeout: float) -> Pong | None:
        """The other end's state; None if it does not answer within `timeout` seconds."""
        if self._transport.is_closing():
            return None
        self._last_id += 1
        ping_id = self._last_id
        future: asyncio.Future[Pong | None] = self._loop.create_future()
        self._pings[ping_id] = future
        self._write(frames.encode_ping(ping_id))
        try:
            return future.result() if await run_with_timeout(future, timeout) else None
        finally:
            self._pings.pop(ping_id, None)

    @property
    def _can_send(self) -> bool:
        return self.peer is not None and len(self._in_flight) < self.peer.requests and not self._write_paused

    def _send_request(self, pending: _PendingRequest) -> None:
        try:
            frame = frames.encode_request(pending.request_id, pending.request)
        except frames.FrameTooLargeError as error:
            self._notify(pending, _too_large_response(str(error)))
            return
        self._in_flight[pending.request_id] = pending
        self._write(frame)

    def _send_queued(self) -> None:
        while self._queued_requests and self._can_send:
            self._send_request(self._queued_requests.pop(next(iter(self._queued_requests))))

    def _on_timeout(self, pending: _PendingRequest, timeout: float) -> None:
        if pending.request_id in self._queued_requests:
            self._abandon(
                pending,
                RequestFailure(
                    FailureKind.CONNECTION_REFUSED,
                    f"the other end of the link had no room for the request within {timeout:g} s",
                ),
            )
        else:
            self._abandon(pending, RequestFailure(FailureKind.TIMEOUT, f"no answer within {timeout:g} s"))

    def _abandon(self, pending: _PendingRequest, failure: RequestFailure) -> None:
        if self._in_flight.pop(pending.request_id, None) is not None:
            self._write(frames.encode_cancel(pending.request_id))
            self._send_queued()
        elif self._queued_requests.pop(pending.request_id, None) is None:
            return
        self._notify(pending, failure)
        self._close_if_done()

    def _notify(self, pending: _PendingRequest, outcome: HttpResponse | RequestFailure) -> None:
        if pending.timer is not None:
            pending.timer.cancel()
        call_logging_errors(pending.on_done, outcome)

    def _handle_hello(self, frame: list[object]) -> None:
        if self.peer is not None:
            raise DecodeError("HELLO came twice")
        self.peer = frames.decode_hello(frame)
        self._on_hello(self)
        self._send_queued()

    def _handle_request(self, frame: list[object]) -> None:
        request_id = frames.decode_id(frame)
        if request_id in self._exchanges or len(self._exchanges) >= self._hello.requests:
            raise DecodeError(f"REQUEST {request_id} is open already, or more requests are open than were granted")
        try:
            request = frames.decode_request(frame)
        except DecodeError as error:  # only this request fails; the link goes on
            rejection = Problem(Code.BAD_REQUEST, str(error)).as_response()
            self._write_response(frames.encode_response(request_id, rejection))
            return
        exchange = LinkExchange(self, request_id, request)
        self._exchanges[request_id] = exchange
        if self.is_draining:
            exchange.fail(RequestFailure(FailureKind.CONNECTION_REFUSED, "this end of the link takes no more requests"))
        elif request.body is not None and len(request.body) > self._max_body:
            detail = f"the body is over {self._max_body} bytes, the limit of MESHQ_MAX_BODY"
            exchange.respond(_too_large_response(detail))
        else:
            try:
                self._on_request(exchange)
            except ProblemError as problem_error:
                exchange.respond(problem_error.problem.as_response())
            except Exception:
                logger.exception("a request over the link could not be handled")
                exchange.fail(RequestFailure(FailureKind.CONNECTION_BROKEN, "an internal error"))

    def _handle_response(self, frame: list[object]) -> None:
        pending = self._in_flight.pop(frames.decode_id(frame), None)
        if pending is None:  # cancelled meanwhile
            return
        try:
            response: HttpResponse | RequestFailure = frames.decode_response(frame)
        except DecodeError as error:
            response = RequestFailure(FailureKind.CONNECTION_BROKEN, str(error))
        if isinstance(response, HttpResponse) and len(response.body) > self._max_body:
            detail = f"the response is over {self._max_body} bytes"
            response = RequestFailure(FailureKind.TOO_LARGE, detail, response.status)
        self._complete(pending, response)

    def _handle_failed(self, frame: list[object]) -> None:
        request_id, failure = frames.decode_id(frame), frames.decode_failed(frame)
        pending = self._in_flight.pop(request_id, None)
        if pending is not None:
            self._complete(pending, failure)

    def _complete(self, pending: _PendingRequest, outcome: HttpResponse | RequestFailure) -> None:
        self._notify(pending, outcome)
        if self._queued_requests:
            self._send_queued()
        self._close_if_done()

    def _handle_cancel(self, frame: list[object]) -> None:
        exchange = self._exchanges.pop(frames.decode_id(frame), None)
        if exchange is not None:
            call_logging_errors(exchange.notify_disconnect)
            self._close_if_done()

    def _handle_goodbye(self, frame: list[object]) -> None:
        if self.is_peer_draining:
            return
        self.is_peer_draining = True
        queued, self._queued_requests = self._queued_requests, {}
        for pending in queued.values():
            self._notify(pending, _LINK_CLOSED)
        self._on_goodbye(self)
        self._close_if_done()

    def _handle_ping(self, frame: list[object]) -> None:
        self._write_response(frames.encode_pong(frames.decode_id(frame), self._get_health()))

    def _handle_pong(self, frame: list[object]) -> None:
        ping_id, pong = frames.decode_id(frame), frames.decode_pong(frame)
        if self.is_draining and ping_id == self._goodbye_ping_id:
            self._is_goodbye_acked = True
            self._close_if_done()
        future = self._pings.get(ping_id)
        if future is not None:
            resolve_future(future, pong)

    def reserve_response(
        self, request: HttpRequest, response: HttpResponse
    ) -> tuple[HttpResponse, MemoryReservation | None]:
        """See ResponseBufferBudget.admit."""
        if self._response_budget is None or len(response.body) < SMALL_BODY_BYTES:
            return response, None
        self._release_sent_responses()
        return self._response_budget.admit(request, response)

    def send_response(self, request_id: int, frame: bytes, reservation: MemoryReservation | None = None) -> None:
        """`reservation` counts until the other end has read the answer."""
        if self._exchanges.pop(request_id, None) is not None:
            self._write_response(frame, reservation)
            self._close_if_done()

    def send_goodbye(self) -> None:
        """Accept no more requests, answer the others, wait for our answers, then close. Idempotent."""
        if not self.is_draining and not self._transport.is_closing():
            self.is_draining = True
            self._last_id += 1
            self._goodbye_ping_id = self._last_id
            self._write(frames.encode_goodbye())
            self._write(frames.encode_ping(self._goodbye_ping_id))

    def _close_if_done(self) -> None:
        """Close if this end leaves and nothing is open or can come any more."""
        if self._is_goodbye_acked and not (self._exchanges or self._in_flight or self._queued_requests):
            self._flush()
            self._reset_write_timeout()
            self._transport.close()

    def abort(self) -> None:
        self._transport.abort()

    def on_close(self, callback: Callable[[UpgradedConnection], None]) -> None:
        self._on_close = callback

    def drain(self) -> None:
        self.send_goodbye()

    def check_timeouts(self, now: float) -> None:
        """Check the time limits, about once a second."""
        self._release_sent_responses()
        if self._write_paused or self._transport.is_closing():
            unsent_bytes = self._transport.get_write_buffer_size()
            if unsent_bytes < self._unsent_bytes:
                self._unsent_bytes, self._timeout_started_at = unsent_bytes, now
            elif now - self._timeout_started_at >= WRITE_STALL_TIMEOUT_SECONDS:
                self.abort()
        elif self.peer is None and now - self._timeout_started_at >= HELLO_TIMEOUT_SECONDS:
            self.abort()

    def _reset_write_timeout(self) -> None:
        self._timeout_started_at, self._unsent_bytes = self._loop.time(), self._transport.get_write_buffer_size()

    def _write_response(self, frame: bytes, reservation: MemoryReservation | None = None) -> None:
        """Write an answer. Reading pauses if the other end sends more without reading answers."""
        self._write(frame)
        if reservation is None and not self._write_paused:
            return
        self._unread_responses.append((self._written_bytes, reservation))
        self._release_sent_responses()
        unread_count = len(self._unread_responses) + len(self._exchanges)
        if self._write_paused and unread_count > self._hello.requests + MAX_PIPELINED_PINGS and not self._read_paused:
            self._read_paused = True
            self._transport.pause_reading()

    def _release_sent_responses(self) -> None:
        responses = self._unread_responses
        if responses:
            sent_bytes = self._flushed_bytes - self._transport.get_write_buffer_size()
            while responses and responses[0][0] <= sent_bytes:
                responses.popleft()

    def _write(self, frame: bytes) -> None:
        self._written_bytes += len(frame)
        if not self._output:
            self._loop.call_soon(self._flush)
        self._output.append(frame)

    def _flush(self) -> None:
        output, self._output = self._output, []
        if output and not self._transport.is_closing():
            self._flushed_bytes = self._written_bytes
            self._transport.write(b"".join(output))
            self._release_sent_responses()


_FRAME_HANDLERS: dict[int, Callable[[Link, list[object]], None]] = {
    FrameKind.HELLO: Link._handle_hello,
    FrameKind.REQUEST: Link._handle_request,
    FrameKind.RESPONSE: Link._handle_response,
    FrameKind.FAILED: Link._handle_failed,
    FrameKind.CANCEL: Link._handle_cancel,
    FrameKind.GOODBYE: Link._handle_goodbye,
    FrameKind.PING: Link._handle_ping,
    FrameKind.PONG: Link._handle_pong,
}


def _too_large_response(detail: str) -> HttpResponse:
    return Problem(Code.TOO_LARGE, detail).as_response()
