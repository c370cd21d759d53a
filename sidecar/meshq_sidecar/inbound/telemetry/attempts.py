"""Reports each attempt to deliver a message to the metrics, the load report, the journal, the tracer and the log.

An attempt's *outcome* is the app's response or the transport failure, or None if nothing was sent to the app. Its
*decision* is what the sidecar does next, such as a reply, a retry or a dead letter. The *journal* is the in-memory
history behind `meshq trace`, and the golden metrics are the request rate, success rate and latency in `meshq stat`.
"""

import logging
from collections.abc import Hashable
from functools import partial
from http import HTTPStatus

from msgspec import Struct

from meshq.core.delivery.decisions import (
    CallDecision,
    CancelRequest,
    Completion,
    DropRequest,
    DurableDecision,
    Forward,
    Requeue,
    RetryAfterDelay,
    ReturnCall,
    SendToDeadLetters,
)
from meshq.core.diagnostics.display import format_request
from meshq.core.diagnostics.journal import get_sent_ms
from meshq.core.errors import Code, Problem
from meshq.core.http.grpc import GRPC, find_status
from meshq.core.http.messages import FailureKind, HttpResponse, RequestFailure
from meshq.core.http.streams import BodyStream, StreamOutcome
from meshq.core.jobs.child_waits import ChildWaits, sum_child_waits
from meshq.core.jobs.results import CANCELLED_REASON, Result
from meshq.core.protocol.cause import describe_failure
from meshq.core.protocol.frames import ReturnReason
from meshq.core.protocol.message import Request, Response
from meshq.core.protocol.topology import PEER_CONNECTION_QUEUE
from meshq.core.registry.request_stats import CLIENT_CLOSED, InboundKey, RequestStats, add_sample
from meshq.messaging.sender import Sender
from meshq_sidecar.inbound.delivery.identity import SenderIdentity
from meshq_sidecar.inbound.delivery.queue_source import QueueSource
from meshq_sidecar.inbound.load_counters import InboundCounters
from meshq_sidecar.inbound.telemetry.retry_reporter import RetryReporter

_SERVER_ERROR = int(HTTPStatus.INTERNAL_SERVER_ERROR)


logger = logging.getLogger(__name__)


class AttemptRecord(Struct, frozen=True, kw_only=True):
    """What happened to a call, a job or an event. `Message` and `Attempt` document the fields."""

    span_key: Hashable
    """The key under which the layer `trace` has started the attempt's span."""
    request: Request
    source: QueueSource
    delivery_queue: str
    """The `Delivery.queue` of the message. For a fast-path call, it differs from that of `source`."""
    sender: SenderIdentity
    received_at: float
    started_at: float | None
    duration_seconds: float
    child_waits: ChildWaits
    outcome: HttpResponse | RequestFailure | None
    decision: CallDecision | DurableDecision | None
    served_by: str = ""
    """Set only for a duplicate: the instance whose stored response it has received."""
    upload: BodyStream | None = None
    """The streamed body of a request-reply call. If it ends early, the app is not to blame."""
    is_abandoned: bool = False
    """Whether the caller has stopped waiting for the call. Its sidecar, if it has one, has then counted a failure."""


