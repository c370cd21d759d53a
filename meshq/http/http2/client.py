"""A full-duplex HTTP/2 client without TLS, built on the h2 library. It implements `interfaces.HttpClient`.

A response that fits one flow-control window, and ends within `UNARY_SECONDS` of its headers, is returned whole with its
trailers. Any other is streamed. A request that the server has not processed (RFC 9113 section 8.7) is sent again.

`Http2Client` picks a `_Connection` with a free stream and creates a `_Stream` on it for each request. That stream reads
the request body from its `upload` and writes the response body to its `download`. Both are `BodyStream`s, even for a
buffered body. The receive window reopens only as `download` is read, which applies backpressure to the server.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import aclosing
from typing import Any, cast

from h2 import events
from h2.errors import ErrorCodes
from h2.exceptions import ProtocolError

from meshq.core.http.grpc import CONTENT_TYPE_HEADER, UNARY_SECONDS, Status, has_grpc_content_type, parse_timeout_ms
from meshq.core.http.messages import (
    UNPROCESSED_FAILURE,
    FailureKind,
    Headers,
    HttpRequest,
    HttpResponse,
    RequestFailure,
    are_valid_headers,
    get_header,
)
from meshq.core.http.streams import BodyStream
from meshq.core.protocol.wire import MAX_HTTP_HEADERS
from meshq.http.address import Connect, HttpAddress
from meshq.http.http1.request import CONTENT_LENGTH_PATTERN
from meshq.http.http2.session import STREAM_WINDOW_BYTES, ClientSession
from meshq.runtime.streams import StreamAbortedError, iterate_stream
from meshq.runtime.tasks import BackgroundTasks, noop, wait_for_event

Outcome = HttpResponse | RequestFailure

MAX_ATTEMPTS = 3
"""Maximum number of attempts per request. Against a server that is shutting down, the second fails to connect."""
HANDSHAKE_TIMEOUT_SECONDS = 10.0

_STATUS_BY_RESET = {
    ErrorCodes.CANCEL: Status.CANCELLED,
    ErrorCodes.ENHANCE_YOUR_CALM: Status.RESOURCE_EXHAUSTED,
    ErrorCodes.INADEQUATE_SECURITY: Status.PERMISSION_DENIED,
}
"""From the section "Errors" of "gRPC over HTTP2". Any other error code means INTERNAL."""


class Http2Client:
    """Sends requests over one connection, and opens more if the server limits its concurrent streams.

    Args:
        host: The server's address, or `LOCALHOST`.
        port: The server's port.
        max_response: The size limit of a response that may not be streamed, in bytes.
        max_header: The size limit of a response's headers and, separately, of its trailers, in bytes.
        idle_timeout: The seconds after which a connection without streams is closed. None keeps it open.
        connect: Opens the connections, if they are not ordinary ones to `host`.
    """

    def __init__(
        self,
        host: str,
        port: int,
        *,
        max_response: int,
        max_header: int,
        idle_timeout: float | None = None,
        connect: Connect | None = None,
    ) -> None:
        self._port = port
        self._open_connection = connect or HttpAddress(host, port).connect
        self._max_response = max_response
        self._max_header = max_header
        self._idle_timeout = idle_timeout
        self._connect_error: OSError | None = None
        self._connections: list[_Connection] = []
        self._connect_lock = asyncio.Lock()
        self._tasks = BackgroundTasks()
        self.on_goaway: Callable[[], None] = noop
        """Called when the server asks to end a connection."""
        self.has_connected = False
        """Whether the server is known to speak HTTP/2."""

    def request(self, request: HttpRequest, timeout: float, on_done: Callable[[Outcome], None]) -> Callable[[], None]:
        async def run() -> None:
            try:
                outcome = await self.send(request, timeout)
            except asyncio.CancelledError:
                outcome = RequestFailure(FailureKind.CANCELLED, "the request was cancelled")
            on_done(outcome)

        task = self._tasks.start(run(), "send an HTTP/2 request")

        # The cancellation is deferred, because a task that is cancelled before it starts would never call `on_done`.
        def cancel() -> None:
            task.get_loop().call_soon(task.cancel)

        return cancel

    async def send(self, request: HttpRequest, timeout: float) -> Outcome:
        """Send a request and return its outcome. Cancelling the coroutine resets its stream."""
        outcome: Outcome = UNPROCESSED_FAILURE
        for _ in range(MAX_ATTEMPTS):
            try:
                connection = self._find_connection() or await self._connect(timeout)
            except OSError as error:
                detail = f"cannot connect to port {self._port}: {error.strerror or error}"
                return RequestFailure(FailureKind.CONNECTION_REFUSED, detail)
            if connection is None:
                detail = f"port {self._port} does not speak HTTP/2 without TLS: see MESHQ_APP_GRPC_PORT"
                outcome = RequestFailure(FailureKind.CONNECTION_BROKEN, detail)
                continue
            stream = _Stream(connection, request)
            try:
                outcome = await self._receive(stream, request, timeout)
            except BaseException:
                stream.close()
                raise
            # A streamed body can be read only once.
            can_resend = outcome is UNPROCESSED_FAILURE and request.stream is None
            if not can_resend:
                break
        return outcome

    async def close(self) -> None:
        await self._tasks.close()
        for connection in self._connections:
            connection.abort()

    def _find_connection(self) -> _Connection | None:
        return next((connection for connection in self._connections if connection.can_open_stream), None)

    async def _connect(self, timeout: float) -> _Connection | None:
        """Return a connection with a free stream, or None if the server rejects the handshake. Raises `OSError`."""
        earlier_error = self._connect_error
        async with self._connect_lock:
            if (connection := self._find_connection()) is not None:
                return connection
            # The requests that have waited for an attempt share its failure, or their timeouts would add up.
            if self._connect_error is not None and self._connect_error is not earlier_error:
                raise OSError(*self._connect_error.args)
            connection = _Connection(self._max_header, self._idle_timeout, self.on_goaway)
            try:
                await self._open_connection(lambda: connection)
            except asyncio.CancelledError:
                connection.is_closed = True  # uvloop then closes the transport without calling `connection_lost`
                raise
            except OSError as error:
                self._connect_error = OSError(*error.args)  # the original's traceback would keep the request alive
                raise
            try:
                # A gRPC server can listen long before it starts to serve.
                if not await wait_for_event(connection.handshake_end_event, min(timeout, HANDSHAKE_TIMEOUT_SECONDS)):
                    raise TimeoutError("the server has not responded to the HTTP/2 handshake")
            finally:
                is_usable = connection.can_open_stream
                if not is_usable:
                    connection.abort()
            if not is_usable:
                return None
            self._connections = [other for other in self._connections if not other.is_closed]
            self._connections.append(connection)
            self.has_connected = True
            return connection

    async def _receive(self, stream: _Stream, request: HttpRequest, timeout: float) -> Outcome:
        """Wait for the response's headers, and then return the response whole or with a stream."""
        download = stream.download
        if stream.upload.is_closed:  # the whole body is in memory
            await _wait_with_timer(stream.headers_or_end_event, timeout, lambda: stream.time_out(timeout))
            if not download.is_closed:
                body_event = stream.window_full_or_end_event
                await _wait_with_timer(body_event, UNARY_SECONDS, body_event.set)
        else:
            # A streamed request gets another `timeout` if its body has advanced, or is waiting for its sender.
            sent_bytes = stream.upload.read_bytes
            while not await wait_for_event(stream.headers_or_end_event, timeout):
                if not stream.upload.is_starved and stream.upload.read_bytes == sent_bytes:
                    stream.time_out(timeout)
                sent_bytes = stream.upload.read_bytes
        if stream.failure is not None and not (stream.headers and request.accepts_stream):
            return stream.failure
        if download.is_closed and not download.error:
            return HttpResponse(stream.status, stream.headers, download.read(), trailers=download.trailers)
        if request.accepts_stream:
            return HttpResponse(stream.status, stream.headers, stream=download)
        return await self._read_whole(stream, timeout)

    async def _read_whole(self, stream: _Stream, timeout: float) -> Outcome:
        body = bytearray()
        try:
            async with asyncio.timeout(timeout), aclosing(iterate_stream(stream.download)) as chunks:
                async for chunk in chunks:
                    body += chunk
                    if len(body) > self._max_response:
                        return RequestFailure(FailureKind.TOO_LARGE, "the response exceeds MESHQ_MAX_BODY")
        except TimeoutError:
            return RequestFailure(FailureKind.TIMEOUT, f"the app did not end its response within {timeout:g} s")
        except StreamAbortedError as error:
            return RequestFailure(FailureKind.CONNECTION_BROKEN, str(error))
        return HttpResponse(stream.status, stream.headers, bytes(body), trailers=stream.download.trailers)


