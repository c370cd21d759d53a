"""The `Tracer` implementation on the OpenTelemetry SDK, which exports spans to a collector over OTLP.

A message produces these spans, all in the trace of its sender:

    call or send   in the sender's sidecar: until the response arrives or the message is accepted
    wait           queue time, until an instance passes the message to its app; has the event `fetched`
    handle         one attempt in the app; the parent of the app's own spans
    children       a part of `handle` in which a job waits for its children
    retry          the delay before the next attempt
    dead, replay, result    instantaneous spans

If the response is streamed, `call` and `handle` get the event `response` at its head, and last until the stream ends.

A message without a valid `traceparent` starts a trace at the first sidecar that has tracing enabled. The trace ID is
derived from the message ID, so that all attempts share one trace and one sampling decision.

Most messages are not sampled. They cost only a check of `traceparent`, or a sampling decision if that header is
missing. They get no span, because creating one SDK span takes longer than all of the sidecar's other work on a message.
"""

import asyncio
import logging
import threading
from collections.abc import Hashable, Mapping
from hashlib import blake2s

from msgspec.structs import replace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import Span, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.sdk.trace.id_generator import RandomIdGenerator
from opentelemetry.sdk.trace.sampling import ParentBased
from opentelemetry.trace import NonRecordingSpan, SpanContext, SpanKind, Status, StatusCode, TraceFlags
from opentelemetry.trace.propagation import set_span_in_context

from meshq import __version__
from meshq.core.delivery.decisions import CancelRequest, RetryAfterDelay, SendToDeadLetters
from meshq.core.diagnostics.journal import get_sent_ms
from meshq.core.diagnostics.redaction import REDACTED
from meshq.core.http.grpc import Status as GrpcStatus
from meshq.core.http.messages import (
    TRACE_CONTEXT_HEADERS,
    Headers,
    HttpResponse,
    RequestFailure,
    get_header,
    is_valid_traceparent,
)
from meshq.core.http.streams import StreamSummary
from meshq.core.jobs.child_waits import ChildWaits
from meshq.core.protocol.call import Call
from meshq.core.protocol.message import Request
from meshq.interfaces import Clock

FLUSH_TIMEOUT_SECONDS = 2.0
"""Maximum time that `close` waits for the remaining spans to be exported."""
CLOCK_OFFSET_TOLERANCE_SECONDS = 0.002
"""Tolerance for jitter in the offset between mesh time and the monotonic clock.

Mesh time (the registry's clock) is rounded down to milliseconds, so a decrease of the offset within this tolerance is
ignored as a rounding error.
"""
_TRACEPARENT_HEADER = b"traceparent"
# Its value is `00-<trace ID>-<span ID>-<flags>`, in hexadecimal.
_TRACE_ID_FIELD = slice(3, 35)
_SPAN_ID_FIELD = slice(36, 52)
_FLAGS_FIELD = slice(53, 55)

SpanAttributes = dict[str, str | int]
SpanParent = bytes | int
"""The parent of a span: a valid `traceparent` header value, or the trace ID for a new trace."""


def _redact_log_arguments(record: logging.LogRecord) -> bool:
    record.args = tuple(REDACTED for _ in record.args or ())
    return True


# This logger quotes a malformed entry of OTEL_EXPORTER_OTLP_HEADERS, which usually holds a token.
logging.getLogger("opentelemetry.util.re").addFilter(_redact_log_arguments)


class _PresetIdGenerator(RandomIdGenerator):
    """An ID generator that returns a preset trace ID, so that a new trace keeps the ID that was used to sample it."""

    trace_id = 0

    def generate_trace_id(self) -> int:
        return self.trace_id


