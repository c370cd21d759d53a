"""How many replicas a version of a service should have: a pure function of counts and of the scaling policy.

`advance` takes one more sample. It finds the known figures, the replicas that the work needs, and the step towards
them. terms.py has the terms and the time per message, arrivals.py rates and ages, memory.py the state between samples,
words.py the explanation.

If more replicas do not help, the bottleneck is behind them, so none are added."""

import math
from dataclasses import replace

from meshq.core.scaling import explain as words
from meshq.core.scaling import queueing_model as terms
from meshq.core.scaling.arrivals import counted, expected_rate, growing_rate, oldest_age
from meshq.core.scaling.history import Growth, ScalingHistory
from meshq.core.scaling.model import DEFAULT_LEAD, EVERY, STALE_AFTER, Decision, Sample, ScalingPolicy
from meshq.core.scaling.queueing_model import GroupLoad, Needs, failing, learnt, service_seconds, variation, watched

STABILIZATION = 300.0
"""Seconds (or twice the lead, if that is more) for which a need is remembered."""
DRAINED = 60.0
"""Like STABILIZATION, for the need of a backlog."""
REGRET = 600.0
"""If replicas are added within this many seconds of a decrease, the decrease was a mistake."""
MOST_PATIENT = 3.0
"""After such mistakes needs are remembered longer, by at most this factor."""
FORGIVEN = 1800.0
"""The factor is reset after this many seconds without a mistake."""
STEP_DOWN = 0.5
STEP_EVERY = 15.0
"""At most STEP_DOWN of the replicas, but at least one, are removed every STEP_EVERY seconds."""
WORTH = 0.10
"""Changes by a smaller fraction of the replicas are not made."""
BLIND = 120.0
"""Seconds for which a trend is believed while nothing is counted."""
FAILING = 0.20
"""If more than this fraction of the messages fails, more replicas only make more failures."""
MORE_WHILE_FAILING = 1.5
"""Retries need replicas too, so while messages fail the limit is this many times the replicas for the arrivals."""
LONG_WORK = 5.0
"""From this service time on, messages at work hold their replicas."""
IDLE = 180.0
"""Seconds without work before the last replica is removed, or the time of IDLE_SERVICES messages if that is longer.
KEDA's cooldownPeriod of 300 s restarts only when one of its polls, every 30 s, happens to find a message."""
IDLE_SERVICES = 10.0


def woken(memory: ScalingHistory, at: float, policy: ScalingPolicy) -> tuple[ScalingHistory, Decision]:
    """A message was sent to a service without replicas: one replica starts at once, and the next samples decide on
    more."""
    number = _clamped(max(memory.desired or 0, 1), policy)
    memory = replace(memory, desired=number, busy_at=max(at, memory.busy_at or at))
    return memory, words.woken(number)


def advance(memory: ScalingHistory, sample: Sample, policy: ScalingPolicy) -> tuple[ScalingHistory, Decision]:
    """Add a sample. Returns the history for the next call and the decision. Raises nothing: a missing or senseless
    figure changes nothing."""
    if not _counts_are_known(sample):
        return _held(memory, sample, policy)
    if sample.slots is None and memory.last is not None:
        sample = replace(sample, slots=memory.last.slots)  # assume that new replicas are like the last ones
    return _decided(_with(memory, sample), sample, policy)


def _counts_are_known(sample: Sample) -> bool:
    return (
        sample.counted_at is not None
        and sample.at - sample.counted_at <= STALE_AFTER
        and sample.waiting is not None
        and sample.in_flight is not None
    )


def _reports_are_known(sample: Sample) -> bool:
    """Whether all instances have reported. Without instances there is nothing to report."""
    if sample.replicas is None or sample.ready is None:
        return False
    if sample.ready == 0:
        return True
    if sample.reported_at is None or sample.at - sample.reported_at > STALE_AFTER:
        return False
    return sample.busy is not None and sample.handled is not None


