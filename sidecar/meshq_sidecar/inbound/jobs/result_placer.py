"""Finds room for the results of the jobs that this service runs (docs/internals/job-record.md#room-for-results).

The *store* is Redis. A body that exceeds its quota goes to the *object store*, which `BodyStore` manages.
"""

import asyncio
import logging
from collections.abc import Awaitable
from typing import NamedTuple

from msgspec.structs import replace

from meshq.core.delivery.blob_keys import BlobKind
from meshq.core.delivery.retention import is_storable
from meshq.core.http.streams import BodyStream
from meshq.core.jobs.result_room import RESULT_OVERHEAD_BYTES, ResultClass, Room, classify_result
from meshq.core.jobs.results import Result, StoredResult, get_contentless_form
from meshq.core.protocol.message import Request, Response
from meshq.core.protocol.message_codec import encode
from meshq.interfaces import BlobError, ResultQuotaStore, StoreUnavailableError
from meshq.messaging.durable.body_store import BodyStore
from meshq_sidecar.inbound.delivery.message import Message
from meshq_sidecar.inbound.redis_outages.outage_tracker import OutageTracker

logger = logging.getLogger(__name__)

WRITE_RETRY_SECONDS = 0.5
"""It is well within the time for which other instances leave a lease alone after an outage (see `redis_outages`)."""
_ROUTINE_HEADERS = frozenset((b"content-type", b"date", b"server", b"vary"))


class Placement(NamedTuple):
    """The outcome of the search for room."""

    stored: StoredResult | None
    """None if there is no room."""
    size: int
    """The size of the encoded result."""
    room: Room
    """The store's reply for the whole result."""


class ResultPlacer:
    """Decides in which form a result is stored: whole, with its body in the object store, or only in its record."""

    def __init__(
        self,
        body_store: BodyStore,
        *,
        result_quota: ResultQuotaStore,
        service: str,
        outages: OutageTracker,
        result_ttl_ms: int,
    ) -> None:
        self._result_quota = result_quota
        self._service = service
        self._outages = outages
        self._result_ttl_ms = result_ttl_ms
        self._body_store = body_store
        self._is_object_store_failing = False

    async def place(self, message: Message, result: Result) -> Placement:
        """Reserve room for a result, after waiting for Redis if it is down."""
        encoded = encode(result)
        size = len(encoded)
        result_class = classify_result(size)
        form = get_contentless_form(result)
        if (
            form
            and isinstance(result, Response)
            and all(name.lower() in _ROUTINE_HEADERS for name, _ in result.headers)
        ):
            result_class = ResultClass.OPTIONAL
        room = await self._reserve(message, size, result_class) if is_storable(encoded) else Room(False, 0, 0)
        if room.is_granted:
            return Placement(_describe(encoded, result_class), size, room)
        if form:
            return Placement(StoredResult(form=form), size, room)
        may_move = self._body_store.is_enabled and result_class is ResultClass.LARGE and isinstance(result, Response)
        return Placement(await self._move_body(message, result) if may_move else None, size, room)

    def _reserve(self, message: Message, size: int, result_class: ResultClass) -> Awaitable[Room]:
        ttl_ms = get_result_ttl_ms(self._result_ttl_ms, message.request)
        return self._wait_for_reply(message.sender.name, size, ttl_ms, result_class)

    async def _wait_for_reply(self, caller: str, size: int, ttl_ms: int, result_class: ResultClass) -> Room:
        """Retry until Redis replies. It takes no `Message`, because an error's traceback would keep that in memory."""
        service = self._service
        while True:
            try:
                return await self._result_quota.reserve_result(service, caller, size, ttl_ms, result_class)
            except StoreUnavailableError as error:
                self._outages.on_failure(error)
            await asyncio.sleep(WRITE_RETRY_SECONDS)

    async def _move_body(self, message: Message, result: Result) -> StoredResult | None:
        assert isinstance(result, Response)
        if result.blob is None:
            key = str(self._body_store.make_key(BlobKind.RESULT, message.sender.name, result.id))
            try:
                blob = await self._body_store.store.put(key, BodyStream.from_bytes(result.body))
            except BlobError as error:
                if not self._is_object_store_failing:
                    logger.warning("cannot store a result: %s; finished jobs wait until that works", error)
                self._is_object_store_failing = True
                return None
            self._is_object_store_failing = False
            encoded = encode(replace(result, body=b"", blob=blob))
        else:
            key = ""
            encoded = encode(result)
        # Only headers can make a reference large, and the object store cannot take those.
        if (await self._reserve(message, len(encoded), ResultClass.SMALL)).is_granted:
            return StoredResult(encoded)
        if key:
            self._body_store.delete_soon(key)
        return None


def _describe(encoded: bytes, result_class: ResultClass) -> StoredResult:
    charged_bytes = len(encoded) + RESULT_OVERHEAD_BYTES if result_class is ResultClass.LARGE else 0
    return StoredResult(encoded, charged_bytes)


def get_result_ttl_ms(own_ttl_ms: int, job: Request) -> int:
    """Return the caller's MESHQ_RESULT_TTL, or 0. A schedule's run is this service's own job, but no sidecar has sent it."""
    return own_ttl_ms if job.durable_options.scheduled_ms else job.durable_options.result_ttl_ms
