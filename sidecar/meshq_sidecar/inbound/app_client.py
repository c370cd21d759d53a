"""Converts a message into an HTTP request to the local app and reports the response or failure."""

import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from meshq.core.delivery.timeouts import MAX_CALL_TIMEOUT_SECONDS, AppTimeouts
from meshq.core.http import FailureKind, Headers, HttpRequest, HttpResponse, RequestFailure, get_header, split_headers
from meshq.core.protocol.message import Request
from meshq.core.streams import BodyStream
from meshq.core.subscriptions.records import EVENTS_PATH
from meshq.core.url_rewriting import PathMount, add_mount_prefix, has_rewritable_headers
from meshq.interfaces import Clock, HttpClient, Metrics
from meshq_sidecar.inbound.concurrency_limiter import ConcurrencyLimiter
from meshq_sidecar.inbound.identity import SenderIdentity
from meshq_sidecar.inbound.load_counters import InboundCounters
from meshq_sidecar.inbound.queue_source import QueueSource
from meshq_sidecar.inbound.recent_messages import RecentMessages

AppOutcomeCallback = Callable[[HttpResponse | RequestFailure], None]

CRASH_WINDOW_SECONDS = 0.1
"""Time window within which all connections to a crashed app process are reset, even on a busy machine."""


@dataclass
class AppCrash:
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


_EVENTS_PATH = EVENTS_PATH.encode()


