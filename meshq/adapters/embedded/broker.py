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

from meshq.adapters.embedded.delivery import BaseQueue, ConsumerState
from meshq.adapters.embedded.exchange import MessageRouter
from meshq.adapters.embedded.log import EmbeddedStream, MemoryStreamStorage
from meshq.adapters.embedded.messages import MessageManager
from meshq.adapters.embedded.queue import EmbeddedQueue
from meshq.adapters.embedded.scheduler import QueueScheduler
from meshq.adapters.embedded.storage import DiskStreamStorage, MessageStore
from meshq.core.protocol.topology import (
    DesiredTopology,
    Queue,
    Topology,
    reply_queue_topology,
    reply_routing_key,
    shared_topology,
)
from meshq.core.subscriptions.model import parse_offset
from meshq.interfaces import (
    BrokerState,
    BrokerUnavailableError,
    BrowseResult,
    Clock,
    Delivery,
    PrioritySupport,
    Publication,
    PublishOutcome,
    QueueStats,
    ReplyHandler,
)
from meshq.tasks import call_logging_errors, noop

log = logging.getLogger(__name__)
UNLIMITED_PREFETCH = 2**31
"""Replies are settled at once, so they need no limit."""


class EmbeddedBroker:
    """`ports.Broker` for one client of a hub."""

    def __init__(self, hub: "EmbeddedHub", user: str) -> None:
        self.user = user
        self.secret = user.encode()[:64]  # broker and clients are one process, so this need not be secret
        self.max_message_bytes: int | None = hub.messages.max_message_bytes
        self.priority_support: PrioritySupport | None = None
        self._hub = hub
        self._desired = DesiredTopology(Topology())
        self._subscriptions: list[EmbeddedSubscription] = []
        self._reply_config: tuple[str, str, ReplyHandler] | None = None
        self._state_callbacks: list[Callable[[BrokerState], None]] = []
        # For the current connection:
        self._connected = False
        self._disconnect_reason = "not opened yet"
        self._topology_errors: dict[str, str] = {}
        self.reply_to = ""
        self._reply_consumer: ConsumerState | None = None
        self._browse_consumers: set[ConsumerState] = set()
        self._last_notified_state = self.state

    async def open(self) -> None:
        """Connect, or reconnect after `disconnect` or `close`."""
        if self._connected:
            return
        self._hub.attach(self)
        self._connected, self._disconnect_reason, self.priority_support = True, "", PrioritySupport.STRICT
        self._topology_errors = self._hub.declare(self._desired.combined, self)
        for subscription in self._subscriptions:
            if not subscription.cancelled:
                self._hub.router.consume(subscription.queue, subscription.consumer, self)
        self._consume_replies()
        self.notify_if_state_changed()

    async def close(self) -> None:
        if self._connected:
            await self._hub.flush()
        self.disconnect("closed")

    def disconnect(self, reason: str) -> None:
        """Break the connection, as a network failure would. `open` reconnects. For tests and drills."""
        if not self._connected:
            return
        self._connected, self._disconnect_reason = False, reason
        self._topology_errors = {}
        for subscription in self._subscriptions:
            self._hub.router.stop_consuming(subscription.consumer)
            subscription.consumer.requeue_all()
        browse_consumers, self._browse_consumers = self._browse_consumers, set()
        for consumer in browse_consumers:
            consumer.requeue_all()
        if self._reply_consumer is not None:
            self._hub.router.stop_consuming(self._reply_consumer)
        self.reply_to, self._reply_consumer = "", None
        self._hub.detach(self)
        if self._reply_config is not None:
            handler = self._reply_config[2]
            call_logging_errors(handler.on_sends_lost)
            call_logging_errors(handler.on_replies_lost)
        self.notify_if_state_changed()

    @property
    def state(self) -> BrokerState:
        error = "; ".join(filter(None, [self._disconnect_reason, self._hub.error, *self._topology_errors.values()]))
        return BrokerState(self._connected, self._connected, error)

    def on_state_change(self, callback: Callable[[BrokerState], None]) -> None:
        self._state_callbacks.append(callback)

    def notify_if_state_changed(self) -> None:
        if self.state != self._last_notified_state:
            self._last_notified_state = self.state
            self.notify_state()

    def notify_state(self) -> None:
        """Also called when there is room for messages again, so that senders retry."""
        for callback in self._state_callbacks:
            call_logging_errors(callback, self.state)

    async def declare(self, topology: Topology) -> None:
        self._desired.add(topology)
        if self._connected:
            self._declare_desired()

    async def undeclare(self, topology: Topology) -> None:
        """A queue or binding that another declaration needs stays."""
        removed = self._desired.remove(topology)
        if self._connected:
            self._hub.router.undeclare(removed, self)
            self._declare_desired()

    def forget_topology(self, topology: Topology) -> None:
        self._desired.remove(topology)

    async def delete_queue(self, queue: str) -> int | None:
        if not self._connected:
            raise BrokerUnavailableError(f"queue {queue!r} cannot be deleted: {self._disconnect_reason}")
        return self._hub.router.delete(queue, self)

    def _declare_desired(self) -> None:
        self._topology_errors = self._hub.declare(self._desired.combined, self)
        self.notify_if_state_changed()

    async def stats(self, queues: Sequence[str]) -> list[QueueStats]:
        return self._hub.stats(queues) if self._connected else []

    def send(self, publication: Publication) -> bool:
        if not self._connected:
            return False
        outcome = self._hub.messages.send(publication, self.user)
        # Nobody waits for the outcome of a reply.
        if outcome is PublishOutcome.UNROUTABLE and self._reply_config is not None and publication.kind != "reply":
            # The caller does not yet expect an answer, so it hears of this in the next turn.
            asyncio.get_running_loop().call_soon(
                call_logging_errors, self._reply_config[2].on_unroutable, publication.message_id
            )
        return outcome in (PublishOutcome.CONFIRMED, PublishOutcome.UNROUTABLE)

    def publish(self, publication: Publication, on_done: Callable[[PublishOutcome], None]) -> None:
        if self._connected:
            self._hub.messages.publish(publication, self.user, partial(call_logging_errors, on_done))
        else:
            call_logging_errors(on_done, PublishOutcome.UNAVAILABLE)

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
            self._hub.router, queue, ConsumerState(prefetch, self._wrap_consumer(on_delivery), parse_offset(offset))
        )
        self._subscriptions = [s for s in self._subscriptions if not s.is_finished]
        self._subscriptions.append(subscription)
        if self._connected:
            self._hub.router.consume(queue, subscription.consumer, self)
        return subscription

    def _wrap_consumer(self, on_delivery: Callable[[Delivery], None]) -> Callable[[Delivery], None]:
        """Lets a subclass choose the context of its deliveries, which otherwise run in the publisher's."""
        return on_delivery

    async def browse(self, queue: str, max_messages: int) -> BrowseResult:
        if not self._connected:
            raise BrokerUnavailableError(f"the messages of queue {queue!r} cannot be read: {self._disconnect_reason}")
        consumer, remaining = self._hub.browse(queue, max_messages, self)
        self._browse_consumers.add(consumer)

        async def release() -> None:
            self._browse_consumers.discard(consumer)
            consumer.requeue_all()

        return BrowseResult(list(consumer.unsettled.values()), remaining, release)

    def open_reply_queue(self, service: str, instance: str, handler: ReplyHandler) -> None:
        self._reply_config = (service, instance, handler)
        if self._connected:
            self._consume_replies()

    def _consume_replies(self) -> None:
        if self._reply_config is None:
            return
        service, instance, handler = self._reply_config
        epoch = secrets.token_hex(4)
        reply_topology = reply_queue_topology(service, instance, epoch)
        self._hub.declare(reply_topology, self)
        self._reply_consumer = ConsumerState(UNLIMITED_PREFETCH, self._wrap_consumer(partial(_dispatch_reply, handler)))
        self._hub.router.consume(reply_topology.queues[0].name, self._reply_consumer, self)
        self.reply_to = reply_routing_key(service, instance, epoch)


