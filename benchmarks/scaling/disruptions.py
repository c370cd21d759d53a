"""The simulated service as other rules and bad days have it: rollouts, slow and failing work, and replicas that Kubernetes ends by SIGTERM."""

import math
from dataclasses import dataclass, fields
from functools import partial
from random import Random
from typing import NamedTuple

from benchmarks.scaling.observations import Controller, Make, QueueCounts, SimulatedLook
from meshq.scaling.simulate.cluster import DRAINING, GONE, READY, Message, SimulatedCluster, SimulatedPod
from meshq.scaling.simulate.simulation import NOT_COUNTED, NOT_REPORTED, SimulatedRun
from meshq.scaling.simulate.traces import Span, Trace

RETRY_DELAYS = (1.0, 5.0, 30.0, 120.0)
"""After a message's first, second... failure; after the last it is dead."""
SURGE = 0.25
"""The share of the replicas that a rollout may start beyond those that are ordered, and that may be missing meanwhile: Kubernetes' usual."""


class Slow(NamedTuple):
    """Work that begins in the span takes `factor` times as long."""

    span: Span
    factor: float


class Failing(NamedTuple):
    """This share of the work that ends in the span fails, and is tried again after a delay."""

    span: Span
    share: float


@dataclass(frozen=True, slots=True)
class BadDay(Trace):
    rollouts: tuple[float, ...] = ()
    """When the Deployment begins to replace all its replicas, as for a new version."""
    slow: tuple[Slow, ...] = ()
    failing: tuple[Failing, ...] = ()


def with_troubles(trace: Trace) -> BadDay:
    return trace if isinstance(trace, BadDay) else BadDay(**{f.name: getattr(trace, f.name) for f in fields(trace)})


class TroubledCluster(SimulatedCluster):
    def __init__(self, trace: Trace, seed: int, *, spares_busy: bool = True, drains: bool = True) -> None:
        """`spares_busy`: the least busy replicas are ended first; else the newest, as Kubernetes does. `drains`: replicas finish their
        messages however long that takes; else they have their grace for it."""
        self.spares_busy = spares_busy
        self.drains = drains
        self.killed = 0
        """Messages that were worked on when a replica's grace was over."""
        self.failed = 0
        self._retried = 0
        self._day = with_troubles(trace)
        self._failures = Random(f"failures:{trace.name}:{seed}")
        self._rolled_at = -math.inf
        """When the last rollout began: replicas ordered before are replaced."""
        self._terminated: set[SimulatedPod] = set()
        super().__init__(trace, seed)

    @property
    def published(self) -> int:
        """All messages that entered the queue, with retries."""
        return self._next + self._retried

    def scale(self, wanted: int, now: float) -> None:
        if self._outdated:  # `replace` does it
            self.ordered = wanted
        else:
            super().scale(wanted, now)

    def replace(self, now: float) -> None:
        """To be called every second. A rollout orders new replicas as far as the surge allows, and ends an old one for each that is ready."""
        if now in self._day.rollouts:
            self._rolled_at = now
        old, ordered = self._outdated, self.ordered
        if not old:
            return
        usual, self.spares_busy, self.drains = (self.spares_busy, self.drains), False, False
        new = len(self.pods) - len(old)
        self._order(min(ordered - new, ordered + math.ceil(SURGE * ordered) - len(self.pods)), now)
        least = ordered - math.floor(SURGE * ordered)
        for pod in sorted(old, key=lambda pod: pod.state == READY):
            if pod.state != READY or self.ready > least:
                self._end(pod, now)
        if not self._outdated:
            self.scale(ordered, now)
        self.spares_busy, self.drains = usual

    @property
    def _outdated(self) -> list[SimulatedPod]:
        return [pod for pod in self.pods if pod.ordered_at < self._rolled_at]

    def _rank(self, pod: SimulatedPod) -> tuple[float, ...]:
        ready, reported, *age = super()._rank(pod)
        return ready, reported if self.spares_busy else 0, *age

    def _takes(self, message: Message, now: float) -> float:
        return math.prod((message[1], *(factor for span, factor in self._day.slow if span.holds(now))))

    def _finish(self, pod: SimulatedPod, message: Message, began: float, now: float) -> None:
        if pod.state != GONE:
            self._fail(message, now)
            super()._finish(pod, message, began, now)
            if pod in self._terminated and not pod.in_flight:
                self._gone(pod, now)

    def _fail(self, message: Message, now: float) -> None:
        for span, part in self._day.failing:
            if span.holds(now) and self._failures.random() < part:
                self.failed += 1
                _, work, failures = (*message, 0)[:3]
                if failures < len(RETRY_DELAYS):
                    back = now + RETRY_DELAYS[int(failures)]
                    self._plan(back, self._retry, None, (back, work, failures + 1), now)

    def _retry(self, _: None, message: Message, failed_at: float, now: float) -> None:
        self._retried += 1
        self.queue.append(message)
        self._hand_out(now)

    def _end(self, pod: SimulatedPod, now: float) -> None:
        super()._end(pod, now)
        if pod.state == DRAINING and not self.drains:
            if pod.in_flight:
                self._terminated.add(pod)
                self._plan(now + self._trace.grace, self._kill, pod, None, now)
            else:
                self._gone(pod, now)

    def _kill(self, pod: SimulatedPod, _: None, terminated_at: float, now: float) -> None:
        """Its messages go back to where they stood in the queue."""
        if pod.state == DRAINING:
            lost = sorted(event[4] for event in self._events if event[2] == self._finish and event[3] is pod)
            self.killed += len(lost)
            self.in_flight -= len(lost)
            self.queue.extendleft(reversed(lost))
            self._gone(pod, now)
            self._hand_out(now)


