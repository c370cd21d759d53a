"""Publishes messages on one connection, and works around quorum queue leader changes.

Request-reply calls and replies use a channel without publisher confirms. Durable messages use channels with confirms.

A channel's first message to a quorum queue determines the outcome of all later ones:

- If the queue has just lost its leader, RabbitMQ 3.10 may nack this channel's messages for as long as that node is
  down, while other channels reach the new leader.
- If the message arrives during a leader election, it is lost, and all later messages wait for it indefinitely (before
  RabbitMQ 4.2; rabbitmq-server pull request 14589). Elections follow the loss of a node, and so do this client's
  reconnections.
- A queue without a majority blocks the whole channel for a minute.

So a destination (an exchange and a routing key) that nacks a message, or does not confirm it in time, counts as failing
and gets a dedicated channel. Once the broker confirms a message on that channel, it replaces the failed shared channel
for all destinations. If the queue itself is failing, it no longer delays other messages.

A channel without confirms cannot detect any of these failures. So calls to a destination use confirms at first, and
switch to the channel without confirms only immediately after a successful confirm.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from meshq.broker.rabbitmq.channel import Channel, ChannelClosedError, ConfirmedChannel, UnconfirmedMessage
from meshq.broker.rabbitmq.confirm_timeout import AdaptiveConfirmTimeout
from meshq.broker.rabbitmq.connection import FastConnection
from meshq.broker.rabbitmq.frames import encode_publication, parse_header
from meshq.core.protocol.topology import FAST_PATH_KIND
from meshq.interfaces import Clock, Publication, PublishOutcome
from meshq.runtime.tasks import call_logging_errors, wait_for_event

logger = logging.getLogger(__name__)

MAX_UNCONFIRMED_MESSAGES = 1000
MAX_UNCONFIRMED_BYTES = 64 * 2**20
"""The confirm window: the maximum number and total size of unconfirmed durable messages. A window of 1,000 has twice
the throughput of a window of 32, and larger windows brought no gain.
"""

FORCED_CONFIRM_PERIOD_SECONDS = 15.0
"""Time after a new connection or a nack during which request-reply calls are still sent with publisher confirms.

It is longer than RabbitMQ takes to detect a lost leader (up to 10 s) and elect another.
"""
RECENT_CONFIRM_SECONDS = 0.05
"""Time after a publisher confirm during which the queue's leader is assumed not to have changed."""
CONFIRM_CHECK_INTERVAL_SECONDS = 1.0
INITIAL_REOPEN_BACKOFF_SECONDS = 1.0
"""Start of the exponential backoff for opening another channel to a destination that keeps failing.

A queue that has reached a limit may nack every message indefinitely.
"""
MAX_REOPEN_BACKOFF_SECONDS = 8.0
RECOVERY_SECONDS = 2 * MAX_REOPEN_BACKOFF_SECONDS
"""A failing destination is forgotten if no channel was opened for it this long after its backoff ended."""
CHANNEL_OPEN_TIMEOUT_SECONDS = 3.0
"""Timeout for opening a channel. When several hundred messages back up on one channel, for example behind a queue
without a majority, RabbitMQ stops reading the whole connection. Only reconnecting resolves that.
"""
MAX_FAILING_DESTINATIONS = 16
"""Maximum number of failing destinations that each get a dedicated channel.

If more destinations fail at the same time, the shared channel itself is the cause. It is replaced by the first
dedicated channel on which the broker confirms a message.
"""
MAX_UNCONFIRMED_PER_FAILING_DESTINATION = 10
"""Maximum number of unconfirmed messages on the dedicated channel of a failing destination.

The limit keeps one failing queue from using up `MAX_UNCONFIRMED_MESSAGES`.
"""
MAX_TRACKED_DESTINATIONS = 10_000
"""Maximum number of destinations for which the publisher remembers recent confirms.

A limit is needed because calls to an external AMQP client may each have a different routing key. When it is reached,
the entries are cleared, and the next call to each destination uses a confirm again.
"""

Destination = tuple[str, str]
"""An (exchange, routing key) pair."""


@dataclass(slots=True, eq=False)
class _FailingDestination:
    """The state of a destination that nacked a message or did not confirm it in time."""

    reopen_at: float
    """The earliest monotonic time at which to open another channel for the destination."""
    failed_shared_channel: ConfirmedChannel | None = None
    """The shared channel on which publishing to this destination failed."""
    dedicated_channel: ConfirmedChannel | None = None
    """The destination's dedicated channel, until the broker confirms a message on it."""
    needs_channel: bool = False
    """Whether to open a new channel for the destination once `reopen_at` has passed."""
    reopen_backoff_seconds: float = INITIAL_REOPEN_BACKOFF_SECONDS


