"""Enforces the backlog limit: rejects messages to queues that are already too long."""

import asyncio
import logging
from dataclasses import dataclass

from meshq.core.errors import Code, Problem
from meshq.interfaces import BrokerUnavailableError
from meshq.messaging.queue_depths import GetQueueStats
from meshq.messaging.sender import SnapshotSource

logger = logging.getLogger(__name__)


DEFAULT_BACKLOG_LIMIT = 100_000
"""Maximum number of ready messages in a queue, unless the service's route policy sets another limit."""
POLL_INTERVAL_SECONDS = 2.0
MAX_IDLE_POLLS = 5
"""Number of consecutive polls without a message sent to a queue, after which its length is no longer polled."""
MAX_TRACKED_QUEUES = 1000
STATS_TIMEOUT_SECONDS = 10.0


@dataclass(slots=True)
class _QueueDepth:
    ready_count: int | None = None
    idle_polls: int = 0


class BacklogLimiter:
    """Rejects messages as `overloaded` when their queue has reached its backlog limit.

    Queue lengths are polled periodically, and only for queues in use, so a queue can exceed the limit between polls.
    Messages to a queue of unknown length are accepted.
    """

    def __init__(self, get_queue_stats: GetQueueStats, snapshots: SnapshotSource) -> None:
        self._get_queue_stats = get_queue_stats
        self._snapshot_source = snapshots
        self._queue_depths: dict[str, _QueueDepth] = {}

    def __call__(self, service: str, queue: str) -> Problem | None:
        """Return an `overloaded` error if `queue` has reached the backlog limit of `service`, otherwise None."""
        depth = self._queue_depths.get(queue)
        if depth is None:
            if len(self._queue_depths) < MAX_TRACKED_QUEUES:
                self._queue_depths[queue] = _QueueDepth()
            return None
        depth.idle_polls = 0
        if depth.ready_count is None:
            return None
        policy = self._snapshot_source.snapshot.policies.get(service)
        limit = DEFAULT_BACKLOG_LIMIT if policy is None or policy.backlog_limit is None else policy.backlog_limit
        if depth.ready_count < limit:
            return None
        return Problem(
            Code.OVERLOADED, f"{depth.ready_count} messages are already waiting in {queue}; the limit is {limit}"
        )

    async def watch(self) -> None:
        while True:
            await asyncio.sleep(POLL_INTERVAL_SECONDS)
            if self._queue_depths:
                await self.poll()

    async def poll(self) -> None:
        ready_counts: dict[str, int | None] = {}
        try:
            async with asyncio.timeout(STATS_TIMEOUT_SECONDS):
                all_stats = await self._get_queue_stats(list(self._queue_depths))
            ready_counts = {stats.queue: stats.ready for stats in all_stats}
        except (BrokerUnavailableError, TimeoutError) as error:
            logger.debug("failed to read queue lengths: %s", error)
        for queue, depth in list(self._queue_depths.items()):
            depth.ready_count = ready_counts.get(queue)
            depth.idle_polls += 1
            if depth.idle_polls > MAX_IDLE_POLLS:
                del self._queue_depths[queue]