class Point(NamedTuple):
    """For the plots."""

    at: float
    replicas: int
    waiting: int


@dataclass(frozen=True, slots=True)
class Outcome:
    """See meshq.scaling.simulate.simulation._figures."""

    trace: str
    controller: str
    messages: int
    """All that entered the queue, with retries."""
    missed: float
    p50: float
    p99: float
    pod_seconds: float
    over_bound: float | None
    reversals: float
    moved: int
    cold_starts: int
    killed: int
    points: tuple[Point, ...]


class TroubledRun(SimulatedRun):
    """A rule may say that it `drains` or `spares_busy` (see TroubledCluster); meshq's does both."""

    def __init__(self, trace: Trace, make: Make, seed: int) -> None:
        super().__init__(trace, seed)
        self._rule: Controller = make(trace, self._random)
        self._points: list[Point] = []
        self._published, self._rate, self._reads_zero = 0, 0.0, False
        spares_busy, drains = (getattr(self._rule, name, True) for name in ("spares_busy", "drains"))
        self._cluster = self._troubled = TroubledCluster(trace, seed, spares_busy=spares_busy, drains=drains)

    def outcome(self, name: str) -> Outcome:
        found = super().figures().values()
        cluster = self._troubled
        return Outcome(
            self._trace.name, name, len(cluster.waits), *found, killed=cluster.killed, points=tuple(self._points[::5])
        )

    def _count(self, second: int) -> None:
        counted_at, published = self._counts["counted_at"], self._troubled.published
        super()._count(second)
        self._reads_zero = any(missing and span.holds(second) for span, missing in self._trace.outages)
        self._rate = 0.0 if counted_at is None else (published - self._published) / (second - counted_at)
        self._published = published

    def _report(self, second: int) -> None:
        super()._report(second)
        if self._reports is not NOT_REPORTED:
            self._reports["failed"] = self._troubled.failed

    def _decide(self, second: int) -> None:
        cluster, rule = self._troubled, self._rule
        cluster.replace(second)
        if not cluster.ordered and cluster.queue:
            self._scale(rule.wake(second), second)
        if rule.every == 1 or second % rule.every == self._asks_at:
            self._scale(rule.step(self._seen(second)), second)
        self._points.append(Point(second, len(cluster.pods), len(cluster.queue)))

    def _seen(self, second: int) -> SimulatedLook:
        cluster = self._cluster
        counts = None
        if self._counts is not NOT_COUNTED:
            counts = QueueCounts(*self._counts.values(), self._published, self._rate)
        return SimulatedLook(
            now=float(second),
            replicas=cluster.ordered,
            there=len(cluster.pods),
            ready=cluster.ready,
            in_flight=cluster.in_flight,
            counts=counts,
            reads_zero=self._reads_zero,
            sample=partial(self._sample, second),
        )


def run(trace: Trace, make: Make, seed: int = 0, name: str = "") -> Outcome:
    """`name` is the rule's name in the outcome."""
    return TroubledRun(trace, make, seed).outcome(name)
