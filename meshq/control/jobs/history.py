"""Maintains the job histories that their services no longer write to (docs/internals/job-record.md#retention).

A service can access only its own histories, so only the operator can make room in an idle one. Only the operator can also
see all of a service's queues, and so tell that no job without a record is waiting any more.
"""

import asyncio
import logging
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

from meshq.control.errors import UnavailableError
from meshq.control.registry_cache import RegistryCache
from meshq.core.jobs.record import MissedJobs
from meshq.core.jobs.updates import ARRIVAL_MS
from meshq.core.names import topic_name
from meshq.core.protocol import topology
from meshq.interfaces import (
    Broker,
    BrokerUnavailableError,
    Clock,
    JobDataStore,
    JobStore,
    RegistryUnavailableError,
    StoreUnavailableError,
)
from meshq.messaging.jobs.cancelled_parents import CancelledParents
from meshq.runtime.tasks import run_periodically

logger = logging.getLogger(__name__)

TRIM_INTERVAL_SECONDS = 10.0
"""At 3,000 submissions a second, a backlog takes 3% of the default Redis in this time."""
SUMMARY_INTERVAL_SECONDS = 5.0
EPOCH_CHECK_SECONDS = 1.0
CANCELLED_PARENTS_CHECK_SECONDS = 2.0


@dataclass(frozen=True, kw_only=True)
class JobHistoryTrimmer:
    """Evicts finished jobs while Redis is short of memory, and keeps a gap open while a job may wait without a record."""

    job_store: JobStore
    job_data: JobDataStore
    broker: Broker
    registry_cache: RegistryCache
    clock: Clock

    async def run(self) -> None:
        closable_gaps: list[MissedJobs] = []

        async def trim() -> None:
            # One interval later, so that a sidecar that had just fetched such a job has extended its gap.
            while closable_gaps:
                await self.job_store.close_gap(closable_gaps.pop())
            gaps = await self.job_store.trim_histories()
            closable_gaps.extend([gap for gap in gaps if not await self._may_be_waiting(gap)])

        await run_periodically(
            trim,
            TRIM_INTERVAL_SECONDS,
            outage_errors=(BrokerUnavailableError, RegistryUnavailableError, StoreUnavailableError),
            log_outage=lambda error: logger.warning("cannot trim the job history: %s; retrying", error),
        )

    async def open_gaps_after_data_loss(self) -> None:
        """Record for every service that its waiting jobs may lack records, whenever Redis has lost data."""
        epoch = ""
        while True:
            await asyncio.sleep(EPOCH_CHECK_SECONDS)
            snapshot = self.registry_cache.recovered_snapshot
            try:
                if epoch not in ("", snapshot.epoch):
                    await self._open_gaps(snapshot.services, delay_seconds=0)  # even if the broker is unavailable
                    await self._open_gaps(snapshot.services, await self._fetch_longest_delay())
            except BrokerUnavailableError, StoreUnavailableError:
                continue
            epoch = snapshot.epoch

    async def _open_gaps(self, services: Iterable[str], delay_seconds: int) -> None:
        lost_until_ms = self.clock.mesh_ms() + 1000 * delay_seconds
        for service in services:  # the callers are unknown, so a cancellation also reads a service's own history
            await self.job_store.update_jobs(service, service, {}, lost_until_ms=lost_until_ms)
            await self.job_data.mark_data_loss(service)

    async def _fetch_longest_delay(self) -> int:
        """Return the seconds within which every delayed message is due. All services share the delay queues.

        Raises:
            BrokerUnavailableError: A delay queue cannot be inspected.
        """
        counts = {stats.queue: stats.ready for stats in await self.broker.stats(topology.DELAY_QUEUES)}
        if not counts or None in counts.values():
            raise BrokerUnavailableError("cannot inspect the delay queues")
        # A message waits for 2^i seconds in queue i, and then at most once in each lower queue.
        delays = [2 ** (level + 1) for level, queue in enumerate(topology.DELAY_QUEUES) if counts.get(queue)]
        return max(delays, default=0)

    async def _may_be_waiting(self, missed: MissedJobs) -> bool:
        """Look at the spools and the queues. A sidecar that has fetched a job without a record extends the gap itself."""
        if self.clock.mesh_ms() < missed.missed_ms + ARRIVAL_MS:
            return True
        try:
            snapshot = await self.registry_cache.fetch_complete()
        except UnavailableError:
            return True
        service = snapshot.services.get(missed.service)
        if service is None:  # it was removed with its queues
            return False
        topics = [topic_name(service.name, major) for major in service.majors]
        reports = await self.registry_cache.registry.reports.get_reports()
        if any(sender.report.spooled_counts.get(topic) for sender in reports for topic in topics):
            return True
        queues = [topology.held_queue(service.name)]
        for topic in topics:
            queues += topology.list_job_queues(topic)
        # A service may have no job queue. The shared one tells that from a lost connection, which also lists none.
        counts = {stats.queue: stats.ready for stats in await self.broker.stats([topology.DELAY_QUEUES[0], *queues])}
        return not counts or any(counts.get(queue, 0) != 0 for queue in queues)


async def keep_summaries_current(job_store: JobStore) -> None:
    """Read the newly finished jobs ahead of the requests that search them. Never returns."""
    while True:
        with suppress(StoreUnavailableError):  # the requests report it
            await job_store.refresh_job_summaries()
        await asyncio.sleep(SUMMARY_INTERVAL_SECONDS)


async def cancel_children_of_all_services(job_store: JobStore, registry_cache: RegistryCache, clock: Clock) -> None:
    """Pass cancellations on to child jobs, which a service without a running instance cannot do. Never returns."""
    parents: dict[str, CancelledParents] = {}
    while True:
        await asyncio.sleep(CANCELLED_PARENTS_CHECK_SECONDS)
        services = registry_cache.snapshot.services
        parents = {name: parents.get(name) or CancelledParents(job_store, clock, name) for name in services}
        await asyncio.gather(*(each.cancel_children() for each in parents.values()))
