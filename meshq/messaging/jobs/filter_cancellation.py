"""Cancels the jobs that match a filter, with their descendants (docs/internals/job-record.md#cancellation-by-filter).

An operator confirms a preview, so that cancellation covers the matching jobs that were unfinished at its cutoff time. A
service's cancellation covers all matching jobs that it has sent, including those that appear meanwhile.
"""

from collections import Counter
from collections.abc import AsyncIterator, Callable
from typing import Any

from meshq.core.jobs.ids import SHORT_ID_LENGTH
from meshq.core.jobs.record import (
    FINISHED_STATES,
    UNFINISHED_STATES,
    JobQuery,
    JobRecord,
    JobState,
    ListedJob,
    describe_gaps,
    format_cursor_time,
)
from meshq.core.names import format_service, get_namespace
from meshq.core.parsing.units import pluralize
from meshq.interfaces import Clock, JobStore
from meshq.messaging.jobs.descendants import find_descendants
from meshq.messaging.jobs.tree_cancellation import TreeCancellation, get_ref

MAX_ROUNDS = 10
"""How often a service's cancellation looks for new matches."""
STILL_SENDING_NOTICE = "The matching jobs' descendants keep sending further jobs: stop their service, and cancel those."
MISSED_JOBS_ADVICE = (
    "The jobs that the cancellation misses will still run. `meshq queues purge SERVICE` removes all of a service's "
    "waiting jobs, including those without a record."
)


