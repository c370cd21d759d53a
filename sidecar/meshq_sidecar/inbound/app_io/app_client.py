"""Converts a message into an HTTP request to the local app and reports the response or failure."""

import asyncio
import json
import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache, partial
from secrets import token_hex

from meshq.core.delivery.completion import is_completed
from meshq.core.delivery.fingerprint import FINGERPRINT_HEADER
from meshq.core.delivery.idempotency import should_deduplicate
from meshq.core.delivery.timeouts import MAX_APP_TIMEOUT_SECONDS
from meshq.core.http.messages import (
    FailureKind,
    Headers,
    HttpRequest,
    HttpResponse,
    RequestFailure,
    get_header,
    split_headers,
)
from meshq.core.http.url_rewriting import PathMount, add_mount_prefix, has_rewritable_headers
from meshq.core.jobs.labels import split_labels
from meshq.core.jobs.results import OUTCOME_HEADER_PREFIXES
from meshq.core.names import format_service, get_namespace, split_namespace
from meshq.core.protocol.message import Request
from meshq.core.subscriptions.records import EVENTS_PATH
from meshq.interfaces import Clock, HttpClient
from meshq.runtime.tasks import noop, resolve_future
from meshq.settings import Settings
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.app_io.recent_keys import RecentKeys
from meshq_sidecar.inbound.delivery.handle import DeliveryHandle
from meshq_sidecar.inbound.delivery.identity import SenderIdentity
from meshq_sidecar.inbound.delivery.message import Attempt, Message
from meshq_sidecar.inbound.delivery.queue_source import QueueSource

logger = logging.getLogger(__name__)

CRASH_WINDOW_SECONDS = 0.1
"""Time window within which all connections to a crashed app process are reset, even on a busy machine."""


@dataclass
class ResetBurst:
    """A burst of connection resets from the app, all within `CRASH_WINDOW_SECONDS`."""

    started_at: float
    in_flight_count: int
    """Number of requests that were in flight when the first connection was reset."""
    reset_count: int = 0
    """Number of in-flight requests whose connection was reset during this burst."""

    @property
    def is_process_crash(self) -> bool:
        """Whether an app process crashed, as opposed to individual handlers failing.

        The app may run several processes, each with a share of the requests, so a quarter of the in-flight requests is
        enough. Independent handler failures rarely reset that many connections at the same moment.
        """
        return self.reset_count > 1 and 4 * self.reset_count >= self.in_flight_count


@dataclass(slots=True, eq=False)
class _AppRequest:
    message: Message | None
    """None once the request has an outcome, so that a streamed response does not keep the message in memory."""
    done: asyncio.Future[HttpResponse | RequestFailure]
    started_at: float
    timeout: float
    overdue_seconds: float | None = None
    """Once a durable message has timed out: how much longer it may stay at the app."""


_EVENTS_PATH = EVENTS_PATH.encode()


