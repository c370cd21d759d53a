"""Limits the *parked* jobs: those that wait for child jobs that they have sent.

A parked job keeps its request to the app open and its body in memory. If parents used up either, their children could
never start. So the parked jobs of one depth may use half of what the other depths leave: for example, top-level jobs
half, and then their children a quarter. The share does not depend on the depth itself, which grows without end if a job
sends its own successor.
"""

from collections import Counter
from typing import NamedTuple

from meshq.core.protocol.message import Request
from meshq.core.traffic.memory_budget import BODY_COPIES_IN_MEMORY, SMALL_BODY_BYTES

_WHOLE_SHARE = 1 << 32
"""100 % of the open requests and memory, in fixed point. With floats, released shares would not sum to exactly 0."""


class _Level(NamedTuple):
    """A group of parked jobs that share a budget: those with the same number of ancestors and the same size class.

    Jobs with large bodies have a separate budget, so that they cannot hold up small jobs.
    """

    depth: int
    is_large: bool


class ParkingBudget:
    """Tracks the share of the open requests and the memory that the parked jobs of each level use."""

    def __init__(self, max_open_requests: int, max_memory_bytes: int) -> None:
        self._max_open_requests = max_open_requests
        self._max_memory_bytes = max_memory_bytes
        self._used_shares = Counter[_Level]()

    def add(self, request: Request) -> None:
        self._used_shares[_get_level(request)] += self._get_share(request)

    def remove(self, request: Request) -> None:
        self._used_shares -= Counter({_get_level(request): self._get_share(request)})  # also drops an empty level

    def is_exceeded_for(self, request: Request) -> bool:
        level = _get_level(request)
        used_share = sum(share for other, share in self._used_shares.items() if other.is_large == level.is_large)
        free_share = max(0, _WHOLE_SHARE - used_share)
        return self._used_shares[level] > free_share

    def _get_share(self, request: Request) -> int:
        """Return the part of `_WHOLE_SHARE` that a parked job uses: one open request, plus the memory for its body."""
        request_share = _WHOLE_SHARE // self._max_open_requests + 1  # so that an exactly full level counts as exceeded
        body_bytes = len(request.body or b"")
        if body_bytes < SMALL_BODY_BYTES:
            return request_share
        # The body counts twice, because a full memory budget stops the consumers until half of it is free.
        memory_bytes = 2 * BODY_COPIES_IN_MEMORY * body_bytes
        return request_share + _WHOLE_SHARE * memory_bytes // self._max_memory_bytes


def _get_level(request: Request) -> _Level:
    lineage = request.durable_options.lineage
    depth = 0 if lineage is None else lineage.depth
    return _Level(depth, is_large=len(request.body or b"") >= SMALL_BODY_BYTES)
