"""Sends messages from the spool to the broker: those accepted while the broker was away, or all with MESHQ_ACK=spool. A
message leaves the disk when the broker has confirmed it.

Up to WINDOW messages are under way at once. When one fails, no more are sent until the others are settled. After a
pause the forwarder starts again with the oldest message alone, and widens the window by one with each confirm. A
message that makes the broker close the channel takes all others with it, so it can be identified only when it is sent
alone. Messages with the same `Meshq-Key` are sent one at a time, because the broker may refuse one and take the next.

A broker that comes back may not know every queue yet, and a queue that lost its leader refuses for a moment. So
refusals are counted by destination, and a message is moved to this service's own dead letters only when the count
reaches PATIENCE. The next message for that destination gets one try, until the destination takes one. If the dead
letters take nothing either, the messages for that destination rest on the disk for a while and the others go on. A
message that fails after the rest is buried alone. An event that no queue takes has no subscriber; it is counted and
dropped.

The broker keeps the delay of a message, so the delay begins when the message is forwarded: after an hour in the spool
it comes an hour late. A deadline begins when the app sends the message, and is checked where the message is handled;
for a message to a client without meshq, it is checked here."""

import asyncio
import logging
import random
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache, partial
from typing import NamedTuple

from meshq.core.interop.amqp_mapping import fields
from meshq.core.names import parse_topic
from meshq.core.protocol import dead_letters as dead
from meshq.core.protocol import topology
from meshq.core.protocol.message import (
    DeadLetter,
    DecodeError,
    Request,
    decode,
    encode_dead_letter,
    encode_request,
    is_id,
)
from meshq.core.protocol.topology import PREFIX, read_name
from meshq.core.traffic.limits import less
from meshq.core.traffic.sinks import ORDERING
from meshq.interfaces import Broker, BrokerState, Clock, Metrics, Publication, Published, Spool, Spooled, SpoolRecord
from meshq.messaging.durable_publisher import TOO_LATE, expiring

logger = logging.getLogger(__name__)

WINDOW = 500
"""Messages under way at once: half of the window of the broker's adapter, so that others can publish meanwhile."""
WINDOW_BYTES = 32 * 2**20
TURN = 256
"""Messages given to the broker in one turn of the loop."""
MAX_QUEUE = 255
"""Characters of the destination that a dead letter shows."""
ExchangeAndKey = tuple[str, str]
Lane = tuple[str, str, str]
"""Exchange, routing key and ordering key: messages that share them are sent one at a time."""


class _Sent(NamedTuple):
    record: SpoolRecord
    lanes: frozenset[Lane]
    alone: bool
    """Whether no other message was sent before this one was settled."""


class _Held(NamedTuple):
    record: SpoolRecord
    why: str = ""
    """Why the message is buried instead of sent."""


