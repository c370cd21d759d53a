"""The clocks: the machine's own, and one that tests control. No other code reads the system's clocks."""

import time
from collections import deque

OFFSET_SAMPLE_COUNT = 8
"""The number of registry answers from which the offset is estimated: 40 s of renewals."""
MAX_SAMPLE_LAG_MS = 4000
"""A registry call takes 2 s at most. So if an answer seems older than this, the registry's clock has moved."""


class SystemClock:
    """`ports.Clock` on the monotonic clock. The wall clock is read once, at the start, so a later clock step has no
    effect."""

    def __init__(self) -> None:
        self._offset = time.time() * 1000 - time.monotonic() * 1000
        self._offsets: deque[float] = deque(maxlen=OFFSET_SAMPLE_COUNT)

    monotonic = staticmethod(time.monotonic)  # called several times for each message

    def mesh_ms(self) -> int:
        return int(time.monotonic() * 1000 + self._offset)

    def synchronize(self, mesh_ms: int) -> None:
        """Each sample lags by the time that the registry's answer spent in transit. The largest recent sample had the
        shortest transit, so it becomes the offset."""
        sample = mesh_ms - time.monotonic() * 1000
        if self._offsets and max(self._offsets) - sample > MAX_SAMPLE_LAG_MS:
            self._offsets.clear()
        self._offsets.append(sample)
        self._offset = max(self._offsets)

    @property
    def is_synchronized(self) -> bool:
        return bool(self._offsets)


class ManualClock:
    """`ports.Clock` for tests. It moves only when told to."""

    def __init__(self, monotonic: float = 1000.0, mesh_ms: int = 1_700_000_000_000) -> None:
        self._monotonic = monotonic
        self._offset = mesh_ms - monotonic * 1000
        self.is_synchronized = False

    def advance(self, seconds: float) -> None:
        """Raises ValueError for a negative number: no clock here goes backwards."""
        if seconds < 0:
            raise ValueError(f"a monotonic clock does not go back {-seconds} s")
        self._monotonic += seconds

    def monotonic(self) -> float:
        return self._monotonic

    def mesh_ms(self) -> int:
        return round(self._monotonic * 1000 + self._offset)

    def synchronize(self, mesh_ms: int) -> None:
        self._offset = mesh_ms - self._monotonic * 1000
        self.is_synchronized = True