class Telemetry:
    """Passes each record to the metrics, the load report, the journal, the tracer and the log."""

    def __init__(self, sender: Sender, counters: InboundCounters, retries: RetryReporter) -> None:
        self._clock = sender.clock
        self._metrics = sender.metrics
        self._journal = sender.journal
        self._stats = sender.stats_recorder
        self._tracer = sender.tracer
        self._counters = counters
        self._retries = retries

    def record_result(self, topic: str, result: Result) -> None:
        """Record the last step of a job's trace."""
        status = str(result.status) if isinstance(result, Response) else result.code
        if result.failure_reason == CANCELLED_REASON:
            status = CANCELLED_REASON
        self._journal.record_event(result.id, self._clock.monotonic(), "result", topic, status)
        if self._tracer is not None and result.traceparent:
            headers = [(b"traceparent", result.traceparent.encode())]
            self._tracer.record_event(headers, "result", topic, result.id)

    def emit(self, record: AttemptRecord) -> None:
        request = record.request
        topic = record.source.topic
        outcome = record.outcome
        decision = record.decision
        seconds = record.duration_seconds
        child_wait_seconds = sum_child_waits(record.child_waits) if record.child_waits else 0.0
        now = self._clock.monotonic()
        if record.started_at is not None:
            self._journal.record_attempt(
                request=request,
                topic=topic,
                fetched_at=record.received_at,
                started_at=record.started_at,
                ended_at=now,
                outcome=outcome,
                decision=decision,
                child_wait_seconds=child_wait_seconds,
            )
            self._record_golden_metrics(record, record.started_at, now)
        elif not (record.is_abandoned or record.source.holds_callbacks):
            self._record_rejection(record, now)
        if record.child_waits:
            self._metrics.record_child_wait(topic, child_wait_seconds)
        if outcome is not None:
            if isinstance(outcome, RequestFailure):
                self._metrics.record_handled(request.event or topic, outcome.kind.label, seconds)
            elif outcome.stream is not None and request.protocol == GRPC:
                outcome.stream.add_done_callback(partial(self._count_grpc_stream, topic, seconds))
            else:
                self._metrics.record_handled(request.event or topic, str(outcome.effective_status), seconds)
            was_refused = isinstance(outcome, RequestFailure) and outcome.kind is FailureKind.CONNECTION_REFUSED
            if not was_refused:
                self._counters.record_duration(topic, seconds)
            if request.is_durable and isinstance(decision, Completion):
                self._counters.record_completed_job(seconds)
            if self._tracer is not None:
                self._tracer.end_attempt(record.span_key, request, topic, outcome, decision, record.child_waits)
        if record.served_by:
            self._journal.record_event(request.id, now, "repeated", topic, f"{record.served_by} had already responded")
        # If the app has responded to a call, that response is the decision.
        has_response = decision is outcome or isinstance(decision, Completion)
        if not has_response:
            self._record_retry_or_dead_letter(record, now)
            self._record_app_failure(record)

    def _count_grpc_stream(self, topic: str, seconds: float, body: BodyStream) -> None:
        self._metrics.record_handled(topic, str(body.grpc_status.http_status), seconds)

    def _record_retry_or_dead_letter(self, record: AttemptRecord, now: float) -> None:
        request = record.request
        topic = record.source.topic
        decision = record.decision
        # The delay queues are shared, so only these counts show whose messages they hold. An ordered one stays here.
        # A wait is no retry, and must not keep its service from scaling to zero. The job's record counts it.
        is_wait = isinstance(decision, RetryAfterDelay) and (decision.wait is not None or decision.is_behind_wait)
        is_counted = not (record.source.ordered or is_wait)
        if isinstance(decision, RetryAfterDelay | Forward) and decision.delay_seconds and is_counted:
            self._counters.record_retry(topic, due_at=now + decision.delay_seconds)
            self._retries.record(topic, record.delivery_queue, decision.delay_seconds)
        if isinstance(decision, RetryAfterDelay | Forward) and decision.is_throttled:
            self._metrics.count("throttled")
            self._counters.record_throttled(topic)
        elif isinstance(decision, RetryAfterDelay) and record.outcome is not None:
            self._metrics.count("deferred" if decision.is_deferral else "retried")
        elif isinstance(decision, SendToDeadLetters):
            description = f"{decision.reason}: {decision.detail}"
            self._journal.record_event(request.id, now, "dead", topic, description)
            if self._tracer is not None:
                self._tracer.record_event(request.headers, "dead", topic, request.id, description)

    def _record_app_failure(self, record: AttemptRecord) -> None:
        """Update the load report and the log, if the app has caused the failure or the retry."""
        request = record.request
        topic = record.source.topic
        outcome = record.outcome
        decision = record.decision
        if outcome is None or isinstance(decision, HttpResponse) or _is_excused(record):
            return
        if isinstance(decision, RetryAfterDelay):
            if decision.is_deferral:
                return
            logger.warning(
                "%s (%s) %s; attempt %d follows in %d s",
                request.event or format_request(request.method, request.target),
                request.id,
                _describe_outcome(outcome),
                decision.request.attempt_number,
                decision.delay_seconds,
            )
        self._counters.record_failure(topic, outcome)

    def _record_rejection(self, record: AttemptRecord, now: float) -> None:
        """Count a message that has not reached the app, if this sidecar has rejected it with an error code."""
        decision = record.decision
        if isinstance(decision, Problem):
            code = decision.code.value
        elif isinstance(decision, SendToDeadLetters) and decision.reason in Code:
            code = decision.reason
        else:
            return
        self._stats.get_series(_get_series_key(record), now).count_error(code, decision.detail)

    def _record_golden_metrics(self, record: AttemptRecord, started_at: float, now: float) -> None:
        """Count the attempt for `meshq stat`.

        A request-reply call fails if it gets no response, a 5xx status or its gRPC equivalent, or a truncated stream.
        A durable message fails if it is retried or dead-lettered. A deferral is not counted.
        """
        if record.source.holds_callbacks:
            return
        request = record.request
        outcome = record.outcome
        decision = record.decision
        result = decision.response if isinstance(decision, Completion) else decision
        now_ms = self._clock.mesh_ms()
        is_durable = request.is_durable
        stream = None
        has_waiting_caller = not (is_durable or request.mirrored)
        has_timed_out = has_waiting_caller and request.deadline_ms is not None and now_ms >= request.deadline_ms
        is_counted_by_caller = has_timed_out or (record.is_abandoned and not request.is_direct)
        if has_timed_out and outcome is not None:
            failure = ""  # only the processing time is recorded
        elif isinstance(result, HttpResponse):
            failure = describe_failure(result) if result.effective_status >= _SERVER_ERROR else ""
            if not (failure or is_durable):
                stream = result.stream  # whether the call succeeds is known only when its stream ends
        elif request.is_direct and isinstance(decision, CancelRequest):  # there is no calling sidecar to count it
            self._stats.get_series(_get_series_key(record), now).count_error(CLIENT_CLOSED)
            return
        elif request.is_direct and outcome is None and isinstance(decision, Problem):  # it has not reached the app
            code, detail = (CLIENT_CLOSED, "") if record.is_abandoned else (decision.code.value, decision.detail)
            self._stats.get_series(_get_series_key(record), now).count_error(code, detail)
            return
        elif _is_excused(record) or (isinstance(decision, RetryAfterDelay) and decision.is_deferral):
            return
        else:
            failure = _describe_outcome_or_decision(outcome, result)
        series = _get_series_key(record)
        stats = self._stats.get_series(series, now)
        if has_waiting_caller and not request.is_direct:
            _count_call_path(stats, record)
        if outcome is not None:
            add_sample(stats.processing, record.duration_seconds)
        if record.child_waits:
            add_sample(stats.child_wait, sum_child_waits(record.child_waits))
        if is_counted_by_caller:
            return
        response = result if isinstance(result, HttpResponse) else outcome
        status = response.effective_status if isinstance(response, HttpResponse) else 0
        if stream is None:
            stats.requests += 1
            if status:
                stats.count_status(status)
        else:
            stream.add_done_callback(partial(self._record_stream_end, series, status, record.upload))
        if failure:
            stats.failures += 1
            stats.last_failure = failure
            if has_waiting_caller and not request.is_direct:
                stats.failed_call_id = request.id
        if outcome is not None and self._clock.is_synchronized:
            latency_seconds = _measure_latency(record, now, now_ms)
            if latency_seconds is not None:
                add_sample(stats.latency, latency_seconds)
                add_sample(stats.queue_wait, latency_seconds - (now - started_at))

    def _record_stream_end(self, series: InboundKey, status: int, upload: BodyStream | None, body: BodyStream) -> None:
        stats = self._stats.get_series(series, self._clock.monotonic())
        stats.requests += 1
        has_upload_failed = upload is not None and upload.error
        grpc_status = find_status(body.trailers)
        stats.count_status(status if grpc_status is None else grpc_status.http_status)
        if body.outcome is StreamOutcome.ABORTED and not has_upload_failed:
            stats.failures += 1
            stats.last_failure = "stream-aborted"
        elif grpc_status is not None and grpc_status.http_status >= _SERVER_ERROR:
            stats.failures += 1
            stats.last_failure = grpc_status.name


