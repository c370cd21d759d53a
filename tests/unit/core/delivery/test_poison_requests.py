"""Poison requests are blocked, and requests that were merely in flight during a crash are not."""

import pytest
from msgspec.structs import replace

from meshq.core.delivery.poison_requests import (
    CANDIDATE_TTL_SECONDS,
    INITIAL_BLOCK_SECONDS,
    MAX_BLOCK_SECONDS,
    MAX_CANDIDATES,
    PoisonRequestDetector,
)
from meshq.core.protocol.message import Request

CRASH = Request(id="m1", method="GET", target=b"/crash", headers=[], caller="checkout")
OTHER = replace(CRASH, target=b"/")


def detector_after_crashes(times: int, in_flight: int = 1) -> PoisonRequestDetector:
    """Record the crashes at time 0, each preceded by a response to another request."""
    detector = PoisonRequestDetector()
    for _ in range(times):
        detector.record_response(OTHER)
        detector.record_crash(CRASH, in_flight, 0.0)
    return detector


def test_request_that_crashes_app_twice_is_blocked_with_exponential_backoff() -> None:
    detector, now, blocked = detector_after_crashes(1), 0.0, []
    assert detector.get_block_reason(CRASH, now) == ""
    for _ in range(6):
        detector.record_response(OTHER)
        seconds = detector.record_crash(CRASH, 1, now)
        assert seconds is not None
        assert "GET" in detector.get_block_reason(CRASH, now + seconds - 0.1)
        now += seconds
        assert detector.get_block_reason(CRASH, now) == ""
        assert detector.get_block_reason(replace(CRASH, crash_count=1), now), "it has broken another instance already"
        blocked.append(seconds)
    assert blocked == [INITIAL_BLOCK_SECONDS, 10, 20, 40, MAX_BLOCK_SECONDS, MAX_BLOCK_SECONDS]


@pytest.mark.parametrize(
    ("other", "blocked"),
    [
        (replace(CRASH, id="m2", headers=[(b"A", b"b")]), True),
        (replace(CRASH, target=b"/crash?again"), True),
        (replace(CRASH, method="POST"), False),
        (OTHER, False),
    ],
)
def test_poison_request_is_identified_by_method_and_path(other: Request, blocked: bool) -> None:
    assert bool(detector_after_crashes(2).get_block_reason(other, 0.0)) is blocked


def test_poison_body_does_not_block_other_requests_to_same_path() -> None:
    detector, good, bad = PoisonRequestDetector(), replace(CRASH, body=b"good"), replace(CRASH, body=b"bad")
    for _ in range(2):
        detector.record_response(good)
        detector.record_crash(bad, 1, 0.0)
    detector.record_response(good)
    assert detector.get_block_reason(bad, 0.0)
    assert not detector.get_block_reason(good, 0.0)


def test_poison_request_is_unblocked_once_the_app_responds_to_it() -> None:
    detector = detector_after_crashes(5)
    detector.record_response(CRASH)
    assert (detector.get_crash_count(CRASH), detector.get_block_reason(CRASH, 0.0), detector.has_recent_crash(0.0)) == (
        0,
        "",
        False,
    )


def test_blocking_a_request_takes_more_crashes_if_other_requests_were_in_flight() -> None:
    assert not detector_after_crashes(7, in_flight=16).get_block_reason(CRASH, 0.0)
    assert detector_after_crashes(8, in_flight=16).get_block_reason(CRASH, 0.0)


def test_no_request_is_blocked_if_app_never_responds() -> None:
    detector = PoisonRequestDetector()
    for _ in range(9):
        assert detector.record_crash(CRASH, 1, 0.0) is None
        assert detector.is_app_possibly_broken
    assert (detector.get_block_reason(CRASH, 0.0), detector.get_crash_count(CRASH)) == ("", 9)


def test_crash_record_expires_unless_the_same_request_crashes_the_app_again() -> None:
    detector = detector_after_crashes(1)
    detector.record_crash(OTHER, 1, 1.0)
    detector.record_crash(CRASH, 1, 100.0)
    assert detector.has_recent_crash(CANDIDATE_TTL_SECONDS + 2)
    assert (detector.get_crash_count(OTHER), detector.get_crash_count(CRASH)) == (0, 2)


def test_crash_records_are_bounded_by_age_and_count() -> None:
    detector = detector_after_crashes(1)
    for number in range(MAX_CANDIDATES):
        detector.record_crash(replace(CRASH, target=b"/%d" % number), 1, 1.0)
    assert detector.get_crash_count(CRASH) == 0
    assert detector.has_recent_crash(CANDIDATE_TTL_SECONDS)
    assert not detector.has_recent_crash(CANDIDATE_TTL_SECONDS + 2)


def test_crash_counts_if_no_request_held_a_slot() -> None:
    detector = PoisonRequestDetector()
    detector.record_response(CRASH)
    detector.record_crash(CRASH, in_flight=0, now=0.0)
    assert detector.get_crash_count(CRASH) == 1
