"""Measurement of replica startup times from the desired and ready replica counts."""

import pytest

from meshq.scaling.algorithm.startup_time import MAX_STARTUP_SAMPLES, STARTUP_TIMEOUT_SECONDS, StartupTimeTracker


def test_startup_time_is_measured_from_scale_up_to_ready() -> None:
    tracker = StartupTimeTracker()
    tracker.record(0.0, 1, 1)
    assert tracker.startup_seconds is None
    tracker.record(5.0, 3, 1)
    tracker.record(10.0, 3, 1)
    tracker.record(15.0, 3, 2)
    assert tracker.startup_seconds == 10.0
    tracker.record(25.0, 3, 3)
    assert tracker.startup_seconds == 20.0


def test_startup_time_is_90th_percentile() -> None:
    tracker, now = StartupTimeTracker(), 0.0
    tracker.record(now, 0, 0)
    for number, duration in enumerate([*range(1, 11)], 1):
        tracker.record(now, number, number - 1)
        now += duration
        tracker.record(now, number, number)
    assert tracker.startup_seconds == 9.0


def test_startup_time_uses_only_recent_starts() -> None:
    tracker, now = StartupTimeTracker(), 0.0
    tracker.record(now, 0, 0)
    for number, duration in enumerate([500.0] * MAX_STARTUP_SAMPLES + [3.0] * MAX_STARTUP_SAMPLES, 1):
        tracker.record(now, number, number - 1)
        now += duration
        tracker.record(now, number, number)
    assert tracker.startup_seconds == 3.0


def test_startup_time_ignores_replicas_requested_before_the_first_sample() -> None:
    tracker = StartupTimeTracker()
    tracker.record(0.0, 5, 2)
    tracker.record(5.0, 5, 5)
    assert tracker.startup_seconds is None


def test_startup_time_ignores_a_replica_that_regains_readiness_without_a_scale_up() -> None:
    tracker = StartupTimeTracker()
    tracker.record(0.0, 2, 2)
    tracker.record(5.0, 2, 1)
    tracker.record(10.0, 2, 2)
    assert tracker.startup_seconds is None


def test_startup_time_ignores_replicas_of_a_cancelled_scale_up() -> None:
    tracker = StartupTimeTracker()
    tracker.record(0.0, 1, 1)
    tracker.record(5.0, 3, 1)
    tracker.record(10.0, 2, 1)
    tracker.record(20.0, 2, 3)
    assert tracker.startup_seconds == 15.0
    tracker.record(30.0, 5, 3)
    tracker.record(35.0, 0, 3)
    tracker.record(40.0, 0, 6)
    assert tracker.startup_seconds == 15.0


@pytest.mark.parametrize(
    ("after", "lead"), [(STARTUP_TIMEOUT_SECONDS, STARTUP_TIMEOUT_SECONDS), (STARTUP_TIMEOUT_SECONDS + 1, None)]
)
def test_startup_time_ignores_a_replica_that_exceeds_the_startup_timeout(after: float, lead: float | None) -> None:
    tracker = StartupTimeTracker()
    tracker.record(0.0, 1, 1)
    tracker.record(0.0, 2, 1)
    tracker.record(after, 2, 2)
    assert tracker.startup_seconds == lead


def test_replica_replaced_between_samples_does_not_distort_the_next_startup_time() -> None:
    """One replica starts while another stops, as in a rollout. The next start must not be matched to that request."""
    tracker = StartupTimeTracker()
    tracker.record(0.0, 2, 2)
    tracker.record(5.0, 3, 2)
    tracker.record(10.0, 2, 2)
    tracker.record(15.0, 4, 2)
    tracker.record(25.0, 3, 3)
    tracker.record(200.0, 4, 3)
    tracker.record(210.0, 4, 4)
    assert tracker.startup_seconds == 10.0


def test_startup_measurement_survives_registry_outage() -> None:
    tracker = StartupTimeTracker()
    tracker.record(0.0, None, None)
    tracker.record(0.0, 1, 1)
    tracker.record(5.0, 2, None)
    tracker.record(10.0, None, None)
    tracker.record(15.0, 2, 2)
    assert tracker.startup_seconds == 10.0
