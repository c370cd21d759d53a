"""Maintains the job histories that their services no longer write to (docs/internals/job-record.md#retention).

A service can access only its own histories, so only the operator can make room in an idle one. Only the operator can also
see all of a service's queues, and so tell that no job without a record is waiting any more.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

from meshq.control.registry_cache import RegistryCache
from meshq.core.jobs import MissedJobs
from meshq.core.names import topic_name
from meshq.core.protocol import topology
from meshq.interfaces import Broker, BrokerUnavailableError, Clock, Store, StoreUnavailableError

TRIM_INTERVAL_SECONDS = 10.0
"""At 3,000 submissions a second, a backlog takes 3% of the default Redis in this time."""
ARRIVAL_MS = 60_000
"""How long after its submission or its due time a job may still be on its way to its queue."""


@dataclass(frozen=True, kw_only=True)
class JobHistoryTrimmer:
    """Evicts finished jobs while Redis is short of memory, and closes the gaps that no longer matter."""

    store: Store
    broker: Broker
    registry_cache: RegistryCache
    clock: Clock

    async def run(self) -> None:
        while True:
            await asyncio.sleep(TRIM_INTERVAL_SECONDS)
            with suppress(BrokerUnavailableError, StoreUnavailableError):
                for missed in await self.store.trim_histories():
                    if not await self._may_be_waiting(missed):
                        await self.store.close_gap(missed)

    async def _may_be_waiting(self, missed: MissedJobs) -> bool:
        snapshot = self.registry_cache.snapshot
        service = snapshot.services.get(missed.service)
        if service is None or snapshot.stale or self.clock.mesh_ms() < missed.missed_ms + ARRIVAL_MS:
            return True
        queues = [topology.held_queue(service.name)]
        for major in service.majors:
            queues += topology.list_job_queues(topic_name(service.name, major))
        return {stats.ready for stats in await self.broker.stats(queues)} != {0}