def _for_trend(memory: ScalingHistory, sample: Sample, policy: ScalingPolicy) -> int:
    """The replicas for a growing rate while the counts are unknown; 0 without a recent trend."""
    if memory.last is None or sample.at - memory.last.at > BLIND:
        return 0
    rate = growing_rate(memory.arrivals, sample.at, lead(sample, policy))
    work = None if rate is None else _work(memory, replace(memory.last, at=sample.at), policy)
    return 0 if work is None or rate is None else terms.flow(work._replace(rate=rate))


def _ordered(memory: ScalingHistory, sample: Sample) -> int | None:
    """The replicas that were ordered last, or at first the existing ones; None: unknown. Extra replicas do not count: a
    rollout adds some, and would add more with every order."""
    return sample.replicas if memory.desired is None else memory.desired


def _with(memory: ScalingHistory, sample: Sample) -> ScalingHistory:
    busy_at = sample.at if memory.busy_at is None or _was_busy(memory.last, sample) else memory.busy_at
    return replace(
        _with_growth(memory, sample),
        arrivals=counted(memory.arrivals, sample),
        effort=watched(learnt(memory.effort, memory.last, sample), sample),
        last=sample,
        busy_at=busy_at,
        begun_at=sample.at if memory.begun_at is None else memory.begun_at,
    )


def _was_busy(before: Sample | None, sample: Sample) -> bool:
    """Whether there is work, or was since the last sample. Only `done` shows short work between two samples."""
    if sample.waiting or sample.in_flight or sample.spooled or sample.besides != "":
        return True
    if sample.starting or (before is not None and before.starting):
        return True  # an app subscribes just after it becomes ready, so the idle time must not begin earlier
    return sample.done is None or (before is not None and sample.done != before.done)


def lead(sample: Sample, policy: ScalingPolicy) -> float:
    """Seconds from the order of a replica to its first message."""
    if policy.lead is not None:
        return policy.lead
    return EVERY + (DEFAULT_LEAD if sample.lead is None else sample.lead)


def _work(memory: ScalingHistory, sample: Sample, policy: ScalingPolicy) -> GroupLoad | None:
    """None: the service time or the rate is unknown."""
    ahead = lead(sample, policy)
    rate = expected_rate(memory.arrivals, ahead, policy.wait)
    service = service_seconds(memory.effort, sample.at)
    if rate is None or service is None:
        return None
    slots = max(1.0, sample.slots or 1.0)
    ready = float(sample.ready or 0)
    ordered = _ordered(memory, sample) or 0
    at_work = min(float(sample.in_flight or 0), slots * max(1.0, ready))
    waiting = float(sample.waiting or 0) + (sample.in_flight or 0) - at_work + sample.spooled
    age = _age(memory, sample)
    return GroupLoad(
        rate,
        service,
        variation(memory.effort),
        slots,
        waiting,
        at_work,
        math.inf if age is None else age,
        ready,
        max(0.0, ordered - ready),
        max(EVERY, ahead),
        policy.wait,
        policy.quantile,
    )


def _age(memory: ScalingHistory, sample: Sample) -> float | None:
    """The age of the oldest waiting message; None: older than the history."""
    age = oldest_age(memory.arrivals, sample.waiting or 0, sample.at)
    if sample.oldest_call is None:
        return age
    return sample.oldest_call if age is None else min(age, sample.oldest_call)


def _first_needs(sample: Sample, there: int) -> Needs:
    """One replica is enough to measure the service time. Existing replicas stay."""
    if sample.waiting or sample.in_flight or sample.spooled:
        return Needs(0, max(1, there), 0)
    return Needs(1 if sample.besides else 0, 0, 0)


def _needs(work: GroupLoad, memory: ScalingHistory, sample: Sample, policy: ScalingPolicy) -> Needs:
    flow = terms.flow(work)
    drain = terms.drain(work)
    if _is_failing(memory):
        drain = min(drain, max(flow + 1, math.ceil(MORE_WHILE_FAILING * flow)))
    at_work = math.ceil(work.at_work / work.slots) if work.service >= LONG_WORK else 0
    if work.waiting > 0 or work.at_work > 0 or sample.besides:
        flow = max(1, flow)
    elif _is_idle(memory, sample, policy, work.service):
        flow = 0
    return Needs(flow, drain, at_work)


