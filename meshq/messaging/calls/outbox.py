"""Publishes calls to their queues, and lets them wait in order while the broker accepts no messages.

A call that cannot be published is listed in `blocked_calls`, and its coroutine waits. The blocked calls are woken,
oldest first, when the broker recovers. Only a call's deadline ends its wait, and `CallTable` bounds their number.
"""

from collections.abc import Callable

from meshq.core.errors import ProblemError
from meshq.interfaces import BrokerState, Publication
from meshq.messaging.calls.pending import DEADLINE_PASSED, AwaitedCall, Signal
from meshq.messaging.sender import Sender


class Outbox:
    """The calls that wait for the broker. Call `open` before the first one."""

    def __init__(self, sender: Sender) -> None:
        self._sender = sender
        self._blocked_since: float | None = None
        """The monotonic time at which the broker stopped accepting messages; None while it accepts them."""
        self.blocked_calls: dict[AwaitedCall, None] = {}
        """Oldest first."""

    def open(self) -> None:
        self._sender.broker.on_state_change(self._on_broker_state)
        self._on_broker_state(self._sender.broker.state)

    def try_publish(self, call: AwaitedCall, build_publication: Callable[[int], Publication]) -> bool:
        """Publish a call, and return whether it was sent. If not, it should try again on `Signal.BROKER_CHANGED`.

        Args:
            call: The call. If it stops trying, it must be passed to `forget`.
            build_publication: Takes the milliseconds until the call's deadline.

        Raises:
            ProblemError: The deadline has passed.
        """
        sender = self._sender
        remaining_ms = call.deadline_ms - sender.clock.mesh_ms()
        if remaining_ms <= 0:
            raise ProblemError(DEADLINE_PASSED)
        would_overtake = self._blocked_since is not None and bool(self.blocked_calls)
        if sender.has_broker and not would_overtake:
            self._blocked_since = None
            if sender.broker.send(build_publication(remaining_ms)):
                self.forget(call)
                call.is_sent = True
                return True
        self.record_outage()
        self.blocked_calls[call] = None
        return False

    def forget(self, call: AwaitedCall) -> None:
        self.blocked_calls.pop(call, None)

    def record_outage(self) -> float:
        """Record that the broker accepts no messages, and return the monotonic time at which that began."""
        if self._blocked_since is None:
            self._blocked_since = self._sender.clock.monotonic()
        return self._blocked_since

    def _on_broker_state(self, state: BrokerState) -> None:
        if state.can_publish and self._sender.broker.reply_to:
            self._blocked_since = None
            for call in self.blocked_calls:
                call.post(Signal.BROKER_CHANGED)
        else:
            self.record_outage()
