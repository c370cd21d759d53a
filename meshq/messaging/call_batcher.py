"""Batches and sends request-reply calls.

Calls to the same topic made in one event-loop iteration are sent as one broker message at the end of the iteration. A
call that cannot be sent is buffered for up to `MAX_BUFFER_SECONDS`, which is long enough to fail over to another broker
node or to drain a full socket. If the broker may have lost a call, the call is resent, provided that a retry is safe.

A message goes to the topic's shared queue, unless `FastPath` finds an instance for it.
"""

import asyncio
from collections.abc import Callable

from meshq.core.errors import Code, Problem
from meshq.core.protocol.message import StreamedBody
from meshq.core.protocol.message_codec import encode_request
from meshq.core.protocol.topology import reply_queue_from_key
from meshq.core.streams import BodyStream
from meshq.core.traffic.limits import MAX_BATCH_CALLS, get_call_batch_size, request_too_large
from meshq.interfaces import Publication
from meshq.messaging.batcher import Batcher
from meshq.messaging.fast_path import FastPath
from meshq.messaging.pending_calls import PendingCall, PendingCalls
from meshq.messaging.sender import Sender

MAX_BUFFER_SECONDS = 5.0
"""How long calls are buffered after the broker became unavailable or the write buffer filled up.

Reconnecting takes about a second, and longer if several attempts reach a dead node or a leader election is under way.
"""