class AmqpPublisher:
    """Implements `Broker.send` and `Broker.publish` on the connection passed to `run_session`.

    Outside a session, all messages are rejected.

    Args:
        user: The `user_id` property of published messages.
        app_id: The `app_id` property, which also prefixes log messages.
        clock: The clock for timeouts and message timestamps.
        on_unroutable: Called with the ID of a call from `send` that was not routed to any queue.
        on_unconfirmed: Called with the ID of a call from `send` that may have been lost.
        external_publisher: The publisher for native AMQP messages. Without it, they share this publisher's channels.
    """

    def __init__(
        self,
        user: str,
        app_id: str,
        clock: Clock,
        on_unroutable: Callable[[str], None],
        on_unconfirmed: Callable[[str], None],
        external_publisher: ExternalPublisher | None = None,
    ) -> None:
        self._user = user
        self._app_id = app_id
        self._clock = clock
        self._on_unroutable = on_unroutable
        self._on_unconfirmed = on_unconfirmed
        self._external_publisher = external_publisher
        self._connection: FastConnection | None = None
        self._blocked = False
        self._unblocked_at = 0.0
        """The time at which the broker last unblocked this connection. A blocked connection receives no confirms, so
        confirm timeouts are measured from this time at the earliest.
        """
        self._confirm_timeout = AdaptiveConfirmTimeout()
        self._no_confirm_channel_number = 0
        self._no_confirm_destinations: set[Destination] = set()
        """Destinations whose calls are sent without confirms."""
        self._last_call_confirmed_at: dict[Destination, float] = {}
        """The time of the latest confirmed call to each destination whose calls still use confirms."""
        self._confirms_required_until = 0.0
        """The time before which no destination is added to `_no_confirm_destinations`."""
        self._shared_channel: ConfirmedChannel | None = None
        """The channel with confirms for all destinations that have no dedicated channel."""
        self._confirmed_channels: list[ConfirmedChannel] = []
        """All open channels in confirm mode. A replaced channel stays open while it has unconfirmed messages."""
        self._failing_destinations: dict[Destination, _FailingDestination] = {}
        self._unconfirmed_count = 0
        self._unconfirmed_bytes = 0
        self._all_confirmed_event = asyncio.Event()
        """An event that is set while no published message awaits a confirm."""
        self._all_confirmed_event.set()

    async def wait_for_confirms(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for all published messages to be confirmed or nacked.

        Closing a channel that still has unconfirmed messages may lose them.
        """
        await wait_for_event(self._all_confirmed_event, timeout)

    async def run_session(self, connection: FastConnection, on_ready: Callable[[], None]) -> None:
        """Publish on `connection` until it or one of the channels closes.

        Args:
            connection: An open connection.
            on_ready: Called once the channels are open.

        Raises:
            ChannelClosedError: A channel or the connection closed.
            TimeoutError: The broker has stopped reading from the connection.
        """
        no_confirm_channel = await Channel.open(connection)
        shared_channel = await self._open_confirmed_channel(connection)
        no_confirm_channel.on_closed_by_broker = self._stop_writing
        connection.return_callbacks[no_confirm_channel.number] = self._on_call_returned
        self._no_confirm_channel_number = no_confirm_channel.number
        self._shared_channel = shared_channel
        self._confirmed_channels = [shared_channel]
        try:
            await self._open_dedicated_channels(connection)
            self._connection = connection
            self._confirms_required_until = self._clock.monotonic() + FORCED_CONFIRM_PERIOD_SECONDS
            on_ready()
            while True:
                close_futures = [
                    no_confirm_channel.close_future,
                    *(channel.close_future for channel in self._confirmed_channels),
                ]
                await asyncio.wait(
                    close_futures, timeout=CONFIRM_CHECK_INTERVAL_SECONDS, return_when=asyncio.FIRST_COMPLETED
                )
                for close_future in close_futures:
                    if close_future.done():
                        raise close_future.result()
                self._run_periodic_checks()
                if not self._blocked:
                    await self._open_dedicated_channels(connection)
        finally:
            self._end_session()
            no_confirm_channel.close()

    @property
    def blocked(self) -> bool:
        """Whether the broker has blocked this connection because of a memory or disk alarm."""
        return self._blocked

    @blocked.setter
    def blocked(self, blocked: bool) -> None:
        self._blocked = blocked
        self._unblocked_at = self._clock.monotonic()
        if self._external_publisher is not None:
            self._external_publisher.publisher.blocked = blocked

    @property
    def can_publish(self) -> bool:
        connection = self._connection
        return connection is not None and not self._blocked and connection.is_open

    @property
    def _is_writable(self) -> bool:
        return self._connection is not None and self._connection.is_writable

    def send(self, publication: Publication) -> bool:
        """Publish a call or a reply. Return False if the connection cannot take it now."""
        if not (self.can_publish and self._is_writable):
            return False
        if publication.native_properties is not None and self._external_publisher is not None:
            return self._external_publisher.send(publication)
        if publication.kind == "reply":
            self._write(publication, self._no_confirm_channel_number, mandatory=False)
        elif publication.kind == FAST_PATH_KIND:  # addressed to one instance, so no quorum queue is involved
            self._write(publication, self._no_confirm_channel_number, mandatory=True)
            assert self._connection is not None
            self._connection.flush()  # the receiver can start while this process reads further calls
        elif publication.destination in self._no_confirm_destinations or self._try_switch_to_no_confirms(
            publication.destination
        ):
            self._write(publication, self._no_confirm_channel_number, mandatory=True)
        else:  # Calls bypass the confirm window: the table of pending calls already limits their number.
            self._write_with_confirm(publication, partial(self._on_call_outcome, publication))
        return True

    def publish(self, publication: Publication, on_done: Callable[[PublishOutcome], None]) -> None:
        size = len(publication.body)
        if not self.can_publish:
            on_done(PublishOutcome.UNAVAILABLE)
        elif publication.native_properties is not None and self._external_publisher is not None:
            self._external_publisher.publish(publication, on_done)
        elif (
            not self._is_writable
            or self._unconfirmed_count >= MAX_UNCONFIRMED_MESSAGES
            or self._unconfirmed_bytes + size > MAX_UNCONFIRMED_BYTES
        ):
            on_done(PublishOutcome.FULL)
        else:
            self._write_with_confirm(publication, on_done)

    def _try_switch_to_no_confirms(self, destination: Destination) -> bool:
        """Stop using publisher confirms for calls to this destination if that is safe. Return True if so."""
        now = self._clock.monotonic()
        seconds_since_confirm = now - self._last_call_confirmed_at.get(destination, -math.inf)
        if now < self._confirms_required_until or seconds_since_confirm > RECENT_CONFIRM_SECONDS:
            return False
        del self._last_call_confirmed_at[destination]
        if len(self._no_confirm_destinations) >= MAX_TRACKED_DESTINATIONS:
            self._no_confirm_destinations.clear()
        self._no_confirm_destinations.add(destination)
        return True

    def _on_call_returned(self, method: bytes, header: bytes) -> None:
        self._on_unroutable(parse_header(header).message_id)

    def _on_call_outcome(self, publication: Publication, outcome: PublishOutcome) -> None:
        if outcome is PublishOutcome.CONFIRMED:
            if len(self._last_call_confirmed_at) >= MAX_TRACKED_DESTINATIONS:
                self._last_call_confirmed_at.clear()
            self._last_call_confirmed_at[publication.destination] = self._clock.monotonic()
        elif outcome is PublishOutcome.UNROUTABLE:
            self._on_unroutable(publication.message_id)
        else:  # after a nack, another bound queue or a new leader may have the call
            self._on_unconfirmed(publication.message_id)

    def _get_channel(self, destination: Destination) -> ConfirmedChannel | None:
        """Return the destination's dedicated channel if it has one, or else the shared channel."""
        failure_state = self._failing_destinations.get(destination)
        if failure_state is not None and failure_state.dedicated_channel is not None:
            return failure_state.dedicated_channel
        return self._shared_channel

    def _write_with_confirm(self, publication: Publication, on_done: Callable[[PublishOutcome], None]) -> None:
        channel = self._get_channel(publication.destination) if self._failing_destinations else self._shared_channel
        assert channel is not None
        if (
            channel is not self._shared_channel
            and len(channel.unconfirmed_messages) >= MAX_UNCONFIRMED_PER_FAILING_DESTINATION
        ):
            on_done(PublishOutcome.REJECTED)
            return
        self._write(publication, channel.number, mandatory=True)
        channel.track(UnconfirmedMessage(publication, on_done, self._clock.monotonic()))
        self._unconfirmed_count += 1
        self._unconfirmed_bytes += len(publication.body)
        self._all_confirmed_event.clear()

    def _on_confirm(self, channel: ConfirmedChannel, settled_messages: list[UnconfirmedMessage], is_ack: bool) -> None:
        self._confirm_timeout.record_confirm(
            self._clock.monotonic() - max(settled_messages[0].sent_at, self._unblocked_at)
        )
        outcome = PublishOutcome.CONFIRMED if is_ack else PublishOutcome.REJECTED
        for message in settled_messages:
            self._settle(channel, message, PublishOutcome.UNROUTABLE if message.is_unroutable and is_ack else outcome)

    def _settle(self, channel: ConfirmedChannel, message: UnconfirmedMessage, outcome: PublishOutcome) -> None:
        """Remove a message from the confirm window, update its destination's state, and report its outcome."""
        publication = message.publication
        self._unconfirmed_count -= 1
        self._unconfirmed_bytes -= len(publication.body)
        if not self._unconfirmed_count:
            self._all_confirmed_event.set()
        if outcome.is_unknown:  # a nack or a timeout
            self._record_destination_failure(publication.destination, channel)
        elif self._failing_destinations:
            self._record_destination_success(publication.destination, channel)
        call_logging_errors(message.on_done, outcome)

    def _run_periodic_checks(self) -> None:
        self._time_out_overdue_confirms()
        self._forget_recovered_destinations()
        self._close_unused_channels()

    def _time_out_overdue_confirms(self) -> None:
        self._confirm_timeout.tick()
        cutoff = self._clock.monotonic() - self._confirm_timeout.seconds
        if not self._blocked and self._unblocked_at < cutoff:
            overdue_messages = [
                (channel, message) for channel in self._confirmed_channels for message in channel.pop_overdue(cutoff)
            ]
            if overdue_messages:
                self._confirm_timeout.record_timeout()
            for channel, message in overdue_messages:
                self._settle(channel, message, PublishOutcome.UNKNOWN)

    def _forget_recovered_destinations(self) -> None:
        now = self._clock.monotonic()
        for destination, failure_state in list(self._failing_destinations.items()):
            channel = failure_state.dedicated_channel
            is_idle = channel is None or not channel.unconfirmed_messages
            if is_idle and now > failure_state.reopen_at + RECOVERY_SECONDS:
                del self._failing_destinations[destination]

    def _close_unused_channels(self) -> None:
        channels_in_use = {failure_state.dedicated_channel for failure_state in self._failing_destinations.values()}
        channels_in_use.add(self._shared_channel)
        for channel in list(self._confirmed_channels):
            if channel not in channels_in_use and not channel.expects_confirms:
                self._confirmed_channels.remove(channel)
                channel.close()

    def _record_destination_failure(self, destination: Destination, channel: ConfirmedChannel) -> None:
        """Record a nack or confirm timeout for this destination on this channel."""
        failure_state = self._failing_destinations.get(destination)
        if channel is not self._get_channel(destination):
            return  # the destination already has a newer channel
        if failure_state is None:
            if len(self._failing_destinations) >= MAX_FAILING_DESTINATIONS:
                return
            now = self._clock.monotonic()
            failure_state = _FailingDestination(reopen_at=now)
            self._failing_destinations[destination] = failure_state
            self._confirms_required_until = now + FORCED_CONFIRM_PERIOD_SECONDS
            _, routing_key = destination
            logger.warning(
                "%s: the broker rejected or did not confirm a message (routing_key=%s); switching to a new channel",
                self._app_id,
                routing_key,
            )
        failure_state.needs_channel = True
        if channel is self._shared_channel:
            failure_state.failed_shared_channel = channel

    def _record_destination_success(self, destination: Destination, channel: ConfirmedChannel) -> None:
        """Return a failing destination to the shared channel, if this confirm arrived on its dedicated channel.

        The dedicated channel becomes the shared one, unless the shared channel on which the destination failed has
        already been replaced.
        """
        failure_state = self._failing_destinations.get(destination)
        if failure_state is not None and failure_state.dedicated_channel is channel:
            if failure_state.failed_shared_channel is self._shared_channel:
                self._shared_channel = channel
            failure_state.dedicated_channel = None
            failure_state.needs_channel = False

    async def _open_dedicated_channels(self, connection: FastConnection) -> None:
        for failure_state in list(self._failing_destinations.values()):
            now = self._clock.monotonic()
            if failure_state.needs_channel and now >= failure_state.reopen_at:
                failure_state.needs_channel = False
                failure_state.reopen_at = now + failure_state.reopen_backoff_seconds
                failure_state.reopen_backoff_seconds = min(
                    2 * failure_state.reopen_backoff_seconds, MAX_REOPEN_BACKOFF_SECONDS
                )
                async with asyncio.timeout(CHANNEL_OPEN_TIMEOUT_SECONDS):
                    failure_state.dedicated_channel = await self._open_confirmed_channel(connection)
                self._confirmed_channels.append(failure_state.dedicated_channel)

    async def _open_confirmed_channel(self, connection: FastConnection) -> ConfirmedChannel:
        return await ConfirmedChannel.open(connection, self._on_confirm, self._stop_writing)

    def _stop_writing(self) -> None:
        """Stop publishing: all messages are rejected until `run_session` has opened new channels."""
        self._connection = None

    def _write(self, publication: Publication, channel: int, mandatory: bool) -> None:
        connection = self._connection
        assert connection is not None
        timestamp = self._clock.mesh_ms() // 1000
        frame_max = connection.params.frame_max
        connection.write(
            encode_publication(
                publication=publication,
                channel=channel,
                mandatory=mandatory,
                user=self._user,
                app_id=self._app_id,
                timestamp=timestamp,
                frame_max=frame_max,
            )
        )

    def _end_session(self) -> None:
        self._connection = None
        self._shared_channel = None
        channels = self._confirmed_channels
        self._confirmed_channels = []
        # No confirm will arrive any more, so every unconfirmed message is overdue.
        messages = [message for channel in channels for message in channel.pop_overdue(math.inf)]
        self._unconfirmed_count = 0
        self._unconfirmed_bytes = 0
        self._all_confirmed_event.set()
        # Keep the failing destinations off the next connection's shared channel too.
        for failure_state in self._failing_destinations.values():
            failure_state.failed_shared_channel = None
            failure_state.dedicated_channel = None
            failure_state.needs_channel = True
            failure_state.reopen_at = 0.0
        self._no_confirm_destinations.clear()
        self._last_call_confirmed_at.clear()
        for message in messages:
            call_logging_errors(message.on_done, PublishOutcome.UNKNOWN)
        for channel in channels:
            channel.close()


class ExternalPublisher:
    """Publishes native AMQP messages for external AMQP clients on separate channels.

    An external AMQP client is an application that uses the broker without meshq, with its own exchanges and queues.

    The broker closes a channel if an exchange or a permission is missing, which loses all messages in flight on it.
    Separate channels keep such errors from affecting mesh traffic. They are opened on first use, so a service without
    external AMQP clients has none.
    """

    def __init__(self, publisher: AmqpPublisher) -> None:
        self.publisher = publisher
        self._first_use_event = asyncio.Event()
        self._pending_messages: list[tuple[Publication, Callable[[PublishOutcome], None]]] = []
        """Messages that wait for the channels to open. The list is unbounded, because the senders limit their own
        pending messages.
        """

    def send(self, publication: Publication) -> bool:
        self._first_use_event.set()
        return self.publisher.send(publication)

    def publish(self, publication: Publication, on_done: Callable[[PublishOutcome], None]) -> None:
        self._first_use_event.set()
        if self.publisher.can_publish:
            self.publisher.publish(publication, on_done)
        else:
            self._pending_messages.append((publication, on_done))

    async def run(
        self,
        connection: FastConnection,
        on_ready: Callable[[], None],
        on_rejected: Callable[[ChannelClosedError], None],
    ) -> None:
        """Publish on `connection` until it closes.

        Args:
            connection: An open connection.
            on_ready: Called whenever `send` may succeed again.
            on_rejected: Called whenever the broker closes a channel.

        Raises:
            TimeoutError: The broker has stopped reading from the connection.
        """
        try:
            await self._first_use_event.wait()
            while True:
                try:
                    await self.publisher.run_session(connection, partial(self._flush_pending, on_ready))
                except ChannelClosedError as error:
                    if error.is_connection_lost:
                        return
                    on_rejected(error)
        finally:
            pending_messages = self._pending_messages
            self._pending_messages = []
            for _, on_done in pending_messages:
                call_logging_errors(on_done, PublishOutcome.UNAVAILABLE)

    def _flush_pending(self, on_ready: Callable[[], None]) -> None:
        pending_messages = self._pending_messages
        self._pending_messages = []
        for publication, on_done in pending_messages:
            call_logging_errors(self.publisher.publish, publication, on_done)
        on_ready()
