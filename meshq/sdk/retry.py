"""Client-side retries of `retryable` errors, with jittered backoff, support for `Retry-After`, and a time limit."""

import asyncio
import math
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from meshq.core.backoff import backoff_seconds
from meshq.sdk.errors import Problem
from meshq.sdk.propagation import get_current_context
from meshq.sdk.times import Seconds, to_seconds
from meshq.sdk.transport.upload import Upload


@dataclass(frozen=True, slots=True)
class Retry:
    """A client-side retry policy for `Mesh.call` and `Mesh.stream`.

    Only `retryable` errors are retried. Each delay is drawn uniformly from 0 to a bound that starts at
    `initial_backoff` and doubles up to `max_backoff` ("full jitter": Brooker, Exponential Backoff And Jitter, AWS
    Architecture Blog 2015). The error's `retry_after` is added to the delay. A call is not retried once a streamed
    request or response body has begun.

    Raises:
        ValueError: `within` is zero or not a valid duration.

    Examples:
        >>> overloaded = Problem("overloaded", retry_after=2.0)
        >>> Retry(attempts=3).compute_delay(1, overloaded, remaining=10.0, random=lambda: 0.5)
        2.05
        >>> Retry(attempts=3).compute_delay(1, Problem("denied"), remaining=10.0, random=lambda: 0.5) is None
        True
    """

    attempts: int = 3
    """The maximum number of attempts, including the first."""
    within: Seconds | None = None
    """The time limit for all attempts and delays together, or None for no limit. The call's `timeout` applies to each
    attempt. In a handler, no retry starts after the deadline of the handler's message.
    """
    initial_backoff: Seconds = 0.1
    """The upper bound of the first delay."""
    max_backoff: Seconds = 5.0
    """The upper bound of any delay, before `retry_after` is added."""

    def __post_init__(self) -> None:
        if self.within is not None and not to_seconds(self.within):
            raise ValueError("within=0 leaves no time for an attempt: pass a positive duration, or None for no limit")

    def compute_delay(
        self, attempt: int, problem: Problem, remaining: float | None, random: Callable[[], float]
    ) -> float | None:
        """Return the delay before the next attempt in seconds, or None if the call must not be retried.

        Args:
            attempt: The number of the attempt that failed, starting at 1.
            problem: The error of that attempt.
            remaining: The seconds within which the next attempt must start. None for no limit.
            random: Returns a random number in [0, 1).
        """
        if attempt >= self.attempts or not problem.retryable:
            return None
        backoff = backoff_seconds(attempt - 1, to_seconds(self.initial_backoff), to_seconds(self.max_backoff))
        delay = random() * backoff + (problem.retry_after or 0.0)
        return None if remaining is not None and delay >= remaining else delay


async def call_with_retry[T](call: Callable[[float], Awaitable[T]], retry: Retry, upload: Upload | None = None) -> T:
    """Await `call` repeatedly until it succeeds or the retry policy is exhausted.

    Args:
        call: Makes one attempt. It receives the seconds remaining of `retry.within` (infinity if there is no limit),
            and must finish within that time.
        retry: The retry policy.
        upload: The streamed request body, if any. The call is not retried once that has started.

    Raises:
        Problem: The error of the last attempt.

    Examples:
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
    handler_time_left = None if context is None else context.time_left
    last_attempt_deadline = deadline if handler_time_left is None else min(deadline, now() + handler_time_left)
    attempt = 1
    previous_error = ""
    while True:
        try:
            return await call(max(0.0, deadline - now()))
        except Problem as problem:
            delay = retry.compute_delay(attempt, problem, last_attempt_deadline - now(), random.random)
            if delay is None or (upload is not None and upload.has_started):
                if previous_error:  # the last attempt may have failed only because little time was left
                    problem.add_note(f"attempt {attempt - 1} failed with {previous_error}")
                raise
            previous_error = str(problem)
        await asyncio.sleep(delay)
        attempt += 1
