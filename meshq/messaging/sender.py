"""State shared by everything that one instance sends, and the checks that run before a message is sent.

A message is rejected early if the broker denies permission for its destination, or if its queue is too long.
"""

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
    """Provides the current registry snapshot."""

    @property
    def snapshot(self) -> Snapshot:
        """The latest registry snapshot. The same object is returned until the registry changes."""


BacklogCheck = Callable[[str, str], Problem | None]
"""Takes a service and a queue name. Returns a problem if the queue's backlog is at its limit, otherwise None."""


MAX_TRACKED_TOPICS = 10_000
"""Maximum number of tracked topics. An app calls only a few; a nonexistent one is dropped once unroutable."""
REPORT_INTERVAL_SECONDS = 60.0
"""Minimum time between two usage reports for the same topic."""


class TopicUsage:
    """Tracks which topics were called, for usage reports to the registry. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._sent_at: dict[str, float] = {}
        """Time of the last message by topic."""
        self._reported_at: dict[str, float] = {}
        """Time of the last report by topic."""

    def record(self, topic: str, now: float) -> None:
        if topic in self._sent_at or len(self._sent_at) < MAX_TRACKED_TOPICS:
            self._sent_at[topic] = now

    def forget(self, topic: str) -> None:
        self._sent_at.pop(topic, None)

    def get_due_topics(self, now: float) -> list[str]:
        """Return the topics used since their last report, if that is at least `REPORT_INTERVAL_SECONDS` old."""
        return [
            topic
            for topic, sent_at in self._sent_at.items()
            if (reported_at := self._reported_at.get(topic)) is None
            or (sent_at > reported_at and now >= reported_at + REPORT_INTERVAL_SECONDS)
        ]

    def mark_reported(self, topics: list[str], now: float) -> None:
        """Record that `topics` were reported, and stop tracking topics that are no longer used."""
        self._reported_at.update(dict.fromkeys(topics, now))
        for topic, reported_at in list(self._reported_at.items()):
            if self._sent_at.get(topic, 0.0) <= reported_at and now >= reported_at + REPORT_INTERVAL_SECONDS:
                del self._reported_at[topic]
                self._sent_at.pop(topic, None)


MIN_RESEND_DELAY_SECONDS, RESEND_WINDOW_SECONDS = 0.1, 10.0
"""Minimum delay and total window for resending unroutable calls while a version's first instance is starting."""


@dataclass(slots=True)
class Sender:
    """The identity and connections of a service instance or operator tool, shared by everything it sends."""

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
        """Return a problem if the broker denies `destination` or its backlog is at the limit, otherwise None."""
        denied = self.denials.find(destination.exchange, destination.key)
        return self.check_backlog(service, destination.queue) if denied is None and destination.queue else denied

    def get_resend_delay(self, call: Call, topic: str, started_at: float) -> float | None:
        """Return the delay before resending an unroutable call, whose queue may not be declared yet.

        A call with an ordering key is never resent, because the next message with that key would overtake it.

        Args:
            call: The call that the broker returned as unroutable.
            topic: The topic that it was sent to.
            started_at: Monotonic time at which the call arrived.

        Returns:
            The delay in seconds, or None if the call should fail instead.
        """
        elapsed = self.clock.monotonic() - started_at
        if call.key or elapsed >= RESEND_WINDOW_SECONDS or not is_starting(topic, self.snapshots.snapshot):
            return None
        # Each pending call is resent individually, so back off.
        return max(MIN_RESEND_DELAY_SECONDS, min(elapsed / 3, RESEND_WINDOW_SECONDS - elapsed))

    def record_call_finished(self, call: Call, message_id: str, topic: str, code: str, started_at: float) -> None:
        """Record a completed or abandoned call in the metrics, the journal and the trace.

        `topic` is empty if the call was not sent.
        """
        now = self.clock.monotonic()
        # Callers can use arbitrary names, so only registered services become metric labels.
        service = call.address.service if call.address.service in self.snapshots.snapshot.services else "unknown"
        self.metrics.record_call(service, call.route, code, now - started_at)
        delay = None if call.durable is None else call.durable.delay
        self.journal.record_send(message_id, started_at, now, topic, code, call.method, call.target, delay)
        if self.tracer is not None:
            self.tracer.end_send(message_id, topic, code)

    def record_spooled(self, message_id: str, topic: str) -> None:
        """Record in the journal that a message was spooled."""
        self.journal.record_event(message_id, self.clock.monotonic(), "spooled", topic, "")


