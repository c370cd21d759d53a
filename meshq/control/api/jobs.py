"""Endpoints for jobs. They need the operator's permission, because a job's ID gives access to its result."""

from typing import Annotated, Any

from fastapi import Query, Request, Response
from pydantic import Field

from meshq.control.api import models
from meshq.control.api.auth import authorize_reveal
from meshq.control.api.context import Mesh
from meshq.control.api.instances import NoOptions
from meshq.control.api.parameters import (
    ID_PATTERN,
    NAMESPACE_PARAM,
    REVEAL_DESCRIPTION,
    SERVICE_PARAM,
    Flag,
    MessageId,
    RevealParam,
    SinceParam,
    integer_param,
    parse_since_ms,
    string_param,
)
from meshq.control.api.routers import change_router, error_responses, operator_router
from meshq.control.dead_letters.views import parse_since
from meshq.control.errors import ConflictError
from meshq.control.jobs.data import describe_job_data
from meshq.control.jobs.operations import MAX_DESCRIBED_DESCENDANTS
from meshq.control.jobs.results import describe_result, open_download, read_result
from meshq.control.jobs.stats import compute_job_stats
from meshq.core.errors import Code, as_problem_error, problem_error
from meshq.core.jobs.labels import LABEL_SCHEMA_PATTERN, parse_label_filter
from meshq.core.jobs.paths import MAX_PATH_LENGTH
from meshq.core.jobs.record import CURSOR_TIME_DIGITS, MAX_JOBS_PER_PAGE, JobQuery, JobState
from meshq.core.names import MAX_MAJOR_VERSION
from meshq.http.apis import to_response
from meshq.policies.model import StrictModel

JobPath = Annotated[str, Field(pattern="^/[^?]*$", max_length=MAX_PATH_LENGTH)]


class JobFilters(StrictModel):
    """Filters for jobs. A job must pass every filter."""

    service: Annotated[str | None, SERVICE_PARAM] = None
    """Only jobs sent to this service."""
    namespace: Annotated[str | None, NAMESPACE_PARAM] = None
    """Only jobs sent to the services of this namespace."""
    label: list[Annotated[str, string_param(LABEL_SCHEMA_PATTERN, examples=["order=7"])]] = Field(default_factory=list)
    """Only jobs with this label. If the parameter is repeated, a job needs all of the labels."""
    since: SinceParam | None = None
    """Only jobs created since this time."""
    path: JobPath | None = None
    """Only jobs whose path starts with these segments: `/scan` matches `/scan/7`, but not `/scanner`."""
    pattern: JobPath | None = None
    """Only jobs with this whole path, in which `*` stands for any one segment, as in the job statistics."""
    exclude: list[JobPath] = Field(default_factory=list, max_length=100)
    """No jobs whose path matches this pattern. The parameter can be repeated."""
    parent: Annotated[str, Field(pattern=f"^{ID_PATTERN}$")] | None = None
    """Only the children of the job with this ID or unique ID prefix."""
    earlier_runs: Flag = True
    """Whether `parent` also selects the children that the job had sent before it was replayed afresh."""


class JobSelection(JobFilters):
    """Filters for listing or cancelling jobs."""

    state: list[JobState] = Field(default_factory=list)
    """Only jobs in this state. If the parameter is repeated, any of the states matches."""
    before: Annotated[str, Field(pattern=f"^([0-9]{{{CURSOR_TIME_DIGITS}}})?$")] = ""
    """The `before` field of a cancellation's preview."""


class JobPageFilters(JobSelection):
    """Filters and paging for listing jobs."""

    before: Annotated[str, Field(max_length=100)] = ""
    """The `next` field of the previous page."""
    limit: Annotated[int, integer_param(1, MAX_JOBS_PER_PAGE)] = 50
    """The page size."""
    children: Flag = True
    """Whether the children follow the top-level jobs."""
    flat: Flag = False
    """Whether the children are among the top-level jobs instead, so that the whole list is newest first."""


