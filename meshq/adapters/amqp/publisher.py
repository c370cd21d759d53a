"""Publishes on one connection: waited calls and replies on a channel without confirms, durable messages on channels
with confirms.

The first message from a channel to a quorum queue decides what happens to all that follow:
- If the queue's leader has just gone, RabbitMQ 3.10 may refuse this channel for as long as that node is away. Other
  channels reach the new leader.
- If the message arrives during an election, it is lost, and all that follow wait for it for ever (before 4.2,
  rabbitmq-server pull request 14589).
- A queue without a majority blocks the whole channel for a minute. Elections come with the loss of a node, and so do
  our own reconnections.

So if a queue refuses a message, or does not confirm it in time, the queue gets a channel of its own. Once the broker
confirms a message there, that channel replaces the failed one for all queues. If the queue itself is at fault, no other
messages wait for it. A channel without confirms notices none of this. So calls to a queue are confirmed at first; they
go without confirms only if the broker has just confirmed one there."""

import asyncio
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from meshq.adapters.amqp.channel import Channel, ChannelLost, ConfirmedChannel, Unconfirmed
from meshq.adapters.amqp.connection import FastConnection
from meshq.adapters.amqp.frames import encode, read_header
from meshq.interfaces import Clock, Publication, Published
from meshq.tasks import guarded, happens

logger = logging.getLogger(__name__)

WINDOW_MESSAGES = 1000
WINDOW_BYTES = 64 * 2**20
"""The most durable messages and bytes that are unconfirmed at once. A window of 1,000 doubles the speed of one of 32;
larger windows gained nothing."""

SETTLING = 10.0
"""Seconds after a new connection or a refusal in which calls still need confirms: longer than an election takes."""
JUST = 0.05
"""Seconds after a confirm in which the queue surely has the same leader."""
LOOK_EVERY = 1.0
SEND_AGAIN_AFTER, MAX_RESEND_DELAY = 0.1, 1.0
"""Seconds before a refused call is sent again, doubled after each attempt. The queue may have a leader by then."""
FIRST_PAUSE, LONGEST_PAUSE = 1.0, 8.0
"""Seconds before a place gets yet another channel, doubled each time: a queue may refuse for good, because of a
limit."""
OPENED_WITHIN = 3.0
"""Seconds. When some hundred messages wait for one channel, for example for a queue without a majority, RabbitMQ stops
reading the whole connection. Then only a new connection helps."""
MOST_DOUBTED = 16
"""The most places that have a channel of their own. If more fail at once, the cause is their common channel, and the
first confirm replaces it."""
MOST_ON_TRIAL = 10
"""The most unconfirmed messages on such a channel, so that one failing queue does not fill the window for all."""
MOST_REMEMBERED = 10_000
"""The most places in each table of places that calls go to. A client without meshq may get each call with another
routing key. A full table is cleared, and the next call to each place is confirmed again."""

ExchangeAndKey = tuple[str, str]
"""(exchange, routing key), which the code calls a place."""


@dataclass(slots=True, eq=False)
class _Doubt:
    """A place that refused a message, or did not confirm one in time."""

    due: float
    failed: ConfirmedChannel | None = None
    """The common channel that failed for this place."""
    channel: ConfirmedChannel | None = None
    """The place's own channel, until the broker confirms a message on it."""
    wanting: bool = False
    """The place needs a new channel from `due` on."""
    pause: float = FIRST_PAUSE


