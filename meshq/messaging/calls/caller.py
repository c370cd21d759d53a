"""The caller's end of the call protocol: one coroutine per call appoints its holder, and follows it to its response."""

import asyncio
import math
import random
from collections import Counter
from collections.abc import Awaitable
from contextlib import suppress
from functools import partial
from heapq import nlargest
from itertools import count
from typing import NamedTuple

from meshq.core.backoff import backoff_seconds
from meshq.core.delivery.appointments import NUMBER_BITS, ClaimDecision, Grant, decide_claim, may_replace_holder
from meshq.core.delivery.decisions import ReleaseReason, is_safe_to_retry
from meshq.core.diagnostics.journal import matches_id
from meshq.core.errors import Code, Problem, ProblemError
from meshq.core.grpc import GRPC
from meshq.core.http import SAFE_METHODS, HttpResponse, get_header
from meshq.core.names import format_topic
from meshq.core.protocol.call import PRIORITIES, without_headers_and_body
from meshq.core.protocol.message import FrameType, StreamAddress, StreamedBody, StreamFrame
from meshq.core.protocol.message_codec import encode_request
from meshq.core.protocol.topology import (
    CALLS_EXCHANGE,
    FAST_PATH_KIND,
    call_destination,
    fast_path_routing_key,
    reply_queue_from_key,
)
from meshq.core.registry.capture import ServicePort
from meshq.core.registry.instances import Instance, InstanceState, is_in_panic_mode
from meshq.core.registry.load_reports import OutboundStats
from meshq.core.registry.request_stats import add_sample
from meshq.core.registry.route_policy import CLIENT_AFFINITY
from meshq.core.selectors import Address, major_selector
from meshq.core.streams import BodyStream
from meshq.core.traffic.eligibility import generate_draws, get_session, hash_key
from meshq.core.traffic.limits import MAX_BATCH_CALLS, request_too_large
from meshq.core.traffic.load_shedding import LoadShedder
from meshq.core.traffic.routing import check_selector, explain_unroutable, resolve_route
from meshq.interfaces import BrokerState, Publication
from meshq.messaging.batcher import Batcher
from meshq.messaging.calls.balancer import BACKOFF_SECONDS, OVERDUE_SECONDS, UNRESTRICTED, Balancer, Restriction, Target
from meshq.messaging.calls.counts import CallCounts
from meshq.messaging.calls.inbox import Inbox, Serve, format_return_id
from meshq.messaging.calls.pending import PendingCall, Signal
from meshq.messaging.calls.streams import CALLER_GONE
from meshq.messaging.calls.table import CallTableFullError, DeadlineTimer, PendingCalls
from meshq.messaging.message import OutboundCall, build_request, get_timeout_ms
from meshq.messaging.publisher import MAX_OUTAGE_WAIT_SECONDS
from meshq.messaging.sender import Sender

MAX_PENDING_CALLS = 10_000
MAX_PENDING_BYTES = 128 * 2**20
"""Maximum total size of the calls that await a reply. Further calls are rejected as `overloaded`."""
MAX_SHARE_PER_SERVICE = 0.5
"""The fraction of the pending calls that can be for one service, so that a slow one cannot block calls to all others."""
MIN_RESEND_DELAY_SECONDS, MAX_RESEND_DELAY_SECONDS = 0.1, 2.0
"""Bounds of the backoff between the copies of a call that the broker keeps nacking."""

PROBE_SECONDS = 0.25
"""The interval between two probes of a holder that has not replied. It is also the tick of the probe timer."""
FIRST_PROBE_SECONDS = 0.1
"""The minimum age of an appointment at its first probe."""
TIMER_RESOLUTION_SECONDS = 0.002
RUNNING_PROBE_SECONDS = 0.75
"""The minimum interval after the holder has reported the call as running."""
WAITING_REPEAT_SECONDS = 0.75
"""The minimum interval at which a call that waits at its caller looks for instances again, and reminds them."""
BROKER_TRUST_SECONDS = 0.05
"""How long after a message has arrived the broker is assumed to work.

RabbitMQ reports an alarm only in response to a message, which it holds and delivers later. A call that is sent directly
could then no longer pass through. So after a longer silence, a ping goes first.
"""


class CallWithdrawnError(Exception):
    """A captured call has left the mesh, as `CaptureOptions.should_withdraw` asked. It can be sent elsewhere."""


class _HolderTimeouts(NamedTuple):
    """After how many seconds a holder counts as lost, if its queue is missing and if it is merely silent."""

    unreachable: float
    silent: float


RETRY_TIMEOUTS = _HolderTimeouts(0.25, silent=3.0)
FAILURE_TIMEOUTS = _HolderTimeouts(7.0, silent=20.0)
"""Long enough to detect a frozen broker node and to connect to another."""
RECONNECT_SECONDS = 10.0
"""After this sidecar has lost a broker node, the holder may need this much longer to leave the same node."""

STREAMED_BODY_UNSUPPORTED_PROBLEM = Problem(
    Code.TOO_LARGE,
    "a body above MESHQ_MAX_BODY or a WebSocket must be streamed, which an external AMQP client (MESHQ_CALL) and "
    "a caller that accepts no streamed response do not support",
)
_DEADLINE_PASSED = Problem(Code.DEADLINE, detail="")
_ORDERED_CALL_LOST = Problem(
    Code.UNAVAILABLE,
    "the call was lost on its way to an instance; it is not resent, because a later call with the same Meshq-Key "
    "may have overtaken it",
)


