"""Generators of synthetic traffic traces. The same kind and seed always produce the same trace."""

import math
from collections.abc import Callable
from random import Random
from typing import Any

from benchmarks.scaling.disruptions import DisruptedTrace, FailurePeriod, Slowdown
from meshq.core.scaling.model import ScalingPolicy
from meshq.scaling.simulate.traces import Outage, TimeRange, Trace

MAX_REPLICAS = 60
HOUR = 3600.0

Rate = Callable[[float], float]
"""Maps a time in the trace, in seconds, to the arrival rate in messages per second."""


def generate_trace(kind: str, seed: int) -> Trace:
    """Generate a trace. Raises KeyError if `kind` is not in `GENERATORS`."""
    return GENERATORS[kind](f"{kind}-{seed}", Random(f"{kind}:{seed}"))


def poisson_arrivals(random: Random, rate: Rate, duration: float) -> list[float]:
    """Return the arrival times of a Poisson process whose rate is sampled once a second."""
    times: list[float] = []
    for second in range(math.ceil(duration)):
        current_rate = rate(second + 0.5)
        if current_rate <= 0:
            continue
        at = second + random.expovariate(current_rate)
        while at < min(second + 1, duration):
            times.append(at)
            at += random.expovariate(current_rate)
    return times


def _build_trace(
    name: str,
    random: Random,
    times: list[float],
    *,
    service: float,
    spread: float,
    slots: int,
    wait: float,
    **trace_fields: Any,
) -> Trace:
    """Build a trace with lognormal service times of mean `service` and coefficient of variation `spread`."""
    variance = math.log(1 + spread**2)
    location, deviation = math.log(service) - variance / 2, math.sqrt(variance)
    messages = tuple((round(at, 4), round(random.lognormvariate(location, deviation), 5)) for at in times)
    return DisruptedTrace(
        name, messages, slots=slots, policy=ScalingPolicy(wait=wait, max=MAX_REPLICAS), **trace_fields
    )


def _steady_state_replicas(rate: float, service: float, slots: int) -> int:
    """Return the initial replica count for a steady load, at 75 % utilisation."""
    return math.ceil(rate * service / slots / 0.75)


def _random_workload(random: Random) -> dict[str, Any]:
    return {
        "service": random.uniform(0.4, 1.6),
        "spread": random.choice((0.3, 0.6, 1.0)),
        "slots": random.choice((2, 4)),
        "wait": random.choice((5.0, 10.0, 15.0)),
    }


def _steady(name: str, random: Random) -> Trace:
    workload, rate, duration = _random_workload(random), random.uniform(4, 10), 0.75 * HOUR
    times = poisson_arrivals(random, lambda _: rate, duration)
    return _build_trace(
        name,
        random,
        times,
        duration=duration,
        replicas=_steady_state_replicas(rate, workload["service"], workload["slots"]),
        **workload,
    )


def _sine(name: str, random: Random) -> Trace:
    """Generate a scaled-down daily curve of 50 to 300 messages per second."""
    workload, scale, period = _random_workload(random), random.uniform(0.03, 0.055), random.uniform(1500, 2700)
    phase = random.uniform(0, 2 * math.pi)

    def rate(at: float) -> float:
        return scale * (175 + 125 * math.sin(2 * math.pi * at / period + phase))

    times = poisson_arrivals(random, rate, HOUR)
    return _build_trace(
        name,
        random,
        times,
        duration=HOUR,
        replicas=_steady_state_replicas(rate(0), workload["service"], workload["slots"]),
        **workload,
    )


def _step(name: str, random: Random) -> Trace:
    """Generate a sudden, temporary tenfold increase in load."""
    low, start, duration = random.uniform(4, 7), random.uniform(500, 700), random.uniform(240, 400)
    service, slots, wait = random.uniform(0.3, 0.8), random.choice((2, 4)), random.choice((2.0, 5.0, 10.0))

    def rate(at: float) -> float:
        return low * (10 if start <= at < start + duration else 1)

    return _build_trace(
        name, random, poisson_arrivals(random, rate, 1800), service=service, spread=0.5, slots=slots, wait=wait,
        duration=1800.0, replicas=_steady_state_replicas(low, service, slots),
    )  # fmt: skip