class OtelTracer:
    """A `Tracer` that exports spans over OTLP/HTTP.

    Args:
        resource: OpenTelemetry resource attributes.
        clock: The source of span timestamps.
        messaging_system: The value of the `messaging.system` attribute; "" omits it.
    """

    def __init__(self, resource: Mapping[str, str], clock: Clock, messaging_system: str) -> None:
        self._id_generator = _PresetIdGenerator()
        self._provider = TracerProvider(
            resource=Resource.create(resource), id_generator=self._id_generator, shutdown_on_exit=False
        )
        self._provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
        self._tracer = self._provider.get_tracer("meshq", __version__)
        self._sampler = self._provider.sampler
        self._is_parent_based = isinstance(self._sampler, ParentBased)
        self._clock = clock
        self._messaging_system = messaging_system
        self._mesh_offset_seconds = 0.0
        """Offset from the monotonic clock to mesh time, in seconds."""
        self._send_spans: dict[str, list[Span]] = {}
        """Open sender-side spans by message ID, oldest first. The submissions of a job share one ID."""
        self._attempt_spans: dict[Hashable, Span] = {}
        self._stream_spans: dict[Hashable, Span] = {}
        """Spans of either side whose response is being streamed."""

    async def close(self) -> None:
        shutdown_thread = threading.Thread(target=self._provider.shutdown, daemon=True)
        shutdown_thread.start()
        await asyncio.to_thread(shutdown_thread.join, FLUSH_TIMEOUT_SECONDS)

    # --- sending ------------------------------------------------------------------------------------------------------

    def start_call(self, call: Call, message_id: str) -> Call:
        parent = _get_parent(call.headers, message_id)
        if not self._may_be_sampled(parent):
            if isinstance(parent, bytes):  # the message already has a `traceparent`
                return call
            return replace(call, headers=self._build_unsampled_headers(call.headers, parent))
        operation = "call" if call.job is None else "send"
        service = call.address.service
        kind = SpanKind.CLIENT if call.job is None else SpanKind.PRODUCER
        attributes: SpanAttributes = {
            "messaging.operation.name": operation,
            "server.address": service,
            "http.request.method": call.method,
            "url.path": call.target.partition(b"?")[0].decode("latin-1"),
        }
        headers = self._start_send_span(
            headers=call.headers,
            parent=parent,
            message_id=message_id,
            name=f"{operation} {service}",
            kind=kind,
            attributes=attributes,
        )
        return replace(call, headers=headers)

    def start_publish(self, headers: Headers, message_id: str, event_topic: str) -> Headers:
        parent = _get_parent(headers, message_id)
        if not self._may_be_sampled(parent):
            return self._build_unsampled_headers(headers, parent)
        attributes: SpanAttributes = {"messaging.operation.name": "publish"}
        return self._start_send_span(
            headers=headers,
            parent=parent,
            message_id=message_id,
            name=f"publish {event_topic}",
            kind=SpanKind.PRODUCER,
            attributes=attributes,
        )

    def _start_send_span(
        self,
        headers: Headers,
        parent: SpanParent,
        message_id: str,
        name: str,
        kind: SpanKind,
        attributes: SpanAttributes,
    ) -> Headers:
        attributes |= {"messaging.message.id": message_id, "messaging.operation.type": "send"}
        span = self._start_span(parent, name, kind, attributes)
        if span is None:
            return self._build_unsampled_headers(headers, parent)
        self._send_spans.setdefault(message_id, []).append(span)
        return _inject_span(headers, parent, span)

    def _may_be_sampled(self, parent: SpanParent) -> bool:
        """Return whether the message may be sampled, as far as can be determined without creating a span."""
        if isinstance(parent, bytes):
            return not self._is_parent_based or parent[_FLAGS_FIELD] != b"00"
        return bool(self._sampler.should_sample(parent_context=None, trace_id=parent, name="").decision.is_sampled())

    def _build_unsampled_headers(self, headers: Headers, parent: SpanParent) -> Headers:
        """Return the headers for an unsampled message. A new trace gets a `traceparent` with sampling off."""
        if isinstance(parent, bytes):
            return headers
        return _replace_parent(
            headers, parent, _format_traceparent(parent, self._id_generator.generate_span_id(), flags=0)
        )

    def end_send(self, message_id: str, topic: str, code: str, response: HttpResponse | None = None) -> None:
        if message_id not in self._send_spans:
            return
        span, *newer_spans = self._send_spans.pop(message_id)
        if newer_spans:
            self._send_spans[message_id] = newer_spans
        if topic:
            span.set_attribute("messaging.destination.name", topic)
        if code.isdigit():
            span.set_attribute("http.response.status_code", int(code) if response is None else response.status)
        if code == "client-closed":
            span.set_attribute("meshq.cancelled", True)
        elif code == "withdrawn":
            span.set_attribute("meshq.withdrawn", True)
        elif response is not None and response.grpc_status is not None:
            _set_grpc_status(span, response.grpc_status)
        elif _is_failure(code):
            _set_error(span, code)
        has_stream = response is not None and response.stream is not None
        self._end_span_unless_streaming(message_id, span, self._to_mesh_ns(self._clock.monotonic()), has_stream)

    # --- receiving ----------------------------------------------------------------------------------------------------

    def start_attempt(self, attempt_key: Hashable, request: Request, topic: str, fetched_at: float) -> Request:
        parent = _get_parent(request.headers, request.id)
        if not self._may_be_sampled(parent):
            if isinstance(parent, bytes):  # the message already has a `traceparent`
                return request
            return replace(request, headers=self._build_unsampled_headers(request.headers, parent))
        kind = SpanKind.CONSUMER if request.is_durable else SpanKind.SERVER
        now_ns = self._to_mesh_ns(self._clock.monotonic())
        span = self._start_span(parent, f"handle {topic}", kind, _build_attributes(request, topic), now_ns)
        if span is None:
            return request
        self._record_wait_span(parent, request, topic, self._to_mesh_ns(fetched_at), now_ns)
        self._attempt_spans[attempt_key] = span
        return replace(request, headers=_inject_span(request.headers, parent, span))

    def end_attempt(
        self,
        attempt_key: Hashable,
        request: Request,
        topic: str,
        outcome: HttpResponse | RequestFailure,
        decision: object,
        child_waits: ChildWaits,
    ) -> None:
        span = self._attempt_spans.pop(attempt_key, None)
        if span is None:
            return
        now_ns = self._to_mesh_ns(self._clock.monotonic())
        if isinstance(outcome, HttpResponse):
            span.set_attribute("http.response.status_code", outcome.status)
            if isinstance(decision, RetryAfterDelay) and decision.is_deferral:
                span.set_attribute("meshq.deferred", True)
            elif outcome.grpc_status is not None:
                _set_grpc_status(span, outcome.grpc_status)
            elif outcome.status >= 500 or isinstance(decision, RetryAfterDelay | SendToDeadLetters):
                _set_error(span, str(outcome.status))
        elif isinstance(decision, CancelRequest):
            span.set_attribute("meshq.cancelled", True)
        else:
            _set_error(span, outcome.kind.label, outcome.detail)
        self._record_child_wait_spans(span, request, topic, child_waits)
        has_stream = isinstance(decision, HttpResponse) and decision.stream is not None
        self._end_span_unless_streaming(attempt_key, span, now_ns, has_stream)
        if isinstance(decision, RetryAfterDelay):
            parent = _get_parent(request.headers, request.id)
            attributes = _build_attributes(request, topic)
            retry_span = self._start_span(parent, f"retry {topic}", SpanKind.INTERNAL, attributes, now_ns)
            if retry_span is not None:
                retry_span.end(now_ns + decision.delay_seconds * 10**9)

    def _record_child_wait_spans(self, attempt_span: Span, request: Request, topic: str, waits: ChildWaits) -> None:
        context = attempt_span.get_span_context()
        for wait in waits:
            parent = _format_traceparent(context.trace_id, context.span_id, context.trace_flags)
            attributes = _build_attributes(request, topic) | {"meshq.waited_ms": round(wait.seconds * 1000)}
            start_ns = self._to_mesh_ns(wait.started_at)
            span = self._start_span(parent, f"children {topic}", SpanKind.INTERNAL, attributes, start_ns)
            if span is not None:
                span.end(self._to_mesh_ns(wait.ended_at))

    def _record_wait_span(self, parent: SpanParent, request: Request, topic: str, fetched_ns: int, now_ns: int) -> None:
        """Record a span for the time that the message waited before it was passed to the app.

        For a retry or a dead-letter replay, the span starts when the sidecar received it, because the time at which it
        re-entered its queue is unknown.
        """
        sent_at_ms = get_sent_ms(request) if request.attempt == 1 and not request.replays else None
        fetched_ns = min(fetched_ns, now_ns)  # the offset to mesh time may have grown between their conversions
        start_ns = fetched_ns if sent_at_ms is None else min(sent_at_ms * 10**6, fetched_ns)
        span = self._start_span(parent, f"wait {topic}", SpanKind.INTERNAL, _build_attributes(request, topic), start_ns)
        if span is not None:
            span.add_event("fetched", timestamp=fetched_ns)
            span.end(now_ns)

    def record_event(self, headers: Headers, event: str, topic: str, message_id: str, error: str = "") -> None:
        attributes: SpanAttributes = {"messaging.message.id": message_id, "messaging.destination.name": topic}
        span = self._start_span(_get_parent(headers, message_id), f"{event} {topic}", SpanKind.INTERNAL, attributes)
        if span is not None:
            if error:
                _set_error(span, event, error)
            span.end(self._to_mesh_ns(self._clock.monotonic()))

    # --- spans --------------------------------------------------------------------------------------------------------

    def _end_span_unless_streaming(self, key: Hashable, span: Span, now_ns: int, has_stream: bool) -> None:
        if has_stream:
            span.add_event("response", timestamp=now_ns)
            self._stream_spans[key] = span
        else:
            span.end(now_ns)

    def end_stream(self, key: Hashable, summary: StreamSummary) -> None:
        span = self._stream_spans.pop(key, None)
        if span is None:
            return
        span.set_attribute("meshq.stream.outcome", summary.outcome.value)
        span.set_attribute("http.response.body.size", summary.response_bytes)
        if summary.request_bytes:
            span.set_attribute("http.request.body.size", summary.request_bytes)
        if summary.error:
            _set_error(span, "stream-aborted", summary.error)
        elif summary.grpc_status is not None:
            _set_grpc_status(span, summary.grpc_status)
        span.end(self._to_mesh_ns(self._clock.monotonic()))

    def _start_span(
        self, parent: SpanParent, name: str, kind: SpanKind, attributes: SpanAttributes, at_ns: int | None = None
    ) -> Span | None:
        """Start a span. Return None if it is not sampled."""
        context = None
        if isinstance(parent, int):  # a new trace
            self._id_generator.trace_id = parent
        else:
            flags = int(parent[_FLAGS_FIELD], 16)
            if self._is_parent_based and not flags & TraceFlags.SAMPLED:
                return None
            parent_context = SpanContext(
                trace_id=int(parent[_TRACE_ID_FIELD], 16),
                span_id=int(parent[_SPAN_ID_FIELD], 16),
                is_remote=True,
                trace_flags=TraceFlags(flags),
            )
            context = set_span_in_context(NonRecordingSpan(parent_context))
        start_ns = self._to_mesh_ns(self._clock.monotonic()) if at_ns is None else at_ns
        if self._messaging_system:
            attributes["messaging.system"] = self._messaging_system
        span = self._tracer.start_span(name, context, kind, attributes, start_time=start_ns)
        return span if isinstance(span, Span) and span.get_span_context().trace_flags.sampled else None

    def _to_mesh_ns(self, monotonic_time: float) -> int:
        """Convert monotonic seconds to mesh time in nanoseconds, so that spans from several machines line up."""
        offset = self._clock.mesh_ms() / 1000 - self._clock.monotonic()
        if offset > self._mesh_offset_seconds or offset < self._mesh_offset_seconds - CLOCK_OFFSET_TOLERANCE_SECONDS:
            self._mesh_offset_seconds = offset
        return int((monotonic_time + self._mesh_offset_seconds) * 1e9)


