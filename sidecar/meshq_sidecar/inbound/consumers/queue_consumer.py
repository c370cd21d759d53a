"""Holds the messages that one consumer has fetched, and runs each in a task of its own.

Each fetched message has a `DeliveryHandle`, which wraps its delivery. The message is waiting until it goes to the app
or is being settled, and then active. Only waiting messages can be requeued. A redelivery or a duplicate is recognized
by its fingerprint, and joins the existing handle instead of running again.

A consumer *yields* by leaving its queue to other instances for a moment (docs/internals/routing.md).
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from meshq.core.traffic.memory_budget import BODY_COPIES_IN_MEMORY
from meshq.interfaces import Broker, Clock, ConsumerHandle, Delivery, Metrics
from meshq.runtime.tasks import BackgroundTasks
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.admission.prefetch import Prefetch
from meshq_sidecar.inbound.admission.prefetch_size import MAX_UNSTARTED_SECONDS
from meshq_sidecar.inbound.delivery.handle import DeliveryHandle, SettledMessages, get_fingerprint
from meshq_sidecar.inbound.delivery.message import Message, Serve
from meshq_sidecar.inbound.delivery.queue_source import QueueSource
from meshq_sidecar.inbound.delivery.settlement import Settlement
from meshq_sidecar.inbound.intake.decoder import DecodedRequest, Decoder, get_attempt_key
from meshq_sidecar.inbound.routing.releases import ReleaseRouter

YIELD_SECONDS = 1.0
"""The minimum duration of a yield, which lets the broker turn to another consumer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsumerDependencies:
    """What every kind of consumer uses."""

    broker: Broker
    clock: Clock
    metrics: Metrics
    releases: ReleaseRouter
    admission: Admission
    settlement: Settlement
    decoder: Decoder
    settled: SettledMessages


