"""Computes counter increases, tolerating counters that appear, disappear or reset.

`CounterSet` skips a counter that has decreased, and marks the result as inexact. `CounterSum` is simpler: it takes
every decrease for a restart from 0.

A missed reading loses nothing, because the next reading includes its increase.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from meshq.core.scaling.model import STALE_AFTER_SECONDS

COUNTER_TTL_SECONDS = 900.0
"""A counter that reappears after being absent for this long is treated as new."""


class CounterIncrease(NamedTuple):
    """The increase of a set of counters between two readings."""

    amount: float
    is_exact: bool
    """False if the true increase may be larger, because a counter was reset, disappeared or reappeared."""


@dataclass(slots=True)
class _Counter:
    updated_at: float
    """Time of the last reading that included this counter."""
    value: float = 0.0
    peak: float | None = None
    """The counter's highest value before it decreased, or None if it has not decreased.

    If the counter returns to this value, the decrease was probably an incomplete reading, and the rise has already been
    counted. For example, the readings 100, 40, 105, 110 yield only the last increase, 5.
    """

    def update(self, now: float, value: float) -> float | None:
        """Return the increase since the last value, or None if the counter decreased or returned to its peak."""
        previous_value = self.value
        self.value = value
        self.updated_at = now
        if value < previous_value:
            self.peak = max(self.peak or 0.0, previous_value)
            return None
        if self.peak is not None and value >= self.peak:
            self.peak = None
            return None
        return value - previous_value


class CounterSet:
    """Tracks the combined increase of one counter reported by several sources (nodes, channels, instances).

    A counter that appears for the first time is assumed to have started at 0.
    """

    def __init__(self) -> None:
        self._updated_at: float | None = None
        self._counters: dict[str, _Counter] = {}

    def update(self, now: float, values: Mapping[str, float] | None) -> CounterIncrease | None:
        """Add a reading and return the increase since the previous one.

        Args:
            now: Monotonic time of the reading, in seconds. Must increase with each call.
            values: The current value of every counter by name; None if unknown.

        Returns:
            The increase, or None if `values` is None or this is the first reading.
        """
        if values is None:
            return None
        previous_at = self._updated_at
        self._updated_at = now
        previous_names = {name for name, counter in self._counters.items() if counter.updated_at == previous_at}
        absent_names = self._counters.keys() - previous_names
        has_disappeared_counter = not previous_names.issubset(values)
        has_reappeared_counter = not absent_names.isdisjoint(values)
        is_exact = not (has_disappeared_counter or has_reappeared_counter)
        increases = []
        for name, value in values.items():
            counter = self._counters.setdefault(name, _Counter(now))
            increase = counter.update(now, value)
            if increase is None:
                is_exact = False
            else:
                increases.append(increase)
        self._counters = {
            name: counter for name, counter in self._counters.items() if now - counter.updated_at <= COUNTER_TTL_SECONDS
        }
        if previous_at is None:
            return None
        return CounterIncrease(sum(increases), is_exact)


MAX_MISSED_READINGS = 200
"""A counter is no longer tracked after it has been missing from this many consecutive readings."""


class CounterSum:
    """A running total of the increases of several counters.

    A counter is assumed to start at 0 when it is first seen, including in the first reading.
    """

    def __init__(self) -> None:
        self.total = 0.0
        self._last_values: dict[str, tuple[float, int]] = {}
        """Maps each counter name to its last value and the sequence number of the reading that contained it."""
        self._reading_count = 0

    @property
    def has_readings(self) -> bool:
        return self._reading_count > 0

    def add(self, counter_values: Mapping[str, float]) -> None:
        """Add a reading of the counters by name. A counter that decreased is treated as reset."""
        self._reading_count += 1
        for name, value in counter_values.items():
            previous_value, _ = self._last_values.get(name, (0.0, 0))
            self.total += value - previous_value if value >= previous_value else value
            self._last_values[name] = (value, self._reading_count)
        if len(self._last_values) > len(counter_values):
            cutoff = self._reading_count - MAX_MISSED_READINGS
            self._last_values = {
                name: (value, reading) for name, (value, reading) in self._last_values.items() if reading > cutoff
            }


class DequeueCounter:
    """A cumulative count of the messages that have left a workload's queues.

    It uses the broker's counters. If the broker reports none (`management.rates_mode = none`), it falls back to the
    instances' counters, which omit messages that never reached an app.
    """

    def __init__(self) -> None:
        self._queue_counters = CounterSet()
        self._total = 0.0
        self._handled_total: float | None = None
        self._broker_counted_at: float | None = None
        """Time at which the broker last reported counts, or time of the first reading if it never has."""
        self._uses_instance_counts = False

    def update(
        self, now: float, broker_counts: Mapping[str, float] | None, handled_total: float | None
    ) -> float | None:
        """Add a reading and return the cumulative number of dequeued messages.

        Args:
            now: Monotonic time of the reading, in seconds.
            broker_counts: Queue name to the broker's cumulative count; None if the broker reported none.
            handled_total: Cumulative count reported by all instances. Used when `broker_counts` is None.

        Returns:
            The total, or None if it is unknown or may be an undercount.
        """
        increase = self._queue_counters.update(now, broker_counts)
        previous_handled_total = self._handled_total
        if handled_total is not None:
            self._handled_total = handled_total
        if broker_counts is None:
            return self._update_from_instances(now, previous_handled_total, handled_total)
        self._broker_counted_at = now
        if self._uses_instance_counts:  # the instances have already counted this interval
            self._uses_instance_counts = False
            return None
        if increase is None:  # the first reading only sets the baseline
            return self._total
        self._total += increase.amount
        return self._total if increase.is_exact else None

    def _update_from_instances(
        self, now: float, previous_handled_total: float | None, handled_total: float | None
    ) -> float | None:
        if self._broker_counted_at is None:
            self._broker_counted_at = now
        if now - self._broker_counted_at < STALE_AFTER_SECONDS:
            return None  # the broker's counts may only be late
        if previous_handled_total is None or handled_total is None:
            return None
        self._uses_instance_counts = True
        self._total += handled_total - previous_handled_total
        return self._total


class QueueDistribution:
    """Tracks how a workload's messages are split between single-consumer queues and all other queues."""

    def __init__(self) -> None:
        self._dequeued_totals: Mapping[str, float] = {}

    def update(
        self, depth: int, dequeued_totals: Mapping[str, float] | None, single_consumer_depths: Mapping[str, int]
    ) -> tuple[int, float]:
        """Add a reading and return the distribution of the messages queued now or dequeued since the last one.

        Args:
            depth: Number of messages in all queues.
            dequeued_totals: Cumulative dequeued messages by queue; None if unknown.
            single_consumer_depths: Number of messages in each queue that only one replica consumes at a time.

        Returns:
            The number of single-consumer queues that had messages, and the fraction of messages in other queues.
        """
        previous_totals = self._dequeued_totals
        self._dequeued_totals = dequeued_totals or {}
        dequeued_by_queue = {
            queue: max(0.0, count - previous_totals.get(queue, count)) for queue, count in self._dequeued_totals.items()
        }
        total = depth + sum(dequeued_by_queue.values())
        single_consumer_counts = {
            queue: count + dequeued_by_queue.get(queue, 0.0) for queue, count in single_consumer_depths.items()
        }
        parallel_share = (total - sum(single_consumer_counts.values())) / total if total else 1.0
        busy_queue_count = sum(count > 0 for count in single_consumer_counts.values())
        return busy_queue_count, max(0.0, parallel_share)
