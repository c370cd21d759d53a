"""Measures the time from requesting a replica until it consumes messages.

Only replica counts are observed, so this works with any autoscaler.

Each increase of the desired count queues one request time per replica. A replica that becomes ready is matched with the
oldest request, and a decrease of the desired count withdraws the newest.
"""

import math
from collections import deque

MAX_STARTUP_SAMPLES = 20
"""Number of recent startup times that are retained."""
STARTUP_QUANTILE = 0.9
STARTUP_TIMEOUT_SECONDS = 600.0
"""A requested replica that is not ready after this long is no longer expected."""


class StartupTimeTracker:
    """Measures how long the replicas of one workload take to become ready after being requested."""

    def __init__(self) -> None:
        self._request_times: deque[float] = deque()
        self._durations: deque[float] = deque(maxlen=MAX_STARTUP_SAMPLES)
        self._desired_replicas = 0
        self._ready_replicas: int | None = None

    def record(self, now: float, desired_replicas: int | None, ready_replicas: int | None) -> None:
        """Record the desired and ready replica counts at monotonic time `now`. None means unknown."""
        if self._ready_replicas is None:  # there is no baseline yet
            self._ready_replicas = ready_replicas
            self._desired_replicas = max(desired_replicas or 0, ready_replicas or 0)
            return
        while self._request_times and now - self._request_times[0] > STARTUP_TIMEOUT_SECONDS:
            self._request_times.popleft()
        if ready_replicas is not None:
            started_count = max(0, ready_replicas - self._ready_replicas)
            for _ in range(min(started_count, len(self._request_times))):
                self._durations.append(now - self._request_times.popleft())
            self._ready_replicas = ready_replicas
        if desired_replicas is not None:
            if desired_replicas > self._desired_replicas:
                self._request_times.extend([now] * (desired_replicas - self._desired_replicas))
            else:
                withdrawn_count = self._desired_replicas - desired_replicas
                for _ in range(min(withdrawn_count, len(self._request_times))):
                    self._request_times.pop()
            self._desired_replicas = desired_replicas
        if self._ready_replicas >= self._desired_replicas:
            self._request_times.clear()  # a start is missed if another replica stops simultaneously, as in a rollout

    @property
    def startup_seconds(self) -> float | None:
        """The 90th percentile of recent startup times, or None if none has been measured."""
        if not self._durations:
            return None
        rank = math.ceil(STARTUP_QUANTILE * len(self._durations))
        return sorted(self._durations)[rank - 1]