class Publisher:
    """`session` gives the publisher a connection; without one it refuses everything. `on_unroutable` gets the id of a
    call given to `send` that no queue took, `on_unconfirmed` the id of one that may be lost. `outside` publishes the
    messages for clients without meshq; without it they share the channels of all others."""

    def __init__(
        self,
        user: str,
        app: str,
        clock: Clock,
        on_unroutable: Callable[[str], None],
        on_unconfirmed: Callable[[str], None],
        outside: "Outside | None" = None,
    ) -> None:
        self._user = user
        self._app = app
        self._clock = clock
        self._on_unroutable = on_unroutable
        self._on_unconfirmed = on_unconfirmed
        self._outside = outside
        self._connection: FastConnection | None = None
        self._blocked = False
        self._let_go_at = 0.0
        """When the broker last stopped blocking this connection. While it blocked, it read nothing and could confirm
        nothing."""
        self._patience = Patience()
        self._plain = 0
        self._plain_places: set[ExchangeAndKey] = set()
        """Places whose calls go without confirms."""
        self._confirmed_at: dict[ExchangeAndKey, float] = {}
        """For all other places: when the broker last confirmed a call there."""
        self._calm_at = 0.0
        """Until then no place joins `_plain_places`."""
        self._common: ConfirmedChannel | None = None
        """The channel with confirms for all places that have none of their own."""
        self._channels: list[ConfirmedChannel] = []
        """All open channels with confirms. An unused one stays open until its messages are settled."""
        self._doubts: dict[ExchangeAndKey, _Doubt] = {}
        self._unconfirmed = 0
        self._unconfirmed_bytes = 0
        self._empty = asyncio.Event()
        """Set while nothing is unconfirmed."""
        self._empty.set()

    async def settled(self, timeout: float) -> None:
        """Wait until every published message is confirmed or refused, at most `timeout` seconds. A channel that closes
        earlier may lose messages."""
        await happens(self._empty, timeout)

    async def session(self, connection: FastConnection, ready: Callable[[], None]) -> None:
        """Publish on this connection until it or a channel ends. Raises ChannelLost, and TimeoutError if the broker
        does not read from this connection."""
        plain, common = await Channel.open(connection), await self._open_confirmed(connection)
        plain.on_refused = self._stop_writing
        connection.on_return[plain.number] = lambda _, header: self._on_unroutable(read_header(header).message_id)
        self._plain, self._common, self._channels = plain.number, common, [common]
        try:
            await self._open_wanted(connection)
            self._connection = connection
            self._calm_at = self._clock.monotonic() + SETTLING
            ready()
            while True:
                ends = [plain.lost, *(channel.lost for channel in self._channels)]
                await asyncio.wait(ends, timeout=LOOK_EVERY, return_when=asyncio.FIRST_COMPLETED)
                for end in ends:
                    if end.done():
                        raise end.result()
                self._check_confirms()
                if not self._blocked:
                    await self._open_wanted(connection)
        finally:
            self._detach()
            plain.close()

    @property
    def blocked(self) -> bool:
        """The broker is short of memory or disk, and reads nothing from this connection."""
        return self._blocked

    @blocked.setter
    def blocked(self, blocked: bool) -> None:
        self._blocked = blocked
        self._let_go_at = self._clock.monotonic()
        if self._outside is not None:
            self._outside.publisher.blocked = blocked

    @property
    def able(self) -> bool:
        connection = self._connection
        return connection is not None and not self._blocked and connection.is_open

    @property
    def _writable(self) -> bool:
        return self._connection is not None and self._connection.writable

    def send(self, publication: Publication, resend_delay: float = SEND_AGAIN_AFTER) -> bool:
        if not (self.able and self._writable):
            return False
        if publication.plain is not None and self._outside is not None:
            return self._outside.send(publication)
        if publication.kind == "reply":
            self._write(publication, self._plain, mandatory=False)
        elif publication[:2] in self._plain_places or self._joins(publication[:2]):
            self._write(publication, self._plain, mandatory=True)
        else:  # The window does not count calls: a table of limited size holds their callers.
            done = partial(self._on_call, publication, self._clock.monotonic(), resend_delay)
            self._write_confirmed(publication, done)
        return True

    def publish(self, publication: Publication, done: Callable[[Published], None]) -> None:
        size = len(publication.body)
        if not self.able:
            done(Published.AWAY)
        elif publication.plain is not None and self._outside is not None:
            self._outside.publish(publication, done)
        elif (
            not self._writable or self._unconfirmed >= WINDOW_MESSAGES or self._unconfirmed_bytes + size > WINDOW_BYTES
        ):
            done(Published.FULL)
        else:
            self._write_confirmed(publication, done)

    def _joins(self, place: ExchangeAndKey) -> bool:
        """Whether calls to this place need no confirms from now on."""
        now = self._clock.monotonic()
        if now < self._calm_at or now - self._confirmed_at.get(place, -math.inf) > JUST:
            return False
        del self._confirmed_at[place]
        if len(self._plain_places) >= MOST_REMEMBERED:
            self._plain_places.clear()
        self._plain_places.add(place)
        return True

    def _on_call(self, publication: Publication, sent: float, delay: float, fate: Published) -> None:
        if fate is Published.CONFIRMED:
            if len(self._confirmed_at) >= MOST_REMEMBERED:
                self._confirmed_at.clear()
            self._confirmed_at[publication[:2]] = self._clock.monotonic()
        elif fate is Published.UNROUTABLE:
            self._on_unroutable(publication.message_id)
        elif fate is Published.UNKNOWN:
            self._on_unconfirmed(publication.message_id)
        else:  # no queue has the call, so sending it again cannot run it twice
            asyncio.get_running_loop().call_later(delay, self._send_again, publication, sent, delay)

    def _send_again(self, publication: Publication, sent: float, delay: float) -> None:
        again, delay = publication, min(2 * delay, MAX_RESEND_DELAY)
        if publication.expiration_ms is not None:
            left_ms = publication.expiration_ms - int((self._clock.monotonic() - sent) * 1000)
            if left_ms <= 0:
                return
            again = publication._replace(expiration_ms=left_ms)
        if not self.send(again, delay) and self.able:  # the connection has no room at the moment
            asyncio.get_running_loop().call_later(delay, self._send_again, publication, sent, delay)

    def _write_confirmed(self, publication: Publication, done: Callable[[Published], None]) -> None:
        doubt = self._doubts.get(publication[:2]) if self._doubts else None
        channel = self._common if doubt is None or doubt.channel is None else doubt.channel
        assert channel is not None
        if channel is not self._common and len(channel.window) >= MOST_ON_TRIAL:
            done(Published.REFUSED)
            return
        self._write(publication, channel.number, mandatory=True)
        channel.wrote(Unconfirmed(publication, done, self._clock.monotonic()))
        self._unconfirmed += 1
        self._unconfirmed_bytes += len(publication.body)
        self._empty.clear()

    def _on_confirm(self, channel: ConfirmedChannel, settled: list[Unconfirmed], positive: bool) -> None:
        self._patience.confirmed(self._clock.monotonic() - max(settled[0].since, self._let_go_at))
        fate = Published.CONFIRMED if positive else Published.REFUSED
        for message in settled:
            self._settle(channel, message, Published.UNROUTABLE if message.returned and positive else fate)

    def _settle(self, channel: ConfirmedChannel, message: Unconfirmed, fate: Published) -> None:
        publication = message.publication
        self._unconfirmed -= 1
        self._unconfirmed_bytes -= len(publication.body)
        if not self._unconfirmed:
            self._empty.set()
        if fate in (Published.REFUSED, Published.UNKNOWN):
            self._doubt(publication[:2], channel)
            if publication.plain is not None and publication.exchange and publication.kind == "call":
                fate = Published.UNKNOWN  # one queue of that exchange refused it, another may have it
        elif self._doubts:
            self._trust(publication[:2], channel)
        guarded(message.done, fate)

    def _check_confirms(self) -> None:
        """Give up messages that were not confirmed in time, and close unused channels."""
        self._patience.look()
        now = self._clock.monotonic()
        before = now - self._patience.seconds
        if not self._blocked and self._let_go_at < before:
            late = [(channel, message) for channel in self._channels for message in channel.give_up(before)]
            if late:
                self._patience.gave_up()
            for channel, message in late:
                self._settle(channel, message, Published.UNKNOWN)
        for place, doubt in list(self._doubts.items()):
            if now > doubt.due + 2 * LONGEST_PAUSE and (doubt.channel is None or not doubt.channel.window):
                del self._doubts[place]
        used = [self._common, *(doubt.channel for doubt in self._doubts.values())]
        for channel in [each for each in self._channels if each not in used and not each.window]:
            self._channels.remove(channel)
            channel.close()

    def _doubt(self, place: ExchangeAndKey, channel: ConfirmedChannel) -> None:
        """The broker refused, or did not confirm, a message for this place on this channel."""
        doubt = self._doubts.get(place)
        if channel is not (self._common if doubt is None else doubt.channel or self._common):
            return  # the place has a newer channel
        if doubt is None:
            if len(self._doubts) >= MOST_DOUBTED:
                return
            now = self._clock.monotonic()
            doubt = self._doubts[place] = _Doubt(now)
            self._calm_at = now + SETTLING
            logger.warning("%s: the broker refuses messages for %s; trying on a new channel", self._app, place[1])
        doubt.wanting = True
        if channel is self._common:
            doubt.failed = channel

    def _trust(self, place: ExchangeAndKey, channel: ConfirmedChannel) -> None:
        """The broker confirmed a message for this place on this channel."""
        doubt = self._doubts.get(place)
        if doubt is not None and doubt.channel is channel:
            if doubt.failed is self._common:
                self._common = channel
            doubt.channel = None
            doubt.wanting = False

    async def _open_wanted(self, connection: FastConnection) -> None:
        for doubt in list(self._doubts.values()):
            now = self._clock.monotonic()
            if doubt.wanting and now >= doubt.due:
                doubt.wanting = False
                doubt.due = now + doubt.pause
                doubt.pause = min(2 * doubt.pause, LONGEST_PAUSE)
                async with asyncio.timeout(OPENED_WITHIN):
                    doubt.channel = await self._open_confirmed(connection)
                self._channels.append(doubt.channel)

    async def _open_confirmed(self, connection: FastConnection) -> ConfirmedChannel:
        return await ConfirmedChannel.open(connection, self._on_confirm, self._stop_writing)

    def _stop_writing(self) -> None:
        """Refuse everything until the next session, which opens new channels."""
        self._connection = None

    def _write(self, publication: Publication, channel: int, mandatory: bool) -> None:
        connection = self._connection
        assert connection is not None
        seconds = self._clock.mesh_ms() // 1000
        frame_max = connection.params.frame_max
        connection.write(encode(publication, channel, mandatory, self._user, self._app, seconds, frame_max))

    def _detach(self) -> None:
        self._connection = self._common = None
        channels, self._channels = self._channels, []
        messages = [message for channel in channels for message in channel.give_up(math.inf)]
        self._unconfirmed = self._unconfirmed_bytes = 0
        self._empty.set()
        for doubt in self._doubts.values():  # such a place may hold up the next connection's common channel too
            doubt.failed = doubt.channel = None
            doubt.wanting, doubt.due = True, 0.0
        self._plain_places.clear()
        self._confirmed_at.clear()
        for message in messages:
            guarded(message.done, Published.UNKNOWN)
        for channel in channels:
            channel.close()


