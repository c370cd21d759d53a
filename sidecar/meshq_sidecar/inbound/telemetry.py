"""The one record of each attempt, and the recorders that read it."""

import logging
from functools import partial
from http import HTTPStatus
from typing import Any, NamedTuple

from meshq.core.delivery.decisions import Completion, DropRequest, Release, Requeue, RetryAfterDelay, SendToDeadLetters
from meshq.core.diagnostics.journal import get_sent_ms
from meshq.core.errors import Problem
from meshq.core.grpc import GRPC, find_status
from meshq.core.http import FailureKind, HttpResponse, RequestFailure
from meshq.core.protocol.cause import describe_failure
from meshq.core.protocol.frames import ReleaseReason
from meshq.core.protocol.message import Request
from meshq.core.registry.request_stats import add_sample
from meshq.core.streams import BodyStream, StreamOutcome
from meshq.messaging.sender import Sender
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.identity import SenderIdentity
from meshq_sidecar.inbound.load_counters import InboundCounters
from meshq_sidecar.inbound.queue_source import QueueSource

_SERVER_ERROR = int(HTTPStatus.INTERNAL_SERVER_ERROR)


logger = logging.getLogger(__name__)


class AttemptRecord(NamedTuple):
    """What happened to a call, a job or an event. `Message` and `Attempt` document the fields."""

    span_key: Any
    request: Request
    source: QueueSource
    sender: SenderIdentity
    received_at: float
    started_at: float | None
    duration_seconds: float
    outcome: HttpResponse | RequestFailure | None
    decision: Any
    served_by: str = ""
    upload: BodyStream | None = None
    """The streamed body of a request-reply call. If it breaks off, the app is not to blame."""


