"""Runs the autoscaler's sampler on demand, from the first request until `IDLE_TIMEOUT_SECONDS` after the last."""

import asyncio
from typing import Any

from meshq.core.scaling.model import ScalingPolicy
from meshq.interfaces import Clock
from meshq.runtime.tasks import BackgroundTasks, run_with_timeout
from meshq.scaling.models import build_explanation, build_status
from meshq.scaling.sampling.sampler import Sampler

IDLE_TIMEOUT_SECONDS = 600.0
"""How long sampling continues after the last request, so that the next request can use the collected history."""
MIN_SAMPLES = 2
"""The number of samples to take before the first response. Computing a rate requires two."""


class OnDemandSampler:
    """Serves scaling decisions, and runs the sampler only while they are being requested.

    Args:
        sampler: The sampler to run and read.
        clock: Source of monotonic time.
        already_running: True if the sampler is run elsewhere, so that it only needs to be read.
    """

    def __init__(self, sampler: Sampler, clock: Clock, *, already_running: bool = False) -> None:
        self._sampler = sampler
        self._clock = clock
        self._already_running = already_running
        self._tasks = BackgroundTasks()
        self._last_request_at = 0.0
        self._sampling_task: asyncio.Task[None] | None = None
        self._samples_ready_event = asyncio.Event()
        """An event that is set once `MIN_SAMPLES` samples have been taken, or when sampling stops before that."""

    async def get_rows(self, service: str | None) -> list[dict[str, Any]]:
        """Return the JSON rows of `meshq scale status`, or of `meshq scale explain` if `service` is given.

        The first call blocks until two samples have been taken.

        Raises:
            OSError: There are no decisions, because statistics are unavailable.
        """
        self._last_request_at = self._clock.monotonic()
        if not self._already_running:
            if self._sampling_task is None or self._sampling_task.done():
                samples_ready_event = asyncio.Event()
                self._samples_ready_event = samples_ready_event
                self._sampling_task = self._tasks.start(self._sample_until_idle(), "sample the queues")
                self._sampling_task.add_done_callback(lambda _: samples_ready_event.set())
            await self._samples_ready_event.wait()
        sampler = self._sampler
        signals = sampler.list_signals() if service is None else sampler.list_service_signals(service)
        if not signals and sampler.error:
            raise OSError(sampler.error)
        build_row = build_status if service is None else build_explanation
        return [build_row(signal).model_dump() for signal in signals]

    def get_fallback_policies(self, service: str) -> dict[int, ScalingPolicy]:
        """Return the service's scaling policies outside its route policy, as in mesh.yaml, by major version."""
        return self._sampler.get_fallback_policies(service)

    async def close(self) -> None:
        await self._tasks.close()

    async def _sample_until_idle(self) -> None:
        sample_count = 0
        while self._clock.monotonic() - self._last_request_at < IDLE_TIMEOUT_SECONDS:
            await self._sampler.evaluate()
            sample_count += 1
            if sample_count == MIN_SAMPLES:
                self._samples_ready_event.set()
            await run_with_timeout(self._sampler.follow_overflows(), self._sampler.interval)
