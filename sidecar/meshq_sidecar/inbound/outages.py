"""Tracks since when this sidecar has been unable to read job records, and when it could again.

An unreadable record is not an empty record: the job may be running elsewhere, or have been cancelled. `layers.jobs`
therefore lets a job wait during an *outage*. The holders could not write either, so a *recovery*
follows, in which no job is taken over. docs/internals/jobs.md#redis-outages has the rules.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable

from meshq.core.job_updates import CLOCK_TOLERANCE_MS, LEASE_MS, MAX_OUTAGE_SECONDS
from meshq.interfaces import Clock
from meshq.runtime.tasks import BackgroundTasks
from meshq_sidecar.inbound.message import Message

logger = logging.getLogger(__name__)

MAX_TRACKED_CALLERS = 1000
"""Bounds the memory that invented caller names can take. The jobs of further callers wait until Redis is back."""
PROBE_INTERVAL_SECONDS = 0.5
RECONNECTION_SECONDS = 3.0
"""The time in which a holder notices that Redis is back, and repeats its writes. Each is tried once a second."""

Probe = Callable[[], Awaitable[object]]


class RecordOutages:
    """The outage of each caller's job records. In a Redis Cluster, they can be on different servers.

    Times are monotonic, in seconds. A *probe* is a store request that raises `StoreUnavailableError` during an outage.
    """

    def __init__(self, clock: Clock, probe_redis: Probe) -> None:
        self._clock = clock
        self._tasks = BackgroundTasks()
        self._probe_redis = probe_redis
        self._started_at: dict[str, float] = {}
        self._redis_lost_at = math.inf
        self._recovered_at = -math.inf
        self._latest_start = math.inf
        """When the outage began whose recovery ends at `_recovered_at`."""
        self._created_at = clock.monotonic()
        self._is_snapshot_stale = False
        self._watcher: asyncio.Task[None] | None = None

    async def close(self) -> None:
        await self._tasks.close()

    def on_snapshot(self, *, is_stale: bool) -> None:
        """Watch Redis while the registry snapshot is stale. An idle sidecar reads no records, and would miss the outage."""
        self._is_snapshot_stale = is_stale
        if is_stale:
            self._start_watching()

    def on_redis_lost(self) -> None:
        """Report a failed write. If Redis's node is lost, that is noticed several seconds before the registry is."""
        self._redis_lost_at = min(self._redis_lost_at, self._clock.monotonic())
        self._start_watching()

    @property
    def lacks_redis(self) -> bool:
        return self._redis_lost_at < math.inf

    def _start_watching(self) -> None:
        if self._watcher is None or self._watcher.done():
            self._watcher = self._tasks.start(self._watch_redis(), "watch for a Redis outage")

    async def _watch_redis(self) -> None:
        while self._is_snapshot_stale or self.lacks_redis:
            if not await _succeeds(self._probe_redis):
                self._redis_lost_at = min(self._redis_lost_at, self._clock.monotonic())
            elif self.lacks_redis:
                self._begin_recovery(self._redis_lost_at)
                self._redis_lost_at = math.inf
            await asyncio.sleep(PROBE_INTERVAL_SECONDS)

    def on_failure(self, caller: str, error: Exception, probe: Probe) -> None:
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
        """Return whether live holders may have yet to update their records after an outage."""
        now = self._clock.monotonic()
        is_ongoing = self.lacks_redis or self.is_unreadable(caller)
        is_new_process = now < self._created_at + LEASE_MS / 1000  # it cannot know whether Redis has just returned
        return is_ongoing or is_new_process or now < self._recovered_at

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

    def may_hide_start(self, accepted_ms: int) -> bool:
        """Return whether a job was accepted during an outage that has just ended, and so may start without a lease."""
        now = self._clock.monotonic()
        started_at = min(self._redis_lost_at, self._latest_start if now < self._recovered_at else math.inf)
        return self._clock.mesh_ms() - accepted_ms <= (now - started_at) * 1000 + CLOCK_TOLERANCE_MS

    @property
    def should_await_checkpoints(self) -> bool:
        """Whether the retries of an ordered event may be unreadable or unwritten, and are still worth waiting for."""
        now = self._clock.monotonic()
        return self._redis_lost_at <= now < self._redis_lost_at + MAX_OUTAGE_SECONDS or now < self._recovered_at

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
            self._begin_recovery(self._started_at.pop(caller))

    def _begin_recovery(self, started_at: float) -> None:
        """Allow up to a lease period, but less after a brief outage, so that a flapping Redis does not stop takeovers."""
        now = self._clock.monotonic()
        seconds = min(LEASE_MS / 1000, RECONNECTION_SECONDS + now - started_at)
        self._latest_start = min(self._latest_start, started_at) if now < self._recovered_at else started_at
        self._recovered_at = max(self._recovered_at, now + seconds)


async def _succeeds(probe: Probe) -> bool:
    try:
        await probe()
    except Exception:  # noqa: BLE001 - whatever the error, the records are unreadable
        return False
    return True
