"""Estimation of the service time, its variation and the failure ratio from instance reports."""

from dataclasses import replace
from typing import Any

import pytest

from meshq.core.scaling.model import SAMPLE_INTERVAL_SECONDS, Sample
from meshq.scaling.algorithm.history import ServiceTimes
from meshq.scaling.algorithm.service_time import (
    MAX_SLOWDOWN_FACTOR,
    MIN_MESSAGE_WEIGHT,
    MIN_SERVICE_SECONDS,
    compute_failure_ratio,
    estimate_service_seconds,
    estimate_variation,
    record_throughput,
    update_service_times,
)
from tests.support.scaling_group import IDLE_SAMPLE, NO_REPORTS, START_TIME


class ReportingApp:
    """The combined load reports of an app's instances."""

    def __init__(self, **first: Any) -> None:
        self.sample = replace(IDLE_SAMPLE, **first)
        self.times = update_service_times(ServiceTimes(), None, self.sample)

    def handle(
        self,
        messages: float,
        seconds: float,
        fails: float = 0.0,
        after: float = SAMPLE_INTERVAL_SECONDS,
        **overrides: Any,
    ) -> None:
        last = self.sample
        sample = replace(
            last,
            at=last.at + after,
            handled=(last.handled or 0.0) + messages,
            busy_seconds=(last.busy_seconds or 0.0) + messages * seconds,
            busy_squares=(last.busy_squares or 0.0) + messages * seconds**2,
            failed=(last.failed or 0.0) + messages * fails,
        )
        self.add_sample(replace(sample, **overrides))

    def add_sample(self, sample: Sample) -> None:
        self.times = update_service_times(self.times, self.sample, sample)
        self.sample = sample

    @property
    def service_time(self) -> float | None:
        return estimate_service_seconds(self.times, self.sample)


def test_service_time_is_mean_over_handled_messages() -> None:
    app = ReportingApp()
    assert app.service_time is None
    app.handle(10, 0.2)
    app.handle(30, 0.4)
    assert app.service_time == pytest.approx((10 * 0.2 + 30 * 0.4) / 40)


def test_mean_service_time_gives_older_messages_less_weight() -> None:
    app = ReportingApp()
    app.handle(10_000, 0.1)
    for _ in range(60):
        app.handle(100, 0.5)
    assert app.service_time == pytest.approx(0.5, rel=0.1)


def test_service_time_history_keeps_a_minimum_weight_during_long_idle_periods() -> None:
    app = ReportingApp()
    app.handle(MIN_MESSAGE_WEIGHT - 1, 0.3)
    app.handle(0, 0.0, after=86_400.0)
    assert app.times.message_count == MIN_MESSAGE_WEIGHT - 1
    app.handle(1000, 0.3)
    app.handle(0, 0.0, after=86_400.0)
    assert app.times.message_count == pytest.approx(MIN_MESSAGE_WEIGHT)
    assert app.service_time == pytest.approx(0.3)


def test_messages_handled_before_the_first_sample_have_limited_effect_on_service_time() -> None:
    app = ReportingApp(handled=1e6, busy_seconds=1e5, busy_squares=1e4)
    assert app.service_time == pytest.approx(0.1)
    app.handle(50, 0.5)
    assert app.service_time == pytest.approx(0.3, rel=0.05)


def test_missing_reports_leave_service_times_unchanged() -> None:
    app = ReportingApp(handled=1e6, busy_seconds=1e4, busy_squares=200.0)
    for _ in range(60):
        app.handle(100, 0.5, fails=0.1)
    known, whole = app.times, app.sample
    app.add_sample(replace(whole, at=whole.at + SAMPLE_INTERVAL_SECONDS, **NO_REPORTS))
    assert app.times == known
    app.add_sample(replace(whole, at=whole.at + 2 * SAMPLE_INTERVAL_SECONDS))
    assert app.times == known, "earlier messages are not counted"
    app.handle(100, 0.5, fails=0.1)
    assert app.service_time == pytest.approx(0.5, rel=0.05)
    assert compute_failure_ratio(app.times) == pytest.approx(0.1, rel=0.1)


@pytest.mark.parametrize("missing", ["busy_squares", "failed"])
def test_missing_counter_that_reappears_does_not_change_variation_or_failure_ratio(missing: str) -> None:
    app = ReportingApp()
    for _ in range(10):
        app.handle(100, 0.1, fails=0.5)
    baseline = [estimate_variation(app.times), compute_failure_ratio(app.times)]
    whole, lacks = app.sample, dict[str, Any]({missing: None})
    app.add_sample(replace(whole, at=whole.at + SAMPLE_INTERVAL_SECONDS, **lacks))
    app.add_sample(replace(whole, at=whole.at + 2 * SAMPLE_INTERVAL_SECONDS))
    assert [estimate_variation(app.times), compute_failure_ratio(app.times)] == pytest.approx(baseline)


