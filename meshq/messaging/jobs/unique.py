"""Lets a job with `Meshq-Unique-Key` replace its predecessor (docs/internals/job-record.md#unique-jobs).

A message in the broker cannot be changed. So every submission is a job of its own, which cancels its predecessor once it
has been stored. A fault at any point therefore lets both jobs run, and never loses the later one. The message carries its
key, so that the earlier job still cannot start after the later one.
"""

import logging
from collections.abc import Awaitable
from itertools import count
from secrets import token_hex

from msgspec.structs import asdict, replace

from meshq.core.delivery.principal import hash_parts
from meshq.core.jobs.updates import MAX_POSTPONEMENT_DELAYS, MAX_POSTPONEMENT_MS, Replace
from meshq.core.protocol.message import Uniqueness
from meshq.interfaces import JobStore, StoreUnavailableError
from meshq.messaging.jobs.record_commands import build_acceptance
from meshq.messaging.message import Acceptance, DurableMessage, SendDurable

logger = logging.getLogger(__name__)


def hash_unique_key(method: str, path: bytes, unique_key: str) -> str:
    return hash_parts(method.encode(), path, unique_key.encode())


class ReplacePredecessor:
    """Middleware for outbound jobs: `inner` publishes the job."""

    def __init__(self, store: JobStore) -> None:
        self._store = store
        self._process_id = token_hex(6)
        self._numbers = count(1)

    def __call__(self, inner: SendDurable, message: DurableMessage) -> Awaitable[Acceptance]:
        if not message.unique_key:
            return inner(message)
        request = message.request
        path, _, _ = request.target.partition(b"?")
        unique = Uniqueness(
            key=hash_unique_key(request.method, path, message.unique_key),
            order=f"{self._process_id}:{next(self._numbers)}",
        )
        return self._send_and_replace(inner, replace(message, request=request.with_delivery(unique=unique)))

    async def _send_and_replace(self, inner: SendDurable, message: DurableMessage) -> Acceptance:
        acceptance = await inner(message)
        if acceptance is Acceptance.UNROUTABLE:
            return acceptance
        request = message.request
        delay_ms = 1000 * request.durable_options.delay_seconds
        command = Replace(
            **asdict(build_acceptance(request, message.topic)),
            max_postponement_ms=max(MAX_POSTPONEMENT_MS, MAX_POSTPONEMENT_DELAYS * delay_ms),
            sender=message.sender_id,
        )
        # The client gets its response afterwards, so its submissions reach the store in order. A retry would break that.
        try:
            replies = await self._store.update_jobs(message.service, request.caller, {request.id: command})
        except StoreUnavailableError as error:
            logger.debug("failed to replace the predecessor of job %s: %s; both may run", request.id, error)
        else:
            if (reply := replies.get(request.id)) and reply.unreadable_reason:
                logger.warning(
                    "job %s cannot replace its predecessor: %s; both may run", request.id, reply.unreadable_reason
                )
        return acceptance
