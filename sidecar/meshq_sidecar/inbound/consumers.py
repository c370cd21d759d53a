"""Consumes the durable queues as far as admission allows, and runs each message in a task of its own.

Each fetched message has a `Lease`, which wraps its delivery. The message is *waiting* until it goes to the app or is
being settled, and then *active*. Only waiting messages are requeued when `Admission` lowers the prefetch. A redelivery
or a duplicate is recognized by its *fingerprint*, and joins the existing lease instead of running again.

An ordered queue has one consumer at a time, and is given up in a *handover*: no further message starts, the active ones
finish, and then the consumer unsubscribes and requeues the rest together.

While the route policy splits the traffic between two subsets of instances, as for a canary, a queue also has a *split
queue* for the smaller share (see `releases`).
"""

import asyncio
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from meshq.core.protocol.declarations import subscription_topology
from meshq.core.protocol.message import ErrorReply, Request, Response
from meshq.core.protocol.topology import DEAD_LETTER_EXCHANGE
from meshq.core.selectors import Selector
from meshq.interfaces import BrokerState, ConsumerHandle, Delivery
from meshq.messaging.interop.deliveries import get_stable_message_id
from meshq.messaging.ordering import KeyLocks
from meshq.runtime.tasks import BackgroundTasks, run_with_timeout
from meshq_sidecar.inbound.admission.controller import Prefetch
from meshq_sidecar.inbound.admission.limits import MAX_UNSTARTED_SECONDS
from meshq_sidecar.inbound.admission.memory import BODY_COPIES_IN_MEMORY, RESULT_COPIES_IN_MEMORY
from meshq_sidecar.inbound.batch_delivery import share_delivery
from meshq_sidecar.inbound.context import InboundContext
from meshq_sidecar.inbound.decode import decode_or_settle
from meshq_sidecar.inbound.lease import Lease, SettledMessages, get_fingerprint
from meshq_sidecar.inbound.message import Message, Serve
from meshq_sidecar.inbound.queue_source import QueueSource
from meshq_sidecar.inbound.results import ResultWriter
from meshq_sidecar.inbound.unreported import report_dead_letter

RESULT_FLUSH_TIMEOUT_SECONDS = 2.0
"""Time allowed at shutdown to write the received results to the store. The unwritten ones are then requeued."""


