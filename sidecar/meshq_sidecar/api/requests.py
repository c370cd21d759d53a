"""`/v1/requests/<id>`: returns or streams the state of a job, returns its result, or cancels it.

Jobs are recorded in Redis, which all instances of the service share. Accepted jobs are written in background
batches, so that no job waits for the store. During a store outage, the sidecar can still report the jobs that it
accepted itself as pending.

A job has two records. The caller's `RequestRecord` names the callee, and later holds the result. The callee's
`JobRecord` has the state and the progress. A stored result is final, unless the job was *reopened* by a dead-letter
replay or a new submission with the same ID.
"""

import asyncio
import json
import logging
import math
from collections import OrderedDict, defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any
from urllib.parse import parse_qsl

from msgspec import Struct
from msgspec.structs import replace

from meshq.core.blobs import BlobRef
from meshq.core.delivery.claim_check import make_job_blob_key
from meshq.core.delivery.completion import is_completed
from meshq.core.delivery.results import (
    CANCELLED_PROBLEM,
    CANCELLED_REASON,
    PENDING_CALL_TTL_SECONDS,
    as_result_response,
    get_result_blob,
)
from meshq.core.errors import Code, Problem
from meshq.core.http import (
    HttpResponse,
    SplitHeaders,
    conflict_response,
    get_header,
    json_response,
    method_not_allowed_response,
    problem_response,
)
from meshq.core.job_updates import LEASE_MS
from meshq.core.jobs import CANCELLED_BY_CALLER, JobRecord, JobState
from meshq.core.labels import split_labels
from meshq.core.names import get_topic_service
from meshq.core.protocol.call import get_server_wait_seconds, parse_deadline_header, parse_timeout_header
from meshq.core.protocol.message import ErrorReply, Request, Response, is_valid_message_id
from meshq.core.protocol.message_codec import decode
from meshq.core.protocol.wire import DecodeError
from meshq.core.streams import BodyStream
from meshq.interfaces import (
    BlobError,
    BlobMissingError,
    BlobUnavailableError,
    Clock,
    HttpExchange,
    RequestRecord,
    Store,
    StoreFullError,
    StoreUnavailableError,
)
from meshq.messaging.durable.claim_check import ClaimCheck
from meshq.messaging.flush_loop import FlushLoop
from meshq.messaging.jobs import CancelOutcome, JobWrite, JobWriter, cancel_job
from meshq.messaging.signing_keys import SigningKeys
from meshq.runtime.streams import wait_writable
from meshq.runtime.tasks import BackgroundTasks, wait_for_event
from meshq_sidecar.inbound.outages import RecordOutages
from meshq_sidecar.inbound.parents import Child, Parents, parent_requeued_response
from meshq_sidecar.outbound.lost_outcomes import LostOutcomeDetector

logger = logging.getLogger(__name__)

REQUESTS_PATH_PREFIX = b"/v1/requests/"
MAX_UNWRITTEN_JOBS = 100_000
"""Maximum number of accepted jobs waiting to be written to the store. Above it, the oldest are dropped."""
MAX_REMEMBERED_CALLEES = 10_000
"""Number of jobs that stay in memory after they are written to the store, in case it is unavailable or loses data."""
LOST_RECORD_GRACE_MS = 25_000
"""How long a job whose records are lost stays pending after it was last known to be so. It then gets 404.

Meanwhile, the instance that holds the job records it again, or its result arrives, so a waiting client is not failed.
"""
FLUSH_INTERVAL_SECONDS = 0.05
LOOKUP_RETRY_SECONDS = 0.1
"""Delay before a job that is not in the store is looked up a second time.

Another instance may have just accepted the job and not written its record yet.
"""
FLUSH_BATCH_SIZE = 1000
MAX_CONCURRENT_READS = 16
"""Maximum number of stored job results that are read concurrently.

A result can be megabytes in size, and on a gateway any external client can trigger a read.
"""
MAX_STORE_WAITERS = 10_000
"""Maximum number of requests that wait for the store during an outage."""
STORE_RETRY_SECONDS = 0.5
MAX_EVENT_STREAMS = 1000
"""Maximum number of status URLs that are streamed at once. Each costs four store reads per second."""
EVENT_POLL_SECONDS = 0.5
EVENT_KEEPALIVE_SECONDS = 15.0
"""The interval of comments in an idle event stream, which keep proxies from closing it (HTML Standard, section 9.2.7)."""
_KEEPALIVE_COMMENT = b":\n\n"


