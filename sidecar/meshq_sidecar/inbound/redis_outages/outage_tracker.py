"""Tracks whether this sidecar lacks Redis, or has only just reached it again.

A job starts only with a lease, so it waits during an outage. The holders could not renew their leases either, so a
recovery follows, in which no job is taken over. docs/internals/jobs.md#redis-outages has the rules.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable

from meshq.core.jobs.updates import JOB_LEASE_MS, WAITING_WITHOUT_REDIS
from meshq.interfaces import Clock, StoreUnavailableError
from meshq.runtime.tasks import BackgroundTasks

logger = logging.getLogger(__name__)

PROBE_INTERVAL_SECONDS = 0.5
RECONNECTION_SECONDS = 3.0
"""The time in which a holder notices that Redis is back, and repeats its writes. Each is tried once a second."""
LOG_INTERVAL_SECONDS = 60.0


class OutageTracker:
    """Probes Redis while there are signs of an outage.

    Only a failed probe starts an outage, so that one job's unreadable record cannot delay the takeover of other jobs.

    Args:
        clock: Provides the monotonic time.
        probe_redis: A store request that raises `StoreUnavailableError` during an outage.
    """

    def __init__(self, clock: Clock, probe_redis: Callable[[], Awaitable[object]]) -> None:
        self._clock = clock
        self._probe_redis = probe_redis
        self._created_at = clock.monotonic()
        self._outage_started_at: float | None = None
        self._recovery_ends_at = -math.inf
        self._logged_at = -math.inf
        self._is_snapshot_stale = False
        self._tasks = BackgroundTasks()

    async def close(self) -> None:
        await self._tasks.close()

    def on_snapshot(self, *, is_stale: bool) -> None:
        """Probe Redis while the registry snapshot is stale. An idle sidecar reads no records, and would miss the outage."""
        self._is_snapshot_stale = is_stale
        if is_stale:
            self._start_probing()

    def on_failure(self, error: Exception) -> None:
        """Report that a message must wait, because its job record or retry record is unreadable."""
        now = self._clock.monotonic()
        if now >= self._logged_at + LOG_INTERVAL_SECONDS:
            self._logged_at = now
            logger.warning("failed to read a message's record: %s. %s", error, WAITING_WITHOUT_REDIS)
        self._start_probing()

    @property
    def is_ongoing(self) -> bool:
        """Whether an outage or its recovery is in progress."""
        return self._outage_started_at is not None or self._clock.monotonic() < self._recovery_ends_at

    @property
    def may_lack_reports(self) -> bool:
        """Whether live holders may have yet to update their records. A new process cannot know of a recent outage."""
        return self.is_ongoing or self._clock.monotonic() < self._created_at + JOB_LEASE_MS / 1000

    def _start_probing(self) -> None:
        if self._tasks.is_idle:
            self._tasks.start(self._probe_until_available(), "watch for a Redis outage")

    async def _probe_until_available(self) -> None:
        while not await self._probe() or self._is_snapshot_stale:  # noqa: ASYNC110 - only a probe shows the change
            await asyncio.sleep(PROBE_INTERVAL_SECONDS)

    async def _probe(self) -> bool:
        """Start or end the outage, and return whether Redis is available."""
        try:
            await self._probe_redis()
        except StoreUnavailableError:
            if self._outage_started_at is None:
                self._outage_started_at = self._clock.monotonic()
            return False
        if self._outage_started_at is not None:
            now = self._clock.monotonic()
            # The recovery is shorter after a brief outage, so that a flapping Redis does not stop takeovers.
            recovery_seconds = min(JOB_LEASE_MS / 1000, RECONNECTION_SECONDS + now - self._outage_started_at)
            self._recovery_ends_at = max(self._recovery_ends_at, now + recovery_seconds)
            self._outage_started_at = None
        return True
