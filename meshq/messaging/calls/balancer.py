"""Selects the instance to which a call is sent directly."""

import math
import random
from dataclasses import dataclass

from meshq.core.names import parse_topic
from meshq.core.registry.instances import InstanceState
from meshq.messaging.sender import SnapshotSource

BACKOFF_SECONDS = 0.25
"""How long an instance gets no calls after it has rejected this caller's only call, or its queue was missing."""
OVERDUE_SECONDS = 0.5
"""An instance that has been silent for this long gets no further calls until it responds."""


@dataclass(slots=True, eq=False)
class Target:
    """What one caller knows about one instance."""

    service: str
    inbox: int
    version: str = ""
    capacity: int = 1
    window: int = 1
    """How many of this caller's calls the instance is expected to accept.

    Other callers use the instance too, and only it knows its limit. So the window grows by one with each reply that
    ends a full window, and shrinks when a call is rejected, as in TCP slow start (RFC 5681, section 3.1).
    """
    call_count: int = 0
    backoff_until: float = 0.0
    awaited_since: float = math.inf
    """The monotonic time of the oldest message to which the instance has not responded."""

    def is_available(self, now: float) -> bool:
        is_responsive = now - self.awaited_since <= OVERDUE_SECONDS
        return self.call_count < self.window and now >= self.backoff_until and is_responsive

    def on_sent(self, now: float) -> None:
        self.awaited_since = min(self.awaited_since, now)

    def on_heard(self) -> None:
        self.awaited_since = math.inf

    def on_reply(self) -> None:
        """Record a reply. Its call still counts in `call_count`, as it does in `on_rejected`."""
        self.awaited_since = math.inf
        self.window += self.call_count >= self.window

    def on_rejected(self, now: float) -> None:
        self.window = max(1, self.call_count - 1)
        if self.call_count == 1:
            self.backoff_until = now + BACKOFF_SECONDS


class Balancer:
    """Tracks the instances that this caller uses."""

    def __init__(self, snapshots: SnapshotSource) -> None:
        self._snapshots = snapshots
        self._snapshot = snapshots.snapshot
        self._targets: dict[tuple[str, int], Target] = {}
        self._ready_by_topic: dict[str, list[Target]] = {}
        """Cached for `_snapshot`."""

    def select(self, topic: str, now: float, preferred: Target | None) -> Target | None:
        """Choose the less loaded of two random instances (Mitzenmacher, "The Power of Two Choices", 2001).

        Instances with free slots come first, and among those `preferred`.
        """
        available = [target for target in self._list_ready(topic) if target.is_available(now)]
        if len(available) < 2:
            return available[0] if available else None
        idle = [target for target in available if target.call_count < target.capacity]
        if preferred in idle or len(idle) == 1:
            return preferred if preferred in idle else idle[0]
        first, second = random.sample(idle or available, 2)
        return first if first.call_count * second.capacity <= second.call_count * first.capacity else second

    def get(self, topic: str, inbox: int) -> Target:
        """Return the instance that has claimed a call. It may be missing from the snapshot."""
        self._list_ready(topic)
        service = topic.partition(".")[0]
        return self._targets.get((service, inbox)) or Target(service, inbox)

    def find(self, service: str, inbox: int) -> Target | None:
        return self._targets.get((service, inbox))

    def list_awaited(self) -> list[Target]:
        self._forget_stopped_instances()
        return [target for target in self._targets.values() if target.awaited_since < math.inf]

    def _list_ready(self, topic: str) -> list[Target]:
        self._forget_stopped_instances()
        targets = self._ready_by_topic.get(topic)
        if targets is None:
            name, major = parse_topic(topic)
            service, targets = self._snapshot.services.get(name), []
            for instance in () if service is None else service.get_instances(major):
                capacity = max(1, instance.load.capacity)
                new_target = Target(name, instance.inbox, str(instance.version), capacity, capacity)
                target = self._targets.setdefault((name, instance.inbox), new_target) if instance.inbox else None
                if target is not None and instance.state is InstanceState.READY:
                    target.capacity, target.window = capacity, max(target.window, capacity)
                    targets.append(target)
            if service is not None:
                self._ready_by_topic[topic] = targets
        return targets

    def _forget_stopped_instances(self) -> None:
        snapshot = self._snapshots.snapshot
        if snapshot is not self._snapshot:
            self._snapshot, self._ready_by_topic = snapshot, {}
            services = [snapshot.services.get(name) for name in {name for name, _ in self._targets}]
            instances = [instance for service in services if service for instance in service.instances]
            listed = {(each.service, each.inbox) for each in instances if each.state is not InstanceState.DOWN}
            self._targets = {key: target for key, target in self._targets.items() if key in listed}
