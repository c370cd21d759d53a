"""The index of the embedded store's job history."""

from bisect import bisect_left, insort
from collections import Counter

from meshq.core.jobs import HistoryGaps, Job, JobQuery, WaitingJobs

MAX_INDEXED_JOBS = 10_000
"""The size of the embedded history. It is smaller than in Redis, because the index is in this process's memory."""


class JobIndex:
    """The jobs that listings can find, by the name of their record in the store.

    Args:
        limit: The maximum number of jobs.
    """

    def __init__(self, limit: int) -> None:
        self._limit = min(limit, MAX_INDEXED_JOBS)
        self._unfinished: dict[str, Job] = {}
        self._finished: dict[str, Job] = {}
        self._eviction_order: list[tuple[str, str]] = []
        """The cursor (creation time and ID) and the name of each finished job, oldest first."""
        self.gaps: dict[tuple[str, str], HistoryGaps] = {}
        """For each (service, caller), the creation times up to which jobs are missing from the index."""

    def __contains__(self, name: str) -> bool:
        return name in self._unfinished or name in self._finished

    @property
    def jobs(self) -> list[Job]:
        return [*self._unfinished.values(), *self._finished.values()]

    @property
    def is_full(self) -> bool:
        """Whether unfinished jobs, which cannot be evicted, take up the whole index."""
        return len(self._unfinished) >= self._limit

    def count_waiting(self, query: JobQuery, now_ms: int) -> list[WaitingJobs]:
        jobs = self._unfinished.values()
        limited = Counter((job.service, job.caller, job.record.major) for job in jobs if job.record.is_limited)
        delayed = Counter((job.service, job.caller, job.record.major) for job in jobs if job.record.is_delayed(now_ms))
        counts = (WaitingJobs(*group, limited[group], delayed[group]) for group in limited | delayed)
        return sorted(count for count in counts if query.matches_history(count.service, count.caller))

    def put(self, name: str, job: Job) -> None:
        """Add or replace a job, unless it is unfinished and the index is full."""
        self.remove(name)
        if job.record.is_finished:
            self._finished[name] = job
            insort(self._eviction_order, (job.cursor, name))
        elif not self.is_full:
            self._unfinished[name] = job

    def remove(self, name: str) -> None:
        self._unfinished.pop(name, None)
        if job := self._finished.pop(name, None):
            del self._eviction_order[bisect_left(self._eviction_order, (job.cursor, name))]

    def evict(self) -> list[tuple[str, Job]]:
        """Remove and return the oldest finished jobs, until the index is within its limit."""
        evicted = []
        while self._finished and len(self._unfinished) + len(self._finished) > self._limit:
            _, name = self._eviction_order.pop(0)
            evicted.append((name, self._finished.pop(name)))
        return evicted
