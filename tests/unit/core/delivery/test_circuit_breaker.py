"""The circuit breaker (guarantee 11 of docs/concepts/delivery-guarantees.md)."""

import pytest

from meshq.core.delivery.circuit_breaker import (
    BREAKER_FAILURE_THRESHOLD,
    INITIAL_OPEN_SECONDS,
    MAX_OPEN_SECONDS,
    CircuitBreaker,
    CircuitState,
    is_breaker_failure,
)
from meshq.core.http import FailureKind, HttpResponse, RequestFailure


def make_open_breaker() -> CircuitBreaker:
    breaker = CircuitBreaker()
    for _ in range(BREAKER_FAILURE_THRESHOLD):
        breaker.record_failure()
    assert breaker.state is CircuitState.OPEN
    return breaker


@pytest.mark.parametrize("status", [429, 502, 503, 504])
def test_overload_and_gateway_statuses_count_as_breaker_failures(status: int) -> None:
    assert is_breaker_failure(HttpResponse(status, []))


@pytest.mark.parametrize("status", [200, 302, 400, 404, 408, 422, 425, 500, 501, 505, 507])
def test_statuses_other_than_429_502_503_504_do_not_count_as_breaker_failures(status: int) -> None:
    assert not is_breaker_failure(HttpResponse(status, []))


@pytest.mark.parametrize(
    "failure", [FailureKind.CONNECTION_REFUSED, FailureKind.CONNECTION_BROKEN, FailureKind.TIMEOUT]
)
def test_missing_response_counts_as_breaker_failure(failure: FailureKind) -> None:
    assert is_breaker_failure(RequestFailure(failure, "why"))


@pytest.mark.parametrize("failure", [FailureKind.TOO_LARGE, FailureKind.CANCELLED])
def test_oversized_response_or_cancellation_does_not_count_as_breaker_failure(failure: FailureKind) -> None:
    assert not is_breaker_failure(RequestFailure(failure, "why"))


def test_breaker_opens_after_ten_consecutive_failures() -> None:
    breaker = CircuitBreaker()
    assert [breaker.record_failure() for _ in range(9)] == [None] * 9
    assert not breaker.record_success(), "it was closed"
    assert [breaker.record_failure() for _ in range(9)] == [None] * 9
    assert breaker.state is CircuitState.CLOSED
    assert breaker.record_failure() == INITIAL_OPEN_SECONDS
    assert breaker.state is CircuitState.OPEN


def test_open_breaker_ignores_failures_of_in_flight_requests() -> None:
    breaker = make_open_breaker()
    assert [breaker.record_failure() for _ in range(20)] == [None] * 20


def test_half_open_failure_doubles_open_time_up_to_maximum() -> None:
    breaker = make_open_breaker()
    seconds = []
    for _ in range(7):
        breaker.enter_half_open()
        assert breaker.state is CircuitState.HALF_OPEN
        seconds.append(breaker.record_failure())
        assert breaker.state is CircuitState.OPEN
    assert seconds == [2, 4, 8, 16, 30, 30, 30]
    assert seconds[-1] == MAX_OPEN_SECONDS


def test_half_open_success_closes_breaker() -> None:
    breaker = make_open_breaker()
    breaker.enter_half_open()
    assert breaker.record_success()
    assert breaker.state is CircuitState.CLOSED
    assert [breaker.record_failure() for _ in range(10)] == [None] * 9 + [INITIAL_OPEN_SECONDS], "the backoff was reset"


def test_success_of_in_flight_request_closes_open_breaker() -> None:
    breaker = make_open_breaker()
    assert breaker.record_success()
    breaker.enter_half_open()
    assert breaker.state is CircuitState.CLOSED
    assert breaker.record_failure() is None
