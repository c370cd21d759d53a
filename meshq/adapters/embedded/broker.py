"""The broker inside this process, for `meshq dev` and for tests. It behaves like RabbitMQ, as far as meshq uses it.

`EmbeddedHub` is the broker. An `EmbeddedBroker` is one client's connection to it, and keeps the client's wanted
topology. Everything happens on one event loop. `send` queues a message at once, and the next turn of the loop delivers
it, so no consumer runs inside another one's `send`. Only durable messages leave the loop: they go to the store's
thread, and enter their queues (and are confirmed) after its commit. Their acknowledgements are written later, in order.

Exchanges and queues are declared in exchange.py. A message's life cycle is in messages.py and delivery.py, queues and
logs in queue.py and log.py, scheduling in turns.py, storage in file.py.

Differences from RabbitMQ:
- Users have no rights, so `user_id` is the name given to `connect`.
- A requeued message gets its old position back. RabbitMQ puts it behind messages that were requeued earlier.
- A dead letter without a queue blocks no others. It is tried again after each declaration, not every few minutes.
- A delay lasts exactly as long as its levels together, even through restarts. In RabbitMQ each level begins anew."""

import asyncio
import logging
import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from meshq.adapters.embedded.delivery import Holder, QueueOrLog
from meshq.adapters.embedded.exchange import Places
from meshq.adapters.embedded.log import EmbeddedLog, MemoryRecords
from meshq.adapters.embedded.messages import Messages
from meshq.adapters.embedded.queue import EmbeddedQueue
from meshq.adapters.embedded.scheduler import Turns
from meshq.adapters.embedded.storage import DiskRecords, MessageStore
from meshq.core.protocol.topology import Desired, Queue, Topology, replies, reply_key, shared
from meshq.core.subscriptions.model import read_offset
from meshq.interfaces import (
    BrokerAway,
    BrokerState,
    Clock,
    Delivery,
    Peeked,
    Priorities,
    Publication,
    Published,
    QueueStats,
    ReplyHandler,
)
from meshq.tasks import guarded, nothing

log = logging.getLogger(__name__)
NO_LIMIT = 2**31
"""Replies are settled at once, so they need no limit."""


