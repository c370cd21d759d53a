"""Queueing formulas that estimate how many replicas a load requires, and the service time estimator.

Each estimate is an independent, pure function. The offered load, arrival rate x service time, is the mean number of
messages being processed concurrently.

Sources:

- Erlang C gives the probability of waiting in an M/M/n queue. It is computed from the Erlang B recurrence.
- The Allen-Cunneen approximation corrects for service times that are not exponentially distributed.
- Little's law relates queue length, arrival rate and waiting time.
- DS2 (Kalavri et al., OSDI 2018): size from the true processing time, not from observed throughput, which depends on
  the number of replicas.

The thresholds are heuristics; benchmarks/scaling evaluates them on simulated traces.
"""

import itertools
import math
from dataclasses import replace
from typing import NamedTuple

from meshq.core.scaling.arrivals import count_peak_arrivals
from meshq.core.scaling.history import ArrivalHistory, ServiceTimes
from meshq.core.scaling.model import Sample

MAX_UTILIZATION = 0.92
"""Maximum mean utilization of the slots. Above it, waits grow faster than an autoscaler can react."""
MAX_ERLANG_LOAD = 2000
"""Above this offered load, only `MAX_UTILIZATION` applies: waits are negligible and Erlang C is slow."""
BURST_WINDOWS_SECONDS = (5.0, 10.0, 20.0, 40.0, 80.0, 160.0, 320.0)
BURST_MARGIN = 1.2


class GroupLoad(NamedTuple):
    """The inputs of the queueing formulas for one consumer group, all of them known."""

    arrival_rate: float
    """Forecast arrival rate, in messages per second."""
    service_seconds: float
    """Mean service time of a message."""
    variation: float
    """Squared coefficient of variation of the service time."""
    slots: float
    """Number of messages that one replica processes concurrently."""
    waiting: float
    """Messages that are not being processed yet, including prefetched and spooled ones."""
    in_flight: float
    """Messages that are being processed."""
    oldest_age: float
    """Age of the oldest waiting message in seconds; infinite if it predates the arrival history."""
    ready: float
    pending: float
    """Requested replicas that are not ready yet."""
    startup_seconds: float
    target_wait: float
    quantile: float

    @property
    def rate_per_replica(self) -> float:
        """The capacity of one replica, in messages per second."""
        return self.slots / self.service_seconds


class ReplicaEstimates(NamedTuple):
    """The number of replicas required by each of the three kinds of demand."""

    for_arrivals: int
    for_backlog: int
    for_in_flight: int

    @property
    def required(self) -> int:
        return max(self)


def replicas_for_arrival_rate(load: GroupLoad) -> int:
    """Return the replicas needed so that `quantile` of the arriving messages wait at most `target_wait`.

    With offered load a, service time S, its squared coefficient of variation v and target wait W, this finds the fewest
    slots n >= a / `MAX_UTILIZATION` for which

        ErlangC(n, a) * exp(-(n - a) * 2 / (1 + v) * W / S) <= 1 - quantile

    That is the tail of the M/M/n waiting time, with the Allen-Cunneen correction 2 / (1 + v).
    """
    offered_load = load.arrival_rate * load.service_seconds
    if offered_load <= 0:
        return 0
    return math.ceil(_required_slots(offered_load, load) / load.slots - 1e-9)


def _required_slots(offered_load: float, load: GroupLoad) -> float:
    min_slots = offered_load / MAX_UTILIZATION
    if offered_load > MAX_ERLANG_LOAD:
        return min_slots
    miss_probability = 1 - load.quantile
    variability_factor = 2 / (1 + load.variation)
    blocking_probability = 1.0  # Erlang B of 0 servers
    slots = 0
    while True:
        slots += 1
        blocking_probability = offered_load * blocking_probability / (slots + offered_load * blocking_probability)
        if slots < min_slots or slots <= offered_load:
            continue
        utilization = offered_load / slots
        wait_probability = blocking_probability / (1 - utilization + utilization * blocking_probability)
        if (
            wait_probability
            * math.exp(-(slots - offered_load) * variability_factor * load.target_wait / load.service_seconds)
            <= miss_probability
        ):
            return float(slots)


