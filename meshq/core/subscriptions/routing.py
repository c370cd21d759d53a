"""Decides which major version of a service consumes the events of each subscription.

A subscription has one set of queues, whichever major versions declare it, so the broker stores each event once. Every
sidecar computes from the registry snapshot which of those queues its version consumes. Sidecars with different
snapshots may disagree for a moment. That skews the split, but cannot duplicate or lose an event.

A version is selected if `EventRoutes` gives it a weight. The subscription's mode decides how the weights apply:

- `shared` and `replay`: every selected version consumes the subscription queue, and forwards the other versions' share
  to their version queues. The primary version (highest weight) also consumes the version queues of versions that are
  not selected, so that their events are not stranded.
- `ordered`: each partition is assigned to one version. The queue's single active consumer settles its in-flight events
  before the broker activates the next consumer.
- `exclusive`: the primary version consumes the queue.

The same rules apply to a filter's queue, among the versions that have this filter.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from functools import lru_cache

from meshq.core.http.messages import Headers
from meshq.core.protocol import topology
from meshq.core.registry.current_version import UNAVAILABLE_STATES, current_major, get_default_weights, highest_major
from meshq.core.registry.instances import LIVE_STATES, ServiceRecord, Snapshot
from meshq.core.registry.route_policy import Policy, WhenAbsent
from meshq.core.subscriptions.model import SubscriptionDeclaration
from meshq.core.traffic.eligibility import get_sticky_value
from meshq.core.traffic.routing import RANDOM_DRAW_RANGE, WeightedPicker, select_weights

Weights = Mapping[int, int]
"""Maps a major version to its positive weight. Sorted by major version."""

ACTIVATION_TIMEOUT_SECONDS = 30.0
"""How long events wait for a version without instances before another version may consume them.