class FilterCancellation:
    """One cancellation by filter, or its preview. Every method may raise `StoreUnavailableError`.

    Args:
        store: The store.
        clock: The source of mesh time.
        query: The filters. `before` is empty, or the cutoff time from a preview.
        service: The service that cancels its own jobs, or "" for an operator.
    """

    def __init__(self, store: JobStore, clock: Clock, query: JobQuery, service: str = "") -> None:
        self._clock = clock
        self._service = service
        self._query = query._replace(states=query.states or UNFINISHED_STATES)
        self._cutoff_ms = int(query.before) if query.before else clock.mesh_ms()
        self._before_ms = self._cutoff_ms
        """The cutoff time, or later if the scan has counted a newer job. Only older jobs are covered because they match."""
        # A service cannot select descendants by their own labels, as an operator can.
        self._finished_since_ms = 0 if service and not query.states else self._cutoff_ms
        self._counts = Counter[JobState]()
        self._namespaces: set[str] = set()
        self._parents: list[ListedJob] = []
        """The covered matches that have children."""
        self._counted_child_ids: set[str] = set()
        self._tree = TreeCancellation(store, clock, service, self._cutoff_ms)

    @property
    def job_count(self) -> int:
        """The number of unfinished matches so far, without those that were already being cancelled."""
        return self._counts.total()

    async def preview(self) -> dict[str, Any]:
        """Return the JSON of the matches' counts, and change nothing."""
        async for _ in self._count_matches():
            pass
        descendants = await self._count_descendants(lambda record: not (record.is_finished or record.is_cancelled))
        return self._describe(notices=[], dry_run=True) | descendants

    async def run(self) -> dict[str, Any]:
        """Cancel the covered jobs, and return the JSON of the matches' counts and of what remains."""
        started_ms = self._clock.mesh_ms()
        await self._cancel_matches()
        if self._service:
            await self._cancel_new_matches()
            await self._read_data_loss()
        await self._add_finished_matches()
        await self._tree.finish()
        notices = [] if self._tree.is_settled else [STILL_SENDING_NOTICE]
        if other_count := await self._count_other_matches():
            notices.append(
                f"Did not cancel {pluralize(other_count, 'other matching job')}. Such a job was created or began to match "
                "after the jobs were selected: stop its sender, and repeat the cancellation."
            )
        # They are counted afterwards, because the parents' sidecars may have cancelled them first.
        descendants = await self._count_descendants(
            lambda record: record.is_cancelled and not 0 < record.finished_ms < started_ms
        )
        return self._describe(notices, dry_run=False) | descendants

    async def _count_descendants(self, is_affected: Callable[[JobRecord], bool]) -> dict[str, int]:
        """Return the JSON field that counts the descendants that are no matches. Only an operator can read them all."""
        if self._service:
            return {}
        roots = {job.record.root or job.id for job in self._parents}
        candidates: list[ListedJob] = []
        if roots:
            async for page in self._tree.scan(JobQuery(is_child=True)):
                candidates += [job for job in page.jobs if job.record.root in roots]
        others = (
            job for _, job in find_descendants(self._parents, candidates) if job.id not in self._counted_child_ids
        )
        return {"descendants": sum(is_affected(job.record) for job in others)}

    async def _count_matches(self) -> AsyncIterator[list[ListedJob]]:
        """Yield and then count the matching jobs that nobody has cancelled yet, in pages."""
        now_ms = self._clock.mesh_ms()
        async for page in self._tree.scan(self._query):
            unfinished = [job for job in page.jobs if not job.record.is_finished]
            self._tree.cover(job for job in unfinished if job.record.cancelled_by)
            jobs = [job for job in unfinished if not job.record.cancelled_by]
            yield jobs
            self._counts.update(job.record.get_state(now_ms) for job in jobs)
            self._parents += [job for job in unfinished if job.record.has_children]
            self._counted_child_ids.update(job.id for job in jobs if job.record.parent)
            self._namespaces.update(get_namespace(job.service) for job in jobs)
            self._before_ms = max([self._before_ms, *(job.record.created_ms + 1 for job in unfinished)])
            self._tree.add_gaps(page.gaps.missed_ms, has_unreadable=page.gaps.has_unreadable)

    async def _cancel_matches(self) -> None:
        async for jobs in self._count_matches():
            await self._tree.cancel(jobs)

    async def _cancel_new_matches(self) -> None:
        """Cancel the matching jobs that the running ones send before they stop, even if those are not their children."""
        for _ in range(MAX_ROUNDS):
            await self._tree.wait_until_stopped()
            job_count = self.job_count
            await self._cancel_matches()
            if self.job_count == job_count:
                return

    async def _read_data_loss(self) -> None:
        """Read the gap that a loss of Redis's data opens in each service's own history. The callee's is inaccessible."""
        async for page in self._tree.scan(JobQuery(service=self._service, before=format_cursor_time(0))):
            self._tree.add_gaps(page.gaps.missed_ms, has_unreadable=False)

    async def _add_finished_matches(self) -> None:
        """Cover the matching jobs that have finished before the scan could reach them."""
        if JobState.RUNNING not in self._query.states:  # such a job had ceased to match when it started
            return
        before = "" if self._service else format_cursor_time(self._before_ms)
        async for page in self._tree.scan(self._query._replace(states=FINISHED_STATES, before=before)):
            jobs = [job for job in page.jobs if job.record.finished_ms >= self._finished_since_ms]
            self._tree.cover(jobs)
            self._parents += [job for job in jobs if job.record.has_children]
            self._tree.add_gaps(missed_ms=0, has_unreadable=page.gaps.has_unreadable and bool(self._service))

    async def _count_other_matches(self) -> int:
        count = 0
        async for page in self._tree.scan(self._query._replace(before="")):
            count += sum(not job.record.is_finished and get_ref(job) not in self._tree.unfinished for job in page.jobs)
        return count

    def _describe(self, notices: list[str], *, dry_run: bool) -> dict[str, Any]:
        if unfinished := self._tree.unfinished:
            notices.append(
                f"The cancellation of {pluralize(len(unfinished), 'job')} has not taken effect. Such a job will not "
                "start again, but may still be running, or waiting for room for its result: see "
                f"`meshq jobs show {min(unfinished).id[:SHORT_ID_LENGTH]}`."
            )
        if services := self._tree.unconfirmed_services:
            notices.append(
                f"Some descendants of the jobs of {', '.join(sorted(map(format_service, services)))} may be unfinished, "
                "because their cancellation was not confirmed: repeat it, or ask an operator to run `meshq jobs cancel`."
            )
        if gap_notices := describe_gaps(self._tree.gaps):
            notices += [*gap_notices, MISSED_JOBS_ADVICE]
        return {
            "dryRun": dry_run,
            "jobs": self.job_count,
            "states": {state.value: self._counts[state] for state in JobState if self._counts[state]},
            "namespaces": sorted(self._namespaces - {""}),
            "before": format_cursor_time(self._before_ms),
            "incomplete": notices,
        }
