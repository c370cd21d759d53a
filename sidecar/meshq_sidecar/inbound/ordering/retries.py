"""Keeps the retries of an ordered message in Redis, so that they continue wherever the message is redelivered.

An ordered message is retried in place: it stays unacknowledged in this sidecar during its backoff, so no republished
copy carries its attempt number. The broker's delivery count cannot be used, because it includes requeues of messages
that never started.

An event has no record to show that it is running. If its instance loses the broker, the redelivery and then the next
event with its key could overtake it. So a running event's retry record also serves as a lease, and then shows whether
the event has succeeded.

A *deferral* is a retry that the app requested with 429 and `Retry-After`, and does not count against the retry limit.
"""

import asyncio
from typing import Self

from msgspec import Struct
from msgspec.structs import replace

from meshq.core.bounded_dict import BoundedDict
from meshq.core.delivery.decisions import Completion, DropRequest, Requeue, RetryAfterDelay, SendToDeadLetters
from meshq.core.formats import StoredFormat
from meshq.core.jobs.updates import JOB_LEASE_MS
from meshq.core.names import get_topic_service
from meshq.core.protocol import dead_letters
from meshq.core.protocol.declarations import DELIVERY_LIMIT
from meshq.core.protocol.message import Request
from meshq.core.registry.codec import Count, decode_record, encode_record
from meshq.interfaces import Clock, Metrics, NamedValueStore, StoreDataError, StoreUnavailableError
from meshq.messaging.interop.deliveries import NATIVE_ID_PREFIX
from meshq.runtime.tasks import BackgroundTasks, run_with_timeout, wait_for_event
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve
from meshq_sidecar.inbound.layers.purge import Purges
from meshq_sidecar.inbound.ordering.retry_writer import RetryRecordWrite, RetryRecordWriter
from meshq_sidecar.inbound.redis_outages.outage_tracker import OutageTracker
from meshq_sidecar.inbound.redis_outages.wait_for_store import STORE_RETRY_SECONDS
from meshq_sidecar.inbound.routing.policy import InboundPolicy
from meshq_sidecar.inbound.unreadable_data import UnreadableDataLog

RETENTION_SECONDS = 2 * 24 * 3600
"""How long a retry record is stored after its attempt is due."""
EVENT_LEASE_SECONDS = JOB_LEASE_MS // 1000
MAX_RETRY_RECORD_BYTES = 16 * 1024
MAX_LOCAL_RETRY_RECORDS = 1000


class _RetryRecord(Struct, frozen=True, kw_only=True, array_like=True):
    """A message's next attempt. Times are mesh time, and the other fields are those of its `Request`."""

    attempt: Count
    due_ms: Count
    crash_count: Count
    retry_state: str
    deferrals: Count
    first_deferred_ms: Count
    has_succeeded: bool = False
    """Whether an instance has handled the message, but could no longer acknowledge it."""
    generated_id: str = ""
    """The result of `_get_generated_id`. A redelivery would otherwise get another ID."""
    excused_failures: Count = 0
    missing_in: tuple[str, ...] = ()

    @classmethod
    def from_request(cls, request: Request) -> Self:
        """Return a retry record that is due at once."""
        return cls(
            attempt=request.attempt,
            due_ms=0,
            crash_count=request.crash_count,
            retry_state=request.retry_state,
            deferrals=request.durable_options.deferrals,
            first_deferred_ms=request.durable_options.first_deferred_ms,
            generated_id=_get_generated_id(request),
            excused_failures=request.durable_options.excused_failures,
            missing_in=request.durable_options.missing_in,
        )

    def apply(self, request: Request) -> Request:
        crash_count = max(request.crash_count, self.crash_count)  # a job's record can also count a crash
        request = replace(request, attempt=self.attempt, crash_count=crash_count, retry_state=self.retry_state)
        request = replace(request, id=self.generated_id or request.id)
        return request.with_delivery(
            deferrals=self.deferrals,
            first_deferred_ms=self.first_deferred_ms,
            excused_failures=self.excused_failures,
            missing_in=self.missing_in,
        )


class _Lease(Struct, frozen=True, eq=False, kw_only=True):
    """The retry record of a running attempt."""

    name: str
    record: _RetryRecord
    """The running attempt itself."""
    is_repeated: bool
    """Whether a crash of this instance counts against the message."""