class QueueConsumer(ABC):
    """The consumer of one durable queue. A subclass decides when to subscribe, and what to requeue."""

    def __init__(self, dependencies: ConsumerDependencies, source: QueueSource) -> None:
        self._broker = dependencies.broker
        self._clock = dependencies.clock
        self._metrics = dependencies.metrics
        self._releases = dependencies.releases
        self._admission = dependencies.admission
        self._settlement = dependencies.settlement
        self._decoder = dependencies.decoder
        self._settled = dependencies.settled
        self.source = source
        self._serve: Serve | None = None
        """Delivers and settles one message. None while the consumer is stopped."""
        self._memory = self._admission.memory
        self._subscription: ConsumerHandle | None = None
        self._held: dict[DeliveryHandle, tuple[Message, asyncio.Task[None] | None]] = {}
        """The unsettled messages, in arrival order, each with its task. During a handover, a waiting one has none."""
        self._by_fingerprint: dict[int, DeliveryHandle] = {}
        self._is_yielding = False
        self._balancing_tasks = BackgroundTasks()
        """The task, if any, in which a subclass decides when to yield."""

    @property
    def is_subscribed(self) -> bool:
        return self._subscription is not None

    @property
    def is_idle(self) -> bool:
        return not self._held

    @property
    def is_obsolete(self) -> bool:
        return self._serve is None and self.is_idle

    def start(self, source: QueueSource, serve: Serve) -> None:
        self.source = source
        self._serve = serve
        self.reconcile()

    def stop(self) -> None:
        self._serve = None
        self.reconcile()

    def list_waiting(self) -> list[Message]:
        return [message for message, _ in self._held.values() if not message.handle.is_active]

    async def wait_until_idle(self) -> None:
        while tasks := self._list_unfinished_tasks():
            await asyncio.wait(tasks)

    def _list_unfinished_tasks(self) -> list[asyncio.Task[None]]:
        return [task for _, task in self._held.values() if task is not None and not task.done()]

    async def close(self) -> None:
        """Cancel all tasks. The broker requeues their messages when the connection closes."""
        self._serve = None
        self._unsubscribe()
        await self._close_background_tasks()
        tasks = self._list_unfinished_tasks()
        for task in tasks:
            task.cancel()
        self._held.clear()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _close_background_tasks(self) -> None:
        await self._balancing_tasks.close()

    # --- subscribing --------------------------------------------------------------------------------------------------

    @abstractmethod
    def reconcile(self) -> None:
        """Bring the subscription in line with admission, and requeue the messages that should not wait here."""

    def reroute(self) -> None:
        """Requeue the waiting messages that an earlier traffic split may have assigned to this instance."""
        if self.source.split_queues:
            for message in self.list_waiting():
                self._requeue(message)

    def _should_consume(self) -> bool:
        return self._serve is not None and not self._is_yielding and self._releases.may_consume(self.source)

    def _get_prefetch(self) -> Prefetch:
        return self._admission.prefetch.get(self.source) if self._should_consume() else Prefetch(limit=0)

    def _list_expiring(self) -> list[Message]:
        """Return the waiting messages that could no longer finish within the broker's consumer timeout."""
        cutoff = self._clock.monotonic() - MAX_UNSTARTED_SECONDS
        return [message for message in self.list_waiting() if message.received_at < cutoff]

    def _set_yielding(self, *, is_yielding: bool) -> None:
        self._is_yielding = is_yielding
        self.reconcile()

    def _subscribe(self, prefetch: int) -> None:
        self._subscription = self._broker.subscribe(
            self.source.queue, prefetch, self._on_delivery, in_order=self.source.ordered
        )

    def _unsubscribe(self) -> None:
        if self._subscription is not None:
            self._subscription.cancel()
            self._subscription = None

    # --- receiving ----------------------------------------------------------------------------------------------------

    def _on_delivery(self, delivery: Delivery) -> None:
        # Retries and replayed dead letters return to this queue.
        delivery.queue = self.source.retry_queue or self.source.forwarded_from_queue or delivery.queue
        # Without a subscription, the message was in transit when the consumer was cancelled.
        self._receive(delivery, can_accept=self.is_subscribed and self._try_reserve_memory(delivery))

    def _try_reserve_memory(self, delivery: Delivery) -> bool:
        return self._memory.try_reserve(delivery, BODY_COPIES_IN_MEMORY)

    def _receive(self, delivery: Delivery, *, can_accept: bool) -> None:
        """Handle a delivery. `can_accept` is False if the consumer has unsubscribed or is out of memory."""
        if decoded := self._decoder.decode_or_settle(self.source, delivery, can_accept):
            assert isinstance(decoded, DecodedRequest)  # only a results queue yields results
            self._receive_request(delivery, decoded, can_accept=can_accept)

    def _receive_request(self, delivery: Delivery, decoded: DecodedRequest, *, can_accept: bool) -> None:
        """Accept or requeue a request, unless it duplicates a known message."""
        request = self._decoder.normalize_request(delivery, decoded.request)
        attempt_key = get_attempt_key(decoded.request)
        handle = DeliveryHandle(
            delivery=delivery,
            attempt_key=attempt_key,
            fingerprint=get_fingerprint(self.source.queue, delivery, attempt_key),
            is_unique=not request.durable_options.may_recur and request.native is None,
            settled=self._settled,
            on_inactive=self._on_message_inactive,
        )
        if delivery.redelivered and self._try_adopt_redelivery(handle):
            return
        if self._try_absorb_copy(handle):
            self._metrics.count("copy_dropped")
            return
        if handle.is_unique:
            self._by_fingerprint[handle.fingerprint] = handle
        message = self._decoder.build_message(self.source, handle, request, decoded.selector)
        self._held[handle] = message, None
        if can_accept:
            self._accept(message)
        else:
            self._requeue(message)

    def _try_adopt_redelivery(self, handle: DeliveryHandle) -> bool:
        """Pass a redelivery to the handle that has started its message. Return whether there is one."""
        self._metrics.count("redelivered")
        is_resumed = False
        disconnected = [message for message, _ in self._held.values() if not message.handle.delivery.can_settle]
        for message in disconnected:
            if not message.handle.was_active:  # it starts afresh when it is redelivered, which keeps the queue's order
                self._requeue(message)
            elif not is_resumed:
                is_resumed = message.handle.adopt(handle, is_ordered=self.source.ordered)
        return is_resumed

    def _try_absorb_copy(self, handle: DeliveryHandle) -> bool:
        """Acknowledge a settled message's copy, or pass a held message's to its handle. Return whether it is a copy."""
        if handle.ack_if_settled():
            return True
        original = self._by_fingerprint.get(handle.fingerprint)
        return original is not None and original.adopt(handle, is_ordered=self.source.ordered)

    @abstractmethod
    def _accept(self, message: Message) -> None:
        """Take on a new message, which is held but has no task yet."""

    @abstractmethod
    def _on_message_inactive(self) -> None:
        """React to a message that has been settled, or that is waiting again."""

    # --- running ------------------------------------------------------------------------------------------------------

    def _start(self, message: Message, process: Callable[[Message], Awaitable[object]]) -> None:
        task = asyncio.get_running_loop().create_task(self._run(message, process), name="deliver a message")
        self._held[message.handle] = message, task

    async def _run(self, message: Message, process: Callable[[Message], Awaitable[object]]) -> None:
        try:
            await process(message)
        except asyncio.CancelledError:  # not raised again: the task would keep the traceback, and so the body, alive
            return
        except Exception as error:  # noqa: BLE001 - it is logged with the dead letter
            self._settlement.dead_letter_undecodable(message.handle.delivery, message.source, error, message)
        self._remove(message.handle)
        self._on_message_inactive()

    def _remove(self, handle: DeliveryHandle) -> None:
        self._held.pop(handle, None)
        handle.requeue_later_copies()
        if self._by_fingerprint.get(handle.fingerprint) is handle:
            del self._by_fingerprint[handle.fingerprint]

    def _cancel_task(self, message: Message) -> None:
        _, task = self._held[message.handle]
        if task is not None:
            task.cancel()
            self._held[message.handle] = message, None

    def _requeue(self, message: Message) -> None:
        """Return a waiting message to its queue, if necessary by republishing it. This does not count as an attempt."""
        self._cancel_task(message)
        self._remove(message.handle)
        if not self._settlement.try_requeue(message):
            message.handle.activate()
            self._start(message, self._replace)

    async def _replace(self, message: Message) -> None:
        await self._settlement.replace_unstarted(message)
        message.handle.ack()
