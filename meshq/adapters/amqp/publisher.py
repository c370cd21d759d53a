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

from meshq.adapters.amqp.channel import Channel, ChannelClosedError, ConfirmedChannel, UnconfirmedMessage
from meshq.adapters.amqp.connection import FastConnection
from meshq.adapters.amqp.frames import encode_publication, parse_header
from meshq.interfaces import Clock, Publication, PublishOutcome
from meshq.tasks import call_logging_errors, wait_for_event

logger = logging.getLogger(__name__)

MAX_UNCONFIRMED_MESSAGES = 1000
MAX_UNCONFIRMED_BYTES = 64 * 2**20
"""The most durable messages and bytes that are unconfirmed at once. A window of 1,000 doubles the speed of one of 32;
larger windows gained nothing."""

STABILIZATION_SECONDS = 10.0
"""Seconds after a new connection or a refusal in which calls still need confirms: longer than an election takes."""
RECENT_CONFIRM_SECONDS = 0.05
"""Seconds after a confirm in which the queue surely has the same leader."""
CONFIRM_CHECK_INTERVAL_SECONDS = 1.0
INITIAL_RESEND_DELAY_SECONDS, MAX_RESEND_DELAY_SECONDS = 0.1, 1.0
"""Seconds before a refused call is sent again, doubled after each attempt. The queue may have a leader by then."""
INITIAL_REOPEN_BACKOFF_SECONDS, MAX_REOPEN_BACKOFF_SECONDS = 1.0, 8.0
"""Seconds before a place gets yet another channel, doubled each time: a queue may refuse for good, because of a
limit."""
CHANNEL_OPEN_TIMEOUT_SECONDS = 3.0
"""Seconds. When some hundred messages wait for one channel, for example for a queue without a majority, RabbitMQ stops
reading the whole connection. Then only a new connection helps."""
MAX_SUSPECT_DESTINATIONS = 16
"""The most places that have a channel of their own. If more fail at once, the cause is their common channel, and the
first confirm replaces it."""
MAX_UNCONFIRMED_PER_SUSPECT = 10
"""The most unconfirmed messages on such a channel, so that one failing queue does not fill the window for all."""
MAX_TRACKED_DESTINATIONS = 10_000
"""The most places in each table of places that calls go to. A client without meshq may get each call with another
routing key. A full table is cleared, and the next call to each place is confirmed again."""

Destination = tuple[str, str]
"""(exchange, routing key), which the code calls a place."""


@dataclass(slots=True, eq=False)
class _SuspectDestination:
    """A place that refused a message, or did not confirm one in time."""

    reopen_at: float
    failed_channel: ConfirmedChannel | None = None
    """The common channel that failed for this place."""
    channel: ConfirmedChannel | None = None
    """The place's own channel, until the broker confirms a message on it."""
    needs_channel: bool = False
    """The place needs a new channel from `reopen_at` on."""
    backoff: float = INITIAL_REOPEN_BACKOFF_SECONDS


