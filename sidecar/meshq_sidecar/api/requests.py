"""`/v1/requests/<id>`: returns the outcome of a durable call, or cancels the call.

Calls are recorded in the store, which all instances of the service share. Accepted calls are written in background
batches, so that no call waits for the store. During a store outage, the sidecar can still report the calls that it
accepted itself as pending.
"""

import asyncio
import logging
from collections import OrderedDict, defaultdict
from collections.abc import Awaitable
from itertools import islice
from typing import Any

from meshq.core.blobs import BlobRef
from meshq.core.delivery.claim_check import make_call_key
from meshq.core.delivery.results import CANCELLED_REASON, as_result_response, get_result_blob
from meshq.core.errors import Code, Problem
from meshq.core.http import (
    HttpResponse,
    SplitHeaders,
    conflict_response,
    json_response,
    method_not_allowed_response,
    problem_response,
)
from meshq.core.protocol.message import ErrorReply, Response, is_valid_message_id
from meshq.core.protocol.message_codec import DecodeError, decode, encode_error_reply
from meshq.core.registry.views import format_unix_ms
from meshq.interfaces import (
    BlobError,
    BlobMissingError,
    BlobUnavailableError,
    FailedAttempt,
    HttpExchange,
    RequestRecord,
    Store,
    StoreUnavailableError,
)
from meshq.messaging.claim_check import ClaimCheck
from meshq.tasks import BackgroundTasks

logger = logging.getLogger(__name__)

REQUESTS_PATH_PREFIX = b"/v1/requests/"
MAX_UNRECORDED_CALLS = 100_000
"""Maximum number of accepted durable calls waiting to be written to the store. Above it, the oldest are dropped."""
MAX_RECORDED_CALLS = 10_000
"""Number of durable calls that stay in memory after they are written to the store, in case it loses data."""
PENDING_CALL_TTL_SECONDS = 14 * 24 * 3600.0
"""How long the store keeps the record of a durable call that has no result yet.

It exceeds the longest possible delivery delay plus the time for all retries.
"""
FLUSH_INTERVAL_SECONDS = 0.05
FLUSH_RETRY_SECONDS = 1.0
"""Delay before the next attempt to write accepted calls to the store, after the store was unavailable."""
LOOKUP_RETRY_SECONDS = 0.1
"""Delay before a call that is not in the store is looked up a second time.

Another instance may have just accepted the call and not written its record yet.
"""
FLUSH_BATCH_SIZE = 1000
MAX_CONCURRENT_READS = 16
"""Maximum number of stored call results that are read concurrently.

A result can be megabytes in size, and on a gateway any external client can trigger a read.
"""


