"""Consumes a queue whose messages may run in any order.

The consumer resubscribes whenever its prefetch changes, and requeues the surplus: the waiting messages for which the new
prefetch has no room. It also watches for *stalled* messages, which wait here although another instance may be idle, or
although they keep further messages from reaching a free slot.
"""

import asyncio

from meshq_sidecar.inbound.admission.prefetch import Prefetch
from meshq_sidecar.inbound.admission.prefetch_size import MAX_PREFETCH
from meshq_sidecar.inbound.consumers.queue_consumer import YIELD_SECONDS, ConsumerDependencies, QueueConsumer
from meshq_sidecar.inbound.delivery.message import Message
from meshq_sidecar.inbound.delivery.queue_source import QueueSource

MAX_SLOT_WAIT_SECONDS = 3.0
"""How long a message can wait for a slot before it counts as stalled. A prefetch holds about 1 s of work."""
STALL_CHECK_SECONDS = 0.5
"""Also how long a message can wait beside a free slot before it counts as stalled."""


class SharedConsumer(QueueConsumer):
    """The consumer of an unordered queue."""

    def __init__(self, dependencies: ConsumerDependencies, source: QueueSource) -> None:
        super().__init__(dependencies, source)
        self._prefetch = Prefetch(limit=0)
        self._subscribed_at = 0.0
        self._subscribed_limit = 0
        """The prefetch count of the subscription. The memory budget can make it lower than planned."""

    def reconcile(self) -> None:
        prefetch = self._get_prefetch()
        must_stop = self._memory.is_full or not prefetch.limit
        has_changed = prefetch != self._prefetch
        if must_stop or has_changed:
            self._unsubscribe()
        to_requeue = self._list_surplus(prefetch) if has_changed or not prefetch.limit else self._list_expiring()
        self._prefetch = prefetch
        for message in to_requeue:
            self._requeue(message)
        if not (self.is_subscribed or must_stop):
            self._subscribed_at = self._clock.monotonic()
            self._subscribed_limit = min(prefetch.limit, self._memory.max_prefetch)
            self._subscribe(self._subscribed_limit)

    def _list_surplus(self, new_prefetch: Prefetch) -> list[Message]:
        waiting = self.list_waiting()
        if self._should_consume():  # a message that has its slot is only waiting for Redis, and is about to start
            starting = self._admission.list_admitted()
            waiting = [message for message in waiting if message.handle not in starting]
        if new_prefetch.generation != self._prefetch.generation:  # they might wait behind slow or parked jobs
            return waiting
        active_count = len(self._held) - len(waiting)
        room = max(0, new_prefetch.limit - active_count)
        return waiting[room:]

    def _accept(self, message: Message) -> None:
        assert self._serve is not None
        self._start(message, self._serve)
        if self._balancing_tasks.is_idle and self.source.is_shared and not self.source.holds_results:
            self._balancing_tasks.start(self._watch_for_stalls(), "watch for stalled messages")

    def _on_message_inactive(self) -> None:
        """Do nothing, because no decision here waits for a message."""

    # --- stalled messages ---------------------------------------------------------------------------------------------

    async def _watch_for_stalls(self) -> None:
        while self._held:
            await asyncio.sleep(STALL_CHECK_SECONDS)
            is_full = self._admission.job_line.is_full
            cutoff = self._clock.monotonic() - (MAX_SLOT_WAIT_SECONDS if is_full else STALL_CHECK_SECONDS)
            stalled = [message for message in self._list_without_slot() if message.received_at < cutoff]
            if not stalled or not self.is_subscribed:
                continue
            if is_full:
                await self._yield_to_idle_instances()
                await asyncio.sleep(YIELD_SECONDS)  # each try costs a request to the broker
            elif stalled[-1].received_at >= self._subscribed_at:
                self._fetch_past_stalled_messages()

    def _list_without_slot(self) -> list[Message]:
        return [message for message, _ in self._held.values() if not message.handle.is_active]

    def _fetch_past_stalled_messages(self) -> None:
        """Resubscribe for more messages if the prefetched ones are blocked, for example by a running duplicate."""
        fetched_count = sum(message.received_at >= self._subscribed_at for message, _ in self._held.values())
        if fetched_count >= self._subscribed_limit and len(self._held) < MAX_PREFETCH:
            self._unsubscribe()
            self.reconcile()

    async def _yield_to_idle_instances(self) -> None:
        """Stop consuming until a slot is free, or a backlog shows that no other instance has room either."""
        admission = self._admission
        try:
            while (
                admission.job_line.is_full
                and admission.prefetch.get(self.source).limit
                and await self._may_others_be_idle()
            ):
                self._set_yielding(is_yielding=True)
                await asyncio.sleep(YIELD_SECONDS)
        finally:
            self._set_yielding(is_yielding=False)

    async def _may_others_be_idle(self) -> bool:
        all_stats = await self._broker.stats([self.source.queue])
        own_count = 1 if self.is_subscribed else 0
        return any(stats.ready == 0 and (stats.consumers or 0) > own_count for stats in all_stats)
