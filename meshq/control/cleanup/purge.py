"""Removes the waiting messages of a service or a major version, and marks the jobs among them as cancelled.

AMQP's Queue.Purge would not reveal which jobs it removed. So the messages are fetched in batches, and each batch is
acknowledged only after its jobs are marked. A failure therefore never removes a job that still appears to be waiting.

The other waiting messages are out of reach: in the shared delay queues, or unacknowledged at a sidecar. The time of the
purge is stored as each queue's *watermark*, so that an instance drops them when they are delivered. That can be days
later, so the jobs that have a record are also cancelled immediately.

A request-reply call is owned by its caller, which may keep it in its *overflow* instead of in the queue. Each caller
that has reported an overflow or has a message in the queue therefore gets a `Purged` frame, and fails its waiting calls.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Container, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from meshq.control.cleanup.purged_values import delete_values, is_leftover
from meshq.control.errors import UnavailableError
from meshq.control.registry_cache import RegistryCache
from meshq.core import names
from meshq.core.delivery.blob_keys import BlobKey, BlobKind
from meshq.core.jobs.record import (
    CANCELLED_BY_PURGE,
    UNFINISHED_STATES,
    JobQuery,
    JobRecord,
    JobState,
    UnreadableRecord,
    describe_gaps,
)
from meshq.core.jobs.updates import Report
from meshq.core.protocol import frames, topology
from meshq.core.protocol.message import Request
from meshq.core.protocol.message_codec import decode, encode
from meshq.core.protocol.wire import DecodeError
from meshq.core.registry.instances import ServiceRecord
from meshq.core.registry.overflows import Overflow, count_by_queue
from meshq.core.subscriptions.declarations import get_filter_queues
from meshq.core.subscriptions.model import SubscriptionDeclaration, SubscriptionMode
from meshq.interfaces import (
    Broker,
    BrokerUnavailableError,
    BrowseResult,
    Clock,
    Delivery,
    JobDataStore,
    JobStore,
    Publication,
    PublishOutcome,
    QueueStats,
    RegistryUnavailableError,
    StoreUnavailableError,
)
from meshq.messaging.durable.body_store import BodyStore
from meshq.messaging.jobs.bulk import iter_job_pages, update_jobs
from meshq.messaging.jobs.cancellation import cancel_jobs
from meshq.messaging.jobs.purged_records import record_purged
from meshq.messaging.publisher import Publisher, RetryWindow

logger = logging.getLogger(__name__)

BATCH_MESSAGES = 2000
"""The number of messages that are held in memory at a time. The broker adapter also limits their size to 64 MiB."""
BUDGET_SECONDS = 120.0
"""The time after which a purge starts no further batch, so that its request gets a response."""
NOTIFICATION_RETRY = RetryWindow({PublishOutcome.FULL: 10.0})
"""A service can have more callers than the broker connection allows unconfirmed messages."""
NOT_OPERATOR_MESSAGE = (
    f"calls are still waiting at their callers, which accept a purge only from the broker user {names.OPERATOR_NAME}: "
    "purge through the control API"
)


def list_purgeable_queues(service: ServiceRecord, majors: Sequence[int]) -> dict[str, bool]:
    """Map each queue with calls or events for `majors` to whether it has a single active consumer.

    The queue of a subscription that another major version also declares is omitted.
    """
    has_single_consumer: dict[str, bool] = {}
    for major in majors:
        topic = names.topic_name(service.name, major)
        work_queue = topology.work_queue(topic)
        has_single_consumer |= dict.fromkeys(
            (topology.call_queue(topic), work_queue, *topology.split_queues(work_queue)), False
        )
        has_single_consumer |= {
            topology.key_queue(topic, partition): True for partition in range(topology.PARTITION_COUNT)
        }
    other_majors = service.majors.keys() - majors
    if not other_majors:  # all major versions share it
        has_single_consumer[topology.held_queue(service.name)] = False

    def list_queues(subscription: SubscriptionDeclaration) -> list[str]:
        return subscription.queues(service.name) + get_filter_queues(service, subscription)

    shared_queues = {
        queue
        for subscription in service.subscriptions
        if subscription.major in other_majors
        for queue in list_queues(subscription)
    }
    for subscription in service.subscriptions:
        is_ordered_or_exclusive = subscription.mode in (SubscriptionMode.ORDERED, SubscriptionMode.EXCLUSIVE)
        if subscription.major in majors:
            has_single_consumer |= {
                queue: is_ordered_or_exclusive for queue in list_queues(subscription) if queue not in shared_queues
            }
        has_single_consumer |= dict.fromkeys(subscription.forwarded_queues(service.name, majors), False)
    return has_single_consumer


@dataclass(slots=True)
class Purge:
    """One purge of one service's queues.

    Attributes:
        started_ms: The mesh time at which the purge began. Jobs and events that were sent later stay.
    """

    service: str
    broker: Broker
    publisher: Publisher
    registry_cache: RegistryCache
    job_store: JobStore
    job_data: JobDataStore
    body_store: BodyStore
    clock: Clock
    started_ms: int
    _removed_by_queue: Counter[str] = field(default_factory=Counter)
    _errors: list[str] = field(default_factory=list)
    _call_queues: list[str] = field(default_factory=list)
    _other_job_count: int = 0
    _gap_notices: list[str] = field(default_factory=list)

    async def run(self, service: ServiceRecord, majors: Sequence[int], *, dry_run: bool) -> dict[str, Any]:
        """Purge these major versions, and return the fields of the control API's response.

        A dry run reads only statistics. A failure is reported in `errors`, next to the partial result.
        """
        deadline = self.clock.monotonic() + BUDGET_SECONDS
        has_single_consumer_by_queue = list_purgeable_queues(service, majors)
        self._call_queues = [queue for queue in has_single_consumer_by_queue if topology.is_call_queue(queue)]
        overflows = await self._read_overflows(has_single_consumer_by_queue)
        counts = Counter[str]()
        queues = []
        for stats in await self.broker.stats(list(has_single_consumer_by_queue)):
            if self._check_purgeable(stats, has_single_consumer_by_queue[stats.queue]):
                queues.append(stats.queue)
                if stats.ready:
                    counts[stats.queue] = stats.ready
        await self._set_watermarks(queues, dry_run=dry_run)
        if dry_run:
            self._removed_by_queue += counts + count_by_queue(overflows)
            await self._count_other_jobs(majors)
        else:
            try:
                for queue, count in count_by_queue(overflows).items():
                    callers = [each.reply_to for each in overflows if topology.call_queue(each.topic) == queue]
                    await self._notify_callers(queue, callers)
                    if NOT_OPERATOR_MESSAGE not in self._errors:
                        self._removed_by_queue[queue] += count
                for queue, count in counts.items():
                    await self._purge_queue(queue, count, deadline)
                is_whole_service = service.majors.keys() <= set(majors)
                await self._cancel_other_jobs(None if is_whole_service else majors, deadline)
            except (BrokerUnavailableError, StoreUnavailableError, TimeoutError) as error:
                self._errors.append(f"the purge stopped early: {error}. Run it again to remove the remaining messages")
            finally:
                logger.info(
                    "operator: purged the queues of %s (messages=%s, other_jobs=%d)",
                    self.service,
                    dict(self._removed_by_queue),
                    self._other_job_count,
                )
        return {
            "messages": self._removed_by_queue.total() + self._other_job_count,
            "queues": [{"queue": queue, "messages": count} for queue, count in self._removed_by_queue.items()],
            "otherJobs": self._other_job_count,
            "incomplete": self._gap_notices,
            "errors": self._errors,
        }

    def _check_deadline(self, deadline: float) -> None:
        if self.clock.monotonic() >= deadline:
            raise TimeoutError(f"it reached its time limit of {BUDGET_SECONDS:g} s")

    async def _set_watermarks(self, queues: Sequence[str], *, dry_run: bool) -> None:
        """Make the instances drop the messages that are outside these queues, and count the retrying events."""
        registry = self.registry_cache.registry
        try:
            retries = await registry.reports.get_retries([self.service])
            if not dry_run:
                await registry.put_purge(self.service, queues, self.started_ms)
        except RegistryUnavailableError as error:
            self._errors.append(f"cannot purge the messages that await a retry: {error}")
            return
        for bucket, count in retries.items():
            if bucket.queue in queues and not topology.parse_job_service(bucket.queue):  # jobs count by their records
                self._removed_by_queue[bucket.queue] += count

    async def _count_other_jobs(self, majors: Sequence[int]) -> None:
        try:
            counts = await self.job_store.count_waiting_jobs(JobQuery(service=self.service), self.started_ms)
        except StoreUnavailableError as error:
            self._errors.append(f"cannot count the limited and delayed jobs: {error}")
            return
        limited_count = sum(count.limited for count in counts if count.major in majors)
        delayed_count = sum(count.delayed for count in counts if count.major in majors)
        already_counted = self._removed_by_queue[topology.held_queue(self.service)]
        self._other_job_count = max(0, limited_count - already_counted) + delayed_count

    async def _cancel_other_jobs(self, majors: Sequence[int] | None, deadline: float) -> None:
        """Cancel the jobs that still wait after the queues were purged. `majors` is None for the whole service."""
        query = JobQuery(service=self.service, states=UNFINISHED_STATES - {JobState.RUNNING})
        async for page in iter_job_pages(self.job_store, query, self.started_ms):
            self._check_deadline(deadline)
            jobs = [job for job in page.jobs if self._should_cancel(job.record, majors)]
            # A cancellation is kept until its message is delivered, so that of a lost job would occupy Redis for weeks.
            lost_jobs = [job for job in jobs if _is_lost(job.record)]
            waiting_jobs = [job for job in jobs if not _is_lost(job.record)]
            await update_jobs(self.job_store, lost_jobs, Report(state=JobState.CANCELLED, overrides_lease=True))
            await cancel_jobs(self.job_store, waiting_jobs, CANCELLED_BY_PURGE)
            self._other_job_count += len(jobs)
            self._gap_notices = describe_gaps(page.gaps)  # the last page has those of the whole history

    def _should_cancel(self, record: JobRecord, majors: Sequence[int] | None) -> bool:
        if record.created_ms > self.started_ms or record.cancelled_by:
            return False
        if record.state == JobState.RUNNING:  # its lease has expired, but its holder may only have lacked Redis
            return False
        if majors is None:
            return True
        # A job in a work queue may have been moved to another major version, which its record does not show.
        return record.major in majors and (record.is_limited or record.is_delayed(self.started_ms))

    async def _read_overflows(self, queues: Container[str]) -> list[Overflow]:
        try:
            overflows = await self.registry_cache.get_overflows([self.service])
        except UnavailableError as error:
            self._errors.append(f"cannot find the calls that wait at their callers: {error}")
            return []
        return [overflow for overflow in overflows if topology.call_queue(overflow.topic) in queues]

    async def _notify_callers(self, queue: str, reply_keys: Sequence[str]) -> None:
        """Make callers fail their waiting calls. Raise `BrokerUnavailableError` if a notification may be lost."""
        body = encode(frames.Purged(queue=queue))
        confirms = []
        for reply_key in filter(_is_reply_queue_key, dict.fromkeys(reply_keys)):
            if topology.requires_authentication(reply_key) and self.broker.user != names.OPERATOR_NAME:
                if NOT_OPERATOR_MESSAGE not in self._errors:
                    self._errors.append(NOT_OPERATOR_MESSAGE)
                continue
            publication = Publication(
                exchange=topology.REPLIES_EXCHANGE, routing_key=reply_key, body=body, message_id="purged", kind="reply"
            )
            confirms.append(self.publisher.publish(publication, NOTIFICATION_RETRY))
        for outcomes in await asyncio.gather(*confirms):
            if outcomes[-1] not in (PublishOutcome.CONFIRMED, PublishOutcome.UNROUTABLE):  # a caller may be gone
                raise BrokerUnavailableError("the broker did not confirm the notification of a caller")

    def _check_purgeable(self, stats: QueueStats, has_single_consumer: bool) -> bool:
        """Return whether a queue can be purged. If it cannot, record why."""
        if stats.ready is None:
            self._errors.append(f"cannot purge {stats.queue}, which did not respond: try again")
        elif stats.ready and stats.consumers and has_single_consumer:
            self._errors.append(
                f"cannot purge {stats.queue} ({stats.ready} waiting), which delivers only to its active consumer: "
                f"run `meshq pause {names.format_service(self.service)}`, wait for its in-flight messages, "
                "and purge again"
            )
        else:
            return True
        return False

    async def _purge_queue(self, queue: str, count: int, deadline: float) -> None:
        remaining_count = count
        while remaining_count > 0:
            self._check_deadline(deadline)
            requested_count = min(remaining_count, BATCH_MESSAGES)
            batch = await self.broker.browse(queue, requested_count)
            try:
                removed_count = await self._remove(queue, batch)
            finally:
                with suppress(BrokerUnavailableError):  # the broker has requeued the messages already
                    await batch.release()
            # Stop at messages that were sent after the purge began. They have been requeued, and fetching them
            # repeatedly would use up their delivery limit.
            has_newer_messages = removed_count < len(batch.deliveries)
            if not removed_count or has_newer_messages or not batch.remaining:
                return
            remaining_count -= removed_count

    async def _remove(self, queue: str, batch: BrowseResult) -> int:
        """Remove the messages that were sent before the purge began, and return their number."""
        old_deliveries = []
        genuine = list[tuple[Request, Delivery]]()
        for delivery in batch.deliveries:
            request = _decode_request(delivery)
            if request is not None and request.is_durable and request.durable_options.accepted_ms > self.started_ms:
                continue
            old_deliveries.append(delivery)
            if request is not None and self._is_genuine(request, delivery):
                genuine.append((request, delivery))
        genuine_requests = await self._omit_leftovers(genuine)
        await record_purged(self.job_store, self.service, genuine_requests)
        await asyncio.gather(
            *(delete_values(self.job_store, self.job_data, self.service, request) for request in genuine_requests)
        )
        if topology.is_call_queue(queue):
            # A caller does not know that its call has been moved here from a stopped major version.
            for call_queue in self._call_queues:
                await self._notify_callers(call_queue, [delivery.reply_to for delivery in old_deliveries])
        for delivery in old_deliveries:
            delivery.ack()
        await batch.confirm()
        self._removed_by_queue += Counter({queue: len(old_deliveries)})
        for request in genuine_requests:
            await self._delete_body(request)
        return len(old_deliveries)

    async def _omit_leftovers(self, messages: Sequence[tuple[Request, Delivery]]) -> list[Request]:
        """A leftover timer must neither cancel its job nor delete its body."""
        now_ms = self.clock.mesh_ms()
        are_leftovers = await asyncio.gather(
            *(
                is_leftover(
                    self.job_store, self.job_data, self.service, request, now_ms, is_redelivered=delivery.redelivered
                )
                for request, delivery in messages
            )
        )
        return [request for (request, _), is_omitted in zip(messages, are_leftovers, strict=True) if not is_omitted]

    def _is_genuine(self, request: Request, delivery: Delivery) -> bool:
        """Return False if a sender has claimed another caller's name, to have that caller's job or body removed.

        The broker authenticates `user_id`. A genuine request is published by its caller, by the callee (a retry) or by
        the operator (a replay). If all services share one broker user, senders cannot be told apart.
        """
        is_user_shared = self.broker.user != names.OPERATOR_NAME  # the operator has its own only if the services do
        senders = (request.caller, self.service, names.OPERATOR_NAME)
        return is_user_shared or delivery.user_id in senders

    async def _delete_body(self, call: Request) -> None:
        """Delete a call's stored body. That of an event stays, because other subscribers may need it."""
        if call.blob is not None:
            with suppress(ValueError):  # not a key that meshq wrote
                if BlobKey.parse(call.blob.key).belongs_to(call.caller, BlobKind.CALL, self.service, call.id):
                    await self.body_store.delete(call.blob.key)


def _is_reply_queue_key(key: str) -> bool:
    """Return whether a sender's `reply_to` is `<service>.<instance>.<epoch>`. A mirrored or native call's is not."""
    service = topology.parse_reply_service(key)
    return bool(service) and key != f"{service}.results"


def _decode_request(delivery: Delivery) -> Request | None:
    """Return the call or event in a broker message. A native AMQP message has none."""
    with suppress(DecodeError):
        record, *extra_records = decode(delivery.body)
        if isinstance(record, Request) and not extra_records:
            return record
    return None


def _is_lost(record: JobRecord) -> bool:
    return record.state == JobState.UNKNOWN and not isinstance(record, UnreadableRecord)
