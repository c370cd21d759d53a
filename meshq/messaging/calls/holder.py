"""The called instance's end of the request-reply protocol.

An instance may run a call only after the caller has appointed it as the call's *holder*. A call that was sent directly
is its own appointment. For a *copy* of a call from the shared queue, the instance sends the caller a *claim*, and gets
a *grant* (the appointment) or a *reset* (drop the copy). A later reset cancels the call. If the copy is only a
*placeholder* for a call with a large body, the caller responds to the claim by sending that call directly.

The holder ends its appointment with a reply, or with a `Return` frame, which hands the call back to the caller. Any of
these messages can be lost, so the caller repeats its grant as a *probe*. The holder then reports that the call is
running, or repeats its reply or `Return`. A `Ledger` of past appointments ensures that none starts twice.
"""

import asyncio
import math
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus
from itertools import islice
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from meshq.core.bounded_dict import BoundedDict
from meshq.core.delivery.appointments import AppointmentKey, AppointmentStatus, GrantDecision, Ledger, decide_grant
from meshq.core.http.streams import BodyStream
from meshq.core.protocol import frames
from meshq.core.protocol.frames import CallAddress, ReturnReason
from meshq.core.protocol.message import ErrorReply, Request, Response
from meshq.core.protocol.message_codec import encode
from meshq.core.protocol.topology import REPLIES_EXCHANGE, parse_reply_service
from meshq.core.traffic.memory_budget import MemoryShare
from meshq.core.traffic.message_size import MAX_BATCH_REPLIES
from meshq.interfaces import BrokerState, Publication, PublishOutcome
from meshq.messaging.calls.record_sender import RecordSender
from meshq.messaging.calls.streams import Stream, StreamEndpoint
from meshq.messaging.publisher import RetryWindow
from meshq.messaging.sender import Sender
from meshq.runtime.tasks import BackgroundTasks, noop, resolve_future

CLAIM_TIMEOUT_SECONDS = 0.5
"""How long an instance waits for a caller's grant or reset, before it treats that caller as silent."""
OUTAGE_WAIT_SECONDS = 5.0
"""How long a copy is kept while its claim cannot be published."""
MAX_SILENT_CALLERS = 1000
UNREACHABLE_CALLER_SECONDS = 30.0
"""How long claims are repeated to a reply queue whose node is down. By then, its caller has reconnected to another."""
MAX_KEPT_REPLIES = 10_000
"""How many replies and `Return` frames are kept, in case their callers have missed them."""
MAX_KEPT_BYTES = 8 * 2**20
IN_TRANSIT_SECONDS = 2.0
"""How long a reply is not repeated to the same address. On a congested connection, each copy would delay the others."""
RECONNECTION_SECONDS = 5.0
"""The time in which a sidecar whose broker node has shut down connects to another, and the caller probes its calls."""

_TRANSIENT_FAILURES = (PublishOutcome.UNAVAILABLE, PublishOutcome.FULL, PublishOutcome.UNKNOWN, PublishOutcome.REJECTED)
_CLAIM_RETRY_WINDOW = RetryWindow(seconds=dict.fromkeys(_TRANSIENT_FAILURES, 5.0))


class Origin(NamedTuple):
    """The publisher of a call or a frame."""

    service: str
    """The calling service if the broker has authenticated it, otherwise ""."""
    user: str | None
    """The broker user; None if it is unknown."""
    reply_to: str
    """An address that belongs to the caller, or ""."""


@dataclass(slots=True, eq=False)
class Hold:
    """An appointment of this instance, until it is ended with `reply`, `stream`, `return_call` or `end`."""

    key: AppointmentKey
    """The calling service, the call ID, and the number that the caller has given this appointment."""
    user: str | None
    reply_to: str
    on_reset: Callable[[], None]
    """Called if the caller stops waiting before the response has begun."""
    stream: Stream | None = None
    is_open_ended: bool = False
    """Whether the call's stream is exempt from the default idle timeout, as that of a gRPC call is."""
    timeout_ms: int = 0
    """The time that remained of the call's timeout when it was sent."""


class _PendingClaim(NamedTuple):
    user: str | None
    on_reset: Callable[[], None]
    hold_future: asyncio.Future[Hold | None]
    """Resolves to the appointment, or to None if the copy is to be dropped."""


