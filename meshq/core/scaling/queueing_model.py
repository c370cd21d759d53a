"""The terms of a scaling decision: how many replicas the work needs. Each term is computed by itself, without state.

Offered load a = arrival rate x service time: the number of messages in work at once. Sources: Erlang's C formula for
the waiting probability of M/M/n, by the recurrence of his B formula; Allen and Cunneen's correction for service times
that are not exponential; Little's law for the length of a queue.

The service time is the true processing time, never the throughput, which depends on the number of replicas (DS2, OSDI
2018)."""

import itertools
import math
from dataclasses import replace
from typing import NamedTuple

from meshq.core.scaling.arrivals import count_peak_arrivals
from meshq.core.scaling.history import ArrivalHistory, ServiceTimes
from meshq.core.scaling.model import Sample

MAX_UTILIZATION = 0.92
"""The fraction of the slots that arrivals may fill on average. With more, waits grow faster than anybody can react."""
MAX_ERLANG_LOAD = 2000
"""Above this offered load MAX_UTILIZATION alone decides: waits are practically impossible there, and the formula is slow."""
BURST_WINDOWS_SECONDS = (5.0, 10.0, 20.0, 40.0, 80.0, 160.0, 320.0)
BURST_MARGIN = 1.2


class GroupLoad(NamedTuple):
    """The figures of a consumer group, once all are known."""

    arrival_rate: float
    """The expected messages a second."""
    service_seconds: float
    """Seconds of work for a message."""
    variation: float
    """Squared coefficient of variation of the service time."""
    slots: float
    """How many messages one replica works on at once."""
    waiting: float
    """Waiting messages."""
    in_flight: float
    """Messages at work."""
    oldest_age: float
    """The age of the oldest waiting message in seconds; infinite if it is older than the history."""
    ready: float
    pending: float
    """Ordered replicas that are not ready yet."""
    startup_seconds: float
    target_wait: float
    quantile: float

    @property
    def rate_per_replica(self) -> float:
        """The messages a second that one replica can handle."""
        return self.slots / self.service_seconds


class ReplicaEstimates(NamedTuple):
    """The needed replicas by term."""

    for_arrivals: int
    for_backlog: int
    for_in_flight: int

    @property
    def required(self) -> int:
        return max(self)


def replicas_for_arrival_rate(load: GroupLoad) -> int:
    """The replicas that keep up with the arrivals, so that the quantile waits no longer than allowed."""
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
    """The replicas that work off the queues by the time that the oldest message should be done; 0 if the backlog is
    allowed."""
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
    # At most the arrivals of that time may stay in the queue: else a higher rate would need fewer replicas.
    excess = backlog - load.arrival_rate * min(load.target_wait / 2, drain_seconds)
    if excess <= 0:
        return 0
    return math.ceil((load.arrival_rate + excess / drain_seconds) / load.rate_per_replica - 1e-9)


def _replicas_for_long_messages(load: GroupLoad) -> int:
    """If a message takes longer than the start of a replica, rates say little, so this counts slots. Slots that
    become free in time take some messages."""
    remaining_wait = max(0.0, load.target_wait - load.oldest_age - load.startup_seconds)
    freed_slots = load.in_flight * remaining_wait / load.service_seconds
    return math.ceil((load.in_flight + max(0.0, load.waiting - freed_slots)) / load.slots - 1e-9)


def replicas_for_past_bursts(arrivals: ArrivalHistory, load: GroupLoad, max_replicas: int) -> int:
    """The replicas that would have met the wait in every remembered burst, if further replicas arrive `startup_seconds` seconds
    late; 0 if those arrive early enough."""
    if not arrivals.totals:
        return 0
    required = 0.0
    total_work = (arrivals.totals[-1] - arrivals.totals[0]) / load.rate_per_replica
    for window in BURST_WINDOWS_SECONDS:
        scale_up_capacity = max_replicas * max(0.0, window + load.target_wait - load.startup_seconds)
        uncovered_seconds = min(load.startup_seconds, window + load.target_wait)
        if (
            total_work - scale_up_capacity
        ) / uncovered_seconds > required:  # else not even all arrivals in one burst would raise the need
            required = max(
                required,
                (count_peak_arrivals(arrivals, window) / load.rate_per_replica - scale_up_capacity) / uncovered_seconds,
            )
    return math.ceil(BURST_MARGIN * required) if required > 0 else 0


DECAY_SECONDS = 60.0
"""After this many seconds a message's weight has decayed to 1/e, unless fewer than FEW messages are known."""
MIN_MESSAGE_WEIGHT = 20.0
INITIAL_MESSAGE_WEIGHT = 50.0
"""How many messages the history before the first sample counts for."""
SLOWDOWN_WINDOW_SECONDS = 10.0
"""The current service time is measured over this many seconds."""
Z_SCORE_THRESHOLD = 3.0
"""The app has slowed down if it settled fewer messages than expected by this many Poisson standard deviations."""
MAX_SLOWDOWN_FACTOR = 5.0
"""Beyond this factor an app hangs, and more replicas would hang too."""
MIN_SERVICE_SECONDS = 1e-4
"""The shortest service time in seconds, so that a measured 0 does not make a replica infinitely fast."""


def update_service_times(times: ServiceTimes, previous: Sample | None, sample: Sample) -> ServiceTimes:
    """Add a sample. Without reports, or after a counter was reset, nothing is learnt."""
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
    """Add the messages at work and the settled ones, while all instances are busy: otherwise they say little about
    the service time."""
    if sample.dequeued is None or not sample.waiting:
        return replace(times, recent_samples=())
    in_flight = min(float(sample.in_flight or 0), (sample.slots or 1.0) * (sample.ready or 0))
    retained = [entry for entry in times.recent_samples if entry[0] >= sample.at - 2 * SLOWDOWN_WINDOW_SECONDS]
    return replace(times, recent_samples=(*retained, (sample.at, in_flight, sample.dequeued)))


def _adjust_for_slowdown(times: ServiceTimes, mean_seconds: float) -> float:
    """The present service time: `mean_seconds`, unless too few messages were settled in the last seconds (Little's law).
    The mean over settled messages would show a longer time only later."""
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
    """The mean seconds of work for a message; None: unknown. While the first message is at work, its time so far."""
    if times.messages > 0:
        return _adjust_for_slowdown(times, max(MIN_SERVICE_SECONDS, times.busy_seconds / times.messages))
    return None if times.stuck_since is None or now <= times.stuck_since else now - times.stuck_since


def estimate_variation(times: ServiceTimes) -> float:
    """The squared coefficient of variation of the service time; 1, as for an exponential distribution, if unknown."""
    if (
        times.messages < MIN_MESSAGE_WEIGHT / 2
        or times.busy_seconds < MIN_SERVICE_SECONDS * times.messages
        or times.busy_squares <= 0
    ):
        return 1.0
    mean = times.busy_seconds / times.messages
    return min(10.0, max(0.0, times.busy_squares / times.messages / mean**2 - 1.0))


def compute_failure_ratio(times: ServiceTimes) -> float:
    """The fraction of the messages that fail."""
    return times.failed / times.messages if times.messages > 0 else 0.0
