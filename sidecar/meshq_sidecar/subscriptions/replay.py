"""Replay subscriptions: one instance copies an event log (a stream) into the subscription's shared queue.

The copy is needed because streams do not support competing consumers.

That instance, the leader, renews a lease in Redis. If it dies, another takes over within `REPLAY_LEASE_SECONDS`. Each
message is read from the event log, published to the queue and confirmed. Its offset is then stored, and only then is it
acknowledged so that the log sends more. A crash therefore loses no message, and duplicates at most one window of
messages. A graceful shutdown stores the exact offset and causes no duplicates.

The progress is also reported to the registry, so that the autoscaler can detect uncopied events even while no instance
is running.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from zlib import crc32

from meshq.core.names import format_topic
from meshq.core.parsing.units import format_timestamp
from meshq.core.subscriptions.model import ReplayStart
from meshq.core.subscriptions.replay_spec import ReplaySpec
from meshq.interfaces import Clock, LeaseStore, NamedValueStore, RegistryUnavailableError, StoreUnavailableError
from meshq.messaging.publisher import Publisher
from meshq.runtime.tasks import run_with_timeout, wait_for_event
from meshq_sidecar.subscriptions.log_reader import LogReader, log_contains
from meshq_sidecar.subscriptions.replay_position import OffsetCache, ReplayPosition

logger = logging.getLogger(__name__)


CopyProgressCallback = Callable[[str, Mapping[str, int] | None], Awaitable[None]]
"""`RegistryReports.put_replay_progress`, bound to this service.

It takes the subscription's queue, and a mapping from each event log to the number of messages copied from it.
None in place of the mapping removes the report.
"""

REPLAY_LEASE_SECONDS = 15.0
"""A leader that cannot renew its lease stops copying when it expires."""
RELEASED_LEASE_SECONDS = 0.1
"""A leader releases its lease by shortening it to this time."""
STANDBY_INTERVAL_SECONDS = 5.0
"""Interval between attempts to take over the lease."""
POLL_INTERVAL_SECONDS = 1.0
"""Interval between lease renewals, and between checks of the store and the event log.

