"""Instances with their states, and the picture of the mesh that routing reads.

A picture is immutable. The registry adapters make a new one after each change, and every reader keeps the latest. A
picture is small (hundreds of services, thousands of instances), so it is always replaced as a whole.

If an instance's lease runs out, it is `suspect`, and later given up: `down`. If many leases run out at once, the fault
is probably in the registry or the network, not in the instances. Suspects still get calls as a last choice, and their
messages wait in queues. So keeping them costs little, but giving up a healthy mesh would cost everything. The figures
are those of Eureka's self-preservation.

One function decides whether an instance takes messages, and its state. Every reason against it is a field of
`ReadinessInputs`: the app's health, its own pause, an operator's pause, draining, services that it waits for, another
process with its id."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from functools import cached_property
from types import MappingProxyType
from typing import NamedTuple

from meshq.core.names import Version
from meshq.core.registry.route_policy import Policy
from meshq.core.subscriptions.model import SubscriptionDeclaration

LEASE_TTL_MS = 15_000
"""After this time without a renewal an instance is `suspect`, after twice the time `down`."""
HEARTBEAT_INTERVAL_SECONDS = 5.0
"""Seconds between renewals, with 10 % jitter. Two renewals may be lost before the lease runs out."""
DOWN_RETENTION_MS = 600_000
"""An instance that is down is deleted after this time."""
PAUSE_RETENTION_MS = 30 * 24 * 3_600_000
"""How long an operator's pause is kept for an instance that left. Most ids never come back."""


ADMIN_ENDPOINT = "meshq-admin"
"""The name of the endpoint for the sidecar's admin port, which Prometheus and `meshq trace` use."""


class InstanceState(Enum):
    STARTING = "starting"  # its app has not answered a probe yet
    READY = "ready"
    UNHEALTHY = "unhealthy"  # its app fails the probe
    PAUSED = "paused"
    DRAINING = "draining"
    SUSPECT = "suspect"  # its lease ran out: still used, as the last choice
    DOWN = "down"


LIVE_STATES = frozenset({InstanceState.READY, InstanceState.SUSPECT})
"""States of instances that routing counts on."""


class InstanceLoad(NamedTuple):
    """Every renewal reports this."""

    in_flight: int = 0
    capacity: int = 0


class Pause(NamedTuple):
    """An instance gets no messages for a while. Its lease goes on."""

    reason: str = ""
    until_ms: int | None = None
    """By the registry's clock; None: until resumed."""

    def is_active(self, now_ms: int) -> bool:
        return self.until_ms is None or now_ms < self.until_ms


class OperatorCommands(NamedTuple):
    """An operator's orders to an instance, which the instance cannot revoke."""

    pause: Pause | None = None
    """The pause stays when another process registers with the same id."""
    drain: bool = False
    """Only for the process that is registered now."""


@dataclass(frozen=True, slots=True)
class Instance:
    """One registered instance. Times are Unix milliseconds of the registry's own clock."""

    service: str
    id: str
    version: Version
    majors: tuple[int, ...]
    """The served majors; () for an app that only calls out."""
    state: InstanceState
    """The instance's own state; in a picture the `visible_state`."""
    address: str = ""
    """The sidecar's address, for people. meshq never connects to it."""
    metadata: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    load: InstanceLoad = InstanceLoad()  # noqa: RUF009 - a NamedTuple: immutable
    last_seen_ms: int = 0
    generation: int = 0
    endpoints: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    """Protocol -> `host:port` or a URL of the app itself, for DNS and for people."""
    ttl_ms: int = 0
    """The duration of its lease; 0: the registry's default."""
    pause: Pause | None = None
    """The instance's own pause."""
    commands: OperatorCommands = OperatorCommands()  # noqa: RUF009
    workload: str = ""
    """The Deployment (or the like) of this instance; "": unknown. Majors of one workload replace each other."""


class CurrentVersionRecord(NamedTuple):
    """The registry's record of a service's current major (core/registry/current_version.py)."""

    revision: int
    """Grows with each change. The later of two records wins; of two changes to the same record, the first wins."""
    major: int
    workload: str = ""
    scaled_to_zero: bool = False
    """The major was scaled to zero, and has not ended."""
    pinned: bool = False
    """An operator chose the major. The record holds while the route policy has this `current`."""


@dataclass(frozen=True, slots=True)
class ServiceRecord:
    """One service with all majors that ever had a topic."""

    name: str
    majors: Mapping[int, Version]
    """Major -> the lowest version that was ready when the major last had ready instances, else the first registered
    one. Selectors are compared with this version while the major has no instance."""
    instances: tuple[Instance, ...] = ()
    current: CurrentVersionRecord | None = None
    """None: there was no call without a version."""
    subscriptions: tuple[SubscriptionDeclaration, ...] = ()
    """The subscriptions that each major version declares, also while it has no instance."""

    def get_instances(self, major: int) -> list[Instance]:
        return [i for i in self.instances if major in i.majors]

    def first_ready_id(self, major: int | None = None) -> str:
        """The lowest id of a ready instance, or "". That instance does the work that only one of them should do."""
        candidates = self.instances if major is None else self.get_instances(major)
        return min((i.id for i in candidates if i.state is InstanceState.READY), default="")


class HeartbeatAck(NamedTuple):
    """The registry's answer to a renewal."""

    now_ms: int
    revision: int
    """The picture's revision. A watcher with another revision is behind."""


