"""`GET /v1/jobs/<id>/output`: the `output` events in the stream of a job's state."""

from meshq.core.errors import Code, problem_error
from meshq.core.http.messages import HttpRequest, HttpResponse, get_header, problem_response
from meshq.core.http.streams import BodyStream
from meshq.core.jobs.output import OutputPosition
from meshq.interfaces import StoreDataError, StoreUnavailableError
from meshq.runtime.streams import wait_writable
from meshq_sidecar.api.jobs.sent_jobs import SentJob, SentJobs


class OutputUnavailableError(Exception):
    """The rest of the output has been deleted, or is unreadable."""


class OutputEvents:
    """One client's position in a job's output.

    Raises:
        ProblemError: The request's `Last-Event-ID` is invalid.
    """

    def __init__(self, jobs: SentJobs, request: HttpRequest) -> None:
        self._jobs = jobs
        last_event_id = (get_header(request.headers, b"last-event-id") or b"").decode("latin-1")
        try:
            self._position = OutputPosition.parse(last_event_id)
        except ValueError as error:
            detail = f"invalid Last-Event-ID: {error}; omit it to read from the start"
            raise problem_error(Code.BAD_REQUEST, detail) from None

    async def check(self, job: SentJob) -> HttpResponse | None:
        """Return an error if the output is gone, which an empty stream would hide. Raises `StoreUnavailableError`."""
        if job.record is None or not job.record.has_output:
            return None
        if await self._jobs.read_output(job, self._position) is not None or not job.is_finished:
            return None
        detail = (
            "the job's output has expired, or was discarded with its result: MESHQ_RESULT_TTL sets how long it is kept"
        )
        return problem_response(410, "Gone", detail, Code.RESPONSE_NOT_STORED)

    async def try_write(self, job: SentJob, stream: BodyStream) -> bool:
        """Write the new entries, and return False if the store is unavailable.

        `job` was read before them, so the output of a finished one is then complete.

        Raises:
            OutputUnavailableError: The stream must be aborted.
        """
        has_more = job.record is not None and job.record.has_output
        while has_more and await wait_writable(stream):
            try:
                output = await self._jobs.read_output(job, self._position)
            except StoreDataError as error:
                raise OutputUnavailableError from error
            except StoreUnavailableError:
                return False
            if output is None:
                if job.is_finished:
                    raise OutputUnavailableError
                break
            entries, has_more = output
            if entries:
                self._position = entries[-1].position
                events = (b"event: output\nid: %b\ndata: %b\n\n" % (str(at).encode(), json) for at, json in entries)
                stream.write(b"".join(events))
        return True
