"""Implements `POST /v1/publish/<event>[@<major>]` for the sidecar and the control API.

A single event gets a 202 response once it is stored durably. A batch gets its response once every event has an outcome:
202 if any event was accepted, otherwise the status of the first rejection. Either response lists all outcomes. The path
determines the topic, even for an event in a batch that has a different type.

The code is callback-based, so an event needs no asyncio task.
"""

import json
from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from functools import lru_cache, partial
from typing import Any, NamedTuple
from urllib.parse import unquote

from meshq.core.blobs import BlobRef
from meshq.core.delivery.claim_check import BlobKind
from meshq.core.errors import Code, Problem, ProblemError, problem_error
from meshq.core.http import (
    TRACE_CONTEXT_HEADERS,
    Headers,
    HttpRequest,
    HttpResponse,
    SplitHeaders,
    get_header,
    method_not_allowed_response,
)
from meshq.core.interop.amqp_mapping import to_amqp_properties
from meshq.core.interop.celery import wrap_task
from meshq.core.names import EventAddress, InvalidNameError, parse_event
from meshq.core.protocol import topology
from meshq.core.protocol.call import parse_deadline_header, parse_delay_header, parse_key_header, parse_priority_header
from meshq.core.protocol.cloudevents import (
    AttributeDefaults,
    ContentMode,
    EncodedEvent,
    detect_content_mode,
    parse_batch,
    parse_binary_event,
    parse_json,
    parse_structured_event,
)
from meshq.core.protocol.message import Request
from meshq.core.protocol.message_codec import encode_request
from meshq.core.registry.instances import Snapshot
from meshq.core.streams import BodyStream
from meshq.core.subscriptions.routing import queues_to_activate
from meshq.core.traffic.routing import MAX_CACHED_ROUTES
from meshq.core.traffic.sinks import ORDERING_KEY_HEADER, EventSink, describe_target, to_native_event
from meshq.interfaces import HttpExchange, Publication
from meshq.messaging.durable_publisher import DurablePublisher, DurablePublishOutcome, OutcomeCallback
from meshq.messaging.sender import Sender

PATH_PREFIX = b"/v1/publish/"

MAX_BATCH_HEADER_BYTES = 8 * 1024
"""Maximum size of the request headers that are copied to every event of a batch.

Without this limit, a request could be amplified a thousandfold.
"""

ResponseCallback = Callable[[HttpResponse], None]

_JSON_CONTENT_TYPE = (b"Content-Type", b"application/json")


class _PublishContext(NamedTuple):
    """The values that all events of one publish request share, such as the topic and the deadline."""

    topic: str
    attribute_defaults: AttributeDefaults
    started_at: float
    """Monotonic time at which the request arrived."""
    now_ms: int
    """Mesh time at which the request arrived."""
    ordering_key: str
    delay_seconds: int
    deadline_ms: int | None
    priority: int | None
    idempotency_key_propagated: bool
    """Whether the publishing app received the idempotency key from another service."""


