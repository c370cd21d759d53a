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

from meshq.core.scaling.arrivals import most_within
from meshq.core.scaling.history import Arrivals, ServiceTimes
from meshq.core.scaling.model import Sample

MOST_USED = 0.92
"""The fraction of the slots that arrivals may fill on average. With more, waits grow faster than anybody can react."""
MOST_ERLANG = 2000
"""Above this offered load MOST_USED alone decides: waits are practically impossible there, and the formula is slow."""
BURST_WINDOWS = (5.0, 10.0, 20.0, 40.0, 80.0, 160.0, 320.0)
BURST_MARGIN = 1.2


class GroupLoad(NamedTuple):
    """The figures of a consumer group, once all are known."""

    rate: float
    """The expected messages a second."""
    service: float
    """Seconds of work for a message."""
    variation: float
    """Squared coefficient of variation of the service time."""
    slots: float
    """How many messages one replica works on at once."""
    waiting: float
    """Waiting messages."""
    at_work: float
    """Messages at work."""
    age: float
    """The age of the oldest waiting message in seconds; infinite if it is older than the history."""
    ready: float
    pending: float
    """Ordered replicas that are not ready yet."""
    lead: float
    wait: float
    quantile: float

    @property
    def each(self) -> float:
        """The messages a second that one replica can handle."""
        return self.slots / self.service


class Needs(NamedTuple):
    """The needed replicas by term."""

    flow: int
    drain: int
    at_work: int

    @property
    def most(self) -> int:
        return max(self)


def flow(work: GroupLoad) -> int:
    """The replicas that keep up with the arrivals, so that the quantile waits no longer than allowed."""
    load = work.rate * work.service
    if load <= 0:
        return 0
    return math.ceil(_servers(load, work) / work.slots - 1e-9)


def _servers(load: float, work: GroupLoad) -> float:
    least = load / MOST_USED
    if load > MOST_ERLANG:
        return least
    miss = 1 - work.quantile
    spread = 2 / (1 + work.variation)
    blocked = 1.0  # Erlang B of 0 servers
    number = 0
    while True:
        number += 1
        blocked = load * blocked / (number + load * blocked)
        if number < least or number <= load:
            continue
        use = load / number
        waits = blocked / (1 - use + use * blocked)
        if waits * math.exp(-(number - load) * spread * work.wait / work.service) <= miss:
            return float(number)


def drain(work: GroupLoad) -> int:
    """The replicas that work off the queues by the time that the oldest message should be done; 0 if the backlog is
    allowed."""
    if work.waiting <= 0:
        return 0
    if work.service > work.lead:
        return _slots_for_long_work(work)
    idle_soon = work.each * (work.ready + work.pending / 2)
    backlog = work.waiting + (work.rate - idle_soon) * work.lead
    time = max(work.lead, work.wait - work.age) if work.age < work.wait else max(2 * work.lead, work.wait)
    # At most the arrivals of that time may stay in the queue: else a higher rate would need fewer replicas.
    excess = backlog - work.rate * min(work.wait / 2, time)
    if excess <= 0:
        return 0
    return math.ceil((work.rate + excess / time) / work.each - 1e-9)


def _slots_for_long_work(work: GroupLoad) -> int:
    """If a message takes longer than the start of a replica, rates say little, so this counts slots. Slots that
    become free in time take some messages."""
    left = max(0.0, work.wait - work.age - work.lead)
    freed = work.at_work * left / work.service
    return math.ceil((work.at_work + max(0.0, work.waiting - freed)) / work.slots - 1e-9)


def burst_memory(arrivals: Arrivals, work: GroupLoad, most: int) -> int:
    """The replicas that would have met the wait in every remembered burst, if further replicas arrive `lead` seconds
    late; 0 if those arrive early enough."""
    if not arrivals.totals:
        return 0
    need = 0.0
    everything = (arrivals.totals[-1] - arrivals.totals[0]) / work.each
    for window in BURST_WINDOWS:
        helped = most * max(0.0, window + work.wait - work.lead)
        late = min(work.lead, window + work.wait)
        if (everything - helped) / late > need:  # else not even all arrivals in one burst would raise the need
            need = max(need, (most_within(arrivals, window) / work.each - helped) / late)
    return math.ceil(BURST_MARGIN * need) if need > 0 else 0


