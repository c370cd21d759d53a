"""Cancels the children of cancelled jobs, even if no instance is running the parent.

The Redis ACL does not show a job's children to the caller that cancels it. The caller therefore leaves a notification
for the parent's service. That service's active sidecars take these notifications, and so does the control plane, because
the service may have no instance. A notification can also name a delegation, which extends to the children of finished
jobs, and which the service confirms.
"""

import asyncio
import re
from collections import Counter
from contextlib import suppress

from meshq.core.jobs.delegations import DELEGATION_NAME
from meshq.core.jobs.ids import is_job_between
from meshq.core.jobs.record import CANCELLED_BY_CALLER, UNFINISHED_STATES, JobQuery
from meshq.core.names import SERVICE_ID_PATTERN
from meshq.interfaces import Clock, JobStore, StoreUnavailableError
from meshq.messaging.jobs.bulk import iter_job_pages
from meshq.messaging.jobs.cancellation import cancel_jobs, cancel_unreadable_children
from meshq.messaging.jobs.delegations import ReceivedDelegations

MAX_PARENTS_PER_SCAN = 1000
MAX_READS = 3
"""How often a parent's record is tried. Any service can name a record that it has made unreadable."""


class CancelledParents:
    """The cancelled jobs of one service that may still have unfinished children."""

    def __init__(self, store: JobStore, clock: Clock, service: str) -> None:
        self._store = store
        self._clock = clock
        self._service = service
        self._read_counts = Counter[tuple[str, str]]()
        """The failed reads of the records that notifications have named, by caller and job ID."""
        self._parent_ids: set[str] = set()
        """The parents that are known to be cancelled, until their children are too."""
        self._delegations = ReceivedDelegations(store, clock, service)

    async def cancel_children(self) -> None:
        """Take the new notifications, and cancel the children. If the store is unavailable, the next call continues."""
        with suppress(StoreUnavailableError):
            parents = await self._store.pop_cancelled_parents(self._service, MAX_PARENTS_PER_SCAN)
            self._delegations.add(parent for parent in parents if DELEGATION_NAME.fullmatch(parent[1]))
            await asyncio.gather(
                *(self._add_if_cancelled(caller, job_id) for caller, job_id in {*parents, *self._read_counts})
            )
            if self._parent_ids:
                await self._cancel_unfinished_children()
        await self._delegations.advance()

    async def _add_if_cancelled(self, caller: str, job_id: str) -> None:
        # A caller can write a record with the ID of another caller's job.
        if not re.fullmatch(SERVICE_ID_PATTERN, caller) or not is_job_between(job_id, caller, self._service):
            return
        read_count = self._read_counts.pop((caller, job_id), 0) + 1
        try:
            record = await self._store.get_job(self._service, caller, job_id)
        except StoreUnavailableError:
            if read_count < MAX_READS:
                self._read_counts[caller, job_id] = read_count
            return
        if record is not None and record.is_cancelled:
            self._parent_ids.add(job_id)

    async def _cancel_unfinished_children(self) -> None:
        parent_ids = self._parent_ids
        query = JobQuery(states=UNFINISHED_STATES, caller=self._service, is_child=True)
        if len(parent_ids) == 1:  # the store can filter by one parent; several share a scan instead
            query = query._replace(parent=next(iter(parent_ids)))
        now_ms = self._clock.mesh_ms()
        has_unreadable = False
        async for page in iter_job_pages(self._store, query, now_ms):
            has_unreadable |= page.gaps.has_unreadable
            children = [job for job in page.jobs if job.record.parent in parent_ids and not job.record.cancelled_by]
            await cancel_jobs(self._store, children, CANCELLED_BY_CALLER)
        if has_unreadable:
            await cancel_unreadable_children(self._store, self._service, parent_ids, CANCELLED_BY_CALLER, now_ms)
        parent_ids.clear()
