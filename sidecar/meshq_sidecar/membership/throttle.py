"""A token bucket that limits the rate of requests to the registry."""


class TokenBucket:
    """A token bucket rate limiter that holds up to `burst` tokens and gains `rate` tokens per second."""

    def __init__(self, rate: float, burst: int) -> None:
        self._rate = rate
        self._burst = burst
        self._tokens = float(burst)
        self._refilled_at: float | None = None

    def reserve(self, now: float) -> float:
        """Reserve a token at `now` (monotonic seconds), and return how many seconds to wait before using it."""
        if self._refilled_at is not None:
            self._tokens = min(self._burst, self._tokens + (now - self._refilled_at) * self._rate)
        self._refilled_at = now
        self._tokens -= 1
        return max(0.0, -self._tokens / self._rate)
