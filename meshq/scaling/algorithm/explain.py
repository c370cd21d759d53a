"""Builds scaling decisions, with the explanations and input values that `meshq scale explain` shows."""

import math
from collections.abc import Mapping
from dataclasses import replace
from types import MappingProxyType

from meshq.core.scaling.model import Decision, Sample, ScalingPolicy
from meshq.core.traffic.admission import ORDINARY_REASONS, AdmissionReason, describe_reasons
from meshq.scaling.algorithm.queueing_model import MeasuredLoad, ReplicaEstimates, unrounded_replicas_for_arrival_rate

INITIAL_DECISION = Decision(desired=None, reason="no statistics have been collected yet", stale=True)


def build_unknown_decision(sample: Sample) -> Decision:
    return Decision(
        desired=None,
        reason=f"{_describe_missing_data(sample)}, and there is no earlier decision",
        limited_by="stale",
        stale=True,
        terms=_sample_terms(sample),
    )


def build_stale_decision(replicas: int, sample: Sample) -> Decision:
    return Decision(
        desired=replicas,
        reason=f"{_describe_missing_data(sample)}: keeping the current replica count",
        limited_by="stale",
        stale=True,
        terms=_sample_terms(sample),
    )


def build_paused_decision(replicas: int, sample: Sample) -> Decision:
    reason = "paused by an operator: keeping the current replica count"
    return Decision(replicas, reason, limited_by="paused", terms=_sample_terms(sample))


def build_activation_decision(replicas: int) -> Decision:
    return Decision(replicas, "a message arrived while scaled to zero")


def build_adopted_decision(decision: Decision, replicas: int) -> Decision:
    """Return `decision` with the replica count chosen by another replica of `meshq signals`."""
    reason = "adopted from another replica of `meshq signals`, which has a longer history"
    return replace(decision, desired=replicas, reason=reason, limited_by="", stale=False)


def explain_reservation(decision: Decision, reserved_replicas: int) -> Decision:
    """Name a reservation as the reason for `decision`, if it has set the count by acting as the policy's minimum."""
    if decision.desired != reserved_replicas or decision.limited_by not in ("min", "stabilization"):
        return decision
    reason = f"{_format_replicas(reserved_replicas)} reserved for traffic that a route change moves to this version"
    return replace(decision, reason=reason, limited_by="reserved")


def _describe_missing_data(sample: Sample) -> str:
    if sample.counted_at is None or sample.waiting is None or sample.in_flight is None:
        return "the broker's message counts are unavailable"
    if sample.replicas is None:
        return "the registry's instance count is unavailable"
    return f"the broker's counts are {sample.at - sample.counted_at:.0f} s old"


def build_decision(
    replicas: int,
    limited_by: str,
    sample: Sample,
    policy: ScalingPolicy,
    load: MeasuredLoad | None,
    estimates: ReplicaEstimates,
    failure_ratio: float,
    stale: bool,
) -> Decision:
    """Return the decision for a sample that has fresh message counts.

    `limited_by` is the key in `_LIMIT_DESCRIPTIONS` of the rule that overrode the estimates, or "" if the caller
    applied none. `load` is None until the arrival rate and the service time are known. The decision's `terms` are its
    input values, by JSON field name.
    """
    limited_by = limited_by or _find_limiting_rule(replicas, estimates.required_replicas, sample, policy)
    terms = {
        **_sample_terms(sample),
        "replicasForArrivals": float(estimates.for_arrivals),
        "replicasForBacklog": float(estimates.for_backlog),
        "replicasForInFlight": float(estimates.for_in_flight),
        "failing": failure_ratio if sample.handled or failure_ratio else None,
    }
    if load is not None:
        terms |= {
            "arrivalRate": load.arrival_rate,
            "serviceSeconds": load.service_seconds,
            "variation": load.variation,
            "oldestAgeSeconds": load.oldest_age if math.isfinite(load.oldest_age) else None,
            "leadSeconds": load.startup_seconds,
            "ratePerReplica": load.rate_per_replica,
        }
    reason = _describe_demand(estimates, load, sample)
    if sample.permitted_rate:
        terms["permittedRate"] = sample.permitted_rate
        if load is not None and sample.permitted_rate >= load.arrival_rate:
            reason = f"{reason}; the backlog behind a rate limit counts as arrivals at that rate"
    if limited_by:
        reason = f"{reason}; {_LIMIT_DESCRIPTIONS[limited_by]}"
    # Mention why instances take fewer messages than configured, such as an open circuit, unless they are merely busy.
    admission_reasons = sample.admission_reasons - ORDINARY_REASONS
    if sample.waiting and admission_reasons:
        reason = f"{reason}; {describe_reasons(admission_reasons)}"
    if estimates.required_replicas > 1 and AdmissionReason.DEFAULT_LIMIT in sample.admission_reasons:
        reason = f"{reason}; {describe_reasons([AdmissionReason.DEFAULT_LIMIT])}"
    return Decision(replicas, reason, limited_by, stale, MappingProxyType(terms), _get_demand(load, estimates))


