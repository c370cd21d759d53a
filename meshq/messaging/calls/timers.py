"""The caller's timers for request-reply calls: probes, pings and timeouts.

A caller appoints one instance to run each call. That instance is the call's *holder*. The broker does not report that a
holder has died, so the caller detects that itself:

- `CallTimers` wakes the call's coroutine (client.py) periodically. The coroutine then *probes* the holder: it sends a
  frame to which a live holder responds with the state of the call.
- `HolderWatch` decides when a holder that does not respond counts as lost, so that the call is retried or fails.
- An unresponsive instance that holds no call gets no probes. It is pinged instead, to detect its recovery.
"""

import asyncio
import math
import random
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from msgspec import Struct

from meshq.core.protocol import frames
from meshq.core.registry.capture import ServicePort
from meshq.messaging.calls.balancer import (
    LOST_SECONDS,
    STALLED_ABANDONED_CALLS,
    STALLED_SECONDS,
    Balancer,
    Restriction,
    Target,
)
from meshq.messaging.calls.inbox import Inbox
from meshq.messaging.calls.outbox import Outbox
from meshq.messaging.calls.pending import DEADLINE_PASSED, PendingCall, Signal
from meshq.messaging.calls.table import CallTable
from meshq.messaging.sender import Sender
from meshq.runtime.tasks import noop

TICK_SECONDS = 0.25
"""The interval of the shared timer. A holder that has not responded is probed at every tick."""
MAX_WAKES_PER_ITERATION = 128
"""A tick wakes further calls in later event-loop iterations, so that their probes do not delay the heartbeats."""
FIRST_PROBE_SECONDS = 0.1
"""The minimum time from appointing a holder to its first probe."""
RUNNING_PROBE_SECONDS = 0.75
"""The minimum time until the next probe, after the holder has reported the call as running."""
WAITING_REPEAT_SECONDS = 0.75
"""The minimum interval at which a waiting call without a holder looks for an instance again."""

_NO_PROGRESS = -math.inf
"""The time of the last progress of a call that has made none."""


class HolderTimeouts(NamedTuple):
    """After how many seconds a holder counts as lost."""

    unreachable: float
    """Since the broker reported that the holder's reply queue is missing."""
    silent: float
    """Since the holder's last response."""
    reconnect: float
    """A grace period after a broker failure at this sidecar, from which the holder may still be recovering too."""


RETRY_TIMEOUTS = HolderTimeouts(unreachable=0.25, silent=3.0, reconnect=3.0)
"""For a call that can be retried, so that giving up too early costs little."""
FAILURE_TIMEOUTS = HolderTimeouts(unreachable=7.0, silent=LOST_SECONDS, reconnect=10.0)
"""For any other call: long enough to detect a frozen broker node and to connect to another."""


class HolderWatch(Struct):
    """The failure detector for one holder of one call. Times are monotonic."""

    heard_at: float
    """When the holder last responded, or was appointed."""
    unreachable_since: float = math.inf
    """When the holder's queue was first reported missing; infinity if that has not happened since `heard_at`."""
    interrupted_at: float = -math.inf
    """When this sidecar's own broker connection was last unreliable; minus infinity if it never was."""
    probed_at: float = math.inf
    """When the oldest probe without a reply was sent; infinity if there is none."""
    has_responded: bool = False
    """Whether the holder has confirmed that it has the call."""

    def on_heard(self, now: float) -> None:
        self.has_responded = True
        self.probed_at = math.inf
        self.heard_at = now
        self.unreachable_since = math.inf

    def may_have_failed(self, now: float) -> bool:
        """Return whether there are signs that the holder has failed, even if it does not count as lost yet."""
        return self.unreachable_since < now or now - self.heard_at >= RETRY_TIMEOUTS.silent

    def is_lost(self, now: float, *, may_retry: bool) -> bool:
        timeouts = RETRY_TIMEOUTS if may_retry else FAILURE_TIMEOUTS
        if now - self.interrupted_at < timeouts.reconnect:
            return False
        return now - self.unreachable_since >= timeouts.unreachable or now - self.heard_at >= timeouts.silent


