"""Sends a request-reply call to an instance, and appoints that instance as its *holder*, which alone may run it.

A call reaches its holder in one of three ways, each with a section below:

- Directly, in a batch to the instance's own queue. The message itself is the appointment.
- As a *copy* in the shared queue. The instance that consumes the copy sends a *claim*, and the caller responds with a
  *grant*, which appoints the instance, or with a *reset*, which makes it drop the copy. A call with a
  large body has only a *placeholder* there, and is sent directly to the instance that claims it.
- After waiting at the caller, when an instance offers *room* (backlog.py).
"""

from functools import partial

from meshq.core.delivery.appointments import Appointment, ClaimDecision, decide_claim
from meshq.core.errors import Problem, ProblemError
from meshq.core.names import get_topic_major
from meshq.core.protocol import frames
from meshq.core.protocol.frames import CallAddress
from meshq.core.protocol.topology import CALLS_EXCHANGE, FAST_PATH_KIND, fast_path_routing_key
from meshq.core.registry.current_version import get_default_weights, list_stopped_majors
from meshq.core.selectors import Address, major_selector
from meshq.core.traffic.message_size import MAX_BATCH_CALLS
from meshq.core.traffic.routing import Route, check_selector, resolve_route
from meshq.interfaces import Publication
from meshq.messaging.calls.balancer import Balancer, Target
from meshq.messaging.calls.encoder import CallEncoder
from meshq.messaging.calls.inbox import Inbox, format_return_id
from meshq.messaging.calls.outbox import Outbox
from meshq.messaging.calls.pending import PendingCall, Signal
from meshq.messaging.calls.streams import CALLER_GONE
from meshq.messaging.calls.table import CallTable
from meshq.messaging.calls.timers import FIRST_PROBE_SECONDS, CallTimers
from meshq.messaging.sender import Sender
from meshq.runtime.batcher import Batcher

MAX_OFFER_BATCH_CALLS = 64
"""Larger than `MAX_BATCH_CALLS`, because all the calls for an offer are ready at the same time."""


