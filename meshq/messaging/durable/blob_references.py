"""Decides whether a message may still refer to a stored body (docs/internals/stored-bodies.md, "The sweep").

The broker cannot be asked that. A message is either a dead letter, which can be read, or on its way to a recipient.
Reading a recipient's queues would disturb it. So they count as free of the message if they are *quiet*: empty now, and
in the previous sweep. A subscription that is never quiet has left a *receipt* for each body that it has handled.

If in doubt, the object is kept.
"""

import logging
import re
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from meshq.core import names
from meshq.core.delivery.blob_keys import BlobKey, BlobKind, make_receipt_key
from meshq.core.formats import StoredFormat
from meshq.core.jobs.record import UNFINISHED_STATES, JobQuery, JobState, format_cursor_time
from meshq.core.protocol import topology
from meshq.core.registry.instances import Snapshot
from meshq.core.registry.retries import RetryBucket
from meshq.core.subscriptions.declarations import get_queues
from meshq.core.subscriptions.model import SubscriptionMode
from meshq.core.subscriptions.routing import matches_binding_pattern
from meshq.interfaces import BlobStore, Broker, BrokerUnavailableError, Clock, QueueStats, Store
from meshq.messaging.backpressure.queue_depths import GetQueueStats
from meshq.messaging.durable.queue_scan import scan_queue

logger = logging.getLogger(__name__)

QUIET_RECORD_TTL_SECONDS = 7 * 86400.0
_NOT_EMPTY = 0
"""Stored in place of the time since which queues have been empty. `NamedValueStore.put_offset` stores any named integer."""


@dataclass(frozen=True, kw_only=True)
class ReferenceSources:
    """The servers that a sweep consults.

    Attributes:
        service: This process's service, whose name the sweep's records in Redis bear.
        store: Holds the results of earlier sweeps, and the job history.
        read_snapshot: Returns a snapshot of the whole mesh, because any service can subscribe to an event.
        get_retries: Returns the scheduled retries of some services.
    """

    service: str
    broker: Broker
    blob_store: BlobStore
    get_queue_stats: GetQueueStats
    store: Store
    clock: Clock
    read_snapshot: Callable[[], Awaitable[Snapshot]]
    get_retries: Callable[[Collection[str]], Awaitable[Mapping[RetryBucket, int]]]


class _Holder(NamedTuple):
    """The queues in which a message can wait for one recipient."""

    queues: frozenset[str]
    subscriber: str = ""
    """The service that writes the receipts, if the queues belong to a subscription."""
    subscription_id: str = ""
    gets_events_once: bool = False
    """False for a `replay` subscription, which can read an event again after its receipt."""