class AppClient:
    """Sends messages to the local app as HTTP requests.

    Args:
        select_client: Returns the transport to the app for a request.
        clock: Clock used to time requests.
        settings: Provides MESHQ_APP_TOKEN and MESHQ_APP_HOST.
        admission: Provides the timeouts, the memory budget and the number of requests in flight.
        on_connection_refused: Receives the request, and returns the seconds to wait before it is requeued.
        on_unversioned_call: Receives the topic of each request whose caller did not specify a version.
    """

    def __init__(
        self,
        select_client: Callable[[Request], HttpClient],
        clock: Clock,
        settings: Settings,
        admission: Admission,
        on_connection_refused: Callable[[Request], float],
        on_unversioned_call: Callable[[str], None],
    ) -> None:
        self._select_client = select_client
        self._clock = clock
        self._slots = admission.slots
        self._open_requests = admission.open_requests
        self._memory = admission.call_memory.share
        self._admission = admission
        self._app_token = settings.app_token.encode()
        self._host_override = settings.app_host.encode()
        self._on_connection_refused = on_connection_refused
        self._on_unversioned_call = on_unversioned_call
        self.last_reset_burst = ResetBurst(started_at=-CRASH_WINDOW_SECONDS, in_flight_count=0)
        self._received_idempotency_keys = RecentKeys(clock)
        self._cancelled_requests: dict[_AppRequest, str] = {}
        """The cancelled and the overdue requests, with their message IDs."""

    def is_cancelled(self, message_id: str) -> bool:
        """Return whether the app is still working on a cancelled or overdue request with this ID."""
        return message_id in self._cancelled_requests.values()

    def is_aborted(self, handle: DeliveryHandle) -> bool:
        """Like `is_cancelled`, for one message. The subscriptions of an event share its ID."""
        return any(request.message and request.message.handle is handle for request in self._cancelled_requests)

    def has_received_key(self, key: bytes) -> bool:
        """Return whether a recent request to the app carried this idempotency key.

        The app may reuse such a key for several outbound messages.
        """
        return key in self._received_idempotency_keys

    async def deliver(self, message: Message) -> Attempt:
        """Send the message to the app and await the outcome. Until then, `message.handle.abort` cancels the request."""
        done = asyncio.get_running_loop().create_future()
        started_at = self._clock.monotonic()
        handle = message.handle
        app_request = _AppRequest(message, done, started_at, self._admission.timeouts.get(message))
        # A direct request may be a long poll, or an upload whose client sets the pace.
        is_call = message.call is not None and not message.request.is_direct
        self._open_requests.add(app_request, message.source.topic, is_call=is_call)
        try:
            handle.abort = self._send(app_request)
            outcome = await done
        finally:
            self._open_requests.remove(app_request)
        handle.abort = noop
        return Attempt(
            message.request,
            outcome=outcome,
            started_at=started_at,
            duration_seconds=self._clock.monotonic() - started_at,
        )

    async def has_process_crashed(self, outcome: HttpResponse | RequestFailure) -> bool:
        """Return whether a request has just failed together with others, after waiting `CRASH_WINDOW_SECONDS`."""
        burst = self.last_reset_burst
        was_reset = isinstance(outcome, RequestFailure) and outcome.kind is FailureKind.CONNECTION_BROKEN
        if not was_reset or burst.in_flight_count <= 1:
            return False
        await asyncio.sleep(CRASH_WINDOW_SECONDS)
        return burst.is_process_crash

    def _send(self, app_request: _AppRequest) -> Callable[[], None]:
        """Send a request to the app, and return the function that cancels it."""
        message = app_request.message
        assert message is not None
        request = message.request
        source = message.source
        if request.unversioned:
            self._on_unversioned_call(source.topic)
        headers = self._build_headers(request, source, message.sender)
        if request.is_durable:
            message.handle.attempt_id = token_hex(8)
            headers.append((b"Meshq-Attempt-Id", message.handle.attempt_id.encode()))
        if source.holds_callbacks:  # this sidecar built the callback request, so its mesh headers are trusted
            headers += [pair for pair in request.headers if pair[0].lower().startswith(OUTCOME_HEADER_PREFIXES)]
        target = request.target if source.path is None else source.path
        if source.path is not None and source.path.startswith(_EVENTS_PATH):
            headers.append((b"Meshq-Event", b"1"))  # lets the SDK distinguish events from calls to the same path
        # If an idle timeout is configured for an open-ended call, the call's stream enforces it.
        idle_timeout = MAX_APP_TIMEOUT_SECONDS if request.is_open_ended else None
        # Storing a response must not wait for the caller to read it: a crash meanwhile would repeat the call.
        is_response_stored = request.is_durable or should_deduplicate(request)
        http_request = HttpRequest(
            method=request.method.encode(),
            target=target,
            headers=headers,
            body=request.body,
            stream=message.body_stream,
            accepts_stream=message.accepts_stream,
            reply_credit=0 if is_response_stored else request.call.reply_credit,
            idle_timeout=idle_timeout,
            protocol=request.protocol,
            extend_timeout=partial(self._get_remaining_seconds, app_request),
            on_overdue=partial(self._on_overdue, app_request) if request.is_durable else None,
        )
        client = self._select_client(request)
        cancel = client.request(http_request, app_request.timeout, partial(self._on_outcome, app_request))
        return partial(self._cancel, app_request, cancel)

    def _get_remaining_seconds(self, app_request: _AppRequest) -> float:
        message = app_request.message
        if message is None:
            return 0.0
        timeouts = self._admission.timeouts
        # An app on a port declares its routes only after a restarted sidecar has begun to deliver messages.
        if (seconds := timeouts.get(message)) > app_request.timeout:
            app_request.timeout = seconds
            timeouts.get_extensible(message, app_request.started_at).set_seconds(seconds)
        timeout = message.handle.timeout
        return 0.0 if timeout is None else timeout.get_remaining_seconds(self._clock.monotonic())

    def _on_overdue(self, app_request: _AppRequest) -> float:
        message = app_request.message
        assert message is not None
        held_seconds = self._clock.monotonic() - message.received_at
        seconds = self._admission.consumer_timeouts.get_overdue_seconds(message.source, held_seconds)
        app_request.overdue_seconds = seconds
        self._cancelled_requests[app_request] = message.request.id
        self._open_requests.abandon(app_request)
        logger.warning(
            "message %s has exceeded its timeout of %g s (MESHQ_APP_TIMEOUT, unless its path or subscription has one); "
            "asking the app to stop, and waiting up to %.0f s until it has",
            message.request.id,
            app_request.timeout,
            seconds,
        )
        self._admission.mark_overdue(message.handle)
        return seconds

    def _cancel(self, app_request: _AppRequest, cancel: Callable[[], None]) -> None:
        if app_request.message is not None:
            self._cancelled_requests[app_request] = app_request.message.request.id
            if app_request.message.call is not None:  # a cancelled job may run on until its timeout
                self._open_requests.abandon(app_request)
            cancel()

    def _on_outcome(self, app_request: _AppRequest, outcome: HttpResponse | RequestFailure) -> None:
        assert app_request.message is not None
        request = app_request.message.request
        app_request.message = None
        self._cancelled_requests.pop(app_request, None)
        if app_request.overdue_seconds is not None:
            outcome = _convert_late_outcome(outcome, app_request.timeout, app_request.overdue_seconds)
        if isinstance(outcome, HttpResponse):
            self._open_requests.record_activity()
            if outcome.stream is not None:
                self._memory.charge(outcome.stream)
            if request.prefix and has_rewritable_headers(outcome.headers):
                outcome = self._add_prefix_to_urls(request, outcome)
        elif outcome.kind is FailureKind.CONNECTION_BROKEN:
            self._record_reset()
        elif outcome.kind is FailureKind.CONNECTION_REFUSED:
            delay_seconds = self._on_connection_refused(request)
            if delay_seconds:
                asyncio.get_running_loop().call_later(delay_seconds, resolve_future, app_request.done, outcome)
                return
        resolve_future(app_request.done, outcome)

    def _add_prefix_to_urls(self, request: Request, response: HttpResponse) -> HttpResponse:
        """Add the path prefix under which the caller reached the app to headers such as `Location`."""
        caller_host = get_header(request.headers, b"host") or b""
        app_host = self._host_override or caller_host
        mount = PathMount(request.prefix, caller_host, app_host, request.target)
        return response._replace(headers=add_mount_prefix(response.headers, mount))

    def _record_reset(self) -> None:
        now = self._clock.monotonic()
        if now - self.last_reset_burst.started_at >= CRASH_WINDOW_SECONDS:
            self.last_reset_burst = ResetBurst(now, self._slots.in_flight)
        self.last_reset_burst.reset_count += 1

    def _build_headers(self, request: Request, source: QueueSource, sender: SenderIdentity) -> Headers:
        mesh_headers = [
            (b"Meshq-Message-Id", request.id.encode()),
            (b"Meshq-Attempt", b"%d" % request.attempt_number),
            *_build_origin_headers(source.topic, request.event, sender),
        ]
        if request.deadline_ms is not None:
            mesh_headers.append((b"Meshq-Deadline", b"%d" % request.deadline_ms))
        if request.is_durable:
            mesh_headers.append((b"Meshq-Durable", b"1"))
            if labels := request.durable_options.labels:
                # Not Meshq-Label, which would fail the calls of an app that forwards its headers. The JSON is printable
                # ASCII, so every framework decodes it alike, and a crafted message cannot inject a header.
                mesh_headers.append((b"Meshq-Job-Labels", json.dumps(split_labels(labels)).encode()))
            if scheduled_ms := request.durable_options.scheduled_ms:
                mesh_headers.append((b"Meshq-Scheduled-At", b"%d" % scheduled_ms))
            if fresh_replay_ms := request.durable_options.fresh_replay_ms:
                mesh_headers.append((b"Meshq-Fresh-Replay", b"%d" % fresh_replay_ms))
        if request.retry_state:
            mesh_headers.append((b"Meshq-Retry-State", request.retry_state.encode()))
        if request.mirrored:
            mesh_headers.append((b"Meshq-Mirror", b"1"))
        if request.key:
            mesh_headers.append((b"Meshq-Key", request.key.encode()))
        # The sender's sidecar already filtered the headers, but any client with publish permission can craft a message.
        parsed_headers = split_headers(request.headers)
        headers = parsed_headers.headers
        if self._host_override and not request.is_direct:
            headers = _without_header(headers, b"host")
            mesh_headers.append((b"Host", self._host_override))
        if request.prefix:
            if b"x-forwarded-prefix" in parsed_headers.inspected_headers:
                headers = _without_header(headers, b"x-forwarded-prefix")
            mesh_headers.append((b"X-Forwarded-Prefix", request.prefix))
        if (key := parsed_headers.inspected_headers.get(b"idempotency-key")) is not None:
            self._received_idempotency_keys.add(key)
            if request.has_idempotency_key:  # the app might forward the fingerprint with another body
                headers = _without_header(headers, FINGERPRINT_HEADER)
        if self._app_token:
            mesh_headers.append((b"Meshq-App-Token", self._app_token))
        return headers + mesh_headers


