"""The scaling state of one consumer group, from one sample to the next. It is frozen: each decision returns a new one.

It includes the time from ordering a replica to its first message. This time is measured from outside, so it does not
matter which scaler orders the replica."""

import math
from collections import deque
from dataclasses import dataclass, field

from meshq.core.scaling.model import Sample

REMEMBERED = 900.0
"""Seconds of remembered arrivals. A burst in this time is expected again."""


@dataclass(frozen=True, slots=True)
class Arrivals:
    """The arrivals, by conservation: all settled and all present messages have arrived."""

    times: tuple[float, ...] = ()
    """The times of samples with known counts, at most REMEMBERED seconds ago."""
    totals: tuple[float, ...] = ()
    """All arrivals until each of these times. Never falls."""
    owed: float = 0.0
    """Counts of slightly different moments may add up to less than an earlier total. The next arrivals make up for
    this difference first."""
    slow: float | None = None
    """The smoothed rate: messages a second."""
    done: float = 0.0
    """The `done` counter of the last sample that had one."""
    there: int = 0
    """The waiting and in-flight messages of that sample."""
    left: float = 0.0
    """The increase of `done` between the last two samples."""


@dataclass(frozen=True, slots=True)
class ServiceTimes:
    """The work on messages, by the instances' own clocks: sums in which older messages count for less."""

    messages: float = 0.0
    busy: float = 0.0
    """The sum of their seconds of work. `squares` is the sum of the squares."""
    squares: float = 0.0
    failed: float = 0.0
    stuck_since: float | None = None
    """Since when messages have been in flight, while none has ever been handled."""
    recent: tuple[tuple[float, float, float], ...] = ()
    """The last samples while more messages waited: (time, messages at work, counter of settled messages)."""


@dataclass(frozen=True, slots=True)
class Growth:
    """Added replicas, until it is known whether they help."""

    at: float
    """When the last of them became ready."""
    ready: int
    """The ready replicas before the increase."""
    settled: float
    """The messages a second that those replicas settled."""


@dataclass(frozen=True, slots=True)
class ScalingHistory:
    last: Sample | None = None
    """The last sample with known counts."""
    arrivals: Arrivals = field(default_factory=Arrivals)
    effort: ServiceTimes = field(default_factory=ServiceTimes)
    begun_at: float | None = None
    """The time of the first sample with known counts."""
    needs: tuple[tuple[float, int], ...] = ()
    """(time, needed replicas) as far back as a decrease looks, without needs that a later one equals or exceeds. The
    first is the largest."""
    backlogs: tuple[tuple[float, int], ...] = ()
    """The same for backlogs."""
    desired: int | None = None
    """The last decision."""
    lowered_at: float | None = None
    regretted_at: float | None = None
    """The last decrease that was a mistake."""
    patience: float = 1.0
    """How many times longer than usual needs are remembered, because of such mistakes."""
    busy_at: float | None = None
    """The last time with work."""
    settling: float | None = None
    """The smoothed rate of settled messages."""
    growth: Growth | None = None
    saturated_until: float = 0.0


START = ScalingHistory()
KEPT = 20
"""How many starts are remembered."""
QUANTILE = 0.9
LOST = 600.0
"""Seconds after which an ordered replica is not expected any more."""


class Leads:
    """The start times of one consumer group's replicas, by a monotonic clock."""

    def __init__(self) -> None:
        self._ordered: deque[float] = deque()
        self._took: deque[float] = deque(maxlen=KEPT)
        self._wanted = 0
        self._ready: int | None = None

    def note(self, at: float, desired: int | None, ready: int | None) -> None:
        """Note the last decision and the ready replicas. The first call only sets the baseline."""
        if self._ready is None:
            self._ready, self._wanted = ready, max(desired or 0, ready or 0)
            return
        while self._ordered and at - self._ordered[0] > LOST:
            self._ordered.popleft()
        if ready is not None:
            for _ in range(min(ready - self._ready, len(self._ordered))):
                self._took.append(at - self._ordered.popleft())
            self._ready = ready
        if desired is not None:
            self._ordered.extend([at] * (desired - self._wanted))
            for _ in range(min(self._wanted - desired, len(self._ordered))):
                self._ordered.pop()
            self._wanted = desired
        if self._ready >= self._wanted:
            self._ordered.clear()  # a start goes unseen if another replica ends at the same time, as in a rollout

    @property
    def lead(self) -> float | None:
        """The 90th percentile, in seconds; None: no start was measured."""
        return sorted(self._took)[math.ceil(QUANTILE * len(self._took)) - 1] if self._took else None
