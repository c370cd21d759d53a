"""The scaling rules that meshq is compared with.

Their parameters are relative to a trace's target wait and service time, as an operator who knows both would set them.
"""

import math
from collections import deque
from random import Random
from typing import Any, ClassVar

from benchmarks.scaling.observations import Observation, QueueCounts
from meshq.core.scaling.model import SAMPLE_INTERVAL_SECONDS, Decision
from meshq.scaling.algorithm import recommender
from meshq.scaling.algorithm.history import EMPTY_HISTORY
from meshq.scaling.simulate.traces import Trace

# --- The decision logic of the Kubernetes HorizontalPodAutoscaler: tolerance, stabilization, policies ---

HPA_SYNC_PERIOD_SECONDS = 15
"""Interval between two evaluations of the metric."""
TOLERANCE = 0.1
MAX_SCALE_UP_PODS = 4
"""By default, the HPA adds this many pods per evaluation or doubles the count, whichever is more."""
_EPSILON = 1e-9
"""Absorbs floating-point error, so that 3.0000000000000004 replicas round up to 3."""


def replicas_for_average_value(total: float, target: float, current: int, tolerance: float = TOLERANCE) -> int:
    """Return the replicas for an external metric with an AverageValue target. `target` is per replica."""
    if current and abs(1 - total / (target * current)) <= tolerance:
        return current
    return math.ceil(total / target - _EPSILON)


def replicas_for_utilisation(
    utilisation: float, target: float, current: int, ready: int, tolerance: float = TOLERANCE
) -> int:
    """Return the replicas for a resource metric. `utilisation` is the mean over the ready replicas.

    When scaling up, replicas that are not ready count as idle.
    """
    ratio = utilisation / target
    if ratio > 1 and ready < current:
        ratio = utilisation * ready / current / target
        if ratio < 1:
            return current
        return current if abs(1 - ratio) <= tolerance else math.ceil(ratio * current - _EPSILON)
    if abs(1 - ratio) <= tolerance:
        return current
    return math.ceil(ratio * ready - _EPSILON)


class Hpa:
    """One HorizontalPodAutoscaler. Call `step` every `HPA_SYNC_PERIOD_SECONDS` while there are replicas.

    Args:
        min_replicas: Lower bound; at least 1 is used.
        max_replicas: Upper bound.
        window: Scale-down stabilization window, in seconds.
        unlimited_scale_up: Whether the scaling policies allow any increase, as in meshq's manifests.
    """

    def __init__(
        self, min_replicas: int, max_replicas: int, window: float, *, unlimited_scale_up: bool = False
    ) -> None:
        self._min_replicas = max(1, min_replicas)
        self._max_replicas = max_replicas
        self._window = window
        self._unlimited_scale_up = unlimited_scale_up
        self._recommendations: deque[tuple[float, int]] = deque()

    def step(self, now: float, current: int, desired: int) -> int:
        """Apply stabilization, scaling policies and bounds to the replica count that the metric calls for."""
        while self._recommendations and self._recommendations[0][0] <= now - self._window:
            self._recommendations.popleft()
        self._recommendations.append((now, desired))
        if desired < current:
            desired = min(current, max(recommendation for _, recommendation in self._recommendations))
        if not self._unlimited_scale_up:
            desired = min(desired, max(2 * current, current + MAX_SCALE_UP_PODS))
        return max(self._min_replicas, min(desired, self._max_replicas))


# --- the rules ---

KEDA_DEFAULT_POLL_SECONDS = 30
"""KEDA's default `pollingInterval`, which governs scaling from and to zero."""
KEDA_COOLDOWN_SECONDS = 300
"""KEDA's default `cooldownPeriod`: the idle time before it scales to zero."""
KEDA_MANIFEST_POLL_SECONDS = 15
"""The `pollingInterval` in the manifest that meshq generates, which governs scaling to zero."""
_ZERO_COUNTS = QueueCounts(at=0.0, waiting=0, in_flight=0, dequeued=0, published=0, rate=0.0)


