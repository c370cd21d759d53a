"""Carries `BodyStream`s over a link, with credit-based flow control. See frames.py for the wire protocol.

A link is the single connection between an app's SDK and its sidecar, so one slow reader must not block it. Each stream
therefore has credit: the number of bytes that its sender may still send, like an HTTP/2 window.

- The receiver grants a window of twice the body's high-water mark when its reader starts, and more as the reader consumes
  the data. One half is in transit while the reader takes the other.
- The sender starts its `BodyStream` (asks it for data) only on the first credit. Until then nothing is consumed, so a
  request's body can still be sent elsewhere. Streams that have both data and credit send round-robin.
- The sender ends a stream with END or ABORT, and the receiver with STOP.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from meshq.core.http.streams import HIGH_WATER_BYTES, BodyStream, StreamOutcome
from meshq.core.protocol.wire import DecodeError
from meshq.link import frames
from meshq.runtime.tasks import call_logging_errors

MAX_DATA_BYTES = HIGH_WATER_BYTES
"""The most data that a stream sends before the next stream gets its turn."""
MAX_BATCH_BYTES = 4 * MAX_DATA_BYTES
"""The most data that all streams send in one event-loop iteration, and so the most that can delay another frame."""


@dataclass(slots=True, eq=False)
class OutgoingStream:
    """A local stream that the remote end reads."""

    id: int
    body: BodyStream
    is_request: bool
    remaining_credit_bytes: int = 0
    is_queued: bool = False
    """Whether the stream is in the queue of streams that may have something to send."""
    last_sent_at: float = float("-inf")
    """The event loop's time of the stream's latest frame, or -inf before the first.

    It restarts the request's timeout.
    """


@dataclass(slots=True, eq=False)
class _IncomingStream:
    body: BodyStream
    max_bytes: float
    on_too_large: Callable[[], object]
    total_credit_bytes: int = 0
    """The total credit granted since the stream opened."""


class StreamMultiplexer:
    """The open streams of one link endpoint, in both directions.

    Args:
        write: Queues a frame for the remote end.
        flush: Sends the queued frames now.
        on_stream_closed: Called after a stream has left the link.
    """

    def __init__(
        self, write: Callable[[bytes], None], flush: Callable[[], None], on_stream_closed: Callable[[], None]
    ) -> None:
        self._write = write
        self._flush = flush
        self._on_stream_closed = on_stream_closed
        self._loop = asyncio.get_running_loop()
        self._outgoing_streams: dict[int, OutgoingStream] = {}
        self._incoming_streams: dict[int, _IncomingStream] = {}
        self._send_queue: deque[OutgoingStream] = deque()
        self._is_batch_scheduled = False
        self._is_paused = False

    def __len__(self) -> int:
        return len(self._outgoing_streams) + len(self._incoming_streams)

    def abort_all(self, error: str) -> None:
        """End every stream, because the link has closed."""
        incoming_streams = self._incoming_streams
        self._incoming_streams = {}
        for stream in incoming_streams.values():
            call_logging_errors(stream.body.abort, error)
        for outgoing_stream in list(self._outgoing_streams.values()):
            self._stop_sending(outgoing_stream)
        self._send_queue.clear()

    # --- sending ------------------------------------------------------------------------------------------------------

    def send(self, stream_id: int, body: BodyStream, *, is_request: bool) -> OutgoingStream:
        """Send `body`, after the frame that announces it. It is started when the remote end starts to read."""
        stream = OutgoingStream(stream_id, body, is_request)
        self._outgoing_streams[stream_id] = stream
        body.add_done_callback(lambda _: self._queue_for_sending(stream))
        return stream

    def withdraw(self, stream: OutgoingStream) -> None:
        """Abort a stream at the remote end. An unstarted request stream stays usable; any other is cancelled."""
        if stream.id in self._outgoing_streams:
            self._write(frames.encode_abort(stream.id, "the request has ended"))
            self._stop_sending(stream)

    def set_paused(self, is_paused: bool) -> None:
        """Pause or resume sending, when the link's write buffer has filled or emptied."""
        self._is_paused = is_paused
        self._schedule_batch()

    def handle_credit(self, frame: list[object]) -> None:
        credit_bytes = frames.decode_credit(frame)
        if (stream := self._outgoing_streams.get(frames.decode_id(frame))) is not None:
            stream.remaining_credit_bytes += credit_bytes
            self._queue_for_sending(stream)
            if not stream.body.is_started:
                call_logging_errors(stream.body.start, partial(self._queue_for_sending, stream))

    def handle_stop(self, frame: list[object]) -> None:
        if (stream := self._outgoing_streams.get(frames.decode_id(frame))) is not None:
            self._stop_sending(stream)

    def _stop_sending(self, stream: OutgoingStream) -> None:
        self._outgoing_streams.pop(stream.id, None)
        if stream.body.is_started or not stream.is_request:
            call_logging_errors(stream.body.cancel)
        self._on_stream_closed()

    def _queue_for_sending(self, stream: OutgoingStream) -> None:
        if not stream.is_queued and stream.id in self._outgoing_streams:
            stream.is_queued = True
            self._send_queue.append(stream)
            self._schedule_batch()

    def _schedule_batch(self) -> None:
        if self._send_queue and not self._is_batch_scheduled and not self._is_paused:
            self._is_batch_scheduled = True
            self._loop.call_soon(self._send_batch)

    def _send_batch(self) -> None:
        """Send data from the queued streams in turn. Writes within one event-loop iteration share a frame."""
        batch_bytes = 0
        try:
            while self._send_queue and batch_bytes < MAX_BATCH_BYTES and not self._is_paused:
                stream = self._send_queue.popleft()
                stream.is_queued = False
                if stream.id in self._outgoing_streams:
                    batch_bytes += self._send_data(stream)
        finally:
            self._is_batch_scheduled = False
            self._schedule_batch()
        if batch_bytes:
            self._flush()  # the writer runs next, and may block the event loop

    def _send_data(self, stream: OutgoingStream) -> int:
        """Send at most one DATA frame, and END or ABORT if the body has ended. Return the number of body bytes sent."""
        body = stream.body
        data = body.read(min(stream.remaining_credit_bytes, MAX_DATA_BYTES))
        if stream.id not in self._outgoing_streams:  # a callback of the stream has withdrawn it
            return 0
        if data:
            stream.remaining_credit_bytes -= len(data)
            stream.last_sent_at = self._loop.time()
            self._write(frames.encode_data(stream.id, data))
        if body.outcome is not None:
            stream.last_sent_at = self._loop.time()
            self._write(_encode_outcome(stream.id, body))
            del self._outgoing_streams[stream.id]
            self._on_stream_closed()
        elif body.buffered_bytes and stream.remaining_credit_bytes:
            self._queue_for_sending(stream)
        return len(data)

    # --- receiving ----------------------------------------------------------------------------------------------------

    def receive(
        self,
        stream_id: int,
        body: BodyStream,
        max_bytes: float = float("inf"),
        on_too_large: Callable[[], object] = lambda: None,
    ) -> None:
        """Write the remote end's stream to `body`. If it would exceed `max_bytes`, call `on_too_large` and abort it.

        Raises:
            DecodeError: The ID is in use.
        """
        if stream_id in self._incoming_streams:
            raise DecodeError(f"stream {stream_id} is already open")
        stream = _IncomingStream(body, max_bytes, on_too_large)
        self._incoming_streams[stream_id] = stream
        body.on_writable = partial(self._grant_credit, stream_id, stream)
        body.on_cancel = partial(self._stop_receiving, stream_id)

    def handle_data(self, frame: list[object]) -> None:
        stream_id = frames.decode_id(frame)
        data = frames.decode_data(frame)
        if (stream := self._incoming_streams.get(stream_id)) is None:  # sent before the STOP arrived
            return
        body = stream.body
        if body.written_bytes + len(data) > stream.total_credit_bytes:
            raise DecodeError(f"stream {stream_id} has exceeded its credit")
        if body.written_bytes + len(data) > stream.max_bytes:
            call_logging_errors(stream.on_too_large)
            call_logging_errors(body.abort, f"the body is over {stream.max_bytes} bytes")
        call_logging_errors(body.write, data)  # an aborted body ignores the data
        if body.is_closed:
            self._stop_receiving(stream_id)
        else:
            self._grant_credit(stream_id, stream)

    def handle_end(self, frame: list[object]) -> None:
        if (stream := self._incoming_streams.pop(frames.decode_id(frame), None)) is not None:
            try:
                call_logging_errors(stream.body.end, frames.decode_trailers(frame))
            except DecodeError as error:
                call_logging_errors(stream.body.abort, f"the trailers are invalid: {error}")
            self._on_stream_closed()

    def handle_abort(self, frame: list[object]) -> None:
        error = frames.decode_abort(frame)
        if (stream := self._incoming_streams.pop(frames.decode_id(frame), None)) is not None:
            call_logging_errors(stream.body.abort, error)
            self._on_stream_closed()

    def discard(self, stream_id: int, body: BodyStream, error: str) -> None:
        """End an incoming stream that its reader may have left open. The reader sees an abort."""
        self._stop_receiving(stream_id)
        call_logging_errors(body.abort, error)
        call_logging_errors(body.cancel)

    def _grant_credit(self, stream_id: int, stream: _IncomingStream) -> None:
        """Let the remote end send one window beyond what has been read, once half of that window is free."""
        half_window_bytes = stream.body.high_water_bytes
        credit_bytes = stream.body.read_bytes + 2 * half_window_bytes - stream.total_credit_bytes
        if credit_bytes >= half_window_bytes:
            stream.total_credit_bytes += credit_bytes
            self._write(frames.encode_credit(stream_id, credit_bytes))

    def _stop_receiving(self, stream_id: int) -> None:
        if self._incoming_streams.pop(stream_id, None) is not None:
            self._write(frames.encode_stop(stream_id))
            self._on_stream_closed()


def _encode_outcome(stream_id: int, body: BodyStream) -> bytes:
    if body.outcome is not StreamOutcome.COMPLETED:
        return frames.encode_abort(stream_id, body.error or "the stream was cancelled")
    try:
        return frames.encode_end(stream_id, body.trailers)
    except frames.FrameTooLargeError as error:
        return frames.encode_abort(stream_id, f"the trailers are too large: {error}")
