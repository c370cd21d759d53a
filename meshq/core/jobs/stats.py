"""Counts and time histograms of jobs, grouped by path pattern.

A pattern is a path in which `*` stands for a variable segment, such as an ID. Most apps declare no routes to the mesh,
so patterns are inferred from the paths. A job that matches several counts for the one whose first `*` comes latest.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NamedTuple

from msgspec import Struct

from meshq.core.jobs.paths import MAX_PATH_LENGTH, MAX_SEGMENTS, WILDCARD, matches_pattern, split_segments
from meshq.core.jobs.record import HistoryGaps, JobRecord, JobState
from meshq.core.jobs.timeline import AttemptOutcome, has_omitted_attempts, list_attempts
from meshq.core.registry.request_stats import Histogram, find_bucket

MAX_TRACKED_PATTERNS = 250
MAX_BUSY_PATTERNS = 30
"""The number of patterns with several jobs that are never merged for display."""
MAX_OTHER_PATTERNS = 20
"""It must be at least `MAX_SEGMENTS` + 2, because paths of different depths cannot be merged."""

_FILE_TYPES = (
    "csv|docx?|flac|gif|gz|html?|jpe?g|json|m4a|md|mkv|mov|mp[34]|ogg|pdf|png|svg|tiff?|txt|wav|web[mp]|xlsx?|xml|zip"
)
_VARIABLE_SEGMENT = re.compile(
    rf"""
    \d+
    | (?:\D*\d){{4}}.*             # a UUID, a hash, a date or an order number, but not `v2` or `sha256`
    | (?=\D*\d)[0-9a-f]{{8,}}
    | .+\.(?:{_FILE_TYPES})
    """,
    re.ASCII | re.IGNORECASE | re.VERBOSE,
)

Pattern = tuple[str, ...]
"""The segments of a pattern. It is empty if the path is unknown."""


class JobSample(Struct, frozen=True, eq=False, gc=False):
    """What the statistics need of a job. Similar jobs usually share one object, so that they are quick to count."""

    state: JobState
    is_child: bool
    major: int
    pattern: Pattern
    wait_bucket: int | None
    duration_bucket: int | None


class SampledJobs(NamedTuple):
    """One page of `JobStore.sample_jobs`, from one of a service's histories."""

    service: str
    samples: Counter[JobSample]
    gaps: HistoryGaps
    unread_ms: int = 0
    """The creation time up to which the history's jobs were left out, because there are too many; or 0."""


_share_sample = lru_cache(maxsize=50_000)(JobSample)


def sample_job(record: JobRecord) -> JobSample:
    wait_bucket = duration_bucket = None
    if attempts := list_attempts(record, now_ms=record.started_ms):  # the length of a running attempt is not needed
        first, last = attempts[0], attempts[-1]
        if first.number == 1 and not has_omitted_attempts(record):
            wait_bucket = find_bucket((first.started_ms - first.ready_ms) / 1000)
        # A job can also fail between two attempts, for example at its deadline.
        if record.is_finished and last.number and last.outcome in (AttemptOutcome.SUCCEEDED, AttemptOutcome.FAILED):
            duration_bucket = find_bucket((last.ended_ms - last.started_ms) / 1000)
    pattern = to_pattern(record.path[:MAX_PATH_LENGTH])
    return _share_sample(record.state, bool(record.parent), record.major, pattern, wait_bucket, duration_bucket)


@dataclass(slots=True)
class JobStats:
    """The statistics of some jobs. Each job counts once, however many attempts it has had."""

    states: Counter[JobState] = field(default_factory=Counter)
    wait: Histogram = field(default_factory=dict)
    duration: Histogram = field(default_factory=dict)

    def add(self, sample: JobSample, count: int) -> None:
        self.states[sample.state] += count
        if sample.wait_bucket is not None:
            self.wait[sample.wait_bucket] = self.wait.get(sample.wait_bucket, 0) + count
        if sample.duration_bucket is not None:
            self.duration[sample.duration_bucket] = self.duration.get(sample.duration_bucket, 0) + count

    def merge(self, other: JobStats) -> None:
        self.states.update(other.states)
        for histogram, other_histogram in ((self.wait, other.wait), (self.duration, other.duration)):
            for bucket, count in other_histogram.items():
                histogram[bucket] = histogram.get(bucket, 0) + count


