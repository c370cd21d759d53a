"""Converts a message into an HTTP request to the local app and reports the response or failure."""

import asyncio
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sized
from dataclasses import astuple, dataclass
from functools import partial
from http import HTTPStatus

from meshq.core.http import (
    FailureKind,
    Headers,
    HttpRequest,
    HttpResponse,
    Mount,
    RequestFailure,
    add_mount_prefix,
    get_header,
    has_rewritable_headers,
    split_headers,
)
from meshq.core.protocol.message import Request
from meshq.core.registry.load_reports import InboundStats
from meshq.core.subscriptions.records import EVENTS_PATH
from meshq.interfaces import Clock, HttpClient, Metrics
from meshq_sidecar.inbound.job import QueueSource, RecentMessages, SenderIdentity

AppOutcomeCallback = Callable[[HttpResponse | RequestFailure], None]

CRASH_WINDOW_SECONDS = 0.1
"""Window in which all connections to a crashed process are seen to reset, even on a busy machine."""


@dataclass
class AppCrash:
    """A burst of connection resets from the app, all within `CRASH_WINDOW_SECONDS`."""

    at: float
    in_flight: int
    """Number of requests in flight at the first reset."""
    reset_count: int = 0
    """Number of those requests whose connection was reset."""

    @property
    def is_process_crash(self) -> bool:
        """Whether an app process crashed, as opposed to individual handlers failing.

        The app may run several processes, each with a share of the requests, so a quarter of the in-flight requests is
        enough. Independent handler failures rarely reset that many connections at the same moment.
        """
        return self.reset_count > 1 and 4 * self.reset_count >= self.in_flight


StartNext = Callable[[], bool]
"""Callback that starts one queued request. It returns False if none can start now."""

_EVENTS_PATH = EVENTS_PATH.encode()


