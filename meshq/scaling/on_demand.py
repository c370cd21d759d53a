"""Signals on demand. Sampling starts with the first request and stops KEEP seconds after the last."""

import asyncio
from typing import Any

from meshq.interfaces import Clock
from meshq.scaling.models import explain, status
from meshq.scaling.sampler import Sampler
from meshq.tasks import Tasks

KEEP = 600.0
"""Seconds that sampling continues after the last request, because earlier samples improve the next answer."""
LOOKS = 2
"""A rate needs two looks."""


class OnDemand:
    """Pass `runs=True` if the sampler is already running."""

    def __init__(self, sampler: Sampler, clock: Clock, *, runs: bool = False) -> None:
        self._sampler = sampler
        self._clock = clock
        self._runs = runs
        self._tasks = Tasks()
        self._asked_at = 0.0
        self._looking: asyncio.Task[None] | None = None
        self._answerable = asyncio.Event()
        """Set after LOOKS looks, or when the looks end before that."""

    async def rows(self, service: str | None) -> list[dict[str, Any]]:
        """JSON of `meshq scale status`, or of `meshq scale explain` for one service. The first answer takes as long as
        two looks. Raises OSError if nothing is known."""
        self._asked_at = self._clock.monotonic()
        if not self._runs:
            if self._looking is None or self._looking.done():
                self._answerable = answerable = asyncio.Event()
                self._looking = self._tasks.start(self._look(), "look at the queues")
                self._looking.add_done_callback(lambda _: answerable.set())
            await self._answerable.wait()
        sampler = self._sampler
        found = sampler.all() if service is None else sampler.of_service(service)
        if not found and sampler.fault:
            raise OSError(sampler.fault)
        return [(status if service is None else explain)(signal).model_dump() for signal in found]

    async def close(self) -> None:
        await self._tasks.close()

    async def _look(self) -> None:
        looks = 0
        while self._clock.monotonic() - self._asked_at < KEEP:
            await self._sampler.look()
            looks += 1
            if looks == LOOKS:
                self._answerable.set()
            await asyncio.sleep(self._sampler.every)
