"""Measures the time from requesting a replica until it consumes messages.

Only replica counts are observed, so this works with any autoscaler.
"""

import math
from collections import deque

MAX_STARTUP_SAMPLES = 20
"""Number of recent startup times that are retained."""
STARTUP_QUANTILE = 0.9
STARTUP_TIMEOUT_SECONDS = 600.0
"""A requested replica that is not ready after this long is no longer expected."""


class StartupTimeTracker:
    """Measures how long the replicas of one consumer group take to become ready after being requested."""

    def __init__(self) -> None:
        self._requested_at: deque[float] = deque()
        self._durations: deque[float] = deque(maxlen=MAX_STARTUP_SAMPLES)
        self._desired = 0
        self._ready: int | None = None

    def record(self, now: float, desired: int | None, ready: int | None) -> None:
        """Record the desired and ready replica counts at monotonic time `now`. The first call sets the baseline."""
        if self._ready is None:
            self._ready, self._desired = ready, max(desired or 0, ready or 0)
            return
        while self._requested_at and now - self._requested_at[0] > STARTUP_TIMEOUT_SECONDS:
            self._requested_at.popleft()
        if ready is not None:
            for _ in range(min(ready - self._ready, len(self._requested_at))):
                self._durations.append(now - self._requested_at.popleft())
            self._ready = ready
        if desired is not None:
            self._requested_at.extend([now] * (desired - self._desired))
            for _ in range(min(self._desired - desired, len(self._requested_at))):
                self._requested_at.pop()
            self._desired = desired
        if self._ready >= self._desired:
            self._requested_at.clear()  # a start is missed if another replica stops simultaneously, as in a rollout

    @property
    def startup_seconds(self) -> float | None:
        """The 90th percentile of recent startup times, or None if none has been measured."""
        return (
            sorted(self._durations)[math.ceil(STARTUP_QUANTILE * len(self._durations)) - 1] if self._durations else None
        )
