"""Deletes the stored bodies that no message needs any more (docs/internals/stored-bodies.md, "The sweep").

A large body is kept in an object store, and its message carries only a reference. If such an object is left behind, the
broker cannot be asked whether a message still refers to it. So once an hour, one instance of the writing service
deletes the objects that are older than the retention, provided that all queues in which their messages could be are
quiet: empty now, and in the previous sweep. If in doubt, it keeps the object.

Only Redis refers to a job's result without a callback, so that object is deleted as soon as the result has expired.

Neither rule says anything about another installation's objects, so the sweep first checks who owns each one.
"""

import asyncio
import logging
import os
from collections.abc import AsyncIterable, Awaitable, Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from meshq.core import names
from meshq.core.delivery.blob_keys import CALLBACK_SUFFIX, BlobKey, BlobKind, get_installation_id
from meshq.core.formats import StoredFormat
from meshq.core.jobs.record import UNFINISHED_STATES, JobQuery, JobState, format_cursor_time
from meshq.core.protocol import topology
from meshq.core.protocol.blobs import DEFAULT_RETENTION_SECONDS
from meshq.core.registry.instances import Snapshot
from meshq.core.registry.retries import RetryBucket
from meshq.core.subscriptions.declarations import get_queues
from meshq.core.subscriptions.routing import matches_binding_pattern
from meshq.interfaces import (
    BlobError,
    BlobInfo,
    BlobStore,
    Clock,
    QueueStats,
    RegistryUnavailableError,
    Store,
    StoreDataError,
    StoreUnavailableError,
)
from meshq.messaging.backpressure.queue_depths import GetQueueStats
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
QUIET_RECORD_TTL_SECONDS = 7 * 86400.0
_NOT_EMPTY = 0
"""Stored in place of the time since which queues have been empty. `Store.put_offset` stores any named integer."""


class _BlobGroup(NamedTuple):
    """Identifies the objects whose messages could be in the same queues."""

    kind: str
    recipient: str
    may_be_delayed: bool
    """Whether the objects are young enough for their messages to be in a delay queue or an event log."""


