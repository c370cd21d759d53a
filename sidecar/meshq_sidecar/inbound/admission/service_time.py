"""Estimates how long the app takes for a message, which sizes the prefetch and the line of calls."""

import asyncio

from meshq.interfaces import Clock
from meshq_sidecar.inbound.admission.concurrency_limiter import ConcurrencyLimiter
from meshq_sidecar.inbound.admission.prefetch_size import (
    MAX_PREFETCH_SECONDS,
)
from meshq_sidecar.inbound.load_counters import InboundCounters

SAMPLE_INTERVAL_SECONDS = 1.0
FIRST_SAMPLE_CHECK_COUNT = 16
"""Number of checks, during the first sample interval, of whether the app has handled enough messages to sample."""
SERVICE_TIME_DECAY = 0.8
"""Fraction of the service time estimate retained per round of messages, so that one fast message has little effect.

A round is one message per slot, up to `MAX_ROUND_MESSAGES`. A sample counts as at least one round.
"""
MAX_ROUND_MESSAGES = 16


class ServiceTime:
    """Estimates the app's processing time per message. `seconds` is None until the first sample."""

    def __init__(
        self, counters: InboundCounters, slots: ConcurrencyLimiter, clock: Clock, max_concurrency: int
    ) -> None:
        self.seconds: float | None = None
        self._counters = counters
        self._slots = slots
        self._clock = clock
        self._max_concurrency = max_concurrency
        self._previous_busy_seconds = counters.total_busy_seconds
        self._previous_handled_count = counters.total_handled_count
        self._last_progress_at = clock.monotonic()
        """Monotonic time at which the app last completed a message or was idle."""

    async def wait_for_sample(self) -> None:
        """Wait until the next sample is due. No sample is due while the app is idle."""
        if not self._slots.in_flight:
            self._slots.became_busy_event.clear()
            await self._slots.became_busy_event.wait()
            self._last_progress_at = self._clock.monotonic()
        # The first sample is taken early: until then nothing is prefetched, which leaves a fast app mostly idle.
        check_count = FIRST_SAMPLE_CHECK_COUNT if self.seconds is None else 1
        for _ in range(check_count):
            await asyncio.sleep(SAMPLE_INTERVAL_SECONDS / check_count)
            completed_count = self._counters.total_handled_count - self._previous_handled_count
            has_two_per_slot = completed_count >= 2 * self._max_concurrency
            if has_two_per_slot:
                return

    def sample(self, has_long_jobs: bool) -> None:
        now = self._clock.monotonic()
        busy_seconds = self._counters.total_busy_seconds
        handled_count = self._counters.total_handled_count
        completed_count = handled_count - self._previous_handled_count
        if completed_count:
            mean_seconds = (busy_seconds - self._previous_busy_seconds) / completed_count
            # Many fast messages outweigh a stall immediately. Otherwise its backlog would drain without a lookahead.
            round_count = max(1, completed_count / min(self._max_concurrency, MAX_ROUND_MESSAGES))
            self.seconds = max(mean_seconds, SERVICE_TIME_DECAY**round_count * (self.seconds or 0.0))
        elif self.seconds is None and has_long_jobs:
            # Assume a slow app. A lower first estimate would prefetch messages, only to requeue them a second later.
            self.seconds = 2 * MAX_PREFETCH_SECONDS
        elif self._slots.in_flight:
            # A lower bound. The estimate falls only when the app finishes a message.
            self.seconds = max(self.seconds or 0.0, now - self._last_progress_at)
        if completed_count or not self._slots.in_flight:
            self._last_progress_at = now
        self._previous_busy_seconds = busy_seconds
        self._previous_handled_count = handled_count