class EventPublisher:
    """Handles publish requests: parses the CloudEvents and publishes them durably.

    Args:
        sender: The identity and connections of this instance.
        publisher: Publishes the messages.
        activate: Called with the queue of each subscriber that has no instance, to trigger scale from zero.
        is_received_key: Returns whether the app received the given idempotency key from another service.
        sinks: External destinations. An event with an event sink is sent only there, not to subscribers in the mesh.
    """

    def __init__(
        self,
        sender: Sender,
        publisher: DurablePublisher,
        activate: Callable[[str], None],
        is_received_key: Callable[[bytes], bool] = lambda key: False,
        sinks: Iterable[EventSink] = (),
    ) -> None:
        self._sender = sender
        self._publisher = publisher
        self._claim_check = sender.claim_check
        self._clock = sender.clock
        self._service = sender.service
        self._activate_queue = activate
        self._snapshot: Snapshot | None = None
        self._queues_to_activate_cache: dict[str, tuple[str, ...]] = {}
        """Cached results of `queues_to_activate` for `_snapshot`, by routing key."""
        self._is_received_idempotency_key = is_received_key
        self._sinks_by_topic = {sink.event.topic: sink for sink in sinks}
        self._event_source = f"/{sender.service}".encode()
        self._generate_random_bytes = sender.random_bytes

    def handle(self, exchange: HttpExchange, request_headers: SplitHeaders, target: bytes) -> None:
        self.publish(exchange.request, request_headers, target, exchange.respond)

    def publish(
        self, request: HttpRequest, request_headers: SplitHeaders, target: bytes, on_response: ResponseCallback
    ) -> None:
        """Publish the event or batch in an HTTP request.

        `on_response` is called exactly once, possibly before this method returns. The events are published even if the
        client disconnects.
        """
        try:
            self._publish_request(request, request_headers, target, on_response)
        except ProblemError as error:
            on_response(error.problem.as_response())

    def _publish_request(
        self, request: HttpRequest, request_headers: SplitHeaders, target: bytes, on_response: ResponseCallback
    ) -> None:
        address = _parse_event_address(target.partition(b"?")[0])
        if request.method != b"POST":
            on_response(method_not_allowed_response(b"POST", "publish events with POST"))
            return
        content_mode = detect_content_mode(get_header(request_headers.headers, b"content-type"))
        context = self._build_context(address, request_headers)
        common_headers = self._build_common_headers(request_headers)
        if request.stream is not None:
            self._check_stream(request.stream, content_mode, context.topic)
        if content_mode is ContentMode.BATCHED:
            batch_headers = _filter_structured_headers(common_headers)
            if sum(len(name) + len(value) for name, value in batch_headers) > MAX_BATCH_HEADER_BYTES:
                detail = (
                    "the headers of a batch are copied to each of its events: "
                    f"send at most {MAX_BATCH_HEADER_BYTES} bytes of headers"
                )
                raise problem_error(Code.BAD_HEADER, detail)
            self._publish_batch(parse_batch(request.body), batch_headers, context, on_response)
            return
        event_id = self._generate_random_bytes(16).hex()
        if content_mode is ContentMode.STRUCTURED:
            event = parse_structured_event(
                parse_json(request.body),
                _filter_structured_headers(common_headers),
                event_id,
                context.attribute_defaults,
            )
        else:
            event = parse_binary_event(common_headers, request.body, event_id, context.attribute_defaults)
        on_outcome = partial(self._on_outcome, context, event_id, on_response)
        self._submit(event, event_id, context.ordering_key or event.key, context, on_outcome, request.stream)

    def _check_stream(self, stream: BodyStream, content_mode: ContentMode, topic: str) -> None:
        """Raise `ProblemError` if a body above MESHQ_MAX_BODY cannot be stored."""
        if content_mode is not ContentMode.BINARY:
            raise problem_error(
                Code.TOO_LARGE,
                "a structured event or a batch is parsed in memory, so it may not exceed MESHQ_MAX_BODY: send smaller "
                "batches, and send a large event in binary mode, which can use MESHQ_BLOB_URL",
            )
        if problem := self._claim_check.check_stream(stream, is_external=topic in self._sinks_by_topic):
            raise ProblemError(problem)

    def _submit(
        self,
        event: EncodedEvent,
        event_id: str,
        ordering_key: str,
        context: _PublishContext,
        on_outcome: OutcomeCallback,
        stream: BodyStream | None = None,
    ) -> None:
        """Publish an event, after storing its body if that is too large. Raises like `_build_publication`."""
        claim_check, topic = self._claim_check, context.topic
        if (
            claim_check.should_store(event.body, self._sender.broker.max_message_bytes)
            and topic not in self._sinks_by_topic
        ):
            event, stream = event._replace(body=None), BodyStream.from_bytes(event.body or b"")
        if stream is None and not (ordering_key and (topic, ordering_key) in claim_check.last_tasks):
            self._publisher.publish(
                self._build_publication(event, event_id, ordering_key, context), on_outcome, ordering_key
            )
            return
        key = claim_check.make_key(BlobKind.EVENT, topic, event_id)
        publish = partial(self._publish_after_upload, event, event_id, ordering_key, context, on_outcome)
        claim_check.upload_in_order((topic, ordering_key), key, stream or event.body, publish, on_outcome)

    def _publish_after_upload(
        self,
        event: EncodedEvent,
        event_id: str,
        ordering_key: str,
        context: _PublishContext,
        on_outcome: OutcomeCallback,
        blob: BlobRef | None,
    ) -> None:
        def on_published(outcome: DurablePublishOutcome | Problem) -> None:
            if blob is not None:
                self._claim_check.on_published(blob, outcome)
            on_outcome(outcome)

        context = context._replace(now_ms=self._clock.mesh_ms())  # the upload does not count as queue wait
        self._publisher.publish(
            self._build_publication(event, event_id, ordering_key, context, blob), on_published, ordering_key
        )

    def _build_context(self, address: EventAddress, request_headers: SplitHeaders) -> _PublishContext:
        """Parse the Meshq-* headers. Raise `ProblemError` if one is invalid or the deadline has passed."""
        control_headers, started_at, now_ms = (
            request_headers.control_headers,
            self._clock.monotonic(),
            self._clock.mesh_ms(),
        )
        if b"meshq-callback" in control_headers:
            raise problem_error(
                Code.BAD_HEADER,
                "Meshq-Callback: an event has no result, because subscribers' responses are discarded: omit the header",
            )
        if b"meshq-label" in control_headers:
            raise problem_error(Code.BAD_HEADER, "Meshq-Label: only jobs have labels: omit the header")
        deadline_ms = parse_deadline_header(control_headers)
        if deadline_ms is not None and deadline_ms <= now_ms:
            detail = "the deadline had passed before the event was published"
            raise ProblemError(Problem(Code.DEADLINE, detail, retryable=False))
        ordering_key, delay, priority = (
            parse_key_header(control_headers),
            parse_delay_header(control_headers),
            parse_priority_header(control_headers),
        )
        idempotency_key = request_headers.inspected_headers.get(b"idempotency-key")
        idempotency_key_propagated = idempotency_key is not None and self._is_received_idempotency_key(idempotency_key)
        timestamp = b"%b.%03dZ" % (_format_utc_timestamp(now_ms // 1000), now_ms % 1000)
        attribute_defaults = AttributeDefaults(self._event_source, address.name.encode(), timestamp)
        return _PublishContext(
            address.topic,
            attribute_defaults,
            started_at,
            now_ms,
            ordering_key,
            delay,
            deadline_ms,
            priority,
            idempotency_key_propagated,
        )

    def _build_common_headers(self, request_headers: SplitHeaders) -> Headers:
        """Return the headers to send to subscribers. `Host` addressed this sidecar, so it is set to `localhost`."""
        return [
            (b"Host", b"localhost"),
            *(header for header in request_headers.headers if header[0].lower() != b"host"),
        ]

    def _build_publication(
        self,
        event: EncodedEvent,
        event_id: str,
        ordering_key: str,
        context: _PublishContext,
        blob: BlobRef | None = None,
    ) -> Publication:
        """Build the broker message for an event. Raise `ProblemError` if the event cannot be sent to its event sink."""
        sink = self._sinks_by_topic.get(context.topic)
        if sink is not None:
            return self._build_native_publication(sink, event, event_id, ordering_key, context)
        tracer = self._sender.tracer
        request = Request(
            event_id,
            "POST",
            b"/",
            event.headers if tracer is None else tracer.start_publish(event.headers, event_id, context.topic),
            event.body,
            self._service,
            deadline_ms=context.deadline_ms,
            accepted_ms=context.now_ms,
            key=ordering_key,
            event=context.topic,
            key_forwarded=context.idempotency_key_propagated,
            delay_seconds=context.delay_seconds,
            blob=blob,
        )
        partition = topology.get_partition(ordering_key)
        exchange, routing_key = topology.EVENTS_EXCHANGE, topology.event_routing_key(context.topic, partition)
        if context.delay_seconds:
            exchange = topology.DELAY_EXCHANGE
            routing_key = topology.delay_routing_key(
                context.delay_seconds, topology.delayed_event_destination(routing_key)
            )
        else:
            self._activate_subscribers(context.topic, partition, routing_key)
        return Publication(exchange, routing_key, encode_request(request), event_id, "event", priority=context.priority)

    def _activate_subscribers(self, event_topic: str, partition: int, routing_key: str) -> None:
        snapshot = self._sender.snapshots.snapshot
        if snapshot is not self._snapshot or len(self._queues_to_activate_cache) >= MAX_CACHED_ROUTES:
            self._snapshot, self._queues_to_activate_cache = snapshot, {}
        if (queues := self._queues_to_activate_cache.get(routing_key)) is None:
            queues = self._queues_to_activate_cache[routing_key] = tuple(
                queues_to_activate(snapshot, event_topic, partition)
            )
        for queue in queues:
            self._activate_queue(queue)

    def _build_native_publication(
        self, sink: EventSink, event: EncodedEvent, event_id: str, ordering_key: str, context: _PublishContext
    ) -> Publication:
        """Build a native AMQP message for an event. Raise `ProblemError` if it cannot be sent to the event sink."""
        if context.delay_seconds and not sink.celery:
            raise problem_error(
                Code.BAD_HEADER,
                f"Meshq-Delay: {sink.event} goes to {describe_target(sink)}, "
                "which does not support delays: omit the header",
            )
        routing_key, amqp_properties, body = to_native_event(event, sink, self._service, context.now_ms)
        message_id, deadline_ms = amqp_properties.pop("message_id", event_id), context.deadline_ms
        if sink.celery:
            due_ms = context.now_ms + 1000 * context.delay_seconds if context.delay_seconds else None
            body = wrap_task(amqp_properties, body, message_id, due_ms, deadline_ms, awaits_result=False)
        if ordering_key:
            amqp_properties["headers"][ORDERING_KEY_HEADER] = ordering_key
        if self._sender.tracer is not None:
            traced_headers = self._sender.tracer.start_publish(event.headers, event_id, sink.event.topic)
            for name in TRACE_CONTEXT_HEADERS:
                amqp_properties["headers"].pop(name.decode(), None)
            amqp_properties["headers"] |= to_amqp_properties(
                [header for header in traced_headers if header[0].lower() in TRACE_CONTEXT_HEADERS]
            )["headers"]
        return Publication(
            sink.exchange,
            routing_key,
            body,
            message_id,
            "event",
            "",
            None,
            context.priority,
            amqp_properties,
            deadline_ms,
        )

    def _on_outcome(
        self,
        context: _PublishContext,
        event_id: str,
        on_response: ResponseCallback,
        outcome: DurablePublishOutcome | Problem,
    ) -> None:
        _record_outcome(self._sender, context, event_id, outcome)
        id_header = (b"Meshq-Message-Id", event_id.encode())
        if isinstance(outcome, Problem):
            response = outcome.as_response()
            response.headers.append(id_header)
            on_response(response)
            return
        headers = [_JSON_CONTENT_TYPE, id_header]
        if outcome is DurablePublishOutcome.UNROUTABLE:
            headers.append((b"Meshq-Subscribers", b"0"))
        body = b'{"id": "%b", "status": "accepted", "topic": "%b"}\n' % (event_id.encode(), context.topic.encode())
        on_response(HttpResponse(202, headers, body))

    def _publish_batch(
        self, raw_events: list[Any], common_headers: Headers, context: _PublishContext, on_response: ResponseCallback
    ) -> None:
        batch_responder = _BatchResponder(len(raw_events), context, self._sender, on_response)
        idempotency_key = get_header(common_headers, b"idempotency-key")
        if idempotency_key is not None:
            common_headers = [header for header in common_headers if header[0].lower() != b"idempotency-key"]
        for index, raw_event in enumerate(raw_events):
            event_id = self._generate_random_bytes(16).hex()
            # Each event gets its own idempotency key, which stays the same when the batch is retried.
            event_headers = (
                common_headers
                if idempotency_key is None
                else [*common_headers, (b"Idempotency-Key", b"%b.%d" % (idempotency_key, index))]
            )
            on_outcome = partial(batch_responder.on_outcome, index, event_id)
            try:
                event = parse_structured_event(raw_event, event_headers, event_id, context.attribute_defaults)
                self._submit(event, event_id, event.key or context.ordering_key, context, on_outcome)
            except ProblemError as error:
                on_outcome(error.problem)
        if not raw_events:
            batch_responder.respond()


class _BatchResponder:
    """Collects the outcomes of a batch's events, and responds once all are known."""

    __slots__ = ("_context", "_on_response", "_rejected", "_remaining", "_results", "_sender")

    def __init__(self, size: int, context: _PublishContext, sender: Sender, on_response: ResponseCallback) -> None:
        self._results = [""] * size
        """The JSON-encoded outcome of each event, in batch order."""
        self._remaining = size
        self._rejected: dict[int, Problem] = {}
        self._context = context
        self._sender = sender
        self._on_response = on_response

    def on_outcome(self, index: int, event_id: str, outcome: DurablePublishOutcome | Problem) -> None:
        _record_outcome(self._sender, self._context, event_id, outcome)
        if isinstance(outcome, Problem):
            self._rejected[index] = outcome
            result = {"id": event_id, "status": "refused", "code": outcome.code.value, "detail": outcome.detail}
            self._results[index] = json.dumps(result, ensure_ascii=False)
        elif outcome is DurablePublishOutcome.UNROUTABLE:
            self._results[index] = f'{{"id": "{event_id}", "status": "accepted", "subscribers": 0}}'
        else:
            self._results[index] = f'{{"id": "{event_id}", "status": "accepted"}}'
        self._remaining -= 1
        if self._remaining == 0:
            self.respond()

    def respond(self) -> None:
        results = f'"topic": "{self._context.topic}", "events": [{", ".join(self._results)}]}}\n'.encode()
        if self._rejected and len(self._rejected) == len(self._results):
            rejection = self._rejected[min(self._rejected)].as_response()
            self._on_response(rejection._replace(body=rejection.body.removesuffix(b"}") + b", " + results))
        else:
            self._on_response(HttpResponse(202, [_JSON_CONTENT_TYPE], b"{" + results))


def _record_outcome(
    sender: Sender, context: _PublishContext, event_id: str, outcome: DurablePublishOutcome | Problem
) -> None:
    """Record the outcome of an event in the metrics, the journal and the trace."""
    code = "202"
    if isinstance(outcome, Problem):
        code = outcome.code.value
    elif outcome is DurablePublishOutcome.UNROUTABLE:
        sender.metrics.count("event_unrouted")
        code = "no-subscriber"
    elif outcome is DurablePublishOutcome.SPOOLED:
        sender.record_spooled(event_id, context.topic)
    sender.journal.record_send(
        event_id, context.started_at, sender.clock.monotonic(), context.topic, code, "", b"", context.delay_seconds
    )
    if sender.tracer is not None:
        sender.tracer.end_send(event_id, context.topic, code)


@lru_cache(maxsize=4096)  # an app publishes the same few event types repeatedly
def _parse_event_address(path: bytes) -> EventAddress:
    text = unquote(path[len(PATH_PREFIX) :].decode("latin-1"))
    try:
        return parse_event(text)
    except InvalidNameError as error:
        raise problem_error(Code.BAD_ADDRESS, str(error)) from error


@lru_cache(maxsize=16)
def _format_utc_timestamp(unix_seconds: int) -> bytes:
    return datetime.fromtimestamp(unix_seconds, UTC).strftime("%Y-%m-%dT%H:%M:%S").encode()


def _filter_structured_headers(common_headers: Headers) -> Headers:
    """Return the request headers that apply to every event in CloudEvents structured mode."""
    if get_header(common_headers, b"content-encoding") is not None:
        raise problem_error(
            Code.BAD_HEADER, "Content-Encoding: the sidecar must parse JSON events, so send them uncompressed"
        )
    return [
        header for header in common_headers if header[0].lower() != b"content-type" and header[0][:3].lower() != b"ce-"
    ]
