"""Returns each held job to its work queue when its limits allow it to start, which is called *waking* it.

If 1,000 jobs that wait for a limit of 1/s each retried on a timer, they would flood the broker and start in random
order. So one sidecar per service, the *dispatcher*, holds them all, whatever its app's state, and repeats:

1. Choose the next *lane*, a list of jobs that need the same limits (`lanes`, `turns`).
2. Reserve the lane's *allowances* in Redis: its tenant's budget under each limit.
3. Publish the lane's first job to its work queue.

A reservation only keeps new jobs from taking the budget first. The instance that receives the job asks Redis again
before it starts it. So a late, repeated or lost wake cannot break a limit, nor can two dispatchers.
"""

import asyncio
import logging
import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import batched
from secrets import token_hex

from msgspec.structs import replace

from meshq.core.jobs.allowances import RECHECK_MS, SLOT_DESCRIPTION, AllowanceAction, Refusal
from meshq.core.jobs.levels import WAKE_PRIORITY
from meshq.core.jobs.updates import JobUpdate
from meshq.core.protocol.topology import parse_queue_name
from meshq.core.registry.load_reports import HeldBacklog
from meshq.interfaces import Clock, JobStore, LimitStore, StoreUnavailableError
from meshq.messaging.jobs.bulk import MAX_UPDATES_PER_WRITE
from meshq.runtime.tasks import wait_for_event
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.delivery.queue_source import QueueSource
from meshq_sidecar.inbound.jobs.limits.held_queue import HeldQueue, Move
from meshq_sidecar.inbound.jobs.limits.lanes import Lane, Lanes, LimitedJob
from meshq_sidecar.inbound.jobs.limits.sorter import BacklogSorter
from meshq_sidecar.inbound.routing.policy import InboundPolicy
from meshq_sidecar.inbound.unreadable_data import UnreadableDataLog

logger = logging.getLogger(__name__)

MIN_POLL_SECONDS = 0.01
MAX_POLL_SECONDS = 0.5
POLL_FRACTION = 0.1
"""Freed permits are polled at this fraction of the time since the last wake, which bounds the share that is wasted."""
MAX_LANES_PER_ROUND = 64
MAX_TURN_SIZE = 64
"""The room for woken jobs in a queue that is not sorted, and so has no window."""
CONTEND_INTERVAL_SECONDS = RECHECK_MS / 1000 / 2
REWRITES_PER_SECOND = 1000
MAX_HOLD_SECONDS = 3600.0
"""When a held job is republished. An unacknowledged message keeps the broker from truncating the queue's log."""
MIN_DEMAND_SECONDS = 30.0
"""For the autoscaler, a lane's jobs are spread over at least this time: 3 jobs under 100/s need 0.1/s, not 100/s."""

_OnChange = Callable[[], None]