def replicas_for_backlog(load: GroupLoad) -> int:
    """Return the replicas needed to clear the excess backlog in time, or 0 if the backlog is acceptable.

    The backlog is projected to the time at which new replicas would be ready. By Little's law, a queue of `arrival_rate
    * target_wait / 2` messages is acceptable. The excess must be cleared, on top of new arrivals, before the oldest
    message exceeds `target_wait`, but never faster than in one startup time. If that message is already late, the time
    allowed is `target_wait` or two startup times, whichever is longer.
    """
    if load.waiting <= 0:
        return 0
    if load.service_seconds > load.startup_seconds:
        return _replicas_for_long_messages(load)
    expected_throughput = load.rate_per_replica * (load.ready + load.pending / 2)
    backlog = load.waiting + (load.arrival_rate - expected_throughput) * load.startup_seconds
    drain_seconds = (
        max(load.startup_seconds, load.target_wait - load.oldest_age)
        if load.oldest_age < load.target_wait
        else max(2 * load.startup_seconds, load.target_wait)
    )
    # The acceptable queue is capped at the arrivals within `drain_seconds`. Otherwise a higher arrival rate could
    # require fewer replicas.
    excess = backlog - load.arrival_rate * min(load.target_wait / 2, drain_seconds)
    if excess <= 0:
        return 0
    return math.ceil((load.arrival_rate + excess / drain_seconds) / load.rate_per_replica - 1e-9)


def _replicas_for_long_messages(load: GroupLoad) -> int:
    """Return the replicas for a backlog whose service time exceeds the startup time.

    Rates are a poor guide in that case, so this counts one slot per message, minus the slots that free up in time.
    """
    remaining_wait = max(0.0, load.target_wait - load.oldest_age - load.startup_seconds)
    freed_slots = load.in_flight * remaining_wait / load.service_seconds
    return math.ceil((load.in_flight + max(0.0, load.waiting - freed_slots)) / load.slots - 1e-9)


def replicas_for_past_bursts(arrivals: ArrivalHistory, load: GroupLoad, max_replicas: int) -> int:
    """Return the standing replicas that would have met the target wait in every burst in the history.

    The model assumes that the group scales up to `max_replicas` one startup time after a burst begins. The result
    includes `BURST_MARGIN`, and is 0 if that scale-up alone would have been fast enough.
    """
    if not arrivals.totals:
        return 0
    required = 0.0
    total_work = (arrivals.totals[-1] - arrivals.totals[0]) / load.rate_per_replica
    for window in BURST_WINDOWS_SECONDS:
        scale_up_capacity = max_replicas * max(0.0, window + load.target_wait - load.startup_seconds)
        uncovered_seconds = min(load.startup_seconds, window + load.target_wait)
        if (
            total_work - scale_up_capacity
        ) / uncovered_seconds > required:  # skip if even a single burst of all arrivals would not raise it
            required = max(
                required,
                (count_peak_arrivals(arrivals, window) / load.rate_per_replica - scale_up_capacity) / uncovered_seconds,
            )
    return math.ceil(BURST_MARGIN * required) if required > 0 else 0


DECAY_SECONDS = 60.0
"""Time constant of the decay of the service time sums. They never decay below `MIN_MESSAGE_WEIGHT` messages."""
MIN_MESSAGE_WEIGHT = 20.0
INITIAL_MESSAGE_WEIGHT = 50.0
"""Maximum weight, in messages, of everything that the instances processed before the first sample."""
SLOWDOWN_WINDOW_SECONDS = 10.0
"""Window over which a sudden increase in service time is detected."""
Z_SCORE_THRESHOLD = 3.0
"""A throughput shortfall of this many Poisson standard deviations means that the app has slowed down."""
MAX_SLOWDOWN_FACTOR = 5.0
"""Cap on the detected slowdown. Beyond it the app is probably hung, and more replicas would hang too."""
MIN_SERVICE_SECONDS = 1e-4
"""Lower bound of the service time, so that a measured 0 does not make a replica infinitely fast."""


def update_service_times(times: ServiceTimes, previous: Sample | None, sample: Sample) -> ServiceTimes:
    """Add a sample to the service time sums. They are unchanged if reports are missing or a counter was reset."""
    if sample.handled is None or sample.busy_seconds is None:
        return _update_stuck_since(times, sample)
    if previous is None or previous.handled is None or previous.busy_seconds is None:
        if times.messages > 0:
            return times
        weight = min(1.0, INITIAL_MESSAGE_WEIGHT / sample.handled) if sample.handled > 0 else 0.0
        return _update_stuck_since(_accumulate(ServiceTimes(), sample, 0.0, None, weight), sample)
    if sample.handled < previous.handled or sample.busy_seconds < previous.busy_seconds:
        return times
    decay = 1.0
    if times.messages > MIN_MESSAGE_WEIGHT:
        decay = max(MIN_MESSAGE_WEIGHT / times.messages, math.exp(-max(0.0, sample.at - previous.at) / DECAY_SECONDS))
    return _update_stuck_since(_accumulate(times, sample, decay, previous, 1.0), sample)


