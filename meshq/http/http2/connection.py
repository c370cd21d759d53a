"""The server side of an HTTP/2 connection (RFC 9113). Handlers receive the same requests as over HTTP/1.

This module decides which streams exist, whose turn it is, and when the connection closes. The mechanics are in other
modules:

- session.py turns bytes into events with the h2 library, and detects floods.
- stream.py is the handler's interface, and holds the state of one stream.
- request_body.py buffers or streams a request body, and opens its flow-control window.
- response_body.py cuts a response body into frames.
- body_timeouts.py measures whether a request body arrives fast enough.

The connection follows these rules:

- A body is streamed (an "upload") if it exceeds `Limits.max_body`, or if the `StreamFilter` accepts it because it
  arrives slowly or does not fit into memory.
- Requests are dispatched after the frames of an event-loop iteration are read, so a request that the client has reset
  by then never reaches the handler.
- Each request needs a turn in the server's `RequestQueue`. A connection without streams waits for it before it even
  reads its frames, because thousands of such connections can become active together. Meanwhile it is not idle, and a
  drain waits too.
- Responses are interleaved frame by frame, as far as the client's windows and the transport allow.
- A streamed response (a "download") that is aborted ends with RST_STREAM, so that it cannot look complete.
- A client that reads slowly can still send requests. If it stops reading entirely, the server stops reading too.
- A malformed request gets a 400 and a stream error. Other streams continue.
- A gRPC call gets the mesh's errors as statuses. Its request is streamed unless it fits the initial window and ends at
  once. It may then be open for days, so it has no timeouts here and reserves no memory.

Extended CONNECT (RFC 8441) is not advertised, so browsers open their WebSockets over HTTP/1.1.

In this module, `stream` is always an `Http2Stream`, and `upload` and `download` are its `BodyStream`s. Dictionaries
with None values serve as ordered sets.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from functools import partial
from typing import cast

from h2.errors import ErrorCodes
from h2.events import DataReceived, Event, RequestReceived, StreamEnded, StreamReset, TrailersReceived
from h2.exceptions import ProtocolError

from meshq.core.errors import Code, Problem, ProblemError
from meshq.core.http.grpc import GRPC, HTTP2, UNARY_SECONDS, has_grpc_content_type
from meshq.core.http.messages import (
    Headers,
    HttpRequest,
    HttpResponse,
    are_valid_headers,
    get_header,
    internal_error_response,
    method_only_request,
)
from meshq.core.http.streams import CLIENT_DISCONNECTED, STREAM_DELAY_SECONDS, BodyStream
from meshq.core.traffic.memory_budget import SMALL_BODY_BYTES
from meshq.http.connection import (
    FIRST_REQUEST_SECONDS,
    SHUTDOWN_LINGER_SECONDS,
    SLOW_REQUESTS_PROBLEM,
    TLS_WRITE_CHUNK_BYTES,
    ClientContext,
    ConnectionOwner,
    HttpConnection,
    count_unreserved_request_bytes,
    get_min_body_rate,
)
from meshq.http.http1.request import (
    MalformedRequestError,
    join_cookie_headers,
    parse_http2_headers,
)
from meshq.http.http1.request_reader import check_trailers
from meshq.http.http1.response import (
    bad_gateway_response,
    get_content_length,
    rejection_response,
)
from meshq.http.http2.body_timeouts import BodyTimeouts
from meshq.http.http2.grpc_response import to_grpc_response
from meshq.http.http2.request_body import RequestBody
from meshq.http.http2.response_body import ResponseBody, SendResult
from meshq.http.http2.session import (
    FLOOD_BUDGET,
    MAX_FRAME_BYTES,
    MAX_FRAMES_PER_ITERATION,
    MAX_STREAMS,
    STREAM_WINDOW_BYTES,
    ServerSession,
)
from meshq.http.http2.stream import STREAM_BYTES, Http2Stream
from meshq.http.sockets import half_close
from meshq.interfaces import UpgradedConnection
from meshq.runtime.tasks import call_logging_errors, noop

log = logging.getLogger(__name__)

MAX_WRITE_BUFFER_BYTES = 4 * TLS_WRITE_CHUNK_BYTES
"""Reading pauses while the transport buffers this many bytes."""
RAPID_RESET_WINDOW_SECONDS = 1.0
"""A client's RST_STREAM counts toward flood protection only if the stream is younger than this.