class _BaselineRule:
    """A rule that only polls, gets no activation signal, and lets Kubernetes choose the replicas to terminate."""

    poll_interval: ClassVar[int] = 1
    spares_busy: ClassVar[bool] = False
    drains: ClassVar[bool] = False

    def activate(self, now: float) -> None:
        return None


class KedaRule(_BaselineRule):
    """KEDA's RabbitMQ scaler, with a queue length trigger and optionally a publish rate trigger.

    Args:
        trace: The traffic to simulate.
        random: Source of the poll offsets.
        depth: The queue length target per replica, as a fraction of the messages that a replica handles within the
            target wait. KEDA counts in-flight messages too.
        window: The HPA's scale-down stabilization window, in seconds.
        load: The publish rate target per replica, as a fraction of its capacity. None disables the trigger.
    """

    def __init__(self, trace: Trace, random: Random, *, depth: float, window: float, load: float | None = None) -> None:
        replica_rate = trace.slots / trace.mean_service_seconds
        self._depth = max(1.0, depth * trace.policy.wait * replica_rate)
        self._rate = None if load is None else load * replica_rate
        self._policy = trace.policy
        self._hpa = Hpa(trace.policy.min, trace.policy.max, window)
        self._poll_phase, self._sync_phase = (
            random.randrange(KEDA_DEFAULT_POLL_SECONDS),
            random.randrange(HPA_SYNC_PERIOD_SECONDS),
        )
        self._active_at = 0.0

    def step(self, observation: Observation) -> int | None:
        second = int(observation.now)
        counts = observation.counts or (_ZERO_COUNTS if observation.reads_zero else None)
        if counts is None:
            return None
        if (
            second % KEDA_DEFAULT_POLL_SECONDS == self._poll_phase
            and (switched := self._scale_from_or_to_zero(observation, counts)) is not None
        ):
            return switched
        if second % HPA_SYNC_PERIOD_SECONDS == self._sync_phase and observation.replicas:
            return self._hpa.step(
                observation.now, observation.replicas, self._desired_replicas(counts, observation.replicas)
            )
        return None

    def _scale_from_or_to_zero(self, observation: Observation, counts: QueueCounts) -> int | None:
        if counts.waiting + counts.in_flight or (self._rate is not None and counts.rate):
            self._active_at = observation.now
            return None if observation.replicas else max(1, self._policy.min)
        is_cooled_down = (
            observation.replicas and not self._policy.min and observation.now - self._active_at >= KEDA_COOLDOWN_SECONDS
        )
        return 0 if is_cooled_down else None

    def _desired_replicas(self, counts: QueueCounts, current: int) -> int:
        """Return the highest replica count over all metrics, as the HPA does."""
        desired = replicas_for_average_value(counts.waiting + counts.in_flight, self._depth, current)
        return (
            desired
            if self._rate is None
            else max(desired, replicas_for_average_value(counts.rate, self._rate, current))
        )


class AwsBacklogRule(_BaselineRule):
    """AWS's "backlog per instance" rule for queues. It never scales to zero, where the metric is undefined.

    Args:
        trace: The traffic to simulate.
        random: Source of the poll offset.
        backlog: The backlog target per instance, as a fraction of the messages that it handles within the target wait.
        period: Poll interval, in seconds.
        calm: Seconds for which the metric must call for fewer replicas before the rule scales down.
    """

    def __init__(self, trace: Trace, random: Random, *, backlog: float, period: int, calm: float) -> None:
        self._target = max(1.0, backlog * trace.policy.wait * trace.slots / trace.mean_service_seconds)
        self._min_replicas, self._max_replicas = max(1, trace.policy.min), trace.policy.max
        self._period, self._poll_phase = period, random.randrange(period)
        self._scale_down_delay = calm
        self._last_needed_at = 0.0
        """The last time at which the metric called for at least the current replica count."""

    def step(self, observation: Observation) -> int | None:
        if int(observation.now) % self._period != self._poll_phase:
            return None
        counts = observation.counts or (_ZERO_COUNTS if observation.reads_zero else None)
        if counts is None:
            return None if observation.replicas else self._min_replicas
        desired = max(self._min_replicas, min(math.ceil(counts.waiting / self._target), self._max_replicas))
        if desired >= observation.replicas:
            self._last_needed_at = observation.now
            return desired
        if observation.now - self._last_needed_at < self._scale_down_delay:
            return None
        self._last_needed_at = observation.now
        return desired


