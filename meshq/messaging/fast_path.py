"""The caller's side of the fast path, which sends a request-reply call directly to one instance's reply queue.

That queue is not replicated and its messages are not acknowledged, so the broker neither stores nor redelivers the
call. This module therefore tracks the call until it has a reply, or goes to the shared queue like any other call.
docs/internals/fast-path.md describes the protocol.
"""

import asyncio
import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field

from meshq.core.delivery.permits import RECOVERY_TIMEOUT_SECONDS, covers_permit
from meshq.core.errors import Problem
from meshq.core.names import parse_topic
from meshq.core.protocol.message import PermitAction, PermitRecord
from meshq.core.protocol.message_codec import encode
from meshq.core.protocol.topology import (
    CALLS_EXCHANGE,
    FAST_PATH_ID_SEPARATOR,
    FAST_PATH_KIND,
    call_routing_key,
    fast_path_routing_key,
)
from meshq.core.registry.instances import InstanceState
from meshq.core.traffic.limits import CALL_PREFETCH_FACTOR, MAX_BATCH_REPLIES, split_into_batches
from meshq.interfaces import Publication
from meshq.messaging.pending_calls import PendingCall, PendingCalls, unknown_outcome
from meshq.messaging.sender import Sender

MAX_INSTANCES_PER_CALL = 3
"""How many instances may return a call before it goes to the shared queue."""
BACKOFF_SECONDS = 0.25
"""How long an instance gets no calls after it has returned one, or its queue was missing."""
INQUIRY_INTERVAL_SECONDS = 0.25
OVERDUE_SECONDS = 0.5
"""An instance that owes a reply gets no further calls once it has been silent for this long."""
RETRY_SECONDS = 3.0
"""How long an instance may be silent about an idempotent call before the call is retried."""
MISSING_QUEUE_SECONDS = 7.0
"""How long an instance's queue may be missing before the outcome of its other calls counts as unknown.

An instance that has only lost its broker node declares a new queue within this time.
"""
SILENCE_SECONDS = 2 * RECOVERY_TIMEOUT_SECONDS
"""The same limit while the queue exists. It includes the time to detect a frozen broker node."""


@dataclass(slots=True, eq=False)
class _Target:
    """One topic of one instance."""

    service: str
    topic: str
    inbox: int
    routing_key: str
    capacity: int = 0
    calls: dict[str, "_SentCall"] = field(default_factory=dict)
    backoff_until: float = 0.0
    silent_since: float | None = None
    """Since when a reply or record from the instance has been awaited; None if none is."""
    earlier_silence_seconds: float = 0.0
    """How long the instance had been silent when its last outstanding call was cancelled or timed out."""
    missing_since: float | None = None
    idempotent_only_until: float = 0.0
    """Until when the instance gets only idempotent calls, because it has recently been silent."""

    def get_silent_seconds(self, now: float) -> float:
        return 0.0 if self.silent_since is None else now - self.silent_since

    def is_available(self, calls: list[PendingCall], now: float) -> bool:
        if now < self.backoff_until or len(self.calls) + len(calls) > self.capacity * CALL_PREFETCH_FACTOR:
            return False
        silent_seconds = self.get_silent_seconds(now)
        can_retry = all(call.permit is None for call in calls)
        if silent_seconds <= OVERDUE_SECONDS:
            return can_retry or now >= self.idempotent_only_until
        # Without an outstanding call there is nothing to inquire about, so the next call serves as a probe. A call that
        # cannot be retried does so only once the broker would have deleted the queue of a dead instance.
        return not self.calls and silent_seconds > (RETRY_SECONDS if can_retry else SILENCE_SECONDS)

    def record_sign_of_life(self, now: float) -> None:
        # A broker node that was frozen delivers old messages, whose sender may have died in the meantime.
        if self.get_silent_seconds(now) > 2 * OVERDUE_SECONDS:
            self.idempotent_only_until = now + RETRY_SECONDS
        self.silent_since, self.missing_since = now if self.calls else None, None
        self.earlier_silence_seconds = 0.0