@dataclass(eq=False, kw_only=True)
class BlobSweeper:
    """Periodically deletes the expired objects that `service` has written.

    Attributes:
        store: Holds the lease that selects one instance, the results of earlier sweeps, and the job history.
        read_snapshot: Returns a snapshot of the whole mesh, because any service can subscribe to an event.
        get_retries: Returns the scheduled retries of some services.
        retention: The age below which an object is always kept, in seconds (MESHQ_BLOB_RETENTION).
        has_spooled_messages: Returns whether this instance holds messages that are not in any queue yet.
        is_removed: Returns whether a service is known to have no queues. Its absence from the registry is no proof.
    """

    service: str
    installation: Installation
    blob_store: BlobStore
    get_queue_stats: GetQueueStats
    store: Store
    clock: Clock
    read_snapshot: Callable[[], Awaitable[Snapshot]]
    get_retries: Callable[[Collection[str]], Awaitable[Mapping[RetryBucket, int]]]
    retention: float = DEFAULT_RETENTION_SECONDS
    has_spooled_messages: Callable[[], bool] = lambda: False
    is_removed: Callable[[str], bool] = lambda _: False

    async def run(self) -> None:
        owner = os.urandom(8).hex()
        await asyncio.sleep(FIRST_SWEEP_SECONDS)
        while True:
            try:
                if await self.store.acquire_lease(f"sweep:meshq.{self.service}.blobs", owner, SWEEP_INTERVAL_SECONDS):
                    await self._sweep_all()
            except (BlobError, RegistryUnavailableError, StoreUnavailableError) as error:
                logger.warning("cannot delete expired objects: %s; retrying in an hour", error)
            await asyncio.sleep(SWEEP_INTERVAL_SECONDS)

    async def _sweep_all(self) -> None:
        """Do the work of the lease's holder, which a subclass can extend."""
        await self.sweep()

    async def sweep(self) -> None:
        await self._sweep_objects(self.blob_store.list(self.service))

    async def _sweep_objects(self, objects: AsyncIterable[BlobInfo]) -> None:
        is_quiet_by_group: dict[_BlobGroup, bool] = {}
        snapshot = None
        owns_objects_without_id = None
        deleted_count = 0
        kept_count = 0
        async for info in objects:
            key = BlobKey.parse(info.key)
            age = self._get_age(info)
            if key.kind not in tuple(BlobKind) or (key.installation and key.installation not in self.installation.ids):
                continue
            if is_plain_result(key):
                if not await self._is_expired_result(key, info):
                    continue
                if key.installation or await self._has_expired_here(key, info):
                    await self.blob_store.delete(info.key)
                    deleted_count += 1
                    continue
            if age < self.retention:
                continue
            if not key.installation:
                if owns_objects_without_id is None:
                    owns_objects_without_id = await self._owns_objects_without_id()
                if not owns_objects_without_id:
                    kept_count += 1
                    continue
            group = _BlobGroup(key.kind, key.recipient, may_be_delayed=age < DEFAULT_RETENTION_SECONDS)
            if group not in is_quiet_by_group:
                snapshot = snapshot or await self.read_snapshot()
                is_quiet_by_group[group] = await self._record_and_check_quiet(group, snapshot)
            if is_quiet_by_group[group]:
                await self.blob_store.delete(info.key)
                deleted_count += 1
            else:
                kept_count += 1
        if deleted_count or kept_count:
            logger.info("deleted %d expired objects, and kept %d that a message may need", deleted_count, kept_count)

    def _get_age(self, info: BlobInfo) -> float:
        return self.clock.mesh_ms() / 1000 - info.modified_at

    async def _is_expired_result(self, key: BlobKey, info: BlobInfo) -> bool:
        """Return whether this installation has no use for an object that `is_plain_result`."""
        try:
            return self._get_age(info) >= MIN_RESULT_AGE_SECONDS and not await is_current_result(self.store, key)
        except StoreDataError:  # the job's record is unreadable
            return False

    async def _has_expired_here(self, key: BlobKey, info: BlobInfo) -> bool:
        """Return whether the job's record shows that a result without an installation ID is this installation's.

        A job with an idempotency key can have the same ID in two installations, so a record alone does not show that.
        """
        record, result = await self.store.get_result(key.writer, key.recipient, key.message_id)
        if record is None or not record.is_finished or result is not None:
            return False
        return info.modified_at < record.finished_ms / 1000 + MIN_RESULT_AGE_SECONDS

    async def _owns_objects_without_id(self) -> bool:
        """Return whether the prefix has no sign of another installation: its ID, or a recent object without any."""
        async for info in self.blob_store.list(prefix=""):
            if installation_id := get_installation_id(info.key):
                if installation_id not in self.installation.ids:
                    return False
            elif BlobKey.parse(info.key).kind and self._get_age(info) < DEFAULT_RETENTION_SECONDS:
                return False
        return True

    async def _record_and_check_quiet(self, group: _BlobGroup, snapshot: Snapshot) -> bool:
        """Record since when the group's queues have been empty, and return whether that is `QUIET_SECONDS` or more."""
        name = f"sweep:meshq.{self.service}.{group.kind}.{group.recipient}.{group.may_be_delayed:d}"
        now = self.clock.mesh_ms() // 1000
        if not await self._are_queues_empty(group, snapshot):
            await self.store.put_offset(name, _NOT_EMPTY, QUIET_RECORD_TTL_SECONDS)
            return False
        empty_since = await self.store.get_offset(name)
        if empty_since is None or empty_since == _NOT_EMPTY:
            empty_since = now
        await self.store.put_offset(name, empty_since, QUIET_RECORD_TTL_SECONDS)
        return now - empty_since >= QUIET_SECONDS

    async def _are_queues_empty(self, group: _BlobGroup, snapshot: Snapshot) -> bool:
        kind, recipient, may_be_delayed = group
        if not snapshot.scope.is_whole_mesh or snapshot.stale or self.has_spooled_messages():
            return False
        services = snapshot.services.values()
        if kind == BlobKind.EVENT and any(each.get_unreadable_reason(StoredFormat.SUBSCRIPTION) for each in services):
            return False
        is_unknown = recipient not in snapshot.services and not self.is_removed(recipient)
        if kind == BlobKind.CALL and (is_unknown or await self._has_waiting_jobs(recipient)):
            return False
        queues = {*_list_queues(snapshot, kind, recipient), *_list_dead_letter_queues(snapshot, self.service)}
        if kind == BlobKind.EVENT and await self._has_retries(queues):
            return False
        if may_be_delayed:
            queues.update(topology.DELAY_QUEUES)
            if kind == BlobKind.EVENT:
                queues.add(topology.log_queue(recipient))
        all_stats = await self.get_queue_stats([*queues, topology.LOST_QUEUE])
        # The statistics omit queues that do not exist, and all queues while the broker is disconnected. The queue of
        # unroutable messages always exists, so its absence shows that the result cannot be trusted.
        if not any(stats.queue == topology.LOST_QUEUE for stats in all_stats):
            logger.warning(
                "keeping expired objects, because the broker does not report the length of %s", topology.LOST_QUEUE
            )
            return False
        return all(stats.ready == 0 and not _is_being_browsed(stats) for stats in all_stats)

    async def _has_retries(self, queues: Collection[str]) -> bool:
        """Consult the registry, because the shared delay queues do not show whose events they hold."""
        subscribers = {parsed[0] for parsed in map(topology.parse_subscription_name, queues) if parsed}
        now_ms = self.clock.mesh_ms()
        return any(each.queue in queues and each.due_ms > now_ms for each in await self.get_retries(subscribers))

    async def _has_waiting_jobs(self, recipient: str) -> bool:
        """Consult the records, because a queue's depth omits held jobs, and those that wait for a value or are running."""
        query = JobQuery(service=recipient, caller=self.service)
        now_ms = self.clock.mesh_ms()
        if await self.store.count_waiting_jobs(query, now_ms) or await self.store.has_lost_data(self.service):
            return True
        # A job that has waited for weeks can run during two sweeps, and then wait again. Younger jobs have young objects.
        before = format_cursor_time(now_ms - round(self.retention * 1000 / 2))
        old_jobs = query._replace(states=UNFINISHED_STATES - {JobState.UNKNOWN}, before=before, limit=1)
        return bool((await self.store.list_jobs(old_jobs, now_ms)).jobs)


