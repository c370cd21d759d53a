"""Computes the statistics of the jobs that were created in a period, for `meshq stat` and the dashboard."""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any

from meshq.control.overview.stats import percentiles_as_json
from meshq.core.delivery.retention import RetentionLimits
from meshq.core.diagnostics.findings import abbreviate_list
from meshq.core.jobs.record import UNFINISHED_STATES, JobQuery, JobState
from meshq.core.jobs.stats import JobStats, SampledJobs, StatsByPattern
from meshq.core.names import format_service, service_as_fields
from meshq.core.parsing.units import format_duration_ms
from meshq.core.registry.views import format_unix_ms
from meshq.interfaces import JobStore

MAX_SCANNED_JOBS = 100_000

_RETENTION_MS = round(RetentionLimits().finished_job_ttl * 1000)
_UNITS_MS = (86_400_000, 3_600_000, 60_000)
_EVICTED = "older finished jobs were evicted to make room"
_MISSED = "Redis was unavailable, or had no room for the records of waiting jobs"
_NOT_READ = "there are too many older jobs to read"


async def compute_job_stats(
    store: JobStore, query: JobQuery, *, major: int | None, now_ms: int, data_age_ms: int
) -> dict[str, Any]:
    """Return the JSON of `GET /v1/job-stats`.

    Args:
        store: Holds the job history.
        query: Selects the jobs by `service`, `namespace` and `since_ms`.
        major: Selects the jobs of one major version, unless it is None.
        now_ms: The current mesh time.
        data_age_ms: The time since Redis started empty or last lost data.

    Raises:
        StoreUnavailableError: Redis is unavailable.
    """
    stats_by_service: defaultdict[str, StatsByPattern] = defaultdict(StatsByPattern)
    coverage = _Coverage(query.since_ms, now_ms, data_age_ms)
    async for page in store.sample_jobs(query, now_ms, MAX_SCANNED_JOBS):
        coverage.add(page)
        stats_by_service[page.service].add(item for item in page.samples.items() if major in (None, item[0].major))
    return {
        "since": format_unix_ms(query.since_ms),
        "completeSince": format_unix_ms(coverage.complete_since_ms),
        "incomplete": list(coverage.describe()),
        "paths": [
            {**service_as_fields(service), "path": pattern or None, "exclude": excluded, **_stats_as_json(stats)}
            for service in sorted(stats_by_service)
            for pattern, excluded, stats in stats_by_service[service].list_busiest_first()
        ],
    }


def _stats_as_json(stats: JobStats) -> dict[str, Any]:
    succeeded = stats.states[JobState.SUCCEEDED]
    failed = stats.states[JobState.FAILED]
    return {
        "jobs": stats.states.total(),
        "pending": sum(stats.states[state] for state in UNFINISHED_STATES),
        "succeeded": succeeded,
        "failed": failed,
        "cancelled": stats.states[JobState.CANCELLED],
        # Rounded down, so that 1 means that none failed.
        "successRate": succeeded * 10_000 // (succeeded + failed) / 10_000 if succeeded or failed else None,
        "waitSeconds": percentiles_as_json(stats.wait),
        "durationSeconds": percentiles_as_json(stats.duration),
    }


class _Coverage:
    """The reasons why some jobs of the period from `since_ms` to `now_ms` may not have been counted."""

    def __init__(self, since_ms: int, now_ms: int, data_age_ms: int) -> None:
        self._since_ms = since_ms
        self._now_ms = now_ms
        self._history_start_ms = now_ms - min(data_age_ms, _RETENTION_MS)
        self._gap_ends: defaultdict[str, dict[str, int]] = defaultdict(dict)
        """By reason and service, the creation time up to which jobs are missing."""

    def add(self, page: SampledJobs) -> None:
        ends_by_reason = {_EVICTED: page.gaps.evicted_ms, _MISSED: page.gaps.missed_ms, _NOT_READ: page.unread_ms}
        for reason, end_ms in ends_by_reason.items():
            if end_ms and end_ms >= self._since_ms:
                ends = self._gap_ends[reason]
                ends[page.service] = min(max(end_ms, ends.get(page.service, 0)), self._now_ms)

    @property
    def complete_since_ms(self) -> int:
        gap_ends = (max(ends.values()) for ends in self._gap_ends.values())
        return max(self._since_ms, self._history_start_ms, *gap_ends)

    def describe(self) -> Iterator[str]:
        """Yield one sentence for each reason."""
        if self._history_start_ms > self._since_ms:
            age_ms = self._now_ms - self._history_start_ms
            reason = "finished jobs expire" if age_ms == _RETENTION_MS else "the mesh started then, or Redis lost data"
            yield f"The job history covers only the last {_format_age(age_ms)}: {reason}."
        for reason, ends in self._gap_ends.items():
            yield f"{self._describe_gap(ends)}: {reason}."

    def _describe_gap(self, end_by_service: Mapping[str, int]) -> str:
        subject = f"The statistics of {abbreviate_list(map(format_service, sorted(end_by_service)))}"
        age_ms = self._now_ms - max(end_by_service.values())
        if age_ms < 1000:
            return f"{subject} are incomplete"
        return f"{subject} are complete only for the last {_format_age(age_ms)}"


def _format_age(age_ms: int) -> str:
    """Round down to the largest unit that fits at least twice: `90s`, `36h`, `7d`."""
    unit_ms = next((unit_ms for unit_ms in _UNITS_MS if age_ms >= 2 * unit_ms), 1000)
    return format_duration_ms(age_ms - age_ms % unit_ms)
