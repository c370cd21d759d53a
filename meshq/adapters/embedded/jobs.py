"""The index of the embedded store's job history."""

from meshq.core.jobs import HistoryGaps, Job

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
        self.gaps: dict[str, HistoryGaps] = {}
        """The gaps in the history of each service."""

    @property
    def jobs(self) -> list[Job]:
        return [*self._unfinished.values(), *self._finished.values()]

    def put(self, name: str, job: Job) -> bool:
        """Add or replace a job. Return False if it does not fit, because the index is full of unfinished jobs."""
        self.remove(name)
        if job.record.is_finished:
            self._finished[name] = job
        elif len(self._unfinished) < self._limit:
            self._unfinished[name] = job
        else:
            self.add_gaps(job.service, HistoryGaps(missed_ms=job.record.created_ms))
            return False
        return True

    def remove(self, name: str) -> None:
        self._unfinished.pop(name, None)
        self._finished.pop(name, None)

    def evict(self) -> list[tuple[str, Job]]:
        """Remove and return the jobs that finished first, until the index is within its limit."""
        evicted = []
        while self._finished and len(self._unfinished) + len(self._finished) > self._limit:
            name = next(iter(self._finished))
            job = self._finished.pop(name)
            self.add_gaps(job.service, HistoryGaps(evicted_ms=job.record.created_ms))
            evicted.append((name, job))
        return evicted

    def add_gaps(self, service: str, gaps: HistoryGaps) -> None:
        self.gaps[service] = HistoryGaps(*map(max, gaps, self.gaps.get(service, gaps)))
