"""Bounds the load that concurrent readers put on a server."""

import asyncio
from collections.abc import Awaitable, Callable


class SingleFlight:
    """Coalesces concurrent requests, so that callers share one request and its failure.

    A caller shares only a request that started after its own call, so it never gets outdated data.

    Args:
        request: Performs the request and stores its result.
        error_type: The error that `request` raises if Redis is unavailable. `run` raises it in each caller.
    """

    def __init__(self, request: Callable[[], Awaitable[None]], error_type: type[Exception]) -> None:
        self._error_type = error_type
        self._request = request
        self._lock = asyncio.Lock()
        self._last_started_sequence = 0
        """The sequence number of the most recently started request."""
        self._last_finished_sequence = 0
        """The sequence number of the most recent request that has succeeded or failed. A cancelled one has not."""
        self._last_error: str | None = None

    async def run(self, is_needed: Callable[[], bool]) -> None:
        """Perform the request, coalescing concurrent calls. A call shares only a request that starts after it.

        The request is skipped if `is_needed()` returns False once the lock is acquired.
        """
        sequence_at_entry = self._last_started_sequence
        async with self._lock:
            if self._last_finished_sequence > sequence_at_entry:  # another caller made the request meanwhile
                if self._last_error:
                    raise self._error_type(self._last_error)
            elif is_needed():
                self._last_started_sequence += 1
                try:
                    await self._request()
                except self._error_type as error:
                    self._last_finished_sequence = self._last_started_sequence
                    self._last_error = str(error) or "the registry is unavailable"
                    raise
                self._last_finished_sequence = self._last_started_sequence
                self._last_error = None
