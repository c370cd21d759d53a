"""Keeps the attempt count and deferrals of an ordered message in the store, for an instance that takes over its queue.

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
    count = 0
    if message.lease.may_have_run_elsewhere:
        with suppress(StoreUnavailableError):
            message, count = await _take_over(context, message)
    if count >= max(DELIVERY_LIMIT, context.policy.retry_policy.attempts):
        detail = f"{count} attempts ended without an outcome: the instance crashed or disconnected each time"
        attempt = Attempt(message.request, SendToDeadLetters(dead_letters.DELIVERY_LIMIT, detail))
    else:
        attempt = await inner(message)
    decision = attempt.decision
    if isinstance(decision, Requeue):
        # The app refused the connection. A requeue could change the order, so undo the count and retry in place, until
        # a health check stops the consumer.
        if attempt.outcome is not None:
            _store_count(context, message, message.request, count=message.request.attempt - 1)
            attempt.decision = RetryAfterDelay(attempt.request, delay_seconds=1)
    elif isinstance(decision, RetryAfterDelay):
        if decision.is_deferral:
            due_ms = context.clock.mesh_ms() + decision.delay_seconds * 1000
            _store_count(context, message, decision.request, count=message.request.attempt, due_ms=due_ms)
    elif message.source.format is not None:
        # Reset the numbers: an external client's next message may be identical, and would inherit them.
        _store_count(context, message, message.request.with_delivery(deferrals=0, first_deferred_ms=0), count=0)
    return attempt


async def _take_over(context: InboundContext, message: Message) -> tuple[Message, int]:
    """Wait until a deferral is due. Return the updated message, and how many earlier attempts were not deferred."""
    stored = await asyncio.gather(*[context.store.get_offset(key) for key in _get_keys(message)])
    count, deferrals, first_deferred_ms, due_ms = [value or 0 for value in stored]
    if count >= message.request.attempt:
        request = replace(message.request, attempt=count + 1)
        request = request.with_delivery(deferrals=deferrals, first_deferred_ms=first_deferred_ms)
        message = replace(message, request=request)
        await asyncio.sleep(max(0, due_ms - context.clock.mesh_ms()) / 1000)
    return message, count - deferrals


def count_attempt(context: InboundContext, inner: Serve, message: Message) -> Awaitable[Attempt]:
    _store_count(context, message, message.request, count=message.request.attempt)
    return inner(message)


def _store_count(context: InboundContext, message: Message, request: Request, count: int, due_ms: int = 0) -> None:
    """Store the message's attempt count, and the deferrals of `request`, in the background."""
    if request.attempt == 1 and not message.lease.delivery.redelivered:
        return  # most messages succeed at once, and should not cost a write
    keys = _get_keys(message)
    values = {keys.attempts: count}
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