class EmbeddedBroker:
    """`ports.Broker` for one client of a hub."""

    def __init__(self, hub: "EmbeddedHub", user: str) -> None:
        self.user = user
        self.secret = user.encode()[:64]  # broker and clients are one process, so this need not be secret
        self.largest: int | None = hub.messages.largest
        self.priorities: Priorities | None = None
        self._hub = hub
        self._desired = Desired(Topology())
        self._subscriptions: list[EmbeddedSubscription] = []
        self._replies: tuple[str, str, ReplyHandler] | None = None
        self._callbacks: list[Callable[[BrokerState], None]] = []
        # For the current connection:
        self._connected = False
        self._reason = "not opened yet"
        self._faults: dict[str, str] = {}
        self.reply_to = ""
        self._reply_holder: Holder | None = None
        self._held: set[Holder] = set()
        self._said = self.state

    async def open(self) -> None:
        """Connect, or reconnect after `drop` or `close`."""
        if self._connected:
            return
        self._hub.attach(self)
        self._connected, self._reason, self.priorities = True, "", Priorities.STRICT
        self._faults = self._hub.declare(self._desired.all, self)
        for subscription in self._subscriptions:
            if not subscription.cancelled:
                self._hub.places.consume(subscription.queue, subscription.holder, self)
        self._consume_replies()
        self.state_changed()

    async def close(self) -> None:
        if self._connected:
            await self._hub.flush()
        self.drop("closed")

    def drop(self, reason: str) -> None:
        """Break the connection, as a network failure would. `open` reconnects. For tests and drills."""
        if not self._connected:
            return
        self._connected, self._reason = False, reason
        self._faults = {}
        for subscription in self._subscriptions:
            self._hub.places.stop_consuming(subscription.holder)
            subscription.holder.lose()
        held, self._held = self._held, set()
        for holder in held:
            holder.lose()
        if self._reply_holder is not None:
            self._hub.places.stop_consuming(self._reply_holder)
        self.reply_to, self._reply_holder = "", None
        self._hub.detach(self)
        if self._replies is not None:
            handler = self._replies[2]
            guarded(handler.on_sends_lost)
            guarded(handler.on_replies_lost)
        self.state_changed()

    @property
    def state(self) -> BrokerState:
        fault = "; ".join(filter(None, [self._reason, self._hub.fault, *self._faults.values()]))
        return BrokerState(self._connected, self._connected, fault)

    def on_state(self, callback: Callable[[BrokerState], None]) -> None:
        self._callbacks.append(callback)

    def state_changed(self) -> None:
        if self.state != self._said:
            self._said = self.state
            self.tell_state()

    def tell_state(self) -> None:
        """Also called when there is room for messages again, so that senders retry."""
        for callback in self._callbacks:
            guarded(callback, self.state)

    async def declare(self, topology: Topology) -> None:
        self._desired.add(topology)
        if self._connected:
            self._assert()

    async def withdraw(self, unwanted: Topology) -> None:
        """A queue or binding that another declaration needs stays."""
        gone = self._desired.remove(unwanted)
        if self._connected:
            self._hub.places.withdraw(gone, self)
            self._assert()

    def forget(self, declared: Topology) -> None:
        self._desired.remove(declared)

    async def delete(self, queue: str) -> int | None:
        if not self._connected:
            raise BrokerAway(f"queue {queue!r} cannot be deleted: {self._reason}")
        return self._hub.places.delete(queue, self)

    def _assert(self) -> None:
        self._faults = self._hub.declare(self._desired.all, self)
        self.state_changed()

    async def stats(self, queues: Sequence[str]) -> list[QueueStats]:
        return self._hub.stats(queues) if self._connected else []

    def send(self, publication: Publication) -> bool:
        if not self._connected:
            return False
        sent = self._hub.messages.send(publication, self.user)
        # Nobody waits for the outcome of a reply.
        if sent is Published.UNROUTABLE and self._replies is not None and publication.kind != "reply":
            # The caller does not yet expect an answer, so it hears of this in the next turn.
            asyncio.get_running_loop().call_soon(guarded, self._replies[2].on_unroutable, publication.message_id)
        return sent in (Published.CONFIRMED, Published.UNROUTABLE)

    def publish(self, publication: Publication, done: Callable[[Published], None]) -> None:
        if self._connected:
            self._hub.messages.publish(publication, self.user, partial(guarded, done))
        else:
            guarded(done, Published.AWAY)

    def subscribe(
        self,
        queue: str,
        prefetch: int,
        on_delivery: Callable[[Delivery], None],
        *,
        offset: int | str | None = None,
        in_order: bool = False,
    ) -> "EmbeddedSubscription":
        """`in_order` has no effect: requeued messages always get their old positions back."""
        if prefetch < 1:
            raise ValueError(f"prefetch {prefetch}: a consumer that may hold nothing gets nothing")
        subscription = EmbeddedSubscription(
            self._hub.places, queue, Holder(prefetch, self._wrap_consumer(on_delivery), read_offset(offset))
        )
        self._subscriptions = [s for s in self._subscriptions if not s.over]
        self._subscriptions.append(subscription)
        if self._connected:
            self._hub.places.consume(queue, subscription.holder, self)
        return subscription

    def _wrap_consumer(self, on_delivery: Callable[[Delivery], None]) -> Callable[[Delivery], None]:
        """Lets a subclass choose the context of its deliveries, which otherwise run in the publisher's."""
        return on_delivery

    async def peek(self, queue: str, most: int) -> Peeked:
        if not self._connected:
            raise BrokerAway(f"the messages of queue {queue!r} cannot be read: {self._reason}")
        holder, behind = self._hub.peek(queue, most, self)
        self._held.add(holder)

        async def release() -> None:
            self._held.discard(holder)
            holder.lose()

        return Peeked(list(holder.unsettled.values()), behind, release)

    def open_replies(self, service: str, instance: str, handler: ReplyHandler) -> None:
        self._replies = (service, instance, handler)
        if self._connected:
            self._consume_replies()

    def _consume_replies(self) -> None:
        if self._replies is None:
            return
        service, instance, handler = self._replies
        epoch = secrets.token_hex(4)
        wanted = replies(service, instance, epoch)
        self._hub.declare(wanted, self)
        self._reply_holder = Holder(NO_LIMIT, self._wrap_consumer(partial(_reply, handler)))
        self._hub.places.consume(wanted.queues[0].name, self._reply_holder, self)
        self.reply_to = reply_key(service, instance, epoch)


@dataclass(eq=False)
class EmbeddedSubscription:
    """A client's consumer. It restarts with every new connection."""

    places: Places
    queue: str
    holder: Holder
    cancelled: bool = False

    def cancel(self) -> None:
        self.cancelled = True
        self.places.stop_consuming(self.holder)

    @property
    def over(self) -> bool:
        """Cancelled, and all its messages are settled."""
        return self.cancelled and not self.holder.unsettled


