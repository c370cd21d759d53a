"""The scaling state of one consumer group, carried from one sample to the next.

`ScalingHistory` is immutable: each decision returns a new one.
"""

from dataclasses import dataclass, field

from meshq.core.scaling.model import Sample

ARRIVAL_HISTORY_SECONDS = 900.0
"""How long arrivals are retained. A burst seen within this period is expected to recur."""


@dataclass(frozen=True, slots=True)
class ArrivalHistory:
    """Cumulative arrivals over time, derived as dequeued messages plus the change in queue depth."""

    times: tuple[float, ...] = ()
    """Times of the samples with known counts, going back at most `ARRIVAL_HISTORY_SECONDS`."""
    totals: tuple[float, ...] = ()
    """Cumulative arrivals at each of `times`. Never decreases."""
    deficit: float = 0.0
    """Negative arrivals carried over, to be subtracted from the next arrivals.

    Counts taken at slightly different moments can add up to less than an earlier total.
    """
    smoothed_rate: float | None = None
    """Exponentially weighted moving average of the arrival rate, in messages per second."""
    dequeued_total: float = 0.0
    """`Sample.dequeued` of the last sample that had a value for it."""
    depth: int = 0
    """Waiting plus in-flight messages in that sample."""
    last_dequeued: float = 0.0
    """The increase of `dequeued_total` between the last two samples."""


@dataclass(frozen=True, slots=True)
class ServiceTimes:
    """Exponentially decaying sums of the service times that the instances measured."""

    messages: float = 0.0
    busy_seconds: float = 0.0
    """Sum of the messages' service times. `busy_squares` is the sum of their squares."""
    busy_squares: float = 0.0
    failed: float = 0.0
    stuck_since: float | None = None
    """Time since which messages have been in flight, if none has ever completed."""
    recent_samples: tuple[tuple[float, float, float], ...] = ()
    """(Time, in-flight messages, cumulative dequeued messages) of the recent samples that had a backlog."""


@dataclass(frozen=True, slots=True)
class ScaleUpTrial:
    """A scale-up whose effect on throughput is still being measured."""

    ready_at: float
    """Time at which the last added replica became ready."""
    ready_before: int
    """Number of ready replicas before the scale-up."""
    throughput_before: float
    """Throughput before the scale-up, in messages per second."""


@dataclass(frozen=True, slots=True)
class ScalingHistory:
    """Everything that the recommender retains about one consumer group. Times are monotonic seconds."""

    last_sample: Sample | None = None
    """The last sample with known counts."""
    arrivals: ArrivalHistory = field(default_factory=ArrivalHistory)
    service_times: ServiceTimes = field(default_factory=ServiceTimes)
    first_sample_at: float | None = None
    """The time of the first sample with known counts."""
    rate_recommendations: tuple[tuple[float, int], ...] = ()
    """(Time, replicas) recommended for arrivals and in-flight work within the stabilization window.

    An entry is dropped when a later one equals or exceeds it, so the first entry is the window's maximum.
    """
    backlog_recommendations: tuple[tuple[float, int], ...] = ()
    """Like `rate_recommendations`, for the replicas needed to clear the backlog."""
    desired: int | None = None
    """The replica count of the last decision."""
    scaled_down_at: float | None = None
    flapped_at: float | None = None
    """Time of the last scale-down that was reversed within `FLAP_WINDOW_SECONDS`."""
    stabilization_factor: float = 1.0
    """Multiplier of the stabilization window. It grows each time a scale-down is reversed."""
    last_busy_at: float | None = None
    """Last time at which there was work."""
    throughput: float | None = None
    """Smoothed dequeue rate, in messages per second."""
    scale_up_trial: ScaleUpTrial | None = None
    saturated_until: float = 0.0


EMPTY_HISTORY = ScalingHistory()
