"""`BodyStream`: a body that is forwarded while it is being produced.

Every component that moves such a body is a writer or a reader of this one type: the HTTP server and client, the link,
the broker transport and the object store. docs/internals/streaming.md describes the whole path.
"""

from collections import deque
from collections.abc import Callable, Sequence
from enum import StrEnum
from typing import NamedTuple

from meshq.core.http.grpc import Status, find_status

HIGH_WATER_BYTES = 64 * 1024
"""A writer pauses while this much is unread. It is the default of asyncio's transports."""
SMALL_CHUNK_BYTES = 256
"""Unread writes are joined up to this size. A chunk has about 40 bytes of overhead that flow control ignores."""
CLIENT_DISCONNECTED = "the client disconnected"
"""The error of a request body whose client is gone."""
STREAM_DELAY_SECONDS = 0.1
"""A request or response whose body is incomplete this long after its headers is streamed.

A small body that is written in several pieces arrives well within this time, and so needs only one broker message.
"""


class StreamUndecidedError(Exception):
    """A server's stream filter cannot decide yet. The server calls it again after `STREAM_DELAY_SECONDS`."""


class StreamOutcome(StrEnum):
    """How a stream has ended."""

    COMPLETED = "completed"  # the reader has read the whole body
    ABORTED = "aborted"  # the writer failed, so the body is truncated
    CANCELLED = "cancelled"  # the reader stopped reading


class StreamSummary(NamedTuple):
    """A call's finished stream, as one of its two sidecars saw it. Times are monotonic, in seconds."""

    outcome: StreamOutcome
    error: str
    """Why the stream was aborted; "" if it was not."""
    started_at: float
    ended_at: float
    request_bytes: int
    response_bytes: int
    grpc_status: Status | None = None
    """The status in the response's trailers."""


def _ignore(*_: object) -> None:
    pass


def _keep_high_water(_: int) -> int:
    return HIGH_WATER_BYTES


