"""The replica estimates, checked against the textbook Erlang C formula and hand calculations."""

import math
from fractions import Fraction
from itertools import count

import pytest

from meshq.scaling.algorithm.history import ArrivalHistory
from meshq.scaling.algorithm.queueing_model import (
    BURST_CAPACITY_MARGIN,
    MAX_ERLANG_LOAD,
    MAX_UTILIZATION,
    MeasuredLoad,
    ReplicaEstimates,
    replicas_for_arrival_rate,
    replicas_for_backlog,
    replicas_for_past_bursts,
)

LOAD = MeasuredLoad(
    arrival_rate=10.0, service_seconds=0.1, variation=1.0, slots=1.0, waiting=0.0, in_flight=0.0, oldest_age=0.0, ready_replicas=1.0, pending_replicas=0.0, startup_seconds=12.0,
    target_wait=10.0, quantile=0.95,
)  # fmt: skip


# --- replicas for arrivals ---


def erlang_c(servers: int, load: int) -> float:
    """Return the probability that all servers are busy, by the factorial form of Erlang C."""
    top = Fraction(load**servers, math.factorial(servers)) * Fraction(servers, servers - load)
    return float(top / (sum(Fraction(load**n, math.factorial(n)) for n in range(servers)) + top))


@pytest.mark.parametrize(("served_in_time", "agents"), [(0.79, 13), (0.795, 13), (0.88, 14), (0.8883, 14), (0.889, 15)])
def test_replica_estimate_matches_textbook_call_centre_example(served_in_time: float, agents: int) -> None:
    """100 calls of 180 s each per half hour: with 14 agents, 17.41 % wait and 88.8 % are served within 20 s."""
    assert erlang_c(14, 10) == pytest.approx(0.1741, abs=5e-5)
    assert (
        replicas_for_arrival_rate(
            LOAD._replace(arrival_rate=100 / 1800, service_seconds=180.0, target_wait=20.0, quantile=served_in_time)
        )
        == agents
    )


@pytest.mark.parametrize("load", [1, 2, 5, 17, 60, 150])
@pytest.mark.parametrize("wait", [0.01, 1.0, 3.0])
@pytest.mark.parametrize("quantile", [0.5, 0.95, 0.9999])
def test_replica_estimate_follows_erlang_c_and_utilization_limit(load: int, wait: float, quantile: float) -> None:
    def enough(servers: int) -> bool:
        return erlang_c(servers, load) * math.exp(-(servers - load) * wait) <= 1 - quantile

    min_servers = math.ceil(load / MAX_UTILIZATION)
    expected = next(n for n in count(max(min_servers, load + 1)) if enough(n))
    assert (
        replicas_for_arrival_rate(
            LOAD._replace(arrival_rate=load, service_seconds=1.0, target_wait=wait, quantile=quantile)
        )
        == expected
    )


def test_replica_estimate_uses_only_the_utilization_limit_for_very_high_load() -> None:
    assert replicas_for_arrival_rate(
        LOAD._replace(arrival_rate=MAX_ERLANG_LOAD * 10 + 1.0, service_seconds=0.1)
    ) == math.ceil((MAX_ERLANG_LOAD + 0.1) / MAX_UTILIZATION)
    below, above = (
        replicas_for_arrival_rate(LOAD._replace(arrival_rate=MAX_ERLANG_LOAD + more, service_seconds=1.0))
        for more in (-0.5, 0.5)
    )
    assert 0 <= above - below <= 2, "no step where the formula ends"


def test_replica_estimate_is_divided_by_concurrency_per_replica() -> None:
    one_each = replicas_for_arrival_rate(LOAD._replace(arrival_rate=100.0))
    assert [
        replicas_for_arrival_rate(LOAD._replace(arrival_rate=100.0, slots=slots)) for slots in (2.0, 5.0, 100.0)
    ] == [math.ceil(one_each / slots) for slots in (2, 5, 100)]


def test_higher_service_time_variation_needs_more_replicas() -> None:
    tight = LOAD._replace(arrival_rate=20.0, service_seconds=1.0, target_wait=0.3, quantile=0.99)
    even, usual, wild = (
        replicas_for_arrival_rate(tight._replace(variation=variation)) for variation in (0.0, 1.0, 10.0)
    )
    assert even < usual < wild


def test_only_zero_arrival_rate_needs_zero_replicas() -> None:
    assert replicas_for_arrival_rate(LOAD._replace(arrival_rate=0.0)) == 0
    assert replicas_for_arrival_rate(LOAD._replace(arrival_rate=1e-300, service_seconds=1e-4)) == 1, (
        "any traffic needs one replica"
    )


# --- replicas for the backlog ---


