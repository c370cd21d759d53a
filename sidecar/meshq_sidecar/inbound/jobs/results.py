"""Finds room for the results of the jobs that this service runs (docs/internals/job-record.md#results).

The *store* is Redis. A body that exceeds its quota goes to the *object store*, which `BodyStore` manages.
"""

import asyncio
import logging

from msgspec.structs import replace

from meshq.core.delivery.blob_keys import BlobKind
from meshq.core.delivery.idempotency import is_storable
from meshq.core.jobs.record import RESULT_NOT_STORED, RESULT_NOT_STORED_ERROR, JobState
from meshq.core.jobs.results import CANCELLED_REASON, Result
from meshq.core.jobs.updates import Report
from meshq.core.protocol.message import Request, Response
from meshq.core.protocol.message_codec import encode
from meshq.interfaces import BlobError, StoreUnavailableError
from meshq.messaging.durable.body_store import BodyStore
from meshq_sidecar.inbound.context import InboundContext
from meshq_sidecar.inbound.delivery.message import Message

logger = logging.getLogger(__name__)

WRITE_RETRY_SECONDS = 0.5
"""It is well within the time for which other instances leave a lease alone after an outage (see `redis_outages`)."""
REFERENCE_BYTES = 256
"""The approximate size of a reference to the object store. Moving a smaller body would free nothing."""


class ResultFitter:
    """Decides in which form a result is stored: whole, with its body in the object store, or as only a status."""

    def __init__(self, context: InboundContext, body_store: BodyStore) -> None:
        self._context = context
        self._body_store = body_store
        self._waiting_callers: list[str] = []
        """The caller of each result that is on its way to the object store."""

    def is_blocked(self, caller: str) -> bool:
        """Return whether one of the caller's results waits for the object store, so that the next would wait too."""
        return caller in self._waiting_callers and bool(self._body_store.store.error)

    async def fit(self, report: Report, message: Message, result: Result) -> Report:
        """Return a final report with as much of its result as fits, after waiting for the stores if they are down.

        A success whose response is lost gets a reason. It does not become a failure, because the work is done.
        """
        report = await self._fit_result(report, message, result)
        is_success = report.state is JobState.SUCCEEDED
        is_replaced_by_error = is_success and not isinstance(result, Response)
        if report.result is not None and not is_replaced_by_error:
            return report
        self._context.metrics.count("result_not_stored")
        if not is_success:
            return report
        logger.warning("job %s from %s: %s", result.id, message.sender.name, RESULT_NOT_STORED_ERROR)
        return replace(report, reason=RESULT_NOT_STORED)

    async def _fit_result(self, report: Report, message: Message, result: Result) -> Report:
        assert report.result is not None
        caller = message.sender.name
        size = len(report.result)
        if is_storable(report.result) and await self._reserve(caller, size, report.result_ttl_ms, is_reference=False):
            return report
        if self._body_store.is_enabled:
            freed_bytes = max(0, len(result.body) - REFERENCE_BYTES) if isinstance(result, Response) else 0
            if await self._reserve(caller, size - freed_bytes, report.result_ttl_ms, is_reference=True):
                if not (isinstance(result, Response) and freed_bytes):
                    return report
                if (moved := await self._move_body(message, result)) is not None:
                    return replace(report, result=encode(moved))
        return replace(report, result=None)

    async def _reserve(self, caller: str, size: int, ttl_ms: int, *, is_reference: bool) -> bool:
        context = self._context
        service = context.identity.service
        while True:
            try:
                return await context.store.reserve_result(service, caller, size, ttl_ms, is_reference=is_reference)
            except StoreUnavailableError as error:
                context.outages.on_failure(error)
            await asyncio.sleep(WRITE_RETRY_SECONDS)

    async def _move_body(self, message: Message, result: Response) -> Response | None:
        caller = message.sender.name
        key = self._body_store.make_key(BlobKind.RESULT, caller, result.id)
        self._waiting_callers.append(caller)
        message.handle.waits_for_object_store = True
        try:
            return replace(result, body=b"", blob=await self._body_store.put_result(key, result.body))
        except BlobError as error:
            logger.error("the result of job %s exceeds Redis's quota, and is not stored: %s", result.id, error)
            return None
        finally:
            message.handle.waits_for_object_store = False
            self._waiting_callers.remove(caller)


def get_result_ttl_ms(context: InboundContext, job: Request) -> int:
    """Return the caller's MESHQ_RESULT_TTL, or 0. A schedule's run is this service's own job, but no sidecar has sent it."""
    return context.result_ttl_ms if job.durable_options.scheduled_ms else job.durable_options.result_ttl_ms


def trace_result(context: InboundContext, topic: str, result: Result) -> None:
    """Record the last step of a job's trace."""
    status = str(result.status) if isinstance(result, Response) else result.code
    if result.failure_reason == CANCELLED_REASON:
        status = CANCELLED_REASON
    context.journal.record_event(result.id, context.clock.monotonic(), "result", topic, status)
    if context.tracer is not None and result.traceparent:
        headers = [(b"traceparent", result.traceparent.encode())]
        context.tracer.record_event(headers, "result", topic, result.id)
