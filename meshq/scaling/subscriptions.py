"""Attributes subscription backlogs to the major versions that will consume them.

The routing rules are in `meshq.core.subscriptions.routing`. Events in an abandoned subscription do not count as work,
because more replicas would not consume them either.

All major versions of a service share a subscription's base queue, but each version (topic) is scaled separately. The
queue's counts are therefore divided by the versions' traffic weights. An instance that receives an event from another
version's share forwards it to that version's own queue, the version queue, and the event must not be counted twice.

A stopped version is one that did not start although events were waiting for it. Other versions can take over its share.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

from meshq.core import names
from meshq.core.protocol import topology
from meshq.core.protocol.topology import SubscriptionQueue
from meshq.core.registry.instances import Snapshot
from meshq.core.scaling.counters import COUNTER_TTL_SECONDS, CounterSet
from meshq.core.scaling.model import round_up
from meshq.core.subscriptions.routing import EventRoutes, StoppedVersions, Weights
from meshq.interfaces import QueueStats

ABANDONED_AFTER_SAMPLES = 2
"""A subscription counts as abandoned after its queue has had no consumer for this many consecutive samples.

A sample counts only if the subscribing version is consuming its other queues at that time. One sample is not enough,
because an app may subscribe shortly after it starts.
"""

AttributedStats = tuple[str, QueueStats]
"""A topic, and the share of a subscription queue's statistics that is attributed to that topic."""


