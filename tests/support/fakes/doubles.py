"""Helpers that let the event loop run without letting time pass."""

import asyncio
from collections.abc import Callable

SECONDS = 60
"""The longest wait for something that must happen; it takes milliseconds."""


async def turn() -> None:
    """Let the event loop turn once."""
    turned = asyncio.Event()
    asyncio.get_running_loop().call_soon(turned.set)
    await turned.wait()


async def until(holds: Callable[[], object]) -> None:
    """Let the loop turn until it holds. For what happens in the next few turns; raises TimeoutError."""
    async with asyncio.timeout(SECONDS):
        while not holds():
            await turn()


async def settle() -> None:
    """Let everything happen that is due now: the embedded broker takes a few turns of the loop for it."""
    for _ in range(30):
        await turn()
