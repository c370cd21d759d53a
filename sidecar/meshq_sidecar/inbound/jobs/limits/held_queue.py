"""Lets the dispatcher take any job out of the held queue, without keeping the jobs' bodies in memory.

A queue is read from its head, but the job that may start next can be anywhere in it. Fetching all jobs is no solution
by itself: 20,000 bodies of 1 MB would exhaust the sidecar's memory. So each delivery stays unacknowledged, and only its
body is dropped. To get one body back:

    requeue its delivery -> the broker redelivers that message -> publish it to its next queue -> acknowledge it

The acknowledgement follows the publisher confirm, so a crash can duplicate a job, but cannot lose it.
"""

import asyncio
import math
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from hashlib import blake2b
from itertools import count
from typing import NamedTuple

from msgspec.structs import replace

from meshq.core.jobs.allowances import get_depth
from meshq.core.jobs.levels import get_plain_priority
from meshq.core.jobs.updates import Read
from meshq.core.protocol import topology
from meshq.core.protocol.message import Request
from meshq.core.protocol.wire import DecodeError
from meshq.interfaces import Broker, Clock, Delivery, JobStore, StoreUnavailableError
from meshq.messaging.jobs.record_commands import build_deferral
from meshq.runtime.tasks import BackgroundTasks
from meshq_sidecar.inbound.delivery.handle import DeliveryHandle
from meshq_sidecar.inbound.delivery.message import Message
from meshq_sidecar.inbound.delivery.queue_source import QueueSource
from meshq_sidecar.inbound.delivery.settlement import Settlement
from meshq_sidecar.inbound.intake.decoder import DecodedRequest, Decoder
from meshq_sidecar.inbound.jobs.limits.lanes import Lanes, LimitedJob, Rank

PREFETCH = 256
"""The broker loads this many bodies at a time."""
MAX_HELD_JOBS = 20_000
"""Beyond this, the last jobs of long lanes wait in the delay queues."""
SORTED_SHARE = 0.9
"""The share of `MAX_HELD_JOBS` up to which backlogs are sorted. The remainder covers the jobs that are on their way."""
OVERFLOW_STEP_SECONDS = 32
"""The delays of those jobs are multiples of this, so that they pass few delay queues."""
MAX_OVERFLOW_DELAY_SECONDS = 512
MAX_CONCURRENT_FETCHES = 64
MAX_MOVING_BYTES = 8 * 2**20
FETCH_TIMEOUT_SECONDS = 10.0
"""A message that has not returned by then has gone to another dispatcher, or will be indexed again."""
MAX_INDEXED_PATH_BYTES = 1024


class Move(NamedTuple):
    """Where a held job goes."""

    queue: str
    reservation: str = ""
    """The token of the job's reservation in Redis. It is set only if the job is being woken."""
    delay_seconds: int = 0
    priority: int | None = None
    """Replaces the job's own priority for this trip."""


