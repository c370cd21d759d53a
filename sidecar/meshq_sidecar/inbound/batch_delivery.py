"""Lets each message of a batch be settled independently, although all share one AMQP delivery."""

from typing import cast

from meshq.interfaces import Delivery


def share_delivery(delivery: Delivery, message_count: int) -> Delivery:
    """Return a delivery that each of the `message_count` messages in a batch can settle independently."""
    return delivery if message_count == 1 else cast(Delivery, _BatchDelivery(delivery, message_count))


def is_unbatched(delivery: Delivery) -> bool:
    """Return whether the delivery holds a single message, so that requeueing it affects no other message."""
    return not isinstance(delivery, _BatchDelivery)


class _BatchDelivery:
    """A delivery shared by the messages of a batch.

    When all messages are settled, the delivery is acknowledged, or requeued if any message was requeued.
    """

    def __init__(self, delivery: Delivery, message_count: int) -> None:
        self._delivery = delivery
        self._unsettled_count = message_count
        self._should_requeue = False
        self.attachment: object = None
        # Copied because every message of the batch reads them, and `__getattr__` is ten times slower.
        self.queue = delivery.queue
        self.reply_to = delivery.reply_to
        self.redelivered = delivery.redelivered

    @property
    def can_settle(self) -> bool:
        return self._delivery.can_settle

    def __getattr__(self, name: str) -> object:
        return getattr(self._delivery, name)

    def ack(self) -> None:
        self._settle(requeue=False)

    def requeue(self) -> None:
        self._settle(requeue=True)

    def _settle(self, requeue: bool) -> None:
        self._unsettled_count -= 1
        self._should_requeue |= requeue
        if self._unsettled_count == 0:
            if self._should_requeue:
                self._delivery.requeue()
            else:
                self._delivery.ack()
