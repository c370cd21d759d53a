"""The periods of an attempt in which a handler has waited for jobs, which are usually its children.

A period starts when the handler follows a pending job, and ends when it has its slot and its permits again.
"""

from collections.abc import Iterable
from itertools import pairwise
from typing import NamedTuple

MAX_CHILD_WAITS = 8
"""The number of periods that an attempt keeps apart. A parent can wait once for each of thousands of children."""


class ChildWait(NamedTuple):
    """One or more successive waits for children. Times are monotonic, in seconds."""

    started_at: float
    ended_at: float
    seconds: float
    """The time spent waiting. It is less than the period's length if the handler has worked between the waits."""


ChildWaits = tuple[ChildWait, ...]
"""The periods of one attempt, in order."""


def add_child_wait(waits: ChildWaits, started_at: float, ended_at: float) -> ChildWaits:
    """Return `waits` with one more period. The two closest ones are merged if they touch, or if there are too many."""
    periods = [*waits, ChildWait(started_at, ended_at, seconds=ended_at - started_at)]
    gaps = [second.started_at - first.ended_at for first, second in pairwise(periods)]
    if 0 in gaps or len(periods) > MAX_CHILD_WAITS:
        index = gaps.index(min(gaps))
        first, second = periods[index : index + 2]
        periods[index : index + 2] = [ChildWait(first.started_at, second.ended_at, first.seconds + second.seconds)]
    return tuple(periods)


def sum_child_waits(waits: Iterable[ChildWait]) -> float:
    """Return the seconds spent waiting."""
    return sum((wait.seconds for wait in waits), start=0.0)
