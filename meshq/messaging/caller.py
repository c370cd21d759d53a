"""The entry point for every outbound call from an app, the control API or `meshq call`.

A request-reply call returns the reply or an error (see `meshq.messaging.request_reply`). A durable call (`Prefer:
respond-async`) returns 202 once the broker or the spool has stored it (see `meshq.messaging.durable_publisher`). Its
response is delivered later, as a result, to any instance of the calling service. With `wait=N`, the caller also
receives a copy of the response if it arrives in time.

The code is callback-based, so a call needs no asyncio task. docs/internals/code-tour.md follows a whole call.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from types import MethodType
from typing import Any

from meshq.core.blobs import BlobRef
from meshq.core.delivery.claim_check import MIRRORED_SUFFIX, make_call_key
from meshq.core.delivery.decisions import is_idempotent_call
from meshq.core.delivery.results import as_result_response, get_result_blob, make_call_id
from meshq.core.errors import Code, Problem, ProblemError, problem_error
from meshq.core.http import HttpResponse
from meshq.core.interop.celery import wrap_task
from meshq.core.protocol import topology
from meshq.core.protocol.call import DEFAULT_TIMEOUT_MS, Call, DurableOptions, without_headers_and_body
from meshq.core.protocol.message import ErrorReply, Request, Response, StreamedBody
from meshq.core.protocol.message_codec import encode_request
from meshq.core.protocol.topology import Destination, call_destination, work_destination
from meshq.core.registry.instances import EMPTY_SNAPSHOT
from meshq.core.streams import BodyStream
from meshq.core.traffic.routing import (
    NoInstanceProblem,
    Route,
    RouteTable,
    add_deprecation_headers,
    check_destination_known,
    explain_unroutable,
)
from meshq.core.traffic.sinks import (
    DISCARD_REPLY_TO,
    ORDERING_KEY_HEADER,
    ExternalWorker,
    describe_target,
    explain_unroutable_worker_call,
    to_native_request,
)
from meshq.interfaces import BlobError, Publication
from meshq.messaging.durable_publisher import DurablePublisher, DurablePublishOutcome
from meshq.messaging.mirror import TrafficMirror
from meshq.messaging.pending_calls import CallTableFullError, PendingCall, ResponseCallback
from meshq.messaging.queue_depths import GetQueueStats
from meshq.messaging.queue_lookup import DurableQueueLookup
from meshq.messaging.request_reply import MAX_REPLY_BYTES, RequestReplyClient
from meshq.messaging.route_lookup import RouteLookup
from meshq.messaging.sender import Sender
from meshq.tasks import BackgroundTasks, noop

REQUESTS_PATH = "/v1/requests/"


class Caller:
    """Routes and sends request-reply and durable calls.

    Args:
        sender: The identity and connections of this instance.
        publisher: Publishes durable calls.
        tasks: Runs queue and route lookups in the background.
        get_queue_stats: Looks up the queues of delayed calls.
        on_accepted: Called with the request, target service and options of each accepted durable call within the mesh.
        activate: Called with each called topic that has no instance, to trigger scale from zero.
        has_app: Whether an app is connected that can receive callbacks.
        workers: Services that are external AMQP clients. Calls to them leave the mesh.
        max_reply_bytes: Maximum size of a reply from one of the `workers`.
        durable_enabled: Whether this service can make durable calls.
    """

    def __init__(
        self,
        sender: Sender,
        publisher: DurablePublisher,
        tasks: BackgroundTasks,
        get_queue_stats: GetQueueStats,
        *,
        on_accepted: Callable[[Request, str, DurableOptions], None] = lambda request, service, options: None,
        activate: Callable[[str], None] = lambda topic: None,
        has_app: bool = False,
        workers: Iterable[ExternalWorker] = (),
        max_reply_bytes: int = MAX_REPLY_BYTES,
        durable_enabled: bool = True,
    ) -> None:
        self.sender = sender
        self._clock = sender.clock
        self._snapshot_source = sender.snapshots
        self._generate_random_bytes = sender.random_bytes
        self._publisher = publisher
        self.tasks = tasks
        self._accepted_callback = on_accepted
        self._activate_topic = activate
        self.has_app = has_app
        """Whether an app is connected that serves requests, and can therefore receive callbacks."""
        self.durable_enabled = durable_enabled
        """Whether the service has a results queue, which durable calls require."""
        self._route_table = RouteTable(sender.service, workers)
        self._queue_lookup = DurableQueueLookup(get_queue_stats, sender.clock, tasks)
        self._traffic_mirror = TrafficMirror(sender, self._queue_lookup)
        self.request_reply_client = RequestReplyClient(sender, max_reply_bytes)
        self._abandon_call = self.request_reply_client.abandon
        self._route_lookup = RouteLookup(sender, self.request_reply_client, tasks, self._route_table.add_lookup_result)

    def call(self, call: Call, on_response: ResponseCallback) -> Callable[[], None]:
        """Send a call.

        Args:
            call: The call to route and send.
            on_response: Called exactly once with the response, possibly before this method returns.

        Returns:
            A function to call if the client disconnects. `on_response` is then not called. A durable call is still
            delivered, and a request-reply call that accepts a stream is cancelled.
        """
        snapshot = self._snapshot_source.snapshot
        if snapshot is EMPTY_SNAPSHOT and self._route_table.needs_lookup(call.address):
            return self._call_after_lookup(call, on_response)
        random_bytes = self._generate_random_bytes(16)
        now = self._clock.monotonic()
        durable_options = call.durable
        if durable_options is None:
            call_id = random_bytes.hex()
        else:
            call_id = make_call_id(
                self.sender.broker.secret, random_bytes, call.address.service, durable_options.callback
            )
        if self.sender.tracer is not None:
            call = self.sender.tracer.start_call(call, call_id)
        route = self._route_table.find(call, snapshot, random_bytes)
        if isinstance(route, Problem):
            if isinstance(route, NoInstanceProblem) and route.topic_to_activate:
                self._activate_topic(route.topic_to_activate)
            return self._reject(call, call_id, route, on_response, now)
        if durable_options is None:
            return self._send_request_reply(call, call_id, route, random_bytes, on_response, now)
        if call.stream is not None and (
            problem := self.sender.claim_check.check_stream(call.stream, is_external=route.worker is not None)
        ):
            return self._reject(call, call_id, problem, on_response, now)
        if route.worker is not None:
            return self._send_durable_to_worker(
                DurableCall(self, call, call_id, route, random_bytes, on_response, now), route.worker
            )
        return self._send_durable(call, durable_options, call_id, route, random_bytes, on_response, now)

    def _call_after_lookup(self, call: Call, on_response: ResponseCallback) -> Callable[[], None]:
        """Ask the called service for its routing data, then send the call, unless the client has disconnected."""
        started_at, is_abandoned = self._clock.monotonic(), False
        abandon_sent_call: Callable[[], None] = noop

        def on_done(problem: Problem | None) -> None:
            nonlocal abandon_sent_call
            if is_abandoned:
                return
            if problem is None or self._snapshot_source.snapshot is not EMPTY_SNAPSHOT:
                abandon_sent_call = self.call(call, on_response)
            else:
                self._reject(call, self._generate_random_bytes(16).hex(), problem, on_response, started_at)

        def abandon() -> None:
            nonlocal is_abandoned
            is_abandoned = True
            abandon_sent_call()

        self._route_lookup.start(call.address.service, on_done)
        return abandon

    def mirror(self, call: Call) -> None:
        """Send a mirrored request to `call.address`, like a route policy's `mirror`.

        The request expires like a request-reply call, and its response is discarded.
        """
        random_bytes = self._generate_random_bytes(16)
        route = self._route_table.find(call, self._snapshot_source.snapshot, random_bytes)
        if isinstance(route, Problem) or call.stream is not None:  # a stream can be read only once
            self.sender.metrics.count("mirror_dropped")
            return
        remaining_ms = call.timeout_ms or route.timeout_ms or DEFAULT_TIMEOUT_MS
        request = self._build_request(
            call, random_bytes.hex(), route, self._clock.mesh_ms() + remaining_ms, remaining_ms
        )
        asyncio.get_running_loop().call_soon(
            self._traffic_mirror.mirror_request_reply, route.topic, call.address.service, request, call.priority
        )

    def _reject(
        self, call: Call, call_id: str, problem: Problem, on_response: ResponseCallback, started_at: float
    ) -> Callable[[], None]:
        response = problem.as_response()
        response.headers.append((b"Meshq-Message-Id", call_id.encode()))
        self.sender.record_call_finished(call, call_id, "", problem.code.value, started_at)
        on_response(response)
        return noop

    def _record_route_use(self, route: Route, now: float, *, should_activate: bool) -> None:
        """Record that the route's topic was called, and signal scale from zero if the route requires it."""
        self.sender.usage.record(route.topic, now)
        if route.topic_to_activate and should_activate:
            self._activate_topic(route.topic_to_activate)
        if route.metric_event:
            self.sender.metrics.count(route.metric_event)

    def _build_request(
        self,
        call: Call,
        call_id: str,
        route: Route,
        deadline_ms: int | None,
        remaining_ms: int | None = None,
        accepted_ms: int | None = None,
        callback: bytes = b"",
        reply_to: str = "",
        permit: bytes | None = None,
        sent_ms: int | None = None,
    ) -> Request:
        return Request(
            call_id,
            call.method,
            call.target,
            call.headers,
            call.body,
            self.sender.service,
            route.selector,
            deadline_ms,
            remaining_ms,
            accepted_ms=accepted_ms,
            key=call.key,
            callback=callback,
            reply_copy_to=reply_to,
            prefix=call.prefix,
            key_forwarded=call.key_forwarded,
            key_generated=call.key_generated,
            unversioned=call.address.selector is None,
            delay_seconds=0 if call.durable is None else call.durable.delay_seconds,
            permit=permit,
            sent_ms=sent_ms,
        )

    def _send_request_reply(
        self, call: Call, call_id: str, route: Route, random_bytes: bytes, on_response: ResponseCallback, now: float
    ) -> Callable[[], None]:
        mesh_ms = self._clock.mesh_ms()
        timeout_ms = call.timeout_ms or route.timeout_ms or DEFAULT_TIMEOUT_MS
        remaining_ms = timeout_ms if call.deadline_ms is None else min(timeout_ms, call.deadline_ms - mesh_ms)
        destination = call_destination(route.topic, call.key)
        properties: dict[str, Any] | None = None
        if call.stream is not None and (route.worker is not None or not call.accepts_stream):
            return self._reject(call, call_id, STREAMED_BODY_UNSUPPORTED_PROBLEM, on_response, now)
        if route.worker is not None:
            try:
                call, destination, properties = self._build_worker_message(
                    call, call_id, route.worker, mesh_ms, mesh_ms + remaining_ms
                )
            except ProblemError as error:
                return self._reject(call, call_id, error.problem, on_response, now)
        problem = self.sender.check_destination(call.address.service, destination)
        if problem is not None:
            return self._reject(call, call_id, problem, on_response, now)
        if remaining_ms <= 0:
            return self._reject(call, call_id, DEADLINE_PASSED_PROBLEM, on_response, now)
        permit, may_use_fast_path = None, route.fast_path and not call.key
        # A recovered call could be overtaken by the next call with its ordering key.
        if properties is None and not call.key and not is_idempotent_call(call.method, call.headers):
            permit = self.request_reply_client.permit_issuer.get_initial_permit(route.topic, remaining_ms, now)
            # An instance in a stale snapshot may be gone. On the shared queue, it gets the call only by claiming it.
            may_use_fast_path = may_use_fast_path and permit is not None and not self.sender.snapshots.snapshot.stale
        digest, sent_ms = None if permit is None else permit.digest, mesh_ms if call.accepts_stream else None
        request = self._build_request(
            call, call_id, route, mesh_ms + remaining_ms, remaining_ms, permit=digest, sent_ms=sent_ms
        )
        is_timeout_extensible = False
        if (stream := call.stream) is not None:
            # The default timeout suits a body that is already there. Nobody has chosen it for an upload of any size.
            is_timeout_extensible = not (stream.is_tunnel or call.timeout_ms or route.timeout_ms or call.deadline_ms)
            request = request._replace(
                body=None,
                streamed_body=StreamedBody(stream.length, stream.is_tunnel, stream.expects_continue),
                deadline_ms=None if is_timeout_extensible else request.deadline_ms,
            )
        message = encode_request(request) if properties is None else call.body or b""
        pending_call = PendingCall(
            call_id,
            without_headers_and_body(call),
            route,
            destination,
            message,
            mesh_ms + remaining_ms,
            remaining_ms,
            on_response,
            now,
            properties,
            permit,
            is_timeout_extensible,
            may_use_fast_path,
        )
        problem = self.request_reply_client.send(pending_call, has_full_timeout=remaining_ms == timeout_ms)
        if problem is not None:
            return self._reject(call, call_id, problem, on_response, now)
        if properties is None:
            self._record_route_use(route, now, should_activate=True)
        if route.mirror is not None and route.mirror.should_mirror(random_bytes):
            if stream is None:
                asyncio.get_running_loop().call_soon(
                    self._traffic_mirror.mirror_request_reply,
                    route.mirror.topic,
                    call.address.service,
                    request._replace(permit=None, sent_ms=None),
                    call.priority,
                )
            else:
                self.sender.metrics.count("mirror_dropped")
        return MethodType(self._abandon_call, call_id)  # like a partial, in a quarter of the memory

    def _build_worker_message(
        self, call: Call, call_id: str, worker: ExternalWorker, now_ms: int, deadline_ms: int | None
    ) -> tuple[Call, Destination, dict[str, Any]]:
        """Convert a call to a native AMQP message for an external worker.

        Returns:
            The call with the message's body, the destination, and the AMQP properties.

        Raises:
            ProblemError: The call uses a method or option that is not supported for this worker.
        """
        if call.method != "POST":
            detail = f"{worker.service} is an external AMQP client (MESHQ_CALL), and AMQP has no HTTP methods: use POST"
            raise problem_error(Code.BAD_REQUEST, detail)
        routing_key, properties = to_native_request(call.headers, call.target, worker, self.sender.service, now_ms)
        durable_options = call.durable
        if durable_options is None:
            properties["correlation_id"] = call_id
        elif not self.durable_enabled:
            raise ProblemError(DURABLE_CALLS_DISABLED_PROBLEM)
        elif durable_options.wait_seconds or durable_options.callback:
            raise ProblemError(WORKER_RESULT_UNSUPPORTED_PROBLEM)
        elif durable_options.delay_seconds and not worker.celery:
            raise ProblemError(WORKER_DELAY_UNSUPPORTED_PROBLEM)
        if worker.celery:
            due_ms = (
                now_ms + 1000 * durable_options.delay_seconds
                if durable_options is not None and durable_options.delay_seconds
                else None
            )
            call = call._replace(
                body=wrap_task(
                    properties, call.body, call_id, due_ms, deadline_ms, awaits_result=durable_options is None
                )
            )
        if call.key:
            properties["headers"][ORDERING_KEY_HEADER] = call.key
        return call, Destination(worker.exchange, routing_key, "" if worker.exchange else routing_key), properties

    def _send_durable_to_worker(self, durable_call: "DurableCall", worker: ExternalWorker) -> Callable[[], None]:
        """Send a durable call to an external worker. Its reply is discarded, so the call has no result."""
        now_ms, deadline_ms = self._clock.mesh_ms(), durable_call.call.deadline_ms
        try:
            call, destination, properties = self._build_worker_message(
                durable_call.call, durable_call.id, worker, now_ms, deadline_ms
            )
        except ProblemError as error:
            durable_call.reject(error.problem)
            return noop
        is_expired = deadline_ms is not None and deadline_ms <= now_ms
        if (
            problem := DEADLINE_PASSED_PROBLEM
            if is_expired
            else self.sender.check_destination(worker.service, destination)
        ):
            durable_call.reject(problem)
            return noop
        message_id, reply_to = properties.pop("message_id", durable_call.id), "" if worker.celery else DISCARD_REPLY_TO
        properties.setdefault("correlation_id", durable_call.id)
        durable_call.publication = Publication(
            destination.exchange,
            destination.key,
            call.body or b"",
            message_id,
            "call",
            reply_to,
            None,
            call.priority,
            properties,
            deadline_ms,
        )
        self._submit_to_publisher(durable_call)
        return durable_call.abandon

    def _send_durable(
        self,
        call: Call,
        durable_options: DurableOptions,
        call_id: str,
        route: Route,
        random_bytes: bytes,
        on_response: ResponseCallback,
        now: float,
    ) -> Callable[[], None]:
        destination = work_destination(route.topic, call.key, durable_options.delay_seconds)
        problem = self._check_durable_call(call, durable_options, destination)
        if problem is not None:
            return self._reject(call, call_id, problem, on_response, now)
        if self.sender.claim_check.should_store(call.body, self.sender.broker.max_message_bytes):
            call = call._replace(body=None, stream=BodyStream.from_bytes(call.body or b""))
        durable_call = DurableCall(self, call, call_id, route, random_bytes, on_response, now, call.accepts_stream)
        if durable_options.delay_seconds:
            self._queue_lookup.check_exists(
                route.topic, call.key, partial(self._store_and_publish, durable_call, durable_options, destination)
            )
        else:
            self._store_and_publish(durable_call, durable_options, destination)
        return durable_call.abandon

    def _check_durable_call(
        self, call: Call, durable_options: DurableOptions, destination: Destination
    ) -> Problem | None:
        """Return the error that prevents sending a durable call, or None if it can be sent.

        Broker permissions are not checked here, because `DurablePublisher` checks them.
        """
        if not self.durable_enabled:
            return DURABLE_CALLS_DISABLED_PROBLEM
        if durable_options.callback and not self.has_app:
            return Problem(
                Code.BAD_HEADER,
                "Meshq-Callback: no application is connected to receive the callback. "
                "Set MESHQ_APP_PORT, or run a Service with the SDK",
            )
        if call.deadline_ms is not None and call.deadline_ms <= self._clock.mesh_ms():
            return DEADLINE_PASSED_PROBLEM
        if durable_options.delay_seconds and (
            problem := check_destination_known(call.address, self._snapshot_source.snapshot)
        ):
            return problem
        return self.sender.check_backlog(call.address.service, destination.queue)

    def _store_and_publish(
        self,
        durable_call: "DurableCall",
        durable_options: DurableOptions,
        destination: Destination,
        queue_exists: bool = True,
    ) -> None:
        call, route = durable_call.call, durable_call.route
        if not queue_exists:
            durable_call.reject(
                explain_unroutable(call.address, self._snapshot_source.snapshot, call.key, durable=True)
            )
            return
        sender = self.sender
        if call.stream is None and not (call.key and (route.topic, call.key) in sender.claim_check.last_tasks):
            self._publish_durable_call(durable_call, durable_options, destination, None)
            return
        key = make_call_key(sender.service, sender.broker.secret, call.address.service, durable_call.id)
        if route.mirror is not None and route.mirror.should_mirror(durable_call.random_bytes):
            key = key._replace(token=key.token + MIRRORED_SUFFIX)
        publish = partial(self._publish_durable_call, durable_call, durable_options, destination)
        body = call.stream or call.body
        sender.claim_check.upload_in_order((route.topic, call.key), key, body, publish, durable_call.reject)

    def _publish_durable_call(
        self,
        durable_call: "DurableCall",
        durable_options: DurableOptions,
        destination: Destination,
        blob: BlobRef | None,
    ) -> None:
        call, route, durable_call.blob = durable_call.call, durable_call.route, blob
        reply_to = self.sender.broker.reply_to if durable_options.wait_seconds else ""
        if reply_to:
            try:
                self.request_reply_client.expect_reply(
                    durable_call.id, call.address.service, durable_options.wait_seconds, durable_call.on_reply
                )
            except CallTableFullError:
                durable_call.reject(Problem(Code.OVERLOADED, "too many calls are already waiting for a reply"))
                return
            durable_call.wait_seconds = durable_options.wait_seconds
        self._record_route_use(route, self._clock.monotonic(), should_activate=not durable_options.delay_seconds)
        request = self._build_request(
            call,
            durable_call.id,
            route,
            call.deadline_ms,
            accepted_ms=self._clock.mesh_ms(),
            callback=durable_options.callback,
            reply_to=reply_to,
        )
        durable_call.request = request = request if blob is None else request._replace(blob=blob)
        durable_call.publication = Publication(
            destination.exchange,
            destination.key,
            encode_request(request),
            durable_call.id,
            "call",
            topology.results_routing_key(self.sender.service),
            priority=call.priority,
        )
        self._submit_to_publisher(durable_call)

    def _submit_to_publisher(self, durable_call: "DurableCall") -> None:
        assert durable_call.publication is not None
        self._publisher.publish(durable_call.publication, durable_call.on_outcome, durable_call.call.key)

    def on_accepted(self, durable_call: "DurableCall") -> None:
        if (worker := durable_call.route.worker) is not None:
            self.sender.journal.record_event(
                durable_call.id, self._clock.monotonic(), "left", durable_call.route.topic, describe_target(worker)
            )
            return
        call, mirror, request = durable_call.call, durable_call.route.mirror, durable_call.request
        assert call.durable is not None
        assert request is not None
        self._accepted_callback(request, call.address.service, call.durable)
        durable_call.request = durable_call.publication = None
        if durable_call.wait_seconds:  # the caller keeps waiting for the app's response
            durable_call.call = without_headers_and_body(call)
        if mirror is not None and mirror.should_mirror(durable_call.random_bytes):
            self._traffic_mirror.mirror_durable(
                mirror.topic, call.address.service, request, call.durable.delay_seconds, call.priority
            )

    def on_unroutable(self, durable_call: "DurableCall") -> None:
        if durable_call.route.worker is not None:
            assert durable_call.publication is not None
            durable_call.reject(
                explain_unroutable_worker_call(
                    durable_call.route.worker.service,
                    durable_call.publication.exchange,
                    durable_call.publication.routing_key,
                )
            )
            return
        if delay := self.sender.get_resend_delay(durable_call.call, durable_call.route.topic, durable_call.started_at):
            self.sender.metrics.count("outbound_resent")
            asyncio.get_running_loop().call_later(delay, self._submit_to_publisher, durable_call)
            return
        self.sender.metrics.count("unroutable")
        self.sender.usage.forget(durable_call.route.topic)
        durable_call.reject(
            explain_unroutable(
                durable_call.call.address, self._snapshot_source.snapshot, durable_call.call.key, durable=True
            )
        )