class OrderedRetries:
    """The layers `resume` and `record_attempt` of one queue."""

    def __init__(
        self,
        *,
        clock: Clock,
        metrics: Metrics,
        named_values: NamedValueStore,
        policy: InboundPolicy,
        admission: Admission,
        retry_records: RetryRecordWriter,
        outages: OutageTracker,
        unreadable_data: UnreadableDataLog,
        tasks: BackgroundTasks,
        purges: Purges,
    ) -> None:
        self._clock = clock
        self._metrics = metrics
        self._named_values = named_values
        self._policy = policy
        self._admission = admission
        self._outages = outages
        self._unreadable_data = unreadable_data
        self._tasks = tasks
        self._purges = purges
        self._writer = retry_records
        self._local_records: BoundedDict[str, _RetryRecord] = BoundedDict(MAX_LOCAL_RETRY_RECORDS)
        """This instance's latest retry records, for messages that come back to it while Redis lacks them."""
        self._leases: dict[_Lease, None] = {}
        self._is_renewing = False

    async def resume(self, inner: Serve, message: Message) -> Attempt:
        """Wait for the backoff, then continue from the attempts that any instance has made."""
        name = _get_name(message)
        if message.backoff_seconds and not await self._purges.wait_for_backoff(message, message.backoff_seconds):
            # It is dropped here, because it would not reach `drop_purged` while it waits for Redis.
            self._metrics.count("purged")
            if self._may_have_retry_record(message, name):
                self._forget(message, name)
            return Attempt(message.request, DropRequest())
        if message.handle.may_have_retry_record or (_has_moved(message) and not message.handle.was_active):
            # A job's record shows whether its holder may still run it. An event relies on a current retry record.
            if message.request.event and self._outages.is_ongoing:
                return _wait_for_store(message)
            try:
                next_attempt = await self._wait_for_record(message)
            except StoreDataError as error:
                self._unreadable_data.add(message.request.id, str(error))
                return _wait_for_store(message)
            except StoreUnavailableError as error:
                self._outages.on_failure(error)
                return _wait_for_store(message)
            if next_attempt is None:
                self._forget(message, name)
                return Attempt(message.request, DropRequest())
            message = next_attempt
            if message.request.event and self._outages.is_ongoing:  # it began during the wait
                return _wait_for_store(message)
        prior_attempts = message.request.counted_attempts - 1
        retry_policy = self._policy.get_retry_policy(message.request, message.source.path)
        if prior_attempts >= max(DELIVERY_LIMIT, retry_policy.attempts):
            detail = (
                f"{prior_attempts} attempts ended without an outcome: the instance crashed or disconnected each time"
            )
            attempt = Attempt(message.request, SendToDeadLetters(dead_letters.DELIVERY_LIMIT, detail))
        else:
            attempt = await inner(message)
        has_reached_app = attempt.outcome is not None
        if has_reached_app and isinstance(attempt.decision, Requeue):
            # The connection was refused. A requeue could change the order, so retry until a health check fails.
            attempt.decision = RetryAfterDelay(attempt.request, delay_seconds=1)
        if has_reached_app and isinstance(attempt.decision, RetryAfterDelay):
            attempt.decision = await self._record_retry(message, attempt.decision)
        elif isinstance(attempt.decision, Completion) and _awaits_redelivery(message):
            record = replace(_RetryRecord.from_request(message.request), has_succeeded=True)
            self._save(name, record, delay_seconds=0)
        elif self._may_have_retry_record(message, name) and not isinstance(attempt.decision, RetryAfterDelay | Requeue):
            self._forget(message, name)
            # The record must go before the acknowledgement, or an identical message could inherit its ID.
            if _get_generated_id(message.request) and not await self._writer.try_write(name):
                await self._writer.wait_until_written()
        return attempt

    async def _record_retry(self, message: Message, retry: RetryAfterDelay) -> RetryAfterDelay:
        """Store a retry, and return it with the remaining backoff.

        If the write fails, wait for it for at most one lease. The message stays active, and so cannot be handed over.
        """
        started_at = self._clock.monotonic()
        name = _get_name(message)
        self._save(name, _RetryRecord.from_request(retry.request), retry.delay_seconds)
        if await self._writer.try_write(name):
            return retry
        # The next consumer may not notice a brief outage, and would then repeat the attempt without a backoff.
        timeout_seconds = min(retry.delay_seconds, EVENT_LEASE_SECONDS)
        await run_with_timeout(self._writer.wait_until_written(), timeout_seconds)
        waited_seconds = int(self._clock.monotonic() - started_at)
        return retry._replace(delay_seconds=max(0, retry.delay_seconds - waited_seconds))

    async def _wait_for_record(self, message: Message) -> Message | None:
        """Return the message's next attempt once it is due, or None if it has succeeded at another instance.

        An instance that still runs the message postpones its due time.
        """
        awaited_until_ms = 0
        while record := await self._load(message):
            if record.has_succeeded:
                return None
            if record.attempt < message.request.attempt:
                break
            message = replace(message, request=record.apply(message.request))
            now_ms = self._clock.mesh_ms()
            if record.due_ms <= max(now_ms, awaited_until_ms):  # a purge ends the wait early
                break
            await self._purges.wait_for_backoff(message, (record.due_ms - now_ms) / 1000)
            awaited_until_ms = record.due_ms
        return message

    async def record_attempt(self, inner: Serve, message: Message) -> Attempt:
        """Hold the lease during an attempt. A repeated attempt is counted beforehand, in case it crashes this instance."""
        if message.source.holds_jobs and message.reply_to:  # a job's record does this more precisely
            return await inner(message)
        record = _RetryRecord.from_request(message.request)
        lease = _Lease(name=_get_name(message), record=record, is_repeated=_is_repeated(message))
        self._save_lease(lease, may_exist=self._may_have_retry_record(message, lease.name) or _has_moved(message))
        self._leases[lease] = None
        if not self._is_renewing:
            self._is_renewing = True
            self._tasks.start(self._renew_leases(), "renew the leases of ordered events")
        try:
            return await inner(message)
        except asyncio.CancelledError:
            if self._admission.is_draining:  # the sidecar is stopping, which does not use an attempt
                self._save(lease.name, record, delay_seconds=0)
            raise
        finally:
            del self._leases[lease]

    async def _renew_leases(self) -> None:
        """Renew all leases together: periodically, and as soon as a drain begins."""
        draining_event = self._admission.draining_event
        try:
            while self._leases:
                if draining_event.is_set():
                    await asyncio.sleep(EVENT_LEASE_SECONDS / 3)
                else:
                    await wait_for_event(draining_event, EVENT_LEASE_SECONDS / 3)
                for lease in self._leases:
                    self._save_lease(lease)
        finally:
            self._is_renewing = False

    def _save_lease(self, lease: _Lease, *, may_exist: bool = True) -> None:
        record = lease.record
        # A drain can end with SIGKILL, which is an interruption and not a crash.
        if lease.is_repeated and not self._admission.draining_event.is_set():
            record = replace(record, attempt=record.attempt + 1)
        self._save(lease.name, record, EVENT_LEASE_SECONDS, may_exist=may_exist)

    def _may_have_retry_record(self, message: Message, name: str) -> bool:
        return _is_repeated(message) or name in self._local_records

    async def _load(self, message: Message) -> _RetryRecord | None:
        name = _get_name(message)
        stored = await self._named_values.get_value(name)
        if stored is None:
            return self._local_records.get(name)
        try:
            record = decode_record(stored, _RetryRecord, max_bytes=MAX_RETRY_RECORD_BYTES)
        except ValueError as error:
            raise StoreDataError(StoredFormat.RETRY_RECORD.explain(stored)) from error
        latest = max(record, self._local_records.get(name, record), key=lambda each: each.due_ms)
        return replace(latest, generated_id=record.generated_id)

    def _save(self, name: str, record: _RetryRecord, delay_seconds: int, *, may_exist: bool = True) -> None:
        record = replace(record, due_ms=self._clock.mesh_ms() + delay_seconds * 1000)
        # Another instance may finish the message, after which this copy would apply to an identical one.
        self._local_records[name] = replace(record, generated_id="")
        ttl_seconds = delay_seconds + RETENTION_SECONDS
        write = RetryRecordWrite(name=name, content=encode_record(record), ttl_seconds=ttl_seconds)
        self._writer.enqueue(write, may_exist=may_exist)

    def _forget(self, message: Message, name: str) -> None:
        self._local_records.pop(name, None)
        if _is_repeated(message) or not self._writer.try_withdraw(name):
            # Empty it at once, because an external client's next message may be identical, and would inherit it.
            self._writer.enqueue(RetryRecordWrite(name=name, content=b"", ttl_seconds=1))


