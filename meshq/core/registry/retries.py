"""The counts of messages that await a retry. All services share the delay queues, so the broker cannot attribute them."""

from collections.abc import Mapping
from typing import NamedTuple

from msgspec import Struct

DUE_TIME_BITS = 6
"""The precision of a due time, relative to its delay. It limits a queue to about 1,000 buckets, whatever the backlog."""


class RetryBucket(NamedTuple):
    """The retries that return to one queue at about the same mesh time. `topic` is the version that has scheduled them."""

    due_ms: int
    topic: str
    queue: str


class RetryBatch(Struct, frozen=True, kw_only=True):
    """Retries to add to the counts. A writer may repeat its latest batch, which is then counted only once."""

    writer: str
    """A random ID, without spaces."""
    sequence: int
    counts: Mapping[RetryBucket, int]


def round_due_ms(now_ms: int, delay_seconds: int) -> int:
    """Return a retry's due time in whole seconds. Beyond a minute, it is rounded up by at most 1/32 of the delay."""
    step_seconds = 1 << max(0, delay_seconds.bit_length() - DUE_TIME_BITS)
    due_seconds = now_ms // 1000 + delay_seconds
    return (due_seconds + -due_seconds % step_seconds) * 1000