class JobTreeOptions(StrictModel):
    """Options for reading a job's tree."""

    limit: Annotated[int, integer_param(0, MAX_DESCRIBED_DESCENDANTS)] = 100
    """The maximum number of descendants to return. All of them are counted."""
    reveal: Flag = Field(False, description=REVEAL_DESCRIPTION)


@operator_router.get("/v1/jobs", response_model=models.JobPage, responses=error_responses(404))
async def list_jobs(filters: Annotated[JobPageFilters, Query()], mesh: Mesh) -> Any:
    """List the jobs in the history: the top-level jobs and then the children, each newest first."""
    query = await _build_selection(filters, mesh)
    query = query._replace(limit=filters.limit, is_child=None if filters.children else False)
    return await mesh.job_admin.list_page(query, is_flat=filters.flat)


@operator_router.get("/v1/job-counts", responses=error_responses(404))
async def count_jobs(filters: Annotated[JobFilters, Query()], mesh: Mesh) -> dict[str, int]:
    """Return the number of jobs in each state."""
    counts = await mesh.job_admin.get_store().jobs.count_jobs(await _build_query(filters, mesh), mesh.clock.mesh_ms())
    return {state.value: count for state, count in counts.items()}


class JobStatsFilters(StrictModel):
    """The period of job statistics, and the jobs that they cover."""

    since: SinceParam = "24h"
    """Only jobs created since this time."""
    service: Annotated[str | None, SERVICE_PARAM] = None
    """Only jobs sent to this service."""
    namespace: Annotated[str | None, NAMESPACE_PARAM] = None
    """Only jobs sent to the services of this namespace."""
    major: Annotated[int, integer_param(0, MAX_MAJOR_VERSION)] | None = None
    """Only the jobs of this major version."""


@operator_router.get("/v1/job-stats", response_model=models.JobStats)
async def get_job_stats(filters: Annotated[JobStatsFilters, Query()], mesh: Mesh) -> Any:
    """Return the counts, success rate, wait and duration of a period's jobs, by path."""
    snapshot = await mesh.registry_cache.fetch()
    now_ms = mesh.clock.mesh_ms()
    with as_problem_error(Code.BAD_REQUEST, "since"):
        since_ms = max(0, parse_since(filters.since, now_ms))
    query = JobQuery(filters.service or "", since_ms=since_ms, namespace=filters.namespace or "")
    age_ms = snapshot.epoch_age_ms if mesh.history_started_ms is None else max(0, now_ms - mesh.history_started_ms)
    return await compute_job_stats(mesh.store.jobs, query, major=filters.major, now_ms=now_ms, data_age_ms=age_ms)


async def _build_query(filters: JobFilters, mesh: Mesh) -> JobQuery:
    with as_problem_error(Code.BAD_REQUEST, "label"):
        labels = parse_label_filter(filters.label)
    since_ms = max(0, parse_since_ms(filters.since, mesh.clock) or 0)
    query = JobQuery(
        filters.service or "",
        labels=labels,
        since_ms=since_ms,
        namespace=filters.namespace or "",
        path=filters.path or "",
        pattern=filters.pattern or "",
        excluded_patterns=filters.exclude,
    )
    if filters.parent is None:
        return query
    return await mesh.job_admin.select_children(query, filters.parent, has_earlier_runs=filters.earlier_runs)


async def _build_selection(filters: JobSelection, mesh: Mesh) -> JobQuery:
    query = await _build_query(filters, mesh)
    return query._replace(states=frozenset(filters.state), before=filters.before)


@operator_router.get("/v1/job-cancellation", response_model=models.JobCancellation, responses=error_responses(404))
async def preview_job_cancellation(filters: Annotated[JobSelection, Query()], mesh: Mesh) -> Any:
    """Count the jobs that a cancellation with these filters would affect."""
    return await mesh.job_admin.cancel_matching(await _build_selection(filters, mesh), dry_run=True)


