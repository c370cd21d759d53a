"""Checks that the destination queue of a delayed message exists, before the message is published."""

import asyncio
from collections.abc import Awaitable
from typing import NamedTuple

from meshq.core.protocol import topology
from meshq.interfaces import BrokerUnavailableError, Clock
from meshq.messaging.message import Acceptance, DurableMessage, SendDurable
from meshq.messaging.ordering import KeyLocks
from meshq.messaging.queue_depths import GetQueueStats

CACHE_TTL_SECONDS = 30.0
"""How long the result of a queue lookup is cached."""
MAX_CACHED_QUEUES = 1000
LOOKUP_TIMEOUT_SECONDS = 2.0


class _Lookup(NamedTuple):
    exists: bool
    expires_at: float
    """In monotonic seconds."""


class RequireQueue:
    """A layer that looks up the queue of a delayed job, which the broker would report as unroutable too late."""

    def __init__(self, get_queue_stats: GetQueueStats, clock: Clock) -> None:
        self._get_queue_stats = get_queue_stats
        self._clock = clock
        self._locks = KeyLocks()
        self._cache: dict[str, _Lookup] = {}

    def __call__(self, inner: SendDurable, message: DurableMessage) -> Awaitable[Acceptance]:
        return self._send_if_queue_exists(inner, message) if message.request.durable.delay_seconds else inner(message)

    async def _send_if_queue_exists(self, inner: SendDurable, message: DurableMessage) -> Acceptance:
        if not await self.exists(message.topic, message.request.key):
            return Acceptance.UNROUTABLE
        return await inner(message)

    async def exists(self, topic: str, ordering_key: str) -> bool:
        """Return whether `topic` has a queue for a job. If the lookup fails, the queue is assumed to exist."""
        queue = topology.key_queue(topic, partition=0) if ordering_key else topology.work_queue(topic)
        now = self._clock.monotonic()
        async with self._locks.hold(queue):  # the waiting jobs share one lookup, even a failed one
            if queue not in self._cache or self._cache[queue].expires_at <= now:
                if len(self._cache) >= MAX_CACHED_QUEUES:
                    self._cache.clear()
                self._cache[queue] = await self._look_up(queue, topology.call_queue(topic))
            return self._cache[queue].exists

    async def _look_up(self, queue: str, call_queue: str) -> _Lookup:
        try:
            async with asyncio.timeout(LOOKUP_TIMEOUT_SECONDS):
                all_stats = await self._get_queue_stats((call_queue, queue))
        except (BrokerUnavailableError, TimeoutError):
            return _Lookup(exists=True, expires_at=self._clock.monotonic())
        queues = {stats.queue for stats in all_stats}
        # A service declares its call queue last, so another queue is missing only if that one exists.
        exists = queue in queues or call_queue not in queues
        return _Lookup(exists, expires_at=self._clock.monotonic() + CACHE_TTL_SECONDS)
