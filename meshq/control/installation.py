"""The control API's part in the ownership of stored objects (docs/internals/stored-bodies.md, "Ownership").

It keeps the installation's IDs in the broker, where they survive a data loss in Redis. It also writes an empty *marker*
object, from which another installation with the same prefix learns of this one, even if this one stores nothing else.
"""

import asyncio
from collections.abc import AsyncIterator
from math import inf
from typing import Any

from meshq.core.delivery.blob_keys import MARKER_PREFIX, BlobKey, get_installation_id, is_installation_id
from meshq.core.delivery.retention import RetentionLimits
from meshq.core.http.streams import BodyStream
from meshq.core.protocol.declarations import installation_topology
from meshq.core.protocol.topology import INSTALLATION_QUEUE
from meshq.core.registry.views import format_unix_ms
from meshq.interfaces import (
    BlobInfo,
    BlobStore,
    Broker,
    BrokerUnavailableError,
    Clock,
    JobStore,
    Publication,
    PublishOutcome,
    Registry,
)
from meshq.messaging.durable.blob_sweeper import is_plain_result
from meshq.messaging.durable.installation import Installation
from meshq.runtime.tasks import resolve_future

MARKER_INTERVAL_SECONDS = 3600.0
IN_USE_SECONDS = 3 * MARKER_INTERVAL_SECONDS
"""An installation uses the prefix if it has written an object within this time."""
MAX_EXAMINED_OBJECTS = 10_000
"""The number of objects, besides the markers, that a search for other installations lists."""
MAX_ID_MESSAGES = 1000


class ControlledInstallation(Installation):
    """Also keeps the IDs in the broker, writes the marker, and finds other installations."""

    def __init__(
        self, registry: Registry, broker: Broker, store: JobStore, blob_store: BlobStore, clock: Clock
    ) -> None:
        super().__init__(registry)
        self._broker = broker
        self._store = store
        self._blob_store = blob_store
        self._clock = clock
        self._saved_ids: set[str] = set()
        """The IDs that the broker had at `_saved_at`."""
        self._saved_at = -inf
        self._is_marker_due = True

    async def sync(self) -> None:
        """Also save the IDs in the broker and write the marker: hourly, and when there is a new ID."""
        if self._saved_ids:
            await super().sync()
        if self.ids != self._saved_ids or self._clock.monotonic() - self._saved_at >= MARKER_INTERVAL_SECONDS:
            await self._save_ids()
            self._is_marker_due = True
        if self._is_marker_due:
            await self._blob_store.put(f"{MARKER_PREFIX}{self.id}", BodyStream.from_bytes(b""))
            self._is_marker_due = False

    async def _save_ids(self) -> None:
        broker_ids = await self._load_ids()
        ids = set(self.ids)
        for installation_id in ids - broker_ids:
            await self._publish(installation_id)
        self._saved_ids = ids
        self._saved_at = self._clock.monotonic()

    async def _load_ids(self) -> set[str]:
        """Learn the IDs in both servers, and return those in the broker."""
        broker_ids = await self._read_broker_ids()
        self.ids |= broker_ids  # first, so that a Redis without data gets the old ID instead of a new one
        await super().sync()
        return broker_ids

    async def _read_broker_ids(self) -> set[str]:
        result = await self._broker.browse(INSTALLATION_QUEUE, MAX_ID_MESSAGES)
        try:
            return set(filter(is_installation_id, (delivery.message_id for delivery in result.deliveries)))
        finally:
            await result.release()

    async def _publish(self, installation_id: str) -> None:
        await self._broker.declare(installation_topology())
        publication = Publication(
            exchange="", routing_key=INSTALLATION_QUEUE, body=b"", message_id=installation_id, kind="installation"
        )
        outcome: asyncio.Future[PublishOutcome] = asyncio.get_running_loop().create_future()
        self._broker.publish(publication, lambda result: resolve_future(outcome, result))
        if await outcome is not PublishOutcome.CONFIRMED:
            raise BrokerUnavailableError(f"{INSTALLATION_QUEUE} has not confirmed the installation's ID")

    async def find_others(self, data_age_ms: int) -> list[dict[str, Any]]:
        """Return the JSON rows of the other installations that use the prefix, with the newest object of each.

        Args:
            data_age_ms: The time since Redis started empty or last lost data.

        Raises:
            BlobError, BrokerUnavailableError, RegistryUnavailableError, StoreUnavailableError: A server has failed.
        """
        await (super().sync() if self._saved_ids else self._load_ids())  # the CLI does not `run`
        now = self._clock.mesh_ms() / 1000
        recent_objects = [info async for info in self._list_sample() if now - info.modified_at < IN_USE_SECONDS]
        others: dict[str, BlobInfo] = {}
        for info in sorted(recent_objects, key=lambda info: -info.modified_at):
            installation_id = get_installation_id(info.key)
            if installation_id in self.ids or installation_id in others:
                continue
            if installation_id or await self._is_result_of_unknown_job(info, now - data_age_ms / 1000):
                others[installation_id] = info
        return [
            {"id": installation_id or None, "key": info.key, "writtenAt": format_unix_ms(int(1000 * info.modified_at))}
            for installation_id, info in others.items()
        ]

    async def _list_sample(self) -> AsyncIterator[BlobInfo]:
        async for info in self._blob_store.list(MARKER_PREFIX):
            yield info
        count = 0
        async for info in self._blob_store.list(prefix=""):
            yield info
            if (count := count + 1) == MAX_EXAMINED_OBJECTS:
                return

    async def _is_result_of_unknown_job(self, info: BlobInfo, data_since: float) -> bool:
        """Return whether Redis would have a record for this object if it were one of this installation's results."""
        key = BlobKey.parse(info.key)
        is_new = self._clock.mesh_ms() / 1000 - info.modified_at < RetentionLimits().result_ttl
        if not (is_plain_result(key) and is_new and info.modified_at > data_since):
            return False
        return await self._store.get_job(key.writer, key.recipient, key.message_id) is None
