"""Replays a traffic trace second by second through the scaling algorithm.

The algorithm gets delayed and noisy statistics, as it would in a real mesh.
"""

import itertools
import math
from collections.abc import Sequence
from random import Random
from typing import Any, NamedTuple

from meshq.core.scaling.model import SAMPLE_INTERVAL_SECONDS, Sample
from meshq.scaling.algorithm import recommender
from meshq.scaling.algorithm.history import EMPTY_HISTORY
from meshq.scaling.simulate.cluster import SimulatedCluster
from meshq.scaling.simulate.traces import Trace

STARTUP_QUANTILE = 0.9
MEASUREMENT_NOISE = 0.1
"""Maximum relative error of the measured service times."""
UNKNOWN_QUEUE_STATS_FIELDS: dict[str, Any] = dict.fromkeys(("counted_at", "waiting", "in_flight", "dequeued"))
UNKNOWN_REPORT_FIELDS: dict[str, Any] = dict.fromkeys(
    ("reported_at", "slots", "busy_seconds", "busy_squares", "handled")
)


class SimulatedRun:
    """One deterministic replay of a trace.

    Args:
        trace: The trace to replay.
        seed: Seeds the startup times, the measurement errors and the offsets of the periodic samples.
    """

    def __init__(self, trace: Trace, seed: int) -> None:
        offset_random = Random(f"phases:{trace.name}:{seed}")
        self._trace = trace
        self._random = Random(f"controller:{trace.name}:{seed}")
        self._cluster = SimulatedCluster(trace, seed)
        self._queue_stats_offset_seconds = offset_random.randrange(int(SAMPLE_INTERVAL_SECONDS))
        self._report_offset_seconds = offset_random.randrange(int(SAMPLE_INTERVAL_SECONDS))
        self._decision_offset_seconds = offset_random.randrange(int(SAMPLE_INTERVAL_SECONDS))
        self._queue_stats_fields = UNKNOWN_QUEUE_STATS_FIELDS
        """The simulated broker's latest queue statistics, as keyword arguments for `Sample`."""
        self._report_fields = UNKNOWN_REPORT_FIELDS
        """The simulated sidecars' latest load reports, as keyword arguments for `Sample`."""
        self._last_busy_seconds = 0.0
        self._last_squared_service_seconds_sum = 0.0
        self._history = EMPTY_HISTORY
        self._replica_changes = [ReplicaChange(at=0.0, replicas=trace.replicas)]

    def run(self) -> dict[str, Any]:
        cluster = self._cluster
        for second in range(int(self._trace.duration)):
            cluster.run_until(second)
            if second % SAMPLE_INTERVAL_SECONDS == self._queue_stats_offset_seconds:
                self._update_counts(second)
            if second % SAMPLE_INTERVAL_SECONDS == self._report_offset_seconds:
                self._update_reports(second)
            self._decide(second)
        cluster.run_until(self._trace.duration)
        cluster.close(self._trace.duration)
        return _summarize_run(self._trace, cluster, self._replica_changes)

    def _update_counts(self, second: int) -> None:
        cluster = self._cluster
        self._queue_stats_fields = UNKNOWN_QUEUE_STATS_FIELDS
        if not any(outage.time_range.contains(second) for outage in self._trace.outages):
            self._queue_stats_fields = {
                "counted_at": second,
                "waiting": len(cluster.queue),
                "in_flight": cluster.in_flight,
                "dequeued": cluster.dequeued_count,
            }

    def _update_reports(self, second: int) -> None:
        cluster = self._cluster
        last_report = self._report_fields
        if not cluster.ready_replicas and last_report is UNKNOWN_REPORT_FIELDS:
            return
        cluster.report(second)
        noise_factor = 1 + self._random.uniform(-MEASUREMENT_NOISE, MEASUREMENT_NOISE)
        new_seconds = cluster.busy_seconds - self._last_busy_seconds
        new_squares = cluster.squared_service_seconds_sum - self._last_squared_service_seconds_sum
        self._report_fields = {
            "reported_at": second,
            "slots": self._trace.slots,
            "busy_seconds": (last_report["busy_seconds"] or 0.0) + noise_factor * new_seconds,
            "busy_squares": (last_report["busy_squares"] or 0.0) + noise_factor**2 * new_squares,
            "handled": cluster.dequeued_count,
            "failed": 0,
        }
        self._last_busy_seconds = cluster.busy_seconds
        self._last_squared_service_seconds_sum = cluster.squared_service_seconds_sum

    def _decide(self, second: int) -> None:
        cluster = self._cluster
        policy = self._trace.policy
        if not cluster.desired and cluster.queue:
            self._history, decision = recommender.activate(self._history, second, policy)
            self._scale(decision.desired, second)
        if second % SAMPLE_INTERVAL_SECONDS == self._decision_offset_seconds:
            self._history, decision = recommender.recommend(self._history, self._build_sample(second), policy)
            self._scale(decision.desired, second)

    def _build_sample(self, second: int) -> Sample:
        startup_times = sorted(self._cluster.startup_times)
        return Sample(
            at=float(second),
            replicas=len(self._cluster.pods),
            ready=self._cluster.ready_replicas,
            startup_seconds=startup_times[int(STARTUP_QUANTILE * (len(startup_times) - 1))] if startup_times else None,
            **self._queue_stats_fields,
            **self._report_fields,
        )

    def _scale(self, desired_replicas: int | None, second: int) -> None:
        if desired_replicas is not None and desired_replicas != self._cluster.desired:
            self._cluster.scale(desired_replicas, second)
            self._replica_changes.append(ReplicaChange(second, desired_replicas))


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
    waits = sorted(cluster.wait_times)
    min_pod_seconds = trace.total_work_seconds / trace.slots
    return {
        "missed": 100 * sum(wait > trace.policy.wait for wait in waits) / len(waits) if waits else 0.0,
        "p50": _quantile(waits, quantile=0.5),
        "p99": _quantile(waits, quantile=0.99),
        "podSeconds": cluster.pod_seconds,
        "overBound": cluster.pod_seconds / min_pod_seconds if min_pod_seconds else None,
        "reversals": count_reversals(changes) * 3600 / trace.duration,
        "moved": sum(
            abs(change.replicas - previous_change.replicas) for previous_change, change in itertools.pairwise(changes)
        ),
        "coldStarts": sum(previous_change.replicas == 0 for previous_change in changes[:-1]),
    }


def count_reversals(changes: Sequence[ReplicaChange]) -> int:
    """Count the direction changes that occur within `REVERSAL_WINDOW_SECONDS` of the previous change."""
    steps = [
        (change.at, change.replicas > previous_change.replicas)
        for previous_change, change in itertools.pairwise(changes)
    ]
    pairs = itertools.pairwise(steps)
    return sum(
        is_scale_up != was_scale_up and at - last_at <= REVERSAL_WINDOW_SECONDS
        for (last_at, was_scale_up), (at, is_scale_up) in pairs
    )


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