def _bursts(name: str, random: Random) -> Trace:
    """Generate a 20 s burst every four minutes."""
    return _bursty(name, random, period=240.0, duration=20.0, wait=10.0, high=random.uniform(30, 60))


def _spaced_bursts(name: str, random: Random) -> Trace:
    """Generate bursts slightly further apart than the HPA's five-minute stabilization window."""
    period, duration = random.uniform(330, 450), random.uniform(25, 50)
    return _bursty(name, random, period=period, duration=duration, wait=5.0, high=random.uniform(25, 50))


def _short_bursts(name: str, random: Random) -> Trace:
    period, duration = random.uniform(25, 70), random.uniform(2, 5)
    return _bursty(
        name,
        random,
        period=period,
        duration=duration,
        wait=random.choice((3.0, 5.0, 10.0)),
        high=random.uniform(40, 80),
    )


def _bursty(name: str, random: Random, *, period: float, duration: float, wait: float, high: float) -> Trace:
    low, phase = random.uniform(0.2, 2), random.uniform(0, period)
    service, slots = random.uniform(0.3, 0.7), random.choice((2, 4))

    def rate(at: float) -> float:
        return high if (at + phase) % period < duration else low

    return _build_trace(
        name, random, poisson_arrivals(random, rate, HOUR), service=service, spread=0.5, slots=slots, wait=wait,
        duration=HOUR, replicas=_steady_state_replicas(low, service, slots),
    )  # fmt: skip


def _batch(name: str, random: Random) -> Trace:
    """Generate two batches of up to 20,000 messages, half an hour apart."""
    size = random.randrange(12_000, 20_000)
    service, slots, wait = random.uniform(0.2, 0.5), random.choice((4, 8)), random.choice((60.0, 120.0, 300.0))
    times = [start + index / size * 10 for start in (120.0, 1920.0) for index in range(size)]
    return _build_trace(name, random, times, service=service, spread=0.5, slots=slots, wait=wait, duration=HOUR)


def _long_jobs(name: str, random: Random) -> Trace:
    """Generate one-minute jobs at a concurrency of 1, with a period of triple load."""
    low, start = random.uniform(0.05, 0.12), random.uniform(1200, 1800)
    service, duration = random.uniform(50, 70), random.uniform(900, 1500)

    def rate(at: float) -> float:
        return low * (3 if start <= at < start + duration else 1)

    return _build_trace(
        name, random, poisson_arrivals(random, rate, 5400), service=service, spread=0.3, slots=1, wait=60.0, duration=5400.0,
        replicas=_steady_state_replicas(low, service, 1), grace=random.choice((30.0, 120.0)),
    )  # fmt: skip


def _slow_downstream(name: str, random: Random) -> Trace:
    """Generate steady load in which a dependency is four times slower for five minutes."""
    start = random.uniform(600, 1200)
    return _disturbed(name, random, slow=(Slowdown(TimeRange(math.floor(start), math.floor(start) + 300.0), 4.0),))


def _errors(name: str, random: Random) -> Trace:
    """Generate steady load in which most messages fail and are retried for five minutes."""
    start, failure_ratio = math.floor(random.uniform(600, 1200)), round(random.uniform(0.5, 0.9), 2)
    return _disturbed(name, random, failing=(FailurePeriod(TimeRange(start, start + 300.0), failure_ratio),))


def _disturbed(name: str, random: Random, **trace_fields: Any) -> Trace:
    workload, rate = _random_workload(random), random.uniform(3, 8)
    times = poisson_arrivals(random, lambda _: rate, 2400)
    return _build_trace(
        name,
        random,
        times,
        duration=2400.0,
        replicas=_steady_state_replicas(rate, workload["service"], workload["slots"]),
        **workload,
        **trace_fields,
    )


