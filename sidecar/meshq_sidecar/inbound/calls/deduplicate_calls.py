"""Processes each `Idempotency-Key` of a request-reply call once (see `meshq_sidecar.inbound.idempotency.guard`).

The first call acquires the key, runs, and stores its response. A duplicate waits for that response. Streams need two
additions: a streamed response is recorded while it is forwarded, and a streamed request body is hashed,
so that the reuse of a key with another body is detected.

A layer is middleware: it passes a `Message` toward the app by calling `inner`, and returns the resulting `Attempt`.
"""

import asyncio
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from meshq.core.delivery.decisions import ReturnCall
from meshq.core.delivery.fingerprint import get_fingerprint
from meshq.core.delivery.idempotency import completes_key, should_deduplicate
from meshq.core.errors import Problem, ProblemError
from meshq.core.http.messages import HttpResponse, RequestFailure, get_header
from meshq.core.http.streams import BodyStream
from meshq.core.protocol.frames import ReturnReason
from meshq.core.traffic.memory_budget import MemoryShare
from meshq.interfaces import Clock, Metrics, StoreFullError, StoreUnavailableError
from meshq.runtime.tasks import noop, wait_until_done
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.calls.call_layers import explain_broken_upload
from meshq_sidecar.inbound.calls.hashed_body import HashedBody
from meshq_sidecar.inbound.calls.response_recorder import ResponseRecorder
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve
from meshq_sidecar.inbound.idempotency.guard import (
    KEY_REUSED_PROBLEM,
    IdempotencyGuard,
    StoredResponse,
    unavailable_problem,
)
from meshq_sidecar.inbound.redis_outages.wait_for_store import STORE_RETRY_SECONDS
from meshq_sidecar.inbound.routing.policy import InboundPolicy

UPLOAD_DIGEST_HEADER = b"meshq-upload-digest"
"""In a stored response, the hash of the streamed request body. Like any `Meshq-*` header, it is never forwarded."""

Outcome = HttpResponse | RequestFailure


class DeduplicateCalls:
    """A layer that returns the stored response of a duplicate, and stores the response of any other call with a key."""

    def __init__(
        self,
        *,
        clock: Clock,
        metrics: Metrics,
        policy: InboundPolicy,
        admission: Admission,
        idempotency_guard: IdempotencyGuard,
    ) -> None:
        self._clock = clock
        self._metrics = metrics
        self._policy = policy
        self._admission = admission
        self._idempotency_guard = idempotency_guard
        self._recording_memory = MemoryShare(admission.call_memory.share.budget)

    def __call__(self, inner: Serve, message: Message) -> Awaitable[Attempt]:
        if message.call is None or not message.request.has_idempotency_key:
            return inner(message)
        message.call.outlives_caller = True
        if should_deduplicate(message.request):
            return self._run_once(inner, message)
        return self._run_without_storing(inner, message)

    async def _run_without_storing(self, inner: Serve, message: Message) -> Attempt:
        """Run a call whose key is not deduplicated. The app may still finish its response after the caller has left."""
        attempt = await inner(message)
        # Nothing is stored. The recorder only keeps reading the app's stream if the caller disconnects.
        self._try_record_stream(message, attempt, max_bytes=0, store=noop)
        return attempt

    async def _run_once(self, inner: Serve, message: Message) -> Attempt:
        guard = self._idempotency_guard
        request = message.request
        upload = message.body_stream
        assert message.call is not None
        acquiring = guard.acquire(request, message.source.topic, message.sender.idempotency_scope)
        try:
            result = await message.call.place.keep_during(acquiring)  # a long wait frees the call's slot at the app
        except StoreFullError as error:
            raise ProblemError(unavailable_problem(str(error))) from error
        except StoreUnavailableError:
            # The caller sends the call again until its deadline, and may find an instance that can reach the store.
            self._metrics.count("store_unavailable")
            message.call.place.leave()
            await asyncio.sleep(STORE_RETRY_SECONDS)
            return Attempt(request, ReturnCall(ReturnReason.NO_STORE))
        if isinstance(result, Problem):
            raise ProblemError(result)
        if isinstance(result, StoredResponse):
            message.call.place.leave()  # a duplicate needs no slot at the app
            return await self._repeat_response(message, result)
        if result.retry_state:
            message = replace(message, request=replace(request, retry_state=result.retry_state))
        token = result.token
        delivery = message.handle.delivery
        try:
            attempt = await inner(message)
        except BaseException:
            guard.release(token)
            raise

        def store(outcome: Outcome) -> Awaitable[None]:
            return guard.complete(token, _add_digest(outcome, upload), delivery)

        if attempt.outcome is None or attempt.outcome.status is None:  # the app was not called, or has not responded
            guard.release(token)
        elif not self._try_record_stream(message, attempt, self._policy.max_body_bytes, store):
            await store(attempt.outcome)  # before the reply, so that a retry finds it
        return attempt

    def _try_record_stream(
        self, message: Message, attempt: Attempt, max_bytes: int, store: Callable[[Outcome], object]
    ) -> bool:
        """Record a successful streamed response while it is forwarded. Return False for any other outcome."""
        response = attempt.outcome
        if not isinstance(response, HttpResponse) or response.stream is None:
            return False
        if not completes_key(response.status, durable=False):
            return False
        grace_seconds = self._admission.timeouts.get(message)
        recorder = ResponseRecorder(response, max_bytes, self._recording_memory, grace_seconds, store)
        attempt.outcome = response._replace(stream=recorder.forwarded_body)
        return True

    async def _repeat_response(self, message: Message, stored: StoredResponse) -> Attempt:
        """Return the stored response to a duplicate, after checking that any upload matches the original one."""
        self._admission.call_memory.reserve_response(message.handle.delivery, stored.response)
        upload = message.body_stream
        digest = get_header(stored.response.headers, UPLOAD_DIGEST_HEADER)
        # Without a fingerprint, only the upload's length was known when the key was looked up.
        if isinstance(upload, HashedBody) and digest and not get_fingerprint(message.request.headers):
            assert message.call is not None
            # An upload can be read only once. Marking the call as started keeps it from moving to another instance.
            message.call.started_at = self._clock.monotonic()
            upload.start(upload.read)  # discards the body, of which only the hash is needed
            await wait_until_done(upload)
            if upload.digest != digest:
                raise ProblemError(explain_broken_upload(self._policy, upload) if upload.error else KEY_REUSED_PROBLEM)
        response = stored.response
        if message.request.external is not None and message.request.external.is_anonymous:  # it may be another client
            response = response._replace(
                headers=[pair for pair in response.headers if pair[0].lower() != b"set-cookie"]
            )
        return Attempt(message.request, response, served_by=stored.served_by)


def _add_digest(outcome: Outcome, upload: BodyStream | None) -> Outcome:
    if isinstance(outcome, HttpResponse) and isinstance(upload, HashedBody) and upload.digest:
        return outcome._replace(headers=[(UPLOAD_DIGEST_HEADER, upload.digest), *outcome.headers])
    return outcome
