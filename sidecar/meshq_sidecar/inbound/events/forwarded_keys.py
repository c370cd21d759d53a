"""Keeps the order of a key whose events go to different filters (docs/internals/routing.md#subscription-filters).

A *forwarding record* in Redis names a key's last event in a filter's queue, until that event is settled. Later events
with the key follow it into that queue if they can, and otherwise wait in their partition until the record is gone.

A removed filter's queue is emptied in the same way, with a second record, because its events can go to different filters.

A record can outlast its event, as after a purge. So an event that waits sends a *barrier* through the filter's queue.
That arrives after all earlier events with the key, and deletes the record instead of reaching the app.
"""

import asyncio
import re
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from meshq.core.backoff import backoff_seconds
from meshq.core.delivery.decisions import DropRequest, Forward, Requeue, RetryAfterDelay
from meshq.core.formats import StoredFormat
from meshq.core.protocol.message import Request
from meshq.core.protocol.topology import filter_queue, parse_subscription_queue
from meshq.core.traffic.eligibility import hash_key
from meshq.interfaces import Broker, Clock, NamedValueStore, StoreDataError, StoreUnavailableError
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve
from meshq_sidecar.inbound.delivery.settlement import Settlement
from meshq_sidecar.inbound.redis_outages.wait_for_store import STORE_RETRY_SECONDS
from meshq_sidecar.inbound.unreadable_data import UnreadableDataLog

RETENTION_SECONDS = 26 * 24 * 3600
"""How long a forwarded event can hold up its key. It equals the retention of an unfinished job's record."""
MIN_POLL_SECONDS = 0.02
MAX_POLL_SECONDS = 1.0
BARRIER_INTERVAL_SECONDS = 10.0
"""The wait before the first barrier. It doubles after each, because barriers wait behind a slow event."""


class _ForwardingRecord(NamedTuple):
    token: str
    """Identifies the event."""
    filter_id: str

    def encode(self) -> bytes:
        return f"{self.token} {self.filter_id}".encode()


@dataclass(frozen=True, slots=True, kw_only=True)
class ForwardedKeys:
    """The forwarding records of this service's ordered events."""

    broker: Broker
    clock: Clock
    named_values: NamedValueStore
    unreadable_data: UnreadableDataLog
    settlement: Settlement

    async def wait_for_turn(self, message: Message, filter_ids: Collection[str]) -> str:
        """Wait until the key's forwarded events are settled, and return "". If one of `filter_ids` has them, return that.

        Raises:
            StoreUnavailableError: The record cannot be read.
        """
        started_at = self.clock.monotonic()
        barrier_after_seconds = BARRIER_INTERVAL_SECONDS
        poll_count = 0
        while pending := await self._load(message):
            if pending.filter_id in filter_ids:
                return pending.filter_id
            if pending.filter_id == message.source.filter_id:  # that event is behind this one
                break
            if self.clock.monotonic() - started_at >= barrier_after_seconds:
                was_sent = await self._check_queue(message, pending)
                barrier_after_seconds += barrier_after_seconds if was_sent else BARRIER_INTERVAL_SECONDS
            await asyncio.sleep(backoff_seconds(poll_count, MIN_POLL_SECONDS, MAX_POLL_SECONDS))
            poll_count += 1
        return ""

    async def record(self, message: Message, filter_id: str) -> None:
        """Record that an event is about to be forwarded. May raise `StoreUnavailableError`."""
        # From here on, a handover waits for the message. Otherwise this write could overtake those of the next consumer.
        message.handle.activate()
        content = _ForwardingRecord(_get_token(message.request), filter_id).encode()
        await self.named_values.put_value(_get_own_name(message), content, RETENTION_SECONDS)

    async def release(self, inner: Serve, message: Message) -> Attempt:
        """The layer that deletes the record of an event that has left a filter's queue, or lets the record follow it."""
        attempt = await inner(message)
        if isinstance(attempt.decision, Requeue) or message.request.durable_options.barrier_for:
            return attempt
        pending = _ForwardingRecord(_get_token(attempt.request), message.source.filter_id)
        next_queue = parse_subscription_queue(attempt.decision.queue) if isinstance(attempt.decision, Forward) else None
        content = b"" if next_queue is None else pending._replace(filter_id=next_queue.filter_id).encode()
        with suppress(StoreUnavailableError):  # a barrier deletes it if it holds up an event
            await self._replace(message, pending, content)
        return attempt

    async def absorb_barrier(self, inner: Serve, message: Message) -> Attempt:
        """The layer that ends a barrier in a filter's queue."""
        token = message.request.durable_options.barrier_for
        if not token:
            return await inner(message)
        try:
            await self._delete(message, _ForwardingRecord(token, message.source.filter_id))
        except StoreUnavailableError:
            return Attempt(message.request, RetryAfterDelay(message.request, STORE_RETRY_SECONDS))
        return Attempt(message.request, DropRequest())

    async def _check_queue(self, message: Message, pending: _ForwardingRecord) -> bool:
        """Send a barrier if the record's queue has no backlog, and return whether it has none."""
        queue = filter_queue(message.handle.delivery.queue, pending.filter_id)
        all_stats = await self.broker.stats([queue])
        if not self.broker.state.can_consume or any(stats.ready != 0 for stats in all_stats):
            return False
        if all_stats:
            # The time keeps it from being dropped as a copy of an earlier barrier.
            barrier = message.request.with_delivery(barrier_for=pending.token, accepted_ms=self.clock.mesh_ms())
            await self.settlement.republish(message, barrier, queue=queue)
        else:  # the filter has been removed
            await self._delete(message, pending)
        return True

    async def _load(self, message: Message) -> _ForwardingRecord | None:
        stored = await self.named_values.get_value(_get_own_name(message))
        if stored is None:
            return None
        if match := re.fullmatch(rb"([0-9a-f]{1,32}) ([0-9a-f]{8})( .*)?", stored):
            return _ForwardingRecord(match[1].decode(), match[2].decode())
        reason = StoredFormat.FORWARDING_RECORD.explain(stored)
        self.unreadable_data.add(message.request.id, reason)
        raise StoreDataError(reason)

    async def _delete(self, message: Message, pending: _ForwardingRecord) -> None:
        await self._replace(message, pending, content=b"")

    async def _replace(self, message: Message, pending: _ForwardingRecord, content: bytes) -> None:
        """Change whichever of the key's two records is `pending`."""
        for is_rerouted in (False, True):
            await self.named_values.replace_value(
                _get_name(message, is_rerouted), pending.encode(), content, RETENTION_SECONDS
            )


def _get_token(event: Request) -> str:
    return f"{hash_key(f'{event.id} {event.durable_options.accepted_ms} {event.replays}'.encode()):x}"


def _get_own_name(message: Message) -> str:
    """Return the name of the record for the events that leave this message's queue."""
    return _get_name(message, is_rerouted=bool(message.source.filter_id))


def _get_name(message: Message, is_rerouted: bool) -> str:
    kind = "rerouted" if is_rerouted else "forwarded"
    return f"attempts:{message.handle.delivery.queue}:{kind}:{hash_key(message.request.key.encode()):x}"