class Outside:
    """Publishes messages to clients without meshq on channels that no other message shares. The broker closes a channel
    if an exchange or a right is missing, and all messages in flight on that channel are lost.

    The channels are opened for the first such message, so that a service without such clients has none."""

    def __init__(self, publisher: Publisher) -> None:
        self.publisher = publisher
        self._wanted = asyncio.Event()
        self._early: list[tuple[Publication, Callable[[Published], None]]] = []
        """Messages that came before the channels. Their senders keep them too, within bounds of their own."""

    def send(self, publication: Publication) -> bool:
        self._wanted.set()
        return self.publisher.send(publication)

    def publish(self, publication: Publication, done: Callable[[Published], None]) -> None:
        self._wanted.set()
        if self.publisher.able:
            self.publisher.publish(publication, done)
        else:
            self._early.append((publication, done))

    async def run(
        self, connection: FastConnection, ready: Callable[[], None], refused: Callable[[ChannelLost], None]
    ) -> None:
        """Publish on this connection until it ends. `ready` is called whenever `send` may work again, `refused`
        whenever the broker closed a channel. Raises TimeoutError if the broker does not read from this connection."""
        try:
            await self._wanted.wait()
            while True:
                try:
                    await self.publisher.session(connection, partial(self._begin, ready))
                except ChannelLost as lost:
                    if lost.code == 0:
                        return
                    refused(lost)
        finally:
            early, self._early = self._early, []
            for _, done in early:
                guarded(done, Published.AWAY)

    def _begin(self, ready: Callable[[], None]) -> None:
        early, self._early = self._early, []
        for publication, done in early:
            guarded(self.publisher.publish, publication, done)
        ready()


