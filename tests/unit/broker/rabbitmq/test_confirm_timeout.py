"""Tests that the publisher confirm timeout adapts to recent confirm latency."""

import pytest

from meshq.broker.rabbitmq.confirm_timeout import (
    MAX_CONFIRM_TIMEOUT_SECONDS,
    MIN_CONFIRM_TIMEOUT_SECONDS,
    AdaptiveConfirmTimeout,
)


def test_confirm_timeout_stays_at_minimum_for_fast_confirms() -> None:
    timeout = AdaptiveConfirmTimeout()
    for _ in range(10):
        timeout.record_confirm(0.01)
        timeout.tick()
    assert timeout.seconds == MIN_CONFIRM_TIMEOUT_SECONDS


def test_confirm_timeout_is_four_times_slowest_confirm() -> None:
    timeout = AdaptiveConfirmTimeout()
    for latency in (0.5, 2.0, 1.0):
        timeout.record_confirm(latency)
    timeout.tick()
    assert timeout.seconds == 8.0


def test_confirm_timeout_decays_when_confirms_are_fast_again() -> None:
    timeout = AdaptiveConfirmTimeout()
    timeout.record_confirm(2.0)
    timeout.tick()
    seen = [timeout.seconds]
    while seen[-1] > MIN_CONFIRM_TIMEOUT_SECONDS:
        timeout.record_confirm(0.01)
        timeout.tick()
        seen.append(timeout.seconds)
    assert seen[:3] == pytest.approx([8.0, 6.4, 5.12])
    assert seen == sorted(seen, reverse=True)


def test_confirm_timeout_is_unchanged_while_idle() -> None:
    timeout = AdaptiveConfirmTimeout()
    timeout.record_confirm(2.0)
    for _ in range(100):
        timeout.tick()
    assert timeout.seconds == 8.0


def test_confirm_timeout_doubles_up_to_maximum_while_nothing_is_confirmed() -> None:
    timeout = AdaptiveConfirmTimeout()
    seen = []
    for _ in range(5):
        timeout.tick()
        timeout.record_timeout()
        seen.append(timeout.seconds)
    assert seen == [6.0, 12.0, 24.0, MAX_CONFIRM_TIMEOUT_SECONDS, MAX_CONFIRM_TIMEOUT_SECONDS]
    timeout.record_confirm(60.0)
    timeout.tick()
    assert timeout.seconds == MAX_CONFIRM_TIMEOUT_SECONDS


def test_confirm_timeout_does_not_double_while_other_messages_are_confirmed() -> None:
    timeout = AdaptiveConfirmTimeout()
    timeout.record_confirm(0.01)
    timeout.tick()
    timeout.record_timeout()
    assert timeout.seconds == MIN_CONFIRM_TIMEOUT_SECONDS
