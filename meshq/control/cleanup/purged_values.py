"""What a purge does about the values and the leftover timers of jobs (`meshq.core.jobs.values`).

Both functions raise `StoreUnavailableError`.
"""

from meshq.core.jobs.record import JobState
from meshq.core.jobs.values import Finish, ValuesStatus, Verify, get_run
from meshq.core.protocol.message import Request
from meshq.interfaces import JobDataStore, JobStore


async def is_leftover(
    job_store: JobStore, job_data: JobDataStore, service: str, request: Request, now_ms: int, *, is_redelivered: bool
) -> bool:
    """Return whether a job has gone on without this message, as a woken job does without its timer."""
    if not request.is_job or request.durable_options.values is None:
        return False
    if await _verify(job_data, service, request) is ValuesStatus.STALE:
        return True
    if is_redelivered:  # it may be the only message of a job whose holder has just been lost
        return False
    record = await job_store.get_job(service, request.caller, request.id)
    return record is not None and record.get_state(now_ms) is JobState.RUNNING and record.attempt >= request.attempt


async def delete_values(job_store: JobStore, job_data: JobDataStore, service: str, request: Request) -> None:
    """Delete the values of a job that the removal of this message has cancelled."""
    if not request.is_job or await _verify(job_data, service, request) is ValuesStatus.MISSING:
        return
    record = await job_store.get_job(service, request.caller, request.id)
    if record is not None and record.state == JobState.CANCELLED:
        await job_data.use_job_values(service, request.id, Finish(run=get_run(request)))


async def _verify(job_data: JobDataStore, service: str, request: Request) -> ValuesStatus:
    command = Verify(run=get_run(request), attempt=request.attempt)
    return (await job_data.use_job_values(service, request.id, command)).status
