"""The life of a request-reply call at its instance, from its arrival until its response has been sent.

The caller's sidecar tracks each call, and *appoints* one instance at a time to run it. That instance is the call's
*holder*, and a `Hold` represents the appointment. A call arrives in one of three ways:

- Directly (the fast path, `on_records`): the caller has already appointed this instance.
- As a copy in the topic's queue (`_on_queued_call`): this instance sends a *claim* to the caller, and runs the call
  only after the caller's *grant*. A redelivered copy therefore cannot start the call twice. If the copy is a
  *placeholder* for a call with a large body, the caller sends that call directly instead of a grant.
- From that queue, but without a caller that tracks it: a mirrored call, or a call from an external AMQP client.

Each call takes a *place* in the line for the app (`CallLine`). `serve` then passes it to the app and returns a
decision: reply, drop the call, or *return* it to the caller for another appointment.
"""

import logging
from collections.abc import Iterator
from functools import partial
from http import HTTPStatus
from types import SimpleNamespace
from typing import cast

from msgspec.structs import replace

from meshq.core.delivery.decisions import (
    NOT_READY,
    CallDecision,
    CancelRequest,
    DropRequest,
    ReturnCall,
    SendToDeadLetters,
    is_expired,
    is_safe_to_retry,
)
from meshq.core.delivery.idempotency import should_deduplicate
from meshq.core.diagnostics.journal import Journal, get_sent_ms
from meshq.core.errors import Code, Problem
from meshq.core.http.messages import HttpResponse, filter_response_headers
from meshq.core.http.streams import BodyStream
from meshq.core.protocol import frames, topology
from meshq.core.protocol.frames import ReturnReason
from meshq.core.protocol.message import ErrorReply, Record, Request, Response, is_valid_message_id
from meshq.core.protocol.message_codec import UnsupportedWireVersionError, encode
from meshq.core.protocol.wire import DecodeError
from meshq.core.selectors import Selector
from meshq.core.traffic.message_size import MESSAGE_GROWTH_MARGIN_BYTES
from meshq.interfaces import Broker, Clock, Delivery, Metrics, Publication, Tracer
from meshq.messaging.calls.holder import ClaimFailedError, Hold, Holder, Origin
from meshq.runtime.tasks import BackgroundTasks, wait_until_done
from meshq_sidecar.inbound.admission.call_line import LOOKAHEAD_SECONDS
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.calls.call_queue import CallQueue
from meshq_sidecar.inbound.calls.hashed_body import HashedBody
from meshq_sidecar.inbound.calls.offers import RoomOffers
from meshq_sidecar.inbound.calls.overload import InboundOverload
from meshq_sidecar.inbound.delivery.call import InboundCall
from meshq_sidecar.inbound.delivery.handle import DeliveryHandle
from meshq_sidecar.inbound.delivery.identity import InstanceIdentity, SenderIdentity
from meshq_sidecar.inbound.delivery.message import Attempt, Message, Serve
from meshq_sidecar.inbound.delivery.parser import decode_delivery, get_only_record, parse_request
from meshq_sidecar.inbound.delivery.place import Place
from meshq_sidecar.inbound.delivery.queue_source import QueueSource
from meshq_sidecar.inbound.delivery.settlement import Settlement
from meshq_sidecar.inbound.intake.senders import SenderCheck
from meshq_sidecar.inbound.load_counters import InboundCounters
from meshq_sidecar.inbound.routing.policy import InboundPolicy
from meshq_sidecar.inbound.routing.releases import ReleaseRouter

logger = logging.getLogger(__name__)

_MAY_HAVE_STARTED = Problem(
    Code.BAD_GATEWAY,
    "the instance that had this call was lost before it responded, so its outcome is unknown; it is not retried, "
    "because the app might handle it twice",
    retryable=False,
)
_NO_REPLY_ADDRESS = Problem(Code.BAD_GATEWAY, "the call needs its caller's grant, but has no valid reply address")
_NO_DELIVERY = cast(Delivery, SimpleNamespace(redelivered=False))
"""Replaces the settled delivery of a call whose response is streamed, so that the real one can be freed."""
_NOT_MODIFIED = int(HTTPStatus.NOT_MODIFIED)
_NOT_REQUEUED = Problem(Code.UNAVAILABLE, "an instance could neither start the call nor requeue it")