def _convert_late_outcome(
    outcome: HttpResponse | RequestFailure, timeout: float, overdue_seconds: float
) -> HttpResponse | RequestFailure:
    """Keep a late success. Any other response may only be the app's way to stop, so it counts as the timeout."""
    if is_completed(outcome.status) and not _is_implicit(outcome):
        return outcome
    detail = f"the app did not respond within its timeout of {timeout:g} s"
    if isinstance(outcome, HttpResponse):
        if outcome.stream is not None:
            outcome.stream.cancel()
    elif outcome.kind is FailureKind.CANCELLED:
        return outcome
    elif outcome.kind is FailureKind.TIMEOUT:
        return RequestFailure(FailureKind.HUNG, f"{detail}, and had not stopped {overdue_seconds:.0f} s later")
    return RequestFailure(FailureKind.TIMEOUT, detail)


def _is_implicit(outcome: HttpResponse | RequestFailure) -> bool:
    """Return whether this is the empty 200 that servers such as Go's send if the handler has not responded at all."""
    return isinstance(outcome, HttpResponse) and outcome.status == 200 and not outcome.body and outcome.stream is None


def _without_header(headers: Headers, lowercase_name: bytes) -> Headers:
    return [(name, value) for name, value in headers if name.lower() != lowercase_name]


@lru_cache(maxsize=1024)
def _build_origin_headers(topic: str, event: str, sender: SenderIdentity) -> Headers:
    unqualified_topic, _ = split_namespace(event or topic)
    headers = [(b"Meshq-Topic", unqualified_topic.encode())]
    if sender.name:
        namespace = get_namespace(topic)  # without one, the sender may be any broker user, such as my_app
        caller = format_service(sender.name, namespace) if namespace else sender.name
        header_name = b"Meshq-Caller" if sender.verified else b"Meshq-Caller-Claimed"
        headers.append((header_name, caller.encode()))
    return headers
