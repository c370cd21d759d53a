"""Builds a trace from the counts of a live service. No I/O.

The number of arrivals between two looks follows from the messages that left and those still present. They are spread
over the interval like a Poisson process; messages present at the first look arrive at that moment. Queues are FIFO, so
the measured work belongs to the messages that left. Each such group gets service times with the measured mean and
variation (`service_times`). A retried message counts as two arrivals. Every message in a trace was counted.
"""

import math
import re
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace
from random import Random
from statistics import fmean
from typing import Any, NamedTuple

from meshq.core.scaling import policy as scaling_policy
from meshq.core.scaling.values import DEFAULT_LEAD, EVERY, STALE_AFTER
from meshq.core.units import parse_timestamp
from meshq.scaling.simulate.traces import MOST, Outage, Span, Trace

CLOSE = 1e-9
"""Relative tolerance for the squared coefficient of variation."""
MOST_HALVINGS = 60
MOST_UNEVEN = 0.99
"""A fraction of the largest variation that n values can have (n - 1, when all but one are 0)."""


class Takes(NamedTuple):
    mean: float
    """Seconds."""
    variation: float = 0.0
    """Squared coefficient of variation."""


class Counts(NamedTuple):
    arrived: float
    """A counter: the messages that have left plus those still present."""
    waiting: float
    in_flight: float

    @property
    def there(self) -> float:
        return self.waiting + self.in_flight

    @property
    def left(self) -> float:
        return self.arrived - self.there


class RecordedWork(NamedTuple):
    """The summed counters of all sidecars. They may reset."""

    handled: float
    busy: float
    squares: float
    """The sum of the squared service times, in s^2."""


class Look(NamedTuple):
    at: float
    """Seconds, on the same clock for all looks."""
    counts: Counts | None
    """None: unknown."""
    work: RecordedWork | None
    """None: unknown."""


class _Came(NamedTuple):
    begins: float
    ends: float
    messages: int


class _Took(NamedTuple):
    """The service times of the messages from the end of the previous group up to number `until`, in arrival order."""

    until: int
    takes: Takes


class Recording:
    """The recording of one service. Times are those of the looks; in a trace they count from the first look."""

    def __init__(self) -> None:
        self.messages = 0
        self._first: float | None = None
        self._last = -math.inf
        self._counted: tuple[float, Counts] | None = None
        self._unknown_since: float | None = None
        self._outages: list[Span] = []
        self._came: list[_Came] = []
        self._owed = 0.0
        """Messages counted twice, as queued and as gone. They are subtracted from the next arrivals."""
        self._left = 0.0
        self._worked: RecordedWork | None = None
        """The sums at the end of the last group."""
        self._took: list[_Took] = []
        self._gone: deque[tuple[float, int]] = deque()
        """How many messages had left at each look, back to the newest look that is at least STALE_AFTER old."""

    def take(self, look: Look) -> bool:
        """Returns False if the look is not newer than the last one."""
        if look.at <= self._last:
            return False
        self._last = look.at
        if self._first is None:
            self._first = look.at
        if look.counts is None:
            self._unknown_since = look.at if self._unknown_since is None else self._unknown_since
            return True
        before, self._counted = self._counted, (look.at, look.counts)
        begun_anew = before is not None and look.counts.left < before[1].left
        unknown_since = before[0] if before is not None and begun_anew else self._unknown_since
        if unknown_since is not None:
            self._outages.append(Span(unknown_since, look.at))
        self._unknown_since = None
        self._count(look.at, look.counts, before, begun_anew)
        if look.work is not None:
            self._measure(look.counts, look.work)
        return True

    @property
    def is_full(self) -> bool:
        return self.messages >= MOST

    @property
    def seconds(self) -> float:
        return 0.0 if self._first is None else self._last - self._first

    @property
    def known(self) -> bool:
        return self._counted is not None

    @property
    def unknown_seconds(self) -> float:
        return sum(span.ends - span.begins for span in self._unknown())

    def _count(self, at: float, counts: Counts, before: tuple[float, Counts] | None, begun_anew: bool) -> None:
        if before is None:
            self._add(at, at, counts.there)
        elif begun_anew:
            self._owed = self._left = 0.0
        else:
            left = counts.left - before[1].left
            net = counts.arrived - before[1].arrived - self._owed
            self._add(before[0], at, max(0.0, net))
            # Only messages that left just before can have been counted twice. If more are missing, messages were
            # deleted.
            self._owed = min(max(0.0, -net), self._left + left)
            self._left = left
        self._gone.append((at, max(0, self.messages - round(counts.there))))
        while len(self._gone) > 1 and self._gone[1][0] <= at - STALE_AFTER:
            self._gone.popleft()

    def _add(self, begins: float, ends: float, count: float) -> None:
        if whole := round(count):
            self._came.append(_Came(begins, ends, whole))
            self.messages += whole

    def _measure(self, counts: Counts, work: RecordedWork) -> None:
        """Assigns the reported work to a group, once there are messages that it can belong to."""
        before = self._worked
        if before is None or any(now < then for now, then in zip(work, before, strict=True)):
            self._worked = work
            return
        grown = RecordedWork(*(now - then for now, then in zip(work, before, strict=True)))
        covered = self._took[-1].until if self._took else 0
        until = self._until(covered + round(grown.handled), counts)
        if grown.handled > 0 and until > covered:
            self._took.append(_Took(until, _takes(grown)))
            self._worked = work

    def _until(self, number: int, counts: Counts) -> int:
        """Clamps `number`. The lower bound is the messages that left long ago and will never be reported (they expired,
        or their instance is gone); the upper bound is the messages delivered so far.
        """
        longest_ago, gone = self._gone[0]
        if self._gone[-1][0] - longest_ago < STALE_AFTER:
            gone = 0
        return min(max(number, gone), self.messages - round(counts.waiting))

    def trace(self, empty: Trace, usual: Takes | None) -> Trace | None:
        """`empty` with the recorded messages and outages; None if no service time is known. `usual` applies if no
        message was handled during the recording. The same looks give the same trace."""
        if self._first is None or not (self._took or usual):
            return None
        random = Random(f"recording:{empty.name}")
        first = self._first
        times = [
            at - first
            for came in self._came
            for at in sorted(random.uniform(came.begins, came.ends) for _ in range(came.messages))
        ]
        services = self._services(random, usual)
        arrivals = tuple((round(at, 4), round(takes, 5)) for at, takes in zip(times, services, strict=True))
        outages = tuple(_outages(self._unknown(), first))
        return replace(empty, arrivals=arrivals[:MOST], lasts=max(1.0, math.ceil(self.seconds)), outages=outages)

    def _services(self, random: Random, usual: Takes | None) -> list[float]:
        """Messages that have not been handled yet get the service times of the last group."""
        found: list[float] = []
        for until, takes in self._took:
            found += service_times(random, until - len(found), takes)
        last = self._took[-1].takes if self._took else usual
        return found if last is None else found + service_times(random, self.messages - len(found), last)

    def _unknown(self) -> list[Span]:
        if self._unknown_since is None:
            return self._outages
        return [*self._outages, Span(self._unknown_since, self._last)]


