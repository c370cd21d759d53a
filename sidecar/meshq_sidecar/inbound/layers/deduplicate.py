"""Processes each `Idempotency-Key` once (see `meshq_sidecar.inbound.idempotency`).

This is the layer for jobs and events. A layer is middleware: it passes a `Message` toward the app by calling `inner`,
and returns the resulting `Attempt`.
"""

from collections.abc import Awaitable

from msgspec.structs import replace

from meshq.core.delivery.decisions import Completion
from meshq.core.delivery.idempotency import should_deduplicate
from meshq.core.delivery.timeouts import DEFAULT_APP_TIMEOUT_SECONDS
from meshq.core.errors import Problem, ProblemError
from meshq_sidecar.inbound.context import InboundContext
from meshq_sidecar.inbound.idempotency import StoredResponse
from meshq_sidecar.inbound.message import Attempt, Message, Serve


def deduplicate(context: InboundContext, inner: Serve, message: Message) -> Awaitable[Attempt]:
    return _run_once(context, inner, message) if should_deduplicate(message.request) else inner(message)


async def _run_once(context: InboundContext, inner: Serve, message: Message) -> Attempt:
    guard = context.idempotency_guard
    request = message.request
    source = message.source
    # Wait until the app has a free slot, because a key that is claimed long before its message can start would block
    # other instances. Then free the slot at once, so that the wait for the key does not occupy the app. The layer
    # `admit` takes a slot again.
    with context.admission.request_slot(message) as slot:
        if slot.decided is not None:
            await slot.decided
    is_long_job = slot.timeout > DEFAULT_APP_TIMEOUT_SECONDS
    claim = await guard.claim(request, source.topic, message.sender.idempotency_scope, source.subscriber, is_long_job)
    if isinstance(claim, Problem):
        raise ProblemError(claim)
    if isinstance(claim, StoredResponse):
        context.admission.memory.reserve_response(message.lease.delivery, claim.response)
        return Attempt(request, Completion(claim.response), served_by=claim.served_by)
    if claim.retry_state:
        message = replace(message, request=replace(request, retry_state=claim.retry_state))
    try:
        attempt = await inner(message)
    except BaseException:
        guard.release(claim.token)
        raise
    if attempt.outcome is None or attempt.outcome.status is None:
        guard.release(claim.token)
    else:  # stored before the result is sent, so that a resubmission finds it
        await guard.complete(claim.token, attempt.outcome, message.lease.delivery)
    return attempt
