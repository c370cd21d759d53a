"""Deletes the stored bodies that no message needs any more (docs/internals/stored-bodies.md, "The sweep").

A large body is kept in an object store, and its message carries only a reference. Once an hour, one instance of the
writing service deletes the objects that are older than the retention, unless `BlobReferences` finds that a message may
still need them. The control API sweeps for each service too, which may be stopped, or may not read the dead letters.

Only Redis refers to a job's result without a callback, so that object is deleted as soon as the result has expired.

Neither rule says anything about another installation's objects, so the sweep first checks who owns each one.
"""

import asyncio
import logging
import os
from collections.abc import AsyncIterable, Callable
from dataclasses import dataclass

from meshq.core import names
from meshq.core.delivery.blob_keys import CALLBACK_SUFFIX, RECEIPT_KIND, BlobKey, BlobKind, get_installation_id
from meshq.core.protocol.blobs import DEFAULT_RETENTION_SECONDS
from meshq.interfaces import BlobError, BlobInfo, RegistryUnavailableError, StoreDataError, StoreUnavailableError
from meshq.messaging.durable.blob_references import BlobReferences, ReferenceSources
from meshq.messaging.durable.body_store import is_current_result
from meshq.messaging.durable.installation import Installation

logger = logging.getLogger(__name__)

FIRST_SWEEP_SECONDS = 60.0
"""The time from startup to the first sweep. It is short, because a service that scales to zero may not run for long."""
SWEEP_INTERVAL_SECONDS = 3600.0
QUIET_SECONDS = 0.9 * SWEEP_INTERVAL_SECONDS
"""Queues must be empty in two sweeps this far apart, because one sweep misses messages in flight or between retries."""
MIN_RESULT_AGE_SECONDS = 600.0
"""The age below which a result's object is kept, because its writer may be waiting for Redis."""
SWEEP_REQUEST_TTL_SECONDS = 400 * 86400.0
RECEIPT_GRACE_SECONDS = 7 * 86400.0
"""A receipt outlives its body's retention by this time, because the body's writer may sweep rarely."""


