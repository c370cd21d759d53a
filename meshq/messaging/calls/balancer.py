"""Client-side load balancing: chooses the instance for a request-reply call.

The candidates narrow in four steps:

- Ready: the ready instances of the call's topic (a service's major version) in the registry snapshot.
- Allowed: the ready instances that the call's `Restriction` and the service's traffic split allow.
- Eligible: the allowed instances without the ejected ones, which fail far more often than the rest (outliers.py),
  and the stalled ones, which have stopped responding to their calls. With session affinity, only the session's
  instance is eligible.
- Available: the eligible instances that respond, and have room for another call from this caller.

A call that finds no available instance waits in its topic's queue, from which an instance *claims* it, or at the
caller. See backlog.py.
"""

import logging
import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec import Struct

from meshq.core.names import format_service, parse_topic, topic_name
from meshq.core.registry.capture import ZONE_LABEL, ServicePort
from meshq.core.registry.instances import Instance, InstanceState
from meshq.core.registry.route_policy import PreviewCondition, Subset
from meshq.core.selectors import Selector
from meshq.core.traffic.eligibility import HEAVIER, Eligibility, hash_key, pick_side, selects_one_side
from meshq.core.traffic.outliers import Health, get_expected_latency
from meshq.interfaces import Metrics
from meshq.messaging.discovery.directory import SnapshotSource

logger = logging.getLogger(__name__)

BACKOFF_SECONDS = 0.25
"""How long an instance gets no calls after it has rejected this caller's only call, or its queue was missing."""
OVERDUE_SECONDS = 0.5
"""An instance that has been silent for this long gets no further calls until it responds."""
SILENT_SECONDS = 3.0
"""After this long, a silent instance no longer holds its subset's share of the calls, although it is still registered."""
LOST_SECONDS = 20.0
"""After this long, an instance's silence is no longer explained by detecting a frozen broker node and leaving it."""
CONGESTION_DELAY_SECONDS = 0.05
"""A round trip that exceeds the fastest by this much has queued for the CPU of the broker or of a sidecar."""
CONGESTION_SECONDS = 1.0
"""How long one such round trip counts."""
FULL_SECONDS = 30.0
"""How long a sidecar counts as full after it has reported that, unless it reports otherwise."""
UNREACHABLE_SECONDS = 0.5
"""How long an instance's queue counts as missing after the broker has returned a message. Pings keep renewing this."""
STALLED_SECONDS = 30.0
"""An instance is stalled once it has responded to none of this caller's calls for this long. Its app may hang."""
STALLED_ABANDONED_CALLS = 5
"""It is also stalled once clients have abandoned this many of its calls in a row. It then gets one call at a time."""
RESPONSIVE_WAIT_SECONDS = 1.0
"""Once a call has waited this long, the responsive instances have no room, and a stalled one may take it."""
EXPIRED_LEASE_STATES = frozenset({InstanceState.SUSPECT, InstanceState.DOWN})


class Restriction(NamedTuple):
    """What limits the instances that may take a call."""

    selector: Selector | None = None
    """The versions that the call is addressed to."""
    draw: int = 0
    """A number that selects one of the two subsets (*sides*) of a traffic split."""
    preview: PreviewCondition | None = None
    """The condition of a subset that the call has met, which overrides the draw."""
    session: bytes = b""
    """The key for session affinity; empty without affinity."""
    is_own_session: bool = False
    """Whether the session is this calling instance, so that no other caller has to agree on its target."""
    port: ServicePort | None = None
    """The Kubernetes Service port to which the call was addressed, if the sidecar has captured it from there."""
    may_pass_through: bool = False
    """Whether a captured call may leave the mesh and go to that Service. Otherwise it *fails closed*."""
    may_start: Callable[[], bool] | None = None
    """See `CaptureOptions.may_start`."""

    def excludes_all(self) -> bool:
        return self.may_start is not None and not self.may_start()