class ConcurrencyLimiter:
    """Limits the number of concurrent requests to the app, across all queues.

    Each pipeline registers once with `add_source`. Free slots are offered to the pipelines round-robin, so that neither
    request-reply calls nor durable messages can starve the other.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.in_flight = 0
        self.became_busy = asyncio.Event()
        """Set when `in_flight` rises from zero. The task that waits for the event clears it."""
        self._sources: deque[tuple[StartNext, tuple[Sized, ...]]] = deque()
        self._dispatching = False

    def set_limit(self, limit: int) -> None:
        """Change the limit. In-flight requests above a lowered limit continue; a limit of 0 blocks new requests."""
        self._limit = limit
        self.dispatch()

    @property
    def has_capacity(self) -> bool:
        return self.in_flight < self._limit

    def add_source(self, start_next: StartNext, *queues: Sized) -> None:
        """Register a source of requests. `start_next` is called only while one of its `queues` is not empty."""
        self._sources.append((start_next, queues))

    def acquire(self) -> None:
        if not self.in_flight:
            self.became_busy.set()
        self.in_flight += 1

    def release(self) -> None:
        self.in_flight -= 1

    def dispatch(self) -> None:
        """Start queued requests until the limit is reached.

        A request can complete synchronously and call this method again. Such a nested call does nothing.
        """
        if self._dispatching:
            return
        self._dispatching = True
        try:
            idle_sources = 0
            while self.in_flight < self._limit and idle_sources < len(self._sources):
                start_next, queues = self._sources[0]
                self._sources.rotate(-1)
                idle_sources = 0 if any(queues) and start_next() else idle_sources + 1
        finally:
            self._dispatching = False


@dataclass(slots=True)
class _TopicCounters:
    """Mutable counterpart of `InboundStats`. The fields must be in the same order."""

    busy_seconds: float = 0.0
    busy_seconds_squared: float = 0.0
    handled: int = 0
    failed: int = 0
    requeued: int = 0
    last_failure: str = ""
    errors: int = 0


class InboundCounters:
    """Per-topic counts of handled and failed messages, which the load report provides to the autoscaler."""

    def __init__(self) -> None:
        self._topics: defaultdict[str, _TopicCounters] = defaultdict(_TopicCounters)
        self._pending_retries: defaultdict[str, Counter[int]] = defaultdict(Counter)
        """Topic to a histogram of scheduled retries, keyed by the second in which they are due."""

    def record_duration(self, topic: str, seconds: float) -> None:
        counters = self._topics[topic]
        counters.busy_seconds += seconds
        counters.busy_seconds_squared += seconds * seconds
        counters.handled += 1

    def record_failure(self, topic: str, outcome: HttpResponse | RequestFailure) -> None:
        if (counters := self._topics.get(topic)) is not None:
            counters.failed += 1
            counters.last_failure = str(outcome.status) if isinstance(outcome, HttpResponse) else outcome.kind.label

    def record_response(self, topic: str, response: HttpResponse) -> None:
        """Count a 5xx response that is returned to a waiting caller instead of being retried."""
        if response.status >= HTTPStatus.INTERNAL_SERVER_ERROR and (counters := self._topics.get(topic)) is not None:
            counters.errors += 1
            counters.last_failure = str(response.status)

    def record_requeue(self, topic: str) -> None:
        """Count a request-reply call that was returned to its queue."""
        self._topics[topic].requeued += 1

    def record_retry(self, topic: str, due_at: float) -> None:
        """Count a retry that the broker delays until `due_at`, on the clock used for `count_pending_retries`."""
        self._pending_retries[topic][int(due_at)] += 1

    def count_pending_retries(self, now: float) -> dict[str, int]:
        """Return the number of retries that are not due yet at `now` (monotonic seconds), by topic."""
        for topic, counts_by_second in list(self._pending_retries.items()):
            for second in [second for second in counts_by_second if second < now]:
                del counts_by_second[second]
            if not counts_by_second:
                del self._pending_retries[topic]
        return {topic: counts_by_second.total() for topic, counts_by_second in self._pending_retries.items()}

    @property
    def totals(self) -> tuple[float, int]:
        """Total processing time in seconds and total number of handled messages, over all topics."""
        counts = self._topics.values()
        return sum(counters.busy_seconds for counters in counts), sum(counters.handled for counters in counts)

    def by_topic(self) -> dict[str, InboundStats]:
        return {topic: InboundStats(*astuple(counters)) for topic, counters in self._topics.items()}


class AppClient:
    """Sends messages to the local app as HTTP requests, within a concurrency limit.

    Args:
        client: Transport to the app.
        clock: Clock used to time requests.
        metrics: Sink for request metrics.
        limit: Maximum number of concurrent requests.
        timeout: Time allowed for one request, in seconds.
        token: Value of `Meshq-App-Token`, with which the app authenticates its sidecar. Empty to omit the header.
        host: Replacement for the caller's `Host` header. Empty to keep the caller's.
    """

    def __init__(
        self,
        client: HttpClient,
        clock: Clock,
        metrics: Metrics,
        limit: int,
        timeout: float,
        token: str = "",
        host: str = "",
    ) -> None:
        self._client = client
        self._clock = clock
        self._metrics = metrics
        self.limiter = ConcurrencyLimiter(limit)
        self.timeout = timeout
        self._token = token.encode()
        self._host = host.encode()
        self.counters = InboundCounters()
        self.on_connection_refused: Callable[[], None] = lambda: None
        """Called when a connection to the app is refused, to trigger a health check."""
        self.on_unversioned: Callable[[str], None] = lambda topic: None
        """Called with the topic of each request whose caller did not specify a version."""
        self.last_crash = AppCrash(-CRASH_WINDOW_SECONDS, 0)
        self._received_keys = RecentMessages(clock)
        """Hashes of the idempotency keys recently sent to the app. The keys themselves can be as long as any header."""

    def has_received_key(self, key: bytes) -> bool:
        """Return whether a recent request to the app carried this idempotency key.

        The app may reuse such a key for several outbound messages.
        """
        return self._received_keys.get(hash(key)) is not None

    def send(self, request: Request, source: QueueSource, sender: SenderIdentity, on_done: AppOutcomeCallback) -> None:
        """Send a request to the app, holding a concurrency slot until `on_done` has been called (exactly once)."""
        self.limiter.acquire()
        if request.unversioned:
            self.on_unversioned(source.topic)
        message_topic = request.event or source.topic
        headers = self._build_headers(request, message_topic, sender)
        if source.holds_results:  # this sidecar built the callback request, so its mesh headers are trusted
            headers += [item for item in request.headers if item[0].lower().startswith(b"meshq-request-")]
        target = request.target if source.path is None else source.path
        if source.path is not None and source.path.startswith(_EVENTS_PATH):
            headers.append((b"Meshq-Event", b"1"))  # lets the SDK distinguish events from calls to the same path
        http_request = HttpRequest(request.method.encode(), target, headers, request.body)
        if request.prefix:
            on_done = partial(self._rewrite_mounted_response, request, on_done)
        on_outcome = partial(self._on_outcome, source.topic, message_topic, self._clock.monotonic(), on_done)
        self._client.request(http_request, self.timeout, on_outcome)

    def _on_outcome(
        self,
        topic: str,
        message_topic: str,
        started_at: float,
        on_done: AppOutcomeCallback,
        outcome: HttpResponse | RequestFailure,
    ) -> None:
        now = self._clock.monotonic()
        seconds = now - started_at
        refused = False
        if isinstance(outcome, HttpResponse):
            code = str(outcome.status)
        else:
            code = outcome.kind.label
            refused = outcome.kind is FailureKind.CONNECTION_REFUSED
            if outcome.kind is FailureKind.CONNECTION_BROKEN:
                if now - self.last_crash.at >= CRASH_WINDOW_SECONDS:
                    self.last_crash = AppCrash(now, self.limiter.in_flight)
                self.last_crash.reset_count += 1
        self._metrics.record_handled(message_topic, code, seconds)
        if not refused:
            self.counters.record_duration(topic, seconds)
        try:
            on_done(outcome)
            if refused:
                self.on_connection_refused()
        finally:
            # Release the slot only after `on_done`, so that follow-up requests queue behind those already waiting.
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
        for name, value in ((b"Host", self._host), (b"X-Forwarded-Prefix", request.prefix)):
            if value:  # overrides the caller's header
                lower_name = name.lower()
                if lower_name in parsed_headers.inspected:
                    headers = [item for item in headers if item[0].lower() != lower_name]
                mesh_headers.append((name, value))
        if (key := parsed_headers.inspected.get(b"idempotency-key")) is not None:
            self._received_keys.put(hash(key))
        if self._token:
            mesh_headers.append((b"Meshq-App-Token", self._token))
        return headers + mesh_headers

    def _rewrite_mounted_response(
        self, request: Request, on_done: AppOutcomeCallback, outcome: HttpResponse | RequestFailure
    ) -> None:
        if isinstance(outcome, HttpResponse) and has_rewritable_headers(outcome.headers):
            host = get_header(request.headers, b"host") or b""
            mount = Mount(request.prefix, host, self._host or host, request.target)
            outcome = outcome._replace(headers=add_mount_prefix(outcome.headers, mount))
        on_done(outcome)
