"""The receiver's side of the claim check (docs/internals/claim-check.md)."""

import logging
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress
from functools import partial

from meshq.core.blobs import BlobRef
from meshq.core.delivery.claim_check import MIRRORED_SUFFIX, BlobKey, BlobKind
from meshq.core.delivery.completion import is_completed
from meshq.core.delivery.decisions import Completion, RetryAfterDelay, SendToDeadLetters
from meshq.core.delivery.idempotency import RetentionLimits
from meshq.core.errors import Code, Problem
from meshq.core.http import FailureKind, HttpResponse, RequestFailure
from meshq.core.protocol import dead_letters
from meshq.core.protocol.message import Request
from meshq.core.streams import BodyStream
from meshq.interfaces import BlobError, BlobUnavailableError, Store, StoreUnavailableError
from meshq.messaging.durable.claim_check import BlobDeniedError, ClaimCheck, read_paced
from meshq.stream_io import StreamAbortedError
from meshq.tasks import BackgroundTasks
from meshq_sidecar.inbound.app_client import AppOutcomeCallback
from meshq_sidecar.inbound.durable.consumers import DEFERRED_RETRY_DELAY_SECONDS, DurableJob
from meshq_sidecar.inbound.pipeline import InboundContext

logger = logging.getLogger(__name__)

FINISHED_TTL_SECONDS = RetentionLimits().unfinished_job_ttl
"""How long a call whose body was deleted stays marked as finished. It exceeds the longest delay plus all retries."""


class _ResponseTooLargeError(Exception):
    """A response exceeds MESHQ_MAX_STREAM_BODY."""


