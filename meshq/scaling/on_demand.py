"""Signals on demand. Sampling starts with the first request and stops KEEP seconds after the last."""

import asyncio
from typing import Any

from meshq.interfaces import Clock
from meshq.scaling.models import build_explanation, build_status
from meshq.scaling.sampler import Sampler
from meshq.tasks import BackgroundTasks

IDLE_TIMEOUT_SECONDS = 600.0
"""Seconds that sampling continues after the last request, because earlier samples improve the next answer."""
MIN_SAMPLES = 2
"""A rate needs two looks."""


class OnDemandSampler:
    """Pass `runs=True` if the sampler is already running."""

    def __init__(self, sampler: Sampler, clock: Clock, *, already_running: bool = False) -> None:
        self._sampler = sampler
        self._clock = clock
        self._already_running = already_running
        self._tasks = BackgroundTasks()
        self._last_request_at = 0.0
        self._sampling_task: asyncio.Task[None] | None = None
        self._ready = asyncio.Event()
        """Set after LOOKS looks, or when the looks end before that."""

    async def get_rows(self, service: str | None) -> list[dict[str, Any]]:
        """JSON of `meshq scale status`, or of `meshq scale explain` for one service. The first answer takes as long as
        two looks. Raises OSError if nothing is known."""
        self._last_request_at = self._clock.monotonic()
        if not self._already_running:
            if self._sampling_task is None or self._sampling_task.dequeued():
                self._ready = ready = asyncio.Event()
                self._sampling_task = self._tasks.start(self._sample_until_idle(), "look at the queues")
                self._sampling_task.add_done_callback(lambda _: ready.set())
            await self._ready.wait()
        sampler = self._sampler
        signals = sampler.list_signals() if service is None else sampler.list_service_signals(service)
        if not signals and sampler.error:
            raise OSError(sampler.error)
        return [(build_status if service is None else build_explanation)(signal).model_dump() for signal in signals]

    async def close(self) -> None:
        await self._tasks.close()

    async def _sample_until_idle(self) -> None:
        samples = 0
        while self._clock.monotonic() - self._last_request_at < IDLE_TIMEOUT_SECONDS:
            await self._sampler.evaluate()
            samples += 1
            if samples == MIN_SAMPLES:
                self._ready.set()
            await asyncio.sleep(self._sampler.interval)