This does not apply to the current version, unless the route policy has weights. An instance counts as soon as its
sidecar has registered, so this does not include the app's startup time.
"""


def primary_major(weights: Weights) -> int:
    """Return the major version with the highest weight. If weights are equal, the highest version wins."""
    return max(weights, key=lambda major: (weights[major], major))


def majors_with_instances(service: ServiceRecord) -> set[int]:
    """Return the major versions with an instance that is consuming events or expected to soon."""
    return {instance.version.major for instance in service.instances if instance.state not in UNAVAILABLE_STATES}


class EventRoutes:
    """Assigns the subscription queues of one service to its major versions.

    Args:
        service: The service, with its instances and subscription declarations.
        policy: The service's route policy.
        stopped_majors: Versions that did not start although events were waiting (see `StoppedVersions`).
    """

    def __init__(self, service: ServiceRecord, policy: Policy, stopped_majors: Collection[int] = ()) -> None:
        self._service = service
        self._policy = policy
        self._stopped_majors = frozenset(stopped_majors)
        self._majors_with_instances = majors_with_instances(service)
        self._declarations_by_queue: dict[str, list[SubscriptionDeclaration]] = defaultdict(list)
        for declaration in service.subscriptions:
            if declaration.major in service.majors:
                for queue in declaration.queues(service.name):
                    self._declarations_by_queue[queue].append(declaration)
        self._weights_cache: dict[tuple[frozenset[int], frozenset[int]], Weights] = {}

    def consumers(self, queue: str) -> Weights:
        """Return the versions that consume a durable subscription queue, and their shares of its events.

        If no version declares the queue, every version is treated as declaring it, because the registry may have lost
        the declarations. The result is empty only if `queue` is not a durable subscription queue, or if the service has
        no major version.
        """
        parsed_name = topology.parse_subscription_queue(queue)
        if parsed_name is None or not self._service.majors:
            return {}
        is_version_queue = parsed_name.major is not None
        declarations = self._declarations_by_queue.get(parsed_name.main_queue, [])
        if parsed_name.filter_id:  # any version may empty the queue of a removed filter
            declarations = self._select_by_filter(declarations, parsed_name.filter_id) or declarations
        declaring_majors = frozenset(declaration.major for declaration in declarations)
        if not declaring_majors:
            declaring_majors = frozenset(self._service.majors)
        weights = self._get_weights(declaring_majors, self._stopped_majors)
        if parsed_name.partition is not None:
            return {self._get_partition_owner(parsed_name.partition, declaring_majors, weights): 1}
        if parsed_name.major is not None and parsed_name.major in weights:  # a selected version's own queue
            return {parsed_name.major: 1}
        if not is_version_queue and all(declaration.has_traffic_split for declaration in declarations):
            return weights
        return {primary_major(weights): 1}

    def _select_by_filter(
        self, declarations: list[SubscriptionDeclaration], filter_id: str
    ) -> list[SubscriptionDeclaration]:
        filters = (each for each in self._service.filters if each.id == filter_id and not each.is_removed)
        return [each.subscription for each in filters if each.subscription in declarations]

    def absent_consumers(self, queue: str) -> set[int]:
        """Return the major versions that are assigned to consume the queue, but have no instance."""
        return self.consumers(queue).keys() - self._majors_with_instances

    def _get_partition_owner(self, partition: int, declaring_majors: frozenset[int], weights: Weights) -> int:
        """Assign a partition as if no version had stopped, and to the primary version if that owner has no weight.

        Each sidecar detects stopped versions by itself. If that moved the partitions of running versions too, two
        sidecars could leave a partition to each other forever.
        """
        picker = WeightedPicker(self._get_weights(declaring_majors, stopped_majors=frozenset()))
        owner_major = picker.pick_by_draw(_get_partition_draw(partition))
        return owner_major if owner_major in weights else primary_major(weights)

    def _get_weights(self, declaring_majors: frozenset[int], stopped_majors: frozenset[int]) -> Weights:
        key = (declaring_majors, stopped_majors)
        if key not in self._weights_cache:
            weights = self._with_fallback(self._select_weights(declaring_majors, stopped_majors), declaring_majors)
            self._weights_cache[key] = dict(sorted(weights.items()))
        return self._weights_cache[key]

    def _select_weights(self, declaring_majors: frozenset[int], stopped_majors: frozenset[int]) -> Weights:
        """Return the shares of the versions that declare a subscription, before the route policy's fallback applies.

        The policy's weights come first, then the default weights of unversioned calls, and finally the highest version.
        A version without instances counts as running unless it is stopped or replaced, because it may be scaled to
        zero.
        """
        service = self._service
        policy = self._policy
        # A newer version that also serves an older one (MESHQ_SERVES) has replaced it.
        serving_major_by_major = {
            major: instance.version.major
            for instance in service.instances
            if instance.state not in UNAVAILABLE_STATES
            for major in instance.majors
        }
        replaced_majors = serving_major_by_major.keys() - self._majors_with_instances
        still_stopped_majors = stopped_majors - self._majors_with_instances
        running_majors = declaring_majors - replaced_majors - still_stopped_majors

        policy_weights = select_weights(service, policy.weights, declaring_majors)
        if policy_weights:
            if running_weights := _restrict_weights(policy_weights, running_majors):
                return running_weights
            # A version without a weight gets nothing even if all others have stopped: it may be a failed canary.
            successors = {serving_major_by_major[major] for major in policy_weights if major in serving_major_by_major}
            return dict.fromkeys(successors & declaring_majors, 1) or policy_weights

        # The current version never counts as stopped: its events wait for as long as it stays current.
        if service.current is not None or policy.current is not None:
            running_majors |= (declaring_majors - replaced_majors) & {current_major(service, policy.current)}
        default_weights = _restrict_weights(get_default_weights(service, policy.current), running_majors)
        if default_weights:
            return default_weights
        return {highest_major(service, running_majors or declaring_majors): 1}

    def _with_fallback(self, weights: Weights, declaring_majors: frozenset[int]) -> Weights:
        """Move the weight of each version without a live instance to the first live fallback version, if any."""
        if self._policy.when_absent is not WhenAbsent.FALLBACK:
            return weights
        live_majors = declaring_majors & {
            instance.version.major
            for instance in self._service.instances
            if instance.state in LIVE_STATES and instance.majors  # an instance without an app is ready too
        }
        weights_after_fallback: dict[int, int] = defaultdict(int)
        for major, weight in weights.items():
            live_candidates = (candidate for candidate in (major, *self._policy.fallback) if candidate in live_majors)
            weights_after_fallback[next(live_candidates, major)] += weight
        return weights_after_fallback


def _get_partition_draw(partition: int) -> int:
    """Return the middle of the partition's share of the draw range, so that the partitions follow the weights."""
    return (2 * partition + 1) * RANDOM_DRAW_RANGE // (2 * topology.PARTITION_COUNT)


def _restrict_weights(weights: Weights, majors: Collection[int]) -> Weights:
    return {major: weight for major, weight in weights.items() if major in majors}


class StoppedVersions:
    """Tracks the major versions that did not start although events were waiting for them.

    This distinguishes a stopped version from one that is scaled to zero, which starts when events arrive.
    """

    def __init__(self) -> None:
        self.majors: frozenset[int] = frozenset()
        """The stopped versions. A version stays here until it has an instance again."""
        self._waiting_since: dict[int, float] = {}

    def update(self, service: ServiceRecord, awaited_majors: Collection[int], now: float) -> None:
        """Mark versions as stopped if events have waited for them too long, and unmark those that have an instance.

        Args:
            service: The service in the latest snapshot.
            awaited_majors: The versions without instances for which events are queued.
            now: Monotonic time, in seconds.
        """
        self._waiting_since = {major: self._waiting_since.get(major, now) for major in awaited_majors}
        timed_out_majors = {
            major for major, since in self._waiting_since.items() if now - since >= ACTIVATION_TIMEOUT_SECONDS
        }
        self.majors |= timed_out_majors
        self.discard_running_versions(service)

    def discard_running_versions(self, service: ServiceRecord) -> None:
        self.majors -= majors_with_instances(service)


