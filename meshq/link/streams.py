"""Carries `BodyStream`s over a link, with credit-based flow control. See frames.py for the wire protocol.

A link is the single connection between an app's SDK and its sidecar, so one slow reader must not block it. Each stream
therefore has credit: the number of bytes that its sender may still send, like an HTTP/2 window.

- The receiver grants `WINDOW_BYTES` when its reader starts, and more as the reader consumes the data.
- The sender starts its `BodyStream` (asks it for data) only on the first credit. Until then nothing is consumed, so a
  request's body can still be sent elsewhere. Streams that have both data and credit send round-robin.
- The sender ends a stream with END or ABORT, and the receiver with STOP.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from meshq.core.protocol.wire import DecodeError
from meshq.core.streams import HIGH_WATER_BYTES, BodyStream, StreamOutcome
from meshq.link import frames
from meshq.runtime.tasks import call_logging_errors

WINDOW_BYTES = 2 * HIGH_WATER_BYTES
"""The most unread data that a received stream can hold. One half is in transit while the reader takes the other."""
MAX_DATA_BYTES = HIGH_WATER_BYTES
"""The most data that a stream sends before the next stream gets its turn."""
MAX_BATCH_BYTES = 4 * MAX_DATA_BYTES
"""The most data that all streams send in one event-loop iteration, and so the most that can delay another frame."""


@dataclass(slots=True, eq=False)
class SentStream:
    """A local stream that the peer reads."""

    id: int
    body: BodyStream
    is_request: bool
    credit_bytes: int = 0
    is_ready: bool = False
    """Whether the stream is in the queue of streams that may have something to send."""
    last_sent_at: float = float("-inf")
    """The event loop's time of the stream's latest frame, or -inf before the first.

    It restarts the request's timeout.
    """


@dataclass(slots=True, eq=False)
class _ReceivedStream:
    body: BodyStream
    max_bytes: float
    on_too_large: Callable[[], object]
    granted_bytes: int = 0
    """The total credit granted since the stream opened."""


class StreamMultiplexer:
    """The open streams of one link endpoint, in both directions.

    Args:
        write: Queues a frame for the peer.
        on_stream_closed: Called after a stream has left the link.
    """

    def __init__(self, write: Callable[[bytes], None], on_stream_closed: Callable[[], None]) -> None:
        self._write = write
        self._on_stream_closed = on_stream_closed
        self._loop = asyncio.get_running_loop()
        self._sent: dict[int, SentStream] = {}
        self._received: dict[int, _ReceivedStream] = {}
        self._ready: deque[SentStream] = deque()
        self._is_scheduled = False
        self._is_paused = False

    def __len__(self) -> int:
        return len(self._sent) + len(self._received)

    def abort_all(self, error: str) -> None:
        """End every stream, because the link has closed."""
        received = self._received
        self._received = {}
        for stream in received.values():
            call_logging_errors(stream.body.abort, error)
        for sent_stream in list(self._sent.values()):
            self._stop_sending(sent_stream)
        self._ready.clear()

    # --- sending ------------------------------------------------------------------------------------------------------

    def send(self, stream_id: int, body: BodyStream, *, is_request: bool) -> SentStream:
        """Send `body`, after the frame that announces it. It is started when the peer starts to read."""
        stream = SentStream(stream_id, body, is_request)
        self._sent[stream_id] = stream
        body.add_done_callback(lambda _: self._mark_ready(stream))
        return stream

    def withdraw(self, stream: SentStream) -> None:
        """Abort a stream at the peer. A request stream that was not started stays usable; any other is cancelled."""
        if stream.id in self._sent:
            self._write(frames.encode_abort(stream.id, "the request has ended"))
            self._stop_sending(stream)

    def set_paused(self, is_paused: bool) -> None:
        """Pause or resume sending, when the link's write buffer has filled or emptied."""
        self._is_paused = is_paused
        self._schedule()

    def handle_credit(self, frame: list[object]) -> None:
        credit_bytes = frames.decode_credit(frame)
        if (stream := self._sent.get(frames.decode_id(frame))) is not None:
            stream.credit_bytes += credit_bytes
            self._mark_ready(stream)
            if not stream.body.is_started:
                call_logging_errors(stream.body.start, partial(self._mark_ready, stream))

    def handle_stop(self, frame: list[object]) -> None:
        if (stream := self._sent.get(frames.decode_id(frame))) is not None:
            self._stop_sending(stream)

    def _stop_sending(self, stream: SentStream) -> None:
        self._sent.pop(stream.id, None)
        if stream.body.is_started or not stream.is_request:
            call_logging_errors(stream.body.cancel)
        self._on_stream_closed()

    def _mark_ready(self, stream: SentStream) -> None:
        if not stream.is_ready and stream.id in self._sent:
            stream.is_ready = True
            self._ready.append(stream)
            self._schedule()

    def _schedule(self) -> None:
        if self._ready and not self._is_scheduled and not self._is_paused:
            self._is_scheduled = True
            self._loop.call_soon(self._send_batch)

    def _send_batch(self) -> None:
        """Send data from the ready streams in turn. Writes within one event-loop iteration share a frame."""
        batch_bytes = 0
        try:
            while self._ready and batch_bytes < MAX_BATCH_BYTES and not self._is_paused:
                stream = self._ready.popleft()
                stream.is_ready = False
                if stream.id in self._sent:
                    batch_bytes += self._send_data(stream)
        finally:
            self._is_scheduled = False
            self._schedule()

    def _send_data(self, stream: SentStream) -> int:
        """Send at most one DATA frame, and END or ABORT if the body has ended. Return the number of body bytes sent."""
        body = stream.body
        data = body.read(min(stream.credit_bytes, MAX_DATA_BYTES))
        if stream.id not in self._sent:  # a callback of the stream has withdrawn it
            return 0
        if data:
            stream.credit_bytes -= len(data)
            stream.last_sent_at = self._loop.time()
            self._write(frames.encode_data(stream.id, data))
        if body.outcome is not None:
            stream.last_sent_at = self._loop.time()
            self._write(_encode_outcome(stream.id, body))
            del self._sent[stream.id]
            self._on_stream_closed()
        elif body.buffered_bytes and stream.credit_bytes:
            self._mark_ready(stream)
        return len(data)

    # --- receiving ----------------------------------------------------------------------------------------------------

    def receive(
        self,
        stream_id: int,
        body: BodyStream,
        max_bytes: float = float("inf"),
        on_too_large: Callable[[], object] = lambda: None,
    ) -> None:
        """Write the peer's stream to `body`. If it would exceed `max_bytes`, call `on_too_large` and abort it.

        Raises:
            DecodeError: The ID is in use.
        """
        if stream_id in self._received:
            raise DecodeError(f"stream {stream_id} is already open")
        stream = _ReceivedStream(body, max_bytes, on_too_large)
        self._received[stream_id] = stream
        body.on_writable = partial(self._grant_credit, stream_id, stream)
        body.on_cancel = partial(self._stop_receiving, stream_id)

    def handle_data(self, frame: list[object]) -> None:
        stream_id = frames.decode_id(frame)
        data = frames.decode_data(frame)
        if (stream := self._received.get(stream_id)) is None:  # sent before the STOP arrived
            return
        body = stream.body
        if body.written_bytes + len(data) > stream.granted_bytes:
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
        if (stream := self._received.pop(frames.decode_id(frame), None)) is not None:
            try:
                call_logging_errors(stream.body.end, frames.decode_trailers(frame))
            except DecodeError as error:
                call_logging_errors(stream.body.abort, f"the trailers are invalid: {error}")
            self._on_stream_closed()

    def handle_abort(self, frame: list[object]) -> None:
        error = frames.decode_abort(frame)
        if (stream := self._received.pop(frames.decode_id(frame), None)) is not None:
            call_logging_errors(stream.body.abort, error)
            self._on_stream_closed()

    def discard(self, stream_id: int, body: BodyStream, error: str) -> None:
        """End a received stream that its reader may have left open. The reader sees an abort."""
        self._stop_receiving(stream_id)
        call_logging_errors(body.abort, error)
        call_logging_errors(body.cancel)

    def _grant_credit(self, stream_id: int, stream: _ReceivedStream) -> None:
        """Let the peer send up to `WINDOW_BYTES` beyond what has been read, once half of that window is free."""
        credit_bytes = stream.body.read_bytes + WINDOW_BYTES - stream.granted_bytes
        if credit_bytes >= WINDOW_BYTES - HIGH_WATER_BYTES:
            stream.granted_bytes += credit_bytes
            self._write(frames.encode_credit(stream_id, credit_bytes))

    def _stop_receiving(self, stream_id: int) -> None:
        if self._received.pop(stream_id, None) is not None:
            self._write(frames.encode_stop(stream_id))
            self._on_stream_closed()


def _encode_outcome(stream_id: int, body: BodyStream) -> bytes:
    if body.outcome is not StreamOutcome.COMPLETED:
        return frames.encode_abort(stream_id, body.error or "the stream was cancelled")
    try:
        return frames.encode_end(stream_id, body.trailers)
    except frames.FrameTooLargeError as error:
        return frames.encode_abort(stream_id, f"the trailers are too large: {error}")
