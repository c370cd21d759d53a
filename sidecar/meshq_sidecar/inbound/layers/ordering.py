"""Keeps the attempt count of an ordered message in the store, for an instance that takes over its queue.

An ordered message is retried in place, so no republished copy carries the count. The broker's delivery count cannot be
used, because it includes requeues of messages that never started.
"""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress

from meshq.core.delivery.decisions import (
    MAX_RETRY_AFTER_SECONDS,
    Requeue,
    RetryAfterDelay,
    SendToDeadLetters,
)
from meshq.core.protocol import dead_letters
from meshq.core.protocol.declarations import DELIVERY_LIMIT
from meshq.interfaces import StoreUnavailableError
from meshq_sidecar.inbound.context import InboundContext
from meshq_sidecar.inbound.message import Attempt, Message, Serve

ATTEMPT_COUNT_TTL_SECONDS = 2.0 * MAX_RETRY_AFTER_SECONDS
"""Lifetime of a message's attempt count in the store. It exceeds any delay between two attempts."""


async def resume_attempts(context: InboundContext, inner: Serve, message: Message) -> Attempt:
    """Wait for the backoff, then continue from the attempts that any instance has made."""
    if message.backoff_seconds:
        await asyncio.sleep(message.backoff_seconds)
    request, count = message.request, 0
    if message.lease.may_have_run_elsewhere:
        with suppress(StoreUnavailableError):
            count = await context.store.get_offset(_get_key(message)) or 0
        message = message._replace(request=request._replace(attempt=max(request.attempt, count + 1)))
    if count >= max(DELIVERY_LIMIT, context.policy.retry_policy.attempts):
        detail = f"{count} attempts ended without an outcome: the instance crashed or disconnected each time"
        attempt = Attempt(message.request, SendToDeadLetters(dead_letters.DELIVERY_LIMIT, detail))
    else:
        attempt = await inner(message)
    if isinstance(attempt.decision, Requeue):
        if attempt.outcome is not None:  # the app refused the connection. Retry until a health check stops the consumer
            _store_count(context, message, message.request.attempt - 1)
            attempt.decision = RetryAfterDelay(attempt.request, 1)
    elif message.source.format is not None and not isinstance(attempt.decision, RetryAfterDelay):
        _store_count(context, message, 0)  # an external client's next message may be identical
    return attempt


def count_attempt(context: InboundContext, inner: Serve, message: Message) -> Awaitable[Attempt]:
    _store_count(context, message, message.request.attempt)
    return inner(message)


def _store_count(context: InboundContext, message: Message, count: int) -> None:
    # Most messages succeed at once, and should not cost a write.
    if message.lease.delivery.redelivered or message.request.attempt > 1:
        context.tasks.start(_write(context, _get_key(message), count), "store an attempt count")


async def _write(context: InboundContext, key: str, count: int) -> None:
    with suppress(StoreUnavailableError):  # the next instance will undercount
        await context.store.put_offset(key, count, ATTEMPT_COUNT_TTL_SECONDS)


def _get_key(message: Message) -> str:
    parts = message.sender.idempotency_scope, message.request.submission, *map(str, message.lease.attempt_key)
    return ":".join(("attempts", message.lease.delivery.queue, *parts))