UNRESTRICTED = Restriction()


class _AllowedKey(Struct, frozen=True, kw_only=True):
    """Identifies the calls that the same instances may take."""

    topic: str
    selector: Selector | None
    side: int
    preview: PreviewCondition | None
    port: ServicePort | None
    may_pass_through: bool


class _SessionKey(Struct, frozen=True, kw_only=True):
    """Identifies the calls of this caller's own session to a service that must reach the same instance."""

    topic: str
    selector: Selector | None
    sticky_side: int | None
    """The side of the traffic split, if a `sticky` value can select another one for each call."""
    preview: PreviewCondition | None
    kubernetes_service: str


@dataclass(slots=True, eq=False)
class Target:
    """What one caller knows about one instance."""

    service: str
    inbox: int
    """The random number by which callers address the instance's sidecar."""
    version: str = ""
    capacity: int = 1
    """How many calls the instance runs concurrently, for all callers together, according to the registry."""
    window: int = 1
    """How many of this caller's calls the instance is expected to accept.

    Other callers use the instance too, and only it knows its limit. So the window grows by one with each reply that
    ends a full window, and shrinks when a call is rejected, as in TCP slow start (RFC 5681, section 3.1).
    """
    held_call_count: int = 0
    """The number of this caller's calls that await the instance's response."""
    open_stream_count: int = 0
    """The number of responses that it is still streaming to this caller. They are load, but occupy no slot."""
    replied_at: float = -math.inf
    abandoned_call_count: int = 0
    """How many clients have disconnected since `replied_at`, after waiting longer than a successful call takes."""
    backoff_until: float = 0.0
    owes_response_since: float = math.inf
    """The monotonic time of the oldest message to which the instance has not responded; infinity if there is none."""
    instance: Instance | None = None
    """None if the instance is missing from the snapshot."""
    health: Health = field(default_factory=Health)
    unreachable_until: float = 0.0
    full_until: float = 0.0
    min_round_trip_seconds: float = math.inf
    """The fastest response so far. It includes the network's latency, which is not congestion."""
    congested_until: float = 0.0
    """Until then, calls go to the instance only for its offers, so that they wait here and not in transit."""
    has_overflow: bool = False
    """Whether calls wait at this caller for room at the instance. A new call must not overtake them."""

    def is_reachable(self, now: float) -> bool:
        return now >= self.unreachable_until and not self.is_silent(now)

    def is_available(self, now: float) -> bool:
        is_responsive = now - self.owes_response_since <= OVERDUE_SECONDS
        return (
            self.held_call_count < self.window
            and now >= self.backoff_until
            and is_responsive
            and now >= self.congested_until
            and not self.has_overflow
        )

    @property
    def owes_response(self) -> bool:
        return self.owes_response_since < math.inf

    def is_overdue(self, now: float) -> bool:
        return now - self.owes_response_since > OVERDUE_SECONDS

    def is_silent(self, now: float) -> bool:
        return now - self.owes_response_since >= SILENT_SECONDS

    def is_lost(self, now: float) -> bool:
        return now - self.owes_response_since >= LOST_SECONDS

    def has_left_broker(self, now: float) -> bool:
        """Return whether its queue is missing, and it has been silent for longer than a reconnection takes."""
        return now < self.unreachable_until and self.is_silent(now)

    @property
    def is_down(self) -> bool:
        """Whether its registration has expired. If it has merely lost the registry, it still claims queued calls."""
        return self.instance is not None and self.instance.state is InstanceState.DOWN

    @property
    def id(self) -> str:
        return "" if self.instance is None else self.instance.id

    def on_sent(self, now: float) -> None:
        self.owes_response_since = min(self.owes_response_since, now)

    def on_probe_response(self, seconds: float, now: float) -> None:
        """Record how long the instance's sidecar has taken to respond to a probe, which does not involve its app."""
        if seconds > self.min_round_trip_seconds + CONGESTION_DELAY_SECONDS:
            self.congested_until = now + CONGESTION_SECONDS

    def record_round_trip(self, seconds: float) -> None:
        self.min_round_trip_seconds = min(self.min_round_trip_seconds, seconds)

    def on_heard(self) -> None:
        self.owes_response_since = math.inf

    def on_pong(self, now: float, *, is_full: bool) -> None:
        self.full_until = now + FULL_SECONDS if is_full else 0.0

    def on_reply(self, seconds: float, now: float) -> None:
        """Record a reply. Its call still counts in `held_call_count`, as it does in `on_rejected`."""
        self.owes_response_since = math.inf
        self.replied_at = now
        self.abandoned_call_count = 0
        self.record_round_trip(seconds)
        if self.held_call_count >= self.window:
            self.window += 1

    def on_rejected(self, now: float) -> None:
        self.window = max(1, self.held_call_count - 1)
        if self.held_call_count == 1:
            self.backoff_until = now + BACKOFF_SECONDS