class EventSplitter:
    """Picks the version for each event that one instance receives from a subscription queue.

    Each event adds every version's weight to its credit, and goes to a version whose credit is positive. That keeps
    each version's count close to its exact share. The choice among those versions is random, so that a periodic pattern
    in the events cannot line up with it.

    The chosen version pays the sum of all weights. With weights 3 and 1, the first event raises the credits to (3, 1).
    If the second version gets it, they become (3, -3), and the next three events go to the first version.

    Args:
        queue: The subscription queue.
        major: This instance's version.
        random: Returns random numbers from 0 to 1.
    """

    def __init__(self, queue: str, major: int, random: Callable[[], float]) -> None:
        self._random = random
        self._queue = queue
        self._major = major
        self._weights: Weights = {}
        self._credits: dict[int, int] = {}
        self._sticky = ""

    def set_weights(self, weights: Weights, sticky: str) -> None:
        """Set the traffic weight of each major version, and the route policy's `sticky`."""
        self._sticky = sticky
        if weights != self._weights:
            self._weights = weights
            self._credits = dict.fromkeys(weights, 0)

    def pick(self, headers: Headers) -> str:
        """Return the version queue to forward the event to, or "" if this instance processes it."""
        weights = self._weights
        if len(weights) < 2:
            return ""
        if sticky_value := get_sticky_value(self._sticky, headers):
            major = WeightedPicker(weights).pick_by_hash(sticky_value)
        else:
            self._credits = {version: credit + weights[version] for version, credit in self._credits.items()}
            eligible_picker = WeightedPicker(
                {version: credit for version, credit in self._credits.items() if credit > 0}
            )
            major = eligible_picker.pick_by_draw(int(self._random() * (RANDOM_DRAW_RANGE - 1)))
            self._credits[major] -= sum(weights.values())
        return "" if major == self._major else topology.version_queue(self._queue, major)


def get_queue_consumers(queue: str, snapshot: Snapshot) -> Weights:
    """Return the major versions that consume a subscription queue, with their weights; empty for an unknown service."""
    parsed_name = topology.parse_subscription_queue(queue)
    if parsed_name is None or parsed_name.service not in snapshot.services:
        return {}
    service = snapshot.services[parsed_name.service]
    declarations = tuple(declaration for declaration in service.subscriptions if declaration.name == parsed_name.name)
    return EventRoutes(replace(service, subscriptions=declarations), snapshot.get_policy(service.name)).consumers(queue)


def format_event_activation(event_topic: str, partition: int) -> str:
    return f"{event_topic}/{partition}"


def parse_event_activation(name: str) -> tuple[str, int] | None:
    """Return the event topic and the partition, or None if this activation is not for an event."""
    match = re.fullmatch(r"([^/]{1,255})/([0-9]{1,3})", name)
    return None if match is None else (match[1], int(match[2]))


def select_absent_subscribers(snapshot: Snapshot) -> Snapshot:
    """Keep only the services in which a major version has subscriptions, but no instance."""
    services = {
        name: service
        for name, service in snapshot.services.items()
        if not {item.major for item in service.subscriptions} <= majors_with_instances(service)
    }
    return replace(snapshot, services=services)


def queues_to_activate(snapshot: Snapshot, event_topic: str, partition: int) -> Iterator[str]:
    """Yield the subscription queues that receive this event and whose consumer must be scaled up from zero."""
    for name, service in snapshot.services.items():
        declarations = [item for item in service.subscriptions if matches_binding_pattern(item.source, event_topic)]
        if not declarations or {item.major for item in declarations} <= majors_with_instances(service):
            continue
        receiving_queues = set()
        for declaration in declarations:
            if queues := declaration.queues(name):  # one queue, or one for each partition
                receiving_queues.add(queues[partition % len(queues)])
        routes = EventRoutes(service, snapshot.get_policy(name))
        yield from (queue for queue in receiving_queues if routes.absent_consumers(queue))


@lru_cache(maxsize=16384)
def matches_binding_pattern(pattern: str, event_topic: str) -> bool:
    """Return whether an event topic matches a binding pattern, by the rules of an AMQP topic exchange.

    Any service can supply a pattern, so the algorithm avoids backtracking, which a crafted pattern could exploit.
    """
    labels = event_topic.split(".")
    matched_label_counts = {0}  # the numbers of labels that the words so far can match
    for word in pattern.split("."):
        if word == "#":
            matched_label_counts = set(range(min(matched_label_counts), len(labels) + 1))
        else:
            matched_label_counts = {
                count + 1 for count in matched_label_counts if count < len(labels) and word in ("*", labels[count])
            }
        if not matched_label_counts:
            return False
    return len(labels) in matched_label_counts
