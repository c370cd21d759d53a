"""Declares this service's queues and registers them for consumption.

With MESHQ_DURABLE=0, a service has no queues for durable messages, results and dead letters. With MESHQ_ORDERED=0, it
has none for messages with an ordering key. If such queues exist from an earlier run, they are still consumed: they may
hold accepted messages, and the broker still routes to them.
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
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
from meshq.interfaces import Broker, LeaseStore, Registry, RegistryUnavailableError, StoreUnavailableError
from meshq.messaging.backpressure.queue_depths import NO_QUEUE
from meshq_sidecar.inbound.consumers.manager import DurableConsumers
from meshq_sidecar.inbound.delivery.queue_source import QueueSource
from meshq_sidecar.inbound.routing.other_instances import Siblings

logger = logging.getLogger(__name__)

POLL_INTERVAL_SECONDS = 1.0
"""Interval between checks for queues from an earlier run, while the broker is unavailable."""
REPORT_INTERVAL_SECONDS = 2.0
REPORT_TTL_SECONDS = 10.0


@dataclass(eq=False)
class ServiceQueues:
    """The queues of this service.

    Attributes:
        consumers: Consumes the durable queues. `CallReceiver` consumes the call queues itself.
        own_topic: Topic of the service's own major version.
        served_topics: Topics of all major versions that the app serves.
        has_durable_queues: Whether the service has durable queues (MESHQ_DURABLE).
        has_ordered_queues: Whether the service has queues for ordered messages (MESHQ_ORDERED).
    """

    broker: Broker
    consumers: DurableConsumers
    service: str
    own_topic: str
    served_topics: Sequence[str]
    has_durable_queues: bool
    has_ordered_queues: bool

    async def open(self) -> None:
        """Declare and consume the queues that every app needs, even one that only makes outbound calls."""
        required_topology = shared_topology()
        if self.has_durable_queues:
            required_topology += dead_letter_topology(self.own_topic) + results_topology(self.service)
        await self.broker.declare(required_topology)
        if self.has_durable_queues:
            self._consume(QueueSource(topology.results_queue(self.service), self.own_topic, holds_results=True))

    async def declare_served_queues(self) -> None:
        """Declare the queues in which calls and jobs wait for the app."""
        required_topology = Topology()
        for topic in self.served_topics:
            if self.has_durable_queues:
                required_topology += service_topology(topic, self.has_ordered_queues)
            else:
                required_topology += call_topology(topic)
        await self.broker.declare(required_topology)

    async def serve(self) -> None:
        """Declare and consume the queues that an app needs in order to receive calls."""
        durable_topics = self.served_topics if self.has_durable_queues else ()
        await self.declare_served_queues()
        if durable_topics:
            self._consume(QueueSource(topology.callbacks_queue(self.service), self.own_topic, holds_callbacks=True))
        for topic in durable_topics:
            queue = topology.work_queue(topic)
            self._consume(QueueSource(queue, topic, split_queues=topology.split_queues(queue)))
            if self.has_ordered_queues:
                for partition in range(topology.PARTITION_COUNT):
                    self._consume(QueueSource(topology.key_queue(topic, partition), topic, ordered=True))

    def _consume(self, source: QueueSource) -> None:
        if source.queue not in self.consumers:
            self.consumers.add(source)

    async def adopt_existing_queues(self, serving: asyncio.Event) -> None:
        """Consume the queues from an earlier run that MESHQ_DURABLE=0 or MESHQ_ORDERED=0 disables."""
        if self.has_durable_queues and self.has_ordered_queues:
            return
        queues = await self._find_existing_queues()
        if not queues:
            return
        logger.warning(
            "MESHQ_%s=0 has no effect yet, because queues from an earlier run exist: "
            "stop the service, delete %s if they are empty, and start it again",
            "ORDERED" if self.has_durable_queues else "DURABLE",
            ", ".join(map(_describe_queue, queues)),
        )
        self.has_durable_queues = True
        self.has_ordered_queues = any(map(topology.is_partition_queue, queues))
        await self.open()
        if serving.is_set():
            await self.serve()

    async def _find_existing_queues(self) -> list[str]:
        """Return the queues that exist although MESHQ_DURABLE=0 or MESHQ_ORDERED=0 disables them.

        Waits until the broker is available. For ordered queues, only the first partition is checked.
        """
        queues = []
        if not self.has_ordered_queues:
            queues += [topology.key_queue(topic, partition=0) for topic in self.served_topics]
        if not self.has_durable_queues:
            queues += [topology.results_queue(self.service), topology.callbacks_queue(self.service)]
            queues += [topology.work_queue(topic) for topic in self.served_topics]
        while True:
            connected = self.broker.state.can_consume
            all_stats = await self.broker.stats(queues)
            if connected and all(stats.ready is not None for stats in all_stats):
                return [stats.queue for stats in all_stats]
            await asyncio.sleep(POLL_INTERVAL_SECONDS)

    async def report_depths(
        self, registry: Registry, store: LeaseStore, instance: str, siblings: Siblings, serving: asyncio.Event
    ) -> None:
        """Report the served topics' queue depths, if callers cannot query them (see `meshq.messaging.backpressure.queue_depths`)."""
        await serving.wait()
        state_changed = asyncio.Event()
        self.broker.on_state_change(lambda _: state_changed.set())
        while not self.broker.restricts_stats:  # a broker upgrade can change it
            await state_changed.wait()
            state_changed.clear()
        while True:
            if self.broker.state.can_consume and siblings.is_candidate():
                await self._report_depths_once(registry, store, instance)
            await asyncio.sleep(REPORT_INTERVAL_SECONDS)

    async def _report_depths_once(self, registry: Registry, store: LeaseStore, instance: str) -> None:
        for topic in self.served_topics:
            with suppress(RegistryUnavailableError, StoreUnavailableError):  # callers log a missing report
                # One instance reports for all. Its lease expires early enough for another to renew the report.
                is_reporter = await store.acquire_lease(f"depths:meshq.{topic}", instance, REPORT_TTL_SECONDS / 2)
                if is_reporter:
                    await registry.reports.put_queue_depths(topic, await self._read_depths(topic), REPORT_TTL_SECONDS)

    async def _read_depths(self, topic: str) -> dict[str, int | None]:
        """Return each queue's number of ready messages: None if it is unknown, `NO_QUEUE` if it is not declared."""
        declared_by_queue = {
            topology.call_queue(topic): True,
            topology.work_queue(topic): self.has_durable_queues,
        }
        for split_queue in topology.split_queues(topology.work_queue(topic)):
            declared_by_queue[split_queue] = split_queue in self.consumers
        for partition in range(topology.PARTITION_COUNT):
            declared_by_queue[topology.key_queue(topic, partition)] = self.has_ordered_queues
        all_stats = await self.broker.stats([queue for queue, declared in declared_by_queue.items() if declared])
        depths = {stats.queue: stats.ready for stats in all_stats}
        return {queue: depths.get(queue) if declared else NO_QUEUE for queue, declared in declared_by_queue.items()}


def _describe_queue(queue: str) -> str:
    """Return the queue's name or, for partition 0 of the ordered queues, a pattern for all partitions."""
    return queue.removesuffix("0") + "*" if topology.is_partition_queue(queue) else queue