class Publisher:
    """`run_session` gives the publisher a connection; without one it refuses everything. `on_unroutable` gets the id of a
    call given to `send` that no queue took, `on_unconfirmed` the id of one that may be lost. `external` publishes the
    messages for clients without meshq; without it they share the channels of all others."""

    def __init__(
        self,
        user: str,
        app_id: str,
        clock: Clock,
        on_unroutable: Callable[[str], None],
        on_unconfirmed: Callable[[str], None],
        external: "ExternalPublisher | None" = None,
    ) -> None:
        self._user = user
        self._app_id = app_id
        self._clock = clock
        self._on_unroutable = on_unroutable
        self._on_unconfirmed = on_unconfirmed
        self._external = external
        self._connection: FastConnection | None = None
        self._blocked = False
        self._unblocked_at = 0.0
        """When the broker last stopped blocking this connection. While it blocked, it read nothing and could confirm
        nothing."""
        self._confirm_timeout = AdaptiveConfirmTimeout()
        self._no_confirm_channel = 0
        self._no_confirm_destinations: set[Destination] = set()
        """Places whose calls go without confirms."""
        self._confirmed_at: dict[Destination, float] = {}
        """For all other places: when the broker last confirmed a call there."""
        self._stable_at = 0.0
        """Until then no place joins `_no_confirm_destinations`."""
        self._shared_channel: ConfirmedChannel | None = None
        """The channel with confirms for all places that have none of their own."""
        self._channels: list[ConfirmedChannel] = []
        """All open channels with confirms. An unused one stays open until its messages are settled."""
        self._suspects: dict[Destination, _SuspectDestination] = {}
        self._unconfirmed_count = 0
        self._unconfirmed_bytes = 0
        self._all_confirmed = asyncio.Event()
        """Set while nothing is unconfirmed."""
        self._all_confirmed.set()

    async def wait_for_confirms(self, timeout: float) -> None:
        """Wait until every published message is confirmed or refused, at most `timeout` seconds. A channel that closes
        earlier may lose messages."""
        await wait_for_event(self._all_confirmed, timeout)

    async def run_session(self, connection: FastConnection, on_ready: Callable[[], None]) -> None:
        """Publish on this connection until it or a channel ends. Raises ChannelClosedError, and TimeoutError if the broker
        does not read from this connection."""
        no_confirm_channel, shared_channel = await Channel.open(connection), await self._open_confirmed(connection)
        no_confirm_channel.on_closed_by_broker = self._stop_writing
        connection.on_return[no_confirm_channel.number] = lambda _, header: self._on_unroutable(
            parse_header(header).message_id
        )
        self._no_confirm_channel, self._shared_channel, self._channels = (
            no_confirm_channel.number,
            shared_channel,
            [shared_channel],
        )
        try:
            await self._open_suspect_channels(connection)
            self._connection = connection
            self._stable_at = self._clock.monotonic() + STABILIZATION_SECONDS
            on_ready()
            while True:
                close_futures = [no_confirm_channel.closed, *(channel.closed for channel in self._channels)]
                await asyncio.wait(
                    close_futures, timeout=CONFIRM_CHECK_INTERVAL_SECONDS, return_when=asyncio.FIRST_COMPLETED
                )
                for close_future in close_futures:
                    if close_future.done():
                        raise close_future.result()
                self._check_confirms()
                if not self._blocked:
                    await self._open_suspect_channels(connection)
        finally:
            self._detach()
            no_confirm_channel.close()

    @property
    def blocked(self) -> bool:
        """The broker is short of memory or disk, and reads nothing from this connection."""
        return self._blocked

    @blocked.setter
    def blocked(self, blocked: bool) -> None:
        self._blocked = blocked
        self._unblocked_at = self._clock.monotonic()
        if self._external is not None:
            self._external.publisher.blocked = blocked

    @property
    def can_publish(self) -> bool:
        connection = self._connection
        return connection is not None and not self._blocked and connection.is_open

    @property
    def _is_writable(self) -> bool:
        return self._connection is not None and self._connection.is_writable

    def send(self, publication: Publication, resend_delay: float = INITIAL_RESEND_DELAY_SECONDS) -> bool:
        if not (self.can_publish and self._is_writable):
            return False
        if publication.native_properties is not None and self._external is not None:
            return self._external.send(publication)
        if publication.kind == "reply":
            self._write(publication, self._no_confirm_channel, mandatory=False)
        elif publication[:2] in self._no_confirm_destinations or self._try_skip_confirms(publication[:2]):
            self._write(publication, self._no_confirm_channel, mandatory=True)
        else:  # The window does not count calls: a table of limited size holds their callers.
            on_done = partial(self._on_call_outcome, publication, self._clock.monotonic(), resend_delay)
            self._write_confirmed(publication, on_done)
        return True

    def publish(self, publication: Publication, on_done: Callable[[PublishOutcome], None]) -> None:
        size = len(publication.body)
        if not self.can_publish:
            on_done(PublishOutcome.UNAVAILABLE)
        elif publication.native_properties is not None and self._external is not None:
            self._external.publish(publication, on_done)
        elif (
            not self._is_writable
            or self._unconfirmed_count >= MAX_UNCONFIRMED_MESSAGES
            or self._unconfirmed_bytes + size > MAX_UNCONFIRMED_BYTES
        ):
            on_done(PublishOutcome.FULL)
        else:
            self._write_confirmed(publication, on_done)

    def _try_skip_confirms(self, destination: Destination) -> bool:
        """Whether calls to this place need no confirms from now on."""
        now = self._clock.monotonic()
        if now < self._stable_at or now - self._confirmed_at.get(destination, -math.inf) > RECENT_CONFIRM_SECONDS:
            return False
        del self._confirmed_at[destination]
        if len(self._no_confirm_destinations) >= MAX_TRACKED_DESTINATIONS:
            self._no_confirm_destinations.clear()
        self._no_confirm_destinations.add(destination)
        return True

    def _on_call_outcome(self, publication: Publication, sent_at: float, delay: float, outcome: PublishOutcome) -> None:
        if outcome is PublishOutcome.CONFIRMED:
            if len(self._confirmed_at) >= MAX_TRACKED_DESTINATIONS:
                self._confirmed_at.clear()
            self._confirmed_at[publication[:2]] = self._clock.monotonic()
        elif outcome is PublishOutcome.UNROUTABLE:
            self._on_unroutable(publication.message_id)
        elif outcome is PublishOutcome.UNKNOWN:
            self._on_unconfirmed(publication.message_id)
        else:  # no queue has the call, so sending it again cannot run it twice
            asyncio.get_running_loop().call_later(delay, self._resend, publication, sent_at, delay)

    def _resend(self, publication: Publication, sent_at: float, delay: float) -> None:
        retry, delay = publication, min(2 * delay, MAX_RESEND_DELAY_SECONDS)
        if publication.expiration_ms is not None:
            remaining_ms = publication.expiration_ms - int((self._clock.monotonic() - sent_at) * 1000)
            if remaining_ms <= 0:
                return
            retry = publication._replace(expiration_ms=remaining_ms)
        if not self.send(retry, delay) and self.can_publish:  # the connection has no room at the moment
            asyncio.get_running_loop().call_later(delay, self._resend, publication, sent_at, delay)

    def _write_confirmed(self, publication: Publication, on_done: Callable[[PublishOutcome], None]) -> None:
        suspect = self._suspects.get(publication[:2]) if self._suspects else None
        channel = self._shared_channel if suspect is None or suspect.channel is None else suspect.channel
        assert channel is not None
        if channel is not self._shared_channel and len(channel.unconfirmed) >= MAX_UNCONFIRMED_PER_SUSPECT:
            on_done(PublishOutcome.REJECTED)
            return
        self._write(publication, channel.number, mandatory=True)
        channel.track(UnconfirmedMessage(publication, on_done, self._clock.monotonic()))
        self._unconfirmed_count += 1
        self._unconfirmed_bytes += len(publication.body)
        self._all_confirmed.clear()

    def _on_confirm(self, channel: ConfirmedChannel, settled: list[UnconfirmedMessage], is_ack: bool) -> None:
        self._confirm_timeout.record_confirm(self._clock.monotonic() - max(settled[0].sent_at, self._unblocked_at))
        outcome = PublishOutcome.CONFIRMED if is_ack else PublishOutcome.REJECTED
        for message in settled:
            self._settle(channel, message, PublishOutcome.UNROUTABLE if message.returned and is_ack else outcome)

    def _settle(self, channel: ConfirmedChannel, message: UnconfirmedMessage, outcome: PublishOutcome) -> None:
        publication = message.publication
        self._unconfirmed_count -= 1
        self._unconfirmed_bytes -= len(publication.body)
        if not self._unconfirmed_count:
            self._all_confirmed.set()
        if outcome in (PublishOutcome.REJECTED, PublishOutcome.UNKNOWN):
            self._mark_suspect(publication[:2], channel)
            if publication.native_properties is not None and publication.exchange and publication.kind == "call":
                outcome = PublishOutcome.UNKNOWN  # one queue of that exchange refused it, another may have it
        elif self._suspects:
            self._clear_suspect(publication[:2], channel)
        call_logging_errors(message.on_done, outcome)

    def _check_confirms(self) -> None:
        """Give up messages that were not confirmed in time, and close unused channels."""
        self._confirm_timeout.tick()
        now = self._clock.monotonic()
        cutoff = now - self._confirm_timeout.seconds
        if not self._blocked and self._unblocked_at < cutoff:
            overdue = [(channel, message) for channel in self._channels for message in channel.pop_overdue(cutoff)]
            if overdue:
                self._confirm_timeout.record_timeout()
            for channel, message in overdue:
                self._settle(channel, message, PublishOutcome.UNKNOWN)
        for destination, suspect in list(self._suspects.items()):
            if now > suspect.reopen_at + 2 * MAX_REOPEN_BACKOFF_SECONDS and (
                suspect.channel is None or not suspect.channel.unconfirmed
            ):
                del self._suspects[destination]
        in_use = [self._shared_channel, *(suspect.channel for suspect in self._suspects.values())]
        for channel in [
            candidate for candidate in self._channels if candidate not in in_use and not candidate.unconfirmed
        ]:
            self._channels.remove(channel)
            channel.close()

    def _mark_suspect(self, destination: Destination, channel: ConfirmedChannel) -> None:
        """The broker refused, or did not confirm, a message for this place on this channel."""
        suspect = self._suspects.get(destination)
        if channel is not (self._shared_channel if suspect is None else suspect.channel or self._shared_channel):
            return  # the place has a newer channel
        if suspect is None:
            if len(self._suspects) >= MAX_SUSPECT_DESTINATIONS:
                return
            now = self._clock.monotonic()
            suspect = self._suspects[destination] = _SuspectDestination(now)
            self._stable_at = now + STABILIZATION_SECONDS
            logger.warning(
                "%s: the broker refuses messages for %s; trying on a new channel", self._app_id, destination[1]
            )
        suspect.needs_channel = True
        if channel is self._shared_channel:
            suspect.failed_channel = channel

    def _clear_suspect(self, destination: Destination, channel: ConfirmedChannel) -> None:
        """The broker confirmed a message for this place on this channel."""
        suspect = self._suspects.get(destination)
        if suspect is not None and suspect.channel is channel:
            if suspect.failed_channel is self._shared_channel:
                self._shared_channel = channel
            suspect.channel = None
            suspect.needs_channel = False

    async def _open_suspect_channels(self, connection: FastConnection) -> None:
        for suspect in list(self._suspects.values()):
            now = self._clock.monotonic()
            if suspect.needs_channel and now >= suspect.reopen_at:
                suspect.needs_channel = False
                suspect.reopen_at = now + suspect.backoff
                suspect.backoff = min(2 * suspect.backoff, MAX_REOPEN_BACKOFF_SECONDS)
                async with asyncio.timeout(CHANNEL_OPEN_TIMEOUT_SECONDS):
                    suspect.channel = await self._open_confirmed(connection)
                self._channels.append(suspect.channel)

    async def _open_confirmed(self, connection: FastConnection) -> ConfirmedChannel:
        return await ConfirmedChannel.open(connection, self._on_confirm, self._stop_writing)

    def _stop_writing(self) -> None:
        """Refuse everything until the next session, which opens new channels."""
        self._connection = None

    def _write(self, publication: Publication, channel: int, mandatory: bool) -> None:
        connection = self._connection
        assert connection is not None
        timestamp = self._clock.mesh_ms() // 1000
        frame_max = connection.params.frame_max
        connection.write(
            encode_publication(publication, channel, mandatory, self._user, self._app_id, timestamp, frame_max)
        )

    def _detach(self) -> None:
        self._connection = self._shared_channel = None
        channels, self._channels = self._channels, []
        messages = [message for channel in channels for message in channel.pop_overdue(math.inf)]
        self._unconfirmed_count = self._unconfirmed_bytes = 0
        self._all_confirmed.set()
        for suspect in self._suspects.values():  # such a place may hold up the next connection's common channel too
            suspect.failed_channel = suspect.channel = None
            suspect.needs_channel, suspect.reopen_at = True, 0.0
        self._no_confirm_destinations.clear()
        self._confirmed_at.clear()
        for message in messages:
            call_logging_errors(message.on_done, PublishOutcome.UNKNOWN)
        for channel in channels:
            channel.close()


