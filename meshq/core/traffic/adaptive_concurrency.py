"""An adaptive limit on the durable messages that an app handles concurrently, derived from the app's own speed.

If an app receives more messages than it can work on, the rest queue up inside it. They time out there and are
redelivered, so the app handles them twice. If a message that started as the n-th in flight took some time, the app
finishes at least n messages in that time (Little's law). The limit is the number of messages that the app finishes, at
that rate, in half the message timeout.

By this rule alone, an app whose messages all take longer than that would never receive more than one at a time. So
whenever a message takes no longer under concurrency than alone, the limit grows by one, as in TCP slow start (RFC 5681,
section 3.1), until a message times out.

For example, with a timeout of 60 s, an app that needs 2 s per message gets a limit of 30 / 2 = 15. For an app that
needs 40 s, that rule gives less than 1, so its limit is the *proven concurrency* that slow start has reached.
"""

from math import ceil, inf

INITIAL_LIMIT = 3
"""The concurrency limit until the first message completes, assuming that each takes a third of the timeout."""
UNCONTENDED_LATENCY_FACTOR = 1.5
"""A message that takes at most this multiple of the baseline latency is assumed not to have queued in the app."""
ADDITIVE_INCREASE_STEP = 1 / 32
"""How much each promptly processed message raises the concurrency limit when slow start does not apply."""
SMOOTHING_SAMPLES = 8
"""The approximate number of responses in the moving averages."""


class AdaptiveConcurrencyLimit:
    """Limits concurrent durable messages to what the app can finish in half its timeout.

    Args:
        max_concurrency: The upper bound of the limit (MESHQ_APP_CONCURRENCY).
        timeout: The time allowed for one message, in seconds.
    """

    def __init__(self, max_concurrency: int, timeout: float) -> None:
        self._max_concurrency = max_concurrency
        self._timeout = timeout
        self._target_seconds = timeout / 2
        self._proven_concurrency = float(min(INITIAL_LIMIT, max_concurrency))
        """The number of messages that the app is known to process in parallel."""
        self._overload_threshold = float(max_concurrency)
        """The concurrency above which messages have timed out. Slow start stops raising the limit at this value."""
        self._baseline_seconds: float | None = None
        """The average latency of a message that runs alone."""
        self._seconds_per_message: float | None = None
        """The moving average of the app's time per message: each latency divided by the concurrency at its start."""
        self._in_flight = 0
        self.limit = int(self._proven_concurrency)

    @property
    def has_capacity(self) -> bool:
        return self._in_flight < self.limit

    @property
    def learned_limit(self) -> int | None:
        """The current limit, or None if it has not been measured or equals `max_concurrency`."""
        return self.limit if self._seconds_per_message is not None and self.limit < self._max_concurrency else None

    def skip_slow_start(self) -> None:
        """Assume that the app handles `max_concurrency` messages in parallel, unless timeouts show otherwise."""
        self._proven_concurrency = max(self._proven_concurrency, self._overload_threshold)
        self.limit = max(self.limit, int(self._proven_concurrency))

    def on_start(self) -> None:
        """Count a message as in flight, until `on_finish` or `on_stop_unmeasured` is called for it."""
        average_seconds = self._seconds_per_message
        was_fast = average_seconds is not None and average_seconds * self._max_concurrency <= self._target_seconds
        if was_fast and not self._in_flight:
            # The app was fast and is now idle. The next messages may be slower, so measure again.
            self._seconds_per_message = None
            self.limit = int(self._proven_concurrency)
        self._in_flight += 1

    def on_finish(self, concurrency_at_start: int, seconds: float | None) -> None:
        """Update the limit after a message has finished.

        Args:
            concurrency_at_start: The number of messages in flight when this one started, including itself.
            seconds: The message's processing time, or None if it timed out.
        """
        self._in_flight -= 1
        timed_out = seconds is None
        latency = self._timeout if seconds is None else seconds
        self._seconds_per_message = _update_average(self._seconds_per_message, latency / concurrency_at_start)
        if concurrency_at_start == 1:
            self._baseline_seconds = _update_average(self._baseline_seconds, latency)
        baseline_seconds = self._seconds_per_message if self._baseline_seconds is None else self._baseline_seconds

        is_uncontended = latency <= UNCONTENDED_LATENCY_FACTOR * baseline_seconds
        # A faster app could work through `max_concurrency` messages in time even one by one, so its latency need not
        # prove any parallelism.
        is_slow = latency * self._max_concurrency > self._target_seconds
        if timed_out:
            self._lower_proven_concurrency(concurrency_at_start, baseline_seconds)
        elif is_uncontended and is_slow:
            self._raise_proven_concurrency(concurrency_at_start)

        throughput_limit = self._target_seconds / self._seconds_per_message if self._seconds_per_message > 0 else inf
        if throughput_limit >= self._max_concurrency:
            self.limit = self._max_concurrency
        else:
            self.limit = int(max(self._proven_concurrency, throughput_limit))

    def _lower_proven_concurrency(self, concurrency_at_start: int, baseline_seconds: float) -> None:
        if concurrency_at_start > 1:  # a message that times out alone shows no overload
            # That many messages' worth of work took at least the timeout, which bounds the app's parallelism.
            max_parallelism = ceil(concurrency_at_start * baseline_seconds / self._timeout)
            self._proven_concurrency = min(self._proven_concurrency, concurrency_at_start - 1, max_parallelism)
            self._overload_threshold = self._proven_concurrency

    def _raise_proven_concurrency(self, concurrency_at_start: int) -> None:
        is_slow_start = concurrency_at_start > 1 and self._proven_concurrency < self._overload_threshold
        step = 1.0 if is_slow_start else ADDITIVE_INCREASE_STEP
        self._proven_concurrency = min(self._proven_concurrency + step, self._max_concurrency)

    def on_stop_unmeasured(self) -> None:
        """Remove a message from the in-flight count without using its latency to adjust the limit."""
        self._in_flight -= 1


def _update_average(average: float | None, sample: float) -> float:
    return sample if average is None else average + (sample - average) / SMOOTHING_SAMPLES