def _rollout(name: str, random: Random) -> Trace:
    """Generate varying load with three rollouts, the first soon after the start."""
    workload, low, period = _random_workload(random), random.uniform(3, 6), random.uniform(900, 1800)

    def rate(at: float) -> float:
        return low * (1.5 - 0.5 * math.cos(2 * math.pi * at / period))

    times = poisson_arrivals(random, rate, 2400)
    replicas = _steady_state_replicas(rate(0), workload["service"], workload["slots"])
    rollouts = tuple(float(random.randrange(first, first + 200)) for first in (100, 900, 1600))
    return _build_trace(name, random, times, duration=2400.0, replicas=replicas, rollouts=rollouts, **workload)


def _sparse(name: str, random: Random) -> Trace:
    """Generate one message every ten minutes on average."""
    times = poisson_arrivals(random, lambda _: 1 / 600, 4 * HOUR)
    service, wait = random.choice((0.2, 1.0, 5.0)), random.choice((10.0, 30.0))
    return _build_trace(name, random, times, service=service, spread=0.3, slots=2, wait=wait, duration=4 * HOUR)


def _outage(name: str, random: Random) -> Trace:
    """Generate varying load with three one-minute outages of the broker's statistics."""
    workload, low = _random_workload(random), random.uniform(2, 4)
    missing, period = random.random() < 0.5, random.uniform(600, 1200)

    def rate(at: float) -> float:
        return low * (2 - math.cos(2 * math.pi * at / period))

    times = poisson_arrivals(random, rate, 2400)
    outages = tuple(Outage(TimeRange(at, at + 60.0), missing) for at in (500.0, 1100.0, 1700.0))
    replicas = _steady_state_replicas(rate(0), workload["service"], workload["slots"])
    return _build_trace(name, random, times, duration=2400.0, replicas=replicas, outages=outages, **workload)


def _ramp(name: str, random: Random) -> Trace:
    """Generate a linear increase over half an hour, followed by a faster decrease."""
    workload, low, high = _random_workload(random), random.uniform(0.5, 1.5), random.uniform(12, 18)
    down = random.uniform(300, 900)

    def rate(at: float) -> float:
        if at < 1800:
            return low + (high - low) * at / 1800
        return max(low, high - (high - low) * (at - 1800) / down)

    times = poisson_arrivals(random, rate, 3000)
    return _build_trace(
        name,
        random,
        times,
        duration=3000.0,
        replicas=_steady_state_replicas(low, workload["service"], workload["slots"]),
        **workload,
    )


GENERATORS: dict[str, Callable[[str, Random], Trace]] = {
    "batch": _batch,
    "bursts": _bursts,
    "errors": _errors,
    "long-jobs": _long_jobs,
    "outage": _outage,
    "ramp": _ramp,
    "rollout": _rollout,
    "short-bursts": _short_bursts,
    "sine": _sine,
    "slow-downstream": _slow_downstream,
    "spaced-bursts": _spaced_bursts,
    "sparse": _sparse,
    "steady": _steady,
    "step": _step,
}

TRAINING_SEEDS = (1, 2)
HELD_OUT_SEEDS = (3, 4)
HELD_OUT_ONLY_KIND = "rollout"
"""Rules are tuned for load patterns. Rollouts are only used for evaluation."""
SPLIT_DESCRIPTION = (
    "of each kind, seeds 1 and 2 are for training, and seeds 3 and 4 are held out; rollouts are only held out"
)


def training_traces() -> list[Trace]:
    return [generate_trace(kind, seed) for kind in GENERATORS if kind != HELD_OUT_ONLY_KIND for seed in TRAINING_SEEDS]


def held_out_traces() -> list[Trace]:
    return [generate_trace(kind, seed) for kind in GENERATORS for seed in HELD_OUT_SEEDS]
