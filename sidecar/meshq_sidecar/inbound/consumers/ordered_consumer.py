"""Consumes a queue whose messages must run in order, one at a time for each key.

Such a queue has one consumer at a time, and is given up in a *handover*: no further message starts, the active ones
finish, and then the consumer unsubscribes and requeues the rest together. RabbitMQ keeps their order only if the next
consumer fetches them all, so the prefetch never changes. Messages that do not fit into memory are fetched again later.

A handover does not wait for a message in which the app hangs. That one is requeued while it runs, as after a lost
connection, and its lease keeps the next consumer from starting it or any later message with its key.

The queue is usually a *partition*, which this instance also hands over if it has another owner (see `routing.other_instances`).
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from enum import Enum, auto
from functools import partial

from meshq.core.protocol.topology import is_partition_queue
from meshq.core.traffic.eligibility import HEAVIER
from meshq.interfaces import Delivery
from meshq.runtime.key_locks import KeyLocks
from meshq.runtime.tasks import BackgroundTasks
from meshq_sidecar.inbound.consumers.queue_consumer import YIELD_SECONDS, ConsumerDependencies, QueueConsumer
from meshq_sidecar.inbound.delivery.message import Message
from meshq_sidecar.inbound.delivery.queue_source import QueueSource
from meshq_sidecar.inbound.routing.other_instances import Siblings

logger = logging.getLogger(__name__)

REFETCH_INTERVAL_SECONDS = 1.0
"""The minimum time between two fetches of a backlog that does not fit into memory."""
REBALANCE_INTERVAL_SECONDS = 10.0
"""The time between attempts to hand a partition to its owner, each of which interrupts the partition."""


class _State(Enum):
    """The state of an `OrderedConsumer`.

    UNSUBSCRIBED -> CONSUMING     admission allows it, and the consumer is not yielding
    any state    -> HANDING_OVER  that no longer holds, or a message has waited too long
    HANDING_OVER -> UNSUBSCRIBED  no message is active
    HANDING_OVER -> CONSUMING     the reason has gone, and a slow message would delay the handover
    CONSUMING    -> REFETCHING    a message does not fit into memory
    REFETCHING   -> UNSUBSCRIBED  it would fit
    """

    UNSUBSCRIBED = auto()  # not subscribed, but free to subscribe
    CONSUMING = auto()
    HANDING_OVER = auto()  # no message starts, and the queue is given up once none is active
    REFETCHING = auto()  # not subscribed, until there is memory for a message that has not fitted


class OrderedConsumer(QueueConsumer):
    """The consumer of an ordered queue."""

    def __init__(self, dependencies: ConsumerDependencies, source: QueueSource, siblings: Siblings) -> None:
        super().__init__(dependencies, source)
        self._siblings = siblings
        self._state = _State.UNSUBSCRIBED
        self._is_partition = is_partition_queue(source.queue)
        """False for a subscription to external messages, which has only one queue."""
        self._key_locks = KeyLocks()
        self._refetch_tasks = BackgroundTasks()
        self._has_logged_refetch = False
        self._rebalance_at = 0.0
        """The earliest monotonic time for the next attempt to hand this partition to its owner."""

    async def _close_background_tasks(self) -> None:
        await super()._close_background_tasks()
        await self._refetch_tasks.close()

    def reconcile(self) -> None:
        limit = self._get_prefetch().limit
        if self._memory.is_full:
            self._unsubscribe()
        must_stop = self._memory.is_full or not limit
        if must_stop or self._list_expiring():
            self._state = _State.HANDING_OVER
        elif self._state is _State.HANDING_OVER and self._should_call_off_handover():
            self._call_off_handover()
        if self._state is _State.HANDING_OVER:
            self._continue_handover()
        if self._state is _State.UNSUBSCRIBED and not must_stop:
            self._state = _State.CONSUMING
            self._subscribe(limit)
        self._rebalance()

    def _should_consume(self) -> bool:
        if not super()._should_consume():
            return False
        if not self._is_partition or self._held:  # a busy partition is left by yielding
            return True
        return self._siblings.get(self.source).is_subscriber

    def reroute(self) -> None:
        if self.source.split_queues:
            super().reroute()
        elif not self._siblings.get(self.source).may_take(selector=None, side=HEAVIER):
            for message in self.list_waiting():  # if the handover is called off, they are routed again
                self._cancel_task(message)
            self._state = _State.HANDING_OVER
            self.reconcile()

    # --- running ------------------------------------------------------------------------------------------------------

    def _accept(self, message: Message) -> None:
        if self._state is _State.HANDING_OVER:
            return  # held without a task: if it were requeued now, the broker would redeliver it to this consumer
        self._start_in_order(message)
        self._rebalance()

    def _start_in_order(self, message: Message) -> None:
        assert self._serve is not None
        self._start(message, partial(self._serve_in_order, self._serve))

    async def _serve_in_order(self, serve: Callable[[Message], Awaitable[object]], message: Message) -> None:
        request = message.request
        # A job that has already run returns behind its successors, which may be waiting for its result to be stored.
        async with self._key_locks.hold(request.id if request.waiting_result else request.key):
            await serve(message)

    def _on_message_inactive(self) -> None:
        if self._state is _State.HANDING_OVER:
            self.reconcile()
        else:
            self._rebalance()

    # --- handovers ----------------------------------------------------------------------------------------------------

    def _continue_handover(self) -> None:
        """Give up the queue, unless a message is active: another instance would start later ones with its key."""
        waiting = self.list_waiting()
        hanging = self._admission.list_hanging(self._held)
        if len(waiting) + len(hanging) < len(self._held):
            for message in waiting:
                self._cancel_task(message)
            return
        self._state = _State.UNSUBSCRIBED
        self._unsubscribe()
        for handle in hanging:
            handle.delivery.requeue()
            handle.requeue_later_copies()
        for message in waiting:  # only requeueing all of them keeps their order
            self._requeue(message)

    def _should_call_off_handover(self) -> bool:
        """Return whether a slow message keeps the other keys waiting, although they could continue here."""
        if not (self.is_subscribed and self._admission.has_slow_message(self.source.queue)):
            return False
        # After a subscription has changed, its messages must be fetched again.
        return all(message.source is self.source for message in self.list_waiting())

    def _call_off_handover(self) -> None:
        self._state = _State.CONSUMING
        for message, task in list(self._held.values()):
            if task is None:
                message.handle.may_have_retry_record |= message.handle.was_active
                self._start_in_order(message)

    # --- partitions ---------------------------------------------------------------------------------------------------

    def _rebalance(self) -> None:
        may_yield = self._is_partition and self._state is _State.CONSUMING and self._balancing_tasks.is_idle
        if may_yield and self._held and self._should_yield_partition():
            self._balancing_tasks.start(self._yield_partition(), "hand over a partition")
            self._set_yielding(is_yielding=True)  # at once, so that a message that has just arrived does not start

    def _should_yield_partition(self) -> bool:
        oldest, _ = next(iter(self._held.values()))
        siblings = self._siblings.get(self.source)
        is_missing_here = siblings.must_pass_on(oldest.selector, oldest.handle.missing_in)
        if not (oldest.handle.lacks_store or is_missing_here or siblings.should_hand_over(oldest.selector)):
            return False
        if self._is_blocked_by_oldest():
            return True
        is_due = self._clock.monotonic() >= self._rebalance_at
        return is_due and not self._admission.has_slow_message(self.source.queue)

    def _is_blocked_by_oldest(self) -> bool:
        """Return whether the partition's oldest message needs another instance."""
        if not self._held:
            return False
        oldest, _ = next(iter(self._held.values()))
        siblings = self._siblings.get(self.source)
        is_missing_here = siblings.must_pass_on(oldest.selector, oldest.handle.missing_in)
        return not oldest.handle.is_active and (is_missing_here or not siblings.may_take(oldest.selector, HEAVIER))

    async def _yield_partition(self) -> None:
        """Wait for the handover, and stay away for a moment. If the yield ends early, `reconcile` calls it off."""
        if await self._wait_for_handover():
            await asyncio.sleep(YIELD_SECONDS)
        self._rebalance_at = self._clock.monotonic() + REBALANCE_INTERVAL_SECONDS
        self._set_yielding(is_yielding=False)

    async def _wait_for_handover(self) -> bool:
        """Return True when the handover has ended, or False if it is no longer worth waiting for."""
        while self._state is _State.HANDING_OVER:
            await asyncio.sleep(YIELD_SECONDS)
            if self._should_call_off_handover() and not self._is_blocked_by_oldest():
                return False
        return True

    # --- backlogs that do not fit into memory -------------------------------------------------------------------------

    def _try_reserve_memory(self, delivery: Delivery) -> bool:
        if self.source.external_queue:  # fetching a message repeatedly would use up its delivery limit
            return super()._try_reserve_memory(delivery)
        if self._memory.try_reserve_for_queue(delivery, self.source.queue):
            return True
        # The earlier messages still run. Once they are settled, the broker requeues this one and all later ones.
        self._unsubscribe()
        if self._state is _State.CONSUMING:  # a handover gives up the queue anyway
            self._state = _State.REFETCHING
            self._refetch_tasks.start(self._refetch(len(delivery.body)), "fetch large ordered messages again")
        return False

    async def _refetch(self, body_bytes: int) -> None:
        """Subscribe again once there is room for the refused message."""
        level = logging.DEBUG if self._has_logged_refetch else logging.WARNING
        self._has_logged_refetch = True
        logger.log(
            level,
            "the backlog of ordered queue %s does not fit into memory, so it is fetched repeatedly, which is slow: "
            "raise MESHQ_MAX_MEMORY, or send smaller bodies",
            self.source.queue,
        )
        while self._state is _State.REFETCHING:
            await asyncio.sleep(REFETCH_INTERVAL_SECONDS)
            if self._state is _State.REFETCHING and self._memory.has_queue_capacity(body_bytes):
                self._state = _State.UNSUBSCRIBED
                self.reconcile()
