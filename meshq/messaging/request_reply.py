"""The client side of request-reply calls: correlates replies with pending calls.

A call is in the table of pending calls from just before it is sent until it has a response. Late replies are counted
and dropped.

Sent and expired calls are counted per topic for autoscaling (see `meshq.core.registry.load_reports`), because the
broker drops expired calls without counting them.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from meshq.core.diagnostics.journal import matches_id
from meshq.core.errors import Code, Problem
from meshq.core.http import HttpResponse, get_error_code
from meshq.core.interop import celery
from meshq.core.interop.amqp_mapping import MissingFieldError, to_http_response
from meshq.core.names import format_topic
from meshq.core.protocol.call import as_response
from meshq.core.protocol.message import ErrorReply, Message, PermitAction, PermitRecord, Request, Response, StreamFrame
from meshq.core.protocol.message_codec import CONTENT_TYPE, DecodeError, decode
from meshq.core.protocol.topology import fast_path_routing_key, inbox_routing_key
from meshq.core.registry.instances import InstanceState, is_in_panic_mode
from meshq.core.registry.load_reports import OutboundStats
from meshq.core.registry.request_stats import add_sample
from meshq.core.streams import BodyStream
from meshq.core.traffic.load_shedding import LoadShedder
from meshq.core.traffic.routing import add_deprecation_headers, explain_unroutable
from meshq.core.traffic.sinks import explain_unroutable_worker_call
from meshq.interfaces import Delivery
from meshq.messaging.call_batcher import CallBatcher
from meshq.messaging.call_counts import CallCounts
from meshq.messaging.outbound_streams import OutboundStreams
from meshq.messaging.pending_calls import CallTableFullError, DeadlineTimer, PendingCall, PendingCalls, unknown_outcome
from meshq.messaging.permit_issuer import PermitIssuer
from meshq.messaging.sender import Sender

logger = logging.getLogger(__name__)


MAX_PENDING_CALLS = 10_000
MAX_PENDING_BYTES = 128 * 2**20
"""Maximum total size of the calls that await a reply. Further calls are rejected as `overloaded`."""
MAX_SHARE_PER_SERVICE = 0.5
"""Fraction of the pending-call limit that calls to one service can use.

