"""The scaling state of one consumer group, from one sample to the next. It is frozen: each decision returns a new one.

It includes the time from ordering a replica to its first message. This time is measured from outside, so it does not
matter which scaler orders the replica."""

import math
from collections import deque
from dataclasses import dataclass, field

from meshq.core.scaling.model import Sample

ARRIVAL_HISTORY_SECONDS = 900.0
"""Seconds of remembered arrivals. A burst in this time is expected again."""


@dataclass(frozen=True, slots=True)
class ArrivalHistory:
    """The arrivals, by conservation: all settled and all present messages have arrived."""

    times: tuple[float, ...] = ()
    """The times of samples with known counts, at most REMEMBERED seconds ago."""
    totals: tuple[float, ...] = ()
    """All arrivals until each of these times. Never falls."""
    deficit: float = 0.0
    """Counts of slightly different moments may add up to less than an earlier total. The next arrivals make up for
    this difference first."""
    smoothed_rate: float | None = None
    """The smoothed rate: messages a second."""
    dequeued_total: float = 0.0
    """The `dequeued_total` counter of the last sample that had one."""
    depth: int = 0
    """The waiting and in-flight messages of that sample."""
    last_dequeued: float = 0.0
    """The increase of `dequeued_total` between the last two samples."""


@dataclass(frozen=True, slots=True)
class ServiceTimes:
    """The work on messages, by the instances' own clocks: sums in which older messages count for less."""

    messages: float = 0.0
    busy_seconds: float = 0.0
    """The sum of their seconds of work. `busy_squares` is the sum of the squares."""
    busy_squares: float = 0.0
    failed: float = 0.0
    stuck_since: float | None = None
    """Since when messages have been in flight, while none has ever been handled."""
    recent_samples: tuple[tuple[float, float, float], ...] = ()
    """The last samples while more messages waited: (time, messages at work, counter of settled messages)."""


@dataclass(frozen=True, slots=True)
class ScaleUpTrial:
    """Added replicas, until it is known whether they help."""

    ready_at: float
    """When the last of them became ready."""
    ready_before: int
    """The ready replicas before the increase."""
    throughput_before: float
    """The messages a second that those replicas settled."""


@dataclass(frozen=True, slots=True)
class ScalingHistory:
    last_sample: Sample | None = None
    """The last sample with known counts."""
    arrivals: ArrivalHistory = field(default_factory=ArrivalHistory)
    service_times: ServiceTimes = field(default_factory=ServiceTimes)
    first_sample_at: float | None = None
    """The time of the first sample with known counts."""
    rate_recommendations: tuple[tuple[float, int], ...] = ()
    """(time, needed replicas) as far back as a decrease looks, without needs that a later one equals or exceeds. The
    first is the largest."""
    backlog_recommendations: tuple[tuple[float, int], ...] = ()
    """The same for backlogs."""
    desired: int | None = None
    """The last decision."""
    scaled_down_at: float | None = None
    flapped_at: float | None = None
    """The last decrease that was a mistake."""
    stabilization_factor: float = 1.0
    """How many times longer than usual needs are remembered, because of such mistakes."""
    last_busy_at: float | None = None
    """The last time with work."""
    throughput: float | None = None
    """The smoothed rate of settled messages."""
    scale_up_trial: ScaleUpTrial | None = None
    saturated_until: float = 0.0


EMPTY_HISTORY = ScalingHistory()
MAX_STARTUP_SAMPLES = 20
"""How many starts are remembered."""
STARTUP_QUANTILE = 0.9
STARTUP_TIMEOUT_SECONDS = 600.0
"""Seconds after which an ordered replica is not expected any more."""


class StartupTimeTracker:
    """The start times of one consumer group's replicas, by a monotonic clock."""

    def __init__(self) -> None:
        self._requested_at: deque[float] = deque()
        self._durations: deque[float] = deque(maxlen=MAX_STARTUP_SAMPLES)
        self._desired = 0
        self._ready: int | None = None

    def record(self, now: float, desired: int | None, ready: int | None) -> None:
        """Note the last decision and the ready replicas. The first call only sets the baseline."""
        if self._ready is None:
            self._ready, self._desired = ready, max(desired or 0, ready or 0)
            return
        while self._requested_at and now - self._requested_at[0] > STARTUP_TIMEOUT_SECONDS:
            self._requested_at.popleft()
        if ready is not None:
            for _ in range(min(ready - self._ready, len(self._requested_at))):
                self._durations.append(now - self._requested_at.popleft())
            self._ready = ready
        if desired is not None:
            self._requested_at.extend([now] * (desired - self._desired))
            for _ in range(min(self._desired - desired, len(self._requested_at))):
                self._requested_at.pop()
            self._desired = desired
        if self._ready >= self._desired:
            self._requested_at.clear()  # a start goes unseen if another replica ends at the same time, as in a rollout

    @property
    def startup_seconds(self) -> float | None:
        """The 90th percentile, in seconds; None: no start was measured."""
        return (
            sorted(self._durations)[math.ceil(STARTUP_QUANTILE * len(self._durations)) - 1] if self._durations else None
        )
