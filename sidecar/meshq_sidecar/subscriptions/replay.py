"""Replay subscriptions: one instance copies an event log (a stream) into the subscription's shared queue.

The copy is needed because streams do not support competing consumers.

The copying instance holds and renews a lease in the store. If it dies, another takes over within `LEASE_SECONDS`. Each
message is read from the log, published to the queue and confirmed. Its offset is then stored, and only then is it
acknowledged so that the log sends more. A crash therefore loses no message, and duplicates at most one window of
messages. A graceful shutdown stores the exact offset and causes no duplicates.

The progress is also reported to the registry, so that the autoscaler can detect uncopied events even while no instance
is running.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import NamedTuple
from zlib import crc32

from meshq.core.protocol import topology
from meshq.core.protocol.message import CONTENT_TYPE, DecodeError, Request, decode, encode_request, is_valid_id
from meshq.core.subscriptions.model import ExternalSource, ReplayStart, Subscription
from meshq.core.units import format_timestamp
from meshq.interfaces import (
    Broker,
    Clock,
    Delivery,
    Publication,
    PublishOutcome,
    RegistryUnavailableError,
    Store,
    StoreUnavailableError,
)
from meshq.tasks import run_with_timeout, wait_for_event
from meshq_sidecar.inbound.job import as_request
from meshq_sidecar.inbound.version_skew import wrap_delivery

logger = logging.getLogger(__name__)
MAX_UNCONFIRMED = 200
"""Maximum number of messages read from the log and not yet confirmed in the queue."""
RETRY_DELAY_SECONDS, WINDOW_FULL_RETRY_SECONDS = 1.0, 0.05
"""Delay after a failed publication. The second applies if it failed only because the confirm window was full."""


class ReplaySpec(NamedTuple):
    """The source log, destination queue and start position of one replay."""

    log: str
    queue: str
    event_topic: str
    """The event's topic, or "" for an external stream (not managed by meshq)."""
    start: ReplayStart
    major: int
    """The major version that declares this `start`."""

    @property
    def name(self) -> str:
        """Store key of the replay's lease and offset, which all major versions share."""
        return f"replay:{self.queue}"

    @property
    def start_key(self) -> str:
        """Store key of the checksum of this major version's last `start`."""
        return f"{self.name}:start:{self.major}"

    @property
    def source_name(self) -> str:
        return self.event_topic or self.log

    @property
    def started_at_key(self) -> str:
        """Store key of the time at which the replay started."""
        return f"began:{self.name}"


def build_replay_spec(subscription: Subscription, queue: str, major: int) -> ReplaySpec:
    events = subscription.events
    if isinstance(events, ExternalSource):
        return ReplaySpec(events.stream, queue, "", subscription.start, major)
    event_topic = events.binding_pattern  # a replay's event has no wildcards, so the pattern is its topic
    return ReplaySpec(topology.log_queue(event_topic), queue, event_topic, subscription.start, major)


@dataclass(slots=True, eq=False)
class _PendingCopy:
    """A log message that is being copied to the queue."""

    delivery: Delivery
    offset: int
    publication: Publication
    confirmed: bool = False


