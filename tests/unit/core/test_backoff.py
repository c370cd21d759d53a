"""Tests capped exponential backoff."""

from itertools import islice

from meshq.core.backoff import backoff_seconds, iter_backoff


def test_delays_double_from_initial_delay_up_to_maximum() -> None:
    assert list(islice(iter_backoff(0.5, 3), 5)) == [0.5, 1, 2, 3, 3]


def test_delay_does_not_overflow_after_many_doublings() -> None:
    assert backoff_seconds(10_000, 0.5, 3) == 3
    assert next(islice(iter_backoff(0.5, 3), 10_000, None)) == 3
