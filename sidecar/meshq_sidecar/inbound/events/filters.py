"""Passes each event to an instance whose filter wants it (docs/internals/routing.md#subscription-filters).

A layer is middleware: it passes a `Message` toward the app by calling `inner`, and returns the resulting `Attempt`.
"""

from dataclasses import dataclass

from msgspec.structs import replace

from meshq.core.delivery.decisions import FilterOut, Forward, RetryAfterDelay, SendToDeadLetters
from meshq.core.protocol import dead_letters
from meshq.core.protocol.topology import filter_queue, is_broadcast_queue
from meshq.core.subscriptions.filter_routing import FilterRouter
from meshq.interfaces import Metrics, StoreUnavailableError
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve
from meshq_sidecar.inbound.events.forwarded_keys import ForwardedKeys
from meshq_sidecar.inbound.redis_outages.wait_for_store import STORE_RETRY_SECONDS

MAX_POSTPONEMENT_SECONDS = 30


@dataclass(frozen=True, slots=True, kw_only=True)
class EventFilters:
    """The layer `apply_filters`."""

    metrics: Metrics
    forwarded_keys: ForwardedKeys

    async def apply_filters(self, router: FilterRouter, inner: Serve, message: Message) -> Attempt:
        """Run an event here, or forward it to the queue of a filter that wants it. Forwarding does not use an attempt."""
        source = message.source
        is_for_any_instance = not (source.ordered or source.exclusive) or not router.has_filter_queues
        if (is_for_any_instance or source.filter_id == router.own.id) and router.is_wanted_here(message.request):
            return await inner(message) if await self._wait_for_rerouted(message) else _postpone(message)
        if is_broadcast_queue(source.queue):  # the other instances have their own copies
            return self._discard(message)
        filter_ids = router.list_wanting(message.request)
        if not filter_ids:
            may_discard = router.knows_all_filters and await self._wait_for_rerouted(message)
            return self._discard(message) if may_discard else _postpone(message)
        if source.ordered:
            return await self._route_in_order(router, filter_ids, inner, message)
        # Even an event for this instance goes to its filter's queue, which has a single consumer and may have earlier events.
        return self._forward(message, filter_ids[0]) if filter_ids[0] in router.queue_filter_ids else _postpone(message)

    async def _route_in_order(
        self, router: FilterRouter, filter_ids: list[str], inner: Serve, message: Message
    ) -> Attempt:
        """Send an event after the unfinished ones with its key if their filter wants it, and otherwise wait for them."""
        message.handle.lacks_store = False
        try:
            followed_id = await self.forwarded_keys.wait_for_turn(message, filter_ids)
            may_run_here = filter_ids[0] == router.own.id and not message.source.filter_id
            if filter_id := followed_id or ("" if may_run_here else filter_ids[0]):
                if filter_id not in router.queue_filter_ids:
                    return _postpone(message)
                await self.forwarded_keys.record(message, filter_id)
                return self._forward(message, filter_id)
        except StoreUnavailableError:
            self.metrics.count("store_unavailable")
            return _postpone(message)
        return await inner(message)

    async def _wait_for_rerouted(self, message: Message) -> bool:
        """Wait for the key's earlier events that have left this filter queue for another. Return False without Redis.

        They leave when the filter is removed. It can be declared again, as in a rollback, before its queue is empty.
        """
        if message.source.ordered and message.source.filter_id:
            message.handle.lacks_store = False
            try:
                await self.forwarded_keys.wait_for_turn(message, filter_ids=())
            except StoreUnavailableError:
                self.metrics.count("store_unavailable")
                return False
        return True

    def _forward(self, message: Message, filter_id: str) -> Attempt:
        self.metrics.count("event_forwarded")
        request = message.request.with_delivery(barrier_for="")  # a publisher must not send a barrier
        return Attempt(request, Forward(filter_queue(message.handle.delivery.queue, filter_id)))

    def _discard(self, message: Message) -> Attempt:
        if message.request.replays:
            detail = "the event was replayed, but no filter of its subscription wants it"
            return Attempt(message.request, SendToDeadLetters(dead_letters.FILTERED, detail))
        self.metrics.count("event_filtered")
        return Attempt(message.request, FilterOut())


def _postpone(message: Message) -> Attempt:
    """Let an event wait until this instance or another one can decide about it."""
    request = message.request
    if message.source.ordered:  # it must stay in its queue, so its consumer hands the whole partition over
        message.handle.lacks_store = True
        return Attempt(request, RetryAfterDelay(request, STORE_RETRY_SECONDS))
    delay_seconds = min(request.selector_misses + 1, MAX_POSTPONEMENT_SECONDS)
    return Attempt(replace(request, selector_misses=request.selector_misses + 1), Forward("", delay_seconds))
