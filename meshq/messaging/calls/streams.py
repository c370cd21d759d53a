"""Carries bodies between the two sidecars of a call, as frames through their reply queues.

The broker may lose a frame whenever either sidecar reconnects. Frames are therefore numbered and acknowledged, and are
retransmitted from the first unacknowledged one (go-back-N). Credits limit how far a writer can be ahead of its reader.
docs/internals/streaming.md describes the protocol.

A response is a `Head` frame, `Data` frames and an `End` frame; a request body has no `Head`. Each `Ack` carries the
number of frames received and the credit: the total number of body bytes that the writer may have sent. A `Stream`
with something to send wakes its `StreamEndpoint`, which collects the frames of all streams and publishes them.
"""

import asyncio
import logging
import math
from collections import Counter, deque
from collections.abc import Callable
from enum import Enum, auto

from meshq.core.delivery.timeouts import DEFAULT_IDLE_TIMEOUT_SECONDS
from meshq.core.errors import Problem
from meshq.core.http.grpc import find_status
from meshq.core.http.messages import filter_response_headers
from meshq.core.http.streams import CLIENT_DISCONNECTED, BodyStream, StreamOutcome, StreamSummary
from meshq.core.protocol import frames
from meshq.core.protocol.call import DEFAULT_TIMEOUT_MS
from meshq.core.protocol.frames import CallAddress
from meshq.core.protocol.message_codec import encode
from meshq.core.traffic.memory_budget import LOW_MEMORY_BUFFER_BYTES, MemoryReservation, MemoryShare
from meshq.interfaces import Broker, BrokerState, Clock, Metrics, Publication
from meshq.runtime.batcher import Batcher
from meshq.runtime.tasks import call_logging_errors, noop

logger = logging.getLogger(__name__)

MAX_FRAME_BYTES = 128 * 1024
"""The maximum body data in one frame. It is half of the size that the broker is assumed to accept."""
FRAME_OVERHEAD_BYTES = 1024
MAX_BATCH_FRAMES = 200
BULK_FRAME_BYTES = 16 * 1024
"""A frame of this size or more is acknowledged immediately, and counts toward `MAX_BULK_IN_TRANSIT_BYTES`."""
MAX_BULK_IN_TRANSIT_BYTES = 2**20
"""The maximum unacknowledged bulk data per remote end, over all streams. A small message waits behind at most this."""
MIN_WINDOW_BYTES = 64 * 1024
"""The initial size of a stream's window: how much may be sent beyond what the reader has read."""
MAX_WINDOW_BYTES = 2**20
WINDOW_GROWTH_FRACTION = 0.125
"""By what part of the memory budget all windows together may exceed their minimum. Credit cannot be taken back."""
LOW_MEMORY_WINDOW_DIVISOR = MIN_WINDOW_BYTES // LOW_MEMORY_BUFFER_BYTES
"""The factor by which all windows shrink while memory is low."""
FAST_READER_SECONDS = 0.25
"""A window doubles if its reader consumes half of it within this time, and is halved otherwise."""

TICK_SECONDS = 0.5
"""The interval of the timer that sends delayed acknowledgements and enforces the timeouts.

Timeouts are counted in ticks, so that they do not expire because this process was itself suspended.
"""
KEEPALIVE_TICKS = 4
RETRANSMIT_TICKS = 4
REMOTE_TIMEOUT_TICKS = 20
"""10 s: longer than a remote end usually needs to leave a failed broker node and reach another."""
BODY_TOO_LARGE_ERROR = "the body exceeds MESHQ_MAX_STREAM_BODY"
CALLER_GONE = "the caller is no longer waiting for the response"
"""The reason of a reset that is a cancellation, as opposed to a failure."""

_COMPLETED = ""
"""The reason with which a stream closes after the whole response has been transferred."""

Remote = tuple[str, str]
"""The exchange and routing key that lead to the other sidecar's reply queue."""


