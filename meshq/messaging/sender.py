"""The sender of messages, and the reasons to refuse a message before it is sent: the broker denies the place, or its
queue is too long."""

import asyncio
import logging
import os
from collections.abc import Callable
from dataclasses import dataclass, field
from io import BytesIO
from typing import Protocol

from meshq.core.diagnostics.journal import Journal
from meshq.core.errors import Code, Problem
from meshq.core.protocol.call import Call
from meshq.core.protocol.topology import REPLIES_EXCHANGE, Destination, parse_delay_destination, parse_reply_service
from meshq.core.registry.instances import Snapshot
from meshq.core.traffic.routing import is_starting
from meshq.interfaces import Broker, BrokerUnavailableError, Clock, Metrics, Tracer

logger = logging.getLogger(__name__)


class SnapshotSource(Protocol):
    @property
    def snapshot(self) -> Snapshot:
        """The last known mesh: the same object until something changes."""


BacklogCheck = Callable[[str, str], Problem | None]
"""(service, queue) -> why the queue takes no more messages, or None."""


MAX_TRACKED_TOPICS = 10_000
"""The most remembered topics. An app calls a few; a made-up one is forgotten when no queue takes its message."""
REPORT_INTERVAL_SECONDS = 60.0
"""Seconds between two reports of a topic."""


class TopicUsage:
    """The called topics, for reports to the registry. Times are seconds of the monotonic clock."""

    def __init__(self) -> None:
        self._sent_at: dict[str, float] = {}
        """Topic -> the time of the last message to it."""
        self._reported_at: dict[str, float] = {}
        """Topic -> the time of its last report."""

    def record(self, topic: str, now: float) -> None:
        if topic in self._sent_at or len(self._sent_at) < MAX_TRACKED_TOPICS:
            self._sent_at[topic] = now

    def forget(self, topic: str) -> None:
        self._sent_at.pop(topic, None)

    def get_due_topics(self, now: float) -> list[str]:
        """The topics to report now: those that got a message since their last report, at least REPORT_INTERVAL_SECONDS ago."""
        return [
            topic
            for topic, sent_at in self._sent_at.items()
            if (reported_at := self._reported_at.get(topic)) is None
            or (sent_at > reported_at and now >= reported_at + REPORT_INTERVAL_SECONDS)
        ]

    def mark_reported(self, topics: list[str], now: float) -> None:
        """These topics were reported. Unused ones are forgotten."""
        self._reported_at.update(dict.fromkeys(topics, now))
        for topic, reported_at in list(self._reported_at.items()):
            if self._sent_at.get(topic, 0.0) <= reported_at and now >= reported_at + REPORT_INTERVAL_SECONDS:
                del self._reported_at[topic]
                self._sent_at.pop(topic, None)


MIN_RESEND_DELAY_SECONDS, RESEND_WINDOW_SECONDS = 0.1, 10.0
"""While the first instance of a version starts: seconds until the second attempt, and until the last one."""


@dataclass(slots=True)
class Sender:
    """One instance of a service (or an operator's tool) with its connections, shared by all that it sends."""

    service: str
    instance: str
    broker: Broker
    snapshots: SnapshotSource
    clock: Clock
    metrics: Metrics
    check_backlog: BacklogCheck = lambda service, queue: None
    usage: TopicUsage = field(default_factory=TopicUsage)
    journal: Journal = field(default_factory=Journal)
    tracer: Tracer | None = None
    denials: "DenialCache" = field(init=False)
    random_bytes: "BufferedRandom" = field(init=False)

    def __post_init__(self) -> None:
        self.denials = DenialCache(self.clock)
        self.random_bytes = BufferedRandom()

    def check_destination(self, service: str, destination: Destination) -> Problem | None:
        """Why no message may go to this place of that service."""
        denied = self.denials.find(destination.exchange, destination.key)
        return self.check_backlog(service, destination.queue) if denied is None and destination.queue else denied

    def get_resend_delay(self, call: Call, topic: str, started_at: float) -> float | None:
        """Seconds after which to send an unroutable call again, because an instance may not have declared its queue
        yet; None if the call fails instead. `started_at` is when the call came. A call with an ordering key is not sent
        again, because the next message of its key would overtake it."""
        elapsed = self.clock.monotonic() - started_at
        if call.key or elapsed >= RESEND_WINDOW_SECONDS or not is_starting(topic, self.snapshots.snapshot):
            return None
        # Every waiting call is resent by itself, so they back off.
        return max(MIN_RESEND_DELAY_SECONDS, min(elapsed / 3, RESEND_WINDOW_SECONDS - elapsed))

    def record_call_finished(self, call: Call, message_id: str, topic: str, code: str, started_at: float) -> None:
        """The caller has an answer or has gone. `topic` is "" if the call was not sent."""
        now = self.clock.monotonic()
        # The caller may have made up a name that the registry does not know.
        service = call.address.service if call.address.service in self.snapshots.snapshot.services else "unknown"
        self.metrics.record_call(service, call.route, code, now - started_at)
        delay = None if call.durable is None else call.durable.delay
        self.journal.record_send(message_id, started_at, now, topic, code, call.method, call.target, delay)
        if self.tracer is not None:
            self.tracer.end_send(message_id, topic, code)

    def record_spooled(self, message_id: str, topic: str) -> None:
        """The spool has the message; the broker gets it later."""
        self.journal.record_event(message_id, self.clock.monotonic(), "spooled", topic, "")


