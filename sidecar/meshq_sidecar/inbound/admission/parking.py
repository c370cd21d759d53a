"""Limits the *parked* messages: the jobs and events whose handlers wait for other jobs.

A parked handler frees its slot, but its request to the app stays open and its body stays in memory. With
MESHQ_APP_MAX_OPEN=100, 100 parked parents would leave no request for their children, and would wait for ever.

So the parked messages of one *depth* (0 for a top-level job, 1 for its child) may use only half of what the other
depths leave. Further messages of that depth are delayed before they start:

    parked parents     50 of 100
    parked children    25 of the other 50
    grandchildren      can still start

A fixed share per depth would not work, because the depth grows without end if a job sends its own successor.

Events count as depth -1. A job that a parked handler waits for counts as deeper than that handler, whoever has sent it.
"""

from collections import Counter
from typing import NamedTuple

from meshq.core.jobs.allowances import get_depth
from meshq.core.protocol.message import Request
from meshq.core.traffic.memory_budget import BODY_COPIES_IN_MEMORY, SMALL_BODY_BYTES
from meshq_sidecar.inbound.delivery.message import Message, Slot

_EVENT_DEPTH = -1
_WHOLE_SHARE = 1 << 32
"""100 % of the open requests and memory, in fixed point. With floats, released shares would not sum to exactly 0."""


class _Level(NamedTuple):
    """A group of parked messages that share a budget: those with the same depth and the same size class.

    Messages with large bodies have a separate budget, so that they cannot hold up small ones.
    """

    depth: int
    is_large: bool


class ParkingBudget:
    """Tracks the share of the open requests and the memory that the parked messages of each level use."""

    def __init__(self, max_open_requests: int, max_memory_bytes: int) -> None:
        self._max_open_requests = max_open_requests
        self._max_memory_bytes = max_memory_bytes
        self._used_shares = Counter[_Level]()
        self._levels: dict[Slot, _Level] = {}

    def add(self, slot: Slot) -> None:
        level = self._get_level(slot.message)
        self._levels[slot] = level
        self._used_shares[level] += self._get_share(slot.message.request)

    def remove(self, slot: Slot) -> None:
        share = self._get_share(slot.message.request)
        self._used_shares -= Counter({self._levels.pop(slot): share})  # also drops an empty level

    def is_exceeded_for(self, message: Message) -> bool:
        """Return whether the message's level uses more than half of what the other levels leave."""
        level = self._get_level(message)
        used_share = sum(share for other, share in self._used_shares.items() if other.is_large == level.is_large)
        free_share = max(0, _WHOLE_SHARE - used_share)
        return self._used_shares[level] > free_share

    def _get_share(self, request: Request) -> int:
        """Return the part of `_WHOLE_SHARE` that a parked message uses: one open request, plus the memory for its body."""
        request_share = _WHOLE_SHARE // self._max_open_requests + 1  # so that an exactly full level counts as exceeded
        body_bytes = len(request.body or b"")
        if body_bytes < SMALL_BODY_BYTES:
            return request_share
        # The body counts twice, because a full memory budget stops the consumers until half of it is free.
        memory_bytes = 2 * BODY_COPIES_IN_MEMORY * body_bytes
        return request_share + _WHOLE_SHARE * memory_bytes // self._max_memory_bytes

    def _get_level(self, message: Message) -> _Level:
        request = message.request
        own_depth = get_depth(request) if message.source.holds_jobs else _EVENT_DEPTH
        depths = [level.depth + 1 for slot, level in self._levels.items() if request.id in slot.awaited_ids]
        return _Level(max([own_depth, *depths]), is_large=len(request.body or b"") >= SMALL_BODY_BYTES)
