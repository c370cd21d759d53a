"""`Job`: the handle that `Mesh.send` returns, for awaiting, following or cancelling a job.

A job is an HTTP request that the mesh stores and retries. The handle keeps no job state: it polls `GET
/v1/requests/<id>` on the sidecar. While the job is pending, the response describes its progress. Afterwards, the
response is the result, with the status and body that the handler returned.

A job that polls its child gives up its slot. The sidecar returns the child's outcome only once the parent has a slot
again, so a parent that stops waiting earlier must ask for one.
"""

import asyncio
from collections.abc import AsyncGenerator, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Generic, Literal, Protocol, cast
from urllib.parse import quote

from meshq.core.errors import Code
from meshq.core.http import HttpResponse, get_header
from meshq.runtime.tasks import TimeLimit, run_with_timeout
from meshq.sdk.errors import APP_ERROR_CODE, AppError, CallError, mesh_error, parse_call_error
from meshq.sdk.propagation import get_current_context
from meshq.sdk.reply import Body, decode_response
from meshq.sdk.streaming import StreamedResponse, buffer_response
from meshq.sdk.times import Seconds, advancing_test_clock, to_seconds
from meshq.sdk.transport.manager import Transport

INITIAL_POLL_INTERVAL_SECONDS = 0.02
"""The first interval between polls for a result. It grows by a factor of 1.5 after each poll."""
MAX_POLL_INTERVAL_SECONDS = 1.0
WATCH_INTERVAL_SECONDS = 0.5
MAX_CHILD_TURN_WAIT_SECONDS = 45.0
"""The time after which a child is polled out of turn. Its parent's timeout would run again after 60 s without a poll."""
ABANDON_TIMEOUT_SECONDS = 10.0
"""The time allowed for one request to end a wait. The sidecar holds it for up to 5 s."""
REQUEST_STATUS_HEADER = b"meshq-request-status"
"""The header with a job's status: `pending`, `done` or `failed`. Absent if the job ID is unknown."""

JobState = Literal["scheduled", "queued", "running", "retrying", "succeeded", "failed", "cancelled"]


