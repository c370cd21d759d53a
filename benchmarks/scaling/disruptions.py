"""Extends the scaling simulation with other rules, rollouts, slow or failing work, and termination by SIGTERM."""

import math
from dataclasses import dataclass, fields
from functools import partial
from random import Random
from typing import NamedTuple

from benchmarks.scaling.observations import Observation, QueueCounts, RuleFactory, ScalingRule
from meshq.scaling.simulate.cluster import DRAINING, READY, TERMINATED, Message, SimulatedCluster, SimulatedPod
from meshq.scaling.simulate.simulation import UNKNOWN_QUEUE_STATS_FIELDS, UNKNOWN_REPORT_FIELDS, SimulatedRun
from meshq.scaling.simulate.traces import TimeRange, Trace

RETRY_DELAYS = (1.0, 5.0, 30.0, 120.0)
"""Retry delays in seconds, by attempt. A message that fails after the last retry is dead-lettered."""
MAX_SURGE_RATIO = 0.25
"""`maxSurge` and `maxUnavailable` of a rollout, as a share of the desired replicas (the Kubernetes default)."""


class Slowdown(NamedTuple):
    """A period in which newly started work takes `factor` times as long."""

    span: TimeRange
    factor: float


class FailurePeriod(NamedTuple):
    """A period in which `share` of the completed messages fail and are retried after a delay."""

    span: TimeRange
    share: float


@dataclass(frozen=True, slots=True)
class DisruptedTrace(Trace):
    rollouts: tuple[float, ...] = ()
    """Times at which the Deployment starts to replace all its replicas, as for a new version."""
    slow: tuple[Slowdown, ...] = ()
    failing: tuple[FailurePeriod, ...] = ()


def as_disrupted_trace(trace: Trace) -> DisruptedTrace:
    return (
        trace
        if isinstance(trace, DisruptedTrace)
        else DisruptedTrace(**{f.name: getattr(trace, f.name) for f in fields(trace)})
    )


class DisruptedCluster(SimulatedCluster):
    def __init__(self, trace: Trace, seed: int, *, spares_busy: bool = True, drains: bool = True) -> None:
        """Create the cluster.

        Args:
            trace: The traffic to simulate.
            seed: Seed for startup times and failures.
            spares_busy: Terminate the least busy replicas first. If False, terminate the newest first, as Kubernetes
                does.
            drains: Let terminating replicas finish their messages without a time limit. If False, kill them after the
                grace period.
        """
        self.spares_busy = spares_busy
        self.drains = drains
        self.killed = 0
        """Number of messages that were in flight when a replica's grace period ended."""
        self.failed = 0
        self._retried = 0
        self._disruptions = as_disrupted_trace(trace)
        self._failure_random = Random(f"failures:{trace.name}:{seed}")
        self._rollout_started_at = -math.inf
        """Start time of the latest rollout. Replicas created before it are replaced."""
        self._terminated: set[SimulatedPod] = set()
        super().__init__(trace, seed)

    @property
    def published(self) -> int:
        """The number of messages that have entered the queue, including retries."""
        return self._next_arrival_index + self._retried

    def scale(self, desired_replicas: int, now: float) -> None:
        if self._outdated:  # during a rollout, `advance_rollout` creates and terminates the pods
            self.desired = desired_replicas
        else:
            super().scale(desired_replicas, now)

    def advance_rollout(self, now: float) -> None:
        """Create new replicas up to the surge limit, and retire old ones as they become ready. Call every second."""
        if now in self._disruptions.rollouts:
            self._rollout_started_at = now
        old, ordered = self._outdated, self.desired
        if not old:
            return
        saved_flags, self.spares_busy, self.drains = (self.spares_busy, self.drains), False, False
        new = len(self.pods) - len(old)
        self._create_pods(min(ordered - new, ordered + math.ceil(MAX_SURGE_RATIO * ordered) - len(self.pods)), now)
        min_available = ordered - math.floor(MAX_SURGE_RATIO * ordered)
        for pod in sorted(old, key=lambda pod: pod.state == READY):
            if pod.state != READY or self.ready_replicas > min_available:
                self._terminate(pod, now)
        if not self._outdated:
            self.scale(ordered, now)
        self.spares_busy, self.drains = saved_flags

    @property
    def _outdated(self) -> list[SimulatedPod]:
        return [pod for pod in self.pods if pod.created_at < self._rollout_started_at]

    def _deletion_rank(self, pod: SimulatedPod) -> tuple[float, ...]:
        ready, reported, *age = super()._deletion_rank(pod)
        return ready, reported if self.spares_busy else 0, *age

    def _get_service_seconds(self, message: Message, now: float) -> float:
        return math.prod((message[1], *(factor for span, factor in self._disruptions.slow if span.contains(now))))

    def _finish_message(self, pod: SimulatedPod, message: Message, started_at: float, now: float) -> None:
        if pod.state != TERMINATED:
            self._maybe_fail(message, now)
            super()._finish_message(pod, message, started_at, now)
            if pod in self._terminated and not pod.in_flight:
                self._remove_pod(pod, now)

    def _maybe_fail(self, message: Message, now: float) -> None:
        for span, failure_ratio in self._disruptions.failing:
            if span.contains(now) and self._failure_random.random() < failure_ratio:
                self.failed += 1
                _, work, failures = (*message, 0)[:3]
                if failures < len(RETRY_DELAYS):
                    retry_at = now + RETRY_DELAYS[int(failures)]
                    self._schedule(retry_at, self._retry, None, (retry_at, work, failures + 1), now)

    def _retry(self, _: None, message: Message, failed_at: float, now: float) -> None:
        self._retried += 1
        self.queue.append(message)
        self._dispatch(now)

    def _terminate(self, pod: SimulatedPod, now: float) -> None:
        super()._terminate(pod, now)
        if pod.state == DRAINING and not self.drains:
            if pod.in_flight:
                self._terminated.add(pod)
                self._schedule(now + self._trace.grace, self._kill, pod, None, now)
            else:
                self._remove_pod(pod, now)

    def _kill(self, pod: SimulatedPod, _: None, terminated_at: float, now: float) -> None:
        """Kill a pod whose grace period has ended, and requeue its messages at the head of the queue."""
        if pod.state == DRAINING:
            lost = sorted(
                event.message for event in self._events if event.handler == self._finish_message and event.pod is pod
            )
            self.killed += len(lost)
            self.in_flight -= len(lost)
            self.queue.extendleft(reversed(lost))
            self._remove_pod(pod, now)
            self._dispatch(now)