class AppClient:
    """Sends messages to the local app as HTTP requests, within a concurrency limit.

    Args:
        client: Transport to the app.
        clock: Clock used to time requests.
        metrics: Records request metrics.
        limit: Maximum number of concurrent requests.
        timeouts: Time allowed for one request, by path.
        token: Value of `Meshq-App-Token`, with which the app authenticates its sidecar. Empty to omit the header.
        host: Replacement for the caller's `Host` header. Empty to keep the caller's.
        max_open: Maximum number of open requests, including those whose response is being streamed.
    """

    def __init__(
        self,
        client: HttpClient,
        clock: Clock,
        metrics: Metrics,
        limit: int,
        timeouts: AppTimeouts,
        token: str = "",
        host: str = "",
        max_open: int = sys.maxsize,
    ) -> None:
        self._client = client
        self._clock = clock
        self._metrics = metrics
        self.limiter = ConcurrencyLimiter(limit, max_open)
        self.timeouts = timeouts
        self._app_token = token.encode()
        self._host_override = host.encode()
        self.inbound_counters = InboundCounters()
        self.on_connection_refused: Callable[[], None] = lambda: None
        """Called when a connection to the app is refused, to trigger a health check."""
        self.on_unversioned_call: Callable[[str], None] = lambda topic: None
        """Callback that receives the topic of each request whose caller did not specify a version."""
        self.last_crash = AppCrash(-CRASH_WINDOW_SECONDS, 0)
        self._received_idempotency_keys = RecentMessages(clock)
        """Hashes of the idempotency keys recently sent to the app. Only hashes are stored, because keys can be long."""

    def has_received_key(self, key: bytes) -> bool:
        """Return whether a recent request to the app carried this idempotency key.

        The app may reuse such a key for several outbound messages.
        """
        return self._received_idempotency_keys.get(hash(key)) is not None

    def get_timeout(self, request: Request, source: QueueSource) -> float:
        """Return the time that the app has for a message, in seconds."""
        timeout = source.timeout or self.timeouts.find(source.path or request.target)
        return timeout if request.durable else min(timeout, MAX_CALL_TIMEOUT_SECONDS)

    def send(
        self,
        request: Request,
        source: QueueSource,
        sender: SenderIdentity,
        on_done: AppOutcomeCallback,
        *,
        stream: BodyStream | None = None,
        accepts_stream: bool = False,
    ) -> Callable[[], None]:
        """Send a request to the app, holding a concurrency slot until `on_done` has been called (exactly once).

        A durable message keeps its slot while its response is streamed. `stream` and `accepts_stream` are those of
        `HttpRequest`.

        Returns:
            A function that cancels the request, as in `HttpClient.request`.
        """
        self.limiter.acquire()
        if request.unversioned:
            self.on_unversioned_call(source.topic)
        message_topic = request.event or source.topic
        headers = self._build_headers(request, message_topic, sender)
        if source.holds_results:  # this sidecar built the callback request, so its mesh headers are trusted
            headers += [header for header in request.headers if header[0].lower().startswith(b"meshq-request-")]
        target = request.target if source.path is None else source.path
        if source.path is not None and source.path.startswith(_EVENTS_PATH):
            headers.append((b"Meshq-Event", b"1"))  # lets the SDK distinguish events from calls to the same path
        http_request = HttpRequest(request.method.encode(), target, headers, request.body, stream, accepts_stream)
        if request.prefix:
            on_done = partial(self._add_path_prefix_to_response, request, on_done)
        on_outcome = partial(
            self._on_outcome, source.topic, message_topic, self._clock.monotonic(), request.durable, on_done
        )
        return self._client.request(http_request, self.get_timeout(request, source), on_outcome)

    def _on_outcome(
        self,
        topic: str,
        message_topic: str,
        started_at: float,
        is_durable: bool,
        on_done: AppOutcomeCallback,
        outcome: HttpResponse | RequestFailure,
    ) -> None:
        now = self._clock.monotonic()
        duration_seconds = now - started_at
        connection_refused, stream = False, None
        if isinstance(outcome, HttpResponse):
            code, stream = str(outcome.status), outcome.stream
        else:
            code = outcome.kind.label
            connection_refused = outcome.kind is FailureKind.CONNECTION_REFUSED
            if outcome.kind is FailureKind.CONNECTION_BROKEN:
                if now - self.last_crash.started_at >= CRASH_WINDOW_SECONDS:
                    self.last_crash = AppCrash(now, self.limiter.in_flight)
                self.last_crash.reset_count += 1
        self._metrics.record_handled(message_topic, code, duration_seconds)
        if not (connection_refused or (is_durable and stream is not None)):
            self.inbound_counters.record_duration(topic, duration_seconds)
        try:
            on_done(outcome)
            if connection_refused:
                self.on_connection_refused()
        finally:
            # Release the slot only after `on_done`, so that follow-up requests queue behind those already waiting.
            if stream is None:
                self._release_slot()
            elif is_durable:
                stream.add_done_callback(lambda _: self._on_durable_stream_done(topic, started_at))
            else:
                self.limiter.release()
                self._add_open_streams(topic, 1)
                stream.add_done_callback(lambda _: self._add_open_streams(topic, -1))

    def _on_durable_stream_done(self, topic: str, started_at: float) -> None:
        self.inbound_counters.record_duration(topic, self._clock.monotonic() - started_at)
        self._release_slot()

    def _add_open_streams(self, topic: str, count: int) -> None:
        self.inbound_counters.add_open_streams(topic, count, self._clock.monotonic())
        self.limiter.add_open_streams(count)

    def _release_slot(self) -> None:
        self.limiter.release()
        self.limiter.dispatch()

    def _build_headers(self, request: Request, topic: str, sender: SenderIdentity) -> Headers:
        mesh_headers = [
            (b"Meshq-Message-Id", request.id.encode()),
            (b"Meshq-Attempt", b"%d" % request.attempt),
            (b"Meshq-Topic", topic.encode()),
        ]
        if sender.name:
            mesh_headers.append((b"Meshq-Caller" if sender.verified else b"Meshq-Caller-Claimed", sender.name.encode()))
        if request.deadline_ms is not None:
            mesh_headers.append((b"Meshq-Deadline", b"%d" % request.deadline_ms))
        if request.durable:
            mesh_headers.append((b"Meshq-Durable", b"1"))
        if request.retry_state:
            mesh_headers.append((b"Meshq-Retry-State", request.retry_state.encode()))
        if request.mirrored:
            mesh_headers.append((b"Meshq-Mirror", b"1"))
        if request.key:
            mesh_headers.append((b"Meshq-Key", request.key.encode()))
        # The sender's sidecar already filtered the headers, but any client with publish permission can craft a message.
        parsed_headers = split_headers(request.headers)
        headers = parsed_headers.headers
        for name, value in ((b"Host", self._host_override), (b"X-Forwarded-Prefix", request.prefix)):
            if value:  # overrides the caller's header
                lower_name = name.lower()
                if lower_name in parsed_headers.inspected_headers:
                    headers = [header for header in headers if header[0].lower() != lower_name]
                mesh_headers.append((name, value))
        if (key := parsed_headers.inspected_headers.get(b"idempotency-key")) is not None:
            self._received_idempotency_keys.put(hash(key))
        if self._app_token:
            mesh_headers.append((b"Meshq-App-Token", self._app_token))
        return headers + mesh_headers

    def _add_path_prefix_to_response(
        self, request: Request, on_done: AppOutcomeCallback, outcome: HttpResponse | RequestFailure
    ) -> None:
        if isinstance(outcome, HttpResponse) and has_rewritable_headers(outcome.headers):
            host = get_header(request.headers, b"host") or b""
            mount = PathMount(request.prefix, host, self._host_override or host, request.target)
            outcome = outcome._replace(headers=add_mount_prefix(outcome.headers, mount))
        on_done(outcome)