class ExternalPublisher:
    """Publishes messages to clients without meshq on channels that no other message shares. The broker closes a channel
    if an exchange or a right is missing, and all messages in flight on that channel are lost.

    The channels are opened for the first such message, so that a service without such clients has none."""

    def __init__(self, publisher: Publisher) -> None:
        self.publisher = publisher
        self._needed = asyncio.Event()
        self._pending: list[tuple[Publication, Callable[[PublishOutcome], None]]] = []
        """Messages that came before the channels. Their senders keep them too, within bounds of their own."""

    def send(self, publication: Publication) -> bool:
        self._needed.set()
        return self.publisher.send(publication)

    def publish(self, publication: Publication, on_done: Callable[[PublishOutcome], None]) -> None:
        self._needed.set()
        if self.publisher.can_publish:
            self.publisher.publish(publication, on_done)
        else:
            self._pending.append((publication, on_done))

    async def run(
        self,
        connection: FastConnection,
        on_ready: Callable[[], None],
        on_rejected: Callable[[ChannelClosedError], None],
    ) -> None:
        """Publish on this connection until it ends. `on_ready` is called whenever `send` may work again, `on_rejected`
        whenever the broker closed a channel. Raises TimeoutError if the broker does not read from this connection."""
        try:
            await self._needed.wait()
            while True:
                try:
                    await self.publisher.run_session(connection, partial(self._flush_pending, on_ready))
                except ChannelClosedError as error:
                    if error.code == 0:
                        return
                    on_rejected(error)
        finally:
            pending, self._pending = self._pending, []
            for _, on_done in pending:
                call_logging_errors(on_done, PublishOutcome.UNAVAILABLE)

    def _flush_pending(self, on_ready: Callable[[], None]) -> None:
        pending, self._pending = self._pending, []
        for publication, on_done in pending:
            call_logging_errors(self.publisher.publish, publication, on_done)
        on_ready()