PAGE_BYTES = 4096


class BufferedRandom:
    """A source of random bytes for IDs that reads from the OS one page at a time.

    A system call per ID would cost more than the rest of the message's processing.
    """

    def __init__(self) -> None:
        self._page = BytesIO()

    def __call__(self, size: int) -> bytes:
        """Return `size` random bytes. `size` must not exceed `PAGE_BYTES`."""
        data = self._page.read(size)
        if len(data) < size:
            self._page = BytesIO(os.urandom(PAGE_BYTES))
            data = self._page.read(size)
        return data


DENIAL_TTL_SECONDS = 5.0
REPLY_DENIAL_TTL_SECONDS = 60.0
"""How long a denied reply is cached. Longer than for other messages, because callers control when we reply."""
MAX_REPLY_DENIALS = 5
UNVERIFIED_CALLER_KEY = "?"
"""Cache key for replies to callers that the broker has not authenticated.

Once the broker has denied replies to `MAX_REPLY_DENIALS` services, this key is denied too, because such a caller can
claim a different name in every request.
"""


class DenialCache:
    """Caches the destinations for which the broker denied permission to publish.

    Each denial closes a channel that other messages share, so a denied destination is not retried for a while.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._entries: dict[tuple[str, str], tuple[float, Problem]] = {}
        """(Expiry time, problem) by (exchange, permission scope). An empty scope covers the whole exchange."""

    def add(self, exchange: str, key: str, reason: str) -> Problem:
        """Cache a denial and return its problem. An empty routing `key` denies the whole exchange."""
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
        """Return the cached denial for this exchange and routing key, if any."""
        if not self._entries:
            return None
        now = self._clock.monotonic()
        for candidate in ("", _permission_scope(exchange, key)):
            expires_at, problem = self._entries.get((exchange, candidate), (0.0, None))
            if expires_at > now:
                return problem
        return None


def _permission_scope(exchange: str, key: str) -> str:
    """Return the part of a routing key that permissions depend on.

    That is the receiving service for a reply, and the final destination for a delayed message.
    """
    if exchange == REPLIES_EXCHANGE:
        return parse_reply_service(key) or key
    return parse_delay_destination(key) or key


DEFAULT_BACKLOG_LIMIT = 100_000
"""Maximum number of ready messages in a queue, unless the service's route policy sets another limit."""
POLL_INTERVAL_SECONDS = 2.0
MAX_IDLE_POLLS = 5
"""A queue is no longer tracked after this many polls without a message sent to it."""
MAX_TRACKED_QUEUES = 1000
STATS_TIMEOUT_SECONDS = 10.0


@dataclass(slots=True)
class _QueueDepth:
    ready: int | None = None
    idle_polls: int = 0


class BacklogLimiter:
    """Rejects messages as `overloaded` when their queue has reached its backlog limit.

    Queue lengths are polled periodically, and only for queues in use, so a queue can exceed the limit between polls.
    Messages to a queue of unknown length are accepted.
    """

    def __init__(self, broker: Broker, snapshots: SnapshotSource) -> None:
        self._broker = broker
        self._snapshots = snapshots
        self._depths: dict[str, _QueueDepth] = {}

    def __call__(self, service: str, queue: str) -> Problem | None:
        """Return a problem if `queue` has reached the backlog limit of `service`, otherwise None."""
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
        return Problem(Code.OVERLOADED, f"{depth.ready} messages are already waiting in {queue}; the limit is {limit}")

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
            logger.debug("failed to read queue lengths: %s", error)
        for queue, depth in list(self._depths.items()):
            depth.ready = ready_counts.get(queue)
            depth.idle_polls += 1
            if depth.idle_polls > MAX_IDLE_POLLS:
                del self._depths[queue]
