"""Decides which of a service's instances should take a queue's messages (docs/internals/routing.md).

The broker delivers to any consumer, but not every instance may take every message: a canary gets only its share, and a
job can select a version. An instance that simply passed such a message on could do so for ever, if nobody else can take
it either. So it first looks up its *siblings*, the other instances that share the queue, in the registry snapshot. A
*side* is one of the two subsets of a traffic split, `HEAVIER` or `LIGHTER` by weight.

Ordered messages are spread over *partitions*: queues of which the broker lets only one consumer be active. If all
instances subscribed to all of them, the first to start would get all the work. So each instance computes the same
assignment from the snapshot, for example:

    partition   owner   standby
    0           a       c
    1           b       a

The *owner* should consume the partition. A *standby* subscribes too, so that the broker can activate it as soon as the
owner is lost. For jobs, each further release also has a standby, because a job can select that release.
"""

from collections.abc import Callable, Collection
from functools import cached_property

from meshq.core.names import parse_topic
from meshq.core.protocol.topology import is_broadcast_queue, is_partition_queue
from meshq.core.registry.current_version import TERMINATING_STATES
from meshq.core.registry.instances import EMPTY_SNAPSHOT, Instance, InstanceState, Snapshot
from meshq.core.registry.route_policy import Subset
from meshq.core.selectors import Selector
from meshq.core.traffic.eligibility import HEAVIER, LIGHTER, Eligibility, get_side, hash_key
from meshq.core.traffic.partitions import assign_owners, parse_partition_queue, rank_instance
from meshq.messaging.discovery.directory import SnapshotSource
from meshq_sidecar.inbound.delivery.queue_source import QueueSource

CANDIDATE_COUNT = 3
"""How many instances compete for a service's singleton tasks. Two can fail before the registry has to notice it."""


def get_queue_id(source: QueueSource) -> int | None:
    """Return the ID by which an instance announces that it consumes this queue (`ConsumerStatus.queue_ids`).

    During a rollout, only some instances may have a new subscription or ordered queue. A queue that all instances have,
    or only one can have, needs no ID, and gets None.
    """
    if is_partition_queue(source.queue):
        partition_set, _ = parse_partition_queue(source.queue)
        return partition_set
    if source.filter_id:
        return hash_key(source.queue.encode())
    if source.subscriber and not is_broadcast_queue(source.queue):
        return hash_key(source.subscriber.encode())
    return None


