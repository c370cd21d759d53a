"""How many durable messages an app gets at once. The number follows from the app's own speed.

If an app gets more messages than it can work on, the others wait inside it. They time out there, they are delivered
again, and the app handles them twice. If the n-th message at the app took some time, the app finishes at least n
messages in that time (Little's law). So it gets as many messages as it finishes, at that rate, in half of the time that
each message has.

With this rule alone, an app whose messages all take longer would never get more than one at a time. So if a message
takes no longer beside others than alone, the limit grows by one, as in TCP's slow start (RFC 5681, section 3.1), until
a message runs out of time."""

from math import ceil

INITIAL_LIMIT = 3
"""The initial limit. Until the app has answered, each message is assumed to need a third of the timeout."""
UNCONTENDED_LATENCY_FACTOR = 1.5
"""A message that takes at most this many times as long as a lone one did not wait for others."""
PROBE_INCREMENT = 1 / 32
"""How much one message raises a limit that was once too high."""
SMOOTHING_SAMPLES = 8
"""The mean rate is taken over about this many answers."""


class AdaptiveConcurrencyLimit:
    """`max_concurrency` is MESHQ_APP_CONCURRENCY, `timeout` the seconds for each message, `initial_limit` the initial limit."""

    def __init__(self, max_concurrency: int, timeout: float, initial_limit: int = INITIAL_LIMIT) -> None:
        self._max_concurrency = max_concurrency
        self._timeout = timeout
        self._proven_concurrency = float(min(initial_limit, max_concurrency))
        """How many messages the app is known to work on at once."""
        self._overload_threshold = float(max_concurrency)
        """Above this many messages at once, one timed out."""
        self._baseline_seconds: float | None = None
        """Seconds for a lone message."""
        self._seconds_per_message: float | None = None
        """Seconds between two messages, at the lowest rate that the answers prove."""
        self._in_flight = 0
        self.limit = int(self._proven_concurrency)

    @property
    def has_capacity(self) -> bool:
        return self._in_flight < self.limit

    @property
    def learned_limit(self) -> int | None:
        """The learned limit; None: no limit is known below `max_concurrency`."""
        return self.limit if self._seconds_per_message is not None and self.limit < self._max_concurrency else None

    def on_start(self) -> None:
        if (
            not self._in_flight
            and self._seconds_per_message is not None
            and self._seconds_per_message * self._max_concurrency <= self._timeout / 2
        ):
            # The app was quick. The next messages may be of another kind.
            self._seconds_per_message = None
            self.limit = int(self._proven_concurrency)
        self._in_flight += 1

    def on_finish(self, in_flight: int, seconds: float | None) -> None:
        """A message ended after `seconds` (None: it timed out). When it started, the app had `in_flight` messages,
        including this one."""
        self._in_flight -= 1
        timed_out = seconds is None
        seconds = self._timeout if seconds is None else seconds
        per_message = seconds / in_flight
        self._seconds_per_message = per_message = (
            per_message
            if self._seconds_per_message is None
            else self._seconds_per_message + (per_message - self._seconds_per_message) / SMOOTHING_SAMPLES
        )
        if in_flight == 1:
            self._baseline_seconds = (
                seconds
                if self._baseline_seconds is None
                else self._baseline_seconds + (seconds - self._baseline_seconds) / SMOOTHING_SAMPLES
            )
        baseline = per_message if self._baseline_seconds is None else self._baseline_seconds
        if timed_out:
            if in_flight > 1:
                reduced = min(in_flight - 1, ceil(in_flight * baseline / seconds))
                self._proven_concurrency = self._overload_threshold = min(self._proven_concurrency, float(reduced))
        elif seconds <= UNCONTENDED_LATENCY_FACTOR * baseline and seconds * self._max_concurrency > self._timeout / 2:
            self._proven_concurrency += (
                1.0 if in_flight > 1 and self._proven_concurrency < self._overload_threshold else PROBE_INCREMENT
            )
            self._proven_concurrency = min(self._proven_concurrency, float(self._max_concurrency))
        throughput_limit = self._timeout / 2 / per_message if per_message > 0 else self._max_concurrency
        self.limit = (
            self._max_concurrency
            if throughput_limit >= self._max_concurrency
            else int(max(self._proven_concurrency, throughput_limit))
        )

    def on_cancel(self) -> None:
        """A message ended in a way that says nothing about the app's speed."""
        self._in_flight -= 1
