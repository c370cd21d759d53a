"""Checks that the destination queue of a delayed message exists, before the message is published.

A delayed job first goes to a delay queue, so the broker confirms it even if its final queue is missing. Without this
check, the client would get 202 for a job that turns out to be unroutable when it is due.
"""

import asyncio
from collections.abc import Awaitable
from typing import NamedTuple

from meshq.core.bounded_dict import BoundedDict
from meshq.core.protocol import topology
from meshq.interfaces import BrokerUnavailableError, Clock
from meshq.messaging.backpressure.queue_depths import GetQueueStats
from meshq.messaging.message import Acceptance, DurableMessage, SendDurable
from meshq.runtime.key_locks import KeyLocks

CACHE_TTL_SECONDS = 30.0
"""How long the result of a queue lookup is cached."""
MAX_CACHED_QUEUES = 1000
LOOKUP_TIMEOUT_SECONDS = 2.0


class _Lookup(NamedTuple):
    exists: bool
    expires_at: float
    """In monotonic seconds."""


class RequireQueue:
    """Middleware that returns UNROUTABLE for a delayed job without a queue, and passes other jobs to `inner`."""

    def __init__(self, get_queue_stats: GetQueueStats, clock: Clock) -> None:
        self._get_queue_stats = get_queue_stats
        self._clock = clock
        self._locks = KeyLocks()
        self._cache: BoundedDict[str, _Lookup] = BoundedDict(MAX_CACHED_QUEUES)

    def __call__(self, inner: SendDurable, message: DurableMessage) -> Awaitable[Acceptance]:
        return (
            self._send_if_queue_exists(inner, message)
            if message.request.durable_options.delay_seconds
            else inner(message)
        )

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
                self._cache[queue] = await self._look_up(queue, topology.call_queue(topic))
            return self._cache[queue].exists

    async def _look_up(self, queue: str, call_queue: str) -> _Lookup:
        try:
            async with asyncio.timeout(LOOKUP_TIMEOUT_SECONDS):
                all_stats = await self._get_queue_stats((call_queue, queue))
        except BrokerUnavailableError, TimeoutError:
            # Expires at once, so only the jobs that are already waiting use this assumption.
            return _Lookup(exists=True, expires_at=self._clock.monotonic())
        queues = {stats.queue for stats in all_stats}
        # A starting service declares its queue for request-reply calls last. Until that queue exists, the queue for
        # jobs may still appear, so it does not count as missing.
        exists = queue in queues or call_queue not in queues
        return _Lookup(exists, expires_at=self._clock.monotonic() + CACHE_TTL_SECONDS)
