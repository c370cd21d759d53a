"""The increase of counters between two readings, even if counters appear, disappear or reset. A missed reading loses
nothing: the next one includes its increase."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from meshq.core.scaling.model import STALE_AFTER_SECONDS

COUNTER_TTL_SECONDS = 900.0
"""After this many seconds, a counter that comes back counts as new."""


class CounterIncrease(NamedTuple):
    """The increase between two readings."""

    amount: float
    is_exact: bool
    """False: the increase may be larger, because a counter was reset, disappeared or came back."""


@dataclass(slots=True)
class _Counter:
    updated_at: float
    """The time of the last reading with this counter."""
    value: float = 0.0
    peak: float | None = None
    """The value before a fall. If the counter returns to it, the fall was probably a partial answer, and the rise was
    counted before."""

    def update(self, now: float, value: float) -> float | None:
        """The increase since the last value; None if the counter fell or returned to its top."""
        previous, self.value, self.updated_at = self.value, value, now
        if value < previous:
            self.peak = max(self.peak or 0.0, previous)
            return None
        if self.peak is not None and value >= self.peak:
            self.peak = None
            return None
        return value - previous


class CounterSet:
    """Counters of one thing at several places: nodes, channels, instances. A counter that was missing at the last
    reading has counted from 0 since then."""

    def __init__(self) -> None:
        self._updated_at: float | None = None
        self._counters: dict[str, _Counter] = {}

    def update(self, now: float, values: Mapping[str, float] | None) -> CounterIncrease | None:
        """`at` grows. `values` has all counters by name; None: unknown. Returns None then, and for the first
        reading."""
        if values is None:
            return None
        previous_at, self._updated_at = self._updated_at, now
        # A counter that was at the last reading must be at this one, and one that was missing must not be back.
        is_exact = all(
            (name in values) == (counter.updated_at == previous_at) for name, counter in self._counters.items()
        )
        increases = [
            self._counters.setdefault(name, _Counter(now)).update(now, value) for name, value in values.items()
        ]
        self._counters = {
            name: counter for name, counter in self._counters.items() if now - counter.updated_at <= COUNTER_TTL_SECONDS
        }
        return (
            None
            if previous_at is None
            else CounterIncrease(sum(filter(None, increases)), is_exact and None not in increases)
        )


MAX_MISSED_READINGS = 200
"""A missing part is forgotten after this many readings."""


class CounterSum:
    """The sum of all increases. A new part counts from 0, and so do all parts at the first reading."""

    def __init__(self) -> None:
        self.total = 0.0
        self._last_values: dict[str, tuple[float, int]] = {}
        """Part -> its last value and the number of that reading."""
        self._readings = 0

    @property
    def has_readings(self) -> bool:
        return self._readings > 0

    def add(self, parts: Mapping[str, float]) -> None:
        """Add the current values. A counter that fell has been reset."""
        self._readings += 1
        for name, value in parts.items():
            previous, _ = self._last_values.get(name, (0.0, 0))
            self.total += value - previous if value >= previous else value
            self._last_values[name] = (value, self._readings)
        if len(self._last_values) > len(parts):
            cutoff = self._readings - MAX_MISSED_READINGS
            self._last_values = {name: entry for name, entry in self._last_values.items() if entry[1] > cutoff}


class DequeueCounter:
    """The messages that left the queues of a workload, as one counter. The broker counts them. If it does not
    (`management.rates_mode = none`), the instances do, without messages that no app got."""

    def __init__(self) -> None:
        self._queue_counters = CounterSet()
        self._total = 0.0
        self._handled: float | None = None
        self._broker_counted_at: float | None = None
        """The time of the broker's last count, or of the first reading."""
        self._uses_instance_counts = False

    def update(self, now: float, broker_counts: Mapping[str, float] | None, handled: float | None) -> float | None:
        """`broker_counts` is the broker's count by queue, `handled` the count of all instances. Returns the total; None if it is
        unknown or may be too low."""
        increase = self._queue_counters.update(now, broker_counts)
        previous = self._handled
        self._handled = previous if handled is None else handled
        if broker_counts is None:
            return self._update_from_instances(now, previous, handled)
        self._broker_counted_at = now
        if self._uses_instance_counts:  # the instances have already counted this interval
            self._uses_instance_counts = False
            return None
        if increase is not None:
            self._total += increase.amount
        return None if increase is not None and not increase.is_exact else self._total

    def _update_from_instances(self, now: float, previous: float | None, handled: float | None) -> float | None:
        if self._broker_counted_at is None:
            self._broker_counted_at = now
        if now - self._broker_counted_at < STALE_AFTER_SECONDS or previous is None or handled is None:
            return None
        self._uses_instance_counts = True
        self._total += handled - previous
        return self._total


class QueueDistribution:
    """How the messages of a workload are spread over its queues. Some queues serve one replica at a time."""

    def __init__(self) -> None:
        self._dequeued_totals: Mapping[str, float] = {}

    def update(
        self, depth: int, dequeued_totals: Mapping[str, float] | None, single_consumer_depths: Mapping[str, int]
    ) -> tuple[int, float]:
        """`depth`: all messages; `single_consumer_depths`: messages in each queue that serves one replica at a time; `dequeued_totals`: counters
        of departures by queue. Returns how many such queues had messages since the last reading, and the fraction of
        all messages in other queues."""
        previous, self._dequeued_totals = self._dequeued_totals, dequeued_totals or {}
        dequeued = {
            queue: max(0.0, count - previous.get(queue, count)) for queue, count in self._dequeued_totals.items()
        }
        total = depth + sum(dequeued.values())
        single_consumer_counts = {
            queue: count + dequeued.get(queue, 0.0) for queue, count in single_consumer_depths.items()
        }
        shared_fraction = (total - sum(single_consumer_counts.values())) / total if total else 1.0
        return sum(count > 0 for count in single_consumer_counts.values()), max(0.0, shared_fraction)
