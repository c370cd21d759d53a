"""Tracks since when this sidecar has been unable to read job records, and when it could again.

An unreadable record is not an empty record: the job may be running elsewhere, or have been cancelled. `layers.jobs`
therefore lets a job wait during an *outage*. The holders could not write either, so a *recovery* of one lease period
follows, in which no job is taken over. docs/internals/jobs.md#redis-outages has the rules.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable

from meshq.core.job_updates import CLOCK_TOLERANCE_MS, LEASE_MS, MAX_OUTAGE_SECONDS
from meshq.interfaces import Clock, StoreUnavailableError
from meshq.runtime.tasks import BackgroundTasks
from meshq_sidecar.inbound.message import Message

logger = logging.getLogger(__name__)

MAX_TRACKED_CALLERS = 1000
"""Bounds the memory that invented caller names can take. The jobs of further callers wait until Redis is back."""
PROBE_INTERVAL_SECONDS = 0.5

Probe = Callable[[], Awaitable[object]]


class RecordOutages:
    """The outage of each caller's job records. In a Redis Cluster, they can be on different servers.

    Times are monotonic, in seconds. A *probe* is a store request that raises `StoreUnavailableError` during an outage.
    """

    def __init__(self, clock: Clock, tasks: BackgroundTasks, probe_redis: Probe) -> None:
        self._clock = clock
        self._tasks = tasks
        self._probe_redis = probe_redis
        self._started_at: dict[str, float] = {}
        self._redis_lost_at = math.inf
        self._ended_at = -math.inf
        self._created_at = clock.monotonic()
        self._is_snapshot_stale = False
        self._watcher: asyncio.Task[None] | None = None

    def on_snapshot(self, *, is_stale: bool) -> None:
        """Watch Redis while the registry snapshot is stale. An idle sidecar reads no records, and would miss the outage."""
        self._is_snapshot_stale = is_stale
        if is_stale and (self._watcher is None or self._watcher.done()):
            self._watcher = self._tasks.start(self._watch_redis(), "watch for a Redis outage")

    async def _watch_redis(self) -> None:
        while self._is_snapshot_stale or self._redis_lost_at < math.inf:
            if not await _succeeds(self._probe_redis):
                self._redis_lost_at = min(self._redis_lost_at, self._clock.monotonic())
            elif self._redis_lost_at < math.inf:
                self._redis_lost_at = math.inf
                self._ended_at = self._clock.monotonic()
            await asyncio.sleep(PROBE_INTERVAL_SECONDS)

    def on_failure(self, caller: str, error: StoreUnavailableError, probe: Probe) -> None:
        """Begin an outage, which lasts until `probe` succeeds."""
        if self.is_unreadable(caller) or len(self._started_at) >= MAX_TRACKED_CALLERS:
            return
        self._started_at[caller] = min(self._redis_lost_at, self._clock.monotonic())
        logger.warning(
            "cannot read the records of jobs from %s: %s; jobs that may have been started or cancelled wait for Redis",
            caller,
            error,
        )
        self._tasks.start(self._probe_until_readable(caller, probe), "wait for job records")

    def is_unreadable(self, caller: str) -> bool:
        return caller in self._started_at

    def may_lack_reports(self, caller: str) -> bool:
        """Like `is_recovering`, but also True in a new process, which cannot know whether Redis has just returned."""
        return self.is_recovering(caller) or self._clock.monotonic() < self._created_at + LEASE_MS / 1000

    def is_recovering(self, caller: str) -> bool:
        """Return whether there has been an outage within the last lease period."""
        is_ongoing = self._redis_lost_at < math.inf or self.is_unreadable(caller)
        return is_ongoing or self._clock.monotonic() < self._ended_at + LEASE_MS / 1000

    def may_proceed_without_record(self, message: Message) -> bool:
        """Return whether nobody can have started or cancelled a job, or its record has been awaited for too long."""
        if not self.is_unreadable(message.sender.name):
            return False
        seconds = self._get_duration(message.sender.name)
        durable = message.request.durable
        # Redis was available between two outages, so a job from an earlier one may have been cancelled.
        is_from_this_outage = self._clock.mesh_ms() - durable.accepted_ms <= seconds * 1000 + CLOCK_TOLERANCE_MS
        is_new = durable.accepted_in_outage and is_from_this_outage and message.is_first_delivery
        return is_new or seconds >= MAX_OUTAGE_SECONDS

    def must_wait(self, message: Message) -> bool:
        """Return whether a message is a job that cannot start here, although an instance with Redis could start it."""
        is_affected = message.request.is_job and self.is_unreadable(message.sender.name)
        return is_affected and (message.request.has_idempotency_key or not self.may_proceed_without_record(message))

    def _get_duration(self, caller: str) -> float:
        return self._clock.monotonic() - self._started_at[caller]

    async def _probe_until_readable(self, caller: str, probe: Probe) -> None:
        has_logged_limit = False
        try:
            while not await _succeeds(probe):
                if self._get_duration(caller) >= MAX_OUTAGE_SECONDS and not has_logged_limit:
                    has_logged_limit = True
                    logger.error(
                        "the records of jobs from %s have been unreadable for %g s; jobs now start without them, and "
                        "can run twice or despite a cancellation. Jobs with an idempotency key or a limit still wait",
                        caller,
                        MAX_OUTAGE_SECONDS,
                    )
                await asyncio.sleep(PROBE_INTERVAL_SECONDS)
            logger.info("the records of jobs from %s are readable again", caller)
        finally:
            del self._started_at[caller]
            self._ended_at = self._clock.monotonic()


async def _succeeds(probe: Probe) -> bool:
    try:
        await probe()
    except StoreUnavailableError:
        return False
    return True