class CallBatcher:
    """Sends request-reply calls to the broker, with batching, buffering and resending.

    Args:
        sender: Provides the broker connection, clock, metrics and registry snapshots.
        calls: The table of pending calls.
        reject: Called with the ID of a call that cannot be sent. It removes the call and responds with the error.
    """

    def __init__(
        self, sender: Sender, calls: PendingCalls[PendingCall], reject: Callable[[str, Problem], None]
    ) -> None:
        self._broker = sender.broker
        self._clock = sender.clock
        self._metrics = sender.metrics
        self._snapshot_source = sender.snapshots
        self._pending_calls = calls
        self._reject_call = reject
        self.fast_path = FastPath(sender, calls, self.resend, reject)
        # Under load the batcher lingers, because fuller messages are less work for the broker.
        self._batcher: Batcher[tuple[str, int], PendingCall] = Batcher(
            self._send_batch, MAX_BATCH_CALLS, lambda count: count < min(MAX_BATCH_CALLS, len(calls))
        )
        """Batches calls by topic and timeout, because the broker expires a message as a whole."""
        self._snapshot_for_batch_sizes = sender.snapshots.snapshot
        self._batch_sizes: dict[str, int] = {}
        """Maps each topic to its maximum number of calls per broker message, cached for `_snapshot_for_batch_sizes`."""
        self._unsent_call_ids: dict[str, None] = {}
        """IDs of the calls that are buffered until the broker accepts messages again, in order."""
        self.can_send = False
        self._unavailable_since = sender.clock.monotonic()
        self._call_ids_to_resend: set[str] = set()
        """IDs of the calls to resend once the broker connection is restored."""
        self._sent_batches: dict[str, list[str]] = {}
        """Maps the message ID of each sent batch, which is the ID of its first call, to the IDs of its other calls."""
        self._sent_batches_prune_threshold = 0
        self._broker.on_state_change(lambda _: self.on_broker_state())
        self.on_broker_state()

    def send(self, pending_call: PendingCall, *, has_full_timeout: bool) -> Problem | None:
        """Send a call immediately, in a batch at the end of this loop iteration, or once the broker is available.

        Args:
            pending_call: A call that is already in the table of pending calls.
            has_full_timeout: True if no deadline shortens the call's timeout. Only such calls are batched.

        Returns:
            An error if the call can be neither sent nor buffered, otherwise None.
        """
        is_batchable = (
            has_full_timeout
            and pending_call.external is None
            and not pending_call.call.key
            and pending_call.call.priority is None
        )
        route = pending_call.route
        if is_batchable and self.can_send and (batch_size := self._get_batch_size(route.topic)) > 1:
            key = route.topic, pending_call.timeout_ms
            is_full = self._batcher.add(key, pending_call, len(pending_call.encoded_message), batch_size)
            if is_full and route.fast_path:  # otherwise each stage would be idle while the previous one works
                self._batcher.flush(key)
            return None
        if self.can_send and self.fast_path.try_send([pending_call], pending_call.timeout_ms):
            return None
        return self._send(pending_call, pending_call.timeout_ms)

    def forget(self, message_id: str) -> None:
        self._call_ids_to_resend.discard(message_id)
        self._unsent_call_ids.pop(message_id, None)

    def pop_call_ids(self, message_id: str) -> list[str]:
        """Return the IDs of all calls in the given broker message, and stop tracking its batch."""
        return [message_id, *self._sent_batches.pop(message_id, ())]

    def get_sent_calls(self) -> list[tuple[str, PendingCall]]:
        """Return the pending calls that may have reached the broker, with their IDs."""
        batched_ids = {pending_call.id for pending_call in self._batcher.get_unsent_items()}
        unsent_ids = batched_ids | self._unsent_call_ids.keys()
        return [
            (call_id, pending_call)
            for call_id, pending_call in self._pending_calls.entries()
            if call_id not in unsent_ids
        ]

    def mark_for_resend(self, message_id: str) -> None:
        self._call_ids_to_resend.add(message_id)

    def on_replies_lost(self) -> None:
        self._set_can_send(False)  # the broker's state changes only slightly later

    def on_broker_state(self) -> None:
        self._set_can_send(self._broker.state.can_publish and bool(self._broker.reply_to))
        if not self.can_send:
            return
        ids_to_resend, self._call_ids_to_resend = self._call_ids_to_resend, set()
        unsent_ids, self._unsent_call_ids = self._unsent_call_ids, {}
        for message_id in unsent_ids:
            self.resend(message_id, previous_attempts=0)
        for message_id in ids_to_resend:
            self._metrics.count("outbound_resent")
            self.resend(message_id, previous_attempts=1)

    def _set_can_send(self, can_send: bool) -> None:
        if self.can_send and not can_send:
            self._unavailable_since = self._clock.monotonic()
        self.can_send = can_send

    def _send(self, pending_call: PendingCall, remaining_ms: int) -> Problem | None:
        """Send the call, or buffer it until the broker is available. Return an error if neither is possible."""
        if self._publish(pending_call, pending_call.encoded_message, remaining_ms):
            return None
        max_message_bytes = self._broker.max_message_bytes
        if max_message_bytes is not None and len(pending_call.encoded_message) > max_message_bytes:
            if (streamed_call := _with_streamed_body(pending_call)) is None:
                return request_too_large(len(pending_call.encoded_message), max_message_bytes)
            self._pending_calls.replace(pending_call.id, streamed_call)
            return self._send(streamed_call, remaining_ms)
        return None if self._buffer_call(pending_call.id) else self._build_send_problem()

    def _build_send_problem(self) -> Problem:
        """Return the error that describes why calls cannot be sent to the broker now."""
        state = self._broker.state
        if state.can_publish and state.can_consume:
            return Problem(
                Code.OVERLOADED, "messages are being sent faster than the broker accepts them; the write buffer is full"
            )
        return Problem(Code.UNAVAILABLE, state.error or "the connection to the broker is not ready")

    def _publish(self, first_call: PendingCall, body: bytes, remaining_ms: int) -> bool:
        reply_to = self._broker.reply_to
        if not reply_to:
            return False
        if first_call.external is not None:
            reply_to = reply_queue_from_key(reply_to)
        destination, priority = first_call.destination, first_call.call.priority
        return self._broker.send(
            Publication(
                destination.exchange,
                destination.key,
                body,
                first_call.id,
                "call",
                reply_to,
                max(1, remaining_ms),
                priority,
                None if first_call.external is None else first_call.external.properties,
            )
        )

    def _send_or_reject(self, pending_call: PendingCall, remaining_ms: int) -> None:
        problem = self._send(pending_call, remaining_ms)
        if problem is not None:
            self._reject_call(pending_call.id, problem)

    def resend(self, message_id: str, previous_attempts: int, crash_count: int = 0) -> None:
        """Resend a call to the shared queue with its remaining timeout, unless it has completed or expired.

        Args:
            message_id: The ID of the call.
            previous_attempts: 1 if an instance may have received the call, otherwise 0. It is added to the attempt
                number, unless the call needs a start permit: that copy has no permit instead.
            crash_count: How often an app has failed on the call, if an instance has reported that.
        """
        pending_call = self._pending_calls.get(message_id)
        if pending_call is None:
            return
        remaining_ms = pending_call.deadline_ms - self._clock.mesh_ms()
        if remaining_ms <= 0:
            return
        if pending_call.external is None:
            request = pending_call.request._replace(remaining_ms=remaining_ms, crash_count=crash_count)
            if request.permit is None:
                request = request._replace(attempt=request.attempt + previous_attempts)
            elif previous_attempts:
                request = request._replace(permit=b"")
            pending_call = pending_call._replace(encoded_message=encode_request(request))
            self._pending_calls.replace(message_id, pending_call)
        self._sent_batches.pop(message_id, None)  # the outcome of this copy says nothing about the rest of its batch
        self._send_or_reject(pending_call, remaining_ms)

    def _buffer_call(self, message_id: str) -> bool:
        """Buffer an unsent call. Return False if the broker has been unavailable for `MAX_BUFFER_SECONDS`."""
        if self.can_send and not self._unsent_call_ids:  # the first call that found the write buffer full
            self._unavailable_since = self._clock.monotonic()
        remaining_seconds = self._unavailable_since + MAX_BUFFER_SECONDS - self._clock.monotonic()
        if remaining_seconds > 0:
            if not self._unsent_call_ids:
                asyncio.get_running_loop().call_later(remaining_seconds, self._reject_unsent_calls)
            self._unsent_call_ids[message_id] = None
        return remaining_seconds > 0

    def _reject_unsent_calls(self) -> None:
        remaining_seconds = self._unavailable_since + MAX_BUFFER_SECONDS - self._clock.monotonic()
        if self._unsent_call_ids and remaining_seconds > 0:  # the broker recovered and became unavailable again
            asyncio.get_running_loop().call_later(remaining_seconds, self._reject_unsent_calls)
            return
        for message_id in list(self._unsent_call_ids):
            self._reject_call(message_id, self._build_send_problem())

    def _get_batch_size(self, topic: str) -> int:
        """Return the maximum number of calls to `topic` in one broker message."""
        snapshot = self._snapshot_source.snapshot
        if snapshot is not self._snapshot_for_batch_sizes:
            self._snapshot_for_batch_sizes, self._batch_sizes = snapshot, {}
        batch_size = self._batch_sizes.get(topic)
        if batch_size is None:
            batch_size = self._batch_sizes[topic] = get_call_batch_size(topic, snapshot)
        return batch_size

    def _send_batch(self, key: tuple[str, int], calls: list[PendingCall]) -> None:
        _, remaining_ms = key
        batch_calls = [call for call in calls if self._pending_calls.get(call.id) is call and not call.response.done()]
        if not batch_calls or self.fast_path.try_send(batch_calls, remaining_ms):
            return
        first_call = batch_calls[0]
        if len(batch_calls) > 1 and self._publish(
            first_call, b"".join([pending_call.encoded_message for pending_call in batch_calls]), remaining_ms
        ):
            self._sent_batches[first_call.id] = [pending_call.id for pending_call in batch_calls[1:]]
            if len(self._sent_batches) > self._sent_batches_prune_threshold:
                self._prune_sent_batches()
            return
        for pending_call in batch_calls:
            self._send_or_reject(pending_call, remaining_ms)

    def _prune_sent_batches(self) -> None:
        """Stop tracking batches that have no pending calls left.

        A batch can outlive its first call: that client may disconnect while the others are still waiting.
        """
        self._sent_batches = {
            message_id: call_ids
            for message_id, call_ids in self._sent_batches.items()
            if any(map(self._pending_calls.get, call_ids))
        }
        self._sent_batches_prune_threshold = 2 * len(self._sent_batches) + MAX_BATCH_CALLS


def _with_streamed_body(pending_call: PendingCall) -> PendingCall | None:
    """Return the call with its buffered body turned into a stream, or None if it has none or cannot be streamed."""
    if pending_call.external is not None or not pending_call.call.accepts_stream:
        return None
    request = pending_call.request
    if not request.body:
        return None
    return pending_call._replace(
        call=pending_call.call._replace(stream=BodyStream.from_bytes(request.body)),
        encoded_message=encode_request(request._replace(body=None, streamed_body=StreamedBody(len(request.body)))),
    )
