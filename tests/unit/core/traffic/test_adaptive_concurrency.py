"""The adaptive concurrency limit, driven by simulated apps with a fixed number of workers."""

import heapq
from collections.abc import Callable
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshq.core.traffic.adaptive_concurrency import INITIAL_LIMIT, AdaptiveConcurrencyLimit, RunningRequest

MAX_CONCURRENCY, TIMEOUT = 16, 60.0
DurationSampler = Callable[[Random], float]


class BacklogSimulation:
    """Simulates an app with a fixed number of workers draining a backlog, with random processing times."""

    def __init__(
        self,
        limiter: AdaptiveConcurrencyLimit,
        workers: int,
        draw: DurationSampler,
        messages: int = 300,
        timeout: float = TIMEOUT,
    ) -> None:
        self.timed_out = 0
        """Messages that timed out inside the app."""
        self.seconds = self.work = 0.0
        random, free, in_flight = Random(1), [0.0] * workers, list[tuple[float, int, RunningRequest, bool]]()
        while messages or in_flight:
            while messages and limiter.has_capacity:
                messages -= 1
                request = limiter.start(self.seconds, is_call=False)
                duration = draw(random)
                ends = max(self.seconds, heapq.heappop(free)) + duration
                heapq.heappush(free, ends)
                self.work += duration
                late = ends - self.seconds >= timeout
                self.timed_out += late
                until = self.seconds + timeout if late else ends
                heapq.heappush(in_flight, (until, messages, request, late))
            self.seconds, _, request, late = heapq.heappop(in_flight)
            record = limiter.record_timeout if late else limiter.record_response
            record(request, self.seconds, timeout)


@pytest.mark.parametrize(("duration", "timeout"), [(1.0, 4.0), (8.0, 60.0), (1.0, 60.0), (19.0, 60.0)])
@pytest.mark.parametrize("workers", [1, 2])
def test_concurrency_limit_prevents_timeouts_in_an_app_with_few_workers(
    duration: float, timeout: float, workers: int
) -> None:
    limiter = AdaptiveConcurrencyLimit(MAX_CONCURRENCY)
    assert BacklogSimulation(limiter, workers, lambda _: duration, timeout=timeout).timed_out == 0


def test_limit_drops_to_one_for_slow_single_worker_app() -> None:
    limiter = AdaptiveConcurrencyLimit(MAX_CONCURRENCY)
    simulation = BacklogSimulation(limiter, 1, lambda _: 40.0)
    assert limiter.learned_limit == 1
    assert simulation.timed_out <= 30, "the limiter occasionally probes for more capacity"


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
def test_concurrency_limit_costs_at_most_15_percent_for_an_app_with_unlimited_workers(draw: DurationSampler) -> None:
    simulation = BacklogSimulation(AdaptiveConcurrencyLimit(MAX_CONCURRENCY), 1000, draw, 1000)
    assert simulation.seconds <= 1.15 * simulation.work / MAX_CONCURRENCY


def test_limit_rises_to_maximum_after_first_fast_response() -> None:
    limiter = AdaptiveConcurrencyLimit(MAX_CONCURRENCY)
    assert (limiter.job_limit, limiter.learned_limit) == (INITIAL_LIMIT, None)
    limiter.record_response(limiter.start(0, is_call=False), 0.002, TIMEOUT)
    assert (limiter.job_limit, limiter.learned_limit) == (MAX_CONCURRENCY, None)
    limiter.start(1, is_call=False)
    assert limiter.job_limit == INITIAL_LIMIT, "the workload may differ after a pause"


def test_job_that_takes_far_longer_than_queueing_explains_does_not_lower_the_limit() -> None:
    limiter = AdaptiveConcurrencyLimit(MAX_CONCURRENCY)
    short_job = limiter.start(0, is_call=False)
    long_job = limiter.start(0, is_call=False)
    limiter.record_response(short_job, now=10, timeout=TIMEOUT)
    limiter.record_response(long_job, now=130, timeout=TIMEOUT)
    assert limiter.job_limit == INITIAL_LIMIT


def test_calls_that_started_just_before_their_timeout_do_not_lower_the_limit() -> None:
    limiter = AdaptiveConcurrencyLimit(MAX_CONCURRENCY)
    fast_call, *late_calls = [limiter.start(0, is_call=True) for _ in range(MAX_CONCURRENCY)]
    limiter.record_response(fast_call, now=0.2, timeout=TIMEOUT)
    for call in late_calls:
        limiter.record_timeout(call, now=2, timeout=10)
    assert limiter.total_limit == MAX_CONCURRENCY


def test_limit_that_long_jobs_have_lowered_can_be_restored() -> None:
    limiter = AdaptiveConcurrencyLimit(MAX_CONCURRENCY)
    short_job = limiter.start(0, is_call=False)
    long_job = limiter.start(0, is_call=False)
    limiter.record_response(short_job, now=40, timeout=TIMEOUT)
    limiter.record_response(long_job, now=130, timeout=TIMEOUT)
    assert limiter.job_limit < INITIAL_LIMIT
    limiter.assume_initial_parallelism()
    assert limiter.job_limit == INITIAL_LIMIT


@given(
    st.integers(1, 100),
    st.floats(0.1, 3600),
    st.lists(st.tuples(st.floats(0, 3600), st.booleans(), st.booleans()), max_size=100),
)
def test_limit_stays_between_one_and_maximum(
    max_concurrency: int, timeout: float, outcomes: list[tuple[float, bool, bool]]
) -> None:
    limiter = AdaptiveConcurrencyLimit(max_concurrency)
    requests = [limiter.start(0, is_call=is_call) for _, is_call, _ in outcomes]
    for request, (seconds, _, has_response) in zip(requests, outcomes, strict=True):
        record = limiter.record_response if has_response else limiter.record_timeout
        record(request, seconds, timeout)
        assert 1 <= limiter.job_limit <= limiter.total_limit <= max_concurrency
    assert limiter.has_capacity


@pytest.mark.parametrize(("workers", "expected_limit"), [(1, 1), (2, MAX_CONCURRENCY - 1), (4, MAX_CONCURRENCY - 1)])
def test_first_call_timeout_drops_the_limit_to_one_only_for_a_serial_app(workers: int, expected_limit: int) -> None:
    limiter = AdaptiveConcurrencyLimit(MAX_CONCURRENCY)
    *answered_calls, late_call = [limiter.start(0, is_call=True) for _ in range(2 * workers + 1)]
    for index, call in enumerate(answered_calls):
        limiter.record_response(call, now=4 * (1 + index // workers), timeout=TIMEOUT)
    limiter.record_timeout(late_call, now=10, timeout=10)
    assert limiter.total_limit == expected_limit


def test_few_fast_calls_do_not_lift_the_limit_of_an_overloaded_serial_app() -> None:
    limiter = AdaptiveConcurrencyLimit(MAX_CONCURRENCY)
    first, second, late = [limiter.start(0, is_call=True) for _ in range(3)]
    limiter.record_response(first, now=4, timeout=TIMEOUT)
    limiter.record_response(second, now=8, timeout=TIMEOUT)
    limiter.record_timeout(late, now=10, timeout=10)

    for now in (10, 11):
        limiter.record_response(limiter.start(now, is_call=True), now=now + 0.1, timeout=TIMEOUT)

    assert limiter.total_limit == 1
