"""ports.Broker over AMQP 0-9-1.

There are two connections: a broker that is short of memory or disk blocks every connection that publishes, but not
those that only consume. This module keeps the wanted topology, consumers and reply queue, and restores them on every
new connection. Each connection gets a new reply queue, because the old one ends with its connection."""

import asyncio
import logging
import re
import secrets
import ssl
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from hashlib import sha256

from meshq.adapters.amqp import topology as amqp_topology
from meshq.adapters.amqp import url as amqp_url
from meshq.adapters.amqp.browser import Peeking
from meshq.adapters.amqp.channel import Channel, ChannelLost
from meshq.adapters.amqp.connection import FastConnection
from meshq.adapters.amqp.consumer import AmqpDelivery
from meshq.adapters.amqp.publisher import Outside, Publisher
from meshq.adapters.amqp.reconnect import Reconnecting
from meshq.adapters.amqp.size_probe import Sizes
from meshq.adapters.amqp.subscriptions import ChannelSubscription, Consumers
from meshq.adapters.amqp.topology import (
    ACCESS_REFUSED,
    NOT_FOUND,
    Declarer,
    fault,
    refused,
    refused_publish,
    unusable_exchange,
)
from meshq.core.protocol import topology
from meshq.core.protocol.topology import Desired, Topology, without
from meshq.core.subscriptions.model import read_offset
from meshq.interfaces import (
    BrokerAway,
    BrokerState,
    Clock,
    ConsumerHandle,
    Delivery,
    Peeked,
    Priorities,
    Publication,
    Published,
    QueueStats,
    ReplyHandler,
)
from meshq.tasks import Tasks, guarded, happens, settle

logger = logging.getLogger(__name__)


class ReplyQueue:
    """The reply queue of one instance. `lost` is called after the handler was told that the queue is gone."""

    def __init__(self, service: str, instance: str, handler: ReplyHandler, lost: Callable[[], None]) -> None:
        self.handler = handler
        self.key = ""
        """The routing key for replies; "" while there is no reply queue."""
        self._service = service
        self._instance = instance
        self._lost = lost

    async def open(self, connection: FastConnection, declarer: Declarer) -> None:
        """Raises ConnectionError if the broker refuses the queue; ChannelLost, TimeoutError."""
        epoch = secrets.token_hex(4)
        wanted = topology.replies(self._service, self._instance, epoch)
        refusals = await declarer.assert_all(wanted)
        if refusals:
            raise ConnectionError(refusals[0])
        queue = wanted.queues[0].name
        channel = await Channel.open(connection)

        def on_reply(tag: int, redelivered: bool, header: bytes, body: bytes, exchange: bytes, key: bytes) -> None:
            delivery = AmqpDelivery(None, queue, tag, redelivered, header, body, exchange, key)
            self.handler.on_reply(delivery.correlation_id, delivery)

        connection.on_deliver[channel.number] = on_reply
        await channel.consume(queue, auto_ack=True, exclusive=True)
        channel.inner.add_on_cancel_callback(lambda _: self.lose())
        self.key = topology.reply_key(self._service, self._instance, epoch)

    def lose(self) -> None:
        """Tell the handler that the queue is gone. Idempotent."""
        if not self.key:
            return
        self.key = ""
        guarded(self.handler.on_replies_lost)
        self._lost()


def priorities_of(server: Mapping[str, object]) -> Priorities:
    """The priorities of quorum queues: strict since 4.3, two levels since 4.0, none before (RabbitMQ's guide on quorum
    queues, and the release notes of 4.0 and 4.3). meshq expects none of an unknown version or product. `server` has the
    properties that the server sends first on a connection."""
    found = re.match(r"(\d+)\.(\d+)", _text(server.get("version")))
    if found is None or _text(server.get("product")) != "RabbitMQ":
        return Priorities.IGNORED
    version = int(found[1]), int(found[2])
    if version >= (4, 3):
        return Priorities.STRICT
    return Priorities.TWO_LEVELS if version >= (4, 0) else Priorities.IGNORED


def _text(value: object) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else value if isinstance(value, str) else ""


