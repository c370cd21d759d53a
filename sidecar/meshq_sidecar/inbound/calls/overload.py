"""Detects an overload that no caller can see, because each has only a call or two in the queue.

The instance reports it in its claims. The callers then keep their late calls back, so that newer ones start in time.
"""

import math
from http import HTTPStatus

from meshq.core.delivery.decisions import CallDecision, CancelRequest, DropRequest
from meshq.core.errors import Code, Problem
from meshq.core.http import HttpResponse
from meshq.core.traffic.overload import OverloadDetector, has_started_late
from meshq.interfaces import Clock
from meshq_sidecar.inbound.calls.call import InboundCall
from meshq_sidecar.inbound.message import Message


class QueueOverload:
    """Watches the outcomes of the calls that this instance takes from its queues."""

    def __init__(self, clock: Clock) -> None:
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

    def record_outcome(self, call: InboundCall, message: Message, decision: CallDecision) -> None:
        sent_ms = message.request.call.sent_ms
        if sent_ms is None or not _has_given_up(call, decision):
            self._detector.record_response()
            return
        now = self._clock.monotonic()
        total_seconds = (self._clock.mesh_ms() - sent_ms) / 1000
        made_at = now - total_seconds
        if made_at >= self._serving_since and has_started_late(message.received_at - made_at, total_seconds):
            self._detector.record_timeout(total_seconds, now)


def _has_given_up(call: InboundCall, decision: CallDecision) -> bool:
    """Return whether the call has timed out, or its caller has left, before its response began."""
    if isinstance(call.interruption, CancelRequest) and not call.is_streaming:
        return True
    if isinstance(decision, HttpResponse):
        return decision.effective_status == HTTPStatus.GATEWAY_TIMEOUT
    if isinstance(decision, Problem):
        return decision.code is Code.DEADLINE
    return isinstance(decision, DropRequest)
