"""The latest decision for every topic, for all servers of `meshq signals`, and the gauges of `/metrics`.

A stale or unknown figure has no value and no series: a 0 would be mistaken for a measurement (KEDA issue 7180)."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from meshq.core.names import topic_name
from meshq.core.scaling.model import Decision, Sample, ScalingPolicy


class DecisionRecord(NamedTuple):
    at_ms: int
    sample: Sample
    decision: Decision


@dataclass(frozen=True, slots=True)
class ScalingSignal:
    service: str
    major: int
    topic: str
    version: str
    """The highest version among its instances, or else the lowest known version of the major."""
    policy: ScalingPolicy
    sample: Sample
    decision: Decision
    at_ms: int
    """Mesh time of the decision, in Unix milliseconds."""
    past_decisions: Sequence[DecisionRecord] = ()
    """The last decisions that changed something, the oldest first."""


class SignalSource(Protocol):
    def get_signal(self, topic: str) -> ScalingSignal | None:
        """None if the topic is unknown or has not been sampled yet. A bare service name stands for its current major
        version and the versions that are replacing it (workloads.py).
        """

    def list_service_signals(self, service: str) -> Sequence[ScalingSignal]:
        """One signal for each major version, the lowest first."""

    def list_signals(self) -> Sequence[ScalingSignal]: ...

    @property
    def error(self) -> str:
        """Why there are no figures, and what to do; "" when all is well."""

    @property
    def registry_available_for(self) -> float | None:
        """Seconds for which the registry has responded to every evaluation; None if it missed the last one."""

    @property
    def is_leader(self) -> bool | None:
        """Whether this replica of the server holds the lease; None if it takes no part in the election."""

    @property
    def leader(self) -> str:
        """The name of the leading replica, "" if it is unknown."""

    def on_change(self, callback: Callable[[str], None]) -> Callable[[], None]:
        """Calls `callback(topic)` after each look, and at once when a message arrives for a topic without replicas.
        Returns a function that unsubscribes.
        """


LABELS = ("service", "version", "topic")

GAUGES = {
    "desired_replicas": "Replicas that there should be; absent while unknown",
    "replicas": "Instances that run or were ordered",
    "ready_messages": "Messages that wait in its queues",
    "in_flight_messages": "Messages at the apps",
    "arrival_rate": "Messages that come in a second",
    "service_seconds": "Time that the app takes for a message",
    "oldest_age_seconds": "How long the oldest message has waited",
    "signal_stale": "1 while figures are missing or too old; all others of the topic are absent then",
}
"""Name without prefix -> description."""


def get_label_values(signal: ScalingSignal) -> tuple[str, str, str]:
    """The values of LABELS. `version` is only the major version, so that a series and a selector outlive a new
    release."""
    return signal.service, str(signal.major), signal.topic


def iter_gauge_rows(signals: SignalSource) -> Iterator[tuple[tuple[str, ...], Mapping[str, float]]]:
    """Yields each topic's labels and its values by gauge name."""
    for signal in signals.list_signals():
        yield get_label_values(signal), get_gauge_values(signal)


def get_gauge_values(signal: ScalingSignal) -> dict[str, float]:
    if signal.decision.stale:
        return {"signal_stale": 1.0}
    sample, terms = signal.sample, signal.decision.terms
    gauges = {
        "desired_replicas": get_desired_replicas(signal),
        "replicas": sample.replicas,
        "ready_messages": sample.waiting,
        "in_flight_messages": sample.in_flight,
        "arrival_rate": terms.get(ARRIVAL_RATE_KEY),
        "service_seconds": terms.get(SERVICE_SECONDS_KEY),
        "oldest_age_seconds": terms.get(OLDEST_AGE_KEY),
        "signal_stale": 0.0,
    }
    return {name: float(value) for name, value in gauges.items() if value is not None and math.isfinite(value)}


ARRIVAL_RATE_KEY = "arrivalRate"
SERVICE_SECONDS_KEY = "serviceSeconds"
OLDEST_AGE_KEY = "oldestAgeSeconds"
"""Keys of `Decision.terms`."""


def get_desired_replicas(signal: ScalingSignal) -> int | None:
    """None if the decision is stale or unknown."""
    return None if signal.decision.stale else signal.decision.desired


def describe_unknown_value(signals: SignalSource, signal: ScalingSignal) -> str:
    return ". ".join(part for part in (f"{signal.topic}: {signal.decision.reason}", signals.error) if part)


def describe_missing_signal(signals: SignalSource, service: str, major: int | None) -> str:
    """Why there is no signal for a service, or for one of its major versions."""
    name = service if major is None else topic_name(service, major)
    if signals.error:
        return f"{name}: {signals.error}"
    known_majors = ", ".join(str(signal.major) for signal in signals.list_service_signals(service))
    hint = f"; {service} has majors {known_majors}" if known_majors else ""
    return f"{name}: it is unknown: it has no instance and no queue, or `meshq signals` has not seen it yet{hint}"
