"""The dispatcher's index of held jobs.

In a single list, a job whose tenant is at its limit would block all jobs behind it. So jobs that need the same
allowances (budgets of limits) form a *lane*, and only a lane's first job has to be tried:

    tenant=a:  a1 a2 a3 ... a1000    at its limit, skipped
    tenant=b:  b1                    next

Serving a lane once is its *turn*, and `turns` decides the order. A lane is *long* if it has over half the average
number of jobs. When the index is full, the long lanes give up jobs first.
"""

import asyncio
import math
from bisect import bisect_left, insort
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import batched, pairwise
from operator import attrgetter
from typing import NamedTuple

from meshq.core.jobs.allowances import (
    Allowance,
    JobLimit,
    Label,
    find_allowances,
    get_depth,
    list_label_names,
    select_labels,
)
from meshq.core.jobs.updates import Defer
from meshq.core.protocol.message import Request
from meshq.interfaces import Delivery
from meshq_sidecar.inbound.jobs.limits.turns import Branch, Group, Turns

MOVES_PER_ITERATION = 128
"""Bounds the work of one event-loop iteration, when all jobs or lanes have to move."""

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
    channel: object
    """The `Delivery.channel` that has received it."""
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
    is_exempt: bool
    """Whether it waits only for a slot, whatever the limits: a mirrored job."""
    depth: int
    rank: Rank
    deadline_ms: int | None
    deferral: Defer | None
    """Restores the job's record. None if the job has no record."""
    lane: Lane | None = None


class LaneKey(NamedTuple):
    """What the jobs in a lane have in common."""

    allowances: tuple[Allowance, ...]
    depth: int
    """A child must not wait behind a job that is not deep enough to borrow its parent's permit."""
    labels: tuple[Label, ...]
    """Those that the limits name, so that they also take turns at slots and unlabelled limits."""
    queue: str

    @property
    def missing_labels(self) -> list[str]:
        return [name for name, value in self.labels if not value]

    @property
    def tightest_concurrency(self) -> Allowance | None:
        concurrencies = [allowance for allowance in self.allowances if not allowance.is_rate]
        return min(concurrencies, key=attrgetter("concurrency"), default=None)


@dataclass(slots=True, eq=False)
class Lane:
    """Jobs that start one after another, sorted by `Rank`."""

    key: LaneKey
    created_at: float
    """A monotonic time."""
    jobs: list[LimitedJob] = field(default_factory=list)
    turn_size: int = 1
    """How many jobs its next turn may wake. It doubles until a refusal, so that Redis's latency bounds no backlog."""
    wake_count: int = 0
    refill_at: float = -math.inf
    """When the last job that had no room in the lane is due to return."""

    def plan_refill(self, now: float, max_seconds: float, permitted_turn_seconds: float | None) -> float:
        """Return the delay in seconds for a job that does not fit into the index.

        If all such jobs returned together, most would have to leave again. If they returned late, the lane would run
        empty. So the first returns when the lane is half empty, and the others follow at the pace at which it drains.

        Args:
            now: The monotonic time.
            max_seconds: The longest delay.
            permitted_turn_seconds: The time between two jobs that the lane's rate limits allow. If it is None, the
                observed pace is used, which is too low during a burst.
        """
        turn_seconds = permitted_turn_seconds or (now - self.created_at) / (self.wake_count + 1)
        half_empty_at = now + turn_seconds * len(self.jobs) / 2
        self.refill_at = min(now + max_seconds, max(half_empty_at, self.refill_at + turn_seconds))
        return self.refill_at - now


