"""Results of this service's durable calls: stored, then posted to the app if it asked for that.

While the store is away, a result stays unacknowledged and is tried again every second. Giving it back would count
toward the broker's limit of deliveries. The consumer's prefetch limits how many results are here at once."""

import asyncio
import logging
from collections import deque
from collections.abc import Callable

from meshq.core.delivery.results import as_callback, as_result, asked_for, service_of
from meshq.core.protocol.message import Fault, Request, Response, encode
from meshq.interfaces import Clock, Metrics, Store, StoreAway
from meshq.tasks import Tasks

logger = logging.getLogger(__name__)

WORKERS = 64
"""Results that are stored at once: commands of the same moment go to Redis together (adapters/redis/batching.py)."""
TRY_AGAIN = 1.0
"""Seconds."""

Stored = Callable[[Request | None], None]
"""Called once the result may be acknowledged. It gets the callback to post to the app first, if any."""


class Results:
    """`secret` is the broker's (ports.Broker). `proves`: every service has a broker user of its own name."""

    def __init__(
        self, store: Store, clock: Clock, metrics: Metrics, service: str, secret: bytes, *, proves: bool
    ) -> None:
        self._store = store
        self._clock = clock
        self._metrics = metrics
        self._service = service
        self._secret = secret
        self._proves = proves
        self._waiting: deque[tuple[Response | Fault, str, Stored]] = deque()
        self._workers = 0
        self._away = False
        self._tasks = Tasks()

    async def close(self) -> None:
        """Results that are not stored yet stay in the queue."""
        await self._tasks.close()

    def take(self, message: Response | Fault, user_id: str, stored: Stored) -> None:
        """`user_id`: the sender according to the broker."""
        self._waiting.append((message, user_id, stored))
        if self._workers < WORKERS:
            self._workers += 1
            self._tasks.start(self._work(), "store results")

    async def _work(self) -> None:
        try:
            while self._waiting:
                message, user_id, stored = self._waiting.popleft()
                stored(await self._keep(message, user_id))
        finally:
            self._workers -= 1

    async def _keep(self, message: Response | Fault, user_id: str) -> Request | None:
        """Store the result. Returns the callback to the app, if one is due."""
        called = user_id if self._proves else service_of(message)
        asked = asked_for(self._secret, message.id, called, message.callback)
        while True:
            try:
                if not asked and not await self._known(message.id, called):
                    logger.warning(
                        "ignoring a result of %s that %r was not asked for; it came from %r",
                        message.id,
                        called,
                        user_id,
                    )
                    self._metrics.count("forged_reply")
                    return None
                status = as_result(message, "GET").status
                await self._store.completed(self._service, message.id, called, encode(message), status)
            except StoreAway as error:
                if not self._away:
                    logger.warning("results wait in their queue: %s", error)
                self._away = True
                await asyncio.sleep(TRY_AGAIN)
            else:
                self._away = False
                break
        if not message.callback:
            return None
        if not asked:
            logger.warning(
                "the result of %s is kept, and not posted to a callback that is not proved to be ours", message.id
            )
            return None
        return as_callback(message, called, self._clock.mesh_ms())

    async def _known(self, ident: str, called: str) -> bool:
        """Whether the store knows this call, for calls from before the broker's password was changed."""
        record = await self._store.request(self._service, ident)
        return record is not None and record.called == called