class HeldQueue:
    """Consumes the held queue. It adds the jobs to `lanes`, and calls `on_new_lane` for a lane's first."""

    def __init__(
        self,
        source: QueueSource,
        lanes: Lanes,
        on_new_lane: Callable[[], None],
        *,
        broker: Broker,
        clock: Clock,
        job_store: JobStore,
        service: str,
        settlement: Settlement,
        decoder: Decoder,
    ) -> None:
        self._clock = clock
        self._job_store = job_store
        self._service = service
        self._settlement = settlement
        self._decoder = decoder
        self._source = source
        self._lanes = lanes
        self._on_new_lane = on_new_lane
        self._arrivals = count()
        self.last_arrival_at = -math.inf
        """The monotonic time at which the latest job has joined the queue."""
        self._pending_wakes: deque[tuple[LimitedJob, Move]] = deque()
        self._pending_moves: deque[tuple[LimitedJob, Move]] = deque()
        self._fetches: dict[bytes, asyncio.Future[Message]] = {}
        """By `LimitedJob.digest`."""
        self.wakes_in_transit: Counter[str] = Counter()
        """By work queue, the woken jobs that the broker has not confirmed there yet."""
        self._moving_count = 0
        self._moving_bytes = 0
        self._is_closed = False
        self._tasks = BackgroundTasks()
        self._subscription = broker.subscribe(source.queue, PREFETCH, self._on_delivery)

    async def close(self) -> None:
        """Return all jobs to the broker."""
        self._is_closed = True
        self._subscription.cancel()
        for job in self._lanes.list_jobs():
            self._lanes.discard(job)
            job.delivery.requeue()
        while pending := self._pending_wakes or self._pending_moves:
            job, _ = pending.pop()
            job.delivery.requeue()
        try:
            await asyncio.sleep(0)  # a task that has not started could not return its delivery
        finally:
            await self._tasks.close()

    def move(self, job: LimitedJob, move: Move) -> None:
        """Remove a job from its lane, and republish it in the background. Wakes go first."""
        if job.lane is None:
            return
        self._lanes.discard(job)
        pending = self._pending_wakes if move.reservation else self._pending_moves
        pending.append((job, move))
        self._count_in_transit(move, change=1)
        self._start_fetches()

    @property
    def room(self) -> int:
        """The number of jobs that can be added without the risk that one has to wait in a delay queue."""
        return max(0, int(SORTED_SHARE * MAX_HELD_JOBS) - self._lanes.job_count)

    @property
    def is_busy(self) -> bool:
        """Whether wakes are already waiting for their fetch, so that a further reservation might expire unused."""
        return bool(self._pending_wakes)

    # --- arrival ------------------------------------------------------------------------------------------------------

    def _on_delivery(self, delivery: Delivery) -> None:
        if self._is_closed:
            delivery.requeue()
            return
        message = self._decode(delivery)
        if message is None:
            return
        digest = blake2b(delivery.body, digest_size=16).digest()
        if (fetch := self._fetches.pop(digest, None)) is not None:
            fetch.set_result(message)
            return
        self._lanes.discard_lost_jobs()
        if (original := self._lanes.find(digest)) is not None:
            if message.request.durable_options.may_recur:  # it may be new work, and republishing makes it differ
                self._tasks.start(self._republish(message, Move(original.queue)), "return an identical job")
                return
            # A copy, or a redelivery after a partition between broker nodes. Only the newer one is certainly valid.
            self._lanes.discard(original)
            original.delivery.ack()
        self.last_arrival_at = message.received_at
        job = self._index(message, digest)
        lane = self._lanes.add(job)
        if self._lanes.job_count > MAX_HELD_JOBS:
            surplus = self._lanes.choose_surplus(job)
            move = self._plan_overflow(surplus)
            if surplus is job and job.size_bytes <= MAX_MOVING_BYTES // PREFETCH:  # its body is still in memory
                self._lanes.discard(job)
                self._tasks.start(self._republish(message, move), "delay a held job")
                return
            delivery.hold()
            self.move(surplus, move)
        else:
            delivery.hold()
        if len(lane.jobs) == 1:
            self._on_new_lane()

    def _decode(self, delivery: Delivery) -> Message | None:
        """Return the delivery's job, or settle the delivery if it is not a held job of this service."""
        decoded = self._decoder.decode_or_settle(self._source, delivery, can_accept=True)
        if not isinstance(decoded, DecodedRequest):
            return None
        request, selector = decoded
        if not self._has_own_work_queue(request):
            error = DecodeError(f"unexpected message from user {delivery.user_id!r} among the held jobs")
            self._settlement.dead_letter_undecodable(delivery, self._source, error)
            return None
        return self._decoder.build_message(
            self._source, DeliveryHandle(delivery, request.attempt_key), request, selector
        )

    def _has_own_work_queue(self, request: Request) -> bool:
        held = request.durable_options.held if request.is_durable else None
        return held is not None and topology.parse_job_service(held.queue) == self._service

    def _index(self, message: Message, digest: bytes) -> LimitedJob:
        request = message.request
        options = request.durable_options
        held = options.held
        assert held is not None
        return LimitedJob(
            delivery=message.handle.delivery,
            channel=message.handle.delivery.channel,
            digest=digest,
            size_bytes=len(message.handle.delivery.body),
            held_at=message.received_at,
            id=request.id,
            caller=message.sender.name,
            queue=held.queue,
            path=request.target.partition(b"?")[0][:MAX_INDEXED_PATH_BYTES],
            labels=options.labels,
            is_exempt=not request.is_job,
            depth=get_depth(request),
            rank=Rank(-get_plain_priority(held.priority), options.accepted_ms, next(self._arrivals)),
            deadline_ms=request.deadline_ms,
            deferral=build_deferral(request, held.queue, limit="") if message.reply_to else None,
        )

    def _plan_overflow(self, job: LimitedJob) -> Move:
        """Choose the delay for a job beyond `MAX_HELD_JOBS`, so that it returns when its lane should have room."""
        assert job.lane is not None
        turn_seconds = self._lanes.turns.get_permitted_turn_seconds(job.lane)
        seconds = int(job.lane.plan_refill(self._clock.monotonic(), MAX_OVERFLOW_DELAY_SECONDS, turn_seconds))
        delay_seconds = max(OVERFLOW_STEP_SECONDS, seconds - seconds % OVERFLOW_STEP_SECONDS)
        return Move(self._source.queue, delay_seconds=delay_seconds)

    # --- departure ----------------------------------------------------------------------------------------------------

    def _start_fetches(self) -> None:
        while self._moving_count < MAX_CONCURRENT_FETCHES and self._moving_bytes < MAX_MOVING_BYTES:
            pending = self._pending_wakes or self._pending_moves
            if not pending:
                return
            job, move = pending.popleft()
            if job.delivery.can_settle:
                self._moving_count += 1
                self._moving_bytes += job.size_bytes
                self._tasks.start(self._fetch_and_republish(job, move), "move a held job")
            else:
                self._count_in_transit(move, change=-1)

    def _count_in_transit(self, move: Move, *, change: int) -> None:
        if move.reservation:
            self.wakes_in_transit[move.queue] += change

    async def _fetch_and_republish(self, job: LimitedJob, move: Move) -> None:
        try:
            message = await self._fetch(job)
            if message is not None:
                await self._republish(message, move)
        finally:
            self._count_in_transit(move, change=-1)
            self._moving_count -= 1
            self._moving_bytes -= job.size_bytes
            self._start_fetches()

    async def _fetch(self, job: LimitedJob) -> Message | None:
        job.delivery.requeue()
        if job.digest in self._fetches:  # it is a duplicate, which is indexed again
            return None
        fetch: asyncio.Future[Message] = asyncio.get_running_loop().create_future()
        self._fetches[job.digest] = fetch
        try:
            await asyncio.wait([fetch], timeout=FETCH_TIMEOUT_SECONDS)
        except asyncio.CancelledError:
            if fetch.done():
                fetch.result().handle.delivery.requeue()
            raise
        if fetch.done():
            return fetch.result()
        del self._fetches[job.digest]
        return None

    async def _republish(self, message: Message, move: Move) -> None:
        held = message.request.durable_options.held
        assert held is not None
        request = message.request.with_delivery(held=replace(held, reservation=move.reservation))
        try:
            await self._settlement.republish(message, request, move.delay_seconds, move.queue, move.priority)
        except BaseException:
            message.handle.delivery.requeue()
            raise
        message.handle.delivery.ack()
        if move.delay_seconds and message.reply_to:  # the record does not show this delay, so the job could seem lost
            with suppress(StoreUnavailableError):
                service = self._service
                read = Read(created_ms=request.durable_options.accepted_ms)
                await self._job_store.update_jobs(service, message.sender.name, {request.id: read})
