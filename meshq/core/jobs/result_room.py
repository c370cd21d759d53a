"""The room that the results of jobs need in Redis (docs/internals/job-record.md#room-for-results).

A job succeeds only together with its result. Without room, the job waits, preferably before it starts.
"""

from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import NamedTuple

MAX_SMALL_RESULT_BYTES = 2048
"""The encoded size up to which a result needs no quota: 1 KiB each for its body and its headers."""
RESULT_OVERHEAD_BYTES = 512
"""What a result costs beyond its size: its key, and the record that it keeps after the history has evicted that."""

MAX_LINE_LENGTH = 2000
"""The number of a history's oldest waiting jobs that get room in the order of their creation."""

WAITS_TO_START = "room for its result"
WAITS_TO_FINISH = "room for the result of its finished attempt"
"""These two are values of `JobRecord.limit`."""
REMEDIES = (
    "free results that have been read (DELETE /v1/jobs/<id>/result), discard unwanted ones (Meshq-Result: discard), "
    "lower the sender's MESHQ_RESULT_TTL, raise Redis's maxmemory, or provide a working object store (MESHQ_BLOB_URL)"
)


class ResultClass(StrEnum):
    """Selects the rule that limits a result (store/lua/reserve_quota.lua)."""

    LARGE = "large"  # limited by the storage quota
    SMALL = "small"  # limited by Redis's memory
    OPTIONAL = "optional"  # its record can stand in for it, so it leaves most of that memory to the others


def classify_result(encoded_size: int) -> ResultClass:
    return ResultClass.LARGE if encoded_size > MAX_SMALL_RESULT_BYTES else ResultClass.SMALL


class Room(NamedTuple):
    """The store's reply to a request for room. Sizes refer to an encoded result of the same class and history."""

    is_granted: bool
    free_bytes: int
    """The size of the largest result that would fit now."""
    max_bytes: int
    """The size of the largest result that would fit if Redis had no others."""


class LinePlace(NamedTuple):
    """A job's place among those of its history that wait for room, oldest first."""

    ahead_count: int
    length: int


class HeldRoom(NamedTuple):
    """The charged bytes of one parent's children in one history."""

    held_bytes: int = 0
    """The results that the parent keeps from expiring."""
    needed_bytes: int = 0
    """The smallest result for which one of the children waits, or 0."""


class BlockedParent(NamedTuple):
    """A running job of `service` that has no working child, but one that waits for quota or for children of its own."""

    service: str
    id: str
    created_ms: int
    room_by_callee: Mapping[str, HeldRoom]
    waiting_children: Sequence[str] = ()
    """The IDs of the children that wait for their own children."""