def _is_failing(memory: ScalingHistory) -> bool:
    return failing(memory.effort) > FAILING


def _is_idle(memory: ScalingHistory, sample: Sample, policy: ScalingPolicy, service: float) -> bool:
    if memory.busy_at is None or memory.busy_at >= sample.at:
        return False
    idle = max(IDLE, IDLE_SERVICES * service) if policy.idle is None else policy.idle
    return sample.at - memory.busy_at >= idle


def _held(memory: ScalingHistory, sample: Sample, policy: ScalingPolicy) -> tuple[ScalingHistory, Decision]:
    there = _ordered(memory, sample)
    if there is None:
        return memory, words.unknown(sample)
    stays = _clamped(max(there, _for_trend(memory, sample, policy)), policy)
    return replace(memory, desired=stays), words.stale(stays, sample)


def _clamped(number: int, policy: ScalingPolicy) -> int:
    return min(policy.max, max(policy.min, number))


def _useful(number: int, sample: Sample) -> int:
    return min(number, math.ceil(sample.shared * number) + sample.single)


def _decided(memory: ScalingHistory, sample: Sample, policy: ScalingPolicy) -> tuple[ScalingHistory, Decision]:
    there = _ordered(memory, sample)
    if there is None:
        return memory, words.unknown(sample)
    known = _reports_are_known(sample)
    work = _work(memory, sample, policy)
    needs = _first_needs(sample, there) if work is None else _needs(work, memory, sample, policy)
    need = _clamped(_useful(needs.most, sample), policy)
    memory = _forgiven(memory, sample)
    usual = max(STABILIZATION, 2 * lead(sample, policy))
    look_back = memory.patience * (usual if policy.stabilization is None else policy.stabilization)
    memory = _noted(memory, sample, policy, needs, look_back)
    limit = _clamped(there, policy)
    if need > there:
        number, held = _up(memory, sample, there, need, needs)
        number = max(number, limit)
    elif not known or sample.done is None:
        number, held = limit, "stale" if need < there else ""
    elif limit < there or need == there:
        number, held = limit, ""
    else:
        number, held = _down(memory, sample, policy, work, there, need, look_back)
    if not held and work is not None and needs.most <= number < terms.drain(work) and _is_failing(memory):
        held = "failing"
    memory = _moved(memory, sample, there, number)
    return memory, words.decided(number, held, sample, policy, work, needs, failing(memory.effort), not known)


def _noted(
    memory: ScalingHistory, sample: Sample, policy: ScalingPolicy, needs: Needs, look_back: float
) -> ScalingHistory:
    """Remember the needs. The need for a rate is kept longer than the need for a backlog."""
    soon = min(look_back, max(DRAINED, 2 * lead(sample, policy)))
    lasting = _clamped(_useful(max(needs.flow, needs.at_work), sample), policy)
    passing = _clamped(_useful(needs.drain, sample), policy)
    return replace(
        memory,
        needs=_with_need(memory.needs, sample.at, lasting, look_back),
        backlogs=_with_need(memory.backlogs, sample.at, passing, soon),
    )


def _with_need(
    before: tuple[tuple[float, int], ...], at: float, need: int, seconds: float
) -> tuple[tuple[float, int], ...]:
    """The needs of the last `seconds`, without those that a later need equals or exceeds. So the first is the
    largest."""
    return (*(each for each in before if each[0] > at - seconds and each[1] > need), (at, need))


def _moved(memory: ScalingHistory, sample: Sample, there: int, number: int) -> ScalingHistory:
    if number < there and number != memory.desired:
        return replace(memory, desired=number, lowered_at=sample.at)
    soon = memory.lowered_at is not None and sample.at - memory.lowered_at <= REGRET
    if number <= there or not soon or memory.regretted_at == memory.lowered_at:
        return replace(memory, desired=number)
    patience = min(MOST_PATIENT, memory.patience + 1.0)
    return replace(memory, desired=number, regretted_at=memory.lowered_at, patience=patience)