STREAMED_BODY_UNSUPPORTED_PROBLEM = Problem(
    Code.TOO_LARGE,
    "a body above MESHQ_MAX_BODY or a WebSocket must be streamed, which an external AMQP client (MESHQ_CALL) and "
    "a caller that accepts no streamed response do not support",
)
WORKER_RESULT_UNSUPPORTED_PROBLEM = Problem(
    Code.BAD_HEADER,
    "this service is an external AMQP client (MESHQ_CALL), so a job for it has no result: omit wait and Meshq-Callback",
)
WORKER_DELAY_UNSUPPORTED_PROBLEM = Problem(
    Code.BAD_HEADER,
    "Meshq-Delay: the called service is an external AMQP client (MESHQ_CALL), which does not support delays: omit the header",
)
DURABLE_CALLS_DISABLED_PROBLEM = Problem(
    Code.BAD_HEADER, "jobs are disabled for this service: set MESHQ_DURABLE=1, or omit Prefer and Meshq-Async"
)
DEADLINE_PASSED_PROBLEM = Problem(Code.DEADLINE, "the deadline had passed before the call was sent", retryable=False)


@dataclass(slots=True, eq=False)
class DurableCall:
    """The state of a durable call until its caller has received a response.

    The response is 202 Accepted, the app's own response if the caller waits for it, or an error.
    """

    caller: Caller
    call: Call
    id: str
    route: Route
    random_bytes: bytes
    on_response: ResponseCallback | None
    started_at: float
    accepts_stream: bool = False
    blob: BlobRef | None = None
    """The call's body, if it is in the object store."""
    request: Request | None = None
    publication: Publication | None = None
    """The message to publish. It and `request` are reset to None once the call is accepted, to free memory."""
    wait_seconds: int = 0
    """How long the caller waits for the app's response; 0 once it has stopped waiting."""
    is_accepted: bool = False

    def abandon(self) -> None:
        """Record that the client disconnected. The call is still delivered."""
        if self.on_response is not None:
            self._finish("client-closed")

    def reject(self, problem: Problem) -> None:
        if self.blob is not None:
            self.caller.sender.claim_check.on_published(self.blob, problem)
        self._respond(problem.as_response(), problem.code.value)

    def on_outcome(self, outcome: DurablePublishOutcome | Problem) -> None:
        if isinstance(outcome, Problem):
            self.reject(outcome)
            return
        if outcome is DurablePublishOutcome.UNROUTABLE:
            self.caller.on_unroutable(self)
            return
        self.caller.on_accepted(self)
        if outcome is DurablePublishOutcome.SPOOLED:
            self.caller.sender.record_spooled(self.id, self.route.topic)
        # A spooled call is forwarded later, when `reply_copy_to` may no longer have a consumer, so do not wait for it.
        if outcome is DurablePublishOutcome.CONFIRMED and self.wait_seconds:
            self.is_accepted = True
        else:
            self._respond(self._build_accepted_response(), "202")

    def on_reply(self, reply: Response | ErrorReply | None) -> None:
        if reply is None:
            self.wait_seconds = 0
            if self.is_accepted:
                self._respond(self._build_accepted_response(), "202")
        elif (blob := get_result_blob(reply)) is None:
            self._respond_with_result(reply, None)
        else:
            self.caller.tasks.start(self._respond_with_stored_result(reply, blob), "open a stored result")

    async def _respond_with_stored_result(self, reply: Response | ErrorReply, blob: BlobRef) -> None:
        """Respond with a result from the object store, or with 202 if that is not possible: its URL still works."""
        stream = None
        if self.accepts_stream:
            with suppress(BlobError):
                stream = await self.caller.sender.claim_check.open_result(blob, self.call.address.service, self.id)
        if stream is None:
            self._respond(self._build_accepted_response(), "202")
        elif self.on_response is None:
            stream.cancel()
        else:
            self._respond_with_result(reply, stream)

    def _respond_with_result(self, reply: Response | ErrorReply, stream: BodyStream | None) -> None:
        response = as_result_response(reply, self.call.method)._replace(stream=stream)
        response.headers.append((b"Preference-Applied", b"respond-async, wait=%d" % self.wait_seconds))
        self._respond(response, str(response.status))

    def _build_accepted_response(self) -> HttpResponse:
        call_id = self.id.encode()
        location_headers = [(b"Location", REQUESTS_PATH.encode() + call_id)] if self.route.worker is None else []
        headers = [(b"Content-Type", b"application/json"), *location_headers, (b"Preference-Applied", b"respond-async")]
        body = b'{"id": "%b", "status": "accepted", "topic": "%b"}\n' % (call_id, self.route.topic.encode())
        return HttpResponse(202, headers, body)

    def _respond(self, response: HttpResponse, code: str) -> None:
        on_response = self.on_response
        if on_response is not None:
            self._finish(code)
            add_deprecation_headers(response.headers, self.route.deprecation_headers)
            response.headers.append((b"Meshq-Message-Id", self.id.encode()))
            on_response(response)

    def _finish(self, code: str) -> None:
        self.on_response = None
        if self.wait_seconds:
            self.caller.request_reply_client.cancel_expected_reply(self.id)
        self.caller.sender.record_call_finished(self.call, self.id, self.route.topic, code, self.started_at)
