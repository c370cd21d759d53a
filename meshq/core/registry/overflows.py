"""Reports of the calls that wait in a caller's *overflow*, which the broker's queue statistics miss.

They are separate from the load reports, because they must be current, must expire soon after their caller has died, and
also come from the control API, which is not a registered instance.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta, Struct

from meshq.core.names import OPERATOR_NAME, get_topic_service
from meshq.core.protocol.topology import call_queue
from meshq.core.registry.codec import Count, Quantity
from meshq.core.registry.instances import Snapshot

OVERFLOW_REPORT_SECONDS = 1.0
OVERFLOW_TTL_MS = 3000
"""How long a report counts. A caller that is short of CPU can be two seconds late with the next one."""


class Overflow(Struct, frozen=True, kw_only=True, array_like=True):
    """The calls to one topic (a major version of a service) that wait in one process."""

    topic: str
    caller: str
    instance: str
    reply_to: Annotated[str, Meta(max_length=255)]
    """The routing key at which a purge reaches the process; "" while it has no broker connection."""
    waiting_calls: Count
    oldest_seconds: Quantity
    expired: Count
    """`OutboundStats.expired`, for a process whose load report is missing or omits the topic."""

    @property
    def callee(self) -> str:
        return get_topic_service(self.topic)


def select_allowed(overflows: Iterable[Overflow], snapshot: Snapshot) -> list[Overflow]:
    """Drop the reports of callers that their target rejects, so that they cannot feign a backlog."""
    return [
        overflow
        for overflow in overflows
        if overflow.caller == OPERATOR_NAME or snapshot.may_have_calls(overflow.callee, overflow.caller)
    ]


def count_by_queue(overflows: Iterable[Overflow]) -> Counter[str]:
    """Return the number of calls that each call queue's depth misses, by queue name."""
    counts = Counter[str]()
    for overflow in overflows:
        counts[call_queue(overflow.topic)] += overflow.waiting_calls
    return counts
