"""Retires (decommissions) a major version if it is no longer used, or reports what still uses it.

An instance may register, or a message may arrive, between the check and the deletion. The registry checks again for
instances and the broker for messages, so a version that is back in use is not retired.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from meshq.control.errors import UnavailableError, broker_not_ready_error
from meshq.control.registry_cache import RegistryCache
from meshq.core import names
from meshq.core.errors import Code, problem_error
from meshq.core.protocol import topology
from meshq.core.protocol.declarations import Queue, Topology
from meshq.core.protocol.topology import parse_queue_name, parse_subscription_name, parse_subscription_queue
from meshq.core.registry.instances import InstanceState, ServiceRecord, Snapshot
from meshq.core.registry.route_policy import Policy
from meshq.core.registry.views import format_unix_ms
from meshq.core.units import pluralize
from meshq.interfaces import Broker, Clock, QueueStats

VERSION_QUEUE_KINDS = ("call", "work", "key", "event", "dead")
"""The kinds of queues that belong to one major version of a service."""


class Obstacle(NamedTuple):
    """A reason why a version cannot be retired."""

    kind: str
    """One of `instances`, `callers`, `messages`, `deadLetters`, `subscriptions` and `policy`."""
    name: str
    """The instance, caller, queue, subscription or route policy key that still uses the version."""
    detail: str
    forcible: bool = False
    """Whether --force overrides it. That loses no data, but may surprise a remaining user of the version."""


def select_topic_queues(topic: str, all_queues: Sequence[QueueStats]) -> list[QueueStats]:
    topic_queues = [
        stats
        for stats in all_queues
        if (name := parse_queue_name(stats.queue)) and name.topic == topic and name.kind in VERSION_QUEUE_KINDS
    ]
    return sorted(topic_queues, key=lambda stats: stats.queue)


def select_subscription_queues(
    major: int, service: ServiceRecord, all_queues: Sequence[QueueStats]
) -> list[QueueStats]:
    """Return the subscription queues that no other major version of the service declares or could consume."""
    is_last = service.majors.keys() <= {major}
    retired_queues, remaining_queues = set[str](), set[str]()
    for item in service.subscriptions:
        is_other = item.major != major and item.major in service.majors
        (remaining_queues if is_other else retired_queues).update(item.queues(service.name))
    named = ((item, parse_subscription_queue(item.queue)) for item in sorted(all_queues, key=lambda item: item.queue))
    return [
        item
        for item, parsed in named
        if parsed is not None
        and parsed.service == service.name
        and (is_last or (item.queue if parsed.major is None else parsed.base) in retired_queues - remaining_queues)
    ]


def select_forwarding_queues(major: int, service: ServiceRecord, all_queues: Sequence[QueueStats]) -> list[QueueStats]:
    """Return the per-version subscription queues that have no consumer once `major` is retired.

    These are the version's own queues, or those of all versions if at most one version remains.
    """
    named = ((stats, parse_subscription_queue(stats.queue)) for stats in all_queues)
    majors = {major, *service.majors} if len(service.majors.keys() - {major}) <= 1 else {major}
    return [stats for stats, parsed in named if parsed and parsed.service == service.name and parsed.major in majors]


def find_forwarding_obstacles(
    listed_stats: Sequence[QueueStats], live_stats: Sequence[QueueStats]
) -> Iterator[Obstacle]:
    """Yield an obstacle for each per-version subscription queue that may hold events.

    Consumers are not an obstacle, because they delete the queue once its version is retired.
    """
    ready = {stats.queue: stats.ready for stats in live_stats}
    for stats in listed_stats:
        if (waiting := ready.get(stats.queue, 0)) is None:
            yield Obstacle("messages", stats.queue, f"the number of messages in {stats.queue} is currently unknown")
        elif waiting := waiting + (stats.in_flight or 0):
            yield Obstacle("messages", stats.queue, f"{pluralize(waiting, 'event')} in {stats.queue}")


def find_instance_obstacles(major: int, service: ServiceRecord | None) -> Iterator[Obstacle]:
    for instance in service.get_instances(major) if service is not None else ():
        if instance.state is not InstanceState.DOWN:
            yield Obstacle(
                "instances", instance.id, f"instance {instance.id} ({instance.version}) is {instance.state.value}"
            )


def find_caller_obstacles(major: int, callers: Mapping[tuple[int, str], int], since_ms: int) -> Iterator[Obstacle]:
    for (called_major, caller), last_ms in sorted(callers.items()):
        if called_major == major and last_ms > since_ms:
            yield Obstacle("callers", caller, f"{caller} called it at {format_unix_ms(last_ms)}", forcible=True)


def find_policy_obstacles(major: int, policy: Policy | None) -> Iterator[Obstacle]:
    """Yield an obstacle for each use of `major` in the route policy.

    A weight of 0 and a deprecation are steps towards retirement, so they are not obstacles.
    """
    if policy is None:
        return
    if policy.current == major:
        yield Obstacle("policy", "current", "the route policy makes it the current version", forcible=True)
    if weight := policy.weights.get(major):
        yield Obstacle("policy", "weights", f"the route policy gives it weight {weight}", forcible=True)
    if policy.mirror is not None and policy.mirror.to == major:
        yield Obstacle("policy", "mirror", "the route policy mirrors calls to it", forcible=True)
    if major in policy.fallback:
        yield Obstacle("policy", "fallback", "the route policy falls back to it", forcible=True)


def find_queue_obstacles(listed_stats: Sequence[QueueStats], live_stats: Sequence[QueueStats]) -> Iterator[Obstacle]:
    """Yield an obstacle for each queue with messages or consumers, and for each subscription.

    Args:
        listed_stats: Statistics from the management API, which are a few seconds old.
        live_stats: Current statistics, which lack the in-flight count.
    """
    live_by_queue = {stats.queue: stats for stats in live_stats}
    subscriptions: dict[str, list[int]] = {}
    for stats in listed_stats:
        name = parse_queue_name(stats.queue)
        if name is None:
            continue
        live = live_by_queue.get(stats.queue, QueueStats(stats.queue))
        ready, consumers = live.ready, live.consumers
        if ready is None or consumers is None:  # an unknown count must not be treated as 0
            yield Obstacle("messages", stats.queue, f"the number of messages in {stats.queue} is currently unknown")
            continue
        # A client that holds an unacknowledged message of a quorum queue counts as one of its consumers.
        waiting = ready + ((stats.in_flight or 0) if consumers else 0)
        if (owner_and_name := parse_subscription_name(stats.queue)) is not None:
            subscriptions.setdefault(owner_and_name[1], []).append(waiting + consumers)
        if waiting and name.kind == "dead":
            yield Obstacle("deadLetters", stats.queue, f"{pluralize(waiting, 'dead letter')} in {stats.queue}")
        elif waiting:
            yield Obstacle("messages", stats.queue, f"{pluralize(waiting, 'message')} in {stats.queue}")
        elif consumers:
            yield Obstacle("instances", stats.queue, f"{pluralize(consumers, 'consumer')} of {stats.queue}")
    for subscription, usage_counts in subscriptions.items():
        detail = f"subscription {subscription} exists: unsubscribe, or its events accumulate without a consumer"
        yield Obstacle("subscriptions", subscription, detail, forcible=not any(usage_counts))


def format_delay_warning(all_queues: Sequence[QueueStats]) -> str:
    """Return a warning if any messages are delayed, else "". Delay queues do not reveal their messages' targets."""
    named = ((stats, parse_queue_name(stats.queue)) for stats in all_queues)
    waiting = sum(stats.ready or 0 for stats, name in named if name is not None and name.kind == "delay")
    if not waiting:
        return ""
    return (
        f"{pluralize(waiting, 'message')} in the mesh {'is' if waiting == 1 else 'are'} delayed or awaiting a retry; "
        "any that are addressed to this version will end up in meshq.lost (`meshq dead list lost`)"
    )


