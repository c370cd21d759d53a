"""Cancels the records of the jobs whose messages a purge removes."""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable

from meshq.core.jobs.paths import get_job_path
from meshq.core.jobs.record import (
    CANCELLED_BY_PURGE,
    JobState,
)
from meshq.core.jobs.updates import JobUpdate, Report
from meshq.core.names import SERVICE_ID_PATTERN
from meshq.core.protocol.message import Request
from meshq.interfaces import JobStore
from meshq.messaging.jobs.bulk import batch_updates


async def record_purged(store: JobStore, callee: str, calls: Iterable[Request]) -> None:
    """Mark jobs as cancelled because their messages are being removed from the queue.

    Callbacks are not invoked. If Redis is short of memory, a job without a record gets none.

    Args:
        store: The store.
        callee: The called service.
        calls: The calls, at most a few thousand. Events and mirrored calls are not jobs, and are skipped.

    Raises:
        StoreUnavailableError: The store is unavailable. Repeating the call is safe.
    """
    # Only the submission that is running can cancel a running job, so each message of a job needs its own write.
    message_counts = Counter[str]()
    updates: defaultdict[tuple[str, int], dict[str, JobUpdate]] = defaultdict(dict)
    for request in calls:
        if request.is_job and re.fullmatch(SERVICE_ID_PATTERN, request.caller):
            message_counts[request.id] += 1
            updates[request.caller, message_counts[request.id]][request.id] = Report(
                state=JobState.CANCELLED,
                ended_by=CANCELLED_BY_PURGE,
                overrides_lease=True,
                created_ms=request.durable_options.accepted_ms,
                submission=request.durable_options.submission,
                replays=request.replays,
                path=get_job_path(request.target),
                result_ttl_ms=request.durable_options.result_ttl_ms,
            )
    for (caller, _), caller_updates in updates.items():
        for batch in batch_updates(caller_updates):
            await store.update_jobs(callee, caller, batch)
