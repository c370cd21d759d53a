"""A simulated consumer group. A test describes each sampling interval and receives the scaling decision."""

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from meshq.core.scaling.model import SAMPLE_INTERVAL_SECONDS, Decision, Sample, ScalingPolicy
from meshq.scaling.algorithm import explain
from meshq.scaling.algorithm.history import EMPTY_HISTORY, ScalingHistory
from meshq.scaling.algorithm.recommender import recommend

START_TIME = 1000.0
IDLE_SAMPLE = Sample(
    at=START_TIME, counted_at=START_TIME, waiting=0, in_flight=0, dequeued=0.0, reported_at=START_TIME, replicas=1, ready=1, slots=1.0,
    busy_seconds=0.0, busy_squares=0.0, handled=0.0, failed=0.0,
)  # fmt: skip
"""A sample of one replica that has always been idle."""
NO_COUNTS: dict[str, Any] = {"counted_at": None, "waiting": None, "in_flight": None, "dequeued": None}
NO_REPORTS: dict[str, Any] = {
    "reported_at": None, "slots": None, "busy_seconds": None, "busy_squares": None, "handled": None, "failed": None,
}  # fmt: skip
NO_REGISTRY: dict[str, Any] = {**NO_REPORTS, "replicas": None, "ready": None}


def decide_after(history: Iterable[Sample], policy: ScalingPolicy) -> Decision:
    """The decision after all samples, the oldest first."""
    scaling_history, decision = EMPTY_HISTORY, explain.INITIAL_DECISION
    for sample in history:
        scaling_history, decision = recommend(scaling_history, sample, policy)
    return decision


def replace_sample(sample: Sample, **changes: Any) -> Sample:
    return replace(sample, **changes)


class SimulatedGroup:
    """A consumer group with a service time of `service` seconds.

    Values persist from one sample to the next unless the test changes them. `policy` may be changed too.
    """

    def __init__(self, policy: ScalingPolicy = ScalingPolicy(), service: float = 0.1, **initial_values: Any) -> None:  # noqa: B008 - frozen
        self.policy = policy
        self.service_seconds = service
        self.history: ScalingHistory = EMPTY_HISTORY
        self.sample = replace(IDLE_SAMPLE, **initial_values)
        self.decision = self._decide(self.sample)

    @property
    def desired(self) -> int | None:
        return self.decision.desired

    def take_sample(
        self,
        dequeued: float = 0,
        failure_ratio: float = 0.0,
        after: float = SAMPLE_INTERVAL_SECONDS,
        lacks: Any = None,
        **overrides: Any,
    ) -> Decision:
        """Take a sample after `dequeued` more messages were handled, with a failure ratio of `failure_ratio`.

        `lacks` overrides fields for this decision only, to simulate missing values.
        """
        last = self.sample
        at = last.at + after
        self.sample = replace(
            last,
            at=at,
            counted_at=at,
            reported_at=at,
            dequeued=(last.dequeued or 0) + dequeued,
            handled=(last.handled or 0) + dequeued,
            busy_seconds=(last.busy_seconds or 0) + dequeued * self.service_seconds,
            busy_squares=(last.busy_squares or 0) + dequeued * self.service_seconds**2,
            failed=(last.failed or 0) + dequeued * failure_ratio,
        )
        self.sample = replace(self.sample, **overrides)
        return self._decide(replace(self.sample, **(lacks or {})))

    def pass_time(
        self, seconds: float, dequeued: float = 0, apply_decisions: bool = False, **overrides: Any
    ) -> Decision:
        """Repeat the same sample for a duration. With `apply_decisions`, each decision takes effect immediately."""
        for _ in range(round(seconds / SAMPLE_INTERVAL_SECONDS)):
            if apply_decisions:
                overrides |= {"replicas": self.desired, "ready": self.desired}
            self.take_sample(dequeued, **overrides)
        return self.decision

    def _decide(self, sample: Sample) -> Decision:
        self.history, self.decision = recommend(self.history, sample, self.policy)
        return self.decision
