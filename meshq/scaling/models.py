"""JSON models for `meshq scale status` and `explain`, served by `meshq signals` and the control API."""

from typing import Any

from pydantic import BaseModel, ConfigDict, Field
from pydantic.alias_generators import to_camel

from meshq.core.names import service_as_fields
from meshq.core.parsing.units import round_finite
from meshq.core.registry.views import format_unix_ms
from meshq.core.scaling.model import Decision, Sample
from meshq.core.scaling.policy import scaling_policy_as_json
from meshq.scaling.signals import ARRIVAL_RATE_KEY, OLDEST_AGE_KEY, SERVICE_SECONDS_KEY, ScalingSignal


class CamelCaseModel(BaseModel):
    """Base class for models whose JSON field names are camelCase."""

    model_config = ConfigDict(alias_generator=to_camel, validate_by_name=True, serialize_by_alias=True)


class _Topic(CamelCaseModel):
    service: str
    namespace: str | None = Field(default=None, exclude_if=lambda value: value is None)
    version: str
    topic: str


class _Decision(CamelCaseModel):
    replicas: int | None
    desired: int | None = Field(description="While the statistics are stale, the replica count that is being kept.")
    reason: str
    ready: int | None = Field(description="Messages that are waiting in the queues or at their callers.")
    in_flight: int | None
    arrival_rate: float | None = Field(description="The forecast arrival rate, in messages per second.")
    service_seconds: float | None = Field(description="The estimated mean service time.")
    oldest_age_seconds: float | None = Field(
        description="The age of the oldest queued message, estimated from the queue counters."
    )
    stale: bool


class ScaleStatus(_Decision, _Topic):
    """The latest decision for one major version. An unknown value is null, never 0."""


class PastDecision(_Decision):
    """An earlier decision and the time at which it was made."""

    at: str | None


class ScaleCounts(CamelCaseModel):
    """Cumulative message counters behind a scaling decision. They may reset to 0."""

    arrived: float | None = Field(description="Messages that have left the queues or are still in them.")
    handled: float | None
    busy_seconds: float | None
    busy_squares: float | None
    failed: float | None


class ScaleExplanation(ScaleStatus):
    """The latest decision for one major version, and its inputs."""

    limited_by: str = Field(description="The rule that limited the replica count, if any.")
    oldest_age_is_bound: bool = Field(
        description="The age is an upper bound, because expiring request-reply calls may have overtaken other messages."
    )
    policy: dict[str, str | int | float]
    counts: ScaleCounts
    terms: dict[str, int | float | None]
    decided_at: str | None
    counted_at: str | None = Field(description="The time of the broker's statistics.")
    reported_at: str | None = Field(description="The time of the oldest instance report.")
    past: list[PastDecision] = Field(description="Recent decisions in which `replicas` or `desired` changed.")


def build_status(signal: ScalingSignal) -> ScaleStatus:
    fields: dict[str, Any] = _decision_fields(signal.sample, signal.decision) | service_as_fields(signal.service)
    return ScaleStatus(version=signal.version, topic=signal.topic, **fields)


def build_explanation(signal: ScalingSignal) -> ScaleExplanation:
    sample = signal.sample
    decision = signal.decision
    return ScaleExplanation(
        **dict(build_status(signal)),
        limited_by=decision.limited_by,
        oldest_age_is_bound=sample.age_is_upper_bound,
        policy=scaling_policy_as_json(signal.policy),
        counts=ScaleCounts(
            arrived=_count_arrivals(sample),
            handled=sample.handled,
            busy_seconds=sample.busy_seconds,
            busy_squares=sample.busy_squares,
            failed=sample.failed,
        ),
        terms={name: round_finite(value, digits=6) for name, value in decision.terms.items()},
        decided_at=format_unix_ms(signal.at_ms),
        counted_at=_to_timestamp(signal, sample.counted_at),
        reported_at=_to_timestamp(signal, sample.reported_at),
        past=[
            PastDecision(at=format_unix_ms(record.at_ms), **_decision_fields(record.sample, record.decision))
            for record in signal.past_decisions
        ],
    )


def _count_arrivals(sample: Sample) -> float | None:
    if sample.counted_at is None or sample.dequeued is None or sample.waiting is None or sample.in_flight is None:
        return None
    return sample.dequeued + sample.waiting + sample.in_flight


def _decision_fields(sample: Sample, decision: Decision) -> dict[str, Any]:
    return {
        "replicas": sample.replicas,
        "desired": decision.desired,
        "reason": decision.reason,
        "ready": sample.waiting,
        "in_flight": sample.in_flight,
        "arrival_rate": round_finite(decision.terms.get(ARRIVAL_RATE_KEY)),
        "service_seconds": round_finite(decision.terms.get(SERVICE_SECONDS_KEY), digits=6),
        "oldest_age_seconds": round_finite(decision.terms.get(OLDEST_AGE_KEY)),
        "stale": decision.stale,
    }


def _to_timestamp(signal: ScalingSignal, at: float | None) -> str | None:
    """Convert a monotonic time in seconds, such as a sample's, to a formatted timestamp in mesh time."""
    return None if at is None else format_unix_ms(signal.at_ms - round((signal.sample.at - at) * 1000))
