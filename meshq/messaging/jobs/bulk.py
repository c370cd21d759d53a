"""Lists and updates more jobs than fit into one call of the store."""

from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Mapping
from itertools import batched
from typing import NamedTuple

from meshq.core.jobs.record import (
    MAX_JOBS_PER_PAGE,
    JobListing,
    JobQuery,
    ListedJob,
)
from meshq.core.jobs.updates import Cancel, JobReply, JobUpdate
from meshq.interfaces import JobStore

MAX_UPDATES_PER_WRITE = 500


async def iter_job_pages(store: JobStore, query: JobQuery, now_ms: int) -> AsyncIterator[JobListing]:
    """Yield all matching jobs in pages, newest first, whatever `query.limit` is. Raises `StoreUnavailableError`."""
    query = query._replace(limit=MAX_JOBS_PER_PAGE)
    while True:
        page = await store.list_jobs(query, now_ms)
        yield page
        if len(page.jobs) < query.limit:
            return
        query = query._replace(before=page.jobs[-1].cursor)


def batch_updates(updates: Mapping[str, JobUpdate]) -> Iterable[Mapping[str, JobUpdate]]:
    return map(dict, batched(updates.items(), MAX_UPDATES_PER_WRITE, strict=False))


class JobRef(NamedTuple):
    """Identifies a job whose record has not been read."""

    id: str
    service: str
    caller: str


async def update_jobs(store: JobStore, jobs: Iterable[ListedJob | JobRef], update: JobUpdate) -> dict[str, JobReply]:
    """Apply one command to jobs of any history, in batches, and return the replies by job ID. Raises `StoreUnavailableError`."""
    updates: defaultdict[tuple[str, str], dict[str, JobUpdate]] = defaultdict(dict)
    for job in jobs:
        if isinstance(job, ListedJob) and isinstance(update, Cancel):
            update = Cancel(cancelled_by=update.cancelled_by, created_ms=job.record.created_ms)
        updates[job.service, job.caller][job.id] = update
    replies: dict[str, JobReply] = {}
    for (service, caller), history_updates in updates.items():
        for batch in batch_updates(history_updates):
            replies |= await store.update_jobs(service, caller, batch)
    return replies