async def _wait_with_timer(event: asyncio.Event, seconds: float, on_timeout: Callable[[], None]) -> None:
    """Wait for the event, which `on_timeout` must set. This costs much less than `wait_for_event`."""
    timer = asyncio.get_running_loop().call_later(seconds, on_timeout)
    try:
        await event.wait()
    finally:
        timer.cancel()


class _Stream:
    """One request and its response. Creating it sends the request's headers.

    Attributes:
        headers_or_end_event: Set when the response's headers have arrived, or the stream has ended.
        window_full_or_end_event: Set when the response has filled its window or used up `UNARY_SECONDS`, or the
            stream has ended.
    """

    def __init__(self, connection: _Connection, request: HttpRequest) -> None:
        self._connection = connection
        self._session = connection.session
        self.id = self._session.open_stream(request.method)
        self.status = 200  # also the status of a gRPC call that is reset before its headers
        self.headers = Headers()
        self.failure: RequestFailure | None = None
        self.headers_or_end_event = asyncio.Event()
        self.window_full_or_end_event = asyncio.Event()
        self._grpc_timeout_ms = parse_timeout_ms(request.headers)
        self._started_at = time.monotonic()
        self.upload = request.stream or BodyStream.from_bytes(request.body or b"")
        self.download = BodyStream()
        self.download.on_writable = self._open_window
        self.download.on_cancel = self.close
        connection.streams[self.id] = self
        self._is_grpc = has_grpc_content_type(request.headers)
        self._is_head_request = request.method == b"HEAD"
        has_body = self._is_grpc or request.stream is not None or bool(request.body)
        self._session.write_headers(self.id, _build_headers(request, self._is_grpc), end_stream=not has_body)
        if has_body:
            self.upload.start(lambda: connection.schedule_sending(self))
        else:
            connection.schedule_sending()

    def try_send_upload(self) -> bool:
        """Send the available part of the request body. Return False if flow control has blocked some of it."""
        upload = self.upload
        session = self._session
        while self._is_open and not upload.has_outcome:
            size = min(session.local_flow_control_window(self.id), session.max_outbound_frame_size)
            if size < 0:  # the server has reduced its initial window
                return False
            data = upload.read(size)
            if upload.error:
                self.fail(RequestFailure(FailureKind.CANCELLED, upload.error))
            elif data or upload.has_outcome:
                session.write_data(self.id, data, end_stream=upload.has_outcome)
            else:
                return not upload.buffered_bytes
        return True

    def on_event(self, event: events.Event) -> None:
        if isinstance(event, events.DataReceived):
            self.download.write(event.data)
            self._open_window()
        elif isinstance(event, events.ResponseReceived | events.TrailersReceived):
            self._on_headers(event.headers, are_trailers=isinstance(event, events.TrailersReceived))
        elif isinstance(event, events.StreamEnded):
            self._end(trailers=[])
        elif isinstance(event, events.StreamReset):
            self._on_reset(event.error_code)

    def _on_headers(self, fields: Headers, are_trailers: bool) -> None:
        status = self.status if are_trailers else _pop_status(fields)
        size = sum([len(name) + len(value) for name, value in fields])
        if size > self._connection.max_header or len(fields) > MAX_HTTP_HEADERS:
            self.fail(RequestFailure(FailureKind.TOO_LARGE, "the response's metadata exceeds MESHQ_MAX_HEADER"))
        elif status is None or not are_valid_headers(fields):
            self.fail(RequestFailure(FailureKind.CONNECTION_BROKEN, "the app's response has an invalid header"))
        elif are_trailers:
            self._end(fields)
        else:
            self.status = status
            self.headers = fields
            if not (self._is_grpc or self._is_head_request or self.status in (204, 304)):
                self.download.length = _parse_content_length(fields)
            self.headers_or_end_event.set()

    def _on_reset(self, code: Any) -> None:
        """Fail the request, or end a gRPC response with the status that its client would derive from the reset."""
        if code == ErrorCodes.REFUSED_STREAM:
            self.fail(UNPROCESSED_FAILURE)
            return
        detail = f"the app reset the stream with error code {int(code)}"
        if not self._is_grpc:
            self.fail(RequestFailure(FailureKind.CONNECTION_BROKEN, detail))
            return
        is_late = (
            self._grpc_timeout_ms is not None and time.monotonic() - self._started_at >= self._grpc_timeout_ms / 1000
        )
        status = Status.DEADLINE_EXCEEDED if is_late else _STATUS_BY_RESET.get(code, Status.INTERNAL)
        trailers = status.as_trailers(detail)
        if not self.headers_or_end_event.is_set():
            self.headers = [CONTENT_TYPE_HEADER, *trailers]
            trailers = []
        self._end(trailers)

    def _open_window(self) -> None:
        """Let the server send as many bytes as have been read from `download`, or signal that the window is full."""
        if self._is_open:
            window = self._session.get_receive_window(self.id)
            increment = STREAM_WINDOW_BYTES - window - self.download.buffered_bytes
            if increment >= STREAM_WINDOW_BYTES // 4:  # a smaller one is not worth a frame
                self._session.increment_flow_control_window(increment, self.id)
                self._connection.schedule_sending()
            elif not window:
                self.window_full_or_end_event.set()

    @property
    def _is_open(self) -> bool:
        return self.id in self._connection.streams and self._connection.is_stream_open(self.id)

    def _end(self, trailers: Headers) -> None:
        self.close()
        self.download.end(trailers)

    def time_out(self, seconds: float) -> None:
        """Fail the request, which sets `headers_or_end_event`, unless the response has just begun."""
        if not self.headers_or_end_event.is_set():
            self.fail(RequestFailure(FailureKind.TIMEOUT, f"the app did not respond within {seconds:g} s"))

    def fail(self, failure: RequestFailure) -> None:
        self.failure = failure
        self.close()
        self.download.abort(failure.detail)

    def close(self) -> None:
        if self._is_open:
            self._session.reset_stream(self.id, ErrorCodes.CANCEL)
        self._connection.streams.pop(self.id, None)
        self._connection.schedule_sending()
        self.headers_or_end_event.set()
        self.window_full_or_end_event.set()
        if not self.upload.has_outcome:
            self.upload.cancel()


