"""A token bucket and error reporting, shared by the loops that poll the registry."""

import logging

from meshq.interfaces import RegistryUnavailableError

logger = logging.getLogger(__name__)


def describe_registry_error(error: Exception, previous_message: str) -> str:
    """Return a one-line description of an error from the registry client.

    Any error other than `RegistryUnavailableError` indicates a bug or corrupt registry data. It is logged with its
    traceback, unless its description equals `previous_message`.
    """
    if isinstance(error, RegistryUnavailableError):
        return str(error)
    message = f"cannot process the registry's response: {error!r}"
    if message != previous_message:
        logger.error("%s", message, exc_info=error)
    return message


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
