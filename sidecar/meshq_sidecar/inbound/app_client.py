"""Turns a message into a request to the local app, and reports the app's answer or failure."""

import asyncio
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sized
from dataclasses import astuple, dataclass
from functools import partial
from http import HTTPStatus

from meshq.core.http import (
    Failed,
    Failure,
    Headers,
    HttpRequest,
    HttpResponse,
    Mount,
    carry,
    has_links,
    header,
    lead_back,
)
from meshq.core.protocol.message import Request
from meshq.core.registry.load_reports import Work
from meshq.core.subscriptions.records import EVENTS_PATH
from meshq.interfaces import Clock, HttpClient, Metrics
from meshq_sidecar.inbound.job import Origin, Recent, Source

Done = Callable[[HttpResponse | Failed], None]

TOGETHER = 0.1
"""Seconds within which all connections of a dead process are found broken, on a busy machine too."""


@dataclass
class BreakOff:
    at: float
    there: int
    """Requests that were at the app."""
    cut_off: int = 0
    """How many of those requests this break ended."""

    @property
    def of_many(self) -> bool:
        """Whether a process of the app died with all its requests; each of several processes has a share. Handlers that
        fail one by one hardly ever break a quarter of all requests in one moment."""
        return self.cut_off > 1 and 4 * self.cut_off >= self.there


Pull = Callable[[], bool]
"""Begin one of the waiting requests. Returns False if none may begin now."""

_EVENTS_PATH = EVENTS_PATH.encode()


class Gate:
    """Room at the app: at most `limit` requests at once, whatever queues they came from.

    Each owner of waiting requests registers once with `pull`. When there is room, the owners are asked in turn, so that
    neither waited calls nor durable messages can shut out the other."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.in_flight = 0
        self.used = asyncio.Event()
        """Set when a request begins after none was there; its reader clears it."""
        self._pulls: deque[tuple[Pull, tuple[Sized, ...]]] = deque()
        self._filling = False

    def set_limit(self, limit: int) -> None:
        """Requests beyond a lower limit go on. With 0, nothing more begins."""
        self._limit = limit
        self.fill()

    @property
    def free(self) -> bool:
        return self.in_flight < self._limit

    def pull(self, pull: Pull, *waiting: Sized) -> None:
        self._pulls.append((pull, waiting))

    def enter(self) -> None:
        if not self.in_flight:
            self.used.set()
        self.in_flight += 1

    def leave(self) -> None:
        self.in_flight -= 1

    def fill(self) -> None:
        """Begin waiting requests while there is room. A request may end at once, so a nested call does nothing."""
        if self._filling:
            return
        self._filling = True
        try:
            idle = 0
            while self.in_flight < self._limit and idle < len(self._pulls):
                pull, waiting = self._pulls[0]
                self._pulls.rotate(-1)
                idle = 0 if any(waiting) and pull() else idle + 1
        finally:
            self._filling = False


@dataclass(slots=True)
class _Count:
    """The fields of reports.Work, in its order."""

    busy: float = 0.0
    squares: float = 0.0
    handled: int = 0
    failed: int = 0
    returned: int = 0
    last_failure: str = ""
    errors: int = 0


class WorkCounts:
    """How many messages this sidecar's app took and failed, for the scaling of the service (core/registry/load_reports.py)."""

    def __init__(self) -> None:
        self._topics: defaultdict[str, _Count] = defaultdict(_Count)
        self._retrying: defaultdict[str, Counter[int]] = defaultdict(Counter)
        """Topic -> how many messages come back to their queue in each second."""

    def took(self, topic: str, seconds: float) -> None:
        count = self._topics[topic]
        count.busy += seconds
        count.squares += seconds * seconds
        count.handled += 1

    def failed(self, topic: str, outcome: HttpResponse | Failed) -> None:
        if (count := self._topics.get(topic)) is not None:
            count.failed += 1
            count.last_failure = str(outcome.status) if isinstance(outcome, HttpResponse) else outcome.failure.value

    def answered(self, topic: str, answer: HttpResponse) -> None:
        """Count an answer that goes to a waiting caller, and so is not tried again."""
        if answer.status >= HTTPStatus.INTERNAL_SERVER_ERROR and (count := self._topics.get(topic)) is not None:
            count.errors += 1
            count.last_failure = str(answer.status)

    def returned(self, topic: str) -> None:
        """A waited call went back to its queue."""
        self._topics[topic].returned += 1

    def comes_back(self, topic: str, at: float) -> None:
        """A message waits in the broker until `at`, in seconds of the same clock as in `retrying`."""
        self._retrying[topic][int(at)] += 1

    def retrying(self, now: float) -> dict[str, int]:
        """Messages that wait in the broker for another attempt, by topic."""
        for topic, seconds in list(self._retrying.items()):
            for second in [second for second in seconds if second < now]:
                del seconds[second]
            if not seconds:
                del self._retrying[topic]
        return {topic: seconds.total() for topic, seconds in self._retrying.items()}

    @property
    def total(self) -> tuple[float, int]:
        """The seconds at the app and the number of messages, summed over all topics."""
        counts = self._topics.values()
        return sum(count.busy for count in counts), sum(count.handled for count in counts)

    def by_topic(self) -> dict[str, Work]:
        return {topic: Work(*astuple(count)) for topic, count in self._topics.items()}