FORGOTTEN = 60.0
"""After this many seconds a message's weight has decayed to 1/e, unless fewer than FEW messages are known."""
FEW = 20.0
AT_FIRST = 50.0
"""How many messages the history before the first sample counts for."""
SLOWER_WITHIN = 10.0
"""The current service time is measured over this many seconds."""
SURPRISE = 3.0
"""The app has slowed down if it settled fewer messages than expected by this many Poisson standard deviations."""
MOST_SLOWER = 5.0
"""Beyond this factor an app hangs, and more replicas would hang too."""
SHORTEST = 1e-4
"""The shortest service time in seconds, so that a measured 0 does not make a replica infinitely fast."""


def learnt(effort: ServiceTimes, before: Sample | None, sample: Sample) -> ServiceTimes:
    """Add a sample. Without reports, or after a counter was reset, nothing is learnt."""
    if sample.handled is None or sample.busy is None:
        return _stuck(effort, sample)
    if before is None or before.handled is None or before.busy is None:
        if effort.messages > 0:
            return effort
        share = min(1.0, AT_FIRST / sample.handled) if sample.handled > 0 else 0.0
        return _stuck(_with(ServiceTimes(), sample, 0.0, None, share), sample)
    if sample.handled < before.handled or sample.busy < before.busy:
        return effort
    kept = 1.0
    if effort.messages > FEW:
        kept = max(FEW / effort.messages, math.exp(-max(0.0, sample.at - before.at) / FORGOTTEN))
    return _stuck(_with(effort, sample, kept, before, 1.0), sample)


def watched(effort: ServiceTimes, sample: Sample) -> ServiceTimes:
    """Add the messages at work and the settled ones, while all instances are busy: otherwise they say little about
    the service time."""
    if sample.done is None or not sample.waiting:
        return replace(effort, recent=())
    at_work = min(float(sample.in_flight or 0), (sample.slots or 1.0) * (sample.ready or 0))
    kept = [each for each in effort.recent if each[0] >= sample.at - 2 * SLOWER_WITHIN]
    return replace(effort, recent=(*kept, (sample.at, at_work, sample.done)))


def _slower(effort: ServiceTimes, usual: float) -> float:
    """The present service time: `usual`, unless too few messages were settled in the last seconds (Little's law).
    The mean over settled messages would show a longer time only later."""
    recent = [each for each in effort.recent if each[0] >= effort.recent[-1][0] - SLOWER_WITHIN]
    if len(recent) < 3:
        return usual
    seconds, settled = recent[-1][0] - recent[0][0], recent[-1][2] - recent[0][2]
    at_work = sum(min(then[1], now[1]) * (now[0] - then[0]) for then, now in itertools.pairwise(recent))
    expected = at_work / usual
    if expected <= 0 or (expected - settled) / math.sqrt(max(1.0, expected)) < SURPRISE or seconds <= 0:
        return usual
    return min(MOST_SLOWER * usual, at_work / max(1.0, settled))


def _with(effort: ServiceTimes, sample: Sample, kept: float, before: Sample | None, share: float) -> ServiceTimes:
    def more(name: str) -> float:
        now, then = getattr(sample, name), 0.0 if before is None else getattr(before, name)
        return 0.0 if now is None or then is None else max(0.0, now - then) * share

    return ServiceTimes(
        effort.messages * kept + more("handled"),
        effort.busy * kept + more("busy"),
        effort.squares * kept + more("busy_squares"),
        effort.failed * kept + more("failed"),
        effort.stuck_since,
        effort.recent,
    )


def _stuck(effort: ServiceTimes, sample: Sample) -> ServiceTimes:
    if effort.messages > 0 or not sample.in_flight:
        return replace(effort, stuck_since=None)
    return effort if effort.stuck_since is not None else replace(effort, stuck_since=sample.at)


def service_seconds(effort: ServiceTimes, now: float) -> float | None:
    """The mean seconds of work for a message; None: unknown. While the first message is at work, its time so far."""
    if effort.messages > 0:
        return _slower(effort, max(SHORTEST, effort.busy / effort.messages))
    return None if effort.stuck_since is None or now <= effort.stuck_since else now - effort.stuck_since


def variation(effort: ServiceTimes) -> float:
    """The squared coefficient of variation of the service time; 1, as for an exponential distribution, if unknown."""
    if effort.messages < FEW / 2 or effort.busy < SHORTEST * effort.messages or effort.squares <= 0:
        return 1.0
    mean = effort.busy / effort.messages
    return min(10.0, max(0.0, effort.squares / effort.messages / mean**2 - 1.0))


def failing(effort: ServiceTimes) -> float:
    """The fraction of the messages that fail."""
    return effort.failed / effort.messages if effort.messages > 0 else 0.0
