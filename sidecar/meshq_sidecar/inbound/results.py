"""Stores the results of this service's jobs, and builds the callback requests for the app.

The *store* is Redis. Bodies that do not fit into it go to the *object store*, which `BodyStore` manages.

While the store is unavailable or full, a result stays unacknowledged and the write is retried every second. Requeueing
it would count toward the broker's delivery limit. The consumer's prefetch bounds the number of pending results.

Other services can publish to the results queue, so a result may be forged. A job's ID is signed over its callee and its
callback, and a result is *authentic* if that signature matches. Any other result is stored only if the store knows the
job, and never causes a callback, which could otherwise invoke any path of the app.
"""

import asyncio
import logging

from msgspec.structs import replace

from meshq.core.delivery.decisions import Forward
from meshq.core.delivery.results import (
    CANCELLED_REASON,
    as_callback_request,
    as_result_response,
    get_result_blob,
    get_serving_service,
    verify_job_id,
)
from meshq.core.names import OPERATOR_NAME
from meshq.core.protocol.message import ErrorReply, Request, Response
from meshq.core.protocol.message_codec import encode
from meshq.core.protocol.topology import callbacks_queue
from meshq.core.registry.recovery import REREGISTRATION_WINDOW_SECONDS
from meshq.interfaces import BlobError, StoreFullError, StoreUnavailableError
from meshq.messaging.durable.body_store import BodyStore
from meshq_sidecar.inbound.context import InboundContext
from meshq_sidecar.inbound.message import Attempt, Message

logger = logging.getLogger(__name__)

MAX_CONCURRENT_WRITES = 64
"""Maximum number of job results written to the store concurrently. The Redis adapter batches the commands."""
RETRY_INTERVAL_SECONDS = 1.0
REFERENCE_QUOTA_FACTOR = 1.25
"""How far results without a body may exceed the store's quota.

Once the quota is used up, bodies move to the object store, and the references to them must still fit.
"""


async def forward_callback(context: InboundContext, message: Message) -> Attempt:
    """Move a replayed callback to the callbacks queue. Waiting for the app here would occupy the results' prefetch."""
    return Attempt(message.request, Forward(queue=callbacks_queue(context.identity.service)))