def _reply(handler: ReplyHandler, delivery: Delivery) -> None:
    delivery.ack()
    handler.on_reply(delivery.message_id, delivery)


MEMORY_LOG_BYTES = 16 * 1024 * 1024
"""The largest size of a log in a hub without a file, whatever the log's own limit is."""


class EmbeddedHub:
    """The broker. `path` is the file of its durable queues, created if necessary, with a `.lock` file beside it. None
    keeps the queues in memory. `bounds` are passed to Messages. Raises meshq.adapters.lock.Unusable."""

    def __init__(self, path: Path | None, clock: Clock, **bounds: int) -> None:
        self._clock = clock
        self._clients: list[EmbeddedBroker] = []
        self._loop: asyncio.AbstractEventLoop | None = None
        self._store_fault = ""
        self._store = None if path is None else MessageStore(path, partial(self._on_store_error, path))
        self.turns = Turns(clock)
        self.places = Places(self._make)
        self.messages = Messages(clock, self.places, self.turns, self._store, self._on_room, **bounds)
        if self._store is not None:
            self.places.restore(self._store)
            self.messages.restore(self._store)
        self._own_faults = self.declare(shared(), None)

    def connect(self, user: str) -> EmbeddedBroker:
        """A new client, not yet open. Others see `user` as the sender of its messages."""
        return EmbeddedBroker(self, user)

    async def close(self) -> None:
        """Close every client, write all changes, and close the file."""
        for client in list(self._clients):
            await client.close()
        self.turns.stop()
        if self._store is not None:
            await self._store.close()

    @property
    def fault(self) -> str:
        return "; ".join(filter(None, [self._store_fault, *self._own_faults.values()]))

    def attach(self, client: EmbeddedBroker) -> None:
        loop = asyncio.get_running_loop()
        if self._loop is None:
            self._loop = loop
            if self._store is not None:
                self._store.start()
            self.turns.start(loop)
        self._clients.append(client)

    def detach(self, client: EmbeddedBroker) -> None:
        """Forget the client and delete its exclusive queues."""
        self._clients.remove(client)
        self.places.let_go(client)

    async def flush(self) -> None:
        """Return when all earlier messages are on the disk or refused, and their senders know."""
        if self._store is not None and self._store.started:
            written = asyncio.Event()
            self._store.append([], lambda _: written.set())
            await written.wait()

    def _on_store_error(self, path: Path, error: str) -> None:
        self._store_fault = ""
        if error:
            self._store_fault = (
                f"the queues in {path.parent} cannot be written ({error}): free some space there; "
                "durable messages are refused until the queues can be written again"
            )
            log.error("%s", self._store_fault)
        for client in list(self._clients):
            client.state_changed()

    def _on_room(self) -> None:
        """Tell the clients in the next turn of the loop, because the code that freed the room is still running."""
        if self._loop is not None:
            self._loop.call_soon(self._tell_room)

    def _tell_room(self) -> None:
        for client in list(self._clients):
            client.tell_state()

    def declare(self, topology: Topology, client: EmbeddedBroker | None) -> dict[str, str]:
        """Declare everything that does not exist. Returns name -> fault for each declaration that failed."""
        faults = self.places.declare(topology, client)
        self.messages.try_stuck()
        return faults

    def peek(self, name: str, most: int, client: EmbeddedBroker | None) -> tuple[Holder, int]:
        """A holder with the first `most` messages of a queue, and the number of messages behind them. A queue that does
        not exist counts as empty."""
        holder, place = Holder(most, nothing), self.places.usable(name, client)
        if not isinstance(place, EmbeddedQueue):
            return holder, 0
        place.peek(holder, most, self._clock.monotonic())
        return holder, place.figures.ready or 0

    def _make(self, spec: Queue) -> QueueOrLog:
        now = self._clock.monotonic()
        if dict(spec.arguments).get("x-queue-type") != "stream":
            return EmbeddedQueue(spec, self.messages, now)
        if self._store is None:
            return EmbeddedLog(spec, self.messages, MemoryRecords(), MEMORY_LOG_BYTES, now)
        made = EmbeddedLog(spec, self.messages, DiskRecords(self._store, spec.name), None, now)
        if not self._store.started:
            made.restore(self._store.record_sizes(spec.name))
        return made

    @property
    def queue_names(self) -> list[str]:
        return list(self.places.queues)

    def stats(self, queues: Sequence[str]) -> list[QueueStats]:
        now = self._clock.monotonic()
        found = [self.places.queues.get(name) for name in queues]
        return [place.stats(now) for place in found if place is not None]
