"""Lets the broker put every tenant's first jobs ahead of any tenant's backlog (docs/internals/jobs.md#levels).

The dispatcher can be fair only among the jobs that it has read. If tenant A has sent 100,000 jobs, B's first job would
go unseen behind them. So a job is published with a *level*: an AMQP priority that falls with the number of jobs that
its tenant has sent recently. At normal priority:

    the tenant's job   1-2   3-8   9-32   33-128   ...
    level              14    13    12     11       ...

A wrong level changes only when a job is read, so each sender counts for itself.
"""

from collections.abc import Sequence
from typing import NamedTuple

from meshq.core.jobs.allowances import JobLimit, Label, list_label_names, select_labels
from meshq.core.protocol.call import NORMAL_PRIORITY, PRIORITIES

WAKE_PRIORITY = 31
"""The highest priority of a quorum queue."""
_LEVELS_BY_PRIORITY = {
    PRIORITIES[b"high"]: (24, 23, 22, 21, 20, 19, 18, 17, 16, 15),
    NORMAL_PRIORITY: (14, 13, 12, 11, 10, 9, 7, 6, 5, 4),
    PRIORITIES[b"low"]: (3, 3, 2, 2, 2, 2, 1, 1, 1, 1),
}
"""The levels of a tenant's first 2, 8, 32, 128... jobs. A stored message can have a plain priority, so 8 is unused."""
_PRIORITY_BY_LEVEL = {level: priority for priority, levels in _LEVELS_BY_PRIORITY.items() for level in levels}
HALF_LIFE_SECONDS = 300
MAX_COUNTS = 10_000
"""Beyond this, the counts are halved early, which drops the smallest."""


def get_plain_priority(level: int | None) -> int:
    """Return the value in `PRIORITIES` to which a level belongs. Any other AMQP priority is returned as it is."""
    return NORMAL_PRIORITY if level is None else _PRIORITY_BY_LEVEL.get(level, level)


def get_lowest_level(level: int | None) -> int | None:
    """Return the level of the same priority at which jobs are delivered in order of arrival."""
    levels = None if level is None else _LEVELS_BY_PRIORITY.get(get_plain_priority(level))
    return level if levels is None else levels[-1]


class Tenant(NamedTuple):
    """Whose job it is. Each of its `labels` is counted separately, so that `document` cannot hide a `tenant`'s backlog."""

    topic: str
    labels: tuple[Label, ...]
    priority: int


def find_tenant(limits: Sequence[JobLimit], topic: str, labels: str, priority: int | None) -> Tenant | None:
    """Return a job's tenant, or None if its service's limits name no label."""
    names = list_label_names(limits)
    return Tenant(topic, select_labels(names, labels), priority or NORMAL_PRIORITY) if names else None


class RecentJobs:
    """One sender's counts of jobs, which halve every `HALF_LIFE_SECONDS`. Times are monotonic."""

    def __init__(self) -> None:
        self._counts: dict[tuple[str, Label, int], int] = {}
        self._period = 0

    def count(self, tenant: Tenant, now: float) -> list[int]:
        """Return the count for each of the tenant's labels."""
        period = int(now // HALF_LIFE_SECONDS)
        if halvings := period - self._period or int(len(self._counts) > MAX_COUNTS):
            self._period = period
            self._counts = {key: rest for key, count in self._counts.items() if (rest := count >> halvings)}
        return [self._counts.get((tenant.topic, label, tenant.priority), 0) for label in tenant.labels]

    def add(self, tenant: Tenant, now: float) -> int:
        """Count a job, and return its level: the mean of its labels' levels, so that each new value raises it."""
        counts = self.count(tenant, now)
        for label, count in zip(tenant.labels, counts, strict=True):
            self._counts[tenant.topic, label, tenant.priority] = count + 1
        levels = _LEVELS_BY_PRIORITY[tenant.priority]
        step = sum(count.bit_length() // 2 for count in counts) // len(counts)
        return levels[min(step, len(levels) - 1)]
