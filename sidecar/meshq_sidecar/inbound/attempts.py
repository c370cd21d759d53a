"""Records failed attempts at durable messages: in the log, and in the store, where the sender can ask for the result.

The store also counts the attempts at ordered messages, for an instance that takes over their queue. An ordered message
keeps its place while it is tried again, so no copy carries the count. The broker's own count will not do: it includes
returns of messages that never started."""

import logging
from contextlib import suppress
from dataclasses import dataclass

from meshq.core.delivery.decisions import MAX_RETRY_AFTER_SECONDS, RetryAfterDelay
from meshq.core.http import FailureKind, HttpResponse, RequestFailure
from meshq.interfaces import Clock, FailedAttempt, Store, StoreUnavailableError
from meshq.tasks import BackgroundTasks
from meshq_sidecar.inbound.consumers import DurableJob

ATTEMPT_COUNT_TTL_SECONDS = 2.0 * MAX_RETRY_AFTER_SECONDS
"""Seconds: longer than any delay between two attempts."""
FAILED_ATTEMPT_TTL_SECONDS = 3600.0
"""Seconds that a failed attempt is remembered after the next one is due, because the message may have to wait for an
app."""

logger = logging.getLogger(__name__)


@dataclass(eq=False)
class AttemptRecorder:
    store: Store
    tasks: BackgroundTasks
    clock: Clock
    service: str

    def record_failure(
        self, job: DurableJob, outcome: HttpResponse | RequestFailure, retry: RetryAfterDelay, concurrency_limit: int
    ) -> None:
        """`concurrency_limit` is the number of durable messages that the app gets at once from now on."""
        request = job.request
        status = outcome.status
        description = f"was answered {status}"
        if isinstance(outcome, RequestFailure) and status is None:
            description = f"failed: {outcome.detail}"
        if isinstance(outcome, RequestFailure) and outcome.kind is FailureKind.TIMEOUT:
            description = (
                "had no answer within MESHQ_APP_TIMEOUT and is tried again, although the app may still finish it; the app gets at "
                f"most {concurrency_limit} durable messages at once now"
            )
        logger.warning(
            "%s (%s) %s; attempt %d follows in %d s",
            request.event or f"{request.method} {request.target.decode('latin-1')}",
            request.id, description, retry.request.attempt, retry.delay,
        )  # fmt: skip
        if retry.delay and job.expects_result:
            failed_attempt = FailedAttempt(request.attempt, status, self.clock.mesh_ms() + retry.delay * 1000)
            self.tasks.start(
                self._store_failure(request.id, failed_attempt, retry.delay + FAILED_ATTEMPT_TTL_SECONDS),
                "tell of a failed attempt",
            )

    async def _store_failure(self, call_id: str, failed_attempt: FailedAttempt, ttl_seconds: float) -> None:
        with suppress(StoreUnavailableError):  # the sender then only hears that the call is pending
            await self.store.record_failed_attempt(self.service, call_id, failed_attempt, ttl_seconds)

    async def get_attempt_count(self, job: DurableJob) -> int:
        """The number of attempts that began, here or elsewhere; 0 if the store is away, rather than wait for it."""
        try:
            return await self.store.get_offset(_attempt_count_key(job)) or 0
        except StoreUnavailableError:
            return 0

    def record_attempt_count(self, job: DurableJob, attempt_count: int) -> None:
        """Record that `begun` attempts at an ordered message have begun."""
        if job.delivery.redelivered or job.request.attempt > 1:
            self.tasks.start(self._store_attempt_count(_attempt_count_key(job), attempt_count), "note an attempt")

    async def _store_attempt_count(self, key: str, attempt_count: int) -> None:
        with suppress(StoreUnavailableError):  # the next instance then counts too few
            await self.store.put_offset(key, attempt_count, ATTEMPT_COUNT_TTL_SECONDS)


def _attempt_count_key(job: DurableJob) -> str:
    return ":".join(("attempts", job.delivery.queue, *map(str, job.attempt_key)))