class _AcceptedJob(Struct, frozen=True):
    callee: str
    accepted_ms: int


class _RememberedJob(Struct):
    callee: str
    pending_at_ms: int
    """The latest mesh time at which the job was written to the store, or found pending there."""


class RequestsApi:
    """Handles `/v1/requests/<id>`: status queries and cancellations of jobs.

    `ApiRouter` authorizes DELETE requests before they reach this class.

    Args:
        store: Holds the jobs and their results.
        clock: Provides the mesh time.
        service: Name of this service.
        claim_check: Provides the bodies that are in the object store.
        signing_keys: The keys from which the IDs and the object keys of jobs are derived.
        result_ttl: The lifetime of a result, in seconds.
        get_parents: Returns the running jobs that may be waiting for the requested job.
        lost_outcomes: Decides when a job without a result stops being pending.
        outages: Knows which jobs can have started without a record.
    """

    def __init__(
        self,
        store: Store,
        clock: Clock,
        service: str,
        claim_check: ClaimCheck,
        signing_keys: SigningKeys,
        result_ttl: float,
        get_parents: Callable[[], Parents],
        lost_outcomes: LostOutcomeDetector,
        outages: RecordOutages,
    ) -> None:
        self._lost_outcomes = lost_outcomes
        self._outages = outages
        self._get_parents = get_parents
        self._result_ttl = result_ttl
        self._store = store
        self._clock = clock
        self._job_writer = JobWriter(store)
        self._event_streams: set[BodyStream] = set()
        self._store_waiter_count = 0
        self._is_draining = False
        self._claim_check = claim_check
        self._signing_keys = signing_keys
        self._service = service
        self._unwritten_jobs: OrderedDict[str, _AcceptedJob] = OrderedDict()
        """The jobs that are not yet in the store, by ID."""
        self._remembered_jobs: OrderedDict[str, _RememberedJob] = OrderedDict()
        """The latest jobs that have left `_unwritten_jobs`."""
        self._read_semaphore = asyncio.Semaphore(MAX_CONCURRENT_READS)
        self._flush_loop = FlushLoop("record accepted calls", self._unwritten_jobs, self._flush, FLUSH_INTERVAL_SECONDS)
        self._tasks = BackgroundTasks()

    async def close(self) -> None:
        """Write the remaining accepted jobs to the store."""
        await self._tasks.close()
        await self._flush_loop.close()
        await self._job_writer.close()

    def list_unwritten(self) -> list[JobWrite]:
        return self._job_writer.list_unwritten()

    def abort_event_streams(self) -> None:
        """Abort the present and future event streams, so that they do not delay a shutdown. Clients reconnect."""
        self._is_draining = True
        for stream in list(self._event_streams):
            stream.abort("the sidecar is stopping")

    async def share_signing_key(self) -> None:
        with suppress(StoreUnavailableError):  # recording a job tries again
            await self._signing_keys.share(PENDING_CALL_TTL_SECONDS + self._result_ttl)

    def on_accepted(self, request: Request, topic: str) -> None:
        """Record a job that the broker or the spool has accepted."""
        self._job_writer.put_accepted(request, topic)
        self._lost_outcomes.on_pending(request.id)
        callee = get_topic_service(topic)
        self._unwritten_jobs[request.id] = _AcceptedJob(callee, request.durable.accepted_ms)
        if len(self._unwritten_jobs) > MAX_UNWRITTEN_JOBS:
            self._unwritten_jobs.popitem(last=False)
        self._flush_loop.wake()

    def get_callee(self, job_id: str) -> str:
        """Return the service that a job was sent to, or "" if this sidecar did not accept the job."""
        job = self._unwritten_jobs.get(job_id) or self._remembered_jobs.get(job_id)
        return "" if job is None else job.callee

    def handle(self, exchange: HttpExchange, parsed_headers: SplitHeaders, target: bytes) -> None:
        method = exchange.request.method
        path, _, query = target.partition(b"?")
        job_id = path.removeprefix(REQUESTS_PATH_PREFIX).decode("latin-1")
        ends_wait = method == b"DELETE" and job_id.endswith("/wait")
        reads_labels = method != b"DELETE" and job_id.endswith("/labels")
        if ends_wait or reads_labels:
            job_id, _, _ = job_id.rpartition("/")
        if method not in (b"GET", b"HEAD", b"DELETE"):
            hint = "use GET to read the outcome, or DELETE to cancel"
            exchange.respond(method_not_allowed_response(b"GET, HEAD, DELETE", hint))
            return
        if not is_valid_message_id(job_id):
            exchange.respond(_not_found_response(job_id))
            return
        parent_id = dict(parse_qsl(query.decode("latin-1"))).get("parent", "")
        accept = (get_header(exchange.request.headers, b"accept") or b"") if method == b"GET" else b""
        if ends_wait:
            operation = partial(_abandon_wait, self._get_parents().find_child(job_id, parent_id))
        elif reads_labels:
            operation = partial(self._read_labels, job_id)
        elif method == b"DELETE":
            operation = partial(self._cancel, job_id)
        else:
            operation = partial(self.get_status, job_id, accept, parent_id)
        timeout_ms = parse_timeout_header(parsed_headers.control_headers)
        deadline_ms = parse_deadline_header(parsed_headers.control_headers)
        # A poll does not wait, because its client repeats it anyway.
        is_poll = method != b"DELETE" and timeout_ms is None and not _asks_for_events(accept)
        wait_seconds = 0.0 if is_poll else get_server_wait_seconds(timeout_ms, deadline_ms, self._clock.mesh_ms())
        disconnected = asyncio.Event()
        exchange.on_disconnect(disconnected.set)
        response_coroutine = self._wait_for_store(operation, wait_seconds, disconnected)
        self._tasks.start(self._respond(exchange, job_id, response_coroutine), "handle /v1/requests")

    async def _wait_for_store(
        self, operation: Callable[[], Awaitable[HttpResponse]], wait_seconds: float, disconnected: asyncio.Event
    ) -> HttpResponse:
        """Repeat an idempotent operation while the store is unreachable.

        Raises:
            StoreUnavailableError: The time has passed, the client has disconnected, too many requests are waiting, or
                the store is full.
        """
        deadline = self._clock.monotonic() + wait_seconds
        while True:
            try:
                return await operation()
            except StoreFullError:
                raise
            except StoreUnavailableError:
                remaining_seconds = deadline - self._clock.monotonic()
                if remaining_seconds <= 0 or self._store_waiter_count >= MAX_STORE_WAITERS:
                    raise
                self._store_waiter_count += 1
                try:
                    await wait_for_event(disconnected, min(STORE_RETRY_SECONDS, remaining_seconds))
                finally:
                    self._store_waiter_count -= 1
                if disconnected.is_set() or remaining_seconds <= STORE_RETRY_SECONDS:
                    raise

    async def _respond(self, exchange: HttpExchange, job_id: str, response_coroutine: Awaitable[HttpResponse]) -> None:
        try:
            response = await response_coroutine
        except StoreUnavailableError as store_error:
            detail = f"the registry server, which stores job results, is unavailable: {store_error}"
            response = Problem(Code.UNAVAILABLE, detail).as_response()
        except DecodeError as error:
            response = Problem(Code.BAD_GATEWAY, f"the stored result cannot be decoded: {error}").as_response()
        if response.stream is not None and not exchange.accepts_stream:
            response.stream.cancel()
            detail = "the response must be streamed, and this client cannot receive a stream: upgrade the SDK"
            response = Problem(Code.TOO_LARGE, detail).as_response()
        response.headers.append((b"Meshq-Message-Id", job_id.encode()))
        exchange.respond(response)

    async def _read_caller_record_with_retry(self, job_id: str) -> RequestRecord | None:
        """Read the caller's record, and read it again if another instance may be about to write it."""
        record = await self._read_caller_record(job_id)
        if record is None and not self.get_callee(job_id):
            await asyncio.sleep(LOOKUP_RETRY_SECONDS)
            record = await self._read_caller_record(job_id)
        return record

    async def _read_caller_record(self, job_id: str) -> RequestRecord | None:
        is_just_accepted = job_id in self._unwritten_jobs  # an expired result then belongs to an earlier submission
        async with self._read_semaphore:
            record = await self._store.get_request(self._service, job_id)
        return record._replace(expired=False) if record is not None and is_just_accepted else record

    async def get_status(self, job_id: str, accept: bytes, parent_id: str = "") -> HttpResponse:
        """Return `get_outcome`, or a stream of server-sent events if the Accept header asks for one.

        `parent_id` names the running job that makes the request, if that is known.

        Raises:
            StoreUnavailableError: As for `get_outcome`.
        """
        child = self._get_parents().find_child(job_id, parent_id)
        if not _asks_for_events(accept):
            return await (self.get_outcome(job_id) if child is None else self._poll_child(child))
        outcome = await self.get_outcome(job_id, with_blob=False)
        if get_header(outcome.headers, b"meshq-request-status") is None:  # unknown or expired
            while child is not None and child.parent.is_waiting:
                await child.parent.try_resume()
            return outcome
        if len(self._event_streams) >= MAX_EVENT_STREAMS:
            return Problem(Code.OVERLOADED, "too many status URLs are being streamed: poll instead").as_response()
        stream = BodyStream()
        self._event_streams.add(stream)
        self._tasks.start(self._write_events(job_id, outcome, stream, parent_id), "stream the state of a job")
        headers = [(b"Content-Type", b"text/event-stream"), (b"Cache-Control", b"no-store")]
        return HttpResponse(200, headers, stream=stream)

    async def _poll_child(self, child: Child) -> HttpResponse:
        """Return a child's status to its parent. A single poll is no wait, because the handler may work after it."""
        child.poll_count += 1
        outcome = await self.get_outcome(child.id)
        if _is_pending(outcome):
            if child.poll_count > 1:
                await self._get_parents().follow(child)
            return parent_requeued_response() if child.parent.is_requeued else outcome
        if not child.parent.is_waiting:
            return outcome
        if outcome.stream is not None:
            outcome.stream.cancel()
        del outcome  # many requests may be held, and their results may be large
        return await self.get_outcome(child.id) if await child.parent.try_resume() else self._withhold(child)

    async def _follow_streamed_child(self, child: Child, outcome: HttpResponse) -> HttpResponse:
        """Return the status to report to a parent that streams its child's."""
        if _is_pending(outcome):
            await self._get_parents().follow(child)
            return parent_requeued_response() if child.parent.is_requeued else outcome
        return outcome if await child.parent.try_resume() else self._withhold(child)

    def _withhold(self, child: Child) -> HttpResponse:
        """Report a finished child as running, because its parent may not continue yet."""
        return _pending_response(child.id, JobRecord(state=JobState.RUNNING).describe(self._clock.mesh_ms()))

    async def _write_events(self, job_id: str, outcome: HttpResponse, stream: BodyStream, parent_id: str) -> None:
        """Write an event for each change. The last one describes the finished job, and has no result body."""
        last_data = b""
        keepalive_at = 0.0
        child: Child | None = None
        try:
            while await wait_writable(stream):
                child = child or self._get_parents().find_child(job_id, parent_id)
                if child is not None:
                    outcome = await self._follow_streamed_child(child, outcome)
                status = get_header(outcome.headers, b"meshq-request-status")
                if status is None:  # the record is gone; a reconnecting client gets the error
                    return
                data = _to_event_data(job_id, outcome, status)
                if data != last_data or self._clock.monotonic() >= keepalive_at:
                    stream.write(_KEEPALIVE_COMMENT if data == last_data else b"data: %b\n\n" % data)
                    last_data = data
                    keepalive_at = self._clock.monotonic() + EVENT_KEEPALIVE_SECONDS
                if status != b"pending":
                    stream.end()
                    return
                if self._is_draining:
                    return
                await asyncio.sleep(EVENT_POLL_SECONDS)
                with suppress(StoreUnavailableError):  # the stream continues when the store is back
                    outcome = await self._read_outcome(job_id, with_blob=False)
        finally:
            self._event_streams.discard(stream)
            stream.abort("the job's state is no longer available from this sidecar")

    async def get_outcome(self, job_id: str, *, with_blob: bool = True) -> HttpResponse:
        """Return the response to `GET /v1/requests/<job_id>`. A body from the object store is its `stream`.

        Raises:
            StoreUnavailableError: The store is unavailable, and this sidecar did not accept the job itself.
        """
        try:
            return await self._read_outcome(job_id, with_blob=with_blob)
        except StoreUnavailableError:
            if self.get_callee(job_id):
                return _pending_response(job_id, job_fields={})  # its state is unknown
            raise

    async def _read_job_unless_final(self, job_id: str, callee: str, record: RequestRecord | None) -> JobRecord | None:
        """Return the job's record, or None if the job's stored result is its current outcome."""
        if record is None or not _is_finished(record):
            return await self._read_callee_record(job_id, callee)
        may_be_reopened = record.expired or _is_dead_lettered(record)
        if not may_be_reopened:
            return None
        job = await self._read_callee_record(job_id, callee)
        has_ended_again = job.state == JobState.FAILED or (record.expired and job.is_finished)
        return job if job.is_reopened and not has_ended_again else None

    async def _read_callee_record(self, job_id: str, callee: str) -> JobRecord:
        """Return the job's record, after writing an acceptance that this sidecar still has in its queue."""
        await self._job_writer.write_queued(callee, self._service, [job_id])
        return await self._store.get_job(callee, self._service, job_id) or JobRecord()

    async def _is_lost(self, job_id: str, callee: str) -> bool:
        """Return whether a job that has no `RequestRecord` may have finished, and its result may be gone."""
        if job_id in self._unwritten_jobs or self._job_writer.get(callee, self._service, job_id):
            return False
        job = await self._store.get_job(callee, self._service, job_id)
        return job is None or job.state in (JobState.SUCCEEDED, JobState.FAILED)

    async def _read_outcome(self, job_id: str, *, with_blob: bool) -> HttpResponse:
        record = await self._read_caller_record_with_retry(job_id)
        callee = self.get_callee(job_id) if record is None else record.callee
        if not callee:
            return _not_found_response(job_id)
        remembered = self._remembered_jobs.get(job_id)
        if record is None and await self._is_lost(job_id, callee):
            if remembered is not None and self._clock.mesh_ms() < remembered.pending_at_ms + LOST_RECORD_GRACE_MS:
                return _pending_response(job_id, job_fields={})
            return _not_found_response(job_id)
        job = await self._read_job_unless_final(job_id, callee, record)
        if job is not None:
            if remembered is not None:
                remembered.pending_at_ms = self._clock.mesh_ms()
            if job.state == JobState.CANCELLED:
                return _cancelled_response()
            if await self._lost_outcomes.is_lost(job_id, callee, job):
                return _not_found_response(job_id)
            if job.parent:
                self._get_parents().on_pending_child(job_id, callee, job)
            if job.is_finished:  # its result is on the way
                job = replace(job, state=JobState.RUNNING)
            return _pending_response(job_id, job.describe(self._clock.mesh_ms()) | {"labels": split_labels(job.labels)})
        assert record is not None
        self._remembered_jobs.pop(job_id, None)
        self._lost_outcomes.on_result(job_id)
        return await self._read_result(record, with_blob=with_blob)

    async def _read_labels(self, job_id: str) -> HttpResponse:
        """Return a job's labels. They are not sent with its result, because that would take another store read."""
        record = await self._read_caller_record_with_retry(job_id)
        callee = self.get_callee(job_id) if record is None else record.callee
        if not callee:
            return _not_found_response(job_id)
        job = await self._read_callee_record(job_id, callee)
        return json_response(split_labels(job.labels))

    async def _read_result(self, record: RequestRecord, *, with_blob: bool) -> HttpResponse:
        if record.expired:
            detail = "the job's result is no longer stored: it is older than MESHQ_RESULT_TTL"
            return problem_response(410, "Gone", detail, Code.RESPONSE_NOT_STORED)
        if record.status is not None:  # only the HTTP status was kept
            return _not_stored_response(record.status)
        assert record.result is not None
        message = _decode_result(record.result)
        blob = get_result_blob(message)
        if with_blob and blob is not None:
            return await self._open_blob_result(message, blob, record.callee)
        return _result_response(message)

    async def _open_blob_result(self, message: Response | ErrorReply, blob: BlobRef, callee: str) -> HttpResponse:
        try:
            stream = await self._claim_check.open_result(blob, callee, message.id)
        except BlobMissingError:
            detail = "the job's result is missing from the object store: check MESHQ_BLOB_URL of both services"
            return problem_response(410, "Gone", detail, Code.RESPONSE_NOT_STORED)
        except BlobError as error:
            is_temporary = isinstance(error, BlobUnavailableError)
            code = Code.UNAVAILABLE if is_temporary else Code.BAD_GATEWAY
            return Problem(code, f"cannot read the job's result: {error}").as_response()
        return _result_response(message)._replace(stream=stream)

    async def _cancel(self, job_id: str) -> HttpResponse:
        record = await self._read_caller_record_with_retry(job_id)
        callee = self.get_callee(job_id) if record is None else record.callee
        if not callee or (record is None and await self._is_lost(job_id, callee)):
            return _not_found_response(job_id)
        if record is not None and await self._read_job_unless_final(job_id, callee, record) is None:
            was_cancelled = record.result and _decode_result(record.result).failure_reason == CANCELLED_REASON
            outcome = CancelOutcome.CANCELLED if was_cancelled else CancelOutcome.FINISHED
        else:
            await self._job_writer.write_queued(callee, self._service, [job_id])  # it may reopen a failed job
            outcome = await cancel_job(self._store, callee, self._service, job_id, CANCELLED_BY_CALLER)
            if outcome is CancelOutcome.CANCELLED and await self._may_have_started_unclaimed(job_id, callee):
                outcome = CancelOutcome.REQUESTED
        if outcome is CancelOutcome.FINISHED:
            return conflict_response("the job has finished and cannot be cancelled")
        if outcome is CancelOutcome.REQUESTED:
            return json_response({"id": job_id, "status": "pending", "cancelRequested": True}, 202)
        if self._claim_check.is_enabled:  # the job may have a stored body
            blob_key = make_job_blob_key(self._service, self._signing_keys.own_key, callee, job_id)
            self._claim_check.delete_soon(str(blob_key))
        return HttpResponse(204, headers=[])

    async def _may_have_started_unclaimed(self, job_id: str, callee: str) -> bool:
        if not self._outages.may_hide_start(accepted_ms=self._clock.mesh_ms()):  # saves a read
            return False
        job = await self._read_callee_record(job_id, callee)
        is_due = job.due_ms < self._clock.mesh_ms() + LEASE_MS
        return is_due and not job.claimed_ms and self._outages.may_hide_start(job.created_ms)

    async def _flush(self) -> bool:
        """Write the accepted jobs to the store. Return False if the store is unavailable."""
        batch_count = math.ceil(len(self._unwritten_jobs) / FLUSH_BATCH_SIZE)
        for _ in range(batch_count):
            batch = dict(islice(self._unwritten_jobs.items(), FLUSH_BATCH_SIZE))
            job_ids_by_callee: defaultdict[str, list[str]] = defaultdict(list)
            for job_id, job in batch.items():
                job_ids_by_callee[job.callee].append(job_id)
            try:
                await self._signing_keys.extend(PENDING_CALL_TTL_SECONDS + self._result_ttl)
                for callee, job_ids in job_ids_by_callee.items():
                    await self._store.record_accepted(self._service, callee, job_ids, PENDING_CALL_TTL_SECONDS)
            except StoreFullError:
                # A full store still accepts results. If a job's acceptance were written after its result had expired,
                # the job would appear pending. So give up on the jobs that are older than half of a result's lifetime.
                cutoff_ms = self._clock.mesh_ms() - self._result_ttl * 1000 / 2
                self._remove_from_unwritten(self._list_unwritten_before(cutoff_ms))
                return False
            except StoreUnavailableError as store_error:
                logger.debug("failed to record accepted calls in the store: %s", store_error)
                self._outages.on_redis_lost()
                return False
            self._remove_from_unwritten(batch)
        return True

    def _list_unwritten_before(self, cutoff_ms: float) -> dict[str, _AcceptedJob]:
        jobs = {}
        for job_id, job in self._unwritten_jobs.items():
            if job.accepted_ms >= cutoff_ms:
                break
            jobs[job_id] = job
        return jobs

    def _remove_from_unwritten(self, jobs: dict[str, _AcceptedJob]) -> None:
        for job_id, job in jobs.items():
            self._unwritten_jobs.pop(job_id, None)
            self._remembered_jobs[job_id] = _RememberedJob(job.callee, pending_at_ms=self._clock.mesh_ms())
        while len(self._remembered_jobs) > MAX_REMEMBERED_CALLEES:
            self._remembered_jobs.popitem(last=False)