class SpoolForwarder:
    """`identity` is <service>/<version>/<instance>; dead letters go to the dead queue of `own_topic`. Use `start`,
    later `close`. The owner of the spool closes it."""

    def __init__(
        self, spool: Spool, broker: Broker, clock: Clock, metrics: Metrics, own_topic: str, identity: str
    ) -> None:
        self._spool = spool
        self._broker = broker
        self._clock = clock
        self._metrics = metrics
        self._service = parse_topic(own_topic)[0]
        self._dead_queue = topology.dead_queue(own_topic)
        self._identity = identity
        self._fault = ""
        """Why the oldest message does not leave."""
        self.counts = SpoolCounts(spool)
        self._appending = 0
        # Destinations and messages that nobody takes, not even the dead letters:
        self._resting: set[ExchangeAndKey] = set()
        self._left: set[int] = set()
        """Numbers of records that are not sent for now."""
        self._blamed: set[int] = set()
        """The numbers of the messages that made their destination rest."""
        self._why_blamed = ""
        self._rest: asyncio.TimerHandle | None = None
        # Messages under way:
        self._sent: dict[int, _Sent] = {}
        """By record number."""
        self._sent_bytes = 0
        self._lanes: set[Lane] = set()
        self._held: _Held | None = None
        """A message that was taken from the spool, and is sent before the next one."""
        self._window = WINDOW
        # After a failure:
        self._stalled = False
        """Whether nothing is sent until the messages under way are settled."""
        self._failures = 0
        """Failures in a row."""
        self._looks = 0
        """Looks in a row that found the broker away or full."""
        self._refusals: dict[ExchangeAndKey, int] = {}
        """The WEIGHT of the refusals of each destination since it last took a message."""
        self._timer: asyncio.TimerHandle | None = None
        self._looking = False
        """Whether the timer is for a look at the broker, not for a pause."""
        self._pumping = False
        self._closed = False
        self._emptied = asyncio.Event()
        broker.on_state(self._on_broker_state)

    def accept(self, publication: Publication, done: Callable[[Spooled], None]) -> None:
        """Keep the message on the disk and forward it when its turn comes; `done` says whether it is kept."""
        self._appending += 1
        self._spool.append(publication, partial(self._on_spooled, publication, done))

    def _on_spooled(self, publication: Publication, done: Callable[[Spooled], None], fate: Spooled) -> None:
        self._appending -= 1
        if fate is Spooled.WRITTEN:
            self.counts.came(publication)
        try:
            done(fate)
        finally:
            self._pump()

    @property
    def idle(self) -> bool:
        """Whether the spool holds nothing but resting messages."""
        return not self._appending and self._spool.waiting == len(self._left)

    def holds_up(self, publication: Publication) -> bool:
        """See meshq.messaging.durable_publisher.StoreAndForward."""
        return not self.idle or destination(publication) in self._resting

    @property
    def fault(self) -> str:
        """Why messages do not leave, and what to do; "" when all is well or the broker is only away."""
        return self._fault or (self._why_blamed if self._blamed else "")

    def start(self) -> None:
        if self._spool.waiting:
            logger.info("%d messages wait in the spool for the broker", self._spool.waiting)
        self._pump()

    async def close(self, timeout: float) -> None:
        """Try for `timeout` seconds to empty the spool, then stop. The rest stays on the disk. The next process resends
        the unconfirmed messages."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while not self.idle:
                    self._emptied.clear()
                    await self._emptied.wait()
        self._closed = True
        self._stop_waiting()
        if self._rest is not None:
            self._rest.cancel()
        if self._spool.waiting:
            logger.warning("%d messages stay in the spool", self._spool.waiting)

    def _pump(self) -> None:
        if self._pumping:
            return
        self._pumping = True
        try:
            if self._send_some():
                asyncio.get_running_loop().call_soon(self._pump)
        finally:
            self._pumping = False
            if self.idle:
                self._emptied.set()

    def _send_some(self) -> bool:
        """Send up to TURN messages. Returns whether more may be ready."""
        for _ in range(TURN):
            if not self._may_send():
                return False
            held, self._held = self._held, None
            record = self._spool.take() if held is None else held.record
            if record is None:
                return False
            if record.number in self._left or destination(record.publication) in self._resting:
                self._left.add(record.number)
            elif held is not None and held.why:
                self._bury(record, held.why)
            else:
                self._send(record)
            if self._held is not None:
                return False
        return True

    def _may_send(self) -> bool:
        if self._closed or self._stalled or self._timer is not None:
            return False
        return len(self._sent) < self._window and self._sent_bytes < WINDOW_BYTES

    def _send(self, record: SpoolRecord) -> None:
        """Give the message to the broker, or hold it until it may go."""
        lanes = _lanes(record.publication)
        if not self._lanes.isdisjoint(lanes):
            self._held = _Held(record)
            return
        publication = expiring(record.publication, self._clock)
        if publication is None:
            self._bury(record, TOO_LATE)
            return
        self._under_way(_Sent(record, lanes, self._window == 1))
        try:
            self._broker.publish(publication, partial(self._on_fate, record.number))
        except (ValueError, OverflowError) as error:  # the record has something that no message can have
            if record.number in self._sent:
                self._settled(record.number)
                self._bury(record, f"the broker cannot carry it: {error}")

    def _under_way(self, sent: _Sent) -> None:
        self._sent[sent.record.number] = sent
        self._sent_bytes += len(sent.record.publication.body)
        self._lanes |= sent.lanes

    def _settled(self, number: int) -> _Sent:
        sent = self._sent.pop(number)
        self._sent_bytes -= len(sent.record.publication.body)
        self._lanes -= sent.lanes
        return sent

    def _on_fate(self, number: int, fate: Published) -> None:
        sent = self._settled(number)
        publication = sent.record.publication
        if fate is Published.CONFIRMED:
            self._done(sent.record)
        elif fate is Published.UNROUTABLE and _needs_no_queue(publication):
            self._metrics.count("event_unrouted")
            self._done(sent.record)
        elif fate in (Published.AWAY, Published.FULL):
            self._hold(_Held(sent.record))
        else:
            self._failed(sent, fate)
        self._go_on()

    def _done(self, record: SpoolRecord) -> None:
        self._refusals.pop(destination(record.publication), None)
        self._gone(record)

    def _gone(self, record: SpoolRecord) -> None:
        """Remove the message from the disk."""
        self._spool.remove(record)
        self._blamed.discard(record.number)
        self.counts.went(record.publication)
        if not self._spool.waiting:
            self.counts.by_topic.clear()  # damaged records are never reported as gone
        if not self._stalled:
            self._window = min(self._window + 1, WINDOW)
            self._failures = self._looks = 0
            self._fault = ""

    def _hold(self, held: _Held) -> None:
        """The message was not sent: the broker is away, or the window is full."""
        self._held = held
        if not self._sent and self._timer is None:
            self._looking = True
            self._wait(min(FIRST_LOOK * (1 << min(self._looks, 20)), LONGEST_LOOK))
            self._looks += 1
            self._fault = ""

    def _failed(self, sent: _Sent, fate: Published) -> None:
        if self._stalled:  # it was under way with one that failed before, and is sent again anyway
            return
        if fate is Published.TOO_LARGE:
            self._bury(sent.record, WHY[fate])
            return
        publication = sent.record.publication
        against = self._count_refusal(destination(publication), fate, sent.alone)
        hopeless = against >= PATIENCE
        if hopeless and sent.alone:
            self._bury(sent.record, WHY[fate])
            return
        self._stall()
        if not hopeless:
            # A message that was not alone may be all right, and only have lost its connection.
            self._pause(f"the broker refuses a message for {publication.key}: {WHY[fate]}" if against else "")

    def _count_refusal(self, where: ExchangeAndKey, fate: Published, alone: bool) -> int:
        """Returns the sum; at PATIENCE the destination is hopeless. `alone`: no other message was under way, so this
        one is the cause."""
        against = self._refusals.pop(where, 0)
        if alone or fate is not Published.UNKNOWN:
            against = min(against + WEIGHT[fate], PATIENCE)
        if len(self._refusals) >= MAX_DESTINATIONS:
            self._refusals.pop(next(iter(self._refusals)))
        self._refusals[where] = against
        return against

    def _stall(self) -> None:
        self._stalled = True
        self._window = 1

    def _pause(self, fault: str) -> None:
        self._fault = fault
        self._failures += 1
        self._looking = False
        self._wait(random.uniform(FIRST_PAUSE, min(FIRST_PAUSE * (1 << min(self._failures - 1, 20)), LONGEST_PAUSE)))

    def _go_on(self) -> None:
        if self._stalled and not self._sent:
            self._stalled = False
            self._held = None
            self._spool.rewind()
        self._pump()

    def _bury(self, record: SpoolRecord, why: str) -> None:
        publication = record.publication
        ident, now_ms = publication.message_id if is_id(publication.message_id) else "unknown", self._clock.mesh_ms()
        content = publication.body
        if publication.plain is not None:  # as a request, so that people can read it and replay it to a service
            told = fields({**publication.plain, "exchange": publication.exchange, "routing_key": publication.key})
            content = encode_request(Request(ident, "POST", b"/", told, content, self._service, accepted_ms=now_ms))
        letter = DeadLetter(
            ident, _reason(why), why, publication.key[:MAX_QUEUE], now_ms, self._identity, content, sender=self._service,
        )  # fmt: skip
        body, largest = encode_dead_letter(letter), self._broker.largest
        if largest is not None and len(body) > largest:
            body = less(body, largest)
        burial = Publication(topology.DEAD, self._dead_queue, body, ident, "dead")
        self._under_way(_Sent(record, frozenset(), self._window == 1))
        self._broker.publish(burial, partial(self._on_buried, record.number, why))

    def _on_buried(self, number: int, why: str, fate: Published) -> None:
        record = self._settled(number).record
        key, queue = record.publication.key, self._dead_queue
        if fate is Published.CONFIRMED:
            logger.error("message %s for %s is dead: %s", record.publication.message_id, key, why)
            self._metrics.count(f"dead_lettered:{_reason(why)}")
            self._refusals.pop((topology.DEAD, queue), None)
            self._gone(record)
        elif fate in (Published.AWAY, Published.FULL, Published.TOO_LARGE):
            # After TOO_LARGE, `_bury` knows the limit.
            self._hold(_Held(record, why))
        elif self._count_refusal((topology.DEAD, queue), fate, alone=True) < PATIENCE:
            self._stall()
            self._pause(f"a message for {key} cannot be sent ({why}), and {queue} does not take it either: {WHY[fate]}")
        else:
            self._why_blamed = (
                f"messages stay in the spool: those for {key} cannot be sent ({why}), and {queue} does not take them either "
                f"({WHY[fate]}). Correct the cause; the sidecar tries again every {REST:.0f} s"
            )
            self._leave(record)
        self._go_on()

    def _leave(self, record: SpoolRecord) -> None:
        """Let the message rest, and with it those that follow to the same destination."""
        self._fault = ""
        self._left.add(record.number)
        if record.number not in self._blamed:
            logger.error("message %s is left: %s", record.publication.message_id, self._why_blamed)
            self._blamed.add(record.number)
            self._resting.add(destination(record.publication))
        if self._rest is None:
            self._rest = asyncio.get_running_loop().call_later(REST, self._rested)

    def _rested(self) -> None:
        """Begin with the oldest message again after the rest."""
        self._rest = None
        self._resting.clear()
        self._left.clear()
        self._stall()
        self._go_on()

    def _wait(self, seconds: float) -> None:
        self._stop_waiting()
        self._timer = asyncio.get_running_loop().call_later(seconds, self._waited)

    def _waited(self) -> None:
        self._stop_waiting()
        self._pump()

    def _stop_waiting(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None

    def _on_broker_state(self, state: BrokerState) -> None:
        if state.publishing and self._looking and self._timer is not None:
            self._waited()


def _reason(why: str) -> str:
    """The reason of a dead letter with this detail."""
    return dead.DEADLINE if why == TOO_LATE else dead.UNSENDABLE


def _needs_no_queue(publication: Publication) -> bool:
    """Whether the message is an event for an exchange, which needs no subscriber."""
    if publication.plain is None:
        return publication.exchange == topology.EVENTS
    return publication.kind == "event" and bool(publication.exchange)


def _lanes(publication: Publication) -> frozenset[Lane]:
    """The lanes in which this message must keep its place; usually none."""
    exchange, key = publication.exchange, publication.key
    if publication.plain is not None:
        ordering = publication.plain.get("headers", {}).get(ORDERING)
        return frozenset() if ordering is None else frozenset([(exchange, key, ordering)])
    if exchange != topology.EVENTS and not (exchange == topology.CALLS and ".key." in key):
        return frozenset()
    try:
        messages = decode(publication.body)
    except DecodeError:
        return frozenset()
    return frozenset((exchange, key, m.key) for m in messages if isinstance(m, Request) and m.key)


MOST_FOUND = 10_000
"""The most messages of an earlier process that are counted at the start. They take a tenth of a second; if there are
more, the counts are too low until they have left."""


class SpoolCounts:
    """How many durable calls for each topic lie in the spool, for the scaling of services (core/registry/load_reports.py). Events are
    not counted, because the spool does not know their subscribers, nor are delayed messages, which are no work yet.
    Create this before anything is taken out of the spool."""

    def __init__(self, spool: Spool) -> None:
        self.by_topic: dict[str, int] = {}
        for _ in range(min(spool.waiting, MOST_FOUND)):
            record = spool.take()
            if record is not None:
                self.came(record.publication)
        spool.rewind()

    def came(self, publication: Publication) -> None:
        topic = _topic(publication.exchange, publication.key)
        if topic is not None:
            self.by_topic[topic] = self.by_topic.get(topic, 0) + 1

    def went(self, publication: Publication) -> None:
        topic = _topic(publication.exchange, publication.key)
        if topic is None or topic not in self.by_topic:
            return
        self.by_topic[topic] -= 1
        if not self.by_topic[topic]:
            del self.by_topic[topic]


@lru_cache(maxsize=1024)  # apps send to the same few destinations again and again
def _topic(exchange: str, key: str) -> str | None:
    name = read_name(f"{PREFIX}{key}") if exchange == topology.CALLS else None
    return None if name is None else name.topic


PATIENCE = 30
"""A destination is hopeless when its refusals add up to this WEIGHT: ten of weight 3, in about half a minute."""
WEIGHT = {
    Published.REFUSED: 3,
    Published.UNROUTABLE: 6,  # five times, about ten seconds: the called service may be reconnecting too
    Published.UNKNOWN: 1,  # the connection may be the cause
}
WHY = {
    Published.REFUSED: "the broker refuses it: a queue has reached a limit or has no leader",
    Published.UNROUTABLE: "no queue takes it: its address never existed",
    Published.UNKNOWN: "the broker closes the channel over it, as where a right is missing, or does not confirm it",
    Published.TOO_LARGE: "it is larger than the broker accepts (its max_message_size)",
}
MAX_DESTINATIONS = 1_000
FIRST_PAUSE, LONGEST_PAUSE = 1.0, 5.0
"""Seconds after one failure, and after many in a row."""
FIRST_LOOK, LONGEST_LOOK = 0.05, 5.0
"""Seconds between two checks whether the broker takes messages again."""

REST = 60.0
"""Seconds that a destination rests if neither it nor the dead letters take its messages."""


def destination(publication: Publication) -> ExchangeAndKey:
    return publication.exchange, publication.key
