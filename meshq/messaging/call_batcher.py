"""Batches and sends request-reply calls.

Calls to the same topic made in one event-loop iteration are sent as one broker message at the end of the iteration. A
call that cannot be sent is buffered for up to `MAX_HOLD_SECONDS`, which is long enough to fail over to another broker
node or to drain a full socket. If the broker may have lost a call, the call is resent, provided that a retry is safe.
"""

import asyncio
from collections.abc import Callable

from meshq.core.errors import Code, Problem
from meshq.core.protocol.message_codec import encode_request
from meshq.core.protocol.topology import reply_queue_from_key
from meshq.core.traffic.limits import MAX_BATCH_CALLS, get_call_batch_size, request_too_large, split_into_batches
from meshq.interfaces import Publication
from meshq.messaging.pending_calls import PendingCall, PendingCalls
from meshq.messaging.sender import Sender

MAX_HOLD_SECONDS = 2.0
"""How long calls are buffered after the broker became unavailable or the write buffer filled up."""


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
        self._snapshots = sender.snapshots
        self._calls = calls
        self._reject = reject
        self._batches: dict[tuple[str, int], list[PendingCall]] = {}
        """Calls collected in this event-loop iteration, by (topic, remaining milliseconds)."""
        self._batch_size_snapshot = sender.snapshots.snapshot
        self._batch_sizes: dict[str, int] = {}
        """Maps each topic to its maximum number of calls per broker message, cached for `_batch_size_snapshot`."""
        self._unsent: dict[str, None] = {}
        """IDs of the calls that are buffered until the broker accepts messages again, in order."""
        self._can_send = False
        self._unavailable_since = sender.clock.monotonic()
        self._to_resend: set[str] = set()
        """IDs of the calls to resend once the broker connection is restored."""
        self._sent_batches: dict[str, list[str]] = {}
        """Maps the message ID of each sent batch, which is the ID of its first call, to the IDs of its other calls."""
        self._prune_threshold = 0
        self._broker.on_state_change(lambda _: self.on_broker_state())
        self.on_broker_state()

    def send(self, pending: PendingCall, *, has_full_timeout: bool) -> Problem | None:
        """Send a call immediately, in a batch at the end of this loop iteration, or once the broker is available.

        Args:
            pending: A call that is already in the table of pending calls.
            has_full_timeout: True if no deadline shortens the call's timeout. Only such calls are batched.

        Returns:
            An error if the call can be neither sent nor buffered, otherwise None.
        """
        is_batchable = (
            has_full_timeout
            and pending.native_properties is None
            and not pending.call.key
            and pending.call.priority is None
        )
        if is_batchable and self._can_send and self._get_batch_size(pending.route.topic) > 1:
            self._add_to_batch(pending)
            return None
        return self._send(pending, pending.timeout_ms)

    def forget(self, message_id: str) -> None:
        self._to_resend.discard(message_id)
        self._unsent.pop(message_id, None)

    def pop_call_ids(self, message_id: str) -> list[str]:
        """Return the IDs of all calls in the given broker message, and stop tracking its batch."""
        return [message_id, *self._sent_batches.pop(message_id, ())]

    def get_sent_calls(self) -> list[tuple[str, PendingCall]]:
        """Return the pending calls that may have reached the broker, with their IDs."""
        batched_ids = {pending.id for batch in self._batches.values() for pending in batch}
        not_sent = batched_ids | self._unsent.keys()
        return [(call_id, pending) for call_id, pending in self._calls.entries() if call_id not in not_sent]

    def mark_for_resend(self, message_id: str) -> None:
        self._to_resend.add(message_id)

    def on_replies_lost(self) -> None:
        self._set_can_send(False)  # the broker's state changes only slightly later

    def on_broker_state(self) -> None:
        self._set_can_send(self._broker.state.can_publish and bool(self._broker.reply_to))
        if not self._can_send:
            return
        to_resend, self._to_resend = self._to_resend, set()
        unsent, self._unsent = self._unsent, {}
        for message_id in unsent:
            self.resend(message_id, previous_attempts=0)
        for message_id in to_resend:
            self._metrics.count("outbound_resent")
            self.resend(message_id, previous_attempts=1)

    def _set_can_send(self, can_send: bool) -> None:
        if self._can_send and not can_send:
            self._unavailable_since = self._clock.monotonic()
        self._can_send = can_send

    def _send(self, pending: PendingCall, remaining_ms: int) -> Problem | None:
        """Send the call, or buffer it until the broker is available. Return an error if neither is possible."""
        if self._publish(pending, pending.message, remaining_ms):
            return None
        max_message_bytes = self._broker.max_message_bytes
        if max_message_bytes is not None and len(pending.message) > max_message_bytes:
            return request_too_large(len(pending.message), max_message_bytes)
        return None if self._hold(pending.id) else self._build_send_problem()

    def _build_send_problem(self) -> Problem:
        """Return the error that describes why calls cannot be sent to the broker now."""
        state = self._broker.state
        if state.can_publish and state.can_consume:
            return Problem(
                Code.OVERLOADED, "messages are being sent faster than the broker accepts them; the write buffer is full"
            )
        return Problem(Code.UNAVAILABLE, state.error or "the connection to the broker is not ready")

    def _publish(self, first: PendingCall, body: bytes, remaining_ms: int) -> bool:
        reply_to = self._broker.reply_to
        if not reply_to:
            return False
        if first.native_properties is not None:
            reply_to = reply_queue_from_key(reply_to)
        destination, priority = first.destination, first.call.priority
        return self._broker.send(
            Publication(
                destination.exchange,
                destination.key,
                body,
                first.id,
                "call",
                reply_to,
                max(1, remaining_ms),
                priority,
                first.native_properties,
            )
        )

    def _send_or_reject(self, pending: PendingCall, remaining_ms: int) -> None:
        problem = self._send(pending, remaining_ms)
        if problem is not None:
            self._reject(pending.id, problem)

    def resend(self, message_id: str, previous_attempts: int) -> None:
        """Resend a call with its remaining timeout, unless it has completed or expired.

        Args:
            message_id: The ID of the call.
            previous_attempts: Added to the request's attempt number: 1 if an app may have received the call, otherwise
                0.
        """
        pending = self._calls.get(message_id)
        if pending is None:
            return
        remaining_ms = pending.deadline_ms - self._clock.mesh_ms()
        if remaining_ms <= 0:
            return
        if pending.native_properties is None:
            request = pending.request
            updated_request = request._replace(remaining_ms=remaining_ms, attempt=request.attempt + previous_attempts)
            pending = pending._replace(message=encode_request(updated_request))
            self._calls.replace(message_id, pending)
        self._send_or_reject(pending, remaining_ms)

    def _hold(self, message_id: str) -> bool:
        """Buffer an unsent call. Return False if the broker has been unavailable for `MAX_HOLD_SECONDS`."""
        if self._can_send and not self._unsent:  # the first call that found the write buffer full
            self._unavailable_since = self._clock.monotonic()
        remaining = self._unavailable_since + MAX_HOLD_SECONDS - self._clock.monotonic()
        if remaining > 0:
            if not self._unsent:
                asyncio.get_running_loop().call_later(remaining, self._reject_unsent)
            self._unsent[message_id] = None
        return remaining > 0

    def _reject_unsent(self) -> None:
        remaining = self._unavailable_since + MAX_HOLD_SECONDS - self._clock.monotonic()
        if self._unsent and remaining > 0:  # the broker recovered and became unavailable again
            asyncio.get_running_loop().call_later(remaining, self._reject_unsent)
            return
        for message_id in list(self._unsent):
            self._reject(message_id, self._build_send_problem())

    def _get_batch_size(self, topic: str) -> int:
        """Return the maximum number of calls to `topic` in one broker message."""
        snapshot = self._snapshots.snapshot
        if snapshot is not self._batch_size_snapshot:
            self._batch_size_snapshot, self._batch_sizes = snapshot, {}
        batch_size = self._batch_sizes.get(topic)
        if batch_size is None:
            batch_size = self._batch_sizes[topic] = get_call_batch_size(topic, snapshot)
        return batch_size

    def _add_to_batch(self, pending: PendingCall) -> None:
        """Add the call to a batch that is sent at the end of this event-loop iteration.

        A batch contains only calls with the same topic and timeout, because the broker expires a message as a whole.
        """
        if not self._batches:
            asyncio.get_running_loop().call_soon(self._flush_batches)
        self._batches.setdefault((pending.route.topic, pending.timeout_ms), []).append(pending)

    def _flush_batches(self, previous_count: int = 0) -> None:
        """Send the collected batches, unless they are still growing.

        Under load, the flush is deferred for as long as each loop iteration adds calls, because fuller messages are
        less work for the broker. `previous_count` is the number of calls in the previous iteration.
        """
        count = sum(map(len, self._batches.values()))
        if previous_count < count < min(MAX_BATCH_CALLS, len(self._calls)):
            asyncio.get_running_loop().call_soon(self._flush_batches, count)
            return
        batches, self._batches = self._batches, {}
        for (topic, remaining_ms), batch in batches.items():
            still_pending = [pending for pending in batch if self._calls.get(pending.id) is pending]
            for group in split_into_batches(
                still_pending, lambda pending: len(pending.message), self._get_batch_size(topic)
            ):
                self._send_batch(group, remaining_ms)

    def _send_batch(self, group: list[PendingCall], remaining_ms: int) -> None:
        first = group[0]
        if len(group) > 1 and self._publish(first, b"".join([pending.message for pending in group]), remaining_ms):
            self._sent_batches[first.id] = [pending.id for pending in group[1:]]
            if len(self._sent_batches) > self._prune_threshold:
                self._prune_sent_batches()
            return
        for pending in group:
            self._send_or_reject(pending, remaining_ms)

    def _prune_sent_batches(self) -> None:
        """Stop tracking batches that have no pending calls left.

        A batch can outlive its first call: that client may disconnect while the others are still waiting.
        """
        self._sent_batches = {
            message_id: call_ids
            for message_id, call_ids in self._sent_batches.items()
            if any(map(self._calls.get, call_ids))
        }
        self._prune_threshold = 2 * len(self._sent_batches) + MAX_BATCH_CALLS