class Lanes:
    """The lanes that have jobs. `turns` has their order."""

    def __init__(self, limits: tuple[JobLimit, ...]) -> None:
        self.limits = limits
        self.turns: Turns[Lane] = Turns()
        self.total_concurrency = 0
        """An upper bound of the jobs that can run concurrently, of all lanes that have a concurrency."""
        self._label_names = list_label_names(limits)
        self._nested_names = self._label_names
        """The same names, outermost first."""
        self._job_counts_by_label: defaultdict[str, Counter[str]] = defaultdict(Counter)
        """By name and value."""
        self._lane_counts_by_missing_label: Counter[str] = Counter()
        self._lane_counts_by_concurrency: Counter[Allowance] = Counter()
        self._lane_counts_by_queue: Counter[str] = Counter()
        self._lanes: OrderedDict[LaneKey, Lane] = OrderedDict()  # a dict finds its first item slowly after deletions
        self._jobs_by_digest: dict[bytes, LimitedJob] = {}
        self._jobs_by_channel: defaultdict[object, OrderedDict[LimitedJob, None]] = defaultdict(OrderedDict)
        """In order of arrival."""

    @property
    def job_count(self) -> int:
        return len(self._jobs_by_digest)

    def find(self, digest: bytes) -> LimitedJob | None:
        return self._jobs_by_digest.get(digest)

    def __iter__(self) -> Iterator[Lane]:
        return iter(self._lanes.values())

    def list_jobs(self) -> list[LimitedJob]:
        return [job for lane in self for job in lane.jobs]

    def list_queues(self) -> list[str]:
        return [queue for queue, lane_count in self._lane_counts_by_queue.items() if lane_count]

    async def set_limits(self, limits: tuple[JobLimit, ...]) -> None:
        self.limits = limits
        self._label_names = self._nested_names = list_label_names(limits)
        for jobs in batched(self.list_jobs(), MOVES_PER_ITERATION, strict=False):
            for job in jobs:
                if job.lane is not None:
                    self._leave_lane(job, job.lane)
                    self._join_lane(job)
            await asyncio.sleep(0)
        self.turns.forget_refusals()

    async def nest_labels(self) -> None:
        """Reorder the labels so that the one with the fewest values is outermost: tenants first, then their documents.

        Reordering costs every lane its place, so it happens only once an outer label has over twice as many values as
        the next. Each lane that lacks a label counts as a value, so that a rarely used label stays inside.
        """
        value_counts = {
            name: len(self._job_counts_by_label[name]) + self._lane_counts_by_missing_label[name]
            for name in self._nested_names
        }
        if not any(outer > 2 * inner for outer, inner in pairwise(value_counts.values())):
            return
        self._nested_names = sorted(value_counts, key=value_counts.__getitem__)
        for lanes in batched(list(self), MOVES_PER_ITERATION, strict=False):
            for lane in lanes:
                if lane.jobs:
                    self.turns.remove(lane)
                    self._line_up(lane, lane.jobs[0])
            await asyncio.sleep(0)

    def find_long_lane(self, request: Request, queue: str) -> Lane | None:
        """Return the lane that a job would join, if it is long."""
        labels = request.durable_options.labels
        lane = self._lanes.get(self._build_key(self.limits, request.target, labels, get_depth(request), queue))
        return lane if lane is not None and self._is_long(lane) else None

    def _is_long(self, lane: Lane) -> bool:
        return min(self._compare_with_averages(lane)) > 1 / 2

    def _compare_with_averages(self, lane: Lane) -> list[float]:
        """Return the lane's length divided by the average. With several labels, add that ratio for each value."""
        ratios = [len(lane.jobs) * len(self._lanes) / self.job_count]
        if len(lane.key.labels) > 1:
            for name, value in lane.key.labels:
                counts = self._job_counts_by_label[name]
                ratios.append(counts[value] * len(counts) / self.job_count)
        return ratios

    def _build_key(self, limits: tuple[JobLimit, ...], path: bytes, labels: str, depth: int, queue: str) -> LaneKey:
        return LaneKey(
            allowances=tuple(find_allowances(limits, path, labels)),
            depth=depth,
            labels=select_labels(self._label_names, labels),
            queue=queue,
        )

    def add(self, job: LimitedJob) -> Lane:
        self._jobs_by_digest[job.digest] = job
        self._jobs_by_channel[job.channel][job] = None
        return self._join_lane(job)

    def discard(self, job: LimitedJob) -> None:
        if job.lane is not None:
            self._leave_lane(job, job.lane)
            del self._jobs_by_digest[job.digest]
            del self._jobs_by_channel[job.channel][job]
            if not self._jobs_by_channel[job.channel]:
                del self._jobs_by_channel[job.channel]

    def _join_lane(self, job: LimitedJob) -> Lane:
        key = self._build_key(() if job.is_exempt else self.limits, job.path, job.labels, job.depth, job.queue)
        job.lane = self._lanes.get(key) or self._add_lane(key, job)
        insort(job.lane.jobs, job, key=_get_rank)
        self._count_labels(key.labels, 1)
        return job.lane

    def _leave_lane(self, job: LimitedJob, lane: Lane) -> None:
        job.lane = None
        del lane.jobs[bisect_left(lane.jobs, job.rank, key=_get_rank)]
        self._count_labels(lane.key.labels, -1)
        if not lane.jobs:
            self._remove_lane(lane)

    def _count_labels(self, labels: tuple[Label, ...], change: int) -> None:
        for name, value in labels:
            counts = self._job_counts_by_label[name]
            counts[value] += change
            if not counts[value]:
                del counts[value]

    def discard_lost_jobs(self) -> None:
        """Drop the jobs of each lost channel, which the broker delivers again."""
        for jobs in list(self._jobs_by_channel.values()):
            while jobs and not (oldest := next(iter(jobs))).delivery.can_settle:
                self.discard(oldest)

    def _add_lane(self, key: LaneKey, job: LimitedJob) -> Lane:
        lane = Lane(key, created_at=job.held_at)
        self._lanes[key] = lane
        self._line_up(lane, job)
        self._lane_counts_by_queue[key.queue] += 1
        self._lane_counts_by_missing_label.update(key.missing_labels)
        if (tightest := key.tightest_concurrency) is not None:
            if tightest not in self._lane_counts_by_concurrency:
                self.total_concurrency += tightest.concurrency
            self._lane_counts_by_concurrency[tightest] += 1
        return lane

    def _line_up(self, lane: Lane, job: LimitedJob) -> None:
        def find_by_label(name: str) -> tuple[Allowance, ...]:
            limits = [limit for limit in self.limits if limit.label == name and not job.is_exempt]
            return tuple(find_allowances(limits, job.path, job.labels))

        key = lane.key
        values = dict(key.labels)
        branches = [Branch((name, values[name]), find_by_label(name)) for name in self._nested_names[:-1]]
        self.turns.add(lane, Group(key.queue, key.depth, find_by_label("")), branches, key.allowances, job.held_at)

    def _remove_lane(self, lane: Lane) -> None:
        del self._lanes[lane.key]
        self.turns.remove(lane)
        self._lane_counts_by_queue[lane.key.queue] -= 1
        self._lane_counts_by_missing_label.subtract(lane.key.missing_labels)
        if (tightest := lane.key.tightest_concurrency) is not None:
            self._lane_counts_by_concurrency[tightest] -= 1
            if not self._lane_counts_by_concurrency[tightest]:
                del self._lane_counts_by_concurrency[tightest]
                self.total_concurrency -= tightest.concurrency

    def choose_surplus(self, new_job: LimitedJob) -> LimitedJob:
        """Return the job that has to leave because `new_job` is one too many.

        That is the new job, unless its lane is short or has a job of lower priority. A short lane takes the room from
        a long one, so that every tenant has jobs in the index, in whatever order they were sent.
        """
        assert new_job.lane is not None
        if self._is_long(new_job.lane):
            last_job = new_job.lane.jobs[-1]
            return last_job if last_job.rank.negated_priority > new_job.rank.negated_priority else new_job
        for _ in range(len(self._lanes)):
            lane = next(iter(self))
            if self._is_long(lane) and max(self._compare_with_averages(lane)) >= 1:
                return lane.jobs[-1]
            self._lanes.move_to_end(lane.key)  # so that the next search need not pass it again
        return new_job
