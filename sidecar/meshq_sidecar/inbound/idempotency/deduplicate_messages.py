"""Processes each `Idempotency-Key` once (see `meshq_sidecar.inbound.idempotency.guard`).

The first message acquires the key in Redis, runs, and stores its response. A duplicate completes with that response.
A job with a record only claims the key, and `jobs.duplicates` has the rest of its rules.

This is the layer for jobs and events. A layer is middleware: it passes a `Message` toward the app by calling `inner`,
and returns the resulting `Attempt`.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from msgspec.structs import replace

from meshq.core.delivery.completion import is_completed
from meshq.core.delivery.decisions import Completion, reject_redirect
from meshq.core.delivery.idempotency import should_deduplicate
from meshq.core.delivery.timeouts import LONG_JOB_SECONDS
from meshq.core.errors import Problem, ProblemError
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve, Slot
from meshq_sidecar.inbound.idempotency.guard import AcquireResult, IdempotencyGuard, LeaseAcquired, StoredResponse


@dataclass(frozen=True, slots=True, kw_only=True)
class MessageDeduplicator:
    """The layer `deduplicate`."""

    admission: Admission
    idempotency_guard: IdempotencyGuard

    def deduplicate(self, on_wait: Callable[[Message], None], inner: Serve, message: Message) -> Awaitable[Attempt]:
        return self._run_once(on_wait, inner, message) if should_deduplicate(message.request) else inner(message)

    async def _run_once(self, on_wait: Callable[[Message], None], inner: Serve, message: Message) -> Attempt:
        """Wait for one of the app's concurrent requests (a slot), and then acquire the key and run the message.

        A key that is acquired long before its message can start would block other instances. The message gives its slot up
        only if it has to wait for the key, because other messages would otherwise overtake it again and again.
        """
        while True:
            with self.admission.request_slot(message) as slot:
                if slot.waiter is not None:  # the message is in the waiting line
                    await slot.waiter
                had_slot = slot.is_granted
                result = await self._acquire_key(on_wait, message, slot)
                if had_slot and not slot.is_granted and isinstance(result, LeaseAcquired) and result.token.is_claim:
                    continue  # a claim is not renewed, so another message can take the key while this one waits for a slot
                return await self._run_with_key(inner, message, slot, result)

    def _acquire_key(
        self, on_wait: Callable[[Message], None], message: Message, slot: Slot
    ) -> Awaitable[AcquireResult]:
        source = message.source
        # A long job's duplicate is retried later, instead of occupying the prefetch until the original has finished. The
        # original may also be a parked parent, whose timeout has stopped, and whose children need that prefetch.
        timeout = self.admission.timeouts.find_configured(message) or LONG_JOB_SECONDS
        is_long_job = timeout > LONG_JOB_SECONDS or bool(self.admission.job_line.parked)

        def make_way() -> None:
            self.admission.release(slot)
            on_wait(message)

        return self.idempotency_guard.acquire(
            message.request,
            source.topic,
            message.sender.idempotency_scope,
            source.subscriber,
            is_long_job,
            on_wait=make_way,
            has_record=source.holds_jobs and bool(message.reply_to),
        )

    async def _run_with_key(self, inner: Serve, message: Message, slot: Slot, result: AcquireResult) -> Attempt:
        guard = self.idempotency_guard
        request = message.request
        if isinstance(result, Problem):
            raise ProblemError(result)
        if isinstance(result, StoredResponse):
            if not is_completed(result.response.status):  # a request-reply call with this key has stored its redirect
                return Attempt(request, reject_redirect(result.response), served_by=result.served_by)
            self.admission.memory.reserve_response(message.handle.delivery, result.response)
            return Attempt(request, Completion(result.response), served_by=result.served_by)
        # The app has returned this state from a failed attempt with the key, which may have preceded a fresh replay.
        has_own_state = (
            result.token.is_claim and request.retry_state
        )  # a claim has only that of the job's previous failure
        if (
            result.retry_state
            and not has_own_state
            and not (request.durable_options.fresh_replay_ms and request.replays)
        ):
            message = replace(message, request=replace(request, retry_state=result.retry_state))
        if slot.is_granted:
            message = replace(message, slot=slot)
        if result.token.is_claim:
            return await inner(message)
        try:
            attempt = await inner(message)
        except BaseException:
            guard.release(result.token)
            raise
        if attempt.outcome is None or attempt.outcome.status is None:  # the app was not called, or has not responded
            guard.release(result.token)
        else:  # store the response before the sender gets it, so that a resubmission finds it
            await guard.complete(result.token, attempt.outcome, message.handle.delivery)
        return attempt