Messages published before one check are assumed to have been read by the next check.
"""
RELEASE_TIMEOUT_SECONDS = 2.0
"""Time allowed for storing the offset and releasing the lease."""
FLUSH_TIMEOUT_SECONDS = 10.0
"""Time allowed for outstanding confirms at a handover. It ends before the lease expires."""

NO_OFFSET = -1
"""The value stored as the event log offset while no message has been copied."""
NO_START_TIME = 0
"""The value stored as the start time of a stream replay that has not begun."""
COPY_INCOMPLETE_MARKER = -1
"""The value reported to the registry instead of a message count while the event log has uncopied messages."""


def _encode_time_position(unix_ms: int) -> int:
    """Encode a time for storage in place of an offset. Its negative sign distinguishes it from one."""
    return -unix_ms


def _decode_position(stored_value: int) -> ReplayStart:
    """Return a stored offset unchanged, or a stored time as a timestamp in whole seconds, as RabbitMQ requires."""
    if stored_value >= 0:
        return stored_value
    unix_ms = -stored_value
    return format_timestamp(datetime.fromtimestamp(unix_ms // 1000, UTC))


class ReplayCopier:
    """Copies an event log into the queue of a `replay` subscription, while this instance holds the lease for it.

    Call `run` until it is cancelled, then `release_lease` or `clear_position`.

    Args:
        publisher: Publishes the copies. The log is read from its broker.
        leases: Holds the lease.
        named_values: Holds the offset.
        clock: Source of monotonic time and mesh time.
        replay_spec: The stream replay to perform.
        lease_owner: This instance's id, used as the lease holder.
        on_progress: Reports the progress to the registry.
        cache: Keeps the position on disk, if there is a cache directory.
    """

    def __init__(
        self,
        publisher: Publisher,
        leases: LeaseStore,
        named_values: NamedValueStore,
        clock: Clock,
        replay_spec: ReplaySpec,
        lease_owner: str,
        on_progress: CopyProgressCallback,
        cache: OffsetCache | None,
    ) -> None:
        self._publisher = publisher
        self._broker = publisher.broker
        self._leases = leases
        self._clock = clock
        self._replay_spec = replay_spec
        self._lease_owner = lease_owner
        self._on_progress = on_progress
        self._created_ms = clock.mesh_ms()
        self._position = ReplayPosition(named_values, replay_spec, cache)
        self._was_leader = False
        """Whether the latest attempt to acquire the lease succeeded. The lease may have expired since."""
        self._reported_progress: int | None = None
        self._lease_expires_at = clock.monotonic()
        self._changed_event = asyncio.Event()
        self._reader: LogReader | None = None
        """The latest event log reader started under the current lease, if any. It may already be closed."""
        self.status = "starting"

    def on_broker_state(self) -> None:
        if self._reader is not None and not self._broker.state.can_consume:
            # Close the reader now: after a reconnect, its consumer would restart at its initial offset.
            self._reader.close()
        self._changed_event.set()

    async def run(self) -> None:
        await self._position.load_from_disk()
        had_outage = False
        while True:
            try:
                lost_keys = await self._position.refresh(was_leader=self._was_leader)
                if (lost_keys or had_outage) and not self._was_leader:
                    # The lease may be lost too. Let the leader take it back, because it has the latest offset.
                    await asyncio.sleep(STANDBY_INTERVAL_SECONDS)
                had_outage = False
                if await self._acquire_lease(REPLAY_LEASE_SECONDS):
                    await self._run_as_leader()
                    self._set_status("another instance took over copying")
                else:
                    self._set_status("another instance is copying")
                await self._wait_for_change(STANDBY_INTERVAL_SECONDS)
            except StoreUnavailableError as error:
                had_outage = True
                self._set_status(f"waiting for the store: {error}")
                await self._wait_for_change(POLL_INTERVAL_SECONDS)

    async def release_lease(self) -> None:
        """Store the event log offset and release the lease, so that another instance can resume copying immediately."""
        if self._is_leader and self._reader is not None and self._broker.state.can_consume:
            await run_with_timeout(self._reader.flush(), FLUSH_TIMEOUT_SECONDS)
        if self._is_leader:
            with suppress(StoreUnavailableError):
                await run_with_timeout(self._hand_over(), RELEASE_TIMEOUT_SECONDS)
        await self._position.save_to_disk()

    async def _hand_over(self) -> None:
        if self._reader is not None:
            await self._store_offset(self._reader)
            await self._position.restore_lost_keys()
        await self._expire_lease()

    async def _store_offset(self, reader: LogReader) -> None:
        if (last_offset := reader.confirmed_offset) is not None:
            await self._position.put(self._replay_spec.offset_key, last_offset + 1)
            await self._position.put(self._replay_spec.fingerprint_key, reader.get_fingerprint(last_offset))
            reader.acknowledge(last_offset)

    async def clear_position(self) -> None:
        """Clear the stored offset, so that a new subscription with this name begins at its start position.

        Does nothing if another instance holds the lease.
        """
        with suppress(StoreUnavailableError):
            await run_with_timeout(self._clear_position(), RELEASE_TIMEOUT_SECONDS)

    async def _clear_position(self) -> None:
        if await self._acquire_lease(REPLAY_LEASE_SECONDS):
            await self._reset_position()
            with suppress(RegistryUnavailableError):
                await self._on_progress(self._replay_spec.queue, None)
            await self._expire_lease()

    async def _reset_position(self) -> None:
        await self._position.put(self._replay_spec.offset_key, NO_OFFSET)
        await self._position.put(self._replay_spec.started_at_key, NO_START_TIME)
        await self._position.save_to_disk()

    async def _reset_if_start_changed(self) -> None:
        """Restart the stream replay if this major version's subscription now has a different start position.

        A difference between two versions' start positions does not restart it, because an upgrade or a rollback must
        not repeat events.
        """
        key = self._replay_spec.start_position_key
        checksum = crc32(str(self._replay_spec.start_position).encode())
        stored_checksum = self._position.get(key)
        if stored_checksum != checksum:
            if stored_checksum is not None:
                await self._reset_position()
            await self._position.put(key, checksum)

    @property
    def _is_leader(self) -> bool:
        return self._clock.monotonic() < self._lease_expires_at

    async def _acquire_lease(self, lease_seconds: float) -> bool:
        requested_at = self._clock.monotonic()
        acquired = await self._leases.acquire_lease(self._replay_spec.lease_key, self._lease_owner, lease_seconds)
        self._lease_expires_at = requested_at + lease_seconds if acquired else requested_at
        self._was_leader = acquired
        return acquired

    async def _expire_lease(self) -> None:
        await self._acquire_lease(RELEASED_LEASE_SECONDS)

    async def _run_as_leader(self) -> None:
        """Copy the event log to the subscription's queue until this instance loses the lease.

        Raises:
            StoreUnavailableError: The store is still unavailable when the lease expires.
        """
        while self._is_leader:
            try:
                await self._copy_log()
                if not await self._acquire_lease(REPLAY_LEASE_SECONDS):
                    return
            except StoreUnavailableError:
                if not self._is_leader:
                    raise
            await self._wait_for_change(POLL_INTERVAL_SECONDS)

    async def _copy_log(self) -> None:
        """Copy the event log, starting at the stored offset, until the broker connection or the lease is lost."""
        self._reader = None
        log_stats = await self._broker.stats([self._replay_spec.log_stream])
        if not log_stats:
            self._report_missing_log()
            return
        can_trust_offset = await self._can_trust_offset(log_length=log_stats[0].ready or 0)
        if not (self._broker.state.can_consume and self._is_leader):
            return
        if can_trust_offset is None:
            self._set_status("waiting for the log, which is empty or does not respond")
            if log_stats[0].ready == 0:
                await self._report_progress(progress=0)
            return
        if not can_trust_offset:
            logger.warning("the stored offset does not match %s; copying the whole log", self._replay_spec.log_stream)
            await self._position.put(self._replay_spec.offset_key, value=0)
        await self._position.restore_lost_keys()
        await self._reset_if_start_changed()
        start_position = self._get_start_position()
        if start_position == "next":
            # A later leader must resume from the subscription's creation, not from its own "next".
            await self._position.put(self._replay_spec.offset_key, _encode_time_position(self._created_ms))
            # So must this one if it has waited, for example for the log. Otherwise "next" is more exact than a time.
            if self._clock.mesh_ms() - self._created_ms >= 1000 * POLL_INTERVAL_SECONDS:
                start_position = self._get_start_position()
        started_ms = await self._ensure_start_time_ms()
        has_nothing_to_copy = start_position == "next" or log_stats[0].ready == 0
        idle_log_length = log_stats[0].ready if has_nothing_to_copy else None
        await self._report_progress(COPY_INCOMPLETE_MARKER if idle_log_length is None else idle_log_length)
        self._set_status("copying")
        reader = LogReader(
            publisher=self._publisher,
            clock=self._clock,
            replay_spec=self._replay_spec,
            start_position=start_position,
            replay_started_ms=started_ms,
            progress_event=self._changed_event,
        )
        self._reader = reader
        try:
            await self._track_progress(reader, idle_log_length)
        finally:
            reader.close()

    def _report_missing_log(self) -> None:
        spec = self._replay_spec
        if not self._broker.state.can_consume:
            self._set_status("waiting for the broker")
        elif spec.event_topic:
            advice = f"add {format_topic(spec.event_topic)} to MESHQ_LOG_EVENTS of any sidecar to create it"
            self._set_status(f"waiting for a log: {advice}", logging.WARNING)
        else:
            self._set_status(f"waiting for the stream {spec.log_stream}, which does not exist", logging.WARNING)

    def _get_start_position(self) -> ReplayStart:
        offset = self._position.get(self._replay_spec.offset_key)
        if offset is None or offset == NO_OFFSET:
            return self._replay_spec.start_position
        return _decode_position(offset)

    async def _can_trust_offset(self, log_length: int) -> bool | None:
        """Check the offset against the event log, which may have been recreated. Return None if that is not possible."""
        spec = self._replay_spec
        position = self._position
        lost_keys = await position.refresh(was_leader=True)
        offset = position.get(spec.offset_key) or 0
        if offset <= 0:
            return True
        fingerprint = position.get(spec.fingerprint_key)
        if fingerprint is None:  # the first leader stopped between writing the offset and the fingerprint
            return spec.offset_key not in lost_keys
        return await log_contains(self._broker, spec.log_stream, fingerprint, log_length)

    async def _ensure_start_time_ms(self) -> int:
        """Return the mesh time at which the stream replay started, storing it so that later leaders use the same value.

        The time identifies the stream replay, so events that were handled in an earlier replay are not deduplicated in
        this one.
        """
        started_ms = self._position.get(self._replay_spec.started_at_key) or self._clock.mesh_ms()
        await self._position.put(self._replay_spec.started_at_key, started_ms)
        return started_ms

    async def _track_progress(self, reader: LogReader, idle_log_length: int | None) -> None:
        """Store offsets, renew the lease and report progress until the reader closes or the lease is lost.

        `idle_log_length` is the log's length at the last check, or None if messages were then waiting to be copied.
        """
        get_time = self._clock.monotonic
        poll_at = get_time() + POLL_INTERVAL_SECONDS
        while self._is_leader and not reader.closed:
            await self._store_offset(reader)
            if get_time() >= poll_at:
                poll_at = get_time() + POLL_INTERVAL_SECONDS
                if not await self._acquire_lease(REPLAY_LEASE_SECONDS):
                    return
                await self._position.restore_lost_keys()
                if reader.is_idle:
                    idle_log_length = await self._poll_log_length(idle_log_length)
                else:
                    idle_log_length = None
            elif reader.confirmed_offset is None:
                await self._wait_for_change(poll_at - get_time())

    async def _poll_log_length(self, previous_length: int | None) -> int | None:
        """Return the event log's length. If it is unchanged since the previous poll, report it as fully copied."""
        log_stats = await self._broker.stats([self._replay_spec.log_stream])
        log_length = log_stats[0].ready if log_stats else None
        if log_length is not None and log_length == previous_length:
            await self._report_progress(log_length)
        return log_length

    async def _report_progress(self, progress: int) -> None:
        if progress != self._reported_progress:
            with suppress(RegistryUnavailableError):  # the next poll reports it again
                await self._on_progress(self._replay_spec.queue, {self._replay_spec.log_stream: progress})
                self._reported_progress = progress

    async def _wait_for_change(self, seconds: float) -> None:
        """Wait up to `seconds` for the broker's state to change or for the log reader to make progress."""
        await wait_for_event(self._changed_event, seconds)
        self._changed_event.clear()

    def _set_status(self, status: str, level: int = logging.INFO) -> None:
        if status != self.status:
            self.status = status
            logger.log(
                level, "replay of %s into %s: %s", self._replay_spec.source_name, self._replay_spec.queue, status
            )