Later resets can be genuine timeouts.
"""
EARLY_RESPONSE_RESET_SECONDS = 0.25
"""The delay between an early response and its RST_STREAM. curl 7.88 discards the response if both arrive together."""
SHUTDOWN_NOTICE_SECONDS = 1.0
"""The time between the two GOAWAY frames of a graceful shutdown. It must exceed a round trip."""
FLOOD_CREDIT_PER_SWEEP = 33
"""Credit added to the allowance for useless frames (`FLOOD_BUDGET`) at each timeout check."""
FLOOD_CREDIT_PER_RESPONSE = 2
SESSION_BYTES = 24 * 1024
"""The approximate size of an idle connection's objects, including its header tables."""
KEYED_UNARY_SECONDS = 1.0
"""How long the request of a gRPC call with an idempotency key may stay open before it is streamed.

It is much longer than the usual `UNARY_SECONDS`, because a call and its duplicates must be treated alike: a short delay
must not cause one to be streamed while the other is buffered.
"""

_GRPC_UNSUPPORTED_PROBLEM = Problem(
    Code.MISDIRECTED, "meshq's gateway does not carry gRPC: use an ingress proxy that does"
)


class Http2Connection(HttpConnection):
    """The server side of one HTTP/2 connection.

    It implements `interfaces.UpgradedConnection`, and takes over the transport from an `Http1Connection`.

    A sidecar's clients (`carries_grpc`) may open `Limits.max_connections` streams, because a gRPC channel sends all of its
    calls over one connection. They have no flood protection, which gRPC's pings and cancellations would trigger.
    """

    def __init__(self, server: ConnectionOwner, context: ClientContext, carries_grpc: bool = False) -> None:
        self.client = context.client_id
        self._server = server
        self._limits = server.limits
        self._context = context
        self._on_connection_lost: Callable[[UpgradedConnection], None] = noop
        self._transport: asyncio.Transport = cast(asyncio.Transport, None)
        self._port = 0
        self._carries_grpc = carries_grpc
        self._max_streams = server.limits.max_connections if carries_grpc else MAX_STREAMS
        self._session = ServerSession(
            server.limits.max_header_bytes, self._max_streams, math.inf if carries_grpc else FLOOD_BUDGET
        )
        self._streams: dict[int, Http2Stream] = {}
        self._streams_to_dispatch: list[Http2Stream] = []  # to be dispatched or rejected
        self._uploads_to_forward: dict[Http2Stream, None] = {}  # with new data, or whose handler wants more
        self._sending_streams: dict[Http2Stream, ResponseBody] = {}  # with frames to send, in round-robin order
        self._received_bytes = 0  # total bytes received
        self._idle_since = server.now()  # when the last stream ended, or the connection was closed
        self._is_draining = False
        self.is_closed = False
        self._is_processing_scheduled = False  # `_process_frames` is about to run, or is about to send
        self._awaits_turn = False  # the unread frames may have a request
        self._drains_after_turn = False
        self._turn_lateness: float | None = None  # of the turn in which frames are being read, until a request uses it
        self._write_paused = False
        self._read_paused = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._port = transport.get_extra_info("sockname")[1]
        self._flush()
        if self._server.closing:
            self.drain()

    def data_received(self, data: bytes) -> None:
        if self.is_closed:
            return
        self._received_bytes += len(data)
        self._server.on_input_buffered(len(data))
        self._session.feed(data, self._server.now())
        if self._is_processing_scheduled:
            pass
        elif self._streams:
            self._process_frames()
        elif self._server.request_queue.try_take_turn():
            self._process_frames_in_turn(lateness=0.0)
        else:
            self._is_processing_scheduled = self._awaits_turn = True
            self._server.request_queue.wait_for_turn(self._process_frames_in_turn)
        self._pause_or_resume_reading()

    def pause_writing(self) -> None:
        self._write_paused = True

    def resume_writing(self) -> None:
        self._write_paused = False
        self._schedule_processing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._release_resources()
        self._on_connection_lost(self)

    def on_close(self, callback: Callable[[UpgradedConnection], None]) -> None:
        self._on_connection_lost = callback

    def _schedule_processing(self) -> None:
        """Run `_process_frames` in the next event-loop iteration, yielding to other connections."""
        if not self._is_processing_scheduled:
            self._is_processing_scheduled = True
            self._server.call_soon(self._process_frames)

    def _process_frames_in_turn(self, lateness: float) -> bool:
        is_open = not self.is_closed
        self._awaits_turn = False
        self._turn_lateness = lateness
        self._process_frames()
        self._turn_lateness = None
        if self._drains_after_turn:
            self.drain()
        return is_open

    def _process_frames(self) -> None:
        """Read some frames, dispatch the complete requests, and send what flow control allows."""
        self._is_processing_scheduled = True
        if not (self.is_closed or self._is_client_stalled):
            self._read_frames()
            self._dispatch_streams()
        while self._uploads_to_forward:
            stream, _ = self._uploads_to_forward.popitem()
            call_logging_errors(stream.forward_upload, self._session)
        self._is_processing_scheduled = False
        self._send_pending_data()
        if self._session.has_unprocessed_input and not (self.is_closed or self._is_client_stalled):
            self._schedule_processing()
        self._pause_or_resume_reading()

    def _read_frames(self) -> None:
        now = self._server.now()
        new_stream_ids = []
        try:
            for event in self._session.read_events(now):
                if isinstance(event, RequestReceived):
                    self._on_request(event, now)
                    new_stream_ids.append(event.stream_id)
                else:
                    self._on_event(event, now)
        except ProtocolError as error:
            self._close(repr(error), error.error_code)
        except Exception as error:  # otherwise a scheduled call would leave the connection hanging
            log.exception("failed to process an HTTP/2 frame on port %d; closing the connection", self._port)
            self._close(repr(error), ErrorCodes.INTERNAL_ERROR)
        for stream_id in new_stream_ids:
            self._start_slow_body_timer(stream_id)

    @property
    def _is_client_stalled(self) -> bool:
        """Whether the client has stopped reading altogether, so that the transport's write buffer is full."""
        return self._write_paused and self._transport.get_write_buffer_size() >= MAX_WRITE_BUFFER_BYTES

    def _pause_or_resume_reading(self) -> None:
        should_pause = not self.is_closed and (self._session.has_unprocessed_input or self._is_client_stalled)
        if should_pause is self._read_paused or self._transport.is_closing():
            return
        self._read_paused = should_pause
        if should_pause:
            self._transport.pause_reading()
        else:
            self._session.partial_frame_started_at = self._server.now()
            self._transport.resume_reading()

    # --- requests -----------------------------------------------------------------------------------------------------

    def _on_event(self, event: Event, now: float) -> None:
        stream = self._streams.get(getattr(event, "stream_id", 0))
        if stream is None:
            return
        try:
            if isinstance(event, StreamReset):
                if now - stream.opened_at < RAPID_RESET_WINDOW_SECONDS:
                    self._session.charge_flood_budget()
                self._abandon_stream(stream)
            elif isinstance(event, StreamEnded):
                stream.has_end_stream = True
                if stream.request_body.is_receiving:
                    self._on_request_end(stream)
            elif isinstance(event, DataReceived) and stream.request_body.is_receiving:
                self._on_data(stream, event)
            elif isinstance(event, TrailersReceived) and stream.request_body.is_receiving and event.headers:
                check_trailers(b"".join([b"%b:%b\r\n" % (name, value) for name, value in event.headers]))
        except MalformedRequestError as error:
            self._reject(stream, rejection_response(error.status, error.detail))

    def _on_request(self, event: RequestReceived, now: float) -> None:
        if self._is_draining or len(self._streams) >= self._max_streams:
            self._session.charge_flood_budget()
            self._session.reset_stream(event.stream_id, ErrorCodes.REFUSED_STREAM)  # the client may safely retry
            return
        body = RequestBody(event.stream_id, self._limits, self._server.memory.requests, self.client)
        stream = Http2Stream(self, event.stream_id, body, now, self._received_bytes)
        self._streams[event.stream_id] = stream
        stream.is_grpc = has_grpc_content_type(event.headers)
        try:
            head = parse_http2_headers(
                event.headers,
                has_body=event.stream_ended is None,
                limits=self._limits,
                is_lenient=self._context.is_lenient,
            )
            stream.head_awaiting_body = head
        except MalformedRequestError as error:
            stream.head_awaiting_body = error.head
            stream.request = method_only_request(dict(event.headers).get(b":method", b""))
            self._reject(stream, rejection_response(error.status, error.detail))
            return
        stream.request = HttpRequest(head.method, head.target, head.headers, body=None)
        # Compression lets a few bytes open a stream with large headers.
        self._server.on_input_buffered(STREAM_BYTES + count_unreserved_request_bytes(stream.request))
        body.declare_length(head.body_length)
        if stream.is_grpc:
            if not self._carries_grpc:
                self._reject(stream, _GRPC_UNSUPPORTED_PROBLEM.as_response())
        elif head.body_length is not None and head.body_length > self._limits.max_body:
            self._begin_upload(stream, BodyStream(head.body_length, expects_continue=head.expects_continue))
        elif head.body_length:
            if head.expects_continue:
                self._session.send_headers(stream.id, [(b":status", b"100")])
        elif head.method == b"CONNECT":  # a CONNECT client sends no data until it has a response
            body.end()
            self._streams_to_dispatch.append(stream)

    def _on_data(self, stream: Http2Stream, event: DataReceived) -> None:
        body = stream.request_body
        size = body.append(event.data)
        if body.upload is not None:
            self._uploads_to_forward[stream] = None
        elif size > self._limits.max_body or (stream.is_grpc and size >= STREAM_WINDOW_BYTES):
            self._begin_upload(stream, BodyStream())
        elif event.stream_ended is None:
            # Padding uses up the window without adding to the body, so return that part of the window.
            if padding_bytes := event.flow_controlled_length - len(event.data):
                self._session.increment_flow_control_window(padding_bytes, stream.id)
            if body.needs_larger_window and not stream.is_grpc:
                body.reserve_memory(self._session, self._on_memory_available)

    def _on_memory_available(self, stream_id: int) -> None:
        stream = self._streams.get(stream_id)
        if stream is not None and stream.request_body.is_receiving and stream.request_body.upload is None:
            stream.request_body.retry_reservation(self._session, self._on_memory_available)
            self._flush()

    def _start_slow_body_timer(self, stream_id: int) -> None:
        """Schedule `_stream_slow_body`, unless the whole body has arrived with the headers, as it usually does."""
        stream = self._streams.get(stream_id)
        if stream is None or not stream.request_body.is_receiving:
            return
        if stream.is_grpc:
            has_key = get_header(stream.request.headers, b"idempotency-key") is not None
            delay = KEYED_UNARY_SECONDS if has_key else UNARY_SECONDS
            self._server.call_later(delay, partial(self._stream_slow_body, stream_id))
        elif stream.request_body.declared_length:
            self._server.call_later(STREAM_DELAY_SECONDS, partial(self._stream_slow_body, stream_id))

    def _stream_slow_body(self, stream_id: int) -> None:
        """Stream a body that is still being buffered, unless it must wait for memory."""
        stream = self._streams.get(stream_id)
        if stream is None or stream.head_awaiting_body is None:
            return
        body = stream.request_body
        if body.upload is not None or not body.is_receiving:
            return
        if body.awaits_memory and self._context.must_wait_for_memory(stream.head_awaiting_body):
            return
        retry_later = partial(self._start_slow_body_timer, stream_id)
        upload = BodyStream() if stream.is_grpc else self._context.offer_stream(stream.head_awaiting_body, retry_later)
        if upload is not None:
            self._begin_upload(stream, upload)
            self._dispatch_streams()

    def _begin_upload(self, stream: Http2Stream, upload: BodyStream) -> None:
        """Dispatch a request whose body is streamed, beginning with the bytes that have already arrived."""
        stream.request = self._build_request(stream, body=None, upload=upload)
        stream.request_body.start_upload(upload, on_writable=partial(self._schedule_upload, stream))
        self._streams_to_dispatch.append(stream)

    def _build_request(self, stream: Http2Stream, body: bytes | None, upload: BodyStream | None) -> HttpRequest:
        if stream.is_grpc:
            protocol = GRPC
        elif self._carries_grpc:
            protocol = HTTP2
        else:
            protocol = ""
        head = stream.request
        return HttpRequest(head.method, head.target, join_cookie_headers(head.headers), body, upload, protocol=protocol)

    def _schedule_upload(self, stream: Http2Stream) -> None:
        self._uploads_to_forward[stream] = None
        self._schedule_processing()

    def _on_request_end(self, stream: Http2Stream) -> None:
        body = stream.request_body.end()
        stream.head_awaiting_body = None
        if stream.request_body.upload is None:
            stream.request = self._build_request(stream, body, upload=None)
            self._streams_to_dispatch.append(stream)
        else:
            self._uploads_to_forward[stream] = None

    def _reject(self, stream: Http2Stream, response: HttpResponse) -> None:
        if stream.has_response:
            self._cancel_response(stream, ErrorCodes.PROTOCOL_ERROR if response.status == 400 else ErrorCodes.CANCEL)
            return
        stream.rejection_response = self._context.filter_rejection(stream.head_awaiting_body, response)
        stream.disconnect_handler(f"the request was rejected with status {response.status}")
        self._streams_to_dispatch.append(stream)

    def _dispatch_streams(self) -> None:
        streams = self._streams_to_dispatch
        self._streams_to_dispatch = []
        for stream in streams:
            if stream.id not in self._streams:
                continue  # reset by the client
            if stream.rejection_response is not None:
                self._handle_stream(stream)
            elif (lateness := self._turn_lateness) is not None:
                self._turn_lateness = None
                self._start_request(stream, lateness)
            elif self._server.request_queue.try_take_turn():
                self._start_request(stream, lateness=0.0)
            else:
                size = count_unreserved_request_bytes(stream.request)
                self._server.request_queue.wait_for_turn(partial(self._start_request, stream), size)

    def _start_request(self, stream: Http2Stream, lateness: float) -> bool:
        """Pass a request to the handler. Return False if it has ended during its wait."""
        if self.is_closed or stream.id not in self._streams or stream.rejection_response is not None:
            return False
        stream.lateness = lateness
        self._handle_stream(stream)
        return True

    def _handle_stream(self, stream: Http2Stream) -> None:
        try:
            if stream.rejection_response is None:
                self._context.handler(stream)
            elif not stream.has_response:
                self.send_response(stream, stream.rejection_response)
        except ProblemError as error:
            stream.respond(error.problem.as_response())
        except Exception:
            log.exception("unhandled error in the request handler of port %d", self._port)
            stream.respond(internal_error_response())

    # --- responses ----------------------------------------------------------------------------------------------------

    def send_response(self, stream: Http2Stream, response: HttpResponse) -> None:
        # A small body that can be sent immediately needs no memory reservation.
        is_blocked = self._sending_streams or self._write_paused
        sendable_bytes = 0 if is_blocked else min(SMALL_BODY_BYTES, self._session.get_max_frame_payload(stream.id))
        reservation = self._server.reserve_response(len(response.body)) if len(response.body) > sendable_bytes else None
        if not (200 <= response.status <= 999 and are_valid_headers([*response.headers, *response.trailers])):
            if response.stream is not None:
                response.stream.cancel()
            response = bad_gateway_response()
        if stream.is_grpc:
            response = to_grpc_response(response, self._server.memory.outbound)
        headers = _build_response_headers(response, stream.request.method, stream.is_grpc)
        has_body = stream.request.method != b"HEAD" and response.status not in (204, 304)
        body = response.body if has_body else b""
        download = response.stream if has_body else None
        has_only_headers = not body and not response.trailers and download is None
        stream.start_response()
        self._session.write_headers(stream.id, headers, end_stream=has_only_headers)
        # The credit is given at the start of the response, because a download that the client cancels has no end.
        if not stream.is_malformed:
            self._session.refill_flood_budget(FLOOD_CREDIT_PER_RESPONSE)
        if has_only_headers:
            self._finish_stream(stream)
        elif download is None and len(body) <= sendable_bytes:
            self._session.send_body(stream.id, body, end_stream=not response.trailers)
            if response.trailers:
                self._session.write_headers(stream.id, response.trailers, end_stream=True)
            self._finish_stream(stream)
        else:
            self._queue_response_body(stream, ResponseBody(stream.id, body, response.trailers, download, reservation))
        self._send_pending_data()
        if download is None and response.stream is not None:
            response.stream.cancel()

    def refuse_stream(self, stream: Http2Stream) -> None:
        self._cancel_response(stream, ErrorCodes.REFUSED_STREAM)
        self._send_pending_data()

    def evict_exchange(self, exchange: object) -> None:
        """Reset the stream of a request that must give up its memory, even if its response has begun."""
        stream = cast(Http2Stream, exchange)
        if stream.id in self._streams and not self.is_closed:
            self._cancel_response(stream, ErrorCodes.ENHANCE_YOUR_CALM)
            self._send_pending_data()

    def _queue_response_body(self, stream: Http2Stream, body: ResponseBody) -> None:
        """Let the body take turns with the others: a buffered one from now on, and a download whenever it has data."""
        stream.response_body = body
        download = body.download
        if download is None:
            self._sending_streams[stream] = body
        else:
            schedule = partial(self._schedule_download, stream, body)
            download.add_done_callback(lambda _: schedule())  # someone else may cancel it
            download.start(schedule)

    def _schedule_download(self, stream: Http2Stream, body: ResponseBody) -> None:
        if body.download is not None and stream not in self._sending_streams:
            self._sending_streams[stream] = body
            self._schedule_processing()

    def _send_pending_data(self) -> None:
        """Write the queued frames, and as much response data as flow control and the write buffer allow."""
        blocked_stream_count = 0
        sent_frame_count = 0
        while blocked_stream_count < len(self._sending_streams):
            if self._write_paused or self._is_processing_scheduled:
                break
            stream = next(iter(self._sending_streams))
            body = self._sending_streams.pop(stream)
            self._sending_streams[stream] = body  # moves it to the end
            result = body.send_frame(self._session)
            if result is SendResult.BLOCKED:
                blocked_stream_count += 1
                continue
            if result is SendResult.AWAITS_DATA:
                del self._sending_streams[stream]
            elif result is SendResult.COMPLETE:
                self._finish_stream(stream)
            elif result is SendResult.FAILED:
                self._cancel_response(stream, ErrorCodes.INTERNAL_ERROR)
            blocked_stream_count = 0
            sent_frame_count += 1
            if sent_frame_count % (TLS_WRITE_CHUNK_BYTES // MAX_FRAME_BYTES) == 0:
                self._flush()
            if sent_frame_count == MAX_FRAMES_PER_ITERATION:
                self._schedule_processing()
        self._flush()
        if self._is_draining and not self._streams and not self.is_closed:
            self._close("drained")

    def _flush(self) -> None:
        output = self._session.take_output()
        if output and not (self.is_closed or self._transport.is_closing()):
            self._transport.write(output)

    # --- the end of a stream ------------------------------------------------------------------------------------------

    def _finish_stream(self, stream: Http2Stream) -> None:
        """Close a stream after the last frame of its response has been queued for writing."""
        if stream.is_malformed:  # RFC 9113 section 8.1.1
            self._session.send_stream_error(stream.id)
            self._session.charge_flood_budget()
        elif not stream.has_end_stream:
            self._server.call_later(EARLY_RESPONSE_RESET_SECONDS, partial(self._stop_request, stream.id))
        self._remove_stream(stream)
        if stream.request_body.upload is not None:
            stream.disconnect_handler("the response ended before the request")

    def _stop_request(self, stream_id: int) -> None:
        """Tell a client that is still sending that the rest of its request is not needed (RFC 9113 section 8.1)."""
        if not self.is_closed and stream_id in self._session.streams and self._session.streams[stream_id].open:
            self._session.reset_stream(stream_id, ErrorCodes.NO_ERROR)
            self._flush()

    def _abandon_stream(self, stream: Http2Stream) -> None:
        """Remove a stream that was reset, and notify its handler."""
        self._remove_stream(stream)
        stream.disconnect_handler("the HTTP/2 stream was reset")

    def _remove_stream(self, stream: Http2Stream) -> None:
        del self._streams[stream.id]
        self._sending_streams.pop(stream, None)
        stream.release_response()
        self._idle_since = self._server.now()

    def _cancel_response(self, stream: Http2Stream, code: ErrorCodes) -> None:
        self._session.reset_stream(stream.id, code)
        if code is ErrorCodes.PROTOCOL_ERROR:
            self._session.charge_flood_budget()
        self._abandon_stream(stream)

    # --- timeouts and shutdown ----------------------------------------------------------------------------------------

    def drain(self) -> None:
        """Send GOAWAY and let the open streams finish. New streams are rejected, and the client can retry them."""
        if self._awaits_turn:
            self._drains_after_turn = True
        elif not (self._is_draining or self.is_closed):
            self._is_draining = True
            self._session.send_goaway(ErrorCodes.NO_ERROR)
            self._send_pending_data()

    def ask_to_reconnect(self) -> None:
        """Like `drain`, but first serve the requests that are already on their way (RFC 9113 section 6.8)."""
        if not (self._is_draining or self.is_closed):
            self._session.send_shutdown_notice()
            self._send_pending_data()
            self._server.call_later(SHUTDOWN_NOTICE_SECONDS, self.drain)

    def _close(self, reason: str, code: int | None = None) -> None:
        """Stop serving, and wait for the client to close the connection.

        Closing it while the client still sends would cause a TCP reset, and the client could lose unread data.
        """
        log.debug("closing an HTTP/2 connection on port %d: %s", self._port, reason)
        if code is not None:
            self._session.send_goaway(code)
        self._flush()
        self._release_resources()
        self._pause_or_resume_reading()
        half_close(self._transport)

    def _release_resources(self) -> None:
        """Free the connection's memory, and notify the handlers of its open streams."""
        self.is_closed = True
        self._idle_since = self._server.now()
        streams = self._streams
        self._streams = {}
        self._streams_to_dispatch.clear()
        self._uploads_to_forward.clear()
        self._sending_streams.clear()
        self._session.discard_input()
        for stream in streams.values():
            stream.release_response()
            stream.disconnect_handler(CLIENT_DISCONNECTED)

    def abort(self) -> None:
        self._transport.abort()

    def check_timeouts(self, now: float) -> None:
        """Enforce the header, body, write and idle timeouts, and refill the connection's `FLOOD_BUDGET`."""
        limits = self._limits
        session = self._session
        session.refill_flood_budget(FLOOD_CREDIT_PER_SWEEP)
        if self.is_closed:
            if now - self._idle_since >= limits.get_write_timeout(is_streamed=False):
                self._transport.abort()  # the client is not reading the remaining output
            elif now - self._idle_since >= SHUTDOWN_LINGER_SECONDS:
                self._transport.close()
        elif (
            not self._read_paused
            and session.has_partial_non_data_frame
            and now - session.partial_frame_started_at >= limits.header_timeout
        ):
            reason = f"a frame or header block was still incomplete after {limits.header_timeout:g} s"
            self._close(reason, ErrorCodes.ENHANCE_YOUR_CALM)
        elif self._is_idle and now - self._idle_since >= self._get_idle_timeout():
            self.drain()
        else:
            for stream in list(self._streams.values()):
                if stream.is_grpc and self._carries_grpc:  # it may be open for days
                    continue
                if stream.request_body.is_receiving:
                    self._check_request_progress(stream, now)
                if stream in self._sending_streams:
                    self._check_response_progress(stream, now)
            self._dispatch_streams()
            self._send_pending_data()

    @property
    def _is_idle(self) -> bool:
        return not (self._streams or self._awaits_turn)

    def _get_idle_timeout(self) -> float:
        timeout = self._context.idle_timeout or self._limits.idle_timeout
        if self._limits.trusts_clients or self._session.highest_inbound_stream_id:
            return timeout
        return min(timeout, FIRST_REQUEST_SECONDS)

    def _check_request_progress(self, stream: Http2Stream, now: float) -> None:
        """Reject the request with 408 if its body has paused for too long, or arrives below the minimum rate."""
        session = self._session
        body = stream.request_body
        if stream.body_timeouts is None:
            stream.body_timeouts = BodyTimeouts(self._limits, stream.opened_at, stream.connection_bytes_at_open)
        is_server_busy = session.has_unprocessed_input and self._is_processing_scheduled
        # In full duplex, the client may be waiting for the response.
        is_waiting = body.is_waiting_for_client(session) and not (is_server_busy or stream.has_response)
        detail = stream.body_timeouts.check(
            now,
            is_waiting=is_waiting,
            body_bytes=body.count_received_bytes() + session.count_partial_data_bytes(stream.id),
            connection_bytes=self._received_bytes,
            min_rate=get_min_body_rate(self._server, body.reserved_bytes),
            count_bodies=self._count_awaited_bodies,
        )
        if detail is not None:
            self._reject(stream, rejection_response(408, detail))

    def _count_awaited_bodies(self) -> int:
        return sum(stream.request_body.is_waiting_for_client(self._session) for stream in self._streams.values())

    def _check_response_progress(self, stream: Http2Stream, now: float) -> None:
        if self._sending_streams[stream].has_stalled(now, self._limits):
            if self._session.get_max_frame_payload(stream.id):  # the client does not read the socket at all
                self._transport.abort()
            else:
                self._cancel_response(stream, ErrorCodes.ENHANCE_YOUR_CALM)

    # --- the server's limits ------------------------------------------------------------------------------------------

    @property
    def is_evictable(self) -> bool:
        return self._is_idle

    def is_waiting_for_client(self, now: float) -> bool:
        return not self._awaits_turn and all(
            stream.request_body.is_receiving and not stream.has_response for stream in self._streams.values()
        )

    def count_unreserved_bytes(self) -> int:
        size = SESSION_BYTES + self._session.buffered_bytes + self._transport.get_write_buffer_size()
        return size + sum(stream.count_unreserved_bytes() for stream in self._streams.values())

    def count_unread_response_bytes(self) -> int:
        size = sum(body.memory_bytes for body in self._sending_streams.values())
        if not size:
            return 0
        return size + self._transport.get_write_buffer_size()

    def abort_unread_responses(self, excess_bytes: int) -> None:
        """Reset the streams that buffer the most. A gRPC channel's other calls continue."""
        sizes = {stream: body.memory_bytes for stream, body in self._sending_streams.items()}
        for stream in sorted(sizes, key=lambda stream: sizes[stream], reverse=True):
            if excess_bytes > 0 and sizes[stream]:
                excess_bytes -= sizes[stream]
                self._cancel_response(stream, ErrorCodes.ENHANCE_YOUR_CALM)
        self._send_pending_data()

    def count_slow_request_bytes(self, now: float) -> int:
        slow_if_started_before = now - 2 * self._limits.sweep_interval
        bodies = (
            stream.request_body for stream in self._streams.values() if stream.opened_at <= slow_if_started_before
        )
        size = sum(body.buffered_bytes for body in bodies if body.is_buffering_without_reservation)
        if self._session.partial_frame_started_at <= slow_if_started_before:
            size += self._session.buffered_bytes
        return size

    def fail_open_requests(self, problem: Problem) -> None:
        for stream in list(self._streams.values()):
            if not stream.has_response:
                self._reject(stream, problem.as_response())
        self._dispatch_streams()

    def reject_slow_requests(self) -> None:
        for stream in self._streams.values():
            if stream.request_body.is_buffering_without_reservation:
                self._reject(stream, SLOW_REQUESTS_PROBLEM.as_response())
        if self._streams_to_dispatch:
            self._dispatch_streams()
        else:  # no body is slow, so the buffered bytes are an incomplete header block
            self._close(SLOW_REQUESTS_PROBLEM.detail, ErrorCodes.ENHANCE_YOUR_CALM)


def _build_response_headers(response: HttpResponse, method: bytes, is_grpc: bool) -> Headers:
    """Add the status and the length. `HeaderEncoder` lowercases names and removes connection-specific headers."""
    headers = [(b":status", b"%d" % response.status)]
    headers += [(name, value) for name, value in response.headers if name.lower() != b"content-length"]
    length = None if is_grpc else get_content_length(response, method)
    if length is not None:
        headers.append((b"content-length", length))
    return headers