def _build_attributes(request: Request, topic: str) -> SpanAttributes:
    attributes: SpanAttributes = {
        "messaging.message.id": request.id,
        "messaging.destination.name": topic,
        "messaging.operation.name": "handle",
        "messaging.operation.type": "process",
        "http.request.method": request.method,
        "url.path": request.target.partition(b"?")[0].decode("latin-1"),
    }
    if request.attempt_number > 1:
        attributes["http.request.resend_count"] = request.attempt_number - 1
    return attributes


def _is_failure(code: str) -> bool:
    """Return whether an HTTP status or a mesh error code fails the sender's span."""
    return int(code) >= 400 if code.isdigit() else code not in ("", "no-subscriber")


def _set_error(span: Span, kind: str, detail: str = "") -> None:
    span.set_attribute("error.type", kind)
    span.set_status(Status(StatusCode.ERROR, detail or None))


def _set_grpc_status(span: Span, status: GrpcStatus) -> None:
    """As for HTTP, any error fails the caller's span, but only a server error fails the server's."""
    span.set_attributes({"rpc.system": "grpc", "rpc.grpc.status_code": int(status)})
    if status.http_status >= (400 if span.kind is SpanKind.CLIENT else 500):
        _set_error(span, status.name)


def _get_parent(headers: Headers, message_id: str) -> SpanParent:
    value = get_header(headers, _TRACEPARENT_HEADER)
    if value is not None and is_valid_traceparent(value):
        return value
    return int.from_bytes(blake2s(message_id.encode(), digest_size=16).digest())


def _inject_span(headers: Headers, parent: SpanParent, span: Span) -> Headers:
    """Return the headers with a `traceparent` that names `span` as the parent."""
    context = span.get_span_context()
    return _replace_parent(headers, parent, _format_traceparent(context.trace_id, context.span_id, context.trace_flags))


def _replace_parent(headers: Headers, parent: SpanParent, traceparent: bytes) -> Headers:
    """Replace `traceparent`. A new trace also drops `tracestate` (W3C Trace Context, section 4.2)."""
    dropped_headers = (_TRACEPARENT_HEADER,) if isinstance(parent, bytes) else TRACE_CONTEXT_HEADERS
    other_headers = [(name, value) for name, value in headers if name.lower() not in dropped_headers]
    return [*other_headers, (_TRACEPARENT_HEADER, traceparent)]


def _format_traceparent(trace_id: int, span_id: int, flags: int) -> bytes:
    return b"00-%032x-%016x-%02x" % (trace_id, span_id, flags)
