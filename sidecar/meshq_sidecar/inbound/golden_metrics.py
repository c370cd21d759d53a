"""Records the outcome and latency of each attempt for the golden metrics (`meshq stat`)."""

from functools import partial
from http import HTTPStatus

from meshq.core.delivery.decisions import (
    Completion,
    DropRequest,
    Republish,
    RepublishReason,
    Requeue,
    RetryAfterDelay,
    SendToDeadLetters,
)
from meshq.core.diagnostics.journal import get_sent_ms
from meshq.core.errors import Problem
from meshq.core.http import HttpResponse, RequestFailure
from meshq.core.protocol.cause import describe_failure
from meshq.core.registry.request_stats import StatsRecorder, add_sample
from meshq.core.streams import BodyStream, StreamOutcome
from meshq.interfaces import Clock
from meshq_sidecar.inbound.job import Job

_SERVER_ERROR = int(HTTPStatus.INTERNAL_SERVER_ERROR)


def record_request(
    recorder: StatsRecorder, clock: Clock, job: Job, outcome: HttpResponse | RequestFailure | None, decision: object
) -> None:
    """Count one attempt.

    A request-reply call fails if it gets no response, a 5xx status or a truncated stream. A durable message fails if it
    is retried or dead-lettered. A call that its caller cancels before the response is not counted.

    Args:
        recorder: The instance's request statistics.
        clock: The time source.
        job: The message.
        outcome: The app's response, or why there is none. None if the message was not sent to the app.
        decision: How the message is settled (see `meshq.core.delivery.decisions`).
    """
    result = decision.response if isinstance(decision, Completion) else decision
    request, now, now_ms = job.request, clock.monotonic(), clock.mesh_ms()
    has_timed_out = not (request.durable or request.mirrored) and now_ms >= (request.deadline_ms or now_ms + 1)
    stream = None
    if has_timed_out and outcome is not None:
        failure = ""  # only the processing time is recorded
    elif isinstance(result, HttpResponse):
        failure = describe_failure(result) if result.status >= _SERVER_ERROR else ""
        if result.stream is not None and not (failure or job.request.durable):
            stream = result.stream  # whether the call succeeds is known only when its stream ends
    elif (
        isinstance(result, Requeue | DropRequest)
        or (isinstance(result, Republish) and result.reason is not RepublishReason.RETRY)
        or (isinstance(result, RetryAfterDelay) and outcome is None)  # its selector excludes this version
        or _has_broken_upload(job)
    ):
        return  # the app is not to blame: another instance will get the message, or the caller has left
    else:
        failure = _describe_failure(outcome, result)
    if job.source.holds_results:
        return

    stats = recorder.get_series((job.source.topic, job.sender.name, request.event, False), now)
    if outcome is not None:
        processing_seconds = now - job.started_at
        add_sample(stats.processing, processing_seconds)
    if has_timed_out:
        return  # the caller has already counted this call as a timeout
    if stream is None:
        stats.requests += 1
    else:
        stream.add_done_callback(partial(_record_stream_end, recorder, clock, job))
    if failure:
        stats.failures += 1
        stats.last_failure = failure

    # The sending time of a retried or replayed message is that of its first attempt, so its queue wait is unknown.
    is_first_attempt = request.attempt == 1 and not request.replays and not request.replay_ms
    sent_ms = get_sent_ms(request)
    if outcome is not None and is_first_attempt and sent_ms is not None and clock.is_synchronized:
        # The two clocks differ slightly, but the message has taken at least as long as it has been in this sidecar.
        latency_seconds = max((now_ms - sent_ms) / 1000 - request.delay_seconds, now - job.received_at)
        add_sample(stats.latency, latency_seconds)
        add_sample(stats.queue_wait, latency_seconds - processing_seconds)


def _record_stream_end(recorder: StatsRecorder, clock: Clock, job: Job, body: BodyStream) -> None:
    stats = recorder.get_series((job.source.topic, job.sender.name, job.request.event, False), clock.monotonic())
    stats.requests += 1
    if body.outcome is StreamOutcome.ABORTED and not _has_broken_upload(job):
        stats.failures += 1
        stats.last_failure = "stream-aborted"


def _has_broken_upload(job: Job) -> bool:
    return job.accepts_stream and job.request_body is not None and job.request_body.error != ""


def _describe_failure(outcome: HttpResponse | RequestFailure | None, decision: object) -> str:
    if outcome is not None:
        return describe_failure(outcome)
    if isinstance(decision, Problem):
        return decision.code.value
    return decision.reason if isinstance(decision, SendToDeadLetters) else "not started"
