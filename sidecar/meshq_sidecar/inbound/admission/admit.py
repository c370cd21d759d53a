"""Starts a message when the app has capacity for it.

A layer is middleware: it passes a `Message` toward the app by calling `inner`, and returns the resulting `Attempt`. A
*slot* is one of the app's concurrent requests.
"""

import asyncio
from collections.abc import Awaitable, Callable

from meshq.core.delivery.decisions import (
    DEFERRAL_SECONDS,
    Requeue,
    RetryAfterDelay,
    is_poison_candidate,
)
from meshq.core.jobs.child_waits import sum_child_waits
from meshq_sidecar.inbound.admission.circuit_breaker import CircuitState
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve, end_early
from meshq_sidecar.inbound.routing.policy import InboundPolicy

CANDIDATE_WAIT_SECONDS = 1.0
"""How long a poison candidate occupies the prefetch while it waits for another one to finish."""


async def admit(
    policy: InboundPolicy, admission: Admission, rng: Callable[[], float], inner: Serve, message: Message
) -> Attempt:
    """Wait for a slot at the app, and hold it during the attempt."""
    request = message.request
    with message.slot or admission.request_slot(message) as slot:
        if slot.waiter is not None:  # the message is in the waiting line
            may_back_off = is_poison_candidate(request) and not message.source.ordered
            if may_back_off and await _stays_behind_other_candidate(admission, slot.waiter):
                delay_seconds = 1 + int(DEFERRAL_SECONDS * rng())
                backoff = RetryAfterDelay(request, delay_seconds, is_throttled=True)
                return Attempt(
                    request, backoff, waits_for="the other messages that were running during repeated crashes"
                )
            await slot.waiter
        is_disconnected = not message.handle.delivery.can_settle  # another instance may have the message by now
        if is_disconnected or not slot.is_granted:
            return Attempt(request, Requeue())
        is_last_retry = request.attempt > 1 and (
            request.counted_attempts >= policy.get_retry_policy(request, message.source.path).attempts
        )
        if is_last_retry and admission.circuit_breaker.try_leave_to_healthy_sibling(message):
            if admission.circuit_breaker.state is CircuitState.HALF_OPEN:  # the next message becomes the trial
                return Attempt(request, RetryAfterDelay(request, delay_seconds=1))
            # Opening the circuit makes the consumer cancel this task, and requeue its messages in order.
            return await end_early(Attempt(request, Requeue()))
        attempt = await inner(message)
        slot.outcome = attempt.outcome
    if slot.child_waits:
        attempt.child_waits = slot.child_waits
        attempt.duration_seconds -= min(sum_child_waits(slot.child_waits), attempt.duration_seconds)
    return attempt


async def _stays_behind_other_candidate(admission: Admission, waiter: asyncio.Future[None]) -> bool:
    while True:
        await asyncio.wait([waiter], timeout=CANDIDATE_WAIT_SECONDS)
        if waiter.done():
            return False
        if admission.job_line.is_poison_candidate_running:
            return True


def commit(inner: Serve, message: Message) -> Awaitable[Attempt]:
    """Mark the message as active: a pause or a drain now waits for the attempt instead of requeueing the message."""
    message.handle.activate()
    return inner(message)
