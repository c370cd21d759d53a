"""Sends waited calls, and keeps the table of those without an answer.

Calls of one loop turn to one topic go together into one message, at the end of the turn. If a call cannot be sent, it
is held for a moment: finding another node takes less than that, and so does a full socket. If the broker may have lost
a call, the call is sent again, provided that this is safe."""

import asyncio
import heapq
from collections.abc import Callable
from typing import Any, Generic, NamedTuple, TypeVar

from meshq.core.delivery.decisions import is_safe_to_retry
from meshq.core.errors import Code, Problem
from meshq.core.http import HttpResponse
from meshq.core.protocol.call import Call
from meshq.core.protocol.message import Request, decode, encode_request
from meshq.core.protocol.topology import Destination, reply_queue_from_key
from meshq.core.traffic.limits import MAX_BATCH_CALLS, get_call_batch_size, request_too_large, split_into_batches
from meshq.core.traffic.routing import Route
from meshq.interfaces import Publication
from meshq.messaging.sender import Sender

T = TypeVar("T")

MAX_HOLD_SECONDS = 2.0
"""Seconds for which calls are held after the broker went away or had no room."""

ResponseCallback = Callable[[HttpResponse], None]


class PendingCall(NamedTuple):
    """A call that waits for its answer. Thousands may wait, so the header fields and the body are kept only in
    `message`."""

    id: str
    call: Call
    """Without fields and body."""
    route: Route
    destination: Destination
    message: bytes
    deadline_ms: int
    """Mesh time."""
    timeout_ms: int
    """Milliseconds that the caller waits."""
    on_response: ResponseCallback
    started_at: float
    native_properties: dict[str, Any] | None = None
    """The properties for a client without meshq. `message` is then the bare body."""

    @property
    def request(self) -> Request:
        """The request that `message` encodes. Not for `native_properties` calls."""
        (request,) = decode(self.message)
        assert isinstance(request, Request)
        return request

    @property
    def can_resend(self) -> bool:
        """Whether the call may be sent again though an app may have it. Never for a client without meshq, which might
        handle it twice."""
        return self.native_properties is None and is_safe_to_retry(self.request)


_HEAP_SLACK = 256


class CallTableFullError(Exception):
    """The table is full."""


class PendingCalls(Generic[T]):
    """Calls without an answer, bounded in number and bytes.

    Deadlines are in one heap. An answered call leaves a stale entry there until its time comes, so the heap is rebuilt
    when most entries are stale: an answered call costs O(1) on average, and the heap has at most twice as many entries
    as live calls, plus a constant."""

    def __init__(self, max_calls: int, max_bytes: int) -> None:
        self.set_limits(max_calls, max_bytes)
        self._calls: dict[str, tuple[float, int, T]] = {}
        """Id -> (deadline in seconds of the monotonic clock, bytes, entry)."""
        self._heap: list[tuple[float, str]] = []
        self.bytes = 0

    def set_limits(self, max_calls: int, max_bytes: int) -> None:
        self._max_calls = max_calls
        self._max_bytes = max_bytes

    def __len__(self) -> int:
        return len(self._calls)

    def add(self, call_id: str, deadline: float, size: int, entry: T) -> None:
        """Add `call`. Raises CallTableFullError, or KeyError if `call` is in the table."""
        if call_id in self._calls:
            raise KeyError(call_id)
        if len(self._calls) >= self._max_calls or self.bytes + size > self._max_bytes:
            raise CallTableFullError
        self._calls[call_id] = deadline, size, entry
        self.bytes += size
        heapq.heappush(self._heap, (deadline, call_id))

    def get(self, call_id: str) -> T | None:
        record = self._calls.get(call_id)
        return None if record is None else record[2]

    def replace(self, call_id: str, entry: T) -> None:
        """Replace the entry of `call`. Raises KeyError if `call` is not in the table."""
        deadline, size, _ = self._calls[call_id]
        self._calls[call_id] = deadline, size, entry

    def pop(self, call_id: str) -> T | None:
        """Remove `call` and return its entry; None if it is not in the table."""
        record = self._calls.pop(call_id, None)
        if record is None:
            return None
        _, size, entry = record
        self.bytes -= size
        if len(self._heap) > 2 * len(self._calls) + _HEAP_SLACK:
            self._heap = [(deadline, other_id) for other_id, (deadline, _, _) in self._calls.items()]
            heapq.heapify(self._heap)
        return entry

    def pop_expired(self, now: float) -> list[T]:
        """Remove all calls whose deadline has come, the earliest first."""
        expired: list[T] = []
        while self._heap and self._heap[0][0] <= now:
            deadline, call_id = heapq.heappop(self._heap)
            record = self._calls.get(call_id)
            if record is not None and record[0] == deadline:
                self.pop(call_id)
                expired.append(record[2])
        return expired

    def next_deadline(self) -> float | None:
        """When to call `pop_expired` next."""
        return self._heap[0][0] if self._heap else None

    def entries(self) -> list[tuple[str, T]]:
        return [(call_id, entry) for call_id, (_, _, entry) in self._calls.items()]


