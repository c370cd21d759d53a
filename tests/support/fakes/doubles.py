"""Helpers that let the event loop run without letting time pass."""

import asyncio
from collections.abc import Callable

WAIT_TIMEOUT_SECONDS = 60
"""The longest wait for something that must happen; it takes milliseconds."""


async def run_loop_once() -> None:
    """Let the event loop turn once."""
    iteration_done = asyncio.Event()
    asyncio.get_running_loop().call_soon(iteration_done.set)
    await iteration_done.wait()


async def until(condition: Callable[[], object]) -> None:
    """Let the loop turn until it holds. For what happens in the next few turns; raises TimeoutError."""
    async with asyncio.timeout(WAIT_TIMEOUT_SECONDS):
        while not condition():
            await run_loop_once()


async def settle() -> None:
    """Let everything happen that is due now: the embedded broker takes a few turns of the loop for it."""
    for _ in range(30):
        await run_loop_once()
