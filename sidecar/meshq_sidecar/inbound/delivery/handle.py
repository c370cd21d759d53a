"""This instance's hold on a message, which survives a reconnection to the broker.

The same message can arrive twice: as a redelivery after a lost connection, or as a *copy* from a publisher that
missed its confirm. Both have the original's fingerprint. If the original is still here, its handle takes over the new
delivery (`adopt`). If the original is settled, the new delivery is only acknowledged (`ack_if_settled`).
"""

import asyncio
import itertools
from collections.abc import Callable

from meshq.core.delivery.timeouts import AttemptTimeout
from meshq.core.protocol.message import AttemptKey
from meshq.interfaces import Delivery
from meshq.messaging.interop.deliveries import hash_content
from meshq.runtime.tasks import noop

REMEMBERED_MESSAGES = 20_000
"""The minimum number of settled messages whose copies are recognized. Twice as many take about 5 MB."""


class SettledMessages:
    """The fingerprints of the messages that this instance has settled most recently.

    A message that is not unique may arrive again as new work, so its fingerprint is not added. If its acknowledgement
    was lost, `add_lost_ack` records that exactly one redelivery is to be expected.
    """

    def __init__(self) -> None:
        self._recent: set[int] = set()
        self._older: set[int] = set()

    def __contains__(self, fingerprint: int) -> bool:
        return fingerprint in self._recent or fingerprint in self._older

    def add(self, fingerprint: int) -> None:
        if len(self._recent) >= REMEMBERED_MESSAGES:
            self._older = self._recent
            self._recent = set()
        self._recent.add(fingerprint)

    def add_lost_ack(self, fingerprint: int) -> None:
        self.add(_get_lost_ack_entry(fingerprint))

    def take_lost_ack(self, fingerprint: int) -> bool:
        """Return whether this message's acknowledgement was lost, and forget the loss."""
        entry = _get_lost_ack_entry(fingerprint)
        was_lost = entry in self
        self._recent.discard(entry)
        self._older.discard(entry)
        return was_lost


def _get_lost_ack_entry(fingerprint: int) -> int:
    """Return a number that differs from the fingerprint, so that both kinds of entry can share one bounded set."""
    return ~fingerprint


_NO_MESSAGES = SettledMessages()
_tickets = itertools.count(1)
_NO_ATTEMPT: AttemptKey = ("", 0, 0, 0)


def get_fingerprint(queue: str, delivery: Delivery, attempt_key: AttemptKey) -> int:
    """Return a hash that a message shares with its redeliveries and its copies."""
    return hash((queue, attempt_key, delivery.user_id, delivery.reply_to, hash_content(delivery)))


class DeliveryHandle:
    """A delivery that a redelivery or a copy can replace, so that neither repeats work.

    Until a handle is active, its consumer may cancel the message's task at any time, and requeue the message. The
    handle of a request-reply call has only a delivery, because its caller tells the copies apart.

    Args:
        delivery: The message's first delivery to this instance.
        attempt_key: Identifies the message as delivered.
        fingerprint: The result of `get_fingerprint`.
        is_unique: Whether an identical message can only be a copy, made by a publisher that got no confirm.
        settled: The messages whose handles have ended.
        on_inactive: Called when the message can be requeued again.
    """

    __slots__ = (
        "_is_acknowledged",
        "_later_copies",
        "_on_inactive",
        "_settled",
        "abort",
        "attempt_id",
        "attempt_key",
        "delivery",
        "fingerprint",
        "is_active",
        "is_unique",
        "lacks_store",
        "may_have_retry_record",
        "missing_in",
        "ticket",
        "timeout",
        "was_active",
    )

    def __init__(
        self,
        delivery: Delivery,
        attempt_key: AttemptKey = _NO_ATTEMPT,
        fingerprint: int = 0,
        is_unique: bool = False,
        settled: SettledMessages = _NO_MESSAGES,
        on_inactive: Callable[[], None] = noop,
    ) -> None:
        self.delivery = delivery
        self.attempt_key = attempt_key
        self.is_unique = is_unique
        self.fingerprint = fingerprint
        self._settled = settled
        self._on_inactive = on_inactive
        self._later_copies: tuple[Delivery, ...] = ()
        self._is_acknowledged = False
        self.missing_in: tuple[str, ...] = ()
        """The latest `DurableOptions.missing_in`, by which a partition's consumer knows that it must hand over."""
        self.ticket = next(_tickets)
        """Rises with each delivery to this process."""
        self.is_active = False
        """Whether the message is in flight or being settled."""
        self.was_active = False
        self.lacks_store = False
        """Whether an ordered message is waiting for Redis, which another instance may be able to reach."""
        self.may_have_retry_record = delivery.redelivered
        """Whether the message was redelivered or restarted since it last ran here (see `ordering.retries`)."""
        self.abort: Callable[[], object] = noop
        """Cancels the request to the app. The attempt ends as a failure once the app has stopped working on it."""
        self.attempt_id = ""
        """The `Meshq-Attempt-Id` of a durable message, from when it is sent to the app until it releases its slot."""
        self.timeout: AttemptTimeout | None = None
        """Set once progress or a wait for jobs has extended the running attempt's timeout."""

    def activate(self) -> None:
        """Keep the consumer from requeueing the message, because it now goes to the app or is being settled."""
        self.is_active = True
        self.was_active = True
        self.may_have_retry_record = False

    async def deactivate(self) -> None:
        """Let the consumer requeue the message again, as during the backoff before a retry."""
        self.is_active = False
        self._on_inactive()
        await asyncio.sleep(0)  # raises if the consumer has now cancelled this task

    def ack(self, *, is_urgent: bool = False) -> None:
        """Acknowledge the message now or, if the connection is lost, when it is redelivered."""
        self._is_acknowledged = True
        if self.is_unique:
            self._settled.add(self.fingerprint)
        elif not self.delivery.can_settle:
            self._settled.add_lost_ack(self.fingerprint)
        self.delivery.ack(is_urgent=is_urgent)
        for copy in self._take_later_copies():
            copy.ack()

    def requeue_later_copies(self) -> None:
        """Return the copies that `adopt` has kept, unless they were acknowledged with the message."""
        for copy in self._take_later_copies():
            copy.requeue()

    def _take_later_copies(self) -> tuple[Delivery, ...]:
        copies = self._later_copies
        self._later_copies = ()
        return copies

    def ack_if_settled(self) -> bool:
        """Acknowledge a message that an earlier handle has settled. Return whether this is one."""
        was_ack_lost = self.delivery.redelivered and self._settled.take_lost_ack(self.fingerprint)
        is_settled = was_ack_lost or self.fingerprint in self._settled
        if is_settled:
            self.ack()
        return is_settled

    def adopt(self, other: DeliveryHandle, *, is_ordered: bool) -> bool:
        """Take over the delivery of `other` if it is this message's redelivery or copy. Return whether it is."""
        if self._is_acknowledged:  # its task is only cleaning up, and would leave the new delivery unsettled
            return False
        is_redelivery = other.delivery.redelivered and not self.delivery.can_settle
        if self.fingerprint != other.fingerprint or not (self.is_unique or is_redelivery):
            return False
        # The newer one must stay, because the broker may have taken the older one back without notice.
        if is_ordered and self.delivery.can_settle:  # so must the older one, which has the position in the queue
            self._later_copies += (other.delivery,)
        else:
            self.delivery.ack()
            self.delivery = other.delivery
        self.may_have_retry_record |= other.delivery.redelivered
        return True