This prevents one slow service from blocking calls to all other services.
"""
MAX_REPLY_BYTES = 4 * 2**20
"""Maximum size of a reply from an external AMQP client. Within the mesh, the replying sidecar limits the size."""
MAX_EXPECTED_REPLIES = 10_000
"""Maximum number of durable calls whose callers are waiting for the reply (`wait=N`)."""

_CALLER_ACTIONS = PermitAction.GRANT, PermitAction.DENY, PermitAction.INQUIRE

ReplyCallback = Callable[[Response | ErrorReply | None], None]
"""Callback that receives the reply to a durable call, or None if the wait for the reply times out."""


class ExpectedReply(NamedTuple):
    """A durable call whose caller waits for the reply for a limited time. The call is delivered regardless."""

    service: str
    on_reply: ReplyCallback


class RequestReplyClient:
    """Sends request-reply calls and matches replies to them. Implements `interfaces.ReplyHandler`.

    Args:
        sender: The identity and connections of this instance.
        max_reply_bytes: Maximum size of a reply from an external AMQP client.
    """

    def __init__(self, sender: Sender, max_reply_bytes: int = MAX_REPLY_BYTES) -> None:
        self._sender = sender
        self._broker = sender.broker
        self._clock = sender.clock
        self._metrics = sender.metrics
        self._pending_calls: PendingCalls[PendingCall] = PendingCalls(MAX_PENDING_CALLS, MAX_PENDING_BYTES)
        self._pending_count_by_service: dict[str, int] = {}
        self._load_shedders: dict[str, LoadShedder] | None = None
        self._max_pending_calls = MAX_PENDING_CALLS
        self._max_reply_bytes = max_reply_bytes
        self._deadline_timer = DeadlineTimer(sender.clock, self._pending_calls, self._on_call_timeout)
        self._expected_replies: PendingCalls[ExpectedReply] = PendingCalls(MAX_EXPECTED_REPLIES, 0)
        self._expected_reply_timer = DeadlineTimer(
            sender.clock, self._expected_replies, lambda expected_reply: expected_reply.on_reply(None)
        )
        self._call_counts = CallCounts()
        # If each service has a broker user named after it, a reply's validated user-id authenticates the sender.
        self._verifies_sender = sender.broker.user == sender.service
        call_keys = [fast_path_routing_key(topic, sender.inbox) for topic in sender.served_topics]
        if sender.inbox:
            call_keys.append(inbox_routing_key(sender.service, sender.inbox))
        sender.broker.open_reply_queue(sender.service, sender.instance, self, call_keys)
        self._batcher = CallBatcher(sender, self._pending_calls, self._reject)
        self._fast_path = self._batcher.fast_path
        self.on_fast_path_calls: Callable[[list[Message], Delivery], None] = lambda messages, delivery: None
        """Receives the calls that arrive in this instance's reply queue."""
        self.permit_issuer = PermitIssuer(sender, self._pending_calls, self._batcher, self._reject)
        self.on_caller_records: Callable[[list[PermitRecord], Delivery], None] = lambda records, delivery: None
        """Receives the permit records that callers of this instance send to its reply queue."""
        self.streams = OutboundStreams(sender, self._pending_calls, self._on_stream_opened, self._on_head, self._reject)
        self.on_caller_frame: Callable[[StreamFrame, Delivery], None] = lambda frame, delivery: None
        """Receives the stream frames that callers of this instance send to its reply queue."""

    def __len__(self) -> int:
        """Return the number of callers that are waiting for a reply."""
        return len(self._pending_calls) + len(self._expected_replies)

    def set_limits(self, max_calls: int, max_bytes: int) -> None:
        """Override `MAX_PENDING_CALLS` and `MAX_PENDING_BYTES`, and enable load shedding.

        Load shedding rejects calls that their service is unlikely to complete before the timeout.
        """
        self._load_shedders = {} if self._load_shedders is None else self._load_shedders
        self._max_pending_calls = max_calls
        self._pending_calls.set_limits(max_calls, max_bytes)

    def find(self, call_id: str) -> list[PendingCall]:
        """Return the pending calls whose ID matches `call_id`, as defined by `matches_id`."""
        return [
            pending_call
            for pending_id, pending_call in self._pending_calls.entries()
            if matches_id(pending_id, call_id)
        ]

    def get_stats_by_topic(self) -> dict[str, OutboundStats]:
        """Return per-topic statistics of the calls that have no ordering key."""
        return self._call_counts.get_stats_by_topic(
            (pending_call for _, pending_call in self._pending_calls.entries()), self._clock.monotonic()
        )

    def send(self, pending_call: PendingCall, *, has_full_timeout: bool) -> Problem | None:
        """Send a call and track it until its reply arrives or it times out.

        Args:
            pending_call: The call, including its response callback.
            has_full_timeout: True if no deadline shortens the call's timeout.

        Returns:
            None on success, or the problem if the call cannot be sent. In that case `pending.on_response` is not
            called.
        """
        problem = self._try_send(pending_call, has_full_timeout=has_full_timeout)
        if problem is not None:
            self._record_failure(pending_call, problem.code)
        return problem

    def _try_send(self, pending_call: PendingCall, *, has_full_timeout: bool) -> Problem | None:
        call_id, timeout = pending_call.id, pending_call.timeout_ms / 1000
        deadline = pending_call.started_at + timeout
        service = pending_call.call.address.service
        pending_count = self._pending_count_by_service.get(service, 0)
        if pending_count >= self._max_pending_calls * MAX_SHARE_PER_SERVICE:
            return Problem(Code.OVERLOADED, f"{pending_count} calls to {service} are already waiting for a reply")
        if self._load_shedders is not None:
            shedder = self._load_shedders.get(service)
            if shedder is None:
                shedder = self._load_shedders[service] = LoadShedder(pending_call.started_at)
            if retry_after := shedder.get_retry_after(pending_count, timeout, pending_call.started_at):
                detail = f"{service} is unlikely to respond in time: {pending_count} calls are already waiting for it"
                return Problem(Code.OVERLOADED, detail, retry_after=retry_after)
        try:
            self._pending_calls.add(call_id, deadline, len(pending_call.encoded_message), pending_call)
        except CallTableFullError:
            return Problem(Code.OVERLOADED, f"{len(self._pending_calls)} calls are already waiting for a reply")
        self._pending_count_by_service[service] = pending_count + 1
        self._deadline_timer.schedule(deadline)
        problem = self._batcher.send(pending_call, has_full_timeout=has_full_timeout)
        if problem is None:
            self._call_counts.record_sent(pending_call)
        else:
            self._pop_call(call_id)
        return problem

    def abandon(self, call_id: str) -> None:
        """Cancel a call because its client disconnected before the response head."""
        pending_call = self._pending_calls.pop(call_id)
        if pending_call is not None:
            self.streams.cancel(pending_call)
            self._untrack_call(pending_call)
            self._sender.record_call_finished(
                pending_call.call, call_id, pending_call.route.topic, "client-closed", pending_call.started_at
            )

    def expect_reply(self, call_id: str, service: str, timeout: float, on_reply: ReplyCallback) -> None:
        """Register a callback for the reply to a durable call.

        Args:
            call_id: The ID of the durable call.
            service: The service that is expected to reply.
            timeout: How long to wait, in seconds.
            on_reply: Called once, unless `cancel_expected_reply` is called first.

        Raises:
            CallTableFullError: `MAX_EXPECTED_REPLIES` callers are already waiting.
        """
        deadline = self._clock.monotonic() + timeout
        self._expected_replies.add(call_id, deadline, 0, ExpectedReply(service, on_reply))
        self._expected_reply_timer.schedule(deadline)

    def cancel_expected_reply(self, call_id: str) -> None:
        self._expected_replies.pop(call_id)

    def on_reply(self, correlation_id: str, delivery: Delivery) -> None:
        if delivery.content_type != CONTENT_TYPE:
            self._on_native_reply(correlation_id, delivery)
            return
        try:
            messages = decode(delivery.body)
        except DecodeError as error:
            logger.error("failed to decode the reply to call %s: %s; dropping it", correlation_id, error)
            self._metrics.count("undecodable")
            return
        if isinstance(messages[0], Request):
            self.on_fast_path_calls(messages, delivery)
            return
        if isinstance(messages[0], PermitRecord) and messages[0].action in _CALLER_ACTIONS:
            self.on_caller_records([message for message in messages if isinstance(message, PermitRecord)], delivery)
            return
        for message in messages:
            if not isinstance(message, StreamFrame):
                self._on_message(message, delivery.user_id)
            elif message.from_caller:
                self.on_caller_frame(message, delivery)
            elif self._verifies_sender and delivery.user_id != message.address.service:
                self._metrics.count("forged_reply")
            else:
                self.streams.on_frame(message)

    def _on_native_reply(self, call_id: str, delivery: Delivery) -> None:
        """Handle a reply from an external AMQP client.

        The reply's sender is not authenticated, because only a client that received the call can know its random ID.
        """
        pending_call = self._pending_calls.get(call_id)
        if pending_call is None or pending_call.native_properties is None:
            self._metrics.count("late_reply")
            return
        response = self._decode_native_reply(pending_call, delivery)
        if response is not None:
            self._pop_call(call_id)
            self._respond(pending_call, response)

    def _decode_native_reply(self, pending_call: PendingCall, delivery: Delivery) -> HttpResponse | None:
        """Convert an external AMQP client's reply to an HTTP response.

        Returns None for an intermediate Celery task state, after which the final result is still to come.
        """
        worker, size = pending_call.route.worker, len(delivery.body)
        if size <= self._max_reply_bytes:
            try:
                if worker is not None and worker.celery:
                    return celery.decode_task_result(delivery.body)
                return to_http_response(delivery.properties(), delivery.body)
            except (DecodeError, MissingFieldError) as error:
                reason = str(error)
        else:
            reason = f"the reply has {size} bytes, and the limit is {self._max_reply_bytes} (MESHQ_MAX_BODY)"
        detail = f"{pending_call.call.address.service} replied, but {reason}"
        return Problem(Code.BAD_GATEWAY, detail, retryable=False).as_response()

    def on_unroutable(self, message_id: str) -> None:
        if self._fast_path.on_unroutable(message_id):
            return
        for call_id in self._batcher.pop_call_ids(message_id):
            pending_call = self._pending_calls.get(call_id)
            if pending_call is None:
                continue
            call, topic = pending_call.call, pending_call.route.topic
            if pending_call.native_properties is not None:
                problem = explain_unroutable_worker_call(
                    call.address.service, pending_call.destination.exchange, pending_call.destination.key
                )
            elif delay := self._sender.get_resend_delay(call, topic, pending_call.started_at):
                self._metrics.count("outbound_resent")
                asyncio.get_running_loop().call_later(delay, self._batcher.resend, call_id, 0)
                continue
            else:
                problem = explain_unroutable(call.address, self._sender.snapshots.snapshot, call.key)
            self._metrics.count("unroutable")
            self._sender.usage.forget(topic)
            self._call_counts.forget(pending_call)
            self._reject(call_id, problem)

    def on_unconfirmed(self, message_id: str) -> None:
        for call_id in self._batcher.pop_call_ids(message_id):
            pending_call = self._pending_calls.get(call_id)
            if pending_call is not None:
                self._try_recover(pending_call)
        self._batcher.on_broker_state()

    def _try_recover(self, pending_call: PendingCall) -> bool:
        """Start to recover a call whose request or reply may have been lost. Return False if that is not safe."""
        if self.streams.get(pending_call.id) is not None:  # the stream retransmits what was lost
            return True
        if self._fast_path.has_call(pending_call.id):
            self._fast_path.on_connection_lost()
        elif pending_call.permit is not None:
            self.permit_issuer.recover(pending_call)
        elif pending_call.can_resend:
            self._batcher.mark_for_resend(pending_call.id)
        else:
            return False
        return True

    def on_replies_lost(self) -> None:
        """Handle the loss of the reply queue: recover the sent calls, and fail those that cannot be recovered."""
        self._batcher.on_replies_lost()
        for call_id, pending_call in self._batcher.get_sent_calls():
            if not self._try_recover(pending_call):
                self._reject(call_id, unknown_outcome(pending_call))

    def on_rejected(self, exchange: str, routing_key: str, reason: str) -> None:
        routing_key = self._fast_path.get_shared_routing_key(routing_key)  # one permission covers both
        problem = self._sender.denials.add(exchange, routing_key, reason)
        for call_id, pending_call in self._batcher.get_sent_calls():
            if exchange == pending_call.destination.exchange and routing_key in ("", pending_call.destination.key):
                self._reject(call_id, problem)

    def on_sends_lost(self) -> None:
        """Recover the sent calls, because they may not have reached the broker.

        Calls that cannot be recovered remain pending, because their replies can still arrive.
        """
        for _, pending_call in self._batcher.get_sent_calls():
            self._try_recover(pending_call)

    def _on_message(self, message: Message, user_id: str) -> None:
        if not isinstance(message, Response | ErrorReply):
            if not isinstance(message, PermitRecord):
                self._metrics.count("undecodable")
            elif self._verifies_sender and user_id != message.service:
                self._metrics.count("forged_reply")
            elif not self._fast_path.on_record(message):
                self.permit_issuer.on_record(message)
            return
        if (pending_call := self._pending_calls.get(message.id)) is not None:
            service = pending_call.call.address.service
        elif (expected_reply := self._expected_replies.get(message.id)) is not None:
            service, on_reply = expected_reply
        else:
            self._metrics.count("late_reply")
            return
        if self._verifies_sender and user_id != service:
            logger.warning(
                "dropping a reply to a call to service %s: it was sent by unexpected broker user %r", service, user_id
            )
            self._metrics.count("forged_reply")
            return
        if pending_call is None:
            self._expected_replies.pop(message.id)
            on_reply(message)
            return
        if self.streams.get(message.id) is not None:  # it is about a copy: the instance that has the stream uses that
            self._metrics.count("late_reply")
            return
        self._fast_path.forget(message.id, has_response=True)
        self._pop_call(message.id)
        self.streams.remember_service(service)  # if the call is redelivered now, its next receiver gets a reset
        if self._load_shedders is not None:
            self._load_shedders[service].record_reply(pending_call.started_at, self._clock.monotonic())
        self._respond(pending_call, as_response(message, pending_call.call.method))

    def _on_stream_opened(self, call_id: str) -> None:
        self._batcher.forget(call_id)
        self._fast_path.forget(call_id, has_response=True)

    def _on_head(self, reply: Response | ErrorReply, body: BodyStream | None) -> None:
        pending_call = self._pop_call(reply.id)
        assert pending_call is not None  # otherwise its stream would have been reset
        if self._load_shedders is not None and pending_call.call.stream is None:
            service = pending_call.call.address.service
            self._load_shedders[service].record_reply(pending_call.started_at, self._clock.monotonic())
        self._respond(pending_call, as_response(reply, pending_call.call.method)._replace(stream=body))

    def _pop_call(self, call_id: str) -> PendingCall | None:
        """Remove and return a pending call, or return None if no call with this ID is pending."""
        pending_call = self._pending_calls.pop(call_id)
        if pending_call is not None:
            self._untrack_call(pending_call)
        return pending_call

    def _untrack_call(self, pending_call: PendingCall) -> None:
        service = pending_call.call.address.service
        remaining_count = self._pending_count_by_service[service] - 1
        if remaining_count:
            self._pending_count_by_service[service] = remaining_count
        else:
            del self._pending_count_by_service[service]
        self._batcher.forget(pending_call.id)
        self._fast_path.forget(pending_call.id)
        self.permit_issuer.forget(pending_call.id)
        self.streams.forget(pending_call.id)

    def _reject(self, call_id: str, problem: Problem) -> None:
        pending_call = self._pending_calls.pop(call_id)
        if pending_call is not None:
            self.streams.cancel(pending_call)
            self._untrack_call(pending_call)
            self._record_failure(pending_call, problem.code)
            self._respond(pending_call, problem.as_response())

    def _record_failure(self, pending_call: PendingCall, code: Code) -> None:
        """Count a call that got no reply in the golden metrics, because no receiver counts it."""
        if pending_call.native_properties is not None:
            return
        now = self._clock.monotonic()
        stats = self._sender.stats_recorder.get_series((pending_call.route.topic, "", "", True), now)
        stats.requests += 1
        stats.failures += 1
        stats.last_failure = code.value
        if code is Code.DEADLINE:
            stats.timeouts += 1
            add_sample(stats.latency, now - pending_call.started_at)

    def _respond(self, pending_call: PendingCall, response: HttpResponse) -> None:
        add_deprecation_headers(response.headers, pending_call.route.deprecation_headers)
        response.headers.append((b"Meshq-Message-Id", pending_call.id.encode()))
        code = get_error_code(response) or str(response.status)
        has_stream = response.stream is not None
        self._sender.record_call_finished(
            pending_call.call, pending_call.id, pending_call.route.topic, code, pending_call.started_at, has_stream
        )
        pending_call.on_response(response)

    def _on_call_timeout(self, pending_call: PendingCall) -> None:
        stream = self.streams.get(pending_call.id)
        if stream is not None and pending_call.is_timeout_extensible:
            deadline = stream.last_progress_at + pending_call.timeout_ms / 1000
            if deadline > self._clock.monotonic():
                with suppress(CallTableFullError):
                    self._pending_calls.add(pending_call.id, deadline, len(pending_call.encoded_message), pending_call)
                    return
        if self.permit_issuer.is_unaccounted_for(pending_call.id) or self._fast_path.is_unaccounted_for(pending_call):
            problem = unknown_outcome(pending_call)
        else:
            problem = Problem(Code.DEADLINE, self._describe_timeout(pending_call), retryable=pending_call.can_resend)
            self._call_counts.record_timeout(pending_call)
        self.streams.cancel(pending_call)
        self._untrack_call(pending_call)
        self._record_failure(pending_call, problem.code)
        self._respond(pending_call, problem.as_response())

    def _describe_timeout(self, pending_call: PendingCall) -> str:
        service_name = pending_call.call.address.service
        summary = f"no reply from {format_topic(pending_call.route.topic)} within {pending_call.timeout_ms / 1000:g} s"
        reason = self._broker.state.error
        if reason:
            return f"{summary}: {reason}"
        if pending_call.native_properties is not None or self._sender.snapshots.snapshot.stale:
            return summary
        service = self._sender.snapshots.snapshot.services.get(service_name)
        if service is not None and is_in_panic_mode(service):
            return f"{summary}: every instance of {service_name} is unhealthy"
        if service is None or not any(i.state is InstanceState.READY for i in service.instances):
            return f"{summary}: no instance of {service_name} is ready"
        return summary
