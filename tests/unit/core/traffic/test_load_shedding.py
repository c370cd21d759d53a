"""A queue in virtual time, before which calls are refused that it cannot answer in time."""

from collections import deque
from collections.abc import Callable
from heapq import heappop, heappush
from random import Random
from typing import NamedTuple

import pytest

from meshq.core.traffic.load_shedding import Congestion

LIMIT = 10.0
"""Seconds that each call has."""


class Fate(NamedTuple):
    answered: int
    late: int
    refused: int


def play(demand: Callable[[float], float], speed: Callable[[float], float], seconds: int, work: float = 0.0) -> Fate:
    """`demand` and `speed`: calls a second that come, and that the service can answer. `work`: seconds that it takes for each
    besides."""
    congestion, queue, working = Congestion(0.0), deque[float](), deque[tuple[float, float]]()
    answered = late = refused = 0
    came = done = 0.0
    for step in range(seconds * 100):
        now = step / 100
        came += demand(now) / 100
        while came >= 1:
            came -= 1
            if congestion.wait(len(queue) + len(working), LIMIT, now):
                refused += 1
            else:
                queue.append(now)
        while queue and now - queue[0] > LIMIT:
            queue.popleft()
            late += 1
        done = min(done + speed(now) / 100, max(1.0, speed(now) / 100))
        while done >= 1 and queue:
            done -= 1
            working.append((now + work, queue.popleft()))
        while working and working[0][0] <= now:
            congestion.answered(working.popleft()[1], now)
            answered += 1
    return Fate(answered, late, refused)


@pytest.mark.parametrize("speed", [5, 100])
def test_a_service_with_too_much_to_do_gets_what_it_can_answer(speed: int) -> None:
    fate = play(lambda now: 3 * speed, lambda now: speed, 300)
    assert fate.answered > 0.95 * 300 * speed
    assert fate.late < 0.02 * fate.refused


def test_a_service_that_is_away_gets_every_call_when_it_is_back() -> None:
    away = play(lambda now: 50, lambda now: 0 if 20 < now < 28 else 1000, 100)
    assert (away.refused, away.late) == (0, 0)


@pytest.mark.parametrize("work", [0.0, 0.1, 8.0])
def test_a_service_that_keeps_up_gets_every_call(work: float) -> None:
    assert play(lambda now: 90, lambda now: 100, 100, work).refused == 0
    burst = play(lambda now: 300 if 50 < now < 51 else 10, lambda now: 1000, 100, work)
    assert (burst.refused, burst.late) == (0, 0)


def test_long_polls_are_no_queue() -> None:
    """Each client asks again as soon as it has an answer: mostly after 8 s with no news, and at times soon."""
    congestion, chance = Congestion(0.0), Random(1)
    polls = [(chance.uniform(0, 8), 0.0) for _ in range(30)]
    for _ in range(3000):
        now, sent = heappop(polls)
        congestion.answered(sent, now)
        assert congestion.wait(len(polls), LIMIT, now) == 0
        heappush(polls, (now + (8 if chance.random() < 0.9 else 0.5), now))


def test_nobody_is_told_to_come_again_later_than_the_others_wait() -> None:
    congestion = Congestion(0.0)
    assert congestion.wait(100, LIMIT, 10.0) == 0
    congestion.answered(10.0, 10.1)
    congestion.answered(10.0, 19.0)
    assert congestion.wait(100, LIMIT, 20.0) == LIMIT, "at two answers in 10 s, all 100 would take 500 s"