class _UnconfirmedClaims(NamedTuple):
    """The claims to one silent caller that the broker has not confirmed yet."""

    records: dict[bytes, None]
    """The encoded claims, as an ordered set."""
    task: asyncio.Task[None]
    overdue_at: float
    """The monotonic time from which `claim` no longer waits for `task`."""


class _KeptReply(Struct, kw_only=True):
    """An encoded reply or `Return` frame, with the address and the monotonic time at which it was last sent."""

    record: bytes
    is_return: bool
    reply_to: str
    sent_at: float


class ClaimFailedError(Exception):
    """The claim may not have reached the caller, so the copy must stay in its queue."""


class Holder:
    """Tracks the claims and appointments of one instance.

    Only the broker user that has sent a call can grant it, cancel it, or redirect its reply. The buffers of its
    streams are charged to `memory`.
    """

    def __init__(self, sender: Sender, memory: MemoryShare, tasks: BackgroundTasks) -> None:
        self._sender = sender
        self._tasks = tasks
        self._clock = sender.clock
        self.record_sender = RecordSender(sender, is_caller=False)
        self.streams = StreamEndpoint(
            sender.broker, sender.clock, sender.metrics, sender.denials.find, is_caller=False, memory=memory
        )
        self._ledger = Ledger()
        self._holds: dict[AppointmentKey, Hold] = {}
        self._claims: dict[AppointmentKey, _PendingClaim] = {}
        """There is no appointment yet, so each key has the number of the claimed copy instead."""
        self._kept_replies: OrderedDict[AppointmentKey, _KeptReply] = OrderedDict()
        self._kept_bytes = 0
        self._evicted_in_transit: BoundedDict[AppointmentKey, float] = BoundedDict(MAX_KEPT_REPLIES)
        """When each reply was sent that has not fitted in `MAX_KEPT_BYTES`. A reset must not overtake such a reply."""
        self._silent_caller_addresses: set[str] = set()
        """The reply addresses of callers that have not responded to a claim in time, or sent any frame since."""
        self._unconfirmed_claims_by_address: dict[str, _UnconfirmedClaims] = {}
        self._interrupted_at = -math.inf
        """The monotonic time of the latest change of the broker connection that may have lost a call or a reply."""
        sender.broker.on_state_change(self._on_broker_state)

    # --- becoming the holder ------------------------------------------------------------------------------------------

    def accept(self, origin: Origin, request: Request, on_reset: Callable[[], None]) -> Hold | None:
        """Take a call that was sent directly. Return None if it must not start."""
        key = origin.service, request.id, request.call.number
        if decide_grant(self._ledger.get_status(key), has_copy=True) is not GrantDecision.START:
            return None
        return self._start(key, origin, on_reset)

    async def claim(
        self, origin: Origin, request: Request, on_reset: Callable[[], None], overload_timeout_ms: int | None
    ) -> Hold | None:
        """Ask the caller of a queued copy for its appointment. Return None if the copy is to be dropped.

        A silent caller must not block the queue, so its copy is dropped. The call is not lost: a caller that grants the
        claim later gets a `Return` and resends the call, and a caller that has lost its reply queue resends it anyway.

        Raises:
            ClaimFailedError: This sidecar cannot publish the claim.
        """
        key = (origin.service, request.id, request.call.number)
        loop = asyncio.get_running_loop()
        if (duplicate := self._claims.get(key)) is not None:
            resolve_future(duplicate.hold_future, result=None)
        claim = _PendingClaim(origin.user, on_reset, loop.create_future())
        self._claims[key] = claim
        address = self._get_address(request.call.number)
        record = encode(frames.Claim(id=request.id, address=address, overload_timeout_ms=overload_timeout_ms))
        self._sender.metrics.count("call_claimed")
        try:
            # Also to a silent caller: its repeated claim can wait behind unconfirmed ones until this sidecar exits.
            self.record_sender.send_reply(origin.reply_to, record)
            if origin.reply_to not in self._silent_caller_addresses:
                await asyncio.wait([claim.hold_future], timeout=CLAIM_TIMEOUT_SECONDS)
            if not claim.hold_future.done():
                if len(self._silent_caller_addresses) >= MAX_SILENT_CALLERS:
                    self._silent_caller_addresses.clear()
                self._silent_caller_addresses.add(origin.reply_to)
                can_publish = await self._repeat_claim(origin.reply_to, record)
                if not can_publish and not claim.hold_future.done():
                    raise ClaimFailedError
            return claim.hold_future.result() if claim.hold_future.done() else None
        finally:
            if self._claims.get(key) is claim:
                del self._claims[key]

    def end_claim(self, origin: Origin, call_id: str) -> bool:
        """Drop the claimed copy of a call that has now arrived directly. Return whether there was one."""
        for (service, claimed_id, _), claim in self._claims.items():
            is_same_call = claimed_id == call_id and service == origin.service and claim.user in (None, origin.user)
            if is_same_call and not claim.hold_future.done():
                claim.hold_future.set_result(None)
                self._silent_caller_addresses.discard(origin.reply_to)
                return True
        return False

    async def _repeat_claim(self, reply_to: str, record: bytes) -> bool:
        """Repeat a claim until it is confirmed, and return False if this sidecar cannot publish.

        The broker confirms nothing for a reply queue on a lost node, so this continues in the background when overdue.
        """
        now = self._clock.monotonic()
        if (unconfirmed := self._unconfirmed_claims_by_address.get(reply_to)) is None:
            task = self._tasks.start(self._publish_unconfirmed_claims(reply_to), "repeat claims")
            unconfirmed = _UnconfirmedClaims(records={}, task=task, overdue_at=now + CLAIM_TIMEOUT_SECONDS)
            self._unconfirmed_claims_by_address[reply_to] = unconfirmed
        unconfirmed.records[record] = None
        await asyncio.wait([unconfirmed.task], timeout=max(0.0, unconfirmed.overdue_at - now))
        if not self._sender.broker.state.can_publish:
            await asyncio.wait([unconfirmed.task], timeout=OUTAGE_WAIT_SECONDS)  # requeueing at once would spin
            return not unconfirmed.records
        return True

    async def _publish_unconfirmed_claims(self, reply_to: str) -> None:
        records = self._unconfirmed_claims_by_address[reply_to].records
        ends_at = self._clock.monotonic() + UNREACHABLE_CALLER_SECONDS
        try:
            while records and self._clock.monotonic() < ends_at:
                batch = list(islice(records, MAX_BATCH_REPLIES))
                count_before = len(records)
                could_publish = self._sender.broker.state.can_publish
                if await self._publish_confirmed(reply_to, b"".join(batch)):
                    for record in batch:
                        del records[record]
                else:
                    await asyncio.sleep(CLAIM_TIMEOUT_SECONDS)
                # The time limit restarts if claims were added or confirmed, or if this sidecar was disconnected.
                was_connected = could_publish and self._sender.broker.state.can_publish
                if len(records) != count_before or not was_connected:
                    ends_at = self._clock.monotonic() + UNREACHABLE_CALLER_SECONDS
        finally:
            del self._unconfirmed_claims_by_address[reply_to]

    def _start(self, key: AppointmentKey, origin: Origin, on_reset: Callable[[], None]) -> Hold:
        self._ledger.start(key)
        hold = Hold(key, origin.user, origin.reply_to, on_reset)
        self._holds[key] = hold
        return hold

    # --- replying -----------------------------------------------------------------------------------------------------

    def reply(self, hold: Hold, record: bytes, owner: object) -> None:
        """End the appointment with an encoded response or error reply.

        `owner` holds the record's memory reservation, and is kept alive until the record is sent.
        """
        self.end(hold)
        self.record_sender.send_reply(hold.reply_to, record, owner)
        self._keep_for_probes(hold, record, is_return=False)

    def return_call(self, hold: Hold, reason: ReturnReason, crash_count: int = 0) -> None:
        """Return the call to its caller. This is binding: the appointment will not start."""
        self.end(hold)
        _, call_id, number = hold.key
        record = encode(
            frames.Return(id=call_id, address=self._get_address(number), reason=reason, crash_count=crash_count)
        )
        self.record_sender.send_reply(hold.reply_to, record)
        self._keep_for_probes(hold, record, is_return=True)

    async def stream(self, hold: Hold, reply: Response | ErrorReply, body: BodyStream) -> None:
        """Send a reply over the call's stream, and return when the caller has all of it or the stream has broken."""
        stream = self.open_stream(hold)
        closed = asyncio.get_running_loop().create_future()
        if stream.is_closed:
            body.cancel()
            return
        stream.on_close = lambda _: resolve_future(closed, result=None)
        if isinstance(reply, Response) and reply.status == HTTPStatus.SWITCHING_PROTOCOLS:
            stream.send_head(encode(replace(reply, status=200)), body, is_upgrade=True)
        else:
            stream.send_head(encode(reply), body)
        await closed

    def open_stream(self, hold: Hold) -> Stream:
        if hold.stream is None:
            _, call_id, number = hold.key
            hold.stream = self.streams.open(call_id, self._get_address(number), (REPLIES_EXCHANGE, hold.reply_to))
            hold.stream.is_open_ended = hold.is_open_ended
            hold.stream.call_timeout_ms = hold.timeout_ms
            hold.stream.on_close = lambda _: hold.on_reset()
        return hold.stream

    def end(self, hold: Hold) -> None:
        """End the appointment. Without a reply to repeat, a probe then learns that the outcome is unknown."""
        if self._holds.pop(hold.key, None) is not None:
            self._ledger.end(hold.key)
            hold.on_reset = noop

    def _keep_for_probes(self, hold: Hold, record: bytes, *, is_return: bool) -> None:
        self._kept_replies[hold.key] = _KeptReply(
            record=record, is_return=is_return, reply_to=hold.reply_to, sent_at=self._clock.monotonic()
        )
        self._kept_bytes += len(record)
        if len(self._kept_replies) > MAX_KEPT_REPLIES:
            _, oldest = self._kept_replies.popitem(last=False)
            self._kept_bytes -= len(oldest.record)
        while self._kept_bytes > MAX_KEPT_BYTES:
            key, oldest = self._kept_replies.popitem(last=False)
            self._kept_bytes -= len(oldest.record)
            if self._clock.monotonic() < oldest.sent_at + IN_TRANSIT_SECONDS:
                self._evicted_in_transit[key] = oldest.sent_at

    # --- exiting ------------------------------------------------------------------------------------------------------

    async def wait_for_probes(self) -> None:
        """Give the callers that may have missed a reply `RECONNECTION_SECONDS` to ask again. No other instance has it."""
        replies = sorted(self._kept_replies.values(), key=lambda kept: kept.sent_at)
        last_sent_at = {kept.reply_to: kept.sent_at for kept in replies}
        await asyncio.gather(*[self._wait_for_caller(reply_to, at) for reply_to, at in last_sent_at.items()])
        await asyncio.sleep(self._get_reconnection_seconds_left(self._interrupted_at))

    async def _wait_for_caller(self, reply_to: str, replied_at: float) -> None:
        """Return early if the reply queue still exists, which shows that the caller has kept its connection."""
        seconds = self._get_reconnection_seconds_left(replied_at)
        if not seconds:
            return
        pong = frames.Pong(service=self._sender.service, inbox=self._sender.inbox)
        outcome = self._sender.publisher.publish_once(_build_reply(reply_to, encode(pong)))
        await asyncio.wait([outcome], timeout=seconds)
        if not outcome.done() or outcome.result() is not PublishOutcome.CONFIRMED:
            await asyncio.sleep(self._get_reconnection_seconds_left(replied_at))

    def _get_reconnection_seconds_left(self, since: float) -> float:
        return max(0.0, since + RECONNECTION_SECONDS - self._clock.monotonic())

    def _on_broker_state(self, _: BrokerState) -> None:
        if self._holds or self._kept_replies:
            self._interrupted_at = self._clock.monotonic()

    # --- frames from callers ------------------------------------------------------------------------------------------

    def on_ping(self, reply_to: str, *, is_full: bool) -> None:
        self._silent_caller_addresses.discard(reply_to)
        pong = frames.Pong(service=self._sender.service, inbox=self._sender.inbox, is_full=is_full)
        self.record_sender.send_reply(reply_to, encode(pong))

    def on_frame(self, frame: frames.CallFrame, origin: Origin) -> None:
        """Handle a caller's grant, reset or stream frame, unless it is forged or meant for another instance."""
        key = origin.service, frame.id, frame.address.number
        hold = self._holds.get(key)
        # A grant has the number of the new appointment, and names the claimed copy separately.
        copy = frame.copy if isinstance(frame, frames.Grant) else frame.address.number
        claim = None if copy is None else self._claims.get((origin.service, frame.id, copy))
        if frame.address != self._get_address(frame.address.number):
            return
        is_other_users_hold = hold is not None and hold.user not in (None, origin.user)
        is_other_users_claim = claim is not None and claim.user not in (None, origin.user)
        if is_other_users_hold or is_other_users_claim or not origin.reply_to:
            self._sender.metrics.count("forged_reply")
            return
        self._silent_caller_addresses.discard(origin.reply_to)
        if hold is not None:
            hold.reply_to = origin.reply_to  # the caller may have reconnected
            if hold.stream is not None:
                hold.stream.set_remote((REPLIES_EXCHANGE, hold.reply_to))
                hold.stream.on_frame(frame)
            elif isinstance(frame, frames.Reset):
                hold.on_reset()
        match frame:
            case frames.Grant():
                open_claim = None if claim is None or claim.hold_future.done() else claim
                self._on_grant(frame, key, origin, open_claim)
            case frames.Reset() if claim is not None:
                resolve_future(claim.hold_future, result=None)
            case frames.Reset() if self._ledger.get_status(key) is AppointmentStatus.UNSEEN:
                self._ledger.end(key)  # the reset has arrived before its call, which must then not start

    def _on_grant(self, grant: frames.Grant, key: AppointmentKey, origin: Origin, claim: _PendingClaim | None) -> None:
        decision = decide_grant(self._ledger.get_status(key), has_copy=claim is not None)
        if claim is not None:
            hold = self._start(key, origin, claim.on_reset) if decision is GrantDecision.START else None
            claim.hold_future.set_result(hold)
        if decision is GrantDecision.RUNNING:
            self.record_sender.send_reply(origin.reply_to, encode(frames.Running(id=grant.id, address=grant.address)))
        elif decision is GrantDecision.RETURN:
            # The call never arrived, or its copy was dropped. The ledger now keeps it from starting later.
            self.return_call(self._start(key, origin, noop), ReturnReason.LOST)
        elif decision is GrantDecision.REPEAT_REPLY:
            self._repeat_reply(grant, key, origin.reply_to)

    def _repeat_reply(self, grant: frames.Grant, key: AppointmentKey, reply_to: str) -> None:
        """Respond to a probe of an ended appointment. A reply is repeated only to the service that first got it."""
        kept = self._kept_replies.get(key)
        now = self._clock.monotonic()
        if now < self._evicted_in_transit.get(key, -math.inf) + IN_TRANSIT_SECONDS:
            self.record_sender.send_reply(reply_to, encode(frames.Running(id=grant.id, address=grant.address)))
            return
        if kept is None or parse_reply_service(kept.reply_to) != parse_reply_service(reply_to):
            self.record_sender.send_reply(
                reply_to, encode(frames.Reset(id=grant.id, address=grant.address, from_caller=False))
            )
            return
        may_be_in_transit = kept.reply_to == reply_to and now < kept.sent_at + IN_TRANSIT_SECONDS
        if may_be_in_transit and not kept.is_return:  # a `Return` is as small as the frame that would replace it
            self.record_sender.send_reply(reply_to, encode(frames.Running(id=grant.id, address=grant.address)))
        else:
            kept.reply_to = reply_to
            kept.sent_at = now
            self.record_sender.send_reply(reply_to, kept.record)

    # --- sending ------------------------------------------------------------------------------------------------------

    def send_room(self, reply_to: str, count: int, *, is_spare: bool) -> None:
        """Invite a caller to send `count` of the calls that are waiting there."""
        room = frames.Room(service=self._sender.service, inbox=self._sender.inbox, count=count, is_spare=is_spare)
        self.record_sender.send_reply(reply_to, encode(room))

    def _get_address(self, number: int) -> CallAddress:
        return CallAddress(service=self._sender.service, inbox=self._sender.inbox, number=number)

    async def _publish_confirmed(self, reply_to: str, record: bytes) -> bool:
        """Return whether the record is in the caller's reply queue, or can never get there."""
        publication = _build_reply(reply_to, record)
        outcomes = await self._sender.publisher.publish(publication, _CLAIM_RETRY_WINDOW)
        return outcomes[-1] not in _TRANSIENT_FAILURES


def _build_reply(reply_to: str, record: bytes) -> Publication:
    return Publication(exchange=REPLIES_EXCHANGE, routing_key=reply_to, body=record, message_id="", kind="reply")
