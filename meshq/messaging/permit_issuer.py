"""The caller's side of start permits (see `meshq.core.delivery.permits`).

It grants permits, and recovers calls whose request or reply may have been lost by sending inquiries to the holders of
the current permit. A holder responds with the reply, reports that the call is in flight, or releases the permit.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from itertools import takewhile

from meshq.core.delivery.permits import (
    MAX_PERMIT_SECONDS,
    NO_HOLDERS,
    RECOVERY_TIMEOUT_SECONDS,
    InitialPermit,
    build_initial_permit,
    covers_permit,
)
from meshq.core.errors import Problem
from meshq.core.protocol.message import PermitAction, PermitRecord
from meshq.core.protocol.message_codec import encode
from meshq.core.protocol.topology import CALLS_EXCHANGE, inbox_routing_key
from meshq.core.traffic.limits import MAX_BATCH_REPLIES
from meshq.interfaces import Publication
from meshq.messaging.batcher import Batcher
from meshq.messaging.call_batcher import CallBatcher
from meshq.messaging.pending_calls import PendingCall, PendingCalls, unknown_outcome
from meshq.messaging.sender import Sender

OVERDUE_SECONDS = 0.5
"""While a call to a topic has waited this long, further calls to that topic are sent without holders.

A silent broker node or instance is detected only after several seconds. Without this rule, all calls that were sent to
it in that time would have an unknown outcome. If the service is merely slow, the added round trip is negligible.
"""
OVERDUE_CHECK_INTERVAL_SECONDS = 0.05
INQUIRY_INTERVAL_SECONDS = 0.5


@dataclass(slots=True)
class _Permit:
    """The current permit of a call that has been claimed or is being recovered."""

    service: str
    holders: set[int]
    issued_at: float
    number: int = 0
    started_by: int = 0
    """The inbox number of the holder that has reported the call as in flight, or 0."""
    fail_at: float | None = None
    """The monotonic time at which the recovery fails; None while no recovery is in progress."""


class PermitIssuer:
    """Issues the start permits of one instance's calls.

    Args:
        sender: The identity and connections of this instance.
        calls: The table of pending calls.
        batcher: Resends a call that no instance has started.
        reject: Called with the ID of a call whose recovery failed. It removes the call and responds with the error.
    """

    def __init__(
        self,
        sender: Sender,
        calls: PendingCalls[PendingCall],
        batcher: CallBatcher,
        reject: Callable[[str, Problem], None],
    ) -> None:
        self._sender = sender
        self._broker = sender.broker
        self._clock = sender.clock
        self._pending_calls = calls
        self._batcher = batcher
        self._reject_call = reject
        self._snapshot = sender.snapshots.snapshot
        self._initial_permits: dict[str, InitialPermit] = {}
        """Permit 0 of each topic, cached for `_snapshot`."""
        self._called_services: set[str] = set()
        self._overdue_topics: set[str] = set()
        self._next_overdue_check = 0.0
        self._permits: dict[str, _Permit] = {}
        self._outgoing_records: Batcher[str, PermitRecord] = Batcher(self._send_batch, MAX_BATCH_REPLIES)
        self._inquiry_timer: asyncio.TimerHandle | None = None

    def get_initial_permit(self, topic: str, timeout_ms: int, now: float) -> InitialPermit | None:
        """Return permit 0 for a non-idempotent call that is sent at `now`, or None if it cannot use permits."""
        snapshot = self._sender.snapshots.snapshot
        if snapshot is not self._snapshot:
            self._snapshot, self._initial_permits = snapshot, {}
        permit = self._initial_permits.get(topic)
        if permit is None and (permit := build_initial_permit(topic, snapshot)) is not None:
            self._initial_permits[topic] = permit
            self._called_services.add(topic.partition(".")[0])
        if permit is None or timeout_ms > MAX_PERMIT_SECONDS * 1000:
            return None
        if now >= self._next_overdue_check:
            self._next_overdue_check = now + OVERDUE_CHECK_INTERVAL_SECONDS
            overdue_calls = takewhile(lambda call: call.started_at <= now - OVERDUE_SECONDS, self._pending_calls)
            self._overdue_topics = {call.route.topic for call in overdue_calls}
        # A stale snapshot may list an instance that has stopped, and could therefore never release the permit.
        return NO_HOLDERS if snapshot.stale or topic in self._overdue_topics else permit

    def forget(self, call_id: str) -> None:
        if self._permits:
            self._permits.pop(call_id, None)

    def is_unaccounted_for(self, call_id: str) -> bool:
        """Return whether the call is being recovered, and no instance has reported it as in flight."""
        permit = self._permits.get(call_id)
        return permit is not None and permit.fail_at is not None and not permit.started_by

    def recover(self, pending_call: PendingCall) -> None:
        """Find out what became of a call that has a permit, because its request or its reply may have been lost."""
        permit = self._get_permit(pending_call)
        if not permit.holders:
            self._batcher.mark_for_resend(pending_call.id)
        elif permit.fail_at is None:
            permit.fail_at = self._clock.monotonic() + RECOVERY_TIMEOUT_SECONDS
            self._inquire(pending_call.id, permit)
            self._schedule_inquiries()

    def on_record(self, record: PermitRecord) -> None:
        """Handle a record whose sender has been authenticated as an instance of `record.service`."""
        pending_call = self._pending_calls.get(record.id)
        is_claim = record.action in (PermitAction.CLAIM, PermitAction.CLAIM_FIRST)
        if pending_call is None:
            # Publishing to an arbitrary service might be denied, which would close the channel.
            if is_claim and record.service in self._called_services:
                self._send(record._replace(action=PermitAction.DENY))
            return
        if pending_call.permit is None or pending_call.call.address.service != record.service:
            return
        permit, now = self._get_permit(pending_call), self._clock.monotonic()
        if is_claim:
            self._on_claim(pending_call, permit, record)
        elif record.number != permit.number or record.inbox not in permit.holders:
            return
        elif record.action is PermitAction.STARTED:
            permit.started_by = record.inbox
            if permit.fail_at is not None:
                permit.fail_at = now + RECOVERY_TIMEOUT_SECONDS
        elif record.action is PermitAction.RELEASE and covers_permit(record, now - permit.issued_at):
            permit.holders.remove(record.inbox)
            if permit.started_by == record.inbox:  # its app refused the connection
                permit.started_by = 0
            if not permit.holders:
                permit.fail_at = None
                self._batcher.mark_for_resend(record.id)
                self._batcher.on_broker_state()

    def _on_claim(self, pending_call: PendingCall, permit: _Permit, claim: PermitRecord) -> None:
        # If the claimant received the first delivery, no holder of permit 0 did.
        if not permit.holders or (claim.action is PermitAction.CLAIM_FIRST and permit.number == 0):
            number = permit.number + 1
            self._permits[claim.id] = _Permit(permit.service, {claim.inbox}, self._clock.monotonic(), number)
            self._batcher.forget(claim.id)
            self._send(claim._replace(action=PermitAction.GRANT, number=number))
        else:  # a waiting claim would occupy the claimant's prefetch, and the recovery resends the call if necessary
            self._send(claim._replace(action=PermitAction.DENY))
            self.recover(pending_call)

    def _get_permit(self, pending_call: PendingCall) -> _Permit:
        permit = self._permits.get(pending_call.id)
        if permit is None:
            assert pending_call.permit is not None
            permit = self._permits[pending_call.id] = _Permit(
                pending_call.call.address.service, set(pending_call.permit.holders), pending_call.started_at
            )
        return permit

    def _schedule_inquiries(self) -> None:
        if self._inquiry_timer is None:
            self._inquiry_timer = asyncio.get_running_loop().call_later(
                INQUIRY_INTERVAL_SECONDS, self._repeat_inquiries
            )

    def _repeat_inquiries(self) -> None:
        self._inquiry_timer, now = None, self._clock.monotonic()
        for call_id, permit in list(self._permits.items()):
            pending_call = self._pending_calls.get(call_id)
            if permit.fail_at is None or pending_call is None:
                continue
            self._schedule_inquiries()
            if not self._batcher.can_send:
                permit.fail_at = now + RECOVERY_TIMEOUT_SECONDS
            elif now < permit.fail_at:
                self._inquire(call_id, permit)
            else:
                self._reject_call(call_id, unknown_outcome(pending_call))

    def _inquire(self, call_id: str, permit: _Permit) -> None:
        for inbox in permit.holders:
            self._send(PermitRecord(call_id, PermitAction.INQUIRE, permit.service, inbox, permit.number))

    def _send(self, record: PermitRecord) -> None:
        self._outgoing_records.add(inbox_routing_key(record.service, record.inbox), record)

    def _send_batch(self, key: str, records: list[PermitRecord]) -> None:
        """Send the records. They may be lost, because inquiries and claims are repeated."""
        reply_to = self._broker.reply_to
        if reply_to and self._sender.denials.find(CALLS_EXCHANGE, key) is None:
            body = b"".join(map(encode, records))
            self._broker.send(Publication(CALLS_EXCHANGE, key, body, records[0].id, "reply", reply_to))
