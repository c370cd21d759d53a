"""Finds the queues that hold a topic's dead letters, and lets one reader at a time scan each.

Each topic (one major version of a service or an event) has its own dead-letter queue. One shared queue, `LOST_QUEUE`,
holds the unroutable messages of all topics.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Container
from contextlib import asynccontextmanager
from typing import NamedTuple
from weakref import WeakValueDictionary

from meshq.control.dead_letters.replay_plan import get_queue_service
from meshq.control.errors import broker_not_ready_error
from meshq.core import names
from meshq.core.diagnostics.findings import suggest_name
from meshq.core.errors import Code, ProblemError, problem_error
from meshq.core.names import InvalidNameError, format_topic
from meshq.core.protocol import topology
from meshq.core.protocol.dead_letters import LOST_TOPIC
from meshq.core.protocol.topology import parse_queue_name
from meshq.core.registry.instances import Snapshot
from meshq.interfaces import Broker, QueueStats
from meshq.messaging.durable.queue_scan import QueueInUseError, QueueScan, scan_queue

MAX_LOCK_WAIT_SECONDS = 60.0


class TopicQueues(NamedTuple):
    """The names of the queues that can hold a topic's dead letters."""

    names: list[str]
    unknown_topic: str | None = None
    """The requested topic, if it has no dead-letter queue.

    The queue of unroutable messages (`LOST_QUEUE`) may still hold messages for such a topic.
    """


class DeadLetterQueues:
    """The mesh's dead-letter queues.

    Args:
        broker: The broker that holds them.
        get_snapshot: Returns the registry snapshot, or an empty one.
        list_queues: Returns all queues of the broker.
    """

    def __init__(
        self,
        broker: Broker,
        get_snapshot: Callable[[], Awaitable[Snapshot]],
        list_queues: Callable[[], Awaitable[list[QueueStats]]],
    ) -> None:
        self._broker = broker
        self._get_snapshot = get_snapshot
        self._list_queues = list_queues
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    @asynccontextmanager
    async def scan(self, queue: str) -> AsyncIterator[QueueScan]:
        """Like `scan_queue`, but also wait for this process's other scans of the queue."""
        lock = self._locks.setdefault(queue, asyncio.Lock())
        try:
            await asyncio.wait_for(lock.acquire(), MAX_LOCK_WAIT_SECONDS)
        except TimeoutError:
            raise QueueInUseError(queue) from None
        try:
            async with scan_queue(self._broker, queue) as scan:
                yield scan
        finally:
            lock.release()

    async def get_lengths(self, queues: list[str]) -> dict[str, int]:
        reported = {stats.queue: stats.ready or 0 for stats in await self._broker.stats(queues)}
        return dict.fromkeys(queues, 0) | reported

    async def list_for(self, services: Container[str]) -> list[str]:
        """Return the queues that can hold dead letters of these services."""
        queues = [queue for queue in await self._list_names() if get_queue_service(queue) in services]
        return [*queues, topology.LOST_QUEUE]

    async def resolve(self, topic: str | None, namespace: str) -> TopicQueues:
        """Return the queues to search for `topic`, or if it is None, for all topics of `namespace` or of the mesh.

        Raises:
            ProblemError: The topic is malformed.
            UnavailableError: There is no connection to the broker.
        """
        if not self._broker.state.can_consume:
            raise broker_not_ready_error(self._broker.state)
        if topic is None:
            # Only queues that have messages, that another process is reading, or whose length is unknown.
            non_empty_queues = [
                stats.queue
                for stats in await self._broker.stats(await self._list_names())
                if (stats.ready != 0 or stats.consumers or stats.in_flight)
                and namespace in ("", topology.get_queue_namespace(stats.queue))
            ]
            return TopicQueues([*non_empty_queues, topology.LOST_QUEUE])
        if topic == LOST_TOPIC:
            return TopicQueues([topology.LOST_QUEUE])
        try:
            names.parse_topic(topic)
        except InvalidNameError as error:
            raise problem_error(Code.BAD_REQUEST, f"{error}; use {LOST_TOPIC} for unroutable messages") from error
        topic_queue = topology.dead_letter_queue(topic)
        if await self._broker.stats([topic_queue]):
            return TopicQueues([topic_queue, topology.LOST_QUEUE])
        return TopicQueues([topology.LOST_QUEUE], unknown_topic=topic)

    async def build_unknown_topic_error(self, topic: str) -> ProblemError:
        topics = [
            format_topic(name.topic)
            for queue in await self._list_names()
            if (name := parse_queue_name(queue)) and name.topic
        ]
        return problem_error(
            Code.UNKNOWN_SERVICE,
            f"{format_topic(topic)} has no dead-letter queue{suggest_name(format_topic(topic), topics)}",
        )

    async def _list_names(self) -> list[str]:
        listed_queues = {
            stats.queue
            for stats in await self._list_queues()
            if (name := parse_queue_name(stats.queue)) and name.kind == "dead"
        }
        services = (await self._get_snapshot()).services.values()
        topics = [names.topic_name(service.name, major) for service in services for major in service.majors]
        return sorted(listed_queues.union(map(topology.dead_letter_queue, topics)))