LEAST, MOST = 3.0, 30.0
"""Seconds. A majority writes to disk in milliseconds, and an election is over in a few seconds."""
TIMES = 4.0
"""The patience is this multiple of the slowest confirm of the last second."""
FADES = 0.8
"""The patience shrinks by at most this factor per second."""


class Patience:
    """How long the publisher waits for a confirm before it gives up the channel.

    An overloaded broker confirms late, but it does confirm. If its channels were given up, every message would be sent
    twice, and the load would double. So the patience follows the recent times of confirms. It doubles if the publisher
    gives up while the broker confirms nothing at all. One silent queue among others with quick confirms changes
    nothing."""

    def __init__(self) -> None:
        self.seconds = LEAST
        self._slowest: float | None = None
        self._silent = False
        """The broker confirmed nothing in the last second."""

    def confirmed(self, took: float) -> None:
        """Record that a confirm took `took` seconds."""
        if self._slowest is None or took > self._slowest:
            self._slowest = took

    def look(self) -> None:
        """Call this once a second."""
        slowest, self._slowest = self._slowest, None
        self._silent = slowest is None
        if slowest is not None:
            self.seconds = min(MOST, max(LEAST, TIMES * slowest, FADES * self.seconds))

    def gave_up(self) -> None:
        """The publisher gave up messages."""
        if self._silent:
            self.seconds = min(MOST, 2 * self.seconds)