def _pop_status(headers: Headers) -> int | None:
    """Remove the leading `:status` pseudo-header and return it, or None if it is missing or not a final status."""
    if not headers:
        return None
    name, value = headers.pop(0)
    is_valid = name == b":status" and len(value) == 3 and value.isdigit() and int(value) >= 200
    return int(value) if is_valid else None


def _parse_content_length(headers: Headers) -> int | None:
    value = get_header(headers, b"content-length") or b""
    return int(value) if CONTENT_LENGTH_PATTERN.fullmatch(value) else None


def _build_framing_headers(request: HttpRequest, is_grpc: bool) -> Headers:
    if is_grpc:
        return [(b"te", b"trailers")]
    length = None if request.body is None else len(request.body)
    if request.stream is not None:
        length = request.stream.length
    return [] if length is None else [(b"content-length", b"%d" % length)]


def _build_headers(request: HttpRequest, is_grpc: bool) -> Headers:
    authority = get_header(request.headers, b"host")
    other_headers = [(name, value) for name, value in request.headers if name.lower() != b"host"]
    return [
        (b":method", request.method),
        (b":scheme", b"http"),
        (b":path", request.target),
        (b":authority", b"localhost" if authority is None else authority),
        *_build_framing_headers(request, is_grpc),
        *other_headers,
    ]


