"""The waiting calls of one caller that have the same priority, and that the same instances may take."""

import math
from bisect import bisect_left, insort
from collections.abc import Hashable
from operator import attrgetter

from msgspec import Struct

from meshq.core.protocol.call import NORMAL_PRIORITY
from meshq.core.protocol.frames import SPARE_PRIORITY
from meshq.core.registry.route_policy import PreviewCondition
from meshq.core.selectors import Selector
from meshq.core.traffic.overload import OverloadDetector, has_started_late, is_patient
from meshq.messaging.calls.balancer import Assignment, Target
from meshq.messaging.calls.pending import PendingCall

STALLED_QUEUE_SECONDS = 1.0
"""After this long, a queued call also asks for spare room. The broker may have assigned it to a node that lags behind."""

_get_sequence = attrgetter("sequence")


class LineKey(Struct, frozen=True, kw_only=True):
    """What the calls in a line have in common. Any decision about one of them holds for all."""

    topic: str
    priority: int
    fast_path: bool
    is_restricted: bool
    has_session: bool
    selector: Selector | None
    side: int
    """The subset of a traffic split."""
    preview: PreviewCondition | None
    session_target: Target | None
    """The instance to which the calls' sessions belong."""
    capture_group: Hashable
    """`CaptureOptions.group`, or None."""


class WaitingLine:
    """Orders calls that have no holder. A line exists only while it has calls, so an overload ends with its backlog.

    A call is either queued, with a copy in the broker, or in the *overflow*, where only its caller has it.
    """

    def __init__(self, key: LineKey, assignment: Assignment | None) -> None:
        self.key = key
        self.assignment = assignment
        """What the key's side and session target were derived from."""
        self.calls: list[PendingCall] = []
        """Oldest first."""
        self.overflow: list[PendingCall] = []
        """The calls that are not queued, oldest first."""
        self.targets: list[Target] = []
        """The reachable instances that may take the calls."""
        self.may_queue = False
        """Whether every consumer of the queue may take the calls."""
        self.refill_due_at = 0.0
        """The monotonic time at which overflow calls move to the queue, unless an offer comes first."""
        self.refill_paused_until = 0.0
        """Set when an instance claims a call that it may not take. It would claim the next copy at once."""
        self.detector = OverloadDetector()
        self._last_outage_at = -math.inf
        self._late_starts_since_outage = 0

    @property
    def queued_count(self) -> int:
        return len(self.calls) - len(self.overflow)

    @property
    def may_send_directly(self) -> bool:
        return self.key.fast_path or not self.may_queue

    @property
    def is_urgent(self) -> bool:
        """Whether the calls ask for offers even while queued, because an instance gives its queue normal priority."""
        return self.key.priority > NORMAL_PRIORITY and self.may_send_directly

    def add(self, call: PendingCall) -> None:
        """Insert a call by its age, so that one that an instance has returned regains its position."""
        call.line = self
        insort(self.calls, call, key=_get_sequence)
        if not call.is_queued:
            insort(self.overflow, call, key=_get_sequence)

    def would_lose_position(self, call: PendingCall) -> bool:
        """Return whether a returned call would be behind newer ones in the queue, and can await an offer instead."""
        has_newer_copies = _count_newer(self.calls, call) > _count_newer(self.overflow, call)
        return has_newer_copies and self.may_send_directly and bool(self.targets)

    def discard(self, call: PendingCall) -> None:
        _discard(self.calls, call)
        _discard(self.overflow, call)

    def set_queued(self, call: PendingCall, *, is_queued: bool) -> None:
        self.discard(call)
        call.is_queued = is_queued
        self.add(call)

    # --- order --------------------------------------------------------------------------------------------------------

    def get_next(self, now: float) -> PendingCall:
        return self._select_next(self.calls, now)

    def get_next_overflow(self, now: float) -> PendingCall:
        return self._select_next(self.overflow, now)

    def _select_next(self, calls: list[PendingCall], now: float) -> PendingCall:
        """Return the oldest call, or under overload the newest, unless the oldest is patient."""
        timeout = self.detector.get_timeout(now)
        return calls[0] if timeout is None or _is_patient(calls[0], timeout, now) else calls[-1]

    def wants_room(self, now: float) -> bool:
        """Return whether the line has calls that the queue may not bring to an instance in their turn."""
        if not self.calls:
            return False
        if self.may_send_directly:
            return bool(self.overflow) or self.is_urgent or now >= self.calls[0].started_at + STALLED_QUEUE_SECONDS
        return not self.queued_count and self.has_only_late_calls(now)

    def wants_turn(self, now: float) -> bool:
        """Return whether it competes for room. Calls that are late, or behind queued ones, get only spare room."""
        if not self.wants_room(now) or self.has_only_late_calls(now):
            return False
        call = self.get_next(now)
        is_served_by_queue = self.may_queue and call.is_queued
        return self.is_urgent or not is_served_by_queue

    def get_priority(self, now: float) -> int:
        """Return the priority with which the line asks for room."""
        return self.key.priority if self.wants_turn(now) else SPARE_PRIORITY

    # --- overload -----------------------------------------------------------------------------------------------------

    def is_overloaded(self, now: float) -> bool:
        return self.detector.get_timeout(now) is not None

    def is_late(self, call: PendingCall, now: float) -> bool:
        """Return whether a call should leave the capacity to newer ones. None should without an overload."""
        timeout = self.detector.get_timeout(now)
        if timeout is None or _is_patient(call, timeout, now):
            return False
        return has_started_late(now - call.started_at, timeout)

    def has_only_late_calls(self, now: float) -> bool:
        return self.is_late(self.get_next(now), now)

    def record_outage(self, now: float) -> None:
        """Record that no instance is serving."""
        self._last_outage_at = now
        self._late_starts_since_outage = 0
        self.detector.reset()

    def record_timeout(self, call: PendingCall, now: float) -> None:
        """Record that a call has given up, in this line or after leaving it for a holder."""
        seconds = now - call.started_at
        if call.holder is None:
            # A call that gives up behind an older one is merely less patient.
            was_too_late = not self.calls or call.sequence < self.calls[0].sequence
        else:
            was_too_late = has_started_late(call.waited_seconds, seconds)
        if not was_too_late:
            return
        # An outage explains one late start in each slot. A service that is catching up then succeeds again.
        if call.holder is not None:
            self._late_starts_since_outage += 1
        keeps_failing = self._late_starts_since_outage > sum([target.capacity for target in self.targets])
        if call.started_at > self._last_outage_at or (self.targets and keeps_failing):
            self.detector.record_timeout(seconds, now)


def _is_patient(call: PendingCall, timeout_seconds: float, now: float) -> bool:
    # A busy process removes expired calls late, which does not make them patient.
    waited_seconds = min(now - call.started_at, call.timeout_ms / 1000)
    return is_patient(waited_seconds, timeout_seconds)


def _count_newer(calls: list[PendingCall], call: PendingCall) -> int:
    return len(calls) - bisect_left(calls, call.sequence, key=_get_sequence)


def _discard(calls: list[PendingCall], call: PendingCall) -> None:
    index = bisect_left(calls, call.sequence, key=_get_sequence)
    if index < len(calls) and calls[index] is call:
        del calls[index]