class SidecarApi(Protocol):
    """The members of `Mesh` that a `Job` uses to query the sidecar."""

    @property
    def transport(self) -> Transport:
        """The connection to the sidecar."""

    async def api_request(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request to the sidecar's API and return the decoded response."""

    async def api_get(self, path: str) -> HttpResponse:
        """Send a GET request to the sidecar's API and return the raw response."""


@dataclass(frozen=True, slots=True)
class JobStatus:
    """The state and progress of a job. Returned by `Job.status` and `Job.watch`.

    A finished job has only its `state` and `labels`.
    """

    state: JobState
    """`scheduled`, `queued`, `running` or `retrying`, and finally `succeeded`, `failed` or `cancelled`."""
    attempt: int | None = None
    """The number of the latest attempt that has started; 0 before the first, and None once the job has finished."""
    percent: float | None = None
    """The percentage that the latest attempt last reported; None if it is unknown."""
    message: str = ""
    """The message that the latest attempt last reported; empty if there is none."""
    labels: Mapping[str, str] = field(default_factory=dict, hash=False)
    """The job's labels, including inherited ones. Empty once a finished job has left the job history."""

    @property
    def is_finished(self) -> bool:
        """Whether the state is `succeeded`, `failed` or `cancelled`."""
        return self.state in ("succeeded", "failed", "cancelled")


class Job(Generic[Body]):
    """A job that this service has sent. Returned by `Mesh.send` and `Mesh.job`.

    The type argument is the type of the result.

    Examples:
        ```python
        job = await mesh.send("orders", "POST /create", order, returns=Receipt)
        receipt = await job.result(timeout=60)
        ```
    """

    def __init__(self, id: str, mesh: SidecarApi, returns: Any = Any, parent_id: str = "") -> None:
        self.id = id
        """The hexadecimal ID of the job. Only the service that sent the job can fetch its result."""
        self._path = f"/v1/requests/{quote(id, safe='')}"
        self._parent_query = f"?parent={quote(parent_id, safe='')}" if parent_id else ""
        self._mesh = mesh
        self._result_type = returns

    def __repr__(self) -> str:
        return f"<Job {self.id}>"

    async def done(self) -> bool:
        """Return whether the job has succeeded, failed permanently or been cancelled.

        Raises:
            CallError: The sidecar could not determine the status of the job.
        """
        response = await self._fetch_status()
        if response.stream is not None:
            response.stream.cancel()
        return not _is_pending(response)

    async def status(self) -> JobStatus:
        """Return the job's current state, attempt, progress and labels.

        Raises:
            CallError: The job is unknown (status 404), or the sidecar could not determine its status.
        """
        response = await self._fetch_status()
        if response.stream is not None:
            response.stream.cancel()
        if (final_state := get_header(response.headers, b"meshq-job-state")) is not None:
            return JobStatus(cast(JobState, final_state.decode()), labels=await self._fetch_labels())
        body = decode_response(response, dict)
        if "state" not in body:
            raise mesh_error(Code.UNAVAILABLE, "the job is pending, but its state is unavailable", retry_after=1)
        progress = body["progress"] or {}
        labels = body["labels"] if "labels" in body else await self._fetch_labels()
        return JobStatus(body["state"], body["attempt"], progress.get("percent"), progress.get("message", ""), labels)

    async def _fetch_labels(self) -> dict[str, str]:
        return dict(await self._mesh.api_request("GET", f"{self._path}/labels"))

    async def watch(self) -> AsyncGenerator[JobStatus, None]:
        """Yield the job's current status, and then each change, until the job has finished.

        The client polls its sidecar twice per second, or less often if it awaits more than 100 jobs, so it can miss a
        brief state. It continues after a sidecar restart or a store outage. Leaving the loop does not cancel the job.

        A job that watches its child frees its slot between changes, and gets each change only once it fits its limits
        again. If the child has the only slot, the parent therefore gets no progress while the child works.

        Raises:
            CallError: The job is unknown (status 404), or the sidecar is unreachable.

        Examples:
            ```python
            async for status in job.watch():
                print(status.state, status.percent, status.message)
            ```
        """
        try:
            with advancing_test_clock(timeout=None):
                status = await self._poll_status(delay_seconds=0)
            while not status.is_finished:
                await self._abandon_wait()  # the loop's body is the handler's own work, and may not return here
                yield status
                await self._begin_wait()
                previous_status = status
                with advancing_test_clock(timeout=None):
                    while status == previous_status:
                        status = await self._poll_status(WATCH_INTERVAL_SECONDS)
        except asyncio.CancelledError:
            await self._abandon_wait()
            raise
        yield status

    async def _poll_status(self, delay_seconds: float) -> JobStatus:
        while True:
            # Sleeping with the semaphore held limits the total polling rate of all jobs.
            with ExitStack() as turn:
                await self._wait_for_turn(turn)
                await asyncio.sleep(delay_seconds)
            try:
                return await self.status()
            except CallError as error:
                if not _is_transient(error):
                    raise
            await asyncio.sleep(MAX_POLL_INTERVAL_SECONDS)

    async def result(self, timeout: Seconds | None = None) -> Body:
        """Wait for the job to complete, and return its result.

        The client polls its sidecar, backing off to once per second. At most 100 long-running jobs are polled per
        second, so with 500 awaited concurrently a result may be noticed up to 5 s late.

        A job that awaits its child frees its slot, and continues only once it fits its limits again, even after a timeout
        or a cancellation. If it does not catch the child's failure, it fails without a retry.

        Args:
            timeout: How long to wait, in seconds or as a timedelta. Default: no limit.

        Returns:
            The response body, decoded as the `returns` type. It is stored for MESHQ_RESULT_TTL.

        Raises:
            AppError: The job was dead-lettered; the error is the app's last response. Also raised if the result does
                not match `returns` (`invalid`).
            MeshError: The mesh abandoned the job, the job was cancelled or its result is no longer stored (status
                410), or the result is incomplete (`bad-gateway`) or exceeds 256 MiB (`too-large`; use `stream`).
            CallTimeout: The timeout expired. The job itself is not cancelled.
        """
        return cast(Body, decode_response(await self._wait(timeout, buffer_body=True), self._result_type, "the result"))

    def stream(self, timeout: Seconds | None = None) -> StreamedResponse:
        """Wait for the job to complete, and read a large result incrementally, as with `Mesh.stream`.

        Args:
            timeout: How long to wait for the job to complete, as for `result`.
        """
        return StreamedResponse(partial(self._wait, timeout, buffer_body=False))

    async def _wait(self, timeout: Seconds | None, *, buffer_body: bool) -> HttpResponse:
        """Return the finished job's response, or raise its error. `buffer_body` reads a streamed result into memory."""
        response = None
        timeout_seconds = None if timeout is None else to_seconds(timeout)
        try:
            async with TimeLimit(timeout_seconds) as timeout_scope:
                with advancing_test_clock(timeout_seconds):
                    response = await self._poll_until_finished()
                if buffer_body or _get_result_error(response) is not None:
                    response = await buffer_response(response, timeout=None)
        except asyncio.CancelledError:
            await self._abandon_wait()
            raise
        except TimeoutError as timeout_error:
            if not timeout_scope.expired():
                raise
            await self._abandon_wait()
            state = "the job is still pending" if response is None else "it was still being downloaded"
            raise mesh_error(Code.DEADLINE, f"timed out waiting for the result; {state}") from timeout_error
        if (error := _get_result_error(response)) is not None:
            has_failed = get_header(response.headers, REQUEST_STATUS_HEADER) == b"failed"
            error.is_child_failure = has_failed and bool(self._parent_query)
            raise error
        return response

    async def _begin_wait(self) -> None:
        """Free the slot of the job's parent, if it has one. The sidecar does that at the second poll."""
        if self._parent_query:
            with suppress(CallError):  # the regular polls report a lasting error
                if not await self.done():
                    await self.done()

    async def _abandon_wait(self) -> None:
        """Return once the job's parent, if it has one, may continue without the job's outcome."""
        context = get_current_context()
        if context is not None and context.is_abandoned():  # the handler itself is being stopped
            return
        is_waiting = bool(self._parent_query)
        with suppress(CallError, TimeoutError):  # without its sidecar, the parent's attempt has ended
            while is_waiting:
                async with TimeLimit(ABANDON_TIMEOUT_SECONDS):
                    is_waiting = bool(await self._mesh.api_request("DELETE", f"{self._path}/wait{self._parent_query}"))

    async def cancel(self) -> bool:
        """Cancel the job. It is neither retried nor dead-lettered.

        A waiting job never starts. The handler of a running job is cancelled shortly after this returns, so it may
        still succeed in between: `watch` and `result` report the outcome.

        Returns:
            True if the job is cancelled or being cancelled. False if it has already succeeded or failed.

        Raises:
            CallError: The sidecar could not process the cancellation.
        """
        try:
            with advancing_test_clock(timeout=None):  # as in `_fetch_status`
                await self._mesh.api_request("DELETE", self._path)
        except CallError as error:
            # 409 Conflict: the job has already succeeded or failed.
            if error.status == 409:
                return False
            raise
        return True

    async def _poll_until_finished(self) -> HttpResponse:
        interval = INITIAL_POLL_INTERVAL_SECONDS
        while True:
            with ExitStack() as turn:
                # The semaphore acts as a rate limit: a pending job keeps its turn for one interval, and no longer even if
                # the sidecar holds the request. The first polls of a job bypass it, so that short jobs are not delayed.
                if interval == MAX_POLL_INTERVAL_SECONDS:
                    await self._wait_for_turn(turn)
                    timer = asyncio.get_running_loop().call_later(interval, turn.close)
                    turn.callback(timer.cancel)
                try:
                    response = await self._fetch_status()
                    if not _is_pending(response):
                        return response
                except CallError as error:
                    if not _is_transient(error):
                        raise
                await asyncio.sleep(interval)
            interval = min(1.5 * interval, MAX_POLL_INTERVAL_SECONDS)

    async def _wait_for_turn(self, turn: ExitStack) -> None:
        """Acquire the poll semaphore until `turn` is closed."""
        semaphore = self._mesh.transport.result_poll_semaphore
        if await run_with_timeout(semaphore.acquire(), MAX_CHILD_TURN_WAIT_SECONDS if self._parent_query else None):
            turn.callback(semaphore.release)

    async def _fetch_status(self) -> HttpResponse:
        with advancing_test_clock(timeout=None):  # the sidecar waits briefly before it reports a job as unknown
            response = await self._mesh.api_get(self._path + self._parent_query)
        if get_header(response.headers, REQUEST_STATUS_HEADER) is not None:
            return response  # an error status is then the job's result
        if (error := parse_call_error(response)) is not None:
            raise error
        return response


def _is_pending(response: HttpResponse) -> bool:
    return get_header(response.headers, REQUEST_STATUS_HEADER) == b"pending"


def _is_transient(error: CallError) -> bool:
    """Return whether to keep polling after `error`: the sidecar has just restarted, or its result store is down.

    An unreachable sidecar is not a transient error.
    """
    return error.by_mesh and (error.code == Code.BAD_GATEWAY or error.retry_after is not None)


def _get_result_error(response: HttpResponse) -> CallError | None:
    error = parse_call_error(response)
    if error is None and get_header(response.headers, REQUEST_STATUS_HEADER) == b"failed":
        return AppError(APP_ERROR_CODE, "the job was dead-lettered", retryable=False)
    return error
