"""Input and output of the scaling of one consumer group (a topic of a service: all queues that its instances share).

Every count has its time. Unknown figures are None, never 0. Times are seconds of one monotonic clock."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType

SAMPLE_INTERVAL_SECONDS = 5.0
"""Seconds between two samples. RabbitMQ's statistics and registry renewals have the same interval."""
STALE_AFTER_SECONDS = 3 * SAMPLE_INTERVAL_SECONDS
"""Older figures are no reason to remove replicas."""

DURATION_FIELDS = ("wait", "lead", "idle", "stabilization")
"""The fields of ScalingPolicy that are durations."""
MAX_REPLICAS = 10_000
DEFAULT_MAX_REPLICAS = 20
DEFAULT_STARTUP_SECONDS = 12.0
"""Seconds for a replica to start, until a start has been measured."""


@dataclass(frozen=True, slots=True)
class ScalingPolicy:
    """The scaling targets of one version of a service, as `meshq.formats.scaling_policy` describes them. Durations are
    seconds; None means that the value is derived from measurements."""

    wait: float = 10.0
    quantile: float = 0.95
    min: int = 0
    max: int = DEFAULT_MAX_REPLICAS
    lead: float | None = None
    idle: float | None = None
    stabilization: float | None = None


@dataclass(frozen=True, slots=True)
class ScalingPolicies:
    """The scaling policies of a service."""

    default: ScalingPolicy = ScalingPolicy()
    versions: Mapping[int, ScalingPolicy] = field(default_factory=lambda: MappingProxyType({}))
    """Major -> its own policy, if it differs."""

    def get_policy(self, major: int) -> ScalingPolicy:
        return self.versions.get(major, self.default)


@dataclass(frozen=True, slots=True)
class Sample:
    """The figures of one consumer group at the time `at`."""

    at: float
    counted_at: float | None
    """The time of the broker's counts; None: they are unknown now, and the counts in this sample must be ignored."""
    waiting: int | None
    """Ready messages in all queues, on all nodes."""
    in_flight: int | None
    """Unsettled messages at consumers."""
    dequeued: float | None
    """Messages that left the queues: acknowledged, dead-lettered, expired. A counter, which may reset."""
    reported_at: float | None
    """The time of the oldest report that is included; None: there is none."""
    replicas: int | None
    """Existing and ordered instances, without draining ones."""
    ready: int | None
    """Instances that take messages."""
    slots: float | None
    """How many messages one instance works on at once."""
    busy_seconds: float | None
    """The seconds of work of all apps on messages. A counter."""
    busy_squares: float | None
    """The sum of the squares of the seconds for each message."""
    handled: float | None
    """Handled messages. A counter."""
    failed: float | None = None
    """Failed messages among them. A counter."""
    spooled: int = 0
    """Messages that their senders still have on disk."""
    startup_seconds: float | None = None
    """The 90th percentile of the measured seconds from the order of a replica to its first message."""
    other_work: str | None = ""
    """Other work that needs one instance, in words; "": none; None: unknown."""
    serial_queues: int = 0
    """The number of non-empty queues that serve only one replica at a time."""
    parallel_share: float = 1.0
    """The fraction of all messages that are in other queues."""
    age_is_upper_bound: bool = False
    """Waited calls are among the messages. They expire and others take their place, so ages are upper bounds."""
    oldest_call_seconds: float | None = None
    """The age of the oldest waited call in seconds, as its caller reports it; None if other messages wait too, or if
    unknown."""
    queues_changed: bool = False
    """The set of queues changed since the last sample, so the arrivals since then are unknown."""
    starting: bool = False
    """There are instances, and none of them has been ready yet."""


@dataclass(frozen=True, slots=True)
class Decision:
    """The wanted replicas, and why."""

    desired: int | None
    """None: unknown; the existing replicas stay."""
    reason: str
    """One sentence for people."""
    limited_by: str = ""
    """The guard that changed the result of the terms: `stale`, `failing`, `saturated`, `stabilization`, `burst-memory`,
    `not-idle`, `max`, `min`, `single`; "": none."""
    stale: bool = False
    """Figures are missing or too old, so no replica is removed."""
    terms: Mapping[str, float | None] = field(default_factory=lambda: MappingProxyType({}))
    """The figures behind the decision by camelCase name, rates in messages a second, times in seconds."""