@change_router.post("/v1/job-cancellation", response_model=models.JobCancellation, responses=error_responses(404, 409))
async def cancel_matching_jobs(
    filters: Annotated[JobSelection, Query()], mesh: Mesh, _: NoOptions | None = None
) -> Any:
    """Cancel all unfinished jobs that match the filters, including running ones, and the jobs that they send.

    The response waits up to 15 s for running jobs to stop. If its `incomplete` is empty, none of these jobs is unfinished.
    The filters must include `service`, `label`, `path`, `pattern` or `parent`. After an error, it is safe to repeat the request.
    """
    query = await _build_selection(filters, mesh)
    if not (query.service or query.labels or query.path_prefix or query.pattern or query.parent):
        raise ConflictError("this would cancel the jobs of every service: filter by service, label, path or parent")
    return await mesh.job_admin.cancel_matching(query, dry_run=False)


@operator_router.get("/v1/jobs/{job}", response_model=models.JobTree, responses=error_responses(404))
async def get_job(job: MessageId, options: Annotated[JobTreeOptions, Query()], mesh: Mesh, request: Request) -> Any:
    """Return the job with this ID or unique ID prefix, and its descendants, each with its timeline."""
    reveal = authorize_reveal(request, options.reveal)
    return await mesh.job_admin.describe_tree(await mesh.job_admin.find(job), options.limit, reveal)


@operator_router.get("/v1/jobs/{job}/result", response_model=models.JobResult, responses=error_responses(404))
async def get_job_result(job: MessageId, mesh: Mesh, request: Request, reveal: RevealParam = False) -> Any:
    """Return the result of a job that has succeeded or failed, while it is stored. A 404 gives the reason."""
    authorize_reveal(request, reveal)
    return describe_result(
        await read_result(mesh.store.jobs, await mesh.job_admin.find(job), mesh.clock.mesh_ms()), reveal
    )


@operator_router.get(
    "/v1/jobs/{job}/result/body",
    response_class=Response,
    responses={200: {"content": {"application/octet-stream": {}}}, **error_responses(404)},
)
async def download_job_result(job: MessageId, mesh: Mesh, request: Request, reveal: RevealParam = False) -> Response:
    """Return the whole body of a job's result, also from the object store. It is not redacted, so it needs `reveal=true`."""
    if not authorize_reveal(request, reveal):
        raise problem_error(Code.BAD_REQUEST, "a result's whole body is not redacted: add reveal=true")
    listed_job = await mesh.job_admin.find(job)
    result = await read_result(mesh.store.jobs, listed_job, mesh.clock.mesh_ms())
    return to_response(await open_download(result, listed_job, mesh.body_store))


@operator_router.get("/v1/jobs/{job}/data", response_model=models.JobData, responses=error_responses(404))
async def get_job_data(job: MessageId, mesh: Mesh, request: Request, reveal: RevealParam = False) -> Any:
    """Return a job's values and output, and its request if it waits or is in a long backoff."""
    authorize_reveal(request, reveal)
    return await describe_job_data(mesh.store.jobs, mesh.store.job_data, await mesh.job_admin.find(job), reveal)


@change_router.post(
    "/v1/jobs/{job}/wake",
    status_code=202,
    response_model=models.Job,
    response_description="The job is in its queue, or has already started.",
    responses=error_responses(404, 409),
)
async def wake_job(job: MessageId, mesh: Mesh, _: NoOptions | None = None) -> Any:
    """Run a job now that waits, or is in a backoff of at least 30 s. It waits again if it still lacks its value."""
    return (await mesh.job_admin.describe([await mesh.job_admin.wake(job, mesh.publish_job)]))[0]


@change_router.delete(
    "/v1/jobs/{job}",
    status_code=202,
    response_model=models.Job,
    response_description="An instance holds the job, and aborts it unless it finishes first.",
    responses={204: {"description": "The job is cancelled."}, **error_responses(404, 409)},
)
async def cancel_job(job: MessageId, mesh: Mesh) -> Any:
    """Cancel the job with this ID or unique ID prefix, and its descendants. They are not retried or dead-lettered."""
    held_job = await mesh.job_admin.cancel(job)
    return Response(status_code=204) if held_job is None else (await mesh.job_admin.describe([held_job]))[0]