def is_plain_result(key: BlobKey) -> bool:
    """Return whether an object is a job's result that no callback needs."""
    return key.kind == BlobKind.RESULT and key.writer != names.OPERATOR_NAME and not key.token.endswith(CALLBACK_SUFFIX)


def _is_being_browsed(stats: QueueStats) -> bool:
    """Return whether the control API has fetched the queue's dead letters, which then do not count as ready."""
    name = topology.parse_queue_name(stats.queue)
    return bool(stats.consumers) and name is not None and name.kind in ("dead", "lost")


def _list_queues(snapshot: Snapshot, kind: str, recipient: str) -> Iterator[str]:
    """Yield the queues in which a message of this kind can wait for its recipient."""
    if kind == BlobKind.EVENT:
        for name, service in snapshot.services.items():
            for subscription in service.subscriptions:
                if not subscription.is_external and matches_binding_pattern(subscription.source, recipient):
                    yield from get_queues(service, subscription)
                    yield from _list_dead_letter_queues(snapshot, name)
        return
    yield from _list_dead_letter_queues(snapshot, recipient)
    if kind == BlobKind.RESULT:
        yield topology.results_queue(recipient)
        yield topology.callbacks_queue(recipient)
        return
    yield topology.held_queue(recipient)
    for topic in _list_topics(snapshot, recipient):
        yield from topology.list_job_queues(topic)


def _list_dead_letter_queues(snapshot: Snapshot, service: str) -> list[str]:
    return [topology.dead_letter_queue(topic) for topic in _list_topics(snapshot, service)]


def _list_topics(snapshot: Snapshot, service: str) -> list[str]:
    record = snapshot.services.get(service)
    if record is None:
        return []
    majors = {*record.majors, *(instance.version.major for instance in record.instances)}
    return [names.topic_name(service, major) for major in majors]