@dataclass(frozen=True)
class Snapshot:
    """The picture of the mesh at one moment. `revision` grows with every visible change; a renewal is not a visible
    change."""

    revision: int
    services: Mapping[str, ServiceRecord]
    stale: bool = False
    """The registry did not answer, so this picture may be old."""
    policies: Mapping[str, Policy] = field(default_factory=lambda: MappingProxyType({}))
    """Service -> its policy, if it has one."""
    policy_updated_ms: Mapping[str, int] = field(default_factory=lambda: MappingProxyType({}))
    """Service -> when its policy was set or removed, by the registry's clock. The later of two policies holds, even
    if the registry lost it."""
    epoch: str = ""
    """Identifies the registry's data. The epoch changes after a loss; the part before the hyphen changes only if all
    data were lost."""
    self_preservation: bool = False
    """So many leases ran out at once that the registry is probably to blame: their instances stay `suspect`."""

    @cached_property
    def instance_count(self) -> int:
        return sum(len(s.instances) for s in self.services.values())

    def get_policy(self, service: str) -> Policy:
        """An empty policy if the service has none."""
        return self.policies.get(service) or Policy(service)


EMPTY_SNAPSHOT = Snapshot(-1, MappingProxyType({}))
"""The picture before the registry's first answer. An empty mesh has revision 0."""


def visible_state(
    reported: InstanceState,
    pause: Pause | None,
    commands: OperatorCommands,
    now_ms: int,
    *,
    expired: bool,
    evicted: bool,
) -> InstanceState:
    """The visible state of an instance whose own state is `told`. `expired`: its lease ran out; `evicted`: it was given
    up. Only a ready instance becomes suspect, because suspects still get messages."""
    if evicted:
        return InstanceState.DOWN
    if reported is InstanceState.DRAINING:
        return reported
    if any(candidate is not None and candidate.is_active(now_ms) for candidate in (pause, commands.pause)):
        return InstanceState.PAUSED
    return InstanceState.SUSPECT if expired and reported is InstanceState.READY else reported


def lowest_ready_version(instances: Iterable[Instance], major: int) -> Version | None:
    ready = [i.version for i in instances if major in i.majors and i.state is InstanceState.READY]
    return min(ready, key=Version.sort_key, default=None)


SELF_PRESERVATION_FRACTION = 0.15
"""If more than this fraction of all leases have run out, no instance is given up."""
SELF_PRESERVATION_COUNT = 3
"""This many leases may run out in any mesh."""
EVICTION_GRACE_MS = 2 * LEASE_TTL_MS
"""How long no instance is given up after the registry restarted, or after an expired lease was renewed: both show
that the registry or the network was at fault, and all instances need time to renew."""
GRACE_SPACING_FACTOR = 4
"""Two such quiet times begin at least this many times EVICTION_GRACE_MS apart, so that one flapping instance cannot
block all evictions."""
MAX_SELF_PRESERVATION_MS = DOWN_RETENTION_MS
"""After this silence an instance is given up in any case. A quiet time after a return does not count."""
MAX_EVICTED_FRACTION_PER_SECOND = 0.15
"""The largest fraction of all leases that is given up within one second, but at least one lease."""
SECOND_MS = 1000


def should_self_preserve(leases: int, expired: int) -> bool:
    """Whether too many leases have run out to give up any. `leases` includes the `expired` ones."""
    return expired > SELF_PRESERVATION_COUNT and expired > SELF_PRESERVATION_FRACTION * leases


def eviction_limit(leases: int) -> int:
    """How many instances may be given up within one second."""
    return max(1, int(MAX_EVICTED_FRACTION_PER_SECOND * leases))


def eviction_time_ms(
    last_seen_ms: int, deadline_ms: int, ttl_ms: int, *, self_preservation: bool, grace_until_ms: int = 0
) -> int:
    """When to give up an instance whose lease runs out at `deadline_ms`. `self_preservation`: the guard holds. `grace_until_ms`: the end
    of the quiet time after the last return, or 0."""
    evict_at_ms = max(deadline_ms + ttl_ms, grace_until_ms)
    return (
        max(evict_at_ms, max(last_seen_ms, grace_until_ms) + MAX_SELF_PRESERVATION_MS)
        if self_preservation
        else evict_at_ms
    )


class ReadinessInputs(NamedTuple):
    serves: bool
    """It has an app that takes messages."""
    healthy: bool = False
    """The app answers the probe."""
    ever_healthy: bool = False
    paused: bool = False
    """The instance paused itself."""
    paused_by_operator: bool = False
    """An operator paused it."""
    draining: bool = False
    """An instance that has begun to drain never stops draining."""
    waiting: bool = False
    """It waits for services of MESHQ_WAIT_FOR."""
    fenced: bool = False
    """Another process has its id."""


class Readiness(NamedTuple):
    reported_state: InstanceState
    """The state for the registry, which stores pauses separately because they have an end and an author."""
    state: InstanceState
    """The state that readers see."""
    consumes: bool


def evaluate_readiness(inputs: ReadinessInputs) -> Readiness:
    reported = _get_reported_state(inputs)
    paused = inputs.paused or inputs.paused_by_operator
    visible = InstanceState.PAUSED if paused and reported is not InstanceState.DRAINING else reported
    return Readiness(reported, visible, inputs.serves and visible is InstanceState.READY and not inputs.fenced)


def _get_reported_state(inputs: ReadinessInputs) -> InstanceState:
    if inputs.draining:
        return InstanceState.DRAINING
    if inputs.waiting or (inputs.serves and not inputs.ever_healthy):
        return InstanceState.STARTING
    return InstanceState.READY if inputs.healthy or not inputs.serves else InstanceState.UNHEALTHY


def is_in_panic_mode(service: ServiceRecord) -> bool:
    """Whether all instances are unhealthy, apart from those that are draining or down. Then the probes or a common
    dependency are probably at fault. Calls wait in their queues, unless the route policy says whenAbsent: fail."""
    states = {i.state for i in service.instances if i.majors} - {InstanceState.DOWN, InstanceState.DRAINING}
    return states == {InstanceState.UNHEALTHY}
