"""When a call probes its holder, when it gives the holder up, and when it times out."""

import asyncio
import math
import random
from contextlib import suppress
from typing import NamedTuple

from msgspec import Struct

from meshq.core.protocol import frames
from meshq.core.registry.capture import ServicePort
from meshq.messaging.calls.balancer import OVERDUE_SECONDS, Balancer, Target
from meshq.messaging.calls.inbox import Inbox
from meshq.messaging.calls.outbox import Outbox
from meshq.messaging.calls.pending import DEADLINE_PASSED, PendingCall, Signal
from meshq.messaging.calls.table import CallTable, CallTableFullError
from meshq.messaging.sender import Sender

PROBE_SECONDS = 0.25
"""The interval between two probes of a holder that has not replied. It is also the tick of the probe timer."""
FIRST_PROBE_SECONDS = 0.1
"""The minimum age of an appointment at its first probe."""
RUNNING_PROBE_SECONDS = 0.75
"""The minimum interval after the holder has reported the call as running."""
WAITING_REPEAT_SECONDS = 0.75
"""The minimum interval at which a call that waits at its caller looks for instances again, and reminds them."""


class HolderTimeouts(NamedTuple):
    """After how many seconds a holder counts as lost."""

    unreachable: float
    """If its queue is missing."""
    silent: float
    reconnect: float
    """The minimum after this sidecar has lost a broker node, because the holder may still be leaving the same node."""


RETRY_TIMEOUTS = HolderTimeouts(unreachable=0.25, silent=3.0, reconnect=3.0)
"""For a call that can be retried, so that giving up too early costs little."""
FAILURE_TIMEOUTS = HolderTimeouts(unreachable=7.0, silent=20.0, reconnect=10.0)
"""For any other call: long enough to detect a frozen broker node and to connect to another."""


class HolderWatch(Struct):
    """The failure detector for one appointment. Times are monotonic."""

    heard_at: float
    unreachable_since: float = math.inf
    interrupted_at: float = -math.inf
    """The last time at which this sidecar's own broker connection could not be relied on."""

    def on_heard(self, now: float) -> None:
        self.heard_at = now
        self.unreachable_since = math.inf

    def is_suspect(self, now: float) -> bool:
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
        self._is_tick_scheduled = False

    def wake_at(self, call: PendingCall, at: float) -> None:
        """Wake the call at every tick from the monotonic time `at` on."""
        call.probe_at = at
        self._schedule_tick()

    def schedule_resend(self, call: PendingCall, delay_seconds: float) -> None:
        """Wake the call once, unless it has a holder by then."""
        self._sender.metrics.count("outbound_resent")
        asyncio.get_running_loop().call_later(delay_seconds, self._wake_for_resend, call.id)

    def ping(self, target: Target) -> None:
        target.on_sent(self._clock.monotonic())
        self._inbox.send_frame(target, frames.Ping())
        self._schedule_tick()

    def on_deadline(self, call: PendingCall) -> None:
        """End a call whose timeout has passed, unless the timeout restarts with its progress."""
        now = self._clock.monotonic()
        if call.is_timeout_extensible:
            deadline = self._get_last_progress(call, now) + call.timeout_ms / 1000
            if deadline > now:
                with suppress(CallTableFullError):
                    self._calls.add(call.id, deadline, len(call.encoded_message), call)
                    call.deadline_ms = self._clock.mesh_ms() + int(1000 * (deadline - now))
                    return
        call.post(DEADLINE_PASSED)

    def _get_last_progress(self, call: PendingCall, now: float) -> float:
        if call.is_open_ended and call.holder is not None:  # the timeout limits the wait for one, or for the broker
            return now if self._sender.has_broker else self._outbox.record_outage()
        stream = self._inbox.streams.get(call.id)
        if stream is None:
            return -math.inf
        body = call.call.stream  # a pause of its client is limited by the stream's idle timeout
        return now if body is not None and body.is_starved else stream.last_progress_at

    def _wake_for_resend(self, call_id: str) -> None:
        call = self._calls.get(call_id)
        if call is not None and call.holder is None:
            call.post(Signal.TIMER)

    def _schedule_tick(self) -> None:
        if not self._is_tick_scheduled:
            self._is_tick_scheduled = True
            asyncio.get_running_loop().call_later(PROBE_SECONDS, self._tick)

    def _tick(self) -> None:
        """Wake the calls whose probe is due, and ping each silent instance that holds none."""
        self._is_tick_scheduled = False
        now = self._clock.monotonic()
        self._balancer.refresh()
        waiting_ports: dict[ServicePort, None] = {}
        for call in self._calls:
            port = call.restriction.port
            if call.holder is None and call.awaited_targets is None and port is None:
                continue  # it waits in its queue, and has no reason to leave
            self._schedule_tick()
            if now >= call.probe_at:
                call.post(Signal.TIMER)
                if call.holder is None and call.restriction.may_pass_through and port is not None:
                    waiting_ports[port] = None
        for target in self._balancer.list_awaited():
            self._schedule_tick()
            if not target.call_count and self._inbox.can_send_frames:
                self.ping(target)
        if self._inbox.can_send_frames:
            for port in waiting_ports:
                self._ping_pods(port, now)

    def _ping_pods(self, port: ServicePort, now: float) -> None:
        """Find out whether calls wait because a Service's pods are busy, or because they are unreachable."""
        targets = self._balancer.list_pods(port)
        if targets and all(now - target.awaited_since <= OVERDUE_SECONDS for target in targets):
            targets = [random.choice(targets)]  # one response is enough
        for target in targets:
            if target.awaited_since == math.inf:
                self.ping(target)