def _get_demand(load: MeasuredLoad | None, estimates: ReplicaEstimates) -> float | None:
    """Return `Decision.demand`. It excludes the backlog, which stays in its queue when traffic moves."""
    if load is None:
        return None
    return max(min(unrounded_replicas_for_arrival_rate(load), estimates.for_arrivals), estimates.for_in_flight)


def _find_limiting_rule(replicas: int, required_replicas: int, sample: Sample, policy: ScalingPolicy) -> str:
    """Return the key in `_LIMIT_DESCRIPTIONS` of the bound that `replicas` has reached, or "" if there is none."""
    if required_replicas > replicas:
        return "single" if sample.single_consumer_queues and replicas < policy.max else "max"
    if required_replicas < replicas and replicas == policy.min:
        return "min"
    return ""


def _sample_terms(sample: Sample) -> Mapping[str, float | None]:
    return {
        "waiting": sample.waiting,
        "inFlight": sample.in_flight,
        "openStreams": sample.open_streams,
        "spooled": sample.spooled,
        "replicas": sample.replicas,
        "ready": sample.ready,
        "slots": sample.slots,
        "maxOpen": sample.max_open,
        "arrivalRate": None,
        "serviceSeconds": None,
        "oldestAgeSeconds": None,
    }


_LIMIT_DESCRIPTIONS = {
    "stale": "statistics are missing or stale, so no replica is removed",
    "uncounted-traffic": "no replica is removed while clients bypass the sidecar",
    "failing": "too many messages fail for more replicas to help",
    "saturated": "the last scale-up did not raise throughput, so no more replicas are added",
    "stabilization": "stabilizing: a change must be sustained and large enough",
    "burst-memory": "keeping capacity for bursts like the recent ones",
    "not-idle": "not idle for long enough to scale to zero",
    "max": "limited by the policy's maximum",
    "min": "raised to the policy's minimum",
    "single": "the waiting messages can be consumed by only one replica at a time",
}


def _describe_demand(estimates: ReplicaEstimates, load: MeasuredLoad | None, sample: Sample) -> str:
    """Describe the part of the load that requires the most replicas."""
    depth = (sample.waiting or 0) + (sample.in_flight or 0) + sample.spooled
    if sample.other_work and not depth and estimates.required_replicas <= 1:
        return sample.other_work
    streams_need_most = sample.replicas_for_open_streams >= max(1, estimates.required_replicas)
    if streams_need_most and (load is None or load.includes_streams):
        subject = "1 open stream keeps" if sample.open_streams == 1 else f"{sample.open_streams} open streams keep"
        return f"{subject} {_format_replicas(sample.replicas_for_open_streams)} busy"
    if load is None:
        if not depth:
            return "there is nothing to do"
        subject = "1 message is" if depth == 1 else f"{depth} messages are"
        return f"{subject} pending, and the service time is not known yet"
    if estimates.required_replicas == 0:
        return "there is nothing to do"
    if estimates.for_backlog >= max(estimates.for_arrivals, estimates.for_in_flight):
        return (
            f"{_format_waiting_messages(load)}, the oldest for {_format_age(load)}, "
            f"and about {_format_arrival_rate(load.arrival_rate)}: "
            f"{_format_replicas(estimates.for_backlog)} should clear the backlog in time"
        )
    if estimates.for_in_flight > estimates.for_arrivals:
        busy_replicas_text = f"{_format_replicas(estimates.for_in_flight)} busy"
        if round(load.in_flight) == 1:
            return f"1 message of about {load.service_seconds:.3g} s keeps {busy_replicas_text}"
        return f"{load.in_flight:.0f} messages of about {load.service_seconds:.3g} s each keep {busy_replicas_text}"
    return (
        f"about {_format_messages(load.arrival_rate)} per second of {load.service_seconds:.3g} s each, "
        f"concurrency {load.slots:g} per replica: "
        f"{_format_replicas(estimates.for_arrivals)} should keep up"
    )


def _format_waiting_messages(load: MeasuredLoad) -> str:
    return "1 message is waiting" if round(load.waiting) == 1 else f"{load.waiting:.0f} messages are waiting"


def _format_age(load: MeasuredLoad) -> str:
    # An age of 0 means that the messages are prefetched or spooled, where their age is not measured.
    age = f"about {max(1.0, load.oldest_age):.0f} s" if 0 < load.oldest_age < math.inf else "an unknown time"
    return f"{age} (target {load.target_wait:g} s)"


def _format_replicas(replicas: int) -> str:
    return "1 replica" if replicas == 1 else f"{replicas} replicas"


def _format_messages(count: float) -> str:
    number = f"{count:.3g}"
    return "1 message" if number == "1" else f"{number} messages"


def _format_arrival_rate(rate: float) -> str:
    number = f"{rate:.3g}"
    return "1 arrives per second" if number == "1" else f"{number} arrive per second"