def test_backlog_that_clears_within_half_the_target_wait_needs_no_extra_replicas() -> None:
    """By Little's law, this is the queue length at which the mean wait is half of the target."""
    assert replicas_for_backlog(LOAD._replace(waiting=10 * 10.0 / 2)) == 0
    assert replicas_for_backlog(LOAD._replace(waiting=10 * 10.0 / 2 + 1)) == 2, "the steady state plus a small backlog"
    assert replicas_for_backlog(LOAD._replace(waiting=0.0, ready_replicas=0.0)) == 0, (
        "future arrivals are not a backlog"
    )


def test_backlog_estimate_gives_enough_replicas_to_empty_the_queue_within_the_target_wait() -> None:
    """1,000 messages of 0.1 s must be processed in the remaining 48 s of a 60 s target."""
    work = LOAD._replace(arrival_rate=0.0, waiting=1000.0, ready_replicas=0.0, target_wait=60.0, oldest_age=12.0)
    assert replicas_for_backlog(work) == math.ceil(1000 * 0.1 / 48)
    assert replicas_for_backlog(work._replace(oldest_age=40.0)) == math.ceil(1000 * 0.1 / 20)
    assert replicas_for_backlog(work._replace(oldest_age=55.0)) == math.ceil(1000 * 0.1 / 12), (
        "new replicas need their startup time"
    )
    assert replicas_for_backlog(work._replace(oldest_age=61.0)) == math.ceil(1000 * 0.1 / 60), (
        "too late: within another wait"
    )
    assert replicas_for_backlog(work._replace(oldest_age=61.0, target_wait=10.0)) == math.ceil(1000 * 0.1 / 24), (
        "or two leads"
    )


def test_backlog_estimate_subtracts_throughput_of_ready_and_pending_replicas() -> None:
    """Ten ready replicas process 1,200 messages during one startup time; ten pending ones count for half."""
    work = LOAD._replace(arrival_rate=0.0, waiting=1200.0, ready_replicas=10.0)
    assert replicas_for_backlog(work) == 0
    assert replicas_for_backlog(work._replace(ready_replicas=9.0)) == math.ceil(120 / 12 / 10)
    assert replicas_for_backlog(work._replace(ready_replicas=0.0, pending_replicas=10.0)) == math.ceil(600 / 12 / 10)


def test_replicas_needed_for_an_almost_overdue_backlog_grow_with_arrival_rate() -> None:
    late = LOAD._replace(waiting=1000.0, ready_replicas=0.0, target_wait=60.0, oldest_age=55.0)
    needed = [replicas_for_backlog(late._replace(arrival_rate=rate)) for rate in (0.0, 10.0, 20.0, 40.0)]
    assert needed == [9, 9 + 1, 9 + 2, 9 + 4]


def test_backlog_of_long_running_messages_needs_one_concurrency_slot_per_message() -> None:
    work = LOAD._replace(
        arrival_rate=1.0, service_seconds=60.0, waiting=8.0, in_flight=12.0, slots=2.0, target_wait=60.0
    )
    assert replicas_for_backlog(work._replace(oldest_age=48.0)) == 10, "none of them is done in time"
    assert replicas_for_backlog(work._replace(waiting=100.0)) == math.ceil((12 + 100 - 12 * 48 / 60) / 2)
    assert replicas_for_backlog(work._replace(waiting=9.0)) == 6, "those that become free in time take all nine"


def test_required_replica_count_is_largest_of_the_three_estimates() -> None:
    assert ReplicaEstimates(3, 5, 4).required_replicas == 5
    assert ReplicaEstimates(0, 0, 0).required_replicas == 0


# --- bursts -------------------------------------------------------------------------------------------------------------------


def arrivals(*counts: float) -> ArrivalHistory:
    """Build a history from the number of arrivals in each five-second interval."""
    totals = [float(sum(counts[:n])) for n in range(len(counts) + 1)]
    return ArrivalHistory(tuple(1000.0 + 5 * n for n in range(len(totals))), tuple(totals))


def test_replicas_are_reserved_for_a_repeat_burst_if_new_replicas_start_too_slowly() -> None:
    """600 messages arrive in 5 s with a target wait of 2 s, and new replicas take 12 s to start."""
    work = LOAD._replace(target_wait=2.0)
    remembered = arrivals(10, 0, 600, 0, 0)
    assert replicas_for_past_bursts(remembered, work, 20) == math.ceil(BURST_CAPACITY_MARGIN * 600 * 0.1 / 7)
    assert replicas_for_past_bursts(remembered, work._replace(slots=4.0), 20) == math.ceil(
        BURST_CAPACITY_MARGIN * 600 * 0.1 / 4 / 7
    )


def test_no_replicas_are_reserved_for_a_repeat_burst_if_new_replicas_start_in_time() -> None:
    assert replicas_for_past_bursts(arrivals(10, 0, 600, 0, 0), LOAD._replace(target_wait=60.0), 20) == 0
    assert replicas_for_past_bursts(ArrivalHistory(), LOAD, 20) == 0
    assert replicas_for_past_bursts(arrivals(0, 0, 0), LOAD, 20) == 0
