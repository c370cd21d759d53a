"""Results of this service's durable calls: stored, then posted to the app if it asked for that.

While the store is away, a result stays unacknowledged and is tried again every second. Giving it back would count
toward the broker's limit of deliveries. The consumer's prefetch limits how many results are here at once."""

import asyncio
import logging
from collections import deque
from collections.abc import Callable

from meshq.core.delivery.results import as_callback_request, as_result_response, get_serving_service, verify_call_id
from meshq.core.protocol.message import ErrorReply, Request, Response, encode
from meshq.interfaces import Clock, Metrics, Store, StoreUnavailableError
from meshq.tasks import BackgroundTasks

logger = logging.getLogger(__name__)

MAX_CONCURRENT_WRITES = 64
"""Results that are stored at once: commands of the same moment go to Redis together (adapters/redis/batching.py)."""
RETRY_INTERVAL_SECONDS = 1.0
"""Seconds."""

StoredCallback = Callable[[Request | None], None]
"""Called once the result may be acknowledged. It gets the callback to post to the app first, if any."""


class ResultWriter:
    """`secret` is the broker's (ports.Broker). `verifies_callers`: every service has a broker user of its own name."""

    def __init__(
        self, store: Store, clock: Clock, metrics: Metrics, service: str, secret: bytes, *, verifies_callers: bool
    ) -> None:
        self._store = store
        self._clock = clock
        self._metrics = metrics
        self._service = service
        self._secret = secret
        self._verifies_callers = verifies_callers
        self._waiting: deque[tuple[Response | ErrorReply, str, StoredCallback]] = deque()
        self._worker_count = 0
        self._store_unavailable = False
        self._tasks = BackgroundTasks()

    async def close(self) -> None:
        """Results that are not stored yet stay in the queue."""
        await self._tasks.close()

    def submit(self, message: Response | ErrorReply, user_id: str, on_stored: StoredCallback) -> None:
        """`user_id`: the sender according to the broker."""
        self._waiting.append((message, user_id, on_stored))
        if self._worker_count < MAX_CONCURRENT_WRITES:
            self._worker_count += 1
            self._tasks.start(self._run_worker(), "store results")

    async def _run_worker(self) -> None:
        try:
            while self._waiting:
                message, user_id, on_stored = self._waiting.popleft()
                on_stored(await self._store_result(message, user_id))
        finally:
            self._worker_count -= 1

    async def _store_result(self, message: Response | ErrorReply, user_id: str) -> Request | None:
        """Store the result. Returns the callback to the app, if one is due."""
        callee = user_id if self._verifies_callers else get_serving_service(message)
        is_authentic = verify_call_id(self._secret, message.id, callee, message.callback)
        while True:
            try:
                if not is_authentic and not await self._is_known_call(message.id, callee):
                    logger.warning(
                        "ignoring a result of %s that %r was not asked for; it came from %r",
                        message.id,
                        callee,
                        user_id,
                    )
                    self._metrics.count("forged_reply")
                    return None
                status = as_result_response(message, "GET").status
                await self._store.put_result(self._service, message.id, callee, encode(message), status)
            except StoreUnavailableError as error:
                if not self._store_unavailable:
                    logger.warning("results wait in their queue: %s", error)
                self._store_unavailable = True
                await asyncio.sleep(RETRY_INTERVAL_SECONDS)
            else:
                self._store_unavailable = False
                break
        if not message.callback:
            return None
        if not is_authentic:
            logger.warning(
                "the result of %s is kept, and not posted to a callback that is not proved to be ours", message.id
            )
            return None
        return as_callback_request(message, callee, self._clock.mesh_ms())

    async def _is_known_call(self, call_id: str, callee: str) -> bool:
        """Whether the store knows this call, for calls from before the broker's password was changed."""
        record = await self._store.get_request(self._service, call_id)
        return record is not None and record.callee == callee