class PlotPoint(NamedTuple):
    """The state of a run at one point in time, for the plots."""

    at: float
    replicas: int
    waiting: int


@dataclass(frozen=True, slots=True)
class RunOutcome:
    """The metrics of one run. See `meshq.scaling.simulate.simulation._summarize_run`."""

    trace: str
    controller: str
    messages: int
    """Number of messages that entered the queue, including retries."""
    missed: float
    p50: float
    p99: float
    pod_seconds: float
    over_bound: float | None
    reversals: float
    moved: int
    cold_starts: int
    killed: int
    points: tuple[PlotPoint, ...]


class DisruptedRun(SimulatedRun):
    """A simulation of any scaling rule on a `DisruptedCluster`.

    A rule may set the attributes `drains` and `spares_busy` (see `DisruptedCluster`). Both default to True, as for
    meshq.
    """

    def __init__(self, trace: Trace, rule_factory: RuleFactory, seed: int) -> None:
        super().__init__(trace, seed)
        self._rule: ScalingRule = rule_factory(trace, self._random)
        self._points: list[PlotPoint] = []
        self._published, self._rate, self._reads_zero = 0, 0.0, False
        spares_busy, drains = (getattr(self._rule, name, True) for name in ("spares_busy", "drains"))
        self._cluster = self._disrupted_cluster = DisruptedCluster(trace, seed, spares_busy=spares_busy, drains=drains)

    def outcome(self, name: str) -> RunOutcome:
        metrics = super().run().values()
        cluster = self._disrupted_cluster
        return RunOutcome(
            self._trace.name,
            name,
            len(cluster.wait_times),
            *metrics,
            killed=cluster.killed,
            points=tuple(self._points[::5]),
        )

    def _update_counts(self, second: int) -> None:
        counted_at, published = self._queue_stats_fields["counted_at"], self._disrupted_cluster.published
        super()._update_counts(second)
        self._reads_zero = any(missing and span.contains(second) for span, missing in self._trace.outages)
        self._rate = 0.0 if counted_at is None else (published - self._published) / (second - counted_at)
        self._published = published

    def _update_reports(self, second: int) -> None:
        super()._update_reports(second)
        if self._report_fields is not UNKNOWN_REPORT_FIELDS:
            self._report_fields["failed"] = self._disrupted_cluster.failed

    def _decide(self, second: int) -> None:
        cluster, rule = self._disrupted_cluster, self._rule
        cluster.advance_rollout(second)
        if not cluster.desired and cluster.queue:
            self._scale(rule.activate(second), second)
        if rule.poll_interval == 1 or second % rule.poll_interval == self._decision_offset_seconds:
            self._scale(rule.step(self._observe(second)), second)
        self._points.append(PlotPoint(second, len(cluster.pods), len(cluster.queue)))

    def _observe(self, second: int) -> Observation:
        cluster = self._cluster
        counts = None
        if self._queue_stats_fields is not UNKNOWN_QUEUE_STATS_FIELDS:
            counts = QueueCounts(*self._queue_stats_fields.values(), self._published, self._rate)
        return Observation(
            now=float(second),
            replicas=cluster.desired,
            live_replicas=len(cluster.pods),
            ready=cluster.ready_replicas,
            in_flight=cluster.in_flight,
            counts=counts,
            reads_zero=self._reads_zero,
            sample=partial(self._build_sample, second),
        )


def run(trace: Trace, rule_factory: RuleFactory, seed: int = 0, name: str = "") -> RunOutcome:
    """Simulate a rule on a trace. `name` labels the rule in the outcome."""
    return DisruptedRun(trace, rule_factory, seed).outcome(name)
