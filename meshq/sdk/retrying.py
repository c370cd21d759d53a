"""Repeating a failed call by the rules of the mesh: only `retryable` problems, not before `Retry-After`, with jitter,
within the timeout."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TypeVar

from meshq.sdk.current import current
from meshq.sdk.problem import Problem
from meshq.sdk.times import Seconds, seconds

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Retry:
    """How often and how soon a failed call is repeated.

    Each pause is drawn from 0 to a bound that starts at `first` and doubles up to `most` ("full jitter": Brooker,
    Exponential Backoff And Jitter, AWS Architecture Blog 2015). The problem's `retry_after` is added.

    Example:
        >>> Retry(attempts=3).pause(1, Problem("overloaded", retry_after=2.0), left=10.0, random=lambda: 0.5)
        2.05
        >>> Retry(attempts=3).pause(1, Problem("denied"), left=10.0, random=lambda: 0.5) is None
        True
    """

    attempts: int = 3
    """The first attempt counts too."""
    within: Seconds | None = None
    """After this time no attempt begins. None: the call's own timeout, or the running handler's deadline."""
    first: Seconds = 0.1
    most: Seconds = 5.0

    def pause(self, attempt: int, problem: Problem, left: float | None, random: Callable[[], float]) -> float | None:
        """Seconds to wait after the failed `attempt` (from 1), or None to give up. `left` is the seconds that
        remain."""
        if attempt >= self.attempts or not problem.retryable:
            return None
        longest = min(seconds(self.most), seconds(self.first) * 2.0 ** (attempt - 1))
        pause = random() * longest + (problem.retry_after or 0.0)
        return None if left is not None and pause >= left else pause


async def retrying(call: Callable[[], Awaitable[T]], retry: Retry) -> T:
    """Repeat `call` until it succeeds or `retry` gives up; then raise the last Problem.

    Example:
        >>> calls = []
        >>> async def flaky() -> str:
        ...     calls.append(1)
        ...     if len(calls) < 3:
        ...         raise Problem("unavailable")
        ...     return "done"
        >>> asyncio.run(retrying(flaky, Retry(first=0.001)))
        'done'
    """
    loop = asyncio.get_running_loop()
    until = _until(loop.time(), retry.within)
    attempt = 1
    while True:
        try:
            return await call()
        except Problem as problem:
            left = None if until is None else until - loop.time()
            pause = retry.pause(attempt, problem, left, random.random)
            if pause is None:
                raise
        await asyncio.sleep(pause)
        attempt += 1


def _until(now: float, within: Seconds | None) -> float | None:
    context = current()
    left = None if context is None else context.time_left
    given = [seconds(each) for each in (within, left) if each is not None]
    return now + min(given) if given else None
