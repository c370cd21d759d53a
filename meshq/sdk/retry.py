"""Repeating a failed call by the rules of the mesh: only `retryable` problems, not before `Retry-After`, with jitter,
within a time limit."""

import asyncio
import math
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TypeVar

from meshq.sdk.errors import Problem
from meshq.sdk.propagation import current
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
    """The time limit for all attempts and pauses together; the call's `timeout` applies to each attempt. None: no
    limit. In either case no retry starts after the running handler's deadline."""
    first: Seconds = 0.1
    most: Seconds = 5.0

    def __post_init__(self) -> None:
        if self.within is not None and not seconds(self.within):
            raise ValueError("within=0 leaves no time for an attempt: pass a positive duration, or None for no limit")

    def pause(self, attempt: int, problem: Problem, left: float | None, random: Callable[[], float]) -> float | None:
        """Seconds to wait after the failed `attempt` (from 1), or None to give up. `left` is the seconds that
        remain."""
        if attempt >= self.attempts or not problem.retryable:
            return None
        longest = min(seconds(self.most), seconds(self.first) * 2.0 ** (attempt - 1))
        pause = random() * longest + (problem.retry_after or 0.0)
        return None if left is not None and pause >= left else pause


async def retrying(call: Callable[[float], Awaitable[T]], retry: Retry) -> T:
    """Repeat `call` until it succeeds or `retry` gives up; then raise the last Problem.

    `call` receives the seconds that remain of `retry.within`, or infinity, and must finish in that time.

    Example:
        >>> calls = []
        >>> async def flaky(remaining: float) -> str:
        ...     calls.append(1)
        ...     if len(calls) < 3:
        ...         raise Problem("unavailable")
        ...     return "done"
        >>> asyncio.run(retrying(flaky, Retry(first=0.001)))
        'done'
    """
    now = asyncio.get_running_loop().time
    ends_at = math.inf if retry.within is None else now() + seconds(retry.within)
    context = current()
    handler_seconds = None if context is None else context.time_left
    last_start = ends_at if handler_seconds is None else min(ends_at, now() + handler_seconds)
    attempt, previous_error = 1, ""
    while True:
        try:
            return await call(max(0.0, ends_at - now()))
        except Problem as problem:
            pause = retry.pause(attempt, problem, last_start - now(), random.random)
            if pause is None:
                if previous_error:  # the last attempt may have failed only because little time was left
                    problem.add_note(f"attempt {attempt - 1} failed with {previous_error}")
                raise
            previous_error = str(problem)
        await asyncio.sleep(pause)
        attempt += 1
