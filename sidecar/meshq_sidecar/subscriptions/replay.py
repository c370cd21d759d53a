"""Replays: one instance of the service copies an event's log into the subscription's own queue, which all instances
share. The copy is needed because a log has no competing consumers.

The copying instance holds a lease in the store, and renews it; after its death another one takes over within LEASE.
Each message is read from the log, published to the queue and confirmed; then the store records the position; then the
log may send more. So nothing is left out whenever an instance dies, and at most a window of messages is copied twice.
An instance that shuts down gracefully records its exact position, so nothing is copied twice.

The registry also learns how far a log was copied. So the scaling of the service sees that the log has more events, also
while no instance runs.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import NamedTuple
from zlib import crc32

from meshq.core.protocol import topology
from meshq.core.protocol.message import CONTENT_TYPE, DecodeError, Request, decode, encode_request, is_id
from meshq.core.subscriptions.model import Existing, Start, Subscription
from meshq.core.units import show_timestamp
from meshq.interfaces import Broker, Clock, Delivery, Publication, Published, RegistryAway, Store, StoreAway
from meshq.tasks import happens, in_time
from meshq_sidecar.inbound.job import as_request
from meshq_sidecar.inbound.version_skew import wrap

logger = logging.getLogger(__name__)
WINDOW = 200
"""Messages read from the log and not yet confirmed in the queue."""
AGAIN, FULL_AGAIN = 1.0, 0.05
"""Seconds to pause after a failed publication; FULL_AGAIN if only the window of unconfirmed messages was full."""


class Replay(NamedTuple):
    log: str
    queue: str
    event_topic: str
    """"" for a stream of clients without meshq."""
    start: Start
    major: int
    """The major version that declares this `start`."""

    @property
    def name(self) -> str:
        """The key of the replay's lease and offset, which all major versions share."""
        return f"replay:{self.queue}"

    @property
    def start_key(self) -> str:
        """The key of the checksum of this major version's last `start`."""
        return f"{self.name}:start:{self.major}"

    @property
    def of(self) -> str:
        return self.event_topic or self.log

    @property
    def beginning(self) -> str:
        """The key under which the store keeps the time when the replay began."""
        return f"began:{self.name}"


def replay_of(subscription: Subscription, queue: str, major: int) -> Replay:
    events = subscription.events
    if isinstance(events, Existing):
        return Replay(events.stream, queue, "", subscription.start, major)
    event_topic = events.binding  # the event of a replay has no wildcards, so this is its topic
    return Replay(topology.log_queue(event_topic), queue, event_topic, subscription.start, major)


@dataclass(slots=True, eq=False)
class _Copied:
    """One message of the log on its way into the queue."""

    delivery: Delivery
    offset: int
    publication: Publication
    confirmed: bool = False


