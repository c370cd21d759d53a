"""Recognises the jobs of an *earlier run*: those that an ancestor had sent before it was replayed afresh.

The replay sends its children again as new jobs, so nothing reads the results of the earlier ones.
"""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from math import inf

from meshq.core.jobs.record import ListedJob
from meshq.interfaces import JobStore, StoreDataError

MAX_ANCESTORS = 16
"""How many ancestors of a job are read. A caller can name any job as the parent, so parents can form a cycle."""


def find_earlier_descendants(root: ListedJob, descendants: Iterable[ListedJob]) -> set[str]:
    """Return the IDs of the descendants that belong to an earlier run. Each must come after its parent."""
    run_starts: dict[str, float] = {root.id: root.record.fresh_replay_ms}
    for job in descendants:
        is_earlier = _is_earlier(job, run_starts.get(job.record.parent))
        run_starts[job.id] = inf if is_earlier else job.record.fresh_replay_ms
    return {job_id for job_id, start_ms in run_starts.items() if start_ms == inf}


async def read_earlier_ids(store: JobStore, jobs: Sequence[ListedJob]) -> set[str]:
    """Return the IDs of the jobs that belong to an earlier run. Raises `StoreUnavailableError`."""
    parents = list({(job.caller, job.record.parent) for job in jobs if job.record.parent})
    starts = await asyncio.gather(*(_read_run_start(store, *parent, MAX_ANCESTORS) for parent in parents))
    run_starts = dict(zip(parents, starts, strict=True))
    return {job.id for job in jobs if _is_earlier(job, run_starts.get((job.caller, job.record.parent)))}


async def _read_run_start(store: JobStore, service: str, job_id: str, max_reads: int) -> float | None:
    """Return when the job's present run began: infinity if it belongs to an earlier run itself, None if it is unknown."""
    job = None
    if job_id and max_reads:
        with suppress(StoreDataError):
            job = await store.find_received_job(service, job_id)
    if job is None:
        return None
    is_earlier = _is_earlier(job, await _read_run_start(store, job.caller, job.record.parent, max_reads - 1))
    return inf if is_earlier else job.record.fresh_replay_ms


def _is_earlier(job: ListedJob, parent_run_ms: float | None) -> bool:
    return parent_run_ms is not None and not job.record.is_of_run(parent_run_ms)
