"""The pipeline for durable messages: durable calls, events, and the results of this service's own calls.

An unstarted message can be requeued at any time without counting as an attempt. An ordered message is retried in
place, and later messages with the same ordering key wait behind it. See docs/internals/code-tour.md, "Settlement".
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from itertools import chain

from meshq.core.delivery import results
from meshq.core.delivery.completion import is_completed
from meshq.core.delivery.decisions import (
    CancelRequest,
    Completion,
    Requeue,
    RetryAfterDelay,
    SendToDeadLetters,
    StartAttempt,
    decide_after_durable,
    decide_before_durable,
    get_retry_state,
)
from meshq.core.delivery.key_queues import KeyQueues
from meshq.core.delivery.timeouts import DEFAULT_APP_TIMEOUT_SECONDS
from meshq.core.errors import Code, Problem
from meshq.core.http import FailureKind, HttpResponse, RequestFailure
from meshq.core.interop import celery
from meshq.core.interop.amqp_mapping import (
    MissingFieldError,
)
from meshq.core.jobs import CANCELLED_BY_CALLER, JobState
from meshq.core.protocol import dead_letters, topology
from meshq.core.protocol.declarations import DELIVERY_LIMIT
from meshq.core.protocol.message import ErrorReply, Request, Response
from meshq.core.protocol.topology import parse_subscription_name
from meshq.core.selectors import Selector
from meshq.core.traffic.adaptive_concurrency import AdaptiveConcurrencyLimit
from meshq.core.traffic.limits import response_too_large, shrink_to_fit
from meshq.core.traffic.sinks import describe_destination, to_native_dead_letter
from meshq.interfaces import Delivery, Publication, Store
from meshq.tasks import BackgroundTasks, TimerGroup, noop
from meshq_sidecar.inbound.app_client import CRASH_WINDOW_SECONDS, AppCrash
from meshq_sidecar.inbound.batch_delivery import is_unbatched
from meshq_sidecar.inbound.durable.attempts import AttemptRecorder
from meshq_sidecar.inbound.durable.consumer_timeout import ConsumerTimeoutCheck
from meshq_sidecar.inbound.durable.consumers import (
    DEFERRED_RETRY_DELAY_SECONDS,
    DurableConsumers,
    DurableJob,
    QueueConsumer,
)
from meshq_sidecar.inbound.durable.decoder import DeliveryDecoder
from meshq_sidecar.inbound.durable.job_tracker import JobTracker
from meshq_sidecar.inbound.durable.long_jobs import LongJobs
from meshq_sidecar.inbound.durable.native_replies import build_native_failure_replies, build_native_reply
from meshq_sidecar.inbound.durable.stored_bodies import StoredBodies
from meshq_sidecar.inbound.message_parser import get_stable_message_id, unwrap_celery_task
from meshq_sidecar.inbound.pipeline import InboundContext, InboundPipeline
from meshq_sidecar.inbound.request_reply import RequestReplyPipeline
from meshq_sidecar.inbound.settlement import PendingSettlement, attempt_key_from_id

RESULT_FLUSH_TIMEOUT_SECONDS = 2.0
"""Time allowed at shutdown to write received call results to the store. The unwritten ones are then requeued."""
REPUBLISH_AFTER_DELIVERIES = DELIVERY_LIMIT // 2
"""Delivery count at or above which a message is republished instead of requeued.

Before RabbitMQ 4.3, a requeue counts toward the broker's delivery limit. The limit of an external queue is unknown, so
the threshold for such a queue is one delivery.
"""

SettlementDecision = Completion | RetryAfterDelay | SendToDeadLetters | Requeue | CancelRequest
StoreResultFunction = Callable[[Response | ErrorReply, str, Callable[[Request | None], None]], None]
"""Function that writes the result of a durable call to the store.

