"""Keeps one tenant's backlog in a work queue from delaying the other tenants while the app is busy.

Tenant A sends 1,000 jobs, and then B sends one. No limit refuses them, but all slots (the app's concurrent requests)
are in use, so B's job would wait for all of A's. If a limit names a label, the dispatcher therefore *sorts* the work
queue: it moves the ready jobs to the held queue, and returns (*wakes*) them a few at a time, tenant by tenant.

    before   work queue: a1 a2 a3 ... a1000 b1
    after    work queue: a1 b1                     held queue: a2 a3 ... a1000

Sorting leaves the woken jobs in the work queue, and a `WakeWindow` limits their number. The instances keep consuming
throughout. A job is ready only while none of them can take it, so nobody has to count the free slots.
"""

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from meshq.core.jobs.levels import HALF_LIFE_SECONDS, WAKE_PRIORITY, get_lowest_level
from meshq.core.protocol import topology
from meshq.interfaces import Broker, Clock, Delivery
from meshq.runtime.tasks import BackgroundTasks, wait_for_event
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.delivery.handle import DeliveryHandle, SettledMessages
from meshq_sidecar.inbound.delivery.message import Message, Serve
from meshq_sidecar.inbound.delivery.queue_source import QueueSource
from meshq_sidecar.inbound.delivery.settlement import Settlement
from meshq_sidecar.inbound.intake.decoder import DecodedRequest, Decoder
from meshq_sidecar.inbound.jobs.limits.held_queue import HeldQueue
from meshq_sidecar.inbound.jobs.limits.lanes import Lanes
from meshq_sidecar.inbound.jobs.limits.window import MAX_WINDOW, MIN_WINDOW, WAKE_WINDOW_SECONDS, WakeWindow
from meshq_sidecar.inbound.routing.other_instances import Siblings
from meshq_sidecar.inbound.routing.policy import InboundPolicy

SORT_INTERVAL_SECONDS = 1.0
"""Half of the 2 s within which a job starts once it can."""
MAX_SORTED_JOBS = 32
"""The jobs in a batch, not counting woken ones. A larger batch would take CPU time from waking and starting jobs."""
FETCH_SECONDS = 0.1
"""How long a batch waits for most of a queue's jobs, which the instances may have taken since they were counted. A
smaller batch waits longer, because only a busy broker can delay it."""
EMPTY_POLL_SECONDS = 0.01
"""How often a queue is counted while it is empty although its window is full, so that slots may be idle."""


@dataclass(slots=True)
class _WorkQueue:
    source: QueueSource
    window: WakeWindow
    sort_at: float = -math.inf
    has_backlog: bool = False
    """Whether it had ready jobs when it was last due to be sorted."""


@dataclass(slots=True, kw_only=True)
class _Batch:
    size: int
    max_kept_count: int
    leaves_backlog: bool
    """Whether the lanes have no room for some of the queue's jobs."""
    received_count: int = 0
    kept_count: int = 0
    """The woken jobs that stay in the work queue."""
    held_count: int = 0
    is_republishing: bool = False
    """Set once a job returns to the end of the queue. The later ones follow it, which keeps their order."""
    complete_event: asyncio.Event = field(default_factory=asyncio.Event)
    unsubscribed_event: asyncio.Event = field(default_factory=asyncio.Event)


