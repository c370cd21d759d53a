"""A token bucket that limits the rate of requests to the registry."""


class TokenBucket:
    """A token bucket rate limiter that holds up to `burst` tokens and gains `rate` tokens per second."""

    def __init__(self, rate: float, burst: int) -> None:
        self._rate = rate
        self._burst = burst
        self._token_balance = float(burst)
        """Negative while callers have reserved tokens that the bucket has yet to gain."""
        self._refilled_at: float | None = None

    def reserve(self, now: float) -> float:
        """Reserve a token at `now` (monotonic seconds), and return how many seconds to wait before using it."""
        if self._refilled_at is not None:
            self._token_balance = min(self._burst, self._token_balance + (now - self._refilled_at) * self._rate)
        self._refilled_at = now
        self._token_balance -= 1
        missing_tokens = max(0.0, -self._token_balance)
        return missing_tokens / self._rate
