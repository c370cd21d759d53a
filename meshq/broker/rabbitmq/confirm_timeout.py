"""The adaptive timeout for publisher confirms."""

MIN_CONFIRM_TIMEOUT_SECONDS = 3.0
"""A quorum queue normally confirms within milliseconds, but a leader election delays confirms by a few seconds."""
MAX_CONFIRM_TIMEOUT_SECONDS = 30.0
CONFIRM_TIMEOUT_MULTIPLIER = 4.0
"""The ratio of the timeout to the highest confirm latency of the last second."""
CONFIRM_TIMEOUT_DECAY = 0.8
"""The factor by which the confirm timeout shrinks each second while confirms are fast."""


class AdaptiveConfirmTimeout:
    """A publisher confirm timeout that adapts to recent confirm latency.

    An overloaded broker confirms late, but it does confirm. A fixed timeout would then cause every message to be sent
    twice, doubling the load. The timeout also doubles if it expires while the broker confirms nothing at all. One
    unresponsive queue does not affect it while other queues confirm quickly.
    """

    def __init__(self) -> None:
        self.seconds = MIN_CONFIRM_TIMEOUT_SECONDS
        self._max_latency: float | None = None
        self._no_recent_confirms = False
        """Whether no confirm arrived in the last second."""

    def record_confirm(self, latency: float) -> None:
        """Record that a confirm took `latency` seconds."""
        if self._max_latency is None or latency > self._max_latency:
            self._max_latency = latency

    def tick(self) -> None:
        """Recompute the timeout. Must be called once per second."""
        max_latency = self._max_latency
        self._max_latency = None
        self._no_recent_confirms = max_latency is None
        if max_latency is not None:
            seconds = max(CONFIRM_TIMEOUT_MULTIPLIER * max_latency, CONFIRM_TIMEOUT_DECAY * self.seconds)
            self.seconds = min(max(seconds, MIN_CONFIRM_TIMEOUT_SECONDS), MAX_CONFIRM_TIMEOUT_SECONDS)

    def record_timeout(self) -> None:
        """Record that at least one confirm has timed out."""
        if self._no_recent_confirms:
            self.seconds = min(MAX_CONFIRM_TIMEOUT_SECONDS, 2 * self.seconds)
