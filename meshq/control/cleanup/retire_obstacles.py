"""Selects the queues of a major version and finds the obstacles to retiring it, without I/O.

A version has three groups of queues: those named after its topic (`orders.v1`), the queues of subscriptions that no
other version declares, and forwarding queues, which hold one version's share of a subscription's events.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from meshq.core.jobs.record import WaitingTotals
from meshq.core.names import format_service, format_topic
from meshq.core.parsing.units import pluralize
from meshq.core.protocol.topology import parse_queue_name, parse_subscription_name, parse_subscription_queue
from meshq.core.registry.instances import InstanceState, ServiceRecord
from meshq.core.registry.route_policy import Policy
from meshq.core.registry.views import format_unix_ms
from meshq.interfaces import QueueStats

VERSION_QUEUE_KINDS = ("call", "work", "key", "event", "dead")
"""The kinds of queues that belong to one major version of a service."""


class Obstacle(NamedTuple):
    """A reason why a version cannot be retired."""

    kind: str
    """One of `instances`, `callers`, `messages`, `jobs`, `deadLetters`, `subscriptions` and `policy`."""
    name: str
    """The instance, caller, queue, topic, subscription or route policy key that still uses the version."""
    detail: str
    forcible: bool = False
    """Whether --force overrides the obstacle. Doing so loses no data, but may affect a client of the version."""


def select_topic_queues(topic: str, all_queues: Sequence[QueueStats]) -> list[QueueStats]:
    topic_queues = []
    for stats in all_queues:
        name = parse_queue_name(stats.queue)
        if name is not None and name.topic == topic and name.kind in VERSION_QUEUE_KINDS:
            topic_queues.append(stats)
    return sorted(topic_queues, key=lambda stats: stats.queue)


def select_subscription_queues(
    major: int, service: ServiceRecord, all_queues: Sequence[QueueStats]
) -> list[QueueStats]:
    """Return the subscription queues that no other major version of the service declares or could consume."""
    remaining_majors = service.majors.keys() - {major}
    retired_queues = set[str]()
    remaining_queues = set[str]()
    for subscription in service.subscriptions:
        if subscription.major in remaining_majors:
            remaining_queues.update(subscription.queues(service.name))
        else:
            retired_queues.update(subscription.queues(service.name))
    retired_queues -= remaining_queues
    selected = []
    for stats in all_queues:
        name = parse_subscription_queue(stats.queue)
        if name is None or name.service != service.name:
            continue
        if not remaining_majors or name.main_queue in retired_queues:
            selected.append(stats)
    return sorted(selected, key=lambda stats: stats.queue)


def select_forwarding_queues(major: int, service: ServiceRecord, all_queues: Sequence[QueueStats]) -> list[QueueStats]:
    """Return the forwarding queues that will have no consumer once `major` is retired.

    These are the queues of `major`. If at most one major version remains, they also include that version's queues,
    because a single version needs no forwarding.
    """
    parsed_queues = ((stats, parse_subscription_queue(stats.queue)) for stats in all_queues)
    remaining_majors = service.majors.keys() - {major}
    majors = {major, *remaining_majors} if len(remaining_majors) <= 1 else {major}
    return [
        stats
        for stats, parsed_name in parsed_queues
        if parsed_name and parsed_name.service == service.name and parsed_name.major in majors
    ]


def find_forwarding_obstacles(
    listed_stats: Sequence[QueueStats], live_stats: Sequence[QueueStats]
) -> Iterator[Obstacle]:
    """Yield an obstacle for each forwarding queue that may hold events.

    A consumer of such a queue is not an obstacle, because it deletes the queue itself once the version is retired.
    """
    ready_count_by_queue = {stats.queue: stats.ready for stats in live_stats}
    for stats in listed_stats:
        ready_count = ready_count_by_queue.get(stats.queue, 0)
        if ready_count is None:
            yield Obstacle("messages", stats.queue, f"the number of messages in {stats.queue} is currently unknown")
        elif message_count := ready_count + (stats.in_flight or 0):
            yield Obstacle("messages", stats.queue, f"{pluralize(message_count, 'event')} in {stats.queue}")


def find_instance_obstacles(major: int, service: ServiceRecord | None) -> Iterator[Obstacle]:
    if service is None:
        return
    for instance in service.get_instances(major) + service.get_pending_instances(major):
        if instance.state is not InstanceState.DOWN:
            yield Obstacle(
                "instances", instance.id, f"instance {instance.id} ({instance.version}) is {instance.state.value}"
            )


def find_caller_obstacles(major: int, callers: Mapping[tuple[int, str], int], since_ms: int) -> Iterator[Obstacle]:
    for (called_major, caller), last_call_ms in sorted(callers.items()):
        if called_major == major and last_call_ms > since_ms:
            name = format_service(caller)
            yield Obstacle("callers", name, f"{name} called it at {format_unix_ms(last_call_ms)}", forcible=True)


def find_job_obstacles(topic: str, totals: WaitingTotals) -> Iterator[Obstacle]:
    for noun, count in (("limited job", totals.limited[topic]), ("delayed job", totals.delayed[topic])):
        if count:
            yield Obstacle(
                "jobs", topic, f"{pluralize(count, noun)}: wait, or run `meshq queues purge {format_topic(topic)}`"
            )


def find_policy_obstacles(major: int, policy: Policy | None) -> Iterator[Obstacle]:
    """Yield an obstacle for each use of `major` in the route policy.

    A weight of 0 and a deprecation are steps towards retirement, so they are not obstacles.
    """
    if policy is None:
        return
    for name in sorted(policy.unreadable_fields & {"current", "weights", "mirror", "fallback"}):
        yield Obstacle("policy", name, policy.describe_unreadable(), forcible=True)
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
    is_used_by_subscription: dict[str, bool] = {}
    for stats in listed_stats:
        name = parse_queue_name(stats.queue)
        if name is None:
            continue
        live_queue_stats = live_by_queue.get(stats.queue, QueueStats(stats.queue))
        ready_count = live_queue_stats.ready
        consumers = live_queue_stats.consumers
        if ready_count is None or consumers is None:  # an unknown count must not be treated as 0
            yield Obstacle("messages", stats.queue, f"the number of messages in {stats.queue} is currently unknown")
            continue
        # A client that holds an unacknowledged message of a quorum queue counts as one of its consumers.
        # Without a consumer, the listed in-flight count is therefore outdated.
        message_count = ready_count
        if consumers:
            message_count += stats.in_flight or 0
        if (owner_and_name := parse_subscription_name(stats.queue)) is not None:
            _, subscription = owner_and_name
            is_used_by_subscription.setdefault(subscription, False)
            if message_count or consumers:
                is_used_by_subscription[subscription] = True
        if message_count and name.kind == "dead":
            yield Obstacle("deadLetters", stats.queue, f"{pluralize(message_count, 'dead letter')} in {stats.queue}")
        elif message_count:
            yield Obstacle("messages", stats.queue, f"{pluralize(message_count, 'message')} in {stats.queue}")
        elif consumers:
            yield Obstacle("instances", stats.queue, f"{pluralize(consumers, 'consumer')} of {stats.queue}")
    for subscription, is_used in is_used_by_subscription.items():
        detail = f"subscription {subscription} exists: unsubscribe, or its events accumulate without a consumer"
        yield Obstacle("subscriptions", subscription, detail, forcible=not is_used)


def format_delay_warning(all_queues: Sequence[QueueStats]) -> str:
    """Return a warning if any messages in the mesh are delayed, else "".

    The warning cannot be limited to one version, because queue statistics do not show where a delayed message is going.
    It covers the messages that `find_job_obstacles` misses: events, jobs that have ended, and jobs that the history lacks.
    """
    parsed_queues = ((stats, parse_queue_name(stats.queue)) for stats in all_queues)
    counts = [stats.ready for stats, name in parsed_queues if name is not None and name.kind == "delay"]
    message_count = None if None in counts else sum(count or 0 for count in counts)
    if message_count == 0:
        return ""
    verb = "is" if message_count == 1 else "are"
    return (
        f"{pluralize(message_count, 'message')} in the mesh {verb} delayed or awaiting a retry; "
        "any that are addressed to this version will end up in meshq.lost (`meshq dead list lost`)"
    )
