"""ports.Spans on the OpenTelemetry SDK, which exports spans to a collector over OTLP.

The spans of one message, all in the trace of its sender:

    call or send   the sender's sidecar: until the answer, or until the message is accepted
    wait           from then until an instance hands the message to its app; has the event `fetched`
    handle         one attempt at the app; the parent of the app's own spans
    retry          the delay before the next attempt
    dead, replay, result    moments without a duration

A message without a valid `traceparent` starts a trace, at the first sidecar that has tracing enabled. The id of that
trace is derived from the message id, so that all attempts share one trace and one sampling decision.

Most messages are not sampled. They cost only a look at `traceparent`, or a sampling decision if that header is missing.
They get no span, because one SDK span takes longer than everything else a sidecar does with a message.
"""

import asyncio
import threading
from collections.abc import Hashable, Mapping
from hashlib import blake2s

from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import Span, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.sdk.trace.id_generator import RandomIdGenerator
from opentelemetry.sdk.trace.sampling import ParentBased
from opentelemetry.trace import NonRecordingSpan, SpanContext, SpanKind, Status, StatusCode, TraceFlags
from opentelemetry.trace.propagation import set_span_in_context

from meshq import __version__
from meshq.core.delivery.decisions import Again, Bury
from meshq.core.diagnostics.journal import sent_ms
from meshq.core.http import TRACE_CONTEXT, Failed, Headers, HttpResponse, header, valid_traceparent
from meshq.core.protocol.call import Call
from meshq.core.protocol.message import Request
from meshq.interfaces import Clock

LAST_SPANS = 2.0
"""Most seconds that `close` waits for the last spans to be exported."""
SLACK = 0.002
"""Seconds by which a reading of mesh time may lag through rounding to whole milliseconds. Within this slack the largest
offset is the most accurate."""
_FIELD = b"traceparent"

Attributes = dict[str, str | int]
Parent = bytes | int
"""A valid `traceparent`, or the id of the trace to start."""


class _Ids(RandomIdGenerator):
    """Gives the SDK a trace id that was chosen beforehand, because the sampling decision was made on that id."""

    trace_id = 0

    def generate_trace_id(self) -> int:
        return self.trace_id