DEFAULT_IDLE_MS = 3_600_000
"""A caller whose last call is more recent than this is assumed to be active."""
MAX_DELETION_POLLS, DELETION_POLL_INTERVAL_SECONDS = 10, 0.5
"""The number and interval of checks that deleted queues are gone. The management API may list them a little longer."""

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
    reasons: list[Obstacle]
    """The obstacles. After a forced retirement, the obstacles that were overridden."""
    queues: list[str]
    """The queues that are deleted with the version."""
    warning: str = ""


@dataclass(frozen=True, slots=True)
class VersionRetirer:
    """Checks and retires major versions.

    Attributes:
        get_broker: Returns the broker, or raises `UnavailableError`.
        list_queues: Returns all queues of the broker, or None if it cannot list them.
    """

    registry_cache: RegistryCache
    get_broker: Callable[[], Broker]
    list_queues: Callable[[], Awaitable[Sequence[QueueStats] | None]]
    clock: Clock

    async def preview(self, version: ServiceMajor, idle_ms: int) -> Retirement:
        snapshot = await self.registry_cache.fetch()
        if snapshot.stale:
            raise UnavailableError("the registry is unavailable, so the version's usage cannot be checked: try again")
        all_queues = await self.require_queue_list()
        service = snapshot.services.get(version.service)
        version_queues = select_topic_queues(version.topic, all_queues)
        if not version_queues and (service is None or version.major not in service.majors):
            raise _unknown_version_error(version, service)
        record = service or ServiceRecord(version.service, {})
        version_queues += select_subscription_queues(version.major, record, all_queues)
        forwarding = [
            stats
            for stats in select_forwarding_queues(version.major, record, all_queues)
            if stats not in version_queues
        ]
        live_stats = await self._require_broker().stats([stats.queue for stats in version_queues + forwarding])
        callers = await self.registry_cache.registry.get_callers(version.service)
        since_ms = _estimate_registry_time_ms(snapshot, self.clock) - idle_ms
        reasons = [
            *find_instance_obstacles(version.major, service),
            *find_caller_obstacles(version.major, callers, since_ms),
            *find_queue_obstacles(version_queues, live_stats),
            *find_forwarding_obstacles(forwarding, live_stats),
            *find_policy_obstacles(version.major, snapshot.policies.get(version.service)),
        ]
        queues = [stats.queue for stats in version_queues] + _select_results_queue(version, service, all_queues)
        queues += [stats.queue for stats in forwarding if stats.queue.endswith(f".v{version.major}")]
        return Retirement(version, False, reasons, queues, format_delay_warning(all_queues))

    async def retire(self, version: ServiceMajor, idle_ms: int = DEFAULT_IDLE_MS, *, force: bool = False) -> Retirement:
        """Retire the version and delete its queues, unless there are obstacles.

        Args:
            version: The major version to retire.
            idle_ms: The minimum time since the last call to the version.
            force: Override the obstacles that are `forcible`.
        """
        preview = await self.preview(version, idle_ms)
        if any(not (force and reason.forcible) for reason in preview.reasons):
            return preview
        is_unused = await self.registry_cache.registry.retire(version.service, version.major)
        if not is_unused:
            new_obstacle = Obstacle("instances", version.topic, "an instance has registered meanwhile")
            return Retirement(version, False, [*preview.reasons, new_obstacle], preview.queues)
        undeleted = [
            Obstacle("messages", name, reason) for name, reason in (await self.delete_queues(preview.queues)).items()
        ]
        for subscription in await self.registry_cache.registry.sync_subscriptions(version.service):
            if subscription.major == version.major and not undeleted:
                await self.registry_cache.registry.remove_subscription(version.service, subscription)
        return Retirement(version, not undeleted, [*preview.reasons, *undeleted], preview.queues, preview.warning)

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
        await self._require_broker().undeclare(Topology(queues=tuple(Queue(name, ()) for name in queues)))
        must_disappear = [name for name in queues if not _is_shared_queue(name)]
        for _ in range(MAX_DELETION_POLLS - 1):
            if DELETION_UNKNOWN_MESSAGE not in (undeleted := await self._find_undeleted(must_disappear)).values():
                return undeleted
            await asyncio.sleep(DELETION_POLL_INTERVAL_SECONDS)
        return await self._find_undeleted(must_disappear)

    async def _find_undeleted(self, queues: list[str]) -> dict[str, str]:
        """Return the reason for each of `queues` that may still exist.

        `Broker.stats` has no counts for a deleted queue, nor for one that times out. The queue list, if available,
        distinguishes the two cases.
        """
        all_queues = await self.list_queues()
        existing = {stats.queue for stats in await self._require_broker().stats(queues) if stats.ready is not None}
        possibly_existing = set(queues) if all_queues is None else existing | {stats.queue for stats in all_queues}
        return {
            name: NOT_DELETED_MESSAGE if name in existing else DELETION_UNKNOWN_MESSAGE
            for name in queues
            if name in possibly_existing
        }

    def _require_broker(self) -> Broker:
        broker = self.get_broker()
        if not broker.state.can_consume:
            raise broker_not_ready_error(broker.state)
        return broker