def _forgiven(memory: ScalingHistory, sample: Sample) -> ScalingHistory:
    if memory.regretted_at is None or sample.at - memory.regretted_at <= FORGIVEN:
        return memory
    return replace(memory, regretted_at=None, patience=1.0)


def _up(memory: ScalingHistory, sample: Sample, there: int, need: int, needs: Needs) -> tuple[int, str]:
    if sample.at < memory.saturated_until:
        return there, "saturated"
    if there == 0 or max(needs.drain, needs.at_work) > there or need - there >= WORTH * there:
        return need, ""
    return there, "damped"


def _down(
    memory: ScalingHistory,
    sample: Sample,
    policy: ScalingPolicy,
    work: GroupLoad | None,
    there: int,
    need: int,
    look_back: float,
) -> tuple[int, str]:
    if _is_idle(memory, sample, policy, 0.0 if work is None else work.service):
        return need, ""
    if memory.arrivals.slow is None or memory.begun_at is None or memory.begun_at > sample.at - look_back:
        return there, "damped"  # the history is still too short
    floor, held = (need, "") if need else (1, "not-idle")
    recently = max(memory.needs[0][1], memory.backlogs[0][1])
    if recently > floor:
        floor, held = recently, "damped"
    if work is not None and floor < there:
        burst = _useful(min(policy.max, terms.burst_memory(memory.arrivals, work, policy.max)), sample)
        if burst > floor:
            floor, held = burst, "burst-memory"
    if there - floor < max(1.0, WORTH * there):
        return there, held or ("damped" if floor < there else "")
    if sample.replicas is not None and sample.replicas > there:
        return there, "damped"  # removed replicas are still there, or a rollout is under way
    if memory.lowered_at is not None and sample.at - memory.lowered_at < STEP_EVERY:
        return there, "damped"
    lowest = there - max(1, math.floor(STEP_DOWN * there))
    return (lowest, "damped") if lowest > floor else (floor, held)


SMOOTHED = 2 * EVERY
LOOKS_AFTER = 4 * EVERY
"""Seconds after an increase until its effect is measured; at least the time of two messages."""
HELPS = 0.25
"""Added replicas help if they reach this fraction of their expected rate."""
MEANT_SOMETHING = 10.0
"""With fewer expected messages in that time, the measurement means nothing."""
SATURATED = 300.0
"""If added replicas did not help, no more are added for this many seconds, or until the queue is empty."""


def _with_growth(memory: ScalingHistory, sample: Sample) -> ScalingHistory:
    """Update the measurement of whether added replicas help."""
    before = memory.last
    if before is None or sample.done is None or before.done is None or sample.at <= before.at:
        return memory
    seconds = sample.at - before.at
    rate = max(0.0, sample.done - before.done) / seconds
    part = 1 - math.exp(-seconds / SMOOTHED)
    settling = rate if memory.settling is None else memory.settling + part * (rate - memory.settling)
    memory = replace(memory, settling=settling)
    if not sample.waiting:
        return replace(memory, growth=None, saturated_until=0.0)
    ready, were = sample.ready or 0, before.ready or 0
    if memory.growth is None:
        return replace(memory, growth=Growth(sample.at, were, settling)) if ready > were > 0 else memory
    growth = replace(memory.growth, at=sample.at) if ready > were else memory.growth
    return _looked(replace(memory, growth=growth), growth, sample, settling, ready)


def _looked(memory: ScalingHistory, growth: Growth, sample: Sample, settling: float, ready: int) -> ScalingHistory:
    service = service_seconds(memory.effort, sample.at)
    if service is None or ready <= growth.ready:
        return replace(memory, growth=None)
    after = max(LOOKS_AFTER, 2 * service)
    if sample.at - growth.at < after:
        return memory
    promised = (ready - growth.ready) * max(1.0, sample.slots or 1.0) / service
    if promised * after < MEANT_SOMETHING:
        return replace(memory, growth=None)
    helped = settling - growth.settled >= HELPS * promised
    return replace(memory, growth=None, saturated_until=0.0 if helped else sample.at + SATURATED)