def record_throughput(times: ServiceTimes, sample: Sample) -> ServiceTimes:
    """Record the in-flight and dequeued counts for slowdown detection.

    They are recorded only while there is a backlog, because the throughput of idle instances does not reflect the
    service time.
    """
    if sample.dequeued is None or not sample.waiting:
        return replace(times, recent_samples=())
    in_flight = min(float(sample.in_flight or 0), (sample.slots or 1.0) * (sample.ready or 0))
    retained = [entry for entry in times.recent_samples if entry[0] >= sample.at - 2 * SLOWDOWN_WINDOW_SECONDS]
    return replace(times, recent_samples=(*retained, (sample.at, in_flight, sample.dequeued)))


def _adjust_for_slowdown(times: ServiceTimes, mean_seconds: float) -> float:
    """Return `mean_seconds`, or a longer estimate by Little's law if recent throughput is significantly low.

    The mean covers only completed messages, so it reflects a slowdown too late.
    """
    recent = [
        entry for entry in times.recent_samples if entry[0] >= times.recent_samples[-1][0] - SLOWDOWN_WINDOW_SECONDS
    ]
    if len(recent) < 3:
        return mean_seconds
    seconds, settled = recent[-1][0] - recent[0][0], recent[-1][2] - recent[0][2]
    in_flight_seconds = sum(
        min(earlier[1], later[1]) * (later[0] - earlier[0]) for earlier, later in itertools.pairwise(recent)
    )
    expected = in_flight_seconds / mean_seconds
    if expected <= 0 or (expected - settled) / math.sqrt(max(1.0, expected)) < Z_SCORE_THRESHOLD or seconds <= 0:
        return mean_seconds
    return min(MAX_SLOWDOWN_FACTOR * mean_seconds, in_flight_seconds / max(1.0, settled))


def _accumulate(
    times: ServiceTimes, sample: Sample, decay: float, previous: Sample | None, weight: float
) -> ServiceTimes:
    def get_increase(name: str) -> float:
        value, previous_value = getattr(sample, name), 0.0 if previous is None else getattr(previous, name)
        return 0.0 if value is None or previous_value is None else max(0.0, value - previous_value) * weight

    return ServiceTimes(
        times.messages * decay + get_increase("handled"),
        times.busy_seconds * decay + get_increase("busy_seconds"),
        times.busy_squares * decay + get_increase("busy_squares"),
        times.failed * decay + get_increase("failed"),
        times.stuck_since,
        times.recent_samples,
    )


def _update_stuck_since(times: ServiceTimes, sample: Sample) -> ServiceTimes:
    if times.messages > 0 or not sample.in_flight:
        return replace(times, stuck_since=None)
    return times if times.stuck_since is not None else replace(times, stuck_since=sample.at)


def estimate_service_seconds(times: ServiceTimes, now: float) -> float | None:
    """Return the mean service time in seconds, or None if it is unknown.

    Until the first message completes, its elapsed processing time is used.
    """
    if times.messages > 0:
        return _adjust_for_slowdown(times, max(MIN_SERVICE_SECONDS, times.busy_seconds / times.messages))
    return None if times.stuck_since is None or now <= times.stuck_since else now - times.stuck_since


def estimate_variation(times: ServiceTimes) -> float:
    """Return the squared coefficient of variation of the service time, capped at 10.

    With too little data, returns 1, the value for an exponential distribution.
    """
    if (
        times.messages < MIN_MESSAGE_WEIGHT / 2
        or times.busy_seconds < MIN_SERVICE_SECONDS * times.messages
        or times.busy_squares <= 0
    ):
        return 1.0
    mean = times.busy_seconds / times.messages
    return min(10.0, max(0.0, times.busy_squares / times.messages / mean**2 - 1.0))


def compute_failure_ratio(times: ServiceTimes) -> float:
    """Return the fraction of recent messages that failed."""
    return times.failed / times.messages if times.messages > 0 else 0.0