class BacklogSorter:
    """Sorts the work queues that have a ready instance. Each side of a traffic split has its own queue and turns.

    Args:
        lanes: The held jobs.
        held_queue: Knows its room, and which wakes have not reached their work queue yet.
        hold: Moves a job to the held queue, or otherwise settles it.
        on_room: Called when a full window has room again.
    """

    def __init__(
        self,
        lanes: Lanes,
        held_queue: HeldQueue,
        on_room: Callable[[], None],
        *,
        hold: Serve,
        broker: Broker,
        clock: Clock,
        policy: InboundPolicy,
        siblings: Siblings,
        admission: Admission,
        settlement: Settlement,
        decoder: Decoder,
    ) -> None:
        self._broker = broker
        self._policy = policy
        self._siblings = siblings
        self._settlement = settlement
        self._decoder = decoder
        self._clock = clock
        self._memory = admission.sorting_memory
        self._lanes = lanes
        self._held_queue = held_queue
        self._hold = hold
        self._on_room = on_room
        self._queues: dict[str, _WorkQueue] = {}
        self._full_window_event = asyncio.Event()
        self._settled = SettledMessages()
        self._tasks = BackgroundTasks()
        self._is_closed = False

    async def close(self) -> None:
        self._is_closed = True
        try:
            await asyncio.sleep(0)  # a task that has not started could not return its delivery
        finally:
            await self._tasks.close()

    def follow_snapshot(self) -> None:
        policy = self._policy
        topics = policy.list_ready_topics() if any(limit.label for limit in policy.limits) else []
        previous = self._queues
        self._queues = {}
        for topic in topics:
            main_queue = topology.work_queue(topic)
            split_queues = topology.split_queues(main_queue) if self._siblings.split else ()
            sources = [QueueSource(name, topic, forwarded_from_queue=main_queue) for name in split_queues]
            for source in (QueueSource(main_queue, topic), *sources):
                window = WakeWindow(self._clock.monotonic())
                self._queues[source.queue] = previous.get(source.queue) or _WorkQueue(source, window)

    @property
    def is_active(self) -> bool:
        return bool(self._queues)

    def is_sorting(self, queue: str) -> bool:
        return queue in self._queues

    def get_room_by_queue(self) -> dict[str, int]:
        """Return how many jobs may be woken for each sorted queue. Other queues have no bound."""
        return {name: queue.window.room for name, queue in self._queues.items()}

    def find_backlogged_topic(self, queue: str) -> str | None:
        """Return the queue's topic if its instances are full."""
        state = self._queues.get(queue)
        return state.source.topic if state is not None and state.has_backlog else None

    def record_wake(self, queue: str) -> None:
        if queue not in self._queues:
            return
        window = self._queues[queue].window
        window.wake_count += 1
        if not window.room:
            self._full_window_event.set()

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            self.follow_snapshot()
            self._full_window_event.clear()
            pauses = [await self._check(queue) for queue in self._queues.values()]
            await wait_for_event(self._full_window_event, min(pauses, default=SORT_INTERVAL_SECONDS))
            await asyncio.sleep(EMPTY_POLL_SECONDS)

    async def _check(self, queue: _WorkQueue) -> float:
        """Sort a queue if that is due, and update its window. Return the seconds until the next check."""
        window = queue.window
        arrived_count = window.wake_count - self._held_queue.wakes_in_transit[queue.source.queue]
        # An unknown depth counts as 0, because idle slots would be worse than a wrong order.
        ready_count = sum(stats.ready or 0 for stats in await self._broker.stats([queue.source.queue]))
        self._update_window(window, arrived_count=arrived_count, ready_count=ready_count)
        if self._clock.monotonic() >= queue.sort_at:
            # More jobs can be woken only once earlier ones are known to have left the queue. Its depth shows that,
            # unless it has other jobs too: 5,000 ready jobs may include ten woken ones or none. Only a batch can then
            # count them, so a large window needs frequent batches, or the app would run out of woken jobs.
            has_other_jobs = ready_count > window.wake_count - window.taken_count
            sorts_per_interval = window.size - MIN_WINDOW + 1 if has_other_jobs else 1
            queue.sort_at = self._clock.monotonic() + SORT_INTERVAL_SECONDS / sorts_per_interval
            queue.has_backlog = ready_count > 0
            await self._sort(queue, ready_count, arrived_count)
        seconds = max(0.0, queue.sort_at - self._clock.monotonic())
        if window.room:
            return seconds
        return min(seconds, WAKE_WINDOW_SECONDS / 4) if ready_count else 0.0

    def _update_window(self, window: WakeWindow, *, arrived_count: int, ready_count: int) -> None:
        was_full = not window.room
        window.update(self._clock.monotonic(), arrived_count=arrived_count, ready_count=ready_count)
        if was_full and window.room:
            self._on_room()

    async def _sort(self, queue: _WorkQueue, ready_count: int, arrived_count: int) -> None:
        """Sort one batch. Woken jobs have the highest priority, so it includes all of them."""
        slot_count = self._policy.count_ready_slots(queue.source.topic)
        # Without Redis, the dispatcher's term is about to end.
        if slot_count is None or not ready_count:
            return
        # Woken jobs exceed their window once the app slows down. They lose their turn only if they are far too many.
        max_kept_count = min(MAX_WINDOW, max(slot_count, 2 * queue.window.size))
        self._memory.tick()
        # Once the lanes are full, a job enters them only in place of a woken one that has left this queue. The rest
        # of the backlog stays here, because it could not use a free slot from a delay queue.
        woken_count = arrived_count - queue.window.taken_count
        room = woken_count + self._held_queue.room
        size = min(ready_count, min(woken_count, max_kept_count) + MAX_SORTED_JOBS, self._memory.max_prefetch, room)
        if size <= 0:
            return
        batch = _Batch(size=size, max_kept_count=max_kept_count, leaves_backlog=room < ready_count)
        on_delivery = partial(self._on_delivery, queue.source, batch)
        subscription = self._broker.subscribe(queue.source.queue, size, on_delivery)
        try:
            await wait_for_event(
                batch.complete_event, FETCH_SECONDS if 2 * size > ready_count else SORT_INTERVAL_SECONDS
            )
        finally:
            subscription.cancel()
            batch.unsubscribed_event.set()
        await self._tasks.join()
        if batch.held_count:  # a job that is not woken has followed, so the batch has seen all woken ones
            self._update_window(queue.window, arrived_count=arrived_count, ready_count=batch.kept_count)
        if batch.held_count and batch.received_count < ready_count:
            queue.sort_at = self._clock.monotonic()

    def _on_delivery(self, source: QueueSource, batch: _Batch, delivery: Delivery) -> None:
        if self._is_closed:
            delivery.requeue()
            return
        delivery.queue = source.forwarded_from_queue or delivery.queue
        has_memory = self._memory.try_reserve(delivery)
        batch.received_count += 1
        decoded = self._decoder.decode_or_settle(source, delivery, can_accept=has_memory)
        if not isinstance(decoded, DecodedRequest):
            return
        request = self._decoder.normalize_request(delivery, decoded.request)
        handle = DeliveryHandle(delivery, request.attempt_key, settled=self._settled)
        message = self._decoder.build_message(source, handle, request, decoded.selector)
        held = request.durable_options.held
        is_woken = held is not None and held.reservation != "" and held.queue == source.queue
        # A woken job that an instance has deferred returns with its own priority, and would starve behind later wakes.
        is_kept = is_woken and delivery.priority == WAKE_PRIORITY and batch.kept_count < batch.max_kept_count
        if is_kept:
            batch.kept_count += 1
        elif has_memory:
            batch.held_count += 1
        self._tasks.start(self._settle(message, batch, must_return=is_kept or not has_memory), "sort a job")
        if batch.received_count >= batch.size or not has_memory:
            batch.complete_event.set()

    async def _settle(self, message: Message, batch: _Batch, *, must_return: bool) -> None:
        settlement = self._settlement
        delivery = message.handle.delivery
        try:
            await batch.unsubscribed_event.wait()  # or the broker would replace each settled message
            if must_return:
                if batch.is_republishing or not settlement.try_requeue(message):
                    batch.is_republishing = True
                    await self._republish(message, delivery.priority)
            elif batch.leaves_backlog and self._has_unearned_level(message):
                await self._republish(message, get_lowest_level(delivery.priority))
            else:
                await self._hold(message)
        except asyncio.CancelledError:
            delivery.requeue()
        except Exception as error:  # noqa: BLE001 - it is logged with the dead letter
            settlement.dead_letter_undecodable(delivery, message.source, error, message)

    async def _republish(self, message: Message, priority: int | None) -> None:
        settlement = self._settlement
        await settlement.republish(message, message.request, queue=message.source.queue, priority=priority)
        message.handle.delivery.ack()

    def _has_unearned_level(self, message: Message) -> bool:
        """Return whether a job has a higher AMQP priority than its tenant's backlog justifies.

        A sender lowers that priority (`meshq.core.jobs.levels`) by its count of the tenant's recent jobs, which halves
        every `HALF_LIFE_SECONDS`. A tenant that steadily sends slightly too much thus keeps a high priority, although
        its backlog grows. Its jobs would keep the lanes full, and the jobs with lower priorities would never be read.

        A scheduled run is exempt: the scheduler would consider it lost if later jobs started before it.
        """
        level = message.handle.delivery.priority
        if level == get_lowest_level(level) or message.request.durable_options.scheduled_ms:
            return False
        lane = self._lanes.find_long_lane(message.request, message.handle.delivery.queue)
        age_seconds = (self._clock.mesh_ms() - message.request.durable_options.accepted_ms) / 1000
        return lane is not None and self._clock.monotonic() - age_seconds > lane.created_at + HALF_LIFE_SECONDS
