"""Knows whether this service has had a call or a direct request recently, in which case jobs leave a slot for the next.

An instance cannot go by its own calls: one that starts during a backlog would be full of jobs before its first call.
So the instances that receive calls keep a key in Redis alive, and the others read it while they run jobs.
"""

import math
from collections.abc import Callable
from contextlib import suppress

from meshq.interfaces import Clock, NamedValueStore, StoreUnavailableError
from meshq.runtime.tasks import BackgroundTasks

RECENT_SECONDS = 600.0
WRITE_INTERVAL_SECONDS = 60.0
READ_INTERVAL_SECONDS = 10.0


class RecentCalls:
    """Whether any instance of `service` has had a call in the last `RECENT_SECONDS`. `on_read` follows each read."""

    def __init__(self, service: str, store: NamedValueStore, clock: Clock, on_read: Callable[[], None]) -> None:
        self._name = f"attempts:meshq.{service}.calls"  # a prefix that the service's Redis user may write
        self._store = store
        self._clock = clock
        self._on_read = on_read
        self._own_until = -math.inf
        """The monotonic time until which this instance's latest call is recent."""
        self._has_key = False
        self._next_write_at = -math.inf
        self._next_read_at = -math.inf
        self._writes = BackgroundTasks()
        self._reads = BackgroundTasks()

    async def close(self) -> None:
        await self._writes.close()
        await self._reads.close()

    @property
    def exist(self) -> bool:
        """Whether there was a recent call, as far as this instance knows. See `refresh`."""
        return self._has_key or self._clock.monotonic() < self._own_until

    def record_call(self) -> None:
        now = self._clock.monotonic()
        self._own_until = now + RECENT_SECONDS
        if now >= self._next_write_at:
            self._next_write_at = now + WRITE_INTERVAL_SECONDS
            self._writes.start(self._write(), "record a call")

    async def _write(self) -> None:
        try:
            # The key also covers the calls that arrive until the next write. `put_offset` stores any integer.
            await self._store.put_offset(self._name, offset=1, ttl_seconds=RECENT_SECONDS + WRITE_INTERVAL_SECONDS)
        except StoreUnavailableError:
            self._next_write_at = self._clock.monotonic() + READ_INTERVAL_SECONDS

    def refresh(self) -> bool:
        """Start to read the key if `exist` may be out of date. Return False until that read has ended."""
        now = self._clock.monotonic()
        if now < self._next_read_at or now < self._own_until:
            return True
        if self._reads.is_idle:
            self._reads.start(self._read(), "look for recent calls")
        return False

    async def _read(self) -> None:
        with suppress(StoreUnavailableError):  # events do not need Redis, so the last value stands
            self._has_key = await self._store.get_offset(self._name) is not None
        self._next_read_at = self._clock.monotonic() + READ_INTERVAL_SECONDS
        self._on_read()
