"""Retires (decommissions) a major version if it is no longer used, or reports what still uses it.

An instance may register, or a message may arrive, between the check and the deletion. The broker checks again for
messages, and then the registry for instances. In that order, a version that still has a message stays registered.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from meshq.control.cleanup.retire_obstacles import (
    Obstacle,
    find_caller_obstacles,
    find_forwarding_obstacles,
    find_instance_obstacles,
    find_job_obstacles,
    find_policy_obstacles,
    find_queue_obstacles,
    format_delay_warning,
    select_forwarding_queues,
    select_subscription_queues,
    select_topic_queues,
)
from meshq.control.errors import UnavailableError, broker_not_ready_error
from meshq.control.queues import add_overflows
from meshq.control.registry_cache import RegistryCache
from meshq.core import names
from meshq.core.errors import Code, problem_error
from meshq.core.jobs.record import DUE_GRACE_MS, JobQuery, sum_by_topic
from meshq.core.protocol import topology
from meshq.core.protocol.declarations import QueueSpec, Topology
from meshq.core.protocol.topology import parse_subscription_queue
from meshq.core.registry.instances import InstanceState, ServiceRecord, Snapshot, select_pauses
from meshq.interfaces import Broker, Clock, JobStore, QueueStats

DEFAULT_IDLE_MS = 3_600_000
"""The default time for which a version must have received no calls before it can be retired."""
MAX_DELETION_POLLS = 10
"""How many times to check that deleted queues are gone. The management API may list them for a short time."""
DELETION_POLL_INTERVAL_SECONDS = 0.5

NOT_DELETED_MESSAGE = "was not deleted: it got a message, it has a consumer, or this user may not delete it. Try again"
DELETION_UNKNOWN_MESSAGE = "may still exist: the broker did not respond. Try again"


class ServiceMajor(NamedTuple):
    """One major version of a service."""

    service: str
    major: int

    @property
    def topic(self) -> str:
        return names.topic_name(self.service, self.major)


@dataclass(frozen=True, slots=True)
class Retirement:
    """The result or preview of retiring a major version."""

    version: ServiceMajor
    retired: bool
    obstacles: list[Obstacle]
    """The obstacles that prevent retirement or, after a forced retirement, the obstacles that were overridden."""
    queues: list[str]
    """The queues that are deleted with the version."""
    warning: str = ""


@dataclass(frozen=True, slots=True)
class VersionRetirer:
    """Checks and retires major versions.

    Attributes:
        get_broker: Returns the broker, or raises `UnavailableError`.
        list_queues: Returns all queues of the broker, or None if it cannot list them.
        get_store: Returns the store with the job history, or raises `UnavailableError`.
    """

    registry_cache: RegistryCache
    get_broker: Callable[[], Broker]
    list_queues: Callable[[], Awaitable[Sequence[QueueStats] | None]]
    clock: Clock
    get_store: Callable[[], JobStore]

    async def preview(self, version: ServiceMajor, min_idle_ms: int) -> Retirement:
        """Return the obstacles to retiring the version, and the queues that would be deleted. Nothing is changed."""
        snapshot = await self.registry_cache.fetch_complete()
        all_queues = await self.require_queue_list()
        service = snapshot.services.get(version.service)
        version_queues = select_topic_queues(version.topic, all_queues)
        if not version_queues and (service is None or version.major not in service.majors):
            raise _unknown_version_error(version, service)
        record = service or ServiceRecord(version.service, majors={})
        version_queues += select_subscription_queues(version.major, record, all_queues)
        if record.majors.keys() <= {version.major}:
            version_queues += [stats for stats in all_queues if stats.queue == topology.held_queue(version.service)]
        forwarding_queues = [
            stats
            for stats in select_forwarding_queues(version.major, record, all_queues)
            if stats not in version_queues
        ]
        live_stats = await self._require_broker().stats([stats.queue for stats in version_queues + forwarding_queues])
        live_stats = add_overflows(live_stats, await self.registry_cache.get_overflows([version.service]))
        callers = await self.registry_cache.registry.reports.get_callers(version.service)
        now_ms = _estimate_registry_time_ms(snapshot, self.clock)
        job_counts = await self.get_store().count_waiting_jobs(JobQuery(service=version.service), now_ms - DUE_GRACE_MS)
        since_ms = now_ms - min_idle_ms
        obstacles = [
            *find_instance_obstacles(version.major, service),
            *find_caller_obstacles(version.major, callers, since_ms),
            *find_queue_obstacles(version_queues, live_stats),
            *find_job_obstacles(version.topic, sum_by_topic(job_counts, snapshot.may_have_jobs)),
            *find_forwarding_obstacles(forwarding_queues, live_stats),
            *find_policy_obstacles(version.major, snapshot.policies.get(version.service)),
        ]
        queues = [stats.queue for stats in version_queues] + _select_results_queues(version, service, all_queues)
        # A forwarding queue holds one version's share of a subscription's events. Those of a remaining version may have
        # been checked above, but only this version's are deleted.
        queues += [stats.queue for stats in forwarding_queues if _is_forwarding_queue_of(stats.queue, version.major)]
        return Retirement(
            version, retired=False, obstacles=obstacles, queues=queues, warning=format_delay_warning(all_queues)
        )

    async def _end_pauses(self, retired_version: ServiceMajor) -> None:
        """End the pauses of a retired version, and of a service that is gone, so that no later deployment gets them."""
        snapshot = await self.registry_cache.fetch()
        service = retired_version.service
        for selector in select_pauses(snapshot.pauses.get(service, ())):
            paused_major, _, _ = selector.partition(".")  # the selector is "2", "2.4.3", or "" for the whole service
            if service not in snapshot.services or paused_major == str(retired_version.major):
                await self.registry_cache.registry.resume_service(service, selector)

    async def retire(
        self, version: ServiceMajor, min_idle_ms: int = DEFAULT_IDLE_MS, *, force: bool = False
    ) -> Retirement:
        """Retire the version and delete its queues, unless there are obstacles.

        Args:
            version: The major version to retire.
            min_idle_ms: The minimum time since the last call to the version.
            force: Override the obstacles that are `forcible`.
        """
        preview = await self.preview(version, min_idle_ms)
        is_overridden = force and all(obstacle.forcible for obstacle in preview.obstacles)
        if preview.obstacles and not is_overridden:
            return preview
        undeleted_queues = await self.delete_queues(preview.queues)
        new_obstacles = [Obstacle("messages", name, f"{name} {reason}") for name, reason in undeleted_queues.items()]
        registry = self.registry_cache.registry
        if not new_obstacles and not await registry.retire(version.service, version.major):
            new_obstacles.append(Obstacle("instances", version.topic, "an instance has registered meanwhile"))
        if new_obstacles:
            return replace(preview, obstacles=[*preview.obstacles, *new_obstacles])
        await self._end_pauses(version)
        # Without subscriptions to report, `sync_subscriptions` only reads.
        for subscription in await registry.subscriptions.sync_subscriptions(version.service):
            if subscription.major == version.major:
                await registry.subscriptions.remove_subscription(version.service, subscription)
        return replace(preview, retired=True)

    async def require_queue_list(self) -> Sequence[QueueStats]:
        all_queues = await self.list_queues()
        if all_queues is None:
            raise UnavailableError(
                "cannot list the queues, because the broker's management API is unavailable: set MESHQ_MANAGEMENT_URL"
            )
        return all_queues

    async def delete_queues(self, queues: list[str]) -> dict[str, str]:
        """Delete the queues that are empty and have no consumer.

        Returns:
            `NOT_DELETED_MESSAGE` or `DELETION_UNKNOWN_MESSAGE` for each queue that remains, by queue name.
        """
        await self._require_broker().undeclare(Topology(queues=tuple(QueueSpec(name, arguments=()) for name in queues)))
        queues_to_verify = [name for name in queues if not _may_have_other_consumers(name)]
        for _ in range(MAX_DELETION_POLLS - 1):
            undeleted_queues = await self._find_undeleted_queues(queues_to_verify)
            if DELETION_UNKNOWN_MESSAGE not in undeleted_queues.values():
                return undeleted_queues
            await asyncio.sleep(DELETION_POLL_INTERVAL_SECONDS)
        return await self._find_undeleted_queues(queues_to_verify)

    async def _find_undeleted_queues(self, queues: list[str]) -> dict[str, str]:
        """Return the queues among `queues` that may still exist, each mapped to a message that explains why.

        `Broker.stats` returns no counts both for a deleted queue and for a query that timed out. The management API's
        queue list, if available, distinguishes the two cases.
        """
        all_queues = await self.list_queues()
        existing_queues = {
            stats.queue for stats in await self._require_broker().stats(queues) if stats.ready is not None
        }
        listed_queues = {stats.queue for stats in all_queues or ()}
        undeleted_queues = {}
        for name in queues:
            if name in existing_queues:
                undeleted_queues[name] = NOT_DELETED_MESSAGE
            elif all_queues is None or name in listed_queues:
                undeleted_queues[name] = DELETION_UNKNOWN_MESSAGE
        return undeleted_queues

    def _require_broker(self) -> Broker:
        broker = self.get_broker()
        if not broker.state.can_consume:
            raise broker_not_ready_error(broker.state)
        return broker


def _is_forwarding_queue_of(queue: str, major: int) -> bool:
    """Return whether the name is `<subscription queue>.v<major>`, or that of one of its split queues."""
    return queue.endswith((f".v{major}", *topology.split_queues(f".v{major}")))


def _may_have_other_consumers(queue: str) -> bool:
    """Return whether instances of other versions may still consume the queue."""
    subscription_queue = parse_subscription_queue(queue)
    if subscription_queue is not None:
        return subscription_queue.major is not None  # only a forwarding queue has a major version
    return topology.parse_results_service(queue) is not None


def _estimate_registry_time_ms(snapshot: Snapshot, clock: Clock) -> int:
    """Estimate the current time on the registry's clock, which also timestamps the callers.

    This machine's clock may be wrong, whereas the last heartbeat of a ready instance is only seconds old.
    """
    last_seen_times = [
        instance.last_seen_ms
        for service in snapshot.services.values()
        for instance in service.instances
        if instance.state is InstanceState.READY
    ]
    return max(last_seen_times, default=clock.mesh_ms())


def _select_results_queues(
    version: ServiceMajor, service: ServiceRecord | None, all_queues: Sequence[QueueStats]
) -> list[str]:
    """Return the service's results and callbacks queues if `version` is its last version, else an empty list."""
    if service is not None:
        has_other_majors = any(major != version.major for major in service.majors)
        has_instances = any(instance.state is not InstanceState.DOWN for instance in service.instances)
        if has_other_majors or has_instances:
            return []
    return [stats.queue for stats in all_queues if topology.parse_results_service(stats.queue) == version.service]


def _unknown_version_error(version: ServiceMajor, service: ServiceRecord | None) -> Exception:
    name = names.format_service(version.service)
    if service is None:
        return problem_error(Code.UNKNOWN_SERVICE, f"{name!r} was never registered and has no queue")
    versions = ", ".join(f"v{major}" for major in sorted(service.majors)) or "no version"
    return problem_error(Code.NO_SUCH_VERSION, f"{name} has no v{version.major}; it has {versions}")