class RequestReplyClient:
    """Sends request-reply calls. Call `open` before the first one."""

    def __init__(self, sender: Sender) -> None:
        self._sender = sender
        self._broker = sender.broker
        self._clock = sender.clock
        self._metrics = sender.metrics
        self._calls: PendingCalls[PendingCall] = PendingCalls(MAX_PENDING_CALLS, MAX_PENDING_BYTES)
        self._max_calls = MAX_PENDING_CALLS
        self._count_by_service: Counter[str] = Counter()
        self._load_shedders: dict[str, LoadShedder] | None = None
        self._deadlines = DeadlineTimer(sender.clock, self._calls, self._on_deadline)
        self._call_counts = CallCounts()
        self._numbers = count(1 + (int.from_bytes(sender.random_bytes(8)) >> (64 - NUMBER_BITS)))
        self._draws = generate_draws(sender.instance.encode())
        self._balancer = Balancer(sender.snapshots, sender.metrics)
        self.inbox = Inbox(sender, self._calls, self._balancer, self._on_room)
        # Under load the batcher lingers, because fuller messages are less work for the broker.
        self._batcher: Batcher[tuple[str, Target], PendingCall] = Batcher(
            self._send_batch, MAX_BATCH_CALLS, lambda unsent: unsent < min(MAX_BATCH_CALLS, len(self._calls))
        )
        self._batch_count = 0
        self._batching_for: Target | None = None
        self._blocked_calls: dict[PendingCall, None] = {}
        """The calls that wait for the broker to accept messages again, in order."""
        self._blocked_since: float | None = None
        self._probe_timer: asyncio.TimerHandle | None = None

    def open(self, serve: Serve | None = None) -> None:
        """Request the reply queue. `serve` receives what callers send there, if this process serves calls."""
        self.inbox.open(serve)
        self._broker.on_state_change(self._on_broker_state)
        self._on_broker_state(self._broker.state)

    def __len__(self) -> int:
        """Return the number of callers that are waiting for a reply."""
        return len(self._calls) + self.inbox.expected_reply_count

    def set_limits(self, max_calls: int, max_bytes: int) -> None:
        """Override `MAX_PENDING_CALLS` and `MAX_PENDING_BYTES`, and enable load shedding.

        Load shedding rejects calls that their service is unlikely to complete before the timeout.
        """
        self._load_shedders = {} if self._load_shedders is None else self._load_shedders
        self._max_calls = max_calls
        self._calls.set_limits(max_calls, max_bytes)

    def find(self, call_id: str) -> list[PendingCall]:
        """Return the pending calls whose ID matches `call_id`, as defined by `matches_id`."""
        return [call for call in self._calls if matches_id(call.id, call_id)]

    def get_stats_by_topic(self) -> dict[str, OutboundStats]:
        """Return per-topic statistics of the calls that have no ordering key."""
        return self._call_counts.get_stats_by_topic(self._calls, self._clock.monotonic())

    def list_ejected(self) -> tuple[str, ...]:
        return self._balancer.list_ejected()

    @property
    def has_broker(self) -> bool:
        """Whether the broker accepts calls, and can deliver their replies."""
        return self._broker.state.can_publish and bool(self._broker.reply_to)

    def is_silent(self, instance: Instance) -> bool:
        """Return whether an instance has stopped responding to this caller."""
        target = self._balancer.find(instance.service, instance.inbox)
        return target is not None and target.is_silent(self._clock.monotonic())

    def call(self, message: OutboundCall) -> Awaitable[HttpResponse]:
        """Encode a call to a service in the mesh, and `send` it."""
        sender = self._sender
        call = message.call
        route = message.route
        stream = message.call.stream
        if stream is not None and not call.accepts_stream:
            raise ProblemError(STREAMED_BODY_UNSUPPORTED_PROBLEM)
        destination = call_destination(route.topic, call.key)
        if problem := sender.check_destination(call.address.service, destination):
            raise ProblemError(problem)
        now_ms = self._clock.mesh_ms()
        timeout_ms = get_timeout_ms(message, now_ms)
        request = build_request(message, sender.service, now_ms, timeout_ms, next(self._numbers))
        # Nobody has chosen the default timeout for an upload of any size, or for an app that is unaware of the mesh.
        is_timeout_extensible = (request.is_open_ended or (stream is not None and not stream.is_tunnel)) and not (
            call.timeout_ms or route.timeout_ms or call.deadline_ms
        )
        if is_timeout_extensible:
            request = request._replace(deadline_ms=None)
        if stream is not None:
            streamed_body = StreamedBody(stream.length, stream.is_tunnel, stream.expects_continue)
            request = request._replace(body=None, streamed_body=streamed_body)
        is_restricted = route.selector or route.selects_instances or call.capture
        restriction = self._get_restriction(message) if is_restricted else UNRESTRICTED
        pending_call = PendingCall(
            id=message.id, call=without_headers_and_body(call), route=route, destination=destination, encoded_message=encode_request(request),
            deadline_ms=now_ms + timeout_ms, timeout_ms=timeout_ms, started_at=message.started_at, external=None, is_idempotent=is_safe_to_retry(request),
            number=request.number, is_timeout_extensible=is_timeout_extensible, is_open_ended=request.is_open_ended, restriction=restriction,
        )  # fmt: skip
        return self.send(pending_call)

    def _get_restriction(self, message: OutboundCall) -> Restriction:
        call = message.call
        route = message.route
        if call.key:  # only its partition's consumer can take it
            return UNRESTRICTED
        policy = self._sender.snapshots.snapshot.get_policy(call.address.service)
        port = call.address.port
        affinity = policy.affinity or (CLIENT_AFFINITY if port is not None and port.has_affinity else "")
        session = get_session(affinity, call, self._sender.instance)
        sticky_value = (policy.sticky and get_header(call.headers, policy.sticky.encode())) or session
        draw = hash_key(sticky_value) if sticky_value else next(self._draws)
        may_pass_through = call.capture is not None and call.capture.may_pass_through
        return Restriction(call.address.selector if route.selector else None, draw, session, port, may_pass_through)

    def send(self, call: PendingCall) -> Awaitable[HttpResponse]:
        """Admit a call, and return its coroutine, which must be awaited. Cancelling its task cancels the call.

        Raises:
            ProblemError: Too many calls are pending.
        """
        if problem := self._try_add(call):
            self._record_failure(call, problem.code)
            raise ProblemError(problem)
        self._call_counts.record_sent(call)
        target = self._select_directly(call, call.started_at)
        if target is not None and call.restriction.may_pass_through and self._must_ping_first(call):
            return self._run(call, target_to_ping=target)
        if target is not None:
            self._send_directly(call, target, call.started_at)
        return self._run(call)

    # --- the life of a call -------------------------------------------------------------------------------------------

    async def _run(self, call: PendingCall, target_to_ping: Target | None = None) -> HttpResponse:
        outcome: HttpResponse | Problem | None = None
        try:
            if target_to_ping is not None and (outcome := await self._send_after_ping(call, target_to_ping)):
                return self._conclude(call, outcome)
            is_queued = False
            while True:
                if call.holder is None and (outcome := await self._await_holder(call, is_queued)):
                    break
                ending = await self._follow_holder(call)
                if not isinstance(ending, ReleaseReason):
                    self._record_outcome(call, ending if isinstance(ending, HttpResponse) else None)
                    outcome = ending
                    break
                if ending is ReleaseReason.RETRY:
                    self._record_outcome(call, response=None)
                self._dismiss_holder(call)
                is_queued = ending is ReleaseReason.REQUEUED
            return self._conclude(call, outcome)
        finally:
            self._remove(call, isinstance(outcome, HttpResponse))

    async def _send_after_ping(self, call: PendingCall, target: Target) -> Problem | None:
        """Send the call directly once the broker has delivered a message. Otherwise leave it to the queue."""
        if not self.inbox.awaiting_message:
            self._ping(target)
        self.inbox.awaiting_message[call] = None
        call.probe_at = self._clock.monotonic() + FIRST_PROBE_SECONDS
        try:
            event = await call.receive()
        finally:
            self.inbox.awaiting_message.pop(call, None)
        if isinstance(event, Problem):
            return event
        now = self._clock.monotonic()
        if event is not Signal.BROKER_WORKS:
            self._withdraw_if_asked(call)
        elif (holder := self._select_directly(call, now)) is not None:
            self._send_directly(call, holder, now)
        return None

    async def _await_holder(self, call: PendingCall, is_queued: bool) -> HttpResponse | Problem | None:
        """Wait until an instance is appointed, or else return the call's outcome."""
        while True:
            if is_queued or self._may_share_queue(call):
                outcome = await self._await_claim(call, is_queued)
                if outcome is not None or call.holder is not None:
                    return outcome
            outcome = await self._await_room(call)
            is_queued = False
            if outcome is not None or call.holder is not None:
                return outcome

    async def _await_room(self, call: PendingCall) -> HttpResponse | Problem | None:
        """Wait here for room at one of the instances that may take the call, until it can use the queue again.

        In the queue, any idle instance that may not take the call would keep claiming it.
        """
        targets: list[Target] = []
        call.is_waiting_for_room = True
        try:
            while True:
                self._try_reroute(call)
                now = self._clock.monotonic()
                previous_targets = targets
                targets = self._balancer.list_eligible(call.route.topic, call.restriction, now)
                if not targets and (problem := check_selector(call.call.address, self._sender.snapshots.snapshot)):
                    return problem
                for target in set(previous_targets).difference(targets):
                    target.waiting.pop(call, None)
                for target in targets:
                    target.waiting[call] = None
                    self._ask_for_room(target, now)
                call.probe_at = now + WAITING_REPEAT_SECONDS
                self._schedule_probes()
                event = await call.receive()
                if isinstance(event, HttpResponse | Problem):
                    return event
                if call.holder is None and isinstance(event, Signal):
                    self._withdraw_if_asked(call)
                if isinstance(event, StreamFrame) and event.type is FrameType.CLAIM:  # of an obsolete copy
                    self.inbox.send_reset(call.id, event.address)
                if call.holder is not None or (event is Signal.TIMER and self._may_share_queue(call)):
                    return None
        finally:
            call.is_waiting_for_room = False
            for target in targets:
                target.waiting.pop(call, None)

    async def _await_claim(self, call: PendingCall, is_queued: bool) -> HttpResponse | Problem | None:
        """Keep a copy of the call in its queue until it is claimed, or else return the call's outcome.

        The instance is appointed if it may take the call. A copy cannot start without a grant, so sending another one
        is always safe.
        """
        oldest_valid_copy = call.number if is_queued or not call.is_sent else next(self._numbers)
        is_due = not is_queued
        is_delayed = False
        copy_count = 0
        while True:
            if is_due:
                if isinstance(is_sent := self._try_enqueue(call), Problem):
                    return is_sent
                is_due = not is_sent
                copy_count = copy_count + is_sent
            if call.restriction.port is not None:
                call.probe_at = self._clock.monotonic() + WAITING_REPEAT_SECONDS
                self._schedule_probes()
            event = await call.receive()
            delay = None
            if isinstance(event, HttpResponse | Problem):
                return event
            if isinstance(event, Signal):
                self._withdraw_if_asked(call)
            if isinstance(event, StreamFrame):
                if event.type is FrameType.CLAIM and (
                    self._try_refuse_claim(call, event) or self._on_claim(call, event, oldest_valid_copy)
                ):
                    return None
            elif event is Signal.TIMER and not is_due and self._try_reroute(call):
                return None
            elif event is Signal.TIMER and is_delayed:
                is_due = True
                is_delayed = False
            elif is_due or is_delayed:
                continue
            elif event is Signal.UNROUTABLE:
                if call.call.capture is not None:  # its Service exists, and the next sidecar declares the queue
                    delay = WAITING_REPEAT_SECONDS
                elif call.external is None:
                    delay = self._sender.get_resend_delay(call.call.key, call.route.topic, call.started_at)
                if delay is None:
                    return self._explain_unroutable(call)
            elif call.external is not None or call.call.key:  # neither can be sent twice
                if event is Signal.DISCONNECTED:
                    return _ORDERED_CALL_LOST if call.external is None else _explain_unknown_outcome(call)
            elif event is Signal.DISCONNECTED:
                delay = 0.0
            elif event is Signal.MAYBE_LOST:
                delay = backoff_seconds(max(0, copy_count - 1), MIN_RESEND_DELAY_SECONDS, MAX_RESEND_DELAY_SECONDS)
            if delay is not None:
                self._metrics.count("outbound_resent")
                is_delayed = True
                asyncio.get_running_loop().call_later(delay, self._wake, call.id)

    async def _follow_holder(self, call: PendingCall) -> HttpResponse | Problem | ReleaseReason:
        """Wait for the call's outcome, or until it needs another holder."""
        heard_at = self._clock.monotonic()
        unreachable_since = math.inf
        interrupted_at = -math.inf
        while True:
            event = await call.receive()
            if isinstance(event, HttpResponse):
                return event
            now = self._clock.monotonic()
            holder = call.holder
            assert holder is not None
            is_unaccounted_for = unreachable_since < now or now - heard_at >= RETRY_TIMEOUTS.silent
            if call.id in self.inbox.streams:  # it detects losses itself, and cannot move to another holder
                if isinstance(event, Problem):
                    return event
                heard_at = now
                call.probe_at = math.inf
            elif isinstance(event, Problem):
                is_unknown = event is _DEADLINE_PASSED and is_unaccounted_for and not call.is_idempotent
                return _explain_unknown_outcome(call) if is_unknown else event
            elif isinstance(event, StreamFrame):
                if event.type is FrameType.CLAIM:
                    self._on_rival_claim(call, event)
                    if call.holder is holder:
                        continue
                elif call.grant is None or call.grant.number != event.address.number:
                    continue
                elif event.type is FrameType.RELEASE:
                    return self._on_release(call, holder, event)
                elif event.type is FrameType.RESET:
                    return self._on_holder_lost(call)
                heard_at = now
                unreachable_since = math.inf
                call.probe_at = now + RUNNING_PROBE_SECONDS
            elif event is Signal.RETURNED:
                holder.backoff_until = now + BACKOFF_SECONDS
                self._metrics.count("fast_path_fallback:unroutable")
                return ReleaseReason.LOST
            elif event is Signal.HOLDER_UNREACHABLE:
                unreachable_since = min(unreachable_since, now)
                holder.backoff_until = now + BACKOFF_SECONDS
            elif event is not Signal.TIMER or not self._can_probe:  # silence proves nothing now
                interrupted_at = now
                call.probe_at = now
                if call.restriction.may_pass_through and call.call.method in SAFE_METHODS and not self.has_broker:
                    self._withdraw_if_asked(call)
            else:
                may_retry = may_replace_holder(call.is_idempotent, call.crash_count) and not call.call.key
                timeouts, grace = (
                    (RETRY_TIMEOUTS, RETRY_TIMEOUTS.silent) if may_retry else (FAILURE_TIMEOUTS, RECONNECT_SECONDS)
                )
                is_lost = now - unreachable_since >= timeouts.unreachable or now - heard_at >= timeouts.silent
                if is_lost and now - interrupted_at >= grace:
                    return self._on_holder_lost(call)
                self._send_grant(call, now)

    def _withdraw_if_asked(self, call: PendingCall) -> None:
        """A copy that stays in the queue is harmless, because it cannot start without a grant."""
        if call.call.capture is not None and call.call.capture.should_withdraw():
            raise CallWithdrawnError

    def _conclude(self, call: PendingCall, outcome: HttpResponse | Problem) -> HttpResponse:
        if isinstance(outcome, HttpResponse):
            if call.holder is not None:
                call.holder.on_reply()
            if self._load_shedders is not None and call.call.stream is None:
                self._load_shedders[call.call.address.service].record_reply(call.started_at, self._clock.monotonic())
            return outcome
        if outcome is _DEADLINE_PASSED:
            is_unstarted = call.holder is None and call.external is None
            outcome = Problem(Code.DEADLINE, self._describe_timeout(call), retryable=call.is_idempotent or is_unstarted)
            if is_unstarted:
                self._call_counts.record_timeout(call)
        self._record_failure(call, outcome.code)
        return outcome.as_response()

    def _try_add(self, call: PendingCall) -> Problem | None:
        timeout = call.timeout_ms / 1000
        service = call.call.address.service
        pending_count = self._count_by_service[service]
        if pending_count >= self._max_calls * MAX_SHARE_PER_SERVICE:
            return Problem(Code.OVERLOADED, f"{pending_count} calls to {service} are already waiting for a reply")
        if self._load_shedders is not None:
            shedder = self._load_shedders.get(service)
            if shedder is None:
                shedder = self._load_shedders[service] = LoadShedder(call.started_at)
            if retry_after := shedder.get_retry_after(pending_count, timeout, call.started_at):
                detail = f"{service} is unlikely to respond in time: {pending_count} calls are already waiting for it"
                return Problem(Code.OVERLOADED, detail, retry_after=retry_after)
        try:
            self._calls.add(call.id, call.started_at + timeout, len(call.encoded_message), call)
        except CallTableFullError:
            return Problem(Code.OVERLOADED, f"{len(self._calls)} calls are already waiting for a reply")
        self._count_by_service[service] = pending_count + 1
        self._deadlines.schedule(call.started_at + timeout)
        if call.external is None:
            self.inbox.remember_service(service)
        return None

    def _remove(self, call: PendingCall, has_response: bool) -> None:
        self._calls.pop(call.id)
        self._blocked_calls.pop(call, None)
        service = call.call.address.service
        self._count_by_service[service] -= 1
        if not self._count_by_service[service]:
            del self._count_by_service[service]
        if not has_response:
            if (stream := self.inbox.streams.get(call.id)) is not None:
                stream.reset(CALLER_GONE)
            else:
                self._reset_holder(call)
        self._dismiss_holder(call)

    # --- appointments -------------------------------------------------------------------------------------------------

    def _appoint(self, call: PendingCall, holder: Target, grant: Grant, now: float) -> None:
        call.holder = holder
        call.grant = grant
        call.batch = 0
        call.probe_at = now + FIRST_PROBE_SECONDS
        holder.call_count += 1
        holder.on_sent(now)
        self._schedule_probes()

    def _dismiss_holder(self, call: PendingCall) -> None:
        if call.holder is not None:
            call.holder.call_count -= 1
            call.holder = None
            call.grant = None

    def _may_share_queue(self, call: PendingCall) -> bool:
        if call.call.key or call.external is not None or not self._can_probe:  # the queue's rules for an outage apply
            return True
        return self._balancer.may_share_queue(call.route.topic, call.restriction, self._clock.monotonic())

    def _try_reroute(self, call: PendingCall) -> bool:
        """Move a captured call that no instance of its topic may take to a major version that its Service selects."""
        restriction = call.restriction
        now = self._clock.monotonic()
        if restriction.port is None or self._balancer.list_eligible(call.route.topic, restriction, now):
            return False
        snapshot = self._sender.snapshots.snapshot
        service = call.call.address.service
        addresses = [call.call.address]
        if restriction.may_pass_through and snapshot.get_policy(service).current is None:
            majors = {instance.version.major for instance in snapshot.get_instances(service)}
            addresses += [Address(service, major_selector(major)) for major in majors]
        for address in addresses:
            route = resolve_route(address, snapshot)
            if not isinstance(route, Problem) and self._balancer.list_eligible(route.topic, restriction, now):
                call.route = route
                call.destination = call_destination(route.topic, "")
                self._call_counts.record_sent(call)
                return True
        return False

    def _try_refuse_claim(self, call: PendingCall, claim: StreamFrame) -> bool:
        topic = call.route.topic
        target = self._balancer.get(topic, claim.address.inbox)
        if call.call.key or self._balancer.may_claim(target, topic, call.restriction, self._clock.monotonic()):
            return False
        self._blocked_calls.pop(call, None)
        self.inbox.send_reset(call.id, claim.address)
        return True

    def _ask_for_room(self, target: Target, now: float) -> None:
        if now >= target.asked_at + WAITING_REPEAT_SECONDS and self._can_probe:
            target.asked_at = now
            target.on_sent(now)
            self.inbox.send_waiting(target)

    def _on_room(self, target: Target, size: int) -> None:
        """Send the most urgent, oldest calls to an instance that has offered room, and then tell it how many remain."""
        now = self._clock.monotonic()
        for call in nlargest(size, target.waiting, key=lambda call: call.call.priority or PRIORITIES[b"normal"]):
            del target.waiting[call]
            if call.holder or target not in self._balancer.list_eligible(call.route.topic, call.restriction, now):
                continue
            if (problem := self._prepare_copy(call, is_outdated=True)) is None:
                self._send_directly(call, target, now)
            call.post(problem or Signal.APPOINTED)
        self._batcher.flush()
        target.asked_at = now if target.waiting else -math.inf
        self.inbox.send_waiting(target)

    def _record_outcome(self, call: PendingCall, response: HttpResponse | None) -> None:
        holder = call.holder
        topic = call.route.topic
        restriction = call.restriction
        if holder is None or call.call.key:
            return
        if response is not None and response.stream is not None and call.call.protocol == GRPC:
            response.stream.add_done_callback(partial(self._record_grpc_stream, holder, topic, restriction))
        else:
            has_failed = response is None or response.effective_status >= 500
            self._balancer.record_outcome(holder, topic, restriction, has_failed, self._clock.monotonic())

    def _record_grpc_stream(self, holder: Target, topic: str, restriction: Restriction, body: BodyStream) -> None:
        has_failed = body.grpc_status.http_status >= 500
        self._balancer.record_outcome(holder, topic, restriction, has_failed, self._clock.monotonic())

    def _on_claim(self, call: PendingCall, claim: StreamFrame, oldest_valid_copy: int) -> bool:
        """Grant or reset a claim, and return whether its sender has been appointed."""
        (_, inbox, copy) = claim.address
        now = self._clock.monotonic()
        decision = decide_claim(call.grant, oldest_valid_copy, inbox, copy)
        if decision is ClaimDecision.RESET:
            self.inbox.send_reset(call.id, claim.address)
            return False
        if decision is ClaimDecision.APPOINT:
            self._blocked_calls.pop(call, None)
            self._appoint(
                call, self._balancer.get(call.route.topic, inbox), Grant(inbox, next(self._numbers), copy), now
            )
        self._send_grant(call, now)
        return decision is ClaimDecision.APPOINT

    def _on_rival_claim(self, call: PendingCall, claim: StreamFrame) -> None:
        """An ordered call is never resent, so its retry is the copy that the broker redelivers to the next consumer."""
        is_rival = call.grant is not None and call.grant.inbox != claim.address.inbox
        if is_rival and call.call.key and may_replace_holder(call.is_idempotent, call.crash_count):
            self._reset_holder(call)
            self._dismiss_holder(call)
            self._count_attempt(call, call.crash_count + 1)
        self._on_claim(call, claim, call.number)

    def _on_release(self, call: PendingCall, holder: Target, release: StreamFrame) -> ReleaseReason | Problem:
        reason = next((each for each in ReleaseReason if each.value == release.error), ReleaseReason.NOT_READY)
        if call.grant is not None and not call.grant.copy:
            self._metrics.count(f"fast_path_fallback:{reason.value}")
        if reason is ReleaseReason.LOST and call.call.key:
            return _ORDERED_CALL_LOST
        if reason is ReleaseReason.NOT_READY:
            holder.on_rejected(self._clock.monotonic())
        elif reason is ReleaseReason.SELECTOR:
            call.set_request((request := call.request)._replace(selector_misses=request.selector_misses + 1))
        elif reason is ReleaseReason.RETRY:
            # The holder of a redelivered copy does not know of the earlier start.
            if not may_replace_holder(call.is_idempotent, call.crash_count):
                return _explain_unknown_outcome(call)
            self._count_attempt(call, max(release.sequence, call.crash_count + 1))
        return reason

    def _on_holder_lost(self, call: PendingCall) -> ReleaseReason | Problem:
        if call.call.key or not may_replace_holder(call.is_idempotent, call.crash_count):
            return _explain_unknown_outcome(call)
        self._metrics.count("outbound_resent")
        self._record_failure(call, Code.BAD_GATEWAY)
        self._reset_holder(call)
        self._count_attempt(call, call.crash_count + 1)
        return ReleaseReason.RETRY

    def _count_attempt(self, call: PendingCall, crash_count: int) -> None:
        request = call.request
        call.set_request(request._replace(attempt=request.attempt + 1, crash_count=crash_count))

    def _send_grant(self, call: PendingCall, now: float) -> None:
        holder = call.holder
        grant = call.grant
        if holder is not None and grant is not None:
            holder.on_sent(now)
            self.inbox.send_grant(call.id, StreamAddress(holder.service, grant.inbox, grant.number), grant.copy)

    def _reset_holder(self, call: PendingCall) -> None:
        holder = call.holder
        grant = call.grant
        if holder is not None and grant is not None and (grant.copy or call.batch):
            self.inbox.send_reset(call.id, StreamAddress(holder.service, grant.inbox, grant.number))

    # --- sending ------------------------------------------------------------------------------------------------------

    def _select_directly(self, call: PendingCall, now: float) -> Target | None:
        """Return the instance to which the call can be sent without its queue, if there is one."""
        route = call.route
        if not route.fast_path or call.call.key or call.external is not None or self._blocked_calls:
            return None
        # An instance in a stale snapshot may be gone, and could then not confirm that it has not started the call.
        if not self._broker.reply_to or (self._sender.snapshots.snapshot.stale and not call.is_idempotent):
            return None
        return self._balancer.select(route.topic, call.restriction, now, self._batching_for)

    def _must_ping_first(self, call: PendingCall) -> bool:
        return call.call.method not in SAFE_METHODS and call.started_at > self.inbox.received_at + BROKER_TRUST_SECONDS

    def _ping(self, target: Target) -> None:
        target.on_sent(self._clock.monotonic())
        self.inbox.send_grant("ping", StreamAddress(target.service, target.inbox, number=1), copy=0)
        self._schedule_probes()

    def _send_directly(self, call: PendingCall, holder: Target, now: float) -> None:
        self._appoint(call, holder, Grant(holder.inbox, call.number), now)
        self._batching_for = holder
        key = (call.route.topic, holder)
        # With two batches per instance, the holder works on one while this sidecar reads the next.
        if self._batcher.add(key, call, len(call.encoded_message), min(MAX_BATCH_CALLS, holder.capacity // 2 or 1)):
            self._batcher.flush(key)

    def _send_batch(self, key: tuple[str, Target], calls: list[PendingCall]) -> None:
        (topic, holder) = key
        reply_to = self._broker.reply_to
        self._batching_for = None
        calls = [call for call in calls if call.holder is holder]
        if not calls:
            return
        self._batch_count += 1
        publication = Publication(
            exchange=CALLS_EXCHANGE,
            routing_key=fast_path_routing_key(topic, holder.inbox),
            body=b"".join([call.encoded_message for call in calls]),
            message_id=format_return_id(holder.service, holder.inbox, self._batch_count),
            kind=FAST_PATH_KIND,
            reply_to=reply_to,
            expiration_ms=max([call.timeout_ms for call in calls]),
        )
        is_sent = bool(reply_to) and self._broker.send(publication)
        for call in calls:
            if is_sent:
                call.batch = self._batch_count
                call.is_sent = True
                self._metrics.count("fast_path_sent")
            else:
                call.post(Signal.RETURNED)

    def _try_enqueue(self, call: PendingCall) -> bool | Problem:
        """Publish a copy to the call's queue. If that returns False, the call is woken when it is to try again."""
        remaining_ms = call.deadline_ms - self._clock.mesh_ms()
        if remaining_ms <= 0:
            return _DEADLINE_PASSED
        if self.has_broker and (self._blocked_since is None or not self._blocked_calls):
            self._blocked_since = None
            if problem := self._prepare_copy(call, call.is_sent or call in self._blocked_calls):
                return problem
            if self._broker.send(self._build_copy(call, remaining_ms)):
                self._blocked_calls.pop(call, None)
                call.is_sent = True
                return True
        if (
            self._clock.monotonic() >= self._block() + MAX_OUTAGE_WAIT_SECONDS - TIMER_RESOLUTION_SECONDS
            and not call.is_sent
        ):
            return self._explain_blocked_broker()
        self._blocked_calls[call] = None
        return False

    def _prepare_copy(self, call: PendingCall, is_outdated: bool) -> Problem | None:
        """Give an outdated request a new number and its remaining time, and stream a body that the broker rejects."""
        if is_outdated and call.external is None:
            remaining_ms = max(1, call.deadline_ms - self._clock.mesh_ms())
            call.set_request(call.request._replace(number=next(self._numbers), remaining_ms=remaining_ms))
        max_bytes = self._broker.max_message_bytes
        if max_bytes is not None and len(call.encoded_message) > max_bytes:
            _stream_body(call)
            if len(call.encoded_message) > max_bytes:
                return request_too_large(len(call.encoded_message), max_bytes)
        return None

    def _build_copy(self, call: PendingCall, remaining_ms: int) -> Publication:
        (exchange, routing_key, _) = call.destination
        reply_to = self._broker.reply_to
        properties = None
        if call.external is not None:
            reply_to = reply_queue_from_key(reply_to)
            properties = call.external.properties
        return Publication(
            exchange=exchange, routing_key=routing_key, body=call.encoded_message, message_id=call.id, kind="call", reply_to=reply_to, expiration_ms=remaining_ms, priority=call.call.priority, native_properties=properties
        )  # fmt: skip

    # --- timers and the broker ----------------------------------------------------------------------------------------

    def _wake(self, call_id: str) -> None:
        if (call := self._calls.get(call_id)) is not None and call.holder is None:
            call.post(Signal.TIMER)

    def _on_broker_state(self, state: BrokerState) -> None:
        if state.can_publish and self._broker.reply_to:
            self._blocked_since = None
            self._wake_blocked_calls()
        else:
            self._block()

    def _block(self) -> float:
        """Record that the broker accepts no messages, and return since when."""
        if self._blocked_since is None:
            self._blocked_since = self._clock.monotonic()
            asyncio.get_running_loop().call_later(MAX_OUTAGE_WAIT_SECONDS, self._wake_blocked_calls)
        return self._blocked_since

    def _wake_blocked_calls(self) -> None:
        for call in self._blocked_calls:
            call.post(Signal.BROKER_CHANGED)

    @property
    def _can_probe(self) -> bool:
        return self.has_broker and not self.inbox.peers.is_blocked

    def _schedule_probes(self) -> None:
        if self._probe_timer is None:
            self._probe_timer = asyncio.get_running_loop().call_later(PROBE_SECONDS, self._probe)

    def _probe(self) -> None:
        """Wake the calls whose probe is due, and ask each silent instance that holds none whether it is alive."""
        self._probe_timer = None
        now = self._clock.monotonic()
        self._balancer.refresh()
        waiting_ports: dict[ServicePort, None] = {}
        for call in self._calls:
            if call.holder is not None or call.is_waiting_for_room or call.restriction.port is not None:
                self._schedule_probes()
                if now >= call.probe_at:
                    call.post(Signal.TIMER)
                    if call.holder is None and call.restriction.may_pass_through and call.restriction.port:
                        waiting_ports[call.restriction.port] = None
        for target in self._balancer.list_awaited():
            self._schedule_probes()
            if not target.call_count and self._can_probe:
                self._ping(target)
        for port in waiting_ports if self._can_probe else ():
            self._ping_pods(port, now)

    def _ping_pods(self, port: ServicePort, now: float) -> None:
        """Find out whether calls wait because a Service's pods are busy, or because they are unreachable."""
        targets = self._balancer.list_pods(port)
        if targets and all(now - target.awaited_since <= OVERDUE_SECONDS for target in targets):
            targets = [random.choice(targets)]  # one response is enough
        for target in targets:
            if target.awaited_since == math.inf:
                self._ping(target)

    def _on_deadline(self, call: PendingCall) -> None:
        stream = self.inbox.streams.get(call.id)
        now = self._clock.monotonic()
        since = -math.inf
        if call.is_open_ended and call.holder is not None:  # the timeout limits the wait for one, or for the broker
            since = now if self.has_broker else self._block()
        elif stream is not None:
            body = call.call.stream  # a pause of its client is limited by the stream's idle timeout
            since = now if body is not None and body.is_starved else stream.last_progress_at
        if call.is_timeout_extensible and (deadline := since + call.timeout_ms / 1000) > now:
            with suppress(CallTableFullError):
                self._calls.add(call.id, deadline, len(call.encoded_message), call)
                call.deadline_ms = self._clock.mesh_ms() + int(1000 * (deadline - now))
                return
        call.post(_DEADLINE_PASSED)

    # --- failures -----------------------------------------------------------------------------------------------------

    def _record_failure(self, call: PendingCall, code: Code) -> None:
        """Count a call that got no reply in the golden metrics, for the release that held it. No holder counts it."""
        if call.external is not None:
            return
        now = self._clock.monotonic()
        version = "" if call.holder is None else call.holder.version
        stats = self._sender.stats_recorder.get_series((call.route.topic, version, "", True), now)
        stats.requests += 1
        stats.failures += 1
        stats.last_failure = code.value
        if code is Code.DEADLINE:
            stats.timeouts += 1
            add_sample(stats.latency, now - call.started_at)

    def _explain_unroutable(self, call: PendingCall) -> Problem:
        self._metrics.count("unroutable")
        self._sender.usage.forget(call.route.topic)
        self._call_counts.forget(call)
        if call.external is not None:
            return call.external.unroutable_problem
        return explain_unroutable(call.call.address, self._sender.snapshots.snapshot, call.call.key)

    def _explain_blocked_broker(self) -> Problem:
        state = self._broker.state
        if state.can_publish and state.can_consume:
            return Problem(
                Code.OVERLOADED, "messages are being sent faster than the broker accepts them; the write buffer is full"
            )
        return Problem(Code.UNAVAILABLE, state.error or "the connection to the broker is not ready")

    def _describe_timeout(self, call: PendingCall) -> str:
        name = call.call.address.service
        snapshot = self._sender.snapshots.snapshot
        summary = f"no reply from {format_topic(call.route.topic)} within {call.timeout_ms / 1000:g} s"
        if reason := self._broker.state.error:
            return f"{summary}: {reason}"
        if call.external is not None or snapshot.stale:
            return summary
        service = snapshot.services.get(name)
        if service is not None and is_in_panic_mode(service):
            return f"{summary}: every instance of {name} is unhealthy"
        if service is None or not any(instance.state is InstanceState.READY for instance in service.instances):
            return f"{summary}: no instance of {name} is ready"
        return summary


def _explain_unknown_outcome(call: PendingCall) -> Problem:
    reason = (
        "it is not retried again"
        if call.is_idempotent
        else "it is not retried, because the app might handle it twice"
        + ("" if call.is_open_ended else " (send an Idempotency-Key to allow retries)")
    )
    return Problem(
        Code.BAD_GATEWAY,
        f"an instance of {call.call.address.service} or a broker connection was lost before this {call.call.method} "
        f"got its reply, so its outcome is unknown; {reason}",
        retryable=False,
    )


def _stream_body(call: PendingCall) -> None:
    """Turn the call's buffered body into a stream, if it has one and can be streamed."""
    if call.external is None and call.call.accepts_stream and (body := (request := call.request).body):
        call.call = call.call._replace(stream=BodyStream.from_bytes(body))
        call.set_request(request._replace(body=None, streamed_body=StreamedBody(len(body))))