def _is_shared_queue(queue: str) -> bool:
    """Return whether instances of other versions may still consume the queue."""
    parsed = parse_subscription_queue(queue)
    return queue.endswith(".results") if parsed is None else parsed.major is not None


def _estimate_registry_time_ms(snapshot: Snapshot, clock: Clock) -> int:
    """Estimate the current time on the registry's clock, which also timestamps the callers.

    This machine's clock may be wrong, whereas the last heartbeat of a ready instance is only seconds old.
    """
    last_seen_times = [
        i.last_seen_ms for s in snapshot.services.values() for i in s.instances if i.state is InstanceState.READY
    ]
    return max(last_seen_times, default=clock.mesh_ms())


def _select_results_queue(
    version: ServiceMajor, service: ServiceRecord | None, all_queues: Sequence[QueueStats]
) -> list[str]:
    """Return the service's results queue as a one-item list if this is its last version, else an empty list."""
    if service is not None and (
        set(service.majors) - {version.major} or any(item.state is not InstanceState.DOWN for item in service.instances)
    ):
        return []
    name = topology.results_queue(version.service)
    return [name] if any(item.queue == name for item in all_queues) else []


def _unknown_version_error(version: ServiceMajor, service: ServiceRecord | None) -> Exception:
    if service is None:
        return problem_error(Code.UNKNOWN_SERVICE, f"{version.service!r} was never registered and has no queue")
    versions = ", ".join(f"v{major}" for major in sorted(service.majors)) or "no version"
    return problem_error(Code.NO_SUCH_VERSION, f"{version.service} has no v{version.major}; it has {versions}")