@dataclass(eq=False, kw_only=True)
class BlobSweeper:
    """Periodically deletes the expired objects that `service` has written.

    Attributes:
        sources: The servers. Their store also holds the lease that selects one instance.
        retention: The age below which an object is always kept, in seconds (MESHQ_BLOB_RETENTION).
        has_spooled_messages: Returns whether this instance holds messages that are not in any queue yet.
        is_removed: Returns whether a service is known to have no queues. Its absence from the registry is no proof.
    """

    service: str
    installation: Installation
    sources: ReferenceSources
    retention: float = DEFAULT_RETENTION_SECONDS
    has_spool: bool = False
    has_spooled_messages: Callable[[], bool] = lambda: False
    is_removed: Callable[[str], bool] = lambda _: False

    async def run(self) -> None:
        owner = os.urandom(8).hex()
        await asyncio.sleep(FIRST_SWEEP_SECONDS)
        while True:
            try:
                if await self.sources.store.leases.acquire_lease(
                    f"sweep:meshq.{self.service}.blobs", owner, SWEEP_INTERVAL_SECONDS
                ):
                    await self._sweep_all()
            except (BlobError, RegistryUnavailableError, StoreUnavailableError) as error:
                logger.warning("cannot delete expired objects: %s; retrying in an hour", error)
            await asyncio.sleep(SWEEP_INTERVAL_SECONDS)

    async def _sweep_all(self) -> None:
        """Do the work of the lease's holder, which a subclass can replace."""
        if not self.has_spooled_messages():
            # The control API cannot see a spool, so it may sweep for such a service only while that is running.
            ttl_seconds = 2 * SWEEP_INTERVAL_SECONDS if self.has_spool else SWEEP_REQUEST_TTL_SECONDS
            name = format_sweep_request_name(self.service)
            await self.sources.store.named_values.put_offset(name, round(self.retention), ttl_seconds)
        await self.sweep()

    async def sweep(self) -> None:
        await self._sweep_objects(self.sources.blob_store.list(self.service))

    async def _sweep_objects(self, objects: AsyncIterable[BlobInfo]) -> None:
        lead_seconds = 2 * SWEEP_INTERVAL_SECONDS  # the checks begin early, because each compares with the previous one
        references = None
        owns_objects_without_id = None
        deleted_count = 0
        kept_count = 0
        async for info in objects:
            key = BlobKey.parse(info.key)
            age = self._get_age(info)
            if key.installation and key.installation not in self.installation.ids:
                continue
            if await self._is_certainly_unused(key, info):
                await self.sources.blob_store.delete(info.key)
                deleted_count += 1
                continue
            if key.kind not in tuple(BlobKind) or age < self.retention - lead_seconds:
                continue
            if is_plain_result(key) and not await self._is_expired_result(key, info):
                continue
            if not key.installation:
                if owns_objects_without_id is None:
                    owns_objects_without_id = await self._owns_objects_without_id()
                if not owns_objects_without_id:
                    kept_count += 1
                    continue
            if self.has_spooled_messages():
                kept_count += 1
                continue
            references = references or await self._load_references()
            if await references.may_be_needed(key, may_be_delayed=age < DEFAULT_RETENTION_SECONDS - lead_seconds):
                kept_count += age >= self.retention
            elif age >= self.retention:
                await self.sources.blob_store.delete(info.key)
                deleted_count += 1
        if deleted_count or kept_count:
            logger.info("deleted %d expired objects, and kept %d that a message may need", deleted_count, kept_count)

    async def _load_references(self) -> BlobReferences:
        return BlobReferences(
            sources=self.sources,
            snapshot=await self.sources.read_snapshot(),
            writer=self.service,
            retention=self.retention,
            quiet_seconds=QUIET_SECONDS,
            is_removed=self.is_removed,
        )

    async def _is_certainly_unused(self, key: BlobKey, info: BlobInfo) -> bool:
        """Return whether an object is an old receipt or an expired result, to which no queue can refer."""
        if key.kind == RECEIPT_KIND:
            return self._get_age(info) >= max(self.retention, DEFAULT_RETENTION_SECONDS) + RECEIPT_GRACE_SECONDS
        if not (is_plain_result(key) and await self._is_expired_result(key, info)):
            return False
        return bool(key.installation) or await self._has_expired_here(key, info)

    def _get_age(self, info: BlobInfo) -> float:
        return self.sources.clock.mesh_ms() / 1000 - info.modified_at

    async def _is_expired_result(self, key: BlobKey, info: BlobInfo) -> bool:
        """Return whether this installation has no use for an object that `is_plain_result`."""
        try:
            return self._get_age(info) >= MIN_RESULT_AGE_SECONDS and not await is_current_result(
                self.sources.store.jobs, key
            )
        except StoreDataError:  # the job's record is unreadable
            return False

    async def _has_expired_here(self, key: BlobKey, info: BlobInfo) -> bool:
        """Return whether the job's record shows that a result without an installation ID is this installation's.

        A job with an idempotency key can have the same ID in two installations, so a record alone does not show that.
        """
        record, result = await self.sources.store.jobs.get_result(key.writer, key.recipient, key.message_id)
        if record is None or not record.is_finished or result is not None:
            return False
        return info.modified_at < record.finished_ms / 1000 + MIN_RESULT_AGE_SECONDS

    async def _owns_objects_without_id(self) -> bool:
        """Return whether the prefix has no sign of another installation: its ID, or a recent object without any."""
        async for info in self.sources.blob_store.list(prefix=""):
            if installation_id := get_installation_id(info.key):
                if installation_id not in self.installation.ids:
                    return False
            elif BlobKey.parse(info.key).kind and self._get_age(info) < DEFAULT_RETENTION_SECONDS:
                return False
        return True


def format_sweep_request_name(service: str) -> str:
    """Return the name of the offset with which a service asks the control API to sweep. Its value is the retention."""
    return f"sweep:meshq.{service}.retention"


def is_plain_result(key: BlobKey) -> bool:
    """Return whether an object is a job's result that no callback needs."""
    return key.kind == BlobKind.RESULT and key.writer != names.OPERATOR_NAME and not key.token.endswith(CALLBACK_SUFFIX)
