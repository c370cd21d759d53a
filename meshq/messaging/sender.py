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
from meshq.core.protocol.topology import REPLIES, Destination, answered_service, delay_destination
from meshq.core.registry.instances import Snapshot
from meshq.core.traffic.routing import is_starting
from meshq.interfaces import Broker, BrokerAway, Clock, Metrics, Spans

logger = logging.getLogger(__name__)


class Pictures(Protocol):
    @property
    def picture(self) -> Snapshot:
        """The last known mesh: the same object until something changes."""


TooMuch = Callable[[str, str], Problem | None]
"""(service, queue) -> why the queue takes no more messages, or None."""


MAX_CALLED = 10_000
"""The most remembered topics. An app calls a few; a made-up one is forgotten when no queue takes its message."""
TELL_EVERY = 60.0
"""Seconds between two reports of a topic."""


class Usage:
    """The called topics, for reports to the registry. Times are seconds of the monotonic clock."""

    def __init__(self) -> None:
        self._sent: dict[str, float] = {}
        """Topic -> the time of the last message to it."""
        self._told: dict[str, float] = {}
        """Topic -> the time of its last report."""

    def note(self, topic: str, now: float) -> None:
        if topic in self._sent or len(self._sent) < MAX_CALLED:
            self._sent[topic] = now

    def forget(self, topic: str) -> None:
        self._sent.pop(topic, None)

    def due(self, now: float) -> list[str]:
        """The topics to report now: those that got a message since their last report, at least TELL_EVERY ago."""
        return [
            topic
            for topic, sent in self._sent.items()
            if (told := self._told.get(topic)) is None or (sent > told and now >= told + TELL_EVERY)
        ]

    def tell(self, topics: list[str], now: float) -> None:
        """These topics were reported. Unused ones are forgotten."""
        self._told.update(dict.fromkeys(topics, now))
        for topic, told in list(self._told.items()):
            if self._sent.get(topic, 0.0) <= told and now >= told + TELL_EVERY:
                del self._told[topic]
                self._sent.pop(topic, None)


QUEUE_COMES, QUEUE_PATIENCE = 0.1, 10.0
"""While the first instance of a version starts: seconds until the second attempt, and until the last one."""


@dataclass(slots=True)
class Sender:
    """One instance of a service (or an operator's tool) with its connections, shared by all that it sends."""

    service: str
    instance: str
    broker: Broker
    pictures: Pictures
    clock: Clock
    metrics: Metrics
    too_much: TooMuch = lambda service, queue: None
    usage: Usage = field(default_factory=Usage)
    journal: Journal = field(default_factory=Journal)
    spans: Spans | None = None
    denials: "Denials" = field(init=False)
    fresh: "Randomness" = field(init=False)

    def __post_init__(self) -> None:
        self.denials = Denials(self.clock)
        self.fresh = Randomness()

    def objection(self, service: str, place: Destination) -> Problem | None:
        """Why no message may go to this place of that service."""
        denied = self.denials.find(place.exchange, place.key)
        return self.too_much(service, place.queue) if denied is None and place.queue else denied

    def get_resend_delay(self, call: Call, topic: str, since: float) -> float | None:
        """Seconds after which to send an unroutable call again, because an instance may not have declared its queue
        yet; None if the call fails instead. `since` is when the call came. A call with an ordering key is not sent
        again, because the next message of its key would overtake it."""
        elapsed = self.clock.monotonic() - since
        if call.key or elapsed >= QUEUE_PATIENCE or not is_starting(topic, self.pictures.picture):
            return None
        # Every waiting call is resent by itself, so they back off.
        return max(QUEUE_COMES, min(elapsed / 3, QUEUE_PATIENCE - elapsed))

    def ended(self, call: Call, ident: str, topic: str, code: str, since: float) -> None:
        """The caller has an answer or has gone. `topic` is "" if the call was not sent."""
        now = self.clock.monotonic()
        # The caller may have made up a name that the registry does not know.
        service = call.address.service if call.address.service in self.pictures.picture.services else "unknown"
        self.metrics.call_answered(service, call.route, code, now - since)
        delay = None if call.durable is None else call.durable.delay
        self.journal.sent(ident, since, now, topic, code, call.method, call.target, delay)
        if self.spans is not None:
            self.spans.sent(ident, topic, code)

    def spooled(self, ident: str, topic: str) -> None:
        """The spool has the message; the broker gets it later."""
        self.journal.fact(ident, self.clock.monotonic(), "spooled", topic, "")


PAGE = 4096