def _takes(work: RecordedWork) -> Takes:
    if work.busy <= 0:
        return Takes(0.0)
    return Takes(work.busy / work.handled, max(0.0, work.squares * work.handled / work.busy**2 - 1))


def _outages(spans: list[Span], first: float) -> list[Outage]:
    """Relative to the start of the trace, rounded to 0.1 s."""
    rounded = [Span(round(span.begins - first, 1), round(span.ends - first, 1)) for span in spans]
    return [Outage(span) for span in rounded if span.begins < span.ends]


def service_times(random: Random, count: int, takes: Takes) -> list[float]:
    """`count` lognormal service times in seconds, with the given mean and, as far as `count` allows, variation."""
    wanted = min(takes.variation, (count - 1) * MOST_UNEVEN)
    if wanted <= 0:
        return [takes.mean] * count
    normal = [random.gauss(0.0, 1.0) for _ in range(count)]
    values = _spread(normal, _deviation(normal, wanted))
    factor = takes.mean / fmean(values)
    return [factor * value for value in values]


def _deviation(normal: Sequence[float], wanted: float) -> float:
    """The standard deviation of the logarithms that gives the wanted variation."""
    low, high = 0.0, 2 * math.sqrt(math.log1p(wanted))
    while _variation(_spread(normal, high)) < wanted:
        low, high = high, 2 * high
    for _ in range(MOST_HALVINGS):
        middle = (low + high) / 2
        found = _variation(_spread(normal, middle))
        if abs(found - wanted) <= CLOSE * wanted:
            return middle
        low, high = (middle, high) if found < wanted else (low, middle)
    return high


def _spread(normal: Sequence[float], deviation: float) -> list[float]:
    """Scaled so that the largest value is 1, to avoid overflow."""
    most = max(normal)
    return [math.exp(deviation * (each - most)) for each in normal]


def _variation(values: Sequence[float]) -> float:
    return fmean(value * value for value in values) / fmean(values) ** 2 - 1


Row = Mapping[str, Any]


def look_of(row: Row) -> Look:
    """The look is timed by the broker's count, or by the decision if there was no count. Raises ValueError if the row
    has no `counts`, as from an older server.
    """
    counts = row.get("counts")
    if counts is None:
        raise ValueError("its figures have no `counts`: meshq is an older version there")
    at = parse_timestamp(row["countedAt"] or row["decidedAt"]).timestamp()
    figures = (counts["arrived"], row["ready"], row["inFlight"])
    work = (counts["handled"], counts["busySeconds"], counts["busySquares"])
    return Look(at, None if None in figures else Counts(*figures), None if None in work else RecordedWork(*work))


def empty_trace(first: Row, last: Row) -> Trace:
    """A trace of the service without messages. `first` is the first look, `last` the last one with reports from
    instances. They may be the same."""
    terms = last["terms"]
    policy = scaling_policy.read_policy(
        {key: value for key, value in last["policy"].items() if key in scaling_policy.KEYS}
    )
    return Trace(
        name=_name(first),
        arrivals=(),
        lasts=0.0,
        policy=policy,
        slots=max(1, round(terms.get("slots") or 1)),
        replicas=round(first["terms"].get("ready") or 0),
        startup=policy.lead or _startup(terms.get("leadSeconds")),
    )


def usual_takes(row: Row) -> Takes | None:
    """The service times that the scaling rule has measured so far; None if there are none."""
    mean = row["serviceSeconds"]
    return None if mean is None else Takes(mean, row["terms"].get("variation") or 0.0)


def _startup(lead: float | None) -> float:
    """A measured lead starts at the decision, which takes effect up to one look later."""
    return DEFAULT_LEAD if lead is None or lead <= EVERY else lead - EVERY


def _name(row: Row) -> str:
    """The topic and the time, as in `orders.v2-20261101-070000`, so that each recording has its own name."""
    day, _, time = row["decidedAt"].partition("T")
    return f"{row['topic']}-{re.sub('[^0-9]', '', day)}-{re.sub('[^0-9]', '', time)[:6]}"