class _Connection(asyncio.Protocol):
    """One connection. It writes once per event-loop iteration."""

    def __init__(self, max_header: int, idle_timeout: float | None, on_goaway: Callable[[], None]) -> None:
        self._on_goaway = on_goaway
        self._idle_timeout = idle_timeout
        self._idle_timer: asyncio.TimerHandle | None = None
        self.session = ClientSession()
        self.max_header = max_header
        self.streams: dict[int, _Stream] = {}
        self.handshake_end_event = asyncio.Event()
        self.is_closed = False
        self._allows_new_streams = False
        self._is_write_paused = False
        self._is_send_scheduled = False
        self._sending_streams: dict[_Stream, None] = {}
        self._loop = asyncio.get_running_loop()

    @property
    def can_open_stream(self) -> bool:
        return self._allows_new_streams and len(self.streams) < self.session.remote_settings.max_concurrent_streams

    def is_stream_open(self, stream_id: int) -> bool:
        stream = self.session.streams.get(stream_id)
        return stream is not None and stream.open and not self.is_closed

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self.schedule_sending()

    def data_received(self, data: bytes) -> None:
        try:
            received = self.session.receive_data(data)
        except ProtocolError:
            self.abort()
            return
        for event in received:
            stream = self.streams.get(getattr(event, "stream_id", 0))
            if stream is not None:
                stream.on_event(event)
            elif isinstance(event, events.RemoteSettingsChanged) and not self.handshake_end_event.is_set():
                self._allows_new_streams = True
                self.handshake_end_event.set()
            elif isinstance(event, events.ConnectionTerminated):
                if self._allows_new_streams:  # a graceful shutdown has two GOAWAY frames
                    self._on_goaway()
                self._allows_new_streams = False
                for stream in list(self.streams.values()):
                    if stream.id > (event.last_stream_id or 0):
                        stream.fail(UNPROCESSED_FAILURE)
        if not self.handshake_end_event.is_set() and data.startswith((b"HTTP/", b"<")):  # an HTTP/1 server's error
            self.abort()
            return
        self.session.replenish_connection_window()
        self.schedule_sending()

    def schedule_sending(self, stream: _Stream | None = None) -> None:
        """Write the session's queued frames in the next iteration, and also the request body of `stream`, if given."""
        if stream is not None:
            self._sending_streams[stream] = None
        if not self._is_send_scheduled:
            self._is_send_scheduled = True
            self._loop.call_soon(self._send)

    def _send(self) -> None:
        self._is_send_scheduled = False
        if self._is_write_paused or self.is_closed:
            return
        streams = self._sending_streams
        self._sending_streams = {}
        blocked_streams = [stream for stream in streams if not stream.try_send_upload()]
        self._sending_streams.update(dict.fromkeys(reversed(blocked_streams)))  # so that another stream goes first
        if output := self.session.data_to_send():
            self._transport.write(output)
        if self.session.highest_outbound_stream_id > self.session.HIGHEST_ALLOWED_STREAM_ID // 2:
            self._allows_new_streams = False  # stream IDs cannot be reused
        if self.handshake_end_event.is_set() and not (self._allows_new_streams or self.streams):
            self.abort()
        elif self._idle_timeout is not None and self._allows_new_streams and not self.streams:
            if self._idle_timer is not None:
                self._idle_timer.cancel()
            self._idle_timer = self._loop.call_later(self._idle_timeout, self._close_if_idle)

    def _close_if_idle(self) -> None:
        if not self.streams:
            self.abort()

    def pause_writing(self) -> None:
        self._is_write_paused = True

    def resume_writing(self) -> None:
        self._is_write_paused = False
        self.schedule_sending()

    def abort(self) -> None:
        self.is_closed = True
        self._allows_new_streams = False
        self._transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_closed = True
        self._allows_new_streams = False
        self.handshake_end_event.set()
        for stream in list(self.streams.values()):
            stream.fail(RequestFailure(FailureKind.CONNECTION_BROKEN, "the app closed the connection"))
        self._sending_streams.clear()
