"""Logging of registry faults, and a token bucket that limits how often others can cause an action."""

import logging

from meshq.interfaces import RegistryUnavailableError

logger = logging.getLogger(__name__)


def describe_registry_error(error: Exception, previous_message: str) -> str:
    """The fault in one line. An error other than RegistryUnavailableError is a mistake in meshq or in the registry's data, so it is
    logged with its traceback, unless it is the same as `previous_message`."""
    if isinstance(error, RegistryUnavailableError):
        return str(error)
    message = f"the registry's answer could not be used: {error!r}"
    if message != previous_message:
        logger.error("%s", message, exc_info=error)
    return message


class TokenBucket:
    """`burst` tokens at once, then `rate` a second. `now` is in seconds of any clock that does not go back."""

    def __init__(self, rate: float, burst: int) -> None:
        self._rate = rate
        self._burst = burst
        self._tokens = float(burst)
        self._refilled_at: float | None = None

    def reserve(self, now: float) -> float:
        """Take a token. Returns the seconds to wait before it may be used."""
        if self._refilled_at is not None:
            self._tokens = min(self._burst, self._tokens + (now - self._refilled_at) * self._rate)
        self._refilled_at = now
        self._tokens -= 1
        return max(0.0, -self._tokens / self._rate)