def _get_series_key(record: AttemptRecord) -> InboundKey:
    return InboundKey(topic=record.source.topic, caller=record.sender.name, event=record.request.event)


def _count_call_path(stats: RequestStats, record: AttemptRecord) -> None:
    if record.delivery_queue == PEER_CONNECTION_QUEUE:
        stats.peer_calls += 1
    elif record.delivery_queue == record.source.queue:
        stats.queued_calls += 1
    else:
        stats.inbox_calls += 1


def _measure_latency(record: AttemptRecord, now: float, now_ms: int) -> float | None:
    """Return the seconds since the message was due, or None if that is unknown.

    It is unknown for a retried or replayed message, whose sending time is that of its first attempt.
    """
    request = record.request
    sent_ms = get_sent_ms(request)
    if sent_ms is None or request.attempt > 1:
        return None
    seconds = (now_ms - sent_ms) / 1000
    if request.is_durable:
        durable = request.durable_options
        if durable.replays or durable.replay_ms:
            return None
        seconds -= durable.delay_seconds
    # The clocks differ slightly, but the message has taken at least as long as it has been in this sidecar.
    return max(seconds, now - record.received_at)


def _is_excused(record: AttemptRecord) -> bool:
    """Return whether the app is not to blame: it has not seen the message, or the caller has left."""
    decision = record.decision
    if record.upload is not None and record.upload.error:
        return True
    if isinstance(decision, ReturnCall):
        return decision.reason is not ReturnReason.RETRY
    if isinstance(decision, RetryAfterDelay):
        repeats_same_attempt = decision.request is record.request
        return record.outcome is None or repeats_same_attempt
    return isinstance(decision, Requeue | DropRequest)


def _describe_outcome_or_decision(outcome: HttpResponse | RequestFailure | None, decision: object) -> str:
    if outcome is not None:
        return describe_failure(outcome)
    if isinstance(decision, Problem):
        return decision.code.value
    return decision.reason if isinstance(decision, SendToDeadLetters) else "not started"


def _describe_outcome(outcome: HttpResponse | RequestFailure) -> str:
    if isinstance(outcome, HttpResponse) or outcome.status is not None:
        return f"failed with status {outcome.status}"
    return f"failed: {outcome.detail}"