class _NextFrame(Enum):
    NONE = auto()
    SMALL = auto()
    BULK = auto()


class Stream:
    """One side of a call's stream, which carries a body in each direction. Create it with `StreamEndpoint.open`.

    The call is over when the response's last frame is acknowledged, or when either side resets the stream.

    Attributes:
        on_head: On the caller's side, receives the start of the response.
        on_close: Called once with the reason for a reset, or with "" if the whole response has been transferred.
        last_progress_at: The monotonic time at which data last moved in either direction.
        call_timeout_ms: The timeout of the stream's call.
        summary: How the stream ended. It is set before `on_close` is called.
    """

    summary: StreamSummary

    def __init__(self, endpoint: StreamEndpoint, call_id: str, address: CallAddress, remote: Remote) -> None:
        self.id = call_id
        self.address = address
        self.remote = remote
        self.on_head: Callable[[frames.Head], None] = noop
        self.on_close: Callable[[str], None] = noop
        self.is_closed = False
        self.has_head = False
        self.is_open_ended = False
        self.call_timeout_ms = DEFAULT_TIMEOUT_MS
        self._opened_at = endpoint.clock.monotonic()
        self.last_progress_at = self._opened_at
        self._endpoint = endpoint
        self._ticks_since_received = 0
        self._ticks_since_ack_sent = 0
        self._ticks_awaiting_ack = 0

        self._outgoing_body: BodyStream | None = None
        self._credit_from_remote = 0 if endpoint.is_caller else MIN_WINDOW_BYTES
        """A response may start at once, and a request body only when it is asked for."""
        self._next_sequence = 0
        self._acked_count = 0
        self._retained = MemoryReservation(endpoint.memory, size=0)
        """The size of `_unacked_frames` and `_unsent_frames` together."""
        self._bulk_in_transit = 0
        self._unacked_frames: deque[bytes] = deque()
        self._unsent_frames: deque[bytes] = deque()
        """The encoded frames that follow `_unacked_frames`."""
        self._has_sent_end = False

        self._incoming_body: BodyStream | None = None
        self._max_incoming_bytes: int | None = None
        self._collected_body_reservation: MemoryReservation | None = None
        self._received_count = 0
        self._credit_to_remote = MIN_WINDOW_BYTES if endpoint.is_caller else 0
        self._credit_granted_at = self.last_progress_at
        self._window_bytes = MIN_WINDOW_BYTES
        self._owes_ack = False
        self._must_ack_now = False

    # --- for the owner of the call ------------------------------------------------------------------------------------

    def send_head(self, encoded_reply: bytes, body: BodyStream, *, is_upgrade: bool = False) -> None:
        """Send the response."""
        self.has_head = True
        self.last_progress_at = self._endpoint.clock.monotonic()
        head = frames.Head(
            id=self.id,
            address=self.address,
            sequence=self._next_sequence,
            body=encoded_reply,
            length=body.length,
            is_upgrade=is_upgrade,
            is_whole=body.is_whole,
        )
        self._add_frame(head)
        self.send_body(body)

    def send_body(self, body: BodyStream) -> None:
        """Send `body`. It starts once the remote end grants credit, and is cancelled if the stream closes first."""
        self._outgoing_body = body
        if not (self._endpoint.is_caller and body.is_whole):  # the client's connection has reserved that memory
            self._endpoint.memory.charge(body)
        if self.is_closed:
            body.cancel()
        else:
            self._start_outgoing_body()

    def receive_body(self, body: BodyStream, max_bytes: int | None = None) -> None:
        """Write the remote end's data to `body`. It is aborted if the stream closes first or it exceeds `max_bytes`."""
        self._max_incoming_bytes = max_bytes
        self._endpoint.memory.charge(body)
        self._incoming_body = body
        body.on_writable = self._grant_credit
        if self.is_closed:
            body.abort("the call has ended")
        elif body.is_started:
            self._grant_credit()

    def collect_body(self, length: int) -> BodyStream:
        """Let the remote end send its whole body at once. The returned buffer is complete when the stream closes."""
        self._collected_body_reservation = MemoryReservation(self._endpoint.memory, length)
        self._incoming_body = BodyStream(length)
        self._credit_to_remote = length
        self._request_immediate_ack()
        return self._incoming_body

    def set_remote(self, remote: Remote) -> None:
        """Continue at the new address of a caller that has reconnected."""
        if remote != self.remote and not self.is_closed:
            self._retransmit()
            self.remote = remote

    def reset(self, reason: str) -> None:
        """End the call on both sides."""
        if not self.is_closed:
            error = reason[: frames.MAX_ERROR_LENGTH]
            reset = frames.Reset(id=self.id, address=self.address, from_caller=self._endpoint.is_caller, error=error)
            self._endpoint.send(self.remote, reset)
            self._close(reason)

    def on_frame(self, frame: frames.CallFrame) -> None:
        """Handle a frame whose sender has been authenticated as the remote end."""
        if self.is_closed:
            return
        self._ticks_since_received = 0
        match frame:
            case frames.Ack():
                self._on_ack(frame.received_count, frame.credit)
            case frames.Reset():
                self._close(frame.error or "the other sidecar ended the call")
            case frames.Data() | frames.End() | frames.Head():
                self._owes_ack = True
                if isinstance(frame, frames.End) or len(frame.body) >= BULK_FRAME_BYTES - FRAME_OVERHEAD_BYTES:
                    self._request_immediate_ack()
                if frame.sequence == self._received_count:  # otherwise it is a duplicate, or follows a lost frame
                    self._received_count += 1
                    self._on_next_frame(frame)

    # --- receiving ----------------------------------------------------------------------------------------------------

    def _on_next_frame(self, frame: frames.NumberedFrame) -> None:
        self.last_progress_at = self._endpoint.clock.monotonic()
        body = self._incoming_body
        match frame:
            case frames.Data() if body is not None:
                self._on_data(body, frame.body)
            case frames.End() if body is not None:
                self._on_end(body, frame)
            case frames.Head() if self._endpoint.is_caller and not self.has_head:
                self.has_head = True
                self.on_head(frame)
            case _:
                self.reset(f"the other sidecar sent an unexpected {type(frame).__name__.lower()} frame")

    def _on_end(self, body: BodyStream, end: frames.End) -> None:
        if end.error:
            body.abort(end.error)
        elif self._endpoint.is_caller:
            body.end(filter_response_headers(list(end.trailers), keep_content_length=False))
        else:  # a request's trailers would bypass the header filters, and no sidecar sends any
            body.end()
        if self._endpoint.is_caller and not self.is_closed:
            self._send_ack()
            self._close(_COMPLETED)

    def _on_data(self, body: BodyStream, data: bytes) -> None:
        total_bytes = body.written_bytes + len(data)
        if total_bytes > self._credit_to_remote:
            self.reset("the other sidecar sent more data than its credit allows")
        elif self._max_incoming_bytes is not None and total_bytes > self._max_incoming_bytes:
            body.abort(BODY_TOO_LARGE_ERROR)
        else:
            self._endpoint.byte_counts["received"] += len(data)
            body.write(data)
            self._grant_credit()

    def _grant_credit(self) -> None:
        """Once the reader has used half of the window, adapt the window to its speed and send new credit."""
        body = self._incoming_body
        endpoint = self._endpoint
        divisor = LOW_MEMORY_WINDOW_DIVISOR if endpoint.memory.is_low else 1
        if (
            body is None
            or body.is_closed
            or self._credit_to_remote - body.read_bytes > self._window_bytes // divisor // 2
        ):
            return
        now = endpoint.clock.monotonic()
        if now - self._credit_granted_at >= FAST_READER_SECONDS:
            self._set_window(max(MIN_WINDOW_BYTES, self._window_bytes // 2))
        elif body.read_bytes and endpoint.window_growth_bytes + self._window_bytes <= endpoint.max_window_growth_bytes:
            self._set_window(min(MAX_WINDOW_BYTES, 2 * self._window_bytes))
        self._credit_to_remote = max(self._credit_to_remote, body.read_bytes + self._window_bytes // divisor)
        self._credit_granted_at = now
        self.last_progress_at = now
        self._request_immediate_ack()

    def _set_window(self, window: int) -> None:
        self._endpoint.window_growth_bytes += window - self._window_bytes
        self._window_bytes = window

    def _request_immediate_ack(self) -> None:
        self._must_ack_now = True
        self._wake()

    def _send_ack(self) -> None:
        self._owes_ack = False
        self._must_ack_now = False
        self._ticks_since_ack_sent = 0
        ack = frames.Ack(
            id=self.id,
            address=self.address,
            from_caller=self._endpoint.is_caller,
            received_count=self._received_count,
            credit=self._credit_to_remote,
        )
        self._endpoint.send(self.remote, ack)

    # --- sending ------------------------------------------------------------------------------------------------------

    def _wake(self) -> None:
        if not self.is_closed:
            self._endpoint.wake(self)

    def _start_outgoing_body(self) -> None:
        if self._outgoing_body is not None and self._credit_from_remote and not self._outgoing_body.is_started:
            self._outgoing_body.start(self._wake)

    def _on_ack(self, received_count: int, credit: int) -> None:
        if received_count > self._next_sequence:
            self.reset("the other sidecar acknowledged a frame that was never sent")
            return
        for _ in range(self._acked_count, received_count):
            self._acked_count += 1
            self._ticks_awaiting_ack = 0
            if self._unacked_frames:
                encoded_frame = self._unacked_frames.popleft()
                if len(encoded_frame) >= BULK_FRAME_BYTES:
                    self._adjust_bulk_in_transit(-len(encoded_frame))
            else:  # it was about to be retransmitted
                encoded_frame = self._unsent_frames.popleft()
            self._adjust_retained_bytes(-len(encoded_frame))
        is_body_delivered = self._has_sent_end and self._acked_count == self._next_sequence
        if is_body_delivered and not self._endpoint.is_caller:
            self._close(_COMPLETED)
            return
        if credit > self._credit_from_remote:
            self._credit_from_remote = credit
            self.last_progress_at = self._endpoint.clock.monotonic()
            self._start_outgoing_body()
        self._wake()

    def _add_data(self, data: bytes) -> None:
        frame = frames.Data(
            id=self.id,
            address=self.address,
            from_caller=self._endpoint.is_caller,
            sequence=self._next_sequence,
            body=data,
        )
        self._add_frame(frame)

    def _add_end(self, body: BodyStream) -> None:
        frame = frames.End(
            id=self.id,
            address=self.address,
            from_caller=self._endpoint.is_caller,
            sequence=self._next_sequence,
            error=body.error[: frames.MAX_ERROR_LENGTH],
            trailers=body.trailers,
        )
        self._add_frame(frame)

    def _add_frame(self, frame: frames.Head | frames.Data | frames.End) -> None:
        if not self.is_closed:
            encoded_frame = encode(frame)
            self._unsent_frames.append(encoded_frame)
            self._adjust_retained_bytes(len(encoded_frame))
            self._next_sequence += 1
            self._wake()

    def _adjust_retained_bytes(self, delta_bytes: int) -> None:
        self._retained.resize(self._retained.size + delta_bytes)

    def send_small_frames(self) -> bool:
        """Send frames until a bulk frame is next, and return whether that is the case."""
        if self._must_ack_now and not self.is_closed:
            self._send_ack()
        while (next_frame := self._peek_next_frame()) is _NextFrame.SMALL:
            self.send_next_frame()
        return next_frame is _NextFrame.BULK

    def _peek_next_frame(self) -> _NextFrame:
        body = self._outgoing_body
        if self._unsent_frames:
            size = len(self._unsent_frames[0])
        elif self.is_closed or self._has_sent_end or body is None or not body.is_started:
            return _NextFrame.NONE
        else:
            size = self._get_sendable_bytes(body)
            is_end_next = body.is_closed and not body.buffered_bytes
            if not size and not is_end_next:
                return _NextFrame.NONE
        return _NextFrame.BULK if size >= BULK_FRAME_BYTES else _NextFrame.SMALL

    def _get_sendable_bytes(self, body: BodyStream) -> int:
        # The credit alone is no limit on memory, because a remote end can grant any amount and acknowledge nothing.
        endpoint = self._endpoint
        limit = MIN_WINDOW_BYTES if endpoint.memory.is_low else 2 * MAX_WINDOW_BYTES
        room = max(0, limit - self._retained.size)
        return min(body.buffered_bytes, self._credit_from_remote - body.read_bytes, room, endpoint.max_frame_bytes)

    def send_next_frame(self) -> None:
        """Send one frame: the oldest unsent one, or else a new one from the outgoing body."""
        body = self._outgoing_body
        if not self._unsent_frames and body is not None and self._peek_next_frame() is not _NextFrame.NONE:
            if data := body.read(self._get_sendable_bytes(body)):
                self.last_progress_at = self._endpoint.clock.monotonic()
                self._endpoint.byte_counts["sent"] += len(data)
                self._add_data(data)
            elif body.error == CLIENT_DISCONNECTED:
                self.reset(CALLER_GONE)
            else:
                self._has_sent_end = True
                self._add_end(body)
        if self._unsent_frames:
            encoded_frame = self._unsent_frames.popleft()
            max_bytes = self._endpoint.broker.max_message_bytes
            if max_bytes and len(encoded_frame) > max_bytes:
                self.reset("a frame exceeds the broker's max_message_size")
                return
            self._unacked_frames.append(encoded_frame)
            if len(encoded_frame) >= BULK_FRAME_BYTES:
                self._adjust_bulk_in_transit(len(encoded_frame))
            self._endpoint.send_encoded(self.remote, encoded_frame)

    def _adjust_bulk_in_transit(self, delta_bytes: int) -> None:
        self._bulk_in_transit += delta_bytes
        self._endpoint.adjust_bulk_in_transit(self.remote, delta_bytes)

    def on_connection_changed(self) -> None:
        self._ticks_since_received = 0
        self._retransmit()

    def _retransmit(self) -> None:
        """Send again everything that the remote end may have missed."""
        self._unsent_frames.extendleft(reversed(self._unacked_frames))
        self._release_unacked_frames()
        self._ticks_awaiting_ack = 0
        self._request_immediate_ack()

    def _release_unacked_frames(self) -> None:
        self._unacked_frames.clear()
        self._adjust_bulk_in_transit(-self._bulk_in_transit)
        self._endpoint.remove_from_bulk_queue(self)

    # --- timeouts and closing -----------------------------------------------------------------------------------------

    @property
    def max_wait_ticks(self) -> int:
        """How long the stream waits for the broker: as long as its call would.

        A timeout below the default does not shorten this, because it ends the call itself, and only until the response.
        """
        return math.ceil(max(self.call_timeout_ms, DEFAULT_TIMEOUT_MS) / 1000 / TICK_SECONDS)

    @property
    def is_live(self) -> bool:
        """Whether a lost remote end must be noticed quickly: partway through a response or a body of unknown length.

        Otherwise the call must survive what an unstreamed call survives, and a silent remote end may be waiting for the
        broker. The caller's probes detect a lost holder.
        """
        incoming = self._incoming_body
        outgoing = self._outgoing_body
        has_caller_got_head = self.has_head if self._endpoint.is_caller else self._acked_count > 0
        if not has_caller_got_head and all(body is None or body.length is not None for body in (incoming, outgoing)):
            return False
        is_reading = incoming is not None and not incoming.is_closed and self._collected_body_reservation is None
        has_uploaded = self._endpoint.is_caller and self._has_sent_end
        is_writing = outgoing is not None and not (outgoing.is_whole or has_uploaded)
        return is_reading or is_writing

    def tick(self, now: float) -> None:
        """Send what is due, and enforce the timeouts. Called every `TICK_SECONDS` while the broker is available."""
        self._ticks_since_received += 1
        self._ticks_since_ack_sent += 1
        self._ticks_awaiting_ack = self._ticks_awaiting_ack + 1 if self._unacked_frames else 0
        default_idle_timeout = math.inf if self.is_open_ended else DEFAULT_IDLE_TIMEOUT_SECONDS
        idle_timeout = self._endpoint.idle_timeout or default_idle_timeout
        awaits_data = self.has_head or (self._incoming_body is not None and self._incoming_body.is_starved)
        timeout_ticks = REMOTE_TIMEOUT_TICKS if self.is_live else self.max_wait_ticks
        if self._ticks_since_received > timeout_ticks:
            self.time_out(f"the other sidecar has been silent for {timeout_ticks * TICK_SECONDS:g} s")
        elif awaits_data and now - self.last_progress_at >= idle_timeout:
            self.time_out(f"no data has moved for {idle_timeout:g} s (MESHQ_STREAM_IDLE_TIMEOUT)")
        elif self._ticks_awaiting_ack > RETRANSMIT_TICKS:
            self._endpoint.metrics.count("stream_retransmitted")
            self._retransmit()
        elif self._owes_ack or self._ticks_since_ack_sent >= KEEPALIVE_TICKS:
            self._send_ack()

    def time_out(self, reason: str) -> None:
        logger.info("aborting the stream of call %s to %s: %s", self.id, self.address.service, reason)
        self.reset(reason)

    def _summarize(self, reason: str) -> StreamSummary:
        incoming = self._incoming_body
        outgoing = self._outgoing_body
        received = incoming.written_bytes if incoming else 0
        sent = outgoing.read_bytes if outgoing else 0
        is_caller = self._endpoint.is_caller
        response = incoming if is_caller else outgoing

        error = response.error if response else ""
        if not error and reason != CALLER_GONE:
            error = reason
        if error:
            outcome = StreamOutcome.ABORTED
        elif reason == CALLER_GONE:
            outcome = StreamOutcome.CANCELLED
        else:
            outcome = StreamOutcome.COMPLETED
        return StreamSummary(
            outcome=outcome,
            error=error,
            started_at=self._opened_at,
            ended_at=self._endpoint.clock.monotonic(),
            request_bytes=sent if is_caller else received,
            response_bytes=received if is_caller else sent,
            grpc_status=find_status(response.trailers) if response else None,
        )

    def _close(self, reason: str) -> None:
        """Close this side. `reason` is that of a reset, or `_COMPLETED`."""
        if self.is_closed:
            return
        self.is_closed = True
        self.summary = self._summarize(reason)
        self._unsent_frames.clear()
        self._release_unacked_frames()
        self._retained.resize(size=0)
        self._set_window(MIN_WINDOW_BYTES)
        self._endpoint.remove(self)
        on_close = self.on_close
        self.on_head = noop
        self.on_close = noop
        incoming_body = self._incoming_body
        outgoing_body = self._outgoing_body
        self._incoming_body = None
        self._collected_body_reservation = None
        self._outgoing_body = None
        # Before the bodies, so that the owner knows the cause of whatever their ends trigger.
        call_logging_errors(on_close, reason)
        if incoming_body is not None:
            call_logging_errors(incoming_body.abort, reason or "the response has ended")
        if outgoing_body is not None:
            call_logging_errors(outgoing_body.cancel)


class StreamEndpoint:
    """The open streams of one role in one instance. It batches their frames, and shares the bandwidth among them.

    Args:
        broker: The broker to publish to.
        clock: The clock for the idle timeout.
        metrics: Exports the number, size and outcome of the streams.
        find_denial: Returns the cached denial of an exchange and routing key. Publishing there would close the channel.
        is_caller: Whether these are the streams of outbound calls.
        memory: The share to which the streams' bodies and unacknowledged frames are charged.

    Attributes:
        idle_timeout: The time after which a stream is aborted if no data has moved, in seconds, if it is configured.
    """

    def __init__(
        self,
        broker: Broker,
        clock: Clock,
        metrics: Metrics,
        find_denial: Callable[[str, str], Problem | None],
        *,
        is_caller: bool,
        memory: MemoryShare,
    ) -> None:
        self.broker = broker
        self.clock = clock
        self.metrics = metrics
        self.is_caller = is_caller
        self.idle_timeout: float | None = None
        self.window_growth_bytes = 0
        self.max_window_growth_bytes = WINDOW_GROWTH_FRACTION * memory.budget.max_bytes
        self.memory = memory
        self._find_denial = find_denial
        self._streams: dict[Stream, None] = {}
        self._woken_streams: dict[Stream, None] = {}
        self._bulk_queues: dict[Remote, dict[Stream, None]] = {}
        """The streams whose next frame is a bulk frame, in the order in which they may send it."""
        self._bulk_in_transit: Counter[Remote] = Counter()
        self._batcher: Batcher[Remote, bytes] = Batcher(self._enqueue_batch, MAX_BATCH_FRAMES)
        self._unsent_publications: deque[Publication] = deque()
        """Messages that wait for the next flush, or for room in the broker connection's write buffer."""
        self._is_flush_scheduled = False
        self._timer: asyncio.TimerHandle | None = None
        self._own_address = self._get_own_address()
        self._disconnected_ticks = 0
        broker.on_state_change(self._on_broker_state)
        self.byte_counts = {"sent": 0, "received": 0}
        self._outcome_counts = {outcome.value: 0 for outcome in StreamOutcome}
        self._register_metrics("outbound" if is_caller else "inbound")

    def _register_metrics(self, side: str) -> None:
        self.metrics.register_gauge(
            f"{side}_open_streams",
            f"Open streamed responses, uploads and WebSockets of {side} calls",
            lambda: len(self),
        )
        self.metrics.register_counters(
            f"{side}_streams",
            f"Finished streams of {side} calls, by outcome: completed, cancelled (by the caller) or aborted",
            "outcome",
            lambda: self._outcome_counts,
        )
        self.metrics.register_counters(
            f"{side}_stream_bytes",
            f"Body bytes in the streams of {side} calls, by direction: sent or received",
            "direction",
            lambda: self.byte_counts,
        )

    def __len__(self) -> int:
        return len(self._streams)

    def open(self, call_id: str, address: CallAddress, remote: Remote) -> Stream:
        stream = Stream(self, call_id, address, remote)
        self._streams[stream] = None
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(TICK_SECONDS, self._tick)
        return stream

    def send(self, remote: Remote, frame: frames.Frame) -> None:
        """Send a frame at the end of this event-loop iteration. It is lost if the broker is unavailable."""
        self.send_encoded(remote, encode(frame))

    def reset_all(self, reason: str) -> None:
        """Reset every stream, and hand the resets to the broker connection."""
        for stream in list(self._streams):
            stream.reset(reason)
        self._flush()

    # --- for the streams ----------------------------------------------------------------------------------------------

    @property
    def max_frame_bytes(self) -> int:
        max_message_bytes = self.broker.max_message_bytes
        if max_message_bytes is None:
            return MAX_FRAME_BYTES
        return max(1, min(MAX_FRAME_BYTES, max_message_bytes - FRAME_OVERHEAD_BYTES))

    def send_encoded(self, remote: Remote, encoded_frame: bytes) -> None:
        self._schedule_flush()  # before the batcher's own flush, so that the streams' frames join this batch
        self._batcher.add(remote, encoded_frame, len(encoded_frame))

    def wake(self, stream: Stream) -> None:
        self._woken_streams[stream] = None
        self._schedule_flush()

    def adjust_bulk_in_transit(self, remote: Remote, delta_bytes: int) -> None:
        self._bulk_in_transit[remote] += delta_bytes
        if not self._bulk_in_transit[remote]:
            del self._bulk_in_transit[remote]
        if delta_bytes < 0 and remote in self._bulk_queues:
            self._schedule_flush()

    def remove_from_bulk_queue(self, stream: Stream) -> None:
        self._bulk_queues.get(stream.remote, {}).pop(stream, None)

    def remove(self, stream: Stream) -> None:
        del self._streams[stream]
        self._outcome_counts[stream.summary.outcome.value] += 1
        self._woken_streams.pop(stream, None)

    # --- publishing ---------------------------------------------------------------------------------------------------

    def _schedule_flush(self) -> None:
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_scheduled = True  # keeps the frames that are collected here from scheduling another flush
        try:
            if self._publish_unsent() and self._own_address:
                self._collect_frames()
        finally:
            self._is_flush_scheduled = False
        self._batcher.flush()
        self._publish_unsent()

    def _enqueue_batch(self, remote: Remote, encoded_frames: list[bytes]) -> None:
        exchange, key = remote
        if self._own_address and self._find_denial(exchange, key) is None:
            reply_to = self._own_address if self.is_caller else ""
            self._unsent_publications.append(
                Publication(
                    exchange=exchange,
                    routing_key=key,
                    body=b"".join(encoded_frames),
                    message_id="",
                    kind="reply",
                    reply_to=reply_to,
                )
            )

    def _collect_frames(self) -> None:
        """Move frames to the batcher: all small ones, and bulk frames round-robin while each remote end has room."""
        while True:
            while self._woken_streams:
                woken_streams = self._woken_streams
                self._woken_streams = {}
                for stream in woken_streams:
                    is_bulk_next = stream.send_small_frames()
                    if is_bulk_next:
                        self._bulk_queues.setdefault(stream.remote, {})[stream] = None
            for remote, queue in list(self._bulk_queues.items()):
                if not queue:
                    del self._bulk_queues[remote]
                elif self._bulk_in_transit[remote] < MAX_BULK_IN_TRANSIT_BYTES:
                    stream = next(iter(queue))
                    del queue[stream]
                    stream.send_next_frame()
                    self._woken_streams[stream] = None
            if not self._woken_streams:
                return

    def _publish_unsent(self) -> bool:
        """Publish the waiting messages, and return whether none is left."""
        publications = self._unsent_publications
        while publications:
            publication = publications.popleft()
            max_bytes = self.broker.max_message_bytes
            if max_bytes and len(publication.body) > max_bytes:
                continue  # the broker would reject it, so it counts as lost
            if not self.broker.send(publication):
                publications.appendleft(publication)
                return False
        return True

    def _get_own_address(self) -> str:
        """Return the address of this instance's reply queue, or "" unless frames can be both sent and received."""
        return self.broker.reply_to if self.broker.state.can_publish else ""

    def _on_broker_state(self, _: BrokerState) -> None:
        address = self._get_own_address()
        if address != self._own_address:
            self._own_address = address
            self._unsent_publications.clear()
            for stream in self._streams:
                stream.on_connection_changed()
        elif self._unsent_publications:
            self._schedule_flush()

    def _tick(self) -> None:
        self._timer = None
        self._on_broker_state(self.broker.state)
        self._disconnected_ticks = 0 if self._own_address else self._disconnected_ticks + 1
        now = self.clock.monotonic()
        for stream in list(self._streams):
            timeout_ticks = stream.max_wait_ticks
            if self._disconnected_ticks > timeout_ticks:
                stream.time_out(f"the broker has been unavailable for {timeout_ticks * TICK_SECONDS:g} s")
            elif self._own_address and not stream.is_closed:
                stream.tick(now)
        if not self._streams:
            self._disconnected_ticks = 0
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(TICK_SECONDS, self._tick)
