"""Consumes the durable queues as far as admission allows, and runs each message in a task of its own.

Each fetched message has a `Lease`, which wraps its delivery. The message is *waiting* until it goes to the app or is
being settled, and then *active*. Only waiting messages are requeued when `Admission` lowers the prefetch. A redelivery
or a duplicate is recognized by its *fingerprint*, and joins the existing lease instead of running again.

An ordered queue has one consumer at a time, and is given up in a *handover*: no further message starts, the active ones
finish, and then the consumer unsubscribes and requeues the rest together. RabbitMQ keeps their order only if the next
consumer fetches them all, so the prefetch never changes. Messages that do not fit into memory are fetched again later.

A consumer *yields* by leaving its queue to other instances for a moment: if a partition has another owner, or if its
messages wait for a slot here while another instance may be idle (docs/internals/routing.md).

While the route policy splits the traffic between two subsets of instances, as for a canary, a queue also has a *split
queue* for each share (see `releases`).
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from meshq.core.protocol.declarations import subscription_topology
from meshq.core.protocol.message import ErrorReply, Request, Response
from meshq.core.protocol.topology import DEAD_LETTER_EXCHANGE, callbacks_queue, is_partition_queue
from meshq.core.registry.instances import ConsumerStatus
from meshq.core.selectors import Selector
from meshq.core.traffic.eligibility import HEAVIER
from meshq.core.traffic.memory_budget import BODY_COPIES_IN_MEMORY
from meshq.interfaces import BrokerState, ConsumerHandle, Delivery
from meshq.messaging.ordering import KeyLocks
from meshq.runtime.tasks import BackgroundTasks, run_with_timeout
from meshq_sidecar.inbound.admission.controller import Prefetch
from meshq_sidecar.inbound.admission.limits import MAX_PREFETCH, MAX_UNSTARTED_SECONDS
from meshq_sidecar.inbound.admission.memory import RESULT_COPIES_IN_MEMORY
from meshq_sidecar.inbound.context import InboundContext
from meshq_sidecar.inbound.decode import DecodedRequest, Results, build_message, decode_or_settle, normalize_request
from meshq_sidecar.inbound.lease import Lease, SettledMessages, get_fingerprint
from meshq_sidecar.inbound.message import Message, Serve
from meshq_sidecar.inbound.peers import get_queue_id
from meshq_sidecar.inbound.queue_source import QueueSource
from meshq_sidecar.inbound.results import ResultWriter
from meshq_sidecar.inbound.unreported import report_dead_letter
from meshq_sidecar.inbound.unwritten import holds_unwritten, store_unwritten

logger = logging.getLogger(__name__)

RESULT_FLUSH_TIMEOUT_SECONDS = 2.0
"""Time allowed at shutdown to write the received results to the store. The unwritten ones are then requeued."""
MAX_SLOT_WAIT_SECONDS = 3.0
"""How long a message can wait for a slot before it counts as stalled. A prefetch holds about 1 s of work."""
STALL_CHECK_SECONDS = 0.5
"""Also how long a message can wait beside a free slot before it counts as stalled."""
YIELD_SECONDS = 1.0
"""The minimum duration of a yield, which lets the broker turn to another consumer."""
REFETCH_INTERVAL_SECONDS = 1.0
"""The minimum time between two fetches of an ordered backlog that does not fit into memory."""
REBALANCE_INTERVAL_SECONDS = 10.0
"""The time between attempts to hand a partition to its owner, each of which interrupts the partition."""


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
        self._is_partition = source.ordered and is_partition_queue(source.queue)
        """False for an ordered subscription to external messages, which has only one queue."""
        self._serve: Serve | None = None
        """Delivers and settles one message. None while the consumer is stopped."""
        self._memory = context.admission.result_memory if source.holds_results else context.admission.memory
        self._subscription: ConsumerHandle | None = None
        self._subscribed_at = 0.0
        self._subscribed_prefetch = 0
        self._refetch_tasks = BackgroundTasks()
        self._has_logged_refetch = False
        self._is_waiting_to_refetch = False
        """Whether this ordered queue has unsubscribed, because a message did not fit into memory."""
        self._prefetch = Prefetch(limit=0)
        self._held: dict[Lease, tuple[Message, asyncio.Task[None] | None]] = {}
        """The unsettled messages, in arrival order, each with its task. During a handover, a waiting one has none."""
        self._by_fingerprint: dict[int, Lease] = {}
        self._key_locks = KeyLocks()
        self._is_handing_over = False
        """Whether this ordered queue is released as soon as no message is active. No message starts until then."""
        self._is_yielding = False
        self._balancing_tasks = BackgroundTasks()
        self._rebalance_at = 0.0
        """The earliest monotonic time for the next attempt to hand this partition to its owner."""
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
        await self._balancing_tasks.close()
        await self._refetch_tasks.close()
        await self._result_tasks.close()
        tasks = self._list_unfinished_tasks()
        for task in tasks:
            task.cancel()
        self._held.clear()
        await asyncio.gather(*tasks, return_exceptions=True)

    # --- subscribing --------------------------------------------------------------------------------------------------

    def reconcile(self) -> None:
        """Bring the subscription in line with admission, and requeue the messages that should not wait here."""
        prefetch = self._context.admission.get_prefetch(self._source) if self._should_consume() else Prefetch(limit=0)
        waiting = self.list_waiting()
        cutoff = self._context.clock.monotonic() - MAX_UNSTARTED_SECONDS
        overdue = [message for message in waiting if message.received_at < cutoff]
        if self._memory.is_full:
            self._unsubscribe()
        must_stop = self._memory.is_full or not prefetch.limit
        if self._is_handing_over and not (must_stop or overdue) and self._should_call_off_handover():
            self._call_off_handover()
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
        elif (prefetch != self._prefetch or not prefetch.limit) and not self._source.ordered:
            self._unsubscribe()
            to_requeue = self._select_surplus(waiting, prefetch)
        else:
            to_requeue = overdue
        self._prefetch = prefetch
        for message in to_requeue:
            self._requeue(message)
        if self._subscription is None and not (must_stop or self._is_waiting_to_refetch):
            self._subscribe(
                prefetch.limit if self._source.has_fixed_prefetch else min(prefetch.limit, self._memory.max_prefetch)
            )
        if self._is_partition:
            self._rebalance()

    def _should_consume(self) -> bool:
        if self._serve is None or self._is_yielding or not self._context.releases.may_consume(self._source):
            return False
        if not self._is_partition or self._held:  # a busy partition is left by yielding
            return True
        return self._context.peers.get(self._source).is_subscriber

    def reroute(self) -> None:
        """Requeue the waiting messages that an earlier traffic split may have assigned to this instance."""
        if self._source.split_queues:
            for message in self.list_waiting():
                self._requeue(message)
        elif self._source.ordered and not self._context.peers.get(self._source).may_take(selector=None, side=HEAVIER):
            for message in self.list_waiting():  # if the handover is called off, they are routed again
                self._cancel_task(message)
            self._is_handing_over = True
            self.reconcile()

    def _select_surplus(self, waiting: list[Message], new_prefetch: Prefetch) -> list[Message]:
        """Return the waiting messages for which a new prefetch has no room."""
        if self._should_consume():  # a message that has its slot is only waiting for Redis, and is about to start
            starting = self._context.admission.list_admitted()
            waiting = [message for message in waiting if message.lease not in starting]
        if new_prefetch.generation != self._prefetch.generation:  # they might wait behind slow or parked jobs
            return waiting
        active_count = len(self._held) - len(waiting)
        room = max(0, new_prefetch.limit - active_count)
        return waiting[room:]

    def _subscribe(self, prefetch: int) -> None:
        self._subscribed_prefetch = prefetch
        self._subscribed_at = self._context.clock.monotonic()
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
        elif self._is_partition:
            self._rebalance()

    # --- partitions ---------------------------------------------------------------------------------------------------

    def _rebalance(self) -> None:
        if not self._held or self._subscription is None or not self._balancing_tasks.is_idle:
            return
        if self._should_yield_partition():
            self._balancing_tasks.start(self._yield_partition(), "hand over a partition")
            self._set_yielding(is_yielding=True)  # at once, so that a message that has just arrived does not start

    def _set_yielding(self, *, is_yielding: bool) -> None:
        self._is_yielding = is_yielding
        self.reconcile()

    def _should_yield_partition(self) -> bool:
        peers = self._context.peers.get(self._source)
        oldest, _ = next(iter(self._held.values()))
        if self._is_handing_over or not (oldest.lease.lacks_store or peers.should_hand_over(oldest.selector)):
            return False
        if self._is_blocked_by_oldest():
            return True
        is_due = self._context.clock.monotonic() >= self._rebalance_at
        return is_due and not self._context.admission.has_slow_message(self._source.queue)

    def _is_blocked_by_oldest(self) -> bool:
        """Return whether the partition's oldest message needs another instance."""
        if not self._held:
            return False
        oldest, _ = next(iter(self._held.values()))
        return not (oldest.lease.is_active or self._context.peers.get(self._source).may_take(oldest.selector, HEAVIER))

    async def _yield_partition(self) -> None:
        """Wait for the handover, and stay away for a moment. If the yield ends early, `reconcile` calls it off."""
        while self._is_handing_over:
            await asyncio.sleep(YIELD_SECONDS)
            if self._should_call_off_handover() and not self._is_blocked_by_oldest():
                break
        else:
            await asyncio.sleep(YIELD_SECONDS)
        self._rebalance_at = self._context.clock.monotonic() + REBALANCE_INTERVAL_SECONDS
        self._set_yielding(is_yielding=False)

    def _should_call_off_handover(self) -> bool:
        """Return whether a slow message keeps the other keys waiting, although they could continue here."""
        if self._subscription is None or not self._context.admission.has_slow_message(self._source.queue):
            return False
        # After a subscription has changed, its messages must be fetched again.
        return all(message.source is self._source for message in self.list_waiting())

    def _call_off_handover(self) -> None:
        assert self._serve is not None
        self._is_handing_over = False
        for message, task in list(self._held.values()):
            if task is None:
                message.lease.may_have_checkpoint |= message.lease.was_active
                self._start(message, self._serve)

    # --- stalled messages of a shared queue ---------------------------------------------------------------------------

    async def _watch_for_stalls(self) -> None:
        while self._held:
            await asyncio.sleep(STALL_CHECK_SECONDS)
            is_full = self._context.admission.is_full
            cutoff = self._context.clock.monotonic() - (MAX_SLOT_WAIT_SECONDS if is_full else STALL_CHECK_SECONDS)
            stalled = [message for message in self.list_waiting() if message.received_at < cutoff]
            if not stalled or not self.is_subscribed:
                continue
            if is_full:
                await self._yield_to_idle_instances()
                await asyncio.sleep(YIELD_SECONDS)  # each try costs a request to the broker
            elif stalled[-1].received_at >= self._subscribed_at:
                self._fetch_past_stalled_messages()

    def _fetch_past_stalled_messages(self) -> None:
        """Renew a used-up prefetch, whose messages wait for something other than a slot, such as their running copy."""
        fetched_count = sum(message.received_at >= self._subscribed_at for message, _ in self._held.values())
        if fetched_count >= self._subscribed_prefetch and len(self._held) < MAX_PREFETCH:
            self._unsubscribe()
            self.reconcile()

    async def _yield_to_idle_instances(self) -> None:
        """Stop consuming until a slot is free, or a backlog shows that no other instance has room either."""
        admission = self._context.admission
        try:
            while admission.is_full and admission.get_prefetch(self._source).limit and await self._may_others_be_idle():
                self._set_yielding(is_yielding=True)
                await asyncio.sleep(YIELD_SECONDS)
        finally:
            self._set_yielding(is_yielding=False)

    async def _may_others_be_idle(self) -> bool:
        all_stats = await self._context.broker.stats([self._source.queue])
        own_count = 1 if self.is_subscribed else 0
        return any(stats.ready == 0 and (stats.consumers or 0) > own_count for stats in all_stats)

    # --- receiving ----------------------------------------------------------------------------------------------------

    def _on_delivery(self, delivery: Delivery) -> None:
        source = self._source
        # Retries and replayed dead letters return to this queue.
        delivery.queue = source.retry_queue or source.forwarded_from_queue or delivery.queue
        # Without a subscription, the message was in transit when the consumer was cancelled.
        can_accept = self._subscription is not None and self._try_reserve_memory(delivery)
        if source.holds_results and (_is_dead_letter_copy(delivery) or holds_unwritten(self._context, delivery)):
            if can_accept:
                settle = report_dead_letter if _is_dead_letter_copy(delivery) else store_unwritten
                self._result_tasks.start(settle(self._context, delivery), "update job records")
            else:
                delivery.requeue()
            return
        decoded = decode_or_settle(self._context, source, delivery, can_accept)
        if decoded is None:
            return
        if isinstance(decoded, DecodedRequest):
            self._receive(delivery, decoded.request, decoded.selector, can_accept)
        elif can_accept:
            self._result_tasks.start(self._receive_results(delivery, decoded), "store results")
        else:
            delivery.requeue()

    def _try_reserve_memory(self, delivery: Delivery) -> bool:
        if not self._source.has_fixed_prefetch:
            copies = RESULT_COPIES_IN_MEMORY if self.holds_results else BODY_COPIES_IN_MEMORY
            return self._memory.try_reserve(delivery, copies)
        if self._memory.try_reserve_share(delivery, self._source.queue):
            return True
        # The earlier messages still run. Once they are settled, the broker requeues this one and all later ones.
        self._unsubscribe()
        self._is_waiting_to_refetch = True
        self._refetch_tasks.start(self._refetch(len(delivery.body)), "fetch large ordered messages again")
        return False

    async def _refetch(self, body_bytes: int) -> None:
        """Subscribe again once there is room for the refused message."""
        level = logging.DEBUG if self._has_logged_refetch else logging.WARNING
        self._has_logged_refetch = True
        logger.log(
            level,
            "the backlog of ordered queue %s does not fit into memory, so it is fetched repeatedly, which is slow: "
            "raise MESHQ_MAX_MEMORY, or send smaller bodies",
            self._source.queue,
        )
        while self._is_waiting_to_refetch:
            await asyncio.sleep(REFETCH_INTERVAL_SECONDS)
            self._is_waiting_to_refetch = not self._memory.has_share_for(body_bytes)
        self.reconcile()

    async def _receive_results(self, delivery: Delivery, results: Results) -> None:
        """Store the results of jobs that this service has sent, and settle their delivery."""
        attempt_key = results[0].id, 0, 0, 0  # a result has neither attempts nor replays
        fingerprint = get_fingerprint(self._source.queue, delivery, attempt_key)
        lease = Lease(delivery, attempt_key, fingerprint, settled=self._settled)
        try:
            async with self._key_locks.hold(fingerprint):  # a copy or a redelivery waits for the original's outcome
                if lease.ack_if_settled():
                    return
                receiving = [self._receive_result(delivery, result) for result in results]
                outcomes = await asyncio.gather(
                    *receiving, return_exceptions=True
                )  # one error must not orphan the rest
                for outcome in outcomes:
                    if isinstance(outcome, BaseException):
                        raise outcome
                if all(outcomes):
                    lease.ack()
        except asyncio.CancelledError:
            delivery.requeue()
        except Exception as error:  # noqa: BLE001 - it is logged with the dead letter
            self._context.settlement.dead_letter_undecodable(delivery, self._source, error)

    async def _receive_result(self, delivery: Delivery, result: Response | ErrorReply) -> bool:
        """Store a result, and publish its callback, if any. Return False if the callback is left to a redelivery."""
        context = self._context
        callback = await self._results.store(result, delivery.user_id, self._source.topic)
        if callback is None:
            return True
        if not delivery.can_settle:
            return False
        fingerprint = get_fingerprint(self._source.queue, delivery, callback.attempt_key)
        if fingerprint in self._settled:
            context.metrics.count("copy_dropped")
            return True
        message = build_message(context, self._source, Lease(delivery, callback.attempt_key), callback, selector=None)
        await context.settlement.republish(message, callback, queue=callbacks_queue(context.identity.service))
        if not callback.durable.may_recur:
            self._settled.add(fingerprint)
        return True

    def _receive(self, delivery: Delivery, request: Request, selector: Selector | None, can_accept: bool) -> None:
        """Start a task for a request, unless it duplicates a known message.

        `can_accept` is False if the consumer has unsubscribed or is out of memory. A new message is then requeued.
        """
        context = self._context
        request = normalize_request(context, delivery, request)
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
            is_copy = original.adopt(lease, is_ordered=self._source.ordered)
        if is_copy:
            context.metrics.count("copy_dropped")
            return
        if is_unique:
            self._by_fingerprint[lease.fingerprint] = lease
        message = build_message(context, self._source, lease, request, selector)
        if can_accept and self._is_handing_over:
            # The subscription remains, so a requeued message would come right back.
            self._held[lease] = message, None
        elif not can_accept or self._serve is None:
            self._held[lease] = message, None
            self._requeue(message)
        else:
            self._start(message, self._serve)
            if self._is_partition:
                self._rebalance()
            elif self._balancing_tasks.is_idle and self._source.is_shared and not self.holds_results:
                self._balancing_tasks.start(self._watch_for_stalls(), "watch for stalled messages")

    def _resume_lease(self, lease: Lease) -> bool:
        """Hand a redelivery to the lease that has started its message. Return whether there is one."""
        self._context.metrics.count("redelivered")
        is_resumed = False
        disconnected = [message for message, _ in self._held.values() if not message.lease.delivery.can_settle]
        for message in disconnected:
            if not message.lease.was_active:  # it starts afresh when it is redelivered, which keeps the queue's order
                self._requeue(message)
            elif not is_resumed:
                is_resumed = message.lease.adopt(lease, is_ordered=self._source.ordered)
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
        lease.requeue_later_copies()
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
        self._sources: dict[str, QueueSource] = {}
        """The queues that were added, which excludes split queues."""
        self._queue_ids: tuple[int, ...] = ()
        self._split = context.peers.split
        self._checked_split_queues: set[tuple[str, ...]] = set()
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
        self._sources[source.queue] = source
        self._start(source)
        self._update_queue_ids()
        if source.split_queues:
            self._split_check_event.set()

    def _start(self, source: QueueSource) -> None:
        if source.queue not in self._consumers:
            self._consumers[source.queue] = QueueConsumer(self._context, self._results, self._settled, source)
        self._consumers[source.queue].start(source, self._build_stack(source))

    def remove(self, queue: str) -> None:
        """Stop consuming a queue. Its active messages finish."""
        self._stop(queue)
        source = self._sources.pop(queue, None)
        if source is None:
            return
        self._update_queue_ids()
        if source.split_queues not in self._index_by_split_queues():
            for split_queue in source.split_queues:
                self._stop(split_queue)
                self._context.broker.forget_topology(subscription_topology(split_queue))
            self._context.releases.declared_split_queues.discard(source.split_queues)
            self._checked_split_queues.discard(source.split_queues)

    def _update_queue_ids(self) -> None:
        queue_ids = {get_queue_id(source) for source in self._sources.values()}
        self._queue_ids = tuple(sorted(queue_id for queue_id in queue_ids if queue_id is not None))
        self._announce_status()

    def _announce_status(self) -> None:
        admission = self._context.admission
        can_consume = (
            self._context.broker.state.can_consume
            and admission.capacity.current_capacity > 0
            and not admission.consumer_timeouts.error
            and not admission.is_full_of_overdue_jobs
        )
        is_blocked = not can_consume and not admission.stop_reason  # an unready instance needs no further write
        status = ConsumerStatus(admission.circuit_breaker.is_failing, is_blocked, self._queue_ids)
        self._context.set_consumer_status(status)

    def _stop(self, queue: str) -> None:
        if queue in self._consumers:
            self._consumers[queue].stop()
            self._context.admission.consumer_timeouts.forget(queue)
            self._consumers = {name: consumer for name, consumer in self._consumers.items() if not consumer.is_obsolete}

    def on_policy_change(self) -> None:
        self._checked_split_queues &= self._context.releases.declared_split_queues
        self._split_check_event.set()
        if self._split != self._context.peers.split:
            self._split = self._context.peers.split
            for consumer in self._consumers.values():
                consumer.reroute()

    async def consume_split_queues(self) -> None:
        """Declare the split queues when a split begins, and adopt those that an earlier split has left."""
        while True:
            self._split_check_event.clear()
            while self._context.broker.state.can_consume:
                unchecked_queues = self._index_by_split_queues().keys() - self._checked_split_queues
                if not unchecked_queues:
                    break
                await self._check_split_queues(min(unchecked_queues))
            await self._split_check_event.wait()

    async def _check_split_queues(self, queues: tuple[str, ...]) -> None:
        """Consume a queue's split queues if there is a split, or if they exist."""
        broker = self._context.broker
        self._checked_split_queues.add(queues)
        if not self._context.peers.split and not await broker.stats(queues):
            return
        for queue in queues:
            await broker.declare(subscription_topology(queue))
        source = self._index_by_split_queues().get(queues)
        if source is None:  # it has been removed in the meantime
            return
        self._context.releases.declared_split_queues.add(queues)
        main_queue = source.forwarded_from_queue or source.queue
        for queue in queues:
            self._start(source._replace(queue=queue, event_splitter=None, forwarded_from_queue=main_queue))
        self.reconcile()

    def _index_by_split_queues(self) -> dict[tuple[str, ...], QueueSource]:
        return {source.split_queues: source for source in self._sources.values() if source.split_queues}

    def _on_broker_state(self, state: BrokerState) -> None:
        if not state.can_consume:  # a queue may have seemed to be missing
            self._checked_split_queues &= self._context.releases.declared_split_queues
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
        self._announce_status()
        for consumer in self._consumers.values():
            consumer.reconcile()
