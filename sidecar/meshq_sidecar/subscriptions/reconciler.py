"""Keeps the subscriptions' queues and consumers in line with the service's major versions and route policy.

If several major versions share a subscription, each has a *version queue* for its share of the events. A version is
*absent* if it has no instances, and counts as *stopped* once events have waited for it for a while. Other versions may
then consume its queues.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from meshq.core.protocol.declarations import subscription_topology
from meshq.core.registry.instances import EMPTY_SNAPSHOT, ServiceRecord
from meshq.core.subscriptions.routing import EventRoutes, StoppedVersions
from meshq.interfaces import Broker, Clock
from meshq.messaging.sender import SnapshotSource
from meshq.runtime.tasks import run_with_timeout
from meshq_sidecar.inbound.identity import InstanceIdentity
from meshq_sidecar.subscriptions.active import BROKER_TIMEOUT_SECONDS, ActiveSubscription, undeclare_all

logger = logging.getLogger(__name__)


@dataclass(eq=False)
class QueueReconciler:
    """Applies the queue assignment of `EventRoutes` to this instance.

    Attributes:
        request_reconcile: Schedules another call of `reconcile`.
    """

    broker: Broker
    clock: Clock
    snapshot_source: SnapshotSource
    identity: InstanceIdentity
    request_reconcile: Callable[[], None]
    _stopped_versions: StoppedVersions = field(default_factory=StoppedVersions, init=False)

    @property
    def service_record(self) -> ServiceRecord:
        """This service's record in the latest snapshot, with this instance's version added if it is missing."""
        name = self.identity.service
        version = self.identity.version
        service = self.snapshot_source.snapshot.services.get(name) or ServiceRecord(name, majors={})
        return replace(service, majors={version.major: version, **service.majors})

    async def reconcile(self, subscriptions: Sequence[ActiveSubscription]) -> None:
        """Declare the queues of new major versions, consume the assigned ones, and remove those of retired versions."""
        if not subscriptions or self.snapshot_source.snapshot is EMPTY_SNAPSHOT:
            return
        while missing_queues := self._find_missing_queues(subscriptions):  # the snapshot may change during each round
            declarations = [self.broker.declare(subscription_topology(queue)) for queue in missing_queues]
            if not await run_with_timeout(asyncio.gather(*declarations), BROKER_TIMEOUT_SECONDS):
                self.request_reconcile()
                return  # otherwise, events could be forwarded to a missing queue
            for queue, active in missing_queues.items():
                active.version_queues += (queue,)
        service = self.service_record
        self._stopped_versions.discard_running_versions(service)
        routes = self._build_routes(subscriptions)
        retired_queues = []
        for active in subscriptions:
            valid_queues = active.declaration.version_queues(service.name, service.majors)
            retired_queues += [queue for queue in active.version_queues if queue not in valid_queues]
            active.version_queues = tuple(queue for queue in active.version_queues if queue in valid_queues)
            active.consume_assigned_queues(routes, self.snapshot_source.snapshot.get_policy(service.name).sticky)
        await undeclare_all(self.broker, map(subscription_topology, retired_queues))

    async def detect_stopped_versions(self, subscriptions: Sequence[ActiveSubscription]) -> bool:
        """Detect major versions that have queued events but no instances.

        Returns:
            Whether any queue is assigned to another version without instances, in which case polling must continue.
        """
        if not subscriptions:
            return False
        routes = self._build_routes(subscriptions)
        stopped_majors = self._stopped_versions.majors
        absent_majors = {}
        for active in subscriptions:
            for queue in active.queues + active.version_queues:
                majors = routes.absent_consumers(queue) - stopped_majors - {self.identity.version.major}
                if majors:
                    absent_majors[queue] = majors
        queue_stats = await self.broker.stats(list(absent_majors)) if absent_majors else []
        awaited_majors = {major for stats in queue_stats if stats.ready for major in absent_majors[stats.queue]}
        self._stopped_versions.update(self.service_record, awaited_majors, self.clock.monotonic())
        for major in self._stopped_versions.majors - stopped_majors:
            logger.warning(
                "no instance of %s has started to handle its queued events; "
                "other versions will consume them where the route policy allows",
                f"{self.identity.service}@{major}",
            )
            self.request_reconcile()
        return bool(absent_majors)

    def _find_missing_queues(self, subscriptions: Sequence[ActiveSubscription]) -> dict[str, ActiveSubscription]:
        majors = sorted(self.service_record.majors)
        if len(majors) == 1:  # a single version needs no queue for its share
            return {}
        return {
            queue: active
            for active in subscriptions
            for queue in active.declaration.version_queues(self.identity.service, majors)
            if queue not in active.version_queues
        }

    def _build_routes(self, subscriptions: Sequence[ActiveSubscription]) -> EventRoutes:
        service = self.service_record
        all_declarations = (*service.subscriptions, *(active.declaration for active in subscriptions))
        policy = self.snapshot_source.snapshot.get_policy(service.name)
        return EventRoutes(replace(service, subscriptions=all_declarations), policy, self._stopped_versions.majors)
