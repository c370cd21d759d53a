"""Background tasks for this service's jobs while no instance is running them.

The Redis ACL shows a caller only the jobs that it has sent itself. So only this service can count the limited jobs of
all its callers, or find the children of a job that a caller has cancelled.
"""

import asyncio
from contextlib import suppress

from meshq.core.jobs.record import JobQuery, sum_by_topic
from meshq.core.protocol import topology
from meshq.interfaces import Clock, JobStore, LeaseStore, Registry, RegistryUnavailableError, StoreUnavailableError
from meshq.messaging.backpressure.queue_depths import get_limited_scope
from meshq.messaging.jobs.cancelled_parents import CancelledParents
from meshq_sidecar.inbound.consumers.manager import DurableConsumers
from meshq_sidecar.inbound.consumers.service_queues import REPORT_INTERVAL_SECONDS, REPORT_TTL_SECONDS
from meshq_sidecar.inbound.delivery.identity import InstanceIdentity, SenderIdentity
from meshq_sidecar.inbound.jobs.record_client import RecordClient
from meshq_sidecar.inbound.jobs.shortages import Shortages
from meshq_sidecar.inbound.jobs.tracker import JobTracker
from meshq_sidecar.inbound.routing.other_instances import Siblings
from meshq_sidecar.inbound.routing.policy import InboundPolicy

IDLE_AFTER_SECONDS = 600.0
"""An instance that has had no job for this long, or none at all, leaves the cancelled parents to the control plane."""


class WaitingJobMonitor:
    """Cancels the children of cancelled parents, and reports the number of limited jobs for `backlogLimit`."""

    def __init__(
        self,
        jobs: JobTracker,
        shortages: Shortages,
        consumers: DurableConsumers,
        *,
        clock: Clock,
        job_store: JobStore,
        leases: LeaseStore,
        identity: InstanceIdentity,
        policy: InboundPolicy,
        siblings: Siblings,
        records: RecordClient,
    ) -> None:
        self._clock = clock
        self._job_store = job_store
        self._leases = leases
        self._identity = identity
        self._policy = policy
        self._siblings = siblings
        self._records = records
        self._shortages = shortages
        self._consumers = consumers
        self._jobs = jobs
        self._service = identity.service
        self._cancelled_parents = CancelledParents(job_store, clock, self._service)

    async def run(self, registry: Registry, serving: asyncio.Event) -> None:
        await serving.wait()
        while True:
            await asyncio.sleep(REPORT_INTERVAL_SECONDS)
            self._reset_misses_of_ordered_jobs()
            if self._clock.monotonic() < self._jobs.last_active_at + IDLE_AFTER_SECONDS:
                await self._cancelled_parents.cancel_children()
            has_limits = self._policy.limits and self._siblings.is_candidate()
            if has_limits or self._shortages.list_waiting_callers():
                with suppress(RegistryUnavailableError, StoreUnavailableError):
                    await self._report_limited_jobs(registry)

    def _reset_misses_of_ordered_jobs(self) -> None:
        """A job that waits for its ordering key has not reached `JobTracker`, which polls the records of the others."""
        cutoff = self._clock.monotonic() - REPORT_INTERVAL_SECONDS
        for message in self._consumers.list_waiting():
            if message.source.ordered and message.reply_to and message.received_at < cutoff:
                self._records.reset_misses(message)

    async def _report_limited_jobs(self, registry: Registry) -> None:
        scope = get_limited_scope(self._service)
        # One instance reports for all. Its lease expires early enough for another to renew the report.
        if not await self._leases.acquire_lease(
            f"depths:meshq.{scope}", self._identity.instance, REPORT_TTL_SECONDS / 2
        ):
            return
        counts = await self._job_store.count_waiting_jobs(JobQuery(service=self._service), self._clock.mesh_ms())
        totals = sum_by_topic(counts, lambda _, caller: self._is_allowed(caller))
        depths = {topology.work_queue(topic): count for topic, count in totals.limited.items()}
        await registry.reports.put_queue_depths(scope, depths, REPORT_TTL_SECONDS)

    def _is_allowed(self, caller: str) -> bool:
        if caller == self._service:  # scheduled jobs are exempt from `allow`
            return True
        return self._policy.check_caller(SenderIdentity(caller, verified=True)) is None