async def _abandon_wait(child: Child | None) -> HttpResponse:
    """Return 204 if the child's parent may continue without the outcome, or 202 if it must ask again."""
    if child is None or child.parent.is_aborted:
        return HttpResponse(204, headers=[])
    child.poll_count = 0  # so that a poll that is still in progress does not start the wait again
    if await child.parent.try_resume():
        return HttpResponse(204, headers=[])
    return json_response({"waiting": True}, 202)


def _asks_for_events(accept: bytes) -> bool:
    return b"text/event-stream" in accept.lower()


def _is_pending(outcome: HttpResponse) -> bool:
    return get_header(outcome.headers, b"meshq-request-status") == b"pending"


def _is_finished(record: RequestRecord) -> bool:
    return record.expired or record.result is not None or record.status is not None


def _is_dead_lettered(record: RequestRecord) -> bool:
    """Return whether the job's message was dead-lettered."""
    if record.result is not None:
        return _decode_result(record.result).failure_reason not in ("", CANCELLED_REASON)
    return record.status is not None and not is_completed(record.status)


def _decode_result(result: bytes) -> Response | ErrorReply:
    (message,) = decode(result)
    assert isinstance(message, Response | ErrorReply)
    return message


def _result_response(message: Response | ErrorReply) -> HttpResponse:
    if message.failure_reason == CANCELLED_REASON:
        return _cancelled_response()
    response = as_result_response(message, "GET")
    response.headers.append((b"Meshq-Job-State", b"failed" if message.failure_reason else b"succeeded"))
    return response