MIN_CONFIRM_TIMEOUT_SECONDS, MAX_CONFIRM_TIMEOUT_SECONDS = 3.0, 30.0
"""Seconds. A majority writes to disk in milliseconds, and an election is over in a few seconds."""
CONFIRM_TIMEOUT_MULTIPLIER = 4.0
"""The patience is this multiple of the slowest confirm of the last second."""
CONFIRM_TIMEOUT_DECAY = 0.8
"""The patience shrinks by at most this factor per second."""


class AdaptiveConfirmTimeout:
    """How long the publisher waits for a confirm before it gives up the channel.

    An overloaded broker confirms late, but it does confirm. If its channels were given up, every message would be sent
    twice, and the load would double. So the patience follows the recent times of confirms. It doubles if the publisher
    gives up while the broker confirms nothing at all. One silent queue among others with quick confirms changes
    nothing."""

    def __init__(self) -> None:
        self.seconds = MIN_CONFIRM_TIMEOUT_SECONDS
        self._max_latency: float | None = None
        self._no_recent_confirms = False
        """The broker confirmed nothing in the last second."""

    def record_confirm(self, latency: float) -> None:
        """Record that a confirm took `latency` seconds."""
        if self._max_latency is None or latency > self._max_latency:
            self._max_latency = latency

    def tick(self) -> None:
        """Call this once a second."""
        max_latency, self._max_latency = self._max_latency, None
        self._no_recent_confirms = max_latency is None
        if max_latency is not None:
            self.seconds = min(
                MAX_CONFIRM_TIMEOUT_SECONDS,
                max(
                    MIN_CONFIRM_TIMEOUT_SECONDS,
                    CONFIRM_TIMEOUT_MULTIPLIER * max_latency,
                    CONFIRM_TIMEOUT_DECAY * self.seconds,
                ),
            )

    def record_timeout(self) -> None:
        """The publisher gave up messages."""
        if self._no_recent_confirms:
            self.seconds = min(MAX_CONFIRM_TIMEOUT_SECONDS, 2 * self.seconds)
