"""Capped exponential backoff."""

_MAX_DOUBLINGS = 64
"""Enough to reach any maximum. Without this limit, the 1,024th doubling would overflow a float."""


def backoff_seconds(doublings: int, initial: float, maximum: float) -> float:
    """Return `initial * 2**doublings`, but at most `maximum`. Both durations are in seconds."""
    return min(initial * 2.0 ** min(doublings, _MAX_DOUBLINGS), maximum)
