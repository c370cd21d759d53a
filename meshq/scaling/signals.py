"""The latest decision for every topic, for all servers of `meshq signals`, and the gauges of `/metrics`.

A stale or unknown figure has no value and no series: a 0 would be mistaken for a measurement (KEDA issue 7180)."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from meshq.core.names import topic
from meshq.core.scaling.model import Decision, Sample, ScalingPolicy


class Decided(NamedTuple):
    at_ms: int
    sample: Sample
    decision: Decision


@dataclass(frozen=True, slots=True)
class Signal:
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
    past: Sequence[Decided] = ()
    """The last decisions that changed something, the oldest first."""


class Signals(Protocol):
    def of_topic(self, topic: str) -> Signal | None:
        """None if the topic is unknown or has not been sampled yet. A bare service name stands for its current major
        version and the versions that are replacing it (workloads.py).
        """

    def of_service(self, service: str) -> Sequence[Signal]:
        """One signal for each major version, the lowest first."""

    def all(self) -> Sequence[Signal]: ...

    @property
    def fault(self) -> str:
        """Why there are no figures, and what to do; "" when all is well."""

    @property
    def registry_available_for(self) -> float | None:
        """Seconds for which the registry has responded to every evaluation; None if it missed the last one."""

    @property
    def leading(self) -> bool | None:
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


def labels(signal: Signal) -> tuple[str, str, str]:
    """The values of LABELS. `version` is only the major version, so that a series and a selector outlive a new
    release."""
    return signal.service, str(signal.major), signal.topic


def rows(signals: Signals) -> Iterator[tuple[tuple[str, ...], Mapping[str, float]]]:
    """Yields each topic's labels and its values by gauge name."""
    for signal in signals.all():
        yield labels(signal), values(signal)


def values(signal: Signal) -> dict[str, float]:
    if signal.decision.stale:
        return {"signal_stale": 1.0}
    sample, terms = signal.sample, signal.decision.terms
    all_there_is = {
        "desired_replicas": desired(signal),
        "replicas": sample.replicas,
        "ready_messages": sample.waiting,
        "in_flight_messages": sample.in_flight,
        "arrival_rate": terms.get(ARRIVAL_RATE),
        "service_seconds": terms.get(SERVICE_SECONDS),
        "oldest_age_seconds": terms.get(OLDEST_AGE),
        "signal_stale": 0.0,
    }
    return {name: float(value) for name, value in all_there_is.items() if value is not None and math.isfinite(value)}


ARRIVAL_RATE = "arrivalRate"
SERVICE_SECONDS = "serviceSeconds"
OLDEST_AGE = "oldestAgeSeconds"
"""Keys of `Decision.terms`."""


def desired(signal: Signal) -> int | None:
    """None if the decision is stale or unknown."""
    return None if signal.decision.stale else signal.decision.desired


def why_unknown(signals: Signals, signal: Signal) -> str:
    return ". ".join(part for part in (f"{signal.topic}: {signal.decision.reason}", signals.fault) if part)


def why_missing(signals: Signals, service: str, major: int | None) -> str:
    """Why there is no signal for a service, or for one of its major versions."""
    what = service if major is None else topic(service, major)
    if signals.fault:
        return f"{what}: {signals.fault}"
    others = ", ".join(str(signal.major) for signal in signals.of_service(service))
    more = f"; {service} has majors {others}" if others else ""
    return f"{what}: it is unknown: it has no instance and no queue, or `meshq signals` has not seen it yet{more}"
