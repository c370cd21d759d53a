"""`/v1/jobs/<id>/values`, `/v1/jobs/<id>/wake` and `/v1/jobs/unique`: the jobs that this service runs, on any instance.

No other service can use them. It calls one of the app's handlers instead, which decides whether to write the value.

Every operation may raise `StoreUnavailableError`.
"""

from urllib.parse import parse_qsl, unquote

import msgspec

from meshq.core.delivery.waits import check_value_name
from meshq.core.errors import Code, Problem, ProblemError, as_problem_error, problem_error
from meshq.core.http.messages import HttpResponse, conflict_response, json_response, problem_response
from meshq.core.jobs.record import ListedJob, describe_job
from meshq.core.jobs.values import MAX_VALUES_BYTES, TOO_LARGE_DETAIL, ValuesStatus
from meshq.interfaces import Clock
from meshq.messaging.jobs.unique import hash_unique_key
from meshq.messaging.jobs.wake import NOT_WAKEABLE_DETAIL
from meshq_sidecar.inbound.jobs.values import JobValues
from meshq_sidecar.inbound.receiver import Receiver

_LOST_PROBLEM = Problem(
    Code.UNAVAILABLE,
    "the job is unknown, but Redis has recently lost data, or been unavailable or full. A waiting job is found again "
    "when it next runs: repeat the request later",
)
_IN_BROKER_PROBLEM = Problem(
    Code.UNAVAILABLE,
    "only the broker has the values of this job until it resumes, because it is large or Redis was short of memory",
)


def parse_unique_query(query: str) -> str:
    """Return the `JobRecord.unique_key` that a query names. Raises `ProblemError`."""
    parameters = dict(parse_qsl(query))
    if not {"path", "key"} <= parameters.keys() <= {"method", "path", "key"}:
        raise problem_error(Code.BAD_REQUEST, "use /v1/jobs/unique?path=/review&key=7, and optionally method")
    return hash_unique_key(parameters.get("method", "POST").upper(), parameters["path"].encode(), parameters["key"])


def parse_value(encoded_name: str, body: bytes | None) -> tuple[str, str]:
    """Return a value's name and its JSON text without whitespace. None stands for a body that was too large to be read.

    Raises:
        ProblemError: The name or the body is invalid.
    """
    with as_problem_error(Code.BAD_REQUEST, "the value's name"):
        name = check_value_name(unquote(encoded_name))
    if body is None or len(body) > 2 * MAX_VALUES_BYTES:
        raise problem_error(Code.TOO_LARGE, TOO_LARGE_DETAIL)
    try:
        return name, msgspec.json.format(body, indent=-1).decode()
    except (ValueError, RecursionError) as error:
        raise problem_error(
            Code.BAD_REQUEST, f'invalid value: {error}; send JSON such as true or {{"by": 7}}'
        ) from None


async def find_unique_job(values: JobValues, clock: Clock, unique_key: str) -> HttpResponse:
    jobs = await values.find_unique(unique_key)
    if len(jobs) > 1:
        return conflict_response("several services have sent a job with this key: use the job's ID")
    if not jobs:
        return await _respond_to_unknown_job(values, "this service has no unfinished job with this path and key")
    return json_response(describe_job(jobs[0], clock.mesh_ms()))


async def load_values(values: JobValues, job_id: str) -> HttpResponse:
    job = values.find_running(job_id) or await _find_unfinished(values, job_id)
    if isinstance(job, HttpResponse):
        return job
    reply = await values.load(job)
    if not reply.is_complete:
        return _IN_BROKER_PROBLEM.as_response()
    body = msgspec.json.encode({name: msgspec.Raw(text) for name, text in reply.values.items()})
    return HttpResponse(200, [(b"Content-Type", b"application/json")], body)


async def put_value(receiver: Receiver, job_id: str, name: str, text: str) -> HttpResponse:
    values = receiver.jobs.values
    if (running := values.find_running(job_id)) is not None:
        status = await values.save(running, name, text)
    elif isinstance(job := await _find_unfinished(values, job_id), HttpResponse):
        return job
    else:
        try:
            status = await values.signal(job, name, text)
        except ProblemError as error:
            return error.problem.as_response()
    if status is ValuesStatus.TOO_LARGE:
        return Problem(Code.TOO_LARGE, TOO_LARGE_DETAIL).as_response()
    if status is ValuesStatus.STALE:
        return _respond_to_ended_job()
    if status is ValuesStatus.CONFLICT:
        return conflict_response("the job has another value with this name, or its wait for it has timed out")
    if status is ValuesStatus.CREATED and running is not None:
        receiver.restart_timeout(job_id)
    return HttpResponse(201 if status is ValuesStatus.CREATED else 204, headers=[])


async def wake(values: JobValues, job_id: str) -> HttpResponse:
    job = await _find_unfinished(values, job_id)
    if isinstance(job, HttpResponse):
        return job
    try:
        return HttpResponse(202, headers=[]) if await values.wake(job) else conflict_response(NOT_WAKEABLE_DETAIL)
    except ProblemError as error:
        return error.problem.as_response()


async def _find_unfinished(values: JobValues, job_id: str) -> ListedJob | HttpResponse:
    """Return a job, or the response that says why it has no values."""
    job = await values.find(job_id)
    if job is None:
        return await _respond_to_unknown_job(values, f"this service has received no job with the ID {job_id[:64]!r}")
    if job.record.is_finished or job.record.is_cancelled:
        return _respond_to_ended_job()
    return job


def _respond_to_ended_job() -> HttpResponse:
    return problem_response(410, "Gone", "the job has ended or is being cancelled")


async def _respond_to_unknown_job(values: JobValues, detail: str) -> HttpResponse:
    return _LOST_PROBLEM.as_response() if await values.may_lack_jobs() else problem_response(404, "No such job", detail)