class CallReceiver:
    """Serves the calls to `topics`, whether they are sent directly or taken from a queue."""

    def __init__(
        self,
        holder: Holder,
        topics: tuple[str, ...],
        serve: Serve,
        *,
        broker: Broker,
        clock: Clock,
        metrics: Metrics,
        tracer: Tracer | None,
        identity: InstanceIdentity,
        verifies_callers: bool,
        policy: InboundPolicy,
        releases: ReleaseRouter,
        admission: Admission,
        settlement: Settlement,
        counters: InboundCounters,
        journal: Journal,
        inbox: int,
        senders: SenderCheck,
    ) -> None:
        self._broker = broker
        self._tracer = tracer
        self._identity = identity
        self._verifies_callers = verifies_callers
        self._policy = policy
        self._releases = releases
        self._admission = admission
        self._settlement = settlement
        self._counters = counters
        self._journal = journal
        self._senders = senders
        self._clock = clock
        self._metrics = metrics
        self._line = admission.call_line
        self._memory = admission.call_memory
        self._served_by = str(identity)
        self.holder = holder
        self._offers = RoomOffers(self._line, holder, clock)
        broker.on_state_change(self._offers.on_broker_state)
        self._overload = InboundOverload(clock=clock, admission=admission)
        self._run_layers = serve
        self._messages: dict[InboundCall, Message] = {}
        """Long-running coroutines look a message up here instead of keeping it, so that `_stream` can free its body."""
        self._tasks = BackgroundTasks()
        sources = [QueueSource(topology.call_queue(topic), topic, holds_calls=True) for topic in topics]
        self._direct_sources = {
            (topology.CALLS_EXCHANGE, topology.fast_path_routing_key(source.topic, inbox)): source for source in sources
        }
        self._queues = {
            source.topic: CallQueue(
                broker,
                source.queue,
                self._line,
                partial(self._may_consume, source),
                partial(self._on_queued_call, source),
            )
            for source in sources
        }
        admission.on_change(self.reconcile)

    # --- the life of a call -------------------------------------------------------------------------------------------

    async def _serve_queued(self, call: InboundCall, queue: CallQueue, has_backlog: bool) -> None:
        try:
            hold = await self._claim(call)
            if hold is None:
                await self._settle_unclaimed(call, queue, has_backlog)
                return
            queue.acknowledge(call.handle.delivery, has_backlog)
            self._record_queued_outcome(call, await self._serve_held(call, hold))
        except ClaimFailedError:
            call.handle.delivery.requeue()
        finally:
            self._forget(call)

    async def _settle_unclaimed(self, call: InboundCall, queue: CallQueue, has_backlog: bool) -> None:
        """Serve a queued call that has no caller to ask, and drop any other copy that has got no grant."""
        message = self._messages[call]
        if message.request.mirrored:  # it may be lost, and must not hold up the real calls behind it
            queue.acknowledge(message.handle.delivery, has_backlog)
            await self._serve_without_caller(message)
            return
        if _is_external(message.request):  # nobody would resend it, so it is acknowledged afterwards
            await self._serve_without_caller(message)
            call.place.leave()
        queue.skip(message.handle.delivery, call.place, has_backlog)

    async def _serve_direct(self, call: InboundCall, hold: Hold, *, was_queued: bool) -> None:
        try:
            decision = await self._serve_held(call, hold)
            if was_queued:
                self._record_queued_outcome(call, decision)
            elif call.early_decision is not None or not isinstance(decision, HttpResponse):
                self._overload.record_outcome(call, self._messages[call], decision, was_queued=False)
        finally:
            self._forget(call)

    def _record_queued_outcome(self, call: InboundCall, decision: CallDecision) -> None:
        self._overload.record_outcome(call, self._messages[call], decision, was_queued=True)
        if isinstance(decision, ReturnCall):
            self._counters.record_requeue(self._messages[call].source.topic)

    def _forget(self, call: InboundCall) -> None:
        del self._messages[call]
        call.place.leave()

    async def _claim(self, call: InboundCall) -> Hold | None:
        """Return the appointment for a queued copy, or None if there is none or the call has no caller to ask."""
        message = self._messages[call]
        request = message.request
        delivery = message.handle.delivery
        if not request.call.needs_grant:
            return None
        if is_expired(message.get_remaining_ms(self._clock)):
            self._metrics.count("expired")
            return None
        if not message.reply_to:
            call.place.leave()
            await self._dead_letter(message, _NO_REPLY_ADDRESS)
            return None
        if not delivery.can_settle:
            return None
        user: str | None = message.sender.verified_name or delivery.user_id
        if delivery.user_id == self._identity.service and not message.sender.verified:
            # This service has moved the call from a stopped version's queue, so its caller's user is unknown.
            user = None
        origin = Origin(message.sender.verified_name, user, message.reply_to)
        is_denied = self._policy.check_caller(message.sender) is not None
        # A denied caller could occupy the place and the prefetch by ignoring the claim, so free both first. The
        # claim is still needed to send it the error.
        if is_denied:
            call.place.leave()
            delivery.ack()
        claim = self.holder.claim(origin, request, call.cancel, self._overload.get_timeout_ms())
        return await call.place.keep_during(claim)

    async def _serve_held(self, call: InboundCall, hold: Hold) -> CallDecision:
        """Pass the call to the app, and reply to its caller."""
        hold.is_open_ended = self._messages[call].request.is_open_ended
        hold.timeout_ms = self._messages[call].request.remaining_ms or 0
        upload = self._open_upload(self._messages[call].request, hold)
        try:
            if upload is not None:
                self._messages[call] = replace(self._messages[call], body_stream=upload)
            decision, served_by = self._count_decision(await self._run_layers(self._messages[call]))
            call.place.leave()
            needs_stream = isinstance(decision, HttpResponse) and self._needs_stream(call, decision)
            if needs_stream or hold.stream is not None:
                await self._stream(call, hold, decision, served_by)
            elif isinstance(decision, ReturnCall):
                self.holder.return_call(hold, decision.reason, decision.crash_count)
            elif isinstance(decision, (HttpResponse, Problem)):
                message = self._messages[call]
                self.holder.reply(hold, self._encode_reply(message.request, decision, served_by), message.handle)
            elif not isinstance(decision, CancelRequest):  # it has expired, which its caller may not know yet
                self.holder.return_call(hold, ReturnReason.LOST)
            return decision
        finally:
            self.holder.end(hold)
            if upload is not None:
                upload.cancel()

    async def _stream(self, call: InboundCall, hold: Hold, decision: CallDecision, served_by: str) -> None:
        """Send the response or the error over the call's stream, and wait until the stream has ended."""
        request = replace(self._messages[call].request, body=None)
        topic = self._messages[call].source.topic
        call.is_streaming = True
        # A stream can last for hours, so free the request's body. The stream itself counts the response's.
        call.handle = DeliveryHandle(_NO_DELIVERY)
        self._messages[call] = replace(self._messages[call], request=request, handle=call.handle)
        head: Response | ErrorReply
        if isinstance(decision, HttpResponse):
            head = self._build_response(request, decision._replace(body=b"", trailers=()), served_by)
            body = decision.stream or BodyStream.from_bytes(decision.body, decision.trailers, is_whole=True)
        else:
            problem = decision if isinstance(decision, Problem) else Problem(Code.UNAVAILABLE, "the call was cancelled")
            head = ErrorReply.from_problem(request.id, problem, self._served_by)
            body = BodyStream.from_bytes(body=b"")
        await self.holder.stream(hold, head, body)
        if call.response_stream is not None:
            await wait_until_done(call.response_stream)
        summary = self.holder.open_stream(hold).summary
        self._journal.record_stream(request.id, topic, summary)
        if self._tracer is not None:
            self._tracer.end_stream(call, summary)

    async def _serve_without_caller(self, message: Message) -> None:
        """Serve a mirrored call, or one from an external client. Only the `redelivered` flag guards against a repeat."""
        decision: CallDecision = _MAY_HAVE_STARTED
        served_by = ""
        if not message.handle.delivery.redelivered or is_safe_to_retry(message.request):
            decision, served_by = self._count_decision(await self._run_layers(message))
        if isinstance(decision, ReturnCall):
            if self._try_republish(message, decision):
                return
            decision = _NOT_REQUEUED
        if isinstance(decision, DropRequest):
            return
        if message.reply_to:
            record = self._encode_reply(message.request, decision, served_by)
            self.holder.record_sender.send_reply(message.reply_to, record, owner=message.handle)
        elif isinstance(decision, Problem):
            await self._dead_letter(message, decision)

    def _count_decision(self, attempt: Attempt) -> tuple[CallDecision, str]:
        """Count a returned or dropped call in the metrics. Return the attempt's `decision` and `served_by`."""
        decision = attempt.decision
        if not isinstance(decision, HttpResponse):
            assert isinstance(decision, Problem | ReturnCall | DropRequest)
            if isinstance(decision, ReturnCall):
                self._metrics.count(f"requeued:{decision.reason.value}")
            elif isinstance(decision, DropRequest):
                self._metrics.count("call_cancelled" if isinstance(decision, CancelRequest) else "expired")
        return decision, attempt.served_by

    # --- arrival ------------------------------------------------------------------------------------------------------

    def _may_consume(self, source: QueueSource) -> bool:
        return not self._memory.is_full and self._releases.has_share(source)

    def on_records(self, records: list[Record], delivery: Delivery) -> None:
        """Handle the calls or the frames that a caller has sent to this instance's reply queue."""
        if not isinstance(records[0], Request):
            self._on_frames(records, delivery)
            return
        source = self._direct_sources.get(delivery.published_to)
        if source is None:  # it was sent with the permission to reply, not to call
            self._metrics.count("forged_call")
            return
        try:
            self._on_direct_calls(source, [_parse_call(record, source) for record in records], delivery)
        except DecodeError as error:
            logger.error("dropping an invalid call from the fast path: %s", error)
            self._metrics.count("undecodable")

    def _on_frames(self, records: list[Record], delivery: Delivery) -> None:
        sender = self._senders.identify(delivery, caller=topology.parse_reply_service(delivery.reply_to))
        origin = Origin(sender.verified_name, delivery.user_id, sender.authorize_reply_to(delivery.reply_to))
        for frame in records:
            match frame:
                case frames.CallFrame() if frame.from_caller:
                    self.holder.on_frame(frame, origin)
                case frames.Ping():
                    self.holder.on_ping(origin.reply_to, is_full=self._is_sidecar_full())
                case frames.Waiting() if origin.reply_to and self._policy.check_caller(sender) is None:
                    self._offers.on_waiting(origin.reply_to, frame)

    def _is_sidecar_full(self) -> bool:
        """Return whether this sidecar can hold no more requests, although the app may.

        If most callers have given up, the app is overloaded, and calls that pass through would delay its recovery.
        """
        if not self._admission.is_at_default_max_open:
            return False
        abandoned_count = sum(call.is_interrupted for call in self._messages)
        return 2 * abandoned_count <= len(self._messages)

    def _on_direct_calls(
        self, source: QueueSource, requests: list[tuple[Request, Selector | None]], delivery: Delivery
    ) -> None:
        can_accept = self._line.is_open and self._memory.try_reserve(delivery)
        for request, selector in requests:
            call = InboundCall(Place(self._line), DeliveryHandle(delivery))
            message = self._build_message(source, request, selector, delivery, call)
            origin = Origin(message.sender.verified_name, delivery.user_id, message.reply_to)
            hold = self.holder.accept(origin, request, call.cancel)
            if hold is None:
                continue
            was_queued = self.holder.end_claim(origin, request.id)
            place = self._find_place(message, was_queued=was_queued) if can_accept else None
            if place is None:
                self.holder.return_call(hold, ReturnReason.NOT_READY)
                if was_queued:
                    self._counters.record_requeue(source.topic)
                if was_queued and self._line.is_open:  # it lacks memory, and its next placeholder would come at once
                    self._memory.pause_for(delivery)
                continue
            call.place = place
            self._line.add(place)
            self._messages[call] = message
            if not was_queued:
                self._counters.record_fast_path_call(source.topic)
            self._tasks.start(self._serve_direct(call, hold, was_queued=was_queued), "serve a call")

    def _find_place(self, message: Message, *, was_queued: bool) -> Place | None:
        """Return a place for a direct call: that of its placeholder, an offered one, or a new one if there is room."""
        if was_queued:
            placeholder = next(
                call
                for call, copy in reversed(self._messages.items())
                if (copy.request.id, copy.sender.verified_name) == (message.request.id, message.sender.verified_name)
            )
            return self._line.transfer(placeholder.place)
        return self._offers.take_place(message.reply_to) or (Place(self._line) if self._line.has_room else None)

    def _on_queued_call(self, source: QueueSource, delivery: Delivery, place: Place | None) -> None:
        call = InboundCall(place or Place(self._line), DeliveryHandle(delivery))
        try:
            record = get_only_record(decode_delivery(delivery, source))
            request, selector = _parse_call(record, source)
            message = self._build_message(source, request, selector, delivery, call)
        except Exception as error:  # noqa: BLE001 - it is logged with the dead letter
            call.place.leave()
            self._reject_undecodable(source, delivery, error)
            return
        if delivery.redelivered:
            self._metrics.count("redelivered")
        if place is None or not self._memory.reserve_or_pause(delivery):
            call.place.leave()
            self._requeue(message)
            return
        sent_ms = request.call.sent_ms or get_sent_ms(request)
        self._messages[call] = message
        has_backlog = sent_ms is not None and self._clock.mesh_ms() - sent_ms >= LOOKAHEAD_SECONDS * 1000
        if not has_backlog:
            self._overload.reset()
        self._tasks.start(self._serve_queued(call, self._queues[source.topic], has_backlog), "serve a call")

    def _build_message(
        self, source: QueueSource, request: Request, selector: Selector | None, delivery: Delivery, call: InboundCall
    ) -> Message:
        sender = self._senders.identify(delivery, request.caller, request.verified_caller)
        reply_to = "" if request.mirrored else sender.authorize_reply_to(delivery.reply_to)
        options = request.call
        accepts_stream = options.accepts_stream and options.needs_grant and reply_to != ""
        return Message(
            request=request,
            selector=selector,
            sender=sender,
            source=source,
            handle=call.handle,
            received_at=self._clock.monotonic(),
            reply_to=reply_to,
            accepts_stream=accepts_stream,
            call=call,
        )

    def _open_upload(self, request: Request, hold: Hold) -> BodyStream | None:
        """Return the call's streamed body, for which the caller is asked when its reader starts."""
        streamed = request.streamed_body
        if streamed is None:
            return None
        body_type = HashedBody if should_deduplicate(request) else BodyStream
        body = body_type(streamed.length, is_tunnel=streamed.is_tunnel, expects_continue=streamed.expects_continue)
        max_bytes = None if streamed.is_tunnel else self._policy.max_stream_bytes
        body.on_writable = lambda: self.holder.open_stream(hold).receive_body(body, max_bytes)
        return body

    # --- calls that this instance does not serve ----------------------------------------------------------------------

    def _requeue(self, message: Message) -> None:
        """Return an unclaimed call to its queue."""
        delivery = message.handle.delivery
        self._metrics.count("requeued:not-ready")
        # A requeue sets `redelivered`, which `_serve_without_caller` takes as a sign that the call may have started.
        needs_republish = not (message.request.call.needs_grant or delivery.redelivered)
        if needs_republish and self._try_republish(message, NOT_READY):
            delivery.ack()
        else:
            delivery.requeue()

    def _try_republish(self, message: Message, decision: ReturnCall) -> bool:
        """Put a call that has no caller at the end of its queue. Return False if the broker accepts no messages."""
        request = message.request
        delivery = message.handle.delivery
        remaining_ms = message.get_remaining_ms(self._clock)
        if is_expired(remaining_ms):
            return True
        copy = replace(
            request.republished_by(self._broker.user, message.sender.verified_name),
            remaining_ms=remaining_ms,
            crash_count=max(request.crash_count, decision.crash_count),
        )
        if decision.reason is ReturnReason.RETRY:
            copy = replace(copy, attempt=request.attempt + 1)
        elif decision.reason is ReturnReason.SELECTOR:
            copy = replace(copy, selector_misses=request.selector_misses + 1)
        destination = topology.call_destination(message.source.topic)
        self._counters.record_requeue(message.source.topic)
        return self._broker.send(
            Publication(
                exchange=destination.exchange,
                routing_key=destination.key,
                body=encode(copy),
                message_id=request.id,
                kind="call",
                reply_to=delivery.reply_to,
                expiration_ms=remaining_ms,
            )
        )

    async def _dead_letter(self, message: Message, problem: Problem) -> None:
        """Keep a call whose error cannot be reported to anyone."""
        decision = SendToDeadLetters(problem.code.value, problem.detail)
        await self._settlement.dead_letter(message, message.request, decision)

    def _reject_undecodable(self, source: QueueSource, delivery: Delivery, error: Exception) -> None:
        """Unlike a durable message, a call in a newer wire format cannot wait for an upgraded instance."""
        reply_to = delivery.reply_to
        call_id = delivery.message_id
        if self._verifies_callers:
            reply_to = SenderIdentity(delivery.user_id, verified=True).authorize_reply_to(reply_to)
        if not (isinstance(error, UnsupportedWireVersionError) and reply_to and is_valid_message_id(call_id)):
            self._settlement.dead_letter_undecodable(delivery, source, error)
            return
        self._metrics.count("unsupported_wire_version")
        detail = (
            f"an instance of {self._identity.service} runs an older version of meshq that cannot decode this "
            "call: upgrade its sidecar"
        )
        reply = ErrorReply.from_problem(call_id, Problem(Code.UNAVAILABLE, detail), self._served_by)
        self.holder.record_sender.send_reply(reply_to, encode(reply))
        delivery.ack()

    # --- replies ------------------------------------------------------------------------------------------------------

    def _needs_stream(self, call: InboundCall, response: HttpResponse) -> bool:
        if response.stream is not None:
            return True
        message = self._messages[call]
        if not message.accepts_stream:
            return False
        has_http1_trailers = bool(response.trailers) and not message.request.protocol
        fits_in_one_message = self._broker.accepts_size(len(response.body) + MESSAGE_GROWTH_MARGIN_BYTES)
        exceeds_credit = 0 < message.request.call.reply_credit < len(response.body)
        return exceeds_credit or has_http1_trailers or not fits_in_one_message

    def _encode_reply(self, request: Request, decision: HttpResponse | Problem, served_by: str) -> bytes:
        if isinstance(decision, HttpResponse):
            return encode(self._build_response(request, decision, served_by))
        return encode(ErrorReply.from_problem(request.id, decision, self._served_by))

    def _build_response(self, request: Request, response: HttpResponse, served_by: str) -> Response:
        keep_content_length = request.method == "HEAD" or response.status == _NOT_MODIFIED
        headers = filter_response_headers(response.headers, keep_content_length)
        return Response(
            id=request.id,
            status=response.status,
            headers=headers,
            body=response.body,
            served_by=served_by or self._served_by,
            attempt=request.attempt,
            trailers=response.trailers,
        )

    # --- the instance -------------------------------------------------------------------------------------------------

    def reconcile(self) -> None:
        self._overload.set_serving(not self._admission.stop_reason)
        for queue in self._queues.values():
            queue.reconcile()
        self._offers.reconcile()
        if self._admission.stop_reason:
            for call in self._messages:
                call.interrupt(NOT_READY)

    @property
    def consumer_count(self) -> int:
        return sum(queue.is_subscribed for queue in self._queues.values())

    def list_calls(self) -> Iterator[tuple[InboundCall, Message]]:
        return iter(self._messages.items())

    def count_pending_calls(self, topic: str) -> int:
        """Count the calls that await the app's response. The broker itself counts those from external clients."""
        calls = [
            call
            for call, message in self._messages.items()
            if message.source.topic == topic and not _is_external(message.request)
        ]
        return sum(call.response_stream is None and call.idle_since is None for call in calls)

    def count_delayed_acks(self, topic: str) -> int:
        """Count the queued copies that stay unacknowledged until the app has room for another call."""
        queue = self._queues.get(topic)
        return 0 if queue is None else queue.delayed_ack_count

    @property
    def is_idle(self) -> bool:
        return self._tasks.is_idle and self.holder.record_sender.is_idle

    async def wait_until_idle(self) -> None:
        await self._tasks.join()
        await self.holder.record_sender.wait_until_idle()

    async def close(self) -> None:
        for queue in self._queues.values():
            await queue.close()
        await self._offers.tasks.close()
        await self._tasks.close()


def _parse_call(record: Record, source: QueueSource) -> tuple[Request, Selector | None]:
    request, selector = parse_request(record, source)
    if request.is_durable:
        raise DecodeError("unexpected job among request-reply calls")
    return request, selector


def _is_external(request: Request) -> bool:
    return not (request.call.needs_grant or request.mirrored)
