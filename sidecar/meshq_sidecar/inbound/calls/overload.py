"""Reacts to the two kinds of overload that a caller cannot see or remedy.

- Each of many callers has only a call or two in the queue. The instance then reports the overload in its claims, and the
  callers keep their late calls back, so that newer ones start in time.
- Timeouts are so short that calls become late in the instance's own line. The instance then shortens that line.
"""

import asyncio
import math

from meshq.core.delivery.decisions import CallDecision
from meshq.core.http.messages import HttpResponse
from meshq.core.traffic.overload import OverloadDetector, has_started_late, is_at_deadline
from meshq.interfaces import Clock
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.delivery.call import InboundCall
from meshq_sidecar.inbound.delivery.message import Message


class InboundOverload:
    """Watches for calls that give up because they have started late."""

    def __init__(self, *, clock: Clock, admission: Admission) -> None:
        self._admission = admission
        self._clock = clock
        self._detector = OverloadDetector()
        self._serving_since = math.inf
        """A monotonic time. Older calls have waited for a start or a restart, which is not an overload."""

    def set_serving(self, is_serving: bool) -> None:
        if is_serving:
            self._serving_since = min(self._serving_since, self._clock.monotonic())
        else:
            self._serving_since = math.inf
            self.reset()

    def reset(self) -> None:
        self._detector.reset()

    def get_timeout_ms(self) -> int | None:
        """Return the time after which calls are giving up, or None without an overload."""
        seconds = self._detector.get_timeout(self._clock.monotonic())
        return None if seconds is None else round(1000 * seconds)

    def record_outcome(self, call: InboundCall, message: Message, decision: CallDecision, *, was_queued: bool) -> None:
        timeout = _measure_timeout(self._clock, message, decision)
        if timeout is None:
            if was_queued:
                self._detector.record_response()
            return
        now = self._clock.monotonic()
        made_at = now - (self._clock.mesh_ms() - (message.request.call.sent_ms or 0)) / 1000
        started_at = now if call.started_at is None else call.started_at
        if has_started_late(started_at - message.received_at, timeout):
            self._admission.call_line.shorten_lookahead()
        if was_queued and made_at >= self._serving_since and has_started_late(started_at - made_at, timeout):
            self._detector.record_timeout(timeout, now)


def _measure_timeout(clock: Clock, message: Message, outcome: CallDecision) -> float | None:
    """Return a call's age in seconds when it timed out or lost its caller, if it did before its response began."""
    call = message.call
    request = message.request
    assert call is not None
    if request.call.sent_ms is None:
        return None
    seconds = max(0, clock.mesh_ms() - request.call.sent_ms) / 1000
    if call.cancelled_at is not None and not call.is_streaming:
        return max(0.0, seconds - (asyncio.get_running_loop().time() - call.cancelled_at))
    if isinstance(outcome, HttpResponse) and outcome.effective_status < 500:
        return None
    if request.deadline_ms is None and call.started_at is not None:  # its timeout has limited only its wait
        return None
    remaining_ms = message.get_remaining_ms(clock)
    return seconds if remaining_ms is not None and is_at_deadline(seconds, remaining_ms / 1000) else None
