"""How many an app is given at once: a model of apps that work on so many, fed as a sidecar feeds them."""

import heapq
from collections.abc import Callable
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshq.core.traffic.adaptive_concurrency import FIRST, Pace

MOST, TIMEOUT = 16, 60.0
Draw = Callable[[Random], float]


class Ended:
    """What became of a backlog at an app with so many workers, each of whose messages takes what `draw` says."""

    def __init__(self, pace: Pace, workers: int, draw: Draw, messages: int = 300, timeout: float = TIMEOUT) -> None:
        self.late = 0
        """Messages whose time ran out at the app."""
        self.seconds = self.work = 0.0
        random, free, there = Random(1), [0.0] * workers, list[tuple[float, int, float, int, bool]]()
        while messages or there:
            while messages and pace.lets_begin:
                messages -= 1
                pace.begin()
                takes = draw(random)
                ends = max(self.seconds, heapq.heappop(free)) + takes
                heapq.heappush(free, ends)
                self.work += takes
                late = ends - self.seconds >= timeout
                self.late += late
                until = self.seconds + timeout if late else ends
                heapq.heappush(there, (until, messages, self.seconds, len(there) + 1, late))
            self.seconds, _, since, place, late = heapq.heappop(there)
            pace.end(place, None if late else self.seconds - since)


@pytest.mark.parametrize(("takes", "timeout"), [(1.0, 4.0), (8.0, 60.0), (1.0, 60.0), (19.0, 60.0)])
@pytest.mark.parametrize("workers", [1, 2])
def test_no_time_runs_out_in_an_app_that_works_on_few(takes: float, timeout: float, workers: int) -> None:
    pace = Pace(MOST, timeout)
    assert Ended(pace, workers, lambda _: takes, timeout=timeout).late == 0


def test_what_takes_most_of_its_time_is_begun_alone_once_others_were_late() -> None:
    pace = Pace(MOST, TIMEOUT)
    ended = Ended(pace, 1, lambda _: 40.0)
    assert pace.learned == 1
    assert ended.late <= 30, "now and then one more is tried: the app may have got workers"


@pytest.mark.parametrize(
    "draw",
    [
        lambda _: 0.001,
        lambda _: 2.0,
        lambda _: 40.0,
        lambda random: random.expovariate(1 / 5),
        lambda random: random.uniform(1, 20),
        lambda random: random.uniform(20, 59),
        lambda random: random.choice([0.01, 30.0]),
        lambda random: 100.0 if random.random() < 0.05 else 3.0,
    ],
    ids=["quick", "seconds", "long", "varied", "spread", "long-and-spread", "of-two-kinds", "some-hang"],
)
def test_an_app_that_works_on_all_is_hardly_kept_waiting(draw: Draw) -> None:
    ended = Ended(Pace(MOST, TIMEOUT), 1000, draw, 1000)
    assert ended.seconds <= 1.15 * ended.work / MOST


def test_after_the_first_quick_answer_it_has_all() -> None:
    pace = Pace(MOST, TIMEOUT)
    assert (pace.at_once, pace.learned) == (FIRST, None)
    pace.begin()
    pace.end(1, 0.002)
    assert (pace.at_once, pace.learned) == (MOST, None)
    pace.begin()
    assert pace.at_once == FIRST, "what comes after a pause may be of another kind"


@given(
    st.integers(1, 100),
    st.floats(0.1, 3600),
    st.lists(st.tuples(st.integers(1, 100), st.none() | st.floats(0, 3600)), max_size=100),
)
def test_whatever_it_sees_one_may_begin_and_never_more_than_the_setting(
    most: int, timeout: float, seen: list[tuple[int, float | None]]
) -> None:
    pace = Pace(most, timeout)
    for there, seconds in seen:
        assert pace.lets_begin
        pace.begin()
        pace.end(there, seconds)
        assert 1 <= pace.at_once <= most
