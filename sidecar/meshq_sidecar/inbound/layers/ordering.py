"""Keeps the attempt count and deferrals of an ordered message in Redis, for an instance that takes over its queue.

An ordered message is retried in place, so no republished copy carries the count. The broker's delivery count cannot be
used, because it includes requeues of messages that never started.

*In place* means that the message stays unacknowledged in this sidecar during its backoff. A *deferral* is a retry that
the app requested with 429 and `Retry-After`, and does not count against the retry limit. `resume_attempts` reads the
stored numbers, and `count_attempt` writes them when an attempt starts. Both are layers: middleware around `inner`.
"""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from meshq.core.delivery.decisions import MAX_RETRY_AFTER_SECONDS, Requeue, RetryAfterDelay, SendToDeadLetters
from meshq.core.protocol import dead_letters
from meshq.core.protocol.declarations import DELIVERY_LIMIT
from meshq.core.protocol.message import Request
from meshq.interfaces import StoreUnavailableError
from meshq_sidecar.inbound.context import InboundContext
from meshq_sidecar.inbound.message import Attempt, Message, Serve

ATTEMPT_COUNT_TTL_SECONDS = 2.0 * MAX_RETRY_AFTER_SECONDS
"""Lifetime of a message's attempt count in the store. It exceeds any delay between two attempts."""


class _StoreKeys(NamedTuple):
    """The keys of the numbers that are stored for one message."""

    attempts: str
    deferrals: str
    first_deferred_ms: str
    due_ms: str


async def resume_attempts(context: InboundContext, inner: Serve, message: Message) -> Attempt:
    """Wait for the backoff, then continue from the attempts that any instance has made."""
    if message.backoff_seconds:
        await asyncio.sleep(message.backoff_seconds)
    prior_attempts = 0
    if message.lease.may_have_run_elsewhere:
        with suppress(StoreUnavailableError):
            message, prior_attempts = await _take_over(context, message)
    if prior_attempts >= max(DELIVERY_LIMIT, context.policy.retry_policy.attempts):
        detail = f"{prior_attempts} attempts ended without an outcome: the instance crashed or disconnected each time"
        attempt = Attempt(message.request, SendToDeadLetters(dead_letters.DELIVERY_LIMIT, detail))
    else:
        attempt = await inner(message)
    _handle_decision(context, message, attempt)
    return attempt


def _handle_decision(context: InboundContext, message: Message, attempt: Attempt) -> None:
    """Update the stored numbers after an attempt, and turn a refused connection into a retry in place."""
    decision = attempt.decision
    is_from_external_client = message.source.format is not None
    if isinstance(decision, Requeue):
        was_connection_refused = attempt.outcome is not None
        if was_connection_refused:
            # A requeue could change the order. Undo the count, and retry until a health check stops the consumer.
            _store_numbers(context, message, message.request, attempts=message.request.attempt - 1)
            attempt.decision = RetryAfterDelay(attempt.request, delay_seconds=1)
    elif isinstance(decision, RetryAfterDelay):
        if decision.is_deferral:
            due_ms = context.clock.mesh_ms() + decision.delay_seconds * 1000
            _store_numbers(context, message, decision.request, attempts=message.request.attempt, due_ms=due_ms)
    elif is_from_external_client:
        # Reset the numbers: an external client's next message may be identical, and would inherit them.
        _store_numbers(context, message, message.request.with_delivery(deferrals=0, first_deferred_ms=0), attempts=0)


async def _take_over(context: InboundContext, message: Message) -> tuple[Message, int]:
    """Wait until a deferral is due. Return the updated message, and how many earlier attempts were not deferred."""
    # The store's "offsets" are plain integers with an expiry.
    stored = await asyncio.gather(*[context.store.get_offset(key) for key in _get_keys(message)])
    attempts, deferrals, first_deferred_ms, due_ms = [value or 0 for value in stored]
    if attempts >= message.request.attempt:
        request = replace(message.request, attempt=attempts + 1)
        request = request.with_delivery(deferrals=deferrals, first_deferred_ms=first_deferred_ms)
        message = replace(message, request=request)
        await asyncio.sleep(max(0, due_ms - context.clock.mesh_ms()) / 1000)
    return message, attempts - deferrals


def count_attempt(context: InboundContext, inner: Serve, message: Message) -> Awaitable[Attempt]:
    _store_numbers(context, message, message.request, attempts=message.request.attempt)
    return inner(message)


def _store_numbers(context: InboundContext, message: Message, request: Request, attempts: int, due_ms: int = 0) -> None:
    """Store the message's attempt count, and the deferrals of `request`, in the background."""
    if request.attempt == 1 and not message.lease.delivery.redelivered:
        return  # most messages succeed at once, and should not cost a write
    keys = _get_keys(message)
    values = {keys.attempts: attempts}
    if request.durable.deferrals or message.request.durable.deferrals:
        values[keys.deferrals] = request.durable.deferrals
        values[keys.first_deferred_ms] = request.durable.first_deferred_ms
        values[keys.due_ms] = due_ms
    for key, value in values.items():
        context.tasks.start(_write(context, key, value), "store an attempt count")


async def _write(context: InboundContext, key: str, value: int) -> None:
    with suppress(StoreUnavailableError):  # the next instance will undercount
        await context.store.put_offset(key, value, ATTEMPT_COUNT_TTL_SECONDS)


def _get_keys(message: Message) -> _StoreKeys:
    queue = message.lease.delivery.queue
    attempt_key = ":".join(str(part) for part in message.lease.attempt_key)
    key = f"attempts:{queue}:{message.sender.idempotency_scope}:{message.request.durable.submission}:{attempt_key}"
    return _StoreKeys(key, f"{key}:deferrals", f"{key}:first-deferred", f"{key}:due")
