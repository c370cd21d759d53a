"""Checks that the destination queue of a delayed message exists, before the message is published."""

import asyncio
from collections.abc import Callable

from meshq.core.protocol import topology
from meshq.interfaces import BrokerUnavailableError, Clock
from meshq.messaging.queue_depths import GetQueueStats
from meshq.tasks import BackgroundTasks

CACHE_TTL_SECONDS = 30.0
"""How long the result of a queue lookup is cached."""
MAX_CACHED_QUEUES = 1000
LOOKUP_TIMEOUT_SECONDS = 2.0

LookupCallback = Callable[[bool], None]


class DurableQueueLookup:
    """Checks whether a topic has a queue for durable calls, or for calls with an ordering key.

    The broker would report a delayed message as unroutable too late, so the queue is looked up in advance. Results are
    cached.
    """

    def __init__(self, get_queue_stats: GetQueueStats, clock: Clock, tasks: BackgroundTasks) -> None:
        self._get_queue_stats = get_queue_stats
        self._clock = clock
        self._tasks = tasks
        self._cache: dict[str, tuple[float, bool]] = {}
        """Maps each queue name to the monotonic time of its last lookup and whether the queue existed."""
        self._callbacks_by_queue: dict[str, list[LookupCallback]] = {}

    def check_exists(self, topic: str, ordering_key: str, callback: LookupCallback) -> None:
        """Check whether `topic` has a queue for a durable call.

        Args:
            topic: The target topic.
            ordering_key: The call's ordering key, or empty for none.
            callback: Called with whether the queue exists, possibly before this method returns. If the lookup fails,
                the queue is assumed to exist.
        """
        queue = topology.key_queue(topic, 0) if ordering_key else topology.work_queue(topic)
        cached_at, exists = self._cache.get(queue, (0.0, False))
        if queue in self._cache and cached_at + CACHE_TTL_SECONDS > self._clock.monotonic():
            callback(exists)
        elif queue in self._callbacks_by_queue:
            self._callbacks_by_queue[queue].append(callback)
        else:
            self._callbacks_by_queue[queue] = [callback]
            self._tasks.start(self._query_broker(queue, topology.call_queue(topic)), f"look up queue {queue}")

    async def _query_broker(self, queue: str, call_queue: str) -> None:
        """Look up `queue` on the broker and notify the waiters.

        Every service that serves calls has a `call_queue` and declares it last, so `queue` counts as missing only if
        `call_queue` exists.
        """
        exists = True
        try:
            async with asyncio.timeout(LOOKUP_TIMEOUT_SECONDS):
                existing_queues = {stats.queue for stats in await self._get_queue_stats((call_queue, queue))}
            exists = queue in existing_queues or call_queue not in existing_queues
            if len(self._cache) >= MAX_CACHED_QUEUES:
                self._cache.clear()
            self._cache[queue] = (self._clock.monotonic(), exists)
        except (BrokerUnavailableError, TimeoutError):
            pass
        finally:
            for callback in self._callbacks_by_queue.pop(queue):
                callback(exists)