class QueueSiblings:
    """The instances that can consume one queue, according to one snapshot."""

    def __init__(self, snapshot: Snapshot, own: Instance, source: QueueSource) -> None:
        self._own = own
        self._source = source
        self.is_stale = snapshot.stale
        _, major = parse_topic(source.topic)
        instances = [instance for instance in snapshot.get_instances(own.service) if major in instance.majors]
        if source.subscriber:  # an instance that also serves older major versions does not consume their subscriptions
            instances = [instance for instance in instances if instance.version.major == major]
        self.instances = [instance for instance in instances if instance.state not in TERMINATING_STATES]
        ready = [instance for instance in instances if instance.state is InstanceState.READY]
        if (queue_id := get_queue_id(source)) is not None:  # a side that lacks the queue cannot take its share
            ready = [each for each in ready if each.id == own.id or queue_id in each.consumer_status.queue_ids]
        self._others = [each for each in ready if each.id != own.id and each.inbox]
        self._other_consumers = [each for each in self._others if not each.consumer_status.is_blocked]
        self.eligibility = Eligibility(snapshot.get_policy(own.service).split, ready)
        self.own_release_id = own.release_id
        self.own_side = get_side(self.eligibility.split, own)

    def may_take(self, selector: Selector | None, side: int) -> bool:
        """Return whether this instance may take a message with this selector, or for this side."""
        return self.eligibility.may_take(self._own, selector, side)

    def list_takers(self, selector: Selector | None, side: int) -> list[Instance]:
        """Return the instances that may take a message with this selector, or for this side."""
        return [each for each in self.instances if self.eligibility.may_take(each, selector, side)]

    def list_untried(self, selector: Selector | None, tried_releases: Collection[str]) -> list[Instance]:
        """Return the ready instances that could get a job on either side, except those of `tried_releases`."""
        sides = (HEAVIER,) if self._source.ordered else (HEAVIER, LIGHTER)
        untried = [each for each in (self._own, *self._others) if each.release_id not in tried_releases]
        return [each for each in untried if any(self.eligibility.may_take(each, selector, side) for side in sides)]

    def must_pass_on(self, selector: Selector | None, tried_releases: Collection[str]) -> bool:
        """Return whether this instance's release has responded to a job with 404, and another one has not."""
        return self.own_release_id in tried_releases and bool(self.list_untried(selector, tried_releases))

    def has_healthy_sibling(self, selector: Selector | None) -> bool | None:
        """Return whether another instance could take this one's message, and is not failing; None if that is unknown."""
        if is_broadcast_queue(self._source.queue):
            return False
        if self.is_stale:
            return None
        takers = [sibling for sibling in self._others if self.eligibility.may_take(sibling, selector, self.own_side)]
        healthy = [sibling for sibling in takers if not sibling.consumer_status.is_failing]
        if healthy and all(sibling.consumer_status.is_blocked for sibling in healthy):  # they may resume at any moment
            return None
        return bool(healthy)

    # --- partitions ---------------------------------------------------------------------------------------------------

    @cached_property
    def is_subscriber(self) -> bool:
        """Whether this instance is to subscribe to the partition."""
        if self.is_stale and self.may_take(selector=None, side=HEAVIER):  # the others may be gone
            return True
        return any(instance is self._own for instance in self._subscribers)

    def should_hand_over(self, selector: Selector | None) -> bool:
        """Return whether another instance should consume the partition, given the selector of its oldest message."""
        if self.is_stale and self.may_take(selector, HEAVIER):
            return False
        for instance in self._subscribers:
            if self.eligibility.may_take(instance, selector, HEAVIER):
                return instance is not self._own
        return False

    @cached_property
    def _subscribers(self) -> list[Instance]:
        """The partition's owner, and then its standbys.

        There are as few as possible, because a consumer that hands a queue over cannot choose its successor.
        """
        partition_set, partition = parse_partition_queue(self._source.queue)
        # This instance may be missing from the snapshot. By subscribing early, it is in place when the others notice.
        candidates = [self._own, *self._other_consumers]
        candidates.sort(
            key=lambda each: (each.consumer_status.is_failing, rank_instance(partition_set, partition, each.id))
        )
        eligible = [each for each in candidates if self.eligibility.may_take(each, selector=None, side=HEAVIER)]
        if eligible:
            # A failing instance keeps its share unless it is pausing, because only a message can show its recovery.
            consuming = [each for each in eligible if not each.consumer_status.is_circuit_open]
            owner_ids = assign_owners(partition_set, frozenset(each.id for each in consuming or eligible))
            eligible.sort(key=lambda each: each.id != owner_ids[partition])
        subscribers = eligible[:2]
        if self._source.holds_jobs:  # a job can select any release
            for candidate in candidates:
                if all(candidate.release_id != each.release_id for each in subscribers):
                    subscribers.append(candidate)
        return subscribers


class Siblings:
    """Provides each queue's `QueueSiblings` for the current snapshot."""

    def __init__(self, snapshots: SnapshotSource, get_instance: Callable[[], Instance]) -> None:
        self._snapshot_source = snapshots
        self._get_instance = get_instance
        self._cached_snapshot = EMPTY_SNAPSHOT
        self._cached_instance = get_instance()
        self._cache: dict[str, QueueSiblings] = {}

    @property
    def split(self) -> tuple[Subset, ...]:
        policy = self._snapshot_source.snapshot.policies.get(self._cached_instance.service)
        return () if policy is None else policy.split

    @property
    def stale_revision(self) -> tuple[str, int] | None:
        """The snapshot's epoch and revision if the registry is unavailable or instances have yet to register again."""
        snapshot = self._snapshot_source.snapshot
        return (snapshot.epoch, snapshot.revision) if snapshot.stale else None

    @property
    def sticky(self) -> str:
        return self._snapshot_source.snapshot.get_policy(self._cached_instance.service).sticky

    def is_candidate(self) -> bool:
        """Return whether this instance should compete for the tasks that one instance performs for its whole service.

        If 100 replicas all polled for the dispatcher's lease, 99 would load Redis in vain. So an instance competes only
        if fewer than `CANDIDATE_COUNT` suitable ones have lower IDs, or if its snapshot is stale.
        """
        snapshot = self._snapshot_source.snapshot
        own = self._get_instance()
        ready = [sibling for sibling in snapshot.get_instances(own.service) if sibling.state is InstanceState.READY]
        consumers = [sibling for sibling in ready if sibling.inbox and not sibling.consumer_status.is_blocked]
        preferred = [sibling for sibling in consumers if sibling.majors == own.majors and sibling.id < own.id]
        return snapshot.stale or len(preferred) < CANDIDATE_COUNT

    def get(self, source: QueueSource) -> QueueSiblings:
        snapshot = self._snapshot_source.snapshot
        instance = self._get_instance()
        if snapshot is not self._cached_snapshot or instance is not self._cached_instance:
            self._cached_snapshot = snapshot
            self._cached_instance = instance
            self._cache = {}
        if source.queue not in self._cache:
            self._cache[source.queue] = QueueSiblings(snapshot, instance, source)
        return self._cache[source.queue]
