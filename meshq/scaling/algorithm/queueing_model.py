"""Queueing formulas that estimate how many replicas a load requires.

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

import math
from typing import NamedTuple

from meshq.core.scaling.model import round_up
from meshq.scaling.algorithm.arrivals import count_peak_arrivals
from meshq.scaling.algorithm.history import ArrivalHistory

MAX_UTILIZATION = 0.92
"""Maximum mean utilization of the replicas. Above it, queue waits grow faster than an autoscaler can react."""
MAX_ERLANG_LOAD = 2000
"""The offered load above which the Erlang C formula is skipped, and only `MAX_UTILIZATION` applies.

At such loads, queue waits are negligible and the formula is slow to compute.
"""
BURST_WINDOWS_SECONDS = (5.0, 10.0, 20.0, 40.0, 80.0, 160.0, 320.0)
"""The burst durations that `replicas_for_past_bursts` searches the history for."""
BURST_CAPACITY_MARGIN = 1.2


class MeasuredLoad(NamedTuple):
    """The measured load of one service version and its scaling targets: the inputs of the queueing formulas."""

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
    ready_replicas: float
    pending_replicas: float
    """Requested replicas that are not ready yet."""
    startup_seconds: float
    target_wait: float
    quantile: float
    """The fraction of messages that should wait no longer than `target_wait` seconds."""
    includes_streams: bool = False
    """If set, the service time lasts until a streamed response ends, and `slots` is the limit of open requests."""

    @property
    def rate_per_replica(self) -> float:
        """The capacity of one replica, in messages per second."""
        return self.slots / self.service_seconds


class ReplicaEstimates(NamedTuple):
    """The replicas required for new arrivals, for the backlog, and for the messages in flight."""

    for_arrivals: int
    for_backlog: int
    for_in_flight: int

    @property
    def required_replicas(self) -> int:
        return max(self)


def replicas_for_arrival_rate(load: MeasuredLoad) -> int:
    """Return the replicas needed so that `quantile` of the arriving messages wait at most `target_wait`.

    With offered load a, service time S, its squared coefficient of variation v and target wait W, this finds the fewest
    slots n >= a / `MAX_UTILIZATION` for which

        ErlangC(n, a) * exp(-(n - a) * 2 / (1 + v) * W / S) <= 1 - quantile

    That is the tail of the M/M/n waiting time, with the Allen-Cunneen correction 2 / (1 + v).
    """
    return round_up(unrounded_replicas_for_arrival_rate(load))


def unrounded_replicas_for_arrival_rate(load: MeasuredLoad) -> float:
    offered_load = load.arrival_rate * load.service_seconds
    return _required_slots(offered_load, load) / load.slots if offered_load > 0 else 0.0


def _required_slots(offered_load: float, load: MeasuredLoad) -> float:
    min_slots = offered_load / MAX_UTILIZATION
    if offered_load > MAX_ERLANG_LOAD:
        return min_slots
    miss_probability = 1 - load.quantile
    variability_factor = 2 / (1 + load.variation)
    blocking_probability = 1.0  # Erlang B of 0 servers
    total_slots = 0
    while True:
        total_slots += 1
        blocking_probability = offered_load * blocking_probability / (total_slots + offered_load * blocking_probability)
        if total_slots < min_slots or total_slots <= offered_load:
            continue
        utilization = offered_load / total_slots
        wait_probability = blocking_probability / (1 - utilization + utilization * blocking_probability)
        decay = (total_slots - offered_load) * variability_factor * load.target_wait / load.service_seconds
        if wait_probability * math.exp(-decay) <= miss_probability:
            return float(total_slots)


def replicas_for_backlog(load: MeasuredLoad) -> int:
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
    # On average, a pending replica is ready for half of the next startup time.
    expected_throughput = load.rate_per_replica * (load.ready_replicas + load.pending_replicas / 2)
    backlog = load.waiting + (load.arrival_rate - expected_throughput) * load.startup_seconds
    if load.oldest_age < load.target_wait:
        drain_seconds = max(load.startup_seconds, load.target_wait - load.oldest_age)
    else:
        drain_seconds = max(2 * load.startup_seconds, load.target_wait)
    # The acceptable queue is capped at the arrivals within `drain_seconds`. Otherwise a higher arrival rate could
    # require fewer replicas.
    excess_backlog = backlog - load.arrival_rate * min(load.target_wait / 2, drain_seconds)
    if excess_backlog <= 0:
        return 0
    return round_up((load.arrival_rate + excess_backlog / drain_seconds) / load.rate_per_replica)


def _replicas_for_long_messages(load: MeasuredLoad) -> int:
    """Return the replicas for a backlog whose service time exceeds the startup time.

    Rates are a poor guide in that case, so this counts one slot per message, minus the slots that free up in time.
    """
    remaining_wait = max(0.0, load.target_wait - load.oldest_age - load.startup_seconds)
    freed_slots = load.in_flight * remaining_wait / load.service_seconds
    return round_up((load.in_flight + max(0.0, load.waiting - freed_slots)) / load.slots)


def replicas_for_past_bursts(arrivals: ArrivalHistory, load: MeasuredLoad, max_replicas: int) -> int:
    """Return how many replicas must stay running to meet the target wait in bursts like those in the history.

    The model assumes that the service scales up to `max_replicas` one startup time after a burst begins. The result
    includes `BURST_CAPACITY_MARGIN`, and is 0 if that scale-up alone would have been fast enough.
    """
    if not arrivals.totals:
        return 0
    required_replicas = 0.0
    # Work and capacity are in replica-seconds.
    total_work = (arrivals.totals[-1] - arrivals.totals[0]) / load.rate_per_replica
    for window in BURST_WINDOWS_SECONDS:
        # A burst of `window` seconds must be worked off within `window + target_wait`. All `max_replicas` work after
        # the startup time. Until then (`uncovered_seconds`), only the replicas that were kept running do.
        scale_up_capacity = max_replicas * max(0.0, window + load.target_wait - load.startup_seconds)
        uncovered_seconds = min(load.startup_seconds, window + load.target_wait)
        if (total_work - scale_up_capacity) / uncovered_seconds <= required_replicas:
            continue  # even one burst of all arrivals would not raise the result, so skip the costly search
        burst_work = count_peak_arrivals(arrivals, window) / load.rate_per_replica
        required_replicas = max(required_replicas, (burst_work - scale_up_capacity) / uncovered_seconds)
    return math.ceil(BURST_CAPACITY_MARGIN * required_replicas)