class CallBatcher:
    """`calls` is the table of waited calls. `reject` removes a call that cannot be sent, and answers its caller."""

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
        """(Topic, milliseconds left) -> calls of this turn of the event loop."""
        self._batch_size_snapshot = sender.snapshots.snapshot
        self._batch_sizes: dict[str, int] = {}
        """Topic -> how many calls fit into one message, according to `_batch_size_snapshot`."""
        self._unsent: dict[str, None] = {}
        """Calls that wait until the broker takes them."""
        self._can_send = False
        self._unavailable_since = sender.clock.monotonic()
        self._to_resend: set[str] = set()
        """Calls to send again when the broker is back."""
        self._sent_batches: dict[str, list[str]] = {}
        """The id of a message, which is that of its first call -> the other calls in it."""
        self._prune_threshold = 0
        self._broker.on_state_change(lambda _: self.on_broker_state())
        self.on_broker_state()

    def send(self, pending: PendingCall, *, has_full_timeout: bool) -> Problem | None:
        """Send a call of the table: now, at the end of this turn of the event loop, or when the broker takes it.
        `has_full_timeout` means that no deadline shortens its timeout. Returns a problem if the call cannot be sent."""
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
        """All calls of the message with this id."""
        return [message_id, *self._sent_batches.pop(message_id, ())]

    def get_sent_calls(self) -> list[tuple[str, PendingCall]]:
        """Calls that the broker may have."""
        batched_ids = {pending.id for batch in self._batches.values() for pending in batch}
        not_sent = batched_ids | self._unsent.keys()
        return [(call_id, pending) for call_id, pending in self._calls.entries() if call_id not in not_sent]

    def mark_for_resend(self, message_id: str) -> None:
        self._to_resend.add(message_id)

    def on_replies_lost(self) -> None:
        self._set_can_send(False)  # the broker's state changes a moment later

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
        """Send or hold the call. Returns why neither is possible."""
        if self._publish(pending, pending.message, remaining_ms):
            return None
        max_message_bytes = self._broker.max_message_bytes
        if max_message_bytes is not None and len(pending.message) > max_message_bytes:
            return request_too_large(len(pending.message), max_message_bytes)
        return None if self._hold(pending.id) else self._build_send_problem()

    def _build_send_problem(self) -> Problem:
        """The reason why no call can be sent now."""
        state = self._broker.state
        if state.can_publish and state.can_consume:
            return Problem(
                Code.OVERLOADED, "messages are being sent faster than the broker takes them; the write buffer is full"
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
        """Send the call again with the time that is left, if its caller still waits."""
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
        """Hold an unsent call until the broker takes it. Returns False if the broker has been away for too long."""
        if self._can_send and not self._unsent:  # the first call without room
            self._unavailable_since = self._clock.monotonic()
        remaining = self._unavailable_since + MAX_HOLD_SECONDS - self._clock.monotonic()
        if remaining > 0:
            if not self._unsent:
                asyncio.get_running_loop().call_later(remaining, self._reject_unsent)
            self._unsent[message_id] = None
        return remaining > 0

    def _reject_unsent(self) -> None:
        remaining = self._unavailable_since + MAX_HOLD_SECONDS - self._clock.monotonic()
        if self._unsent and remaining > 0:  # the broker came back and went again since
            asyncio.get_running_loop().call_later(remaining, self._reject_unsent)
            return
        for message_id in list(self._unsent):
            self._reject(message_id, self._build_send_problem())

    def _get_batch_size(self, topic: str) -> int:
        """How many calls to `topic` may travel together."""
        snapshot = self._snapshots.snapshot
        if snapshot is not self._batch_size_snapshot:
            self._batch_size_snapshot, self._batch_sizes = snapshot, {}
        batch_size = self._batch_sizes.get(topic)
        if batch_size is None:
            batch_size = self._batch_sizes[topic] = get_call_batch_size(topic, snapshot)
        return batch_size

    def _add_to_batch(self, pending: PendingCall) -> None:
        """Send the call at the end of this turn, together with others to its topic that have the same time left: the
        broker drops expired messages as a whole."""
        if not self._batches:
            asyncio.get_running_loop().call_soon(self._flush_batches)
        self._batches.setdefault((pending.route.topic, pending.timeout_ms), []).append(pending)

    def _flush_batches(self, previous_count: int = 0) -> None:
        """Under load the calls wait for one more turn as long as each turn adds to them, because fuller messages are
        less work for the broker. `previous_count` is their number at the last turn."""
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
        """A pack does not end with its first call: that caller may hang up while the others wait."""
        self._sent_batches = {
            message_id: call_ids
            for message_id, call_ids in self._sent_batches.items()
            if any(map(self._calls.get, call_ids))
        }
        self._prune_threshold = 2 * len(self._sent_batches) + MAX_BATCH_CALLS
