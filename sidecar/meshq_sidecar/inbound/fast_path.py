"""The receiver's side of the fast path (see `meshq.messaging.fast_path`).

A call that arrives on the fast path passes through `RequestReplyPipeline` like any other. This module decides whether
the instance keeps it, and ensures that no call waits here for long because of the fast path.
"""

import asyncio
import math
from collections.abc import Callable, Collection

from meshq.aio.tasks import BackgroundTasks
from meshq.core.diagnostics.journal import get_sent_ms
from meshq.core.names import parse_topic
from meshq.core.registry.instances import LIVE_STATES
from meshq.core.traffic.limits import CALL_PREFETCH_FACTOR
from meshq_sidecar.inbound.context import InboundContext
from meshq_sidecar.inbound.job import Job

MAX_WAIT_SECONDS = 0.05
"""How long a fast-path call may wait for a slot. Without any wait, every burst would overflow to the shared queue."""
BACKLOG_WAIT_MS = 100
"""A call that has waited this long in the shared queue shows that the queue has a backlog."""
BACKLOG_SECONDS = 0.25
"""How long fast-path calls are returned after the last sign of a backlog."""
STALL_SECONDS = 0.25
"""How long calls from the shared queue may wait behind fast-path calls without any call starting."""


class FastPathGate:
    """Admits fast-path calls while the app keeps up and the shared queue has no backlog.

    Args:
        context: The dependencies of the inbound pipelines.
        waiting_jobs: A live view of the calls that wait for capacity.
        on_overdue: Called with the fast-path calls that have waited for too long.
        on_stall_change: Called when `is_stalled` has changed.
    """

    def __init__(
        self,
        context: InboundContext,
        waiting_jobs: Collection[Job],
        on_overdue: Callable[[list[Job]], None],
        on_stall_change: Callable[[], None],
    ) -> None:
        self._broker = context.broker
        self._clock = context.clock
        self._snapshots = context.snapshots
        self._service = context.identity.service
        self._limiter = context.admission.slots
        self._waiting_jobs = waiting_jobs
        self._on_overdue = on_overdue
        self._on_stall_change = on_stall_change
        self.jobs: set[Job] = set()
        """The fast-path calls that have been admitted and are not finished."""
        self._last_started_at = -math.inf
        self._backlog_until = -math.inf
        self._timer: asyncio.TimerHandle | None = None
        self._stalls: list[float] = []
        """When the current stall began, if there is one. As a queue of the limiter, it reports the next free slot."""
        self._limiter.add_source(self._end_stall, self._stalls)
        self._next_stall_check_at = -math.inf
        self._tasks = BackgroundTasks()

    async def close(self) -> None:
        await self._tasks.close()

    @property
    def is_stalled(self) -> bool:
        """Whether the shared queue must not be consumed, because slow fast-path calls occupy the app.

        The broker does not count those calls against the prefetch, so it would keep sending calls here.
        """
        return bool(self._stalls)

    def try_admit(self, job: Job) -> bool:
        now, limiter = self._clock.monotonic(), self._limiter
        is_keeping_up = (
            now - self._last_started_at < MAX_WAIT_SECONDS
            and len(self._waiting_jobs) + limiter.in_flight < limiter.limit * CALL_PREFETCH_FACTOR
        )
        if now < self._backlog_until or not (limiter.has_capacity or is_keeping_up):
            return False
        self.jobs.add(job)
        return True

    def on_shared_call(self, job: Job) -> None:
        sent_ms = get_sent_ms(job.request) if job.request.sent_ms is None else job.request.sent_ms
        if sent_ms is not None and self._clock.mesh_ms() - sent_ms >= BACKLOG_WAIT_MS:
            self.expect_backlog()

    def expect_backlog(self) -> None:
        self._backlog_until = self._clock.monotonic() + BACKLOG_SECONDS

    def on_started(self, now: float) -> None:
        self._last_started_at = now

    def on_waiting(self) -> None:
        if self._timer is None and self.jobs and self._waiting_jobs:
            self._timer = asyncio.get_running_loop().call_later(MAX_WAIT_SECONDS / 2, self._check_waiting_calls)

    def _check_waiting_calls(self) -> None:
        self._timer, now = None, self._clock.monotonic()
        cutoff = now - MAX_WAIT_SECONDS / 2
        if overdue_jobs := [job for job in self._waiting_jobs if job in self.jobs and job.received_at <= cutoff]:
            self._on_overdue(overdue_jobs)
        if now >= self._next_stall_check_at and (queues := self._find_blocked_queues()):
            self._next_stall_check_at = math.inf
            self._tasks.start(self._stall_unless_backlogged(queues), "check the shared queue for a backlog")
        self.on_waiting()

    def _find_blocked_queues(self) -> list[str]:
        """Return the shared queues whose calls are stuck behind fast-path calls here, and that have other consumers."""
        is_stuck = not self._limiter.has_capacity and self._clock.monotonic() - self._last_started_at >= STALL_SECONDS
        if not is_stuck or not self.jobs or self._stalls:
            return []
        sources = {(job.source.queue, job.source.topic) for job in self._waiting_jobs}
        return [queue for queue, topic in sources if self._has_other_instances(topic)]

    def _has_other_instances(self, topic: str) -> bool:
        service = self._snapshots.snapshot.services.get(self._service)
        instances = [] if service is None else service.get_instances(parse_topic(topic)[1])
        return sum(instance.state in LIVE_STATES for instance in instances) > 1

    async def _stall_unless_backlogged(self, queues: list[str]) -> None:
        """With a backlog no instance is idle, and requeueing would only move the oldest calls to its end."""
        try:
            has_backlog = any(stats.ready for stats in await self._broker.stats(queues))
        finally:
            self._next_stall_check_at = self._clock.monotonic() + STALL_SECONDS
        if not has_backlog and self._find_blocked_queues():
            self._stalls.append(self._clock.monotonic())
            self._on_stall_change()

    def _end_stall(self) -> bool:
        self._stalls.clear()
        self._on_stall_change()
        return False