class LogReader:
    """Reads an event log over one broker connection, and publishes each message to the replay's queue.

    Args:
        broker: The broker to read from and publish to.
        clock: Provides the mesh time for the copies.
        replay: The replay to perform.
        start: The position at which to start reading.
        started_ms: Mesh time at which the replay first started.
        changed: Set when `confirmed_offset` advances or the reader closes.
    """

    def __init__(
        self,
        broker: Broker,
        clock: Clock,
        replay: ReplaySpec,
        start: ReplayStart,
        started_ms: int,
        changed: asyncio.Event,
    ) -> None:
        self._broker = broker
        self._clock = clock
        self._replay = replay
        self._started_ms = started_ms
        self._changed = changed
        self._routing_key = topology.delay_routing_key(0, replay.queue)
        self._unacked: deque[_PendingCopy] = deque()
        """Messages not yet acknowledged to the log, in log order."""
        self._unsent: deque[_PendingCopy] = deque()
        self._last_offset = start - 1 if isinstance(start, int) else -1
        """The offset of the last message received."""
        self._in_flight = 0
        self._window = MAX_UNCONFIRMED
        """Maximum number of unconfirmed publications.

        Each failure halves it and each success adds one, because resending a full window would further slow an
        overloaded broker.
        """
        self._paused = False
        self._sending = False
        self.closed = False
        self._subscription = broker.subscribe(replay.log, MAX_UNCONFIRMED, self._on_delivery, offset=start)

    @property
    def is_idle(self) -> bool:
        """Whether every message that was read is in the queue and acknowledged."""
        return not self._unacked

    async def flush(self) -> None:
        """Wait for the outcome of all in-flight publications. Call this after `close`."""
        while self._in_flight:
            self._changed.clear()
            await self._changed.wait()

    @property
    def confirmed_offset(self) -> int | None:
        """The offset up to which all copies are confirmed; None if the oldest unacknowledged one is not."""
        last_offset = None
        for pending in self._unacked:
            if not pending.confirmed:
                break
            last_offset = pending.offset
        return last_offset

    def acknowledge(self, last_offset: int) -> None:
        """Acknowledge messages up to and including `last_offset`, so that the log delivers more."""
        while self._unacked and self._unacked[0].offset <= last_offset:
            self._unacked.popleft().delivery.ack()

    def close(self) -> None:
        if not self.closed:
            self.closed = True
            self._subscription.cancel()
            self._changed.set()

    def _on_delivery(self, delivery: Delivery) -> None:
        offset = self._last_offset = _get_offset(delivery, self._last_offset + 1)
        message_id = delivery.message_id if is_valid_id(delivery.message_id) else f"log-{offset}"
        body = _build_copy_body(delivery, message_id, self._replay.event_topic, self._clock.mesh_ms(), self._started_ms)
        pending = _PendingCopy(
            delivery,
            offset,
            Publication(
                topology.DELAY_EXCHANGE, self._routing_key, body, message_id, "event", priority=delivery.priority
            ),
        )
        self._unacked.append(pending)
        self._unsent.append(pending)
        self._send()

    def _send(self) -> None:
        """Publish messages until the window is full. `publish` may call back synchronously, hence the guard."""
        if self._sending:
            return
        self._sending = True
        try:
            while self._unsent and self._in_flight < self._window and not (self._paused or self.closed):
                pending = self._unsent.popleft()
                self._in_flight += 1
                self._broker.publish(pending.publication, partial(self._on_publish_outcome, pending))
        finally:
            self._sending = False

    def _on_publish_outcome(self, pending: _PendingCopy, outcome: PublishOutcome) -> None:
        self._in_flight -= 1
        if self.closed:
            self._changed.set()
        if outcome is PublishOutcome.TOO_LARGE:  # only a native AMQP message can be this close to the limit
            logger.error(
                "skipping event %s in a replay: it is larger than the broker accepts", pending.publication.message_id
            )
        if outcome in (PublishOutcome.CONFIRMED, PublishOutcome.TOO_LARGE):
            pending.confirmed = True
            self._window = min(MAX_UNCONFIRMED, self._window + 1)
            if pending is self._unacked[0]:
                self._changed.set()
            self._send()
            return
        self._unsent.append(pending)
        self._window = max(1, self._window // 2)
        if not self._paused:
            self._paused = True
            asyncio.get_running_loop().call_later(
                WINDOW_FULL_RETRY_SECONDS if outcome is PublishOutcome.FULL else RETRY_DELAY_SECONDS, self._resume
            )

    def _resume(self) -> None:
        self._paused = False
        self._send()


def _get_offset(delivery: Delivery, default: int) -> int:
    """Return the message's offset in the log, or `default` if its headers cannot be decoded."""
    try:
        return int(delivery.properties()["headers"]["x-stream-offset"])
    except DecodeError:
        return default


def _build_copy_body(delivery: Delivery, message_id: str, event_topic: str, now_ms: int, started_ms: int) -> bytes:
    """Return the body of the copy, which records the original authenticated sender.

    The broker will report this service as the copy's publisher, so receivers trust the sender named in the body.
    Anything other than a single request is therefore wrapped in an envelope: copied unchanged, it could name any
    sender. Messages from an external stream are never decoded as mesh records.
    """
    if not event_topic or delivery.content_type != CONTENT_TYPE:
        request = as_request(delivery)._replace(id=message_id, accepted_ms=now_ms, event=event_topic)
        return encode_request(request._replace(replay_ms=started_ms))
    try:
        messages = decode(delivery.body)
    except DecodeError:
        return wrap_delivery(delivery, message_id, now_ms)
    if len(messages) != 1 or not isinstance(messages[0], Request):
        return wrap_delivery(delivery, message_id, now_ms)
    request = messages[0]
    verified_caller = delivery.user_id if delivery.user_id == request.caller else ""
    return encode_request(request._replace(verified_caller=verified_caller, replay_ms=started_ms))


CopyProgressCallback = Callable[[str, Mapping[str, int] | None], Awaitable[None]]
"""`Registry.put_replay_progress`, bound to this service. It takes the queue and the copied count per log."""

LEASE_SECONDS = 15.0
RENEW_INTERVAL_SECONDS = 5.0
"""Interval between lease renewals. A leader that cannot renew stops copying when its lease expires."""
POLL_INTERVAL_SECONDS = 1.0
"""Interval between checks of an unavailable store, a missing log, or the log's length.

Messages published before one check are assumed to have been read by the next.
"""
RELEASE_TIMEOUT_SECONDS = 0.5
"""Time allowed for releasing the lease."""
FLUSH_TIMEOUT_SECONDS = 2.0
"""Time allowed for awaiting outstanding confirms and storing the offset, before the lease is released."""

NO_OFFSET = -1
"""The stored offset while nothing has been copied.

A lower value is a negated Unix time in milliseconds: a replay from `next` started then and has copied nothing yet.
"""
NOT_STARTED = 0
"""The stored start time of a replay that has not begun."""
COPY_INCOMPLETE = -1
"""The count reported to the registry while the log has uncopied messages."""


class ReplayCopier:
    """Competes for the lease of one replay, and copies the log while it is the leader.

    Call `run` until it is cancelled, then `release_lease` or `clear_position`.

    Args:
        broker: The broker to read from and publish to.
        store: Holds the lease and the offset.
        clock: Source of monotonic time and mesh time.
        replay: The replay to perform.
        owner: This instance's id, used as the lease holder.
        on_progress: Reports the progress to the registry.
    """

    def __init__(
        self,
        broker: Broker,
        store: Store,
        clock: Clock,
        replay: ReplaySpec,
        owner: str,
        on_progress: CopyProgressCallback,
    ) -> None:
        self._broker = broker
        self._store = store
        self._clock = clock
        self._replay = replay
        self._owner = owner
        self._on_progress = on_progress
        self._reported_count: int | None = None
        self._lease_expires_at = clock.monotonic()
        self._changed = asyncio.Event()
        self._reader: LogReader | None = None
        """The most recent reader under this lease, which may be closed."""
        self.status = "starting"

    def on_broker_state(self) -> None:
        if self._reader is not None and not self._broker.state.can_consume:
            # Close the reader now: after a reconnect, its consumer would restart at its initial offset.
            self._reader.close()
        self._changed.set()

    async def run(self) -> None:
        while True:
            try:
                if await self._acquire_lease(LEASE_SECONDS):
                    await self._run_as_leader()
                    self._set_status("another instance took over copying")
                else:
                    self._set_status("another instance is copying")
                await self._wait_for_change(RENEW_INTERVAL_SECONDS)
            except StoreUnavailableError as error:
                self._set_status(f"waiting for the store: {error}")
                await self._wait_for_change(POLL_INTERVAL_SECONDS)

    async def release_lease(self) -> None:
        """Store the exact offset and release the lease, so that another instance can continue immediately."""
        if self._is_leader:
            with suppress(StoreUnavailableError):
                if self._reader is not None:
                    await run_with_timeout(self._store_position(self._reader), FLUSH_TIMEOUT_SECONDS)
                await run_with_timeout(self._acquire_lease(0.1), RELEASE_TIMEOUT_SECONDS)

    async def _store_position(self, reader: LogReader) -> None:
        await reader.flush()
        if (last_offset := reader.confirmed_offset) is not None:
            await self._store.put_offset(self._replay.name, last_offset + 1)

    async def clear_position(self) -> None:
        """Clear the stored offset, so that a new subscription with this name begins at its start position.

        Does nothing if another instance holds the lease.
        """
        with suppress(StoreUnavailableError):
            await run_with_timeout(self._clear_position(), RELEASE_TIMEOUT_SECONDS)

    async def _clear_position(self) -> None:
        if await self._acquire_lease(LEASE_SECONDS):
            await self._reset()
            with suppress(RegistryUnavailableError):
                await self._on_progress(self._replay.queue, None)
            await self._acquire_lease(0.1)

    async def _reset(self) -> None:
        await self._store.put_offset(self._replay.name, NO_OFFSET)
        await self._store.put_offset(self._replay.started_at_key, NOT_STARTED)

    async def _reset_if_start_changed(self) -> None:
        """Restart the replay if this major version changed its start position.

        A difference between two versions' start positions does not restart it, because an upgrade or a rollback must
        not repeat events.
        """
        key, checksum = self._replay.start_key, crc32(str(self._replay.start).encode())
        stored = await self._store.get_offset(key)
        if stored != checksum:
            if stored is not None:
                await self._reset()
            await self._store.put_offset(key, checksum)

    @property
    def _is_leader(self) -> bool:
        return self._clock.monotonic() < self._lease_expires_at

    async def _acquire_lease(self, seconds: float) -> bool:
        requested_at = self._clock.monotonic()
        acquired = await self._store.acquire_lease(self._replay.name, self._owner, seconds)
        self._lease_expires_at = requested_at + seconds if acquired else requested_at
        return acquired

    async def _run_as_leader(self) -> None:
        """Copy until the lease is lost.

        Raises:
            StoreUnavailableError: The store is still unavailable when the lease expires.
        """
        while self._is_leader:
            try:
                await self._copy_log()
                if not await self._acquire_lease(LEASE_SECONDS):
                    return
            except StoreUnavailableError:
                if not self._is_leader:
                    raise
            await self._wait_for_change(POLL_INTERVAL_SECONDS)

    async def _copy_log(self) -> None:
        """Copy from the stored offset until the connection or the lease is lost."""
        self._reader = None
        log_stats = await self._broker.stats([self._replay.log])
        if not log_stats:
            if self._broker.state.can_consume:
                status = (
                    f"waiting for a log: add {self._replay.event_topic} to MESHQ_LOG_EVENTS of any sidecar to create it"
                    if self._replay.event_topic
                    else f"waiting for the stream {self._replay.log}, which does not exist"
                )
                self._set_status(status, logging.WARNING)
            else:
                self._set_status("waiting for the broker")
            return
        await self._reset_if_start_changed()
        offset = await self._store.get_offset(self._replay.name)
        start = self._replay.start if offset is None or offset == NO_OFFSET else _decode_position(offset)
        if start == "next":
            await self._store.put_offset(self._replay.name, -self._clock.mesh_ms())
        started_ms = await self._get_start_time_ms()
        length = log_stats[0].ready if start == "next" or log_stats[0].ready == 0 else None
        await self._report_progress(COPY_INCOMPLETE if length is None else length)
        self._set_status("copying")
        reader = self._reader = LogReader(self._broker, self._clock, self._replay, start, started_ms, self._changed)
        try:
            await self._track_progress(reader, length)
        finally:
            reader.close()

    async def _get_start_time_ms(self) -> int:
        """Return the mesh time at which the replay started, storing it so that later leaders use the same value.

        The time identifies the replay, so events that were handled in an earlier replay are not deduplicated in this
        one.
        """
        started_ms = await self._store.get_offset(self._replay.started_at_key) or self._clock.mesh_ms()
        await self._store.put_offset(self._replay.started_at_key, started_ms)
        return started_ms

    async def _track_progress(self, reader: LogReader, length: int | None) -> None:
        """Store offsets, renew the lease and report progress until the reader closes or the lease is lost.

        `length` is the number of messages in the log if all of them are copied, otherwise None.
        """
        now = self._clock.monotonic
        renew_at, poll_at = now() + RENEW_INTERVAL_SECONDS, now() + POLL_INTERVAL_SECONDS
        while self._is_leader and not reader.closed:
            confirmed_offset = reader.confirmed_offset
            if confirmed_offset is not None:
                await self._store.put_offset(self._replay.name, confirmed_offset + 1)
                reader.acknowledge(confirmed_offset)
            remaining = renew_at - now()
            if remaining <= 0:
                renew_at += RENEW_INTERVAL_SECONDS
                if not await self._acquire_lease(LEASE_SECONDS):
                    return
            elif reader.confirmed_offset is None:
                if now() >= poll_at:
                    poll_at = now() + POLL_INTERVAL_SECONDS
                    length = await self._poll_log_length(length) if reader.is_idle else None
                await self._wait_for_change(min(remaining, poll_at - now()))

    async def _poll_log_length(self, previous_length: int | None) -> int | None:
        """Return the log's length. If it is unchanged since the previous poll, report the log as fully copied."""
        log_stats = await self._broker.stats([self._replay.log])
        length = log_stats[0].ready if log_stats else None
        if length is not None and length == previous_length:
            await self._report_progress(length)
        return length

    async def _report_progress(self, copied_count: int) -> None:
        if copied_count != self._reported_count:
            with suppress(RegistryUnavailableError):  # the next poll reports it again
                await self._on_progress(self._replay.queue, {self._replay.log: copied_count})
                self._reported_count = copied_count

    async def _wait_for_change(self, seconds: float) -> None:
        """Wait `seconds`, or until something changes."""
        await wait_for_event(self._changed, seconds)
        self._changed.clear()

    def _set_status(self, status: str, level: int = logging.INFO) -> None:
        if status != self.status:
            self.status = status
            logger.log(level, "replay of %s into %s: %s", self._replay.source_name, self._replay.queue, status)


def _decode_position(stored: int) -> ReplayStart:
    # In whole seconds, rounded down: RabbitMQ knows no finer times.
    return stored if stored >= 0 else format_timestamp(datetime.fromtimestamp(-stored // 1000, UTC))