class RequestsApi:
    """Handles `/v1/requests/<id>`: status queries and cancellations of durable calls.

    `ApiRouter` authorizes DELETE requests before they reach this class.

    Args:
        store: Holds the calls and their results.
        service: Name of this service.
        claim_check: Provides the bodies that are in the object store.
        secret: The key from which the object keys of calls are derived (`Broker.secret`).
    """

    def __init__(self, store: Store, service: str, claim_check: ClaimCheck, secret: bytes) -> None:
        self._store = store
        self._claim_check = claim_check
        self._secret = secret
        self._service = service
        self._unrecorded_calls: OrderedDict[str, str] = OrderedDict()
        """Maps call ids to the called service, for accepted calls that are not yet written to the store."""
        self._recorded_calls: OrderedDict[str, str] = OrderedDict()
        self._read_semaphore = asyncio.Semaphore(MAX_CONCURRENT_READS)
        self._is_flushing = False
        self._tasks = BackgroundTasks()

    async def close(self) -> None:
        """Write the remaining accepted calls to the store."""
        self._is_flushing = True  # prevents a new flush task from starting
        await self._tasks.close()
        while self._unrecorded_calls and await self._flush_batch():
            pass

    def on_accepted(self, call_id: str, callee: str) -> None:
        self._unrecorded_calls[call_id] = callee
        if len(self._unrecorded_calls) > MAX_UNRECORDED_CALLS:
            self._unrecorded_calls.popitem(last=False)
        if not self._is_flushing:
            self._is_flushing = True
            self._tasks.start(self._flush_loop(), "record accepted calls")

    def get_callee(self, call_id: str) -> str:
        """Return the service that a call was sent to, or "" if this sidecar did not accept the call."""
        return self._unrecorded_calls.get(call_id) or self._recorded_calls.get(call_id, "")

    def handle(self, exchange: HttpExchange, parsed_headers: SplitHeaders, target: bytes) -> None:
        method = exchange.request.method
        call_id = target.partition(b"?")[0][len(REQUESTS_PATH_PREFIX) :].decode("latin-1")
        if method not in (b"GET", b"HEAD", b"DELETE"):
            exchange.respond(
                method_not_allowed_response(b"GET, HEAD, DELETE", "use GET to read the outcome, or DELETE to cancel")
            )
        elif not is_valid_message_id(call_id):
            exchange.respond(_not_found_response(call_id))
        else:
            pending_response = self._cancel(call_id) if method == b"DELETE" else self.get_outcome(call_id)
            self._tasks.start(self._respond(exchange, call_id, pending_response), "handle /v1/requests")

    async def _respond(self, exchange: HttpExchange, call_id: str, pending_response: Awaitable[HttpResponse]) -> None:
        try:
            response = await pending_response
        except StoreUnavailableError as store_error:
            detail = f"the registry server, which stores request outcomes, is unavailable: {store_error}"
            response = Problem(Code.UNAVAILABLE, detail).as_response()
        except DecodeError as error:
            response = Problem(Code.BAD_GATEWAY, f"the stored result cannot be decoded: {error}").as_response()
        if response.stream is not None and not exchange.accepts_stream:
            response.stream.cancel()
            detail = "the result exceeds MESHQ_MAX_BODY, and this client cannot receive a stream: upgrade the SDK"
            response = Problem(Code.TOO_LARGE, detail).as_response()
        response.headers.append((b"Meshq-Message-Id", call_id.encode()))
        exchange.respond(response)

    async def _look_up_record(self, call_id: str) -> RequestRecord | None:
        record = await self._read_record(call_id)
        if record is None and not self.get_callee(call_id):
            await asyncio.sleep(LOOKUP_RETRY_SECONDS)
            record = await self._read_record(call_id)
        return record

    async def _read_record(self, call_id: str) -> RequestRecord | None:
        async with self._read_semaphore:
            return await self._store.get_request(self._service, call_id)

    async def get_outcome(self, call_id: str, *, with_stored_body: bool = True) -> HttpResponse:
        """Return the response to `GET /v1/requests/<call_id>`. A body from the object store is its `stream`.

        Raises:
            StoreUnavailableError: The store is unavailable, and this sidecar did not accept the call itself.
        """
        try:
            record = await self._look_up_record(call_id)
            # An operator may have replayed a failed call.
            may_be_retrying = record is not None and (not _is_finished(record) or _is_dead_lettered(record))
            failed_attempt = (
                await self._store.get_failed_attempt(record.callee, call_id)
                if record is not None and may_be_retrying
                else None
            )
        except StoreUnavailableError:
            if self.get_callee(call_id):
                return _pending_response(call_id)
            raise
        if record is None:
            return _pending_response(call_id) if self.get_callee(call_id) else _not_found_response(call_id)
        if failed_attempt is not None or not _is_finished(record):
            return _pending_response(call_id, failed_attempt)
        self._recorded_calls.pop(call_id, None)
        if record.expired:
            return problem_response(
                410,
                "Gone",
                "the call's result is no longer stored: it expired after one hour",
                Code.RESPONSE_NOT_STORED,
            )
        if record.status is not None:
            return _not_stored_response(record.status)
        assert record.result is not None
        message = _decode_result(record.result)
        if with_stored_body and (blob := get_result_blob(message)) is not None:
            return await self._open_stored_result(message, blob, record.callee)
        return _result_response(message)

    async def _open_stored_result(self, message: Response | ErrorReply, blob: BlobRef, callee: str) -> HttpResponse:
        try:
            stream = await self._claim_check.open_result(blob, callee, message.id)
        except BlobMissingError:
            detail = "the call's result is missing from the object store: check MESHQ_BLOB_URL of both services"
            return problem_response(410, "Gone", detail, Code.RESPONSE_NOT_STORED)
        except BlobError as error:
            is_temporary = isinstance(error, BlobUnavailableError)
            code = Code.UNAVAILABLE if is_temporary else Code.BAD_GATEWAY
            return Problem(code, f"cannot read the call's result: {error}").as_response()
        return _result_response(message)._replace(stream=stream)

    async def _cancel(self, call_id: str) -> HttpResponse:
        record = await self._look_up_record(call_id)
        callee = self.get_callee(call_id) if record is None else record.callee
        if not callee:
            return _not_found_response(call_id)
        if record is not None and _is_finished(record):
            if record.result is not None and _decode_result(record.result).failure_reason == CANCELLED_REASON:
                return HttpResponse(204, [])
            return conflict_response("the request is finished and cannot be cancelled")
        if not await self._store.cancel(callee, call_id):
            return conflict_response(f"{callee} has started the request, which can no longer be cancelled")
        # A cancellation is stored as a result, so that later requests see it.
        error_reply = ErrorReply(
            call_id,
            Code.UNAVAILABLE,
            "the call was cancelled before it started",
            False,
            failure_reason=CANCELLED_REASON,
        )
        await self._store.put_result(self._service, call_id, callee, encode_error_reply(error_reply), 410)
        if self._claim_check.is_enabled:  # the call may have a stored body
            self._claim_check.delete_soon(str(make_call_key(self._service, self._secret, callee, call_id)))
        return HttpResponse(204, [])

    async def _flush_loop(self) -> None:
        try:
            while self._unrecorded_calls:
                succeeded = await self._flush_batch()
                await asyncio.sleep(FLUSH_INTERVAL_SECONDS if succeeded else FLUSH_RETRY_SECONDS)
        finally:
            self._is_flushing = False

    async def _flush_batch(self) -> bool:
        """Write one batch of accepted calls to the store. Return False if the store is unavailable."""
        batch = dict(islice(self._unrecorded_calls.items(), FLUSH_BATCH_SIZE))
        call_ids_by_service: defaultdict[str, list[str]] = defaultdict(list)
        for call_id, callee in batch.items():
            call_ids_by_service[callee].append(call_id)
        try:
            for callee, call_ids in call_ids_by_service.items():
                await self._store.record_accepted(self._service, callee, call_ids, PENDING_CALL_TTL_SECONDS)
        except StoreUnavailableError as store_error:
            logger.debug("failed to record accepted calls in the store: %s", store_error)
            return False
        for call_id, callee in batch.items():
            self._unrecorded_calls.pop(call_id, None)
            self._recorded_calls[call_id] = callee
        while len(self._recorded_calls) > MAX_RECORDED_CALLS:
            self._recorded_calls.popitem(last=False)
        return True


