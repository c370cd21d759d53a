"""Writes to the job history in batches.

The store keeps one *history* of job records for each pair of a called service and a caller. The caller writes an
`Accept` before it responds with 202. The instance that runs the job writes an `Acquire` to start it, and `Report`s of its
state.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Iterable, Mapping
from itertools import batched

from meshq.core.jobs.record import (
    JobRecord,
    JobState,
)
from meshq.core.jobs.updates import Accept, Acquire, Check, JobReply, JobUpdate, Report
from meshq.core.names import get_topic_service
from meshq.core.protocol.message import Request
from meshq.interfaces import JobStore, StoreUnavailableError
from meshq.messaging.jobs.bulk import MAX_UPDATES_PER_WRITE
from meshq.messaging.jobs.record_commands import build_acceptance
from meshq.runtime.batcher import BatchedOperation
from meshq.runtime.flush_loop import FlushLoop
from meshq.runtime.tasks import BackgroundTasks

logger = logging.getLogger(__name__)

MAX_UNWRITTEN_UPDATES = 100_000
"""The number of updates that wait in memory, in about 45 MB. Further ones are lost, which the history records as a gap."""
FLUSH_INTERVAL_SECONDS = 0.1
"""The minimum time between two writes. A job that starts and finishes within it needs only one update."""

_History = tuple[str, str]
"""Identifies a history: the called service and the caller."""


class JobWriter:
    """Writes job updates to the store in batches.

    Of the updates that are queued for the background, only each job's latest is written. During a store outage, they wait
    in memory.
    """

    def __init__(self, store: JobStore) -> None:
        self._store = store
        self._unwritten: defaultdict[_History, dict[str, Accept | Report]] = defaultdict(dict)
        """The queued updates of each history, by job ID."""
        self._lost_until_ms: dict[_History, int] = {}
        """For each history, the latest creation or due time of a job whose update was dropped, until the gap is stored."""
        self._flush_loop = FlushLoop("write the job history", self._unwritten, self._flush, FLUSH_INTERVAL_SECONDS)
        self._tasks = BackgroundTasks()
        self._acceptances = BatchedOperation(self._write_acceptances, MAX_UPDATES_PER_WRITE, self._tasks)

    async def close(self) -> None:
        """Write the remaining updates, unless the store is unavailable."""
        await self._tasks.join()
        await self._flush_loop.close()

    def put(self, service: str, caller: str, job_id: str, update: Accept | Report) -> None:
        """Queue an update, replacing an unwritten one for the same job unless that is a success."""
        history = service, caller
        updates = self._unwritten[history]
        earlier = updates.get(job_id)
        if isinstance(earlier, Report) and earlier.state == JobState.SUCCEEDED:
            return
        if job_id in updates or sum(map(len, self._unwritten.values())) < MAX_UNWRITTEN_UPDATES:
            updates[job_id] = update
        else:
            self._lost_until_ms[history] = max(self._lost_until_ms.get(history, 0), update.created_ms, update.due_ms)
        self._flush_loop.wake()

    async def record_accepted(
        self, request: Request, topic: str, key: str = "", schedule: str = ""
    ) -> JobRecord | None:
        """Write the caller's record of a job that the broker or the spool has accepted.

        Nothing else knows of a waiting job, so its record must not depend on this process once the client has its
        response. During a store outage, the record is queued instead, because the job is accepted anyway. `key` and
        `schedule` are as in `Accept`.

        Returns:
            The record if the job is cancelled or being cancelled, and otherwise None.
        """
        service = get_topic_service(topic)
        acceptance = build_acceptance(request, topic, key, schedule)
        try:
            replies = await self._acceptances.submit((service, request.caller), (request.id, acceptance))
        except Exception:  # noqa: BLE001 - no error may fail an accepted job; the flush reports an unexpected one
            self.put(service, request.caller, request.id, acceptance)
            return None
        except asyncio.CancelledError:
            self.put(service, request.caller, request.id, acceptance)
            raise
        return replies[request.id].record if request.id in replies else None

    async def _write_acceptances(self, history: _History, acceptances: list[tuple[str, Accept]]) -> dict[str, JobReply]:
        service, caller = history
        return await self._store.update_jobs(service, caller, dict(acceptances))

    def get(self, service: str, caller: str, job_id: str) -> JobUpdate | None:
        """Return a job's unwritten update, if it has one."""
        return self._unwritten.get((service, caller), {}).get(job_id)

    async def wait_until_written(self) -> None:
        await self._flush_loop.wait_until_empty()

    async def write_now(self, service: str, caller: str, updates: Mapping[str, JobUpdate]) -> dict[str, JobReply]:
        """Write at most `MAX_UPDATES_PER_WRITE` updates ahead of other jobs, and return the result of `JobStore.update_jobs`.

        Raises:
            StoreUnavailableError: The updates are not retried.
        """
        # A job's queued update is older than these commands, so it must reach the store first.
        job_ids = [job_id for job_id, update in updates.items() if isinstance(update, Check | Acquire | Report)]
        await self.write_queued(service, caller, job_ids)
        return await self._store.update_jobs(service, caller, updates)

    async def write_queued(self, service: str, caller: str, job_ids: Iterable[str]) -> None:
        """Write the queued updates of these jobs now. Raises `StoreUnavailableError`."""
        unwritten = self._unwritten.get((service, caller), {})
        if queued_ids := [job_id for job_id in job_ids if job_id in unwritten]:
            await self._write((service, caller), queued_ids)

    async def write_history(self, service: str, caller: str) -> None:
        """Write all queued updates of one history now. Raises `StoreUnavailableError`."""
        job_ids = list(self._unwritten.get((service, caller), ()))
        for batch in batched(job_ids, MAX_UPDATES_PER_WRITE, strict=False):
            await self.write_queued(service, caller, batch)

    async def _flush(self) -> bool:
        """Write the updates that are waiting now. Return False if any history could not be written."""
        successes = [await self._flush_history(history) for history in list(self._unwritten)]
        return all(successes)

    async def _flush_history(self, history: _History) -> bool:
        try:
            await self.write_history(*history)
        except StoreUnavailableError as error:
            logger.debug("failed to write the job history: %s", error)
            return False
        if not self._unwritten[history]:
            del self._unwritten[history]
        return True

    async def _write(self, history: _History, job_ids: list[str]) -> None:
        updates = self._unwritten[history]
        lost_until_ms = self._lost_until_ms.get(history, 0)
        batch = {job_id: updates[job_id] for job_id in job_ids if job_id in updates}
        service, caller = history
        await self._store.update_jobs(service, caller, batch, lost_until_ms)
        # Only what was written is removed: `put` may have stored newer values during the write.
        if self._lost_until_ms.get(history) == lost_until_ms:
            del self._lost_until_ms[history]
        for job_id, update in batch.items():
            if updates.get(job_id) is update:
                del updates[job_id]