class QueueConsumer:
    """The consumer of one durable queue. It owns the tasks of the messages that it has fetched."""

    def __init__(
        self,
        context: InboundContext,
        results: ResultWriter,
        settled: SettledMessages,
        source: QueueSource,
    ) -> None:
        self._context = context
        self._results = results
        self._settled = settled
        self._source = source
        self._serve: Serve | None = None
        """Delivers and settles one message. None while the consumer is stopped."""
        self._memory = context.admission.result_memory if source.holds_results else context.admission.memory
        self._subscription: ConsumerHandle | None = None
        self._prefetch = Prefetch(limit=0)
        self._held: dict[Lease, tuple[Message, asyncio.Task[None] | None]] = {}
        """The unsettled messages, in arrival order, each with its task. During a handover, a waiting one has none."""
        self._by_fingerprint: dict[int, Lease] = {}
        self._key_locks = KeyLocks()
        self._is_handing_over = False
        """Whether this ordered queue is released as soon as no message is active. No message starts until then."""
        self._result_tasks = BackgroundTasks()

    @property
    def holds_results(self) -> bool:
        return self._source.holds_results

    @property
    def is_subscribed(self) -> bool:
        return self._subscription is not None

    @property
    def is_idle(self) -> bool:
        return not self._held and self._result_tasks.is_idle

    @property
    def is_obsolete(self) -> bool:
        return self._serve is None and self.is_idle

    def start(self, source: QueueSource, serve: Serve) -> None:
        self._source = source
        self._serve = serve
        self.reconcile()

    def stop(self) -> None:
        self._serve = None
        self.reconcile()

    def list_waiting(self) -> list[Message]:
        return [message for message, _ in self._held.values() if not message.lease.is_active]

    async def wait_until_idle(self) -> None:
        await self._result_tasks.join()
        while tasks := self._list_unfinished_tasks():
            await asyncio.wait(tasks)

    def _list_unfinished_tasks(self) -> list[asyncio.Task[None]]:
        return [task for _, task in self._held.values() if task is not None and not task.done()]

    async def close(self) -> None:
        """Cancel all tasks. The broker requeues their messages when the connection closes."""
        self._serve = None
        self._unsubscribe()
        await self._result_tasks.close()
        tasks = self._list_unfinished_tasks()
        for task in tasks:
            task.cancel()
        self._held.clear()
        await asyncio.gather(*tasks, return_exceptions=True)

    # --- subscribing --------------------------------------------------------------------------------------------------

    def reconcile(self) -> None:
        """Bring the subscription in line with admission, and requeue the messages that should not wait here."""
        should_consume = self._serve is not None and self._context.releases.should_consume(self._source)
        prefetch = self._context.admission.get_prefetch(self._source) if should_consume else Prefetch(limit=0)
        waiting = self.list_waiting()
        cutoff = self._context.clock.monotonic() - MAX_UNSTARTED_SECONDS
        overdue = [message for message in waiting if message.received_at < cutoff]
        if self._memory.is_full:
            self._unsubscribe()
        must_stop = self._memory.is_full or not prefetch.limit
        needs_handover = self._source.ordered and (self._is_handing_over or must_stop or overdue)
        if needs_handover:
            # Only requeueing all messages keeps their order. The subscription stays until the active ones have
            # finished, or another instance would start later messages with their keys.
            active_count = len(self._held) - len(waiting)
            self._is_handing_over = active_count > 0
            if self._is_handing_over:
                for message in waiting:
                    self._cancel_task(message)
                return
            self._unsubscribe()
            to_requeue = waiting
        elif prefetch != self._prefetch and not self._source.ordered:
            self._unsubscribe()
            to_requeue = self._select_surplus(waiting, prefetch)
        else:
            to_requeue = overdue
        self._prefetch = prefetch
        for message in to_requeue:
            self._requeue(message)
        if self._subscription is None and prefetch.limit and not self._memory.is_full:
            self._subscribe(min(prefetch.limit, self._memory.max_prefetch))

    def _select_surplus(self, waiting: list[Message], new_prefetch: Prefetch) -> list[Message]:
        """Return the waiting messages for which a new prefetch has no room."""
        if new_prefetch.generation != self._prefetch.generation:  # they might wait behind slow or parked jobs
            return waiting
        active_count = len(self._held) - len(waiting)
        room = max(0, new_prefetch.limit - active_count)
        return waiting[room:]

    def _subscribe(self, prefetch: int) -> None:
        self._subscription = self._context.broker.subscribe(
            self._source.queue, prefetch, self._on_delivery, in_order=self._source.ordered
        )

    def _unsubscribe(self) -> None:
        if self._subscription is not None:
            self._subscription.cancel()
            self._subscription = None

    def _continue_handover(self) -> None:
        if self._is_handing_over:
            self.reconcile()

    # --- receiving ----------------------------------------------------------------------------------------------------

    def _on_delivery(self, delivery: Delivery) -> None:
        source = self._source
        # Retries and replayed dead letters return to this queue.
        delivery.queue = source.retry_queue or source.forwarded_from_queue or delivery.queue
        copies = RESULT_COPIES_IN_MEMORY if source.holds_results else BODY_COPIES_IN_MEMORY
        # Without a subscription, the message was in transit when the consumer was cancelled.
        can_accept = self._subscription is not None and self._memory.try_reserve(delivery, copies)
        if source.holds_results and _is_dead_letter_copy(delivery):
            if can_accept:
                self._result_tasks.start(report_dead_letter(self._context, delivery), "report a dead letter")
            else:
                delivery.requeue()
            return
        records = decode_or_settle(self._context, source, delivery, can_accept)
        shared_delivery = share_delivery(delivery, len(records))
        for record, selector in records:
            if isinstance(record, Request):
                self._receive(shared_delivery, record, selector, can_accept)
            elif can_accept:
                self._result_tasks.start(self._receive_result(shared_delivery, record), "store a result")
            else:
                shared_delivery.requeue()

    async def _receive_result(self, delivery: Delivery, result: Response | ErrorReply) -> None:
        """Store the result of a job that this service has sent, and pass its callback, if any, on to its queue."""
        attempt_key = result.id, 0, 0, 0  # a result has neither attempts nor replays
        fingerprint = get_fingerprint(self._source.queue, delivery, attempt_key)
        lease = Lease(delivery, attempt_key, fingerprint, settled=self._settled)
        if lease.ack_if_settled():
            return
        try:
            callback = await self._results.store(result, delivery.user_id, self._source.topic)
        except asyncio.CancelledError:
            delivery.requeue()
            return
        if callback is None:
            lease.ack()
        elif delivery.can_settle:
            self._receive(delivery, callback, selector=None, can_accept=True)

    def _receive(self, delivery: Delivery, request: Request, selector: Selector | None, can_accept: bool) -> None:
        """Start a task for a request, unless it duplicates a known message.

        `can_accept` is False if the consumer has unsubscribed or is out of memory. A new message is then requeued.
        """
        context = self._context
        if not request.is_durable:  # it is from an external client, which may send identical messages
            request = request.to_durable(context.clock.mesh_ms()).with_delivery(may_recur=True)
            request = replace(request, id=get_stable_message_id(request))
        if request.durable.held is not None and delivery.user_id != context.broker.user:
            request = request.with_delivery(held=None)  # a caller must not jump the line by posing as the dispatcher
        is_unique = not request.durable.may_recur and request.native is None
        attempt_key = request.attempt_key
        lease = Lease(
            delivery=delivery,
            attempt_key=attempt_key,
            fingerprint=get_fingerprint(self._source.queue, delivery, attempt_key),
            is_unique=is_unique,
            settled=self._settled,
            on_inactive=self._continue_handover,
        )
        if delivery.redelivered and self._resume_lease(lease):
            return
        original = self._by_fingerprint.get(lease.fingerprint)
        is_copy = lease.ack_if_settled()
        if not is_copy and original is not None:
            is_copy = original.adopt(lease)
        if is_copy:
            context.metrics.count("copy_dropped")
            return
        if is_unique:
            self._by_fingerprint[lease.fingerprint] = lease
        sender = context.identify_sender(delivery, request.caller, request.verified_caller)
        reply_to = "" if request.event or request.mirrored else sender.authorize_reply_to(delivery.reply_to)
        message = Message(
            request=request,
            selector=selector,
            sender=sender,
            source=self._source,
            lease=lease,
            received_at=context.clock.monotonic(),
            reply_to=reply_to,
        )
        if can_accept and self._is_handing_over:
            # The subscription remains, so a requeued message would come right back.
            self._held[lease] = message, None
        elif not can_accept or self._serve is None:
            self._held[lease] = message, None
            self._requeue(message)
        else:
            self._start(message, self._serve)

    def _resume_lease(self, lease: Lease) -> bool:
        """Hand a redelivery to the lease that has started its message. Return whether there is one."""
        self._context.metrics.count("redelivered")
        is_resumed = False
        disconnected = [message for message, _ in self._held.values() if not message.lease.delivery.can_settle]
        for message in disconnected:
            if not message.lease.was_active:  # it starts afresh when it is redelivered, which keeps the queue's order
                self._requeue(message)
            elif not is_resumed:
                is_resumed = message.lease.adopt(lease)
        return is_resumed

    # --- running ------------------------------------------------------------------------------------------------------

    def _start(self, message: Message, handle: Callable[[Message], Awaitable[object]]) -> None:
        task = asyncio.get_running_loop().create_task(self._run(message, handle), name="deliver a message")
        self._held[message.lease] = message, task

    async def _run(self, message: Message, handle: Callable[[Message], Awaitable[object]]) -> None:
        try:
            if message.source.ordered:
                async with self._key_locks.hold(message.request.key):
                    await handle(message)
            else:
                await handle(message)
        except asyncio.CancelledError:  # not raised again: the task would keep the traceback, and so the body, alive
            return
        except Exception as error:  # noqa: BLE001 - it is logged with the dead letter
            self._context.settlement.dead_letter_undecodable(message.lease.delivery, message.source, error, message)
        self._remove(message.lease)
        self._continue_handover()

    def _remove(self, lease: Lease) -> None:
        self._held.pop(lease, None)
        if self._by_fingerprint.get(lease.fingerprint) is lease:
            del self._by_fingerprint[lease.fingerprint]

    def _cancel_task(self, message: Message) -> None:
        _, task = self._held[message.lease]
        if task is not None:
            task.cancel()
            self._held[message.lease] = message, None

    def _requeue(self, message: Message) -> None:
        """Return an inactive message to its queue, which does not count as an attempt."""
        self._cancel_task(message)
        self._remove(message.lease)
        if not self._context.settlement.try_requeue(message):
            message.lease.activate()
            self._start(message, self._republish)

    async def _republish(self, message: Message) -> None:
        await self._context.settlement.republish(message, message.request)
        message.lease.ack()


