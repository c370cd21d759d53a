"""Declares this service's queues and registers them for consumption.

With MESHQ_DURABLE=0, a service has no queues for durable messages, results and dead letters. With MESHQ_ORDERED=0, it
has none for messages with an ordering key. If such queues exist from an earlier run, they are still consumed: they may
hold accepted messages, and the broker still routes to them.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from meshq.core.protocol import topology
from meshq.core.protocol.declarations import (
    Topology,
    call_topology,
    dead_letter_topology,
    results_topology,
    service_topology,
    shared_topology,
)
from meshq.interfaces import Broker
from meshq_sidecar.inbound.durable.consumers import DurableConsumers
from meshq_sidecar.inbound.queue_source import QueueSource

POLL_INTERVAL_SECONDS = 1.0
"""Interval between checks for queues from an earlier run, while the broker is unavailable."""


@dataclass(eq=False)
class ServiceQueues:
    """The queues of this service.

    Attributes:
        consumers: Consumes the durable queues. `RequestReplyPipeline` consumes the call queues itself.
        topic: Topic of the service's own major version.
        topics: Topics of all major versions that the app serves.
        durable: Whether the service has durable queues (MESHQ_DURABLE).
        ordered: Whether the service has queues for ordered messages (MESHQ_ORDERED).
    """

    broker: Broker
    consumers: DurableConsumers
    service: str
    topic: str
    topics: Sequence[str]
    durable: bool
    ordered: bool

    async def open(self) -> None:
        """Declare and consume the queues that every app needs, even one that only makes outbound calls."""
        required = shared_topology()
        if self.durable:
            required += dead_letter_topology(self.topic) + results_topology(self.service)
        await self.broker.declare(required)
        if self.durable:
            self._consume(QueueSource(topology.results_queue(self.service), self.topic, holds_results=True))

    async def serve(self) -> None:
        """Declare and consume the queues that an app needs in order to receive calls."""
        if not self.durable:
            await self.broker.declare(sum(map(call_topology, self.topics), Topology()))
            return
        await self.broker.declare(sum((service_topology(topic, self.ordered) for topic in self.topics), Topology()))
        for topic in self.topics:
            self._consume(QueueSource(topology.work_queue(topic), topic))
            for partition in range(topology.PARTITIONS if self.ordered else 0):
                self._consume(QueueSource(topology.key_queue(topic, partition), topic, ordered=True))

    def _consume(self, source: QueueSource) -> None:
        if source.queue not in self.consumers.consumers:
            self.consumers.add(source)

    async def find_existing_queues(self) -> list[str]:
        """Return the queues that exist although MESHQ_DURABLE=0 or MESHQ_ORDERED=0 disables them.

        Waits until the broker is available. For ordered queues, only the first partition is checked.
        """
        queues = [] if self.ordered else [topology.key_queue(topic, 0) for topic in self.topics]
        if not self.durable:
            queues += [topology.results_queue(self.service), *map(topology.work_queue, self.topics)]
        while True:
            connected = self.broker.state.can_consume
            all_stats = await self.broker.stats(queues)
            if connected and all(stats.ready is not None for stats in all_stats):
                return [stats.queue for stats in all_stats]
            await asyncio.sleep(POLL_INTERVAL_SECONDS)