@dataclass(eq=False, kw_only=True)
class BlobReferences:
    """The references to the objects of one writer, as one sweep sees them.

    Attributes:
        retention: The writer's MESHQ_BLOB_RETENTION, in seconds.
        quiet_seconds: The least time between two sweeps that find queues empty.
        is_removed: Returns whether a service is known to have no queues. Its absence from the registry is no proof.
    """

    sources: ReferenceSources
    snapshot: Snapshot
    writer: str
    retention: float
    quiet_seconds: float
    is_removed: Callable[[str], bool]
    _is_quiet: dict[tuple[str, str, str, str, bool], bool] = field(default_factory=dict)
    _dead_messages: dict[str, set[bytes] | None] = field(default_factory=dict)
    """By queue, the `BlobKey.message_prefix` of each reference; None if the queue could not be read."""
    _receipts: dict[tuple[str, str], set[str]] = field(default_factory=dict)

    async def may_be_needed(self, key: BlobKey, may_be_delayed: bool) -> bool:
        """`may_be_delayed` is set if the object is young enough for its message to be in a delay queue or event log."""
        if not self._knows_recipients(key):
            return True
        holders = list(_list_holders(self.snapshot, key, may_be_delayed))
        # Every check runs, because each leaves a record for the next sweep.
        are_finished = [
            await self._record_and_check_quiet(key, holder, may_be_delayed) or await self._has_receipt(key, holder)
            for holder in holders
        ]
        # An event's dead letter outlives its subscription.
        services = self.snapshot.services.keys() if key.kind == BlobKind.EVENT else {self.writer, key.recipient}
        return await self._record_and_check_dead_letters(key, services) or not all(are_finished)

    def _knows_recipients(self, key: BlobKey) -> bool:
        snapshot = self.snapshot
        if not snapshot.scope.is_whole_mesh or snapshot.stale:
            return False
        if key.kind == BlobKind.EVENT:
            return not any(each.get_unreadable_reason(StoredFormat.SUBSCRIPTION) for each in snapshot.services.values())
        return key.kind == BlobKind.RESULT or key.recipient in snapshot.services or self.is_removed(key.recipient)

    def _format_record_name(self, *parts: str) -> str:
        return ".".join((f"sweep:meshq.{self.sources.service}", self.writer, *parts))

    # --- messages on their way ----------------------------------------------------------------------------------------

    async def _record_and_check_quiet(self, key: BlobKey, holder: _Holder, may_be_delayed: bool) -> bool:
        """Record since when the holder's queues have been empty, and return whether that is long enough."""
        group = (key.kind, key.recipient, holder.subscriber, holder.subscription_id, may_be_delayed)
        if group not in self._is_quiet:
            store = self.sources.store
            name = self._format_record_name(*map(str, group))
            now = self.sources.clock.mesh_ms() // 1000
            empty_since = _NOT_EMPTY
            if await self._is_empty(key, holder, may_be_delayed):
                empty_since = await store.named_values.get_offset(name) or now
            await store.named_values.put_offset(name, empty_since, QUIET_RECORD_TTL_SECONDS)
            self._is_quiet[group] = empty_since != _NOT_EMPTY and now - empty_since >= self.quiet_seconds
        return self._is_quiet[group]

    async def _is_empty(self, key: BlobKey, holder: _Holder, may_be_delayed: bool) -> bool:
        if key.kind == BlobKind.CALL and await self._has_waiting_jobs(key.recipient):
            return False
        if holder.subscriber and await self._has_retries(holder):
            return False
        all_stats = await self._get_stats(holder.queues.union(topology.DELAY_QUEUES if may_be_delayed else ()))
        return all_stats is not None and all(stats.ready == 0 for stats in all_stats)

    async def _get_stats(self, queues: Collection[str]) -> list[QueueStats] | None:
        """Return the statistics of the existing queues, or None if they cannot be trusted."""
        all_stats = await self.sources.get_queue_stats(sorted({*queues, topology.LOST_QUEUE}))
        # The statistics omit queues that do not exist, and all queues while the broker is disconnected. The queue of
        # unroutable messages always exists, so its absence shows that the result cannot be trusted.
        if not any(stats.queue == topology.LOST_QUEUE for stats in all_stats):
            logger.warning(
                "keeping expired objects, because the broker does not report the length of %s", topology.LOST_QUEUE
            )
            return None
        return [stats for stats in all_stats if stats.queue in queues]

    async def _has_retries(self, holder: _Holder) -> bool:
        """Consult the registry, because the shared delay queues do not show whose events they hold."""
        now_ms = self.sources.clock.mesh_ms()
        retries = await self.sources.get_retries([holder.subscriber])
        return any(each.queue in holder.queues and each.due_ms > now_ms for each in retries)

    async def _has_waiting_jobs(self, recipient: str) -> bool:
        """Consult the records, because a queue's depth omits held jobs, and those that wait for a value or are running."""
        store = self.sources.store
        query = JobQuery(service=recipient, caller=self.writer)
        now_ms = self.sources.clock.mesh_ms()
        if await store.jobs.count_waiting_jobs(query, now_ms) or await store.job_data.has_lost_data(self.writer):
            return True
        # A job that has waited for weeks can run during two sweeps, and then wait again. Younger jobs have young objects.
        before = format_cursor_time(now_ms - round(self.retention * 1000 / 2))
        old_jobs = query._replace(states=UNFINISHED_STATES - {JobState.UNKNOWN}, before=before, limit=1)
        return bool((await store.jobs.list_jobs(old_jobs, now_ms)).jobs)

    async def _has_receipt(self, key: BlobKey, holder: _Holder) -> bool:
        if not holder.gets_events_once:
            return False
        receipt = make_receipt_key(key, holder.subscriber, holder.subscription_id)
        folder = (holder.subscriber, key.recipient)
        if folder not in self._receipts:
            objects = self.sources.blob_store.list(f"{receipt.writer}/{receipt.kind}/{receipt.recipient}")
            self._receipts[folder] = {BlobKey.parse(info.key).token async for info in objects}
        return receipt.token in self._receipts[folder]

    # --- dead letters -------------------------------------------------------------------------------------------------

    async def _record_and_check_dead_letters(self, key: BlobKey, services: Collection[str]) -> bool:
        """Return whether a dead letter refers to the object, or did so lately, because its replay may be running."""
        topics = (topic for service in services for topic in _list_topics(self.snapshot, service))
        name = self._format_record_name("dead", key.message_id)
        for queue in (*map(topology.dead_letter_queue, topics), topology.LOST_QUEUE):
            if queue not in self._dead_messages:
                self._dead_messages[queue] = await self._read_dead_letters(queue)
            if (messages := self._dead_messages[queue]) is None:
                return True
            if key.message_prefix.encode() in messages:
                await self.sources.store.named_values.put_offset(name, offset=1, ttl_seconds=2 * self.quiet_seconds)
                return True
        return await self.sources.store.named_values.get_offset(name) is not None

    async def _read_dead_letters(self, queue: str) -> set[bytes] | None:
        """Ask the broker itself, because a reported length of 0 may mean that another process is reading the queue."""
        # A search of the bytes also finds the references in truncated messages, and in those of a later release.
        reference = re.compile(re.escape(self.writer).encode() + rb"/[a-z]+/[\w.-]+/[\w-]+\.")
        messages: set[bytes] = set()
        try:
            async with scan_queue(self.sources.broker, queue) as scan:
                await scan.read_rest(lambda delivery: messages.update(reference.findall(delivery.body)))
        except BrokerUnavailableError as error:
            logger.info("keeping the objects that the dead letters in %s may need: %s", queue, error)
            return None
        return messages


