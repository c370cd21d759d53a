"""The `Clock` implementations: the system clock, and a manual clock for tests.

A clock gives monotonic time for local durations, and *mesh time* for timestamps that processes exchange, such as
deadlines. Mesh time is the registry's clock in Unix milliseconds, so it does not depend on the hosts' clocks agreeing.
Until the first call of `synchronize`, the local wall clock stands in for it.
"""

import time
from collections import deque

OFFSET_SAMPLE_COUNT = 8
"""The number of recent registry responses (40 s of heartbeats) used to estimate the offset to the registry's clock."""
MAX_SAMPLE_LAG_MS = 4000
"""If the registry's time falls behind the local estimate by more than this, its clock is assumed to have been set back.

Latency cannot explain such a lag, because a registry request takes at most 2 s.
"""


class SystemClock:
    """A `Clock` based on the system's monotonic clock.

    The wall clock is read only once, at construction, so later adjustments of the wall clock have no effect.
    """

    def __init__(self) -> None:
        self._mesh_offset_ms = time.time() * 1000 - time.monotonic() * 1000
        self._offset_samples_ms: deque[float] = deque(maxlen=OFFSET_SAMPLE_COUNT)

    monotonic = staticmethod(time.monotonic)  # called several times for each message

    def mesh_ms(self) -> int:
        return int(time.monotonic() * 1000 + self._mesh_offset_ms)

    def synchronize(self, mesh_ms: int) -> None:
        """Add a sample of the registry's time, and update the offset.

        Each sample lags by the transit time of the registry's response. The largest recent offset had the shortest
        transit time, so it is used.
        """
        offset_sample_ms = mesh_ms - time.monotonic() * 1000
        if self._offset_samples_ms and max(self._offset_samples_ms) - offset_sample_ms > MAX_SAMPLE_LAG_MS:
            self._offset_samples_ms.clear()
        self._offset_samples_ms.append(offset_sample_ms)
        self._mesh_offset_ms = max(self._offset_samples_ms)

    @property
    def is_synchronized(self) -> bool:
        return bool(self._offset_samples_ms)


class ManualClock:
    """A `Clock` for tests that moves only when `advance` is called."""

    def __init__(self, monotonic: float = 1000.0, mesh_ms: int = 1_700_000_000_000) -> None:
        self._monotonic = monotonic
        self._mesh_offset_ms = mesh_ms - monotonic * 1000
        self.is_synchronized = False

    def advance(self, seconds: float) -> None:
        """Move the clock forward. Raise `ValueError` if `seconds` is negative."""
        if seconds < 0:
            raise ValueError(f"cannot move a monotonic clock back by {-seconds} s")
        self._monotonic += seconds

    def monotonic(self) -> float:
        return self._monotonic

    def mesh_ms(self) -> int:
        return round(self._monotonic * 1000 + self._mesh_offset_ms)

    def synchronize(self, mesh_ms: int) -> None:
        self._mesh_offset_ms = mesh_ms - self._monotonic * 1000
        self.is_synchronized = True