def _is_finished(record: RequestRecord) -> bool:
    return record.expired or record.result is not None or record.status is not None


def _is_dead_lettered(record: RequestRecord) -> bool:
    """Return whether the call's message was dead-lettered."""
    if record.result is not None:
        return _decode_result(record.result).failure_reason not in ("", CANCELLED_REASON)
    return record.status is not None and record.status >= 400


def _decode_result(result: bytes) -> Response | ErrorReply:
    (message,) = decode(result)
    assert isinstance(message, Response | ErrorReply)
    return message


def _result_response(message: Response | ErrorReply) -> HttpResponse:
    if message.failure_reason == CANCELLED_REASON:
        response = problem_response(410, "Gone", "the call was cancelled before it started")
        response.headers.append((b"Meshq-Request-Status", b"failed"))
        response.headers.append((b"Meshq-Request-Reason", CANCELLED_REASON.encode()))
        return response
    return as_result_response(message, "GET")


def _not_stored_response(status: int) -> HttpResponse:
    detail = f"the app returned {status}, but the response was not stored: it was too large, or the store was full"
    response = Problem(Code.RESPONSE_NOT_STORED, detail).as_response()
    # A status of 400 or above means that the message was dead-lettered.
    response.headers.append((b"Meshq-Request-Status", b"failed" if status >= 400 else b"done"))
    response.headers.append((b"Meshq-Request-Code", b"%d" % status))
    return response


def _pending_response(call_id: str, failed_attempt: FailedAttempt | None = None) -> HttpResponse:
    """Build the 202 response for a pending call. `failed_attempt` is the last attempt, if a retry is scheduled."""
    body: dict[str, Any] = {"id": call_id, "status": "pending"}
    if failed_attempt is not None:
        body |= {
            "attempt": failed_attempt.attempt,
            "lastStatus": failed_attempt.status,
            "nextAt": format_unix_ms(failed_attempt.next_attempt_ms),
        }
    response = json_response(body, 202)
    response.headers.extend([(b"Retry-After", b"1"), (b"Meshq-Request-Status", b"pending")])
    return response


def _not_found_response(call_id: str) -> HttpResponse:
    return problem_response(
        404,
        "No such request",
        f"this service has made no durable call with the id {call_id[:64]!r}, or its record has expired",
    )