Its arguments are the result, the broker user that published it, and a function to call on completion. That function
receives the HTTP callback request to send to the app, or None if the call has no callback.
"""


class DurablePipeline(InboundPipeline[DurableJob, SettlementDecision]):
    """Delivers durable messages to the app, and then acknowledges, retries or dead-letters them.

    Args:
        context: Dependencies shared with the request-reply pipeline.
        request_reply_pipeline: Handles request-reply calls that have an ordering key, which arrive on durable queues.
        store: Holds the job history and attempt counts.
        store_result: Stores the result of one of this service's own calls.
        stored_bodies: Sends requests to the app, with any bodies that are in the object store.
        concurrency_limit: Adaptive limit on concurrent durable messages.
        prefetch: Initial prefetch of each queue.
        rng: Returns a random number between 0 and 1, for retry jitter.
        timeout_check: Finds the queues whose consumer timeout is too short for the app's timeouts.
    """

    def __init__(
        self,
        context: InboundContext,
        request_reply_pipeline: RequestReplyPipeline,
        store: Store,
        store_result: StoreResultFunction,
        stored_bodies: StoredBodies,
        concurrency_limit: AdaptiveConcurrencyLimit,
        prefetch: int,
        rng: Callable[[], float],
        timeout_check: ConsumerTimeoutCheck,
    ) -> None:
        super().__init__(context)
        self.decoder = DeliveryDecoder(context, self)
        self.consumers = DurableConsumers(
            self._broker,
            self._metrics,
            self._intake_budget,
            prefetch,
            self.decoder.on_delivery,
            self.requeue,
            timeout_check,
        )
        self.long_jobs = LongJobs(self.consumers, concurrency_limit, self._app_client.limiter, self._clock)
        self._request_reply_pipeline = request_reply_pipeline
        self.job_tracker = JobTracker(store, self._clock, self._identity)
        self.job_tracker.on_cancelled = self._cancel
        self._store_result = store_result
        self._stored_bodies = stored_bodies
        self._concurrency_limit = concurrency_limit
        self._rng = rng
        self._jobs_awaiting_cancel_check: list[DurableJob] = []
        """Durable calls received in this event-loop iteration, to be checked for cancellation in one store request."""
        self._waiting_jobs: deque[DurableJob] = deque()
        self._poison_suspect_jobs: deque[DurableJob] = deque()
        """Jobs that were in flight when the app crashed. They are retried one at a time to isolate a poison message."""
        self._running_poison_suspect: DurableJob | None = None
        """The one job from `_poison_suspect_jobs` (suspected poison messages) that is in flight, if any."""
        self._unstored_results: set[_PendingResult] = set()
        self._timers = TimerGroup()
        self._tasks = BackgroundTasks()
        self._attempt_recorder = AttemptRecorder(store, self._tasks)
        self._settler.on_idle = self.notify_if_idle
        self._app_client.limiter.add_source(self._dispatch_next, self._waiting_jobs, self._poison_suspect_jobs)

    def stop(self) -> None:
        self.consumers.stop()
        if self._unstored_results:
            self._timers.call_later(RESULT_FLUSH_TIMEOUT_SECONDS, self._requeue_results)

    async def close(self) -> None:
        """Cancel timers and background tasks. Unsettled messages stay in their queues."""
        self.consumers.close()
        self._settler.close()
        self._timers.close()
        await self._tasks.close()
        await self._stored_bodies.close()
        await self.job_tracker.close()

    @property
    def learned_concurrency_limit(self) -> int | None:
        return self._concurrency_limit.learned_limit

    # --- received -----------------------------------------------------------------------------------------------------

    def on_request(
        self, consumer: QueueConsumer, delivery: Delivery, request: Request, selector: Selector | None
    ) -> None:
        source = consumer.source
        raw_request = request
        request, decode_error = unwrap_celery_task(raw_request, source)
        request = self._mark_request_durable(request)
        if delivery.redelivered:
            self._metrics.count("redelivered")
            if self._reattach_redelivery(consumer, delivery, request):
                return
        job = self._create_job(consumer, delivery, request, selector)
        job.decode_error = decode_error
        if delivery.redelivered and source.enforces_delivery_limit and (delivery.delivery_count or 0) >= DELIVERY_LIMIT:
            detail = f"the message was delivered {DELIVERY_LIMIT} times without an outcome"
            self._dead_letter(job, SendToDeadLetters(dead_letters.DELIVERY_LIMIT, detail))
        elif source.event_splitter is not None and (version_queue := source.event_splitter.pick(request.headers)):
            self._metrics.count("event_forwarded")
            # Forward the raw request: each version applies its own envelope and filter.
            self._republish(job, self._mark_request_durable(raw_request), 0, version_queue)
        elif source.message_filter is not None and not decode_error and not source.message_filter(request):
            self._metrics.count("event_filtered")
            delivery.ack()
        else:
            consumer.unstarted_jobs[job] = None
            if job.key_queues is None or job.key_queues.enqueue(request.key, job):
                self._admit(job)

    def _mark_request_durable(self, request: Request) -> Request:
        """Mark a message from an external AMQP client as durable, and give it a stable id."""
        if request.durable or request.key:
            return request
        return request._replace(id=get_stable_message_id(request), accepted_ms=self._clock.mesh_ms())

    def _create_job(
        self, consumer: QueueConsumer, delivery: Delivery, request: Request, selector: Selector | None
    ) -> DurableJob:
        sender, now = self._identify_sender(request, delivery), self._clock.monotonic()
        return DurableJob(
            consumer.source, delivery, request, selector, sender, now, consumer=consumer, key_queues=consumer.key_queues
        )

    def _reattach_redelivery(self, consumer: QueueConsumer, delivery: Delivery, request: Request) -> bool:
        """Attach a redelivery to the existing job for the same message, and return whether there was one.

        The existing job may be queued, in flight or being settled.
        """
        attempt_key = request.attempt_key
        if self._settler.reattach_redelivery(attempt_key, delivery):
            return True
        if not request.durable:  # `RequestReplyPipeline` tracks whether a request-reply call had started
            return False
        for job in chain(self._running_jobs, consumer.unstarted_jobs):
            # Compare the cheap key first: a connection loss redelivers hundreds of messages.
            if job.attempt_key == attempt_key and job.matches_redelivery(delivery):
                job.delivery = delivery
                return True
        return False

    # --- results ------------------------------------------------------------------------------------------------------

    def on_result(self, consumer: QueueConsumer, delivery: Delivery, message: Response | ErrorReply) -> None:
        if delivery.redelivered and self._settler.reattach_redelivery(attempt_key_from_id(message.id), delivery):
            return
        result = _PendingResult(consumer, delivery, message)
        self._unstored_results.add(result)
        self._store_result(message, delivery.user_id, partial(self._on_result_stored, result))

    def _on_result_stored(self, result: "_PendingResult", callback_request: Request | None) -> None:
        if result not in self._unstored_results:  # it was requeued in the meantime
            return
        self._unstored_results.discard(result)
        consumer, delivery, message = result.consumer, result.delivery, result.message
        status = str(message.status) if isinstance(message, Response) else message.code.value
        if message.failure_reason == results.CANCELLED_REASON:
            status = results.CANCELLED_REASON
        self._journal.record_event(message.id, self._clock.monotonic(), "result", consumer.source.topic, status)
        if self._tracer is not None and message.traceparent:
            self._tracer.record_event(
                [(b"traceparent", message.traceparent.encode())], "result", consumer.source.topic, message.id
            )
        if callback_request is None:
            self._settler.ack(PendingSettlement(attempt_key_from_id(message.id), delivery))
        elif delivery.can_settle and not (
            delivery.redelivered and self._reattach_redelivery(consumer, delivery, callback_request)
        ):
            job = self._create_job(consumer, delivery, callback_request, None)
            if consumer.subscription is None:
                self._defer_job(job)
            else:
                consumer.unstarted_jobs[job] = None
                self._enqueue(job)
        self.notify_if_idle()

    def _requeue_results(self) -> None:
        """Requeue the results that could not be stored, for another instance or for the next start of this one."""
        unstored_results, self._unstored_results = self._unstored_results, set()
        for result in unstored_results:
            result.delivery.requeue()
        self.notify_if_idle()

    # --- admitted -----------------------------------------------------------------------------------------------------

    def _admit(self, job: DurableJob) -> None:
        """Check a job's sender, size and cancellation, and queue it for the app if it passes.

        In an ordered queue, call this only after all earlier jobs with the same ordering key have finished.
        """
        if job.requeued or job.consumer.stopping:  # a stopping consumer requeues the job itself
            return
        if not job.request.durable:
            job.mark_active()
            job.on_settled = partial(self._on_job_done, job)
            self._request_reply_pipeline.admit(job)
        elif job.is_tracked:
            if not self._jobs_awaiting_cancel_check:
                asyncio.get_running_loop().call_soon(self._check_cancellations)
            self._jobs_awaiting_cancel_check.append(job)
        else:
            self._admit_uncancelled(job)

    def _admit_uncancelled(self, job: DurableJob) -> None:
        request = job.request
        if job.decode_error:
            self._dead_letter(job, SendToDeadLetters(dead_letters.UNDECODABLE, job.decode_error))
        elif (rejection := self._check_admission(job) or self._apply_path_template(job)) is not None:
            self._reject(job, rejection)
        elif job.source.holds_celery_tasks and (
            seconds_until_eta := celery.seconds_until_eta(request.headers, self._clock.mesh_ms())
        ):
            self._republish(
                job, job.request, seconds_until_eta
            )  # also in an ordered queue: the ETA must not block the key
        else:
            self._enqueue(job)

    def _apply_path_template(self, job: DurableJob) -> Problem | None:
        """Set the request path from the subscription's path template, if any. Return an error if a field is missing."""
        source, request = job.source, job.request
        if source.path_template is not None:
            try:
                job.request = request._replace(
                    method=source.method, target=source.path_template.render(request.headers)
                )
            except MissingFieldError as error:
                return Problem(Code.BAD_REQUEST, str(error))
        return None

    def _check_cancellations(self) -> None:
        jobs, self._jobs_awaiting_cancel_check = self._jobs_awaiting_cancel_check, []
        self._tasks.start(self._enqueue_uncancelled_jobs(jobs), "check jobs for cancellation")

    async def _enqueue_uncancelled_jobs(self, jobs: list[DurableJob]) -> None:
        await self.job_tracker.hold([job for job in jobs if not job.requeued])
        for job in jobs:
            if job.cancelled_by:
                self._cancel(job)
            elif not (job.requeued or job.consumer.stopping):
                self._admit_uncancelled(job)

    # --- cancelled ----------------------------------------------------------------------------------------------------

    def _cancel(self, job: DurableJob) -> None:
        """Abort the job's request to the app, or drop the job if it has not started."""
        if job in self._running_jobs:
            job.cancel_request()
        elif not (job.requeued or job.is_active):
            job.requeued = True
            self._jobs_awaiting_idempotency_claim.discard(job)
            self._record_attempt(job, None, CancelRequest())
            self._settle_cancelled(job)

    def _settle_cancelled(self, job: DurableJob) -> None:
        self._metrics.count("cancelled")
        self.job_tracker.on_finish(job, JobState.CANCELLED)
        job.is_finished = True
        # The caller needs a callback only for a cancellation that it has not requested itself.
        request = job.request._replace(callback=b"") if job.cancelled_by == CANCELLED_BY_CALLER else job.request
        self._publish_result(
            job, results.encode_result(request, results.CANCELLED_PROBLEM, self._served_by, results.CANCELLED_REASON)
        )

    # --- waiting for capacity -----------------------------------------------------------------------------------------

    def _enqueue(self, job: DurableJob) -> None:
        job_queue = self._poison_suspect_jobs if job.request.crash_count else self._waiting_jobs
        is_next_in_line = not job_queue and (job_queue is self._waiting_jobs or self._running_poison_suspect is None)
        has_capacity = (
            self._app_client.limiter.has_capacity
            and is_next_in_line
            and self._concurrency_limit.has_capacity
            and self.consumers.can_start_job
        )
        # If the app is not accepting messages, `_dispatch` defers the job.
        if has_capacity or not self.consumers.is_app_accepting:
            self._dispatch(job)
        else:
            job_queue.append(job)

    def _pop_next_job(self) -> DurableJob | None:
        while self._concurrency_limit.has_capacity and self.consumers.can_start_job:
            job_queue = (
                self._poison_suspect_jobs
                if self._poison_suspect_jobs and self._running_poison_suspect is None
                else self._waiting_jobs
            )
            if not job_queue:
                break
            job = job_queue.popleft()
            if not job.requeued:
                return job
        return None

    def _dispatch(self, job: DurableJob) -> None:
        if job.consumer.stopping:
            return
        delivery = job.delivery
        if not self.consumers.is_app_accepting and delivery.can_settle:  # only callbacks can get here
            self._defer_job(job)
        elif (
            job.key_queues is not None
            and delivery.redelivered
            and job.attempt_count_loaded_for_delivery is not delivery
            and delivery.can_settle
        ):
            job.attempt_count_loaded_for_delivery = delivery
            self._tasks.start(self._load_attempt_count(job), "load an attempt count")
        else:
            super()._dispatch(job)

    async def _load_attempt_count(self, job: DurableJob) -> None:
        """Load the attempt count from the store, because another instance may already have attempted the message."""
        attempt_count = await self._attempt_recorder.get_attempt_count(job)
        if job.requeued:
            return
        job.request = job.request._replace(attempt=max(job.request.attempt, attempt_count + 1))
        if attempt_count < max(DELIVERY_LIMIT, self._policy.retry_policy.attempts):
            self._enqueue(job)
        elif not job.consumer.stopping:
            detail = (
                f"{attempt_count} attempts ended without an outcome: the instance crashed or disconnected each time"
            )
            self._dead_letter(job, SendToDeadLetters(dead_letters.DELIVERY_LIMIT, detail))

    def _decide_whether_to_start(
        self, job: DurableJob, selector: Selector | None
    ) -> StartAttempt | RetryAfterDelay | SendToDeadLetters:
        return decide_before_durable(job.request, selector, self._identity.version, self._get_remaining_ms(job))

    # --- in flight ----------------------------------------------------------------------------------------------------

    def _send_to_app(self, job: DurableJob) -> None:
        job.mark_active()
        if job.key_queues is not None:
            self._attempt_recorder.record_attempt_count(job, job.request.attempt)
        if job.request.crash_count:
            self._running_poison_suspect = job
        self.consumers.on_job_start()
        self.job_tracker.on_start(job)
        self._concurrency_limit.on_start()
        job.concurrency_at_start = self._app_client.limiter.in_flight + 1
        job.timeout = self._app_client.get_timeout(job.request, job.source)
        if job.timeout > DEFAULT_APP_TIMEOUT_SECONDS:
            self.long_jobs.on_start(job)
        super()._send_to_app(job)

    def _send_request(self, job: DurableJob, request: Request) -> None:
        self._stored_bodies.send(job, request, partial(self._on_outcome, job))

    def _on_outcome(self, job: DurableJob, outcome: HttpResponse | RequestFailure) -> None:
        job.cancel_request = noop
        if isinstance(outcome, HttpResponse):
            # The limit is based on one timeout, so scale the duration of a job that has another.
            seconds = (self._clock.monotonic() - job.started_at) * self._app_client.timeouts.default / job.timeout
            self._concurrency_limit.on_finish(job.concurrency_at_start, seconds)
        elif outcome.kind is FailureKind.TIMEOUT:
            self._concurrency_limit.on_finish(job.concurrency_at_start, None)
        else:
            self._concurrency_limit.on_cancel()
        if self._running_poison_suspect is job:
            self._running_poison_suspect = None
        crash = self._app_client.last_crash
        if (
            isinstance(outcome, RequestFailure)
            and outcome.kind is FailureKind.CONNECTION_BROKEN
            and crash.in_flight_count > 1
        ):
            # Wait briefly to see whether other connections are reset too, which indicates a process crash.
            self._timers.call_later(CRASH_WINDOW_SECONDS, self._on_connection_reset, job, outcome, crash)
        else:
            super()._on_outcome(job, outcome)
        self.consumers.on_job_outcome(outcome)
        if job.timeout > DEFAULT_APP_TIMEOUT_SECONDS:
            self.long_jobs.on_finish(job)

    def _on_connection_reset(self, job: DurableJob, outcome: RequestFailure, crash: AppCrash) -> None:
        self._complete_attempt(
            job, outcome, self._decide_settlement(job, outcome, caused_by_app_crash=crash.is_process_crash)
        )

    def _decide_settlement(
        self, job: DurableJob, outcome: HttpResponse | RequestFailure, *, caused_by_app_crash: bool = False
    ) -> SettlementDecision:
        if job.cancelled_by and not is_completed(outcome.status):
            return CancelRequest()
        if (decision := job.body_decision) is not None:
            job.body_decision = None
            return decision
        # Skip the retry policy on success, and for external AMQP clients, which receive error responses too.
        if isinstance(outcome, HttpResponse) and (is_completed(outcome.status) or job.native_reply_to):
            return Completion(outcome)
        return self._apply_retry_policy(job, outcome, caused_by_app_crash=caused_by_app_crash)

    def _apply_retry_policy(
        self, job: DurableJob, outcome: HttpResponse | RequestFailure, *, caused_by_app_crash: bool = False
    ) -> SettlementDecision:
        now_ms, job.last_status = self._clock.mesh_ms(), outcome.status or 0
        decision = decide_after_durable(
            job.request, outcome, self._policy.retry_policy, self._rng(), now_ms, caused_by_app_crash
        )
        match decision:
            case RetryAfterDelay():
                self._app_client.inbound_counters.record_failure(job.source.topic, outcome)
                self._attempt_recorder.record_failure(job, outcome, decision, self._concurrency_limit.limit)
                if job.key_queues is None:  # an ordered message stays in its queue, where the autoscaler counts it
                    self._app_client.inbound_counters.record_retry(
                        job.source.topic, self._clock.monotonic() + decision.delay_seconds
                    )
            case SendToDeadLetters():
                self._app_client.inbound_counters.record_failure(job.source.topic, outcome)
                return _explain_subscription_404(job, decision)
        return decision

    def _complete_attempt(
        self, job: DurableJob, outcome: HttpResponse | RequestFailure, decision: SettlementDecision
    ) -> None:
        if isinstance(decision, SendToDeadLetters) and job.is_tracked:
            self._tasks.start(self._complete_last_attempt(job, outcome, decision), "check a job for cancellation")
        else:
            super()._complete_attempt(job, outcome, decision)

    async def _complete_last_attempt(
        self, job: DurableJob, outcome: HttpResponse | RequestFailure, decision: SendToDeadLetters
    ) -> None:
        """Dead-letter a job, unless it was cancelled since the last periodic check."""
        await self.job_tracker.check_cancellation(job)
        super()._complete_attempt(job, outcome, CancelRequest() if job.cancelled_by else decision)

    # --- settled ------------------------------------------------------------------------------------------------------

    def _settle(self, job: DurableJob, decision: SettlementDecision) -> None:
        match decision:
            case Completion():
                self._respond(job, decision.response)
            case _ if job.cancelled_by:
                self._settle_cancelled(job)
            case RetryAfterDelay():
                self._retry(job, decision)
            case SendToDeadLetters():
                self._dead_letter(job, decision)
            case Requeue() if job.key_queues is not None:  # retry until a health check marks the app as not ready
                self._attempt_recorder.record_attempt_count(job, job.request.attempt - 1)
                self.job_tracker.on_retry(job, 1)
                self._retry_without_republishing(job, RetryAfterDelay(job.request, 1))
            case Requeue():
                self.requeue(job)

    def _respond(self, job: DurableJob, response: HttpResponse | Problem, served_by: str = "") -> None:
        job.is_finished = True
        self.job_tracker.on_finish(
            job, JobState.SUCCEEDED, response.status if isinstance(response, HttpResponse) else 0
        )
        if job.native_reply_to:
            settlement = self._begin_settlement(job)
            if isinstance(response, HttpResponse):
                settlement.build_too_large_reply = partial(self._build_too_large_reply, job, len(response.body))
                if not is_completed(response.status):
                    settlement.on_reply_undelivered = partial(
                        self._on_error_reply_undelivered, job, settlement, response
                    )
            self._settler.publish_all(settlement, build_native_reply(job, response))
            return
        if not job.expects_result:
            self._settler.ack(self._begin_settlement(job))
            return
        encoded_result = results.encode_result(job.request, response, served_by or self._served_by, "", job.result_blob)
        self._publish_result(job, encoded_result)

    def _publish_result(self, job: DurableJob, encoded_result: bytes) -> None:
        self._settler.publish_result(self._begin_settlement(job), job.reply_to, encoded_result)
        self._reply_to_waiting_caller(job, encoded_result)

    def _on_error_reply_undelivered(
        self, job: DurableJob, settlement: PendingSettlement, error_response: HttpResponse
    ) -> None:
        """Apply the retry policy to a job whose error response could not be delivered to its external AMQP client.

        Some publishers always set `reply_to`, even if they do not consume replies.
        """
        job.delivery = settlement.delivery
        self._settle(job, self._apply_retry_policy(job, error_response))

    def _reject(self, job: DurableJob, problem: Problem) -> None:
        match problem.code:
            case Code.UNAVAILABLE:
                self._defer_job(job)
            case Code.RESPONSE_NOT_STORED:
                self._respond(job, problem)
            case code:
                self._dead_letter(job, SendToDeadLetters(code.value, problem.detail))

    def _retry(self, job: DurableJob, decision: RetryAfterDelay) -> None:
        self._metrics.count("retried")
        self.job_tracker.on_retry(job, decision.delay_seconds)
        if job.key_queues is None:
            self._republish(job, decision.request, decision.delay_seconds)
        else:
            self._retry_without_republishing(job, decision)

    def _defer_job(self, job: DurableJob) -> None:
        """Schedule a retry in `DEFERRED_RETRY_DELAY_SECONDS` for a job that cannot start now. This does not count as an attempt."""
        self._retry(job, RetryAfterDelay(job.request, DEFERRED_RETRY_DELAY_SECONDS))

    def _retry_without_republishing(self, job: DurableJob, decision: RetryAfterDelay) -> None:
        job.request = decision.request
        job.mark_inactive()
        job.consumer.unstarted_jobs = {job: None, **job.consumer.unstarted_jobs}
        if job.consumer.stopping:
            self.consumers.finish_stopping(job.consumer)
        else:
            self._timers.call_later(decision.delay_seconds, self._on_retry_due, job)

    def _on_retry_due(self, job: DurableJob) -> None:
        if not job.requeued:
            self._enqueue(job)

    def _dead_letter(self, job: DurableJob, decision: SendToDeadLetters) -> None:
        request = job.request
        if decision.response is not None:  # keep the retry state for the first attempt after a dead-letter replay
            request = request._replace(retry_state=get_retry_state(decision.response) or request.retry_state)
        description = f"{decision.reason}: {decision.detail}"
        self.job_tracker.on_finish(job, JobState.FAILED, decision.status, decision.reason)
        self._journal.record_event(request.id, self._clock.monotonic(), "dead", job.source.topic, description)
        if self._tracer is not None:
            self._tracer.record_event(request.headers, "dead", job.source.topic, request.id, description)
        if request.mirrored:
            self._metrics.count(f"mirror_failed:{decision.reason}")
            self._settler.ack(self._begin_settlement(job))
            return
        if job.reply_to and not request.event:
            encoded_result = results.encode_failed_result(request, decision, self._served_by)
            replies = [Publication(topology.REPLIES_EXCHANGE, job.reply_to, encoded_result, request.id, "result")]
            self._reply_to_waiting_caller(job, encoded_result)
        else:
            replies = build_native_failure_replies(job, Problem(Code.BAD_GATEWAY, decision.detail))
        attempt_count = (
            request.attempt
            if decision.reason in (dead_letters.REJECTED, dead_letters.ATTEMPTS_EXHAUSTED)
            else request.attempt - 1
        )
        settlement = self._begin_settlement(job)
        destination = job.source.dead_letter_destination
        if destination and (
            native_message := to_native_dead_letter(
                request, destination, decision.reason, decision.detail, decision.status, attempt_count
            )
        ):
            routing_key, encoded_properties, body = native_message
            settlement.native_dead_letter = Publication(
                destination.exchange,
                routing_key,
                body,
                request.id,
                "dead",
                native_properties={},
                encoded_properties=encoded_properties,
            )
            self._journal.record_event(
                request.id,
                self._clock.monotonic(),
                "left",
                job.source.topic,
                describe_destination(destination.exchange, routing_key),
            )
        self._settler.dead_letter(settlement, decision, attempt_count, job.sender, replies, request)

    def requeue_unstarted(
        self, consumer: QueueConsumer, delivery: Delivery, request: Request, selector: Selector | None
    ) -> None:
        """Return a received message to its queue without starting it."""
        self.requeue(self._create_job(consumer, delivery, self._mark_request_durable(request), selector))

    def requeue(self, job: DurableJob) -> None:
        """Return an unstarted job to its queue, for any instance to consume."""
        job.remove_from_unstarted()
        job.mark_inactive()
        job.requeued = True
        self.job_tracker.release(job)
        self._jobs_awaiting_idempotency_claim.discard(job)
        self._release_idempotency_claim(job)
        delivery = job.delivery
        if not job.request.durable:
            # The call moves to the end of the queue. This is safe because its caller is still waiting for the reply, so
            # no later message can depend on its position.
            self._request_reply_pipeline.requeue_unstarted(job)
            return
        self._metrics.count("requeued:not-ready")
        if not delivery.can_settle:
            return
        republish_threshold = 1 if job.source.retry_queue else REPUBLISH_AFTER_DELIVERIES
        if job.key_queues is None and (
            not is_unbatched(delivery)
            or (delivery.redelivered and (delivery.delivery_count or 0) >= republish_threshold)
        ):
            self._republish(job, job.request, 0)
        else:
            delivery.requeue()

    def _republish(self, job: DurableJob, request: Request, delay: int, queue: str = "") -> None:
        """Publish `request` to `queue` with a delay of `delay` seconds, and acknowledge the job's original message.

        `queue` defaults to the queue that the job came from.
        """
        request = request._replace(verified_caller=job.sender.verified_name)
        self.job_tracker.release(job)
        self._settler.publish_retry(self._begin_settlement(job), request, delay, queue or job.delivery.queue)

    def _begin_settlement(self, job: DurableJob) -> PendingSettlement:
        job.mark_active()
        if job.key_queues is not None and job.source.path_template is not None:
            # Reset the count: the external AMQP client's next message may be identical, and must start at attempt 1.
            self._attempt_recorder.record_attempt_count(job, 0)
        return PendingSettlement(job.attempt_key, job.delivery, job.source.topic, partial(self._on_job_done, job))

    def _build_too_large_reply(self, job: DurableJob, size: int) -> Publication:
        return build_native_reply(job, response_too_large(size, self._broker.max_message_bytes or 0))

    def _reply_to_waiting_caller(self, job: DurableJob, encoded_result: bytes) -> None:
        """Send a copy of the result to a caller that is waiting for it (`Prefer: wait`), if there is one."""
        reply_address = job.sender.authorize_reply_to(job.request.reply_copy_to)
        if reply_address and self._settler.find_denial(topology.REPLIES_EXCHANGE, reply_address) is None:
            max_message_bytes = self._broker.max_message_bytes
            if max_message_bytes is not None and len(encoded_result) > max_message_bytes:
                encoded_result = shrink_to_fit(encoded_result, max_message_bytes)
            self._broker.send(
                Publication(topology.REPLIES_EXCHANGE, reply_address, encoded_result, job.request.id, "reply")
            )

    def _abandon(self, job: DurableJob) -> None:
        job.remove_from_unstarted()
        self._on_job_done(job)

    def _on_job_done(self, job: DurableJob) -> None:
        """Release a job's resources after it was settled or returned to the broker."""
        job.mark_inactive()
        self.job_tracker.release(job)
        self._release_idempotency_claim(job)
        if job.request.blob is not None and job.is_finished:
            self._stored_bodies.release(job)
        if job.key_queues is not None:
            self._advance_key_queue(job, job.key_queues)

    def _advance_key_queue(self, job: DurableJob, key_queues: KeyQueues[DurableJob]) -> None:
        consumer = job.consumer
        if consumer.key_queues is not key_queues:  # the queue was released in the meantime
            return
        next_job = key_queues.release(job.request.key)
        while next_job is not None and not next_job.delivery.can_settle:
            # Drop all lost deliveries in this event-loop iteration. Otherwise a message redelivered in between would be
            # queued behind later ones.
            next_job.remove_from_unstarted()
            if not next_job.request.durable:  # lets `RequestReplyPipeline` record that it never started
                self._request_reply_pipeline.admit(next_job)
            next_job = key_queues.release(job.request.key)
        if consumer.stopping:
            self.consumers.finish_stopping(consumer)
        elif next_job is not None:
            # Avoid deep recursion: a key may have hundreds of jobs that finish synchronously.
            asyncio.get_running_loop().call_soon(self._admit, next_job)

    @property
    def _unstarted_jobs(self) -> Iterable[DurableJob]:
        return chain.from_iterable(consumer.unstarted_jobs for consumer in self.consumers.consumers.values())

    @property
    def _is_idle(self) -> bool:
        return not (self._running_jobs or self._unstored_results) and self._settler.is_idle


@dataclass(eq=False)
class _PendingResult:
    consumer: QueueConsumer
    delivery: Delivery
    message: Response | ErrorReply


def _explain_subscription_404(job: DurableJob, decision: SendToDeadLetters) -> SendToDeadLetters:
    """Reword the dead-letter detail if an event got a 404, which indicates a wrong subscription path."""
    path, subscription = job.source.path, parse_subscription_name(job.delivery.queue)
    if path is None or subscription is None or decision.status != HTTPStatus.NOT_FOUND:
        return decision
    return decision._replace(
        detail=f"the app returned 404 for {path.decode('latin-1')}, the path of subscription {subscription[1]}: "
        "correct the path, or delete the subscription"
    )
