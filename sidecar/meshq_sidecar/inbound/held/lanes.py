"""The dispatcher's index of held jobs. Jobs that need the same allowances form a *lane*, and lanes take turns."""

from bisect import bisect_left, insort
from collections.abc import Iterator
from dataclasses import dataclass, field
from operator import attrgetter
from typing import NamedTuple

from meshq.core.job_limits import Allowance, JobLimit, find_allowances
from meshq.core.job_updates import Defer
from meshq.core.labels import split_labels
from meshq.interfaces import Delivery

_get_rank = attrgetter("rank")


class Rank(NamedTuple):
    """Sorts a lane. A woken job that is refused again regains its position."""

    negated_priority: int
    accepted_ms: int
    arrival: int


@dataclass(slots=True, eq=False, kw_only=True)
class LimitedJob:
    """What the dispatcher remembers of a job whose unacknowledged message it holds."""

    delivery: Delivery
    digest: bytes
    """A hash of the message, by which its redelivery is recognized."""
    size_bytes: int
    held_at: float
    """A monotonic time."""
    id: str
    caller: str
    queue: str
    """The work queue to which the job returns."""
    path: bytes
    labels: str
    depth: int
    rank: Rank
    deadline_ms: int | None
    deferral: Defer | None
    """Restores the job's record. None if the job has no record."""
    lane: "Lane | None" = None


class LaneKey(NamedTuple):
    """What the jobs in a lane have in common."""

    allowances: tuple[Allowance, ...]
    depth: int
    """A child must not wait behind a job that is not deep enough to borrow its parent's permit."""
    tenant: tuple[str, ...]
    """The values of all labels that the limits name, so that they also take turns at a limit without a label."""
    queue: str


@dataclass(slots=True, eq=False)
class Lane:
    """Jobs that start one after another, sorted by `Rank`."""

    key: LaneKey
    jobs: list[LimitedJob] = field(default_factory=list)


class Lanes:
    """Iterates over the lanes, starting with the one that has waited longest for its turn."""

    def __init__(self) -> None:
        self.limits: tuple[JobLimit, ...] = ()
        self._lanes: dict[LaneKey, Lane] = {}
        self._jobs_by_digest: dict[bytes, LimitedJob] = {}

    @property
    def job_count(self) -> int:
        return len(self._jobs_by_digest)

    def find(self, digest: bytes) -> LimitedJob | None:
        return self._jobs_by_digest.get(digest)

    def __iter__(self) -> Iterator[Lane]:
        return iter(self._lanes.values())

    def list_jobs(self) -> list[LimitedJob]:
        return [job for lane in self for job in lane.jobs]

    def set_limits(self, limits: tuple[JobLimit, ...]) -> None:
        jobs = self.list_jobs()
        self.limits = limits
        self._lanes = {}
        for job in jobs:
            self.add(job)

    def add(self, job: LimitedJob) -> Lane:
        values = split_labels(job.labels)
        key = LaneKey(
            allowances=tuple(find_allowances(self.limits, job.path, job.labels)),
            depth=job.depth,
            tenant=tuple([values.get(limit.label, "") for limit in self.limits]),
            queue=job.queue,
        )
        job.lane = self._lanes.setdefault(key, Lane(key))
        insort(job.lane.jobs, job, key=_get_rank)
        self._jobs_by_digest[job.digest] = job
        return job.lane

    def discard(self, job: LimitedJob) -> None:
        lane = job.lane
        if lane is None:
            return
        job.lane = None
        del lane.jobs[bisect_left(lane.jobs, job.rank, key=_get_rank)]
        del self._jobs_by_digest[job.digest]
        if not lane.jobs:
            del self._lanes[lane.key]

    def end_turn(self, lane: Lane) -> None:
        if lane.key in self._lanes:
            self._lanes[lane.key] = self._lanes.pop(lane.key)

    def is_long(self, lane: Lane) -> bool:
        """Return whether a lane has at least the average number of jobs."""
        return len(lane.jobs) * len(self._lanes) >= self.job_count
