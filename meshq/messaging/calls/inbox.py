"""An instance's reply queue: authenticates what arrives there, and passes it to the call or the job that awaits it.

Each sidecar has one exclusive reply queue. It receives:

- Responses, and *frames* (the protocol's control and stream records), from the instances that this sidecar calls. Most
  become events for the call's coroutine in client.py. A call's *holder* is the instance appointed to run it.
- Replies to jobs and route lookups, which are collected by `expect_replies`.
- An operator's notifications of a purge and, at the control plane, the permits of sidecars that lack Redis.
- Calls and frames from this sidecar's own callers, which are passed on to `serve`.

Other sidecars address the queue by a service name and a random number, which is the `inbox` in their records.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from meshq.core.bounded_dict import BoundedDict
from meshq.core.errors import Code, Problem, problem_error
from meshq.core.http.streams import BodyStream
from meshq.core.names import OPERATOR_NAME
from meshq.core.protocol import frames
from meshq.core.protocol.call import as_response
from meshq.core.protocol.frames import CallAddress
from meshq.core.protocol.message import DeadLetter, ErrorReply, Record, Request, Response
from meshq.core.protocol.message_codec import CONTENT_TYPE, decode, encode
from meshq.core.protocol.topology import (
    CALLS_EXCHANGE,
    call_routing_key,
    control_plane_lookup_routing_key,
    fast_path_routing_key,
    inbox_routing_key,
    route_lookup_routing_key,
    sibling_lookup_routing_key,
)
from meshq.core.protocol.wire import DecodeError
from meshq.interfaces import Delivery
from meshq.messaging.calls import error_responses
from meshq.messaging.calls.balancer import UNREACHABLE_SECONDS, Balancer, Target
from meshq.messaging.calls.pending import AwaitedCall, PendingCall, Signal
from meshq.messaging.calls.record_sender import RecordSender, RemoteAddress
from meshq.messaging.calls.streams import CALLER_GONE, Stream, StreamEndpoint
from meshq.messaging.calls.table import CallTable
from meshq.messaging.sender import Sender
from meshq.runtime.tasks import noop

logger = logging.getLogger(__name__)

MAX_REPLY_WAITERS = 10_000
"""Maximum number of concurrent waits for the reply to a job (`wait=N`) or a route lookup."""
MAX_CALLED_SERVICES = 10_000
SWITCHING_PROTOCOLS = 101

Serve = Callable[[list[Record], Delivery], None]
"""Receives the calls and frames that callers send to this instance."""


class ExpectedReplies(NamedTuple):
    """The authenticated replies to a job or a route lookup. They are collected until `close` is called."""

    get: Callable[[], Coroutine[Any, Any, Response | ErrorReply]]
    close: Callable[[], object]


class _ReplyWaiters(NamedTuple):
    """The waiters for one message ID. There can be several, because submissions of the same job share an ID."""

    called_service: str
    queues: set[asyncio.Queue[Response | ErrorReply]]


def format_return_id(service: str, inbox: int, batch: int = 0) -> str:
    """Return the ID of a message to one instance, by which `Inbox.on_unroutable` recognizes it.

    `batch` is the serial number of a batch of calls, or 0 for a message with only frames. No call ID has a "#".
    """
    return f"{service}#{inbox}#{batch}"


class Inbox:
    """Implements `interfaces.ReplyHandler`. It turns messages and broker failures into the events of pending calls."""

    def __init__(self, sender: Sender, calls: CallTable[PendingCall], balancer: Balancer) -> None:
        self.on_room: Callable[[Target, frames.Room], None] = noop
        """Receives an instance's offer of *room*: free capacity for a number of calls."""
        self.on_purged: Callable[[str], None] = noop
        self.on_permit: Callable[[frames.Permit], None] = noop
        self.on_lookup: Callable[[Delivery], None] | None = None
        """Replies to route lookups. The control plane sets it before `open`, and receives those for all services."""
        self.external_calls: CallTable[AwaitedCall] = CallTable(sender.clock, sender.memory.outbound)
        """The calls to external AMQP workers."""
        self._sender = sender
        self._metrics = sender.metrics
        self._calls = calls
        self._balancer = balancer
        self.record_sender = RecordSender(sender, is_caller=True)
        self.endpoint = StreamEndpoint(
            sender.broker,
            sender.clock,
            sender.metrics,
            sender.denials.find,
            is_caller=True,
            memory=sender.memory.outbound,
        )
        self.streams: dict[str, Stream] = {}
        """By call ID. A response's stream outlives its pending call."""
        self._serve: Serve | None = None
        # If each service has a broker user named after it, a reply's validated user-id authenticates the sender.
        self._verifies_sender = sender.broker.user == sender.service
        self._called_services: BoundedDict[str, None] = BoundedDict(MAX_CALLED_SERVICES)
        """The services that may be sent a reset. Publishing to any other might be denied, and close the channel."""
        self._waiters_by_message_id: dict[str, _ReplyWaiters] = {}
        self.reply_waiter_count = 0
        self.last_message_at = -math.inf
        """The monotonic time of the latest message."""
        self.calls_awaiting_broker: dict[PendingCall, None] = {}
        """An ordered set of the calls that wait for proof that the broker works. Any arriving message is that proof."""

    def open(self, serve: Serve | None) -> None:
        sender = self._sender
        self._serve = serve
        call_keys = [fast_path_routing_key(topic, sender.inbox) for topic in sender.served_topics]
        if sender.inbox:
            call_keys.append(inbox_routing_key(sender.service, sender.inbox))
        if self.on_lookup is not None:
            call_keys += [route_lookup_routing_key("*"), control_plane_lookup_routing_key("*", is_authenticated=False)]
            if self._verifies_sender:
                call_keys.append(control_plane_lookup_routing_key("*", is_authenticated=True))
        sender.broker.open_reply_queue(sender.service, sender.instance, self, call_keys)

    def accept_own_lookups(self, on_lookup: Callable[[Delivery], None]) -> None:
        """Begin to receive the route lookups for this sidecar's service."""
        service = self._sender.service
        self.on_lookup = on_lookup
        self._sender.broker.bind_reply_queue((route_lookup_routing_key(service), sibling_lookup_routing_key(service)))

    def expect_replies(self, message_id: str, service: str) -> ExpectedReplies:
        """Collect the replies of `service` or the control plane. Raise `ProblemError` if too many are expected."""
        if self.reply_waiter_count >= MAX_REPLY_WAITERS:
            raise problem_error(Code.OVERLOADED, "too many calls are already waiting for a reply")
        replies: asyncio.Queue[Response | ErrorReply] = asyncio.Queue()
        queues = self._waiters_by_message_id.setdefault(message_id, _ReplyWaiters(service, set())).queues
        queues.add(replies)
        self.reply_waiter_count += 1

        def close() -> None:
            queues.remove(replies)
            self.reply_waiter_count -= 1
            if not queues:
                del self._waiters_by_message_id[message_id]

        return ExpectedReplies(replies.get, close)

    def remember_service(self, service: str) -> None:
        """Record that this sidecar calls `service`, and may therefore send it resets."""
        if service not in self._called_services:
            self._called_services[service] = None

    def list_calls(self) -> list[AwaitedCall]:
        return [*self._calls, *self.external_calls]

    @property
    def can_send_frames(self) -> bool:
        return self._sender.has_broker and not self.record_sender.is_blocked

    def send_frame(self, to: Target | CallAddress, frame: frames.Frame) -> None:
        routing_key = inbox_routing_key(to.service, to.inbox)
        return_id = format_return_id(to.service, to.inbox)
        needs_broker = isinstance(frame, frames.Reset)  # no probe follows a cancellation
        self.record_sender.send(RemoteAddress(CALLS_EXCHANGE, routing_key, return_id, needs_broker), encode(frame))

    def send_reset(self, call_id: str, address: CallAddress) -> None:
        """Make an instance drop or cancel a call."""
        self.send_frame(address, frames.Reset(id=call_id, address=address, from_caller=True, error=CALLER_GONE))

    # --- messages -----------------------------------------------------------------------------------------------------

    def on_reply(self, delivery: Delivery) -> None:
        self.last_message_at = self._sender.clock.monotonic()
        if self.calls_awaiting_broker:
            for call in self.calls_awaiting_broker:
                call.post(Signal.BROKER_WORKS)
            self.calls_awaiting_broker.clear()
        if delivery.content_type != CONTENT_TYPE:
            self._metrics.count("undecodable")
            return
        if not delivery.body and self.on_lookup is not None:  # only a route lookup has no records
            self.on_lookup(delivery)
            return
        try:
            records = decode(delivery.body)
        except DecodeError as error:
            logger.error("failed to decode a message from the reply queue: %s; dropping it", error)
            self._metrics.count("undecodable")
            return
        if not _is_from_caller(records[0]):  # a message never mixes the two directions
            self._on_records_from_instance(records, delivery)
        elif self._serve is not None:
            self._serve(records, delivery)

    def _on_records_from_instance(self, records: list[Record], delivery: Delivery) -> None:
        for record in records:
            match record:
                case Response() | ErrorReply():
                    self._on_response(record, delivery.user_id)
                case frames.Room() | frames.Pong():
                    if self._authenticate(record.service, delivery):
                        self._on_room_or_pong(record)
                case frames.Purged():
                    if self._authenticate(OPERATOR_NAME, delivery):
                        self._on_purged(record.queue)
                case frames.Permit():
                    # Unlike a reply, it names no secret ID, so it is checked whatever this process's broker user is.
                    if delivery.user_id in (record.service, self._sender.broker.user):
                        self.on_permit(record)
                case frames.CallFrame() if not record.from_caller:
                    if self._authenticate(record.address.service, delivery):
                        self._on_call_frame(record)
                case _:
                    self._metrics.count("undecodable")

    def _authenticate(self, service: str, delivery: Delivery) -> bool:
        is_forged = self._verifies_sender and delivery.user_id != service
        if is_forged:
            self._metrics.count("forged_reply")
        return not is_forged

    def _on_response(self, reply: Response | ErrorReply, user_id: str) -> None:
        call = self._calls.get(reply.id)
        waiters = self._waiters_by_message_id.get(reply.id)
        if reply.id in self.streams:  # such a call gets its response only through its stream
            self._metrics.count("late_reply")
        elif call is not None:
            if self._verifies_sender and user_id != call.service:
                self._report_forged_reply(call.service, user_id)
                return
            self._calls.pop(call.id)
            call.post(as_response(reply, call.app_request.method))
        elif waiters is not None:
            # The control plane may reply to a job or a route lookup on a service's behalf.
            if self._verifies_sender and user_id not in (waiters.called_service, OPERATOR_NAME):
                self._report_forged_reply(waiters.called_service, user_id)
                return
            for queue in waiters.queues:
                queue.put_nowait(reply)
        else:
            self._metrics.count("late_reply")

    def _report_forged_reply(self, service: str, user_id: str) -> None:
        logger.warning(
            "dropping a reply to a call to service %s: it was sent by unexpected broker user %r", service, user_id
        )
        self._metrics.count("forged_reply")

    def _on_room_or_pong(self, frame: frames.Room | frames.Pong) -> None:
        """Handle an offer of free capacity, or the response to a ping. Either shows that the instance is alive."""
        target = self._balancer.find(frame.service, frame.inbox)
        if target is not None:
            target.on_heard()
            if isinstance(frame, frames.Room):
                self.on_room(target, frame)
            else:
                target.on_pong(self.last_message_at, is_full=frame.is_full)

    def _on_purged(self, queue: str) -> None:
        for call in self._calls:
            if call.holder is None and call.destination.queue == queue:
                call.post(error_responses.PURGED)
        self.on_purged(queue)

    def _on_call_frame(self, frame: frames.CallFrame) -> None:
        """Pass a frame to its call's stream, or else to the call itself.

        A `Claim` asks to become the holder, so it is the only frame that a call accepts from any other instance. A
        `Head` (the start of a streamed response) or an `Ack` (a request for the streamed body) opens the stream.
        """
        service = frame.address.service
        stream = self.streams.get(frame.id)
        call = self._calls.get(frame.id)
        if (target := self._balancer.find(service, frame.address.inbox)) is not None:
            target.on_heard()
        if stream is not None and stream.address == frame.address:
            stream.on_frame(frame)
            if call is not None and isinstance(frame, frames.Running):
                call.post(frame)
            return
        if stream is None and call is not None and call.service == service:
            is_holder = call.is_held_at(frame.address)
            if is_holder and isinstance(frame, frames.Head | frames.Ack):
                self._open_stream(call, frame)
                return
            if is_holder or isinstance(frame, frames.Claim):
                call.post(frame)
                return
        # Nothing here awaits the frame, so reset the call at the instance, unless the frame itself ends the call.
        if not isinstance(frame, frames.Reset | frames.Return) and service in self._called_services:
            self.send_reset(frame.id, frame.address)

    # --- streams ------------------------------------------------------------------------------------------------------

    def _open_stream(self, call: PendingCall, frame: frames.Head | frames.Ack) -> None:
        body = call.app_request.stream
        if not call.app_request.accepts_stream or (isinstance(frame, frames.Ack) and body is None):
            return
        remote = CALLS_EXCHANGE, inbox_routing_key(call.service, frame.address.inbox)
        stream = self.endpoint.open(call.id, frame.address, remote)
        self.streams[call.id] = stream
        stream.is_open_ended = call.is_open_ended
        stream.call_timeout_ms = call.timeout_ms
        stream.on_head = partial(self._on_response_head, stream, call.route.topic, body)
        stream.on_close = partial(self._on_stream_closed, call.id, call.route.topic)
        if body is not None and not body.is_tunnel:
            stream.send_body(body)
        stream.on_frame(frame)

    def _on_response_head(
        self, stream: Stream, topic: str, request_body: BodyStream | None, frame: frames.Head
    ) -> None:
        """Give the call its response, whose body follows. A tunnel is the client's side of a WebSocket."""
        tunnel = request_body if request_body is not None and request_body.is_tunnel else None
        is_upgrade = frame.is_upgrade
        try:
            reply = decode(frame.body)[0]
        except DecodeError:
            reply = None
        if not isinstance(reply, Response | ErrorReply) or reply.id != stream.id or (is_upgrade and tunnel is None):
            stream.reset("the other sidecar sent an invalid response head")
            return
        memory = self.endpoint.memory
        if frame.is_whole and frame.length and not memory.is_low and frame.length <= memory.free_bytes:
            collected_body = stream.collect_body(frame.length)
            stream.on_close = partial(self._on_response_collected, stream, reply, collected_body, topic)
            return
        if (call := self._calls.pop(stream.id)) is None:
            stream.reset(CALLER_GONE)
            return
        body = BodyStream(frame.length, is_tunnel=is_upgrade)
        body.on_cancel = partial(stream.reset, CALLER_GONE)
        stream.receive_body(body)
        if isinstance(reply, ErrorReply) or (frame.length == 0 and not is_upgrade):
            call.post(as_response(reply, call.app_request.method))
            return
        reply = replace(reply, status=SWITCHING_PROTOCOLS if is_upgrade else reply.status, body=b"")
        call.post(as_response(reply, call.app_request.method)._replace(stream=body))
        if is_upgrade and tunnel is not None:
            stream.send_body(tunnel)

    def _on_response_collected(
        self, stream: Stream, reply: Response | ErrorReply, body: BodyStream, topic: str, reason: str
    ) -> None:
        """End a call whose client has received nothing yet. If the body is incomplete, the call can still be retried."""
        call = self._calls.get(stream.id)
        if call is not None and not (reason or body.error):
            self._calls.pop(call.id)
            call.post(as_response(reply, call.app_request.method)._replace(body=body.read()))
        elif call is not None and call.app_request.stream is None:
            del self.streams[call.id]
            call.post(frames.Reset(id=call.id, address=stream.address, from_caller=False))
            return
        self._on_stream_closed(stream.id, topic, reason)

    def _on_stream_closed(self, call_id: str, topic: str, reason: str) -> None:
        summary = self.streams.pop(call_id).summary
        self._sender.journal.record_stream(call_id, topic, summary)
        if self._sender.tracer is not None:
            self._sender.tracer.end_stream(call_id, summary)
        if (call := self._calls.pop(call_id)) is not None:
            detail = f"the stream broke before the response, so the outcome of the call is unknown: {reason}"
            call.post(Problem(Code.BAD_GATEWAY, detail, retryable=False))

    # --- broker failures ----------------------------------------------------------------------------------------------

    def on_unroutable(self, message_id: str) -> None:
        is_return_id = "#" in message_id
        if is_return_id:
            service, inbox, batch_number = message_id.split("#")
            self._on_instance_unroutable(service, int(inbox), int(batch_number))
            return
        # The message was a single call to a shared queue.
        if (external_call := self.external_calls.get(message_id)) is not None:
            external_call.post(Signal.UNROUTABLE)
        if (call := self._calls.get(message_id)) is not None and call.holder is None:
            call.post(Signal.UNROUTABLE)

    def _on_instance_unroutable(self, service: str, inbox: int, batch_number: int) -> None:
        """Notify the calls whose holder's queue is missing. Those in the returned batch have certainly not arrived."""
        if (target := self._balancer.find(service, inbox)) is not None:
            target.unreachable_until = self._sender.clock.monotonic() + UNREACHABLE_SECONDS
        for call in self._calls:
            if call.holder is not None and (call.holder.service, call.holder.inbox) == (service, inbox):
                is_returned = call.batch_number == batch_number
                call.post(Signal.RETURNED if is_returned else Signal.HOLDER_UNREACHABLE)

    def on_unconfirmed(self, message_id: str) -> None:
        if (call := self._calls.get(message_id)) is not None and call.holder is None:
            call.post(Signal.MAYBE_LOST)

    def on_sends_lost(self) -> None:
        for call in self._calls:
            call.post(Signal.MAYBE_LOST)

    def on_replies_lost(self) -> None:
        for call in self._calls:
            call.post(Signal.DISCONNECTED)

    def on_rejected(self, exchange: str, routing_key: str, reason: str) -> None:
        """Cache a denied destination, and fail the calls to it. An empty `routing_key` denies the whole exchange."""
        denied_key = self._to_shared_queue_key(routing_key)  # one permission covers a queue and its instances
        problem = self._sender.denials.add(exchange, denied_key, reason)
        for call in self.list_calls():
            if exchange == call.destination.exchange and denied_key in ("", call.destination.key):
                call.post(problem)

    def _to_shared_queue_key(self, routing_key: str) -> str:
        """Map the routing key of a holder to that of its version's shared queue. Return any other key unchanged."""
        for call in self._calls:
            if call.holder is not None and routing_key == fast_path_routing_key(call.route.topic, call.holder.inbox):
                return call_routing_key(call.route.topic)
        return routing_key


def _is_from_caller(record: Record) -> bool:
    match record:
        case Request():
            return True
        case Response() | ErrorReply() | DeadLetter():
            return False
        case _:
            return record.from_caller