class SubscriptionBacklogs:
    """Splits the statistics of subscription queues among topics. Call `attribute` with every sample."""

    def __init__(self) -> None:
        self._stopped_versions_by_service: dict[str, StoppedVersions] = defaultdict(StoppedVersions)
        """The stopped major versions of each service."""
        self._samples_without_consumer: Counter[tuple[str, str]] = Counter()
        """The number of consecutive samples in which a queue had no consumer, by (topic, queue).

        The count is retained while the topic has no replicas.
        """
        self._counters: dict[str, CounterSet] = defaultdict(CounterSet)
        """The dequeue counter of each queue."""
        self._depths: dict[str, int] = {}
        """The depth of each queue at its last sample."""
        self._sampled_at: dict[str, float] = {}
        """The monotonic time of each queue's last sample."""
        self._consumed_totals: dict[tuple[str, str], float] = {}
        """Cumulative consumed events by (topic, queue).

        The broker's counter cannot be used directly: it includes forwarded events, and events from before the queue was
        assigned to the topic.
        """

    def attribute(self, queues: Sequence[QueueStats], snapshot: Snapshot, now: float) -> list[AttributedStats]:
        """Split the statistics of each durable subscription queue among the topics that consume it.

        `now` is monotonic time, in seconds.
        """
        queues_by_service: dict[str, dict[str, tuple[SubscriptionQueue, QueueStats]]] = defaultdict(dict)
        for stats in queues:
            if (subscription_queue := topology.parse_subscription_queue(stats.queue)) is not None:
                queues_by_service[subscription_queue.service][stats.queue] = subscription_queue, stats
        attributed_stats: list[AttributedStats] = []
        for service, service_queues in queues_by_service.items():
            if service in snapshot.services:
                routes = self._update_routes(snapshot, service, [stats for _, stats in service_queues.values()], now)
                for subscription_queue, stats in service_queues.values():
                    attributed_stats += self._split_by_major(subscription_queue, stats, routes, service_queues, now)
        self._depths |= {
            queue: _depth(stats)
            for service_queues in queues_by_service.values()
            for queue, (_, stats) in service_queues.items()
        }
        self._forget_deleted_queues({(topic, stats.queue) for topic, stats in attributed_stats}, now)
        return self._drop_abandoned(attributed_stats, _find_consuming_topics(queues))

    def _drop_abandoned(
        self, attributed_stats: list[AttributedStats], consuming_topics: set[str]
    ) -> list[AttributedStats]:
        """Update the counts of samples without a consumer, and return the statistics that are not abandoned."""
        for topic, stats in attributed_stats:
            if stats.consumers:
                del self._samples_without_consumer[topic, stats.queue]
            elif stats.consumers == 0 and topic in consuming_topics:
                self._samples_without_consumer[topic, stats.queue] += 1
        return [
            (topic, stats)
            for topic, stats in attributed_stats
            if self._samples_without_consumer[topic, stats.queue] < ABANDONED_AFTER_SAMPLES
        ]

    def topics_to_activate(self, queue: str, snapshot: Snapshot) -> list[str]:
        """Return the topics that need a replica because an event was published to `queue`.

        A stopped version is activated along with the version that takes over its events, because it may just be slow to
        start.
        """
        subscription_queue = topology.parse_subscription_queue(queue)
        if subscription_queue is None or subscription_queue.service not in snapshot.services:
            return []
        service = snapshot.services[subscription_queue.service]
        policy = snapshot.get_policy(service.name)
        stopped_versions = self._stopped_versions_by_service[service.name].majors
        majors = set(EventRoutes(service, policy, ()).consumers(queue))
        majors.update(EventRoutes(service, policy, stopped_versions).consumers(queue))
        topics = (names.topic_name(service.name, major) for major in sorted(majors))
        return [topic for topic in topics if self._samples_without_consumer[topic, queue] < ABANDONED_AFTER_SAMPLES]

    def _update_routes(self, snapshot: Snapshot, name: str, queues: Sequence[QueueStats], now: float) -> EventRoutes:
        """Update the service's stopped versions, and return the resulting assignment of queues to versions."""
        service = snapshot.services[name]
        policy = snapshot.get_policy(name)
        stopped_versions = self._stopped_versions_by_service[name]
        routes = EventRoutes(service, policy, stopped_versions.majors)
        awaited_majors = {major for stats in queues if stats.ready for major in routes.absent_consumers(stats.queue)}
        stopped_versions.update(service, awaited_majors, now)
        return EventRoutes(service, policy, stopped_versions.majors)

    def _split_by_major(
        self,
        subscription_queue: SubscriptionQueue,
        stats: QueueStats,
        routes: EventRoutes,
        service_queues: dict[str, tuple[SubscriptionQueue, QueueStats]],
        now: float,
    ) -> Iterator[AttributedStats]:
        """Add the events consumed from one queue to each consuming topic's total, and yield each topic's share."""
        weights: Weights = routes.consumers(stats.queue)
        counters = None if stats.dequeued_total is None else {stats.queue: stats.dequeued_total}
        dequeue_delta = self._counters[stats.queue].update(now, counters)
        is_total_known = stats.dequeued_total is not None and (dequeue_delta is None or dequeue_delta.is_exact)
        # Events that leave a version queue are already in the base queue's total if that version consumes both.
        is_counted_in_base_queue = subscription_queue.major in routes.consumers(subscription_queue.base_name)
        for major, weight in weights.items():
            topic = names.topic_name(subscription_queue.service, major)
            share = weight / sum(weights.values())
            consumed_count = 0.0 if dequeue_delta is None or is_counted_in_base_queue else share * dequeue_delta.amount
            # Events that were forwarded to another queue count as consumed only when they leave that queue.
            version_queue = topology.version_queue(stats.queue, major)
            for queue in service_queues.keys() & {version_queue, topology.split_queue(version_queue)}:
                _, forwarded_stats = service_queues[queue]
                depth = _depth(forwarded_stats)
                consumed_count -= depth - self._depths.get(queue, depth)
            total = self._consumed_totals.get((topic, stats.queue), 0.0) + max(0.0, consumed_count)
            self._consumed_totals[topic, stats.queue] = total
            topic_stats = stats._replace(
                ready=None if stats.ready is None else round_up(share * stats.ready),
                in_flight=None if stats.in_flight is None else round_up(share * stats.in_flight),
                dequeued_total=total if is_total_known else None,
            )
            yield topic, topic_stats

    def _forget_deleted_queues(self, assigned_queues: set[tuple[str, str]], now: float) -> None:
        """Drop the state of queues that have been absent for `COUNTER_TTL_SECONDS`.

        A queue can be missing from a few samples without being deleted, for example while its node restarts.
        """
        self._sampled_at |= {queue: now for _, queue in assigned_queues}
        self._sampled_at = {queue: at for queue, at in self._sampled_at.items() if now - at <= COUNTER_TTL_SECONDS}
        known_queues = self._sampled_at.keys()
        self._depths = {queue: depth for queue, depth in self._depths.items() if queue in known_queues}
        self._consumed_totals = {
            (topic, queue): total for (topic, queue), total in self._consumed_totals.items() if queue in known_queues
        }
        for topic, queue in self._samples_without_consumer.keys() - assigned_queues:
            is_assigned_elsewhere = self._sampled_at.get(queue) == now
            if is_assigned_elsewhere or queue not in known_queues:
                del self._samples_without_consumer[topic, queue]
        for queue in self._counters.keys() - known_queues:
            del self._counters[queue]


def _find_consuming_topics(queues: Sequence[QueueStats]) -> set[str]:
    """Return the topics whose instances would consume their subscription queues now."""
    consuming_topics = set()
    full_topics = set()
    for stats in queues:
        name = topology.parse_queue_name(stats.queue)
        if name is None or name.topic is None or name.kind not in ("call", "work"):
            continue
        if stats.consumers:
            consuming_topics.add(name.topic)
        elif stats.consumers == 0 and name.kind == "work":
            full_topics.add(name.topic)
    # An instance that is full of long jobs may still consume its call queue, but cancels the consumers of its job
    # and subscription queues. A missing consumer then does not mean that a subscription is abandoned.
    return consuming_topics - full_topics


def _depth(stats: QueueStats) -> int:
    return (stats.ready or 0) + (stats.in_flight or 0)