PAGE_BYTES = 4096


class BufferedRandom:
    """Random bytes for ids, fetched a page at a time: a system call for each id would cost more than the
    rest of its message."""

    def __init__(self) -> None:
        self._page = BytesIO()

    def __call__(self, size: int) -> bytes:
        """`size` random bytes, at most PAGE."""
        data = self._page.read(size)
        if len(data) < size:
            self._page = BytesIO(os.urandom(PAGE_BYTES))
            data = self._page.read(size)
        return data


DENIAL_TTL_SECONDS = 5.0
REPLY_DENIAL_TTL_SECONDS = 60.0
"""Seconds for which a denial is remembered. A denied answer is remembered longer, because callers decide when we
answer."""
MAX_REPLY_DENIALS = 5
UNVERIFIED_CALLER_KEY = "?"
"""The key of answers to callers whose name the broker does not prove. Once the broker refuses answers to
MAX_REPLY_DENIALS services, this key is denied too: such a caller can give another name each time."""


class DenialCache:
    """The places that the broker denies us for lack of a right. They are remembered for a while, because each
    refusal costs the channel that others use."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._entries: dict[tuple[str, str], tuple[float, Problem]] = {}
        """(Exchange, destination or "" for all) -> (end of the denial, problem)."""

    def add(self, exchange: str, key: str, reason: str) -> Problem:
        """The broker refuses messages for this place; with the key "", for the whole exchange."""
        now = self._clock.monotonic()
        problem = Problem(Code.DENIED, reason)
        self._entries = {denied_key: denial for denied_key, denial in self._entries.items() if denial[0] > now}
        ttl = REPLY_DENIAL_TTL_SECONDS if exchange in (REPLIES_EXCHANGE, "") else DENIAL_TTL_SECONDS
        self._entries[exchange, _permission_scope(exchange, key)] = (now + ttl, problem)
        if (
            exchange == REPLIES_EXCHANGE
            and sum(denied_key == REPLIES_EXCHANGE for denied_key, _ in self._entries) >= MAX_REPLY_DENIALS
        ):
            self._entries[REPLIES_EXCHANGE, UNVERIFIED_CALLER_KEY] = (now + ttl, problem)
        return problem

    def find(self, exchange: str, key: str) -> Problem | None:
        """Why this exchange takes no message with this routing key, as far as is known."""
        if not self._entries:
            return None
        now = self._clock.monotonic()
        for candidate in ("", _permission_scope(exchange, key)):
            expires_at, problem = self._entries.get((exchange, candidate), (0.0, None))
            if expires_at > now:
                return problem
        return None


def _permission_scope(exchange: str, key: str) -> str:
    """The part of a routing key that rights depend on: the service that gets an answer, and the destination of a
    delayed message."""
    if exchange == REPLIES_EXCHANGE:
        return parse_reply_service(key) or key
    return parse_delay_destination(key) or key


DEFAULT_BACKLOG_LIMIT = 100_000
"""The most ready messages in one queue, unless the route policy of its service sets a limit."""
POLL_INTERVAL_SECONDS = 2.0
MAX_IDLE_POLLS = 5
"""A queue is forgotten after this many looks without a message to it."""
MAX_TRACKED_QUEUES = 1000
STATS_TIMEOUT_SECONDS = 10.0


@dataclass(slots=True)
class _QueueDepth:
    ready: int | None = None
    idle_polls: int = 0


class BacklogLimiter:
    """Refuses messages to queues that are too long (`overloaded`). The broker is asked now and then, and only about
    queues in use. In between, a queue may exceed the limit. Queues of unknown length refuse nothing."""

    def __init__(self, broker: Broker, snapshots: SnapshotSource) -> None:
        self._broker = broker
        self._snapshots = snapshots
        self._depths: dict[str, _QueueDepth] = {}

    def __call__(self, service: str, queue: str) -> Problem | None:
        """Why this queue of that service takes no more messages."""
        depth = self._depths.get(queue)
        if depth is None:
            if len(self._depths) < MAX_TRACKED_QUEUES:
                self._depths[queue] = _QueueDepth()
            return None
        depth.idle_polls = 0
        if depth.ready is None:
            return None
        policy = self._snapshots.snapshot.policies.get(service)
        limit = DEFAULT_BACKLOG_LIMIT if policy is None or policy.backlog_limit is None else policy.backlog_limit
        if depth.ready < limit:
            return None
        return Problem(Code.OVERLOADED, f"{depth.ready} messages already wait in {queue}; the limit is {limit}")

    async def watch(self) -> None:
        while True:
            await asyncio.sleep(POLL_INTERVAL_SECONDS)
            if self._depths:
                await self.poll()

    async def poll(self) -> None:
        ready_counts: dict[str, int | None] = {}
        try:
            async with asyncio.timeout(STATS_TIMEOUT_SECONDS):
                ready_counts = {stats.queue: stats.ready for stats in await self._broker.stats(list(self._depths))}
        except (BrokerUnavailableError, TimeoutError) as error:
            logger.debug("the length of queues is unknown: %s", error)
        for queue, depth in list(self._depths.items()):
            depth.ready = ready_counts.get(queue)
            depth.idle_polls += 1
            if depth.idle_polls > MAX_IDLE_POLLS:
                del self._depths[queue]