class CallTimers:
    """Wakes calls with `Signal.TIMER`, and pings silent instances. All probes share one timer."""

    def __init__(
        self, sender: Sender, calls: CallTable[PendingCall], balancer: Balancer, inbox: Inbox, outbox: Outbox
    ) -> None:
        self._sender = sender
        self._clock = sender.clock
        self._calls = calls
        self._balancer = balancer
        self._inbox = inbox
        self._outbox = outbox
        self.on_tick: Callable[[], None] = noop
        self._ports_to_check: dict[ServicePort, None] = {}
        self._due_calls = deque[PendingCall]()
        self._is_tick_scheduled = False

    def wake_at(self, call: PendingCall, at: float) -> None:
        """Wake the call at every tick from the monotonic time `at` on."""
        call.timer_due_at = at
        self.schedule_tick()

    def schedule_resend(self, call: PendingCall, delay_seconds: float) -> None:
        """Wake the call once, unless it has a holder by then."""
        self._sender.metrics.count("outbound_resent")
        asyncio.get_running_loop().call_later(delay_seconds, self._wake_for_resend, call.id)

    def ping(self, target: Target) -> None:
        target.on_sent(self._clock.monotonic())
        self._inbox.send_frame(target, frames.Ping())
        self.schedule_tick()

    def ping_pods(self, restriction: Restriction) -> None:
        """For a waiting call that may pass through to its Kubernetes Service, test whether the mesh reaches the pods."""
        if restriction.may_pass_through and restriction.port is not None:
            self._ports_to_check[restriction.port] = None

    def on_deadline(self, call: PendingCall) -> None:
        """Handle a call that has expired and left the table: time it out, or put it back with a later deadline.

        An extensible timeout counts from the call's last progress, instead of from its start.
        """
        now = self._clock.monotonic()
        last_progress_at = _NO_PROGRESS
        if call.limits_only_waiting and call.holder is not None:
            # The holder limits the app's time. This timeout then limits only the length of a broker outage.
            last_progress_at = now if self._sender.has_broker else self._outbox.record_outage()
        elif call.is_timeout_extensible:
            last_progress_at = self._get_last_upload_progress(call, now)
        self._continue_timeout(call, last_progress_at, now)

    def resume_wait(self, call: PendingCall) -> None:
        """Apply the default timeout to a call that is retried, and so waits for a holder again."""
        if call.limits_only_waiting and self._calls.pop(call.id) is not None:
            self._continue_timeout(call, call.waiting_since, self._clock.monotonic())

    def _continue_timeout(self, call: PendingCall, since: float, now: float) -> None:
        now_ms = self._clock.mesh_ms()
        remaining_ms = call.timeout_ms - 1000 * (now - since)
        if call.app_request.deadline_ms is not None:
            remaining_ms = min(remaining_ms, call.app_request.deadline_ms - now_ms)
        if remaining_ms >= 1:
            self._calls.add(call.id, now + remaining_ms / 1000, call)
            call.deadline_ms = now_ms + int(remaining_ms)
            return
        call.post(DEADLINE_PASSED)

    def _get_last_upload_progress(self, call: PendingCall, now: float) -> float:
        """Return the monotonic time at which the call's streamed request body last made progress."""
        stream = self._inbox.streams.get(call.id)
        if stream is None:
            return _NO_PROGRESS
        body = call.app_request.stream
        # Waiting for the client's data counts as progress, because the stream's idle timeout limits that wait.
        is_waiting_for_client = body is not None and body.is_starved
        return now if is_waiting_for_client else stream.last_progress_at

    def _wake_for_resend(self, call_id: str) -> None:
        call = self._calls.get(call_id)
        if call is not None and call.holder is None:
            call.post(Signal.TIMER)

    def schedule_tick(self) -> None:
        if not self._is_tick_scheduled:
            self._is_tick_scheduled = True
            asyncio.get_running_loop().call_later(TICK_SECONDS, self._tick)

    def _tick(self) -> None:
        """Wake calls and ping instances. The timer keeps running while any call or instance needs it."""
        self._is_tick_scheduled = False
        now = self._clock.monotonic()
        self._balancer.refresh(self._find_stalled_instances(now))
        self.on_tick()
        self._wake_due_calls(now)
        self._ping_unresponsive_instances()
        if self._inbox.can_send_frames:
            for port in self._ports_to_check:
                self._ping_port(port, now)
        self._ports_to_check.clear()

    def _find_stalled_instances(self, now: float) -> set[Target]:
        cutoff = now - STALLED_SECONDS
        stalled = set()
        for call in self._calls:
            holder = call.holder
            if holder is None:
                continue
            unanswered_since = max(holder.replied_at, call.started_at + call.waited_seconds)
            is_overdue = unanswered_since <= cutoff and self._get_last_upload_progress(call, now) <= cutoff
            if is_overdue or holder.abandoned_call_count >= STALLED_ABANDONED_CALLS:
                stalled.add(holder)
        return stalled

    def _wake_due_calls(self, now: float) -> None:
        if self._calls:
            self.schedule_tick()
        if not self._due_calls:  # otherwise an earlier tick is still waking its calls
            self._due_calls.extend(call for call in self._calls if now >= call.timer_due_at)
            self._wake_next_calls(now)

    def _wake_next_calls(self, due_at: float) -> None:
        for _ in range(min(len(self._due_calls), MAX_WAKES_PER_ITERATION)):
            call = self._due_calls.popleft()
            if due_at >= call.timer_due_at and self._calls.get(call.id) is call:
                call.post(Signal.TIMER)
                if call.holder is None:
                    self.ping_pods(call.restriction)
        if self._due_calls:
            asyncio.get_running_loop().call_soon(self._wake_next_calls, due_at)

    def _ping_unresponsive_instances(self) -> None:
        for target in self._balancer.list_owing_response():
            self.schedule_tick()
            is_probed_by_calls = target.held_call_count != 0
            if not is_probed_by_calls and self._inbox.can_send_frames:
                self.ping(target)

    def _ping_port(self, port: ServicePort, now: float) -> None:
        """Find out whether calls wait because a Service's pods are busy, or because they are unreachable or full."""
        targets = self._balancer.list_pods(port)
        if targets and not any(target.is_overdue(now) or now < target.full_until for target in targets):
            targets = [random.choice(targets)]  # one response proves that the Service is reachable
        for target in targets:
            if not target.owes_response:
                self.ping(target)
