"""Replays a trace: meshq scales a simulated service second by second, from the figures it would really see."""

import itertools
import math
from collections.abc import Sequence
from random import Random
from typing import Any, NamedTuple

from meshq.core.scaling import recommender as decide
from meshq.core.scaling.history import START
from meshq.core.scaling.model import EVERY, Sample
from meshq.scaling.simulate.cluster import SimulatedCluster
from meshq.scaling.simulate.traces import Trace

LEAD_QUANTILE = 0.9
NOISE = 0.1
"""The largest relative error of measured busy times."""
NOT_COUNTED: dict[str, Any] = dict.fromkeys(("counted_at", "waiting", "in_flight", "done"))
NOT_REPORTED: dict[str, Any] = dict.fromkeys(("reported_at", "slots", "busy", "busy_squares", "handled"))


class SimulatedRun:
    """The same trace and seed give the same figures. The seed decides start-up leads, errors of measurement, and the
    times of looks within their periods."""

    def __init__(self, trace: Trace, seed: int) -> None:
        phases = Random(f"phases:{trace.name}:{seed}")
        self._trace = trace
        self._random = Random(f"controller:{trace.name}:{seed}")
        self._cluster = SimulatedCluster(trace, seed)
        self._counts_at, self._reports_at, self._asks_at = (phases.randrange(int(EVERY)) for _ in range(3))
        self._counts = NOT_COUNTED
        """The broker's statistics, as fields of a Sample."""
        self._reports = NOT_REPORTED
        """The sidecars' reports, as fields of a Sample."""
        self._busy = self._squares = 0.0
        self._memory = START
        self._changes = [Change(0.0, trace.replicas)]

    def figures(self) -> dict[str, Any]:
        cluster = self._cluster
        for second in range(int(self._trace.lasts)):
            cluster.run_until(second)
            if second % EVERY == self._counts_at:
                self._count(second)
            if second % EVERY == self._reports_at:
                self._report(second)
            self._decide(second)
        cluster.run_until(self._trace.lasts)
        cluster.close(self._trace.lasts)
        return _figures(self._trace, cluster, self._changes)

    def _count(self, second: int) -> None:
        cluster = self._cluster
        self._counts = NOT_COUNTED
        if not any(outage.span.holds(second) for outage in self._trace.outages):
            counts = (second, len(cluster.queue), cluster.in_flight, cluster.done)
            self._counts = dict(zip(NOT_COUNTED, counts, strict=True))

    def _report(self, second: int) -> None:
        cluster, last = self._cluster, self._reports
        if not cluster.ready and last is NOT_REPORTED:
            return
        cluster.report(second)
        error = 1 + self._random.uniform(-NOISE, NOISE)
        self._reports = {
            "reported_at": second,
            "slots": self._trace.slots,
            "busy": (last["busy"] or 0.0) + error * (cluster.busy - self._busy),
            "busy_squares": (last["busy_squares"] or 0.0) + error**2 * (cluster.busy_squares - self._squares),
            "handled": cluster.done,
            "failed": 0,
        }
        self._busy, self._squares = cluster.busy, cluster.busy_squares

    def _decide(self, second: int) -> None:
        cluster, policy = self._cluster, self._trace.policy
        if not cluster.ordered and cluster.queue:
            self._memory, decision = decide.woken(self._memory, second, policy)
            self._scale(decision.desired, second)
        if second % EVERY == self._asks_at:
            self._memory, decision = decide.advance(self._memory, self._sample(second), policy)
            self._scale(decision.desired, second)

    def _sample(self, second: int) -> Sample:
        leads = sorted(self._cluster.leads)
        return Sample(
            at=float(second),
            replicas=len(self._cluster.pods),
            ready=self._cluster.ready,
            lead=leads[int(LEAD_QUANTILE * (len(leads) - 1))] if leads else None,
            **self._counts,
            **self._reports,
        )

    def _scale(self, wanted: int | None, second: int) -> None:
        if wanted is not None and wanted != self._cluster.ordered:
            self._cluster.scale(wanted, second)
            self._changes.append(Change(second, wanted))


# --- the figures of a run ---------------------------------------------------------------------------------------------

REVERSED_WITHIN = 600.0
"""Seconds. A change in the other direction within this time of the last one is a reversal."""


class Change(NamedTuple):
    at: float
    replicas: int


def _figures(trace: Trace, cluster: SimulatedCluster, changes: Sequence[Change]) -> dict[str, Any]:
    """The results of a closed cluster. `changes` starts with the initial replicas. `missed` is the percentage of
    messages that waited longer than the target; `overBound` is `podSeconds` relative to replicas that are always busy
    (None without work); `reversals` is per hour.
    """
    waits = sorted(cluster.waits)
    bound = trace.work / trace.slots
    return {
        "missed": 100 * sum(wait > trace.policy.wait for wait in waits) / len(waits) if waits else 0.0,
        "p50": _quantile(waits, 0.5),
        "p99": _quantile(waits, 0.99),
        "podSeconds": cluster.pod_seconds,
        "overBound": cluster.pod_seconds / bound if bound else None,
        "reversals": reversals(changes) * 3600 / trace.lasts,
        "moved": sum(abs(now.replicas - last.replicas) for last, now in itertools.pairwise(changes)),
        "coldStarts": sum(last.replicas == 0 for last in changes[:-1]),
    }


def reversals(changes: Sequence[Change]) -> int:
    """Counts the changes of direction that come within REVERSED_WITHIN of the previous change."""
    steps = [(now.at, now.replicas > before.replicas) for before, now in itertools.pairwise(changes)]
    pairs = itertools.pairwise(steps)
    return sum(up != last_up and at - last_at <= REVERSED_WITHIN for (last_at, last_up), (at, up) in pairs)


def _quantile(ordered: Sequence[float], part: float) -> float:
    """By the nearest-rank method."""
    return ordered[max(0, math.ceil(part * len(ordered)) - 1)] if ordered else 0.0


def about(trace: Trace) -> dict[str, Any]:
    """The trace as JSON, without its messages."""
    return {
        "trace": trace.name,
        "messages": len(trace.arrivals),
        "lasts": round(trace.lasts, 1),
        "service": round(trace.service, 3),
        "slots": trace.slots,
        "wait": trace.policy.wait,
        "min": trace.policy.min,
        "max": trace.policy.max,
    }
