"""The pipeline for request-reply calls.

The reply is sent before the call is acknowledged. `meshq.core.delivery.decisions` explains why, and how redelivered
calls are treated.

After a connection loss, the broker redelivers unacknowledged calls to any instance. A call whose delivery can no longer
be settled is therefore dropped, unless it is already in flight. A redelivery of a call that is in flight here, or was
completed here, is recognized by its id. Any other redelivery of a non-idempotent call needs a start permit from the
caller (see `permit_holder`).

A call that has a stream (see `streams`) is in flight until the stream has closed, and is never retried.

A call that arrives on the fast path (see `fast_path`) is handed back to its caller wherever another is republished.

No caller waits for the reply to a mirrored call. If it fails, it is counted and never retried.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable
from functools import partial

from meshq.aio.tasks import noop
from meshq.core.delivery.decisions import (
    CancelRequest,
    DropRequest,
    Republish,
    RepublishReason,
    SendToDeadLetters,
    StartAttempt,
    decide_after_call,
    decide_before_call,
)
from meshq.core.delivery.idempotency import completes_key, should_deduplicate
from meshq.core.delivery.poison_requests import PoisonRequestDetector
from meshq.core.errors import CODE_INFO, Code, Problem
from meshq.core.http import FailureKind, HttpResponse, RequestFailure, filter_response_headers, get_header
from meshq.core.protocol import topology
from meshq.core.protocol.message import ErrorReply, Message, PermitRecord, Request, Response, is_valid_message_id
from meshq.core.protocol.message_codec import (
    DecodeError,
    UnsupportedWireVersionError,
    encode_error_reply,
    encode_response,
)
from meshq.core.selectors import Selector
from meshq.core.streams import BodyStream
from meshq.core.traffic.limits import MESSAGE_GROWTH_MARGIN_BYTES
from meshq.core.traffic.memory_budget import MemoryBudget
from meshq.interfaces import BrokerState, ConsumerHandle, Delivery
from meshq.messaging.streams import BODY_TOO_LARGE_ERROR, StreamEndpoint
from meshq_sidecar.inbound.admission.limits import MAX_UNSTARTED_SECONDS
from meshq_sidecar.inbound.batch_delivery import share_delivery
from meshq_sidecar.inbound.caller_monitor import CallerMonitor
from meshq_sidecar.inbound.context import InboundContext
from meshq_sidecar.inbound.fast_path import FastPathGate
from meshq_sidecar.inbound.idempotency import KEY_REUSED_PROBLEM, ClaimToken, StoredResponse
from meshq_sidecar.inbound.identity import SenderIdentity
from meshq_sidecar.inbound.job import Job
from meshq_sidecar.inbound.message import Message as OrderedMessage
from meshq_sidecar.inbound.message_parser import decode_delivery, parse_request
from meshq_sidecar.inbound.permit_holder import PermitHolder
from meshq_sidecar.inbound.queue_source import QueueSource
from meshq_sidecar.inbound.recent_messages import RecentMessages
from meshq_sidecar.inbound.reply_batcher import ReplyBatcher
from meshq_sidecar.inbound.response_recorder import ResponseRecorder
from meshq_sidecar.inbound.settlement import republish_call
from meshq_sidecar.inbound.streams import UPLOAD_DIGEST_HEADER, InboundStreams, add_upload_digest, get_upload_digest
from meshq_sidecar.inbound.telemetry import AttemptRecord

logger = logging.getLogger(__name__)

POISON_SUSPECT_DELAY_SECONDS = 0.25
"""Delay between starting two requests that are suspected of crashing the app. Other calls run in between."""
REDELIVERY_DELAY_SECONDS = 30.0
"""Upper bound on the time that the broker takes to notice a silent consumer and to redeliver its calls."""

SettlementDecision = HttpResponse | Problem | Republish | DropRequest


class RequestReplyPipeline:
    """Consumes request-reply calls, delivers them to the app and publishes the replies.

    Args:
        context: Dependencies shared with durable delivery.
        topics: Topics whose call queues are consumed.
        max_stream_body: MESHQ_MAX_STREAM_BODY.
    """

    def __init__(self, context: InboundContext, topics: tuple[str, ...], max_stream_body: int) -> None:
        self._context = context
        self._broker = context.broker
        self._clock = context.clock
        self._metrics = context.metrics
        self._identity = context.identity
        self._served_by = str(context.identity)
        self._slots = context.admission.slots
        self._intake_budget = context.admission.memory
        self._idempotency_guard = context.idempotency_guard
        self._jobs_awaiting_idempotency_claim: dict[Job, asyncio.Task[None]] = {}
        self._running_jobs: set[Job] = set()
        self._may_be_idle = asyncio.Event()
        self._queue_sources = [QueueSource(topology.call_queue(topic), topic) for topic in topics]
        self._fast_path_sources = {
            (topology.CALLS_EXCHANGE, topology.fast_path_routing_key(source.topic, context.inbox)): source._replace(
                is_fast_path=True
            )
            for source in self._queue_sources
        }
        self._prefetch = 0
        self._is_app_ready = False
        self._subscriptions: list[ConsumerHandle] = []
        self._waiting_jobs: deque[Job] = deque()
        self._fast_path = FastPathGate(context, self._waiting_jobs, self._requeue_overdue_calls, self._on_stall_change)
        self._poison_detector = PoisonRequestDetector()
        self._poison_suspect_timer: asyncio.TimerHandle | None = None
        """While this timer runs, other calls take priority over suspected poison requests."""
        self._reply_batcher = ReplyBatcher(
            self._broker, self._clock, self._metrics, self._may_be_idle.set, context.publisher.denials.find
        )
        self._recently_replied_calls = RecentMessages(self._clock)
        self._deliveries_lost_before_start = RecentMessages(self._clock)
        """Maps each call to the number of its deliveries that a connection loss cut off before the call had started.

        The broker's delivery count includes these deliveries, although they were not attempts.
        """
        self._permit_holder = PermitHolder(
            context,
            self._running_jobs,
            self._waiting_jobs,
            self._fast_path.jobs,
            self._recently_replied_calls,
            self._reply_batcher,
            self._on_permit_granted,
            self._on_claim_dropped,
        )
        self.stream_endpoint = StreamEndpoint(
            self._broker,
            self._clock,
            self._metrics,
            context.publisher.denials.find,
            is_caller=False,
            budget=self._intake_budget.budget,
        )
        self.caller_monitor = CallerMonitor(
            context,
            self.stream_endpoint,
            self._running_jobs,
            self._on_checked,
            self._cancel,
            self._on_caller_unreachable,
        )
        self._streams = InboundStreams(self.stream_endpoint, self.caller_monitor, max_stream_body, self._cancel)
        self._recording_budget = MemoryBudget(self._intake_budget.max_bytes // 2)
        self._has_reserved_slot = False
        """Whether a slot is kept free for the call that is being checked, which durable messages would take."""
        self._disconnected_at = -math.inf
        """The latest monotonic time at which this instance's consumers were known to have no connection."""
        self._broker.on_state_change(self._on_broker_state)
        self._slots.add_source(self._dispatch_next, self._waiting_jobs)
        context.admission.on_change(self._reconcile)

    @property
    def consumer_count(self) -> int:
        return len(self._subscriptions)

    def count_unacked_streams(self, topic: str) -> int:
        return self._streams.count_unacked(topic)

    def count_fast_path_calls(self, topic: str) -> int:
        """Return how many fast-path calls to the topic the broker would count as in flight, if it knew them."""
        return sum(job.source.topic == topic and not self._streams.is_acked(job) for job in self._fast_path.jobs)

    # --- consumer lifecycle -------------------------------------------------------------------------------------------

    def _reconcile(self) -> None:
        """Follow admission. An exhausted memory budget never cancels the consumers.

        RabbitMQ marks calls in transit to a cancelled consumer as redelivered, and a redelivered call may be rejected.
        While the budget is exhausted, new calls are therefore republished, and their deliveries are left unacknowledged
        until they fill the prefetch.
        """
        admission, was_ready = self._context.admission, self._is_app_ready
        self._is_app_ready = not admission.stop_reason
        if admission.stop_reason:
            self._stop_consuming()
        elif not was_ready:
            self._delay_poison_suspects()
        self._set_prefetch(admission.call_prefetch)
        self._start_consumers()
        cutoff = self._clock.monotonic() - MAX_UNSTARTED_SECONDS
        if overdue_jobs := [job for job in self._waiting_jobs if job.received_at < cutoff]:
            self._requeue_overdue_calls(overdue_jobs)

    async def close(self) -> None:
        await self._fast_path.close()

    def _set_prefetch(self, prefetch: int) -> None:
        """Change the prefetch of each queue, and requeue fetched calls that exceed it. 0 stops consuming."""
        max_open = self._slots.max_open
        prefetch = min(prefetch, max_open)
        self._streams.set_max_acked(max_open - prefetch)
        if prefetch == self._prefetch:
            return
        self._prefetch = prefetch
        if not prefetch:
            self._stop_consuming()
        elif self._subscriptions:
            self._cancel_consumers()
            self._requeue_excess_calls(prefetch * len(self._queue_sources))

    def _on_broker_state(self, state: BrokerState) -> None:
        if self._subscriptions and not state.can_consume:
            self._disconnected_at = self._clock.monotonic()
        self._reply_batcher.on_broker_state(state)

    def _start_consumers(self) -> None:
        is_blocked = self._intake_budget.is_full or self._fast_path.is_stalled
        if self._is_app_ready and self._prefetch and not self._subscriptions and not is_blocked:
            self._fast_path.expect_backlog()
            self._subscriptions = [
                self._broker.subscribe(source.queue, self._prefetch, partial(self._on_delivery, source))
                for source in self._queue_sources
            ]

    def _on_stall_change(self) -> None:
        if self._fast_path.is_stalled:
            self._cancel_consumers()
            self._requeue_excess_calls(0)
        self._start_consumers()

    def _requeue_overdue_calls(self, jobs: list[Job]) -> None:
        for job in jobs:
            self._waiting_jobs.remove(job)
            self._requeue_or_reject(job)
        self._on_checked()  # a slot may have been reserved for one of them

    def _cancel_consumers(self) -> None:
        subscriptions, self._subscriptions = self._subscriptions, []
        for subscription in subscriptions:
            subscription.cancel()

    def _stop_consuming(self) -> None:
        self._cancel_consumers()
        unstarted_jobs = *self._waiting_jobs, *self._jobs_awaiting_idempotency_claim
        self._waiting_jobs.clear()
        while self._jobs_awaiting_idempotency_claim:
            self._jobs_awaiting_idempotency_claim.popitem()[1].cancel()
        for job in unstarted_jobs:
            self._requeue_or_reject(job)

    def _requeue_excess_calls(self, max_calls: int) -> None:
        """Requeue the newest waiting calls until this instance holds at most `max_calls` calls.

        Ordered calls (those with `on_settled`) are kept, because their durable queue has its own prefetch.
        """
        free_slots = max_calls - len(self._jobs_awaiting_idempotency_claim)
        free_slots -= len(self._running_jobs) - self._slots.open_streams
        waiting_jobs = list(self._waiting_jobs)
        self._waiting_jobs.clear()
        for job in waiting_jobs:
            if job.on_settled is not None or free_slots > 0:
                free_slots -= job.on_settled is None
                self._waiting_jobs.append(job)
            else:
                self._requeue_or_reject(job)

    # --- received -----------------------------------------------------------------------------------------------------

    def _on_delivery(self, source: QueueSource, delivery: Delivery) -> None:
        try:
            self._admit_messages(source, decode_delivery(delivery, source), delivery)
        except UnsupportedWireVersionError as version_error:
            self._reject_unsupported_version(source, delivery, version_error)
        except Exception as error:  # noqa: BLE001 - it is logged with the dead letter
            self._context.settlement.dead_letter_undecodable(delivery, source, error)

    def on_fast_path_calls(self, messages: list[Message], delivery: Delivery) -> None:
        """Handle calls from this instance's reply queue, unless they got there with the permission to reply."""
        source = self._fast_path_sources.get(delivery.published_to)
        if source is None:
            self._metrics.count("forged_call")
            return
        try:
            self._admit_messages(source, messages, delivery)
        except DecodeError as error:
            logger.error("dropping an invalid call from the fast path: %s", error)
            self._metrics.count("undecodable")

    def _admit_messages(self, source: QueueSource, messages: list[Message], delivery: Delivery) -> None:
        requests = [parse_request(message, source) for message in messages]
        is_memory_reserved = bool(self._subscriptions) and self._intake_budget.try_reserve(delivery)
        if self._subscriptions and not is_memory_reserved:
            delivery = self._intake_budget.defer_settlement(delivery)
        shared_delivery = share_delivery(delivery, len(requests))
        for request, selector in requests:
            sender = self._context.identify_sender(request, delivery)
            job = Job(source, shared_delivery, request, selector, sender, self._clock.monotonic())
            if not source.is_fast_path:
                self._fast_path.on_shared_call(job)
            if is_memory_reserved and (not source.is_fast_path or self._admits_fast_path_call(job)):
                self._admit(job)
            else:  # this instance is full, or the call was in transit when consuming stopped
                self._requeue_unstarted(job)

    def _admits_fast_path_call(self, job: Job) -> bool:
        return not self._streams.is_near_limit and self._fast_path.try_admit(job)

    def _reject_unsupported_version(
        self, source: QueueSource, delivery: Delivery, version_error: UnsupportedWireVersionError
    ) -> None:
        """Reply with an error to a call whose wire format version is newer than this sidecar supports.

        Unlike a durable message, the call cannot wait for an upgraded instance, because its caller needs a reply now.
        """
        reply_to, message_id = delivery.reply_to, delivery.message_id
        if self._context.verifies_callers:
            reply_to = SenderIdentity(delivery.user_id, True).authorize_reply_to(reply_to)
        if not reply_to or not is_valid_message_id(message_id):
            self._context.settlement.dead_letter_undecodable(delivery, source, version_error)
            return
        self._metrics.count("unsupported_wire_version")
        detail = (
            f"an instance of {self._identity.service} runs an older version of meshq that cannot decode this call: "
            "upgrade its sidecar"
        )
        error_reply = ErrorReply(message_id, Code.UNAVAILABLE, detail, True, self._served_by)
        self._reply_batcher.add(message_id, encode_error_reply(error_reply), reply_to, delivery)

    async def serve_ordered(self, on_settled: Callable[[], None], message: OrderedMessage) -> None:
        """Serve a call with an ordering key, which arrives in a durable queue."""
        message.lease.activate()
        job, settled = _to_job(message), asyncio.Event()

        def finish() -> None:
            on_settled()  # at once, so that a stopping consumer does not receive the call's republished copy
            settled.set()

        job.on_settled = finish
        self._admit(job)
        await settled.wait()

    def requeue_ordered(self, message: OrderedMessage) -> None:
        """Move an unstarted call to the end of its queue. Its caller still waits, so no later message depends on it."""
        self._requeue_unstarted(_to_job(message))

    def _admit(self, job: Job) -> None:
        """Check a call's sender and size, and queue it for the app if it passes."""
        self._count_lost_deliveries(job)
        if not job.delivery.can_settle:
            self._abandon(job)
            return
        if job.delivery.redelivered:
            self._metrics.count("redelivered")
            if self._merge_redelivery_into_original(job):
                return
        self.caller_monitor.on_received(job)
        rejection = self._context.policy.check(job.request, job.sender, job.source)
        if rejection is None and job.request.streamed_body is not None:
            rejection = self._streams.check_request(job)
        if rejection is None:
            self._enqueue(job)
        else:  # if an earlier delivery may have started the call, report that to the caller instead of the rejection
            decision = decide_before_call(
                job.request,
                job.lost_delivery_count > 0,
                None,
                self._identity.version,
                self._context.get_remaining_ms(job.request, job.received_at),
            )
            self._reject(job, decision if isinstance(decision, Problem) else rejection)

    def _requeue_unstarted(self, job: Job) -> None:
        """Return a received call to its queue without starting it."""
        self._count_lost_deliveries(job)
        if not (job.delivery.redelivered and self._merge_redelivery_into_original(job)):
            self._requeue_or_reject(job)

    def _count_lost_deliveries(self, job: Job) -> None:
        """Count the call's earlier deliveries to consumers that then disconnected, and may have started the call.

        One such delivery is weak evidence, because RabbitMQ also counts calls in transit to a cancelled consumer. If
        there are several, each counts as an attempt and as a crash that the call may have caused. The counts are stored
        in the request, because republishing resets the broker's count. If this instance has just lost its connection,
        one of the deliveries was probably in transit to it, and is not counted as a crash.

        A call that needs a start permit loses its initial permit instead, and its caller decides whether it may start.
        """
        delivery = job.delivery
        if not delivery.redelivered:
            return
        delivery_count, unstarted_count = (
            delivery.delivery_count or 0,
            self._deliveries_lost_before_start.get(job.attempt_key),
        )
        lost_count = job.lost_delivery_count = (
            max(delivery_count, 1)
            if unstarted_count is None or delivery_count < unstarted_count
            else delivery_count - unstarted_count
        )
        request = job.request
        if request.permit is not None:
            job.request = request._replace(permit=b"")
        elif lost_count > 1:
            crash_count = lost_count - (self._clock.monotonic() - self._disconnected_at < REDELIVERY_DELAY_SECONDS)
            job.request = request._replace(
                attempt=request.attempt + lost_count, crash_count=request.crash_count + crash_count
            )

    def _merge_redelivery_into_original(self, job: Job) -> bool:
        """Return whether a redelivered call is already in flight or completed here. If so, drop the duplicate job."""
        for running_job in self._running_jobs:
            if running_job.attempt_key == job.attempt_key:
                if running_job.delivery.can_settle:  # the sender published the call twice; one reply serves both
                    job.delivery.ack()
                else:
                    running_job.delivery = job.delivery
                self._on_job_done(job)
                return True
        if self._recently_replied_calls.get(job.attempt_key) is not None:
            job.delivery.ack()
            self._on_job_done(job)
            return True
        return False

    # --- waiting for capacity -----------------------------------------------------------------------------------------

    def _enqueue(self, job: Job) -> None:
        if (
            self.caller_monitor.may_start(job)  # first, so that a check overlaps with the wait for capacity
            and self._slots.has_capacity
            and not self._waiting_jobs
            and not self._is_poison_suspect(job)
        ):
            self._dispatch(job)
        else:
            self._waiting_jobs.append(job)
            self._slots.dispatch()
            self._fast_path.on_waiting()

    def _is_poison_suspect(self, job: Job) -> bool:
        return (
            self._poison_detector.has_recent_crash(self._clock.monotonic())
            and self._poison_detector.get_crash_count(job.request) > 0
        )

    def _pop_next_job(self) -> Job | None:
        if not self.caller_monitor.may_start(self._waiting_jobs[0], self._waiting_jobs):
            if not self._has_reserved_slot:  # later calls wait too, or they would overtake this one again and again
                self._has_reserved_slot = True
                self._slots.acquire()
            return None
        job = self._select_next_job()
        if job is not None:
            self._waiting_jobs.remove(job)
        return job

    def _on_checked(self) -> None:
        limiter = self._slots
        if self._has_reserved_slot:
            self._has_reserved_slot = False
            limiter.release()
            if self._waiting_jobs and limiter.has_capacity:
                self._dispatch_next()
        limiter.dispatch()

    def _select_next_job(self) -> Job | None:
        """Select the next queued call, isolating suspected poison requests.

        A suspect runs last and only when the app is idle, so that a crash harms no other call and identifies its cause.
        If the app stays busy, the suspect runs after `POISON_SUSPECT_DELAY_SECONDS`, but not alongside a call with fewer
        crashes that is on its last attempt.
        """
        if not self._poison_detector.has_recent_crash(self._clock.monotonic()):
            return self._waiting_jobs[0]
        crash_counts = [self._poison_detector.get_crash_count(job.request) for job in self._waiting_jobs]
        if not any(crash_counts):
            return self._waiting_jobs[0]
        min_crash_count = min(filter(None, crash_counts))
        if self._poison_suspect_timer is None and any(
            0 < job.request.crash_count < min_crash_count for job in self._running_jobs
        ):
            self._delay_poison_suspects()
        if self._poison_suspect_timer is not None:
            if 0 in crash_counts:
                return self._waiting_jobs[crash_counts.index(0)]
            if self._slots.in_flight or self._poison_detector.is_app_suspect:
                return None
        self._delay_poison_suspects()
        return self._waiting_jobs[crash_counts.index(min_crash_count)]

    def _delay_poison_suspects(self) -> None:
        if self._poison_suspect_timer is not None:
            self._poison_suspect_timer.cancel()
        self._poison_suspect_timer = asyncio.get_running_loop().call_later(
            POISON_SUSPECT_DELAY_SECONDS, self._on_poison_suspect_delay_elapsed
        )

    def _on_poison_suspect_delay_elapsed(self) -> None:
        self._poison_suspect_timer = None
        self._slots.dispatch()

    def _dispatch_next(self) -> bool:
        job = self._pop_next_job()
        if job is not None:
            self._dispatch(job)
        self._may_be_idle.set()
        return job is not None

    def _dispatch(self, job: Job) -> None:
        if not job.delivery.can_settle:
            self._abandon(job)
            return
        decision = self._decide_whether_to_start(job, job.selector)
        if not isinstance(decision, StartAttempt):
            self._record_attempt(job, None, decision)
            self._settle(job, decision)
        elif job.idempotency_claim is None and should_deduplicate(job.request):
            self._jobs_awaiting_idempotency_claim[job] = self._context.tasks.start(
                self._claim_key(job), "claim an idempotency key"
            )
        else:
            self._send_to_app(job)

    def _record_attempt(
        self, job: Job, outcome: HttpResponse | RequestFailure | None, decision: SettlementDecision
    ) -> None:
        now = self._clock.monotonic()
        started_at = now if outcome is None else job.started_at
        record = AttemptRecord(
            job, job.request, job.source, job.sender, job.received_at, started_at, now - started_at, outcome, decision,
            "", job.request_body,
        )  # fmt: skip
        self._context.telemetry.emit(record)

    def _decide_whether_to_start(
        self, job: Job, selector: Selector | None
    ) -> StartAttempt | DropRequest | Problem | Republish:
        if job.is_cancelled:
            return CancelRequest()
        may_have_started = job.lost_delivery_count > 0 and job.request.permit is None
        return decide_before_call(
            job.request,
            may_have_started,
            selector,
            self._identity.version,
            self._context.get_remaining_ms(job.request, job.received_at),
        )

    # --- cancelled ----------------------------------------------------------------------------------------------------

    def _cancel(self, job: Job) -> None:
        """Stop a call that nobody waits for. One with an idempotency key finishes, so that a retry gets its response."""
        job.is_cancelled = True
        if job in self._waiting_jobs:
            self._waiting_jobs.remove(job)
            self._dispatch(job)
            self._may_be_idle.set()
        elif not job.has_idempotency_key:
            job.cancel_request()

    def _on_caller_unreachable(self, job: Job) -> None:
        if job in self._waiting_jobs:
            self._waiting_jobs.remove(job)
            self._metrics.count("call_cancelled")
            self._record_attempt(job, None, CancelRequest())
            self._on_claim_dropped(job)

    # --- waiting for a start permit -----------------------------------------------------------------------------------

    def on_caller_records(self, records: list[PermitRecord], delivery: Delivery) -> None:
        """Handle the permit records that a caller has sent to this instance."""
        caller = topology.parse_reply_service(delivery.reply_to)
        sender = self._context.identify_sender(Request("", "", b"", [], None, caller), delivery)
        if reply_to := sender.authorize_reply_to(delivery.reply_to):
            is_fast_path = topology.FAST_PATH_ID_SEPARATOR in delivery.message_id
            self._permit_holder.on_records(records, sender, reply_to, is_fast_path)

    def _on_permit_granted(self, job: Job) -> None:
        self.caller_monitor.confirm(job)
        if self._subscriptions:
            self._enqueue(job)
        else:
            self._requeue_or_reject(job)
        self._may_be_idle.set()

    def _on_claim_dropped(self, job: Job) -> None:
        job.delivery.ack()
        self._on_job_done(job)
        self._may_be_idle.set()

    # --- in flight ----------------------------------------------------------------------------------------------------

    def _send_to_app(self, job: Job) -> None:
        now = self._clock.monotonic()
        if self._poison_detector.has_recent_crash(now) and (
            reason := self._poison_detector.get_block_reason(job.request, now)
        ):
            problem = Problem(Code.BAD_GATEWAY, reason, retryable=False)
            self._record_attempt(job, None, problem)
            self._reject(job, problem)
        elif job.request.permit is None or self._permit_holder.may_start(job):
            if job.request.streamed_body is not None:
                job.request_body = self._streams.create_request_body(job, is_hashed=job.idempotency_claim is not None)
            self.caller_monitor.on_started()
            self._fast_path.on_started(now)
            self._running_jobs.add(job)
            self._slots.acquire()
            request, job.started_at = job.request, now
            if self._context.tracer is not None:
                request = self._context.tracer.start_attempt(job, request, job.source.topic, job.received_at)
            job.cancel_request = self._context.app_client.send(
                request, job.source, job.sender, partial(self._on_outcome, job), job.request_body, job.accepts_stream
            )
        elif job.source.is_fast_path:  # this instance has released the call, so the caller has sent another copy
            self._on_job_done(job)
        elif job.reply_to:
            self._permit_holder.claim(job)
        else:
            self._reject(
                job, Problem(Code.BAD_GATEWAY, "the call needs a start permit, but has no valid reply address")
            )

    def _on_outcome(self, job: Job, outcome: HttpResponse | RequestFailure) -> None:
        job.cancel_request = noop
        try:
            self._intake_budget.reserve_response(job.delivery, outcome)
            self._complete_attempt(job, outcome, self._decide_settlement(job, outcome))
        finally:  # only now, so that follow-up requests queue behind those already waiting
            self._slots.release()
            if isinstance(outcome, HttpResponse) and outcome.stream is not None:
                self._add_open_streams(job.source.topic, 1, outcome.stream)
                outcome.stream.add_done_callback(partial(self._add_open_streams, job.source.topic, -1))
            else:
                self._slots.dispatch()

    def _add_open_streams(self, topic: str, count: int, _: BodyStream) -> None:
        self._context.counters.add_open_streams(topic, count, self._clock.monotonic())
        self._slots.add_open_streams(count)

    def _decide_settlement(self, job: Job, outcome: HttpResponse | RequestFailure) -> SettlementDecision:
        if isinstance(outcome, RequestFailure):
            if job.is_cancelled:
                return CancelRequest()
            if job.request_body is not None and job.request_body.error:  # the app is not to blame
                return self._explain_broken_upload(job.request_body)
        self._update_poison_detector(job.request, outcome)
        # The body that the app has started to read cannot be sent again.
        return decide_after_call(job.request, outcome, self._context.policy.retry_policy.attempts, job.stream is None)

    def _update_poison_detector(self, request: Request, outcome: HttpResponse | RequestFailure) -> None:
        if isinstance(outcome, HttpResponse):
            self._poison_detector.record_response(request)
        elif outcome.kind is FailureKind.CONNECTION_BROKEN:
            self._delay_poison_suspects()
            block_seconds = self._poison_detector.record_crash(
                request, self._context.app_client.last_crash.in_flight_count, self._clock.monotonic()
            )
            if block_seconds is not None:
                logger.warning(
                    "poison request detected: the app resets the connection on every %s %s; blocking it for %g s",
                    request.method, request.target.partition(b"?")[0].decode("latin-1"), block_seconds,
                )  # fmt: skip

    def _complete_attempt(self, job: Job, outcome: HttpResponse | RequestFailure, decision: SettlementDecision) -> None:
        if (
            isinstance(outcome, HttpResponse)
            and outcome.stream
            and completes_key(outcome.status, durable=False)
            and job.has_idempotency_key
        ):
            token, job.idempotency_claim, job.app_body = job.idempotency_claim, None, outcome.stream
            recorder = ResponseRecorder(
                outcome,
                0 if token is None else self._context.policy.max_body_bytes,
                self._recording_budget,
                job.source.get_timeout(job.request, self._context.admission.timeouts),
                noop if token is None else partial(self._store_recording, job, token),
            )
            decision = outcome._replace(stream=recorder.forwarded_body)
        elif job.request_body is not None:
            outcome = add_upload_digest(outcome, job.request_body)
        self._record_attempt(job, outcome, decision)
        if job.idempotency_claim is None or outcome.status is None:
            self._release_idempotency_claim(job)
            self._finish_running_job(job, decision)
        else:  # store the response before sending it, so that a later retry of the call finds it
            stored = self._idempotency_guard.complete(job.idempotency_claim, outcome, job.delivery)
            stored.add_done_callback(partial(self._on_response_stored, job, decision))
            job.idempotency_claim = None

    def _on_response_stored(self, job: Job, decision: SettlementDecision, _: object) -> None:
        self._finish_running_job(job, decision)

    def _release_idempotency_claim(self, job: Job) -> None:
        if job.idempotency_claim is not None:
            self._idempotency_guard.release(job.idempotency_claim)
            job.idempotency_claim = None

    def _store_recording(self, job: Job, token: ClaimToken, outcome: HttpResponse | RequestFailure) -> None:
        self._idempotency_guard.complete(token, add_upload_digest(outcome, job.request_body), job.delivery)

    async def _claim_key(self, job: Job) -> None:
        claim = await self._idempotency_guard.claim(job.request, job.source.topic, job.sender.idempotency_scope)
        del self._jobs_awaiting_idempotency_claim[job]
        if isinstance(claim, Problem):
            self._reject(job, claim)
        elif not isinstance(claim, StoredResponse):
            job.idempotency_claim = claim.token
            if claim.retry_state:
                job.request = job.request._replace(retry_state=claim.retry_state)
            self._enqueue(job)
        elif job.request.streamed_body is not None and get_header(claim.response.headers, UPLOAD_DIGEST_HEADER):
            self._read_duplicate_upload(job, claim)
        else:
            self._context.telemetry.emit(
                AttemptRecord(
                    job, job.request, job.source, job.sender, job.received_at, None, 0.0, None, None, claim.served_by
                )
            )
            self._intake_budget.reserve_response(job.delivery, claim.response)
            self._respond(job, claim.response, claim.served_by)

    def _read_duplicate_upload(self, job: Job, result: StoredResponse) -> None:
        """Read a duplicate's streamed body first, because only its length was known when the key was looked up."""
        self._running_jobs.add(job)
        job.started_at = self._clock.monotonic()
        self._intake_budget.reserve_response(job.delivery, result.response)
        self.caller_monitor.on_started()
        body = job.request_body = self._streams.create_request_body(job, is_hashed=True)
        body.add_done_callback(lambda _: self._on_duplicate_uploaded(job, body, result))
        body.start(body.read)

    def _on_duplicate_uploaded(self, job: Job, body: BodyStream, stored: StoredResponse) -> None:
        if body.error:
            self._finish_running_job(job, self._explain_broken_upload(body))
        elif get_upload_digest(body) != get_header(stored.response.headers, UPLOAD_DIGEST_HEADER):
            self._finish_running_job(job, KEY_REUSED_PROBLEM)
        else:
            self._respond_over_stream(job, stored.response, stored.served_by)

    def _explain_broken_upload(self, body: BodyStream) -> Problem:
        is_too_large = body.error == BODY_TOO_LARGE_ERROR
        return self._streams.body_too_large if is_too_large else Problem(Code.BAD_REQUEST, body.error)

    def _finish_running_job(self, job: Job, decision: SettlementDecision) -> None:
        if job.stream is None and (not isinstance(decision, HttpResponse) or self._fits_one_message(job, decision)):
            self._running_jobs.discard(job)
            self._settle(job, decision)
            self._may_be_idle.set()
        elif isinstance(decision, HttpResponse):
            self._respond_over_stream(job, decision, self._served_by)
        else:
            assert not isinstance(decision, Republish)
            if isinstance(decision, DropRequest):
                self._metrics.count("call_cancelled")
                decision = Problem(Code.UNAVAILABLE, "the call was cancelled")
            reply = self._build_error_reply(job, decision)
            self._streams.respond(job, reply, BodyStream.from_bytes(b""), partial(self._on_stream_closed, job))

    def _respond_over_stream(self, job: Job, response: HttpResponse, served_by: str) -> None:
        body = response.stream or BodyStream.from_bytes(response.body)
        head = self._build_response(job, response._replace(body=b""), served_by)
        self._streams.respond(job, head, body, partial(self._on_stream_closed, job))

    def _fits_one_message(self, job: Job, response: HttpResponse) -> bool:
        size = len(response.body) + MESSAGE_GROWTH_MARGIN_BYTES
        return response.stream is None and (not job.accepts_stream or self._broker.accepts_size(size))

    def _on_stream_closed(self, job: Job) -> None:
        if job.app_body is not None:  # a response that is being recorded outlasts its stream
            app_body, job.app_body = job.app_body, None
            app_body.add_done_callback(lambda _: self._on_stream_closed(job))
            return
        assert job.stream is not None
        self._context.journal.record_stream(job.request.id, job.source.topic, job.stream.summary)
        if self._context.tracer is not None:
            self._context.tracer.end_stream(job, job.stream.summary)
        self._running_jobs.discard(job)
        self._recently_replied_calls.put(job.attempt_key)
        self._streams.finish(job)
        self._on_job_done(job)
        self._may_be_idle.set()

    # --- settled ------------------------------------------------------------------------------------------------------

    def _settle(self, job: Job, decision: SettlementDecision) -> None:
        match decision:
            case HttpResponse():
                self._respond(job, decision)
            case Problem():
                self._reject(job, decision)
            case Republish():
                self._republish(job, decision)
            case DropRequest():
                self._metrics.count("call_cancelled" if job.is_cancelled else "expired")
                self._ack_without_reply(job)

    def _respond(self, job: Job, response: HttpResponse, served_by: str = "") -> None:
        self._reply(job, encode_response(self._build_response(job, response, served_by or self._served_by)))

    def _build_response(self, job: Job, response: HttpResponse, served_by: str) -> Response:
        request = job.request
        keep_content_length = request.method == "HEAD" or response.status == 304
        headers = filter_response_headers(response.headers, keep_content_length)
        return Response(request.id, response.status, headers, response.body, served_by, request.attempt)

    def _build_error_reply(self, job: Job, problem: Problem) -> ErrorReply:
        retryable = CODE_INFO[problem.code].retryable if problem.retryable is None else problem.retryable
        return ErrorReply(job.request.id, problem.code, problem.detail, retryable, self._served_by)

    def _reject(self, job: Job, problem: Problem) -> None:
        """Reply with a mesh error, or dead-letter the call if it has no reply address."""
        request = job.request
        if request.mirrored:
            self._metrics.count(f"mirror_failed:{problem.code.value}")
            self._ack_without_reply(job)
        elif job.reply_to:
            self._reply(job, encode_error_reply(self._build_error_reply(job, problem)))
        else:  # the error cannot be reported to a caller, so keep the call as a dead letter
            if request.permit is not None:
                self._recently_replied_calls.put(job.attempt_key)
            decision = SendToDeadLetters(problem.code.value, problem.detail)
            self._context.settlement.reject(job.delivery, job.source, decision, request, job.sender.verified_name)
            self._on_job_done(job)

    def _reply(self, job: Job, body: bytes) -> None:
        if not job.reply_to or job.request.mirrored:  # no caller is waiting for the reply
            self._ack_without_reply(job)
            return
        self._recently_replied_calls.put(job.attempt_key)
        self._reply_batcher.add(job.request.id, body, job.reply_to, job.delivery)
        self._on_job_done(job)

    def _ack_without_reply(self, job: Job) -> None:
        self._recently_replied_calls.put(job.attempt_key)
        job.delivery.ack()
        self._on_job_done(job)

    def _requeue_or_reject(self, job: Job) -> None:
        """Republish an unstarted call, or reject it if an earlier consumer may have started it.

        A republished copy has no `redelivered` flag, so the next consumer could not detect the earlier attempt.
        """
        decision = self._decide_whether_to_start(job, None)
        if isinstance(decision, Problem) and job.delivery.can_settle:
            self._reject(job, decision)
        else:
            self._republish(job, Republish(job.request, RepublishReason.NOT_READY))

    def _republish(self, job: Job, decision: Republish) -> None:
        if job.source.is_fast_path:
            self._fast_path.jobs.discard(job)
            is_retry = decision.reason is RepublishReason.RETRY
            self._permit_holder.hand_back(job, decision.request.crash_count if is_retry else 0)
            self._on_job_done(job)
            return
        self._metrics.count(f"requeued:{decision.reason.value}")
        if not job.delivery.can_settle:
            self._abandon(job)
            return
        self._permit_holder.release(job)
        request = decision.request._replace(
            remaining_ms=self._context.get_remaining_ms(job.request, job.received_at),
            verified_caller=job.sender.verified_name,
        )
        if republish_call(self._broker, job.source.topic, job.delivery, request):
            self._context.counters.record_requeue(job.source.topic)
            self._on_job_done(job)
        else:
            detail = "an instance had no capacity for the call and could not requeue it; the call was not started"
            self._reject(job, Problem(Code.UNAVAILABLE, detail))

    def _abandon(self, job: Job) -> None:
        self._permit_holder.release(job)
        delivery_count = job.delivery.delivery_count
        if delivery_count is not None:
            self._deliveries_lost_before_start.put(job.attempt_key, delivery_count + 1 - job.lost_delivery_count)
        self._on_job_done(job)

    def _on_job_done(self, job: Job) -> None:
        """Release a job's resources after its delivery was settled or replaced by a redelivery."""
        self._release_idempotency_claim(job)
        if job in self._fast_path.jobs:
            self._fast_path.jobs.remove(job)
            self._context.counters.record_fast_path_call(job.source.topic)
        if job.accepts_stream:
            self.caller_monitor.forget(job)
            if job.request_body is not None:
                job.request_body.cancel()
        on_settled, job.on_settled = job.on_settled, None
        if on_settled is not None:
            on_settled()

    def list_running(self) -> list[Job]:
        return list(self._running_jobs)

    def list_waiting(self) -> list[Job]:
        return [*self._waiting_jobs, *self._jobs_awaiting_idempotency_claim, *self._permit_holder.claiming_jobs]

    async def wait_until_idle(self) -> None:
        while not self.is_idle:
            self._may_be_idle.clear()
            await self._may_be_idle.wait()

    @property
    def is_idle(self) -> bool:
        return (
            not (self._running_jobs or self._waiting_jobs or self._jobs_awaiting_idempotency_claim)
            and self._reply_batcher.is_idle
            and self._permit_holder.is_idle
        )


def _to_job(message: OrderedMessage) -> Job:
    return Job(
        message.source, message.lease.delivery, message.request, message.selector, message.sender, message.received_at
    )