class ResultWriter:
    """Verifies that the results of this service's jobs are authentic, and stores them for `result_ttl` seconds."""

    def __init__(self, context: InboundContext, body_store: BodyStore, result_ttl: float) -> None:
        self._context = context
        self._store = context.store
        self._service = context.identity.service
        self._body_store = body_store
        self._result_ttl = result_ttl
        self._write_semaphore = asyncio.Semaphore(MAX_CONCURRENT_WRITES)
        self._key_wait_revision: tuple[str, int] | None = None
        """The stale snapshot to which `_key_wait_deadline` applies."""
        self._key_wait_deadline = 0.0
        self._has_logged_outage = False

    async def store(self, result: Response | ErrorReply, user_id: str, topic: str) -> Request | None:
        """Store a result that the broker user `user_id` published, and return its callback request, if it has one."""
        callback = await self._store_and_build_callback(result, user_id)
        status = str(result.status) if isinstance(result, Response) else result.code
        if result.failure_reason == CANCELLED_REASON:
            status = CANCELLED_REASON
        self._context.journal.record_event(result.id, self._context.clock.monotonic(), "result", topic, status)
        if self._context.tracer is not None and result.traceparent:
            headers = [(b"traceparent", result.traceparent.encode())]
            self._context.tracer.record_event(headers, "result", topic, result.id)
        return callback

    async def _store_and_build_callback(self, result: Response | ErrorReply, user_id: str) -> Request | None:
        # The operator replays a dead-lettered result only after checking that it is from the service that it names.
        # This service itself reports the jobs that its spool could not forward.
        is_relayed = user_id in (OPERATOR_NAME, self._service)
        is_from_callee = self._context.verifies_callers and not is_relayed
        callee = user_id if is_from_callee else get_serving_service(result)
        is_authentic = await self._is_authentic(result, callee)
        async with self._write_semaphore:
            stored = await self._write_with_retries(result, callee, is_authentic)
        if stored is None:
            logger.warning(
                "ignoring the result of call %s: no such call was sent to %r (broker user %r)",
                result.id,
                callee,
                user_id,
            )
            self._context.metrics.count("forged_reply")
            return None
        self._context.on_result_stored(result.id)
        blob = get_result_blob(stored)
        was_body_moved = stored is not result  # the callback then uses the original body, not the stored object
        is_needed_by_callback = not was_body_moved and result.callback and is_authentic
        if blob is not None and not is_needed_by_callback:
            self._body_store.expire_result(blob, callee, result.id)
        if not result.callback:
            return None
        if not is_authentic:
            logger.warning(
                "stored the result of call %s, but skipped its callback, whose signature is not valid", result.id
            )
            return None
        callback_request = as_callback_request(result, callee, self._context.clock.mesh_ms())
        return replace(callback_request, verified_caller=callee) if is_relayed else callback_request

    async def _is_authentic(self, result: Response | ErrorReply, callee: str) -> bool:
        def has_signed(key: bytes) -> bool:
            return verify_job_id(key, result.id, callee, result.callback)

        while True:
            try:
                key = await self._context.signing_keys.find(has_signed)
            except StoreUnavailableError as error:
                self._key_wait_revision = None  # no instance can restore its key during the outage
                await self._wait_before_retry(error)
                continue
            if key is not None or not self._should_wait_for_key():
                return key is not None
            await asyncio.sleep(RETRY_INTERVAL_SECONDS)

    def _should_wait_for_key(self) -> bool:
        """Return whether the store may have lost a signing key that its instance is about to restore.

        All results share one deadline. With one each, forged results could keep the consumer's prefetch full.
        """
        revision = self._context.siblings.stale_revision
        now = self._context.clock.monotonic()
        if revision != self._key_wait_revision:
            self._key_wait_revision = revision
            self._key_wait_deadline = now + REREGISTRATION_WINDOW_SECONDS
        return revision is not None and now < self._key_wait_deadline

    async def _write_with_retries(
        self, result: Response | ErrorReply, callee: str, is_authentic: bool
    ) -> Response | ErrorReply | None:
        """Return the result as it was stored, possibly with its body in the object store, or None if it is forged."""
        while True:
            try:
                if not is_authentic and not await self._is_known_job(result.id, callee):
                    return None
                if await self._try_put(result, callee):
                    self._has_logged_outage = False
                    return result
                assert isinstance(result, Response)
                blob = await self._body_store.put_result(result.body, result.id)
                result = replace(result, body=b"", blob=blob)
            except (StoreUnavailableError, BlobError) as error:
                await self._wait_before_retry(error)

    async def _wait_before_retry(self, error: Exception) -> None:
        if not self._has_logged_outage:
            logger.warning("cannot store results: %s; they stay in their queue until the store recovers", error)
        self._has_logged_outage = True
        await asyncio.sleep(RETRY_INTERVAL_SECONDS)

    async def _try_put(self, result: Response | ErrorReply, callee: str) -> bool:
        """Write a result to the store. Return False if its body must move to the object store first."""
        status = result.status if isinstance(result, Response) else as_result_response(result, "GET").status
        has_object_store = self._body_store.is_enabled
        can_move_body = has_object_store and isinstance(result, Response) and bool(result.body)
        quota_factor = None
        if has_object_store:
            quota_factor = 1.0 if can_move_body else REFERENCE_QUOTA_FACTOR
        try:
            await self._store.put_result(
                caller=self._service,
                message_id=result.id,
                callee=callee,
                result=encode(result),
                status=status,
                ttl_seconds=self._result_ttl,
                quota_factor=quota_factor,
            )
        except StoreFullError:
            if can_move_body:
                return False
            raise
        return True

    async def _is_known_job(self, job_id: str, callee: str) -> bool:
        """Return whether the store has a record of this job.

        This covers jobs whose signing key an operator has revoked.
        """
        record = await self._store.get_request(self._service, job_id)
        return record is not None and record.callee == callee
