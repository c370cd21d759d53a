"""The increase of counters between two readings, even if counters appear, disappear or reset. A missed reading loses
nothing: the next one includes its increase."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from meshq.core.scaling.model import STALE_AFTER

FORGET_AFTER = 900.0
"""After this many seconds, a counter that comes back counts as new."""


class Increase(NamedTuple):
    """The increase between two readings."""

    amount: float
    whole: bool
    """False: the increase may be larger, because a counter was reset, disappeared or came back."""


@dataclass(slots=True)
class _Counter:
    at: float
    """The time of the last reading with this counter."""
    value: float = 0.0
    top: float | None = None
    """The value before a fall. If the counter returns to it, the fall was probably a partial answer, and the rise was
    counted before."""

    def read(self, at: float, value: float) -> float | None:
        """The increase since the last value; None if the counter fell or returned to its top."""
        before, self.value, self.at = self.value, value, at
        if value < before:
            self.top = max(self.top or 0.0, before)
            return None
        if self.top is not None and value >= self.top:
            self.top = None
            return None
        return value - before


class Counters:
    """Counters of one thing at several places: nodes, channels, instances. A counter that was missing at the last
    reading has counted from 0 since then."""

    def __init__(self) -> None:
        self._at: float | None = None
        self._counters: dict[str, _Counter] = {}

    def read(self, at: float, values: Mapping[str, float] | None) -> Increase | None:
        """`at` grows. `values` has all counters by name; None: unknown. Returns None then, and for the first
        reading."""
        if values is None:
            return None
        since, self._at = self._at, at
        # A counter that was at the last reading must be at this one, and one that was missing must not be back.
        whole = all((name in values) == (counter.at == since) for name, counter in self._counters.items())
        added = [self._counters.setdefault(name, _Counter(at)).read(at, value) for name, value in values.items()]
        self._counters = {name: each for name, each in self._counters.items() if at - each.at <= FORGET_AFTER}
        return None if since is None else Increase(sum(filter(None, added)), whole and None not in added)


FORGOTTEN = 200
"""A missing part is forgotten after this many readings."""


class Sum:
    """The sum of all increases. A new part counts from 0, and so do all parts at the first reading."""

    def __init__(self) -> None:
        self.total = 0.0
        self._seen: dict[str, tuple[float, int]] = {}
        """Part -> its last value and the number of that reading."""
        self._looks = 0

    @property
    def begun(self) -> bool:
        return self._looks > 0

    def add(self, parts: Mapping[str, float]) -> None:
        """Add the current values. A counter that fell has been reset."""
        self._looks += 1
        for name, value in parts.items():
            before, _ = self._seen.get(name, (0.0, 0))
            self.total += value - before if value >= before else value
            self._seen[name] = (value, self._looks)
        if len(self._seen) > len(parts):
            oldest = self._looks - FORGOTTEN
            self._seen = {name: seen for name, seen in self._seen.items() if seen[1] > oldest}


class Left:
    """The messages that left the queues of a workload, as one counter. The broker counts them. If it does not
    (`management.rates_mode = none`), the instances do, without messages that no app got."""

    def __init__(self) -> None:
        self._queues = Counters()
        self._total = 0.0
        self._handled: float | None = None
        self._told_at: float | None = None
        """The time of the broker's last count, or of the first reading."""
        self._by_instances = False

    def read(self, at: float, told: Mapping[str, float] | None, handled: float | None) -> float | None:
        """`told` is the broker's count by queue, `handled` the count of all instances. Returns the total; None if it is
        unknown or may be too low."""
        added = self._queues.read(at, told)
        before = self._handled
        self._handled = before if handled is None else handled
        if told is None:
            return self._read_instances(at, before, handled)
        self._told_at = at
        if self._by_instances:  # the instances have already counted this interval
            self._by_instances = False
            return None
        if added is not None:
            self._total += added.amount
        return None if added is not None and not added.whole else self._total

    def _read_instances(self, at: float, before: float | None, handled: float | None) -> float | None:
        if self._told_at is None:
            self._told_at = at
        if at - self._told_at < STALE_AFTER or before is None or handled is None:
            return None
        self._by_instances = True
        self._total += handled - before
        return self._total


class Spread:
    """How the messages of a workload are spread over its queues. Some queues serve one replica at a time."""

    def __init__(self) -> None:
        self._done: Mapping[str, float] = {}

    def read(self, there: int, done: Mapping[str, float] | None, single: Mapping[str, int]) -> tuple[int, float]:
        """`there`: all messages; `single`: messages in each queue that serves one replica at a time; `done`: counters
        of departures by queue. Returns how many such queues had messages since the last reading, and the fraction of
        all messages in other queues."""
        before, self._done = self._done, done or {}
        moved = {queue: max(0.0, count - before.get(queue, count)) for queue, count in self._done.items()}
        everything = there + sum(moved.values())
        alone = {queue: count + moved.get(queue, 0.0) for queue, count in single.items()}
        shared = (everything - sum(alone.values())) / everything if everything else 1.0
        return sum(count > 0 for count in alone.values()), max(0.0, shared)
