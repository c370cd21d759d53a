"""Logging of registry faults, and a token bucket that limits how often others can cause an action."""

import logging

from meshq.interfaces import RegistryAway

logger = logging.getLogger(__name__)


def fault_of(error: Exception, before: str) -> str:
    """The fault in one line. An error other than RegistryAway is a mistake in meshq or in the registry's data, so it is
    logged with its traceback, unless it is the same as `before`."""
    if isinstance(error, RegistryAway):
        return str(error)
    said = f"the registry's answer could not be used: {error!r}"
    if said != before:
        logger.error("%s", said, exc_info=error)
    return said


class Bucket:
    """`burst` tokens at once, then `rate` a second. `now` is in seconds of any clock that does not go back."""

    def __init__(self, rate: float, burst: int) -> None:
        self._rate = rate
        self._burst = burst
        self._tokens = float(burst)
        self._since: float | None = None

    def take(self, now: float) -> float:
        """Take a token. Returns the seconds to wait before it may be used."""
        if self._since is not None:
            self._tokens = min(self._burst, self._tokens + (now - self._since) * self._rate)
        self._since = now
        self._tokens -= 1
        return max(0.0, -self._tokens / self._rate)
