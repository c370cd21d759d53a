"""Reads a job for a client: at once, after a wait, or as a stream of changes.

Redis announces each change (`notifications`), and polling only covers a lost one. If the client is a job's or an
event's handler, it would block the job that it waits for by keeping its slot at the app. So it frees its slot
meanwhile, and learns of the outcome only once it has the slot back (`inbound.jobs.waiting_handlers`).
"""

import json
import math
from collections.abc import Callable
from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from meshq.core.errors import Code, Problem
from meshq.core.http.messages import HttpResponse
from meshq.core.http.streams import BodyStream
from meshq.core.jobs.record import JobRecord
from meshq.interfaces import Clock, StoreUnavailableError
from meshq.runtime.streams import wait_writable
from meshq.runtime.tasks import BackgroundTasks
from meshq_sidecar.api.jobs.notifications import READ_RETRY_SECONDS, JobListener, JobNotifications
from meshq_sidecar.api.jobs.output_events import OutputEvents, OutputUnavailableError
from meshq_sidecar.api.jobs.responses import describe, get_index
from meshq_sidecar.api.jobs.sent_jobs import SentJob, SentJobs, as_running
from meshq_sidecar.inbound.jobs.waiting_handlers import AwaitedJob, WaitingHandlers

POLL_SECONDS = 5.0
"""How often a waiter reads its job without a notification."""
MAX_WAITERS = 10_000
"""The number of held requests and event streams, beyond which a request gets its response immediately."""
MAX_EVENT_STREAMS = 1000
EVENT_KEEPALIVE_SECONDS = 15.0
"""The interval of comments in an idle event stream, which keep proxies from closing it (HTML Standard, section 9.2.7)."""
_KEEPALIVE_COMMENT = b":\n\n"


class JobRead(Struct, frozen=True, kw_only=True):
    """A client's request to read a job."""

    job_id: str
    needs_record: bool = False
    """Whether the client wants the job's resource, and not its result."""
    attempt_id: str = ""
    """The attempt whose handler makes the request, if the client names it."""
    parent_id: str = ""
    """The running job whose handler makes the request. `attempt_id` takes precedence."""
    held_until: float | None = None
    """The monotonic time at which `Prefer: wait` expires."""
    index: str = ""
    """The `Meshq-Index` that the client has seen. With it, any change ends the wait."""
    keeps_waiting: bool = False
    """Whether a handler will ask again, and so needs no slot if the job is unfinished."""
    output: OutputEvents | None = None
    """Set if an event stream includes the job's output."""


class HandlerRequeuedError(Exception):
    """The message whose handler waits for the job is being returned to its queue."""