def _cancelled_response() -> HttpResponse:
    response = problem_response(410, "Gone", CANCELLED_PROBLEM.detail)
    response.headers.append((b"Meshq-Request-Status", b"failed"))
    response.headers.append((b"Meshq-Request-Reason", CANCELLED_REASON.encode()))
    response.headers.append((b"Meshq-Job-State", b"cancelled"))
    return response


def _to_event_data(job_id: str, outcome: HttpResponse, status: bytes) -> bytes:
    """Convert a response of `get_outcome` to one line of JSON. `status` is its Meshq-Request-Status."""
    if status == b"pending":
        return json.dumps(json.loads(outcome.body or b"")).encode()
    event = {"id": job_id, "status": status.decode()}
    if state := get_header(outcome.headers, b"meshq-job-state"):
        event["state"] = state.decode()
    if reason := get_header(outcome.headers, b"meshq-request-reason"):
        event["reason"] = reason.decode()
    return json.dumps(event).encode()


def _not_stored_response(status: int) -> HttpResponse:
    detail = f"the app returned {status}, but the response was not stored: it was too large, or the store was full"
    response = Problem(Code.RESPONSE_NOT_STORED, detail).as_response()
    response.headers.append((b"Meshq-Request-Status", b"done" if is_completed(status) else b"failed"))
    response.headers.append((b"Meshq-Job-State", b"succeeded" if is_completed(status) else b"failed"))
    response.headers.append((b"Meshq-Request-Code", b"%d" % status))
    return response


def _pending_response(job_id: str, job_fields: dict[str, Any]) -> HttpResponse:
    response = json_response({"id": job_id, "status": "pending", **job_fields}, 202)
    response.headers.extend([(b"Retry-After", b"1"), (b"Meshq-Request-Status", b"pending")])
    return response


def _not_found_response(job_id: str) -> HttpResponse:
    return problem_response(
        404,
        "No such request",
        f"this service has sent no job with the id {job_id[:64]!r}, or its record has expired or was lost",
    )