class LocalApp:
    """The app gets at most `limit` requests at once. `timeout` is in seconds. The app recognises its sidecar by `token`
    ("" for none). `host` replaces the caller's Host, unless it is empty."""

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
        self.gate = Gate(limit)
        self.timeout = timeout
        self._token = token.encode()
        self._host = host.encode()
        self.counts = WorkCounts()
        self.on_refused: Callable[[], None] = lambda: None
        """Called when the app refuses a connection, so that it is probed."""
        self.on_unversioned: Callable[[str], None] = lambda topic: None
        """Called with the topic of each request whose caller named no version."""
        self.break_off = BreakOff(-TOGETHER, 0)
        self._keys = Recent(clock)
        """Hashes of the idempotency keys that the app received; a key itself may be as long as a field."""

    def received(self, key: bytes) -> bool:
        """Whether the app got this idempotency key with a recent request. The app may send several things with it."""
        return self._keys.get(hash(key)) is not None

    def ask(self, request: Request, source: Source, sender: Origin, done: Done) -> None:
        """Takes a place at the gate until `done` has been called, exactly once."""
        self.gate.enter()
        if request.unversioned:
            self.on_unversioned(source.topic)
        told = request.event or source.topic
        headers = self._headers(request, told, sender)
        if source.results:  # our own sidecar made this request of a result, so its fields are the mesh's own
            headers += [field for field in request.headers if field[0].lower().startswith(b"meshq-request-")]
        target = request.target if source.path is None else source.path
        if source.path is not None and source.path.startswith(_EVENTS_PATH):
            headers.append((b"Meshq-Event", b"1"))  # lets the SDK distinguish events from calls to the same path
        outgoing = HttpRequest(request.method.encode(), target, headers, request.body)
        if request.prefix:
            done = partial(self._answer_mounted, request, done)
        answered = partial(self._on_outcome, source.topic, told, self._clock.monotonic(), done)
        self._client.request(outgoing, self.timeout, answered)

    def _on_outcome(self, topic: str, told: str, started: float, done: Done, outcome: HttpResponse | Failed) -> None:
        now = self._clock.monotonic()
        seconds = now - started
        refused = False
        if isinstance(outcome, HttpResponse):
            code = str(outcome.status)
        else:
            code = outcome.failure.value
            refused = outcome.failure is Failure.REFUSED
            if outcome.failure is Failure.BROKEN:
                if now - self.break_off.at >= TOGETHER:
                    self.break_off = BreakOff(now, self.gate.in_flight)
                self.break_off.cut_off += 1
        self._metrics.handled(told, code, seconds)
        if not refused:
            self.counts.took(topic, seconds)
        try:
            done(outcome)
            if refused:
                self.on_refused()
        finally:
            # The place is free only now, so that requests that follow from this one wait their turn.
            self.gate.leave()
            self.gate.fill()

    def _headers(self, request: Request, topic: str, sender: Origin) -> Headers:
        added = [
            (b"Meshq-Message-Id", request.id.encode()),
            (b"Meshq-Attempt", b"%d" % request.attempt),
            (b"Meshq-Topic", topic.encode()),
        ]
        if sender.name:
            added.append((b"Meshq-Caller" if sender.proved else b"Meshq-Caller-Claimed", sender.name.encode()))
        if request.deadline_ms is not None:
            added.append((b"Meshq-Deadline", b"%d" % request.deadline_ms))
        if request.durable:
            added.append((b"Meshq-Durable", b"1"))
        if request.again:
            added.append((b"Meshq-Again", request.again.encode()))
        if request.mirrored:
            added.append((b"Meshq-Mirror", b"1"))
        if request.key:
            added.append((b"Meshq-Key", request.key.encode()))
        # The sender's sidecar did this too, but anyone who may publish to this service can write a message.
        carried = carry(request.headers)
        headers = carried.headers
        for name, value in ((b"Host", self._host), (b"X-Forwarded-Prefix", request.prefix)):
            if value:  # instead of the caller's own
                lower = name.lower()
                if lower in carried.noted:
                    headers = [field for field in headers if field[0].lower() != lower]
                added.append((name, value))
        if (key := carried.noted.get(b"idempotency-key")) is not None:
            self._keys.put(hash(key))
        if self._token:
            added.append((b"Meshq-App-Token", self._token))
        return headers + added

    def _answer_mounted(self, request: Request, done: Done, outcome: HttpResponse | Failed) -> None:
        if isinstance(outcome, HttpResponse) and has_links(outcome.headers):
            host = header(request.headers, b"host") or b""
            mount = Mount(request.prefix, host, self._host or host, request.target)
            outcome = outcome._replace(headers=lead_back(outcome.headers, mount))
        done(outcome)
