"""Replays a traffic trace second by second through the scaling algorithm.

The algorithm gets delayed and noisy statistics, as it would in a real mesh.
"""

import itertools
import math
from collections.abc import Sequence
from random import Random
from typing import Any, NamedTuple

from meshq.core.scaling import recommender
from meshq.core.scaling.history import EMPTY_HISTORY
from meshq.core.scaling.model import SAMPLE_INTERVAL_SECONDS, Sample
from meshq.scaling.simulate.cluster import SimulatedCluster
from meshq.scaling.simulate.traces import Trace

STARTUP_QUANTILE = 0.9
MEASUREMENT_NOISE = 0.1
"""Maximum relative error of the measured service times."""
NO_COUNTS: dict[str, Any] = dict.fromkeys(("counted_at", "waiting", "in_flight", "dequeued"))
NO_REPORTS: dict[str, Any] = dict.fromkeys(("reported_at", "slots", "busy_seconds", "busy_squares", "handled"))


class SimulatedRun:
    """One deterministic replay of a trace.

    Args:
        trace: The trace to replay.
        seed: Seeds the startup times, the measurement errors and the offsets of the periodic samples.
    """

    def __init__(self, trace: Trace, seed: int) -> None:
        phases = Random(f"phases:{trace.name}:{seed}")
        self._trace = trace
        self._random = Random(f"controller:{trace.name}:{seed}")
        self._cluster = SimulatedCluster(trace, seed)
        self._count_phase, self._report_phase, self._decision_phase = (
            phases.randrange(int(SAMPLE_INTERVAL_SECONDS)) for _ in range(3)
        )
        self._counts = NO_COUNTS
        """The simulated broker's latest queue statistics, as keyword arguments for `Sample`."""
        self._reports = NO_REPORTS
        """The simulated sidecars' latest load reports, as keyword arguments for `Sample`."""
        self._busy = self._busy_squares = 0.0
        self._history = EMPTY_HISTORY
        self._changes = [ReplicaChange(0.0, trace.replicas)]

    def run(self) -> dict[str, Any]:
        cluster = self._cluster
        for second in range(int(self._trace.duration)):
            cluster.run_until(second)
            if second % SAMPLE_INTERVAL_SECONDS == self._count_phase:
                self._update_counts(second)
            if second % SAMPLE_INTERVAL_SECONDS == self._report_phase:
                self._update_reports(second)
            self._decide(second)
        cluster.run_until(self._trace.duration)
        cluster.close(self._trace.duration)
        return _summarize_run(self._trace, cluster, self._changes)

    def _update_counts(self, second: int) -> None:
        cluster = self._cluster
        self._counts = NO_COUNTS
        if not any(outage.span.contains(second) for outage in self._trace.outages):
            counts = (second, len(cluster.queue), cluster.in_flight, cluster.dequeued)
            self._counts = dict(zip(NO_COUNTS, counts, strict=True))

    def _update_reports(self, second: int) -> None:
        cluster, last = self._cluster, self._reports
        if not cluster.ready and last is NO_REPORTS:
            return
        cluster.report(second)
        error = 1 + self._random.uniform(-MEASUREMENT_NOISE, MEASUREMENT_NOISE)
        self._reports = {
            "reported_at": second,
            "slots": self._trace.slots,
            "busy_seconds": (last["busy_seconds"] or 0.0) + error * (cluster.busy_seconds - self._busy),
            "busy_squares": (last["busy_squares"] or 0.0) + error**2 * (cluster.busy_squares - self._busy_squares),
            "handled": cluster.dequeued,
            "failed": 0,
        }
        self._busy, self._busy_squares = cluster.busy_seconds, cluster.busy_squares

    def _decide(self, second: int) -> None:
        cluster, policy = self._cluster, self._trace.policy
        if not cluster.desired and cluster.queue:
            self._history, decision = recommender.activate(self._history, second, policy)
            self._scale(decision.desired, second)
        if second % SAMPLE_INTERVAL_SECONDS == self._decision_phase:
            self._history, decision = recommender.recommend(self._history, self._build_sample(second), policy)
            self._scale(decision.desired, second)

    def _build_sample(self, second: int) -> Sample:
        startup_times = sorted(self._cluster.startup_times)
        return Sample(
            at=float(second),
            replicas=len(self._cluster.pods),
            ready=self._cluster.ready,
            startup_seconds=startup_times[int(STARTUP_QUANTILE * (len(startup_times) - 1))] if startup_times else None,
            **self._counts,
            **self._reports,
        )

    def _scale(self, desired: int | None, second: int) -> None:
        if desired is not None and desired != self._cluster.desired:
            self._cluster.scale(desired, second)
            self._changes.append(ReplicaChange(second, desired))


# --- run summary ---

REVERSAL_WINDOW_SECONDS = 600.0
"""A scaling step in the opposite direction within this time of the previous step counts as a reversal."""


class ReplicaChange(NamedTuple):
    """A change of the desired replica count, at a time in seconds from the start of the trace."""

    at: float
    replicas: int


def _summarize_run(trace: Trace, cluster: SimulatedCluster, changes: Sequence[ReplicaChange]) -> dict[str, Any]:
    """Return the results of a finished simulation. `changes` starts with the initial replica count.

    `missed` is the percentage of messages that waited longer than the target. `overBound` is `podSeconds` divided by
    the minimum for fully utilized replicas, or None if there was no work. `reversals` is per hour.
    """
    waits = sorted(cluster.waits)
    min_pod_seconds = trace.total_work_seconds / trace.slots
    return {
        "missed": 100 * sum(wait > trace.policy.wait for wait in waits) / len(waits) if waits else 0.0,
        "p50": _quantile(waits, 0.5),
        "p99": _quantile(waits, 0.99),
        "podSeconds": cluster.pod_seconds,
        "overBound": cluster.pod_seconds / min_pod_seconds if min_pod_seconds else None,
        "reversals": count_reversals(changes) * 3600 / trace.duration,
        "moved": sum(abs(now.replicas - last.replicas) for last, now in itertools.pairwise(changes)),
        "coldStarts": sum(last.replicas == 0 for last in changes[:-1]),
    }


def count_reversals(changes: Sequence[ReplicaChange]) -> int:
    """Count the direction changes that occur within `REVERSAL_WINDOW_SECONDS` of the previous change."""
    steps = [(now.at, now.replicas > before.replicas) for before, now in itertools.pairwise(changes)]
    pairs = itertools.pairwise(steps)
    return sum(up != last_up and at - last_at <= REVERSAL_WINDOW_SECONDS for (last_at, last_up), (at, up) in pairs)


def _quantile(sorted_values: Sequence[float], quantile: float) -> float:
    """Return a quantile by the nearest-rank method, or 0 if there are no values."""
    return sorted_values[max(0, math.ceil(quantile * len(sorted_values)) - 1)] if sorted_values else 0.0


def trace_as_json(trace: Trace) -> dict[str, Any]:
    """Return a JSON summary of the trace, without its messages."""
    return {
        "trace": trace.name,
        "messages": len(trace.arrivals),
        "duration": round(trace.duration, 1),
        "service": round(trace.mean_service_seconds, 3),
        "slots": trace.slots,
        "wait": trace.policy.wait,
        "min": trace.policy.min,
        "max": trace.policy.max,
    }
