"""Explains decisions and their terms, for `meshq scale explain`."""

import math
from collections.abc import Mapping
from dataclasses import replace
from types import MappingProxyType

from meshq.core.scaling.model import Decision, Sample, ScalingPolicy
from meshq.core.scaling.queueing_model import GroupLoad, ReplicaEstimates

INITIAL_DECISION = Decision(None, "nothing was counted yet", stale=True)


def build_unknown_decision(sample: Sample) -> Decision:
    return Decision(
        None, f"{_describe_missing_data(sample)}, and there is no earlier figure", "stale", True, _sample_terms(sample)
    )


def build_stale_decision(replicas: int, sample: Sample) -> Decision:
    return Decision(
        replicas,
        f"{_describe_missing_data(sample)}: the replicas stay as they are",
        "stale",
        True,
        _sample_terms(sample),
    )


def build_activation_decision(replicas: int) -> Decision:
    return Decision(replicas, "a message came while there was no replica")


def build_adopted_decision(decision: Decision, replicas: int) -> Decision:
    """Adopt the number that another replica of `meshq signals` decided."""
    reason = "another replica of `meshq signals` decided this, and has watched for longer"
    return replace(decision, desired=replicas, reason=reason, limited_by="", stale=False)


def _describe_missing_data(sample: Sample) -> str:
    if sample.counted_at is None or sample.waiting is None or sample.in_flight is None:
        return "the broker does not say how many messages there are"
    if sample.replicas is None:
        return "the registry does not say how many instances there are"
    return f"the broker's counts are {sample.at - sample.counted_at:.0f} s old"


def build_decision(
    replicas: int,
    limited_by: str,
    sample: Sample,
    policy: ScalingPolicy,
    load: GroupLoad | None,
    estimates: ReplicaEstimates,
    failure_ratio: float,
    stale: bool,
) -> Decision:
    limited_by = limited_by or _find_limiting_rule(replicas, estimates.required, sample, policy)
    terms = {
        **_sample_terms(sample),
        "replicasForArrivals": float(estimates.for_arrivals),
        "replicasForBacklog": float(estimates.for_backlog),
        "replicasForInFlight": float(estimates.for_in_flight),
        "failing": failure_ratio,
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
    if limited_by:
        reason = f"{reason}; {_LIMIT_DESCRIPTIONS[limited_by]}"
    return Decision(replicas, reason, limited_by, stale, MappingProxyType(terms))


def _find_limiting_rule(replicas: int, required: int, sample: Sample, policy: ScalingPolicy) -> str:
    if required > replicas:
        return "single" if sample.serial_queues and replicas < policy.max else "max"
    return "min" if required < replicas == policy.min else ""


def _sample_terms(sample: Sample) -> Mapping[str, float | None]:
    return {
        "waiting": sample.waiting,
        "inFlight": sample.in_flight,
        "spooled": sample.spooled,
        "replicas": sample.replicas,
        "ready": sample.ready,
        "slots": sample.slots,
        "arrivalRate": None,
        "serviceSeconds": None,
        "oldestAgeSeconds": None,
    }


_LIMIT_DESCRIPTIONS = {
    "stale": "figures are missing or old, so no replica is removed",
    "failing": "too many messages fail for more replicas to help",
    "saturated": "the replicas added last did not help, so no more are added",
    "stabilization": "a change waits until it is needed for a while and large enough",
    "burst-memory": "a burst like the last ones could not be met otherwise",
    "not-idle": "it was not idle for long enough to go to zero",
    "max": "the policy allows no more",
    "min": "the policy allows no fewer",
    "single": "the waiting messages go to one replica at a time",
}


def _describe_demand(estimates: ReplicaEstimates, load: GroupLoad | None, sample: Sample) -> str:
    depth = (sample.waiting or 0) + (sample.in_flight or 0) + sample.spooled
    if sample.other_work and not depth and estimates.required <= 1:
        return sample.other_work
    if load is None:
        if not depth:
            return "there is nothing to do"
        subject = "1 message is" if depth == 1 else f"{depth} messages are"
        return f"{subject} there, and the time per message is not known yet"
    if estimates.required == 0:
        return "there is nothing to do"
    if estimates.for_backlog >= max(estimates.for_arrivals, estimates.for_in_flight):
        return (
            f"{_format_waiting(load)}, the oldest for {_format_age(load)}, and {_format_arrival_rate(load.arrival_rate)}: "
            f"{_format_replicas_with_verb(estimates.for_backlog, 'work')} off the backlog in time"
        )
    if estimates.for_in_flight > estimates.for_arrivals:
        busy = f"{_format_replicas(estimates.for_in_flight)} busy"
        if round(load.in_flight) == 1:
            return f"1 message of {load.service_seconds:.3g} s keeps {busy}"
        return f"{load.in_flight:.0f} messages of {load.service_seconds:.3g} s each keep {busy}"
    return (
        f"{_format_messages(load.arrival_rate)} a second of {load.service_seconds:.3g} s each, {load.slots:g} at once a replica: "
        f"{_format_replicas_with_verb(estimates.for_arrivals, 'keep')} up"
    )


def _format_waiting(load: GroupLoad) -> str:
    return "1 message waits" if round(load.waiting) == 1 else f"{load.waiting:.0f} messages wait"


def _format_age(load: GroupLoad) -> str:
    return (
        f"{load.oldest_age:.1f} s of {load.target_wait:g} s"
        if math.isfinite(load.oldest_age)
        else "longer than is remembered"
    )


def _format_replicas(replicas: int) -> str:
    return "1 replica" if replicas == 1 else f"{replicas} replicas"


def _format_replicas_with_verb(replicas: int, verb: str) -> str:
    return f"{_format_replicas(replicas)} {verb}{'s' if replicas == 1 else ''}"


def _format_messages(count: float) -> str:
    return f"{count:.3g} {'message' if f'{count:.3g}' == '1' else 'messages'}"


def _format_arrival_rate(rate: float) -> str:
    return f"{rate:.3g} a second {'comes' if f'{rate:.3g}' == '1' else 'come'}"