class StoredBodies:
    """Streams stored bodies to the app, stores its large responses, and deletes the bodies of finished calls.

    Args:
        context: The dependencies of the inbound pipelines.
        claim_check: Provides the object store.
        store: Records the finished calls whose bodies are deleted.
        max_stream_body: Maximum size of a stored body, in bytes.
    """

    def __init__(self, context: InboundContext, claim_check: ClaimCheck, store: Store, max_stream_body: int) -> None:
        self._app_client = context.app_client
        self._service = context.identity.service
        self._verifies_callers = context.verifies_callers
        self._max_body = context.intake_budget.max_body_bytes
        self._max_stream_body = max_stream_body
        self._claim_check = claim_check
        self._store = store
        self._is_store_unavailable = False
        self._tasks = BackgroundTasks()

    async def close(self) -> None:
        await self._tasks.close()

    def send(self, job: DurableJob, request: Request, on_done: AppOutcomeCallback) -> None:
        """Make one attempt, like `AppClient.send`.

        Before `on_done` is called, `job.body_decision` is set if the request's body could not be delivered, and
        `job.result_blob` if the response's body was stored.
        """
        if request.blob is None and not self._claim_check.is_enabled:
            job.cancel_request = self._app_client.send(request, job.source, job.sender, on_done)
        elif request.blob is None:
            self._send(job, request, None, on_done)
        else:
            self._app_client.limiter.acquire()  # reserves the slot until `AppClient` takes it
            self._tasks.start(self._open_and_send(job, request, request.blob, on_done), "open a stored body")

    def release(self, job: DurableJob) -> None:
        """Delete the stored body of a message that has finished for good, unless other messages share it."""
        assert job.request.blob is not None
        key = self._authorize(job, job.request.blob)
        if key is not None and key.kind != BlobKind.EVENT and not job.request.mirrored:
            self._claim_check.start_cleanup(self._mark_and_delete(key))

    async def _mark_and_delete(self, key: BlobKey) -> None:
        with suppress(StoreUnavailableError):  # without the mark, a duplicate needs the object; the sweep deletes it
            await self._store.put_offset(self._get_mark_name(key), 1, FINISHED_TTL_SECONDS)
            if key.kind == BlobKind.RESULT or key.token.endswith(MIRRORED_SUFFIX):
                self._claim_check.delete_later(str(key))
            else:
                await self._claim_check.delete(str(key))

    def _get_mark_name(self, key: BlobKey) -> str:
        return f"attempts:meshq.{self._service}.finished:{key}"  # a prefix that the service's Redis user may write

    def _authorize(self, job: DurableJob, ref: BlobRef) -> BlobKey | None:
        """Return the key in `ref` if it belongs to the job's message, otherwise None."""
        request, key = job.request, BlobKey.parse(ref.key)
        sender = job.sender.verified_name if self._verifies_callers else job.sender.name
        if job.source.holds_results:  # the id of a callback extends that of its call
            is_own = key.belongs_to(sender, BlobKind.RESULT, self._service, request.id.rpartition("-")[0])
        elif job.source.holds_calls:  # a mirrored copy has an id of its own
            call_id = key.message_id if request.mirrored else request.id
            is_own = key.belongs_to(sender, BlobKind.CALL, self._service, call_id)
        else:
            is_own = key.belongs_to(sender, BlobKind.EVENT, request.event, request.id)
        return key if is_own else None

    # --- the request --------------------------------------------------------------------------------------------------

    async def _open_and_send(
        self, job: DurableJob, request: Request, ref: BlobRef, on_done: AppOutcomeCallback
    ) -> None:
        body = None
        try:
            if self._authorize(job, ref) is None:
                job.body_decision = SendToDeadLetters(dead_letters.BODY_DENIED, str(BlobDeniedError()))
            elif ref.size > self._max_stream_body:
                detail = f"the body exceeds the limit of {self._max_stream_body} bytes (MESHQ_MAX_STREAM_BODY)"
                job.body_decision = SendToDeadLetters(dead_letters.TOO_LARGE, detail)
            else:
                body = await self._claim_check.store.open(ref)
                self._is_store_unavailable = False
        except BlobError as error:
            job.body_decision = await self._decide_after_error(job, ref, error)
        finally:
            self._app_client.limiter.release()
        if body is None:
            self._report(on_done, _BODY_FAILURE)
        else:
            self._send(job, request, body, on_done)

    async def _decide_after_error(
        self, job: DurableJob, ref: BlobRef, error: BlobError
    ) -> Completion | RetryAfterDelay | SendToDeadLetters:
        deferral = RetryAfterDelay(job.request, DEFERRED_RETRY_DELAY_SECONDS)
        if isinstance(error, BlobUnavailableError):
            if not self._is_store_unavailable:
                logger.warning("cannot read stored bodies: %s; their messages are retried until that works", error)
            self._is_store_unavailable = True
            return deferral
        try:
            if await self._store.get_offset(self._get_mark_name(BlobKey.parse(ref.key))) is None:
                return SendToDeadLetters(dead_letters.BODY_LOST, str(error))
        except StoreUnavailableError:
            return deferral
        job.reply_to = ""  # the result was sent for the first copy
        return Completion(Problem(Code.RESPONSE_NOT_STORED, "the message is a duplicate of a finished call"))

    def _send(self, job: DurableJob, request: Request, body: BodyStream | None, on_done: AppOutcomeCallback) -> None:
        on_outcome = partial(self._on_outcome, job, body, on_done)
        job.cancel_request = self._app_client.send(
            request, job.source, job.sender, on_outcome, stream=body, accepts_stream=job.expects_result
        )

    def _on_outcome(
        self,
        job: DurableJob,
        body: BodyStream | None,
        on_done: AppOutcomeCallback,
        outcome: HttpResponse | RequestFailure,
    ) -> None:
        if body is None and (isinstance(outcome, RequestFailure) or outcome.stream is None):
            on_done(outcome)
        else:
            self._tasks.start(self._finish_attempt(job, body, on_done, outcome), "finish an attempt")

    async def _finish_attempt(
        self,
        job: DurableJob,
        body: BodyStream | None,
        on_done: AppOutcomeCallback,
        outcome: HttpResponse | RequestFailure,
    ) -> None:
        if isinstance(outcome, HttpResponse) and outcome.stream is not None:
            job.cancel_request = outcome.stream.cancel
            outcome = await self._read_response(job, outcome, outcome.stream)
        if body is not None:
            body.cancel()
            if body.error:  # whatever the app responded, it has not seen the real body
                outcome = _BODY_FAILURE
                await self._on_body_aborted(job, body.error)
        self._report(on_done, outcome)

    async def _on_body_aborted(self, job: DurableJob, reason: str) -> None:
        """Decide about a job whose body was aborted. Only reading the object again shows whether it is damaged."""
        assert job.request.blob is not None
        if job.result_blob is not None:
            self._claim_check.delete_soon(job.result_blob.key)
            job.result_blob = None
        try:
            await self._claim_check.store.verify(job.request.blob)
            raise BlobUnavailableError(reason)
        except BlobError as error:
            job.body_decision = await self._decide_after_error(job, job.request.blob, error)

    def _report(self, on_done: AppOutcomeCallback, outcome: HttpResponse | RequestFailure) -> None:
        try:
            on_done(outcome)
        finally:  # the slot was offered while this job still counted toward the adaptive limit
            self._app_client.limiter.dispatch()

    # --- the response -------------------------------------------------------------------------------------------------

    async def _read_response(
        self, job: DurableJob, response: HttpResponse, stream: BodyStream
    ) -> HttpResponse | RequestFailure:
        """Buffer a streamed response up to MESHQ_MAX_BODY, and store a larger one, which keeps its `stream`."""
        timeout = self._app_client.get_timeout(job.request, job.source)
        first_chunks: list[bytes] = []

        async def read_all() -> AsyncIterator[bytes]:
            while first_chunks:
                yield first_chunks.pop(0)
            async for chunk in chunks:
                if stream.read_bytes > self._max_stream_body:
                    raise _ResponseTooLargeError
                yield chunk

        try:
            if (stream.length or 0) > self._max_stream_body:
                raise _ResponseTooLargeError
            async with aclosing(read_paced(stream, timeout, self._max_body)) as chunks:
                while (stream.length or stream.read_bytes) <= self._max_body:
                    if not (chunk := await anext(chunks, b"")):
                        return response._replace(body=b"".join(first_chunks), stream=None)
                    first_chunks.append(chunk)
                if not is_completed(response.status):
                    return RequestFailure(FailureKind.TOO_LARGE, "the response exceeds MESHQ_MAX_BODY", response.status)
                key = self._claim_check.make_key(BlobKind.RESULT, job.sender.name, job.request.id)
                job.result_blob = await self._claim_check.put(key, read_all(), stream.length)
                return response
        except _ResponseTooLargeError:
            detail = f"the response exceeds the limit of {self._max_stream_body} bytes (MESHQ_MAX_STREAM_BODY)"
            return RequestFailure(FailureKind.TOO_LARGE, detail)
        except TimeoutError:
            return RequestFailure(FailureKind.TIMEOUT, "the app did not finish its response in time")
        except StreamAbortedError as error:
            return RequestFailure(FailureKind.CONNECTION_BROKEN, f"the response is incomplete: {error}")
        except (BlobError, ValueError) as error:  # ValueError: the sender's name is not valid in a key
            return RequestFailure(FailureKind.CONNECTION_BROKEN, f"cannot store the response: {error}")
        finally:
            stream.cancel()


_BODY_FAILURE = RequestFailure(FailureKind.CANCELLED, "the stored body could not be read")