def _wait_for_store(message: Message) -> Attempt:
    message.handle.lacks_store = True
    return Attempt(message.request, RetryAfterDelay(message.request, STORE_RETRY_SECONDS))


def _awaits_redelivery(message: Message) -> bool:
    """Return whether the broker has taken an event back, and no other event can be mistaken for it."""
    return bool(message.request.event) and message.handle.is_unique and not message.handle.delivery.can_settle


def _get_generated_id(request: Request) -> str:
    """Return the ID that a sidecar gave a native AMQP message, or "". Only a retry is worth a wait for Redis."""
    return request.id if request.attempt > 1 and request.id.startswith(NATIVE_ID_PREFIX) else ""


def _is_repeated(message: Message) -> bool:
    return message.request.attempt > 1 or message.handle.delivery.redelivered


def _has_moved(message: Message) -> bool:
    """Return whether the message may come from the queue of another major version."""
    return message.request.durable_options.hops > 0


def _get_name(message: Message) -> str:
    queue = message.handle.delivery.queue
    if message.source.holds_jobs and message.request.is_job:  # it can move to the queue of another major version
        queue = f"meshq.{get_topic_service(message.source.topic)}.key"
    attempt_key = ":".join(str(part) for part in message.handle.attempt_key)
    return f"attempts:{queue}:{message.sender.idempotency_scope}:{message.request.durable_options.submission}:{attempt_key}"
