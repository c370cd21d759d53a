"""Load shedding in front of a simulated queue, in virtual time."""

from collections import deque
from collections.abc import Callable
from heapq import heappop, heappush
from random import Random
from typing import NamedTuple

import pytest

from meshq.core.traffic.load_shedding import LoadShedder

CALL_TIMEOUT_SECONDS = 10.0


class SimulationResult(NamedTuple):
    completed: int
    timed_out: int
    shed: int


def simulate(
    demand: Callable[[float], float], speed: Callable[[float], float], seconds: int, work: float = 0.0
) -> SimulationResult:
    """Simulate a queue, given the arrival and service rates per second and each call's extra processing time."""
    shedder, queue, working = LoadShedder(0.0), deque[float](), deque[tuple[float, float]]()
    completed = late = shed = 0
    arrivals = done = 0.0
    for step in range(seconds * 100):
        now = step / 100
        arrivals += demand(now) / 100
        while arrivals >= 1:
            arrivals -= 1
            if shedder.get_retry_after(len(queue) + len(working), CALL_TIMEOUT_SECONDS, now):
                shed += 1
            else:
                queue.append(now)
        while queue and now - queue[0] > CALL_TIMEOUT_SECONDS:
            queue.popleft()
            late += 1
        done = min(done + speed(now) / 100, max(1.0, speed(now) / 100))
        while done >= 1 and queue:
            done -= 1
            working.append((now + work, queue.popleft()))
        while working and working[0][0] <= now:
            shedder.record_reply(working.popleft()[1], now)
            completed += 1
    return SimulationResult(completed, late, shed)


@pytest.mark.parametrize("speed", [5, 100])
def test_load_shedding_prevents_most_timeouts_at_an_overloaded_service(speed: int) -> None:
    result = simulate(lambda now: 3 * speed, lambda now: speed, 300)
    assert result.completed > 0.95 * 300 * speed
    assert result.timed_out < 0.02 * result.shed


def test_short_outage_does_not_trigger_load_shedding() -> None:
    outage = simulate(lambda now: 50, lambda now: 0 if 20 < now < 28 else 1000, 100)
    assert (outage.shed, outage.timed_out) == (0, 0)


@pytest.mark.parametrize("work", [0.0, 0.1, 8.0])
def test_no_calls_are_shed_if_the_service_has_enough_capacity(work: float) -> None:
    assert simulate(lambda now: 90, lambda now: 100, 100, work).shed == 0
    burst = simulate(lambda now: 300 if 50 < now < 51 else 10, lambda now: 1000, 100, work)
    assert (burst.shed, burst.timed_out) == (0, 0)


def test_long_polls_do_not_trigger_shedding() -> None:
    """Each client polls again immediately. Most polls return empty after 8 s, and some return early."""
    shedder, chance = LoadShedder(0.0), Random(1)
    polls = [(chance.uniform(0, 8), 0.0) for _ in range(30)]
    for _ in range(3000):
        now, sent = heappop(polls)
        shedder.record_reply(sent, now)
        assert shedder.get_retry_after(len(polls), CALL_TIMEOUT_SECONDS, now) == 0
        heappush(polls, (now + (8 if chance.random() < 0.9 else 0.5), now))


def test_retry_after_is_capped_at_call_timeout() -> None:
    shedder = LoadShedder(0.0)
    assert shedder.get_retry_after(100, CALL_TIMEOUT_SECONDS, 10.0) == 0
    shedder.record_reply(10.0, 10.1)
    shedder.record_reply(10.0, 19.0)
    assert shedder.get_retry_after(100, CALL_TIMEOUT_SECONDS, 20.0) == CALL_TIMEOUT_SECONDS, (
        "at two answers in 10 s, all 100 would take 500 s"
    )
