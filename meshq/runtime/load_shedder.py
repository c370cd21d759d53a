"""Decides when a `RequestQueue` is overloaded, and how long its requests may then wait.

A long queue alone is harmless. That of a burst shrinks, and that of a closed-loop client keeps its length, so all their
requests succeed if they wait. Only a queue that keeps growing is an overload. A request whose client has given up still
counts toward the length, because it was not served.
"""

import logging
import math

logger = logging.getLogger(__name__)

SAMPLE_SECONDS = 0.5
GROWTH_STEPS = 3
"""The number of samples that must each exceed the one before. A burst arrives within two."""
MIN_STEP_REQUESTS = 32
STEP_FRACTION_OF_LENGTH = 0.1
STEP_FRACTION_OF_STARTS = 0.25
"""A step must exceed the variation of a closed loop's queue, which depends on its length and on the process's speed."""
TOLERATED_WAIT_SECONDS = 1.0
"""Until requests wait this long, a growing queue is an overload only if clients give up."""
FIRST_MAX_WAIT_SECONDS = 0.2
"""The wait after which a request is late when shedding starts. It spans two periods of a CPU quota."""
MAX_WAIT_DOUBLING_SECONDS = 2.0
"""How fast that wait doubles, until the queue has grown again.

With a fixed maximum, a closed-loop client that replaces each rejected call immediately would be shed for ever.
"""
RECOVERY_SECONDS = 2.0
"""Shedding ends after this long without a late request."""

_MAX_DOUBLINGS = 8
_MAX_LATENESS_BY_PRIORITY: dict[bytes | None, float] = {b"low": 0.25, b"high": 4.0}


def should_shed(lateness: float, priority: bytes | None = None) -> bool:
    """Return whether to reject a call, given its `HttpExchange.lateness` and its `Meshq-Priority` header."""
    return lateness > _MAX_LATENESS_BY_PRIORITY.get(priority, 1.0)


class LoadShedder:
    """Watches the length of one queue. It has no timer, and times are event-loop times in seconds."""

    def __init__(self) -> None:
        self._sampled_at = -math.inf
        self._started_count = 0
        """The requests that have started since the last sample."""
        self._abandoned_count = 0
        self._step_length = math.inf
        """The length at the last step of growth. Before the first, it is the shortest length."""
        self._step_count = 0
        self._overloaded_at = -math.inf
        self._shedding_until = -math.inf

    def is_shedding(self, now: float) -> bool:
        return now < self._shedding_until

    def get_max_wait(self, now: float) -> float:
        """Return the wait after which a request is late. It is infinite without an overload."""
        if not self.is_shedding(now):
            return math.inf
        doublings = (now - self._overloaded_at) / MAX_WAIT_DOUBLING_SECONDS
        return FIRST_MAX_WAIT_SECONDS * math.exp2(min(doublings, _MAX_DOUBLINGS))

    def record_started(self, count: int) -> None:
        self._started_count += count

    def record_abandoned(self) -> None:
        self._abandoned_count += 1

    def record_queue(self, now: float, length: int, longest_wait: float) -> None:
        """Note the state of the queue between two rounds."""
        if not length:
            self._started_count = 0
            self._forget_growth()
        elif now - self._sampled_at >= SAMPLE_SECONDS:
            self._sampled_at = now
            is_harmful = self.is_shedding(now) or self._abandoned_count or longest_wait > TOLERATED_WAIT_SECONDS
            if self._take_sample(length + self._abandoned_count) and is_harmful:
                self.start_shedding(now)
        if longest_wait > self.get_max_wait(now):
            self._shedding_until = now + RECOVERY_SECONDS

    def _take_sample(self, length: int) -> bool:
        """Return whether the queue has just grown by another step, and by `GROWTH_STEPS` in all."""
        step = max(MIN_STEP_REQUESTS, STEP_FRACTION_OF_LENGTH * length, STEP_FRACTION_OF_STARTS * self._started_count)
        self._started_count = 0
        if length >= self._step_length + step:
            self._step_length = length
            self._step_count += 1
            return self._step_count >= GROWTH_STEPS
        if not self._step_count:
            self._step_length = min(self._step_length, length)
        return False

    def start_shedding(self, now: float) -> None:
        """Begin an overload, or confirm that it lasts."""
        if not self.is_shedding(now):
            logger.warning("out of CPU: requests arrive faster than they can start; shedding the excess")
        self._overloaded_at = now
        self._shedding_until = now + RECOVERY_SECONDS
        self._forget_growth()

    def _forget_growth(self) -> None:
        self._abandoned_count = 0
        self._step_length = math.inf
        self._step_count = 0