class Dispatcher:
    """Sends the copies, grants and resets of calls. `RequestReplyClient` decides when."""

    def __init__(
        self,
        sender: Sender,
        *,
        calls: CallTable[PendingCall],
        encoder: CallEncoder,
        balancer: Balancer,
        inbox: Inbox,
        outbox: Outbox,
        timers: CallTimers,
    ) -> None:
        self._sender = sender
        self._broker = sender.broker
        self._clock = sender.clock
        self._encoder = encoder
        self._balancer = balancer
        self._inbox = inbox
        self._outbox = outbox
        self._timers = timers
        # Batches are per topic and instance. While other calls are in flight, the batcher lingers for more calls,
        # because fuller messages are less work for the broker.
        self._batcher: Batcher[tuple[str, Target], PendingCall] = Batcher(
            self._send_batch, MAX_BATCH_CALLS, should_linger=lambda unsent: unsent < min(MAX_BATCH_CALLS, len(calls))
        )
        self._last_batch_number = 0

    # --- directly -----------------------------------------------------------------------------------------------------

    def select_target(self, call: PendingCall, now: float) -> Target | None:
        """Return the instance to which the call can be sent without its queue, if there is one."""
        if not call.route.fast_path or self._outbox.blocked_calls or not self._broker.reply_to:
            return None
        # An instance in a stale snapshot may be gone, and could then not confirm that it has not started the call.
        if self._sender.snapshots.snapshot.stale and not call.is_idempotent:
            return None
        return self._balancer.select(call.route.topic, call.restriction, now)

    def send_directly(self, call: PendingCall, holder: Target, now: float) -> None:
        self._appoint(call, holder, Appointment(holder.inbox, call.copy_number), now)
        key = (call.route.topic, holder)
        # With two batches per instance, the holder works on one while this sidecar reads the next.
        batch_size = min(MAX_BATCH_CALLS, max(1, holder.capacity // 2))
        is_full = self._batcher.add(key, call, len(call.encoded_message), batch_size)
        if is_full:
            self._batcher.flush(key)

    def _send_batch(self, key: tuple[str, Target], calls: list[PendingCall]) -> None:
        topic, holder = key
        calls = [call for call in calls if call.holder is holder]
        if not calls:
            return
        self._last_batch_number += 1
        publication = Publication(
            exchange=CALLS_EXCHANGE,
            routing_key=fast_path_routing_key(topic, holder.inbox),
            body=b"".join([call.encoded_message for call in calls]),
            message_id=format_return_id(holder.service, holder.inbox, self._last_batch_number),
            kind=FAST_PATH_KIND,
            reply_to=self._broker.reply_to,
            expiration_ms=max([call.timeout_ms for call in calls]),
        )
        is_sent = publication.reply_to != "" and self._broker.send(publication)
        for call in calls:
            if is_sent:
                call.batch_number = self._last_batch_number
                call.is_sent = True
                if not call.has_placeholder:
                    self._sender.metrics.count("fast_path_sent")
            else:
                call.post(Signal.RETURNED)

    # --- through the queue --------------------------------------------------------------------------------------------

    def try_enqueue(self, call: PendingCall) -> bool:
        """Publish a copy to the call's queue, as `Outbox.try_publish` does."""
        return self._outbox.try_publish(call, partial(self._build_copy, call))

    def _build_copy(self, call: PendingCall, remaining_ms: int) -> Publication:
        if call.is_sent or call in self._outbox.blocked_calls:
            self._encoder.renumber(call)
        if problem := self._encoder.fit_to_broker(call):
            raise ProblemError(problem)
        return Publication(
            exchange=call.destination.exchange,
            routing_key=call.destination.key,
            body=self._encoder.encode_copy(call),
            message_id=call.id,
            kind="call",
            reply_to=self._broker.reply_to,
            expiration_ms=remaining_ms,
            priority=call.app_request.priority,
        )

    def may_claim(self, call: PendingCall, claim: frames.Claim) -> bool:
        if call.has_large_body and self._serves_other_major(call, claim.address.inbox):
            # The placeholder was moved out of a stopped version's queue. The call itself would still use that version's
            # routing key, which this instance has not bound.
            return False
        target = self._balancer.get(call.route.topic, claim.address.inbox)
        now = self._clock.monotonic()
        return self._balancer.may_claim(target, call.route.topic, call.restriction, now, now - call.started_at)

    def _serves_other_major(self, call: PendingCall, inbox: int) -> bool:
        major = get_topic_major(call.route.topic)
        instances = self._sender.snapshots.snapshot.get_instances(call.service)
        return any(instance.inbox == inbox and major not in instance.majors for instance in instances)

    def on_claim(self, call: PendingCall, claim: frames.Claim, oldest_valid_copy: int) -> None:
        """Respond to a claim with a grant, with a reset, or with the call itself if its copy is a placeholder."""
        inbox = claim.address.inbox
        copy_number = claim.address.number
        now = self._clock.monotonic()
        decision = decide_claim(call.appointment, oldest_valid_copy, inbox, copy_number)
        if decision is ClaimDecision.RESET:
            self._inbox.send_reset(call.id, claim.address)
            return
        if call.has_large_body:
            self.send_after_wait(call, self._balancer.get(call.route.topic, inbox), now)
            self.flush()
            return
        if decision is ClaimDecision.APPOINT:
            appointment = Appointment(inbox, next(self._encoder.numbers), copy_number)
            self._appoint(call, self._balancer.get(call.route.topic, inbox), appointment, now)
        self.send_grant(call, now)

    # --- after an offer of room ---------------------------------------------------------------------------------------

    def send_after_wait(self, call: PendingCall, holder: Target, now: float) -> None:
        """Send a waiting call directly, and wake its coroutine. Any copy in the queue becomes obsolete."""
        self._encoder.renumber(call)
        if problem := self._encoder.fit_to_broker(call):
            call.post(problem)
        else:
            call.post(Signal.MOVED)  # first, so that the wait has ended before any failure to send is posted
            self._appoint(call, holder, Appointment(holder.inbox, call.copy_number), now)
            self._batcher.add((call.route.topic, holder), call, len(call.encoded_message), MAX_OFFER_BATCH_CALLS)

    def flush(self) -> None:
        self._batcher.flush()

    def must_leave_line(self, call: PendingCall) -> bool:
        """Return whether a waiting call should be withdrawn, rerouted, or failed."""
        capture = call.app_request.capture
        if capture is not None and capture.should_withdraw():
            return True
        return self.find_other_route(call) is not None or self.check_overflow_call(call) is not None

    def check_overflow_call(self, call: PendingCall) -> Problem | None:
        """Return an error if no version matches the selector now."""
        if call.restriction.selector is None:
            return None
        if self._balancer.list_eligible(call.route.topic, call.restriction, self._clock.monotonic()):
            return None
        return check_selector(call.app_request.address, self._sender.snapshots.snapshot)

    def find_other_route(self, call: PendingCall) -> Route | None:
        """Find another major version for a call that no instance of its topic may take.

        An unversioned call leaves a stopped or retired version. A *captured* call, addressed to a Kubernetes Service,
        can go to any version that the Service selects. Other calls get None. In a stale snapshot, a version counts as
        stopped if all its instances are silent.
        """
        restriction = call.restriction
        now = self._clock.monotonic()
        if (routes := self.list_stale_alternatives(call)) and not self._has_responsive_instance(call, call.route):
            return next((route for route in routes if self._has_responsive_instance(call, route)), None)
        if self._balancer.list_eligible(call.route.topic, restriction, now):
            return None
        snapshot = self._sender.snapshots.snapshot
        major = get_topic_major(call.route.topic)
        is_retired = call.service in snapshot.services and major not in snapshot.services[call.service].majors
        is_stopped = is_retired or major in list_stopped_majors(snapshot, call.service)
        if restriction.port is None and not (is_stopped and call.app_request.address.selector is None):
            return None
        addresses = [call.app_request.address]
        policy = snapshot.get_policy(call.service)
        if restriction.may_pass_through and policy.current is None and not policy.weights:
            majors = {instance.version.major for instance in snapshot.get_instances(call.service)}
            addresses += [Address(call.service, major_selector(major)) for major in majors]
        for address in addresses:
            route = resolve_route(address, snapshot)
            if not isinstance(route, Problem) and self._balancer.list_eligible(route.topic, restriction, now):
                return route
        return None

    def list_stale_alternatives(self, call: PendingCall) -> list[Route]:
        """Return the other default routes of an unversioned call, if the snapshot is stale.

        Such a snapshot cannot show that a version has stopped, so no instance moves the calls out of its queue.
        """
        snapshot = self._sender.snapshots.snapshot
        service = snapshot.services.get(call.service)
        policy = snapshot.get_policy(call.service)
        is_unversioned = call.app_request.address.selector is None and call.restriction.port is None
        if not snapshot.stale or not is_unversioned or policy.weights or service is None or not service.majors:
            return []
        majors = get_default_weights(service, policy.current)
        routes = [resolve_route(Address(call.service, major_selector(major)), snapshot) for major in majors]
        return [route for route in routes if isinstance(route, Route) and route.topic != call.route.topic]

    def _has_responsive_instance(self, call: PendingCall, route: Route) -> bool:
        now = self._clock.monotonic()
        eligible = self._balancer.list_eligible(route.topic, call.restriction, now)
        return any(not target.is_silent(now) for target in eligible)

    # --- appointments -------------------------------------------------------------------------------------------------

    def _appoint(self, call: PendingCall, holder: Target, appointment: Appointment, now: float) -> None:
        call.holder = holder
        call.appointment = appointment
        call.batch_number = None
        call.waited_seconds = now - call.started_at
        holder.held_call_count += 1
        holder.on_sent(now)
        self._timers.wake_at(call, now + FIRST_PROBE_SECONDS)

    def send_grant(self, call: PendingCall, now: float) -> None:
        """Send the holder its grant. A repeated grant is a probe, which asks for the state of the call."""
        if call.holder is not None and call.appointment is not None:
            call.holder.on_sent(now)
            grant = frames.Grant(id=call.id, address=_get_address(call, call.appointment), copy=call.appointment.copy)
            self._inbox.send_frame(call.holder, grant)

    def cancel(self, call: PendingCall) -> None:
        """Stop the call at its holder, if it may have got there."""
        appointment = call.appointment
        if call.id in self._inbox.streams:
            self._inbox.streams[call.id].reset(CALLER_GONE)
        elif appointment is not None:
            was_claimed = appointment.copy is not None
            was_sent_directly = call.batch_number is not None
            if was_claimed or was_sent_directly:
                self._inbox.send_reset(call.id, _get_address(call, appointment))


def _get_address(call: PendingCall, appointment: Appointment) -> CallAddress:
    return CallAddress(service=call.service, inbox=appointment.inbox, number=appointment.number)
