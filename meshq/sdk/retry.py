"""Repeating a failed call by the rules of the mesh: only `retryable` problems, not before `Retry-After`, with jitter,
within a time limit."""

import asyncio
import math
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TypeVar

from meshq.sdk.errors import Problem
from meshq.sdk.propagation import get_current_context
from meshq.sdk.times import Seconds, to_seconds

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Retry:
    """How often and how soon a failed call is repeated.

    Each pause is drawn from 0 to a bound that starts at `initial_backoff` and doubles up to `max_backoff` ("full jitter": Brooker,
    Exponential Backoff And Jitter, AWS Architecture Blog 2015). The problem's `retry_after` is added.

    Example:
        >>> Retry(attempts=3).compute_delay(1, Problem("overloaded", retry_after=2.0), remaining=10.0, random=lambda: 0.5)
        2.05
        >>> Retry(attempts=3).compute_delay(1, Problem("denied"), remaining=10.0, random=lambda: 0.5) is None
        True
    """

    attempts: int = 3
    """The first attempt counts too."""
    within: Seconds | None = None
    """The time limit for all attempts and pauses together; the call's `timeout` applies to each attempt. None: no
    limit. In either case no retry starts after the running handler's deadline."""
    initial_backoff: Seconds = 0.1
    max_backoff: Seconds = 5.0

    def __post_init__(self) -> None:
        if self.within is not None and not to_seconds(self.within):
            raise ValueError("within=0 leaves no time for an attempt: pass a positive duration, or None for no limit")

    def compute_delay(
        self, attempt: int, problem: Problem, remaining: float | None, random: Callable[[], float]
    ) -> float | None:
        """Seconds to wait after the failed `attempt` (from 1), or None to give up. `remaining` is the seconds that
        remain."""
        if attempt >= self.attempts or not problem.retryable:
            return None
        backoff = min(to_seconds(self.max_backoff), to_seconds(self.initial_backoff) * 2.0 ** (attempt - 1))
        delay = random() * backoff + (problem.retry_after or 0.0)
        return None if remaining is not None and delay >= remaining else delay


async def call_with_retry(call: Callable[[float], Awaitable[T]], retry: Retry) -> T:
    """Repeat `call` until it succeeds or `retry` gives up; then raise the last Problem.

    `call` receives the seconds that remain of `retry.within`, or infinity, and must finish in that time.

    Example:
        >>> calls = []
        >>> async def flaky(remaining: float) -> str:
        ...     calls.append(1)
        ...     if len(calls) < 3:
        ...         raise Problem("unavailable")
        ...     return "done"
        >>> asyncio.run(call_with_retry(flaky, Retry(initial_backoff=0.001)))
        'done'
    """
    now = asyncio.get_running_loop().time
    deadline = math.inf if retry.within is None else now() + to_seconds(retry.within)
    context = get_current_context()
    handler_seconds = None if context is None else context.time_left
    latest_start = deadline if handler_seconds is None else min(deadline, now() + handler_seconds)
    attempt, previous_error = 1, ""
    while True:
        try:
            return await call(max(0.0, deadline - now()))
        except Problem as problem:
            delay = retry.compute_delay(attempt, problem, latest_start - now(), random.random)
            if delay is None:
                if previous_error:  # the last attempt may have failed only because little time was left
                    problem.add_note(f"attempt {attempt - 1} failed with {previous_error}")
                raise
            previous_error = str(problem)
        await asyncio.sleep(delay)
        attempt += 1