class Assignment(NamedTuple):
    """What assigns calls to the sides of a traffic split, and sessions to instances."""

    split: tuple[Subset, ...]
    session_targets: list[Target]


class Balancer:
    """Tracks the instances that this caller uses."""

    def __init__(self, snapshots: SnapshotSource, metrics: Metrics, get_own_zone: Callable[[], str]) -> None:
        self._get_own_zone = get_own_zone
        self._metrics = metrics
        self._snapshots = snapshots
        self._snapshot = snapshots.snapshot
        self._targets: dict[tuple[str, int], Target] = {}
        self._ready_by_topic: dict[str, list[Target]] = {}
        """Cached for `_snapshot`."""
        self._allowed: dict[_AllowedKey, list[Target]] = {}
        """The ready instances that may take a call. Cached until `refresh`."""
        self._ejected: dict[Target, list[Target]] = {}
        """The ejected instances, each with the siblings among which it is an outlier."""
        self._stalled: set[Target] = set()
        self._own_sessions: dict[str, dict[_SessionKey, str]] = {}
        """By service, the IDs of the instances that have this caller's own session."""

    def select(self, topic: str, restriction: Restriction, now: float) -> Target | None:
        """Choose the available instance with the lowest load, and among equals a random one.

        The loads are this caller's own and always current, so callers do not converge on one instance. If the call's
        Service prefers the caller's zone, an instance there with a free slot comes before all others.
        """
        is_restricted = restriction is not UNRESTRICTED or self._ejected or self._stalled
        targets = self.list_eligible(topic, restriction, now) if is_restricted else self._list_ready(topic)
        if restriction.port is not None and restriction.port.prefers_same_zone:
            targets = self._list_free_in_own_zone(targets, now) or targets
        least_loaded: list[Target] = []
        lowest_load = math.inf
        for target in targets:
            load = (target.held_call_count + target.open_stream_count) / target.capacity
            if load <= lowest_load and target.is_available(now):
                if load < lowest_load:
                    lowest_load = load
                    least_loaded.clear()
                least_loaded.append(target)
        if len(least_loaded) < 2:
            return least_loaded[0] if least_loaded else None
        return random.choice(least_loaded)

    def _list_free_in_own_zone(self, targets: list[Target], now: float) -> list[Target]:
        zone = self._get_own_zone()
        nearby = [each for each in targets if each.instance and each.instance.metadata.get(ZONE_LABEL) == zone]
        return [target for target in nearby if target.held_call_count < target.capacity and target.is_available(now)]

    def list_eligible(
        self, topic: str, restriction: Restriction, now: float, waited_seconds: float = 0.0
    ) -> list[Target]:
        """Return the ready instances that may take a call now. A session stays even with an ejected instance."""
        allowed = self._list_allowed(topic, restriction, now)
        if restriction.excludes_all():
            return []
        if not restriction.session and (self._ejected or self._stalled):
            allowed = self._exclude_outliers(allowed, now, waited_seconds)
        allowed = self._exclude_absent(allowed, restriction, now)
        if not restriction.session or not allowed:
            return allowed
        if restriction.is_own_session:
            return [self._assign_own_session(topic, restriction, allowed)]
        return [_hash_session(restriction.session, allowed)]

    def _exclude_absent(self, allowed: list[Target], restriction: Restriction, now: float) -> list[Target]:
        """Leave out the instances that the snapshot wrongly lists as ready, if the call would wait for them."""
        if restriction is UNRESTRICTED:  # the queue leads to any other instance
            return allowed
        # A stale snapshot still lists stopped instances, and no snapshot shows that an instance has lost the broker.
        if self._snapshot.stale or restriction.may_pass_through:
            return [target for target in allowed if not target.is_silent(now)]
        if restriction.session:  # an instance that could not deregister stays listed until its lease expires
            return [target for target in allowed if not target.has_left_broker(now)]
        return allowed

    def _exclude_outliers(self, allowed: list[Target], now: float, waited_seconds: float) -> list[Target]:
        """Leave out the ejected and the stalled instances, as long as there is a better one to wait for."""
        healthy = [target for target in allowed if target not in self._ejected]
        if not self._snapshot.stale:  # otherwise a lost instance may have a replacement, which claims queued calls
            healthy = [target for target in healthy if not target.is_lost(now)]
        if not healthy:
            return allowed
        eligible = [target for target in allowed if target not in self._ejected or _is_probe_due(target, now)]
        if waited_seconds >= RESPONSIVE_WAIT_SECONDS or self._stalled.issuperset(healthy):
            return eligible
        return [target for target in eligible if target not in self._stalled]

    def _assign_own_session(self, topic: str, restriction: Restriction, allowed: list[Target]) -> Target:
        """Keep this caller on its instance for as long as that is in `allowed`, as kube-proxy does."""
        service = _get_service(topic)
        key = _SessionKey(
            topic=topic,
            selector=restriction.selector,
            sticky_side=self.get_side(topic, restriction) if self._snapshot.get_policy(service).sticky else None,
            preview=restriction.preview,
            kubernetes_service="" if restriction.port is None else restriction.port.name,
        )
        instance_ids = self._own_sessions.setdefault(service, {})
        current_id = instance_ids.get(key)
        for target in allowed:
            if target.id == current_id:
                return target
        # The session may have state at an instance that it has reached through another address.
        in_use = [target for target in allowed if target.id in instance_ids.values()]
        target = _hash_session(restriction.session, in_use or allowed)
        instance_ids[key] = target.id
        return target

    def get_side(self, topic: str, restriction: Restriction) -> int:
        """Return the call's side by its draw. A selector overrides the traffic split, so its side is fixed."""
        if restriction is UNRESTRICTED or restriction.selector is not None:
            return HEAVIER
        return pick_side(self._snapshots.snapshot.get_policy(_get_service(topic)).split, restriction.draw)

    def find_session_target(self, topic: str, restriction: Restriction, now: float) -> Target | None:
        eligible = self.list_eligible(topic, restriction, now) if restriction.session else []
        return eligible[0] if eligible else None

    def get_assignment(self, topic: str, restriction: Restriction, now: float) -> Assignment | None:
        """Return a value that changes whenever the result of `get_side` or `find_session_target` may change."""
        if restriction is UNRESTRICTED:
            return None
        has_session_target = restriction.session and not restriction.excludes_all()
        allowed = self._list_allowed(topic, restriction, now) if has_session_target else []
        split = self._snapshots.snapshot.get_policy(_get_service(topic)).split
        return Assignment(split, self._exclude_absent(allowed, restriction, now))

    def may_share_queue(self, topic: str, restriction: Restriction, eligible: list[Target], now: float) -> bool:
        """Return whether a call can wait in its topic's queue, because every ready instance is `eligible` for it."""
        if self._snapshot.stale and all(target.is_silent(now) for target in eligible):
            return True  # only the queue leads to instances that have started since
        overrides_weights = restriction.selector is not None or restriction.preview is not None
        if overrides_weights and self._snapshot.get_policy(_get_service(topic)).split:
            return False  # a subset with weight 0 does not consume the queue
        return len(eligible) == len(self._list_ready(topic))

    def may_claim(
        self, target: Target, topic: str, restriction: Restriction, now: float, waited_seconds: float
    ) -> bool:
        """Return whether an instance may take a call from the queue. The snapshot may not show yet that it is ready."""
        if restriction is UNRESTRICTED and not self._ejected and not self._stalled:
            return True
        if restriction.excludes_all():
            return False
        if restriction.session and (owner := self.find_session_target(topic, restriction, now)):
            return target is owner
        # The instance is not in the snapshot, so a captured call's Service may not select its pod. Such a call takes
        # that risk only if the snapshot is stale and the call cannot pass through.
        if target.instance is None:
            return restriction.port is None or (self._snapshot.stale and not restriction.may_pass_through)
        if target in self._list_ready(topic):
            return target in self.list_eligible(topic, restriction, now, waited_seconds)
        # The snapshot lists the instance, but not as ready.
        eligibility = self._build_eligibility(topic, restriction, now)
        side = pick_side(eligibility.split, restriction.draw)
        serving = [target.instance]
        if target.instance.state is InstanceState.PAUSED:  # its pause has ended, and probably its siblings' too
            service, major = parse_topic(topic)
            instances = self._snapshot.get_instances(service)
            serving += [each for each in instances if each.state is InstanceState.PAUSED and major in each.majors]
        claimants = [
            self.get(topic, instance.inbox)
            for instance in serving
            if instance.inbox and eligibility.may_take(instance, restriction.selector, side, restriction.preview)
        ]
        allowed = self._list_allowed(topic, restriction, now)
        return target in self._exclude_outliers([*claimants, *allowed], now, waited_seconds)

    def _list_allowed(self, topic: str, restriction: Restriction, now: float) -> list[Target]:
        ready = self._list_ready(topic)
        # A call that has waited since before a split has no draw, and so belongs to the heavier side.
        if restriction is UNRESTRICTED and not self._snapshot.get_policy(_get_service(topic)).split:
            return ready
        selector = restriction.selector
        side = self.get_side(topic, restriction)
        key = _AllowedKey(
            topic=topic,
            selector=selector,
            side=side,
            preview=restriction.preview,
            port=restriction.port,
            may_pass_through=restriction.may_pass_through,
        )
        allowed = self._allowed.get(key)
        if allowed is None:
            eligibility = self._build_eligibility(topic, restriction, now)
            allowed = [
                target
                for target in ready
                if target.instance and eligibility.may_take(target.instance, selector, side, restriction.preview)
            ]
            self._allowed[key] = allowed
        return allowed

    def _build_eligibility(self, topic: str, restriction: Restriction, now: float) -> Eligibility:
        responsive = [each for each in self._list_ready(topic) if not each.is_silent(now)]
        split = self._snapshot.get_policy(_get_service(topic)).split
        instances = [target.instance for target in responsive if target.instance is not None]
        port = None if restriction.port is None else self._snapshot.get_latest(restriction.port)
        if split and port is not None:
            service, major = parse_topic(topic)
            registered = [each for each in self._snapshot.get_instances(service) if major in each.majors]
            if selects_one_side(port, split, registered):
                split = ()
        return Eligibility(split, instances, port, may_pass_through=restriction.may_pass_through)

    def refresh(self, stalled: set[Target]) -> None:
        """Take into account which instances are stalled, have fallen silent, or respond again."""
        self._stalled = stalled
        self._allowed.clear()

    # --- outlier detection --------------------------------------------------------------------------------------------

    def record_response(
        self,
        target: Target,
        topic: str,
        restriction: Restriction,
        *,
        status: int,
        sent_at: float,
        seconds: float,
        now: float,
    ) -> None:
        """Record a response whose body has ended. Its headers arrived `seconds` after `sent_at` (monotonic)."""
        health = target.health
        if status < 500 and target in self._ejected:
            if sent_at < health.ejected_until:
                return  # a slow call that started before the failures is no probe
            del self._ejected[target]
            health.recover(status)
        health.record_response(status, sent_at, seconds, now)
        if status >= 400:
            self._update_ejections(target, topic, restriction, now, is_failure=status >= 500)

    def record_failure(self, target: Target, topic: str, restriction: Restriction, sent_at: float, now: float) -> None:
        """Record a call to which the instance has not responded."""
        target.health.failures.record(is_bad=True, sent_at=sent_at, now=now)
        self._update_ejections(target, topic, restriction, now, is_failure=True)

    def get_expected_latency(self, target: Target, topic: str, restriction: Restriction, now: float) -> float:
        """Return the seconds that a successful call takes at the instance and its siblings."""
        group = {target, *self._list_allowed(topic, restriction, now)}
        return get_expected_latency(each.health for each in group)

    def _list_comparable(self, target: Target, topic: str, restriction: Restriction, now: float) -> list[Target]:
        """Return the instance and its siblings, or nothing if outlier detection does not apply to the call."""
        if restriction.session or not self._snapshot.get_policy(target.service).outlier_detection:
            return []
        group = self._list_allowed(topic, restriction, now)
        if target in group:
            return group
        has_expired_lease = target.instance is not None and target.instance.state in EXPIRED_LEASE_STATES
        return [*group, target] if has_expired_lease else []

    def _update_ejections(
        self, target: Target, topic: str, restriction: Restriction, now: float, *, is_failure: bool
    ) -> None:
        """Eject or readmit instances after a failure or a 4xx response at `target`."""
        health = target.health
        # An ejected instance is readmitted if its siblings now fail too, because it was merely the first.
        self._ejected = {each: group for each, group in self._ejected.items() if _should_eject(each, group, now)}
        is_ejected = target in self._ejected
        if is_ejected and now < health.ejected_until:
            return
        group = self._list_comparable(target, topic, restriction, now)
        if _should_eject(target, group, now):
            self._ejected[target] = group
            self._metrics.count("instance_ejected")
            ejection_seconds = health.eject(now, is_failure=is_failure, was_probe=is_ejected)
            logger.warning(
                "ejecting instance %s of %s for %g s: %.0f%% of its recent calls failed, far more than at its siblings",
                target.id,
                format_service(target.service),
                ejection_seconds,
                100 * max(health.failures.rate, health.errors.rate),
            )

    def is_ejected(self, target: Target) -> bool:
        return target in self._ejected

    def list_ejected(self) -> tuple[str, ...]:
        """Return the ejected instances as `<service>/<instance ID>`, for load reports."""
        self._adopt_latest_snapshot()
        return tuple([f"{target.service}/{target.id}" for target in self._ejected if not target.is_down])

    # --- instances ----------------------------------------------------------------------------------------------------

    def get(self, topic: str, inbox: int) -> Target:
        """Return the instance that has claimed a call. It may be missing from the snapshot."""
        self._list_ready(topic)  # creates the targets of the topic
        service = _get_service(topic)
        return self._targets.get((service, inbox)) or Target(service, inbox)

    def find(self, service: str, inbox: int) -> Target | None:
        return self._targets.get((service, inbox))

    def is_silent(self, instance: Instance, now: float) -> bool:
        """Return whether an instance has stopped responding to this caller."""
        target = self.find(instance.service, instance.inbox)
        return target is not None and target.is_silent(now)

    def is_full(self, port: ServicePort, now: float, *, needs_all: bool) -> bool:
        """Return whether the sidecar of any of a Service's Ready pods is full, or with `needs_all`, that of each."""
        has_full_pod = False
        for instance in self._snapshots.snapshot.get_instances(port.service):
            if instance.state is not InstanceState.READY or instance.id not in port.ready:
                continue
            target = self.find(port.service, instance.inbox)
            if target is not None and now < target.full_until:
                has_full_pod = True
            elif needs_all:
                return False
        return has_full_pod

    def list_pods(self, port: ServicePort) -> list[Target]:
        """Return the instances of a Service's Ready pods, whatever their version and their own state."""
        snapshot = self._snapshots.snapshot
        ready = snapshot.get_latest(port).ready
        return [
            self.get(topic_name(port.service, instance.version.major), instance.inbox)
            for instance in snapshot.get_instances(port.service)
            if instance.id in ready and instance.inbox and instance.state is not InstanceState.DOWN
        ]

    def list_owing_response(self) -> list[Target]:
        """Return the instances that owe this caller a response."""
        self._adopt_latest_snapshot()
        return [target for target in self._targets.values() if target.owes_response and not target.is_down]

    def _list_ready(self, topic: str) -> list[Target]:
        """Return a topic's ready instances. The first call for each snapshot creates or updates their targets."""
        self._adopt_latest_snapshot()
        targets = self._ready_by_topic.get(topic)
        if targets is not None:
            return targets
        name, major = parse_topic(topic)
        service = self._snapshot.services.get(name)
        if service is None:
            return []  # not cached, because callers can use arbitrary names

        targets = []
        for instance in service.get_instances(major):
            if not instance.inbox:  # it receives no calls
                continue
            capacity = max(1, instance.load.capacity)
            new_target = Target(name, instance.inbox, str(instance.version), capacity=capacity, window=capacity)
            target = self._targets.setdefault((name, instance.inbox), new_target)
            target.instance = instance
            if instance.state is InstanceState.READY:
                target.capacity = capacity
                target.window = max(target.window, capacity)
                targets.append(target)
        self._ready_by_topic[topic] = targets
        return targets

    def _adopt_latest_snapshot(self) -> None:
        """If the snapshot has changed, clear the caches and forget the instances that it no longer lists."""
        snapshot = self._snapshots.snapshot
        if snapshot is not self._snapshot:
            self._snapshot = snapshot
            self._ready_by_topic = {}
            self._allowed = {}
            services = [snapshot.services.get(name) for name in {name for name, _ in self._targets}]
            instances = [instance for service in services if service for instance in service.instances]
            listed = {(each.service, each.inbox): each for each in instances}
            self._targets = {key: target for key, target in self._targets.items() if key in listed}
            for key, target in self._targets.items():
                if target.is_down and listed[key].state is not InstanceState.DOWN:
                    target.on_heard()  # it got no pings while it was down
                target.instance = listed[key]
            self._ejected = {
                target: group
                for target, group in self._ejected.items()
                if self.find(target.service, target.inbox) and snapshot.get_policy(target.service).outlier_detection
            }
            self._own_sessions = {name: ids for name, ids in self._own_sessions.items() if name in snapshot.services}


def _get_service(topic: str) -> str:
    """Return the service of a topic: `orders.v2` gives `orders`."""
    return topic.partition(".")[0]


def _hash_session(session: bytes, targets: list[Target]) -> Target:
    """Rendezvous hashing (Thaler and Ravishankar 1998): a new instance takes only its share of the sessions."""
    return max(targets, key=lambda target: hash_key(session + target.id.encode()))


def _is_probe_due(target: Target, now: float) -> bool:
    """Once its time is up, an ejected instance gets one call at a time, as a probe."""
    return now >= target.health.next_probe_at and not target.held_call_count


def _should_eject(target: Target, group: list[Target], now: float) -> bool:
    siblings = [other.health for other in group if other is not target and not other.is_lost(now)]
    return target.health.is_outlier(siblings, now)