def test_counter_reset_leaves_service_times_unchanged() -> None:
    app = ReportingApp()
    app.handle(100, 0.1)
    known = app.times
    app.add_sample(
        replace(
            app.sample, at=app.sample.at + SAMPLE_INTERVAL_SECONDS, handled=5.0, busy_seconds=50.0, busy_squares=500.0
        )
    )
    assert app.times == known
    app.handle(100, 0.1)
    assert app.service_time == pytest.approx(0.1)


def test_backward_clock_step_does_not_distort_service_time() -> None:
    app = ReportingApp()
    app.handle(1000, 0.1)
    app.handle(1000, 0.1, after=-1e6)
    assert app.service_time == pytest.approx(0.1)


def test_service_time_is_the_elapsed_processing_time_until_the_first_message_completes() -> None:
    app = ReportingApp()
    app.handle(0, 0.0, in_flight=1)
    assert app.service_time is None, "it may have begun just now"
    app.handle(0, 0.0, after=30.0)
    assert app.service_time == 30.0
    app.handle(1, 40.0, in_flight=0)
    assert app.service_time == 40.0
    none = ReportingApp()
    none.handle(0, 0.0, in_flight=1)
    none.handle(0, 0.0, in_flight=0)
    assert none.service_time is None


def test_service_time_has_lower_bound() -> None:
    app = ReportingApp()
    app.handle(1000, 1e-9)
    assert (app.service_time, estimate_variation(app.times)) == (MIN_SERVICE_SECONDS, 1.0)
    app = ReportingApp()
    app.handle(1000, 0.0)
    assert (app.service_time, estimate_variation(app.times)) == (MIN_SERVICE_SECONDS, 1.0)


def test_service_time_variation_defaults_to_one_and_is_capped_at_ten() -> None:
    app = ReportingApp()
    assert estimate_variation(app.times) == 1.0, "the default is an exponential distribution"
    app.handle(100, 0.1)
    assert estimate_variation(app.times) == pytest.approx(0.0, abs=1e-9)
    app = ReportingApp()
    app.handle(99, 0.1)
    app.handle(1, 10.1)
    assert estimate_variation(app.times) == pytest.approx(10.0), "no more is believed"


def test_failure_ratio_is_failed_messages_divided_by_handled_messages() -> None:
    app = ReportingApp()
    assert compute_failure_ratio(app.times) == 0.0
    app.handle(100, 0.1, fails=0.25)
    assert compute_failure_ratio(app.times) == 0.25


# --- slowdown detection ---


def estimate_at_throughput(baseline: float, rate: float, *, waiting: int = 100, sample_count: int = 4) -> float | None:
    """Return the estimate for 10 in-flight messages, a past mean of `baseline` and a throughput of `rate`."""
    times, dequeued = ServiceTimes(message_count=100.0, busy_seconds=100 * baseline), 0.0
    for number in range(sample_count):
        at = START_TIME + number * SAMPLE_INTERVAL_SECONDS
        sample = replace(IDLE_SAMPLE, at=at, dequeued=dequeued, waiting=waiting, in_flight=10, slots=10.0, ready=1)
        times = record_throughput(times, sample)
        dequeued += rate * SAMPLE_INTERVAL_SECONDS
    return estimate_service_seconds(times, sample)


def test_service_time_estimate_rises_when_throughput_falls_during_a_backlog() -> None:
    assert estimate_at_throughput(0.1, 100.0) == 0.1
    assert estimate_at_throughput(0.1, 95.0) == 0.1, "by chance"
    assert estimate_at_throughput(0.1, 50.0) == pytest.approx(0.2)
    assert estimate_at_throughput(0.1, 200.0) == 0.1
    assert estimate_at_throughput(0.1, 0.0) == pytest.approx(MAX_SLOWDOWN_FACTOR * 0.1), "rather hanging than working"


def test_service_time_estimate_ignores_low_throughput_without_backlog_or_enough_samples() -> None:
    assert estimate_at_throughput(0.1, 10.0, waiting=0) == 0.1
    assert estimate_at_throughput(0.1, 10.0, sample_count=2) == 0.1


def test_dequeue_counter_reset_counts_as_zero_throughput() -> None:
    assert estimate_at_throughput(0.1, -1000.0) == pytest.approx(MAX_SLOWDOWN_FACTOR * 0.1)
