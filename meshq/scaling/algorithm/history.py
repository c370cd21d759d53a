"""The scaling state of one workload, carried from one sample to the next.

A workload is the replicas of one major version of a service, with the queues that they share.
`ScalingHistory` is immutable: each decision returns a new one.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from meshq.core.scaling.model import Sample

ARRIVAL_HISTORY_SECONDS = 900.0
"""How long arrivals are retained. A burst seen within this period is expected to recur."""


@dataclass(frozen=True, slots=True)
class ArrivalHistory:
    """Cumulative arrivals over time, derived as dequeued messages plus the change in queue depth."""

    times: tuple[float, ...] = ()
    """The sample times at which the broker's counts were available, within the last `ARRIVAL_HISTORY_SECONDS`."""
    totals: tuple[float, ...] = ()
    """Cumulative arrivals at each of `times`. Never decreases."""
    overcounted_arrivals: float = 0.0
    """The number of overcounted arrivals, to be subtracted from the next arrivals.

    The queue depth and the dequeued count are read at slightly different moments, so a message can be counted in both.
    The next sample then yields a negative number of arrivals, which is carried over here.
    """
    smoothed_rate: float | None = None
    """Exponentially weighted moving average of the arrival rate, in messages per second."""
    dequeued_total: float = 0.0
    """The cumulative number of dequeued messages in the last sample that reported it."""
    depth: int = 0
    """The number of waiting and in-flight messages in the last sample that reported a dequeued count."""
    last_dequeued_increase: float = 0.0
    """The increase of `dequeued_total` between the last two samples."""
    overflow: int = 0
    """The part of `depth` that was waiting at callers."""
    unreported_departures: float = 0.0
    """The calls that have left an overflow, but that were still missing from `dequeued_total` in the last sample."""


class ThroughputSample(NamedTuple):
    """The counts from which a slowdown of the app is detected."""

    at: float
    in_flight: float
    dequeued_total: float


class Recommendation(NamedTuple):
    """The replica count that the load required at one time."""

    at: float
    replicas: int


@dataclass(frozen=True, slots=True)
class ServiceTimes:
    """Exponentially decaying sums of the service times that the instances measured."""

    message_count: float = 0.0
    busy_seconds: float = 0.0
    """Sum of the messages' service times, in seconds."""
    busy_squares: float = 0.0
    """Sum of the squared service times, for computing their variance."""
    failed_count: float = 0.0
    first_in_flight_at: float | None = None
    """When messages were first seen in flight. Set only until the first message completes."""
    recent_samples: tuple[ThroughputSample, ...] = ()
    """The recent samples that had a backlog."""
    stream_seconds: float = 0.0
    """Sum of the times for which streamed responses were open, in seconds."""


@dataclass(frozen=True, slots=True)
class ScaleUpTrial:
    """A scale-up whose effect on throughput is still being measured."""

    ready_at: float
    """Time at which the last added replica became ready."""
    slots_before: float
    """The slots of all ready replicas before the scale-up."""
    throughput_before: float
    """Throughput before the scale-up, in messages per second."""
    busy_seconds: float | None = None
    """The `Sample.busy_seconds` at `ready_at`."""


@dataclass(frozen=True, slots=True)
class ScalingHistory:
    """Everything that the recommender retains about one workload. Times are monotonic seconds."""

    last_sample: Sample | None = None
    """The last sample that included the broker's message counts."""
    arrivals: ArrivalHistory = field(default_factory=ArrivalHistory)
    service_times: ServiceTimes = field(default_factory=ServiceTimes)
    first_sample_at: float | None = None
    """The time of the first sample that included the broker's message counts."""
    rate_recommendations: tuple[Recommendation, ...] = ()
    """The estimates for arrivals and in-flight work within the stabilization window.

    An entry is dropped when a later one equals or exceeds it, so the first entry is the window's maximum.
    """
    backlog_recommendations: tuple[Recommendation, ...] = ()
    """Like `rate_recommendations`, for the replicas needed to clear the backlog."""
    desired_replicas: int | None = None
    """The replica count of the last decision."""
    scaled_down_at: float | None = None
    reversed_scale_down_at: float | None = None
    """Time of the last scale-down that was followed by a scale-up within `FLAP_WINDOW_SECONDS`."""
    stabilization_factor: float = 1.0
    """Multiplier of the stabilization window. It grows each time a scale-down is reversed."""
    last_busy_at: float | None = None
    """The last time at which the workload had messages or other work."""
    stalled_since: float | None = None
    """Since when the same messages have occupied every slot while others wait. None if that is not the case."""
    last_empty_at: float | None = None
    """The last time at which no message was waiting. Every waiting message was queued after it."""
    throughput: float | None = None
    """Smoothed dequeue rate, in messages per second."""
    scale_up_trial: ScaleUpTrial | None = None
    saturated_until: float = 0.0
    """After a scale-up that did not raise throughput, no replicas are added before this time. Otherwise 0."""


EMPTY_HISTORY = ScalingHistory()
