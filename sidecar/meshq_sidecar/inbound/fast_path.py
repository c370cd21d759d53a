"""The receiver's side of the fast path (see `meshq.messaging.fast_path`).

A call that arrives on the fast path passes through `RequestReplyPipeline` like any other. This module decides whether
the instance keeps it, and ensures that no call waits here for long because of the fast path.
"""

import asyncio
import math
from collections.abc import Callable, Collection

from meshq.core.diagnostics.journal import get_sent_ms
from meshq.core.registry.instances import LIVE_STATES
from meshq.core.traffic.limits import CALL_PREFETCH_FACTOR
from meshq_sidecar.inbound.job import Job
from meshq_sidecar.inbound.pipeline import InboundContext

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
        self._clock = context.clock
        self._snapshots = context.snapshots
        self._service = context.identity.service
        self._limiter = context.app_client.limiter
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
        is_stuck = not self._limiter.has_capacity and now - self._last_started_at >= STALL_SECONDS
        if is_stuck and self.jobs and self._waiting_jobs and not self._stalls and self._has_other_instances():
            self._stalls.append(now)
            self._on_stall_change()
        self.on_waiting()

    def _has_other_instances(self) -> bool:
        service = self._snapshots.snapshot.services.get(self._service)
        return service is not None and sum(instance.state in LIVE_STATES for instance in service.instances) > 1

    def _end_stall(self) -> bool:
        self._stalls.clear()
        self._on_stall_change()
        return False