class Telemetry:
    """Passes each record to the metrics, the load report, the journal, the tracer and the log."""

    def __init__(self, sender: Sender, counters: InboundCounters, admission: Admission) -> None:
        self._clock = sender.clock
        self._metrics = sender.metrics
        self._journal = sender.journal
        self._stats = sender.stats_recorder
        self._tracer = sender.tracer
        self._counters = counters
        self._admission = admission

    def emit(self, record: AttemptRecord) -> None:
        span_key, request, source, _, received_at, started_at, seconds, outcome, decision, served_by, _ = record
        topic = source.topic
        now = self._clock.monotonic()
        if started_at is not None:
            self._journal.record_attempt(
                request=request,
                topic=topic,
                fetched_at=received_at,
                started_at=started_at,
                ended_at=now,
                outcome=outcome,
                decision=decision,
            )
            self._record_golden_metrics(record, now)
        if outcome is not None:
            if isinstance(outcome, RequestFailure):
                self._metrics.record_handled(request.event or topic, outcome.kind.label, seconds)
            elif outcome.stream is not None and request.protocol == GRPC:
                outcome.stream.add_done_callback(partial(self._count_grpc_stream, topic, seconds))
            else:
                self._metrics.record_handled(request.event or topic, str(outcome.effective_status), seconds)
            if isinstance(outcome, HttpResponse) or outcome.kind is not FailureKind.CONNECTION_REFUSED:
                self._counters.record_duration(topic, seconds)
            if self._tracer is not None:
                self._tracer.end_attempt(span_key, request, topic, outcome, decision)
        if served_by:
            self._journal.record_event(request.id, now, "repeated", topic, f"{served_by} had already responded")
        if decision is not outcome and not isinstance(decision, Completion):
            self._record_failure(record, now)

    def _count_grpc_stream(self, topic: str, seconds: float, body: BodyStream) -> None:
        self._metrics.record_handled(topic, str(body.grpc_status.http_status), seconds)

    def _record_failure(self, record: AttemptRecord, now: float) -> None:
        request = record.request
        topic = record.source.topic
        outcome = record.outcome
        decision = record.decision
        if isinstance(decision, RetryAfterDelay) and decision.is_throttled:
            self._metrics.count("throttled")
            self._counters.record_throttled(topic)
        elif isinstance(decision, RetryAfterDelay):
            self._metrics.count("deferred" if decision.is_deferral else "retried")
        elif isinstance(decision, SendToDeadLetters):
            description = f"{decision.reason}: {decision.detail}"
            self._journal.record_event(request.id, now, "dead", topic, description)
            if self._tracer is not None:
                self._tracer.record_event(request.headers, "dead", topic, request.id, description)
        if outcome is None or isinstance(decision, HttpResponse) or _is_excused(record):
            return
        if isinstance(decision, RetryAfterDelay):
            if not record.source.ordered:  # an ordered message stays in its queue, where the autoscaler counts it
                self._counters.record_retry(topic, now + decision.delay_seconds)
            if decision.is_deferral:
                return
            logger.warning(
                "%s (%s) %s; attempt %d follows in %d s",
                request.event or f"{request.method} {request.target.decode('latin-1')}",
                request.id, self._describe_outcome(record, outcome), decision.request.attempt, decision.delay_seconds,
            )  # fmt: skip
        self._counters.record_failure(topic, outcome)

    def _describe_outcome(self, record: AttemptRecord, outcome: HttpResponse | RequestFailure) -> str:
        if isinstance(outcome, HttpResponse) or outcome.status is not None:
            return f"failed with status {outcome.status}"
        if outcome.kind is not FailureKind.TIMEOUT:
            return f"failed: {outcome.detail}"
        timeout = record.source.get_timeout(record.request, self._admission.timeouts)
        return (
            f"exceeded its timeout of {timeout:g} s (MESHQ_APP_TIMEOUT, unless its path or subscription has one) "
            "and will be retried, although the app may still complete it; "
            f"the concurrency limit for jobs and events is now {self._admission.adaptive_limit.limit}"
        )

    def _record_golden_metrics(self, record: AttemptRecord, now: float) -> None:
        """Count the attempt for `meshq stat`.

        A request-reply call fails if it gets no response, a 5xx status or its gRPC equivalent, or a truncated stream.
        A durable message fails if it is retried or dead-lettered. A deferral is not counted.
        """
        _, request, source, sender, received_at, _, seconds, outcome, decision, _, _ = record
        result = decision.response if isinstance(decision, Completion) else decision
        now_ms = self._clock.mesh_ms()
        is_durable = request.is_durable
        stream = None
        has_timed_out = not (is_durable or request.mirrored) and now_ms >= (request.deadline_ms or now_ms + 1)
        if has_timed_out and outcome is not None:
            failure = ""  # only the processing time is recorded
        elif isinstance(result, HttpResponse):
            failure = describe_failure(result) if result.effective_status >= _SERVER_ERROR else ""
            if not (failure or is_durable):
                stream = result.stream  # whether the call succeeds is known only when its stream ends
        elif _is_excused(record) or (isinstance(decision, RetryAfterDelay) and decision.is_deferral):
            return
        else:
            failure = _describe_failure(outcome, result)
        if source.holds_results:
            return
        series = source.topic, sender.name, request.event, False
        stats = self._stats.get_series(series, now)
        if outcome is not None:
            add_sample(stats.processing, seconds)
        if has_timed_out:
            return  # the caller has already counted this call as a timeout
        if stream is None:
            stats.requests += 1
        else:
            stream.add_done_callback(partial(self._record_stream_end, series, record.upload))
        if failure:
            stats.failures += 1
            stats.last_failure = failure
        is_replayed = is_durable and (request.replays or request.durable.replay_ms)
        delay_seconds = request.durable.delay_seconds if is_durable else 0
        # The sending time of a retried or replayed message is that of its first attempt, so its queue wait is unknown.
        is_first_attempt = request.attempt == 1 and not is_replayed
        sent_ms = get_sent_ms(request)
        if outcome is not None and is_first_attempt and sent_ms is not None and self._clock.is_synchronized:
            # The clocks differ slightly, but the message has taken at least as long as it has been in this sidecar.
            latency_seconds = max((now_ms - sent_ms) / 1000 - delay_seconds, now - received_at)
            add_sample(stats.latency, latency_seconds)
            add_sample(stats.queue_wait, latency_seconds - seconds)

    def _record_stream_end(
        self, series: tuple[str, str, str, bool], upload: BodyStream | None, body: BodyStream
    ) -> None:
        stats = self._stats.get_series(series, self._clock.monotonic())
        stats.requests += 1
        if body.outcome is StreamOutcome.ABORTED and not (upload is not None and upload.error):
            stats.failures += 1
            stats.last_failure = "stream-aborted"
        elif (status := find_status(body.trailers)) is not None and status.http_status >= _SERVER_ERROR:
            stats.failures += 1
            stats.last_failure = status.name


def _is_excused(record: AttemptRecord) -> bool:
    """Return whether the app is not to blame: it has not seen the message, or the caller has left."""
    decision = record.decision
    return (
        isinstance(decision, Requeue | DropRequest)
        or (isinstance(decision, Release) and decision.reason is not ReleaseReason.RETRY)
        or (isinstance(decision, RetryAfterDelay) and (record.outcome is None or decision.request is record.request))
        or (record.upload is not None and record.upload.error != "")
    )


def _describe_failure(outcome: HttpResponse | RequestFailure | None, decision: object) -> str:
    if outcome is not None:
        return describe_failure(outcome)
    if isinstance(decision, Problem):
        return decision.code.value
    return decision.reason if isinstance(decision, SendToDeadLetters) else "not started"