class LogReader:
    """Reads the log from `start`, over one connection, for the replay that began at `began_ms`. Sets `changed` when
    `confirmed` advances or the reader ends."""

    def __init__(
        self, broker: Broker, clock: Clock, replay: Replay, start: Start, began_ms: int, changed: asyncio.Event
    ) -> None:
        self._broker = broker
        self._clock = clock
        self._replay = replay
        self._began_ms = began_ms
        self._changed = changed
        self._key = topology.delay_key(0, replay.queue)
        self._open: deque[_Copied] = deque()
        """In the order of the log."""
        self._unsent: deque[_Copied] = deque()
        self._last = start - 1 if isinstance(start, int) else -1
        """The offset of the last message received."""
        self._under_way = 0
        self._room = WINDOW
        """The most unconfirmed messages. Resending the whole window would slow a slow broker further, so each failure
        halves this number and each success raises it by one."""
        self._pauses = False
        self._sending = False
        self.ended = False
        self._subscription = broker.subscribe(replay.log, WINDOW, self._on_delivery, offset=start)

    @property
    def idle(self) -> bool:
        """Whether every message that was read is in the queue and acknowledged."""
        return not self._open

    async def flush(self) -> None:
        """After `end`: wait for the outcome of every publication that is in flight."""
        while self._under_way:
            self._changed.clear()
            await self._changed.wait()

    @property
    def confirmed(self) -> int | None:
        """The offset up to which all messages are in the queue; None if the first open one is not."""
        last = None
        for copied in self._open:
            if not copied.confirmed:
                break
            last = copied.offset
        return last

    def acknowledge(self, last: int) -> None:
        """Acknowledge up to this message, so that the log sends as many more."""
        while self._open and self._open[0].offset <= last:
            self._open.popleft().delivery.ack()

    def end(self) -> None:
        if not self.ended:
            self.ended = True
            self._subscription.cancel()
            self._changed.set()

    def _on_delivery(self, delivery: Delivery) -> None:
        offset = self._last = _offset(delivery, self._last + 1)
        ident = delivery.message_id if is_id(delivery.message_id) else f"log-{offset}"
        body = _own(delivery, ident, self._replay.event_topic, self._clock.mesh_ms(), self._began_ms)
        copied = _Copied(
            delivery, offset, Publication(topology.DELAY, self._key, body, ident, "event", priority=delivery.priority)
        )
        self._open.append(copied)
        self._unsent.append(copied)
        self._send()

    def _send(self) -> None:
        """Publish as many messages as there is room for. `publish` may call back before it returns, so re-entry is
        guarded against."""
        if self._sending:
            return
        self._sending = True
        try:
            while self._unsent and self._under_way < self._room and not (self._pauses or self.ended):
                copied = self._unsent.popleft()
                self._under_way += 1
                self._broker.publish(copied.publication, partial(self._on_fate, copied))
        finally:
            self._sending = False

    def _on_fate(self, copied: _Copied, fate: Published) -> None:
        self._under_way -= 1
        if self.ended:
            self._changed.set()
        if fate is Published.TOO_LARGE:  # only a message of another publisher comes so near to the limit
            logger.error(
                "event %s is left out of a replay: it is larger than the broker accepts", copied.publication.message_id
            )
        if fate in (Published.CONFIRMED, Published.TOO_LARGE):
            copied.confirmed = True
            self._room = min(WINDOW, self._room + 1)
            if copied is self._open[0]:
                self._changed.set()
            self._send()
            return
        self._unsent.append(copied)
        self._room = max(1, self._room // 2)
        if not self._pauses:
            self._pauses = True
            asyncio.get_running_loop().call_later(FULL_AGAIN if fate is Published.FULL else AGAIN, self._go_on)

    def _go_on(self) -> None:
        self._pauses = False
        self._send()


def _offset(delivery: Delivery, following: int) -> int:
    """The message's offset in the log; `following` if its headers are unreadable."""
    try:
        return int(delivery.properties()["headers"]["x-stream-offset"])
    except DecodeError:
        return following


def _own(delivery: Delivery, ident: str, event_topic: str, now_ms: int, began_ms: int) -> bytes:
    """The body of the copy. It records the sender that the broker proved, because the broker will name this service as
    the copy's sender. Messages in a stream of clients without meshq are never read as mesh records. Anything but
    a single request travels in an envelope: copied unchanged, it could name any sender, and would be believed."""
    if not event_topic or delivery.content_type != CONTENT_TYPE:
        request = as_request(delivery)._replace(id=ident, accepted_ms=now_ms, event=event_topic)
        return encode_request(request._replace(replay_ms=began_ms))
    try:
        messages = decode(delivery.body)
    except DecodeError:
        return wrap(delivery, ident, now_ms)
    if len(messages) != 1 or not isinstance(messages[0], Request):
        return wrap(delivery, ident, now_ms)
    request = messages[0]
    proved = delivery.user_id if delivery.user_id == request.caller else ""
    return encode_request(request._replace(proved_caller=proved, replay_ms=began_ms))


TellCopied = Callable[[str, Mapping[str, int] | None], Awaitable[None]]
"""ports.Registry.keep_copied, for one queue."""

LEASE = 15.0
RENEW_EVERY = 5.0
"""Seconds that a lease lasts, and between renewals. A leader that cannot renew its lease stops when the lease ends."""
LOOK_EVERY = 1.0
"""Seconds between checks of an absent store or log, and of the log's length. Messages published before one check are
assumed to have been read by the next."""
LETTING_GO = 0.5
"""The most seconds to spend on releasing the lease."""
FLUSH_TIMEOUT = 2.0
"""The most seconds to wait for outstanding confirms, and to store the position, before the lease is released."""

NOTHING = -1
"""The stored offset while nothing has been copied. A lower number is a negated time in Unix milliseconds: a copy of the
`next` messages began then, and has found nothing yet."""
NOT_BEGUN = 0
"""The stored start time of a replay that has not begun."""
NOT_ALL = -1
"""The count that the registry gets while the log has messages that are not copied."""


class Copier:
    """One replay; `owner` is this instance, `tell` gets its progress. `run` it until it is cancelled, then `let_go` or
    `forget`."""

    def __init__(
        self, broker: Broker, store: Store, clock: Clock, replay: Replay, owner: str, tell: TellCopied
    ) -> None:
        self._broker = broker
        self._store = store
        self._clock = clock
        self._replay = replay
        self._owner = owner
        self._tell = tell
        self._told: int | None = None
        self._leads_until = clock.monotonic()
        self._look = asyncio.Event()
        self._reading: LogReader | None = None
        """The latest reader of this lease; it may have ended."""
        self.said = "starts"

    def on_broker_state(self) -> None:
        if self._reading is not None and not self._broker.state.consuming:
            # End the reader now: on a new connection its consumer would start again at its first offset.
            self._reading.end()
        self._look.set()

    async def run(self) -> None:
        while True:
            try:
                if await self._renew(LEASE):
                    await self._lead()
                    self._say("another instance copies the log now")
                else:
                    self._say("another instance copies")
                await self._pause(RENEW_EVERY)
            except StoreAway as away:
                self._say(f"waits for the store: {away}")
                await self._pause(LOOK_EVERY)

    async def let_go(self) -> None:
        """Let another instance go on at once, after the last message that this one copied."""
        if self._leading:
            with suppress(StoreAway):
                if self._reading is not None:
                    await in_time(self._store_position(self._reading), FLUSH_TIMEOUT)
                await in_time(self._renew(0.1), LETTING_GO)

    async def _store_position(self, reading: LogReader) -> None:
        await reading.flush()
        if (last := reading.confirmed) is not None:
            await self._store.put_offset(self._replay.name, last + 1)

    async def forget(self) -> None:
        """Forget the position, so that a new subscription of this name begins at its start. Does nothing if another
        instance holds the lease."""
        with suppress(StoreAway):
            await in_time(self._forget(), LETTING_GO)

    async def _forget(self) -> None:
        if await self._renew(LEASE):
            await self._reset()
            with suppress(RegistryAway):
                await self._tell(self._replay.queue, None)
            await self._renew(0.1)

    async def _reset(self) -> None:
        await self._store.put_offset(self._replay.name, NOTHING)
        await self._store.put_offset(self._replay.beginning, NOT_BEGUN)

    async def _reset_if_start_changed(self) -> None:
        """A major version that changes its start asks for a new replay. Two versions that merely have different starts
        do not: an upgrade or a rollback must not repeat events."""
        key, checksum = self._replay.start_key, crc32(str(self._replay.start).encode())
        stored = await self._store.offset(key)
        if stored != checksum:
            if stored is not None:
                await self._reset()
            await self._store.put_offset(key, checksum)

    @property
    def _leading(self) -> bool:
        return self._clock.monotonic() < self._leads_until

    async def _renew(self, seconds: float) -> bool:
        asked = self._clock.monotonic()
        leads = await self._store.lead(self._replay.name, self._owner, seconds)
        self._leads_until = asked + seconds if leads else asked
        return leads

    async def _lead(self) -> None:
        """Copy until the lease is lost. Raises StoreAway if the store is still away when the lease ends."""
        while self._leading:
            try:
                await self._read()
                if not await self._renew(LEASE):
                    return
            except StoreAway:
                if not self._leading:
                    raise
            await self._pause(LOOK_EVERY)

    async def _read(self) -> None:
        """Read from the stored position on, until the connection or the lease is lost."""
        self._reading = None
        log = await self._broker.stats([self._replay.log])
        if not log:
            if self._broker.state.consuming:
                missing = (
                    f"waits for a log: name {self._replay.event_topic} in MESHQ_LOG_EVENTS of any sidecar to begin it"
                    if self._replay.event_topic
                    else f"waits for the stream {self._replay.log}, which does not exist"
                )
                self._say(missing, logging.WARNING)
            else:
                self._say("waits for the broker")
            return
        await self._reset_if_start_changed()
        offset = await self._store.offset(self._replay.name)
        start = self._replay.start if offset is None or offset == NOTHING else _from(offset)
        if start == "next":
            await self._store.put_offset(self._replay.name, -self._clock.mesh_ms())
        began = await self._began()
        length = log[0].ready if start == "next" or log[0].ready == 0 else None
        await self._report(NOT_ALL if length is None else length)
        self._say("copies")
        reading = self._reading = LogReader(self._broker, self._clock, self._replay, start, began, self._look)
        try:
            await self._follow(reading, length)
        finally:
            reading.end()

    async def _began(self) -> int:
        """When the replay began, in mesh time in milliseconds; another leader finds the same time. Events that were
        handled for an earlier replay are handled again for this one."""
        began = await self._store.offset(self._replay.beginning) or self._clock.mesh_ms()
        await self._store.put_offset(self._replay.beginning, began)
        return began

    async def _follow(self, reading: LogReader, length: int | None) -> None:
        """`length`: the messages in the log, if none of them is left to copy."""
        now = self._clock.monotonic
        due, look_at = now() + RENEW_EVERY, now() + LOOK_EVERY
        while self._leading and not reading.ended:
            done = reading.confirmed
            if done is not None:
                await self._store.put_offset(self._replay.name, done + 1)
                reading.acknowledge(done)
            left = due - now()
            if left <= 0:
                due += RENEW_EVERY
                if not await self._renew(LEASE):
                    return
            elif reading.confirmed is None:
                if now() >= look_at:
                    look_at = now() + LOOK_EVERY
                    length = await self._measure(length) if reading.idle else None
                await self._pause(min(left, look_at - now()))

    async def _measure(self, before: int | None) -> int | None:
        """The length of the log. If the last look found the same length, the whole log is copied."""
        found = await self._broker.stats([self._replay.log])
        length = found[0].ready if found else None
        if length is not None and length == before:
            await self._report(length)
        return length

    async def _report(self, copied: int) -> None:
        if copied != self._told:
            with suppress(RegistryAway):  # the next look tells it again
                await self._tell(self._replay.queue, {self._replay.log: copied})
                self._told = copied

    async def _pause(self, seconds: float) -> None:
        """Wait `seconds`, or until something changes."""
        await happens(self._look, seconds)
        self._look.clear()

    def _say(self, text: str, level: int = logging.INFO) -> None:
        if text != self.said:
            self.said = text
            logger.log(level, "replay of %s into %s: %s", self._replay.of, self._replay.queue, text)


def _from(stored: int) -> Start:
    # In whole seconds, rounded down: RabbitMQ knows no finer times.
    return stored if stored >= 0 else show_timestamp(datetime.fromtimestamp(-stored // 1000, UTC))
