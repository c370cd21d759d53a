"""Ends a job's claim on its idempotency key, and gives a duplicate the outcome of the job that has succeeded.

`meshq.core.jobs.keys` explains claims. A layer is middleware: it passes a `Message` toward the app by calling `inner`, and
returns the resulting `Attempt`.
"""

from contextlib import suppress

from meshq.core.delivery.completion import is_completed
from meshq.core.delivery.decisions import (
    DEFERRAL_SECONDS,
    CancelRequest,
    Completion,
    DropRequest,
    RetryAfterDelay,
    SendToDeadLetters,
    get_retry_state,
)
from meshq.core.delivery.idempotency import IdempotencyKey, derive_retry_key
from meshq.core.delivery.principal import hash_credentials
from meshq.core.errors import Code, Problem
from meshq.core.http.messages import HttpResponse
from meshq.core.jobs.keys import CLAIM_PREFIX, KeySuccess
from meshq.core.jobs.record import JobState
from meshq.core.jobs.results import StoredResult, make_result
from meshq.core.jobs.timeline import has_ever_succeeded
from meshq.core.jobs.updates import Keep
from meshq.core.protocol import dead_letters
from meshq.core.protocol.message import Response
from meshq.interfaces import JobStore, Metrics, StoreUnavailableError
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve
from meshq_sidecar.inbound.idempotency.guard import IdempotencyGuard, StoredResponse
from meshq_sidecar.inbound.jobs.result_placer import get_result_ttl_ms
from meshq_sidecar.inbound.jobs.tracker import JobTracker

_OTHER_CREDENTIALS_PROBLEM = Problem(
    Code.RESPONSE_NOT_STORED,
    "this idempotency key was processed, but the result belongs to other credentials (Authorization, Cookie)",
)


class JobDuplicates:
    """The layers `end_claim` and `share_success`."""

    def __init__(
        self,
        jobs: JobTracker,
        *,
        metrics: Metrics,
        job_store: JobStore,
        service: str,
        admission: Admission,
        idempotency_guard: IdempotencyGuard,
        result_ttl_ms: int,
    ) -> None:
        self._metrics = metrics
        self._job_store = job_store
        self._admission = admission
        self._result_ttl_ms = result_ttl_ms
        self._jobs = jobs
        self._guard = idempotency_guard
        self._service = service

    async def end_claim(self, inner: Serve, message: Message) -> Attempt:
        """Complete or release the key of a job whose outcome is in its record.

        If this write is lost, the next message with the key finds the finished record, and ends the claim itself.
        """
        attempt = await inner(message)
        key = self._jobs.get_key(message)
        decision = attempt.decision
        if key is None or not isinstance(decision, Completion | SendToDeadLetters | CancelRequest | DropRequest):
            return attempt
        request = attempt.request
        if request.replays:  # if its key was completed without a usable result, it has claimed a derived one
            self._guard.end_claim(derive_retry_key(key, hash_credentials(request.headers)), request.id)
        status = None if attempt.outcome is None else attempt.outcome.status
        if request.key_generated and isinstance(decision, Completion):
            self._guard.end_claim(key, request.id)  # a generated key cannot be reused with another body
        elif isinstance(decision, Completion | DropRequest) and status is None:
            with suppress(StoreUnavailableError):
                await self._end_claim_if_finished(key, message)
        elif status is not None and is_completed(status) and _has_completed(decision):
            self._guard.end_claim(key, request.id, status)
        else:
            state = get_retry_state(attempt.outcome) if isinstance(attempt.outcome, HttpResponse) else ""
            self._guard.end_claim(key, request.id, retry_state=state or request.retry_state)
        return attempt

    async def _end_claim_if_finished(self, key: IdempotencyKey, message: Message) -> None:
        """End the claim only if the job has ended. The dropped message may be a leftover timer of a waiting job."""
        job_id = message.request.id
        record = await self._job_store.get_job(self._service, message.sender.name, job_id)
        if record is None or record.is_finished:
            await self._guard.job_keys.end_claim(key, message.sender.name, CLAIM_PREFIX + job_id)

    async def share_success(self, inner: Serve, message: Message) -> Attempt:
        """Find the result for a job that a lower layer has completed without the app, as a duplicate."""
        attempt = await inner(message)
        key = self._jobs.get_key(message)
        if key is None or attempt.outcome is not None or not isinstance(attempt.decision, Completion):
            return attempt
        try:
            return await self._find_result(message, key, attempt, attempt.decision.response)
        except StoreUnavailableError:
            return Attempt(message.request, RetryAfterDelay(message.request, DEFERRAL_SECONDS))

    async def _find_result(
        self, message: Message, key: IdempotencyKey, attempt: Attempt, response: HttpResponse | Problem
    ) -> Attempt:
        """Look in the job's own record, then at the key's stored `response`, and then in the record of the key's job."""
        request = message.request
        caller = message.sender.name
        record, result = await self._guard.job_keys.read_outcome(self._service, caller, request.id)
        if record is not None and record.state == JobState.SUCCEEDED:
            self._metrics.count("deduplicated")
            # The sender expects the result to last for the whole retention time, like the original's.
            keep = Keep(result_ttl_ms=get_result_ttl_ms(self._result_ttl_ms, request))
            await self._job_store.update_jobs(self._service, caller, {request.id: keep})
            if result is not None:
                attempt = self._complete_with(message, result)
            elif isinstance(response, Problem):
                _omit_callback(attempt)
            elif not record.result_form:
                return attempt  # the key's stored response becomes the result again
            attempt.stored = StoredResult()
            return attempt
        turned_away = await self._jobs.try_turn_away(message)
        if turned_away is not None and not isinstance(turned_away.decision, Completion):
            return turned_away
        self._metrics.count("deduplicated")
        if isinstance(response, HttpResponse):
            return attempt
        success = await self._job_store.get_key_success(caller, key)
        credentials_hash = hash_credentials(request.headers)
        if success is not None and success.job_id == request.id:
            return _succeed_without_result(attempt, success)
        if success is None and record is not None and has_ever_succeeded(record):
            return _succeed_without_result(attempt, success=None)
        if result := await self._guard.job_keys.read_shared_result(key, caller, success, credentials_hash):
            return self._complete_with(message, result)
        if success is not None and success.credentials_hash != credentials_hash:
            response = _OTHER_CREDENTIALS_PROBLEM
        if not request.durable_options.ignores_response:
            attempt.decision = SendToDeadLetters(dead_letters.RESPONSE_NOT_STORED, response.detail)
        return attempt

    def _complete_with(self, message: Message, result: Response) -> Attempt:
        response, served_by = StoredResponse.from_message(result)
        self._admission.memory.reserve_response(message.handle.delivery, response)
        own_result = make_result(message.request, response, served_by, blob=result.blob)
        return Attempt(message.request, Completion(response), served_by=served_by, result=own_result)


def _has_completed(decision: Completion | SendToDeadLetters | CancelRequest | DropRequest) -> bool:
    """Return whether the app has done the work, even if there is no room for its result."""
    result_reasons = (dead_letters.RESULT_TOO_LARGE, dead_letters.RESULT_REFUSED)
    return isinstance(decision, Completion) or (
        isinstance(decision, SendToDeadLetters) and decision.reason in result_reasons
    )


def _succeed_without_result(attempt: Attempt, success: KeySuccess | None) -> Attempt:
    _omit_callback(attempt)
    attempt.stored = StoredResult()
    attempt.earlier_success = success
    return attempt


def _omit_callback(attempt: Attempt) -> None:
    """The job's callback has had its result, and must not get an error afterwards."""
    attempt.request = attempt.request.with_delivery(callback=b"")