class UtilisationHpaRule(_BaselineRule):
    """An HPA on slot utilisation, equivalent to a CPU target for CPU-bound work. It never scales to zero.

    Args:
        trace: The traffic to simulate.
        random: Source of the evaluation offset.
        used: Target share of a replica's slots in use.
        window: Scale-down stabilization window, in seconds.
    """

    def __init__(self, trace: Trace, random: Random, *, used: float, window: float) -> None:
        self._target = used
        self._slots = trace.slots
        self._hpa = Hpa(trace.policy.min, trace.policy.max, window)
        self._sync_phase = random.randrange(HPA_SYNC_PERIOD_SECONDS)
        self._utilisation_samples: deque[float] = deque(maxlen=HPA_SYNC_PERIOD_SECONDS)
        """Utilisation in each recent second. Work on terminating replicas counts briefly, as in Kubernetes."""

    def step(self, observation: Observation) -> int | None:
        if observation.ready:
            self._utilisation_samples.append(min(1.0, observation.in_flight / (observation.ready * self._slots)))
        if not observation.replicas:
            return 1
        if (
            int(observation.now) % HPA_SYNC_PERIOD_SECONDS != self._sync_phase
            or not observation.ready
            or not self._utilisation_samples
        ):
            return None
        used = sum(self._utilisation_samples) / len(self._utilisation_samples)
        desired = replicas_for_utilisation(used, self._target, observation.replicas, observation.ready)
        return self._hpa.step(observation.now, observation.replicas, desired)


class MeshqRule:
    """meshq's own rule, as in meshq.scaling.simulate.simulation."""

    poll_interval: ClassVar[int] = int(SAMPLE_INTERVAL_SECONDS)
    rule: Any = recommender

    def __init__(self, trace: Trace, random: Random) -> None:
        self._policy = trace.policy
        self._history = EMPTY_HISTORY
        self._stale = False
        """Whether the metrics were missing or stale at the last step."""

    def step(self, observation: Observation) -> int | None:
        decision: Decision
        self._history, decision = self.rule.recommend(self._history, observation.sample(), self._policy)
        self._stale = decision.stale
        return decision.desired

    def activate(self, now: float) -> int | None:
        decision: Decision
        self._history, decision = self.rule.activate(self._history, now, self._policy)
        return decision.desired


class MeshqHpaRule(MeshqRule):
    """meshq's rule applied through KEDA and an HPA, with the settings of the generated manifest.

    The tolerance and stabilization windows are 0, and scale-up is unlimited. Replicas receive SIGTERM immediately and
    are killed after their grace period.
    """

    poll_interval: ClassVar[int] = 1
    drains: ClassVar[bool] = False

    def __init__(self, trace: Trace, random: Random) -> None:
        super().__init__(trace, random)
        self._hpa = Hpa(trace.policy.min, trace.policy.max, window=0.0, unlimited_scale_up=True)
        self._sample_phase, self._sync_phase = (
            random.randrange(super().poll_interval),
            random.randrange(HPA_SYNC_PERIOD_SECONDS),
        )
        self._poll_phase = random.randrange(KEDA_MANIFEST_POLL_SECONDS)
        self._desired: int | None = None

    def activate(self, now: float) -> int | None:
        """Start the minimum number of replicas: KEDA's push trigger only activates the workload."""
        self._desired = super().activate(now)
        return max(1, self._policy.min)

    def step(self, observation: Observation) -> int | None:
        second = int(observation.now)
        if second % MeshqRule.poll_interval == self._sample_phase:
            self._desired = super().step(observation)
        if self._desired is None or self._stale or not observation.replicas:
            return None  # with stale metrics, the HPA receives no value and keeps the replica count
        if self._desired == 0:
            return 0 if second % KEDA_MANIFEST_POLL_SECONDS == self._poll_phase else None
        return (
            self._hpa.step(observation.now, observation.replicas, self._desired)
            if second % HPA_SYNC_PERIOD_SECONDS == self._sync_phase
            else None
        )
