"""The client side of request-reply calls: correlates replies with pending calls.

A call is in the table of pending calls from just before it is sent until it has a response. Late replies are counted
and dropped.

Sent and expired calls are counted per topic for autoscaling (see `meshq.core.registry.load_reports`), because the
broker drops expired calls without counting them.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from meshq.core.delivery.decisions import is_idempotent_call
from meshq.core.diagnostics.journal import matches_id
from meshq.core.errors import Code, Problem, ProblemError, problem_error
from meshq.core.http import HttpResponse
from meshq.core.names import OPERATOR_NAME, format_topic
from meshq.core.protocol.call import as_response, without_headers_and_body
from meshq.core.protocol.message import (
    ErrorReply,
    Message,
    PermitAction,
    PermitRecord,
    Request,
    Response,
    StreamedBody,
    StreamFrame,
)
from meshq.core.protocol.message_codec import CONTENT_TYPE, DecodeError, decode, encode_request
from meshq.core.protocol.topology import call_destination, fast_path_routing_key, inbox_routing_key
from meshq.core.registry.instances import InstanceState, is_in_panic_mode
from meshq.core.registry.load_reports import OutboundStats
from meshq.core.registry.request_stats import add_sample
from meshq.core.streams import BodyStream
from meshq.core.traffic.load_shedding import LoadShedder
from meshq.core.traffic.routing import explain_unroutable
from meshq.interfaces import Delivery
from meshq.messaging.call_batcher import CallBatcher
from meshq.messaging.call_counts import CallCounts
from meshq.messaging.message import OutboundCall, build_request, get_timeout_ms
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
MAX_EXPECTED_REPLIES = 10_000
"""Maximum number of durable calls whose callers are waiting for the reply (`wait=N`)."""

_CALLER_ACTIONS = PermitAction.GRANT, PermitAction.DENY, PermitAction.INQUIRE

STREAMED_BODY_UNSUPPORTED_PROBLEM = Problem(
    Code.TOO_LARGE,
    "a body above MESHQ_MAX_BODY or a WebSocket must be streamed, which an external AMQP client (MESHQ_CALL) and "
    "a caller that accepts no streamed response do not support",
)


class ExpectedReplies(NamedTuple):
    """The authenticated replies to a job or a route lookup. They are collected until `close` is called."""

    get: Callable[[], Coroutine[Any, Any, Response | ErrorReply]]
    close: Callable[[], object]


class RequestReplyClient:
    """Sends request-reply calls and matches replies to them. Implements `interfaces.ReplyHandler`."""

    def __init__(self, sender: Sender) -> None:
        self._sender = sender
        self._broker = sender.broker
        self._clock = sender.clock
        self._metrics = sender.metrics
        self._pending_calls: PendingCalls[PendingCall] = PendingCalls(MAX_PENDING_CALLS, MAX_PENDING_BYTES)
        self._pending_count_by_service: dict[str, int] = {}
        self._load_shedders: dict[str, LoadShedder] | None = None
        self._max_pending_calls = MAX_PENDING_CALLS
        self._deadline_timer = DeadlineTimer(sender.clock, self._pending_calls, self._on_call_timeout)
        self._expected_replies: dict[str, tuple[str, set[asyncio.Queue[Response | ErrorReply]]]] = {}
        """By message ID: the called service, and a queue for each waiting submission."""
        self._expected_reply_count = 0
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
        return len(self._pending_calls) + self._expected_reply_count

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

    def call(self, message: OutboundCall) -> Awaitable[HttpResponse]:
        """Encode a call to a service in the mesh, and `send` it."""
        sender, call, route, stream = self._sender, message.call, message.route, message.call.stream
        if stream is not None and not call.accepts_stream:
            raise ProblemError(STREAMED_BODY_UNSUPPORTED_PROBLEM)
        destination = call_destination(route.topic, call.key)
        if problem := sender.check_destination(call.address.service, destination):
            raise ProblemError(problem)
        now_ms = self._clock.mesh_ms()
        timeout_ms = get_timeout_ms(message, now_ms)
        permit, may_use_fast_path = None, route.fast_path and not call.key
        # A recovered call could be overtaken by the next call with its ordering key.
        if not call.key and not is_idempotent_call(call.method, call.headers):
            permit = self.permit_issuer.get_initial_permit(route.topic, timeout_ms, message.started_at)
            # An instance in a stale snapshot may be gone. On the shared queue, it gets the call only by claiming it.
            may_use_fast_path = may_use_fast_path and permit is not None and not sender.snapshots.snapshot.stale
        request = build_request(message, sender.service, now_ms, timeout_ms, None if permit is None else permit.digest)
        is_timeout_extensible = False
        if stream is not None:
            # The default timeout suits a body that is already there. Nobody has chosen it for an upload of any size.
            is_timeout_extensible = not (stream.is_tunnel or call.timeout_ms or route.timeout_ms or call.deadline_ms)
            request = request._replace(
                body=None,
                streamed_body=StreamedBody(stream.length, stream.is_tunnel, stream.expects_continue),
                deadline_ms=None if is_timeout_extensible else request.deadline_ms,
            )
        pending_call = PendingCall(
            message.id, without_headers_and_body(call), route, destination, encode_request(request),
            now_ms + timeout_ms, timeout_ms, asyncio.get_running_loop().create_future(), message.started_at, None,
            permit, is_timeout_extensible, may_use_fast_path,
        )  # fmt: skip
        return self.send(pending_call, has_full_timeout=call.deadline_ms != now_ms + timeout_ms)

    def send(self, pending_call: PendingCall, *, has_full_timeout: bool) -> Awaitable[HttpResponse]:
        """Send a call now, and return its future response. Cancelling the future cancels the call.

        Args:
            pending_call: The call.
            has_full_timeout: True if no deadline shortens the call's timeout.

        Raises:
            ProblemError: The call cannot be sent.
        """
        if problem := self._try_send(pending_call, has_full_timeout=has_full_timeout):
            self._record_failure(pending_call, problem.code)
            raise ProblemError(problem)
        pending_call.response.add_done_callback(partial(self._abandon, pending_call.id))
        return pending_call.response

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

    def _abandon(self, call_id: str, response: asyncio.Future[HttpResponse]) -> None:
        if response.cancelled() and (pending_call := self._pending_calls.pop(call_id)) is not None:
            self.streams.cancel(pending_call)
            self._untrack_call(pending_call)

    def expect_replies(self, message_id: str, service: str) -> ExpectedReplies:
        """Collect the replies of `service` or the control plane. Raise `ProblemError` if too many are expected."""
        if self._expected_reply_count >= MAX_EXPECTED_REPLIES:
            raise problem_error(Code.OVERLOADED, "too many calls are already waiting for a reply")
        replies: asyncio.Queue[Response | ErrorReply] = asyncio.Queue()
        _, queues = self._expected_replies.setdefault(message_id, (service, set()))
        queues.add(replies)
        self._expected_reply_count += 1

        def close() -> None:
            queues.remove(replies)
            self._expected_reply_count -= 1
            if not queues:
                del self._expected_replies[message_id]

        return ExpectedReplies(replies.get, close)

    def on_reply(self, correlation_id: str, delivery: Delivery) -> None:
        if delivery.content_type != CONTENT_TYPE:
            self._on_external_reply(correlation_id, delivery)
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

    def _on_external_reply(self, call_id: str, delivery: Delivery) -> None:
        """Handle a reply from an external AMQP client.

        The reply's sender is not authenticated, because only a client that received the call can know its random ID.
        """
        pending_call = self._pending_calls.get(call_id)
        if pending_call is None or pending_call.external is None:
            self._metrics.count("late_reply")
            return
        response = pending_call.external.decode_reply(delivery)
        if response is not None:
            self._pop_call(call_id)
            self._respond(pending_call, response)

    def on_unroutable(self, message_id: str) -> None:
        if self._fast_path.on_unroutable(message_id):
            return
        for call_id in self._batcher.pop_call_ids(message_id):
            pending_call = self._pending_calls.get(call_id)
            if pending_call is None:
                continue
            call, topic = pending_call.call, pending_call.route.topic
            if pending_call.external is not None:
                problem = pending_call.external.unroutable_problem
            elif delay := self._sender.get_resend_delay(call.key, topic, pending_call.started_at):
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
            service, queues = expected_reply
        else:
            self._metrics.count("late_reply")
            return
        if self._verifies_sender and user_id != service and not (pending_call is None and user_id == OPERATOR_NAME):
            logger.warning(
                "dropping a reply to a call to service %s: it was sent by unexpected broker user %r", service, user_id
            )
            self._metrics.count("forged_reply")
            return
        if pending_call is None:
            for replies in queues:
                replies.put_nowait(message)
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
        if pending_call.external is not None:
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
        if not pending_call.response.cancelled():
            pending_call.response.set_result(response)
        elif response.stream is not None:
            response.stream.cancel()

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
        if pending_call.external is not None or self._sender.snapshots.snapshot.stale:
            return summary
        service = self._sender.snapshots.snapshot.services.get(service_name)
        if service is not None and is_in_panic_mode(service):
            return f"{summary}: every instance of {service_name} is unhealthy"
        if service is None or not any(i.state is InstanceState.READY for i in service.instances):
            return f"{summary}: no instance of {service_name} is ready"
        return summary