class BodyStream:
    """A pipe with backpressure from one writer to one reader, on one event loop.

    The writer sets `on_writable` and `on_cancel`, calls `write` while `is_writable`, and finishes with `end` or
    `abort`. The reader calls `start`, and then `read` whenever it has room, until `outcome` is set. Whoever receives a
    stream must pass it on, read it or `cancel` it.

    Args:
        length: The declared size in bytes, or None if it is unknown. A body of any other size is aborted.
        is_tunnel: Whether the bytes are one direction of a WebSocket connection instead of an HTTP body.
        expects_continue: Whether the writer is a client that has sent `Expect: 100-continue` and waits for the reader.

    Attributes:
        on_writable: Called when `is_writable` may have become true. It is never called from within `write`.
        on_cancel: Called once if the reader cancels before `end` or `abort`.
        on_memory_change: Called with `memory_bytes` when that changes, and returns `high_water_bytes`.
            `MemoryShare.charge` sets it.
        high_water_bytes: How many unread bytes pause the writer. Flow-control windows follow it.
        is_whole: Whether the sender has the complete body, and streams it only for flow control. A receiver that has
            the memory collects such a body, and treats it as if it had arrived in one piece.
        error: Why the stream was aborted, as a sentence without a full stop; "" if it was not.
        max_bytes: A size limit, which anyone may set. A write that would exceed it sets `is_too_large` and aborts.
        trailers: The trailers that were passed to `end`.
        outcome: None until the reader has read everything before the end or the abort, or has cancelled.
    """

    __slots__ = (
        "__weakref__",
        "_chunks",
        "_done_callbacks",
        "_first_chunk_offset",
        "_is_notifying",
        "_must_notify",
        "_on_readable",
        "error",
        "expects_continue",
        "high_water_bytes",
        "is_closed",
        "is_too_large",
        "is_tunnel",
        "is_whole",
        "length",
        "max_bytes",
        "on_cancel",
        "on_memory_change",
        "on_writable",
        "outcome",
        "read_bytes",
        "trailers",
        "written_bytes",
    )

    def __init__(self, length: int | None = None, *, is_tunnel: bool = False, expects_continue: bool = False) -> None:
        self.length = length
        self.is_tunnel = is_tunnel
        self.expects_continue = expects_continue
        self.on_writable: Callable[[], object] = _ignore
        self.on_cancel: Callable[[], object] = _ignore
        self.on_memory_change: Callable[[int], int] = _keep_high_water
        self.high_water_bytes = HIGH_WATER_BYTES
        self.is_whole = False
        self.error = ""
        self.max_bytes: int | None = None
        self.is_too_large = False
        self.trailers: Sequence[tuple[bytes, bytes]] = ()
        self.outcome: StreamOutcome | None = None
        self.is_closed = False
        """Whether nothing more can be written, because the stream was ended, aborted or cancelled."""
        self.written_bytes = 0
        self.read_bytes = 0
        self._chunks: deque[bytes] = deque()
        self._first_chunk_offset = 0
        self._on_readable: Callable[[], object] | None = None
        self._is_notifying = False
        self._must_notify = False
        self._done_callbacks: list[Callable[[BodyStream], object]] = []

    @classmethod
    def from_bytes(
        cls, body: bytes, trailers: Sequence[tuple[bytes, bytes]] = (), *, is_whole: bool = False
    ) -> BodyStream:
        """Return a stream that already holds the complete `body`."""
        stream = cls(None if trailers else len(body))  # in HTTP/1.1, trailers cannot follow a Content-Length
        stream.is_whole = is_whole
        stream.write(body)
        stream.end(trailers)
        return stream

    @property
    def is_started(self) -> bool:
        """Whether the reader has called `start`. Until then, a request can still be sent elsewhere."""
        return self._on_readable is not None

    @property
    def buffered_bytes(self) -> int:
        """The number of bytes that can be read now."""
        return 0 if self.outcome is not None else self.written_bytes - self.read_bytes

    @property
    def is_starved(self) -> bool:
        """Whether the reader is waiting for the writer."""
        return self.is_started and not self.is_closed and not self.buffered_bytes

    @property
    def memory_bytes(self) -> int:
        """The number of bytes held in memory. A chunk is freed only when all of it has been read."""
        return self.buffered_bytes + self._first_chunk_offset

    @property
    def has_outcome(self) -> bool:
        """Whether `outcome` is set. Unlike a comparison, it does not make mypy assume that `outcome` stays None."""
        return self.outcome is not None

    @property
    def grpc_status(self) -> Status:
        """The status of the gRPC call whose response this was, once `outcome` is set."""
        if self.outcome is StreamOutcome.ABORTED:
            return Status.UNAVAILABLE
        status = find_status(self.trailers)
        if status is not None:
            return status
        return Status.UNKNOWN if self.outcome is StreamOutcome.COMPLETED else Status.CANCELLED

    def add_done_callback(self, callback: Callable[[BodyStream], object]) -> None:
        """Call `callback` with the stream once `outcome` is set, immediately if it already is."""
        if self.outcome is None:
            self._done_callbacks.append(callback)
        else:
            callback(self)

    # --- for the writer -----------------------------------------------------------------------------------------------

    @property
    def is_writable(self) -> bool:
        """Whether the reader has started and wants more data. `write` does not check this."""
        return self.is_started and not self.is_closed and self.buffered_bytes < self.high_water_bytes

    def write(self, data: bytes) -> None:
        """Append `data` to the body, unless the stream is closed. Exceeding `length` closes it, without `on_cancel`."""
        if self.is_closed or not data:
            return
        if self.length is not None and self.written_bytes + len(data) > self.length:
            self.abort(f"the body is longer than its declared {self.length} bytes")
            return
        if self.max_bytes is not None and self.written_bytes + len(data) > self.max_bytes:
            self.is_too_large = True
            self.abort(f"the body exceeds the limit of {self.max_bytes} bytes")
            return
        if self._chunks and len(self._chunks[-1]) + len(data) <= SMALL_CHUNK_BYTES:
            self._chunks[-1] = b"".join((self._chunks[-1], data))
        else:
            self._chunks.append(data)
        self.written_bytes += len(data)
        self.high_water_bytes = self.on_memory_change(self.memory_bytes)
        self._notify_reader()

    def end(self, trailers: Sequence[tuple[bytes, bytes]] = ()) -> None:
        """Mark the body as complete. This has no effect if the stream is closed."""
        if self.length is not None and self.written_bytes < self.length:
            self.abort(f"the body ended after {self.written_bytes} of its declared {self.length} bytes")
        elif not self.is_closed:
            self.trailers = trailers
            self._close()

    def abort(self, error: str) -> None:
        """Mark the body as truncated, unless the stream is closed. The reader still receives what was written."""
        if not self.is_closed:
            self.error = error or "the stream was aborted"
            self._close()

    # --- for the reader -----------------------------------------------------------------------------------------------

    def start(self, on_readable: Callable[[], object]) -> None:
        """Ask the writer for data.

        Args:
            on_readable: Called now, after each write, and when the writer ends or aborts the stream, but never
                recursively. It may leave data unread, and must then call `read` later of its own accord.
        """
        self._on_readable = on_readable
        self._notify_reader()
        if self.is_writable:
            self.on_writable()

    def read(self, max_bytes: int = 2**62) -> bytes:
        """Remove and return up to `max_bytes` bytes, or b"" if there are none. Check `outcome` after each call."""
        chunks = self._chunks
        parts = []
        remaining = max_bytes
        while chunks and remaining > 0:
            part = chunks[0][self._first_chunk_offset : self._first_chunk_offset + remaining]
            self._first_chunk_offset += len(part)
            if self._first_chunk_offset == len(chunks[0]):
                chunks.popleft()
                self._first_chunk_offset = 0
            parts.append(part)
            remaining -= len(part)
        data = b"".join(parts)
        self.read_bytes += len(data)
        self.high_water_bytes = self.on_memory_change(self.memory_bytes)
        if self.is_closed and not chunks:
            self._finish(StreamOutcome.ABORTED if self.error else StreamOutcome.COMPLETED)
        elif data and not self._is_notifying and self.is_writable:
            self.on_writable()
        return data

    def cancel(self) -> None:
        """Discard the rest of the body, and stop the writer. This has no effect once `outcome` is set."""
        on_cancel = _ignore if self.is_closed else self.on_cancel
        self.is_closed = True
        self._chunks.clear()
        self._first_chunk_offset = 0
        self.on_memory_change(0)
        self._finish(StreamOutcome.CANCELLED)
        on_cancel()

    def _close(self) -> None:
        self.is_closed = True
        self.on_writable = _ignore
        self.on_cancel = _ignore
        self._notify_reader()

    def _notify_reader(self) -> None:
        """Call `on_readable`. If that causes another notification, call it again afterwards instead of recursively."""
        self._must_notify = True
        if self._is_notifying:
            return
        self._is_notifying = True
        try:
            while self._must_notify and self._on_readable is not None:
                self._must_notify = False
                self._on_readable()
        finally:
            self._is_notifying = False

    def _finish(self, outcome: StreamOutcome) -> None:
        if self.outcome is not None:
            return
        self.outcome = outcome
        # Dropping the callbacks breaks the reference cycles with the writer and the reader.
        self.on_writable = _ignore
        self.on_cancel = _ignore
        if self._on_readable is not None:
            self._on_readable = _ignore  # not None, so that `is_started` stays true
        callbacks = self._done_callbacks
        self._done_callbacks = []
        for callback in callbacks:
            callback(self)
