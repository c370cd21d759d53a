"""Turns the results in this service's results queue into callbacks for its app.

A result reaches that queue only if its job has a callback. Other services can publish to the queue, and a forged result
could invoke any path of the app. So a job's ID is signed over its callee and its callback, and a result is authentic if
that signature matches.
"""

import asyncio
import logging
from contextlib import suppress

from msgspec.structs import replace

from meshq.core.backoff import backoff_seconds
from meshq.core.delivery.decisions import Forward
from meshq.core.jobs.record import JobRecord
from meshq.core.jobs.results import Result, as_callback_request, get_serving_service, verify_job_id
from meshq.core.jobs.updates import JOB_LEASE_MS
from meshq.core.names import OPERATOR_NAME
from meshq.core.protocol.message import Request
from meshq.core.protocol.topology import callbacks_queue
from meshq.core.registry.recovery import REREGISTRATION_WINDOW_SECONDS
from meshq.interfaces import Clock, JobStore, Metrics, StoreUnavailableError
from meshq.messaging.jobs.signing_keys import SigningKeys
from meshq.runtime.tasks import run_with_timeout
from meshq_sidecar.inbound.delivery.message import Attempt, Message
from meshq_sidecar.inbound.routing.other_instances import Siblings

logger = logging.getLogger(__name__)

RETRY_INTERVAL_SECONDS = 1.0
FIRST_RECORD_POLL_SECONDS = 0.005


async def forward_callback(service: str, message: Message) -> Attempt:
    """Move a replayed callback to the callbacks queue. Waiting for the app here would occupy the results' prefetch."""
    return Attempt(message.request, Forward(queue=callbacks_queue(service)))


class CallbackBuilder:
    """Verifies that a result is authentic, and builds the request that posts it to the app."""

    def __init__(
        self,
        *,
        clock: Clock,
        metrics: Metrics,
        signing_keys: SigningKeys,
        job_store: JobStore,
        service: str,
        verifies_callers: bool,
        siblings: Siblings,
    ) -> None:
        self._clock = clock
        self._metrics = metrics
        self._signing_keys = signing_keys
        self._job_store = job_store
        self._verifies_callers = verifies_callers
        self._siblings = siblings
        self._service = service
        self._key_wait_revision: tuple[str, int] | None = None
        """The stale snapshot to which `_key_wait_deadline` applies."""
        self._key_wait_deadline = 0.0

    async def build(self, result: Result, user_id: str) -> Request | None:
        """Return the callback for a result that the broker user `user_id` has published, or None if it is forged."""
        # The operator replays a dead-lettered result only after checking that it is from the service that it names.
        # This service itself reports the jobs that its spool could not forward.
        is_relayed = user_id in (OPERATOR_NAME, self._service)
        is_from_callee = self._verifies_callers and not is_relayed
        callee = user_id if is_from_callee else get_serving_service(result)
        if not result.callback or not await self._is_authentic(result, callee):
            logger.warning(
                "ignoring the result of job %s: this service has not asked %r for that callback (broker user %r)",
                result.id,
                callee,
                user_id,
            )
            self._metrics.count("forged_reply")
            return None
        await run_with_timeout(self._wait_for_outcome(result.id, callee), JOB_LEASE_MS / 1000)
        callback = as_callback_request(result, callee, self._clock.mesh_ms())
        return replace(callback, verified_caller=callee) if is_relayed else callback

    async def _wait_for_outcome(self, job_id: str, callee: str) -> None:
        """The outcome is recorded after this result has been sent, and the callback's handler may read the job."""
        poll_count = 0
        with suppress(StoreUnavailableError):
            while _awaits_outcome(await self._job_store.get_job(callee, self._service, job_id)):
                await asyncio.sleep(backoff_seconds(poll_count, FIRST_RECORD_POLL_SECONDS, RETRY_INTERVAL_SECONDS))
                poll_count += 1

    async def _is_authentic(self, result: Result, callee: str) -> bool:
        def has_signed(key: bytes) -> bool:
            return verify_job_id(key, result.id, callee, result.callback)

        while True:
            try:
                key = await self._signing_keys.find(has_signed)
            except StoreUnavailableError:
                self._key_wait_revision = None  # no instance can restore its key during the outage
            else:
                if key is not None or not self._should_wait_for_key():
                    return key is not None
            await asyncio.sleep(RETRY_INTERVAL_SECONDS)

    def _should_wait_for_key(self) -> bool:
        """Return whether the store may have lost a signing key that its instance is about to restore.

        All results share one deadline. With one each, forged results could keep the consumer's prefetch full.
        """
        revision = self._siblings.stale_revision
        now = self._clock.monotonic()
        if revision != self._key_wait_revision:
            self._key_wait_revision = revision
            self._key_wait_deadline = now + REREGISTRATION_WINDOW_SECONDS
        return revision is not None and now < self._key_wait_deadline


def _awaits_outcome(record: JobRecord | None) -> bool:
    """Return whether the outcome of a job whose result has arrived has yet to be written.

    A job that the broker has dead-lettered fails without a lease (see `dead_letter_outcomes`). A replayed job without a
    lease is not waited for, because the result may be that of its earlier run.
    """
    if record is None:
        return False
    return record.lease_until_ms > 0 or not (record.is_finished or record.replays)
