"""`DELETE /v1/jobs`: cancels the jobs with a label that this service has sent to another, and their descendants."""

from urllib.parse import parse_qs

from meshq.core.errors import Code, problem_error
from meshq.core.http.messages import HttpResponse, json_response
from meshq.core.jobs.record import FINISHED_STATES, JobQuery
from meshq_sidecar.api.jobs.listing import parse_job_query
from meshq_sidecar.api.jobs.sent_jobs import SentJobs


def parse_cancellation(query_string: str, caller: str) -> JobQuery:
    """Parse the filters, which are those of a listing. Raises `ProblemError`."""
    query = parse_job_query(query_string, caller)
    if not query.labels:
        raise problem_error(Code.BAD_REQUEST, "name the jobs to cancel by a label: &label=tenant=acme")
    if parse_qs(query_string).keys() & {"limit", "before"}:
        raise problem_error(Code.BAD_REQUEST, "a cancellation has no pages: remove `limit` and `before`")
    if query.states & FINISHED_STATES:
        raise problem_error(Code.BAD_REQUEST, "state: a finished job cannot be cancelled")
    return query


async def cancel_matching_jobs(sent_jobs: SentJobs, query: JobQuery) -> HttpResponse:
    """Raises `StoreUnavailableError`."""
    outcome = await sent_jobs.cancel_matching(query)
    return json_response({"jobs": outcome["jobs"], "incomplete": outcome["incomplete"]})