class JobDispatcher:
    """A service's dispatcher, from winning the election until losing the lease (see `election`)."""

    def __init__(
        self,
        source: QueueSource,
        create_queue: Callable[[QueueSource, Lanes, _OnChange], HeldQueue],
        create_sorter: Callable[[Lanes, HeldQueue, _OnChange], BacklogSorter],
        *,
        clock: Clock,
        job_store: JobStore,
        limit_store: LimitStore,
        service: str,
        policy: InboundPolicy,
        admission: Admission,
        unreadable_data: UnreadableDataLog,
    ) -> None:
        self._job_store = job_store
        self._limit_store = limit_store
        self._policy = policy
        self._admission = admission
        self._unreadable_data = unreadable_data
        self._clock = clock
        self._service = service
        self._source = source
        self.lanes = Lanes(policy.limits)
        self._turns = self.lanes.turns
        self._contend_at = -math.inf
        self._signalled_queues: set[str] = set()
        self._last_wake_at = -math.inf
        self._change_event = asyncio.Event()
        self._queue = create_queue(source, self.lanes, self._change_event.set)
        self.sorter = create_sorter(self.lanes, self._queue, self._change_event.set)

    async def close(self) -> None:
        try:
            await self._queue.close()
        finally:
            await self.sorter.close()

    def measure_backlogs(self) -> dict[str, HeldBacklog]:
        """Return the number and age of the held jobs that lack only a slot, by topic."""
        jobs_by_topic = defaultdict[str, list[LimitedJob]](list)
        for lane in self.lanes:
            topic = self.sorter.find_backlogged_topic(lane.key.queue)
            if topic is not None and self._turns.find_blocker(lane) is None:
                jobs_by_topic[topic] += lane.jobs
        now = self._clock.monotonic()
        # The time since a job was accepted would include its delay and its earlier attempts.
        return {
            topic: HeldBacklog(job_count=len(jobs), oldest_seconds=now - min(job.held_at for job in jobs))
            for topic, jobs in jobs_by_topic.items()
        }

    def measure_permitted_rates(self) -> dict[str, float]:
        """Return how many held jobs a second the rate limits would let start if slots were no obstacle, by topic."""
        rates_by_topic = defaultdict[str, float](float)
        unused_rates: dict[str, float] = {}
        for lane in self.lanes:
            name = parse_queue_name(lane.key.queue)
            blocker = self._turns.find_blocker(lane)
            allowances = [allowance for allowance in lane.key.allowances if allowance.is_rate]
            if name is None or name.topic is None or not allowances or (blocker and not blocker.is_rate):
                continue
            unused = [unused_rates.setdefault(each.name, 1000 / each.interval_ms) for each in allowances]
            rate = min(len(lane.jobs) / MIN_DEMAND_SECONDS, *unused)
            for allowance in allowances:
                unused_rates[allowance.name] -= rate
            rates_by_topic[name.topic] += rate
        return rates_by_topic

    # --- waking -------------------------------------------------------------------------------------------------------

    async def wake_jobs(self) -> None:
        """Run until cancelled."""
        while True:
            self._change_event.clear()
            self.lanes.discard_lost_jobs()
            if not self.lanes.job_count:
                await self._change_event.wait()
                continue
            try:
                await self._enforce_precedence()
                await self._start_pass()
                has_progressed = await self._give_turns()
            except StoreUnavailableError as error:
                logger.debug("failed to wake held jobs: %s", error)
                await asyncio.sleep(MAX_POLL_SECONDS)
                continue
            if not has_progressed:
                await wait_for_event(self._change_event, self._get_poll_seconds())

    def _get_poll_seconds(self) -> float:
        now = self._clock.monotonic()
        seconds = min(MAX_POLL_SECONDS, POLL_FRACTION * (now - self._last_wake_at), self._turns.next_due_at - now)
        return max(MIN_POLL_SECONDS, seconds)

    async def _enforce_precedence(self) -> None:
        """Keep new jobs from taking an allowance that is being saved for a starving lane (see `turns`)."""
        now = self._clock.monotonic()
        if now < self._contend_at:
            return
        self._contend_at = now + CONTEND_INTERVAL_SECONDS
        for allowances in batched(self._turns.list_allowances_with_precedence(), MAX_LANES_PER_ROUND, strict=False):
            await self._limit_store.use_allowances(self._service, AllowanceAction.CONTEND, allowances)

    async def _start_pass(self) -> None:
        if self.lanes.limits != self._policy.limits:
            await self.lanes.set_limits(self._policy.limits)
        await self.lanes.nest_labels()
        may_be_blocked = self._turns.next_due_at < math.inf
        freed = await self._limit_store.pop_freed_allowances(self._service) if may_be_blocked else set()
        self.sorter.follow_snapshot()
        unserved_queues = self._find_unserved_queues()
        if unserved_queues and self.sorter.is_active:
            # Another major version may be taking over. These jobs are sorted again wherever they end up.
            # They come straight back if an instance consumes but is not registered as ready, as after a Redis failover.
            held_before = self._clock.monotonic() - MAX_POLL_SECONDS
            for job in self.lanes.list_jobs():
                if job.queue in unserved_queues and job.held_at <= held_before:
                    self._queue.move(job, Move(job.queue))
        # A reservation for a version without instances would keep the permit from the other versions.
        self._turns.start_pass(self._clock.monotonic(), freed, unserved_queues)

    async def _give_turns(self) -> bool:
        """Give a turn to each lane that is not blocked. Return whether there was such a lane.

        With a shared limit, the rounds start small, because one refusal applies to all lanes.
        """
        has_shared_limit = any(not limit.label for limit in self.lanes.limits)
        round_size = 1 if has_shared_limit else MAX_LANES_PER_ROUND
        has_progressed = False
        while not self._queue.is_busy and (shares := self._choose_lanes(round_size)):
            await asyncio.gather(
                *[self._give_turn(lane, self._size_turn(lane, share)) for lane, share in shares.items()]
            )
            round_size = min(MAX_LANES_PER_ROUND, 2 * round_size)
            has_progressed = True
        return has_progressed

    def _size_turn(self, lane: Lane, share: int) -> int:
        """Return how many jobs a turn wakes. `share` is the lane's part of the room in its work queue."""
        return min(lane.turn_size, len(lane.jobs), share)

    def _choose_lanes(self, max_count: int) -> dict[Lane, int]:
        room_by_queue = self.sorter.get_room_by_queue()
        rooms = [room for room in room_by_queue.values() if room]
        return self._turns.choose_lanes(min([max_count, *rooms]), room_by_queue, MAX_TURN_SIZE)

    async def _give_turn(self, lane: Lane, size: int) -> None:
        tokens = [token_hex(4) for _ in range(size)]
        refusals = await asyncio.gather(*[self._use(lane, AllowanceAction.RESERVE, token) for token in tokens])
        reservations = [token for token, refusal in zip(tokens, refusals, strict=True) if refusal is None]
        lane.turn_size = 2 * size
        if reservations:
            self._turns.end_turn(lane)
        if (refusal := refusals[-1]) is not None:
            # Asking for one more than it gets tells a lane, in the same round trip, when its next turn is due.
            lane.turn_size = max(1, len(reservations)) + 1
            self._turns.block(lane, refusal.allowance, until=self._clock.monotonic() + refusal.wait_ms / 1000)
        for job in await self._find_next_jobs(lane, len(reservations)):
            self._last_wake_at = self._clock.monotonic()
            lane.wake_count += 1
            self.sorter.record_wake(job.queue)
            self._queue.move(job, Move(job.queue, reservation=reservations.pop(), priority=self._choose_priority(lane)))
        await asyncio.gather(*[self._use(lane, AllowanceAction.UNRESERVE, token) for token in reservations])

    async def _use(self, lane: Lane, action: AllowanceAction, reservation: str) -> Refusal | None:
        key = lane.key
        if not key.allowances:
            return None
        refusal = await self._limit_store.use_allowances(
            self._service, action, key.allowances, depth=key.depth, reservation=reservation
        )
        self._unreadable_data.add_refusal(refusal)
        return refusal

    def _choose_priority(self, lane: Lane) -> int | None:
        """Return the AMQP priority of a woken job, or None for its own.

        Behind a backlog, its reservation could expire unused. So it goes first, unless a stream of woken jobs could
        then occupy all slots, and starve the jobs in the work queue.
        """
        if self.sorter.is_sorting(lane.key.queue):  # new jobs get their own turns
            return WAKE_PRIORITY
        # A job has just been held. An instance checks limits only when it has a free slot, so slots are not scarce.
        if self._clock.monotonic() - self._queue.last_arrival_at < MAX_POLL_SECONDS:
            return WAKE_PRIORITY
        if lane.key.tightest_concurrency is None:
            return None
        slot_count = self._count_slots(lane.key.queue) or 0
        return WAKE_PRIORITY if self.lanes.total_concurrency < slot_count else None

    def _count_slots(self, queue: str) -> int | None:
        name = parse_queue_name(queue)
        return None if name is None or name.topic is None else self._policy.count_ready_slots(name.topic)

    def _find_unserved_queues(self) -> set[str]:
        return {queue for queue in self.lanes.list_queues() if self._count_slots(queue) == 0}

    async def _find_next_jobs(self, lane: Lane, max_count: int) -> list[LimitedJob]:
        """Return the lane's first jobs that are neither cancelled nor expired, so that those use no turn."""
        count = min(MAX_UPDATES_PER_WRITE, max_count)
        while jobs := lane.jobs[:count]:
            await self._rewrite_records(jobs)
            if remaining := [job for job in jobs if job.lane is not None]:
                return remaining[:max_count]
            count = min(MAX_UPDATES_PER_WRITE, 2 * count)
        return []

    # --- upkeep -------------------------------------------------------------------------------------------------------

    async def sweep_jobs(self) -> None:
        """Keep the jobs' records and deliveries alive, until cancelled."""
        max_hold_seconds = min(MAX_HOLD_SECONDS, self._admission.consumer_timeouts.broker_timeout / 2)
        while True:
            await asyncio.sleep(RECHECK_MS / 1000)
            self._return_unserved_jobs()
            for jobs in batched(self.lanes.list_jobs(), MAX_UPDATES_PER_WRITE, strict=False):
                with suppress(StoreUnavailableError):
                    await self._rewrite_records(jobs)
                for job in jobs:
                    if self._clock.monotonic() - job.held_at >= max_hold_seconds:
                        self._queue.move(job, Move(self._source.queue))
                await asyncio.sleep(len(jobs) / REWRITES_PER_SECOND)

    def _return_unserved_jobs(self) -> None:
        """Return one job to each work queue that has lost its instances, so that any autoscaler starts one.

        While another major version is ready, all the others follow, because it may be taking over.
        """
        signalled_queues = self._signalled_queues
        self._signalled_queues = self._find_unserved_queues()
        for queue in sorted(self._signalled_queues):
            jobs = [job for job in self.lanes.list_jobs() if job.queue == queue]
            if queue not in signalled_queues:
                jobs = jobs[:1]
            elif not self._policy.has_ready_instance:
                continue
            for job in jobs:
                self._queue.move(job, Move(queue))

    def _describe_wait(self, lane: Lane) -> str:
        blocker = self._turns.find_blocker(lane)
        if blocker is not None:
            return blocker.description
        if not lane.key.allowances or self.sorter.find_backlogged_topic(lane.key.queue):
            return SLOT_DESCRIPTION
        return lane.key.allowances[0].description

    async def _rewrite_records(self, jobs: Sequence[LimitedJob]) -> None:
        """Restore the records that Redis may have lost. Return cancelled and expired jobs for an instance to settle."""
        updates_by_caller: defaultdict[str, dict[str, JobUpdate]] = defaultdict(dict)
        for job in jobs:
            if job.deadline_ms is not None and job.deadline_ms <= self._clock.mesh_ms():
                self._queue.move(job, Move(job.queue))
            elif job.lane is not None and job.deferral is not None:
                updates_by_caller[job.caller][job.id] = replace(job.deferral, limit=self._describe_wait(job.lane))
        for caller, updates in updates_by_caller.items():
            cancelled = await self._job_store.update_jobs(self._service, caller, updates)
            for job in jobs:
                if job.caller == caller and job.id in cancelled:
                    self._queue.move(job, Move(job.queue))