class JobWaits:
    """The requests that wait for jobs. `get_handlers` returns the running handlers that may be making them."""

    def __init__(
        self, jobs: SentJobs, notifications: JobNotifications, clock: Clock, get_handlers: Callable[[], WaitingHandlers]
    ) -> None:
        self._jobs = jobs
        self._notifications = notifications
        self._clock = clock
        self._get_handlers = get_handlers
        self._event_streams: set[BodyStream] = set()
        self._is_draining = False
        self._tasks = BackgroundTasks()

    async def close(self) -> None:
        await self._tasks.close()
        await self._notifications.close()

    def drain(self) -> None:
        """End the present and future waits and event streams, so that they do not delay a shutdown."""
        self._is_draining = True
        self._notifications.notify_all()
        for stream in list(self._event_streams):
            stream.abort("the sidecar is stopping")

    @property
    def can_hold(self) -> bool:
        return not self._is_draining and self._notifications.listener_count < MAX_WAITERS

    async def read(self, request: JobRead) -> SentJob | None:
        """Return the job as this client may see it, or None if it is unknown.

        Raises:
            HandlerRequeuedError: The client must stop waiting.
            StoreUnavailableError: As for `SentJobs.read`.
        """
        if request.held_until is None:
            job = await self._poll(request)
        else:
            job = await self._hold(self._assign_handler(request), request.held_until)
        self._forget_unless_pending(request, job)
        return job

    async def _hold(self, request: JobRead, held_until: float) -> SentJob | None:
        with self._notifications.listen(request.job_id, wants_progress=bool(request.index)) as listener:
            job = await self._read(request)
            while job is not None and not self._ends_wait(request, job):
                remaining_seconds = held_until - self._clock.monotonic()
                if remaining_seconds <= 0:
                    break
                await self._wait_for_change(request, job, listener, remaining_seconds)
                # Without a record, the job's acceptance may still be unwritten, and an outcome be that of earlier work.
                if listener.finished is not None and job.record is not None:
                    job = self._jobs.note_finished(job, *listener.finished)
                else:
                    job = await self._read(request)
                listener.finished = None
        awaited = self._find_awaited(request)
        if awaited is None or not awaited.handler.is_waiting or (request.keeps_waiting and _is_pending(job)):
            return job
        job = self._withhold(awaited, job)
        while not await awaited.handler.try_resume():
            if request.keeps_waiting:
                return job
        awaited.poll_count = 0
        return await (self._read_for_waiter(request, awaited) if request.keeps_waiting else self._read(request))

    async def _read_for_waiter(self, request: JobRead, awaited: AwaitedJob) -> SentJob | None:
        """Read a finished job again for a handler that has resumed. If that fails, the handler continues to wait."""
        job = await self._read(request)
        if _is_pending(job):
            awaited.handler.wait()
        return job

    def _ends_wait(self, request: JobRead, job: SentJob) -> bool:
        if job.is_finished or self._is_draining:
            return True
        return bool(request.index) and job.record is not None and get_index(job, self._clock.mesh_ms()) != request.index

    async def _poll(self, request: JobRead) -> SentJob | None:
        """Read a job once. A handler's first poll is no wait, because the handler may work afterwards."""
        awaited = self._find_awaited(request)
        if awaited is None:
            return await self._read(request)
        awaited.poll_count += 1
        job = await self._read(request)
        if _is_pending(job):
            if awaited.poll_count > 1:
                await self._get_handlers().follow(awaited)
            if awaited.handler.is_requeued:
                raise HandlerRequeuedError
            return job
        if not awaited.handler.is_waiting:
            return job
        job = self._withhold(awaited, job)
        return await self._read_for_waiter(request, awaited) if await awaited.handler.try_resume() else job

    async def wait_for_cancellation(self, job_id: str, callee: str) -> None:
        """Return once a job that is being submitted has been cancelled."""
        with self._notifications.listen(job_id, wants_progress=False) as listener:
            while True:
                await self._notifications.wait(listener, callee, POLL_SECONDS)
                finished, listener.finished = listener.finished, None
                may_be_cancelled = finished is None or finished[0].is_cancelled
                if may_be_cancelled and await self._jobs.is_cancelled(job_id, callee):
                    return

    async def try_end_wait(self, request: JobRead) -> bool:
        """Return whether the handler may continue without the outcome. If not, it must ask again."""
        awaited = self._find_awaited(request)
        if awaited is None or awaited.handler.is_aborted:
            return True
        awaited.poll_count = 0  # so that a poll that is still in progress does not start the wait again
        awaited.forget()
        return await awaited.handler.try_resume()

    async def open_stream(self, request: JobRead) -> HttpResponse | None:
        """Return a stream of server-sent events, or None if the job is unknown. Raises `StoreUnavailableError`."""
        request = replace(self._assign_handler(request), needs_record=True)
        job = await self._read(request)
        if job is None:
            awaited = self._find_awaited(request)
            while awaited is not None and awaited.handler.is_waiting:
                await awaited.handler.try_resume()
            self._forget_unless_pending(request, job)
            return None
        if len(self._event_streams) >= MAX_EVENT_STREAMS:
            return Problem(Code.OVERLOADED, "too many jobs are being streamed: poll instead").as_response()
        if request.output is not None and (refusal := await request.output.check(job)):
            return refusal
        stream = BodyStream()
        self._event_streams.add(stream)
        task = self._tasks.start(self._write_events(request, job, stream), "stream the state of a job")
        stream.add_done_callback(lambda _: task.cancel())
        task.add_done_callback(lambda _: self._event_streams.discard(stream))
        headers = [(b"Content-Type", b"text/event-stream"), (b"Cache-Control", b"no-store")]
        return HttpResponse(200, headers, stream=stream)

    async def _write_events(self, request: JobRead, job: SentJob | None, stream: BodyStream) -> None:
        last_event = b""
        keepalive_at = 0.0
        try:
            with self._notifications.listen(request.job_id, wants_progress=True) as listener:
                listener.notified.set()  # the job may have changed since it was read
                while await wait_writable(stream) and job is not None:
                    awaited = self._find_awaited(request)
                    if job.is_finished and awaited is not None and not await awaited.handler.try_resume():
                        job = self._withhold(awaited, job)
                        listener.notified.set()
                    if request.output is not None and not await request.output.try_write(job, stream):
                        job = replace(job, record=None)  # its outcome must not overtake its output
                    event = last_event
                    if job.record is not None:
                        event = b"data: %b\n\n" % json.dumps(describe(job, self._clock.mesh_ms())).encode()
                    if event != last_event or self._clock.monotonic() >= keepalive_at:
                        stream.write(_KEEPALIVE_COMMENT if event == last_event else event)
                        last_event = event
                        keepalive_at = self._clock.monotonic() + EVENT_KEEPALIVE_SECONDS
                    if job.is_finished:
                        self._forget_unless_pending(request, job)
                        stream.end()
                    if job.is_finished or self._is_draining:
                        return
                    await self._wait_for_change(request, job, listener, timeout=math.inf)
                    job = replace(job, record=None)
                    with suppress(StoreUnavailableError):  # the stream continues when the store is back
                        job = await self._read(request)
        except HandlerRequeuedError, OutputUnavailableError:
            return
        finally:
            stream.abort("the job's state is no longer available from this sidecar")  # a new request gets the error

    async def _wait_for_change(self, request: JobRead, job: SentJob, listener: JobListener, timeout: float) -> None:
        """Wait until the unfinished job should be read again. Raises `HandlerRequeuedError`."""
        timeout = min(timeout, READ_RETRY_SECONDS if job.record is None else POLL_SECONDS)
        awaited = self._find_awaited(request)
        if awaited is None:
            await self._notifications.wait(listener, job.callee, timeout)
            return
        with awaited.handler.holding_request():
            await self._get_handlers().follow(awaited)
            if awaited.handler.is_requeued:
                raise HandlerRequeuedError
            await self._notifications.wait(listener, job.callee, timeout)

    async def _read(self, request: JobRead) -> SentJob | None:
        read = self._jobs.read_with_record if request.needs_record else self._jobs.read
        try:
            job = await read(request.job_id)
        except StoreUnavailableError:
            if (awaited := self._find_awaited(request)) is None or not awaited.service:
                raise
            # The handler has to wait for Redis, and should free its slot as for a pending job.
            return SentJob(id=awaited.id, caller=self._jobs.service, callee=awaited.service)
        if job is None or job.record is None:
            return job
        if (awaited := self._find_awaited(request)) is not None and not awaited.service:
            awaited.handler.add(job.id, job.callee, job.record.major)
        if job.record.parent and not job.is_finished and not (awaited is not None and awaited.is_child):
            self._get_handlers().on_pending_child(job.id, job.callee, job.record)
        return job

    def _withhold(self, awaited: AwaitedJob, job: SentJob | None) -> SentJob:
        """Show a job as running, because its waiter may not continue yet. This also frees the memory of its result."""
        record = JobRecord() if job is None or job.record is None else job.record
        return SentJob(id=awaited.id, caller=self._jobs.service, callee=awaited.service, record=as_running(record))

    def _assign_handler(self, request: JobRead) -> JobRead:
        """Attribute a request that names no handler to one of the parents that have sent the job.

        The next request counts for another of them, so that each gets to free its slot.
        """
        awaited = self._find_awaited(request)
        if awaited is None or request.attempt_id:
            return request
        awaited.poll_count += 1
        return replace(request, attempt_id=awaited.handler.attempt_id)

    def _find_awaited(self, request: JobRead) -> AwaitedJob | None:
        """Return the job as the handler that makes the request awaits it, or None if the client is no such handler."""
        handlers = self._get_handlers()
        if request.attempt_id:
            handler = handlers.find(request.attempt_id)
        elif request.parent_id:
            handler = handlers.find_by_job(request.parent_id)
        else:
            return handlers.find_child(request.job_id)
        return None if handler is None else handler.track(request.job_id)

    def _forget_unless_pending(self, request: JobRead, job: SentJob | None) -> None:
        if not _is_pending(job) and (awaited := self._find_awaited(request)) is not None:
            awaited.forget()


def _is_pending(job: SentJob | None) -> bool:
    return job is not None and not job.is_finished