def _is_dead_letter_copy(delivery: Delivery) -> bool:
    """Return whether the delivery announces a dead-lettered job whose caller has no result yet (see `unreported`)."""
    exchange, _ = delivery.published_to
    return exchange == DEAD_LETTER_EXCHANGE


class DurableConsumers:
    """The consumers of all durable queues."""

    def __init__(
        self,
        context: InboundContext,
        results: ResultWriter,
        build_stack: Callable[[QueueSource], Serve],
    ) -> None:
        self._context = context
        self._results = results
        self._build_stack = build_stack
        self._settled = SettledMessages()
        self._consumers: dict[str, QueueConsumer] = {}
        self._split_sources_by_added_queue: dict[str, QueueSource] = {}
        self._checked_split_queues: set[str] = set()
        """The split queues that have been declared or looked for since the route policy last changed."""
        self._split_check_event = asyncio.Event()
        context.admission.on_change(self.reconcile)
        context.broker.on_state_change(self._on_broker_state)

    def __contains__(self, queue: str) -> bool:
        return queue in self._consumers

    @property
    def consumer_count(self) -> int:
        return sum(consumer.is_subscribed for consumer in self._consumers.values())

    @property
    def is_idle(self) -> bool:
        return self._context.settlement.tasks.is_idle and all(
            consumer.is_idle for consumer in self._list_app_consumers()
        )

    def _list_app_consumers(self) -> list[QueueConsumer]:
        """Return the consumers that a drain waits for. Results keep arriving during a drain."""
        return [consumer for consumer in self._consumers.values() if not consumer.holds_results]

    def add(self, source: QueueSource) -> None:
        """Consume a queue whenever admission allows it, replacing any earlier registration of the queue."""
        self.remove(source.queue)
        self._start(source)
        if source.split_queue:
            main_queue = source.forwarded_from_queue or source.queue
            self._split_sources_by_added_queue[source.queue] = source._replace(
                queue=source.split_queue, event_splitter=None, forwarded_from_queue=main_queue
            )
            self._split_check_event.set()

    def _start(self, source: QueueSource) -> None:
        if source.queue not in self._consumers:
            self._consumers[source.queue] = QueueConsumer(self._context, self._results, self._settled, source)
        self._consumers[source.queue].start(source, self._build_stack(source))

    def remove(self, queue: str) -> None:
        """Stop consuming a queue. Its active messages finish."""
        self._stop(queue)
        split = self._split_sources_by_added_queue.pop(queue, None)
        if split is not None and split.queue not in self._index_by_split_queue():
            self._stop(split.queue)
            self._context.releases.split_queues.discard(split.queue)
            self._context.broker.forget_topology(subscription_topology(split.queue))
            self._checked_split_queues.discard(split.queue)

    def _stop(self, queue: str) -> None:
        if queue in self._consumers:
            self._consumers[queue].stop()
            self._context.admission.consumer_timeouts.forget(queue)
            self._consumers = {name: consumer for name, consumer in self._consumers.items() if not consumer.is_obsolete}

    def on_policy_change(self) -> None:
        self._checked_split_queues.clear()
        self._split_check_event.set()

    async def consume_split_queues(self) -> None:
        """Declare the split queues when a split begins, and adopt those that an earlier split has left."""
        while True:
            self._split_check_event.clear()
            while self._context.broker.state.can_consume:
                unchecked_queues = self._index_by_split_queue().keys() - self._checked_split_queues
                if not unchecked_queues:
                    break
                await self._check_split_queue(min(unchecked_queues))
            await self._split_check_event.wait()

    async def _check_split_queue(self, queue: str) -> None:
        """Consume a split queue if there is a split, or if the queue exists."""
        broker = self._context.broker
        releases = self._context.releases
        self._checked_split_queues.add(queue)
        if not releases.split and not await broker.stats([queue]):
            return
        await broker.declare(subscription_topology(queue))
        source = self._index_by_split_queue().get(queue)
        if source is not None:  # it may have been removed in the meantime
            releases.split_queues.add(queue)
            self._stop(queue)  # the messages that wait here are requeued, and so routed again
            self._start(source)

    def _index_by_split_queue(self) -> dict[str, QueueSource]:
        return {source.queue: source for source in self._split_sources_by_added_queue.values()}

    def _on_broker_state(self, state: BrokerState) -> None:
        if not state.can_consume:  # a queue may have seemed to be missing
            self._checked_split_queues &= self._context.releases.split_queues
        self._split_check_event.set()

    def list_waiting(self) -> list[Message]:
        return [message for consumer in self._consumers.values() for message in consumer.list_waiting()]

    async def wait_until_idle(self) -> None:
        """Wait until every message for the app is settled or requeued. Admission must have stopped."""
        await asyncio.gather(*[consumer.wait_until_idle() for consumer in self._list_app_consumers()])
        await self._context.settlement.tasks.join()

    async def drain_results(self) -> None:
        """Stop fetching results, and store those already fetched. Call this once the app can no longer read any."""
        for consumer in list(self._consumers.values()):
            if consumer.holds_results:
                consumer.stop()
                await run_with_timeout(consumer.wait_until_idle(), RESULT_FLUSH_TIMEOUT_SECONDS)

    async def close(self) -> None:
        await asyncio.gather(*[consumer.close() for consumer in self._consumers.values()])
        await self._context.settlement.tasks.close()

    def reconcile(self) -> None:
        for consumer in self._consumers.values():
            consumer.reconcile()