@dataclass(slots=True, eq=False)
class _SentCall:
    target: _Target
    message_number: int
    instance_count: int
    """The number of instances that have been tried, including this one."""
    heard_at: float


class FastPath:
    """Selects the instance for a call, and follows the call until it leaves the fast path.

    Args:
        sender: The identity and connections of this instance.
        calls: The table of pending calls.
        resend: Sends a call to the shared queue. It takes the arguments of `CallBatcher.resend`.
        reject: Called with the ID of a call whose outcome is unknown. It removes the call and responds with the error.
    """

    def __init__(
        self,
        sender: Sender,
        calls: PendingCalls[PendingCall],
        resend: Callable[[str, int, int], None],
        reject: Callable[[str, Problem], None],
    ) -> None:
        self._sender = sender
        self._broker = sender.broker
        self._clock = sender.clock
        self._metrics = sender.metrics
        self._pending_calls = calls
        self._resend = resend
        self._reject_call = reject
        self._snapshot = sender.snapshots.snapshot
        self._targets_by_topic: dict[str, list[_Target]] = {}
        """The ready instances of each topic, cached for `_snapshot`."""
        self._targets: dict[str, _Target] = {}
        """The instances by routing key."""
        self._sent_calls: dict[str, _SentCall] = {}
        self._message_count = 0
        self._inquiry_timer: asyncio.TimerHandle | None = None
        self._interrupted_at = -math.inf
        """The latest time at which this sidecar could not send inquiries. Silence until then proves nothing."""

    def has_call(self, call_id: str) -> bool:
        return call_id in self._sent_calls

    def is_unaccounted_for(self, pending_call: PendingCall) -> bool:
        """Return whether a non-idempotent call is on the fast path, and its instance can no longer be reached."""
        sent_call = self._sent_calls.get(pending_call.id)
        if sent_call is None or pending_call.permit is None:
            return False
        silent_seconds = self._clock.monotonic() - sent_call.heard_at
        return sent_call.target.missing_since is not None or silent_seconds >= RETRY_SECONDS

    def get_shared_routing_key(self, routing_key: str) -> str:
        """Return the shared queue's routing key for a fast-path key, and any other key unchanged."""
        target = self._targets.get(routing_key)
        return routing_key if target is None else call_routing_key(target.topic)

    def try_send(self, calls: list[PendingCall], remaining_ms: int, instance_count: int = 1) -> bool:
        """Send calls with the same topic and timeout to one instance. Return False if they need the shared queue."""
        if not all(call.may_use_fast_path for call in calls):
            return False
        now = self._clock.monotonic()
        target = self._select_target(calls, now)
        if target is None:
            return False
        body = b"".join([call.encoded_message for call in calls])
        if not self._publish(target, body, max(1, remaining_ms)):
            return False
        if not target.calls:  # the instance may have reconnected since its queue was last found missing
            target.missing_since = None
        for call in calls:
            sent_call = _SentCall(target, self._message_count, instance_count, now)
            target.calls[call.id] = self._sent_calls[call.id] = sent_call
            self._metrics.count("fast_path_sent")
        if target.silent_since is None:
            target.silent_since = now - target.earlier_silence_seconds
        self._schedule_inquiries()
        return True

    def forget(self, call_id: str, *, has_response: bool = False) -> None:
        """Stop following a call. `has_response` shows that its instance is alive."""
        sent_call = self._sent_calls.pop(call_id, None)
        if sent_call is None:
            return
        target, now = sent_call.target, self._clock.monotonic()
        del target.calls[call_id]
        if has_response:
            target.record_sign_of_life(now)
        elif not target.calls and (silent_seconds := target.get_silent_seconds(now)) <= OVERDUE_SECONDS:
            # A cancelled call gets no reply, so the instance owes none until the next call.
            target.silent_since, target.earlier_silence_seconds = None, silent_seconds

    def _select_target(self, calls: list[PendingCall], now: float) -> _Target | None:
        """Choose the less loaded of two random instances (Mitzenmacher, "The Power of Two Choices", 2001)."""
        available = [target for target in self._get_targets(calls[0].route.topic) if target.is_available(calls, now)]
        candidates = [target for target in available if len(target.calls) + len(calls) <= target.capacity] or available
        if len(candidates) < 2:
            return candidates[0] if candidates else None
        first, second = random.sample(candidates, 2)
        return first if len(first.calls) * second.capacity <= len(second.calls) * first.capacity else second

    def _get_targets(self, topic: str) -> list[_Target]:
        snapshot = self._sender.snapshots.snapshot
        if snapshot is not self._snapshot:
            self._snapshot, self._targets_by_topic = snapshot, {}
            cutoff = self._clock.monotonic() - SILENCE_SECONDS
            self._targets = {
                key: target
                for key, target in self._targets.items()
                if target.calls
                or max(target.backoff_until, target.idempotent_only_until, target.silent_since or 0.0) > cutoff
            }
        targets = self._targets_by_topic.get(topic)
        if targets is None:
            targets = self._targets_by_topic[topic] = self._find_targets(topic)
        return targets

    def _find_targets(self, topic: str) -> list[_Target]:
        name, major = parse_topic(topic)
        service, targets = self._snapshot.services.get(name), []
        for instance in () if service is None else service.get_instances(major):
            if instance.state is InstanceState.READY and instance.inbox:
                key = fast_path_routing_key(topic, instance.inbox)
                target = self._targets.setdefault(key, _Target(name, topic, instance.inbox, key))
                target.capacity = instance.load.capacity
                targets.append(target)
        return targets

    def _publish(self, target: _Target, body: bytes, expiration_ms: int) -> bool:
        """Publish to an instance. `on_unroutable` finds the instance and the message's number in the message ID."""
        self._message_count += 1
        message_id = f"{target.routing_key}{FAST_PATH_ID_SEPARATOR}{self._message_count}"
        reply_to = self._broker.reply_to
        publication = Publication(
            CALLS_EXCHANGE, target.routing_key, body, message_id, FAST_PATH_KIND, reply_to, expiration_ms
        )
        return bool(reply_to) and self._broker.send(publication)

    # --- calls that the instance has not started ----------------------------------------------------------------------

    def on_unroutable(self, message_id: str) -> bool:
        """Handle a message that the broker has returned. Return False if it was not sent on the fast path."""
        routing_key, separator, number = message_id.partition(FAST_PATH_ID_SEPARATOR)
        target = self._targets.get(routing_key)
        if target is not None:
            now = self._clock.monotonic()
            target.backoff_until = now + BACKOFF_SECONDS
            if target.missing_since is None:
                target.missing_since = now
            for call_id, sent_call in list(target.calls.items()):
                pending_call = self._pending_calls.get(call_id)
                if sent_call.message_number > int(number):  # the broker has delivered it, or will return it too
                    break
                if sent_call.message_number == int(number):
                    self.forget(call_id)
                    self._redirect(call_id, sent_call, "unroutable")
                elif pending_call is not None and pending_call.permit is None:
                    self._give_up(pending_call)
            if not target.calls:  # a new queue starts with a clean record
                target.silent_since = target.missing_since = None
                target.earlier_silence_seconds = 0.0
        return bool(separator)

    def on_record(self, record: PermitRecord) -> bool:
        """Handle a record from an instance of `record.service`. Return False if its call is not on the fast path."""
        sent_call, pending_call = self._sent_calls.get(record.id), self._pending_calls.get(record.id)
        if sent_call is None or pending_call is None:
            return record.action is PermitAction.RETURN
        target, now = sent_call.target, self._clock.monotonic()
        if (record.service, record.inbox) != (target.service, target.inbox):
            return True
        if record.action is PermitAction.STARTED:
            sent_call.heard_at = now
            target.record_sign_of_life(now)
        elif record.action is PermitAction.RETURN:
            target.backoff_until = now + BACKOFF_SECONDS
            self.forget(record.id, has_response=True)
            if record.number:
                self._fall_back(record.id, "retry", 1, record.number)
            else:
                self._redirect(record.id, sent_call, "returned")
        elif record.action is PermitAction.RELEASE and (
            pending_call.permit is None or covers_permit(record, now - pending_call.started_at)
        ):
            self.forget(record.id, has_response=True)
            self._fall_back(record.id, "lost")
        return True

    def _redirect(self, call_id: str, sent_call: _SentCall, reason: str) -> None:
        """Send a call of which no copy exists to another instance, or else to the shared queue."""
        call = self._pending_calls.get(call_id)
        if call is None:
            return
        elapsed_seconds = self._clock.monotonic() - call.started_at
        if not (
            sent_call.instance_count < MAX_INSTANCES_PER_CALL
            and elapsed_seconds < BACKOFF_SECONDS
            and self.try_send([call], call.timeout_ms - int(elapsed_seconds * 1000), sent_call.instance_count + 1)
        ):
            self._fall_back(call_id, reason)

    def _fall_back(self, call_id: str, reason: str, previous_attempts: int = 0, crash_count: int = 0) -> None:
        self._metrics.count(f"fast_path_fallback:{reason}")
        self._resend(call_id, previous_attempts, crash_count)

    # --- instances that may be gone -----------------------------------------------------------------------------------

    def on_connection_lost(self) -> None:
        """Give the instances time to reconnect, because they may have been using the same broker node."""
        self._interrupted_at = self._clock.monotonic()

    def _schedule_inquiries(self) -> None:
        if self._inquiry_timer is None and self._sent_calls:
            self._inquiry_timer = asyncio.get_running_loop().call_later(INQUIRY_INTERVAL_SECONDS, self._inquire)

    def _inquire(self) -> None:
        """Ask about each call that is taking a while, and give up on those whose instance does not respond."""
        self._inquiry_timer, now = None, self._clock.monotonic()
        self._schedule_inquiries()
        if not (self._broker.state.can_publish and self._broker.reply_to):
            self.on_connection_lost()
            return
        inquiries: dict[_Target, list[bytes]] = {}
        for call_id, sent_call in list(self._sent_calls.items()):
            if now - sent_call.heard_at < INQUIRY_INTERVAL_SECONDS:
                continue
            target, pending_call = sent_call.target, self._pending_calls.get(call_id)
            if pending_call is not None and self._is_lost(pending_call, sent_call, now):
                self._give_up(pending_call)
            else:
                inquiry = PermitRecord(call_id, PermitAction.INQUIRE, target.service, target.inbox)
                inquiries.setdefault(target, []).append(encode(inquiry))
        for target, records in inquiries.items():
            if self._sender.denials.find(CALLS_EXCHANGE, call_routing_key(target.topic)) is None:
                for batch in split_into_batches(records, len, MAX_BATCH_REPLIES):
                    if not self._publish(target, b"".join(batch), int(RETRY_SECONDS * 1000)):
                        self._interrupted_at = now

    def _is_lost(self, pending_call: PendingCall, sent_call: _SentCall, now: float) -> bool:
        silent_seconds, missing_since = now - sent_call.heard_at, sent_call.target.missing_since
        if pending_call.permit is None:
            return min(silent_seconds, now - self._interrupted_at) >= RETRY_SECONDS
        if now - self._interrupted_at < RECOVERY_TIMEOUT_SECONDS:
            return False
        is_missing = missing_since is not None and now - missing_since >= MISSING_QUEUE_SECONDS
        return is_missing or silent_seconds >= SILENCE_SECONDS

    def _give_up(self, pending_call: PendingCall) -> None:
        self.forget(pending_call.id)
        if pending_call.permit is None:
            self._fall_back(pending_call.id, "lost", 1)
        else:
            self._reject_call(pending_call.id, unknown_outcome(pending_call))