def _list_holders(snapshot: Snapshot, key: BlobKey, may_be_delayed: bool) -> Iterator[_Holder]:
    recipient = key.recipient
    if key.kind == BlobKind.RESULT:
        yield _Holder(frozenset((topology.results_queue(recipient), topology.callbacks_queue(recipient))))
    elif key.kind == BlobKind.CALL:
        queues = [queue for topic in _list_topics(snapshot, recipient) for queue in topology.list_job_queues(topic)]
        yield _Holder(frozenset((topology.held_queue(recipient), *queues)))
    else:
        yield _Holder(frozenset([topology.log_queue(recipient)] if may_be_delayed else ()))
        for service in snapshot.services.values():
            queues_by_id = defaultdict[str, set[str]](set)
            replayed_ids = set()
            for subscription in service.subscriptions:
                if not subscription.is_external and matches_binding_pattern(subscription.source, recipient):
                    for queue in get_queues(service, subscription):
                        queues_by_id[topology.get_subscription_id(queue)].add(queue)
                        if subscription.mode is SubscriptionMode.REPLAY:
                            replayed_ids.add(topology.get_subscription_id(queue))
            for subscription_id, held in queues_by_id.items():
                yield _Holder(frozenset(held), service.name, subscription_id, subscription_id not in replayed_ids)


def _list_topics(snapshot: Snapshot, service: str) -> list[str]:
    record = snapshot.services.get(service)
    if record is None:
        return []
    majors = {*record.majors, *(instance.version.major for instance in record.instances)}
    return [names.topic_name(service, major) for major in majors]
