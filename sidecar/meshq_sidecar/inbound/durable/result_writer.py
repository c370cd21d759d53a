"""Stores the results of this service's durable calls, and builds the callback requests for the app.

While the store is unavailable, a result stays unacknowledged and the write is retried every second. Requeueing it would
count toward the broker's delivery limit. The consumer's prefetch bounds the number of pending results.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable

from meshq.core.delivery.results import (
    as_callback_request,
    as_result_response,
    get_result_blob,
    get_serving_service,
    verify_call_id,
)
from meshq.core.names import OPERATOR_NAME
from meshq.core.protocol.message import ErrorReply, Request, Response
from meshq.core.protocol.message_codec import encode
from meshq.interfaces import Clock, Metrics, Store, StoreUnavailableError
from meshq.messaging.durable.claim_check import ClaimCheck
from meshq.tasks import BackgroundTasks

logger = logging.getLogger(__name__)

MAX_CONCURRENT_WRITES = 64
"""Maximum number of call results written to the store concurrently. The Redis adapter batches the commands."""
RETRY_INTERVAL_SECONDS = 1.0

ResultStoredCallback = Callable[[Request | None], None]
"""Function that is called once a result is stored or discarded.

It receives the HTTP callback request to send to the app before the result is acknowledged, or None if there is none.
"""


class ResultWriter:
    """Verifies that the results of this service's durable calls are authentic, and writes them to the store.

    Args:
        store: The store to write to.
        claim_check: Deletes the stored bodies of expired results.
        clock: Provides the mesh time for callback requests.
        metrics: Counts forged results.
        service: Name of this service.
        secret: The key with which call ids are signed (`Broker.secret`).
        verifies_callers: Whether each service has a broker user with its own name.
        result_ttl: How long a result is stored, in seconds.
    """

    def __init__(
        self,
        store: Store,
        claim_check: ClaimCheck,
        clock: Clock,
        metrics: Metrics,
        service: str,
        secret: bytes,
        *,
        verifies_callers: bool,
        result_ttl: float,
    ) -> None:
        self._store = store
        self._claim_check = claim_check
        self._clock = clock
        self._metrics = metrics
        self._service = service
        self._secret = secret
        self._verifies_callers = verifies_callers
        self._result_ttl = result_ttl
        self._queued_results: deque[tuple[Response | ErrorReply, str, ResultStoredCallback]] = deque()
        self._worker_count = 0
        self._store_unavailable = False
        self._tasks = BackgroundTasks()

    async def close(self) -> None:
        """Cancel pending writes. Results that are not stored yet stay in the queue."""
        await self._tasks.close()

    def submit(self, message: Response | ErrorReply, user_id: str, on_stored: ResultStoredCallback) -> None:
        """Queue a result for storing. `user_id` is the broker user that published it."""
        self._queued_results.append((message, user_id, on_stored))
        if self._worker_count < MAX_CONCURRENT_WRITES:
            self._worker_count += 1
            self._tasks.start(self._run_worker(), "store results")

    async def _run_worker(self) -> None:
        try:
            while self._queued_results:
                message, user_id, on_stored = self._queued_results.popleft()
                on_stored(await self._store_result(message, user_id))
        finally:
            self._worker_count -= 1

    async def _store_result(self, message: Response | ErrorReply, user_id: str) -> Request | None:
        """Store the result, and return the callback request for the app, if there is one."""
        # The operator replays a dead-lettered result only after checking that it is from the service that it names.
        is_from_callee = self._verifies_callers and user_id != OPERATOR_NAME
        callee = user_id if is_from_callee else get_serving_service(message)
        is_authentic = verify_call_id(self._secret, message.id, callee, message.callback)
        while True:
            try:
                if not is_authentic and not await self._is_known_call(message.id, callee):
                    logger.warning(
                        "ignoring the result of call %s: no such call was sent to %r (broker user %r)",
                        message.id,
                        callee,
                        user_id,
                    )
                    self._metrics.count("forged_reply")
                    return None
                status = as_result_response(message, "GET").status
                await self._store.put_result(
                    self._service, message.id, callee, encode(message), status, self._result_ttl
                )
            except StoreUnavailableError as error:
                if not self._store_unavailable:
                    logger.warning("cannot store results: %s; they stay in their queue until the store recovers", error)
                self._store_unavailable = True
                await asyncio.sleep(RETRY_INTERVAL_SECONDS)
            else:
                self._store_unavailable = False
                break
        if (blob := get_result_blob(message)) is not None and not (message.callback and is_authentic):
            self._claim_check.expire_result(blob, callee, message.id)  # otherwise the callback needs it first
        if not message.callback:
            return None
        if not is_authentic:
            logger.warning(
                "stored the result of call %s, but skipped its callback, whose signature is not valid", message.id
            )
            return None
        callback_request = as_callback_request(message, callee, self._clock.mesh_ms())
        return callback_request._replace(verified_caller=callee) if user_id == OPERATOR_NAME else callback_request

    async def _is_known_call(self, call_id: str, callee: str) -> bool:
        """Return whether the store has a record of this call.

        This covers calls whose signature is invalid because the broker password has been rotated since.
        """
        record = await self._store.get_request(self._service, call_id)
        return record is not None and record.callee == callee
