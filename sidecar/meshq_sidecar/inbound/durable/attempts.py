"""Logs failed attempts of durable messages, and stores the attempt count of ordered messages.

An instance that takes over an ordered queue needs the stored count. An ordered
message is retried in place, so there is no republished copy to carry the count. The broker's delivery count cannot be
used, because it includes requeues of messages that never started.
"""

import logging
from contextlib import suppress
from dataclasses import dataclass

from meshq.core.delivery.decisions import MAX_RETRY_AFTER_SECONDS, RetryAfterDelay
from meshq.core.http import FailureKind, HttpResponse, RequestFailure
from meshq.interfaces import Store, StoreUnavailableError
from meshq.tasks import BackgroundTasks
from meshq_sidecar.inbound.durable.consumers import DurableJob

ATTEMPT_COUNT_TTL_SECONDS = 2.0 * MAX_RETRY_AFTER_SECONDS
"""Lifetime of a message's attempt count in the store. It exceeds any delay between two attempts."""

logger = logging.getLogger(__name__)


@dataclass(eq=False)
class AttemptRecorder:
    """Logs failed attempts and writes attempt counts to the store in the background."""

    store: Store
    tasks: BackgroundTasks

    def record_failure(
        self,
        job: DurableJob,
        outcome: HttpResponse | RequestFailure,
        retry_decision: RetryAfterDelay,
        concurrency_limit: int,
    ) -> None:
        """Log a failed attempt.

        Args:
            job: The job whose attempt failed.
            outcome: The app's response, or the transport failure.
            retry_decision: The scheduled retry.
            concurrency_limit: The current limit on concurrent durable messages, which is logged after a timeout.
        """
        request = job.request
        status = outcome.status
        description = f"failed with status {status}"
        if isinstance(outcome, RequestFailure) and status is None:
            description = f"failed: {outcome.detail}"
        if isinstance(outcome, RequestFailure) and outcome.kind is FailureKind.TIMEOUT:
            description = (
                f"exceeded its timeout of {job.timeout:g} s (MESHQ_APP_TIMEOUT, unless its path or subscription has one) "
                "and will be retried, although the app may still complete it; "
                f"the concurrency limit for jobs and events is now {concurrency_limit}"
            )
        logger.warning(
            "%s (%s) %s; attempt %d follows in %d s",
            request.event or f"{request.method} {request.target.decode('latin-1')}",
            request.id, description, retry_decision.request.attempt, retry_decision.delay_seconds,
        )  # fmt: skip

    async def get_attempt_count(self, job: DurableJob) -> int:
        """Return how many attempts any instance has started for this message, or 0 if the store is unavailable."""
        try:
            return await self.store.get_offset(_attempt_count_key(job)) or 0
        except StoreUnavailableError:
            return 0

    def record_attempt_count(self, job: DurableJob, attempt_count: int) -> None:
        """Store the number of attempts started for an ordered message, except on its very first attempt."""
        if job.delivery.redelivered or job.request.attempt > 1:
            self.tasks.start(
                self._store_attempt_count(_attempt_count_key(job), attempt_count), "store an attempt count"
            )

    async def _store_attempt_count(self, key: str, attempt_count: int) -> None:
        with suppress(StoreUnavailableError):  # the next instance will undercount
            await self.store.put_offset(key, attempt_count, ATTEMPT_COUNT_TTL_SECONDS)


def _attempt_count_key(job: DurableJob) -> str:
    return ":".join(("attempts", job.delivery.queue, *map(str, job.attempt_key)))
