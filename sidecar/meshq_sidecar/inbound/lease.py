"""This instance's hold on a message, which survives a reconnection to the broker."""

import asyncio
from collections.abc import Callable

from meshq.aio.tasks import noop
from meshq.core.protocol.message import AttemptKey
from meshq.interfaces import Delivery
from meshq.interop.deliveries import hash_content
from meshq_sidecar.inbound.recent_messages import RecentMessages


class Lease:
    """A delivery that can be replaced by its redelivery, so that a lost connection does not repeat work.

    Until a lease is active, its consumer may cancel the message's task at any time, and requeue the message.

    Args:
        delivery: The message's first delivery to this instance.
        attempt_key: Identifies the message as delivered.
        lost_acks: The messages whose acknowledgement could not be sent.
        on_inactive: Called when the message can be requeued again.
    """

    __slots__ = (
        "_lost_acks",
        "_on_inactive",
        "abort",
        "attempt_key",
        "delivery",
        "is_active",
        "may_have_run_elsewhere",
        "was_active",
    )

    def __init__(
        self, delivery: Delivery, attempt_key: AttemptKey, lost_acks: RecentMessages, on_inactive: Callable[[], None]
    ) -> None:
        self.delivery = delivery
        self.attempt_key = attempt_key
        self._lost_acks = lost_acks
        self._on_inactive = on_inactive
        self.is_active = False
        """Whether the message is in flight or being settled."""
        self.was_active = False
        self.may_have_run_elsewhere = delivery.redelivered
        """Whether the broker has redelivered the message since it last started here."""
        self.abort: Callable[[], object] = noop
        """Aborts the request to the app, which ends the attempt as a failure."""

    def activate(self) -> None:
        self.is_active = self.was_active = True
        self.may_have_run_elsewhere = False

    async def deactivate(self) -> None:
        self.is_active = False
        self._on_inactive()
        await asyncio.sleep(0)  # raises if the consumer has now cancelled this task

    def ack(self) -> None:
        """Acknowledge the message now or, if the connection is lost, when it is redelivered."""
        if self.delivery.can_settle:
            self.delivery.ack()
        else:
            self._lost_acks.put(self._fingerprint())

    def repeat_lost_ack(self) -> bool:
        """Acknowledge a redelivered message that an earlier lease has settled. Return whether this is one."""
        fingerprint = self._fingerprint()
        if self._lost_acks.get(fingerprint) is None:
            return False
        self._lost_acks.discard(fingerprint)
        self.ack()
        return True

    def adopt(self, other: "Lease") -> bool:
        """Take over the delivery of `other` if it replaces this lease's lost one. Return whether it does."""
        if (
            self.attempt_key != other.attempt_key
            or self.delivery.can_settle
            or self._fingerprint() != other._fingerprint()
        ):
            return False
        self.delivery, self.may_have_run_elsewhere = other.delivery, True
        return True

    def _fingerprint(self) -> tuple[object, ...]:
        return self.attempt_key, self.delivery.queue, self.delivery.reply_to, hash_content(self.delivery)