class OtelSpans:
    """`system` is the broker's name for the attribute `messaging.system`, or "" if unknown."""

    def __init__(self, resource: Mapping[str, str], clock: Clock, system: str) -> None:
        self._ids = _Ids()
        self._provider = TracerProvider(
            resource=Resource.create(resource), id_generator=self._ids, shutdown_on_exit=False
        )
        self._provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
        self._tracer = self._provider.get_tracer("meshq", __version__)
        self._sampler = self._provider.sampler
        self._heeds_parents = isinstance(self._sampler, ParentBased)
        self._clock = clock
        self._system = system
        self._offset = 0.0
        """Seconds from the monotonic clock to mesh time."""
        self._sent: dict[str, Span] = {}
        """Message id -> its open span at the sender."""
        self._tried: dict[Hashable, Span] = {}

    async def close(self) -> None:
        ending = threading.Thread(target=self._provider.shutdown, daemon=True)
        ending.start()
        await asyncio.to_thread(ending.join, LAST_SPANS)

    # --- sending --------------------------------------------------------------------------------------------------------

    def call(self, call: Call, ident: str) -> Call:
        parent = _parent(call.headers, ident)
        if not self._is_sampled(parent):
            return call if isinstance(parent, bytes) else call._replace(headers=self._unsampled(call.headers, parent))
        operation, service = "call" if call.durable is None else "send", call.address.service
        kind = SpanKind.CLIENT if call.durable is None else SpanKind.PRODUCER
        attributes: Attributes = {
            "messaging.operation.name": operation,
            "server.address": service,
            "http.request.method": call.method,
            "url.path": call.target.partition(b"?")[0].decode("latin-1"),
        }
        headers = self._send(call.headers, parent, ident, f"{operation} {service}", kind, attributes)
        return call._replace(headers=headers)

    def publish(self, headers: Headers, ident: str, event_topic: str) -> Headers:
        parent = _parent(headers, ident)
        if not self._is_sampled(parent):
            return self._unsampled(headers, parent)
        attributes: Attributes = {"messaging.operation.name": "publish"}
        return self._send(headers, parent, ident, f"publish {event_topic}", SpanKind.PRODUCER, attributes)

    def _send(
        self, headers: Headers, parent: Parent, ident: str, name: str, kind: SpanKind, attributes: Attributes
    ) -> Headers:
        attributes |= {"messaging.message.id": ident, "messaging.operation.type": "send"}
        span = self._begin(parent, name, kind, attributes)
        if span is None:
            return self._unsampled(headers, parent)
        self._sent[ident] = span
        return _with(headers, parent, span)

    def _is_sampled(self, parent: Parent) -> bool:
        """The sampling decision, as far as it is known without a span."""
        if isinstance(parent, bytes):
            return not self._heeds_parents or parent[53:55] != b"00"
        return bool(self._sampler.should_sample(None, parent, "").decision.is_sampled())

    def _unsampled(self, headers: Headers, parent: Parent) -> Headers:
        """The headers of a message without a span. A new trace carries the decision not to sample it."""
        if isinstance(parent, bytes):
            return headers
        return _replace_parent(headers, parent, _traceparent(parent, self._ids.generate_span_id(), 0))

    def sent(self, ident: str, topic: str, code: str) -> None:
        span = self._sent.pop(ident, None)
        if span is None:
            return
        if topic:
            span.set_attribute("messaging.destination.name", topic)
        if code.isdigit():
            span.set_attribute("http.response.status_code", int(code))
        if code >= "4" and code != "no-subscriber":
            _fail(span, code)
        span.end(self._ns(self._clock.monotonic()))

    # --- receiving ------------------------------------------------------------------------------------------------------

    def start(self, which: Hashable, request: Request, topic: str, fetched: float) -> Request:
        parent = _parent(request.headers, request.id)
        if not self._is_sampled(parent):
            if isinstance(parent, bytes):
                return request
            return request._replace(headers=self._unsampled(request.headers, parent))
        kind = SpanKind.CONSUMER if request.durable else SpanKind.SERVER
        now = self._ns(self._clock.monotonic())
        span = self._begin(parent, f"handle {topic}", kind, _of(request, topic), now)
        if span is None:
            return request
        self._wait(parent, request, topic, self._ns(fetched), now)
        self._tried[which] = span
        return request._replace(headers=_with(request.headers, parent, span))

    def tried(
        self, which: Hashable, request: Request, topic: str, outcome: HttpResponse | Failed, then: object
    ) -> None:
        span = self._tried.pop(which, None)
        if span is None:
            return
        now = self._ns(self._clock.monotonic())
        if isinstance(outcome, HttpResponse):
            span.set_attribute("http.response.status_code", outcome.status)
            if outcome.status >= 500 or isinstance(then, Again | Bury):
                _fail(span, str(outcome.status))
        else:
            _fail(span, outcome.failure.value, outcome.detail)
        span.end(now)
        if isinstance(then, Again):
            parent, attributes = _parent(request.headers, request.id), _of(request, topic)
            held = self._begin(parent, f"retry {topic}", SpanKind.INTERNAL, attributes, now)
            if held is not None:
                held.end(now + then.delay * 10**9)

    def _wait(self, parent: Parent, request: Request, topic: str, fetched: int, now: int) -> None:
        """The time of a requeue is unknown, so the wait of a retried or replayed message starts at its fetch."""
        since = sent_ms(request) if request.attempt == 1 and not request.replays else None
        fetched = min(fetched, now)  # the offset to mesh time may have grown between their conversions
        began = fetched if since is None else min(since * 10**6, fetched)
        span = self._begin(parent, f"wait {topic}", SpanKind.INTERNAL, _of(request, topic), began)
        if span is not None:
            span.add_event("fetched", timestamp=fetched)
            span.end(now)

    def happened(self, headers: Headers, what: str, topic: str, ident: str, failed: str = "") -> None:
        attributes: Attributes = {"messaging.message.id": ident, "messaging.destination.name": topic}
        span = self._begin(_parent(headers, ident), f"{what} {topic}", SpanKind.INTERNAL, attributes)
        if span is not None:
            if failed:
                _fail(span, what, failed)
            span.end(self._ns(self._clock.monotonic()))

    # --- spans ----------------------------------------------------------------------------------------------------------

    def _begin(
        self, parent: Parent, name: str, kind: SpanKind, attributes: Attributes, at: int | None = None
    ) -> Span | None:
        """None if the span is not sampled."""
        context = None
        if isinstance(parent, int):
            self._ids.trace_id = parent
        else:
            flags = int(parent[53:55], 16)
            if self._heeds_parents and not flags & TraceFlags.SAMPLED:
                return None
            above = SpanContext(int(parent[3:35], 16), int(parent[36:52], 16), True, TraceFlags(flags))
            context = set_span_in_context(NonRecordingSpan(above))
        began = self._ns(self._clock.monotonic()) if at is None else at
        if self._system:
            attributes["messaging.system"] = self._system
        span = self._tracer.start_span(name, context, kind, attributes, start_time=began)
        return span if isinstance(span, Span) and span.get_span_context().trace_flags.sampled else None

    def _ns(self, at: float) -> int:
        """Convert monotonic seconds to mesh time in nanoseconds, so that spans from several machines line up."""
        offset = self._clock.mesh_ms() / 1000 - self._clock.monotonic()
        if offset > self._offset or offset < self._offset - SLACK:
            self._offset = offset
        return int((at + self._offset) * 1e9)


def _of(request: Request, topic: str) -> Attributes:
    attributes: Attributes = {
        "messaging.message.id": request.id,
        "messaging.destination.name": topic,
        "messaging.operation.name": "handle",
        "messaging.operation.type": "process",
        "http.request.method": request.method,
        "url.path": request.target.partition(b"?")[0].decode("latin-1"),
    }
    if request.attempt > 1:
        attributes["http.request.resend_count"] = request.attempt - 1
    return attributes


def _fail(span: Span, kind: str, detail: str = "") -> None:
    span.set_attribute("error.type", kind)
    span.set_status(Status(StatusCode.ERROR, detail or None))


def _parent(headers: Headers, message_id: str) -> Parent:
    value = header(headers, _FIELD)
    if value is not None and valid_traceparent(value):
        return value
    return int.from_bytes(blake2s(message_id.encode(), digest_size=16).digest())


def _with(headers: Headers, parent: Parent, span: Span) -> Headers:
    """The headers with a `traceparent` that names `span` as the parent."""
    context = span.get_span_context()
    return _replace_parent(headers, parent, _traceparent(context.trace_id, context.span_id, context.trace_flags))


def _replace_parent(headers: Headers, parent: Parent, traceparent: bytes) -> Headers:
    """A new trace also drops `tracestate` (W3C Trace Context, section 4.2)."""
    dropped = (_FIELD,) if isinstance(parent, bytes) else TRACE_CONTEXT
    return [*(field for field in headers if field[0].lower() not in dropped), (_FIELD, traceparent)]


def _traceparent(trace_id: int, span_id: int, flags: int) -> bytes:
    return b"00-%032x-%016x-%02x" % (trace_id, span_id, flags)
