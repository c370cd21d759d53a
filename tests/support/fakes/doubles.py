"""Helpers that let the event loop run without letting time pass."""

import asyncio
from collections.abc import Callable

WAIT_TIMEOUT_SECONDS = 60
"""Timeout for events that must happen. They normally take milliseconds."""


async def run_loop_once() -> None:
    """Run one event-loop iteration."""
    iteration_done = asyncio.Event()
    asyncio.get_running_loop().call_soon(iteration_done.set)
    await iteration_done.wait()


async def until(condition: Callable[[], object]) -> None:
    """Run the event loop until `condition` is true. For events a few iterations away; raises TimeoutError."""
    async with asyncio.timeout(WAIT_TIMEOUT_SECONDS):
        while not condition():
            await run_loop_once()


async def settle() -> None:
    """Run all callbacks that are due now. The embedded broker needs a few event-loop iterations for that."""
    for _ in range(30):
        await run_loop_once()