RETRY_EVERY = 5.0
"""Seconds between attempts to declare or consume something that the broker refused."""
LOOK_EVERY = 10.0
"""Seconds between checks that the consumed queues still exist. When a quorum queue is deleted soon after its
declaration, the broker does not always cancel its consumers (seen a dozen times in 25 deletions under load, with three
nodes of 3.10)."""
QUEUES_A_CHANNEL, MOST_CHANNELS = 50, 8
"""The broker answers the requests of one channel in turn, so the figures of many queues are fetched over several
channels."""
STATS_SECONDS = 30.0
"""After this many seconds no further queue is asked, and the remaining figures are unknown. One queue without a leader
takes half of this time."""


class AmqpBroker:
    """`name` appears in the broker's own tools: the service and the instance."""

    def __init__(
        self,
        url: str,
        *,
        name: str,
        clock: Clock,
        tls: Callable[[], ssl.SSLContext] | None = None,
        password: Callable[[], str] | None = None,
    ) -> None:
        """`tls` and `password` are called for every connection. Without `password`, the password in the URL is used."""
        self._url = amqp_url.parse(url)
        login = password or (lambda: self._url.password)
        self.user = self._url.user
        self.secret = sha256(self._url.password.encode()).digest()
        self._name = name
        tls = (tls or ssl.create_default_context) if self._url.tls else None
        self._tasks = Tasks()
        self._on_state: list[Callable[[BrokerState], None]] = []
        self._said: BrokerState | None = None
        self._desired = Desired(topology.base())
        self._declaring: list[asyncio.Future[None]] = []
        self._changed = asyncio.Event()
        self._asserting = asyncio.Lock()
        """Held while queues are declared or deleted."""
        self._declared: Topology | None = None
        """The topology that is known to exist on the broker. It is declared again if the wanted one differs."""
        self._asserted = asyncio.Event()
        """Set after each attempt to declare the topology."""
        self.priorities: Priorities | None = None
        """None before the first connection."""
        self._peeking: dict[str, Peeking] = {}
        """Queue -> its readers on the present connection."""
        self._subscriptions = Consumers(name, self.user, self._desired, self._changed)
        self._replies: ReplyQueue | None = None
        self._refusals: list[str] = []
        calls = self._on_unroutable, self._on_unconfirmed
        self._outside = Outside(Publisher(self.user, name, clock, *calls))
        self._publisher = Publisher(self.user, name, clock, *calls, self._outside)
        self._sizes = Sizes(self._publisher, self.user, self._tasks, self._tell_room)
        self._publishing = Reconnecting(
            self._url, f"{name} publish", login, tls, self._publish_session, self._tell_state
        )
        self._consuming = Reconnecting(
            self._url, f"{name} consume", login, tls, self._consume_session, self._tell_state
        )

    async def open(self) -> None:
        self._tasks.start(self._publishing.run(), f"{self._name} publish")
        self._tasks.start(self._consuming.run(), f"{self._name} consume")
        await self._publishing.tried.wait()
        await self._consuming.tried.wait()

    async def close(self) -> None:
        publishers = self._publisher, self._outside.publisher
        await asyncio.gather(*(each.settled(3.0) for each in publishers), self._subscriptions.left())
        await asyncio.gather(self._publishing.close(3.0), self._consuming.close(3.0))
        await self._tasks.close()

    @property
    def state(self) -> BrokerState:
        publishing, consuming = self._publishing.fault, self._consuming.fault
        if self._publisher.blocked:
            publishing = "the broker blocks publishers because it is short of memory or disk (rabbitmq-diagnostics alarms shows which)"
        faults = publishing or consuming or "; ".join(self._refusals)
        return BrokerState(self._publisher.able, not consuming, faults)

    def on_state(self, callback: Callable[[BrokerState], None]) -> None:
        self._on_state.append(callback)

    def cut(self) -> None:
        """Drop both connections as if the network had failed. They are opened again."""
        self._publishing.cut()
        self._consuming.cut()

    def _tell_state(self) -> None:
        state = self.state
        if state != self._said:
            self._said = state
            for callback in self._on_state:
                callback(state)

    def _tell_room(self) -> None:
        self._said = None
        self._tell_state()

    def send(self, publication: Publication) -> bool:
        return self._sizes.send(publication)

    def publish(self, publication: Publication, done: Callable[[Published], None]) -> None:
        self._sizes.publish(publication, done)

    @property
    def largest(self) -> int | None:
        return self._sizes.largest

    def _on_unroutable(self, message_id: str) -> None:
        if self._replies is not None:
            self._replies.handler.on_unroutable(message_id)

    def _on_unconfirmed(self, message_id: str) -> None:
        if self._replies is not None:
            self._replies.handler.on_unconfirmed(message_id)

    async def _publish_session(self, connection: FastConnection) -> None:
        self._publisher.blocked = False
        connection.on_writable = self._tell_room
        self._sizes.connected(connection)
        connection.add_on_connection_blocked_callback(lambda *_: self._set_blocked(True))
        connection.add_on_connection_unblocked_callback(lambda *_: self._set_blocked(False))
        await self._wait_for_exchanges(connection)
        outside = self._tasks.start(self._publish_outside(connection), f"{self._name} publish outside")
        try:
            await self._publish_inside(connection)
        finally:
            outside.cancel()
            await asyncio.gather(outside, return_exceptions=True)

    async def _publish_inside(self, connection: FastConnection) -> None:
        while connection.is_open:
            try:
                await self._publisher.session(connection, self._publishing.up)
            except ChannelLost as lost:
                if lost.code:
                    self._on_refused(lost)
                if self._replies is not None:
                    self._replies.handler.on_sends_lost()
                if lost.code == 0:
                    raise
                self._tell_state()
                if lost.code == NOT_FOUND:  # an exchange is gone: the next session waits until it is declared again
                    raise ConnectionError(lost.text) from lost
            except TimeoutError:
                if self._replies is not None:
                    self._replies.handler.on_sends_lost()
                self._publishing.cut()  # the broker does not read from this connection, so it would not read a goodbye either
                raise

    async def _publish_outside(self, connection: FastConnection) -> None:
        try:
            await self._outside.run(connection, self._tell_room, self._on_refused)
        except TimeoutError:
            self._publishing.cut()

    def _on_refused(self, lost: ChannelLost) -> None:
        """The broker refuses a message by closing its channel. All messages in flight on that channel are lost."""
        logger.error("%s: the publishing channel was lost: %s", self._name, lost)
        self._sizes.learn(lost)
        if self._replies is not None:
            self._tell_refused(lost, self._replies.handler)

    async def _wait_for_exchanges(self, connection: FastConnection) -> None:
        """Wait until the consuming session has declared the exchanges. If a message is published to a missing exchange,
        the channel closes and loses all messages on their way."""
        declarer = Declarer(connection, self.user)
        waited = False
        while True:
            self._asserted.clear()
            missing = await declarer.missing(self._desired.all.exchanges)
            if not missing:
                break
            if waited:
                self._publishing.refused(self._refusals[0] if self._refusals else f"exchange {missing} does not exist")
            await happens(self._asserted, RETRY_EVERY)
            waited = True
        declarer.close()

    def _tell_refused(self, lost: ChannelLost, handler: ReplyHandler) -> None:
        if unusable := unusable_exchange(lost.text):
            handler.on_refused(unusable, "", fault(f"exchange {unusable}", lost, self.user, {}))
        place = refused_publish(lost.text) if lost.code == ACCESS_REFUSED else None
        if place is not None:
            exchange, key = place
            handler.on_refused(exchange, key, refused(lost.text, self.user, {key or exchange: "write"}))

    def _set_blocked(self, blocked: bool) -> None:
        self._publisher.blocked = blocked
        logger.log(
            logging.WARNING if blocked else logging.INFO,
            "%s: publishing %s by the broker",
            self._name,
            "blocked" if blocked else "allowed again",
        )
        self._tell_state()

    async def declare(self, wanted: Topology) -> None:
        self._desired.add(wanted)
        self._changed.set()
        if self._consuming.connection is not None:
            passed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._declaring.append(passed)
            await passed

    async def withdraw(self, unwanted: Topology) -> None:
        """A queue stays if another declaration still needs it. This method takes up to a few seconds: messages that are
        still on their way to a queue keep it alive."""
        gone = self._desired.remove(unwanted)
        connection = self._consuming.connection
        if connection is None:
            return
        declarer = Declarer(connection, self.user)
        try:
            async with self._asserting:
                self._declared = None  # otherwise, declaring the same parts again would look like no change
                self._changed.set()  # clears the faults of the withdrawn parts
                faults = await declarer.take_away(without(gone, self._desired.all))
            for queue in await amqp_topology.quiet(declarer, [queue.name for queue in gone.queues]):
                async with self._asserting:
                    if all(queue != wanted.name for wanted in self._desired.all.queues):
                        faults += await amqp_topology.delete(connection, queue, self.user)
        except (ChannelLost, TimeoutError) as error:
            faults = [str(error) or "the broker does not answer"]
        declarer.close()
        for each in faults:
            logger.warning("%s: queues that are not needed any more were not deleted: %s", self._name, each)

    def forget(self, declared: Topology) -> None:
        self._desired.remove(declared)

    async def delete(self, queue: str) -> int | None:
        connection = self._consuming.connection
        if connection is None:
            raise BrokerAway(self._consuming.fault)
        return await amqp_topology.delete_all(connection, queue, self.user)

    def subscribe(
        self,
        queue: str,
        prefetch: int,
        on_delivery: Callable[[Delivery], None],
        *,
        offset: int | str | None = None,
        in_order: bool = False,
    ) -> ConsumerHandle:
        """Raises ValueError for an invalid offset."""
        start = None if offset is None else read_offset(offset)
        subscription = ChannelSubscription(queue, prefetch, on_delivery, start, in_order, self._changed)
        self._subscriptions.add(subscription)
        return subscription

    async def peek(self, queue: str, most: int) -> Peeked:
        connection = self._consuming.connection
        if connection is None:
            raise BrokerAway(self._consuming.fault)
        if queue not in self._peeking:
            self._peeking[queue] = Peeking(connection, queue, self.user)
        return await self._peeking[queue].peek(most)

    def open_replies(self, service: str, instance: str, handler: ReplyHandler) -> None:
        self._replies = ReplyQueue(service, instance, handler, self._changed.set)
        self._changed.set()

    @property
    def reply_to(self) -> str:
        return "" if self._replies is None else self._replies.key

    async def _consume_session(self, connection: FastConnection) -> None:
        self.priorities = priorities_of(connection.server_properties or {})
        declarer = Declarer(connection, self.user)
        self._declared = None
        declaring: list[asyncio.Future[None]] = []
        try:
            while True:
                self._changed.clear()
                declaring, self._declaring = self._declaring, []
                refusals: list[str] = []
                if self._subscriptions.any_dropped:
                    self._declared = None  # a queue was deleted, so check the others too
                if self._declared != self._desired.all:
                    async with self._asserting:
                        wanted = self._desired.all
                        refusals += await declarer.assert_all(wanted)
                    self._declared = None if refusals else wanted
                if self._replies is not None and not self._replies.key:
                    await self._replies.open(connection, declarer)
                    self._said = None  # the new reply queue is news for callers too
                consumed = await self._subscriptions.consume_all(connection)
                if consumed:
                    self._declared = None
                self._refuse(refusals + consumed)
                self._asserted.set()
                self._consuming.up()
                for passed in declaring:
                    settle(passed, None)
                await happens(self._changed, RETRY_EVERY if self._refusals else LOOK_EVERY)
                if not self._changed.is_set():
                    await self._subscriptions.look_for_queues(declarer)
        finally:
            self._subscriptions.end()
            self._peeking = {}
            if self._replies is not None:
                self._replies.lose()
            for passed in declaring + self._declaring:
                settle(passed, None)

    def _refuse(self, refusals: list[str]) -> None:
        for refusal in refusals:
            if refusal not in self._refusals:
                logger.error("%s: %s", self._name, refusal)
        self._refusals = refusals
        self._tell_state()

    async def stats(self, queues: Sequence[str]) -> list[QueueStats]:
        """The numbers of ready messages and of consumers. AMQP tells no more; the management API does."""
        connection = self._consuming.connection
        if connection is None:
            return []
        found: list[QueueStats | None] = [QueueStats(queue) for queue in queues]
        left = iter(enumerate(queues))
        clock = asyncio.get_running_loop().time
        until = clock() + STATS_SECONDS

        async def look(declarer: Declarer) -> None:
            try:
                for place, queue in left:
                    with suppress(ChannelLost, TimeoutError):
                        found[place] = await declarer.stats(queue)
                    if clock() > until:
                        break
            finally:
                declarer.close()

        channels = min(-(-len(queues) // QUEUES_A_CHANNEL), MOST_CHANNELS)
        await asyncio.gather(*(look(Declarer(connection, self.user)) for _ in range(channels)))
        return [stats for stats in found if stats is not None]