@dataclass(eq=False)
class EmbeddedSubscription:
    """A client's consumer. It restarts with every new connection."""

    router: MessageRouter
    queue: str
    consumer: ConsumerState
    cancelled: bool = False

    def cancel(self) -> None:
        self.cancelled = True
        self.router.stop_consuming(self.consumer)

    @property
    def is_finished(self) -> bool:
        """Cancelled, and all its messages are settled."""
        return self.cancelled and not self.consumer.unsettled


def _dispatch_reply(handler: ReplyHandler, delivery: Delivery) -> None:
    delivery.ack()
    handler.on_reply(delivery.message_id, delivery)


MAX_MEMORY_STREAM_BYTES = 16 * 1024 * 1024
"""The largest size of a log in a hub without a file, whatever the log's own limit is."""


class EmbeddedHub:
    """The broker. `path` is the file of its durable queues, created if necessary, with a `.lock` file beside it. None
    keeps the queues in memory. `limits` are passed to Messages. Raises meshq.adapters.lock.StorageUnavailableError."""

    def __init__(self, path: Path | None, clock: Clock, **limits: int) -> None:
        self._clock = clock
        self._clients: list[EmbeddedBroker] = []
        self._loop: asyncio.AbstractEventLoop | None = None
        self._store_error = ""
        self._store = None if path is None else MessageStore(path, partial(self._on_store_error, path))
        self.scheduler = QueueScheduler(clock)
        self.router = MessageRouter(self._create_queue)
        self.messages = MessageManager(clock, self.router, self.scheduler, self._store, self._on_capacity, **limits)
        if self._store is not None:
            self.router.restore(self._store)
            self.messages.restore(self._store)
        self._shared_topology_errors = self.declare(shared_topology(), None)

    def connect(self, user: str) -> EmbeddedBroker:
        """A new client, not yet open. Others see `user` as the sender of its messages."""
        return EmbeddedBroker(self, user)

    async def close(self) -> None:
        """Close every client, write all changes, and close the file."""
        for client in list(self._clients):
            await client.close()
        self.scheduler.stop()
        if self._store is not None:
            await self._store.close()

    @property
    def error(self) -> str:
        return "; ".join(filter(None, [self._store_error, *self._shared_topology_errors.values()]))

    def attach(self, client: EmbeddedBroker) -> None:
        loop = asyncio.get_running_loop()
        if self._loop is None:
            self._loop = loop
            if self._store is not None:
                self._store.start()
            self.scheduler.start(loop)
        self._clients.append(client)

    def detach(self, client: EmbeddedBroker) -> None:
        """Forget the client and delete its exclusive queues."""
        self._clients.remove(client)
        self.router.delete_exclusive_queues(client)

    async def flush(self) -> None:
        """Return when all earlier messages are on the disk or refused, and their senders know."""
        if self._store is not None and self._store.started:
            written = asyncio.Event()
            self._store.append([], lambda _: written.set())
            await written.wait()

    def _on_store_error(self, path: Path, error: str) -> None:
        self._store_error = ""
        if error:
            self._store_error = (
                f"the queues in {path.parent} cannot be written ({error}): free some space there; "
                "durable messages are refused until the queues can be written again"
            )
            log.error("%s", self._store_error)
        for client in list(self._clients):
            client.notify_if_state_changed()

    def _on_capacity(self) -> None:
        """Tell the clients in the next turn of the loop, because the code that freed the room is still running."""
        if self._loop is not None:
            self._loop.call_soon(self._notify_capacity)

    def _notify_capacity(self) -> None:
        for client in list(self._clients):
            client.notify_state()

    def declare(self, topology: Topology, client: EmbeddedBroker | None) -> dict[str, str]:
        """Declare everything that does not exist. Returns name -> fault for each declaration that failed."""
        errors = self.router.declare(topology, client)
        self.messages.retry_dead_letters()
        return errors

    def browse(self, name: str, max_messages: int, client: EmbeddedBroker | None) -> tuple[ConsumerState, int]:
        """A holder with the first `max_messages` messages of a queue, and the number of messages behind them. A queue that does
        not exist counts as empty."""
        consumer, queue = ConsumerState(max_messages, noop), self.router.get_accessible_queue(name, client)
        if not isinstance(queue, EmbeddedQueue):
            return consumer, 0
        queue.browse(consumer, max_messages, self._clock.monotonic())
        return consumer, queue.current_stats.ready or 0

    def _create_queue(self, spec: Queue) -> BaseQueue:
        now = self._clock.monotonic()
        if dict(spec.arguments).get("x-queue-type") != "stream":
            return EmbeddedQueue(spec, self.messages, now)
        if self._store is None:
            return EmbeddedStream(spec, self.messages, MemoryStreamStorage(), MAX_MEMORY_STREAM_BYTES, now)
        stream = EmbeddedStream(spec, self.messages, DiskStreamStorage(self._store, spec.name), None, now)
        if not self._store.started:
            stream.restore(self._store.load_record_sizes(spec.name))
        return stream

    @property
    def queue_names(self) -> list[str]:
        return list(self.router.queues)

    def stats(self, queues: Sequence[str]) -> list[QueueStats]:
        now = self._clock.monotonic()
        matches = [self.router.queues.get(name) for name in queues]
        return [queue.stats(now) for queue in matches if queue is not None]
