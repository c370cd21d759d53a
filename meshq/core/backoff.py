"""Capped exponential backoff."""

from collections.abc import Iterator
from itertools import count

_MAX_DOUBLINGS = 64
"""The cap on the backoff exponent. It is enough to reach any maximum delay, and prevents a float overflow."""


def backoff_seconds(doublings: int, initial_seconds: float, max_seconds: float) -> float:
    """Return `initial_seconds * 2**doublings`, but at most `max_seconds`."""
    return min(initial_seconds * 2.0 ** min(doublings, _MAX_DOUBLINGS), max_seconds)


def iter_backoff(initial_seconds: float, max_seconds: float) -> Iterator[float]:
    """Yield delays without end: first `initial_seconds`, then twice the previous one, but at most `max_seconds`."""
    return (backoff_seconds(doublings, initial_seconds, max_seconds) for doublings in count())