class Randomness:
    """Random bytes for ids, fetched a page at a time: a system call for each id would cost more than the
    rest of its message."""

    def __init__(self) -> None:
        self._page = BytesIO()

    def __call__(self, size: int) -> bytes:
        """`size` random bytes, at most PAGE."""
        taken = self._page.read(size)
        if len(taken) < size:
            self._page = BytesIO(os.urandom(PAGE))
            taken = self._page.read(size)
        return taken


DENIED_FOR = 5.0
ANSWERS_DENIED_FOR = 60.0
"""Seconds for which a denial is remembered. A denied answer is remembered longer, because callers decide when we
answer."""
MOST_UNANSWERED = 5
UNPROVED = "?"
"""The key of answers to callers whose name the broker does not prove. Once the broker refuses answers to
MOST_UNANSWERED services, this key is denied too: such a caller can give another name each time."""


class Denials:
    """The places that the broker denies us for lack of a right. They are remembered for a while, because each
    refusal costs the channel that others use."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._known: dict[tuple[str, str], tuple[float, Problem]] = {}
        """(Exchange, destination or "" for all) -> (end of the denial, problem)."""

    def add(self, exchange: str, key: str, reason: str) -> Problem:
        """The broker refuses messages for this place; with the key "", for the whole exchange."""
        now = self._clock.monotonic()
        problem = Problem(Code.DENIED, reason)
        self._known = {place: denial for place, denial in self._known.items() if denial[0] > now}
        seconds = ANSWERS_DENIED_FOR if exchange in (REPLIES, "") else DENIED_FOR
        self._known[exchange, _destination(exchange, key)] = (now + seconds, problem)
        if exchange == REPLIES and sum(place == REPLIES for place, _ in self._known) >= MOST_UNANSWERED:
            self._known[REPLIES, UNPROVED] = (now + seconds, problem)
        return problem

    def find(self, exchange: str, key: str) -> Problem | None:
        """Why this exchange takes no message with this routing key, as far as is known."""
        if not self._known:
            return None
        now = self._clock.monotonic()
        for each in ("", _destination(exchange, key)):
            until, problem = self._known.get((exchange, each), (0.0, None))
            if until > now:
                return problem
        return None


def _destination(exchange: str, key: str) -> str:
    """The part of a routing key that rights depend on: the service that gets an answer, and the destination of a
    delayed message."""
    if exchange == REPLIES:
        return answered_service(key) or key
    return delay_destination(key) or key


LIMIT = 100_000
"""The most ready messages in one queue, unless the route policy of its service sets a limit."""
LOOK_EVERY = 2.0
FORGOTTEN_AFTER = 5
"""A queue is forgotten after this many looks without a message to it."""
MAX_QUEUES = 1000
ASK_WITHIN = 10.0


@dataclass(slots=True)
class _Depth:
    ready: int | None = None
    unused: int = 0


class Backlog:
    """Refuses messages to queues that are too long (`overloaded`). The broker is asked now and then, and only about
    queues in use. In between, a queue may exceed the limit. Queues of unknown length refuse nothing."""

    def __init__(self, broker: Broker, pictures: Pictures) -> None:
        self._broker = broker
        self._pictures = pictures
        self._depths: dict[str, _Depth] = {}

    def __call__(self, service: str, queue: str) -> Problem | None:
        """Why this queue of that service takes no more messages."""
        depth = self._depths.get(queue)
        if depth is None:
            if len(self._depths) < MAX_QUEUES:
                self._depths[queue] = _Depth()
            return None
        depth.unused = 0
        if depth.ready is None:
            return None
        policy = self._pictures.picture.policies.get(service)
        limit = LIMIT if policy is None or policy.backlog_limit is None else policy.backlog_limit
        if depth.ready < limit:
            return None
        return Problem(Code.OVERLOADED, f"{depth.ready} messages already wait in {queue}; the limit is {limit}")

    async def watch(self) -> None:
        while True:
            await asyncio.sleep(LOOK_EVERY)
            if self._depths:
                await self.look()

    async def look(self) -> None:
        found: dict[str, int | None] = {}
        try:
            async with asyncio.timeout(ASK_WITHIN):
                found = {figures.queue: figures.ready for figures in await self._broker.stats(list(self._depths))}
        except (BrokerAway, TimeoutError) as error:
            logger.debug("the length of queues is unknown: %s", error)
        for queue, depth in list(self._depths.items()):
            depth.ready = found.get(queue)
            depth.unused += 1
            if depth.unused > FORGOTTEN_AFTER:
                del self._depths[queue]