class PatternStats(NamedTuple):
    """The statistics of the jobs that match `pattern`, but none of `excluded_patterns`."""

    pattern: str
    excluded_patterns: list[str]
    stats: JobStats


class StatsByPattern:
    """One service's job statistics, in bounded memory however many paths its jobs have."""

    def __init__(self) -> None:
        self._stats: defaultdict[Pattern, JobStats] = defaultdict(JobStats)
        self._variable_after: set[Pattern] = set()
        """The prefixes whose next segment has had too many values."""

    def add(self, samples: Iterable[tuple[JobSample, int]]) -> None:
        """Add samples, each with its number of jobs."""
        for sample, count in samples:
            stats = self._stats.get(sample.pattern) or self._stats[self._generalize(sample.pattern)]
            stats.add(sample, count)
            if len(self._stats) > MAX_TRACKED_PATTERNS:
                self._shrink_to(MAX_TRACKED_PATTERNS)

    def list_busiest_first(self) -> list[PatternStats]:
        """Return the statistics of each pattern. Rare patterns are merged if there are many."""
        patterns = sorted(self._choose_patterns(), key=_get_precedence)
        rows: defaultdict[Pattern, JobStats] = defaultdict(JobStats)
        for tracked, stats in self._stats.items():
            rows[next(pattern for pattern in patterns if matches_pattern(tracked, pattern))].merge(stats)
        return [
            PatternStats(_format(pattern), [_format(row) for row in rows if _takes_jobs_from(row, pattern)], stats)
            for pattern, stats in _sort(rows)
        ]

    def _choose_patterns(self) -> set[Pattern]:
        busiest = _sort(self._stats)[:MAX_BUSY_PATTERNS]
        kept = {pattern for pattern, stats in busiest if stats.states.total() > 1}
        others = StatsByPattern()
        others._variable_after |= self._variable_after
        others._merge({pattern: stats for pattern, stats in self._stats.items() if pattern not in kept})
        others._shrink_to(MAX_OTHER_PATTERNS)
        return kept | others._stats.keys()

    def _shrink_to(self, max_patterns: int) -> None:
        """Make the segment with the most values variable, until few enough patterns remain."""
        while len(self._stats) > max_patterns:
            values_by_prefix: defaultdict[Pattern, set[str]] = defaultdict(set)
            for pattern in self._stats:
                for depth, segment in enumerate(pattern):
                    values_by_prefix[pattern[:depth]].add(segment)
            widest_prefix, _ = max(values_by_prefix.items(), key=lambda item: len(item[1]))
            self._variable_after.add(widest_prefix)
            previous_stats = self._stats
            self._stats = defaultdict(JobStats)
            self._merge(previous_stats)

    def _merge(self, stats_by_pattern: dict[Pattern, JobStats]) -> None:
        for pattern, stats in stats_by_pattern.items():
            self._stats[self._generalize(pattern)].merge(stats)

    def _generalize(self, pattern: Pattern) -> Pattern:
        general: Pattern = ()
        for segment in pattern:
            general += (WILDCARD if general in self._variable_after else segment,)
        return general


def to_pattern(path: str) -> Pattern:
    segments = split_segments(path)
    pattern = tuple(
        WILDCARD if _VARIABLE_SEGMENT.fullmatch(segment) else segment for segment in segments[:MAX_SEGMENTS]
    )
    return (*pattern, WILDCARD) if len(segments) > MAX_SEGMENTS else pattern


def _format(pattern: Pattern) -> str:
    return "".join(f"/{segment}" for segment in pattern)


def _get_precedence(pattern: Pattern) -> tuple[list[bool], Pattern]:
    return [segment == WILDCARD for segment in pattern], pattern


def _takes_jobs_from(pattern: Pattern, other: Pattern) -> bool:
    """Return whether a path can match both patterns, and then counts for `pattern`."""
    if len(pattern) != len(other) or _get_precedence(pattern) >= _get_precedence(other):
        return False
    common = [second if first == WILDCARD else first for first, second in zip(pattern, other, strict=True)]
    return matches_pattern(common, other)


def _sort(stats_by_pattern: dict[Pattern, JobStats]) -> list[tuple[Pattern, JobStats]]:
    return sorted(stats_by_pattern.items(), key=lambda item: (-item[1].states.total(), item[0]))
